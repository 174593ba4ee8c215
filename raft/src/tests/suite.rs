//! openraft's own suite for log stores and state machines, on ours.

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

use super::world::{SHARD, batch};
use crate::entry::{Record, encode_payload};
use crate::store::log_store::{LogMeter, LogStore, READ_AHEAD_BYTES_MAX};
use crate::store::state_machine::StateMachineAdapter;
use crate::type_config::{Ballot, Types, log_id};

struct Builder;

/// Keeps the log's writer running as long as its store is used.
struct Running(tokio::task::JoinHandle<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn new_log(fs: &MemoryFs) -> (Running, ShardLog) {
    let settings = LogSettings { segment_bytes: 64 << 10, ..LogSettings::default() };
    let dir = PathBuf::from("/log");
    Log::create(fs, &dir).await.expect("a log is made");
    let opened = Log::open(Arc::new(fs.clone()), dir, settings).await;
    let (log, writer, _report) = opened.expect("an empty log opens");
    (Running(tokio::spawn(writer.run())), log.shard(SHARD))
}

async fn on_empty_tables(log: &ShardLog) -> (LogStore, StateMachineAdapter, ShardStore) {
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let tables = ShardStore::open(engine, SHARD, Arc::new(InlineBlocking), None, StoreSettings::default()).await;
    let tables = tables.expect("empty tables open");
    let store = LogStore::new(log.clone(), tables.clone(), Arc::new(LogMeter::of(log, 0)), Arc::default());
    (store.clone(), StateMachineAdapter::new(tables.clone(), store).expect("empty tables have no members"), tables)
}

impl StoreBuilder<Types, LogStore, StateMachineAdapter, Running> for Builder {
    async fn build(&self) -> Result<(Running, LogStore, StateMachineAdapter), StorageError<Types>> {
        let (running, shard_log) = new_log(&MemoryFs::new()).await;
        let (store, state_machine, _) = on_empty_tables(&shard_log).await;
        Ok((running, store, state_machine))
    }
}

/// Nothing here waits for real time: where the log or the suite sleeps, the clock jumps.
#[tokio::test(start_paused = true)]
async fn the_log_store_and_the_state_machine_pass_openrafts_own_suite() {
    Suite::test_all(Builder).await.expect("the suite passes");
}

/// Waits until it is durable, or refused.
async fn append(log: &ShardLog, index: u64) -> Result<(), LogError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let entry = LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: encode_payload(&EntryPayload::Blank) };
    log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
    receiver.await.expect("an answer")
}

/// openraft cuts the log without waiting for the streams that it has closed: one may be reading when another node leads.
#[tokio::test(start_paused = true)]
async fn a_closed_stream_finds_nothing_where_entries_have_left_the_log() {
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let (mut store, ..) = on_empty_tables(&log).await;
    for index in 0..6 {
        append(&log, index).await.expect("is taken");
    }
    let mut reader = store.get_log_reader().await;
    store.save_vote(&Ballot::new_committed(2, 2)).await.expect("is saved");
    store.truncate_after(Some(log_id(1, 1, 2))).await.expect("is cut");
    assert!(reader.limited_get_log_entries(3, 6).await.expect("is no error").is_empty());
    store.purge(log_id(1, 1, 1)).await.expect("is purged");
    assert!(reader.limited_get_log_entries(1, 3).await.expect("is no error").is_empty(), "not even what comes behind");
    assert_eq!(reader.limited_get_log_entries(2, 3).await.expect("is there").len(), 1);
}

/// openraft asks for what it appended, to apply it, before it hears that the log refused it: an end of the log that is none would pass
/// for entries that were applied.
#[tokio::test(start_paused = true)]
async fn entries_that_a_broken_log_refused_are_an_error_and_not_the_end_of_the_log() {
    let fs = MemoryFs::new();
    let (_running, log) = new_log(&fs).await;
    let (mut store, ..) = on_empty_tables(&log).await;
    append(&log, 1).await.expect("is taken");
    assert!(store.entries_stream(2..3).await.next().await.is_none(), "nothing lies behind the end");
    assert!(store.try_get_log_entries(2..3).await.expect("reads").is_empty());
    fs.fail_sync_after(0);
    append(&log, 2).await.expect_err("the log breaks");
    append(&log, 3).await.expect_err("the log is broken");
    assert!(store.entries_stream(3..4).await.next().await.is_some_and(|entry| entry.is_err()));
    assert!(store.try_get_log_entries(3..4).await.is_err());
}

/// Whoever applies them would go on without the rest, and differ from all others.
#[tokio::test(start_paused = true)]
async fn entries_that_leave_the_log_while_others_are_read_are_an_error_and_not_the_end_of_the_log() {
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let (mut store, ..) = on_empty_tables(&log).await;
    // More than one read takes.
    let payload = encode_payload(&EntryPayload::Normal(Record::new(&batch("a", 1, vec![0; 32 << 10].into()))));
    let entry = |index| LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: payload.clone() };
    log.append((0..300).map(entry).collect(), Box::new(|result| result.expect("is taken")));
    let mut reader = store.get_log_reader().await;
    let mut entries = reader.entries_stream(0..300).await;
    assert!(entries.next().await.is_some_and(|entry| entry.is_ok()));
    store.purge(log_id(1, 1, 299)).await.expect("is purged");
    let rest: Vec<_> = entries.collect().await;
    assert!(rest.last().is_some_and(Result::is_err));
}

#[tokio::test(start_paused = true)]
async fn of_a_long_backlog_little_waits_in_memory_and_all_is_applied() {
    const ENTRIES: u64 = 800;
    let (_running, log) = new_log(&MemoryFs::new()).await;
    let entry = |index| {
        let record = Record::new(&batch("a", index + 1, vec![0; 32 << 10].into()));
        LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: encode_payload(&EntryPayload::Normal(record)) }
    };
    log.append((0..ENTRIES).map(entry).collect(), Box::new(|result| result.expect("is taken")));
    let (mut store, mut state_machine, tables) = on_empty_tables(&log).await;
    // As openraft reads ahead: several ranges, each whole, before anything is applied.
    let mut waiting = Vec::new();
    for range in [0..100, 100..600, 600..ENTRIES] {
        waiting.push(store.entries_stream(range).await.try_collect::<Vec<_>>().await.expect("they are read"));
    }
    let held: usize = waiting.iter().flatten().map(|entry| encode_payload(&entry.payload).len()).sum();
    assert_eq!(held as u64 >> 20, READ_AHEAD_BYTES_MAX >> 20, "MiB, of 25");
    for entries in waiting {
        state_machine.apply(futures::stream::iter(entries).map(|entry| Ok((entry, None)))).await.expect("they are applied");
    }
    let (_, mut beside, tables_beside) = on_empty_tables(&log).await;
    beside.apply(store.entries(0..ENTRIES).map_ok(|entry| (entry, None))).await.expect("they are applied");
    assert_eq!(tables.state_hash(), tables_beside.state_hash());
}
