//! Tests of the fjall engine on real files.

use super::*;
use crate::conformance::{self, Reopen};

struct OnDisk {
    dir: tempfile::TempDir,
    settings: FjallSettings,
}

impl Reopen for OnDisk {
    fn open(&self) -> Arc<dyn Engine> {
        Arc::new(FjallEngine::open(self.dir.path(), self.settings.clone()).expect("opens"))
    }
}

#[test]
fn passes_conformance_suite() {
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: FjallSettings::default() });
}

#[test]
fn passes_conformance_suite_with_level_by_level_compaction() {
    let settings = FjallSettings { one_step_bytes_max: 0, ..FjallSettings::default() };
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: settings.clone() });
}

fn compressing() -> FjallSettings {
    FjallSettings { is_compressed: true, ..FjallSettings::default() }
}

#[test]
fn passes_conformance_suite_with_compression() {
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: compressing() });
}

#[test]
fn only_inline_values_are_compressed_and_keyspace_keeps_its_options() {
    for (value_bytes, is_compressed) in [(400, true), (4_000, false)] {
        let row =
            |number: u32| (compaction::major::tests::key(number), Bytes::from(number.to_be_bytes().repeat(value_bytes / 4)));
        let disk_bytes = |made_with: FjallSettings, opened_with: FjallSettings| {
            let dir = tempfile::tempdir().expect("a directory");
            drop(FjallEngine::open(dir.path(), made_with).expect("opens").open("t").expect("opens"));
            let keyspace = FjallEngine::open(dir.path(), opened_with).expect("opens").open("t").expect("opens");
            keyspace.ingest(&mut (0..2_000).map(row).map(|(key, value)| (key, Some(value)))).expect("ingests");
            keyspace.ingest(&mut (0..1_000).map(|number| (row(number).0, None))).expect("ingests");
            assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
            let rows = keyspace.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)).expect("reads");
            assert!(rows.into_iter().eq((1_000..2_000).map(row)));
            keyspace.disk_bytes() as usize
        };
        assert_eq!(disk_bytes(compressing(), FjallSettings::default()) < 1_000 * value_bytes / 4, is_compressed);
        assert!(disk_bytes(FjallSettings::default(), compressing()) > 1_000 * value_bytes);
    }
}

#[test]
fn major_compaction_merges_many_small_blob_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let row = |number: u32| (compaction::major::tests::key(number), Bytes::from(number.to_be_bytes().repeat(256)));
    let engine = open();
    let (keyspace, raw) = (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()).expect("opens"));
    for (numbers, files) in [(0..200, 200), (200..300, 1)] {
        for (key, value) in numbers.map(row) {
            keyspace.ingest(&mut std::iter::once((key, Some(value)))).expect("ingests");
        }
        assert_eq!((keyspace.compact(&|| true).expect("compacts"), raw.blob_file_count()), (CompactionOutcome::Done, files));
    }
    drop((keyspace, raw, engine));
    let rows = open().open("t").and_then(|keyspace| keyspace.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)));
    assert_eq!(rows.expect("reads"), (0..300).map(row).collect::<Vec<_>>());
}

#[test]
fn inline_value_does_not_pin_its_block() {
    let dir = tempfile::tempdir().expect("a directory");
    let keyspace = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let run = ["a", "b"].map(|key| (Bytes::from_static(key.as_bytes()), Some(Bytes::from_static(b"value"))));
    keyspace.ingest(&mut run.into_iter()).expect("ingests");
    let view = keyspace.view();
    // Slices of the same cached block would have the same address.
    let got = [&*keyspace as &dyn KeyspaceView, &*view].map(|keyspace| {
        let scanned = keyspace.scan(Scan::ascending(b"a", b"b", 1, usize::MAX)).expect("reads").remove(0).1;
        [keyspace.get(b"a").expect("reads").expect("is there"), scanned]
    });
    let addresses: BTreeSet<_> = got.iter().flatten().map(|value| value.as_ptr()).collect();
    assert_eq!(addresses.len(), 4);
}

