//! Persistent actors: how fast they persist, and how fast they come back.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cairn_actor::adapter::Format;
use cairn_actor::behavior::{PersistFailure, PersistRejected};
use cairn_actor::codec::{Cbor, Versioned};
use cairn_actor::format::Codec;
use cairn_actor::recovery::RecoveryFailure;
use cairn_actor::retention::Retention;
use cairn_actor::signal::Signal;
use cairn_actor::{ActorKind, ActorRef, ActorSystem, AskError, Behavior, Context, Effect, ReplyTo};
use cairn_client::{Error, NewEvent, PersistenceId};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Run;
use crate::append::{journal_name, payload};
use crate::measure::{Measured, Meter, finish, measure};
use crate::plan::Commands;
use crate::read::FILL_BATCH;

/// How long an actor may take to answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// Commands that an actor is told before it is waited for.
const COMMANDS_TOLD: usize = 15;
/// Actors filled at the same time.
const ACTORS_IN_FLIGHT: usize = 128;
/// So many start before the memory of idle ones is measured, for what is made once.
const IDLE_ACTORS_BEFORE: usize = 1_000;

/// Actors that persist an event for each command, and handle the next one when it is stored.
pub(crate) struct Persisting {
    actors: Vec<ActorRef<Command>>,
    payload: Bytes,
    commands: Commands,
    failure: FirstFailure,
}

impl Persisting {
    /// So many, of new journals, once they have all recovered.
    pub(crate) async fn start(
        run: &Run<'_>,
        prefix: &str,
        actors: usize,
        payload_bytes: usize,
        commands: Commands,
        retention: Retention<u64, Added>,
    ) -> Result<Self, Error> {
        let failure = FirstFailure::default();
        let kind = counters(failure.clone()).snapshots(Versioned::new("counter", Cbor)).retention(retention);
        let actors = spawn_all(run, &kind, prefix, actors)?;
        futures::stream::iter(actors.iter().map(Ok::<_, Error>))
            .try_for_each_concurrent(ACTORS_IN_FLIGHT, |actor| async { add(actor, Bytes::new(), 0).await.map(drop) })
            .await?;
        Ok(Self { actors, payload: payload(payload_bytes), commands, failure })
    }

    /// Sends them commands for the run's time.
    pub(crate) async fn measure(&self, run: &Run<'_>) -> Result<Measured, Error> {
        let (meter, commands) = (Meter::start(run.warm_up, run.duration), self.commands);
        let load = async {
            let mut tasks = JoinSet::new();
            for actor in &self.actors {
                let (actor, meter, payload) = (actor.clone(), meter.clone(), self.payload.clone());
                tasks.spawn(async move {
                    while !meter.is_over() {
                        match commands {
                            Commands::Asked => ask_one(&actor, &payload, &meter).await?,
                            Commands::Waiting => tell_some(&actor, &payload, &meter).await?,
                        }
                    }
                    Ok(())
                });
            }
            finish(tasks).await
        };
        measure(run, &meter, load).await
    }

    /// Waits until they have stopped: what is measured next has the machine for itself.
    ///
    /// # Errors
    /// If they have failed at anything that no command has waited for: less work makes a better figure.
    pub(crate) async fn stop(self) -> Result<(), Error> {
        self.actors.iter().for_each(ActorRef::stop);
        futures::future::join_all(self.actors.iter().map(ActorRef::stopped)).await;
        check(&self.failure)
    }

    /// Measures them once, and stops them.
    pub(crate) async fn measure_once(self, run: &Run<'_>) -> Result<Measured, Error> {
        let measured = self.measure(run).await;
        self.stop().await.and(measured)
    }
}

/// Asks for an event; it is timed until the answer is here.
async fn ask_one(actor: &ActorRef<Command>, payload: &Bytes, meter: &Meter) -> Result<(), Error> {
    let begun = Instant::now();
    add(actor, payload.clone(), 1).await?;
    meter.done(begun, 1);
    Ok(())
}

/// Tells an actor of some events, one in each command, and waits until it has handled them all.
async fn tell_some(actor: &ActorRef<Command>, payload: &Bytes, meter: &Meter) -> Result<(), Error> {
    for _ in 0..COMMANDS_TOLD {
        let told = actor.tell(Command::AddTimed { payload: payload.clone(), meter: meter.clone() }).await;
        told.map_err(|error| Error::Unavailable { message: error.to_string() })?;
    }
    add(actor, Bytes::new(), 0).await.map(drop)
}

