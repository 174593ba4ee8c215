//! The engine on real files.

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
fn fjall_is_an_engine() {
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: FjallSettings::default() });
}

#[test]
fn fjall_is_an_engine_when_it_compacts_level_by_level() {
    let settings = FjallSettings { compacted_at_once_bytes_max: 0, ..FjallSettings::default() };
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: settings.clone() });
}

fn compressing() -> FjallSettings {
    FjallSettings { is_compressed: true, ..FjallSettings::default() }
}

#[test]
fn fjall_is_an_engine_when_it_compresses() {
    conformance::run(&|| OnDisk { dir: tempfile::tempdir().expect("a directory"), settings: compressing() });
}

#[test]
fn what_stands_beside_its_key_is_compressed_and_a_table_stays_as_it_was_made() {
    for (value_bytes, is_compressed) in [(400, true), (4_000, false)] {
        let row =
            |number: u32| (compaction::major::tests::key(number), Bytes::from(number.to_be_bytes().repeat(value_bytes / 4)));
        let disk_bytes = |made_with: FjallSettings, opened_with: FjallSettings| {
            let dir = tempfile::tempdir().expect("a directory");
            drop(FjallEngine::open(dir.path(), made_with).expect("opens").open("t").expect("opens"));
            let table = FjallEngine::open(dir.path(), opened_with).expect("opens").open("t").expect("opens");
            table.ingest(&mut (0..2_000).map(row).map(|(key, value)| (key, Some(value)))).expect("ingests");
            table.ingest(&mut (0..1_000).map(|number| (row(number).0, None))).expect("ingests");
            assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
            let rows = table.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)).expect("reads");
            assert!(rows.into_iter().eq((1_000..2_000).map(row)));
            table.disk_bytes() as usize
        };
        assert_eq!(disk_bytes(compressing(), FjallSettings::default()) < 1_000 * value_bytes / 4, is_compressed);
        assert!(disk_bytes(FjallSettings::default(), compressing()) > 1_000 * value_bytes);
    }
}

#[test]
fn a_compaction_joins_small_files_of_values_when_they_are_many() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let row = |number: u32| (compaction::major::tests::key(number), Bytes::from(number.to_be_bytes().repeat(256)));
    let engine = open();
    let (table, keyspace) =
        (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()).expect("opens"));
    for (numbers, files) in [(0..200, 200), (200..300, 1)] {
        for (key, value) in numbers.map(row) {
            table.ingest(&mut std::iter::once((key, Some(value)))).expect("ingests");
        }
        assert_eq!((table.compact(&|| true).expect("compacts"), keyspace.blob_file_count()), (Compaction::Done, files));
    }
    drop((table, keyspace, engine));
    let rows = open().open("t").and_then(|table| table.scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX)));
    assert_eq!(rows.expect("reads"), (0..300).map(row).collect::<Vec<_>>());
}

#[test]
fn a_small_value_keeps_nothing_of_its_block() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let run = ["a", "b"].map(|key| (Bytes::from_static(key.as_bytes()), Some(Bytes::from_static(b"value"))));
    table.ingest(&mut run.into_iter()).expect("ingests");
    let view = table.view();
    // Slices of one block, which is in the cache, would lie at the same place.
    let got = [&*table as &dyn TableView, &*view].map(|table| {
        let scanned = table.scan(Scan::ascending(b"a", b"b", 1, usize::MAX)).expect("reads").remove(0).1;
        [table.get(b"a").expect("reads").expect("is there"), scanned]
    });
    let places: BTreeSet<_> = got.iter().flatten().map(|value| value.as_ptr()).collect();
    assert_eq!(places.len(), 4);
}

#[test]
fn a_seek_ends_at_a_removed_row_until_that_is_given_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let [removed, kept] = ["b", "c"].map(|key| Bytes::from_static(key.as_bytes()));
    table.ingest(&mut [&removed, &kept].map(|key| (key.clone(), Some(Bytes::new()))).into_iter()).expect("ingests");
    table.ingest(&mut std::iter::once((removed.clone(), None))).expect("ingests");
    assert_eq!(table.seek(b"a", b"z"), Ok(Some(removed)));
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert_eq!(table.seek(b"a", b"z"), Ok(Some(kept)));
}

