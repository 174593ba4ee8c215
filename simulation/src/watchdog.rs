//! Tells a world that takes long from one whose tick never ends.
//!
//! Whoever blocks, or loops without waiting for anything, keeps the world's time from moving, so that no bound within the world runs out.
//! That test would hang without a word of its seed, and every other one of its program would wait for its turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// So often the pulse is felt, in real time.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A world stands still after so many looks in a row without a tick. Counted, not timed: a process that was suspended goes on.
pub(crate) const STILL_LOOKS_MAX: u32 = 300;

/// The world's side: it has ended when this is dropped.
pub(crate) struct Pulse {
    has_ticked: Arc<AtomicBool>,
    _lives: SyncSender<()>,
}

/// The side of who waits for the world.
pub(crate) struct Feeler {
    has_ticked: Arc<AtomicBool>,
    ended: Receiver<()>,
}

/// Both sides.
pub(crate) fn pulse() -> (Pulse, Feeler) {
    let (has_ticked, (lives, ended)) = (Arc::<AtomicBool>::default(), mpsc::sync_channel(0));
    (Pulse { has_ticked: has_ticked.clone(), _lives: lives }, Feeler { has_ticked, ended })
}

impl Pulse {
    /// A tick has ended.
    pub(crate) fn tick(&self) {
        self.has_ticked.store(true, Ordering::Relaxed);
    }
}

impl Feeler {
    /// Waits until the world has ended; false if it stands still.
    pub(crate) fn wait(&self) -> bool {
        self.wait_with(|| self.ended.recv_timeout(LOOK_INTERVAL) == Err(RecvTimeoutError::Disconnected))
    }

    fn wait_with(&self, mut ends_before_the_next_look: impl FnMut() -> bool) -> bool {
        let mut still_looks = 0;
        while still_looks < STILL_LOOKS_MAX {
            if ends_before_the_next_look() {
                return true;
            }
            still_looks = if self.has_ticked.swap(false, Ordering::Relaxed) { 0 } else { still_looks + 1 };
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_world_is_waited_for_until_it_has_ended_or_stands_still() {
        let ((pulse, feeler), mut looks) = (pulse(), 0);
        let has_ended = feeler.wait_with(|| {
            looks += 1;
            if looks == STILL_LOOKS_MAX {
                pulse.tick();
            }
            false
        });
        assert_eq!((has_ended, looks), (false, 2 * STILL_LOOKS_MAX));
        drop(pulse);
        assert!(feeler.wait());
    }
}
