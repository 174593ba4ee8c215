//! Benchmark results. They serialize to JSON with a stable schema.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::measure::{Counts, Measured};
use crate::plan::Point;

/// The growth factor between consecutive histogram buckets.
const BUCKET_GROWTH: f64 = 1.2;

/// The results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The run's name, which is the prefix of its persistence ids.
    pub run: String,
    /// The total duration in seconds.
    pub seconds: f64,
    /// The result of each point.
    pub points: Vec<PointReport>,
    /// The results of the plan's comparison. Empty if it has none.
    pub actor_shares: Vec<ActorShare>,
}

/// The throughput of persistent actors as a fraction of the throughput of the same number of client writers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ActorShare {
    /// The actor benchmark.
    pub point: Point,
    /// Relative to writers that append the encoded events that the actors store.
    pub of_same_events: f64,
    /// Relative to writers that append the bare payload.
    pub of_bare_payload: f64,
    /// The larger standard error of the two ratios, estimated from the spread of the trials. It needs about 10 s of measurement
    /// to be meaningful, and does not cover variation between clusters.
    pub standard_error: f64,
}

/// The result of one point.
#[derive(Clone, Debug, Serialize)]
pub struct PointReport {
    /// What was measured.
    pub point: Point,
    /// The measured duration in seconds.
    pub seconds: f64,
    /// Operations completed within that time.
    pub operations: u64,
    /// Operations per second.
    pub operations_per_second: f64,
    /// Events written or read. For reads of the highest sequence number, the number of reads.
    pub events: u64,
    /// Events per second.
    pub events_per_second: f64,
    /// Latency percentiles of the operations.
    pub latency: Latency,
    /// The full latency distribution.
    pub latency_histogram: Vec<Bucket>,
    /// Total CPU time of all nodes during the measurement, in seconds. `None` if a node did not report it.
    pub nodes_cpu_seconds: Option<f64>,
    /// The same CPU time per 1,000 events.
    pub nodes_cpu_seconds_per_1000: Option<f64>,
    /// Resident memory of all nodes at the end, in bytes.
    pub nodes_memory_bytes: u64,
    /// Client-side resident memory per idle actor, in bytes. `None` for other benchmarks.
    pub idle_actor_bytes: Option<u64>,
}

/// A latency histogram bucket. It covers latencies above the previous bucket, up to `micros_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Bucket {
    /// The inclusive upper bound, in microseconds.
    pub micros_max: u64,
    /// The number of operations.
    pub calls: u64,
}

impl Bucket {
    /// The non-empty buckets, with bounds that grow by `BUCKET_GROWTH`.
    fn all(histogram: &Histogram<u64>) -> Vec<Self> {
        let buckets = histogram
            .iter_log(1, BUCKET_GROWTH)
            .map(|bucket| Self { micros_max: bucket.value_iterated_to(), calls: bucket.count_since_last_iteration() });
        buckets.filter(|bucket| bucket.calls > 0).collect()
    }
}

/// Latencies, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The median.
    pub p50_micros: u64,
    /// The 90th percentile.
    pub p90_micros: u64,
    /// The 99th percentile.
    pub p99_micros: u64,
    /// The 99.9th percentile.
    pub p999_micros: u64,
    /// The 99.99th percentile.
    #[serde(default)]
    pub p9999_micros: u64,
    /// The maximum.
    pub max_micros: u64,
}

impl Latency {
    /// Computes the percentiles of a histogram of microseconds.
    #[must_use]
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Self {
            p50_micros: at(0.5),
            p90_micros: at(0.9),
            p99_micros: at(0.99),
            p999_micros: at(0.999),
            p9999_micros: at(0.9999),
            max_micros: histogram.max(),
        }
    }
}

impl PointReport {
    pub(crate) fn of(point: Point, measured: &Measured) -> Self {
        let (Counts { operations, events, latency_micros, .. }, seconds) = (&measured.counts, measured.seconds);
        let nodes_cpu_seconds = measured.nodes_cpu_micros.map(|micros| micros as f64 / 1_000_000.0);
        let thousands = *events as f64 / 1_000.0;
        Self {
            point,
            seconds,
            operations: *operations,
            operations_per_second: *operations as f64 / seconds,
            events: *events,
            events_per_second: *events as f64 / seconds,
            latency: Latency::of(latency_micros),
            latency_histogram: Bucket::all(latency_micros),
            nodes_cpu_seconds,
            nodes_cpu_seconds_per_1000: nodes_cpu_seconds.filter(|_| thousands > 0.0).map(|seconds| seconds / thousands),
            nodes_memory_bytes: measured.nodes_memory_bytes,
            idle_actor_bytes: measured.idle_actor_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_per_second_and_cpu_is_per_thousand_events() {
        let mut counts = Counts { operations: 1_000, events: 4_000, ..Counts::default() };
        (1..=1000).for_each(|micros| counts.latency_micros.saturating_record(micros));
        let measured =
            Measured { seconds: 2.0, counts, nodes_cpu_micros: Some(2_000_000), nodes_memory_bytes: 14, idle_actor_bytes: None };
        let report = PointReport::of(Point::Highest { clients: 1 }, &measured);
        assert_eq!((report.operations_per_second, report.events_per_second), (500.0, 2_000.0));
        assert_eq!((report.nodes_cpu_seconds, report.nodes_cpu_seconds_per_1000), (Some(2.0), Some(0.5)));
        assert_eq!(report.nodes_memory_bytes, 14);
        assert_eq!(report.latency_histogram.iter().map(|bucket| bucket.calls).sum::<u64>(), 1_000);
        assert!(report.latency_histogram.iter().all(|bucket| bucket.micros_max <= 1_200), "{:?}", report.latency_histogram);
        assert_eq!((report.latency.p50_micros, report.latency.p99_micros, report.latency.max_micros), (500, 990, 1000));
    }
}
