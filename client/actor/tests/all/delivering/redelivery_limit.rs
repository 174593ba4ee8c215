//! Messages with a redelivery limit.

use super::*;

/// A message sent at time 0 is abandoned after 15 s.
const TWO_REDELIVERIES: DeliverySettings = DeliverySettings { redeliveries_max: Some(2), ..NO_WARNINGS };

fn delay_write_responses(store: &FaultyStore<Cairn>, seconds: u64) {
    store.inject(move |call, _| if call == Call::Write { Fault::DelayAnswer(Duration::from_secs(seconds)) } else { Fault::None });
}

fn is_any_abandoned(fixture: &Fixture) -> bool {
    fixture.notes.all().iter().any(|note| note.ends_with("given up"))
}

#[tokio::test(start_paused = true)]
async fn message_is_abandoned_at_the_limit_and_not_resent_after_a_restart() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, TWO_REDELIVERIES);
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    seconds(60.0).await;
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    seconds(60.0).await;
    assert_eq!(unconfirmed(&actor).await, 0);
    assert_eq!(fixture.notes.all(), ["a 1 after 0 s", "a 1 after 5 s", "a 1 after 10 s", "[1] given up"]);
}

#[tokio::test(start_paused = true)]
async fn message_confirmed_in_time_is_not_abandoned_during_a_slow_write() {
    let confirms_async: fn() -> Effect<Sender> = || Effect::persist_async(Event::Confirmed(1));
    let confirms_later: fn() -> Effect<Sender> =
        || Effect::persist_async(Event::Confirmed(7)).then(|_, _| Effect::persist_async(Event::Confirmed(1)));
    let other: fn() -> Effect<Sender> = || Effect::persist(Event::Confirmed(7));
    let cases = [
        vec![Command::Confirm(1)],
        vec![Command::Do(confirms_async)],
        vec![Command::Do(confirms_later)],
        vec![Command::Do(other), Command::Confirm(1)],
        vec![Command::Do(other), Command::Do(confirms_async)],
    ];
    for (case, commands) in cases.into_iter().enumerate() {
        let (fixture, store, actor) = with_unconfirmed_message(TWO_REDELIVERIES).await;
        delay_write_responses(&store, 20);
        assert!(commands.into_iter().all(|command| actor.try_tell(command).is_ok()));
        seconds(120.0).await;
        assert_eq!(fixture.notes.all(), ["a 1 after 0 s", "a 1 after 5 s", "a 1 after 10 s"], "case {case}");
        assert_eq!(unconfirmed(&actor).await, 0, "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn message_is_abandoned_even_if_handlers_persist_endlessly() {
    fn again() -> Effect<Sender> {
        Effect::persist_async(Event::Confirmed(7)).then(|_, _| again())
    }
    let (fixture, store, actor) = with_unconfirmed_message(TWO_REDELIVERIES).await;
    delay_write_responses(&store, 1);
    assert!(actor.try_tell(Command::Do(again)).is_ok());
    seconds(60.0).await;
    assert!(is_any_abandoned(&fixture), "{:?}", fixture.notes.all());
}

#[tokio::test(start_paused = true)]
async fn message_is_abandoned_under_continuous_commands_and_events() {
    let (fixture, store, actor) = with_unconfirmed_message(TWO_REDELIVERIES).await;
    delay_write_responses(&store, 1);
    // Commands arrive faster than events are stored, so events are pending whenever a command is handled.
    for _ in 0..60 {
        let both = || Effect::persist(Event::Confirmed(7)).then(|_, _| Effect::persist_async(Event::Confirmed(8)));
        assert!(actor.try_tell(Command::Do(both)).is_ok());
        seconds(1.0).await;
    }
    assert!(is_any_abandoned(&fixture), "{:?}", fixture.notes.all());
}

#[tokio::test(start_paused = true)]
async fn abandonment_is_persisted_after_an_outage() {
    let (fixture, store, _actor) = with_unconfirmed_message(TWO_REDELIVERIES).await;
    start_outage(&store, Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
    seconds(600.0).await;
    assert!(is_any_abandoned(&fixture) && fixture.stored().await == 1);
    store.heal();
    seconds(60.0).await;
    assert_eq!(fixture.stored().await, 2, "persisted without a command to wake the entity");
}
