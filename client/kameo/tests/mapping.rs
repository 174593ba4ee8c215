//! What becomes of a persistent actor is what kameo, its links and its supervisors see.

#[path = "../../actor/tests/frameworks/counter.rs"]
mod counter;

use std::time::Duration;

use cairn_actor::kind::MailboxOverflow;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_actor::{AskError, StopReason};
use cairn_client::Error;
use cairn_kameo::{Ask, Persistent, PersistentError, Setup, Tell};
use counter::{Command, Counter, NAME, World};
use kameo::Actor;
use kameo::actor::{ActorRef, Spawn};
use kameo::error::{ActorStopReason, HookError, Infallible, SendError};
use kameo::supervision::{RestartPolicy, SupervisionStrategy};

type Actors = ActorRef<Persistent<Counter>>;

/// What comes behind a command waits for room, and so meets the end.
fn cramped(world: &World) -> Setup<Counter> {
    Setup::new(world.system(1), world.kind().mailbox_room(1), NAME)
}

fn setup(world: &World) -> Setup<Counter> {
    Setup::new(world.system(1), world.kind(), NAME)
}

async fn tell(actor: &Actors, command: Command) {
    actor.tell(Tell(command)).await.expect("is taken");
}

async fn total(actor: &Actors) -> u64 {
    actor.ask(Ask::new(Command::Read)).await.expect("is answered")
}

/// What ended an actor, as its behaviour has it; none if it ended normally.
async fn ending(actor: &Actors) -> Option<StopReason> {
    match actor.wait_for_shutdown_result().await {
        Ok(ActorStopReason::Normal) => None,
        Ok(ActorStopReason::Panicked(error)) => match error.downcast::<PersistentError>() {
            Some(PersistentError::Ended(reason)) => Some(reason),
            other => panic!("it failed otherwise: {other:?}, {error}"),
        },
        other => panic!("it ended otherwise: {other:?}"),
    }
}

fn failed(reason: &str) -> Option<StopReason> {
    Some(StopReason::Failed(reason.to_owned()))
}

#[tokio::test]
async fn a_behaviour_that_fails_ends_its_actor_as_a_panic_does_and_is_not_restarted_by_itself() {
    for (command, reason) in [(Command::Fail, "it was told to"), (Command::Panic, "it was told to panic")] {
        let world = World::new();
        let actor = Persistent::spawn(setup(&world));
        tell(&actor, Command::Add(1)).await;
        tell(&actor, command).await;
        assert_eq!(ending(&actor).await, failed(reason));
        assert_eq!((world.incarnations(), world.stored().await), (1, 1));
        let asked = actor.ask(Ask::new(Command::Read)).await;
        assert!(matches!(asked, Err(SendError::ActorNotRunning(_))), "it takes nothing more");
    }
}

#[tokio::test]
async fn a_behaviour_that_is_done_ends_its_actor_normally_whatever_comes_after() {
    for behind in [0, 1, 20] {
        let world = World::new();
        let actor = Persistent::spawn(cramped(&world));
        tell(&actor, Command::Add(1)).await;
        tell(&actor, Command::Close).await;
        for _ in 0..behind {
            // Once it has ended nothing is taken, which is the sender's to know.
            if actor.tell(Tell(Command::Add(1))).await.is_err() {
                break;
            }
        }
        assert_eq!(ending(&actor).await, None, "{behind} commands came after");
        assert_eq!(world.stored().await, 1);
    }
}

#[tokio::test]
async fn a_superseded_behaviour_ends_its_actor_normally_whatever_comes_after() {
    for behind in [0, 1, 20] {
        let world = World::new();
        let actor = Persistent::spawn(cramped(&world));
        tell(&actor, Command::Add(1)).await;
        assert_eq!(total(&actor).await, 1);
        world.supersede().await;
        tell(&actor, Command::Add(1)).await;
        for _ in 0..behind {
            if actor.tell(Tell(Command::Add(1))).await.is_err() {
                break;
            }
        }
        assert_eq!(ending(&actor).await, None, "{behind} commands came after");
        assert_eq!(world.stored().await, 1);
    }
}

#[tokio::test]
async fn a_recovery_that_fails_ends_the_actor_that_had_started_before_it() {
    let world = World::new();
    world.store.next(Call::Recover, Fault::Fail(Error::Damaged { message: "on purpose".to_owned() }));
    let actor = Persistent::spawn(setup(&world));
    assert!(actor.wait_for_startup_result().await.is_ok(), "it is started at once, and recovers meanwhile");
    let Some(StopReason::Failed(reason)) = ending(&actor).await else { panic!("it did not fail") };
    assert!(reason.contains("on purpose"), "{reason}");
}

#[tokio::test]
async fn a_name_that_is_none_does_not_start() {
    let world = World::new();
    let actor = Persistent::spawn(Setup::new(world.system(1), world.kind(), " "));
    let started = actor.wait_for_startup_result().await;
    assert!(matches!(started, Err(HookError::Error(PersistentError::NotStarted(_)))), "{started:?}");
}

