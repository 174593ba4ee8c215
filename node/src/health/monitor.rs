//! Health monitor: computes readiness and samples metrics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::{NodeId, Position};
use cairn_raft::{GroupMembers, GroupStatus, NodeInfo};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::events::EventLog;
use super::replica_lag::{CommitSample, LagTracker};
use crate::core::{Core, Shard};
use crate::error::Failed;
use crate::telemetry::metrics::ShardMetrics;

/// Interval between shard polls, which cost an idle node almost nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between the slower checks: state store size and corruption.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between leader probes (is there a leader with a quorum, and at which index) while healthy. Shorter while not ready.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_INTERVAL_NOT_READY: Duration = Duration::from_millis(100);
/// Probe timeout, unless Raft's timeouts are longer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long a node stays ready while its disk is stalled. A slow flush can stall all nodes for seconds, and must not take them
/// out of service.
const DISK_STALL_GRACE: Duration = Duration::from_secs(10);
/// A node is `unreached` after this long without a heartbeat, plus `Group::unreachable_after`.
const UNREACHED_MIN: Duration = Duration::from_secs(4);
/// A replica is `lagging` if it lacks any entry committed this long ago, plus `Group::unreachable_after`.
const BEHIND_MIN: Duration = Duration::from_secs(10);
/// A node is `isolated` after this long out of step in every shard, plus `Group::unreachable_after`. Elections end sooner.
const ISOLATED_MIN: Duration = Duration::from_secs(2);
/// Interval between removal checks while no leader responds.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(5);

/// Monitors a running node.
pub(crate) struct Monitor {
    pub core: Arc<Core>,
    pub readiness: watch::Sender<Vec<NotReady>>,
    pub failed: watch::Receiver<Option<Failed>>,
    /// The latest probe results, per shard.
    pub health: Arc<[ShardHealth]>,
    /// Signals a changed probe result, so that readiness is updated before the next poll.
    probe_changed: Arc<Notify>,
}

/// What a shard's other members reported recently. Local Raft state is not enough: a leader may not notice that it lost its
/// quorum, nor a follower that its leader is gone.
#[derive(Default)]
pub(crate) struct ShardHealth {
    probed: watch::Sender<ProbeResult>,
    /// Whether this node was removed from the shard. This is permanent.
    removed: AtomicBool,
}

impl ShardHealth {
    fn probed(&self) -> ProbeResult {
        *self.probed.borrow()
    }

    fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }
}

/// The result of one leader probe.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct ProbeResult {
    /// Committed entries that this replica lacks, according to a leader with a quorum. `None` if no leader responded.
    missing: Option<u64>,
    /// Whether this node receives the leader's heartbeats, or is the leader.
    is_reached: bool,
    /// See [`LagTracker`].
    is_caught_up: bool,
}

impl ProbeResult {
    /// Whether a leader with a quorum responds and replicates to this node, as a linearizable read needs.
    fn is_in_step(self) -> bool {
        self.missing.is_some() && self.is_reached && self.is_caught_up
    }

    /// The reason, if any, why this shard makes the node not ready.
    fn not_ready(self, status: &GroupStatus, lag_max: u64) -> Option<NotReady> {
        let Some(missing) = self.missing.filter(|_| status.leader.is_some()) else {
            return Some(NotReady::NoLeader(status.shard));
        };
        // The local commit index may be newer or older than the leader's response.
        let behind = missing.max(status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0)));
        if behind > lag_max {
            Some(NotReady::Lagging(status.shard, behind))
        } else if !self.is_reached {
            Some(NotReady::Unreached(status.shard))
        } else {
            (!self.is_caught_up).then_some(NotReady::Lagging(status.shard, missing))
        }
    }
}

impl Monitor {
    pub(crate) fn new(core: Arc<Core>, readiness: watch::Sender<Vec<NotReady>>, failed: watch::Receiver<Option<Failed>>) -> Self {
        let health = core.shards.iter().map(|_| ShardHealth::default()).collect();
        Self { core, readiness, failed, health, probe_changed: Arc::default() }
    }

    /// The monitor's tasks, which run until the node stops.
    pub(crate) fn tasks(self) -> Vec<BoxFuture<'static, ()>> {
        let mut tasks = Vec::new();
        for (index, shard) in self.core.shards.iter().enumerate() {
            let lag_max = self.core.settings.raft.lag_entries_max;
            tasks.push(probe(shard.clone(), Arc::clone(&self.health), index, lag_max, Arc::clone(&self.probe_changed)).boxed());
            tasks.push(detect_removal(self.core.identity.node_id, shard.clone(), Arc::clone(&self.health), index).boxed());
        }
        tasks.push(self.run().boxed());
        tasks
    }
}

