//! One check per decoder. Each panics if the decoder and generated code disagree.
//!
//! Two differences are intended:
//! - A hand-written decoder may accept unknown groups that nest a few levels deeper than prost's limit of 100.
//! - It validates a value when it reads it, so it may reject an invalid value that a later occurrence of the field replaces.

use std::fmt::Debug;
use std::sync::LazyLock;

use bytes::{Buf, Bytes};
use cairn_api::v1::{self, pipeline_request::request::Kind};
use cairn_api::wire::bounded_codec::{ServiceMessage, elements_bytes};
use cairn_api::wire::event::{atomic_write_len, put_atomic_write, take_events};
use cairn_machine::{AtomicWrite, Invalid, StoredEvent, Write};
use prost::{DecodeError, Message};

use crate::reference::{self, generated};

/// `Invalid` is `Some` for an invalid field, and `None` if prost rejected the message around it.
type Decoded<T> = Result<T, Option<Invalid>>;

fn is_too_deep<T>(decoded: &Result<T, DecodeError>) -> bool {
    decoded.as_ref().is_err_and(|error| error.to_string().contains("recursion limit"))
}

fn is_about_a_value(invalid: &Invalid) -> bool {
    matches!(
        invalid,
        Invalid::Negative { .. }
            | Invalid::TooLarge { .. }
            | Invalid::PersistenceId { .. }
            | Invalid::Field { field: "body", .. }
    )
}

/// Compares `decode` with generated code followed by `convert`. Returns the result if both accept the message.
fn compare<G: Message + Default, T: PartialEq + Debug>(
    bytes: &Bytes,
    decode: impl Fn(Bytes) -> Decoded<T>,
    convert: impl Fn(&G) -> Option<T>,
) -> Option<T> {
    let (found, generated) = (decode(bytes.clone()), G::decode(bytes.clone()));
    if is_too_deep(&generated) {
        return None;
    }
    let expected = generated.as_ref().ok().and_then(convert);
    let found = match (found, generated) {
        // Encoding the message again drops replaced values.
        (Err(Some(invalid)), Ok(generated)) if is_about_a_value(&invalid) => decode(generated.encode_to_vec().into()),
        (found, _) => found,
    };
    assert_eq!(found.as_ref().ok(), expected.as_ref(), "{found:?}");
    expected
}

/// Checks that the fast path decodes and encodes like the message's derived code.
fn fast_path<M: ServiceMessage + PartialEq + Debug>(bytes: &Bytes) -> Option<M> {
    let (found, expected) = (M::take(bytes.clone()), M::decode(bytes.clone()));
    if is_too_deep(&expected) {
        return None;
    }
    assert_eq!(found, expected);
    let (message, mut encoded) = (found.ok()?, Vec::new());
    message.put(&mut encoded);
    assert_eq!((message.wire_len(), &encoded), (encoded.len(), &message.encode_to_vec()));
    Some(message)
}

/// Checks that `message` has the same contents as `bytes`, if generated code accepts those.
fn assert_same_contents<G: Message + Default + PartialEq + Debug>(bytes: &Bytes, message: Option<&impl Message>) {
    if let Ok(expected) = G::decode(bytes.clone()) {
        let encoded = message.expect("generated code accepts the message").encode_to_vec();
        assert_eq!(G::decode(&encoded[..]), Ok(expected));
    }
}

pub fn pipeline_request(bytes: &Bytes) {
    let message = fast_path::<v1::PipelineRequest>(bytes);
    assert_same_contents::<generated::PipelineRequest>(bytes, message.as_ref());
    let counted = elements_bytes::<v1::PipelineRequest>(bytes).ok();
    let Some(message) = message else { return };
    // An operation that a later one replaces is counted too, because it is decoded first.
    let retained = elements_bytes::<v1::PipelineRequest>(&message.encode_to_vec()).expect("a valid message");
    assert!(counted >= Some(retained), "counted {counted:?} of {retained}");
    assert!(retained >= size_of_val(&message.requests[..]));
    for request in message.requests {
        let Some(Kind::Write(write)) = request.kind else { continue };
        write.atomic_writes.iter().for_each(atomic_write);
        let expected = generated::WriteRequest::decode(&write.encode_to_vec()[..]);
        if let (Ok(write), false) = (Write::try_from(write), is_too_deep(&expected)) {
            assert_same_write(&write, &expected.expect("the write was accepted"));
        }
    }
}

fn assert_same_write(write: &Write, expected: &generated::WriteRequest) {
    assert_eq!((write.persistence_id.as_str(), write.writer.as_str()), (&*expected.persistence_id, &*expected.writer_id));
    assert_eq!(write.epoch.map(|epoch| epoch.0.cast_signed()), expected.epoch);
    assert_eq!(write.after.map(|after| after.0.cast_signed()), expected.after);
    // Compared in the stored encoding, in which tags are a set.
    let stored = |wire| AtomicWrite::new(&reference::events(wire)?).ok();
    assert_eq!(Some(write.atomic_writes.to_vec()), expected.atomic_writes.iter().map(stored).collect());
}

