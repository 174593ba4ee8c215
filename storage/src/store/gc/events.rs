//! Giving back what permanent deletions removed: chunks wholly below the removal, and the tags of their events, in bounded steps
//! behind the flushes. In a mass deletion, and in what a start or a checkpoint has left to do, the chunk that reaches beyond the removal
//! loses its removed writes, too.
//!
//! A removal is a row that the flush writes together with the head that says so; it goes with the last chunk. So a restart goes
//! on where it was, and nothing that the head still shows is ever taken.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use cairn_machine::{JournalId, SequenceNumber, StoredWrite};

use super::positions::Joining;
use super::scheduler::rows_for_large_values;
use crate::engine::{Scan, Table};
use crate::keys::chunk::ChunkKey;
use crate::keys::{self, Family, chunk, removal, tag};
use crate::memtable::Removal;
use crate::store::error::StoreError;
use crate::store::flush::sorted_run::chunk_rows;

/// What one step reads of chunks in order to trim them, or to find their tags, in bytes: flushes wait for that.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// In a mass deletion so many keys of chunks are read at once, of as many journals at most: that takes as long as to find the first.
const KEYS_AHEAD: usize = 128;

/// What a step writes.
type Rows = BTreeMap<Bytes, Option<Bytes>>;

/// What removals are a part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The chunk in which one ends stays whole until a later one takes it.
    Steady,
    /// That chunk is written anew, without the writes that are gone as a whole; and neighbouring journals are likely to have removals, too.
    MassDeletion,
}

/// Journals whose removed chunks are still there.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: BTreeMap<JournalId, Removal>,
    /// Those of them that waited already when these tables were opened or installed. Nobody knows what they were a part of, and a checkpoint
    /// joins removed writes and live ones into one chunk.
    inherited: BTreeSet<JournalId>,
    /// Where the next step begins.
    turn: JournalId,
    /// Rows removed since the engine last gave space back.
    pub(crate) rows_removed: u64,
    /// What comes when no journal waits.
    pub(crate) joining: Joining,
}

impl Queue {
    pub(crate) fn new(waiting: BTreeMap<JournalId, SequenceNumber>, rows_removed: u64, joining: Joining) -> Self {
        let inherited = waiting.keys().copied().collect();
        let waiting = waiting.into_iter().map(|(journal, to)| (journal, Removal { after: SequenceNumber(0), to })).collect();
        Self { waiting, inherited, turn: JournalId(0), rows_removed, joining }
    }

