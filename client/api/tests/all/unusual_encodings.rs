//! Encodings that no ordinary encoder produces. Fuzzing found each kind: see `client/api/fuzz`.

use bytes::Bytes;
use cairn_api::v1;
use cairn_api::wire::bounded_codec::{ServiceMessage, elements_bytes};
use cairn_machine::{AtomicWrite, Event, Invalid, PersistenceId, SequenceNumber, StoredEvent};
use prost::Message;
use prost::encoding::{WireType, encode_key};

/// A length-delimited field.
fn field(number: u32, contents: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    prost::encoding::bytes::encode(number, &contents.to_vec(), &mut field);
    field
}

fn unknown_group(contents: &[u8]) -> Vec<u8> {
    let mut group = Vec::new();
    encode_key(15, WireType::StartGroup, &mut group);
    group.extend(contents);
    encode_key(15, WireType::EndGroup, &mut group);
    group
}

/// Puts a group with lookalike elements at each level of `path`, the field numbers of nested elements.
fn assert_groups_are_not_counted<M: ServiceMessage>(path: &[u32]) {
    for depth in 0..path.len() {
        let nested = |innermost: Vec<u8>| path[..depth].iter().rev().fold(innermost, |inside, number| field(*number, &inside));
        let without_group = elements_bytes::<M>(&nested(Vec::new())).unwrap();
        for lookalike in [&[][..], &[0xff]] {
            let message = nested(unknown_group(&field(path[depth], lookalike)));
            assert!(M::decode(&message[..]).is_ok());
            assert_eq!(elements_bytes::<M>(&message).ok(), Some(without_group), "{message:x?}");
        }
    }
}

#[test]
fn element_counter_skips_unknown_groups() {
    assert_groups_are_not_counted::<v1::WriteRequest>(&[5, 1, 5]);
    assert_groups_are_not_counted::<v1::PipelineRequest>(&[1, 2, 5]);
}

fn shard_event(parts: &[Vec<u8>]) -> Result<(PersistenceId, StoredEvent), Invalid> {
    let page = v1::FollowShardResponse { events: vec![Bytes::from(parts.concat())], ..Default::default() };
    page.decoded_events().next().unwrap()
}

#[test]
fn occurrences_of_a_shard_events_fields_are_merged() {
    let event = |tag: &str| field(2, &field(1, &v1::Event { tags: vec![tag.into()], ..Default::default() }.encode_to_vec()));
    let position = field(2, &[0x10, 7]);
    let parts = [field(1, b"replaced"), event("a"), field(1, b"id"), event("b"), position];
    let (id, stored) = shard_event(&parts).unwrap();
    assert_eq!((id.as_str(), stored.position.0, stored.event.tags.join(" ")), ("id", 7, "a b".to_owned()));
    let generated = v1::ShardEvent::decode(&parts.concat()[..]).unwrap();
    assert_eq!(StoredEvent::try_from(generated.event.unwrap()), Ok(stored));
}

#[test]
fn later_occurrence_does_not_hide_a_malformed_field_of_a_shard_event() {
    let good = [field(1, b"id"), field(2, &field(1, &[]))].concat();
    assert!(shard_event(std::slice::from_ref(&good)).is_ok());
    for number in [1, 2] {
        let parts = [field(number, &[0xff]), good.clone()];
        assert!(v1::ShardEvent::decode(&parts.concat()[..]).is_err());
        assert!(shard_event(&parts).is_err(), "field {number}");
    }
}

fn two_events() -> v1::WholeWrite {
    let events = [1, 2].map(|number| Event { sequence_number: SequenceNumber(number), ..Event::default() });
    v1::WholeWrite { first: 1, count: 2, body: AtomicWrite::new(&events).unwrap().body().clone(), ..Default::default() }
}

fn page_of(raw_write: &[u8]) -> v1::EncodedEvents {
    v1::ReplayResponse::decode(&field(4, raw_write)[..]).unwrap().events
}

#[test]
fn last_occurrence_of_a_raw_writes_fields_wins() {
    let replaced = v1::WholeWrite { first: 9, count: 1_000, body: Bytes::from_static(b"other"), ..Default::default() };
    let page = page_of(&[replaced.encode_to_vec(), two_events().encode_to_vec()].concat());
    assert_eq!(page.len(), 2);
    assert_eq!(page.decode(), page_of(&two_events().encode_to_vec()).decode());
}

#[test]
fn positions_of_a_raw_write_stay_within_the_signed_range() {
    let read = |position| page_of(&v1::WholeWrite { position, ..two_events() }.encode_to_vec()).decode();
    assert_eq!(read(i64::MAX - 1).unwrap()[1].position.0, i64::MAX.cast_unsigned());
    assert!(matches!(read(i64::MAX), Err(Invalid::Field { field: "position", .. })));
}
