//! The WAL's guarantees: ordering, durability, limits and fatal errors.

use super::*;
use crate::log::settings::VOTE_BYTES_MAX;

#[tokio::test]
async fn callbacks_run_in_submission_order_across_shards() {
    let running = start(&MemoryFs::new(), small()).await;
    let results = Arc::new(Mutex::new(Vec::new()));
    for number in 0..60_u64 {
        let shard = running.log.shard(if number % 3 == 0 { A } else { B });
        let next = shard.state().last.map_or(0, |last| last.index + 1);
        let results = results.clone();
        let on_durable: OnDurable = Box::new(move |result| {
            result.expect("durable");
            results.lock().expect("unpoisoned").push(number);
        });
        shard.append(entries(1, next..next + 1 + number % 4, 100), on_durable);
    }
    until("all are durable", || results.lock().expect("unpoisoned").len() == 60).await;
    assert!(results.lock().expect("unpoisoned").is_sorted());
}

#[tokio::test]
async fn entries_are_readable_before_they_are_durable() {
    let (log, writer, _) = open(&MemoryFs::new(), small()).await.expect("open");
    let a = log.shard(A);
    let (sender, receiver) = tokio::sync::oneshot::channel();
    a.append(entries(1, 0..5, 30), Box::new(|result| drop(sender.send(result))));
    assert_eq!(a.read(0..5, usize::MAX).await.expect("read"), entries(1, 0..5, 30));
    assert_eq!(a.durable_index(), None);
    let mut durable = a.durable();
    let writer = tokio::spawn(writer.run());
    receiver.await.expect("the callback runs").expect("durable");
    durable.wait_for(|durable| *durable == Some(4)).await.expect("the durable index advances");
    assert_eq!(a.durable_index(), Some(4));
    log.shutdown().await.expect("shut down");
    writer.await.expect("ended");
}

#[tokio::test]
async fn durable_index_waiters_are_notified_when_the_log_fails() {
    let fs = MemoryFs::new();
    let a = start(&fs, small()).await.log.shard(A);
    append(&a, entries(1, 0..1, 30)).await.expect("append");
    let mut durable = a.durable();
    fs.fail_sync_after(0);
    append(&a, entries(1, 1..2, 30)).await.expect_err("its sync fails");
    let results = tokio::time::timeout(DEADLINE, durable.wait_for(|durable| *durable == Some(1))).await;
    assert!(results.expect("the waiter is notified").is_err());
    assert!(a.durable().has_changed().is_err(), "a later subscriber sees a closed channel");
    assert_eq!(a.durable_index(), Some(0));
}

#[tokio::test]
async fn durable_index_decreases_when_entries_are_replaced() {
    let (log, writer, _) = open(&MemoryFs::new(), small()).await.expect("open");
    let a = log.shard(A);
    let writer = tokio::spawn(writer.run());
    append(&a, entries(1, 0..10, 30)).await.expect("append");
    let truncated = a.truncate_after(Some(4));
    a.append(entries(2, 5..8, 30), Box::new(|_| {}));
    assert_eq!(a.durable_index(), Some(4), "the new entries are not synced");
    truncated.await.expect("truncate");
    until("the new entries are durable", || a.durable_index() == Some(7)).await;
    assert_eq!(a.entry_id(7), Some(id(2, 7)));
    writer.abort();
}

#[tokio::test]
async fn invalid_operations_are_rejected_and_change_nothing() {
    let running = start(&MemoryFs::new(), small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 30)).await.expect("append");
    let before = content(&running.log, A).await.expect("read");
    assert!(matches!(append(&a, entries(1, 4..5, 30)).await, Err(LogError::Misplaced { .. })), "a gap");
    assert!(matches!(append(&a, entries(1, 2..3, 30)).await, Err(LogError::Misplaced { .. })), "written twice");
    let bytes_max = small().payload_bytes_max();
    assert!(matches!(append(&a, entries(1, 3..4, bytes_max + 1)).await, Err(LogError::EntryTooLarge { .. })));
    assert!(matches!(a.save_vote(Bytes::from(vec![1; VOTE_BYTES_MAX + 1])).await, Err(LogError::Misplaced { .. })));
    a.save_committed(Some(id(1, 1)));
    assert!(matches!(a.truncate_after(Some(0)).await, Err(LogError::Misplaced { .. })), "it is committed");
    assert_eq!(content(&running.log, A).await.expect("read").entries, before.entries);
    append(&a, entries(1, 3..4, bytes_max)).await.expect("the largest fits");
    a.purge(id(1, 2)).await.expect("purge");
    assert!(matches!(a.truncate_after(Some(1)).await, Err(LogError::Misplaced { .. })), "it is purged");
}

