//! Subscriptions: streams that tail a journal or a shard, yielding stored events first and then new ones.

mod write_buffer;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1;
use cairn_machine::{Beginning, Invalid, PersistenceId, Position, SequenceNumber, ShardId, StoredEvent};
use futures::StreamExt;
use futures::future::BoxFuture;

use crate::client::Client;
use crate::error::Error;
use crate::journal::Journal;
use crate::limits::FOLLOW_IDLE_TIMEOUT;
use crate::replay::number;
use crate::routing::router::Target;
use crate::stream::resumable::{Cursor, Messages, ResumableStream, shorter_history, stream_of};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;
use write_buffer::WriteBuffer;

impl Journal {
    /// Subscribes to the journal: yields the stored events starting at `from`, then new events until the stream is dropped.
    #[must_use]
    pub fn follow(&self, from: u64) -> Follow {
        let from = SequenceNumber(from.clamp(1, SequenceNumber::MAX.0 + 1));
        let buffer = WriteBuffer::<StoredEvent>::new(|event| event.position, |one, other| one.write_first == other.write_first);
        let cursor = JournalCursor { target: self.read_target(), journal: self.clone(), from, buffer, has_rewound: false };
        Follow { inner: ResumableStream::new(cursor) }
    }
}

/// A subscription that tails one journal. Returned by [`Journal::follow`].
///
/// The stream yields the stored events from a sequence number onward, then new events as they are written. Events that are
/// deleted before they are read are skipped. The first events of an atomic write are held back until its last event has arrived.
///
/// # Failures
///
/// The stream resumes automatically after a connection failure, and moves to another node if its node stops receiving new writes.
/// It ends with an error if an outage lasts longer than the client's deadline. Loss of quorum counts as an outage even if nothing
/// is being written: the remaining nodes cannot know about new events, and report this within 10 s.
///
/// # Memory
///
/// An open stream retains a buffer the size of its largest message, which is one page of events or one larger event.
#[derive(derive_more::Debug)]
#[debug("Follow {{ .. }}")]
pub struct Follow {
    inner: ResumableStream<JournalCursor>,
}

stream_of!(Follow, StoredEvent);

impl Follow {
    /// Returns the sequence number up to which the journal has been consumed. It also advances past skipped events.
    #[must_use]
    pub fn followed_to(&self) -> SequenceNumber {
        *self.inner.mark()
    }
}

struct JournalCursor {
    journal: Journal,
    target: Target,
    from: SequenceNumber,
    buffer: WriteBuffer<StoredEvent>,
    has_rewound: bool,
}

impl Cursor for JournalCursor {
    type Message = v1::FollowResponse;
    type Item = StoredEvent;
    type Mark = SequenceNumber;

    fn client(&self) -> &Client {
        self.journal.client()
    }

    fn target(&self) -> Target {
        self.target.clone()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<v1::FollowResponse>, Failed>> {
        let persistence_id = self.journal.persistence_id().as_str().to_owned();
        let request = v1::FollowRequest { persistence_id, from: self.from.to_wire() };
        Box::pin(async move {
            let followed = node.follows().follow(node.request(request)).await;
            Ok(followed?.into_inner().boxed())
        })
    }

    fn take(&mut self, message: v1::FollowResponse) -> Result<Vec<StoredEvent>, Error> {
        // A number above the maximum cannot be requested, so the node starts at the maximum, which was already delivered.
        if self.from > SequenceNumber::MAX {
            return Ok(Vec::new());
        }
        let events = message.events.into_iter().map(stored_event).collect::<Result<Vec<_>, _>>()?;
        if events.first().is_some_and(|first| first.event.sequence_number < self.from) {
            return Err(Error::protocol("received events outside the requested range"));
        }
        let last = events.last().map_or(SequenceNumber(0), |last| last.event.sequence_number);
        let followed_to = number("followed_to", message.followed_to)?.max(last);
        if followed_to < self.from {
            return Ok(Vec::new());
        }
        self.from = SequenceNumber(followed_to.0 + 1);
        Ok(self.buffer.pass(events, message.write_goes_on_at.map(position).transpose()?).unwrap_or_else(|held| {
            (self.from, self.has_rewound) = (held.event.sequence_number, true);
            Vec::new()
        }))
    }

    fn take_rewind(&mut self) -> bool {
        std::mem::take(&mut self.has_rewound)
    }

    fn is_done(&self) -> bool {
        false
    }

    fn mark(&self) -> SequenceNumber {
        SequenceNumber(self.buffer.first().map_or(self.from, |held| held.event.sequence_number).0 - 1)
    }

    fn mark_after(event: &StoredEvent) -> Option<SequenceNumber> {
        Some(event.event.sequence_number)
    }

    fn idle_timeout(&self) -> Duration {
        FOLLOW_IDLE_TIMEOUT
    }
}

/// An event together with the journal that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardEvent {
    /// The persistence id of the journal.
    pub persistence_id: PersistenceId,
    /// The event.
    pub stored: StoredEvent,
}

