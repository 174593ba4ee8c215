//! Batch apply with prefetch: the state machine's view of a shard, made of memory plus rows loaded in advance.
//!
//! The state machine runs on the Raft runtime, which must not wait for disk I/O. So [`plan`] first lists every lookup of a batch
//! that memory cannot serve, [`Loaded::load`] reads them, and only then is the batch decided. Batches are applied one at a time,
//! so the loaded rows stay valid until the batch is applied.

mod entry;
pub(super) mod observer;
pub(super) mod state_machine;

use std::cell::{Cell, LazyCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use cairn_machine::limits::RECENT_SAVES_MAX;
use cairn_machine::{
    Batch, Buffers, Change, Command, Decision, Head, JournalId, Payload, PersistenceId, Reply, Revision, SaveId, SequenceNumber,
    ShardState, SnapshotRecord, Store, StoredWrite, View, Write, WriterId, apply_batch,
};

use super::error::StoreError;
use super::read::revisions::read_repairs;
use super::state::State;
use crate::engine::{KeyspaceView, Scan};
use crate::heads::Guess;
use crate::keys::{chunk, head, snapshot, snapshot_chunk};
use crate::read_progress::ReadTracker;

/// Row limit of one snapshot scan.
const SNAPSHOT_ROWS: usize = 1024;
/// Byte limit of one snapshot scan.
const SNAPSHOT_BYTES: usize = 4 * 1024 * 1024;
/// If a journal has at most this many snapshots, a deletion that starts at 0 reads all of them. Their count then identifies the
/// oldest, so the scan can stop there.
const FEW_SNAPSHOTS_MAX: u32 = 64;
/// This many scans request only as many snapshots as are still missing. Later scans use the full row limit, because memory
/// shadows so many rows that each would cost its own scan.
const EXACT_SCANS_MAX: u32 = 64;

/// Heads are loaded by up to this many threads, because each lookup may wait for the disk.
const HEAD_PARTS_MAX: usize = 8;
/// Fewer cached lookups take less time than waking another thread.
const PART_HEADS_MIN: usize = 16;

/// A lookup that a batch may need and that memory cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lookup {
    Head(PersistenceId),
    /// The write at a sequence number, to be compared with a write of the given body length.
    Write(JournalId, SequenceNumber, usize),
    /// The digest in any repair of an inclusive range.
    RepairedDigest(JournalId, SequenceNumber, SequenceNumber),
    Snapshot(JournalId, SequenceNumber),
    /// All snapshots that any deletion in the batch covers.
    Snapshots(JournalId, SnapshotsRead),
    /// Whether a save has chunks.
    Chunks(JournalId, SaveId),
}

/// The inclusive range of a journal's snapshots to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotsRead {
    from: SequenceNumber,
    to: SequenceNumber,
    /// An upper bound on the result: the journal's snapshot count.
    count_max: usize,
}

type Snapshots = BTreeMap<SequenceNumber, SnapshotRecord>;

/// The rows prefetched from the engine for one batch.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    heads: BTreeMap<PersistenceId, Option<Head>>,
    writes: BTreeMap<(JournalId, SequenceNumber, usize), Option<StoredWrite>>,
    repaired_digests: BTreeMap<(JournalId, SequenceNumber, SequenceNumber), Option<u128>>,
    snapshot_at: BTreeMap<(JournalId, SequenceNumber), Option<SnapshotRecord>>,
    snapshots: BTreeMap<JournalId, (RangeInclusive<SequenceNumber>, Snapshots)>,
    chunks: BTreeMap<(JournalId, SaveId), bool>,
}

/// Strips the payload, metadata and writer id. The state machine reads none of them, and one command may examine all snapshots of
/// a journal, each with tens of kilobytes of metadata. Records from memory are stripped too, because what the state machine sees
/// must not depend on when a replica flushes.
fn stripped(record: &SnapshotRecord) -> SnapshotRecord {
    let SnapshotRecord { journal, sequence_number, timestamp, save_id, save_number, chunks, bytes_total, .. } = *record;
    let (payload, metadata, writer) = (Payload::default(), None, WriterId::default());
    SnapshotRecord { journal, sequence_number, timestamp, save_id, save_number, writer, payload, metadata, chunks, bytes_total }
}