#[tokio::test]
async fn reads_return_the_stored_part_of_a_range_up_to_the_byte_limit() {
    for cache_bytes_max in [0, 1 << 20] {
        let running = start(&MemoryFs::new(), LogSettings { cache_bytes_max, ..small() }).await;
        let a = running.log.shard(A);
        append(&a, entries(1, 0..20, 300)).await.expect("append");
        a.purge(id(1, 4)).await.expect("purge");
        assert_eq!(a.read(5..20, usize::MAX).await.expect("read"), entries(1, 5..20, 300));
        assert_eq!(a.read(5..20, 1000).await.expect("read"), entries(1, 5..8, 300));
        assert_eq!(a.read(5..20, 0).await.expect("read"), entries(1, 5..6, 300));
        assert_eq!(a.read(7..7, 1000).await.expect("read"), []);
        assert_eq!(a.read(0..7, usize::MAX).await.expect("read"), entries(1, 5..7, 300));
        assert_eq!(a.read(18..21, usize::MAX).await.expect("read"), entries(1, 18..20, 300));
        assert_eq!(a.read(20..21, usize::MAX).await.expect("read"), []);
        assert_eq!((a.entry_id(4), a.entry_id(3), a.entry_id(19)), (Some(id(1, 4)), None, Some(id(1, 19))));
    }
}

#[tokio::test]
async fn synced_payloads_are_evicted_above_the_cache_limit() {
    let running = start(&MemoryFs::new(), LogSettings { cache_bytes_max: 2000, ..small() }).await;
    for shard in [A, B] {
        append(&running.log.shard(shard), entries(1, 0..10, 300)).await.expect("append");
    }
    let cached = |shard| running.log.shared.lock().shard(shard).index.cached_bytes();
    assert!(cached(A) + cached(B) <= 2000, "{} and {}", cached(A), cached(B));
    assert!(cached(A) > 0 && cached(B) > 0, "the newest stay");
}

#[tokio::test]
async fn one_append_can_span_many_batches() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..100, 400)).await.expect("append");
    assert!(running.log.segment_count() > 10);
    running.kill().await;
    let running = start(&fs, small()).await;
    assert_eq!(content(&running.log, A).await.expect("read").entries, entries(1, 0..100, 400));
}

#[tokio::test]
async fn failed_sync_or_write_is_fatal() {
    for sync in [true, false] {
        let fs = MemoryFs::new();
        let running = start(&fs, small()).await;
        let (a, b) = (running.log.shard(A), running.log.shard(B));
        append(&a, entries(1, 0..2, 30)).await.expect("append");
        until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
        if sync {
            fs.fail_sync_after(0)
        } else {
            fs.fail_write_after(0)
        }
        // Two operations share the failing batch. The rest come later, when the disk would work again.
        let vote = b.save_vote(Bytes::from_static(b"vote"));
        assert!(matches!(append(&a, entries(1, 2..3, 30)).await, Err(LogError::Broken { .. })));
        assert!(matches!(vote.await, Err(LogError::Broken { .. })));
        assert!(matches!(append(&b, entries(1, 0..1, 30)).await, Err(LogError::Broken { .. })));
        assert!(matches!(a.truncate_after(None).await, Err(LogError::Broken { .. })));
        assert!(matches!(a.read(0..1, 10).await, Err(LogError::Broken { .. })));
        assert!(matches!(running.log.failed().await, LogError::Io { .. }));
        assert!(running.log.shutdown().await.is_err());
        assert_eq!(a.durable_index(), Some(1));
    }
}

#[tokio::test]
async fn failure_outside_the_writer_is_reported_to_waiters_in_order() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..1, 30)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    let results = Arc::new(Mutex::new(Vec::new()));
    let append_one = |index: u64| {
        let results = results.clone();
        a.append(
            entries(1, index..index + 1, 30),
            Box::new(move |result| results.lock().expect("unpoisoned").push(result.is_ok())),
        );
    };
    fs.hold_syncs(true);
    append_one(1);
    until("the writer has taken it", || running.log.shared.lock().queue.is_empty()).await;
    append_one(2);
    running.log.shared.fail(LogError::Panicked);
    assert!(results.lock().expect("unpoisoned").is_empty(), "the first is still being synced");
    fs.hold_syncs(false);
    until("both complete", || results.lock().expect("unpoisoned").len() == 2).await;
    assert_eq!(*results.lock().expect("unpoisoned"), [true, false]);
}

