//! Checkpoints: from one node to another, whole or not at all.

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
use crate::store::tests::world::{Place, SHARD, World, check, delete, event, furnished, id, open, small, write, writer};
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

pub(crate) async fn install(tables: &ShardStore, frames: &[Bytes]) -> Result<CompleteCheckpoint, CheckpointError> {
    let mut install = tables.begin_install(0).await?;
    for frame in frames {
        install.write(frame.clone()).await?;
    }
    install.finish().await
}

fn is_refused<T>(outcome: Result<T, CheckpointError>) -> bool {
    matches!(outcome, Err(CheckpointError::Refused { .. }))
}

pub(super) async fn empty_tables() -> (Arc<dyn Engine>, ShardStore) {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let tables = open(&engine, &small(4_000), None).await.expect("opens");
    (engine, tables)
}

#[tokio::test]
async fn an_installed_checkpoint_is_the_source() {
    for place in [Place::memory(), Place::fjall()] {
        let world = furnished(place, small(4_000)).await;
        let change = MembershipChange { membership: Bytes::from_static(b"three"), seen_nodes: Bytes::from_static(b"four") };
        let entry = EntryId { term: 2, leader: 3, index: world.applied_index() + 1 };
        world.tables().apply(entry, None, Some(change)).await.expect("applies");
        world.durable.send_replace(Some(entry.index));
        let checkpoint = world.tables().checkpoint().await.expect("is made");
        assert_eq!(checkpoint.applied(), Some(entry));

        let (engine, mut tables) = empty_tables().await;
        let complete = install(&tables, &frames(&checkpoint).await).await.expect("is whole");
        assert_eq!(tables.applied(), None, "not current before the switch");
        assert_eq!(tables.switch(complete).await.expect("switches"), Some(entry));
        for _ in 0..2 {
            assert_eq!(tables.state_hash(), world.tables().state_hash());
            assert_eq!((tables.applied(), tables.flushed()), (Some(entry), Some(entry)));
            assert_eq!(tables.membership(), world.tables().membership());
            assert_eq!(
                tables.membership().map(|found| (found.entry, found.bytes)),
                Some((Some(entry), Bytes::from_static(b"three")))
            );
            assert_eq!(tables.seen_nodes(), Bytes::from_static(b"four"));
            check(&tables, &world.model).await;
            tables = open(&engine, &small(4_000), None).await.expect("opens");
        }
    }
}

#[tokio::test]
async fn a_frame_that_is_changed_missing_repeated_or_out_of_order_is_refused() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    assert!(whole.len() >= 2);
    let (_engine, tables) = empty_tables().await;
    let first = &whole[0];
    // Every bit of head and tail, and some of each part between.
    let positions = (0..first.len()).filter(|at| *at < 64 || *at + 16 > first.len() || at % 97 == 0);
    for (at, bit) in positions.flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut changed = first.to_vec();
        changed[at] ^= 1 << bit;
        let mut damaged = whole.clone();
        damaged[0] = changed.into();
        assert!(is_refused(install(&tables, &damaged).await), "bit {bit} of byte {at}");
    }
    for length in [0, 1, 17, 25, first.len() - 1] {
        let mut cut = whole.clone();
        cut[0] = first.slice(..length);
        assert!(is_refused(install(&tables, &cut).await), "cut at {length}");
    }
    for missing in 0..whole.len() {
        let mut frames = whole.clone();
        frames.remove(missing);
        assert!(is_refused(install(&tables, &frames).await), "without frame {missing}");
        let mut frames = whole.clone();
        frames.insert(missing, whole[missing].clone());
        assert!(is_refused(install(&tables, &frames).await), "twice frame {missing}");
    }
    assert!(is_refused(install(&tables, &[]).await));
    let complete = install(&tables, &whole).await.expect("unharmed by what was refused");
    tables.switch(complete).await.expect("switches");
    check(&tables, &world.model).await;
}

