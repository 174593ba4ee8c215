//! Zero-copy `cairn.v1.FollowShardResponse` and `SubscribeResponse`: as in a replay, events stay encoded from the storage read
//! until the client decodes them.
//!
//! Messages and bytes share one wire type. The types mirror the layout of generated ones, and the schema remains the reference.
//!
//! Invariant: an invalid event is reported when it is decoded, not when the message is received.

use bytes::Bytes;
use cairn_machine::{Invalid, PersistenceId, Position, SequenceNumber, StoredEvent};

use crate::event::persistence_id;
use crate::offset::Offset;
use crate::v1::Beginning;
use crate::wire::event::{Field, MALFORMED, bytes_len, field, length_delimited_len, put_bytes, put_length};
use crate::wire::stored_event::{NO_EVENT, merge_stored, put_stored, stored_len};

// Field numbers of `cairn.v1.SubscribedEvent`. A `ShardEvent` has the first two.
const PERSISTENCE_ID: u32 = 1;
const EVENT: u32 = 2;
const OFFSET: u32 = 3;

/// One page of a shard subscription.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FollowShardResponse {
    /// Encoded `cairn.v1.ShardEvent` messages, in order. See [`EncodedShardEvents`] and [`Self::decoded_events`].
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub events: Vec<Bytes>,
    /// The position to resume after.
    #[prost(int64, tag = "2")]
    pub followed_to: i64,
    /// Set only in the last message of a `current` stream.
    #[prost(bool, tag = "3")]
    pub end: bool,
    /// Set only in a `current` stream: the highest position of the state at which the stream ends.
    #[prost(int64, optional, tag = "4")]
    pub state_to: Option<i64>,
    /// The first position of each journal. Only present if `beginnings` was requested.
    #[prost(message, repeated, tag = "5")]
    pub beginnings: Vec<Beginning>,
    /// Set only if the last event's atomic write continues in a later message: the position of its next event.
    #[prost(int64, optional, tag = "6")]
    pub write_goes_on_at: Option<i64>,
}

impl FollowShardResponse {
    /// Decodes each event with its persistence id, or yields its first invalid field. Payloads share memory with the message.
    pub fn decoded_events(&self) -> impl Iterator<Item = Result<(PersistenceId, StoredEvent), Invalid>> {
        self.events.iter().map(|message| decode(message).map(|(id, stored, _)| (id, stored)))
    }
}

/// One page of a subscription to all shards.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SubscribeResponse {
    /// Encoded `cairn.v1.SubscribedEvent` messages, in order. See [`Self::decoded_events`].
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub events: Vec<Bytes>,
    /// The offset after this message.
    #[prost(bytes = "bytes", tag = "2")]
    pub offset: Bytes,
    /// Whether the stream has delivered every event that was stored when the call began.
    #[prost(bool, tag = "3")]
    pub caught_up: bool,
    /// Whether the last event's atomic write continues in the next message.
    #[prost(bool, tag = "4")]
    pub write_continues: bool,
    /// With `write_continues`, the position of the write's next event.
    #[prost(int64, optional, tag = "5")]
    pub write_goes_on_at: Option<i64>,
}

impl SubscribeResponse {
    /// Like [`FollowShardResponse::decoded_events`], with the offset after each event.
    pub fn decoded_events(&self) -> impl Iterator<Item = Result<(PersistenceId, StoredEvent, &[u8]), Invalid>> {
        self.events.iter().map(decode)
    }
}

