//! At-least-once delivery between actors, under crashes and message loss.

mod redelivery_limit;
mod rolling_deploy;
mod unconfirmed;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, AskError, ReplyTo, StopReason};
use cairn_actor::behavior::Behavior;
use cairn_actor::codec::Cbor;
use cairn_actor::context::Context;
use cairn_actor::delivery::{BurstOrder, DeliveryId, DeliverySettings, DeliverySnapshot, UnconfirmedDelivery};
use cairn_actor::effect::Effect;
use cairn_actor::format::Refusal;
use cairn_actor::kind::{ActorKind, Supervision};
use cairn_actor::outbox::{Outbox, Redelivery};
use cairn_actor::registry::Entities;
use cairn_actor::retention::Retention;
use cairn_actor::signal::{DeleteError, Signal, SnapshotError};
use cairn_actor::store::Store;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, SequenceNumber};
use futures::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::common::{ASK_TIMEOUT, Notes, system};

/// Delivers strings to a receiver that may drop them.
struct Sender {
    outbox: Outbox<Command, (), String>,
    notes: Notes,
    /// Whether it omits its deliveries from its snapshots.
    omits_deliveries: bool,
    stops_when_warned: bool,
}

enum Command {
    Send(String, ReplyTo<()>),
    SendAsync,
    Confirm(u64),
    Unconfirmed(ReplyTo<usize>),
    Warned(usize),
    GivenUp(Vec<u64>),
    Save,
    Forget,
    /// Stashes itself every time, and makes the actor stop on an unconfirmed-delivery warning.
    Wait,
    Crash,
    Rest,
    Do(fn() -> Effect<Sender>),
}

#[derive(Clone, Serialize, Deserialize)]
enum Event {
    Sent(String),
    Confirmed(u64),
}

#[derive(Serialize, Deserialize, Default)]
struct State {
    deliveries: Option<DeliverySnapshot<(), String>>,
}

impl Behavior for Sender {
    type State = State;
    type Command = Command;
    type Event = Event;

    fn empty_state(&self) -> State {
        State::default()
    }

    fn apply(_: &mut State, _: &Event) {}

    fn handle(&mut self, _: &State, command: Command, context: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Send(text, reply_to) if self.outbox.has_room(1) => {
                Effect::persist(Event::Sent(text)).then_reply(reply_to, |_| ())
            }
            Command::SendAsync if self.outbox.has_room(context.pending_events() + 1) => {
                Effect::persist_async(Event::Sent("a".to_owned()))
            }
            Command::Send(..) | Command::SendAsync => Effect::none(),
            Command::Confirm(id) if self.outbox.is_waiting(DeliveryId(id)) => Effect::persist(Event::Confirmed(id)),
            Command::Confirm(_) => Effect::none(),
            Command::Unconfirmed(reply_to) => Effect::reply(reply_to, self.outbox.unconfirmed_count()),
            Command::Warned(count) => {
                self.notes.add(format!("{count} not confirmed"));
                if self.stops_when_warned { Effect::stop() } else { Effect::none() }
            }
            Command::Wait => {
                self.stops_when_warned = true;
                Effect::stash(Command::Wait)
            }
            Command::GivenUp(ids) => {
                self.notes.add(format!("{ids:?} given up"));
                Effect::persist_all(ids.into_iter().map(Event::Confirmed))
            }
            Command::Save => {
                Effect::save_snapshot().and(Effect::delete_events(context.last_sequence_number(), Deletion::Permanent))
            }
            Command::Forget => {
                self.omits_deliveries = true;
                drop(self.outbox.snapshot());
                Effect::save_snapshot()
            }
            Command::Crash => Effect::fail("crash"),
            Command::Rest => Effect::stop(),
            Command::Do(effect) => effect(),
        }
    }

    fn applied(&mut self, _: &State, event: &Event, _: &mut Context<Self>) -> Result<(), Refusal> {
        match event {
            Event::Sent(text) => self.outbox.deliver((), |id| format!("{text} {id}"))?,
            Event::Confirmed(id) => drop(self.outbox.confirm(DeliveryId(*id))),
        }
        Ok(())
    }

    fn on_signal(&mut self, signal: Signal<State>, _: &State, _: &mut Context<Self>) -> Effect<Self> {
        match signal {
            Signal::Superseded { .. } => self.notes.add("superseded"),
            Signal::SnapshotNotSaved { error: SnapshotError::LacksDeliveries, .. } => self.notes.add("not saved"),
            Signal::EventsNotDeleted { error: DeleteError::HoldsDeliveries, .. } => self.notes.add("not deleted"),
            _ => {}
        }
        Effect::none()
    }

    fn outbox(&mut self) -> Option<&mut dyn Redelivery<Command>> {
        Some(&mut self.outbox)
    }

    fn before_snapshot(&self, state: &mut State) {
        state.deliveries = (!self.omits_deliveries).then(|| self.outbox.snapshot());
    }

    fn after_snapshot(&mut self, state: &mut State) {
        if let Some(deliveries) = state.deliveries.take() {
            self.outbox.restore(deliveries);
        }
    }
}

