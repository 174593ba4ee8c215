//! Leveled compaction policy: picks the next compaction of a keyspace. It does no I/O.
//!
//! fjall's own strategy merges every four L0 runs with all of L1, which may hold 256 MiB. That suits 64 MiB runs. Ours hold the
//! keys of one flush, about 100 KiB when the values are in blob files, and each spans the whole key range. With fjall's strategy
//! the work per flush grows with the total data size, until compaction falls behind a steady write load.
//!
//! Here the levels form a stack whose top is as small as the L0 runs. Data is merged into a level only once it reaches a given
//! fraction of that level's size. A smaller fraction means more write amplification and fewer levels per read. The fraction is
//! large while spare levels remain, because with many journals events are stored inline and rewritten with their keys. If a
//! compaction's output would immediately qualify for the next level, the compaction includes that level.
//!
//! Invariants
//! - No compaction skips a non-empty level, so the newer of two rows with the same key is always in a higher level.
//! - A level below L0 that has several runs is merged with itself before any other compaction is due. An interrupted compaction
//!   of more than two levels leaves such a level, and fjall would compact only part of its first run.
//! - Empty levels inside the stack are closed up before other compactions. A background compaction that waited for a major
//!   compaction leaves such gaps, and they use up levels needed above.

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
/// The size ratio for large levels. A smaller ratio would make a large keyspace run out of levels.
const RATIO_MAX: u64 = 8;
/// The size above which a level is large.
const LARGE_BYTES: u64 = 32 * FILE_BYTES;
/// Smaller inputs are rounded up to this size, because even a tiny compaction pays for its syncs.
const BYTES_MIN: u64 = 64 * 1024;
/// Two levels larger than this in total are compacted file by file. A compaction needs free space for its output, and blocks all
/// others while it runs.
const FULL_BYTES_MAX: u64 = 4 * FILE_BYTES;

/// The pretend size of a reserved level. It is so large that no input qualifies for the level or fits with it.
const RESERVED_LEVEL_BYTES: u64 = u64::MAX / (2 * RATIO_MAX);

/// The shape of a keyspace's LSM tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::fjall_engine) struct Levels {
    /// The number of runs in L0.
    pub runs: usize,
    /// The highest level below L0 that has more than one run.
    pub stacked: Option<usize>,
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
}

impl Task {
    /// The levels involved, from source to destination.
    pub fn levels(self) -> RangeInclusive<usize> {
        match self {
            Self::Full { from, into } => from..=into,
            Self::Partial { from } => from..=from + 1,
        }
    }
}

impl Levels {
    /// The SST bytes that `task` writes. This is an estimate for a partial compaction, where fjall picks the smallest candidate.
    pub fn written_bytes(&self, task: Task) -> u64 {
        let bytes: u64 = self.bytes[task.levels()].iter().sum();
        match task {
            Task::Full { .. } => bytes,
            // One SST, its share of the lower level, and one more SST at each end.
            Task::Partial { .. } => bytes.min((1 + RATIO_MAX + 2) * FILE_BYTES),
        }
    }

    /// The highest non-empty level below L0.
    pub fn top(&self) -> Option<usize> {
        self.below(0)
    }

    /// The compactions that are due, most urgent first. Running any of them invalidates the rest.
    pub fn due(&self) -> impl Iterator<Item = Task> {
        let below_the_top = self.top().map_or(LEVELS, |top| top + 1)..LEVELS;
        let parts = below_the_top.filter(|from| self.bytes[*from] >= 2 * FILE_BYTES && self.target_level(*from).is_some());
        let parts = parts.filter(|from| self.below(*from) == Some(from + 1)).map(|from| Task::Partial { from });
        let stacked_task = self.stacked.map(|level| Task::Full { from: level, into: level });
        // The top level goes before L0. Once L0 has started a new level above it, it is no longer the top.
        let full = stacked_task.or_else(|| self.gap_task()).or_else(|| self.top_task()).or_else(|| self.l0_task());
        full.into_iter().chain(parts.filter(move |_| stacked_task.is_none()))
    }

