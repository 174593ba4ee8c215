//! Actor benchmarks: persist throughput, recovery time and idle memory.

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

/// Timeout of each `ask`.
const ASK_TIMEOUT: Duration = Duration::from_secs(60);
/// Commands sent with `tell` before waiting for the actor.
const TELL_BATCH: usize = 15;
/// Number of actors that are set up concurrently.
const ACTORS_IN_FLIGHT: usize = 128;
/// Actors started before idle memory is measured, so that one-time allocations are excluded.
const IDLE_ACTORS_BEFORE: usize = 1_000;

/// Actors that persist one event per command, and handle the next command once it is stored.
pub(crate) struct Persisting {
    actors: Vec<ActorRef<Command>>,
    payload: Bytes,
    commands: Commands,
    failure: FirstFailure,
}

impl Persisting {
    /// Spawns `actors` actors with new journals and waits for them to recover.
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

    /// Sends commands for the duration of the run.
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
                            Commands::Waiting => tell_batch(&actor, &payload, &meter).await?,
                        }
                    }
                    Ok(())
                });
            }
            finish(tasks).await
        };
        measure(run, &meter, load).await
    }

    /// Stops the actors and waits for them, so that they do not disturb the next measurement.
    ///
    /// # Errors
    /// If an actor had a background failure that no command observed. Skipped work would inflate the result.
    pub(crate) async fn stop(self) -> Result<(), Error> {
        self.actors.iter().for_each(ActorRef::stop);
        futures::future::join_all(self.actors.iter().map(ActorRef::stopped)).await;
        check(&self.failure)
    }

    /// Takes one measurement and stops the actors.
    pub(crate) async fn measure_once(self, run: &Run<'_>) -> Result<Measured, Error> {
        let measured = self.measure(run).await;
        self.stop().await.and(measured)
    }
}

/// Persists one event with `ask`, timed until the reply.
async fn ask_one(actor: &ActorRef<Command>, payload: &Bytes, meter: &Meter) -> Result<(), Error> {
    let started = Instant::now();
    add(actor, payload.clone(), 1).await?;
    meter.done(started, 1);
    Ok(())
}

/// Sends `TELL_BATCH` commands of one event each, and waits until the actor has handled them all.
async fn tell_batch(actor: &ActorRef<Command>, payload: &Bytes, meter: &Meter) -> Result<(), Error> {
    for _ in 0..TELL_BATCH {
        let sent = actor.tell(Command::AddTimed { payload: payload.clone(), meter: meter.clone() }).await;
        sent.map_err(|error| Error::Unavailable { message: error.to_string() })?;
    }
    add(actor, Bytes::new(), 0).await.map(drop)
}

/// Repeatedly starts all actors concurrently and measures the time until all have recovered. One operation is one such round.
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
                let started = Instant::now();
                let recovering = spawn_all(run, &kind, prefix, actors)?;
                let counts = futures::future::try_join_all(recovering.iter().map(|actor| add(actor, Bytes::new(), 0))).await?;
                assert!(counts.iter().all(|count| *count == events_each as u64), "an actor recovers every event");
                meter.done(started, (actors * events_each) as u64);
                recovering.iter().for_each(ActorRef::stop);
                // Otherwise their shutdown would count toward the next round.
                futures::future::join_all(recovering.iter().map(ActorRef::stopped)).await;
            }
            Ok(())
        };
        measure(run, &meter, load).await
    })
    .await
}

/// Measures the client-side memory of an idle actor right after its last write. (It frees some of that 2 minutes later.) All
/// actors start concurrently. One operation is an actor's first event, including the remainder of its recovery.
pub(crate) async fn measure_idle(run: &Run<'_>, prefix: &str, actors: usize) -> Result<Measured, Error> {
    let start = async |actors: &[ActorRef<Command>], meter: &Meter| {
        let each = futures::stream::iter(actors.iter().map(Ok::<_, Error>));
        each.try_for_each_concurrent(ACTORS_IN_FLIGHT, |actor| async {
            let started = Instant::now();
            add(actor, Bytes::new(), 1).await?;
            meter.done(started, 1);
            Ok(())
        })
        .await
    };
    with_counters(|kind| async move {
        let first = spawn_all(run, &kind, &format!("{prefix}-first"), IDLE_ACTORS_BEFORE)?;
        start(&first, &Meter::start(Duration::ZERO, Duration::ZERO)).await?;
        let before = run.gauge.own_memory_bytes();
        // No warm-up period: the first group was the warm-up. Each actor starts once, and the measurement ends with the last one.
        let meter = Meter::start(Duration::ZERO, run.duration);
        let idle = spawn_all(run, &kind, prefix, actors)?;
        let measured = measure(run, &meter, start(&idle, &meter)).await?;
        let taken = run.gauge.own_memory_bytes().saturating_sub(before);
        Ok(Measured { idle_actor_bytes: Some(taken / actors as u64), ..measured })
    })
    .await
}

