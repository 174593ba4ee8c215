//! Starts a shard's Raft group and its background tasks.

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
use crate::replication::state::ReplicationState;
use crate::replication::sync_stall::SyncStall;
use crate::runtime::ShardRuntime;
use crate::runtime::time_control::TimeControl;
use crate::settings::GroupSettings;
use crate::status::{self, Leadership};
use crate::store::log_store::{LogMeter, LogStore};
use crate::store::state_machine::StateMachineAdapter;
use crate::transport::peers::{Peers, ReadKind};
use crate::type_config::Types;

/// Capacity of the Raft core's request queue.
const CORE_QUEUE_MAX: u64 = 8192;
/// Capacity of the core's internal notification queue, which is bounded by the work that the core started. Memory is allocated on
/// demand.
const NOTIFICATIONS_MAX: u64 = 1 << 20;

/// Capacity of the queue of reconnected followers that the core has not been notified of.
const RECONNECTS_QUEUED_MAX: usize = 16;

/// The components that a group is built from.
pub struct GroupComponents {
    /// The shard's log.
    pub log: ShardLog,
    /// The shard's state store.
    pub store: ShardStore,
    /// Connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The node's clock control; `None` uses the runtime's clock unchanged.
    pub time_control: Option<Arc<dyn TimeControl>>,
    /// The RNG seed. It must differ for each shard of each node: nodes with the same election timeouts would always campaign
    /// together.
    pub seed: [u8; 32],
}

impl Group {
    /// Opens a shard: fetches a lost state store from a peer if needed, then starts the Raft core. The shard neither votes nor
    /// responds until this returns and the group is registered in [`crate::Groups`].
    ///
    /// # Errors
    /// See [`StartError`].
    // Boxed, so that openraft's core is compiled here, and not in each crate that awaits this.
    #[inline(never)]
    pub fn start(settings: GroupSettings, components: GroupComponents) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(settings, components))
    }

    async fn open(settings: GroupSettings, components: GroupComponents) -> Result<Self, StartError> {
        let GroupComponents { log, store, peers, time_control, seed } = components;
        let runtime = ShardRuntime::new(time_control, seed);
        let shard = settings.shard;
        let open_failed = |reason: String| StartError::Failed { shard, reason };
        let config = config(&settings)?;
        fetch::restore_if_lost(&settings, &log, &store, &peers).await?;
        let meter = Arc::new(LogMeter::of(&log, settings.maintenance_bytes));
        let replication = Arc::new(ReplicationState::new(&settings, log.clone(), store.clone(), meter.clone()));
        let (reconnected, reconnects) = mpsc::channel(RECONNECTS_QUEUED_MAX);
        let networks =
            PeerNetworks { peers: peers.clone(), shard, shards: settings.shards, replication: replication.clone(), reconnected };
        let log_store = LogStore::new(log.clone(), store.clone(), meter.clone(), replication.append_coalescer.clone());
        let state_machine = StateMachineAdapter::new(store.clone(), log_store.clone())
            .map_err(|error| open_failed(format!("members: {error}")))?;
        let shared = state_machine.shared();
        let log_reads = log_store.reads();
        let id = peers.identity().node_id.0;
        let raft = runtime.scope(Raft::new(id, Arc::new(config), networks, log_store.clone(), state_machine)).await;
        let raft: RaftGroup = raft.map_err(|error| open_failed(error.to_string()))?;
        replication.cancellation.listen_to(raft.server_metrics());
        // The core responds only after publishing its state. Until then its metrics show no vote and no members.
        runtime.scope(raft.with_raft_state(|_| ())).await.map_err(|_| open_failed(core_failure(&raft)))?;
        let store_bytes = store.opened_bytes();
        let (reads, reading) = mpsc::channel(READS_WAITING_MAX);
        let (resolving_reads, resolving) = mpsc::channel(READS_WAITING_MAX);
        let (leadership_sender, leadership) = watch::channel(leadership(&raft.server_metrics().borrow_watched()));
        let (failed_sender, failed) = watch::channel(None);
        let inner = Arc::new(Inner {
            sync_stall: SyncStall::new(settings.timing.heartbeat / 2),
            settings,
            raft,
            log,
            log_store,
            log_reads,
            store,
            peers,
            shared,
            meter,
            store_bytes: AtomicU64::new(store_bytes),
            is_space_low: AtomicBool::new(false),
            is_disk_stalled: AtomicBool::new(false),
            purge_requested_next: 0.into(),
            backup_hold: Default::default(),
            repair_hold: Default::default(),
            repair_leases: Default::default(),
            replication,
            heartbeats_received: 0.into(),
            proposal_permits: Arc::new(Semaphore::new(PROPOSALS_IN_FLIGHT_MAX)),
            pending_proposals: PendingProposals::default(),
            version_gate: Default::default(),
            reads,
            resolving_reads,
            leadership,
            election: watch::Sender::default(),
            failed,
            outdated: watch::Sender::new(None),
            runtime,
            stop: CancellationToken::new(),
        });
        let runtime = &inner.runtime;
        runtime.spawn(read_index::serve(Arc::downgrade(&inner), ReadKind::Acknowledged, reading));
        runtime.spawn(read_index::serve(Arc::downgrade(&inner), ReadKind::Resolving, resolving));
        runtime.spawn(maintenance::run(Arc::downgrade(&inner)));
        runtime.spawn(publish_leadership(inner.raft.clone(), inner.stop.clone(), leadership_sender));
        runtime.spawn(reset_backoffs(inner.raft.clone(), inner.stop.clone(), reconnects));
        runtime.spawn(track_voters(inner.leadership.clone(), inner.replication.clone()));
        runtime.spawn(early_election::run_early_elections(
            inner.raft.clone(),
            inner.peers.clone(),
            inner.settings.clone(),
            inner.election.subscribe(),
        ));
        let (raft, peers, timing) = (inner.raft.clone(), inner.peers.clone(), inner.settings.timing);
        let (leadership, replication, meter) = (inner.leadership.clone(), inner.replication.clone(), inner.meter.clone());
        runtime.spawn(QuorumWatch { shard, raft, peers, timing, leadership, replication, meter }.run(inner.stop.clone()));
        runtime.spawn(watch_for_failure(Arc::downgrade(&inner), failed_sender));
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
        // `log_compaction` triggers checkpoints and purges, because it knows what is flushed and which followers need the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(CORE_QUEUE_MAX),
        notification_channel_size: Some(NOTIFICATIONS_MAX),
        enable_pre_vote: Some(true),
        // After a restart the applied index may lag the commit index. Only an election makes a leader sure of it.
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
        // Use the state, not the vote: a removed leader keeps its last vote, which was for itself.
        is_leader: metrics.state == ServerState::Leader,
        members: status::members(members, &metrics.committed_membership_config),
    }
}

