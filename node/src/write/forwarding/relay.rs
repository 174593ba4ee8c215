//! A shard's relay: picks the leader for each forwarded command, and keeps one stream open to it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::Command;
use cairn_raft::Group;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Channels;
use super::upstream::{Ballot, Job, Upstream};
use crate::error::rpc_error;
use crate::write::outcome::Outcome;

/// Receives the outcome of each command, with the command's index, once and in any order. It must not block.
pub type Respond = Box<dyn FnMut(usize, Outcome) + Send>;

/// Replaces a shard's relay, given the real one.
pub type WrapRelay = Arc<dyn Fn(Arc<dyn Relay>) -> Arc<dyn Relay> + Send + Sync>;

/// Both ends of forwarding for one shard. It is a trait so that the simulation can inject bugs.
pub trait Relay: Send + Sync + 'static {
    /// Sends at least one valid command to the leader, after all earlier ones. `respond` may be called before this returns.
    fn forward(&self, commands: Vec<Command>, respond: Respond);

    /// Resolves once every earlier command has been admitted by a leader or never can be. A resolving read that starts then
    /// reflects the final outcome of each.
    fn flush(&self) -> BoxFuture<'static, Result<(), Failure>>;

    /// Whether this node, as the leader, may propose the commands of a stream that is bound to `term`.
    fn accepts_term(&self, term: u64) -> bool;
}

/// The real [`Relay`].
pub(crate) struct ShardRelay {
    group: Group,
    channels: Arc<Channels>,
    response_timeout: Duration,
    stop: CancellationToken,
    /// The latest stream, which may have ended.
    upstream: Mutex<Option<(Ballot, mpsc::UnboundedSender<Job>)>>,
}

impl ShardRelay {
    /// `request_deadline` is how long the leader waits for a command's reply.
    pub(crate) fn new(group: Group, channels: Arc<Channels>, request_deadline: Duration, stop: CancellationToken) -> Self {
        // A command may wait as long again to be proposed.
        Self { group, channels, response_timeout: request_deadline.saturating_mul(2), stop, upstream: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Ballot, mpsc::UnboundedSender<Job>)>> {
        self.upstream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a job on the stream for `ballot`, opening one if necessary. The queue is unbounded, because admission control
    /// already limits the commands.
    fn send(&self, upstream: &mut Option<(Ballot, mpsc::UnboundedSender<Job>)>, ballot: Ballot, mut job: Job) {
        if let Some((_, jobs)) = upstream.as_ref().filter(|(current, _)| *current == ballot) {
            match jobs.send(job) {
                Ok(()) => return,
                Err(mpsc::error::SendError(unsent)) => job = unsent,
            }
        }
        let (jobs, queued) = mpsc::unbounded_channel();
        jobs.send(job).expect("the receiver is alive");
        let (shard, leadership) = (self.group.shard(), self.group.watch());
        let task = Upstream::new(shard, ballot.clone(), leadership, queued, self.response_timeout);
        tokio::spawn(task.run(Arc::clone(&self.channels), self.stop.clone()));
        *upstream = Some((ballot, jobs));
    }
}

impl Relay for ShardRelay {
    fn forward(&self, commands: Vec<Command>, respond: Respond) {
        let job = Job::Commands { commands, respond };
        // The leader is read under the lock, so that streams are opened in the order of their ballots.
        let mut upstream = self.lock();
        let ballot = Ballot::of(&self.group.watch().borrow()).filter(|ballot| ballot.leader.node_id != self.group.node_id());
        match ballot {
            Some(ballot) => self.send(&mut upstream, ballot, job),
            None => {
                drop(upstream);
                job.reject(&rpc_error::not_leader(None));
            }
        }
    }

    fn flush(&self) -> BoxFuture<'static, Result<(), Failure>> {
        let (leadership, mut upstream) = (self.group.watch(), self.lock());
        // The first entry of a later leader settles whatever was sent to this one.
        let ballot = upstream.as_ref().map(|(ballot, _)| ballot.clone()).filter(|ballot| !ballot.is_over(&leadership.borrow()));
        let Some(ballot) = ballot else { return std::future::ready(Ok(())).boxed() };
        // The stream may have ended because the leader moved.
        let ballot = Ballot::of(&leadership.borrow()).filter(|now| *now == ballot).unwrap_or(ballot);
        let (done, flushed) = oneshot::channel();
        self.send(&mut upstream, ballot.clone(), Job::Flush(done));
        async move {
            match flushed.await.unwrap_or_else(|_| Err(rpc_error::stopping())) {
                Ok(()) => Ok(()),
                // A leader without forwarding has received nothing.
                Err(failure) if failure.reason() == Reason::NotLeader => Ok(()),
                Err(_) if ballot.is_over(&leadership.borrow()) => Ok(()),
                Err(failure) => Err(Failure::new(Reason::Unavailable, failure.message)),
            }
        }
        .boxed()
    }

    fn accepts_term(&self, term: u64) -> bool {
        term == self.group.term()
    }
}
