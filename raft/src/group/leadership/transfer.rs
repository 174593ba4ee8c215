//! Leadership transfer (Raft dissertation, section 3.10): choosing a successor and handing a shard to it.
//!
//! | Reason | Entry point | Successor |
//! |---|---|---|
//! | Operator request | [`Group::transfer_leader`] | Named by the caller |
//! | Leader balancing | [`Group::transfer_own_leadership`] | The preferred leader |
//! | Disk nearly full | [`Group::transfer_own_leadership`] | [`Group::successor_for_full_disk`] |
//! | Shutdown, disk stall | [`Group::relinquish_leadership`] | [`ranking::best`], with retries |
//! | Startup, changed address, corrupt store | [`Group::try_relinquish_leadership`] | [`ranking::best`], one attempt |
//!
//! Invariants
//! - A transfer starts only after the successor has caught up, because the shard accepts no writes until it ends.
//! - The old leader campaigns again after a bounded cooldown. The successor may be unable to open connections, and if both nodes
//!   are needed for a quorum the shard would otherwise stay without a leader.

mod backoff;
mod ranking;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::NodeId;
use futures::future::join_all;
use tokio::time::Instant;

use crate::error::MembersError;
use crate::group::Group;
use crate::group::membership::{Change, refused};
use crate::runtime;
use crate::transport::peers::{Fitness, ProbeResponse};

pub use backoff::TransferBackoff;
use ranking::Candidate;

