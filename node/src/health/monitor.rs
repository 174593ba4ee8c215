//! Watches a node while it runs: whether it is ready, what its metrics are, and what breaks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::{NodeId, Position};
use cairn_raft::{Group, GroupMembers, GroupStatus, NodeInfo};
use cairn_storage::log::Log;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::Instant;

use crate::data_dir::quarantine;
use crate::error::Failed;
use crate::health::replica_lag::{Level, Mark};
use crate::lifecycle::startup::Opening;
use crate::shards::{Core, Shard};
use crate::telemetry::metrics::ShardMetrics;

/// Between two looks at the shards. An idle node spends next to nothing on it.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Between two looks at what takes longer to find out: the size of the tables, and their damage.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Between two questions whether a shard has a leader with a quorum and how far it is: while all is well, and while it is not.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_INTERVAL_NOT_READY: Duration = Duration::from_millis(100);
/// How long the answer may take, unless consensus is timed more slowly.
const PROBE_MAX: Duration = Duration::from_millis(1_000);
/// A node whose disk hangs is ready for so long: behind a slow flush all may stand still for seconds, and none must be taken out of service.
const HUNG_READY_MAX: Duration = Duration::from_secs(10);
/// A node to which no heartbeat has come for so long, beside the time for which a leader waits, is not reached.
const UNREACHED_MIN: Duration = Duration::from_secs(4);
/// A replica that lacks what was committed so long ago, beside that time, is lagging, however few entries that is.
const BEHIND_MIN: Duration = Duration::from_secs(10);
/// Between two looks whether a node was removed that hears of no leader.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(5);

/// Looks after a node.
pub(crate) struct Monitor {
    pub core: Arc<Core>,
    pub readiness: watch::Sender<Vec<NotReady>>,
    pub failed: watch::Receiver<Option<Failed>>,
    /// For each shard, what its leader said lately.
    pub heard: Arc<[Heard]>,
    /// Of something else than it said before: a node that has become ready does not wait for the next look to say so.
    news: Arc<Notify>,
}

/// What the other members of a shard said lately. What a node believes of its leader says little: a leader does not notice that it has lost its
/// quorum, nor a follower that its leader is gone.
#[derive(Default)]
pub(crate) struct Heard {
    probed: watch::Sender<Probed>,
    /// That this node is no member any more, which is final.
    removed: AtomicBool,
}

impl Heard {
    fn probed(&self) -> Probed {
        *self.probed.borrow()
    }

    fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }
}

/// What one question for a shard's leader has brought.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Probed {
    /// How many committed entries the shard lacks here, as a leader with a quorum said; none if none answered.
    lacks: Option<u64>,
    /// Whether its heartbeats come here, or this node leads.
    is_reached: bool,
    /// See [`Level`].
    is_level: bool,
}

impl Probed {
    /// Why a shard keeps the node from being ready.
    fn not_ready(self, status: &GroupStatus, lag_max: u64) -> Option<NotReady> {
        let Some(lacks) = self.lacks.filter(|_| status.leader.is_some()) else { return Some(NotReady::NoLeader(status.shard)) };
        // What this node itself knows to be committed may be newer, or older, than what the leader said.
        let behind = lacks.max(status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0)));
        if behind > lag_max {
            Some(NotReady::Lagging(status.shard, behind))
        } else if !self.is_reached {
            Some(NotReady::Unreached(status.shard))
        } else {
            (!self.is_level).then_some(NotReady::Lagging(status.shard, lacks))
        }
    }
}

impl Monitor {
    pub(crate) fn new(core: Arc<Core>, readiness: watch::Sender<Vec<NotReady>>, failed: watch::Receiver<Option<Failed>>) -> Self {
        let heard = core.shards.iter().map(|_| Heard::default()).collect();
        Self { core, readiness, failed, heard, news: Arc::default() }
    }

