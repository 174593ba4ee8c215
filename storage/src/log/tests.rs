//! WAL tests and their shared fixture: a WAL on an in-memory disk, with its writer running as a task.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::*;
use crate::EntryId;
use crate::fs::{MemoryFs, OpenMode};

mod corruption;
mod crash;
mod descriptors;
mod disk_full;
mod erase;
mod forged;
mod format;
mod inspect;
mod model;
mod order;
mod segments;
mod threads;

const DIR: &str = "/log";
const A: ShardId = ShardId(0);
const B: ShardId = ShardId(7);
/// The timeout for every wait.
const DEADLINE: Duration = Duration::from_secs(20);

/// Segments that a few entries fill, and no idle closing frames.
fn small() -> LogSettings {
    LogSettings {
        segment_bytes: 4096,
        shards_max: 2,
        idle_close_after: Duration::from_secs(3600),
        salt: 42,
        ..LogSettings::default()
    }
}

/// A WAL with a running writer.
struct Running {
    log: Log,
    writer: JoinHandle<()>,
}

async fn start(fs: &MemoryFs, settings: LogSettings) -> Running {
    let (log, writer, _) = open(fs, settings).await.expect("open");
    Running { log, writer: tokio::spawn(writer.run()) }
}

async fn open(fs: &MemoryFs, settings: LogSettings) -> Result<(Log, LogWriter, RecoveryReport), LogError> {
    if !fs.exists(Path::new(DIR)).await.expect("exists") {
        Log::create(fs, Path::new(DIR)).await?;
    }
    Log::open(Arc::new(fs.clone()), PathBuf::from(DIR), settings).await
}

impl Running {
    /// Simulates a process kill. Unsynced writes stay in the page cache.
    async fn kill(self) {
        self.writer.abort();
        drop(self.writer.await);
    }

    async fn shut_down(self) {
        self.log.shutdown().await.expect("shut down");
        self.writer.await.expect("the writer ends");
    }
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId { term, leader: 1, index }
}

fn entry(term: u64, index: u64, payload: impl Into<Bytes>) -> LogEntry {
    LogEntry { id: id(term, index), payload: payload.into() }
}

/// Entries of one term, whose payloads start with their ids.
fn entries(term: u64, indexes: std::ops::Range<u64>, bytes: usize) -> Vec<LogEntry> {
    indexes
        .map(|index| {
            let mut payload = format!("{term}.{index} ").into_bytes();
            payload.resize(bytes.max(payload.len()), b'.');
            entry(term, index, payload)
        })
        .collect()
}

/// Appends and waits until it is durable.
async fn append(shard: &ShardLog, entries: Vec<LogEntry>) -> Result<(), LogError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    shard.append(entries, Box::new(|result| drop(sender.send(result))));
    tokio::time::timeout(DEADLINE, receiver).await.expect("in time").expect("the callback runs")
}

/// The full observable state of a shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    state: ShardLogState,
    entries: Vec<LogEntry>,
}

async fn content(log: &Log, shard: ShardId) -> Result<Content, LogError> {
    let shard = log.shard(shard);
    let state = shard.state();
    let end = state.last.map_or(0, |last| last.index + 1);
    let entries = shard.read(shard.first_index()..end, usize::MAX).await?;
    Ok(Content { state, entries })
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn file_bytes(fs: &MemoryFs, name: &str) -> Bytes {
    crate::fs::read_file(fs, &Path::new(DIR).join(name), 1 << 20).await.expect("read")
}

async fn overwrite(fs: &MemoryFs, name: &str, offset: usize, bytes: &[u8]) {
    let file = fs.open(&Path::new(DIR).join(name), OpenMode::ReadWrite).await.expect("open");
    file.write_at(offset as u64, Bytes::copy_from_slice(bytes)).await.expect("write");
}

/// A runtime for tests that open many WALs in sequence. Its clock is paused: after 1 s `LAST` would be updated, and corruption of
/// the last batch would no longer count as a torn tail.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(work)
}