#[test]
fn a_directory_is_opened_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let _first = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let second = FjallEngine::open(dir.path(), FjallSettings::default());
    assert!(matches!(second, Err(EngineError::Unopenable { .. })));
    let held = dir.path().join("held");
    let _first = FjallEngine::open(&held, FjallSettings::default()).expect("opens");
    let second = FjallEngine::open_or_renew(&held, FjallSettings::default());
    assert!(matches!(second, Err(EngineError::Unopenable { .. })));
    assert!(!dir.path().join("held.damaged-1").exists(), "what another process holds is no damage");
}

#[test]
fn files_that_do_not_open_go_aside_and_a_new_database_takes_their_place() {
    type Damage = fn(&Path) -> std::io::Result<()>;
    let damages: [(&str, Damage); 4] = [
        ("a version's pointer is cut", |dir| File::create(dir.join(TABLES_DIR).join("0").join("current")).map(drop)),
        ("the marker is gone", |dir| std::fs::remove_file(dir.join("version"))),
        ("only the folders are there", |dir| {
            ["version", "0.jnl", LOCK_NAME].iter().try_for_each(|file| std::fs::remove_file(dir.join(file)))
        }),
        ("the creation was interrupted", |dir| {
            std::fs::remove_file(dir.join("version"))?;
            std::fs::remove_dir_all(dir.join(TABLES_DIR))
        }),
    ];
    for (what, damage) in damages {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        let break_it = || {
            let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
            engine.open("t").expect("opens");
            drop(engine);
            damage(&dir).unwrap_or_else(|error| panic!("{what}: {error}"));
        };
        for number in 1..=ASIDE_MAX {
            break_it();
            let opened = FjallEngine::open(&dir, FjallSettings::default());
            assert!(matches!(opened, Err(EngineError::Damaged { .. })), "{what}: {:?}", opened.err());
            let (engine, renewed) = FjallEngine::open_or_renew(&dir, FjallSettings::default()).expect("is renewed");
            let renewed = renewed.unwrap_or_else(|| panic!("{what}: says so"));
            assert!(matches!(renewed.damage, EngineError::Damaged { .. }), "{what}");
            assert_eq!(renewed.aside, parent.path().join(format!("tables.damaged-{number}")), "{what}");
            assert!(engine.tables().expect("lists").is_empty() && renewed.aside.exists(), "{what}");
        }
        break_it();
        let refused = FjallEngine::open_or_renew(&dir, FjallSettings::default());
        assert!(matches!(refused, Err(EngineError::Damaged { reason, .. }) if reason.contains("aside already")), "{what}");
        assert!(dir.exists() && parent.path().join("tables.damaged-1").exists(), "{what}: nothing is removed");
    }
}

#[test]
fn damaged_files_behind_a_link_stay_until_they_are_moved_and_new_ones_are_made_there() {
    let parent = tempfile::tempdir().expect("a directory");
    let (dir, elsewhere) = (parent.path().join("tables"), parent.path().join("elsewhere"));
    drop(FjallEngine::open(&elsewhere, FjallSettings::default()).expect("opens"));
    std::os::unix::fs::symlink(&elsewhere, &dir).expect("links");
    std::fs::remove_file(dir.join("version")).expect("is removed");
    let refused = FjallEngine::open_or_renew(&dir, FjallSettings::default()).err().expect("it is refused");
    assert!(refused.to_string().contains("move all that is in it elsewhere"), "{refused}");
    std::fs::remove_dir_all(&elsewhere).and_then(|()| std::fs::create_dir(&elsewhere)).expect("is emptied");
    FjallEngine::open_or_renew(&dir, FjallSettings::default()).expect("opens");
    assert!(elsewhere.join("version").exists());
}

#[test]
fn files_of_the_next_format_are_no_damage() {
    let (_parent, dir) = with_a_row();
    let marker = std::fs::read(dir.join("version")).expect("reads");
    std::fs::write(dir.join("version"), b"FJL\x04").expect("writes");
    let refused = FjallEngine::open_or_renew(&dir, FjallSettings::default()).err();
    assert!(matches!(&refused, Some(EngineError::Unopenable { reason, .. }) if reason.contains("newer version")), "{refused:?}");
    std::fs::write(dir.join("version"), marker).expect("writes");
    assert!(has_its_row(&dir));
}

