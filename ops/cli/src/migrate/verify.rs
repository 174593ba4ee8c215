//! Compares both sides, journal by journal: every event, the deletion marks, the highest number, snapshots and durable states.

use std::collections::HashSet;
use std::hash::Hash;

use anyhow::Context;
use cairn_client::{Cairn, NewSnapshot};
use cairn_machine::{PersistenceId, SequenceNumber};
use futures::{TryStreamExt, stream};
use indicatif::ProgressBar;
use xxhash_rust::xxh3::Xxh3Default;

use super::journals::{Journals, Pair};
use super::{READS_MAX, Run, missing_deletion, rows};
use crate::import::snapshots::{self, Found};
use crate::import::{Observer, key_of};

/// The totals of a comparison.
pub(super) struct Verified {
    pub journals: u64,
    pub events: u64,
    pub different_journals: u64,
}

/// Prints the first difference of each journal.
pub(super) async fn verify(run: &Run<'_>, journals: &mut Journals<'_>, bar: &ProgressBar) -> anyhow::Result<Verified> {
    let (mut reader, mut different) = (run.source.reader().await?, HashSet::new());
    let mut report = |id: &PersistenceId, what: &str| {
        if different.insert(key_of(id)) {
            bar.incomplete(id, what);
        }
    };
    let (mut compared, mut events) = (0, 0);
    {
        // A digest lets the source's rows stream on while earlier journals are read from the cluster.
        let writes = rows::writes(&mut reader, &run.events, i64::MIN + 1..=run.source.point.events, rows::BY_JOURNAL);
        let digests = stream::try_unfold((journals.pairs(run.cairn).await?, writes), |(mut pairs, mut writes)| async {
            let Some(pair) = pairs.try_next().await? else { return Ok(None) };
            let (mut digest, mut count, mut number) = (Xxh3Default::new(), 0, SequenceNumber(0));
            while number < pair.source.last {
                let write = writes.try_next().await?.filter(|write| write.persistence_id == pair.id);
                let write = write
                    .with_context(|| format!("the source has two rows with one sequence number, at or before {:?}", pair.id))?;
                (&write.events[0], write.origins[0].timestamp, write.origins[0].writer.as_ref()).hash(&mut digest);
                (count, number) = (count + 1, write.last());
            }
            anyhow::Ok(Some(((pair, digest.digest128(), count), (pairs, writes))))
        });
        let compare = |(pair, digest, count)| async move { Ok((difference(run.cairn, &pair, digest).await?, pair.id, count)) };
        let mut results = std::pin::pin!(digests.map_ok(compare).try_buffered(READS_MAX));
        while let Some((difference, id, count)) = results.try_next().await? {
            difference.inspect(|what| report(&id, what));
            (compared, events) = (compared + 1, events + count);
            bar.inc(1);
        }
    }
    {
        let hidden = ProgressBar::hidden();
        let mut changed = std::pin::pin!(run.changed_states(&mut reader, &hidden));
        while let Some(state) = changed.try_next().await? {
            report(&state.persistence_id, "the cluster has a different durable state");
        }
    }
    let compare = async |id: PersistenceId, snapshot: NewSnapshot| {
        Ok((snapshots::compare(&run.cairn.journal_of(id.clone()), &snapshot).await?, id))
    };
    let record = |(found, id): (Found, PersistenceId)| {
        if found != Found::Same {
            report(&id, "the cluster has a different snapshot");
        }
    };
    snapshots::for_each(rows::snapshots(&mut reader, &run.source.schema.snapshots), compare, record).await?;
    Ok(Verified { journals: compared, events, different_journals: different.len() as u64 })
}

async fn difference(cairn: &Cairn, pair: &Pair, expected: u128) -> anyhow::Result<Option<String>> {
    let (source, head, mut digest) = (&pair.source, pair.head(), Xxh3Default::new());
    let highest = source.last.max(source.removed_to);
    if source.last.0 > 0 {
        let mut replay = cairn.journal_of(pair.id.clone()).replay(source.first.0..=source.last.0).include_deleted().start();
        while let Some(stored) = replay.next().await? {
            (&stored.event, Some(stored.timestamp), Some(&stored.writer)).hash(&mut digest);
        }
    }
    // A journal whose rows are all gone keeps its highest number in the cluster.
    let has_final_numbers = source.later_rows == 0 && highest.0 > 0;
    Ok(Some(if has_final_numbers && head.highest != highest {
        format!("the highest sequence number is {highest} in the source, and {} in the cluster", head.highest)
    } else if digest.digest128() != expected {
        format!("events {} to {} differ from the cluster's", source.first, source.last)
    } else if (has_final_numbers && head.deleted_to != source.deleted_to) || !missing_deletion(cairn, pair).await?.is_empty() {
        format!("events are deleted up to {} in the source, and up to {} in the cluster", source.deleted_to, head.deleted_to)
    } else if pair.target.as_ref().map_or(0, |listing| listing.snapshots as usize) != source.snapshots.len() {
        "the cluster has other snapshots".to_owned()
    } else {
        return Ok(None);
    }))
}
