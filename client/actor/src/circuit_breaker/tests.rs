//! Tests of the state machine with manual time and jitter, and of the guarded store against an in-memory cluster with outages.

use std::time::Duration;

use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{
    Cairn, Criteria, Deletion, Error, Event, NewSnapshot, PersistenceId, SequenceNumber, Write, WriteOutcome, WriterId,
};
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::time::Instant;

use super::guard::Access;
use super::{CallOutcome, CircuitBreaker, CircuitBreakerSettings, CircuitOpen, CircuitState, Guard, GuardedStore, Permit};
use crate::store::{JournalStore, RecoverRequest, SnapshotStore};
use crate::testing::faulty::{self, Call, FaultyStore};

use CallOutcome::{Abandoned, NotReached, Reached};

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn settings() -> CircuitBreakerSettings {
    CircuitBreakerSettings {
        failures_max: 3,
        call_timeout: seconds(1),
        reset_timeout: seconds(10),
        backoff_factor: 2.0,
        random_factor: 0.0,
        reset_timeout_max: seconds(50),
    }
}

/// A breaker with a manual clock and a fixed jitter value.
struct Harness {
    breaker: CircuitBreaker,
    now: Instant,
    chance: f64,
}

impl Harness {
    fn new(settings: CircuitBreakerSettings) -> Self {
        Self { breaker: CircuitBreaker::new(settings), now: Instant::now(), chance: 0.0 }
    }

    fn begin(&mut self) -> Permit {
        self.breaker.begin(self.now).expect("the breaker is not open")
    }

    fn settle(&mut self, permit: Permit, outcome: CallOutcome) {
        let chance = self.chance;
        self.breaker.settle(permit, outcome, self.now, || chance);
    }

    fn call(&mut self, outcome: CallOutcome) {
        let permit = self.begin();
        self.settle(permit, outcome);
    }

    fn refused(&mut self) -> Duration {
        let CircuitOpen { remaining } = self.breaker.begin(self.now).expect_err("the breaker is open");
        remaining
    }

    fn opened(settings: CircuitBreakerSettings) -> Self {
        let mut harness = Self::new(settings);
        (0..settings.failures_max).for_each(|_| harness.call(NotReached));
        harness
    }

    fn state(&self) -> CircuitState {
        self.breaker.state(self.now)
    }
}

#[test]
fn opens_after_exactly_failures_max_consecutive_failures() {
    let mut harness = Harness::new(settings());
    for _ in 0..5 {
        harness.call(NotReached);
        harness.call(NotReached);
        assert_eq!((harness.state(), harness.breaker.failures()), (CircuitState::Closed, 2));
        harness.call(Reached);
        assert_eq!(harness.breaker.failures(), 0);
    }
    (0..3).for_each(|_| harness.call(NotReached));
    assert_eq!((harness.state(), harness.breaker.failures()), (CircuitState::Open, 0));
}

#[test]
fn open_breaker_refuses_calls_with_remaining_time() {
    let mut harness = Harness::opened(settings());
    assert_eq!(harness.refused(), seconds(10));
    harness.now += seconds(9);
    assert_eq!(harness.refused(), seconds(1));
    assert_eq!(harness.state(), CircuitState::Open);
    harness.now += seconds(1);
    assert_eq!(harness.state(), CircuitState::HalfOpen);
}

#[test]
fn half_open_lets_exactly_one_call_through() {
    let mut harness = Harness::opened(settings());
    harness.now += seconds(10);
    let probe = harness.begin();
    assert_eq!(harness.refused(), Duration::ZERO);
    assert_eq!(harness.refused(), Duration::ZERO);
    harness.settle(probe, Reached);
    assert_eq!(harness.state(), CircuitState::Closed);
    harness.call(NotReached);
    assert_eq!(harness.breaker.failures(), 1, "counted from 0");
}

