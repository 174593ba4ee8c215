//! Tests of crash recovery and of the conditions that a flush waits for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::MemoryStore;
use tokio::time::{Instant, timeout};

use super::harness::{Backend, Harness, check, delete, event, id, open, small, write};
use crate::engine::Engine;
use crate::entry::EntryId;
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::flush::{RUNS_BLOCKED_MAX, RUNS_MAX};
use crate::store::{MembershipChange, ShardStore, StoreError};

#[tokio::test]
async fn crash_at_any_ingestion_recovers_consistent_state() {
    for ingestions in 0..20 {
        let disk = MemoryDisk::new();
        let mut harness = Harness::new(Backend::Memory(disk.clone()), small(2_000)).await;
        let mut models = vec![MemoryStore::new()];
        disk.crash_after(ingestions);
        for number in 1..=30 {
            let commands = vec![write("a", &[event(number, &["red"])]), write("b", &[event(number, &[])])];
            let more = if number % 7 == 0 { vec![delete("a", number - 2, true)] } else { Vec::new() };
            let is_broken = harness.store().failed().borrow().is_some();
            if is_broken {
                break;
            }
            let before = harness.model.clone();
            let index = harness.applied_index() + 1;
            let entry = EntryId { term: 1, leader: 1, index };
            let moment = cairn_machine::Timestamp(1);
            let batch = cairn_machine::Batch { moment, commands: [commands, more].concat() };
            let replies = harness.model.apply(&batch);
            harness.durable.send_replace(Some(index));
            match harness.store().apply(entry, Some(&batch), None).await {
                Ok(found) => assert_eq!(found, replies),
                Err(error) => {
                    assert!(matches!(error, StoreError::Broken { .. }), "{error}");
                    harness.model = before;
                    break;
                }
            }
            let chain = cairn_machine::View::shard(&harness.model).chain;
            harness.log.push(super::harness::Applied { entry, batch, replies, chain });
            models.push(harness.model.clone());
        }
        harness.stop().await;
        disk.restart();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(disk));
        let store = open(&engine, &small(2_000), None).await.expect("opens");
        let applied = store.applied().map_or(0, |entry| entry.index);
        check(&store, &models[usize::try_from(applied).expect("small")]).await;
        for applied in harness.log.iter().filter(|entry| entry.entry.index > applied) {
            assert_eq!(store.apply(applied.entry, Some(&applied.batch), None).await.expect("applies"), applied.replies);
        }
        check(&store, &harness.model).await;
    }
}

#[tokio::test]
async fn failed_flush_fails_store_permanently() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(100_000)).await;
    harness.append("a", 3).await;
    disk.crash_after(0);
    let mut failed = harness.store().failed();
    assert!(matches!(harness.store().flush().await, Err(StoreError::Broken { .. })));
    failed.wait_for(Option::is_some).await.expect("the store is open");
    disk.restart();
    let entry = EntryId { term: 1, leader: 1, index: 4 };
    assert!(matches!(harness.store().apply(entry, None, None).await, Err(StoreError::Broken { .. })));
    assert!(matches!(harness.store().flush().await, Err(StoreError::Broken { .. })));
    assert_eq!(disk.ingestions(), 2, "the pointer and the failed flush, which is not retried");
}

#[tokio::test]
async fn flush_waits_for_log_durability() {
    let mut harness = Harness::new(Backend::memory(), small(100_000)).await;
    harness.append("a", 5).await;
    harness.durable.send_replace(Some(3));
    let waits = timeout(Duration::from_millis(50), harness.store().flush()).await;
    assert!(waits.is_err(), "{waits:?}");
    assert_eq!(harness.store().flushed(), None);
    harness.durable.send_replace(Some(5));
    harness.flush().await;
}

#[tokio::test(start_paused = true)]
async fn flush_fails_if_log_stops_before_entries_are_durable() {
    let mut harness = Harness::new(Backend::memory(), small(100_000)).await;
    harness.append("a", 5).await;
    std::mem::take(&mut harness.durable).send_replace(Some(3));
    let flushed = timeout(Duration::from_secs(60), harness.store().flush()).await;
    assert!(matches!(flushed, Ok(Err(StoreError::Broken { .. }))), "{flushed:?}");
    assert_eq!(harness.store().flushed(), None);
}

