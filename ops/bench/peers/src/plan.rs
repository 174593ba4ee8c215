//! The benchmark plan: points (workloads), their sizes and the number of rounds.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::shape::Shape;

/// Payload of a small event, in bytes.
const SMALL_BYTES: usize = 256;
/// Payload of a large event, in bytes.
const LARGE_BYTES: usize = 4096;

/// A workload. Each append workload uses its own journals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Point {
    /// Disk usage per event with single-event writes interleaved over thousands of journals, so per-write overhead is not
    /// amortized.
    DiskSingles,
    /// Server CPU usage without load. Runs first on its cluster, so that no background work remains.
    Idle,
    /// One writer of small events.
    #[value(name = "append-1")]
    #[serde(rename = "append-1")]
    Append1,
    /// 16 writers of small events.
    #[value(name = "append-16")]
    #[serde(rename = "append-16")]
    Append16,
    /// 128 writers of small events.
    #[value(name = "append-128")]
    #[serde(rename = "append-128")]
    Append128,
    /// 1024 writers of small events.
    #[value(name = "append-1024")]
    #[serde(rename = "append-1024")]
    Append1024,
    /// 16 writers of 100-event batches.
    AppendBatch,
    /// 128 writers of large events.
    AppendLarge,
    /// Linearizable reads of the highest sequence number.
    Highest,
    /// Repeated replay, one long journal.
    ReplayOne,
    /// Concurrent writes and replays.
    Mixed,
    /// Repeated replay, many journals that were written concurrently, one event at a time, as actors do.
    ReplaySingles,
    /// Simultaneous recovery of those journals under write load.
    Storm,
    /// Kills the leader under load. Runs last on its cluster, because the node is not restarted.
    Failover,
    /// Median time until a killed node with a million events serves again, over five restarts.
    Restart,
    /// After a restart of all servers, a new group of four members consumes and acknowledges a backlog of single events.
    CatchUp,
    /// 128 writers with a group of four members that consumes their events, against the same writers alone.
    Consumed,
    /// 128 writers with 1,000 subscribers that match nothing, against the same writers alone.
    Watched,
    /// Long: 30,000 writes per second for ten minutes, each timed from its scheduled start.
    Steady,
    /// Long: 128 writers on a cluster with 20 million events, alternating with an empty cluster.
    Growth,
    /// Long: replaces a node with four million events under 128 writers.
    Replace,
    /// Headline: 128 writes in flight over 100,000 existing journals, without claims. Then kills a Cairn node under that load.
    #[value(name = "actors-100k")]
    #[serde(rename = "actors-100k")]
    Actors100k,
    /// Headline: 128 writes in flight over 1,000,000 existing journals, without claims.
    #[value(name = "actors-1m")]
    #[serde(rename = "actors-1m")]
    Actors1m,
    /// Headline: after a restart of all servers, recovers 10,000 actors whose 100 events each were written one at a time.
    ActorsRecovery,
    /// Headline: as `actors-100k`, with long ids, a manifest and a tag. PostgreSQL has the tables of the JDBC plugin.
    ActorsReal,
    /// Headline, long: recovers 10,000 random actors out of a million with 20 events each, with a cold and a warm page cache.
    RecoveryAtScale,
}

/// What a headline point stores before it measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Actors {
    pub journals: usize,
    /// Events per journal.
    pub events: usize,
    pub shape: Shape,
}

/// Parameters of an append workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Append {
    /// Number of writers, each with its own journal.
    pub writers: usize,
    /// Payload of one event, in bytes.
    pub payload_bytes: usize,
    /// Events in each atomic write.
    pub batch: usize,
}

impl Point {
    /// The points that differ only in the number of writers.
    pub const GROWING: [Self; 4] = [Self::Append1, Self::Append16, Self::Append128, Self::Append1024];

    /// The points with far more journals than requests in flight, as real actor systems have.
    pub const HEADLINE: [Self; 5] =
        [Self::Actors100k, Self::Actors1m, Self::ActorsRecovery, Self::ActorsReal, Self::RecoveryAtScale];

    /// The parameters, if this is an append-only point.
    #[must_use]
    pub fn append(self) -> Option<Append> {
        let append = |writers, payload_bytes, batch| Some(Append { writers, payload_bytes, batch });
        match self {
            Self::Append1 => append(1, SMALL_BYTES, 1),
            Self::Append16 => append(16, SMALL_BYTES, 1),
            Self::Append128 => append(128, SMALL_BYTES, 1),
            Self::Append1024 => append(1024, SMALL_BYTES, 1),
            Self::AppendBatch => append(16, SMALL_BYTES, 100),
            Self::AppendLarge => append(128, LARGE_BYTES, 1),
            _ => None,
        }
    }

    /// The journals, if this is a headline point. All scale with [`Sizes::scattered_journals`].
    pub(crate) fn actors(self, sizes: &Sizes) -> Option<Actors> {
        let journals = sizes.scattered_journals;
        let (journals, events, shape) = match self {
            // One event each would be too few for compactions to begin.
            Self::Actors100k => (journals, 2, Shape::Bare),
            Self::ActorsReal => (journals, 2, Shape::Real),
            Self::Actors1m => (journals * 10, 1, Shape::Bare),
            Self::ActorsRecovery => (journals.div_ceil(10), sizes.journal_events, Shape::Bare),
            Self::RecoveryAtScale => (journals * 10, sizes.journal_events.div_ceil(5), Shape::Bare),
            _ => return None,
        };
        Some(Actors { journals, events, shape })
    }

