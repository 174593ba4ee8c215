//! Tests of flush triggers and of flush scheduling across shards.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::harness::{Backend, Harness, delete, event, id, replay_from, small, write};
use crate::memory_engine::MemoryDisk;
use crate::store::StoreSettings;
use crate::store::flush::{FLUSH_PERMIT_WAIT_MAX, HEAD_BATCH};

#[tokio::test(start_paused = true)]
async fn deletions_are_flushed_periodically_under_writes_and_soon_when_idle() {
    let delay = Duration::from_secs(1);
    let settings = StoreSettings { flush_removals_after: delay, ..small(1 << 20) };
    let mut harness = Harness::new(Backend::memory(), settings).await;
    for number in 1..=60 {
        harness.apply(vec![write("a", &[event(number, &[])]), delete("a", number, true)]).await;
        sleep(delay / 2).await;
    }
    let flushes = harness.store().statistics().await.flushes;
    assert!((2..=3).contains(&flushes), "{flushes} in thirty seconds");
    sleep(delay * 2).await;
    assert_eq!(harness.store().flushed().map(|entry| entry.index), Some(harness.applied_index()));
    harness.check().await;
}

#[tokio::test(start_paused = true)]
async fn rejected_writes_count_toward_flush() {
    for accepted in [1, 0] {
        let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
        harness.append("a", 1).await;
        let mut large = event(1, &[]);
        large.payload.bytes = vec![7; 60_000].into();
        for _ in 0..30 {
            // Rejected, because another event has this sequence number.
            harness.write("a", std::slice::from_ref(&large)).await;
            harness.append("b", accepted).await;
        }
        let mut progress = harness.store().progress();
        let flushed = progress.wait_for(|progress| progress.flushed.is_some());
        timeout(Duration::from_secs(60), flushed).await.expect("a flush is triggered").expect("the store is open");
        harness.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn shards_share_flush_permit_with_bounded_wait() {
    let settings = small(1 << 20);
    let neighbor = Arc::clone(&settings.flush_permits).acquire_owned().await.expect("the semaphore is never closed");
    let mut harness = Harness::new(Backend::memory(), settings).await;
    let mut took = Vec::new();
    for neighbor in [Some(neighbor), None] {
        harness.append("a", 1).await;
        let started = Instant::now();
        harness.flush().await;
        took.push(started.elapsed());
        drop(neighbor);
    }
    assert!(took[0] >= FLUSH_PERMIT_WAIT_MAX && took[1] < FLUSH_PERMIT_WAIT_MAX, "{took:?}");
}

#[tokio::test]
async fn journals_that_fit_in_head_cache_need_no_engine_reads() {
    const JOURNALS: usize = 2 * HEAD_BATCH + 1;
    let disk = MemoryDisk::new();
    let settings = StoreSettings { cached_heads_max: JOURNALS, ..small(1 << 24) };
    let mut harness = Harness::new(Backend::Memory(disk.clone()), settings).await;
    // First flush all journals, which takes several cache batches. Then flush a few repeatedly, which must not evict the others.
    let mut highest = [0; JOURNALS];
    for (round, journals) in [JOURNALS, 5, 5, 5, 5, 5, JOURNALS, JOURNALS].into_iter().enumerate() {
        let reads = disk.reads();
        let writes = highest[..journals].iter_mut().enumerate().map(|(journal, highest)| {
            *highest += 1;
            write(&format!("j{journal}"), &[event(*highest, &[])])
        });
        for writes in writes.collect::<Vec<_>>().chunks(HEAD_BATCH) {
            harness.apply(writes.to_vec()).await;
        }
        assert!(round == 0 || disk.reads() == reads, "round {round} has read the engine");
        harness.flush().await;
    }
    assert_eq!(harness.store().statistics().await.cached_heads, JOURNALS);
}

#[tokio::test(start_paused = true)]
async fn entries_within_the_headroom_leave_a_memtable_for_others_while_flushes_stall() {
    const MEMTABLE_BYTES: usize = 1 << 16;
    for payload_bytes in [1_000, MEMTABLE_BYTES / 2, 4 * MEMTABLE_BYTES] {
        let mut harness = Harness::new(Backend::memory(), small(MEMTABLE_BYTES)).await;
        let stalled = harness.store().inner.flush_lock().await;
        let mut large = event(0, &[]);
        large.payload.bytes = vec![7; payload_bytes].into();
        let applied = async {
            while harness.store().headroom() > 0 {
                large.sequence_number.0 += 1;
                harness.write("large", std::slice::from_ref(&large)).await;
            }
            for _ in 0..20 {
                harness.append("small", 1).await;
            }
        };
        timeout(Duration::from_secs(60), applied).await.expect("no entry waits for a flush");
        drop(stalled);
        sleep(Duration::from_secs(10)).await;
        assert!(harness.store().headroom() > 0, "flushes restore the headroom without further entries");
    }
}

#[tokio::test]
async fn unknown_journal_needs_no_engine_read_while_all_heads_fit_in_memory() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), StoreSettings { cached_heads_max: 3, ..small(1 << 20) }).await;
    for (name, is_read) in [("a", false), ("b", false), ("c", false), ("d", true), ("e", true)] {
        let reads = disk.reads();
        assert_eq!(harness.store().head(&id(name)).await.expect("reads"), None);
        assert_eq!(harness.store().read_events(&id(name), replay_from(1)).await.expect("reads").events, []);
        harness.append(name, 1).await;
        assert_eq!(disk.reads() - reads, if is_read { 3 } else { 0 }, "{name}");
        harness.flush().await;
    }
    harness.restart().await;
    assert!(harness.store().head(&id("a")).await.expect("reads").is_some(), "a table with room may lack heads");
    harness.check().await;
}

#[tokio::test]
async fn dirty_heads_beyond_the_limit_count_toward_the_memtable() {
    let memtable_bytes = async |cached_heads_max| {
        let mut harness = Harness::new(Backend::memory(), StoreSettings { cached_heads_max, ..small(1 << 20) }).await;
        harness.apply((0..100).map(|journal| write(&format!("j{journal}"), &[event(1, &[])])).collect()).await;
        let bytes = harness.store().statistics().await.memtable_bytes;
        harness.flush().await;
        assert_eq!(harness.store().statistics().await.cached_heads, cached_heads_max);
        bytes
    };
    assert!(memtable_bytes(10).await >= memtable_bytes(100).await + 90 * size_of::<cairn_machine::Head>());
}

#[tokio::test(start_paused = true)]
async fn idle_store_frees_its_spare_memtable() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 20)).await;
    harness.append("a", 1).await;
    harness.flush().await;
    assert!(harness.store().inner.state().has_spare());
    sleep(Duration::from_secs(60)).await;
    assert!(!harness.store().inner.state().has_spare());
}
