//! Node configuration. Each setting documents its unit and default.
//!
//! Settings are plain data; injected behavior is in [`crate::Components`]. Every setting has a default, so a file lists only the
//! differences. Unknown keys are rejected, so a typo never falls back to a default. [`Settings::validate`] checks what the types
//! cannot, and reports all problems together with their keys.

use std::path::PathBuf;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_raft::GroupSettings;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

mod discovery;
mod memory;
mod secret;
mod tls;
mod validate;

pub use discovery::DiscoverySettings;
pub use memory::{MemorySettings, StoreMemory};
pub(crate) use secret::SECRET_CHARACTERS_MIN;
pub use secret::Secret;
pub use tls::{TlsMode, TlsSettings};
pub use validate::Problem;
pub(crate) use validate::is_loopback;

/// The shard count of a new cluster whose initial members set none.
pub(crate) const SHARDS_DEFAULT: u16 = 1;

/// The configuration of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The cluster that the node belongs to.
    pub cluster: ClusterSettings,
    /// Finds the cluster through a list of peers.
    pub discovery: DiscoverySettings,
    /// This node.
    pub node: NodeSettings,
    /// The addresses to listen on.
    pub listen: ListenSettings,
    /// The addresses that others connect to, if they differ from `listen`.
    pub advertise: AdvertiseSettings,
    /// Where to find members that have moved.
    pub addresses: AddressSettings,
    /// The data directory. Default: none, which keeps all data in memory and loses it on exit.
    pub data_dir: Option<PathBuf>,
    /// TLS for clients.
    pub tls: TlsSettings,
    /// Access control for clients.
    pub auth: AuthSettings,
    /// The web console.
    pub console: ConsoleSettings,
    /// Resource limits for clients.
    pub limits: LimitSettings,
    /// Memory budgets.
    pub memory: MemorySettings,
    /// Raft timing and log retention.
    pub raft: RaftSettings,
    /// The WAL and the state store.
    pub storage: StorageSettings,
    /// Free-space thresholds for read-only mode.
    pub disk: DiskSettings,
    /// What a backup may cost the node.
    pub backup: BackupSettings,
    /// Logging.
    pub telemetry: TelemetrySettings,
    /// Allows the peer port to listen on a non-loopback address without `cluster.secret`. Default: false.
    pub insecure: bool,
    /// Time limit for transferring leadership and finishing commands in flight at shutdown, in milliseconds. Default: 10000.
    pub shutdown_deadline_ms: u64,
}

/// The cluster that a node belongs to. It must be the same on every initial member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// The cluster's name: a UUID that you choose once. Nodes with another are rejected. The id that clients see is drawn at
    /// bootstrap, and is accepted here too. Default: all zeros, which is invalid.
    pub id: Uuid,
    /// The initial members, which bootstrap the cluster. Use the same list on each of them, and do not change it when nodes are
    /// added or removed: an initial member takes its addresses from its own entry. Default: empty.
    pub founders: Vec<FounderSettings>,
    /// The number of shards: a power of two from 1 to 64, fixed at bootstrap. One shard gives all events one order. More spread
    /// leadership over the nodes. Default: none, which takes the count of the data directory, of the cluster that the node joins,
    /// or of the initial members that set one. If none does, a new cluster has one shard.
    pub shards: Option<u16>,
    /// Wait to be added to an existing cluster instead of bootstrapping one. Default: false.
    pub join: bool,
    /// The shared secret that authenticates nodes and enables TLS on the peer port: at least 16 characters, the same on every
    /// node. Default: none, which leaves the cluster open to anyone who can reach the peer port.
    pub secret: Secret,
    /// A second secret that is also accepted, for rotating the secret one node at a time. Default: none.
    pub secret_accepted: Secret,
}

/// An initial member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FounderSettings {
    /// Its node id.
    pub node_id: u64,
    /// The `host:port` that other nodes connect to.
    pub peer_address: String,
    /// The `host:port` that clients connect to.
    pub client_address: String,
}

/// This node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeSettings {
    /// The node id: at least 1, and never reused for another node. Default: 1.
    pub id: u64,
}

/// The addresses that a node listens on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ListenSettings {
    /// The `host:port` for clients (gRPC). Default: 127.0.0.1:7101.
    pub client: String,
    /// The `host:port` for other nodes (gRPC). Default: 127.0.0.1:7201.
    pub peer: String,
    /// The `host:port` for `/livez`, `/readyz`, `/serving` and `/metrics` (HTTP), or empty to disable. Default: 127.0.0.1:7301.
    pub http: String,
}

