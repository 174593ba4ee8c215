//! A store wrapper with circuit breakers.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_client::{Criteria, Deletion, Event, NewSnapshot, PersistenceId, SequenceNumber, Snapshot, Write, WriteReply};
use cairn_machine::{SLICES, Slice};

use super::guard::Access;
use super::{CircuitBreakerSettings, Guard};
use crate::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};

/// A store wrapper with separate circuit breakers for journal and snapshot calls: one pair in total, or one pair [per
/// shard](Self::per_shard).
///
/// The breakers guard the start of a recovery, writes, deletions, reads of the highest sequence number, and all snapshot
/// operations. Event streams are not guarded, because they may be long-lived. A recovery that may load a snapshot goes through
/// the journal breaker, with the sum of both call timeouts.
///
/// A refused call fails with [`Error::Unavailable`](cairn_client::Error::Unavailable). A call that times out fails with
/// [`Error::Unknown`](cairn_client::Error::Unknown), or with `Unavailable` if it only reads. A refusal describes only the refused
/// call: if that was a retry of a write with an unknown outcome, the outcome is still unknown.
///
/// To observe the breakers, wrap the store in an `Arc` and give the actor system a clone.
///
/// Akka: the circuit breakers of `AsyncWriteJournal` and `SnapshotStore`.
#[derive(Debug)]
pub struct GuardedStore<S> {
    store: S,
    seed: u64,
    /// Indexed by shard.
    journals: Vec<Guard>,
    snapshots: Vec<Guard>,
}

impl<S> GuardedStore<S> {
    /// Wraps `store` with the default settings for journals and snapshots. `seed` seeds the jitter.
    #[must_use]
    pub fn new(store: S, seed: u64) -> Self {
        Self::with_settings(store, CircuitBreakerSettings::journal(), CircuitBreakerSettings::snapshots(), seed)
    }

    /// Wraps `store` with the given settings for journals and snapshots. `seed` seeds the jitter.
    ///
    /// # Panics
    /// If the settings are invalid. See [`CircuitBreaker::new`](super::CircuitBreaker::new).
    #[must_use]
    pub fn with_settings(store: S, journals: CircuitBreakerSettings, snapshots: CircuitBreakerSettings, seed: u64) -> Self {
        let (journals, snapshots) = guards(1, journals, snapshots, seed);
        Self { store, seed, journals, snapshots }
    }

    /// Replaces the breakers with a closed pair for each shard, so that a shard without a quorum does not affect actors on other
    /// shards. [`Cairn::shards`](cairn_client::Cairn::shards) returns the shard count.
    ///
    /// # Panics
    /// If `shards` is not a valid shard count: a power of two up to 1024.
    #[must_use]
    pub fn per_shard(self, shards: u16) -> Self {
        assert!(
            shards.is_power_of_two() && shards <= SLICES,
            "the shard count must be a power of two up to {SLICES}, got {shards}"
        );
        let (journals, snapshots) = guards(shards, self.journals[0].settings(), self.snapshots[0].settings(), self.seed);
        Self { journals, snapshots, ..self }
    }

    /// Returns the journal breakers: a single one, or one per shard in shard order.
    #[must_use]
    pub fn journals(&self) -> &[Guard] {
        &self.journals
    }

    /// Returns the snapshot breakers: a single one, or one per shard in shard order.
    #[must_use]
    pub fn snapshots(&self) -> &[Guard] {
        &self.snapshots
    }

    /// Returns the wrapped store. Calls on it bypass the breakers.
    pub fn store(&self) -> &S {
        &self.store
    }

    fn journal(&self, persistence_id: &PersistenceId) -> &Guard {
        of_shard(&self.journals, persistence_id)
    }

    fn snapshot(&self, persistence_id: &PersistenceId) -> &Guard {
        of_shard(&self.snapshots, persistence_id)
    }
}

/// Creates the journal and snapshot breakers, each with its own seed.
fn guards(
    shards: u16,
    journals: CircuitBreakerSettings,
    snapshots: CircuitBreakerSettings,
    seed: u64,
) -> (Vec<Guard>, Vec<Guard>) {
    let seed = |ordinal: u16| seed.wrapping_add(ordinal.into());
    let name = |name: &'static str, shard| if shards == 1 { name.into() } else { Cow::from(format!("{name} of shard {shard}")) };
    let of =
        |what, settings, first| (0..shards).map(|shard| Guard::new(name(what, shard), settings, seed(first + shard))).collect();
    (of("journals", journals, 0), of("snapshots", snapshots, shards))
}

/// Returns the breaker for a persistence id's shard.
fn of_shard<'a>(guards: &'a [Guard], persistence_id: &PersistenceId) -> &'a Guard {
    let shards = u16::try_from(guards.len()).expect("the shard count fits in u16");
    &guards[usize::from(Slice::of(persistence_id).shard(shards).0)]
}

/// Adds two timeouts, where zero means no timeout.
fn add_timeouts(first: Duration, second: Duration) -> Duration {
    if first.is_zero() || second.is_zero() { Duration::ZERO } else { first.saturating_add(second) }
}

impl<S: JournalStore> JournalStore for GuardedStore<S> {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        // A recovery that claims the journal is a write.
        let access = if request.writer.is_some() { Access::Write } else { Access::Read };
        let journal = self.journal(&request.persistence_id);
        let mut call_timeout = journal.settings().call_timeout;
        if request.criteria.is_some() {
            // The response includes the whole snapshot, which may take as long as a separate load.
            call_timeout = add_timeouts(call_timeout, self.snapshot(&request.persistence_id).settings().call_timeout);
        }
        Box::pin(journal.call_within(call_timeout, access, self.store.recover(request)))
    }

    fn admit(&self, events: &[Event]) -> Result<(), String> {
        self.store.admit(events)
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        Box::pin(self.journal(&write.persistence_id).call(Access::Write, self.store.write(write)))
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        self.store.replay(persistence_id, numbers, max)
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        self.store.follow(persistence_id, from)
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        Box::pin(self.journal(persistence_id).call(Access::Read, self.store.highest(persistence_id)))
    }

    fn removed_to(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        Box::pin(self.journal(persistence_id).call(Access::Read, self.store.removed_to(persistence_id)))
    }

    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        Box::pin(self.journal(persistence_id).call(Access::Write, self.store.delete_to(persistence_id, to, deletion, claim)))
    }
}

impl<S: SnapshotStore> SnapshotStore for GuardedStore<S> {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        Box::pin(self.snapshot(persistence_id).call(Access::Read, self.store.load(persistence_id, criteria)))
    }

    fn numbers_below(&self, persistence_id: &PersistenceId, number: SequenceNumber, max: u64) -> Answer<'_, Vec<SequenceNumber>> {
        Box::pin(self.snapshot(persistence_id).call(Access::Read, self.store.numbers_below(persistence_id, number, max)))
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        Box::pin(self.snapshot(persistence_id).call(Access::Write, self.store.save(persistence_id, snapshot, claim)))
    }

    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        Box::pin(self.snapshot(persistence_id).call(Access::Write, self.store.delete(persistence_id, number, timestamp, claim)))
    }

    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        Box::pin(self.snapshot(persistence_id).call(Access::Write, self.store.delete_matching(persistence_id, criteria, claim)))
    }
}
