//! An actor that saves snapshots back to back (contract 2.6, SS1 and SS2).

use std::collections::VecDeque;

use futures::future::try_join_all;

use super::sample::Examined;
use super::violation::{Verdict, same};
use crate::signal::Signal;
use crate::{ActorKind, Behavior, Context, Effect, ReplyTo, StopReason, Supervision};

/// How often it is started, saves, and is stopped.
const ROUNDS: u64 = 200;
/// Saves of one round.
const SAVES: u64 = 4;

/// Puts into each snapshot how many it was asked for: so they differ, though no event comes between them.
#[derive(Default)]
struct Saver {
    asked: u64,
    waiting: VecDeque<ReplyTo<()>>,
}

enum Save {
    Event(ReplyTo<()>),
    Snapshot(ReplyTo<()>),
    Look(ReplyTo<u64>),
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
                self.asked += 1;
                self.waiting.push_back(reply_to);
                Effect::save_snapshot()
            }
            Save::Look(reply_to) => Effect::reply(reply_to, *state),
        }
    }

    fn before_snapshot(&self, state: &mut u64) {
        *state = self.asked;
    }

    fn recovery_completed(&mut self, state: &u64, _: &mut Context<Self>) -> Effect<Self> {
        self.asked = *state;
        Effect::none()
    }

    fn on_signal(&mut self, signal: Signal<u64>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        match (signal, self.waiting.pop_front()) {
            (Signal::SnapshotSaved { .. }, Some(reply_to)) => Effect::reply(reply_to, ()),
            (signal, _) => Effect::fail(format!("{signal:?}")),
        }
    }
}

pub(super) async fn an_actor_without_events_that_saves_back_to_back_comes_back_from_its_last_snapshot(
    examined: &Examined<'_>,
) -> Verdict {
    saves_after(examined, 0).await
}

pub(super) async fn an_actor_with_events_that_saves_back_to_back_comes_back_from_its_last_snapshot(
    examined: &Examined<'_>,
) -> Verdict {
    saves_after(examined, 2).await
}

/// All snapshots are at the number of the last of so many events.
async fn saves_after(examined: &Examined<'_>, events: u64) -> Verdict {
    let (system, patience) = (examined.actors()?, examined.effort().case_time_max);
    let kind = ActorKind::cbor(|_| Saver::default()).supervision(Supervision::STOP);
    let name = examined.journal("1").persistence_id;
    for round in 0..=ROUNDS {
        let actor = system.spawn(&kind, name.as_str())?;
        same(&format!("the state after {round} rounds"), &actor.ask(patience, Save::Look).await, &Ok(SAVES * round))?;
        if round == 0 {
            same("the events", &try_join_all((0..events).map(|_| actor.ask(patience, Save::Event))).await.map(drop), &Ok(()))?;
            examined.between().await;
        }
        same("the saves", &try_join_all((0..SAVES).map(|_| actor.ask(patience, Save::Snapshot))).await.map(drop), &Ok(()))?;
        actor.stop();
        same("why it has stopped", &actor.stopped().await, &StopReason::Done)?;
    }
    Ok(())
}
