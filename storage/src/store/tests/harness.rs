//! Test harness: applies the same entries to a state store and an in-memory model, and checks that all reads agree.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_machine::{
    AtomicWrite, AuditEntry, AuditKey, Batch, Beginning, Command, Criteria, DeleteTo, Event, EventContent, FinishUpgrade, Head,
    MemoryStore, Payload, PersistenceId, Position, Repair, ReplaySink, Reply, Revise, Revision, STATE_MACHINE_VERSION, SaveId,
    SaveNumber, SaveSnapshot, SequenceNumber, ShardId, Slice, SnapshotChunk, SnapshotData, StoredEvent, StoredWrite, Timestamp,
    View, Write, WriterId,
};
use tokio::sync::watch;
use uuid::Uuid;

use crate::blocking::{Blocking, Job};
use crate::checkpoint::tests::{frames, install};
use crate::engine::Scan;
use crate::engine::{CompactionOutcome, Engine};
use crate::entry::EntryId;
use crate::fjall_engine::{FjallEngine, FjallSettings};
use crate::keys::{Family, chunk};
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::gc::blocks::{self, Policy};
use crate::store::gc::positions::PositionGc;
use crate::store::{PositionsRead, Replay, ShardStore, StoreError, StoreSettings};

pub(crate) const SHARD: ShardId = ShardId(3);

/// The storage that survives a restart.
pub(crate) enum Backend {
    Memory(MemoryDisk),
    Fjall(tempfile::TempDir),
}

impl Backend {
    pub(crate) fn memory() -> Self {
        Self::Memory(MemoryDisk::new())
    }

    pub(crate) fn fjall() -> Self {
        Self::Fjall(tempfile::tempdir().expect("a directory"))
    }

    pub(crate) fn engine(&self) -> Arc<dyn Engine> {
        match self {
            Self::Memory(disk) => Arc::new(MemoryEngine::open(disk.clone())),
            Self::Fjall(dir) => Arc::new(FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens")),
        }
    }
}

/// Runs jobs inline, and yields a varying number of times around each.
#[derive(Default)]
pub(crate) struct YieldingBlocking(AtomicUsize);

#[async_trait]
impl Blocking for YieldingBlocking {
    async fn run_boxed(&self, job: Job) {
        let number = self.0.fetch_add(1, Ordering::Relaxed);
        for _ in 0..number % 3 {
            tokio::task::yield_now().await;
        }
        job();
        for _ in 0..number % 7 {
            tokio::task::yield_now().await;
        }
    }
}

/// An entry and the result of its first apply.
pub(crate) struct Applied {
    pub(crate) entry: EntryId,
    pub(crate) batch: Batch,
    pub(crate) replies: Vec<Reply>,
    pub(crate) chain: u128,
}

pub(crate) struct Harness {
    pub(crate) backend: Backend,
    pub(crate) settings: StoreSettings,
    pub(crate) durable: watch::Sender<Option<u64>>,
    engine: Option<Arc<dyn Engine>>,
    store: Option<ShardStore>,
    pub(crate) model: MemoryStore,
    pub(crate) log: Vec<Applied>,
}

/// Settings with small limits, so that flushes, evictions and GC steps are frequent.
pub(crate) fn small(memtable_bytes_max: usize) -> StoreSettings {
    // Tests trigger flushes explicitly.
    let flush_removals_after = Duration::from_secs(3600);
    StoreSettings {
        memtable_bytes_max,
        cached_heads_max: 2,
        reclaim_rows_max: 3,
        flush_removals_after,
        ..StoreSettings::default()
    }
}

/// Settings with which every journal that has no unflushed change is looked up in the engine.
pub(crate) fn uncached() -> StoreSettings {
    StoreSettings { cached_heads_max: 0, ..small(usize::MAX) }
}

impl Harness {
    pub(crate) async fn new(backend: Backend, settings: StoreSettings) -> Self {
        let durable = watch::Sender::new(None);
        let (model, log) = (MemoryStore::new(), Vec::new());
        let mut harness = Self { backend, settings, durable, engine: None, store: None, model, log };
        harness.start().await;
        harness
    }

