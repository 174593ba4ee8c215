//! Tests of view snapshots.

use std::sync::Arc;

use cairn_client::{Criteria, Deletion, Error, NewEvent, NewSnapshot, PersistenceId, SequenceNumber, StoredEvent};
use tokio::time::{Instant, timeout};

use super::{Fixture, JOURNAL, Message, Probe, VIEW, seconds, state, tell, unavailable};
use crate::actor_ref::StopReason;
use crate::adapter::Format;
use crate::codec::{Cbor, Json};
use crate::format::{Codec, EventFormat, FormatError};
use crate::recovery::Recovery;
use crate::store::SnapshotStore;
use crate::system::ActorSystem;
use crate::testing::faulty::{Call, Fault, FaultyStore};
use crate::view::{AutoUpdate, ViewContext, ViewIds, ViewKind};

#[tokio::test(start_paused = true)]
async fn view_recovers_from_its_own_snapshot() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    let [view_id, persistence_id] = [&view.ids().view_id, &view.ids().persistence_id];
    assert!(fixture.store.load(view_id, Criteria::LATEST).await.unwrap().is_some());
    assert!(fixture.store.load(persistence_id, Criteria::LATEST).await.unwrap().is_none(), "no snapshot under the actor's id");
    view.stop();
    assert_eq!(view.stopped().await, StopReason::Done);

    fixture.persist(&["c"]).await;
    fixture.store.replays();
    let view = fixture.view(None);
    fixture.expect(&["c-3 at start"]).await;
    assert_eq!(fixture.store.replays(), [(3..=SequenceNumber::MAX.0, SequenceNumber::MAX.0)]);
    assert_eq!(state(&view).await, ["a", "b", "c"]);

    fixture.panics.lock().unwrap().push("d");
    fixture.persist(&["d"]).await;
    fixture.expect(&["c-3 at start", "d-4 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn view_loads_and_deletes_its_snapshots() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(None);
    for ask in [
        (|context| context.load_snapshot(Criteria::LATEST)) as fn(&mut ViewContext<Message>),
        |context| context.save_snapshot(),
        |context| context.load_snapshot(Criteria::LATEST),
        |context| context.delete_snapshot(SequenceNumber(1)),
        |context| context.delete_snapshots(Criteria::LATEST),
        |context| context.load_snapshot(Criteria::LATEST),
    ] {
        tell(&view, Message::Do(ask)).await;
    }
    fixture.expect(&["a-1 at start", "loaded None", "saved 1, 1"]).await;
    fixture.expect(&["loaded Some((SequenceNumber(1), [\"a\"]))", "deleted 1", "deleted some", "loaded None"]).await;
}

#[tokio::test(start_paused = true)]
async fn view_without_snapshot_codec_deletes_no_snapshots() {
    let mut fixture = Fixture::new(&["a"]).await;
    let of_actor = fixture.actor.journal().clone();
    of_actor.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(1), ..NewSnapshot::default() }).await.unwrap();
    let (seen, panics) = (fixture.tell.clone(), fixture.panics.clone());
    let make = move |_: &ViewIds| Probe { seen: seen.clone(), panics: panics.clone(), is_closed: false, accepts_snapshots: true };
    let swapped = fixture.system.spawn_view(&ViewKind::new(make, Format::new(Json)), VIEW, JOURNAL).unwrap();
    tell(&swapped, Message::Do(|context| context.delete_snapshot(SequenceNumber(1)))).await;
    tell(&swapped, Message::Do(|context| context.delete_snapshots(Criteria::LATEST))).await;
    for _ in 0..2 {
        let reported = fixture.next().await;
        assert!(reported.contains("NotDeleted") && reported.contains("no snapshot codec"), "{reported}");
    }
    assert!(of_actor.load_snapshot(Criteria::LATEST).await.unwrap().is_some());
}

fn save_300_times(context: &mut ViewContext<Message>) {
    (0..300).for_each(|_| context.save_snapshot());
}

#[tokio::test(start_paused = true)]
async fn view_is_notified_of_each_refused_save_and_stops() {
    for ask in [save_300_times as fn(&mut ViewContext<Message>), |context| {
        save_300_times(context);
        context.stop();
    }] {
        let mut fixture = Fixture::new(&["a"]).await;
        let slow = FaultyStore::new(fixture.store.clone());
        slow.next(Call::Save, Fault::Delay(seconds(60)));
        fixture.system = ActorSystem::builder(slow).seed(1).build();
        let view = fixture.view(None);
        tell(&view, Message::Do(ask)).await;
        view.stop();
        assert_eq!(timeout(seconds(3600), view.stopped()).await, Ok(StopReason::Done));
        let reported = std::iter::from_fn(|| fixture.seen.try_recv().ok());
        assert_eq!(reported.filter(|text| text.starts_with("SnapshotNotSaved")).count(), 300 - 256);
    }
}

/// Splits a stored event into one event per part.
struct Parts;

