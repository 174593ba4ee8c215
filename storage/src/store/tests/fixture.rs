//! On-disk compatibility tests, against hex fixtures written by earlier builds.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::corruption::{files, is_journal};
use super::harness::{Backend, SHARD, check, open, populated, small};
use crate::engine::{Engine, RunRow, Scan};
use crate::fjall_engine::{FjallEngine, FjallSettings};
use crate::keys::Family;
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::{Generation, make_current};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/tables-v1.txt");
const TIME_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/time-index-v1.txt");
/// A fjall database with one file per line: its path, then its bytes, or its length if it is all zeros.
const DATABASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/database-v1.txt");

/// Compares a fixture with the current encoding and returns its lines as fields. If `CAIRN_REWRITE_FIXTURES` is set, rewrites the
/// fixture first. Do that only for a format version that is not deployed yet.
pub(crate) fn compare(path: &str, made: &[Vec<Bytes>]) -> Vec<Vec<Bytes>> {
    let text: String = made.iter().map(|fields| line(fields) + "\n").collect();
    if std::env::var_os("CAIRN_REWRITE_FIXTURES").is_some() {
        std::fs::write(path, &text).expect("writes the fixture");
    }
    let kept = read(path);
    assert!(kept == made, "{path} differs from the current encoding");
    kept
}

/// A fixture's lines as fields.
pub(super) fn read(path: &str) -> Vec<Vec<Bytes>> {
    let kept = std::fs::read_to_string(path).expect("the fixture is checked in");
    kept.lines().map(|line| line.split(' ').map(bytes).collect()).collect()
}

fn line(fields: &[Bytes]) -> String {
    let hexadecimal = |field: &Bytes| {
        field.iter().fold(String::new(), |mut text, byte| {
            write!(text, "{byte:02x}").expect("a string grows");
            text
        })
    };
    fields.iter().map(hexadecimal).collect::<Vec<_>>().join(" ")
}

fn bytes(text: &str) -> Bytes {
    let digits = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).expect("ASCII"));
    digits.map(|digits| u8::from_str_radix(digits, 16).expect("hexadecimal")).collect()
}

#[tokio::test]
async fn version_1_rows_are_readable_and_match_current_encoding() {
    let harness = populated(Backend::memory(), small(10_000_000)).await;
    harness.flush().await;
    let keyspace = harness.store().inner.keyspace();
    let all = Scan::ascending(&[], &[u8::MAX], usize::MAX, usize::MAX);
    let mut rows = keyspace.scan(all).expect("scans");
    for family in Family::ALL
        .into_iter()
        .filter(|family| ![Family::Removal, Family::Repair, Family::Audit, Family::SourceOffset, Family::Block].contains(family))
    {
        assert!(rows.iter().any(|(key, _)| Family::of(key) == Some(family)), "the fixture has rows of {family:?}");
    }
    let of_times = rows.extract_if(.., |(key, _)| Family::of(key) == Some(Family::Time));
    compare(TIME_FIXTURE, &Vec::from_iter(of_times.map(|(key, value)| vec![key, value])));
    let made: Vec<Vec<Bytes>> = rows.into_iter().map(|(key, value)| vec![key, value]).collect();

    let kept = compare(FIXTURE, &made);
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let generation = Generation { shard: SHARD, number: 5 };
    let keyspace = engine.open(&generation.keyspace_name()).expect("opens");
    let mut run = kept.into_iter().map(|fields| -> RunRow { (fields[0].clone(), Some(fields[1].clone())) });
    keyspace.ingest(&mut run).expect("ingests");
    make_current(&*engine, generation).expect("switches");
    let store = open(&engine, &small(10_000_000), None).await.expect("opens");
    check(&store, &harness.model).await;
}

fn pack(dir: &Path) -> String {
    let mut found = Vec::new();
    files(dir, &mut found);
    found.sort();
    let line_of = |path: &PathBuf| {
        let name = path.strip_prefix(dir).expect("is below").display().to_string();
        let bytes = std::fs::read(path).expect("reads");
        if is_journal(path) {
            assert!(bytes.iter().all(|byte| *byte == 0), "nothing is ever written to {name}");
            return format!("{name} zeros {}\n", bytes.len());
        }
        format!("{name} {}\n", line(&[Bytes::from(bytes)]))
    };
    found.iter().map(line_of).collect()
}

fn unpack(text: &str, dir: &Path) {
    for file in text.lines() {
        let (name, content) = file.split_once(' ').expect("a path and its contents");
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().expect("is below")).expect("creates");
        match content.strip_prefix("zeros ") {
            Some(count) => {
                let file = std::fs::File::create(path).expect("creates");
                file.set_len(count.parse().expect("a number")).expect("grows");
            }
            None => std::fs::write(path, bytes(content)).expect("writes"),
        }
    }
}

#[tokio::test]
async fn version_1_database_opens_with_all_data() {
    let mut harness = populated(Backend::fjall(), small(10_000_000)).await;
    harness.flush().await;
    harness.stop().await;
    if std::env::var_os("CAIRN_REWRITE_FIXTURES").is_some() {
        let Backend::Fjall(dir) = &harness.backend else { unreachable!("it was made on disk") };
        std::fs::write(DATABASE, pack(dir.path())).expect("writes the fixture");
    }
    let dir = tempfile::tempdir().expect("a directory");
    unpack(&std::fs::read_to_string(DATABASE).expect("the fixture is checked in"), dir.path());
    let engine: Arc<dyn Engine> = Arc::new(FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens"));
    let store = open(&engine, &small(10_000_000), None).await.expect("opens");
    assert_eq!(store.applied().map(|entry| entry.index), Some(harness.applied_index()));
    check(&store, &harness.model).await;
}
