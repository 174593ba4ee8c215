//! Codec property tests: valid values round-trip, and no input causes a panic.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::batch::{Batch, STATE_MACHINE_VERSION};
use crate::change::{FormerWriter, Head, LastWrite, RecentSave, ShardState, SnapshotRecord, StoredWrite, Upload};
use crate::command::{
    AbortUpload, Claim, Command, Criteria, DeleteMarks, DeleteSnapshot, DeleteSnapshots, DeleteTo, FinishUpgrade, PutRecord,
    SaveSnapshot, SnapshotChunk, SnapshotData, Write,
};
use crate::event::{AtomicWrite, Event, Invalid, Payload};
use crate::ids::{JournalId, PersistenceId, Position, SaveId, SaveNumber, SequenceNumber, Timestamp, WriterEpoch, WriterId};
use crate::limits;
use crate::revision::{Audit, AuditEntry, EventContent, Repair, Revise, Revision};

fn sequence_number() -> impl Strategy<Value = SequenceNumber> {
    prop_oneof![0u64..10, 0..=SequenceNumber::MAX.0, Just(SequenceNumber::MAX.0)].prop_map(SequenceNumber)
}

fn any_u64() -> impl Strategy<Value = u64> {
    prop_oneof![0u64..300, any::<u64>(), Just(u64::MAX)]
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(any::<u8>(), 0..8), vec(any::<u8>(), 120..140)].prop_map(Bytes::from)
}

fn persistence_id() -> impl Strategy<Value = PersistenceId> {
    "[^ ]{1,12}".prop_filter_map("blank", |text| PersistenceId::new(text).ok())
}

fn writer() -> impl Strategy<Value = WriterId> {
    ".{0,12}".prop_map(|text| WriterId::new(text).expect("short"))
}

fn payload() -> impl Strategy<Value = Payload> {
    (any::<i32>(), ".{0,5}", bytes()).prop_map(|(serializer_id, manifest, bytes)| Payload { serializer_id, manifest, bytes })
}

/// Events as a writer may send them: starting at any sequence number, with unsorted and duplicate tags.
fn events() -> impl Strategy<Value = Vec<Event>> {
    let parts = (1u64..200, payload(), ".{0,3}", option::of(payload()), vec("[a-c]{1,2}", 0..4));
    (0u64..1 << 60, vec(parts, 1..6)).prop_map(|(base, parts)| {
        let mut number = base;
        let event = |(delta, payload, adapter_manifest, metadata, tags)| {
            number += delta;
            Event { sequence_number: SequenceNumber(number), payload, adapter_manifest, metadata, tags }
        };
        parts.into_iter().map(event).collect()
    })
}

fn atomic_write() -> impl Strategy<Value = AtomicWrite> {
    events().prop_map(|events| AtomicWrite::new(&events).expect("legal"))
}

fn save_id() -> impl Strategy<Value = SaveId> {
    any::<u128>().prop_map(|number| SaveId(Uuid::from_u128(number)))
}

fn sender() -> impl Strategy<Value = (PersistenceId, WriterId, Option<WriterEpoch>)> {
    (persistence_id(), writer(), option::of(any_u64().prop_map(WriterEpoch)))
}

fn criteria() -> impl Strategy<Value = Criteria> {
    (sequence_number(), sequence_number(), any::<i64>(), any::<i64>()).prop_map(|(from, to, since, until)| Criteria {
        sequence_number_min: from,
        sequence_number_max: to,
        timestamp_min: since,
        timestamp_max: until,
    })
}

fn save_snapshot() -> impl Strategy<Value = SaveSnapshot> {
    let data = prop_oneof![
        bytes().prop_map(SnapshotData::Inline),
        (any::<u32>(), any_u64()).prop_map(|(chunks, bytes_total)| SnapshotData::Uploaded { chunks, bytes_total }),
    ];
    let identity = (sequence_number(), option::of(any::<i64>()), save_id(), any_u64());
    (sender(), identity, payload(), data, option::of(payload())).prop_map(|(sender, identity, payload, data, metadata)| {
        let (persistence_id, writer, epoch) = sender;
        let (sequence_number, timestamp, save_id, saves_read) = identity;
        SaveSnapshot {
            persistence_id,
            sequence_number,
            timestamp,
            save_id,
            saves_read: SaveNumber(saves_read),
            payload,
            data,
            metadata,
            writer,
            epoch,
        }
    })
}