#[test]
fn failed_probe_reopens_for_longer() {
    let mut harness = Harness::opened(settings());
    for open_for in [10, 20, 40, 40, 40] {
        assert_eq!(harness.refused(), seconds(open_for), "it stops growing below the maximum of 50, and is not clamped to it");
        harness.now += seconds(open_for);
        harness.call(NotReached);
    }
}

#[test]
fn success_resets_open_time() {
    let mut harness = Harness::opened(settings());
    harness.now += seconds(10);
    harness.call(NotReached);
    harness.now += seconds(20);
    harness.call(Reached);
    (0..3).for_each(|_| harness.call(NotReached));
    assert_eq!(harness.refused(), seconds(10));
}

#[test]
fn jitter_lengthens_next_open_time() {
    let mut harness = Harness::new(CircuitBreakerSettings { random_factor: 0.5, ..settings() });
    harness.chance = 0.5;
    (0..3).for_each(|_| harness.call(NotReached));
    assert_eq!(harness.refused(), seconds(10), "the first open time has no jitter");
    harness.now += seconds(10);
    harness.call(NotReached);
    assert_eq!(harness.refused(), seconds(25), "10 * 2 * (1 + 0.5 * 0.5)");
    harness.now += seconds(25);
    harness.call(NotReached);
    assert_eq!(harness.refused(), seconds(25), "62.5 is not below 50");
}

#[test]
fn open_time_is_constant_without_backoff() {
    let mut harness = Harness::opened(CircuitBreakerSettings::journal().without_backoff());
    harness.chance = 0.9;
    for _ in 0..4 {
        assert_eq!(harness.refused(), seconds(30));
        harness.now += seconds(30);
        harness.call(NotReached);
    }
}

#[test]
fn open_time_does_not_grow_on_overflow() {
    let settings = CircuitBreakerSettings { backoff_factor: f64::MAX, reset_timeout_max: Duration::MAX, ..settings() };
    let mut harness = Harness::opened(settings);
    harness.now += seconds(10);
    harness.call(NotReached);
    assert_eq!(harness.refused(), seconds(10));
}

#[test]
fn outcome_from_earlier_period_is_ignored() {
    let mut harness = Harness::new(settings());
    let mut early = || (harness.begin(), harness.begin());
    let (failed_late, succeeded_late) = early();
    let (failed_later, succeeded_later) = early();
    let last = harness.begin();
    (0..3).for_each(|_| harness.call(NotReached));
    harness.settle(failed_late, NotReached);
    harness.settle(succeeded_late, Reached);
    assert_eq!((harness.state(), harness.refused()), (CircuitState::Open, seconds(10)));
    harness.now += seconds(10);
    let probe = harness.begin();
    harness.settle(failed_later, NotReached);
    harness.settle(succeeded_later, Reached);
    assert_eq!((harness.state(), harness.refused()), (CircuitState::HalfOpen, Duration::ZERO));
    harness.settle(probe, Reached);
    harness.settle(last, NotReached);
    assert_eq!((harness.state(), harness.breaker.failures()), (CircuitState::Closed, 0));
}

#[test]
fn abandoned_probe_allows_another() {
    let mut harness = Harness::opened(settings());
    harness.now += seconds(10);
    harness.call(Abandoned);
    assert_eq!(harness.state(), CircuitState::HalfOpen);
    harness.call(Reached);
    assert_eq!(harness.state(), CircuitState::Closed);
    harness.call(NotReached);
    harness.call(Abandoned);
    assert_eq!(harness.breaker.failures(), 1, "an abandoned call is not counted");
}

#[test]
fn default_settings_have_documented_values() {
    let [journal, snapshots] = [CircuitBreakerSettings::journal(), CircuitBreakerSettings::snapshots()];
    assert_eq!((journal.failures_max, journal.call_timeout, journal.reset_timeout), (10, seconds(10), seconds(30)));
    assert_eq!((snapshots.failures_max, snapshots.call_timeout, snapshots.reset_timeout), (5, seconds(20), seconds(60)));
}

