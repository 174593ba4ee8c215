//! Tests of `FaultyStore`.

use std::time::Duration;

use cairn_actor::store::{JournalStore, RecoverRequest, SnapshotStore, Store};
use cairn_actor::tck::{self, Capability, Subject};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::memory::MemoryCairn;
use cairn_client::{
    Cairn, Criteria, Error, Event, NewSnapshot, Payload, PersistenceId, Refusal, SequenceNumber, Write, WriteOutcome, WriterId,
};
use futures::StreamExt;
use tokio::time::Instant;

fn store() -> FaultyStore<Cairn> {
    FaultyStore::new(MemoryCairn::new().client())
}

fn account() -> PersistenceId {
    PersistenceId::new("account-1").expect("a valid id")
}

fn write(number: u64) -> Write {
    let payload = Payload { bytes: "deposited".into(), ..Payload::default() };
    let event = Event { sequence_number: SequenceNumber(number), payload, ..Event::default() };
    let writer = WriterId::new("writer").expect("a valid id");
    Write { persistence_id: account(), writer, epoch: None, after: None, atomic_writes: vec![vec![event]] }
}

fn unavailable() -> Error {
    Error::Unavailable { message: "on purpose".to_owned() }
}

async fn highest(store: &impl JournalStore) -> u64 {
    store.highest(&account()).await.expect("is read").0
}

#[tokio::test]
async fn failed_write_is_not_stored() {
    let store = store();
    store.next(Call::Write, Fault::Fail(unavailable()));
    assert_eq!(store.write(&write(1)).await, Err(unavailable()));
    assert_eq!(highest(&store).await, 0);
    assert_eq!(store.calls(Call::Write), 1);
}

#[tokio::test]
async fn write_with_a_lost_response_is_stored_once_when_retried() {
    let store = store();
    store.next(Call::Write, Fault::LoseAnswer);
    assert!(matches!(store.write(&write(1)).await, Err(Error::Unknown { .. })));
    assert_eq!(highest(&store).await, 1);
    assert_eq!(store.write(&write(1)).await.expect("is stored").highest, SequenceNumber(1));
}

#[tokio::test]
async fn untriggered_faults_are_reported() {
    let store = store();
    store.next(Call::Replay, Fault::Silence);
    store.next(Call::Highest, Fault::None);
    highest(&store).await;
    assert_eq!(store.unstruck(), [Call::Replay]);
}

#[tokio::test]
async fn rule_can_call_its_own_store() {
    let store = store();
    let asked = store.clone();
    store.inject(move |_, _| if asked.calls(Call::Write) == 2 { Fault::Fail(unavailable()) } else { Fault::None });
    assert!(store.write(&write(1)).await.is_ok());
    assert_eq!(store.write(&write(2)).await, Err(unavailable()));
}

#[tokio::test]
async fn queued_faults_apply_in_order_before_the_rule_until_healed() {
    let store = store();
    store.inject(|call, _| if call == Call::Write { Fault::Fail(unavailable()) } else { Fault::None });
    store.next(Call::Write, Fault::None);
    store.next(Call::Write, Fault::LoseAnswer);
    assert!(store.write(&write(1)).await.is_ok());
    assert!(matches!(store.write(&write(2)).await, Err(Error::Unknown { .. })));
    assert_eq!(store.write(&write(3)).await, Err(unavailable()));
    assert_eq!(highest(&store).await, 2);
    store.heal();
    assert!(store.write(&write(3)).await.is_ok());
}

#[tokio::test]
async fn refused_write_returns_an_outcome_per_atomic_write_and_stores_nothing() {
    let store = store();
    let refusal = Refusal::Forgotten;
    store.next(Call::Write, Fault::Refuse(refusal.clone()));
    let reply = store.write(&write(1)).await.expect("a response arrives");
    assert_eq!((reply.highest.0, reply.outcomes), (0, vec![WriteOutcome::Refused(refusal)]));
}

