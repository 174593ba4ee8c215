//! Which merge of a table is due. Pure.
//!
//! fjall's own strategy merges each fourth run with all of the first level, which may take 256 MiB. That suits runs of 64 MiB. Ours hold
//! the keys of one flush, some 100 KiB where the values are kept apart, and each reaches over all keys: the work for each flush grew with
//! all that was stored, until steady writers fell behind (decision 36).
//!
//! Here levels are a stack whose top is as small as the runs are, and something is merged into a level only if it is worth a part of it.
//! The smaller that part, the more often a key is written, and the fewer levels a read looks into. It is large as long as levels are to
//! spare: the events of many journals stand beside their keys, and are written with them (decision 37). Where what a merge writes would at
//! once be worth the next level, it takes that along (decision 66).
//!
//! Invariants
//! - Nothing is merged past a level that holds something: of two rows with one key the newer one is further up.
//! - A level below the first that has several runs is merged with itself before any other merge is due. A merge of more than two levels
//!   leaves one if it is cut short, and of such a level fjall would merge a part of the first run alone.
//! - Empty levels within the stack are closed before anything else is merged. A merge that has waited for a compaction leaves some, and
//!   they are missing above it.

use std::ops::RangeInclusive;

/// How many levels fjall has. The first takes the runs of ingestions; each other one is a single run between merges.
pub(in crate::fjall_engine) const LEVELS: usize = 7;
/// The size of the files that a level is cut into, in bytes, about.
pub(in crate::fjall_engine) const FILE_BYTES: u64 = 64 * 1024 * 1024;
/// So many runs of ingestions are merged.
const RUNS_MERGED_MIN: usize = 4;
/// So many of them, if each is heavy.
const HEAVY_RUNS_MERGED_MIN: usize = 6;
/// A run of so many bytes is heavy: it holds the events of many journals, and one more for reads to look into costs less than its merges.
const HEAVY_RUN_BYTES: u64 = 1024 * 1024;
/// A large level is merged with what takes at least this part of its size: else a large table would run out of levels.
const RATIO_MAX: u64 = 8;
/// A level of more than so many bytes is a large one.
const LARGE_BYTES: u64 = 32 * FILE_BYTES;
/// Less than so many bytes count as so many: a merge costs its syncs, however small it is.
const BYTES_MIN: u64 = 64 * 1024;
/// Two levels that take more than so many bytes together are merged file by file: the disk must have room for what a merge writes, and no
/// other one begins meanwhile.
const WHOLE_BYTES_MAX: u64 = 4 * FILE_BYTES;

/// What a level counts as that is not to be merged into: nothing is worth that, and nothing fits beside it.
const OUT_OF_REACH_BYTES: u64 = u64::MAX / (2 * RATIO_MAX);

/// What a table's levels hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::fjall_engine) struct Levels {
    /// Runs in the first one.
    pub runs: usize,
    /// The uppermost other one that has more than one.
    pub stacked: Option<usize>,
    /// Of each, without values that are kept apart.
    pub bytes: [u64; LEVELS],
}

/// One merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fjall_engine) enum Merge {
    /// All of one level with all of a lower one, and of those between them.
    Whole { from: usize, into: usize },
    /// A file of a level below the top with those of the next level that it overlaps.
    Part { from: usize },
}

impl Merge {
    /// From the upper to the lower one.
    pub fn levels(self) -> RangeInclusive<usize> {
        match self {
            Self::Whole { from, into } => from..=into,
            Self::Part { from } => from..=from + 1,
        }
    }
}

impl Levels {
    /// How many bytes of sorted runs a merge writes; an estimate for a part, of which fjall takes the smallest.
    pub fn written_bytes(&self, merge: Merge) -> u64 {
        let bytes: u64 = self.bytes[merge.levels()].iter().sum();
        match merge {
            Merge::Whole { .. } => bytes,
            // One file, its share of the lower level, and a file at each end of that.
            Merge::Part { .. } => bytes.min((1 + RATIO_MAX + 2) * FILE_BYTES),
        }
    }

