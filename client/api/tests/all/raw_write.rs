//! Raw writes match the schema on the wire, and decode to the same events as an event-by-event replay.

use bytes::Bytes;
use cairn_api::v1;
use cairn_machine::{
    AtomicWrite, Event, JournalId, Position, ReplaySink, SequenceNumber, StoredEvent, StoredWrite, Timestamp, WriterId,
};
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;

use crate::stored_event::{event, read_page};

/// The event-carrying fields of `cairn.v1.ReplayResponse`, as prost would generate them.
#[derive(Clone, PartialEq, Message)]
struct GeneratedPage {
    #[prost(message, repeated, tag = "1")]
    events: Vec<v1::StoredEvent>,
    #[prost(message, repeated, tag = "4")]
    writes: Vec<v1::WholeWrite>,
}

fn stored_write(events: &[Event], writer: &str, timestamp: i64) -> StoredWrite {
    let write = AtomicWrite::new(events).unwrap();
    StoredWrite {
        journal: JournalId(1),
        previous: SequenceNumber(0),
        first: write.first(),
        last: write.last(),
        count: write.count(),
        position: Position(100 + write.first().0),
        timestamp: Timestamp(timestamp),
        writer: WriterId::new(writer).unwrap(),
        body: write.body().clone(),
    }
}

/// A journal's writes, with gaps in the sequence numbers and recurring writers, including the empty writer id.
fn writes() -> impl Strategy<Value = Vec<StoredWrite>> {
    vec((vec((event(), 1..3u64), 1..4), "[ab]?", any::<i64>()), 1..5).prop_map(|writes| {
        let mut last = 0;
        let mut numbered = |(event, delta)| {
            last += delta;
            Event { sequence_number: SequenceNumber(last), ..event }
        };
        let stored = writes.into_iter().map(|(events, writer, timestamp)| {
            stored_write(&Vec::from_iter(events.into_iter().map(&mut numbered)), &writer, timestamp)
        });
        stored.collect()
    })
}

fn events_of(write: &StoredWrite) -> impl Iterator<Item = StoredEvent> + use<> {
    write.events(SequenceNumber(0)).map(Result::unwrap)
}

fn generated(write: &StoredWrite, writer_before: &WriterId) -> v1::WholeWrite {
    v1::WholeWrite {
        first: write.first.to_wire(),
        count: write.count.into(),
        position: write.position.to_wire(),
        timestamp_micros: write.timestamp.0,
        writer_id: (write.writer != *writer_before).then(|| write.writer.as_str().to_owned()),
        body: write.body.clone(),
    }
}

/// Encodes a page. Write `i` is sent raw if bit `i` of `raw_mask` is set.
fn page(writes: &[StoredWrite], raw_mask: u8) -> Vec<u8> {
    let mut events = v1::EncodedEvents::expecting_raw_writes(0);
    for (index, write) in writes.iter().enumerate() {
        match raw_mask >> index & 1 {
            1 => assert!(events.put_raw_write(write)),
            _ => events_of(write).for_each(|event| events.put_event(&event)),
        }
    }
    assert_eq!(events.len(), writes.iter().flat_map(events_of).count());
    v1::ReplayResponse { events, ..Default::default() }.encode_to_vec()
}

fn two_events() -> StoredWrite {
    stored_write(&[1, 2].map(|number| Event { sequence_number: SequenceNumber(number), ..Event::default() }), "", 0)
}

#[test]
fn raw_writes_are_only_sent_on_request() {
    let mut events = v1::EncodedEvents::expecting(2);
    assert!(!events.put_raw_write(&two_events()));
    assert!(events.is_empty());
}

#[test]
fn events_of_raw_writes_are_allocated_once() {
    let received = v1::ReplayResponse::decode(&page(&[(); 3].map(|()| two_events()), 0b111)[..]).expect("valid protobuf");
    assert_eq!(received.events.decode().expect("valid events").capacity(), 6);
}

#[test]
fn body_that_does_not_match_its_header_is_rejected() {
    let read = |write| read_page(GeneratedPage { events: Vec::new(), writes: vec![write] }.encode_to_vec());
    let good = generated(&two_events(), &WriterId::default());
    assert_eq!(read(good.clone()).map(|events| events.len()), Ok(2));
    let counts = [-1, 0, 1, 3, u32::MAX.into(), i64::MAX].map(|count| v1::WholeWrite { count, ..good.clone() });
    let firsts = [0, i64::MAX].map(|first| v1::WholeWrite { first, ..good.clone() });
    let bodies = [Bytes::new(), good.body.slice(..good.body.len() - 1)].map(|body| v1::WholeWrite { body, ..good.clone() });
    for bad in counts.into_iter().chain(firsts).chain(bodies) {
        assert_eq!(read(bad.clone()), Err("body: does not match `first` and `count`".to_owned()), "{bad:?}");
    }
}

#[test]
fn empty_tag_or_too_many_tags_are_rejected() {
    let read = |count: u8, tag: &[u8]| {
        // Body flags; the event's sequence number delta, flags, serializer id and payload; its tags.
        let body = [&[1, 0, 8, 0, 0, count][..], &tag.repeat(count.into())].concat().into();
        let writes = vec![v1::WholeWrite { first: 1, count: 1, body, ..Default::default() }];
        read_page(GeneratedPage { events: Vec::new(), writes }.encode_to_vec()).is_ok()
    };
    assert_eq!([read(64, b"\x01t"), read(65, b"\x01t"), read(1, b"\x00")], [true, false, false]);
}

proptest! {
    #[test]
    fn raw_writes_encode_like_generated_code_and_omit_a_repeated_writer(writes in writes()) {
        let no_writer = WriterId::default();
        let writers_before = std::iter::once(&no_writer).chain(writes.iter().map(|write| &write.writer));
        let expected = writes.iter().zip(writers_before).map(|(write, before)| generated(write, before)).collect();
        prop_assert_eq!(page(&writes, u8::MAX), GeneratedPage { events: Vec::new(), writes: expected }.encode_to_vec());
    }

    #[test]
    fn raw_and_decoded_writes_give_the_same_events_even_through_a_proxy(writes in writes(), raw_mask in any::<u8>()) {
        let (bytes, expected) = (page(&writes, raw_mask), Vec::from_iter(writes.iter().flat_map(events_of)));
        let passed_on = GeneratedPage::decode(&bytes[..]).unwrap().encode_to_vec();
        prop_assert_eq!(read_page(bytes), Ok(expected.clone()));
        prop_assert_eq!(read_page(passed_on), Ok(expected));
    }

    #[test]
    fn corrupt_page_decodes_to_bounded_events_or_fails(writes in writes(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = page(&writes, u8::MAX);
        // Corrupt the framing instead of a large payload.
        let at = at.index(bytes.len().min(64));
        bytes[at] = byte;
        let len = bytes.len();
        prop_assert!(read_page(bytes).map_or(0, |events| events.len()) <= len);
    }
}
