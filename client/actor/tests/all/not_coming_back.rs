//! Actors that end instead of coming back: another incarnation has their journal, or they were stopped before.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::Setup;
use cairn_actor::actor_ref::{AskError, StopReason};
use cairn_actor::effect::Effect;
use cairn_actor::kind::{Supervision, WriteRetry};
use cairn_actor::recovery::Recovery;
use cairn_client::Error;
use cairn_client::memory::MemoryCairn;
use tokio::sync::Notify;

use crate::common::meddled::{Fate, Meddled, unavailable, unknown};
use crate::common::{Notes, PATIENCE, Starting, make, persist, scripted, state, system};

#[tokio::test(start_paused = true)]
async fn actor_that_failed_does_not_take_the_journal_from_who_has_claimed_it_since() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let store = Meddled::new(cluster.client());
    let retry = WriteRetry { time: Duration::from_secs(5), ..WriteRetry::default() };
    let old = system(store.clone(), 1).spawn(&scripted(&notes).write_retry(retry), "actor").unwrap();
    persist(&old, "a").await.unwrap();
    store.on_write(|_| Fate::Fail(unavailable()));
    let newer = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    assert_eq!(persist(&old, "c").await, Err(AskError::NoAnswer));
    assert_eq!(tokio::time::timeout(PATIENCE, old.stopped()).await, Ok(StopReason::Superseded));
    persist(&newer, "d").await.unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a", "b", "d"]);
    let recovered = notes.all().iter().filter(|note| note.starts_with("recovered")).count();
    assert_eq!(recovered, 2, "the newer one has never lost it: {:?}", notes.all());
}

#[tokio::test(start_paused = true)]
async fn actor_started_again_while_it_still_runs_does_not_take_the_journal_from_who_has_claimed_it_since() {
    let (cluster, notes) = (MemoryCairn::new(), Notes::default());
    let setup = Setup::new(system(cluster.client(), 1), scripted(&notes), "actor");
    // As a supervisor leaves one that it has killed.
    let running = setup.start().unwrap();
    persist(&running, "a").await.unwrap();
    let newer = system(cluster.client(), 2).spawn(&scripted(&notes), "actor").unwrap();
    persist(&newer, "b").await.unwrap();
    let again = setup.start().unwrap();
    assert_eq!(tokio::time::timeout(PATIENCE, again.stopped()).await, Ok(StopReason::Superseded));
    persist(&newer, "c").await.unwrap();
    assert_eq!(state(&newer).await.unwrap(), ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn actor_started_again_before_its_last_incarnation_has_claimed_is_not_superseded_by_that() {
    let notes = Notes::default();
    let setup = Setup::new(system(MemoryCairn::new().client(), 1), scripted(&notes), "actor");
    persist(&setup.start().unwrap(), "a").await.unwrap();
    // Nothing runs between these two: the first of them claims when the second is there.
    let (_killed, again) = (setup.start().unwrap(), setup.start().unwrap());
    persist(&again, "b").await.unwrap();
    assert_eq!(state(&again).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn actor_killed_during_its_first_recovery_does_not_take_the_journal_from_its_next_incarnation() {
    let (store, notes) = (Meddled::new(MemoryCairn::new().client()), Notes::default());
    let setup = Setup::new(system(store.clone(), 1), scripted(&notes), "actor");
    let let_go = Arc::new(Notify::new());
    let mut fates = vec![Fate::Held(let_go.clone())];
    store.on_recover(move |_| fates.pop().unwrap_or(Fate::Pass));
    let killed = setup.start().unwrap();
    while store.recovering().now == 0 {
        tokio::task::yield_now().await;
    }
    let again = setup.start().unwrap();
    persist(&again, "a").await.unwrap();
    let_go.notify_one();
    assert_eq!(tokio::time::timeout(PATIENCE, killed.stopped()).await, Ok(StopReason::Superseded));
    persist(&again, "b").await.unwrap();
    assert_eq!(state(&again).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn actor_whose_claim_was_made_and_its_answer_lost_is_not_taken_for_another() {
    let (store, notes) = (Meddled::new(MemoryCairn::new().client()), Notes::default());
    let actor = system(store.clone(), 1).spawn(&scripted(&notes), "actor").unwrap();
    persist(&actor, "a").await.unwrap();
    let mut claims = 0;
    store.on_recover(move |_| {
        claims += 1;
        if claims <= 3 { Fate::FailAfter(unknown()) } else { Fate::Pass }
    });
    make(&actor, |_, _| Effect::fail("enough")).await;
    persist(&actor, "b").await.unwrap();
    assert_eq!(state(&actor).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn actor_that_is_stopped_before_its_manual_recovery_ends_and_whoever_waits_is_told() {
    let notes = Notes::default();
    let system = system(MemoryCairn::new().client(), 1);
    let (actor, recovery) = system.spawn_waiting(&scripted(&notes), "actor").unwrap();
    let asked = actor.clone();
    let answer = tokio::spawn(async move { state(&asked).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    actor.stop();
    assert_eq!(tokio::time::timeout(PATIENCE, actor.stopped()).await, Ok(StopReason::Done));
    assert_eq!(answer.await.unwrap(), Err(AskError::NoAnswer));
    recovery.start(Recovery::default());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(notes.all(), [""; 0], "it is not brought back");
}

#[tokio::test(start_paused = true)]
async fn nor_is_it_by_a_start_right_behind_the_stop() {
    let notes = Notes::default();
    let (actor, recovery) = system(MemoryCairn::new().client(), 1).spawn_waiting(&scripted(&notes), "actor").unwrap();
    actor.stop();
    recovery.start(Recovery::default());
    assert_eq!((actor.stopped().await, notes.all()), (StopReason::Done, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn actor_that_stops_itself_when_its_manual_recovery_is_completed_ends_and_whoever_waits_is_told() {
    let system = system(MemoryCairn::new().client(), 1);
    let (actor, recovery) = system.spawn_waiting(&Starting::kind(Effect::stop), "actor").unwrap();
    let asked = actor.clone();
    let answer = tokio::spawn(async move { asked.ask(PATIENCE, |reply_to| reply_to).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    recovery.start(Recovery::default());
    assert_eq!(tokio::time::timeout(PATIENCE, actor.stopped()).await, Ok(StopReason::Done));
    assert_eq!(answer.await.unwrap(), Err(AskError::NoAnswer));
}

#[tokio::test(start_paused = true)]
async fn bounds_of_a_manual_recovery_do_not_come_back_with_a_restart() {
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
async fn actor_is_not_stopped_for_good_by_a_store_that_is_full() {
    let store = Meddled::new(MemoryCairn::new().client());
    let hasty = WriteRetry { time: Duration::from_secs(1), ..WriteRetry::default() };
    let actor = system(store.clone(), 1).spawn(&scripted(&Notes::default()).write_retry(hasty), "actor").unwrap();
    store.on_write(|_| Fate::Fail(Error::ReadOnly { message: "full".to_owned() }));
    for _ in 0..2 * Supervision::default().restarts_max {
        assert_eq!(persist(&actor, "a").await, Err(AskError::NoAnswer));
    }
    store.on_write(|_| Fate::Pass);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(persist(&actor, "a").await, Ok(()));
}