    /// There is space to give back, although no row may have been removed.
    pub(crate) fn note_uncounted(&mut self) {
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

    pub(crate) fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// The next journals to work on, a bounded number: in turn, so that none waits for ever behind those that remove all the time.
    pub(crate) fn next(&self, journals_max: usize) -> Vec<(JournalId, Removal)> {
        let in_turn = self.waiting.range(self.turn..).chain(self.waiting.range(..self.turn));
        in_turn.take(journals_max).map(|(journal, removal)| (*journal, *removal)).collect()
    }

    pub(crate) fn done(&mut self, step: &Step) {
        for journal in &step.finished {
            self.waiting.remove(journal);
            self.inherited.remove(journal);
            self.turn = JournalId(journal.0 + 1);
        }
        if let Some((journal, gone_to)) = step.begun {
            self.waiting.entry(journal).and_modify(|removal| removal.after = gone_to);
            self.turn = JournalId(journal.0 + 1);
        }
        self.rows_removed += step.rows_removed;
    }
}

/// What one step did.
#[derive(Debug, Default)]
pub(crate) struct Step {
    finished: Vec<JournalId>,
    /// The journal that it did not finish, and how far it came.
    begun: Option<(JournalId, SequenceNumber)>,
    rows_removed: u64,
}

/// Removes rows of these journals, chunks with their tags, until there are `rows_max` of them: a chunk goes whole, so that many tags
/// of one may come on top, and a journal that is not finished is for the next step. Blocks.
pub(crate) fn step(
    table: &dyn Table,
    removals: Vec<(JournalId, Removal)>,
    rows_max: usize,
    occasion: Occasion,
) -> Result<Step, StoreError> {
    let mut step = Step::default();
    let (mut rows, mut read_bytes) = (Rows::new(), 0);
    let mut chunks = ChunkKeys::new(table, occasion);
    for (journal, Removal { after, to }) in removals {
        let left = rows_max.saturating_sub(rows.len());
        if left == 0 || read_bytes >= READ_BYTES_MAX {
            break;
        }
        // A scan from the journal's beginning would pass by each chunk again that is gone.
        let keys = chunks.first_within(journal, &(chunk::from(journal, after)..chunk::wholly_up_to(journal, to)), left)?;
        let mut is_finished = keys.len() < left;
        for key in keys {
            if rows.len() >= rows_max || read_bytes >= READ_BYTES_MAX {
                is_finished = false;
                break;
            }
            let ChunkKey { last, has_tags, .. } = chunk::decode_key(&key)?;
            if has_tags && let Some(value) = table.get(&key)? {
                read_bytes += value.len();
                remove_tags(&chunk::decode(&value)?, &mut rows)?;
            }
            step.begun = Some((journal, last));
            rows.insert(key, None);
        }
        if !is_finished {
            break;
        }
        let ends_with_a_chunk = step.begun == Some((journal, to));
        if occasion == Occasion::MassDeletion && !ends_with_a_chunk {
            read_bytes += trim(&mut chunks, journal, to, &mut rows)?;
        }
        rows.insert(removal::key(journal), None);
        step.finished.push(journal);
        step.begun = None;
    }
    let removed_chunks = rows.iter().filter(|(key, value)| value.is_none() && key.starts_with(&Family::Chunk.start()));
    // What says that a journal is to be removed is gone as soon as it came.
    step.rows_removed =
        (rows.len() - step.finished.len()) as u64 + rows_for_large_values(table, removed_chunks.map(|(key, _)| key));
    table.ingest(&mut rows.into_iter())?;
    Ok(step)
}

/// The keys of a table's chunks, while nothing is ingested. Each search looks into every run, so that small journals share one.
struct ChunkKeys<'a> {
    table: &'a dyn Table,
    occasion: Occasion,
    /// Where there are no others than `keys`.
    known: Range<Bytes>,
    keys: Vec<Bytes>,
}

impl<'a> ChunkKeys<'a> {
    fn new(table: &'a dyn Table, occasion: Occasion) -> Self {
        Self { table, occasion, known: Range::default(), keys: Vec::new() }
    }

    /// Of a range of this journal.
    fn first_within(&mut self, journal: JournalId, range: &Range<Bytes>, keys_max: usize) -> Result<Vec<Bytes>, StoreError> {
        let scan = |end: &[u8], keys_max| self.table.scan_keys(Scan::ascending(&range.start, end, keys_max, usize::MAX));
        if self.occasion == Occasion::MassDeletion && !self.known.contains(&range.start) {
            let end = chunk::end(JournalId(journal.0.saturating_add(KEYS_AHEAD as u64)));
            self.keys = scan(&end, KEYS_AHEAD)?;
            self.known = range.start.clone()..self.keys.get(KEYS_AHEAD - 1).map_or(end, |last| keys::after(last));
        }
        let from = self.keys.partition_point(|key| *key < range.start);
        let found: Vec<_> = self.keys[from..].iter().take_while(|key| **key < range.end).take(keys_max).cloned().collect();
        if found.len() == keys_max || range.end <= self.known.end { Ok(found) } else { Ok(scan(&range.end, keys_max)?) }
    }
}

