//! CheckQuorum: leader step-down for a leader that cannot reach a quorum.
//!
//! A follower that hears a leader votes for no other node. In a partial partition, a leader may reach too few followers to
//! commit, yet keep those followers from forming a quorum with the rest. Raft has such a leader step down (Ongaro, "Consensus:
//! Bridging Theory and Practice", section 6.2), but openraft steps down only in favor of another node. So the leader suspends
//! heartbeats and replication for the length of an election, and resumes if no other node was elected.
//!
//! Missing responses alone do not prove a partition: followers withhold them while an fsync is overdue, and a heartbeat times out
//! when the next is due. An election would wait for the same disks and links. The leader therefore first sends a probe, which
//! peers handle without disk I/O. openraft's `quorum_loss_probe_interval` is not used because it cannot tell a slow disk from a
//! cut link. [`high_latency`] handles a leader with persistently slow links, and [`flapping`] a quorum that comes and goes.
//!
//! Invariants
//! - A suspension applies to one term. A re-elected leader sends immediately.
//! - It ends when a quorum is back, unless the quorum is flapping: this node may be the only one able to lead it.
//! - It fails no proposal. Pending proposals wait until this leader commits them or the next one truncates them.

mod flapping;
mod high_latency;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_machine::{NodeId, ShardId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::group::RaftGroup;
use crate::identity::NodeInfo;
use crate::replication::state::ReplicationState;
use crate::replication::suspension::{Cause, SUSPENSION_ELECTIONS};
use crate::runtime::{self, NodeInstant};
use crate::settings::Timing;
use crate::status::{Leadership, is_majority};
use crate::store::log_store::LogMeter;
use crate::transport::peers::{Peers, ProbeResponse};

/// The quorum is probed after it has acknowledged nothing new for this many election timeouts.
const UNACKED_ELECTIONS: u32 = 4;
/// A quorum that responds only to probes is trusted this many times while entries wait to commit or it is not serving. Beyond
/// that, voters with stalled disks or unopened shards could keep the others from forming a quorum without them.
const TRUSTED_MAX: u32 = 10;

/// Monitors a shard's quorum while this node is its leader.
pub(in crate::group) struct QuorumWatch {
    pub shard: ShardId,
    pub raft: RaftGroup,
    pub peers: Arc<Peers>,
    pub timing: Timing,
    pub leadership: watch::Receiver<Leadership>,
    pub replication: Arc<ReplicationState>,
    pub meter: Arc<LogMeter>,
}

impl QuorumWatch {
    /// Runs until the group stops.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.watch() => {}
            () = self.watch_latency() => {}
            () = self.watch_flapping() => {}
        }
    }

    async fn watch(&self) {
        let (mut trusted, mut logged_term) = (0, None);
        while let Some(term) = self.leading().await {
            let (alone, acked) = (self.is_alone(), self.acked());
            runtime::sleep(self.timing.election_max * UNACKED_ELECTIONS).await;
            if alone || !self.is_unacked(term, acked) {
                trusted = 0;
                continue;
            }
            let is_trusted = trusted < TRUSTED_MAX;
            if is_trusted && self.is_quorum_reachable().await {
                // Without a lease no write enters the log, so clients may be waiting even if nothing is uncommitted.
                trusted += u32::from(self.has_uncommitted() || !self.is_quorum_serving().await);
                continue;
            }
            // Keep the count otherwise, so that a flapping quorum does not regain full trust each time.
            if !is_trusted {
                trusted = 0;
            }
            if !self.is_unacked(term, acked) {
                continue;
            }
            // The suspension repeats for as long as the quorum is lost.
            if logged_term.replace(term) != Some(term) {
                tracing::warn!(
                    shard = %self.shard,
                    term,
                    "no quorum responds to this leader: suspending heartbeats so that another leader can be elected"
                );
            }
            self.replication
                .suspension
                .suspend(Cause::LostQuorum, term, self.timing.election_max, self.quorum_restored(is_trusted))
                .await;
        }
    }

    /// Waits for a reason to resume. Never completes for a quorum that keeps reporting that it serves but stores nothing.
    async fn quorum_restored(&self, is_trusted: bool) {
        if is_trusted {
            self.until(|| self.is_quorum_reachable()).await;
        } else if !self.is_quorum_serving().await {
            self.until(|| self.is_quorum_serving()).await;
        } else {
            std::future::pending().await
        }
    }

    /// Waits until this node is the leader and returns its term, or `None` if the group stops first.
    async fn leading(&self) -> Option<u64> {
        self.leadership.clone().wait_for(|leadership| leadership.is_leader).await.ok().map(|leads| leads.term)
    }

    /// Polls `check` once per election timeout until it returns true.
    async fn until<F: Future<Output = bool>>(&self, check: impl Fn() -> F) {
        loop {
            runtime::sleep(self.timing.election_max).await;
            if check().await {
                return;
            }
        }
    }

    /// Whether this node still leads in `term` and no quorum has acknowledged anything since `acked`.
    fn is_unacked(&self, term: u64, acked: Option<NodeInstant>) -> bool {
        self.acked() == acked && self.leads_in(term)
    }

    /// Whether a quorum responds to a probe, regardless of its disks.
    async fn is_quorum_reachable(&self) -> bool {
        self.is_quorum(Some(self.me()), |others| self.peers.probe_all(others)).await
    }

    /// Whether a quorum reports that it has the shard open and no stalled disk.
    async fn is_quorum_serving(&self) -> bool {
        let serving =
            async |others| self.peers.probe_all(others).await.into_iter().filter(|(_, response)| response.serves).collect();
        self.is_quorum(Some(self.me()), serving).await
    }

    /// Whether the other members that respond to `probe` and are consistent in this shard form a quorum, together with `with` if
    /// given. Uses the membership from before the probe, because a node added meanwhile was not probed.
    async fn is_quorum<F>(&self, with: Option<NodeId>, probe: impl FnOnce(Vec<NodeInfo>) -> F) -> bool
    where
        F: Future<Output = BTreeMap<NodeId, ProbeResponse>>,
    {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(_, node)| node.clone()).filter(|node| node.node_id != self.me()).collect();
        let consistent = probe(others).await.into_iter().filter(|(_, response)| response.is_consistent_in(self.shard));
        let nodes: BTreeSet<u64> = consistent.map(|(node_id, _)| node_id).chain(with).map(|NodeId(id)| id).collect();
        members.get_joint_config().iter().all(|voters| is_majority(voters.intersection(&nodes).count(), voters.len()))
    }

    fn me(&self) -> NodeId {
        self.peers.identity().node_id
    }

    /// Whether entries are waiting to commit.
    fn has_uncommitted(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.last_log_index > metrics.local_committed.map(|id| id.index)
    }

    /// Whether this node is the leader but has no lease.
    fn lacks_lease(&self, term: u64) -> bool {
        self.leads_in(term) && !self.is_alone() && self.acked().is_none_or(|acked| acked.elapsed() >= self.timing.election_max)
    }

    /// The send time of the latest request that a quorum has acknowledged.
    fn acked(&self) -> Option<NodeInstant> {
        self.raft.metrics().borrow_watched().last_quorum_acked.map(|acked| *acked)
    }

    fn is_alone(&self) -> bool {
        !self.leadership.borrow().members.has_voters_besides(self.me())
    }

    fn leads_in(&self, term: u64) -> bool {
        let leadership = self.leadership.borrow();
        leadership.is_leader && leadership.term == term
    }
}