#[tokio::test]
async fn what_a_stopping_actor_was_sent_is_persisted_before_its_result_is_there() {
    let world = World::slow();
    let actor = Persistent::spawn(setup(&world));
    for _ in 0..10 {
        tell(&actor, Command::Add(1)).await;
    }
    actor.stop_gracefully().await.expect("it runs");
    assert_eq!(ending(&actor).await, None);
    assert_eq!(world.stored().await, 10);
}

#[tokio::test]
async fn who_asks_an_actor_that_fails_is_told_that_no_answer_comes() {
    let world = World::new();
    let actor = Persistent::spawn(setup(&world));
    let asked = actor.ask(Ask::<Command, u64>::new(|_| Command::Fail)).await;
    assert!(matches!(asked, Err(SendError::HandlerError(AskError::NoAnswer))), "{asked:?}");
    assert_eq!(ending(&actor).await, failed("it was told to"));
}

#[tokio::test]
async fn a_full_mailbox_is_told_to_who_asks_and_ends_nothing() {
    let world = World::new();
    world.store.next(Call::Write, Fault::Silence);
    let kind = world.kind().mailbox_room(2).mailbox_overflow(MailboxOverflow::Refuse);
    let actor = Persistent::spawn(Setup::new(world.system(1), kind, NAME));
    for _ in 0..20 {
        tell(&actor, Command::Add(1)).await;
    }
    let refused = actor.ask(Tell(Command::Add(1))).await;
    assert!(matches!(refused, Err(SendError::HandlerError(PersistentError::Full))), "{refused:?}");
    let asked = actor.ask(Ask::new(Command::Read)).await;
    assert!(matches!(asked, Err(SendError::HandlerError(AskError::Full))), "{asked:?}");
    assert!(actor.is_alive());
}

/// Supervises as kameo does by itself.
struct Supervisor;

impl Actor for Supervisor {
    type Args = ();
    type Error = Infallible;

    async fn on_start((): (), _: ActorRef<Self>) -> Result<Self, Infallible> {
        Ok(Self)
    }
}