fn repair() -> impl Strategy<Value = Repair> {
    let content = (payload(), ".{0,3}", option::of(payload())).prop_map(|(payload, adapter_manifest, metadata)| EventContent {
        payload,
        adapter_manifest,
        metadata,
    });
    (sequence_number(), any::<u128>(), option::of(content), any::<bool>()).prop_map(
        |(sequence_number, write_digest, content, is_skipped)| Repair { sequence_number, write_digest, content, is_skipped },
    )
}

fn audit_entry() -> impl Strategy<Value = AuditEntry> {
    (any::<i64>(), bytes()).prop_map(|(time, bytes)| AuditEntry { time: Timestamp(time), bytes })
}

fn command() -> impl Strategy<Value = Command> {
    let marks = (sequence_number(), sequence_number(), option::of(sequence_number()), vec(sequence_number(), 0..3)).prop_map(
        |(deleted_to, removed_to, skipped, skipped_events)| {
            Box::new(DeleteMarks { deleted_to, removed_to, skipped: skipped.unwrap_or_default(), skipped_events })
        },
    );
    let write = (sender(), option::of(sequence_number()), vec(atomic_write(), 0..4), option::weighted(0.1, marks)).prop_map(
        |((persistence_id, writer, epoch), after, atomic_writes, marks)| {
            Command::Write(Write { persistence_id, writer, epoch, after, atomic_writes: atomic_writes.into(), marks })
        },
    );
    let claim = (persistence_id(), writer(), any_u64()).prop_map(|(persistence_id, writer, epoch_read)| {
        Command::Claim(Claim { persistence_id, writer, epoch_read: WriterEpoch(epoch_read) })
    });
    let delete = (sender(), sequence_number(), any::<(bool, Option<u32>)>()).prop_map(
        |((persistence_id, writer, epoch), to, (permanent, revisions_read))| {
            Command::DeleteTo(DeleteTo { persistence_id, to, permanent, revisions_read, writer, epoch })
        },
    );
    let chunk = (persistence_id(), save_id(), any::<u32>(), bytes()).prop_map(|(persistence_id, save_id, index, bytes)| {
        Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id, index, bytes })
    });
    let abort = (persistence_id(), save_id())
        .prop_map(|(persistence_id, save_id)| Command::AbortUpload(AbortUpload { persistence_id, save_id }));
    let saves_read = || option::of(any_u64().prop_map(SaveNumber));
    let delete_one = (sender(), sequence_number(), option::of(any::<i64>()), saves_read()).prop_map(
        |((persistence_id, writer, epoch), sequence_number, timestamp, saves_read)| {
            Command::DeleteSnapshot(DeleteSnapshot { persistence_id, sequence_number, timestamp, saves_read, writer, epoch })
        },
    );
    let delete_matching =
        (sender(), criteria(), saves_read()).prop_map(|((persistence_id, writer, epoch), criteria, saves_read)| {
            Command::DeleteSnapshots(DeleteSnapshots { persistence_id, criteria, saves_read, writer, epoch })
        });
    let save = save_snapshot().prop_map(|save| Command::SaveSnapshot(Box::new(save)));
    let record = (persistence_id(), any::<Option<[u8; 16]>>(), option::of(bytes()), any::<Option<[u16; 2]>>())
        .prop_map(|(key, replaces, value, kept)| Command::PutRecord(PutRecord { key, replaces, value, kept }));
    let range = || (sequence_number(), sequence_number(), any::<bool>());
    let revision = prop_oneof![
        repair().prop_map(Revision::Repair),
        range().prop_map(|(from, to, is_guarded)| Revision::Undelete { from, to, is_guarded }),
        range().prop_map(|(from, to, permanent)| Revision::DeleteEvents { from, to, permanent }),
        (criteria(), any_u64().prop_map(SaveNumber), any_u64())
            .prop_map(|(criteria, saves_read, count)| Revision::DeleteSnapshots { criteria, saves_read, count }),
    ];
    let finish = persistence_id().prop_map(|key| Command::FinishUpgrade(FinishUpgrade { key, version: STATE_MACHINE_VERSION }));
    let revise = (persistence_id(), any::<u32>(), revision, audit_entry()).prop_map(
        |(persistence_id, revisions_read, revision, audit)| {
            Command::Revise(Box::new(Revise { persistence_id, revisions_read, revision, audit }))
        },
    );
    let audit = (persistence_id(), audit_entry()).prop_map(|(key, entry)| Command::Audit(Audit { key, entry }));
    prop_oneof![write, claim, delete, chunk, abort, save, delete_one, delete_matching, record, prop_oneof![revise, audit, finish]]
}

