//! Readers running concurrently with a writer and its flushes and deletions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_machine::{
    Batch, Command, Criteria, DeleteSnapshot, Position, SequenceNumber, ShardId, SnapshotData, Timestamp, WriterId,
};
use tokio::sync::Mutex;

use super::harness::{Backend, SHARD, delete, event, id, replay_from, save, small, uncached, write};
use crate::blocking::{Blocking, Job, ThreadBlocking};
use crate::engine::Engine;
use crate::entry::EntryId;
use crate::fjall_engine::{FjallEngine, FjallSettings};
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::read::queue::{BATCH_READS_MAX, BATCHES_MAX, JOBS_MAX, Size};
use crate::store::{PositionsRead, Replay, ShardStore, StoreError, StoreSettings};

const ENTRIES: u64 = 1_500;

async fn write_all(store: &ShardStore, done: &AtomicU64) {
    for index in 1..=ENTRIES {
        let tags: &[&str] = if index % 2 == 0 { &["even"] } else { &[] };
        let mut commands = vec![write("a", &[event(index, tags)]), write("b", &[event(index, &[])])];
        if index % 100 == 0 {
            commands.push(delete("a", index - 50, true));
            commands.push(delete("b", index - 20, index % 200 == 0));
        }
        let batch = Batch { moment: Timestamp(1), commands };
        let entry = EntryId { term: 1, leader: 1, index };
        store.apply(entry, Some(&batch), None).await.expect("applies");
        if index % 250 == 0 {
            store.flush().await.expect("flushes");
        }
        done.store(index, Ordering::SeqCst);
    }
}

/// Replays from the start repeatedly. Each replay must be gapless, include everything applied before it, and report no
/// corruption.
async fn replay_repeatedly(store: &ShardStore, name: &str, done: &AtomicU64) -> u64 {
    let mut rounds = 0;
    while done.load(Ordering::SeqCst) < ENTRIES {
        let before = done.load(Ordering::SeqCst);
        let mut replay = Replay { events_max: 64, ..replay_from(1) };
        let mut expected = None;
        loop {
            match store.read_events(&id(name), replay).await {
                Ok(page) => {
                    for event in &page.events {
                        let number = event.event.sequence_number.0;
                        assert!(expected.is_none_or(|expected| expected == number), "{name}: {number} after {expected:?}");
                        expected = Some(number + 1);
                    }
                    let Some(next) = page.next else {
                        assert!(page.watermarks.highest.0 >= before);
                        assert!(expected.is_none_or(|end| end == page.watermarks.highest.0 + 1), "{name}: ends at {expected:?}");
                        break;
                    };
                    replay = Replay { from: next, captured: Some(page.watermarks), ..replay };
                }
                Err(StoreError::Gone { removed_to }) => {
                    assert!(removed_to >= replay.from, "`Gone` is returned only for deleted events");
                    break;
                }
                Err(error) => panic!("{error}"),
            }
        }
        rounds += 1;
    }
    rounds
}

/// Tails the shard by position from the start, and checks that positions strictly increase.
async fn tail_positions(store: &ShardStore, tag: Option<&str>) -> u64 {
    let mut position = store.newest_position();
    let mut read = PositionsRead { events_max: 50, include_deleted: true, ..PositionsRead::ALL };
    let mut seen = 0;
    loop {
        let page = match tag {
            Some(tag) => store.read_tag(tag, read).await.expect("reads"),
            None => store.read_positions(read).await.expect("reads"),
        };
        let mut last = Position(read.from.0 - 1);
        for found in &page.events {
            assert!(found.event.position > last && found.event.position < page.next);
            last = found.event.position;
        }
        seen += page.events.len() as u64;
        read.from = page.next;
        if read.from > Position(2 * ENTRIES) {
            return seen;
        }
        if page.is_at_end {
            position.wait_for(|newest| *newest >= read.from).await.expect("the store is open");
        }
    }
}

