//! Disk space monitor: read-only mode when disks are nearly full. A leader that is nearly full transfers leadership if a majority
//! of voters has free space. A shard rejects writes while it has no quorum of nodes with free space, and recovers automatically.
//!
//! The space below the threshold is a reserve. Deletions, claims and checkpoints continue, so that space can be freed.
//!
//! Invariants
//! - A shard that this node leads is read-only if this node's disk is nearly full, or if fewer than a majority of the voters are
//!   reachable and have free space.
//! - Followers also track which disks are nearly full, so a new leader does not accept writes that its predecessor rejected for
//!   lack of space.
//! - The state does not change between the two thresholds (hysteresis).

mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{Fitness, Group, Groups, MembersError, NodeInfo, Peers, ProbeResponse, TransferBackoff, is_majority};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use local::LocalDisk;

/// A follower counts as unreachable after this multiple of [`Group::unreachable_after`]. Responses wait for the disk, and a nearly full
/// disk is slow. A timeout that is too short rejects writes; one that is too long only uses some of the reserve.
const UNREACHABLE_FACTOR: u32 = 4;
/// How long a shard without free space waits for a new leader, or for unresponsive voters that have space. A restarting node is
/// back by then. Afterwards writes fail immediately instead of being retried until their deadline.
const READ_ONLY_GRACE: Duration = Duration::from_secs(10);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Rejection message of a nearly full leader while other nodes may have space.
const AWAITING_NEW_LEADER: &str = "the leader's disk is nearly full; waiting for another node to take over";

/// The last known disk state of this node and its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskState {
    /// Free bytes on this node's disk. `None` before the first poll, and for an unbounded disk.
    pub free_bytes: Option<u64>,
    /// Size of this node's disk in bytes.
    pub total_bytes: Option<u64>,
    /// This node's disk is nearly full.
    pub nearly_full: bool,
    /// Shards led by this node that reject writes, and since when.
    pub read_only: BTreeMap<ShardId, Instant>,
    /// Members other than this node whose disks are nearly full.
    pub others_nearly_full: BTreeSet<NodeId>,
}

impl DiskState {
    /// Whether this node's disk is nearly full, or a shard that it leads is read-only.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.nearly_full || !self.read_only.is_empty()
    }

    /// Whether some member's disk is nearly full.
    pub(crate) fn is_nearly_full_anywhere(&self) -> bool {
        self.nearly_full || !self.others_nearly_full.is_empty()
    }

    /// The error for a write to a shard that this node leads, if the shard is read-only. It is `ReadOnly` if too few disks have
    /// free space, which requires action. Otherwise it is retryable for [`READ_ONLY_GRACE`]: another node is about to take over,
    /// or unresponsive voters with space may return.
    pub(crate) fn refusal(&self, group: &Group, own: NodeId) -> Option<Failure> {
        if !self.is_nearly_full_anywhere() {
            return None;
        }
        // Also `None` if this node became leader after the last poll.
        let since = self.read_only.get(&group.shard());
        let transient_reason =
            if since.is_none_or(|since| since.elapsed() < READ_ONLY_GRACE) { Reason::Overloaded } else { Reason::ReadOnly };
        let is_full = |id| if id == own { self.nearly_full } else { self.others_nearly_full.contains(&id) };
        let (reason, message) = if !majority_has_space(group, is_full) {
            (Reason::ReadOnly, "the disk is nearly full: deletions and reads still work")
        } else if self.nearly_full {
            (transient_reason, AWAITING_NEW_LEADER)
        } else if since.is_none() || has_quorum_with_space(group, own, &self.others_nearly_full, Duration::MAX) {
            return None;
        } else {
            (transient_reason, "a disk is nearly full, and too few of the other nodes are responding")
        };
        Some(Failure::new(reason, message))
    }
}

/// How suitable each responding member is to replace a nearly full leader.
type Successors = BTreeMap<NodeId, Fitness>;

/// Monitors disk space while the node runs.
pub(crate) struct DiskWatch {
    pub disk: LocalDisk,
    pub own: NodeId,
    pub groups: Arc<Groups>,
    pub peers: Arc<Peers>,
}

