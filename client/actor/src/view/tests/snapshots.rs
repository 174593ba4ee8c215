//! Views with snapshots of their own.

use std::sync::Arc;

use cairn_client::{Criteria, Deletion, Error, NewEvent, NewSnapshot, PersistenceId, SequenceNumber, StoredEvent};
use tokio::time::{Instant, timeout};

use super::{JOURNAL, Message, Probe, VIEW, World, away, seconds, state, tell};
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
async fn a_view_takes_up_from_its_own_snapshot() {
    let mut world = World::new(&["a", "b"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    world.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    let [view_id, persistence_id] = [&view.ids().view_id, &view.ids().persistence_id];
    assert!(world.store.load(view_id, Criteria::LATEST).await.unwrap().is_some());
    assert!(world.store.load(persistence_id, Criteria::LATEST).await.unwrap().is_none(), "none of the actor");
    view.stop();
    assert_eq!(view.stopped().await, StopReason::Done);

    world.persist(&["c"]).await;
    world.store.replays();
    let view = world.view(None);
    world.expect(&["c-3 at start"]).await;
    assert_eq!(world.store.replays(), [(3..=SequenceNumber::MAX.0, SequenceNumber::MAX.0)]);
    assert_eq!(state(&view).await, ["a", "b", "c"]);

    world.panics.lock().unwrap().push("d");
    world.persist(&["d"]).await;
    world.expect(&["c-3 at start", "d-4 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_view_loads_and_deletes_its_snapshots() {
    let mut world = World::new(&["a"]).await;
    let view = world.view(None);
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
    world.expect(&["a-1 at start", "loaded None", "saved 1, 1"]).await;
    world.expect(&["loaded Some((SequenceNumber(1), [\"a\"]))", "deleted 1", "deleted some", "loaded None"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_view_without_snapshots_deletes_none_as_its_id_may_be_an_actors() {
    let mut world = World::new(&["a"]).await;
    let of_actor = world.actor.journal().clone();
    of_actor.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(1), ..NewSnapshot::default() }).await.unwrap();
    let (seen, panics) = (world.tell.clone(), world.panics.clone());
    let make = move |_: &ViewIds| Probe { seen: seen.clone(), panics: panics.clone(), is_closed: false, accepts_snapshots: true };
    let swapped = world.system.spawn_view(&ViewKind::new(make, Format::new(Json)), VIEW, JOURNAL).unwrap();
    tell(&swapped, Message::Do(|context| context.delete_snapshot(SequenceNumber(1)))).await;
    tell(&swapped, Message::Do(|context| context.delete_snapshots(Criteria::LATEST))).await;
    for _ in 0..2 {
        let told = world.next().await;
        assert!(told.contains("NotDeleted") && told.contains("no format for snapshots"), "{told}");
    }
    assert!(of_actor.load_snapshot(Criteria::LATEST).await.unwrap().is_some());
}

fn save_300_times(context: &mut ViewContext<Message>) {
    (0..300).for_each(|_| context.save_snapshot());
}

#[tokio::test(start_paused = true)]
async fn a_view_hears_of_each_snapshot_that_is_one_too_many_and_stops() {
    for ask in [save_300_times as fn(&mut ViewContext<Message>), |context| {
        save_300_times(context);
        context.stop();
    }] {
        let mut world = World::new(&["a"]).await;
        let slow = FaultyStore::new(world.store.clone());
        slow.next(Call::Save, Fault::Delay(seconds(60)));
        world.system = ActorSystem::builder(slow).seed(1).build();
        let view = world.view(None);
        tell(&view, Message::Do(ask)).await;
        view.stop();
        assert_eq!(timeout(seconds(3600), view.stopped()).await, Ok(StopReason::Done));
        let told = std::iter::from_fn(|| world.seen.try_recv().ok());
        assert_eq!(told.filter(|text| text.starts_with("SnapshotNotSaved")).count(), 300 - 256);
    }
}

/// Makes an event of each part of a stored one.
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
async fn a_snapshot_holds_all_events_that_the_last_stored_one_stands_for() {
    let mut world = World::new(&["a", "save+b"]).await;
    let view = world.spawn(&world.kind_of(Parts));
    world.expect(&["a-1 at start", "save-2 at start", "b-2 at start", "saved 2, 2"]).await;
    tell(&view, Message::Do(|context| context.load_snapshot(Criteria::LATEST))).await;
    world.expect(&["loaded Some((SequenceNumber(2), [\"a\", \"save\", \"b\"]))"]).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_format_for_snapshots_none_is_saved() {
    let mut world = World::new(&[]).await;
    let kind = ViewKind::new(
        {
            let seen = world.tell.clone();
            move |_| Probe { seen: seen.clone(), panics: Arc::default(), is_closed: false, accepts_snapshots: true }
        },
        Format::new(Json),
    );
    let view = world.spawn(&kind);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    world.expect(&["SnapshotNotSaved { number: SequenceNumber(0), error: NoFormat }"]).await;
}

/// Saves something that is no state of the view.
async fn save_unreadable(world: &World, number: u64) {
    let payload = Json.encode(&"no state".to_owned()).unwrap();
    let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
    let view_id = PersistenceId::new(VIEW).unwrap();
    world.store.save(&view_id, snapshot, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_does_not_read_is_replaced_by_all_events() {
    let mut world = World::new(&["a", "b", "c"]).await;
    save_unreadable(&world, 2).await;
    let view = world.view(None);
    world.expect(&["a-1 at start", "b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

/// Of three events, with a snapshot of the first.
async fn with_one_snapshot() -> World {
    let mut world = World::new(&["a"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    world.expect(&["a-1 at start", "saved 1, 1"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    world.persist(&["b", "c"]).await;
    world
}

/// A journal of three events, with a view's snapshot of the first that reads and one of the second that does not.
async fn with_an_older_snapshot() -> World {
    let world = with_one_snapshot().await;
    save_unreadable(&world, 2).await;
    world.store.replays();
    world
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_does_not_read_gives_way_to_an_older_one_and_the_events_after_that() {
    let mut world = with_an_older_snapshot().await;
    let view = world.view(None);
    world.expect(&["b-2 at start", "c-3 at start"]).await;
    assert_eq!(world.store.replays(), [(2..=SequenceNumber::MAX.0, SequenceNumber::MAX.0)]);
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn an_older_snapshot_does_not_make_up_for_events_that_are_gone() {
    let mut world = with_an_older_snapshot().await;
    world.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    let view = world.view(None);
    for _ in 0..4 {
        let seen = world.next().await;
        assert!(seen.starts_with("failed: the snapshot at 2 cannot be used, and events that it stands for are gone"), "{seen}");
    }
    assert!(matches!(view.stopped().await, StopReason::Failed(_)));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_not_accepted_is_replaced_by_all_events() {
    let mut world = World::new(&["a", "b"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    world.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    let seen = world.tell.clone();
    let make =
        move |_: &ViewIds| Probe { seen: seen.clone(), panics: Arc::default(), is_closed: false, accepts_snapshots: false };
    world.spawn(&ViewKind::new(make, Format::new(Json)).snapshots(Cbor));
    world.expect(&["a-1 at start", "b-2 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_never_has_a_hole_where_a_snapshot_does_not_read() {
    for deleted_to in [2, 3] {
        let mut world = World::new(&["a", "b", "c"]).await;
        save_unreadable(&world, 2).await;
        world.actor.journal().delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.unwrap();
        let view = world.view(None);
        for _ in 0..4 {
            let seen = world.next().await;
            assert!(
                seen.starts_with("failed: the snapshot at 2 cannot be used, and events that it stands for are gone"),
                "{seen}"
            );
        }
        assert!(matches!(view.stopped().await, StopReason::Failed(_)));
        world.expect_nothing(seconds(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_view_without_a_snapshot_begins_with_the_events_that_are_left() {
    let mut world = World::new(&["a", "b", "c"]).await;
    world.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    world.view(None);
    world.expect(&["c-3 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_view_that_cannot_load_its_snapshot_starts_again() {
    let mut world = World::new(&["a"]).await;
    world.store.fail_load(away());
    let start = Instant::now();
    world.view(None);
    world.expect(&[&format!("failed: {}", away()), "a-1 at start"]).await;
    assert!(start.elapsed() >= seconds(1), "after its back-off");
}

#[tokio::test(start_paused = true)]
async fn a_view_that_stops_as_it_cannot_load_its_snapshot_does_not_start_again() {
    let world = World::new(&["a"]).await;
    world.store.fail_load(Error::Unavailable { message: super::ENOUGH.to_owned() });
    assert_eq!(timeout(seconds(3600), world.view(None).stopped()).await, Ok(StopReason::Done));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_overtakes_the_events_in_the_place_of_a_snapshot_leaves_no_hole() {
    let mut world = World::new(&["a", "b", "c"]).await;
    save_unreadable(&world, 2).await;
    world.store.next([super::Trouble::BreakAfter(1)]);
    world.view(AutoUpdate::every(seconds(3)));
    world.expect(&["a-1 at start", &format!("failed: {}", away())]).await;
    world.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    let seen = world.next().await;
    assert!(seen.starts_with("failed: the snapshot at 2 cannot be used"), "{seen}");
}

#[tokio::test(start_paused = true)]
async fn a_view_that_a_deletion_overtakes_saves_nothing_if_that_was_below_an_unusable_snapshot() {
    for (unusable, told) in [(4, "Partial"), (1, "saved 4")] {
        let mut world = World::new(&["a", "b", "c", "d"]).await;
        save_unreadable(&world, unusable).await;
        world.store.next([super::Trouble::BreakAfter(1)]);
        let view = world.view(AutoUpdate::every(seconds(3)));
        world.expect(&["a-1 at start", &format!("failed: {}", away())]).await;
        world.actor.journal().delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
        world.expect(&["c-3", "d-4"]).await;
        tell(&view, Message::Do(|context| context.save_snapshot())).await;
        let seen = world.next().await;
        assert!(seen.contains(told), "{seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_view_outlasts_an_outage_that_is_longer_than_its_restarts() {
    let mut world = World::new(&["a"]).await;
    // Three restarts, and some more.
    let failures = 9;
    (0..failures).for_each(|_| world.store.fail_load(away()));
    world.view(None);
    for _ in 0..failures {
        world.expect(&[&format!("failed: {}", away())]).await;
    }
    world.expect(&["a-1 at start"]).await;
}

fn damaged() -> Error {
    Error::Damaged { message: "a chunk is missing".to_owned() }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_damaged_is_replaced_by_all_events() {
    let mut world = with_an_older_snapshot().await;
    world.store.fail_load(damaged());
    let view = world.view(None);
    world.expect(&["a-1 at start", "b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_snapshot_whose_events_are_gone_gives_way_to_an_older_one() {
    let mut world = with_an_older_snapshot().await;
    world.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    world.store.fail_load(damaged());
    let view = world.view(None);
    world.expect(&["b-2 at start", "c-3 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn an_only_snapshot_that_is_damaged_and_whose_events_are_gone_fails_the_view_until_it_reads() {
    let mut world = with_one_snapshot().await;
    world.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    world.store.fail_load(damaged());
    world.view(None);
    let failed = format!("failed: {}", damaged());
    world.expect(&[&failed, "b-2 at start", "c-3 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_above_the_bound_of_the_recovery_is_not_taken() {
    let mut world = World::new(&["a", "b", "c"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    tell(&view, Message::Do(|context| context.stop())).await;
    world.expect(&["a-1 at start", "b-2 at start", "c-3 at start", "saved 3, 3"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
    let bounded = Recovery { to: SequenceNumber(2), ..Recovery::default() };
    let view = world.spawn(&world.kind().recovery(bounded).auto_update(AutoUpdate::Off));
    world.expect(&["a-1 at start", "b-2 at start"]).await;
    assert_eq!(state(&view).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_view_that_has_passed_over_its_snapshot_saves_none_where_its_first_events_are_deleted() {
    let mut world = World::new(&["a", "b"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    world.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    world.actor.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.unwrap();
    let anew = world.spawn(&world.kind().recovery(Recovery::without_snapshot()));
    tell(&anew, Message::Do(|context| context.save_snapshot())).await;
    world.expect(&["b-2 at start"]).await;
    let seen = world.next().await;
    assert!(seen.contains("Partial"), "{seen}");
    assert_eq!(state(&world.view(None)).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_view_does_not_come_back_from_what_a_view_of_another_journal_has_saved_under_its_id() {
    let mut world = World::new(&["a", "b"]).await;
    let view = world.view(None);
    tell(&view, Message::Do(|context| context.save_snapshot())).await;
    world.expect(&["a-1 at start", "b-2 at start", "saved 2, 2"]).await;
    let mut another = world.memory.client().journal("another").unwrap().claim().await.unwrap();
    another.append(Json.encode(&"x".to_owned()).unwrap()).await.unwrap();
    assert_eq!(state(&world.system.spawn_view(&world.kind(), "another", VIEW).unwrap()).await, ["x"]);
    assert_eq!(state(&world.system.spawn_view(&world.kind(), "empty", VIEW).unwrap()).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_view_deletes_the_snapshots_that_it_names_and_no_others() {
    const UP_TO_1: Criteria = Criteria { sequence_number_max: SequenceNumber(1), ..Criteria::LATEST };
    let mut world = World::new(&[]).await;
    let view = world.view(None);
    let ask = async |ask: fn(&mut ViewContext<Message>)| {
        tell(&view, Message::Do(ask)).await;
        tokio::time::sleep(seconds(1)).await;
    };
    for event in ["a", "b", "c"] {
        world.persist(&[event]).await;
        tokio::time::sleep(seconds(10)).await;
        ask(|context| context.save_snapshot()).await;
    }
    let newest = async |number| {
        let criteria = Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST };
        world.store.load(&view.ids().view_id, criteria).await.unwrap().map(|snapshot| snapshot.info.sequence_number.0)
    };
    ask(|context| context.delete_snapshot(SequenceNumber(2))).await;
    assert_eq!([newest(2).await, newest(3).await], [Some(1), Some(3)]);
    ask(|context| context.delete_snapshots(UP_TO_1)).await;
    assert_eq!([newest(2).await, newest(3).await], [None, Some(3)]);
}
