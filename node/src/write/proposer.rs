//! Group commit: a shard's proposer batches waiting commands into Raft entries, proposes them in order, and routes the replies to
//! the callers.
//!
//! An entry costs one fsync on every replica, whether it holds one command or a thousand, so batching provides most of the
//! throughput. There is no linger timer: a batch takes the commands that are waiting when an in-flight slot becomes free.
//!
//! Invariants
//! - Commands for one journal are proposed in submission order, and a command is never split.
//! - Batches are budgeted by [`cost`], and cheaper commands overtake costlier ones of other journals. The oldest command is in
//!   the next batch, unless it [waits for a flush](flush_pacer).
//! - A cheap submission of small commands is not split over batches, unless one of its journals has an earlier command waiting.
//!   Raft may reject one batch and accept the next, and an import relies on the order of its submission.
//! - The [`backlog`] of costly commands is bounded. A command beyond it is rejected immediately, with the later commands of its
//!   journal in that submission.
//! - Each command gets exactly one response, even if its caller is gone. The wait for a reply is bounded.
//! - A command that waits too long for a batch is rejected before its caller times out, however slowly batches commit.
//! - A timed-out batch keeps its slot until the target responds, because it is still in memory. While such batches hold two
//!   slots, or all of them, new commands are rejected immediately.
//! - A command is proposed in the term in which it was admitted, or never. It stays registered as pending until the target
//!   responds, so that a read of the highest sequence number waits for it.
//! - A command that was never proposed never has an unknown outcome. One that was proposed and has no reply always does.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Batch, Command, PersistenceId, Refusal, Reply, WriteOutcome};
use cairn_raft::PendingProposal;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use prometheus::IntCounter;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::error::rpc_error::{RETRY_LATER, stopping};
use crate::limits::admission::Admitted;
use crate::runtime::clock::Clock;
use crate::telemetry::metrics::ShardMetrics;
use backlog::{Backlog, Share};
use batch::BatchBuilder;
use flush_pacer::{FlushPacer, Memtables};
pub(crate) use pause::Pause;
use pause::{PauseRequest, Pauses};

mod backlog;
mod batch;
mod cost;
mod flush_pacer;
mod pause;
#[cfg(test)]
mod tests;

/// Retry delay for a command beyond the backlog: about the time that the backlog takes. Each attempt must be decoded, so quicker
/// retries would take the time that the admitted commands need.
const RETRY_COSTLY: Duration = Duration::from_secs(1);
/// A command that has waited this long for a batch is rejected. The client retries after 5 s, so with a longer queue it would
/// never see a response, and every write would be proposed once per attempt.
const WAITING_MAX: Duration = Duration::from_secs(2);
/// A shard with this many timed-out batches is stuck. They have released their admission permits but are still in memory.
const OVERDUE_MAX: usize = 2;
/// How often waiting commands are checked for expiry while no slot is free.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

/// The destination of proposals: a shard's Raft group.
pub(crate) trait Target: Send + Sync + 'static {
    /// Appends a batch after all earlier ones, in `term` or not at all. Resolves once it is applied locally.
    fn propose(&self, term: u64, batch: Batch) -> BoxFuture<'static, Result<Vec<Reply>, Failure>>;

    /// Fails if commands admitted in `term` can no longer be proposed, so that they are rejected early.
    fn check_term(&self, term: u64) -> Result<(), Failure>;

    /// A journal's snapshot count, if it is known without waiting.
    fn cached_snapshot_count(&self, persistence_id: &PersistenceId) -> Option<u32>;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposerSettings {
    /// Limit on batches that are proposed and await a reply.
    pub in_flight_max: usize,
    /// Timeout for a reply. The wait for a batch is limited by both this and [`WAITING_MAX`].
    pub deadline: Duration,
}

/// A handle to a shard's proposer.
#[derive(Clone)]
pub(crate) struct Proposer {
    submissions: mpsc::UnboundedSender<Submission<Queued>>,
    pauses: mpsc::Sender<PauseRequest>,
    backlog: Arc<Backlog>,
    target: Arc<dyn Target>,
    overloaded: IntCounter,
}

/// Commands of one caller for one shard, in order.
#[derive(Debug)]
pub(crate) struct Submission<Entry = Item> {
    items: VecDeque<Entry>,
    permits: CommandPermits,
    route: Route,
    arrived: Instant,
}

