//! Writes that are rejected, fail, or whose outcome is unknown, and actors that fail (contract 3.6).

mod restarting;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, AskError, ReplyTo, StopReason};
use cairn_actor::backoff::Backoff;
use cairn_actor::behavior::{Behavior, PersistFailure};
use cairn_actor::circuit_breaker::GuardedStore;
use cairn_actor::context::Context;
use cairn_actor::effect::Effect;
use cairn_actor::kind::{ActorKind, Supervision, WriteRetry};
use cairn_actor::recovery::RecoveryFailure;
use cairn_actor::signal::Signal;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Criteria, Deletion, Error, NewEvent, PersistenceId, SequenceNumber, Write, WriterEpoch, WriterId};
use tokio::time::Instant;

use crate::common::meddled::{Fate, Meddled, unavailable, unknown};
use crate::common::{Notes, PATIENCE, Scripted, Tell, Text, known, make, persist, run, scripted, state, system};

const RETRY: WriteRetry = WriteRetry {
    backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 },
    time: Duration::from_secs(60),
};

struct World {
    notes: Notes,
    store: Meddled,
    cluster: MemoryCairn,
}

impl World {
    fn new() -> Self {
        let cluster = MemoryCairn::new();
        Self { notes: Notes::default(), store: Meddled::new(cluster.client()), cluster }
    }

    /// Actors that stay stopped.
    fn kind(&self) -> ActorKind<Scripted> {
        scripted(&self.notes).supervision(Supervision::STOP).write_retry(RETRY)
    }

    fn spawn(&self, kind: &ActorKind<Scripted>) -> ActorRef<Tell> {
        system(self.store.clone(), 1).spawn(kind, "actor").unwrap()
    }

    async fn stored(&self) -> Vec<String> {
        let reader = system(self.cluster.client(), 99).spawn(&scripted(&Notes::default()), "actor").unwrap();
        state(&reader).await.unwrap()
    }
}

fn failed(reason: &str) -> StopReason {
    StopReason::Failed(reason.to_owned())
}

