//! Differential tests of the hand-written stored event codec against generated code.

use bytes::Bytes;
use cairn_api::v1;
use cairn_machine::{Event, Invalid, Payload, Position, RepairMarks, SequenceNumber, StoredEvent, Timestamp, WriterId};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use prost::Message;

/// `cairn.v1.StoredEvent` as prost would generate it.
#[derive(Clone, PartialEq, Message)]
struct Generated {
    #[prost(message, optional, tag = "1")]
    event: Option<v1::Event>,
    #[prost(int64, tag = "2")]
    position: i64,
    #[prost(int64, tag = "3")]
    timestamp_micros: i64,
    #[prost(string, tag = "4")]
    writer_id: String,
    #[prost(int64, tag = "5")]
    write_first: i64,
    #[prost(bool, tag = "6")]
    deleted: bool,
    #[prost(bool, tag = "7")]
    skipped: bool,
    #[prost(bool, tag = "8")]
    replaced: bool,
    #[prost(bool, tag = "9")]
    withheld: bool,
}

/// A future version of the message, with unknown fields of every wire type.
#[derive(Clone, PartialEq, Message)]
struct Later {
    #[prost(message, optional, tag = "1")]
    event: Option<LaterEvent>,
    #[prost(fixed64, tag = "11")]
    eight_bytes: u64,
    #[prost(fixed32, tag = "12")]
    four_bytes: u32,
    #[prost(string, tag = "13")]
    text: String,
    #[prost(uint64, tag = "10")]
    number: u64,
}

#[derive(Clone, PartialEq, Message)]
struct LaterEvent {
    #[prost(int64, tag = "1")]
    sequence_number: i64,
    #[prost(fixed64, tag = "6")]
    eight_bytes: u64,
    #[prost(string, tag = "7")]
    text: String,
    #[prost(uint64, tag = "8")]
    number: u64,
}

impl From<StoredEvent> for Generated {
    fn from(stored: StoredEvent) -> Self {
        Self {
            event: Some(stored.event.into()),
            position: stored.position.0 as i64,
            timestamp_micros: stored.timestamp.0,
            writer_id: stored.writer.as_str().to_owned(),
            write_first: stored.write_first.0 as i64,
            deleted: stored.deleted,
            skipped: stored.repair.skipped,
            replaced: stored.repair.replaced,
            withheld: stored.repair.withheld,
        }
    }
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0u64..300, Just(i64::MAX as u64), 0..=i64::MAX as u64]
}

/// Sizes around the encoder's staging buffer, and around the points where a length prefix gains a byte.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![vec(any::<u8>(), 0..40), vec(any::<u8>(), 100..150), vec(any::<u8>(), 16_370..16_400)]
}

fn payload() -> impl Strategy<Value = Payload> {
    (prop_oneof![0..3i32, any::<i32>()], prop_oneof![".{0,12}", ".{110,150}"], bytes())
        .prop_map(|(serializer_id, manifest, bytes)| Payload { serializer_id, manifest, bytes: bytes.into() })
}

pub fn event() -> impl Strategy<Value = Event> {
    (number(), payload(), prop_oneof![".{0,12}", ".{120,130}"], option::of(payload()), vec(".{1,40}", 0..6)).prop_map(
        |(number, payload, adapter_manifest, metadata, tags)| Event {
            sequence_number: SequenceNumber(number),
            payload,
            adapter_manifest,
            metadata,
            tags,
        },
    )
}

fn stored() -> impl Strategy<Value = StoredEvent> {
    (event(), number(), any::<i64>(), "[a-z\u{e9}]{0,30}", number(), any::<[bool; 4]>()).prop_map(
        |(event, position, timestamp, writer, write_first, [deleted, skipped, replaced, withheld])| StoredEvent {
            event,
            position: Position(position),
            timestamp: Timestamp(timestamp),
            writer: WriterId::new(writer).unwrap(),
            write_first: SequenceNumber(write_first),
            deleted,
            repair: RepairMarks { skipped, replaced, withheld },
        },
    )
}