/// The permits that commands hold from admission until their response.
#[derive(Debug)]
pub(crate) struct CommandPermits {
    /// Their share of the node's in-flight limits.
    pub admitted: Admitted,
    /// Makes a read of the highest sequence number wait for these commands.
    pub pending_proposal: PendingProposal,
}

/// Identifies a command's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// The caller's id for the request.
    pub request_id: u64,
    /// The most outcomes that the response can hold: one per atomic write, and at least one.
    pub outcomes: usize,
}

/// One command.
#[derive(Debug)]
pub(crate) struct Item {
    /// Identifies its response.
    pub ticket: Ticket,
    /// Its encoded size.
    pub bytes: usize,
    /// The command.
    pub command: Command,
}

/// A command that waits for a batch.
#[derive(Debug)]
struct Queued {
    item: Item,
    cost: usize,
    _share: Share,
}

/// Where responses are sent.
#[derive(Debug)]
enum Route {
    One(Option<oneshot::Sender<Result<Reply, Failure>>>),
    Stream(mpsc::UnboundedSender<Responses>),
}

/// Responses to commands of one submission, in order.
#[derive(Debug)]
pub(crate) struct Responses {
    /// The commands' tickets.
    pub tickets: Vec<Ticket>,
    /// One reply per command, or an error for all of them.
    pub outcome: Result<Vec<Reply>, Failure>,
}

impl Ticket {
    /// A ticket for a request with a single outcome.
    pub(crate) fn of_one_outcome(request_id: u64) -> Self {
        Self { request_id, outcomes: 1 }
    }
}

impl Submission {
    /// Commands whose responses go to a pipeline.
    pub(crate) fn of_stream(items: VecDeque<Item>, permits: CommandPermits, responses: mpsc::UnboundedSender<Responses>) -> Self {
        Self { items, permits, route: Route::Stream(responses), arrived: Instant::now() }
    }

    /// A single command, and the receiver of its response.
    pub(crate) fn of_one(
        command: Command,
        bytes: usize,
        permits: CommandPermits,
    ) -> (Self, oneshot::Receiver<Result<Reply, Failure>>) {
        let (sender, response) = oneshot::channel();
        let items = VecDeque::from([Item { ticket: Ticket::of_one_outcome(0), bytes, command }]);
        (Self { items, permits, route: Route::One(Some(sender)), arrived: Instant::now() }, response)
    }
}

impl Proposer {
    /// Creates a shard's proposer and its task. The task exits once `stop` is cancelled or the last handle is dropped, and every
    /// command has a response.
    pub(crate) fn start(
        target: Arc<dyn Target>,
        memtables: impl Memtables,
        clock: Arc<dyn Clock>,
        metrics: ShardMetrics,
        settings: ProposerSettings,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (sender, submissions) = mpsc::unbounded_channel();
        let overloaded = metrics.overloaded.clone();
        let (pause_sender, pauses) = Pauses::new();
        let proposer =
            Self { submissions: sender, pauses: pause_sender, backlog: Arc::default(), target: Arc::clone(&target), overloaded };
        let pacer = FlushPacer::new(memtables);
        (proposer, Batcher { submissions, waiting: VecDeque::new(), target, pacer, clock, metrics, settings, stop }.run(pauses))
    }

    /// Queues commands, and rejects those beyond the backlog. The queue itself is unbounded, because admission control already
    /// limits their number and size.
    pub(crate) fn submit(&self, Submission { items, permits, route, arrived }: Submission) {
        let mut queued = Submission { items: VecDeque::with_capacity(items.len()), permits, route, arrived };
        let (mut rejected, mut rejected_bytes, mut rejected_journals) = (Vec::new(), 0, BTreeSet::new());
        for item in items {
            let (cost, journal) = (cost::of(&item, &*self.target), item.command.persistence_id());
            let share = if rejected_journals.contains(journal) { None } else { self.backlog.admit(cost, item.bytes) };
            if let Some(share) = share {
                queued.items.push_back(Queued { item, cost, _share: share });
            } else {
                rejected.push(item.ticket);
                rejected_bytes += item.bytes;
                rejected_journals.insert(journal.clone());
            }
        }
        if !rejected.is_empty() {
            self.overloaded.inc_by(rejected.len() as u64);
            let failure = Failure::overloaded("costly commands, such as writes with many tags", RETRY_COSTLY);
            queued.part(rejected, rejected_bytes).respond(Err(failure));
        }
        if !queued.items.is_empty()
            && let Err(mpsc::error::SendError(queued)) = self.submissions.send(queued)
        {
            queued.reject(stopping());
        }
    }
}

