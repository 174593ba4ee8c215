//! Measures the memory of an idle actor that has persisted an event, excluding its state.
//!
//! This test has its own binary because the counting allocator sees every allocation in the process.
#![expect(unsafe_code, reason = "implementing GlobalAlloc requires unsafe")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_actor::actor_ref::ReplyTo;
use cairn_actor::behavior::Behavior;
use cairn_actor::context::Context;
use cairn_actor::effect::Effect;
use cairn_actor::kind::ActorKind;
use cairn_actor::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};
use cairn_actor::system::ActorSystem;
use cairn_client::{
    Criteria, Deletion, NewSnapshot, PersistenceId, Position, SequenceNumber, Snapshot, Timestamp, Write, WriteOutcome,
    WriteReply, WriterEpoch,
};
use futures::StreamExt;
use std::ops::RangeInclusive;

const ACTORS: usize = 100_000;
/// Actors started before the measurement, to exclude one-time allocations.
const ACTORS_BEFORE: usize = 1_000;
/// An actor frees the resources of its last write once that write can no longer be in flight.
const IDLE_AFTER: Duration = Duration::from_secs(121);
/// The documented limit per actor, in bytes.
const BYTES_MAX: usize = 2_560;
/// The system allocator's per-block overhead and size granularity.
const BLOCK_HEADER: usize = 8;
const BLOCK_STEP: usize = 16;

struct Counting;

static BYTES: AtomicUsize = AtomicUsize::new(0);

fn block(layout: Layout) -> usize {
    (layout.size() + BLOCK_HEADER).next_multiple_of(BLOCK_STEP.max(layout.align()))
}

// SAFETY: every call is forwarded to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        BYTES.fetch_add(block(layout), Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        BYTES.fetch_sub(block(layout), Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// A store that keeps no events and therefore uses no memory.
struct Empty;

impl JournalStore for Empty {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        let claim = request.writer.map(|writer| Claim { writer, epoch: WriterEpoch(1) });
        let events = futures::stream::empty().boxed();
        Box::pin(async move { Ok(Recovered { claim, snapshot: None, events, highest: SequenceNumber(0) }) })
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        let stored = WriteOutcome::Stored { previous: SequenceNumber(0), position: Position(1), timestamp: Timestamp(1) };
        Box::pin(async move {
            // Respond asynchronously, as a cluster would.
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(WriteReply { outcomes: vec![stored; write.atomic_writes.len()], highest: SequenceNumber(1), check: None })
        })
    }

    fn replay(&self, _: &PersistenceId, _: RangeInclusive<u64>, _: u64) -> Events {
        unreachable!("the test does not read")
    }

    fn follow(&self, _: &PersistenceId, _: SequenceNumber) -> Events {
        unreachable!("the test does not read")
    }

    fn highest(&self, _: &PersistenceId) -> Answer<'_, SequenceNumber> {
        unreachable!("the test does not read")
    }

    fn delete_to(&self, _: &PersistenceId, _: SequenceNumber, _: Deletion, _: Option<&Claim>) -> Answer<'_, ()> {
        unreachable!("the test does not delete")
    }
}

impl SnapshotStore for Empty {
    fn load(&self, _: &PersistenceId, _: Criteria) -> Answer<'_, Option<Snapshot>> {
        unreachable!("the test does not load snapshots")
    }

    fn save(&self, _: &PersistenceId, _: NewSnapshot, _: Option<&Claim>) -> Answer<'_, i64> {
        unreachable!("the test does not save snapshots")
    }

    fn delete(&self, _: &PersistenceId, _: SequenceNumber, _: Option<i64>, _: Option<&Claim>) -> Answer<'_, ()> {
        unreachable!("the test does not delete")
    }

    fn delete_matching(&self, _: &PersistenceId, _: Criteria, _: Option<&Claim>) -> Answer<'_, ()> {
        unreachable!("the test does not delete")
    }
}

struct Idle;

struct Count {
    number: u64,
    reply_to: ReplyTo<()>,
}

impl Behavior for Idle {
    type State = ();
    type Command = Count;
    type Event = u64;

    fn empty_state(&self) {}

    fn apply((): &mut (), _: &u64) {}

    fn handle(&mut self, (): &(), command: Count, _: &mut Context<Self>) -> Effect<Self> {
        Effect::persist(command.number).then_reply(command.reply_to, |()| ())
    }
}

#[tokio::test(start_paused = true)]
async fn idle_actor_stays_within_its_memory_budget() {
    let system = ActorSystem::builder(Empty).seed(1).build();
    let entities = system.entities(ActorKind::cbor(|_| Idle).passivate_after(Duration::from_secs(3600)));
    let start = |number: usize| {
        let entities = entities.clone();
        async move {
            let entity = entities.get(format!("an-entity-with-a-usual-name-{number}")).unwrap();
            entity.ask(Duration::from_secs(60), |reply_to| Count { number: 7, reply_to }).await.unwrap();
        }
    };
    futures::stream::iter(0..ACTORS_BEFORE).for_each_concurrent(16, start).await;
    let before = BYTES.load(Ordering::Relaxed);
    futures::stream::iter(ACTORS_BEFORE..ACTORS_BEFORE + ACTORS).for_each_concurrent(16, start).await;
    tokio::time::sleep(IDLE_AFTER).await;
    let each = (BYTES.load(Ordering::Relaxed) - before) / ACTORS;
    println!("{each} bytes per actor");
    assert!(each < BYTES_MAX, "{each} bytes per actor");
}
