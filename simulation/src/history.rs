//! The client history: every request and its outcome. All journal and snapshot properties are checked against it.
//!
//! Invariants:
//! - An operation starts before its request is sent and ends after its response arrives. Any effect lies in between. An operation
//!   with an unknown outcome takes effect at any time after its start, or never.
//! - The history holds only what a user can observe, and nothing about Cairn's internals.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;

use crate::workload::payload::Stamp;

/// An operation's index in the history, in order of start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct OperationId(pub usize);

/// One client call and its outcome.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Operation {
    /// The client's number.
    pub client: u16,
    /// Start time, since the start of the run.
    pub began: Duration,
    /// End time, or `None` if the run ended first.
    pub ended: Option<Duration>,
    /// The journal. Empty for operations on a shard.
    pub persistence_id: String,
    /// The request.
    pub call: Call,
    /// The outcome.
    pub outcome: Outcome,
}

/// Formats a history for a file: one line per operation, with its index followed by its JSON.
pub fn history_lines(operations: &[Operation]) -> String {
    let line = |(id, operation)| format!("{id} {}\n", serde_json::to_string(operation).expect("an operation is plain data"));
    operations.iter().enumerate().map(line).collect()
}

/// An event's sequence number and stamp.
pub type Numbered = (u64, Stamp);

/// The requested consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Fresh {
    /// Linearizable.
    Strong,
    /// The journal must have reached at least this sequence number.
    AtLeast(u64),
    /// The node's local state, which may be stale.
    Local,
}

/// Inclusive bounds that select snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Bounds {
    /// Minimum and maximum sequence number.
    pub numbers: (u64, u64),
    /// Minimum and maximum timestamp.
    pub timestamps: (i64, i64),
}

impl Bounds {
    /// Whether a sequence number is within the bounds.
    pub fn admit_number(&self, number: u64) -> bool {
        (self.numbers.0..=self.numbers.1).contains(&number)
    }

    /// Whether a snapshot is within the bounds.
    pub fn admit(&self, number: u64, timestamp: i64) -> bool {
        self.admit_number(number) && (self.timestamps.0..=self.timestamps.1).contains(&timestamp)
    }
}

