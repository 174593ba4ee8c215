//! Replay: streams the events of a journal in order, from one consistent state.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::{Freshness, v1};
use cairn_machine::{SequenceNumber, Skipped, StoredEvent};
use futures::StreamExt;
use futures::future::BoxFuture;

use crate::client::Client;
use crate::error::Error;
use crate::journal::Journal;
use crate::routing::router::Target;
use crate::stream::resumable::{Cursor, Messages, ResumableStream, shorter_history, stream_of};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::RequestKind;

/// A stream of a journal's events, in order. Returned by [`ReplayRequest::start`].
///
/// The stream reflects the journal at the time it was opened, and resumes automatically after a connection failure. Later writes
/// are not included. Deleted events are omitted unless [requested](ReplayRequest::include_deleted), and any other gap in the
/// sequence numbers was left by the writer.
///
/// The stream fails with [`Error::Gone`] if it can no longer deliver that state. This happens when undelivered events are deleted
/// permanently, or are deleted in any way while the connection is down.
///
/// # Memory
///
/// The payloads of events from the same message share one buffer, as they do in subscriptions. To keep a few events for a long
/// time, use [`StoredEvent::detached`].
///
/// Each replay buffers up to 1 MiB of unread data, out of 1 GiB for all reads from one node. Leaving more than about 1,000 long
/// replays unread blocks the other reads.
#[derive(derive_more::Debug)]
#[debug("Replay {{ .. }}")]
pub struct Replay {
    pub(crate) inner: ResumableStream<ReplayCursor>,
}

stream_of!(Replay, StoredEvent);

/// The journal state that a replay reflects. It is not affected by reconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayEnd {
    /// The journal's highest sequence number, regardless of the requested range.
    pub highest: SequenceNumber,
    /// The delete watermark: events up to this sequence number are deleted.
    pub deleted_to: SequenceNumber,
}

impl Replay {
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

impl Journal {
    /// Prepares a replay of the events in a range of sequence numbers, in order. Use `replay(..)` for all events.
    pub fn replay(&self, numbers: impl RangeBounds<u64>) -> ReplayRequest {
        let (from, to) = bounds(&numbers);
        ReplayRequest {
            journal: self.clone(),
            from,
            to,
            max: SequenceNumber::MAX.0,
            include_deleted: false,
            skipped: Skipped::Omitted,
        }
    }
}

/// A builder for a replay. Returned by [`Journal::replay`].
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `start` is called"]
pub struct ReplayRequest {
    journal: Journal,
    from: SequenceNumber,
    to: SequenceNumber,
    max: u64,
    include_deleted: bool,
    skipped: Skipped,
}

impl ReplayRequest {
    /// Limits the number of events. The limit may end the replay in the middle of an atomic write.
    pub fn max(mut self, events: u64) -> Self {
        self.max = events.min(SequenceNumber::MAX.0);
        self
    }

    /// Includes skipped events, and sets [`StoredEvent::repair`]. Their content needs the `admin` grant. Nodes before version 0.4
    /// ignore this.
    pub fn include_skipped(mut self) -> Self {
        self.skipped = Skipped::Included;
        self
    }

    /// Includes logically deleted events, with [`StoredEvent::deleted`] set.
    pub fn include_deleted(mut self) -> Self {
        self.include_deleted = true;
        self
    }

    /// Creates the stream. It connects when it is first polled, and reflects the journal at that time.
    #[must_use]
    pub fn start(self) -> Replay {
        Replay { inner: ResumableStream::new(ReplayCursor::new(self)) }
    }
}

/// Converts a range into inclusive bounds, clamped to valid sequence numbers.
pub(crate) fn bounds(numbers: &impl RangeBounds<u64>) -> (SequenceNumber, SequenceNumber) {
    let from = match numbers.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 1,
    };
    let to = match numbers.end_bound() {
        Bound::Included(to) => *to,
        Bound::Excluded(end) => end.saturating_sub(1),
        Bound::Unbounded => SequenceNumber::MAX.0,
    };
    let last = SequenceNumber::MAX.0;
    (SequenceNumber(from.clamp(1, last)), SequenceNumber(if from > last { 0 } else { to.min(last) }))
}

/// The parts of a journal's state that determine which events a replay returns.
#[derive(Clone, Copy)]
struct State {
    end: ReplayEnd,
    /// Events up to this number are permanently deleted.
    removed_to: SequenceNumber,
}

/// The resume point of a replay.
///
/// Sequence numbers only increase, so up to the original highest number the journal changes only by deletion. A reopened stream
/// requests no more than that range, and so returns the same events unless some of the remaining ones were deleted.
pub(crate) struct ReplayCursor {
    request: ReplayRequest,
    target: Target,
    /// The state being replayed, as reported by the first stream that delivered anything.
    state: Option<State>,
    /// Whether anything from that state was delivered, in which case the rest must come from the same state.
    has_started: bool,
    /// Whether the next message is the first of its stream.
    is_opening: bool,
    is_done: bool,
    /// Only the first attempt is an inline read, because it may have failed due to requests ahead of it in the pipeline.
    has_attempted: bool,
}

impl ReplayCursor {
    pub(crate) fn new(request: ReplayRequest) -> Self {
        let target = request.journal.read_target();
        Self { request, target, state: None, has_started: false, is_opening: true, is_done: false, has_attempted: false }
    }

    /// Marks the replay as started, because a snapshot of the same state was already delivered.
    pub(crate) fn after_snapshot(self) -> Self {
        Self { has_started: true, ..self }
    }

