//! Merges on real files.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fjall::KeyspaceCreateOptions;

use super::*;
use crate::engine::{Compaction, Engine, Scan, Table};
use crate::fjall_engine::{FjallEngine, FjallSettings, RUNS_DIR, VALUES_DIR};

const NAME: &str = "t";
/// The most that stands beside its key.
const VALUE_BYTES: usize = 500;

/// A table, and what it should hold.
struct Bench {
    table: Arc<dyn Table>,
    keyspace: Keyspace,
    engine: FjallEngine,
    rows: BTreeMap<Bytes, Bytes>,
    runs: u8,
    dir: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        Self::made_with(FjallEngine::options)
    }

    fn made_with(options: impl FnOnce(&FjallEngine) -> KeyspaceCreateOptions) -> Self {
        Self::within(tempfile::tempdir().expect("a directory"), options)
    }

    fn reopened(self) -> Self {
        let Self { table, keyspace, engine, rows, runs, dir } = self;
        drop((table, keyspace, engine));
        Self { rows, runs, ..Self::within(dir, FjallEngine::options) }
    }

    fn within(dir: tempfile::TempDir, options: impl FnOnce(&FjallEngine) -> KeyspaceCreateOptions) -> Self {
        let settings = FjallSettings { compacted_at_once_bytes_max: 0, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir.path(), settings).expect("opens");
        let keyspace = engine.database.keyspace(NAME, || options(&engine)).expect("opens");
        Self { table: engine.open(NAME).expect("opens"), keyspace, engine, rows: BTreeMap::new(), runs: 0, dir }
    }

    /// Ingests a run that writes each key that is given, or removes it if `is_removed` says so.
    fn ingest(&mut self, keys: impl Iterator<Item = u32>, is_removed: impl Fn(u32) -> bool) {
        self.runs += 1;
        let value = Bytes::from(vec![self.runs; VALUE_BYTES]);
        let row = |key: u32| (Bytes::from([*b"keys", key.to_be_bytes()].concat()), (!is_removed(key)).then(|| value.clone()));
        let run: Vec<_> = keys.map(row).collect();
        self.table.ingest(&mut run.iter().cloned()).expect("ingests");
        for (key, value) in run {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let waited = tokio::time::timeout(Duration::from_secs(120), async {
            while !holds(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        waited.await.unwrap_or_else(|_| panic!("{what}: not with {:?}", self.levels()));
    }

    async fn merged(&self) {
        self.until("all is merged", |bench| bench.levels().due().next().is_none()).await;
    }

    fn levels(&self) -> Levels {
        levels_of(&self.keyspace)
    }

    fn files_of_the_last_level(&self) -> Vec<u64> {
        self.keyspace.tree.current_version().level(LEVELS - 1).expect("is there").list_ids().into_iter().collect()
    }

    fn check(&self) {
        let scanned = self.table.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)).expect("reads");
        assert!(scanned.iter().map(|(key, value)| (key, value)).eq(&self.rows), "a scan differs: {:?}", self.levels());
        // A look-up takes the first row that it meets on its way down.
        for (key, value) in self.rows.iter().step_by(7) {
            assert_eq!(self.table.get(key).expect("reads").as_ref(), Some(value), "{:?}", self.levels());
        }
    }
}

#[tokio::test]
async fn small_runs_are_merged_without_writing_all_that_is_stored() {
    let mut bench = Bench::new();
    bench.ingest(0..8_000, |_| false);
    bench.until("it is moved down", |bench| bench.levels().runs == 0).await;
    let files = bench.files_of_the_last_level();
    for run in 0..12 {
        bench.ingest((run..8_000).step_by(400), |key| key % 3 == 0);
        bench.merged().await;
    }
    assert_eq!((bench.levels().runs, bench.files_of_the_last_level()), (0, files));
    bench.check();
}

#[tokio::test]
async fn the_newest_row_is_read_through_all_levels_and_a_compaction() {
    let mut bench = Bench::new();
    bench.ingest(0..16_000, |_| false);
    let mut top_min = LEVELS;
    for run in 0..60 {
        bench.ingest((run * 37 % 100..16_000).step_by(300), |key| (key + run) % 5 == 0);
        bench.merged().await;
        top_min = top_min.min(bench.levels().top().unwrap_or(LEVELS));
        if run % 20 == 19 {
            bench.check();
        }
    }
    assert!(top_min <= LEVELS - 3, "three levels were in use");
    assert_eq!(bench.table.compact(&|| true), Ok(Compaction::Done));
    assert_eq!(bench.levels().top(), Some(LEVELS - 1));
    bench.check();
}

#[tokio::test]
async fn runs_are_merged_above_the_levels_that_a_compaction_has_borrowed() {
    let mut bench = Bench::new();
    bench.ingest(0..2_000, |_| false);
    bench.until("it is moved down", |bench| bench.levels().runs == 0).await;
    let (queue, keyspace, files) =
        (Arc::clone(&bench.engine.merger.queue), bench.keyspace.clone(), bench.files_of_the_last_level());
    let loan = Loan::of_all_levels(&queue, &keyspace);
    // Each of them is worth the last level.
    (0..5).for_each(|run| bench.ingest(0..2_000, |key| key % 5 == run));
    bench.until("the thread has looked at them", |_| queue.lock().waiting.is_empty()).await;
    bench.until("it has done so to the end", |_| queue.lock().merged.is_none()).await;
    assert_eq!(bench.levels().runs, 5);
    loan.give_back_above(LEVELS - 2);
    bench.until("they are merged", |bench| bench.levels().runs == 0).await;
    assert_eq!((bench.levels().top(), bench.files_of_the_last_level()), (Some(LEVELS - 3), files));
    drop(loan);
    bench.merged().await;
    assert_eq!(bench.levels().top(), Some(LEVELS - 1));
    bench.check();
}

#[tokio::test]
async fn a_merge_without_room_waits_and_runs_are_merged_above_it() {
    let mut bench = Bench::new();
    let key = |number: u32| Bytes::from([*b"wide", number.to_be_bytes()].concat());
    // Beside their keys: the next merge of the last level takes twice its 60 kB, and more.
    bench.table.ingest(&mut (0..130).map(|number| (key(number), Some(Bytes::from(vec![7; 400]))))).expect("ingests");
    bench.ingest(0..10, |_| false);
    bench.keyspace.major_compact().expect("merges");
    let last_level = |bench: &Bench| {
        let version = bench.keyspace.tree.current_version();
        let parts = version.level(LEVELS - 1).expect("there is one").iter().flat_map(|run| run.iter());
        parts.map(|part| part.id()).collect::<Vec<_>>()
    };
    let before = last_level(&bench);
    bench.engine = bench.engine.with_free_bytes(|_| Ok(100_000));
    for _ in 0..12 {
        bench.ingest(0..10, |_| false);
        bench.until("runs are merged", |bench| bench.levels().runs < 4).await;
    }
    assert_eq!(last_level(&bench), before);
    bench.until("it waits", |bench| !bench.engine.merger.queue.lock().postponed.is_empty()).await;
    bench.engine = bench.engine.with_free_bytes(|_| Ok(u64::MAX));
    bench.until("it is made, though nothing is ingested", |bench| last_level(bench) != before).await;
    bench.check();
}

#[tokio::test]
async fn the_small_files_of_values_that_flushes_leave_are_joined_by_merges_where_there_is_room() {
    for (free_bytes, files) in [(u64::MAX, 1..=12), (1_000_000, 100..=100)] {
        let mut bench = Bench::new();
        bench.engine = bench.engine.with_free_bytes(move |_| Ok(free_bytes));
        for flush in 0..100u32 {
            // The first and the last key are those of every flush.
            let keys = [b"k".to_vec(), [*b"keys", flush.to_be_bytes()].concat(), b"kz".to_vec()].map(Bytes::from);
            let run = keys.into_iter().zip([1, 500, 1]).map(|(key, times)| (key, Bytes::from(flush.to_be_bytes().repeat(times))));
            bench.table.ingest(&mut run.clone().map(|(key, value)| (key, Some(value)))).expect("ingests");
            bench.rows.extend(run);
            bench.merged().await;
        }
        let bench = bench.reopened();
        assert!(files.contains(&bench.keyspace.blob_file_count()), "{} files", bench.keyspace.blob_file_count());
        bench.check();
    }
}

#[tokio::test]
async fn each_view_keeps_its_own_value_of_a_key_while_the_files_of_all_are_joined() {
    let mut bench = Bench::new();
    let value = |flush: u8| Bytes::from(vec![flush; 2_000]);
    let mut views = Vec::new();
    for flush in 0..20 {
        let run = [b"ka", b"kz"].map(|key| (Bytes::from_static(key), value(flush)));
        bench.table.ingest(&mut run.iter().cloned().map(|(key, value)| (key, Some(value)))).expect("ingests");
        bench.rows.extend(run);
        views.push(bench.table.view());
        bench.merged().await;
        bench.check();
    }
    assert!(bench.keyspace.blob_file_count() < 20, "some were joined");
    for (flush, view) in (0..).zip(views) {
        assert_eq!(view.get(b"kz"), Ok(Some(value(flush))));
    }
    assert_eq!(bench.table.compact(&|| true), Ok(Compaction::Done));
    bench.reopened().check();
}

#[tokio::test]
async fn a_value_that_is_damaged_stays_where_it_is_and_fails_no_merge_but_its_read() {
    let bench = Bench::new();
    let ingest = |flush: u8| {
        let run = [vec![b'a'], vec![b'k', flush], vec![b'z']].into_iter().zip([1, 2_000, 1]);
        bench.table.ingest(&mut run.map(|(key, bytes)| (key.into(), Some(vec![flush; bytes].into())))).expect("ingests");
    };
    ingest(0);
    let first = std::fs::File::options().write(true).open(bench.keyspace.path().join(VALUES_DIR).join("0")).expect("is there");
    std::os::unix::fs::FileExt::write_all_at(&first, b"wrong", 1_000).expect("is damaged");
    for flush in 1..20 {
        ingest(flush);
        bench.merged().await;
    }
    assert!(bench.table.check().is_ok() && bench.keyspace.blob_file_count() < 20);
    assert_eq!(bench.table.get(&[b'k', 1]), Ok(Some(vec![1; 2_000].into())));
    assert!(bench.table.get(&[b'k', 0]).is_err());
}

#[tokio::test]
async fn a_disk_that_does_not_say_how_full_it_is_fails_no_merge_and_no_compaction() {
    let mut bench = Bench::new();
    bench.engine = bench.engine.with_free_bytes(|_| Err(std::io::ErrorKind::TimedOut.into()));
    for _ in 0..12 {
        bench.ingest(0..10, |_| false);
    }
    bench.merged().await;
    assert_eq!(bench.table.compact(&|| true), Ok(Compaction::Done));
    bench.check();
}

#[tokio::test]
async fn no_row_is_lost_or_comes_back_where_compactions_and_merges_go_on_at_once() {
    let mut bench = Bench::new();
    bench.ingest(0..4_000, |_| false);
    let table = Arc::clone(&bench.table);
    std::thread::scope(|scope| {
        let compacting = scope.spawn(|| (0..6).map(|_| table.compact(&|| true)).collect::<Vec<_>>());
        for run in (0..200).take_while(|run| *run < 40 || !compacting.is_finished()) {
            bench.ingest((run * 37 % 100..4_000).step_by(50), |key| (key / 50 + run) % 3 == 0);
            if run % 10 == 9 {
                bench.check();
            }
        }
        assert_eq!(compacting.join().expect("does not panic"), vec![Ok(Compaction::Done); 6]);
    });
    drop(table);
    bench.merged().await;
    bench.reopened().check();
}

#[tokio::test]
async fn what_merges_leave_that_waited_for_a_compaction_is_put_right_after_a_restart_too() {
    let mut bench = Bench::new();
    bench.engine.merger.stop();
    for (keys, from, into) in [(0..8_000, 0, 6), (0..0, 4, 5), (5..10, 0, 1)] {
        bench.ingest(keys, |key| key == 7);
        bench.keyspace.tree.compact(Arc::new(PullDown(from, into)), 0).expect("merges");
    }
    assert_eq!(bench.levels().top(), Some(1));
    let bench = bench.reopened();
    bench.merged().await;
    assert_eq!(bench.levels().top(), Some(LEVELS - 2));
    bench.check();
}

/// Three levels and a run above them, in which rows of each are replaced and removed by the next; nothing merges them.
fn four_deep() -> Bench {
    let mut bench = Bench::new();
    bench.engine.merger.stop();
    for (level, keys) in [(6, 0..400), (5, 50..350), (4, 100..300)] {
        bench.ingest(keys, |key| key % 7 == u32::from(level));
        bench.keyspace.tree.compact(Arc::new(PullDown(0, level)), 0).expect("merges");
    }
    bench.ingest(150..250, |key| key % 7 == 0);
    bench
}

#[test]
fn four_levels_become_one_in_a_merge_that_writes_one_file() {
    let bench = four_deep();
    let files_before = bench.keyspace.tree.next_table_id();
    make_whole(&bench.engine.database, &bench.keyspace, 0..=6, Moves::default()).expect("merges");
    let levels = bench.levels();
    assert_eq!((levels.runs, levels.top(), levels.stacked), (0, Some(6), None));
    assert_eq!(bench.keyspace.tree.next_table_id(), files_before + 1);
    bench.check();
}

#[tokio::test]
async fn a_merge_of_four_levels_that_is_cut_short_behind_any_step_changes_no_row_and_is_put_right() {
    for laid in [5..6, 1..6] {
        let bench = four_deep();
        assert!(lay_on(&bench.engine.database, &bench.keyspace, laid, 6).expect("moves"));
        assert_eq!(bench.levels().stacked, Some(6));
        bench.check();
        let bench = bench.reopened();
        bench.check();
        bench.merged().await;
        assert_eq!(bench.levels().stacked, None);
        bench.check();
    }
}

#[test]
fn a_compaction_takes_all_runs_of_a_level_that_a_merge_has_left_with_several() {
    let bench = four_deep();
    assert!(lay_on(&bench.engine.database, &bench.keyspace, 4..5, 5).expect("moves"));
    assert_eq!(bench.table.compact(&|| true), Ok(Compaction::Done));
    assert_eq!((bench.levels().top(), bench.levels().stacked), (Some(6), None));
    bench.check();
}

#[test]
fn of_a_level_that_is_full_fjall_merges_a_part_and_leaves_the_others_alone() {
    let mut bench = Bench::new();
    bench.engine.merger.stop();
    for (level, keys) in [(6, 0..300), (5, 100..200), (4, 140..160), (3, 149..151)] {
        bench.ingest(keys, |_| false);
        bench.keyspace.tree.compact(Arc::new(PullDown(0, level)), 0).expect("merges");
    }
    let before = bench.levels();
    // Full are levels of more than a file; here a file takes two kilobytes.
    let merge = |strategy: Leveled| {
        bench.keyspace.tree.compact(Arc::new(strategy.with_table_target_size(2048)), 0).expect("merges");
        bench.levels().bytes
    };
    assert_eq!(merge(idle_strategy()), before.bytes);
    let after = merge(strategy_for(Some(1)));
    assert_eq!((after[3], after[4], after[6]), (before.bytes[3], 0, before.bytes[6]));
    bench.check();
}

#[tokio::test]
async fn a_table_that_was_made_with_fjalls_own_strategy_is_merged_by_that() {
    let mut bench = Bench::made_with(|engine| engine.options().compaction_strategy(Arc::new(Leveled::default())));
    bench.ingest(0..8_000, |_| false);
    for run in 0..12 {
        bench.ingest((run..8_000).step_by(400), |_| false);
        bench.until("runs are merged", |bench| bench.levels().runs < 4).await;
        assert!(bench.levels().top().is_none_or(|top| top == LEVELS - 1), "{:?}", bench.levels());
    }
    bench.check();
}

#[tokio::test]
async fn after_a_merge_that_failed_nothing_is_ingested() {
    let mut bench = Bench::new();
    while bench.levels().runs < 3 {
        bench.ingest(0..10, |_| false);
        // The first run is moved down, whenever fjall's worker comes to it.
        bench.until("there is a level", |bench| bench.levels().top().is_some()).await;
    }
    for file in std::fs::read_dir(bench.keyspace.path().join(RUNS_DIR)).expect("lists") {
        std::fs::remove_file(file.expect("lists").path()).expect("is removed");
    }
    bench.ingest(0..10, |_| false);
    bench.until("it fails", |bench| bench.engine.shared.first_failure.get().is_some()).await;
    let failed = bench.table.check().expect_err("it has failed");
    assert!(failed.to_string().contains("NotFound"), "it says how: {failed}");
    let refused = bench.table.ingest(&mut std::iter::empty()).expect_err("it is refused");
    assert!(refused.to_string().contains("merge in the background"), "{refused}");
}
