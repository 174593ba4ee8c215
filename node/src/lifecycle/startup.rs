//! Opens what a node keeps: the log, the engine, and shard by shard the tables and the group.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_machine::{Batch, NodeId, PersistenceId, Reply, ShardId};
use cairn_raft::{Founders, Group, GroupParts, GroupSettings, Groups, Identity, NodeCard, NodeInfo, PeerService, Peers, Timing};
use cairn_storage::blocking::BlockingExt;
use cairn_storage::log::{Log, LogSettings, ShardLog};
use cairn_storage::{Engine, ShardStore, StoreSettings};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{Rng, RngCore};
use tokio::sync::Semaphore;
use tracing::Instrument;

use crate::components::{BLOCKING_THREADS, Components};
use crate::data_dir::peer_hints;
use crate::error::{Failed, StartError};
use crate::health::disk_space::OwnDisk;
use crate::health::monitor::hear_failure;
use crate::lifecycle::recovery_progress::Recovery;
use crate::lifecycle::shutdown::Begun;
use crate::lifecycle::tasks;
use crate::network::Guard;
use crate::node::Addresses;
use crate::proposer::{Proposer, ProposerSettings, Target};
use crate::rpc_error;
use crate::server;
use crate::settings::Settings;
use crate::shards::Shard;
use crate::telemetry::fsync::SyncMeter;
use crate::telemetry::metrics::Metrics;

/// What is needed to open a node.
pub(crate) struct Opening<'a> {
    pub settings: &'a Settings,
    pub parts: &'a Components,
    pub dir: &'a Path,
    pub identity: Identity,
    pub peers: Arc<Peers>,
    pub metrics: Metrics,
    pub begun: &'a Begun,
    pub addresses: &'a Addresses,
    pub recovery: &'a Recovery,
    pub disk: &'a OwnDisk,
}

/// Opens everything, drawing what it needs from `random`. Peers are answered from early on, since a node that lost its tables may
/// need others that start with it.
pub(crate) async fn open(opening: Opening<'_>, peer_port: Guard, mut random: StdRng) -> Result<Arc<Groups>, StartError> {
    let Opening { settings, parts, begun, .. } = opening;
    let log_settings = LogSettings {
        segment_bytes: settings.storage.segment_bytes,
        cache_bytes_max: settings.storage.log_cache_bytes_max,
        shards_max: settings.cluster.shards,
        salt: random.next_u64(),
        observer: Arc::new(SyncMeter::new(opening.metrics.clone(), Duration::from_millis(settings.raft.election_timeout_ms_min))),
        read_fs: Some(Arc::clone(&parts.fs)),
        dir_lock: begun.lock.get().cloned(),
        ..LogSettings::default()
    };
    let log_opening = Log::open(Arc::clone(&parts.log_fs), log_dir(opening.dir), log_settings).in_current_span();
    let (log, writer, report) = parts.log_runner.open(Box::pin(log_opening)).map_err(StartError::LogThread)?.await?;
    tracing::info!(?report, "opened the log");
    begun.log.get_or_init(|| log.clone());
    parts.log_runner.run(writer).map_err(StartError::LogThread)?;
    let engine = open_engine(settings, parts, opening.dir).await?;
    opening.metrics.corruption.inc_by(engine.damages());

    let shards: Vec<ShardId> = (0..settings.cluster.shards).map(ShardId).collect();
    let logs: Vec<ShardLog> = shards.iter().map(|shard| log.shard(*shard)).collect();
    let groups = Arc::clone(begun.groups.get_or_init(|| Arc::new(Groups::new(card(&opening), &logs))));
    opening.disk.look(&groups).await;
    serve_peers(peer_port, &groups, begun);
    tasks::release_log_pins(settings, &log, &groups, begun);

    // A page by position from a cold disk takes seconds: one thread is left to the look-ups that writes wait for.
    let turns = Turns { flush: Arc::new(Semaphore::new(1)), position: Arc::new(Semaphore::new(BLOCKING_THREADS - 1)) };
    let known_peers = peer_hints::read(&*parts.fs, opening.dir).await;
    let condemned = Arc::default();
    // Side by side: one shard that waits for a checkpoint must not keep the others closed.
    let opened = shards.iter().zip(logs).map(|(shard, shard_log)| {
        let engine = Arc::clone(&engine);
        let seeds = ShardSeeds { hash: random.next_u64(), dice: random.random() };
        let group_settings = group_settings(settings, *shard, &known_peers);
        let opened = open_shard(&opening, group_settings, shard_log, engine, turns.clone(), seeds);
        async {
            let group = opened.await?;
            hear_failure(&opening, &log, &group, Arc::clone(&condemned));
            groups.insert(group);
            Ok::<_, StartError>(())
        }
    });
    let (opened, mut failed) = (opened.collect::<FuturesUnordered<_>>(), begun.failed.subscribe());
    tokio::select! {
        biased;
        opened = opened.try_collect::<()>() => opened?,
        // A shard may fetch its tables for hours.
        error = log.failed() => return Err(StartError::Failed(Failed::Log(error))),
        Ok(Some(failed)) = failed.wait_for(Option::is_some).map_ok(|failed| failed.clone()) => {
            return Err(StartError::Failed(failed));
        }
        never = cairn_raft::make_way(&groups, Duration::from_millis(settings.raft.heartbeat_interval_ms)) => match never {},
        never = opening.disk.keep_looking(&groups) => match never {},
    };
    Ok(groups)
}