/// Periodically probes a shard's leader.
async fn probe(shard: Shard, health: Arc<[ShardHealth]>, index: usize, lag_max: u64, probe_changed: Arc<Notify>) {
    let (group, health) = (&shard.group, &health[index]);
    let (mut heartbeats, mut reached_at, mut lag_tracker) = (0, None, LagTracker::within(BEHIND_MIN + group.unreachable_after()));
    loop {
        let requested_at = Instant::now();
        let missing = group.lag(PROBE_TIMEOUT.max(group.unreachable_after())).await.ok();
        let GroupStatus { committed, applied, .. } = group.status();
        // Compares the log, not the applied state: a slow flush can delay all nodes together.
        let is_caught_up = lag_tracker.poll(
            committed.max(applied).unwrap_or(0),
            missing.map(|missing| CommitSample { index: applied.unwrap_or(0) + missing, requested_at }),
        );
        // A leader's log has every committed entry, even before its own first entry counts as committed.
        let is_caught_up = is_caught_up || group.is_leader();
        if std::mem::replace(&mut heartbeats, group.heartbeats_received()) != heartbeats || group.is_leader() {
            reached_at = Some(Instant::now());
        }
        let is_reached = reached_at.is_some_and(|at| at.elapsed() < UNREACHED_MIN + group.unreachable_after());
        let probed = ProbeResult { missing, is_reached, is_caught_up };
        if health.probed.send_replace(probed) != probed {
            probe_changed.notify_one();
        }
        let is_healthy = probed.is_in_step() && missing <= Some(lag_max);
        tokio::time::sleep(if is_healthy { PROBE_INTERVAL } else { PROBE_INTERVAL_NOT_READY }).await;
    }
}

/// Detects that this node was removed from a shard. The leader does not notify a removed node, so it has to ask.
async fn detect_removal(own: NodeId, shard: Shard, health: Arc<[ShardHealth]>, index: usize) {
    loop {
        tokio::time::sleep(REMOVAL_INTERVAL).await;
        let is_unreachable = health[index].probed().missing.is_none();
        // The node was removed after an interrupted addition that never reached this shard.
        let never_joins = !shard.group.is_or_was_member(own) && health.iter().any(ShardHealth::is_removed);
        if never_joins || shard.group.was_removed() || is_unreachable && shard.group.ask_whether_removed().await {
            break;
        }
    }
    health[index].removed.store(true, Ordering::Relaxed);
    // Membership changes shard by shard. The node votes, and its files are needed, until it has left the last one.
    if health.iter().all(ShardHealth::is_removed) {
        tracing::warn!("this node was removed from the cluster: it can be stopped, and its files deleted");
    }
}

/// The previous sample of a shard.
#[derive(Clone, Default)]
struct LastSample {
    /// The newest position. `None` before the first poll.
    position: Option<Position>,
    /// Includes the term, so that re-election of the same node counts as a change.
    leader: Option<(NodeId, u64)>,
    stalled_since: Option<Instant>,
    out_of_step_since: Option<Instant>,
    /// Followers that have a lag gauge.
    followers: BTreeSet<NodeId>,
}

impl Monitor {
    async fn run(self) {
        // Separate loops: state store statistics wait for the disk, and readiness must not go stale meanwhile.
        tokio::join!(self.poll_loop(), self.store_check_loop());
    }

