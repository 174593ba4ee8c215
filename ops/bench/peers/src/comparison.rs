//! Summarizes a run: one median per system and point, and Cairn's ratio to it. No I/O.

use serde::Serialize;

use crate::plan::Point;
use crate::report::{ContenderSamples, Flow, Report, Sample};
use crate::statistics::{median, ratios};

/// The direction in which a metric improves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Better {
    /// Higher is better.
    Higher,
    /// Lower is better.
    Lower,
}

/// A metric derived from a sample.
#[derive(Clone, Copy, Debug)]
pub struct Measure {
    /// Label, including the unit.
    pub title: &'static str,
    /// The direction in which the metric improves.
    pub better: Better,
    get: fn(&Sample) -> Option<f64>,
}

impl Measure {
    /// Events written per second, or events read if the point does not write.
    pub const EVENTS: Self = higher("events/s", |sample| flow(sample).map(|flow| flow.events_per_second));
    /// Events read per second.
    pub const READS: Self = higher("events read/s", |sample| sample.reads.as_ref().map(|flow| flow.events_per_second));
    /// Events read per second with a cold page cache.
    pub const COLD_READS: Self = higher("events/s, cold", |sample| Some(sample.cold_reads.as_ref()?.events_per_second));
    /// The 99th percentile latency of those reads.
    pub const COLD_P99: Self =
        lower("p99 ms, cold", |sample| Some(sample.cold_reads.as_ref()?.latency.p99_micros as f64 / 1_000.0));
    /// The median latency.
    pub const P50: Self = lower("p50 ms", |sample| flow(sample).map(|flow| flow.latency.p50_micros as f64 / 1_000.0));
    /// The 99th percentile latency.
    pub const P99: Self = lower("p99 ms", |sample| flow(sample).map(|flow| flow.latency.p99_micros as f64 / 1_000.0));
    /// The 99.99th percentile latency.
    pub const P9999: Self = lower("p99.99 ms", |sample| flow(sample).map(|flow| flow.latency.p9999_micros as f64 / 1_000.0));
    /// The maximum latency.
    pub const LONGEST: Self = lower("max ms", |sample| flow(sample).map(|flow| flow.latency.max_micros as f64 / 1_000.0));
    /// Write throughput relative to the baseline.
    pub const EVENTS_OF_BASELINE: Self =
        higher("events/s relative to baseline", |sample| of_baseline(sample, |flow| flow.events_per_second));
    /// Read throughput relative to the baseline's write throughput.
    pub const READS_OF_BASELINE: Self = higher("events read/s relative to baseline", |sample| reads_of(sample, &sample.baseline));
    /// Read throughput relative to the concurrent write throughput.
    pub const READS_OF_WRITES: Self = higher("events read/s relative to written", |sample| reads_of(sample, &sample.writes));
    /// Bytes that all servers read from disk per event. It shows how cold a read was.
    pub const FETCHED: Self = lower("B read from disk per event", |sample| sample.fetched_bytes_per_event);
    /// Write p99 relative to the baseline.
    pub const P99_OF_BASELINE: Self =
        lower("p99 relative to baseline", |sample| of_baseline(sample, |flow| flow.latency.p99_micros as f64));
    /// Catch-up rate of a replacement node.
    pub const FILLED: Self = higher("catch-up MB/s", |sample| Some(sample.filled_bytes_per_second? / 1e6));
    /// Server CPU time per 1,000 events.
    pub const SERVERS_PROCESSOR: Self =
        lower("server CPU s/1000", |sample| per_thousand(sample, sample.usage?.servers_processor_seconds));
    /// Server CPU time per event.
    pub const SERVERS_MICROS: Self =
        lower("server CPU µs per event", |sample| Some(Self::SERVERS_PROCESSOR.of(sample)? * 1_000.0));
    /// Client CPU time per 1,000 events.
    pub const CLIENT_PROCESSOR: Self =
        lower("client CPU s/1000", |sample| per_thousand(sample, sample.usage?.client_processor_seconds));
    /// Server memory.
    pub const MEMORY: Self =
        lower("server memory MiB (PSS)", |sample| Some(sample.usage?.servers_memory_bytes as f64 / f64::from(1 << 20)));
    /// Background load: cores used by unrelated processes.
    pub const OTHERS: Self = lower("background cores", |sample| sample.others_processors);
    /// Disk usage per event and node.
    pub const DISK: Self = lower("disk B per event and node, excluding WAL", |sample| {
        sample.disk_bytes_per_event.filter(|_| sample.usage.is_none())
    });
    /// Bytes that all servers wrote to disk per event.
    pub const WRITTEN: Self = lower("B written per event", |sample| sample.usage.and(sample.disk_bytes_per_event));
    /// Server CPU usage when idle.
    pub const IDLE: Self = lower("% of a core when idle", |sample| sample.idle_percent);
    /// Time until a killed node serves again.
    pub const RESTART: Self = lower("s until serving", |sample| sample.restart_seconds);
    /// Duration of a recovery storm.
    pub const STORM: Self = lower("s until all are recovered", |sample| sample.storm_seconds);
    /// Longest wait of any single writer during failover.
    pub const WAIT: Self = lower("longest wait ms", |sample| Some(sample.failover.as_ref()?.longest_wait_millis));

