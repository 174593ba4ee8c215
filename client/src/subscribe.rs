//! Subscribe: streams the events of all shards, with one offset to resume from.

use std::future::ready;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use cairn_api::{Offset, v1};
use cairn_machine::{Invalid, PersistenceId, Position, StoredEvent, Timestamp};
use futures::StreamExt;
use futures::future::BoxFuture;

use crate::client::Client;
use crate::error::Error;
use crate::limits::FOLLOW_IDLE_TIMEOUT;
use crate::offset::SubscriptionOffset;
use crate::routing::router::Target;
use crate::stream::resumable::{Cursor, Messages, ResumableStream, stream_of};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;

/// A builder for a subscription to all shards. Returned by [`Cairn::subscribe`](crate::Cairn::subscribe). An event must
/// match every filter that is set.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `start` is called"]
pub struct SubscribeRequest {
    client: Client,
    target: Target,
    /// All but the tag and the offset.
    request: v1::SubscribeRequest,
    tag: Option<String>,
    after: SubscriptionOffset,
}

impl SubscribeRequest {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            target: Target::Any,
            request: v1::SubscribeRequest::default(),
            tag: None,
            after: SubscriptionOffset::START,
        }
    }

    /// Resumes after an offset. It also passes events that did not match, so it records the filter that it was received with,
    /// and only the slice range may be narrowed. An offset of [`Cairn::offset_at`](crate::Cairn::offset_at) suits any filter.
    ///
    /// An offset of another filter or cluster, or one that is ahead, makes the stream fail with [`Error::Invalid`]. A restored
    /// cluster accepts the offsets of the original up to the restore point, and fails with [`Error::Rewind`] for later ones.
    pub fn after(mut self, offset: SubscriptionOffset) -> Self {
        self.after = offset;
        self
    }

    /// Selects only the events with this tag, replacing any tag set earlier.
    ///
    /// An empty tag makes the stream fail with [`Error::Invalid`].
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tag = Some(tag.into());
        self
    }

    /// Selects only the events of journals in the slices `first..=last`.
    pub fn slices(mut self, first: u16, last: u16) -> Self {
        (self.request.slice_min, self.request.slice_max) = (Some(first.into()), Some(last.into()));
        self
    }

    /// Selects only the events of journals whose persistence id starts with `prefix`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.request.persistence_id_prefix = prefix.into();
        self
    }

    /// Selects only the events at or after this time. The events before them are not scanned.
    pub fn since(mut self, time: Timestamp) -> Self {
        self.request.since_micros = Some(time.0);
        self
    }

    /// Selects only the events at or before this time. An import can add more, so only [`current`](Self::current) ends the stream.
    pub fn until(mut self, time: Timestamp) -> Self {
        self.request.until_micros = Some(time.0);
        self
    }

    /// Includes skipped events, and sets [`StoredEvent::repair`]. Their content needs the `admin` grant. Nodes before version 0.4
    /// ignore this.
    pub fn include_skipped(mut self) -> Self {
        self.request.include_skipped = true;
        self
    }

    /// Includes logically deleted events, with [`StoredEvent::deleted`] set.
    pub fn include_deleted(mut self) -> Self {
        self.request.include_deleted = true;
        self
    }

    /// Ends the stream after the events that were stored when it was opened, instead of waiting for new ones. After a connection
    /// failure, it also includes the events that were stored until it reconnected.
    pub fn current(mut self) -> Self {
        self.request.current = true;
        self
    }

    /// Reads only from the node at `address` (`host:port`).
    pub fn at(mut self, address: impl Into<String>) -> Self {
        self.target = Target::Address(address.into());
        self
    }

    /// Creates the stream. It connects when it is first polled.
    #[must_use]
    pub fn start(self) -> Subscription {
        let released_to = self.after.clone();
        let cursor = SubscriptionCursor { released_to, rest: self, held: Vec::new(), is_done: false, has_rewound: false };
        Subscription { inner: ResumableStream::new(cursor) }
    }
}

/// An item of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscribedEvent {
    /// The persistence id of the journal.
    pub persistence_id: PersistenceId,
    /// The event.
    pub stored: StoredEvent,
    /// The offset that resumes after this event.
    pub offset: SubscriptionOffset,
}

impl SubscribedEvent {
    fn is_of_one_write(&self, other: &Self) -> bool {
        self.stored.write_first == other.stored.write_first && self.persistence_id == other.persistence_id
    }
}

/// A subscription to the events of all shards. Returned by [`SubscribeRequest::start`].
///
/// The events of one journal arrive in order, each once. There is no order between shards, but no event comes between those of an
/// atomic write. Events that are deleted before they are read are skipped. Like [`Follow`](crate::Follow), it resumes
/// automatically on any node, and holds back an atomic write until its last event has arrived.
#[derive(derive_more::Debug)]
#[debug("Subscription {{ .. }}")]
pub struct Subscription {
    inner: ResumableStream<SubscriptionCursor>,
}