#[tokio::test]
async fn frames_are_bounded_where_records_take_many_times_as_much_as_their_rows() {
    let mut world = World::new(Place::memory(), small(usize::MAX)).await;
    let empty = |number| AtomicWrite::new(&[Event { sequence_number: SequenceNumber(number), ..Event::default() }]);
    for entry in 0..20 {
        let written = Write {
            persistence_id: id("a"),
            writer: writer(&"w".repeat(WRITER_ID_BYTES_MAX)),
            epoch: None,
            after: None,
            atomic_writes: (1..=1_000).map(|number| empty(entry * 1_000 + number).expect("valid")).collect(),
        };
        world.apply(vec![Command::Write(written)]).await;
    }
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let sizes: Vec<usize> = whole.iter().map(Bytes::len).collect();
    assert!(sizes.iter().sum::<usize>() > 3 * FRAME_BYTES_TARGET / 2, "one frame would be too large: {sizes:?}");
    assert!(sizes.iter().all(|size| *size < 5 * FRAME_BYTES_TARGET / 4), "{sizes:?}");
    let (_engine, tables) = empty_tables().await;
    let complete = install(&tables, &whole).await.expect("nothing is missing between frames");
    tables.switch(complete).await.expect("switches");
    assert_eq!(tables.digest().await.expect("is made"), world.tables().digest().await.expect("is made"));
}

#[tokio::test]
async fn frames_of_two_checkpoints_do_not_mix() {
    let mut world = World::new(Place::memory(), small(usize::MAX)).await;
    // More than one frame of records.
    let large = |number| {
        let mut event = event(number, &[]);
        event.payload.bytes = vec![7; 600_000].into();
        event
    };
    for number in 1..=4 {
        world.write("a", &[large(number)]).await;
    }
    let one = frames(&world.tables().checkpoint().await.expect("is made")).await;
    world.write("a", &[large(5)]).await;
    let other = frames(&world.tables().checkpoint().await.expect("is made")).await;
    assert!(one.len() >= 3 && other.len() >= 3, "{} and {}", one.len(), other.len());
    let (_engine, tables) = empty_tables().await;
    let mixed: Vec<Bytes> = one[..1].iter().chain(&other[1..]).cloned().collect();
    let refusal = install(&tables, &mixed).await.err().expect("is refused");
    assert!(matches!(&refusal, CheckpointError::Refused { reason } if reason.contains("of another checkpoint")), "{refusal}");
}

#[tokio::test]
async fn a_checkpoint_of_another_shard_or_an_older_one_is_refused() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let foreign =
        ShardStore::open(engine, ShardId(SHARD.0 + 1), Arc::new(InlineBlocking), None, small(4_000)).await.expect("opens");
    assert!(is_refused(install(&foreign, &whole).await));

    let complete = install(world.tables(), &whole).await.expect("is whole");
    assert!(is_refused(world.tables().switch(complete).await), "the source itself is as new");
    world.check().await;
}

#[tokio::test]
async fn one_installation_at_a_time_and_an_abandoned_one_leaves_nothing() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let (engine, tables) = empty_tables().await;
    let mut first = tables.begin_install(0).await.expect("begins");
    first.write(whole[0].clone()).await.expect("is the first frame");
    let second = tables.begin_install(0).await;
    assert!(matches!(second, Err(CheckpointError::Tables(StoreError::TooMany { .. }))));
    assert_eq!(engine.tables().expect("lists").len(), 3, "pointers, current and next");
    drop(first);
    only_the_current_generation(&*engine).await;
    let complete = install(&tables, &whole).await.expect("is whole");
    drop(complete);
    only_the_current_generation(&*engine).await;
    assert_eq!(tables.applied(), None);
}

/// Waits until the engine has no other tables than the current generation and the pointer to it.
async fn only_the_current_generation(engine: &dyn Engine) {
    let dropped = async {
        while engine.tables().expect("lists").len() > 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), dropped).await.expect("the other one is dropped");
}

#[tokio::test(start_paused = true)]
async fn an_installation_that_is_given_up_leaves_nothing_where_somebody_waits_for_its_end() {
    let (engine, tables) = empty_tables().await;
    let install = tables.begin_install(0).await.expect("begins");
    let mut ended = std::pin::pin!(tables.install_ended());
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut ended).await.is_err(), "it goes on");
    drop(install);
    // The flusher looks first.
    tokio::time::sleep(Duration::from_secs(1)).await;
    ended.await;
    only_the_current_generation(&*engine).await;
}

