//! Tests of background compaction on real files.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fjall::KeyspaceCreateOptions;

use super::*;
use crate::engine::{CompactionOutcome, Engine, Keyspace, Scan};
use crate::fjall_engine::{BLOBS_DIR, FjallEngine, FjallSettings, SSTS_DIR};

const NAME: &str = "t";
/// Just small enough to be stored inline.
const VALUE_BYTES: usize = 500;

/// A keyspace and its expected contents.
struct Harness {
    keyspace: Arc<dyn Keyspace>,
    raw: fjall::Keyspace,
    engine: FjallEngine,
    rows: BTreeMap<Bytes, Bytes>,
    runs: u8,
    dir: tempfile::TempDir,
}

impl Harness {
    fn new() -> Self {
        Self::made_with(FjallEngine::options)
    }

    fn made_with(options: impl FnOnce(&FjallEngine) -> KeyspaceCreateOptions) -> Self {
        Self::within(tempfile::tempdir().expect("a directory"), options)
    }

    fn reopened(self) -> Self {
        let Self { keyspace, raw, engine, rows, runs, dir } = self;
        drop((keyspace, raw, engine));
        Self { rows, runs, ..Self::within(dir, FjallEngine::options) }
    }

    fn within(dir: tempfile::TempDir, options: impl FnOnce(&FjallEngine) -> KeyspaceCreateOptions) -> Self {
        let settings = FjallSettings { one_step_bytes_max: 0, short_compaction_bytes_max: 0, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir.path(), settings).expect("opens");
        let raw = engine.database.keyspace(NAME, || options(&engine)).expect("opens");
        Self { keyspace: engine.open(NAME).expect("opens"), raw, engine, rows: BTreeMap::new(), runs: 0, dir }
    }

    /// Ingests a run that writes each key, or deletes it if `is_removed` returns true.
    fn ingest(&mut self, keys: impl Iterator<Item = u32>, is_removed: impl Fn(u32) -> bool) {
        self.runs += 1;
        let value = Bytes::from(vec![self.runs; VALUE_BYTES]);
        let row = |key: u32| (Bytes::from([*b"keys", key.to_be_bytes()].concat()), (!is_removed(key)).then(|| value.clone()));
        let run: Vec<_> = keys.map(row).collect();
        self.keyspace.ingest(&mut run.iter().cloned()).expect("ingests");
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
        waited.await.unwrap_or_else(|_| panic!("timed out waiting until {what}: {:?}", self.levels()));
    }

    async fn compacted(&self) {
        self.until("no compaction is due", |harness| {
            let no_long_compaction = harness.engine.shared.try_lock_compacting();
            no_long_compaction.is_some() && harness.levels().due(LEVELS, || u64::MAX).is_empty()
        })
        .await;
    }

    fn levels(&self) -> Levels {
        levels_of(&self.raw)
    }

    fn last_level_files(&self) -> Vec<u64> {
        self.raw.tree.current_version().level(LEVELS - 1).expect("the level exists").list_ids().into_iter().collect()
    }

    fn check(&self) {
        let scanned = self.keyspace.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)).expect("reads");
        assert!(scanned.iter().map(|(key, value)| (key, value)).eq(&self.rows), "a scan differs: {:?}", self.levels());
        // A point lookup returns the first match from the top, so it also checks the level order.
        for (key, value) in self.rows.iter().step_by(7) {
            assert_eq!(self.keyspace.get(key).expect("reads").as_ref(), Some(value), "{:?}", self.levels());
        }
    }
}

/// Waits for any long compaction first.
fn major_compact(keyspace: &dyn Keyspace) {
    let mut outcomes = std::iter::repeat_with(|| keyspace.compact(&|| true));
    assert_eq!(outcomes.find(|outcome| *outcome != Ok(CompactionOutcome::Busy)), Some(Ok(CompactionOutcome::Done)));
}

