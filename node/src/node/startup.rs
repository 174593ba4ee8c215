//! Node startup: opens the WAL, the engine, and each shard's state store and Raft group.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_machine::{Batch, PersistenceId, Reply, ShardId};
use cairn_raft::{
    Group, GroupComponents, GroupSettings, Groups, Identity, NodeDescriptor, NodeInfo, PeerConnector, PeerService, Peers, Timing,
};
use cairn_storage::log::{Log, LogSettings, ShardLog};
use cairn_storage::{Engine, ShardStore, StoreSettings};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::sync::{OnceCell, Semaphore};
use tracing::Instrument;

use super::recovery_progress::Recovery;
use crate::backup;
use crate::core::components::{Components, WrapBackupReplica};
use crate::core::{CoreSlot, Shard};
use crate::data_dir::owner::{self, Marks};
use crate::data_dir::{cluster_name, founders, log_dir, peer_hints, quarantine};
use crate::error::{Failed, StartError, rpc_error};
use crate::limits::disk_space::LocalDisk;
use crate::maintenance::purge::Purges;
use crate::membership::discovery::service::MemberService;
use crate::network::{Acceptor, keep_serving};
use crate::runtime::clock::ClusterClock;
use crate::runtime::resources::Resources;
use crate::service::forwarding;
use crate::settings::{Addresses, Settings};
use crate::telemetry::fsync::SyncMeter;
use crate::telemetry::metrics::Metrics;
use crate::write::forwarding::Relay;
use crate::write::proposer::{Proposer, ProposerSettings, Target};

/// Slack in the number of old WAL segments that a shard may pin. The limit is this plus twice the segments that all shards retain
/// for followers. Releasing copies the entries of idle shards forward; the factor of two ensures that at least as much new data
/// is written before the next copy.
const PINNED_SEGMENTS_SPARE: u32 = 4;
/// Interval between checks for pinned segments.
const PINS_INTERVAL: Duration = Duration::from_secs(2);

/// Inputs for opening a node.
pub(crate) struct Opening<'a> {
    pub settings: &'a Settings,
    pub components: &'a Components,
    pub dir: &'a Path,
    pub identity: Identity,
    pub peers: Arc<Peers>,
    pub clock: &'a Arc<ClusterClock>,
    pub metrics: Metrics,
    pub resources: &'a Resources,
    pub addresses: &'a Addresses,
    pub recovery: &'a Recovery,
    pub disk: &'a LocalDisk,
    pub core: &'a CoreSlot,
    pub purges: &'a Arc<Purges>,
    pub connector: &'a Arc<dyn PeerConnector>,
}

