//! Actors of a process that ends, while the store fails or another process begins.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::actor_ref::{ActorRef, StopReason};
use cairn_actor::effect::Effect;
use cairn_actor::kind::Supervision;
use cairn_client::memory::MemoryCairn;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::common::meddled::{Fate, Meddled, unavailable};
use crate::common::{Notes, PATIENCE, Scripted, Starting, Tell, make, persist, run, scripted, state, system};

const HOUR: Duration = Duration::from_secs(3_600);

async fn fails_within(time: Duration, actor: &ActorRef<impl Send>) {
    let reason = timeout(time, actor.stopped()).await;
    assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
}

#[tokio::test(start_paused = true)]
async fn actor_that_is_stopped_between_two_tries_takes_the_journal_from_nobody() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let store = Meddled::new(cluster.client());
    store.on_recover(|_| Fate::Fail(unavailable()));
    let old = system(store.clone(), 1).spawn(&scripted(&notes), "actor").unwrap();
    sleep(Duration::from_secs(5)).await;
    old.stop();
    store.on_recover(|_| Fate::Pass);
    let new = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&new, "a").await.unwrap();
    fails_within(Duration::ZERO, &old).await;
    sleep(PATIENCE).await;
    persist(&new, "b").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn actor_that_is_stopped_while_its_claim_is_tried_takes_the_journal_from_nobody() {
    claim_is_given_up_by(async |old| old.stop()).await;
}

#[tokio::test(start_paused = true)]
async fn nor_does_one_with_a_command_that_is_abandoned_when_its_stop_takes_too_long() {
    claim_is_given_up_by(async |old| {
        make(old, |_, _| Effect::none()).await;
        old.stop();
        sleep(Duration::from_secs(5)).await;
        old.abandon();
    })
    .await;
}

async fn claim_is_given_up_by(ending: impl AsyncFnOnce(&ActorRef<Tell>)) {
    let (cluster, notes, is_back) = (MemoryCairn::new(), Notes::default(), Arc::new(Notify::new()));
    let (store, held) = (Meddled::new(cluster.client()), Fate::Held(is_back.clone()));
    store.on_recover(move |_| held.clone());
    let old = system(store, 1).spawn(&scripted(&notes), "actor").unwrap();
    sleep(Duration::from_secs(5)).await;
    ending(&old).await;
    let new = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&new, "a").await.unwrap();
    is_back.notify_one();
    assert_eq!(old.stopped().await, StopReason::Done);
    persist(&new, "b").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn actor_that_is_stopped_while_it_waits_for_its_turn_to_recover_claims_nothing() {
    let (store, notes) = (Meddled::new(MemoryCairn::new().client()), Notes::default());
    store.on_recover(|request| if request.persistence_id.as_str() == "first" { Fate::Hang } else { Fate::Pass });
    let system = ActorSystem::builder(store).seed(1).recoveries_max(1).build();
    let [_first, second] = ["first", "second"].map(|name| system.spawn(&scripted(&notes), name).unwrap());
    sleep(Duration::from_secs(1)).await;
    second.stop();
    assert_eq!(timeout(HOUR, second.stopped()).await, Ok(StopReason::Done));
    assert_eq!(notes.all(), [] as [&str; 0], "nobody has recovered");
}

#[tokio::test(start_paused = true)]
async fn failures_of_long_ago_do_not_count_against_an_actor_that_is_to_stop() {
    let notes = Notes::default();
    let kind = scripted(&notes).supervision(Supervision { restarts_max: 1, ..Supervision::default() });
    let actor = system(MemoryCairn::new().client(), 1).spawn(&kind, "actor").unwrap();
    actor.tell(run(|_, _| Effect::fail("long ago"))).await.unwrap();
    sleep(HOUR).await;
    for effect in [Effect::fail("now"), Effect::persist("a".to_owned())] {
        actor.try_tell(run(|_, _| effect)).unwrap();
    }
    actor.stop();
    assert_eq!(actor.stopped().await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn stop_comes_to_an_end_where_the_store_grants_claims_and_takes_no_write() {
    let store = Meddled::new(MemoryCairn::new().client());
    store.on_write(|_| Fate::Fail(unavailable()));
    let system = system(store, 1);
    let persists_at_its_start = system.spawn(&Starting::kind(|| Effect::persist("a".to_owned())), "one").unwrap();
    let kind = scripted(&Notes::default()).supervision(Supervision { restarts_max: 2, ..Supervision::default() });
    let has_many_commands = system.spawn(&kind, "other").unwrap();
    for _ in 0..100 {
        has_many_commands.tell(run(|_, _| Effect::persist("a".to_owned()))).await.unwrap();
    }
    persists_at_its_start.stop();
    has_many_commands.stop();
    fails_within(HOUR, &persists_at_its_start).await;
    fails_within(HOUR, &has_many_commands).await;
}

#[tokio::test]
async fn handlers_that_persist_on_and_on_can_tell_that_they_are_to_end() {
    fn again() -> Effect<Scripted> {
        Effect::persist_async("a".to_owned()).then(|_, context| if context.is_stopping() { Effect::none() } else { again() })
    }
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    actor.tell(run(|_, _| again())).await.unwrap();
    timeout(PATIENCE, async { while state(&actor).await.unwrap().len() < 3 {} }).await.expect("they go on");
    actor.stop();
    assert_eq!(timeout(PATIENCE, actor.stopped()).await, Ok(StopReason::Done));
}

#[test]
fn a_piped_future_that_panics_does_not_end_a_runtime_like_those_of_a_simulation() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    runtime.build().unwrap().block_on(async {
        let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
        let pipes = run(|_, context| {
            context.pipe_to_self(async { panic!("on purpose") });
            Effect::none()
        });
        actor.tell(pipes).await.unwrap();
        sleep(PATIENCE).await;
        persist(&actor, "a").await.unwrap();
    });
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_a_stop_hears_of_it_although_a_command_panics_as_it_is_dropped() {
    struct MustBeHandled;
    impl Drop for MustBeHandled {
        fn drop(&mut self) {
            panic!("on purpose");
        }
    }
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    actor.recovered().await.unwrap();
    let (guard, waits) = (MustBeHandled, actor.clone());
    // Apart from its deadline, whose timer would have it looked at once more.
    let waiting = tokio::spawn(async move { waits.stopped().await });
    tokio::task::yield_now().await;
    make(&actor, |_, _| Effect::stop()).await;
    make(&actor, move |_, _| unreachable!("it comes behind the stop: {:p}", &guard)).await;
    assert_eq!(timeout(Duration::from_secs(60), waiting).await.unwrap().unwrap(), StopReason::Done);
}