/// The addresses that others connect to, if they differ from the listen addresses. After a member changes them, run
/// `cairn cluster set-address`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AdvertiseSettings {
    /// The `host:port` for clients. Default: the node's entry in `cluster.founders`, otherwise `listen.client`.
    pub client: Option<String>,
    /// The `host:port` for other nodes. Default: the node's entry in `cluster.founders`, otherwise `listen.peer`.
    pub peer: Option<String>,
}

/// Resource limits for clients. Requests beyond a limit are rejected early, with a retry delay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LimitSettings {
    /// Commands in flight on the node. The same limit applies separately to highest-sequence-number reads that wait for a
    /// sequence number. Default: 65536.
    pub in_flight_commands_max: usize,
    /// Total size of the commands in flight on the node, in bytes. A quarter of `memory.buffer_bytes_max`
    /// applies if that is less. Default: 256 MiB.
    pub in_flight_bytes_max: usize,
    /// Outstanding requests per pipeline, counting each atomic write. At the limit, the node stops reading from the pipeline.
    /// Default: 8192.
    pub pipeline_requests_max: usize,
    /// Concurrent replays, recoveries, snapshot loads and listings on the node. The same limit applies separately to inline reads
    /// on pipelines, and to such reads that wait for a sequence number. Default: 1024.
    pub replays_max: usize,
    /// Concurrent subscriptions on the node. Default: 8192.
    pub follows_max: usize,
    /// Open connections per port. A further connection evicts one that has not completed its handshake, or is closed. Default:
    /// 4096.
    pub connections_max: usize,
    /// Header size of a request, in bytes. Default: 16 KiB.
    pub header_bytes_max: u32,
    /// Raft entries per shard that are proposed but not yet applied. Default: 2.
    pub proposals_in_flight_max: usize,
    /// How long a read waits for its freshness and a proposed command for its reply, in milliseconds. An RPC's own deadline can
    /// shorten it. It also limits the wait to be proposed, which is at most 2 s. Default: 10000.
    pub request_deadline_ms: u64,
    /// Handshake timeout of a new connection, in milliseconds. Capped at 2000 on the peer port. Default: 10000.
    pub handshake_deadline_ms: u64,
    /// Idle time before a keepalive ping, in milliseconds. Default: 10000.
    pub keepalive_interval_ms: u64,
    /// Timeout of a keepalive ping, in milliseconds. Default: 10000.
    pub keepalive_timeout_ms: u64,
    /// How long a client may leave a stream unread before it is closed, in milliseconds. After 10 s it can be evicted earlier,
    /// when another request hits the limit for streams of its kind. Default: 300000.
    pub stalled_reader_ms: u64,
    /// Threads that serve client connections, at most 64. With 0, the runtime that runs Raft serves them. Default: none, which
    /// means 0. `cairn node` derives a count from the machine's cores.
    pub client_threads: Option<usize>,
}

/// Raft timing and log retention. Intervals and timeouts are at most one hour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RaftSettings {
    /// Interval between leader heartbeats, in milliseconds. Default: 140.
    pub heartbeat_interval_ms: u64,
    /// Lower bound of the random election timeout, in milliseconds. A follower waits this long after the leader lease
    /// (`election_timeout_ms_max`) expires before it campaigns. Must exceed 1.25 heartbeat intervals. Default: 180.
    pub election_timeout_ms_min: u64,
    /// Upper bound of the random election timeout, and the length of the leader lease, in milliseconds. Default: 240.
    pub election_timeout_ms_max: u64,
    /// Maximum delay for coalescing entries to a follower outside the fastest quorum, in milliseconds. It applies while commits
    /// take less than a quarter of it, and is capped at the heartbeat interval. 0 sends every entry immediately. Default: 8.
    pub trailing_ms_max: u64,
    /// Log entries retained after they are flushed to the state store, so that a slow follower needs no checkpoint. In a cluster
    /// of several nodes, entries that all members have are purged earlier. This limit and `log_keep_bytes` grow once a shard's
    /// state store exceeds 4 GiB. Default: 20000.
    pub log_keep_entries: u64,
    /// Size limit of those entries per shard, in bytes. Up to 8 times as much is retained while a follower lags, and more while
    /// it needs a checkpoint and the disk has space. The WAL files take about twice the total that the shards retain. Default: 64
    /// MiB.
    pub log_keep_bytes: u64,
    /// Once the log of all shards has more entries than this, none are retained for a follower that receives a checkpoint. Each
    /// entry takes 32 bytes of memory. Default: 8000000.
    pub log_entries_max: usize,
    /// Committed entries that a replica may lack and still be ready. Default: 5000.
    pub lag_entries_max: u64,
    /// Balance shard leaders across the nodes automatically. Default: true.
    pub spread_leaders: bool,
}

