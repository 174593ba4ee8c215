//! Leader balancing: gradually spreads shard leaders over the nodes.
//!
//! Each shard has a preferred leader: the voters in node id order, assigned round-robin by shard number. Any other leader
//! transfers leadership once the preferred node is healthy and caught up. A node that [is not serving](transfer_leadership_while_not_serving), or whose
//! [client address has changed](transfer_leadership_if_moved), transfers all of its shards instead.
//!
//! A serving node transfers one shard at a time and pauses after each. It skips a target that:
//! - lags in its log or state store, or is unresponsive;
//! - is not serving clients, because it may accept no writes while it opens shards, has a stalled disk, or shuts down;
//! - has changed its client address, because clients are still sent to the old one;
//! - takes longer than a heartbeat interval to respond while other nodes do not, because it could not keep a lease;
//! - has another heartbeat interval, as during a rolling change of the timing: the others would depose a slower leader, and a
//!   faster one still has the timing that had to be changed;
//! - recently failed to take over (for example, its fsync is too slow for an election) or soon lost the shard again (flapping
//!   links), because each attempt is an outage of the shard.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use tokio::time::Instant;

use crate::cluster::registry::Groups;
use crate::error::MembersError;
use crate::group::{Group, TransferBackoff};
use crate::identity::NodeInfo;
use crate::log_throttle::LogThrottle;
use crate::transport::peers::{Fitness, ProbeResponse};

/// Settings for leader balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceSettings {
    /// Interval between balancing rounds, and so the minimum pause after a transfer.
    pub interval: Duration,
    /// Minimum time that a leader keeps a shard after its election. This gives a node that has just returned time to recover.
    pub tenure_min: Duration,
    /// Maximum replication lag of a target, in entries.
    pub lag_entries_max: u64,
}

impl Default for BalanceSettings {
    fn default() -> Self {
        Self { interval: Duration::from_secs(2), tenure_min: Duration::from_secs(3), lag_entries_max: 64 }
    }
}

/// Returns the preferred leader of a shard.
#[must_use]
pub(crate) fn preferred_leader(shard: ShardId, voters: &[NodeId]) -> Option<NodeId> {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    let at = usize::from(shard.0).checked_rem(voters.len())?;
    Some(voters[at])
}

/// Runs the leader balancer until it is dropped. The node spawns it.
pub async fn balance_leaders(groups: Arc<Groups>, settings: BalanceSettings) {
    let me = groups.descriptor().node.node_id;
    // Stagger the nodes, so that they do not all transfer at the same time.
    let jitter = settings.interval.mul_f64((me.0 % 8) as f64 / 16.0);
    let (mut led_since, mut failures, other_timing) = (BTreeMap::new(), TransferBackoff::default(), LogThrottle::default());
    loop {
        tokio::time::sleep(settings.interval + jitter).await;
        let now = Instant::now();
        let all = groups.all();
        let group_of = |shard| all.iter().find(|group| group.shard() == shard);
        led_since.retain(|shard, _| group_of(*shard).is_some_and(Group::is_leader));
        failures.evaluate(|shard| Some(group_of(shard)?.leader()?.node_id), settings.interval, now);
        let candidates = all.into_iter().filter(Group::is_leader).filter_map(|group| {
            let since = *led_since.entry(group.shard()).or_insert(now);
            let successor = successor(&group, me, settings).filter(|node| !failures.is_backed_off(node.node_id, now))?;
            (now.duration_since(since) >= settings.tenure_min).then_some((group, successor))
        });
        let Some((group, successor)) = first_ready(candidates.collect(), me, &other_timing).await else { continue };
        match group.transfer_own_leadership(successor).await {
            Ok(()) => {
                tracing::info!(shard = %group.shard(), %successor, "transferred leadership to the preferred node");
                failures.note_transfer(group.shard(), successor, Instant::now());
            }
            // This node was deposed meanwhile, which is not the target's fault.
            Err(MembersError::NotLeader { .. }) => {}
            Err(error) => {
                tracing::info!(shard = %group.shard(), %successor, %error, "leadership transfer to the preferred node failed");
                failures.record_failure(successor, settings.interval, Instant::now());
            }
        }
    }
}

