//! Consumer groups on whole nodes. The dispatcher's own tests cover the rules for failures.

use std::collections::BTreeMap;

use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::consumers_client::ConsumersClient;
use cairn_api::v1::{self, GroupSettings, GroupState, Reason, group_start};
use cairn_machine::{PersistenceId, Slice};
use cairn_testkit::{Cluster, WAIT_MAX, event, eventually, get, http, reason, stored_event, strong};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::read::{delete, write};
use crate::revisions::{payload, revise};

const GROUP: &str = "billing";

/// The sequence numbers of each id, in the order of their delivery.
pub type Seen = BTreeMap<String, Vec<u64>>;

fn consumers(cluster: &Cluster, node: u64) -> ConsumersClient<Channel> {
    ConsumersClient::new(cluster.channel(node)).max_decoding_message_size(cairn_api::MESSAGE_BYTES_MAX)
}

pub async fn create(cluster: &Cluster, settings: GroupSettings) {
    let request = v1::CreateGroupRequest { group: GROUP.to_owned(), settings: Some(settings), start: None, change_id: 0 };
    eventually("the group is created", async || consumers(cluster, 1).create(request.clone()).await.ok()).await;
}

pub async fn until(cluster: &Cluster, what: &str, holds: impl Fn(&v1::ConsumerGroup) -> bool) -> v1::ConsumerGroup {
    let list = async || consumers(cluster, cluster.running()[0]).list(v1::ListGroupsRequest::default()).await.ok();
    eventually(what, async || list().await?.into_inner().groups.pop().filter(&holds)).await
}

pub async fn set_paused(cluster: &Cluster, paused: bool) {
    let request = v1::SetPausedRequest { group: GROUP.to_owned(), paused, change_id: 0 };
    eventually("it is paused or resumed", async || consumers(cluster, 1).set_paused(request.clone()).await.ok()).await;
}

/// Restarts a single node, once its coordinator has stored what it knows.
async fn restart(cluster: &mut Cluster) {
    let nothing = v1::RetryParkedRequest { group: GROUP.to_owned(), persistence_id: "no such id".to_owned() };
    consumers(cluster, 1).retry(nothing).await.expect("is answered after a save");
    cluster.kill(1);
    cluster.start_all().await;
}

pub async fn until_finished(cluster: &Cluster) -> v1::ConsumerGroup {
    until(cluster, "the group has no lag", |group| group.lag_events == 0).await
}

pub struct Member {
    answers: mpsc::UnboundedSender<v1::ConsumeRequest>,
    batches: Streaming<v1::ConsumeResponse>,
}

impl Member {
    async fn try_join(cluster: &Cluster, node: u64, join: Join) -> Result<Self, Status> {
        let (answers, requests) = mpsc::unbounded_channel();
        answers.send(v1::ConsumeRequest { kind: Some(Kind::Join(join)) }).expect("is open");
        let batches = consumers(cluster, node).consume(UnboundedReceiverStream::new(requests)).await?.into_inner();
        Ok(Self { answers, batches })
    }

    pub async fn join(cluster: &Cluster, node: u64, batch_events_max: u32) -> Self {
        let join = Join { group: GROUP.to_owned(), batch_events_max, ..Join::default() };
        eventually("the member joins", async || Self::try_join(cluster, node, join.clone()).await.ok()).await
    }

    pub async fn next(&mut self) -> Result<v1::ConsumeResponse, Status> {
        let batch = async {
            loop {
                match self.batches.message().await?.expect("the stream is open") {
                    heartbeat if heartbeat.batch_id == 0 => {}
                    batch => return Ok(batch),
                }
            }
        };
        tokio::time::timeout(WAIT_MAX, batch).await.expect("a batch arrives")
    }

    /// Ignores the batches that were sent before.
    async fn until_failure(&mut self) -> Reason {
        loop {
            if let failed @ Err(_) = self.next().await {
                return reason(failed);
            }
        }
    }

    fn send(&self, kind: Kind) {
        // The node may have ended the stream.
        let _ = self.answers.send(v1::ConsumeRequest { kind: Some(kind) });
    }

    /// Acknowledges `count` events, and fails each batch that has the event `poison`.
    pub async fn take_except(&mut self, count: usize, poison: (&str, u64)) -> Seen {
        let mut seen = Seen::new();
        while seen.values().map(Vec::len).sum::<usize>() < count {
            let batch = self.next().await.expect("is delivered");
            let events = numbers(&batch);
            if events.get(poison.0).is_some_and(|numbers| numbers.contains(&poison.1)) {
                self.send(Kind::Fail(Fail { batch_id: batch.batch_id, error: "poison".to_owned() }));
                continue;
            }
            self.send(Kind::Ack(batch.batch_id));
            events.into_iter().for_each(|(id, numbers)| seen.entry(id).or_default().extend(numbers));
        }
        seen
    }

