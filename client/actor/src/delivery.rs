//! At-least-once delivery: a message is sent again until its receiver has confirmed it.
//!
//! A pure state machine, with time handed in: it says what to send and when to come back, and the actor does it. Nothing in it is
//! durable. The actor persists an event for each message that it has to deliver and one for each confirmation, and calls
//! [`deliver`](Delivery::deliver) and [`confirm`](Delivery::confirm) in its *event* handler, so that a replay leads to the same
//! state; or it keeps a [snapshot](Delivery::snapshot) within its own.
//!
//! A receiver can get a message several times, and out of order after one was lost.
//!
//! Invariants
//! - Ids are 1, 2, 3, ..: one sequence for all destinations, the same in every replay.
//! - A message that is not confirmed is sent again after 1 to 1.5 intervals, save where the burst limit makes it wait for its turn.
//! - What is confirmed is not sent again.
//! - A snapshot holds what a replay would lead to: also what was given up, until that is confirmed.
//! - In one pass messages go out in the order of their ids.
//! - Where not all that is overdue can be sent in one pass, [`BurstOrder`] says which are: by default those with the least ids.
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
//! // No confirmation comes.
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

/// Between ticks at least: a paused clock would never leave one that is due at once.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Between ticks at most: so short that a clock comes to the next one, whatever the interval.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Which message of an actor's deliveries; travels with it, and comes back in the confirmation.
///
/// Akka: the `deliveryId` of `AtLeastOnceDelivery`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeliveryId(pub u64);

impl fmt::Display for DeliveryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Which overdue messages a pass sends, where there are more than [it may](DeliverySettings::redelivery_burst_max).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BurstOrder {
    /// Those with the least ids, as Akka does. Messages to receivers that are gone, once there are as many as two passes send, keep all
    /// later ones from being sent again.
    #[default]
    LeastId,
    /// Those that were never sent, then those that were sent longest ago: each has its turn, whatever becomes of the others.
    LongestWait,
}

/// How messages are delivered again.
///
/// Akka: `PersistenceSettings`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliverySettings {
    /// How long a confirmation may take; 5 seconds by default.
    ///
    /// Akka: `at-least-once-delivery.redeliver-interval`, `redeliverInterval`.
    pub redeliver_interval: Duration,
    /// How many messages are sent again in one pass; 10,000 by default. The others stay overdue.
    ///
    /// Akka: `at-least-once-delivery.redelivery-burst-limit`, `redeliveryBurstLimit`, `RedeliveryBurstLimit`.
    pub redelivery_burst_max: usize,
    /// Which messages those are; the ones with the least ids by default.
    pub burst_order: BurstOrder,
    /// After how many attempts without confirmation there is a warning; 5 by default. Counted from 0 after a restart. It comes with the next
    /// attempt: none, if it is above [`redeliveries_max`](Self::redeliveries_max). With 0, as in Akka, only what is first sent after a
    /// recovery is warned of.
    ///
    /// Akka: `at-least-once-delivery.warn-after-number-of-unconfirmed-attempts`, `warnAfterNumberOfUnconfirmedAttempts`,
    /// `UnconfirmedDeliveryAttemptsToWarn`.
    pub warn_after_attempts: u32,
    /// How many messages may wait for confirmation; 100,000 by default.
    ///
    /// Akka: `at-least-once-delivery.max-unconfirmed-messages`, `maxUnconfirmedMessages`, `MaxUnconfirmedMessages`.
    pub unconfirmed_max: usize,
    /// After how many redeliveries a message is given up; none, the default, never gives one up. Counted from 0 after a restart.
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

/// So many messages wait for confirmation that no more are taken. Nothing changed, and no id was used.
///
/// Akka: `MaxUnconfirmedMessagesExceededException`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{unconfirmed} messages wait for confirmation; at most {unconfirmed_max} may: wait until some are confirmed")]
pub struct TooManyUnconfirmed {
    /// How many wait.
    pub unconfirmed: usize,
    /// How many may.
    pub unconfirmed_max: usize,
}

/// A message that waits for confirmation.
///
/// Akka: `AtLeastOnceDelivery.UnconfirmedDelivery`, `UnconfirmedDelivery.destination`, `UnconfirmedDelivery.message`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedDelivery<D, M> {
    /// Its id.
    pub id: DeliveryId,
    /// Where to.
    pub destination: D,
    /// The message.
    pub message: M,
}

/// All that is to be known of deliveries, to be kept within a snapshot of the actor.
///
/// Akka: `AtLeastOnceDeliverySnapshot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliverySnapshot<D, M> {
    /// The id that was given last; 0 if none was.
    ///
    /// Akka: `currentDeliveryId`.
    pub current_delivery_id: u64,
    /// In the order of their ids.
    ///
    /// Akka: `unconfirmedDeliveries`.
    pub unconfirmed: Vec<UnconfirmedDelivery<D, M>>,
}