stream_of!(Subscription, SubscribedEvent);

impl Subscription {
    /// Returns the offset after the delivered events. While the stream is polled, it also advances past skipped events. Pass it
    /// to [`SubscribeRequest::after`] to resume the subscription.
    #[must_use]
    pub fn offset(&self) -> &SubscriptionOffset {
        self.inner.mark()
    }
}

struct SubscriptionCursor {
    /// The request for what follows the last message.
    rest: SubscribeRequest,
    /// The received events of an unfinished atomic write.
    held: Vec<SubscribedEvent>,
    /// The offset before `held`.
    released_to: SubscriptionOffset,
    is_done: bool,
    has_rewound: bool,
}

impl SubscriptionCursor {
    /// Whether `next` is the event that the last message announced.
    fn is_continued_by(&self, next: Option<&SubscribedEvent>) -> Result<bool, Invalid> {
        let Some((last, next)) = self.held.last().zip(next) else { return Ok(false) };
        let offset = Offset::from_bytes(self.rest.after.as_bytes())?;
        let awaited = Position(offset.positions()[usize::from(offset.next_shard().0)].0 + 1);
        Ok(last.is_of_one_write(next) && next.stored.position == awaited)
    }
}

impl Cursor for SubscriptionCursor {
    type Message = v1::SubscribeResponse;
    type Item = SubscribedEvent;
    type Mark = SubscriptionOffset;

    fn client(&self) -> &Client {
        &self.rest.client
    }

    fn target(&self) -> Target {
        self.rest.target.clone()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<v1::SubscribeResponse>, Failed>> {
        let SubscribeRequest { request, tag, after, .. } = &self.rest;
        if tag.as_deref() == Some("") {
            // On the wire, an empty tag means all events.
            let empty = Invalid::Field { field: "tag", reason: "must not be empty" };
            return Box::pin(ready(Err(Failed::Responded(Box::new(empty.into())))));
        }
        let (tag, offset) = (tag.clone().unwrap_or_default(), Bytes::copy_from_slice(after.as_bytes()));
        let request = v1::SubscribeRequest { tag, offset, ..request.clone() };
        Box::pin(async move {
            let (mut subscriptions, permit) = node.subscriptions();
            let opened = subscriptions.subscribe(node.request(request)).await?;
            let hold_permit = move |message| {
                let _permit = &permit;
                message
            };
            Ok(opened.into_inner().map(hold_permit).boxed())
        })
    }

    fn take(&mut self, message: v1::SubscribeResponse) -> Result<Vec<SubscribedEvent>, Error> {
        if message.offset.is_empty() {
            return Err(Error::protocol("a message of a subscription has no offset"));
        }
        let mut events = Vec::with_capacity(message.events.len());
        for decoded in message.decoded_events() {
            let (persistence_id, stored, offset) = decoded.map_err(Error::unreadable)?;
            events.push(SubscribedEvent { persistence_id, stored, offset: SubscriptionOffset::received(offset) });
        }
        if self.is_continued_by(events.first()).map_err(Error::unreadable)? {
            self.held.append(&mut events);
            std::mem::swap(&mut self.held, &mut events);
        } else if !self.held.is_empty() {
            // A deletion of the announced event takes the held ones too, but a skip does not. Only the node knows which it was.
            self.held.clear();
            (self.rest.after, self.has_rewound) = (self.released_to.clone(), true);
            return Ok(Vec::new());
        }
        self.rest.after = SubscriptionOffset::received(&message.offset);
        self.is_done = message.caught_up && self.rest.request.current;
        match events.last().filter(|_| message.write_continues) {
            None => self.released_to = self.rest.after.clone(),
            Some(last) => match events.partition_point(|event| !event.is_of_one_write(last)) {
                0 => std::mem::swap(&mut self.held, &mut events),
                begin => (self.released_to, self.held) = (events[begin - 1].offset.clone(), events.split_off(begin)),
            },
        }
        Ok(events)
    }

    fn take_rewind(&mut self) -> bool {
        std::mem::take(&mut self.has_rewound)
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn mark(&self) -> SubscriptionOffset {
        self.released_to.clone()
    }

    fn mark_after(event: &SubscribedEvent) -> Option<SubscriptionOffset> {
        Some(event.offset.clone())
    }

    fn idle_timeout(&self) -> Duration {
        FOLLOW_IDLE_TIMEOUT
    }
}

impl SubscriptionOffset {
    /// Restores an offset from its [bytes](Self::as_bytes).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the bytes are not an offset.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        if !bytes.is_empty() {
            Offset::from_bytes(bytes)?;
        }
        Ok(Self::received(bytes))
    }
}

impl FromStr for SubscriptionOffset {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid =
            |error| Error::Invalid { message: format!("offset: not the Base64 string of a subscription's offset: {error}") };
        Self::from_bytes(&BASE64_STANDARD.decode(text).map_err(invalid)?)
    }
}

impl TryFrom<String> for SubscriptionOffset {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}
