//! Stopping actors while the store is failing or another process is starting.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::actor_ref::{ActorRef, StopReason};
use cairn_actor::effect::Effect;
use cairn_actor::kind::Supervision;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_client::memory::MemoryCairn;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::common::intercept::{InterceptingStore, unavailable};
use crate::common::{ASK_TIMEOUT, Notes, Scripted, Starting, Tell, make, persist, run, scripted, state, system};

const HOUR: Duration = Duration::from_secs(3_600);

async fn fails_within(time: Duration, actor: &ActorRef<impl Send>) {
    let reason = timeout(time, actor.stopped()).await;
    assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
}

#[tokio::test(start_paused = true)]
async fn actor_stopped_between_recovery_attempts_does_not_take_the_journal() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let store = InterceptingStore::new(cluster.client());
    store.on(Call::Recover, |_| Fault::Fail(unavailable()));
    let old = system(store.clone(), 1).spawn(&scripted(&notes), "actor").unwrap();
    sleep(Duration::from_secs(5)).await;
    old.stop();
    store.heal();
    let new = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&new, "a").await.unwrap();
    fails_within(Duration::ZERO, &old).await;
    sleep(ASK_TIMEOUT).await;
    persist(&new, "b").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn actor_stopped_during_its_claim_does_not_take_the_journal() {
    assert_claim_is_canceled_by(async |old| old.stop()).await;
}

#[tokio::test(start_paused = true)]
async fn actor_abandoned_with_a_queued_command_does_not_take_the_journal() {
    assert_claim_is_canceled_by(async |old| {
        make(old, |_, _| Effect::none()).await;
        old.stop();
        sleep(Duration::from_secs(5)).await;
        cairn_actor::internals::abandon(old);
    })
    .await;
}

async fn assert_claim_is_canceled_by(ending: impl AsyncFnOnce(&ActorRef<Tell>)) {
    let (cluster, notes, is_back) = (MemoryCairn::new(), Notes::default(), Arc::new(Notify::new()));
    let (store, held) = (InterceptingStore::new(cluster.client()), Fault::Hold(is_back.clone()));
    store.on(Call::Recover, move |_| held.clone());
    let old = system(store.clone(), 1).spawn(&scripted(&notes), "actor").unwrap();
    sleep(Duration::from_secs(5)).await;
    ending(&old).await;
    let new = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&new, "a").await.unwrap();
    is_back.notify_one();
    assert_eq!(old.stopped().await, StopReason::Done);
    persist(&new, "b").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn actor_stopped_while_waiting_for_a_recovery_permit_does_not_claim() {
    let (store, notes) = (InterceptingStore::new(MemoryCairn::new().client()), Notes::default());
    store.on(Call::Recover, |name| if name.as_str() == "first" { Fault::Silence } else { Fault::None });
    let system = ActorSystem::builder(store.clone()).seed(1).recoveries_max(1).build();
    let [_first, second] = ["first", "second"].map(|name| system.spawn(&scripted(&notes), name).unwrap());
    sleep(Duration::from_secs(1)).await;
    second.stop();
    assert_eq!(timeout(HOUR, second.stopped()).await, Ok(StopReason::Done));
    assert_eq!(notes.all(), [] as [&str; 0], "no actor has recovered");
}

#[tokio::test(start_paused = true)]
async fn old_failures_do_not_count_against_a_stopping_actor() {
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
async fn stop_completes_if_the_store_grants_claims_but_refuses_writes() {
    let store = InterceptingStore::new(MemoryCairn::new().client());
    store.on(Call::Write, |_| Fault::Fail(unavailable()));
    let system = system(store.clone(), 1);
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
async fn handlers_that_persist_in_a_loop_can_detect_a_stop() {
    fn again() -> Effect<Scripted> {
        Effect::persist_async("a".to_owned()).then(|_, context| if context.is_stopping() { Effect::none() } else { again() })
    }
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    actor.tell(run(|_, _| again())).await.unwrap();
    timeout(ASK_TIMEOUT, async { while state(&actor).await.unwrap().len() < 3 {} }).await.expect("the handlers keep persisting");
    actor.stop();
    assert_eq!(timeout(ASK_TIMEOUT, actor.stopped()).await, Ok(StopReason::Done));
}

#[test]
fn panic_in_a_piped_future_does_not_shut_down_a_runtime_that_stops_on_panics() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    runtime.build().unwrap().block_on(async {
        let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
        let pipes = run(|_, context| {
            context.pipe_to_self(async { panic!("on purpose") });
            Effect::none()
        });
        actor.tell(pipes).await.unwrap();
        sleep(ASK_TIMEOUT).await;
        persist(&actor, "a").await.unwrap();
    });
}

#[tokio::test(start_paused = true)]
async fn stopped_resolves_even_if_a_dropped_command_panics() {
    struct MustBeHandled;
    impl Drop for MustBeHandled {
        fn drop(&mut self) {
            panic!("on purpose");
        }
    }
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    actor.recovered().await.unwrap();
    let (guard, waits) = (MustBeHandled, actor.clone());
    // Wait in a separate task, so that the timeout's timer cannot hide a missed wakeup by polling again.
    let waiting = tokio::spawn(async move { waits.stopped().await });
    tokio::task::yield_now().await;
    make(&actor, |_, _| Effect::stop()).await;
    make(&actor, move |_, _| unreachable!("this command is queued after the stop: {:p}", &guard)).await;
    assert_eq!(timeout(Duration::from_secs(60), waiting).await.unwrap().unwrap(), StopReason::Done);
}
