//! Views of the past.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_first_update_has_the_bounds_of_the_recovery_and_later_ones_have_not() {
    let mut world = World::new(&["a", "b", "c", "d"]).await;
    let bounded = |recovery| world.kind().recovery(recovery).auto_update(AutoUpdate::Off);
    let to = bounded(Recovery { to: SequenceNumber(2), ..Recovery::default() });
    let max = bounded(Recovery { max: 1, ..Recovery::default() });
    let none = bounded(Recovery::none());
    let view = world.spawn(&to);
    world.expect(&["a-1 at start", "b-2 at start"]).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(4));
    world.expect(&["c-3", "d-4"]).await;
    let view = world.spawn(&max);
    world.expect(&["a-1 at start"]).await;
    assert_eq!(state(&view).await, ["a"]);
    let view = world.spawn(&none);
    assert_eq!(state(&view).await, [""; 0]);
    assert_eq!(update(&view, Update { max: 1, ..Update::AWAITED }).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_view_of_the_past_answers_only_when_it_has_come_to_its_bound() {
    let world = World::new(&["a", "b", "c", "d"]).await;
    world.store.next([Trouble::BreakAfter(1), Trouble::BreakAfter(0)]);
    let to = Recovery { to: SequenceNumber(3), ..Recovery::default() };
    let view = world.spawn(&world.kind().recovery(to).auto_update(AutoUpdate::Off));
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_view_of_the_past_fails_at_an_event_that_does_not_read() {
    let mut world = World::new(&["a"]).await;
    world.actor.append("no JSON").await.unwrap();
    let stopped = timeout(seconds(60), world.view(AutoUpdate::Off).stopped()).await;
    assert!(matches!(&stopped, Ok(StopReason::Failed(reason)) if reason.starts_with("event 2: ")), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn a_first_update_that_takes_long_and_fails_is_not_taken_for_a_stable_view() {
    let mut world = World::new(&["a"]).await;
    world.actor.append("no JSON").await.unwrap();
    world.store.next(vec![Trouble::Delay(Supervision::default().stable_after + seconds(1)); 100]);
    let stopped = timeout(seconds(100), world.view(AutoUpdate::Off).stopped()).await;
    assert!(matches!(stopped, Ok(StopReason::Failed(_))), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn a_store_is_asked_for_all_events_with_a_count_that_a_signed_number_holds() {
    let world = World::new(&["a"]).await;
    let view = world.view(AutoUpdate::Off);
    assert_eq!(update(&view, Update::AWAITED).await, Ok(1));
    let SequenceNumber(no_bound) = SequenceNumber::MAX;
    assert_eq!(world.store.replays(), [(1..=no_bound, no_bound), (2..=no_bound, no_bound)]);
}