#[test]
fn seek_stops_at_tombstone_until_compacted() {
    let dir = tempfile::tempdir().expect("a directory");
    let keyspace = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let [removed, kept] = ["b", "c"].map(|key| Bytes::from_static(key.as_bytes()));
    keyspace.ingest(&mut [&removed, &kept].map(|key| (key.clone(), Some(Bytes::new()))).into_iter()).expect("ingests");
    keyspace.ingest(&mut std::iter::once((removed.clone(), None))).expect("ingests");
    assert_eq!(keyspace.seek(b"a", b"z"), Ok(Some(removed)));
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert_eq!(keyspace.seek(b"a", b"z"), Ok(Some(kept)));
}

#[test]
fn directory_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().expect("a directory");
    let _first = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let second = FjallEngine::open(dir.path(), FjallSettings::default());
    assert!(matches!(second, Err(EngineError::Unopenable { .. })));
    let held = dir.path().join("held");
    let _first = FjallEngine::open(&held, FjallSettings::default()).expect("opens");
    let second = FjallEngine::open_or_quarantine(&held, FjallSettings::default());
    assert!(matches!(second, Err(EngineError::Unopenable { .. })));
    assert!(!dir.path().join("held.damaged-1").exists(), "a locked database is not quarantined");
}

#[test]
fn corrupt_database_is_quarantined_and_recreated() {
    type Corrupter = fn(&Path) -> std::io::Result<()>;
    let corrupters: [(&str, Corrupter); 4] = [
        ("`current` is truncated", |dir| File::create(dir.join(KEYSPACES_DIR).join("0").join("current")).map(drop)),
        ("`version` is missing", |dir| std::fs::remove_file(dir.join("version"))),
        ("only the directories remain", |dir| {
            ["version", "0.jnl", LOCK_NAME].iter().try_for_each(|file| std::fs::remove_file(dir.join(file)))
        }),
        ("the creation was interrupted", |dir| {
            std::fs::remove_file(dir.join("version"))?;
            std::fs::remove_dir_all(dir.join(KEYSPACES_DIR))
        }),
    ];
    for (what, corruption) in corrupters {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        let corrupt = || {
            let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
            engine.open("t").expect("opens");
            drop(engine);
            corruption(&dir).unwrap_or_else(|error| panic!("{what}: {error}"));
        };
        for number in 1..=QUARANTINED_MAX {
            corrupt();
            let opened = FjallEngine::open(&dir, FjallSettings::default());
            assert!(matches!(opened, Err(EngineError::Corrupt { .. })), "{what}: {:?}", opened.err());
            let (engine, quarantined) =
                FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).expect("recreates the database");
            let quarantined = quarantined.unwrap_or_else(|| panic!("{what}: no quarantine was reported"));
            assert!(matches!(quarantined.corruption, EngineError::Corrupt { .. }), "{what}");
            assert_eq!(quarantined.path, parent.path().join(format!("tables.damaged-{number}")), "{what}");
            assert!(engine.keyspaces().expect("lists").is_empty() && quarantined.path.exists(), "{what}");
        }
        corrupt();
        let refused = FjallEngine::open_or_quarantine(&dir, FjallSettings::default());
        assert!(
            matches!(refused, Err(EngineError::Corrupt { reason, .. }) if reason.contains("quarantined databases already exist")),
            "{what}"
        );
        assert!(dir.exists() && parent.path().join("tables.damaged-1").exists(), "{what}: nothing is removed");
    }
}

#[test]
fn corrupt_database_behind_symlink_must_be_moved_manually() {
    let parent = tempfile::tempdir().expect("a directory");
    let (dir, elsewhere) = (parent.path().join("tables"), parent.path().join("elsewhere"));
    drop(FjallEngine::open(&elsewhere, FjallSettings::default()).expect("opens"));
    std::os::unix::fs::symlink(&elsewhere, &dir).expect("links");
    std::fs::remove_file(dir.join("version")).expect("is removed");
    let refused = FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).err().expect("opening fails");
    assert!(refused.to_string().contains("move its contents elsewhere"), "{refused}");
    std::fs::remove_dir_all(&elsewhere).and_then(|()| std::fs::create_dir(&elsewhere)).expect("is emptied");
    FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).expect("opens");
    assert!(elsewhere.join("version").exists());
}

