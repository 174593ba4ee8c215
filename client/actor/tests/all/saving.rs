//! A snapshot of the retention is waited for (contract 3.7), and what is deleted behind one.

use std::time::Duration;

use cairn_actor::actor_ref::AskError;
use cairn_actor::delivery::DeliverySettings;
use cairn_actor::outbox::{Outbox, Redelivery};
use cairn_actor::retention::Retention;
use cairn_actor::signal::Signal;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorRef, Behavior, Context, Effect, StopReason, Supervision};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Criteria, Deletion, Error, SequenceNumber};
use tokio::time::{Instant, sleep};

use crate::common::{Notes, PATIENCE, Scripted, Tell, Text, make, persist, run, scripted, state, system};

const SAVE_TIME: Duration = Duration::from_secs(10);

/// A store whose saves take long.
struct World {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    notes: Notes,
    begun: Instant,
}

impl World {
    fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let store = FaultyStore::new(cairn.clone());
        store.inject(|call, _| if call == Call::Save { Fault::Delay(SAVE_TIME) } else { Fault::None });
        Self { cairn, store, notes: Notes::default(), begun: Instant::now() }
    }

    fn spawn(&self, retention: Retention<Vec<String>, String>) -> ActorRef<Tell> {
        let kind = scripted(&self.notes).supervision(Supervision::STOP).retention(retention);
        system(self.store.clone(), 1).spawn(&kind, "actor").unwrap()
    }

    /// Makes an actor persist these events, each by itself and all in one write. Their handlers note state and second.
    async fn persist_in_one_write(&self, actor: &ActorRef<Tell>, events: &[&str]) {
        let one = |event: &&str| {
            let (notes, begun) = (self.notes.clone(), self.begun);
            Effect::<Scripted>::persist_async((*event).to_owned()).then(move |state, _| {
                notes.add(format!("{} at {}", state.concat(), begun.elapsed().as_secs()));
                Effect::none()
            })
        };
        let effect = events.iter().map(one).fold(Effect::none(), Effect::and);
        make(actor, |_, _| effect).await;
    }

    /// The numbers of the actor's snapshots.
    async fn snapshots(&self) -> Vec<u64> {
        let listed = self.cairn.journal("actor").unwrap().snapshots(Criteria::LATEST).await.unwrap();
        listed.iter().map(|snapshot| snapshot.sequence_number.0).collect()
    }

    /// All notes but those of the recovery and of signals.
    fn noted(&self) -> Vec<String> {
        self.notes.all().into_iter().skip(1).filter(|note| !note.starts_with("Snapshot")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn the_answer_and_the_next_command_wait_for_the_snapshot_unless_it_is_saved_in_the_background() {
    let every_second = Retention::snapshot_every(2, 9);
    let after_b = Retention::disabled().snapshot_when(|_, event, _| event == "b");
    for (retention, seconds) in [(every_second.clone(), 10), (after_b, 10), (every_second.saving_in_background(), 0)] {
        let world = World::new();
        let actor = world.spawn(retention);
        persist(&actor, "a").await.unwrap();
        let second_of = async |event| persist(&actor, event).await.map(|()| world.begun.elapsed().as_secs());
        assert_eq!(tokio::join!(biased; second_of("b"), second_of("c")), (Ok(seconds), Ok(seconds)));
    }
}

#[tokio::test(start_paused = true)]
async fn what_came_in_the_same_write_is_applied_behind_the_snapshot_and_in_order() {
    let world = World::new();
    let actor = world.spawn(Retention::disabled().snapshot_when(|_, _, number| number.0.is_multiple_of(2)));
    world.persist_in_one_write(&actor, &["a", "b", "c", "d", "e"]).await;
    persist(&actor, "f").await.unwrap();
    assert_eq!(world.noted(), ["a at 0", "ab at 10", "abc at 10", "abcd at 20", "abcde at 20"]);
    assert_eq!(world.store.calls(Call::Write), 2);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_fails_ends_the_wait_and_one_that_a_handler_asked_for_does_not() {
    let world = World::new();
    let actor = world.spawn(Retention::snapshot_every(1, 9));
    make(&actor, |_, _| Effect::save_snapshot()).await;
    // No state with this event becomes bytes. That is told when its turn comes.
    world.persist_in_one_write(&actor, &["?"]).await;
    state(&actor).await.unwrap();
    assert_eq!(world.noted(), ["? at 10"]);

    let world = World::new();
    let actor = world.spawn(Retention::snapshot_every(2, 9));
    persist(&actor, "a").await.unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    world.persist_in_one_write(&actor, &["b"]).await;
    state(&actor).await.unwrap();
    assert_eq!(world.noted(), ["ab at 20"]);
}

#[tokio::test(start_paused = true)]
async fn who_is_superseded_while_it_waits_handles_all_that_is_stored_and_calls_none_of_it_refused() {
    let world = World::new();
    let actor = world.spawn(Retention::disabled().snapshot_when(|_, _, _| true));
    world.persist_in_one_write(&actor, &["a", "b", "c"]).await;
    sleep(SAVE_TIME / 2).await;
    world.cairn.journal("actor").unwrap().claim().await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(world.noted(), ["a at 10", "ab at 10", "abc at 10"]);
}

#[tokio::test(start_paused = true)]
async fn who_is_superseded_while_it_waits_does_nothing_that_stands_behind_a_failure() {
    let world = World::new();
    let actor = world.spawn(Retention::disabled().snapshot_when(|_, _, _| true));
    let failing =
        |reply_to| run(|_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("broken")).then_reply(reply_to, |_| ()));
    let superseding = async {
        sleep(SAVE_TIME / 2).await;
        world.cairn.journal("actor").unwrap().claim().await.unwrap();
    };
    assert_eq!(tokio::join!(actor.ask(PATIENCE, failing), superseding).0, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_the_snapshot_after_a_long_recovery() {
    let world = World::new();
    world.cairn.journal("actor").unwrap().claim().await.unwrap().append("a").await.unwrap();
    let actor = world.spawn(Retention::snapshot_every(1, 9));
    assert_eq!(state(&actor).await.unwrap(), ["a"]);
    assert_eq!(world.begun.elapsed().as_secs(), 10);
}

/// Has nothing to deliver, and fails when it has recovered.
struct Doomed(Outbox<(), (), ()>);

impl Behavior for Doomed {
    type State = Vec<String>;
    type Command = ();
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(_: &mut Vec<String>, _: &String) {}

    fn handle(&mut self, _: &Vec<String>, (): (), _: &mut Context<Self>) -> Effect<Self> {
        Effect::none()
    }

    fn recovery_completed(&mut self, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        Effect::fail("on purpose")
    }

    fn outbox(&mut self) -> Option<&mut dyn Redelivery<()>> {
        Some(&mut self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn an_entity_that_fails_while_it_waits_for_the_snapshot_of_its_recovery_owes_nothing_and_is_given_up() {
    let world = World::new();
    world.cairn.journal("actor").unwrap().claim().await.unwrap().append("a").await.unwrap();
    let kind = ActorKind::new(|id| Doomed(Outbox::new(id.clone(), DeliverySettings::default(), drop)), Text).snapshots(Text);
    let kind =
        kind.retention(Retention::snapshot_every(1, 9)).supervision(Supervision { restarts_max: 2, ..Supervision::default() });
    system(world.store.clone(), 1).entities(kind).get("actor").unwrap().tell(()).await.unwrap();
    sleep(Duration::from_secs(600)).await;
    assert_eq!(world.store.calls(Call::Recover), 1 + 2, "it is restarted twice, and then rests");
}

#[tokio::test(start_paused = true)]
async fn snapshots_stay_where_the_deletion_of_events_before_theirs_fails() {
    let world = World::new();
    let away = Fault::Fail(Error::Unavailable { message: "away".to_owned() });
    world.store.inject(move |call, _| if call == Call::DeleteTo { away.clone() } else { Fault::None });
    let actor = world.spawn(Retention::disabled());
    persist(&actor, "a").await.unwrap();
    let delete_snapshots = || Effect::delete_snapshots(Criteria::LATEST);
    let leave_nothing = Effect::save_snapshot()
        .and(Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent))
        .and(Effect::delete_snapshot(SequenceNumber(1)))
        .and(delete_snapshots());
    for (effect, left) in [(leave_nothing, vec![1]), (delete_snapshots(), vec![])] {
        make(&actor, |_, _| effect).await;
        sleep(SAVE_TIME).await;
        assert_eq!(world.snapshots().await, left, "{:?}", world.notes.all());
    }
}

#[tokio::test(start_paused = true)]
async fn a_cycle_deletes_snapshots_from_where_the_last_one_that_went_well_has_ended() {
    let world = World::new();
    let actor = world.spawn(Retention::snapshot_every(1, 1));
    for number in 1..=5 {
        if number == 4 {
            world.store.next(Call::DeleteMatching, Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
        }
        persist(&actor, "a").await.unwrap();
        sleep(SAVE_TIME).await;
    }
    let deleted = |from, to| {
        let criteria =
            Criteria { sequence_number_min: SequenceNumber(from), sequence_number_max: SequenceNumber(to), ..Criteria::LATEST };
        format!("{:?}", Signal::<()>::SnapshotsDeleted { criteria })
    };
    let told: Vec<_> = world.notes.all().into_iter().filter(|note| note.starts_with("SnapshotsDeleted")).collect();
    assert_eq!(told, [deleted(0, 1), deleted(2, 2), deleted(3, 4)]);
    assert_eq!(world.snapshots().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn a_save_by_hand_does_not_make_retention_forget_the_snapshot_that_the_actor_came_back_from() {
    let (world, retention) = (World::new(), Retention::snapshot_every(2, 3));
    let persist_all = |count| Effect::persist_all(vec!["a".to_owned(); count]);
    let by_hand = persist_all(1).then(|_, _| Effect::save_snapshot());
    for effects in [vec![persist_all(2)], vec![by_hand, persist_all(17)]] {
        let actor = world.spawn(retention.clone());
        for effect in effects {
            make(&actor, |_, _| effect).await;
            sleep(2 * SAVE_TIME).await;
        }
        actor.stop();
        actor.stopped().await;
    }
    assert_eq!(world.snapshots().await, [2, 3, 20]);
}
