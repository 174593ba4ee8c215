//! An entity that owes messages is not left at rest by failures.

use super::*;

#[tokio::test(start_paused = true)]
async fn entity_that_owes_messages_sends_them_after_an_outage_that_outlasts_its_restarts() {
    let (world, store, actor) = owing(DeliverySettings::default()).await;
    take_away(&store, Fault::None);
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("it runs"));
    seconds(600.0).await;
    assert_eq!(actor.ask(PATIENCE, Command::Unconfirmed).await, Err(AskError::NoAnswer), "whoever asks meanwhile is told");
    store.heal();
    world.is_deaf.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    assert_eq!(world.notes.all().len(), 2, "{:?}", world.notes.all());
    assert_eq!(world.stored().await, 2, "it is confirmed, and nobody had to ask for it");
}

#[tokio::test(start_paused = true)]
async fn message_whose_write_was_of_unknown_outcome_is_sent_after_the_outage_too() {
    let world = World::new();
    let store = FaultyStore::new(world.cluster.client());
    let actor = world.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    take_away(&store, Fault::LoseAnswer);
    let sent = actor.ask(PATIENCE, |reply_to| Command::Send("a".to_owned(), reply_to)).await;
    assert_eq!(sent, Err(AskError::NoAnswer));
    seconds(600.0).await;
    store.heal();
    seconds(60.0).await;
    assert_eq!(world.notes.all().len(), 1, "{:?}", world.notes.all());
    assert_eq!(world.stored().await, 2);
}

#[tokio::test(start_paused = true)]
async fn message_that_is_stored_behind_an_event_whose_handler_panics_is_sent_after_the_outage_too() {
    let panics = || {
        let events = [Event::Confirmed(0), Event::Sent("a".to_owned())];
        Effect::persist_all(events).for_each(|_, _, _| panic!("on purpose, before the message is applied"))
    };
    assert_sent_after_an_outage(panics, Fault::None).await;
}

#[tokio::test(start_paused = true)]
async fn message_that_is_stored_behind_a_snapshot_whose_handler_panics_is_sent_after_the_outage_too() {
    let panics = || {
        let first = Effect::persist_async(Event::Confirmed(WITH_A_SNAPSHOT)).then(|_, _| panic!("on purpose, after the save"));
        first.and(Effect::persist_async(Event::Sent("a".to_owned())))
    };
    assert_sent_after_an_outage(panics, Fault::None).await;
}

#[tokio::test(start_paused = true)]
async fn message_whose_write_is_under_way_when_its_actor_fails_is_sent_after_the_outage_too() {
    let fails = || Effect::persist_async(Event::Sent("a".to_owned()));
    assert_sent_after_an_outage(fails, Fault::DelayAnswer(Duration::from_secs(1))).await;
}

/// An effect stores a message, its actor crashes before that is applied, and finds no store for longer than it is restarted.
async fn assert_sent_after_an_outage(effect: fn() -> Effect<Sender>, write: Fault) {
    let world = World::new();
    let store = FaultyStore::new(world.cluster.client());
    let actor = world.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    take_away(&store, write);
    for command in [Command::Do(effect), Command::Crash] {
        actor.tell(command).await.unwrap_or_else(|_| panic!("it runs"));
        seconds(0.1).await;
    }
    let stored = world.stored().await;
    assert!(stored > 0, "the message is stored");
    seconds(600.0).await;
    assert!(world.notes.all().is_empty(), "{:?}", world.notes.all());
    store.heal();
    seconds(60.0).await;
    assert_eq!(world.notes.all().len(), 1, "{:?}", world.notes.all());
    assert_eq!(world.stored().await, stored + 1, "it is confirmed, and nobody had to ask for it");
}

#[tokio::test(start_paused = true)]
async fn entity_whose_message_was_not_stored_owes_nothing_and_is_given_up() {
    let world = World::new();
    let store = FaultyStore::new(world.cluster.client());
    let actor = world.spawn_on(store.clone(), 1, DeliverySettings::default());
    assert_eq!(unconfirmed(&actor).await, 0);
    take_away(&store, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let sent = actor.ask(PATIENCE, |reply_to| Command::Send("a".to_owned(), reply_to)).await;
    assert_eq!(sent, Err(AskError::NoAnswer));
    seconds(600.0).await;
    assert_eq!(store.calls(Call::Recover), 1 + 1 + 2, "it is restarted for its write, twice for the outage, and then rests");
}

#[tokio::test(start_paused = true)]
async fn entity_that_owes_messages_stops_during_an_outage_if_its_owner_says_so() {
    let (_world, store, actor) = owing(DeliverySettings::default()).await;
    take_away(&store, Fault::None);
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("it runs"));
    seconds(600.0).await;
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(60), actor.stopped()).await;
    assert!(matches!(stopped, Ok(StopReason::Failed(_))), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn entity_whose_sending_panics_at_each_start_of_a_new_process_sends_when_that_is_over() {
    let (world, _, former) = owing(DeliverySettings::default()).await;
    former.stop();
    former.stopped().await;
    world.is_broken.store(true, Ordering::Relaxed);
    let actor = world.spawn(2, DeliverySettings::default());
    assert_eq!(actor.ask(PATIENCE, Command::Unconfirmed).await, Err(AskError::NoAnswer));
    seconds(600.0).await;
    world.is_broken.store(false, Ordering::Relaxed);
    world.is_deaf.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    assert_eq!(world.stored().await, 2, "it is confirmed, and nobody had to ask for it");
}

#[tokio::test(start_paused = true)]
async fn a_warning_that_was_not_handled_does_not_start_an_entity_that_has_stopped_itself() {
    let (_world, store, actor) = owing(DeliverySettings::default()).await;
    store.next(Call::Write, Fault::Delay(Duration::from_secs(60)));
    assert!(actor.try_tell(Command::Do(|| Effect::persist(Event::Confirmed(7)).then_stop())).is_ok());
    seconds(300.0).await;
    assert_eq!(store.calls(Call::Recover), 1, "its claim would take the journal from whoever has it by now");
}

#[tokio::test(start_paused = true)]
async fn an_entity_that_stops_at_each_warning_is_not_started_for_ever_by_what_it_has_put_aside() {
    let (_world, store, actor) = owing(DeliverySettings::default()).await;
    assert!(actor.try_tell(Command::Wait).is_ok());
    seconds(600.0).await;
    assert_eq!(store.calls(Call::Recover), 1 + 2, "two that are through with no command are the last");
}
