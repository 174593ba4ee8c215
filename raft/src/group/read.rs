//! Linearizable reads: one question to the quorum serves everybody who asked before it was put.
//!
//! Invariants
//! - A read is served only by a round that began after the read asked.
//! - On a follower the round asks the leader for its read index, and the read waits until that is applied here.
//! - The end of the leader's log that a round tells is no earlier than when the round began.

use std::sync::Weak;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{Group, Inner};
use crate::error::ReadError;
use crate::identity::NodeInfo;
use crate::limits::QUESTION_MAX;
use crate::peers::ReadIndex;

/// After a round that found no leader the next one waits at least this long.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Somebody who waits for a round.
pub(super) struct Waiter {
    answer: oneshot::Sender<Result<ReadIndex, ReadError>>,
}

impl Group {
    /// Waits until what is applied here includes everything that was acknowledged before this call, and gives the log index that is
    /// applied at least. While there is no leader it goes on asking until the deadline.
    ///
    /// # Errors
    /// See [`ReadError`]; nothing happened in any case.
    pub async fn read_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        let end = Instant::now() + deadline;
        let index = self.read_index(end).await?.index;
        self.wait_applied(index, end).await?;
        Ok(index)
    }

    /// As [`Self::read_barrier`], and until every entry that a leader had in its log before this call is applied here, or never will be
    /// (contract 1.6). Where nothing is committed for a while, this waits too.
    ///
    /// # Errors
    /// See [`ReadError`]; nothing happened in any case.
    pub async fn settling_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        let end = Instant::now() + deadline;
        let mut leadership = self.inner.leadership.clone();
        loop {
            leadership.mark_unchanged();
            let read = self.read_index(end).await?;
            let index = read.index.max(read.last_index);
            tokio::select! {
                biased;
                // The next leader's log may be shorter. Its first entry settles all that came before.
                Ok(()) = leadership.changed() => {}
                applied = self.wait_applied(index, end) => return applied.map(|()| index),
            }
        }
    }

    /// How many entries that were committed before this call are not applied here, as a leader with a quorum says. While there is no
    /// leader it goes on asking until the deadline.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn lag(&self, deadline: Duration) -> Result<u64, ReadError> {
        let index = self.read_index(Instant::now() + deadline).await?.index;
        let applied = self.inner.tables.applied().map_or(0, |entry| entry.index);
        Ok(index.saturating_sub(applied))
    }

    /// Waits until an index is applied here.
    pub(crate) async fn wait_applied(&self, index: u64, end: Instant) -> Result<(), ReadError> {
        let mut progress = self.inner.tables.progress();
        let reached = progress.wait_for(|progress| progress.applied.is_some_and(|id| id.index >= index));
        match timeout_at(end, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Deadline),
        }
    }

    /// The index that must be applied before a linearizable read that begins now.
    async fn read_index(&self, end: Instant) -> Result<ReadIndex, ReadError> {
        loop {
            let (answer, answered) = oneshot::channel();
            match self.inner.reads.try_send(Waiter { answer }) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => return Err(ReadError::Overloaded),
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(ReadError::Stopped),
            }
            let no_leader = match timeout_at(end, answered).await {
                Ok(Ok(Err(error @ ReadError::NoLeader { .. }))) => error,
                Ok(Ok(answer)) => return answer,
                Ok(Err(_)) => return Err(ReadError::Stopped),
                Err(_) => return Err(ReadError::Deadline),
            };
            if timeout_at(end, tokio::time::sleep(ROUND_PAUSE)).await.is_err() {
                return Err(no_leader);
            }
        }
    }

    /// The read index of this node as the leader, for a follower that asks.
    pub(crate) async fn leader_read_index(&self) -> Result<ReadIndex, ReadError> {
        if !self.is_leader() {
            return Err(ReadError::NoLeader { leader: self.leader() });
        }
        let index = self.read_index(Instant::now() + QUESTION_MAX).await;
        // The follower waits until it has applied that.
        self.inner.trailing.hurry();
        self.inner.commit_news.hurry();
        index
    }
}

/// Serves rounds until the group ends.
pub(super) async fn serve(group: Weak<Inner>, mut reads: mpsc::Receiver<Waiter>) {
    let mut waiting = Vec::new();
    loop {
        waiting.clear();
        if reads.recv_many(&mut waiting, usize::MAX).await == 0 {
            return;
        }
        let Some(inner) = group.upgrade() else { return };
        let stop = inner.stop.clone();
        let outcome = tokio::select! {
            biased;
            () = stop.cancelled() => Err(ReadError::Stopped),
            outcome = round(&inner) => outcome,
        };
        drop(inner);
        for waiter in waiting.drain(..) {
            let _ = waiter.answer.send(outcome.clone());
        }
        if stop.is_cancelled() {
            return;
        }
    }
}

/// Asks the quorum once, or the leader.
async fn round(inner: &Inner) -> Result<ReadIndex, ReadError> {
    if !inner.raft.is_leader() {
        let leader = inner.leadership.borrow().leader.clone();
        return ask_leader(inner, leader).await;
    }
    // Of the log itself: the core tells later what that holds, as while it waits for the disk.
    let last_index = inner.log.state().last.map_or(0, |last| last.index);
    match inner.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _applied)) => Ok(ReadIndex { index: read.index(), last_index }),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => ask_leader(inner, forward.leader_node).await,
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
    }
}

async fn ask_leader(inner: &Inner, leader: Option<NodeInfo>) -> Result<ReadIndex, ReadError> {
    let Some(leader) = leader.filter(|leader| leader.node_id != inner.peers.identity().node_id) else {
        return Err(ReadError::NoLeader { leader: None });
    };
    let mut leadership = inner.leadership.clone();
    let reply = tokio::select! {
        biased;
        reply = inner.peers.read_index(&leader, inner.settings.shard, QUESTION_MAX) => reply,
        // A machine that is gone breaks no connection.
        _ = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|other| other.node_id != leader.node_id)) => {
            Err(Status::unavailable("another node leads by now"))
        }
    };
    reply.map_err(|status| {
        tracing::debug!(shard = %inner.settings.shard, %leader, %status, "the leader gave no read index");
        ReadError::NoLeader { leader: inner.leadership.borrow().leader.clone() }
    })
}
