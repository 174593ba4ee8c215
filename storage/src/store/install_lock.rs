//! Install lock: allows one checkpoint install per shard at a time.
//!
//! Invariant: the flush task drops no generation while the lock is held, and checks for a leftover one whenever it is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Inner, StoreError};

/// Held by the task that works on a generation that is not current.
pub(crate) struct InstallLock {
    pub(crate) inner: Arc<Inner>,
}

impl InstallLock {
    /// Acquires the lock, or fails if it is held.
    pub(crate) fn take(inner: &Arc<Inner>) -> Result<Self, StoreError> {
        match inner.is_installing.send_replace(true) {
            true => Err(StoreError::TooMany { what: "concurrent checkpoint installs" }),
            false => Ok(Self { inner: Arc::clone(inner) }),
        }
    }
}

impl Drop for InstallLock {
    fn drop(&mut self) {
        self.inner.installs_ended.fetch_add(1, Ordering::AcqRel);
        // Release before setting the flag. The flush task skips the cleanup if it finds the lock held.
        self.inner.is_installing.send_replace(false);
        self.inner.has_leftover_generation.store(true, Ordering::Release);
        self.inner.wake_flusher.notify_one();
    }
}