/// What an incarnation counts. A question that the end of the one before it overtook is asked again.
async fn total_of_incarnation(world: &World, number: usize, actor: &Actors) -> u64 {
    let counted = async {
        loop {
            match actor.ask(Ask::new(Command::Read)).await {
                Ok(total) if world.incarnations() == number => return total,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(30), counted).await.expect("it comes back")
}

/// Waits until an actor takes nothing more.
async fn ends(actor: &Actors) {
    let gone = async {
        while !matches!(actor.ask(Ask::new(Command::Read)).await, Err(SendError::ActorNotRunning(_))) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), gone).await.expect("it ends");
}

/// Starts all anew when one has failed.
struct Together;

impl Actor for Together {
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
async fn who_is_started_anew_for_another_has_persisted_all_that_it_was_sent_before() {
    let world = World::slow();
    let supervisor = Together::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).spawn().await;
    let another = Setup::new(world.system(1), world.kind(), "counter|2");
    let another = Persistent::supervise(&supervisor, another).spawn().await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    tell(&another, Command::Fail).await;
    assert_eq!(total_of_incarnation(&world, 4, &child).await, 10);
}

/// Two that are started anew together, by the policy that is recommended; both have recovered.
async fn transient_pair(world: &World) -> (ActorRef<Together>, [Actors; 2]) {
    let supervisor = Together::spawn(());
    let child = async |name| {
        let setup = Setup::new(world.system(1), world.kind(), name);
        let child = Persistent::supervise(&supervisor, setup).restart_policy(RestartPolicy::Transient).spawn().await;
        total(&child).await;
        child
    };
    let pair = [child(NAME).await, child("counter|2").await];
    (supervisor, pair)
}

#[tokio::test(start_paused = true)]
async fn what_is_told_to_one_that_ends_for_another_goes_to_its_next_incarnation() {
    let world = World::slow();
    let (_supervisor, [child, another]) = transient_pair(&world).await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    tell(&another, Command::Fail).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    for _ in 0..5 {
        tell(&child, Command::Add(1)).await;
    }
    assert_eq!(total_of_incarnation(&world, 4, &child).await, 15);
}

#[tokio::test(start_paused = true)]
async fn two_that_fail_together_both_come_back() {
    let world = World::new();
    let (_supervisor, pair) = transient_pair(&world).await;
    for child in &pair {
        tell(child, Command::Fail).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    for child in &pair {
        assert_eq!(total(child).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_stopped_while_its_start_fails_is_not_started_again() {
    let world = World::new();
    world.store.next(Call::Recover, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let supervisor = Supervisor::spawn(());
    let setup = Setup::new(world.system(1), world.kind().mailbox_room(1), NAME);
    let child = Persistent::supervise(&supervisor, setup).restart_policy(RestartPolicy::Transient).spawn().await;
    for _ in 0..3 {
        tell(&child, Command::Add(1)).await;
    }
    child.stop_gracefully().await.expect("it is told");
    tokio::time::timeout(Duration::from_secs(30), child.wait_for_shutdown()).await.expect("it ends");
    assert_eq!(world.incarnations(), 1);
}

#[tokio::test]
async fn who_ends_with_one_that_it_is_linked_to_has_persisted_all_that_it_was_sent_before() {
    let world = World::slow();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).spawn().await;
    let linked = Supervisor::spawn(());
    child.link(&linked).await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    linked.kill();
    assert_eq!(total_of_incarnation(&world, 2, &child).await, 10);
}

#[tokio::test]
async fn who_starts_when_one_that_it_is_linked_to_has_died_persists_first_what_it_was_sent() {
    let world = World::slow();
    let prepared = Persistent::prepare();
    let (actor, linked) = (prepared.actor_ref().clone(), Supervisor::spawn(()));
    for _ in 0..10 {
        tell(&actor, Command::Add(1)).await;
    }
    actor.link(&linked).await;
    linked.kill();
    linked.wait_for_shutdown().await;
    prepared.spawn(setup(&world));
    let ended = actor.wait_for_shutdown_result().await;
    assert!(matches!(ended, Ok(ActorStopReason::LinkDied { .. })), "{ended:?}");
    assert_eq!(world.stored().await, 10);
}

#[tokio::test]
async fn who_panics_over_a_question_has_persisted_all_that_it_was_sent_before() {
    let world = World::slow();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).spawn().await;
    for _ in 0..10 {
        tell(&child, Command::Add(1)).await;
    }
    let asked = child.ask(Ask::<Command, u64>::new(|_| panic!("on purpose"))).await;
    assert!(asked.is_err(), "{asked:?}");
    assert_eq!(total_of_incarnation(&world, 2, &child).await, 10);
}

#[tokio::test]
async fn a_supervisor_restarts_who_failed_with_all_its_events_and_leaves_who_is_done() {
    let world = World::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).restart_policy(RestartPolicy::Transient);
    let child = child.restart_limit(5, Duration::from_secs(60)).spawn().await;
    for failures in 1..=3 {
        tell(&child, Command::Add(1)).await;
        tell(&child, Command::Fail).await;
        assert_eq!(total_of_incarnation(&world, failures + 1, &child).await, failures as u64);
    }
    tell(&child, Command::Close).await;
    ends(&child).await;
    assert_eq!(world.incarnations(), 4, "one for each start by the supervisor, and none besides");
}

#[tokio::test]
async fn a_supervisor_that_restarts_failures_leaves_the_journal_to_who_has_taken_it() {
    let world = World::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).restart_policy(RestartPolicy::Transient).spawn().await;
    assert_eq!(total(&child).await, 0);
    world.supersede().await;
    tell(&child, Command::Add(1)).await;
    ends(&child).await;
    assert_eq!((world.incarnations(), world.stored().await), (1, 0));
}

#[tokio::test]
async fn who_failed_and_is_started_again_leaves_the_journal_to_who_has_taken_it_meanwhile() {
    let world = World::new();
    let supervisor = Supervisor::spawn(());
    let child = Persistent::supervise(&supervisor, setup(&world)).restart_policy(RestartPolicy::Transient).spawn().await;
    assert_eq!(total(&child).await, 0);
    let mut newer = world.supersede().await;
    tell(&child, Command::Fail).await;
    ends(&child).await;
    assert_eq!(world.incarnations(), 2, "the second one has found out");
    newer.append("still its own").await.expect("is stored");
}

#[tokio::test]
async fn a_stop_during_which_a_write_fails_says_so() {
    let world = World::new();
    world.store.next(Call::Recover, Fault::Delay(Duration::from_millis(50)));
    world.store.next(Call::Write, Fault::Fail(Error::Invalid { message: "on purpose".to_owned() }));
    let actor = Persistent::spawn(setup(&world));
    tell(&actor, Command::Add(1)).await;
    actor.stop_gracefully().await.expect("is asked to");
    let ended = actor.wait_for_shutdown_result().await;
    assert!(matches!(ended, Err(HookError::Error(PersistentError::Ended(StopReason::Failed(_))))), "{ended:?}");
}

#[tokio::test]
async fn a_behaviour_whose_actors_task_is_aborted_stops_too() {
    let world = World::new();
    let (kind, all_gone) = counter::watched_kind();
    let prepared = Persistent::prepare();
    let actor = prepared.actor_ref().clone();
    let task = prepared.spawn(Setup::new(world.system(1), kind, NAME));
    assert_eq!(total(&actor).await, 0);
    task.abort();
    all_gone.await;
}

#[tokio::test(start_paused = true)]
async fn who_is_killed_or_aborted_before_it_has_its_journal_takes_that_from_nobody_whatever_it_was_sent() {
    for is_aborted in [false, true] {
        let world = World::new();
        world.store.next(Call::Recover, Fault::Delay(counter::SLOW_CLAIM));
        let prepared = Persistent::prepare();
        let actor = prepared.actor_ref().clone();
        let task = prepared.spawn(setup(&world));
        actor.ask(Tell(Command::Add(1))).await.expect("is handed on");
        if is_aborted {
            task.abort()
        } else {
            actor.kill()
        }
        world.assert_no_late_claim().await;
    }
}
