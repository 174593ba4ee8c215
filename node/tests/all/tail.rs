//! Subscriptions to journals and shards.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::{self, Reason};
use cairn_machine::{PersistenceId, Position, ShardId, Slice};
use cairn_node::{Components, DuplexNetwork, Io, Listener, Network, Node};
use cairn_storage::blocking::{Blocking, Job};
use cairn_testkit::{
    Cluster, WAIT_MAX, channel, client_address, client_of, event, eventually, is_transient, member_settings, payload, reason,
    replay_request, single_node, strong, timed, write_request,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The next shard message with events, skipping progress messages.
async fn next_events(stream: &mut Streaming<v1::FollowShardResponse>) -> Result<v1::FollowShardResponse, Status> {
    loop {
        let message = stream.message().await?.expect("has not ended");
        if !message.events.is_empty() {
            return Ok(message);
        }
    }
}

#[tokio::test]
async fn journal_subscription_sends_stored_and_then_new_events() {
    let cluster = Cluster::bootstrap(3, 1).await;
    for number in 1..=3 {
        cluster.write("account-1", number, &[number as u8]).await;
    }
    let follower = cluster.follower(0).await;
    let request = v1::FollowRequest { persistence_id: "account-1".into(), from: 2 };
    let mut stream = cluster.journal(follower).follow(request).await.expect("opens").into_inner();
    let mut seen = Vec::new();
    let mut followed_to = 0;
    for number in 4..=20 {
        cluster.write("account-1", number, &[number as u8]).await;
        while followed_to < number {
            let message = stream.message().await.expect("continues").expect("has not ended");
            seen.extend(message.events.iter().map(payload));
            followed_to = message.followed_to;
        }
    }
    assert_eq!(seen, (2..=20u8).map(|number| vec![number]).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn shard_subscription_reports_catching_up_immediately_after_filtered_pages() {
    let node = Node::start(member_settings(1, 1, 1), Components::memory().expect("randomness")).await.expect("starts");
    node.ready().await;
    let cairn = client_of(&node).await;
    let mut writer = cairn.journal("a").expect("a name").claim().await.expect("is claimed");
    for _ in 0..20 {
        writer.write(vec![vec!["event".into()]; 1_000]).await.expect("is stored");
    }
    let other = (writer.journal().slice().number() + 1) % 1024;
    let mut follow = cairn.follow_shard(ShardId(0), Position(0)).slices(other, other).start();
    tokio::time::timeout(Duration::from_millis(500), follow.next()).await.expect_err("no event matches");
    assert_eq!(follow.followed_to(), Position(20_000));
}

#[tokio::test]
async fn shard_subscription_is_in_commit_order_and_filters_by_tag_and_slice() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let leader = cluster.leader(0).await;
    for number in 1..=10 {
        for journal in ["a", "b"] {
            let mut write = write_request(journal, number, journal.as_bytes());
            if number % 2 == 0 {
                write.atomic_writes[0].events[0].tags = vec!["even".into()];
            }
            cluster.journal(leader).write(write).await.expect("is stored");
        }
    }
    let positions = async |request: v1::FollowShardRequest| {
        let mut stream = cluster.journal(leader).follow_shard(request).await.expect("opens").into_inner();
        let mut positions = Vec::new();
        let mut followed_to = 0;
        while let Some(message) = stream.message().await.expect("continues") {
            assert!(message.followed_to >= followed_to);
            assert_eq!(message.state_to, Some(20), "a client that resumes elsewhere knows where to end");
            followed_to = message.followed_to;
            positions.extend(message.decoded_events().map(|event| event.expect("an event").1.position.0));
        }
        (positions, followed_to)
    };
    let all = v1::FollowShardRequest { current: true, ..Default::default() };
    assert_eq!(positions(all.clone()).await, ((1..=20).collect(), 20));
    assert_eq!(positions(v1::FollowShardRequest { after: 15, ..all.clone() }).await, ((16..=20).collect(), 20));
    let tagged = v1::FollowShardRequest { tag: "even".into(), ..all.clone() };
    assert_eq!(positions(tagged).await, ((1..=20).filter(|position| (position - 1) / 2 % 2 == 1).collect(), 20));
    let slice = u32::from(Slice::of(&PersistenceId::new("a").expect("valid")).number());
    let sliced = v1::FollowShardRequest { slice_min: Some(slice), slice_max: Some(slice), ..all.clone() };
    assert_eq!(positions(sliced).await, ((1..=20).filter(|position| position % 2 == 1).collect(), 20));

    let live = v1::FollowShardRequest { after: 20, ..Default::default() };
    let mut stream = cluster.journal(leader).follow_shard(live).await.expect("opens").into_inner();
    cluster.write("c", 1, b"c").await;
    let message = next_events(&mut stream).await.expect("continues");
    let (persistence_id, _) = message.decoded_events().next().expect("there is one").expect("an event");
    assert_eq!((persistence_id.as_str(), message.followed_to), ("c", 21));
    let unknown = v1::FollowShardRequest { shard: 7, ..Default::default() };
    assert_eq!(reason(cluster.journal(leader).follow_shard(unknown).await), Reason::NotFound);
}

#[tokio::test]
async fn first_position_subscription_sends_each_journal_once_in_order() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    for (name, number) in [("b", 1), ("b", 2), ("a", 1)] {
        cluster.write(name, number, b"x").await;
    }
    let leader = cluster.leader(0).await;
    let delete = v1::DeleteToRequest { persistence_id: "b".into(), to: 2, permanent: true, ..v1::DeleteToRequest::default() };
    cluster.journal(leader).delete_to(delete).await.expect("is removed");
    let begins = |name: &str, position| v1::Beginning { persistence_id: name.into(), position };
    let follow = v1::FollowShardRequest { beginnings: true, ..v1::FollowShardRequest::default() };
    let current = async |after| {
        let request = v1::FollowShardRequest { after, current: true, ..follow.clone() };
        let mut stream = cluster.journal(leader).follow_shard(request).await.expect("opens").into_inner();
        let mut beginnings = Vec::new();
        while let Some(message) = stream.message().await.expect("continues") {
            assert!(message.events.is_empty() && message.state_to == Some(3), "{message:?}");
            beginnings.extend(message.beginnings);
        }
        beginnings
    };
    assert_eq!(current(0).await, [begins("b", 1), begins("a", 3)]);
    assert_eq!(current(1).await, [begins("a", 3)]);
    assert!(current(3).await.is_empty());

    let live = v1::FollowShardRequest { after: 3, ..follow };
    let mut stream = cluster.journal(cluster.follower(0).await).follow_shard(live).await.expect("opens").into_inner();
    for number in 2..=200 {
        cluster.write("a", number, b"x").await;
    }
    cluster.write("c", 1, b"x").await;
    let mut messages = 0;
    let beginnings = loop {
        let message = stream.message().await.expect("continues").expect("has not ended");
        messages += 1;
        if !message.beginnings.is_empty() {
            break message.beginnings;
        }
    };
    assert_eq!(beginnings, [begins("c", 203)]);
    assert!(messages < 20, "all but the last are periodic progress messages: {messages}");
}

#[tokio::test]
async fn lagging_replica_catches_up_to_the_cursor() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let behind = cluster.follower(0).await;
    cluster.stop(behind).await;
    for number in 2..=4 {
        cluster.write("account-1", number, b"x").await;
    }
    cluster.start(behind).await;
    // Retries, because the deadline may expire before the replica has the events.
    let mut stream = eventually("it has reached the cursor", async || {
        let request = v1::FollowShardRequest { after: 3, ..v1::FollowShardRequest::default() };
        let opened = cluster.journal(behind).follow_shard(timed(request)).await;
        opened.inspect_err(|status| assert!(is_transient(status), "{status}")).ok()
    })
    .await
    .into_inner();
    let first = next_events(&mut stream).await.expect("continues");
    assert_eq!((first.events.len(), first.followed_to), (1, 4));
}

