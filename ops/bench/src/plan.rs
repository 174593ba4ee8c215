//! Benchmark definitions.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

/// Payload of a small event, in bytes.
const SMALL_BYTES: usize = 256;
/// Payload of a large event, in bytes.
const LARGE_BYTES: usize = 4096;

/// One benchmark configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Point {
    /// Closed-loop writers, one per journal.
    Append {
        /// The number of writers.
        writers: usize,
        /// The payload size of each event.
        payload_bytes: usize,
        /// Events in each atomic write.
        batch: usize,
        /// Tags per event. All events have the same tags.
        tags: usize,
    },
    /// Like [`Point::Append`], with pre-encoded copies of the events that the actors of [`Point::Persist`] store. The manifest
    /// and CBOR add about 30 bytes to the payload.
    AppendEncoded {
        /// The number of writers.
        writers: usize,
        /// The payload size of each event before encoding.
        payload_bytes: usize,
    },
    /// Repeated full replays.
    Replay {
        /// The number of journals.
        journals: usize,
        /// Events per journal.
        events_each: usize,
        /// The payload size of each event.
        payload_bytes: usize,
    },
    /// Linearizable reads of the highest sequence number.
    Highest {
        /// The number of concurrent clients.
        clients: usize,
    },
    /// Persistent actors that persist one event per command, and handle the next command once it is stored.
    Persist {
        /// The number of actors.
        actors: usize,
        /// The payload size of each event.
        payload_bytes: usize,
        /// How commands are sent.
        commands: Commands,
    },
    /// Persistent actors, driven by `ask`, that take snapshots, keep two, and delete older events.
    Retain {
        /// The number of actors.
        actors: usize,
        /// The payload size of each event.
        payload_bytes: usize,
        /// Events between snapshots.
        snapshot_every: u64,
    },
    /// Repeated queries over stored events. The journals are written round-robin, one event at a time.
    CatchUp {
        /// The number of journals.
        journals: usize,
        /// Events per journal.
        events_each: usize,
        /// The payload size of each event.
        payload_bytes: usize,
        /// The kind of query.
        readers: Readers,
    },
    /// Live queries that tail closed-loop writers. An event is timed from its append until it is read, and counted then.
    Follow {
        /// The number of writers.
        writers: usize,
        /// The payload size of each event.
        payload_bytes: usize,
        /// The kind of query.
        readers: Readers,
    },
    /// Persistent actors that repeatedly start and recover concurrently.
    Recover {
        /// The number of actors.
        actors: usize,
        /// Events per actor.
        events_each: usize,
        /// The payload size of each event.
        payload_bytes: usize,
    },
    /// Client-side memory of persistent actors that start, persist one event and then stay idle.
    Idle {
        /// The number of actors.
        actors: usize,
    },
}

/// How commands are sent to a persistent actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Commands {
    /// One task per actor calls `ask` with a timeout, and waits for the reply before the next call. The cost of that task is
    /// included.
    Asked,
    /// Commands are queued in the mailbox, as in Akka's `JournalPerfSpec`, so the actor persists as fast as it can.
    Waiting,
}

/// The kind of query that reads across journals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Readers {
    /// One reader, by a tag that all events have.
    Tag,
    /// This many readers, each with its own slice range. Must be a power of two.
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

/// Selects the points to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Appends, replays, reads of the highest sequence number, and actors.
    All,
    /// Appends only.
    Append,
    /// Replays only.
    Replay,
    /// Reads of the highest sequence number only.
    Highest,
    /// Persistent actors only, including an interleaved comparison with the same number of client writers.
    Actors,
    /// Persistent actors with snapshots and deletions. Runs separately because the nodes reclaim space afterwards.
    Retention,
    /// Tag and slice queries only.
    Queries,
    /// Memory of idle actors. Runs separately because reusing memory that earlier points freed would hide some of it.
    IdleActors,
}

/// Compares actors, in both [`Commands`] modes, with the same number of client writers. One set of writers appends the bare
/// payload, and another appends the encoded events that the actors store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The number of actors, and of writers, in each point.
    pub actors: usize,
    /// The payload size of each event.
    pub payload_bytes: usize,
}

/// The points of a run, and how long each is measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// An interleaved comparison, which runs first.
    pub comparison: Option<Comparison>,
    /// The points, in order.
    pub points: Vec<Point>,
    /// The warm-up time of each point.
    pub warm_up: Duration,
    /// The measured time of each point.
    pub duration: Duration,
}

impl Plan {
    /// The standard benchmark suite for `scope`.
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