    pub async fn take(&mut self, count: usize) -> Seen {
        self.take_except(count, ("", 0)).await
    }

    async fn leave(self) {
        let Self { answers, mut batches } = self;
        drop(answers);
        while tokio::time::timeout(WAIT_MAX, batches.message()).await.expect("ends").expect("with OK").is_some() {}
    }
}

fn numbers(batch: &v1::ConsumeResponse) -> Seen {
    let of =
        |journal: &v1::ConsumedJournal| journal.events.iter().map(|event| stored_event(event).event.sequence_number.0).collect();
    batch.journals.iter().map(|journal| (journal.persistence_id.clone(), of(journal))).collect()
}

fn seen<const N: usize>(ids: [(&str, &[u64]); N]) -> Seen {
    ids.into_iter().map(|(id, numbers)| (id.to_owned(), numbers.to_vec())).collect()
}

fn tagged(number: i64) -> v1::Event {
    v1::Event { tags: vec!["red".to_owned()], ..event(number, b"x") }
}

#[tokio::test]
async fn members_on_every_node_share_the_matching_events_of_all_shards() {
    let cluster = Cluster::bootstrap_stable(3, 4).await;
    let (tag, persistence_id_prefix) = ("red".to_owned(), "cart|".to_owned());
    create(&cluster, GroupSettings { tag, persistence_id_prefix, ..GroupSettings::default() }).await;
    let mut members = Vec::new();
    for node in 1..=3 {
        members.push(Member::join(&cluster, node, 2).await);
    }
    let group = until(&cluster, "all have joined", |group| group.members.len() == 3).await;
    assert_eq!(Vec::from_iter(group.members.iter().map(|member| member.slices)), [342, 341, 341]);

    let ids = Vec::from_iter((0..30).map(|number| format!("cart|{}", number * 7_919)));
    for id in &ids {
        write(&cluster, id, [tagged(1), event(2, b"x"), tagged(3), tagged(4)]).await;
        write(&cluster, &format!("other {id}"), [tagged(1)]).await;
    }
    until(&cluster, "the lag is counted", |group| group.lag_events == 90).await;
    let (mut all, mut shares) = (Seen::new(), [0; 3]);
    while all.len() < ids.len() {
        let (batch, index, _) = futures::future::select_all(members.iter_mut().map(|member| Box::pin(member.next()))).await;
        let batch = batch.expect("is delivered");
        members[index].send(Kind::Ack(batch.batch_id));
        shares[index] += 1;
        numbers(&batch).into_iter().for_each(|(id, numbers)| assert_eq!(all.insert(id, numbers), None));
    }
    assert_eq!(all, ids.iter().map(|id| (id.clone(), vec![1, 3, 4])).collect(), "writes are whole, although batches are smaller");
    assert!(!shares.contains(&0), "{shares:?}");
    assert_eq!(until_finished(&cluster).await.lag_millis, 0);
}

#[tokio::test]
async fn progress_takes_no_position_is_not_listed_and_costs_nothing_while_idle() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    create(&cluster, GroupSettings::default()).await;
    write(&cluster, "a", [event(1, b"x")]).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    member.take(1).await;
    eventually("the metrics show it", async || {
        let metrics = http(&cluster, 1, &get("/metrics")).await;
        (metrics.contains("cairn_consumer_lag_events{group=\"billing\"} 0\n")
            && metrics.contains("members{group=\"billing\"} 1\n"))
        .then_some(())
    })
    .await;
    // Two heartbeats are five seconds apart.
    let mut applied = Vec::new();
    for _ in 0..2 {
        member.batches.message().await.expect("is a heartbeat");
        applied.push(cluster.status(1).await.shard_states[0].last_index);
    }
    assert_eq!(applied[0], applied[1]);
    let list = v1::ListRequest { limit: 10, freshness: Some(strong()), ..v1::ListRequest::default() };
    assert_eq!(cluster.journal(1).list(list).await.expect("lists").into_inner().journals.len(), 1);
    assert_eq!(cairn_testkit::stored(&cluster.write("b", 1, b"x").await).position, 2);
}

