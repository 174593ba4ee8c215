//! Tests of pushed updates and the fallback to polling.

use tokio::time::{Instant, sleep};

use super::{Fixture, StreamFault, seconds, state, stored, unavailable, update};
use crate::replay_filter::{ReplayFilterMode, ReplayFilterSettings};
use crate::view::{AutoUpdate, Update};

#[tokio::test(start_paused = true)]
async fn journal_pushes_events_as_they_are_stored() {
    let mut fixture = Fixture::new(&["a"]).await;
    let _view = fixture.view(None);
    fixture.expect(&["a-1 at start"]).await;
    let start = Instant::now();
    fixture.persist(&["b"]).await;
    fixture.expect(&["b-2"]).await;
    fixture.persist(&["c", "d"]).await;
    fixture.expect(&["c-3", "d-4"]).await;
    assert!(start.elapsed() < seconds(1), "no interval passes: {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn view_resubscribes_after_failure() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    // In order: the first update; a poll; a subscription that breaks after one event; a poll; a subscription that ends.
    let faults =
        [StreamFault::BreakAfter(1), StreamFault::None, StreamFault::BreakAfter(1), StreamFault::None, StreamFault::EndAfter(0)];
    fixture.store.next(faults);
    let view = fixture.view(None);
    let failed = format!("failed: {}", unavailable());
    fixture.expect(&["a-1 at start", &failed]).await;
    let start = Instant::now();
    fixture.expect(&["b-2"]).await;
    assert_eq!(start.elapsed().as_secs(), 5);
    fixture.persist(&["c"]).await;
    fixture.expect(&["c-3", &failed, "failed: the journal ended the stream of events"]).await;
    assert_eq!(start.elapsed().as_secs(), 10);
    sleep(seconds(6)).await;
    fixture.persist(&["d"]).await;
    fixture.expect(&["d-4"]).await;
    assert_eq!(start.elapsed().as_secs(), 16, "events are pushed again");
    assert_eq!(state(&view).await, ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn awaited_update_is_consistent_and_pushing_resumes_afterwards() {
    let mut fixture = Fixture::new(&["a"]).await;
    // Nothing is pushed at first.
    fixture.store.next([StreamFault::None, StreamFault::HangAfter(0)]);
    let view = fixture.view(None);
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    fixture.expect_nothing(seconds(600)).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(2));
    fixture.expect(&["b-2"]).await;
    fixture.persist(&["c"]).await;
    fixture.expect(&["c-3"]).await;
}

/// Faults for a store that can only replay: every second stream is a subscription, and fails.
fn cannot_push(times: usize, fault: &StreamFault) -> impl Iterator<Item = StreamFault> {
    std::iter::repeat_n([StreamFault::None, fault.clone()], times).flatten()
}

#[tokio::test(start_paused = true)]
async fn store_that_cannot_push_is_polled_and_reported_once() {
    let ended = "failed: the journal ended the stream of events".to_owned();
    for (fault, reported) in
        [(StreamFault::BreakAfter(0), format!("failed: {}", unavailable())), (StreamFault::EndAfter(0), ended)]
    {
        let mut fixture = Fixture::new(&["a"]).await;
        fixture.store.next(cannot_push(100, &fault));
        let view = fixture.view(AutoUpdate::Pushed { retry: seconds(3) });
        fixture.expect(&["a-1 at start", &reported]).await;
        let start = Instant::now();
        for event in ["b", "c", "d"] {
            fixture.persist(&[event]).await;
            assert!(fixture.next().await.starts_with(event));
        }
        assert_eq!(start.elapsed().as_secs(), 9, "one event per poll");
        fixture.expect_nothing(seconds(61)).await;
        assert_eq!(state(&view).await, ["a", "b", "c", "d"]);
        let polls: Vec<_> = fixture.store.replays().iter().map(|(numbers, _)| *numbers.start()).collect();
        assert_eq!(polls[..5], [1, 2, 3, 4, 5]);
        assert_eq!(polls.len(), 1 + 3 + 20, "every three seconds");
    }
}

#[tokio::test(start_paused = true)]
async fn push_failure_is_reported_again_after_a_pushed_event() {
    let mut fixture = Fixture::new(&["a"]).await;
    let once = [StreamFault::None, StreamFault::BreakAfter(0), StreamFault::None, StreamFault::BreakAfter(1), StreamFault::None];
    fixture.store.next(once);
    fixture.view(None);
    let failed = format!("failed: {}", unavailable());
    fixture.expect(&["a-1 at start", &failed]).await;
    sleep(seconds(6)).await;
    fixture.persist(&["b"]).await;
    fixture.expect(&["b-2", &failed]).await;
}

#[tokio::test(start_paused = true)]
async fn every_failed_poll_is_reported() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.store.next([StreamFault::None, StreamFault::BreakAfter(0), StreamFault::BreakAfter(0), StreamFault::BreakAfter(0)]);
    fixture.view(None);
    let failed = format!("failed: {}", unavailable());
    fixture.expect(&["a-1 at start", &failed, &failed, &failed]).await;
    fixture.persist(&["b"]).await;
    fixture.expect(&["b-2"]).await;
}

#[tokio::test(start_paused = true)]
async fn warn_filter_drops_nothing_and_pushing_follows() {
    let mut fixture = Fixture::new(&["m1", "m2", "m3"]).await;
    let script = [(1, "A", "m1A"), (2, "A", "m2A"), (3, "A", "m3A"), (3, "B", "m3B")];
    let script = script.map(|(number, writer, event)| stored(number, writer, event)).into();
    fixture.store.next([StreamFault::Script(script)]);
    let filter = ReplayFilterSettings { mode: ReplayFilterMode::Warn, ..ReplayFilterSettings::default() };
    let view = fixture.spawn(&fixture.kind().replay_filter(filter));
    fixture.expect(&["m1A-1 at start", "m2A-2 at start", "m3A-3 at start", "m3B-3 at start"]).await;
    fixture.persist(&["m4"]).await;
    fixture.expect(&["m4-4"]).await;
    assert_eq!(state(&view).await, ["m1A", "m2A", "m3A", "m3B", "m4"]);
}

#[tokio::test(start_paused = true)]
async fn out_of_order_pushed_event_fails_despite_replay_filter() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.store.next([StreamFault::None, StreamFault::Script(vec![stored(1, "w", "a")])]);
    fixture.spawn(&fixture.kind().replay_filter(ReplayFilterSettings::default()));
    fixture.expect(&["a-1 at start", "failed: unexpected event 1 after 1"]).await;
}
