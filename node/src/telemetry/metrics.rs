//! Prometheus metrics: all of a node's metrics are defined here.
//!
//! Each node has its own registry, so that several nodes can share a process. Metrics use base units, and never have a
//! persistence id as a label.

use cairn_api::v1::{ConsumerGroup, GroupState, PeerStatus};
use cairn_machine::{NodeId, ShardId};
use cairn_storage::fs::DiskSpace;
use prometheus::core::Collector;
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};
use tokio::time::Instant;

/// Histogram buckets for durations, in seconds.
const DURATION_BUCKETS: [f64; 16] =
    [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
/// Histogram buckets for commands per entry.
const COMMANDS_BUCKETS: [f64; 11] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// The name, help text and value of a gauge of each consumer group.
type GroupGauge = (&'static str, &'static str, fn(&ConsumerGroup) -> f64);

const GROUP_GAUGES: [GroupGauge; 7] = [
    ("cairn_consumer_lag_events", "Matching events that the group has not acknowledged.", |group| group.lag_events as f64),
    ("cairn_consumer_lag_seconds", "Age of the group's oldest unacknowledged event.", |group| group.lag_millis as f64 / 1e3),
    ("cairn_consumer_members", "Connected members of the group.", |group| group.members.len() as f64),
    ("cairn_consumer_parked_ids", "Persistence ids whose events wait for an operator.", |group| group.parked.len() as f64),
    ("cairn_consumer_stopped", "1 while the group is stopped at its limit of parked ids.", |group| {
        f64::from(group.state() == GroupState::Stopped)
    }),
    ("cairn_consumer_paused", "1 while the group is paused, by an operator or a restore.", |group| {
        f64::from(group.state() == GroupState::Paused)
    }),
    ("cairn_consumer_deleted_events", "Events deleted before the group could deliver them.", |group| group.deleted_events as f64),
];

const DISK_GAUGES: [(&str, &str); 3] = [
    ("cairn_disk_free_bytes", "Free space for the data directory."),
    ("cairn_disk_capacity_bytes", "Size of the disk that has that free space."),
    ("cairn_disk_read_only_below_bytes", "Free space below which the node rejects writes."),
];

/// The metrics of one node. Clones share them.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    shards: Vec<ShardMetrics>,
    replication_lag: GaugeVec,
    /// In the order of [`GROUP_GAUGES`]. A group's series exist only on the node that coordinates it.
    consumer_groups: [GaugeVec; GROUP_GAUGES.len()],
    peer_reachable: GaugeVec,
    peer_clock_offset: GaugeVec,
    /// Absent while no peer's clock is known.
    clock_skew: GaugeVec,
    pub ready: IntGauge,
    requests: IntCounterVec,
    config_file_invalid: IntGaugeVec,
    pub overloaded: IntCounter,
    pub forwarded: IntCounter,
    pub unauthenticated: IntCounter,
    pub denied: IntCounter,
    pub replayed_events: IntCounter,
    pub inline_reads: IntCounter,
    pub inline_reads_declined: IntCounter,
    pub in_flight_commands: Gauge,
    pub in_flight_bytes: Gauge,
    pub request_buffer_bytes: IntGauge,
    pub response_buffer_bytes: IntGauge,
    pub consumer_buffer_bytes: IntGauge,
    pub sync_duration: Histogram,
    pub sync_bytes: IntCounter,
    pub recovery_duration: Gauge,
    /// Updated on each scrape, also during startup.
    uptime: Gauge,
    started: Instant,
    /// In the order of [`DISK_GAUGES`]. Vectors without labels, so that they are absent until the first poll. A value of 0 would
    /// trigger alerts.
    disk: [GaugeVec; DISK_GAUGES.len()],
    /// Absent without TLS.
    certificate_expiry: GaugeVec,
    pub read_only: Gauge,
    pub journals_to_reclaim: Gauge,
    pub events_without_blocks: Gauge,
    pub corruption: IntCounter,
    pub scrubs: IntCounter,
    pub compacted_bytes: IntCounter,
}