    pub(crate) fn store(&self) -> &ShardStore {
        self.store.as_ref().expect("the harness is started")
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.log.last().map_or(0, |applied| applied.entry.index)
    }

    pub(crate) async fn start(&mut self) {
        let engine = self.backend.engine();
        self.store = Some(open(&engine, &self.settings, Some(self.durable.subscribe())).await.expect("opens"));
        self.engine = Some(engine);
    }

    /// Restarts the store, losing unflushed state, and replays the log from its applied entry.
    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        self.start().await;
        self.catch_up().await;
    }

    pub(crate) async fn stop(&mut self) {
        self.store = None;
        let engine = self.engine.take().expect("the harness is started");
        // The flush task drops its handle the next time it runs.
        while Arc::strong_count(&engine) > 1 {
            tokio::task::yield_now().await;
        }
    }

    /// Continues on a new replica, which applies the first `entries` entries, is read, and then installs a checkpoint.
    pub(crate) async fn move_by_checkpoint(&mut self, entries: usize) {
        let checkpoint = self.store().checkpoint().await.expect("is made");
        let (applied, frames) = (checkpoint.applied(), frames(&checkpoint).await);
        drop(checkpoint);
        self.stop().await;
        self.backend = if matches!(self.backend, Backend::Memory(_)) { Backend::memory() } else { Backend::fjall() };
        self.start().await;
        let mut behind = MemoryStore::new();
        for Applied { entry, batch, .. } in &self.log[..entries] {
            assert_eq!(self.store().apply(*entry, Some(batch), None).await.expect("applies"), behind.apply(batch));
        }
        check_once(self.store(), &behind).await;
        if applied > self.store().applied() {
            self.store().switch(install(self.store(), &frames).await.expect("installs")).await.expect("switches");
        }
        self.catch_up().await;
    }

    /// Applies the log entries that the store does not have yet.
    pub(crate) async fn catch_up(&self) {
        let from = self.store().applied().map_or(0, |entry| entry.index);
        for applied in self.log.iter().filter(|applied| applied.entry.index > from) {
            let replies = self.store().apply(applied.entry, Some(&applied.batch), None).await.expect("applies");
            assert_eq!(replies, applied.replies, "entry {} gets the same replies on replay", applied.entry);
            assert_eq!(self.store().state_hash(), (Some(applied.entry), applied.chain));
        }
    }

    /// Applies commands as one entry to both the store and the model.
    pub(crate) async fn apply(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let index = self.applied_index() + 1;
        let entry = EntryId { term: 1, leader: 1, index };
        // Round-trip the batch, so that all its data is a slice of the entry, as when it comes from the log.
        let moment = Timestamp(i64::try_from(index).expect("small") * 1_000_000);
        let batch = Batch::decode(&Batch { moment, commands }.encode()).expect("was encoded");
        let expected = self.model.apply(&batch);
        let replies = self.store().apply(entry, Some(&batch), None).await.expect("applies");
        assert_eq!(replies, expected);
        let chain = self.model.shard().chain;
        assert_eq!(self.store().state_hash(), (Some(entry), chain));
        self.log.push(Applied { entry, batch, replies: expected, chain });
        self.durable.send_replace(Some(index));
        replies_of(self)
    }

    pub(crate) async fn write(&mut self, name: &str, events: &[Event]) -> Vec<Reply> {
        self.apply(vec![write(name, events)]).await
    }

    /// Appends `count` untagged events, one per atomic write.
    pub(crate) async fn append(&mut self, name: &str, count: u64) {
        let highest = self.model.highest(&id(name)).0;
        for number in highest + 1..=highest + count {
            self.write(name, &[event(number, &[])]).await;
        }
    }

    pub(crate) async fn flush(&self) {
        let flushed = self.store().flush().await.expect("flushes");
        assert_eq!(flushed.map_or(0, |entry| entry.index), self.applied_index());
    }

