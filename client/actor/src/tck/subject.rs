//! What is examined: a store, what it can do, and what is done to it around each case.

use std::time::Duration;

use cairn_client::{Payload, PersistenceId, SequenceNumber};
use futures::future::LocalBoxFuture;

use super::read_side::ReadSide;
use crate::ActorSystem;
use crate::store::{Answer, Store};

/// What some stores cannot do; the cases that need it are skipped for them.
///
/// Akka: `CapabilityFlag`, `JournalCapabilityFlags`, `SnapshotStoreCapabilityFlags`
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Capability {
    /// Keeps serializer id, manifest and bytes of a payload apart.
    ///
    /// Akka: `supportsSerialization`.
    Serialization,
    /// Keeps an event's and a snapshot's metadata.
    ///
    /// Akka: `supportsMetadata`.
    Metadata,
    /// Stores several events all or none. A store that cannot is given each in an atomic write of its own, by the cases that are not
    /// about this.
    ///
    /// Akka: `supportsAtomicPersistAllOfSeveralEvents`.
    AtomicWrites,
    /// Refuses what it cannot store ([`Subject::unstorable`]), for ever, and alone: what stands beside it in a call is stored. Asked
    /// [beforehand](crate::store::JournalStore::admit), it says so.
    ///
    /// Akka: `supportsRejectingNonSerializableObjects`.
    Rejection,
    /// A range that begins in a deleted prefix gives what is left of it.
    ///
    /// Akka: `supportsReplayWindowSpanningDeletedPrefix`.
    DeletedPrefix,
    /// Refuses a number that is taken or was, and a write that expects another highest one; takes the same write of the same writer again as the one that it is.
    Duplicates,
    /// A claim fences the writers before it.
    Claims,
    /// Shows events as they are stored.
    Follow,
    /// Keeps snapshots beside events: a journal alone does not.
    Snapshots,
    /// Keeps more than the newest snapshot.
    ///
    /// Akka: the negation of `only-one-snapshot`.
    ManySnapshots,
    /// Saves at one number that are under way together are applied in the order in which they were begun.
    ///
    /// Akka: `SupportsConcurrentSaves`.
    OrderedSaves,
    /// [`Subject::restart`] starts everything anew.
    Restart,
    /// [`Subject::disturb`] breaks something that the store must survive.
    Disturbance,
    /// [`Subject::stop_at`] stops a write at a chosen step.
    Steps,
    /// [`Subject::cut_off`] puts the store out of reach.
    Outage,
    /// What it sends is counted ([`Subject::sent_bytes`]).
    Metered,
    /// Is worth being measured.
    Performance,
    /// Persistent actors and durable states are tried on it ([`Subject::actors`]).
    Actors,
    /// Finds events by tag and by slice, and names its journals ([`Subject::read_side`]).
    Queries,
}

/// How much is asked of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effort {
    /// Events of a round that is measured.
    ///
    /// Akka: `eventsCount`.
    pub events: u64,
    /// How often it is measured.
    ///
    /// Akka: `measurementIterations`.
    pub rounds: u32,
    /// How long a round may take.
    ///
    /// Akka: `awaitDurationMillis`.
    pub round_time_max: Duration,
    /// Deleted events behind which a replay is measured.
    pub prefix_events: u64,
    /// How much may be sent to a reader that takes nothing more, in bytes.
    pub read_ahead_bytes_max: u64,
    /// How many times something is broken.
    pub disturbances: u32,
    /// The longest payload that is tried, in bytes.
    pub payload_bytes_max: usize,
    /// The longest snapshot that is tried, in bytes.
    ///
    /// Akka: `snapshotByteSizeLimit`.
    pub snapshot_bytes_max: usize,
    /// How long a case may take.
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

/// What a hook does.
pub type Hook<'a> = LocalBoxFuture<'a, ()>;

/// A store that is examined.
pub trait Subject {
    /// The store.
    fn store(&self) -> &dyn Store;

    /// The same data by another way: another connection, or another node. The same store unless it is told.
    fn second_store(&self) -> &dyn Store {
        self.store()
    }

    /// Reads of a journal's highest number, one at each node that can be asked by itself.
    fn highest_at_each_node(&self, _persistence_id: &PersistenceId) -> Vec<Answer<'_, SequenceNumber>> {
        Vec::new()
    }

    /// Whether it can do something; by default all but what hooks do to it. What a hook says nothing of is left out in any case:
    /// [`Subject::unstorable`], [`Subject::sent_bytes`], [`Subject::actors`], [`Subject::read_side`], [`Subject::steps`].
    ///
    /// Akka: `supportsSerialization` and the other questions; `CapabilityFlag.on`, `CapabilityFlag.off`
    fn can(&self, capability: Capability) -> bool {
        !matches!(capability, Capability::Restart | Capability::Disturbance | Capability::Outage)
    }

    /// Persistent actors on it, such as `Some(ActorSystem::new(store.clone()))`; none leaves out the cases that need them.
    fn actors(&self) -> Option<ActorSystem> {
        None
    }

    /// Its queries, such as `Some(Box::new(ReadJournal::new(cairn.clone())))`; none leaves out their cases.
    fn read_side(&self) -> Option<Box<dyn ReadSide + '_>> {
        None
    }

    /// What the names of its journals begin with: something of its own for each run, if the store is not empty at the start.
    fn prefix(&self) -> String {
        "tck-".to_owned()
    }

    /// How much is asked of it.
    fn effort(&self) -> Effort {
        Effort::default()
    }

    /// A payload that it must refuse; none if it takes everything.
    fn unstorable(&self) -> Option<Payload> {
        None
    }

    /// How many bytes the store has sent so far; none if nobody counts.
    fn sent_bytes(&self) -> Option<u64> {
        None
    }

    /// Called before a case.
    ///
    /// Akka: `beforeAll`, `preparePersistenceId`, `Initialize`.
    fn before<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Called once in a case at most, when it has written what it begins with, before it does what it is about: the place to kill a leader.
    fn between<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Called after a case.
    ///
    /// Akka: `afterAll`.
    fn after<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(std::future::ready(()))
    }

    /// Breaks something that the store must survive, and gives back when it is broken and mended: a leader that is killed and comes
    /// back, say.
    fn disturb(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// The steps that a write takes from its caller to its answer, by names of the subject's choice; none if it cannot be stopped at any.
    fn steps(&self) -> &[&'static str] {
        &[]
    }

    /// Lets a write of [`Subject::store`] come as far as one of the [steps](Subject::steps), and no further. The write begins when `write`
    /// is polled, which is ready when it is answered.
    fn stop_at<'a>(&'a self, _step: &'a str, write: Hook<'a>) -> Hook<'a> {
        write
    }

    /// Kills the leader of a write that was [stopped](Subject::stop_at). It comes back before the next one, or [`Subject::after`] the case;
    /// at once if the store cannot serve without it.
    fn kill_leader(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Lets the store go on after a write was [stopped](Subject::stop_at). One that had not come to its leader is lost.
    fn resume(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Puts the store out of reach until the case is over: [`Subject::after`] mends it.
    fn cut_off(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Stops everything and starts it again, with what it had stored.
    fn restart(&self) -> Hook<'_> {
        Box::pin(std::future::ready(()))
    }
}
