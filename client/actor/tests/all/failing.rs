//! Rejected writes, failed writes, unknown outcomes and actor failures.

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

use crate::common::intercept::{InterceptingStore, unavailable, unknown};
use crate::common::{ASK_TIMEOUT, Notes, Scripted, Tell, Text, inspect, make, persist, run, scripted, state, system};

const RETRY: WriteRetry = WriteRetry {
    backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 },
    time: Duration::from_secs(60),
};

struct Fixture {
    notes: Notes,
    store: InterceptingStore,
    cluster: MemoryCairn,
}

impl Fixture {
    fn new() -> Self {
        let cluster = MemoryCairn::new();
        Self { notes: Notes::default(), store: InterceptingStore::new(cluster.client()), cluster }
    }

    /// A kind that is never restarted.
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
async fn rejected_event_leaves_no_gap_and_the_actor_continues() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    persist(&actor, "a").await.unwrap();
    assert_eq!(persist(&actor, "!").await, Err(AskError::NoAnswer));
    persist(&actor, "b").await.unwrap();
    assert_eq!(inspect(&actor, Context::last_sequence_number).await.unwrap(), SequenceNumber(2));
    assert_eq!(fixture.notes.all()[1..], ["rejected !"]);
    assert_eq!(fixture.store.writes().concat().concat(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn atomic_write_with_one_bad_event_is_rejected_entirely_and_in_order() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    let (first, last) = (fixture.notes.clone(), fixture.notes.clone());
    make(&actor, |_, _| {
        Effect::persist_async("a".to_owned())
            .then_run(move |_| first.add("first"))
            .and(Effect::persist_all_async(["b".to_owned(), "!".to_owned()]).then_run(|_| panic!("it was rejected")))
            .and(Effect::persist_async("c".to_owned()).then_run(move |_| last.add("last")))
    })
    .await;
    assert_eq!(state(&actor).await.unwrap(), ["a", "c"]);
    assert_eq!(fixture.notes.all()[1..], ["first", "rejected b !", "last"]);
}

#[tokio::test(start_paused = true)]
async fn oversized_event_is_rejected_before_it_gets_a_sequence_number() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(persist(&actor, &"x".repeat(4 * 1024 * 1024)).await, Err(AskError::NoAnswer));
    persist(&actor, "a").await.unwrap();
    persist(&actor, &"x".repeat(4 * 1024 * 1024 - 200)).await.unwrap();
    assert_eq!(fixture.store.writes().concat().concat(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn event_that_its_store_does_not_admit_is_rejected_however_the_store_is_wrapped() {
    let fixture = Fixture::new();
    fixture.store.reject("foreign");
    let wrapped = GuardedStore::new(FaultyStore::new(Arc::new(fixture.store.clone())), 1);
    let actor = system(wrapped, 1).spawn(&fixture.kind(), "actor").unwrap();
    persist(&actor, "a").await.unwrap();
    make(&actor, |_, _| Effect::persist_all(["b".to_owned(), "foreign".to_owned()])).await;
    persist(&actor, "c").await.unwrap();
    assert_eq!(fixture.notes.all()[1..], ["rejected b foreign"]);
    assert_eq!(fixture.store.writes().concat().concat(), [1, 2]);
    assert_eq!(fixture.stored().await, ["a", "c"]);
}

#[tokio::test(start_paused = true)]
async fn actor_continues_after_an_injected_rejection() {
    let fixture = Fixture::new();
    fixture.store.reject_next("on purpose");
    let actor = system(fixture.store.clone(), 1).spawn(&fixture.kind(), "actor").unwrap();
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    persist(&actor, "b").await.unwrap();
    assert_eq!(fixture.notes.all()[1..], ["rejected a"]);
    assert_eq!(fixture.store.writes().concat().concat(), [1]);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_snapshot_save_does_not_block_a_stop_forever() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Save, Fault::Silence);
    let actor = system(fixture.store.clone(), 1).spawn(&fixture.kind(), "actor").unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(3600), actor.stopped()).await;
    assert_eq!(stopped, Ok(StopReason::Done));
    assert!(fixture.notes.all()[1].starts_with("SnapshotNotSaved"), "{:?}", fixture.notes.all());
}

#[tokio::test(start_paused = true)]
async fn stop_waits_no_longer_for_many_unresponsive_saves_than_for_one() {
    let fixture = Fixture::new();
    fixture.store.on(Call::Save, |_| Fault::Silence);
    let actor = system(fixture.store.clone(), 1).spawn(&fixture.kind(), "actor").unwrap();
    let save = Effect::save_snapshot;
    make(&actor, move |_, _| save().and(save()).and(save())).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(900), actor.stopped()).await;
    assert_eq!(stopped, Ok(StopReason::Done));
    assert_eq!(not_saved(&fixture), 3, "every failed save is signaled");
}

#[tokio::test(start_paused = true)]
async fn excess_store_requests_are_refused_immediately() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Save, Fault::Silence);
    let actor = system(fixture.store.clone(), 1).spawn(&fixture.kind(), "actor").unwrap();
    let started_at = Instant::now();
    make(&actor, |_, _| (0..300).fold(Effect::none(), |effect, _| effect.and(Effect::save_snapshot()))).await;
    assert_eq!(state(&actor).await.unwrap(), [""; 0]);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(not_saved(&fixture), 300 - 256);
    assert!(started_at.elapsed() < Duration::from_secs(1), "the first save is still pending");
}

