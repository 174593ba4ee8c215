//! Settings: plain data that a person writes, each with its unit, default and reason.
//!
//! Nothing here does work; the objects that do are [`crate::Components`]. Every value has a default, so that a file holds only what
//! differs. Unknown names are refused, so that a misspelt one is never silently the default. [`Settings::validate`] checks what
//! types cannot, names each key, and finds everything that is wrong at once.

use std::path::PathBuf;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_raft::GroupSettings;
use cairn_storage::FjallSettings;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

mod secret;
mod validate;

pub use secret::Secret;
pub use validate::Problem;
pub(crate) use validate::is_loopback;

/// Everything about one node that can be set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The cluster that the node belongs to.
    pub cluster: ClusterSettings,
    /// This node.
    pub node: NodeSettings,
    /// Where it listens.
    pub listen: ListenSettings,
    /// Where others reach it, if that is not where it listens.
    pub advertise: AdvertiseSettings,
    /// Where its files are. Default: none, everything is kept in memory and gone with the process.
    pub data_dir: Option<PathBuf>,
    /// What clients may use up.
    pub limits: LimitSettings,
    /// The timing of consensus.
    pub raft: RaftSettings,
    /// The log and the tables.
    pub storage: StorageSettings,
    /// When a disk counts as nearly full.
    pub disk: DiskSettings,
    /// What the process writes about itself.
    pub telemetry: TelemetrySettings,
    /// Lets the peer port listen where other machines reach it, although the cluster has no secret. Default: false.
    pub insecure: bool,
    /// How long a stop may take to hand leadership over and to finish what is in flight, in milliseconds. Default: 10000.
    pub shutdown_deadline_ms: u64,
}

/// The cluster that a node belongs to; the same on every founder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSettings {
    /// The cluster's id: a UUID that you choose once. Nodes of another id are refused. Default: all zeros, which is refused.
    pub id: Uuid,
    /// The nodes that form the cluster, the same list on each of them. It stays as it is when others come and go: each founder is where
    /// its own entry says. Default: empty.
    pub founders: Vec<FounderSettings>,
    /// Into how many shards the journals are spread: a power of two from 1 to 64, fixed when the cluster is born. Default: 2.
    /// More shards use more cores, and cost more while idle: each has heartbeats of its own.
    pub shards: u16,
    /// This node was not there from the start: it waits until somebody adds it to the cluster. Default: false.
    pub join: bool,
    /// By which the nodes know each other: at least 16 characters that nobody else knows, the same on every node. What goes over the peer port is
    /// encrypted then. Default: none; then whoever reaches the peer port can do harm.
    pub secret: Secret,
    /// Another secret that is believed too, so that a cluster can change its secret one node at a time. Default: none.
    pub secret_accepted: Secret,
}

/// One founder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FounderSettings {
    /// Its node id.
    pub node_id: u64,
    /// Where other nodes reach it: host:port.
    pub peer_address: String,
    /// Where clients reach it: host:port.
    pub client_address: String,
}

/// This node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    /// Its id: from 1, never used again for another node. Default: 1.
    pub id: u64,
}

/// Where a node listens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ListenSettings {
    /// For clients (gRPC): host:port. Default: 127.0.0.1:7101.
    pub client: String,
    /// For the other nodes (gRPC): host:port. Default: 127.0.0.1:7201.
    pub peer: String,
    /// For operators (HTTP: `/livez`, `/readyz`, `/metrics`): host:port, or empty for none. Default: 127.0.0.1:7301.
    pub http: String,
}

/// Where others reach a node, where that differs from where it listens. Both addresses are for the node's life.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdvertiseSettings {
    /// For clients: host:port. Default: none; a founder is where `cluster.founders` has it, another node where it listens.
    pub client: Option<String>,
    /// For the other nodes: host:port. Default: none, as for clients.
    pub peer: Option<String>,
}

