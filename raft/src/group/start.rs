//! Opens a shard's group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use cairn_machine::NodeId;
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal as RaftFatal;
use openraft::metrics::RaftServerMetrics;
use openraft::{Config, Raft, ServerState, SnapshotPolicy};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::leadership::check_quorum::QuorumWatch;
use super::leadership::early_election;
use super::{Group, Inner, RaftGroup, maintenance, read_index, watchdog};
use crate::checkpoint::fetch;
use crate::error::{Fatal, StartError};
use crate::group::pending_proposals::PendingProposals;
use crate::limits::{APPEND_ENTRIES_MAX, PROPOSALS_IN_FLIGHT_MAX, READS_WAITING_MAX};
use crate::replication::network::PeerNetworks;
use crate::replication::state::Replicating;
use crate::replication::sync_stall::OverdueSync;
use crate::runtime::Life;
use crate::runtime::time_control::TimeControl;
use crate::settings::GroupSettings;
use crate::status::{self, Leadership};
use crate::store::log_store::{LogMeter, LogStore};
use crate::store::state_machine::StateMachineAdapter;
use crate::transport::peers::{Behind, Peers};
use crate::type_config::Types;

/// Messages that wait for a shard's core.
const CORE_QUEUE_MAX: u64 = 8192;
/// What the core is told by its own tasks: bounded by what it has begun. Room is taken as it is used.
const NOTICES_MAX: u64 = 1 << 20;

/// Followers that are back, and of which the core has not heard yet.
const RETURNS_WAITING_MAX: usize = 16;

/// What a shard's group works with.
pub struct GroupParts {
    /// The shard's log.
    pub log: ShardLog,
    /// Its tables.
    pub tables: ShardStore,
    /// The way to the other nodes.
    pub peers: Arc<Peers>,
    /// The node's time; none: the runtime's.
    pub pace: Option<Arc<dyn TimeControl>>,
    /// Where randomness comes from, differently for each shard of each node: nodes that draw alike campaign together for ever.
    pub seed: [u8; 32],
}

