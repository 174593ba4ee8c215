//! At-least-once delivery: a message is resent until its receiver confirms it.
//!
//! [`Delivery`] is a pure state machine. The caller supplies the time, sends the messages that it returns, and calls it again at
//! the next tick. Actors normally use it through an [`Outbox`](crate::outbox::Outbox).
//!
//! It stores nothing itself. The actor persists one event for each message and one for each confirmation, and calls
//! [`deliver`](Delivery::deliver) and [`confirm`](Delivery::confirm) when it *applies* those events, so that a replay rebuilds
//! the same state. It can also include a delivery [snapshot](Delivery::snapshot) in its own snapshots.
//!
//! A receiver may get a message more than once, and out of order after a loss.
//!
//! # Guarantees
//!
//! - Delivery ids start at 1 and form one sequence across all destinations. A replay assigns the same ids.
//! - An unconfirmed message is resent after 1 to 1.5 redelivery intervals, unless the burst limit delays it.
//! - A confirmed message is not resent.
//! - A snapshot equals the result of a replay: it includes abandoned messages until they are confirmed.
//! - Within one redelivery pass, messages are sent in id order.
//! - If more messages are overdue than one pass may send, [`BurstOrder`] selects them. The default is lowest id first.
//!
//! ```
//! use std::time::Duration;
//! use cairn_actor::delivery::{Delivery, DeliverySettings};
//! use tokio::time::Instant;
//!
//! let start = Instant::now();
//! let mut delivery = Delivery::new(DeliverySettings::default());
//! delivery.recovered(start);
//!
//! let sent = delivery.deliver("account-2", |id| format!("take 5 EUR, and confirm {id}"), start)?;
//! assert_eq!(sent.unwrap().message, "take 5 EUR, and confirm 1");
//!
//! // No confirmation arrives, so the message is resent.
//! let tick = delivery.tick(start + Duration::from_secs(5));
//! assert_eq!(tick.sends[0].message, "take 5 EUR, and confirm 1");
//! assert!(delivery.confirm(tick.sends[0].id));
//! assert_eq!(delivery.next_tick(), None);
//! # Ok::<(), cairn_actor::delivery::TooManyUnconfirmed>(())
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// With a zero interval, a tick would always be due and a paused clock would never advance.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Keeps the next tick from overflowing `Instant`.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Identifies a message among an actor's deliveries. Include it in the message, and return it in the confirmation.
///
/// Akka: the `deliveryId` of `AtLeastOnceDelivery`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeliveryId(pub u64);

impl fmt::Display for DeliveryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Selects the messages to resend when more are overdue than the [burst limit](DeliverySettings::redelivery_burst_max) allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BurstOrder {
    /// Lowest ids first, as in Akka. Once messages to dead receivers fill two passes, later messages are never resent.
    #[default]
    LeastId,
    /// Messages that were never sent first, then those sent longest ago. No message is starved.
    LongestWait,
}

/// Redelivery settings.
///
/// Akka: `PersistenceSettings`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliverySettings {
    /// How long to wait for a confirmation before resending. Defaults to 5 s.
    ///
    /// Akka: `at-least-once-delivery.redeliver-interval`, `redeliverInterval`.
    pub redeliver_interval: Duration,
    /// The maximum number of messages resent in one pass. The rest stay overdue. Defaults to 10,000.
    ///
    /// Akka: `at-least-once-delivery.redelivery-burst-limit`, `redeliveryBurstLimit`, `RedeliveryBurstLimit`.
    pub redelivery_burst_max: usize,
    /// Which messages a pass resends when the burst limit applies. Defaults to lowest id first.
    pub burst_order: BurstOrder,
    /// The number of unconfirmed attempts after which a warning is raised. Defaults to 5. The count resets on restart.
    ///
    /// The warning is raised with the next attempt, so there is none if this exceeds
    /// [`redeliveries_max`](Self::redeliveries_max). With 0, as in Akka, only messages that are first sent after a recovery raise
    /// a warning.
    ///
    /// Akka: `at-least-once-delivery.warn-after-number-of-unconfirmed-attempts`, `warnAfterNumberOfUnconfirmedAttempts`,
    /// `UnconfirmedDeliveryAttemptsToWarn`.
    pub warn_after_attempts: u32,
    /// The maximum number of unconfirmed messages. Defaults to 100,000.
    ///
    /// Akka: `at-least-once-delivery.max-unconfirmed-messages`, `maxUnconfirmedMessages`, `MaxUnconfirmedMessages`.
    pub unconfirmed_max: usize,
    /// The number of redeliveries after which a message is abandoned. The default, `None`, redelivers indefinitely. The count
    /// resets on restart.
    ///
    /// Akka: the redelivery limit of `GuaranteedDeliveryActor`.
    pub redeliveries_max: Option<u32>,
}

