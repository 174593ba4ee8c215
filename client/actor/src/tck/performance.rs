//! How fast a journal is: every case of the performance specifications of journals on the JVM and on .NET, with persistent actors.
//!
//! Each round must end in the time that the [`Effort`](super::Effort) gives it, with every event in its place. By default that is 10 s
//! for 10,000 events: where each waits for the one before it, a mean of 1 ms. What was measured stands in the report, beside that bar, also where
//! more time is given.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;

use super::report::Measured;
use super::sample::{DELETIONS, Examined, NO_BOUND, Sample, event};
use super::violation::{Verdict, Violation, holds, same};
use crate::{ActorKind, ActorRef, ActorSystem, AskError, Behavior, Context, Effect, ReplyTo, Supervision};

/// Events of one atomic write, where several are persisted at once.
const ATOMIC_WRITE_EVENTS: u64 = 50;
/// Events of one atomic write, where a long prefix is made.
const PREFIX_WRITE_EVENTS: u64 = 1_000;
/// Atomic writes of one request, where a prefix is made.
const REQUEST_ATOMIC_WRITES: u64 = 2;
/// What an event may take on average: 10 s for 10,000 (contract 7.21).
const EVENT_TIME_BAR: Duration = Duration::from_millis(1);
/// How much longer a replay may take behind a deleted prefix than without one.
const PREFIX_FACTOR_MAX: u32 = 10;
/// A short replay counts as taking so long at least.
const REPLAY_TIME_LEAST: Duration = Duration::from_millis(2);
/// Of so many replays the quickest counts: a busy machine slows some, a store that reads the prefix all.
const REPLAY_TRIES: u32 = 10;
/// Events behind a deleted prefix.
const LEFT_EVENTS: u64 = 10;

/// An actor whose events are the numbers from 1 on.
struct Counter;

enum Count {
    /// Persists these numbers at once, and answers when their handler has run.
    Persist { numbers: RangeInclusive<u64>, waits: Waits, reply_to: Option<ReplyTo<u64>> },
    /// Tells the last number.
    Look(ReplyTo<u64>),
}

/// Whether the next command waits until the events of this one are stored.
#[derive(Clone, Copy)]
enum Waits {
    Yes,
    No,
}

impl Behavior for Counter {
    /// The last number, if every one followed the one before it.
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
            Count::Look(reply_to) => return answer(state, Some(reply_to)),
        };
        let last = *numbers.end();
        let persisted = match waits {
            Waits::Yes => Effect::persist_all(numbers),
            Waits::No => Effect::persist_all_async(numbers),
        };
        persisted.then(move |state, _| match state {
            Ok(number) if *number != last => Effect::fail(format!("the handler of {last} runs after event {number}")),
            state => answer(state, reply_to),
        })
    }
}

fn answer(state: &Result<u64, String>, reply_to: Option<ReplyTo<u64>>) -> Effect<Counter> {
    match (state, reply_to) {
        (Ok(last), Some(reply_to)) => Effect::reply(reply_to, *last),
        (Ok(_), None) => Effect::none(),
        (Err(disorder), _) => Effect::fail(disorder.clone()),
    }
}