#[tokio::test]
async fn new_coordinator_delivers_what_was_not_acknowledged() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    create(&cluster, GroupSettings::default()).await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.write("a", 1, b"x").await;
    let mut member = Member::join(&cluster, follower, 0).await;
    member.take(1).await;
    // An action is answered once the record is stored.
    let retry = v1::RetryParkedRequest { group: GROUP.to_owned(), persistence_id: String::new() };
    until_finished(&cluster).await;
    eventually("the progress is stored", async || consumers(&cluster, follower).retry(retry.clone()).await.ok()).await;
    cluster.write("a", 2, b"x").await;
    let unanswered = member.next().await.expect("is delivered");

    cluster.kill(leader);
    assert!(
        v1::Failure::from_status(&member.next().await.expect_err("ends"))
            .is_some_and(|failure| failure.retry() == v1::Retry::Yes)
    );
    let repeated = eventually("a batch", async || Member::join(&cluster, follower, 0).await.next().await.ok()).await;
    assert_eq!(numbers(&repeated), seen([("a", &[2])]));
    assert!(repeated.epoch > unanswered.epoch);
}

#[tokio::test]
async fn stalled_member_loses_its_batch_and_its_late_acknowledgment_counts_for_nothing() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    create(&cluster, GroupSettings { ack_timeout_millis: 100, ..GroupSettings::default() }).await;
    write(&cluster, "a", [event(1, b"x")]).await;
    let mut stalled = Member::join(&cluster, 1, 0).await;
    let batch = stalled.next().await.expect("is delivered");
    assert!(stalled.next().await.expect_err("is removed").message().contains("ack timeout"));
    stalled.send(Kind::Ack(batch.batch_id));
    assert_eq!(until(&cluster, "it is gone", |group| group.state() == GroupState::NoMembers).await.lag_events, 1);
    assert_eq!(Member::join(&cluster, 1, 0).await.take(1).await, seen([("a", &[1])]));
}

#[tokio::test]
async fn member_that_leaves_cleanly_blames_no_event() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    create(&cluster, GroupSettings::default()).await;
    write(&cluster, "a", [event(1, b"x")]).await;
    for node in 1..=3 {
        let mut member = Member::join(&cluster, node, 0).await;
        member.next().await.expect("is delivered");
        member.leave().await;
        let group = until(&cluster, "it is gone", |group| group.members.is_empty()).await;
        assert_eq!((group.lag_events, group.failing, group.last_error), (1, vec![], String::new()));
    }
}

#[tokio::test]
async fn parked_id_survives_a_restart_and_continues_after_a_skip_or_a_retry() {
    let mut cluster = Cluster::bootstrap_stable(1, 2).await;
    create(&cluster, GroupSettings { tag: "red".to_owned(), attempts_max: 1, ..GroupSettings::default() }).await;
    for number in 1..=4 {
        write(&cluster, "bad", [tagged(number)]).await;
    }
    // Larger than a page, so that it is whole only if the pages are joined.
    write(&cluster, "bad", (5..=3_004).map(tagged)).await;
    write(&cluster, "bad", [event(3_005, b"x")]).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    let parks = async |member: &mut Member, cluster: &Cluster, number: i64| {
        tokio::select! {
            seen = member.take_except(usize::MAX, ("bad", number as u64)) => unreachable!("{seen:?}"),
            _ = until(cluster, "it is parked", |group| group.parked.first().is_some_and(|id| id.sequence_number == number)) => {}
        }
    };
    parks(&mut member, &cluster, 2).await;
    let skip =
        |sequence_number| v1::SkipEventRequest { group: GROUP.to_owned(), persistence_id: "bad".to_owned(), sequence_number };
    assert_eq!(reason(consumers(&cluster, 1).skip(skip(3)).await), Reason::NotFound);
    consumers(&cluster, 1).skip(skip(2)).await.expect("skips");
    parks(&mut member, &cluster, 4).await;
    write(&cluster, "bad", [tagged(3_006)]).await;
    write(&cluster, "good", [tagged(1)]).await;
    assert_eq!(member.take(1).await, seen([("good", &[1])]));
    member.leave().await;

    let retry = |id: &str| v1::RetryParkedRequest { group: GROUP.to_owned(), persistence_id: id.to_owned() };
    assert_eq!(consumers(&cluster, 1).retry(retry("good")).await.expect("responds").into_inner().released, 0);
    cluster.kill(1);
    cluster.start_all().await;
    let parked = until_finished(&cluster).await.parked.remove(0);
    assert_eq!((parked.error.as_str(), parked.last_sequence_number), ("poison", 4));
    assert_eq!(consumers(&cluster, 1).retry(retry("")).await.expect("responds").into_inner().released, 1);
    let mut member = Member::join(&cluster, 1, 0).await;
    assert_eq!(member.take(1).await, seen([("bad", &[4])]));
    assert_eq!(member.take(1).await["bad"], Vec::from_iter(5..=3_004));
    assert_eq!(member.take(1).await, seen([("bad", &[3_006])]));
}

