//! Size-tiered compaction policy: picks the next compaction of a keyspace. It does no I/O.
//!
//! Each flush spans the whole key range, and its size varies from about 100 KiB, when the values are in blob files, to tens of
//! megabytes. fjall's leveled strategy merges every four of them with up to 256 MiB, and falls behind a steady write load.
//!
//! Here the levels form a stack of sorted runs, newest on top. The L0 runs are merged into a new level while one is free. Once all
//! are in use, they are merged with the top level, and with as many more as are worth rewriting, in one pass. Small levels are merged
//! sooner, because that is cheap and speeds up reads.
//!
//! Invariants
//! - No compaction skips a non-empty level, so the newer of two rows with the same key is always in a higher level.
//! - A level below L0 that has several runs is merged with itself before any other compaction is due. An interrupted compaction
//!   of more than two levels leaves such a level, and fjall would compact only part of its first run.
//! - For the same reason, no level that fjall would compact by itself ever has several runs: see [`TOP_BYTES_MAX`].
//! - Empty levels inside the stack are closed up before other compactions, because they use up levels needed above.

use std::ops::RangeInclusive;

/// The number of levels in fjall. L0 receives ingested runs. Every other level is a single sorted run between compactions.
pub(in crate::fjall_engine) const LEVELS: usize = 7;
/// Target SST size.
pub(in crate::fjall_engine) const FILE_BYTES: u64 = 64 * 1024 * 1024;
/// The number of L0 runs that triggers a compaction.
const L0_TRIGGER: usize = 4;
/// The trigger when the L0 runs are heavy.
const HEAVY_L0_TRIGGER: usize = 6;
/// The size from which a run is heavy. It holds inline events of many journals, and searching one more such run costs less than
/// compacting more often.
const HEAVY_RUN_BYTES: u64 = 1024 * 1024;
/// Smaller inputs are rounded up to this size, because even a tiny compaction pays for its syncs.
const BYTES_MIN: u64 = 64 * 1024;
/// Levels that are this small in total are merged although a level is free.
const EAGER_BYTES_MAX: u64 = FILE_BYTES;
/// A larger compaction leaves out L0, so that it [leaves room](Task::leaves_room) for the runs that arrive meanwhile.
const SHORT_BYTES_MAX: u64 = 8 * FILE_BYTES;
/// A larger compaction leaves out the top level. fjall's own worker compacts a top level of about 16 GiB.
const TOP_BYTES_MAX: u64 = 192 * FILE_BYTES;
/// File-by-file compaction keeps a level below this fraction of the next one.
const PARTIAL_RATIO: u64 = 8;

/// The pretend size of a reserved level. It is so large that no input justifies rewriting it.
const RESERVED_LEVEL_BYTES: u64 = u64::MAX / LEVELS as u64;

/// The shape of a keyspace's LSM tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::fjall_engine) struct Levels {
    /// The number of runs in L0.
    pub runs: usize,
    /// Which levels below L0 have more than one run.
    pub stacked: [bool; LEVELS],
    /// SST bytes per level, excluding blobs.
    pub bytes: [u64; LEVELS],
}

/// One background compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fjall_engine) enum Task {
    /// Merges all levels from `from` to `into`, inclusive.
    Full { from: usize, into: usize },
    /// Merges one SST of a level below the top with the overlapping SSTs of the next level.
    Partial { from: usize },
    /// Moves a level down across empty ones, without rewriting it.
    Move { from: usize, into: usize },
}

impl Task {
    /// The levels involved, from source to destination.
    pub fn levels(self) -> RangeInclusive<usize> {
        match self {
            Self::Full { from, into } | Self::Move { from, into } => from..=into,
            Self::Partial { from } => from..=from + 1,
        }
    }

    /// Whether L0 can be compacted into a higher level while this runs.
    pub fn leaves_room(self) -> bool {
        matches!(self, Self::Full { from: 1.., into: 2.. })
    }
}

impl Levels {
    /// The SST bytes that `task` writes, if it drops no row. This is an estimate for a partial compaction, where fjall picks the
    /// smallest candidate.
    pub fn written_bytes(&self, task: Task) -> u64 {
        let bytes: u64 = self.bytes[task.levels()].iter().sum();
        match task {
            Task::Full { .. } => bytes,
            // One SST, its share of the lower level, and one more SST at each end.
            Task::Partial { .. } => bytes.min((1 + PARTIAL_RATIO + 2) * FILE_BYTES),
            Task::Move { .. } => 0,
        }
    }

    /// The highest non-empty level below L0.
    pub fn top(&self) -> Option<usize> {
        self.below(0)
    }

    /// The compactions that are due when level `reserved` and those below it are excluded, most urgent first. [`LEVELS`] excludes
    /// none. Running any of them invalidates the rest.
    pub fn due(&self, reserved: usize, free_bytes: impl FnOnce() -> u64) -> Vec<Task> {
        let mut above = *self;
        above.bytes[reserved..].fill(RESERVED_LEVEL_BYTES);
        if let Some(level) = (1..reserved).find(|level| self.stacked[*level]) {
            return vec![Task::Full { from: level, into: level }];
        }
        // The top level goes before L0. Once L0 has started a new level above it, it is no longer the top.
        let full = above.gap_task().or_else(|| above.top().and_then(|top| above.eager_task(top))).or_else(|| above.l0_task());
        full.into_iter().chain(self.partial_tasks(free_bytes)).filter(|task| *task.levels().end() < reserved).collect()
    }

