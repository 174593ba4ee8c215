//! Tests of checkpoint creation and atomic installation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::limits::WRITER_ID_BYTES_MAX;
use cairn_machine::{AtomicWrite, Command, Event, Position, SequenceNumber, ShardId, Write};

use super::{Checkpoint, CheckpointCursor, CheckpointError, CompleteCheckpoint, FRAME_BYTES_TARGET};
use crate::blocking::InlineBlocking;
use crate::engine::Engine;
use crate::entry::EntryId;
use crate::fjall_engine::{FjallEngine, FjallSettings};
use crate::keys::{Family, position};
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::tests::harness::{Backend, Harness, SHARD, check, delete, event, id, open, populated, small, write, writer};
use crate::store::{MembershipChange, ShardStore, StoreError};

pub(crate) async fn frames(checkpoint: &Checkpoint) -> Vec<Bytes> {
    let mut frames = Vec::new();
    let mut cursor = Some(CheckpointCursor::default());
    while let Some(here) = cursor {
        let (frame, next) = checkpoint.read(here).await.expect("reads");
        frames.push(frame);
        cursor = next;
    }
    frames
}

pub(crate) async fn install(store: &ShardStore, frames: &[Bytes]) -> Result<CompleteCheckpoint, CheckpointError> {
    let mut install = store.begin_install(0).await?;
    for frame in frames {
        install.write(frame.clone()).await?;
    }
    install.finish().await
}

fn is_refused<T>(outcome: Result<T, CheckpointError>) -> bool {
    matches!(outcome, Err(CheckpointError::Refused { .. }))
}

pub(super) async fn empty_store() -> (Arc<dyn Engine>, ShardStore) {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let store = open(&engine, &small(4_000), None).await.expect("opens");
    (engine, store)
}

#[tokio::test]
async fn installed_checkpoint_equals_its_source() {
    for backend in [Backend::memory(), Backend::fjall()] {
        let harness = populated(backend, small(4_000)).await;
        let change = MembershipChange { membership: Bytes::from_static(b"three"), seen_nodes: Bytes::from_static(b"four") };
        let entry = EntryId { term: 2, leader: 3, index: harness.applied_index() + 1 };
        harness.store().apply(entry, None, Some(change)).await.expect("applies");
        harness.durable.send_replace(Some(entry.index));
        let checkpoint = harness.store().checkpoint().await.expect("is created");
        assert_eq!(checkpoint.applied(), Some(entry));

        let (engine, mut store) = empty_store().await;
        let complete = install(&store, &frames(&checkpoint).await).await.expect("is complete");
        assert_eq!(store.applied(), None, "not current before the switch");
        assert_eq!(store.switch(complete).await.expect("switches"), Some(entry));
        for _ in 0..2 {
            assert_eq!(store.state_hash(), harness.store().state_hash());
            assert_eq!((store.applied(), store.flushed()), (Some(entry), Some(entry)));
            assert_eq!(store.membership(), harness.store().membership());
            assert_eq!(
                store.membership().map(|found| (found.entry, found.bytes)),
                Some((Some(entry), Bytes::from_static(b"three")))
            );
            assert_eq!(store.seen_nodes(), Bytes::from_static(b"four"));
            check(&store, &harness.model).await;
            store = open(&engine, &small(4_000), None).await.expect("opens");
        }
    }
}

#[tokio::test]
async fn modified_missing_or_repeated_frame_is_rejected() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    assert!(all_frames.len() >= 2);
    let (_engine, store) = empty_store().await;
    let first = &all_frames[0];
    // Every bit near both ends, and a sample in between.
    let positions = (0..first.len()).filter(|at| *at < 64 || *at + 16 > first.len() || at % 97 == 0);
    for (at, bit) in positions.flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut changed = first.to_vec();
        changed[at] ^= 1 << bit;
        let mut corrupt = all_frames.clone();
        corrupt[0] = changed.into();
        assert!(is_refused(install(&store, &corrupt).await), "bit {bit} of byte {at}");
    }
    for length in [0, 1, 17, 25, first.len() - 1] {
        let mut cut = all_frames.clone();
        cut[0] = first.slice(..length);
        assert!(is_refused(install(&store, &cut).await), "truncated to {length}");
    }
    for missing in 0..all_frames.len() {
        let mut frames = all_frames.clone();
        frames.remove(missing);
        assert!(is_refused(install(&store, &frames).await), "without frame {missing}");
        let mut frames = all_frames.clone();
        frames.insert(missing, all_frames[missing].clone());
        assert!(is_refused(install(&store, &frames).await), "frame {missing} repeated");
    }
    assert!(is_refused(install(&store, &[]).await));
    let complete = install(&store, &all_frames).await.expect("rejected installs leave the store intact");
    store.switch(complete).await.expect("switches");
    check(&store, &harness.model).await;
}

