//! Recovery, snapshots and retention.

mod manual_snapshots;
mod overlapping;

use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, StopReason};
use cairn_actor::behavior::Behavior;
use cairn_actor::context::Context;
use cairn_actor::effect::Effect;
use cairn_actor::format::Refusal;
use cairn_actor::kind::{ActorKind, Supervision};
use cairn_actor::recovery::{Recovery, RecoveryFailure};
use cairn_actor::retention::Retention;
use cairn_actor::store::{JournalStore, SnapshotStore};
use cairn_actor::system::ActorSystem;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_client::memory::MemoryCairn;
use cairn_client::{
    Criteria, Deletion, Error, NewEvent, NewSnapshot, Payload, PersistenceId, SequenceNumber, WriterEpoch, WriterId,
};
use futures::{StreamExt, stream};
use tokio::time::Instant;

use crate::common::intercept::{InterceptingStore, unavailable};
use crate::common::{ASK_TIMEOUT, Notes, Scripted, Starting, Tell, Text, inspect, make, persist, scripted, state, system};

struct Fixture {
    notes: Notes,
    store: InterceptingStore,
    seed: std::cell::Cell<u64>,
}

impl Fixture {
    /// A journal with these events.
    async fn with(events: &[&'static str]) -> Self {
        let cluster = MemoryCairn::new();
        let client = cluster.client();
        let mut writer = client.journal("actor").unwrap().claim().await.unwrap();
        for event in events {
            writer.append(NewEvent::from(*event)).await.unwrap();
        }
        Self { notes: Notes::default(), store: InterceptingStore::new(client), seed: std::cell::Cell::new(1) }
    }

    async fn snapshot(&self, number: u64, state: &'static str, manifest: &str) {
        let payload = Payload { serializer_id: 7, manifest: manifest.to_owned(), bytes: state.into() };
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
        self.store.save(&id(), snapshot, None).await.unwrap();
    }

    async fn delete_to(&self, number: u64) {
        self.store.delete_to(&id(), SequenceNumber(number), Deletion::Permanent, None).await.unwrap();
    }

    fn kind(&self) -> ActorKind<Scripted> {
        scripted(&self.notes).supervision(Supervision::STOP)
    }

    fn spawn(&self, kind: &ActorKind<Scripted>) -> ActorRef<Tell> {
        self.seed.set(self.seed.get() + 1);
        system(self.store.clone(), self.seed.get()).spawn(kind, "actor").unwrap()
    }

    async fn failure(&self, kind: &ActorKind<Scripted>) -> String {
        let actor = self.spawn(kind);
        match tokio::time::timeout(Duration::from_secs(3600), actor.stopped()).await.expect("the actor stops") {
            StopReason::Failed(reason) => {
                assert_eq!(self.notes.all(), [format!("recovery failed: {reason}")]);
                reason
            }
            reason => panic!("{reason:?}"),
        }
    }

    async fn snapshots(&self) -> Vec<u64> {
        let mut numbers = Vec::new();
        let mut criteria = Criteria::LATEST;
        while let Some(snapshot) = self.store.load(&id(), criteria).await.unwrap() {
            let number = snapshot.info.sequence_number.0;
            numbers.push(number);
            criteria.sequence_number_max = SequenceNumber(number - 1);
        }
        numbers
    }

    async fn events(&self) -> Vec<u64> {
        let events = self.store.replay(&id(), 1..=SequenceNumber::MAX.0, u64::MAX >> 1);
        events.map(|event| event.unwrap().event.sequence_number.0).collect().await
    }
}

fn id() -> PersistenceId {
    PersistenceId::new("actor").unwrap()
}

fn numbers(context: &Context<Scripted>) -> (u64, u64, bool) {
    (context.last_sequence_number().0, context.last_snapshot_number().0, context.is_recovering())
}

#[tokio::test(start_paused = true)]
async fn newest_snapshot_is_the_state_and_only_later_events_are_replayed() {
    let fixture = Fixture::with(&["garbage", "garbage", "c"]).await;
    fixture.snapshot(1, "old", "text").await;
    fixture.snapshot(2, "saved", "text").await;
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(state(&actor).await.unwrap(), ["saved", "c"]);
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (3, 2, false));
}