/// Replaces the chunk that reaches beyond `to`, if it begins with writes that do not; and tells how many bytes were read.
fn trim(chunks: &mut ChunkKeys<'_>, journal: JournalId, to: SequenceNumber, rows: &mut Rows) -> Result<usize, StoreError> {
    let beyond = chunk::wholly_up_to(journal, to)..chunk::end(journal);
    let Some(key) = chunks.first_within(journal, &beyond, 1)?.pop() else { return Ok(0) };
    let Some(value) = chunks.table.get(&key)? else { return Ok(0) };
    let writes = chunk::decode(&value)?;
    let (gone, kept) = writes.split_at(writes.partition_point(|write| write.last <= to));
    if !gone.is_empty() {
        remove_tags(gone, rows)?;
        // What is kept has the same key, unless all tags are gone.
        rows.insert(key, None);
        rows.extend(chunk_rows(journal, kept));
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
    use crate::store::tests::world::{Place, World, event, id, small};

    #[tokio::test]
    async fn keys_that_are_read_ahead_are_those_of_a_search_and_small_journals_share_one() {
        let disk = MemoryDisk::new();
        let world = World::new(Place::Memory(disk.clone()), small(1_000_000)).await;
        let table = world.tables().inner.table();
        let of_journal = |journal: u64| {
            let key =
                move |last| chunk::key(ChunkKey { journal: JournalId(journal), last: SequenceNumber(last), has_tags: false });
            (1..=if journal == 300 { 300 } else { journal % 4 }).map(key)
        };
        table.ingest(&mut (0..600).flat_map(of_journal).map(|key| (key, Some(Bytes::new())))).expect("ingests");
        for keys_max in [1, 2, 200, 1_000] {
            let mut chunks = ChunkKeys::new(&*table, Occasion::MassDeletion);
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
    async fn a_step_is_bounded_in_tags_too_and_steps_go_on_until_all_is_removed() {
        const TAGS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let mut world = World::new(Place::memory(), small(1_000_000)).await;
        for name in ["one", "two"] {
            for number in 1..=20 {
                world.write(name, &[event(number, &TAGS)]).await;
                world.flush().await;
            }
        }
        let table = world.tables().inner.table();
        let journal = |name| world.model.head(&id(name)).expect("reads").expect("was written").journal;
        let mut queue = Queue::default();
        for (after, to) in [(0, 10), (10, 20)] {
            let removal = Removal { after: SequenceNumber(after), to: SequenceNumber(to) };
            queue.add(["one", "two"].map(|name| (journal(name), removal)).into());
        }
        let mut steps = Vec::new();
        while queue.journals() > 0 {
            let removals = queue.next(10);
            steps.push(removals[0].1.after.0);
            let step = step(&*table, removals, 30, Occasion::Steady).expect("removes");
            assert!(step.rows_removed <= 30 + TAGS.len() as u64, "a chunk goes whole: {step:?}");
            queue.done(&step);
        }
        assert_eq!(steps, [0, 0, 4, 4, 8, 8, 12, 12, 16, 16], "they take turns, and each goes on where it was");
        for family in [Family::Chunk, Family::Tag] {
            let (start, end) = (family.start(), family.end());
            let left = table.scan_keys(Scan::ascending(&start, &end, usize::MAX, usize::MAX));
            assert_eq!(left.expect("scans"), Vec::<Bytes>::new(), "{family:?}");
        }
    }

    #[tokio::test]
    async fn a_step_reads_a_bounded_number_of_bytes_to_find_tags() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for number in 1..=10 {
            let mut large = event(number, &["a"]);
            large.payload.bytes = vec![7; READ_BYTES_MAX / 8].into();
            world.write("one", &[large]).await;
        }
        world.flush().await;
        let (table, journal) =
            (world.tables().inner.table(), world.model.head(&id("one")).expect("reads").expect("was written").journal);
        let step_behind = |after| {
            let removal = Removal { after: SequenceNumber(after), to: SequenceNumber(10) };
            step(&*table, vec![(journal, removal)], usize::MAX, Occasion::Steady).expect("removes")
        };
        assert_eq!(step_behind(0).begun, Some((journal, SequenceNumber(8))));
        assert_eq!(step_behind(8).finished, [journal]);
    }
}
