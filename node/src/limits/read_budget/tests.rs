//! Runs many readers next to a task that measures how much they read between two of its polls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::{Follow, FollowShard, v1};
use cairn_client::{Cairn, JournalWriter};
use cairn_machine::{Criteria, PersistenceId, Position, SequenceNumber};
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::*;
use crate::Node;
use crate::core::Core;
use crate::limits::memory::ResponseStream;
use crate::read::{follow, replay};

const READERS: usize = 200;
const READERS_IN_LINE: usize = 8 * FRONT_READERS_MAX;
/// Event count and bytes per event.
const WRITES: [(usize, usize); 2] = [(500, 1), (1, 256 * 1024)];
const TIMEOUT: Duration = Duration::from_secs(600);

async fn client_of(node: &Node) -> Cairn {
    Cairn::builder().endpoints([node.addresses().client.clone()]).connector(node.connector()).connect().await.expect("connects")
}

async fn node_with_writer() -> (Node, JournalWriter) {
    let node = Node::embedded(None).await.expect("starts");
    let writer = client_of(&node).await.journal("a").expect("is one").claim().await.expect("claims");
    (node, writer)
}

/// Checks the progress per poll until every reader has received the write.
async fn assert_readers_yield(core: Arc<Core>, (events, bytes): (usize, usize)) {
    let round_pages_max = ROUND_BYTES.div_ceil(PAGE_BYTES + events * (EVENT_BYTES + bytes));
    let mut seen = 0;
    while seen < READERS * events {
        tokio::task::yield_now().await;
        let batch = core.metrics.replayed_events.get() as usize - seen;
        // Tasks that yielded resume in any order: this one may run first in one round and last in the next.
        assert!(batch <= 2 * round_pages_max * events, "{batch} events of {bytes} bytes between two polls");
        seen += batch;
    }
}

#[tokio::test]
async fn subscribers_woken_by_one_commit_yield_to_other_tasks() {
    for (write @ (events, bytes), tails_shard) in WRITES.into_iter().flat_map(|write| [(write, false), (write, true)]) {
        let (node, mut writer) = node_with_writer().await;
        let (core, deadline) = (node.core().expect("has started"), Instant::now() + TIMEOUT);
        for reader in 0..READERS {
            if tails_shard {
                let (shard, slices) = (core.shards[0].id, (reader % 2 == 0).then_some((0, 1_023)));
                let request = FollowShard { shard, after: Position(0), tag: None, slices, current: false, beginnings: false };
                tokio::spawn(
                    follow::open_shard(core, request, crate::access::Visible::all_with(""), deadline)
                        .await
                        .expect("opens")
                        .messages()
                        .count(),
                );
            } else {
                let request = Follow { persistence_id: PersistenceId::new("a").expect("is one"), from: SequenceNumber(1) };
                tokio::spawn(follow::open(core, request, deadline).await.expect("opens").messages().count());
            }
        }
        let observer = tokio::spawn(assert_readers_yield(Arc::clone(core), write));
        writer.append_all(vec![Bytes::from(vec![7; bytes]); events]).await.expect("is stored");
        observer.await.expect("readers yield");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn concurrent_replays_yield_to_other_tasks() {
    for write @ (events, bytes) in WRITES {
        let (node, mut writer) = node_with_writer().await;
        writer.append_all(vec![Bytes::from(vec![7; bytes]); events]).await.expect("is stored");
        let request =
            v1::ReplayRequest { persistence_id: "a".to_owned(), from: 1, to: i64::MAX, max: i64::MAX, ..Default::default() };
        let observer = tokio::spawn(assert_readers_yield(Arc::clone(node.core().expect("has started")), write));
        let open = |_| {
            replay::open(
                node.core().expect("has started"),
                request.clone().try_into().expect("is valid"),
                Instant::now() + TIMEOUT,
            )
        };
        let replays = futures::future::try_join_all((0..READERS).map(open)).await.expect("they open");
        let _started: Vec<_> = replays.into_iter().map(ResponseStream::messages).collect();
        observer.await.expect("readers yield");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn journal_and_snapshot_listings_wait_for_a_permit() {
    let (node, writer) = node_with_writer().await;
    let others = futures::future::join_all(
        (0..LISTINGS_MAX).map(|_| node.core().expect("has started").limits.read_budgets.listing_permit(Instant::now() + TIMEOUT)),
    )
    .await;
    let journals = tokio::spawn(client_of(&node).await.journals("").into_stream().count());
    let journal = writer.journal().clone();
    let snapshots = tokio::spawn(async move { journal.snapshots(Criteria::LATEST).await });
    for _ in 0..20 {
        writer.journal().replay(..).start().collect_all().await.expect("other reads continue");
    }
    assert!(!journals.is_finished() && !snapshots.is_finished());
    drop(others);
    assert_eq!(journals.await.expect("no panic"), 1);
    assert_eq!(snapshots.await.expect("no panic"), Ok(Vec::new()));
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn listing_without_a_permit_by_its_deadline_is_rejected_as_overloaded() {
    let (read_budgets, deadline) = (ReadBudgets::new(), Instant::now() + TIMEOUT);
    let all = futures::future::join_all((0..=LISTINGS_MAX).map(|_| read_budgets.listing_permit(deadline))).await;
    let refused: Vec<_> = all.iter().filter_map(|permit| permit.as_ref().err()).map(Failure::reason).collect();
    assert_eq!(refused, [v1::Reason::Overloaded]);
}

#[tokio::test]
async fn reader_waits_once_per_round_and_cancellation_blocks_no_other_reader() {
    let budget = ReadBudget::new();
    for _ in 0..2 {
        assert!(budget.wait().now_or_never().is_some());
        budget.count(&Bytes::from(vec![7; ROUND_BYTES]), 0);
        assert!(budget.wait().now_or_never().is_none());
        budget.wait().await;
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_and_small_pages_share_a_round() {
    for (bytes, batch_min) in [(0, FRONT_READERS_MAX / 2), (ROUND_BYTES / 8, 4)] {
        let (budget, page) = (Arc::new(ReadBudget::new()), Bytes::from(vec![7; bytes]));
        budget.count(&page, ROUND_BYTES);
        budget.is_paused.store(true, Ordering::SeqCst);
        let (made, mut order) = tokio::sync::mpsc::unbounded_channel();
        for reader in 0..READERS_IN_LINE {
            let (budget, page, made) = (Arc::clone(&budget), page.clone(), made.clone());
            tokio::spawn(async move {
                budget.wait().await;
                budget.count(&page, 0);
                made.send(reader)
            });
        }
        drop(made);
        // The paused clock advances only once all readers are waiting.
        tokio::time::sleep(TIMEOUT).await;
        drop(Pause(&budget));
        let observer = tokio::spawn(async move {
            let (mut seen, mut most) = (Vec::new(), 0);
            while let batch @ 1.. = order.recv_many(&mut seen, usize::MAX).await {
                most = most.max(batch);
            }
            (seen, most)
        });
        let (seen, most) = observer.await.expect("no panic");
        assert!(most >= batch_min, "{most} at a time");
        assert!(seen.into_iter().eq(0..READERS_IN_LINE));
    }
}