impl Default for DeliverySettings {
    fn default() -> Self {
        Self {
            redeliver_interval: Duration::from_secs(5),
            redelivery_burst_max: 10_000,
            burst_order: BurstOrder::default(),
            warn_after_attempts: 5,
            unconfirmed_max: 100_000,
            redeliveries_max: None,
        }
    }
}

/// Error returned when the limit on unconfirmed messages is reached. The message was not accepted, and no delivery id was used.
///
/// Akka: `MaxUnconfirmedMessagesExceededException`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{unconfirmed} messages are unconfirmed and at most {unconfirmed_max} are allowed; wait for confirmations")]
pub struct TooManyUnconfirmed {
    /// The number of unconfirmed messages.
    pub unconfirmed: usize,
    /// The configured limit.
    pub unconfirmed_max: usize,
}

/// A message that has not been confirmed.
///
/// Akka: `AtLeastOnceDelivery.UnconfirmedDelivery`, `UnconfirmedDelivery.destination`, `UnconfirmedDelivery.message`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedDelivery<D, M> {
    /// The delivery id.
    pub id: DeliveryId,
    /// The destination.
    pub destination: D,
    /// The message.
    pub message: M,
}

/// The delivery state, for inclusion in the actor's snapshot.
///
/// Akka: `AtLeastOnceDeliverySnapshot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliverySnapshot<D, M> {
    /// The last delivery id assigned, or 0 if there is none.
    ///
    /// Akka: `currentDeliveryId`.
    pub current_delivery_id: u64,
    /// The unconfirmed messages, in id order.
    ///
    /// Akka: `unconfirmedDeliveries`.
    pub unconfirmed: Vec<UnconfirmedDelivery<D, M>>,
}

/// The result of a redelivery pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tick<D, M> {
    /// Messages to send now, in this order.
    pub sends: Vec<UnconfirmedDelivery<D, M>>,
    /// Messages that have reached the [warning threshold](DeliverySettings::warn_after_attempts). Each is reported once.
    ///
    /// Akka: `AtLeastOnceDelivery.UnconfirmedWarning`, `unconfirmedDeliveries`, `UnconfirmedDeliveries`.
    pub warnings: Vec<UnconfirmedDelivery<D, M>>,
    /// Messages that were abandoned at the redelivery limit. They are no longer sent or counted as unconfirmed, but stay in
    /// snapshots until they are confirmed. To keep them abandoned after a restart, persist an event and confirm them when it is
    /// applied.
    pub given_up: Vec<UnconfirmedDelivery<D, M>>,
}

impl<D, M> Default for Tick<D, M> {
    fn default() -> Self {
        Self { sends: Vec::new(), warnings: Vec::new(), given_up: Vec::new() }
    }
}

#[derive(Clone, Debug)]
struct Waiting<D, M> {
    destination: D,
    message: M,
    /// `None` if this incarnation has not sent the message, which makes it overdue.
    sent_at: Option<Instant>,
    attempts: u32,
}

/// The at-least-once delivery state of one actor. Like the actor, it starts in recovery.
///
/// Akka: `AtLeastOnceDelivery`, `GuaranteedDeliveryActor`.
#[derive(Clone, Debug)]
pub struct Delivery<D, M> {
    settings: DeliverySettings,
    last_id: u64,
    waiting: BTreeMap<DeliveryId, Waiting<D, M>>,
    /// Abandoned messages that no event has confirmed yet. The next incarnation must see them.
    given_up: BTreeMap<DeliveryId, Waiting<D, M>>,
    is_recovering: bool,
    next_tick: Option<Instant>,
}

impl<D: Clone, M: Clone> Delivery<D, M> {
    /// Creates an empty state that is in recovery.
    ///
    /// # Panics
    /// If `redeliver_interval` or `redelivery_burst_max` is zero.
    #[must_use]
    pub fn new(settings: DeliverySettings) -> Self {
        assert!(!settings.redeliver_interval.is_zero(), "redeliver_interval must not be zero");
        assert!(settings.redelivery_burst_max > 0, "redelivery_burst_max must be at least 1");
        Self { settings, last_id: 0, waiting: BTreeMap::new(), given_up: BTreeMap::new(), is_recovering: true, next_tick: None }
    }