    /// The primary metric of a point.
    #[must_use]
    pub fn headline(point: Point) -> Self {
        match point {
            Point::Idle => Self::IDLE,
            Point::DiskSingles | Point::StoreDisk => Self::DISK,
            Point::StoreSteady => Self::P99,
            Point::StoreGroupBusy => Self::READS,
            Point::Restart => Self::RESTART,
            Point::Storm => Self::STORM,
            Point::Failover => Self::WAIT,
            Point::Steady => Self::P9999,
            Point::Growth | Point::Consumed | Point::Watched => Self::EVENTS_OF_BASELINE,
            Point::Replace => Self::FILLED,
            _ => Self::EVENTS,
        }
    }

    /// The metric's value in a sample, if it has one.
    #[must_use]
    pub fn of(&self, sample: &Sample) -> Option<f64> {
        (self.get)(sample)
    }
}

const fn higher(title: &'static str, get: fn(&Sample) -> Option<f64>) -> Measure {
    Measure { title, better: Better::Higher, get }
}

const fn lower(title: &'static str, get: fn(&Sample) -> Option<f64>) -> Measure {
    Measure { title, better: Better::Lower, get }
}

fn flow(sample: &Sample) -> Option<&Flow> {
    sample.writes.as_ref().or(sample.reads.as_ref())
}

fn of_baseline(sample: &Sample, figure: fn(&Flow) -> f64) -> Option<f64> {
    Some(figure(sample.writes.as_ref()?) / figure(sample.baseline.as_ref()?)).filter(|ratio| ratio.is_finite())
}

fn reads_of(sample: &Sample, writes: &Option<Flow>) -> Option<f64> {
    Some(sample.reads.as_ref()?.events_per_second / writes.as_ref()?.events_per_second).filter(|ratio| ratio.is_finite())
}

fn per_thousand(sample: &Sample, seconds: f64) -> Option<f64> {
    let events: u64 = [&sample.writes, &sample.reads].into_iter().flatten().map(|flow| flow.events).sum();
    (events > 0).then(|| seconds / (events as f64 / 1_000.0))
}

/// One metric at one point, for every system that ran.
#[derive(Clone, Debug, PartialEq)]
pub struct Comparison {
    /// One result per system, in run order.
    pub figures: Vec<Figure>,
}

/// One system's result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figure {
    /// The system's name.
    pub name: String,
    /// The median over all rounds.
    pub median: Option<f64>,
    /// Cairn's advantage: the median of the per-round ratios. `None` for Cairn itself.
    pub ours_is_better: Option<f64>,
    /// Why there is no result.
    pub missing_reason: Option<String>,
}