#[tokio::test(start_paused = true)]
async fn flush_stalls_on_run_count_with_higher_limit_during_major_compaction() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(1_000_000)).await;
    for (runs, is_blocked, proceeds) in
        [(RUNS_MAX + 1, false, false), (RUNS_MAX + 1, true, true), (RUNS_BLOCKED_MAX, true, false)]
    {
        disk.set_runs(runs);
        disk.block_compaction(is_blocked);
        harness.append("a", 1).await;
        let started = Instant::now();
        harness.flush().await;
        assert_eq!(started.elapsed() < Duration::from_secs(1), proceeds, "{runs} runs: {:?}", started.elapsed());
    }
}

#[tokio::test]
async fn apply_blocks_when_too_much_is_unflushed() {
    let mut harness = Harness::new(Backend::memory(), small(1_500)).await;
    harness.append("a", 1).await;
    harness.durable.send_replace(None);
    let entry = |index| EntryId { term: 1, leader: 1, index };
    let batch =
        |number| cairn_machine::Batch { moment: cairn_machine::Timestamp(1), commands: vec![write("a", &[event(number, &[])])] };
    let mut index = 2;
    loop {
        let store = harness.store().clone();
        let batch = batch(index);
        let applied = timeout(Duration::from_millis(50), store.apply(entry(index), Some(&batch), None)).await;
        if applied.is_err() {
            break;
        }
        index += 1;
        assert!(index < 50, "back-pressure bounds the memtables");
    }
    let statistics = harness.store().statistics().await;
    assert_eq!(statistics.frozen_memtables, 2);
    assert!(statistics.memtable_bytes < 3 * 1_500 + 3 * 1_000, "{statistics:?}");
    // The cancelled apply had no effect, so the same entry can be applied now.
    harness.durable.send_replace(Some(index));
    harness.store().apply(entry(index), Some(&batch(index)), None).await.expect("the flush frees capacity");
    assert_eq!(harness.store().head(&id("a")).await.expect("reads").map(|head| head.highest.0), Some(index));
}

#[tokio::test]
async fn out_of_order_entry_fails_store() {
    let mut harness = Harness::new(Backend::memory(), small(100_000)).await;
    harness.append("a", 2).await;
    let again = EntryId { term: 1, leader: 1, index: 2 };
    assert!(matches!(harness.store().apply(again, None, None).await, Err(StoreError::Broken { .. })));
}

#[tokio::test]
async fn membership_and_applied_entry_survive_a_restart() {
    let mut harness = Harness::new(Backend::fjall(), small(100_000)).await;
    assert_eq!(harness.store().applied(), None);
    assert_eq!(harness.store().membership(), None);
    let change = MembershipChange { membership: Bytes::from_static(b"one"), seen_nodes: Bytes::from_static(b"ids") };
    let entry = EntryId { term: 7, leader: 3, index: 1 };
    harness.durable.send_replace(Some(2));
    harness.store().apply(entry, None, Some(change)).await.expect("applies");
    let blank = EntryId { index: 2, ..entry };
    harness.store().apply(blank, None, None).await.expect("applies");
    assert_eq!(harness.store().flush().await.expect("flushes"), Some(blank));
    harness.restart().await;
    assert_eq!((harness.store().applied(), harness.store().flushed()), (Some(blank), Some(blank)));
    let membership = harness.store().membership().expect("was flushed");
    assert_eq!((membership.entry, membership.bytes.as_ref()), (Some(entry), b"one".as_slice()));
    assert_eq!(harness.store().seen_nodes(), Bytes::from_static(b"ids"));
}

