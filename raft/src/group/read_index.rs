//! Linearizable reads: one question to the quorum serves everybody who asked before it was put.
//!
//! Invariants
//! - A read is served only by a round that began after the read asked.
//! - On a follower the round asks the leader for its read index, and the read waits until that is applied here.
//! - A round of settling reads asks the quorum only when all that the leader had taken in before that round is settled, and counts only
//!   once the leader's first entry is committed, which settles what those before it had.

use std::sync::Weak;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::{Group, Inner, unless_own};
use crate::error::ReadError;
use crate::identity::NodeInfo;
use crate::limits::SETTLING_MAX;
use crate::transport::peers::Behind;

/// After a round that found no leader the next one waits at least this long.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Somebody who waits for a round.
pub(super) struct Waiter {
    answer: oneshot::Sender<Result<u64, ReadError>>,
}

impl Group {
    /// Refuses where what is applied here may not be what the cluster has acknowledged, however far it goes. Barriers do so by themselves.
    ///
    /// # Errors
    /// [`ReadError::Unsound`].
    pub fn check_sound_for_reads(&self) -> Result<(), ReadError> {
        check_sound_for_reads(&self.inner)
    }

    /// Waits until what is applied here includes everything that was acknowledged before this call, and gives the log index that is
    /// applied at least. While there is no leader it goes on asking until the deadline.
    ///
    /// # Errors
    /// See [`ReadError`]; nothing happened in any case.
    pub async fn read_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.barrier(Behind::Acknowledged, deadline).await
    }

    /// As [`Self::read_barrier`], and until all that a leader had [taken in](Self::take_in) before this call is applied here, or never will be
    /// (contract 1.6). Where nothing is committed for a while, this waits too.
    ///
    /// # Errors
    /// See [`ReadError`]; nothing happened in any case.
    pub async fn settling_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.barrier(Behind::TakenIn, deadline).await
    }

    async fn barrier(&self, behind: Behind, deadline: Duration) -> Result<u64, ReadError> {
        let end = Instant::now() + deadline;
        let mut leadership = self.watch();
        leadership.mark_unchanged();
        let mut index = self.read_index(behind, end).await?;
        loop {
            // The index may be that of the first entry of a leader that is lost before it is committed: the next one's log may never get so long.
            let of_next_leader = async {
                leadership.changed().await.ok()?;
                self.read_index(behind, end).await.ok()
            };
            tokio::select! {
                biased;
                // It may have been found ahead since its round began.
                applied = self.wait_applied(index, end) => return applied.and_then(|()| self.check_sound_for_reads()).map(|()| index),
                Some(next) = of_next_leader => index = index.min(next),
            }
        }
    }

    /// How many entries that were committed before this call are not applied here, as a leader with a quorum says. While there is no
    /// leader it goes on asking until the deadline.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn lag(&self, deadline: Duration) -> Result<u64, ReadError> {
        let index = self.read_index(Behind::Acknowledged, Instant::now() + deadline).await?;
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
    async fn read_index(&self, behind: Behind, end: Instant) -> Result<u64, ReadError> {
        let reads = match behind {
            Behind::Acknowledged => &self.inner.reads,
            Behind::TakenIn => &self.inner.settling_reads,
        };
        loop {
            let (answer, answered) = oneshot::channel();
            match reads.try_send(Waiter { answer }) {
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
    pub(crate) async fn leader_read_index(&self, behind: Behind) -> Result<u64, ReadError> {
        if !self.is_leader() {
            return Err(ReadError::NoLeader { leader: self.leader_elsewhere() });
        }
        let index = self.read_index(behind, Instant::now() + behind.question_max()).await;
        // The follower waits until it has applied that.
        self.inner.replicating.trailing.hurry();
        self.inner.replicating.commit_news.hurry();
        index
    }
}

/// Serves rounds until the group ends.
pub(super) async fn serve(group: Weak<Inner>, behind: Behind, mut reads: mpsc::Receiver<Waiter>) {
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
            outcome = round(&inner, behind) => outcome,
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

fn check_sound_for_reads(inner: &Inner) -> Result<(), ReadError> {
    inner.replicating.check_sound().map_err(|status| ReadError::Unsound { reason: status.message().to_owned() })
}

/// Asks the quorum once, or the leader.
async fn round(inner: &Inner, behind: Behind) -> Result<u64, ReadError> {
    // It may have applied that index, of another history.
    check_sound_for_reads(inner)?;
    if !inner.raft.is_leader() {
        let leader = inner.leadership.borrow().leader.clone();
        return ask_leader(inner, leader, behind).await;
    }
    if behind == Behind::TakenIn {
        settle(inner).await?;
    }
    match inner.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, applied)) => {
            let is_established = applied.is_some_and(|applied| applied.committed_leader_id() == read.committed_leader_id());
            // Else another leader may put a tail of its own at that index, and behind it.
            if is_established || behind == Behind::Acknowledged {
                Ok(read.index())
            } else {
                Err(ReadError::NoLeader { leader: None })
            }
        }
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            ask_leader(inner, forward.leader_node, behind).await
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
    }
}

/// Waits for what this leader has taken in. One that is deposed may never hear of it again: the first entry of the next one settles it.
async fn settle(inner: &Inner) -> Result<(), ReadError> {
    let mut leadership = inner.leadership.clone();
    leadership.mark_unchanged();
    tokio::select! {
        biased;
        settled = timeout(SETTLING_MAX, inner.intakes.settled()) => settled.map_err(|_| ReadError::NoLeader { leader: None }),
        _ = leadership.changed() => Err(ReadError::NoLeader { leader: inner.leader_elsewhere() }),
    }
}

async fn ask_leader(inner: &Inner, leader: Option<NodeInfo>, behind: Behind) -> Result<u64, ReadError> {
    let Some(leader) = unless_own(leader, inner.peers.identity().node_id) else {
        return Err(ReadError::NoLeader { leader: None });
    };
    let mut leadership = inner.leadership.clone();
    let reply = tokio::select! {
        biased;
        reply = inner.peers.read_index(&leader, inner.settings.shard, behind, behind.question_max()) => reply,
        // A machine that is gone breaks no connection.
        _ = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|other| other.node_id != leader.node_id)) => {
            Err(Status::unavailable("another node leads by now"))
        }
    };
    reply.map_err(|status| {
        tracing::debug!(shard = %inner.settings.shard, %leader, %status, "the leader gave no read index");
        ReadError::NoLeader { leader: inner.leader_elsewhere() }
    })
}
