//! Tests of views with recovery bounds.

use super::*;

#[tokio::test(start_paused = true)]
async fn recovery_bounds_apply_only_to_first_update() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]).await;
    let bounded = |recovery| fixture.kind().recovery(recovery).auto_update(AutoUpdate::Off);
    let to = bounded(Recovery { to: SequenceNumber(2), ..Recovery::default() });
    let max = bounded(Recovery { max: 1, ..Recovery::default() });
    let none = bounded(Recovery::none());
    let view = fixture.spawn(&to);
    fixture.expect(&["a-1 at start", "b-2 at start"]).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(4));
    fixture.expect(&["c-3", "d-4"]).await;
    let view = fixture.spawn(&max);
    fixture.expect(&["a-1 at start"]).await;
    assert_eq!(state(&view).await, ["a"]);
    let view = fixture.spawn(&none);
    assert_eq!(state(&view).await, [""; 0]);
    assert_eq!(update(&view, Update { max: 1, ..Update::AWAITED }).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn bounded_view_replies_only_after_reaching_its_bound() {
    let fixture = Fixture::new(&["a", "b", "c", "d"]).await;
    fixture.store.next([StreamFault::BreakAfter(1), StreamFault::BreakAfter(0)]);
    let to = Recovery { to: SequenceNumber(3), ..Recovery::default() };
    let view = fixture.spawn(&fixture.kind().recovery(to).auto_update(AutoUpdate::Off));
    assert_eq!(state(&view).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn bounded_view_fails_on_undecodable_event() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.actor.append("no JSON").await.unwrap();
    let stopped = timeout(seconds(60), fixture.view(AutoUpdate::Off).stopped()).await;
    assert!(matches!(&stopped, Ok(StopReason::Failed(reason)) if reason.starts_with("event 2: ")), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_failing_first_update_does_not_reset_failure_count() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.actor.append("no JSON").await.unwrap();
    fixture.store.next(vec![StreamFault::Delay(Supervision::default().stable_after + seconds(1)); 100]);
    let stopped = timeout(seconds(100), fixture.view(AutoUpdate::Off).stopped()).await;
    assert!(matches!(stopped, Ok(StopReason::Failed(_))), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn unlimited_replay_count_fits_in_i64() {
    let fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    assert_eq!(update(&view, Update::AWAITED).await, Ok(1));
    let SequenceNumber(no_bound) = SequenceNumber::MAX;
    assert_eq!(fixture.store.replays(), [(1..=no_bound, no_bound), (2..=no_bound, no_bound)]);
}