#[tokio::test]
async fn subscription_from_a_future_position_is_invalid() {
    let cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("account-1", 1, b"x").await;
    for current in [true, false] {
        let request = |after| v1::FollowShardRequest { after, current, ..v1::FollowShardRequest::default() };
        cluster.journal(1).follow_shard(request(1)).await.expect("nothing has come since");
        assert_eq!(reason(cluster.journal(1).follow_shard(request(2)).await), Reason::Invalid);
    }
}

#[tokio::test]
async fn subscription_skips_events_removed_while_it_catches_up() {
    const EVENTS: i64 = 700;
    let cluster = Cluster::bootstrap(1, 1).await;
    // More than the connection buffers before the subscriber reads.
    for first in (1..=EVENTS).step_by(100) {
        let events = (first..first + 100).map(|number| event(number, &[7; 16 * 1024])).collect();
        let atomic_writes = vec![v1::AtomicWrite { events }];
        let write = v1::WriteRequest { atomic_writes, ..write_request("account-1", first, b"") };
        cluster.journal(1).write(write).await.expect("is stored");
    }
    let request = v1::FollowRequest { persistence_id: "account-1".into(), from: 1 };
    let mut stream = cluster.journal(1).follow(request).await.expect("opens").into_inner();
    stream.message().await.expect("continues").expect("the first events");
    let delete = v1::DeleteToRequest {
        persistence_id: "account-1".into(),
        to: 690,
        permanent: true,
        writer_id: "writer".into(),
        epoch: None,
        revisions: None,
    };
    cluster.journal(1).delete_to(delete).await.expect("is removed");
    let (mut last, mut count) = (0, 0);
    while last < EVENTS {
        let message = stream.message().await.expect("a deletion does not end a subscription").expect("has not ended");
        count += message.events.len();
        last = message.followed_to;
    }
    assert!(count < 690, "the deletion did not overtake the subscriber: {count}");
}

