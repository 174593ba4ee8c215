//! Corruption tests: flip single bits in the engine's files.
//!
//! Whichever bit is flipped, the store returns either the written data or an error, and never a wrong or truncated result.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Command, SaveId, SnapshotChunk, SnapshotData};
use futures::FutureExt;
use uuid::Uuid;

use super::harness::{Backend, Harness, check_once, delete, event, id, open, save, small};
use crate::engine::{Engine, Scan};
use crate::fjall_engine::{FjallEngine, FjallSettings};

/// Flips one byte in this many, from a different offset in each file. The stride is smaller than any region of a file. The
/// engine's own tests cover every byte of the manifests and trailers.
const STRIDE: usize = 31;
/// fjall's journal is all zeros and is read from the start, so only this prefix is tested.
const JOURNAL_BYTES: usize = 128;

/// Collects all files under `dir`.
pub(super) fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("lists") {
        let path = entry.expect("lists").path();
        if path.is_dir() { files(&path, found) } else { found.push(path) }
    }
}

/// Clones a directory with hard links, which is safe because files are immutable. fjall's journal is recreated, and `whole` is
/// copied.
fn copy(from: &Path, to: &Path, whole: &Path) {
    fs::create_dir_all(to).expect("creates");
    for entry in fs::read_dir(from).expect("lists") {
        let path = entry.expect("lists").path();
        let target = to.join(path.file_name().expect("has a name"));
        if path.is_dir() {
            copy(&path, &target, whole);
        } else if is_journal(&path) {
            let length = fs::metadata(&path).expect("is there").len();
            fs::File::create(&target).and_then(|file| file.set_len(length)).expect("creates");
        } else if path == whole {
            fs::copy(&path, &target).expect("copies");
        } else {
            fs::hard_link(&path, &target).expect("links");
        }
    }
}

/// Whether this is fjall's own journal, which is large and stays empty.
pub(super) fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "jnl")
}

/// The result of reading a corrupted copy.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Found,
    Harmless,
}

async fn read_copy(dir: &Path, harness: &Harness) -> Outcome {
    let Ok(engine) = FjallEngine::open(dir, FjallSettings::default()) else { return Outcome::Found };
    let engine: Arc<dyn Engine> = Arc::new(engine);
    let Ok(store) = open(&engine, &small(1_000_000), None).await else { return Outcome::Found };
    if store.applied().map(|entry| entry.index) != Some(harness.applied_index()) {
        // Data was lost, but the caller can detect that.
        return Outcome::Found;
    }
    // An error from fjall counts as detection, and so does one of its debug assertions.
    let keyspace = store.inner.keyspace();
    let everything = Scan::ascending(&[], &[u8::MAX], usize::MAX, usize::MAX);
    if !std::panic::catch_unwind(AssertUnwindSafe(|| keyspace.scan(everything))).is_ok_and(|scanned| scanned.is_ok()) {
        return Outcome::Found;
    }
    // The panic message distinguishes an error from a wrong result.
    match AssertUnwindSafe(check_once(&store, &harness.model)).catch_unwind().await {
        Ok(()) => Outcome::Harmless,
        Err(panic) => {
            let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            assert!(message.contains("Broken") || message.contains("Corrupt {"), "{message}");
            Outcome::Found
        }
    }
}

/// A small shard with every kind of row, in which later rows shadow earlier ones.
async fn small_store() -> Harness {
    let mut harness = Harness::new(Backend::fjall(), small(1_000_000)).await;
    let large = |index, bytes| {
        let (persistence_id, save_id) = (id("a"), SaveId(Uuid::from_u128(7)));
        Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id, index, bytes: Bytes::from(vec![bytes; 600]) })
    };
    for number in 1..=3 {
        harness.write("a", &[event(number, &["red"])]).await;
        harness.write("b", &[event(number, &[])]).await;
        if number == 2 {
            harness.apply(vec![large(0, 1), large(1, 2)]).await;
            let uploaded = SnapshotData::Uploaded { chunks: 2, bytes_total: 1_200 };
            harness.apply(vec![save("a", 2, 7, 0, uploaded), delete("b", 1, false)]).await;
        }
        harness.flush().await;
    }
    harness.stop().await;
    harness
}

#[tokio::test]
async fn flipped_bit_is_detected_or_harmless() {
    let harness = small_store().await;
    let Backend::Fjall(whole) = &harness.backend else { unreachable!("it was made on disk") };
    let mut all = Vec::new();
    files(whole.path(), &mut all);
    all.sort();
    let mut outcomes = BTreeSet::new();
    for (number, file) in all.iter().enumerate() {
        let length = fs::metadata(file).expect("is there").len() as usize;
        let end = if is_journal(file) { JOURNAL_BYTES } else { length };
        for at in (number % STRIDE..end).step_by(STRIDE) {
            let dir = tempfile::tempdir().expect("a directory");
            let copied = dir.path().join("copy");
            copy(whole.path(), &copied, file);
            flip(&copied.join(file.strip_prefix(whole.path()).expect("is below")), at);
            let outcome = AssertUnwindSafe(read_copy(&copied, &harness)).catch_unwind().await;
            outcomes.insert(outcome.unwrap_or_else(|_| panic!("wrong result after flipping byte {at} of {}", file.display())));
        }
    }
    assert_eq!(outcomes.len(), 2, "some flips are detected and some are harmless");
}

pub(super) fn flip(file: &Path, at: usize) {
    let file = fs::File::options().read(true).write(true).open(file).expect("opens");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).expect("reads");
    file.write_all_at(&[byte[0] ^ 1 << (at % 8)], at as u64).expect("writes");
}
