//! Entities: actors that start on their first command and are passivated when idle.

use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, AskError, StopReason, TellError};
use cairn_actor::effect::Effect;
use cairn_actor::kind::Supervision;
use cairn_actor::registry::Entities;
use cairn_actor::system::ActorSystem;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_client::memory::MemoryCairn;

use crate::common::intercept::{InterceptingStore, unavailable};
use crate::common::{ASK_TIMEOUT, Notes, Scripted, Starting, Tell, inspect, make, persist, run, scripted, state, system};

struct Fixture {
    notes: Notes,
    store: InterceptingStore,
    system: ActorSystem,
}

impl Fixture {
    fn new() -> Self {
        let store = InterceptingStore::new(MemoryCairn::new().client());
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
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let (first, second) = (entities.get("actor").unwrap(), entities.get("actor").unwrap());
    seconds(9).await;
    assert_eq!(fixture.recoveries(), 0);
    let (one, two) = tokio::join!(persist(&first, "a"), persist(&second, "b"));
    assert_eq!((one, two), (Ok(()), Ok(())));
    assert_eq!(state(&entities.get("actor").unwrap()).await.unwrap(), ["a", "b"]);
    assert_eq!(fixture.recoveries(), 1);
}

#[tokio::test(start_paused = true)]
async fn command_stashed_until_a_piped_stop_does_not_restart_an_entity_endlessly() {
    fn waits() -> Tell {
        run(|_, context| {
            context.pipe_to_self(async {
                seconds(1).await;
                run(|_, _| Effect::stop())
            });
            Effect::stash(waits())
        })
    }
    let fixture = Fixture::new();
    let entity = fixture.entities(None).get("actor").unwrap();
    entity.tell(waits()).await.unwrap();
    seconds(60).await;
    assert_eq!(fixture.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn idle_entity_is_passivated_and_the_next_command_restarts_it() {
    let fixture = Fixture::new();
    let entities = fixture.entities(Some(Duration::from_secs(10)));
    let entity = entities.get("actor").unwrap();
    persist(&entity, "a").await.unwrap();
    for _ in 0..3 {
        seconds(9).await;
        state(&entity).await.unwrap();
    }
    assert_eq!(fixture.recoveries(), 1, "the idle time has not elapsed");
    seconds(11).await;
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
    assert_eq!(fixture.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn requested_passivation_waits_for_queued_commands() {
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let entity = entities.get("actor").unwrap();
    fixture.store.hold();
    for event in ["a", "b", "c"] {
        make(&entity, move |_, _| Effect::persist(event.to_owned())).await;
    }
    seconds(1).await;
    entities.passivate(entity.persistence_id());
    seconds(1).await;
    fixture.store.release(3);
    seconds(1).await;
    assert_eq!(fixture.store.writes().concat().concat(), [1, 2, 3]);
    assert_eq!(fixture.recoveries(), 1);
    assert_eq!(state(&entity).await.unwrap(), ["a", "b", "c"]);
    assert_eq!(fixture.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn no_command_is_lost_across_frequent_passivation() {
    let fixture = Fixture::new();
    let entities = fixture.entities(Some(Duration::from_millis(3)));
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
    assert!(fixture.recoveries() > 10, "only {} recoveries", fixture.recoveries());
}

#[tokio::test(start_paused = true)]
async fn entity_with_stashed_commands_is_not_passivated() {
    let fixture = Fixture::new();
    let entities = fixture.entities(Some(Duration::from_secs(1)));
    let entity = entities.get("actor").unwrap();
    let notes = fixture.notes.clone();
    make(&entity, move |_, _| Effect::stash(run(move |_, _| Effect::none().then_run(move |_| notes.add("brought back"))))).await;
    entities.passivate(entity.persistence_id());
    seconds(60).await;
    make(&entity, |_, _| Effect::unstash_all()).await;
    seconds(60).await;
    assert_eq!(fixture.notes.all(), ["recovered  at 0", "brought back"]);
}

#[tokio::test(start_paused = true)]
async fn entity_that_stopped_itself_starts_again_with_the_next_command() {
    let fixture = Fixture::new();
    let entity = fixture.entities(None).get("actor").unwrap();
    make(&entity, |_, _| Effect::persist("a".to_owned()).then_stop()).await;
    seconds(1).await;
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
    assert_eq!(fixture.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn get_returns_a_new_entity_after_its_owner_stopped_it() {
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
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
    let fixture = Fixture::new();
    let here = fixture.entities(None).get("actor").unwrap();
    persist(&here, "a").await.unwrap();
    let elsewhere = system(fixture.store.clone(), 2);
    let there = elsewhere.entities(scripted(&fixture.notes)).get("actor").unwrap();
    persist(&there, "b").await.unwrap();
    assert!(persist(&here, "lost").await.is_err());
    seconds(60).await;
    persist(&there, "c").await.unwrap();
    persist(&here, "d").await.unwrap();
    assert_eq!(state(&here).await.unwrap(), ["a", "b", "c", "d"]);
}

/// Returns the reason of a stop that the owner requested, and checks that `get` then returns a new entity.
async fn stops(entities: &Entities<Scripted>, entity: &ActorRef<Tell>) -> StopReason {
    let stopped = tokio::time::timeout(Duration::from_secs(3600), entity.stopped()).await.expect("the stop completes");
    let another = entities.get("actor").unwrap();
    assert!(state(&another).await.is_ok(), "it takes commands");
    stopped
}

#[tokio::test(start_paused = true)]
async fn entity_stopped_during_an_outage_stops_after_its_last_restart() {
    let fixture = Fixture::new();
    let supervision = Supervision { restarts_max: 2, ..Supervision::default() };
    let entities = fixture.system.entities(scripted(&fixture.notes).supervision(supervision));
    let entity = entities.get("actor").unwrap();
    (0..3).for_each(|_| fixture.store.next(Call::Recover, Fault::Fail(unavailable())));
    make(&entity, |_, _| Effect::none()).await;
    entity.stop();
    assert_eq!(stops(&entities, &entity).await, StopReason::Failed(unavailable().to_string()));
}

/// Simulates a sender on another thread that was waiting for mailbox capacity.
#[tokio::test(start_paused = true)]
async fn command_that_arrives_as_restarts_run_out_gets_a_fresh_restart_count() {
    struct TellsWhenDropped(ActorRef<Tell>);
    impl Drop for TellsWhenDropped {
        fn drop(&mut self) {
            drop(self.0.try_tell(run(|_, _| Effect::persist("late".to_owned()))));
        }
    }
    let fixture = Fixture::new();
    let supervision = Supervision { restarts_max: 2, ..Supervision::default() };
    let entities = fixture.system.entities(scripted(&fixture.notes).supervision(supervision));
    let entity = entities.get("actor").unwrap();
    (0..3 + 2).for_each(|_| fixture.store.next(Call::Recover, Fault::Fail(unavailable())));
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
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let here = entities.get("actor").unwrap();
    persist(&here, "a").await.unwrap();
    fixture.store.hold();
    make(&here, |_, _| Effect::persist("lost".to_owned())).await;
    seconds(1).await;
    let elsewhere = system(fixture.store.clone(), 2);
    let there = elsewhere.entities(scripted(&fixture.notes)).get("actor").unwrap();
    assert_eq!(state(&there).await.unwrap(), ["a"]);
    here.stop();
    fixture.store.release(9);
    assert_eq!(stops(&entities, &here).await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn entity_stopped_while_stopping_itself_stops_permanently() {
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let entity = entities.get("actor").unwrap();
    fixture.store.hold();
    make(&entity, |_, _| Effect::persist("a".to_owned()).then_stop()).await;
    seconds(1).await;
    entity.stop();
    fixture.store.release(9);
    assert_eq!(stops(&entities, &entity).await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn invalid_persistence_id_is_refused() {
    assert!(Fixture::new().entities(None).get("  ").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_ask_gets_a_reply_while_other_threads_passivate_entities() {
    let fixture = Fixture::new();
    let entities = fixture.system.entities(scripted(&fixture.notes).passivate_after(Duration::from_micros(50)).mailbox_room(2));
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
    assert!(fixture.recoveries() > 10, "only {} recoveries", fixture.recoveries());
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test needs a thread without a runtime")]
async fn entity_runs_on_the_systems_runtime_when_woken_from_another_thread() {
    let fixture = Fixture::new();
    let entity = fixture.entities(None).get("actor").unwrap();
    let waking = entity.clone();
    let woken = std::thread::spawn(move || waking.try_tell(run(|_, _| Effect::persist("a".to_owned()))).is_ok());
    assert!(woken.join().unwrap());
    assert_eq!(state(&entity).await.unwrap(), ["a"]);
}

#[test]
fn running_and_passivated_actors_fail_after_their_runtime_ends() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let actors = runtime().block_on(async {
        let entities = Fixture::new().entities(None);
        let [ran, rested] = ["ran", "rested"].map(|name| entities.get(name).unwrap());
        state(&ran).await.unwrap();
        [ran, rested]
    });
    runtime().block_on(async {
        for actor in actors {
            assert!(state(&actor).await.is_err());
            let reason = tokio::time::timeout(ASK_TIMEOUT, actor.stopped()).await;
            assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
        }
    });
}

#[tokio::test(start_paused = true)]
async fn queued_command_does_not_endlessly_restart_an_entity_that_stops_after_recovery() {
    for (stops, expected) in [(1, Ok(Vec::new())), (100, Err(AskError::NoAnswer))] {
        let fixture = Fixture::new();
        let notes = fixture.notes.clone();
        let kind = Starting::kind(move || {
            notes.add("recovered");
            if notes.all().len() <= stops { Effect::stop() } else { Effect::none() }
        });
        let actor = fixture.system.entities(kind).get("closed").unwrap();
        assert_eq!(actor.ask(ASK_TIMEOUT, |reply_to| reply_to).await, expected);
        seconds(60).await;
        assert_eq!(fixture.recoveries(), 2);
    }
}

/// Makes the actor persist an event after one minute.
async fn set_timer(actor: &ActorRef<Tell>) {
    let set = inspect(actor, |context| {
        context.pipe_to_self(async {
            seconds(60).await;
            run(|_, _| Effect::persist("rang".to_owned()))
        });
    });
    set.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn timer_of_a_superseded_entity_does_not_take_the_journal_back() {
    let fixture = Fixture::new();
    let previous = fixture.entities(None).get("actor").unwrap();
    set_timer(&previous).await;
    let newer = system(fixture.store.clone(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap();
    persist(&newer, "a").await.unwrap();
    assert_eq!(persist(&previous, "stale").await, Err(AskError::NoAnswer));
    seconds(100).await;
    persist(&newer, "b").await.unwrap();
    assert_eq!(fixture.recoveries(), 2);
}

#[tokio::test(start_paused = true)]
async fn timer_ends_with_an_entity_that_stops_itself_and_outlives_passivation_and_restart() {
    for (end, events) in [(Effect::stop(), 0), (Effect::none(), 1), (Effect::fail("on purpose"), 1)] {
        let fixture = Fixture::new();
        // A mailbox of size 1 checks that a dropped timer releases its slot.
        let kind = scripted(&fixture.notes).passivate_after(Duration::from_secs(10)).mailbox_room(1);
        let actor = fixture.system.entities(kind).get("actor").unwrap();
        set_timer(&actor).await;
        make(&actor, |_, _| end).await;
        seconds(100).await;
        assert_eq!(state(&actor).await.unwrap().len(), events);
    }
}

#[tokio::test(start_paused = true)]
async fn timer_of_a_passivated_entity_does_not_take_the_journal_back_but_a_command_does() {
    let fixture = Fixture::new();
    let previous = fixture.entities(Some(Duration::from_secs(10))).get("actor").unwrap();
    set_timer(&previous).await;
    let newer = system(fixture.store.clone(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap();
    persist(&newer, "a").await.unwrap();
    seconds(100).await;
    persist(&newer, "b").await.unwrap();
    assert_eq!(state(&previous).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn queued_piped_result_does_not_wake_an_entity_that_stopped_itself() {
    let fixture = Fixture::new();
    let actor = fixture.system.entities(scripted(&fixture.notes).mailbox_room(1)).get("actor").unwrap();
    make(&actor, |_, context| {
        context.pipe_to_self(async { run(|_, _| Effect::persist("piped".to_owned())) });
        Effect::persist("last".to_owned()).then_stop()
    })
    .await;
    seconds(1).await;
    assert_eq!(fixture.recoveries(), 1);
    assert_eq!(state(&actor).await.unwrap(), ["last"]);
}

#[tokio::test(start_paused = true)]
async fn stop_all_drains_the_mailboxes_and_prevents_new_starts() {
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let passivated = entities.get("resting").unwrap();
    for name in ["one", "other"] {
        entities.get(name).unwrap().tell(run(|_, _| Effect::persist("told".to_owned()))).await.unwrap();
    }
    assert_eq!(entities.stop_all().await, []);
    assert_eq!(fixture.recoveries(), 2);
    for refuses in [passivated, entities.get("one").unwrap(), entities.get("new").unwrap()] {
        assert_eq!(persist(&refuses, "late").await, Err(AskError::Stopped));
    }
    for name in ["one", "other"] {
        assert_eq!(state(&fixture.entities(None).get(name).unwrap()).await.unwrap(), ["told"]);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_all_reports_entities_that_dropped_commands() {
    let fixture = Fixture::new();
    let entities = fixture.entities(None);
    let previous = entities.get("actor").unwrap();
    persist(&previous, "a").await.unwrap();
    persist(&system(fixture.store.clone(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap(), "b").await.unwrap();
    previous.tell(run(|_, _| Effect::persist("stale".to_owned()))).await.unwrap();
    let given_up = [(previous.persistence_id().clone(), StopReason::Superseded)];
    drop(previous);
    assert_eq!(entities.stop_all().await, given_up);
    seconds(1).await;
    assert_eq!(entities.stop_all().await, given_up, "a second call, as after a timeout, reports the same");
}
