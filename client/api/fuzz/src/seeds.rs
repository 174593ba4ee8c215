//! A valid message for each decoder, with every field that the hand-written code knows.

use prost::Message;

use crate::reference::events;
use crate::reference::generated::pipeline_request::{Request, request};
use crate::reference::generated::pipeline_response::{Response, response};
use crate::reference::generated::*;

fn event(sequence_number: i64) -> Event {
    let payload = Some(Payload { serializer_id: -3, manifest: "m".into(), data: "data".into() });
    let tags = vec!["a".into(), "ü".into()];
    Event { sequence_number, metadata: payload.clone(), payload, adapter_manifest: "v2".into(), tags }
}

fn two_events() -> AtomicWrite {
    AtomicWrite { events: vec![event(2), Event { sequence_number: 3, ..Event::default() }] }
}

fn stored() -> StoredEvent {
    let (event, writer_id) = (Some(event(1)), "w".into());
    StoredEvent {
        event,
        position: 300,
        timestamp_micros: 1 << 50,
        writer_id,
        write_first: 1,
        deleted: true,
        skipped: true,
        replaced: true,
        withheld: true,
    }
}

fn write() -> WriteRequest {
    let atomic_writes = vec![AtomicWrite { events: vec![event(1)] }, two_events()];
    WriteRequest { persistence_id: "p".into(), writer_id: "w".into(), epoch: Some(1), after: Some(0), atomic_writes }
}

pub fn pipeline_request() -> Vec<u8> {
    let kinds = [
        request::Kind::Write(write()),
        request::Kind::Claim(ClaimRequest { persistence_id: "p".into(), writer_id: "w".into(), epoch_read: 1 }),
        request::Kind::Recover(RecoverRequest { persistence_id: "p".into(), to: i64::MAX, ..RecoverRequest::default() }),
        request::Kind::Save(SaveRequest { persistence_id: "p".into(), ..SaveRequest::default() }),
    ];
    let requests = (1..).zip(kinds).map(|(request_id, kind)| Request { request_id, kind: Some(kind) }).collect();
    PipelineRequest { requests }.encode_to_vec()
}

pub fn pipeline_response() -> Vec<u8> {
    let failure = Failure { reason: Reason::Conflict.into(), message: "conflict".into(), highest: 3, ..Failure::default() };
    let stored = write_outcome::Kind::Stored(write_outcome::Stored { previous: 1, position: 300, timestamp_micros: 1 << 50 });
    let write = |kind| response::Kind::Write(WriteResponse { highest: 3, outcomes: [WriteOutcome { kind: Some(kind) }].into() });
    let kinds = [write(stored), write(write_outcome::Kind::Refused(failure.clone())), response::Kind::Failure(failure)];
    let responses = (1..).zip(kinds).map(|(request_id, kind)| Response { request_id, kind: Some(kind) }).collect();
    PipelineResponse { responses }.encode_to_vec()
}

pub fn write_request() -> Vec<u8> {
    write().encode_to_vec()
}

pub fn atomic_write() -> Vec<u8> {
    two_events().encode_to_vec()
}

pub fn stored_event() -> Vec<u8> {
    stored().encode_to_vec()
}

pub fn replay_response() -> Vec<u8> {
    let body = cairn_machine::AtomicWrite::new(&events(&two_events()).expect("valid")).expect("valid").body().clone();
    let first = WholeWrite { first: 2, count: 2, position: 301, timestamp_micros: 1 << 50, writer_id: Some("w".into()), body };
    let second = WholeWrite { first: 4, position: 303, writer_id: None, ..first.clone() };
    let state = Some(ReplayEnd { highest: 5, deleted_to: 1, removed_to: 0 });
    ReplayResponse { events: vec![stored()], writes: vec![first, second], end: state, state }.encode_to_vec()
}

pub fn shard_response() -> Vec<u8> {
    let events = vec![ShardEvent { persistence_id: "p".into(), event: Some(stored()) }];
    let beginnings = vec![Beginning { persistence_id: "p".into(), position: 300 }];
    FollowShardResponse { events, followed_to: 300, end: true, state_to: Some(301), beginnings, write_goes_on_at: Some(301) }
        .encode_to_vec()
}
