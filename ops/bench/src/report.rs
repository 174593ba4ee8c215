//! What comes out of a run: JSON with a stable schema, and the cells of a table.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::measure::{Counts, Measured};
use crate::plan::Point;

/// How much wider each bucket of a histogram is than the one before.
const BUCKET_GROWTH: f64 = 1.2;

/// A whole run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The run's name, with which its journals begin.
    pub run: String,
    /// How long it took, in seconds.
    pub seconds: f64,
    /// Every point.
    pub points: Vec<PointReport>,
    /// Of the plan's comparison, if it has one.
    pub actor_shares: Vec<ActorShare>,
}

/// What persistent actors reach, as a part of the rate of as many writers of the client.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ActorShare {
    /// Of the actors.
    pub point: Point,
    /// Beside writers of the very events that the actors store.
    pub of_same_events: f64,
    /// Beside writers of the bare payload.
    pub of_bare_payload: f64,
    /// The larger one of the two shares', by how their turns differ: it takes some ten seconds to be of use, and knows nothing of other clusters.
    pub standard_error: f64,
}

/// One point.
#[derive(Clone, Debug, Serialize)]
pub struct PointReport {
    /// What was measured.
    pub point: Point,
    /// For how long, in seconds.
    pub seconds: f64,
    /// Calls that ended within this time.
    pub operations: u64,
    /// Calls a second.
    pub operations_per_second: f64,
    /// Events written or read; for reads of the highest number, the reads.
    pub events: u64,
    /// Events a second.
    pub events_per_second: f64,
    /// From the call to its result.
    pub latency: Latency,
    /// The same in full: calls by how long they took.
    pub latency_histogram: Vec<Bucket>,
    /// CPU time of all nodes within this time, in seconds; none if a node did not tell.
    pub nodes_cpu_seconds: Option<f64>,
    /// The same for a thousand events.
    pub nodes_cpu_seconds_per_1000: Option<f64>,
    /// Resident memory of all nodes at the end, in bytes.
    pub nodes_memory_bytes: u64,
    /// Resident memory of this process that an idle actor takes, in bytes; none if something else was measured.
    pub idle_actor_bytes: Option<u64>,
}

/// Calls that took about as long: above the bucket before, at most this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Bucket {
    /// The longest, in microseconds.
    pub micros_max: u64,
    /// How many calls.
    pub calls: u64,
}

impl Bucket {
    /// Every bucket that is not empty, each a fifth wider than the one before.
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
    /// 90 of 100 are at or below.
    pub p90_micros: u64,
    /// 99 of 100 are at or below.
    pub p99_micros: u64,
    /// 999 of 1000 are at or below.
    pub p999_micros: u64,
    /// 9,999 of 10,000 are at or below.
    #[serde(default)]
    pub p9999_micros: u64,
    /// The longest.
    pub max_micros: u64,
}

impl Latency {
    /// Of a histogram of microseconds.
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