#[tokio::test]
async fn subscription_on_a_removed_node_resumes_elsewhere() {
    let cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let leader = cluster.leader(0).await;
    let asked = cluster.follower(0).await;
    let cairn = client_of(cluster.node(asked)).await;
    let mut journal = cairn.journal("account-1").expect("a name").follow(1);
    let mut shard = cairn.follow_shard(ShardId(0), Position(0)).start();
    journal.next().await.expect("continues").expect("the first event");
    shard.next().await.expect("continues").expect("the first event");
    cluster.admin(asked).remove(v1::RemoveRequest { node_id: leader }).await.expect("is removed");
    cluster.write("account-1", 2, b"y").await;
    let second = async { tokio::join!(journal.next(), shard.next()) };
    let (of_journal, of_shard) = tokio::time::timeout(WAIT_MAX, second).await.expect("they make progress");
    assert_eq!(of_journal.expect("continues").expect("has not ended").event.sequence_number.0, 2);
    assert_eq!(of_shard.expect("continues").expect("has not ended").stored.position, Position(2));
}

#[tokio::test]
async fn subscription_survives_a_temporary_quorum_loss() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let leader = cluster.leader(0).await;
    let mut follow = client_of(cluster.node(leader)).await.journal("account-1").expect("a name").follow(1);
    follow.next().await.expect("continues").expect("the first event");
    let request = v1::FollowRequest { persistence_id: "account-1".into(), from: 2 };
    let mut stream = cluster.journal(leader).follow(request).await.expect("opens").into_inner();
    assert_eq!(stream.message().await.expect("continues").expect("how far it is").followed_to, 1);
    let others = [1, 2, 3].into_iter().filter(|id| *id != leader);
    others.clone().for_each(|id| cluster.kill(id));
    let following = tokio::spawn(async move { follow.next().await });
    assert_eq!(reason(stream.message().await), Reason::Unavailable, "the remaining node cannot know about new events");
    let again = v1::FollowRequest { persistence_id: "account-1".into(), from: 1 };
    let (mut of_journal, mut of_shard) = (cluster.journal(leader), cluster.journal(leader));
    let opened = tokio::join!(of_journal.follow(timed(again)), of_shard.follow_shard(timed(v1::FollowShardRequest::default())));
    for refused in [opened.0.map(drop), opened.1.map(drop)] {
        assert!(refused.is_err_and(|status| is_transient(&status)), "nor about deletions by the others");
    }
    for id in others {
        cluster.start(id).await;
    }
    cluster.write("account-1", 2, b"y").await;
    let second = following.await.expect("does not panic").expect("continues").expect("has not ended");
    assert_eq!(second.event.sequence_number.0, 2);
}