/// Opens the node's storage and shards, seeded from `random`. The peer port is served early, because a node that lost its state
/// store may depend on peers that are starting at the same time.
pub(crate) async fn open(opening: Opening<'_>, peer_port: Acceptor, mut random: StdRng) -> Result<Arc<Groups>, StartError> {
    let Opening { settings, components, resources, .. } = opening;
    let log_settings = LogSettings {
        segment_bytes: settings.storage.segment_bytes,
        cache_bytes_max: settings.storage.log_cache_bytes_max,
        shards_max: settings.cluster.shard_count(),
        salt: random.next_u64(),
        observer: Arc::new(SyncMeter::new(opening.metrics.clone(), Duration::from_millis(settings.raft.election_timeout_ms_min))),
        read_fs: Some(Arc::clone(&components.fs)),
        dir_lock: resources.lock.get().cloned(),
        ..LogSettings::default()
    };
    let log_opening = Log::open(Arc::clone(&components.log_fs), log_dir(opening.dir), log_settings).in_current_span();
    let (log, writer, report) = components.log_runner.open(Box::pin(log_opening)).map_err(StartError::LogThread)?.await?;
    tracing::info!(?report, "opened the WAL");
    resources.log.get_or_init(|| log.clone());
    components.log_runner.run(writer).map_err(StartError::LogThread)?;
    let engine = components.open_engine(settings, opening.dir).await?;
    opening.metrics.corruption.inc_by(engine.corruptions());

    let shards: Vec<ShardId> = (0..settings.cluster.shard_count()).map(ShardId).collect();
    let logs: Vec<ShardLog> = shards.iter().map(|shard| log.shard(*shard)).collect();
    let founders = write_founders(&opening, &logs).await?;
    // From a sequence of its own, so that it does not change what the rest of the node draws.
    let process_id = StdRng::from_seed(components.seed.map(u8::reverse_bits)).next_u64();
    let groups = Groups::new(card(&opening), process_id, &logs);
    let groups = Arc::clone(resources.groups.get_or_init(|| Arc::new(groups)));
    opening.disk.poll(&groups).await;
    serve_peers(peer_port, &groups, &founders, &opening);
    release_log_pins(settings, &log, &groups, resources);

    // Each of these keeps a core busy, however many shards there are.
    let [flush, position, backfill] = [1, 2, 1].map(|permits| Arc::new(Semaphore::new(permits)));
    let permits = StorePermits { flush, position, backfill };
    let known_peers = peer_hints::read(&*components.fs, opening.dir).await;
    let quarantined = Arc::default();
    // Concurrently, so that a shard waiting for a checkpoint does not block the others.
    let opened = shards.iter().zip(logs).map(|(shard, shard_log)| {
        let engine = Arc::clone(&engine);
        let seeds = ShardSeeds { hash: random.next_u64(), raft: random.random() };
        let group_settings = group_settings(settings, *shard, &known_peers);
        let opened = open_shard(&opening, group_settings, shard_log, engine, permits.clone(), seeds);
        async {
            let group = opened.await?;
            watch_for_failure(&opening, &log, &group, Arc::clone(&quarantined));
            groups.insert(group);
            Ok::<_, StartError>(())
        }
    });
    let (opened, mut failed) = (opened.collect::<FuturesUnordered<_>>(), resources.failed.subscribe());
    tokio::select! {
        biased;
        opened = opened.try_collect::<()>() => opened?,
        // Fetching a state store can take hours.
        error = log.failed() => return Err(StartError::Failed(Failed::Log(error))),
        Ok(Some(failed)) = failed.wait_for(Option::is_some).map_ok(|failed| failed.clone()) => {
            return Err(StartError::Failed(failed));
        }
        never = cairn_raft::transfer_leadership_while_not_serving(&groups, Duration::from_millis(settings.raft.heartbeat_interval_ms)) => match never {},
        never = opening.disk.poll_loop(&groups) => match never {},
    };
    mark_directory(&opening, uuid::Builder::from_random_bytes(random.random()).into_uuid()).await?;
    Ok(groups)
}

/// Starts the empty logs of an initial member. Returns the initial members, if the directory lists them.
async fn write_founders(opening: &Opening<'_>, logs: &[ShardLog]) -> Result<Vec<NodeInfo>, StartError> {
    let (fs, dir, own) = (&*opening.components.fs, opening.dir, opening.identity);
    let listed = founders::read(fs, dir, own).await.map_err(StartError::of_dir(dir))?;
    let mut members = listed.clone();
    // In directories without the list, the lowest initial member initialized one shard after another, and may not have finished.
    let lowest = opening.settings.cluster.founders.iter().map(|founder| founder.node_id).min();
    if let Some(lowest) = lowest.filter(|_| listed.is_empty() && !logs.iter().all(cairn_raft::is_initialized)) {
        match logs.iter().find(|log| cairn_raft::is_initialized(log)) {
            Some(first) if lowest == own.node_id.0 => members = cairn_raft::read_initial_members(first).await?,
            None if !Marks::read(fs, dir).await?.exist() => return Err(StartError::UnfinishedBootstrap),
            _ => {}
        }
    }
    // A bootstrap without the list was begun by an earlier release.
    let version = opening.components.initial_version.min(opening.components.state_machine.version());
    for log in logs {
        cairn_raft::write_initial_members(log, &members, if listed.is_empty() { 1 } else { version }).await?;
    }
    Ok(listed)
}