/// Selects the events of a shard that meet both conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Filter {
    /// The required tag, if any.
    pub tag: Option<String>,
    /// The required slice range, inclusive, if any.
    pub slices: Option<(u16, u16)>,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Call {
    /// Claim the journal.
    Claim {
        /// The writer name. Repeating a claim under the same name is idempotent. `None` if the client generated one.
        writer: Option<String>,
        /// Whether it is the first step of a recovery, in which the node claims whichever epoch is next.
        recovers: bool,
        /// The epoch that it is conditional on: it is rejected if another writer has claimed since. `None` if unconditional.
        former: Option<u64>,
    },
    /// Append one or more atomic writes.
    Write {
        /// The writer's name.
        writer: String,
        /// The writer's epoch, if it has claimed the journal.
        epoch: Option<u64>,
        /// The expected highest sequence number.
        after: Option<u64>,
        /// The events of each atomic write.
        atomic_writes: Vec<Vec<Numbered>>,
    },
    /// Read the highest sequence number.
    Highest {
        /// The requested consistency.
        fresh: Fresh,
        /// The node to read from, or `None` for any.
        node: Option<u64>,
    },
    /// Replay events.
    Replay {
        /// The first sequence number, inclusive.
        from: u64,
        /// The last sequence number, inclusive.
        to: u64,
        /// The maximum number of events.
        max: u64,
        /// Whether to include soft-deleted events.
        include_deleted: bool,
        /// The requested consistency.
        fresh: Fresh,
        /// The node to read from, or `None` for any.
        node: Option<u64>,
        /// In a recovery, the snapshot that preceded the events.
        after: Option<ReadSnapshot>,
        /// In a recovery, the highest sequence number that its claim returned.
        claimed_at: Option<u64>,
    },
    /// Delete events up to a sequence number.
    DeleteTo {
        /// The last sequence number to delete.
        to: u64,
        /// Whether the deletion is permanent rather than soft.
        permanent: bool,
        /// The writer epoch sent with the request.
        epoch: Option<u64>,
    },
    /// Save a snapshot.
    SaveSnapshot {
        /// Its sequence number.
        number: u64,
        /// The caller's timestamp, if any.
        timestamp: Option<i64>,
        /// The stamp of its payload.
        stamp: Stamp,
        /// The writer epoch sent with the request.
        epoch: Option<u64>,
    },
    /// Load the newest snapshot within bounds.
    LoadSnapshot(Bounds),
    /// Delete one snapshot.
    DeleteSnapshot {
        /// Its sequence number.
        number: u64,
        /// Its timestamp, or 0 for any.
        timestamp: i64,
    },
    /// Delete snapshots within bounds.
    DeleteSnapshots(Bounds),
    /// Follow (tail) a journal.
    Follow {
        /// The first sequence number.
        from: u64,
    },
    /// Follow a shard in position order.
    FollowShard {
        /// The shard.
        shard: u16,
        /// Start after this position.
        after: u64,
        /// The events to return.
        filter: Filter,
    },
    /// Follow a shard's new journals, each at its first position.
    FollowBeginnings {
        /// The shard.
        shard: u16,
        /// Start after this position.
        after: u64,
    },
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Outcome {
    /// Still in flight.
    Pending,
    /// It got a response.
    Ok(Response),
    /// It definitely had no effect. Holds the error.
    NotApplied(String),
    /// It may have taken effect, or may do so later. Holds the error.
    Unknown(String),
    /// The response is invalid under any history, such as a corrupt payload. Holds a description.
    Wrong(String),
}

/// The response to a call.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Response {
    /// The journal is claimed.
    Claimed {
        /// The new epoch.
        epoch: u64,
        /// The highest sequence number at that time.
        highest: u64,
    },
    /// The result of each atomic write.
    Written(Vec<Written>),
    /// The journal's highest sequence number and other counters.
    Highest {
        /// The highest sequence number.
        highest: u64,
        /// The delete watermark.
        deleted_to: u64,
        /// The writer's epoch.
        epoch: u64,
        /// How many snapshots were ever saved.
        saves: u64,
    },
    /// The result of a replay.
    Replayed {
        /// The events returned.
        events: Vec<ReadEvent>,
        /// How the replay ended.
        end: Ending,
        /// The reader's longest wait for the next item.
        waited: Duration,
    },
    /// Events were deleted.
    Deleted {
        /// The delete watermark.
        to: u64,
    },
    /// The snapshot is saved.
    Saved {
        /// The snapshot's timestamp.
        timestamp: i64,
        /// The journal's save count after this save, starting at 1.
        save_number: u64,
    },
    /// The snapshot that was found.
    Loaded(Option<ReadSnapshot>),
    /// Snapshots were deleted.
    SnapshotsDeleted,
    /// The result of following a journal or a shard.
    Followed {
        /// The events returned, each with its persistence id.
        events: Vec<(String, ReadEvent)>,
        /// The offset that the stream reported: a position, or a sequence number for a journal.
        to: u64,
        /// Whether the stream ran to its end, as a current query does.
        is_complete: bool,
    },
    /// The result of following a shard's new journals.
    Begun {
        /// The persistence ids, each with the position of its first event.
        journals: Vec<(String, u64)>,
        /// The position that the stream reported.
        to: u64,
        /// Whether the stream ran to its end, as a current query does.
        is_complete: bool,
    },
}

/// How a replay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Ending {
    /// It completed.
    Whole {
        /// The journal's highest sequence number.
        highest: u64,
        /// Its delete watermark.
        deleted_to: u64,
    },
    /// It failed because its next events were deleted.
    Gone,
    /// It failed for another reason.
    Broken,
}

impl Ending {
    /// The highest sequence number and the delete watermark, if the replay completed.
    pub(crate) fn watermarks(self) -> Option<(u64, u64)> {
        let Self::Whole { highest, deleted_to } = self else { return None };
        Some((highest, deleted_to))
    }
}

