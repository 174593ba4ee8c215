//! Memtable: the changes applied since the last flush.
//!
//! Write bodies and snapshot chunks are zero-copy slices of their log entries. Apply modifies the active memtable. A frozen one
//! is immutable until it is flushed and dropped.
//!
//! Invariants
//! - A journal with a write here also has its head here. A head is here only if it changed.
//! - A journal's writes are in order, and each one's `previous` is the `last` of the one before.
//! - The positions of write references are dense.
//! - Hash maps are sorted before their content is written or returned.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use cairn_machine::{
    Batch, Beginning, Command, DecodeError, Head, JournalId, PersistenceId, Position, SaveId, SequenceNumber, SnapshotRecord,
    StoredWrite, TaggedEvent, prefetch,
};
use indexmap::IndexMap;
use indexmap::map::RawEntryApiV1;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::keys::position::WriteRef;
use crate::keys::tag::Tagged;

/// Estimated memory per atomic write, excluding its slice of the entry.
const WRITE_BYTES: usize = 240;
/// Estimated memory per head.
const HEAD_BYTES: usize = 512;
/// Estimated memory per tag of an event, in a vector that may be half empty.
const TAGGED_BYTES: usize = 2 * size_of::<Tagged>();
/// Estimated memory per small row.
const ROW_BYTES: usize = 128;

/// A hasher seeded by the node, to resist hash flooding.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seeded(pub(crate) u64);

impl Seeded {
    /// The hashes of these journals in any map with this seed.
    pub(crate) fn hashes<'a>(self, persistence_ids: impl Iterator<Item = &'a PersistenceId>) -> Vec<u64> {
        persistence_ids.map(|persistence_id| self.hash_one(persistence_id)).collect()
    }
}

impl BuildHasher for Seeded {
    type Hasher = SeededHasher;

    fn build_hasher(&self) -> SeededHasher {
        SeededHasher(self.0)
    }
}

/// See [`Seeded`].
pub(crate) struct SeededHasher(u64);