#[tokio::test(start_paused = true)]
async fn an_installation_that_is_given_up_leaves_nothing_where_the_next_one_is_given_up_before_it_begins() {
    let (engine, tables) = empty_tables().await;
    let install = tables.begin_install(0).await.expect("begins");
    let flushing = tables.inner.flush_turn().await;
    drop(install);
    // The flusher is first in the queue for its turn.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut next = Box::pin(tables.begin_install(0));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut next).await.is_err(), "it waits for the flush");
    drop(flushing);
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(next);
    only_the_current_generation(&*engine).await;
}

#[tokio::test]
async fn a_crash_at_any_ingestion_of_an_installation_leaves_the_old_state_or_the_new_one() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let applied = world.tables().applied();
    let mut old = World::new(Place::memory(), small(4_000)).await;
    old.append("a", 5).await;
    let older = frames(&old.tables().checkpoint().await.expect("is made")).await;
    let mut outcomes = Vec::new();
    for ingestions in 0..6 {
        let disk = MemoryDisk::new();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(disk.clone()));
        let tables = open(&engine, &small(4_000), None).await.expect("opens");
        tables.switch(install(&tables, &older).await.expect("is whole")).await.expect("switches");
        disk.crash_after(ingestions);
        let is_done = match install(&tables, &whole).await {
            Ok(complete) => tables.switch(complete).await.is_ok(),
            Err(_) => false,
        };
        assert_eq!(tables.failed().borrow().is_none(), is_done, "an engine that fails stops the tables");
        disk.restart();
        // Which generation is current only the next start knows.
        assert!(is_done || tables.begin_install(0).await.is_err(), "tables that have stopped drop nothing");
        let tables = open(&engine, &small(4_000), None).await.expect("opens");
        let is_new = tables.applied() == applied;
        check(&tables, if is_new { &world.model } else { &old.model }).await;
        assert!(!is_done || is_new, "a switch that was answered stays");
        assert_eq!(engine.tables().expect("lists").len(), 2);
        outcomes.push(is_new);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[tokio::test]
async fn tables_go_on_from_an_installed_checkpoint() {
    let mut world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let (_engine, tables) = empty_tables().await;
    let mut subscription = tables.subscribe(&id("a")).await.expect("subscribes");
    let complete = install(&tables, &whole).await.expect("is whole");
    tables.switch(complete).await.expect("switches");
    assert!(subscription.wait_above(SequenceNumber(39)).await, "followers hear of what it brought");
    assert!(tables.opened_bytes() >= tables.statistics().await.disk_bytes, "they may have shrunk since");

    let from = world.applied_index();
    for number in 41..=60 {
        world.apply(vec![write("a", &[event(number, &["red"])]), delete("b", 40, true)]).await;
    }
    for applied in world.log.iter().filter(|applied| applied.entry.index > from) {
        let replies = tables.apply(applied.entry, Some(&applied.batch), None).await.expect("applies");
        assert_eq!(replies, applied.replies);
    }
    assert_eq!(tables.state_hash(), world.tables().state_hash());
    check(&tables, &world.model).await;
    tables.flush().await.expect("flushes");
    check(&tables, &world.model).await;
}

/// As a replica that differs is mended, unnoticed.
#[tokio::test]
async fn what_readers_have_found_in_tables_of_another_history_goes_with_them() {
    let mut differing = World::new(Place::memory(), small(usize::MAX)).await;
    for name in ["x", "y", "z"] {
        differing.append(name, 1).await;
    }
    differing.flush().await;
    differing.check().await;
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let tables = differing.tables();
    tables.switch(install(tables, &whole).await.expect("is whole")).await.expect("switches");
    check(tables, &world.model).await;
}

#[tokio::test]
async fn the_newest_position_and_numbers_are_those_of_a_checkpoint_also_where_another_history_had_more() {
    let (mut differing, mut world) =
        (World::new(Place::memory(), small(4_000)).await, World::new(Place::memory(), small(4_000)).await);
    differing.write("a", &Vec::from_iter((1..=10).map(|number| event(number, &[])))).await;
    for _ in 0..3 {
        world.append("a", 1).await;
    }
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let tables = differing.tables();
    let subscription = tables.subscribe(&id("a")).await.expect("subscribes");
    tables.switch(install(tables, &whole).await.expect("is whole")).await.expect("switches");
    assert_eq!((subscription.highest(), *tables.newest_position().borrow()), (SequenceNumber(3), Position(3)));
}