/// The metrics of one shard.
#[derive(Clone)]
pub(crate) struct ShardMetrics {
    pub append_duration: Histogram,
    pub append_events: IntCounter,
    pub append_failed: IntCounter,
    pub append_conflicts: IntCounter,
    pub overloaded: IntCounter,
    pub fenced_writes: IntCounter,
    pub batch_commands: Histogram,
    pub backup_pause_duration: Histogram,
    pub term: Gauge,
    pub is_leader: Gauge,
    pub committed: Gauge,
    pub applied: Gauge,
    pub leader_changes: IntCounter,
    pub store_bytes: Gauge,
    pub is_corrupt: Gauge,
    pub repairs: IntCounter,
    pub flushed_events: IntCounter,
    pub flushed_memtable_bytes: IntCounter,
    pub flushed_rows: IntCounter,
    pub flushed_bytes: IntCounter,
}

impl Metrics {
    pub(crate) fn new(shards: u16) -> Self {
        let registry = Registry::new();
        let node = Registrar { registry: &registry, shard: None };
        let overloaded = node.counter(
            "cairn_overloaded_total",
            "Commands rejected because too many were in flight or their shard did not accept them in time.",
        );
        let of_shard = |shard| ShardMetrics::new(&Registrar { shard: Some(ShardId(shard)), ..node }, overloaded.clone());
        let lag =
            Opts::new("cairn_replication_lag_entries", "Entries that a follower is behind. Reported by the shard's leader.");
        let requests =
            Opts::new("cairn_grpc_requests_total", "Client RPCs by method and status code. A stream counts once, when it opens.");
        let invalid =
            Opts::new("cairn_config_file_invalid", "1 while a reloaded file is invalid and its old contents are in use.");
        Self {
            config_file_invalid: node.register(IntGaugeVec::new(invalid, &["files"])),
            shards: (0..shards).map(of_shard).collect(),
            replication_lag: node.register(GaugeVec::new(lag, &["shard", "node"])),
            consumer_groups: GROUP_GAUGES.map(|(name, help, _)| node.gauges(name, help, &["group"])),
            peer_reachable: node.gauges("cairn_peer_reachable", "1 if the peer responds to this node's probes.", &["peer"]),
            peer_clock_offset: node.gauges("cairn_peer_clock_offset_seconds", "The peer's clock minus this node's.", &["peer"]),
            clock_skew: node.gauges("cairn_clock_skew_seconds", "This node's clock minus the median clock of the members.", &[]),
            ready: node.int_gauge("cairn_ready", "1 if the node is ready, as reported by /readyz."),
            requests: node.register(IntCounterVec::new(requests, &["method", "code"])),
            overloaded,
            forwarded: node.counter("cairn_forwarded_commands_total", "Commands that this node forwarded to a shard's leader."),
            unauthenticated: node
                .counter("cairn_auth_unauthenticated_total", "Calls refused for missing or unknown credentials."),
            denied: node.counter("cairn_auth_denied_total", "Calls and pipelined requests denied for lack of a grant."),
            replayed_events: node.counter("cairn_replayed_events_total", "Events sent to readers."),
            inline_reads: node.counter(
                "cairn_short_reads_total",
                "Inline reads: replays and recoveries requested on a pipeline. They do not count as RPCs.",
            ),
            inline_reads_declined: node.counter(
                "cairn_short_reads_declined_total",
                "Inline reads that fell back to an RPC because they were too large, had no permit, or timed out.",
            ),
            in_flight_commands: node.gauge("cairn_in_flight_commands", "Commands awaiting a response."),
            in_flight_bytes: node.gauge("cairn_in_flight_bytes", "Total size of the commands awaiting a response."),
            request_buffer_bytes: node.int_gauge("cairn_request_buffer_bytes", "Memory of the requests being received."),
            consumer_buffer_bytes: node
                .int_gauge("cairn_consumer_buffer_bytes", "Memory of the events that consumer groups have read ahead."),
            response_buffer_bytes: node
                .int_gauge("cairn_response_buffer_bytes", "Memory of the responses being read or awaiting sending."),
            sync_duration: node.histogram("cairn_sync_duration_seconds", "Latency of a WAL fsync.", &DURATION_BUCKETS),
            sync_bytes: node.counter("cairn_sync_bytes_total", "Bytes written to the WAL."),
            recovery_duration: node
                .gauge("cairn_recovery_duration_seconds", "Time that the last start took to open the WAL and the state store."),
            uptime: node.gauge("cairn_uptime_seconds", "Time since the node started."),
            started: Instant::now(),
            disk: DISK_GAUGES.map(|(name, help)| node.gauges(name, help, &[])),
            certificate_expiry: node.register(GaugeVec::new(
                Opts::new("cairn_tls_certificate_expiry_timestamp_seconds", "When the node's TLS certificate expires."),
                &[],
            )),
            read_only: node.gauge(
                "cairn_read_only",
                "1 while the node rejects writes because its disk, or too many disks of a shard that it leads, are nearly \
                 full.",
            ),
            journals_to_reclaim: node
                .gauge("cairn_journals_to_reclaim", "Journals whose permanently deleted events await garbage collection."),
            events_without_blocks: node
                .gauge("cairn_events_without_blocks", "Flushed events that still lack their copy for reads in commit order."),
            corruption: node
                .counter("cairn_corruption_detected_total", "Corruptions detected in stored data, plus diverged replicas."),
            scrubs: node.counter("cairn_scrubs_total", "Completed checksum passes over all files of the state store."),
            compacted_bytes: node
                .counter("cairn_store_compacted_bytes_total", "SST bytes that background compactions have read."),
            registry,
        }
    }

