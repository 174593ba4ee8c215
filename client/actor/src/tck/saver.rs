//! Cases for an actor that saves snapshots back to back.

use std::collections::VecDeque;

use futures::future::try_join_all;

use super::sample::CaseContext;
use super::violation::{Verdict, same};
use crate::signal::Signal;
use crate::{ActorKind, Behavior, Context, Effect, ReplyTo, StopReason, Supervision};

/// How many times the actor is started, saves and is stopped.
const ROUNDS: u64 = 200;
/// Saves per round.
const SAVES: u64 = 4;

/// Stores the count of save requests in each snapshot, so that snapshots differ without events between them.
#[derive(Default)]
struct Saver {
    requested: u64,
    waiting: VecDeque<ReplyTo<()>>,
}

enum Save {
    Event(ReplyTo<()>),
    Snapshot(ReplyTo<()>),
    Get(ReplyTo<u64>),
}

impl Behavior for Saver {
    type State = u64;
    type Command = Save;
    type Event = ();

    fn empty_state(&self) -> u64 {
        0
    }

    fn apply(_: &mut u64, (): &()) {}

    fn handle(&mut self, state: &u64, command: Save, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Save::Event(reply_to) => Effect::persist(()).then_reply(reply_to, |_| ()),
            Save::Snapshot(reply_to) => {
                self.requested += 1;
                self.waiting.push_back(reply_to);
                Effect::save_snapshot()
            }
            Save::Get(reply_to) => Effect::reply(reply_to, *state),
        }
    }

    fn before_snapshot(&self, state: &mut u64) {
        *state = self.requested;
    }

    fn recovery_completed(&mut self, state: &u64, _: &mut Context<Self>) -> Effect<Self> {
        self.requested = *state;
        Effect::none()
    }

    fn on_signal(&mut self, signal: Signal<u64>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        match (signal, self.waiting.pop_front()) {
            (Signal::SnapshotSaved { .. }, Some(reply_to)) => Effect::reply(reply_to, ()),
            (signal, _) => Effect::fail(format!("{signal:?}")),
        }
    }
}

pub(super) async fn actor_without_events_recovers_the_last_of_consecutive_saves(cx: &CaseContext<'_>) -> Verdict {
    saves_after(cx, 0).await
}

pub(super) async fn actor_with_events_recovers_the_last_of_consecutive_saves(cx: &CaseContext<'_>) -> Verdict {
    saves_after(cx, 2).await
}

/// Saves all snapshots at sequence number `events`.
async fn saves_after(cx: &CaseContext<'_>, events: u64) -> Verdict {
    let (system, timeout) = (cx.actors()?, cx.effort().case_time_max);
    let kind = ActorKind::cbor(|_| Saver::default()).supervision(Supervision::STOP);
    let name = cx.journal("1").persistence_id;
    for round in 0..=ROUNDS {
        let actor = system.spawn(&kind, name.as_str())?;
        same(&format!("the state after {round} rounds"), &actor.ask(timeout, Save::Get).await, &Ok(SAVES * round))?;
        if round == 0 {
            same("the events", &try_join_all((0..events).map(|_| actor.ask(timeout, Save::Event))).await.map(drop), &Ok(()))?;
            cx.between().await;
        }
        same("the saves", &try_join_all((0..SAVES).map(|_| actor.ask(timeout, Save::Snapshot))).await.map(drop), &Ok(()))?;
        actor.stop();
        same("the stop reason", &actor.stopped().await, &StopReason::Done)?;
    }
    Ok(())
}
