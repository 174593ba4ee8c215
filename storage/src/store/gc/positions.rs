//! Tombstone GC of position records: collapses adjacent records of deleted writes into one range.
//!
//! Deleted writes are scattered over all records, so GC scans them in rounds, in bounded steps between flushes. Deleted events
//! earn the credit for each step, and a step examines several times as many writes. The work is therefore proportional to the
//! deletions, and the stale entries stay proportional to the live data. A complete round covers everything deleted before it
//! started.
//!
//! Invariants
//! - Positions stay dense: a collapsed range has as many positions as its events had.
//! - A write is collapsed only if its journal's durable head shows that it is fully deleted. If the head is missing, or the write
//!   that gives the end of a multi-event write, the entries are kept and a reader reports the corruption.
//! - Every step makes progress, even on corruption, and every round terminates regardless of the write rate.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use cairn_machine::{JournalId, Position, SequenceNumber};

use crate::blocking::BlockingExt;
use crate::engine::{Keyspace, KeyspaceView, Scan};
use crate::keys::position::{self, WriteRef};
use crate::keys::{self, Family, name};
use crate::seeded::Seeded;
use crate::store::apply::{read_chunk, read_head};
use crate::store::cache::chunk::bytes_of;
use crate::store::{Inner, StoreError};

/// The number of deleted events that pay for one step.
pub(in crate::store) const DELETIONS_PER_STEP: u64 = 16 * 1024;
/// Record bytes per step, which covers a few hundred thousand small writes.
const STEP_BYTES: usize = 1024 * 1024;
/// The maximum bytes that one step reads for journal lookups. Flushes wait while a step runs.
const LOOKUP_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The minimum bytes charged for one journal lookup.
const LOOKUP_BYTES: usize = 16 * 1024;
/// Lookups paid for by one deleted event. It is more than 1 because the event's record has a cost too, and rounds must outpace
/// the writes or fall ever further behind.
const LOOKUPS_PER_DELETION: u64 = 2;
/// The charge, in lookups, when the write turns out to be live. A lookup takes longer than storing several writes.
const LIVE_LOOKUP_COST: u64 = 16;
/// The maximum number of journals cached between steps.
const CACHED_JOURNALS_MAX: usize = 64 * 1024;

/// Where a journal's live writes start.
#[derive(Clone, Copy, Debug)]
struct LiveBoundary {
    /// Events below this sequence number are deleted.
    from: SequenceNumber,
    /// Whether `from` is a write boundary. If not, only single-event writes below it are known to be fully deleted.
    is_between_writes: bool,
}

impl LiveBoundary {
    const ALL: Self = Self { from: SequenceNumber(0), is_between_writes: true };

    /// Whether this is enough to decide if `write` is deleted.
    fn decides(self, write: &WriteRef) -> bool {
        self.is_between_writes || write.count == 1 || write.first >= self.from
    }
}

/// The position and credit of the current round.
#[derive(Debug, Default)]
pub(crate) struct PositionGc {
    /// The key after the last record examined. Empty at the start of a round.
    next: Bytes,
    /// Where the round ends: the shard's next position at the round's first flush. Scanning live writes is expensive, so an
    /// unbounded round might never catch up and revisit the writes that it saw live.
    end: Option<Position>,
    /// The live boundary of each journal seen in this round.
    kept: HashMap<JournalId, LiveBoundary, Seeded>,
    /// Events deleted since the store was opened.
    removed: u64,
    /// How many of those have been spent on steps.
    paid: u64,
    /// The value of `removed` when this round started. It is 0 in the first round, which is partial.
    removed_before: u64,
}

impl PositionGc {
    /// The first round starts at a random position, so that frequent restarts do not starve the later records.
    pub(crate) fn new(seed: u64, newest: Position) -> Self {
        Self { next: position::key(Position(seed % newest.0.max(1))), ..Self::default() }
    }

    /// Records a flush that deletes `numbers` sequence numbers.
    pub(crate) fn add_removed(&mut self, numbers: u64, next_position: Position) {
        self.end.get_or_insert(next_position);
        // Sequence numbers may have gaps, so cap the count at the number of events ever written.
        self.removed = self.removed.saturating_add(numbers).min(next_position.0);
    }

    /// Whether there is enough credit for the next step.
    pub(crate) fn is_due(&self) -> bool {
        self.removed >= self.paid + DELETIONS_PER_STEP
    }

    /// Runs the next step, stopping early at the lookup limit. Returns the number of rows deleted. Blocks.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`]. The examined records stay unchanged, and the next step continues after them.
    pub(crate) fn step(&mut self, keyspace: &dyn Keyspace) -> Result<u64, StoreError> {
        let start = position::key(Position(0)).max(self.next.clone());
        let end = self.end.map_or_else(|| Bytes::copy_from_slice(&Family::Position.end()), position::key);
        let mut rows = keyspace.scan(Scan::ascending(&start, &end, usize::MAX, STEP_BYTES))?;
        if rows.is_empty() {
            let (removed, paid) = (self.removed, self.paid.max(self.removed_before));
            *self = Self { removed, paid, removed_before: removed, ..Self::default() };
            return Ok(0);
        }
        if self.kept.len() > CACHED_JOURNALS_MAX {
            self.kept.clear();
        }
        let (mut writes, mut rows_known, mut read_bytes) = (Vec::new(), 0, 0);
        for (key, value) in &rows {
            if read_bytes >= LOOKUP_BYTES_MAX {
                break;
            }
            self.next = keys::after(key);
            self.paid += ((key.len() + value.len()) as u64 * DELETIONS_PER_STEP).div_ceil(STEP_BYTES as u64);
            let known = writes.len();
            position::decode_appending(&mut writes, key, value)?;
            read_bytes += self.lookup_all(keyspace, &writes[known..])?;
            rows_known += 1;
        }
        rows.truncate(rows_known);
        let collapsed = self.collapse(&writes);
        let mut run: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
        // Rewrite the records only if that saves at least a quarter of the entries.
        if collapsed.len() * 4 <= writes.len() * 3 {
            run.extend(rows.iter().map(|(key, _)| (key.clone(), None)));
            run.extend(collapsed.chunks(position::WRITES_MAX).map(|writes| {
                let (key, value) = position::encode(writes);
                (key, Some(value))
            }));
        }
        let rows_removed = run.values().filter(|value| value.is_none()).count();
        keyspace.ingest(&mut run.into_iter())?;
        Ok(rows_removed as u64)
    }

