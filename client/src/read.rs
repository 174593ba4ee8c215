//! Read: streams a range of a journal in either direction, or its last events, from one consistent state.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::{Count, Freshness, v1};
use cairn_machine::{SequenceNumber, Skipped, StoredEvent, Timestamp};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};

use crate::client::Client;
use crate::error::Error;
use crate::journal::Journal;
use crate::replay::{ReplayEnd, bounds, number};
use crate::routing::router::Target;
use crate::stream::resumable::{Cursor, Messages, ResumableStream, shorter_history, stream_of};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;

impl Journal {
    /// Prepares a read of the events in a range of sequence numbers. Unlike [`Journal::replay`], it can run backward and select
    /// the newest events. Replay is faster for a plain forward read.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
    /// # let cairn = cairn_client::memory::MemoryCairn::new().client();
    /// let mut account = cairn.journal("account-1")?.claim().await?;
    /// for event in ["opened", "deposited", "closed"] {
    ///     account.append(event).await?;
    /// }
    /// let last_two = account.journal().read(..).last(2).start().collect_all().await?;
    /// assert_eq!(last_two[0].event.payload.bytes, "deposited");
    ///
    /// let mut newest_first = account.journal().read(..).backward().start();
    /// assert_eq!(newest_first.next().await?.unwrap().event.payload.bytes, "closed");
    /// # Ok(()) }
    /// ```
    pub fn read(&self, numbers: impl RangeBounds<u64>) -> ReadRequest {
        let mut read = cairn_api::Read::new(self.persistence_id().clone());
        (read.min, read.max) = bounds(&numbers);
        read.freshness = self.freshness();
        ReadRequest { journal: self.clone(), read }
    }
}

/// A builder for a read. Returned by [`Journal::read`].
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `start` is called"]
pub struct ReadRequest {
    journal: Journal,
    read: cairn_api::Read,
}

impl ReadRequest {
    /// Returns the newest event first.
    pub fn backward(mut self) -> Self {
        self.read.backward = true;
        self
    }

    /// Stops after this many events, possibly in the middle of an atomic write. Replaces an earlier [`last`](Self::last).
    pub fn limit(mut self, events: u64) -> Self {
        self.read.count = Count::Limit(events);
        self
    }

    /// Selects the newest events of the range, at most this many. They arrive oldest first unless the read is
    /// [`backward`](Self::backward). Replaces an earlier [`limit`](Self::limit).
    pub fn last(mut self, events: u64) -> Self {
        self.read.count = Count::Last(events);
        self
    }

    /// Selects only the events at or after this time. [`limit`](Self::limit) and [`last`](Self::last) count only those.
    pub fn since(mut self, time: Timestamp) -> Self {
        self.read.times.since = time;
        self
    }

    /// Selects only the events at or before this time.
    pub fn until(mut self, time: Timestamp) -> Self {
        self.read.times.until = time;
        self
    }

    /// Includes skipped events, and sets [`StoredEvent::repair`]. Their content needs the `admin` grant. Nodes before version 0.4
    /// ignore this.
    pub fn include_skipped(mut self) -> Self {
        self.read.skipped = Skipped::Included;
        self
    }

    /// Includes logically deleted events, with [`StoredEvent::deleted`] set.
    pub fn include_deleted(mut self) -> Self {
        self.read.include_deleted = true;
        self
    }

    /// Creates the stream. It connects when it is first polled, and reflects the journal at that time.
    #[must_use]
    pub fn start(self) -> Read {
        let Self { journal, read } = self;
        let cursor = ReadCursor { journal, rest: read, state: None, hidden_to: None, has_started: false, is_done: false };
        Read { inner: ResumableStream::new(cursor) }
    }
}

/// A stream of a journal's events, forward or backward. Returned by [`ReadRequest::start`].
///
/// Like a [`Replay`](crate::Replay), it reflects the journal at the time it was opened, and resumes automatically after a
/// connection failure. It fails with [`Error::Gone`] if it reaches events that have since been deleted permanently, or were
/// deleted in any way before it resumed.
#[derive(derive_more::Debug)]
#[debug("Read {{ .. }}")]
pub struct Read {
    inner: ResumableStream<ReadCursor>,
}

stream_of!(Read, StoredEvent);

impl Read {
    /// Returns the journal's highest sequence number and delete watermark, or `None` until the stream has completed successfully.
    #[must_use]
    pub fn end(&self) -> Option<ReplayEnd> {
        *self.inner.mark()
    }

    /// Collects all remaining events into a vector.
    ///
    /// # Errors
    ///
    /// Returns the first error that the stream yields.
    pub async fn collect_all(mut self) -> Result<Vec<StoredEvent>, Error> {
        let mut events = Vec::new();
        while let Some(event) = self.next().await? {
            events.push(event);
        }
        Ok(events)
    }
}