#[tokio::test(start_paused = true)]
async fn unusable_snapshot_falls_back_to_a_full_replay() {
    for (saved, manifest) in [("saved", "another"), ("odd", "text")] {
        let fixture = Fixture::with(&["a", "b", "c"]).await;
        fixture.snapshot(2, saved, manifest).await;
        let actor = fixture.spawn(&fixture.kind());
        assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c"]);
        assert_eq!(inspect(&actor, numbers).await.unwrap(), (3, 0, false));
    }
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_fails_recovery_if_its_events_are_deleted() {
    for deleted in [1, 3] {
        let fixture = Fixture::with(&["a", "b", "c"]).await;
        fixture.snapshot(2, "saved", "another").await;
        fixture.delete_to(deleted).await;
        assert!(fixture.failure(&fixture.kind()).await.starts_with("the snapshot at 2 cannot be used"));
    }
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_falls_back_to_an_older_one_and_later_events() {
    let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
    fixture.snapshot(1, "saved", "text").await;
    fixture.snapshot(2, "odd", "text").await;
    fixture.snapshot(3, "saved", "another").await;
    fixture.delete_to(1).await;
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(state(&actor).await.unwrap(), ["saved", "b", "c", "d"]);
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (4, 1, false));
}

#[tokio::test(start_paused = true)]
async fn three_snapshots_are_tried_and_then_all_events_are_replayed() {
    let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
    fixture.snapshot(1, "saved", "text").await;
    for number in 2..=4 {
        fixture.snapshot(number, "saved", "another").await;
    }
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (4, 0, false));
}

#[tokio::test(start_paused = true)]
async fn older_snapshots_are_tried_past_the_third_where_the_first_event_is_deleted() {
    let fixture = Fixture::with(&["a", "b", "c", "d", "e"]).await;
    fixture.snapshot(1, "saved", "text").await;
    for number in 2..=5 {
        fixture.snapshot(number, "saved", "another").await;
    }
    fixture.delete_to(1).await;
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(state(&actor).await.unwrap(), ["saved", "b", "c", "d", "e"]);
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (5, 1, false));
}

#[tokio::test(start_paused = true)]
async fn older_snapshot_cannot_replace_deleted_events() {
    for deleted in [2, 4] {
        let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
        fixture.snapshot(1, "saved", "text").await;
        fixture.snapshot(3, "saved", "another").await;
        fixture.delete_to(deleted).await;
        assert!(fixture.failure(&fixture.kind()).await.starts_with("the snapshot at 3 cannot be used"));
    }
}

#[tokio::test(start_paused = true)]
async fn bounded_recovery_gives_an_old_state_and_appends_after_the_highest_sequence_number() {
    let to = |to| Recovery { to: SequenceNumber(to), ..Recovery::default() };
    let cases = [
        (to(2), "saved b"),
        (to(0), ""),
        (Recovery { max: 1, ..Recovery::default() }, "saved b"),
        (Recovery { max: 0, ..Recovery::default() }, "saved"),
        (Recovery { max: 2, ..Recovery::without_snapshot() }, "a b"),
        (Recovery::without_snapshot(), "a b c d"),
        (Recovery::none(), ""),
    ];
    for (recovery, expected) in cases {
        let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
        fixture.snapshot(1, "saved", "text").await;
        let actor = fixture.spawn(&fixture.kind().recovery(recovery));
        assert_eq!(state(&actor).await.unwrap().join(" "), expected, "{recovery:?}");
        assert_eq!(inspect(&actor, numbers).await.unwrap().0, 4, "{recovery:?}");
        persist(&actor, "e").await.unwrap();
        assert_eq!(fixture.store.writes(), [vec![vec![5]]]);
    }
}

