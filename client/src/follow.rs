//! Following: the events that are there, and then those to come.

mod write_buffer;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1;
use cairn_machine::{Beginning, Invalid, PersistenceId, Position, SequenceNumber, ShardId, StoredEvent};
use futures::StreamExt;
use futures::future::BoxFuture;

use crate::cairn::Cairn;
use crate::error::Error;
use crate::journal::Journal;
use crate::limits::FOLLOW_SILENCE_MAX;
use crate::replay::number;
use crate::routing::attempt::Failed;
use crate::routing::router::Target;
use crate::stream::resumable::{Cursor, Flow, Messages, shorter_history, stream_of};
use crate::transport::node_channels::Node;
use write_buffer::HeldBack;

/// The events of a journal from a number on, and then those to come; goes on by itself after a broken connection, and elsewhere if its node
/// hears no more of what is written. An outage that is longer than the client's deadline ends it with an error. So does a quorum that is
/// lost for so long, also where nothing is written: the nodes that are left cannot know what comes, and say so within ten seconds.
///
/// What is deleted before it is read is passed over. The beginning of an atomic write is handed out only when its end is here, too.
///
/// While its stream is open it keeps the memory that its largest message took: a page of events, or one event that is larger.
#[derive(derive_more::Debug)]
#[debug("Follow {{ .. }}")]
pub struct Follow {
    flow: Flow<JournalCursor>,
}

stream_of!(Follow, StoredEvent);

impl Follow {
    pub(crate) fn new(journal: Journal, from: u64) -> Self {
        let from = SequenceNumber(from.clamp(1, SequenceNumber::MAX.0 + 1));
        let held_back = HeldBack::<StoredEvent>::new(|event| event.position, |one, other| one.write_first == other.write_first);
        Self { flow: Flow::new(JournalCursor { target: journal.read_target(), journal, from, held_back }) }
    }

    /// How far it has come with what it has handed out, also where there was nothing to show.
    #[must_use]
    pub fn followed_to(&self) -> SequenceNumber {
        *self.flow.mark()
    }
}

struct JournalCursor {
    journal: Journal,
    target: Target,
    from: SequenceNumber,
    held_back: HeldBack<StoredEvent>,
}

impl Cursor for JournalCursor {
    type Message = v1::FollowResponse;
    type Item = StoredEvent;
    type Mark = SequenceNumber;

    fn client(&self) -> &Cairn {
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
        // What lies behind the last number cannot be asked for: the node begins with that one.
        if self.from > SequenceNumber::MAX {
            return Ok(Vec::new());
        }
        let events = message.events.into_iter().map(stored_event).collect::<Result<Vec<_>, _>>()?;
        if events.first().is_some_and(|first| first.event.sequence_number < self.from) {
            return Err(Error::protocol("events that were not asked for"));
        }
        let last = events.last().map_or(SequenceNumber(0), |last| last.event.sequence_number);
        let followed_to = number("followed_to", message.followed_to)?.max(last);
        if followed_to < self.from {
            return Ok(Vec::new());
        }
        self.from = SequenceNumber(followed_to.0 + 1);
        Ok(self.held_back.pass(events, message.write_goes_on_at.map(position).transpose()?))
    }

    fn is_done(&self) -> bool {
        false
    }

    fn mark(&self) -> SequenceNumber {
        SequenceNumber(self.held_back.first().map_or(self.from, |held| held.event.sequence_number).0 - 1)
    }

    fn mark_behind(event: &StoredEvent) -> Option<SequenceNumber> {
        Some(event.event.sequence_number)
    }

    fn silence_max(&self) -> Duration {
        FOLLOW_SILENCE_MAX
    }
}

/// An event with its journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardEvent {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The event.
    pub stored: StoredEvent,
}

/// What a follower of a shard is shown, each at its position: events, or the beginnings of journals.
pub trait InShard: Sized + Send + Sync + 'static {
    /// Whether beginnings are asked for.
    const IS_BEGINNING: bool;

    /// What a message shows.
    ///
    /// # Errors
    /// [`Error::Protocol`] for what no server sends.
    fn read(message: v1::FollowShardResponse) -> Result<Vec<Self>, Error>;

    /// Where it stands.
    fn position(&self) -> Position;

    /// Whether both are events of the same atomic write.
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

/// The events of a shard, or the journals that begin there, in commit order, each once; events that are deleted before they are read are passed
/// over without an error. It goes on by itself as [`Follow`] does, and as that hands out no beginning of an atomic write without its end.
#[derive(derive_more::Debug)]
#[debug("FollowShard {{ .. }}")]
pub struct FollowShard<T: InShard = ShardEvent> {
    flow: Flow<ShardCursor<T>>,
}

stream_of!(FollowShard<T: InShard>, T);

impl<T: InShard> FollowShard<T> {
    /// How far it has come with what it has handed out, also where there was nothing to show: what to resume after.
    #[must_use]
    pub fn followed_to(&self) -> Position {
        *self.flow.mark()
    }
}

