//! A follower whose sync is overdue answers no heartbeat.
//!
//! openraft answers one without waiting for the entries before it, so that no read waits for a follower's disk. But a leader takes whoever
//! answers for one that can store: it would remove a voter that it needs, and keep the others from an election beside a quorum that commits nothing.
//!
//! Invariant: only a log that stands still is overdue. One that syncs, however far behind, holds no answer back.

use std::sync::Mutex;
use std::time::Duration;

use cairn_storage::log::ShardLog;
use tokio::time::Instant;

/// Watches one shard's log, from heartbeat to heartbeat.
pub(crate) struct OverdueSync {
    patience: Duration,
    /// The durable index behind which entries were last seen to wait, and since when they do.
    waiting: Mutex<Option<(Option<u64>, Instant)>>,
}

impl OverdueSync {
    /// A sync is overdue that was seen to wait for so long.
    pub fn new(patience: Duration) -> Self {
        Self { patience, waiting: Mutex::default() }
    }

    /// Waits for the log's sync if that is overdue.
    pub async fn passed(&self, log: &ShardLog) {
        let (last, durable) = (log.state().last.map(|id| id.index), log.durable_index());
        if self.look(last, durable, Instant::now()) {
            // A log that has ended says so elsewhere.
            let _ = log.durable().wait_for(|now| *now != durable).await;
        }
    }

    /// Whether it is overdue.
    fn look(&self, last: Option<u64>, durable: Option<u64>, now: Instant) -> bool {
        let mut waiting = self.waiting.lock().expect("no one panics while holding it");
        let since = waiting.filter(|(behind, _)| *behind == durable).map_or(now, |(_, since)| since);
        *waiting = (last > durable).then_some((durable, since));
        waiting.is_some() && now - since >= self.patience
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What looks say, 40 ms apart, that find a log's last and durable index so.
    fn overdue<const LOOKS: usize>(found: [(u64, u64); LOOKS]) -> [bool; LOOKS] {
        let (sync, mut now) = (OverdueSync::new(Duration::from_millis(70)), Instant::now());
        found.map(|(last, durable)| {
            now += Duration::from_millis(40);
            sync.look(Some(last), Some(durable), now)
        })
    }

    #[test]
    fn a_log_that_stands_still_is_overdue_until_it_moves() {
        assert_eq!(overdue([(2, 1), (3, 1), (4, 1), (4, 1), (4, 2)]), [false, false, true, true, false]);
    }

    #[test]
    fn a_log_that_rests_or_is_always_behind_is_not() {
        assert_eq!(overdue([(1, 1), (1, 1), (1, 1), (2, 1)]), [false; 4]);
        assert_eq!(overdue([(9, 1), (9, 2), (9, 3), (9, 4)]), [false; 4]);
    }
}