/// Resets the replication backoff of reconnected followers, because a write may be waiting for one of them.
async fn reset_backoffs(raft: RaftGroup, stop: CancellationToken, mut reconnects: mpsc::Receiver<NodeId>) {
    while let Some(Some(NodeId(follower))) = stop.run_until_cancelled(reconnects.recv()).await {
        if raft.trigger().reset_backoff([follower]).await.is_err() {
            return;
        }
    }
}

/// Keeps the voter set of heartbeat coalescing up to date until the core stops.
async fn track_voters(mut leadership: watch::Receiver<Leadership>, replication: Arc<ReplicationState>) {
    loop {
        let members = leadership.borrow_and_update().members.clone();
        let voters = members.voters.iter().map(|voter| voter.node_id).filter(|_| !members.changing);
        replication.heartbeat_coalescer.reset(voters.collect());
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes leadership changes until the core stops.
async fn publish_leadership(raft: RaftGroup, stop: CancellationToken, sender: watch::Sender<Leadership>) {
    let (mut metrics, mut previous) = (raft.server_metrics(), None);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            changed = metrics.changed() => if changed.is_err() { break },
        }
        // Ignore the time of the last leader contact, which changes with every append on a follower.
        let current = RaftServerMetrics { last_leader_contact: None, ..metrics.borrow_and_update().clone() };
        if previous.as_ref() == Some(&current) {
            continue;
        }
        let now = leadership(previous.insert(current));
        sender.send_if_modified(|current| {
            let changed = *current != now;
            *current = now;
            changed
        });
    }
    sender.send_modify(|current| {
        current.leader = None;
        current.is_leader = false;
    });
}

/// Reports an unexpected stop of the Raft core, one of its tasks or the state store. openraft would leave a dead core in a
/// running process. A core that the [`watchdog`] finds deadlocked counts as stopped.
async fn watch_for_failure(group: std::sync::Weak<Inner>, sender: watch::Sender<Option<Fatal>>) {
    let Some(inner) = group.upgrade() else { return };
    let (stop, shard, raft) = (inner.stop.clone(), inner.settings.shard, inner.raft.clone());
    let mut leadership = inner.leadership.clone();
    let mut store = inner.store.failed();
    let (replication, mut outdated) = (Arc::clone(&inner.replication), inner.outdated.subscribe());
    let deadlocked = watchdog::stopped(raft.clone(), inner.log.clone(), inner.log_reads.clone(), inner.store.clone());
    let runtime = inner.runtime.clone();
    drop(inner);
    let mut is_permanent = false;
    let reason = tokio::select! {
        biased;
        () = stop.cancelled() => return,
        failed = store.wait_for(Option::is_some) => match failed {
            Ok(error) => error.as_ref().map_or_else(|| "the state store failed".to_owned(), ToString::to_string),
            Err(_) => return,
        },
        lost = replication.lost.wait() => {
            is_permanent = true;
            lost.clone()
        }
        Ok(outdated) = outdated.wait_for(Option::is_some) => outdated.clone().unwrap_or_default(),
        () = async { while leadership.changed().await.is_ok() {} } => core_failure(&raft),
        () = runtime.panicked() => "one of its tasks panicked".to_owned(),
        reason = deadlocked => reason,
    };
    if stop.is_cancelled() {
        return;
    }
    tracing::error!(%shard, reason, "a shard's Raft core has stopped: the node must exit");
    sender.send_replace(Some(Fatal { shard, reason, is_permanent }));
}

fn core_failure(raft: &RaftGroup) -> String {
    match &raft.metrics().borrow_watched().running_state {
        Err(RaftFatal::StorageError(error)) => error.to_string(),
        Err(RaftFatal::Panicked) | Ok(()) => "the core panicked".to_owned(),
        Err(RaftFatal::Stopped) => "the core or its apply task stopped".to_owned(),
    }
}

const _: fn() = || {
    fn is_send<T: Send + Sync>() {}
    is_send::<Group>();
    is_send::<Types>();
};
