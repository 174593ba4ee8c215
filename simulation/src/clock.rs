//! Simulated wall clock of one machine.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use cairn_machine::Timestamp;
use cairn_node::internals::Clock;

use crate::entropy;

/// A machine's wall clock: simulated time plus an offset that clock faults change.
#[derive(Debug, Default)]
pub struct SimulatedClock {
    offset_micros: AtomicI64,
    has_jumped: AtomicBool,
}

impl SimulatedClock {
    /// Moves the clock by `micros` microseconds, which may be negative.
    pub fn jump(&self, micros: i64) {
        self.offset_micros.fetch_add(micros, Ordering::Relaxed);
        self.has_jumped.store(true, Ordering::Relaxed);
    }

    /// Whether it has ever been wrong.
    pub(crate) fn has_jumped(&self) -> bool {
        self.has_jumped.load(Ordering::Relaxed)
    }
}

impl Clock for SimulatedClock {
    fn now(&self) -> Timestamp {
        let elapsed = i64::try_from(turmoil::sim_elapsed().unwrap_or_default().as_micros()).unwrap_or(i64::MAX);
        Timestamp(entropy::epoch_micros() + elapsed + self.offset_micros.load(Ordering::Relaxed))
    }
}
