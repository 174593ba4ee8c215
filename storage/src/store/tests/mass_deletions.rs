//! Tests that a mass deletion's space is reclaimed even if it is a small part of the data.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::deletion::rows;
use super::harness::{Backend, Harness, delete, event, small, write};
use crate::engine::CompactionOutcome;
use crate::keys::Family;
use crate::memory_engine::MemoryDisk;
use crate::store::StoreSettings;
use crate::store::flush::RUNS_MAX;

const MINUTE: Duration = Duration::from_secs(60);

/// One journal with ten two-event writes in one chunk. The first three writes are tagged, and five events are a mass deletion.
async fn with_one_chunk() -> (Harness, MemoryDisk) {
    let disk = MemoryDisk::new();
    let mut harness =
        Harness::new(Backend::Memory(disk.clone()), StoreSettings { mass_deletion_events_min: 5, ..small(1 << 20) }).await;
    for number in 1..=10 {
        harness.write("a", &[event(2 * number - 1, if number <= 3 { &["red"] } else { &[] }), event(2 * number, &[])]).await;
    }
    harness.flush().await;
    (harness, disk)
}

async fn remove_to(harness: &mut Harness, to: u64) {
    harness.apply(vec![delete("a", to, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
}

#[tokio::test(start_paused = true)]
async fn mass_deletion_trims_writes_and_tags_from_boundary_chunk() {
    let (mut harness, _) = with_one_chunk().await;
    for (to, first, tags) in [(2, 1, 3), (5, 5, 1), (12, 13, 0)] {
        remove_to(&mut harness, to).await;
        assert_eq!((harness.chunk_beginnings(), rows(&harness, Family::Tag)), (vec![first], tags), "removed to {to}");
        harness.check().await;
    }
    harness.restart().await;
    harness.check().await;
}

#[tokio::test(start_paused = true)]
async fn only_mass_deletions_trigger_compaction_and_blob_gc_once_each() {
    let (mut harness, disk) = with_one_chunk().await;
    for (to, expected) in [(2, 0), (10, 1), (12, 1), (18, 2)] {
        remove_to(&mut harness, to).await;
        for wait in [MINUTE / 6, MINUTE * 60] {
            sleep(wait).await;
            assert_eq!((disk.compactions(), disk.blob_gc_runs()), (expected, expected), "removed to {to}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn postponed_blob_gc_backs_off_without_another_compaction() {
    let (mut harness, disk) = with_one_chunk().await;
    disk.inject_blob_gc_outcomes(9, &CompactionOutcome::Postponed { reason: "not enough disk space".to_owned() });
    remove_to(&mut harness, 10).await;
    sleep(MINUTE).await;
    assert_eq!(disk.blob_gc_runs(), 6);
    sleep(MINUTE * 60).await;
    assert_eq!((disk.compactions(), disk.blob_gc_runs()), (1, 10));
}

#[tokio::test(start_paused = true)]
async fn nearly_full_disk_skips_trimming_and_runs_blob_gc_for_any_deletion() {
    let (mut harness, disk) = with_one_chunk().await;
    harness.store().set_low_on_space(true);
    remove_to(&mut harness, 18).await;
    assert_eq!(harness.chunk_beginnings(), [1]);
    sleep(MINUTE * 60).await;
    let blob_gc_runs = disk.blob_gc_runs();
    disk.inject_blob_gc_outcomes(1, &CompactionOutcome::Busy);
    remove_to(&mut harness, 20).await;
    sleep(MINUTE * 60).await;
    assert_eq!(disk.blob_gc_runs(), blob_gc_runs + 2, "one deferred attempt and one that completes");
}

#[tokio::test(start_paused = true)]
async fn deletions_pending_at_startup_are_trimmed_unless_disk_is_nearly_full() {
    for (is_low_on_space, first) in [(false, 19), (true, 1)] {
        let (mut harness, disk) = with_one_chunk().await;
        // This many runs stall GC.
        disk.set_runs(RUNS_MAX + 1);
        harness.apply(vec![delete("a", 18, true)]).await;
        harness.flush().await;
        harness.settings.is_low_on_space = is_low_on_space;
        harness.restart().await;
        disk.set_runs(1);
        harness.reclaimed().await;
        assert_eq!(harness.chunk_beginnings(), [first]);
    }
}

#[tokio::test]
async fn deleting_five_percent_of_each_chunk_or_file_reclaims_most_of_it() {
    const PAYLOAD_BYTES: u64 = 1_000;
    let settings = StoreSettings { mass_deletion_events_min: 100, memtable_bytes_max: 2 << 20, ..StoreSettings::default() };
    // Delete either the first write of each journal, or all of every twentieth journal.
    for (each, to) in [(1, 1), (20, 20)] {
        let mut harness = Harness::new(Backend::fjall(), settings.clone()).await;
        let names: Vec<String> = (0..400).map(|journal| format!("j{journal}")).collect();
        for name in &names {
            let large = |number| {
                let mut event = event(number, &[]);
                event.payload.bytes = vec![7; PAYLOAD_BYTES as usize].into();
                write(name, &[event])
            };
            harness.apply((1..=20).map(large).collect()).await;
        }
        harness.flush().await;
        let full = harness.store().statistics().await.disk_bytes;
        harness.apply(names.iter().step_by(each).map(|name| delete(name, to, true)).collect()).await;
        harness.flush().await;
        let reclaimed = async {
            while harness.store().statistics().await.disk_bytes > full - 400 * PAYLOAD_BYTES * 4 / 5 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(MINUTE, reclaimed).await.expect("80% of the space is reclaimed");
    }
}
