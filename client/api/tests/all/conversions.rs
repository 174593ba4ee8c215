//! Round-trip property tests for the wire conversions.

use bytes::Bytes;
use cairn_api::v1::pipeline_request;
use cairn_api::{Follow, FollowShard, Freshness, HighestReply, Listing, Recover, Replay, SnapshotInfo, reply, v1};
use cairn_machine::{
    AbortUpload, AtomicWrite, Beginning, Claim, ClaimReply, Criteria, DeleteReply, DeleteSnapshot, DeleteSnapshots, DeleteTo,
    Event, Payload, PersistenceId, Position, Refusal, SaveId, SaveNumber, SaveReply, SaveSnapshot, SequenceNumber, ShardId,
    Skipped, SnapshotChunk, SnapshotData, StoredEvent, Timestamp, Write, WriteOutcome, WriteReply, WriterEpoch, WriterId,
    Written,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use prost::Message;

/// Encodes and decodes a message.
fn round_trip<M: Message + Default>(message: M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0u64..10, Just(i64::MAX as u64), 0..=i64::MAX as u64]
}

fn persistence_id() -> impl Strategy<Value = PersistenceId> {
    "[a-z|\u{e9}\u{1f600}\0]{1,20}".prop_map(|text| PersistenceId::new(text).unwrap())
}

fn writer() -> impl Strategy<Value = WriterId> {
    "[a-z\u{e9}]{0,30}".prop_map(|text| WriterId::new(text).unwrap())
}

fn payload() -> impl Strategy<Value = Payload> {
    (any::<i32>(), ".{0,12}", vec(any::<u8>(), 0..40)).prop_map(|(serializer_id, manifest, bytes)| Payload {
        serializer_id,
        manifest,
        bytes: bytes.into(),
    })
}

fn event(sequence_number: u64) -> impl Strategy<Value = Event> {
    (payload(), ".{0,12}", option::of(payload()), vec(".{1,8}", 0..4)).prop_map(
        move |(payload, adapter_manifest, metadata, tags)| Event {
            sequence_number: SequenceNumber(sequence_number),
            payload,
            adapter_manifest,
            metadata,
            tags,
        },
    )
}

/// A write request, and the command that it must convert to.
fn write() -> impl Strategy<Value = (v1::WriteRequest, Write)> {
    let head = (persistence_id(), writer(), option::of(number()), option::of(number()));
    (head, event(1), event(2), event(7)).prop_map(|((persistence_id, writer, epoch, after), one, two, seven)| {
        let atomic_writes = [vec![one, two], vec![seven]];
        let wire = v1::WriteRequest {
            persistence_id: persistence_id.to_string(),
            writer_id: writer.to_string(),
            epoch: epoch.map(|epoch| epoch as i64),
            after: after.map(|after| after as i64),
            atomic_writes: atomic_writes
                .iter()
                .map(|events| v1::AtomicWrite { events: events.iter().cloned().map(Into::into).collect() })
                .collect(),
        };
        let write = Write {
            persistence_id,
            writer,
            epoch: epoch.map(WriterEpoch),
            after: after.map(SequenceNumber),
            atomic_writes: atomic_writes.iter().map(|events| AtomicWrite::new(events).unwrap()).collect(),
            marks: None,
        };
        (wire, write)
    })
}

/// `cairn.v1.PipelineRequest.Request` as prost would generate it.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(uint64, tag = "1")]
    request_id: u64,
    #[prost(oneof = "Kind", tags = "2, 3, 4")]
    kind: Option<Kind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Kind {
    #[prost(message, tag = "2")]
    Write(v1::WriteRequest),
    #[prost(message, tag = "3")]
    Claim(v1::ClaimRequest),
    #[prost(message, tag = "4")]
    Highest(v1::HighestRequest),
}

/// Decodes a pipelined request. Returns `None` unless it is a valid write.
fn pipelined(request: &[u8]) -> Option<Write> {
    match pipeline_request::Request::decode(request).ok()?.kind? {
        pipeline_request::request::Kind::Write(write) => Write::try_from(write).ok(),
        _ => None,
    }
}

