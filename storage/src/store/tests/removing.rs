//! Deletions: what is hidden, what is gone, and when its space is given back.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{Command, Position, Refusal, Reply, SaveId, SequenceNumber, SnapshotChunk, SnapshotData, WithdrawUpload};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::reading::is_damaged;
use super::world::{Place, World, delete, event, id, save, small, write};
use crate::engine::{Compaction, Scan};
use crate::keys::{Family, position};
use crate::memory_engine::MemoryDisk;
use crate::store::flush::RUNS_MAX;
use crate::store::gc::positions::{Joining, REMOVED_FOR_STEP};
use crate::store::gc::scheduler::COMPACTED_BYTES_FOR_EACH_REMOVED_MAX;
use crate::store::{PositionsRead, StoreSettings};

pub(super) fn rows(world: &World, family: Family) -> usize {
    let table = world.tables().inner.table();
    table.scan_keys(Scan::ascending(&family.start(), &family.end(), usize::MAX, usize::MAX)).expect("scans").len()
}

#[tokio::test]
async fn a_logical_deletion_hides_and_a_permanent_one_removes() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for _ in 0..10 {
        world.append("a", 10).await;
        world.append("b", 10).await;
        world.flush().await;
    }
    let full = rows(&world, Family::Chunk);
    world.apply(vec![delete("a", 100, false)]).await;
    world.flush().await;
    world.check().await;
    assert_eq!(rows(&world, Family::Chunk), full, "hidden events are still there");
    world.apply(vec![delete("a", 95, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    assert_eq!(rows(&world, Family::Chunk), full - 9, "the chunk that reaches beyond the removal stays whole");
    assert_eq!(rows(&world, Family::Removal), 0);
    world.check().await;
    world.restart().await;
    world.check().await;
}

#[tokio::test]
async fn events_removed_before_their_flush_are_never_written() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for number in 1..=50 {
        world.write("a", &[event(number, &["red"])]).await;
    }
    world.apply(vec![delete("a", 49, true)]).await;
    world.flush().await;
    assert_eq!((rows(&world, Family::Chunk), rows(&world, Family::Tag), rows(&world, Family::Removal)), (1, 1, 0));
    world.check().await;
}

#[tokio::test]
async fn tags_go_with_their_events() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for number in 1..=30 {
        world.write("a", &[event(number, if number % 3 == 0 { &["red", "blue"] } else { &[] })]).await;
        world.flush().await;
    }
    assert_eq!(rows(&world, Family::Tag), 20);
    world.apply(vec![delete("a", 29, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    assert_eq!((rows(&world, Family::Chunk), rows(&world, Family::Tag)), (1, 2));
    world.check().await;
}

#[tokio::test]
async fn positions_of_removed_neighbours_are_one_stretch_and_readers_go_on_behind_it() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for number in 1..=20 {
        world.write("a", &[event(2 * number - 1, &[]), event(2 * number, &[])]).await;
        world.flush().await;
    }
    world.write("b", &[event(1, &[]), event(2, &[])]).await;
    // The deletion ends between these two.
    world.write("a", &[event(41, &[]), event(45, &["red"])]).await;
    for (name, to, shown, next) in [("a", 43, 1, 42), ("a", 45, 1, 42), ("b", 2, 0, 45)] {
        world.apply(vec![delete(name, to, true)]).await;
        world.flush().await;
        world.reclaimed().await;
        world.join_positions();
        assert_eq!(rows(&world, Family::Position), 1);
        world.check().await;
        // From the middle of the stretch.
        let read = PositionsRead { from: Position(20), events_max: 1, ..PositionsRead::ALL };
        let page = world.tables().read_positions(read).await.expect("reads");
        assert_eq!((page.events.len(), page.next), (shown, Position(next)));
    }
    world.append("a", 1).await;
    world.check().await;
    world.restart().await;
    world.check().await;
}

#[tokio::test]
async fn a_step_through_positions_looks_up_a_bounded_number_of_journals_and_joins_what_they_wrote() {
    let mut world = World::new(Place::memory(), small(1 << 24)).await;
    let names: Vec<String> = (0..1_100).map(|journal| format!("j{journal}")).collect();
    for names in names.chunks(550) {
        world.apply(names.iter().map(|name| write(name, &[event(1, &[])])).collect()).await;
        world.apply(names.iter().map(|name| delete(name, 1, true)).collect()).await;
    }
    world.flush().await;
    let mut joining = Joining::default();
    // The first four of five records, the last one, the end of the round, and what the two steps left.
    for left in [2, 2, 2, 1] {
        joining.step(&*world.tables().inner.table()).expect("joins");
        assert_eq!(rows(&world, Family::Position), left);
    }
    let page = world.tables().read_positions(PositionsRead::ALL).await.expect("reads");
    assert_eq!((page.events.len(), page.next, page.is_at_end), (0, Position(1_101), true));
}

#[tokio::test]
async fn the_chunks_of_a_journal_are_not_read_to_join_the_positions_of_its_single_events() {
    let disk = MemoryDisk::new();
    let mut world = World::new(Place::Memory(disk.clone()), small(1_000_000)).await;
    for number in 1..=9 {
        world.write("a", &[event(number, &[])]).await;
    }
    world.apply(vec![delete("a", 8, true)]).await;
    world.flush().await;
    let (table, reads) = (world.tables().inner.table(), disk.reads());
    Joining::default().step(&*table).expect("joins");
    assert_eq!(disk.reads() - reads, 3, "the records, the name and the head");
    assert_eq!(listed(&world), [(true, 8), (false, 1)]);
    world.check().await;
}

#[tokio::test]
async fn a_deletion_between_two_steps_through_positions_is_no_damage() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    let mut joining = Joining::default();
    world.write("a", &[event(1, &[])]).await;
    world.flush().await;
    world.write("a", &[event(2, &[]), event(3, &[])]).await;
    world.write("a", &[event(4, &[]), event(5, &[])]).await;
    world.apply(vec![delete("a", 3, true)]).await;
    world.flush().await;
    // The first step sees the record of the single event alone, as if it had been the last that it had time for.
    let table = world.tables().inner.table();
    let later = position::key(Position(5));
    let record = table.get(&later).expect("reads");
    table.ingest(&mut std::iter::once((later.clone(), None))).expect("removes");
    joining.step(&*table).expect("joins");
    table.ingest(&mut std::iter::once((later, record))).expect("puts it back");
    world.apply(vec![delete("a", 5, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    joining.step(&*table).expect("nothing is missing");
    assert_eq!(listed(&world), [(false, 1), (true, 4)]);
    world.check().await;
}

/// What the position records list: whether it is a stretch of removed events, and how many positions it has.
fn listed(world: &World) -> Vec<(bool, u32)> {
    let (start, end, mut writes) = (Family::Position.start(), Family::Position.end(), Vec::new());
    for (key, value) in world.tables().inner.table().scan(Scan::ascending(&start, &end, usize::MAX, usize::MAX)).expect("reads") {
        position::decode_behind(&mut writes, &key, &value).expect("decodes");
    }
    writes.iter().map(|write| (write.is_removed(), write.count)).collect()
}

#[tokio::test]
async fn a_round_through_positions_settles_what_was_owed_before_it_however_much_that_is() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    world.append("a", 1).await;
    world.flush().await;
    let mut joining = Joining::default();
    joining.add_removed(1 << 60, Position(u64::MAX));
    // The rest of a round, and a whole one: each has one record, and its end.
    for step in 0..4 {
        assert!(joining.is_due(), "step {step}");
        joining.step(&*world.tables().inner.table()).expect("joins");
    }
    assert!(!joining.is_due());
}

#[tokio::test]
async fn writes_that_a_round_has_passed_alive_are_met_again_though_more_comes_before_each_step() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    let mut joining = Joining::default();
    for number in 1..=4 {
        world.write("a", &[event(number, &[])]).await;
    }
    for next_position in 6..=8 {
        world.append("b", 1).await;
        world.flush().await;
        joining.add_removed(0, Position(next_position));
        joining.step(&*world.tables().inner.table()).expect("joins");
        world.apply(vec![delete("a", 4, true)]).await;
    }
    assert_eq!(listed(&world)[0], (true, 4));
}

#[tokio::test]
async fn positions_behind_damage_are_joined_and_it_is_told_once_a_round() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    world.write("a", &[event(1, &[]), event(2, &[])]).await;
    for _ in 0..2 {
        world.flush().await;
        world.append("a", 1).await;
        world.append("b", 4).await;
    }
    world.flush().await;
    world.apply(vec![delete("a", 1, true), delete("b", 8, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    world.take_away(Family::Chunk, 0);
    let mut joining = Joining::default();
    let mut step = || joining.step(&*world.tables().inner.table());
    assert!(is_damaged(step()), "a write that reaches beyond the deletion is missing");
    assert_eq!(step(), Ok(1), "what lies behind it");
    assert_eq!(step(), Ok(0), "the end of the round");
    assert!(is_damaged(step()));
}

const RECORDS: u64 = 7;
const RECORD_EVENTS: u64 = 2_500;
const _: () = assert!((RECORDS - 1) * RECORD_EVENTS < REMOVED_FOR_STEP && REMOVED_FOR_STEP < RECORDS * RECORD_EVENTS);

/// A world with so many position records that the removal of all their events, and of no fewer, pays for joining them.
async fn world_of_records(disk: MemoryDisk) -> World {
    let mut world = World::new(Place::Memory(disk), small(1 << 24)).await;
    for record in 0..RECORDS {
        let events: Vec<_> = (1..=RECORD_EVENTS).map(|number| event(record * RECORD_EVENTS + number, &[])).collect();
        world.write("a", &events).await;
        world.flush().await;
    }
    world
}

#[tokio::test]
async fn what_lists_the_positions_of_removed_events_goes_when_they_are_many() {
    let mut world = world_of_records(MemoryDisk::new()).await;
    for (removed, left) in [(RECORDS - 1, RECORDS as usize), (RECORDS, 1)] {
        world.apply(vec![delete("a", removed * RECORD_EVENTS, true)]).await;
        world.flush().await;
        world.reclaimed().await;
        let given_back = async {
            while rows(&world, Family::Position) > left {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(20), given_back).await.expect("they are joined");
        assert_eq!(rows(&world, Family::Position), left);
    }
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn on_a_disk_that_is_nearly_full_space_is_given_back_and_positions_are_joined_when_there_is_room() {
    let disk = MemoryDisk::new();
    let mut world = world_of_records(disk.clone()).await;
    world.tables().set_room_short(true);
    sleep(Duration::from_secs(3600)).await;
    let compactions = disk.compactions();
    world.apply(vec![delete("a", RECORDS * RECORD_EVENTS, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    sleep(Duration::from_secs(3600)).await;
    assert!(disk.compactions() > compactions);
    assert_eq!(rows(&world, Family::Position), RECORDS as usize);
    world.tables().set_room_short(false);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(rows(&world, Family::Position), 1);
}

#[tokio::test]
async fn removed_events_are_counted_whatever_numbers_they_have() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for name in ["a", "b", "c"] {
        world.write(name, &[event(SequenceNumber::MAX.0, &[])]).await;
        world.apply(vec![delete(name, SequenceNumber::MAX.0, true)]).await;
    }
    world.flush().await;
    assert!(!world.tables().inner.reclaim().joining.is_due(), "three events pay for no step");
}

#[tokio::test]
async fn a_permanent_deletion_gives_space_back_although_nothing_is_written_after_it() {
    let settings = StoreSettings { flush_removals_after: Duration::from_millis(20), ..small(1_000_000) };
    let mut world = World::new(Place::memory(), settings).await;
    world.append("a", 10).await;
    world.flush().await;
    world.apply(vec![delete("a", 10, true)]).await;
    let given_back = async {
        while rows(&world, Family::Chunk) > 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), given_back).await.expect("the deletion is flushed by itself");
    world.check().await;
}

#[tokio::test]
async fn a_removal_goes_on_after_a_restart() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    for _ in 0..40 {
        world.append("a", 1).await;
        world.flush().await;
    }
    let Place::Memory(disk) = &world.place else { unreachable!("it was made in memory") };
    let disk = disk.clone();
    // The flush and two of the steps behind it.
    disk.crash_after(3);
    world.apply(vec![delete("a", 40, true)]).await;
    let mut failed = world.tables().failed();
    world.tables().flush().await.expect("the flush itself is done");
    failed.wait_for(Option::is_some).await.expect("the tables are there");
    disk.restart();
    world.restart().await;
    world.reclaimed().await;
    assert_eq!((rows(&world, Family::Chunk), rows(&world, Family::Removal)), (0, 0));
    world.check().await;
}

#[tokio::test]
async fn chunks_go_with_their_snapshot_and_an_upload_may_begin_again() {
    for flushes in [false, true] {
        let mut world = World::new(Place::memory(), small(10_000_000)).await;
        let chunk = |index: u32| {
            let (persistence_id, bytes) = (id("a"), Bytes::from(vec![9; 10]));
            Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id: SaveId(Uuid::from_u128(1)), index, bytes })
        };
        world.append("a", 1).await;
        world.apply((0..200).map(chunk).collect()).await;
        if flushes {
            world.flush().await;
        }
        let withdraw = WithdrawUpload { persistence_id: id("a"), save_id: SaveId(Uuid::from_u128(1)) };
        world.apply([Command::WithdrawUpload(withdraw)].into_iter().chain((0..150).map(chunk)).collect()).await;
        let uploaded = SnapshotData::Uploaded { chunks: 150, bytes_total: 1_500 };
        world.apply(vec![save("a", 1, 1, 0, uploaded)]).await;
        world.check().await;
        world.flush().await;
        assert_eq!(rows(&world, Family::SnapshotChunk), 150);
        world.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::from_static(b"small")))]).await;
        world.check().await;
        world.flush().await;
        assert_eq!((rows(&world, Family::SnapshotChunk), rows(&world, Family::Snapshot)), (1, 1));
        world.check().await;
    }
}

