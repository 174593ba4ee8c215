//! Much that is deleted at one time gives its space back, also where it is a small part of all.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::removing::rows;
use super::world::{Place, World, delete, event, small, write};
use crate::engine::Compaction;
use crate::keys::Family;
use crate::memory_engine::MemoryDisk;
use crate::store::StoreSettings;
use crate::store::flush::RUNS_MAX;

const MINUTE: Duration = Duration::from_secs(60);

/// A journal of ten writes of two events in one chunk; the first three have a tag. Five events are a mass deletion.
async fn world_of_one_chunk() -> (World, MemoryDisk) {
    let disk = MemoryDisk::new();
    let mut world =
        World::new(Place::Memory(disk.clone()), StoreSettings { mass_deletion_events_min: 5, ..small(1 << 20) }).await;
    for number in 1..=10 {
        world.write("a", &[event(2 * number - 1, if number <= 3 { &["red"] } else { &[] }), event(2 * number, &[])]).await;
    }
    world.flush().await;
    (world, disk)
}

async fn remove_to(world: &mut World, to: u64) {
    world.apply(vec![delete("a", to, true)]).await;
    world.flush().await;
    world.reclaimed().await;
}

#[tokio::test(start_paused = true)]
async fn a_mass_deletion_takes_whole_writes_and_their_tags_out_of_the_chunk_in_which_it_ends() {
    let (mut world, _) = world_of_one_chunk().await;
    for (to, first, tags) in [(2, 1, 3), (5, 5, 1), (12, 13, 0)] {
        remove_to(&mut world, to).await;
        assert_eq!((world.chunk_beginnings(), rows(&world, Family::Tag)), (vec![first], tags), "removed to {to}");
        world.check().await;
    }
    world.restart().await;
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn each_mass_deletion_is_compacted_and_swept_once_and_no_other_deletion_is() {
    let (mut world, disk) = world_of_one_chunk().await;
    for (to, expected) in [(2, 0), (10, 1), (12, 1), (18, 2)] {
        remove_to(&mut world, to).await;
        for wait in [MINUTE / 6, MINUTE * 60] {
            sleep(wait).await;
            assert_eq!((disk.compactions(), disk.sweeps()), (expected, expected), "removed to {to}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sweep_without_room_is_tried_again_later_and_later_without_another_compaction() {
    let (mut world, disk) = world_of_one_chunk().await;
    disk.leave_sweeps(9, &Compaction::Postponed { reason: "there is no room".to_owned() });
    remove_to(&mut world, 10).await;
    sleep(MINUTE).await;
    assert_eq!(disk.sweeps(), 6);
    sleep(MINUTE * 60).await;
    assert_eq!((disk.compactions(), disk.sweeps()), (1, 10));
}

#[tokio::test(start_paused = true)]
async fn on_a_disk_that_is_nearly_full_nothing_is_trimmed_and_the_smallest_deletion_is_swept() {
    let (mut world, disk) = world_of_one_chunk().await;
    world.tables().set_room_short(true);
    remove_to(&mut world, 18).await;
    assert_eq!(world.chunk_beginnings(), [1]);
    sleep(MINUTE * 60).await;
    let sweeps = disk.sweeps();
    disk.leave_sweeps(1, &Compaction::NotItsTurn);
    remove_to(&mut world, 20).await;
    sleep(MINUTE * 60).await;
    assert_eq!(disk.sweeps(), sweeps + 2, "one in vain, and one that is done");
}

#[tokio::test(start_paused = true)]
async fn what_waits_at_a_start_is_trimmed_unless_the_disk_is_nearly_full() {
    for (is_room_short, first) in [(false, 19), (true, 1)] {
        let (mut world, disk) = world_of_one_chunk().await;
        // Nothing is removed beside so many.
        disk.set_runs(RUNS_MAX + 1);
        world.apply(vec![delete("a", 18, true)]).await;
        world.flush().await;
        world.settings.is_room_short = is_room_short;
        world.restart().await;
        disk.set_runs(1);
        world.reclaimed().await;
        assert_eq!(world.chunk_beginnings(), [first]);
    }
}

#[tokio::test]
async fn a_twentieth_of_every_chunk_or_of_every_file_gives_most_of_its_space_back() {
    const PAYLOAD_BYTES: u64 = 1_000;
    let settings = StoreSettings { mass_deletion_events_min: 100, memtable_bytes_max: 2 << 20, ..StoreSettings::default() };
    // The first write of each journal, and all of every twentieth journal.
    for (each, to) in [(1, 1), (20, 20)] {
        let mut world = World::new(Place::fjall(), settings.clone()).await;
        let names: Vec<String> = (0..400).map(|journal| format!("j{journal}")).collect();
        for name in &names {
            let large = |number| {
                let mut event = event(number, &[]);
                event.payload.bytes = vec![7; PAYLOAD_BYTES as usize].into();
                write(name, &[event])
            };
            world.apply((1..=20).map(large).collect()).await;
        }
        world.flush().await;
        let full = world.tables().statistics().await.disk_bytes;
        world.apply(names.iter().step_by(each).map(|name| delete(name, to, true)).collect()).await;
        world.flush().await;
        let given_back = async {
            while world.tables().statistics().await.disk_bytes > full - 400 * PAYLOAD_BYTES * 4 / 5 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(MINUTE, given_back).await.expect("80 % of the space is given back");
    }
}