/// Where the log is in a data directory.
pub(crate) fn log_dir(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// Where the tables are in a data directory.
pub(crate) fn tables_dir(dir: &Path) -> PathBuf {
    dir.join("tables")
}

async fn open_engine(settings: &Settings, parts: &Components, dir: &Path) -> Result<Arc<dyn Engine>, StartError> {
    let factory = Arc::clone(&parts.engine);
    let (dir, settings) = (tables_dir(dir), settings.storage.clone());
    // The thread on which an engine merges has the priority of the one that opens it.
    Ok(parts.blocking.run_in_background(move || factory.open(&dir, &settings)).await?)
}

/// What the tables of all shards take turns at.
#[derive(Clone)]
struct Turns {
    flush: Arc<Semaphore>,
    position: Arc<Semaphore>,
}

/// What one shard gets of the node's dice.
struct ShardSeeds {
    hash: u64,
    dice: [u8; 32],
}

async fn open_shard(
    opening: &Opening<'_>,
    group_settings: GroupSettings,
    log: ShardLog,
    engine: Arc<dyn Engine>,
    turns: Turns,
    seeds: ShardSeeds,
) -> Result<Group, StartError> {
    let Opening { settings, parts, .. } = opening;
    let shard = group_settings.shard;
    let defaults = StoreSettings::default();
    let tables_settings = StoreSettings {
        memtable_bytes_max: settings.storage.memtable_bytes,
        cached_heads_max: settings.storage.heads_cached_max,
        chunk_cache_bytes_max: defaults.chunk_cache_bytes_max.min(CHUNK_CACHES_BYTES / usize::from(settings.cluster.shards)),
        mass_deletion_events_min: settings.storage.mass_deletion_events_min / u64::from(settings.cluster.shards),
        // Of what is reserved a checkpoint may take half: the rest is for what goes on beside it.
        install_free_bytes_min: (settings.disk.read_only_below_bytes / 2).max(defaults.install_free_bytes_min),
        // Follows, and the reads of the highest number and the replays that wait for one.
        subscriptions_max: settings.limits.follows_max + settings.limits.in_flight_commands_max + settings.limits.replays_max,
        is_room_short: opening.disk.known().nearly_full,
        flush_turns: turns.flush,
        position_turns: turns.position,
        hash_seed: seeds.hash,
        rules: Arc::clone(&parts.rules),
        applied: parts.applied.clone(),
        ..defaults
    };
    let tables = ShardStore::open(engine, shard, Arc::clone(&parts.blocking), Some(log.durable()), tables_settings).await?;
    opening.recovery.begin(&tables, &log);
    let (peers, pace) = (Arc::clone(&opening.peers), parts.pace.clone());
    let parts = GroupParts { log, tables, peers, pace, seed: seeds.dice };
    Ok(Group::start(group_settings, parts).await?)
}

/// Memory for what readers by position come back to, in bytes: the shards share it, as they do the journals.
const CHUNK_CACHES_BYTES: usize = 32 * 1024 * 1024;
/// Followers that are behind hold a shard's log until it has this many times the bytes that it keeps otherwise, and at least these.
const BEHIND_KEEP_FACTOR: u64 = 8;
const BEHIND_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// While a shard fills one segment its log is looked over so often: a purge takes two looks.
const UPKEEPS_PER_SEGMENT: u64 = 4;

fn group_settings(settings: &Settings, shard: ShardId, known_peers: &BTreeSet<String>) -> GroupSettings {
    let own = settings.peer_address();
    let mut recovery_peers = known_peers.clone();
    recovery_peers.extend(settings.cluster.founders.iter().map(|founder| founder.peer_address.clone()));
    recovery_peers.remove(own);
    GroupSettings {
        shards: settings.cluster.shards,
        timing: Timing {
            heartbeat: Duration::from_millis(settings.raft.heartbeat_interval_ms),
            election_min: Duration::from_millis(settings.raft.election_timeout_ms_min),
            election_max: Duration::from_millis(settings.raft.election_timeout_ms_max),
        },
        trailing_max: Duration::from_millis(settings.raft.trailing_ms_max.min(settings.raft.heartbeat_interval_ms)),
        log_keep_entries: settings.raft.log_keep_entries,
        log_keep_bytes: settings.raft.log_keep_bytes,
        log_behind_bytes_max: settings.raft.log_keep_bytes.saturating_mul(BEHIND_KEEP_FACTOR).max(BEHIND_BYTES_MIN),
        log_entries_max: settings.raft.log_entries_max,
        upkeep_bytes: u64::from(settings.storage.segment_bytes) / UPKEEPS_PER_SEGMENT,
        recovery_peers: recovery_peers.into_iter().collect(),
        ..GroupSettings::new(shard)
    }
}

/// What the node says of itself.
fn card(opening: &Opening<'_>) -> NodeCard {
    let settings = opening.settings;
    let founders = settings.cluster.founders.iter();
    NodeCard {
        cluster_id: opening.identity.cluster_id,
        node: NodeInfo {
            node_id: opening.identity.node_id,
            peer_address: advertised(settings.peer_address(), &settings.listen.peer, &opening.addresses.peer),
            client_address: advertised(settings.client_address(), &settings.listen.client, &opening.addresses.client),
            birth_id: opening.identity.birth_id,
        },
        shards: settings.cluster.shards,
        founders: Founders(founders.map(|founder| (NodeId(founder.node_id), founder.peer_address.clone())).collect()),
    }
}

/// An address as it was set: sockets know the number behind a name, and the members keep what they are told for good. Only a port 0 is
/// advertised as the one that was chosen.
fn advertised(set: &str, listen: &str, real: &str) -> String {
    if set == listen && set.ends_with(":0") { real.to_owned() } else { set.to_owned() }
}

fn serve_peers(port: Guard, groups: &Arc<Groups>, begun: &Begun) {
    let service = PeerService::new(Arc::clone(groups));
    let serving = service.serve(port.into_stream(), begun.stop.clone().cancelled_owned());
    begun.track(server::keep_serving("peer", serving, begun.stop.clone(), begun.failed.clone()));
}

/// The shards with their proposers, in order.
pub(crate) fn shards(groups: &Groups, settings: &Settings, parts: &Components, metrics: &Metrics, begun: &Begun) -> Vec<Shard> {
    let proposer_settings =
        ProposerSettings { in_flight_max: settings.limits.proposals_in_flight_max, deadline: settings.request_deadline() };
    let shards: Vec<_> = groups
        .all()
        .into_iter()
        .map(|group| {
            let target = Arc::new(GroupTarget(group.clone()));
            let metrics = metrics.shard(group.shard());
            let (proposer, task) =
                Proposer::start(target, Arc::clone(&parts.clock), metrics, proposer_settings, begun.stop.clone());
            begun.track(task);
            Shard { id: group.shard(), group, proposer }
        })
        .collect();
    // A shard is found by its number.
    let are_in_order = shards.iter().enumerate().all(|(index, shard)| usize::from(shard.id.0) == index);
    assert!(are_in_order, "all shards are open, in the order of their numbers");
    shards
}

/// A shard's group, as its proposer sees it.
struct GroupTarget(Group);

impl Target for GroupTarget {
    fn propose(&self, term: u64, batch: Batch) -> BoxFuture<'static, Result<Vec<Reply>, Failure>> {
        let replies = self.0.propose_in_term(term, batch);
        async move { replies.await.map_err(rpc_error::of_propose) }.boxed()
    }

    fn check_term(&self, term: u64) -> Result<(), Failure> {
        if term == self.0.term() { Ok(()) } else { Err(rpc_error::not_leader(self.0.leader_elsewhere())) }
    }

    fn snapshots_known(&self, persistence_id: &PersistenceId) -> Option<u32> {
        self.0.tables().snapshots_known(persistence_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_advertised_as_it_is_and_port_0_as_the_one_that_was_chosen() {
        assert_eq!(advertised("db-1:7201", "db-1:7201", "10.0.0.5:7201"), "db-1:7201");
        assert_eq!(advertised("db-1:7201", "0.0.0.0:0", "0.0.0.0:40001"), "db-1:7201");
        assert_eq!(advertised("127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:40001"), "127.0.0.1:40001");
    }
}
