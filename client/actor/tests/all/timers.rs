//! Timers: commands that an incarnation schedules for itself.

use std::time::Duration;

use cairn_actor::actor_ref::ActorRef;
use cairn_actor::effect::Effect;
use cairn_client::memory::MemoryCairn;

use crate::bounds::on_a_slow_store;
use crate::common::{Notes, Tell, make, run, scripted, state, system};

const SECOND: Duration = Duration::from_secs(1);

/// An entity that is passivated after one idle minute.
fn entity() -> ActorRef<Tell> {
    let kind = scripted(&Notes::default()).passivate_after(SECOND * 60);
    system(MemoryCairn::new().client(), 1).entities(kind).get("actor").unwrap()
}

fn persists(event: &'static str) -> Tell {
    run(|_, _| Effect::persist(event.to_owned()))
}

#[tokio::test(start_paused = true)]
async fn timers_fire_once_in_deadline_order_and_a_key_replaces_its_timer() {
    let actor = entity();
    make(&actor, |_, context| {
        for (key, seconds, event) in [("a", 1, "replaced"), ("b", 2, "first"), ("c", 2, "second"), ("a", 4, "third")] {
            context.start_timer(key, SECOND * seconds, persists(event));
        }
        context.start_timer("never", Duration::MAX, persists("never"));
        Effect::none()
    })
    .await;
    tokio::time::sleep(SECOND * 3).await;
    assert_eq!(state(&actor).await.unwrap(), ["first", "second"]);
    tokio::time::sleep(SECOND * 30).await;
    assert_eq!(state(&actor).await.unwrap(), ["first", "second", "third"]);
}

#[tokio::test(start_paused = true)]
async fn canceled_timer_does_not_fire_even_if_it_was_due() {
    let actor = entity();
    make(&actor, |_, context| {
        let cancels = run(|_, context| {
            let results = [context.is_timer_active("second"), context.cancel_timer("second"), context.cancel_timer("first")];
            Effect::persist(format!("{results:?}"))
        });
        context.start_timer("first", SECOND, cancels);
        context.start_timer("second", SECOND, persists("cancelled"));
        Effect::none()
    })
    .await;
    tokio::time::sleep(SECOND * 30).await;
    assert_eq!(state(&actor).await.unwrap(), ["[true, true, false]"]);
}

#[tokio::test(start_paused = true)]
async fn timer_is_canceled_however_its_incarnation_ends() {
    for end in [Effect::stop(), Effect::fail("on purpose"), Effect::none()] {
        let actor = entity();
        make(&actor, |_, context| {
            context.start_timer("late", SECOND * 100, persists("late"));
            end
        })
        .await;
        tokio::time::sleep(SECOND * 200).await;
        assert_eq!(state(&actor).await.unwrap(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn constantly_due_timer_does_not_starve_other_commands() {
    fn ticks(left: u32) -> Tell {
        run(move |_, context| {
            if left > 0 {
                context.start_timer("tick", Duration::ZERO, ticks(left - 1));
            }
            Effect::persist("tick".to_owned())
        })
    }
    let actor = entity();
    for command in [ticks(9), persists("told")] {
        actor.tell(command).await.unwrap();
    }
    tokio::time::sleep(SECOND).await;
    let events = state(&actor).await.unwrap();
    assert!(events.len() == 11 && events[..3].contains(&"told".to_owned()), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn command_that_arrived_in_time_cancels_a_timer_that_expired_while_the_actor_was_busy() {
    let actor = on_a_slow_store();
    make(&actor, |_, context| {
        context.start_timer("patience", SECOND / 2, persists("too late"));
        Effect::persist("asked".to_owned())
    })
    .await;
    actor.tell(run(|_, context| Effect::persist(context.cancel_timer("patience").to_string()))).await.unwrap();
    tokio::time::sleep(SECOND * 9).await;
    assert_eq!(state(&actor).await.unwrap(), ["asked", "true"]);
}

#[tokio::test(start_paused = true)]
async fn timer_that_fires_faster_than_writes_complete_does_not_block_a_stop() {
    fn tick() -> Tell {
        run(|_, context| {
            context.start_timer("tick", SECOND / 4, tick());
            Effect::persist_async("tick".to_owned())
        })
    }
    let actor = on_a_slow_store();
    actor.tell(tick()).await.unwrap();
    tokio::time::sleep(SECOND * 5).await;
    actor.stop();
    tokio::time::timeout(SECOND * 5, actor.stopped()).await.expect("it stops");
}

#[tokio::test(start_paused = true)]
async fn repeated_timer_does_not_pile_up_while_the_actor_is_busy_and_can_be_canceled() {
    let actor = on_a_slow_store();
    make(&actor, |_, context| {
        context.start_repeated_timer("tick", SECOND / 10, || persists("tick"));
        context.start_timer("late", SECOND * 10, persists("late"));
        Effect::none()
    })
    .await;
    // The third tick is being written.
    tokio::time::sleep(SECOND * 5 / 2).await;
    make(&actor, |_, context| {
        assert!(context.is_timer_active("tick"));
        context.cancel_all_timers();
        Effect::none()
    })
    .await;
    tokio::time::sleep(SECOND * 30).await;
    assert_eq!(state(&actor).await.unwrap(), ["tick"; 3]);
}

/// Uses the real clock, whose timers have millisecond resolution.
#[tokio::test]
async fn due_timer_fires_before_its_entity_is_passivated() {
    let entities = system(MemoryCairn::new().client(), 1).entities(scripted(&Notes::default()));
    let actor = entities.get("actor").unwrap();
    make(&actor, |_, context| {
        context.start_timer("at once", Duration::ZERO, persists("due"));
        Effect::none()
    })
    .await;
    entities.passivate(actor.persistence_id());
    tokio::time::sleep(SECOND / 10).await;
    assert_eq!(state(&actor).await.unwrap(), ["due"]);
}