/// Keeps a write's body only if it has `body_bytes` bytes, since a body of another length cannot be equal. One command may
/// compare a few bytes against each of a thousand writes of several megabytes.
fn comparable(write: StoredWrite, body_bytes: usize) -> StoredWrite {
    let body = if write.body.len() == body_bytes { Bytes::copy_from_slice(&write.body) } else { Bytes::new() };
    StoredWrite { body, ..write }
}

/// A journal's snapshot changes in the memtables. `None` is a deletion.
type Overlay = Vec<(SequenceNumber, Option<SnapshotRecord>)>;

/// The prefetch plan of a batch.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// What must be read from the engine first.
    missing: BTreeSet<Lookup>,
    /// Memtable changes, oldest first, for journals whose snapshots must be read. They are copied because a flush may move them
    /// to the engine during the read.
    overlays: BTreeMap<JournalId, Overlay>,
    /// Journals with snapshot commands that had no snapshots before the batch.
    without_snapshots: BTreeSet<JournalId>,
    /// Slot hints for the journals of the first commands.
    guesses: Vec<Guess>,
    /// Whether a journal whose head is not in memory does not exist.
    has_all_heads: bool,
}

impl Loaded {
    /// Reads the plan's missing rows and counts each lookup. Blocks.
    pub(crate) fn load(mut self, keyspace: &dyn KeyspaceView, mut plan: Plan, lookups: &ReadTracker) -> Result<Self, StoreError> {
        let mut chunk = Vec::new();
        for wanted in plan.missing {
            lookups.record_step();
            match wanted {
                Lookup::Head(persistence_id) => {
                    let head = read_head(keyspace, &persistence_id)?;
                    self.heads.insert(persistence_id, head);
                }
                Lookup::Write(journal, first, body_bytes) => {
                    let write = read_write(keyspace, journal, first, &mut chunk)?.map(|write| comparable(write, body_bytes));
                    self.writes.insert((journal, first, body_bytes), write);
                }
                Lookup::RepairedDigest(journal, first, last) => {
                    self.repaired_digests.insert((journal, first, last), read_repaired_digest(keyspace, journal, first, last)?);
                }
                Lookup::Snapshot(journal, number) => {
                    self.snapshot_at.insert((journal, number), read_snapshot(keyspace, journal, number)?);
                }
                Lookup::Snapshots(journal, read) => {
                    let overlay = plan.overlays.remove(&journal).unwrap_or_default();
                    let found = read_snapshots(keyspace, journal, read, overlay)?;
                    self.snapshots.insert(journal, (read.from..=read.to, found));
                }
                Lookup::Chunks(journal, save_id) => {
                    self.chunks.insert((journal, save_id), read_has_chunks(keyspace, journal, save_id)?);
                }
            }
        }
        Ok(self)
    }

    /// Adds the heads that a [part](Plan::split_heads) of the plan has loaded.
    pub(crate) fn add_heads(&mut self, part: Self) {
        self.heads.extend(part.heads);
    }

    /// The heads that were loaded from the engine.
    pub(crate) fn heads(&self) -> impl Iterator<Item = (&PersistenceId, &Head)> {
        self.heads.iter().filter_map(|(persistence_id, head)| Some((persistence_id, head.as_ref()?)))
    }