    /// Waits until GC has written tombstones for all permanent deletions.
    pub(crate) async fn reclaimed(&self) {
        let done = async {
            while self.store().statistics().await.journals_to_reclaim > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), done).await.expect("GC finishes in time");
    }

    /// Lets the store have blocks.
    pub(crate) async fn finish_upgrade(&mut self) {
        self.apply(vec![Command::FinishUpgrade(FinishUpgrade { key: id("a"), version: STATE_MACHINE_VERSION })]).await;
    }

    /// Waits until the watermark table is complete, and the blocks too if the store may have any.
    pub(crate) async fn backfilled(&self) {
        let is_done = || {
            let state = self.store().inner.state();
            let awaits_flush = state.shard().version >= STATE_MACHINE_VERSION && state.first_position().0 > 1;
            state.watermarks.is_complete() && state.unbuilt.as_ref().map_or(!awaits_flush, Range::is_empty)
        };
        let done = async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), done).await.expect("the backfill finishes in time");
    }

    /// Runs block GC over all blocks.
    pub(in crate::store) async fn collect_blocks(&self, policy: Policy) {
        let (inner, mut next) = (&self.store().inner, Some(Bytes::new()));
        let _flush_lock = inner.flush_lock().await;
        while let Some(from) = next {
            next = blocks::step(inner, &*inner.keyspace(), &from, policy).expect("collects").next;
        }
    }

    /// The first sequence number of each chunk.
    pub(crate) fn chunk_beginnings(&self) -> Vec<u64> {
        let (start, end) = (Family::Chunk.start(), Family::Chunk.end());
        let chunks = self.store().inner.keyspace().scan(Scan::ascending(&start, &end, usize::MAX, usize::MAX)).expect("scans");
        chunks.iter().map(|(_, value)| chunk::decode(value).expect("decodes")[0].first.0).collect()
    }

    /// Deletes a flushed row, to simulate data loss.
    pub(crate) fn lose_row(&self, family: Family, which: usize) {
        let keyspace = self.store().inner.keyspace();
        let keys = keyspace.scan_keys(Scan::ascending(&family.start(), &family.end(), 1_000, usize::MAX)).expect("scans");
        keyspace.ingest(&mut std::iter::once((keys[which].clone(), None))).expect("ingests");
    }

    /// The command that gives the first event from `number` on a payload, if one is given, and skips or shows it.
    pub(crate) fn repair(&self, name: &str, number: u64, payload: Option<&str>, is_skipped: bool) -> Option<Command> {
        let (write, repairs) = self.model.write_with_repairs(self.model.journal(&id(name))?.journal, SequenceNumber(number))?;
        let event = write.events_from(SequenceNumber(number), SequenceNumber(0)).next()?.expect("decodes").event;
        let old = Repair::current(write, &repairs, event.sequence_number);
        let payload = payload.map(|text| Payload { bytes: text.to_owned().into(), ..Payload::default() });
        let content = payload.map(|payload| EventContent { payload, ..EventContent::default() }).or(old.content.clone());
        self.revise(name, Revision::Repair(Repair { content, is_skipped, ..old }))
    }

    pub(crate) fn revise(&self, name: &str, revision: Revision) -> Option<Command> {
        let (revisions_read, audit) = (self.model.journal(&id(name))?.revisions, audit_entry(self.applied_index()));
        Some(Command::Revise(Box::new(Revise { persistence_id: id(name), revisions_read, revision, audit })))
    }

    pub(crate) async fn purge_rows(&self) {
        assert_eq!(self.store().purge_rows().await, Ok(CompactionOutcome::Done));
    }

    /// Runs one step of position record GC.
    pub(crate) fn collapse_positions(&self) {
        PositionGc::default().step(&*self.store().inner.keyspace()).expect("collapses");
    }

    /// Compares all reads with the model.
    pub(crate) async fn check(&self) {
        check(self.store(), &self.model).await;
        assert_eq!(self.store().statistics().await.unplanned_reads, 0);
    }
}

fn replies_of(harness: &Harness) -> Vec<Reply> {
    harness.log.last().map(|applied| applied.replies.clone()).unwrap_or_default()
}

pub(crate) async fn open(
    engine: &Arc<dyn Engine>,
    settings: &StoreSettings,
    durable: Option<watch::Receiver<Option<u64>>>,
) -> Result<ShardStore, StoreError> {
    let blocking: Arc<dyn Blocking> = Arc::new(YieldingBlocking::default());
    ShardStore::open(Arc::clone(engine), SHARD, blocking, durable, settings.clone()).await
}