proptest! {
    /// Concurrent calls that end in any order with any outcome.
    #[test]
    fn opens_only_after_failures_and_allows_one_probe(steps in vec((0_u8..5, any::<prop::sample::Index>()), 0..300)) {
        let mut harness = Harness::new(settings());
        let mut in_flight = Vec::new();
        let mut probes = 0;
        let mut not_reached = 0_u32;
        for (step, which) in steps {
            match step {
                0 | 1 => {
                    let before = harness.state();
                    if let Ok(permit) = harness.breaker.begin(harness.now) {
                        prop_assert_ne!(before, CircuitState::Open);
                        let is_probe = before == CircuitState::HalfOpen;
                        probes += usize::from(is_probe);
                        in_flight.push((permit, is_probe));
                    }
                }
                2 | 3 if !in_flight.is_empty() => {
                    let (permit, is_probe) = in_flight.swap_remove(which.index(in_flight.len()));
                    probes -= usize::from(is_probe);
                    let outcome = [Reached, NotReached, Abandoned][which.index(3)];
                    not_reached += u32::from(outcome == NotReached);
                    let before = harness.state();
                    harness.settle(permit, outcome);
                    if before != CircuitState::Open && harness.state() == CircuitState::Open {
                        prop_assert_eq!(outcome, NotReached);
                        prop_assert!(is_probe || not_reached >= 3);
                    }
                }
                _ => harness.now += seconds(which.index(12) as u64),
            }
            prop_assert!(probes <= 1, "one probe at a time");
        }
    }
}

fn persistence_id() -> PersistenceId {
    PersistenceId::new("account-1").unwrap()
}

fn write(number: u64) -> Write {
    Write {
        persistence_id: persistence_id(),
        writer: WriterId::new("writer").unwrap(),
        epoch: None,
        after: None,
        atomic_writes: vec![vec![Event { sequence_number: SequenceNumber(number), ..Event::default() }]],
    }
}

fn guarded(memory: &MemoryCairn) -> GuardedStore<Cairn> {
    // Shorter than the breaker's call timeout.
    let client = memory.builder().deadline(Duration::from_millis(500)).build().unwrap();
    GuardedStore::with_settings(client, settings(), settings(), 1)
}

#[tokio::test(start_paused = true)]
async fn unreachable_store_is_retried_after_open_time() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    let mut states = store.journals()[0].watch();
    assert_eq!(store.write(&write(1)).await.unwrap().outcomes.len(), 1);

    memory.stop(0);
    for failures in 1..=3 {
        assert!(matches!(store.highest(&persistence_id()).await, Err(Error::Unavailable { .. })));
        assert_eq!(store.journals()[0].failures(), failures % 3);
    }
    assert_eq!(store.journals()[0].state(), CircuitState::Open);
    assert_eq!(*states.borrow_and_update(), CircuitState::Open);

    memory.start(0);
    let refused = store.write(&write(2)).await.unwrap_err();
    assert_eq!(refused, Error::Unavailable { message: "journals: the circuit breaker is open for another 10s".to_owned() });
    assert!(refused.is_definite(), "a refused call has no effect");
    assert_eq!(store.store().highest(&persistence_id()).await, Ok(SequenceNumber(1)), "bypassing the breaker");

    tokio::time::advance(seconds(10)).await;
    assert_eq!(store.journals()[0].state(), CircuitState::HalfOpen);
    assert!(store.write(&write(2)).await.is_ok());
    assert_eq!(*states.borrow_and_update(), CircuitState::Closed);
}