    /// The levels that a level-by-level major compaction passes through, from L0 down. Each is merged whole into the next. L0
    /// goes to an empty level if there is one, which is fast and frees L0.
    pub fn major_path(&self) -> Vec<usize> {
        let top = self.above_the_top();
        (0..LEVELS).filter(|level| [0, top, LEVELS - 1].contains(level) || self.bytes[*level] > 0).collect()
    }

    /// An upper bound on the bytes written along the [path](Self::major_path) before its last step.
    pub fn intermediate_bytes(&self) -> u64 {
        let path = self.major_path();
        path[1..path.len() - 1].iter().map(|level| self.bytes_to(*level)).sum()
    }

    fn gap_task(&self) -> Option<Task> {
        let from = (1..LEVELS - 1).rfind(|level| self.bytes[*level] > 0 && self.bytes[level + 1] == 0)?;
        Some(Task::Move { from, into: self.below(from).unwrap_or(LEVELS) - 1 })
    }

    fn l0_task(&self) -> Option<Task> {
        let are_heavy = self.bytes[0] >= HEAVY_RUN_BYTES * self.runs as u64;
        if self.runs < if are_heavy { HEAVY_L0_TRIGGER } else { L0_TRIGGER } {
            return None;
        }
        let to_free_level = (self.top() != Some(1)).then_some(Task::Full { from: 0, into: self.above_the_top() });
        Some(self.eager_task(0).or(to_free_level).unwrap_or_else(|| self.tier_task()))
    }

    /// Merges small levels, from `from` down. The data above must be 1/2 of the last level, 1/3 of the one above it, and so on.
    fn eager_task(&self, from: usize) -> Option<Task> {
        let held = (from + 1..LEVELS).filter(|level| self.bytes[*level] > 0);
        let is_taken = |level: &usize| {
            let above_bytes: u64 = self.bytes[from..*level].iter().sum();
            above_bytes + self.bytes[*level] <= EAGER_BYTES_MAX
                && above_bytes.max(BYTES_MIN) * (LEVELS + 1 - level) as u64 >= self.bytes[*level]
        };
        held.take_while(is_taken).last().map(|into| Task::Full { from, into })
    }

    /// Makes room in a full stack.
    fn tier_task(&self) -> Task {
        // A merge that leaves out the top level needs a third one.
        let is_taken = |level: usize| self.is_worth_rewriting(level) || level == 3 && self.bytes_to(2) > TOP_BYTES_MAX;
        let into =
            (2..LEVELS).take_while(|level| self.bytes[*level] != RESERVED_LEVEL_BYTES && is_taken(*level)).last().unwrap_or(1);
        match self.bytes_to(into) {
            bytes if into == 1 || bytes <= SHORT_BYTES_MAX => Task::Full { from: 0, into },
            bytes if bytes <= TOP_BYTES_MAX => Task::Full { from: 1, into },
            _ if into == 2 => Task::Full { from: 0, into: 1 },
            _ => Task::Full { from: 2, into },
        }
    }

    /// Whether a level is no larger than what it has cost to build the levels above it. Fitting n compactions of L0 into k levels
    /// writes each row about half the kth root of n times.
    #[expect(clippy::cast_precision_loss, reason = "approximate sizes are enough")]
    fn is_worth_rewriting(&self, level: usize) -> bool {
        let above_bytes = self.bytes_to(level - 1) as f64;
        let times = (above_bytes / self.bytes[0].max(BYTES_MIN) as f64).powf(1.0 / (level - 1) as f64) / 2.0;
        above_bytes * times.max(1.0) >= self.bytes[level] as f64
    }

    /// Shrinks the upper levels of a full stack before they outgrow the free space, which would leave no room for L0.
    fn partial_tasks(&self, free_bytes: impl FnOnce() -> u64) -> Vec<Task> {
        let is_large = |from: &usize| {
            let [upper, lower] = [self.bytes[*from], self.bytes[from + 1]];
            upper >= 2 * FILE_BYTES && (1..=upper * PARTIAL_RATIO).contains(&lower)
        };
        let tasks: Vec<_> = (2..LEVELS - 1).filter(is_large).map(|from| Task::Partial { from }).collect();
        // The smallest merge that frees a level.
        let needed_bytes = self.bytes_to(if self.bytes_to(2) > TOP_BYTES_MAX { 3 } else { 2 });
        if self.top() == Some(1) && !tasks.is_empty() && 5 * needed_bytes > free_bytes() { tasks } else { Vec::new() }
    }

    /// The next level to start, or the top level if there is no empty level above it.
    fn above_the_top(&self) -> usize {
        (self.top().unwrap_or(LEVELS) - 1).max(1)
    }

    /// The next non-empty level below `level`.
    fn below(&self, level: usize) -> Option<usize> {
        (level + 1..LEVELS).find(|below| self.bytes[*below] > 0)
    }

    /// The bytes from L0 to `level`, inclusive.
    fn bytes_to(&self, level: usize) -> u64 {
        self.bytes[..=level].iter().sum()
    }
}

#[cfg(test)]
mod tests;
