//! Segment lifecycle: freeing, recycling and copy-forward.

use futures::future::try_join_all;

use super::*;
use crate::log::preallocator::{BUSY_TIME, RETAINED_MAX};

async fn segment_names(fs: &MemoryFs) -> Vec<String> {
    let mut names = Fs::list(fs, Path::new(DIR)).await.expect("list");
    names.retain(|name| name.ends_with(".segment"));
    names
}

/// The current segment, the spare, and one freed segment retained for recycling.
const IDLE_SEGMENTS: usize = 3;

#[tokio::test]
async fn segments_are_freed_when_shards_advance_at_different_rates() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let (fast, slow) = (running.log.shard(A), running.log.shard(B));
    for round in 0..40 {
        append(&fast, entries(1, round * 10..round * 10 + 10, 200)).await.expect("append");
        append(&slow, entries(1, round..round + 1, 20)).await.expect("append");
        if round >= 2 {
            fast.purge(id(1, round * 10 - 1)).await.expect("purge");
            slow.purge(id(1, round - 2)).await.expect("purge");
        }
    }
    assert!(running.log.segment_count() <= 8, "{}", running.log.segment_count());
    until("freed files are gone", || running.log.shared.lock().freed.len() <= 1).await;
    assert!(segment_names(&fs).await.len() <= 10, "{:?}", segment_names(&fs).await);
    let expected = [content(&running.log, A).await.expect("read"), content(&running.log, B).await.expect("read")];
    running.kill().await;
    fs.crash(|| false);
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!([content(&log, A).await.expect("read"), content(&log, B).await.expect("read")], expected);
    assert_eq!(expected[1].entries, entries(1, 38..40, 20));
}

/// Fills more segments than are retained, one entry each, and frees them all together. Returns the next index.
async fn free_in_a_burst(shard: &ShardLog) -> u64 {
    let end = 2 * RETAINED_MAX as u64;
    append(shard, entries(1, 0..end, 3_000)).await.expect("append");
    shard.purge(id(1, end - 1)).await.expect("purge");
    tokio::time::sleep(BUSY_TIME / 2).await;
    end
}

#[tokio::test(start_paused = true)]
async fn busy_log_recycles_freed_segments_and_deletes_the_rest_when_idle() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let (a, freed) = (running.log.shard(A), || running.log.shared.lock().freed.len());
    let next = free_in_a_burst(&a).await;
    assert_eq!(freed(), RETAINED_MAX);
    let files = segment_names(&fs).await.len();
    for index in next..next + 5 {
        append(&a, entries(1, index..index + 1, 3_000)).await.expect("append");
        tokio::time::sleep(BUSY_TIME / 2).await;
        assert!(running.log.shared.lock().spare.as_ref().is_some_and(|spare| spare.recycled), "after entry {index}");
        assert!(segment_names(&fs).await.len() <= files, "no segment is created");
    }
    assert!(freed() > 1);
    tokio::time::sleep(BUSY_TIME).await;
    assert_eq!((freed(), segment_names(&fs).await.len()), (1, running.log.segment_count() + 2));
}

#[tokio::test(start_paused = true)]
async fn shrink_retains_no_freed_segment_until_the_next_segment_starts() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    let next = free_in_a_burst(&a).await;
    running.log.shrink();
    tokio::time::sleep(BUSY_TIME / 10).await;
    assert_eq!(segment_names(&fs).await.len(), 2, "the current one and the spare");
    append(&a, entries(1, next..next + 3, 3_000)).await.expect("append");
    a.purge(id(1, next + 2)).await.expect("purge");
    tokio::time::sleep(2 * BUSY_TIME).await;
    assert_eq!(segment_names(&fs).await.len(), IDLE_SEGMENTS);
}

#[tokio::test(start_paused = true)]
async fn retained_segments_do_not_resurrect_entries_after_power_loss() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let next = free_in_a_burst(&running.log.shard(A)).await;
    let live = entries(1, next..next + 3, 3_000);
    append(&running.log.shard(A), live.clone()).await.expect("append");
    running.kill().await;
    fs.crash(|| false);
    let running = start(&fs, small()).await;
    assert_eq!(content(&running.log, A).await.expect("read").entries, live);
    tokio::time::sleep(2 * BUSY_TIME).await;
    assert!(segment_names(&fs).await.len() <= live.len() + IDLE_SEGMENTS, "{:?}", segment_names(&fs).await);
}