fn criteria() -> impl Strategy<Value = Criteria> {
    (number(), number(), any::<i64>(), any::<i64>()).prop_map(|(min, max, timestamp_min, timestamp_max)| Criteria {
        sequence_number_min: SequenceNumber(min),
        sequence_number_max: SequenceNumber(max),
        timestamp_min,
        timestamp_max,
    })
}

fn known() -> impl Strategy<Value = HighestReply> {
    (number(), number(), number(), number(), writer(), number()).prop_map(
        |(highest, deleted_to, removed_to, epoch, writer, saves)| HighestReply {
            highest: SequenceNumber(highest),
            deleted_to: SequenceNumber(deleted_to),
            removed_to: SequenceNumber(removed_to),
            epoch: WriterEpoch(epoch),
            writer,
            saves: SaveNumber(saves),
            revisions: u32::try_from(saves).ok(),
        },
    )
}

proptest! {
    #[test]
    fn events_round_trip(stored in (event(9), number(), any::<i64>(), writer(), number(), any::<bool>())) {
        let (event, position, timestamp, writer, write_first, deleted) = stored;
        let stored = StoredEvent {
            event,
            position: Position(position),
            timestamp: Timestamp(timestamp),
            writer,
            write_first: SequenceNumber(write_first),
            deleted,
            ..StoredEvent::default()
        };
        prop_assert_eq!(&StoredEvent::try_from(round_trip(v1::StoredEvent::from(stored.clone()))).unwrap(), &stored);
    }

    #[test]
    fn writes_round_trip((wire, write) in write()) {
        prop_assert_eq!(Write::try_from(round_trip(wire)).unwrap(), write);
    }

    #[test]
    fn pipelined_writes_decode_from_whole_and_split_messages((wire, write) in write(), request_id in any::<u64>()) {
        let generated = |write| Request { request_id, kind: Some(Kind::Write(write)) }.encode_to_vec();
        let whole = generated(wire.clone());
        let request = pipeline_request::Request::decode(&whole[..]).unwrap();
        prop_assert_eq!((request.request_id, &request.encode_to_vec()), (request_id, &whole));
        let names = v1::WriteRequest { atomic_writes: wire.atomic_writes[..1].to_vec(), ..wire.clone() };
        let rest = v1::WriteRequest { atomic_writes: wire.atomic_writes[1..].to_vec(), ..Default::default() };
        let parts = [generated(names), generated(rest)].concat();
        for bytes in [whole, parts] {
            prop_assert_eq!(pipelined(&bytes), Some(write.clone()));
        }
    }

    #[test]
    fn corrupt_pipelined_write_decodes_like_generated_code_or_fails(
        (wire, _) in write(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut bytes = Request { request_id: 1, kind: Some(Kind::Write(wire)) }.encode_to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        for bytes in [&bytes[..], &bytes[..at]] {
            if let Some(write) = pipelined(bytes) {
                let Some(Kind::Write(generated)) = Request::decode(bytes).unwrap().kind else { panic!("a write") };
                prop_assert_eq!(Write::try_from(generated), Ok(write));
            }
        }
    }

    #[test]
    fn converting_arbitrary_bytes_to_a_write_does_not_panic(atomic_write in vec(any::<u8>(), 0..64)) {
        let atomic_writes = [Bytes::from(atomic_write)].into();
        let _ = Write::try_from(v1::PipelinedWrite { persistence_id: "p".into(), atomic_writes, ..Default::default() });
    }

    #[test]
    fn journal_commands_round_trip(
        persistence_id in persistence_id(),
        writer in "[a-z]{1,9}",
        numbers in (number(), option::of(number())),
        permanent in any::<bool>(),
    ) {
        let writer = WriterId::new(writer).unwrap();
        let claim = Claim { persistence_id: persistence_id.clone(), writer: writer.clone(), epoch_read: WriterEpoch(numbers.0) };
        prop_assert_eq!(Claim::try_from(round_trip(v1::ClaimRequest::from(claim.clone()))).unwrap(), claim);
        let to = SequenceNumber(numbers.0);
        let delete = DeleteTo { persistence_id, to, permanent, revisions_read: permanent.then_some(7), writer, epoch: numbers.1.map(WriterEpoch) };
        prop_assert_eq!(DeleteTo::try_from(round_trip(v1::DeleteToRequest::from(delete.clone()))).unwrap(), delete);
    }

    #[test]
    fn snapshot_commands_round_trip(
        head in (persistence_id(), writer(), option::of(number()), number(), number()),
        save_id in 1u128..,
        body in (payload(), option::of(payload()), option::of(any::<i64>()), criteria()),
        uploaded in option::of((1u32.., 0..=cairn_machine::limits::SNAPSHOT_BYTES_MAX)),
    ) {
        let (persistence_id, writer, epoch, sequence_number, saves) = head;
        let (payload, metadata, timestamp, criteria) = body;
        let (sequence_number, epoch) = (SequenceNumber(sequence_number), epoch.map(WriterEpoch));
        let save_id = SaveId(uuid::Uuid::from_u128(save_id));
        let bytes = if payload.bytes.is_empty() { Bytes::from_static(b"x") } else { payload.bytes.clone() };
        let chunk = SnapshotChunk { persistence_id: persistence_id.clone(), save_id, index: 3, bytes: bytes.clone() };
        prop_assert_eq!(SnapshotChunk::try_from(round_trip(v1::UploadRequest::from(chunk.clone()))).unwrap(), chunk);
        let withdraw = AbortUpload { persistence_id: persistence_id.clone(), save_id };
        prop_assert_eq!(AbortUpload::try_from(round_trip(v1::WithdrawRequest::from(withdraw.clone()))).unwrap(), withdraw);
        let save = SaveSnapshot {
            persistence_id: persistence_id.clone(),
            sequence_number,
            timestamp,
            save_id,
            saves_read: SaveNumber(saves),
            payload: Payload { bytes: Bytes::new(), ..payload },
            data: uploaded.map_or(SnapshotData::Inline(bytes), |(chunks, bytes_total)| SnapshotData::Uploaded { chunks, bytes_total }),
            metadata,
            writer: writer.clone(),
            epoch,
        };
        prop_assert_eq!(SaveSnapshot::try_from(round_trip(v1::SaveRequest::from(save.clone()))).unwrap(), save);
        let delete = DeleteSnapshot {
            persistence_id: persistence_id.clone(),
            sequence_number,
            timestamp: timestamp.filter(|timestamp| *timestamp != 0),
            saves_read: Some(SaveNumber(saves)),
            writer: writer.clone(),
            epoch,
        };
        prop_assert_eq!(DeleteSnapshot::try_from(round_trip(v1::DeleteSnapshotRequest::from(delete.clone()))).unwrap(), delete);
        let delete = DeleteSnapshots { persistence_id, criteria, saves_read: None, writer, epoch };
        prop_assert_eq!(DeleteSnapshots::try_from(round_trip(v1::DeleteSnapshotsRequest::from(delete.clone()))).unwrap(), delete);
    }

    #[test]
    fn read_requests_round_trip(
        persistence_id in persistence_id(),
        numbers in (1..=i64::MAX as u64, number(), number()),
        freshness in prop_oneof![Just(Freshness::Strong), Just(Freshness::Local), number().prop_map(Freshness::AtLeast)],
        (include_deleted, whole_writes) in any::<(bool, bool)>(),
        criteria in option::of(criteria()),
        writer in writer(),
        former_epoch in option::of(number().prop_map(WriterEpoch)),
        slices in option::of((0u16..1024).prop_flat_map(|min| (Just(min), min.max(1)..1024))),
        tag in option::of(".{1,9}"),
    ) {
        let (from, to, max) = (SequenceNumber(numbers.0), SequenceNumber(numbers.1), numbers.2);
        let replay = Replay { persistence_id: persistence_id.clone(), from, to, max, include_deleted, skipped: Skipped::new(whole_writes, false), freshness, whole_writes };
        prop_assert_eq!(Replay::try_from(round_trip(v1::ReplayRequest::from(replay.clone()))).unwrap(), replay);
        let writer = (!writer.is_empty()).then_some(writer);
        // The conversion clamps the criteria to `to`.
        let within = |criteria: Criteria| Criteria { sequence_number_max: criteria.sequence_number_max.min(to), ..criteria };
        let criteria = criteria.map(within);
        let recover = Recover { persistence_id: persistence_id.clone(), writer, former_epoch, criteria, to, max, whole_writes };
        prop_assert_eq!(Recover::try_from(round_trip(v1::RecoverRequest::from(recover.clone()))).unwrap(), recover);
        let follow = v1::FollowRequest { persistence_id: persistence_id.to_string(), from: from.to_wire() };
        prop_assert_eq!(Follow::try_from(round_trip(follow)).unwrap(), Follow { persistence_id, from });
        let beginnings = tag.is_none() && slices.is_none() && include_deleted;
        let (shard, after, current) = (ShardId(3), Position(numbers.1), include_deleted);
        let follow = FollowShard { shard, after, tag, slices, current, beginnings };
        prop_assert_eq!(FollowShard::try_from(round_trip(v1::FollowShardRequest::from(follow.clone()))).unwrap(), follow);
    }

    #[test]
    fn responses_round_trip(
        known in known(),
        persistence_id in persistence_id(),
        numbers in (number(), number(), any::<i64>()),
        snapshots in any::<u32>(),
        metadata in option::of(payload()),
    ) {
        prop_assert_eq!(&HighestReply::try_from(round_trip(v1::HighestResponse::from(known.clone()))).unwrap(), &known);
        let listing = Listing {
            persistence_id: persistence_id.clone(),
            known: known.clone(),
            snapshots,
            shard: ShardId(9),
            timestamp: Timestamp(numbers.2),
        };
        prop_assert_eq!(Listing::try_from(round_trip(v1::JournalInfo::from(listing.clone()))).unwrap(), listing);
        let beginning = Beginning { persistence_id: persistence_id.clone(), position: Position(numbers.0) };
        prop_assert_eq!(Beginning::try_from(round_trip(v1::Beginning::from(beginning.clone()))).unwrap(), beginning);
        let info = SnapshotInfo {
            persistence_id,
            sequence_number: known.highest,
            timestamp: numbers.2,
            serializer_id: 5,
            manifest: "m".to_owned(),
            metadata,
            bytes_total: numbers.0,
            writer: known.writer.clone(),
            save_number: known.saves,
        };
        prop_assert_eq!(SnapshotInfo::try_from(round_trip(v1::SnapshotInfo::from(info.clone()))).unwrap(), info);
        let claimed = ClaimReply { epoch: known.epoch, highest: known.highest };
        prop_assert_eq!(ClaimReply::try_from(round_trip(v1::ClaimResponse::from(claimed.clone()))).unwrap(), claimed);
        let deleted = DeleteReply { deleted_to: known.deleted_to, highest: known.highest };
        prop_assert_eq!(DeleteReply::try_from(round_trip(v1::DeleteToResponse::from(deleted.clone()))).unwrap(), deleted);
        let saved = SaveReply { timestamp: numbers.2, save_number: known.saves };
        prop_assert_eq!(SaveReply::try_from(round_trip(v1::SaveResponse::from(saved.clone()))).unwrap(), saved);
        let stored = WriteOutcome::Stored {
            previous: known.highest,
            position: Position(numbers.1),
            timestamp: Timestamp(numbers.2),
        };
        let refusal = Refusal::Conflict { highest: known.highest, writer: known.writer, epoch: known.epoch };
        let refused = WriteOutcome::Refused(refusal.clone());
        let written = Written { highest: known.highest, check: None, outcomes: [stored, refused].into() };
        let wire = round_trip(reply::write_response(written.clone()).unwrap());
        prop_assert_eq!(WriteReply::try_from(wire).unwrap(), written.into());
        let checked = Written { highest: known.highest, check: Some(Box::new(refusal.clone())), outcomes: Default::default() };
        prop_assert_eq!(reply::write_response(checked).unwrap_err().refusal(), Some(refusal));
    }
}