/// An item of a shard subscription: a [`ShardEvent`], or the [`Beginning`] (first position) of a journal.
pub trait InShard: Sized + Send + Sync + 'static {
    /// Whether the subscription requests journal beginnings instead of events.
    const IS_BEGINNING: bool;

    /// Decodes the items in a response message.
    ///
    /// # Errors
    ///
    /// [`Error::Protocol`] if the message is malformed.
    fn read(message: v1::FollowShardResponse) -> Result<Vec<Self>, Error>;

    /// Returns the item's position in the shard.
    fn position(&self) -> Position;

    /// Returns `true` if both items are events of the same atomic write.
    fn is_of_one_write(&self, other: &Self) -> bool;
}

impl InShard for ShardEvent {
    const IS_BEGINNING: bool = false;

    fn read(message: v1::FollowShardResponse) -> Result<Vec<Self>, Error> {
        let mut events = Vec::with_capacity(message.events.len());
        for event in message.decoded_events() {
            let (persistence_id, stored) = event.map_err(Error::unreadable)?;
            events.push(Self { persistence_id, stored });
        }
        Ok(events)
    }

    fn position(&self) -> Position {
        self.stored.position
    }

    fn is_of_one_write(&self, other: &Self) -> bool {
        self.stored.write_first == other.stored.write_first && self.persistence_id == other.persistence_id
    }
}

impl InShard for Beginning {
    const IS_BEGINNING: bool = true;

    fn read(message: v1::FollowShardResponse) -> Result<Vec<Self>, Error> {
        let beginnings = message.beginnings.into_iter().map(Self::try_from);
        beginnings.collect::<Result<_, _>>().map_err(Error::unreadable)
    }

    fn position(&self) -> Position {
        self.position
    }

    fn is_of_one_write(&self, _: &Self) -> bool {
        false
    }
}

/// A subscription that tails a shard. Returned by [`FollowShardRequest::start`].
///
/// The stream yields the shard's events, or its newly created journals, exactly once and in commit order. Events that are deleted
/// before they are read are skipped without an error. Like [`Follow`], it resumes automatically, and holds back an atomic write
/// until its last event has arrived.
#[derive(derive_more::Debug)]
#[debug("FollowShard {{ .. }}")]
pub struct FollowShard<T: InShard = ShardEvent> {
    inner: ResumableStream<ShardCursor<T>>,
}

stream_of!(FollowShard<T: InShard>, T);

impl<T: InShard> FollowShard<T> {
    /// Returns the position up to which the shard has been consumed, including skipped events. Pass it as `after` to resume the
    /// subscription.
    #[must_use]
    pub fn followed_to(&self) -> Position {
        *self.inner.mark()
    }
}

/// A builder for a shard subscription. Returned by [`Cairn::follow_shard`](crate::Cairn::follow_shard) and
/// [`Cairn::follow_beginnings`](crate::Cairn::follow_beginnings).
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `start` is called"]
pub struct FollowShardRequest<T = ShardEvent> {
    cursor: ShardCursor<T>,
}

impl FollowShardRequest {
    /// Selects only the events with this tag, replacing any tag set earlier. Use one stream per tag.
    ///
    /// An empty tag makes the stream fail with [`Error::Invalid`].
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.cursor.request.tag = Some(tag.into());
        self
    }

    /// Selects only the events of journals in the slices `first..=last`.
    pub fn slices(mut self, first: u16, last: u16) -> Self {
        self.cursor.request.slices = Some((first, last));
        self
    }
}

impl<T: InShard> FollowShardRequest<T> {
    pub(crate) fn new(client: Client, shard: ShardId, after: Position) -> Self {
        let (target, beginnings) = (Target::Shard(shard), T::IS_BEGINNING);
        let request = cairn_api::FollowShard { shard, after, tag: None, slices: None, current: false, beginnings };
        let buffer = WriteBuffer::new(T::position, T::is_of_one_write);
        Self { cursor: ShardCursor { client, target, request, state_to: None, is_done: false, buffer, has_rewound: false } }
    }