impl Group {
    /// Opens a shard: first makes good tables that were lost, by a checkpoint from a peer, then starts the core. The shard neither
    /// votes nor answers before this returns and the group is put into [`crate::Groups`].
    ///
    /// # Errors
    /// See [`StartError`].
    // Boxed, so that openraft's core is compiled here, and not in each crate that awaits this.
    #[inline(never)]
    pub fn start(settings: GroupSettings, parts: GroupParts) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(settings, parts))
    }

    async fn open(settings: GroupSettings, parts: GroupParts) -> Result<Self, StartError> {
        let GroupParts { log, tables, peers, pace, seed } = parts;
        let life = Life::new(pace, seed);
        let shard = settings.shard;
        let broken = |reason: String| StartError::Broken { shard, reason };
        let config = config(&settings)?;
        fetch::make_good(&settings, &log, &tables, &peers).await?;
        let meter = Arc::new(LogMeter::of(&log, settings.upkeep_bytes));
        let replicating = Arc::new(Replicating::new(&settings, log.clone(), tables.clone(), meter.clone()));
        let (returned, returns) = mpsc::channel(RETURNS_WAITING_MAX);
        let networks =
            PeerNetworks { peers: peers.clone(), shard, shards: settings.shards, replicating: replicating.clone(), returned };
        let store = LogStore::new(log.clone(), tables.clone(), meter.clone(), replicating.trailing.clone());
        let state_machine =
            StateMachineAdapter::new(tables.clone(), store.clone()).map_err(|error| broken(format!("members: {error}")))?;
        let shared = state_machine.shared();
        let log_reads = store.reads();
        let id = peers.identity().node_id.0;
        let raft = life.scope(Raft::new(id, Arc::new(config), networks, store, state_machine)).await;
        let raft: RaftGroup = raft.map_err(|error| broken(error.to_string()))?;
        replicating.closing.listen_to(raft.server_metrics());
        // It answers once it has told its state: before that it looks like one that never voted and knows no members.
        life.scope(raft.with_raft_state(|_| ())).await.map_err(|_| broken(core_failure(&raft)))?;
        let tables_bytes = tables.opened_bytes();
        let (reads, reading) = mpsc::channel(READS_WAITING_MAX);
        let (settling_reads, settling) = mpsc::channel(READS_WAITING_MAX);
        let (leadership_sender, leadership) = watch::channel(leadership(&raft.server_metrics().borrow_watched()));
        let (failed_sender, failed) = watch::channel(None);
        let inner = Arc::new(Inner {
            overdue_sync: OverdueSync::new(settings.timing.heartbeat / 2),
            settings,
            raft,
            log,
            log_reads,
            tables,
            peers,
            shared,
            meter,
            tables_bytes: AtomicU64::new(tables_bytes),
            is_room_short: AtomicBool::new(false),
            is_disk_hung: AtomicBool::new(false),
            purge_told_next: 0.into(),
            replicating,
            heartbeats_heard: 0.into(),
            room: Arc::new(Semaphore::new(PROPOSALS_IN_FLIGHT_MAX)),
            intakes: PendingProposals::default(),
            reads,
            settling_reads,
            leadership,
            turn: watch::Sender::default(),
            failed,
            outdated: watch::Sender::new(None),
            life,
            stop: CancellationToken::new(),
        });
        let life = &inner.life;
        life.spawn(read_index::serve(Arc::downgrade(&inner), Behind::Acknowledged, reading));
        life.spawn(read_index::serve(Arc::downgrade(&inner), Behind::TakenIn, settling));
        life.spawn(maintenance::run(Arc::downgrade(&inner)));
        life.spawn(follow(inner.raft.clone(), inner.stop.clone(), leadership_sender));
        life.spawn(end_backoffs(inner.raft.clone(), inner.stop.clone(), returns));
        life.spawn(tell_voters(inner.leadership.clone(), inner.replicating.clone()));
        life.spawn(early_election::take_turns(
            inner.raft.clone(),
            inner.peers.clone(),
            inner.settings.clone(),
            inner.turn.subscribe(),
        ));
        let (raft, peers, timing) = (inner.raft.clone(), inner.peers.clone(), inner.settings.timing);
        let (leadership, replicating, meter) = (inner.leadership.clone(), inner.replicating.clone(), inner.meter.clone());
        life.spawn(QuorumWatch { shard, raft, peers, timing, leadership, replicating, meter }.run(inner.stop.clone()));
        life.spawn(watch_for_failure(Arc::downgrade(&inner), failed_sender));
        Ok(Self { inner })
    }
}

fn config(settings: &GroupSettings) -> Result<Config, StartError> {
    let timing = settings.timing;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: format!("shard-{}", settings.shard),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        max_payload_entries: APPEND_ENTRIES_MAX,
        // Checkpoints and purges are told by `upkeep`, which knows what is flushed and who needs the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(CORE_QUEUE_MAX),
        notification_channel_size: Some(NOTICES_MAX),
        enable_pre_vote: Some(true),
        // What is applied is younger than what is committed after a restart: only an election makes a leader sure of it.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map_err(|error| StartError::Settings { shard: settings.shard, reason: error.to_string() })
}

fn leadership(metrics: &RaftServerMetrics<Types>) -> Leadership {
    let members = &metrics.membership_config;
    Leadership {
        term: metrics.vote.leader_id.term,
        leader: metrics.current_leader.and_then(|id| members.get_node(&id).cloned()),
        // Whoever was removed keeps the last vote, which was for itself.
        is_leader: metrics.state == ServerState::Leader,
        members: status::members(members, &metrics.committed_membership_config),
    }
}

