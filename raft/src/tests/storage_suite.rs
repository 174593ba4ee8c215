//! Runs openraft's storage test suite, and further tests of the log store and the state machine.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_storage::blocking::InlineBlocking;
use cairn_storage::fs::MemoryFs;
use cairn_storage::log::{Log, LogEntry, LogError, LogSettings, ShardLog};
use cairn_storage::{EntryId, MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use futures::{StreamExt, TryStreamExt};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};

use super::harness::{SHARD, batch};
use crate::entry::{Record, encode_payload};
use crate::store::log_store::{LogMeter, LogStore, READ_AHEAD_BYTES_MAX};
use crate::store::state_machine::StateMachineAdapter;
use crate::type_config::{Types, Vote, log_id};

struct Builder;

/// Keeps the WAL writer running until dropped.
struct Running(tokio::task::JoinHandle<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn new_log(fs: &MemoryFs) -> (Running, ShardLog) {
    let settings = LogSettings { segment_bytes: 64 << 10, ..LogSettings::default() };
    let dir = PathBuf::from("/log");
    Log::create(fs, &dir).await.expect("create the log");
    let opened = Log::open(Arc::new(fs.clone()), dir, settings).await;
    let (log, writer, _report) = opened.expect("an empty log opens");
    (Running(tokio::spawn(writer.run())), log.shard(SHARD))
}

async fn on_empty_store(log: &ShardLog) -> (LogStore, StateMachineAdapter, ShardStore) {
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let store = ShardStore::open(engine, SHARD, Arc::new(InlineBlocking), None, StoreSettings::default()).await;
    let store = store.expect("an empty store opens");
    let log_store = LogStore::new(log.clone(), store.clone(), Arc::new(LogMeter::of(log, 0)), Arc::default());
    (log_store.clone(), StateMachineAdapter::new(store.clone(), log_store).expect("an empty store has no members"), store)
}

impl StoreBuilder<Types, LogStore, StateMachineAdapter, Running> for Builder {
    async fn build(&self) -> Result<(Running, LogStore, StateMachineAdapter), StorageError<Types>> {
        let (running, shard_log) = new_log(&MemoryFs::new()).await;
        let (log_store, state_machine, _) = on_empty_store(&shard_log).await;
        Ok((running, log_store, state_machine))
    }
}

/// Runs in virtual time, so sleeps in the log and the suite cost nothing.
#[tokio::test(start_paused = true)]
async fn passes_openrafts_storage_suite() {
    Suite::test_all(Builder).await.expect("the suite passes");
}

/// Appends an entry and waits until it is durable or rejected.
async fn append(log: &ShardLog, index: u64) -> Result<(), LogError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let entry = LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: encode_payload(&EntryPayload::Blank) };
    log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
    receiver.await.expect("the callback runs")
}

/// openraft truncates the log without waiting for the streams that it closed, so one may still be reading after a leader change.
#[tokio::test(start_paused = true)]
async fn closed_stream_reads_nothing_from_a_truncated_or_purged_range() {
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let (mut log_store, ..) = on_empty_store(&log).await;
    for index in 0..6 {
        append(&log, index).await.expect("is taken");
    }
    let mut reader = log_store.get_log_reader().await;
    log_store.save_vote(&Vote::new_committed(2, 2)).await.expect("is saved");
    log_store.truncate_after(Some(log_id(1, 1, 2))).await.expect("is cut");
    assert!(reader.limited_get_log_entries(3, 6).await.expect("is no error").is_empty());
    log_store.purge(log_id(1, 1, 1)).await.expect("is purged");
    assert!(reader.limited_get_log_entries(1, 3).await.expect("is no error").is_empty(), "later entries are not returned either");
    assert_eq!(reader.limited_get_log_entries(2, 3).await.expect("is there").len(), 1);
}

/// openraft reads appended entries for apply before it learns that the log rejected them. A false end of the log would make them
/// count as applied.
#[tokio::test(start_paused = true)]
async fn reading_entries_rejected_by_a_failed_log_is_an_error() {
    let fs = MemoryFs::new();
    let (_running, log) = new_log(&fs).await;
    let (mut log_store, ..) = on_empty_store(&log).await;
    append(&log, 1).await.expect("is taken");
    assert!(log_store.entries_stream(2..3).await.next().await.is_none(), "nothing follows the last entry");
    assert!(log_store.try_get_log_entries(2..3).await.expect("reads").is_empty());
    fs.fail_sync_after(0);
    append(&log, 2).await.expect_err("the log breaks");
    append(&log, 3).await.expect_err("the log is broken");
    assert!(log_store.entries_stream(3..4).await.next().await.is_some_and(|entry| entry.is_err()));
    assert!(log_store.try_get_log_entries(3..4).await.is_err());
}

/// A short read would make this replica skip the remaining entries and diverge.
#[tokio::test(start_paused = true)]
async fn purge_during_a_read_is_an_error() {
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let (mut log_store, ..) = on_empty_store(&log).await;
    // More than one chunk.
    let payload = encode_payload(&EntryPayload::Normal(Record::new(&batch("a", 1, vec![0; 32 << 10].into()))));
    let entry = |index| LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: payload.clone() };
    log.append((0..300).map(entry).collect(), Box::new(|result| result.expect("is taken")));
    let mut reader = log_store.get_log_reader().await;
    let mut entries = reader.entries_stream(0..300).await;
    assert!(entries.next().await.is_some_and(|entry| entry.is_ok()));
    log_store.purge(log_id(1, 1, 299)).await.expect("is purged");
    let rest: Vec<_> = entries.collect().await;
    assert!(rest.last().is_some_and(Result::is_err));
}

#[tokio::test(start_paused = true)]
async fn long_backlog_is_applied_with_bounded_memory() {
    const ENTRIES: u64 = 800;
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let entry = |index| {
        let record = Record::new(&batch("a", index + 1, vec![0; 32 << 10].into()));
        LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: encode_payload(&EntryPayload::Normal(record)) }
    };
    log.append((0..ENTRIES).map(entry).collect(), Box::new(|result| result.expect("is taken")));
    let (mut log_store, mut state_machine, store) = on_empty_store(&log).await;
    // Read ahead as openraft does: several whole ranges before anything is applied.
    let mut waiting = Vec::new();
    for range in [0..100, 100..600, 600..ENTRIES] {
        waiting.push(log_store.entries_stream(range).await.try_collect::<Vec<_>>().await.expect("they are read"));
    }
    let held: usize = waiting.iter().flatten().map(|entry| encode_payload(&entry.payload).len()).sum();
    assert_eq!(held as u64 >> 20, READ_AHEAD_BYTES_MAX >> 20, "MiB, of 25");
    for entries in waiting {
        state_machine.apply(futures::stream::iter(entries).map(|entry| Ok((entry, None)))).await.expect("they are applied");
    }
    let (_, mut reference, reference_store) = on_empty_store(&log).await;
    reference.apply(log_store.entries(0..ENTRIES).map_ok(|entry| (entry, None))).await.expect("they are applied");
    assert_eq!(store.state_hash(), reference_store.state_hash());
}
