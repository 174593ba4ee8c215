//! L0 run limit: caps the number of L0 runs in a keyspace, for all writers.
//!
//! fjall stores the run count in one byte, so a keyspace that reached 256 runs cannot be reopened even though its checksums are
//! valid. Background compaction normally keeps the count far lower. But the worker can block on a one-step major compaction,
//! which stalls it for all keyspaces.

use std::sync::PoisonError;

use fjall::AbstractTree;

use crate::engine::EngineError;
use crate::fjall_engine::FjallKeyspace;
use crate::fjall_engine::blob_gc::relocate::{self, Relocation};

/// A keyspace with this many L0 runs is compacted before the next ingestion.
const RUNS_MAX: usize = 200;

/// Ensures that the keyspace can take one more run.
pub(in crate::fjall_engine) fn enforce(keyspace: &FjallKeyspace) -> Result<(), EngineError> {
    let has_space = || keyspace.raw.tree.l0_run_count() < RUNS_MAX;
    if has_space() {
        return Ok(());
    }
    // Rewrite one keyspace at a time: the disk may lack space for two, and the held lock tells flushes that compaction is
    // stalled. The lock's holder never waits for a caller of this function. The lock guards no data, so poisoning is harmless.
    let _guard = keyspace.shared.compacting.lock().unwrap_or_else(PoisonError::into_inner);
    if has_space() {
        return Ok(());
    }
    relocate::run(&keyspace.raw, Relocation::default(), || keyspace.raw.major_compact())
        .map_err(keyspace.shared.failed("compact L0 runs"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, RecvTimeoutError};
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, Keyspace};
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    fn ingest(keyspace: &dyn Keyspace) {
        let run = ["a", "z"].map(|key| (Bytes::from_static(key.as_bytes()), Some(Bytes::new())));
        keyspace.ingest(&mut run.into_iter()).expect("ingests");
    }

    /// Runs `test` on a keyspace that is at the run limit, with compaction stopped.
    fn with_keyspace_at_run_limit(test: impl FnOnce(&FjallEngine, &dyn Keyspace)) {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let keyspace = engine.open("t").expect("opens");
        engine.compactor.stop();
        // fjall's worker would move the first run down. Block it on a flush of another keyspace, whose flush lock this test
        // holds.
        let other = engine.database.keyspace("other", || engine.options()).expect("opens");
        let flush_lock = other.tree.get_flush_lock();
        other.insert("key", "value").expect("writes");
        assert!(other.rotate_memtable().expect("requests a flush"));
        for runs in 1..=RUNS_MAX {
            ingest(&*keyspace);
            assert_eq!(keyspace.runs(), runs);
        }
        test(&engine, &*keyspace);
        drop(flush_lock);
    }

    #[test]
    fn run_count_stays_bounded_without_background_compaction() {
        with_keyspace_at_run_limit(|_, keyspace| {
            ingest(keyspace);
            assert_eq!(keyspace.runs(), 1, "the runs were compacted before the last ingestion");
        });
    }

    #[test]
    fn forced_compaction_waits_for_running_major_compaction() {
        with_keyspace_at_run_limit(|engine, keyspace| {
            let compaction = engine.shared.compacting.lock().expect("the lock is not poisoned");
            std::thread::scope(|scope| {
                let (done, ended) = mpsc::channel();
                scope.spawn(move || {
                    ingest(keyspace);
                    done.send(()).expect("the test waits");
                });
                let early = ended.recv_timeout(Duration::from_millis(500));
                assert_eq!(early, Err(RecvTimeoutError::Timeout), "the ingestion waits for the lock");
                drop(compaction);
                ended.recv().expect("the ingestion finishes");
            });
            assert_eq!(keyspace.runs(), 1, "the runs were compacted");
        });
    }
}
