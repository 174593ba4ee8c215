//! Members of a consumer group, against a coordinator that each test plays. The CLI's tests have those against real nodes.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::consumers_server::{Consumers, ConsumersServer};
use cairn_api::v1::{self, Failure, Reason};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Connector, Consumer, Error, NewGroup, SequenceNumber};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};
use tower::ServiceExt;

use crate::common::events;

/// The coordinator's end of a member's stream.
struct Member {
    join: Join,
    requests: Streaming<v1::ConsumeRequest>,
    responses: UnboundedSender<Result<v1::ConsumeResponse, Status>>,
}

impl Member {
    /// Sends a batch whose epoch identifies it.
    fn send(&self, batch_id: u64, epoch: u64) {
        self.responses.unbounded_send(Ok(v1::ConsumeResponse { batch_id, epoch, ..Default::default() })).unwrap();
    }

    fn end(&self, reason: Reason, message: &str) {
        self.responses.unbounded_send(Err(Failure::new(reason, message).into())).unwrap();
    }

    /// `None` once the member has closed its side.
    async fn answer(&mut self) -> Option<Kind> {
        self.requests.message().await.ok()??.kind
    }
}

#[derive(Clone)]
struct Coordinator {
    joined: UnboundedSender<Member>,
    /// The failures of the next calls, last first. A change succeeds if there is none.
    failures: Arc<Mutex<Vec<Reason>>>,
}

impl Coordinator {
    fn respond<T: Default>(&self) -> Result<Response<T>, Status> {
        match self.failures.lock().unwrap().pop() {
            Some(reason) => Err(Failure::new(reason, "as scripted").into()),
            None => Ok(Response::new(T::default())),
        }
    }
}

#[tonic::async_trait]
impl Consumers for Coordinator {
    type ConsumeStream = UnboundedReceiver<Result<v1::ConsumeResponse, Status>>;

    async fn consume(&self, request: Request<Streaming<v1::ConsumeRequest>>) -> Result<Response<Self::ConsumeStream>, Status> {
        self.respond::<()>()?;
        let (mut requests, (responses, stream)) = (request.into_inner(), unbounded());
        let Some(Kind::Join(join)) = requests.message().await?.unwrap().kind else { panic!("the first message is a Join") };
        let member = Member { join, requests, responses };
        member.send(0, 0);
        self.joined.unbounded_send(member).unwrap();
        Ok(Response::new(stream))
    }

    async fn list(&self, _: Request<v1::ListGroupsRequest>) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.respond()
    }

    async fn create(&self, _: Request<v1::CreateGroupRequest>) -> Result<Response<v1::CreateGroupResponse>, Status> {
        self.respond()
    }

    async fn update(&self, _: Request<v1::UpdateGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }

    async fn seek(&self, _: Request<v1::SeekGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }

    async fn retry(&self, _: Request<v1::RetryParkedRequest>) -> Result<Response<v1::RetryParkedResponse>, Status> {
        self.respond()
    }

    async fn skip(&self, _: Request<v1::SkipEventRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }

    async fn redeliver(&self, _: Request<v1::RedeliverRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }

    async fn set_paused(&self, _: Request<v1::SetPausedRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }

    async fn delete(&self, _: Request<v1::DeleteGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        self.respond()
    }
}

/// A client of an in-memory cluster whose calls on groups go to `groups`.
fn client_with(groups: Routes) -> Cairn {
    let cluster = MemoryCairn::new();
    let nodes = cluster.clone();
    let connector = move |address: String| {
        let (nodes, groups) = (nodes.clone(), groups.clone());
        let connect = tower::service_fn(move |_| nodes.connect(address.clone()).map(|io| io.map(TokioIo::new)));
        let node = Endpoint::from_static("http://node").connect_with_connector_lazy(connect);
        let proxy = tower::service_fn(move |request: http::Request<Body>| {
            if request.uri().path().starts_with("/cairn.v1.Consumers/") {
                groups.clone().oneshot(request).map(|response| Ok(response.unwrap())).boxed()
            } else {
                node.clone().oneshot(request).boxed()
            }
        });
        let (near, far) = tokio::io::duplex(64 * 1024);
        tokio::spawn(Server::builder().serve_with_incoming(proxy, futures::stream::iter([Ok::<_, io::Error>(far)])));
        std::future::ready(Ok(near))
    };
    cluster.builder().connector(connector).build().unwrap()
}

