//! Spreads the leaders of shards over the nodes, gently.
//!
//! Each shard has a preferred leader: the voters in order of their node ids, counted round by the shard's number. A leader that is
//! not the preferred one hands over when that one is healthy and has caught up.
//! A node that [serves no clients](make_way), or that [they would not find](make_way_where_moved), hands over all that it leads instead.
//!
//! Invariants, of spreading
//! - A node that serves hands over at most one shard at a time, with a pause after it.
//! - Nothing is handed over to a node that is behind with its log or its tables, was silent, or does not serve its clients: what it leads may take no writes while it has
//!   other shards to open, while its disk hangs, or while it stops.
//! - Nor to one that has moved: clients are sent to where it was.
//! - Nor to one that takes longer than a heartbeat to answer while others do not: it could keep no lease.
//! - Nor to one with another heartbeat, as while the timing is changed node by node: the others would depose a slower one, and a quicker one
//!   is too quick for what made the change needed.
//! - Nor soon again to one that did not take over, as where its syncs are too slow for an election: each try is an outage of the shard.
//!   Nor to one that has soon lost it again, as where its links come and go.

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
use crate::transport::peers::{Fitness, Hello};

/// How leaders are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceSettings {
    /// Between two looks, and after each hand-over.
    pub interval: Duration,
    /// A leader stays at least this long after it was elected: a node that just came back is left alone at first.
    pub settle: Duration,
    /// A successor may lack so many entries.
    pub lag_entries_max: u64,
}

impl Default for BalanceSettings {
    fn default() -> Self {
        Self { interval: Duration::from_secs(2), settle: Duration::from_secs(3), lag_entries_max: 64 }
    }
}

/// Who should lead a shard.
#[must_use]
pub fn preferred_leader(shard: ShardId, voters: &[NodeId]) -> Option<NodeId> {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    let at = usize::from(shard.0).checked_rem(voters.len())?;
    Some(voters[at])
}

/// Hands shards over for as long as it runs; the node spawns it.
pub async fn balance_leaders(groups: Arc<Groups>, settings: BalanceSettings) {
    let me = groups.card().node.node_id;
    // Nodes look at different moments, so that they do not all hand over at once.
    let jitter = settings.interval.mul_f64((me.0 % 8) as f64 / 16.0);
    let (mut led_since, mut failures, other_timing) = (BTreeMap::new(), TransferBackoff::default(), LogThrottle::default());
    loop {
        tokio::time::sleep(settings.interval + jitter).await;
        let now = Instant::now();
        let all = groups.all();
        let group_of = |shard| all.iter().find(|group| group.shard() == shard);
        led_since.retain(|shard, _| group_of(*shard).is_some_and(Group::is_leader));
        failures.look(|shard| Some(group_of(shard)?.leader()?.node_id), settings.interval, now);
        let ripe = all.into_iter().filter(Group::is_leader).filter_map(|group| {
            let since = *led_since.entry(group.shard()).or_insert(now);
            let successor = successor(&group, me, settings).filter(|node| !failures.is_left_alone(node.node_id, now))?;
            (now.duration_since(since) >= settings.settle).then_some((group, successor))
        });
        let Some((group, successor)) = first_served(ripe.collect(), me, &other_timing).await else { continue };
        match group.transfer_own_leadership(successor).await {
            Ok(()) => {
                tracing::info!(shard = %group.shard(), %successor, "handed leadership to the preferred node");
                failures.handed_over(group.shard(), successor, Instant::now());
            }
            // Deposed meanwhile: that says nothing of the successor.
            Err(MembersError::NotLeader { .. }) => {}
            Err(error) => {
                tracing::info!(shard = %group.shard(), %successor, %error, "leadership was not handed over");
                failures.note(successor, settings.interval, Instant::now());
            }
        }
    }
}

/// Hands over whatever this node comes to lead, to nodes that serve their clients; for as long as it has shards to open, which may take hours
/// where tables are fetched, and while it stops. It has to stand in elections all the same: it may have the longest log.
pub async fn make_way(groups: &Groups, interval: Duration) -> Infallible {
    loop {
        tokio::time::sleep(interval).await;
        let led = groups.all().into_iter().filter(Group::is_leader).map(|group| async move {
            if let Some((successor, Ok(()))) = group.try_relinquish_leadership(Fitness::Moved, |_| true).await {
                tracing::info!(shard = %group.shard(), %successor, "handed over: this node serves no clients");
            }
        });
        futures::future::join_all(led).await;
    }
}