/// The bytes of a checkpoint as the first version of the format made them.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/checkpoint-v1.txt");

#[tokio::test]
async fn a_checkpoint_of_version_1_is_installed_and_is_what_is_made_today() {
    let world = furnished(Place::memory(), small(10_000_000)).await;
    let made = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let made: Vec<Vec<Bytes>> = made.into_iter().map(|frame| vec![frame]).collect();
    let kept = crate::store::tests::fixture::compare(FIXTURE, &made);
    let kept: Vec<Bytes> = kept.into_iter().flatten().collect();
    let (_engine, tables) = empty_tables().await;
    let complete = install(&tables, &kept).await.expect("is whole");
    tables.switch(complete).await.expect("switches");
    check(&tables, &world.model).await;
}

#[tokio::test]
async fn a_digest_is_the_same_whatever_a_replica_flushed_removed_or_installed_and_tells_every_difference() {
    let mut reference = furnished(Place::memory(), small(usize::MAX)).await;
    // Rows that were flushed are removed after this, where they were flushed.
    reference.apply(vec![delete("a", 20, true), delete("b", 40, true)]).await;
    let digest = reference.tables().digest().await.expect("is made");
    assert_eq!(digest.0.map(|entry| entry.index), Some(reference.applied_index()));
    for memtable_bytes_max in [1_000, 4_000, 20_000] {
        let mut world = furnished(Place::memory(), small(memtable_bytes_max)).await;
        world.flush().await;
        world.apply(vec![delete("a", 20, true), delete("b", 40, true)]).await;
        assert_eq!(world.tables().digest().await.expect("is made"), digest, "flushed every {memtable_bytes_max} bytes");
        world.reclaimed().await;
        world.join_positions();
        assert_eq!(world.tables().digest().await.expect("is made"), digest, "after space was given back");
        let (_engine, tables) = empty_tables().await;
        let checkpoint = world.tables().checkpoint().await.expect("is made");
        let complete = install(&tables, &frames(&checkpoint).await).await.expect("is whole");
        tables.switch(complete).await.expect("switches");
        assert_eq!(tables.digest().await.expect("is made"), digest, "installed");
        world.append("a", 1).await;
        assert_ne!(world.tables().digest().await.expect("is made").1, digest.1, "one event more");
    }
}

#[tokio::test]
async fn a_digest_tells_whether_the_positions_of_a_write_are_listed_that_reaches_beyond_a_deletion() {
    let mut world = World::new(Place::memory(), small(1 << 20)).await;
    world.write("a", &[event(1, &[]), event(2, &[])]).await;
    world.apply(vec![delete("a", 1, true)]).await;
    let digest = world.tables().digest().await.expect("is made");
    let table = world.tables().inner.table();
    let key = position::key(Position(2));
    let value = table.get(&key).expect("reads").expect("was flushed");
    let writes = position::decode(&key, &value).expect("was encoded");
    let (key, value) = position::encode(&[writes[0].removed()]);
    table.ingest(&mut std::iter::once((key, Some(value)))).expect("ingests");
    assert_ne!(world.tables().digest().await.expect("is made"), digest);
}

#[tokio::test]
async fn a_checkpoint_of_tables_that_have_lost_a_row_is_refused() {
    let cases = [
        (Family::Chunk, 1, "a write of journal 1 is missing"),
        (Family::Position, 0, "its positions have a hole"),
        (Family::Position, 1, "its positions have a hole"),
        (Family::Position, 2, "its positions end early"),
    ];
    for (family, which, why) in cases {
        let mut world = World::new(Place::memory(), small(1 << 20)).await;
        for _ in 0..3 {
            world.append("a", 5).await;
            world.flush().await;
        }
        world.take_away(family, which);
        let sent = frames(&world.tables().checkpoint().await.expect("is made")).await;
        let (_engine, tables) = empty_tables().await;
        let refusal = install(&tables, &sent).await.err().map(|error| error.to_string());
        assert!(refusal.as_ref().is_some_and(|refusal| refusal.contains(why)), "{family:?} {which}: {refusal:?}");
    }
}