/// Measures how long it takes until actors that start at once have all recovered, again and again. An operation is a round of all
/// of them.
pub(crate) async fn measure_recover(
    run: &Run<'_>,
    prefix: &str,
    actors: usize,
    events_each: usize,
    payload_bytes: usize,
) -> Result<Measured, Error> {
    with_counters(|kind| async move {
        let (first, payload) = (spawn_all(run, &kind, prefix, actors)?, payload(payload_bytes));
        futures::stream::iter(first.iter().map(Ok::<_, Error>))
            .try_for_each_concurrent(ACTORS_IN_FLIGHT, |actor| async {
                let mut left = events_each;
                while left > 0 {
                    let batch = left.min(FILL_BATCH);
                    left -= batch;
                    add(actor, payload.clone(), batch).await?;
                }
                Ok(())
            })
            .await?;
        first.iter().for_each(ActorRef::stop);
        let meter = Meter::start(run.warm_up, run.duration);
        let load = async {
            while !meter.is_over() {
                let begun = Instant::now();
                let recovering = spawn_all(run, &kind, prefix, actors)?;
                let counts = futures::future::try_join_all(recovering.iter().map(|actor| add(actor, Bytes::new(), 0))).await?;
                assert!(counts.iter().all(|count| *count == events_each as u64), "an actor recovers every event");
                meter.done(begun, (actors * events_each) as u64);
                recovering.iter().for_each(ActorRef::stop);
                // Else their end would count for the next recovery.
                futures::future::join_all(recovering.iter().map(ActorRef::stopped)).await;
            }
            Ok(())
        };
        measure(run, &meter, load).await
    })
    .await
}

/// Measures how much of this process's memory an actor takes that has nothing to do, right after its last write: it gives some back
/// two minutes later. All start at once; an operation is the first event of one, with what is left of its recovery.
pub(crate) async fn measure_idle(run: &Run<'_>, prefix: &str, actors: usize) -> Result<Measured, Error> {
    let start = async |actors: &[ActorRef<Command>], meter: &Meter| {
        let each = futures::stream::iter(actors.iter().map(Ok::<_, Error>));
        each.try_for_each_concurrent(ACTORS_IN_FLIGHT, |actor| async {
            let begun = Instant::now();
            add(actor, Bytes::new(), 1).await?;
            meter.done(begun, 1);
            Ok(())
        })
        .await
    };
    with_counters(|kind| async move {
        let first = spawn_all(run, &kind, &format!("{prefix}-first"), IDLE_ACTORS_BEFORE)?;
        start(&first, &Meter::start(Duration::ZERO, Duration::ZERO)).await?;
        let before = run.gauge.own_memory_bytes();
        // Each is started once: those before were the warm-up, and the time ends with the last one.
        let meter = Meter::start(Duration::ZERO, run.duration);
        let idle = spawn_all(run, &kind, prefix, actors)?;
        let measured = measure(run, &meter, start(&idle, &meter)).await?;
        let taken = run.gauge.own_memory_bytes().saturating_sub(before);
        Ok(Measured { idle_actor_bytes: Some(taken / actors as u64), ..measured })
    })
    .await
}

/// Does work with actors. What one of them has failed at is told first: who has asked it only hears that no answer came.
async fn with_counters<Work>(work: impl FnOnce(ActorKind<Counter>) -> Work) -> Result<Measured, Error>
where
    Work: Future<Output = Result<Measured, Error>>,
{
    let failure = FirstFailure::default();
    let measured = work(counters(failure.clone())).await;
    check(&failure).and(measured)
}

fn check(failure: &FirstFailure) -> Result<(), Error> {
    failure.get().map_or(Ok(()), |message| Err(Error::Unknown { message: message.clone() }))
}

fn counters(failure: FirstFailure) -> ActorKind<Counter> {
    ActorKind::new(move |_| Counter { failure: failure.clone() }, Format::new(event_codec()))
}

fn event_codec() -> Versioned<Added, Cbor> {
    Versioned::new("counter-event", Cbor)
}

/// What an actor stores for a payload of so many bytes.
pub(crate) fn encoded_event(payload_bytes: usize) -> NewEvent {
    event_codec().encode(&Added { payload: payload(payload_bytes) }).expect("CBOR has bytes").into()
}

fn spawn_all(run: &Run<'_>, kind: &ActorKind<Counter>, prefix: &str, actors: usize) -> Result<Vec<ActorRef<Command>>, Error> {
    let system = ActorSystem::new(run.cairn.clone());
    (0..actors).map(|ordinal| system.spawn(kind, journal_name(prefix, ordinal))).collect()
}

/// Lets an actor persist so many events, each as an atomic write of its own; how many it has then.
async fn add(actor: &ActorRef<Command>, payload: Bytes, events: usize) -> Result<u64, Error> {
    let add = |reply_to| Command::Add { payload, events, reply_to };
    actor.ask(PATIENCE, add).await.map_err(|error: AskError| Error::Unknown { message: error.to_string() })
}

/// What has gone wrong first, at any actor of a kind.
type FirstFailure = Arc<OnceLock<String>>;

