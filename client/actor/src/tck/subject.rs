//! The store under test, its capabilities, and the hooks around each case.

use std::time::Duration;

use cairn_client::{Payload, PersistenceId, SequenceNumber};
use futures::future::LocalBoxFuture;

use super::read_side::ReadSide;
use crate::ActorSystem;
use crate::store::{Answer, Store};

/// An optional feature of a store. Cases that require a missing capability are skipped.
///
/// Akka: `CapabilityFlag`, `JournalCapabilityFlags`, `SnapshotStoreCapabilityFlags`
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Capability {
    /// Preserves a payload's serializer id, manifest and bytes.
    ///
    /// Akka: `supportsSerialization`.
    Serialization,
    /// Preserves the metadata of events and snapshots.
    ///
    /// Akka: `supportsMetadata`.
    Metadata,
    /// Stores several events atomically. Without it, cases that do not test atomicity write one event per atomic write.
    ///
    /// Akka: `supportsAtomicPersistAllOfSeveralEvents`.
    AtomicWrites,
    /// Permanently refuses a payload that it cannot store ([`Subject::unstorable`]), while storing the other atomic writes of the
    /// call. It also reports the payload in [`admit`](crate::store::JournalStore::admit).
    ///
    /// Akka: `supportsRejectingNonSerializableObjects`.
    Rejection,
    /// Replays the remaining events of a range that starts in a deleted prefix.
    ///
    /// Akka: `supportsReplayWindowSpanningDeletedPrefix`.
    DeletedPrefix,
    /// Refuses a sequence number that is or was in use, and a write that expects a different highest number. Treats a retry of
    /// the same write by the same writer as idempotent.
    Duplicates,
    /// A claim fences all earlier writers.
    Claims,
    /// Pushes new events to subscribers as they are stored.
    Follow,
    /// Stores snapshots as well as events.
    Snapshots,
    /// Keeps older snapshots as well as the latest.
    ///
    /// Akka: the negation of `only-one-snapshot`.
    ManySnapshots,
    /// Applies concurrent saves at one sequence number in the order in which they started.
    ///
    /// Akka: `SupportsConcurrentSaves`.
    OrderedSaves,
    /// The subject implements [`Subject::restart`].
    Restart,
    /// The subject implements [`Subject::disturb`].
    Disturbance,
    /// The subject can pause a write at a chosen step with [`Subject::stop_at`].
    Steps,
    /// The subject can make the store unreachable with [`Subject::cut_off`].
    Outage,
    /// The subject counts the bytes that the store sends ([`Subject::sent_bytes`]).
    Metered,
    /// The performance cases apply to the store.
    Performance,
    /// The subject provides an actor system ([`Subject::actors`]), for the cases with actors and durable states.
    Actors,
    /// Supports queries by tag and by slice, and lists its persistence ids ([`Subject::read_side`]).
    Queries,
}

/// The workload sizes and limits of a TCK run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effort {
    /// Events per measured round.
    ///
    /// Akka: `eventsCount`.
    pub events: u64,
    /// The number of measured rounds.
    ///
    /// Akka: `measurementIterations`.
    pub rounds: u32,
    /// The time limit for a round. The report marks a higher mean, but the case does not fail.
    ///
    /// Akka: `awaitDurationMillis`.
    pub round_time_max: Duration,
    /// The length, in events, of the deleted prefix in the replay performance case.
    pub prefix_events: u64,
    /// The maximum number of bytes that may be sent to a reader that has stopped reading.
    pub read_ahead_bytes_max: u64,
    /// The number of times that a case calls [`Subject::disturb`].
    pub disturbances: u32,
    /// The largest event payload to test, in bytes.
    pub payload_bytes_max: usize,
    /// The largest snapshot to test, in bytes.
    ///
    /// Akka: `snapshotByteSizeLimit`.
    pub snapshot_bytes_max: usize,
    /// The time after which a case is considered to hang.
    pub case_time_max: Duration,
}