/// Overwrites the given offsets with the given values.
fn corrupted(bytes: &[u8], corruption: &[(u16, u8)]) -> Bytes {
    let mut corrupted = bytes.to_vec();
    for (at, value) in corruption {
        corrupted[usize::from(*at) % bytes.len()] = *value;
    }
    corrupted.into()
}

fn batch() -> impl Strategy<Value = Batch> {
    (any::<i64>(), vec(command(), 0..5)).prop_map(|(moment, commands)| Batch { moment: Timestamp(moment), commands })
}

fn head() -> impl Strategy<Value = Head> {
    let marks = (any_u64(), sequence_number(), sequence_number(), sequence_number());
    let former = (writer(), any_u64()).prop_map(|(writer, epoch)| FormerWriter { writer, epoch: WriterEpoch(epoch) });
    let saved = (save_id(), any_u64(), any::<i64>(), any::<u64>()).prop_map(|(save_id, number, timestamp, digest)| RecentSave {
        save_id,
        number: SaveNumber(number),
        timestamp,
        digest,
    });
    let last = (sequence_number(), 0u64..99, sequence_number(), any_u64(), any::<i64>(), any::<u128>());
    let rest = (
        any_u64(),
        writer(),
        any::<i64>(),
        any_u64(),
        any::<u32>(),
        option::of((any::<u32>(), sequence_number(), sequence_number())),
    );
    (marks, rest, option::of(last), vec(former, 0..4), vec(saved, 0..4)).prop_map(
        |((journal, one, two, three), rest, last, former_writers, recent_saves)| {
            let mut marks = [one, two, three];
            marks.sort();
            let [removed_to, deleted_to, highest] = marks;
            let (epoch, writer, timestamp, saves, snapshots, revised) = rest;
            let (revisions, repaired_to, undeleted_at) = revised.unwrap_or_default();
            let last_write = last.map(|(first, more, previous, position, timestamp, digest)| LastWrite {
                first,
                last: SequenceNumber(first.0 + more).min(SequenceNumber::MAX),
                previous,
                position: Position(position),
                timestamp: Timestamp(timestamp),
                digest,
            });
            Head {
                journal: JournalId(journal),
                highest,
                deleted_to,
                removed_to,
                epoch: WriterEpoch(epoch),
                writer,
                former_writers: former_writers.into_iter().collect(),
                last_write,
                timestamp: Timestamp(timestamp),
                saves: SaveNumber(saves),
                recent_saves: recent_saves.into_iter().collect(),
                snapshots,
                revisions,
                repaired_to,
                undeleted_at,
            }
        },
    )
}

