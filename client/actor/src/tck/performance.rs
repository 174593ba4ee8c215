//! Performance cases: the equivalents of the journal performance specs of Akka and Akka.NET, run with persistent actors.
//!
//! A case fails if events are lost or out of order, but not because it is slow: its duration also depends on the machine and its
//! load. The report compares each measurement with its target, which is a mean of 1 ms per event.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;

use super::report::Measured;
use super::sample::{CaseContext, DELETIONS, NO_BOUND, Sample, event};
use super::violation::{Verdict, Violation, holds, same};
use crate::{ActorKind, ActorRef, ActorSystem, AskError, Behavior, Context, Effect, ReplyTo, Supervision};

/// Events per atomic write in the batched cases.
const ATOMIC_WRITE_EVENTS: u64 = 50;
/// Events per atomic write when building a long prefix.
const PREFIX_WRITE_EVENTS: u64 = 1_000;
/// Atomic writes per request when building a prefix.
const REQUEST_ATOMIC_WRITES: u64 = 2;
/// The target mean time per event: 10 s for 10,000.
const EVENT_TIME_TARGET: Duration = Duration::from_millis(1);
/// How many times the time and the bytes of a replay may grow because of a deleted prefix.
const PREFIX_FACTOR_MAX: u32 = 10;
/// The minimum baseline time of a replay.
const REPLAY_TIME_MIN: Duration = Duration::from_millis(2);
/// The minimum baseline size of a replay.
const REPLAY_BYTES_MIN: u64 = 1_024;
/// The cheapest of this many replays counts. Other work disturbs some of them, but a store that scans the prefix does so in all.
const REPLAY_ATTEMPTS: u32 = 10;
/// Events after the deleted prefix.
const LEFT_EVENTS: u64 = 10;

/// An actor whose events are consecutive numbers from 1.
struct Counter;

enum Count {
    /// Persists these numbers atomically, and replies from the handler.
    Persist { numbers: RangeInclusive<u64>, waits: Waits, reply_to: Option<ReplyTo<u64>> },
    /// Replies with the last number.
    Get(ReplyTo<u64>),
}

/// Whether the next command waits until the events of this one are stored.
#[derive(Clone, Copy)]
enum Waits {
    Yes,
    No,
}

impl Behavior for Counter {
    /// The last number, or an error if the numbers were not consecutive.
    type State = Result<u64, String>;
    type Command = Count;
    type Event = u64;

    fn empty_state(&self) -> Self::State {
        Ok(0)
    }

    fn apply(state: &mut Self::State, number: &u64) {
        if let Ok(last) = state {
            *state = if *number == *last + 1 { Ok(*number) } else { Err(format!("{number} follows {last}")) };
        }
    }

    fn handle(&mut self, state: &Self::State, command: Count, _: &mut Context<Self>) -> Effect<Self> {
        let (numbers, waits, reply_to) = match command {
            Count::Persist { numbers, waits, reply_to } => (numbers, waits, reply_to),
            Count::Get(reply_to) => return reply(state, Some(reply_to)),
        };
        let last = *numbers.end();
        let persisted = match waits {
            Waits::Yes => Effect::persist_all(numbers),
            Waits::No => Effect::persist_all_async(numbers),
        };
        persisted.then(move |state, _| match state {
            Ok(number) if *number != last => Effect::fail(format!("the handler of {last} runs after event {number}")),
            state => reply(state, reply_to),
        })
    }
}

fn reply(state: &Result<u64, String>, reply_to: Option<ReplyTo<u64>>) -> Effect<Counter> {
    match (state, reply_to) {
        (Ok(last), Some(reply_to)) => Effect::reply(reply_to, *last),
        (Ok(_), None) => Effect::none(),
        (Err(disorder), _) => Effect::fail(disorder.clone()),
    }
}

/// The actors of a case, which use its own journals.
struct Actors<'a> {
    cx: &'a CaseContext<'a>,
    system: ActorSystem,
    kind: ActorKind<Counter>,
    spawned: RefCell<Vec<ActorRef<Count>>>,
}

impl Drop for Actors<'_> {
    fn drop(&mut self) {
        self.spawned.borrow().iter().for_each(ActorRef::stop);
    }
}

impl<'a> Actors<'a> {
    fn new(cx: &'a CaseContext<'a>) -> Result<Self, Violation> {
        let system = cx.actors()?;
        // A failure is a finding, so do not restart.
        let kind = ActorKind::cbor(|_| Counter).supervision(Supervision::STOP);
        Ok(Self { cx, system, kind, spawned: RefCell::default() })
    }