/// Marks what names no owner yet: a directory of an earlier release, or a state store that was lost and rebuilt.
async fn mark_directory(opening: &Opening<'_>, wal_id: uuid::Uuid) -> Result<(), StartError> {
    let (fs, dir) = (&*opening.components.fs, opening.dir);
    let marks = Marks::read(fs, dir).await?;
    let marked = async {
        marks.complete(opening.identity, wal_id).await?;
        cluster_name::write(fs, dir, &opening.settings.discovery).await
    };
    // The node has to start on a full disk too.
    if let Err(error) = marked.await {
        tracing::warn!(%error, "cannot mark the data directory as this node's; the next start tries again");
    }
    Ok(())
}

/// Starts WAL segment GC. It starts first, because open shards accept entries while others are still opening.
fn release_log_pins(settings: &Settings, log: &Log, groups: &Arc<Groups>, resources: &Resources) {
    resources.spawn(cairn_raft::release_log_pins(log.clone(), Arc::clone(groups), segments_max(settings), PINS_INTERVAL).boxed());
}

/// How many WAL segments a shard may pin. See [`PINNED_SEGMENTS_SPARE`].
fn segments_max(settings: &Settings) -> u32 {
    let bytes_kept = settings.raft.log_keep_bytes.saturating_mul(settings.cluster.shard_count().into());
    let kept = u32::try_from(bytes_kept.div_ceil(settings.storage.segment_bytes.into())).unwrap_or(u32::MAX);
    kept.saturating_mul(2).saturating_add(PINNED_SEGMENTS_SPARE)
}

/// Reports a fatal error of a shard or the WAL, and quarantines the data directory if the error is permanent. Call this before
/// the shard responds to peers: the leader that detects lost entries may be gone by the time the other shards are open. All
/// shards of a node share `quarantined`.
fn watch_for_failure(opening: &Opening<'_>, log: &Log, group: &Group, quarantined: Arc<OnceCell<()>>) {
    let (log, mut shard) = (log.failed(), group.failed());
    let fatal = async move { shard.wait_for(Option::is_some).await.ok()?.clone() };
    let (fs, dir, failed) = (Arc::clone(&opening.components.fs), opening.dir.to_owned(), opening.resources.failed.clone());
    let stop = opening.resources.stop.clone();
    opening.resources.track(async move {
        let failure = tokio::select! {
            biased;
            error = log => Failed::Log(error),
            Some(fatal) = fatal => Failed::Shard(fatal),
            () = stop.cancelled() => return,
        };
        if let Failed::Shard(fatal) = &failure
            && fatal.is_permanent
        {
            quarantine::write_marker(&quarantined, &*fs, &dir, &fatal.reason).await;
        }
        failure.report(&failed);
    });
}

/// Concurrency limits shared by the state stores of all shards.
#[derive(Clone)]
struct StorePermits {
    flush: Arc<Semaphore>,
    position: Arc<Semaphore>,
    backfill: Arc<Semaphore>,
}

/// A shard's random seeds, drawn from the node's RNG.
struct ShardSeeds {
    hash: u64,
    raft: [u8; 32],
}