impl Comparison {
    /// Compares every system with the one named `ours`. Returns `None` if the run did not include the point.
    #[must_use]
    pub fn of(report: &Report, point: Point, measure: &Measure, ours: &str) -> Option<Self> {
        let contenders = &report.points.iter().find(|reported| reported.point == point)?.contenders;
        let values = |samples: &ContenderSamples| -> Vec<Option<f64>> {
            samples.rounds.iter().map(|sample| sample.as_ref().and_then(|sample| measure.of(sample))).collect()
        };
        let our_values = contenders.iter().find(|samples| samples.name == ours).map(values);
        let figures = contenders.iter().map(|samples| {
            let theirs = values(samples);
            let present: Vec<f64> = theirs.iter().flatten().copied().collect();
            let ours_is_better = our_values.as_ref().filter(|_| samples.name != ours).and_then(|our_values| {
                median(&match measure.better {
                    Better::Higher => ratios(our_values, &theirs),
                    Better::Lower => ratios(&theirs, our_values),
                })
            });
            let missing_reason = samples.lacks.clone().or_else(|| samples.failed.as_ref().map(|_| "failed".to_owned()));
            Figure { name: samples.name.clone(), median: median(&present), ours_is_better, missing_reason }
        });
        Some(Self { figures: figures.collect() })
    }