/// Delay between two attempts to transfer leadership.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Group {
    /// Makes a voter the leader and waits until it has taken over. A follower forwards the request to the current leader.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), MembersError> {
        self.change(Change::TransferLeader(to)).await
    }

    /// Like [`Self::transfer_leader`], but never forwarded: this node's reason to step down does not apply to a later leader.
    ///
    /// # Errors
    /// See [`MembersError`]; `NotLeader` if this node is not the leader.
    pub async fn transfer_own_leadership(&self, successor: NodeId) -> Result<(), MembersError> {
        self.change_here(Change::TransferLeader(successor)).await
    }

    /// Transfers leadership to the best reachable voter, retrying until `timeout`. Returns whether this node is no longer the
    /// leader.
    ///
    /// After this process was paused, all followers look unreachable, so it waits up to two leases for one to respond.
    pub async fn relinquish_leadership(&self, timeout: Duration) -> bool {
        let end = Instant::now() + timeout;
        let response_deadline = end.min(Instant::now() + self.unreachable_after());
        while self.is_leader() && Instant::now() < end {
            let Some(successor) = self.best_successor(|_| true).await else {
                if Instant::now() >= response_deadline || !self.has_other_voters() {
                    return false;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let left = end.saturating_duration_since(Instant::now());
            if self.transfer_leader_here(successor.node_id, left.min(self.takeover_timeout())).await.is_ok() {
                return true;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        !self.is_leader()
    }

    /// Makes one attempt to transfer leadership to the best eligible voter, if that voter has at least `fitness_min`. Returns the
    /// successor and the outcome.
    pub(crate) async fn try_relinquish_leadership(
        &self,
        fitness_min: Fitness,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, Result<(), MembersError>)> {
        let successor = self.best_successor(is_eligible).await.filter(|successor| successor.known_fitness() >= fitness_min)?;
        Some((successor.node_id, self.transfer_leader_here(successor.node_id, self.takeover_timeout()).await))
    }

    /// Chooses a successor for a leader whose disk is nearly full.
    ///
    /// `eligible` holds the other voters that have free space, each with its last matched log index. `fitness` holds the nodes
    /// that responded to the last probe.
    #[must_use]
    pub fn successor_for_full_disk(
        &self,
        eligible: &BTreeMap<NodeId, Option<u64>>,
        fitness: &BTreeMap<NodeId, Fitness>,
    ) -> Option<NodeId> {
        let candidates: Vec<_> =
            eligible.iter().map(|(&id, &matched)| self.candidate(id, matched, fitness.get(&id).copied())).collect();
        ranking::best_for_full_disk(&candidates, self.status().members.voters.len()).map(|best| best.node_id)
    }

    /// Runs the transfer on this node, the leader, and waits until another node leads.
    pub(in crate::group) async fn transfer_leader_here(&self, to: NodeId, timeout: Duration) -> Result<(), MembersError> {
        let me = self.node_id();
        if to == me {
            return Ok(());
        }
        if !self.members_now().is_voter(to) {
            return Err(refused(format!("node {to} is not a voter of shard {}", self.shard())));
        }
        // A new leader does not know yet how far its followers are, so wait instead of refusing.
        self.wait_caught_up(to, timeout.min(self.unreachable_after())).await?;
        if !self.stays_voter(to) {
            return Err(MembersError::Busy { reason: format!("a membership change of voter {to} is in progress") });
        }
        // Writes are blocked until the successor has the whole log, so send coalesced entries now.
        self.inner.replication.append_coalescer.flush();
        let term = self.term();
        self.suspend_elections(term, self.takeover_timeout());
        self.inner.raft.trigger().transfer_leader(to.0).await.map_err(|_| MembersError::Stopped)?;
        let mut leadership = self.watch();
        let taken = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|leader| leader.node_id != me || now.term > term));
        let reason = match tokio::time::timeout(timeout, taken).await {
            Ok(Ok(now)) if now.leader.as_ref().is_some_and(|leader| leader.node_id == to) => return Ok(()),
            Ok(Ok(_)) => format!("a node other than {to} was elected"),
            Ok(Err(_)) => "the node is shutting down".to_owned(),
            Err(_) => format!("node {to} did not take over in time"),
        };
        // This node has given up its term, so the outcome is unknown rather than a refusal.
        Err(MembersError::Unknown { reason })
    }

    /// Stops this node from campaigning until a leader of a later term is known, for at most `cooldown`.
    ///
    /// openraft would campaign after one election timeout. A successor with a slow disk may not have synced its log and vote by
    /// then, and the old leader would win the shard back.
    fn suspend_elections(&self, term: u64, cooldown: Duration) {
        let (raft, mut leadership) = (self.inner.raft.clone(), self.watch());
        raft.runtime_config().elect(false);
        self.runtime().spawn(async move {
            tokio::select! {
                biased;
                // Also completes when the group shuts down.
                _ = leadership.wait_for(|now| now.term > term && now.leader.is_some()) => {}
                () = runtime::sleep(cooldown) => {}
            }
            raft.runtime_config().elect(true);
        });
    }

    /// Probes the eligible voters that responded within a lease, and returns the best of them.
    async fn best_successor(&self, is_eligible: impl Fn(NodeId) -> bool) -> Option<Candidate> {
        let (status, lease) = (self.status(), self.inner.settings.timing.election_max);
        let reachable: Vec<_> =
            self.live_voters(&status).filter(|(node, _)| is_eligible(node.node_id) && self.stays_voter(node.node_id)).collect();
        // One timeout per probe: a voter that has just become unreachable must not hide the other responses.
        let probes =
            reachable.iter().map(|&(node, _)| tokio::time::timeout(lease, self.inner.peers.probe_all(vec![node.clone()])));
        let responses: BTreeMap<_, _> = join_all(probes).await.into_iter().flatten().flatten().collect();
        let fitness = |id| responses.get(&id).map(ProbeResponse::fitness);
        let candidates: Vec<_> = reachable
            .iter()
            .map(|(node, follower)| self.candidate(node.node_id, follower.matched, fitness(node.node_id)))
            .collect();
        ranking::best(&candidates, self.is_disk_stalled())
    }

    fn candidate(&self, node_id: NodeId, matched: Option<u64>, fitness: Option<Fitness>) -> Candidate {
        Candidate { node_id, matched, is_caught_up: self.check_caught_up(node_id).is_ok(), fitness }
    }

    /// How long to wait for one successor to take over.
    fn takeover_timeout(&self) -> Duration {
        self.inner.settings.timing.election_max * 4
    }

    fn has_other_voters(&self) -> bool {
        self.inner.leadership.borrow().members.has_voters_besides(self.node_id())
    }
}
