//! The read path: memtables first, then the engine for older data.
//!
//! No lock or view is held between pages. Memory is read before the engine, so data that a flush moves in between is seen in both
//! and deduplicated, and never missed.

mod audit_trail;
mod backward;
mod beginnings;
pub(super) mod changed;
mod events;
mod first_pages;
mod journals;
mod positions;
pub(super) mod queue;
pub(super) mod revisions;
mod snapshots;
mod source_offsets;

use std::sync::Arc;

use cairn_machine::{Head, PersistenceId, Position, SequenceNumber, StoredEvent};

pub use beginnings::BeginningsPage;
pub use events::{Replay, ReplayPage, Watermarks};
pub use first_pages::FirstPages;
pub use journals::JournalsPage;
pub(super) use positions::blocks::read_entries;
pub use positions::{PositionedEvent, PositionedEvents, PositionsPage, PositionsRead};
pub use revisions::RepairedWrite;
pub use snapshots::SnapshotsPage;

use super::watches::{EventFilter, EventWatch};
use queue::Size;

use super::apply::read_head;
use super::state::State;
use super::{Inner, ShardStore, StoreError, Subscription};
use crate::read_progress::ReadProgress;

/// Approximate wire size of the numbers, timestamp and writer id of an event or an atomic write.
const OVERHEAD_BYTES: usize = 64;
/// How far the last of several events may take a page beyond its byte limit. A larger event starts the next page, so that a
/// receiver that accepts each event also accepts each page. Some excess is allowed because such an event is read twice.
const EXCESS_BYTES_MAX: usize = 1024 * 1024;

impl ShardStore {
    /// A journal's head, or `None` if the persistence id is unknown.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, StoreError> {
        self.inner.head(persistence_id).await.map_err(|error| self.inner.record_error(error))
    }

    /// A journal's snapshot count, or `None` if its head is not in memory.
    #[must_use]
    pub fn cached_snapshot_count(&self, persistence_id: &PersistenceId) -> Option<u32> {
        self.inner.state().head(persistence_id).map(|head| head.snapshots)
    }

    /// Watches the position of the newest event, which is 0 before the first one.
    #[must_use]
    pub fn newest_position(&self) -> tokio::sync::watch::Receiver<Position> {
        self.inner.subscribers.position()
    }

    /// Watches for new events that match `filter`.
    #[must_use]
    pub fn watch(&self, filter: EventFilter) -> EventWatch {
        self.inner.watches.watch(filter)
    }

    /// The progress of small, large and by-position engine reads, in that order. Reads served from memory are not counted.
    #[must_use]
    pub fn reads(&self) -> [ReadProgress; 3] {
        self.inner.reads.progress()
    }

    /// The number of engine lookups made by apply. One entry may need a thousand, which takes seconds on a slow disk.
    #[must_use]
    pub fn apply_lookups(&self) -> u64 {
        self.inner.lookups.progress().ended
    }

    /// Subscribes to a journal's highest sequence number.
    ///
    /// # Errors
    /// [`StoreError::TooMany`] if the subscription limit is reached, otherwise as for [`Self::head`].
    pub async fn subscribe(&self, persistence_id: &PersistenceId) -> Result<Subscription, StoreError> {
        // Register before reading the head, so that no update is missed in between.
        let subscription = self.inner.subscribers.subscribe(persistence_id)?;
        self.refresh_subscription(persistence_id.clone()).await?;
        Ok(subscription)
    }

    /// Notifies subscribers of the heads in a newly installed generation.
    pub(crate) async fn refresh_subscriptions(&self) -> Result<(), StoreError> {
        for persistence_id in self.inner.subscribers.subscribed() {
            self.refresh_subscription(persistence_id).await?;
        }
        Ok(())
    }

    async fn refresh_subscription(&self, persistence_id: PersistenceId) -> Result<(), StoreError> {
        let generation = self.inner.state().generation;
        let Some(head) = self.head(&persistence_id).await? else { return Ok(()) };
        // Hold the lock while notifying. If the generation has changed, its installer notifies the subscribers.
        let state = self.inner.state();
        if state.generation == generation {
            self.inner.subscribers.raise(&[(persistence_id, head.highest)]);
        }
        Ok(())
    }
}

impl Inner {
    /// Retries `read` if a checkpoint is installed while it runs. An install replaces the memtables under the read, and a journal
    /// id may mean another journal in a different history. Each retry requires another install.
    async fn within_one_generation<T, Read>(&self, read: impl Fn() -> Read) -> Result<T, StoreError>
    where
        Read: Future<Output = Result<T, StoreError>>,
    {
        loop {
            let generation = self.state().generation;
            let outcome = read().await;
            if self.state().generation == generation || matches!(outcome, Err(StoreError::Broken { .. })) {
                return outcome;
            }
        }
    }

    pub(crate) async fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, StoreError> {
        let (keyspace, caches, flushed) = {
            let state = self.state();
            let head = known_head(&state, persistence_id);
            if head.is_some() || state.has_all_heads() {
                return Ok(head);
            }
            (Arc::clone(&state.keyspace), Arc::clone(&state.caches), state.flushed)
        };
        let owned = persistence_id.clone();
        let head = self.reads.run(Size::Small, move || read_head(&*keyspace, &owned)).await?;
        Ok(head.inspect(|head| caches.heads.put(persistence_id, flushed, head)))
    }
}

/// A journal's head, if it needs no engine read.
fn known_head(state: &State, persistence_id: &PersistenceId) -> Option<Head> {
    state.head(persistence_id).cloned().or_else(|| state.caches.heads.get(persistence_id, state.flushed))
}

/// Approximate size of an event in memory and on the wire, in bytes.
fn weight(event: &StoredEvent) -> usize {
    let metadata = event.event.metadata.as_ref().map_or(0, |metadata| metadata.bytes.len() + metadata.manifest.len());
    let tags: usize = event.event.tags.iter().map(String::len).sum();
    let payload = &event.event.payload;
    OVERHEAD_BYTES + payload.bytes.len() + payload.manifest.len() + event.event.adapter_manifest.len() + metadata + tags
}

/// Whether an event of `weight` bytes is too large to join a page that has `bytes` so far. An empty page takes any event.
fn overflows(bytes: usize, weight: usize, bytes_max: usize) -> bool {
    bytes > 0 && bytes + weight > bytes_max.saturating_add(EXCESS_BYTES_MAX)
}

fn after(number: SequenceNumber) -> SequenceNumber {
    SequenceNumber(number.0 + 1)
}