    /// The compactions that are due when level `reserved` and those below it are excluded. [`LEVELS`] excludes none.
    pub fn due_above(&self, reserved: usize) -> Vec<Task> {
        let mut above = *self;
        above.bytes[reserved..].fill(RESERVED_LEVEL_BYTES);
        above.stacked = self.stacked.filter(|level| *level < reserved);
        above.due().filter(|task| *task.levels().end() < reserved).collect()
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
        path[1..path.len() - 1].iter().map(|level| self.bytes[..=*level].iter().sum::<u64>()).sum()
    }

    fn gap_task(&self) -> Option<Task> {
        let from = (1..LEVELS - 1).rfind(|level| self.bytes[*level] > 0 && self.bytes[level + 1] == 0)?;
        Some(Task::Full { from, into: self.below(from).unwrap_or(LEVELS) - 1 })
    }

    fn top_task(&self) -> Option<Task> {
        let from = self.top()?;
        // No new level can start above L1, so L1 stays the top and would never be compacted file by file.
        let into = self.reach(from).or_else(|| self.target_level(from).filter(|_| from == 1))?;
        Some(Task::Full { from, into })
    }

    fn l0_task(&self) -> Option<Task> {
        let into = self.reach(0).unwrap_or_else(|| self.above_the_top());
        let are_heavy = self.bytes[0] >= HEAVY_RUN_BYTES * self.runs as u64;
        (self.runs >= if are_heavy { HEAVY_L0_TRIGGER } else { L0_TRIGGER }).then_some(Task::Full { from: 0, into })
    }

    /// The next level to start, or the top level if there is no empty level above it.
    fn above_the_top(&self) -> usize {
        (self.top().unwrap_or(LEVELS) - 1).max(1)
    }

    /// The next non-empty level below `level`.
    fn below(&self, level: usize) -> Option<usize> {
        (level + 1..LEVELS).find(|below| self.bytes[*below] > 0)
    }

    /// The next non-empty level, if `level` is large enough to justify rewriting it.
    fn target_level(&self, level: usize) -> Option<usize> {
        self.below(level).filter(|below| self.justifies_rewrite(self.bytes[level], *below))
    }

    /// The lowest level that `from` can be merged into whole. Each level on the way must qualify for all the data above it, and
    /// fit within the size limit together with that data.
    fn reach(&self, from: usize) -> Option<usize> {
        let held = (from + 1..LEVELS).filter(|level| self.bytes[*level] > 0);
        let is_taken = |level: &usize| {
            let above_bytes = self.bytes[from..*level].iter().sum();
            self.justifies_rewrite(above_bytes, *level) && above_bytes + self.bytes[*level] <= FULL_BYTES_MAX
        };
        held.take_while(is_taken).last()
    }

    fn justifies_rewrite(&self, bytes: u64, level: usize) -> bool {
        bytes.max(BYTES_MIN) * self.ratio(level) >= self.bytes[level]
    }