struct Script {
    cairn: Cairn,
    members: UnboundedReceiver<Member>,
    failures: Arc<Mutex<Vec<Reason>>>,
}

impl Script {
    fn new() -> Self {
        let ((joined, members), failures) = (unbounded(), Arc::default());
        let coordinator = Coordinator { joined, failures: Arc::clone(&failures) };
        Self { cairn: client_with(Routes::new(ConsumersServer::new(coordinator))), members, failures }
    }

    fn fail_with(&self, reasons: &[Reason]) {
        *self.failures.lock().unwrap() = reasons.iter().rev().copied().collect();
    }

    async fn join(&mut self) -> (Consumer, Member) {
        let consumer = self.cairn.consume("billing").member("one").batch_events_max(7).window(3).start().await.unwrap();
        (consumer, self.members.next().await.unwrap())
    }

    /// Polls the consumer until it has joined again.
    async fn rejoined(&mut self, consumer: &mut Consumer) -> Member {
        tokio::select! {
            biased;
            next = consumer.next() => panic!("{next:?}"),
            member = self.members.next() => member.unwrap(),
        }
    }
}

fn failed(batch_id: u64, error: &str) -> Option<Kind> {
    Some(Kind::Fail(Fail { batch_id, error: error.to_owned() }))
}

#[tokio::test(start_paused = true)]
async fn batch_has_its_events_and_heartbeats_are_hidden() {
    let mut script = Script::new();
    script.cairn.journal("order|1").unwrap().claim().await.unwrap().append("paid").await.unwrap();
    let stored = events(&script.cairn, "order|1").await.remove(0);
    let (mut consumer, member) = script.join().await;
    assert_eq!(member.join, Join { group: "billing".into(), member: "one".into(), batch_events_max: 7, window: 3 });
    member.send(0, 0);
    let journals =
        vec![v1::ConsumedJournal { persistence_id: "order|1".into(), events: vec![stored.clone().into()], generations: vec![7] }];
    member.responses.unbounded_send(Ok(v1::ConsumeResponse { batch_id: 1, epoch: 9, journals, paused: String::new() })).unwrap();
    let batch = consumer.next().await.unwrap().unwrap();
    assert_eq!(batch.epoch, 9);
    assert_eq!(Vec::from_iter(batch.events().map(|(id, event)| (id.as_str(), event))), [("order|1", &stored)]);
    let key = cairn_client::EventKey { generation: 7, position: stored.position };
    assert_eq!(Vec::from_iter(batch.journals[0].keyed_events()), [(key, &stored)]);

    let mut paused = consumer.paused();
    for reason in [Some("why".to_owned()), None] {
        let heartbeat = v1::ConsumeResponse { paused: reason.clone().unwrap_or_default(), ..Default::default() };
        member.responses.unbounded_send(Ok(heartbeat)).unwrap();
        paused.changed().await.unwrap();
        assert_eq!(*paused.borrow(), reason);
    }
}

#[tokio::test(start_paused = true)]
async fn batches_are_answered_in_any_order_and_a_dropped_one_fails() {
    let (mut consumer, mut member) = Script::new().join().await;
    (1..=3).for_each(|id| member.send(id, 1));
    let mut next = async || consumer.next().await.unwrap().unwrap();
    let (first, second, third) = (next().await, next().await, next().await);
    third.ack();
    first.fail("€".repeat(1_000));
    drop(second);
    assert_eq!(member.answer().await, Some(Kind::Ack(3)));
    assert_eq!(member.answer().await, failed(1, &"€".repeat(66)));
    assert_eq!(member.answer().await, failed(2, "the member dropped the batch without an answer"));
}

#[tokio::test(start_paused = true)]
async fn evicted_member_discards_its_batches_and_never_answers_them_on_the_next_stream() {
    let mut script = Script::new();
    let (mut consumer, old) = script.join().await;
    (1..=3).for_each(|id| old.send(id, 1));
    let held = consumer.next().await.unwrap().unwrap();
    old.end(Reason::Unavailable, "too slow");
    assert_eq!(held.revoked().await, "too slow");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(script.members.next().now_or_never().is_none(), "it joined while it was not polled");

    let mut new = script.rejoined(&mut consumer).await;
    assert_eq!(new.join, old.join);
    new.send(1, 2);
    let batch = consumer.next().await.unwrap().unwrap();
    assert_eq!(batch.epoch, 2);
    held.ack();
    batch.fail("of the new stream");
    assert_eq!(new.answer().await, failed(1, "of the new stream"));
}