/// The part of one submission that has a common outcome.
#[derive(Debug)]
struct Part {
    tickets: Vec<Ticket>,
    route: Route,
    arrived: Instant,
    permits: CommandPermits,
}

impl Part {
    fn respond(self, outcome: Result<Vec<Reply>, Failure>) {
        // The caller may be gone, so send errors are ignored.
        match self.route {
            Route::One(Some(sender)) => {
                let reply = outcome
                    .and_then(|replies| replies.into_iter().next().ok_or_else(|| Failure::unknown("the command has no reply")));
                let _ = sender.send(reply);
            }
            Route::One(None) => {}
            Route::Stream(responses) => {
                let _ = responses.send(Responses { tickets: self.tickets, outcome });
            }
        }
    }
}

impl Submission<Queued> {
    /// Splits off the route and permits of some commands.
    fn part(&mut self, tickets: Vec<Ticket>, bytes: usize) -> Part {
        let route = match &mut self.route {
            Route::One(sender) => Route::One(sender.take()),
            Route::Stream(responses) => Route::Stream(responses.clone()),
        };
        let permits = CommandPermits {
            admitted: self.permits.admitted.split(tickets.len(), bytes),
            pending_proposal: self.permits.pending_proposal.clone(),
        };
        Part { tickets, route, arrived: self.arrived, permits }
    }

    /// Rejects the remaining commands, none of which was proposed.
    fn reject(self, failure: Failure) {
        let tickets = self.items.into_iter().map(|queued| queued.item.ticket).collect();
        Part { tickets, route: self.route, arrived: self.arrived, permits: self.permits }.respond(Err(failure));
    }
}

/// A proposed batch and its callers.
struct Proposed {
    parts: Vec<Part>,
    /// The cost of its medium and large commands.
    paced_cost: usize,
    outcome: Result<Vec<Reply>, Failure>,
    /// The pending reply, if it timed out.
    overdue: Option<BoxFuture<'static, Result<Vec<Reply>, Failure>>>,
}

struct Batcher {
    submissions: mpsc::UnboundedReceiver<Submission<Queued>>,
    waiting: VecDeque<Submission<Queued>>,
    target: Arc<dyn Target>,
    pacer: FlushPacer,
    clock: Arc<dyn Clock>,
    metrics: ShardMetrics,
    settings: ProposerSettings,
    stop: CancellationToken,
}

