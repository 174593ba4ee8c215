//! Tests of reads that race with a checkpoint install, a deletion or a disk failure.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_machine::{Criteria, Position, SnapshotData};

use super::harness::{Backend, Harness, SHARD, delete, event, id, replay_from, save, small};
use crate::blocking::ThreadBlocking;
use crate::engine::{CompactionOutcome, EngineError, IoPriority, Keyspace, KeyspaceView, Row, RunRow, Scan};
use crate::store::{PositionsRead, Replay, ShardStore, StoreError, read_meta};

type Action = Box<dyn FnOnce() + Send>;

/// A keyspace wrapper that runs an action before the next read, or fails all reads.
struct Interrupted {
    real: Arc<dyn Keyspace>,
    act: Mutex<Option<Action>>,
    is_readable: bool,
}

impl Interrupted {
    fn real(&self) -> Result<&dyn Keyspace, EngineError> {
        let act = self.act.lock().expect("unpoisoned").take();
        if let Some(act) = act {
            act();
        }
        let unreadable = || EngineError::Failed { operation: "read", reason: "corrupt block".to_owned() };
        self.is_readable.then_some(&*self.real).ok_or_else(unreadable)
    }
}

impl KeyspaceView for Interrupted {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.real()?.get(key)
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        self.real()?.scan(scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        self.real()?.scan_keys(scan)
    }
}

impl Keyspace for Interrupted {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.real.ingest_with(priority, run)
    }

    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.real()?.seek(from, to)
    }

    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        self.real()?.value_bytes(key)
    }

    fn view(&self) -> Box<dyn KeyspaceView> {
        if self.is_readable {
            self.real.view()
        } else {
            Box::new(Self { real: Arc::clone(&self.real), act: Mutex::default(), is_readable: false })
        }
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        self.real.compact(is_wanted)
    }

    fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        self.real.gc_blobs(is_wanted)
    }

    fn compacted_bytes(&self) -> u64 {
        self.real.compacted_bytes()
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        self.real.rows_removed_estimate()
    }

    fn check(&self) -> Result<(), EngineError> {
        self.real.check()
    }

    fn disk_bytes(&self) -> u64 {
        self.real.disk_bytes()
    }

    fn live_bytes(&self) -> u64 {
        self.real().map_or(0, Keyspace::live_bytes)
    }

    fn runs(&self) -> usize {
        self.real.runs()
    }

    fn is_compaction_blocked(&self) -> bool {
        self.real.is_compaction_blocked()
    }
}

#[tokio::test]
async fn checkpoint_makes_no_engine_call_on_raft_runtime() {
    let blocking = Arc::new(ThreadBlocking::start("engine", 1).expect("a thread"));
    let store = ShardStore::open(Backend::memory().engine(), SHARD, blocking, None, small(1_000_000)).await.expect("opens");
    let real = store.inner.keyspace();
    let act: Action = Box::new(|| assert_eq!(std::thread::current().name(), Some("engine-0")));
    store.inner.state_mut().keyspace = Arc::new(Interrupted { real, act: Mutex::new(Some(act)), is_readable: true });
    store.checkpoint().await.expect("is there");
}

#[tokio::test]
async fn snapshot_is_deleted_even_if_its_size_is_unreadable() {
    let mut harness = harness().await;
    harness.apply(vec![save("a", 1, 1, 0, SnapshotData::Inline(Bytes::new()))]).await;
    harness.flush().await;
    harness.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::new()))]).await;
    let real = harness.store().inner.keyspace();
    harness.store().inner.state_mut().keyspace = Arc::new(Interrupted { real, act: Mutex::default(), is_readable: false });
    harness.flush().await;
}

/// A shard whose newest events are unflushed.
async fn harness() -> Harness {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for (name, is_flushed) in [("a", true), ("b", false)] {
        for number in 1..=5 {
            harness.write(name, &[event(number, &["red"])]).await;
        }
        if is_flushed {
            harness.flush().await;
        }
    }
    harness
}

/// Reads a page while a checkpoint of the same data becomes the next generation.
async fn read_during_switch<T>(read: impl AsyncFnOnce(&ShardStore) -> Result<T, StoreError>) -> T {
    read_while_replaced(&harness().await, &harness().await, read).await
}

/// Reads from `here` while the state of `existing` becomes its next generation.
async fn read_while_replaced<T>(
    here: &Harness,
    existing: &Harness,
    read: impl AsyncFnOnce(&ShardStore) -> Result<T, StoreError>,
) -> T {
    existing.flush().await;
    let inner = Arc::clone(&here.store().inner);
    let (old, new) = (inner.keyspace(), existing.store().inner.keyspace());
    let meta = read_meta(&*new).expect("reads").expect("was flushed");
    let generation = inner.state().generation + 1;
    let act: Action = Box::new({
        let inner = Arc::clone(&inner);
        move || inner.replace(new, generation, meta).expect("replaces")
    });
    inner.state_mut().keyspace = Arc::new(Interrupted { real: old, act: Mutex::new(Some(act)), is_readable: true });
    let page = read(here.store()).await;
    assert_eq!(inner.state().generation, generation, "the switch happened during the read");
    assert_eq!(here.store().statistics().await.corruptions, 0);
    page.expect("no corruption is reported")
}