#[tokio::test]
async fn copy_forward_frees_the_segments_that_a_slow_shard_pins() {
    let fs = MemoryFs::new();
    let settings = || LogSettings { cache_bytes_max: 500, ..small() };
    let running = start(&fs, settings()).await;
    let (fast, slow) = (running.log.shard(A), running.log.shard(B));
    slow.save_vote(Bytes::from_static(b"the vote of the slow one")).await.expect("vote");
    append(&slow, entries(1, 3..9, 100)).await.expect("append");
    append(&fast, entries(1, 0..100, 300)).await.expect("append");
    append(&slow, entries(1, 9..10, 100)).await.expect("append");
    slow.purge(id(1, 4)).await.expect("purge");
    fast.purge(id(1, 99)).await.expect("purge");
    let pins = running.log.pins();
    assert_eq!((pins[0].shard, pins[0].oldest_segment), (B, 1));
    assert!(pins[0].segments_behind >= 5 && running.log.segment_count() > 5, "{pins:?}");

    assert_eq!(running.log.copy_forward(B).await.expect("copy"), 4, "entries 5 to 8; 9 is in the current segment");
    until("the old segments are freed", || running.log.segment_count() <= 2).await;
    until("their files are deleted", || running.log.shared.lock().freed.len() <= 1).await;
    assert!(segment_names(&fs).await.len() <= IDLE_SEGMENTS + 1);
    append(&slow, entries(1, 10..12, 100)).await.expect("append");
    let expected = content(&running.log, B).await.expect("read");
    assert_eq!(expected.entries, entries(1, 5..12, 100));

    running.kill().await;
    fs.crash(|| false);
    let running = start(&fs, settings()).await;
    assert_eq!(content(&running.log, B).await.expect("read"), expected);
    // Copied entries can be truncated and purged like any other.
    let slow = running.log.shard(B);
    slow.truncate_after(Some(6)).await.expect("truncate");
    append(&slow, entries(2, 7..8, 10)).await.expect("append");
    slow.purge(id(1, 5)).await.expect("purge");
    running.kill().await;
    let (log, _writer, _) = open(&fs, settings()).await.expect("open");
    let mut left = entries(1, 6..7, 100);
    left.extend(entries(2, 7..8, 10));
    assert_eq!(content(&log, B).await.expect("read").entries, left);
}

#[tokio::test]
async fn repeated_copy_forward_survives_each_restart() {
    let fs = MemoryFs::new();
    let mut running = start(&fs, small()).await;
    append(&running.log.shard(B), entries(1, 0..4, 300)).await.expect("append");
    for round in 0..6 {
        let fast = running.log.shard(A);
        append(&fast, entries(1, round * 20..round * 20 + 20, 300)).await.expect("append");
        fast.purge(id(1, round * 20 + 19)).await.expect("purge");
        running.log.copy_forward(B).await.expect("copy");
        until("the old segments are freed", || running.log.segment_count() <= 2).await;
        running.kill().await;
        fs.crash(|| false);
        running = start(&fs, small()).await;
        assert_eq!(content(&running.log, B).await.expect("read").entries, entries(1, 0..4, 300));
    }
}