struct Fixture {
    notes: Notes,
    cluster: MemoryCairn,
    /// Whether the receiver drops messages instead of confirming them.
    drops_messages: Arc<AtomicBool>,
    /// The actor that receives confirmations: the one started last.
    confirm_to: Arc<Mutex<Option<ActorRef<Command>>>>,
    started: Instant,
    /// How long it takes to send a message.
    send_time: Duration,
    /// Whether sending panics.
    is_broken: Arc<AtomicBool>,
}

/// An id that no message has. Confirming it triggers a snapshot.
const WITH_A_SNAPSHOT: u64 = u64::MAX;

/// Disables warnings, so that the notes contain only sent messages.
const NO_WARNINGS: DeliverySettings = DeliverySettings {
    redeliver_interval: Duration::from_secs(5),
    redelivery_burst_max: 10,
    burst_order: BurstOrder::LeastId,
    warn_after_attempts: u32::MAX,
    unconfirmed_max: 10,
    redeliveries_max: None,
};

impl Fixture {
    fn new() -> Self {
        let drops_messages = Arc::new(AtomicBool::new(false));
        let (notes, cluster, confirm_to) = (Notes::default(), MemoryCairn::new(), Arc::default());
        Self {
            notes,
            cluster,
            drops_messages,
            confirm_to,
            started: Instant::now(),
            send_time: Duration::ZERO,
            is_broken: Arc::default(),
        }
    }

    fn spawn(&self, seed: u64, settings: DeliverySettings) -> ActorRef<Command> {
        self.spawn_on(self.cluster.client(), seed, settings)
    }

    /// Returns an entity on this store that allows two restarts.
    fn spawn_on(&self, store: impl Store, seed: u64, settings: DeliverySettings) -> ActorRef<Command> {
        self.sender_of(&self.process(store, seed, settings))
    }

    /// Returns the process's entity and routes future confirmations to it.
    fn sender_of(&self, process: &Entities<Sender>) -> ActorRef<Command> {
        let actor = process.get("sender").unwrap();
        *self.confirm_to.lock().unwrap() = Some(actor.clone());
        actor
    }