#[tokio::test]
async fn deleted_events_are_counted_and_never_delivered() {
    for tag in ["", "red"] {
        let cluster = Cluster::bootstrap_stable(1, 1).await;
        write(&cluster, "hidden", [tagged(1), tagged(2)]).await;
        delete(&cluster, "hidden", 1, false).await;
        write(&cluster, "buffered", [tagged(1)]).await;
        create(&cluster, GroupSettings { tag: tag.to_owned(), ..GroupSettings::default() }).await;
        until(&cluster, "the first page is read", |group| (group.lag_events, group.deleted_events) == (2, 1)).await;
        write(&cluster, "unread", [tagged(1), tagged(2)]).await;
        write(&cluster, "unread", [tagged(3)]).await;
        let read = until(&cluster, "the rest is counted", |group| group.lag_events == 5).await;
        delete(&cluster, "buffered", 1, true).await;
        delete(&cluster, "unread", 2, true).await;
        until(&cluster, "the buffer is stale", |group| group.lag_millis > read.lag_millis + 1_100).await;

        let mut member = Member::join(&cluster, 1, 0).await;
        assert_eq!(member.take(2).await, seen([("hidden", &[2]), ("unread", &[3])]), "tag {tag:?}");
        assert_eq!(until_finished(&cluster).await.deleted_events, 4, "tag {tag:?}");
    }
}

#[tokio::test]
async fn buffered_events_are_delivered_as_they_are_revised() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let cairn = cairn_testkit::client_of(cluster.node(1)).await;
    write(&cluster, "a", (1..=5).map(tagged)).await;
    write(&cluster, "gone", [tagged(1)]).await;
    create(&cluster, GroupSettings::default()).await;
    let read = until(&cluster, "they are read", |group| group.lag_events == 6).await;
    for (id, number) in [("a", 1), ("a", 3), ("a", 5), ("gone", 1)] {
        revise(&cairn, id, number, v1::repair_request::Change::Skip(true)).await;
    }
    revise(&cairn, "a", 4, payload("new")).await;
    until(&cluster, "the buffer is stale", |group| group.lag_millis > read.lag_millis + 1_100).await;

    let mut member = Member::join(&cluster, 1, 0).await;
    let batch = member.next().await.expect("is delivered");
    assert_eq!(numbers(&batch), seen([("a", &[2, 4])]));
    assert_eq!(stored_event(&batch.journals[0].events[1]).event.payload.bytes, "new");
    member.send(Kind::Ack(batch.batch_id));
    until_finished(&cluster).await;
}

#[tokio::test]
async fn deleted_events_of_a_parked_id_are_counted_across_a_restart() {
    for tag in ["", "red"] {
        let mut cluster = Cluster::bootstrap_stable(1, 1).await;
        create(&cluster, GroupSettings { tag: tag.to_owned(), attempts_max: 1, ..GroupSettings::default() }).await;
        write(&cluster, "bad", [tagged(1), tagged(2)]).await;
        write(&cluster, "good", [tagged(1)]).await;
        let mut member = Member::join(&cluster, 1, 0).await;
        let group = tokio::select! {
            seen = member.take_except(usize::MAX, ("bad", 2)) => unreachable!("{seen:?}"),
            group = until(&cluster, "it is parked", |group| !group.parked.is_empty()) => group,
        };
        assert_eq!((group.parked[0].sequence_number, group.parked[0].last_sequence_number), (1, 2));
        member.leave().await;
        write(&cluster, "bad", [tagged(3), tagged(4)]).await;
        until(&cluster, "the later events are passed", |group| group.positions == [5]).await;
        write(&cluster, "good", [tagged(2)]).await;
        until(&cluster, "the event lags", |group| group.lag_millis > 0).await;
        restart(&mut cluster).await;
        delete(&cluster, "bad", 3, true).await;
        until(&cluster, "they are counted", |group| group.deleted_events == 3).await;

        let retry = v1::RetryParkedRequest { group: GROUP.to_owned(), persistence_id: String::new() };
        consumers(&cluster, 1).retry(retry).await.expect("responds");
        assert_eq!(until(&cluster, "it is released", |group| group.parked.is_empty()).await.lag_events, 2);
        let mut member = Member::join(&cluster, 1, 0).await;
        assert_eq!(member.take(2).await, seen([("bad", &[4]), ("good", &[2])]), "tag {tag:?}");
        assert_eq!(until_finished(&cluster).await.deleted_events, 3, "tag {tag:?}");
    }
}

