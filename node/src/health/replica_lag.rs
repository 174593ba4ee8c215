//! Whether a replica keeps level with its leader, by time. A count of entries does not tell: a few may be gigabytes, or need a checkpoint.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// What a leader had committed, and when it was asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    pub index: u64,
    pub asked: Instant,
}

/// See the module.
pub(crate) struct Level {
    behind_max: Duration,
    /// What leaders have said lately, the oldest first. Under load the replica may never be at the newest.
    marks: VecDeque<Mark>,
}

impl Level {
    /// Of a replica that may be behind by so much.
    pub fn within(behind_max: Duration) -> Self {
        Self { behind_max, marks: VecDeque::new() }
    }

    /// Takes note of what the leader has said, if it has. Gives whether a replica that holds what is committed up to an index has all that was so
    /// at some moment lately; after its start it has to catch up once.
    pub fn look(&mut self, held: u64, newest: Option<Mark>) -> bool {
        self.marks.extend(newest);
        self.marks.retain(|mark| mark.asked.elapsed() < self.behind_max);
        self.marks.front().is_some_and(|oldest| held >= oldest.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_is_always_a_little_behind_is_level_and_one_that_stands_still_is_not() {
        let (mut level, mut seen) = (Level::within(Duration::from_secs(10)), Vec::new());
        for (held, index) in [(0, 10), (5, 20), (10, 30), (20, 40), (20, 41), (41, 41)] {
            tokio::time::advance(Duration::from_secs(4)).await;
            seen.push(level.look(held, Some(Mark { index, asked: Instant::now() })));
        }
        assert_eq!(seen, [false, false, true, true, false, true]);
    }
}
