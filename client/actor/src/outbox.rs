//! At-least-once delivery as a part of an actor: it sends, and sends again until the receiver has confirmed.
//!
//! An actor keeps an [`Outbox`] as a field, gives it to its cell by [`Behavior::outbox`](crate::behavior::Behavior::outbox), and
//! calls [`deliver`](Outbox::deliver) and [`confirm`](Outbox::confirm) in
//! [`Behavior::applied`](crate::behavior::Behavior::applied): so each message belongs to an event, and a replay leads to the same
//! deliveries. What was not confirmed before a crash goes out when recovery is over.
//!
//! Invariants
//! - Nothing is sent before the event that it belongs to is stored, nor during recovery.
//! - A message that cannot be sent now, as the receiver has no room, say, is one that was lost: it is sent again.

use std::cell::Cell;

use cairn_client::PersistenceId;
use tokio::time::Instant;

use crate::delivery::{Delivery, DeliveryId, DeliverySettings, DeliverySnapshot, Tick, TooManyUnconfirmed, UnconfirmedDelivery};

/// Messages in one command at most: an event for each of them is well within what an atomic write may hold.
const TOLD_AT_ONCE_MAX: usize = 1000;

type Sender<D, M> = Box<dyn FnMut(UnconfirmedDelivery<D, M>) + Send>;
type Tell<C, D, M> = Box<dyn FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send>;

/// What the cell needs of an actor's deliveries, whatever they deliver.
pub trait Redelivery<C> {
    /// Recovery begins: somebody will say when it has ended, and when it is time to send again.
    fn recovering(&mut self);

    /// Recovery has ended: sends what is not confirmed. Gives the commands that the actor shall handle.
    fn recovered(&mut self, now: Instant) -> Vec<C>;

    /// When it is time to [send again](Self::send_again); none while nothing waits for confirmation.
    fn next_tick(&self) -> Option<Instant>;

    /// Sends again what is overdue. Gives the commands that the actor shall handle.
    fn send_again(&mut self, now: Instant) -> Vec<C>;

    /// Whether a message has had its last attempt, and the interval after it. It can be confirmed until it is [given up](Self::give_up).
    fn has_exhausted(&self, now: Instant) -> bool;

    /// Gives up what was exhausted at a moment, and is not confirmed by now. Gives the commands that the actor shall handle.
    fn give_up(&mut self, moment: Instant) -> Vec<C>;

    /// Whether the next incarnation would have to send anything: also what was given up, until an event says so.
    fn owes(&self) -> bool;

    /// Whether any message was ever given an id: from then on a snapshot of the actor must hold the deliveries.
    fn has_delivered(&self) -> bool;

    /// Whether the deliveries were put into a snapshot, or taken from one, since this was asked last.
    fn take_met_snapshot(&mut self) -> bool;
}

/// The deliveries of an actor with commands `C`, to destinations `D`, of messages `M`.
///
/// Akka: `AtLeastOnceDelivery`, `AtLeastOnceDeliveryActor`, `AtLeastOnceDeliveryReceiveActor`, `GuaranteedDeliveryActor`
#[derive(derive_more::Debug)]
#[debug("Outbox {{ persistence_id: {persistence_id:?}, .. }}")]
pub struct Outbox<C, D, M> {
    persistence_id: PersistenceId,
    delivery: Delivery<D, M>,
    send: Sender<D, M>,
    on_warning: Option<Tell<C, D, M>>,
    on_given_up: Option<Tell<C, D, M>>,
    /// In a cell: the hook that takes snapshots changes nothing else of its actor.
    has_met_snapshot: Cell<bool>,
    /// Whether anybody has it as a [`Redelivery`].
    is_attended: bool,
}

impl<C, D: Clone, M: Clone> Outbox<C, D, M> {
    /// An outbox of an actor, which sends with `send`: it must not wait.
    ///
    /// # Panics
    /// As [`Delivery::new`].
    pub fn new(
        persistence_id: PersistenceId,
        settings: DeliverySettings,
        send: impl FnMut(UnconfirmedDelivery<D, M>) + Send + 'static,
    ) -> Self {
        Self {
            persistence_id,
            delivery: Delivery::new(settings),
            send: Box::new(send),
            on_warning: None,
            on_given_up: None,
            has_met_snapshot: Cell::new(false),
            is_attended: false,
        }
    }

