//! Group commit: a shard's proposer batches waiting commands into Raft entries, proposes them in order, and routes the replies to
//! the callers.
//!
//! An entry costs one fsync on every replica, whether it holds one command or a thousand, so batching provides most of the
//! throughput. There is no linger timer: a batch takes the commands that are waiting when an in-flight slot becomes free.
//!
//! Invariants
//! - Commands for one journal are proposed in submission order, and a command is never split.
//! - A batch has separate budgets for small and large commands, so small ones can overtake large ones. A large one waits only for
//!   earlier commands.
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
use cairn_machine::limits::{BATCH_BYTES_TARGET, BATCH_COMMANDS_MAX};
use cairn_machine::{Batch, Command, DeleteSnapshots, PersistenceId, Refusal, Reply, WriteOutcome};
use cairn_raft::PendingProposal;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::admission::Admitted;
use crate::clock::Clock;
use crate::rpc_error::{RETRY_LATER, stopping};
use crate::telemetry::metrics::ShardMetrics;

#[cfg(test)]
mod tests;

/// Commands above this size are large. A batch holds a few of them, or a single one of any size.
const LARGE_BYTES: usize = BATCH_BYTES_TARGET / 4;
/// The cost of deleting one snapshot, as the size of an equally slow write. A replica does nothing else while it applies a batch.
const DELETED_SNAPSHOT_BYTES: usize = 512;
/// The assumed snapshot count of a journal when it is unknown.
const SNAPSHOTS_ASSUMED: u32 = 64;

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
    fn snapshots_known(&self, persistence_id: &PersistenceId) -> Option<u32>;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposerSettings {
    /// Limit on batches that are proposed and await a reply.
    pub in_flight_max: usize,
    /// Timeout for a reply. The wait for a batch is limited by both this and [`WAITING_MAX`].
    pub deadline: Duration,
}

/// A handle to a shard's proposer.
#[derive(Clone, Debug)]
pub(crate) struct Proposer {
    submissions: mpsc::UnboundedSender<Submission>,
}

/// Commands of one caller for one shard, in order.
#[derive(Debug)]
pub(crate) struct Submission {
    items: VecDeque<Item>,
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

impl Item {
    /// The command's cost in a batch, in bytes. A deletion of a few bytes can be as much work as thousands of writes.
    fn weight(&self, target: &dyn Target) -> usize {
        let Command::DeleteSnapshots(DeleteSnapshots { persistence_id, criteria, .. }) = &self.command else { return self.bytes };
        let numbers = criteria.sequence_number_max.0.saturating_sub(criteria.sequence_number_min.0).saturating_add(1);
        let deleted_max = numbers.min(target.snapshots_known(persistence_id).unwrap_or(SNAPSHOTS_ASSUMED).into());
        self.bytes + deleted_max as usize * DELETED_SNAPSHOT_BYTES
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
        clock: Arc<dyn Clock>,
        metrics: ShardMetrics,
        settings: ProposerSettings,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (sender, submissions) = mpsc::unbounded_channel();
        let task = Batcher { submissions, waiting: VecDeque::new(), target, clock, metrics, settings, stop };
        (Self { submissions: sender }, task.run())
    }

    /// Queues commands. The queue is unbounded, because admission control already limits them.
    pub(crate) fn submit(&self, submission: Submission) {
        if let Err(mpsc::error::SendError(submission)) = self.submissions.send(submission) {
            submission.reject(stopping());
        }
    }
}

/// The part of one submission that went into one batch.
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

impl Submission {
    /// Splits off the part that goes into a batch.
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
        let tickets = self.items.into_iter().map(|item| item.ticket).collect();
        Part { tickets, route: self.route, arrived: self.arrived, permits: self.permits }.respond(Err(failure));
    }
}

/// A batch under construction.
#[derive(Default)]
struct BatchBuilder {
    commands: Vec<Command>,
    parts: Vec<Part>,
    small_bytes: usize,
    large_bytes: usize,
    /// Journals with a large command that did not fit. Their later commands must wait too.
    deferred: BTreeSet<PersistenceId>,
    is_full: bool,
}

