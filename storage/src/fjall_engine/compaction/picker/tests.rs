use super::*;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;

/// Levels with just enough L0 runs to trigger a compaction.
fn with_runs(bytes: [u64; LEVELS]) -> Levels {
    let runs = if bytes[0] >= HEAVY_RUN_BYTES * L0_TRIGGER as u64 { HEAVY_L0_TRIGGER } else { L0_TRIGGER };
    Levels { runs, bytes, ..Levels::default() }
}

fn due(bytes: [u64; LEVELS]) -> Vec<Task> {
    with_runs(bytes).due(LEVELS, || u64::MAX)
}

/// Models ingesting runs of new keys, and counts the bytes that compactions write.
struct Model {
    levels: Levels,
    reserved: usize,
    disk_bytes: u64,
    written_bytes: u64,
    /// The largest compaction that L0 had to wait for.
    blocking_bytes_max: u64,
}

impl Model {
    fn new(bytes: [u64; LEVELS]) -> Self {
        let levels = Levels { bytes, ..Levels::default() };
        Self { levels, reserved: LEVELS, disk_bytes: u64::MAX, written_bytes: 0, blocking_bytes_max: 0 }
    }

    fn ingest(mut self, runs: u64, run_bytes: u64) -> Self {
        for _ in 0..runs {
            self.levels.runs += 1;
            self.levels.bytes[0] += run_bytes;
            while let Some(task) = self.next_task(self.reserved) {
                self.run_compaction(task);
            }
            let l0_trigger = if run_bytes < HEAVY_RUN_BYTES { L0_TRIGGER } else { HEAVY_L0_TRIGGER };
            assert!(self.levels.runs < l0_trigger, "{:?}", self.levels);
        }
        self
    }

    /// Like the worker, compacts above a task that lacks space.
    fn next_task(&self, reserved: usize) -> Option<Task> {
        let free_bytes = self.disk_bytes - self.levels.bytes_to(LEVELS - 1);
        let task = *self.levels.due(reserved, || free_bytes).first()?;
        let bytes = self.levels.written_bytes(task);
        let margin = if task.leaves_room() && bytes > 4 * FILE_BYTES { bytes } else { bytes / 4 };
        if bytes + margin <= free_bytes { Some(task) } else { self.next_task(*task.levels().end()) }
    }

    fn run_compaction(&mut self, task: Task) {
        let (before, (from, into)) = (self.levels, task.levels().into_inner());
        let Levels { runs, bytes, .. } = &mut self.levels;
        let written = match task {
            Task::Partial { .. } => {
                let overlapped = u128::from(bytes[into]) * u128::from(FILE_BYTES) / u128::from(bytes[from]);
                (bytes[from], bytes[into]) = (bytes[from] - FILE_BYTES, bytes[into] + FILE_BYTES);
                FILE_BYTES + u64::try_from(overlapped).expect("at most one level's size")
            }
            Task::Full { .. } | Task::Move { .. } => {
                bytes[into] += bytes[from..into].iter_mut().map(std::mem::take).sum::<u64>();
                before.written_bytes(task)
            }
        };
        if from == 0 {
            *runs = 0;
        }
        assert!(from == into || Some(into) != self.levels.top() || written <= TOP_BYTES_MAX, "{task:?} of {before:?}");
        self.written_bytes += written;
        if !task.leaves_room() {
            self.blocking_bytes_max = self.blocking_bytes_max.max(written);
        }
    }
}

/// `--nocapture` prints the figures.
#[test]
fn write_amplification_stays_bounded_as_data_grows() {
    // Always merging with all existing data would write the keys of the first three cases 125, 1,250 and 125,000 times.
    for (runs, run_bytes, times_max) in [
        (1_000, 25 * KIB, 7.0),
        (10_000, 25 * KIB, 11.0),
        (1_000_000, 25 * KIB, 21.0),
        (1_000, 4 * MIB, 4.0),
        (100_000, 4 * MIB, 12.0),
        (125, 32 * MIB, 2.1),
        (1_250, 32 * MIB, 4.5),
        (12_500, 32 * MIB, 8.0),
        (250_000, 32 * MIB, 16.0),
    ] {
        let model = Model::new([0; LEVELS]).ingest(runs, run_bytes);
        let times = model.written_bytes as f64 / (runs * run_bytes) as f64;
        println!("{runs} runs of {run_bytes} bytes: rewritten {times:.1} times");
        assert!(times <= times_max, "{:?}", model.levels);
        assert!(model.blocking_bytes_max <= SHORT_BYTES_MAX.max(16 * HEAVY_L0_TRIGGER as u64 * run_bytes));
    }
}

