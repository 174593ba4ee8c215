//! Durable states beyond the cases of the test kit: their actors, races, failures, and the read side.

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
use cairn_client::{Cairn, Deletion, Error, NewEvent, PersistenceId, SequenceNumber};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::common::meddled::unavailable;
use crate::common::{Notes, PATIENCE, system};

const SECOND: Duration = Duration::from_secs(1);

/// Makes the change that it is told, and answers with its state.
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
    actor.ask(PATIENCE, |reply_to| (change, reply_to)).await
}

/// One state, in a store that fails on request.
struct World {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    system: ActorSystem,
    states: DurableStates<String>,
    id: PersistenceId,
    notes: Notes,
}

impl World {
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

    /// An actor that has had the time to recover.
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

    /// The numbers that are not removed for good.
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
async fn an_actor_comes_back_with_its_last_state_or_after_a_deletion_with_the_default() {
    let world = World::new();
    for (made, state) in [(updated("a"), "a"), (updated("b"), "b"), (Change::Deleted, ""), (updated("c"), "c")] {
        assert_eq!(change(&world.spawn(&world.kind()).await, made).await.unwrap(), state);
    }
    world.spawn(&world.kind().recovery(Recovery::none())).await;
    assert_eq!(world.notes.all(), ["'' at 0", "'a' at 1", "'b' at 2", "'' at 3", "'c' at 4"]);
    world.assert_is(Some("c"), 4).await;
}

#[tokio::test(start_paused = true)]
async fn no_command_waits_for_old_revisions_to_go_and_they_go_together_before_the_actor_stops() {
    let world = World::new();
    let (actor, begun) = (world.spawn(&world.kind()).await, Instant::now());
    world.store.next(Call::DeleteTo, Fault::Delay(60 * SECOND));
    for _ in 0..300 {
        change(&actor, updated("a")).await.unwrap();
    }
    assert!(begun.elapsed() < 60 * SECOND);
    actor.stop();
    actor.stopped().await;
    assert_eq!((world.kept().await, world.store.calls(Call::DeleteTo)), (vec![300], 2));
}

#[tokio::test(start_paused = true)]
async fn a_revision_that_a_failure_has_left_is_not_read_and_goes_at_the_next_recovery() {
    let world = World::new();
    DurableStates::new(world.system.clone(), StateFormat::new(Json)).upsert(&world.id, Revision(1), &7).await.unwrap();
    assert!(matches!(world.states.get(&world.id).await, Err(StateError::Format(_))));
    world.store.next(Call::DeleteTo, Fault::Fail(unavailable()));
    world.upsert(2, "b").await.unwrap();
    assert_eq!(world.kept().await, [1, 2]);
    world.assert_is(Some("b"), 2).await;
    world.spawn(&world.kind()).await;
    assert_eq!(world.notes.all(), ["'b' at 2"]);
    assert_eq!(world.kept().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_deleted_state_takes_no_revision_and_removes_what_was_left_or_says_that_it_could_not() {
    let world = World::new();
    assert_eq!(world.states.delete_regardless(&world.id).await, Ok(Revision(0)));
    world.upsert(1, "a").await.unwrap();
    for told in [Ok(Revision(2)), Err(StateError::Store(unavailable()))] {
        world.store.next(Call::DeleteTo, Fault::Fail(unavailable()));
        assert_eq!(world.states.delete_regardless(&world.id).await, told);
    }
    assert_eq!(world.states.delete_regardless(&world.id).await, Ok(Revision(2)));
    assert_eq!(world.kept().await, [2]);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_deleted_state_takes_a_change_along_that_its_replay_has_not_shown() {
    let world = World::new();
    world.upsert(1, "a").await.unwrap();
    world.states.delete(&world.id, Revision(2)).await.unwrap();
    // As in a cluster, where it waits for what is not committed yet.
    world.store.next(Call::Highest, Fault::Delay(2 * SECOND));
    let changing = async {
        sleep(SECOND).await;
        world.upsert(3, "b").await.unwrap();
    };
    assert_eq!(tokio::join!(world.states.delete_regardless(&world.id), changing).0, Ok(Revision(4)));
    world.assert_is(None, 4).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_that_is_too_large_takes_no_revision() {
    let (world, large) = (World::new(), "x".repeat(5 << 20));
    assert!(matches!(world.upsert(1, &large).await, Err(StateError::Store(Error::Invalid { .. }))));
    let actor = world.spawn(&world.kind()).await;
    assert_eq!(change(&actor, updated(&large)).await, Err(AskError::NoAnswer));
    change(&actor, updated("a")).await.unwrap();
    assert_eq!(world.notes.all(), ["'' at 0", "'' stays"]);
    world.assert_is(Some("a"), 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_that_the_store_does_not_admit_is_refused_without_an_actor_too() {
    let world = World::new();
    world.store.reject_next("not this one");
    assert_eq!(world.upsert(1, "a").await, Err(StateError::Store(Error::Invalid { message: "not this one".to_owned() })));
    world.assert_is(None, 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_from_outside_supersedes_the_actor_and_a_read_or_a_conflict_does_not() {
    let world = World::new();
    let actor = world.spawn(&world.kind()).await;
    world.assert_is(None, 0).await;
    world.upsert(2, "early").await.unwrap_err();
    change(&actor, updated("a")).await.unwrap();
    world.upsert(2, "outside").await.unwrap();
    assert_eq!(change(&actor, updated("stale")).await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(world.notes.all(), ["'' at 0", "Superseded"]);
    world.assert_is(Some("outside"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn an_actor_whose_next_revision_is_removed_already_does_not_take_the_state_back() {
    let world = World::new();
    let actor = world.spawn(&world.kind().supervision(Supervision::default())).await;
    world.upsert(1, "a").await.unwrap();
    world.upsert(2, "b").await.unwrap();
    assert_eq!(change(&actor, updated("stale")).await, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    world.assert_is(Some("b"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_journal_of_events_is_neither_read_as_a_state_nor_changed() {
    let world = World::new();
    world.append_events(world.id.as_str()).await;
    assert_two_events_are_refused(&world, "holds events, and no durable state").await;
}

#[tokio::test(start_paused = true)]
async fn an_event_is_not_removed_as_an_old_revision_although_a_revision_follows_it() {
    let world = World::new();
    let mut writer = world.cairn.journal_of(world.id.clone()).claim().await.unwrap();
    writer.append(NewEvent::from("a")).await.unwrap();
    writer.append(format().to_journal(&updated("b")).unwrap().remove(0)).await.unwrap();
    assert_two_events_are_refused(&world, "holds events, and no durable state").await;
}

async fn assert_two_events_are_refused(world: &World, reason: &str) {
    world.spawn(&world.kind().recovery(Recovery::none())).await;
    let told = [
        world.notes.all().remove(0),
        world.states.get(&world.id).await.unwrap_err().to_string(),
        world.upsert(3, "c").await.unwrap_err().to_string(),
        world.states.delete_regardless(&world.id).await.unwrap_err().to_string(),
    ];
    assert!(told.iter().all(|told| told.contains(reason)), "{told:?}");
    assert_eq!(world.kept().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn of_two_that_offer_the_same_value_as_one_revision_one_is_refused() {
    let world = World::new();
    world.store.next(Call::Write, Fault::Delay(SECOND));
    let mut outcomes = <[_; 2]>::from(tokio::join!(world.upsert(1, "same"), world.upsert(1, "same")));
    outcomes.sort_by_key(Result::is_err);
    assert_eq!(outcomes, [Ok(()), Err(StateError::Conflict { offered: Revision(1), present: Revision(1) })]);
    assert_eq!(world.store.calls(Call::Write), 2, "both had read before either wrote");
}

#[tokio::test(start_paused = true)]
async fn who_offers_a_revision_that_is_removed_is_told_of_a_conflict() {
    let world = World::new();
    world.upsert(1, "a").await.unwrap();
    world.upsert(2, "b").await.unwrap();
    assert_eq!(world.kept().await, [2]);
    assert_eq!(world.upsert(1, "late").await, Err(StateError::Conflict { offered: Revision(1), present: Revision(2) }));
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_answer_is_lost_succeeds_and_is_unknown_only_if_none_ever_comes() {
    let world = World::new();
    world.store.next(Call::Write, Fault::LoseAnswer);
    world.upsert(1, "a").await.unwrap();
    world.store.next(Call::Write, Fault::Silence);
    assert!(matches!(world.upsert(2, "b").await, Err(StateError::Unknown(_))));
    world.store.inject(|call, _| if call == Call::Write { Fault::Fail(unavailable()) } else { Fault::None });
    assert_eq!(world.upsert(2, "b").await, Err(StateError::Store(unavailable())));
    world.store.next(Call::Write, Fault::LoseAnswer);
    assert_eq!(world.upsert(2, "b").await, Err(StateError::Unknown(unavailable())));
    world.assert_is(Some("b"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_regardless_that_is_overtaken_takes_the_revision_after() {
    let world = World::new();
    world.upsert(1, "a").await.unwrap();
    world.store.next(Call::Write, Fault::Delay(2 * SECOND));
    let overtake = async {
        sleep(SECOND).await;
        world.upsert(2, "b").await
    };
    assert_eq!(tokio::join!(world.states.delete_regardless(&world.id), overtake), (Ok(Revision(3)), Ok(())));
    world.assert_is(None, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_read_that_a_change_overtakes_gives_the_new_value() {
    let world = World::new();
    world.store.next(Call::Highest, Fault::Delay(2 * SECOND));
    let overtake = async {
        sleep(SECOND).await;
        world.upsert(1, "a").await.unwrap();
        world.store.next(Call::Replay, Fault::BreakEvents(0, Error::Gone { message: "removed".to_owned() }));
    };
    tokio::join!(world.assert_is(Some("a"), 1), overtake);
}

#[tokio::test(start_paused = true)]
async fn a_journal_whose_events_are_all_hidden_is_no_deleted_state_and_keeps_them() {
    let world = World::new();
    world.append_events(world.id.as_str()).await;
    world.cairn.journal_of(world.id.clone()).delete_to(SequenceNumber::MAX, Deletion::Logical).await.unwrap();
    assert_two_events_are_refused(&world, "all events of the journal are deleted").await;
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_deletes_all_events_keeps_its_state() {
    struct Tidy;
    impl DurableBehavior for Tidy {
        type State = String;
        type Command = ();

        fn handle(&mut self, _: &String, (): (), _: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
            Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent).then_stop()
        }
    }
    let world = World::new();
    world.upsert(1, "a").await.unwrap();
    let actor = world.system.spawn(&ActorKind::durable(|_| Tidy, format()), world.id.as_str()).unwrap();
    actor.tell(()).await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Done);
    world.assert_is(Some("a"), 1).await;
}

#[tokio::test(start_paused = true)]
async fn queries_by_tag_and_by_slices_give_the_newest_change_and_no_events_and_go_on_after_its_offset() {
    for is_by_tag in [true, false] {
        let world = World::new();
        let read = ReadJournal::new(world.cairn.clone());
        world.upsert(1, "a").await.unwrap();
        world.append_events("text|events").await;
        world.upsert(2, "b").await.unwrap();
        let changes = |envelopes: Result<Envelopes, Error>| changes(envelopes.unwrap(), format());
        let current = changes(match is_by_tag {
            true => read.current_events_by_tag("text", &Offset::START).await,
            false => read.current_events_by_slices(Some("text"), 0..=1023, &Offset::START).await,
        });
        let [newest] = &current.try_collect::<Vec<_>>().await.unwrap()[..] else { panic!("one state has one change") };
        assert_eq!((&newest.persistence_id, newest.sequence_number.0, &newest.event), (&world.id, 2, &updated("b")));
        let mut live = changes(match is_by_tag {
            true => read.events_by_tag("text", &newest.offset).await,
            false => read.events_by_slices(Some("text"), 0..=1023, &newest.offset).await,
        });
        let (next, deleted) = tokio::join!(live.try_next(), world.states.delete(&world.id, Revision(3)));
        let next = next.unwrap().unwrap();
        assert_eq!((deleted, next.sequence_number.0, next.event), (Ok(()), 3, Change::Deleted));
    }
}

#[tokio::test(start_paused = true)]
async fn revisions_are_stored_as_in_version_1() {
    let world = World::new();
    let stored = async || {
        let event = world.cairn.journal_of(world.id.clone()).replay(..).start().next().await.unwrap().unwrap().event;
        format!("{} {} {:?}", event.adapter_manifest, event.payload.manifest, event.payload.bytes)
    };
    world.upsert(1, "z").await.unwrap();
    assert_eq!(stored().await, r#"cairn.state state#1 b"az""#);
    world.states.delete(&world.id, Revision(2)).await.unwrap();
    assert_eq!(stored().await, r#"cairn.state.deleted  b"""#);
}