#[test]
fn a_link_to_a_disk_that_is_not_mounted_is_no_damage() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    std::os::unix::fs::symlink(parent.path().join("disk/tables"), &dir).expect("links");
    let refused = FjallEngine::open_or_renew(&dir, FjallSettings::default()).err().expect("it is refused");
    assert!(refused.to_string().ends_with("is its disk mounted?"), "{refused}");
}

#[test]
fn a_database_of_which_the_disk_gives_something_not_back_is_damaged_and_one_that_may_not_be_read_is_not() {
    for (code, expected) in [(libc::EIO, true), (libc::EACCES, false), (libc::EMFILE, false), (libc::ENOSPC, false)] {
        let error = || std::io::Error::from_raw_os_error(code);
        for error in [fjall::Error::Io(error()), fjall::Error::Storage(fjall::LsmError::Io(error()))] {
            let found = not_opened(Path::new("tables"), &error);
            assert_eq!(matches!(found, EngineError::Damaged { .. }), expected, "{found}");
        }
    }
}

#[test]
fn a_merge_that_stopped_is_taken_for_damage_unless_the_disk_is_full() {
    for (free_bytes, expected) in [(0, false), (FREE_BYTES_MIN - 1, false), (FREE_BYTES_MIN, true)] {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
        let engine = engine.with_free_bytes(move |_| Ok(free_bytes));
        let _ = engine.shared.failed("merge in the background")(fjall::Error::Poisoned);
        assert_eq!(Suspicion::of(&dir).is_raised(), expected, "{free_bytes} bytes are free");
    }
}

#[test]
fn one_that_has_met_a_quota_on_a_disk_with_room_is_not() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens").with_free_bytes(|_| Ok(u64::MAX));
    let over_quota = fjall::Error::Storage(fjall::LsmError::Io(std::io::ErrorKind::QuotaExceeded.into()));
    let told = engine.shared.judge(MERGE, over_quota.into());
    assert!(told.to_string().contains("QuotaExceeded") && !Suspicion::of(&dir).is_raised(), "{told}");
}

#[test]
fn one_that_has_met_damage_on_a_full_disk_is() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens").with_free_bytes(|_| Ok(0));
    let cut = fjall::Error::Storage(fjall::LsmError::Io(std::io::ErrorKind::UnexpectedEof.into()));
    drop(engine.shared.judge(MERGE, cut.into()));
    assert!(Suspicion::of(&dir).is_raised());
}

#[cfg(target_os = "linux")]
#[test]
fn a_look_up_in_a_large_ingestion_reads_a_few_blocks_of_it() {
    let read_bytes = || {
        let counts = std::fs::read_to_string("/proc/thread-self/io").expect("is there");
        counts.split_whitespace().nth(1).and_then(|count| count.parse::<u64>().ok()).expect("it begins with what was read")
    };
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings { cache_bytes: 0, ..FjallSettings::default() }).expect("opens");
    let (table, key) = (engine.open("t").expect("opens"), compaction::major::tests::key);
    table.ingest(&mut (0..100_000).map(|number| (key(number), Some(Bytes::from_static(&[7; 100]))))).expect("ingests");
    let before = read_bytes();
    assert!(table.get(&key(777)).expect("reads").is_some());
    let read = read_bytes() - before;
    assert!(read < 32 * 1024, "{read} bytes");
}

/// A database that is closed, with one table of one row, in a folder of its own.
pub(super) fn with_a_row() -> (tempfile::TempDir, PathBuf) {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("tables");
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
    let row = (Bytes::from("key"), Some(Bytes::from("value")));
    engine.open("t").and_then(|table| table.ingest(&mut std::iter::once(row))).expect("ingests");
    (parent, dir)
}

pub(super) fn has_its_row(dir: &Path) -> bool {
    let engine = FjallEngine::open(dir, FjallSettings::default()).expect("opens");
    engine.open("t").and_then(|table| table.get(b"key")).expect("reads").is_some()
}