#[tokio::test(start_paused = true)]
async fn member_stays_while_heartbeats_arrive_and_joins_again_after_silence() {
    let mut script = Script::new();
    let (mut consumer, mut silent) = script.join().await;
    for _ in 0..10 {
        assert!(tokio::time::timeout(Duration::from_secs(5), consumer.next()).await.is_err());
        silent.send(0, 0);
    }
    assert!(script.members.next().now_or_never().is_none());
    let new = script.rejoined(&mut consumer).await;
    new.send(1, 2);
    assert_eq!(consumer.next().await.unwrap().unwrap().epoch, 2);
    assert_eq!(silent.answer().await, None);
}

#[tokio::test(start_paused = true)]
async fn outage_is_reported_without_ending_the_stream_but_a_deleted_group_ends_it() {
    let mut script = Script::new();
    let (mut consumer, member) = script.join().await;
    script.fail_with(&[Reason::NoLeader; 10_000]);
    member.end(Reason::NoLeader, "deposed");
    assert!(matches!(consumer.next().await, Err(Error::Unavailable { .. })));
    script.fail_with(&[]);
    let member = script.rejoined(&mut consumer).await;
    script.fail_with(&[Reason::NotFound]);
    member.end(Reason::Unavailable, "deleted");
    assert!(matches!(consumer.next().await, Err(Error::NotFound { .. })));
    assert!(matches!(consumer.next().await, Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn leaving_sends_the_last_answers_and_succeeds_only_if_they_are_confirmed() {
    for is_confirmed in [true, false] {
        let (mut consumer, mut member) = Script::new().join().await;
        (1..=2).for_each(|id| member.send(id, 1));
        consumer.next().await.unwrap().unwrap().ack();
        let coordinate = async move {
            assert_eq!([member.answer().await, member.answer().await], [Some(Kind::Ack(1)), None]);
            if !is_confirmed {
                member.end(Reason::NoLeader, "deposed");
            }
        };
        let (left, ()) = tokio::join!(consumer.leave(), coordinate);
        assert!(if is_confirmed { left.is_ok() } else { matches!(left, Err(Error::Unknown { .. })) }, "{left:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn change_whose_response_was_lost_is_not_reported_as_not_found() {
    let script = Script::new();
    let group = script.cairn.group("billing");
    script.fail_with(&[Reason::NotFound]);
    assert!(matches!(group.delete().await, Err(Error::NotFound { .. })));
    script.fail_with(&[Reason::Unknown, Reason::NotFound]);
    assert_eq!(group.delete().await, Ok(()));
    script.fail_with(&[Reason::Unknown, Reason::NotFound]);
    assert!(matches!(group.skip("order|1", SequenceNumber(1)).await, Err(Error::Unknown { .. })));
}

#[tokio::test(start_paused = true)]
async fn rejection_keeps_its_message() {
    let script = Script::new();
    for reason in [Reason::Conflict, Reason::TooMany] {
        script.fail_with(&[reason]);
        let created = script.cairn.group("billing").create(NewGroup::default()).await;
        assert_eq!(created, Err(Error::Rejected { message: "as scripted".into() }));
    }
}

#[tokio::test(start_paused = true)]
async fn empty_value_is_not_taken_for_all_or_the_default() {
    let script = Script::new();
    let (cairn, group) = (&script.cairn, script.cairn.group("billing"));
    for outcome in [
        group.create(NewGroup { tag: Some(String::new()), ..NewGroup::default() }).await.map(drop),
        group.create(NewGroup { ack_timeout: Some(Duration::from_micros(1)), ..NewGroup::default() }).await.map(drop),
        group.retry("").await.map(drop),
        cairn.group("").describe().await.map(drop),
        cairn.consume("billing").window(0).start().await.map(drop),
    ] {
        assert!(matches!(outcome, Err(Error::Invalid { .. })), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_without_groups_names_the_remedy() {
    for (cairn, remedy) in [(client_with(Routes::default()), "upgrade all nodes"), (MemoryCairn::new().client(), "embedded node")]
    {
        for outcome in [cairn.groups().await.map(drop), cairn.consume("billing").start().await.map(drop)] {
            assert!(matches!(&outcome, Err(Error::Invalid { message }) if message.contains(remedy)), "{outcome:?}");
        }
    }
}