    /// The write load that accompanies the read and failure points.
    #[must_use]
    pub fn background() -> Append {
        Append { writers: 128, payload_bytes: SMALL_BYTES, batch: 1 }
    }

    /// Whether the point takes minutes and gigabytes. Such points run only when named.
    #[must_use]
    pub fn is_long(self) -> bool {
        matches!(self, Self::Steady | Self::Growth | Self::Replace | Self::RecoveryAtScale)
    }

    /// Whether the point needs its own cluster.
    pub(crate) fn needs_own_cluster(self) -> bool {
        self.is_long()
            || Self::HEADLINE.contains(&self)
            || matches!(self, Self::DiskSingles | Self::Restart | Self::CatchUp | Self::Consumed | Self::Watched)
    }

    /// Whether only Cairn runs the point. The other systems do not report exactly when a node serves again, and would need hours
    /// for these long points or fail to sustain their rate. The last two compare Cairn with itself.
    pub(crate) fn is_cairn_only(self) -> bool {
        matches!(self, Self::Restart | Self::Steady | Self::Growth | Self::Replace | Self::Consumed | Self::Watched)
    }

    /// Whether only Cairn and batched PostgreSQL run the point.
    pub(crate) fn is_for_closest_peer(self) -> bool {
        matches!(self, Self::ActorsReal | Self::RecoveryAtScale)
    }

    /// Name on the command line and in the report.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Append { writers, payload_bytes, batch }) = self.append() {
            let of = if batch == 1 { String::new() } else { format!(" x {batch} events") };
            let writers = if writers == 1 { "1 writer".to_owned() } else { format!("{writers} writers") };
            return write!(f, "append, {writers}{of}, {payload_bytes} B");
        }
        f.write_str(match self {
            Self::Idle => "idle",
            Self::Restart => "restart",
            Self::DiskSingles => "disk usage, single writes",
            Self::Highest => "highest sequence number, 128 clients",
            Self::ReplayOne => "replay, one long journal",
            Self::ReplaySingles => "replay, many journals, single writes",
            Self::Mixed => "mixed: 128 writers, 16 readers",
            Self::Storm => "recovery storm, 128 writers",
            Self::CatchUp => "catch-up of a consumer group",
            Self::Consumed => "128 writers and a consumer group",
            Self::Watched => "128 writers and idle subscribers",
            Self::Steady => "steady writes",
            Self::Growth => "large cluster, 128 writers",
            Self::Replace => "node replacement, 128 writers",
            Self::Actors100k => "append, many actors",
            Self::Actors1m => "append, ten times as many actors",
            Self::ActorsRecovery => "recovery of actors after a restart",
            Self::ActorsReal => "append, many actors, real events",
            Self::RecoveryAtScale => "recovery of a few actors among many",
            _ => "failover, 128 writers",
        })
    }
}

/// Workload sizes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    /// Events in the long journal.
    pub long_events: usize,
    /// Number of short journals, and of idle subscribers.
    pub journals: usize,
    /// Events per short journal.
    pub journal_events: usize,
    /// Events written to measure disk usage.
    pub disk_events: usize,
    /// Concurrent clients that read highest sequence numbers.
    pub highest_clients: usize,
    /// Events stored before the restart point.
    pub restart_events: usize,
    /// Events stored before the catch-up point.
    pub backlog_events: usize,
    /// Duration of the idle point, in seconds.
    pub idle_seconds: f64,
    /// Number of journals in [`Point::Actors100k`]. The other headline points have as many, ten times or a tenth as many.
    pub scattered_journals: usize,
    /// Write rate of the steady point.
    pub steady_events_per_second: u32,
    /// Duration of the steady point, in seconds.
    pub steady_seconds: f64,
    /// Events stored before the growth point.
    pub grown_events: usize,
    /// Events stored before the replace point.
    pub replaced_events: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            long_events: 10_000,
            journals: 1_000,
            journal_events: 100,
            disk_events: 300_000,
            highest_clients: 128,
            restart_events: 1_000_000,
            backlog_events: 500_000,
            idle_seconds: 15.0,
            scattered_journals: 100_000,
            steady_events_per_second: 30_000,
            steady_seconds: 600.0,
            grown_events: 20_000_000,
            replaced_events: 4_000_000,
        }
    }
}

/// The plan of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The points, in order.
    pub points: Vec<Point>,
    /// Number of rounds. The systems run one after another in each round.
    pub rounds: usize,
    /// Warm-up time per point.
    pub warm_up: Duration,
    /// Measurement time per point.
    pub duration: Duration,
    /// How long disk usage must be unchanged to count as settled.
    pub quiet_period: Duration,
    /// Workload sizes.
    pub sizes: Sizes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_names_match_in_cli_and_json() {
        for point in Point::value_variants() {
            assert_eq!(serde_json::to_value(point).expect("a name"), serde_json::json!(point.name()));
        }
    }

    #[test]
    fn idle_runs_first_and_failover_last_on_the_shared_cluster() {
        let points = Point::value_variants();
        let together: Vec<_> = points.iter().copied().filter(|point| !point.needs_own_cluster()).collect();
        assert_eq!((together.first(), together.last()), (Some(&Point::Idle), Some(&Point::Failover)));
        assert!(!together.iter().any(|point| point.is_cairn_only()), "every system runs the same preceding points");
        assert!(points.is_sorted(), "points are sorted before they run");
    }
}
