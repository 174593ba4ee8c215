//! The proposer of one shard: gathers the commands that wait into batches, proposes them in order, and brings each caller its
//! answers.
//!
//! A Raft entry costs a sync on every replica, whether it holds one command or a thousand; gathering is most of our throughput.
//! Nothing lingers: a batch is what waits when a place in flight is free.
//!
//! Invariants
//! - Commands for one journal are proposed in the order in which they were submitted, and a command is never split.
//! - A batch has room for small commands and room for large ones, so that small ones pass large ones; a large one waits only for what came before it.
//! - Each command is answered exactly once, also if its caller is gone; the answer is awaited for a bounded time.
//! - What waits too long for a batch is refused while its caller still listens, however slowly batches are answered.
//! - A batch keeps its place in flight until the target answers, also when nobody waits for it any more: it is still in memory. While such batches
//!   take all places, or two, what comes is refused at once.
//! - A command is proposed in the term in which it was taken in, or never, and its intake is kept until the target answers (decision 57).
//! - What was never proposed is never answered as unknown, and what was proposed and has no reply always is.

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

/// A command above this size in bytes is a large one: of these a batch holds a few, or one of any size.
const LARGE_BYTES: usize = BATCH_BYTES_TARGET / 4;
/// To delete a snapshot takes every replica about as long as to store a write of so many bytes, and it does nothing else within a batch.
const DELETED_SNAPSHOT_BYTES: usize = 512;
/// How many snapshots a journal is taken to have where that is not known.
const SNAPSHOTS_GUESSED: u32 = 64;

/// A command that has waited so long for a batch is refused. Our client gives a try 5 s and then sends the same again: behind a longer queue it
/// would hear no answer at all, and every write would be proposed once for each try.
const WAITING_MAX: Duration = Duration::from_secs(2);
/// A shard with so many batches whose answers are overdue is stuck. They have given back their room in the node, and are in memory still.
const OVERDUE_MAX: usize = 2;
/// While no place in flight is free, what waits is looked at so often.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// What a proposer proposes to: a shard's Raft group.
pub(crate) trait Target: Send + Sync + 'static {
    /// Puts a batch into the log behind those before it, in this term or not at all, and answers when it is applied here.
    fn propose(&self, term: u64, batch: Batch) -> BoxFuture<'static, Result<Vec<Reply>, Failure>>;

    /// Whether what was taken in in this term may be proposed still: an early no, for what waits.
    fn check_term(&self, term: u64) -> Result<(), Failure>;

    /// How many snapshots a journal has, if that can be told at once.
    fn snapshots_known(&self, persistence_id: &PersistenceId) -> Option<u32>;
}

/// How a proposer works.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposerSettings {
    /// Batches that are proposed and not yet answered.
    pub in_flight_max: usize,
    /// How long a command waits for its reply. To be proposed it waits no longer, nor longer than [`WAITING_MAX`].
    pub deadline: Duration,
}

/// The way to a shard's proposer.
#[derive(Clone, Debug)]
pub(crate) struct Proposer {
    submissions: mpsc::UnboundedSender<Submission>,
}

/// Commands of one caller for one shard, in order.
#[derive(Debug)]
pub(crate) struct Submission {
    items: VecDeque<Item>,
    taken: Taken,
    route: Route,
    arrived: Instant,
}

/// What commands hold from when they are taken in until they are answered.
#[derive(Debug)]
pub(crate) struct Taken {
    /// Their room in the node.
    pub admitted: Admitted,
    /// What a read of the highest number waits for.
    pub intake: PendingProposal,
}

/// What a command is answered by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// What its caller knows it by.
    pub request_id: u64,
    /// How many outcomes its answer may hold: one for each atomic write, and at least one.
    pub outcomes: usize,
}

/// One command.
#[derive(Debug)]
pub(crate) struct Item {
    /// What it is answered by.
    pub ticket: Ticket,
    /// Its size as encoded, in bytes.
    pub bytes: usize,
    /// The command.
    pub command: Command,
}

/// Where answers go.
#[derive(Debug)]
enum Route {
    One(Option<oneshot::Sender<Result<Reply, Failure>>>),
    Stream(mpsc::UnboundedSender<Answers>),
}

/// Answers to commands of one submission, in order.
#[derive(Debug)]
pub(crate) struct Answers {
    /// The commands' tickets.
    pub tickets: Vec<Ticket>,
    /// One reply for each, or why none of them has one.
    pub outcome: Result<Vec<Reply>, Failure>,
}

impl Ticket {
    /// Of a request whose answer is one outcome.
    pub(crate) fn of_one_outcome(request_id: u64) -> Self {
        Self { request_id, outcomes: 1 }
    }
}