    /// Makes a command of messages that were sent too often in vain, a thousand at most; else there is a line in the log.
    ///
    /// Akka: `UnconfirmedWarning`
    #[must_use]
    pub fn on_warning(mut self, tell: impl FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send + 'static) -> Self {
        self.on_warning = Some(Box::new(tell));
        self
    }

    /// Makes a command of messages that are given up, a thousand at most; else there is a line in the log. The actor persists that it gave them up,
    /// and confirms them in [`applied`](crate::behavior::Behavior::applied): until then snapshots hold them, and a restart sends them again.
    /// It holds none whose confirmation was in the mailbox in time, however long that waits there or for the store, unless the actor puts it
    /// aside, or persists it only behind many handlers that persist. For that, commands wait until the events before it are stored, also behind
    /// `persist_async`.
    #[must_use]
    pub fn on_given_up(mut self, tell: impl FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send + 'static) -> Self {
        self.on_given_up = Some(Box::new(tell));
        self
    }

    /// Delivers a message, now and again until it is confirmed; during recovery when that is over.
    ///
    /// Akka: `deliver`, `Deliver`
    ///
    /// # Errors
    /// [`TooManyUnconfirmed`]; see [`has_room`](Self::has_room), to be asked before the event is persisted. With a limit of redeliveries
    /// a replay takes the message all the same: an actor that goes on behind this error has other ids than its next incarnation.
    ///
    /// # Panics
    /// If [`Behavior::outbox`](crate::Behavior::outbox) has not given this outbox when the recovery began: no message would ever be sent.
    pub fn deliver(&mut self, destination: D, message: impl FnOnce(DeliveryId) -> M) -> Result<(), TooManyUnconfirmed> {
        assert!(self.is_attended, "this outbox would never send: `Behavior::outbox` must give it, from the start of its actor");
        if let Some(delivery) = self.delivery.deliver(destination, message, Instant::now())? {
            (self.send)(delivery);
        }
        Ok(())
    }

    /// The receiver has confirmed a message: whether it was waiting. One that was given up is not, but in a replay it is: let nothing that
    /// is delivered depend on that.
    ///
    /// Akka: `confirmDelivery`, `ConfirmDelivery`
    pub fn confirm(&mut self, id: DeliveryId) -> bool {
        self.delivery.confirm(id)
    }

    /// Whether a message waits for confirmation. To be asked before a confirmation is persisted: one that comes again is no news, and
    /// would be an event each time.
    #[must_use]
    pub fn is_waiting(&self, id: DeliveryId) -> bool {
        self.delivery.is_waiting(id)
    }

    /// How many messages wait for confirmation.
    ///
    /// Akka: `numberOfUnconfirmed`, `UnconfirmedCount`
    #[must_use]
    pub fn unconfirmed_count(&self) -> usize {
        self.delivery.unconfirmed_count()
    }

    /// Whether so many more messages could be delivered. It knows nothing of events that are not applied yet: who persists asynchronously
    /// asks for room for the messages of the [pending events](crate::Context::pending_events) too.
    #[must_use]
    pub fn has_room(&self, messages: usize) -> bool {
        self.delivery.has_room(messages)
    }

    /// All that is to be known of the deliveries, for a snapshot of the actor: [none is saved](crate::signal::SnapshotError::LacksDeliveries) unless
    /// [`before_snapshot`](crate::Behavior::before_snapshot) asks for this, be it only to say that the state holds the deliveries anyway.
    ///
    /// Akka: `getDeliverySnapshot`, `GetDeliverySnapshot`
    #[must_use]
    pub fn snapshot(&self) -> DeliverySnapshot<D, M> {
        self.has_met_snapshot.set(true);
        self.delivery.snapshot()
    }

    /// Replaces all deliveries by those of a snapshot.
    ///
    /// Akka: `setDeliverySnapshot`, `SetDeliverySnapshot`
    pub fn restore(&mut self, snapshot: DeliverySnapshot<D, M>) {
        self.has_met_snapshot.set(true);
        self.delivery.restore(snapshot, Instant::now());
    }