/// Decodes a stored event.
fn read(bytes: impl Into<Bytes>) -> Result<StoredEvent, String> {
    let bytes = bytes.into();
    let wire = v1::StoredEvent::decode(bytes.clone()).map_err(|error| error.to_string());
    let alone = wire.and_then(|wire| StoredEvent::try_from(wire).map_err(|invalid| invalid.to_string()));
    // Decoding the event inside a replay page must give the same result.
    let page = GeneratedPage { events: vec![bytes], ..GeneratedPage::default() };
    assert_eq!(read_page(page.encode_to_vec()).ok(), alone.clone().ok().map(|event| vec![event]));
    alone
}

/// `cairn.v1.ReplayResponse` as prost would generate it, except that its events can be arbitrary bytes.
#[derive(Clone, PartialEq, Message)]
struct GeneratedPage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    events: Vec<Bytes>,
    #[prost(message, optional, tag = "2")]
    end: Option<v1::ReplayEnd>,
    #[prost(message, optional, tag = "3")]
    state: Option<v1::ReplayEnd>,
}

/// Decodes the events of an encoded page.
pub fn read_page(bytes: Vec<u8>) -> Result<Vec<StoredEvent>, String> {
    let page = v1::ReplayResponse::decode(Bytes::from(bytes)).map_err(|error| error.to_string())?;
    page.events.decode().map_err(|invalid| invalid.to_string())
}

fn state() -> impl Strategy<Value = Option<v1::ReplayEnd>> {
    option::of(any::<[i64; 3]>().prop_map(|[highest, deleted_to, removed_to]| v1::ReplayEnd { highest, deleted_to, removed_to }))
}

/// Decodes with generated code, and normalizes an omitted payload to an empty one.
fn read_by_generated_code(bytes: &[u8]) -> Result<Generated, prost::DecodeError> {
    let mut generated = Generated::decode(bytes)?;
    if let Some(event) = &mut generated.event {
        event.payload.get_or_insert_default();
    }
    Ok(generated)
}

#[test]
fn omitted_payload_decodes_as_empty() {
    let event = v1::Event { sequence_number: 1, payload: None, ..v1::Event::default() };
    let bytes = Generated { event: Some(event), ..Generated::default() }.encode_to_vec();
    assert_eq!(Ok(Generated::from(read(bytes.clone()).unwrap())), read_by_generated_code(&bytes));
}