    fn process(&self, store: impl Store, seed: u64, settings: DeliverySettings) -> Entities<Sender> {
        let (notes, drops_messages, started) = (self.notes.clone(), self.drops_messages.clone(), self.started);
        let (confirm_to, send_time, is_broken) = (self.confirm_to.clone(), self.send_time, self.is_broken.clone());
        let kind = ActorKind::new(
            move |persistence_id| {
                let (drops_messages, confirm_to, sent) = (drops_messages.clone(), confirm_to.clone(), notes.clone());
                let is_broken = is_broken.clone();
                let send = move |delivery: UnconfirmedDelivery<(), String>| {
                    assert!(!is_broken.load(Ordering::Relaxed), "on purpose");
                    sent.add(format!("{} after {} s", delivery.message, started.elapsed().as_secs_f32()));
                    if !send_time.is_zero() {
                        // The first poll advances the clock.
                        tokio::time::advance(send_time).now_or_never();
                    }
                    let known = confirm_to.lock().unwrap().clone();
                    if let Some(sender) = known.filter(|_| !drops_messages.load(Ordering::Relaxed)) {
                        // If the mailbox is full, the next redelivery is confirmed instead.
                        drop(sender.try_tell(Command::Confirm(delivery.id.0)));
                    }
                };
                let outbox = Outbox::new(persistence_id.clone(), settings, send)
                    .on_warning(|late| Command::Warned(late.len()))
                    .on_given_up(|lost| Command::GivenUp(lost.iter().map(|delivery| delivery.id.0).collect()));
                Sender { outbox, notes: notes.clone(), omits_deliveries: false, stops_when_warned: false }
            },
            cairn_actor::adapter::Format::new(Cbor),
        );
        let retention = Retention::disabled().snapshot_when(|_, event, _| matches!(event, Event::Confirmed(WITH_A_SNAPSHOT)));
        let kind =
            kind.snapshots(Cbor).retention(retention).supervision(Supervision { restarts_max: 2, ..Supervision::default() });
        system(store, seed).entities(kind)
    }

    /// The highest sequence number, which equals the number of events.
    async fn stored(&self) -> u64 {
        self.cluster.client().journal("sender").unwrap().highest().await.unwrap().highest.0
    }
}

/// Simulates an outage: writes get the given fault, and all other calls fail.
fn start_outage(store: &FaultyStore<Cairn>, write: Fault) {
    let away = Fault::Fail(Error::Unavailable { message: "away".to_owned() });
    store.inject(move |call, _| match call {
        Call::Write => write.clone(),
        _ => away.clone(),
    });
}

async fn send(actor: &ActorRef<Command>, text: &str) {
    let text = text.to_owned();
    actor.ask(ASK_TIMEOUT, |reply_to| Command::Send(text, reply_to)).await.unwrap();
}

/// Returns an entity on a `FaultyStore` whose message "a" is unconfirmed.
async fn with_unconfirmed_message(settings: DeliverySettings) -> (Fixture, FaultyStore<Cairn>, ActorRef<Command>) {
    let fixture = Fixture::new();
    let store = FaultyStore::new(fixture.cluster.client());
    let actor = fixture.spawn_on(store.clone(), 1, settings);
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    (fixture, store, actor)
}

async fn unconfirmed(actor: &ActorRef<Command>) -> usize {
    actor.ask(ASK_TIMEOUT, Command::Unconfirmed).await.unwrap()
}

async fn seconds(seconds: f32) {
    tokio::time::sleep(Duration::from_secs_f32(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn confirmed_message_is_sent_once() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, DeliverySettings::default());
    send(&actor, "a").await;
    send(&actor, "b").await;
    seconds(60.0).await;
    assert_eq!(unconfirmed(&actor).await, 0);
    assert_eq!(fixture.notes.all().len(), 2, "{:?}", fixture.notes.all());
}

#[tokio::test(start_paused = true)]
async fn message_is_resent_every_interval_until_confirmed() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, DeliverySettings::default());
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    seconds(12.0).await;
    fixture.drops_messages.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    assert_eq!(unconfirmed(&actor).await, 0);
    assert_eq!(fixture.notes.all(), ["a 1 after 0 s", "a 1 after 5 s", "a 1 after 10 s", "a 1 after 15 s"]);
}

#[tokio::test(start_paused = true)]
async fn slow_redelivery_pass_leaves_half_an_interval_for_commands() {
    let fixture = Fixture { send_time: Duration::from_secs(6), ..Fixture::new() };
    let actor = fixture.spawn(1, NO_WARNINGS);
    fixture.drops_messages.store(true, Ordering::Relaxed);
    drop(actor.try_tell(Command::SendAsync));
    seconds(25.0).await;
    assert_eq!(fixture.notes.all(), ["a 1 after 0 s", "a 1 after 6 s", "a 1 after 14.5 s", "a 1 after 23 s"]);
}