/// Has entries sent at once to followers that are back: a write may be waiting for one of them.
async fn end_backoffs(raft: RaftGroup, stop: CancellationToken, mut returns: mpsc::Receiver<NodeId>) {
    while let Some(Some(NodeId(follower))) = stop.run_until_cancelled(returns.recv()).await {
        if raft.trigger().reset_backoff([follower]).await.is_err() {
            return;
        }
    }
}

/// Tells the heartbeats who votes, until the core ends.
async fn tell_voters(mut leadership: watch::Receiver<Leadership>, replicating: Arc<Replicating>) {
    loop {
        let members = leadership.borrow_and_update().members.clone();
        let voters = members.voters.iter().map(|voter| voter.node_id).filter(|_| !members.changing);
        replicating.trailing_beats.begin_anew(voters.collect());
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Tells who leads until the core ends.
async fn follow(raft: RaftGroup, stop: CancellationToken, sender: watch::Sender<Leadership>) {
    let (mut metrics, mut told_before) = (raft.server_metrics(), None);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            changed = metrics.changed() => if changed.is_err() { break },
        }
        // On a follower the metrics change with each append: they say when it has last heard of its leader.
        let told = RaftServerMetrics { last_leader_contact: None, ..metrics.borrow_and_update().clone() };
        if told_before.as_ref() == Some(&told) {
            continue;
        }
        let now = leadership(told_before.insert(told));
        sender.send_if_modified(|told| {
            let changed = *told != now;
            *told = now;
            changed
        });
    }
    sender.send_modify(|told| {
        told.leader = None;
        told.is_leader = false;
    });
}

/// Tells when the core, a task beside it or the tables have stopped although nobody stopped them: openraft leaves a dead core in a living process.
/// A core that is silent for a minute beside a disk that works has stopped too.
async fn watch_for_failure(group: std::sync::Weak<Inner>, sender: watch::Sender<Option<Fatal>>) {
    let Some(inner) = group.upgrade() else { return };
    let (stop, shard, raft) = (inner.stop.clone(), inner.settings.shard, inner.raft.clone());
    let mut leadership = inner.leadership.clone();
    let mut tables = inner.tables.failed();
    let (replicating, mut outdated) = (Arc::clone(&inner.replicating), inner.outdated.subscribe());
    let pulse_stopped = watchdog::stopped(raft.clone(), inner.log.clone(), inner.log_reads.clone(), inner.tables.clone());
    let life = inner.life.clone();
    drop(inner);
    let mut is_lasting = false;
    let reason = tokio::select! {
        biased;
        () = stop.cancelled() => return,
        failed = tables.wait_for(Option::is_some) => match failed {
            Ok(error) => error.as_ref().map_or_else(|| "tables failed".to_owned(), ToString::to_string),
            Err(_) => return,
        },
        lost = replicating.lost.wait() => {
            is_lasting = true;
            lost.clone()
        }
        Ok(outdated) = outdated.wait_for(Option::is_some) => outdated.clone().unwrap_or_default(),
        () = async { while leadership.changed().await.is_ok() {} } => core_failure(&raft),
        () = life.panicked() => "one of its tasks panicked".to_owned(),
        reason = pulse_stopped => reason,
    };
    if stop.is_cancelled() {
        return;
    }
    tracing::error!(%shard, reason, "a shard's core has stopped: the node must exit");
    sender.send_replace(Some(Fatal { shard, reason, is_lasting }));
}

fn core_failure(raft: &RaftGroup) -> String {
    match &raft.metrics().borrow_watched().running_state {
        Err(RaftFatal::StorageError(error)) => error.to_string(),
        Err(RaftFatal::Panicked) | Ok(()) => "the core panicked".to_owned(),
        Err(RaftFatal::Stopped) => "the core stopped, or what applies its entries".to_owned(),
    }
}

const _: fn() = || {
    fn is_send<T: Send + Sync>() {}
    is_send::<Group>();
    is_send::<Types>();
};
