//! Actors that start with the first command and rest when they have nothing to do.

use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, AskError, StopReason, TellError};
use cairn_actor::effect::Effect;
use cairn_actor::kind::Supervision;
use cairn_actor::registry::Entities;
use cairn_actor::system::ActorSystem;
use cairn_client::memory::MemoryCairn;

use crate::common::meddled::{Fate, Meddled, unavailable};
use crate::common::{Notes, PATIENCE, Scripted, Starting, Tell, known, make, persist, run, scripted, state, system};

struct World {
    notes: Notes,
    store: Meddled,
    system: ActorSystem,
}

impl World {
    fn new() -> Self {
        let store = Meddled::new(MemoryCairn::new().client());
        Self { notes: Notes::default(), system: system(store.clone(), 1), store }
    }

    fn entities(&self, idle: Option<Duration>) -> Entities<Scripted> {
        let kind = scripted(&self.notes);
        self.system.entities(match idle {
            Some(idle) => kind.passivate_after(idle),
            None => kind,
        })
    }

    fn recoveries(&self) -> usize {
        self.notes.all().iter().filter(|note| note.starts_with("recovered")).count()
    }
}

async fn seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn entity_starts_with_its_first_command_and_only_once() {
    let world = World::new();
    let entities = world.entities(None);
    let (first, second) = (entities.get("actor").unwrap(), entities.get("actor").unwrap());
    seconds(9).await;
    assert_eq!(world.recoveries(), 0);
    let (one, two) = tokio::join!(persist(&first, "a"), persist(&second, "b"));
    assert_eq!((one, two), (Ok(()), Ok(())));
    assert_eq!(state(&entities.get("actor").unwrap()).await.unwrap(), ["a", "b"]);
    assert_eq!(world.recoveries(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_is_put_aside_until_a_piped_stop_does_not_start_an_entity_for_ever() {
    fn waits() -> Tell {
        run(|_, context| {
            context.pipe_to_self(async {
                seconds(1).await;
                run(|_, _| Effect::stop())
            });
            Effect::stash(waits())
        })
    }
    let world = World::new();
    let entity = world.entities(None).get("actor").unwrap();
    entity.tell(waits()).await.unwrap();
    seconds(60).await;
    assert_eq!(world.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn idle_entity_rests_and_the_next_command_starts_it_again() {
    let world = World::new();
    let entities = world.entities(Some(Duration::from_secs(10)));
    let entity = entities.get("actor").unwrap();
    persist(&entity, "a").await.unwrap();
    for _ in 0..3 {
        seconds(9).await;
        state(&entity).await.unwrap();
    }
    assert_eq!(world.recoveries(), 1, "it was not idle for so long");
    seconds(11).await;
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
    assert_eq!(world.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn entity_rests_on_request_when_it_has_handled_what_waits() {
    let world = World::new();
    let entities = world.entities(None);
    let entity = entities.get("actor").unwrap();
    world.store.hold();
    for event in ["a", "b", "c"] {
        make(&entity, move |_, _| Effect::persist(event.to_owned())).await;
    }
    seconds(1).await;
    entities.passivate(entity.persistence_id());
    seconds(1).await;
    world.store.let_go(3);
    seconds(1).await;
    assert_eq!(world.store.writes().concat().concat(), [1, 2, 3]);
    assert_eq!(world.recoveries(), 1);
    assert_eq!(state(&entity).await.unwrap(), ["a", "b", "c"]);
    assert_eq!(world.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn no_command_is_lost_however_often_an_entity_rests() {
    let world = World::new();
    let entities = world.entities(Some(Duration::from_millis(3)));
    let mut senders = Vec::new();
    for sender in 0..8_u64 {
        let entities = entities.clone();
        senders.push(tokio::spawn(async move {
            for number in 0..50_u64 {
                let entity = entities.get("actor").unwrap();
                persist(&entity, &format!("{sender}-{number}")).await.unwrap();
                if number % 7 == sender {
                    entities.passivate(entity.persistence_id());
                }
                drop(entity);
                tokio::time::sleep(Duration::from_millis((sender * 5 + number * 3) % 17)).await;
            }
        }));
    }
    for sender in senders {
        sender.await.unwrap();
    }
    let events = state(&entities.get("actor").unwrap()).await.unwrap();
    assert_eq!(events.len(), 8 * 50);
    for sender in 0..8 {
        let of_sender: Vec<_> = events.iter().filter(|event| event.starts_with(&format!("{sender}-"))).collect();
        let expected: Vec<_> = (0..50).map(|number| format!("{sender}-{number}")).collect();
        assert!(of_sender.into_iter().eq(&expected), "commands of one sender keep their order");
    }
    assert!(world.recoveries() > 10, "it rested {} times", world.recoveries());
}

#[tokio::test(start_paused = true)]
async fn entity_that_has_put_commands_aside_does_not_rest() {
    let world = World::new();
    let entities = world.entities(Some(Duration::from_secs(1)));
    let entity = entities.get("actor").unwrap();
    let notes = world.notes.clone();
    make(&entity, move |_, _| Effect::stash(run(move |_, _| Effect::none().then_run(move |_| notes.add("brought back"))))).await;
    entities.passivate(entity.persistence_id());
    seconds(60).await;
    make(&entity, |_, _| Effect::unstash_all()).await;
    seconds(60).await;
    assert_eq!(world.notes.all(), ["recovered  at 0", "brought back"]);
}

#[tokio::test(start_paused = true)]
async fn entity_that_stopped_itself_starts_again_with_the_next_command() {
    let world = World::new();
    let entity = world.entities(None).get("actor").unwrap();
    make(&entity, |_, _| Effect::persist("a".to_owned()).then_stop()).await;
    seconds(1).await;
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
    assert_eq!(world.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn entity_that_its_owner_stopped_is_another_one_when_it_is_asked_for_again() {
    let world = World::new();
    let entities = world.entities(None);
    let entity = entities.get("actor").unwrap();
    persist(&entity, "a").await.unwrap();
    entity.stop();
    assert_eq!(entity.stopped().await, StopReason::Done);
    assert!(matches!(entity.tell(run(|_, _| Effect::none())).await, Err(TellError::Stopped(_))));
    assert_eq!(state(&entities.get("actor").unwrap()).await.unwrap(), ["a"]);
    let never_started = entities.get("another").unwrap();
    never_started.stop();
    assert_eq!(never_started.stopped().await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn superseded_entity_takes_its_journal_back_only_for_a_new_command() {
    let world = World::new();
    let here = world.entities(None).get("actor").unwrap();
    persist(&here, "a").await.unwrap();
    let elsewhere = system(world.store.clone(), 2);
    let there = elsewhere.entities(scripted(&world.notes)).get("actor").unwrap();
    persist(&there, "b").await.unwrap();
    assert!(persist(&here, "lost").await.is_err());
    seconds(60).await;
    persist(&there, "c").await.unwrap();
    persist(&here, "d").await.unwrap();
    assert_eq!(state(&here).await.unwrap(), ["a", "b", "c", "d"]);
}

/// Why an entity stopped, which its owner asked for, and that it is another one when it is asked for again.
async fn stops(entities: &Entities<Scripted>, entity: &ActorRef<Tell>) -> StopReason {
    let stopped = tokio::time::timeout(Duration::from_secs(3600), entity.stopped()).await.expect("a stop is not forgotten");
    let another = entities.get("actor").unwrap();
    assert!(state(&another).await.is_ok(), "it takes commands");
    stopped
}

#[tokio::test(start_paused = true)]
async fn entity_that_is_stopped_during_an_outage_stops_when_it_is_given_up() {
    let world = World::new();
    let supervision = Supervision { restarts_max: 2, ..Supervision::default() };
    let entities = world.system.entities(scripted(&world.notes).supervision(supervision));
    let entity = entities.get("actor").unwrap();
    let mut tries = 0;
    world.store.on_recover(move |_| {
        tries += 1;
        if tries <= 3 { Fate::Fail(unavailable()) } else { Fate::Pass }
    });
    make(&entity, |_, _| Effect::none()).await;
    entity.stop();
    assert_eq!(stops(&entities, &entity).await, StopReason::Failed(unavailable().to_string()));
}

/// As that of a sender on another thread, who has waited for the room.
#[tokio::test(start_paused = true)]
async fn a_command_that_comes_just_as_an_entity_is_given_up_has_all_its_restarts() {
    struct TellsWhenDropped(ActorRef<Tell>);
    impl Drop for TellsWhenDropped {
        fn drop(&mut self) {
            drop(self.0.try_tell(run(|_, _| Effect::persist("late".to_owned()))));
        }
    }
    let world = World::new();
    let supervision = Supervision { restarts_max: 2, ..Supervision::default() };
    let entities = world.system.entities(scripted(&world.notes).supervision(supervision));
    let entity = entities.get("actor").unwrap();
    let mut tries = 0;
    world.store.on_recover(move |_| {
        tries += 1;
        if tries <= 3 + 2 { Fate::Fail(unavailable()) } else { Fate::Pass }
    });
    let tells = TellsWhenDropped(entity.clone());
    make(&entity, move |_, _| {
        drop(tells);
        Effect::persist("given up".to_owned())
    })
    .await;
    seconds(600).await;
    assert_eq!(state(&entity).await.unwrap(), ["late"]);
}

#[tokio::test(start_paused = true)]
async fn entity_that_is_stopped_while_it_is_superseded_stops() {
    let world = World::new();
    let entities = world.entities(None);
    let here = entities.get("actor").unwrap();
    persist(&here, "a").await.unwrap();
    world.store.hold();
    make(&here, |_, _| Effect::persist("lost".to_owned())).await;
    seconds(1).await;
    let elsewhere = system(world.store.clone(), 2);
    let there = elsewhere.entities(scripted(&world.notes)).get("actor").unwrap();
    assert_eq!(state(&there).await.unwrap(), ["a"]);
    here.stop();
    world.store.let_go(9);
    assert_eq!(stops(&entities, &here).await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn entity_that_is_stopped_while_it_stops_itself_stops_for_good() {
    let world = World::new();
    let entities = world.entities(None);
    let entity = entities.get("actor").unwrap();
    world.store.hold();
    make(&entity, |_, _| Effect::persist("a".to_owned()).then_stop()).await;
    seconds(1).await;
    entity.stop();
    world.store.let_go(9);
    assert_eq!(stops(&entities, &entity).await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn name_that_is_none_is_refused() {
    assert!(World::new().entities(None).get("  ").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_question_is_answered_while_entities_rest_on_other_threads() {
    let world = World::new();
    let entities = world.system.entities(scripted(&world.notes).passivate_after(Duration::from_micros(50)).mailbox_room(2));
    let senders = (0..8_usize).map(|sender| {
        let entities = entities.clone();
        tokio::spawn(async move {
            for number in 0..150 {
                let entity = entities.get(format!("actor-{}", (sender + number) % 3)).unwrap();
                assert_eq!(state(&entity).await, Ok(Vec::new()));
                if number % 5 == 0 {
                    entities.passivate(entity.persistence_id());
                    tokio::time::sleep(Duration::from_micros(200)).await;
                }
            }
        })
    });
    for sender in senders.collect::<Vec<_>>() {
        sender.await.unwrap();
    }
    assert!(world.recoveries() > 10, "they rested: {}", world.recoveries());
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "it is about a thread without a runtime")]
async fn an_entity_runs_on_the_systems_runtime_whoever_wakes_it() {
    let world = World::new();
    let entity = world.entities(None).get("actor").unwrap();
    let waking = entity.clone();
    let woken = std::thread::spawn(move || waking.try_tell(run(|_, _| Effect::persist("a".to_owned()))).is_ok());
    assert!(woken.join().unwrap());
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
}

#[test]
fn an_actor_whose_runtime_has_ended_says_so_whether_it_ran_or_rested() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let actors = runtime().block_on(async {
        let entities = World::new().entities(None);
        let [ran, rested] = ["ran", "rested"].map(|name| entities.get(name).unwrap());
        state(&ran).await.unwrap();
        [ran, rested]
    });
    runtime().block_on(async {
        for actor in actors {
            assert!(state(&actor).await.is_err());
            let reason = tokio::time::timeout(PATIENCE, actor.stopped()).await;
            assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
        }
    });
}

#[tokio::test(start_paused = true)]
async fn entity_that_stops_whenever_it_has_recovered_is_not_started_for_ever_by_the_command_that_waits() {
    for (stops, expected) in [(1, Ok(Vec::new())), (100, Err(AskError::NoAnswer))] {
        let world = World::new();
        let notes = world.notes.clone();
        let kind = Starting::kind(move || {
            notes.add("recovered");
            if notes.all().len() <= stops { Effect::stop() } else { Effect::none() }
        });
        let actor = world.system.entities(kind).get("closed").unwrap();
        assert_eq!(actor.ask(PATIENCE, |reply_to| reply_to).await, expected);
        seconds(60).await;
        assert_eq!(world.recoveries(), 2);
    }
}

/// Has the actor persist an event in a minute.
async fn set_timer(actor: &ActorRef<Tell>) {
    let set = known(actor, |context| {
        context.pipe_to_self(async {
            seconds(60).await;
            run(|_, _| Effect::persist("rang".to_owned()))
        });
    });
    set.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn timer_of_a_superseded_entity_does_not_take_the_journal_back() {
    let world = World::new();
    let former = world.entities(None).get("actor").unwrap();
    set_timer(&former).await;
    let newer = system(world.store.clone(), 2).spawn(&scripted(&world.notes), "actor").unwrap();
    persist(&newer, "a").await.unwrap();
    assert_eq!(persist(&former, "stale").await, Err(AskError::NoAnswer));
    seconds(100).await;
    persist(&newer, "b").await.unwrap();
    assert_eq!(world.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn timer_ends_with_an_entity_that_stops_itself_and_outlives_passivation_and_restart() {
    for (end, events) in [(Effect::stop(), 0), (Effect::none(), 1), (Effect::fail("on purpose"), 1)] {
        let world = World::new();
        // With room for one: a timer that is dropped leaves that room.
        let kind = scripted(&world.notes).passivate_after(Duration::from_secs(10)).mailbox_room(1);
        let actor = world.system.entities(kind).get("actor").unwrap();
        set_timer(&actor).await;
        make(&actor, |_, _| end).await;
        seconds(100).await;
        assert_eq!(state(&actor).await.unwrap().len(), events);
    }
}

#[tokio::test(start_paused = true)]
async fn timer_of_a_passivated_entity_does_not_take_the_journal_back_and_a_command_does() {
    let world = World::new();
    let former = world.entities(Some(Duration::from_secs(10))).get("actor").unwrap();
    set_timer(&former).await;
    let newer = system(world.store.clone(), 2).spawn(&scripted(&world.notes), "actor").unwrap();
    persist(&newer, "a").await.unwrap();
    seconds(100).await;
    persist(&newer, "b").await.unwrap();
    assert_eq!(state(&former).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn what_an_entity_has_piped_and_waits_when_it_stops_itself_does_not_wake_it() {
    let world = World::new();
    let actor = world.system.entities(scripted(&world.notes).mailbox_room(1)).get("actor").unwrap();
    make(&actor, |_, context| {
        context.pipe_to_self(async { run(|_, _| Effect::persist("piped".to_owned())) });
        Effect::persist("last".to_owned()).then_stop()
    })
    .await;
    seconds(1).await;
    assert_eq!(world.recoveries(), 1);
    assert_eq!(state(&actor).await.unwrap(), ["last"]);
}

#[tokio::test(start_paused = true)]
async fn entities_that_are_all_stopped_have_handled_what_they_were_sent_and_no_other_starts() {
    let world = World::new();
    let entities = world.entities(None);
    let resting = entities.get("resting").unwrap();
    for name in ["one", "other"] {
        entities.get(name).unwrap().tell(run(|_, _| Effect::persist("told".to_owned()))).await.unwrap();
    }
    assert_eq!(entities.stop_all().await, []);
    assert_eq!(world.recoveries(), 2);
    for refuses in [resting, entities.get("one").unwrap(), entities.get("new").unwrap()] {
        assert_eq!(persist(&refuses, "late").await, Err(AskError::Stopped));
    }
    for name in ["one", "other"] {
        assert_eq!(state(&world.entities(None).get(name).unwrap()).await.unwrap(), ["told"]);
    }
}

#[tokio::test(start_paused = true)]
async fn who_stops_all_entities_hears_of_those_that_drop_their_commands() {
    let world = World::new();
    let entities = world.entities(None);
    let former = entities.get("actor").unwrap();
    persist(&former, "a").await.unwrap();
    persist(&system(world.store.clone(), 2).spawn(&scripted(&world.notes), "actor").unwrap(), "b").await.unwrap();
    former.tell(run(|_, _| Effect::persist("stale".to_owned()))).await.unwrap();
    let given_up = [(former.persistence_id().clone(), StopReason::Superseded)];
    drop(former);
    assert_eq!(entities.stop_all().await, given_up);
    seconds(1).await;
    assert_eq!(entities.stop_all().await, given_up, "so does who asks again, as after a time-out");
}
