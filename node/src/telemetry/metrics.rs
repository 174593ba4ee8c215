//! Every metric that a node has, with its name, in one place.
//!
//! A node has a registry of its own, so that several nodes of one process stay apart; nothing is registered globally. Base units;
//! never a persistence id as a label.

use cairn_machine::ShardId;
use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, Opts, Registry, TextEncoder};
use tokio::time::Instant;

/// Bounds of the buckets of durations, in seconds.
const DURATION_BUCKETS: [f64; 16] =
    [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
/// Bounds of the buckets of commands in one entry.
const COMMANDS_BUCKETS: [f64; 11] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// The metrics of one node. A clone counts into the same.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    shards: Vec<ShardMetrics>,
    replication_lag: GaugeVec,
    requests: IntCounterVec,
    pub overloaded: IntCounter,
    pub replayed_events: IntCounter,
    pub short_reads: IntCounter,
    pub short_reads_declined: IntCounter,
    pub in_flight_commands: Gauge,
    pub in_flight_bytes: Gauge,
    pub sync_duration: Histogram,
    pub sync_bytes: IntCounter,
    pub recovery_duration: Gauge,
    /// Set when it is asked for, also while the node opens.
    uptime: Gauge,
    started: Instant,
    /// Without labels: so it is not served before it is known, where 0 would raise an alarm.
    disk_free: GaugeVec,
    pub read_only: Gauge,
    pub journals_to_reclaim: Gauge,
    pub corruption: IntCounter,
    pub scrubs: IntCounter,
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
    pub term: Gauge,
    pub is_leader: Gauge,
    pub committed: Gauge,
    pub applied: Gauge,
    pub leader_changes: IntCounter,
}

impl Metrics {
    /// Of a node with so many shards.
    pub(crate) fn new(shards: u16) -> Self {
        let registry = Registry::new();
        let node = Maker { registry: &registry, shard: None };
        let overloaded = node.counter(
            "cairn_overloaded_total",
            "Commands that were refused because too much was in flight, or their shard did not take them in time.",
        );
        let of_shard = |shard| ShardMetrics::new(&Maker { shard: Some(ShardId(shard)), ..node }, overloaded.clone());
        let lag = Opts::new("cairn_replication_lag_entries", "Entries that a follower is behind, where this node leads.");
        let requests = Opts::new(
            "cairn_grpc_requests_total",
            "Calls of the public API by method and outcome; a stream counts when it is opened.",
        );
        Self {
            shards: (0..shards).map(of_shard).collect(),
            replication_lag: node.register(GaugeVec::new(lag, &["shard", "node"])),
            requests: node.register(IntCounterVec::new(requests, &["method", "code"])),
            overloaded,
            replayed_events: node.counter("cairn_replayed_events_total", "Events that were sent to readers."),
            short_reads: node.counter(
                "cairn_short_reads_total",
                "Replays and recoveries that were asked for within a pipeline; they are no calls.",
            ),
            short_reads_declined: node.counter(
                "cairn_short_reads_declined_total",
                "Short reads that were left to a call: long ones, or for lack of a place or of time.",
            ),
            in_flight_commands: node.gauge("cairn_in_flight_commands", "Commands that wait for their answer."),
            in_flight_bytes: node.gauge("cairn_in_flight_bytes", "Bytes of commands that wait for their answer."),
            sync_duration: node.histogram("cairn_sync_duration_seconds", "One sync of the log.", &DURATION_BUCKETS),
            sync_bytes: node.counter("cairn_sync_bytes_total", "Bytes that were written to the log."),
            recovery_duration: node.gauge(
                "cairn_recovery_duration_seconds",
                "How long the node took from its start until it had opened log and tables.",
            ),
            uptime: node.gauge("cairn_uptime_seconds", "Since the node was started."),
            started: Instant::now(),
            disk_free: node.register(GaugeVec::new(Opts::new("cairn_disk_free_bytes", "Free bytes where the data is."), &[])),
            read_only: node.gauge(
                "cairn_read_only",
                "1 while the node takes no writes as its disk is nearly full, or too many of a shard's that it leads.",
            ),
            journals_to_reclaim: node
                .gauge("cairn_journals_to_reclaim", "Journals that wait for their removed rows to be taken out."),
            corruption: node
                .counter("cairn_corruption_detected_total", "Damage that was found in stored data, and replicas that differ."),
            scrubs: node.counter("cairn_scrubs_total", "Passes that have compared all files of the tables with their checksums."),
            registry,
        }
    }