    fn snapshots_covering(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> Option<&Snapshots> {
        let (numbers, snapshots) = self.snapshots.get(&journal)?;
        (numbers.contains(&from) && numbers.contains(&to)).then_some(snapshots)
    }

    fn has(&self, wanted: &Lookup) -> bool {
        match wanted {
            Lookup::Head(persistence_id) => self.heads.contains_key(persistence_id),
            Lookup::Write(journal, first, body_bytes) => self.writes.contains_key(&(*journal, *first, *body_bytes)),
            Lookup::RepairedDigest(journal, first, last) => self.repaired_digests.contains_key(&(*journal, *first, *last)),
            Lookup::Snapshot(journal, number) => self.snapshot_at.contains_key(&(*journal, *number)),
            Lookup::Snapshots(journal, read) => self.snapshots_covering(*journal, read.from, read.to).is_some(),
            Lookup::Chunks(journal, save_id) => self.chunks.contains_key(&(*journal, *save_id)),
        }
    }
}

/// Reads a journal's head from the engine. Blocks.
pub(crate) fn read_head(keyspace: &dyn KeyspaceView, persistence_id: &PersistenceId) -> Result<Option<Head>, StoreError> {
    let value = keyspace.get(&head::key(persistence_id))?;
    Ok(value.as_ref().map(head::decode).transpose()?)
}

/// Reads the first chunk that contains `from` or a later sequence number. Blocks.
pub(crate) fn read_chunk(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    from: SequenceNumber,
) -> Result<Option<Vec<StoredWrite>>, StoreError> {
    let (from, end) = (chunk::from(journal, from), chunk::end(journal));
    let rows = keyspace.scan(Scan::ascending(&from, &end, 1, usize::MAX))?;
    Ok(rows.first().map(|(_, value)| chunk::decode(value)).transpose()?)
}

/// Reads the write that starts at `first`. `chunk` caches the last chunk read, which nearly always contains the next write too.
fn read_write(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    first: SequenceNumber,
    chunk: &mut Vec<StoredWrite>,
) -> Result<Option<StoredWrite>, StoreError> {
    let is_present = chunk.first().is_some_and(|write| write.journal == journal && write.previous < first)
        && chunk.last().is_some_and(|write| first <= write.last);
    if !is_present {
        *chunk = read_chunk(keyspace, journal, first)?.unwrap_or_default();
    }
    Ok(chunk.iter().find(|write| write.first == first).cloned())
}

fn read_repaired_digest(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    first: SequenceNumber,
    last: SequenceNumber,
) -> Result<Option<u128>, StoreError> {
    Ok(read_repairs(keyspace, journal, first..=last, 1)?.first().map(|repair| repair.write_digest))
}

fn read_snapshot(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    sequence_number: SequenceNumber,
) -> Result<Option<SnapshotRecord>, StoreError> {
    let value = keyspace.get(&snapshot::key(journal, sequence_number))?;
    Ok(value.as_ref().map(snapshot::decode).transpose()?.as_ref().map(stripped))
}

fn read_has_chunks(keyspace: &dyn KeyspaceView, journal: JournalId, save_id: SaveId) -> Result<bool, StoreError> {
    Ok(keyspace.get(&snapshot_chunk::key(journal, save_id, 0))?.is_some())
}

/// Reads a journal's snapshots in an inclusive range, with `overlay` taking precedence over the engine. Blocks.
///
/// Scans from the newest down and stops at `count_max`. Below the oldest snapshot, the scan would have to skip every tombstone
/// that retention has written since the last major compaction, and larger keyspaces have more of them.
fn read_snapshots(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    SnapshotsRead { from, to, count_max }: SnapshotsRead,
    overlay: Overlay,
) -> Result<Snapshots, StoreError> {
    let in_memory: BTreeSet<SequenceNumber> = overlay.iter().map(|(number, _)| *number).collect();
    let mut found = Snapshots::new();
    for (number, record) in overlay {
        apply_overlay(&mut found, number, record);
    }
    let (start, mut end) = (snapshot::key(journal, from), snapshot::end(journal, to));
    let mut scans = 0;
    while found.len() < count_max {
        let rows_max = if scans < EXACT_SCANS_MAX { SNAPSHOT_ROWS.min(count_max - found.len()) } else { SNAPSHOT_ROWS };
        let scan = Scan::descending(&start, &end, rows_max, SNAPSHOT_BYTES);
        let rows = keyspace.scan(scan)?;
        for (key, value) in &rows {
            let (_, number) = snapshot::decode_key(key)?;
            let record = stripped(&snapshot::decode(value)?);
            if !in_memory.contains(&number) {
                found.insert(number, record);
            }
        }
        let Some((last, _)) = rows.last().filter(|_| scan.is_full(&rows)) else { break };
        end = last.clone();
        scans += 1;
    }
    Ok(found)
}

impl Plan {
    /// Whether the batch can be decided now.
    pub(crate) fn is_ready(&self) -> bool {
        self.missing.is_empty()
    }

