//! Turns of followers to make their pages.
//!
//! One commit wakes all who follow it, and a page from memory is made without a wait. The runtime takes tasks as they come: heartbeats and
//! appends would stand behind the pages of thousands, for longer than a leader's lease.
//!
//! Invariants
//! - Pages of [`ROUND_EVENTS`] at most are begun before the runtime has come round to everybody else; first come, first served. How large
//!   their events are does not count.
//! - Nobody holds a turn while waiting for the engine, or for a reader.

use tokio::sync::Semaphore;

/// Events of the pages of one round: some milliseconds.
pub(super) const ROUND_EVENTS: u32 = 8 * 1024;
/// What a page counts for at least: it costs as much however few events it has.
const PAGE_EVENTS_MIN: u32 = 16;

/// Of all followers of a node.
pub(crate) struct Turns(Semaphore);

impl Turns {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(ROUND_EVENTS as usize))
    }

    /// Waits until a page of so many events may be made; gives how many it may hold.
    pub(super) async fn wait(&self, events: u64) -> usize {
        let events = u32::try_from(events).unwrap_or(u32::MAX).clamp(PAGE_EVENTS_MIN, ROUND_EVENTS);
        let turn = self.0.acquire_many(events).await.expect("it is never closed");
        tokio::task::yield_now().await;
        turn.num_permits()
    }
}
