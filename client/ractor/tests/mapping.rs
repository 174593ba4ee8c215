//! How a persistent actor's lifecycle maps to ractor's supervision events.

#[path = "../../actor/tests/frameworks/counter.rs"]
mod counter;

use std::time::Duration;

use cairn_actor::kind::MailboxOverflow;
use cairn_actor::testing::faulty::{Call, Fault};
use cairn_actor::{Recovery, ReplyTo};
use cairn_client::{Error, SequenceNumber};
use cairn_ractor::{Persistent, Setup};
use counter::{Command, Counter, Fixture, NAME};
use ractor::{Actor, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use tokio::sync::mpsc;

/// A supervision event that the supervisor received.
#[derive(Debug, PartialEq, Eq)]
enum Observed {
    Started,
    Done,
    /// Terminated with this reason.
    Stopped(String),
    Failed(String),
}

/// Forwards its supervision events to the test.
struct Supervisor;

impl Actor for Supervisor {
    type Msg = ();
    type State = mpsc::UnboundedSender<Observed>;
    type Arguments = mpsc::UnboundedSender<Observed>;

    async fn pre_start(&self, _: ActorRef<()>, observed: Self::Arguments) -> Result<Self::State, ActorProcessingErr> {
        Ok(observed)
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        event: SupervisionEvent,
        observed: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorStarted(_) => observed.send(Observed::Started)?,
            SupervisionEvent::ActorTerminated(_, _, None) => observed.send(Observed::Done)?,
            SupervisionEvent::ActorTerminated(_, _, Some(reason)) => observed.send(Observed::Stopped(reason))?,
            SupervisionEvent::ActorFailed(_, error) => observed.send(Observed::Failed(error.to_string()))?,
            _ => {}
        }
        Ok(())
    }
}

/// A supervisor and the events that it receives.
struct Supervised {
    supervisor: ActorRef<()>,
    observed: mpsc::UnboundedReceiver<Observed>,
}

impl Supervised {
    async fn new() -> Self {
        let (next_end, observed) = mpsc::unbounded_channel();
        let (supervisor, _) = Actor::spawn(None, Supervisor, next_end).await.expect("starts");
        Self { supervisor, observed }
    }

    async fn spawn(&self, setup: Setup<Counter>) -> Result<ActorRef<Command>, SpawnErr> {
        Ok(Actor::spawn_linked(None, Persistent::new(), setup, self.supervisor.get_cell()).await?.0)
    }

    /// Returns the next termination or failure, skipping a `Started` event.
    async fn next_end(&mut self) -> Observed {
        match self.next_event().await {
            Observed::Started => self.next_event().await,
            end => end,
        }
    }

    async fn next_event(&mut self) -> Observed {
        let observed = tokio::time::timeout(Duration::from_secs(30), self.observed.recv()).await;
        observed.expect("a supervision event arrives in time").expect("the supervisor is running")
    }

    async fn expect_failure(&mut self, reason: &str) {
        let observed = self.next_end().await;
        assert!(
            matches!(&observed, Observed::Failed(error) if error.contains(reason)),
            "expected a failure containing {reason}, got {observed:?}"
        );
    }
}

/// A mailbox of size 1, so that later commands are still waiting to be forwarded when the behavior ends.
fn setup_with_tiny_mailbox(fixture: &Fixture) -> Setup<Counter> {
    Setup::new(fixture.system(1), fixture.kind().mailbox_room(1), NAME)
}

fn setup(fixture: &Fixture) -> Setup<Counter> {
    Setup::new(fixture.system(1), fixture.kind(), NAME)
}

fn cast(actor: &ActorRef<Command>, command: Command) {
    actor.cast(command).expect("still running");
}

async fn total(actor: &ActorRef<Command>) -> u64 {
    let (reply_to, answer) = ReplyTo::new();
    cast(actor, Command::Read(reply_to));
    answer.await.expect("a response arrives")
}