#[tokio::test]
async fn shards_sharing_an_engine_are_isolated() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let shards = [0, 1, 10].map(cairn_machine::ShardId);
    let mut opened = Vec::new();
    for shard in shards {
        let blocking = Arc::new(crate::blocking::InlineBlocking);
        opened.push(ShardStore::open(Arc::clone(&engine), shard, blocking, None, small(1_000)).await.expect("opens"));
    }
    let entry = EntryId { term: 1, leader: 1, index: 1 };
    let batch = cairn_machine::Batch { moment: cairn_machine::Timestamp(1), commands: vec![write("a", &[event(1, &[])])] };
    opened[1].apply(entry, Some(&batch), None).await.expect("applies");
    opened[1].flush().await.expect("flushes");
    for (store, existing) in opened.iter().zip([false, true, false]) {
        assert_eq!(store.head(&id("a")).await.expect("reads").is_some(), existing);
    }
}

/// Flushes once between a batch's prefetch and its decision.
#[derive(Default)]
struct FlushingBlocking(std::sync::Mutex<Option<ShardStore>>);

#[async_trait::async_trait]
impl crate::blocking::Blocking for FlushingBlocking {
    async fn run_boxed(&self, job: crate::blocking::Job) {
        job();
        let armed = self.0.lock().expect("the lock is not poisoned").take();
        if let Some(store) = armed {
            store.flush().await.expect("flushes");
        }
    }
}

#[tokio::test]
async fn flush_between_prefetch_and_decision_changes_no_reply() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let blocking = Arc::new(FlushingBlocking::default());
    let injected = Arc::clone(&blocking) as Arc<dyn crate::blocking::Blocking>;
    let store = ShardStore::open(engine, super::harness::SHARD, injected, None, small(1_000_000)).await.expect("opens");
    let mut model = MemoryStore::new();
    let data = || cairn_machine::SnapshotData::Inline(Bytes::from_static(b"state"));
    let all = cairn_machine::Command::DeleteSnapshots(cairn_machine::DeleteSnapshots {
        persistence_id: id("a"),
        criteria: cairn_machine::Criteria::LATEST,
        saves_read: None,
        writer: super::harness::writer(""),
        epoch: None,
    });
    let entries = [
        vec![write("a", &[event(1, &[])]), super::harness::save("a", 1, 1, 0, data())],
        vec![super::harness::save("a", 1, 2, 1, data()), super::harness::save("a", 2, 3, 1, data())],
        vec![write("a", &[event(1, &[])]), all],
    ];
    for (index, commands) in (1..).zip(entries) {
        let batch = cairn_machine::Batch { moment: cairn_machine::Timestamp(1), commands };
        *blocking.0.lock().expect("the lock is not poisoned") = Some(store.clone());
        let entry = EntryId { term: 1, leader: 1, index };
        assert_eq!(store.apply(entry, Some(&batch), None).await.expect("applies"), model.apply(&batch));
    }
    blocking.0.lock().expect("the lock is not poisoned").take();
    check(&store, &model).await;
}

/// Panics in the job that runs the first major compaction.
struct PanickingCompaction(MemoryDisk);

#[async_trait::async_trait]
impl crate::blocking::Blocking for PanickingCompaction {
    async fn run_boxed(&self, job: crate::blocking::Job) {
        let before = self.0.compactions();
        job();
        assert_eq!(self.0.compactions(), before, "injected panic");
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_panic_fails_store() {
    let disk = MemoryDisk::new();
    let (engine, blocking) = (Arc::new(MemoryEngine::open(disk.clone())), Arc::new(PanickingCompaction(disk)));
    let store = ShardStore::open(engine, super::harness::SHARD, blocking, None, small(1_000_000)).await.expect("opens");
    store.set_low_on_space(true);
    for (index, command) in (1..).zip([write("a", &[event(1, &[])]), delete("a", 1, true)]) {
        let batch = cairn_machine::Batch { moment: cairn_machine::Timestamp(1), commands: vec![command] };
        store.apply(EntryId { term: 1, leader: 1, index }, Some(&batch), None).await.expect("applies");
        store.flush().await.expect("flushes");
    }
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    assert!(store.failed().borrow().is_some());
}
