//! Bounds the bytes of the writes that a client has in flight.
//!
//! Room goes to who has waited longest. Where more is written than gets through, for longer than a deadline, that would be a write which is about
//! to be given up, each time: it would take the link, and end as unknown.
//!
//! Invariants
//! - Nobody is overtaken.
//! - A write leaves its room to those behind it, and fails, if much has come to wait since half of its own time was over. So a burst, and what
//!   has waited through an outage, has all of its time unless much comes after it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::Error;
use crate::limits::IN_FLIGHT_REQUEST_BYTES_MIN;

/// Much is this part of the room.
const MUCH_PART: usize = 4;

/// See the module.
pub(crate) struct Admission {
    /// In bytes.
    room: Arc<Semaphore>,
    bytes_max: usize,
    /// Of all that ever had to wait.
    waited_bytes: AtomicU64,
}

impl Admission {
    /// Of so many bytes, or as many as can be counted.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.min(usize::try_from(u32::MAX).unwrap_or(usize::MAX)).min(Semaphore::MAX_PERMITS);
        Self { room: Arc::new(Semaphore::new(bytes_max)), bytes_max, waited_bytes: AtomicU64::new(0) }
    }

    /// Waits until so many bytes more may be in flight.
    pub(crate) async fn admit(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit, Error> {
        let permits = u32::try_from((bytes + IN_FLIGHT_REQUEST_BYTES_MIN).min(self.bytes_max)).expect("the bound fits");
        // Whoever submits in a loop lets others run from time to time, also while there is room.
        tokio::task::coop::consume_budget().await;
        // While somebody waits none is free.
        match self.room.clone().try_acquire_many_owned(permits) {
            Ok(permit) => Ok(permit),
            Err(_) => Box::pin(self.wait(permits, deadline)).await,
        }
    }

    async fn wait(&self, permits: u32, deadline: Instant) -> Result<OwnedSemaphorePermit, Error> {
        self.waited_bytes.fetch_add(permits.into(), Ordering::Relaxed);
        let mut turn = pin!(self.room.clone().acquire_many_owned(permits));
        if let Ok(permit) = timeout(deadline.saturating_duration_since(Instant::now()) / 2, &mut turn).await {
            return Ok(permit.expect("never closed"));
        }
        let pressed_from = self.waited_bytes.load(Ordering::Relaxed) + (self.bytes_max / MUCH_PART) as u64;
        match timeout_at(deadline, turn).await {
            Ok(permit) if self.waited_bytes.load(Ordering::Relaxed) < pressed_from => Ok(permit.expect("never closed")),
            _ => Err(Error::Unavailable { message: "as much is in flight as may be, and stays so".to_owned() }),
        }
    }

    #[cfg(test)]
    pub(crate) fn free_bytes(&self) -> usize {
        self.room.available_permits()
    }
}
