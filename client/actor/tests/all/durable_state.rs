//! Durable state beyond the TCK cases: actors, races, failures and the read side.

use std::time::Duration;

use cairn_actor::behavior::{PersistFailure, PersistRejected};
use cairn_actor::codec::Json;
use cairn_actor::durable_state::{
    Change, Durable, DurableBehavior, DurableStates, Revised, Revision, StateError, StateFormat, changes,
};
use cairn_actor::format::EventFormat;
use cairn_actor::query::{Envelopes, Offset, ReadJournal};
use cairn_actor::recovery::RecoveryFailure;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorRef, ActorSystem, AskError, Context, Effect, Recovery, ReplyTo, StopReason, Supervision};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, NewEvent, NewSnapshot, PersistenceId, SequenceNumber};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::common::intercept::unavailable;
use crate::common::{ASK_TIMEOUT, Notes, system};

const SECOND: Duration = Duration::from_secs(1);

/// Applies the requested change and replies with its state.
struct Text(Notes);

type Command = (Change<String>, ReplyTo<String>);

impl DurableBehavior for Text {
    type State = String;
    type Command = Command;

    fn handle(&mut self, _: &String, (change, reply_to): Command, _: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
        change.into_value().map_or_else(Effect::delete_state, Effect::persist_state).then_reply(reply_to, Clone::clone)
    }

    fn recovery_completed(&mut self, text: &String, context: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
        self.0.add(format!("'{text}' at {}", context.revision()));
        Effect::none()
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        self.0.add(failure.to_string());
    }

    fn on_persist_rejected(
        &mut self,
        _: &PersistRejected<Change<String>>,
        text: &String,
        _: &mut Context<Durable<Self>>,
    ) -> Effect<Durable<Self>> {
        self.0.add(format!("'{text}' stays"));
        Effect::none()
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Change<String>>, _: &mut Context<Durable<Self>>) {
        self.0.add(format!("{:?}", failure.atomic_writes[0].outcome));
    }
}

fn format() -> StateFormat<String> {
    StateFormat::cbor().tagged("text")
}

fn updated(text: &str) -> Change<String> {
    Change::Updated(text.to_owned())
}

async fn change(actor: &ActorRef<Command>, change: Change<String>) -> Result<String, AskError> {
    actor.ask(ASK_TIMEOUT, |reply_to| (change, reply_to)).await
}

/// One durable state in a `FaultyStore`.
struct Fixture {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    system: ActorSystem,
    states: DurableStates<String>,
    id: PersistenceId,
    notes: Notes,
}

