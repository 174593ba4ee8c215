//! The thin client: a raw `Journal.Pipeline` to one node at a time, without routing or retries.
//!
//! The real client's idempotent retries hide a relay that repeats or reorders commands. This client sends each command once, so
//! the log must mirror what it sent. [`crate::check::pipelines`] checks that.
//!
//! Invariants:
//! - Each pipeline has its own journals, one per shard, so a journal's operations are recorded in the order of one stream.
//! - A journal's writes have one event each, with increasing sequence numbers that are never reused, and no `after`. The state
//!   machine therefore stores each write that arrives in order, whatever happened to the earlier ones.
//! - The writer id is the host name of the node that received the write.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::pipeline_request::{Request, request};
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::{self, Reason};
use cairn_api::{Freshness, HighestReply};
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, WriteReply};
use futures::TryFutureExt;
use futures::channel::mpsc::{self, UnboundedSender};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint, Uri};

use super::payload::Stamp;
use super::{Until, journal_in, recorder};
use crate::history::{Call, Fresh, History, OperationId, Outcome, Response};
use crate::machine::{client_address, host_name};
use crate::network;
use crate::plan::Plan;
use crate::rng::SimRng;

/// The thin client's number in the history.
pub(crate) const THIN_CLIENT: u16 = u16::MAX - 1;
/// Name prefix of its journals.
pub(crate) const JOURNAL_PREFIX: &str = "(thin) ";
/// Maximum pause between two messages. The client does not wait for responses, so a fault finds commands in flight.
const PAUSE_MAX: Duration = Duration::from_millis(400);
/// How long it waits for a response before it tries the next node, unless the workload's deadline is shorter.
const RESPONSE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of messages on one pipeline.
const MESSAGES_MAX: u64 = 40;
/// Maximum number of writes in one message.
const WRITES_MAX: usize = 4;
/// Probability that a message ends with a linearizable read of the highest sequence number.
const HIGHEST_CHANCE: f64 = 0.3;

/// Opens one pipeline after another, at each initial member in turn, until it is stopped.
pub(crate) async fn run(plan: &Plan, history: &History, until: &Until) {
    let mut rng = SimRng::new(plan.seed).stream("thin client");
    let mut operations = 0;
    for (number, node) in (1..=plan.nodes).cycle().enumerate() {
        sleep(rng.time(Duration::ZERO, PAUSE_MAX)).await;
        if until.is_over() {
            return;
        }
        let Ok(Some((requests, responses))) = timeout(plan.load.attempt_timeout, open(node)).await else { continue };
        let journal = |shard| (journal_in(&format!("{JOURNAL_PREFIX}{number}-"), ShardId(shard), plan.shards), 0);
        let journals = (0..plan.shards).map(journal).collect();
        let (rng, operations) = (&mut rng, &mut operations);
        let pipeline = Pipeline { node, journals, requests, in_flight: BTreeMap::new(), history, rng, operations };
        pipeline.run(responses, plan.load.deadline.min(RESPONSE_MAX), until).await;
    }
}

/// A gRPC connection to one node.
pub(crate) async fn connect(node: u64) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", client_address(node))).expect("the address is well formed");
    let connector = tower::service_fn(move |_: Uri| network::connect(client_address(node)).map_ok(TokioIo::new));
    endpoint.connect_with_connector(connector).await.ok()
}

async fn open(node: u64) -> Option<(UnboundedSender<v1::PipelineRequest>, Streaming<v1::PipelineResponse>)> {
    let channel = connect(node).await?;
    let (requests, stream) = mpsc::unbounded();
    Some((requests, JournalClient::new(channel).pipeline(stream).await.ok()?.into_inner()))
}

/// An open pipeline.
struct Pipeline<'a> {
    node: u64,
    /// Each journal and the last sequence number sent to it.
    journals: Vec<(PersistenceId, u64)>,
    requests: UnboundedSender<v1::PipelineRequest>,
    /// When each request without a response was sent. Its operation id is its request id.
    in_flight: BTreeMap<OperationId, Instant>,
    history: &'a History,
    rng: &'a mut SimRng,
    /// The number of writes on all pipelines so far.
    operations: &'a mut u32,
}

