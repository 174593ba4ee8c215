//! A member of a consumer group: a stream of batches that joins again whenever its connection ends.
//!
//! It joins only while it is polled. A program that has stalled would otherwise take batches again and again, only to lose them.

mod batch;
mod membership;

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use cairn_api::v1::consume_request::Join;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::watch;

use crate::client::Client;
use crate::error::Error;
use crate::group::optional;
use crate::stream::resumable::run_in_task;
pub use batch::{Batch, ConsumedJournal, EventKey};
use membership::{Ended, Membership, Paused};

/// A builder for a member of a consumer group. Returned by [`Cairn::consume`](crate::Cairn::consume).
#[derive(Clone, Debug)]
#[must_use = "the group is not joined until `start` is called"]
pub struct ConsumeRequest {
    client: Client,
    group: String,
    member: String,
    batch_events_max: Option<u32>,
    window: Option<u32>,
}

impl ConsumeRequest {
    pub(crate) fn new(client: Client, group: String) -> Self {
        Self { client, group, member: String::new(), batch_events_max: None, window: None }
    }

    /// Sets a label, such as the host name. It has at most 128 bytes, and need not be unique. The group shows it to operators, and
    /// recognizes the member by it when it joins again.
    pub fn member(mut self, name: impl Into<String>) -> Self {
        self.member = name.into();
        self
    }

    /// Limits the events in a batch: from 1 to 10,000, and 500 by default. A batch also ends at 1 MiB. An atomic write is never
    /// split, so a batch of one write can exceed both.
    pub fn batch_events_max(mut self, events: u32) -> Self {
        self.batch_events_max = Some(events);
        self
    }

    /// Limits the unanswered batches: from 1 to 64, and 4 by default.
    pub fn window(mut self, batches: u32) -> Self {
        self.window = Some(batches);
        self
    }

    /// Joins the group.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the group does not exist.
    /// - [`Error::Denied`] if the caller may not consume the group, or read its events.
    /// - [`Error::Invalid`] if a setting is out of range, or the cluster has no consumer groups.
    /// - [`Error::Unavailable`] if the group cannot be joined before the deadline.
    pub async fn start(self) -> Result<Consumer, Error> {
        let batch_events_max = optional("batch_events_max: must be above zero", self.batch_events_max)?;
        let window = optional("window: must be above zero", self.window)?;
        let join = Join { group: self.group, member: self.member, batch_events_max, window };
        let paused = watch::Sender::new(None);
        let membership = Membership::join(self.client.clone(), join.clone(), paused.clone(), None).await?;
        Ok(Consumer { client: self.client, join, paused, state: State::Joined(membership) })
    }
}

/// A member of a consumer group: a stream of [batches](Batch). Returned by [`ConsumeRequest::start`].
///
/// Delivery is at least once. The events of one persistence id arrive in order, and after a repeat they continue in order from the
/// repeated event. No two unanswered batches have events of the same id, so they can be processed concurrently.
///
/// The member joins again, on any node, if its connection breaks or is silent for 15 s, if the group is moved, or if it was removed
/// for exceeding the ack timeout. Its unanswered batches are then [revoked](Batch::revoked), and those that it has not yet returned
/// are discarded.
///
/// If it cannot join within the client's deadline, it yields [`Error::Unavailable`], and tries again when it is next polled. Any other
/// error ends the stream.
///
/// Call [`leave`](Self::leave) to stop. Dropping the member can lose its last answers, so that those events are delivered again.
#[derive(derive_more::Debug)]
#[debug("Consumer {{ group: {:?}, .. }}", join.group)]
pub struct Consumer {
    client: Client,
    join: Join,
    paused: Paused,
    state: State,
}

enum State {
    Joined(Membership),
    Joining(BoxFuture<'static, Result<Membership, Error>>),
    Ended,
}

impl Consumer {
    /// Returns the next batch, or `None` after an error has ended the stream. No batch is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// The errors of [`ConsumeRequest::start`]. After [`Error::Unavailable`], this can be called again.
    pub async fn next(&mut self) -> Result<Option<Batch>, Error> {
        StreamExt::next(self).await.transpose()
    }

    /// Why the group is paused and how to resume it, or `None` while it is not. A pause is also logged as a warning.
    #[must_use]
    pub fn paused(&self) -> watch::Receiver<Option<String>> {
        self.paused.subscribe()
    }

    /// Leaves the group, and waits until the cluster has processed every answer so far. Answer the batches that you hold first: the
    /// others go to the remaining members.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the connection ended first, so that acknowledged events may be delivered again.
    pub async fn leave(self) -> Result<(), Error> {
        let left = match self.state {
            State::Joined(membership) => membership.leave(self.client.deadline()).await,
            State::Joining(_) | State::Ended => Err("the member was not connected".to_owned()),
        };
        left.map_err(|cause| Error::Unknown { message: format!("the last acknowledged events may be delivered again: {cause}") })
    }

    fn joining(&self, after: Option<Ended>) -> State {
        State::Joining(run_in_task(Membership::join(self.client.clone(), self.join.clone(), self.paused.clone(), after)).boxed())
    }
}

impl Stream for Consumer {
    type Item = Result<Batch, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            this.state = match &mut this.state {
                State::Ended => return Poll::Ready(None),
                State::Joined(membership) => match ready!(membership.poll_batch(context)) {
                    Ok(batch) => return Poll::Ready(Some(Ok(batch))),
                    Err(ended) => this.joining(Some(ended)),
                },
                State::Joining(joining) => match ready!(joining.poll_unpin(context)) {
                    Ok(membership) => State::Joined(membership),
                    Err(error) => {
                        this.state = if matches!(error, Error::Unavailable { .. }) { this.joining(None) } else { State::Ended };
                        return Poll::Ready(Some(Err(error)));
                    }
                },
            };
        }
    }
}