impl Hasher for SeededHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn write_u64(&mut self, number: u64) {
        // The multiplication mixes into the high bits. The rotation moves them to the low bits, which select the bucket.
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

/// A journal's likely index in a map, from [`prefetch_entries`]. It must be verified by comparing the persistence id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Guess(usize);

impl Default for Guess {
    /// Matches no index.
    fn default() -> Self {
        Self(usize::MAX)
    }
}

/// Prefetches the map entries with these [hashes](Seeded::hashes) into the CPU cache, and returns a guess for each.
///
/// With precomputed hashes the lookups are so short that the CPU overlaps their cache misses.
fn prefetch_entries<V>(map: &IndexMap<PersistenceId, V, Seeded>, hashes: &[u64]) -> Vec<Guess> {
    // Comparing the keys would stall on each cache miss.
    let guess = |hash: &u64| map.raw_entry_v1().index_from_hash(*hash, |_| true).map(Guess).unwrap_or_default();
    let guesses: Vec<Guess> = hashes.iter().map(guess).collect();
    for (persistence_id, value) in guesses.iter().filter_map(|guess| map.get_index(guess.0)) {
        prefetch(persistence_id);
        prefetch(value);
    }
    guesses
}

/// The suffix of a journal's writes that holds `from` or later sequence numbers.
pub(crate) fn writes_from(writes: &[StoredWrite], from: SequenceNumber) -> &[StoredWrite] {
    // Most writes have one event, so try direct indexing first. Each step of a binary search would be a CPU cache miss.
    let guess = writes.first().map_or(0, |first| from.0.saturating_sub(first.first.0) as usize);
    let is_right = writes.get(guess).is_some_and(|write| write.first == from);
    &writes[if is_right { guess } else { writes.partition_point(|write| write.last < from) }..]
}

/// One journal's changes.
#[derive(Debug)]
pub(crate) struct JournalPart {
    pub(crate) head: Head,
    /// Whether the journal was created in this memtable.
    pub(crate) is_new: bool,
    pub(crate) writes: Vec<StoredWrite>,
}

/// A range of permanently deleted sequence numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    /// The start, exclusive. An earlier removal covers the numbers up to it.
    pub(crate) after: SequenceNumber,
    /// The end, inclusive.
    pub(crate) to: SequenceNumber,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Memtable {
    /// In insertion order.
    pub(crate) parts: IndexMap<PersistenceId, JournalPart, Seeded>,
    /// Each journal's index in `parts`.
    journals: HashMap<JournalId, usize, Seeded>,
    /// The part whose head changed last. The next write nearly always belongs to it.
    newest_part: usize,
    /// By position.
    pub(crate) refs: Vec<WriteRef>,
    /// By position.
    beginnings: Vec<Beginning>,
    /// The events of each tag, by position. The flush encodes their rows, off the Raft thread.
    pub(crate) tags: IndexMap<Box<str>, Vec<Tagged>, Seeded>,
    /// `None` is a deleted snapshot.
    pub(crate) snapshots: BTreeMap<(JournalId, SequenceNumber), Option<SnapshotRecord>>,
    pub(crate) snapshot_chunks: BTreeMap<(JournalId, SaveId, u32), Bytes>,
    /// Saves whose earlier chunks are deleted, with the chunk count. Any chunks in `snapshot_chunks` were written later.
    pub(crate) dropped_saves: BTreeMap<(JournalId, SaveId), u32>,
    /// Permanent deletions, by journal.
    pub(crate) removals: BTreeMap<JournalId, Removal>,
    /// The total sequence numbers that these removals cover.
    pub(crate) numbers_removed: u64,
    /// The size that triggers a flush: estimated memory, plus rejected commands.
    pub(crate) bytes: usize,
}

impl Memtable {
    pub(crate) fn new(seed: Seeded) -> Self {
        Self {
            parts: IndexMap::with_hasher(seed),
            journals: HashMap::with_hasher(seed),
            newest_part: 0,
            refs: Vec::new(),
            beginnings: Vec::new(),
            tags: IndexMap::with_hasher(seed),
            snapshots: BTreeMap::new(),
            snapshot_chunks: BTreeMap::new(),
            dropped_saves: BTreeMap::new(),
            removals: BTreeMap::new(),
            numbers_removed: 0,
            bytes: 0,
        }
    }

    /// An empty memtable with capacity for this one's content. Growing a map moves all its entries, which would stall apply.
    pub(crate) fn successor(&self) -> Self {
        let mut next = Self::new(*self.parts.hasher());
        next.parts.reserve(self.parts.len());
        next.journals.reserve(self.journals.len());
        next.refs.reserve(self.refs.len());
        next
    }

    /// Accounts for all commands of an entry, including rejected ones. One slice pins the whole entry, and the WAL keeps every
    /// entry until the flush.
    pub(crate) fn count(&mut self, batch: &Batch) {
        self.bytes += batch.commands.iter().map(Command::encoded_len).sum::<usize>();
    }

    /// Prefetches the heads and next write slots of the journals with these hashes, and returns a guess for each. Storing a write
    /// to uncached memory would stall the next command.
    pub(crate) fn prefetch(&mut self, hashes: &[u64]) -> Vec<Guess> {
        let guesses = prefetch_entries(&self.parts, hashes);
        for Guess(index) in &guesses {
            let Some((_, part)) = self.parts.get_index_mut(*index) else { continue };
            part.writes.spare_capacity_mut().first().into_iter().for_each(prefetch);
        }
        guesses
    }

    /// The index of a journal's part if the guess is right, which saves hashing its id again.
    pub(crate) fn guessed(&self, persistence_id: &PersistenceId, Guess(index): Guess) -> Option<usize> {
        self.parts.get_index(index).is_some_and(|(found, _)| found == persistence_id).then_some(index)
    }

