//! Inline reads: a replay or recovery is first requested on a pipeline, and falls back to a streaming RPC if the server declines.
//! This is transparent to callers.

use std::time::Duration;

use cairn_api::{INLINE_RESPONSE_BYTES_MAX, MESSAGE_BYTES_MAX};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::v1::{Failure, Reason};
use cairn_client::{Error, Journal, WriterEpoch};
use futures::FutureExt;
use futures::future::try_join_all;

/// Creates a journal that was claimed once and has one event of `bytes`.
async fn journal_of(cluster: &MemoryCairn, bytes: usize) -> Journal {
    let journal = cluster.builder().deadline(Duration::from_secs(2)).build().unwrap().journal("a").unwrap();
    journal.claim().await.unwrap().append(vec![7; bytes]).await.unwrap();
    journal
}

/// Injects `first` into the next command, and `later` into all commands after it.
fn inject(cluster: &MemoryCairn, first: Fault, later: Fault) {
    let mut first = Some(first);
    cluster.inject(move |_| first.take().unwrap_or_else(|| later.clone()));
}

fn refused(reason: Reason) -> Fault {
    Fault::Refuse(Box::new(Failure::new(reason, "by the test")))
}

#[tokio::test(start_paused = true)]
async fn recovery_claims_once_for_any_inline_read_outcome() {
    // The last fault rejects the inline read, so the recovery falls back to a stream.
    for first in [Fault::None, Fault::LoseRequest, Fault::LoseAnswer, refused(Reason::Invalid)] {
        for bytes in [1, INLINE_RESPONSE_BYTES_MAX] {
            let cluster = MemoryCairn::new();
            let journal = journal_of(&cluster, bytes).await;
            inject(&cluster, first.clone(), Fault::None);
            let recovered = journal.recover().start().await.unwrap();
            assert_eq!(recovered.writer.unwrap().epoch(), Some(WriterEpoch(2)), "{first:?}");
            let events = recovered.events.collect_all().await.unwrap();
            assert_eq!(events.iter().map(|stored| stored.event.payload.bytes.len()).collect::<Vec<_>>(), [bytes]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_declined_after_its_claim_is_never_reported_as_unapplied() {
    let cluster = MemoryCairn::new();
    let journal = journal_of(&cluster, INLINE_RESPONSE_BYTES_MAX).await;
    inject(&cluster, Fault::None, refused(Reason::Overloaded));
    let outcome = journal.recover().start().await.map(drop);
    assert!(matches!(outcome, Err(Error::Unknown { .. })), "{outcome:?}");
    assert_eq!(journal.highest().await.unwrap().epoch, WriterEpoch(2));
    let outcome = journal.recover().start().await.map(drop);
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn inline_responses_exceeding_one_message_arrive_without_a_retry() {
    let bytes = INLINE_RESPONSE_BYTES_MAX - 1_000;
    let journal = journal_of(&MemoryCairn::new(), bytes).await;
    let started = tokio::time::Instant::now();
    let replays = (0..=MESSAGE_BYTES_MAX / bytes).map(|_| journal.replay(..).start().collect_all());
    assert!(try_join_all(replays).await.unwrap().iter().all(|events| events.len() == 1));
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn replay_unpolled_past_its_deadline_while_opening_succeeds() {
    let journal = journal_of(&MemoryCairn::new(), INLINE_RESPONSE_BYTES_MAX).await;
    let mut replay = journal.replay(..).start();
    assert!(replay.next().now_or_never().is_none());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(replay.collect_all().await.map(|events| events.len()), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn stream_that_fails_while_unpolled_resumes() {
    let cluster = MemoryCairn::new();
    let journal = journal_of(&cluster, 1).await;
    // Open the connection first, so that the request is sent at the first poll.
    journal.follow(1).next().await.unwrap();
    cluster.break_streams_after(Some(0));
    let mut follow = journal.follow(1);
    assert!(follow.next().now_or_never().is_none());
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.break_streams_after(None);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(follow.next().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn stream_polled_less_often_than_its_deadline_resumes_after_a_failure() {
    let cluster = MemoryCairn::with_nodes(3);
    let journal = journal_of(&cluster, 1).await;
    let mut follow = journal.follow(1);
    follow.next().await.unwrap();
    cluster.lead(1);
    cluster.stop(0);
    journal.claim().await.unwrap().append("second").await.unwrap();
    for _ in 0..10 {
        if let Some(next) = follow.next().now_or_never() {
            return assert_eq!(next.map(|stored| stored.unwrap().event.sequence_number.0), Ok(2));
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    panic!("the stream made no progress");
}
