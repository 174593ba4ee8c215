//! `Maintenance.Prune`: permanently deletes the old events of many journals.
//!
//! Invariants
//! - A journal loses only whole atomic writes, all before its first event that must be kept.
//! - An unknown time is not old, and no flag deletes the present revision of a durable state.
//! - Snapshots and consumer groups are read anew for each page of journals, after a read barrier.

use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::limits::PERSISTENCE_ID_BYTES_MAX;
use cairn_machine::{
    Command, Criteria, DeleteTo, JournalSummary, PersistenceId, SequenceNumber, StoredEvent, Timestamp, WriterId, check_size,
};
use cairn_storage::store::Replay;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::journal_scan::JournalScan;
use super::usage::Usage;
use super::{Progress, catch_up, is_present_state, stored_events};
use crate::access::Visible;
use crate::audit::time_text;
use crate::consume::unacknowledged::Unacknowledged;
use crate::core::{Core, Shard};

/// Enough for the deletions to share log entries.
const JOURNALS_IN_FLIGHT: usize = 64;
/// In a repeated run, most journals lose few events.
const FIRST_PAGE_EVENTS: usize = 16;

/// Why an event that is not too young remains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeptFor {
    State,
    UnknownTime,
    Snapshot,
    Consumer,
}

/// What one journal loses.
#[derive(Default)]
struct Cut {
    to: SequenceNumber,
    usage: Usage,
    kept_for: Option<KeptFor>,
}

/// A checked request.
pub(crate) struct Prune {
    request: v1::PruneRequest,
    before: Timestamp,
    visible: Visible,
}

impl Prune {
    pub(crate) fn new(core: &Core, request: v1::PruneRequest) -> Result<Self, Failure> {
        let invalid = |message| Failure::new(Reason::Invalid, message);
        check_size("persistence_id_prefix bytes", request.persistence_id_prefix.len(), PERSISTENCE_ID_BYTES_MAX)?;
        if request.persistence_id_prefix.is_empty() != request.all_journals {
            return Err(invalid("set either persistence_id_prefix or all_journals"));
        }
        let age_millis = request.older_than_millis.ok_or_else(|| invalid("older_than_millis: must be set"))?;
        let before = Timestamp(core.clock.now().0.saturating_sub_unsigned(age_millis.saturating_mul(1_000)).max(0));
        Ok(Self { visible: Visible::all_with(&request.persistence_id_prefix), request, before })
    }

    /// What it deletes, for the audit trail.
    pub(crate) fn describe(&self) -> String {
        let v1::PruneRequest { all_journals, ignore_snapshots, ignore_consumers, include_undated, .. } = self.request;
        let flags = [
            (all_journals, ", all journals"),
            (ignore_snapshots, ", ignoring snapshots"),
            (ignore_consumers, ", ignoring consumers"),
            (include_undated, ", including undated events"),
        ];
        format!(
            "events before {}{}",
            time_text(self.before),
            String::from_iter(flags.map(|(is_set, text)| if is_set { text } else { "" }))
        )
    }

    pub(crate) async fn run(&self, core: &Core, progress: &Progress) -> Result<v1::Pruned, Failure> {
        let (mut journals, mut deleted) = (JournalScan::new(core, &self.visible).await?, Usage::default());
        let mut pruned = v1::Pruned { before_micros: self.before.0, ..v1::Pruned::default() };
        let oldest = Replay { events_max: 1, ..stored_events(SequenceNumber(1), SequenceNumber::MAX) };
        while let Some((shard, mut page)) = journals.next_page(oldest, Vec::<StoredEvent>::with_capacity).await? {
            let scanned = page.len();
            page.retain(|(_, page)| page.events.first().map_or(page.next.is_some(), |oldest| !self.is_young(oldest)));
            pruned.journals += (scanned - page.len()) as u64;
            progress.add((scanned - page.len()) as u64, 0);
            if page.is_empty() {
                continue;
            }
            catch_up(core, Instant::now() + core.settings.request_deadline()).await?;
            let groups = if self.request.ignore_consumers { Unacknowledged::default() } else { Unacknowledged::read(core)? };
            let cuts = futures::stream::iter(Vec::from_iter(page.into_iter().map(|(id, _)| id)))
                .map(|id| self.prune(core, shard, id, &groups, progress));
            let mut cuts = cuts.buffer_unordered(JOURNALS_IN_FLIGHT);
            while let Some(Cut { usage, kept_for, .. }) = cuts.try_next().await? {
                deleted.add(usage.of_one_journal());
                pruned.journals += 1;
                pruned.journals_kept_for_snapshots += u64::from(kept_for == Some(KeptFor::Snapshot));
                pruned.journals_kept_for_consumers += u64::from(kept_for == Some(KeptFor::Consumer));
                pruned.journals_kept_for_states += u64::from(kept_for == Some(KeptFor::State));
                pruned.journals_kept_as_undated += u64::from(kept_for == Some(KeptFor::UnknownTime));
            }
        }
        Ok(v1::Pruned { deleted: Some(deleted.named(String::new())), ..pruned })
    }