#[tokio::test(start_paused = true)]
async fn journals_and_snapshots_have_separate_breakers() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    memory.stop(0);
    for _ in 0..3 {
        assert!(store.load(&persistence_id(), Criteria::LATEST).await.is_err());
    }
    let states = |store: &GuardedStore<Cairn>| (store.journals()[0].state(), store.snapshots()[0].state());
    assert_eq!(states(&store), (CircuitState::Closed, CircuitState::Open));
    for _ in 0..3 {
        assert!(store.delete_to(&persistence_id(), SequenceNumber::MAX, Deletion::Logical, None).await.is_err());
    }
    assert_eq!(states(&store), (CircuitState::Open, CircuitState::Open));

    memory.start(0);
    assert!(store.save(&persistence_id(), NewSnapshot::default(), None).await.is_err());
    assert!(store.delete(&persistence_id(), SequenceNumber(1), None, None).await.is_err());
    assert!(store.delete_matching(&persistence_id(), Criteria::LATEST, None).await.is_err());
    let request = recovery(None, None);
    assert!(store.recover(request.clone()).await.is_err());
    tokio::time::advance(seconds(10)).await;
    assert!(store.recover(request).await.is_ok());
    assert!(store.load(&persistence_id(), Criteria::LATEST).await.unwrap().is_none());
    assert_eq!(states(&store), (CircuitState::Closed, CircuitState::Closed));
}

#[tokio::test(start_paused = true)]
async fn error_response_is_not_a_failure() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    assert_eq!(store.write(&write(1)).await.unwrap().outcomes.len(), 1);
    for _ in 0..5 {
        let conflict = Write { after: Some(SequenceNumber(7)), ..write(8) };
        let result = store.write(&conflict).await;
        let is_stored = matches!(&result, Ok(reply) if matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }]));
        assert!(!is_stored, "{result:?}");
        let invalid = Write { atomic_writes: vec![vec![Event::default()]], ..write(1) };
        assert!(matches!(store.write(&invalid).await, Err(Error::Invalid { .. })));
    }
    assert_eq!((store.journals()[0].state(), store.journals()[0].failures()), (CircuitState::Closed, 0));
}