impl BatchBuilder {
    /// Takes as many waiting commands of `term` as fit. The rest keep their order.
    fn from_waiting(waiting: &mut VecDeque<Submission>, term: u64, target: &dyn Target) -> Self {
        let (mut batch, mut left) = (Self::default(), Vec::new());
        while !batch.is_full
            && waiting.front().is_some_and(|first| first.permits.pending_proposal.term() == term)
            && let Some(mut submission) = waiting.pop_front()
        {
            batch.take(&mut submission, target);
            if !submission.items.is_empty() {
                left.push(submission);
            }
        }
        left.into_iter().rev().for_each(|submission| waiting.push_front(submission));
        batch
    }

    fn take(&mut self, submission: &mut Submission, target: &dyn Target) {
        let mut tickets = Vec::with_capacity(submission.items.len().min(BATCH_COMMANDS_MAX - self.commands.len()));
        let (mut bytes, mut left) = (0, Vec::new());
        while !self.is_full
            && let Some(item) = submission.items.pop_front()
        {
            if self.try_reserve(item.command.persistence_id(), item.weight(target)) {
                bytes += item.bytes;
                tickets.push(item.ticket);
                self.commands.push(item.command);
            } else {
                left.push(item);
            }
        }
        left.into_iter().rev().for_each(|item| submission.items.push_front(item));
        if !tickets.is_empty() {
            self.parts.push(submission.part(tickets, bytes));
        }
    }

    /// Reserves space for the next command. Returns false if it must wait.
    fn try_reserve(&mut self, journal: &PersistenceId, bytes: usize) -> bool {
        if !self.deferred.is_empty() && self.deferred.contains(journal) {
            return false;
        }
        let is_large = bytes > LARGE_BYTES;
        let held = if is_large { &mut self.large_bytes } else { &mut self.small_bytes };
        if *held > 0 && *held + bytes > BATCH_BYTES_TARGET {
            if is_large {
                self.deferred.insert(journal.clone());
            } else {
                self.is_full = true;
            }
            return false;
        }
        *held += bytes;
        self.is_full = self.commands.len() + 1 == BATCH_COMMANDS_MAX;
        true
    }
}

/// A proposed batch and its callers.
struct Proposed {
    parts: Vec<Part>,
    outcome: Result<Vec<Reply>, Failure>,
    /// The pending reply, if it timed out.
    overdue: Option<BoxFuture<'static, Result<Vec<Reply>, Failure>>>,
}

struct Batcher {
    submissions: mpsc::UnboundedReceiver<Submission>,
    waiting: VecDeque<Submission>,
    target: Arc<dyn Target>,
    clock: Arc<dyn Clock>,
    metrics: ShardMetrics,
    settings: ProposerSettings,
    stop: CancellationToken,
}

impl Batcher {
    async fn run(mut self) {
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
            if has_slot && let Some(first) = self.waiting.front() {
                in_flight.push_back(self.propose(first.permits.pending_proposal.term()));
                continue;
            }
            if !open && in_flight.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                Some(mut proposed) = in_flight.next(), if !in_flight.is_empty() => {
                    overdue.extend(proposed.overdue.take());
                    self.respond(proposed);
                }
                Some(_) = overdue.next(), if !overdue.is_empty() => {}
                submission = self.submissions.recv(), if (has_slot || is_stuck) && open => match submission {
                    Some(submission) => self.waiting.push_back(submission),
                    None => open = false,
                },
                () = self.stop.cancelled(), if !self.submissions.is_closed() => self.submissions.close(),
                _ = ticks.tick(), if !has_slot && !is_stuck => {}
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

    fn propose(&mut self, term: u64) -> impl Future<Output = Proposed> + Send + use<> {
        let BatchBuilder { commands, parts, .. } = BatchBuilder::from_waiting(&mut self.waiting, term, &*self.target);
        #[expect(clippy::cast_precision_loss, reason = "at most 1024")]
        self.metrics.batch_commands.observe(commands.len() as f64);
        let mut reply = self.target.propose(term, Batch { moment: self.clock.now(), commands });
        let deadline = self.settings.deadline;
        async move {
            match tokio::time::timeout(deadline, &mut reply).await {
                Ok(outcome) => Proposed { parts, outcome, overdue: None },
                Err(_) => {
                    let outcome = Err(Failure::unknown("the command timed out waiting for its reply"));
                    let pending: Vec<_> = parts.iter().map(|part| part.permits.pending_proposal.clone()).collect();
                    Proposed { parts, outcome, overdue: Some(reply.inspect(move |_| drop(pending)).boxed()) }
                }
            }
        }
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
