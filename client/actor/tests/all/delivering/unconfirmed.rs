//! Failures do not passivate an entity that has unconfirmed messages.

use super::*;

#[tokio::test(start_paused = true)]
async fn unconfirmed_messages_are_sent_after_an_outage_that_exhausts_the_restarts() {
    let (fixture, store, actor) = with_unconfirmed_message(DeliverySettings::default()).await;
    start_outage(&store, Fault::None);
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    seconds(600.0).await;
    assert_eq!(
        actor.ask(ASK_TIMEOUT, Command::Unconfirmed).await,
        Err(AskError::NoAnswer),
        "callers get an error during the outage"
    );
    store.heal();
    fixture.drops_messages.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    assert_eq!(fixture.notes.all().len(), 2, "{:?}", fixture.notes.all());
    assert_eq!(fixture.stored().await, 2, "confirmed without a command to wake the entity");
}

#[tokio::test(start_paused = true)]
async fn message_with_unknown_write_outcome_is_sent_after_an_outage() {
    let fixture = Fixture::new();
    let store = FaultyStore::new(fixture.cluster.client());
    let actor = fixture.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    start_outage(&store, Fault::LoseAnswer);
    let sent = actor.ask(ASK_TIMEOUT, |reply_to| Command::Send("a".to_owned(), reply_to)).await;
    assert_eq!(sent, Err(AskError::NoAnswer));
    seconds(600.0).await;
    store.heal();
    seconds(60.0).await;
    assert_eq!(fixture.notes.all().len(), 1, "{:?}", fixture.notes.all());
    assert_eq!(fixture.stored().await, 2);
}

#[tokio::test(start_paused = true)]
async fn message_stored_after_an_event_whose_handler_panics_is_sent_after_an_outage() {
    let panics = || {
        let events = [Event::Confirmed(0), Event::Sent("a".to_owned())];
        Effect::persist_all(events).for_each(|_, _, _| panic!("on purpose, before the message is applied"))
    };
    assert_sent_after_an_outage(panics, Fault::None).await;
}

#[tokio::test(start_paused = true)]
async fn message_stored_after_a_snapshot_whose_handler_panics_is_sent_after_an_outage() {
    let panics = || {
        let first = Effect::persist_async(Event::Confirmed(WITH_A_SNAPSHOT)).then(|_, _| panic!("on purpose, after the save"));
        first.and(Effect::persist_async(Event::Sent("a".to_owned())))
    };
    assert_sent_after_an_outage(panics, Fault::None).await;
}

#[tokio::test(start_paused = true)]
async fn message_being_written_when_the_actor_fails_is_sent_after_an_outage() {
    let fails = || Effect::persist_async(Event::Sent("a".to_owned()));
    assert_sent_after_an_outage(fails, Fault::DelayAnswer(Duration::from_secs(1))).await;
}

/// `effect` stores a message, the actor crashes before applying it, and an outage then exhausts its restarts.
async fn assert_sent_after_an_outage(effect: fn() -> Effect<Sender>, write: Fault) {
    let fixture = Fixture::new();
    let store = FaultyStore::new(fixture.cluster.client());
    let actor = fixture.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    start_outage(&store, write);
    for command in [Command::Do(effect), Command::Crash] {
        actor.tell(command).await.unwrap_or_else(|_| panic!("the actor has stopped"));
        seconds(0.1).await;
    }
    let stored = fixture.stored().await;
    assert!(stored > 0, "the message is stored");
    seconds(600.0).await;
    assert!(fixture.notes.all().is_empty(), "{:?}", fixture.notes.all());
    store.heal();
    seconds(60.0).await;
    assert_eq!(fixture.notes.all().len(), 1, "{:?}", fixture.notes.all());
    assert_eq!(fixture.stored().await, stored + 1, "confirmed without a command to wake the entity");
}

#[tokio::test(start_paused = true)]
async fn entity_whose_message_was_not_stored_is_passivated_after_its_last_restart() {
    let fixture = Fixture::new();
    let store = FaultyStore::new(fixture.cluster.client());
    let actor = fixture.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    start_outage(&store, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let sent = actor.ask(ASK_TIMEOUT, |reply_to| Command::Send("a".to_owned(), reply_to)).await;
    assert_eq!(sent, Err(AskError::NoAnswer));
    seconds(600.0).await;
    assert_eq!(store.calls(Call::Recover), 1 + 1 + 2, "one restart for the write, two for the outage, then passivation");
}

#[tokio::test(start_paused = true)]
async fn entity_with_unconfirmed_messages_can_be_stopped_during_an_outage() {
    let (_fixture, store, actor) = with_unconfirmed_message(DeliverySettings::default()).await;
    start_outage(&store, Fault::None);
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    seconds(600.0).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(60), actor.stopped()).await;
    assert!(matches!(stopped, Ok(StopReason::Failed(_))), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn entity_whose_send_panics_on_every_start_sends_once_the_panics_stop() {
    let (fixture, _, previous) = with_unconfirmed_message(DeliverySettings::default()).await;
    previous.stop();
    previous.stopped().await;
    fixture.is_broken.store(true, Ordering::Relaxed);
    let actor = fixture.spawn(2, DeliverySettings::default());
    assert_eq!(actor.ask(ASK_TIMEOUT, Command::Unconfirmed).await, Err(AskError::NoAnswer));
    seconds(600.0).await;
    fixture.is_broken.store(false, Ordering::Relaxed);
    fixture.drops_messages.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    assert_eq!(fixture.stored().await, 2, "confirmed without a command to wake the entity");
}

#[tokio::test(start_paused = true)]
async fn unhandled_warning_does_not_restart_an_entity_that_stopped_itself() {
    let (_fixture, store, actor) = with_unconfirmed_message(DeliverySettings::default()).await;
    store.next(Call::Write, Fault::Delay(Duration::from_secs(60)));
    assert!(actor.try_tell(Command::Do(|| Effect::persist(Event::Confirmed(7)).then_stop())).is_ok());
    seconds(300.0).await;
    assert_eq!(store.calls(Call::Recover), 1, "a new claim would take the journal from its current owner");
}

#[tokio::test(start_paused = true)]
async fn stashed_command_does_not_endlessly_restart_an_entity_that_stops_on_warnings() {
    let (_fixture, store, actor) = with_unconfirmed_message(DeliverySettings::default()).await;
    assert!(actor.try_tell(Command::Wait).is_ok());
    seconds(600.0).await;
    assert_eq!(store.calls(Call::Recover), 1 + 2, "restarts end after two incarnations that complete no command");
}