    /// Looks up the journals of `writes` where needed and charges for it. Returns the bytes read.
    fn lookup_all(&mut self, keyspace: &dyn Keyspace, writes: &[WriteRef]) -> Result<usize, StoreError> {
        let (mut read_bytes, mut lookups) = (0, 0);
        for write in writes.iter().filter(|write| !write.is_removed()) {
            if self.kept.get(&write.journal).is_some_and(|kept| kept.decides(write)) {
                continue;
            }
            // If the lookup finds corruption, this entry remains, so the error is reported once per round.
            self.kept.insert(write.journal, LiveBoundary::ALL);
            let (kept, chunk_bytes) = lookup(keyspace, write)?;
            self.kept.insert(write.journal, kept);
            let bytes = chunk_bytes.max(LOOKUP_BYTES);
            let price = if write.first < kept.from { 1 } else { LIVE_LOOKUP_COST };
            lookups += (bytes / LOOKUP_BYTES) as u64 * price;
            read_bytes += bytes;
        }
        self.paid += lookups.div_ceil(LOOKUPS_PER_DELETION);
        Ok(read_bytes)
    }

    /// Returns the same positions with adjacent deleted writes collapsed.
    fn collapse(&self, writes: &[WriteRef]) -> Vec<WriteRef> {
        let mut collapsed: Vec<WriteRef> = Vec::new();
        for write in writes {
            if !write.is_removed() && write.first >= self.kept[&write.journal].from {
                collapsed.push(*write);
            } else if let Some(before) = collapsed.last_mut().filter(|before| before.is_removed())
                && let Some(count) = before.count.checked_add(write.count)
            {
                before.count = count;
            } else {
                collapsed.push(write.removed());
            }
        }
        collapsed
    }
}

/// Returns the live boundary of a write's journal, as precisely as that write requires, and the chunk bytes read. The head and
/// the chunk are read together, because more may be deleted between two steps.
fn lookup(keyspace: &dyn KeyspaceView, write: &WriteRef) -> Result<(LiveBoundary, usize), StoreError> {
    let journal = write.journal;
    let Some(name) = keyspace.get(&name::key(journal))? else { return Ok((LiveBoundary::ALL, 0)) };
    let Some(head) = read_head(keyspace, &name::decode(&name)?)? else { return Ok((LiveBoundary::ALL, 0)) };
    let first_live = SequenceNumber(head.removed_to.0 + 1);
    let from_head = LiveBoundary { from: first_live, is_between_writes: false };
    if from_head.decides(write) {
        return Ok((from_head, 0));
    }
    // The write that contains the last deleted sequence number may extend beyond it.
    let chunk = read_chunk(keyspace, journal, first_live)?.unwrap_or_default();
    let kept = chunk.iter().find(|write| write.last >= first_live);
    let deleted_to = kept.map_or(head.highest, |write| write.previous);
    if deleted_to > head.removed_to {
        return Err(StoreError::corrupt(format!("event {deleted_to} of journal {journal} is missing")));
    }
    let from = kept.map_or(first_live, |write| write.first.min(first_live));
    Ok((LiveBoundary { from, is_between_writes: true }, bytes_of(&chunk)))
}

impl Inner {
    /// Runs the next step. Returns false if GC cannot continue. The caller holds the flush lock.
    pub(in crate::store) async fn collapse_positions(&self) -> bool {
        let (keyspace, mut position_gc) = (self.keyspace(), std::mem::take(&mut self.reclaim().position_gc));
        let step = move || {
            let outcome = position_gc.step(&*keyspace);
            (position_gc, outcome)
        };
        let (position_gc, outcome) = self.blocking.run_in_background(step).await;
        self.reclaim().position_gc = position_gc;
        match outcome {
            Ok(rows_removed) => self.reclaim().rows_removed += rows_removed,
            Err(_) if self.has_compaction_failed().await => return false,
            // GC reports corruption but does not repair it.
            Err(error) => drop(self.record_error(error)),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::harness::{Backend, Harness, delete, small};

    #[tokio::test]
    async fn deleted_single_event_journals_earn_more_credit_than_they_cost() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for name in (0..100).map(|journal| journal.to_string()) {
            harness.append(&name, 1).await;
            harness.apply(vec![delete(&name, 1, true)]).await;
        }
        harness.flush().await;
        let mut position_gc = PositionGc::default();
        position_gc.step(&*harness.store().inner.keyspace()).expect("collapses");
        assert!((50..=70).contains(&position_gc.paid), "100 events cost {}", position_gc.paid);
    }
}