#[tokio::test]
async fn small_runs_are_compacted_without_rewriting_last_level() {
    let mut harness = Harness::new();
    harness.ingest(0..8_000, |_| false);
    harness.until("the run is moved down", |harness| harness.levels().runs == 0).await;
    let files = harness.last_level_files();
    for run in 0..12 {
        harness.ingest((run..8_000).step_by(400), |key| key % 3 == 0);
        harness.compacted().await;
    }
    assert_eq!((harness.levels().runs, harness.last_level_files()), (0, files));
    harness.check();
}

#[tokio::test]
async fn newest_row_wins_across_levels_and_major_compaction() {
    let mut harness = Harness::new();
    harness.ingest(0..16_000, |_| false);
    let mut top_min = LEVELS;
    for run in 0..60 {
        harness.ingest((run * 37 % 100..16_000).step_by(300), |key| (key + run) % 5 == 0);
        harness.compacted().await;
        top_min = top_min.min(harness.levels().top().unwrap_or(LEVELS));
        if run % 20 == 19 {
            harness.check();
        }
    }
    assert!(top_min <= LEVELS - 3, "three levels were in use");
    major_compact(&*harness.keyspace);
    assert_eq!(harness.levels().top(), Some(LEVELS - 1));
    harness.check();
}

#[tokio::test]
async fn l0_is_compacted_above_reserved_levels() {
    let mut harness = Harness::new();
    harness.ingest(0..2_000, |_| false);
    harness.until("the run is moved down", |harness| harness.levels().runs == 0).await;
    let (queue, raw, files) = (Arc::clone(&harness.engine.compactor.queue), harness.raw.clone(), harness.last_level_files());
    let reservation = Reservation::of_all_levels(&queue, &raw);
    // Each run is large enough to be merged into the last level.
    (0..5).for_each(|run| harness.ingest(0..2_000, |key| key % 5 == run));
    harness.until("the worker has dequeued the keyspace", |_| queue.lock().waiting.is_empty()).await;
    harness.until("the worker is idle", |_| queue.lock().running.is_none()).await;
    assert_eq!(harness.levels().runs, 5);
    reservation.release_above(LEVELS - 2);
    harness.until("L0 is compacted", |harness| harness.levels().runs == 0).await;
    assert_eq!((harness.levels().top(), harness.last_level_files()), (Some(LEVELS - 3), files));
    drop(reservation);
    harness.compacted().await;
    assert_eq!(harness.levels().top(), Some(LEVELS - 1));
    harness.check();
}

#[tokio::test]
async fn compaction_waits_for_space_while_l0_is_compacted_above_it() {
    let mut harness = Harness::new();
    let key = |number: u32| Bytes::from([*b"wide", number.to_be_bytes()].concat());
    // Inline values. The next compaction of the last level needs more than twice its 60 kB.
    harness.keyspace.ingest(&mut (0..130).map(|number| (key(number), Some(Bytes::from(vec![7; 400]))))).expect("ingests");
    harness.ingest(0..10, |_| false);
    harness.raw.major_compact().expect("merges");
    let last_level = |harness: &Harness| {
        let version = harness.raw.tree.current_version();
        let parts = version.level(LEVELS - 1).expect("the level exists").iter().flat_map(|run| run.iter());
        parts.map(|part| part.id()).collect::<Vec<_>>()
    };
    let before = last_level(&harness);
    harness.engine = harness.engine.with_free_bytes(|_| Ok(100_000));
    for _ in 0..12 {
        harness.ingest(0..10, |_| false);
        harness.until("runs are merged", |harness| harness.levels().runs < 4).await;
    }
    assert_eq!(last_level(&harness), before);
    harness.until("the compaction is postponed", |harness| !harness.engine.compactor.queue.lock().postponed.is_empty()).await;
    harness.engine = harness.engine.with_free_bytes(|_| Ok(u64::MAX));
    harness.until("the compaction runs without a new ingestion", |harness| last_level(harness) != before).await;
    harness.check();
}