/// What a pass brought about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tick<D, M> {
    /// To be sent now, in this order.
    pub sends: Vec<UnconfirmedDelivery<D, M>>,
    /// Messages that were sent [so many times](DeliverySettings::warn_after_attempts) in vain; each is told once.
    ///
    /// Akka: `AtLeastOnceDelivery.UnconfirmedWarning`, `unconfirmedDeliveries`, `UnconfirmedDeliveries`.
    pub warnings: Vec<UnconfirmedDelivery<D, M>>,
    /// Messages that will not be sent any more, and count as unconfirmed no more. They are kept until they are confirmed: an actor
    /// that shall remember this after a restart persists it, and confirms them in its event handler.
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
    /// None = overdue: not sent by this incarnation.
    sent_at: Option<Instant>,
    attempts: u32,
}

/// The deliveries of one actor. It begins in recovery, as its actor does.
///
/// Akka: `AtLeastOnceDelivery`, `GuaranteedDeliveryActor`.
#[derive(Clone, Debug)]
pub struct Delivery<D, M> {
    settings: DeliverySettings,
    last_id: u64,
    waiting: BTreeMap<DeliveryId, Waiting<D, M>>,
    /// No event says so yet: the next incarnation has to find them.
    given_up: BTreeMap<DeliveryId, Waiting<D, M>>,
    is_recovering: bool,
    next_tick: Option<Instant>,
}

impl<D: Clone, M: Clone> Delivery<D, M> {
    /// No messages yet; recovering.
    ///
    /// # Panics
    /// If there is no interval, or nothing may be sent in a pass.
    #[must_use]
    pub fn new(settings: DeliverySettings) -> Self {
        assert!(!settings.redeliver_interval.is_zero(), "there is time between redeliveries");
        assert!(settings.redelivery_burst_max > 0, "a pass sends something");
        Self { settings, last_id: 0, waiting: BTreeMap::new(), given_up: BTreeMap::new(), is_recovering: true, next_tick: None }
    }