proptest! {
    #[test]
    fn event_encodes_and_decodes_like_generated_code(stored in stored()) {
        let wire = v1::StoredEvent::from(stored.clone());
        let generated = Generated::from(stored.clone()).encode_to_vec();
        prop_assert_eq!(wire.encoded_len(), generated.len());
        prop_assert_eq!(&wire.encode_to_vec(), &generated);
        prop_assert_eq!(read(generated), Ok(stored));
    }

    #[test]
    fn page_encodes_and_decodes_like_generated_code(events in vec(stored(), 0..4), end in state(), state in state()) {
        let page = v1::ReplayResponse { events: events.iter().cloned().collect(), end, state };
        let encoded = events.iter().map(|event| Generated::from(event.clone()).encode_to_vec().into());
        let generated = GeneratedPage { events: encoded.collect(), end, state }.encode_to_vec();
        prop_assert_eq!((page.events.len(), page.encoded_len()), (events.len(), generated.len()));
        prop_assert_eq!(&page.encode_to_vec(), &generated);
        prop_assert_eq!(v1::ReplayResponse::decode(&generated[..]), Ok(page));
        // Events that follow other fields, including an unknown field.
        let twice = [&generated[..], &[0x78, 1], &generated].concat();
        prop_assert_eq!(read_page(twice), Ok([events.clone(), events].concat()));
    }

    #[test]
    fn fields_may_come_in_any_order_and_in_parts(stored in stored(), other in stored()) {
        let generated = Generated::from(stored.clone());
        let event = Generated { event: generated.event.clone(), ..Generated::default() }.encode_to_vec();
        let rest = Generated { event: None, ..generated }.encode_to_vec();
        let backwards: Vec<u8> = [rest.clone(), event.clone()].concat();
        prop_assert_eq!(read(backwards), Ok(stored));
        // Repeated occurrences of a field are merged.
        let twice = [Generated::from(other).encode_to_vec(), event, rest].concat();
        let expected = Generated::decode(&twice[..]).unwrap();
        prop_assert_eq!(Generated::from(read(twice).unwrap()), expected);
    }

    #[test]
    fn unknown_fields_are_skipped(number in any::<u64>(), text in ".{0,200}") {
        let event = LaterEvent { sequence_number: 7, eight_bytes: number, text: text.clone(), number };
        let later = Later { event: Some(event), eight_bytes: number, four_bytes: number as u32, text, number };
        let read = read(later.encode_to_vec()).unwrap();
        prop_assert_eq!(read.event, Event { sequence_number: SequenceNumber(7), ..Event::default() });
    }

    #[test]
    fn corrupt_event_decodes_like_generated_code_or_fails(stored in stored(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = v1::StoredEvent::from(stored).encode_to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(read) = read(bytes.clone()) {
            prop_assert_eq!(Ok(Generated::from(read)), read_by_generated_code(&bytes));
        }
        bytes.truncate(at);
        if let Ok(read) = read(bytes.clone()) {
            prop_assert_eq!(Ok(Generated::from(read)), read_by_generated_code(&bytes));
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in vec(any::<u8>(), 0..64)) {
        let _ = read(bytes.clone());
        let _ = read_page(bytes);
    }
}

#[test]
fn error_names_the_invalid_field() {
    let good = || Generated { event: Some(v1::Event { sequence_number: 1, ..v1::Event::default() }), ..Generated::default() };
    let rejected = |change: fn(&mut Generated)| {
        let mut wire = good();
        change(&mut wire);
        read(wire.encode_to_vec()).unwrap_err()
    };
    let event = |wire: &mut Generated| wire.event.take().unwrap();
    assert!(read(good().encode_to_vec()).is_ok());
    assert_eq!(rejected(|wire| wire.event = None), Invalid::Field { field: "event", reason: "missing" }.to_string());
    assert!(rejected(|wire| wire.position = -1).contains("position"));
    assert!(rejected(|wire| wire.write_first = -1).contains("write_first: -1 is negative"));
    assert!(rejected(|wire| wire.writer_id = "w".repeat(1000)).contains("writer_id bytes"));
    let negative = v1::Event { sequence_number: -7, ..event(&mut good()) };
    assert!(read(Generated { event: Some(negative), ..good() }.encode_to_vec()).unwrap_err().contains("-7"));
    let tagged = v1::Event { tags: vec![String::new()], ..event(&mut good()) };
    assert!(read(Generated { event: Some(tagged), ..good() }.encode_to_vec()).unwrap_err().contains("tag"));
}

/// One corrupt byte can change the wire type of a known field. That field must not be skipped as unknown.
#[test]
fn known_field_with_wrong_wire_type_is_rejected() {
    let good = [0x0a, 0x09, 0x08, 1, 0x12, 0, 0x2a, 3, b'a', b'b', b'c'];
    assert_eq!(read(good.to_vec()).unwrap().event.tags, ["abc"]);
    let payload = [0x0a, 0x09, 0x08, 1, 0x12, 5, 0x1a, 3, b'a', b'b', b'c'];
    assert_eq!(&read(payload.to_vec()).unwrap().event.payload.bytes[..], b"abc");
    for (bytes, at, key) in [(good, 6, 0x2d), (good, 2, 0x09), (good, 6, 0x28), (payload, 6, 0x1d), (payload, 6, 0x18)] {
        let mut corrupt = bytes.to_vec();
        corrupt[at] = key;
        assert!(Generated::decode(&corrupt[..]).is_err(), "{corrupt:x?}");
        assert!(read(corrupt.clone()).unwrap_err().contains("malformed"), "{corrupt:x?}");
    }
}

#[test]
fn a_payload_shares_the_memory_of_its_message() {
    let payload = Payload { bytes: Bytes::from(vec![7; 1000]), ..Payload::default() };
    let event = Event { sequence_number: SequenceNumber(1), payload, ..Event::default() };
    let stored = StoredEvent {
        event,
        position: Position(1),
        timestamp: Timestamp(0),
        writer: WriterId::default(),
        write_first: SequenceNumber(1),
        deleted: false,
        repair: RepairMarks::default(),
    };
    let message = Bytes::from(v1::StoredEvent::from(stored).encode_to_vec());
    let read = read(message.clone()).unwrap();
    assert!(message.as_ptr_range().contains(&read.event.payload.bytes.as_ptr()));
}
