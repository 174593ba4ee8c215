//! Zero-copy `cairn.v1.FollowShardResponse`: as in a replay, events stay encoded from the storage read until the client decodes
//! them.
//!
//! Messages and bytes share one wire type. The type mirrors the layout of a generated one, and the schema remains the reference.
//!
//! Invariant: an invalid event is reported when it is decoded, not when the message is received.

use bytes::Bytes;
use cairn_machine::{Invalid, PersistenceId, StoredEvent};

use crate::event::persistence_id;
use crate::v1::Beginning;
use crate::wire::event::{Field, MALFORMED, bytes_len, field, length_delimited_len, put_bytes, put_length};
use crate::wire::stored_event::{NO_EVENT, merge_stored, put_stored, stored_len};

// Field numbers of `cairn.v1.ShardEvent`.
const PERSISTENCE_ID: u32 = 1;
const EVENT: u32 = 2;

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
        self.events.iter().map(decode)
    }
}

fn decode(message: &Bytes) -> Result<(PersistenceId, StoredEvent), Invalid> {
    let (mut rest, mut id, mut stored, mut has_event) = (&message[..], None, StoredEvent::default(), false);
    while !rest.is_empty() {
        match field(&mut rest)? {
            Field::Bytes(PERSISTENCE_ID, bytes) => id = Some(persistence_id(bytes)?),
            Field::Bytes(EVENT, bytes) => has_event |= merge_stored(&mut stored, message, bytes)?,
            Field::Number(PERSISTENCE_ID | EVENT, _) | Field::Other(PERSISTENCE_ID | EVENT) => return Err(MALFORMED),
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    if !has_event {
        return Err(NO_EVENT);
    }
    Ok((id.map_or_else(|| persistence_id(""), Ok)?, stored))
}

/// Encodes the events of a [`FollowShardResponse`] into one contiguous buffer.
#[derive(Debug, Default)]
pub struct EncodedShardEvents {
    all: Vec<u8>,
    /// The encoded length of each event.
    lengths: Vec<usize>,
}

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for EncodedShardEvents {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        for (persistence_id, event) in events {
            let (name, event_len) = (persistence_id.as_bytes(), stored_len(event));
            let len = bytes_len(name.len()) + length_delimited_len(event_len);
            self.all.reserve(len);
            self.lengths.push(len);
            put_bytes(&mut self.all, PERSISTENCE_ID, name);
            put_length(&mut self.all, EVENT, event_len);
            put_stored(&mut self.all, event);
        }
    }
}

impl From<EncodedShardEvents> for FollowShardResponse {
    fn from(events: EncodedShardEvents) -> Self {
        let mut all = Bytes::from(events.all);
        Self { events: events.lengths.into_iter().map(|len| all.split_to(len)).collect(), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Position, SequenceNumber};
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::v1::ShardEvent;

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
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(0_u8..24, 0..40)) {
            drop(decode(&bytes.into()));
        }
    }
}