    /// The uppermost level below the first that holds something.
    pub fn top(&self) -> Option<usize> {
        self.below(0)
    }

    /// The merges that are due, the most pressing one first. Each is due only as long as no other one was made.
    pub fn due(&self) -> impl Iterator<Item = Merge> {
        let below_the_top = self.top().map_or(LEVELS, |top| top + 1)..LEVELS;
        let parts = below_the_top.filter(|from| self.bytes[*from] >= 2 * FILE_BYTES && self.worth_merging(*from).is_some());
        let parts = parts.filter(|from| self.below(*from) == Some(from + 1)).map(|from| Merge::Part { from });
        let of_a_stack = self.stacked.map(|level| Merge::Whole { from: level, into: level });
        // The top before the runs: once they have begun a level above it, it is the top no more.
        let whole = of_a_stack.or_else(|| self.of_a_gap()).or_else(|| self.of_the_top()).or_else(|| self.of_the_runs());
        whole.into_iter().chain(parts.filter(move |_| of_a_stack.is_none()))
    }

    /// The merges that are due as long as this level and those below it are left alone; [`LEVELS`] leaves none alone.
    pub fn due_above(&self, lent: usize) -> Vec<Merge> {
        let mut above = *self;
        above.bytes[lent..].fill(OUT_OF_REACH_BYTES);
        above.stacked = self.stacked.filter(|level| *level < lent);
        above.due().filter(|merge| *merge.levels().end() < lent).collect()
    }

    /// The levels through which all that the table holds is merged, from the first down, each with all of the next. The runs go to a level
    /// of their own if there is one: that is quick, and the first level is free again.
    pub fn way_down(&self) -> Vec<usize> {
        let top = self.above_the_top();
        (0..LEVELS).filter(|level| [0, top, LEVELS - 1].contains(level) || self.bytes[*level] > 0).collect()
    }

    /// How many bytes are written on the [way down](Self::way_down) before its last merge, at most.
    pub fn detour_bytes(&self) -> u64 {
        let way = self.way_down();
        way[1..way.len() - 1].iter().map(|level| self.bytes[..=*level].iter().sum::<u64>()).sum()
    }

    fn of_a_gap(&self) -> Option<Merge> {
        let from = (1..LEVELS - 1).rfind(|level| self.bytes[*level] > 0 && self.bytes[level + 1] == 0)?;
        Some(Merge::Whole { from, into: self.below(from).unwrap_or(LEVELS) - 1 })
    }

    fn of_the_top(&self) -> Option<Merge> {
        let from = self.top()?;
        // No level can be begun above the second, so that it would never be merged file by file.
        let into = self.reach(from).or_else(|| self.worth_merging(from).filter(|_| from == 1))?;
        Some(Merge::Whole { from, into })
    }

    fn of_the_runs(&self) -> Option<Merge> {
        let into = self.reach(0).unwrap_or_else(|| self.above_the_top());
        let are_heavy = self.bytes[0] >= HEAVY_RUN_BYTES * self.runs as u64;
        (self.runs >= if are_heavy { HEAVY_RUNS_MERGED_MIN } else { RUNS_MERGED_MIN }).then_some(Merge::Whole { from: 0, into })
    }

    /// The level that is begun next; the top, where there is none above it.
    fn above_the_top(&self) -> usize {
        (self.top().unwrap_or(LEVELS) - 1).max(1)
    }

    /// The next level below one that holds something.
    fn below(&self, level: usize) -> Option<usize> {
        (level + 1..LEVELS).find(|below| self.bytes[*below] > 0)
    }

    /// The same, if the upper one is worth writing it anew.
    fn worth_merging(&self, level: usize) -> Option<usize> {
        self.below(level).filter(|below| self.is_worth(self.bytes[level], *below))
    }