async fn open_shard(
    opening: &Opening<'_>,
    group_settings: GroupSettings,
    log: ShardLog,
    engine: Arc<dyn Engine>,
    permits: StorePermits,
    seeds: ShardSeeds,
) -> Result<Group, StartError> {
    let Opening { settings, components, .. } = opening;
    let shard = group_settings.shard;
    let defaults = StoreSettings::default();
    let store_settings = StoreSettings {
        memtable_bytes_max: settings.store_memory().memtable_bytes,
        cached_heads_max: settings.store_memory().heads_max,
        // The chunks that a reader by position has begun are all from one flush, so this size reads each only once.
        chunk_cache_bytes_max: settings.store_memory().memtable_bytes,
        mass_deletion_events_min: settings.storage.mass_deletion_events_min / u64::from(settings.cluster.shard_count()),
        // A checkpoint may use half of the reserve. The rest is for concurrent activity.
        install_free_bytes_min: (settings.disk.read_only_below_bytes / 2).max(defaults.install_free_bytes_min),
        // Subscriptions, plus the highest-sequence-number reads and replays that wait for a sequence number.
        subscriptions_max: settings.limits.follows_max + settings.limits.in_flight_commands_max + settings.limits.replays_max,
        is_low_on_space: opening.disk.known().nearly_full,
        flush_permits: permits.flush,
        position_permits: permits.position,
        backfill_permits: permits.backfill,
        hash_seed: seeds.hash,
        state_machine: Arc::clone(&components.state_machine),
        applied: components.applied.clone(),
        ..defaults
    };
    let store = ShardStore::open(engine, shard, Arc::clone(&components.blocking), Some(log.durable()), store_settings).await?;
    // A state store may have no owner mark yet.
    let own = opening.identity;
    if let Some(other) = cairn_raft::restore::stored_instance(&store, own.node_id).filter(|found| *found != own.instance_id) {
        return Err(owner::foreign_store(opening.dir, other, own));
    }
    if let Some(bytes) = settings.store_memory().head_cache_bytes {
        store.limit_head_cache(bytes);
    }
    opening.recovery.begin(&store, &log);
    opening.clock.note_log(&log).await;
    let (peers, time_control) = (Arc::clone(&opening.peers), components.time_control.clone());
    let group_components = GroupComponents { log, store, peers, time_control, seed: seeds.raft };
    Ok(Group::start(group_settings, group_components).await?)
}
/// A shard keeps its log for lagging followers up to this multiple of `raft.log_keep_bytes`, and at least [`BEHIND_BYTES_MIN`].
const BEHIND_KEEP_FACTOR: u64 = 8;
const BEHIND_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Log compaction checks per WAL segment that a shard fills. A purge takes two checks.
const COMPACTION_CHECKS_PER_SEGMENT: u64 = 4;

fn group_settings(settings: &Settings, shard: ShardId, known_peers: &BTreeSet<String>) -> GroupSettings {
    let own = settings.peer_address();
    let mut recovery_peers = known_peers.clone();
    recovery_peers.extend(settings.cluster.founders.iter().map(|founder| founder.peer_address.clone()));
    recovery_peers.extend(settings.addresses.overrides.iter().cloned());
    recovery_peers.extend(settings.discovery.peer_addresses());
    recovery_peers.remove(own);
    GroupSettings {
        shards: settings.cluster.shard_count(),
        timing: Timing {
            heartbeat: Duration::from_millis(settings.raft.heartbeat_interval_ms),
            election_min: Duration::from_millis(settings.raft.election_timeout_ms_min),
            election_max: Duration::from_millis(settings.raft.election_timeout_ms_max),
        },
        coalescing_delay_max: Duration::from_millis(settings.raft.trailing_ms_max.min(settings.raft.heartbeat_interval_ms)),
        log_keep_entries: settings.raft.log_keep_entries,
        log_keep_bytes: settings.raft.log_keep_bytes,
        log_behind_bytes_max: settings.raft.log_keep_bytes.saturating_mul(BEHIND_KEEP_FACTOR).max(BEHIND_BYTES_MIN),
        log_entries_max: settings.raft.log_entries_max,
        maintenance_bytes: u64::from(settings.storage.segment_bytes) / COMPACTION_CHECKS_PER_SEGMENT,
        recovery_peers: recovery_peers.into_iter().collect(),
        ..GroupSettings::new(shard)
    }
}