#[tokio::test]
async fn small_blob_files_are_merged_if_space_allows() {
    for (free_bytes, files) in [(u64::MAX, 1..=12), (1_000_000, 100..=100)] {
        let mut harness = Harness::new();
        harness.engine = harness.engine.with_free_bytes(move |_| Ok(free_bytes));
        for flush in 0..100u32 {
            // All flushes share their first and last key.
            let keys = [b"k".to_vec(), [*b"keys", flush.to_be_bytes()].concat(), b"kz".to_vec()].map(Bytes::from);
            let run = keys.into_iter().zip([1, 500, 1]).map(|(key, times)| (key, Bytes::from(flush.to_be_bytes().repeat(times))));
            harness.keyspace.ingest(&mut run.clone().map(|(key, value)| (key, Some(value)))).expect("ingests");
            harness.rows.extend(run);
            harness.compacted().await;
        }
        let harness = harness.reopened();
        assert!(files.contains(&harness.raw.blob_file_count()), "{} files", harness.raw.blob_file_count());
        harness.check();
    }
}

#[tokio::test]
async fn views_keep_their_values_while_blob_files_are_merged() {
    let mut harness = Harness::new();
    let value = |flush: u8| Bytes::from(vec![flush; 2_000]);
    let mut views = Vec::new();
    for flush in 0..20 {
        let run = [b"ka", b"kz"].map(|key| (Bytes::from_static(key), value(flush)));
        harness.keyspace.ingest(&mut run.iter().cloned().map(|(key, value)| (key, Some(value)))).expect("ingests");
        harness.rows.extend(run);
        views.push(harness.keyspace.view());
        harness.compacted().await;
        harness.check();
    }
    assert!(harness.raw.blob_file_count() < 20, "some files were merged");
    for (flush, view) in (0..).zip(views) {
        assert_eq!(view.get(b"kz"), Ok(Some(value(flush))));
    }
    major_compact(&*harness.keyspace);
    harness.reopened().check();
}

#[tokio::test]
async fn corrupt_blob_fails_its_read_but_not_compaction() {
    let harness = Harness::new();
    let ingest = |flush: u8| {
        let run = [vec![b'a'], vec![b'k', flush], vec![b'z']].into_iter().zip([1, 2_000, 1]);
        harness.keyspace.ingest(&mut run.map(|(key, bytes)| (key.into(), Some(vec![flush; bytes].into())))).expect("ingests");
    };
    ingest(0);
    let first =
        std::fs::File::options().write(true).open(harness.raw.path().join(BLOBS_DIR).join("0")).expect("the blob file exists");
    std::os::unix::fs::FileExt::write_all_at(&first, b"wrong", 1_000).expect("corrupts the blob");
    for flush in 1..20 {
        ingest(flush);
        harness.compacted().await;
    }
    assert!(harness.keyspace.check().is_ok() && harness.raw.blob_file_count() < 20);
    assert_eq!(harness.keyspace.get(&[b'k', 1]), Ok(Some(vec![1; 2_000].into())));
    assert!(harness.keyspace.get(&[b'k', 0]).is_err());
}

#[tokio::test]
async fn failing_free_space_query_does_not_fail_compactions() {
    let mut harness = Harness::new();
    harness.engine = harness.engine.with_free_bytes(|_| Err(std::io::ErrorKind::TimedOut.into()));
    for _ in 0..12 {
        harness.ingest(0..10, |_| false);
    }
    harness.compacted().await;
    major_compact(&*harness.keyspace);
    harness.check();
}

#[tokio::test]
async fn concurrent_major_and_background_compactions_lose_and_resurrect_no_rows() {
    let mut harness = Harness::new();
    harness.ingest(0..4_000, |_| false);
    let keyspace = Arc::clone(&harness.keyspace);
    std::thread::scope(|scope| {
        let compacting = scope.spawn(|| (0..6).for_each(|_| major_compact(&*keyspace)));
        for run in (0..200).take_while(|run| *run < 40 || !compacting.is_finished()) {
            harness.ingest((run * 37 % 100..4_000).step_by(50), |key| (key / 50 + run) % 3 == 0);
            if run % 10 == 9 {
                harness.check();
            }
        }
        compacting.join().expect("does not panic");
    });
    drop(keyspace);
    harness.compacted().await;
    harness.reopened().check();
}

