//! Tests of logical and permanent deletion, and of tombstone GC.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{AbortUpload, Command, Position, Refusal, Reply, SaveId, SequenceNumber, SnapshotChunk, SnapshotData};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::harness::{Backend, Harness, delete, event, id, save, small, write};
use super::reading::is_corrupt;
use crate::engine::{CompactionOutcome, Scan};
use crate::keys::{Family, position};
use crate::memory_engine::MemoryDisk;
use crate::store::flush::RUNS_MAX;
use crate::store::gc::positions::{DELETIONS_PER_STEP, PositionGc};
use crate::store::gc::scheduler::REWRITE_BYTES_PER_ROW_MAX;
use crate::store::{PositionsRead, StoreSettings};

pub(super) fn rows(harness: &Harness, family: Family) -> usize {
    let keyspace = harness.store().inner.keyspace();
    keyspace.scan_keys(Scan::ascending(&family.start(), &family.end(), usize::MAX, usize::MAX)).expect("scans").len()
}

#[tokio::test]
async fn logical_deletion_hides_and_permanent_deletion_removes() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for _ in 0..10 {
        harness.append("a", 10).await;
        harness.append("b", 10).await;
        harness.flush().await;
    }
    let full = rows(&harness, Family::Chunk);
    harness.apply(vec![delete("a", 100, false)]).await;
    harness.flush().await;
    harness.check().await;
    assert_eq!(rows(&harness, Family::Chunk), full, "hidden events are still there");
    harness.apply(vec![delete("a", 95, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    assert_eq!(rows(&harness, Family::Chunk), full - 9, "the chunk that straddles the deletion is kept");
    assert_eq!(rows(&harness, Family::Removal), 0);
    harness.check().await;
    harness.restart().await;
    harness.check().await;
}

#[tokio::test]
async fn events_removed_before_their_flush_are_never_written() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for number in 1..=50 {
        harness.write("a", &[event(number, &["red"])]).await;
    }
    harness.apply(vec![delete("a", 49, true)]).await;
    harness.flush().await;
    assert_eq!((rows(&harness, Family::Chunk), rows(&harness, Family::Tag), rows(&harness, Family::Removal)), (1, 1, 0));
    harness.check().await;
}

#[tokio::test]
async fn tags_are_deleted_with_their_events() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for number in 1..=30 {
        harness.write("a", &[event(number, if number % 3 == 0 { &["red", "blue"] } else { &[] })]).await;
        harness.flush().await;
    }
    assert_eq!(rows(&harness, Family::Tag), 20);
    harness.apply(vec![delete("a", 29, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    assert_eq!((rows(&harness, Family::Chunk), rows(&harness, Family::Tag)), (1, 2));
    harness.check().await;
}

#[tokio::test]
async fn adjacent_deleted_positions_collapse_and_readers_skip_them() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for number in 1..=20 {
        harness.write("a", &[event(2 * number - 1, &[]), event(2 * number, &[])]).await;
        harness.flush().await;
    }
    harness.write("b", &[event(1, &[]), event(2, &[])]).await;
    // The deletion ends between these two.
    harness.write("a", &[event(41, &[]), event(45, &["red"])]).await;
    for (name, to, shown, next) in [("a", 43, 1, 42), ("a", 45, 1, 42), ("b", 2, 0, 45)] {
        harness.apply(vec![delete(name, to, true)]).await;
        harness.flush().await;
        harness.reclaimed().await;
        harness.collapse_positions();
        assert_eq!(rows(&harness, Family::Position), 1);
        harness.check().await;
        // Start in the middle of the collapsed range.
        let read = PositionsRead { from: Position(20), events_max: 1, ..PositionsRead::ALL };
        let page = harness.store().read_positions(read).await.expect("reads");
        assert_eq!((page.events.len(), page.next), (shown, Position(next)));
    }
    harness.append("a", 1).await;
    harness.check().await;
    harness.restart().await;
    harness.check().await;
}

#[tokio::test]
async fn position_gc_step_bounds_journal_lookups() {
    let mut harness = Harness::new(Backend::memory(), small(1 << 24)).await;
    let names: Vec<String> = (0..1_100).map(|journal| format!("j{journal}")).collect();
    for names in names.chunks(550) {
        harness.apply(names.iter().map(|name| write(name, &[event(1, &[])])).collect()).await;
        harness.apply(names.iter().map(|name| delete(name, 1, true)).collect()).await;
    }
    harness.flush().await;
    let mut position_gc = PositionGc::default();
    // The steps cover four of the five records, the last one, the end of the round, and the output of the first two steps.
    for left in [2, 2, 2, 1] {
        position_gc.step(&*harness.store().inner.keyspace()).expect("collapses");
        assert_eq!(rows(&harness, Family::Position), left);
    }
    let page = harness.store().read_positions(PositionsRead::ALL).await.expect("reads");
    assert_eq!((page.events.len(), page.next, page.is_at_end), (0, Position(1_101), true));
}

#[tokio::test]
async fn position_gc_reads_no_chunks_for_single_events() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(1_000_000)).await;
    for number in 1..=9 {
        harness.write("a", &[event(number, &[])]).await;
    }
    harness.apply(vec![delete("a", 8, true)]).await;
    harness.flush().await;
    let (keyspace, reads) = (harness.store().inner.keyspace(), disk.reads());
    PositionGc::default().step(&*keyspace).expect("collapses");
    assert_eq!(disk.reads() - reads, 3, "the records, the name and the head");
    assert_eq!(listed(&harness), [(true, 8), (false, 1)]);
    harness.check().await;
}

