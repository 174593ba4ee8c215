//! Reads: memory first, then the engine for what lies below it.
//!
//! No lock and no view is held while a reader thinks. Memory is looked at before the engine: what a flush moves down in between
//! is then seen in both and counted once, never missed.

mod beginnings;
mod events;
mod journals;
mod positions;
pub(super) mod queue;
mod snapshots;

use std::sync::Arc;

use cairn_machine::{Head, PersistenceId, Position, SequenceNumber, StoredEvent};

pub use beginnings::BeginningsPage;
pub use events::{Replay, ReplayPage, Watermarks};
pub use journals::JournalsPage;
pub use positions::{PositionedEvent, PositionedEvents, PositionsPage, PositionsRead};
pub use snapshots::SnapshotsPage;

use queue::Size;

use super::apply::read_head;
use super::{Inner, ShardStore, StoreError, Subscription};
use crate::read_progress::ReadsProgress;

/// Roughly what numbers, time and writer of an event or an atomic write take on the wire, in bytes.
const PLACE_BYTES: usize = 64;

impl ShardStore {
    /// A journal's head; none if the persistence id was never seen.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Damaged`].
    pub async fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, StoreError> {
        self.inner.head(persistence_id).await.map_err(|error| self.inner.note(error))
    }

    /// How many snapshots a journal has; none if only the engine could tell.
    #[must_use]
    pub fn snapshots_known(&self, persistence_id: &PersistenceId) -> Option<u32> {
        self.inner.state().head(persistence_id).map(|head| head.snapshots)
    }

    /// The newest position, and every change of it; 0 before the first event.
    #[must_use]
    pub fn newest_position(&self) -> tokio::sync::watch::Receiver<Position> {
        self.inner.observers.position()
    }

    /// How the engine gets on with what callers read, small, large and by position apart: what is answered from memory does not count.
    #[must_use]
    pub fn reads(&self) -> [ReadsProgress; 3] {
        self.inner.reads.progress()
    }

    /// How many things applies have looked up in the engine. One entry may need a thousand, which on a slow disk takes seconds.
    #[must_use]
    pub fn look_ups_of_applies(&self) -> u64 {
        self.inner.look_ups.progress().ended
    }

    /// Follows one journal's highest number.
    ///
    /// # Errors
    /// [`StoreError::TooMany`] at the bound of the settings, else as [`Self::head`].
    pub async fn subscribe(&self, persistence_id: &PersistenceId) -> Result<Subscription, StoreError> {
        // Registered first: what is applied from now on is seen, what was applied before is read.
        let subscription = self.inner.observers.subscribe(persistence_id)?;
        self.refresh_subscription(persistence_id.clone()).await?;
        Ok(subscription)
    }

    /// Tells followers of journals what another generation brought.
    pub(crate) async fn refresh_subscriptions(&self) -> Result<(), StoreError> {
        for persistence_id in self.inner.observers.subscribed() {
            self.refresh_subscription(persistence_id).await?;
        }
        Ok(())
    }

    async fn refresh_subscription(&self, persistence_id: PersistenceId) -> Result<(), StoreError> {
        let generation = self.inner.state().generation;
        let Some(head) = self.head(&persistence_id).await? else { return Ok(()) };
        // Held until it is told. Whoever has switched another generation in meanwhile tells of that one.
        let state = self.inner.state();
        if state.generation == generation {
            self.inner.observers.raise(&[(persistence_id, head.highest)]);
        }
        Ok(())
    }
}

impl Inner {
    /// Reads again where a checkpoint is switched in meanwhile: that takes memory away from under a read, and in another history an id may be
    /// that of another journal. Each round needs one more checkpoint.
    async fn of_one_generation<T, Read>(&self, read: impl Fn() -> Read) -> Result<T, StoreError>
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
        let table = {
            let state = self.state();
            if let Some(head) = state.head(persistence_id) {
                return Ok(Some(head.clone()));
            }
            Arc::clone(&state.table)
        };
        let persistence_id = persistence_id.clone();
        self.reads.run(Size::Small, move || read_head(&*table, &persistence_id)).await
    }
}

/// Roughly what an event takes in memory and on the wire, in bytes.
fn weight(event: &StoredEvent) -> usize {
    let metadata = event.event.metadata.as_ref().map_or(0, |metadata| metadata.bytes.len() + metadata.manifest.len());
    let tags: usize = event.event.tags.iter().map(String::len).sum();
    let payload = &event.event.payload;
    PLACE_BYTES + payload.bytes.len() + payload.manifest.len() + event.event.adapter_manifest.len() + metadata + tags
}

fn after(number: SequenceNumber) -> SequenceNumber {
    SequenceNumber(number.0 + 1)
}
