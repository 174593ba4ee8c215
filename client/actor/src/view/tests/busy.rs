//! Tests of fairness and request coalescing in busy views.

use cairn_client::memory::Fault;

use super::*;

fn again(context: &mut ViewContext<Message>) {
    context.stash(Message::Do(again));
    context.unstash_all();
}

#[tokio::test(start_paused = true)]
async fn view_with_endless_messages_still_updates() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Every { interval: seconds(5), max: u64::MAX });
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    tell(&view, Message::Do(again)).await;
    // A paused clock does not auto-advance while a task is busy.
    for _ in 0..200 {
        tokio::time::advance(seconds(1) / 20).await;
    }
    assert_eq!(fixture.seen.try_recv().as_deref(), Ok("b-2"));
}

#[tokio::test(start_paused = true)]
async fn stopping_view_applies_no_events_while_waiting_for_store_request() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(None);
    fixture.expect(&["a-1 at start"]).await;
    let mut first = Some(Fault::Silence);
    fixture.memory.inject(move |_| first.take().unwrap_or(Fault::None));
    tell(&view, Message::Do(ViewContext::save_snapshot)).await;
    view.stop();
    sleep(seconds(1)).await;
    fixture.persist(&["b"]).await;
    fixture.expect(&["saved 1, 1"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn abandoned_updates_do_not_pile_up_during_outage_and_last_one_runs() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.spawn(&fixture.kind().update_idle(seconds(30)).auto_update(AutoUpdate::Off));
    fixture.expect(&["a-1 at start"]).await;
    fixture.store.replays();
    fixture.store.next(vec![StreamFault::HangAfter(0); 4]);
    for _ in 0..100 {
        view.update(seconds(1), Update::AWAITED).await.expect_err("the journal is unreachable");
    }
    fixture.persist(&["b"]).await;
    assert_eq!(state(&view).await, ["a", "b"]);
    assert_eq!(fixture.store.replays().len(), 4 + 1);
}

#[tokio::test(start_paused = true)]
async fn awaited_updates_faster_than_replays_complete_in_time_and_see_earlier_writes() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    fixture.expect(&["a-1 at start"]).await;
    fixture.store.next(vec![StreamFault::Delay(seconds(1)); 100]);
    let mut updates = Vec::new();
    for stored in 2..100 {
        fixture.persist(&["b"]).await;
        let view = view.clone();
        updates.push((stored, tokio::spawn(async move { view.update(seconds(3), Update::AWAITED).await })));
        sleep(seconds(1) / 4).await;
    }
    for (stored, update) in updates {
        assert!(update.await.unwrap().expect("in time").0 >= stored);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_awaited_update_does_not_serve_other_requests() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.spawn(&fixture.kind().update_idle(seconds(30)).auto_update(AutoUpdate::Off));
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    fixture.store.next(vec![StreamFault::HangAfter(0); 2]);
    let [_, second, third] =
        futures::future::join_all([(); 3].map(|()| update(&view, Update::AWAITED))).await.try_into().unwrap();
    assert_eq!((second.is_err(), third), (true, Ok(2)));
}