#[tokio::test]
async fn failed_behavior_fails_the_actor_and_does_not_restart_itself() {
    for (command, reason) in [(Command::Fail, "failed on command"), (Command::Panic, "panicked on command")] {
        let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
        let actor = supervised.spawn(setup(&fixture)).await.expect("starts");
        cast(&actor, Command::Add(1));
        cast(&actor, command);
        supervised.expect_failure(reason).await;
        assert_eq!((fixture.incarnations(), fixture.stored().await), (1, 1));
    }
}

#[tokio::test]
async fn respawned_actor_recovers_all_its_events() {
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    let setup = setup(&fixture);
    for failures in 0..3 {
        let actor = supervised.spawn(setup.clone()).await.expect("starts");
        assert_eq!(total(&actor).await, failures);
        cast(&actor, Command::Add(1));
        cast(&actor, Command::Fail);
        supervised.expect_failure("failed on command").await;
    }
    assert_eq!(fixture.incarnations(), 3);
}

#[tokio::test]
async fn restarted_actor_does_not_take_the_journal_from_a_newer_writer() {
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    let setup = setup(&fixture);
    let actor = supervised.spawn(setup.clone()).await.expect("starts");
    assert_eq!(total(&actor).await, 0);
    let mut newer = fixture.supersede().await;
    cast(&actor, Command::Fail);
    supervised.expect_failure("failed on command").await;
    supervised.spawn(setup).await.expect("starts");
    assert_eq!(supervised.next_end().await, Observed::Stopped("Superseded".to_owned()));
    newer.append("still its own").await.expect("is stored");
}

#[tokio::test]
async fn finished_behavior_ends_the_actor_normally_despite_later_commands() {
    for later_commands in [0, 1, 20] {
        let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
        let actor = supervised.spawn(setup_with_tiny_mailbox(&fixture)).await.expect("starts");
        cast(&actor, Command::Add(1));
        cast(&actor, Command::Close);
        for _ in 0..later_commands {
            cast(&actor, Command::Add(1));
        }
        assert_eq!(supervised.next_end().await, Observed::Done, "{later_commands} commands came after");
        assert_eq!(fixture.stored().await, 1);
    }
}

#[tokio::test]
async fn superseded_behavior_ends_the_actor_normally_with_the_reason_superseded() {
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    let actor = supervised.spawn(setup(&fixture)).await.expect("starts");
    cast(&actor, Command::Add(1));
    assert_eq!(total(&actor).await, 1);
    fixture.supersede().await;
    cast(&actor, Command::Add(1));
    cast(&actor, Command::Add(1));
    assert_eq!(supervised.next_end().await, Observed::Stopped("Superseded".to_owned()));
    assert_eq!(fixture.stored().await, 1);
}

#[tokio::test]
async fn killing_the_actor_stops_the_behavior() {
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    let (kind, all_gone) = counter::watched_kind();
    let actor = supervised.spawn(Setup::new(fixture.system(1), kind, NAME)).await.expect("starts");
    assert_eq!(total(&actor).await, 0);
    actor.kill();
    assert_eq!(supervised.next_end().await, Observed::Stopped("killed".to_owned()));
    all_gone.await;
}

#[tokio::test(start_paused = true)]
async fn actor_killed_before_its_claim_does_not_take_the_journal() {
    let (fixture, supervised) = (Fixture::new(), Supervised::new().await);
    fixture.store.next(Call::Recover, Fault::Delay(counter::SLOW_CLAIM));
    let actor = supervised.spawn(setup(&fixture)).await.expect("starts");
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(fixture.store.calls(Call::Recover), 1, "the claim is in flight");
    actor.kill();
    fixture.assert_no_late_claim().await;
}