    /// The metrics of one of its shards.
    pub(crate) fn shard(&self, shard: ShardId) -> ShardMetrics {
        self.shards[usize::from(shard.0)].clone()
    }

    /// Records a follower's lag as seen by the leader. `None` removes the series.
    pub(crate) fn replication_lag(&self, shard: ShardId, node_id: NodeId, entries: Option<u64>) {
        set_or_remove(&self.replication_lag, &[shard.to_string(), node_id.to_string()], entries.map(|entries| entries as f64));
    }

    /// Records the state of a consumer group. `None` removes its series.
    pub(crate) fn consumer_group(&self, name: &str, group: Option<&ConsumerGroup>) {
        for (gauges, (_, _, value)) in self.consumer_groups.iter().zip(GROUP_GAUGES) {
            set_or_remove(gauges, &[name.to_owned()], group.map(value));
        }
    }

    /// Records the results of probing the peers.
    pub(crate) fn peers(&self, peers: &[PeerStatus], clock_skew_micros: Option<i64>) {
        let seconds = |micros: i64| micros as f64 / 1e6;
        for peer in peers {
            let labels = [peer.node_id.to_string()];
            set_or_remove(&self.peer_reachable, &labels, Some(peer.reachable.into()));
            set_or_remove(&self.peer_clock_offset, &labels, peer.clock_offset_micros.map(seconds));
        }
        set_or_remove(&self.clock_skew, &[], clock_skew_micros.map(seconds));
    }

    /// Removes the series of a peer that is no longer a member.
    pub(crate) fn forget_peer(&self, node_id: NodeId) {
        for gauges in [&self.peer_reachable, &self.peer_clock_offset] {
            set_or_remove(gauges, &[node_id.to_string()], None);
        }
    }

    /// The gauge that says whether a group of reloaded files is invalid.
    pub(crate) fn config_file_invalid(&self, files: &'static str) -> IntGauge {
        self.config_file_invalid.with_label_values(&[files])
    }