    /// Takes a message to deliver; what is returned is to be sent now. During recovery it is nothing yet: the confirmation may be
    /// among the events that follow.
    ///
    /// Akka: `AtLeastOnceDelivery.deliver`, `Deliver`. Destinations are values: there is no path with a wildcard to refuse.
    ///
    /// # Errors
    /// [`TooManyUnconfirmed`]; also in recovery, if more are stored than the bound and nothing is ever given up: as it was lowered, or as
    /// an earlier run gave messages up without an event.
    pub fn deliver(
        &mut self,
        destination: D,
        message: impl FnOnce(DeliveryId) -> M,
        now: Instant,
    ) -> Result<Option<UnconfirmedDelivery<D, M>>, TooManyUnconfirmed> {
        let unconfirmed = self.waiting.len();
        // A replay does not tell which of them had been given up when there was room for this one.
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

    /// The receiver has confirmed a message: whether it was waiting. False says that it was confirmed or given up before, or is unknown.
    ///
    /// Akka: `AtLeastOnceDelivery.confirmDelivery`, `ConfirmDelivery`.
    pub fn confirm(&mut self, id: DeliveryId) -> bool {
        self.given_up.remove(&id);
        let was_waiting = self.waiting.remove(&id).is_some();
        self.rest_if_idle();
        was_waiting
    }

    /// Whether any message was ever given an id.
    pub(crate) fn has_delivered(&self) -> bool {
        self.last_id > 0
    }

    /// Whether the next incarnation would have to send anything: also what was given up, until an event says so.
    pub(crate) fn owes(&self) -> bool {
        !self.waiting.is_empty() || !self.given_up.is_empty()
    }

    /// Whether a message waits for confirmation.
    #[must_use]
    pub fn is_waiting(&self, id: DeliveryId) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Recovery has ended: what was replayed and not confirmed goes out, before anything new.
    pub fn recovered(&mut self, now: Instant) -> Tick<D, M> {
        self.is_recovering = false;
        let tick = self.redeliver_overdue(now);
        self.schedule(now);
        tick
    }

    /// When to call [`tick`](Self::tick); none while nothing waits. Such a call is no activity of the actor.
    #[must_use]
    pub fn next_tick(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Sends again what is overdue, or gives it up, if it is time. An [outbox](crate::outbox) makes two steps of that: confirmations may wait in
    /// its actor's mailbox.
    pub fn tick(&mut self, now: Instant) -> Tick<D, M> {
        let given_up = if self.is_due(now) { self.give_up(now) } else { Vec::new() };
        Tick { given_up, ..self.send_again(now) }
    }

    /// Whether a message has had its last attempt, and the interval after it.
    pub(crate) fn has_exhausted(&self, now: Instant) -> bool {
        self.exhausted(now).next().is_some()
    }

    /// Gives up what [was exhausted](Self::has_exhausted) at a moment, and is not confirmed by now.
    pub(crate) fn give_up(&mut self, moment: Instant) -> Vec<UnconfirmedDelivery<D, M>> {
        let given_up: Vec<_> = self.exhausted(moment).map(|(id, waiting)| waiting.delivery(*id)).collect();
        for delivery in &given_up {
            self.given_up.extend(self.waiting.remove_entry(&delivery.id));
        }
        self.rest_if_idle();
        given_up
    }

    /// A [tick](Self::tick) that gives nothing up: what is exhausted is not sent, and can still be confirmed.
    pub(crate) fn send_again(&mut self, now: Instant) -> Tick<D, M> {
        if !self.is_due(now) {
            return Tick::default();
        }
        let tick = self.redeliver_overdue(now);
        self.next_tick = None;
        self.schedule(now);
        tick
    }

    /// How many messages wait for confirmation.
    ///
    /// Akka: `AtLeastOnceDelivery.numberOfUnconfirmed`, `UnconfirmedCount`.
    #[must_use]
    pub fn unconfirmed_count(&self) -> usize {
        self.waiting.len()
    }

    /// Whether so many more messages could be delivered.
    #[must_use]
    pub fn has_room(&self, messages: usize) -> bool {
        self.waiting.len().saturating_add(messages) <= self.settings.unconfirmed_max
    }

    /// All that is to be known, for a snapshot of the actor.
    ///
    /// Akka: `AtLeastOnceDelivery.getDeliverySnapshot`, `GetDeliverySnapshot`.
    #[must_use]
    pub fn snapshot(&self) -> DeliverySnapshot<D, M> {
        let mut unconfirmed: Vec<_> = self.given_up.iter().chain(&self.waiting).map(|(id, kept)| kept.delivery(*id)).collect();
        unconfirmed.sort_by_key(|delivery| delivery.id);
        DeliverySnapshot { current_delivery_id: self.last_id, unconfirmed }
    }

    /// Replaces everything by what was in a snapshot, as never sent. Nothing goes out before the recovery has ended, or before the
    /// next tick if it has.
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
        self.rest_if_idle();
        self.schedule(now);
    }

    /// Whether the actor is still recovering.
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
        // Without a limit there is nothing to look for.
        let overdue = self.settings.redeliveries_max.map(|_| self.overdue(now)).into_iter().flatten();
        overdue.filter(|(_, waiting)| !self.has_attempts_left(waiting))
    }

    fn has_attempts_left(&self, waiting: &Waiting<D, M>) -> bool {
        // The first attempt is no redelivery.
        self.settings.redeliveries_max.is_none_or(|limit| waiting.attempts <= limit)
    }

    fn redeliver_overdue(&mut self, now: Instant) -> Tick<D, M> {
        let mut tick = Tick::default();
        let overdue = self.overdue(now).filter(|(_, waiting)| self.has_attempts_left(waiting));
        let overdue = overdue.map(|(id, waiting)| (waiting.sent_at, *id)).collect();
        for id in self.first_in_turn(overdue) {
            let Some(waiting) = self.waiting.get_mut(&id) else { continue };
            if waiting.attempts == self.settings.warn_after_attempts {
                tick.warnings.push(waiting.delivery(id));
            }
            tick.sends.push(waiting.send(id, now));
        }
        tick
    }

    /// As many as one pass may send. They come and go in the order of their ids.
    fn first_in_turn(&self, mut overdue: Vec<(Option<Instant>, DeliveryId)>) -> Vec<DeliveryId> {
        let most = self.settings.redelivery_burst_max;
        if self.settings.burst_order == BurstOrder::LongestWait && overdue.len() > most {
            overdue.select_nth_unstable(most);
            overdue[..most].sort_unstable_by_key(|(_, id)| *id);
        }
        overdue.into_iter().take(most).map(|(_, id)| id).collect()
    }

    /// Half an interval between ticks: at the first one after an interval has passed a message is overdue.
    fn schedule(&mut self, now: Instant) {
        if self.next_tick.is_none() && !self.is_recovering && !self.waiting.is_empty() {
            self.next_tick = Some(now + (self.settings.redeliver_interval / 2).clamp(TICK_INTERVAL_MIN, TICK_INTERVAL_MAX));
        }
    }

    fn rest_if_idle(&mut self) {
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
