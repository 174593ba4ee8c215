//! When a memtable is flushed that is not full, and beside whom.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::world::{Place, World, delete, event, small, write};
use crate::memory_engine::MemoryDisk;
use crate::store::StoreSettings;
use crate::store::flush::{FLUSH_TURN_WAIT_MAX, HEADS_CACHED_AT_ONCE};

#[tokio::test(start_paused = true)]
async fn deletions_are_flushed_now_and_then_beside_writes_and_soon_after_the_last_one() {
    let rest = Duration::from_secs(1);
    let settings = StoreSettings { flush_removals_after: rest, ..small(1 << 20) };
    let mut world = World::new(Place::memory(), settings).await;
    for number in 1..=60 {
        world.apply(vec![write("a", &[event(number, &[])]), delete("a", number, true)]).await;
        sleep(rest / 2).await;
    }
    let flushes = world.tables().statistics().await.flushes;
    assert!((2..=3).contains(&flushes), "{flushes} in thirty seconds");
    sleep(rest * 2).await;
    assert_eq!(world.tables().flushed().map(|entry| entry.index), Some(world.applied_index()));
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn refused_writes_are_flushed_away_like_others_beside_small_ones_and_alone() {
    for accepted in [1, 0] {
        let mut world = World::new(Place::memory(), small(1 << 20)).await;
        world.append("a", 1).await;
        let mut large = event(1, &[]);
        large.payload.bytes = vec![7; 60_000].into();
        for _ in 0..30 {
            // There is another event at its number.
            world.write("a", std::slice::from_ref(&large)).await;
            world.append("b", accepted).await;
        }
        let mut progress = world.tables().progress();
        let flushed = progress.wait_for(|progress| progress.flushed.is_some());
        timeout(Duration::from_secs(60), flushed).await.expect("it is flushed by itself").expect("the tables are there");
        world.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn shards_of_a_node_flush_in_turn_and_none_waits_for_ever() {
    let settings = small(1 << 20);
    let neighbour = Arc::clone(&settings.flush_turns).acquire_owned().await.expect("it is never closed");
    let mut world = World::new(Place::memory(), settings).await;
    let mut took = Vec::new();
    for neighbour in [Some(neighbour), None] {
        world.append("a", 1).await;
        let began = Instant::now();
        world.flush().await;
        took.push(began.elapsed());
        drop(neighbour);
    }
    assert!(took[0] >= FLUSH_TURN_WAIT_MAX && took[1] < FLUSH_TURN_WAIT_MAX, "{took:?}");
}

#[tokio::test]
async fn as_many_journals_as_heads_are_cached_are_written_to_in_any_order_without_a_read_of_the_engine() {
    const JOURNALS: usize = 2 * HEADS_CACHED_AT_ONCE + 1;
    let disk = MemoryDisk::new();
    let settings = StoreSettings { cached_heads_max: JOURNALS, ..small(1 << 24) };
    let mut world = World::new(Place::Memory(disk.clone()), settings).await;
    // All in one flush, which is more than is cached at once; then a few for many flushes, which must not push out the others.
    let mut highest = [0; JOURNALS];
    for (round, journals) in [JOURNALS, 5, 5, 5, 5, 5, JOURNALS, JOURNALS].into_iter().enumerate() {
        let reads = disk.reads();
        let writes = highest[..journals].iter_mut().enumerate().map(|(journal, highest)| {
            *highest += 1;
            write(&format!("j{journal}"), &[event(*highest, &[])])
        });
        for writes in writes.collect::<Vec<_>>().chunks(HEADS_CACHED_AT_ONCE) {
            world.apply(writes.to_vec()).await;
        }
        assert!(round == 0 || disk.reads() == reads, "round {round} has read the engine");
        world.flush().await;
    }
    assert_eq!(world.tables().statistics().await.cached_heads, JOURNALS);
}
