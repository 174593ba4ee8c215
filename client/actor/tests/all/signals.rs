//! Signals wait for the handlers of a persist, as commands do (contract 3.5).

use std::time::Duration;

use cairn_actor::retention::Retention;
use cairn_actor::signal::Signal;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorRef, Behavior, Context, Effect, StopReason};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, SequenceNumber};
use tokio::time::{sleep, timeout};

use crate::common::{Notes, PATIENCE, Text, system};

const WRITE_TIME: Duration = Duration::from_secs(1);

/// Does what it is told, notes each signal with the last event that it knows of then, and answers it with an effect.
struct Listener {
    notes: Notes,
    answer: Told,
}

type Told = fn() -> Effect<Listener>;

impl Behavior for Listener {
    type State = Vec<String>;
    type Command = Told;
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(last: &mut Vec<String>, event: &String) {
        *last = vec![event.clone()];
    }

    fn handle(&mut self, _: &Vec<String>, told: Told, _: &mut Context<Self>) -> Effect<Self> {
        self.notes.add("command");
        told()
    }

    fn on_signal(&mut self, signal: Signal<Vec<String>>, last: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        let what = match signal {
            Signal::SnapshotSaved { number, .. } => format!("saved {number}"),
            Signal::SnapshotNotSaved { number, .. } => format!("not saved {number}"),
            _ => return Effect::none(),
        };
        self.notes.add(format!("{what} after {}", last.concat()));
        (self.answer)()
    }
}

/// A store whose writes take longer than all else.
struct World {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    notes: Notes,
}

impl World {
    fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let store = FaultyStore::new(cairn.clone());
        store.inject(|call, _| if call == Call::Write { Fault::Delay(WRITE_TIME) } else { Fault::None });
        Self { cairn, store, notes: Notes::default() }
    }

    fn kind(&self, answer: Told) -> ActorKind<Listener> {
        let notes = self.notes.clone();
        ActorKind::new(move |_| Listener { notes: notes.clone(), answer }, Text).snapshots(Text)
    }

    fn spawn(&self, kind: &ActorKind<Listener>, commands: &[Told]) -> ActorRef<Told> {
        let actor = system(self.store.clone(), 1).spawn(kind, "actor").unwrap();
        commands.iter().for_each(|told| actor.try_tell(*told).unwrap());
        actor
    }

    /// What an actor notes that answers signals so, is told this, and then to stop.
    async fn noted(answer: Told, commands: &[Told]) -> Vec<String> {
        let world = Self::new();
        let actor = world.spawn(&world.kind(answer), commands);
        actor.stop();
        assert_eq!(timeout(PATIENCE, actor.stopped()).await, Ok(StopReason::Done));
        world.notes.all()
    }
}

fn persist(event: &str) -> Effect<Listener> {
    Effect::persist(event.to_owned())
}

/// Persists the numbers from one to another, each by the handler of the one before.
fn chain(from: u64, to: u64) -> Effect<Listener> {
    persist(&from.to_string()).then(move |_, _| if from < to { chain(from + 1, to) } else { Effect::none() })
}

#[tokio::test(start_paused = true)]
async fn signal_waits_for_the_handlers_of_a_persist_and_of_what_they_persist_and_comes_before_the_next_command() {
    let noted = World::noted(Effect::none, &[|| Effect::save_snapshot().and(chain(1, 2)), Effect::none]).await;
    assert_eq!(noted, ["command", "saved 0 after 2", "command"]);
}

#[tokio::test(start_paused = true)]
async fn signal_does_not_wait_for_what_commands_do_not_wait_for() {
    let noted = World::noted(Effect::none, &[|| Effect::save_snapshot().and(Effect::persist_async("a".to_owned()))]).await;
    assert_eq!(noted, ["command", "saved 0 after "]);
}

#[tokio::test(start_paused = true)]
async fn signal_waits_for_what_the_one_before_it_has_persisted() {
    let noted =
        World::noted(|| persist("fee"), &[|| Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a"))]).await;
    assert_eq!(noted, ["command", "saved 0 after a", "saved 0 after fee"]);
}

#[tokio::test(start_paused = true)]
async fn actor_that_stops_itself_hears_of_what_was_kept_back_whatever_it_persists_behind_the_stop() {
    let told: Told = || Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a")).and(Effect::stop());
    assert_eq!(World::noted(|| persist("fee"), &[told]).await, ["command", "saved 0 after a", "saved 0 after a"]);
}

#[tokio::test(start_paused = true)]
async fn loser_hears_of_what_was_kept_back_and_of_its_loss_without_waiting_for_its_write() {
    let world = World::new();
    world.store.next(Call::Save, Fault::None);
    world.store.next(Call::Save, Fault::Delay(WRITE_TIME / 2));
    let told: Told = || Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a"));
    let actor = world.spawn(&world.kind(Effect::none), &[told]);
    sleep(WRITE_TIME / 4).await;
    world.cairn.journal("actor").unwrap().claim().await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(world.notes.all(), ["command", "saved 0 after ", "not saved 0 after "]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_go_on_while_their_signals_are_kept_back_and_the_newest_of_those_are_told() {
    const LAST: u64 = 4_100;
    let world = World::new();
    let kind = world.kind(Effect::none).retention(Retention::disabled().snapshot_when(|_, _, _| true).saving_in_background());
    let _actor = world.spawn(&kind, &[|| chain(1, LAST)]);
    sleep(WRITE_TIME * 5_000).await;
    let newest = world.cairn.journal("actor").unwrap().load_snapshot(cairn_client::Criteria::LATEST).await.unwrap();
    assert_eq!(newest.unwrap().info.sequence_number, SequenceNumber(LAST));
    // The last one comes after the chain.
    let told: Vec<_> = (LAST - 4_096..=LAST).map(|number| format!("saved {number} after {LAST}")).collect();
    assert_eq!(world.notes.all()[1..], told);
}