#[inline]
fn decode(message: &Bytes) -> Result<(PersistenceId, StoredEvent, &[u8]), Invalid> {
    let (mut rest, mut id, mut stored, mut has_event) = (&message[..], None, StoredEvent::default(), false);
    let mut offset = &[][..];
    while !rest.is_empty() {
        match field(&mut rest)? {
            Field::Bytes(PERSISTENCE_ID, bytes) => id = Some(persistence_id(bytes)?),
            Field::Bytes(EVENT, bytes) => has_event |= merge_stored(&mut stored, message, bytes)?,
            Field::Bytes(OFFSET, bytes) => offset = bytes,
            Field::Number(PERSISTENCE_ID | EVENT, _) | Field::Other(PERSISTENCE_ID | EVENT) => return Err(MALFORMED),
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    if !has_event {
        return Err(NO_EVENT);
    }
    Ok((id.map_or_else(|| persistence_id(""), Ok)?, stored, offset))
}

/// Encodes the events of a [`FollowShardResponse`] or a [`SubscribeResponse`] into one contiguous buffer.
#[derive(Debug, Default)]
pub struct EncodedShardEvents {
    all: Vec<u8>,
    pub(crate) events: Vec<Encoded>,
    /// The persistence id and the first number of the last event's atomic write.
    last_write: Option<(PersistenceId, SequenceNumber)>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoded {
    len: usize,
    pub position: Position,
    /// Whether the event before it, if there is one, belongs to another atomic write.
    pub starts_write: bool,
}

impl EncodedShardEvents {
    /// Turns them into `SubscribedEvent` messages. `advance` moves the offset over an event, and also gets the next one.
    pub(crate) fn with_offsets(
        self,
        offset: &mut Offset,
        mut advance: impl FnMut(&mut Offset, Encoded, Option<&Encoded>),
    ) -> Vec<Bytes> {
        let (mut rest, mut lengths) = (&self.all[..], Vec::with_capacity(self.events.len()));
        let mut all = Vec::with_capacity(rest.len() + self.events.len() * length_delimited_len(offset.encoded_len() + 2));
        for (index, event) in self.events.iter().enumerate() {
            advance(offset, *event, self.events.get(index + 1));
            let start = all.len();
            all.extend_from_slice(rest.split_off(..event.len).expect("it was encoded"));
            put_length(&mut all, OFFSET, offset.encoded_len());
            offset.put(&mut all);
            lengths.push(all.len() - start);
        }
        split(all, lengths)
    }
}

fn split(all: Vec<u8>, lengths: impl IntoIterator<Item = usize>) -> Vec<Bytes> {
    let mut all = Bytes::from(all);
    lengths.into_iter().map(|len| all.split_to(len)).collect()
}

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for EncodedShardEvents {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        for (persistence_id, event) in events {
            let (name, event_len) = (persistence_id.as_bytes(), stored_len(event));
            let len = bytes_len(name.len()) + length_delimited_len(event_len);
            self.all.reserve(len);
            let starts_write =
                self.last_write.as_ref().is_none_or(|(id, first)| *first != event.write_first || id != persistence_id);
            if starts_write {
                self.last_write = Some((persistence_id.clone(), event.write_first));
            }
            self.events.push(Encoded { len, position: event.position, starts_write });
            put_bytes(&mut self.all, PERSISTENCE_ID, name);
            put_length(&mut self.all, EVENT, event_len);
            put_stored(&mut self.all, event);
        }
    }
}

impl From<EncodedShardEvents> for FollowShardResponse {
    fn from(events: EncodedShardEvents) -> Self {
        Self { events: split(events.all, events.events.iter().map(|event| event.len)), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::v1::{ShardEvent, SubscribedEvent};

    fn event((name, payload, number): (String, Vec<u8>, u32)) -> (PersistenceId, StoredEvent) {
        let mut stored = StoredEvent { position: Position(number.into()), ..StoredEvent::default() };
        stored.event.sequence_number = SequenceNumber(number.into());
        stored.event.payload.bytes = payload.into();
        (PersistenceId::new(name).expect("not blank"), stored)
    }

    proptest! {
        #[test]
        fn events_encode_like_generated_code_and_round_trip(
            events in prop::collection::vec(("[a-zä|]{1,200}", any::<Vec<u8>>(), 1_u32..).prop_map(event), 0..5),
        ) {
            let mut encoded = EncodedShardEvents::default();
            encoded.extend(events.iter().map(|(name, stored)| (name, stored)));
            let response = FollowShardResponse::from(encoded);
            for ((name, stored), bytes) in events.iter().zip(&response.events) {
                let generated = ShardEvent { persistence_id: name.as_str().to_owned(), event: Some(stored.clone().into()) };
                prop_assert_eq!(&generated.encode_to_vec()[..], &bytes[..]);
                for cut in 0..=bytes_len(name.as_bytes().len()) {
                    prop_assert!(decode(&bytes.slice(..cut)).is_err(), "the event field is missing");
                }
            }
            prop_assert_eq!(response.decoded_events().collect::<Result<Vec<_>, _>>(), Ok(events));
        }

        #[test]
        fn subscribed_events_encode_like_generated_code_and_round_trip(
            events in prop::collection::vec(("[a-zä|]{1,200}", any::<Vec<u8>>(), 1_u32..).prop_map(event), 0..5),
        ) {
            let mut encoded = EncodedShardEvents::default();
            encoded.extend(events.iter().map(|(name, stored)| (name, stored)));
            let after = |position| Offset::new(uuid::Uuid::max(), vec![position; 32]);
            let messages = encoded.with_offsets(&mut after(Position(0)), |offset, event, _| *offset = after(event.position));
            prop_assert_eq!(messages.len(), events.len());
            for ((name, stored), bytes) in events.into_iter().zip(&messages) {
                let (offset, event) = (after(stored.position).to_bytes(), Some(stored.clone().into()));
                let generated = SubscribedEvent { persistence_id: name.as_str().to_owned(), event, offset: offset.clone() };
                prop_assert_eq!(&generated.encode_to_vec()[..], &bytes[..]);
                prop_assert_eq!(decode(bytes), Ok((name, stored, &offset[..])));
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(0_u8..24, 0..40)) {
            drop(decode(&Bytes::from(bytes)));
        }
    }
}