async fn run(engine: Arc<dyn Engine>) {
    let settings =
        StoreSettings { memtable_bytes_max: 40_000, cached_heads_max: 1, reclaim_rows_max: 2, ..StoreSettings::default() };
    let blocking = Arc::new(ThreadBlocking::start("store", 2).expect("threads"));
    let store = ShardStore::open(engine, ShardId(0), blocking, None, settings).await.expect("opens");
    let done = Arc::new(AtomicU64::new(0));
    let mut subscription = store.subscribe(&id("a")).await.expect("subscribes");
    let mut readers = tokio::task::JoinSet::new();
    for name in ["a", "b"] {
        let (store, done) = (store.clone(), Arc::clone(&done));
        readers.spawn(async move { replay_repeatedly(&store, name, &done).await });
    }
    for tag in [None, Some("even")] {
        let store = store.clone();
        readers.spawn(async move { tail_positions(&store, tag).await });
    }
    readers.spawn(async move {
        let mut seen = SequenceNumber(0);
        while seen < SequenceNumber(ENTRIES) {
            assert!(subscription.wait_above(seen).await);
            seen = subscription.highest();
        }
        seen.0
    });
    readers.spawn_blocking({
        let (progress, position) = (store.progress(), store.newest_position());
        // Busy-polls, so that it can observe the moment between the two updates.
        move || loop {
            let applied = progress.borrow().applied.map_or(0, |entry| entry.index);
            assert!(*position.borrow() >= Position(2 * applied), "an entry was reported as applied before its positions were");
            if applied == ENTRIES || progress.has_changed().is_err() {
                return applied;
            }
        }
    });
    write_all(&store, &done).await;
    while let Some(outcome) = readers.join_next().await {
        assert!(outcome.expect("a reader does not panic") > 0);
    }
    let statistics = store.statistics().await;
    assert_eq!((statistics.corruptions, statistics.unplanned_reads), (0, 0), "{statistics:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn concurrent_readers_see_no_gaps_with_memory_engine() {
    run(Arc::new(MemoryEngine::open(MemoryDisk::new()))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn concurrent_readers_see_no_gaps_with_fjall() {
    let dir = tempfile::tempdir().expect("a directory");
    run(Arc::new(FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens"))).await;
}

/// Simulates one FIFO thread on which each job takes 1 s. With a paused clock, every runnable task runs between two jobs, which
/// makes the order deterministic.
#[derive(Default)]
struct OneThread(Mutex<()>);

#[async_trait]
impl Blocking for OneThread {
    async fn run_boxed(&self, job: Job) {
        let _permit = self.0.lock().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        job();
    }
}

#[tokio::test(start_paused = true)]
async fn apply_does_not_queue_behind_all_readers() {
    assert_eq!(reads_before_an_apply(Size::Large).await, JOBS_MAX);
    assert_eq!(reads_before_an_apply(Size::Small).await, BATCHES_MAX * BATCH_READS_MAX);
}

#[tokio::test(start_paused = true)]
async fn apply_and_replay_do_not_queue_behind_all_position_reads() {
    let (thread, settings) = (Arc::new(OneThread::default()), uncached());
    let permits = settings.position_permits.available_permits();
    let apply = async |store: &ShardStore, index, name| {
        let batch = Batch { moment: Timestamp(1), commands: vec![write(name, &[event(1, &[]), event(1_000, &[])])] };
        store.apply(EntryId { term: 1, leader: 1, index }, Some(&batch), None).await.expect("applies");
    };
    let mut shards = Vec::new();
    for _ in 0..8 {
        let store =
            ShardStore::open(Backend::memory().engine(), SHARD, thread.clone(), None, settings.clone()).await.expect("opens");
        apply(&store, 1, "a").await;
        store.flush().await.expect("flushes");
        shards.push(store);
    }
    let read = |store: ShardStore| tokio::spawn(async move { store.read_positions(PositionsRead::ALL).await });
    let readers: Vec<_> = shards.iter().cycle().take(80).cloned().map(read).collect();
    let done = || readers.iter().filter(|reader| reader.is_finished()).count();
    tokio::time::sleep(Duration::from_millis(1)).await;
    apply(&shards[0], 2, "unknown").await;
    assert_eq!(done(), permits);
    shards[0].read_events(&id("a"), replay_from(1)).await.expect("is read");
    assert!(done() <= 3 * permits, "{} pages came first", done());
}

/// Starts a burst of reads, then applies a batch. Returns how many reads finished before the apply did.
async fn reads_before_an_apply(size: Size) -> usize {
    const READERS: usize = 150;
    const { assert!(BATCHES_MAX * BATCH_READS_MAX < READERS / 2) };
    let opened = ShardStore::open(Backend::memory().engine(), SHARD, Arc::new(OneThread::default()), None, uncached()).await;
    let store = opened.expect("opens");
    let read = |number| {
        let store = store.clone();
        tokio::spawn(async move {
            match size {
                Size::Small => store.head(&id(&format!("journal {number}"))).await,
                Size::Large | Size::ByPosition => store.inner.reads.run(size, || Ok(None)).await,
            }
        })
    };
    let readers: Vec<_> = (0..READERS).map(read).collect();
    // By now all reads are queued and none has finished.
    tokio::time::sleep(Duration::from_millis(1)).await;
    // An unknown journal forces an engine lookup.
    let batch = Batch { moment: Timestamp(1), commands: vec![write("a", &[event(1, &[])])] };
    store.apply(EntryId { term: 1, leader: 1, index: 1 }, Some(&batch), None).await.expect("applies");
    let before = readers.iter().filter(|reader| reader.is_finished()).count();
    for reader in readers {
        assert_eq!(reader.await.expect("no panic"), Ok(None));
    }
    before
}

/// Runs jobs inline. Delays the next job by 1 s when the flag is set.
#[derive(Default)]
struct DelayOnce(AtomicBool);

#[async_trait]
impl Blocking for DelayOnce {
    async fn run_boxed(&self, job: Job) {
        if self.0.swap(false, Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        job();
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_read_racing_with_flush_sees_consistent_state() {
    let (thread, name) = (Arc::new(DelayOnce::default()), id("a"));
    let store =
        ShardStore::open(Backend::memory().engine(), SHARD, thread.clone(), None, small(usize::MAX)).await.expect("opens");
    let apply = async |index, commands| {
        let batch = Batch { moment: Timestamp(1), commands };
        store.apply(EntryId { term: 1, leader: 1, index }, Some(&batch), None).await.expect("applies");
    };
    let saved =
        |number, saves_read: u64| save("a", number, u128::from(saves_read) + 1, saves_read, SnapshotData::Inline("x".into()));
    let deleted = |number| {
        let (persistence_id, sequence_number, writer) = (id("a"), SequenceNumber(number), WriterId::default());
        Command::DeleteSnapshot(DeleteSnapshot {
            persistence_id,
            sequence_number,
            timestamp: None,
            saves_read: None,
            writer,
            epoch: None,
        })
    };
    apply(1, vec![saved(5, 0), saved(10, 1)]).await;
    store.flush().await.expect("flushes");
    apply(2, vec![deleted(10)]).await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    thread.0.store(true, Ordering::SeqCst);
    let overtaking = async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        apply(3, vec![saved(10, 2), deleted(5)]).await;
        store.flush().await.expect("flushes");
    };
    let (loaded, ()) = tokio::join!(store.latest_snapshot(&name, Criteria::LATEST), overtaking);
    assert_eq!(loaded.expect("is read").map(|record| record.sequence_number), Some(SequenceNumber(10)));
}