#[tokio::test(start_paused = true)]
async fn state_that_lacks_events_is_never_saved_as_a_snapshot() {
    let to = Recovery { to: SequenceNumber(2), ..Recovery::default() };
    let (max, no_snapshot) = (Recovery { max: 1, ..Recovery::default() }, Recovery::without_snapshot());
    for recovery in [to, max, Recovery::none(), no_snapshot] {
        let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
        fixture.snapshot(1, "a", "text").await;
        fixture.delete_to(1).await;
        let kind = fixture.kind().retention(Retention::snapshot_every(2, 1));
        let old = fixture.spawn(&kind.clone().recovery(recovery));
        persist(&old, "e").await.unwrap();
        // The sixth event triggers another snapshot.
        persist(&old, "f").await.unwrap();
        make(&old, |_, _| Effect::save_snapshot()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.snapshots().await, [1], "{recovery:?}");
        let noted = fixture.notes.all();
        assert!(noted.last().unwrap().starts_with("SnapshotNotSaved") && noted.last().unwrap().contains("Partial"), "{noted:?}");
        assert_eq!(state(&fixture.spawn(&kind)).await.unwrap(), ["a", "b", "c", "d", "e", "f"], "{recovery:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn bounds_that_skip_no_events_do_not_prevent_snapshots() {
    for recovery in [
        Recovery { to: SequenceNumber(4), ..Recovery::default() },
        Recovery { max: 4, ..Recovery::default() },
        Recovery::default(),
    ] {
        let fixture = Fixture::with(&["a", "b", "c", "d"]).await;
        let actor = fixture.spawn(&fixture.kind().retention(Retention::snapshot_every(2, 1)).recovery(recovery));
        state(&actor).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.snapshots().await, [4], "{recovery:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn state_is_partial_if_the_upper_bound_may_hide_a_snapshot_of_deleted_events() {
    let fixture = Fixture::with(&["a", "b"]).await;
    fixture.snapshot(9, "a", "text").await;
    fixture.delete_to(1).await;
    let actor = fixture.spawn(&fixture.kind().recovery(Recovery { to: SequenceNumber(5), ..Recovery::default() }));
    make(&actor, |_, _| Effect::save_snapshot()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.snapshots().await, [9], "a state without the first event is not saved");
}

#[tokio::test(start_paused = true)]
async fn criteria_choose_the_snapshot() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    fixture.snapshot(1, "first", "text").await;
    fixture.snapshot(3, "third", "text").await;
    let criteria = Criteria { sequence_number_max: SequenceNumber(2), ..Criteria::LATEST };
    let actor = fixture.spawn(&fixture.kind().recovery(Recovery { criteria: Some(criteria), ..Recovery::default() }));
    assert_eq!(state(&actor).await.unwrap(), ["first", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_above_the_journal_is_not_replaced_by_a_replay() {
    for has_later_events in [false, true] {
        let fixture = Fixture::with(&["a"]).await;
        fixture.snapshot(7, "saved", "text").await;
        if has_later_events {
            let actor = system(fixture.store.clone(), 99).spawn(&scripted(&Notes::default()), "actor").unwrap();
            persist(&actor, "b").await.unwrap();
            fixture.snapshot(8, "saved", "another").await;
        }
        fixture.snapshot(7, "saved", "another").await;
        let reason = fixture.failure(&fixture.kind()).await;
        assert!(reason.starts_with("the snapshot at 7 cannot be used"), "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn sequence_numbers_continue_from_a_snapshot_above_the_journal() {
    let fixture = Fixture::with(&["a"]).await;
    fixture.snapshot(7, "saved", "text").await;
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (7, 7, false));
    persist(&actor, "b").await.unwrap();
    persist(&actor, "c").await.unwrap();
    assert_eq!(fixture.store.writes(), [vec![vec![8]], vec![vec![9]]]);
}

#[tokio::test(start_paused = true)]
async fn highest_number_survives_the_deletion_of_all_events() {
    let fixture = Fixture::with(&["a", "b"]).await;
    fixture.delete_to(2).await;
    let actor = fixture.spawn(&fixture.kind());
    assert_eq!(state(&actor).await.unwrap(), [""; 0]);
    persist(&actor, "c").await.unwrap();
    assert_eq!(fixture.store.writes(), [vec![vec![3]]]);
}

#[tokio::test(start_paused = true)]
async fn decode_error_or_panic_in_apply_fails_recovery() {
    let fixture = Fixture::with(&["a", "garbage"]).await;
    assert_eq!(fixture.failure(&fixture.kind()).await, "event 2: not from the journal (serializer 0, manifest \"\")");
    let fixture = Fixture::with(&["poison"]).await;
    assert!(fixture.failure(&fixture.kind()).await.starts_with("panicked: "));
}

/// Asserts that, with restarts enabled, the actor attempts one recovery, which fails with this message.
async fn recovers_as_superseded(fixture: &Fixture, failure_text: &str) {
    let actor = fixture.spawn(&scripted(&fixture.notes));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.notes.all(), [format!("recovery failed: {failure_text}")]);
}

#[tokio::test(start_paused = true)]
async fn recovery_whose_claim_was_superseded_does_not_take_the_journal_back() {
    let (epoch, writer, highest) = (WriterEpoch(3), WriterId::new("newer").unwrap(), SequenceNumber(2));
    for lost in [Error::Fenced { epoch, writer: writer.clone(), highest }, Error::EpochMoved { epoch, writer }] {
        let (fixture, failure_text) = (Fixture::with(&["a", "b"]).await, lost.to_string());
        fixture.store.on(Call::Recover, move |_| Fault::FailAfter(lost.clone()));
        recovers_as_superseded(&fixture, &failure_text).await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_that_replays_an_event_stored_after_its_claim_does_not_take_the_journal_back() {
    let fixture = Fixture::with(&["a", "b"]).await;
    fixture.store.override_highest(1);
    recovers_as_superseded(&fixture, "unexpected event 2 after 1; the highest at the claim was 1").await;
}

#[tokio::test(start_paused = true)]
async fn unresponsive_recovery_times_out() {
    let fixture = Fixture::with(&["a"]).await;
    fixture.store.on(Call::Recover, |_| Fault::Silence);
    let started = Instant::now();
    assert_eq!(fixture.failure(&fixture.kind().recovery_idle(Duration::from_secs(7))).await, "recovery made no progress for 7s");
    assert!(started.elapsed() < Duration::from_secs(8));
    let fixture = Fixture { notes: Notes::default(), ..fixture };
    assert_eq!(fixture.failure(&fixture.kind()).await, "recovery made no progress for 30s", "by default");
}

#[tokio::test(start_paused = true)]
async fn stalled_replay_times_out() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    fixture.store.map_events(|events| events.take(2).chain(stream::pending()).boxed());
    let started = Instant::now();
    assert_eq!(fixture.failure(&fixture.kind().recovery_idle(Duration::from_secs(7))).await, "recovery made no progress for 7s");
    assert!(started.elapsed() < Duration::from_secs(8));
}

#[tokio::test(start_paused = true)]
async fn slow_replay_does_not_time_out_while_events_arrive() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    fixture.store.map_events(|events| events.then(pause).boxed());
    let started = Instant::now();
    let actor = fixture.spawn(&fixture.kind().recovery_idle(Duration::from_secs(7)));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c"]);
    assert!(started.elapsed() > Duration::from_secs(15));
}

/// Returns the value after 5 s.
async fn pause<T>(what: T) -> T {
    tokio::time::sleep(Duration::from_secs(5)).await;
    what
}

#[tokio::test(start_paused = true)]
async fn recovery_completed_runs_once_before_all_commands() {
    let fixture = Fixture::with(&[]).await;
    let actor = fixture.spawn(&fixture.kind());
    for text in ["1", "2", "3"] {
        let notes = fixture.notes.clone();
        make(&actor, move |_, _| Effect::none().then_run(move |_| notes.add(text))).await;
    }
    state(&actor).await.unwrap();
    assert_eq!(fixture.notes.all(), ["recovered  at 0", "1", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_recoveries_are_limited_and_admitted_in_fifo_order() {
    let fixture = Fixture::with(&[]).await;
    let system = ActorSystem::builder(fixture.store.clone()).seed(1).recoveries_max(3).build();
    // One recovery fails and releases its permit.
    fixture.store.on(Call::Recover, |name| match name.as_str() {
        "actor-1" => Fault::Fail(unavailable()),
        _ => Fault::None,
    });
    let names: Vec<_> = (0..10).map(|number| format!("actor-{number}")).collect();
    let actors: Vec<_> = names.iter().map(|name| system.spawn(&fixture.kind(), name.as_str()).unwrap()).collect();
    for (number, actor) in actors.iter().enumerate() {
        assert_eq!(state(actor).await.is_ok(), number != 1);
    }
    assert_eq!(fixture.store.recoveries().peak, 3);
    assert_eq!(fixture.store.recoveries().order, names);
}

#[tokio::test(start_paused = true)]
async fn default_limit_is_50_concurrent_recoveries() {
    let fixture = Fixture::with(&[]).await;
    let system = system(fixture.store.clone(), 1);
    let actors: Vec<_> = (0..120).map(|number| system.spawn(&fixture.kind(), format!("actor-{number}")).unwrap()).collect();
    for actor in &actors {
        state(actor).await.unwrap();
    }
    assert_eq!(fixture.store.recoveries().peak, 50);
}

#[tokio::test(start_paused = true)]
async fn manual_recovery_starts_on_request() {
    let fixture = Fixture::with(&["a", "b"]).await;
    let system = system(fixture.store.clone(), 1);
    let (actor, recovery) = system.spawn_waiting(&fixture.kind(), "actor").unwrap();
    let asked = actor.clone();
    let answer = tokio::spawn(async move { state(&asked).await });
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(fixture.notes.all().is_empty() && !answer.is_finished());
    recovery.start(Recovery { to: SequenceNumber(1), ..Recovery::default() });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.notes.all(), ["recovered a at 2"]);
    assert_eq!(answer.await.unwrap().unwrap(), ["a"]);
    let (actor, recovery) = system.spawn_waiting(&fixture.kind(), "another").unwrap();
    drop(recovery);
    assert_eq!(actor.stopped().await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn late_write_of_an_old_incarnation_is_refused() {
    let fixture = Fixture::with(&["a"]).await;
    let old = fixture.spawn(&fixture.kind());
    state(&old).await.unwrap();
    fixture.store.hold();
    make(&old, |_, _| Effect::persist("late".to_owned())).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let new = fixture.spawn(&fixture.kind());
    assert_eq!(state(&new).await.unwrap(), ["a"]);
    fixture.store.release(9);
    assert_eq!(old.stopped().await, StopReason::Superseded);
    persist(&new, "b").await.unwrap();
    assert_eq!(fixture.events().await, [1, 2]);
    assert_eq!(state(&new).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn effects_save_load_and_delete_snapshots_and_events() {
    let fixture = Fixture::with(&["a", "b"]).await;
    let actor = fixture.spawn(&fixture.kind());
    make(&actor, |_, _| Effect::save_snapshot().and(Effect::load_snapshot(Criteria::LATEST))).await;
    make(&actor, |_, _| {
        Effect::delete_events(SequenceNumber(1), Deletion::Permanent).and(Effect::delete_snapshot(SequenceNumber(2)))
    })
    .await;
    make(&actor, |_, _| Effect::delete_snapshots(Criteria::LATEST).and(Effect::load_snapshot(Criteria::LATEST))).await;
    make(&actor, |_, _| Effect::stop()).await;
    actor.stopped().await;
    let noted = fixture.notes.all();
    let starts: Vec<_> = noted[1..].iter().map(|note| note.split(['{', ' ']).next().unwrap_or_default()).collect();
    assert_eq!(
        starts,
        ["SnapshotSaved", "SnapshotLoaded", "EventsDeleted", "SnapshotDeleted", "SnapshotsDeleted", "SnapshotLoaded"]
    );
    assert!(noted[2].contains(r#"Some((SequenceNumber(2), ["a", "b"]))"#), "{}", noted[2]);
    assert!(noted[6].contains("None"), "{}", noted[6]);
    assert_eq!(fixture.events().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn retention_keeps_the_configured_snapshots_and_the_events_after_them() {
    let fixture = Fixture::with(&[]).await;
    let kind = fixture.kind().retention(Retention::snapshot_every(2, 2).deleting_events());
    let actor = fixture.spawn(&kind);
    for number in 1..=9 {
        persist(&actor, &number.to_string()).await.unwrap();
        // Each cycle ends before the next begins.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (9, 8, false));
    assert_eq!(fixture.snapshots().await, [8, 6, 4]);
    assert_eq!(fixture.events().await, [5, 6, 7, 8, 9]);
    actor.stop();
    actor.stopped().await;
    let again = fixture.spawn(&kind);
    assert_eq!(state(&again).await.unwrap().len(), 9);
}

#[tokio::test(start_paused = true)]
async fn retention_keeps_enough_snapshots_despite_large_atomic_writes() {
    let fixture = Fixture::with(&[]).await;
    let kind = fixture.kind().retention(Retention::snapshot_every(2, 2).deleting_events());
    for (events, snapshots) in [(0..10, vec![10]), (10..20, vec![20, 10]), (20..30, vec![30, 20])] {
        // Use a new incarnation each time. It knows only the snapshot that it recovered from.
        let actor = fixture.spawn(&kind);
        make(&actor, |_, _| Effect::persist_all(events.map(|number| number.to_string()))).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.snapshots().await, snapshots);
        assert_eq!(fixture.events().await.len(), 10, "the events after the oldest kept snapshot remain");
        actor.stop();
        actor.stopped().await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_snapshot_for_all_events_of_an_atomic_write() {
    let fixture = Fixture::with(&[]).await;
    let actor = fixture.spawn(&fixture.kind().retention(Retention::snapshot_every(2, 9)));
    make(&actor, |_, _| Effect::persist_all((0..5).map(|number| number.to_string()))).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.snapshots().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn predicate_triggers_a_snapshot_but_no_deletion() {
    let fixture = Fixture::with(&[]).await;
    let retention = Retention::<Vec<String>, String>::disabled()
        .snapshot_when(|state, event, number| event == "closed" && state.len() as u64 == number.0);
    let actor = fixture.spawn(&fixture.kind().retention(retention));
    for event in ["a", "closed", "b", "closed", "c"] {
        persist(&actor, event).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(inspect(&actor, numbers).await.unwrap(), (5, 4, false));
    assert_eq!(fixture.snapshots().await, [4, 2]);
    assert_eq!(fixture.events().await, [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn long_replay_triggers_a_snapshot() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    let actor = fixture.spawn(&fixture.kind().retention(Retention::snapshot_every(3, 1)));
    state(&actor).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.snapshots().await, [3]);
}

#[tokio::test(start_paused = true)]
async fn persisting_is_allowed_when_recovery_is_completed() {
    let fixture = Fixture::with(&["a"]).await;
    let kind = Starting::kind(|| Effect::persist("b".to_owned()).then(|_, _| Effect::persist("c".to_owned())));
    let actor = system(fixture.store.clone(), 1).spawn(&kind, "actor").unwrap();
    let answer = actor.ask(ASK_TIMEOUT, |reply_to| reply_to).await;
    assert_eq!(answer.unwrap(), ["a", "b", "c"]);
}

/// Records each event, its sequence number, and whether it was replayed.
struct Watching(Notes);

impl Behavior for Watching {
    type State = ();
    type Command = &'static str;
    type Event = String;

    fn empty_state(&self) {}

    fn apply((): &mut (), _: &String) {}

    fn handle(&mut self, (): &(), command: &'static str, context: &mut Context<Self>) -> Effect<Self> {
        if command == "later" {
            context.pipe_to_self(async {
                tokio::time::sleep(Duration::from_secs(5)).await;
                "piped"
            });
            return Effect::none();
        }
        Effect::persist(command.to_owned())
    }

    fn applied(&mut self, (): &(), event: &String, context: &mut Context<Self>) -> Result<(), Refusal> {
        let when = if context.is_recovering() { "replayed" } else { "fresh" };
        self.0.add(format!("{when} {event} at {}", context.last_sequence_number()));
        if event == "refused" { Err("not this one".into()) } else { Ok(()) }
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        self.0.add(failure.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn applied_runs_for_replayed_and_new_events() {
    let fixture = Fixture::with(&["a", "b"]).await;
    let notes = fixture.notes.clone();
    let kind = ActorKind::new(move |_| Watching(notes.clone()), Text).supervision(Supervision::STOP);
    let actor = system(fixture.store.clone(), 1).spawn(&kind, "actor").unwrap();
    actor.tell("c").await.unwrap();
    actor.tell("later").await.unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(fixture.notes.all(), ["replayed a at 1", "replayed b at 2", "fresh c at 3", "fresh piped at 4"]);
}

#[tokio::test(start_paused = true)]
async fn error_from_applied_fails_the_actor_and_its_recovery() {
    let fixture = Fixture::with(&[]).await;
    let notes = fixture.notes.clone();
    let kind = ActorKind::new(move |_| Watching(notes.clone()), Text).supervision(Supervision::STOP);
    let actor = system(fixture.store.clone(), 1).spawn(&kind, "actor").unwrap();
    actor.tell("refused").await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Failed("not this one".to_owned()));
    let again = system(fixture.store.clone(), 2).spawn(&kind, "actor").unwrap();
    assert_eq!(again.stopped().await, StopReason::Failed("event 1: not this one".to_owned()));
}