    /// Moves most of the heads to other plans, if they are many. All can be loaded concurrently.
    pub(crate) fn split_heads(&mut self) -> Vec<Self> {
        let heads = self.missing.iter().take_while(|wanted| matches!(wanted, Lookup::Head(_))).count();
        let parts = (heads / PART_HEADS_MIN).min(HEAD_PARTS_MAX);
        let part = |_| Self { missing: (0..heads / parts).filter_map(|_| self.missing.pop_first()).collect(), ..Self::default() };
        (1..parts).map(part).collect()
    }
}

/// Lists the lookups that the state machine may need for `batch` and that neither memory nor `loaded` can serve. `guesses` belong
/// to the first commands.
pub(crate) fn plan(state: &State, loaded: &Loaded, batch: &Batch, guesses: Vec<Guess>) -> Plan {
    let (mut plan, has_all_heads) = (Plan::default(), state.has_all_heads());
    let mut want = |wanted: Lookup| {
        if !loaded.has(&wanted) {
            if let Lookup::Snapshots(journal, read) = wanted {
                plan.overlays.insert(journal, overlay(state, journal, read.from, read.to));
            }
            plan.missing.insert(wanted);
        }
    };
    let saves = batch.commands.iter().filter(|command| matches!(command, Command::SaveSnapshot(_))).count();
    // A save that is no longer in the head's recent saves is detected by looking up its chunks.
    let may_be_forgotten = |head: &Head| head.saves.0 + saves as u64 > RECENT_SAVES_MAX as u64;
    let mut deleted = Deleted::default();
    let has_repairs = LazyCell::new(|| batch.commands.iter().any(may_repair));
    for (index, command) in batch.commands.iter().enumerate() {
        let persistence_id = command.persistence_id();
        let head = match state.head_with_hint(persistence_id, guesses.get(index).copied().unwrap_or_default()) {
            Some(head) => head,
            None => match loaded.heads.get(persistence_id) {
                Some(Some(head)) => head,
                Some(None) => continue,
                None if has_all_heads => continue,
                None => {
                    want(Lookup::Head(persistence_id.clone()));
                    continue;
                }
            },
        };
        let save_id = match command {
            Command::SaveSnapshot(save) => Some(save.save_id),
            // Only the first chunk can restart the upload of an old save.
            Command::SnapshotChunk(chunk) if chunk.index == 0 => Some(chunk.save_id),
            _ => None,
        };
        if let Some(save_id) = save_id.filter(|_| may_be_forgotten(head))
            && state.snapshot_chunk(head.journal, save_id, 0).is_none()
        {
            want(Lookup::Chunks(head.journal, save_id));
        }
        match command {
            Command::Write(write) => want_writes(state, head, write, || *has_repairs, &mut want),
            Command::SourcedWrite(sourced) => want_writes(state, head, &sourced.write, || *has_repairs, &mut want),
            Command::Revise(revise) => match revise.revision {
                Revision::DeleteSnapshots { .. } if head.snapshots == 0 => _ = plan.without_snapshots.insert(head.journal),
                Revision::DeleteSnapshots { criteria, .. } => {
                    deleted.add(head, criteria.sequence_number_min, criteria.sequence_number_max);
                }
                Revision::Repair(_) | Revision::Undelete { .. } | Revision::DeleteEvents { .. } => {}
            },
            Command::Claim(_)
            | Command::DeleteTo(_)
            | Command::SnapshotChunk(_)
            | Command::AbortUpload(_)
            | Command::MarkSource(_)
            | Command::PutRecord(_)
            | Command::FinishUpgrade(_)
            | Command::Audit(_) => {}
            _ if head.snapshots == 0 => {
                plan.without_snapshots.insert(head.journal);
            }
            Command::SaveSnapshot(save) => {
                if state.snapshot(head.journal, save.sequence_number).is_none() {
                    want(Lookup::Snapshot(head.journal, save.sequence_number));
                }
            }
            Command::DeleteSnapshot(delete) => deleted.add(head, delete.sequence_number, delete.sequence_number),
            Command::DeleteSnapshots(delete) => {
                deleted.add(head, delete.criteria.sequence_number_min, delete.criteria.sequence_number_max);
            }
        }
    }
    deleted.0.into_iter().for_each(|(journal, read)| want(Lookup::Snapshots(journal, read)));
    Plan { guesses, has_all_heads, ..plan }
}

/// For each journal, the range of snapshots that covers all deletions in a batch.
#[derive(Default)]
struct Deleted(BTreeMap<JournalId, SnapshotsRead>);

impl Deleted {
    fn add(&mut self, head: &Head, from: SequenceNumber, to: SequenceNumber) {
        if from <= to {
            let reads_all = from.0 == 0 && from < to && head.snapshots <= FEW_SNAPSHOTS_MAX;
            let to = if reads_all { to.max(SequenceNumber::MAX) } else { to };
            let read = self.0.entry(head.journal).or_insert(SnapshotsRead { from, to, count_max: head.snapshots as usize });
            (read.from, read.to) = (from.min(read.from), to.max(read.to));
        }
    }
}

fn may_repair(command: &Command) -> bool {
    matches!(command, Command::Revise(_)) || command.as_write().is_some_and(|write| write.marks.is_some())
}

fn want_writes(state: &State, head: &Head, write: &Write, batch_repairs: impl Fn() -> bool, want: &mut impl FnMut(Lookup)) {
    for atomic_write in &write.atomic_writes {
        let first = atomic_write.first();
        if first > head.highest {
            // Only a write from this same batch can match.
            return;
        }
        let is_in_memory = state.previous(head.journal).is_some_and(|previous| first > previous);
        if !is_in_memory && first > head.removed_to {
            want(Lookup::Write(head.journal, first, atomic_write.body().len()));
            if first <= head.repaired_to || batch_repairs() {
                want(Lookup::RepairedDigest(head.journal, first, atomic_write.last()));
            }
        }
    }
}

/// A shard's state while a batch is being applied. This is the view that a [`super::StateMachine`] reads.
pub struct ApplyView<'a> {
    state: &'a mut State,
    loaded: &'a Loaded,
    plan: &'a Plan,
    /// Journals with this id or a higher one were created in this batch.
    journals_before: JournalId,
    /// Changed journals with their new highest sequence numbers. Collected only if there are subscribers.
    highest: Option<Vec<(PersistenceId, SequenceNumber)>>,
    unplanned: Cell<u64>,
    /// The slot hint for the current command.
    guess: Cell<Guess>,
    /// The memtable part of the head that changed last. A command changes its head before it appends.
    part: u32,
}