impl Pipeline<'_> {
    /// Sends messages until all have their responses, the stream breaks, or a request exceeds `deadline`.
    async fn run(mut self, mut responses: Streaming<v1::PipelineResponse>, deadline: Duration, until: &Until) {
        let (mut messages_left, mut send_at) = (self.rng.number(1, MESSAGES_MAX), Instant::now());
        loop {
            let sends = messages_left > 0 && !until.is_over();
            let oldest = self.in_flight.values().next().copied();
            if !sends && oldest.is_none() {
                return;
            }
            tokio::select! {
                biased;
                message = responses.message() => match message {
                    Ok(Some(message)) => message.responses.into_iter().for_each(|response| self.receive(response)),
                    Ok(None) | Err(_) => break,
                },
                () = sleep_until(oldest.unwrap_or(send_at) + deadline), if oldest.is_some() => break,
                () = sleep_until(send_at), if sends => {
                    self.send();
                    messages_left -= 1;
                    send_at = Instant::now() + self.rng.time(Duration::ZERO, PAUSE_MAX);
                }
            }
        }
        for id in self.in_flight.into_keys() {
            self.history.end(id, Outcome::Unknown("the pipeline ended without a response".to_owned()));
        }
    }

    fn send(&mut self) {
        let journal = self.rng.count(0, self.journals.len() - 1);
        let mut requests: Vec<_> = (0..self.rng.count(1, WRITES_MAX)).map(|_| self.write(journal)).collect();
        if self.rng.chance(HIGHEST_CHANCE) {
            requests.push(self.highest(journal));
        }
        // If the stream has ended, its responses end too.
        let _ = self.requests.unbounded_send(v1::PipelineRequest { requests });
    }

    fn write(&mut self, journal: usize) -> Request {
        *self.operations += 1;
        self.journals[journal].1 += 1;
        let (persistence_id, number) = &self.journals[journal];
        let stamp = Stamp { client: THIN_CLIENT, operation: *self.operations, index: 0, padding: 0, fold: None };
        let write = v1::WriteRequest {
            persistence_id: persistence_id.as_str().to_owned(),
            writer_id: host_name(self.node),
            atomic_writes: vec![v1::AtomicWrite { events: vec![stamp.event(persistence_id, SequenceNumber(*number)).into()] }],
            ..Default::default()
        };
        let atomic_writes = vec![vec![(*number, stamp)]];
        let call = Call::Write { writer: write.writer_id.clone(), epoch: None, after: None, atomic_writes };
        self.begin(journal, call, request::Kind::Write(write.into()))
    }

    fn highest(&mut self, journal: usize) -> Request {
        let persistence_id = self.journals[journal].0.as_str().to_owned();
        let highest = v1::HighestRequest { persistence_id, freshness: Some(Freshness::Strong.into()), acknowledged_only: false };
        self.begin(journal, Call::Highest { fresh: Fresh::Strong, node: Some(self.node) }, request::Kind::Highest(highest))
    }

    fn begin(&mut self, journal: usize, call: Call, kind: request::Kind) -> Request {
        let id = self.history.begin(THIN_CLIENT, self.journals[journal].0.as_str(), call);
        self.in_flight.insert(id, Instant::now());
        Request { request_id: id.0 as u64, kind: Some(kind) }
    }

    fn receive(&mut self, response: v1::pipeline_response::Response) {
        let id = OperationId(usize::try_from(response.request_id).unwrap_or(usize::MAX));
        assert!(self.in_flight.remove(&id).is_some(), "node {} responded to no request in flight: {response:?}", self.node);
        self.history.end(id, outcome_of(response.kind));
    }
}

fn outcome_of(response: Option<response::Kind>) -> Outcome {
    let parsed = match response {
        Some(response::Kind::Write(write)) => WriteReply::try_from(write)
            .map(|reply| Response::Written(reply.outcomes.into_iter().map(recorder::written).collect())),
        Some(response::Kind::Highest(highest)) => HighestReply::try_from(highest).map(|reply| recorder::highest(&reply)),
        Some(response::Kind::Failure(failure)) => {
            let what = format!("{:?}: {}", failure.reason(), failure.message);
            return match failure.reason() {
                Reason::Invalid | Reason::TooLarge | Reason::Damaged => Outcome::Wrong(what),
                reason if reason.is_not_applied() => Outcome::NotApplied(what),
                _ => Outcome::Unknown(what),
            };
        }
        other => return Outcome::Wrong(format!("unexpected response: {other:?}")),
    };
    parsed.map_or_else(|invalid| Outcome::Wrong(invalid.to_string()), Outcome::Ok)
}