    /// The figure of one system.
    #[must_use]
    pub fn figure(&self, name: &str) -> Option<&Figure> {
        self.figures.iter().find(|figure| figure.name == name)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_bench::Latency;

    use super::*;
    use crate::failover::Failover;
    use crate::machine::Machine;
    use crate::plan::Sizes;
    use crate::report::{ContenderReport, LatencyBucket, PointReport, Usage};

    /// A sample with the given write throughput.
    fn appended(events_per_second: f64) -> Option<Sample> {
        let latency = Latency {
            p50_micros: 500,
            p90_micros: 700,
            p99_micros: 2_000,
            p999_micros: 3_000,
            p9999_micros: 3_500,
            max_micros: 4_000,
        };
        let latency_buckets =
            vec![LatencyBucket { to_micros: 1_000.0, count: 90 }, LatencyBucket { to_micros: 2_000.0, count: 10 }];
        let events = events_per_second as u64 * 2;
        let usage = Usage { servers_processor_seconds: 1.5, client_processor_seconds: 0.5, servers_memory_bytes: 100 << 20 };
        let writes = Flow { operations: events, events, events_per_second, latency, latency_buckets, retried: 0 };
        Some(Sample { writes: Some(writes), usage: Some(usage), ..Sample::default() })
    }

    fn of(name: &str, rounds: Vec<Option<Sample>>) -> ContenderSamples {
        ContenderSamples { name: name.to_owned(), rounds, ..ContenderSamples::default() }
    }

    /// Two rounds of Cairn and one other system. A third system is skipped.
    pub(crate) fn report() -> Report {
        let contender = |name: &str, title: &str, skipped: Option<&str>| ContenderReport {
            name: name.to_owned(),
            title: title.to_owned(),
            version: skipped.is_none().then(|| "1.2".to_owned()),
            skipped: skipped.map(str::to_owned),
        };
        let failover = |longest_wait_millis| {
            let acknowledged = vec![10, 0, 0, 8];
            let failover = Failover {
                longest_wait_millis,
                silence_millis: 100.0,
                killed_at_millis: 50.0,
                back_at_millis: 150.0,
                bin_millis: 50,
                acknowledged,
            };
            Some(Sample { failover: Some(failover), ..Sample::default() })
        };
        let lacking = ContenderSamples { lacks: Some("no automatic failover".to_owned()), ..of("other", vec![None, None]) };
        let points = vec![
            PointReport {
                point: Point::Append1,
                contenders: vec![
                    of("cairn", vec![appended(1_000.0), appended(500.0)]),
                    of("other", vec![appended(500.0), appended(100.0)]),
                ],
            },
            PointReport {
                point: Point::Append128,
                contenders: vec![
                    of("cairn", vec![appended(60_000.0), appended(80_000.0)]),
                    of("other", vec![appended(6_000.0), None]),
                ],
            },
            PointReport {
                point: Point::Failover,
                contenders: vec![of("cairn", vec![failover(400.0), failover(600.0)]), lacking],
            },
        ];
        Report {
            machine: Machine {
                processors: 2,
                processor: "A <processor>".to_owned(),
                memory_bytes: 8 << 30,
                kernel: "6.1".to_owned(),
            },
            rounds: 2,
            warm_up_seconds: 0.5,
            seconds: 2.0,
            client_threads: 1,
            sizes: Sizes::default(),
            contenders: vec![
                contender("cairn", "Cairn", None),
                contender("other", "Other", None),
                contender("third", "Third", Some("not installed")),
            ],
            points,
        }
    }

    #[test]
    fn ratio_accounts_for_metric_direction() {
        let report = report();
        let check = |point, measure: Measure, other: Option<f64>, better: Option<f64>| {
            let comparison = Comparison::of(&report, point, &measure, "cairn").expect("the point exists");
            let figure = comparison.figure("other").expect("the system ran");
            assert_eq!((figure.median, figure.ours_is_better), (other, better), "{}", measure.title);
            assert_eq!(comparison.figure("cairn").and_then(|ours| ours.ours_is_better), None);
        };
        check(Point::Append1, Measure::EVENTS, Some(300.0), Some(3.5));
        check(Point::Append128, Measure::EVENTS, Some(6_000.0), Some(10.0));
        check(Point::Append1, Measure::P50, Some(0.5), Some(1.0));
        // 1.5 s for 1,000 and for 200 events, against Cairn's 2,000 and 1,000.
        check(Point::Append1, Measure::SERVERS_PROCESSOR, Some(4.5), Some(3.5));
        check(Point::Failover, Measure::WAIT, None, None);
    }

    #[test]
    fn baseline_ratio_requires_a_nonzero_baseline() {
        let with_baseline = |baseline: f64| Sample {
            baseline: appended(baseline).and_then(|sample| sample.writes),
            ..appended(900.0).expect("a sample")
        };
        assert_eq!(Measure::EVENTS_OF_BASELINE.of(&with_baseline(1_000.0)), Some(0.9));
        assert_eq!(Measure::EVENTS_OF_BASELINE.of(&with_baseline(0.0)), None);
        assert_eq!(Measure::P99_OF_BASELINE.of(&appended(900.0).expect("a sample")), None);
    }

    #[test]
    fn reads_are_compared_with_the_baseline_and_the_concurrent_writes() {
        let flow = |events_per_second| appended(events_per_second).and_then(|sample| sample.writes);
        let sample = Sample { reads: flow(400.0), writes: flow(50.0), baseline: flow(100.0), ..Sample::default() };
        assert_eq!((Measure::READS_OF_BASELINE.of(&sample), Measure::READS_OF_WRITES.of(&sample)), (Some(4.0), Some(8.0)));
    }

    #[test]
    fn report_round_trips_through_json() {
        let saved = serde_json::to_string(&report()).expect("plain data");
        let read: Report = serde_json::from_str(&saved).expect("the same data");
        assert_eq!(serde_json::to_string(&read).expect("plain data"), saved);
    }

    #[test]
    fn missing_result_has_a_reason() {
        let comparison = Comparison::of(&report(), Point::Failover, &Measure::WAIT, "cairn").expect("the point exists");
        assert_eq!(comparison.figure("other").and_then(|figure| figure.missing_reason.as_deref()), Some("no automatic failover"));
        let ours = comparison.figure("cairn").expect("the system ran");
        assert_eq!(ours.median, Some(500.0));
        assert_eq!(Comparison::of(&report(), Point::DiskSingles, &Measure::DISK, "cairn"), None);
    }
}