#[test]
fn next_format_version_is_not_corruption() {
    let (_parent, dir) = database_with_one_row();
    let marker = std::fs::read(dir.join("version")).expect("reads");
    std::fs::write(dir.join("version"), b"FJL\x04").expect("writes");
    let refused = FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).err();
    assert!(matches!(&refused, Some(EngineError::Unopenable { reason, .. }) if reason.contains("newer version")), "{refused:?}");
    std::fs::write(dir.join("version"), marker).expect("writes");
    assert!(has_row(&dir));
}

#[test]
fn dangling_symlink_is_not_corruption() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    std::os::unix::fs::symlink(parent.path().join("disk/tables"), &dir).expect("links");
    let refused = FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).err().expect("opening fails");
    assert!(refused.to_string().ends_with("is its disk mounted?"), "{refused}");
}

#[test]
fn only_eio_among_os_errors_is_corruption() {
    for (code, expected) in [(libc::EIO, true), (libc::EACCES, false), (libc::EMFILE, false), (libc::ENOSPC, false)] {
        let error = || std::io::Error::from_raw_os_error(code);
        for error in [fjall::Error::Io(error()), fjall::Error::Storage(fjall::LsmError::Io(error()))] {
            let found = open_error(Path::new("tables"), &error);
            assert_eq!(matches!(found, EngineError::Corrupt { .. }), expected, "{found}");
        }
    }
}

#[test]
fn unexplained_compaction_failure_sets_verify_marker_unless_disk_is_full() {
    for (free_bytes, expected) in [(0, false), (FREE_BYTES_MIN - 1, false), (FREE_BYTES_MIN, true)] {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
        let engine = engine.with_free_bytes(move |_| Ok(free_bytes));
        let _ = engine.shared.failed("background compaction")(fjall::Error::Poisoned);
        assert_eq!(VerifyMarker::of(&dir).is_set(), expected, "{free_bytes} bytes are free");
    }
}

#[test]
fn quota_error_does_not_set_verify_marker() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens").with_free_bytes(|_| Ok(u64::MAX));
    let over_quota = fjall::Error::Storage(fjall::LsmError::Io(std::io::ErrorKind::QuotaExceeded.into()));
    let error = engine.shared.classify(BACKGROUND_COMPACTION, over_quota.into());
    assert!(error.to_string().contains("QuotaExceeded") && !VerifyMarker::of(&dir).is_set(), "{error}");
}

#[test]
fn corruption_on_full_disk_sets_verify_marker() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens").with_free_bytes(|_| Ok(0));
    let cut = fjall::Error::Storage(fjall::LsmError::Io(std::io::ErrorKind::UnexpectedEof.into()));
    drop(engine.shared.classify(BACKGROUND_COMPACTION, cut.into()));
    assert!(VerifyMarker::of(&dir).is_set());
}

#[cfg(target_os = "linux")]
#[test]
fn lookup_in_large_sst_reads_few_blocks() {
    let read_bytes = || {
        let counts = std::fs::read_to_string("/proc/thread-self/io").expect("is there");
        counts.split_whitespace().nth(1).and_then(|count| count.parse::<u64>().ok()).expect("the first field is the bytes read")
    };
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings { cache_bytes: 0, ..FjallSettings::default() }).expect("opens");
    let (keyspace, key) = (engine.open("t").expect("opens"), compaction::major::tests::key);
    keyspace.ingest(&mut (0..100_000).map(|number| (key(number), Some(Bytes::from_static(&[7; 100]))))).expect("ingests");
    let before = read_bytes();
    assert!(keyspace.get(&key(777)).expect("reads").is_some());
    let read = read_bytes() - before;
    assert!(read < 32 * 1024, "{read} bytes");
}

/// Creates a closed database with one keyspace and one row, inside a temporary parent directory.
pub(super) fn database_with_one_row() -> (tempfile::TempDir, PathBuf) {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
    let row = (Bytes::from("key"), Some(Bytes::from("value")));
    engine.open("t").and_then(|keyspace| keyspace.ingest(&mut std::iter::once(row))).expect("ingests");
    (parent, dir)
}

pub(super) fn has_row(dir: &Path) -> bool {
    let engine = FjallEngine::open(dir, FjallSettings::default()).expect("opens");
    engine.open("t").and_then(|keyspace| keyspace.get(b"key")).expect("reads").is_some()
}