#[tokio::test]
async fn figures_without_members_are_true_after_deletions_and_a_restart() {
    for (tag, permanent, restarts_first) in [("", true, true), ("red", true, true), ("red", false, false), ("", false, false)] {
        let mut cluster = Cluster::bootstrap_stable(1, 1).await;
        create(&cluster, GroupSettings { tag: tag.to_owned(), ..GroupSettings::default() }).await;
        write(&cluster, "kept", (1..=5).map(tagged)).await;
        write(&cluster, "pruned", (1..=95).map(tagged)).await;
        until(&cluster, "they lag", |group| group.lag_events == 100).await;
        if restarts_first {
            restart(&mut cluster).await;
        }
        delete(&cluster, "pruned", 90, permanent).await;
        if !restarts_first {
            restart(&mut cluster).await;
        }
        until(&cluster, "they leave the lag", |group| (group.lag_events, group.deleted_events) == (10, 90)).await;
        restart(&mut cluster).await;
        Member::join(&cluster, 1, 0).await.take(10).await;
        let group = until(&cluster, "it has no member", |group| group.members.is_empty()).await;
        assert_eq!(group.deleted_events, 90, "tag {tag:?}, permanent: {permanent}");
    }
}

#[tokio::test]
async fn figures_without_members_follow_undeletes_and_skips() {
    for tag in ["", "red"] {
        let cluster = Cluster::bootstrap_stable(1, 1).await;
        let cairn = cairn_testkit::client_of(cluster.node(1)).await;
        let figures_are = async |lag_and_deleted| {
            until(&cluster, "the figures are true", |group| (group.lag_events, group.deleted_events) == lag_and_deleted).await
        };
        create(&cluster, GroupSettings { tag: tag.to_owned(), ..GroupSettings::default() }).await;
        write(&cluster, "first", [tagged(1)]).await;
        write(&cluster, "a", (1..=9).map(tagged)).await;
        figures_are((10, 0)).await;
        delete(&cluster, "a", 6, false).await;
        figures_are((4, 6)).await;
        let undelete = v1::UndeleteRequest { persistence_id: "a".to_owned(), from: 1, ..Default::default() };
        cairn.maintenance().undelete(undelete).await.expect("undeletes");
        figures_are((10, 0)).await;
        for (is_skipped, figures) in [(true, (9, 1)), (false, (10, 0))] {
            revise(&cairn, "a", 8, v1::repair_request::Change::Skip(is_skipped)).await;
            figures_are(figures).await;
        }
    }
}

#[tokio::test]
async fn stopped_group_stays_stopped_across_a_restart_until_its_limit_is_raised() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    create(&cluster, GroupSettings { attempts_max: 1, parked_max: 1, ..GroupSettings::default() }).await;
    for (id, state) in [("bad1", GroupState::Running), ("bad2", GroupState::Stopped)] {
        write(&cluster, id, [tagged(1)]).await;
        write(&cluster, id, [tagged(2)]).await;
        let mut member = Member::join(&cluster, 1, 0).await;
        tokio::select! {
            seen = member.take_except(usize::MAX, (id, 2)) => unreachable!("{seen:?}"),
            _ = until(&cluster, "it is blamed", |group| group.parked.len() == 1 && group.state() == state) => {}
        }
        member.leave().await;
    }
    restart(&mut cluster).await;
    write(&cluster, "good", [tagged(1)]).await;
    let _waiting = Member::join(&cluster, 1, 0).await;
    assert_eq!(until(&cluster, "it has a member", |group| !group.members.is_empty()).await.state(), GroupState::Stopped);
    let raise = v1::UpdateGroupRequest { group: GROUP.to_owned(), parked_max: 2, ..Default::default() };
    consumers(&cluster, 1).update(raise).await.expect("sets the limit");
    assert_eq!(Member::join(&cluster, 1, 0).await.take_except(1, ("bad2", 2)).await, seen([("good", &[1])]));
}

#[tokio::test]
async fn start_of_a_write_arrives_if_the_rest_is_on_later_pages_and_skipped() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let cairn = cairn_testkit::client_of(cluster.node(1)).await;
    for (id, skipped) in [("a", &[2, 3][..]), ("b", &[2]), ("c", &[3])] {
        // Each event fills a page.
        write(&cluster, id, (1..=3).map(|number| event(number, &vec![7; 600_000]))).await;
        for number in skipped {
            revise(&cairn, id, *number, v1::repair_request::Change::Skip(true)).await;
        }
    }
    create(&cluster, GroupSettings::default()).await;
    assert_eq!(Member::join(&cluster, 1, 0).await.take(5).await, seen([("a", &[1]), ("b", &[1, 3]), ("c", &[1, 2])]));
}