    /// Registers a message, and returns it if it should be sent now. Returns `None` during recovery, because a later event may
    /// confirm it.
    ///
    /// Akka: `AtLeastOnceDelivery.deliver`, `Deliver`. Destinations are values, so the restriction on wildcard paths does not
    /// apply.
    ///
    /// # Errors
    /// [`TooManyUnconfirmed`] if the limit is reached. During recovery the limit applies only if `redeliveries_max` is `None`. A
    /// replay can exceed it if it was lowered, or if an earlier run abandoned messages without persisting an event.
    pub fn deliver(
        &mut self,
        destination: D,
        message: impl FnOnce(DeliveryId) -> M,
        now: Instant,
    ) -> Result<Option<UnconfirmedDelivery<D, M>>, TooManyUnconfirmed> {
        let unconfirmed = self.waiting.len();
        // A replay cannot tell which messages had been abandoned when this one was accepted.
        let is_count_unknown = self.is_recovering && self.settings.redeliveries_max.is_some();
        if unconfirmed >= self.settings.unconfirmed_max && !is_count_unknown {
            return Err(TooManyUnconfirmed { unconfirmed, unconfirmed_max: self.settings.unconfirmed_max });
        }
        self.last_id += 1;
        let id = DeliveryId(self.last_id);
        let mut waiting = Waiting { destination, message: message(id), sent_at: None, attempts: 0 };
        let send = (!self.is_recovering).then(|| waiting.send(id, now));
        self.waiting.insert(id, waiting);
        self.schedule(now);
        Ok(send)
    }

    /// Confirms a message. Returns `true` if it was awaiting confirmation, and `false` if it was already confirmed, was abandoned
    /// or is unknown.
    ///
    /// Akka: `AtLeastOnceDelivery.confirmDelivery`, `ConfirmDelivery`.
    pub fn confirm(&mut self, id: DeliveryId) -> bool {
        self.given_up.remove(&id);
        let was_waiting = self.waiting.remove(&id).is_some();
        self.stop_ticking_if_idle();
        was_waiting
    }

    /// Whether a delivery id was ever assigned.
    pub(crate) fn has_delivered(&self) -> bool {
        self.last_id > 0
    }

    /// Whether the next incarnation would have messages to send, including abandoned ones that no event has confirmed.
    pub(crate) fn has_outstanding(&self) -> bool {
        !self.waiting.is_empty() || !self.given_up.is_empty()
    }

    /// Returns `true` if the message is awaiting confirmation.
    #[must_use]
    pub fn is_waiting(&self, id: DeliveryId) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Ends recovery, and returns the replayed messages that are still unconfirmed. Send them before any new message.
    pub fn recovered(&mut self, now: Instant) -> Tick<D, M> {
        self.is_recovering = false;
        let tick = self.redeliver_overdue(now);
        self.schedule(now);
        tick
    }

    /// Returns when to call [`tick`](Self::tick), or `None` if no message is unconfirmed. A tick does not count as activity of
    /// the actor.
    #[must_use]
    pub fn next_tick(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Runs a redelivery pass if one is due: resends overdue messages, and abandons those at the redelivery limit.
    ///
    /// An [outbox](crate::outbox) does this in two steps, because confirmations may be queued in its actor's mailbox.
    pub fn tick(&mut self, now: Instant) -> Tick<D, M> {
        let given_up = if self.is_due(now) { self.abandon_exhausted(now) } else { Vec::new() };
        Tick { given_up, ..self.resend(now) }
    }

    /// Whether any message has had its last attempt and the interval after it has elapsed.
    pub(crate) fn has_exhausted(&self, now: Instant) -> bool {
        self.exhausted(now).next().is_some()
    }

    /// Abandons the messages that were [exhausted](Self::has_exhausted) at `moment` and are still unconfirmed.
    pub(crate) fn abandon_exhausted(&mut self, moment: Instant) -> Vec<UnconfirmedDelivery<D, M>> {
        let given_up: Vec<_> = self.exhausted(moment).map(|(id, waiting)| waiting.delivery(*id)).collect();
        for delivery in &given_up {
            self.given_up.extend(self.waiting.remove_entry(&delivery.id));
        }
        self.stop_ticking_if_idle();
        given_up
    }

    /// A [tick](Self::tick) that abandons nothing. Exhausted messages are not sent, but can still be confirmed.
    pub(crate) fn resend(&mut self, now: Instant) -> Tick<D, M> {
        if !self.is_due(now) {
            return Tick::default();
        }
        let tick = self.redeliver_overdue(now);
        self.next_tick = None;
        self.schedule(now);
        tick
    }

    /// Returns the number of unconfirmed messages.
    ///
    /// Akka: `AtLeastOnceDelivery.numberOfUnconfirmed`, `UnconfirmedCount`.
    #[must_use]
    pub fn unconfirmed_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns `true` if this many more messages fit within the limit on unconfirmed messages.
    #[must_use]
    pub fn has_room(&self, messages: usize) -> bool {
        self.waiting.len().saturating_add(messages) <= self.settings.unconfirmed_max
    }

    /// Returns the delivery state, for inclusion in the actor's snapshot.
    ///
    /// Akka: `AtLeastOnceDelivery.getDeliverySnapshot`, `GetDeliverySnapshot`.
    #[must_use]
    pub fn snapshot(&self) -> DeliverySnapshot<D, M> {
        let mut unconfirmed: Vec<_> = self.given_up.iter().chain(&self.waiting).map(|(id, kept)| kept.delivery(*id)).collect();
        unconfirmed.sort_by_key(|delivery| delivery.id);
        DeliverySnapshot { current_delivery_id: self.last_id, unconfirmed }
    }

    /// Replaces the state with a snapshot, treating its messages as never sent. They are sent when recovery ends, or at the next
    /// tick if it already has.
    ///
    /// Akka: `AtLeastOnceDelivery.setDeliverySnapshot`, `SetDeliverySnapshot`.
    pub fn restore(&mut self, snapshot: DeliverySnapshot<D, M>, now: Instant) {
        let waiting = |delivery: UnconfirmedDelivery<D, M>| {
            let UnconfirmedDelivery { id, destination, message } = delivery;
            (id, Waiting { destination, message, sent_at: None, attempts: 0 })
        };
        self.given_up.clear();
        self.last_id = snapshot.current_delivery_id;
        self.waiting = snapshot.unconfirmed.into_iter().map(waiting).collect();
        self.stop_ticking_if_idle();
        self.schedule(now);
    }

    /// Returns `true` until [`recovered`](Self::recovered) is called.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    fn is_due(&self, now: Instant) -> bool {
        self.next_tick.is_some_and(|at| at <= now)
    }