/// What of a shard to follow.
#[derive(Clone, Debug)]
#[must_use = "nothing is read before it is started"]
pub struct FollowShardRequest<T = ShardEvent> {
    cursor: ShardCursor<T>,
}

impl FollowShardRequest {
    /// Only events with this tag, in the place of one that was named before: two tags take two streams. None has an empty one: asking for that is [`Error::Invalid`].
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.cursor.request.tag = Some(tag.into());
        self
    }

    /// Only events of journals in these slices, both inclusive.
    pub fn slices(mut self, first: u16, last: u16) -> Self {
        self.cursor.request.slices = Some((first, last));
        self
    }
}

impl<T: InShard> FollowShardRequest<T> {
    pub(crate) fn new(client: Cairn, shard: ShardId, after: Position) -> Self {
        let (target, beginnings) = (Target::Shard(shard), T::IS_BEGINNING);
        let request = cairn_api::FollowShard { shard, after, tag: None, slices: None, current: false, beginnings };
        let held_back = HeldBack::new(T::position, T::is_of_one_write);
        Self { cursor: ShardCursor { client, target, request, state_to: None, is_done: false, held_back } }
    }

    /// Ends at the state of the shard when the stream is opened, instead of waiting for more, however often its connection breaks.
    pub fn current(mut self) -> Self {
        self.cursor.request.current = true;
        self
    }

    /// Reads from this node alone: `host:port`.
    pub fn at(mut self, address: impl Into<String>) -> Self {
        self.cursor.target = Target::Address(address.into());
        self
    }

    /// Gives the follow. It begins when it is first polled.
    #[must_use]
    pub fn start(self) -> FollowShard<T> {
        FollowShard { flow: Flow::new(self.cursor) }
    }
}

#[derive(Clone, Debug)]
struct ShardCursor<T> {
    client: Cairn,
    target: Target,
    request: cairn_api::FollowShard,
    /// The newest position of the state that is asked for, as the first stream says: one that is opened anew is of a later state.
    state_to: Option<Position>,
    is_done: bool,
    held_back: HeldBack<T>,
}

impl<T: InShard> Cursor for ShardCursor<T> {
    type Message = v1::FollowShardResponse;
    type Item = T;
    type Mark = Position;

    fn client(&self) -> &Cairn {
        &self.client
    }

    fn target(&self) -> Target {
        self.target.clone()
    }

    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<v1::FollowShardResponse>, Failed>> {
        if self.request.tag.as_deref() == Some("") {
            // In a request this means all events.
            let empty = Invalid::Field { field: "tag", reason: "empty: no event has it" };
            return Box::pin(ready(Err(Failed::Answered(Box::new(empty.into())))));
        }
        let request = v1::FollowShardRequest::from(self.request.clone());
        Box::pin(async move {
            let (wide, place) = if T::IS_BEGINNING { None } else { node.wide_follows() }.unzip();
            let followed = wide.unwrap_or_else(|| node.follows()).follow_shard(node.request(request)).await?;
            let keeping_its_place = move |message| {
                let _place = &place;
                message
            };
            Ok(followed.into_inner().map(keeping_its_place).boxed())
        })
    }

    fn take(&mut self, message: v1::FollowShardResponse) -> Result<Vec<T>, Error> {
        if let Some(now) = message.state_to.map(position).transpose()? {
            let first = *self.state_to.get_or_insert(now);
            if now < first {
                return Err(shorter_history(format_args!("the shard ends at position {now}, and had {first}")));
            }
        }
        let mut followed_to = position(message.followed_to)?;
        self.is_done = message.end && self.request.current;
        let goes_on_at = message.write_goes_on_at.map(position).transpose()?;
        let mut shown = T::read(message)?;
        if shown.first().is_some_and(|first| first.position() <= self.request.after) {
            return Err(Error::protocol("events that were not asked for"));
        }
        followed_to = shown.last().map_or(followed_to, |last| followed_to.max(last.position()));
        if let Some(state_to) = self.state_to {
            shown.retain(|item| item.position() <= state_to);
            self.is_done |= followed_to >= state_to;
            followed_to = followed_to.min(state_to);
        }
        if followed_to <= self.request.after {
            return Ok(Vec::new());
        }
        self.request.after = followed_to;
        // A state ends with a write: one that is cut behind it is not shown.
        Ok(self.held_back.pass(shown, goes_on_at.filter(|_| !self.is_done)))
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn mark(&self) -> Position {
        self.held_back.first().map_or(self.request.after, |held| Position(held.position().0 - 1))
    }

    fn mark_behind(item: &T) -> Option<Position> {
        Some(item.position())
    }

    fn silence_max(&self) -> Duration {
        FOLLOW_SILENCE_MAX
    }
}

fn position(position: i64) -> Result<Position, Error> {
    u64::try_from(position).map(Position).map_err(|_| Error::protocol("a negative position"))
}

fn stored_event(event: v1::StoredEvent) -> Result<StoredEvent, Error> {
    StoredEvent::try_from(event).map_err(Error::unreadable)
}