/// A world with journals of one chunk each, in which time is free.
async fn world_of_chunks(journals: u64) -> (World, MemoryDisk) {
    let disk = MemoryDisk::new();
    let settings = StoreSettings {
        compact_after_rows_removed: 2,
        compact_idle: Duration::from_secs(1),
        reclaim_rows_max: 100,
        ..small(1 << 20)
    };
    let mut world = World::new(Place::Memory(disk.clone()), settings).await;
    for journal in 0..journals {
        world.append(&format!("j{journal}"), 1).await;
    }
    world.flush().await;
    (world, disk)
}

/// Removes the events of some journals, and waits for what follows from that by itself.
async fn remove_all(world: &mut World, journals: std::ops::Range<u64>) {
    world.apply(journals.map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    world.reclaimed().await;
    sleep(Duration::from_secs(3600)).await;
}

#[tokio::test(start_paused = true)]
async fn removed_events_stay_as_long_as_the_engine_has_many_runs_to_merge() {
    let (mut world, disk) = world_of_chunks(10).await;
    disk.set_runs(RUNS_MAX + 1);
    world.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    let ingestions = disk.ingestions();
    sleep(Duration::from_secs(60)).await;
    assert_eq!((rows(&world, Family::Chunk), disk.ingestions()), (10, ingestions), "each step would be one run more");
    world.append("j0", 1).await;
    world.flush().await;
    disk.set_runs(RUNS_MAX);
    world.reclaimed().await;
    assert_eq!(rows(&world, Family::Chunk), 1);
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn removed_events_that_stay_behind_a_merge_that_has_failed_keep_nobody_from_reading_the_rest() {
    let (mut world, disk) = world_of_chunks(10).await;
    disk.set_runs(RUNS_MAX + 1);
    world.apply(vec![delete("j0", 1, true)]).await;
    world.flush().await;
    disk.fail_a_merge();
    disk.set_runs(1);
    sleep(Duration::from_secs(60)).await;
    assert_eq!((rows(&world, Family::Chunk), world.tables().failed().borrow().clone()), (10, None));
    world.check().await;
    world.tables().look_after_merges().await;
    assert!(world.tables().failed().borrow().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_permanent_deletion_is_flushed_in_time_while_removed_events_wait_for_merges() {
    let disk = MemoryDisk::new();
    let settings = StoreSettings { flush_removals_after: Duration::from_secs(1), ..small(1 << 20) };
    let mut world = World::new(Place::Memory(disk.clone()), settings).await;
    for name in ["a", "b"] {
        world.append(name, 1).await;
    }
    world.flush().await;
    disk.set_runs(RUNS_MAX + 1);
    // The events of the first one wait when the second one comes.
    for name in ["a", "b"] {
        let ingestions = disk.ingestions();
        world.apply(vec![delete(name, 1, true)]).await;
        let flushed = async {
            while disk.ingestions() == ingestions {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(60), flushed).await.expect("it is flushed by itself");
    }
    assert_eq!(rows(&world, Family::Chunk), 2);
}

#[tokio::test(start_paused = true)]
async fn space_is_given_back_when_so_much_is_removed_that_it_is_worth_writing_what_stays() {
    let (mut world, disk) = world_of_chunks(1_000).await;
    let bytes = world.tables().statistics().await.disk_bytes;
    let enough = bytes / COMPACTED_BYTES_FOR_EACH_REMOVED_MAX + 1;
    assert!((10..100).contains(&enough), "{enough} of a thousand journals, for {bytes} bytes");
    remove_all(&mut world, 0..enough / 2).await;
    assert_eq!(disk.compactions(), 0, "more than the least number, but too few for {bytes} bytes");
    remove_all(&mut world, enough / 2..enough).await;
    assert_eq!(disk.compactions(), 1);
    remove_all(&mut world, enough..enough + 3).await;
    assert_eq!(disk.compactions(), 1, "counted from the last one on");
}

#[tokio::test(start_paused = true)]
async fn on_a_disk_that_is_nearly_full_whatever_was_removed_is_given_back() {
    let (mut world, disk) = world_of_chunks(100).await;
    remove_all(&mut world, 0..1).await;
    assert_eq!(disk.compactions(), 0, "one row of so many is not worth it");
    world.tables().set_room_short(true);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(disk.compactions(), 1, "what was removed before");
    remove_all(&mut world, 1..2).await;
    assert_eq!(disk.compactions(), 2);
    world.tables().set_room_short(false);
    remove_all(&mut world, 2..3).await;
    assert_eq!(disk.compactions(), 2);
}

/// Removes everything while the next eight compactions are left undone, and tells how long each, and the one that is done, was waited for.
async fn waits_for_compactions(outcome: &Compaction) -> Vec<Duration> {
    let (mut world, disk) = world_of_chunks(10).await;
    disk.leave_compactions(8, outcome);
    let began = Instant::now();
    world.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    let mut waits = Vec::new();
    for number in 1..=9 {
        let done = waits.iter().sum();
        let tried = async {
            while disk.compactions() < number {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(3600), tried).await.expect("it is tried again");
        waits.push(began.elapsed().saturating_sub(done));
    }
    sleep(Duration::from_secs(36_000)).await;
    assert_eq!(disk.compactions(), 9, "it is done");
    assert_eq!(*world.tables().failed().borrow(), None);
    world.check().await;
    waits
}

#[tokio::test(start_paused = true)]
async fn a_compaction_without_room_is_tried_again_later_and_later_and_stops_nothing() {
    let waits = waits_for_compactions(&Compaction::Postponed { reason: "there is no room".to_owned() }).await;
    assert!(waits.is_sorted(), "{waits:?}");
    assert!(waits[8] >= Duration::from_secs(128), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_gets_nearly_full_ends_the_long_rest_of_a_compaction() {
    let (mut world, disk) = world_of_chunks(10).await;
    disk.leave_compactions(12, &Compaction::Postponed { reason: "there is no room".to_owned() });
    world.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    sleep(Duration::from_secs(1200)).await;
    assert_eq!(disk.compactions(), 11, "the next one is a quarter of an hour away");
    world.tables().set_room_short(true);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(disk.compactions(), 13, "one more in vain, and one that is done");
}

#[tokio::test(start_paused = true)]
async fn a_compaction_whose_turn_has_not_come_is_tried_again_soon() {
    let waits = waits_for_compactions(&Compaction::NotItsTurn).await;
    assert!(waits.iter().all(|wait| *wait < Duration::from_secs(10)), "{waits:?}");
}

#[tokio::test]
async fn the_id_of_a_long_forgotten_save_that_is_on_disk_names_no_other_save() {
    let mut world = World::new(Place::memory(), small(1_000_000)).await;
    let saved = |number: u64, which: u128, read: u64, text: &str| {
        save("a", number, which, read, SnapshotData::Inline(Bytes::copy_from_slice(text.as_bytes())))
    };
    for number in 1..=15 {
        world.apply(vec![saved(number, u128::from(number), number - 1, "first")]).await;
        world.flush().await;
    }
    // The first one is forgotten in the middle of a batch.
    let late = [saved(16, 16, 15, "first"), saved(17, 17, 16, "first"), saved(18, 1, 17, "second")];
    let replies = world.apply(late.to_vec()).await;
    assert_eq!(replies.last(), Some(&Reply::SaveSnapshot(Err(Refusal::Forgotten))));
    world.flush().await;
    assert_eq!(world.apply(vec![saved(18, 1, 17, "second")]).await, [Reply::SaveSnapshot(Err(Refusal::Forgotten))]);
    world.check().await;
}