#[tokio::test]
async fn frames_are_bounded_when_records_are_much_larger_than_rows() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    let empty = |number| AtomicWrite::new(&[Event { sequence_number: SequenceNumber(number), ..Event::default() }]);
    for entry in 0..20 {
        let written = Write {
            persistence_id: id("a"),
            writer: writer(&"w".repeat(WRITER_ID_BYTES_MAX)),
            epoch: None,
            after: None,
            atomic_writes: (1..=1_000).map(|number| empty(entry * 1_000 + number).expect("valid")).collect(),
            marks: None,
        };
        harness.apply(vec![Command::Write(written)]).await;
    }
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let sizes: Vec<usize> = all_frames.iter().map(Bytes::len).collect();
    assert!(sizes.iter().sum::<usize>() > 3 * FRAME_BYTES_TARGET / 2, "one frame would be too large: {sizes:?}");
    assert!(sizes.iter().all(|size| *size < 5 * FRAME_BYTES_TARGET / 4), "{sizes:?}");
    let (_engine, store) = empty_store().await;
    let complete = install(&store, &all_frames).await.expect("nothing is missing between frames");
    store.switch(complete).await.expect("switches");
    assert_eq!(store.digest().await.expect("hashes"), harness.store().digest().await.expect("hashes"));
}

#[tokio::test]
async fn frames_of_two_checkpoints_cannot_be_mixed() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    // More than one frame of records.
    let large = |number| {
        let mut event = event(number, &[]);
        event.payload.bytes = vec![7; 600_000].into();
        event
    };
    for number in 1..=4 {
        harness.write("a", &[large(number)]).await;
    }
    let one = frames(&harness.store().checkpoint().await.expect("is created")).await;
    harness.write("a", &[large(5)]).await;
    let other = frames(&harness.store().checkpoint().await.expect("is created")).await;
    assert!(one.len() >= 3 && other.len() >= 3, "{} and {}", one.len(), other.len());
    let (_engine, store) = empty_store().await;
    let mixed: Vec<Bytes> = one[..1].iter().chain(&other[1..]).cloned().collect();
    let refusal = install(&store, &mixed).await.err().expect("is rejected");
    assert!(matches!(&refusal, CheckpointError::Refused { reason } if reason.contains("from another checkpoint")), "{refusal}");
}

#[tokio::test]
async fn checkpoint_of_another_shard_or_not_newer_is_rejected() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let foreign =
        ShardStore::open(engine, ShardId(SHARD.0 + 1), Arc::new(InlineBlocking), None, small(4_000)).await.expect("opens");
    assert!(is_refused(install(&foreign, &all_frames).await));

    let complete = install(harness.store(), &all_frames).await.expect("is complete");
    assert!(is_refused(harness.store().switch(complete).await), "the checkpoint is not newer than its source");
    harness.check().await;
}

#[tokio::test]
async fn installs_are_exclusive_and_an_abandoned_one_is_cleaned_up() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let (engine, store) = empty_store().await;
    let mut first = store.begin_install(0).await.expect("begins");
    first.write(all_frames[0].clone()).await.expect("is the first frame");
    let second = store.begin_install(0).await;
    assert!(matches!(second, Err(CheckpointError::Store(StoreError::TooMany { .. }))));
    assert_eq!(engine.keyspaces().expect("lists").len(), 3, "pointers, current and next");
    drop(first);
    wait_for_cleanup(&*engine).await;
    let complete = install(&store, &all_frames).await.expect("is complete");
    drop(complete);
    wait_for_cleanup(&*engine).await;
    assert_eq!(store.applied(), None);
}

