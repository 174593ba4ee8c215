//! The settings of a machine's node.

use cairn_node::{FounderSettings, Settings};

use crate::fault::{NEARLY_FULL_BYTES, SEGMENT_BYTES};
use crate::machine::{client_address, peer_address};
use crate::plan::Plan;

/// An initial member with a founder list, or a spare that waits to be added.
pub(super) fn with_initial_members(plan: &Plan, id: u64) -> Settings {
    let mut settings = common(plan, id);
    settings.cluster.id = uuid::Uuid::from_u128(0xCA1_0000 + u128::from(plan.seed));
    settings.cluster.founders = (1..=plan.nodes)
        .map(|id| FounderSettings { node_id: id, peer_address: peer_address(id), client_address: client_address(id) })
        .collect();
    if id > plan.nodes {
        settings.cluster.founders.clear();
        settings.cluster.join = true;
    }
    settings.node.id = id;
    settings
}

/// A node that knows only the addresses of its peers.
pub(super) fn with_peers(plan: &Plan, id: u64) -> Settings {
    let mut settings = common(plan, id);
    settings.discovery.cluster_name = "simulation".to_owned();
    settings.discovery.peers = (1..=plan.nodes).map(peer_address).collect();
    settings
}

fn common(plan: &Plan, id: u64) -> Settings {
    let mut settings = Settings { insecure: true, ..Settings::default() };
    settings.auth.allow_anonymous = true;
    settings.cluster.shards = Some(plan.shards);
    settings.listen.client = client_address(id);
    settings.listen.peer = peer_address(id);
    settings.listen.http = String::new();
    settings.storage.segment_bytes = SEGMENT_BYTES;
    settings.storage.memtable_bytes = Some(plan.memtable_bytes);
    settings.storage.heads_cached_max = plan.heads_cached;
    // Replicas may differ in this setting.
    settings.storage.compressed = id.is_multiple_of(2);
    // Low enough that some deletions count as mass deletions and others do not.
    settings.storage.mass_deletion_events_min = 16;
    settings.storage.log_cache_bytes_max = plan.log_cache_bytes;
    settings.raft.log_keep_entries = plan.log_keep_entries;
    settings.raft.log_keep_bytes = plan.log_keep_bytes;
    if let Some(permits) = plan.permits {
        settings.limits.in_flight_commands_max = permits;
        settings.limits.replays_max = permits;
        settings.limits.follows_max = permits;
    }
    let factor = u64::from(plan.timing_factor);
    settings.raft.heartbeat_interval_ms *= factor;
    settings.raft.election_timeout_ms_min *= factor;
    settings.raft.election_timeout_ms_max *= factor;
    if plan.coalescing {
        settings.raft.trailing_ms_max = settings.raft.heartbeat_interval_ms;
    }
    settings.backup = crate::backup::settings(plan);
    settings.disk.read_only_below_bytes = NEARLY_FULL_BYTES;
    settings.disk.writable_above_bytes = 30_000;
    // At the default interval, most disk-full faults would end before the node notices them.
    settings.disk.check_interval_ms = 250;
    settings
}
