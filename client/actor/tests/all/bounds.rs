//! Back-pressure: an actor's mailbox, stash, pending events and write size stay bounded at any command rate.

use std::time::Duration;

use cairn_actor::actor_ref::ActorRef;
use cairn_actor::effect::Effect;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::memory::MemoryCairn;

use crate::common::{Notes, Tell, make, run, scripted, state, system};

const SECOND: Duration = Duration::from_secs(1);

/// Each write takes a second.
pub fn on_a_slow_store() -> ActorRef<Tell> {
    let store = FaultyStore::new(MemoryCairn::new().client());
    store.inject(|call, _| Fault::Delay(if call == Call::Write { SECOND } else { Duration::ZERO }));
    system(store, 1).spawn(&scripted(&Notes::default()), "actor").unwrap()
}

#[tokio::test(start_paused = true)]
async fn commands_wait_when_4096_events_are_pending() {
    let (actor, handled) = (on_a_slow_store(), Notes::default());
    for _ in 0..5_000 {
        let handled = handled.clone();
        make(&actor, move |_, _| {
            handled.add("");
            Effect::persist_async(String::new())
        })
        .await;
    }
    tokio::time::sleep(SECOND / 2).await;
    assert_eq!(handled.all().len(), 4_096);
    assert_eq!(state(&actor).await.unwrap().len(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn by_default_a_mailbox_takes_4096_commands() {
    let actor = on_a_slow_store();
    let taken = (0..5_000).filter(|_| actor.try_tell(run(|_, _| Effect::none())).is_ok());
    assert_eq!(taken.count(), 4_096);
}

#[tokio::test(start_paused = true)]
async fn by_default_a_stash_takes_4096_commands_and_drops_the_next() {
    let (actor, handled) = (on_a_slow_store(), Notes::default());
    for _ in 0..5_000 {
        let handled = handled.clone();
        let later = run(move |_, _| {
            handled.add("");
            Effect::none()
        });
        make(&actor, |_, _| Effect::stash(later)).await;
    }
    make(&actor, |_, _| Effect::unstash_all()).await;
    state(&actor).await.unwrap();
    assert_eq!(handled.all().len(), 4_096);
}

#[tokio::test(start_paused = true)]
async fn pending_events_above_the_write_limit_are_split_across_writes() {
    let actor = on_a_slow_store();
    for _ in 0..10 {
        make(&actor, |_, _| Effect::persist_async("x".repeat(900_000))).await;
    }
    assert_eq!(state(&actor).await.unwrap().len(), 10);
}

/// A command that enqueues a copy of itself and then persists an event.
fn endless() -> Tell {
    run(|_, context| {
        context.myself().try_tell(endless()).unwrap_or_else(|_| panic!("the mailbox is full"));
        Effect::persist("busy".to_owned())
    })
}

#[tokio::test(start_paused = true)]
async fn timer_fires_even_if_the_mailbox_is_never_empty() {
    let actor = on_a_slow_store();
    make(&actor, |_, context| {
        context.start_timer("key", SECOND * 3, run(|_, _| Effect::persist("timer".to_owned())));
        Effect::none()
    })
    .await;
    actor.tell(endless()).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    tokio::time::sleep(SECOND * 10).await;
    assert!(state(&actor).await.unwrap().contains(&"timer".to_owned()));
}
