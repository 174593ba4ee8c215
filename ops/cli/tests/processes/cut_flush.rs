//! A process that is killed inside a flush into fjall. The simulation cuts flushes of the engine in memory alone: fjall has its files to itself.
//!
//! The test starts its own program again, which flushes, under a tracer that kills it as it enters a write, a sync or a rename.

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

use crate::support::traces_or_skips;
use crate::{one_thread, take_turns};

/// The variable that tells the program that is started again where to flush.
const FLUSH_IN: &str = "FLUSH_OF_THE_TEST_IN";
/// As strace names them.
const CALLS: [&str; 3] = ["write", "fsync", "/^rename"];
const JOURNALS: u64 = 4;
const TAG: &str = "red";

fn name(journal: u64) -> PersistenceId {
    PersistenceId::new(format!("journal-{journal}")).expect("a name")
}

/// The commands of a log index: an event for each journal, from a few bytes to some that go to a file of values; and the first event of one goes.
fn batch(index: u64) -> Batch {
    let writer = WriterId::new("writer").expect("a name");
    let write = |journal: u64| {
        let payload = Payload { bytes: vec![7; 10_usize << (3 * journal)].into(), ..Payload::default() };
        let event = Event { sequence_number: SequenceNumber(index), payload, tags: vec![TAG.to_owned()], ..Event::default() };
        let atomic_writes = vec![AtomicWrite::new(&[event]).expect("within the limits")];
        Command::Write(Write { persistence_id: name(journal), writer: writer.clone(), epoch: None, after: None, atomic_writes })
    };
    let (persistence_id, to) = (name(JOURNALS - 1), SequenceNumber(index - 1));
    let delete = DeleteTo { persistence_id, to, permanent: true, writer: WriterId::default(), epoch: None };
    Batch { moment: Timestamp(1), commands: (0..JOURNALS).map(write).chain([Command::DeleteTo(delete)]).collect() }
}

/// What tables answer.
#[derive(Debug, PartialEq)]
struct Content {
    state: (Option<EntryId>, u128),
    heads: Vec<Option<Head>>,
    events: PositionsPage,
    tagged: PositionsPage,
}

/// Opens tables, applies what they lack up to a log index, and flushes that; gives what they hold then.
fn advance(engine: impl Engine + 'static, to_index: u64) -> Content {
    one_thread().block_on(async {
        let tables = ShardStore::open(Arc::new(engine), ShardId(0), Arc::new(InlineBlocking), None, StoreSettings::default());
        let tables = tables.await.expect("they open");
        for index in tables.applied().map_or(1, |applied| applied.index + 1)..=to_index {
            tables.apply(EntryId { term: 1, leader: 1, index }, Some(&batch(index)), None).await.expect("it is applied");
        }
        tables.flush().await.expect("it is flushed");
        let mut heads = Vec::new();
        for journal in 0..JOURNALS {
            heads.push(tables.head(&name(journal)).await.expect("it is read"));
        }
        let events = tables.read_positions(PositionsRead::ALL).await.expect("they are read");
        let tagged = tables.read_tag(TAG, PositionsRead::ALL).await.expect("they are read");
        Content { state: tables.state_hash(), heads, events, tagged }
    })
}

fn fjall(dir: &Path) -> FjallEngine {
    FjallEngine::open(&dir.join("tables"), FjallSettings::default()).expect("it opens")
}

/// Lets another process flush the second entry; it is killed if it comes to so many of these calls.
fn flush_elsewhere(dir: &Path, call: &str, count: usize) -> ExitStatus {
    let test = std::thread::current().name().expect("that of its test").to_owned();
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
fn a_flush_that_is_killed_at_any_call_leaves_the_state_before_or_after_it_and_the_tables_go_on() {
    if let Some(dir) = std::env::var_os(FLUSH_IN) {
        return drop(advance(fjall(dir.as_ref()), 2));
    }
    let _turn = take_turns();
    if !traces_or_skips() {
        return;
    }
    let [before, after, later] = [1, 2, 3].map(|index| advance(MemoryEngine::open(MemoryDisk::new()), index));
    assert_eq!((after.events.events.len(), after.tagged.events.len()), (7, 7), "all are stored, and one is removed");
    let mut cuts_too_late = 0;
    for call in CALLS {
        for count in 1.. {
            // In memory where that is offered: a kill loses nothing that was not synced, and the syncs of a disk take eight times as long as all else.
            let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory");
            advance(fjall(dir.path()), 1);
            let ended = flush_elsewhere(dir.path(), call, count);
            let found = advance(fjall(dir.path()), 0);
            if ended.success() {
                assert!(count > 1 && found == after, "{call} is called, and a flush that is not cut is whole");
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
    assert!(cuts_too_late > 0, "the last calls of a flush come when it counts");
}