#[test]
fn l0_is_compacted_until_the_disk_is_full() {
    for (runs, run_bytes) in [(125, 32 * MIB), (1_250, 32 * MIB), (12_500, 32 * MIB), (100_000, 4 * MIB), (300_000, 25 * KIB)] {
        let model = Model { disk_bytes: runs * run_bytes + GIB, ..Model::new([0; LEVELS]) }.ingest(runs, run_bytes);
        assert!(model.written_bytes / (runs * run_bytes) <= 24, "{} bytes for {runs} runs", model.written_bytes);
    }
}

#[test]
fn gap_left_by_major_compaction_does_not_exhaust_levels() {
    let model = Model::new([0, 100 * KIB, 0, 0, 0, 0, 4 * GIB]).ingest(40_000, 25 * KIB);
    assert!(model.written_bytes / (40_000 * 25 * KIB) <= 20, "{} bytes", model.written_bytes);
}

#[test]
fn compacts_above_reserved_levels_but_not_into_them() {
    for (reserved, run_bytes) in (2..LEVELS).flat_map(|reserved| [(reserved, KIB), (reserved, 4 * MIB)]) {
        let model = Model { reserved, ..Model::new([0, 0, 0, 0, 0, 0, MIB]) };
        let below = model.levels.bytes[reserved..].to_vec();
        assert_eq!(model.ingest(500, run_bytes).levels.bytes[reserved..], below);
    }
    for reserved in 0..2 {
        assert_eq!(with_runs([MIB; LEVELS]).due(reserved, || u64::MAX), []);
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
    let levels = Model::new([0; LEVELS]).ingest(120, KIB).levels;
    assert_eq!(levels, Levels { bytes: [0, 0, 0, 0, 0, 0, 120 * KIB], ..Levels::default() });
}

#[test]
fn l0_starts_new_level_unless_merging_is_cheap() {
    assert_eq!(due([MIB, 0, 0, 0, 0, 0, 2 * MIB]), [Task::Full { from: 0, into: 6 }]);
    assert_eq!(due([MIB, 0, 0, 0, 0, 0, 3 * MIB]), [Task::Full { from: 0, into: 5 }]);
    assert_eq!(due([60 * MIB, 0, 0, 0, 0, 0, 60 * MIB]), [Task::Full { from: 0, into: 5 }]);
    assert_eq!(due([MIB, 0, 0, 0, 0, 2 * MIB, 4 * MIB]), [Task::Full { from: 5, into: 6 }], "the top goes first");
}

#[test]
fn compaction_includes_qualifying_lower_levels_that_are_unreserved() {
    let first = |bytes, reserved| with_runs(bytes).due(reserved, || u64::MAX)[0];
    let levels = |last_bytes| [3 * MIB, 0, 0, 0, 2 * MIB, 7 * MIB, last_bytes];
    assert_eq!(first(levels(24 * MIB), LEVELS), Task::Full { from: 0, into: 6 });
    assert_eq!(first(levels(25 * MIB), LEVELS), Task::Full { from: 0, into: 5 });
    assert_eq!(first(levels(24 * MIB), LEVELS - 1), Task::Full { from: 0, into: 5 });
}

#[test]
fn full_stack_merges_levels_of_similar_size_and_leaves_out_the_top_when_that_takes_long() {
    let similar = |bytes| due([bytes, bytes, bytes, bytes, 100 * bytes, 100 * bytes, 100 * bytes]);
    assert_eq!(similar(100 * MIB), [Task::Full { from: 0, into: 3 }]);
    assert_eq!(similar(200 * MIB), [Task::Full { from: 1, into: 3 }]);
    assert_eq!(similar(4 * GIB), [Task::Full { from: 2, into: 3 }]);
}

#[test]
fn multi_run_level_is_merged_with_itself_first() {
    let mut levels = with_runs([MIB, 0, 0, 0, 100 * MIB, 400 * MIB, 400 * MIB]);
    levels.stacked[5] = true;
    assert_eq!(levels.due(LEVELS, || 0), [Task::Full { from: 5, into: 5 }]);
    assert_eq!(levels.due(5, || 0), [Task::Full { from: 0, into: 3 }]);
}

#[test]
fn heavy_runs_raise_l0_trigger_by_two() {
    let is_due = |runs, run_bytes| {
        let levels = Levels { runs, bytes: [runs as u64 * run_bytes, 0, 0, 0, 0, 0, MIB], ..Levels::default() };
        !levels.due(LEVELS, || u64::MAX).is_empty()
    };
    assert_eq!([is_due(4, MIB - 1), is_due(4, MIB), is_due(5, MIB), is_due(6, MIB)], [true, false, false, true]);
}