#[tokio::test]
async fn level_gaps_are_closed_after_restart() {
    let mut harness = Harness::new();
    harness.engine.compactor.stop();
    for (keys, from, into) in [(0..8_000, 0, 6), (0..0, 4, 5), (5..10, 0, 1)] {
        harness.ingest(keys, |key| key == 7);
        harness.raw.tree.compact(Arc::new(PullDown(from, into)), 0).expect("merges");
    }
    assert_eq!(harness.levels().top(), Some(1));
    let harness = harness.reopened();
    harness.compacted().await;
    assert_eq!(harness.levels().top(), Some(LEVELS - 2));
    harness.check();
}

/// Builds three levels and an L0 run, each of which overwrites and deletes rows of the one below. The worker is stopped.
fn four_levels() -> Harness {
    let mut harness = Harness::new();
    harness.engine.compactor.stop();
    for (level, keys) in [(6, 0..400), (5, 50..350), (4, 100..300)] {
        harness.ingest(keys, |key| key % 7 == u32::from(level));
        harness.raw.tree.compact(Arc::new(PullDown(0, level)), 0).expect("merges");
    }
    harness.ingest(150..250, |key| key % 7 == 0);
    harness
}

#[test]
fn four_level_compaction_writes_one_sst() {
    let harness = four_levels();
    let files_before = harness.raw.tree.next_table_id();
    compact_levels(&harness.engine.database, &harness.raw, 0..=6, Relocation::default()).expect("merges");
    let levels = harness.levels();
    assert_eq!((levels.runs, levels.top(), levels.stacked), (0, Some(6), [false; LEVELS]));
    assert_eq!(harness.raw.tree.next_table_id(), files_before + 1);
    harness.check();
}

#[tokio::test]
async fn interrupted_four_level_compaction_keeps_rows_and_is_repaired() {
    for stacked_levels in [5..6, 1..6] {
        let harness = four_levels();
        assert!(stack_onto(&harness.engine.database, &harness.raw, stacked_levels, 6).expect("moves"));
        assert!(harness.levels().stacked[6]);
        harness.check();
        let harness = harness.reopened();
        harness.check();
        harness.compacted().await;
        assert_eq!(harness.levels().stacked, [false; LEVELS]);
        harness.check();
    }
}

/// Like [`four_levels`], with a long compaction of the last level due, and a new worker that has yet to see it.
fn before_long_compaction() -> (Harness, CompactionWorker) {
    let harness = four_levels();
    assert!(stack_onto(&harness.engine.database, &harness.raw, 1..6, 6).expect("moves"));
    let worker = CompactionWorker::start(harness.engine.database.clone(), Arc::clone(&harness.engine.shared), 0);
    (harness, worker.expect("starts"))
}

#[tokio::test]
async fn long_compaction_waits_for_major_compaction_while_l0_is_compacted_above_it() {
    let (mut harness, worker) = before_long_compaction();
    let shared = Arc::clone(&harness.engine.shared);
    let major = shared.try_lock_compacting();
    (0..3).for_each(|run| harness.ingest(0..400, |key| key % 5 == run));
    assert!(matches!(worker.queue.compact_once(&harness.engine.database, &harness.raw, LEVELS), Ok(TaskOutcome::One)));
    assert_eq!((harness.levels().runs, harness.levels().top(), harness.levels().stacked[6]), (0, Some(5), true));
    drop(major);
    worker.schedule(&harness.raw);
    harness.compacted().await;
    harness.check();
}

#[tokio::test]
async fn long_compaction_deletes_its_input() {
    let (harness, worker) = before_long_compaction();
    let input = harness.last_level_files();
    worker.schedule(&harness.raw);
    harness.compacted().await;
    assert!(input.iter().all(|file| !harness.raw.path().join(SSTS_DIR).join(file.to_string()).exists()));
    assert!(worker.compacted_bytes() > 0);
    harness.check();
}

#[test]
fn long_compaction_needs_twice_its_size_free() {
    let (mut harness, worker) = before_long_compaction();
    let bytes = harness.levels().bytes[6];
    harness.engine = harness.engine.with_free_bytes(move |_| Ok(2 * bytes - 1));
    assert!(matches!(worker.queue.compact_once(&harness.engine.database, &harness.raw, LEVELS), Ok(TaskOutcome::Postponed)));
}

