//! How a persistent actor's lifecycle maps to kameo's stop reasons, links and supervision.

#[path = "../../actor/tests/frameworks/counter.rs"]
mod counter;

use std::time::Duration;

use cairn_actor::kind::MailboxOverflow;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_actor::{AskError, StopReason};
use cairn_client::Error;
use cairn_kameo::{Ask, Persistent, PersistentError, Setup, Tell};
use counter::{Command, Counter, Fixture, NAME};
use kameo::Actor;
use kameo::actor::{ActorRef, Spawn};
use kameo::error::{ActorStopReason, HookError, Infallible, SendError};
use kameo::supervision::{RestartPolicy, SupervisionStrategy};

type Actors = ActorRef<Persistent<Counter>>;

/// A mailbox of size 1, so that later commands are still waiting to be forwarded when the behavior ends.
fn setup_with_tiny_mailbox(fixture: &Fixture) -> Setup<Counter> {
    Setup::new(fixture.system(1), fixture.kind().mailbox_room(1), NAME)
}

fn setup(fixture: &Fixture) -> Setup<Counter> {
    Setup::new(fixture.system(1), fixture.kind(), NAME)
}

async fn tell(actor: &Actors, command: Command) {
    actor.tell(Tell(command)).await.expect("the command is accepted");
}

async fn total(actor: &Actors) -> u64 {
    actor.ask(Ask::new(Command::Read)).await.expect("a response arrives")
}

/// The behavior's stop reason, or `None` if the actor ended normally.
async fn stop_reason(actor: &Actors) -> Option<StopReason> {
    match actor.wait_for_shutdown_result().await {
        Ok(ActorStopReason::Normal) => None,
        Ok(ActorStopReason::Panicked(error)) => match error.downcast::<PersistentError>() {
            Some(PersistentError::Ended(reason)) => Some(reason),
            other => panic!("unexpected error: {other:?}, {error}"),
        },
        other => panic!("unexpected stop reason: {other:?}"),
    }
}

fn failed(reason: &str) -> Option<StopReason> {
    Some(StopReason::Failed(reason.to_owned()))
}

#[tokio::test]
async fn failed_behavior_ends_the_actor_like_a_panic_and_does_not_restart_itself() {
    for (command, reason) in [(Command::Fail, "failed on command"), (Command::Panic, "panicked on command")] {
        let fixture = Fixture::new();
        let actor = Persistent::spawn(setup(&fixture));
        tell(&actor, Command::Add(1)).await;
        tell(&actor, command).await;
        assert_eq!(stop_reason(&actor).await, failed(reason));
        assert_eq!((fixture.incarnations(), fixture.stored().await), (1, 1));
        let asked = actor.ask(Ask::new(Command::Read)).await;
        assert!(matches!(asked, Err(SendError::ActorNotRunning(_))), "the actor still accepts messages");
    }
}

#[tokio::test]
async fn finished_behavior_ends_the_actor_normally_despite_later_commands() {
    for later_commands in [0, 1, 20] {
        let fixture = Fixture::new();
        let actor = Persistent::spawn(setup_with_tiny_mailbox(&fixture));
        tell(&actor, Command::Add(1)).await;
        tell(&actor, Command::Close).await;
        for _ in 0..later_commands {
            // Sending fails once the actor has ended.
            if actor.tell(Tell(Command::Add(1))).await.is_err() {
                break;
            }
        }
        assert_eq!(stop_reason(&actor).await, None, "{later_commands} commands came after");
        assert_eq!(fixture.stored().await, 1);
    }
}

