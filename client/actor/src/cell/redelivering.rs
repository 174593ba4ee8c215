//! Wakes the actor when a delivery may be overdue, and finds out whether the messages are still its own to send.
//!
//! Invariants
//! - A store that is slow or away holds no message back.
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
use crate::store::is_superseded;

/// How long the store may take to say whose the journal is, before it can be asked again.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);

/// So many ticks pass from one question to the next: where a receiver is gone, thousands of actors may tick for days.
const TICKS_PER_QUESTION: u32 = 8;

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
}

impl Redelivering {
    /// Ready when it is time for a tick.
    pub(super) fn poll<C>(&mut self, outbox: Option<&mut dyn Redelivery<C>>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = outbox.and_then(|outbox| outbox.next_tick()) else {
            self.0 = None;
            return Poll::Pending;
        };
        let waiting = || Box::new(Waiting { timer: Box::pin(sleep_until(due)), took: Duration::ZERO, ticks: 0, taken: None });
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
        self.stash.bring(outbox.tick(began));
        self.note_owed();
        let Some(waiting) = &mut self.redelivering.0 else { return };
        waiting.took = began.elapsed();
        waiting.ticks += 1;
        if waiting.ticks >= TICKS_PER_QUESTION && self.write.is_none() {
            waiting.ticks = 0;
            waiting.taken.get_or_insert_with(|| taken(self.stores.clone(), self.numbered).boxed());
        }
    }

    /// Notes whether messages wait for confirmation, for the time after this incarnation. What is being written may be one, and
    /// what is stored behind a snapshot that is waited for.
    pub(super) fn note_owed(&mut self) {
        if let Some(outbox) = self.behavior.outbox() {
            self.context.set_owes(self.write.is_some() || self.pending.keeps_outcomes() || outbox.next_tick().is_some());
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
