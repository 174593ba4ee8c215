//! Watchdog: distinguishes a slow run from one that is stuck in a tick.
//!
//! Code that blocks, or loops without yielding, stops simulated time, so no simulated timeout can fire. The test would hang
//! without printing its seed, and would block every other simulation in its process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// How often the watchdog checks for progress, in real time.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A run is stuck after this many consecutive checks without a tick. Counting checks instead of measuring time tolerates a
/// suspended process.
pub(crate) const IDLE_CHECKS_MAX: u32 = 300;

/// The simulation's end of the watchdog. Dropping it signals that the run has ended.
pub(crate) struct Heartbeat {
    has_ticked: Arc<AtomicBool>,
    _alive: SyncSender<()>,
}

/// The waiting thread's end.
pub(crate) struct Watchdog {
    has_ticked: Arc<AtomicBool>,
    ended: Receiver<()>,
}

/// Creates both ends.
pub(crate) fn heartbeat() -> (Heartbeat, Watchdog) {
    let (has_ticked, (alive, ended)) = (Arc::<AtomicBool>::default(), mpsc::sync_channel(0));
    (Heartbeat { has_ticked: has_ticked.clone(), _alive: alive }, Watchdog { has_ticked, ended })
}

impl Heartbeat {
    /// Reports a completed tick.
    pub(crate) fn tick(&self) {
        self.has_ticked.store(true, Ordering::Relaxed);
    }
}

impl Watchdog {
    /// Waits until the run ends. Returns false if it is stuck.
    pub(crate) fn wait(&self) -> bool {
        self.wait_with(|| self.ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Disconnected))
    }

    fn wait_with(&self, mut ends_before_next_check: impl FnMut() -> bool) -> bool {
        let mut idle_checks = 0;
        while idle_checks < IDLE_CHECKS_MAX {
            if ends_before_next_check() {
                return true;
            }
            idle_checks = if self.has_ticked.swap(false, Ordering::Relaxed) { 0 } else { idle_checks + 1 };
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_waits_until_the_run_ends_or_is_stuck() {
        let ((heartbeat, watchdog_handle), mut checks) = (heartbeat(), 0);
        let has_ended = watchdog_handle.wait_with(|| {
            checks += 1;
            if checks == IDLE_CHECKS_MAX {
                heartbeat.tick();
            }
            false
        });
        assert_eq!((has_ended, checks), (false, 2 * IDLE_CHECKS_MAX));
        drop(heartbeat);
        assert!(watchdog_handle.wait());
    }
}