pub fn pipeline_response(bytes: &Bytes) {
    let message = fast_path::<v1::PipelineResponse>(bytes);
    assert_same_contents::<generated::PipelineResponse>(bytes, message.as_ref());
}

/// Checks the element counter against the elements that generated code allocates.
pub fn write_request(bytes: &Bytes) {
    /// What the counter charges for an atomic write, an event and a tag.
    static COSTS: LazyLock<[usize; 3]> = LazyLock::new(|| {
        let nested: [&[u8]; 3] = [&[42, 0], &[42, 2, 10, 0], &[42, 4, 10, 2, 42, 0]];
        let [write, event, tag] = nested.map(|bytes| elements_bytes::<v1::WriteRequest>(bytes).expect("a valid message"));
        [write, event - write, tag - event]
    });
    let counted = elements_bytes::<v1::WriteRequest>(bytes).ok();
    let Ok(request) = generated::WriteRequest::decode(bytes.clone()) else { return };
    let [per_write, per_event, per_tag] = *COSTS;
    let events = request.atomic_writes.iter().flat_map(|write| &write.events);
    let events: usize = events.map(|event| per_event + per_tag * event.tags.len()).sum();
    assert_eq!(counted, Some(per_write * request.atomic_writes.len() + events));
}

pub fn atomic_write(bytes: &Bytes) {
    let Some(events) = compare(bytes, |bytes| Ok(take_events(&bytes)?), reference::events) else { return };
    let mut encoded = Vec::new();
    put_atomic_write(&mut encoded, &events);
    assert_eq!(atomic_write_len(&events), encoded.len());
    assert_eq!(encoded, v1::AtomicWrite { events: events.into_iter().map(v1::Event::from).collect() }.encode_to_vec());
}

pub fn stored_event(bytes: &Bytes) {
    let decode = |bytes| Ok(StoredEvent::try_from(v1::StoredEvent::decode(bytes).map_err(|_| None)?)?);
    let Some(stored) = compare(bytes, decode, reference::stored_event) else { return };
    let wire = v1::StoredEvent::from(stored.clone());
    let encoded = wire.encode_to_vec();
    let generated = generated::StoredEvent::decode(&encoded[..]).expect("a valid encoding");
    assert_eq!((wire.encoded_len(), generated.encode_to_vec()), (encoded.len(), encoded));
    assert_eq!(reference::stored_event(&generated), Some(stored));
}

pub fn replay_response(bytes: &Bytes) {
    // Events that share a sequence number have no defined order, so the lists are compared in a total order.
    let sorted = |mut events: Vec<StoredEvent>| {
        events.sort_by_cached_key(|stored| v1::StoredEvent::from(stored.clone()).encode_to_vec());
        events
    };
    let numbers = |events: &[StoredEvent]| Vec::from_iter(events.iter().map(|stored| stored.event.sequence_number));
    let decode = |bytes: Bytes| {
        let page = v1::ReplayResponse::decode(bytes.clone()).ok();
        let (front, back) = bytes.split_at(bytes.len() / 2);
        assert_eq!(v1::ReplayResponse::decode(front.chain(back)).ok(), page, "in two chunks");
        let v1::ReplayResponse { events, end, state } = page.ok_or(None)?;
        let (declared, events) = (events.len(), events.decode()?);
        Ok((declared, numbers(&events), sorted(events), [end, state].map(|state| state.map(|state| state.encode_to_vec()))))
    };
    let convert = |page: &generated::ReplayResponse| {
        let mut events = reference::page(page)?;
        if !page.writes.is_empty() {
            events.sort_by_key(|stored| stored.event.sequence_number);
        }
        let states = [page.end, page.state].map(|state| state.map(|state| state.encode_to_vec()));
        Some((events.len(), numbers(&events), sorted(events), states))
    };
    compare(bytes, decode, convert);
}

pub fn shard_response(bytes: &Bytes) {
    let decode = |bytes| {
        let page = v1::FollowShardResponse::decode(bytes).map_err(|_| None)?;
        let events = page.decoded_events().collect::<Result<Vec<_>, _>>()?;
        Ok((events, v1::FollowShardResponse { events: Vec::new(), ..page }.encode_to_vec()))
    };
    let convert = |page: &generated::FollowShardResponse| {
        let others = generated::FollowShardResponse { events: Vec::new(), ..page.clone() };
        Some((reference::shard_events(page)?, others.encode_to_vec()))
    };
    let Some((events, _)) = compare(bytes, decode, convert) else { return };
    let mut encoded = v1::EncodedShardEvents::default();
    encoded.extend(events.iter().map(|(id, stored)| (id, stored)));
    let encoded = v1::FollowShardResponse::from(encoded).encode_to_vec();
    let generated = generated::FollowShardResponse::decode(&encoded[..]).expect("a valid encoding");
    assert_eq!((generated.encode_to_vec(), reference::shard_events(&generated)), (encoded, Some(events)));
}
