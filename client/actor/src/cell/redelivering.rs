//! Wakes the actor when a delivery may be overdue, and finds out whether the messages are still its own to send.
//!
//! Invariants
//! - A store that is slow or away holds no message back.
//! - A message is given up behind the commands that waited when its time was over, and behind their events: one may be its confirmation.
//! - An incarnation that only sends again, and so writes nothing by which it would be told, still ends when another has stored an event.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_client::{Error, SequenceNumber, Write};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::Cell;
use crate::behavior::Behavior;
use crate::maintenance::Stores;
use crate::outbox::Redelivery;
use crate::stash::MailboxPlace;
use crate::store::is_superseded;

/// How long the store may take to say whose the journal is, before it can be asked again.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);

/// So many ticks pass from one question to the next: where a receiver is gone, thousands of actors may tick for days.
const TICKS_PER_QUESTION: u32 = 8;

/// Giving up waits so often for what handlers persist next: some never end, unless a command tells them to.
const HANDLER_ROUNDS_MAX: u32 = 16;

/// What is waited for while messages wait for confirmation; else it takes no room.
#[derive(Default)]
pub(super) struct Redelivering(Option<Box<Waiting>>);

struct Waiting {
    /// Of the next tick.
    timer: Pin<Box<Sleep>>,
    /// How long the last tick took. The next one is so much later (a fixed delay, contract 3.3): else ticks that take long would
    /// leave no turn to the confirmations that end them.
    took: Duration,
    /// Since whose the journal is was asked last.
    ticks: u32,
    /// Whether others have taken the journal, while that is being asked.
    taken: Option<BoxFuture<'static, Option<Box<Error>>>>,
    giving_up: Option<GivingUp>,
}

/// Messages whose time is over wait for their turn to be given up.
struct GivingUp {
    /// When their time was over.
    moment: Instant,
    /// Behind the commands that waited then.
    place: MailboxPlace,
    /// The last event of those commands, once they are handled, and then of the handlers of those events.
    numbered: SequenceNumber,
    /// How often that was looked up.
    rounds: u32,
}

impl Redelivering {
    /// Ready when it is time for a tick.
    pub(super) fn poll<C>(&mut self, outbox: Option<&mut dyn Redelivery<C>>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = outbox.and_then(|outbox| outbox.next_tick()) else {
            self.0 = None;
            return Poll::Pending;
        };
        let waiting = || {
            Box::new(Waiting { timer: Box::pin(sleep_until(due)), took: Duration::ZERO, ticks: 0, taken: None, giving_up: None })
        };
        let waiting = self.0.get_or_insert_with(waiting);
        let (timer, due) = (&mut waiting.timer, due.checked_add(waiting.took).unwrap_or(due));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(cx)
    }

    /// Ready when others have taken the journal, with the store's answer.
    pub(super) fn poll_taken(&mut self, cx: &mut Context<'_>) -> Poll<Box<Error>> {
        let Some(taken) = self.0.as_mut().map(|waiting| &mut waiting.taken) else { return Poll::Pending };
        let Some(asked) = taken else { return Poll::Pending };
        let answer = ready!(asked.as_mut().poll(cx));
        *taken = None;
        answer.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<B: Behavior> Cell<B> {
    /// Sends what is overdue, and asks now and then whether others have taken the journal. A write in flight tells that, too.
    pub(super) fn redeliver(&mut self) {
        let Some(outbox) = self.behavior.outbox() else { return };
        let began = Instant::now();
        self.stash.bring(outbox.send_again(began));
        let has_exhausted = outbox.has_exhausted(began);
        self.note_owed();
        let Some(waiting) = &mut self.redelivering.0 else { return };
        if has_exhausted && waiting.giving_up.is_none() {
            waiting.giving_up = self.stash.place_behind_all().map(|place| GivingUp {
                moment: began,
                place,
                numbered: SequenceNumber(0),
                rounds: 0,
            });
        }
        waiting.took = began.elapsed();
        waiting.ticks = waiting.ticks.saturating_add(1);
        if waiting.ticks >= TICKS_PER_QUESTION && self.write.is_none() {
            waiting.ticks = 0;
            waiting.taken.get_or_insert_with(|| taken(self.stores.clone(), self.numbered).boxed());
        }
    }

    /// None unless it is the turn of messages to be given up. Then no command is handled, and it is ready, with the moment at which their time
    /// was over, when the events before are applied.
    pub(super) fn poll_giving_up(&mut self) -> Option<Poll<Instant>> {
        let giving_up = &mut self.redelivering.0.as_mut()?.giving_up;
        let turn = giving_up.as_mut().filter(|turn| self.stash.has_reached(turn.place))?;
        let applied = self.context.last_sequence_number;
        if applied >= turn.numbered && turn.rounds < HANDLER_ROUNDS_MAX {
            (turn.numbered, turn.rounds) = (self.numbered, turn.rounds + 1);
        }
        if applied < turn.numbered {
            return Some(Poll::Pending);
        }
        giving_up.take().map(|turn| Poll::Ready(turn.moment))
    }

    /// Has the actor told of messages whose time was over at a moment, before any other command.
    pub(super) fn give_up(&mut self, moment: Instant) {
        let Some(outbox) = self.behavior.outbox() else { return };
        self.stash.bring(outbox.give_up(moment));
        self.note_owed();
    }

    /// Notes whether messages wait for confirmation, for the time after this incarnation. What is being written may be one, and
    /// what is stored behind a snapshot that is waited for.
    pub(super) fn note_owed(&mut self) {
        if let Some(outbox) = self.behavior.outbox() {
            self.context.set_owes(self.write.is_some() || self.pending.keeps_outcomes() || outbox.owes());
        }
    }
}

/// The store's answer that others have taken the journal; none if they have not, or it does not say.
async fn taken(stores: Stores, numbered: SequenceNumber) -> Option<Box<Error>> {
    let Stores { store, persistence_id, claim } = stores;
    let claim = claim?;
    let asking = async {
        if store.highest(&persistence_id).await? <= numbered {
            return Ok(());
        }
        // A greater number alone says nothing: the actor may have written meanwhile. A write of nothing asks whether one would be fenced.
        let (writer, epoch) = (claim.writer, Some(claim.epoch));
        let reply = store.write(&Write { persistence_id, writer, epoch, after: None, atomic_writes: Vec::new() }).await?;
        reply.check.map_or(Ok(()), |refusal| Err(Error::from(refusal)))
    };
    let error = timeout(ANSWER_TIME_MAX, asking).await.ok()?.err()?;
    is_superseded(&error).then(|| Box::new(error))
}