impl EventFormat<String> for Parts {
    fn to_journal(&self, _: &String) -> Result<Vec<NewEvent>, FormatError> {
        unreachable!("a view stores no events")
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<String>, FormatError> {
        let stored: String = Json.decode(&stored.event.payload)?;
        Ok(stored.split('+').map(str::to_owned).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_includes_all_events_of_last_stored_event() {
    let mut fixture = Fixture::new(&["a", "save+b"]).await;
    let view = fixture.spawn(&fixture.kind_of(Parts));
    fixture.expect(&["a-1 at start", "save-2 at start", "b-2 at start", "saved 2, 2"]).await;
    tell(&view, Message::Do(|context| context.load_snapshot(Criteria::LATEST))).await;
    fixture.expect(&["loaded Some((SequenceNumber(2), [\"a\", \"save\", \"b\"]))"]).await;
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_saved_without_codec() {
    let mut fixture = Fixture::new(&[]).await;
    let kind = ViewKind::new(
        {
            let seen = fixture.tell.clone();
            move |_| Probe { seen: seen.clone(), panics: Arc::default(), is_closed: false, accepts_snapshots: true }
        },
        Format::new(Json),
    );
    let view = fixture.spawn(&kind);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    fixture.expect(&["SnapshotNotSaved { number: SequenceNumber(0), error: NoFormat }"]).await;
}

/// Saves a snapshot that the view cannot decode.
async fn save_unreadable(fixture: &Fixture, number: u64) {
    let payload = Json.encode(&"no state".to_owned()).unwrap();
    let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
    let view_id = PersistenceId::new(VIEW).unwrap();
    fixture.store.save(&view_id, snapshot, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_falls_back_to_full_replay() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    save_unreadable(&fixture, 2).await;
    let view = fixture.view(None);
    fixture.expect(&["a-1 at start", "b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

/// A journal of three events, with a view snapshot at the first.
async fn with_one_snapshot() -> Fixture {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    fixture.expect(&["a-1 at start", "saved 1, 1"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    fixture.persist(&["b", "c"]).await;
    fixture
}

/// A journal of three events, with a valid view snapshot at the first and an undecodable one at the second.
async fn with_an_older_snapshot() -> Fixture {
    let fixture = with_one_snapshot().await;
    save_unreadable(&fixture, 2).await;
    fixture.store.replays();
    fixture
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_falls_back_to_older_snapshot() {
    let mut fixture = with_an_older_snapshot().await;
    let view = fixture.view(None);
    fixture.expect(&["b-2 at start", "c-3 at start"]).await;
    assert_eq!(fixture.store.replays(), [(2..=SequenceNumber::MAX.0, SequenceNumber::MAX.0)]);
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn older_snapshot_does_not_replace_deleted_events() {
    let mut fixture = with_an_older_snapshot().await;
    fixture.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    let view = fixture.view(None);
    for _ in 0..4 {
        let seen = fixture.next().await;
        assert!(seen.starts_with("failed: the snapshot at 2 cannot be used, and events that it covers are gone"), "{seen}");
    }
    assert!(matches!(view.stopped().await, StopReason::Failed(_)));
}

#[tokio::test(start_paused = true)]
async fn unaccepted_snapshot_falls_back_to_full_replay() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    let seen = fixture.tell.clone();
    let make =
        move |_: &ViewIds| Probe { seen: seen.clone(), panics: Arc::default(), is_closed: false, accepts_snapshots: false };
    fixture.spawn(&ViewKind::new(make, Format::new(Json)).snapshots(Cbor));
    fixture.expect(&["a-1 at start", "b-2 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn undecodable_snapshot_never_yields_incomplete_state() {
    for deleted_to in [2, 3] {
        let mut fixture = Fixture::new(&["a", "b", "c"]).await;
        save_unreadable(&fixture, 2).await;
        fixture.actor.journal().delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.unwrap();
        let view = fixture.view(None);
        for _ in 0..4 {
            let seen = fixture.next().await;
            assert!(seen.starts_with("failed: the snapshot at 2 cannot be used, and events that it covers are gone"), "{seen}");
        }
        assert!(matches!(view.stopped().await, StopReason::Failed(_)));
        fixture.expect_nothing(seconds(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn view_without_snapshot_starts_with_remaining_events() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    fixture.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    fixture.view(None);
    fixture.expect(&["c-3 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn view_restarts_if_snapshot_load_fails() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.store.fail_load(unavailable());
    let start = Instant::now();
    fixture.view(None);
    fixture.expect(&[&format!("failed: {}", unavailable()), "a-1 at start"]).await;
    assert!(start.elapsed() >= seconds(1), "after the backoff");
}

#[tokio::test(start_paused = true)]
async fn view_that_stops_on_snapshot_load_failure_does_not_restart() {
    let fixture = Fixture::new(&["a"]).await;
    fixture.store.fail_load(Error::Unavailable { message: super::ENOUGH.to_owned() });
    assert_eq!(timeout(seconds(3600), fixture.view(None).stopped()).await, Ok(StopReason::Done));
}

#[tokio::test(start_paused = true)]
async fn deletion_during_fallback_replay_fails_instead_of_leaving_gap() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    save_unreadable(&fixture, 2).await;
    fixture.store.next([super::StreamFault::BreakAfter(1)]);
    fixture.view(AutoUpdate::every(seconds(3)));
    fixture.expect(&["a-1 at start", &format!("failed: {}", unavailable())]).await;
    fixture.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    let seen = fixture.next().await;
    assert!(seen.starts_with("failed: the snapshot at 2 cannot be used"), "{seen}");
}

#[tokio::test(start_paused = true)]
async fn deletion_below_unusable_snapshot_during_replay_prevents_saves() {
    for (unusable, reported) in [(4, "Partial"), (1, "saved 4")] {
        let mut fixture = Fixture::new(&["a", "b", "c", "d"]).await;
        save_unreadable(&fixture, unusable).await;
        fixture.store.next([super::StreamFault::BreakAfter(1)]);
        let view = fixture.view(AutoUpdate::every(seconds(3)));
        fixture.expect(&["a-1 at start", &format!("failed: {}", unavailable())]).await;
        fixture.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
        fixture.expect(&["c-3", "d-4"]).await;
        tell(&view, Message::Do(|context| context.save_snapshot())).await;
        let seen = fixture.next().await;
        assert!(seen.contains(reported), "{seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn view_survives_outage_longer_than_its_restarts() {
    let mut fixture = Fixture::new(&["a"]).await;
    // More than the three restarts allowed.
    let failures = 9;
    (0..failures).for_each(|_| fixture.store.fail_load(unavailable()));
    fixture.view(None);
    for _ in 0..failures {
        fixture.expect(&[&format!("failed: {}", unavailable())]).await;
    }
    fixture.expect(&["a-1 at start"]).await;
}

fn damaged() -> Error {
    Error::Damaged { message: "a chunk is missing".to_owned() }
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_falls_back_to_full_replay() {
    let mut fixture = with_an_older_snapshot().await;
    fixture.store.fail_load(damaged());
    let view = fixture.view(None);
    fixture.expect(&["a-1 at start", "b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_with_deleted_events_falls_back_to_older_snapshot() {
    let mut fixture = with_an_older_snapshot().await;
    fixture.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    fixture.store.fail_load(damaged());
    let view = fixture.view(None);
    fixture.expect(&["b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn corrupt_only_snapshot_with_deleted_events_fails_view_until_readable() {
    let mut fixture = with_one_snapshot().await;
    fixture.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    fixture.store.fail_load(damaged());
    fixture.view(None);
    let failed = format!("failed: {}", damaged());
    fixture.expect(&[&failed, "b-2 at start", "c-3 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_above_recovery_bound_is_not_used() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "c-3 at start", "saved 3, 3"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    let bounded = Recovery { to: SequenceNumber(2), ..Recovery::default() };
    let view = fixture.spawn(&fixture.kind().recovery(bounded).auto_update(AutoUpdate::Off));
    fixture.expect(&["a-1 at start", "b-2 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn view_that_skipped_its_snapshot_saves_none_if_first_events_are_deleted() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    fixture.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    let anew = fixture.spawn(&fixture.kind().recovery(Recovery::without_snapshot()));
    tell(&anew, Message::Do(|context| context.save_snapshot())).await;
    fixture.expect(&["b-2 at start"]).await;
    let seen = fixture.next().await;
    assert!(seen.contains("Partial"), "{seen}");
    assert_eq!(state(&fixture.view(None)).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn view_ignores_snapshot_of_another_journal_under_its_id() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    let view = fixture.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    let mut another = fixture.memory.client().journal("another").unwrap().claim().await.unwrap();
    another.append(Json.encode(&"x".to_owned()).unwrap()).await.unwrap();
    assert_eq!(state(&fixture.system.spawn_view(&fixture.kind(), "another", VIEW).unwrap()).await, ["x"]);
    assert_eq!(state(&fixture.system.spawn_view(&fixture.kind(), "empty", VIEW).unwrap()).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn view_deletes_only_the_requested_snapshots() {
    const UP_TO_1: Criteria = Criteria { sequence_number_max: SequenceNumber(1), ..Criteria::LATEST };
    let mut fixture = Fixture::new(&[]).await;
    let view = fixture.view(None);
    let ask = async |ask: fn(&mut ViewContext<Message>)| {
        tell(&view, Message::Do(ask)).await;
        tokio::time::sleep(seconds(1)).await;
    };
    for event in ["a", "b", "c"] {
        fixture.persist(&[event]).await;
        tokio::time::sleep(seconds(10)).await;
        ask(|context| context.save_snapshot()).await;
    }
    let newest = async |number| {
        let criteria = Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST };
        fixture.store.load(&view.ids().view_id, criteria).await.unwrap().map(|snapshot| snapshot.info.sequence_number.0)
    };
    ask(|context| context.delete_snapshot(SequenceNumber(2))).await;
    assert_eq!([newest(2).await, newest(3).await], [Some(1), Some(3)]);
    ask(|context| context.delete_snapshots(UP_TO_1)).await;
    assert_eq!([newest(2).await, newest(3).await], [None, Some(3)]);
}