/// Counts its events.
struct Counter {
    failure: FirstFailure,
}

enum Command {
    /// To persist so many events, each by itself, and to answer how many there are then.
    Add { payload: Bytes, events: usize, reply_to: ReplyTo<u64> },
    /// To persist one, which is timed from the command's turn until its handler runs.
    AddTimed { payload: Bytes, meter: Meter },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Added {
    payload: Bytes,
}

impl Behavior for Counter {
    type State = u64;
    type Command = Command;
    type Event = Added;

    fn empty_state(&self) -> u64 {
        0
    }

    fn apply(count: &mut u64, _: &Added) {
        *count += 1;
    }

    fn handle(&mut self, count: &u64, command: Command, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Add { payload, events, reply_to } => {
                match (0..events).map(|_| Effect::persist(Added { payload: payload.clone() })).reduce(Effect::and) {
                    Some(persisting) => persisting.then_reply(reply_to, |count| *count),
                    None => Effect::reply(reply_to, *count),
                }
            }
            Command::AddTimed { payload, meter } => {
                let begun = Instant::now();
                Effect::persist(Added { payload }).then_run(move |_| meter.done(begun, 1))
            }
        }
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        self.failure.get_or_init(|| format!("an actor's recovery has failed: {failure}"));
    }

    fn on_persist_rejected(&mut self, rejected: &PersistRejected<Added>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        self.failure.get_or_init(|| format!("an actor's events were rejected: {}", rejected.error));
        Effect::none()
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Added>, _: &mut Context<Self>) {
        self.failure.get_or_init(|| format!("an actor's write has failed: {}", failure.error));
    }

    fn on_signal(&mut self, signal: Signal<u64>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        if !matches!(signal, Signal::SnapshotSaved { .. } | Signal::SnapshotsDeleted { .. } | Signal::EventsDeleted { .. }) {
            self.failure.get_or_init(|| format!("an actor's retention has failed: {signal:?}"));
        }
        Effect::none()
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::Refusal;
    use cairn_client::memory::{Command as Asked, Fault, MemoryCairn};

    use super::*;
    use crate::Point;

    /// Why a point fails where the cluster refuses the first such command.
    async fn failure_of(point: Point, is_refused: fn(&Asked) -> bool) -> String {
        let cluster = MemoryCairn::new();
        let mut refusal = Some(Fault::Refuse(Box::new(Refusal::Forgotten.into())));
        cluster.inject(move |command| refusal.take_if(|_| is_refused(command)).unwrap_or(Fault::None));
        let measured = crate::tests::run_on(&cluster.client()).measure(&point, 0).await;
        measured.err().expect("its figure would be of less work").to_string()
    }

    #[tokio::test]
    async fn what_fails_without_a_command_that_waits_for_it_fails_the_point() {
        let retain = Point::Retain { actors: 1, payload_bytes: 16, snapshot_every: 2 };
        let told = Point::Persist { actors: 1, payload_bytes: 16, commands: Commands::Waiting };
        let (save, deletion, write) = tokio::join!(
            failure_of(retain, |command| matches!(command, Asked::SaveSnapshot(_))),
            failure_of(retain, |command| matches!(command, Asked::DeleteTo(_))),
            failure_of(told, |command| matches!(command, Asked::Write(_))),
        );
        assert!(save.contains("SnapshotNotSaved"), "{save}");
        assert!(deletion.contains("EventsNotDeleted"), "{deletion}");
        assert!(write.contains("an actor's"), "{write}");
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_actors_of_a_recovery_fail_at_is_told_with_its_cause() {
        for (takes_claims, told) in [(true, "an actor's"), (false, "an actor's recovery has failed")] {
            let cluster = MemoryCairn::new();
            cluster.inject(move |command| match command {
                Asked::Claim(_) if takes_claims => Fault::None,
                _ => Fault::Refuse(Box::new(Refusal::Forgotten.into())),
            });
            let measured = measure_recover(&crate::tests::run_on(&cluster.client()), "past", 1, 3, 1).await;
            let failure = measured.err().expect("nothing is there to recover").to_string();
            assert!(failure.contains(told), "{failure}");
        }
    }

    #[tokio::test]
    async fn actors_recover_from_events_that_were_persisted_one_by_one() {
        let cairn = MemoryCairn::new().client();
        let run = Run { duration: Duration::ZERO, ..crate::tests::run_on(&cairn) };
        measure_recover(&run, "past", 1, 3, 1).await.expect("nothing fails");
        let journal = cairn.journal(journal_name("past", 0)).expect("a name");
        let events = journal.replay(..).start().collect_all().await.expect("they are read");
        assert_eq!(Vec::from_iter(events.iter().map(|stored| stored.write_first.0)), [1, 2, 3]);
    }
}
