//! Subscriptions that race with a deletion inside an atomic write, and readers whose cluster is restored from a backup.

use std::sync::{Arc, Mutex};

use cairn_client::Connector;
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, Journal, NewEvent, Position, SequenceNumber, ShardId};
use futures::{Stream, StreamExt, TryStreamExt};

use crate::read_faults::written;

/// Pairs of a deletion bound, applied while the long write is being read, and the numbers that a subscriber then sees after 1.
fn deletions() -> [(u64, Vec<u64>); 4] {
    [(2, (2..=1_002).collect()), (900, (901..=1_002).collect()), (1_001, vec![1_002]), (1_002, vec![])]
}

/// Writes three atomic writes: 1, 2 to 1,001, and 1,002. Number 1 and all even numbers are tagged. Every stream fails after one
/// message.
async fn journal_with_a_long_write(cluster: &MemoryCairn) -> Journal {
    let mut writer = cluster.client().journal("account").unwrap().claim().await.unwrap();
    let event = |number| if is_tagged(&number) { NewEvent::from("tagged").tagged("tag") } else { "plain".into() };
    for numbers in [1..=1, 2..=1_001, 1_002..=1_002] {
        writer.append_all(numbers.map(event)).await.unwrap();
    }
    cluster.break_streams_after(Some(1));
    writer.journal().clone()
}

fn is_tagged(number: &u64) -> bool {
    *number == 1 || number.is_multiple_of(2)
}

#[tokio::test(start_paused = true)]
async fn journal_subscription_drops_a_partial_write_whose_end_is_deleted() {
    for (deleted_to, mut left) in deletions() {
        let cluster = MemoryCairn::new();
        let journal = journal_with_a_long_write(&cluster).await;
        let mut follow = journal.follow(1);
        assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number.0, 1);
        assert_eq!(follow.followed_to().0, 1, "buffered events do not count as progress");
        journal.delete_to(SequenceNumber(deleted_to), Deletion::Logical).await.unwrap();
        journal.claim().await.unwrap().append("last").await.unwrap();
        left.push(1_003);
        let seen = follow.take(left.len()).map(|stored| stored.unwrap().event.sequence_number.0);
        assert_eq!(seen.collect::<Vec<_>>().await, left, "deleted to {deleted_to}");
    }
}

#[tokio::test(start_paused = true)]
async fn shard_subscription_drops_a_partial_write_with_or_without_a_tag() {
    for is_by_tag in [false, true] {
        for (deleted_to, mut left) in deletions() {
            let cluster = MemoryCairn::new();
            let (journal, cairn) = (journal_with_a_long_write(&cluster).await, cluster.client());
            let shard = cairn_client::Slice::of(journal.persistence_id()).shard(cairn.shards().await.unwrap());
            let request = cairn.follow_shard(shard, Position(0)).current();
            let mut follow = if is_by_tag { request.tag("tag") } else { request }.start();
            assert_eq!(follow.next().await.unwrap().unwrap().stored.position.0, 1);
            assert_eq!(follow.followed_to().0, 1, "buffered events do not count as progress");
            journal.delete_to(SequenceNumber(deleted_to), Deletion::Logical).await.unwrap();
            left.retain(|number| !is_by_tag || is_tagged(number));
            let seen = follow.by_ref().map(|event| event.unwrap().stored.event.sequence_number.0);
            assert_eq!(seen.collect::<Vec<_>>().await, left, "deleted to {deleted_to}, by tag: {is_by_tag}");
            assert_eq!(follow.followed_to().0, 1_002);
        }
    }
}

/// Reads one of 2,000 events. The stream then fails, and reconnects to a cluster that has only half of them.
async fn fails_in_a_shorter_history<T, S: Stream<Item = Result<T, Error>> + Unpin>(read: impl FnOnce(&Cairn, ShardId) -> S) {
    let [before, copy] = [MemoryCairn::new(), MemoryCairn::new()];
    let slice = written(&before.client(), "account", 2_000).await.journal().slice();
    written(&copy.client(), "account", 1_000).await;
    before.break_streams_after(Some(1));
    let reached = Arc::new(Mutex::new(before.clone()));
    let connector = {
        let reached = Arc::clone(&reached);
        move |address: String| reached.lock().unwrap().connect(address)
    };
    let cairn = before.builder().connector(connector).build().unwrap();
    let mut stream = read(&cairn, slice.shard(cairn.shards().await.unwrap()));
    stream.try_next().await.unwrap().unwrap();
    *reached.lock().unwrap() = copy.clone();
    before.break_connections();
    let rest: Vec<_> = stream.map_ok(drop).collect().await;
    assert!(matches!(rest.last(), Some(Err(Error::Damaged { .. }))), "{:?}", rest.last());
    assert!(rest.len() < 999, "events of the restored cluster were delivered");
}

#[tokio::test(start_paused = true)]
async fn replay_fails_when_resumed_on_a_shorter_history() {
    fails_in_a_shorter_history(|cairn, _| cairn.journal("account").unwrap().replay(..).start()).await;
}

#[tokio::test(start_paused = true)]
async fn current_shard_query_fails_when_resumed_on_a_shorter_history() {
    fails_in_a_shorter_history(|cairn, shard| cairn.follow_shard(shard, Position(0)).current().start()).await;
}
