//! Admission control (back-pressure): node-wide limits on the number and size of commands in flight. A request that exceeds them
//! is rejected immediately, before any work is done for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The client work in progress on a node. Each count has a limit in [`crate::LimitSettings`]. Requests beyond it are rejected
/// with a retry delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// Commands awaiting a response. A single message may exceed the limit if nothing else is in flight.
    pub commands: usize,
    /// Total size of those commands, in bytes.
    pub command_bytes: usize,
    /// Streamed replays, recoveries, snapshot loads and listings.
    pub replays: usize,
    /// Inline reads: replays and recoveries served on a pipeline, counted until their response is consumed.
    pub inline_reads: usize,
    /// Open subscriptions.
    pub follows: usize,
}

/// The command limits and their current usage.
#[derive(Debug)]
pub(crate) struct Admission {
    commands_max: usize,
    bytes_max: usize,
    commands: AtomicUsize,
    bytes: AtomicUsize,
}

/// A permit for admitted commands, released on drop.
#[derive(Debug)]
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    commands: usize,
    bytes: usize,
}

impl Admission {
    pub(crate) fn new(commands_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { commands_max, bytes_max, commands: AtomicUsize::new(0), bytes: AtomicUsize::new(0) })
    }

    /// Acquires a permit, or returns `None` if a limit would be exceeded.
    pub(crate) fn admit(self: &Arc<Self>, commands: usize, bytes: usize) -> Option<Admitted> {
        let commands_before = self.commands.fetch_add(commands, Ordering::Relaxed);
        let bytes_before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let admitted = Admitted { admission: Arc::clone(self), commands, bytes };
        // An idle node admits a request of any size. Otherwise an oversized request could never succeed.
        let fits = commands_before + commands <= self.commands_max && bytes_before + bytes <= self.bytes_max;
        (fits || commands_before == 0).then_some(admitted)
    }

    pub(crate) fn commands(&self) -> usize {
        self.commands.load(Ordering::Relaxed)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Admitted {
    /// Splits off part of this permit.
    ///
    /// # Panics
    /// If `commands` or `bytes` exceeds what the permit holds.
    pub(crate) fn split(&mut self, commands: usize, bytes: usize) -> Self {
        self.commands = self.commands.checked_sub(commands).expect("split must not exceed the permit");
        self.bytes = self.bytes.checked_sub(bytes).expect("split must not exceed the permit");
        Self { admission: Arc::clone(&self.admission), commands, bytes }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.admission.commands.fetch_sub(self.commands, Ordering::Relaxed);
        self.admission.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_over_the_limit_is_rejected_and_holds_no_permit() {
        let admission = Admission::new(10, 1000);
        let mut held = admission.admit(9, 900).expect("fits");
        assert!(admission.admit(2, 1).is_none());
        assert!(admission.admit(1, 101).is_none());
        assert_eq!((admission.commands(), admission.bytes()), (9, 900));
        drop(held.split(4, 400));
        assert_eq!((admission.commands(), admission.bytes()), (5, 500));
        admission.admit(5, 500).expect("fits again");
        drop(held);
        assert_eq!((admission.commands(), admission.bytes()), (0, 0));
    }

    #[test]
    fn oversized_request_is_admitted_when_idle() {
        let admission = Admission::new(10, 1000);
        assert!(admission.admit(1, 5000).is_some());
    }
}
