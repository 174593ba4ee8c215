//! The memtable: what entries changed since the last flush, over the entries' own bytes.
//!
//! Bodies of atomic writes and chunks of snapshots are slices of the entry that brought them: nothing is copied. Apply changes
//! the active memtable; a frozen one never changes again until it is flushed and let go.
//!
//! Invariants
//! - A journal that has a write here has its head here, and a head is here only if it changed.
//! - A journal's writes lie in order, each one's `previous` the `last` of the one before it.
//! - Positions of write references are dense.
//! - Maps with hashed order are sorted before anything is written or answered from them.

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

/// What an atomic write costs besides its part of the entry.
const WRITE_BYTES: usize = 240;
/// What a head costs.
const HEAD_BYTES: usize = 512;
/// What a tag costs for each event that carries it, in a vector that may be half empty.
const TAGGED_BYTES: usize = 2 * size_of::<Tagged>();
/// What a small row costs.
const ROW_BYTES: usize = 128;

/// Hashes by a seed that the node hands in, so that nobody outside can aim at one bucket.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seeded(pub(crate) u64);

impl Seeded {
    /// Under which every map of this seed has these journals.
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
        // One multiplication spreads a number over the high bits, the rotation brings them down to where buckets are chosen.
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

/// Where a map nearly always has a journal, if it had it when it was [prefetched](prefetch_entries). Only the name that is there tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Guess(usize);

impl Default for Guess {
    /// Nowhere.
    fn default() -> Self {
        Self(usize::MAX)
    }
}

/// Asks for the memory of what a map has for the journals with these [hashes](Seeded::hashes), all at once. Gives a guess for each.
///
/// Hashed beforehand, the look-ups are so short that the processor waits for several at a time.
pub(crate) fn prefetch_entries<V>(map: &IndexMap<PersistenceId, V, Seeded>, hashes: &[u64]) -> Vec<Guess> {
    // To compare names would be to wait for each.
    let guess = |hash: &u64| map.raw_entry_v1().index_from_hash(*hash, |_| true).map(Guess).unwrap_or_default();
    let guesses: Vec<Guess> = hashes.iter().map(guess).collect();
    for (persistence_id, value) in guesses.iter().filter_map(|guess| map.get_index(guess.0)) {
        prefetch(persistence_id);
        prefetch(value);
    }
    guesses
}

/// Those of a journal's writes that hold `from` or later numbers.
pub(crate) fn writes_from(writes: &[StoredWrite], from: SequenceNumber) -> &[StoredWrite] {
    // Mostly each has one event, and every step of a search would be a miss of the processor's cache.
    let guess = writes.first().map_or(0, |first| from.0.saturating_sub(first.first.0) as usize);
    let is_right = writes.get(guess).is_some_and(|write| write.first == from);
    &writes[if is_right { guess } else { writes.partition_point(|write| write.last < from) }..]
}

/// What one journal got.
#[derive(Debug)]
pub(crate) struct JournalPart {
    pub(crate) head: Head,
    /// Whether the journal began here.
    pub(crate) is_new: bool,
    pub(crate) writes: Vec<StoredWrite>,
}

/// Numbers of a journal that were removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    /// Those up to here are an earlier one's.
    pub(crate) after: SequenceNumber,
    /// The last, inclusive.
    pub(crate) to: SequenceNumber,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Memtable {
    /// In the order in which they came.
    pub(crate) parts: IndexMap<PersistenceId, JournalPart, Seeded>,
    /// Where each journal's part is.
    journals: HashMap<JournalId, usize, Seeded>,
    /// The part whose head changed last: the next write is nearly always its.
    newest_part: usize,
    /// By position.
    pub(crate) refs: Vec<WriteRef>,
    /// By position.
    beginnings: Vec<Beginning>,
    /// The events of each tag, by position. Their rows are made by the flush, off the thread that carries consensus.
    pub(crate) tags: IndexMap<Box<str>, Vec<Tagged>, Seeded>,
    /// None: no longer visible.
    pub(crate) snapshots: BTreeMap<(JournalId, SequenceNumber), Option<SnapshotRecord>>,
    pub(crate) snapshot_chunks: BTreeMap<(JournalId, SaveId, u32), Bytes>,
    /// Saves whose chunks of before go, with how many there were; chunks that are in `snapshot_chunks` came later.
    pub(crate) dropped_saves: BTreeMap<(JournalId, SaveId), u32>,
    /// Journals whose events up to a number were removed.
    pub(crate) removals: BTreeMap<JournalId, Removal>,
    /// How many numbers these removals took.
    pub(crate) numbers_removed: u64,
    /// What counts towards its flush: its estimated memory, and commands that were refused.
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

    /// An empty one with room for as much as this one has got: to grow is to move all that is there, while entries wait.
    pub(crate) fn successor(&self) -> Self {
        let mut next = Self::new(*self.parts.hasher());
        next.parts.reserve(self.parts.len());
        next.journals.reserve(self.journals.len());
        next.refs.reserve(self.refs.len());
        next
    }

    /// Counts an entry's commands, stored or refused: a slice of one keeps the whole entry, and the log keeps all of them until the flush.
    pub(crate) fn count(&mut self, batch: &Batch) {
        self.bytes += batch.commands.iter().map(Command::encoded_len).sum::<usize>();
    }

    /// Asks for the memory that commands on the journals with these hashes are about to use, all at once: their heads, and where their next writes go.
    /// A write that is stored where the cache has nothing holds up the next command. Gives a guess for each.
    pub(crate) fn prefetch(&mut self, hashes: &[u64]) -> Vec<Guess> {
        let guesses = prefetch_entries(&self.parts, hashes);
        for Guess(place) in &guesses {
            let Some((_, part)) = self.parts.get_index_mut(*place) else { continue };
            part.writes.spare_capacity_mut().first().into_iter().for_each(prefetch);
        }
        guesses
    }

    /// The place of a journal's part, if the guess is right: then its name need not be hashed again.
    pub(crate) fn guessed(&self, persistence_id: &PersistenceId, Guess(place): Guess) -> Option<usize> {
        self.parts.get_index(place).is_some_and(|(there, _)| there == persistence_id).then_some(place)
    }

    /// Takes note that a journal's numbers are removed further than they were, if they are.
    pub(crate) fn remove(&mut self, journal: JournalId, after: SequenceNumber, to: SequenceNumber) {
        if to > after {
            self.removals.entry(journal).or_insert(Removal { after, to }).to = to;
            self.numbers_removed = self.numbers_removed.saturating_add(to.0 - after.0);
            self.bytes += ROW_BYTES;
        }
    }

    /// Changes a head; `is_new` tells whether the journal begins with it.
    pub(crate) fn put_head(&mut self, persistence_id: &PersistenceId, guess: Guess, head: Head, is_new: bool) {
        let journal = head.journal;
        if let Some(place) = self.guessed(persistence_id, guess).or_else(|| self.parts.get_index_of(persistence_id)) {
            (self.newest_part, self.parts[place].head) = (place, head);
            return;
        }
        self.bytes += HEAD_BYTES + persistence_id.as_bytes().len();
        self.newest_part = self.parts.len();
        self.parts.insert(persistence_id.clone(), JournalPart { head, is_new, writes: Vec::new() });
        self.journals.insert(journal, self.newest_part);
    }

    /// What a journal got.
    pub(crate) fn part(&self, journal: JournalId) -> Option<&JournalPart> {
        Some(&self.parts[*self.journals.get(&journal)?])
    }

    /// Name and head of a journal that got something.
    pub(crate) fn journal(&self, journal: JournalId) -> Option<(&PersistenceId, &Head)> {
        self.parts.get_index(*self.journals.get(&journal)?).map(|(persistence_id, part)| (persistence_id, &part.head))
    }

    /// Appends a write whose journal's head was changed before.
    ///
    /// # Errors
    /// The body is malformed.
    pub(crate) fn append(&mut self, write: StoredWrite) -> Result<(), DecodeError> {
        self.bytes += WRITE_BYTES;
        write.visit_tags(|name, TaggedEvent { sequence_number, position }| {
            self.put_tag(name, Tagged { position, journal: write.journal, sequence_number });
        })?;
        self.refs.push(WriteRef::from(&write));
        let place = match self.parts.get_index(self.newest_part) {
            Some((_, part)) if part.head.journal == write.journal => self.newest_part,
            _ => *self.journals.get(&write.journal).expect("a write's head is changed before it is appended"),
        };
        let (persistence_id, part) = self.parts.get_index_mut(place).expect("parts stay where they are");
        if write.begins_journal() {
            self.bytes += ROW_BYTES;
            self.beginnings.push(Beginning { persistence_id: persistence_id.clone(), position: write.position });
        }
        // Of many journals most get one write, and a vector would begin with room for four.
        if part.writes.is_empty() {
            part.writes.reserve_exact(1);
        }
        part.writes.push(write);
        Ok(())
    }

    fn put_tag(&mut self, name: &str, event: Tagged) {
        self.bytes += TAGGED_BYTES;
        match self.tags.get_mut(name) {
            // No node writes a tag twice into an event; a run with one key twice would stop every replica.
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

    /// Whether its flush lets rows below it go.
    pub(crate) fn gives_space_back(&self) -> bool {
        !self.removals.is_empty() || !self.dropped_saves.is_empty()
    }

    /// The write that begins at a number.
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

    /// Journals that begin at `from` or later.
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
    use crate::store::tests::world::id;

    #[test]
    fn what_is_prefetched_for_a_journal_is_nearly_always_its_own() {
        let mut map = IndexMap::with_hasher(Seeded(7));
        map.extend((0..1_000).map(|journal| (id(&journal.to_string()), ())));
        let guesses = prefetch_entries(&map, &map.hasher().hashes(map.keys()));
        let own = guesses.into_iter().enumerate().filter(|(place, guess)| Guess(*place) == *guess).count();
        assert!(own > 900, "{own} of 1000");
    }

    #[test]
    fn a_head_is_changed_whatever_is_guessed_of_its_place() {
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