impl Fixture {
    fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let store = FaultyStore::new(cairn.clone());
        let system = system(store.clone(), 1);
        let (states, id) = (DurableStates::new(system.clone(), format()), PersistenceId::new("text|1").unwrap());
        Self { cairn, store, system, states, id, notes: Notes::default() }
    }

    fn kind(&self) -> ActorKind<Durable<Text>> {
        let notes = self.notes.clone();
        ActorKind::durable(move |_| Text(notes.clone()), format()).supervision(Supervision::STOP)
    }

    /// Spawns an actor and waits for it to recover.
    async fn spawn(&self, kind: &ActorKind<Durable<Text>>) -> ActorRef<Command> {
        let actor = self.system.spawn(kind, self.id.as_str()).unwrap();
        sleep(SECOND).await;
        actor
    }

    async fn upsert(&self, revision: u64, text: &str) -> Result<(), StateError> {
        self.states.upsert(&self.id, Revision(revision), &text.to_owned()).await
    }

    async fn assert_is(&self, text: Option<&str>, revision: u64) {
        assert_eq!(self.states.get(&self.id).await, Ok(Revised { value: text.map(str::to_owned), revision: Revision(revision) }));
    }

    /// The sequence numbers that are not permanently deleted.
    async fn kept(&self) -> Vec<u64> {
        let known = self.cairn.journal_of(self.id.clone()).highest().await.unwrap();
        (known.removed_to.0 + 1..=known.highest.0).collect()
    }

    async fn append_events(&self, name: &str) {
        let mut writer = self.cairn.journal(name).unwrap().claim().await.unwrap();
        for text in ["a", "b"] {
            writer.append(NewEvent::from(text).tagged("text")).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn actor_recovers_its_last_state_or_the_default_after_a_deletion() {
    let fixture = Fixture::new();
    for (made, state) in [(updated("a"), "a"), (updated("b"), "b"), (Change::Deleted, ""), (updated("c"), "c")] {
        assert_eq!(change(&fixture.spawn(&fixture.kind()).await, made).await.unwrap(), state);
    }
    fixture.spawn(&fixture.kind().recovery(Recovery::none())).await;
    assert_eq!(fixture.notes.all(), ["'' at 0", "'a' at 1", "'b' at 2", "'' at 3", "'c' at 4"]);
    fixture.assert_is(Some("c"), 4).await;
}

#[tokio::test(start_paused = true)]
async fn old_revision_cleanup_does_not_block_commands_and_is_batched_before_a_stop() {
    let fixture = Fixture::new();
    let (actor, started_at) = (fixture.spawn(&fixture.kind()).await, Instant::now());
    fixture.store.next(Call::DeleteTo, Fault::Delay(60 * SECOND));
    for _ in 0..300 {
        change(&actor, updated("a")).await.unwrap();
    }
    assert!(started_at.elapsed() < 60 * SECOND);
    actor.stop();
    actor.stopped().await;
    assert_eq!((fixture.kept().await, fixture.store.calls(Call::DeleteTo)), (vec![300], 2));
}

#[tokio::test(start_paused = true)]
async fn revision_left_by_a_failed_cleanup_is_ignored_and_deleted_at_the_next_recovery() {
    let fixture = Fixture::new();
    DurableStates::new(fixture.system.clone(), StateFormat::new(Json)).upsert(&fixture.id, Revision(1), &7).await.unwrap();
    assert!(matches!(fixture.states.get(&fixture.id).await, Err(StateError::Format(_))));
    fixture.store.next(Call::DeleteTo, Fault::Fail(unavailable()));
    fixture.upsert(2, "b").await.unwrap();
    assert_eq!(fixture.kept().await, [1, 2]);
    fixture.assert_is(Some("b"), 2).await;
    fixture.spawn(&fixture.kind()).await;
    assert_eq!(fixture.notes.all(), ["'b' at 2"]);
    assert_eq!(fixture.kept().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_deleted_state_uses_no_revision_and_retries_the_cleanup() {
    let fixture = Fixture::new();
    assert_eq!(fixture.states.delete_regardless(&fixture.id).await, Ok(Revision(0)));
    fixture.upsert(1, "a").await.unwrap();
    for result in [Ok(Revision(2)), Err(StateError::Store(unavailable()))] {
        fixture.store.next(Call::DeleteTo, Fault::Fail(unavailable()));
        assert_eq!(fixture.states.delete_regardless(&fixture.id).await, result);
    }
    assert_eq!(fixture.states.delete_regardless(&fixture.id).await, Ok(Revision(2)));
    assert_eq!(fixture.kept().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_deleted_state_also_deletes_a_change_that_its_replay_missed() {
    let fixture = Fixture::new();
    fixture.upsert(1, "a").await.unwrap();
    fixture.states.delete(&fixture.id, Revision(2)).await.unwrap();
    // In a cluster, this call waits for uncommitted writes.
    fixture.store.next(Call::Highest, Fault::Delay(2 * SECOND));
    let changing = async {
        sleep(SECOND).await;
        fixture.upsert(3, "b").await.unwrap();
    };
    assert_eq!(tokio::join!(fixture.states.delete_regardless(&fixture.id), changing).0, Ok(Revision(4)));
    fixture.assert_is(None, 4).await;
}

#[tokio::test(start_paused = true)]
async fn oversized_state_uses_no_revision() {
    let (fixture, large) = (Fixture::new(), "x".repeat(5 << 20));
    assert!(matches!(fixture.upsert(1, &large).await, Err(StateError::Store(Error::Invalid { .. }))));
    let actor = fixture.spawn(&fixture.kind()).await;
    assert_eq!(change(&actor, updated(&large)).await, Err(AskError::NoAnswer));
    change(&actor, updated("a")).await.unwrap();
    assert_eq!(fixture.notes.all(), ["'' at 0", "'' stays"]);
    fixture.assert_is(Some("a"), 1).await;
}

#[tokio::test(start_paused = true)]
async fn direct_change_is_refused_if_the_store_does_not_admit_it() {
    let fixture = Fixture::new();
    fixture.store.reject_next("not this one");
    assert_eq!(fixture.upsert(1, "a").await, Err(StateError::Store(Error::Invalid { message: "not this one".to_owned() })));
    fixture.assert_is(None, 0).await;
}

#[tokio::test(start_paused = true)]
async fn direct_change_supersedes_the_actor_but_a_read_or_a_conflict_does_not() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind()).await;
    fixture.assert_is(None, 0).await;
    fixture.upsert(2, "early").await.unwrap_err();
    change(&actor, updated("a")).await.unwrap();
    fixture.upsert(2, "outside").await.unwrap();
    assert_eq!(change(&actor, updated("stale")).await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.notes.all(), ["'' at 0", "Superseded"]);
    fixture.assert_is(Some("outside"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn actor_whose_next_revision_is_already_deleted_is_superseded() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind().supervision(Supervision::default())).await;
    fixture.upsert(1, "a").await.unwrap();
    fixture.upsert(2, "b").await.unwrap();
    assert_eq!(change(&actor, updated("stale")).await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    fixture.assert_is(Some("b"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn event_sourced_journal_is_neither_read_as_a_state_nor_changed() {
    let fixture = Fixture::new();
    fixture.append_events(fixture.id.as_str()).await;
    assert_two_events_are_refused(&fixture, "holds events, not a durable state").await;
}

#[tokio::test(start_paused = true)]
async fn event_followed_by_a_revision_is_not_deleted_as_an_old_revision() {
    let fixture = Fixture::new();
    let mut writer = fixture.cairn.journal_of(fixture.id.clone()).claim().await.unwrap();
    writer.append(NewEvent::from("a")).await.unwrap();
    writer.append(format().to_journal(&updated("b")).unwrap().remove(0)).await.unwrap();
    assert_two_events_are_refused(&fixture, "holds events, not a durable state").await;
}

async fn assert_two_events_are_refused(fixture: &Fixture, reason: &str) {
    fixture.spawn(&fixture.kind().recovery(Recovery::none())).await;
    let result = [
        fixture.notes.all().remove(0),
        fixture.states.get(&fixture.id).await.unwrap_err().to_string(),
        fixture.upsert(3, "c").await.unwrap_err().to_string(),
        fixture.states.delete_regardless(&fixture.id).await.unwrap_err().to_string(),
    ];
    assert!(result.iter().all(|result| result.contains(reason)), "{result:?}");
    assert_eq!(fixture.kept().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_upserts_of_the_same_value_and_revision_conflict() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Write, Fault::Delay(SECOND));
    let mut outcomes = <[_; 2]>::from(tokio::join!(fixture.upsert(1, "same"), fixture.upsert(1, "same")));
    outcomes.sort_by_key(Result::is_err);
    assert_eq!(outcomes, [Ok(()), Err(StateError::Conflict { offered: Revision(1), present: Revision(1) })]);
    assert_eq!(fixture.store.calls(Call::Write), 2, "both had read before either wrote");
}

#[tokio::test(start_paused = true)]
async fn upsert_of_a_deleted_revision_conflicts() {
    let fixture = Fixture::new();
    fixture.upsert(1, "a").await.unwrap();
    fixture.upsert(2, "b").await.unwrap();
    assert_eq!(fixture.kept().await, [2]);
    assert_eq!(fixture.upsert(1, "late").await, Err(StateError::Conflict { offered: Revision(1), present: Revision(2) }));
}

#[tokio::test(start_paused = true)]
async fn change_with_a_lost_response_succeeds_and_is_unknown_only_if_no_response_arrives() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Write, Fault::LoseAnswer);
    fixture.upsert(1, "a").await.unwrap();
    fixture.store.next(Call::Write, Fault::Silence);
    assert!(matches!(fixture.upsert(2, "b").await, Err(StateError::Unknown(_))));
    fixture.store.inject(|call, _| if call == Call::Write { Fault::Fail(unavailable()) } else { Fault::None });
    assert_eq!(fixture.upsert(2, "b").await, Err(StateError::Store(unavailable())));
    fixture.store.next(Call::Write, Fault::LoseAnswer);
    assert_eq!(fixture.upsert(2, "b").await, Err(StateError::Unknown(unavailable())));
    fixture.assert_is(Some("b"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn delete_regardless_uses_the_next_revision_after_a_concurrent_change() {
    let fixture = Fixture::new();
    fixture.upsert(1, "a").await.unwrap();
    fixture.store.next(Call::Write, Fault::Delay(2 * SECOND));
    let overtake = async {
        sleep(SECOND).await;
        fixture.upsert(2, "b").await
    };
    assert_eq!(tokio::join!(fixture.states.delete_regardless(&fixture.id), overtake), (Ok(Revision(3)), Ok(())));
    fixture.assert_is(None, 3).await;
}

#[tokio::test(start_paused = true)]
async fn read_overtaken_by_a_change_returns_the_new_value() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Highest, Fault::Delay(2 * SECOND));
    let overtake = async {
        sleep(SECOND).await;
        fixture.upsert(1, "a").await.unwrap();
        fixture.store.next(Call::Replay, Fault::BreakEvents(0, Error::Gone { message: "removed".to_owned() }));
    };
    tokio::join!(fixture.assert_is(Some("a"), 1), overtake);
}

#[tokio::test(start_paused = true)]
async fn logically_deleted_journal_is_not_a_deleted_state_and_keeps_its_events() {
    let fixture = Fixture::new();
    fixture.append_events(fixture.id.as_str()).await;
    fixture.cairn.journal_of(fixture.id.clone()).delete_to(SequenceNumber::MAX, Deletion::Logical).await.unwrap();
    assert_two_events_are_refused(&fixture, "all events of the journal are deleted").await;
}

#[tokio::test(start_paused = true)]
async fn erased_state_is_empty_and_continues_its_revisions() {
    let fixture = Fixture::new();
    let journal = fixture.cairn.journal_of(fixture.id.clone());
    fixture.upsert(1, "a").await.unwrap();
    journal.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.unwrap();
    fixture.assert_is(None, 1).await;
    fixture.upsert(2, "b").await.unwrap();

    journal.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.unwrap();
    let actor = fixture.spawn(&fixture.kind()).await;
    assert_eq!(fixture.notes.all(), ["'' at 2"]);
    assert_eq!(change(&actor, updated("c")).await.unwrap(), "c");
    fixture.assert_is(Some("c"), 3).await;
}

#[tokio::test(start_paused = true)]
async fn journal_with_only_a_snapshot_is_not_an_erased_state() {
    let fixture = Fixture::new();
    fixture.append_events(fixture.id.as_str()).await;
    let journal = fixture.cairn.journal_of(fixture.id.clone());
    journal.save_snapshot(NewSnapshot::default()).await.unwrap();
    journal.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.unwrap();
    fixture.spawn(&fixture.kind()).await;
    let refusals = [fixture.notes.all().remove(0), fixture.upsert(3, "c").await.unwrap_err().to_string()];
    assert!(refusals.iter().all(|refusal| refusal.contains("it is not erased")), "{refusals:?}");
}

#[tokio::test(start_paused = true)]
async fn actor_that_deletes_all_events_keeps_its_state() {
    struct Tidy;
    impl DurableBehavior for Tidy {
        type State = String;
        type Command = ();

        fn handle(&mut self, _: &String, (): (), _: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
            Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent).then_stop()
        }
    }
    let fixture = Fixture::new();
    fixture.upsert(1, "a").await.unwrap();
    let actor = fixture.system.spawn(&ActorKind::durable(|_| Tidy, format()), fixture.id.as_str()).unwrap();
    actor.tell(()).await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Done);
    fixture.assert_is(Some("a"), 1).await;
}

#[tokio::test(start_paused = true)]
async fn tag_and_slice_queries_return_only_the_newest_change_and_resume_from_its_offset() {
    for is_by_tag in [true, false] {
        let fixture = Fixture::new();
        let read = ReadJournal::new(fixture.cairn.clone());
        fixture.upsert(1, "a").await.unwrap();
        fixture.append_events("text|events").await;
        fixture.upsert(2, "b").await.unwrap();
        let changes = |envelopes: Result<Envelopes, Error>| changes(envelopes.unwrap(), format());
        let current = changes(match is_by_tag {
            true => read.current_events_by_tag("text", &Offset::START).await,
            false => read.current_events_by_slices(Some("text"), 0..=1023, &Offset::START).await,
        });
        let [newest] = &current.try_collect::<Vec<_>>().await.unwrap()[..] else { panic!("one state has one change") };
        assert_eq!((&newest.persistence_id, newest.sequence_number.0, &newest.event), (&fixture.id, 2, &updated("b")));
        let mut live = changes(match is_by_tag {
            true => read.events_by_tag("text", &newest.offset).await,
            false => read.events_by_slices(Some("text"), 0..=1023, &newest.offset).await,
        });
        let (next, deleted) = tokio::join!(live.try_next(), fixture.states.delete(&fixture.id, Revision(3)));
        let next = next.unwrap().unwrap();
        assert_eq!((deleted, next.sequence_number.0, next.event), (Ok(()), 3, Change::Deleted));
    }
}

#[tokio::test(start_paused = true)]
async fn revisions_are_stored_as_in_version_1() {
    let fixture = Fixture::new();
    let stored = async || {
        let event = fixture.cairn.journal_of(fixture.id.clone()).replay(..).start().next().await.unwrap().unwrap().event;
        format!("{} {} {:?}", event.adapter_manifest, event.payload.manifest, event.payload.bytes)
    };
    fixture.upsert(1, "z").await.unwrap();
    assert_eq!(stored().await, r#"cairn.state state#1 b"az""#);
    fixture.states.delete(&fixture.id, Revision(2)).await.unwrap();
    assert_eq!(stored().await, r#"cairn.state.deleted  b"""#);
}