#[tokio::test]
async fn deletion_between_position_gc_steps_is_not_corruption() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    let mut position_gc = PositionGc::default();
    harness.write("a", &[event(1, &[])]).await;
    harness.flush().await;
    harness.write("a", &[event(2, &[]), event(3, &[])]).await;
    harness.write("a", &[event(4, &[]), event(5, &[])]).await;
    harness.apply(vec![delete("a", 3, true)]).await;
    harness.flush().await;
    // Hide the later record, as if the first step had reached its limit after the single event.
    let keyspace = harness.store().inner.keyspace();
    let later = position::key(Position(5));
    let record = keyspace.get(&later).expect("reads");
    keyspace.ingest(&mut std::iter::once((later.clone(), None))).expect("removes");
    position_gc.step(&*keyspace).expect("collapses");
    keyspace.ingest(&mut std::iter::once((later, record))).expect("puts it back");
    harness.apply(vec![delete("a", 5, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    position_gc.step(&*keyspace).expect("nothing is missing");
    assert_eq!(listed(&harness), [(false, 1), (true, 4)]);
    harness.check().await;
}

/// The position record entries, as (is a deleted range, position count).
fn listed(harness: &Harness) -> Vec<(bool, u32)> {
    let (start, end, mut writes) = (Family::Position.start(), Family::Position.end(), Vec::new());
    for (key, value) in
        harness.store().inner.keyspace().scan(Scan::ascending(&start, &end, usize::MAX, usize::MAX)).expect("reads")
    {
        position::decode_appending(&mut writes, &key, &value).expect("decodes");
    }
    writes.iter().map(|write| (write.is_removed(), write.count)).collect()
}

#[tokio::test]
async fn full_position_gc_round_clears_all_earlier_credit() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.append("a", 1).await;
    harness.flush().await;
    let mut position_gc = PositionGc::default();
    position_gc.add_removed(1 << 60, Position(u64::MAX));
    // A partial round and a full one. Each takes one step for the record and one to end.
    for step in 0..4 {
        assert!(position_gc.is_due(), "step {step}");
        position_gc.step(&*harness.store().inner.keyspace()).expect("collapses");
    }
    assert!(!position_gc.is_due());
}

#[tokio::test]
async fn position_gc_revisits_live_writes_under_continuous_appends() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    let mut position_gc = PositionGc::default();
    for number in 1..=4 {
        harness.write("a", &[event(number, &[])]).await;
    }
    for next_position in 6..=8 {
        harness.append("b", 1).await;
        harness.flush().await;
        position_gc.add_removed(0, Position(next_position));
        position_gc.step(&*harness.store().inner.keyspace()).expect("collapses");
        harness.apply(vec![delete("a", 4, true)]).await;
    }
    assert_eq!(listed(&harness)[0], (true, 4));
}

