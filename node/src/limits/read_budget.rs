//! Read budget: cooperative scheduling that makes replays, subscriptions and listings yield to Raft.
//!
//! One commit wakes every subscriber, one read index wakes every waiting replay, and building a page from memory never yields.
//! The runtime runs tasks in FIFO order, so heartbeats and appends could queue behind thousands of pages for longer than the
//! leader lease.
//!
//! Invariants
//! - After [`ROUND_BYTES`] of pages, no page of the same kind starts until the runtime has run its other tasks. Waiters keep
//!   their order.
//! - A page is charged after it is built, because its size is unknown before. Pages read from the engine may start together: the
//!   engine's threads deliver them one at a time.
//! - No permit is held while waiting for a client. Only listings hold one while waiting for the engine.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cairn_api::v1::Failure;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::error::rpc_error::RETRY_LATER;

/// Budget per round: 1 to 2 ms of work.
const ROUND_BYTES: usize = 1024 * 1024;
/// Fixed cost charged per page.
const PAGE_BYTES: usize = 2 * 1024;
/// Fixed cost charged per event.
const EVENT_BYTES: usize = 128;
/// Waiters woken per round: as many as can fit in it. If woken one at a time, each would wait behind all other tasks.
const FRONT_READERS_MAX: usize = ROUND_BYTES / PAGE_BYTES;
/// Limit on concurrent listings. Each scans the memtables before it reads the engine, however small its result.
const LISTINGS_MAX: usize = 4;

/// The read budgets of a node.
pub(crate) struct ReadBudgets {
    pub(crate) replays: ReadBudget,
    /// Separate, so that actor recovery does not queue behind all the subscribers that a commit wakes.
    pub(crate) follows: ReadBudget,
    listings: Semaphore,
}

impl ReadBudgets {
    pub(crate) fn new() -> Self {
        Self { replays: ReadBudget::new(), follows: ReadBudget::new(), listings: Semaphore::new(LISTINGS_MAX) }
    }

    /// Acquires a permit to run a listing.
    pub(crate) async fn listing_permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Failure> {
        let permit =
            timeout_at(deadline, self.listings.acquire()).await.map_err(|_| Failure::overloaded("listings", RETRY_LATER))?;
        Ok(permit.expect("semaphore is never closed"))
    }
}

/// The budget for one kind of reader, refilled every round.
pub(crate) struct ReadBudget {
    /// Permits for the waiters that are woken each round.
    front: Semaphore,
    /// Bytes charged in the current round.
    counted_bytes: AtomicUsize,
    /// Whether a reader holds a [`Pause`].
    is_paused: AtomicBool,
    pause_ended: Notify,
}

impl ReadBudget {
    fn new() -> Self {
        let front = Semaphore::new(FRONT_READERS_MAX);
        Self { front, counted_bytes: AtomicUsize::new(0), is_paused: AtomicBool::new(false), pause_ended: Notify::new() }
    }

    /// Waits until the budget allows another page.
    pub(crate) async fn wait(&self) {
        let _permit = self.front.acquire().await.expect("semaphore is never closed");
        while self.counted_bytes.fetch_add(PAGE_BYTES, Ordering::Relaxed) >= ROUND_BYTES {
            let pause_ended = self.pause_ended.notified();
            if self.is_paused.swap(true, Ordering::SeqCst) {
                pause_ended.await;
            } else {
                let _pause = Pause(self);
                tokio::task::yield_now().await;
                self.counted_bytes.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Charges a page that was built by scanning `events` events.
    pub(crate) fn count(&self, page: &impl prost::Message, events: usize) {
        self.counted_bytes.fetch_add(page.encoded_len() + events * EVENT_BYTES, Ordering::Relaxed);
    }
}

/// The pause between two rounds. It is held by the first reader that finds the budget exhausted, and also ends if that reader is
/// cancelled.
struct Pause<'a>(&'a ReadBudget);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.is_paused.store(false, Ordering::SeqCst);
        self.0.pause_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests;
