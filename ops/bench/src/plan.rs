//! What is measured.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

/// Payload of a small event, in bytes.
const SMALL_BYTES: usize = 256;
/// Payload of a large event, in bytes.
const LARGE_BYTES: usize = 4096;

/// One figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Point {
    /// Writers that append and wait, each to a journal of its own.
    Append {
        /// How many writers.
        writers: usize,
        /// Payload of one event.
        payload_bytes: usize,
        /// Events in each atomic write.
        batch: usize,
        /// Tags of each event, the same for all.
        tags: usize,
    },
    /// Such writers, of the very events that the actors of [`Point::Persist`] store, encoded beforehand: with manifest and CBOR they are
    /// some 30 bytes larger than their payload.
    AppendEncoded {
        /// How many writers.
        writers: usize,
        /// Payload of one event, before it is encoded.
        payload_bytes: usize,
    },
    /// Whole replays, again and again.
    Replay {
        /// How many journals.
        journals: usize,
        /// Events of each.
        events_each: usize,
        /// Payload of one event.
        payload_bytes: usize,
    },
    /// Linearizable reads of the highest sequence number.
    Highest {
        /// How many clients read at the same time.
        clients: usize,
    },
    /// Persistent actors that persist an event for each command, and handle the next one when it is stored.
    Persist {
        /// How many actors.
        actors: usize,
        /// Payload of one event.
        payload_bytes: usize,
        /// How the commands come.
        commands: Commands,
    },
    /// Persistent actors that are asked, and that take snapshots, keep two, and delete the events behind them.
    Retain {
        /// How many actors.
        actors: usize,
        /// Payload of one event.
        payload_bytes: usize,
        /// Events from one snapshot to the next.
        snapshot_every: u64,
    },
    /// Readers that go through journals which were written in turn, an event at a time, again and again.
    CatchUp {
        /// How many journals.
        journals: usize,
        /// Events of each.
        events_each: usize,
        /// Payload of one event.
        payload_bytes: usize,
        /// Who reads.
        readers: Readers,
    },
    /// Readers that follow writers which append and wait: an event counts, and is timed, until it is read.
    Follow {
        /// How many writers.
        writers: usize,
        /// Payload of one event.
        payload_bytes: usize,
        /// Who reads.
        readers: Readers,
    },
    /// Persistent actors that start at once and recover, all of them again and again.
    Recover {
        /// How many actors.
        actors: usize,
        /// Events of each.
        events_each: usize,
        /// Payload of one event.
        payload_bytes: usize,
    },
    /// Persistent actors that start, persist an event, and then have nothing to do: what they take of this process's memory.
    Idle {
        /// How many actors.
        actors: usize,
    },
}

/// How commands come to a persistent actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Commands {
    /// A task of its own asks, with a deadline, and sends the next one when it has the answer: what that task costs is measured too.
    Asked,
    /// They wait in its mailbox, as in Akka's `JournalPerfSpec`: it persists as fast as it can.
    Waiting,
}

/// Who reads the events of many journals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Readers {
    /// One, by a tag that all events have.
    Tag,
    /// So many, each its range of the slices: a power of two.
    Slices(u16),
}

impl fmt::Display for Readers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag => f.write_str("by tag"),
            Self::Slices(ranges) => write!(f, "by {ranges} ranges of slices"),
        }
    }
}

/// Which points are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Appends, replays, highest reads and actors.
    All,
    /// Appends only.
    Append,
    /// Replays only.
    Replay,
    /// Highest reads only.
    Highest,
    /// Persistent actors only, many of them in turns with as many writers of the client.
    Actors,
    /// Persistent actors with snapshots and deletions: by themselves, as the nodes give space back afterwards.
    Retention,
    /// Readers of many journals only.
    Queries,
    /// The memory of idle actors: always by itself, as what earlier points have freed would hide some of it.
    IdleActors,
}

/// Actors whose commands come in either way, and as many writers: of the bare payload, and of the very events that the actors store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// How many of each.
    pub actors: usize,
    /// Payload of one event.
    pub payload_bytes: usize,
}

/// The points of a run, and how long each is measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// What is measured first, in turns.
    pub comparison: Option<Comparison>,
    /// The points, in order.
    pub points: Vec<Point>,
    /// How long each is under load before it is measured.
    pub warm_up: Duration,
    /// How long each is measured.
    pub duration: Duration,
}