    fn carry_out(&mut self, tick: Tick<D, M>) -> Vec<C> {
        tick.sends.into_iter().for_each(&mut self.send);
        if self.on_given_up.is_none() {
            // The actor does not hear of them, so that it would never confirm them.
            for given_up in &tick.given_up {
                self.delivery.confirm(given_up.id);
            }
        }
        let warned = tell(&mut self.on_warning, &tick.warnings, &self.persistence_id, "messages are not confirmed");
        let given_up = tell(&mut self.on_given_up, &tick.given_up, &self.persistence_id, "messages are given up");
        warned.into_iter().chain(given_up).collect()
    }
}

fn tell<C, D: Clone, M: Clone>(
    command: &mut Option<Tell<C, D, M>>,
    deliveries: &[UnconfirmedDelivery<D, M>],
    persistence_id: &PersistenceId,
    what: &str,
) -> Vec<C> {
    let Some(first) = deliveries.first() else { return Vec::new() };
    let Some(command) = command else {
        tracing::warn!(?persistence_id, first = %first.id, count = deliveries.len(), "{what}");
        return Vec::new();
    };
    deliveries.chunks(TOLD_AT_ONCE_MAX).map(|some| command(some.to_vec())).collect()
}

impl<C, D: Clone, M: Clone> Redelivery<C> for Outbox<C, D, M> {
    fn recovering(&mut self) {
        self.is_attended = true;
    }

    fn recovered(&mut self, now: Instant) -> Vec<C> {
        self.is_attended = true;
        let tick = self.delivery.recovered(now);
        self.carry_out(tick)
    }

    fn next_tick(&self) -> Option<Instant> {
        self.delivery.next_tick()
    }

    fn send_again(&mut self, now: Instant) -> Vec<C> {
        let tick = self.delivery.send_again(now);
        self.carry_out(tick)
    }

    fn has_exhausted(&self, now: Instant) -> bool {
        self.delivery.has_exhausted(now)
    }

    fn give_up(&mut self, moment: Instant) -> Vec<C> {
        let given_up = self.delivery.give_up(moment);
        self.carry_out(Tick { given_up, ..Tick::default() })
    }

    fn owes(&self) -> bool {
        self.delivery.owes()
    }

    fn has_delivered(&self) -> bool {
        self.delivery.has_delivered()
    }

    fn take_met_snapshot(&mut self) -> bool {
        self.has_met_snapshot.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "`Behavior::outbox` must give it")]
    fn an_outbox_that_nobody_attends_takes_no_message() {
        let mut outbox = Outbox::<(), _, _>::new(PersistenceId::new("payer").unwrap(), DeliverySettings::default(), drop);
        let _ = outbox.deliver("payee", |id| id);
    }

    #[test]
    fn what_is_given_up_is_kept_only_for_an_actor_that_hears_of_it() {
        let settings = DeliverySettings { redeliveries_max: Some(0), ..DeliverySettings::default() };
        let new = || Outbox::new(PersistenceId::new("payer").unwrap(), settings, drop);
        for (mut outbox, kept) in [(new(), 0), (new().on_given_up(drop), 1)] {
            outbox.recovered(Instant::now());
            outbox.deliver("payee", |id| id).unwrap();
            let commands = outbox.give_up(Instant::now() + settings.redeliver_interval);
            assert_eq!((commands.len(), outbox.snapshot().unconfirmed.len()), (kept, kept));
        }
    }

    #[test]
    fn many_messages_that_are_given_up_at_once_come_in_commands_that_can_be_persisted() {
        let settings = DeliverySettings { redeliveries_max: Some(0), ..DeliverySettings::default() };
        let mut outbox = Outbox::new(PersistenceId::new("payer").unwrap(), settings, drop).on_given_up(|all| all.len());
        outbox.recovered(Instant::now());
        (0..2_500).for_each(|_| outbox.deliver("payee", |id| id).unwrap());
        assert_eq!(outbox.give_up(Instant::now() + settings.redeliver_interval), [1_000, 1_000, 500]);
    }
}
