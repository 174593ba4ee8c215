//! Tombstone GC of events: deletes the chunks that a permanent deletion fully covers, and their tag index rows, in bounded steps
//! between flushes.
//!
//! The chunk that straddles the deletion boundary is trimmed too in a mass deletion, and for deletions inherited from a restart
//! or a checkpoint. A [purge](crate::store::purge) runs the same steps, and also blanks the deleted part of an atomic write.
//!
//! A flush writes each deletion as a removal row, atomically with the updated head. The row is deleted together with the last
//! chunk. GC therefore resumes after a restart, and never deletes events that the head still exposes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use cairn_machine::{JournalId, Position, SequenceNumber, StoredWrite};

use super::blocks::BlockGc;
use super::positions::PositionGc;
use super::scheduler::rows_for_large_values;
use crate::engine::{Keyspace, Scan};
use crate::keys::chunk::ChunkKey;
use crate::keys::{self, Family, chunk, removal, tag};
use crate::memtable::Removal;
use crate::store::error::StoreError;
use crate::store::flush::sorted_run::chunk_rows;
use crate::store::redacted;

/// The maximum chunk bytes that one step reads for trimming or for finding tags. Flushes wait while a step runs.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Read-ahead in a mass deletion, in chunk keys and in journals. Reading this many keys costs about as much as the seek.
const KEYS_AHEAD: usize = 128;

/// The rows that a step writes.
type Rows = BTreeMap<Bytes, Option<Bytes>>;

/// The workload that the deletions belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// The chunk that straddles the boundary is kept until a later deletion covers it.
    Steady,
    /// That chunk is rewritten without its fully deleted writes. Neighboring journals probably have deletions too.
    MassDeletion,
    /// Like a mass deletion, and no deleted event keeps its contents. Removal rows stay, because they may be newer.
    Purge,
}

/// Journals whose deleted chunks have no tombstones yet.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: BTreeMap<JournalId, Removal>,
    /// The journals that were already waiting when the store was opened or installed. Their workload is unknown, and a checkpoint
    /// packs deleted and live writes into one chunk.
    inherited: BTreeSet<JournalId>,
    /// The journal at which the next step starts.
    cursor: JournalId,
    /// Rows deleted since the engine last reclaimed space.
    pub(crate) rows_removed: u64,
    /// The GC of blocks and of position records, which run when no journal is waiting.
    pub(crate) block_gc: BlockGc,
    pub(crate) position_gc: PositionGc,
}

impl Queue {
    pub(crate) fn new(waiting: BTreeMap<JournalId, SequenceNumber>, rows_removed: u64, seed: u64, newest: Position) -> Self {
        let (block_gc, position_gc) = (BlockGc::new(seed, newest), PositionGc::new(seed, newest));
        let inherited = waiting.keys().copied().collect();
        let waiting = waiting.into_iter().map(|(journal, to)| (journal, Removal { after: SequenceNumber(0), to })).collect();
        Self { waiting, inherited, cursor: JournalId(0), rows_removed, block_gc, position_gc }
    }

    /// Records that there is space to reclaim, even if no row was deleted.
    pub(crate) fn record_untracked_garbage(&mut self) {
        self.rows_removed = self.rows_removed.max(1);
    }

    pub(crate) fn add(&mut self, removals: Vec<(JournalId, Removal)>) {
        for (journal, removal) in removals {
            self.waiting.entry(journal).or_insert(removal).to = removal.to;
        }
    }

    pub(crate) fn journals(&self) -> usize {
        self.waiting.len()
    }

    /// Whether rows of deleted events are about to be deleted, so that a compaction should wait.
    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty() || self.block_gc.is_due()
    }

    pub(crate) fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// The next journals to process, round-robin, so that journals with constant deletions cannot starve the others.
    pub(crate) fn next(&self, journals_max: usize) -> Vec<(JournalId, Removal)> {
        let round_robin = self.waiting.range(self.cursor..).chain(self.waiting.range(..self.cursor));
        round_robin.take(journals_max).map(|(journal, removal)| (*journal, *removal)).collect()
    }

    pub(crate) fn done(&mut self, step: &Step) {
        for journal in &step.finished {
            self.waiting.remove(journal);
            self.inherited.remove(journal);
            self.cursor = JournalId(journal.0 + 1);
        }
        if let Some((journal, deleted_to)) = step.unfinished {
            self.waiting.entry(journal).and_modify(|removal| removal.after = deleted_to);
            self.cursor = JournalId(journal.0 + 1);
        }
        self.rows_removed += step.rows_removed;
    }
}

/// The result of one step.
#[derive(Debug, Default)]
pub(crate) struct Step {
    finished: Vec<JournalId>,
    /// The unfinished journal and the sequence number reached.
    unfinished: Option<(JournalId, SequenceNumber)>,
    rows_removed: u64,
}

