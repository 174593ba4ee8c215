//! Corruption mark: remembers that the current generation is corrupt until it is replaced, so that the node reports and repairs
//! it.
//!
//! The mark is stored beside the generation pointer and names its generation, so a switch also clears it atomically.
//!
//! Invariant: a scrub that finds nothing clears only what a scrub has found. A row can be missing although every checksum is valid.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::generations::set_corrupt;
use super::{Generation, Inner, ShardStore, StoreError};
use crate::blocking::BlockingExt;
use crate::engine::Keyspace;

/// How a store is known to be corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// A file fails its checksum. No read may ever need the affected bytes, and one that does detects them.
    File,
    /// A read found a row missing, malformed or unreadable. A checkpoint may silently lack that row.
    Row,
}

/// What is known about the current generation.
pub(super) struct CorruptionMark {
    in_file: AtomicBool,
    in_row: AtomicBool,
    /// The mark on disk. Changes only under the flush lock.
    stored: Mutex<Option<Corruption>>,
}

impl CorruptionMark {
    pub(super) fn new(stored: Option<Corruption>) -> Self {
        let is = |kind| AtomicBool::new(stored == Some(kind));
        Self { in_file: is(Corruption::File), in_row: is(Corruption::Row), stored: Mutex::new(stored) }
    }

    /// Resets it for a new generation.
    pub(super) fn reset(&self) {
        [&self.in_file, &self.in_row].into_iter().for_each(|flag| flag.store(false, Ordering::Release));
        *self.stored() = None;
    }

    fn stored(&self) -> MutexGuard<'_, Option<Corruption>> {
        self.stored.lock().expect("lock is not poisoned")
    }

    /// The mark for the next start. A bad checksum explains a failed read, and its file may be restored meanwhile.
    fn to_store(&self) -> Option<Corruption> {
        self.in_file.load(Ordering::Acquire).then_some(Corruption::File).or(self.get())
    }

    fn get(&self) -> Option<Corruption> {
        let in_file = self.in_file.load(Ordering::Acquire).then_some(Corruption::File);
        self.in_row.load(Ordering::Acquire).then_some(Corruption::Row).or(in_file)
    }
}

impl ShardStore {
    /// The known corruption, if any. The store keeps working, and a [`Replacement`](super::Replacement) repairs it.
    #[must_use]
    pub fn corruption(&self) -> Option<Corruption> {
        self.inner.corruption.get()
    }
}

impl Inner {
    /// Records a read error. Corruption marks the store, and an engine failure fails it.
    pub(crate) fn record_error(&self, error: StoreError) -> StoreError {
        match &error {
            StoreError::Corrupt { what } => self.mark_corrupt(Corruption::Row, what),
            StoreError::Broken { .. } => return self.fail(error),
            _ => {}
        }
        error
    }

    /// Like [`Self::record_error`], for a long read. Corruption in a generation that has since been replaced no longer matters.
    pub(crate) fn record_error_in(&self, generation: u64, error: StoreError) -> StoreError {
        let is_replaced = self.state().generation != generation;
        if is_replaced && matches!(error, StoreError::Corrupt { .. }) { error } else { self.record_error(error) }
    }

    /// Records the error of a background read of `keyspace`. It does not stop the node, because no client has asked for that data.
    pub(super) fn report_background_error(&self, keyspace: &Arc<dyn Keyspace>, error: &StoreError) {
        if Arc::ptr_eq(keyspace, &self.keyspace()) {
            match error {
                StoreError::Corrupt { what } => self.mark_corrupt(Corruption::Row, what),
                other => self.mark_corrupt(Corruption::File, &other.to_string()),
            }
        }
    }

    pub(super) fn mark_corrupt(&self, corruption: Corruption, what: &str) {
        self.corruptions.fetch_add(1, Ordering::Relaxed);
        tracing::error!(shard = %self.shard, what, "state store is corrupt");
        let CorruptionMark { in_file, in_row, .. } = &self.corruption;
        if corruption == Corruption::File { in_file } else { in_row }.store(true, Ordering::Release);
        self.wake_flusher.notify_one();
    }

    pub(super) fn mark_files_intact(&self) {
        if self.corruption.in_file.swap(false, Ordering::AcqRel) {
            tracing::info!(shard = %self.shard, "every file of the state store passes its checksum again");
            self.wake_flusher.notify_one();
        }
    }

    /// Brings the mark on disk up to date. Best effort, because the store may be the only copy and must stay readable.
    pub(super) async fn store_corruption_mark(&self) {
        let mark = &self.corruption;
        if mark.to_store() == *mark.stored() {
            return;
        }
        let flush_lock = self.flush_lock().await;
        let (engine, corruption) = (Arc::clone(&self.engine), mark.to_store());
        let generation = Generation { shard: self.shard, number: self.state().generation };
        match self.blocking.run_in_background(move || set_corrupt(&*engine, generation, corruption)).await {
            Ok(()) => *mark.stored() = corruption,
            Err(error) => tracing::warn!(shard = %self.shard, %error, "cannot store the corruption mark"),
        }
        drop(flush_lock);
    }
}