/// The WAL and the state store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct StorageSettings {
    /// Size of a WAL segment, in bytes. At least 8 MiB, so that the largest entry fits. Default: 16 MiB.
    pub segment_bytes: u32,
    /// Cache of recent log entries for all shards, in bytes. Default: 8 MiB.
    pub log_cache_bytes_max: usize,
    /// Memtable size at which a shard flushes at the latest, in bytes. Up to three times as much is in memory during a flush.
    /// Default: a share of `memory.store_bytes`, or else 8 MiB.
    pub memtable_bytes: Option<usize>,
    /// Block cache of the state store, in bytes. Default: a share of `memory.store_bytes`, or else 16 MiB.
    pub table_cache_bytes: Option<u64>,
    /// Compress small rows, such as single events, in state stores created from now on. Uses less disk and more CPU. Default:
    /// false.
    pub compressed: bool,
    /// Journal heads (per-journal metadata) cached per shard. Each takes 340 bytes, or 2 KiB after many writers and snapshots.
    /// Default: what fits in a share of `memory.store_bytes`, or else 65536.
    pub heads_cached_max: Option<usize>,
    /// Permanently deleting this many events at one time, over all shards, triggers a major compaction even if they are as little
    /// as 1/64 of the files that it rewrites. Default: 100000.
    pub mass_deletion_events_min: u64,
    /// Read rate of the checksum scrub of the state store, in bytes per second. 0 disables it. Default: 4 MiB.
    pub scrub_bytes_per_second: u64,
    /// Minimum time between the starts of two scrubs, in milliseconds. The first starts at a random time within this interval.
    /// Default: one day.
    pub scrub_interval_ms: u64,
}

/// Free-space thresholds for read-only mode.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskSettings {
    /// The node rejects writes below this many free bytes. The rest is reserved for deletions and checkpoints. Default: 512 MiB.
    pub read_only_below_bytes: u64,
    /// The node accepts writes again above this many free bytes. Below it, no extra log is retained for individual lagging
    /// followers. Default: 768 MiB.
    pub writable_above_bytes: u64,
    /// Interval between free-space checks, in milliseconds. Default: 2000.
    pub check_interval_ms: u64,
}

/// What a backup may cost the node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupSettings {
    /// Size limit of the log entries kept for backups that have not stored them yet, in bytes, divided equally among the shards.
    /// A backup that falls further behind takes a new base. 0 keeps none. Default: 1 GiB.
    pub log_hold_bytes: u64,
    /// How long a backup agent may be silent before the node releases its log entries and ends its base, in milliseconds. At most
    /// one day. Default: 120000.
    pub agent_timeout_ms: u64,
    /// Longest pause of writes for a restore point, in milliseconds. It must cover two commits and three round trips between
    /// nodes, or a busy cluster gets no restore points. At most 1000. Default: 500.
    pub pause_ms_max: u64,
}

/// Logging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TelemetrySettings {
    /// The log format. Default: text.
    pub format: LogFormat,
    /// A `tracing` filter, such as `info` or `info,cairn_raft=debug`. Release builds omit the `trace` level. Default:
    /// `info,openraft=error,fjall=warn,lsm_tree=warn`, because openraft warns about every failed append to a node that is
    /// down, and the storage engine reports every flush and compaction.
    pub filter: String,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster: ClusterSettings::default(),
            discovery: DiscoverySettings::default(),
            node: NodeSettings::default(),
            listen: ListenSettings::default(),
            advertise: AdvertiseSettings::default(),
            addresses: AddressSettings::default(),
            data_dir: None,
            tls: TlsSettings::default(),
            auth: AuthSettings::default(),
            console: ConsoleSettings::default(),
            limits: LimitSettings::default(),
            memory: MemorySettings::default(),
            raft: RaftSettings::default(),
            storage: StorageSettings::default(),
            disk: DiskSettings::default(),
            backup: BackupSettings::default(),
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
            shards: None,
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
            client_threads: None,
        }
    }
}