    /// All that it does, side by side for as long as the node runs.
    pub(crate) fn tasks(self) -> Vec<BoxFuture<'static, ()>> {
        let mut tasks = Vec::new();
        for (index, shard) in self.core.shards.iter().enumerate() {
            let lag_max = self.core.settings.raft.lag_entries_max;
            tasks.push(probe(shard.clone(), Arc::clone(&self.heard), index, lag_max, Arc::clone(&self.news)).boxed());
            tasks.push(learn_removal(self.core.identity.node_id, shard.clone(), Arc::clone(&self.heard), index).boxed());
        }
        tasks.push(self.run().boxed());
        tasks
    }
}

/// Asks for a shard's leader, again and again.
async fn probe(shard: Shard, heard: Arc<[Heard]>, index: usize, lag_max: u64, news: Arc<Notify>) {
    let (group, heard) = (&shard.group, &heard[index]);
    let (mut heartbeats, mut reached_at, mut level) = (0, None, Level::within(BEHIND_MIN + group.silent_max()));
    loop {
        let asked = Instant::now();
        let lacks = group.lag(PROBE_MAX.max(group.silent_max())).await.ok();
        let GroupStatus { committed, applied, .. } = group.status();
        // Its log counts, not its tables: a slow flush may hold up all nodes together.
        let is_level = level
            .look(committed.max(applied).unwrap_or(0), lacks.map(|lacks| Mark { index: applied.unwrap_or(0) + lacks, asked }));
        if std::mem::replace(&mut heartbeats, group.heartbeats_heard()) != heartbeats || group.is_leader() {
            reached_at = Some(Instant::now());
        }
        let is_reached = reached_at.is_some_and(|at| at.elapsed() < UNREACHED_MIN + group.silent_max());
        let probed = Probed { lacks, is_reached, is_level };
        if heard.probed.send_replace(probed) != probed {
            news.notify_one();
        }
        let is_well = lacks.is_some_and(|lacks| lacks <= lag_max) && is_reached && is_level;
        tokio::time::sleep(if is_well { PROBE_INTERVAL } else { PROBE_INTERVAL_NOT_READY }).await;
    }
}

/// Finds out why nothing is heard of a shard's leader, if it is because this node was removed: nobody tells it that by himself.
async fn learn_removal(own: NodeId, shard: Shard, heard: Arc<[Heard]>, index: usize) {
    loop {
        tokio::time::sleep(REMOVAL_INTERVAL).await;
        let is_silent = heard[index].probed().lacks.is_none();
        // Its addition broke off before this shard, and cannot go on.
        let never_comes = !shard.group.has_known(own) && heard.iter().any(Heard::is_removed);
        if never_comes || shard.group.was_removed() || is_silent && shard.group.ask_whether_removed().await {
            break;
        }
    }
    heard[index].removed.store(true, Ordering::Relaxed);
    // Members change shard by shard: until the last one this node votes, and its files are needed.
    if heard.iter().all(Heard::is_removed) {
        tracing::warn!("this node was removed from the cluster: it can be stopped, and its files deleted");
    }
}

/// Tells what breaks a shard, or the log below it, and keeps in mind what must not be started with again. To be called before the shard
/// answers its peers: the leader that finds out what is lost here may be gone by the time the other shards are open. All shards of a node
/// share `condemned`.
pub(crate) fn hear_failure(opening: &Opening<'_>, log: &Log, group: &Group, condemned: Arc<OnceCell<()>>) {
    let (log, mut shard) = (log.failed(), group.failed());
    let fatal = async move { shard.wait_for(Option::is_some).await.ok()?.clone() };
    let (fs, dir, failed) = (Arc::clone(&opening.parts.fs), opening.dir.to_owned(), opening.begun.failed.clone());
    let stop = opening.begun.stop.clone();
    opening.begun.track(async move {
        let failure = tokio::select! {
            biased;
            error = log => Failed::Log(error),
            Some(fatal) = fatal => Failed::Shard(fatal),
            () = stop.cancelled() => return,
        };
        if let Failed::Shard(fatal) = &failure
            && fatal.is_lasting
        {
            quarantine::condemn(&condemned, &*fs, &dir, &fatal.reason).await;
        }
        failure.tell(&failed);
    });
}