fn stored_write() -> impl Strategy<Value = StoredWrite> {
    (atomic_write(), any_u64(), 0u64..1 << 63, any::<i64>(), writer()).prop_map(
        |(atomic_write, journal, position, timestamp, writer)| StoredWrite {
            journal: JournalId(journal),
            previous: SequenceNumber(atomic_write.first.0 - 1),
            first: atomic_write.first,
            last: atomic_write.last,
            count: atomic_write.count,
            position: Position(position),
            timestamp: Timestamp(timestamp),
            writer,
            body: atomic_write.body,
        },
    )
}

fn upload() -> impl Strategy<Value = Upload> {
    (any_u64(), any::<u32>(), any_u64(), any::<i64>()).prop_map(|(journal, chunks, bytes_total, timestamp)| Upload {
        journal: JournalId(journal),
        chunks,
        bytes_total,
        timestamp: Timestamp(timestamp),
    })
}

fn shard_state() -> impl Strategy<Value = ShardState> {
    let uploads = proptest::collection::btree_map(save_id(), upload(), 0..4);
    let version = 1..=STATE_MACHINE_VERSION;
    let records = proptest::collection::btree_map(persistence_id(), bytes(), 0..3);
    (any_u64(), any_u64(), uploads, any::<u128>(), version, records).prop_map(
        |(next_journal, next_position, uploads, chain, version, mut records)| {
            records.retain(|_, _| version > 1);
            ShardState {
                version,
                next_journal: JournalId(next_journal),
                next_position: Position(next_position),
                uploads,
                chain,
                records,
                sources: Vec::new(),
            }
        },
    )
}

fn snapshot_record() -> impl Strategy<Value = SnapshotRecord> {
    let identity = (any_u64(), sequence_number(), any::<i64>(), save_id(), any_u64());
    (identity, writer(), payload(), option::of(payload()), any::<u32>(), any_u64()).prop_map(
        |(identity, writer, payload, metadata, chunks, bytes_total)| {
            let (journal, sequence_number, timestamp, save_id, save_number) = identity;
            SnapshotRecord {
                journal: JournalId(journal),
                sequence_number,
                timestamp,
                save_id,
                save_number: SaveNumber(save_number),
                writer,
                payload,
                metadata,
                chunks,
                bytes_total,
            }
        },
    )
}

fn encoded<T>(value: &T, encode: impl Fn(&T, &mut Vec<u8>)) -> Bytes {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    Bytes::from(bytes)
}

