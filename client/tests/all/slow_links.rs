//! Clients on a high-latency or low-bandwidth link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_client::memory::MemoryCairn;
use cairn_client::{Error, NewSnapshot, Payload, Position, SequenceNumber, WriteReply};
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::common::{buffering_connector, first_write, late_connection, slow_connector};

#[tokio::test(start_paused = true)]
async fn shard_subscription_gets_a_full_window_after_many_others_have_ended() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let (cluster, mebibytes) = (MemoryCairn::new(), 8);
    let mut writer = cluster.client().journal("a").unwrap().claim().await.unwrap();
    for _ in 0..16 * mebibytes {
        writer.append(vec![7; 64 * 1024]).await.unwrap();
    }
    let node = cluster.clone();
    let far = cluster.builder().connector(move |address| late_connection(node.clone(), address, ROUND_TRIP)).build().unwrap();
    let shard = writer.journal().slice().shard(far.shards().await.unwrap());
    for _ in 0..100 {
        let mut at_the_end = far.follow_shard(shard, Position(u64::from(16 * mebibytes))).current().start();
        assert!(at_the_end.next().await.unwrap().is_none());
    }
    let (mut follow, started) = (far.follow_shard(shard, Position(0)).current().start(), Instant::now());
    while follow.next().await.unwrap().is_some() {}
    assert!(started.elapsed() < 3 * mebibytes * ROUND_TRIP, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn snapshots_that_together_exceed_the_attempt_timeout_are_sent_once() {
    const BYTES: usize = 400 * 1024;
    let (cluster, sent) = (MemoryCairn::new(), Arc::default());
    // 10 Mbit/s.
    let cairn = cluster.builder().connector(slow_connector(&cluster, 10_000, Arc::clone(&sent))).build().unwrap();
    let saves = (0..32).map(async |number| {
        let journal = cairn.journal(format!("account-{number}")).unwrap();
        let payload = Payload { bytes: vec![7; BYTES].into(), ..Payload::default() };
        journal.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(1), payload, ..NewSnapshot::default() }).await
    });
    try_join_all(saves).await.unwrap();
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 32 * BYTES + BYTES / 4, "{sent} bytes");
}

#[tokio::test(start_paused = true)]
async fn resume_does_not_wait_behind_abandoned_writes() {
    let (cluster, sent) = (MemoryCairn::new(), Arc::default());
    // The link would need 16 s to carry all the writes.
    let builder = cluster.builder().connector(slow_connector(&cluster, 16 * 1024, Arc::clone(&sent)));
    let mut writer = builder.deadline(Duration::from_secs(2)).build().unwrap().journal("a").unwrap().claim().await.unwrap();
    let mut last = None;
    for _ in 0..128 {
        last = Some(writer.submit(vec![7; 256 * 1024]).await.unwrap());
    }
    assert!(matches!(last.unwrap().await, Err(Error::Unknown { .. })));
    writer.resume().await.unwrap();
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 8 << 20, "{sent} bytes");
}

/// Starts a 256 KiB write at each of `moments` (in ms), and returns the outcomes. The link carries eight writes per second, and
/// 32 may be in flight.
async fn outcomes_on_a_slow_link(moments: impl IntoIterator<Item = u64>) -> Vec<Result<WriteReply, Error>> {
    let cluster = MemoryCairn::new();
    let builder = cluster.builder().connector(slow_connector(&cluster, 16 * 1024, Arc::default()));
    let cairn = builder.in_flight_bytes_max(8 << 20).deadline(Duration::from_secs(16)).connect().await.unwrap();
    let payload = Payload { bytes: vec![7; 256 * 1024].into(), ..Payload::default() };
    let writes = (0..).zip(moments).map(|(number, moment)| {
        let (cairn, write) = (cairn.clone(), first_write(number, payload.clone()));
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(moment)).await;
            cairn.write(&write).await
        })
    });
    try_join_all(writes).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn overload_acknowledges_what_the_link_carries_and_sheds_the_rest() {
    let outcomes = outcomes_on_a_slow_link((0..40_000).step_by(40)).await;
    // The writes started in the 12 s after the first deadline.
    let lasting = &outcomes[400..700];
    let stored = lasting.iter().filter(|outcome| outcome.is_ok()).count();
    let not_sent = lasting.iter().filter(|outcome| matches!(outcome, Err(Error::Unavailable { .. }))).count();
    assert!(stored >= 80 && stored + not_sent == lasting.len(), "{stored} are stored, {not_sent} were not sent");
}

#[tokio::test(start_paused = true)]
async fn burst_that_fits_the_deadline_is_stored_despite_one_late_write() {
    assert!(outcomes_on_a_slow_link([0; 104].into_iter().chain([8_100])).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn attempt_gets_its_full_timeout_on_a_link_with_a_large_buffer() {
    let (cluster, sent) = (MemoryCairn::new(), Arc::default());
    // 1 Mbit/s.
    let builder = cluster.builder().connector(buffering_connector(&cluster, 1_000, 1 << 20, Arc::clone(&sent)));
    let cairn = builder.attempt_timeout(Duration::from_secs(60)).deadline(Duration::from_secs(120)).connect().await.unwrap();
    cairn
        .write(&first_write(0, Payload { bytes: vec![7; 2 << 20].into(), ..Payload::default() }))
        .await
        .unwrap()
        .all_stored()
        .unwrap();
    assert!(sent.load(Ordering::Relaxed) < 3 << 20, "it is sent once");
}

#[tokio::test(start_paused = true)]
async fn small_save_overload_does_not_block_writes_or_cause_unknown_outcomes() {
    let cluster = MemoryCairn::new();
    let builder = cluster.builder().connector(slow_connector(&cluster, 10_000, Arc::default()));
    let cairn = builder.deadline(Duration::from_secs(16)).connect().await.unwrap();
    let payload = Payload { bytes: vec![7; 15 * 1024].into(), ..Payload::default() };
    // The link can carry 40% of these.
    let saves = (0..4_000).map(|number| {
        let journal = cairn.journal(format!("saved-{number}")).unwrap();
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(1), payload: payload.clone(), ..NewSnapshot::default() };
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(5 * number)).await;
            journal.save_snapshot(snapshot).await
        })
    });
    let saves = try_join_all(saves.collect::<Vec<_>>());
    tokio::time::sleep(Duration::from_secs(19)).await;
    let started = Instant::now();
    cairn.write(&first_write(0, Payload::default())).await.unwrap().all_stored().unwrap();
    assert!(started.elapsed() < Duration::from_secs(5), "the write took {:?}", started.elapsed());
    let outcomes = saves.await.unwrap();
    let saved = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    let not_sent = outcomes.iter().filter(|outcome| matches!(outcome, Err(Error::Unavailable { .. }))).count();
    assert!(saved >= 1_600 && saved + not_sent == outcomes.len(), "{saved} are saved, {not_sent} were not sent");
}