/// Waits until only two keyspaces remain: the current generation and the generation pointers.
async fn wait_for_cleanup(engine: &dyn Engine) {
    let dropped = async {
        while engine.keyspaces().expect("lists").len() > 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), dropped).await.expect("the other generation is dropped");
}

#[tokio::test(start_paused = true)]
async fn abandoned_install_is_cleaned_up_while_a_task_waits_for_its_end() {
    let (engine, store) = empty_store().await;
    let install = store.begin_install(0).await.expect("begins");
    let mut ended = std::pin::pin!(store.install_ended());
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut ended).await.is_err(), "the install is still in progress");
    drop(install);
    // Let the flush task run first.
    tokio::time::sleep(Duration::from_secs(1)).await;
    ended.await;
    wait_for_cleanup(&*engine).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_install_is_cleaned_up_when_the_next_one_is_canceled_before_it_starts() {
    let (engine, store) = empty_store().await;
    let install = store.begin_install(0).await.expect("begins");
    let flushing = store.inner.flush_lock().await;
    drop(install);
    // The flush task is first in line for the flush lock.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut next = Box::pin(store.begin_install(0));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut next).await.is_err(), "it waits for the flush");
    drop(flushing);
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(next);
    wait_for_cleanup(&*engine).await;
}

#[tokio::test]
async fn crash_at_any_ingestion_of_an_install_leaves_the_old_or_the_new_state() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let applied = harness.store().applied();
    let mut old = Harness::new(Backend::memory(), small(4_000)).await;
    old.append("a", 5).await;
    let older = frames(&old.store().checkpoint().await.expect("is created")).await;
    let mut outcomes = Vec::new();
    for ingestions in 0..6 {
        let disk = MemoryDisk::new();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(disk.clone()));
        let store = open(&engine, &small(4_000), None).await.expect("opens");
        store.switch(install(&store, &older).await.expect("is complete")).await.expect("switches");
        disk.crash_after(ingestions);
        let is_done = match install(&store, &all_frames).await {
            Ok(complete) => store.switch(complete).await.is_ok(),
            Err(_) => false,
        };
        assert_eq!(store.failed().borrow().is_none(), is_done, "an engine failure stops the store");
        disk.restart();
        // The current generation is unknown until the next start.
        assert!(is_done || store.begin_install(0).await.is_err(), "a failed store drops nothing");
        let store = open(&engine, &small(4_000), None).await.expect("opens");
        let is_new = store.applied() == applied;
        check(&store, if is_new { &harness.model } else { &old.model }).await;
        assert!(!is_done || is_new, "an acknowledged switch is durable");
        assert_eq!(engine.keyspaces().expect("lists").len(), 2);
        outcomes.push(is_new);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[tokio::test]
async fn store_applies_entries_after_an_installed_checkpoint() {
    let mut harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let (_engine, store) = empty_store().await;
    let mut subscription = store.subscribe(&id("a")).await.expect("subscribes");
    let complete = install(&store, &all_frames).await.expect("is complete");
    store.switch(complete).await.expect("switches");
    assert!(subscription.wait_above(SequenceNumber(39)).await, "subscribers are notified of the installed events");
    assert!(store.opened_bytes() >= store.statistics().await.disk_bytes, "the store can only have shrunk since");

    let from = harness.applied_index();
    for number in 41..=60 {
        harness.apply(vec![write("a", &[event(number, &["red"])]), delete("b", 40, true)]).await;
    }
    for applied in harness.log.iter().filter(|applied| applied.entry.index > from) {
        let replies = store.apply(applied.entry, Some(&applied.batch), None).await.expect("applies");
        assert_eq!(replies, applied.replies);
    }
    assert_eq!(store.state_hash(), harness.store().state_hash());
    check(&store, &harness.model).await;
    store.flush().await.expect("flushes");
    check(&store, &harness.model).await;
}

/// This is how a divergent replica is repaired, without the divergence being detected.
#[tokio::test]
async fn install_invalidates_read_caches_of_a_divergent_store() {
    let mut divergent = Harness::new(Backend::memory(), small(usize::MAX)).await;
    for name in ["x", "y", "z"] {
        divergent.append(name, 1).await;
    }
    divergent.flush().await;
    divergent.check().await;
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let store = divergent.store();
    store.switch(install(store, &all_frames).await.expect("is complete")).await.expect("switches");
    check(store, &harness.model).await;
}

