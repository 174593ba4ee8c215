//! The benchmark plan: points (workloads), their sizes and the number of rounds.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::payload::Content;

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
    /// Headline: 128 writers of incompressible events of 4 KiB.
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
    /// Headline: 128 writers append to the large store's journals in turn. Part of its fill, so it runs with any of its points.
    StoreAppend,
    /// Headline: appends to the large store at a fixed rate, each timed from its scheduled start.
    StoreSteady,
    /// Headline: the large store's disk usage per event and node.
    StoreDisk,
    /// Headline: recovers 10,000 random actors of the large store from disk, and then again from the caches.
    StoreRecovery,
    /// Headline: reads all events of the large store in order.
    StoreAll,
    /// Headline: reads one of its 50 tags.
    StoreTag,
    /// Headline: reads one of its four entity types in eight concurrent slice ranges.
    StoreSlices,
    /// Headline: a new group of four members consumes it.
    StoreGroup,
    /// Headline: the scan of `cairn journal stats`.
    StoreStats,
    /// Headline: `store-recovery`, once half of the journals have deleted two events under a snapshot.
    DeletedRecovery,
    /// Headline: `store-all` after those deletions.
    DeletedAll,
    /// Headline: `store-tag` after those deletions.
    DeletedTag,
    /// Headline: `store-slices` after those deletions.
    DeletedSlices,
    /// Headline: `store-group` after those deletions.
    DeletedGroup,
    /// Headline: `store-group` beside 128 writers. Runs last on the large store, because it adds events.
    StoreGroupBusy,
    /// Long: appends to a store with ten times as many journals, against `store-append`.
    #[value(name = "append-10m")]
    #[serde(rename = "append-10m")]
    Append10m,
}

/// A way to read the large store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Recovery,
    All,
    Tag,
    Slices,
    Group,
    Stats,
}

/// Parameters of an append workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Append {
    /// Number of writers, each with its own journal.
    pub writers: usize,
    /// What the payloads contain.
    pub content: Content,
    /// Events in each atomic write.
    pub batch: usize,
}

impl Point {
    /// The points that differ only in the number of writers.
    pub const GROWING: [Self; 4] = [Self::Append1, Self::Append16, Self::Append128, Self::Append1024];

    /// The parameters, if this is an append-only point.
    #[must_use]
    pub fn append(self) -> Option<Append> {
        let append = |writers, content, batch| Some(Append { writers, content, batch });
        match self {
            Self::Append1 => append(1, Content::Json, 1),
            Self::Append16 => append(16, Content::Json, 1),
            Self::Append128 => append(128, Content::Json, 1),
            Self::Append1024 => append(1024, Content::Json, 1),
            Self::AppendBatch => append(16, Content::Json, 100),
            Self::AppendLarge => append(128, Content::Random(LARGE_BYTES), 1),
            _ => None,
        }
    }

    /// If the point only reads the large store: how, and whether half of the journals have deleted events first.
    pub(crate) fn read(self) -> Option<(Read, bool)> {
        Some(match self {
            Self::StoreRecovery => (Read::Recovery, false),
            Self::StoreAll => (Read::All, false),
            Self::StoreTag => (Read::Tag, false),
            Self::StoreSlices => (Read::Slices, false),
            Self::StoreGroup => (Read::Group, false),
            Self::StoreStats => (Read::Stats, false),
            Self::DeletedRecovery => (Read::Recovery, true),
            Self::DeletedAll => (Read::All, true),
            Self::DeletedTag => (Read::Tag, true),
            Self::DeletedSlices => (Read::Slices, true),
            Self::DeletedGroup => (Read::Group, true),
            _ => return None,
        })
    }

    /// Whether the point runs on the large store, which has far more journals than requests in flight, as actor systems do.
    pub(crate) fn uses_store(self) -> bool {
        (Self::StoreAppend..=Self::StoreGroupBusy).contains(&self)
    }

    /// Whether `--points headline` selects the point.
    #[must_use]
    pub fn is_headline(self) -> bool {
        self.uses_store() || self == Self::AppendLarge
    }

    /// Whether the point's baseline is [`Point::StoreAppend`] in the same round.
    pub(crate) fn is_relative_to_store_append(self) -> bool {
        matches!(self, Self::StoreGroup | Self::DeletedGroup | Self::StoreGroupBusy | Self::Append10m)
    }

    /// The write load that accompanies the read and failure points.
    #[must_use]
    pub fn background() -> Append {
        Append { writers: 128, content: Content::Json, batch: 1 }
    }

    /// Whether the point takes minutes and gigabytes. Such points run only when named.
    #[must_use]
    pub fn is_long(self) -> bool {
        matches!(self, Self::Steady | Self::Growth | Self::Replace | Self::Append10m)
    }

    /// Whether the point needs its own cluster.
    pub(crate) fn needs_own_cluster(self) -> bool {
        self.is_long() || matches!(self, Self::DiskSingles | Self::Restart | Self::CatchUp | Self::Consumed | Self::Watched)
    }

    /// Whether `next` runs on the cluster of this point.
    pub(crate) fn shares_cluster_with(self, next: Self) -> bool {
        !self.needs_own_cluster() && !next.needs_own_cluster() && self.uses_store() == next.uses_store()
    }

    /// Whether only Cairn runs the point. The other systems do not report exactly when a node serves again, and would need hours
    /// for these long points or fail to sustain their rate. The others compare Cairn with itself, or need its groups or
    /// statistics.
    pub(crate) fn is_cairn_only(self) -> bool {
        matches!(self, Self::Restart | Self::Steady | Self::Growth | Self::Replace | Self::Consumed | Self::Watched)
            || matches!(self, Self::StoreGroup | Self::DeletedGroup | Self::StoreGroupBusy | Self::StoreStats)
    }

    /// Whether only Cairn and batched PostgreSQL run the point.
    pub(crate) fn is_for_closest_peer(self) -> bool {
        self.uses_store() || self == Self::Append10m
    }

    /// Name on the command line and in the report.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Append { writers, content, batch }) = self.append() {
            let of = if batch == 1 { String::new() } else { format!(" x {batch} events") };
            let writers = if writers == 1 { "1 writer".to_owned() } else { format!("{writers} writers") };
            return write!(f, "append, {writers}{of}, {} B", content.bytes());
        }
        if let Some((read, is_half_deleted)) = self.read() {
            let read = match read {
                Read::Recovery => "recovery",
                Read::All => "all events in order",
                Read::Tag => "one tag",
                Read::Slices => "one entity type by slices",
                Read::Group => "a group's catch-up",
                Read::Stats => "journal stats",
            };
            return write!(f, "{read}{}", if is_half_deleted { " after deletions" } else { "" });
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
            Self::StoreAppend => "appends",
            Self::StoreSteady => "steady appends",
            Self::StoreDisk => "disk usage",
            Self::StoreGroupBusy => "a group's catch-up beside writers",
            Self::Append10m => "appends to ten times as many journals",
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
    /// Journals of the large store.
    pub store_journals: usize,
    /// Write rate of [`Point::StoreSteady`].
    pub store_events_per_second: u32,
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
            store_journals: 1_000_000,
            store_events_per_second: 10_000,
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
        let together: Vec<_> = points.iter().copied().filter(|point| Point::Idle.shares_cluster_with(*point)).collect();
        assert_eq!((together.first(), together.last()), (Some(&Point::Idle), Some(&Point::Failover)));
        assert!(!together.iter().any(|point| point.is_cairn_only()), "every system runs the same preceding points");
        assert!(points.is_sorted(), "points are sorted before they run");
    }
}
