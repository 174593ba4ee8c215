//! A view that always has something to do.

use cairn_client::memory::Fault;

use super::*;

fn again(context: &mut ViewContext<Message>) {
    context.stash(Message::Do(again));
    context.unstash_all();
}

#[tokio::test(start_paused = true)]
async fn a_view_that_is_never_without_a_message_updates_itself() {
    let mut world = World::new(&["a"]).await;
    let view = world.view(AutoUpdate::Every { interval: seconds(5), max: u64::MAX });
    world.expect(&["a-1 at start"]).await;
    world.persist(&["b"]).await;
    tell(&view, Message::Do(again)).await;
    // The clock does not run by itself while anybody is busy.
    for _ in 0..200 {
        tokio::time::advance(seconds(1) / 20).await;
    }
    assert_eq!(world.seen.try_recv().as_deref(), Ok("b-2"));
}

#[tokio::test(start_paused = true)]
async fn a_view_that_is_to_stop_takes_no_more_events_while_it_waits_for_a_request() {
    let mut world = World::new(&["a"]).await;
    let view = world.view(None);
    world.expect(&["a-1 at start"]).await;
    let mut first = Some(Fault::Silence);
    world.memory.inject(move |_| first.take().unwrap_or(Fault::None));
    tell(&view, Message::Do(ViewContext::save_snapshot)).await;
    view.stop();
    sleep(seconds(1)).await;
    world.persist(&["b"]).await;
    world.expect(&["saved 1, 1"]).await;
    assert_eq!(view.stopped().await, StopReason::Done);
}

#[tokio::test(start_paused = true)]
async fn updates_that_are_given_up_in_an_outage_do_not_pile_up_and_the_last_one_is_done() {
    let mut world = World::new(&["a"]).await;
    let view = world.spawn(&world.kind().update_idle(seconds(30)).auto_update(AutoUpdate::Off));
    world.expect(&["a-1 at start"]).await;
    world.store.replays();
    world.store.next(vec![Trouble::HangAfter(0); 4]);
    for _ in 0..100 {
        view.update(seconds(1), Update::AWAITED).await.expect_err("the journal is away");
    }
    world.persist(&["b"]).await;
    assert_eq!(state(&view).await, ["a", "b"]);
    assert_eq!(world.store.replays().len(), 4 + 1);
}

#[tokio::test(start_paused = true)]
async fn awaited_updates_that_come_faster_than_replays_are_all_answered_in_time_with_what_was_stored_before() {
    let mut world = World::new(&["a"]).await;
    let view = world.view(AutoUpdate::Off);
    world.expect(&["a-1 at start"]).await;
    world.store.next(vec![Trouble::Delay(seconds(1)); 100]);
    let mut updates = Vec::new();
    for stored in 2..100 {
        world.persist(&["b"]).await;
        let view = view.clone();
        updates.push((stored, tokio::spawn(async move { view.update(seconds(3), Update::AWAITED).await })));
        sleep(seconds(1) / 4).await;
    }
    for (stored, update) in updates {
        assert!(update.await.unwrap().expect("in time").0 >= stored);
    }
}

#[tokio::test(start_paused = true)]
async fn an_awaited_update_that_fails_answers_for_no_other() {
    let mut world = World::new(&["a"]).await;
    let view = world.spawn(&world.kind().update_idle(seconds(30)).auto_update(AutoUpdate::Off));
    world.expect(&["a-1 at start"]).await;
    world.persist(&["b"]).await;
    world.store.next(vec![Trouble::HangAfter(0); 2]);
    let [_, second, third] =
        futures::future::join_all([(); 3].map(|()| update(&view, Update::AWAITED))).await.try_into().unwrap();
    assert_eq!((second.is_err(), third), (true, Ok(2)));
}