#[tokio::test(start_paused = true)]
async fn delays_last_as_configured_and_a_hung_call_never_responds() {
    let store = store();
    for fault in [Fault::Delay(Duration::from_secs(7)), Fault::DelayAnswer(Duration::from_secs(7))] {
        store.next(Call::Highest, fault);
        let started_at = Instant::now();
        highest(&store).await;
        assert!(started_at.elapsed() >= Duration::from_secs(7), "{:?}", started_at.elapsed());
    }
    store.next(Call::Highest, Fault::Silence);
    assert!(tokio::time::timeout(Duration::from_secs(3600), store.highest(&account())).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn delayed_replay_sees_new_events_but_a_delayed_response_does_not() {
    let second = Duration::from_secs(1);
    for (fault, expected) in [(Fault::Delay(2 * second), 2), (Fault::DelayAnswer(2 * second), 1)] {
        let store = store();
        store.write(&write(1)).await.expect("a response arrives").all_stored().expect("is stored");
        store.next(Call::Replay, fault);
        let meanwhile = async {
            tokio::time::sleep(second).await;
            store.write(&write(2)).await.expect("a response arrives").all_stored().expect("is stored");
        };
        assert_eq!(tokio::join!(store.replay(&account(), 1..=2, 2).count(), meanwhile).0, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn follow_with_a_delayed_response_delivers_later_events_immediately() {
    let (store, second, started_at) = (store(), Duration::from_secs(1), Instant::now());
    store.next(Call::Follow, Fault::DelayAnswer(2 * second));
    let later = async {
        tokio::time::sleep(10 * second).await;
        store.write(&write(1)).await.expect("a response arrives").all_stored().expect("is stored");
    };
    tokio::join!(store.follow(&account(), SequenceNumber(1)).take(1).count(), later);
    assert_eq!(started_at.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn delayed_write_is_stored_after_its_caller_times_out() {
    let (store, second) = (store(), Duration::from_secs(1));
    store.next(Call::Write, Fault::Delay(5 * second));
    assert!(tokio::time::timeout(second, store.write(&write(1))).await.is_err());
    assert_eq!(highest(&store).await, 0);
    tokio::time::sleep(5 * second).await;
    assert_eq!(highest(&store).await, 1);
}

#[tokio::test]
async fn event_streams_break_at_the_configured_position() {
    let store = store();
    for number in 1..=5 {
        store.write(&write(number)).await.expect("a response arrives").all_stored().expect("is stored");
    }
    store.next(Call::Replay, Fault::BreakEvents(2, unavailable()));
    store.next(Call::Follow, Fault::BreakEvents(2, unavailable()));
    store.next(Call::Recover, Fault::BreakEvents(2, unavailable()));
    let request = RecoverRequest {
        persistence_id: account(),
        writer: None,
        former_epoch: None,
        criteria: Some(Criteria::LATEST),
        to: SequenceNumber::MAX,
        max: u64::MAX,
    };
    let recovered = store.recover(request).await.expect("recovery starts");
    for events in [store.replay(&account(), 1..=5, 5), store.follow(&account(), SequenceNumber(1)), recovered.events] {
        let events: Vec<_> = events.collect().await;
        let numbers: Vec<_> = events.into_iter().map(|stored| stored.map(|stored| stored.event.sequence_number.0)).collect();
        assert_eq!(numbers, [Ok(1), Ok(2), Err(unavailable())]);
    }
    store.next(Call::Replay, Fault::LoseAnswer);
    let events: Vec<_> = store.replay(&account(), 1..=5, 5).collect().await;
    assert!(matches!(events[..], [Err(Error::Unavailable { .. })]), "{events:?}");
    store.next(Call::Replay, Fault::Fail(unavailable()));
    let events: Vec<_> = store.replay(&account(), 1..=5, 5).collect().await;
    assert_eq!(events.into_iter().map(|stored| stored.map(drop)).collect::<Vec<_>>(), [Err(unavailable())]);
}

#[tokio::test]
async fn faults_apply_to_snapshots() {
    let store = store();
    let snapshot = NewSnapshot { sequence_number: SequenceNumber(1), ..NewSnapshot::default() };
    store.next(Call::Save, Fault::LoseAnswer);
    assert!(matches!(store.save(&account(), snapshot, None).await, Err(Error::Unknown { .. })));
    store.next(Call::Load, Fault::Fail(unavailable()));
    assert_eq!(store.load(&account(), Criteria::LATEST).await, Err(unavailable()));
    assert!(store.load(&account(), Criteria::LATEST).await.expect("is loaded").is_some());
}

#[tokio::test(start_paused = true)]
async fn error_response_can_be_lost_too() {
    let store = store();
    let beyond = NewSnapshot { sequence_number: SequenceNumber(u64::MAX), ..NewSnapshot::default() };
    assert!(matches!(store.save(&account(), beyond.clone(), None).await, Err(Error::Invalid { .. })));
    store.next(Call::Save, Fault::LoseAnswer);
    assert!(matches!(store.save(&account(), beyond, None).await, Err(Error::Unknown { .. })));
}

/// A store that loses every fifth response and fails every seventh call.
struct Unreliable(FaultyStore<Cairn>);

impl Subject for Unreliable {
    fn store(&self) -> &dyn Store {
        &self.0
    }

    /// Retries can reorder saves.
    fn can(&self, capability: Capability) -> bool {
        use Capability::{Disturbance, OrderedSaves, Outage, Restart};
        !matches!(capability, OrderedSaves | Restart | Disturbance | Outage)
    }
}

#[tokio::test(start_paused = true)]
async fn store_with_lost_responses_and_failures_passes_the_tck() {
    let store = store();
    let mut calls = 0;
    store.inject(move |call, _| {
        calls += 1;
        match calls {
            _ if matches!(call, Call::Replay | Call::Follow) => Fault::None,
            calls if calls % 5 == 0 => Fault::LoseAnswer,
            calls if calls % 7 == 0 => Fault::Fail(unavailable()),
            _ => Fault::None,
        }
    });
    let report = tck::run(&Unreliable(store), &tck::cases()).await;
    assert!(report.is_passed(), "{report}");
}
