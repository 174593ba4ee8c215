//! The report of a run. Its JSON schema is stable.

use cairn_bench::{Counts, Latency};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::failover::Failover;
use crate::machine::Machine;
use crate::plan::{Point, Sizes};

/// Latency buckets per factor of ten.
const BUCKETS_PER_DECADE: f64 = 8.0;
/// Range of the latency buckets, in powers of ten microseconds: up to 100 s.
const DECADES: usize = 8;

/// The results of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The machine that ran it.
    pub machine: Machine,
    /// Number of completed rounds.
    pub rounds: usize,
    /// Warm-up time per point, in seconds.
    pub warm_up_seconds: f64,
    /// Measurement time per point, in seconds.
    pub seconds: f64,
    /// Number of client threads, the same for every system.
    pub client_threads: usize,
    /// Workload sizes.
    pub sizes: Sizes,
    /// All selected systems, including skipped ones.
    pub contenders: Vec<ContenderReport>,
    /// Results per point.
    pub points: Vec<PointReport>,
}

/// A selected system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContenderReport {
    /// Name on the command line.
    pub name: String,
    /// Name in tables.
    pub title: String,
    /// The installed version.
    pub version: Option<String>,
    /// Why it was skipped.
    pub skipped: Option<String>,
}

/// The results of one point.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PointReport {
    /// The point.
    pub point: Point,
    /// Samples of each system that ran, in order.
    pub contenders: Vec<ContenderSamples>,
}

/// One system's samples at one point.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContenderSamples {
    /// The system's name.
    pub name: String,
    /// Why the system skips this point.
    pub lacks: Option<String>,
    /// The most recent failure.
    pub failed: Option<String>,
    /// One sample per round; `None` if the point was skipped or failed.
    pub rounds: Vec<Option<Sample>>,
}

/// One system at one point in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// Writes. In a recovery storm, only those during the storm.
    pub writes: Option<Flow>,
    /// Reads. Each highest-number read counts as one event.
    pub reads: Option<Flow>,
    /// The same reads, with the servers' files evicted from the page cache.
    pub cold_reads: Option<Flow>,
    /// Writes of the same load on an empty cluster, before the node was killed, or without consumers. For the points that
    /// are compared with [`Point::StoreAppend`], its writes.
    pub baseline: Option<Flow>,
    /// Resource usage.
    pub usage: Option<Usage>,
    /// Average cores used by other processes, including kernel threads that work for the benchmark.
    pub others_processors: Option<f64>,
    /// Without `usage`: disk space per event and node, excluding the WAL. With `usage`: bytes that all servers wrote to disk per
    /// event, including the WAL.
    pub disk_bytes_per_event: Option<f64>,
    /// Bytes that all servers read from disk, and not from the page cache, per event read. With `cold_reads`, during those.
    pub fetched_bytes_per_event: Option<f64>,
    /// Server CPU usage when idle, as a percentage of one core.
    pub idle_percent: Option<f64>,
    /// Time from restarting a killed node until it serves, in seconds. The median, if there were several restarts.
    pub restart_seconds: Option<f64>,
    /// From the first read of the storm to the last event of the last journal, in seconds.
    pub storm_seconds: Option<f64>,
    /// Payload bytes stored when a node was killed, divided by the seconds until its replacement voted.
    pub filled_bytes_per_second: Option<f64>,
    /// Failover timeline.
    pub failover: Option<Failover>,
}

/// Throughput and latency of one kind of request in the measurement window.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Flow {
    /// Completed requests.
    pub operations: u64,
    /// Events in those requests.
    pub events: u64,
    /// Events per second.
    pub events_per_second: f64,
    /// Request latency.
    pub latency: Latency,
    /// Latency distribution: the non-empty buckets, ascending.
    pub latency_buckets: Vec<LatencyBucket>,
    /// Requests that failed and were retried, including during warm-up.
    #[serde(default)]
    pub retried: u64,
}

/// One bucket of a latency histogram.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LatencyBucket {
    /// Inclusive upper bound, in microseconds.
    pub to_micros: f64,
    /// Number of requests.
    pub count: u64,
}

/// Resource usage of a point.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// Server CPU time in seconds.
    pub servers_processor_seconds: f64,
    /// Client CPU time in seconds.
    pub client_processor_seconds: f64,
    /// Server memory at the end of the point, in bytes.
    pub servers_memory_bytes: u64,
}

impl LatencyBucket {
    /// Ratio between the upper bounds of adjacent buckets.
    pub(crate) const WIDTH: f64 = 1.333_521_432_163_324; // the eighth root of ten
}

impl Flow {
    /// Summarizes `counts` collected over `seconds`.
    #[must_use]
    pub fn of(counts: &Counts, seconds: f64) -> Self {
        Self {
            operations: counts.operations,
            events: counts.events,
            events_per_second: counts.events as f64 / seconds,
            latency: Latency::of(&counts.latency_micros),
            latency_buckets: buckets(&counts.latency_micros),
            retried: counts.retried,
        }
    }
}

fn buckets(histogram: &Histogram<u64>) -> Vec<LatencyBucket> {
    let mut counts = [0; DECADES * BUCKETS_PER_DECADE as usize + 1];
    for recorded in histogram.iter_recorded() {
        let micros = recorded.value_iterated_to().max(1) as f64;
        let bucket = (micros.log10() * BUCKETS_PER_DECADE).ceil() as usize;
        counts[bucket.min(DECADES * BUCKETS_PER_DECADE as usize)] += recorded.count_since_last_iteration();
    }
    let buckets = counts.into_iter().enumerate().filter(|(_, count)| *count > 0);
    buckets.map(|(bucket, count)| LatencyBucket { to_micros: 10_f64.powf(bucket as f64 / BUCKETS_PER_DECADE), count }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_latency_lands_in_one_bucket_that_covers_it() {
        let mut histogram = Histogram::new_with_max(60_000_000, 3).expect("fixed bounds");
        for micros in [0, 1, 99, 100, 101, 1_000, 59_000_000] {
            histogram.record(micros).expect("within bounds");
        }
        let buckets = buckets(&histogram);
        assert_eq!(buckets.iter().map(|bucket| bucket.count).sum::<u64>(), 7);
        assert!(buckets.is_sorted_by(|low, high| low.to_micros < high.to_micros));
        let below = |micros: f64| {
            buckets.iter().filter(|bucket| bucket.to_micros <= micros * 1.001).map(|bucket| bucket.count).sum::<u64>()
        };
        assert_eq!((below(1.0), below(100.0), below(1_000.0)), (2, 4, 6));
    }

    #[test]
    fn bucket_width_matches_buckets_per_decade() {
        assert!((LatencyBucket::WIDTH.powf(BUCKETS_PER_DECADE) - 10.0).abs() < 1e-9);
    }

    #[test]
    fn events_are_per_second() {
        let latency_micros = Histogram::new(3).expect("fixed bounds");
        let flow = Flow::of(&Counts { operations: 5, events: 500, latency_micros, retried: 2 }, 2.0);
        assert_eq!((flow.operations, flow.events_per_second, flow.retried), (5, 250.0, 2));
    }
}