/// Persistent actors of a case, with journals of the case's own.
struct Actors<'a> {
    examined: &'a Examined<'a>,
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
    fn new(examined: &'a Examined<'a>) -> Result<Self, Violation> {
        let system = examined.actors()?;
        // Whoever fails has found something, and does not try again.
        let kind = ActorKind::cbor(|_| Counter).supervision(Supervision::STOP);
        Ok(Self { examined, system, kind, spawned: RefCell::default() })
    }

    /// So many new incarnations.
    fn spawn(&self, count: u64) -> Result<Vec<ActorRef<Count>>, Violation> {
        let names = (0..count).map(|index| self.examined.journal(&index.to_string()).persistence_id);
        let spawned: Vec<_> = names.map(|name| self.system.spawn(&self.kind, name.as_str())).collect::<Result<_, _>>()?;
        self.spawned.borrow_mut().extend(spawned.iter().cloned());
        Ok(spawned)
    }

    /// Lets an actor persist numbers, so many in each atomic write, until the last handler has run.
    async fn persist(&self, actor: &ActorRef<Count>, numbers: RangeInclusive<u64>, events: u64, waits: Waits) -> Verdict {
        let (mut next, last) = numbers.into_inner();
        while next + events <= last {
            let numbers = next..=next + events - 1;
            next += events;
            if actor.tell(Count::Persist { numbers, waits, reply_to: None }).await.is_err() {
                return Err(why_stopped(actor).await);
            }
        }
        let command = |reply_to| Count::Persist { numbers: next..=last, waits, reply_to: Some(reply_to) };
        self.ask(actor, command, last).await
    }

    /// Asks for the last number.
    async fn ask(&self, actor: &ActorRef<Count>, command: impl FnOnce(ReplyTo<u64>) -> Count, last: u64) -> Verdict {
        match actor.ask(self.examined.effort().case_time_max, command).await {
            Ok(answer) => same("the last number", &answer, &last),
            Err(AskError::NoAnswer | AskError::Stopped) => Err(why_stopped(actor).await),
            Err(error) => Err(Violation::new(error.to_string())),
        }
    }
}

async fn why_stopped(actor: &ActorRef<Count>) -> Violation {
    Violation::new(format!("an actor has stopped: {:?}", actor.stopped().await))
}

/// Measures rounds of some work.
async fn measured(examined: &Examined<'_>, what: &str, events: u64, work: impl AsyncFn(u32) -> Verdict) -> Verdict {
    let effort = examined.effort();
    let mut total = Duration::ZERO;
    for round in 0..effort.rounds {
        let begun = Instant::now();
        work(round).await?;
        let took = begun.elapsed();
        total += took;
        holds(took <= effort.round_time_max, || {
            format!("{what}: round {round} took {took:?}, more than {:?}", effort.round_time_max)
        })?;
    }
    let (rounds, mean) = (effort.rounds, total / effort.rounds.max(1));
    let allowed = effort.round_time_max;
    let bar = EVENT_TIME_BAR.saturating_mul(u32::try_from(events).unwrap_or(u32::MAX)).min(allowed);
    examined.measured(Measured { what: what.to_owned(), events, rounds, mean, allowed, bar });
    Ok(())
}

/// Events persisted by so many actors together, so many in each atomic write.
async fn persisted(examined: &Examined<'_>, count: u64, events: u64, waits: Waits) -> Verdict {
    let each = (examined.effort().events / count).max(1);
    let actors = Actors::new(examined)?;
    let spawned = actors.spawn(count)?;
    // Recovery is not measured here.
    try_join_all(spawned.iter().map(|actor| actors.ask(actor, Count::Look, 0))).await?;
    examined.between().await;
    let way = if matches!(waits, Waits::Yes) { "one after the other" } else { "without waiting" };
    measured(examined, &format!("{count} actors, {events} events at once, {way}"), each * count, async |round| {
        let first = u64::from(round) * each + 1;
        let persisted = spawned.iter().map(|actor| actors.persist(actor, first..=first + each - 1, events, waits));
        try_join_all(persisted).await.map(drop)
    })
    .await
}

pub(super) async fn events_persisted_one_after_the_other_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 1, 1, Waits::Yes).await
}

pub(super) async fn events_persisted_fifty_at_once_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 1, ATOMIC_WRITE_EVENTS, Waits::Yes).await
}

pub(super) async fn events_persisted_without_waiting_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 1, 1, Waits::No).await
}

pub(super) async fn events_persisted_fifty_at_once_without_waiting_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 1, ATOMIC_WRITE_EVENTS, Waits::No).await
}

pub(super) async fn events_persisted_by_10_actors_together_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 10, 1, Waits::Yes).await
}