#[tokio::test]
async fn position_gc_continues_past_corruption_and_reports_it_once_per_round() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.write("a", &[event(1, &[]), event(2, &[])]).await;
    for _ in 0..2 {
        harness.flush().await;
        harness.append("a", 1).await;
        harness.append("b", 4).await;
    }
    harness.flush().await;
    harness.apply(vec![delete("a", 1, true), delete("b", 8, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    harness.lose_row(Family::Chunk, 0);
    let mut position_gc = PositionGc::default();
    let mut step = || position_gc.step(&*harness.store().inner.keyspace());
    assert!(is_corrupt(step()), "the write that straddles the deletion is missing");
    assert_eq!(step(), Ok(1), "GC continues after the corruption");
    assert_eq!(step(), Ok(0), "the end of the round");
    assert!(is_corrupt(step()));
}

const RECORDS: u64 = 7;
const RECORD_EVENTS: u64 = 2_500;
const _: () = assert!((RECORDS - 1) * RECORD_EVENTS < DELETIONS_PER_STEP && DELETIONS_PER_STEP < RECORDS * RECORD_EVENTS);

/// Creates just enough position records that deleting all their events pays for one GC step.
async fn with_records(disk: MemoryDisk) -> Harness {
    let mut harness = Harness::new(Backend::Memory(disk), small(1 << 24)).await;
    for record in 0..RECORDS {
        let events: Vec<_> = (1..=RECORD_EVENTS).map(|number| event(record * RECORD_EVENTS + number, &[])).collect();
        harness.write("a", &events).await;
        harness.flush().await;
    }
    harness
}

#[tokio::test]
async fn position_records_are_collapsed_after_enough_deletions() {
    let mut harness = with_records(MemoryDisk::new()).await;
    for (removed, left) in [(RECORDS - 1, RECORDS as usize), (RECORDS, 1)] {
        harness.apply(vec![delete("a", removed * RECORD_EVENTS, true)]).await;
        harness.flush().await;
        harness.reclaimed().await;
        let reclaimed = async {
            while rows(&harness, Family::Position) > left {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(20), reclaimed).await.expect("the records are collapsed");
        assert_eq!(rows(&harness, Family::Position), left);
    }
    harness.check().await;
}

#[tokio::test(start_paused = true)]
async fn nearly_full_disk_compacts_but_defers_position_gc() {
    let disk = MemoryDisk::new();
    let mut harness = with_records(disk.clone()).await;
    harness.store().set_low_on_space(true);
    sleep(Duration::from_secs(3600)).await;
    let compactions = disk.compactions();
    harness.apply(vec![delete("a", RECORDS * RECORD_EVENTS, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    sleep(Duration::from_secs(3600)).await;
    assert!(disk.compactions() > compactions);
    assert_eq!(rows(&harness, Family::Position), RECORDS as usize);
    harness.store().set_low_on_space(false);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(rows(&harness, Family::Position), 1);
}

#[tokio::test]
async fn deleted_event_count_ignores_sequence_number_gaps() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for name in ["a", "b", "c"] {
        harness.write(name, &[event(SequenceNumber::MAX.0, &[])]).await;
        harness.apply(vec![delete(name, SequenceNumber::MAX.0, true)]).await;
    }
    harness.flush().await;
    assert!(!harness.store().inner.reclaim().position_gc.is_due(), "three events do not pay for a step");
}

#[tokio::test]
async fn permanent_deletion_is_reclaimed_without_further_writes() {
    let settings = StoreSettings { flush_removals_after: Duration::from_millis(20), ..small(1_000_000) };
    let mut harness = Harness::new(Backend::memory(), settings).await;
    harness.append("a", 10).await;
    harness.flush().await;
    harness.apply(vec![delete("a", 10, true)]).await;
    let reclaimed = async {
        while rows(&harness, Family::Chunk) > 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), reclaimed).await.expect("the deletion triggers a flush");
    harness.check().await;
}

#[tokio::test]
async fn gc_resumes_after_restart() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    for _ in 0..40 {
        harness.append("a", 1).await;
        harness.flush().await;
    }
    let Backend::Memory(disk) = &harness.backend else { unreachable!("it was made in memory") };
    let disk = disk.clone();
    // Allow the flush and two GC steps.
    disk.crash_after(3);
    harness.apply(vec![delete("a", 40, true)]).await;
    let mut failed = harness.store().failed();
    harness.store().flush().await.expect("the flush succeeds");
    failed.wait_for(Option::is_some).await.expect("the store is open");
    disk.restart();
    harness.restart().await;
    harness.reclaimed().await;
    assert_eq!((rows(&harness, Family::Chunk), rows(&harness, Family::Removal)), (0, 0));
    harness.check().await;
}

#[tokio::test]
async fn chunks_are_deleted_with_their_snapshot_and_upload_can_restart() {
    for flushes in [false, true] {
        let mut harness = Harness::new(Backend::memory(), small(10_000_000)).await;
        let chunk = |index: u32| {
            let (persistence_id, bytes) = (id("a"), Bytes::from(vec![9; 10]));
            Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id: SaveId(Uuid::from_u128(1)), index, bytes })
        };
        harness.append("a", 1).await;
        harness.apply((0..200).map(chunk).collect()).await;
        if flushes {
            harness.flush().await;
        }
        let abort = AbortUpload { persistence_id: id("a"), save_id: SaveId(Uuid::from_u128(1)) };
        harness.apply([Command::AbortUpload(abort)].into_iter().chain((0..150).map(chunk)).collect()).await;
        let uploaded = SnapshotData::Uploaded { chunks: 150, bytes_total: 1_500 };
        harness.apply(vec![save("a", 1, 1, 0, uploaded)]).await;
        harness.check().await;
        harness.flush().await;
        assert_eq!(rows(&harness, Family::SnapshotChunk), 150);
        harness.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::from_static(b"small")))]).await;
        harness.check().await;
        harness.flush().await;
        assert_eq!((rows(&harness, Family::SnapshotChunk), rows(&harness, Family::Snapshot)), (1, 1));
        harness.check().await;
    }
}