impl Plan {
    /// The points that the product is judged by.
    #[must_use]
    pub fn standard(scope: Scope, warm_up: Duration, duration: Duration) -> Self {
        let append = |writers, payload_bytes, batch| Point::Append { writers, payload_bytes, batch, tags: 0 };
        let appends = [
            append(1, SMALL_BYTES, 1),
            append(16, SMALL_BYTES, 1),
            append(128, SMALL_BYTES, 1),
            append(1024, SMALL_BYTES, 1),
            append(16, SMALL_BYTES, 100),
            append(1, LARGE_BYTES, 1),
            append(16, LARGE_BYTES, 1),
            append(128, LARGE_BYTES, 1),
            append(1024, LARGE_BYTES, 1),
        ];
        let replays = [
            Point::Replay { journals: 1, events_each: 100_000, payload_bytes: SMALL_BYTES },
            Point::Replay { journals: 1_000, events_each: 100, payload_bytes: SMALL_BYTES },
        ];
        let highest = [Point::Highest { clients: 128 }];
        let recover = |actors, events_each| Point::Recover { actors, events_each, payload_bytes: SMALL_BYTES };
        let persist = |actors, commands| Point::Persist { actors, payload_bytes: SMALL_BYTES, commands };
        let comparison = (scope == Scope::Actors).then_some(Comparison { actors: 1024, payload_bytes: SMALL_BYTES });
        let mut points = Vec::new();
        if matches!(scope, Scope::All | Scope::Append) {
            points.extend(appends);
        }
        if matches!(scope, Scope::All | Scope::Replay) {
            points.extend(replays);
        }
        if matches!(scope, Scope::All | Scope::Highest) {
            points.extend(highest);
        }
        if scope == Scope::All {
            points.extend([persist(1024, Commands::Asked), persist(1024, Commands::Waiting)]);
        }
        if matches!(scope, Scope::All | Scope::Actors) {
            points.extend([persist(1, Commands::Asked), recover(1, 10_000), recover(1_000, 100)]);
        }
        if scope == Scope::Retention {
            let retain = |snapshot_every| Point::Retain { actors: 1024, payload_bytes: SMALL_BYTES, snapshot_every };
            points.extend([persist(1024, Commands::Asked), retain(100), retain(10)]);
        }
        if scope == Scope::Queries {
            points.extend(queries());
        }
        if scope == Scope::IdleActors {
            points.push(Point::Idle { actors: 100_000 });
        }
        Self { comparison, points, warm_up, duration }
    }
}

fn queries() -> [Point; 6] {
    let catch_up = |journals, events_each, readers| Point::CatchUp { journals, events_each, payload_bytes: SMALL_BYTES, readers };
    let follow = |readers| Point::Follow { writers: 128, payload_bytes: SMALL_BYTES, readers };
    [
        catch_up(1_000, 200, Readers::Tag),
        catch_up(1_000, 200, Readers::Slices(16)),
        catch_up(50_000, 4, Readers::Tag),
        catch_up(50_000, 4, Readers::Slices(16)),
        follow(Readers::Tag),
        follow(Readers::Slices(16)),
    ]
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Append { writers: 1, payload_bytes, batch: 1, tags: 0 } => write!(f, "append, one writer, {payload_bytes} B"),
            Self::Append { writers, payload_bytes, batch: 1, tags: 0 } => {
                write!(f, "append, {writers} writers, {payload_bytes} B")
            }
            Self::Append { writers: 1, payload_bytes, batch, tags: 0 } => {
                write!(f, "append, one writer x {batch} events, {payload_bytes} B")
            }
            Self::Append { writers, payload_bytes, batch, tags: 0 } => {
                write!(f, "append, {writers} writers x {batch} events, {payload_bytes} B")
            }
            &Self::Append { writers, payload_bytes, batch, tags } => {
                write!(f, "{}, {tags} tags", Self::Append { writers, payload_bytes, batch, tags: 0 })
            }
            Self::AppendEncoded { writers, payload_bytes } => {
                write!(f, "append, {writers} writers of the actors' events, {payload_bytes} B")
            }
            Self::Replay { journals: 1, events_each, payload_bytes } => {
                write!(f, "replay one journal of {events_each}, {payload_bytes} B")
            }
            Self::Replay { journals, events_each, payload_bytes } => {
                write!(f, "replay {journals} journals of {events_each}, {payload_bytes} B")
            }
            Self::Highest { clients } => write!(f, "highest number, {clients} clients"),
            Self::Persist { actors: 1, payload_bytes, commands: Commands::Asked } => {
                write!(f, "persist, one actor that is asked, {payload_bytes} B")
            }
            Self::Persist { actors, payload_bytes, commands: Commands::Asked } => {
                write!(f, "persist, {actors} actors that are asked, {payload_bytes} B")
            }
            Self::Persist { actors, payload_bytes, commands: Commands::Waiting } => {
                write!(f, "persist, {actors} actors whose commands wait, {payload_bytes} B")
            }
            Self::Retain { actors, payload_bytes, snapshot_every } => {
                write!(f, "persist, {actors} actors, snapshot every {snapshot_every}, {payload_bytes} B")
            }
            Self::CatchUp { journals, events_each, payload_bytes, readers } => {
                write!(f, "read {journals} journals of {events_each} {readers}, {payload_bytes} B")
            }
            Self::Follow { writers, payload_bytes, readers } => {
                write!(f, "follow {writers} writers {readers}, {payload_bytes} B")
            }
            Self::Recover { actors: 1, events_each, payload_bytes } => {
                write!(f, "recover one actor of {events_each}, {payload_bytes} B")
            }
            Self::Recover { actors, events_each, payload_bytes } => {
                write!(f, "recover {actors} actors of {events_each}, {payload_bytes} B")
            }
            Self::Idle { actors } => write!(f, "idle, {actors} actors"),
        }
    }
}