#[tokio::test]
async fn superseded_behavior_ends_the_actor_normally_despite_later_commands() {
    for later_commands in [0, 1, 20] {
        let fixture = Fixture::new();
        let actor = Persistent::spawn(setup_with_tiny_mailbox(&fixture));
        tell(&actor, Command::Add(1)).await;
        assert_eq!(total(&actor).await, 1);
        fixture.supersede().await;
        tell(&actor, Command::Add(1)).await;
        for _ in 0..later_commands {
            if actor.tell(Tell(Command::Add(1))).await.is_err() {
                break;
            }
        }
        assert_eq!(stop_reason(&actor).await, None, "{later_commands} commands came after");
        assert_eq!(fixture.stored().await, 1);
    }
}

#[tokio::test]
async fn failed_recovery_ends_an_actor_that_has_already_started() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Recover, Fault::Fail(Error::Damaged { message: "on purpose".to_owned() }));
    let actor = Persistent::spawn(setup(&fixture));
    assert!(actor.wait_for_startup_result().await.is_ok(), "the actor starts before it recovers");
    let Some(StopReason::Failed(reason)) = stop_reason(&actor).await else { panic!("it did not fail") };
    assert!(reason.contains("on purpose"), "{reason}");
}

#[tokio::test]
async fn invalid_persistence_id_fails_startup() {
    let fixture = Fixture::new();
    let actor = Persistent::spawn(Setup::new(fixture.system(1), fixture.kind(), " "));
    let started = actor.wait_for_startup_result().await;
    assert!(matches!(started, Err(HookError::Error(PersistentError::NotStarted(_)))), "{started:?}");
}

#[tokio::test]
async fn commands_sent_before_a_stop_are_persisted_before_the_shutdown_result() {
    let fixture = Fixture::slow();
    let actor = Persistent::spawn(setup(&fixture));
    for _ in 0..10 {
        tell(&actor, Command::Add(1)).await;
    }
    actor.stop_gracefully().await.expect("still running");
    assert_eq!(stop_reason(&actor).await, None);
    assert_eq!(fixture.stored().await, 10);
}

#[tokio::test]
async fn ask_returns_no_answer_if_the_behavior_fails() {
    let fixture = Fixture::new();
    let actor = Persistent::spawn(setup(&fixture));
    let asked = actor.ask(Ask::<Command, u64>::new(|_| Command::Fail)).await;
    assert!(matches!(asked, Err(SendError::HandlerError(AskError::NoAnswer))), "{asked:?}");
    assert_eq!(stop_reason(&actor).await, failed("failed on command"));
}

#[tokio::test]
async fn full_mailbox_is_reported_to_the_caller_and_does_not_stop_the_actor() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Write, Fault::Silence);
    let kind = fixture.kind().mailbox_room(2).mailbox_overflow(MailboxOverflow::Refuse);
    let actor = Persistent::spawn(Setup::new(fixture.system(1), kind, NAME));
    for _ in 0..20 {
        tell(&actor, Command::Add(1)).await;
    }
    let refused = actor.ask(Tell(Command::Add(1))).await;
    assert!(matches!(refused, Err(SendError::HandlerError(PersistentError::Full))), "{refused:?}");
    let asked = actor.ask(Ask::new(Command::Read)).await;
    assert!(matches!(asked, Err(SendError::HandlerError(AskError::Full))), "{asked:?}");
    assert!(actor.is_alive());
}

/// A supervisor with kameo's default strategy.
struct Supervisor;

impl Actor for Supervisor {
    type Args = ();
    type Error = Infallible;

    async fn on_start((): (), _: ActorRef<Self>) -> Result<Self, Infallible> {
        Ok(Self)
    }
}