#[tokio::test]
async fn install_lowers_the_newest_position_and_sequence_numbers_of_a_divergent_store() {
    let (mut divergent, mut harness) =
        (Harness::new(Backend::memory(), small(4_000)).await, Harness::new(Backend::memory(), small(4_000)).await);
    divergent.write("a", &Vec::from_iter((1..=10).map(|number| event(number, &[])))).await;
    for _ in 0..3 {
        harness.append("a", 1).await;
    }
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let store = divergent.store();
    let subscription = store.subscribe(&id("a")).await.expect("subscribes");
    store.switch(install(store, &all_frames).await.expect("is complete")).await.expect("switches");
    assert_eq!((subscription.highest(), *store.newest_position().borrow()), (SequenceNumber(3), Position(3)));
}

/// A checkpoint in format version 1.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/checkpoint-v1.txt");

#[tokio::test]
async fn version_1_fixture_installs_and_matches_the_current_encoding() {
    let harness = populated(Backend::memory(), small(10_000_000)).await;
    let made = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let made: Vec<Vec<Bytes>> = made.into_iter().map(|frame| vec![frame]).collect();
    let kept = crate::store::tests::fixture::compare(FIXTURE, &made);
    let kept: Vec<Bytes> = kept.into_iter().flatten().collect();
    let (_engine, store) = empty_store().await;
    let complete = install(&store, &kept).await.expect("is complete");
    store.switch(complete).await.expect("switches");
    check(&store, &harness.model).await;
}

#[tokio::test]
async fn digest_ignores_flushes_gc_and_installs_but_detects_a_new_event() {
    let mut reference = populated(Backend::memory(), small(usize::MAX)).await;
    // Replicas that have already flushed these rows delete them from the engine.
    reference.apply(vec![delete("a", 20, true), delete("b", 40, true)]).await;
    let digest = reference.store().digest().await.expect("hashes");
    assert_eq!(digest.0.map(|entry| entry.index), Some(reference.applied_index()));
    for memtable_bytes_max in [1_000, 4_000, 20_000] {
        let mut harness = populated(Backend::memory(), small(memtable_bytes_max)).await;
        harness.flush().await;
        harness.apply(vec![delete("a", 20, true), delete("b", 40, true)]).await;
        assert_eq!(harness.store().digest().await.expect("hashes"), digest, "flushed every {memtable_bytes_max} bytes");
        harness.reclaimed().await;
        harness.collapse_positions();
        assert_eq!(harness.store().digest().await.expect("hashes"), digest, "after GC");
        let (_engine, store) = empty_store().await;
        let checkpoint = harness.store().checkpoint().await.expect("is created");
        let complete = install(&store, &frames(&checkpoint).await).await.expect("is complete");
        store.switch(complete).await.expect("switches");
        assert_eq!(store.digest().await.expect("hashes"), digest, "installed");
        harness.append("a", 1).await;
        assert_ne!(harness.store().digest().await.expect("hashes").1, digest.1, "after one more event");
    }
}

#[tokio::test]
async fn digest_covers_the_positions_of_a_write_that_straddles_a_deletion() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
    harness.write("a", &[event(1, &[]), event(2, &[])]).await;
    harness.apply(vec![delete("a", 1, true)]).await;
    let digest = harness.store().digest().await.expect("hashes");
    let keyspace = harness.store().inner.keyspace();
    let key = position::key(Position(2));
    let value = keyspace.get(&key).expect("reads").expect("was flushed");
    let writes = position::decode(&key, &value).expect("was encoded");
    let (key, value) = position::encode(&[writes[0].removed()]);
    keyspace.ingest(&mut std::iter::once((key, Some(value)))).expect("ingests");
    assert_ne!(harness.store().digest().await.expect("hashes"), digest);
}