    /// Records that a journal's removal watermark advanced from `after` to `to`, if it did.
    pub(crate) fn remove(&mut self, journal: JournalId, after: SequenceNumber, to: SequenceNumber) {
        if to > after {
            self.removals.entry(journal).or_insert(Removal { after, to }).to = to;
            self.numbers_removed = self.numbers_removed.saturating_add(to.0 - after.0);
            self.bytes += ROW_BYTES;
        }
    }

    /// Sets a head. `is_new` is whether this creates the journal.
    pub(crate) fn put_head(&mut self, persistence_id: &PersistenceId, guess: Guess, head: Head, is_new: bool) {
        let journal = head.journal;
        if let Some(index) = self.guessed(persistence_id, guess).or_else(|| self.parts.get_index_of(persistence_id)) {
            (self.newest_part, self.parts[index].head) = (index, head);
            return;
        }
        self.bytes += HEAD_BYTES + persistence_id.as_bytes().len();
        self.newest_part = self.parts.len();
        self.parts.insert(persistence_id.clone(), JournalPart { head, is_new, writes: Vec::new() });
        self.journals.insert(journal, self.newest_part);
    }

    /// A journal's changes, if any.
    pub(crate) fn part(&self, journal: JournalId) -> Option<&JournalPart> {
        Some(&self.parts[*self.journals.get(&journal)?])
    }

    /// The persistence id and head of a journal that has changes here.
    pub(crate) fn journal(&self, journal: JournalId) -> Option<(&PersistenceId, &Head)> {
        self.parts.get_index(*self.journals.get(&journal)?).map(|(persistence_id, part)| (persistence_id, &part.head))
    }

    /// Appends a write. Its journal's head must already be set.
    ///
    /// # Errors
    /// If the body is malformed.
    pub(crate) fn append(&mut self, write: StoredWrite) -> Result<(), DecodeError> {
        self.bytes += WRITE_BYTES;
        write.visit_tags(|name, TaggedEvent { sequence_number, position }| {
            self.put_tag(name, Tagged { position, journal: write.journal, sequence_number });
        })?;
        self.refs.push(WriteRef::from(&write));
        let index = match self.parts.get_index(self.newest_part) {
            Some((_, part)) if part.head.journal == write.journal => self.newest_part,
            _ => *self.journals.get(&write.journal).expect("a write's head is changed before it is appended"),
        };
        let (persistence_id, part) = self.parts.get_index_mut(index).expect("parts are never removed");
        if write.begins_journal() {
            self.bytes += ROW_BYTES;
            self.beginnings.push(Beginning { persistence_id: persistence_id.clone(), position: write.position });
        }
        // With many journals, most get only one write, and a vector would start with capacity for four.
        if part.writes.is_empty() {
            part.writes.reserve_exact(1);
        }
        part.writes.push(write);
        Ok(())
    }

    fn put_tag(&mut self, name: &str, event: Tagged) {
        self.bytes += TAGGED_BYTES;
        match self.tags.get_mut(name) {
            // No node writes duplicate tags, but a duplicate key in a run would stop every replica.
            Some(events) if events.last() == Some(&event) => {}
            Some(events) => events.push(event),
            None => {
                self.bytes += ROW_BYTES + name.len();
                self.tags.insert(name.into(), vec![event]);
            }
        }
    }

    pub(crate) fn put_snapshot(&mut self, record: SnapshotRecord) {
        let manifests = std::iter::once(&record.payload).chain(&record.metadata).map(|payload| payload.manifest.len());
        self.bytes += 2 * ROW_BYTES + manifests.sum::<usize>();
        self.snapshots.insert((record.journal, record.sequence_number), Some(record));
    }

    pub(crate) fn drop_snapshot(&mut self, journal: JournalId, sequence_number: SequenceNumber) {
        self.bytes += ROW_BYTES;
        self.snapshots.insert((journal, sequence_number), None);
    }