/// Reads the total from incarnation `number`, retrying requests that a restart interrupts.
async fn total_of_incarnation(fixture: &Fixture, number: usize, actor: &Actors) -> u64 {
    let counted = async {
        loop {
            match actor.ask(Ask::new(Command::Read)).await {
                Ok(total) if fixture.incarnations() == number => return total,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(30), counted).await.expect("the actor restarts")
}

/// Waits until the actor no longer accepts messages.
async fn ends(actor: &Actors) {
    let gone = async {
        while !matches!(actor.ask(Ask::new(Command::Read)).await, Err(SendError::ActorNotRunning(_))) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), gone).await.expect("it ends");
}

/// A supervisor that restarts all children when one fails.
struct OneForAllSupervisor;

impl Actor for OneForAllSupervisor {
    type Args = ();
    type Error = Infallible;

    fn supervision_strategy() -> SupervisionStrategy {
        SupervisionStrategy::OneForAll
    }

    async fn on_start((): (), _: ActorRef<Self>) -> Result<Self, Infallible> {
        Ok(Self)
    }
}

#[tokio::test]
async fn actor_restarted_for_a_sibling_first_persists_its_earlier_commands() {
    let fixture = Fixture::slow();
    let supervisor = OneForAllSupervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).spawn().await;
    let another = Setup::new(fixture.system(1), fixture.kind(), "counter|2");
    let another = Persistent::supervise(&supervisor, another).spawn().await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    tell(&another, Command::Fail).await;
    assert_eq!(total_of_incarnation(&fixture, 4, &child).await, 10);
}

/// Two recovered children that restart together, with the recommended `Transient` policy.
async fn transient_pair(fixture: &Fixture) -> (ActorRef<OneForAllSupervisor>, [Actors; 2]) {
    let supervisor = OneForAllSupervisor::spawn(());
    let child = async |name| {
        let setup = Setup::new(fixture.system(1), fixture.kind(), name);
        let child = Persistent::supervise(&supervisor, setup).restart_policy(RestartPolicy::Transient).spawn().await;
        total(&child).await;
        child
    };
    let pair = [child(NAME).await, child("counter|2").await];
    (supervisor, pair)
}

#[tokio::test(start_paused = true)]
async fn commands_sent_during_a_sibling_restart_reach_the_next_incarnation() {
    let fixture = Fixture::slow();
    let (_supervisor, [child, another]) = transient_pair(&fixture).await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    tell(&another, Command::Fail).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    for _ in 0..5 {
        tell(&child, Command::Add(1)).await;
    }
    assert_eq!(total_of_incarnation(&fixture, 4, &child).await, 15);
}

#[tokio::test(start_paused = true)]
async fn siblings_that_fail_together_both_restart() {
    let fixture = Fixture::new();
    let (_supervisor, pair) = transient_pair(&fixture).await;
    for child in &pair {
        tell(child, Command::Fail).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    for child in &pair {
        assert_eq!(total(child).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn actor_stopped_during_a_failing_recovery_is_not_restarted() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Recover, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let supervisor = Supervisor::spawn(());
    let setup = Setup::new(fixture.system(1), fixture.kind().mailbox_room(1), NAME);
    let child = Persistent::supervise(&supervisor, setup).restart_policy(RestartPolicy::Transient).spawn().await;
    for _ in 0..3 {
        tell(&child, Command::Add(1)).await;
    }
    child.stop_gracefully().await.expect("the stop is sent");
    tokio::time::timeout(Duration::from_secs(30), child.wait_for_shutdown()).await.expect("it ends");
    assert_eq!(fixture.incarnations(), 1);
}

#[tokio::test]
async fn actor_stopped_by_a_link_first_persists_its_earlier_commands() {
    let fixture = Fixture::slow();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).spawn().await;
    let linked = Supervisor::spawn(());
    child.link(&linked).await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    linked.kill();
    assert_eq!(total_of_incarnation(&fixture, 2, &child).await, 10);
}

#[tokio::test]
async fn actor_whose_link_died_before_startup_first_persists_its_commands() {
    let fixture = Fixture::slow();
    let prepared = Persistent::prepare();
    let (actor, linked) = (prepared.actor_ref().clone(), Supervisor::spawn(()));
    for _ in 0..10 {
        tell(&actor, Command::Add(1)).await;
    }
    actor.link(&linked).await;
    linked.kill();
    linked.wait_for_shutdown().await;
    prepared.spawn(setup(&fixture));
    let ended = actor.wait_for_shutdown_result().await;
    assert!(matches!(ended, Ok(ActorStopReason::LinkDied { .. })), "{ended:?}");
    assert_eq!(fixture.stored().await, 10);
}

#[tokio::test]
async fn actor_that_panics_in_an_ask_first_persists_its_earlier_commands() {
    let fixture = Fixture::slow();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).spawn().await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    let asked = child.ask(Ask::<Command, u64>::new(|_| panic!("on purpose"))).await;
    assert!(asked.is_err(), "{asked:?}");
    assert_eq!(total_of_incarnation(&fixture, 2, &child).await, 10);
}

#[tokio::test]
async fn supervisor_restarts_a_failed_actor_but_not_a_finished_one() {
    let fixture = Fixture::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).restart_policy(RestartPolicy::Transient);
    let child = child.restart_limit(5, Duration::from_secs(60)).spawn().await;
    for failures in 1..=3 {
        tell(&child, Command::Add(1)).await;
        tell(&child, Command::Fail).await;
        assert_eq!(total_of_incarnation(&fixture, failures + 1, &child).await, failures as u64);
    }
    tell(&child, Command::Close).await;
    ends(&child).await;
    assert_eq!(fixture.incarnations(), 4, "exactly one incarnation per start by the supervisor");
}