    /// The groups of reloaded files that are invalid, or hold a certificate that has expired. The status reads them from the
    /// gauges, so that it agrees with the alerts.
    pub(crate) fn invalid_files(&self, now_unix_seconds: i64) -> Vec<String> {
        let gauges = |vector: &dyn Collector| vector.collect().into_iter().flat_map(|mut family| family.take_metric());
        let invalid = gauges(&self.config_file_invalid).filter(|gauge| gauge.get_gauge().get_value() > 0.0);
        let mut files: Vec<_> = invalid.map(|gauge| gauge.get_label()[0].value().to_owned()).collect();
        #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
        let has_expired = gauges(&self.certificate_expiry).any(|gauge| gauge.get_gauge().get_value() < now_unix_seconds as f64);
        files.extend(has_expired.then(|| "tls".to_owned()));
        files.sort();
        files.dedup();
        files
    }

    /// Records the disk's space, and the free space at which writes stop.
    pub(crate) fn disk(&self, space: DiskSpace, read_only_below_bytes: u64) {
        for (gauge, bytes) in self.disk.iter().zip([space.available, space.total, read_only_below_bytes]) {
            set_or_remove(gauge, &[], Some(bytes as f64));
        }
    }

    /// Records when the certificate in use expires.
    pub(crate) fn certificate_expiry(&self, unix_seconds: u64) {
        #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
        self.certificate_expiry.with_label_values::<&str>(&[]).set(unix_seconds as f64);
    }

    /// Counts a client RPC. Both labels come from fixed sets.
    pub(crate) fn request(&self, method: &'static str, code: tonic::Code) {
        self.requests.with_label_values(&[method, &format!("{code:?}")]).inc();
    }

    /// Renders all metrics in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        self.uptime.set(self.started.elapsed().as_secs_f64());
        TextEncoder::new().encode_to_string(&self.registry.gather()).expect("every gathered metric has a name and a value")
    }
}

fn set_or_remove(gauges: &GaugeVec, labels: &[String], value: Option<f64>) {
    match value {
        Some(value) => gauges.with_label_values(labels).set(value),
        // Fails if the series does not exist.
        None => drop(gauges.remove_label_values(labels)),
    }
}

impl ShardMetrics {
    fn new(shard: &Registrar<'_>, overloaded: IntCounter) -> Self {
        Self {
            append_duration: shard.histogram(
                "cairn_append_duration_seconds",
                "Time from the arrival of commands at the proposer to their response. Commands of one message that share \
                 an entry count once.",
                &DURATION_BUCKETS,
            ),
            append_events: shard.counter("cairn_append_events_total", "Events stored while this node was the shard's leader."),
            append_failed: shard.counter(
                "cairn_append_failed_total",
                "Proposed commands that ended without a reply. Most of them may still be stored.",
            ),
            append_conflicts: shard
                .counter("cairn_append_conflicts_total", "Atomic writes rejected because their sequence numbers were taken."),
            overloaded,
            fenced_writes: shard
                .counter("cairn_fenced_writes_total", "Atomic writes rejected because a newer writer has claimed the journal."),
            batch_commands: shard.histogram(
                "cairn_batch_commands",
                "Commands per Raft entry (group commit size).",
                &COMMANDS_BUCKETS,
            ),
            backup_pause_duration: shard.histogram(
                "cairn_backup_pause_duration_seconds",
                "Time for which the leader proposed nothing while a restore point was taken.",
                &DURATION_BUCKETS,
            ),
            term: shard.gauge("cairn_raft_term", "The shard's current Raft term."),
            is_leader: shard.gauge("cairn_raft_is_leader", "1 if this node leads the shard and a quorum responds to it."),
            committed: shard.gauge("cairn_raft_committed_index", "The shard's commit index on this node."),
            applied: shard.gauge("cairn_raft_applied_index", "The shard's applied index on this node."),
            store_bytes: shard.gauge("cairn_store_bytes", "Size of the shard's state store on disk."),
            is_corrupt: shard.gauge("cairn_store_corrupt", "1 while the state store is known to be corrupt."),
            repairs: shard
                .counter("cairn_store_repairs_total", "Corrupt state stores that the running node replaced from a peer."),
            flushed_events: shard.counter("cairn_store_flushed_events_total", "Events in flushed memtables."),
            flushed_memtable_bytes: shard.counter("cairn_store_flushed_memtable_bytes_total", "Size of flushed memtables."),
            flushed_rows: shard.counter("cairn_store_flushed_rows_total", "Rows that flushes have written."),
            flushed_bytes: shard.counter("cairn_store_flushed_bytes_total", "Bytes of the keys and values of those rows."),
            leader_changes: shard
                .counter("cairn_raft_leader_changes_total", "Changes of the shard's leader that this node has seen."),
        }
    }
}