#[tokio::test]
async fn subscriptions_end_cleanly_at_shutdown() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let follower = cluster.follower(0).await;
    let request = v1::FollowRequest { persistence_id: "account-1".into(), from: 1 };
    let mut stream = cluster.journal(follower).follow(request).await.expect("opens").into_inner();
    stream.message().await.expect("continues").expect("the first event");
    cluster.stop(follower).await;
    assert!(stream.message().await.expect("ends cleanly").is_none());
}

/// A reconnecting client counts the outage until the next message, so that must not wait for the progress interval.
#[tokio::test(start_paused = true)]
async fn idle_subscription_gets_a_progress_message_immediately() {
    let (_node, mut journal) = single_node().await;
    let follow = v1::FollowRequest { persistence_id: "account-1".into(), from: 1 };
    let mut of_journal = journal.follow(follow).await.expect("opens").into_inner();
    let mut of_shard = journal.follow_shard(v1::FollowShardRequest::default()).await.expect("opens").into_inner();
    let both = async { tokio::join!(of_journal.message(), of_shard.message()) };
    let (of_journal, of_shard) = tokio::time::timeout(Duration::from_secs(1), both).await.expect("immediately");
    assert_eq!(of_journal.expect("continues").expect("has not ended").followed_to, 0);
    assert_eq!(of_shard.expect("continues").expect("has not ended").followed_to, 0);
}

/// Counts state store calls that run on a blocking thread.
#[derive(Default)]
struct Counted(AtomicU64);

#[async_trait::async_trait]
impl Blocking for Counted {
    async fn run_boxed(&self, job: Job) {
        self.0.fetch_add(1, Ordering::Relaxed);
        job();
    }
}

#[tokio::test(start_paused = true)]
async fn sparse_subscription_does_not_poll_every_commit_but_delivers_promptly() {
    const COMMITS: i64 = 200;
    let (network, polls) = (DuplexNetwork::new(), Arc::new(Counted::default()));
    let components =
        Components { network: Arc::new(network.clone()), blocking: polls.clone(), ..Components::memory().expect("randomness") };
    let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
    node.ready().await;
    let mut journal = JournalClient::new(channel(&network, &client_address(1)));
    let slice = Some(u32::from(Slice::of(&PersistenceId::new("rare").expect("valid")).number()));
    let request = v1::FollowShardRequest { slice_min: slice, slice_max: slice, ..v1::FollowShardRequest::default() };
    let mut stream = journal.follow_shard(request).await.expect("opens").into_inner();
    stream.message().await.expect("continues").expect("how far it is");
    let before = polls.0.load(Ordering::Relaxed);
    for number in 1..=COMMITS {
        journal.write(write_request("account-1", number, b"x")).await.expect("is stored");
    }
    let polls = polls.0.load(Ordering::Relaxed) - before;
    assert!(polls < COMMITS as u64 / 2, "{polls} polls for {COMMITS} commits");
    journal.write(write_request("rare", 1, b"x")).await.expect("is stored");
    let received =
        tokio::time::timeout(Duration::from_millis(50), next_events(&mut stream)).await.expect("soon").expect("continues");
    assert_eq!(received.followed_to, COMMITS + 1);
}