impl Batcher {
    async fn run(mut self, mut pauses: Pauses) {
        let mut in_flight = FuturesOrdered::new();
        let mut overdue = FuturesUnordered::new();
        let mut open = true;
        let mut ticks = tokio::time::interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Ok(submission) = self.submissions.try_recv() {
                self.waiting.push_back(submission);
            }
            let is_stuck = overdue.len() >= self.settings.in_flight_max.min(OVERDUE_MAX);
            self.reject_stale(is_stuck);
            self.reject_earlier_terms();
            let has_slot = in_flight.len() + overdue.len() < self.settings.in_flight_max;
            if has_slot && let Some(proposed) = self.propose() {
                in_flight.push_back(proposed);
                continue;
            }
            let awaits_flush = has_slot && !self.waiting.is_empty();
            if !open && in_flight.is_empty() && !awaits_flush {
                return;
            }
            tokio::select! {
                biased;
                // First, because a busy shard always has a reply ready.
                Some(request) = pauses.next() => {
                    let drain = async {
                        while let Some(proposed) = in_flight.next().await {
                            overdue.extend(self.resolve(proposed));
                        }
                    };
                    let length = pauses.run(request, drain).await;
                    self.metrics.backup_pause_duration.observe(length.as_secs_f64());
                }
                Some(proposed) = in_flight.next(), if !in_flight.is_empty() => overdue.extend(self.resolve(proposed)),
                Some(_) = overdue.next(), if !overdue.is_empty() => {}
                submission = self.submissions.recv(), if (has_slot || is_stuck) && open => match submission {
                    Some(submission) => self.waiting.push_back(submission),
                    None => open = false,
                },
                () = self.stop.cancelled(), if !self.submissions.is_closed() => self.submissions.close(),
                () = self.pacer.changed(), if awaits_flush => {}
                _ = ticks.tick(), if (!has_slot && !is_stuck) || awaits_flush => {}
            }
        }
    }

    /// Rejects commands that waited too long; they were certainly not applied. If the shard is stuck, rejects all: another node
    /// may lead it by now.
    fn reject_stale(&mut self, is_stuck: bool) {
        let waiting_max = self.settings.deadline.min(WAITING_MAX);
        while self.waiting.front().is_some_and(|submission| is_stuck || submission.arrived.elapsed() >= waiting_max) {
            let submission = self.waiting.pop_front().expect("the queue is not empty");
            self.metrics.overloaded.inc_by(submission.items.len() as u64);
            submission.reject(match is_stuck {
                true => {
                    Failure::new(Reason::Unavailable, "the shard is not committing: it is waiting for its disk or for a quorum")
                }
                false => Failure::overloaded("commands waiting to be proposed", RETRY_LATER),
            });
        }
    }

    /// Reads may already have reported these commands as absent, so they must not be proposed even if this node leads again.
    fn reject_earlier_terms(&mut self) {
        while let Some(Err(failure)) =
            self.waiting.front().map(|first| self.target.check_term(first.permits.pending_proposal.term()))
        {
            self.waiting.pop_front().expect("the queue is not empty").reject(failure);
        }
    }

    /// Proposes the next batch, unless no waiting command may be proposed now.
    fn propose(&mut self) -> Option<impl Future<Output = Proposed> + Send + use<>> {
        let term = self.waiting.front()?.permits.pending_proposal.term();
        let (commands, parts, paced_cost) = BatchBuilder::new(&mut self.pacer).build(&mut self.waiting, term);
        if commands.is_empty() {
            return None;
        }
        self.pacer.proposed(paced_cost);
        #[expect(clippy::cast_precision_loss, reason = "at most 1024")]
        self.metrics.batch_commands.observe(commands.len() as f64);
        let mut reply = self.target.propose(term, Batch { moment: self.clock.now(), commands });
        let deadline = self.settings.deadline;
        Some(async move {
            match tokio::time::timeout(deadline, &mut reply).await {
                Ok(outcome) => Proposed { parts, paced_cost, outcome, overdue: None },
                Err(_) => {
                    let outcome = Err(Failure::unknown("the command timed out waiting for its reply"));
                    let pending: Vec<_> = parts.iter().map(|part| part.permits.pending_proposal.clone()).collect();
                    Proposed { parts, paced_cost, outcome, overdue: Some(reply.inspect(move |_| drop(pending)).boxed()) }
                }
            }
        })
    }

    /// Responds to a batch's callers. Returns its pending reply if it timed out.
    fn resolve(&mut self, mut proposed: Proposed) -> Option<BoxFuture<'static, Result<Vec<Reply>, Failure>>> {
        let overdue = proposed.overdue.take();
        self.pacer.resolved(proposed.paced_cost);
        self.respond(proposed);
        overdue
    }

    fn respond(&self, proposed: Proposed) {
        match proposed.outcome {
            Ok(replies) => {
                self.count(&replies);
                let mut replies = replies.into_iter();
                for part in proposed.parts {
                    self.metrics.append_duration.observe(part.arrived.elapsed().as_secs_f64());
                    let of_part = replies.by_ref().take(part.tickets.len()).collect();
                    part.respond(Ok(of_part));
                }
            }
            Err(failure) => {
                for part in proposed.parts {
                    self.metrics.append_duration.observe(part.arrived.elapsed().as_secs_f64());
                    self.metrics.append_failed.inc_by(part.tickets.len() as u64);
                    part.respond(Err(failure.clone()));
                }
            }
        }
    }

    fn count(&self, replies: &[Reply]) {
        let outcomes = replies.iter().filter_map(|reply| match reply {
            Reply::Write(reply) => Some(&reply.outcomes),
            _ => None,
        });
        for outcome in outcomes.flatten() {
            match outcome {
                WriteOutcome::Refused(Refusal::Conflict { .. }) => self.metrics.append_conflicts.inc(),
                WriteOutcome::Refused(Refusal::Fenced { .. }) => self.metrics.fenced_writes.inc(),
                WriteOutcome::Refused(_) | WriteOutcome::Stored { .. } => {}
            }
        }
    }
}