impl<'a> ApplyView<'a> {
    pub(crate) fn new(state: &'a mut State, loaded: &'a Loaded, plan: &'a Plan, is_observed: bool) -> Self {
        let journals_before = state.shard().next_journal;
        let highest = is_observed.then(Vec::new);
        Self { state, loaded, plan, journals_before, highest, unplanned: Cell::new(0), guess: Cell::default(), part: 0 }
    }

    /// Calls `decide` for each command of the planned batch and applies the changes. See [`apply_batch`].
    pub(crate) fn apply(
        &mut self,
        batch: &Batch,
        replies: Option<&mut Vec<Reply>>,
        mut decide: impl FnMut(&Self, &Command, &mut Buffers) -> Result<Decision, StoreError>,
    ) -> Result<(), StoreError> {
        let mut guesses = self.plan.guesses.iter().copied();
        apply_batch(self, batch, replies, |view, command, buffers| {
            view.guess.set(guesses.next().unwrap_or_default());
            decide(view, command, buffers)
        })
    }

    /// The number of engine lookups that were not prefetched. It is 0 unless [`plan`] has a bug.
    pub(crate) fn unplanned(&self) -> u64 {
        self.unplanned.get()
    }

    /// The changed journals with their highest sequence numbers, in apply order.
    pub(crate) fn into_highest(self) -> Vec<(PersistenceId, SequenceNumber)> {
        self.highest.unwrap_or_default()
    }