impl Item {
    /// What it counts for in a batch, in bytes: a deletion of a few bytes may be the work of thousands of writes.
    fn weight(&self, target: &dyn Target) -> usize {
        let Command::DeleteSnapshots(DeleteSnapshots { persistence_id, criteria, .. }) = &self.command else { return self.bytes };
        let numbers = criteria.sequence_number_max.0.saturating_sub(criteria.sequence_number_min.0).saturating_add(1);
        let deleted_max = numbers.min(target.snapshots_known(persistence_id).unwrap_or(SNAPSHOTS_GUESSED).into());
        self.bytes + deleted_max as usize * DELETED_SNAPSHOT_BYTES
    }
}

impl Submission {
    /// Commands whose answers go to a stream of answers.
    pub(crate) fn of_stream(items: VecDeque<Item>, taken: Taken, answers: mpsc::UnboundedSender<Answers>) -> Self {
        Self { items, taken, route: Route::Stream(answers), arrived: Instant::now() }
    }

    /// One command, and where its answer comes.
    pub(crate) fn of_one(command: Command, bytes: usize, taken: Taken) -> (Self, oneshot::Receiver<Result<Reply, Failure>>) {
        let (sender, answer) = oneshot::channel();
        let items = VecDeque::from([Item { ticket: Ticket::of_one_outcome(0), bytes, command }]);
        (Self { items, taken, route: Route::One(Some(sender)), arrived: Instant::now() }, answer)
    }
}

impl Proposer {
    /// Starts a shard's proposer: the task ends when `stop` is cancelled, or the last handle is gone, and everything is answered.
    pub(crate) fn start(
        target: Arc<dyn Target>,
        clock: Arc<dyn Clock>,
        metrics: ShardMetrics,
        settings: ProposerSettings,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (sender, submissions) = mpsc::unbounded_channel();
        let task = Gatherer { submissions, waiting: VecDeque::new(), target, clock, metrics, settings, stop };
        (Self { submissions: sender }, task.run())
    }

    /// Hands commands over. The queue needs no bound of its own: what is in it has been admitted.
    pub(crate) fn submit(&self, submission: Submission) {
        if let Err(mpsc::error::SendError(submission)) = self.submissions.send(submission) {
            submission.refuse(stopping());
        }
    }
}

/// The part of one submission that went into one batch.
#[derive(Debug)]
struct Part {
    tickets: Vec<Ticket>,
    route: Route,
    arrived: Instant,
    taken: Taken,
}

impl Part {
    fn answer(self, outcome: Result<Vec<Reply>, Failure>) {
        // Whoever asked may be gone: then nobody is told.
        match self.route {
            Route::One(Some(sender)) => {
                let reply = outcome
                    .and_then(|replies| replies.into_iter().next().ok_or_else(|| Failure::unknown("the command has no reply")));
                let _ = sender.send(reply);
            }
            Route::One(None) => {}
            Route::Stream(answers) => {
                let _ = answers.send(Answers { tickets: self.tickets, outcome });
            }
        }
    }
}

impl Submission {
    /// The part of it that goes with a batch.
    fn part(&mut self, tickets: Vec<Ticket>, bytes: usize) -> Part {
        let route = match &mut self.route {
            Route::One(sender) => Route::One(sender.take()),
            Route::Stream(answers) => Route::Stream(answers.clone()),
        };
        let taken = Taken { admitted: self.taken.admitted.split(tickets.len(), bytes), intake: self.taken.intake.clone() };
        Part { tickets, route, arrived: self.arrived, taken }
    }

    /// Answers what is left of it, none of which was proposed.
    fn refuse(self, failure: Failure) {
        let tickets = self.items.into_iter().map(|item| item.ticket).collect();
        Part { tickets, route: self.route, arrived: self.arrived, taken: self.taken }.answer(Err(failure));
    }
}

/// A batch while it is gathered.
#[derive(Default)]
struct Gathered {
    commands: Vec<Command>,
    parts: Vec<Part>,
    small_bytes: usize,
    large_bytes: usize,
    /// Journals of large commands that it has no room for: what is behind those waits with them.
    passed: BTreeSet<PersistenceId>,
    is_full: bool,
}