/// What clients may use up; beyond it they are refused early, and told when to try again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitSettings {
    /// Commands that wait for their answer, on the whole node; as many reads of the highest number may wait for one. Default: 65536.
    pub in_flight_commands_max: usize,
    /// Bytes of commands that wait for their answer, on the whole node. Default: 256 MiB.
    pub in_flight_bytes_max: usize,
    /// Requests that wait for their answer on one pipeline, a write counted by its atomic writes; the node reads no more of it until some
    /// are answered. Default: 8192.
    pub pipeline_requests_max: usize,
    /// Replays, recoveries, snapshot loads and listings that run at the same time, on the whole node. As many short replays and
    /// recoveries may be within pipelines beside them, and as many may wait for a number. Default: 1024.
    pub replays_max: usize,
    /// Follows that run at the same time, on the whole node. Default: 8192.
    pub follows_max: usize,
    /// Connections at the same time, to each port; one more takes the place of one that has said nothing yet, or is closed. Default: 4096.
    pub connections_max: usize,
    /// Header bytes of one request. Default: 16 KiB.
    pub header_bytes_max: u32,
    /// Raft entries of one shard that are proposed and not yet answered. Default: 2.
    pub proposals_in_flight_max: usize,
    /// How long a read may wait for its freshness, and a command that was proposed for its answer, in milliseconds. The deadline of a call may
    /// shorten it. To be proposed a command waits no longer, and 2 s at most. Default: 10000.
    pub request_deadline_ms: u64,
    /// How long a new connection may take to say hello, in milliseconds; on the peer port 2000 at most. Default: 10000.
    pub handshake_deadline_ms: u64,
    /// How long a connection may be silent before it is asked whether it is still there, in milliseconds. Default: 10000.
    pub keepalive_interval_ms: u64,
    /// How long it may take to answer that, in milliseconds. Default: 10000.
    pub keepalive_timeout_ms: u64,
    /// How long a reader of a stream may take nothing before the stream is ended, in milliseconds. From ten seconds on one gives way to
    /// each caller that finds no place among streams of its kind. Default: 300000.
    pub stalled_reader_ms: u64,
}

/// The timing of consensus: no time above an hour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSettings {
    /// How often a leader says that it is there, in milliseconds. Default: 140.
    pub heartbeat_interval_ms: u64,
    /// Shortest draw of the time that a follower waits, beyond `election_timeout_ms_max`, before it stands for election, in
    /// milliseconds; more than 1.25 heartbeats. Default: 180.
    pub election_timeout_ms_min: u64,
    /// Longest draw, and how long a leader's lease lasts, in milliseconds. Default: 240.
    pub election_timeout_ms_max: u64,
    /// For so long at most entries are gathered for a follower that no commit waits for, while commits take less than a quarter of it, in
    /// milliseconds; more than a heartbeat counts as a heartbeat. 0: every follower is sent every entry at once. Default: 8.
    pub trailing_ms_max: u64,
    /// Entries kept in the log behind the tables, so that a slow follower needs no checkpoint; what all members hold goes earlier,
    /// where they are several. This bound and the next grow beside tables of more than 4 GiB a shard. Default: 20000.
    pub log_keep_entries: u64,
    /// Bytes of such entries at most, in each shard; up to eight times as many while a follower is behind, and more where it needs a
    /// checkpoint and the disk has room. The log's files take about twice what all shards keep. Default: 64 MiB.
    pub log_keep_bytes: u64,
    /// Where the log of all shards has more entries, nothing is kept for a follower behind its checkpoint: each takes 32 bytes of memory.
    /// Default: 8000000.
    pub log_entries_max: usize,
    /// Committed entries that a replica may lack and still be ready. Default: 5000.
    pub lag_entries_max: u64,
    /// Whether leaders of shards spread over the nodes by themselves. Default: true.
    pub spread_leaders: bool,
}

/// The log and the tables.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageSettings {
    /// Size of one file of the log, in bytes: at least 8 MiB, so that the largest entry fits. Default: 16 MiB.
    pub segment_bytes: u32,
    /// Recent log entries kept in memory over all shards, in bytes. Default: 8 MiB.
    pub log_cache_bytes_max: usize,
    /// Size at which one shard's events in memory are written to the tables at the latest, in bytes; up to three times as much is
    /// in memory while it is written. Default: 8 MiB.
    pub memtable_bytes: usize,
    /// Memory of the tables for blocks read from disk, in bytes. Default: 16 MiB.
    pub table_cache_bytes: u64,
    /// Whether tables that are made from now on compress their small rows, as single events are: less disk, more CPU. Default: no.
    pub compressed: bool,
    /// Heads of journals kept in memory, for each shard: 300 bytes each, 2 KiB after many writers and snapshots. Default: 65536.
    pub heads_cached_max: usize,
    /// So many events over all shards, deleted permanently at one time, give their space back also where they are as little as a 64th of
    /// their files, which are written anew for that. Default: 100000.
    pub mass_deletion_events_min: u64,
    /// How fast the files of the tables are read to compare them with their checksums, in bytes a second; 0 = never. Default: 4 MiB.
    pub scrub_bytes_per_second: u64,
    /// From the beginning of one such pass to the next at least, in milliseconds; the first one begins within as long after a start.
    /// Default: a day.
    pub scrub_interval_ms: u64,
}

/// When a disk counts as nearly full.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskSettings {
    /// Free bytes below which the node takes no more writes: what is left is reserved for deletions and checkpoints.
    /// Default: 512 MiB.
    pub read_only_below_bytes: u64,
    /// Free bytes above which it takes them again, and below which its log keeps nothing for single followers that are behind. Default: 768 MiB.
    pub writable_above_bytes: u64,
    /// How often it looks, in milliseconds. Default: 2000.
    pub check_interval_ms: u64,
}