#[tokio::test]
async fn catching_up_subscriber_gets_large_pages_among_many_idle_ones() {
    const EVENTS: i64 = 32;
    let cluster = Cluster::bootstrap(1, 1).await;
    for number in 1..=EVENTS {
        cluster.write("account-1", number, &[7; 64 * 1024]).await;
    }
    let journal = cluster.journal(1);
    let waiting = (0..1_024).map(async |number| {
        let follow = v1::FollowRequest { persistence_id: format!("journal-{number}"), from: 1 };
        let mut stream = journal.clone().follow(follow).await.expect("opens").into_inner();
        stream.message().await.expect("continues").expect("how far it is");
        stream
    });
    let _waiting = futures::future::join_all(waiting).await;
    let all = v1::FollowShardRequest { current: true, ..v1::FollowShardRequest::default() };
    let mut stream = journal.clone().follow_shard(all).await.expect("opens").into_inner();
    let mut pages = Vec::new();
    while let Some(message) = stream.message().await.expect("continues") {
        pages.push(message.events.len());
    }
    assert!(pages.len() <= 8, "events of 64 KiB in each page: {pages:?}");
}

/// The number of 1 MiB events in `account-1`: more than a connection buffers.
const LARGE_EVENTS: i64 = 16;

/// A node with those events and a limit of one subscription. Each client has its own connection.
async fn node_with_one_subscription() -> (Node, impl Fn() -> JournalClient<Channel>) {
    let network = DuplexNetwork::new();
    let components = Components { network: Arc::new(network.clone()), ..Components::memory().expect("randomness") };
    let mut settings = member_settings(1, 1, 1);
    settings.limits.follows_max = 1;
    let node = Node::start(settings, components).await.expect("starts");
    node.ready().await;
    let journal = move || JournalClient::new(channel(&network, &client_address(1)));
    for number in 1..=LARGE_EVENTS {
        journal().write(write_request("account-1", number, &vec![7; 1 << 20])).await.expect("is stored");
    }
    (node, journal)
}

#[tokio::test(start_paused = true)]
async fn stalled_replay_is_not_evicted_for_a_subscription() {
    let (_node, journal) = node_with_one_subscription().await;
    let mut unread = journal().replay(replay_request("account-1", strong())).await.expect("opens").into_inner();
    let follow = v1::FollowRequest { persistence_id: "account-2".into(), from: 1 };
    let _followed = journal().follow(follow.clone()).await.expect("opens");
    for _ in 0..20 {
        assert_eq!(reason(journal().follow(follow.clone()).await), Reason::Overloaded);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let mut events = 0;
    while let Some(message) = unread.message().await.expect("continues") {
        events += message.events.len();
    }
    assert_eq!(events, LARGE_EVENTS as usize);
}

#[tokio::test(start_paused = true)]
async fn stalled_subscriber_is_evicted_for_another_subscription() {
    let (_node, journal) = node_with_one_subscription().await;
    let follow = v1::FollowRequest { persistence_id: "account-1".into(), from: 1 };
    let mut unread = journal().follow(follow.clone()).await.expect("opens").into_inner();
    let (start_time, other) = (tokio::time::Instant::now(), journal());
    assert_eq!(reason(other.clone().follow(follow.clone()).await), Reason::Overloaded);
    eventually("the permit is released", async || other.clone().follow(follow.clone()).await.ok()).await;
    assert!(start_time.elapsed() < Duration::from_secs(15), "{:?}", start_time.elapsed());
    let mut followed_to = 0;
    let ended = loop {
        match unread.message().await {
            Ok(Some(message)) => followed_to = message.followed_to,
            ended => break ended,
        }
    };
    assert_eq!(reason(ended), Reason::Overloaded, "it may retry");
    assert!((1..LARGE_EVENTS).contains(&followed_to), "{followed_to}");
}

/// Minimum one-way latency between nodes.
const LATENCY: Duration = Duration::from_millis(20);

/// A network with latency between nodes, and none for clients.
struct DelayedNetwork(DuplexNetwork);

#[async_trait::async_trait]
impl Network for DelayedNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let (far_reader, far_writer) = tokio::io::split(self.0.connect(address).await?);
        let (near, middle) = tokio::io::duplex(256 * 1024);
        let (near_reader, near_writer) = tokio::io::split(middle);
        tokio::spawn(async move { tokio::try_join!(relay(near_reader, far_writer), relay(far_reader, near_writer)) });
        Ok(Box::new(near))
    }
}