/// Writes tombstones for the journals' chunks and tags, up to `rows_max` rows. A chunk is never split, so its tags may exceed the
/// limit. The next step resumes an unfinished journal. Blocks.
pub(crate) fn step(
    keyspace: &dyn Keyspace,
    removals: Vec<(JournalId, Removal)>,
    rows_max: usize,
    workload: Workload,
) -> Result<Step, StoreError> {
    let mut step = Step::default();
    let (mut rows, mut read_bytes) = (Rows::new(), 0);
    // Removal rows are short-lived, so they do not count as removed.
    let mut removal_rows = 0;
    let mut chunks = ChunkKeys::new(keyspace, workload);
    for (journal, Removal { after, to }) in removals {
        let left = rows_max.saturating_sub(rows.len());
        if left == 0 || read_bytes >= READ_BYTES_MAX {
            break;
        }
        // Scanning from the start of the journal would skip over all earlier tombstones again.
        let keys = chunks.first_within(journal, &(chunk::from(journal, after)..chunk::end_up_to(journal, to)), left)?;
        let mut is_finished = keys.len() < left;
        for key in keys {
            if rows.len() >= rows_max || read_bytes >= READ_BYTES_MAX {
                is_finished = false;
                break;
            }
            let ChunkKey { last, has_tags, .. } = chunk::decode_key(&key)?;
            if has_tags && let Some(value) = keyspace.get(&key)? {
                read_bytes += value.len();
                remove_tags(&chunk::decode(&value)?, &mut rows)?;
            }
            step.unfinished = Some((journal, last));
            rows.insert(key, None);
        }
        if !is_finished {
            break;
        }
        let ends_with_a_chunk = step.unfinished == Some((journal, to));
        if workload != Workload::Steady && !ends_with_a_chunk {
            read_bytes += trim(&mut chunks, journal, to, &mut rows)?;
        }
        if workload != Workload::Purge {
            rows.insert(removal::key(journal), None);
            removal_rows += 1;
        }
        step.finished.push(journal);
        step.unfinished = None;
    }
    let removed_chunks = rows.iter().filter(|(key, value)| value.is_none() && key.starts_with(&Family::Chunk.start()));
    step.rows_removed = (rows.len() - removal_rows) as u64 + rows_for_large_values(keyspace, removed_chunks.map(|(key, _)| key));
    keyspace.ingest(&mut rows.into_iter())?;
    Ok(step)
}

/// Chunk key lookup with read-ahead, valid only while nothing is ingested. Each seek touches every run, so small journals share
/// one.
struct ChunkKeys<'a> {
    keyspace: &'a dyn Keyspace,
    workload: Workload,
    /// The range within which `keys` is complete.
    known: Range<Bytes>,
    keys: Vec<Bytes>,
}

impl<'a> ChunkKeys<'a> {
    fn new(keyspace: &'a dyn Keyspace, workload: Workload) -> Self {
        Self { keyspace, workload, known: Range::default(), keys: Vec::new() }
    }

    /// The first `keys_max` keys in a range of `journal`.
    fn first_within(&mut self, journal: JournalId, range: &Range<Bytes>, keys_max: usize) -> Result<Vec<Bytes>, StoreError> {
        let scan = |end: &[u8], keys_max| self.keyspace.scan_keys(Scan::ascending(&range.start, end, keys_max, usize::MAX));
        if self.workload != Workload::Steady && !self.known.contains(&range.start) {
            let end = chunk::end(JournalId(journal.0.saturating_add(KEYS_AHEAD as u64)));
            self.keys = scan(&end, KEYS_AHEAD)?;
            self.known = range.start.clone()..self.keys.get(KEYS_AHEAD - 1).map_or(end, |last| keys::after(last));
        }
        let from = self.keys.partition_point(|key| *key < range.start);
        let found: Vec<_> = self.keys[from..].iter().take_while(|key| **key < range.end).take(keys_max).cloned().collect();
        if found.len() == keys_max || range.end <= self.known.end { Ok(found) } else { Ok(scan(&range.end, keys_max)?) }
    }
}

/// Rewrites the chunk that straddles `to`, if it starts with deleted data that the workload removes. Returns the bytes read.
fn trim(chunks: &mut ChunkKeys<'_>, journal: JournalId, to: SequenceNumber, rows: &mut Rows) -> Result<usize, StoreError> {
    let beyond = chunk::end_up_to(journal, to)..chunk::end(journal);
    let Some(key) = chunks.first_within(journal, &beyond, 1)?.pop() else { return Ok(0) };
    let Some(value) = chunks.keyspace.get(&key)? else { return Ok(0) };
    let mut writes = chunk::decode(&value)?;
    let deleted_len = writes.partition_point(|write| write.last <= to);
    let (gone, kept) = writes.split_at_mut(deleted_len);
    let mut is_changed = !gone.is_empty();
    if let Some(split) = kept.first_mut().filter(|write| chunks.workload == Workload::Purge && write.first <= to) {
        split.visit_tags(|name, event| {
            if event.sequence_number <= to {
                rows.insert(tag::key(name, event.position), None);
            }
        })?;
        let redacted = redacted(split, to, &[])?;
        is_changed |= redacted != *split;
        *split = redacted;
    }
    if is_changed {
        remove_tags(gone, rows)?;
        // The rewritten chunk has the same key, unless it no longer has tags.
        rows.insert(key, None);
        rows.extend(chunk_rows(kept));
    }
    Ok(value.len())
}

