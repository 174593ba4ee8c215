//! Online replacement: an installed checkpoint applies the log beside the running store, and replaces it at the same entry.
//!
//! A checkpoint is behind the store by the time it has arrived. Switching to it directly would move readers back in time, and
//! pausing apply during the transfer would take the replica out of service for as long.
//!
//! Invariants
//! - The store is unchanged until the switch, and pauses only for the last entries and their flush.
//! - The switch changes no applied entry and no state hash, so Raft and readers do not notice it.

use std::sync::Arc;

use cairn_machine::Batch;
use tokio::sync::OwnedSemaphorePermit;

use super::flush::stall_for_compaction;
use super::generations::Opened;
use super::scrubber::Pass;
use super::{Inner, MembershipChange, ShardStore, StoreError, StoreSettings};
use crate::blocking::BlockingExt;
use crate::checkpoint::{CheckpointError, CompleteCheckpoint, check_free_space, refused};
use crate::entry::EntryId;

/// Limit on the replacement's cached heads, which are outside the node's memory budget.
const HEAD_CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A copy of a store that catches up with it. Dropping it deletes the copy.
pub struct Replacement {
    complete: Arc<CompleteCheckpoint>,
    /// Has no flush task, so that nothing writes to its keyspace after the switch or the drop.
    copy: ShardStore,
}

/// Keeps a store from applying entries until it is dropped.
pub struct ApplyPause(OwnedSemaphorePermit);

impl ShardStore {
    /// Reads an installed checkpoint back from the disk, and prepares it to catch up with this store.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if one of its files fails its checksum.
    pub async fn begin_replacement(&self, complete: CompleteCheckpoint) -> Result<Replacement, CheckpointError> {
        let Inner { engine, shard, blocking, settings, .. } = &*self.inner;
        let opened = Opened::new(
            Arc::clone(&complete.keyspace),
            complete.generation().number,
            complete.meta.clone(),
            complete.times.clone(),
        );
        let settings = StoreSettings { applied: None, ..settings.clone() };
        let inner = Inner::new(Arc::clone(engine), *shard, Arc::clone(blocking), None, settings, opened);
        let copy = Self { inner: Arc::new(inner) };
        copy.limit_head_cache(HEAD_CACHE_BYTES_MAX);
        let mut pass = Pass::start(&copy.inner, 0).await;
        while let Some(step) = pass.next().await {
            step.map_err(|what| refused(format!("this disk corrupted the copy: {what}")))?;
        }
        Ok(Replacement { complete: Arc::new(complete), copy })
    }

    /// Waits for the running apply, and blocks later ones.
    pub async fn pause_apply(&self) -> ApplyPause {
        ApplyPause(Arc::clone(&self.inner.apply_lock).acquire_owned().await.expect("the semaphore is never closed"))
    }

    /// Atomically and durably switches to a replacement that has caught up, and drops the previous generation. Every applied
    /// entry must be durable in the local log.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] unless it has the same state hash at the same entry. The store is unchanged after any error,
    /// unless it [has failed](Self::failed).
    pub async fn replace_with(&self, replacement: Replacement, pause: ApplyPause) -> Result<(), CheckpointError> {
        if replacement.copy.state_hash() != self.state_hash() {
            return Err(refused("its state differs from this replica's at the same entry"));
        }
        replacement.flush().await?;
        let Replacement { complete, copy } = replacement;
        let (meta, rows_removed) = (copy.inner.state().meta.clone(), copy.inner.reclaim().rows_removed);
        self.inner.blocking.run_in_background(move || drop(copy)).await;
        let flush_lock = self.inner.flush_lock().await;
        self.inner.check()?;
        // In a task of its own, because subscribers must be refreshed even if the caller is canceled.
        let store = self.clone();
        let switched = tokio::spawn(async move { store.switch_locked((pause.0, flush_lock), complete, meta).await });
        switched.await.map_err(|error| self.inner.fail(StoreError::broken(error.to_string())))??;
        self.inner.reclaim().rows_removed += rows_removed;
        Ok(())
    }
}

impl Replacement {
    /// The copy, to read its applied entry and membership.
    #[must_use]
    pub fn store(&self) -> &ShardStore {
        &self.copy
    }

    /// Like [`ShardStore::apply`]. An error affects only the copy.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] or [`CheckpointError::Store`].
    pub async fn apply(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
    ) -> Result<(), CheckpointError> {
        self.copy.apply_without_replies(entry, batch, membership).await?;
        if !self.copy.inner.state().frozen.is_empty() {
            stall_for_compaction(&self.copy.inner).await;
            self.flush().await?;
        }
        Ok(())
    }

    /// Flushes everything applied so far, which shortens a pause that follows.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub async fn flush(&self) -> Result<(), CheckpointError> {
        let inner = &self.copy.inner;
        let (indexes, bytes) = {
            let mut state = inner.state_mut();
            if state.meta.applied != state.frozen_to() {
                state.freeze();
            }
            let indexes = state.frozen.iter().map(|frozen| frozen.meta.applied.map(|entry| entry.index));
            (Vec::from_iter(indexes), state.bytes() as u64)
        };
        for index in indexes {
            let copy = Arc::clone(inner);
            inner.blocking.run(move || check_free_space(&copy, bytes)).await?;
            // A task of its own holds the install lock, so that a canceled caller cannot have the keyspace dropped under it.
            let (copy, complete) = (Arc::clone(inner), Arc::clone(&self.complete));
            let flushed = tokio::spawn(async move { (copy.flush_oldest(index).await, drop(complete)) });
            flushed.await.map_err(|error| StoreError::broken(error.to_string()))?;
            inner.check()?;
        }
        Ok(())
    }
}