/// Runs `work` with counter actors. An actor's own failure takes precedence, because the caller of `ask` only sees a missing
/// reply.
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

/// The event that an actor stores for a payload of `payload_bytes`.
pub(crate) fn encoded_event(payload_bytes: usize) -> NewEvent {
    event_codec().encode(&Added { payload: payload(payload_bytes) }).expect("CBOR can encode bytes").into()
}

fn spawn_all(run: &Run<'_>, kind: &ActorKind<Counter>, prefix: &str, actors: usize) -> Result<Vec<ActorRef<Command>>, Error> {
    let system = ActorSystem::new(run.cairn.clone());
    (0..actors).map(|ordinal| system.spawn(kind, journal_name(prefix, ordinal))).collect()
}

/// Makes an actor persist `events` events, each as a separate atomic write. Returns its event count.
async fn add(actor: &ActorRef<Command>, payload: Bytes, events: usize) -> Result<u64, Error> {
    let add = |reply_to| Command::Add { payload, events, reply_to };
    actor.ask(ASK_TIMEOUT, add).await.map_err(|error: AskError| Error::Unknown { message: error.to_string() })
}

/// The first failure of any actor of one kind.
type FirstFailure = Arc<OnceLock<String>>;

/// Counts its events.
struct Counter {
    failure: FirstFailure,
}

enum Command {
    /// Persists `events` events separately and replies with the event count.
    Add { payload: Bytes, events: usize, reply_to: ReplyTo<u64> },
    /// Persists one event, timed from the start of command handling until the persist handler runs.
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
                let started = Instant::now();
                Effect::persist(Added { payload }).then_run(move |_| meter.done(started, 1))
            }
        }
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        self.failure.get_or_init(|| format!("an actor's recovery failed: {failure}"));
    }

    fn on_persist_rejected(&mut self, rejected: &PersistRejected<Added>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        self.failure.get_or_init(|| format!("an actor's events were rejected: {}", rejected.error));
        Effect::none()
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Added>, _: &mut Context<Self>) {
        self.failure.get_or_init(|| format!("an actor's write failed: {}", failure.error));
    }

    fn on_signal(&mut self, signal: Signal<u64>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        if !matches!(signal, Signal::SnapshotSaved { .. } | Signal::SnapshotsDeleted { .. } | Signal::EventsDeleted { .. }) {
            self.failure.get_or_init(|| format!("an actor's retention failed: {signal:?}"));
        }
        Effect::none()
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::Refusal;
    use cairn_client::memory::{Command as StoreCommand, Fault, MemoryCairn};

    use super::*;
    use crate::Point;

    /// Runs `point` on a cluster that rejects the first matching command, and returns the error message.
    async fn failure_of(point: Point, is_refused: fn(&StoreCommand) -> bool) -> String {
        let cluster = MemoryCairn::new();
        let mut refusal = Some(Fault::Refuse(Box::new(Refusal::Forgotten.into())));
        cluster.inject(move |command| refusal.take_if(|_| is_refused(command)).unwrap_or(Fault::None));
        let measured = crate::tests::run_on(&cluster.client()).measure(&point, 0).await;
        measured.err().expect("skipped work must fail the point").to_string()
    }

    #[tokio::test]
    async fn background_failure_fails_the_point() {
        let retain = Point::Retain { actors: 1, payload_bytes: 16, snapshot_every: 2 };
        let persist = Point::Persist { actors: 1, payload_bytes: 16, commands: Commands::Waiting };
        let (save, deletion, write) = tokio::join!(
            failure_of(retain, |command| matches!(command, StoreCommand::SaveSnapshot(_))),
            failure_of(retain, |command| matches!(command, StoreCommand::DeleteTo(_))),
            failure_of(persist, |command| matches!(command, StoreCommand::Write(_))),
        );
        assert!(save.contains("SnapshotNotSaved"), "{save}");
        assert!(deletion.contains("EventsNotDeleted"), "{deletion}");
        assert!(write.contains("an actor's"), "{write}");
    }

    #[tokio::test(start_paused = true)]
    async fn recovery_benchmark_reports_the_actor_failure() {
        for (accepts_claims, expected) in [(true, "an actor's"), (false, "an actor's recovery failed")] {
            let cluster = MemoryCairn::new();
            cluster.inject(move |command| match command {
                StoreCommand::Claim(_) if accepts_claims => Fault::None,
                _ => Fault::Refuse(Box::new(Refusal::Forgotten.into())),
            });
            let measured = measure_recover(&crate::tests::run_on(&cluster.client()), "past", 1, 3, 1).await;
            let failure = measured.err().expect("the events were never written").to_string();
            assert!(failure.contains(expected), "{failure}");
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