/// The node's description of itself for peers.
fn card(opening: &Opening<'_>) -> NodeDescriptor {
    let settings = opening.settings;
    NodeDescriptor {
        state_machine_version: opening.components.state_machine.version(),
        cluster_id: opening.identity.cluster_id,
        node: NodeInfo {
            node_id: opening.identity.node_id,
            peer_address: advertised(settings.peer_address(), &settings.listen.peer, &opening.addresses.peer),
            client_address: advertised(settings.client_address(), &settings.listen.client, &opening.addresses.client),
            instance_id: opening.identity.instance_id,
        },
        shards: settings.cluster.shard_count(),
    }
}

/// Advertises the address as configured, because the socket reports a resolved IP and the membership stores the address.
/// Only port 0 is replaced with the bound address.
fn advertised(set: &str, listen: &str, real: &str) -> String {
    if set == listen && set.ends_with(":0") { real.to_owned() } else { set.to_owned() }
}

fn serve_peers(port: Acceptor, groups: &Arc<Groups>, founders: &[NodeInfo], opening: &Opening<'_>) {
    let (core, resources) = (opening.core, opening.resources);
    let service = PeerService::new(Arc::clone(groups), Some(opening.clock.clone()));
    let forwarding = forwarding::routes(service.clone(), Arc::clone(core), Arc::clone(opening.purges));
    let routes = backup::peers::add_to(forwarding, service.clone(), Arc::clone(core));
    let (name, connector) = (&opening.settings.discovery.cluster_name, Arc::clone(opening.connector));
    let routes = MemberService::new(name, groups.descriptor(), founders, connector, Arc::clone(core)).add_to(routes);
    let serving = service.serve(routes, port.into_stream(), resources.stop.clone().cancelled_owned());
    resources.track(keep_serving("peer", serving, resources.stop.clone(), resources.failed.clone()));
}

/// Starts a proposer and a relay for each shard. Returns the shards in id order.
pub(crate) fn shards(
    groups: &Groups,
    settings: &Settings,
    clock: &Arc<ClusterClock>,
    metrics: &Metrics,
    resources: &Resources,
    relay: impl Fn(Group) -> Arc<dyn Relay>,
    backup: &WrapBackupReplica,
) -> Vec<Shard> {
    let proposer_settings =
        ProposerSettings { in_flight_max: settings.limits.proposals_in_flight_max, deadline: settings.request_deadline() };
    let shards: Vec<_> = groups
        .all()
        .into_iter()
        .map(|group| {
            let target = Arc::new(GroupTarget(group.clone()));
            let metrics = metrics.shard(group.shard());
            let (proposer, task) =
                Proposer::start(target, group.store().clone(), clock.clone(), metrics, proposer_settings, resources.stop.clone());
            resources.track(task);
            Shard { id: group.shard(), relay: relay(group.clone()), backup: backup(group.clone()), group, proposer }
        })
        .collect();
    // Shards are indexed by id.
    let are_in_order = shards.iter().enumerate().all(|(index, shard)| usize::from(shard.id.0) == index);
    assert!(are_in_order, "all shards must be open and in id order");
    shards
}

/// Adapts a Raft group for its proposer.
struct GroupTarget(Group);

impl Target for GroupTarget {
    fn propose(&self, term: u64, batch: Batch) -> BoxFuture<'static, Result<Vec<Reply>, Failure>> {
        let replies = self.0.propose_in_term(term, batch);
        async move { replies.await.map_err(rpc_error::from_propose_error) }.boxed()
    }

    fn check_term(&self, term: u64) -> Result<(), Failure> {
        if term == self.0.term() { Ok(()) } else { Err(rpc_error::not_leader(self.0.leader_elsewhere())) }
    }

    fn cached_snapshot_count(&self, persistence_id: &PersistenceId) -> Option<u32> {
        self.0.store().cached_snapshot_count(persistence_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_is_advertised_unchanged_and_port_0_is_resolved() {
        assert_eq!(advertised("db-1:7201", "db-1:7201", "10.0.0.5:7201"), "db-1:7201");
        assert_eq!(advertised("db-1:7201", "0.0.0.0:0", "0.0.0.0:40001"), "db-1:7201");
        assert_eq!(advertised("127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:40001"), "127.0.0.1:40001");
    }
}
