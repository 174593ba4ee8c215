//! What an actor does about a snapshot that cannot be used: one that becomes no state, one that is damaged, one whose store is away, one that
//! is gone; and what it logs of failures. Alone in its process, as it needs the one subscriber of logs that a process can have.

#[expect(dead_code, reason = "the other tests use the rest")]
mod common;

use std::cell::RefCell;
use std::io::Write;
use std::sync::Once;
use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, StopReason};
use cairn_actor::adapter::Format;
use cairn_actor::effect::Effect;
use cairn_actor::kind::{ActorKind, Supervision};
use cairn_actor::recovery::{Recovery, RecoveryFailure};
use cairn_actor::store::{JournalStore, SnapshotStore};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::view::{AutoUpdate, View, ViewContext, ViewKind};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, NewEvent, NewSnapshot, Payload, PersistenceId, SequenceNumber, WriterId};
use common::meddled::{Meddled, damaged, unavailable};
use common::{Notes, Scripted, Tell, make, persist, scripted, state, system};
use tokio::time::Instant;

thread_local! {
    /// What was logged on this thread.
    static LOGGED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// What is logged on this thread from the level of warnings on. One subscriber serves all threads: with one of its own for each, a place
/// that logs is taken for one that nobody listens to if a thread without any comes there first.
struct Warnings;

struct Sink;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOGGED.with_borrow_mut(|logged| logged.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Warnings {
    fn capture() -> Self {
        static SUBSCRIBER: Once = Once::new();
        SUBSCRIBER.call_once(|| {
            tracing_subscriber::fmt()
                .with_max_level(tracing::Level::WARN)
                .with_ansi(false)
                .without_time()
                .with_writer(|| Sink)
                .init();
        });
        LOGGED.take();
        Self
    }

    fn lines(&self) -> Vec<String> {
        let logged = LOGGED.with_borrow(Clone::clone);
        String::from_utf8(logged).unwrap().lines().map(str::to_owned).collect()
    }
}

/// A journal of four events, and an actor's store of it that goes wrong on request.
struct World {
    notes: Notes,
    cairn: Cairn,
    store: FaultyStore<Cairn>,
}

impl World {
    async fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let mut writer = cairn.journal("actor").unwrap().claim().await.unwrap();
        for event in ["a", "b", "c", "d"] {
            writer.append(NewEvent::from(event)).await.unwrap();
        }
        Self { notes: Notes::default(), store: FaultyStore::new(cairn.clone()), cairn }
    }

    /// A snapshot of these events as one, which is read if its manifest is `text`.
    async fn save(&self, number: u64, manifest: &str) {
        let payload = Payload { serializer_id: 7, manifest: manifest.to_owned(), bytes: format!("to-{number}").into() };
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
        self.store.save(&id(), snapshot, None).await.unwrap();
    }

    async fn delete_to(&self, number: u64) {
        self.store.delete_to(&id(), SequenceNumber(number), Deletion::Permanent, None).await.unwrap();
    }

    fn kind(&self) -> ActorKind<Scripted> {
        scripted(&self.notes)
    }

    fn spawn(&self, kind: &ActorKind<Scripted>) -> ActorRef<Tell> {
        system(self.store.clone(), 1).spawn(kind, "actor").unwrap()
    }
}

fn id() -> PersistenceId {
    PersistenceId::new("actor").unwrap()
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_does_not_read_is_warned_of_once_and_all_events_are_replayed() {
    let warnings = Warnings::capture();
    let world = World::new().await;
    world.save(2, "another").await;
    assert_eq!(state(&world.spawn(&world.kind())).await.unwrap(), ["a", "b", "c", "d"]);
    let lines = warnings.lines();
    assert!(
        matches!(&lines[..], [line] if line.contains("WARN") && line.contains("a snapshot cannot be used: more events are replayed")
            && line.contains("persistence_id=\"actor\"") && line.contains("number=2") && line.contains("not a state")),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn kind_without_snapshots_does_not_come_back_where_events_were_deleted_behind_one() {
    let world = World::new().await;
    let notes = world.notes.clone();
    let kind = ActorKind::new(move |_| Scripted { notes: notes.clone() }, common::Text).supervision(Supervision::STOP);
    world.save(2, "text").await;
    assert_eq!(state(&world.spawn(&kind)).await.unwrap(), ["a", "b", "c", "d"]);
    world.delete_to(2).await;
    let actor = system(world.store.clone(), 2).spawn(&kind, "actor").unwrap();
    let failed = actor.recovered().await;
    assert!(matches!(&failed, Err(StopReason::Failed(why)) if why.starts_with("the snapshot at 2 cannot be used")), "{failed:?}");
    world.store.delete(&id(), SequenceNumber(2), None, None).await.unwrap();
    assert_eq!(state(&system(world.store.clone(), 3).spawn(&kind, "actor").unwrap()).await.unwrap(), ["c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_reads_is_not_warned_of() {
    let warnings = Warnings::capture();
    let world = World::new().await;
    world.save(2, "text").await;
    assert_eq!(state(&world.spawn(&world.kind())).await.unwrap(), ["to-2", "c", "d"]);
    assert_eq!(warnings.lines(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn events_that_are_deleted_are_warned_of_unless_a_snapshot_stands_for_them() {
    for (deleted, left) in [(2, vec!["c", "d"]), (4, vec![])] {
        let warnings = Warnings::capture();
        let world = World::new().await;
        world.delete_to(deleted).await;
        assert_eq!(state(&world.spawn(&world.kind())).await.unwrap(), left);
        let (lines, missing) = (warnings.lines(), format!("from=1 to={deleted}"));
        assert!(matches!(&lines[..], [line] if line.contains("the state lacks them") && line.contains(&missing)), "{lines:?}");
        let world = World::new().await;
        world.save(deleted, "text").await;
        world.delete_to(deleted).await;
        state(&world.spawn(&world.kind())).await.unwrap();
        assert_eq!(warnings.lines(), lines, "nothing is missing here");
    }
}

#[tokio::test(start_paused = true)]
async fn numbers_without_events_are_warned_of_also_between_events_but_only_of_some() {
    let warnings = Warnings::capture();
    let world = World::new().await;
    // As an import leaves them, if a deletion overtook the export.
    let event = |number| vec![NewEvent::from("late").numbered(SequenceNumber(number))];
    let atomic_writes = (0..20).map(|gap| event(501 + 2 * gap)).collect();
    let write = cairn_client::Write {
        persistence_id: id(),
        writer: WriterId::new("import").unwrap(),
        epoch: None,
        after: Some(SequenceNumber(4)),
        atomic_writes,
    };
    world.store.write(&write).await.unwrap().all_stored().unwrap();
    assert_eq!(state(&world.spawn(&world.kind())).await.unwrap().len(), 4 + 20);
    let lines = warnings.lines();
    assert!(lines[0].contains("from=5 to=500") && lines[1].contains("from=502 to=502"), "{lines:?}");
    assert_eq!(lines.len(), 8, "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_up_to_a_number_that_is_deleted_is_warned_of() {
    let warnings = Warnings::capture();
    let world = World::new().await;
    world.delete_to(3).await;
    let kind = world.kind().recovery(Recovery { to: SequenceNumber(2), ..Recovery::default() });
    assert!(state(&world.spawn(&kind)).await.unwrap().is_empty());
    let lines = warnings.lines();
    assert!(lines.len() == 1 && lines[0].contains("from=1 to=2"), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_is_damaged_is_warned_of_and_all_events_are_replayed() {
    let warnings = Warnings::capture();
    let world = World::new().await;
    world.save(2, "text").await;
    world.store.next(Call::Recover, Fault::Fail(damaged()));
    let actor = world.spawn(&world.kind().supervision(Supervision::STOP));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
    persist(&actor, "e").await.unwrap();
    assert_eq!(world.notes.all(), ["recovered a b c d at 4"]);
    let lines = warnings.lines();
    assert!(
        matches!(&lines[..], [line] if line.contains("a snapshot is damaged: more events are replayed")
            && line.contains("persistence_id=\"actor\"") && line.contains("a chunk is missing")),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn older_snapshot_that_is_damaged_gives_way_to_all_events() {
    let world = World::new().await;
    world.save(2, "text").await;
    world.save(3, "another").await;
    world.store.next(Call::Load, Fault::Fail(damaged()));
    let actor = world.spawn(&world.kind().supervision(Supervision::STOP));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn damaged_snapshot_whose_events_are_gone_fails_the_recovery_until_it_reads() {
    for deleted in [1, 4] {
        let world = World::new().await;
        world.save(4, "text").await;
        world.delete_to(deleted).await;
        world.store.next(Call::Recover, Fault::Fail(damaged()));
        let actor = world.spawn(&world.kind());
        assert_eq!(state(&actor).await.unwrap(), ["to-4"]);
        assert_eq!(world.notes.all(), [format!("recovery failed: {}", damaged()), "recovered to-4 at 4".to_owned()]);
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_snapshots_give_way_to_the_newest_one_that_reads_unless_events_after_that_are_gone() {
    let check = async |damaged_numbers: &[u64], deleted, expected: Option<&[&str]>| {
        let world = World::new().await;
        for number in (1..=damaged_numbers[0]).filter(|number| *number < 4 || damaged_numbers.contains(number)) {
            world.save(number, "text").await;
        }
        world.delete_to(deleted).await;
        let store = Meddled::new(world.cairn.clone());
        store.damage_snapshots(damaged_numbers);
        let actor = system(store, 1).spawn(&world.kind().supervision(Supervision::STOP), "actor").unwrap();
        match expected {
            Some(expected) => assert_eq!(state(&actor).await.unwrap(), expected),
            None => assert_eq!(actor.recovered().await, Err(StopReason::Failed(damaged().to_string()))),
        }
    };
    check(&[2], 1, Some(&["to-1", "b", "c", "d"])).await;
    check(&[3], 1, Some(&["to-2", "c", "d"])).await;
    check(&[4], 3, Some(&["to-3", "d"])).await;
    check(&[4, 3, 1], 1, Some(&["to-2", "c", "d"])).await;
    check(&[4, 3], 3, None).await;
    check(&[4], 4, None).await;
    check(&[2, 1], 1, None).await;
    check(&[9], 1, None).await;
}

#[tokio::test(start_paused = true)]
async fn journal_that_is_damaged_fails_the_recovery_with_and_without_a_snapshot() {
    let world = World::new().await;
    world.store.inject(|call, _| if call == Call::Recover { Fault::Fail(damaged()) } else { Fault::None });
    let actor = world.spawn(&world.kind().supervision(Supervision::STOP));
    assert_eq!(actor.stopped().await, StopReason::Failed(damaged().to_string()));
    assert_eq!(world.store.calls(Call::Recover), 2);
}

#[tokio::test(start_paused = true)]
async fn store_that_is_away_or_silent_is_worth_another_try_for_its_snapshot() {
    let silent = "nothing came for 7s".to_owned();
    for (fault, told) in [(Fault::Fail(unavailable()), unavailable().to_string()), (Fault::Silence, silent)] {
        let world = World::new().await;
        world.save(2, "text").await;
        world.save(3, "another").await;
        world.store.next(Call::Load, fault);
        let actor = world.spawn(&world.kind().recovery_idle(Duration::from_secs(7)));
        assert_eq!(state(&actor).await.unwrap(), ["to-2", "c", "d"]);
        assert_eq!(world.notes.all(), [format!("recovery failed: {told}"), "recovered to-2 c d at 4".to_owned()]);
    }
}

#[tokio::test(start_paused = true)]
async fn claim_and_search_for_a_snapshot_have_one_time_limit_together() {
    let world = World::new().await;
    world.save(1, "text").await;
    for number in 2..=3 {
        world.save(number, "another").await;
    }
    world.store.inject(|call, _| match call {
        Call::Recover | Call::Load => Fault::Delay(Duration::from_secs(3)),
        _ => Fault::None,
    });
    let begun = Instant::now();
    let kind = world.kind().recovery_idle(Duration::from_secs(7)).supervision(Supervision::STOP);
    assert_eq!(world.spawn(&kind).stopped().await, StopReason::Failed("nothing came for 7s".to_owned()));
    assert_eq!(begun.elapsed().as_secs(), 7);
}

#[tokio::test(start_paused = true)]
async fn replay_in_the_place_of_a_snapshot_that_is_silent_fails_the_recovery() {
    let world = World::new().await;
    world.save(2, "another").await;
    world.store.next(Call::Replay, Fault::Silence);
    let actor = world.spawn(&world.kind().recovery_idle(Duration::from_secs(7)));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
    assert_eq!(world.notes.all(), ["recovery failed: nothing came for 7s", "recovered a b c d at 4"]);
}

#[tokio::test(start_paused = true)]
async fn an_actor_warns_when_an_outage_begins_and_when_it_costs_commands_and_of_each_failure_of_its_own() {
    let nonsense = || Error::Protocol { message: "nonsense".to_owned() };
    for (error, tries, expected) in [(unavailable as fn() -> Error, 16, 1), (unavailable, 20, 2), (nonsense, 5, 2 * 5)] {
        let (world, warnings) = (World::new().await, Warnings::capture());
        for _ in 0..tries {
            world.store.next(Call::Recover, Fault::Fail(error()));
            // As the hook does that these actors override.
            RecoveryFailure::Store(error()).log(&id());
        }
        let actor = system(world.store.clone(), 1).spawn(&scripted(&world.notes), "actor").unwrap();
        actor.recovered().await.unwrap();
        assert_eq!(warnings.lines().len(), expected, "{:?}", warnings.lines());
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_that_stands_behind_a_write_that_fails_is_logged() {
    let (world, warnings) = (World::new().await, Warnings::capture());
    let actor = world.spawn(&world.kind().supervision(Supervision::STOP));
    world.store.next(Call::Write, Fault::Fail(Error::Forgotten));
    make(&actor, |_, _| Effect::persist_async("e".to_owned()).and(Effect::persist_async("!".to_owned()))).await;
    actor.stopped().await;
    assert!(warnings.lines().iter().any(|line| line.contains("not for the journal")), "{:?}", warnings.lines());
}

/// A view whose hooks are as by default.
struct Idle;

impl View for Idle {
    type State = ();
    type Event = u64;
    type Message = ();

    fn empty_state(&self) {}

    fn apply(&mut self, (): &mut (), _: &u64, _: &mut ViewContext<()>) {}

    fn handle(&mut self, (): &mut (), (): (), _: &mut ViewContext<()>) {}
}

#[tokio::test(start_paused = true)]
async fn a_view_warns_once_of_each_outage_and_logs_each_other_failure() {
    let nonsense = || Error::Protocol { message: "nonsense".to_owned() };
    let every = AutoUpdate::every(Duration::from_secs(5));
    // One that does not update itself meets the first outage alone.
    let cases = [(every, unavailable as fn() -> Error, 2), (AutoUpdate::Off, unavailable, 1), (every, nonsense, 2 * 5)];
    for (auto_update, error, expected) in cases {
        let (world, warnings) = (World::new().await, Warnings::capture());
        let kind = ViewKind::new(|_| Idle, Format::cbor()).auto_update(auto_update);
        let _view = system(world.store.clone(), 1).spawn_view(&kind, "empty", "view").unwrap();
        for _ in 0..2 {
            (0..5).for_each(|_| world.store.next(Call::Replay, Fault::Fail(error())));
            tokio::time::sleep(Duration::from_secs(600)).await;
        }
        assert_eq!(warnings.lines().len(), expected, "{:?}", warnings.lines());
    }
}
