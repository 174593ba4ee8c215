//! Supervision of failed actors.

use super::*;

#[tokio::test(start_paused = true)]
async fn failed_actor_recovers_all_stored_events() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&scripted(&fixture.notes).write_retry(RETRY));
    persist(&actor, "a").await.unwrap();
    fixture.store.fail_writes([Fault::FailAfter(Error::Forgotten)]);
    assert_eq!(persist(&actor, "b").await, Err(AskError::NoAnswer));
    assert_eq!(state(&actor).await.unwrap(), ["a", "b"]);
    assert_eq!(fixture.notes.all(), ["recovered  at 0", "Unknown b at 2..=2", "recovered a b at 2"]);
}

#[tokio::test(start_paused = true)]
async fn queued_and_stashed_commands_survive_a_failure_in_order() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&scripted(&fixture.notes));
    let note = |text: &'static str| {
        let notes = fixture.notes.clone();
        run(move |_, _| Effect::none().then_run(move |_| notes.add(text)))
    };
    let stashed = note("stashed");
    let waiting = note("waits");
    make(&actor, |_, _| Effect::stash(stashed)).await;
    make(&actor, |_, _| panic!("a bug of the user")).await;
    actor.tell(waiting).await.unwrap_or_else(|_| panic!("the actor was not restarted"));
    state(&actor).await.unwrap();
    assert_eq!(fixture.notes.all()[1..], ["recovered  at 0", "stashed", "waits"]);
}

#[tokio::test(start_paused = true)]
async fn effect_fail_behaves_like_a_panic() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&fixture.kind());
    make(&actor, |_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("enough"))).await;
    assert_eq!(actor.stopped().await, failed("enough"));
    let actor = fixture.spawn(&fixture.kind());
    make(&actor, |_, _| panic!("too much")).await;
    assert_eq!(actor.stopped().await, failed("too much"));
}

#[tokio::test(start_paused = true)]
async fn restarts_back_off_exponentially_and_end_at_the_limit() {
    let fixture = Fixture::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 4, stable_after: Duration::from_secs(100) };
    fixture.store.on(Call::Recover, |_| Fault::Fail(Error::Protocol { message: "nonsense".to_owned() }));
    let started = Instant::now();
    let actor = fixture.spawn(&scripted(&fixture.notes).supervision(supervision));
    let asked = state(&actor).await;
    assert_eq!(asked, Err(AskError::NoAnswer), "queued commands are dropped");
    assert_eq!(actor.stopped().await, failed("protocol: nonsense"));
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 4);
    assert_eq!(fixture.notes.all(), vec!["recovery failed: protocol: nonsense"; 5]);
}

#[tokio::test(start_paused = true)]
async fn outage_that_exhausts_the_restarts_drops_commands_but_does_not_stop_the_actor() {
    let fixture = Fixture::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(4), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 4, stable_after: Duration::from_secs(100) };
    let (started, outage) = (Instant::now(), Duration::from_secs(3_600));
    fixture.store.on(Call::Recover, move |_| if started.elapsed() < outage { Fault::Fail(unavailable()) } else { Fault::None });
    let actor = fixture.spawn(&scripted(&fixture.notes).supervision(supervision));
    assert_eq!(state(&actor).await, Err(AskError::NoAnswer), "the caller gets an error");
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 4);
    tokio::time::sleep(outage).await;
    make(&actor, |_, _| panic!("the outage has not used the restarts for this failure")).await;
    assert_eq!(state(&actor).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn actor_with_unbounded_backoff_recovers_soon_after_a_long_outage() {
    let fixture = Fixture::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::MAX, jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 2, ..Supervision::default() };
    let (started, outage) = (Instant::now(), Duration::from_secs(60));
    fixture.store.on(Call::Recover, move |_| if started.elapsed() < outage { Fault::Fail(unavailable()) } else { Fault::None });
    let actor = fixture.spawn(&scripted(&fixture.notes).supervision(supervision));
    tokio::time::sleep(outage).await;
    assert_eq!(state(&actor).await, Ok(Vec::new()));
    assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 8 + 16 + 32);
}

#[tokio::test(start_paused = true)]
async fn stop_does_not_wait_for_the_end_of_an_outage() {
    let fixture = Fixture::new();
    fixture.store.on(Call::Recover, |_| Fault::Fail(unavailable()));
    let actor = fixture.spawn(&scripted(&fixture.notes));
    actor.stop();
    let stopped = tokio::time::timeout(Duration::from_secs(3_600), actor.stopped()).await;
    assert_eq!(stopped, Ok(failed("unavailable, not applied: away")));
}

#[tokio::test(start_paused = true)]
async fn steps_after_a_failure_do_not_run() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(&scripted(&fixture.notes).supervision(Supervision::STOP));
    let asked: Result<(), _> = actor
        .ask(ASK_TIMEOUT, |reply_to| {
            run(|_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("broken")).then_reply(reply_to, |_| ()))
        })
        .await;
    assert_eq!(asked, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, failed("broken"));
}

#[tokio::test(start_paused = true)]
async fn restart_count_resets_after_a_stable_period() {
    let fixture = Fixture::new();
    let backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(64), jitter: 0.0 };
    let supervision = Supervision { backoff, restarts_max: 1, stable_after: Duration::from_secs(10) };
    let actor = fixture.spawn(&scripted(&fixture.notes).supervision(supervision));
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
async fn slow_failing_recovery_does_not_count_as_a_stable_period() {
    let fixture = Fixture::new();
    let supervision = Supervision { restarts_max: 3, stable_after: Duration::from_secs(10), ..Supervision::default() };
    fixture.store.on(Call::Recover, |_| Fault::Silence);
    let kind = scripted(&fixture.notes).supervision(supervision).recovery_idle(Duration::from_secs(30));
    let actor = fixture.spawn(&kind);
    // The restarts run out. They never would if the count had been reset.
    assert_eq!(state(&actor).await, Err(AskError::NoAnswer));
    assert_eq!(fixture.notes.all(), vec!["recovery failed: recovery made no progress for 30s"; 4]);
}