#[tokio::test(start_paused = true)]
async fn rejected_event_leaves_no_gap_and_the_actor_goes_on() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    persist(&actor, "a").await.unwrap();
    assert_eq!(persist(&actor, "!").await, Err(AskError::NoAnswer));
    persist(&actor, "b").await.unwrap();
    assert_eq!(known(&actor, Context::last_sequence_number).await.unwrap(), SequenceNumber(2));
    assert_eq!(world.notes.all()[1..], ["rejected !"]);
    assert_eq!(world.store.writes().concat().concat(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn atomic_write_with_one_bad_event_is_rejected_whole_and_in_its_place() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    let (first, last) = (world.notes.clone(), world.notes.clone());
    make(&actor, |_, _| {
        Effect::persist_async("a".to_owned())
            .then_run(move |_| first.add("first"))
            .and(Effect::persist_all_async(["b".to_owned(), "!".to_owned()]).then_run(|_| panic!("it was rejected")))
            .and(Effect::persist_async("c".to_owned()).then_run(move |_| last.add("last")))
    })
    .await;
    assert_eq!(state(&actor).await.unwrap(), ["a", "c"]);
    assert_eq!(world.notes.all()[1..], ["first", "rejected b !", "last"]);
}

#[tokio::test(start_paused = true)]
async fn event_that_no_journal_takes_is_rejected_before_it_has_a_number() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    assert_eq!(persist(&actor, &"x".repeat(4 * 1024 * 1024)).await, Err(AskError::NoAnswer));
    persist(&actor, "a").await.unwrap();
    persist(&actor, &"x".repeat(4 * 1024 * 1024 - 200)).await.unwrap();
    assert_eq!(world.store.writes().concat().concat(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn event_that_its_store_does_not_admit_is_rejected_however_the_store_is_wrapped() {
    let world = World::new();
    world.store.refuse("foreign");
    let wrapped = GuardedStore::new(FaultyStore::new(Arc::new(world.store.clone())), 1);
    let actor = system(wrapped, 1).spawn(&world.kind(), "actor").unwrap();
    persist(&actor, "a").await.unwrap();
    make(&actor, |_, _| Effect::persist_all(["b".to_owned(), "foreign".to_owned()])).await;
    persist(&actor, "c").await.unwrap();
    assert_eq!(world.notes.all()[1..], ["rejected b foreign"]);
    assert_eq!(world.store.writes().concat().concat(), [1, 2]);
    assert_eq!(world.stored().await, ["a", "c"]);
}

#[tokio::test(start_paused = true)]
async fn event_that_is_rejected_on_request_lets_the_actor_go_on() {
    let world = World::new();
    let store = FaultyStore::new(world.store.clone());
    store.reject_next("on purpose");
    let actor = system(store, 1).spawn(&world.kind(), "actor").unwrap();
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    persist(&actor, "b").await.unwrap();
    assert_eq!(world.notes.all()[1..], ["rejected a"]);
    assert_eq!(world.store.writes().concat().concat(), [1]);
}

#[tokio::test(start_paused = true)]
async fn snapshot_whose_store_never_answers_does_not_hold_up_a_stop_for_ever() {
    let world = World::new();
    let silent = FaultyStore::new(world.store.clone());
    silent.next(Call::Save, Fault::Silence);
    let actor = system(silent, 1).spawn(&world.kind(), "actor").unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(3600), actor.stopped()).await;
    assert_eq!(stopped, Ok(StopReason::Done));
    assert!(world.notes.all()[1].starts_with("SnapshotNotSaved"), "{:?}", world.notes.all());
}

#[tokio::test(start_paused = true)]
async fn stop_waits_no_longer_for_many_saves_without_an_answer_than_for_one() {
    let world = World::new();
    let silent = FaultyStore::new(world.store.clone());
    silent.inject(|call, _| if call == Call::Save { Fault::Silence } else { Fault::None });
    let actor = system(silent, 1).spawn(&world.kind(), "actor").unwrap();
    let save = Effect::save_snapshot;
    make(&actor, move |_, _| save().and(save()).and(save())).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(900), actor.stopped()).await;
    assert_eq!(stopped, Ok(StopReason::Done));
    assert_eq!(not_saved(&world), 3, "each is told");
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_too_many_are_refused_at_once() {
    let world = World::new();
    let silent = FaultyStore::new(world.store.clone());
    silent.next(Call::Save, Fault::Silence);
    let actor = system(silent, 1).spawn(&world.kind(), "actor").unwrap();
    let begun = Instant::now();
    make(&actor, |_, _| (0..300).fold(Effect::none(), |effect, _| effect.and(Effect::save_snapshot()))).await;
    assert_eq!(state(&actor).await.unwrap(), [""; 0]);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(not_saved(&world), 300 - 256);
    assert!(begun.elapsed() < Duration::from_secs(1), "the first is still without an answer");
}

/// Asks for more snapshots than may wait, and again for each that is refused, up to a bound. Answers how many were refused.
struct Insisting(u32);

const REFUSALS_MAX: u32 = 10_000;

impl Behavior for Insisting {
    type State = Vec<String>;
    type Command = ReplyTo<u32>;
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(_: &mut Vec<String>, _: &String) {}

    fn recovery_completed(&mut self, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        (0..300).fold(Effect::none(), |effect, _| effect.and(Effect::save_snapshot()))
    }

    fn handle(&mut self, _: &Vec<String>, command: ReplyTo<u32>, _: &mut Context<Self>) -> Effect<Self> {
        Effect::reply(command, self.0)
    }

    fn on_signal(&mut self, _: Signal<Vec<String>>, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        self.0 += 1;
        if self.0 < REFUSALS_MAX { Effect::save_snapshot() } else { Effect::none() }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_and_refusals_take_turns_also_where_one_asks_again_for_whatever_is_refused() {
    // Without a format each save fails at once.
    let without_format = ActorKind::new(|_| Insisting(0), Text);
    for kind in [without_format.clone().snapshots(Text), without_format] {
        let silent = FaultyStore::new(MemoryCairn::new().client());
        silent.next(Call::Save, Fault::Silence);
        let actor = system(silent, 1).spawn(&kind, "actor").unwrap();
        let ask = || actor.ask(PATIENCE, |reply_to| reply_to);
        let (first, second) = tokio::join!(ask(), ask());
        let (first, second) = (first.unwrap(), second.unwrap());
        assert!(first < second, "no refusal is told while commands wait");
        assert!(second < REFUSALS_MAX, "it was heard last");
    }
}

/// Of how many saves the actor was told that they failed.
fn not_saved(world: &World) -> usize {
    world.notes.all().iter().filter(|note| note.starts_with("SnapshotNotSaved")).count()
}

#[tokio::test(start_paused = true)]
async fn write_with_an_unknown_outcome_is_handed_in_again_until_it_is_known() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.fail_writes([Fate::FailAfter(unknown()), Fate::Fail(unavailable()), Fate::Fail(unknown())]);
    let started = Instant::now();
    persist(&actor, "a").await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4);
    let writes = world.store.raw_writes();
    assert_eq!(writes.len(), 4);
    assert!(writes.iter().all(|write| *write == writes[0]));
    persist(&actor, "b").await.unwrap();
    assert_eq!(world.stored().await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn times_that_are_set_to_the_longest_never_end() {
    let world = World::new();
    let for_ever = WriteRetry { time: Duration::MAX, ..RETRY };
    let kind = scripted(&world.notes).write_retry(for_ever).passivate_after(Duration::MAX);
    let actor = system(world.store.clone(), 1).entities(kind).get("actor").unwrap();
    persist(&actor, "a").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.store.fail_writes([Fate::Fail(unavailable())]);
    persist(&actor, "b").await.unwrap();
    assert_eq!(world.notes.all(), ["recovered  at 0"], "it is the same incarnation");
}

#[tokio::test(start_paused = true)]
async fn write_whose_next_try_would_never_come_has_failed() {
    let world = World::new();
    let backoff = Backoff { first: Duration::MAX, longest: Duration::MAX, jitter: 0.2 };
    let actor = world.spawn(&world.kind().write_retry(WriteRetry { backoff, time: Duration::MAX }));
    world.store.fail_writes([Fate::Fail(unavailable())]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["NotStored a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn time_for_trying_ends_on_a_paused_clock_also_without_a_back_off() {
    let world = World::new();
    let retry = WriteRetry { backoff: Supervision::STOP.backoff, time: Duration::from_secs(1) };
    let (actor, tries) = (world.spawn(&world.kind().write_retry(retry)), AtomicU32::new(0));
    // It passes at last, so that a clock that stands still does not hang the test.
    let is_away = move || tries.fetch_add(1, Ordering::Relaxed) < 10_000;
    world.store.on_write(move |_| if is_away() { Fate::Fail(unavailable()) } else { Fate::Pass });
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
}

#[tokio::test(start_paused = true)]
async fn outcome_is_called_unknown_only_when_the_time_is_over_and_the_actor_stops() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.on_write(|_| Fate::FailAfter(unknown()));
    let started = Instant::now();
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    assert!(started.elapsed() > RETRY.time - RETRY.backoff.longest && started.elapsed() <= RETRY.time);
    assert_eq!(actor.stopped().await, failed("outcome unknown: lost"));
    assert_eq!(world.notes.all()[1..], ["Unknown a at 1..=1"]);
    assert_eq!(world.stored().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn store_that_never_answers_is_an_unknown_outcome() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.on_write(|_| Fate::Hang);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["Unknown a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn write_that_was_never_carried_out_is_called_not_stored() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.on_write(|_| Fate::Fail(unavailable()));
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["NotStored a at 1..=1"]);
    assert_eq!(world.stored().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn later_refusal_makes_an_unknown_outcome_no_more_certain() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    let invalid = Error::Invalid { message: "no".to_owned() };
    world.store.fail_writes([Fate::FailAfter(unknown()), Fate::Fail(invalid)]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["Unknown a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn forgotten_outcome_is_unknown_at_once() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.fail_writes([Fate::Fail(Error::Forgotten)]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["Unknown a at 1..=1"]);
    assert_eq!(world.store.writes().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_handler_runs_behind_a_write_that_failed() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.on_write(|_| Fate::Fail(Error::Forgotten));
    world.store.hold();
    make(&actor, |_, _| Effect::persist_async("a".to_owned())).await;
    make(&actor, |_, _| Effect::persist_async("b".to_owned()).then_run(|_| panic!("it is not stored"))).await;
    make(&actor, |_, _| Effect::defer_async(|_, _| panic!("what was before it failed"))).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.store.let_go(9);
    assert_eq!(actor.stopped().await, failed(&Error::Forgotten.to_string()));
    assert_eq!(world.notes.all()[1..], ["Unknown a at 1..=1", "NotStored b at 2..=2"]);
}

#[tokio::test(start_paused = true)]
async fn actor_is_told_of_each_atomic_write_that_failed_with_its_events_and_numbers_and_what_is_known_of_it() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    world.store.on_write(|_| Fate::Fail(Error::Forgotten));
    world.store.hold();
    make(&actor, |_, _| {
        let first = Effect::persist_all_async(["a".to_owned(), "b+c".to_owned()]).and(Effect::persist_all_async([]));
        first.and(Effect::persist_async("d".to_owned()))
    })
    .await;
    make(&actor, |_, _| Effect::persist_async("e".to_owned())).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.store.let_go(9);
    actor.stopped().await;
    assert_eq!(world.notes.all()[1..], ["Unknown a b+c at 1..=3", "Unknown d at 4..=4", "NotStored e at 5..=5"]);
}

#[tokio::test(start_paused = true)]
async fn loser_of_two_incarnations_is_told_and_stops_and_nothing_interleaves() {
    let world = World::new();
    let old = world.spawn(&scripted(&world.notes));
    persist(&old, "a").await.unwrap();
    let newer = system(world.cluster.client(), 2).spawn(&world.kind(), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    assert_eq!(persist(&old, "c").await, Err(AskError::NoAnswer));
    assert_eq!(old.stopped().await, StopReason::Superseded);
    assert_eq!(world.notes.all()[2..], ["Superseded c at 2..=2"]);
    persist(&newer, "d").await.unwrap();
    assert_eq!(world.stored().await, ["a", "b", "d"]);
}

#[tokio::test(start_paused = true)]
async fn loser_whose_save_or_deletion_is_fenced_is_told_and_stops() {
    type Ask = fn() -> Effect<Scripted>;
    let asked: [(&str, Ask); 4] = [
        ("SnapshotNotSaved", Effect::save_snapshot),
        ("EventsNotDeleted", || Effect::delete_events(SequenceNumber(1), Deletion::Permanent)),
        ("SnapshotNotDeleted", || Effect::delete_snapshot(SequenceNumber(1))),
        ("SnapshotsNotDeleted", || Effect::delete_snapshots(Criteria::LATEST)),
    ];
    for (told, effect) in asked {
        let world = World::new();
        let old = world.spawn(&scripted(&world.notes));
        persist(&old, "a").await.unwrap();
        make(&old, |_, _| Effect::save_snapshot()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let newer = system(world.cluster.client(), 2).spawn(&world.kind(), "actor").unwrap();
        persist(&newer, "b").await.unwrap();
        make(&old, move |_, _| effect()).await;
        let stopped = tokio::time::timeout(Duration::from_secs(600), old.stopped()).await;
        assert_eq!(stopped, Ok(StopReason::Superseded), "{:?}", world.notes.all());
        let noted = &world.notes.all()[3..];
        assert!(matches!(noted, [note] if note.starts_with(told) && note.contains("Fenced")), "{noted:?}");
        persist(&newer, "c").await.unwrap();
        assert_eq!(world.stored().await, ["a", "b", "c"]);
    }
}

/// Panics whenever it is told that something went wrong.
struct Fragile;

impl Behavior for Fragile {
    type State = ();
    type Command = &'static str;
    type Event = String;

    fn empty_state(&self) {}

    fn apply((): &mut (), _: &String) {}

    fn handle(&mut self, (): &(), command: &'static str, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            "delete" => Effect::delete_events(SequenceNumber(1), Deletion::Permanent),
            event => Effect::persist(event.to_owned()),
        }
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        panic!("{failure}");
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, String>, _: &mut Context<Self>) {
        panic!("{failure:?}");
    }

    fn on_signal(&mut self, signal: Signal<()>, (): &(), _: &mut Context<Self>) -> Effect<Self> {
        panic!("{signal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn loser_that_panics_when_it_is_told_does_not_take_the_journal_back() {
    for command in ["c", "delete"] {
        let world = World::new();
        let old = system(world.store.clone(), 1).spawn(&ActorKind::new(|_| Fragile, Text), "actor").unwrap();
        old.tell("a").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let newer = system(world.cluster.client(), 2).spawn(&world.kind(), "actor").unwrap();
        persist(&newer, "b").await.unwrap();
        old.tell(command).await.unwrap();
        let stopped = tokio::time::timeout(Duration::from_secs(600), old.stopped()).await;
        assert_eq!(stopped, Ok(StopReason::Superseded), "{command}");
        assert_eq!(world.store.recovering().order.len(), 1, "it has not tried");
        persist(&newer, "d").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_that_has_lost_to_another_and_panics_when_it_is_told_is_not_tried_again() {
    let world = World::new();
    let lost = Error::EpochMoved { epoch: WriterEpoch(3), writer: WriterId::new("newer").unwrap() };
    world.store.on_recover(move |_| Fate::FailAfter(lost.clone()));
    let actor = system(world.store.clone(), 1).spawn(&ActorKind::new(|_| Fragile, Text), "actor").unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn loser_whose_save_is_fenced_still_hears_what_became_of_its_writes() {
    let world = World::new();
    let old = world.spawn(&scripted(&world.notes).write_retry(RETRY));
    state(&old).await.unwrap();
    // The first is stored, and known to be only a second later; the other one waits for it.
    world.store.fail_writes([Fate::FailAfter(unknown())]);
    let (reply_to, answer) = ReplyTo::new();
    make(&old, |_, _| Effect::persist_async("a".to_owned()).then_reply(reply_to, |_| ())).await;
    make(&old, |_, _| Effect::persist_async("b".to_owned()).then_run(|_| panic!("it is not stored"))).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let newer = system(world.cluster.client(), 2).spawn(&world.kind(), "actor").unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a"]);
    make(&old, |_, _| Effect::save_snapshot()).await;
    assert_eq!(old.stopped().await, StopReason::Superseded);
    assert_eq!(answer.await, Ok(()));
    let noted = world.notes.all();
    assert!(noted[2].starts_with("SnapshotNotSaved") && noted[2].contains("Fenced"), "{noted:?}");
    assert_eq!(noted[3..], ["Superseded b at 2..=2"]);
    assert_eq!(world.stored().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn actor_whose_number_another_writer_took_is_told_and_stops() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    persist(&actor, "a").await.unwrap();
    // In its own name: under any other one it would be fenced, and meet no conflict.
    let atomic_writes = vec![vec![NewEvent::from("x").numbered(SequenceNumber(2))]];
    world
        .cluster
        .client()
        .write(&Write { after: None, atomic_writes, ..world.store.raw_writes().remove(0) })
        .await
        .unwrap()
        .all_stored()
        .unwrap();
    assert_eq!(persist(&actor, "b").await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(world.notes.all()[1..], ["Superseded b at 2..=2"]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_and_deletions_that_fail_do_not_stop_the_actor() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    persist(&actor, "?").await.unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    make(&actor, |_, _| Effect::delete_events(SequenceNumber(2), Deletion::Permanent)).await;
    persist(&actor, "a").await.unwrap();
    let noted = world.notes.all();
    assert!(noted.iter().any(|note| note.starts_with("SnapshotNotSaved")), "{noted:?}");
    assert!(noted.iter().any(|note| note.starts_with("EventsNotDeleted") && note.contains("Beyond")), "{noted:?}");
    assert_eq!(state(&actor).await.unwrap(), ["?", "a"]);
}