impl Gathered {
    /// Takes from what waits as much of one term as a batch may hold; the rest stays in its order.
    fn from_waiting(waiting: &mut VecDeque<Submission>, term: u64, target: &dyn Target) -> Self {
        let (mut batch, mut left) = (Self::default(), Vec::new());
        while !batch.is_full
            && waiting.front().is_some_and(|first| first.taken.intake.term() == term)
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
            if self.makes_room(item.command.persistence_id(), item.weight(target)) {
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

    /// Whether the next command goes with the batch; it is counted then.
    fn makes_room(&mut self, journal: &PersistenceId, bytes: usize) -> bool {
        if !self.passed.is_empty() && self.passed.contains(journal) {
            return false;
        }
        let is_large = bytes > LARGE_BYTES;
        let held = if is_large { &mut self.large_bytes } else { &mut self.small_bytes };
        if *held > 0 && *held + bytes > BATCH_BYTES_TARGET {
            if is_large {
                self.passed.insert(journal.clone());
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

/// A batch that was proposed, with everybody who waits for it.
struct Proposed {
    parts: Vec<Part>,
    outcome: Result<Vec<Reply>, Failure>,
    /// Its reply, if that did not come in time.
    overdue: Option<BoxFuture<'static, Result<Vec<Reply>, Failure>>>,
}

struct Gatherer {
    submissions: mpsc::UnboundedReceiver<Submission>,
    waiting: VecDeque<Submission>,
    target: Arc<dyn Target>,
    clock: Arc<dyn Clock>,
    metrics: ShardMetrics,
    settings: ProposerSettings,
    stop: CancellationToken,
}

impl Gatherer {
    async fn run(mut self) {
        let mut in_flight = FuturesOrdered::new();
        let mut overdue = FuturesUnordered::new();
        let mut open = true;
        let mut looks = tokio::time::interval(LOOK_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Ok(submission) = self.submissions.try_recv() {
                self.waiting.push_back(submission);
            }
            let is_stuck = overdue.len() >= self.settings.in_flight_max.min(OVERDUE_MAX);
            self.refuse_stale(is_stuck);
            self.refuse_earlier_terms();
            let room = in_flight.len() + overdue.len() < self.settings.in_flight_max;
            if room && let Some(first) = self.waiting.front() {
                in_flight.push_back(self.propose(first.taken.intake.term()));
                continue;
            }
            if !open && in_flight.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                Some(mut proposed) = in_flight.next(), if !in_flight.is_empty() => {
                    overdue.extend(proposed.overdue.take());
                    self.answer(proposed);
                }
                Some(_) = overdue.next(), if !overdue.is_empty() => {}
                submission = self.submissions.recv(), if (room || is_stuck) && open => match submission {
                    Some(submission) => self.waiting.push_back(submission),
                    None => open = false,
                },
                () = self.stop.cancelled(), if !self.submissions.is_closed() => self.submissions.close(),
                _ = looks.tick(), if !room && !is_stuck => {}
            }
        }
    }

    /// What waited too long to be proposed was certainly not applied. Nothing waits for a shard that is stuck: another node may lead it by now.
    fn refuse_stale(&mut self, is_stuck: bool) {
        let waiting_max = self.settings.deadline.min(WAITING_MAX);
        while self.waiting.front().is_some_and(|submission| is_stuck || submission.arrived.elapsed() >= waiting_max) {
            let submission = self.waiting.pop_front().expect("there is a first one");
            self.metrics.overloaded.inc_by(submission.items.len() as u64);
            submission.refuse(match is_stuck {
                true => Failure::new(Reason::Unavailable, "the shard does not answer: it waits for its disk, or for a quorum"),
                false => Failure::overloaded("commands that wait to be proposed", RETRY_LATER),
            });
        }
    }

    /// Readers have been told by now that it will not come, also if this node leads again.
    fn refuse_earlier_terms(&mut self) {
        while let Some(Err(failure)) = self.waiting.front().map(|first| self.target.check_term(first.taken.intake.term())) {
            self.waiting.pop_front().expect("there is a first one").refuse(failure);
        }
    }

    fn propose(&mut self, term: u64) -> impl Future<Output = Proposed> + Send + use<> {
        let Gathered { commands, parts, .. } = Gathered::from_waiting(&mut self.waiting, term, &*self.target);
        #[expect(clippy::cast_precision_loss, reason = "at most 1024")]
        self.metrics.batch_commands.observe(commands.len() as f64);
        let mut reply = self.target.propose(term, Batch { moment: self.clock.now(), commands });
        let deadline = self.settings.deadline;
        async move {
            match tokio::time::timeout(deadline, &mut reply).await {
                Ok(outcome) => Proposed { parts, outcome, overdue: None },
                Err(_) => {
                    let outcome = Err(Failure::unknown("the command has no reply within its deadline"));
                    let intakes: Vec<_> = parts.iter().map(|part| part.taken.intake.clone()).collect();
                    Proposed { parts, outcome, overdue: Some(reply.inspect(move |_| drop(intakes)).boxed()) }
                }
            }
        }
    }

    fn answer(&self, proposed: Proposed) {
        match proposed.outcome {
            Ok(replies) => {
                self.count(&replies);
                let mut replies = replies.into_iter();
                for part in proposed.parts {
                    self.metrics.append_duration.observe(part.arrived.elapsed().as_secs_f64());
                    let of_part = replies.by_ref().take(part.tickets.len()).collect();
                    part.answer(Ok(of_part));
                }
            }
            Err(failure) => {
                for part in proposed.parts {
                    self.metrics.append_duration.observe(part.arrived.elapsed().as_secs_f64());
                    self.metrics.append_failed.inc_by(part.tickets.len() as u64);
                    part.answer(Err(failure.clone()));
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