    /// The metrics of one of its shards.
    pub(crate) fn shard(&self, shard: ShardId) -> ShardMetrics {
        self.shards[usize::from(shard.0)].clone()
    }

    /// How far a follower is behind, as its shard's leader sees it.
    pub(crate) fn replication_lag(&self, shard: ShardId, node_id: u64, entries: u64) {
        #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
        self.replication_lag.with_label_values(&[shard.to_string(), node_id.to_string()]).set(entries as f64);
    }

    /// How much room the disk has.
    pub(crate) fn disk_free(&self, bytes: u64) {
        #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
        self.disk_free.with_label_values::<&str>(&[]).set(bytes as f64);
    }

    /// Counts one call of the public API by method and outcome. Both are from fixed sets.
    pub(crate) fn request(&self, method: &'static str, code: tonic::Code) {
        self.requests.with_label_values(&[method, &format!("{code:?}")]).inc();
    }

    /// All metrics as Prometheus reads them.
    pub(crate) fn render(&self) -> String {
        self.uptime.set(self.started.elapsed().as_secs_f64());
        TextEncoder::new().encode_to_string(&self.registry.gather()).expect("whatever is gathered has a name and a value")
    }
}

impl ShardMetrics {
    fn new(shard: &Maker<'_>, overloaded: IntCounter) -> Self {
        Self {
            append_duration: shard.histogram(
                "cairn_append_duration_seconds",
                "From the arrival of commands at their proposer to their answer; once for those of a message that share an entry.",
                &DURATION_BUCKETS,
            ),
            append_events: shard.counter("cairn_append_events_total", "Events that were stored while this node led the shard."),
            append_failed: shard.counter(
                "cairn_append_failed_total",
                "Commands that were proposed and ended without a reply: most of them may be stored all the same.",
            ),
            append_conflicts: shard
                .counter("cairn_append_conflicts_total", "Atomic writes that were refused because their numbers were taken."),
            overloaded,
            fenced_writes: shard
                .counter("cairn_fenced_writes_total", "Atomic writes that were refused because a newer writer has the journal."),
            batch_commands: shard.histogram("cairn_batch_commands", "Commands gathered into one Raft entry.", &COMMANDS_BUCKETS),
            term: shard.gauge("cairn_raft_term", "The shard's term."),
            is_leader: shard.gauge("cairn_raft_is_leader", "1 where this node leads the shard, and a quorum answers it."),
            committed: shard.gauge("cairn_raft_committed_index", "The shard's committed index as this node knows it."),
            applied: shard.gauge("cairn_raft_applied_index", "The shard's applied index on this node."),
            leader_changes: shard
                .counter("cairn_raft_leader_changes_total", "Changes of the shard's leader that this node has seen."),
        }
    }
}

/// Makes and registers the metrics of a node, or of one of its shards.
struct Maker<'a> {
    registry: &'a Registry,
    shard: Option<ShardId>,
}

impl Maker<'_> {
    fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::with_opts(self.options(name, help)))
    }

    fn gauge(&self, name: &str, help: &str) -> Gauge {
        self.register(Gauge::with_opts(self.options(name, help)))
    }

    fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.register(Histogram::with_opts(HistogramOpts::from(self.options(name, help)).buckets(buckets.to_vec())))
    }

    fn options(&self, name: &str, help: &str) -> Opts {
        Opts::new(name, help).const_labels(self.shard.iter().map(|shard| ("shard".to_owned(), shard.to_string())).collect())
    }

    fn register<M: Collector + Clone + 'static>(&self, made: prometheus::Result<M>) -> M {
        let metric = made.expect("names and buckets are legal");
        self.registry.register(Box::new(metric.clone())).expect("each is made once");
        metric
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_page_for_operators_names_every_metric_and_no_other() {
        let metrics = Metrics::new(1);
        metrics.replication_lag(ShardId(0), 2, 0);
        metrics.disk_free(0);
        metrics.request("Journal/Write", tonic::Code::Ok);
        let families = metrics.registry.gather();
        let served: BTreeSet<_> = families.iter().map(|family| family.name()).collect();
        let words = include_str!("../../../ops/docs/monitoring.md").split(|c: char| !c.is_ascii_lowercase() && c != '_');
        assert_eq!(words.filter(|word| word.starts_with("cairn_")).collect::<BTreeSet<_>>(), served);
    }

    #[test]
    fn shards_count_apart_and_so_do_two_nodes_of_one_process() {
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