impl Default for Effort {
    fn default() -> Self {
        Self {
            events: 10_000,
            rounds: 10,
            round_time_max: Duration::from_secs(10),
            prefix_events: 1_000_000,
            read_ahead_bytes_max: 4 * 1024 * 1024,
            disturbances: 3,
            payload_bytes_max: 3 * 1024 * 1024,
            snapshot_bytes_max: 2 * 1024 * 1024,
            case_time_max: Duration::from_secs(600),
        }
    }
}

/// The future returned by a hook.
pub type Hook<'a> = LocalBoxFuture<'a, ()>;

/// A store under test. Only [`store`](Self::store) is required.
pub trait Subject {
    /// Returns the store.
    fn store(&self) -> &dyn Store;

    /// Returns a second path to the same data, such as another connection or node. Defaults to [`store`](Self::store).
    fn second_store(&self) -> &dyn Store {
        self.store()
    }

    /// Returns a read of the journal's highest sequence number for each node that can be queried directly. The default is empty.
    fn highest_at_each_node(&self, _persistence_id: &PersistenceId) -> Vec<Answer<'_, SequenceNumber>> {
        Vec::new()
    }

    /// Returns whether the store has a capability. The default is `true` for all but `Restart`, `Disturbance` and `Outage`.
    ///
    /// Regardless of this, a capability is treated as missing if its hook returns nothing: [`Subject::unstorable`],
    /// [`Subject::sent_bytes`], [`Subject::actors`], [`Subject::read_side`] or [`Subject::steps`].
    ///
    /// Akka: `supportsSerialization` and the other flags; `CapabilityFlag.on`, `CapabilityFlag.off`
    fn can(&self, capability: Capability) -> bool {
        !matches!(capability, Capability::Restart | Capability::Disturbance | Capability::Outage)
    }

    /// Returns an actor system on the store, such as `Some(ActorSystem::new(store.clone()))`. `None` skips the cases that need
    /// actors.
    fn actors(&self) -> Option<ActorSystem> {
        None
    }

    /// Returns the store's queries, such as `Some(Box::new(ReadJournal::new(cairn.clone())))`. `None` skips the query cases.
    fn read_side(&self) -> Option<Box<dyn ReadSide + '_>> {
        None
    }

    /// Returns the prefix of all persistence ids. Make it unique per run if the store does not start empty.
    fn prefix(&self) -> String {
        "tck-".to_owned()
    }

    /// Returns the workload sizes and limits.
    fn effort(&self) -> Effort {
        Effort::default()
    }

    /// Returns a payload that the store must refuse, or `None` if it accepts everything.
    fn unstorable(&self) -> Option<Payload> {
        None
    }

    /// Returns the number of bytes that the store has sent so far, or `None` if they are not counted.
    fn sent_bytes(&self) -> Option<u64> {
        None
    }

    /// Called before a case.
    ///
    /// Akka: `beforeAll`, `preparePersistenceId`, `Initialize`.
    fn before<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Called at most once per case, between its setup and its checks. Use it to inject a fault, such as killing a leader.
    fn between<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Called after a case.
    ///
    /// Akka: `afterAll`.
    fn after<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Injects a fault that the store must survive, such as killing and restarting a leader. Completes once the fault is healed.
    fn disturb(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the steps of the write path at which a write can be paused, with names of the subject's choice. Empty if there are
    /// none.
    fn steps(&self) -> &[&'static str] {
        &[]
    }

    /// Lets a write through [`Subject::store`] run up to one of the [steps](Subject::steps), and pauses it there. Polling `write`
    /// starts the write, and it completes when the response arrives.
    fn stop_at<'a>(&'a self, _step: &'a str, write: Hook<'a>) -> Hook<'a> {
        write
    }

    /// Kills the leader of a [paused](Subject::stop_at) write. Restart it before the next write or in [`Subject::after`], or
    /// immediately if the store cannot serve without it.
    fn kill_leader(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Resumes the store after a write was [paused](Subject::stop_at). A write that had not reached its leader is lost.
    fn resume(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Makes the store unreachable for the rest of the case. [`Subject::after`] must restore it.
    fn cut_off(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Restarts the whole store, keeping its data.
    fn restart(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }
}