#[tokio::test]
async fn events_that_a_member_has_left_in_the_buffer_leave_the_lag_when_they_are_deleted() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    create(&cluster, GroupSettings::default()).await;
    write(&cluster, "a", [event(1, b"x")]).await;
    write(&cluster, "b", (1..=3).map(tagged)).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    member.next().await.expect("is delivered");
    member.leave().await;
    delete(&cluster, "b", 3, true).await;
    until(&cluster, "they leave the lag", |group| (group.lag_events, group.deleted_events) == (1, 3)).await;
    restart(&mut cluster).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    assert_eq!(member.take(1).await, seen([("a", &[1])]));
    assert_eq!(until_finished(&cluster).await.deleted_events, 3);
}

#[tokio::test]
async fn slow_groups_share_one_budget_and_leave_room_for_another() {
    const BUDGET: usize = 16 << 20;
    let cluster = Cluster::with_settings(1, 1, |settings| settings.memory.consumer_bytes_max = BUDGET).await;
    for number in 0..200 {
        write(&cluster, &number.to_string(), [event(1, &[7; 50_000])]).await;
    }
    let mut slow = Vec::new();
    for group in (0..24).map(|number| format!("slow{number}")) {
        let request = v1::CreateGroupRequest { group: group.clone(), settings: None, start: None, change_id: 0 };
        consumers(&cluster, 1).create(request).await.expect("creates");
        let mut member = Member::try_join(&cluster, 1, Join { group, window: 1, ..Join::default() }).await.expect("joins");
        member.next().await.expect("is delivered");
        slow.push(member);
    }
    create(&cluster, GroupSettings::default()).await;
    assert_eq!(Member::join(&cluster, 1, 0).await.take(200).await.len(), 200);
    let metrics = http(&cluster, 1, &get("/metrics")).await;
    let bytes = metrics.lines().find_map(|line| line.strip_prefix("cairn_consumer_buffer_bytes ")?.parse::<usize>().ok());
    assert!(bytes.is_some_and(|bytes| (BUDGET / 4..=BUDGET).contains(&bytes)), "{bytes:?}");
}

#[tokio::test]
async fn oversized_writes_of_slow_groups_do_not_hold_back_another_group() {
    let cluster = Cluster::with_settings(1, 1, |settings| settings.memory.consumer_bytes_max = 16 << 20).await;
    write(&cluster, "large", [event(1, &vec![7; 3_600_000])]).await;
    write(&cluster, "small", [event(1, b"x")]).await;
    let with_prefix = |prefix: &str| GroupSettings { persistence_id_prefix: prefix.to_owned(), ..GroupSettings::default() };
    let mut slow = Vec::new();
    for (number, group) in (0..7).map(|number| (number, format!("slow{number}"))) {
        let request = v1::CreateGroupRequest { group: group.clone(), settings: Some(with_prefix("large")), ..Default::default() };
        consumers(&cluster, 1).create(request).await.expect("creates");
        slow.push(Member::try_join(&cluster, 1, Join { group, ..Join::default() }).await.expect("joins"));
        if number < 5 {
            slow[number].next().await.expect("is delivered");
        }
    }
    create(&cluster, with_prefix("small")).await;
    assert_eq!(Member::join(&cluster, 1, 0).await.take(1).await, seen([("small", &[1])]));
    // The groups that had to wait continue once memory is free.
    slow[..5].iter().for_each(|member| member.send(Kind::Ack(1)));
    for member in &mut slow[5..] {
        member.take(1).await;
    }
}

