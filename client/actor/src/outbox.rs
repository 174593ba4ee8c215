//! At-least-once delivery for actors: messages are resent until the receiver confirms them.
//!
//! Keep an [`Outbox`] as a field of the behavior, and return it from [`Behavior::outbox`](crate::behavior::Behavior::outbox).
//! Call [`deliver`](Outbox::deliver) and [`confirm`](Outbox::confirm) from
//! [`Behavior::applied`](crate::behavior::Behavior::applied). Each message is then tied to an event, so a replay rebuilds the
//! same deliveries. Messages that were unconfirmed before a crash are sent when recovery completes.
//!
//! # Guarantees
//!
//! - A message is never sent before its event is stored, or during recovery.
//! - A message that cannot be sent, for example because the receiver's mailbox is full, is treated as lost and resent.

use std::cell::Cell;

use cairn_client::PersistenceId;
use tokio::time::Instant;

use crate::delivery::{Delivery, DeliveryId, DeliverySettings, DeliverySnapshot, Tick, TooManyUnconfirmed, UnconfirmedDelivery};

/// The maximum number of messages per notification command. One event for each still fits easily in an atomic write.
const MESSAGES_PER_COMMAND_MAX: usize = 1000;

type Sender<D, M> = Box<dyn FnMut(UnconfirmedDelivery<D, M>) + Send>;
type MakeCommand<C, D, M> = Box<dyn FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send>;

/// The interface through which the actor runtime drives an outbox, independent of its destination and message types.
pub trait Redelivery<C> {
    /// Called when recovery starts. Marks the outbox as driven by a runtime, which will report the end of recovery and trigger
    /// redelivery.
    fn recovering(&mut self);

    /// Called when recovery has completed. Sends the unconfirmed messages, and returns commands for the actor to handle.
    fn recovered(&mut self, now: Instant) -> Vec<C>;

    /// Returns when to call [`resend`](Self::resend), or `None` if no message is unconfirmed.
    fn next_tick(&self) -> Option<Instant>;

    /// Resends overdue messages, and returns commands for the actor to handle.
    fn resend(&mut self, now: Instant) -> Vec<C>;

    /// Returns `true` if a message has had its last attempt and the interval after it has elapsed. It can still be confirmed
    /// until it is [abandoned](Self::abandon_exhausted).
    fn has_exhausted(&self, now: Instant) -> bool;

    /// Abandons the messages that were exhausted at `moment` and are still unconfirmed. Returns commands for the actor to handle.
    fn abandon_exhausted(&mut self, moment: Instant) -> Vec<C>;

    /// Returns `true` if the next incarnation would have messages to send, including abandoned ones that no event has confirmed.
    fn has_outstanding(&self) -> bool;

    /// Returns `true` if a delivery id was ever assigned. From then on, the actor's snapshots must include the delivery state.
    fn has_delivered(&self) -> bool;

    /// Returns `true` if the delivery state was snapshotted or restored since the last call, and clears that flag.
    fn take_snapshot_flag(&mut self) -> bool;
}

/// At-least-once delivery of messages `M` to destinations `D`, for an actor with commands `C`.
///
/// Akka: `AtLeastOnceDelivery`, `AtLeastOnceDeliveryActor`, `AtLeastOnceDeliveryReceiveActor`, `GuaranteedDeliveryActor`
#[derive(derive_more::Debug)]
#[debug("Outbox {{ persistence_id: {persistence_id:?}, .. }}")]
pub struct Outbox<C, D, M> {
    persistence_id: PersistenceId,
    delivery: Delivery<D, M>,
    send: Sender<D, M>,
    on_warning: Option<MakeCommand<C, D, M>>,
    on_given_up: Option<MakeCommand<C, D, M>>,
    /// Set by `snapshot` and `restore`. A `Cell`, because `before_snapshot` takes `&self`.
    snapshot_flag: Cell<bool>,
    /// Whether a runtime drives this outbox through [`Redelivery`].
    is_registered: bool,
}

