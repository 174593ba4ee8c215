//! Crowds of readers on a node, beside a task that looks how much was read between two of its turns.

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
use crate::service::{follow, replay};
use crate::shards::Core;

const READERS: usize = 200;
const READERS_IN_LINE: usize = 8 * FRONT_READERS_MAX;
/// How many events, of how many bytes each.
const WRITES: [(usize, usize); 2] = [(500, 1), (1, 256 * 1024)];
const PATIENCE: Duration = Duration::from_secs(600);

async fn client_of(node: &Node) -> Cairn {
    Cairn::builder().endpoints([node.addresses().client.clone()]).connector(node.connector()).connect().await.expect("connects")
}

async fn node_with_writer() -> (Node, JournalWriter) {
    let node = Node::embedded(None).await.expect("starts");
    let writer = client_of(&node).await.journal("a").expect("is one").claim().await.expect("claims");
    (node, writer)
}

/// Looks on until all readers have such a write.
async fn assert_read_in_turns(core: Arc<Core>, (events, bytes): (usize, usize)) {
    let round_pages_max = ROUND_BYTES.div_ceil(PAGE_BYTES + events * (EVENT_BYTES + bytes));
    let mut seen = 0;
    while seen < READERS * events {
        tokio::task::yield_now().await;
        let at_once = core.metrics.replayed_events.get() as usize - seen;
        // Tasks that have yielded go on in any order: this one may be the first of a round, and the last of the next.
        assert!(at_once <= 2 * round_pages_max * events, "{at_once} events of {bytes} bytes at once");
        seen += at_once;
    }
}

#[tokio::test]
async fn others_have_their_turn_between_the_pages_of_the_many_who_follow_one_commit() {
    for (write @ (events, bytes), are_of_shard) in WRITES.into_iter().flat_map(|write| [(write, false), (write, true)]) {
        let (node, mut writer) = node_with_writer().await;
        let (core, deadline) = (node.core(), Instant::now() + PATIENCE);
        for reader in 0..READERS {
            if are_of_shard {
                let (shard, slices) = (core.shards[0].id, (reader % 2 == 0).then_some((0, 1_023)));
                let asked = FollowShard { shard, after: Position(0), tag: None, slices, current: false, beginnings: false };
                tokio::spawn(follow::open_shard(core, asked, deadline).await.expect("opens").count());
            } else {
                let asked = Follow { persistence_id: PersistenceId::new("a").expect("is one"), from: SequenceNumber(1) };
                tokio::spawn(follow::open(core, asked, deadline).await.expect("opens").count());
            }
        }
        let looking = tokio::spawn(assert_read_in_turns(Arc::clone(core), write));
        writer.append_all(vec![Bytes::from(vec![7; bytes]); events]).await.expect("is stored");
        looking.await.expect("they take turns");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn others_have_their_turn_between_the_pages_of_the_many_who_replay_at_once() {
    for write @ (events, bytes) in WRITES {
        let (node, mut writer) = node_with_writer().await;
        writer.append_all(vec![Bytes::from(vec![7; bytes]); events]).await.expect("is stored");
        let asked =
            v1::ReplayRequest { persistence_id: "a".to_owned(), from: 1, to: i64::MAX, max: i64::MAX, ..Default::default() };
        let looking = tokio::spawn(assert_read_in_turns(Arc::clone(node.core()), write));
        let open = |_| replay::open(node.core(), asked.clone().try_into().expect("is valid"), Instant::now() + PATIENCE);
        let _replays = futures::future::try_join_all((0..READERS).map(open)).await.expect("they open");
        looking.await.expect("they take turns");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn listings_of_journals_and_of_snapshots_wait_while_as_many_are_made_as_may_be() {
    let (node, writer) = node_with_writer().await;
    let others =
        futures::future::join_all((0..LISTINGS_MAX).map(|_| node.core().turns.of_listing(Instant::now() + PATIENCE))).await;
    let journals = tokio::spawn(client_of(&node).await.journals("").into_stream().count());
    let journal = writer.journal().clone();
    let snapshots = tokio::spawn(async move { journal.snapshots(Criteria::LATEST).await });
    for _ in 0..20 {
        writer.journal().replay(..).start().collect_all().await.expect("other reads go on");
    }
    assert!(!journals.is_finished() && !snapshots.is_finished());
    drop(others);
    assert_eq!(journals.await.expect("no panic"), 1);
    assert_eq!(snapshots.await.expect("no panic"), Ok(Vec::new()));
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_whose_turn_has_not_come_by_its_deadline_is_told_to_come_again() {
    let (turns, deadline) = (Turns::new(), Instant::now() + PATIENCE);
    let all = futures::future::join_all((0..=LISTINGS_MAX).map(|_| turns.of_listing(deadline))).await;
    let refused: Vec<_> = all.iter().filter_map(|turn| turn.as_ref().err()).map(Failure::reason).collect();
    assert_eq!(refused, [v1::Reason::Overloaded]);
}

#[tokio::test]
async fn a_reader_waits_once_for_each_round_and_one_that_gives_up_holds_nobody_up() {
    let turns = Rounds::new();
    for _ in 0..2 {
        assert!(turns.wait().now_or_never().is_some());
        turns.count(&Bytes::from(vec![7; ROUND_BYTES]), 0);
        assert!(turns.wait().now_or_never().is_none());
        turns.wait().await;
    }
}

#[tokio::test(start_paused = true)]
async fn those_who_wait_keep_their_order_and_small_pages_are_made_many_at_a_time() {
    for (bytes, at_once_min) in [(0, FRONT_READERS_MAX / 2), (ROUND_BYTES / 8, 4)] {
        let (rounds, page) = (Arc::new(Rounds::new()), Bytes::from(vec![7; bytes]));
        rounds.count(&page, ROUND_BYTES);
        rounds.is_paused.store(true, Ordering::SeqCst);
        let (made, mut order) = tokio::sync::mpsc::unbounded_channel();
        for reader in 0..READERS_IN_LINE {
            let (rounds, page, made) = (Arc::clone(&rounds), page.clone(), made.clone());
            tokio::spawn(async move {
                rounds.wait().await;
                rounds.count(&page, 0);
                made.send(reader)
            });
        }
        drop(made);
        // The clock moves when all of them wait.
        tokio::time::sleep(PATIENCE).await;
        drop(Pause(&rounds));
        let looking = tokio::spawn(async move {
            let (mut seen, mut most) = (Vec::new(), 0);
            while let at_once @ 1.. = order.recv_many(&mut seen, usize::MAX).await {
                most = most.max(at_once);
            }
            (seen, most)
        });
        let (seen, most) = looking.await.expect("no panic");
        assert!(most >= at_once_min, "{most} at a time");
        assert!(seen.into_iter().eq(0..READERS_IN_LINE));
    }
}