pub(super) async fn events_persisted_by_25_actors_together_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 25, 1, Waits::Yes).await
}

pub(super) async fn events_persisted_by_50_actors_together_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 50, 1, Waits::Yes).await
}

pub(super) async fn events_persisted_by_100_actors_together_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 100, 1, Waits::Yes).await
}

pub(super) async fn events_persisted_by_200_actors_together_come_in_time(examined: &Examined<'_>) -> Verdict {
    persisted(examined, 200, 1, Waits::Yes).await
}

/// So many actors recover together, again and again.
async fn recovered(examined: &Examined<'_>, count: u64) -> Verdict {
    let events = examined.effort().events;
    let actors = Actors::new(examined)?;
    let first = actors.spawn(count)?;
    try_join_all(first.iter().map(|actor| actors.persist(actor, 1..=events, ATOMIC_WRITE_EVENTS, Waits::No))).await?;
    examined.between().await;
    measured(examined, &format!("{count} recoveries"), events * count, async |_| {
        let recovering = actors.spawn(count)?;
        try_join_all(recovering.iter().map(|actor| actors.ask(actor, Count::Look, events))).await.map(drop)
    })
    .await
}

pub(super) async fn an_actor_recovers_in_time(examined: &Examined<'_>) -> Verdict {
    recovered(examined, 1).await
}

pub(super) async fn two_actors_recover_together_in_time(examined: &Examined<'_>) -> Verdict {
    recovered(examined, 2).await
}

pub(super) async fn four_actors_recover_together_in_time(examined: &Examined<'_>) -> Verdict {
    recovered(examined, 4).await
}

/// Stores the numbers of a range, many at once.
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

/// The least time that some replays of a window take, each of which must give the numbers that are expected.
async fn replay_time(sample: &Sample<'_>, from: u64, to: u64, expected: RangeInclusive<u64>) -> Result<Duration, Violation> {
    let mut least = Duration::MAX;
    for tried in 0..REPLAY_TRIES {
        let begun = Instant::now();
        // No two are the same question, whose answer a store might keep.
        let replayed = sample.replay(from, to, NO_BOUND - u64::from(tried)).await?;
        least = least.min(begun.elapsed());
        let numbers: Vec<_> = replayed.iter().map(|stored| stored.event.sequence_number.0).collect();
        same(&format!("the replay of {from}..={to}"), &numbers, &expected.clone().collect())?;
    }
    Ok(least)
}

pub(super) async fn a_deleted_prefix_does_not_slow_a_replay_down(examined: &Examined<'_>) -> Verdict {
    let events = examined.effort().prefix_events;
    let (plain, prefixed) = (examined.journal("plain"), examined.journal("prefixed"));
    store_range(&plain, 1, LEFT_EVENTS).await?;
    store_range(&prefixed, 1, events + LEFT_EVENTS).await?;
    for deletion in DELETIONS {
        prefixed.delete_to(events, deletion).await?;
        if deletion == DELETIONS[0] {
            examined.between().await;
        }
        // Over all of it, from its middle, and within it.
        for (from, to, left) in [(1, NO_BOUND, LEFT_EVENTS), (events / 2, events + 1, 1), (1, events, 0)] {
            let mean = replay_time(&prefixed, from, to, events + 1..=events + left).await?;
            let without_prefix = replay_time(&plain, 1, NO_BOUND, 1..=LEFT_EVENTS).await?;
            let allowed = without_prefix.max(REPLAY_TIME_LEAST) * PREFIX_FACTOR_MAX;
            let what = format!("the quickest replay of {from}..={to} after a {deletion:?} deletion of {events} events");
            holds(mean <= allowed, || format!("{what} takes {mean:?}, one without a prefix {without_prefix:?}"))?;
            examined.measured(Measured { what, events: left, rounds: 1, mean, allowed, bar: allowed });
        }
    }
    Ok(())
}