#[tokio::test]
async fn a_removal_does_not_explain_a_hole_that_reaches_beyond_it() {
    let mut world = World::new(Place::memory(), small(1 << 20)).await;
    for _ in 0..3 {
        world.append("a", 5).await;
        world.flush().await;
    }
    world.take_away(Family::Chunk, 1);
    world.apply(vec![delete("a", 3, true)]).await;
    let sent = frames(&world.tables().checkpoint().await.expect("is made")).await;
    assert!(is_refused(install(&empty_tables().await.1, &sent).await));
}

#[tokio::test]
async fn a_checkpoint_is_whole_although_a_deletion_took_writes_that_were_never_flushed() {
    let mut world = World::new(Place::memory(), small(1 << 20)).await;
    world.append("a", 40).await;
    world.flush().await;
    world.append("a", 5).await;
    world.apply(vec![delete("a", 43, true)]).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let (_engine, tables) = empty_tables().await;
    let complete = install(&tables, &whole).await.expect("nothing is missing that is not removed");
    tables.switch(complete).await.expect("switches");
    check(&tables, &world.model).await;
}

#[tokio::test]
async fn a_removal_that_a_checkpoint_brings_unfinished_takes_its_writes_out_of_the_chunk_that_they_came_into() {
    let mut world = World::new(Place::memory(), small(1 << 20)).await;
    world.append("a", 1).await;
    world.flush().await;
    world.append("a", 1).await;
    world.apply(vec![delete("a", 1, true)]).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let receiver = World::new(Place::memory(), small(1 << 20)).await;
    let tables = receiver.tables();
    tables.switch(install(tables, &whole).await.expect("it is whole")).await.expect("switches");
    receiver.reclaimed().await;
    assert_eq!(receiver.chunk_beginnings(), [2]);
}

#[tokio::test]
async fn a_checkpoint_under_which_the_disk_fills_up_is_refused_and_stops_nothing() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let disk = MemoryDisk::new();
    // At the beginning, and before the only run.
    disk.fill_up_after(2);
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(disk.clone()));
    let tables = open(&engine, &small(4_000), None).await.expect("opens");
    disk.crash_after(0);
    let refused = install(&tables, &whole).await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoRoom { .. })), "{refused:?}");
    assert_eq!(*tables.failed().borrow(), None);
}

#[tokio::test]
async fn a_checkpoint_for_which_the_disk_has_no_room_is_refused_and_the_tables_go_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let engine: Arc<dyn Engine> = Arc::new(engine.with_free_bytes(|_| Ok(100 << 20)));
    let tables = open(&engine, &small(4_000), None).await.expect("opens");
    let refused = tables.begin_install(50 << 20).await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoRoom { free_bytes, .. }) if free_bytes == 100 << 20), "{refused:?}");
    drop(tables.begin_install(30 << 20).await.expect("that fits"));
    assert_eq!(*tables.failed().borrow(), None);
}

#[tokio::test]
async fn a_checkpoint_that_turns_out_not_to_fit_leaves_nothing_on_the_disk() {
    let world = furnished(Place::memory(), small(4_000)).await;
    let whole = frames(&world.tables().checkpoint().await.expect("is made")).await;
    let dir = tempfile::tempdir().expect("a directory");
    let free = Arc::new(AtomicU64::new(u64::MAX));
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let engine: Arc<dyn Engine> = Arc::new(engine.with_free_bytes({
        let free = Arc::clone(&free);
        move |_| Ok(free.load(Ordering::Relaxed))
    }));
    let tables = open(&engine, &small(4_000), None).await.expect("opens");
    let mut install = tables.begin_install(0).await.expect("begins");
    for frame in whole {
        install.write(frame).await.expect("is the next frame");
    }
    free.store(tables.inner.settings.install_free_bytes_min, Ordering::Relaxed);
    let refused = install.finish().await.map(drop);
    assert!(matches!(refused, Err(CheckpointError::NoRoom { .. })), "{refused:?}");
    only_the_current_generation(&*engine).await;
    assert_eq!(*tables.failed().borrow(), None);
}
