//! Redelivery timer: wakes the actor when a delivery may be overdue, and checks that the actor has not been fenced.
//!
//! Invariants
//! - A slow or unreachable store does not delay redelivery.
//! - An expired message is abandoned only after the commands that were queued when it expired, and their events, because one of
//!   them may be its confirmation.
//! - An incarnation that only redelivers has no write that could be fenced. It still ends once another incarnation has stored an
//!   event.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_client::{Error, SequenceNumber, Write};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::Cell;
use crate::behavior::Behavior;
use crate::outbox::Redelivery;
use crate::stash::MailboxPosition;
use crate::store::is_superseded;
use crate::store_queue::Stores;

/// Timeout of a fencing check. Only one check runs at a time.
const FENCING_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Ticks between fencing checks. If a receiver is down, thousands of actors may tick for days.
const TICKS_PER_FENCING_CHECK: u32 = 8;

/// How many rounds of handler-issued persists an expiry waits for. Some handlers keep persisting until a command stops them.
const HANDLER_ROUNDS_MAX: u32 = 16;

/// Redelivery state. Allocated only while there are unconfirmed messages.
#[derive(Default)]
pub(super) struct Redelivering(Option<Box<RedeliveryState>>);

struct RedeliveryState {
    /// Fires at the next tick.
    timer: Pin<Box<Sleep>>,
    /// The duration of the last tick, by which the next one is postponed (fixed delay, not fixed rate). Otherwise slow ticks
    /// would starve the confirmations that end them.
    tick_duration: Duration,
    /// Ticks since the last fencing check.
    ticks: u32,
    /// The fencing check in flight.
    fencing_check: Option<BoxFuture<'static, Option<Box<Error>>>>,
    expiry: Option<Expiry>,
}

/// Expired messages that are waiting to be abandoned.
struct Expiry {
    /// When they expired.
    expired_at: Instant,
    /// The end of the mailbox at that time.
    position: MailboxPosition,
    /// The last event persisted by those commands, and in later rounds by the handlers of those events.
    numbered: SequenceNumber,
    /// How many times `numbered` was advanced.
    rounds: u32,
}

impl Redelivering {
    /// Ready when a tick is due.
    pub(super) fn poll<C>(&mut self, outbox: Option<&mut dyn Redelivery<C>>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = outbox.and_then(|outbox| outbox.next_tick()) else {
            self.0 = None;
            return Poll::Pending;
        };
        let waiting = || {
            Box::new(RedeliveryState {
                timer: Box::pin(sleep_until(due)),
                tick_duration: Duration::ZERO,
                ticks: 0,
                fencing_check: None,
                expiry: None,
            })
        };
        let waiting = self.0.get_or_insert_with(waiting);
        let (timer, due) = (&mut waiting.timer, due.checked_add(waiting.tick_duration).unwrap_or(due));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(cx)
    }

    /// Ready with the store's error if the fencing check found that the actor is superseded.
    pub(super) fn poll_fencing_check(&mut self, cx: &mut Context<'_>) -> Poll<Box<Error>> {
        let Some(fencing_check) = self.0.as_mut().map(|waiting| &mut waiting.fencing_check) else { return Poll::Pending };
        let Some(check) = fencing_check else { return Poll::Pending };
        let result = ready!(check.as_mut().poll(cx));
        *fencing_check = None;
        result.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<B: Behavior> Cell<B> {
    /// Resends overdue messages and periodically starts a fencing check, unless a write in flight would reveal fencing anyway.
    pub(super) fn redeliver(&mut self) {
        let Some(outbox) = self.behavior.outbox() else { return };
        let started = Instant::now();
        self.stash.push_notifications(outbox.resend(started));
        let has_exhausted = outbox.has_exhausted(started);
        self.record_unconfirmed();
        let Some(waiting) = &mut self.redelivering.0 else { return };
        if has_exhausted && waiting.expiry.is_none() {
            waiting.expiry = self.stash.end_position().map(|position| Expiry {
                expired_at: started,
                position,
                numbered: SequenceNumber(0),
                rounds: 0,
            });
        }
        waiting.tick_duration = started.elapsed();
        waiting.ticks = waiting.ticks.saturating_add(1);
        if waiting.ticks >= TICKS_PER_FENCING_CHECK && self.write.is_none() {
            waiting.ticks = 0;
            waiting.fencing_check.get_or_insert_with(|| fencing_check(self.stores.clone(), self.numbered).boxed());
        }
    }

    /// Returns `None` unless expired messages are next in line. While they are, commands are blocked, and the result is ready
    /// with their expiry time once the preceding events are applied.
    pub(super) fn poll_expiry(&mut self) -> Option<Poll<Instant>> {
        let slot = &mut self.redelivering.0.as_mut()?.expiry;
        let expiry = slot.as_mut().filter(|expiry| self.stash.has_reached(expiry.position))?;
        let applied = self.context.last_sequence_number;
        if applied >= expiry.numbered && expiry.rounds < HANDLER_ROUNDS_MAX {
            (expiry.numbered, expiry.rounds) = (self.numbered, expiry.rounds + 1);
        }
        if applied < expiry.numbered {
            return Some(Poll::Pending);
        }
        slot.take().map(|expiry| Poll::Ready(expiry.expired_at))
    }

    /// Notifies the actor of the messages that had expired at `expired_at`, ahead of any other command.
    pub(super) fn abandon_expired(&mut self, expired_at: Instant) {
        let Some(outbox) = self.behavior.outbox() else { return };
        self.stash.push_notifications(outbox.abandon_exhausted(expired_at));
        self.record_unconfirmed();
    }

    /// Records in the mailbox, which outlives this incarnation, whether there may be unconfirmed messages. A write in flight, or
    /// stored events held up by a snapshot wait, may contain one.
    pub(super) fn record_unconfirmed(&mut self) {
        if let Some(outbox) = self.behavior.outbox() {
            self.context.set_has_unconfirmed(self.write.is_some() || self.pending.keeps_outcomes() || outbox.has_outstanding());
        }
    }
}

/// Fencing check. Returns the store's error if the actor is superseded, and `None` if it is not or the check is inconclusive.
async fn fencing_check(stores: Stores, numbered: SequenceNumber) -> Option<Box<Error>> {
    let Stores { store, persistence_id, claim } = stores;
    let claim = claim?;
    let check = async {
        if store.highest(&persistence_id).await? <= numbered {
            return Ok(());
        }
        // A higher number is not proof: this actor may have written since. An empty write tests whether a write would be fenced.
        let (writer, epoch) = (claim.writer, Some(claim.epoch));
        let reply = store.write(&Write { persistence_id, writer, epoch, after: None, atomic_writes: Vec::new() }).await?;
        reply.check.map_or(Ok(()), |refusal| Err(Error::from(refusal)))
    };
    let error = timeout(FENCING_CHECK_TIMEOUT, check).await.ok()?.err()?;
    is_superseded(&error).then(|| Box::new(error))
}
