//! Clock rate and pause injection: makes one node's Raft timers run fast or slow, or stop for a while.
//!
//! Invariant: only the node's own runtime reads the time here, because every other runtime has a different clock. A rate change
//! therefore takes effect when the node next reads it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cairn_raft::TimeControl;
use tokio::time::Instant;

/// Rates are in thousandths of simulated time.
const NORMAL_RATE: u32 = 1_000;

/// A machine's [`TimeControl`], shared by all incarnations of its node.
#[derive(Debug)]
pub struct SimulatedTimeControl {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Both clocks at the last rate change. `None` until an incarnation first reads the time.
    since: Option<Since>,
    rate: u32,
    is_paused: bool,
    waiting: Vec<Waker>,
}

#[derive(Clone, Copy, Debug)]
struct Since {
    simulated: Instant,
    local: Instant,
    rate: u32,
}

impl Default for SimulatedTimeControl {
    fn default() -> Self {
        let state = State { since: None, rate: NORMAL_RATE, is_paused: false, waiting: Vec::new() };
        Self { state: Mutex::new(state) }
    }
}

impl SimulatedTimeControl {
    /// Sets the node's clock rate in thousandths. `None` restores the normal rate.
    pub fn set_rate(&self, thousandths: Option<u32>) {
        self.lock().rate = thousandths.unwrap_or(NORMAL_RATE).max(1);
    }

    /// Pauses the node.
    pub fn pause(&self) {
        self.lock().is_paused = true;
    }

    /// Resumes the node.
    pub fn resume(&self) {
        let mut state = self.lock();
        state.is_paused = false;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Resets the state for a new incarnation, which has a new runtime.
    pub fn begin_incarnation(&self) {
        let mut state = self.lock();
        state.since = None;
        state.waiting.clear();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The reference point for the current rate.
    fn since(&mut self) -> Since {
        let now = Instant::now();
        let mut since = self.since.unwrap_or(Since { simulated: now, local: now, rate: self.rate });
        if since.rate != self.rate {
            since = Since { simulated: now, local: since.local_at(now), rate: self.rate };
        }
        self.since = Some(since);
        since
    }
}

impl Since {
    fn local_at(&self, simulated: Instant) -> Instant {
        self.local + simulated.duration_since(self.simulated) * self.rate / NORMAL_RATE
    }
}

impl TimeControl for SimulatedTimeControl {
    fn now(&self) -> Instant {
        self.lock().since().local_at(Instant::now())
    }

    fn arrival(&self, instant: Instant) -> Instant {
        let since = self.lock().since();
        if since.rate == NORMAL_RATE {
            return since.simulated + instant.duration_since(since.local);
        }
        // Round up. A task that wakes too early would find its deadline not yet reached and sleep again.
        since.simulated + instant.duration_since(since.local) * NORMAL_RATE / since.rate + Duration::from_nanos(1)
    }

    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if !state.is_paused {
            return Poll::Ready(());
        }
        if !state.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            state.waiting.push(context.waker().clone());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fast_clock_wakes_at_its_own_deadline() {
        let time_control = SimulatedTimeControl::default();
        let begin = time_control.now();
        time_control.set_rate(Some(1_200));
        let before = Instant::now();
        tokio::time::sleep_until(time_control.arrival(time_control.now() + Duration::from_secs(6))).await;
        let took = before.elapsed();
        assert!(took >= Duration::from_secs(5) && took < Duration::from_millis(5_010), "{took:?}");
        assert!(time_control.now() >= begin + Duration::from_secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn node_time_is_monotonic_across_rate_changes() {
        let time_control = SimulatedTimeControl::default();
        let mut last = time_control.now();
        for rate in [Some(1_200), Some(800), None, Some(800), Some(1_200)] {
            time_control.set_rate(rate);
            assert!(time_control.now() >= last);
            tokio::time::advance(Duration::from_millis(7)).await;
            last = time_control.now();
        }
    }
}
