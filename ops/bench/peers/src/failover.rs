//! Failover measurement: records acknowledgement times around the loss of the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Timeline resolution.
const BIN: Duration = Duration::from_millis(50);

/// A failover as the writers observed it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failover {
    /// Longest gap between two acknowledgements of one writer that ended after the kill, in milliseconds.
    pub longest_wait_millis: f64,
    /// Longest time without an acknowledgement for any writer, in milliseconds.
    pub silence_millis: f64,
    /// Time of the kill, in milliseconds from the start of the timeline.
    pub killed_at_millis: f64,
    /// End of the longest wait, in milliseconds from the start of the timeline.
    pub back_at_millis: f64,
    /// Width of a timeline bin, in milliseconds.
    pub bin_millis: u64,
    /// Events acknowledged in each bin.
    pub acknowledged: Vec<u64>,
}

/// Records acknowledgements. Clones share the record.
#[derive(Clone)]
pub(crate) struct Record {
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    begin: Instant,
    killed: Option<Instant>,
    longest_wait_ended: Option<Instant>,
    last: Instant,
    longest_outage: Duration,
    longest_wait: Duration,
    acknowledged: Vec<u64>,
}

impl Record {
    pub fn begin_at(begin: Instant) -> Self {
        let (longest_outage, longest_wait) = (Duration::ZERO, Duration::ZERO);
        let shared = Shared {
            begin,
            killed: None,
            longest_wait_ended: None,
            last: begin,
            longest_outage,
            longest_wait,
            acknowledged: Vec::new(),
        };
        Self { shared: Arc::new(Mutex::new(shared)) }
    }

    /// Records an acknowledgement at `now` for a writer whose previous one was at `since`.
    pub fn acknowledged(&self, since: Instant, now: Instant) {
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.killed.is_some() {
            let wait = now.saturating_duration_since(since);
            if wait >= shared.longest_wait {
                (shared.longest_wait, shared.longest_wait_ended) = (wait, Some(now));
            }
            shared.longest_outage = shared.longest_outage.max(now.saturating_duration_since(shared.last));
        }
        shared.last = shared.last.max(now);
        let Some(offset) = now.checked_duration_since(shared.begin) else { return };
        let bin = usize::try_from(offset.as_micros() / BIN.as_micros()).expect("a run lasts minutes");
        if shared.acknowledged.len() <= bin {
            shared.acknowledged.resize(bin + 1, 0);
        }
        shared.acknowledged[bin] += 1;
    }

    /// Records the time of the kill.
    pub fn killed(&self, now: Instant) {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner).killed = Some(now);
    }

    /// End of the longest wait so far. `None` until a wait has ended after the kill.
    pub fn recovered_at(&self) -> Option<Instant> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner).longest_wait_ended
    }

    /// The result.
    pub fn outcome(&self) -> Failover {
        let shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let millis = |duration: Duration| duration.as_secs_f64() * 1_000.0;
        Failover {
            longest_wait_millis: millis(shared.longest_wait),
            silence_millis: millis(shared.longest_outage),
            killed_at_millis: shared.killed.map_or(0.0, |killed| millis(killed - shared.begin)),
            back_at_millis: shared.longest_wait_ended.map_or(0.0, |back| millis(back - shared.begin)),
            bin_millis: u64::try_from(BIN.as_millis()).expect("milliseconds"),
            acknowledged: shared.acknowledged.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_waits_ending_after_the_kill_count() {
        let begin = Instant::now();
        let at = |millis| begin + Duration::from_millis(millis);
        let record = Record::begin_at(begin);
        record.acknowledged(at(0), at(500)); // a long wait before the kill does not count
        record.acknowledged(at(490), at(510));
        record.killed(at(600));
        assert_eq!(record.recovered_at(), None);
        record.acknowledged(at(510), at(700)); // an unaffected shard
        record.acknowledged(at(500), at(1_000));
        assert_eq!(record.recovered_at(), Some(at(1_000)));
        let outcome = record.outcome();
        assert_eq!((outcome.longest_wait_millis, outcome.silence_millis, outcome.killed_at_millis), (500.0, 300.0, 600.0));
        assert_eq!(outcome.acknowledged.iter().sum::<u64>(), 4);
        assert_eq!((outcome.acknowledged[10], outcome.acknowledged[14], outcome.acknowledged[20]), (2, 1, 1));
    }
}
