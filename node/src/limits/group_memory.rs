//! The memory that the consumer groups of a node share for the events that they have read ahead.
//!
//! Half of it is reserved, in equal parts for every group that could exist. Of the other half, a group may hold as much as is still
//! free. So busy groups converge on equal shares, and slow ones never take all of it.
//!
//! An atomic write that is larger than its group's share is kept only while the budget is not exhausted. So those cannot take the
//! reserves of other groups.

use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_machine::limits::RECORDS_MAX;
use prometheus::IntGauge;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// More would not make a group faster.
const GROUP_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Each may return one atomic write of the largest size.
const READS_MAX: usize = 4;
/// Counting backlogs pauses for this many times as long as it has run.
const COUNT_PAUSE_FACTOR: u32 = 4;

pub(crate) struct GroupMemory {
    bytes_max: usize,
    /// Of each group.
    reserved_bytes: usize,
    reads: Semaphore,
    gauge: IntGauge,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    bytes: usize,
    /// The part of `bytes` beyond the groups' reserves.
    shared_bytes: usize,
    count_at: Option<Instant>,
}

/// One group's part, returned on drop.
pub(crate) struct Share<'a> {
    memory: &'a GroupMemory,
    bytes: usize,
}

impl GroupMemory {
    pub(crate) fn new(bytes_max: usize, shards: u16, gauge: IntGauge) -> Self {
        let reserved_bytes = bytes_max / 2 / RECORDS_MAX / usize::from(shards.max(1));
        Self { bytes_max, reserved_bytes, reads: Semaphore::new(READS_MAX), gauge, state: Mutex::default() }
    }

    pub(crate) fn share(&self) -> Share<'_> {
        Share { memory: self, bytes: 0 }
    }

    /// Only atomic writes that are larger than their groups' shares can bring this about.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.state().bytes >= self.bytes_max
    }

    /// Waits for a group's turn to read. Hold the result until the events are added to its share.
    pub(crate) async fn admit_read(&self) -> SemaphorePermit<'_> {
        self.reads.acquire().await.expect("the semaphore is never closed")
    }

    /// When a group may count again, after a count that began at `started`. The pauses of all groups add up.
    pub(crate) fn next_count(&self, started: Instant) -> Instant {
        let (now, mut state) = (Instant::now(), self.state());
        let pause_from = state.count_at.unwrap_or(now).max(now);
        *state.count_at.insert(pause_from + (now - started) * COUNT_PAUSE_FACTOR)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share<'_> {
    pub(crate) fn set(&mut self, bytes: usize) {
        let (old, reserved) = (std::mem::replace(&mut self.bytes, bytes), self.memory.reserved_bytes);
        let mut state = self.memory.state();
        state.bytes = state.bytes - old + bytes;
        state.shared_bytes = state.shared_bytes - old.saturating_sub(reserved) + bytes.saturating_sub(reserved);
        self.memory.gauge.set(i64::try_from(state.bytes).unwrap_or(i64::MAX));
    }

    /// The most that the group may hold now.
    pub(crate) fn limit(&self) -> usize {
        let free = (self.memory.bytes_max / 2).saturating_sub(self.memory.state().shared_bytes);
        (self.memory.reserved_bytes + free).min(GROUP_BYTES_MAX)
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    fn fill(share: &mut Share<'_>) {
        while share.bytes < share.limit() {
            share.set(share.bytes + 8 * 1024);
        }
    }

    #[test]
    fn slow_groups_stay_within_the_budget_and_leave_every_group_its_reserve() {
        let memory = GroupMemory::new(64 * MIB, 1, IntGauge::new("bytes", "help").expect("is valid"));
        let mut shares = Vec::from_iter((0..RECORDS_MAX).map(|_| memory.share()));
        shares.iter_mut().for_each(fill);
        assert_eq!(shares[0].bytes, GROUP_BYTES_MAX);
        assert!(shares.iter().all(|share| share.bytes >= MIB / 4) && memory.gauge.get() <= 64 << 20);

        // Those that consume converge on equal shares.
        shares.truncate(7);
        for _ in 0..100 {
            for share in &mut shares {
                share.set(share.bytes / 10 * 9);
                fill(share);
            }
        }
        assert!(shares.iter().all(|share| share.bytes.abs_diff(4 * MIB + MIB / 4) < MIB / 2));
        drop(shares);
        assert_eq!(memory.gauge.get(), 0);
    }
}