impl Default for RaftSettings {
    fn default() -> Self {
        let GroupSettings { timing, coalescing_delay_max, log_keep_entries, log_keep_bytes, log_entries_max, .. } =
            GroupSettings::new(ShardId(0));
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            heartbeat_interval_ms: millis(timing.heartbeat),
            election_timeout_ms_min: millis(timing.election_min),
            election_timeout_ms_max: millis(timing.election_max),
            trailing_ms_max: millis(coalescing_delay_max),
            log_keep_entries,
            log_keep_bytes,
            log_entries_max,
            lag_entries_max: 5_000,
            spread_leaders: true,
        }
    }
}

impl Default for StorageSettings {
    fn default() -> Self {
        Self {
            segment_bytes: 16 * 1024 * 1024,
            log_cache_bytes_max: 8 * 1024 * 1024,
            memtable_bytes: None,
            table_cache_bytes: None,
            compressed: false,
            heads_cached_max: None,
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

impl Default for BackupSettings {
    fn default() -> Self {
        Self { log_hold_bytes: 1024 * 1024 * 1024, agent_timeout_ms: 120_000, pause_ms_max: 500 }
    }
}

impl ClusterSettings {
    /// The count in `shards`, or else that of a new cluster. A node that has its identity runs with the stored count in `shards`.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.shards.unwrap_or(SHARDS_DEFAULT)
    }
}

impl BackupSettings {
    pub(crate) fn agent_timeout(&self) -> Duration {
        Duration::from_millis(self.agent_timeout_ms)
    }

    pub(crate) fn pause_max(&self) -> Duration {
        Duration::from_millis(self.pause_ms_max)
    }
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: "info,openraft=error,fjall=warn,lsm_tree=warn".into() }
    }
}

impl Settings {
    /// The advertised client address: `advertise.client`, else this node's entry in `cluster.founders`, else `listen.client`.
    #[must_use]
    pub fn client_address(&self) -> &str {
        let founder = self.own_founder().map(|founder| founder.client_address.as_str());
        self.advertise.client.as_deref().or(founder).unwrap_or(&self.listen.client)
    }

    /// The advertised peer address: `advertise.peer`, else this node's entry in `cluster.founders`, else `listen.peer`.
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

/// The addresses that a node is bound to, with port 0 resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The client port.
    pub client: String,
    /// The peer port.
    pub peer: String,
    /// The HTTP port for probes and metrics, if enabled.
    pub http: Option<String>,
}

/// Where to find members that have moved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AddressSettings {
    /// The members' current peer addresses, as a list or separated by commas. A member that has left its recorded address is
    /// dialed at the one where it responds. Needed only after a majority has moved, until `cairn cluster set-address` has
    /// recorded the new addresses. Default: empty.
    #[serde(deserialize_with = "discovery::list_or_comma_separated")]
    pub overrides: Vec<String>,
}

/// Access control for clients, and the file that holds the cluster secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AuthSettings {
    /// The file that lists the principals and their grants. It is reloaded when it changes, and requires a cluster secret.
    /// Default: none, which lets anyone who can reach the client port do everything.
    pub file: Option<PathBuf>,
    /// A file of cluster secrets, one per line, in place of `cluster.secret`. The first is used and all are accepted. It is
    /// reloaded when it changes. Default: none.
    pub cluster_secret_file: Option<PathBuf>,
    /// Accept tokens on connections without TLS, as behind a proxy that terminates it. Default: false.
    pub allow_plaintext_tokens: bool,
    /// Lets a node serve clients beyond loopback without `file` or client certificates. Default: false.
    pub allow_anonymous: bool,
}

/// The read-only web console on the HTTP port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConsoleSettings {
    /// Serve the console. The probes and `/metrics` do not depend on it. Default: true.
    pub enabled: bool,
    /// Show journals to callers without credentials: all of them without `auth.file`, and otherwise those that `[anonymous]` may
    /// read. Default: false, which requires a token with `auth.file`, and the node's console key without it.
    pub show_journals: bool,
}

impl Default for ConsoleSettings {
    fn default() -> Self {
        Self { enabled: true, show_journals: false }
    }
}
