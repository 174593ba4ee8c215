//! Recovery with a snapshot that is undecodable, corrupt, unreachable or missing, and the warnings that failures log.
//!
//! These tests have their own binary because they install the global log subscriber.

#[expect(dead_code, reason = "the other tests use the rest")]
mod common;

use std::cell::RefCell;
use std::io::Write;
use std::sync::Once;
use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, StopReason};
use cairn_actor::adapter::Format;
use cairn_actor::effect::Effect;
use cairn_actor::kind::{ActorKind, Supervision};
use cairn_actor::recovery::{Recovery, RecoveryFailure};
use cairn_actor::store::{JournalStore, SnapshotStore};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::view::{AutoUpdate, View, ViewContext, ViewKind};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, NewEvent, NewSnapshot, Payload, PersistenceId, SequenceNumber, WriterId};
use common::intercept::{InterceptingStore, damaged, unavailable};
use common::{Notes, Scripted, Tell, make, persist, scripted, state, system};
use tokio::time::Instant;

thread_local! {
    /// Log output of this thread.
    static LOGGED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Captures this thread's log output at `WARN` and above. All threads share one subscriber: with per-thread subscribers, a
/// callsite is cached as disabled if a thread without a subscriber reaches it first.
struct Warnings;

struct Sink;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOGGED.with_borrow_mut(|logged| logged.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Warnings {
    fn capture() -> Self {
        static SUBSCRIBER: Once = Once::new();
        SUBSCRIBER.call_once(|| {
            tracing_subscriber::fmt()
                .with_max_level(tracing::Level::WARN)
                .with_ansi(false)
                .without_time()
                .with_writer(|| Sink)
                .init();
        });
        LOGGED.take();
        Self
    }

    fn lines(&self) -> Vec<String> {
        let logged = LOGGED.with_borrow(Clone::clone);
        String::from_utf8(logged).unwrap().lines().map(str::to_owned).collect()
    }
}

/// A journal with four events, and a `FaultyStore` for it.
struct Fixture {
    notes: Notes,
    cairn: Cairn,
    store: FaultyStore<Cairn>,
}

impl Fixture {
    async fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let mut writer = cairn.journal("actor").unwrap().claim().await.unwrap();
        for event in ["a", "b", "c", "d"] {
            writer.append(NewEvent::from(event)).await.unwrap();
        }
        Self { notes: Notes::default(), store: FaultyStore::new(cairn.clone()), cairn }
    }

    /// Saves a snapshot whose state is the single event `to-{number}`. It decodes only if the manifest is `text`.
    async fn save(&self, number: u64, manifest: &str) {
        let payload = Payload { serializer_id: 7, manifest: manifest.to_owned(), bytes: format!("to-{number}").into() };
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
        self.store.save(&id(), snapshot, None).await.unwrap();
    }

    async fn delete_to(&self, number: u64) {
        self.store.delete_to(&id(), SequenceNumber(number), Deletion::Permanent, None).await.unwrap();
    }

    fn kind(&self) -> ActorKind<Scripted> {
        scripted(&self.notes)
    }

    fn spawn(&self, kind: &ActorKind<Scripted>) -> ActorRef<Tell> {
        system(self.store.clone(), 1).spawn(kind, "actor").unwrap()
    }
}

fn id() -> PersistenceId {
    PersistenceId::new("actor").unwrap()
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_logs_one_warning_and_replays_all_events() {
    let warnings = Warnings::capture();
    let fixture = Fixture::new().await;
    fixture.save(2, "another").await;
    assert_eq!(state(&fixture.spawn(&fixture.kind())).await.unwrap(), ["a", "b", "c", "d"]);
    let lines = warnings.lines();
    assert!(
        matches!(&lines[..], [line] if line.contains("WARN") && line.contains("a snapshot cannot be used; replaying more events instead")
            && line.contains("persistence_id=\"actor\"") && line.contains("number=2") && line.contains("not a state")),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn kind_without_snapshots_fails_recovery_if_a_snapshot_covers_deleted_events() {
    let fixture = Fixture::new().await;
    let notes = fixture.notes.clone();
    let kind = ActorKind::new(move |_| Scripted { notes: notes.clone() }, common::Text).supervision(Supervision::STOP);
    fixture.save(2, "text").await;
    assert_eq!(state(&fixture.spawn(&kind)).await.unwrap(), ["a", "b", "c", "d"]);
    fixture.delete_to(2).await;
    let actor = system(fixture.store.clone(), 2).spawn(&kind, "actor").unwrap();
    let failed = actor.recovered().await;
    assert!(matches!(&failed, Err(StopReason::Failed(why)) if why.starts_with("the snapshot at 2 cannot be used")), "{failed:?}");
    fixture.store.delete(&id(), SequenceNumber(2), None, None).await.unwrap();
    assert_eq!(state(&system(fixture.store.clone(), 3).spawn(&kind, "actor").unwrap()).await.unwrap(), ["c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn usable_snapshot_logs_no_warning() {
    let warnings = Warnings::capture();
    let fixture = Fixture::new().await;
    fixture.save(2, "text").await;
    assert_eq!(state(&fixture.spawn(&fixture.kind())).await.unwrap(), ["to-2", "c", "d"]);
    assert_eq!(warnings.lines(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn deleted_events_log_a_warning_unless_a_snapshot_covers_them() {
    for (deleted, left) in [(2, vec!["c", "d"]), (4, vec![])] {
        let warnings = Warnings::capture();
        let fixture = Fixture::new().await;
        fixture.delete_to(deleted).await;
        assert_eq!(state(&fixture.spawn(&fixture.kind())).await.unwrap(), left);
        let (lines, missing) = (warnings.lines(), format!("from=1 to={deleted}"));
        assert!(matches!(&lines[..], [line] if line.contains("the state lacks them") && line.contains(&missing)), "{lines:?}");
        let fixture = Fixture::new().await;
        fixture.save(deleted, "text").await;
        fixture.delete_to(deleted).await;
        state(&fixture.spawn(&fixture.kind())).await.unwrap();
        assert_eq!(warnings.lines(), lines, "nothing is missing here");
    }
}

#[tokio::test(start_paused = true)]
async fn sequence_number_gaps_log_a_limited_number_of_warnings() {
    let warnings = Warnings::capture();
    let fixture = Fixture::new().await;
    // An import leaves such gaps if a deletion overtook the export.
    let event = |number| vec![NewEvent::from("late").numbered(SequenceNumber(number))];
    let atomic_writes = (0..20).map(|gap| event(501 + 2 * gap)).collect();
    let write = cairn_client::Write {
        persistence_id: id(),
        writer: WriterId::new("import").unwrap(),
        epoch: None,
        after: Some(SequenceNumber(4)),
        atomic_writes,
    };
    fixture.store.write(&write).await.unwrap().all_stored().unwrap();
    assert_eq!(state(&fixture.spawn(&fixture.kind())).await.unwrap().len(), 4 + 20);
    let lines = warnings.lines();
    assert!(lines[0].contains("from=5 to=500") && lines[1].contains("from=502 to=502"), "{lines:?}");
    assert_eq!(lines.len(), 8, "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn recovery_up_to_a_deleted_sequence_number_logs_a_warning() {
    let warnings = Warnings::capture();
    let fixture = Fixture::new().await;
    fixture.delete_to(3).await;
    let kind = fixture.kind().recovery(Recovery { to: SequenceNumber(2), ..Recovery::default() });
    assert!(state(&fixture.spawn(&kind)).await.unwrap().is_empty());
    let lines = warnings.lines();
    assert!(lines.len() == 1 && lines[0].contains("from=1 to=2"), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_logs_a_warning_and_replays_all_events() {
    let warnings = Warnings::capture();
    let fixture = Fixture::new().await;
    fixture.save(2, "text").await;
    fixture.store.next(Call::Recover, Fault::Fail(damaged()));
    let actor = fixture.spawn(&fixture.kind().supervision(Supervision::STOP));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
    persist(&actor, "e").await.unwrap();
    assert_eq!(fixture.notes.all(), ["recovered a b c d at 4"]);
    let lines = warnings.lines();
    assert!(
        matches!(&lines[..], [line] if line.contains("a snapshot is corrupt; replaying more events instead")
            && line.contains("persistence_id=\"actor\"") && line.contains("a chunk is missing")),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn corrupt_older_snapshot_falls_back_to_a_full_replay() {
    let fixture = Fixture::new().await;
    fixture.save(2, "text").await;
    fixture.save(3, "another").await;
    fixture.store.next(Call::Load, Fault::Fail(damaged()));
    let actor = fixture.spawn(&fixture.kind().supervision(Supervision::STOP));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_with_deleted_events_fails_recovery_until_it_is_readable() {
    for deleted in [1, 4] {
        let fixture = Fixture::new().await;
        fixture.save(4, "text").await;
        fixture.delete_to(deleted).await;
        fixture.store.next(Call::Recover, Fault::Fail(damaged()));
        let actor = fixture.spawn(&fixture.kind());
        assert_eq!(state(&actor).await.unwrap(), ["to-4"]);
        assert_eq!(fixture.notes.all(), [format!("recovery failed: {}", damaged()), "recovered to-4 at 4".to_owned()]);
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshots_fall_back_to_the_newest_readable_one_unless_later_events_are_deleted() {
    let check = async |corrupt_numbers: &[u64], deleted, expected: Option<&[&str]>| {
        let fixture = Fixture::new().await;
        for number in (1..=corrupt_numbers[0]).filter(|number| *number < 4 || corrupt_numbers.contains(number)) {
            fixture.save(number, "text").await;
        }
        fixture.delete_to(deleted).await;
        let store = InterceptingStore::new(fixture.cairn.clone());
        store.corrupt_snapshots(corrupt_numbers);
        let actor = system(store.clone(), 1).spawn(&fixture.kind().supervision(Supervision::STOP), "actor").unwrap();
        match expected {
            Some(expected) => assert_eq!(state(&actor).await.unwrap(), expected),
            None => assert_eq!(actor.recovered().await, Err(StopReason::Failed(damaged().to_string()))),
        }
    };
    check(&[2], 1, Some(&["to-1", "b", "c", "d"])).await;
    check(&[3], 1, Some(&["to-2", "c", "d"])).await;
    check(&[4], 3, Some(&["to-3", "d"])).await;
    check(&[4, 3, 1], 1, Some(&["to-2", "c", "d"])).await;
    check(&[4, 3], 3, None).await;
    check(&[4], 4, None).await;
    check(&[2, 1], 1, None).await;
    check(&[9], 1, None).await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_journal_fails_recovery_with_and_without_a_snapshot() {
    let fixture = Fixture::new().await;
    fixture.store.inject(|call, _| if call == Call::Recover { Fault::Fail(damaged()) } else { Fault::None });
    let actor = fixture.spawn(&fixture.kind().supervision(Supervision::STOP));
    assert_eq!(actor.stopped().await, StopReason::Failed(damaged().to_string()));
    assert_eq!(fixture.store.calls(Call::Recover), 2);
}

#[tokio::test(start_paused = true)]
async fn snapshot_load_is_retried_if_the_store_is_unavailable_or_unresponsive() {
    let silent = "recovery made no progress for 7s".to_owned();
    for (fault, failure) in [(Fault::Fail(unavailable()), unavailable().to_string()), (Fault::Silence, silent)] {
        let fixture = Fixture::new().await;
        fixture.save(2, "text").await;
        fixture.save(3, "another").await;
        fixture.store.next(Call::Load, fault);
        let actor = fixture.spawn(&fixture.kind().recovery_idle(Duration::from_secs(7)));
        assert_eq!(state(&actor).await.unwrap(), ["to-2", "c", "d"]);
        assert_eq!(fixture.notes.all(), [format!("recovery failed: {failure}"), "recovered to-2 c d at 4".to_owned()]);
    }
}

#[tokio::test(start_paused = true)]
async fn claim_and_snapshot_search_share_one_timeout() {
    let fixture = Fixture::new().await;
    fixture.save(1, "text").await;
    for number in 2..=3 {
        fixture.save(number, "another").await;
    }
    fixture.store.inject(|call, _| match call {
        Call::Recover | Call::Load => Fault::Delay(Duration::from_secs(3)),
        _ => Fault::None,
    });
    let started_at = Instant::now();
    let kind = fixture.kind().recovery_idle(Duration::from_secs(7)).supervision(Supervision::STOP);
    assert_eq!(fixture.spawn(&kind).stopped().await, StopReason::Failed("recovery made no progress for 7s".to_owned()));
    assert_eq!(started_at.elapsed().as_secs(), 7);
}

#[tokio::test(start_paused = true)]
async fn fallback_replay_that_times_out_fails_recovery() {
    let fixture = Fixture::new().await;
    fixture.save(2, "another").await;
    fixture.store.next(Call::Replay, Fault::Silence);
    let actor = fixture.spawn(&fixture.kind().recovery_idle(Duration::from_secs(7)));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d"]);
    assert_eq!(fixture.notes.all(), ["recovery failed: recovery made no progress for 7s", "recovered a b c d at 4"]);
}

#[tokio::test(start_paused = true)]
async fn actor_warns_at_the_start_of_an_outage_when_dropping_commands_and_on_each_own_failure() {
    let nonsense = || Error::Protocol { message: "nonsense".to_owned() };
    for (error, attempts, expected) in [(unavailable as fn() -> Error, 16, 1), (unavailable, 20, 2), (nonsense, 5, 2 * 5)] {
        let (fixture, warnings) = (Fixture::new().await, Warnings::capture());
        for _ in 0..attempts {
            fixture.store.next(Call::Recover, Fault::Fail(error()));
            // Log as the default hook would; these actors override it.
            RecoveryFailure::Store(error()).log(&id());
        }
        let actor = system(fixture.store.clone(), 1).spawn(&scripted(&fixture.notes), "actor").unwrap();
        actor.recovered().await.unwrap();
        assert_eq!(warnings.lines().len(), expected, "{:?}", warnings.lines());
    }
}

#[tokio::test(start_paused = true)]
async fn rejection_queued_after_a_failed_write_is_logged() {
    let (fixture, warnings) = (Fixture::new().await, Warnings::capture());
    let actor = fixture.spawn(&fixture.kind().supervision(Supervision::STOP));
    fixture.store.next(Call::Write, Fault::Fail(Error::Forgotten));
    make(&actor, |_, _| Effect::persist_async("e".to_owned()).and(Effect::persist_async("!".to_owned()))).await;
    actor.stopped().await;
    assert!(warnings.lines().iter().any(|line| line.contains("not for the journal")), "{:?}", warnings.lines());
}

/// A view with the default hooks.
struct Idle;

impl View for Idle {
    type State = ();
    type Event = u64;
    type Message = ();

    fn empty_state(&self) {}

    fn apply(&mut self, (): &mut (), _: &u64, _: &mut ViewContext<()>) {}

    fn handle(&mut self, (): &mut (), (): (), _: &mut ViewContext<()>) {}
}

#[tokio::test(start_paused = true)]
async fn view_warns_once_per_outage_and_logs_every_other_failure() {
    let nonsense = || Error::Protocol { message: "nonsense".to_owned() };
    let every = AutoUpdate::every(Duration::from_secs(5));
    // A view without automatic updates sees only the first outage.
    let cases = [(every, unavailable as fn() -> Error, 2), (AutoUpdate::Off, unavailable, 1), (every, nonsense, 2 * 5)];
    for (auto_update, error, expected) in cases {
        let (fixture, warnings) = (Fixture::new().await, Warnings::capture());
        let kind = ViewKind::new(|_| Idle, Format::cbor()).auto_update(auto_update);
        let _view = system(fixture.store.clone(), 1).spawn_view(&kind, "empty", "view").unwrap();
        for _ in 0..2 {
            (0..5).for_each(|_| fixture.store.next(Call::Replay, Fault::Fail(error())));
            tokio::time::sleep(Duration::from_secs(600)).await;
        }
        assert_eq!(warnings.lines().len(), expected, "{:?}", warnings.lines());
    }
}