#[tokio::test(start_paused = true)]
async fn supervisor_receives_actor_started_after_recovery() {
    const RECOVERY_TIME: Duration = Duration::from_millis(200);
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    fixture.store.next(Call::Recover, Fault::Delay(RECOVERY_TIME));
    let started_at = tokio::time::Instant::now();
    let actor = supervised.spawn(setup(&fixture)).await.expect("starts");
    cast(&actor, Command::Add(1));
    assert_eq!(supervised.next_event().await, Observed::Started);
    assert!(started_at.elapsed() >= RECOVERY_TIME);
    assert_eq!(total(&actor).await, 1, "a command sent during recovery is handled afterwards");
}

#[tokio::test]
async fn failed_recovery_is_supervised_and_not_reported_as_started() {
    let (fixture, mut supervised) = (Fixture::new(), Supervised::new().await);
    fixture.store.next(Call::Recover, Fault::Fail(Error::Damaged { message: "on purpose".to_owned() }));
    supervised.spawn(setup(&fixture)).await.expect("it is started before it recovers");
    assert!(matches!(supervised.next_event().await, Observed::Failed(error) if error.contains("on purpose")));
    assert_eq!(fixture.store.calls(Call::Recover), 1);
}

#[tokio::test]
async fn recovery_uses_the_configured_bounds() {
    let (fixture, supervised) = (Fixture::new(), Supervised::new().await);
    let first = supervised.spawn(setup(&fixture)).await.expect("starts");
    for _ in 0..5 {
        cast(&first, Command::Add(1));
    }
    assert_eq!(total(&first).await, 5);
    first.drain_and_wait(None).await.expect("ends");
    let bounded = fixture.kind().recovery(Recovery { to: SequenceNumber(3), ..Recovery::default() });
    let bounded = supervised.spawn(Setup::new(fixture.system(1), bounded, NAME)).await.expect("starts");
    assert_eq!(total(&bounded).await, 3);
}

#[tokio::test]
async fn full_mailbox_drops_the_command_and_does_not_stop_the_actor() {
    let (fixture, supervised) = (Fixture::new(), Supervised::new().await);
    fixture.store.next(Call::Write, Fault::Delay(Duration::from_millis(500)));
    let kind = fixture.kind().mailbox_room(2).mailbox_overflow(MailboxOverflow::Refuse);
    let actor = supervised.spawn(Setup::new(fixture.system(1), kind, NAME)).await.expect("starts");
    for _ in 0..20 {
        cast(&actor, Command::Add(1));
    }
    let (reply_to, answer) = ReplyTo::new();
    cast(&actor, Command::Read(reply_to));
    assert!(answer.await.is_err(), "it was dropped");
    actor.drain_and_wait(None).await.expect("ends");
    let stored = fixture.stored().await;
    assert!((1..20).contains(&stored), "only the commands that fit in the mailbox are stored: {stored} of 20");
}

#[tokio::test]
async fn invalid_persistence_id_fails_startup() {
    let (fixture, supervised) = (Fixture::new(), Supervised::new().await);
    let started = supervised.spawn(Setup::new(fixture.system(1), fixture.kind(), " ")).await;
    assert!(matches!(started, Err(SpawnErr::StartupFailed(_))), "{started:?}");
}

#[tokio::test]
async fn drain_persists_all_earlier_commands() {
    let (fixture, mut supervised) = (Fixture::slow(), Supervised::new().await);
    let actor = supervised.spawn(setup(&fixture)).await.expect("starts");
    for _ in 0..10 {
        cast(&actor, Command::Add(1));
    }
    actor.drain_and_wait(None).await.expect("ends");
    assert_eq!(fixture.stored().await, 10);
    assert_eq!(supervised.next_end().await, Observed::Stopped("Drained".to_owned()));
}

#[tokio::test]
async fn failed_spawn_does_not_claim_the_journal() {
    let (fixture, supervised) = (Fixture::new(), Supervised::new().await);
    let mut owner = fixture.supersede().await;
    supervised.supervisor.stop_and_wait(None, None).await.expect("ends");
    supervised.spawn(setup(&fixture)).await.expect_err("its supervisor is gone");
    owner.append("still its own").await.expect("is stored");
    assert_eq!(fixture.store.calls(Call::Recover), 0);
}
