//! Like commands, signals wait for the handlers of a `persist`.

use std::time::Duration;

use cairn_actor::retention::Retention;
use cairn_actor::signal::Signal;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorRef, Behavior, Context, Effect, StopReason};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, SequenceNumber};
use tokio::time::{sleep, timeout};

use crate::common::{ASK_TIMEOUT, Notes, Text, system};

const WRITE_TIME: Duration = Duration::from_secs(1);

/// Runs the effect in each command. Records each signal with the last applied event, and responds to it with `answer`.
struct Listener {
    notes: Notes,
    answer: Script,
}

type Script = fn() -> Effect<Listener>;

impl Behavior for Listener {
    type State = Vec<String>;
    type Command = Script;
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(last: &mut Vec<String>, event: &String) {
        *last = vec![event.clone()];
    }

    fn handle(&mut self, _: &Vec<String>, script: Script, _: &mut Context<Self>) -> Effect<Self> {
        self.notes.add("command");
        script()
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

/// A store whose writes are slower than all other calls.
struct Fixture {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    notes: Notes,
}

impl Fixture {
    fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let store = FaultyStore::new(cairn.clone());
        store.inject(|call, _| if call == Call::Write { Fault::Delay(WRITE_TIME) } else { Fault::None });
        Self { cairn, store, notes: Notes::default() }
    }

    fn kind(&self, answer: Script) -> ActorKind<Listener> {
        let notes = self.notes.clone();
        ActorKind::new(move |_| Listener { notes: notes.clone(), answer }, Text).snapshots(Text)
    }

    fn spawn(&self, kind: &ActorKind<Listener>, commands: &[Script]) -> ActorRef<Script> {
        let actor = system(self.store.clone(), 1).spawn(kind, "actor").unwrap();
        commands.iter().for_each(|script| actor.try_tell(*script).unwrap());
        actor
    }

    /// Runs the commands and stops the actor, which responds to signals with `answer`. Returns its notes.
    async fn noted(answer: Script, commands: &[Script]) -> Vec<String> {
        let fixture = Self::new();
        let actor = fixture.spawn(&fixture.kind(answer), commands);
        actor.stop();
        assert_eq!(timeout(ASK_TIMEOUT, actor.stopped()).await, Ok(StopReason::Done));
        fixture.notes.all()
    }
}

fn persist(event: &str) -> Effect<Listener> {
    Effect::persist(event.to_owned())
}

/// Persists the numbers `from..=to`, each from the handler of the previous one.
fn chain(from: u64, to: u64) -> Effect<Listener> {
    persist(&from.to_string()).then(move |_, _| if from < to { chain(from + 1, to) } else { Effect::none() })
}

#[tokio::test(start_paused = true)]
async fn signal_waits_for_nested_persist_handlers_and_precedes_the_next_command() {
    let noted = Fixture::noted(Effect::none, &[|| Effect::save_snapshot().and(chain(1, 2)), Effect::none]).await;
    assert_eq!(noted, ["command", "saved 0 after 2", "command"]);
}

#[tokio::test(start_paused = true)]
async fn signal_does_not_wait_for_persist_async() {
    let noted = Fixture::noted(Effect::none, &[|| Effect::save_snapshot().and(Effect::persist_async("a".to_owned()))]).await;
    assert_eq!(noted, ["command", "saved 0 after "]);
}

#[tokio::test(start_paused = true)]
async fn signal_waits_for_events_persisted_by_the_previous_signal() {
    let noted =
        Fixture::noted(|| persist("fee"), &[|| Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a"))]).await;
    assert_eq!(noted, ["command", "saved 0 after a", "saved 0 after fee"]);
}

#[tokio::test(start_paused = true)]
async fn actor_that_stops_itself_gets_its_queued_signals_even_if_it_persists_after_the_stop() {
    let script: Script = || Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a")).and(Effect::stop());
    assert_eq!(Fixture::noted(|| persist("fee"), &[script]).await, ["command", "saved 0 after a", "saved 0 after a"]);
}

#[tokio::test(start_paused = true)]
async fn superseded_actor_gets_its_queued_signals_without_waiting_for_its_write() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Save, Fault::None);
    fixture.store.next(Call::Save, Fault::Delay(WRITE_TIME / 2));
    let script: Script = || Effect::save_snapshot().and(Effect::save_snapshot()).and(persist("a"));
    let actor = fixture.spawn(&fixture.kind(Effect::none), &[script]);
    sleep(WRITE_TIME / 4).await;
    fixture.cairn.journal("actor").unwrap().claim().await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.notes.all(), ["command", "saved 0 after ", "not saved 0 after "]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_continue_while_signals_are_queued_and_the_newest_signals_are_delivered() {
    const LAST: u64 = 4_100;
    let fixture = Fixture::new();
    let kind = fixture.kind(Effect::none).retention(Retention::disabled().snapshot_when(|_, _, _| true).saving_in_background());
    let _actor = fixture.spawn(&kind, &[|| chain(1, LAST)]);
    sleep(WRITE_TIME * 5_000).await;
    let newest = fixture.cairn.journal("actor").unwrap().load_snapshot(cairn_client::Criteria::LATEST).await.unwrap();
    assert_eq!(newest.unwrap().info.sequence_number, SequenceNumber(LAST));
    // The last signal arrives after the chain has ended.
    let expected: Vec<_> = (LAST - 4_096..=LAST).map(|number| format!("saved {number} after {LAST}")).collect();
    assert_eq!(fixture.notes.all()[1..], expected);
}