/// The result of one atomic write.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Written {
    /// It is stored.
    Stored {
        /// The highest sequence number before it.
        previous: u64,
        /// The position of its first event.
        position: u64,
        /// Its timestamp, in microseconds since the Unix epoch.
        timestamp: i64,
    },
    /// It was rejected. Holds the reason.
    Refused(String),
    /// It is no longer known whether an earlier attempt stored it.
    Forgotten,
}

/// An event that was read back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReadEvent {
    /// Its sequence number.
    pub number: u64,
    /// The stamp of its payload.
    pub stamp: Stamp,
    /// Its position.
    pub position: u64,
    /// The first sequence number of its atomic write.
    pub write_first: u64,
    /// The writer's name.
    pub writer: String,
    /// Its timestamp, in microseconds since the Unix epoch.
    pub timestamp: i64,
    /// Whether it is soft-deleted.
    pub deleted: bool,
}

/// A snapshot that was loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ReadSnapshot {
    /// Its sequence number.
    pub number: u64,
    /// Its timestamp.
    pub timestamp: i64,
    /// The stamp of its payload.
    pub stamp: Stamp,
}

impl Operation {
    /// Whether it was acknowledged as storing or deleting something.
    pub fn is_acknowledged(&self) -> bool {
        let Outcome::Ok(response) = &self.outcome else { return false };
        match response {
            Response::Written(outcomes) => outcomes.iter().any(|outcome| matches!(outcome, Written::Stored { .. })),
            Response::Deleted { .. } | Response::Saved { .. } | Response::SnapshotsDeleted => true,
            _ => false,
        }
    }
}

#[cfg(test)]
impl Operation {
    /// A test operation on `account-1`, with times in seconds. Without a response, its outcome is unknown.
    pub(crate) fn of_test((began, ended): (u64, u64), call: Call, response: Option<Response>) -> Self {
        Self {
            client: 1,
            began: Duration::from_secs(began),
            ended: Some(Duration::from_secs(ended)),
            persistence_id: "account-1".to_owned(),
            call,
            outcome: response.map_or_else(|| Outcome::Unknown("no response".to_owned()), Outcome::Ok),
        }
    }
}

/// Records operations. Clones share the history.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Arc<Mutex<Vec<Operation>>>,
    /// The start of a real-time history. `None` uses simulated time.
    began: Option<tokio::time::Instant>,
}

impl History {
    /// Creates a history that uses real time.
    pub fn in_real_time() -> Self {
        Self { began: Some(tokio::time::Instant::now()), ..Self::default() }
    }

    /// Time since the start of the history.
    pub fn now(&self) -> Duration {
        self.began.map_or_else(now, |began| began.elapsed())
    }

    /// Records the start of an operation.
    pub fn begin(&self, client: u16, persistence_id: &str, call: Call) -> OperationId {
        self.begin_at(self.now(), client, persistence_id, call)
    }

    /// Records an operation that started earlier, for calls whose parameters are only known afterwards.
    pub fn begin_at(&self, began: Duration, client: u16, persistence_id: &str, call: Call) -> OperationId {
        let mut operations = self.lock();
        operations.push(Operation {
            client,
            began,
            ended: None,
            persistence_id: persistence_id.to_owned(),
            call,
            outcome: Outcome::Pending,
        });
        OperationId(operations.len() - 1)
    }

    /// Records the end of an operation.
    pub fn end(&self, id: OperationId, outcome: Outcome) {
        let ended = self.now();
        let mut operations = self.lock();
        let operation = &mut operations[id.0];
        operation.ended = Some(ended);
        operation.outcome = outcome;
        tracing::debug!(target: "history", id = id.0, ?operation, "ended");
    }

    /// All operations in order of start.
    pub fn operations(&self) -> Vec<Operation> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Operation>> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Simulated time since the start of the run, as seen by the current host.
pub(crate) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}