/// Compares the store with a model, reading each row once.
pub(crate) async fn check_once(store: &ShardStore, model: &MemoryStore) {
    let journals = model.journals("", None, usize::MAX);
    let listed = store.list_journals("", None, 100).await.expect("lists").journals;
    assert!(listed.iter().map(|journal| &journal.persistence_id).eq(journals.iter().map(|journal| &journal.persistence_id)));
    for journal in journals {
        let persistence_id = &journal.persistence_id;
        assert_eq!(store.head(persistence_id).await.expect("reads"), Some(journal.head.clone()));
        let replay = Replay { include_deleted: true, ..replay_from(1) };
        let expected = model.replay_with_deleted(persistence_id, SequenceNumber(1), SequenceNumber::MAX, usize::MAX);
        assert_eq!(replay_all(store, persistence_id, replay).await, expected.expect("decodes"));
        check_snapshots(store, model, persistence_id).await;
    }
    let read = PositionsRead { events_max: 1000, include_deleted: true, ..PositionsRead::ALL };
    let all = model.events_from_position(Position(1), usize::MAX).expect("decodes");
    assert_eq!(positions_all(store, None, read).await, all);
    let red: Vec<_> = all.into_iter().filter(|(_, event)| event.event.tags.iter().any(|tag| tag == "red")).collect();
    assert_eq!(positions_all(store, Some("red"), read).await, red);
}

/// Compares all reads of the store with a model.
pub(crate) async fn check(store: &ShardStore, model: &MemoryStore) {
    let journals = model.journals("", None, usize::MAX);
    check_journals(
        store,
        &journals.iter().map(|journal| (journal.persistence_id.clone(), journal.head.clone())).collect::<Vec<_>>(),
    )
    .await;
    for journal in &journals {
        let persistence_id = &journal.persistence_id;
        assert_eq!(store.head(persistence_id).await.expect("reads"), Some(journal.head.clone()));
        check_replay(store, model, persistence_id).await;
        check_snapshots(store, model, persistence_id).await;
        check_repairs(store, model, persistence_id, &journal.head).await;
    }
    check_audit_trail(store, model).await;
    check_positions(store, model).await;
    check_beginnings(store, model).await;
}

/// Bodies may be purged, and so may the repairs of deleted events.
async fn check_repairs(store: &ShardStore, model: &MemoryStore, persistence_id: &PersistenceId, head: &Head) {
    let live =
        |repairs: Vec<Repair>| Vec::from_iter(repairs.into_iter().filter(|repair| repair.sequence_number > head.removed_to));
    for number in [head.removed_to, head.repaired_to, head.highest].into_iter().flat_map(|at| [at, SequenceNumber(at.0 + 1)]) {
        let (_, found) = store.read_write(persistence_id, number).await.expect("reads");
        let expected = model.write_with_repairs(head.journal, number).filter(|_| number > head.removed_to);
        assert_eq!(
            found.map(|found| (found.write.position, live(found.repairs))),
            expected.map(|(write, repairs)| (write.position, live(repairs)))
        );
    }
}

async fn check_audit_trail(store: &ShardStore, model: &MemoryStore) {
    let (mut found, mut before) = (Vec::new(), AuditKey { time: Timestamp(i64::MAX), digest: 0 });
    while let page = store.audit_trail(before, 2).await.expect("reads")
        && let Some(last) = page.last()
    {
        before = last.key();
        found.extend(page);
    }
    assert!(found.iter().eq(model.audit_trail().rev()), "{found:?}");
}

async fn check_journals(store: &ShardStore, expected: &[(PersistenceId, Head)]) {
    for limit in [1, 2, 100] {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = store.list_journals("", after.as_ref(), limit).await.expect("lists");
            assert!(page.journals.len() <= limit);
            found.extend(page.journals.into_iter().map(|journal| (journal.persistence_id, journal.head)));
            after = found.last().map(|(persistence_id, _): &(PersistenceId, Head)| persistence_id.clone());
            if !page.has_more {
                break;
            }
        }
        assert_eq!(found, expected);
    }
}

