//! Actors that fail, and their supervision.

use super::*;

#[tokio::test(start_paused = true)]
async fn actor_that_failed_comes_back_with_all_that_was_stored() {
    let world = World::new();
    let actor = world.spawn(&scripted(&world.notes).write_retry(RETRY));
    persist(&actor, "a").await.unwrap();
    world.store.fail_writes([Fate::FailAfter(Error::Forgotten)]);
    assert_eq!(persist(&actor, "b").await, Err(AskError::NoAnswer));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b"]);
    assert_eq!(world.notes.all(), ["recovered  at 0", "Unknown b at 2..=2", "recovered a b at 2"]);
}

#[tokio::test(start_paused = true)]
async fn commands_that_wait_or_are_stashed_outlive_a_failure_in_their_order() {
    let world = World::new();
    let actor = world.spawn(&scripted(&world.notes));
    let note = |text: &'static str| {
        let notes = world.notes.clone();
        run(move |_, _| Effect::none().then_run(move |_| notes.add(text)))
    };
    let stashed = note("stashed");
    let waiting = note("waits");
    make(&actor, |_, _| Effect::stash(stashed)).await;
    make(&actor, |_, _| panic!("a bug of the user")).await;
    actor.tell(waiting).await.unwrap_or_else(|_| panic!("it is started again"));
    state(&actor).await.unwrap();
    assert_eq!(world.notes.all()[1..], ["recovered  at 0", "stashed", "waits"]);
}

#[tokio::test(start_paused = true)]
async fn effect_that_fails_the_actor_is_as_a_panic() {
    let world = World::new();
    let actor = world.spawn(&world.kind());
    make(&actor, |_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("enough"))).await;
    assert_eq!(actor.stopped().await, failed("enough"));
    let actor = world.spawn(&world.kind());
    make(&actor, |_, _| panic!("too much")).await;
    assert_eq!(actor.stopped().await, failed("too much"));
}

#[tokio::test(start_paused = true)]
async fn restarts_wait_longer_each_time_and_end_at_their_bound() {
    let world = World::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 4, stable_after: Duration::from_secs(100) };
    world.store.on_recover(|_| Fate::Fail(Error::Protocol { message: "nonsense".to_owned() }));
    let started = Instant::now();
    let actor = world.spawn(&scripted(&world.notes).supervision(supervision));
    let asked = state(&actor).await;
    assert_eq!(asked, Err(AskError::NoAnswer), "commands that wait are let go");
    assert_eq!(actor.stopped().await, failed("protocol: nonsense"));
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 4);
    assert_eq!(world.notes.all(), vec!["recovery failed: protocol: nonsense"; 5]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_that_is_longer_than_all_restarts_lets_commands_go_and_does_not_end_the_actor() {
    let world = World::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 4, stable_after: Duration::from_secs(100) };
    let (started, outage) = (Instant::now(), Duration::from_secs(3_600));
    world.store.on_recover(move |_| if started.elapsed() < outage { Fate::Fail(unavailable()) } else { Fate::Pass });
    let actor = world.spawn(&scripted(&world.notes).supervision(supervision));
    assert_eq!(state(&actor).await, Err(AskError::NoAnswer), "whoever waits is told");
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 4);
    tokio::time::sleep(outage).await;
    make(&actor, |_, _| panic!("for which all its restarts are left")).await;
    assert_eq!(state(&actor).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn an_actor_whose_back_off_has_no_bound_is_back_soon_after_an_outage_that_is_longer_than_all_restarts() {
    let world = World::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::MAX, jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 2, ..Supervision::default() };
    let (started, outage) = (Instant::now(), Duration::from_secs(60));
    world.store.on_recover(move |_| if started.elapsed() < outage { Fate::Fail(unavailable()) } else { Fate::Pass });
    let actor = world.spawn(&scripted(&world.notes).supervision(supervision));
    tokio::time::sleep(outage).await;
    assert_eq!(state(&actor).await, Ok(Vec::new()));
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 8 + 16 + 32);
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_is_to_stop_does_not_wait_for_the_end_of_an_outage() {
    let world = World::new();
    world.store.on_recover(|_| Fate::Fail(unavailable()));
    let actor = world.spawn(&scripted(&world.notes));
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(3_600), actor.stopped()).await;
    assert_eq!(stopped, Ok(failed("unavailable, not applied: away")));
}

#[tokio::test(start_paused = true)]
async fn nothing_that_stands_behind_a_failure_is_done() {
    let world = World::new();
    let actor = world.spawn(&scripted(&world.notes).supervision(Supervision::STOP));
    let asked: Result<(), _> = actor
        .ask(PATIENCE, |reply_to| {
            run(|_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("broken")).then_reply(reply_to, |_| ()))
        })
        .await;
    assert_eq!(asked, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, failed("broken"));
}

#[tokio::test(start_paused = true)]
async fn failures_of_an_actor_that_was_stable_are_forgotten() {
    let world = World::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(64), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 1, stable_after: Duration::from_secs(10) };
    let actor = world.spawn(&scripted(&world.notes).supervision(supervision));
    for _ in 0..5 {
        state(&actor).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        make(&actor, |_, _| panic!("now and then")).await;
    }
    state(&actor).await.unwrap();
    make(&actor, |_, _| panic!("and again")).await;
    make(&actor, |_, _| panic!("and again")).await;
    actor.stopped().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_that_takes_long_and_fails_is_not_taken_for_a_stable_actor() {
    let world = World::new();
    let supervision = Supervision { restarts_max: 3, stable_after: Duration::from_secs(10), ..Supervision::default() };
    world.store.on_recover(|_| Fate::Hang);
    let kind = scripted(&world.notes).supervision(supervision).recovery_idle(Duration::from_secs(30));
    let actor = world.spawn(&kind);
    // Past its last restart; if its failures were forgotten that would never be.
    assert_eq!(state(&actor).await, Err(AskError::NoAnswer));
    assert_eq!(world.notes.all(), vec!["recovery failed: nothing came for 30s"; 4]);
}