#[tokio::test(start_paused = true)]
async fn fenced_read_only_and_corruption_errors_are_not_failures() {
    let faulty = FaultyStore::new(MemoryCairn::new().client());
    let store = GuardedStore::with_settings(faulty.clone(), settings(), settings(), 1);
    let (epoch, writer) = (cairn_client::WriterEpoch(2), WriterId::new("other").unwrap());
    for error in [
        Error::Fenced { epoch, writer: writer.clone(), highest: SequenceNumber(1) },
        Error::EpochMoved { epoch, writer },
        Error::ReadOnly { message: String::new() },
        Error::Damaged { message: String::new() },
    ] {
        faulty.next(Call::Write, faulty::Fault::Fail(error.clone()));
        assert_eq!(store.write(&write(1)).await.unwrap_err(), error);
        assert_eq!(store.journals()[0].failures(), 0, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_counts_and_stays_unknown() {
    let memory = MemoryCairn::new();
    let store = guarded(&memory);
    memory.inject(|_| Fault::Silence);
    for failures in 1..=3 {
        assert!(matches!(store.write(&write(1)).await, Err(Error::Unknown { .. })));
        assert_eq!(store.journals()[0].failures(), failures % 3);
    }
    assert_eq!(store.journals()[0].state(), CircuitState::Open);
}

fn overloaded() -> Fault {
    Fault::Refuse(Box::new(cairn_client::v1::Failure::overloaded("proposals", Duration::ZERO)))
}

#[tokio::test(start_paused = true)]
async fn overloaded_node_does_not_open_breaker_whichever_timeout_fires_first() {
    for deadline in [settings().call_timeout * 3 / 4, settings().call_timeout * 3] {
        let memory = MemoryCairn::new();
        let store = GuardedStore::with_settings(memory.client().with_deadline(deadline), settings(), settings(), 1);
        memory.inject(|_| overloaded());
        store.write(&write(1)).await.unwrap_err();
        store.recover(recovery(Some(WriterId::new("writer").unwrap()), None)).await.unwrap_err();
        store.save(&persistence_id(), NewSnapshot::default(), None).await.unwrap_err();
        assert_eq!((store.journals()[0].failures(), store.snapshots()[0].failures()), (0, 0), "{deadline:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_stops_responding_after_overload_is_a_failure() {
    let memory = MemoryCairn::new();
    let (store, mut first) = (guarded(&memory), Some(overloaded()));
    memory.inject(move |_| first.take().unwrap_or(Fault::Silence));
    store.write(&write(1)).await.unwrap_err();
    assert_eq!(store.journals()[0].failures(), 1);
}

#[tokio::test(start_paused = true)]
async fn calls_queued_in_client_open_breaker_for_unresponsive_node_but_not_overloaded_one() {
    for (is_silent, expected) in [(true, CircuitState::Open), (false, CircuitState::Closed)] {
        let memory = MemoryCairn::new();
        memory.inject(move |_| if is_silent { Fault::Silence } else { overloaded() });
        let client = memory.builder().in_flight_bytes_max(8 * 1024 * 1024).connect().await.unwrap();
        let store = GuardedStore::with_settings(client, settings(), settings(), 1);
        // Two writes fit in flight, and three failures open the breaker.
        let mut large = write(1);
        large.atomic_writes[0][0].payload.bytes = vec![7; 3 * 1024 * 1024].into();
        let write_later = async |tenths| {
            tokio::time::sleep(settings().call_timeout * tenths / 10).await;
            store.write(&large).await.unwrap_err();
        };
        futures::future::join_all((0..8).map(write_later)).await;
        assert_eq!(store.journals()[0].state(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_chunks_count_as_activity_in_both_directions() {
    let (client, name) = (MemoryCairn::new().client(), persistence_id());
    let [saving, loading, recovering] = [(); 3].map(|()| cairn_client::internals::ServerActivity::default());
    let mut snapshot = NewSnapshot::default();
    snapshot.payload.bytes = vec![7; 1024 * 1024].into();
    saving.watch(client.save(&name, snapshot, None)).await.unwrap();
    loading.watch(client.load(&name, Criteria::LATEST)).await.unwrap();
    recovering.watch(client.recover(recovery(None, Some(Criteria::LATEST)))).await.unwrap();
    assert_eq!([saving, loading, recovering].map(|activity| activity.last_at().is_some()), [true; 3]);
}

/// Runs a call that never completes through a breaker with a 1 s timeout.
async fn timed_out(access: Access) -> (Error, Duration, u32) {
    let guard = Guard::new("test", settings(), 0);
    let start = Instant::now();
    let error = guard.call(access, std::future::pending::<Result<(), Error>>()).await.unwrap_err();
    (error, start.elapsed(), guard.failures())
}

#[tokio::test(start_paused = true)]
async fn timeout_is_unknown_for_write_and_unavailable_for_read() {
    let message = "no response within 1s".to_owned();
    assert_eq!(timed_out(Access::Write).await, (Error::Unknown { message: message.clone() }, seconds(1), 1));
    assert_eq!(timed_out(Access::Read).await, (Error::Unavailable { message }, seconds(1), 1));
}

#[tokio::test(start_paused = true)]
async fn zero_call_timeout_disables_timeout() {
    let guard = Guard::new("test", CircuitBreakerSettings { call_timeout: Duration::ZERO, ..settings() }, 0);
    let slow = async {
        tokio::time::sleep(seconds(3600)).await;
        Ok(7)
    };
    assert_eq!(guard.call(Access::Write, slow).await, Ok(7));
}

fn recovery(writer: Option<WriterId>, criteria: Option<Criteria>) -> RecoverRequest {
    let (persistence_id, to) = (persistence_id(), SequenceNumber::MAX);
    RecoverRequest { persistence_id, writer, former_epoch: None, criteria, to, max: to.0 }
}

/// Runs a recovery that takes `slowness` seconds, with a journal timeout of 10 s. Returns whether it succeeded, and the journal
/// breaker's failure count.
async fn slow_recovery(criteria: Option<Criteria>, snapshots: CircuitBreakerSettings, slowness: u64) -> (bool, u32) {
    let faulty = FaultyStore::new(MemoryCairn::new().client());
    faulty.next(Call::Recover, faulty::Fault::DelayAnswer(seconds(slowness)));
    let store = GuardedStore::with_settings(faulty, CircuitBreakerSettings::journal(), snapshots, 1);
    let writer = Some(WriterId::new("writer").unwrap());
    let request = recovery(writer, criteria);
    let recovered = store.recover(request).await;
    if let Err(error) = &recovered {
        assert!(matches!(error, Error::Unknown { .. }), "a claim may have been made: {error}");
    }
    (recovered.is_ok(), store.journals()[0].failures())
}

#[tokio::test(start_paused = true)]
async fn slow_snapshot_during_recovery_is_not_a_journal_failure() {
    let (defaults, any) = (CircuitBreakerSettings::snapshots(), Some(Criteria::LATEST));
    assert_eq!(slow_recovery(any, defaults, 29).await, (true, 0));
    assert_eq!(slow_recovery(any, defaults, 31).await, (false, 1));
    assert_eq!(slow_recovery(None, defaults, 9).await, (true, 0));
    assert_eq!(slow_recovery(None, defaults, 11).await, (false, 1));
    let unlimited = CircuitBreakerSettings { call_timeout: Duration::ZERO, ..defaults };
    assert_eq!(slow_recovery(any, unlimited, 3600).await, (true, 0));
}

#[tokio::test(start_paused = true)]
async fn refused_calls_do_not_reach_the_store() {
    let faulty = FaultyStore::new(MemoryCairn::new().client());
    faulty.inject(|_, _| faulty::Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
    let store = GuardedStore::with_settings(faulty.clone(), settings(), settings(), 1);
    for _ in 0..100 {
        store.highest(&PersistenceId::new("a").unwrap()).await.unwrap_err();
    }
    assert_eq!(faulty.calls(Call::Highest), u64::from(settings().failures_max));
}

#[test]
fn open_time_of_duration_max_never_elapses() {
    let mut harness = Harness::opened(CircuitBreakerSettings { reset_timeout: Duration::MAX, ..settings() });
    harness.now += seconds(1_000_000);
    assert_eq!((harness.breaker.state(harness.now), harness.refused()), (CircuitState::Open, Duration::MAX));
}

#[tokio::test(start_paused = true)]
async fn dropped_probe_allows_another() {
    let guard = Guard::new("test", settings(), 0);
    let fail = || std::future::ready(Err::<(), _>(Error::Unavailable { message: String::new() }));
    for _ in 0..3 {
        assert!(guard.call(Access::Read, fail()).await.is_err());
    }
    tokio::time::advance(seconds(10)).await;
    let probe = guard.call(Access::Read, std::future::pending::<Result<(), Error>>());
    assert!(tokio::time::timeout(Duration::from_millis(1), probe).await.is_err());
    assert_eq!(guard.call(Access::Read, std::future::ready(Ok(7))).await, Ok(7));
    assert_eq!(guard.state(), CircuitState::Closed);
}

#[tokio::test(start_paused = true)]
async fn jitter_is_determined_by_seed() {
    let open_for = async |seed| {
        let settings = CircuitBreakerSettings { failures_max: 1, random_factor: 0.5, ..settings() };
        let guard = Guard::new("test", settings, seed);
        let fail = || std::future::ready(Err::<(), _>(Error::Unavailable { message: "away".to_owned() }));
        assert!(guard.call(Access::Read, fail()).await.is_err());
        tokio::time::advance(seconds(10)).await;
        assert!(guard.call(Access::Read, fail()).await.is_err());
        guard.call(Access::Read, fail()).await.unwrap_err()
    };
    assert_eq!(open_for(1).await, open_for(1).await);
    assert_ne!(open_for(1).await, open_for(2).await);
}
