//! Deletes the events that the cluster has and the input marks as deleted.
//!
//! Most marks cover no visible event, because the import has stored those as deleted. Only the others go into the audit trail, which
//! would otherwise get an entry for every journal.

use std::cell::RefCell;
use std::collections::HashMap;

use anyhow::Context;
use cairn_client::{Deletion, Error, Journal};
use cairn_machine::{PersistenceId, SequenceNumber};
use futures::{StreamExt, TryStreamExt, stream};

use super::{InputDeletion, Run, key_of};

pub(super) struct Deleter<'a> {
    run: &'a Run<'a>,
    /// In a dry run, up to where each journal's events are counted as deleted, and as permanently deleted.
    counted: RefCell<HashMap<u128, [SequenceNumber; 2]>>,
}

impl<'a> Deleter<'a> {
    pub(super) fn new(run: &'a Run<'a>) -> Self {
        Self { run, counted: RefCell::default() }
    }

    pub(super) async fn delete_all(&self, deletions: impl IntoIterator<Item = InputDeletion>) -> anyhow::Result<()> {
        // Concurrent deletions of one journal would count the same events.
        let mut merged = HashMap::<PersistenceId, [SequenceNumber; 2]>::new();
        for InputDeletion { persistence_id, deleted_to, removed_to, .. } in deletions {
            let marks = merged.entry(persistence_id).or_default();
            *marks = [marks[0].max(deleted_to), marks[1].max(removed_to)];
        }
        let delete = async |(id, [deleted_to, removed_to])| {
            let journal = self.run.cairn.journal_of(id);
            let marks = [(removed_to, SequenceNumber(0), Deletion::Permanent), (deleted_to, removed_to, Deletion::Logical)];
            for (to, _, deletion) in marks.into_iter().filter(|(to, covered, _)| to > covered) {
                let deleted = self.delete(&journal, to, deletion).await;
                deleted.with_context(|| format!("delete events of {:?}", journal.persistence_id()))?;
            }
            Ok(())
        };
        stream::iter(merged).map(Ok).try_for_each_concurrent(self.run.settings.requests_in_flight_max, delete).await
    }

    async fn delete(&self, journal: &Journal, to: SequenceNumber, deletion: Deletion) -> Result<(), Error> {
        let (Run { cairn, settings, observer, totals, .. }, id) = (self.run, journal.persistence_id());
        let is_permanent = deletion == Deletion::Permanent;
        let events = if settings.audits_deletions { self.count(journal, to, is_permanent).await? } else { 0 };
        if events == 0 {
            return if settings.is_dry_run { Ok(()) } else { journal.delete_to(to, deletion).await.map(drop) };
        }
        if settings.is_dry_run {
            let mut counted = self.counted.borrow_mut();
            for mark in &mut counted.entry(key_of(id)).or_default()[..=usize::from(is_permanent)] {
                *mark = to.max(*mark);
            }
        } else {
            cairn.maintenance().delete_events(id, to, deletion, false).await?;
        }
        let totals = &mut *totals.borrow_mut();
        *if is_permanent { &mut totals.permanently_deleted } else { &mut totals.deleted } += events;
        observer.deleted(id, events, to, deletion);
        Ok(())
    }

    /// The events that a deletion would change. Numbers can have gaps, so they are read.
    async fn count(&self, journal: &Journal, to: SequenceNumber, is_permanent: bool) -> Result<u64, Error> {
        let counted = self.counted.borrow().get(&key_of(journal.persistence_id())).copied().unwrap_or_default();
        let after = counted[usize::from(is_permanent)];
        if after >= to {
            return Ok(0);
        }
        let replay = journal.replay(after.0 + 1..=to.0).include_skipped();
        let events = if is_permanent { replay.include_deleted() } else { replay }.start();
        events.try_fold(0, async |count, _| Ok(count + 1)).await
    }
}
