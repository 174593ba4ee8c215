//! What is measured: the points, how large they are, and how often.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Payload of a small event, in bytes.
const SMALL_BYTES: usize = 256;
/// Payload of a large event, in bytes.
const LARGE_BYTES: usize = 4096;

/// One kind of work. Journals are new for each of those that append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Point {
    /// What an event takes on disk, once everything has settled.
    Disk,
    /// The same where thousands of journals take turns, event by event: what costs a write, and not an event, is shared by none.
    DiskSingles,
    /// What the servers take of a processor while nobody asks them for anything. First on its cluster: nothing is left over from a load.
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
    /// 16 writers of 100 events at a time.
    AppendBatch,
    /// 128 writers of large events.
    AppendLarge,
    /// Linearizable reads of the highest sequence number.
    Highest,
    /// One long journal, again and again.
    ReplayOne,
    /// Many journals, again and again.
    ReplayMany,
    /// Writers and replays at the same time.
    Mixed,
    /// Many journals again and again, which were written event by event and side by side, as actors do.
    ReplaySingles,
    /// All of those are recovered at once while others write.
    Storm,
    /// The leader is killed under load. Last on its cluster: the killed node stays dead.
    Failover,
    /// A node of a million events is killed and started again, five times: how long until it serves, in the median.
    Restart,
    /// Long: for a minute 128 writers at a time append to 100,000 journals, in no order, as actors do.
    Scattered,
    /// Long: ten minutes of 30,000 writes a second, each timed from when it was due.
    Steady,
    /// Long: 128 writers on a cluster that holds 20 million events, in turn with the same on an empty one.
    Growth,
    /// Long: a node of four million events is lost, and a new one is filled by its peers beside 128 writers.
    Replace,
}

/// What a point that only appends does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Append {
    /// How many writers, each of a journal of its own.
    pub writers: usize,
    /// Payload of one event, in bytes.
    pub payload_bytes: usize,
    /// Events in each atomic write.
    pub batch: usize,
}

impl Point {
    /// The points at which the number of writers grows.
    pub const GROWING: [Self; 4] = [Self::Append1, Self::Append16, Self::Append128, Self::Append1024];

    /// What it does, if it only appends.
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

    /// The background load of those that read or kill beside it.
    #[must_use]
    pub fn background() -> Append {
        Append { writers: 128, payload_bytes: SMALL_BYTES, batch: 1 }
    }

    /// Whether it takes minutes and gigabytes. Such a point runs only if it is named.
    #[must_use]
    pub fn is_long(self) -> bool {
        matches!(self, Self::Scattered | Self::Steady | Self::Growth | Self::Replace)
    }

    /// Whether it runs on a cluster of its own.
    pub(crate) fn is_alone(self) -> bool {
        self.is_long() || matches!(self, Self::Disk | Self::DiskSingles | Self::Restart)
    }

    /// Whether other systems are not asked to do it: none of them says when exactly a node serves again, and at their rates these
    /// long points would take hours, or ask for more writes than they take.
    pub(crate) fn is_ours_alone(self) -> bool {
        matches!(self, Self::Restart | Self::Steady | Self::Growth | Self::Replace)
    }

    /// How it is called on the command line and in the report.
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
            Self::Idle => "at rest",
            Self::Restart => "a node killed and started again",
            Self::Disk => "disk per event and node, settled",
            Self::DiskSingles => "disk per event and node, of single writes in turns",
            Self::Highest => "highest sequence number, 128 clients",
            Self::ReplayOne => "replay of one long journal",
            Self::ReplayMany => "replay of many journals",
            Self::ReplaySingles => "replay of many journals of single writes",
            Self::Mixed => "mixed: 128 writers beside 16 readers",
            Self::Storm => "recovery storm beside 128 writers",
            Self::Scattered => "writes scattered over many journals",
            Self::Steady => "steady writes",
            Self::Growth => "128 writers on a grown cluster",
            Self::Replace => "a node replaced beside 128 writers",
            _ => "leader killed, 128 writers",
        })
    }
}

/// How much there is to read, and what the disk is judged by.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    /// Events of the one long journal.
    pub long_events: usize,
    /// How many other journals.
    pub journals: usize,
    /// Events of each of them.
    pub journal_events: usize,
    /// Events that the disk's figure is divided by.
    pub disk_events: usize,
    /// How many clients ask for highest numbers at the same time.
    pub highest_clients: usize,
    /// Events that are stored when a node is killed and started again.
    pub restart_events: usize,
    /// How long the servers are left alone to see what they take at rest, in seconds.
    pub idle_seconds: f64,
    /// Journals that the scattered writes go to.
    pub scattered_journals: usize,
    /// For how long, in seconds.
    pub scattered_seconds: f64,
    /// How many steady writes are due each second.
    pub steady_events_per_second: u32,
    /// For how long, in seconds.
    pub steady_seconds: f64,
    /// Events that a grown cluster holds.
    pub grown_events: usize,
    /// Events that are stored when a node is lost and replaced.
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
            idle_seconds: 15.0,
            scattered_journals: 100_000,
            scattered_seconds: 60.0,
            steady_events_per_second: 30_000,
            steady_seconds: 600.0,
            grown_events: 20_000_000,
            replaced_events: 4_000_000,
        }
    }
}

/// A whole run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The points, in order.
    pub points: Vec<Point>,
    /// How often everything is measured; the systems take turns within each round.
    pub rounds: usize,
    /// How long each point is under load before it is measured.
    pub warm_up: Duration,
    /// How long each point is measured.
    pub duration: Duration,
    /// How long the size of all data must stay the same until it counts as settled.
    pub calm: Duration,
    /// How much there is to read.
    pub sizes: Sizes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_has_one_name_on_the_command_line_and_in_the_report() {
        for point in Point::value_variants() {
            assert_eq!(serde_json::to_value(point).expect("a name"), serde_json::json!(point.name()));
        }
    }

    #[test]
    fn what_needs_an_empty_cluster_is_first_and_the_kill_is_last_on_its_cluster() {
        let points = Point::value_variants();
        let together: Vec<_> = points.iter().copied().filter(|point| !point.is_alone()).collect();
        assert_eq!((together.first(), together.last()), (Some(&Point::Idle), Some(&Point::Failover)));
        assert!(!together.iter().any(|point| point.is_ours_alone()), "each system has the same past at each point");
        assert!(points.is_sorted(), "points are sorted before they run");
    }
}