#[tokio::test(start_paused = true)]
async fn replayed_messages_are_sent_after_recovery_and_before_new_ones() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, DeliverySettings::default());
    send(&actor, "confirmed").await;
    seconds(1.0).await;
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    send(&actor, "b").await;
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    fixture.drops_messages.store(false, Ordering::Relaxed);
    send(&actor, "c").await;
    let messages: Vec<_> = fixture.notes.all().iter().map(|note| note.split(" after").next().unwrap().to_owned()).collect();
    assert_eq!(messages, ["confirmed 1", "a 2", "b 3", "a 2", "b 3", "c 4"]);
    seconds(1.0).await;
    assert_eq!(unconfirmed(&actor).await, 0);
}

#[tokio::test(start_paused = true)]
async fn snapshot_preserves_deliveries_after_their_events_are_deleted() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, DeliverySettings::default());
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    send(&actor, "b").await;
    actor.tell(Command::Confirm(1)).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    actor.tell(Command::Save).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    seconds(1.0).await;
    assert_eq!(fixture.cluster.client().journal("sender").unwrap().highest().await.unwrap().removed_to.0, 3, "no event is left");
    actor.tell(Command::Crash).await.unwrap_or_else(|_| panic!("the actor has stopped"));
    assert_eq!(unconfirmed(&actor).await, 1);
    send(&actor, "c").await;
    let messages: Vec<_> = fixture.notes.all().iter().map(|note| note.split(" after").next().unwrap().to_owned()).collect();
    assert_eq!(messages, ["a 1", "b 2", "b 2", "c 3"]);
}

#[tokio::test(start_paused = true)]
async fn actor_is_warned_once_about_unconfirmed_messages() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, DeliverySettings { warn_after_attempts: 3, ..DeliverySettings::default() });
    fixture.drops_messages.store(true, Ordering::Relaxed);
    send(&actor, "a").await;
    send(&actor, "b").await;
    seconds(300.0).await;
    let warned: Vec<_> = fixture.notes.all().into_iter().filter(|note| note.ends_with("not confirmed")).collect();
    assert_eq!(warned, ["2 not confirmed"]);
    assert!(actor.try_tell(Command::Save).is_ok());
}

