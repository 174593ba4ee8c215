//! The turn to install a checkpoint: one at a time.
//!
//! Invariants
//! - The flusher drops no generation while somebody holds the turn, and looks for one to drop whenever it is given back.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Inner, StoreError};

/// Held by whoever works on a generation that is not current.
pub(crate) struct InstallTurn {
    pub(crate) inner: Arc<Inner>,
}

impl InstallTurn {
    /// Takes the turn, unless somebody has it.
    pub(crate) fn take(inner: &Arc<Inner>) -> Result<Self, StoreError> {
        match inner.is_installing.send_replace(true) {
            true => Err(StoreError::TooMany { what: "installations of checkpoints" }),
            false => Ok(Self { inner: Arc::clone(inner) }),
        }
    }
}

impl Drop for InstallTurn {
    fn drop(&mut self) {
        // First: a flusher that finds the turn taken leaves everything where it is.
        self.inner.is_installing.send_replace(false);
        self.inner.is_generation_left.store(true, Ordering::Release);
        self.inner.wake_flusher.notify_one();
    }
}
