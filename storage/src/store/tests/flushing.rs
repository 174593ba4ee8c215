//! Tests of flush triggers and of flush scheduling across shards.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::harness::{Place, World, delete, event, small, write};
use crate::memory_engine::MemoryDisk;
use crate::store::StoreSettings;
use crate::store::flush::{FLUSH_PERMIT_WAIT_MAX, HEAD_CACHE_BATCH};

#[tokio::test(start_paused = true)]
async fn deletions_are_flushed_periodically_under_writes_and_soon_when_idle() {
    let delay = Duration::from_secs(1);
    let settings = StoreSettings { flush_removals_after: delay, ..small(1 << 20) };
    let mut world = World::new(Place::memory(), settings).await;
    for number in 1..=60 {
        world.apply(vec![write("a", &[event(number, &[])]), delete("a", number, true)]).await;
        sleep(delay / 2).await;
    }
    let flushes = world.store().statistics().await.flushes;
    assert!((2..=3).contains(&flushes), "{flushes} in thirty seconds");
    sleep(delay * 2).await;
    assert_eq!(world.store().flushed().map(|entry| entry.index), Some(world.applied_index()));
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn rejected_writes_count_toward_flush() {
    for accepted in [1, 0] {
        let mut world = World::new(Place::memory(), small(1 << 20)).await;
        world.append("a", 1).await;
        let mut large = event(1, &[]);
        large.payload.bytes = vec![7; 60_000].into();
        for _ in 0..30 {
            // Rejected, because another event has this sequence number.
            world.write("a", std::slice::from_ref(&large)).await;
            world.append("b", accepted).await;
        }
        let mut progress = world.store().progress();
        let flushed = progress.wait_for(|progress| progress.flushed.is_some());
        timeout(Duration::from_secs(60), flushed).await.expect("a flush is triggered").expect("the store is open");
        world.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn shards_share_flush_permit_with_bounded_wait() {
    let settings = small(1 << 20);
    let neighbor = Arc::clone(&settings.flush_turns).acquire_owned().await.expect("the semaphore is never closed");
    let mut world = World::new(Place::memory(), settings).await;
    let mut took = Vec::new();
    for neighbor in [Some(neighbor), None] {
        world.append("a", 1).await;
        let started = Instant::now();
        world.flush().await;
        took.push(started.elapsed());
        drop(neighbor);
    }
    assert!(took[0] >= FLUSH_PERMIT_WAIT_MAX && took[1] < FLUSH_PERMIT_WAIT_MAX, "{took:?}");
}

#[tokio::test]
async fn journals_that_fit_in_head_cache_need_no_engine_reads() {
    const JOURNALS: usize = 2 * HEAD_CACHE_BATCH + 1;
    let disk = MemoryDisk::new();
    let settings = StoreSettings { cached_heads_max: JOURNALS, ..small(1 << 24) };
    let mut world = World::new(Place::Memory(disk.clone()), settings).await;
    // First flush all journals, which takes several cache batches. Then flush a few repeatedly, which must not evict the others.
    let mut highest = [0; JOURNALS];
    for (round, journals) in [JOURNALS, 5, 5, 5, 5, 5, JOURNALS, JOURNALS].into_iter().enumerate() {
        let reads = disk.reads();
        let writes = highest[..journals].iter_mut().enumerate().map(|(journal, highest)| {
            *highest += 1;
            write(&format!("j{journal}"), &[event(*highest, &[])])
        });
        for writes in writes.collect::<Vec<_>>().chunks(HEAD_CACHE_BATCH) {
            world.apply(writes.to_vec()).await;
        }
        assert!(round == 0 || disk.reads() == reads, "round {round} has read the engine");
        world.flush().await;
    }
    assert_eq!(world.store().statistics().await.cached_heads, JOURNALS);
}

#[tokio::test(start_paused = true)]
async fn entries_within_the_headroom_leave_a_memtable_for_others_while_flushes_stall() {
    const MEMTABLE_BYTES: usize = 1 << 16;
    for payload_bytes in [1_000, MEMTABLE_BYTES / 2, 4 * MEMTABLE_BYTES] {
        let mut world = World::new(Place::memory(), small(MEMTABLE_BYTES)).await;
        let stalled = world.store().inner.flush_lock().await;
        let mut large = event(0, &[]);
        large.payload.bytes = vec![7; payload_bytes].into();
        let applied = async {
            while world.store().headroom() > 0 {
                large.sequence_number.0 += 1;
                world.write("large", std::slice::from_ref(&large)).await;
            }
            for _ in 0..20 {
                world.append("small", 1).await;
            }
        };
        timeout(Duration::from_secs(60), applied).await.expect("no entry waits for a flush");
        drop(stalled);
        sleep(Duration::from_secs(10)).await;
        assert!(world.store().headroom() > 0, "flushes restore the headroom without further entries");
    }
}
