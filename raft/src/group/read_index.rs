//! ReadIndex: linearizable reads by a batched read index (Raft dissertation, section 6.4).
//!
//! One round trip to a quorum serves all reads that arrived before it started.
//!
//! Invariants
//! - A read is served only by a round that started after the read arrived.
//! - On a follower, a round asks the leader for its read index, and the read waits until that index is applied locally.
//! - A round of resolving reads contacts the quorum only after all proposals that the leader admitted before the round are
//!   resolved. It counts only once the leader's first entry is committed, which resolves the proposals of earlier leaders.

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
use crate::limits::RESOLVING_READ_MAX;
use crate::transport::peers::ReadKind;

/// Delay before a retry after a round found no leader.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// A read that waits for a round.
pub(super) struct Waiter {
    respond: oneshot::Sender<Result<u64, ReadError>>,
}

impl Group {
    /// Fails if this replica is inconsistent, so that its applied state may differ from what the cluster acknowledged. Barriers
    /// make this check themselves.
    ///
    /// # Errors
    /// [`ReadError::Inconsistent`].
    pub fn check_consistent_for_reads(&self) -> Result<(), ReadError> {
        check_consistent_for_reads(&self.inner)
    }

    /// Waits until this replica has applied everything that was acknowledged before this call, and returns the read index.
    /// Retries until the deadline while there is no leader.
    ///
    /// # Errors
    /// See [`ReadError`]. A failed barrier has no effect.
    pub async fn read_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.barrier(ReadKind::Acknowledged, deadline).await
    }

    /// Like [`Self::read_barrier`], but also waits until every command that a leader [admitted](Self::register_proposal) before this call
    /// is either applied here or can never be. It therefore blocks while nothing commits.
    ///
    /// # Errors
    /// See [`ReadError`]. A failed barrier has no effect.
    pub async fn resolving_barrier(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.barrier(ReadKind::Resolving, deadline).await
    }

    async fn barrier(&self, kind: ReadKind, deadline: Duration) -> Result<u64, ReadError> {
        let end = Instant::now() + deadline;
        let mut leadership = self.watch();
        leadership.mark_unchanged();
        let mut index = self.read_index(kind, end).await?;
        loop {
            // The index may be the first entry of a leader that fails before committing it. The next leader's log may never reach
            // that index, so ask again after a leader change.
            let of_next_leader = async {
                leadership.changed().await.ok()?;
                self.read_index(kind, end).await.ok()
            };
            tokio::select! {
                biased;
                // The replica may have been found inconsistent since the round started.
                applied = self.wait_applied(index, end) => return applied.and_then(|()| self.check_consistent_for_reads()).map(|()| index),
                Some(next) = of_next_leader => index = index.min(next),
            }
        }
    }

    /// The number of entries committed before this call that are not applied here, according to a leader with a quorum. Retries
    /// until the deadline while there is no leader.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn lag(&self, deadline: Duration) -> Result<u64, ReadError> {
        let index = self.confirmed_commit_index(deadline).await?;
        let applied = self.inner.store.applied().map_or(0, |entry| entry.index);
        Ok(index.saturating_sub(applied))
    }

    /// The read index, from a leader with a quorum: no entry beyond it was committed before this call. Retries until the deadline
    /// while there is no leader.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn confirmed_commit_index(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.read_index(ReadKind::Acknowledged, Instant::now() + deadline).await
    }

    /// Waits until an index is applied here.
    pub(crate) async fn wait_applied(&self, index: u64, end: Instant) -> Result<(), ReadError> {
        let mut progress = self.inner.store.progress();
        let reached = progress.wait_for(|progress| progress.applied.is_some_and(|id| id.index >= index));
        match timeout_at(end, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Deadline),
        }
    }

    /// Returns the index that must be applied before a linearizable read that starts now.
    async fn read_index(&self, kind: ReadKind, end: Instant) -> Result<u64, ReadError> {
        let reads = match kind {
            ReadKind::Acknowledged => &self.inner.reads,
            ReadKind::Resolving => &self.inner.resolving_reads,
        };
        loop {
            let (respond, response) = oneshot::channel();
            match reads.try_send(Waiter { respond }) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => return Err(ReadError::Overloaded),
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(ReadError::Stopped),
            }
            let no_leader = match timeout_at(end, response).await {
                Ok(Ok(Err(error @ ReadError::NoLeader { .. }))) => error,
                Ok(Ok(result)) => return result,
                Ok(Err(_)) => return Err(ReadError::Stopped),
                Err(_) => return Err(ReadError::Deadline),
            };
            if timeout_at(end, tokio::time::sleep(ROUND_PAUSE)).await.is_err() {
                return Err(no_leader);
            }
        }
    }

    /// Serves a follower's ReadIndex request on the leader.
    pub(crate) async fn leader_read_index(&self, kind: ReadKind) -> Result<u64, ReadError> {
        if !self.is_leader() {
            return Err(ReadError::NoLeader { leader: self.leader_elsewhere() });
        }
        let index = self.read_index(kind, Instant::now() + kind.timeout_max()).await;
        // The follower waits until it has applied this index, so flush delayed entries and commit notifications.
        self.inner.replication.append_coalescer.flush();
        self.inner.replication.commit_piggyback.flush();
        index
    }
}