#[test]
fn dropping_a_keyspace_abandons_only_its_own_long_compaction() {
    let harness = four_levels();
    let (worker, is_abandoned) = (&harness.engine.compactor, Arc::<AtomicBool>::default());
    let _reservation = Reservation::of_all_levels(&worker.queue, &harness.raw);
    worker.queue.lock().long = Some(Arc::clone(&is_abandoned));
    let _exclusive = harness.engine.shared.try_lock_compacting();
    assert!(!harness.keyspace.is_compaction_blocked(), "flushes still wait for L0");
    harness.engine.open("other").expect("opens");
    for (name, expected) in [("other", false), (NAME, true)] {
        harness.engine.drop_keyspace(name).expect("drops");
        assert_eq!(is_abandoned.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test]
async fn abandoned_long_compaction_loses_nothing_and_resumes_after_a_restart() {
    let (harness, worker) = before_long_compaction();
    worker.stop();
    let outcome = worker.queue.compact_once(&harness.engine.database, &harness.raw, LEVELS);
    assert!(outcome.is_ok() && harness.levels().stacked[6]);
    harness.check();
    drop(worker);
    let harness = harness.reopened();
    harness.compacted().await;
    harness.check();
}

#[test]
fn major_compaction_includes_all_runs_of_multi_run_level() {
    let harness = four_levels();
    assert!(stack_onto(&harness.engine.database, &harness.raw, 4..5, 5).expect("moves"));
    major_compact(&*harness.keyspace);
    assert_eq!((harness.levels().top(), harness.levels().stacked), (Some(6), [false; LEVELS]));
    harness.check();
}

#[test]
fn partial_compaction_touches_only_full_level() {
    let mut harness = Harness::new();
    harness.engine.compactor.stop();
    for (level, keys) in [(6, 0..300), (5, 100..200), (4, 140..160), (3, 149..151)] {
        harness.ingest(keys, |_| false);
        harness.raw.tree.compact(Arc::new(PullDown(0, level)), 0).expect("merges");
    }
    let before = harness.levels();
    // A level is full when it exceeds one SST, which is 2 KiB here.
    let compact = |strategy: Leveled| {
        harness.raw.tree.compact(Arc::new(strategy.with_table_target_size(2048)), 0).expect("merges");
        harness.levels().bytes
    };
    assert_eq!(compact(idle_strategy()), before.bytes);
    let after = compact(strategy_for(Some(1)));
    assert_eq!((after[3], after[4], after[6]), (before.bytes[3], 0, before.bytes[6]));
    harness.check();
}

#[tokio::test]
async fn keyspace_with_default_strategy_is_compacted_by_fjall() {
    let mut harness = Harness::made_with(|engine| engine.options().compaction_strategy(Arc::new(Leveled::default())));
    harness.ingest(0..8_000, |_| false);
    for run in 0..12 {
        harness.ingest((run..8_000).step_by(400), |_| false);
        harness.until("runs are merged", |harness| harness.levels().runs < 4).await;
        assert!(harness.levels().top().is_none_or(|top| top == LEVELS - 1), "{:?}", harness.levels());
    }
    harness.check();
}

#[tokio::test]
async fn ingestion_is_rejected_after_failed_compaction() {
    let mut harness = Harness::new();
    while harness.levels().runs < 3 {
        harness.ingest(0..10, |_| false);
        // fjall's worker moves the first run down asynchronously.
        harness.until("a level below L0 exists", |harness| harness.levels().top().is_some()).await;
    }
    for file in std::fs::read_dir(harness.raw.path().join(SSTS_DIR)).expect("lists") {
        std::fs::remove_file(file.expect("lists").path()).expect("is removed");
    }
    harness.ingest(0..10, |_| false);
    harness.until("the compaction fails", |harness| harness.engine.shared.first_failure.get().is_some()).await;
    let failed = harness.keyspace.check().expect_err("the compaction failed");
    assert!(failed.to_string().contains("NotFound"), "the error gives the cause: {failed}");
    let refused = harness.keyspace.ingest(&mut std::iter::empty()).expect_err("the ingestion is rejected");
    assert!(refused.to_string().contains("background compaction"), "{refused}");
}