#[tokio::test]
async fn operations_fail_when_the_writer_is_dropped() {
    let (log, writer, _) = open(&MemoryFs::new(), small()).await.expect("open");
    let vote = log.shard(A).save_vote(Bytes::from_static(b"vote"));
    drop(writer);
    assert!(matches!(vote.await, Err(LogError::Stopped)));
    assert!(matches!(append(&log.shard(A), entries(1, 0..1, 1)).await, Err(LogError::Stopped)));
    log.shutdown().await.expect("it has stopped");
}

#[tokio::test]
async fn shutdown_drains_the_queue_and_closes_the_log() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    a.append(entries(1, 0..3, 30), Box::new(|_| {}));
    a.save_committed(Some(id(1, 2)));
    running.shut_down().await;
    fs.crash(|| false);
    let (log, _writer, report) = open(&fs, small()).await.expect("open");
    assert!(report.closed && report.torn_tail.is_none());
    let state = log.shard(A).state();
    assert_eq!((state.last, state.committed), (Some(id(1, 2)), Some(id(1, 2))));
}

/// A copy of the disk with only its synced state.
fn after_power_loss(fs: &MemoryFs) -> MemoryFs {
    let crashed = fs.duplicate();
    crashed.crash(|| false);
    crashed
}

#[tokio::test(start_paused = true)]
async fn commit_index_is_not_reported_on_disk_before_it_is_synced() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 30)).await.expect("append");
    a.save_committed(Some(id(1, 2)));
    for (is_held, next, expected) in [(true, 3, 0), (false, 4, 3)] {
        fs.hold_syncs(is_held);
        a.append(entries(1, next..next + 1, 30), Box::new(|_| {}));
        tokio::time::sleep(2 * small().idle_close_after).await;
        let (restarted, _writer, _) = open(&after_power_loss(&fs), small()).await.expect("opens");
        assert_eq!([a.committed_on_disk_end(), restarted.shard(A).committed_on_disk_end()], [expected; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn commit_index_is_written_when_idle_even_if_the_last_batch_was_closed() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 30)).await.expect("append");
    for committed in 1..=2 {
        tokio::time::sleep(small().idle_close_after / 2).await;
        a.save_committed(Some(id(1, committed)));
        tokio::time::sleep(2 * small().idle_close_after).await;
        let (restarted, _writer, report) = open(&after_power_loss(&fs), small()).await.expect("opens");
        assert_eq!((restarted.shard(A).state().committed, report.closed), (Some(id(1, committed)), true));
    }
}

#[tokio::test]
async fn idle_log_writes_one_closing_frame() {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { idle_close_after: Duration::from_millis(2), ..small() }).await;
    append(&running.log.shard(A), entries(1, 0..3, 30)).await.expect("append");
    let deadline = tokio::time::Instant::now() + DEADLINE;
    loop {
        let (_, _writer, report) = open(&fs.duplicate(), small()).await.expect("open");
        if report.closed {
            assert_eq!(report.last_batch, 3, "an opening, a data and a closing frame");
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "it was never closed");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    tokio::time::sleep(Duration::from_millis(20)).await;
    let (_, _writer, report) = open(&fs.duplicate(), small()).await.expect("open");
    assert_eq!(report.last_batch, 3, "one closing frame is enough");
    running.kill().await;
}

#[tokio::test]
async fn commit_index_beyond_the_log_is_written_once_the_log_reaches_it() {
    // As during a checkpoint install: the commit index is known before the log is purged up to it.
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 30)).await.expect("append");
    a.save_committed(Some(id(2, 100)));
    append(&a, entries(1, 3..4, 30)).await.expect("append");
    a.truncate_after(Some(1)).await.expect("truncate");
    let (log, _writer, _) = open(&fs.duplicate(), small()).await.expect("opens");
    assert_eq!(log.shard(A).state().committed, None);
    a.purge(id(2, 100)).await.expect("purge");
    append(&a, entries(2, 101..102, 30)).await.expect("append");
    let (log, _writer, _) = open(&fs.duplicate(), small()).await.expect("opens");
    let state = log.shard(A).state();
    assert_eq!((state.committed, state.purged, state.last), (Some(id(2, 100)), Some(id(2, 100)), Some(id(2, 101))));
    running.kill().await;
}

#[tokio::test]
async fn commit_index_of_a_shard_without_records_is_not_persisted() {
    // If the shard appeared in the next opening frame without any record naming it, the WAL would not reopen.
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    running.log.shard(B).save_committed(Some(id(1, 5)));
    append(&running.log.shard(A), entries(1, 0..30, 300)).await.expect("append");
    running.shut_down().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("opens");
    assert!(log.shared.lock().shards.keys().eq(&[A]));
}