#[tokio::test]
async fn checkpoint_of_a_store_that_lost_a_row_is_rejected() {
    let cases = [
        (Family::Chunk, 1, "a write of journal 1 is missing"),
        (Family::Position, 0, "its positions have a gap"),
        (Family::Position, 1, "its positions have a gap"),
        (Family::Position, 2, "its positions end early"),
    ];
    for (family, which, why) in cases {
        let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
        for _ in 0..3 {
            harness.append("a", 5).await;
            harness.flush().await;
        }
        harness.lose_row(family, which);
        let sent = frames(&harness.store().checkpoint().await.expect("is created")).await;
        let (_engine, store) = empty_store().await;
        let refusal = install(&store, &sent).await.err().map(|error| error.to_string());
        assert!(refusal.as_ref().is_some_and(|refusal| refusal.contains(why)), "{family:?} {which}: {refusal:?}");
    }
}

#[tokio::test]
async fn removal_does_not_explain_a_gap_that_extends_beyond_it() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
    for _ in 0..3 {
        harness.append("a", 5).await;
        harness.flush().await;
    }
    harness.lose_row(Family::Chunk, 1);
    harness.apply(vec![delete("a", 3, true)]).await;
    let sent = frames(&harness.store().checkpoint().await.expect("is created")).await;
    assert!(is_refused(install(&empty_store().await.1, &sent).await));
}

#[tokio::test]
async fn checkpoint_is_valid_after_deleting_unflushed_writes() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
    harness.append("a", 40).await;
    harness.flush().await;
    harness.append("a", 5).await;
    harness.apply(vec![delete("a", 43, true)]).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let (_engine, store) = empty_store().await;
    let complete = install(&store, &all_frames).await.expect("only deleted writes are missing");
    store.switch(complete).await.expect("switches");
    check(&store, &harness.model).await;
}

#[tokio::test]
async fn pending_removal_in_a_checkpoint_trims_the_installed_chunk() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
    harness.append("a", 1).await;
    harness.flush().await;
    harness.append("a", 1).await;
    harness.apply(vec![delete("a", 1, true)]).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let receiver = Harness::new(Backend::memory(), small(1 << 20)).await;
    let store = receiver.store();
    store.switch(install(store, &all_frames).await.expect("is complete")).await.expect("switches");
    receiver.reclaimed().await;
    assert_eq!(receiver.chunk_beginnings(), [2]);
}

#[tokio::test]
async fn disk_filling_up_during_an_install_does_not_fail_the_store() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let disk = MemoryDisk::new();
    // The two space checks that pass: at the start, and before the only run.
    disk.fill_up_after(2);
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(disk.clone()));
    let store = open(&engine, &small(4_000), None).await.expect("opens");
    disk.crash_after(0);
    let refused = install(&store, &all_frames).await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoSpace { .. })), "{refused:?}");
    assert_eq!(*store.failed().borrow(), None);
}

#[tokio::test]
async fn install_without_enough_space_is_rejected_and_does_not_fail_the_store() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let engine: Arc<dyn Engine> = Arc::new(engine.with_free_bytes(|_| Ok(100 << 20)));
    let store = open(&engine, &small(4_000), None).await.expect("opens");
    let refused = store.begin_install(50 << 20).await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoSpace { free_bytes, .. }) if free_bytes == 100 << 20), "{refused:?}");
    drop(store.begin_install(30 << 20).await.expect("30 MiB fit"));
    assert_eq!(*store.failed().borrow(), None);
}

#[tokio::test]
async fn install_that_runs_out_of_space_is_cleaned_up() {
    let harness = populated(Backend::memory(), small(4_000)).await;
    let all_frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let dir = tempfile::tempdir().expect("a directory");
    let free = Arc::new(AtomicU64::new(u64::MAX));
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let engine: Arc<dyn Engine> = Arc::new(engine.with_free_bytes({
        let free = Arc::clone(&free);
        move |_| Ok(free.load(Ordering::Relaxed))
    }));
    let store = open(&engine, &small(4_000), None).await.expect("opens");
    let mut install = store.begin_install(0).await.expect("begins");
    for frame in all_frames {
        install.write(frame).await.expect("is the next frame");
    }
    free.store(store.inner.settings.install_free_bytes_min, Ordering::Relaxed);
    let refused = install.finish().await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoSpace { .. })), "{refused:?}");
    wait_for_cleanup(&*engine).await;
    assert_eq!(*store.failed().borrow(), None);
}