    fn unplanned_read(&self) -> &dyn KeyspaceView {
        self.unplanned.set(self.unplanned.get() + 1);
        keyspace_view(self.state)
    }

    fn is_new(&self, journal: JournalId) -> bool {
        journal >= self.journals_before
    }

    /// Whether a write that starts at `first`, and its repairs, can only be in memory.
    fn is_unflushed(&self, journal: JournalId, first: SequenceNumber) -> bool {
        self.is_new(journal) || self.state.previous(journal).is_some_and(|previous| first > previous)
    }

    fn had_no_snapshots(&self, journal: JournalId) -> bool {
        self.is_new(journal) || self.plan.without_snapshots.contains(&journal)
    }

    fn put_head(&mut self, persistence_id: PersistenceId, head: Head) {
        if head.deleted_to.0 > 0 || head.revisions > 0 {
            let known = self.state.head_with_hint(&persistence_id, self.guess.get());
            let known = known.or_else(|| self.loaded.heads.get(&persistence_id)?.as_ref());
            let (visible_before, removed_before) =
                known.map(|known| ((known.deleted_to, known.revisions), known.removed_to)).unwrap_or_default();
            self.state.deletions += u64::from((head.deleted_to, head.revisions) != visible_before);
            if head.removed_to.0 > 0 {
                self.state.active.remove(head.journal, removed_before, head.removed_to);
            }
        }
        if let Some(changed) = &mut self.highest {
            changed.push((persistence_id.clone(), head.highest));
        }
        let is_new = self.is_new(head.journal);
        self.part = self.state.put_head(persistence_id, self.guess.get(), head, is_new);
    }
}

fn keyspace_view(state: &State) -> &dyn KeyspaceView {
    &*state.keyspace
}