impl DiskWatch {
    pub(crate) async fn run(self) {
        let (full, is_full) = watch::channel(None);
        tokio::join!(self.poll_loop(full), self.shed_leadership_while_full(is_full));
    }

    /// Polls the disks. While the local one is nearly full, publishes the candidates for leadership.
    async fn poll_loop(&self, full: watch::Sender<Option<Successors>>) {
        let mut members = Members::default();
        loop {
            self.poll(&mut members, &full).await;
            tokio::time::sleep(self.disk.interval()).await;
        }
    }

    /// Runs separately from the polls: a transfer takes as long as its target does, and the read-only state must stay current
    /// meanwhile.
    async fn shed_leadership_while_full(&self, mut full: watch::Receiver<Option<Successors>>) {
        while full.wait_for(Option::is_some).await.is_ok() {
            let mut failures = TransferBackoff::default();
            while let Some(successors) = { full.borrow_and_update().clone() } {
                for successor in self.transfer_leadership(&successors, &failures).await {
                    failures.record_failure(successor, self.disk.interval(), Instant::now());
                }
                // Waits for the next poll instead of a timer, so as not to pick a node that has stopped since the last one.
                full.changed().await.expect("the poll loop outlives this loop");
            }
        }
    }

    async fn poll(&self, members: &mut Members, full: &watch::Sender<Option<Successors>>) {
        // Checks the local disk first, because a probe may have to time out.
        let nearly_full = self.disk.poll(&self.groups).await;
        let groups = self.groups.all();
        let others_nearly_full = members.nearly_full(&self.peers, &groups).await;
        members.record_leadership(&groups);
        let read_only = groups.iter().filter(|group| group.is_leader());
        let has_space =
            |group: &Group| has_quorum_with_space(group, self.own, &others_nearly_full, members.led_for(group.shard()));
        let read_only = read_only.filter(|group| nearly_full || !has_space(group)).map(Group::shard);
        let before = self.disk.known();
        let since = |shard| before.read_only.get(&shard).copied().unwrap_or_else(Instant::now);
        let read_only = read_only.map(|shard| (shard, since(shard))).collect();
        let successors = nearly_full.then(|| Fitness::of_each(&members.probed));
        self.disk.publish(DiskState { read_only, others_nearly_full, ..before });
        full.send_replace(successors);
    }

    /// Transfers every shard that has a suitable successor. Returns the targets that failed to take over, which cost a shard its
    /// leader.
    ///
    /// If writes are waiting for the transfer, it is retried at every poll. Otherwise only deletions can help, and they need a
    /// leader. So leadership stays if too few disks have free space. If too few of those nodes respond to this one (the successor
    /// may still reach them), a failed target is retried with increasing backoff.
    async fn transfer_leadership(&self, successors: &Successors, failures: &TransferBackoff) -> Vec<NodeId> {
        let known = self.disk.known();
        if !known.nearly_full {
            return Vec::new();
        }
        // A node that does not respond may have freed space since.
        let is_full = |id| id == self.own || known.others_nearly_full.contains(&id) && successors.contains_key(&id);
        let led = self.groups.all().into_iter().filter(|group| group.is_leader() && majority_has_space(group, is_full));
        // Concurrently, because writes to all shards share the same short grace period.
        let transferred = led.map(async |group| {
            let with_space = voters_with_space(&group, self.own, &known.others_nearly_full, Duration::MAX);
            let writes_wait = is_majority(with_space.len(), group.status().members.voters.len());
            let successor = group.successor_for_full_disk(&with_space, successors)?;
            let is_due = writes_wait || !failures.is_backed_off(successor, Instant::now());
            (is_due && transfer_fails(&group, successor).await).then_some(successor)
        });
        futures::future::join_all(transferred).await.into_iter().flatten().collect()
    }
}

/// Transfers leadership. Returns true if the term may have ended without the successor becoming leader.
async fn transfer_fails(group: &Group, successor: NodeId) -> bool {
    let transferred = tokio::time::timeout(TRANSFER_TIMEOUT, group.transfer_own_leadership(successor)).await;
    let transferred = transferred.unwrap_or_else(|_| Err(MembersError::Unknown { reason: "timed out".to_owned() }));
    match &transferred {
        Ok(()) => tracing::info!(shard = %group.shard(), %successor, "transferred leadership: the disk is nearly full"),
        Err(error) => {
            tracing::warn!(shard = %group.shard(), %successor, %error, "cannot transfer leadership away from a nearly full disk")
        }
    }
    matches!(transferred, Err(MembersError::Unknown { .. }))
}

