//! The sending end of a forwarding stream: one task, bound to one leader and term, that matches responses to commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Batch, Command, ShardId, Timestamp};
use cairn_raft::{Leadership, NodeInfo};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{Channels, Respond, SHARD_METADATA, TERM_METADATA};
use crate::error::rpc_error;
use crate::network::proto::{CommandResponse, ForwardRequest, ForwardResponse};
use crate::write::outcome::Outcome;

/// How long a deposed leader gets to report the outcomes that it knows. After a leadership transfer it knows all of them.
const DEPOSED_WAIT_MAX: Duration = Duration::from_millis(500);
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A leader and its term. A term can have a second leader, which supersedes the first.
#[derive(Clone, Debug)]
pub(super) struct Ballot {
    pub term: u64,
    pub leader: NodeInfo,
}

/// Ignores the leader's addresses, which can change within a term. A second stream could overtake the first.
impl PartialEq for Ballot {
    fn eq(&self, other: &Self) -> bool {
        (self.term, self.leader.node_id) == (other.term, other.leader.node_id)
    }
}

impl Ballot {
    pub(super) fn of(leadership: &Leadership) -> Option<Self> {
        Some(Self { term: leadership.term, leader: leadership.leader.clone()? })
    }

    /// Whether this node has seen a later ballot.
    pub(super) fn is_over(&self, now: &Leadership) -> bool {
        now.term > self.term || now.leader.as_ref().is_some_and(|leader| leader.node_id != self.leader.node_id)
    }
}

/// One message for the leader, and the receiver of its responses.
pub(super) enum Job {
    Commands { commands: Vec<Command>, respond: Respond },
    Flush(oneshot::Sender<Result<(), Failure>>),
}

impl Job {
    /// Fails a job that was not sent.
    pub(super) fn reject(self, failure: &Failure) {
        self.split().1.fail(failure);
    }

    fn split(self) -> (Vec<Command>, Caller) {
        match self {
            Self::Commands { commands, respond } => {
                let (is_pending, pending) = (vec![true; commands.len()], commands.len());
                (commands, Caller::Commands { respond, is_pending, pending })
            }
            Self::Flush(done) => (Vec::new(), Caller::Flush(Some(done))),
        }
    }
}

/// The receiver of a job's responses.
enum Caller {
    Commands { respond: Respond, is_pending: Vec<bool>, pending: usize },
    Flush(Option<oneshot::Sender<Result<(), Failure>>>),
}

impl Caller {
    /// Delivers one response. Returns whether it was the last.
    fn deliver(&mut self, index: usize, outcome: Option<Outcome>) -> bool {
        match self {
            Self::Commands { respond, is_pending, pending } => {
                if is_pending.get_mut(index).is_some_and(std::mem::take) {
                    *pending -= 1;
                    respond(
                        index,
                        outcome.map_or_else(|| Outcome::Failure(Failure::unknown("unknown response type")), for_client),
                    );
                }
                *pending == 0
            }
            Self::Flush(done) => {
                // The caller may be gone.
                let _ = done.take().map(|done| done.send(Ok(())));
                true
            }
        }
    }

    /// Fails everything that has no response yet.
    fn fail(self, failure: &Failure) {
        match self {
            Self::Commands { mut respond, is_pending, .. } => {
                let pending = is_pending.into_iter().enumerate().filter(|(_, is_pending)| *is_pending);
                pending.for_each(|(index, _)| respond(index, Outcome::Failure(failure.clone())));
            }
            Self::Flush(done) => drop(done.map(|done| done.send(Err(failure.clone())))),
        }
    }
}

/// Hides a redirect, which a client that relies on forwarding cannot follow.
fn for_client(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Failure(failure) if failure.reason() == Reason::NotLeader => Outcome::Failure(leader_changed()),
        outcome => outcome,
    }
}

fn leader_changed() -> Failure {
    Failure::new(Reason::NoLeader, "the shard's leader is changing")
}

/// Why a stream ended.
enum End {
    Deposed,
    Broken(String),
}

/// The task that owns a stream.
pub(super) struct Upstream {
    shard: ShardId,
    ballot: Ballot,
    leadership: watch::Receiver<Leadership>,
    jobs: mpsc::UnboundedReceiver<Job>,
    response_timeout: Duration,
    /// The jobs that await a response, by their first id, with the time of sending.
    in_flight: BTreeMap<u64, (Caller, Instant)>,
    next_id: u64,
}

impl Upstream {
    pub(super) fn new(
        shard: ShardId,
        ballot: Ballot,
        leadership: watch::Receiver<Leadership>,
        jobs: mpsc::UnboundedReceiver<Job>,
        response_timeout: Duration,
    ) -> Self {
        Self { shard, ballot, leadership, jobs, response_timeout, in_flight: BTreeMap::new(), next_id: 0 }
    }

