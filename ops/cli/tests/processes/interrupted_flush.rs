//! Crash test for a flush into fjall. The simulation can only interrupt flushes of the in-memory engine, because fjall does its
//! own file I/O.
//!
//! The test runs its own binary again under strace, which kills it on entry to a write, fsync or rename.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command as Process, ExitStatus};
use std::sync::Arc;

use cairn_machine::{
    AtomicWrite, Batch, Command, DeleteTo, Event, Head, Payload, PersistenceId, SequenceNumber, ShardId, Timestamp, Write,
    WriterId,
};
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::store::{PositionsPage, PositionsRead};
use cairn_storage::{Engine, EntryId, FjallEngine, FjallSettings, MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use rustix::process::Signal;

use crate::one_thread;
use crate::support::traces_or_skips;

/// Environment variable that gives the child process its directory.
const FLUSH_IN: &str = "FLUSH_OF_THE_TEST_IN";
/// System calls to interrupt, in strace syntax.
const CALLS: [&str; 3] = ["write", "fsync", "/^rename"];
const JOURNALS: u64 = 4;
const TAG: &str = "red";

fn name(journal: u64) -> PersistenceId {
    PersistenceId::new(format!("journal-{journal}")).expect("a name")
}

/// The batch for a log index: one event per journal, from a few bytes to blob size, and a deletion in one journal.
fn batch(index: u64) -> Batch {
    let writer = WriterId::new("writer").expect("a name");
    let write = |journal: u64| {
        let payload = Payload { bytes: vec![7; 10_usize << (3 * journal)].into(), ..Payload::default() };
        let event = Event { sequence_number: SequenceNumber(index), payload, tags: vec![TAG.to_owned()], ..Event::default() };
        let atomic_writes = vec![AtomicWrite::new(&[event]).expect("within the limits")];
        Command::Write(Write {
            persistence_id: name(journal),
            writer: writer.clone(),
            epoch: None,
            after: None,
            atomic_writes: atomic_writes.into(),
            marks: None,
        })
    };
    let (persistence_id, to) = (name(JOURNALS - 1), SequenceNumber(index - 1));
    let delete = DeleteTo { persistence_id, to, permanent: true, revisions_read: None, writer: WriterId::default(), epoch: None };
    Batch { moment: Timestamp(1), commands: (0..JOURNALS).map(write).chain([Command::DeleteTo(delete)]).collect() }
}

/// The observable content of a state store.
#[derive(Debug, PartialEq)]
struct Content {
    state: (Option<EntryId>, u128),
    heads: Vec<Option<Head>>,
    events: PositionsPage,
    tagged: PositionsPage,
}

/// Opens a state store, applies entries up to `to_index`, flushes, and returns the content.
fn advance(engine: impl Engine + 'static, to_index: u64) -> Content {
    one_thread().block_on(async {
        let store = ShardStore::open(Arc::new(engine), ShardId(0), Arc::new(InlineBlocking), None, StoreSettings::default());
        let store = store.await.expect("the store opens");
        for index in store.applied().map_or(1, |applied| applied.index + 1)..=to_index {
            store.apply(EntryId { term: 1, leader: 1, index }, Some(&batch(index)), None).await.expect("it is applied");
        }
        store.flush().await.expect("it is flushed");
        let mut heads = Vec::new();
        for journal in 0..JOURNALS {
            heads.push(store.head(&name(journal)).await.expect("it is read"));
        }
        let events = store.read_positions(PositionsRead::ALL).await.expect("they are read");
        let tagged = store.read_tag(TAG, PositionsRead::ALL).await.expect("they are read");
        Content { state: store.state_hash(), heads, events, tagged }
    })
}

fn fjall(dir: &Path) -> FjallEngine {
    FjallEngine::open(&dir.join("tables"), FjallSettings::default()).expect("it opens")
}

/// Flushes the second entry in a child process, which is killed if it makes `call` `count` times.
fn flush_elsewhere(dir: &Path, call: &str, count: usize) -> ExitStatus {
    let test = std::thread::current().name().expect("the thread is named after the test").to_owned();
    let mut traced = Process::new("strace");
    traced.args([
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        &format!("trace={call}"),
        "-e",
        &format!("inject={call}:signal=KILL:when={count}"),
    ]);
    traced.arg(std::env::current_exe().expect("this program")).args(["--exact", &test]);
    traced.env(FLUSH_IN, dir).output().expect("it runs").status
}

#[test]
fn flush_killed_at_any_system_call_is_atomic_and_recoverable() {
    if let Some(dir) = std::env::var_os(FLUSH_IN) {
        return drop(advance(fjall(dir.as_ref()), 2));
    }
    if !traces_or_skips() {
        return;
    }
    let [before, after, later] = [1, 2, 3].map(|index| advance(MemoryEngine::open(MemoryDisk::new()), index));
    assert_eq!((after.events.events.len(), after.tagged.events.len()), (7, 7), "all are stored, and one is removed");
    let mut cuts_too_late = 0;
    for call in CALLS {
        for count in 1.. {
            // Prefer tmpfs. A kill does not lose unsynced data, and on a disk the fsyncs take eight times as long as everything
            // else.
            let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory");
            advance(fjall(dir.path()), 1);
            let ended = flush_elsewhere(dir.path(), call, count);
            let found = advance(fjall(dir.path()), 0);
            if ended.success() {
                assert!(count > 1 && found == after, "{call} is called, and an uninterrupted flush completes");
                println!("{call}: {} cuts", count - 1);
                break;
            }
            assert_eq!(ended.signal(), Some(Signal::KILL.as_raw()), "{call} {count}: {ended}");
            assert!(found == before || found == after, "{call} {count}: {found:?}");
            cuts_too_late += usize::from(found == after);
            advance(fjall(dir.path()), 3);
            assert_eq!(advance(fjall(dir.path()), 0), later, "{call} {count}");
        }
    }
    assert!(cuts_too_late > 0, "some kills come after the flush has taken effect");
}