    /// The last sequence number that the replay may still return.
    fn last(&self) -> SequenceNumber {
        self.state.map_or(self.request.to, |state| self.request.to.min(state.end.highest))
    }

    /// The freshness to request. A node that resumes a replay must have all its events, however weak the original freshness was.
    fn freshness(&self) -> Freshness {
        match self.request.journal.freshness() {
            Freshness::AtLeast(_) | Freshness::Local if self.state.is_some() => Freshness::AtLeast(self.last().0),
            requested => requested,
        }
    }

    /// The sequence number up to which events are omitted in `state`.
    fn hidden_to(&self, state: State) -> SequenceNumber {
        if self.request.include_deleted { state.removed_to } else { state.end.deleted_to }
    }

    /// Records the state reported by a new stream, and checks that it can continue the replay.
    fn opened(&mut self, state: State) -> Result<(), Error> {
        self.is_opening = false;
        let Some(first) = self.state else {
            self.state = Some(state);
            return Ok(());
        };
        let (from, last) = (self.request.from.max(SequenceNumber(self.hidden_to(first).0 + 1)), self.last());
        if from > last || self.request.max == 0 {
            // Only the end marker remains.
            return Ok(());
        }
        if state.end.highest < last {
            return Err(shorter_history(format_args!(
                "the journal ends at sequence number {}, but had reached {last}",
                state.end.highest
            )));
        }
        if self.hidden_to(state) >= from {
            let message = format!("events from sequence number {from} onward were deleted while the replay was reconnecting");
            return Err(Error::Gone { message });
        }
        Ok(())
    }
}

impl Cursor for ReplayCursor {
    type Message = v1::ReplayResponse;
    type Item = StoredEvent;
    type Mark = Option<ReplayEnd>;

    fn client(&self) -> &Client {
        self.request.journal.client()
    }

    fn target(&self) -> Target {
        self.target.clone()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<v1::ReplayResponse>, Failed>> {
        let request = cairn_api::Replay {
            persistence_id: self.request.journal.persistence_id().clone(),
            from: self.request.from,
            to: self.last(),
            max: self.request.max,
            include_deleted: self.request.include_deleted,
            skipped: self.request.skipped,
            freshness: self.freshness(),
            whole_writes: true,
        };
        let (request, has_attempted) = (v1::ReplayRequest::from(request), std::mem::replace(&mut self.has_attempted, true));
        let call_deadline = self.client().call_deadline();
        Box::pin(async move {
            if !has_attempted
                && let Some(messages) = node.read_inline(RequestKind::Replay, &request, call_deadline).await?.into_messages()
            {
                return Ok(futures::stream::iter(messages).boxed());
            }
            let replayed = node.journal_streams().replay(node.request(request)).await;
            Ok(replayed?.into_inner().boxed())
        })
    }

    fn take(&mut self, message: v1::ReplayResponse) -> Result<Vec<StoredEvent>, Error> {
        if self.is_opening {
            let state = message.state.ok_or_else(|| Error::protocol("the first replay message has no journal state"))?;
            let end =
                ReplayEnd { highest: number("highest", state.highest)?, deleted_to: number("deleted_to", state.deleted_to)? };
            self.opened(State { end, removed_to: number("removed_to", state.removed_to)? })?;
        }
        let mut events = message.events.decode().map_err(Error::unreadable)?;
        for stored in &mut events {
            // Set the flag from the replayed state, ignoring later deletions.
            stored.deleted = self.state.is_some_and(|state| stored.event.sequence_number <= state.end.deleted_to);
        }
        if let Some(last) = events.last() {
            if events[0].event.sequence_number < self.request.from || events.len() as u64 > self.request.max {
                return Err(Error::protocol("received events outside the requested range"));
            }
            // Resume after the last event. If that has the maximum number, nothing follows it.
            self.request.from = SequenceNumber(last.event.sequence_number.0 + 1);
            self.request.max -= events.len() as u64;
            self.has_started = true;
        }
        self.is_done = message.end.is_some();
        Ok(events)
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn mark(&self) -> Option<ReplayEnd> {
        self.state.filter(|_| self.is_done).map(|state| state.end)
    }

    /// The end state is reported only after the last event.
    fn mark_after(_: &StoredEvent) -> Option<Option<ReplayEnd>> {
        None
    }

    fn idle_timeout(&self) -> Duration {
        self.client().router().idle_timeout(self.client().call_deadline())
    }

    fn broken(&mut self) {
        self.is_opening = true;
        if !self.has_started {
            self.state = None;
        }
    }
}

pub(crate) fn number(field: &'static str, number: i64) -> Result<SequenceNumber, Error> {
    cairn_api::sequence_number(field, number).map_err(Error::unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryCairn;

    #[tokio::test]
    async fn local_replay_resumes_only_on_a_caught_up_replica() {
        let journal = MemoryCairn::new().client().journal("account").expect("valid id").with_freshness(Freshness::Local);
        for (to, last) in [(u64::MAX, 10), (7, 7)] {
            let mut cursor = ReplayCursor::new(journal.replay(..=to)).after_snapshot();
            assert_eq!(cursor.freshness(), Freshness::Local);
            let state = Some(v1::ReplayEnd { highest: 10, ..v1::ReplayEnd::default() });
            cursor.take(v1::ReplayResponse { state, ..v1::ReplayResponse::default() }).expect("a first message");
            cursor.broken();
            assert_eq!(cursor.freshness(), Freshness::AtLeast(last));
        }
    }
}