#[tokio::test]
async fn invalid_settings_are_rejected() {
    for settings in [
        LogSettings { segment_bytes: 4000, ..small() },
        LogSettings { segment_bytes: 4096, shards_max: 64, ..small() },
        LogSettings { shards_max: 0, ..small() },
        LogSettings { segment_bytes: u32::MAX - 4095, ..small() },
    ] {
        assert!(matches!(open(&MemoryFs::new(), settings).await, Err(LogError::Unusable { .. })));
    }
}

#[tokio::test]
async fn full_disk_stalls_the_log_until_space_is_freed() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 300)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    fs.limit_growth(Some(1000));
    let log = a.clone();
    let waiting = tokio::spawn(async move { append(&log, entries(1, 3..40, 300)).await });
    until("the preallocated space is used", || a.durable_index() > Some(2)).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert!(!waiting.is_finished() && a.durable_index() < Some(39));
    fs.limit_growth(None);
    waiting.await.expect("no panic").expect("the append resumes");
    running.shut_down().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, 0..40, 300));
}

/// A WAL of four segments with one entry each, on a disk without space for a fifth.
async fn on_a_full_disk(fs: &MemoryFs) -> Running {
    let running = start(fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 3000)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    fs.limit_growth(Some(0));
    append(&a, entries(1, 3..4, 3000)).await.expect("append");
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    running
}

#[tokio::test(start_paused = true)]
async fn purge_on_a_full_disk_does_not_wait_for_an_append_queued_with_it() {
    let running = on_a_full_disk(&MemoryFs::new()).await;
    let a = running.log.shard(A);
    let both = async { tokio::try_join!(biased; a.purge(id(1, 2)), append(&a, entries(1, 4..5, 3000))) };
    tokio::time::timeout(DEADLINE, both).await.expect("the purge frees space").expect("both succeed");
}

/// Copies shard A forward on a full disk. A has `of_a` entries of 100 kB, and B has `of_b` such entries in the last segment.
/// Returns the number copied.
async fn copy_on_a_full_disk(of_a: u64, of_b: u64, is_oldest_shared: bool) -> (Running, u64) {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { segment_bytes: 4 << 20, ..small() }).await;
    let (a, b) = (running.log.shard(A), running.log.shard(B));
    append(&b, entries(1, 0..1, 30)).await.expect("append");
    append(&a, entries(1, 0..of_a, 100_000)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    fs.limit_growth(Some(0));
    let (last_segment, mut end, mut in_the_last) = (running.log.current_segment() + 1, 1, 0);
    while in_the_last < of_b {
        append(&b, entries(1, end..end + 1, 100_000)).await.expect("append");
        end += 1;
        in_the_last += u64::from(running.log.current_segment() == last_segment);
    }
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    if !is_oldest_shared {
        b.purge(id(1, end - 1)).await.expect("purge");
    }
    let copied = tokio::time::timeout(DEADLINE, running.log.copy_forward(A)).await.expect("it ends").expect("copy");
    (running, copied)
}