#[tokio::test]
async fn stale_data_in_a_recycled_segment_is_never_read() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    let mut old = Vec::new();
    for index in 0..60 {
        append(&a, entries(1, index..index + 1, 300)).await.expect("append");
        if index >= 20 {
            a.purge(id(1, index - 20)).await.expect("purge");
        }
        if old.is_empty() && running.log.segment_count() > 1 {
            old = file_bytes(&fs, "0000000001.segment").await.to_vec();
        }
    }
    let current = running.log.shared.lock().current;
    let expected = content(&running.log, A).await.expect("read");
    running.kill().await;
    let name = format!("{current:010}.segment");
    let bytes = file_bytes(&fs, &name).await;
    let opening = frame::FrameHeader::decode(&bytes).expect("an opening");
    let body = bytes.slice(64..opening.frame_bytes());
    assert!(segment_header::Opening::decode(body).expect("an opening").recycled, "the segment was used before");

    let (log, _writer, report) = open(&fs.duplicate(), small()).await.expect("open");
    assert_eq!(report.torn_tail, None);
    assert_eq!(content(&log, A).await.expect("read"), expected);

    // An old frame is ignored even at the exact offset of the next frame, without zeros before it.
    let old = &old[frame::FrameHeader::decode(&old).expect("an opening").frame_bytes()..];
    let old = &old[..frame::FrameHeader::decode(old).expect("a frame").frame_bytes()];
    overwrite(&fs, &name, frames_end(&bytes), old).await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(content(&log, A).await.expect("read"), expected);
}

/// The offset after a segment's last frame.
fn frames_end(bytes: &[u8]) -> usize {
    let mut end = 0;
    while let Ok(header) = frame::FrameHeader::decode(&bytes[end..]) {
        end += header.frame_bytes();
    }
    end
}

#[tokio::test]
async fn reader_can_still_read_a_freed_segment() {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { cache_bytes_max: 0, ..small() }).await;
    let a = running.log.shard(A);
    for index in 0..25 {
        append(&a, entries(1, index..index + 1, 300)).await.expect("append");
    }
    let plan = read_plan(&running.log, 0..5);
    let first_of_second = (0..25).find(|index| location(&running.log, *index).segment == 2).expect("it has rolled");
    a.purge(id(1, first_of_second - 1)).await.expect("purge");
    // The segment is now retained, and the appends below would recycle it.
    until("the segment is free", || {
        let state = running.log.shared.lock();
        state.freed.len() == 1 && state.spare.is_some()
    })
    .await;
    for index in 25..60 {
        append(&a, entries(1, index..index + 1, 300)).await.expect("append");
    }
    assert!(!segment_names(&fs).await.contains(&"0000000001.segment".to_owned()));
    let read = read::fetch(&running.log.shared, A, plan).await;
    assert_eq!(read.expect("read"), entries(1, 0..5, 300));
}

fn location(log: &Log, index: u64) -> index::Location {
    log.shared.lock().shards[&A].index.get(index).expect("in the log").location
}

fn read_plan(log: &Log, range: std::ops::Range<u64>) -> Vec<read::Planned> {
    read::plan(&log.shared.lock(), A, range, usize::MAX)
}

#[tokio::test]
async fn shard_without_entries_keeps_its_vote_and_purge_point_when_old_segments_are_freed() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let (fast, quiet) = (running.log.shard(A), running.log.shard(B));
    quiet.save_vote(Bytes::from_static(b"the only vote")).await.expect("vote");
    quiet.purge(id(3, 77)).await.expect("purge");
    for round in 0..10 {
        append(&fast, entries(1, round * 10..round * 10 + 10, 300)).await.expect("append");
        fast.purge(id(1, round * 10 + 8)).await.expect("purge");
    }
    until("the first segment is gone", || !running.log.shared.lock().segments.contains_key(&1)).await;
    running.shut_down().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    let state = log.shard(B).state();
    assert_eq!((state.vote, state.purged), (Some(Bytes::from_static(b"the only vote")), Some(id(3, 77))));
    assert_eq!(state.last, Some(id(3, 77)));
}

#[tokio::test]
async fn new_segment_size_takes_effect_with_the_next_segment() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..30, 300)).await.expect("append");
    running.kill().await;
    let larger = || LogSettings { segment_bytes: 16384, ..small() };
    let running = start(&fs, larger()).await;
    append(&running.log.shard(A), entries(1, 30..90, 300)).await.expect("append");
    running.shut_down().await;
    let running = start(&fs, small()).await;
    assert_eq!(content(&running.log, A).await.expect("read").entries, entries(1, 0..90, 300));
    append(&running.log.shard(A), entries(1, 90..120, 300)).await.expect("append");
    assert_eq!(content(&running.log, A).await.expect("read").entries, entries(1, 0..120, 300));
}