#[tokio::test]
async fn attempt_that_arrives_after_its_retry_changes_nothing() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let (mut client, group) = (consumers(&cluster, 1), GROUP.to_owned());
    let creation = v1::CreateGroupRequest { group: group.clone(), change_id: 1, ..Default::default() };
    let deletion = v1::DeleteGroupRequest { group: group.clone(), change_id: 2 };
    let to = Some(v1::GroupStart { kind: Some(group_start::Kind::Now(true)) });
    let seek = v1::SeekGroupRequest { group: group.clone(), to, change_id: 3 };
    let pause = |paused, change_id| v1::SetPausedRequest { group: group.clone(), paused, change_id };
    client.create(creation.clone()).await.expect("creates");
    client.delete(deletion.clone()).await.expect("deletes");
    assert!(!client.create(creation).await.expect("is known").into_inner().created);
    create(&cluster, GroupSettings::default()).await;
    client.seek(seek.clone()).await.expect("moves");
    for (paused, change_id) in [(true, 4), (false, 5)] {
        eventually("it is set", async || client.set_paused(pause(paused, change_id)).await.ok()).await;
    }
    write(&cluster, "a", [event(1, b"x")]).await;

    client.set_paused(pause(true, 4)).await.expect("is known");
    client.seek(seek).await.expect("is known");
    client.delete(deletion).await.expect("is known");
    assert_eq!(Member::join(&cluster, 1, 0).await.take(1).await, seen([("a", &[1])]));
}

#[tokio::test]
async fn pause_is_announced_and_survives_a_seek_and_a_restart() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    create(&cluster, GroupSettings::default()).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    set_paused(&cluster, true).await;
    write(&cluster, "a", [event(1, b"x")]).await;
    let notice =
        eventually("a notice", async || Some(member.batches.message().await.ok()??.paused).filter(|text| !text.is_empty()));
    assert!(notice.await.contains("`cairn consumer resume billing`"));
    let to = Some(v1::GroupStart { kind: Some(group_start::Kind::Beginning(true)) });
    consumers(&cluster, 1).seek(v1::SeekGroupRequest { group: GROUP.to_owned(), to, change_id: 0 }).await.expect("moves");
    cluster.kill(1);
    cluster.start_all().await;
    let mut member = Member::join(&cluster, 1, 0).await;
    let group = until(&cluster, "it lags", |group| group.lag_millis > 0).await;
    assert_eq!((group.state(), group.members[0].unanswered_batches), (GroupState::Paused, 0));
    set_paused(&cluster, false).await;
    assert_eq!(member.take(1).await, seen([("a", &[1])]));
}

#[tokio::test]
async fn epoch_rises_when_a_group_is_created_again_and_deleted_groups_take_no_place() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let (mut client, mut epoch) = (consumers(&cluster, 1), 0);
    let request = |group: &str| v1::CreateGroupRequest { group: group.to_owned(), settings: None, start: None, change_id: 0 };
    write(&cluster, "a", [event(1, b"x")]).await;
    for _ in 0..3 {
        create(&cluster, GroupSettings::default()).await;
        let batch = Member::join(&cluster, 1, 0).await.next().await.expect("is delivered");
        assert!(std::mem::replace(&mut epoch, batch.epoch) < batch.epoch);
        client.delete(v1::DeleteGroupRequest { group: GROUP.to_owned(), change_id: 0 }).await.expect("deletes");
    }
    for number in 0..cairn_machine::limits::RECORDS_MAX {
        client.create(request(&number.to_string())).await.expect("creates");
    }
    assert_eq!(reason(client.create(request(GROUP)).await), Reason::TooMany);
}

#[tokio::test]
async fn undelete_names_the_groups_that_have_passed_the_events_and_they_can_get_them() {
    let cluster = Cluster::bootstrap_stable(1, 2).await;
    let cairn = cairn_testkit::client_of(cluster.node(1)).await;
    write(&cluster, "a", [tagged(1), tagged(2)]).await;
    write(&cluster, "a", [tagged(3)]).await;
    write(&cluster, "b", [tagged(1)]).await;
    delete(&cluster, "a", 2, false).await;
    create(&cluster, GroupSettings { tag: "red".to_owned(), ..GroupSettings::default() }).await;
    for (group, tag, prefix) in [("other-tag", "blue", ""), ("other-prefix", "", "b")] {
        let new = cairn_client::NewGroup {
            tag: Some(tag.to_owned()).filter(|tag| !tag.is_empty()),
            prefix: prefix.to_owned(),
            ..Default::default()
        };
        cairn.group(group).create(new).await.expect("creates");
    }
    let mut member = Member::join(&cluster, 1, 0).await;
    assert_eq!(member.take(2).await, seen([("a", &[3]), ("b", &[1])]));
    member.leave().await;
    cairn.group(GROUP).retry_all().await.expect("is answered after a save");

    let undelete = v1::UndeleteRequest { persistence_id: "a".to_owned(), from: 1, ..Default::default() };
    assert_eq!(cairn.maintenance().undelete(undelete).await.expect("undeletes").groups, [GROUP]);
    let redeliver = async |group: &str, from| cairn.group(group).redeliver("a", cairn_machine::SequenceNumber(from)).await;
    assert!(matches!(redeliver(GROUP, 4).await, Err(cairn_client::Error::NotFound { .. })));
    assert!(matches!(redeliver("other-prefix", 1).await, Err(cairn_client::Error::Invalid { .. })));
    redeliver(GROUP, 2).await.expect("holds the id");
    assert_eq!(Member::join(&cluster, 1, 0).await.take(3).await, seen([("a", &[1, 2, 3])]));
}