    pub(crate) fn put_chunk(&mut self, journal: JournalId, save_id: SaveId, index: u32, bytes: Bytes) {
        self.bytes += ROW_BYTES;
        self.snapshot_chunks.insert((journal, save_id, index), bytes);
    }

    pub(crate) fn drop_chunks(&mut self, journal: JournalId, save_id: SaveId, chunks: u32) {
        self.bytes += ROW_BYTES;
        let here: Vec<_> =
            self.snapshot_chunks.range((journal, save_id, 0)..=(journal, save_id, u32::MAX)).map(|(key, _)| *key).collect();
        for key in &here {
            self.snapshot_chunks.remove(key);
        }
        let dropped = self.dropped_saves.entry((journal, save_id)).or_default();
        *dropped = chunks.max(*dropped);
    }

    /// Whether flushing it makes earlier rows reclaimable.
    pub(crate) fn has_deletions(&self) -> bool {
        !self.removals.is_empty() || !self.dropped_saves.is_empty()
    }

    /// The write that starts at sequence number `first`.
    pub(crate) fn write_at(&self, journal: JournalId, first: SequenceNumber) -> Option<&StoredWrite> {
        let writes = &self.part(journal)?.writes;
        let index = writes.binary_search_by_key(&first, |write| write.first).ok()?;
        Some(&writes[index])
    }

    /// A journal's writes here that hold `from` or later numbers.
    pub(crate) fn writes_from(&self, journal: JournalId, from: SequenceNumber) -> &[StoredWrite] {
        let Some(part) = self.part(journal) else { return &[] };
        writes_from(&part.writes, from)
    }

    /// The journal's highest number before its first write here.
    pub(crate) fn previous(&self, journal: JournalId) -> Option<SequenceNumber> {
        Some(self.part(journal)?.writes.first()?.previous)
    }

    /// References to writes that hold `from` or later positions.
    pub(crate) fn refs_from(&self, from: Position) -> &[WriteRef] {
        &self.refs[self.refs.partition_point(|write| write.end() <= from)..]
    }

    /// The events with a tag at `from` or later positions.
    pub(crate) fn tagged_from(&self, name: &str, from: Position) -> &[Tagged] {
        let Some(events) = self.tags.get(name) else { return &[] };
        &events[events.partition_point(|event| event.position < from)..]
    }

    /// The journals that start at `from` or later.
    pub(crate) fn beginnings_from(&self, from: Position) -> &[Beginning] {
        &self.beginnings[self.beginnings.partition_point(|beginning| beginning.position < from)..]
    }

    /// The first position here.
    pub(crate) fn first_position(&self) -> Option<Position> {
        self.refs.first().map(|write| write.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::harness::id;

    #[test]
    fn prefetch_guess_is_nearly_always_right() {
        let mut map = IndexMap::with_hasher(Seeded(7));
        map.extend((0..1_000).map(|journal| (id(&journal.to_string()), ())));
        let guesses = prefetch_entries(&map, &map.hasher().hashes(map.keys()));
        let own = guesses.into_iter().enumerate().filter(|(index, guess)| Guess(*index) == *guess).count();
        assert!(own > 900, "{own} of 1000");
    }

    #[test]
    fn put_head_is_correct_for_any_guess() {
        for guess in [Guess::default(), Guess(0), Guess(1), Guess(2)] {
            let mut memtable = Memtable::new(Seeded(7));
            for (name, journal, highest) in [("a", 1, 1), ("b", 2, 1), ("b", 2, 2)] {
                let head = Head { journal: JournalId(journal), highest: SequenceNumber(highest), ..Head::default() };
                memtable.put_head(&id(name), guess, head, true);
            }
            let heads: Vec<_> = memtable.parts.iter().map(|(name, part)| (name.as_str(), part.head.highest.0)).collect();
            assert_eq!(heads, [("a", 1), ("b", 2)], "{guess:?}");
        }
    }
}
