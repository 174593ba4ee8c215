//! Back-pressure: limits the bytes of writes that a client has in flight.
//!
//! Capacity is granted in FIFO order. Under overload that outlasts the deadline, a plain FIFO queue would only ever admit writes
//! that are about to time out. They would occupy the link and still end with an unknown outcome, so such writes are shed.
//!
//! Invariants:
//! - No write overtakes another.
//! - A write is shed if a quarter of the capacity or more joins the queue during the second half of its time. A burst, or a
//!   backlog from an outage, therefore keeps its full deadline unless heavy traffic follows it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::Error;
use crate::limits::IN_FLIGHT_REQUEST_BYTES_MIN;

/// A write is shed once `bytes_max / SHED_THRESHOLD_DIVISOR` bytes have queued behind it in the second half of its time.
const SHED_THRESHOLD_DIVISOR: usize = 4;

/// A FIFO byte budget for writes, with load shedding.
pub(crate) struct Admission {
    /// One permit per byte.
    budget: Arc<Semaphore>,
    bytes_max: usize,
    /// Total bytes of all writes that ever had to queue.
    waited_bytes: AtomicU64,
}

impl Admission {
    /// Creates a budget of `bytes_max`, capped at what the semaphore can count.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.min(usize::try_from(u32::MAX).unwrap_or(usize::MAX)).min(Semaphore::MAX_PERMITS);
        Self { budget: Arc::new(Semaphore::new(bytes_max)), bytes_max, waited_bytes: AtomicU64::new(0) }
    }

    /// Waits until `bytes` more may be in flight.
    pub(crate) async fn admit(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit, Error> {
        let permits = u32::try_from((bytes + IN_FLIGHT_REQUEST_BYTES_MIN).min(self.bytes_max)).expect("the bound fits");
        // Make a caller that submits in a loop yield periodically, even while capacity is free.
        tokio::task::coop::consume_budget().await;
        // This cannot jump the queue: no permits are free while another write waits.
        match self.budget.clone().try_acquire_many_owned(permits) {
            Ok(permit) => Ok(permit),
            Err(_) => Box::pin(self.wait(permits, deadline)).await,
        }
    }

    async fn wait(&self, permits: u32, deadline: Instant) -> Result<OwnedSemaphorePermit, Error> {
        self.waited_bytes.fetch_add(permits.into(), Ordering::Relaxed);
        let mut acquire = pin!(self.budget.clone().acquire_many_owned(permits));
        if let Ok(permit) = timeout(deadline.saturating_duration_since(Instant::now()) / 2, &mut acquire).await {
            return Ok(permit.expect("never closed"));
        }
        let shed_threshold = self.waited_bytes.load(Ordering::Relaxed) + (self.bytes_max / SHED_THRESHOLD_DIVISOR) as u64;
        match timeout_at(deadline, acquire).await {
            Ok(permit) if self.waited_bytes.load(Ordering::Relaxed) < shed_threshold => Ok(permit.expect("never closed")),
            _ => Err(Error::Unavailable {
                message: "the client's limit on bytes in flight is exhausted; write more slowly or raise in_flight_bytes_max"
                    .to_owned(),
            }),
        }
    }

    #[cfg(test)]
    pub(crate) fn free_bytes(&self) -> usize {
        self.budget.available_permits()
    }
}