    fn is_young(&self, stored: &StoredEvent) -> bool {
        stored.timestamp.is_known() && stored.timestamp >= self.before
    }

    async fn prune(
        &self,
        core: &Core,
        shard: &Shard,
        persistence_id: PersistenceId,
        groups: &Unacknowledged,
        progress: &Progress,
    ) -> Result<Cut, Failure> {
        let head = shard.store().head(&persistence_id).await.map_err(|error| self.visible.failure(&error))?;
        let Some(journal) = head.map(|head| JournalSummary { persistence_id, head }) else { return Ok(Cut::default()) };
        let cut = self.find_cut(core, shard, &journal, groups, progress).await?;
        if cut.usage.events > 0 && !self.request.dry_run {
            let (persistence_id, writer) = (journal.persistence_id, WriterId::default());
            // Its bound is a number that was read, so it is safe to repeat.
            let (to, revisions_read) = (cut.to, journal.head.revisions_to_delete());
            let deletion =
                Command::DeleteTo(DeleteTo { persistence_id, to, permanent: true, revisions_read, writer, epoch: None });
            core.execute_with_retries::<v1::DeleteToResponse>(deletion, Instant::now() + core.settings.request_deadline())
                .await?;
        }
        progress.add(1, 0);
        Ok(cut)
    }

    async fn find_cut(
        &self,
        core: &Core,
        shard: &Shard,
        journal: &JournalSummary,
        groups: &Unacknowledged,
        progress: &Progress,
    ) -> Result<Cut, Failure> {
        let (id, store, failed) = (&journal.persistence_id, shard.store(), |error| self.visible.failure(&error));
        if journal.head.highest == journal.head.removed_to {
            return Ok(Cut::default());
        }
        let covered_to = if self.request.ignore_snapshots {
            SequenceNumber::MAX
        } else {
            store
                .latest_snapshot(id, Criteria::LATEST)
                .await
                .map_err(failed)?
                .map(|newest| newest.sequence_number)
                .unwrap_or_default()
        };
        let awaited = groups.of_journal(id, shard.id);
        // The cut is the whole writes so far, and `seen` adds the start of the current one.
        let (mut cut, mut seen) = (Cut::default(), Cut::default());
        let mut read = Replay { events_max: FIRST_PAGE_EVENTS, ..stored_events(SequenceNumber(1), journal.head.highest) };
        loop {
            core.limits.read_budgets.follows.wait().await;
            let page = store.read_events(id, read).await.map_err(failed)?;
            core.limits.read_budgets.follows.count(&(), page.events.len());
            progress.add(0, page.events.len() as u64);
            for stored in &page.events {
                if stored.write_first > seen.to {
                    cut = Cut { ..seen };
                }
                if self.is_young(stored) {
                    return Ok(cut);
                } else if is_present_state(&journal.head, &stored.event) && !stored.deleted {
                    return Ok(Cut { kept_for: Some(KeptFor::State), ..cut });
                } else if !stored.timestamp.is_known() && !self.request.include_undated {
                    return Ok(Cut { kept_for: Some(KeptFor::UnknownTime), ..cut });
                } else if stored.event.sequence_number > covered_to {
                    return Ok(Cut { kept_for: Some(KeptFor::Snapshot), ..cut });
                } else if awaited.contains(stored) {
                    return Ok(Cut { kept_for: Some(KeptFor::Consumer), ..cut });
                }
                seen.to = stored.event.sequence_number;
                seen.usage.add(Usage::of(stored));
            }
            let Some(next) = page.next else { return Ok(seen) };
            read = stored_events(next, journal.head.highest);
        }
    }
}