    /// Spawns `count` new incarnations.
    fn spawn(&self, count: u64) -> Result<Vec<ActorRef<Count>>, Violation> {
        let names = (0..count).map(|index| self.cx.journal(&index.to_string()).persistence_id);
        let spawned: Vec<_> = names.map(|name| self.system.spawn(&self.kind, name.as_str())).collect::<Result<_, _>>()?;
        self.spawned.borrow_mut().extend(spawned.iter().cloned());
        Ok(spawned)
    }

    /// Has an actor persist `numbers`, with `events` per atomic write, and waits for the last handler.
    async fn persist(&self, actor: &ActorRef<Count>, numbers: RangeInclusive<u64>, events: u64, waits: Waits) -> Verdict {
        let (mut next, last) = numbers.into_inner();
        while next + events <= last {
            let numbers = next..=next + events - 1;
            next += events;
            if actor.tell(Count::Persist { numbers, waits, reply_to: None }).await.is_err() {
                return Err(stop_violation(actor).await);
            }
        }
        let command = |reply_to| Count::Persist { numbers: next..=last, waits, reply_to: Some(reply_to) };
        self.ask(actor, command, last).await
    }

    /// Sends a command and checks that the reply is `last`.
    async fn ask(&self, actor: &ActorRef<Count>, command: impl FnOnce(ReplyTo<u64>) -> Count, last: u64) -> Verdict {
        match actor.ask(self.cx.effort().case_time_max, command).await {
            Ok(reply) => same("the last number", &reply, &last),
            Err(AskError::NoAnswer | AskError::Stopped) => Err(stop_violation(actor).await),
            Err(error) => Err(Violation::new(error.to_string())),
        }
    }
}

async fn stop_violation(actor: &ActorRef<Count>) -> Violation {
    Violation::new(format!("an actor has stopped: {:?}", actor.stopped().await))
}

/// Times several rounds of `work`.
async fn measured(cx: &CaseContext<'_>, what: &str, events: u64, work: impl AsyncFn(u32) -> Verdict) -> Verdict {
    let effort = cx.effort();
    let mut total = Duration::ZERO;
    for round in 0..effort.rounds {
        let start = Instant::now();
        work(round).await?;
        total += start.elapsed();
    }
    let (rounds, mean) = (effort.rounds, total / effort.rounds.max(1));
    let allowed = effort.round_time_max;
    let bar = EVENT_TIME_TARGET.saturating_mul(u32::try_from(events).unwrap_or(u32::MAX)).min(allowed);
    cx.measured(Measured { what: what.to_owned(), events, rounds, mean, allowed, bar });
    Ok(())
}

/// Measures `count` concurrent actors that persist `events` per atomic write.
async fn persisted(cx: &CaseContext<'_>, count: u64, events: u64, waits: Waits) -> Verdict {
    let each = (cx.effort().events / count).max(1);
    let actors = Actors::new(cx)?;
    let spawned = actors.spawn(count)?;
    // Recovery is not measured here.
    try_join_all(spawned.iter().map(|actor| actors.ask(actor, Count::Get, 0))).await?;
    cx.between().await;
    let way = if matches!(waits, Waits::Yes) { "sequential" } else { "asynchronous" };
    measured(cx, &format!("{count} actors, {events} events per atomic write, {way}"), each * count, async |round| {
        let first = u64::from(round) * each + 1;
        let persisted = spawned.iter().map(|actor| actors.persist(actor, first..=first + each - 1, events, waits));
        try_join_all(persisted).await.map(drop)
    })
    .await
}

pub(super) async fn persist_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 1, 1, Waits::Yes).await
}

pub(super) async fn persist_all_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 1, ATOMIC_WRITE_EVENTS, Waits::Yes).await
}

pub(super) async fn persist_async_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 1, 1, Waits::No).await
}

pub(super) async fn persist_all_async_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 1, ATOMIC_WRITE_EVENTS, Waits::No).await
}

pub(super) async fn persist_by_10_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 10, 1, Waits::Yes).await
}

pub(super) async fn persist_by_25_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 25, 1, Waits::Yes).await
}

pub(super) async fn persist_by_50_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 50, 1, Waits::Yes).await
}

pub(super) async fn persist_by_100_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 100, 1, Waits::Yes).await
}

pub(super) async fn persist_by_200_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    persisted(cx, 200, 1, Waits::Yes).await
}

