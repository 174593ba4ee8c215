//! Records the import's requests and acknowledgments, for the demo's verification and report.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::Write;
use cairn_machine::{Event, PersistenceId, SequenceNumber, ShardId, Slice, Timestamp, WriteOutcome, WriteReply};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::import::Observer;

/// An acknowledged event, as it must be read back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledged {
    /// The event.
    pub event: Event,
    /// First sequence number of its atomic write.
    pub write_first: SequenceNumber,
    /// The position in the acknowledgment.
    pub position: u64,
    /// The timestamp in the acknowledgment.
    pub timestamp: Timestamp,
}

/// Every journal with its acknowledged events, in order.
pub type Journals = BTreeMap<PersistenceId, Vec<Acknowledged>>;

/// Observes an import and gates its writes with permits.
pub struct Record {
    shards: u16,
    state: Mutex<State>,
    permits: Semaphore,
    changed: Notify,
}

struct State {
    journals: Journals,
    events: u64,
    shards: Vec<ShardWatch>,
}

/// Request statistics of one shard.
#[derive(Clone, Copy, Debug, Default)]
struct ShardWatch {
    in_flight: usize,
    /// Start of the current period with requests in flight but no acknowledgment.
    waiting_since: Option<Instant>,
    gap_longest: Duration,
    acknowledged: usize,
}

impl Record {
    /// Creates an empty record with no permits.
    pub fn new(shards: u16) -> Self {
        let state = State { journals: Journals::new(), events: 0, shards: vec![ShardWatch::default(); usize::from(shards)] };
        Self { shards, state: Mutex::new(state), permits: Semaphore::new(0), changed: Notify::new() }
    }

    /// Adds permits for `writes` more atomic writes.
    pub fn add_permits(&self, writes: usize) {
        self.permits.add_permits(writes);
    }

    /// Waits until the next atomic write may be read.
    pub async fn ready(&self) {
        self.permits.acquire().await.expect("the semaphore is never closed").forget();
    }

    /// Number of unused permits.
    pub fn available_permits(&self) -> usize {
        self.permits.available_permits()
    }

    /// Events acknowledged so far.
    pub fn events(&self) -> u64 {
        self.state().events
    }

    /// Number of writes in flight on the given shards.
    pub fn in_flight(&self, shards: &[ShardId]) -> usize {
        let state = self.state();
        shards.iter().map(|shard| state.shards[usize::from(shard.0)].in_flight).sum()
    }

    /// Number of writes in flight on all shards.
    pub fn in_flight_total(&self) -> usize {
        self.state().shards.iter().map(|shard| shard.in_flight).sum()
    }

    /// Resets the longest gaps. A gap in progress is still measured from its start.
    pub fn reset_gaps(&self) {
        for shard in &mut self.state().shards {
            shard.gap_longest = Duration::ZERO;
        }
    }

    /// Resets the acknowledgment counters.
    pub fn reset_acknowledgements(&self) {
        for shard in &mut self.state().shards {
            shard.acknowledged = 0;
        }
    }

    /// The longest time since the last reset that one of `shards` had requests in flight but no acknowledgment.
    pub fn gap_longest(&self, shards: &[ShardId]) -> Duration {
        let now = Instant::now();
        let state = self.state();
        let gap = |shard: &ShardId| {
            let watch = &state.shards[usize::from(shard.0)];
            watch.gap_longest.max(watch.waiting_since.map_or(Duration::ZERO, |since| now - since))
        };
        shards.iter().map(gap).max().unwrap_or_default()
    }

    /// Number of writes acknowledged since the last reset.
    pub fn acknowledged(&self) -> usize {
        self.state().shards.iter().map(|shard| shard.acknowledged).sum()
    }

    /// Whether each of `shards` has acknowledged a write since the last reset.
    pub fn all_acknowledged(&self, shards: &[ShardId]) -> bool {
        let state = self.state();
        shards.iter().all(|shard| state.shards[usize::from(shard.0)].acknowledged > 0)
    }

    /// Waits until `condition` returns true. It is evaluated after every change.
    pub async fn until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Returns all acknowledged events.
    pub fn into_journals(self) -> Journals {
        self.state.into_inner().unwrap_or_else(PoisonError::into_inner).journals
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shard_of(&self, persistence_id: &PersistenceId) -> usize {
        usize::from(Slice::of(persistence_id).shard(self.shards).0)
    }
}

impl Observer for Record {
    fn sent(&self, write: &Write) {
        let mut state = self.state();
        let watch = &mut state.shards[self.shard_of(&write.persistence_id)];
        watch.in_flight += 1;
        watch.waiting_since.get_or_insert_with(Instant::now);
        drop(state);
        self.changed.notify_waiters();
    }

    fn acknowledged(&self, write: &Write, reply: &WriteReply) {
        let (mut state, now) = (self.state(), Instant::now());
        let watch = &mut state.shards[self.shard_of(&write.persistence_id)];
        watch.in_flight -= 1;
        watch.acknowledged += 1;
        if let Some(since) = watch.waiting_since {
            watch.gap_longest = watch.gap_longest.max(now - since);
        }
        watch.waiting_since = (watch.in_flight > 0).then_some(now);
        for (events, outcome) in write.atomic_writes.iter().zip(&reply.outcomes) {
            let WriteOutcome::Stored { position, timestamp, .. } = outcome else { continue };
            state.events += events.len() as u64;
            let journal = state.journals.entry(write.persistence_id.clone()).or_default();
            journal.extend(events.iter().enumerate().map(|(ordinal, event)| Acknowledged {
                event: event.clone(),
                write_first: events[0].sequence_number,
                position: position.0 + ordinal as u64,
                timestamp: *timestamp,
            }));
        }
        drop(state);
        self.changed.notify_waiters();
    }
}