/// A sink that accepts raw writes.
#[derive(Debug, Default)]
pub(crate) struct RawWriteSink {
    pub(crate) events: Vec<StoredEvent>,
    pub(crate) raw_writes: usize,
}

impl RawWriteSink {
    pub(crate) fn expecting(_: usize) -> Self {
        Self::default()
    }
}

impl ReplaySink for RawWriteSink {
    fn put_event(&mut self, event: &StoredEvent) {
        self.events.put_event(event);
    }

    fn put_raw_write(&mut self, write: &StoredWrite) -> bool {
        self.raw_writes += 1;
        // Detecting malformed writes is the store's job.
        self.events.extend(write.events(SequenceNumber(0)).flatten());
        true
    }
}

impl From<RawWriteSink> for Vec<StoredEvent> {
    fn from(taken: RawWriteSink) -> Self {
        taken.events
    }
}

pub(crate) async fn replay_all(store: &ShardStore, persistence_id: &PersistenceId, replay: Replay) -> Vec<StoredEvent> {
    replay_into(store, persistence_id, replay, RawWriteSink::expecting).await
}

async fn replay_into<Events: ReplaySink + Into<Vec<StoredEvent>> + Send + 'static>(
    store: &ShardStore,
    persistence_id: &PersistenceId,
    mut replay: Replay,
    expecting: fn(usize) -> Events,
) -> Vec<StoredEvent> {
    let mut found = Vec::new();
    loop {
        let page = store.read_events_into(persistence_id, replay, expecting).await.expect("reads");
        let events = page.events.into();
        assert!(events.len() <= replay.events_max);
        found.extend(events);
        let Some(next) = page.next else { return found };
        assert!(next > replay.from || found.is_empty(), "pagination advances");
        replay = Replay { from: next, captured: Some(page.watermarks), ..replay };
    }
}

async fn replay_backward(store: &ShardStore, persistence_id: &PersistenceId, mut replay: Replay) -> Vec<StoredEvent> {
    let mut found = Vec::new();
    loop {
        let page = store.read_events_backward(persistence_id, replay).await.expect("reads");
        assert!(page.events.len() <= replay.events_max);
        found.extend(page.events);
        let Some(next) = page.next else { return found };
        assert!(next < replay.to, "pagination advances");
        replay = Replay { to: next, captured: Some(page.watermarks), ..replay };
    }
}

async fn check_replay(store: &ShardStore, model: &MemoryStore, persistence_id: &PersistenceId) {
    let highest = model.highest(persistence_id);
    for include_deleted in [false, true] {
        for (from, to) in
            [(1, u64::MAX >> 1), (highest.0 / 2, highest.0), (2, highest.0.saturating_sub(1)), (highest.0, highest.0 + 9)]
        {
            for (events_max, bytes_max) in [(1, usize::MAX), (3, usize::MAX), (1000, 1), (1000, 100), (1000, usize::MAX)] {
                let (from, to) = (SequenceNumber(from), SequenceNumber(to));
                let replay = Replay { from, to, events_max, bytes_max, include_deleted, ..Replay::ALL };
                let expected = match include_deleted {
                    true => model.replay_with_deleted(persistence_id, from, to, usize::MAX),
                    false => model.replay(persistence_id, from, to, usize::MAX),
                };
                let found = replay_all(store, persistence_id, replay).await;
                assert_eq!(found, expected.expect("decodes"), "{persistence_id:?} {replay:?}");
                let apart = replay_into(store, persistence_id, replay, Vec::with_capacity).await;
                assert_eq!(apart, found, "{persistence_id:?} {replay:?}");
                let backward = replay_backward(store, persistence_id, replay).await;
                assert!(backward.iter().rev().eq(&found), "backward: {persistence_id:?} {replay:?}");
            }
        }
    }
}