/// Measures `count` actors that recover concurrently, in several rounds.
async fn recovered(cx: &CaseContext<'_>, count: u64) -> Verdict {
    let events = cx.effort().events;
    let actors = Actors::new(cx)?;
    let first = actors.spawn(count)?;
    try_join_all(first.iter().map(|actor| actors.persist(actor, 1..=events, ATOMIC_WRITE_EVENTS, Waits::No))).await?;
    cx.between().await;
    measured(cx, &format!("{count} recoveries"), events * count, async |_| {
        let recovering = actors.spawn(count)?;
        try_join_all(recovering.iter().map(|actor| actors.ask(actor, Count::Get, events))).await.map(drop)
    })
    .await
}

pub(super) async fn recovery_is_measured(cx: &CaseContext<'_>) -> Verdict {
    recovered(cx, 1).await
}

pub(super) async fn recovery_of_2_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    recovered(cx, 2).await
}

pub(super) async fn recovery_of_4_actors_is_measured(cx: &CaseContext<'_>) -> Verdict {
    recovered(cx, 4).await
}

/// Stores a range of events in large batches.
async fn store_range(sample: &Sample<'_>, first: u64, last: u64) -> Verdict {
    let mut next = first;
    while next <= last {
        let mut request = Vec::new();
        while next <= last && (request.len() as u64) < REQUEST_ATOMIC_WRITES {
            let end = last.min(next + PREFIX_WRITE_EVENTS - 1);
            request.push((next..=end).map(|number| event(number, format!("event {number}"))).collect());
            next = end + 1;
        }
        let highest = sample.store_all(request).await?;
        same("the highest number", &highest.0, &(next - 1))?;
    }
    Ok(())
}

/// The least time and the fewest bytes of several replays. The bytes are 0 if the subject does not count them.
struct Cost {
    time: Duration,
    bytes: u64,
}

/// Replays a range several times, checking each result.
async fn replay_cost(
    cx: &CaseContext<'_>,
    sample: &Sample<'_>,
    (from, to): (u64, u64),
    expected: RangeInclusive<u64>,
) -> Result<Cost, Violation> {
    let sent_bytes = || cx.subject.sent_bytes().unwrap_or(0);
    let mut least = Cost { time: Duration::MAX, bytes: u64::MAX };
    for attempt in 0..REPLAY_ATTEMPTS {
        let (start, sent_before) = (Instant::now(), sent_bytes());
        // Vary the request, so that the store cannot cache the response.
        let replayed = sample.replay(from, to, NO_BOUND - u64::from(attempt)).await?;
        least = Cost { time: least.time.min(start.elapsed()), bytes: least.bytes.min(sent_bytes() - sent_before) };
        let numbers: Vec<_> = replayed.iter().map(|stored| stored.event.sequence_number.0).collect();
        same(&format!("the replay of {from}..={to}"), &numbers, &expected.clone().collect())?;
    }
    Ok(least)
}

/// A scan of the prefix within the store shows only in the reported time.
pub(super) async fn replay_does_not_fetch_a_deleted_prefix(cx: &CaseContext<'_>) -> Verdict {
    let events = cx.effort().prefix_events;
    let (plain, prefixed) = (cx.journal("plain"), cx.journal("prefixed"));
    store_range(&plain, 1, LEFT_EVENTS).await?;
    store_range(&prefixed, 1, events + LEFT_EVENTS).await?;
    for deletion in DELETIONS {
        prefixed.delete_to(events, deletion).await?;
        if deletion == DELETIONS[0] {
            cx.between().await;
        }
        // Ranges that span the prefix, start inside it, and lie within it.
        for (from, to, left) in [(1, NO_BOUND, LEFT_EVENTS), (events / 2, events + 1, 1), (1, events, 0)] {
            let Cost { time, bytes } = replay_cost(cx, &prefixed, (from, to), events + 1..=events + left).await?;
            let baseline = replay_cost(cx, &plain, (1, NO_BOUND), 1..=LEFT_EVENTS).await?;
            let what = format!("the cheapest replay of {from}..={to} after a {deletion:?} deletion of {events} events");
            holds(bytes <= baseline.bytes.max(REPLAY_BYTES_MIN) * u64::from(PREFIX_FACTOR_MAX), || {
                format!("{what} fetches {bytes} bytes, against {} without a prefix", baseline.bytes)
            })?;
            let allowed = baseline.time.max(REPLAY_TIME_MIN) * PREFIX_FACTOR_MAX;
            cx.measured(Measured { what, events: left, rounds: 1, mean: time, allowed, bar: allowed });
        }
    }
    Ok(())
}