    /// The size ratio that justifies rewriting a level: the input must be 1/2 of the last level, 1/3 of the one above it, and so
    /// on.
    fn ratio(&self, level: usize) -> u64 {
        if self.bytes[level] > LARGE_BYTES { RATIO_MAX } else { (LEVELS + 1 - level) as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;
    const MIB: u64 = 1024 * KIB;

    /// Levels with just enough L0 runs to trigger a compaction.
    fn with_runs(bytes: [u64; LEVELS]) -> Levels {
        Levels { runs: L0_TRIGGER, stacked: None, bytes }
    }

    /// Models ingesting runs of new keys, and counts the bytes that compactions write.
    #[derive(Default)]
    struct Model {
        levels: Levels,
        reserved: Option<usize>,
        written_bytes: u64,
        largest_task_bytes: u64,
    }

    impl Model {
        fn after(runs: u64, run_bytes: u64) -> Self {
            Self::from_levels([0; LEVELS], runs, run_bytes)
        }

        fn from_levels(bytes: [u64; LEVELS], runs: u64, run_bytes: u64) -> Self {
            let mut model = Self { levels: Levels { bytes, ..Levels::default() }, ..Self::default() };
            model.ingest(runs, run_bytes);
            model
        }

        fn ingest(&mut self, runs: u64, run_bytes: u64) {
            for _ in 0..runs {
                self.levels.runs += 1;
                self.levels.bytes[0] += run_bytes;
                while let Some(task) = self.levels.due_above(self.reserved.unwrap_or(LEVELS)).first() {
                    self.run_compaction(*task);
                }
                let l0_trigger = if run_bytes < HEAVY_RUN_BYTES { L0_TRIGGER } else { HEAVY_L0_TRIGGER };
                assert!(self.levels.runs < l0_trigger, "{:?}", self.levels);
            }
        }

        fn run_compaction(&mut self, task: Task) {
            let Levels { runs, bytes, .. } = &mut self.levels;
            if let Task::Full { from, into } = task {
                bytes[from] += bytes[from + 1..into].iter_mut().map(std::mem::take).sum::<u64>();
            }
            let (from, into, moved) = match task {
                Task::Full { from, into } => (from, into, bytes[from]),
                Task::Partial { from } => (from, from + 1, FILE_BYTES),
            };
            let overlapped = u128::from(bytes[into]) * u128::from(moved) / u128::from(bytes[from]);
            let written = moved + u64::try_from(overlapped).expect("at most one level's size");
            bytes[from] -= moved;
            bytes[into] += moved;
            if from == 0 {
                *runs = 0;
            }
            self.written_bytes += written;
            self.largest_task_bytes = self.largest_task_bytes.max(written);
        }
    }

    #[test]
    fn write_amplification_stays_bounded_as_data_grows() {
        // Always merging with all existing data would write the keys of the first three cases 125, 1,250 and 125,000 times.
        for (runs, run_bytes, times_max) in [
            (1_000, 25 * KIB, 6),
            (10_000, 25 * KIB, 10),
            (1_000_000, 25 * KIB, 40),
            (200, 4 * MIB, 4),
            (1_000, 4 * MIB, 11),
            (100_000, 4 * MIB, 40),
        ] {
            let model = Model::after(runs, run_bytes);
            let times = model.written_bytes / (runs * run_bytes);
            assert!(times <= times_max, "{times} times with {runs} runs of {run_bytes} bytes: {:?}", model.levels);
            assert!(
                model.largest_task_bytes <= (RATIO_MAX + 1) * FILE_BYTES,
                "{} bytes in one compaction",
                model.largest_task_bytes
            );
        }
    }

    #[test]
    fn gap_left_by_major_compaction_does_not_exhaust_levels() {
        let model = Model::from_levels([0, 100 * KIB, 0, 0, 0, 0, 4096 * MIB], 40_000, 25 * KIB);
        assert!(model.written_bytes / (40_000 * 25 * KIB) <= 50, "{} bytes", model.written_bytes);
        assert!(model.largest_task_bytes < 4096 * MIB, "one compaction rewrote the whole keyspace");
    }

    #[test]
    fn compacts_above_reserved_levels_but_not_into_them() {
        for reserved in 2..LEVELS {
            let mut model = Model { reserved: Some(reserved), ..Model::after(0, 0) };
            model.levels.bytes[LEVELS - 1] = MIB;
            let below = model.levels.bytes[reserved..].to_vec();
            model.ingest(500, 4 * MIB);
            assert_eq!(model.levels.bytes[reserved..], below);
        }
        for reserved in 0..2 {
            assert_eq!(with_runs([MIB; LEVELS]).due_above(reserved), []);
        }
    }

    #[test]
    fn major_path_skips_no_occupied_level_and_moves_l0_to_small_one() {
        let path = |bytes| {
            let levels = with_runs(bytes);
            (levels.major_path(), levels.intermediate_bytes())
        };
        assert_eq!(path([1, 0, 0, 0, 0, 0, 0]), (vec![0, 6], 0));
        assert_eq!(path([1, 0, 0, 0, 0, 0, 1_000]), (vec![0, 5, 6], 1));
        assert_eq!(path([1, 0, 0, 10, 0, 100, 1_000]), (vec![0, 2, 3, 5, 6], 1 + 11 + 111));
        assert_eq!(path([1, 10, 0, 0, 0, 100, 0]), (vec![0, 1, 5, 6], 11 + 111));
    }

    #[test]
    fn small_keyspace_uses_one_level() {
        assert_eq!(Model::after(120, KIB).levels, Levels { bytes: [0, 0, 0, 0, 0, 0, 120 * KIB], ..Levels::default() });
    }

    #[test]
    fn l0_starts_new_level_above_much_larger_one() {
        let due = |bytes| with_runs(bytes).due().collect::<Vec<_>>();
        assert_eq!(due([MIB, 0, 0, 0, 0, 0, 2 * MIB]), [Task::Full { from: 0, into: 6 }]);
        assert_eq!(due([MIB, 0, 0, 0, 0, 0, 3 * MIB]), [Task::Full { from: 0, into: 5 }]);
        assert_eq!(due([MIB, 0, 0, 0, 0, 2 * MIB, 4 * MIB]), [Task::Full { from: 5, into: 6 }], "the top goes first");
        assert_eq!(due([KIB, MIB, 9 * MIB, MIB, MIB, MIB, MIB]), [Task::Full { from: 0, into: 1 }], "no empty level above");
    }

    #[test]
    fn compaction_includes_qualifying_lower_levels_that_fit_and_are_unreserved() {
        let first = |bytes, reserved| with_runs(bytes).due_above(reserved)[0];
        let levels = |last_bytes| [3 * MIB, 0, 0, 0, 2 * MIB, 7 * MIB, last_bytes];
        assert_eq!(first(levels(24 * MIB), LEVELS), Task::Full { from: 0, into: 6 });
        assert_eq!(first(levels(25 * MIB), LEVELS), Task::Full { from: 0, into: 5 });
        assert_eq!(first(levels(24 * MIB), LEVELS - 1), Task::Full { from: 0, into: 5 });
        let large = Levels { runs: HEAVY_L0_TRIGGER, ..with_runs([60 * MIB, 0, 0, 0, 0, 70 * MIB, 150 * MIB]) };
        assert_eq!(large.due().next(), Some(Task::Full { from: 0, into: 5 }));
    }

    #[test]
    fn multi_run_level_is_merged_with_itself_first() {
        let levels = Levels { stacked: Some(5), ..with_runs([MIB, 0, 0, 0, 100 * MIB, 400 * MIB, 400 * MIB]) };
        assert!(Levels { stacked: None, ..levels }.due().any(|task| task == Task::Partial { from: 5 }));
        assert_eq!(levels.due().collect::<Vec<_>>(), [Task::Full { from: 5, into: 5 }]);
        assert_eq!(levels.due_above(5), [Task::Full { from: 0, into: 3 }]);
    }

    #[test]
    fn heavy_runs_raise_l0_trigger_by_two() {
        let is_due = |runs, run_bytes| {
            let levels = Levels { runs, stacked: None, bytes: [runs as u64 * run_bytes, 0, 0, 0, 0, 0, MIB] };
            levels.due().next().is_some()
        };
        assert_eq!([is_due(4, MIB - 1), is_due(4, MIB), is_due(5, MIB), is_due(6, MIB)], [true, false, false, true]);
    }
}
