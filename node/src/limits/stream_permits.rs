//! Concurrency limits for replays, subscriptions and waiting reads.

use std::sync::Arc;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The permits for streams of one kind.
pub(crate) struct PermitPool {
    free: Arc<Semaphore>,
    wanted: Arc<Notify>,
}

/// A permit for one stream, released on drop.
pub(crate) struct Permit {
    _permit: OwnedSemaphorePermit,
    /// Notified when a request finds no permit.
    pub wanted: Arc<Notify>,
}

impl PermitPool {
    pub(crate) fn new(max: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), wanted: Arc::default() }
    }

    /// Takes a permit. If none is free, signals one stalled reader to release its permit for a later request.
    pub(crate) fn take(&self) -> Option<Permit> {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            self.wanted.notify_one();
            return None;
        };
        Some(Permit { _permit: permit, wanted: Arc::clone(&self.wanted) })
    }

    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }
}