    /// Ends the stream at the position that the shard had when the stream was first opened, instead of waiting for new events.
    /// Reconnecting does not move that position.
    pub fn current(mut self) -> Self {
        self.cursor.request.current = true;
        self
    }

    /// Reads only from the node at `address` (`host:port`).
    pub fn at(mut self, address: impl Into<String>) -> Self {
        self.cursor.target = Target::Address(address.into());
        self
    }

    /// Creates the stream. It connects when it is first polled.
    #[must_use]
    pub fn start(self) -> FollowShard<T> {
        FollowShard { inner: ResumableStream::new(self.cursor) }
    }
}

#[derive(Clone, Debug)]
struct ShardCursor<T> {
    client: Client,
    target: Target,
    request: cairn_api::FollowShard,
    /// The end position of a `current` query, as reported by the first stream. A reopened stream would report a later one.
    state_to: Option<Position>,
    is_done: bool,
    buffer: WriteBuffer<T>,
    has_rewound: bool,
}

impl<T: InShard> Cursor for ShardCursor<T> {
    type Message = v1::FollowShardResponse;
    type Item = T;
    type Mark = Position;

    fn client(&self) -> &Client {
        &self.client
    }

    fn target(&self) -> Target {
        self.target.clone()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<v1::FollowShardResponse>, Failed>> {
        if self.request.tag.as_deref() == Some("") {
            // On the wire, an empty tag means all events.
            let empty = Invalid::Field { field: "tag", reason: "must not be empty" };
            return Box::pin(ready(Err(Failed::Responded(Box::new(empty.into())))));
        }
        let request = v1::FollowShardRequest::from(self.request.clone());
        Box::pin(async move {
            let (wide, permit) = if T::IS_BEGINNING { None } else { node.wide_follows() }.unzip();
            let followed = wide.unwrap_or_else(|| node.follows()).follow_shard(node.request(request)).await?;
            let hold_permit = move |message| {
                let _permit = &permit;
                message
            };
            Ok(followed.into_inner().map(hold_permit).boxed())
        })
    }

    fn take(&mut self, message: v1::FollowShardResponse) -> Result<Vec<T>, Error> {
        if let Some(now) = message.state_to.map(position).transpose()? {
            let first = *self.state_to.get_or_insert(now);
            if now < first {
                return Err(shorter_history(format_args!("the shard ends at position {now}, but had reached {first}")));
            }
        }
        let mut followed_to = position(message.followed_to)?;
        self.is_done = message.end && self.request.current;
        let continues_at = message.write_goes_on_at.map(position).transpose()?;
        let mut items = T::read(message)?;
        if items.first().is_some_and(|first| first.position() <= self.request.after) {
            return Err(Error::protocol("received events outside the requested range"));
        }
        followed_to = items.last().map_or(followed_to, |last| followed_to.max(last.position()));
        if let Some(state_to) = self.state_to {
            items.retain(|item| item.position() <= state_to);
            self.is_done |= followed_to >= state_to;
            followed_to = followed_to.min(state_to);
        }
        if followed_to <= self.request.after {
            return Ok(Vec::new());
        }
        self.request.after = followed_to;
        // The end position is a write boundary. A write that is split beyond it was filtered out above.
        Ok(self.buffer.pass(items, continues_at.filter(|_| !self.is_done)).unwrap_or_else(|held| {
            (self.request.after, self.is_done, self.has_rewound) = (Position(held.position().0 - 1), false, true);
            Vec::new()
        }))
    }

    fn take_rewind(&mut self) -> bool {
        std::mem::take(&mut self.has_rewound)
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn mark(&self) -> Position {
        self.buffer.first().map_or(self.request.after, |held| Position(held.position().0 - 1))
    }

    fn mark_after(item: &T) -> Option<Position> {
        Some(item.position())
    }

    fn idle_timeout(&self) -> Duration {
        FOLLOW_IDLE_TIMEOUT
    }
}

fn position(position: i64) -> Result<Position, Error> {
    u64::try_from(position).map(Position).map_err(|_| Error::protocol("received a negative position"))
}

fn stored_event(event: v1::StoredEvent) -> Result<StoredEvent, Error> {
    StoredEvent::try_from(event).map_err(Error::unreadable)
}