/// Hands over whatever this node comes to lead where the members know it by another client address: they send clients there.
///
/// Only to a node that is fit, as one with a nearly full disk may have handed the shard here. And not soon again to one that has cost a shard its
/// leader for nothing: the old address may still lead here.
pub async fn make_way_where_moved(groups: &Groups, interval: Duration) -> Infallible {
    let (me, mut failures) = (groups.card().node.node_id, TransferBackoff::default());
    let has_moved = |group: &Group| {
        let members = group.status().members;
        !members.changing && members.get(me).is_some_and(|known| groups.card().node.has_moved_from(known))
    };
    loop {
        tokio::time::sleep(interval).await;
        let led: Vec<_> = groups.all().into_iter().filter(Group::is_leader).collect();
        // A successor may hand the shard on to the preferred node: it has failed only where that is back here.
        failures.look(|shard| led.iter().any(|group| group.shard() == shard).then_some(me), interval, Instant::now());
        for group in led.into_iter().filter(has_moved) {
            let tried =
                group.try_relinquish_leadership(Fitness::Fit, |voter| !failures.is_left_alone(voter, Instant::now())).await;
            let Some((successor, outcome)) = tried else { continue };
            match outcome {
                Ok(()) => {
                    tracing::info!(shard = %group.shard(), %successor, "handed over: clients look for this node elsewhere");
                    failures.handed_over(group.shard(), successor, Instant::now());
                }
                Err(error @ MembersError::Unknown { .. }) => {
                    tracing::warn!(shard = %group.shard(), %successor, %error, "hand over from a node that clients look for elsewhere");
                    failures.note(successor, interval, Instant::now());
                }
                // It goes on leading.
                Err(_) => {}
            }
        }
    }
}

/// The first shard whose successor serves its clients, has this node's heartbeat, and is near if anybody is.
async fn first_served(ripe: Vec<(Group, NodeInfo)>, me: NodeId, other_timing: &LogThrottle) -> Option<(Group, NodeId)> {
    let (any, _) = ripe.first()?;
    let (peers, heartbeat) = (any.peers(), any.settings().timing.heartbeat);
    let successors = || ripe.iter().map(|(_, successor)| successor.clone()).collect();
    let voters = || ripe.iter().flat_map(|(group, _)| group.watch().borrow().members.voters.clone());
    let others = || voters().filter(|voter| voter.node_id != me).collect();
    let mut greeted = peers.greet_near(successors(), heartbeat).await;
    // Where nobody is near, the slow end of the links is likely to be this one.
    if greeted.is_empty() && peers.greet_near(others(), heartbeat).await.is_empty() {
        greeted = peers.greet(successors()).await;
    }
    greeted.retain(|node, hello| {
        let theirs = hello.heartbeat.filter(|theirs| *theirs != heartbeat);
        if let Some(theirs) = theirs.filter(|_| other_timing.is_due()) {
            tracing::warn!(%node, ?theirs, own = ?heartbeat, "a node has another raft.heartbeat_interval_ms: it is handed no shard");
        }
        theirs.is_none()
    });
    let is_served = |(_, successor): &(Group, NodeInfo)| greeted.get(&successor.node_id).is_some_and(Hello::is_fit_to_lead);
    ripe.into_iter().find(is_served).map(|(group, successor)| (group, successor.node_id))
}

/// The preferred leader, if it is another node and fit to lead.
fn successor(group: &Group, me: NodeId, settings: BalanceSettings) -> Option<NodeInfo> {
    let status = group.status();
    let voters: Vec<_> = status.members.voters.iter().map(|node| node.node_id).collect();
    let preferred = preferred_leader(group.shard(), &voters).filter(|preferred| *preferred != me)?;
    let follower = status.replication.get(&preferred)?;
    let lease = group.settings().timing.election_max;
    let fit = !status.members.changing
        && follower.lag_entries <= settings.lag_entries_max
        && follower.silent.is_some_and(|silent| silent < lease);
    status.members.get(preferred).filter(|_| fit).cloned()
}