    fn overdue(&self, now: Instant) -> impl Iterator<Item = (&DeliveryId, &Waiting<D, M>)> {
        let is_overdue = move |sent_at| now.saturating_duration_since(sent_at) >= self.settings.redeliver_interval;
        self.waiting.iter().filter(move |(_, waiting)| waiting.sent_at.is_none_or(is_overdue))
    }

    fn exhausted(&self, now: Instant) -> impl Iterator<Item = (&DeliveryId, &Waiting<D, M>)> {
        // Skip the scan if there is no limit.
        let overdue = self.settings.redeliveries_max.map(|_| self.overdue(now)).into_iter().flatten();
        overdue.filter(|(_, waiting)| !self.has_attempts_left(waiting))
    }

    fn has_attempts_left(&self, waiting: &Waiting<D, M>) -> bool {
        // The first attempt is not a redelivery.
        self.settings.redeliveries_max.is_none_or(|limit| waiting.attempts <= limit)
    }

    fn redeliver_overdue(&mut self, now: Instant) -> Tick<D, M> {
        let mut tick = Tick::default();
        let overdue = self.overdue(now).filter(|(_, waiting)| self.has_attempts_left(waiting));
        let overdue = overdue.map(|(id, waiting)| (waiting.sent_at, *id)).collect();
        for id in self.select_burst(overdue) {
            let Some(waiting) = self.waiting.get_mut(&id) else { continue };
            if waiting.attempts == self.settings.warn_after_attempts {
                tick.warnings.push(waiting.delivery(id));
            }
            tick.sends.push(waiting.send(id, now));
        }
        tick
    }

    /// Selects the messages of one pass. Input and output are in id order.
    fn select_burst(&self, mut overdue: Vec<(Option<Instant>, DeliveryId)>) -> Vec<DeliveryId> {
        let limit = self.settings.redelivery_burst_max;
        if self.settings.burst_order == BurstOrder::LongestWait && overdue.len() > limit {
            overdue.select_nth_unstable(limit);
            overdue[..limit].sort_unstable_by_key(|(_, id)| *id);
        }
        overdue.into_iter().take(limit).map(|(_, id)| id).collect()
    }

    /// Ticks are half an interval apart, so a message is resent after 1 to 1.5 intervals.
    fn schedule(&mut self, now: Instant) {
        if self.next_tick.is_none() && !self.is_recovering && !self.waiting.is_empty() {
            self.next_tick = Some(now + (self.settings.redeliver_interval / 2).clamp(TICK_INTERVAL_MIN, TICK_INTERVAL_MAX));
        }
    }

    fn stop_ticking_if_idle(&mut self) {
        if self.waiting.is_empty() {
            self.next_tick = None;
        }
    }
}

impl<D: Clone, M: Clone> Waiting<D, M> {
    fn send(&mut self, id: DeliveryId, now: Instant) -> UnconfirmedDelivery<D, M> {
        self.sent_at = Some(now);
        self.attempts = self.attempts.saturating_add(1);
        self.delivery(id)
    }

    fn delivery(&self, id: DeliveryId) -> UnconfirmedDelivery<D, M> {
        UnconfirmedDelivery { id, destination: self.destination.clone(), message: self.message.clone() }
    }
}

#[cfg(test)]
mod tests;