async fn check_positions(store: &ShardStore, model: &MemoryStore) {
    let all = model.events_from_position(Position(1), usize::MAX).expect("decodes");
    let newest = Position(model.shard().next_position.0 - 1);
    assert_eq!(*store.newest_position().borrow(), newest);
    let mut tags: Vec<String> = all.iter().flat_map(|(_, event)| event.event.tags.clone()).collect();
    tags.sort();
    tags.dedup();
    let (slice, early, end) = (Slice::of(&id("a")).number(), Position(newest.0 * 3 / 4), PositionsRead::ALL.to);
    for include_deleted in [false, true] {
        let shown: Vec<_> = all.iter().filter(|(_, event)| include_deleted || !event.deleted).cloned().collect();
        for from in [Position(0), Position(newest.0 / 2), newest, Position(newest.0 + 1)] {
            // A wide range of slices is read from blocks, and a narrow one is not.
            let (narrow, wide) = ((7, Some((slice, slice)), end), (5, Some((0, slice)), end));
            for (events_max, slices, to) in [(1, None, end), (7, None, early), (1000, None, end), narrow, wide] {
                let read = PositionsRead { from, to, events_max, include_deleted, slices, ..PositionsRead::ALL };
                let is_requested = |(persistence_id, event): &&(PersistenceId, StoredEvent)| {
                    let slice = Slice::of(persistence_id).number();
                    (from..=to).contains(&event.position) && slices.is_none_or(|(first, last)| first <= slice && slice <= last)
                };
                let expected: Vec<_> = shown.iter().filter(is_requested).cloned().collect();
                assert_eq!(positions_all(store, None, read).await, expected, "{read:?}");
                for tag in &tags {
                    let tagged = expected.iter().filter(|(_, event)| event.event.tags.contains(tag)).cloned();
                    assert_eq!(positions_all(store, Some(tag), read).await, tagged.collect::<Vec<_>>(), "{tag} {read:?}");
                }
            }
        }
    }
}

pub(crate) async fn positions_all(
    store: &ShardStore,
    tag: Option<&str>,
    read: PositionsRead,
) -> Vec<(PersistenceId, StoredEvent)> {
    let mut read = read;
    let mut found = Vec::new();
    loop {
        let page = match tag {
            Some(tag) => store.read_tag(tag, read).await.expect("reads"),
            None => store.read_positions(read).await.expect("reads"),
        };
        assert!(page.events.len() <= read.events_max);
        found.extend(page.events.into_iter().map(|found| (found.persistence_id, found.event)));
        if page.is_at_end {
            return found;
        }
        assert!(page.next > read.from, "pagination advances");
        read.from = page.next;
    }
}

async fn check_beginnings(store: &ShardStore, model: &MemoryStore) {
    let end = model.shard().next_position;
    for from in [Position(0), Position(end.0 / 2), end] {
        for (max, bytes_max) in [(1, usize::MAX), (2, usize::MAX), (1000, 1), (1000, usize::MAX)] {
            let found = beginnings_all(store, from, max, bytes_max).await;
            assert_eq!(found, model.beginnings(from, usize::MAX), "from {from}, {max} a page, or {bytes_max} bytes");
        }
    }
}

pub(crate) async fn beginnings_all(store: &ShardStore, mut from: Position, max: usize, bytes_max: usize) -> Vec<Beginning> {
    let mut found = Vec::new();
    loop {
        let page = store.read_beginnings(from, max, bytes_max).await.expect("reads");
        assert!(page.beginnings.len() <= max);
        found.extend(page.beginnings);
        if page.is_at_end {
            return found;
        }
        assert!(page.next > from, "pagination advances");
        from = page.next;
    }
}