/// Requests more snapshots than can be queued and retries each refused one, up to a limit. Replies with the number of refusals.
struct RetryingSaver(u32);

const REFUSALS_MAX: u32 = 10_000;

impl Behavior for RetryingSaver {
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
async fn commands_and_signals_alternate_even_if_every_refused_save_is_retried() {
    // Without a snapshot codec, every save fails immediately.
    let without_format = ActorKind::new(|_| RetryingSaver(0), Text);
    for kind in [without_format.clone().snapshots(Text), without_format] {
        let hanging = FaultyStore::new(MemoryCairn::new().client());
        hanging.next(Call::Save, Fault::Silence);
        let actor = system(hanging, 1).spawn(&kind, "actor").unwrap();
        let ask = || actor.ask(ASK_TIMEOUT, |reply_to| reply_to);
        let (first, second) = tokio::join!(ask(), ask());
        let (first, second) = (first.unwrap(), second.unwrap());
        assert!(first < second, "queued commands starve the signals");
        assert!(second < REFUSALS_MAX, "the signals starve the command");
    }
}

/// The number of failed saves that were signaled to the actor.
fn not_saved(fixture: &Fixture) -> usize {
    fixture.notes.all().iter().filter(|note| note.starts_with("SnapshotNotSaved")).count()
}

#[tokio::test(start_paused = true)]
async fn write_with_an_unknown_outcome_is_retried_until_it_is_resolved() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.fail_writes([Fault::FailAfter(unknown()), Fault::Fail(unavailable()), Fault::Fail(unknown())]);
    let started = Instant::now();
    persist(&actor, "a").await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4);
    let writes = fixture.store.raw_writes();
    assert_eq!(writes.len(), 4);
    assert!(writes.iter().all(|write| *write == writes[0]));
    persist(&actor, "b").await.unwrap();
    assert_eq!(fixture.stored().await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn maximum_durations_never_expire() {
    let fixture = Fixture::new();
    let unlimited = WriteRetry { time: Duration::MAX, ..RETRY };
    let kind = scripted(&fixture.notes).write_retry(unlimited).passivate_after(Duration::MAX);
    let actor = system(fixture.store.clone(), 1).entities(kind).get("actor").unwrap();
    persist(&actor, "a").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.store.fail_writes([Fault::Fail(unavailable())]);
    persist(&actor, "b").await.unwrap();
    assert_eq!(fixture.notes.all(), ["recovered  at 0"], "it is the same incarnation");
}

#[tokio::test(start_paused = true)]
async fn write_fails_if_its_backoff_is_infinite() {
    let fixture = Fixture::new();
    let backoff = Backoff { first: Duration::MAX, longest: Duration::MAX, jitter: 0.2 };
    let actor = fixture.spawn(&fixture.kind().write_retry(WriteRetry { backoff, time: Duration::MAX }));
    fixture.store.fail_writes([Fault::Fail(unavailable())]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["NotStored a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn retry_time_expires_on_a_paused_clock_even_without_backoff() {
    let fixture = Fixture::new();
    let retry = WriteRetry { backoff: Supervision::STOP.backoff, time: Duration::from_secs(1) };
    let (actor, attempts) = (fixture.spawn(&fixture.kind().write_retry(retry)), AtomicU32::new(0));
    // Succeed eventually, so that the test cannot hang if the clock does not advance.
    let is_unavailable = move || attempts.fetch_add(1, Ordering::Relaxed) < 10_000;
    fixture.store.on(Call::Write, move |_| if is_unavailable() { Fault::Fail(unavailable()) } else { Fault::None });
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
}

#[tokio::test(start_paused = true)]
async fn outcome_is_unknown_only_after_the_retry_time_and_the_actor_stops() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.on(Call::Write, |_| Fault::FailAfter(unknown()));
    let started = Instant::now();
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    assert!(started.elapsed() > RETRY.time - RETRY.backoff.longest && started.elapsed() <= RETRY.time);
    assert_eq!(actor.stopped().await, failed("outcome unknown: lost"));
    assert_eq!(fixture.notes.all()[1..], ["Unknown a at 1..=1"]);
    assert_eq!(fixture.stored().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_store_gives_an_unknown_outcome() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.on(Call::Write, |_| Fault::Silence);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["Unknown a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn write_that_never_executed_is_reported_as_not_stored() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.on(Call::Write, |_| Fault::Fail(unavailable()));
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["NotStored a at 1..=1"]);
    assert_eq!(fixture.stored().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn later_refusal_does_not_resolve_an_unknown_outcome() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    let invalid = Error::Invalid { message: "no".to_owned() };
    fixture.store.fail_writes([Fault::FailAfter(unknown()), Fault::Fail(invalid)]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["Unknown a at 1..=1"]);
}

#[tokio::test(start_paused = true)]
async fn forgotten_outcome_is_reported_as_unknown_immediately() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.fail_writes([Fault::Fail(Error::Forgotten)]);
    assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["Unknown a at 1..=1"]);
    assert_eq!(fixture.store.writes().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_handler_runs_after_a_failed_write() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.on(Call::Write, |_| Fault::Fail(Error::Forgotten));
    fixture.store.hold();
    make(&actor, |_, _| Effect::persist_async("a".to_owned())).await;
    make(&actor, |_, _| Effect::persist_async("b".to_owned()).then_run(|_| panic!("it is not stored"))).await;
    make(&actor, |_, _| Effect::defer_async(|_, _| panic!("an earlier write failed"))).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.store.release(9);
    assert_eq!(actor.stopped().await, failed(&Error::Forgotten.to_string()));
    assert_eq!(fixture.notes.all()[1..], ["Unknown a at 1..=1", "NotStored b at 2..=2"]);
}

#[tokio::test(start_paused = true)]
async fn persist_failure_reports_events_sequence_numbers_and_outcome_of_each_atomic_write() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    fixture.store.on(Call::Write, |_| Fault::Fail(Error::Forgotten));
    fixture.store.hold();
    make(&actor, |_, _| {
        let first = Effect::persist_all_async(["a".to_owned(), "b+c".to_owned()]).and(Effect::persist_all_async([]));
        first.and(Effect::persist_async("d".to_owned()))
    })
    .await;
    make(&actor, |_, _| Effect::persist_async("e".to_owned())).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.store.release(9);
    actor.stopped().await;
    assert_eq!(fixture.notes.all()[1..], ["Unknown a b+c at 1..=3", "Unknown d at 4..=4", "NotStored e at 5..=5"]);
}

#[tokio::test(start_paused = true)]
async fn older_incarnation_is_superseded_and_events_do_not_interleave() {
    let fixture = Fixture::new();
    let old = fixture.spawn(&scripted(&fixture.notes));
    persist(&old, "a").await.unwrap();
    let newer = system(fixture.cluster.client(), 2).spawn(&fixture.kind(), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    assert_eq!(persist(&old, "c").await, Err(AskError::NoAnswer));
    assert_eq!(old.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.notes.all()[2..], ["Superseded c at 2..=2"]);
    persist(&newer, "d").await.unwrap();
    assert_eq!(fixture.stored().await, ["a", "b", "d"]);
}

#[tokio::test(start_paused = true)]
async fn older_incarnation_is_signaled_and_stops_when_a_save_or_deletion_is_fenced() {
    type Ask = fn() -> Effect<Scripted>;
    let asked: [(&str, Ask); 4] = [
        ("SnapshotNotSaved", Effect::save_snapshot),
        ("EventsNotDeleted", || Effect::delete_events(SequenceNumber(1), Deletion::Permanent)),
        ("SnapshotNotDeleted", || Effect::delete_snapshot(SequenceNumber(1))),
        ("SnapshotsNotDeleted", || Effect::delete_snapshots(Criteria::LATEST)),
    ];
    for (signal_name, effect) in asked {
        let fixture = Fixture::new();
        let old = fixture.spawn(&scripted(&fixture.notes));
        persist(&old, "a").await.unwrap();
        make(&old, |_, _| Effect::save_snapshot()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let newer = system(fixture.cluster.client(), 2).spawn(&fixture.kind(), "actor").unwrap();
        persist(&newer, "b").await.unwrap();
        make(&old, move |_, _| effect()).await;
        let stopped = tokio::time::timeout(Duration::from_secs(600), old.stopped()).await;
        assert_eq!(stopped, Ok(StopReason::Superseded), "{:?}", fixture.notes.all());
        let noted = &fixture.notes.all()[3..];
        assert!(matches!(noted, [note] if note.starts_with(signal_name) && note.contains("Fenced")), "{noted:?}");
        persist(&newer, "c").await.unwrap();
        assert_eq!(fixture.stored().await, ["a", "b", "c"]);
    }
}

/// Panics in every failure hook.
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
async fn superseded_actor_that_panics_in_its_hook_does_not_take_the_journal_back() {
    for command in ["c", "delete"] {
        let fixture = Fixture::new();
        let old = system(fixture.store.clone(), 1).spawn(&ActorKind::new(|_| Fragile, Text), "actor").unwrap();
        old.tell("a").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let newer = system(fixture.cluster.client(), 2).spawn(&fixture.kind(), "actor").unwrap();
        persist(&newer, "b").await.unwrap();
        old.tell(command).await.unwrap();
        let stopped = tokio::time::timeout(Duration::from_secs(600), old.stopped()).await;
        assert_eq!(stopped, Ok(StopReason::Superseded), "{command}");
        assert_eq!(fixture.store.recoveries().order.len(), 1, "no second recovery was attempted");
        persist(&newer, "d").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn superseded_recovery_that_panics_in_its_hook_is_not_retried() {
    let fixture = Fixture::new();
    let lost = Error::EpochMoved { epoch: WriterEpoch(3), writer: WriterId::new("newer").unwrap() };
    fixture.store.on(Call::Recover, move |_| Fault::FailAfter(lost.clone()));
    let actor = system(fixture.store.clone(), 1).spawn(&ActorKind::new(|_| Fragile, Text), "actor").unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn actor_whose_save_is_fenced_still_gets_the_outcomes_of_its_writes() {
    let fixture = Fixture::new();
    let old = fixture.spawn(&scripted(&fixture.notes).write_retry(RETRY));
    state(&old).await.unwrap();
    // The first write is stored, which the actor learns one second later. The second write waits for it.
    fixture.store.fail_writes([Fault::FailAfter(unknown())]);
    let (reply_to, answer) = ReplyTo::new();
    make(&old, |_, _| Effect::persist_async("a".to_owned()).then_reply(reply_to, |_| ())).await;
    make(&old, |_, _| Effect::persist_async("b".to_owned()).then_run(|_| panic!("it is not stored"))).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let newer = system(fixture.cluster.client(), 2).spawn(&fixture.kind(), "actor").unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a"]);
    make(&old, |_, _| Effect::save_snapshot()).await;
    assert_eq!(old.stopped().await, StopReason::Superseded);
    assert_eq!(answer.await, Ok(()));
    let noted = fixture.notes.all();
    assert!(noted[2].starts_with("SnapshotNotSaved") && noted[2].contains("Fenced"), "{noted:?}");
    assert_eq!(noted[3..], ["Superseded b at 2..=2"]);
    assert_eq!(fixture.stored().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn actor_stops_as_superseded_if_another_writer_took_its_sequence_number() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    persist(&actor, "a").await.unwrap();
    // Use the actor's own writer id. Any other writer would be fenced instead of causing a conflict.
    let atomic_writes = vec![vec![NewEvent::from("x").numbered(SequenceNumber(2))]];
    fixture
        .cluster
        .client()
        .write(&Write { after: None, atomic_writes, ..fixture.store.raw_writes().remove(0) })
        .await
        .unwrap()
        .all_stored()
        .unwrap();
    assert_eq!(persist(&actor, "b").await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.notes.all()[1..], ["Superseded b at 2..=2"]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_and_deletions_that_fail_do_not_stop_the_actor() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    persist(&actor, "?").await.unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    make(&actor, |_, _| Effect::delete_events(SequenceNumber(2), Deletion::Permanent)).await;
    persist(&actor, "a").await.unwrap();
    let noted = fixture.notes.all();
    assert!(noted.iter().any(|note| note.starts_with("SnapshotNotSaved")), "{noted:?}");
    assert!(noted.iter().any(|note| note.starts_with("EventsNotDeleted") && note.contains("Beyond")), "{noted:?}");
    assert_eq!(state(&actor).await.unwrap(), ["?", "a"]);
}