    /// The lowest level that one is merged into as a whole: each on the way is worth all that comes from above, and fits beside it.
    fn reach(&self, from: usize) -> Option<usize> {
        let held = (from + 1..LEVELS).filter(|level| self.bytes[*level] > 0);
        let is_taken = |level: &usize| {
            let above_bytes = self.bytes[from..*level].iter().sum();
            self.is_worth(above_bytes, *level) && above_bytes + self.bytes[*level] <= WHOLE_BYTES_MAX
        };
        held.take_while(is_taken).last()
    }

    fn is_worth(&self, bytes: u64, level: usize) -> bool {
        bytes.max(BYTES_MIN) * self.ratio(level) >= self.bytes[level]
    }

    /// Which part of a level is worth writing it anew: a half of the last one, a third of the one above, and so on.
    fn ratio(&self, level: usize) -> u64 {
        if self.bytes[level] > LARGE_BYTES { RATIO_MAX } else { (LEVELS + 1 - level) as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;
    const MIB: u64 = 1024 * KIB;

    /// With as many runs as are merged.
    fn with_runs(bytes: [u64; LEVELS]) -> Levels {
        Levels { runs: RUNS_MERGED_MIN, stacked: None, bytes }
    }

    /// Levels into which runs of keys that are all new are ingested, and what their merges write.
    #[derive(Default)]
    struct Model {
        levels: Levels,
        lent: Option<usize>,
        written_bytes: u64,
        largest_merge_bytes: u64,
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
                while let Some(merge) = self.levels.due_above(self.lent.unwrap_or(LEVELS)).first() {
                    self.make(*merge);
                }
                let runs_merged_min = if run_bytes < HEAVY_RUN_BYTES { RUNS_MERGED_MIN } else { HEAVY_RUNS_MERGED_MIN };
                assert!(self.levels.runs < runs_merged_min, "{:?}", self.levels);
            }
        }

        fn make(&mut self, merge: Merge) {
            let Levels { runs, bytes, .. } = &mut self.levels;
            if let Merge::Whole { from, into } = merge {
                bytes[from] += bytes[from + 1..into].iter_mut().map(std::mem::take).sum::<u64>();
            }
            let (from, into, moved) = match merge {
                Merge::Whole { from, into } => (from, into, bytes[from]),
                Merge::Part { from } => (from, from + 1, FILE_BYTES),
            };
            let overlapped = u128::from(bytes[into]) * u128::from(moved) / u128::from(bytes[from]);
            let written = moved + u64::try_from(overlapped).expect("a part of a level");
            bytes[from] -= moved;
            bytes[into] += moved;
            if from == 0 {
                *runs = 0;
            }
            self.written_bytes += written;
            self.largest_merge_bytes = self.largest_merge_bytes.max(written);
        }
    }

