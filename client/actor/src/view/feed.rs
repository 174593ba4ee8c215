//! A view's current event source: a replay for an update, or a live subscription.
//!
//! Invariant: all events with one sequence number are delivered together, because a view that resumes after a number never reads
//! it again.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_client::{Error, SequenceNumber, StoredEvent};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::{Sleep, sleep};

use super::{Update, UpdateFailure};
use crate::actor_ref::ReplyTo;
use crate::store::Events;
use crate::system::ViewPermit;

/// The callers waiting for an update.
pub(super) type Waiting = Vec<ReplyTo<Result<SequenceNumber, UpdateFailure>>>;

/// The events with one sequence number: a single event, unless writers overlapped.
#[derive(Debug, PartialEq)]
pub(super) struct EventGroup {
    pub(super) first: StoredEvent,
    pub(super) rest: Vec<StoredEvent>,
}

/// A stream of event groups. It ends after its first error.
pub(super) type EventGroups = BoxStream<'static, Result<EventGroup, Error>>;

/// Wraps each event in its own group.
pub(super) fn ungrouped(events: Events) -> EventGroups {
    events.map_ok(|first| EventGroup { first, rest: Vec::new() }).boxed()
}

/// Groups events by sequence number, and stops at the first group boundary after `events_min` events. The group in which an error
/// occurs is dropped, because it may be incomplete.
pub(super) fn by_number(events: Events, events_min: u64) -> EventGroups {
    let numbers = stream::try_unfold((events.fuse(), None, events_min), |(mut events, held_back, left)| async move {
        if left == 0 {
            return Ok(None);
        }
        let first: Option<StoredEvent> = if held_back.is_some() { held_back } else { events.try_next().await? };
        let Some(first) = first else { return Ok(None) };
        let number = first.event.sequence_number;
        let mut rest = Vec::new();
        let mut next = events.try_next().await?;
        while let Some(event) = next.take_if(|event| event.event.sequence_number <= number) {
            rest.push(event);
            next = events.try_next().await?;
        }
        let left = left.saturating_sub(1 + rest.len() as u64);
        Ok(Some((EventGroup { first, rest }, (events, next, left))))
    });
    numbers.boxed()
}

/// The current event source.
pub(super) enum Feed {
    Idle,
    /// A live subscription.
    Follow(EventGroups),
    Update(Box<Running>),
}

/// An update in progress.
pub(super) struct Running {
    pub(super) update: Update,
    pub(super) waiting: Waiting,
    events: EventGroups,
    idle_timeout: IdleTimeout,
    /// Held during the first update.
    _permit: Option<ViewPermit>,
}

/// The result of polling a feed.
pub(super) enum FeedEvent {
    Events(EventGroup),
    UpdateDone,
    Failed(UpdateFailure),
}

impl Feed {
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<FeedEvent> {
        match self {
            Self::Idle => Poll::Pending,
            Self::Follow(events) => {
                events.as_mut().poll_next(cx).map(|next| feed_event(next, FeedEvent::Failed(UpdateFailure::Ended)))
            }
            Self::Update(running) => running.poll(cx),
        }
    }
}

impl Running {
    pub(super) fn new(update: Update, waiting: Waiting, events: EventGroups, idle: Duration, permit: Option<ViewPermit>) -> Self {
        Self { update, waiting, events, idle_timeout: IdleTimeout::new(idle), _permit: permit }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<FeedEvent> {
        match self.events.as_mut().poll_next(cx) {
            Poll::Ready(next) => {
                self.idle_timeout.has_progressed = true;
                Poll::Ready(feed_event(next, FeedEvent::UpdateDone))
            }
            Poll::Pending => {
                self.idle_timeout.poll(cx).map(|()| FeedEvent::Failed(UpdateFailure::TimedOut(self.idle_timeout.allowed)))
            }
        }
    }
}

fn feed_event(next: Option<Result<EventGroup, Error>>, end: FeedEvent) -> FeedEvent {
    match next {
        Some(Ok(events)) => FeedEvent::Events(events),
        Some(Err(error)) => FeedEvent::Failed(error.into()),
        None => end,
    }
}

/// An idle timeout that is checked once per period, instead of being reset on every event.
struct IdleTimeout {
    allowed: Duration,
    has_progressed: bool,
    timer: Pin<Box<Sleep>>,
}

impl IdleTimeout {
    fn new(allowed: Duration) -> Self {
        Self { allowed, has_progressed: false, timer: Box::pin(sleep(allowed)) }
    }

    /// Ready once a whole period has passed without an event.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            if !std::mem::take(&mut self.has_progressed) {
                return Poll::Ready(());
            }
            self.timer.set(sleep(self.allowed));
        }
        Poll::Pending
    }
}