impl View for ApplyView<'_> {
    type Error = StoreError;

    fn shard(&self) -> &ShardState {
        self.state.shard()
    }

    fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, StoreError> {
        if let Some(head) = self.state.head_with_hint(persistence_id, self.guess.get()) {
            return Ok(Some(head.clone()));
        }
        match self.loaded.heads.get(persistence_id) {
            Some(head) => Ok(head.clone()),
            None if self.plan.has_all_heads => Ok(None),
            None => read_head(self.unplanned_read(), persistence_id),
        }
    }

    fn stored_write(&self, journal: JournalId, first: SequenceNumber) -> Result<Option<StoredWrite>, StoreError> {
        if let Some(write) = self.state.write_at(journal, first) {
            return Ok(Some(write.clone()));
        }
        if self.is_unflushed(journal, first) {
            return Ok(None);
        }
        // Prefer the copy that kept its body.
        let loaded = self.loaded.writes.range((journal, first, 0)..=(journal, first, usize::MAX)).map(|(_, write)| write);
        match loaded.max_by_key(|write| write.as_ref().map(|write| write.body.len())) {
            Some(write) => Ok(write.clone()),
            None => read_write(self.unplanned_read(), journal, first, &mut Vec::new()),
        }
    }

    fn repaired_digest(
        &self,
        journal: JournalId,
        first: SequenceNumber,
        last: SequenceNumber,
    ) -> Result<Option<u128>, StoreError> {
        let in_memory = self.state.repairs(journal, first, last).next().map(|repair| repair.write_digest);
        if in_memory.is_some() || self.is_unflushed(journal, first) {
            return Ok(in_memory);
        }
        match self.loaded.repaired_digests.get(&(journal, first, last)) {
            Some(digest) => Ok(*digest),
            None => read_repaired_digest(self.unplanned_read(), journal, first, last),
        }
    }

    fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Result<Option<SnapshotRecord>, StoreError> {
        if let Some(known) = self.state.snapshot(journal, sequence_number) {
            return Ok(known.as_ref().map(stripped));
        }
        match self.loaded.snapshot_at.get(&(journal, sequence_number)) {
            Some(known) => Ok(known.clone()),
            None if self.had_no_snapshots(journal) => Ok(None),
            None => read_snapshot(self.unplanned_read(), journal, sequence_number),
        }
    }

    fn has_chunks(&self, journal: JournalId, save_id: SaveId) -> Result<bool, StoreError> {
        let in_memory = self.state.snapshot_chunk(journal, save_id, 0).map(|chunk| chunk.is_some());
        match in_memory.or_else(|| self.loaded.chunks.get(&(journal, save_id)).copied()) {
            Some(known) => Ok(known),
            None if self.is_new(journal) => Ok(false),
            None => read_has_chunks(self.unplanned_read(), journal, save_id),
        }
    }

    fn snapshots(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> Result<Vec<SnapshotRecord>, StoreError> {
        if from > to {
            return Ok(Vec::new());
        }
        let mut found = match self.loaded.snapshots_covering(journal, from, to) {
            Some(known) => known.range(from..=to).map(|(number, record)| (*number, record.clone())).collect(),
            None if self.had_no_snapshots(journal) => BTreeMap::new(),
            None => {
                let read = SnapshotsRead { from, to, count_max: usize::MAX };
                read_snapshots(self.unplanned_read(), journal, read, Overlay::new())?
            }
        };
        for (number, record) in overlay(self.state, journal, from, to) {
            apply_overlay(&mut found, number, record);
        }
        Ok(found.into_values().collect())
    }
}

/// A journal's snapshot changes in the memtables, oldest first.
fn overlay(state: &State, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> Overlay {
    let changes = state.memtables().rev().flat_map(|memtable| memtable.snapshots.range((journal, from)..=(journal, to)));
    changes.map(|((_, number), record)| (*number, record.as_ref().map(stripped))).collect()
}

fn apply_overlay(found: &mut Snapshots, number: SequenceNumber, record: Option<SnapshotRecord>) {
    match record {
        Some(record) => found.insert(number, record),
        None => found.remove(&number),
    };
}

impl Store for ApplyView<'_> {
    fn change(&mut self, change: Change) -> Result<(), StoreError> {
        self.state.meta.shard.apply(&change);
        let active = &mut self.state.active;
        match change {
            Change::Head { persistence_id, head } => self.put_head(persistence_id, head),
            Change::Append(write) => {
                self.state.append(self.part, write).map_err(|error| StoreError::broken(error.to_string()))?
            }
            Change::PutSnapshot(record) => active.put_snapshot(record),
            Change::DropSnapshot { journal, sequence_number } => active.drop_snapshot(journal, sequence_number),
            Change::PutChunk { journal, save_id, index, bytes } => active.put_chunk(journal, save_id, index, bytes),
            Change::DropChunks { journal, save_id, chunks } => active.drop_chunks(journal, save_id, chunks),
            Change::PutRepair { journal, repair } => active.put_repair(journal, repair),
            Change::PutAuditEntry(entry) => active.put_audit_entry(entry),
            Change::MapOffset { id, offset, position } => active.map_offset(id, offset, position),
            // These are part of the shard state, which is written as a whole.
            Change::PutUpload { .. }
            | Change::DropUpload { .. }
            | Change::PutSource { .. }
            | Change::RaiseVersion(_)
            | Change::PutRecord { .. } => {}
        }
        Ok(())
    }

    fn seal(&mut self, chain: u128) -> Result<(), StoreError> {
        self.state.meta.shard.chain = chain;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