impl<C, D: Clone, M: Clone> Outbox<C, D, M> {
    /// Creates an outbox that sends messages by calling `send`, which must not block.
    ///
    /// # Panics
    /// If the settings are invalid. See [`Delivery::new`].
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
            snapshot_flag: Cell::new(false),
            is_registered: false,
        }
    }

    /// Sets a function that turns messages that have reached the warning threshold into a command for the actor, up to 1000
    /// messages per command. Without it, a warning is logged.
    ///
    /// Akka: `UnconfirmedWarning`
    #[must_use]
    pub fn on_warning(mut self, notify: impl FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send + 'static) -> Self {
        self.on_warning = Some(Box::new(notify));
        self
    }

    /// Sets a function that turns messages abandoned at the redelivery limit into a command for the actor, up to 1000 messages
    /// per command. Without it, a warning is logged.
    ///
    /// The actor should persist an event for these messages and confirm them in [`applied`](crate::behavior::Behavior::applied).
    /// Until then they stay in snapshots, and a restart resends them.
    ///
    /// A message is not abandoned if its confirmation reached the mailbox in time, however long the confirmation then waits there
    /// or for the store. To ensure this, commands are blocked until the preceding events are stored, even with `persist_async`.
    /// The exceptions are a confirmation that the actor stashes, and one that it persists only after a long chain of handlers
    /// that persist.
    #[must_use]
    pub fn on_given_up(mut self, notify: impl FnMut(Vec<UnconfirmedDelivery<D, M>>) -> C + Send + 'static) -> Self {
        self.on_given_up = Some(Box::new(notify));
        self
    }

    /// Sends a message now, and resends it until it is confirmed. During recovery, sending is deferred until recovery completes.
    ///
    /// Akka: `deliver`, `Deliver`
    ///
    /// # Errors
    /// [`TooManyUnconfirmed`] if the limit is reached. Check [`has_room`](Self::has_room) before persisting the event. If a
    /// redelivery limit is set, a replay accepts the message anyway, so an actor that ignores this error assigns different ids
    /// than its next incarnation.
    ///
    /// # Panics
    /// If [`Behavior::outbox`](crate::Behavior::outbox) did not return this outbox when recovery started, because no message
    /// would ever be sent.
    pub fn deliver(&mut self, destination: D, message: impl FnOnce(DeliveryId) -> M) -> Result<(), TooManyUnconfirmed> {
        assert!(self.is_registered, "this outbox would never send: `Behavior::outbox` must return it from the start of recovery");
        if let Some(delivery) = self.delivery.deliver(destination, message, Instant::now())? {
            (self.send)(delivery);
        }
        Ok(())
    }

    /// Confirms a message, and returns `true` if it was awaiting confirmation.
    ///
    /// For an abandoned message this returns `false`, but `true` during a replay. Deliveries must therefore not depend on the
    /// result.
    ///
    /// Akka: `confirmDelivery`, `ConfirmDelivery`
    pub fn confirm(&mut self, id: DeliveryId) -> bool {
        self.delivery.confirm(id)
    }

    /// Returns `true` if the message is awaiting confirmation. Check this before persisting a confirmation, so that duplicates do
    /// not each store an event.
    #[must_use]
    pub fn is_waiting(&self, id: DeliveryId) -> bool {
        self.delivery.is_waiting(id)
    }

    /// Returns the number of unconfirmed messages.
    ///
    /// Akka: `numberOfUnconfirmed`, `UnconfirmedCount`
    #[must_use]
    pub fn unconfirmed_count(&self) -> usize {
        self.delivery.unconfirmed_count()
    }

    /// Returns `true` if this many more messages fit within the limit on unconfirmed messages.
    ///
    /// Events that are not applied yet are not counted. An actor that persists asynchronously must include the messages of its
    /// [pending events](crate::Context::pending_events).
    #[must_use]
    pub fn has_room(&self, messages: usize) -> bool {
        self.delivery.has_room(messages)
    }

    /// Returns the delivery state, for inclusion in the actor's snapshot.
    ///
    /// Once the actor has delivered a message, [saving a snapshot fails](crate::signal::SnapshotError::LacksDeliveries) unless
    /// [`before_snapshot`](crate::Behavior::before_snapshot) calls this. Call it even if the state already records the deliveries
    /// in another form.
    ///
    /// Akka: `getDeliverySnapshot`, `GetDeliverySnapshot`
    #[must_use]
    pub fn snapshot(&self) -> DeliverySnapshot<D, M> {
        self.snapshot_flag.set(true);
        self.delivery.snapshot()
    }

    /// Replaces the delivery state with a snapshot.
    ///
    /// Akka: `setDeliverySnapshot`, `SetDeliverySnapshot`
    pub fn restore(&mut self, snapshot: DeliverySnapshot<D, M>) {
        self.snapshot_flag.set(true);
        self.delivery.restore(snapshot, Instant::now());
    }

    fn execute(&mut self, tick: Tick<D, M>) -> Vec<C> {
        tick.sends.into_iter().for_each(&mut self.send);
        if self.on_given_up.is_none() {
            // The actor is not notified, so it would never confirm them.
            for given_up in &tick.given_up {
                self.delivery.confirm(given_up.id);
            }
        }
        let warned = notify(
            &mut self.on_warning,
            &tick.warnings,
            &self.persistence_id,
            "messages are still unconfirmed after repeated attempts",
        );
        let given_up =
            notify(&mut self.on_given_up, &tick.given_up, &self.persistence_id, "messages abandoned at the redelivery limit");
        warned.into_iter().chain(given_up).collect()
    }
}