#[tokio::test(start_paused = true)]
async fn exceeding_unconfirmed_max_fails_recovery() {
    let fixture = Fixture::new();
    fixture.drops_messages.store(true, Ordering::Relaxed);
    let actor = fixture.spawn(1, DeliverySettings::default());
    for text in ["a", "b", "c"] {
        send(&actor, text).await;
    }
    let failed = fixture.spawn(2, DeliverySettings { unconfirmed_max: 2, ..DeliverySettings::default() });
    assert!(failed.ask(Duration::from_secs(600), Command::Unconfirmed).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn entity_with_unconfirmed_messages_is_not_passivated() {
    let fixture = Fixture::new();
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let notes = fixture.notes.clone();
    let kind = ActorKind::new(
        move |persistence_id| {
            let counted = counted.clone();
            let outbox = Outbox::new(persistence_id.clone(), DeliverySettings::default(), move |_| {
                counted.fetch_add(1, Ordering::Relaxed);
            });
            Sender { outbox, notes: notes.clone(), omits_deliveries: false, stops_when_warned: false }
        },
        cairn_actor::adapter::Format::new(Cbor),
    );
    let entities = system(fixture.cluster.client(), 1).entities(kind.passivate_after(Duration::from_secs(3)));
    let actor = entities.get("sender").unwrap();
    send(&actor, "a").await;
    seconds(60.0).await;
    assert!(sent.load(Ordering::Relaxed) > 8);
    actor.tell(Command::Rest).await.unwrap_or_else(|_| panic!("the actor has stopped"));
}

#[tokio::test(start_paused = true)]
async fn events_not_covered_by_a_snapshot_are_not_deleted_so_ids_are_not_reused() {
    let (fixture, _, actor) = with_unconfirmed_message(DeliverySettings::default()).await;
    let delete_all = || Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent);
    for command in [Command::Confirm(1), Command::Do(delete_all), Command::Crash] {
        actor.tell(command).await.unwrap_or_else(|_| panic!("the actor has stopped"));
        seconds(1.0).await;
    }
    send(&actor, "b").await;
    let notes = fixture.notes.all();
    assert!(notes[1] == "not deleted" && notes[2].starts_with("b 2"), "{notes:?}");
}

#[tokio::test(start_paused = true)]
async fn incarnation_that_only_redelivers_detects_that_it_is_superseded() {
    let fixture = Fixture::new();
    fixture.drops_messages.store(true, Ordering::Relaxed);
    let old = fixture.spawn(1, DeliverySettings::default());
    send(&old, "a").await;
    let new = fixture.spawn(2, DeliverySettings::default());
    assert_eq!(unconfirmed(&new).await, 1);
    seconds(12.0).await;
    fixture.drops_messages.store(false, Ordering::Relaxed);
    seconds(60.0).await;
    // Both incarnations resent at 15 s, and the newer one got both confirmations. The older one resends once more and then
    // detects that it is superseded.
    let late: Vec<_> = fixture.notes.all().into_iter().filter(|note| !note.ends_with(" 0 s")).collect();
    assert_eq!(late[2 * 3..], ["a 1 after 20 s", "superseded"], "{late:?}");
    assert_eq!(fixture.stored().await, 2, "a duplicate confirmation is not persisted");
}

#[tokio::test(start_paused = true)]
async fn failing_ownership_check_does_not_delay_redelivery() {
    let (fixture, store, _actor) = with_unconfirmed_message(NO_WARNINGS).await;
    start_outage(&store, Fault::None);
    seconds(22.0).await;
    store.inject(|_, _| Fault::Silence);
    seconds(30.0).await;
    let times: Vec<_> = (0..=10).map(|number| format!("a 1 after {} s", 5 * number)).collect();
    assert_eq!(fixture.notes.all(), times);
    assert_eq!(store.calls(Call::Highest), 2, "ownership is checked periodically, not for every message");
}

#[tokio::test(start_paused = true)]
async fn own_event_is_not_mistaken_for_another_incarnations() {
    let (fixture, store, actor) = with_unconfirmed_message(NO_WARNINGS).await;
    // The ownership check starts at 20 s, and its delayed result includes the next event.
    store.next(Call::Highest, Fault::Delay(Duration::from_secs(2)));
    seconds(20.5).await;
    send(&actor, "b").await;
    seconds(18.0).await;
    assert_eq!(store.calls(Call::Highest), 1);
    assert_eq!(unconfirmed(&actor).await, 2);
    assert_eq!(fixture.notes.all().len(), 8 + 4, "each is sent every 5 s: {:?}", fixture.notes.all());
}

#[tokio::test(start_paused = true)]
async fn counting_pending_events_keeps_async_deliveries_within_the_limit() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, NO_WARNINGS);
    fixture.drops_messages.store(true, Ordering::Relaxed);
    for waiting in [7, NO_WARNINGS.unconfirmed_max] {
        assert!((0..7).all(|_| actor.try_tell(Command::SendAsync).is_ok()));
        seconds(1.0).await;
        assert_eq!((unconfirmed(&actor).await, fixture.stored().await), (waiting, waiting as u64));
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_without_deliveries_is_not_saved_so_ids_are_not_reused() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(1, NO_WARNINGS);
    send(&actor, "a").await;
    actor.tell(Command::Forget).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    send(&fixture.spawn(2, NO_WARNINGS), "b").await;
    assert_eq!(fixture.notes.all(), ["a 1 after 0 s", "not saved", "b 2 after 1 s"]);
}