/// Creates and registers the metrics of a node or of one shard.
struct Registrar<'a> {
    registry: &'a Registry,
    shard: Option<ShardId>,
}

impl Registrar<'_> {
    fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::with_opts(self.options(name, help)))
    }

    fn gauge(&self, name: &str, help: &str) -> Gauge {
        self.register(Gauge::with_opts(self.options(name, help)))
    }

    fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.register(GaugeVec::new(self.options(name, help), labels))
    }

    fn int_gauge(&self, name: &str, help: &str) -> IntGauge {
        self.register(IntGauge::with_opts(self.options(name, help)))
    }

    fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.register(Histogram::with_opts(HistogramOpts::from(self.options(name, help)).buckets(buckets.to_vec())))
    }

    fn options(&self, name: &str, help: &str) -> Opts {
        Opts::new(name, help).const_labels(self.shard.iter().map(|shard| ("shard".to_owned(), shard.to_string())).collect())
    }

    fn register<M: Collector + Clone + 'static>(&self, made: prometheus::Result<M>) -> M {
        let metric = made.expect("names and buckets are legal");
        self.registry.register(Box::new(metric.clone())).expect("each metric is registered once");
        metric
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn monitoring_page_lists_exactly_the_served_metrics() {
        let metrics = Metrics::new(1);
        metrics.replication_lag(ShardId(0), NodeId(2), Some(0));
        metrics.peers(&[PeerStatus { clock_offset_micros: Some(0), ..PeerStatus::default() }], Some(0));
        metrics.config_file_invalid("tls").set(0);
        metrics.consumer_group("billing", Some(&ConsumerGroup::default()));
        metrics.disk(DiskSpace { total: 0, available: 0 }, 0);
        metrics.certificate_expiry(0);
        metrics.request("Journal/Write", tonic::Code::Ok);
        let families = metrics.registry.gather();
        let served: BTreeSet<_> = families.iter().map(|family| family.name()).collect();
        let words = include_str!("../../testdata/monitoring.md").split(|c: char| !c.is_ascii_lowercase() && c != '_');
        assert_eq!(words.filter(|word| word.starts_with("cairn_")).collect::<BTreeSet<_>>(), served);
    }

    #[test]
    fn metrics_are_separate_per_shard_and_per_node() {
        let (first, second) = (Metrics::new(2), Metrics::new(2));
        first.shard(ShardId(1)).append_events.inc_by(3);
        assert!(first.render().contains("cairn_append_events_total{shard=\"0\"} 0\ncairn_append_events_total{shard=\"1\"} 3\n"));
        assert!(second.render().contains("cairn_append_events_total{shard=\"1\"} 0\n"));
    }

    #[test]
    fn durations_are_histograms_with_buckets() {
        let metrics = Metrics::new(1);
        metrics.sync_duration.observe(0.0015);
        let text = metrics.render();
        assert!(text.contains("cairn_sync_duration_seconds_bucket{le=\"0.002\"} 1"), "{text}");
    }
}