/// What the process writes about itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetrySettings {
    /// How log lines look. Default: text.
    pub format: LogFormat,
    /// Which log lines are written, as `tracing` filters are: `info`, or `info,cairn_raft=debug`. Default:
    /// `info,openraft=error`, since openraft warns of every append that does not reach a node that is down. A release
    /// build has no lines of the level `trace`.
    pub filter: String,
}

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster: ClusterSettings::default(),
            node: NodeSettings::default(),
            listen: ListenSettings::default(),
            advertise: AdvertiseSettings::default(),
            data_dir: None,
            limits: LimitSettings::default(),
            raft: RaftSettings::default(),
            storage: StorageSettings::default(),
            disk: DiskSettings::default(),
            telemetry: TelemetrySettings::default(),
            insecure: false,
            shutdown_deadline_ms: 10_000,
        }
    }
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            id: Uuid::nil(),
            founders: Vec::new(),
            shards: 2,
            join: false,
            secret: Secret::default(),
            secret_accepted: Secret::default(),
        }
    }
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self { id: 1 }
    }
}

impl Default for ListenSettings {
    fn default() -> Self {
        Self { client: "127.0.0.1:7101".into(), peer: "127.0.0.1:7201".into(), http: "127.0.0.1:7301".into() }
    }
}

impl Default for LimitSettings {
    fn default() -> Self {
        Self {
            in_flight_commands_max: 65_536,
            in_flight_bytes_max: 256 * 1024 * 1024,
            pipeline_requests_max: 8_192,
            replays_max: 1_024,
            follows_max: 8_192,
            connections_max: 4_096,
            header_bytes_max: 16 * 1024,
            proposals_in_flight_max: 2,
            request_deadline_ms: 10_000,
            handshake_deadline_ms: 10_000,
            keepalive_interval_ms: 10_000,
            keepalive_timeout_ms: 10_000,
            stalled_reader_ms: 300_000,
        }
    }
}

impl Default for RaftSettings {
    fn default() -> Self {
        let GroupSettings { timing, trailing_max, log_keep_entries, log_keep_bytes, log_entries_max, .. } =
            GroupSettings::new(ShardId(0));
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            heartbeat_interval_ms: millis(timing.heartbeat),
            election_timeout_ms_min: millis(timing.election_min),
            election_timeout_ms_max: millis(timing.election_max),
            trailing_ms_max: millis(trailing_max),
            log_keep_entries,
            log_keep_bytes,
            log_entries_max,
            lag_entries_max: 5_000,
            spread_leaders: true,
        }
    }
}

impl StorageSettings {
    /// What they ask of fjall.
    #[must_use]
    pub fn of_fjall(&self) -> FjallSettings {
        FjallSettings { cache_bytes: self.table_cache_bytes, is_compressed: self.compressed, ..FjallSettings::default() }
    }
}

impl Default for StorageSettings {
    fn default() -> Self {
        Self {
            segment_bytes: 16 * 1024 * 1024,
            log_cache_bytes_max: 8 * 1024 * 1024,
            memtable_bytes: 8 * 1024 * 1024,
            table_cache_bytes: 16 * 1024 * 1024,
            compressed: false,
            heads_cached_max: 65_536,
            mass_deletion_events_min: 100_000,
            scrub_bytes_per_second: 4 * 1024 * 1024,
            scrub_interval_ms: 24 * 60 * 60 * 1_000,
        }
    }
}

impl Default for DiskSettings {
    fn default() -> Self {
        Self { read_only_below_bytes: 512 * 1024 * 1024, writable_above_bytes: 768 * 1024 * 1024, check_interval_ms: 2_000 }
    }
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: "info,openraft=error".into() }
    }
}

impl Settings {
    /// Where clients reach this node: as it says, as the list of founders says, or where it listens.
    #[must_use]
    pub fn client_address(&self) -> &str {
        let founder = self.own_founder().map(|founder| founder.client_address.as_str());
        self.advertise.client.as_deref().or(founder).unwrap_or(&self.listen.client)
    }

    /// Where the other nodes reach this node: as it says, as the list of founders says, or where it listens.
    #[must_use]
    pub fn peer_address(&self) -> &str {
        let founder = self.own_founder().map(|founder| founder.peer_address.as_str());
        self.advertise.peer.as_deref().or(founder).unwrap_or(&self.listen.peer)
    }

    fn own_founder(&self) -> Option<&FounderSettings> {
        self.cluster.founders.iter().find(|founder| founder.node_id == self.node.id)
    }

    /// The deadline of a request whose caller sets none.
    #[must_use]
    pub fn request_deadline(&self) -> Duration {
        Duration::from_millis(self.limits.request_deadline_ms)
    }
}