#[tokio::test]
async fn entry_too_large_for_the_current_segment_size_is_not_copied_forward() {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { segment_bytes: 16384, ..small() }).await;
    for shard in [B, A] {
        append(&running.log.shard(shard), entries(1, 0..1, 10_000)).await.expect("append");
    }
    running.shut_down().await;
    let running = start(&fs, small()).await;
    assert_eq!(running.log.copy_forward(B).await.expect("copy"), 0);
    running.shut_down().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(content(&log, B).await.expect("read").entries, entries(1, 0..1, 10_000));
}

#[tokio::test]
async fn frame_is_padded_to_the_end_of_its_page_and_no_further() {
    let (fs, name) = (MemoryFs::new(), "0000000001.segment");
    let running = start(&fs, LogSettings { segment_bytes: 16384, ..small() }).await;
    let shard = running.log.shard(A);
    append(&shard, entries(1, 0..1, 2000)).await.expect("append");
    overwrite(&fs, name, 8191, &[7, 7]).await;
    append(&shard, entries(1, 1..2, 3000)).await.expect("append");
    assert_eq!(file_bytes(&fs, name).await[8191..8193], [0, 7]);
}

#[tokio::test]
async fn entries_truncated_or_purged_during_a_copy_are_not_copied() {
    let fs = MemoryFs::new();
    let settings = || LogSettings { cache_bytes_max: 0, ..small() };
    let running = start(&fs, settings()).await;
    let slow = running.log.shard(B);
    append(&slow, entries(1, 0..3, 100)).await.expect("append");
    append(&running.log.shard(A), entries(1, 0..20, 300)).await.expect("append");
    fs.hold_reads(true);
    let mut copying = Box::pin(running.log.copy_forward(B));
    assert!(futures::poll!(&mut copying).is_pending());
    slow.purge(id(1, 0)).await.expect("purge");
    slow.truncate_after(Some(1)).await.expect("truncate");
    append(&slow, entries(2, 2..3, 100)).await.expect("append");
    fs.hold_reads(false);
    assert_eq!(copying.await.expect("copy"), 1);
    running.kill().await;
    let (log, _writer, _) = open(&fs, settings()).await.expect("open");
    assert_eq!(content(&log, B).await.expect("read").entries, [entries(1, 1..2, 100), entries(2, 2..3, 100)].concat());
}

#[tokio::test]
async fn queued_votes_truncations_purges_or_copies_can_exceed_a_segment() {
    const MANY: u64 = 200;
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3 * MANY, 10)).await.expect("append");
    assert!(running.log.copy_forward(A).await.expect("copy") > MANY);
    try_join_all((0..MANY).map(|vote| a.save_vote(vote.to_string().into()))).await.expect("votes");
    try_join_all((2 * MANY..3 * MANY).rev().map(|kept| a.truncate_after(Some(kept)))).await.expect("truncations");
    try_join_all((0..MANY).map(|index| a.purge(id(1, index)))).await.expect("purges");
    let expected = content(&running.log, A).await.expect("read");
    running.kill().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(content(&log, A).await.expect("read"), expected);
}

#[tokio::test]
async fn shutdown_writes_the_commit_index_even_if_the_segment_is_nearly_full() {
    for bytes in (1_600..2_000).step_by(8) {
        let fs = MemoryFs::new();
        let running = start(&fs, small()).await;
        let a = running.log.shard(A);
        append(&a, entries(1, 0..1, 2_000)).await.expect("append");
        append(&a, entries(1, 1..2, bytes)).await.expect("append");
        a.save_committed(Some(id(1, 1)));
        running.shut_down().await;
        let (log, _writer, report) = open(&fs, small()).await.expect("open");
        assert_eq!((log.shard(A).state().committed, report.closed), (Some(id(1, 1)), true), "{bytes}");
    }
}

#[tokio::test]
async fn partly_preallocated_segment_is_deleted_at_the_next_start() {
    let fs = MemoryFs::new();
    start(&fs, small()).await.shut_down().await;
    let left = Path::new(DIR).join("0000000007.preparing");
    fs.open(&left, OpenMode::Create).await.expect("is created");
    open(&fs, small()).await.expect("open");
    assert!(!fs.exists(&left).await.expect("exists"));
}
