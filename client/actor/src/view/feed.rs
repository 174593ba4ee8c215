//! Where the events of a view come from at the moment.
//!
//! Invariant: all that stands under one number comes together, as whoever goes on after a number asks for nothing of it again.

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

/// Who waits for the end of an update.
pub(super) type Waiting = Vec<ReplyTo<Result<SequenceNumber, UpdateFailure>>>;

/// What stands under one number: one event, unless several writers wrote over each other.
#[derive(Debug, PartialEq)]
pub(super) struct Together {
    pub(super) first: StoredEvent,
    pub(super) rest: Vec<StoredEvent>,
}

/// What stands under each number. Ends after its first error.
pub(super) type Numbers = BoxStream<'static, Result<Together, Error>>;

/// Events of which each has a number of its own.
pub(super) fn each_alone(events: Events) -> Numbers {
    events.map_ok(|first| Together { first, rest: Vec::new() }).boxed()
}

/// Events of which several may have one number: at least so many of them, if there are as many, up to the end of a number. The number at
/// which an error came is left out, as there may be more of it.
pub(super) fn by_number(events: Events, events_min: u64) -> Numbers {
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
        Ok(Some((Together { first, rest }, (events, next, left))))
    });
    numbers.boxed()
}

/// Where events come from.
pub(super) enum Feed {
    Idle,
    /// Those that are stored from now on.
    Follow(Numbers),
    Update(Box<Running>),
}

/// An update that is under way.
pub(super) struct Running {
    pub(super) update: Update,
    pub(super) waiting: Waiting,
    events: Numbers,
    silence: Silence,
    /// For the first one.
    _permit: Option<ViewPermit>,
}

/// What came.
#[expect(clippy::large_enum_variant, reason = "nearly all are events, and none is kept")]
pub(super) enum Fed {
    Events(Together),
    /// The update is over.
    Over,
    Failed(UpdateFailure),
}

impl Feed {
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Fed> {
        match self {
            Self::Idle => Poll::Pending,
            Self::Follow(events) => events.as_mut().poll_next(cx).map(|next| fed(next, Fed::Failed(UpdateFailure::Ended))),
            Self::Update(running) => running.poll(cx),
        }
    }
}

impl Running {
    pub(super) fn new(update: Update, waiting: Waiting, events: Numbers, idle: Duration, permit: Option<ViewPermit>) -> Self {
        Self { update, waiting, events, silence: Silence::new(idle), _permit: permit }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Fed> {
        match self.events.as_mut().poll_next(cx) {
            Poll::Ready(next) => {
                self.silence.is_broken = true;
                Poll::Ready(fed(next, Fed::Over))
            }
            Poll::Pending => self.silence.poll(cx).map(|()| Fed::Failed(UpdateFailure::TimedOut(self.silence.allowed))),
        }
    }
}

fn fed(next: Option<Result<Together, Error>>, end: Fed) -> Fed {
    match next {
        Some(Ok(events)) => Fed::Events(events),
        Some(Err(error)) => Fed::Failed(error.into()),
        None => end,
    }
}

/// Tells when nothing came for long: looked at now and then, and not with each event (contract 3.4).
struct Silence {
    allowed: Duration,
    is_broken: bool,
    look: Pin<Box<Sleep>>,
}

impl Silence {
    fn new(allowed: Duration) -> Self {
        Self { allowed, is_broken: false, look: Box::pin(sleep(allowed)) }
    }

    /// Ready when it has lasted too long.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.look.as_mut().poll(cx).is_ready() {
            if !std::mem::take(&mut self.is_broken) {
                return Poll::Ready(());
            }
            self.look.set(sleep(self.allowed));
        }
        Poll::Pending
    }
}