    async fn poll_loop(&self) {
        let metrics: Vec<_> = self.core.shards.iter().map(|shard| self.core.metrics.shard(shard.id)).collect();
        let mut seen = vec![LastSample::default(); self.core.shards.len()];
        let mut events = EventLog::new(self.core.shards.len());
        loop {
            self.poll(&metrics, &mut seen, &mut events);
            tokio::select! {
                biased;
                () = self.core.draining.cancelled(), if !self.is_draining_seen() => {}
                () = self.probe_changed.notified() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn store_check_loop(&self) {
        let mut damages = 0;
        for shard in &self.core.shards {
            self.core.metrics.shard(shard.id).store_bytes.set(shard.store().opened_bytes() as f64);
        }
        loop {
            tokio::time::sleep(STORE_CHECK_INTERVAL).await;
            self.check_stores(&mut damages).await;
        }
    }

    fn is_draining_seen(&self) -> bool {
        self.readiness.borrow().contains(&NotReady::Stopping)
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
    fn poll(&self, metrics: &[ShardMetrics], seen: &mut [LastSample], events: &mut EventLog) {
        let events_without_blocks: u64 = self.core.shards.iter().map(|shard| shard.store().events_without_blocks()).sum();
        self.core.metrics.events_without_blocks.set(events_without_blocks as f64);
        let mut reasons = Vec::new();
        if self.failed.borrow().is_some() {
            reasons.push(NotReady::Failed);
        }
        if self.core.draining.is_cancelled() {
            reasons.push(NotReady::Stopping);
        }
        let statuses = self.core.statuses();
        reasons.extend(self.core.unconfirmed_directory());
        reasons.extend(self.not_serving(&statuses));
        reasons.extend(self.core.shards.iter().find_map(|shard| self.core.too_few_voters(shard)));
        // One shard does not count: it may lack a leader on all nodes, which must keep serving the others.
        let is_isolated = seen.iter().zip(&self.core.shards).all(|(seen, shard)| {
            seen.out_of_step_since.is_some_and(|since| since.elapsed() >= ISOLATED_MIN + shard.group.unreachable_after())
        });
        // Only beside the reasons of the shards. A node that waits or was removed has no leader to be in step with.
        if is_isolated
            && reasons.iter().any(|it| matches!(it, NotReady::NoLeader(_) | NotReady::Unreached(_) | NotReady::Lagging(..)))
        {
            reasons.push(NotReady::Isolated);
        }
        reasons.extend(self.core.shards.iter().filter(|shard| shard.group.is_corrupt()).map(|shard| NotReady::Corrupt(shard.id)));
        reasons.extend(wrong_address(&statuses, &self.core.own));
        if seen.iter().any(|seen| seen.stalled_since.is_some_and(|since| since.elapsed() >= DISK_STALL_GRACE)) {
            reasons.push(NotReady::DiskStalled);
        }
        if self.core.disk.borrow().refuses_writes() {
            reasons.push(NotReady::ReadOnly);
        }
        events.members(&statuses);
        for (index, seen) in seen.iter_mut().enumerate() {
            let probed = self.health[index].probed();
            self.sample(&self.core.shards[index], &statuses[index], probed, &metrics[index], seen);
            if probed.missing.is_some() {
                events.leader(&statuses[index]);
            }
        }
        events.readiness(&reasons);
        self.core.metrics.ready.set(reasons.is_empty().into());
        self.core.metrics.in_flight_commands.set(self.core.limits.admission.commands() as f64);
        self.core.metrics.in_flight_bytes.set(self.core.limits.admission.bytes() as f64);
        self.readiness.send_if_modified(|known| {
            let changed = *known != reasons;
            if changed {
                *known = reasons;
            }
            changed
        });
    }

    /// The reasons why this node cannot serve its shards.
    fn not_serving(&self, statuses: &[GroupStatus]) -> Vec<NotReady> {
        if self.health.iter().all(ShardHealth::is_removed) {
            return vec![NotReady::Removed];
        }
        let is_member = |status: &GroupStatus| status.members.get(self.core.identity.node_id).is_some();
        let shards = || statuses.iter().zip(self.health.iter());
        // A learner must not count as ready, or a rolling restart would take the next voter too early.
        if self.core.wait_reason.is_set() || shards().any(|(status, health)| !health.is_removed() && !is_member(status)) {
            return vec![NotReady::WaitingForCluster];
        }
        let lag_max = self.core.settings.raft.lag_entries_max;
        let reason = |((status, health), shard): ((&GroupStatus, &ShardHealth), &Shard)| {
            if health.is_removed() {
                Some(NotReady::Leaving(shard.id))
            } else if shard.group.divergent_replicas().contains(&self.core.identity.node_id) {
                Some(NotReady::ReplicasDiffer(shard.id))
            } else {
                health.probed().not_ready(status, lag_max)
            }
        };
        shards().zip(&self.core.shards).filter_map(reason).collect()
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
    fn sample(&self, shard: &Shard, status: &GroupStatus, probed: ProbeResult, metrics: &ShardMetrics, seen: &mut LastSample) {
        metrics.term.set(status.term as f64);
        // A partitioned leader does not learn of its successor, and still considers itself leader.
        let leads = shard.group.is_leader();
        metrics.is_leader.set(if leads && probed.missing.is_some() { 1.0 } else { 0.0 });
        metrics.committed.set(status.committed.unwrap_or(0) as f64);
        metrics.applied.set(status.applied.unwrap_or(0) as f64);
        // Positions are dense. Counts only as leader and after the first sample, or existing data and installed checkpoints would
        // look like a burst of writes.
        let newest = shard.newest_position();
        if let Some(before) = seen.position.replace(newest).filter(|_| leads) {
            metrics.append_events.inc_by(newest.0.saturating_sub(before.0));
        }
        seen.stalled_since = shard.group.is_disk_stalled().then(|| seen.stalled_since.unwrap_or_else(Instant::now));
        seen.out_of_step_since = (!probed.is_in_step()).then(|| seen.out_of_step_since.unwrap_or_else(Instant::now));
        metrics.is_corrupt.set(shard.group.is_corrupt().into());
        let flushed = shard.store().flush_totals();
        for (counter, total) in [
            (&metrics.flushed_events, flushed.events),
            (&metrics.flushed_memtable_bytes, flushed.memtable_bytes),
            (&metrics.flushed_rows, flushed.rows),
            (&metrics.flushed_bytes, flushed.bytes),
            (&self.core.metrics.compacted_bytes, shard.store().engine_compacted_bytes()),
        ] {
            counter.inc_by(total.saturating_sub(counter.get()));
        }
        let leader = status.leader.as_ref().map(|leader| (leader.node_id, status.term));
        if leader.is_some() && leader != seen.leader {
            metrics.leader_changes.inc();
            seen.leader = leader;
        }
        seen.followers.extend(status.replication.keys());
        seen.followers.retain(|node| {
            // A former leader reports 0, and a removed follower has no gauge.
            let lag = status.members.get(*node).map(|_| status.replication.get(node).map_or(0, |follower| follower.lag_entries));
            self.core.metrics.replication_lag(shard.id, *node, lag);
            lag.is_some()
        });
    }

    async fn check_stores(&self, corruptions_counted: &mut u64) {
        let (mut damages, mut journals_to_reclaim) = (0, 0);
        for (shard, health) in self.core.shards.iter().zip(self.health.iter()) {
            // Without a quorum the state store could not be repaired, and its readable part may be the only copy.
            if health.probed().missing.is_some() {
                shard.store().poll_compactions().await;
            }
            let statistics = shard.store().statistics().await;
            shard.group.set_store_bytes(statistics.disk_bytes);
            self.core.metrics.shard(shard.id).store_bytes.set(statistics.disk_bytes as f64);
            damages += statistics.corruptions + shard.group.divergent_replicas().len() as u64;
            journals_to_reclaim += statistics.journals_to_reclaim;
        }
        self.core.metrics.journals_to_reclaim.set(journals_to_reclaim as f64);
        // Adds to the corruption found when the engine was opened.
        self.core.metrics.corruption.inc_by(damages - *corruptions_counted);
        *corruptions_counted = damages;
    }
}

/// The first configured address that differs from any shard's membership. A sole voter is exempt: no peer dials it, and it pushes
/// the data to its successor.
fn wrong_address(statuses: &[GroupStatus], own: &NodeInfo) -> Option<NotReady> {
    let has_others = |members: &&GroupMembers| members.voters.iter().any(|voter| voter.node_id != own.node_id);
    let known = statuses.iter().map(|status| &status.members).filter(has_others).filter_map(|members| members.get(own.node_id));
    let mut addresses =
        known.flat_map(|known| [(&own.client_address, &known.client_address), (&own.peer_address, &known.peer_address)]);
    let (set, known) = addresses.find(|(set, known)| set != known)?;
    Some(NotReady::WrongAddress { set: set.clone(), known: known.clone() })
}

#[cfg(test)]
mod tests {
    use cairn_machine::ShardId;
    use cairn_raft::{Role, Voted};

    use super::*;

    fn follower(committed: u64, applied: u64) -> GroupStatus {
        GroupStatus {
            shard: ShardId(1),
            term: 3,
            vote: Voted::default(),
            role: Role::Follower,
            leader: Some(NodeInfo::default()),
            last: Some(committed),
            committed: Some(committed),
            applied: Some(applied),
            flushed: None,
            purged: None,
            checkpoint: None,
            members: GroupMembers::default(),
            replication: std::collections::BTreeMap::new(),
            state_hash: None,
        }
    }

    #[test]
    fn probe_reports_lagging_or_no_leader() {
        const MAX: u64 = 100;
        let not_ready = |status: &GroupStatus, missing| {
            ProbeResult { missing: Some(missing), is_reached: true, is_caught_up: true }.not_ready(status, MAX)
        };
        assert_eq!(not_ready(&follower(10, 10), 0), None);
        assert_eq!(not_ready(&follower(10, 10), MAX), None);
        // The replica has applied its whole log, but the leader is far ahead.
        let much = MAX + 1;
        assert_eq!(not_ready(&follower(10, 10), much), Some(NotReady::Lagging(ShardId(1), much)));
        assert_eq!(not_ready(&follower(10 + much, 10), 0), Some(NotReady::Lagging(ShardId(1), much)));
        assert_eq!(ProbeResult::default().not_ready(&follower(10, 10), MAX), Some(NotReady::NoLeader(ShardId(1))));
        assert_eq!(not_ready(&GroupStatus { leader: None, ..follower(10, 10) }, 0), Some(NotReady::NoLeader(ShardId(1))));
    }
}