/// Whether a majority of the shard's voters has free space, reachable or not.
fn majority_has_space(group: &Group, is_full: impl Fn(NodeId) -> bool) -> bool {
    let voters = group.watch().borrow().members.voters.clone();
    is_majority(voters.iter().filter(|voter| !is_full(voter.node_id)).count(), voters.len())
}

/// The other voters that have free space and responded recently, with their match index. A voter that never responded to this
/// leader counts as silent for `never_responded`.
fn voters_with_space(
    group: &Group,
    own: NodeId,
    nearly_full: &BTreeSet<NodeId>,
    never_responded: Duration,
) -> BTreeMap<NodeId, Option<u64>> {
    let (status, unreachable_after) = (group.status(), group.unreachable_after() * UNREACHABLE_FACTOR);
    let others = status.replication.iter().filter(|(id, follower)| {
        **id != own
            && status.members.is_voter(**id)
            && !nearly_full.contains(id)
            && follower.since_response.unwrap_or(never_responded) < unreachable_after
    });
    others.map(|(id, follower)| (*id, follower.matched)).collect()
}

/// A new leader has had no responses yet, so followers count as reachable until they could have responded.
fn has_quorum_with_space(group: &Group, own: NodeId, nearly_full: &BTreeSet<NodeId>, led_for: Duration) -> bool {
    // If no disk is full, nothing is rejected here: Raft decides whether there is a quorum.
    let with_space = || voters_with_space(group, own, nearly_full, led_for).len() + 1;
    nearly_full.is_empty() || is_majority(with_space(), group.status().members.voters.len())
}

/// The state of the other members, tracked by leaders and followers alike.
#[derive(Default)]
struct Members {
    nearly_full: BTreeSet<NodeId>,
    /// Responses to the last probe.
    probed: BTreeMap<NodeId, ProbeResponse>,
    /// When this node was first seen to lead each shard.
    led_since: BTreeMap<ShardId, Instant>,
}

impl Members {
    fn record_leadership(&mut self, groups: &[Group]) {
        for group in groups {
            if group.is_leader() {
                self.led_since.entry(group.shard()).or_insert_with(Instant::now);
            } else {
                self.led_since.remove(&group.shard());
            }
        }
    }

    fn led_for(&self, shard: ShardId) -> Duration {
        self.led_since.get(&shard).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Probes the voters and returns those that are nearly full. A voter that does not respond or is not serving keeps its
    /// previous state.
    async fn nearly_full(&mut self, peers: &Peers, groups: &[Group]) -> BTreeSet<NodeId> {
        let own = peers.identity().node_id;
        let voters = groups.iter().flat_map(|group| group.watch().borrow().members.voters.clone());
        let members: Vec<NodeInfo> = voters.filter(|node| node.node_id != own).collect();
        self.nearly_full.retain(|id| members.iter().any(|node| node.node_id == *id));
        self.probed = peers.probe_all(members).await;
        for (id, hello) in &self.probed {
            if hello.disk_nearly_full {
                self.nearly_full.insert(*id);
            } else {
                self.nearly_full.remove(id);
            }
        }
        self.nearly_full.clone()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The probe response of a healthy node.
    pub(crate) fn healthy(node_id: NodeId) -> ProbeResponse {
        let instance_id = uuid::Uuid::nil();
        ProbeResponse {
            cluster_id: instance_id,
            node: NodeInfo { node_id, peer_address: String::new(), client_address: String::new(), instance_id },
            initialized: true,
            shards: 2,
            serves: true,
            applies_behind: false,
            inconsistent_shards: Vec::new(),
            corrupt_shards: Vec::new(),
            disk_nearly_full: false,
            has_moved: false,
            heartbeat: None,
            state_machine_version: cairn_machine::STATE_MACHINE_VERSION,
        }
    }
}