#[tokio::test]
async fn position_read_survives_checkpoint_install() {
    let page = read_during_switch(async |store| store.read_positions(PositionsRead::ALL).await).await;
    assert_eq!((page.events.len(), page.is_at_end), (10, true));
}

#[tokio::test]
async fn tag_read_survives_checkpoint_install() {
    let page = read_during_switch(async |store| store.read_tag("red", PositionsRead::ALL).await).await;
    assert_eq!((page.events.len(), page.is_at_end), (10, true));
}

#[tokio::test]
async fn beginnings_read_survives_checkpoint_install() {
    let page = read_during_switch(async |store| store.read_beginnings(Position(1), 10, usize::MAX).await).await;
    assert_eq!((page.beginnings.len(), page.next, page.is_at_end), (2, Position(11), true));
}

/// A different and shorter history than that of [`harness`].
async fn with_two_events() -> Harness {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.write("a", &[event(1, &["red"]), event(2, &["red"])]).await;
    harness
}

#[tokio::test]
async fn tag_read_terminates_when_checkpoint_installs_shorter_history() {
    // Use a tag that no event has. Otherwise the lookup of a missing event would end the page.
    let read = async |store: &ShardStore| store.read_tag("blue", PositionsRead::ALL).await;
    let page = read_while_replaced(&harness().await, &with_two_events().await, read).await;
    assert_eq!((page.next, page.is_at_end), (Position(3), true));
}

#[tokio::test]
async fn snapshot_read_does_not_mix_journals_across_histories() {
    let saved_by = async |journals: [(&str, u64); 2]| {
        let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
        for (name, number) in journals {
            harness.apply(vec![save(name, number, number.into(), 0, SnapshotData::Inline(Bytes::new()))]).await;
        }
        harness.flush().await;
        // Restart, so that heads are read from the engine.
        harness.restart().await;
        harness
    };
    let (here, existing) = (saved_by([("a", 1), ("b", 2)]).await, saved_by([("b", 3), ("a", 4)]).await);
    let read = async |store: &ShardStore| store.latest_snapshot(&id("a"), Criteria::LATEST).await;
    let found = read_while_replaced(&here, &existing, read).await;
    assert_eq!(found.expect("it has one in both").sequence_number.0, 4);
}

#[tokio::test]
async fn replay_overtaken_by_shorter_history_fails_without_corruption() {
    let (before, after) = (harness().await, with_two_events().await);
    for name in ["a", "b"] {
        let captured = Some(before.store().read_events(&id(name), replay_from(1)).await.expect("reads").watermarks);
        let next_page = after.store().read_events(&id(name), Replay { captured, ..replay_from(3) }).await;
        assert_eq!(next_page.err(), Some(StoreError::Replaced), "{name}");
    }
    assert_eq!(after.store().statistics().await.corruptions, 0);
}

#[tokio::test]
async fn unreadable_keyspace_fails_store_in_replay_and_checkpoint() {
    for is_replay in [true, false] {
        let harness = harness().await;
        let inner = Arc::clone(&harness.store().inner);
        let real = inner.keyspace();
        inner.state_mut().keyspace = Arc::new(Interrupted { real, act: Mutex::default(), is_readable: false });
        let refused = if is_replay {
            harness.store().read_events(&id("a"), replay_from(1)).await.map(drop)
        } else {
            harness.store().checkpoint().await.map(drop)
        };
        assert!(matches!(refused, Err(StoreError::Broken { .. })), "{refused:?}");
        assert!(harness.store().failed().borrow().is_some(), "the failure is permanent");
    }
}

#[tokio::test]
async fn gap_from_concurrent_deletion_is_not_corruption() {
    let (here, mut existing) = (harness().await, harness().await);
    existing.apply(vec![delete("a", 5, true)]).await;
    existing.flush().await;
    existing.reclaimed().await;
    let head = existing.store().head(&id("a")).await.expect("reads").expect("is there");
    let (inner, real) = (Arc::clone(&here.store().inner), existing.store().inner.keyspace());
    assert!(inner.state().head(&id("a")).is_some(), "the replay starts with the old head");
    let act: Action = Box::new({
        let inner = Arc::clone(&inner);
        move || _ = inner.state_mut().put_head(id("a"), Default::default(), head, false)
    });
    inner.state_mut().keyspace = Arc::new(Interrupted { real, act: Mutex::new(Some(act)), is_readable: true });
    let page = here.store().read_events(&id("a"), replay_from(1)).await.expect("no corruption is reported");
    assert_eq!((page.events.len(), page.watermarks.removed_to.0), (0, 5));
}