/// The resume point of a read. With the first event, the range is narrowed to the state being read. A reopened stream therefore
/// returns the same events, unless some were deleted.
struct ReadCursor {
    journal: Journal,
    /// The request for the undelivered events.
    rest: cairn_api::Read,
    /// The state being read, as reported by the first stream that delivered an event.
    state: Option<ReplayEnd>,
    /// The open stream omits events up to this number. `None` before its first message.
    hidden_to: Option<SequenceNumber>,
    has_started: bool,
    is_done: bool,
}

impl ReadCursor {
    /// Checks that a new stream can continue the read.
    fn opened(&mut self, state: Option<v1::ReplayEnd>) -> Result<SequenceNumber, Error> {
        let state = state.ok_or_else(|| Error::protocol("the first message of a read has no journal state"))?;
        let (highest, deleted_to) = (number("highest", state.highest)?, number("deleted_to", state.deleted_to)?);
        let hidden_to = if self.rest.include_deleted { number("removed_to", state.removed_to)? } else { deleted_to };
        if !self.has_started {
            self.state = Some(ReplayEnd { highest, deleted_to });
        } else if highest < self.rest.max {
            let reached = self.rest.max;
            return Err(shorter_history(format_args!(
                "the journal ends at sequence number {highest}, but had reached {reached}"
            )));
        } else if !self.rest.backward {
            self.check_not_deleted(hidden_to)?;
        }
        Ok(*self.hidden_to.insert(hidden_to))
    }

    fn check_not_deleted(&self, hidden_to: SequenceNumber) -> Result<(), Error> {
        if self.has_started && hidden_to >= self.rest.min {
            let message = format!("events up to sequence number {hidden_to} were deleted while the read was reconnecting");
            return Err(Error::Gone { message });
        }
        Ok(())
    }

    /// Narrows the request to the state being read.
    fn start(&mut self, state: ReplayEnd, hidden_to: SequenceNumber) {
        let rest = &mut self.rest;
        (rest.min, rest.max) = (rest.min.max(SequenceNumber(hidden_to.0 + 1)), rest.max.min(state.highest));
        // A node that resumes the read must have all its events, however weak the original freshness was.
        if rest.freshness != Freshness::Strong {
            rest.freshness = Freshness::AtLeast(rest.max.0);
        }
        self.has_started = true;
    }

    /// Removes a delivered event from the request.
    fn pass(&mut self, number: SequenceNumber) -> Result<(), Error> {
        let rest = &mut self.rest;
        if self.is_done || !(rest.min..=rest.max).contains(&number) || rest.count.events_max() == 0 {
            return Err(Error::protocol("received events outside the requested range"));
        }
        match rest.backward {
            true => rest.max = SequenceNumber(number.0 - 1),
            false => rest.min = SequenceNumber(number.0 + 1),
        }
        // After the first of the last N events, the others are simply the next ones.
        rest.count = Count::Limit(rest.count.events_max() - 1);
        self.is_done = rest.min > rest.max || rest.count.events_max() == 0;
        Ok(())
    }
}

impl Cursor for ReadCursor {
    /// `None` stands for status OK.
    type Message = Option<v1::ReadResponse>;
    type Item = StoredEvent;
    type Mark = Option<ReplayEnd>;

    fn client(&self) -> &Client {
        self.journal.client()
    }

    fn target(&self) -> Target {
        self.journal.read_target()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<Self::Message>, Failed>> {
        let request = v1::ReadRequest::from(self.rest.clone());
        Box::pin(async move {
            let messages = node.reads().read(node.request(request)).await?.into_inner();
            // Nothing is polled after an error, and tonic reports a missing status as an error.
            Ok(messages.map_ok(Some).chain(futures::stream::iter([Ok(None)])).boxed())
        })
    }

    fn take(&mut self, message: Self::Message) -> Result<Vec<StoredEvent>, Error> {
        let hidden_to = match self.hidden_to {
            Some(hidden_to) => hidden_to,
            None => self.opened(message.as_ref().and_then(|message| message.state))?,
        };
        let Some(message) = message else {
            // A backward read is affected by a deletion only if it gets that far.
            self.check_not_deleted(hidden_to)?;
            self.is_done = true;
            return Ok(Vec::new());
        };
        let state = self.state.expect("is set by the first message");
        let mut events = Vec::with_capacity(message.events.len());
        for event in message.events {
            let mut stored = StoredEvent::try_from(event).map_err(Error::unreadable)?;
            if !self.has_started {
                self.start(state, hidden_to);
            }
            self.pass(stored.event.sequence_number)?;
            // Set the flag from the state being read, ignoring later deletions.
            stored.deleted = stored.event.sequence_number <= state.deleted_to;
            events.push(stored);
        }
        Ok(events)
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn mark(&self) -> Option<ReplayEnd> {
        self.state.filter(|_| self.is_done)
    }

    /// The end state is reported only after the last event.
    fn mark_after(_: &StoredEvent) -> Option<Option<ReplayEnd>> {
        None
    }

    fn idle_timeout(&self) -> Duration {
        self.client().router().idle_timeout(self.client().call_deadline())
    }

    fn broken(&mut self) {
        self.hidden_to = None;
    }
}
