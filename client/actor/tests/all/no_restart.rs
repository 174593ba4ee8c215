//! Cases in which an actor ends instead of restarting, because another incarnation owns its journal or it was stopped.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::Setup;
use cairn_actor::actor_ref::{AskError, StopReason};
use cairn_actor::effect::Effect;
use cairn_actor::kind::{Supervision, WriteRetry};
use cairn_actor::recovery::Recovery;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_client::Error;
use cairn_client::memory::MemoryCairn;
use tokio::sync::Notify;

use crate::common::intercept::{InterceptingStore, unavailable, unknown};
use crate::common::{ASK_TIMEOUT, Notes, Starting, make, persist, scripted, state, system};

#[tokio::test(start_paused = true)]
async fn failed_actor_does_not_take_the_journal_from_a_newer_writer() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let store = InterceptingStore::new(cluster.client());
    let retry = WriteRetry { time: Duration::from_secs(5), ..WriteRetry::default() };
    let old = system(store.clone(), 1).spawn(&scripted(&notes).write_retry(retry), "actor").unwrap();
    persist(&old, "a").await.unwrap();
    store.on(Call::Write, |_| Fault::Fail(unavailable()));
    let newer = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    assert_eq!(persist(&old, "c").await, Err(AskError::NoAnswer));
    assert_eq!(tokio::time::timeout(ASK_TIMEOUT, old.stopped()).await, Ok(StopReason::Superseded));
    persist(&newer, "d").await.unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a", "b", "d"]);
    let recovered = notes.all().iter().filter(|note| note.starts_with("recovered")).count();
    assert_eq!(recovered, 2, "the newer incarnation never had to recover again: {:?}", notes.all());
}

#[tokio::test(start_paused = true)]
async fn actor_restarted_while_still_running_does_not_take_the_journal_from_a_newer_writer() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let setup = Setup::new(system(cluster.client(), 1), scripted(&notes), "actor");
    // A killed actor's behavior can still be running like this.
    let running = setup.start().unwrap();
    persist(&running, "a").await.unwrap();
    let newer = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    let again = setup.start().unwrap();
    assert_eq!(tokio::time::timeout(ASK_TIMEOUT, again.stopped()).await, Ok(StopReason::Superseded));
    persist(&newer, "c").await.unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn restarted_actor_is_not_superseded_by_the_late_claim_of_its_predecessor() {
    let notes = Notes::default();
    let setup = Setup::new(system(MemoryCairn::new().client(), 1), scripted(&notes), "actor");
    persist(&setup.start().unwrap(), "a").await.unwrap();
    // No task runs between the two starts, so the first one claims after the second exists.
    let (_killed, again) = (setup.start().unwrap(), setup.start().unwrap());
    persist(&again, "b").await.unwrap();
    assert_eq!(state(&again).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn actor_killed_during_its_first_recovery_does_not_take_the_journal_from_its_next_incarnation() {
    let (store, notes) = (InterceptingStore::new(MemoryCairn::new().client()), Notes::default());
    let setup = Setup::new(system(store.clone(), 1), scripted(&notes), "actor");
    let release = Arc::new(Notify::new());
    store.next(Call::Recover, Fault::Hold(release.clone()));
    let killed = setup.start().unwrap();
    while store.recoveries().running == 0 {
        tokio::task::yield_now().await;
    }
    let again = setup.start().unwrap();
    persist(&again, "a").await.unwrap();
    release.notify_one();
    assert_eq!(tokio::time::timeout(ASK_TIMEOUT, killed.stopped()).await, Ok(StopReason::Superseded));
    persist(&again, "b").await.unwrap();
    assert_eq!(state(&again).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn actor_does_not_mistake_its_own_claim_for_anothers_after_a_lost_response() {
    let (store, notes) = (InterceptingStore::new(MemoryCairn::new().client()), Notes::default());
    let actor = system(store.clone(), 1).spawn(&scripted(&notes), "actor").unwrap();
    persist(&actor, "a").await.unwrap();
    (0..3).for_each(|_| store.next(Call::Recover, Fault::FailAfter(unknown())));
    make(&actor, |_, _| Effect::fail("enough")).await;
    persist(&actor, "b").await.unwrap();
    assert_eq!(state(&actor).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn stop_before_a_manual_recovery_ends_the_actor_and_fails_pending_asks() {
    let notes = Notes::default();
    let system = system(MemoryCairn::new().client(), 1);
    let (actor, recovery) = system.spawn_waiting(&scripted(&notes), "actor").unwrap();
    let asked = actor.clone();
    let answer = tokio::spawn(async move { state(&asked).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    actor.stop();
    assert_eq!(tokio::time::timeout(ASK_TIMEOUT, actor.stopped()).await, Ok(StopReason::Done));
    assert_eq!(answer.await.unwrap(), Err(AskError::NoAnswer));
    recovery.start(Recovery::default());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(notes.all(), [""; 0], "a stopped actor does not recover");
}

#[tokio::test(start_paused = true)]
async fn manual_recovery_right_after_a_stop_does_not_start_the_actor() {
    let notes = Notes::default();
    let (actor, recovery) = system(MemoryCairn::new().client(), 1).spawn_waiting(&scripted(&notes), "actor").unwrap();
    actor.stop();
    recovery.start(Recovery::default());
    assert_eq!((actor.stopped().await, notes.all()), (StopReason::Done, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn actor_that_stops_itself_after_a_manual_recovery_fails_pending_asks() {
    let system = system(MemoryCairn::new().client(), 1);
    let (actor, recovery) = system.spawn_waiting(&Starting::kind(Effect::stop), "actor").unwrap();
    let asked = actor.clone();
    let answer = tokio::spawn(async move { asked.ask(ASK_TIMEOUT, |reply_to| reply_to).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    recovery.start(Recovery::default());
    assert_eq!(tokio::time::timeout(ASK_TIMEOUT, actor.stopped()).await, Ok(StopReason::Done));
    assert_eq!(answer.await.unwrap(), Err(AskError::NoAnswer));
}

#[tokio::test(start_paused = true)]
async fn manual_recovery_bounds_do_not_apply_to_a_restart() {
    let system = system(MemoryCairn::new().client(), 1);
    let (actor, recovery) = system.spawn_waiting(&scripted(&Notes::default()), "actor").unwrap();
    recovery.start(Recovery { max: 1, ..Recovery::default() });
    for event in ["a", "b"] {
        persist(&actor, event).await.unwrap();
    }
    make(&actor, |_, _| Effect::fail("crash")).await;
    assert_eq!(state(&actor).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn full_store_does_not_stop_the_actor_permanently() {
    let store = InterceptingStore::new(MemoryCairn::new().client());
    let short_retry = WriteRetry { time: Duration::from_secs(1), ..WriteRetry::default() };
    let actor = system(store.clone(), 1).spawn(&scripted(&Notes::default()).write_retry(short_retry), "actor").unwrap();
    store.on(Call::Write, |_| Fault::Fail(Error::ReadOnly { message: "full".to_owned() }));
    for _ in 0..2 * Supervision::default().restarts_max {
        assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    }
    store.heal();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(persist(&actor, "a").await, Ok(()));
}