/// Checks that the record round-trips, and that truncation, a trailing byte or a newer version makes decoding fail.
fn check_record<T: PartialEq + std::fmt::Debug>(
    value: &T,
    encode: impl Fn(&T, &mut Vec<u8>),
    decode: impl Fn(&Bytes) -> Result<T, DecodeError>,
) {
    let bytes = encoded(value, encode);
    assert_eq!(decode(&bytes).as_ref(), Ok(value));
    for length in 0..bytes.len() {
        assert!(decode(&bytes.slice(..length)).is_err(), "cut at {length} of {}", bytes.len());
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(decode(&Bytes::from(longer)).is_err(), "one byte more");
    let mut newer = bytes.to_vec();
    newer[0] = 99;
    assert!(matches!(decode(&Bytes::from(newer)), Err(DecodeError::UnknownFormat { found: 99, .. })));
}

fn put_fields(sink: &mut impl Sink, fields: &[(Bytes, u64)]) {
    for (bytes, number) in fields {
        bytes_field(sink, bytes);
        varint(sink, *number);
    }
}

/// The events as they decode: with sorted, deduplicated tags.
fn canonical(events: &[Event]) -> Vec<Event> {
    let mut events = events.to_vec();
    for event in &mut events {
        event.tags.sort();
        event.tags.dedup();
    }
    events
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn batches_round_trip_and_match_encoded_len(batch in batch()) {
        let bytes = batch.encode();
        prop_assert_eq!(Batch::decode(&bytes), Ok(batch.clone()));
        let commands: usize = batch.commands.iter().map(Command::encoded_len).sum();
        let header = Batch { moment: batch.moment, commands: Vec::new() }.encode().len();
        prop_assert_eq!(bytes.len(), header + commands);
        for length in 0..bytes.len() {
            prop_assert!(Batch::decode(&bytes.slice(..length)).is_err(), "cut at {} of {}", length, bytes.len());
        }
    }

    #[test]
    fn repairs_and_audit_entries_round_trip(repair in repair(), entry in audit_entry()) {
        check_record(&repair, Repair::encode, Repair::decode);
        check_record(&entry, AuditEntry::encode, AuditEntry::decode);
    }

    #[test]
    fn buffered_sink_writes_the_same_bytes_as_a_direct_one(fields in vec((bytes(), any_u64()), 0..9)) {
        let (mut direct, mut buffered) = (vec![7], vec![7]);
        put_fields(&mut direct, &fields);
        put_fields(&mut BufferedSink::new(&mut buffered), &fields);
        prop_assert_eq!(buffered, direct);
    }

    #[test]
    fn atomic_writes_round_trip_and_equal_events_give_equal_bytes(events in events()) {
        let atomic_write = AtomicWrite::new(&events).expect("legal");
        let expected = canonical(&events);
        let decoded = AtomicWrite::decode_events(atomic_write.first(), atomic_write.count(), atomic_write.body());
        prop_assert_eq!(decoded.as_ref(), Ok(&expected));
        prop_assert_eq!(AtomicWrite::new(&expected), Ok(atomic_write.clone()));
        prop_assert_eq!(atomic_write.has_tags(), expected.iter().any(|event| !event.tags.is_empty()));
        prop_assert_eq!(atomic_write.last(), expected.last().expect("not empty").sequence_number);
        let body = atomic_write.body();
        for length in 0..body.len() {
            let cut = body.slice(..length);
            prop_assert!(AtomicWrite::decode_events(atomic_write.first(), atomic_write.count(), &cut).is_err());
        }
    }

    #[test]
    fn decoding_into_an_event_overwrites_every_field(one in stored_write(), other in stored_write()) {
        let mut reused = crate::StoredEvent::default();
        for write in [one, other] {
            let mut decoder = write.read_from(SequenceNumber(0), write.first).expect("legal");
            for expected in write.events(write.first) {
                prop_assert_eq!(decoder.next_into(&mut reused), Ok(true));
                prop_assert_eq!(&reused, &expected.expect("legal"));
            }
            prop_assert_eq!(decoder.next_into(&mut reused), Ok(false));
        }
    }

    #[test]
    fn check_body_agrees_with_decoding(
        write in stored_write(),
        changes in vec((any::<prop::sample::Index>(), prop_oneof![0u8..2, any::<u8>()]), 100),
    ) {
        prop_assert_eq!(write.check_body(), Ok(()));
        for (at, byte) in changes {
            let mut body = write.body.to_vec();
            *at.get_mut(&mut body) = byte;
            let changed = StoredWrite { body: body.into(), ..write.clone() };
            prop_assert_eq!(changed.check_body(), changed.events(SequenceNumber(0)).try_for_each(|event| event.map(drop)));
        }
    }

    #[test]
    fn stored_writes_replay_from_any_number_and_list_their_tags(write in stored_write(), from in 0usize..7) {
        let all: Vec<_> = write.events(SequenceNumber(0)).map(|event| event.expect("legal")).collect();
        prop_assert_eq!(all.len(), write.count as usize);
        for (ordinal, event) in all.iter().enumerate() {
            prop_assert_eq!(event.position, Position(write.position.0 + ordinal as u64));
            prop_assert_eq!((event.write_first, event.deleted), (write.first, false));
        }
        let from = all.get(from).map_or(SequenceNumber::MAX, |event| event.event.sequence_number);
        let later: Vec<_> = write.events_from(from, SequenceNumber(0)).map(|event| event.expect("legal")).collect();
        let expected: Vec<_> = all.iter().filter(|event| event.event.sequence_number >= from).cloned().collect();
        prop_assert_eq!(later, expected);
        let tagged: Vec<_> = all.iter().flat_map(|stored| {
            let event = TaggedEvent { sequence_number: stored.event.sequence_number, position: stored.position };
            stored.event.tags.iter().map(move |tag| (tag.clone(), event))
        }).collect();
        let mut visited = Vec::new();
        prop_assert_eq!(write.visit_tags(|tag, event| visited.push((tag.to_owned(), event))), Ok(()));
        prop_assert_eq!(visited, tagged);
        prop_assert!(write.events(write.last).all(|event| event.expect("legal").deleted));
    }

    #[test]
    fn records_round_trip(
        head in head(), write in stored_write(), snapshot in snapshot_record(), upload in upload(), shard in shard_state(),
    ) {
        check_record(&head, Head::encode, Head::decode);
        check_record(&write, StoredWrite::encode, StoredWrite::decode);
        check_record(&snapshot, SnapshotRecord::encode, SnapshotRecord::decode);
        check_record(&upload, Upload::encode, Upload::decode);
        check_record(&shard, ShardState::encode, ShardState::decode);
    }

    #[test]
    fn corrupt_batch_never_panics_in_decoder_or_state_machine(batch in batch(), corruption in vec((any::<u16>(), any::<u8>()), 1..4)) {
        if let Ok(batch) = Batch::decode(&corrupted(&batch.encode(), &corruption)) {
            let mut store = crate::MemoryStore::new();
            let replies = store.apply(&batch);
            prop_assert_eq!(replies.len(), batch.commands.len());
            let _ = store.events_from_position(Position(0), 100);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in vec(any::<u8>(), 0..200), first in any::<u64>(), count in any::<u32>()) {
        let bytes = Bytes::from(bytes);
        let mut versioned = STATE_MACHINE_VERSION.to_le_bytes().to_vec();
        versioned.extend_from_slice(&bytes);
        let _ = (Batch::decode(&bytes), Batch::decode(&Bytes::from(versioned)));
        let mut record = vec![FORMAT_VERSION];
        record.extend_from_slice(&bytes);
        for bytes in [&bytes, &Bytes::from(record)] {
            let _ = (Head::decode(bytes), StoredWrite::decode(bytes), SnapshotRecord::decode(bytes));
            let _ = (Upload::decode(bytes), ShardState::decode(bytes), AtomicWrite::decode_events(SequenceNumber(first), count, bytes));
        }
    }

    #[test]
    fn reading_a_corrupt_stored_write_does_not_panic(
        write in stored_write(), corruption in vec((any::<u16>(), any::<u8>()), 1..4), from in any::<u64>(),
    ) {
        if let Ok(write) = StoredWrite::decode(&corrupted(&encoded(&write, StoredWrite::encode), &corruption)) {
            let _ = (write.events(SequenceNumber(from)).count(), write.visit_tags(|_, _| {}));
            let _ = write.events_from(SequenceNumber(from), SequenceNumber(0)).count();
        }
    }
}

#[test]
fn corrupt_counts_do_not_cause_large_allocations() {
    // A batch that declares 2^63 commands, and a body that declares `u32::MAX` events.
    let mut batch = STATE_MACHINE_VERSION.to_le_bytes().to_vec();
    batch.extend_from_slice(&[0; 8]);
    varint(&mut batch, 1 << 63);
    assert_eq!(Batch::decode(&Bytes::from(batch)), Err(DecodeError::Malformed { what: "batch" }));
    let events = Events::new(SequenceNumber(1), u32::MAX, &Bytes::from_static(&[0, 0, 0, 0, 0]));
    assert!(events.size_hint().1.is_some_and(|events| events <= 2));
    assert_eq!(events.filter(Result::is_ok).count(), 1);
}

#[test]
fn unsupported_state_machine_version_is_reported() {
    for found in [0, STATE_MACHINE_VERSION + 1, u16::MAX] {
        let mut bytes = Batch { moment: Timestamp(1), commands: Vec::new() }.encode().to_vec();
        bytes[..2].copy_from_slice(&found.to_le_bytes());
        let expected = DecodeError::UnknownStateMachine { found, known: STATE_MACHINE_VERSION };
        assert_eq!(Batch::decode(&Bytes::from(bytes)), Err(expected));
    }
}

#[test]
fn varints_are_canonical() {
    for bytes in [&[0x80u8, 0x00][..], &[0xff; 10], &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02]] {
        let bytes = Bytes::copy_from_slice(bytes);
        assert!(wire::Reader::new(&bytes, "number").varint().is_err(), "{bytes:?}");
    }
    for value in [0, 0x7f, 0x80, u64::from(u32::MAX), u64::MAX] {
        let mut bytes = Vec::new();
        varint(&mut bytes, value);
        assert_eq!(wire::Reader::new(&Bytes::from(bytes), "number").varint(), Ok(value));
    }
    for value in [0, -1, 1, i64::MIN, i64::MAX] {
        let mut bytes = Vec::new();
        signed(&mut bytes, value);
        assert_eq!(wire::Reader::new(&Bytes::from(bytes), "number").signed(), Ok(value));
    }
}

fn numbered(number: u64) -> Event {
    Event { sequence_number: SequenceNumber(number), ..Event::default() }
}

#[test]
fn each_limit_of_an_atomic_write_has_its_own_error() {
    let too_large = |event: Event| match AtomicWrite::new(&[event]) {
        Err(Invalid::TooLarge { what, found, limit }) if found > limit => what,
        other => panic!("above a limit: {other:?}"),
    };
    let text = |length: usize| "x".repeat(length + 1);
    let payload = |manifest: String, length: usize| Payload { serializer_id: 1, manifest, bytes: vec![0; length].into() };
    let manifest = text(limits::MANIFEST_BYTES_MAX);
    let cases = [
        (Event { payload: payload(manifest.clone(), 0), ..numbered(1) }, "bytes of a serializer manifest"),
        (Event { adapter_manifest: manifest.clone(), ..numbered(1) }, "bytes of an adapter manifest"),
        (Event { metadata: Some(payload(manifest, 0)), ..numbered(1) }, "bytes of a metadata manifest"),
        (Event { metadata: Some(payload(String::new(), limits::METADATA_BYTES_MAX + 1)), ..numbered(1) }, "bytes of metadata"),
        (Event { tags: vec![String::new(); limits::TAGS_MAX + 1], ..numbered(1) }, "tags of an event"),
        (Event { tags: vec![text(limits::TAG_BYTES_MAX)], ..numbered(1) }, "bytes of a tag"),
        (Event { payload: payload(String::new(), limits::ATOMIC_WRITE_BYTES_MAX), ..numbered(1) }, "bytes of an atomic write"),
    ];
    for (event, expected) in cases {
        assert_eq!(too_large(event), expected);
    }
    assert_eq!(AtomicWrite::new(&[]), Err(Invalid::Empty));
    let blank = Event { tags: vec![String::new()], ..numbered(1) };
    assert_eq!(AtomicWrite::new(&[blank]), Err(Invalid::Field { field: "tags", reason: "a tag is empty" }));
    let reason = |numbers: &[u64]| match AtomicWrite::new(&numbers.iter().copied().map(numbered).collect::<Vec<_>>()) {
        Err(Invalid::SequenceNumber { reason, .. }) => reason,
        other => panic!("an illegal number: {other:?}"),
    };
    assert_eq!(reason(&[0]), "must be at least 1");
    assert_eq!(reason(&[1 << 63]), "exceeds the maximum");
    assert_eq!(reason(&[2, 2]), "must be strictly increasing");
    assert_eq!(reason(&[2, 1]), "must be strictly increasing");
    assert!(AtomicWrite::new(&[numbered(1), numbered(SequenceNumber::MAX.0)]).is_ok());
}

#[test]
fn max_sequence_number_fits_the_wire_type() {
    assert_eq!(SequenceNumber::MAX.to_wire(), i64::MAX);
}

mod fixture;