fn notify<C, D: Clone, M: Clone>(
    command: &mut Option<MakeCommand<C, D, M>>,
    deliveries: &[UnconfirmedDelivery<D, M>],
    persistence_id: &PersistenceId,
    what: &str,
) -> Vec<C> {
    let Some(first) = deliveries.first() else { return Vec::new() };
    let Some(command) = command else {
        tracing::warn!(?persistence_id, first = %first.id, count = deliveries.len(), "{what}");
        return Vec::new();
    };
    deliveries.chunks(MESSAGES_PER_COMMAND_MAX).map(|some| command(some.to_vec())).collect()
}

impl<C, D: Clone, M: Clone> Redelivery<C> for Outbox<C, D, M> {
    fn recovering(&mut self) {
        self.is_registered = true;
    }

    fn recovered(&mut self, now: Instant) -> Vec<C> {
        self.is_registered = true;
        let tick = self.delivery.recovered(now);
        self.execute(tick)
    }

    fn next_tick(&self) -> Option<Instant> {
        self.delivery.next_tick()
    }

    fn resend(&mut self, now: Instant) -> Vec<C> {
        let tick = self.delivery.resend(now);
        self.execute(tick)
    }

    fn has_exhausted(&self, now: Instant) -> bool {
        self.delivery.has_exhausted(now)
    }

    fn abandon_exhausted(&mut self, moment: Instant) -> Vec<C> {
        let given_up = self.delivery.abandon_exhausted(moment);
        self.execute(Tick { given_up, ..Tick::default() })
    }

    fn has_outstanding(&self) -> bool {
        self.delivery.has_outstanding()
    }

    fn has_delivered(&self) -> bool {
        self.delivery.has_delivered()
    }

    fn take_snapshot_flag(&mut self) -> bool {
        self.snapshot_flag.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "`Behavior::outbox` must return it")]
    fn deliver_panics_on_unregistered_outbox() {
        let mut outbox = Outbox::<(), _, _>::new(PersistenceId::new("payer").unwrap(), DeliverySettings::default(), drop);
        let _ = outbox.deliver("payee", |id| id);
    }

    #[test]
    fn abandoned_messages_are_kept_only_if_actor_is_notified() {
        let settings = DeliverySettings { redeliveries_max: Some(0), ..DeliverySettings::default() };
        let new = || Outbox::new(PersistenceId::new("payer").unwrap(), settings, drop);
        for (mut outbox, kept) in [(new(), 0), (new().on_given_up(drop), 1)] {
            outbox.recovered(Instant::now());
            outbox.deliver("payee", |id| id).unwrap();
            let commands = outbox.abandon_exhausted(Instant::now() + settings.redeliver_interval);
            assert_eq!((commands.len(), outbox.snapshot().unconfirmed.len()), (kept, kept));
        }
    }

    #[test]
    fn abandoned_messages_are_split_into_commands_of_1000() {
        let settings = DeliverySettings { redeliveries_max: Some(0), ..DeliverySettings::default() };
        let mut outbox = Outbox::new(PersistenceId::new("payer").unwrap(), settings, drop).on_given_up(|all| all.len());
        outbox.recovered(Instant::now());
        (0..2_500).for_each(|_| outbox.deliver("payee", |id| id).unwrap());
        assert_eq!(outbox.abandon_exhausted(Instant::now() + settings.redeliver_interval), [1_000, 1_000, 500]);
    }
}