    /// Runs until the stream ends. Every job gets its responses.
    pub(super) async fn run(mut self, channels: Arc<Channels>, stop: CancellationToken) {
        let lost = stop.run_until_cancelled(self.relay(&channels)).await;
        let lost = lost.unwrap_or_else(|| "this node is stopping".to_owned());
        self.reject_unsent(&rpc_error::stopping()).await;
        let unknown = Failure::unknown(format!("no response from the leader, node {}: {lost}", self.ballot.leader.node_id));
        self.in_flight.into_values().for_each(|(caller, _)| caller.fail(&unknown));
    }

    /// Opens the stream and relays jobs until it ends. Returns why the jobs in flight get no response.
    async fn relay(&mut self, channels: &Channels) -> String {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let mut deposed = std::pin::pin!(self.deposed());
        // Nothing is sent before the leader has accepted the stream, which closes any earlier one.
        let opened = tokio::select! {
            biased;
            () = &mut deposed => Err(leader_changed()),
            opened = open(channels, self.shard, &self.ballot, outgoing) => opened,
        };
        let mut responses = match opened {
            Ok(responses) => responses,
            Err(failure) => {
                self.reject_unsent(&failure).await;
                return failure.message;
            }
        };
        let end = tokio::select! {
            biased;
            () = deposed => End::Deposed,
            why = self.exchange(&requests, &mut responses) => End::Broken(why),
        };
        match end {
            End::Deposed => {
                self.reject_unsent(&leader_changed()).await;
                let rest = async { while !self.in_flight.is_empty() && self.receive(responses.message().await).is_ok() {} };
                let _ = tokio::time::timeout(DEPOSED_WAIT_MAX, rest).await;
                "it lost its leadership".to_owned()
            }
            End::Broken(why) => {
                tracing::debug!(shard = %self.shard, leader = %self.ballot.leader, why, "a forwarding stream broke");
                self.reject_unsent(&unreachable(&self.ballot, &why)).await;
                why
            }
        }
    }

    fn deposed(&self) -> impl Future<Output = ()> + use<> {
        let (mut leadership, ballot) = (self.leadership.clone(), self.ballot.clone());
        async move { drop(leadership.wait_for(|now| ballot.is_over(now)).await) }
    }

    /// Sends jobs and delivers responses. Returns why it cannot continue.
    async fn exchange(
        &mut self,
        requests: &mpsc::UnboundedSender<ForwardRequest>,
        responses: &mut Streaming<ForwardResponse>,
    ) -> String {
        let mut ticks = tokio::time::interval(TIMEOUT_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_open = true;
        loop {
            tokio::select! {
                biased;
                message = responses.message() => if let Err(why) = self.receive(message) { return why },
                job = self.jobs.recv(), if is_open => match job {
                    // A broken stream shows in its responses.
                    Some(job) => drop(requests.send(self.track(job))),
                    None => is_open = false,
                },
                _ = ticks.tick() => match self.in_flight.values().next() {
                    Some((_, sent_at)) if sent_at.elapsed() >= self.response_timeout => return "timed out".to_owned(),
                    None if !is_open => return "the stream was replaced".to_owned(),
                    _ => {}
                },
            }
        }
    }

    /// Assigns a job its ids and encodes it.
    fn track(&mut self, job: Job) -> ForwardRequest {
        let ((commands, caller), first_id) = (job.split(), self.next_id);
        self.next_id += commands.len().max(1) as u64;
        self.in_flight.insert(first_id, (caller, Instant::now()));
        ForwardRequest { first_id, batch: Batch { moment: Timestamp(0), commands }.encode() }
    }

    fn receive(&mut self, message: Result<Option<ForwardResponse>, Status>) -> Result<(), String> {
        let message = message.map_err(|status| status.message().to_owned())?.ok_or("it closed the stream")?;
        for CommandResponse { id, outcome } in message.responses {
            let Some((&first_id, (caller, _))) = self.in_flight.range_mut(..=id).next_back() else { continue };
            if caller.deliver(usize::try_from(id - first_id).unwrap_or(usize::MAX), outcome) {
                self.in_flight.remove(&first_id);
            }
        }
        Ok(())
    }

    /// Closes the queue, so that later jobs open a new stream, and fails the jobs in it.
    async fn reject_unsent(&mut self, failure: &Failure) {
        self.jobs.close();
        while let Some(job) = self.jobs.recv().await {
            job.reject(failure);
        }
    }
}

async fn open(
    channels: &Channels,
    shard: ShardId,
    ballot: &Ballot,
    requests: mpsc::UnboundedReceiver<ForwardRequest>,
) -> Result<Streaming<ForwardResponse>, Failure> {
    let opened = channels.call(&ballot.leader, UnboundedReceiverStream::new(requests), |mut client, mut request| async move {
        request.metadata_mut().insert(SHARD_METADATA, shard.0.into());
        request.metadata_mut().insert(TERM_METADATA, ballot.term.into());
        client.forward(request).await
    });
    opened.await.map_err(|status| unreachable(ballot, status.message()))
}

fn unreachable(ballot: &Ballot, why: &str) -> Failure {
    Failure::new(Reason::NoLeader, format!("cannot forward to the shard's leader, node {}: {why}", ballot.leader.node_id))
}