    #[test]
    fn a_key_is_written_a_few_dozen_times_however_much_is_stored() {
        // Merged with all that is there, the keys of the first three would be written 125, 1,250 and 125,000 times.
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
            assert!(model.largest_merge_bytes <= (RATIO_MAX + 1) * FILE_BYTES, "{} bytes at once", model.largest_merge_bytes);
        }
    }

    #[test]
    fn a_level_that_a_compaction_has_left_far_above_the_others_is_no_end_of_the_stack() {
        let model = Model::from_levels([0, 100 * KIB, 0, 0, 0, 0, 4096 * MIB], 40_000, 25 * KIB);
        assert!(model.written_bytes / (40_000 * 25 * KIB) <= 50, "{} bytes", model.written_bytes);
        assert!(model.largest_merge_bytes < 4096 * MIB, "the whole table was written at once");
    }

    #[test]
    fn runs_are_merged_above_levels_that_are_lent_and_nothing_into_them() {
        for lent in 2..LEVELS {
            let mut model = Model { lent: Some(lent), ..Model::after(0, 0) };
            model.levels.bytes[LEVELS - 1] = MIB;
            let below = model.levels.bytes[lent..].to_vec();
            model.ingest(500, 4 * MIB);
            assert_eq!(model.levels.bytes[lent..], below);
        }
        for lent in 0..2 {
            assert_eq!(with_runs([MIB; LEVELS]).due_above(lent), []);
        }
    }

    #[test]
    fn the_way_down_passes_no_level_that_holds_something_and_takes_the_runs_to_a_small_one() {
        let way = |bytes| {
            let levels = with_runs(bytes);
            (levels.way_down(), levels.detour_bytes())
        };
        assert_eq!(way([1, 0, 0, 0, 0, 0, 0]), (vec![0, 6], 0));
        assert_eq!(way([1, 0, 0, 0, 0, 0, 1_000]), (vec![0, 5, 6], 1));
        assert_eq!(way([1, 0, 0, 10, 0, 100, 1_000]), (vec![0, 2, 3, 5, 6], 1 + 11 + 111));
        assert_eq!(way([1, 10, 0, 0, 0, 100, 0]), (vec![0, 1, 5, 6], 11 + 111));
    }

    #[test]
    fn a_small_table_is_one_level() {
        assert_eq!(Model::after(120, KIB).levels, Levels { bytes: [0, 0, 0, 0, 0, 0, 120 * KIB], ..Levels::default() });
    }

    #[test]
    fn runs_begin_a_level_above_one_that_they_are_not_worth() {
        let due = |bytes| with_runs(bytes).due().collect::<Vec<_>>();
        assert_eq!(due([MIB, 0, 0, 0, 0, 0, 2 * MIB]), [Merge::Whole { from: 0, into: 6 }]);
        assert_eq!(due([MIB, 0, 0, 0, 0, 0, 3 * MIB]), [Merge::Whole { from: 0, into: 5 }]);
        assert_eq!(due([MIB, 0, 0, 0, 0, 2 * MIB, 4 * MIB]), [Merge::Whole { from: 5, into: 6 }], "the top goes first");
        assert_eq!(due([KIB, MIB, 9 * MIB, MIB, MIB, MIB, MIB]), [Merge::Whole { from: 0, into: 1 }], "there is none above");
    }

    #[test]
    fn a_merge_takes_the_levels_along_that_it_would_be_worth_next_as_far_as_they_fit_and_are_not_lent() {
        let first = |bytes, lent| with_runs(bytes).due_above(lent)[0];
        let levels = |last_bytes| [3 * MIB, 0, 0, 0, 2 * MIB, 7 * MIB, last_bytes];
        assert_eq!(first(levels(24 * MIB), LEVELS), Merge::Whole { from: 0, into: 6 });
        assert_eq!(first(levels(25 * MIB), LEVELS), Merge::Whole { from: 0, into: 5 });
        assert_eq!(first(levels(24 * MIB), LEVELS - 1), Merge::Whole { from: 0, into: 5 });
        let large = Levels { runs: HEAVY_RUNS_MERGED_MIN, ..with_runs([60 * MIB, 0, 0, 0, 0, 70 * MIB, 150 * MIB]) };
        assert_eq!(large.due().next(), Some(Merge::Whole { from: 0, into: 5 }));
    }

    #[test]
    fn a_level_of_several_runs_is_merged_with_itself_and_nothing_else_is_but_above_it() {
        let levels = Levels { stacked: Some(5), ..with_runs([MIB, 0, 0, 0, 100 * MIB, 400 * MIB, 400 * MIB]) };
        assert!(Levels { stacked: None, ..levels }.due().any(|merge| merge == Merge::Part { from: 5 }));
        assert_eq!(levels.due().collect::<Vec<_>>(), [Merge::Whole { from: 5, into: 5 }]);
        assert_eq!(levels.due_above(5), [Merge::Whole { from: 0, into: 3 }]);
    }

    #[test]
    fn heavy_runs_wait_for_two_more() {
        let is_due = |runs, run_bytes| {
            let levels = Levels { runs, stacked: None, bytes: [runs as u64 * run_bytes, 0, 0, 0, 0, 0, MIB] };
            levels.due().next().is_some()
        };
        assert_eq!([is_due(4, MIB - 1), is_due(4, MIB), is_due(5, MIB), is_due(6, MIB)], [true, false, false, true]);
    }
}
