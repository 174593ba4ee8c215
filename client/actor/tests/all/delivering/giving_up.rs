//! Messages that are sent only so often.

use super::*;

/// A message that is sent at the start is over after 15 s.
const TWICE_AGAIN: DeliverySettings = DeliverySettings { redeliveries_max: Some(2), ..UNWARNED };

fn answer_writes_after(store: &FaultyStore<Cairn>, seconds: u64) {
    store.inject(move |call, _| if call == Call::Write { Fault::DelayAnswer(Duration::from_secs(seconds)) } else { Fault::None });
}

fn is_any_given_up(world: &World) -> bool {
    world.notes.all().iter().any(|note| note.ends_with("given up"))
}

#[tokio::test(start_paused = true)]
async fn message_is_given_up_after_so_many_redeliveries_and_stays_so_after_a_restart() {
    let world = World::new();
    let actor = world.spawn(1, TWICE_AGAIN);
    world.is_deaf.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    seconds(60.0).await;
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("it runs"));
    seconds(60.0).await;
    assert_eq!(unconfirmed(&actor).await, 0);
    assert_eq!(world.notes.all(), ["a 1 after 0 s", "a 1 after 5 s", "a 1 after 10 s", "[1] given up"]);
}

#[tokio::test(start_paused = true)]
async fn message_that_was_confirmed_in_time_is_not_given_up_while_a_write_is_slow() {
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
        let (world, store, actor) = owing(TWICE_AGAIN).await;
        answer_writes_after(&store, 20);
        assert!(commands.into_iter().all(|command| actor.try_tell(command).is_ok()));
        seconds(120.0).await;
        assert_eq!(world.notes.all(), ["a 1 after 0 s", "a 1 after 5 s", "a 1 after 10 s"], "case {case}");
        assert_eq!(unconfirmed(&actor).await, 0, "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn message_is_given_up_although_handlers_persist_without_end() {
    fn again() -> Effect<Sender> {
        Effect::persist_async(Event::Confirmed(7)).then(|_, _| again())
    }
    let (world, store, actor) = owing(TWICE_AGAIN).await;
    answer_writes_after(&store, 1);
    assert!(actor.try_tell(Command::Do(again)).is_ok());
    seconds(60.0).await;
    assert!(is_any_given_up(&world), "{:?}", world.notes.all());
}

#[tokio::test(start_paused = true)]
async fn message_is_given_up_although_commands_and_events_never_end() {
    let (world, store, actor) = owing(TWICE_AGAIN).await;
    answer_writes_after(&store, 1);
    // More come than are stored, and events are pending whenever a command is handled.
    for _ in 0..60 {
        let both = || Effect::persist(Event::Confirmed(7)).then(|_, _| Effect::persist_async(Event::Confirmed(8)));
        assert!(actor.try_tell(Command::Do(both)).is_ok());
        seconds(1.0).await;
    }
    assert!(is_any_given_up(&world), "{:?}", world.notes.all());
}

#[tokio::test(start_paused = true)]
async fn entity_that_could_not_store_that_it_gave_up_does_so_after_the_outage() {
    let (world, store, _actor) = owing(TWICE_AGAIN).await;
    take_away(&store, Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
    seconds(600.0).await;
    assert!(is_any_given_up(&world) && world.stored().await == 1);
    store.heal();
    seconds(60.0).await;
    assert_eq!(world.stored().await, 2, "nobody had to ask for it");
}