#[tokio::test]
async fn transient_supervisor_does_not_restart_a_superseded_actor() {
    let fixture = Fixture::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).restart_policy(RestartPolicy::Transient).spawn().await;
    assert_eq!(total(&child).await, 0);
    fixture.supersede().await;
    tell(&child, Command::Add(1)).await;
    ends(&child).await;
    assert_eq!((fixture.incarnations(), fixture.stored().await), (1, 0));
}

#[tokio::test]
async fn restarted_actor_does_not_take_the_journal_from_a_newer_writer() {
    let fixture = Fixture::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&fixture)).restart_policy(RestartPolicy::Transient).spawn().await;
    assert_eq!(total(&child).await, 0);
    let mut newer = fixture.supersede().await;
    tell(&child, Command::Fail).await;
    ends(&child).await;
    assert_eq!(fixture.incarnations(), 2, "the second incarnation detects that it is superseded");
    newer.append("still its own").await.expect("is stored");
}

#[tokio::test]
async fn write_failure_during_a_stop_is_reported() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Recover, Fault::Delay(Duration::from_millis(50)));
    fixture.store.next(Call::Write, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let actor = Persistent::spawn(setup(&fixture));
    tell(&actor, Command::Add(1)).await;
    actor.stop_gracefully().await.expect("the stop is sent");
    let ended = actor.wait_for_shutdown_result().await;
    assert!(matches!(ended, Err(HookError::Error(PersistentError::Ended(StopReason::Failed(_))))), "{ended:?}");
}

#[tokio::test]
async fn aborting_the_actor_task_stops_the_behavior() {
    let fixture = Fixture::new();
    let (kind, all_gone) = counter::watched_kind();
    let prepared = Persistent::prepare();
    let actor = prepared.actor_ref().clone();
    let task = prepared.spawn(Setup::new(fixture.system(1), kind, NAME));
    assert_eq!(total(&actor).await, 0);
    task.abort();
    all_gone.await;
}

#[tokio::test(start_paused = true)]
async fn actor_killed_or_aborted_before_its_claim_does_not_take_the_journal() {
    for is_aborted in [false, true] {
        let fixture = Fixture::new();
        fixture.store.next(Call::Recover, Fault::Delay(counter::SLOW_CLAIM));
        let prepared = Persistent::prepare();
        let actor = prepared.actor_ref().clone();
        let task = prepared.spawn(setup(&fixture));
        actor.ask(Tell(Command::Add(1))).await.expect("the command is forwarded");
        if is_aborted {
            task.abort()
        } else {
            actor.kill()
        }
        fixture.assert_no_late_claim().await;
    }
}
