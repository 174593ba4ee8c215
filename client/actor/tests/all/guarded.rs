//! Actors on a store with circuit breakers. An outage causes delays, but never loses an event or misreports an outcome.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::circuit_breaker::{CircuitBreakerSettings, CircuitState, Guard, GuardedStore};
use cairn_actor::kind::WriteRetry;
use cairn_actor::store::JournalStore;
use cairn_actor::testing::faulty::{self, Call, FaultyStore};
use cairn_actor::{Effect, Setup, StopReason, Supervision};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Error, PersistenceId};
use cairn_machine::Slice;

use crate::common::{Notes, Starting, persist, scripted, state, system};

const ID: &str = "account-1";

fn guarded(memory: &MemoryCairn) -> Arc<GuardedStore<Cairn>> {
    let client = memory.builder().deadline(Duration::from_secs(1)).build().unwrap();
    let journals =
        CircuitBreakerSettings { failures_max: 3, reset_timeout: Duration::from_secs(10), ..CircuitBreakerSettings::journal() };
    Arc::new(GuardedStore::with_settings(client, journals.without_backoff(), CircuitBreakerSettings::snapshots(), 1))
}

async fn highest(memory: &MemoryCairn) -> u64 {
    memory.client().journal(ID).unwrap().highest().await.unwrap().highest.0
}

#[tokio::test(start_paused = true)]
async fn outage_delays_events_and_each_is_stored_once() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    let notes = Notes::default();
    let actor = system(store.clone(), 1).spawn(&scripted(&notes), ID).unwrap();
    persist(&actor, "before").await.unwrap();

    memory.stop(0);
    let outage = async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let state = store.journals()[0].state();
        memory.start(0);
        state
    };
    let (during, state_then) = tokio::join!(persist(&actor, "during"), outage);
    assert_eq!((during, state_then), (Ok(()), CircuitState::Open));
    assert_eq!(store.journals()[0].state(), CircuitState::Closed);
    assert_eq!(state(&actor).await.unwrap(), ["before", "during"]);
    assert_eq!(highest(&memory).await, 2);
    assert_eq!(notes.all(), ["recovered  at 0"], "the actor did not even restart");
}

#[tokio::test(start_paused = true)]
async fn possibly_stored_write_stays_unknown_while_the_breaker_is_open() {
    let memory = MemoryCairn::new();
    let notes = Notes::default();
    let retry = WriteRetry { time: Duration::from_secs(30), ..WriteRetry::default() };
    let kind = scripted(&notes).write_retry(retry).supervision(Supervision::STOP);
    let store = guarded(&memory);
    let actor = system(store.clone(), 1).spawn(&kind, ID).unwrap();
    persist(&actor, "before").await.unwrap();

    // The first attempt executes but its response is lost. Then the cluster is unreachable.
    let mut attempts = 0;
    memory.inject(move |_| {
        attempts += 1;
        if attempts == 1 { Fault::LoseAnswer } else { Fault::LoseRequest }
    });
    assert!(persist(&actor, "lost").await.is_err());
    assert!(matches!(actor.stopped().await, StopReason::Failed(_)));
    let noted = notes.all();
    assert_eq!(noted, ["recovered  at 0", "Unknown lost at 2..=2"]);
    let refused = store.highest(&PersistenceId::new(ID).unwrap()).await;
    assert!(matches!(refused, Err(Error::Unavailable { .. })), "the breaker is open: {refused:?}");

    memory.inject(|_| Fault::None);
    assert_eq!(highest(&memory).await, 2, "the write was stored");
}

const SHARDS: u16 = 2;

fn shard_of(persistence_id: &PersistenceId) -> u16 {
    Slice::of(persistence_id).shard(SHARDS).0
}