/// What was seen of a shard.
#[derive(Clone, Default)]
struct Seen {
    /// The newest one; none before the first look.
    position: Option<Position>,
    /// And its term: one that has lost its lead and wins again is a change too.
    leader: Option<(NodeId, u64)>,
    hung_since: Option<Instant>,
    /// Of whom this node said how far they are behind.
    followers: BTreeSet<NodeId>,
}

impl Monitor {
    async fn run(self) {
        // Apart, as what is measured of the tables waits for their disk: whoever asks meanwhile must not hear what was true before.
        tokio::join!(self.keep_looking(), self.keep_up());
    }

    async fn keep_looking(&self) {
        let metrics: Vec<_> = self.core.shards.iter().map(|shard| self.core.metrics.shard(shard.id)).collect();
        let mut seen = vec![Seen::default(); self.core.shards.len()];
        loop {
            self.look(&metrics, &mut seen);
            tokio::select! {
                biased;
                () = self.core.draining.cancelled(), if !self.is_draining_seen() => {}
                () = self.news.notified() => {}
                () = tokio::time::sleep(LOOK_INTERVAL) => {}
            }
        }
    }

    async fn keep_up(&self) {
        let mut damages = 0;
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            self.upkeep(&mut damages).await;
        }
    }

    fn is_draining_seen(&self) -> bool {
        self.readiness.borrow().contains(&NotReady::Stopping)
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
    fn look(&self, metrics: &[ShardMetrics], seen: &mut [Seen]) {
        let mut reasons = Vec::new();
        if self.failed.borrow().is_some() {
            reasons.push(NotReady::Failed);
        }
        if self.core.draining.is_cancelled() {
            reasons.push(NotReady::Stopping);
        }
        let statuses = self.core.statuses();
        reasons.extend(self.not_serving(&statuses));
        reasons.extend(wrong_address(&statuses, &self.core.own));
        if seen.iter().any(|seen| seen.hung_since.is_some_and(|since| since.elapsed() >= HUNG_READY_MAX)) {
            reasons.push(NotReady::DiskHangs);
        }
        if self.core.disk.borrow().refuses_writes() {
            reasons.push(NotReady::ReadOnly);
        }
        for (index, seen) in seen.iter_mut().enumerate() {
            self.sample(&self.core.shards[index], &statuses[index], self.heard[index].probed(), &metrics[index], seen);
        }
        self.core.metrics.in_flight_commands.set(self.core.admission.commands() as f64);
        self.core.metrics.in_flight_bytes.set(self.core.admission.bytes() as f64);
        self.readiness.send_if_modified(|known| {
            let changed = *known != reasons;
            if changed {
                tracing::info!(reasons = ?reasons.iter().map(ToString::to_string).collect::<Vec<_>>(), "readiness has changed");
                *known = reasons;
            }
            changed
        });
    }

    /// What keeps the node's shards from being served here.
    fn not_serving(&self, statuses: &[GroupStatus]) -> Vec<NotReady> {
        if self.heard.iter().all(Heard::is_removed) {
            return vec![NotReady::Removed];
        }
        let is_member = |status: &GroupStatus| status.members.get(self.core.identity.node_id).is_some();
        let shards = || statuses.iter().zip(self.heard.iter());
        if shards().any(|(status, heard)| !heard.is_removed() && !is_member(status)) {
            return vec![NotReady::WaitingForCluster];
        }
        let lag_max = self.core.settings.raft.lag_entries_max;
        let reason = |((status, heard), shard): ((&GroupStatus, &Heard), &Shard)| {
            if heard.is_removed() {
                Some(NotReady::Leaving(shard.id))
            } else if shard.group.replicas_that_differ().contains(&self.core.identity.node_id) {
                Some(NotReady::ReplicasDiffer(shard.id))
            } else {
                heard.probed().not_ready(status, lag_max)
            }
        };
        shards().zip(&self.core.shards).filter_map(reason).collect()
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
    fn sample(&self, shard: &Shard, status: &GroupStatus, probed: Probed, metrics: &ShardMetrics, seen: &mut Seen) {
        metrics.term.set(status.term as f64);
        // One that is cut off hears of no successor, and takes itself for the leader all the while.
        let leads = shard.group.is_leader();
        metrics.is_leader.set(if leads && probed.lacks.is_some() { 1.0 } else { 0.0 });
        metrics.committed.set(status.committed.unwrap_or(0) as f64);
        metrics.applied.set(status.applied.unwrap_or(0) as f64);
        // Positions are dense. What was there at the start, or comes with a checkpoint, would look like a burst of writes.
        let newest = shard.newest_position();
        if let Some(before) = seen.position.replace(newest).filter(|_| leads) {
            metrics.append_events.inc_by(newest.0.saturating_sub(before.0));
        }
        seen.hung_since = shard.group.is_disk_hung().then(|| seen.hung_since.unwrap_or_else(Instant::now));
        let leader = status.leader.as_ref().map(|leader| (leader.node_id, status.term));
        if leader.is_some() && leader != seen.leader {
            metrics.leader_changes.inc();
            seen.leader = leader;
        }
        for (node, follower) in &status.replication {
            self.core.metrics.replication_lag(shard.id, node.0, follower.lag_entries);
        }
        // Of whom this node says nothing any more, as another one leads or it was removed, it must not go on saying what was.
        for gone in seen.followers.iter().filter(|node| !status.replication.contains_key(node)) {
            self.core.metrics.replication_lag(shard.id, gone.0, 0);
        }
        seen.followers = status.replication.keys().copied().collect();
    }

    async fn upkeep(&self, damages_counted: &mut u64) {
        let (mut damages, mut journals_to_reclaim) = (0, 0);
        for (shard, heard) in self.core.shards.iter().zip(self.heard.iter()) {
            // Without a quorum nobody could make its tables good, and what can still be read of them may be all there is.
            if heard.probed().lacks.is_some() {
                shard.tables().look_after_merges().await;
            }
            let statistics = shard.tables().statistics().await;
            shard.group.note_tables_bytes(statistics.disk_bytes);
            damages += statistics.damages + shard.group.replicas_that_differ().len() as u64;
            journals_to_reclaim += statistics.journals_to_reclaim;
        }
        self.core.metrics.journals_to_reclaim.set(journals_to_reclaim as f64);
        // On top of what was found when the engine was opened.
        self.core.metrics.corruption.inc_by(damages - *damages_counted);
        *damages_counted = damages;
    }
}

/// The first address that is another one than the members know. Nobody looks for the only voter: its successor is sent what it needs.
fn wrong_address(statuses: &[GroupStatus], own: &NodeInfo) -> Option<NotReady> {
    let has_others = |members: &&GroupMembers| members.voters.iter().any(|voter| voter.node_id != own.node_id);
    let known = statuses.iter().map(|status| &status.members).filter(has_others).find_map(|members| members.get(own.node_id))?;
    let addresses = [(&own.client_address, &known.client_address), (&own.peer_address, &known.peer_address)];
    let (set, known) = addresses.into_iter().find(|(set, known)| set != known)?;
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
    fn a_replica_that_lacks_much_is_lagging_and_one_that_hears_of_no_leader_says_that() {
        const MAX: u64 = 100;
        let not_ready =
            |status: &GroupStatus, lacks| Probed { lacks: Some(lacks), is_reached: true, is_level: true }.not_ready(status, MAX);
        assert_eq!(not_ready(&follower(10, 10), 0), None);
        assert_eq!(not_ready(&follower(10, 10), MAX), None);
        // It has applied all that it has, but the leader has much more.
        let much = MAX + 1;
        assert_eq!(not_ready(&follower(10, 10), much), Some(NotReady::Lagging(ShardId(1), much)));
        assert_eq!(not_ready(&follower(10 + much, 10), 0), Some(NotReady::Lagging(ShardId(1), much)));
        assert_eq!(Probed::default().not_ready(&follower(10, 10), MAX), Some(NotReady::NoLeader(ShardId(1))));
        assert_eq!(not_ready(&GroupStatus { leader: None, ..follower(10, 10) }, 0), Some(NotReady::NoLeader(ShardId(1))));
    }
}