/// Transfers every shard that this node comes to lead to a serving node.
///
/// Runs while the node is opening shards, which may take hours if it fetches state stores, and while it shuts down. The node must
/// still campaign, because it may have the longest log.
pub async fn transfer_leadership_while_not_serving(groups: &Groups, interval: Duration) -> Infallible {
    loop {
        tokio::time::sleep(interval).await;
        let led = groups.all().into_iter().filter(Group::is_leader).map(|group| async move {
            if let Some((successor, Ok(()))) = group.try_relinquish_leadership(Fitness::Moved, |_| true).await {
                tracing::info!(shard = %group.shard(), %successor, "transferred leadership: this node is not serving clients");
            }
        });
        futures::future::join_all(led).await;
    }
}

/// Transfers every shard that this node comes to lead while the membership records another client address for it, since clients
/// are sent to that address.
///
/// The target must be fully fit: a node with a nearly full disk may have just transferred the shard here. A target whose transfer
/// failed is backed off, since the old address may still reach this node.
pub async fn transfer_leadership_if_moved(groups: &Groups, interval: Duration) -> Infallible {
    let (me, mut failures) = (groups.descriptor().node.node_id, TransferBackoff::default());
    let has_moved = |group: &Group| {
        let members = group.status().members;
        !members.changing && members.get(me).is_some_and(|known| groups.descriptor().node.has_moved_from(known))
    };
    loop {
        tokio::time::sleep(interval).await;
        let led: Vec<_> = groups.all().into_iter().filter(Group::is_leader).collect();
        // The successor may pass the shard on to the preferred node. The transfer failed only if the shard is back here.
        failures.evaluate(|shard| led.iter().any(|group| group.shard() == shard).then_some(me), interval, Instant::now());
        for group in led.into_iter().filter(has_moved) {
            let tried =
                group.try_relinquish_leadership(Fitness::Fit, |voter| !failures.is_backed_off(voter, Instant::now())).await;
            let Some((successor, outcome)) = tried else { continue };
            match outcome {
                Ok(()) => {
                    tracing::info!(shard = %group.shard(), %successor, "transferred leadership: this node's client address has changed");
                    failures.note_transfer(group.shard(), successor, Instant::now());
                }
                Err(error @ MembersError::Unknown { .. }) => {
                    tracing::warn!(shard = %group.shard(), %successor, %error, "leadership transfer after a change of client address failed");
                    failures.record_failure(successor, interval, Instant::now());
                }
                // This node remains the leader.
                Err(_) => {}
            }
        }
    }
}

/// Returns the first shard whose successor is serving, has this node's heartbeat interval, and is near if any voter is.
async fn first_ready(candidates: Vec<(Group, NodeInfo)>, me: NodeId, other_timing: &LogThrottle) -> Option<(Group, NodeId)> {
    let (any, _) = candidates.first()?;
    let (peers, heartbeat) = (any.peers(), any.settings().timing.heartbeat);
    let successors = || candidates.iter().map(|(_, successor)| successor.clone()).collect();
    let voters = || candidates.iter().flat_map(|(group, _)| group.watch().borrow().members.voters.clone());
    let others = || voters().filter(|voter| voter.node_id != me).collect();
    let mut probed = peers.probe_near(successors(), heartbeat).await;
    // If no node is near, the latency is probably on this node's side.
    if probed.is_empty() && peers.probe_near(others(), heartbeat).await.is_empty() {
        probed = peers.probe_all(successors()).await;
    }
    probed.retain(|node, response| {
        let theirs = response.heartbeat.filter(|theirs| *theirs != heartbeat);
        if let Some(theirs) = theirs.filter(|_| other_timing.is_due()) {
            tracing::warn!(%node, ?theirs, own = ?heartbeat, "a node has a different raft.heartbeat_interval_ms: no shard is transferred to it");
        }
        theirs.is_none()
    });
    let is_served =
        |(_, successor): &(Group, NodeInfo)| probed.get(&successor.node_id).is_some_and(ProbeResponse::is_fit_to_lead);
    candidates.into_iter().find(is_served).map(|(group, successor)| (group, successor.node_id))
}

/// Returns the preferred leader if it is another node and is fit to lead.
fn successor(group: &Group, me: NodeId, settings: BalanceSettings) -> Option<NodeInfo> {
    let status = group.status();
    let voters: Vec<_> = status.members.voters.iter().map(|node| node.node_id).collect();
    let preferred = preferred_leader(group.shard(), &voters).filter(|preferred| *preferred != me)?;
    let follower = status.replication.get(&preferred)?;
    let lease = group.settings().timing.election_max;
    let fit = !status.members.changing
        && follower.lag_entries <= settings.lag_entries_max
        && follower.since_response.is_some_and(|elapsed| elapsed < lease);
    status.members.get(preferred).filter(|_| fit).cloned()
}