#[tokio::test]
async fn write_that_is_larger_than_a_page_arrives_whole() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    write(&cluster, "small", [event(1, b"x")]).await;
    write(&cluster, "large", (1..=10_000).map(|number| event(number, &[7; 300]))).await;
    create(&cluster, GroupSettings::default()).await;
    let mut member = Member::join(&cluster, 1, 0).await;
    assert_eq!(member.take(1).await, seen([("small", &[1])]));
    assert_eq!(member.take(1).await["large"], Vec::from_iter(1..=10_000));
}

#[tokio::test]
async fn groups_are_created_once_moved_and_deleted_from_any_node() {
    let cluster = Cluster::bootstrap_stable(3, 2).await;
    let shard = Slice::of(&PersistenceId::new(GROUP).expect("is valid")).shard(2).0;
    let node = cluster.follower(shard).await;
    let mut client = consumers(&cluster, node);
    write(&cluster, "a", [event(1, b"x")]).await;
    let second = cairn_testkit::stored(&cluster.write("a", 2, b"x").await).timestamp_micros;
    let start = |kind| Some(v1::GroupStart { kind: Some(kind) });
    let request = v1::CreateGroupRequest {
        group: GROUP.to_owned(),
        settings: None,
        start: start(group_start::Kind::Now(true)),
        change_id: 0,
    };
    assert!(eventually("the group is created", async || client.create(request.clone()).await.ok()).await.into_inner().created);
    assert!(!client.create(request.clone()).await.expect("exists").into_inner().created);
    let other = Some(GroupSettings { attempts_max: 9, ..GroupSettings::default() });
    assert_eq!(reason(client.create(v1::CreateGroupRequest { settings: other, ..request.clone() }).await), Reason::Conflict);
    assert_eq!(reason(client.create(v1::CreateGroupRequest { group: "a b".to_owned(), ..request }).await), Reason::Invalid);

    write(&cluster, "a", [event(3, b"x")]).await;
    let mut member = Member::join(&cluster, node, 0).await;
    assert_eq!(member.take(1).await, seen([("a", &[3])]));
    let update = |attempts_max| v1::UpdateGroupRequest { group: GROUP.to_owned(), attempts_max, ..Default::default() };
    assert_eq!(reason(client.update(update(1_001)).await), Reason::Invalid);
    client.update(update(9)).await.expect("changes it");
    assert_eq!(reason(member.next().await), Reason::Unavailable);
    let again = v1::CreateGroupRequest { group: GROUP.to_owned(), ..Default::default() };
    assert!(!client.create(again).await.expect("only the given limits are compared").into_inner().created);
    member = Member::join(&cluster, node, 0).await;
    let group = until(&cluster, "it has a member", |group| group.members.len() == 1).await;
    assert_eq!(group.settings.map(|settings| (settings.attempts_max, settings.parked_max)), Some((9, 100)));
    assert!(group.positions.iter().sum::<i64>() >= 2, "it has kept its progress");
    for (to, expected) in [(group_start::Kind::Beginning(true), &[1, 2, 3][..]), (group_start::Kind::TimeMicros(second), &[2, 3])]
    {
        client.seek(v1::SeekGroupRequest { group: GROUP.to_owned(), to: start(to), change_id: 0 }).await.expect("moves");
        assert_eq!(member.until_failure().await, Reason::Unavailable);
        member = Member::join(&cluster, node, 0).await;
        assert_eq!(member.take(expected.len()).await, seen([("a", expected)]));
    }
    member.send(Kind::Ack(99));
    assert_eq!(reason(member.next().await), Reason::Invalid);

    let delete = v1::DeleteGroupRequest { group: GROUP.to_owned(), change_id: 0 };
    client.delete(delete.clone()).await.expect("deletes");
    assert_eq!(reason(client.delete(delete).await), Reason::NotFound);
    assert_eq!(client.list(v1::ListGroupsRequest::default()).await.expect("lists").into_inner().groups, []);
    let join = Join { group: GROUP.to_owned(), ..Join::default() };
    assert_eq!(reason(Member::try_join(&cluster, node, join).await.map(drop)), Reason::NotFound);
}