/// Runs read index rounds until the group stops.
pub(super) async fn serve(group: Weak<Inner>, kind: ReadKind, mut reads: mpsc::Receiver<Waiter>) {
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
            outcome = round(&inner, kind) => outcome,
        };
        drop(inner);
        for waiter in waiting.drain(..) {
            let _ = waiter.respond.send(outcome.clone());
        }
        if stop.is_cancelled() {
            return;
        }
    }
}

fn check_consistent_for_reads(inner: &Inner) -> Result<(), ReadError> {
    inner.replication.check_consistent().map_err(|status| ReadError::Inconsistent { reason: status.message().to_owned() })
}

/// One round: confirms leadership with a quorum, or asks the leader.
async fn round(inner: &Inner, kind: ReadKind) -> Result<u64, ReadError> {
    // An inconsistent replica may have applied the read index from another history.
    check_consistent_for_reads(inner)?;
    if !inner.raft.is_leader() {
        let leader = inner.leadership.borrow().leader.clone();
        return ask_leader(inner, leader, kind).await;
    }
    if kind == ReadKind::Resolving {
        wait_for_pending(inner).await?;
    }
    match inner.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, applied)) => {
            let is_established = applied.is_some_and(|applied| applied.committed_leader_id() == read.committed_leader_id());
            // Until this leader's first entry commits, another leader may put its own uncommitted entries at and after that
            // index.
            if is_established || kind == ReadKind::Acknowledged {
                Ok(read.index())
            } else {
                Err(ReadError::NoLeader { leader: None })
            }
        }
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            ask_leader(inner, forward.leader_node, kind).await
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
    }
}

/// Waits for this leader's pending proposals. A deposed leader may never learn their outcome; the next leader's first entry
/// resolves them.
async fn wait_for_pending(inner: &Inner) -> Result<(), ReadError> {
    let mut leadership = inner.leadership.clone();
    leadership.mark_unchanged();
    tokio::select! {
        biased;
        resolved = timeout(RESOLVING_READ_MAX, inner.pending_proposals.resolved()) => resolved.map_err(|_| ReadError::NoLeader { leader: None }),
        _ = leadership.changed() => Err(ReadError::NoLeader { leader: inner.leader_elsewhere() }),
    }
}

async fn ask_leader(inner: &Inner, leader: Option<NodeInfo>, kind: ReadKind) -> Result<u64, ReadError> {
    let Some(leader) = unless_own(leader, inner.peers.identity().node_id) else {
        return Err(ReadError::NoLeader { leader: None });
    };
    let mut leadership = inner.leadership.clone();
    let reply = tokio::select! {
        biased;
        reply = inner.peers.read_index(&leader, inner.settings.shard, kind, kind.timeout_max()) => reply,
        // A lost machine closes no connection, so also watch for a new leader.
        _ = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|other| other.node_id != leader.node_id)) => {
            Err(Status::unavailable("another node is now the leader"))
        }
    };
    reply.map_err(|status| {
        tracing::debug!(shard = %inner.settings.shard, %leader, %status, "the leader returned no read index");
        ReadError::NoLeader { leader: inner.leader_elsewhere() }
    })
}