#[tokio::test(start_paused = true)]
async fn copy_that_frees_nothing_leaves_space_in_the_last_segment_of_a_full_disk() {
    for (of_a, of_b) in [(120, 1), (9, 38)] {
        let (running, copied) = copy_on_a_full_disk(of_a, of_b, true).await;
        assert!(copied < of_a, "{copied} of {of_a}");
        let a = running.log.shard(A);
        tokio::time::timeout(DEADLINE, a.purge(id(1, of_a - 1))).await.expect("the purge is not blocked").expect("purge");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_that_fits_frees_space_on_a_full_disk() {
    let (running, copied) = copy_on_a_full_disk(15, 1, false).await;
    assert_eq!(copied, 15);
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn high_water_mark_is_written_while_waiting_for_space() {
    let fs = MemoryFs::new();
    let running = on_a_full_disk(&fs).await;
    let a = running.log.shard(A);
    let name = "0000000004.segment";
    let early = file_bytes(&fs, name).await;
    append(&a, entries(1, 4..5, 30)).await.expect("it fits");
    assert!(tokio::time::timeout(DEADLINE / 2, append(&a, entries(1, 5..6, 3000))).await.is_err(), "the append waits for space");
    running.kill().await;
    fs.limit_growth(None);
    overwrite(&fs, name, 0, &early).await;
    assert!(matches!(open(&fs, small()).await, Err(LogError::Corrupt { .. })));
}

#[tokio::test(start_paused = true)]
async fn purge_on_a_full_disk_frees_space_for_the_append_queued_after_it() {
    let fs = MemoryFs::new();
    let running = on_a_full_disk(&fs).await;
    let a = running.log.shard(A);
    fs.hold_syncs(true);
    let first = a.purge(id(1, 2));
    tokio::time::sleep(Duration::from_millis(1)).await;
    let second_purge = async {
        let second = a.purge(id(1, 3));
        fs.hold_syncs(false);
        second.await
    };
    tokio::try_join!(biased; append(&a, entries(1, 4..5, 3000)), second_purge, first).expect("all succeed");
}

#[tokio::test(start_paused = true)]
async fn preallocation_is_not_retried_without_space_for_a_whole_segment() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    fs.limit_growth(Some(u64::from(small().segment_bytes) * 3 / 2));
    append(&running.log.shard(A), entries(1, 0..1, 30)).await.expect("the first segment fits");
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    // The writer is idle, so any write now would be a preallocation, and would fail the WAL.
    fs.fail_write_after(0);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(running.log.shared.failed.borrow().is_none());
    fs.fail_write_after(u64::MAX);
    fs.limit_growth(None);
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
}

#[tokio::test]
async fn log_with_more_than_shards_max_shards_is_rejected() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    for shard in [A, B] {
        append(&running.log.shard(shard), entries(1, 0..1, 10)).await.expect("append");
    }
    running.shut_down().await;
    assert!(matches!(open(&fs, LogSettings { shards_max: 1, ..small() }).await, Err(LogError::Unusable { .. })));
    open(&fs, small()).await.expect("nothing was changed");
}

#[tokio::test]
async fn log_on_a_full_disk_can_be_shut_down() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 300)).await.expect("append");
    fs.limit_growth(Some(0));
    let (sender, waiting) = tokio::sync::oneshot::channel();
    a.append(entries(1, 3..60, 300), Box::new(|result| drop(sender.send(result))));
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    tokio::time::timeout(DEADLINE, running.shut_down()).await.expect("in time");
    assert!(matches!(waiting.await.expect("the callback runs"), Err(LogError::Stopped)));
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert!(log.shard(A).state().last >= Some(id(1, 2)));
}

#[tokio::test]
async fn directory_lock_is_held_until_the_log_stops_after_its_last_handle_is_dropped() {
    let fs = MemoryFs::new();
    let held = fs.lock_dir(Path::new(DIR)).await.expect("it is free");
    let Running { log, writer } = start(&fs, LogSettings { dir_lock: Some(held.into()), ..small() }).await;
    let a = log.shard(A);
    drop(log);
    append(&a, entries(1, 0..3, 300)).await.expect("a handle is left");
    fs.lock_dir(Path::new(DIR)).await.expect_err("the WAL still holds the lock");
    a.append(entries(1, 3..60, 300), Box::new(drop));
    drop(a);
    tokio::time::timeout(DEADLINE, writer).await.expect("in time").expect("no panic");
    fs.lock_dir(Path::new(DIR)).await.expect("it is free again");
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(log.shard(A).state().last, Some(id(1, 59)), "the queued entries were written");
}

#[tokio::test]
async fn panic_in_a_callback_fails_the_log() {
    let running = start(&MemoryFs::new(), small()).await;
    let a = running.log.shard(A);
    a.append(entries(1, 0..1, 10), Box::new(|_| panic!("on purpose")));
    assert!(matches!(tokio::time::timeout(DEADLINE, running.log.failed()).await, Ok(LogError::Panicked)));
    assert!(matches!(append(&a, entries(1, 1..2, 10)).await, Err(LogError::Broken { .. })));
}

/// Sums the observed bytes and records.
#[derive(Default)]
struct Counter(Mutex<(usize, usize)>);

impl LogObserver for Counter {
    fn synced(&self, _: Duration, bytes: usize, records: usize) {
        let mut sums = self.0.lock().expect("unpoisoned");
        *sums = (sums.0 + bytes, sums.1 + records);
    }
}

#[tokio::test]
async fn observer_is_notified_of_every_sync() {
    let counter = Arc::new(Counter::default());
    let running = start(&MemoryFs::new(), LogSettings { observer: counter.clone(), ..small() }).await;
    for shard in [A, B] {
        append(&running.log.shard(shard), entries(1, 0..5, 100)).await.expect("append");
    }
    // The observer runs before the callback, so it has seen both batches.
    let (bytes, records) = *counter.0.lock().expect("unpoisoned");
    assert_eq!(records, 10);
    assert!(bytes > 1000);
}
