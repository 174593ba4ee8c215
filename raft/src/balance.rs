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

use crate::error::MembersError;
use crate::group::Group;
use crate::groups::Groups;
use crate::identity::NodeInfo;
use crate::peers::{Fitness, Hello};
use crate::seldom::Seldom;

/// The pause after a hand-over that has failed doubles so often at most.
const PAUSE_DOUBLINGS_MAX: u32 = 9;

/// A hand-over has failed after all if the successor loses the shard within so many intervals: a minute by default.
const AWAY_INTERVALS_MIN: u32 = 30;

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

/// The nodes that did not take over: how often in a row, and until when they are left alone.
#[derive(Debug, Default)]
pub struct FailedHandOvers {
    of_nodes: BTreeMap<NodeId, (u32, Instant)>,
    /// Shards that were handed over lately: to whom, and when.
    on_trial: BTreeMap<ShardId, (NodeId, Instant)>,
}

impl FailedHandOvers {
    /// A node has not taken over, or not for long: its pause doubles, from two `interval`s on. Shards that fail together are one failure.
    pub fn note(&mut self, successor: NodeId, interval: Duration, now: Instant) {
        if self.is_left_alone(successor, now) {
            return;
        }
        let times = self.of_nodes.get(&successor).map_or(1, |(times, _)| (times + 1).min(PAUSE_DOUBLINGS_MAX));
        self.of_nodes.insert(successor, (times, now + interval * 2_u32.pow(times)));
    }

    fn handed_over(&mut self, shard: ShardId, successor: NodeId, now: Instant) {
        self.on_trial.insert(shard, (successor, now));
    }

    /// Judges hand-overs by who leads their shards now.
    fn look(&mut self, leader: impl Fn(ShardId) -> Option<NodeId>, interval: Duration, now: Instant) {
        for (shard, (successor, since)) in std::mem::take(&mut self.on_trial) {
            if leader(shard).is_some_and(|leader| leader != successor) {
                self.note(successor, interval, now);
            } else if now - since < interval * AWAY_INTERVALS_MIN {
                self.on_trial.insert(shard, (successor, since));
            } else {
                self.of_nodes.remove(&successor);
            }
        }
    }

    /// Whether its pause lasts.
    #[must_use]
    pub fn is_left_alone(&self, successor: NodeId, now: Instant) -> bool {
        self.of_nodes.get(&successor).is_some_and(|(_, until)| now < *until)
    }
}

/// Hands shards over for as long as it runs; the node spawns it.
pub async fn balance_leaders(groups: Arc<Groups>, settings: BalanceSettings) {
    let me = groups.card().node.node_id;
    // Nodes look at different moments, so that they do not all hand over at once.
    let jitter = settings.interval.mul_f64((me.0 % 8) as f64 / 16.0);
    let (mut led_since, mut failures, other_timing) = (BTreeMap::new(), FailedHandOvers::default(), Seldom::default());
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
        match group.give_way_to(successor).await {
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
            if let Some((successor, Ok(()))) = group.make_way(Fitness::Moved, |_| true).await {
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
    let (me, mut failures) = (groups.card().node.node_id, FailedHandOvers::default());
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
            let tried = group.make_way(Fitness::Fit, |voter| !failures.is_left_alone(voter, Instant::now())).await;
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
async fn first_served(ripe: Vec<(Group, NodeInfo)>, me: NodeId, other_timing: &Seldom) -> Option<(Group, NodeId)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_never_takes_over_is_tried_more_and_more_seldom_and_no_other_waits_for_it() {
        let (mut failures, interval, begun) = (FailedHandOvers::default(), BalanceSettings::default().interval, Instant::now());
        let mut tried_at = Vec::new();
        for now in (0..1_800).map(|look| begun + interval * look) {
            assert!(!failures.is_left_alone(NodeId(2), now));
            if !failures.is_left_alone(NodeId(1), now) {
                failures.note(NodeId(1), interval, now);
                tried_at.push((now - begun).as_secs());
            }
        }
        assert_eq!(tried_at, [0, 4, 12, 28, 60, 124, 252, 508, 1_020, 2_044, 3_068]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_loses_what_it_is_handed_is_tried_more_and_more_seldom_until_it_keeps_it() {
        let (mut failures, interval, mut now) = (FailedHandOvers::default(), BalanceSettings::default().interval, Instant::now());
        let mut pause_after = |away_looks| {
            failures.handed_over(ShardId(0), NodeId(1), now);
            for look in 1..=away_looks + 1 {
                now += interval;
                failures.look(|_| Some(NodeId(if look > away_looks { 3 } else { 1 })), interval, now);
            }
            let back = now;
            while failures.is_left_alone(NodeId(1), now) {
                now += interval;
            }
            (now - back).as_secs()
        };
        assert_eq!([2, 2, 2, AWAY_INTERVALS_MIN, 2].map(&mut pause_after), [4, 8, 16, 0, 4]);
    }
}