fn remove_tags(writes: &[StoredWrite], rows: &mut Rows) -> Result<(), StoreError> {
    for write in writes {
        write.visit_tags(|name, event| drop(rows.insert(tag::key(name, event.position), None)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_machine::View;

    use super::*;
    use crate::memory_engine::MemoryDisk;
    use crate::store::tests::harness::{Backend, Harness, event, id, small};

    #[tokio::test]
    async fn read_ahead_matches_direct_scan_and_shares_seeks() {
        let disk = MemoryDisk::new();
        let harness = Harness::new(Backend::Memory(disk.clone()), small(1_000_000)).await;
        let keyspace = harness.store().inner.keyspace();
        let of_journal = |journal: u64| {
            let key =
                move |last| chunk::key(ChunkKey { journal: JournalId(journal), last: SequenceNumber(last), has_tags: false });
            (1..=if journal == 300 { 300 } else { journal % 4 }).map(key)
        };
        keyspace.ingest(&mut (0..600).flat_map(of_journal).map(|key| (key, Some(Bytes::new())))).expect("ingests");
        for keys_max in [1, 2, 200, 1_000] {
            let mut chunks = ChunkKeys::new(&*keyspace, Workload::MassDeletion);
            let reads = disk.reads();
            for journal in (200..600).chain(0..200).map(JournalId) {
                let found =
                    chunks.first_within(journal, &(chunk::from(journal, SequenceNumber(0))..chunk::end(journal)), keys_max);
                assert_eq!(found, Ok(of_journal(journal.0).take(keys_max).collect()), "{keys_max} of journal {journal}");
            }
            assert!(disk.reads() - reads < 30, "{} searches", disk.reads() - reads);
        }
    }

    #[tokio::test]
    async fn step_limit_includes_tags_and_steps_finish_all_journals() {
        const TAGS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
        for name in ["one", "two"] {
            for number in 1..=20 {
                harness.write(name, &[event(number, &TAGS)]).await;
                harness.flush().await;
            }
        }
        let keyspace = harness.store().inner.keyspace();
        let journal = |name| harness.model.head(&id(name)).expect("reads").expect("was written").journal;
        let mut queue = Queue::default();
        for (after, to) in [(0, 10), (10, 20)] {
            let removal = Removal { after: SequenceNumber(after), to: SequenceNumber(to) };
            queue.add(["one", "two"].map(|name| (journal(name), removal)).into());
        }
        let mut steps = Vec::new();
        while queue.journals() > 0 {
            let removals = queue.next(10);
            steps.push(removals[0].1.after.0);
            let step = step(&*keyspace, removals, 30, Workload::Steady).expect("removes");
            assert!(step.rows_removed <= 30 + TAGS.len() as u64, "only one chunk's tags may exceed the limit: {step:?}");
            queue.done(&step);
        }
        assert_eq!(steps, [0, 0, 4, 4, 8, 8, 12, 12, 16, 16], "the journals alternate, and each resumes where it stopped");
        for family in [Family::Chunk, Family::Tag] {
            let (start, end) = (family.start(), family.end());
            let left = keyspace.scan_keys(Scan::ascending(&start, &end, usize::MAX, usize::MAX));
            assert_eq!(left.expect("scans"), Vec::<Bytes>::new(), "{family:?}");
        }
    }

    #[tokio::test]
    async fn step_bounds_bytes_read_for_tags() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for number in 1..=10 {
            let mut large = event(number, &["a"]);
            large.payload.bytes = vec![7; READ_BYTES_MAX / 8].into();
            harness.write("one", &[large]).await;
        }
        harness.flush().await;
        let (keyspace, journal) =
            (harness.store().inner.keyspace(), harness.model.head(&id("one")).expect("reads").expect("was written").journal);
        let step_behind = |after| {
            let removal = Removal { after: SequenceNumber(after), to: SequenceNumber(10) };
            step(&*keyspace, vec![(journal, removal)], usize::MAX, Workload::Steady).expect("removes")
        };
        assert_eq!(step_behind(0).unfinished, Some((journal, SequenceNumber(8))));
        assert_eq!(step_behind(8).finished, [journal]);
    }
}