/// Creates journals of one chunk each, for tests with a paused clock.
async fn with_chunks(journals: u64) -> (Harness, MemoryDisk) {
    let disk = MemoryDisk::new();
    let settings = StoreSettings {
        compact_after_rows_removed: 2,
        compact_idle: Duration::from_secs(1),
        reclaim_rows_max: 100,
        ..small(1 << 20)
    };
    let mut harness = Harness::new(Backend::Memory(disk.clone()), settings).await;
    for journal in 0..journals {
        harness.append(&format!("j{journal}"), 1).await;
    }
    harness.flush().await;
    (harness, disk)
}

/// Deletes the events of some journals, and waits for GC and compaction.
async fn remove_all(harness: &mut Harness, journals: std::ops::Range<u64>) {
    harness.apply(journals.map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    harness.reclaimed().await;
    sleep(Duration::from_secs(3600)).await;
}

#[tokio::test(start_paused = true)]
async fn gc_stalls_while_run_count_is_high() {
    let (mut harness, disk) = with_chunks(10).await;
    disk.set_runs(RUNS_MAX + 1);
    harness.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    let ingestions = disk.ingestions();
    sleep(Duration::from_secs(60)).await;
    assert_eq!((rows(&harness, Family::Chunk), disk.ingestions()), (10, ingestions), "each step would add a run");
    harness.append("j0", 1).await;
    harness.flush().await;
    disk.set_runs(RUNS_MAX);
    harness.reclaimed().await;
    assert_eq!(rows(&harness, Family::Chunk), 1);
    harness.check().await;
}

#[tokio::test(start_paused = true)]
async fn gc_after_failed_compaction_keeps_store_readable() {
    let (mut harness, disk) = with_chunks(10).await;
    disk.set_runs(RUNS_MAX + 1);
    harness.apply(vec![delete("j0", 1, true)]).await;
    harness.flush().await;
    disk.fail_compaction();
    disk.set_runs(1);
    sleep(Duration::from_secs(60)).await;
    assert_eq!((rows(&harness, Family::Chunk), harness.store().failed().borrow().clone()), (10, None));
    harness.check().await;
    harness.store().poll_compactions().await;
    assert!(harness.store().failed().borrow().is_some());
}

#[tokio::test(start_paused = true)]
async fn deletion_is_flushed_on_time_while_gc_is_stalled() {
    let disk = MemoryDisk::new();
    let settings = StoreSettings { flush_removals_after: Duration::from_secs(1), ..small(1 << 20) };
    let mut harness = Harness::new(Backend::Memory(disk.clone()), settings).await;
    for name in ["a", "b"] {
        harness.append(name, 1).await;
    }
    harness.flush().await;
    disk.set_runs(RUNS_MAX + 1);
    // GC of the first deletion is still stalled when the second one arrives.
    for name in ["a", "b"] {
        let ingestions = disk.ingestions();
        harness.apply(vec![delete(name, 1, true)]).await;
        let flushed = async {
            while disk.ingestions() == ingestions {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(60), flushed).await.expect("the deletion triggers a flush");
    }
    assert_eq!(rows(&harness, Family::Chunk), 2);
}

#[tokio::test(start_paused = true)]
async fn major_compaction_runs_once_deletions_justify_its_cost() {
    let (mut harness, disk) = with_chunks(1_000).await;
    let bytes = harness.store().statistics().await.disk_bytes;
    let enough = bytes / REWRITE_BYTES_PER_ROW_MAX + 1;
    assert!((10..100).contains(&enough), "{enough} of a thousand journals, for {bytes} bytes");
    remove_all(&mut harness, 0..enough / 2).await;
    assert_eq!(disk.compactions(), 0, "above the minimum row count, but too few for {bytes} bytes");
    remove_all(&mut harness, enough / 2..enough).await;
    assert_eq!(disk.compactions(), 1);
    remove_all(&mut harness, enough..enough + 3).await;
    assert_eq!(disk.compactions(), 1, "the count restarts after a compaction");
}

#[tokio::test(start_paused = true)]
async fn nearly_full_disk_reclaims_any_deletion() {
    let (mut harness, disk) = with_chunks(100).await;
    remove_all(&mut harness, 0..1).await;
    assert_eq!(disk.compactions(), 0, "one row does not justify a compaction");
    harness.store().set_low_on_space(true);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(disk.compactions(), 1, "the earlier deletion is reclaimed");
    remove_all(&mut harness, 1..2).await;
    assert_eq!(disk.compactions(), 2);
    harness.store().set_low_on_space(false);
    remove_all(&mut harness, 2..3).await;
    assert_eq!(disk.compactions(), 2);
}

/// Deletes everything while the next eight compactions return `outcome`. Returns the wait before each of them and before the
/// ninth, which completes.
async fn waits_for_compactions(outcome: &CompactionOutcome) -> Vec<Duration> {
    let (mut harness, disk) = with_chunks(10).await;
    disk.inject_compaction_outcomes(8, outcome);
    let started = Instant::now();
    harness.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    let mut waits = Vec::new();
    for number in 1..=9 {
        let done = waits.iter().sum();
        let tried = async {
            while disk.compactions() < number {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(3600), tried).await.expect("the compaction is retried");
        waits.push(started.elapsed().saturating_sub(done));
    }
    sleep(Duration::from_secs(36_000)).await;
    assert_eq!(disk.compactions(), 9, "no retry after completion");
    assert_eq!(*harness.store().failed().borrow(), None);
    harness.check().await;
    waits
}

#[tokio::test(start_paused = true)]
async fn postponed_compaction_backs_off_without_failing_store() {
    let waits = waits_for_compactions(&CompactionOutcome::Postponed { reason: "not enough disk space".to_owned() }).await;
    assert!(waits.is_sorted(), "{waits:?}");
    assert!(waits[8] >= Duration::from_secs(128), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn nearly_full_disk_cuts_compaction_backoff_short() {
    let (mut harness, disk) = with_chunks(10).await;
    disk.inject_compaction_outcomes(12, &CompactionOutcome::Postponed { reason: "not enough disk space".to_owned() });
    harness.apply((0..10).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    sleep(Duration::from_secs(1200)).await;
    assert_eq!(disk.compactions(), 11, "the next attempt is about 15 minutes away");
    harness.store().set_low_on_space(true);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(disk.compactions(), 13, "one more postponed attempt and one that completes");
}

#[tokio::test(start_paused = true)]
async fn compaction_blocked_by_another_is_retried_soon() {
    let waits = waits_for_compactions(&CompactionOutcome::Busy).await;
    assert!(waits.iter().all(|wait| *wait < Duration::from_secs(10)), "{waits:?}");
}

#[tokio::test]
async fn id_of_old_flushed_save_cannot_be_reused() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    let saved = |number: u64, which: u128, read: u64, text: &str| {
        save("a", number, which, read, SnapshotData::Inline(Bytes::copy_from_slice(text.as_bytes())))
    };
    for number in 1..=15 {
        harness.apply(vec![saved(number, u128::from(number), number - 1, "first")]).await;
        harness.flush().await;
    }
    // The first save drops out of the recent saves in the middle of this batch.
    let late = [saved(16, 16, 15, "first"), saved(17, 17, 16, "first"), saved(18, 1, 17, "second")];
    let replies = harness.apply(late.to_vec()).await;
    assert_eq!(replies.last(), Some(&Reply::SaveSnapshot(Err(Refusal::Forgotten))));
    harness.flush().await;
    assert_eq!(harness.apply(vec![saved(18, 1, 17, "second")]).await, [Reply::SaveSnapshot(Err(Refusal::Forgotten))]);
    harness.check().await;
}
