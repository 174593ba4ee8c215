//! Turns of readers to make their pages: of replays, follows and listings.
//!
//! One commit wakes all who follow it, one read index all who replay, and a page from memory is made without a wait. The runtime takes tasks as
//! they come: heartbeats and appends would stand behind the pages of thousands, for longer than a leader's lease.
//!
//! Invariants
//! - Once pages of [`ROUND_BYTES`] are made none of their kind is begun before the runtime has come round to everybody else. Those who wait keep their order.
//! - A page counts when it is made, as nobody knows its size before. Those from the engine may be begun together: its threads bring them one by one.
//! - Nobody holds a turn while waiting for a reader, and only a listing while waiting for the engine.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cairn_api::v1::Failure;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::rpc_error::RETRY_LATER;

/// What the pages of one round count for: a millisecond or two.
const ROUND_BYTES: usize = 1024 * 1024;
/// What a page counts for, however little it holds,
const PAGE_BYTES: usize = 2 * 1024;
/// and each of its events, however small it is.
const EVENT_BYTES: usize = 128;
/// So many of those who wait are woken for a round: as many as it has room for. One by one, each would wait for all other tasks.
const FRONT_READERS_MAX: usize = ROUND_BYTES / PAGE_BYTES;
/// Listings that are made at one time. Each goes through the memtables before it asks the engine, however little it then shows.
const LISTINGS_MAX: usize = 4;

/// Of all readers of a node.
pub(crate) struct Turns {
    pub(crate) replays: Rounds,
    /// Apart: else each page of an actor that recovers would wait behind all whom a commit has woken.
    pub(crate) follows: Rounds,
    listings: Semaphore,
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self { replays: Rounds::new(), follows: Rounds::new(), listings: Semaphore::new(LISTINGS_MAX) }
    }

    /// Waits until a listing may be made, for as long as this is held.
    pub(crate) async fn of_listing(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Failure> {
        let turn =
            timeout_at(deadline, self.listings.acquire()).await.map_err(|_| Failure::overloaded("listings", RETRY_LATER))?;
        Ok(turn.expect("it is never closed"))
    }
}

/// In which readers of one kind make their pages.
pub(crate) struct Rounds {
    /// The places of those who are woken for each round.
    front: Semaphore,
    /// In this round.
    counted_bytes: AtomicUsize,
    /// Whether somebody holds a [`Pause`].
    is_paused: AtomicBool,
    pause_ended: Notify,
}

impl Rounds {
    fn new() -> Self {
        let front = Semaphore::new(FRONT_READERS_MAX);
        Self { front, counted_bytes: AtomicUsize::new(0), is_paused: AtomicBool::new(false), pause_ended: Notify::new() }
    }

    /// Waits until a page may be made.
    pub(crate) async fn wait(&self) {
        let _place = self.front.acquire().await.expect("it is never closed");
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

    /// Counts a message that was made by a look at so many events.
    pub(crate) fn count(&self, page: &impl prost::Message, events: usize) {
        self.counted_bytes.fetch_add(page.encoded_len() + events * EVENT_BYTES, Ordering::Relaxed);
    }
}

/// Between two rounds. The first who finds one full holds it, and may be given up meanwhile.
struct Pause<'a>(&'a Rounds);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.is_paused.store(false, Ordering::SeqCst);
        self.0.pause_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests;