/// Returns an error at EOF, so that the other direction ends too.
async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut bytes = vec![0; 64 * 1024];
    loop {
        let count = from.read(&mut bytes).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        tokio::time::sleep(LATENCY).await;
        to.write_all(&bytes[..count]).await?;
    }
}

/// For a minute, events that do not match arrive faster than the replica's read index round trip.
#[tokio::test(start_paused = true)]
async fn sparse_subscription_gets_progress_on_a_busy_shard() {
    let network = DuplexNetwork::new();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let seed = [id as u8; 32];
        let components =
            Components { network: Arc::new(DelayedNetwork(network.clone())), seed, ..Components::memory().expect("randomness") };
        nodes.push(Node::start(member_settings(id, 3, 1), components).await.expect("starts"));
    }
    for node in &nodes {
        node.ready().await;
    }
    let leader = eventually("the preferred leader", async || (!nodes[0].leads().is_empty()).then_some(1)).await;
    let journal = |id: usize| JournalClient::new(channel(&network, &client_address(id as u64)));
    let writing = async |name: &str| {
        let mut journal = journal(leader);
        for number in 1..i64::MAX {
            journal.write(write_request(name, number, b"x")).await.expect("is stored");
        }
    };
    let following = async {
        let request = v1::FollowShardRequest { tag: "rare".into(), ..v1::FollowShardRequest::default() };
        let mut stream = journal(leader % 3 + 1).follow_shard(request).await.expect("opens").into_inner();
        let (start_time, mut followed_to) = (tokio::time::Instant::now(), 0);
        while start_time.elapsed() < Duration::from_secs(60) {
            let message = tokio::time::timeout(Duration::from_secs(10), stream.message()).await;
            let message = message.expect("it comes every ten seconds at least").expect("continues").expect("has not ended");
            assert!(message.events.is_empty() && message.followed_to >= followed_to, "{message:?} behind {followed_to}");
            followed_to = message.followed_to;
        }
        assert!(followed_to > 1_000, "much has happened: {followed_to}");
    };
    tokio::select! {
        () = following => {}
        ((), (), ()) = async { tokio::join!(writing("a"), writing("b"), writing("c")) } => unreachable!("the writers never stop"),
    }
}

#[tokio::test]
async fn message_cut_inside_an_atomic_write_gives_its_continuation() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    cluster.write("other", 1, b"so that positions are not numbers").await;
    let mut write = write_request("long", 1, b"");
    write.atomic_writes[0].events = (1..=2_500).map(|number| event(number, b"x")).collect();
    cluster.journal(1).write(write).await.expect("is stored");

    let request = v1::FollowRequest { persistence_id: "long".into(), from: 1_501 };
    let mut stream = cluster.journal(1).follow(request).await.expect("opens").into_inner();
    for expected in [(2_012, Some(2_014)), (2_500, None)] {
        let message = stream.message().await.expect("continues").expect("has not ended");
        assert_eq!((message.followed_to, message.write_goes_on_at), expected);
    }
    let mut stream = cluster.journal(1).follow_shard(v1::FollowShardRequest::default()).await.expect("opens").into_inner();
    let mut followed_to = 0;
    while followed_to < 2_501 {
        let message = next_events(&mut stream).await.expect("continues");
        assert!(followed_to > 0 || message.followed_to < 2_501, "it takes more than one message");
        followed_to = message.followed_to;
        assert_eq!(message.write_goes_on_at, (followed_to < 2_501).then_some(followed_to + 1));
    }
}

#[tokio::test]
async fn listing_on_a_removed_node_reports_the_removal() {
    let cluster = Cluster::bootstrap(3, 1).await;
    let (leader, gone) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.admin(leader).remove(v1::RemoveRequest { node_id: gone }).await.expect("is removed");
    cluster.write("account-1", 1, b"x").await;
    let request = v1::ListRequest { limit: 10, freshness: Some(strong()), ..v1::ListRequest::default() };
    let refused = cluster.journal(gone).list(request).await.expect_err("it has not received the write");
    assert!(refused.message().contains("was removed"), "{refused}");
}