async fn check_snapshots(store: &ShardStore, model: &MemoryStore, persistence_id: &PersistenceId) {
    let expected: Vec<_> = model.snapshots_of(persistence_id).cloned().collect();
    for limit in [1, 100] {
        let mut found = Vec::new();
        let mut from = SequenceNumber(0);
        loop {
            let page = store.list_snapshots(persistence_id, Criteria::LATEST, from, limit).await.expect("lists");
            found.extend(page.snapshots);
            let Some(next) = page.next else { break };
            from = next;
        }
        assert_eq!(found, expected);
    }
    let middle = expected.get(expected.len() / 2).map_or(SequenceNumber(0), |snapshot| snapshot.sequence_number);
    for criteria in [
        Criteria::LATEST,
        Criteria { sequence_number_max: middle, ..Criteria::LATEST },
        Criteria { timestamp_max: 3000, ..Criteria::LATEST },
    ] {
        let found = store.latest_snapshot(persistence_id, criteria).await.expect("reads");
        assert_eq!(found.as_ref(), model.latest_snapshot(persistence_id, &criteria));
    }
    for snapshot in &expected {
        let mut bytes = Vec::new();
        for index in 0..snapshot.chunks {
            bytes.extend_from_slice(&store.read_snapshot_chunk(snapshot, index).await.expect("reads"));
        }
        assert_eq!(Some(Bytes::from(bytes)), model.snapshot_bytes(snapshot));
    }
}

/// A shard with every kind of row.
pub(crate) async fn populated(backend: Backend, settings: StoreSettings) -> Harness {
    let mut harness = Harness::new(backend, settings).await;
    for number in 1..=40 {
        harness.write("a", &[event(number, &["red", "green"])]).await;
        harness.write("b", &[event(2 * number, &[]), event(2 * number + 1, &["blue"])]).await;
        if number % 10 == 0 {
            let inline = SnapshotData::Inline(Bytes::from(vec![1; 100]));
            harness.apply(vec![save("a", number, u128::from(number), number / 10, inline)]).await;
        }
    }
    let chunk = |index, save_id| {
        let (persistence_id, bytes) = (id("b"), Bytes::from(vec![2; 1000]));
        Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id: SaveId(Uuid::from_u128(save_id)), index, bytes })
    };
    harness.apply(vec![chunk(0, 77), chunk(1, 77), chunk(0, 78)]).await;
    let uploaded = SnapshotData::Uploaded { chunks: 2, bytes_total: 2000 };
    harness.apply(vec![save("b", 5, 77, 0, uploaded), delete("a", 10, true), delete("b", 30, false)]).await;
    harness
}

pub(crate) fn id(name: &str) -> PersistenceId {
    PersistenceId::new(name).expect("a name")
}

pub(crate) fn writer(name: &str) -> WriterId {
    WriterId::new(name).expect("a name")
}

pub(crate) fn event(number: u64, tags: &[&str]) -> Event {
    let payload = Payload { serializer_id: 7, manifest: "m".to_owned(), bytes: Bytes::from(format!("event {number}")) };
    let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
    Event { sequence_number: SequenceNumber(number), payload, tags, ..Event::default() }
}

pub(crate) fn write(name: &str, events: &[Event]) -> Command {
    Command::Write(Write {
        persistence_id: id(name),
        writer: writer("w"),
        epoch: None,
        after: None,
        atomic_writes: [AtomicWrite::new(events).expect("valid")].into(),
        marks: None,
    })
}

pub(crate) fn delete(name: &str, to: u64, permanent: bool) -> Command {
    Command::DeleteTo(DeleteTo {
        revisions_read: None,
        persistence_id: id(name),
        to: SequenceNumber(to),
        permanent,
        writer: WriterId::default(),
        epoch: None,
    })
}

pub(crate) fn save(name: &str, number: u64, save: u128, saves_read: u64, data: SnapshotData) -> Command {
    Command::SaveSnapshot(Box::new(SaveSnapshot {
        persistence_id: id(name),
        sequence_number: SequenceNumber(number),
        timestamp: None,
        save_id: SaveId(Uuid::from_u128(save)),
        saves_read: SaveNumber(saves_read),
        payload: Payload { serializer_id: 1, manifest: "s".to_owned(), bytes: Bytes::new() },
        data,
        metadata: None,
        writer: WriterId::default(),
        epoch: None,
    }))
}

pub(crate) fn replay_from(from: u64) -> Replay {
    Replay { from: SequenceNumber(from), events_max: 1000, ..Replay::ALL }
}

/// An entry whose time is `number`.
pub(crate) fn audit_entry(number: u64) -> AuditEntry {
    AuditEntry { time: Timestamp(number.cast_signed() - 2), bytes: format!("entry {number}").into() }
}