#[tokio::test(start_paused = true)]
async fn unreachable_shard_does_not_block_actors_of_another_shard() {
    let ids = || (0..).map(|number| PersistenceId::new(format!("account-{number}")).unwrap());
    let id_in = |shard| ids().find(|id| shard_of(id) == shard).unwrap();
    let memory = MemoryCairn::new();
    let client = memory.builder().deadline(Duration::from_secs(1)).build().unwrap();
    let settings = CircuitBreakerSettings { failures_max: 3, ..CircuitBreakerSettings::journal() };
    let store = GuardedStore::with_settings(client, settings, CircuitBreakerSettings::snapshots(), 1).per_shard(SHARDS);
    let names: Vec<_> = store.journals().iter().map(Guard::name).collect();
    assert_eq!(names, ["journals of shard 0", "journals of shard 1"]);
    let store = Arc::new(store);
    let kind = scripted(&Notes::default()).supervision(Supervision::STOP);
    let system = system(store.clone(), 1);
    let (near, far) = (system.spawn(&kind, id_in(0).as_str()).unwrap(), system.spawn(&kind, id_in(1).as_str()).unwrap());
    persist(&near, "before").await.unwrap();
    persist(&far, "before").await.unwrap();

    memory.inject(|command| if shard_of(command.persistence_id()) == 1 { Fault::LoseRequest } else { Fault::None });
    assert!(persist(&far, "lost").await.is_err());
    let states: Vec<_> = store.journals().iter().map(Guard::state).collect();
    assert_eq!(states, [CircuitState::Closed, CircuitState::Open]);
    assert_eq!(persist(&near, "meanwhile").await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn restarts_by_an_external_supervisor_are_paced_while_the_breaker_is_open() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    let setup = Setup::new(system(store.clone(), 1), scripted(&Notes::default()), ID);
    memory.stop(0);
    let (mut was_open, mut failed_at) = (false, Vec::new());
    for _ in 0..7 {
        assert!(matches!(setup.start().unwrap().stopped().await, StopReason::Failed(_)));
        failed_at.push(tokio::time::Instant::now());
        was_open |= store.journals().first().is_some_and(|breaker| breaker.state() == CircuitState::Open);
    }
    let pauses: Vec<_> = failed_at.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(was_open && pauses.iter().all(|pause| *pause >= Duration::from_secs(5)), "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn restarts_after_failed_recoveries_are_paced_but_still_reach_kameos_limit() {
    let store = FaultyStore::new(MemoryCairn::new().client());
    let (setup, started_at) =
        (Setup::new(system(store.clone(), 1), scripted(&Notes::default()), ID), tokio::time::Instant::now());
    for _ in 0..6 {
        store.next(Call::Recover, faulty::Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
        assert!(matches!(setup.start().unwrap().stopped().await, StopReason::Failed(_)));
    }
    assert!((2..5).contains(&started_at.elapsed().as_secs()), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn restarts_after_a_failure_in_recovery_completed_are_paced() {
    let kind = Starting::kind(|| Effect::fail("on purpose"));
    let (setup, started_at) = (Setup::new(system(MemoryCairn::new().client(), 1), kind, ID), tokio::time::Instant::now());
    for _ in 0..6 {
        assert_eq!(setup.start().unwrap().recovered().await, Err(StopReason::Failed("on purpose".to_owned())));
    }
    assert!((2..5).contains(&started_at.elapsed().as_secs()), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn commands_sent_during_the_restart_pause_are_handled() {
    let memory = MemoryCairn::new();
    let setup = Setup::new(system(guarded(&memory), 1), scripted(&Notes::default()), ID);
    memory.stop(0);
    assert!(matches!(setup.start().unwrap().stopped().await, StopReason::Failed(_)));
    let next = setup.start().unwrap();
    let outage_ends = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        memory.start(0);
    };
    assert_eq!(tokio::join!(persist(&next, "a"), outage_ends).0, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn incarnation_replaced_during_the_restart_pause_does_not_claim() {
    let (memory, kind) = (MemoryCairn::new(), scripted(&Notes::default()));
    let setup = Setup::new(system(guarded(&memory), 1), kind.clone(), ID);
    memory.stop(0);
    assert!(matches!(setup.start().unwrap().stopped().await, StopReason::Failed(_)));
    memory.start(0);
    let killed = setup.start().unwrap();
    setup.start().unwrap().stop();
    let elsewhere = system(memory.client(), 2).spawn(&kind, ID).unwrap();
    persist(&elsewhere, "a").await.unwrap();
    assert_eq!(killed.stopped().await, StopReason::Superseded);
    assert_eq!(persist(&elsewhere, "b").await, Ok(()));
}
