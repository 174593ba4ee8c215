//! Golden files for format version 1. They must decode to the same values in every release.
//!
//! Set `CAIRN_REWRITE=1` to create a missing fixture. Existing fixtures are never overwritten.

use crate::{Bodies, Origin};
use std::path::Path;

use super::*;

fn payload(serializer_id: i32, manifest: &str, bytes: &'static [u8]) -> Payload {
    Payload { serializer_id, manifest: manifest.to_owned(), bytes: Bytes::from_static(bytes) }
}

fn name(text: &'static str) -> PersistenceId {
    PersistenceId::new(text).expect("a legal name")
}

fn writer(text: &'static str) -> WriterId {
    WriterId::new(text).expect("a legal writer")
}

fn save_id(number: u128) -> SaveId {
    SaveId(Uuid::from_u128(number))
}

fn events() -> Vec<Event> {
    let full = Event {
        sequence_number: SequenceNumber(300),
        payload: payload(-7, "a.Manifest", b"payload"),
        adapter_manifest: "adapter".to_owned(),
        metadata: Some(payload(34, "meta", b"data")),
        tags: vec!["red".to_owned(), "blue".to_owned(), "red".to_owned()],
    };
    let bare = Event { sequence_number: SequenceNumber(70_000), ..Event::default() };
    vec![full, bare]
}

fn atomic_write() -> AtomicWrite {
    AtomicWrite::new(&events()).expect("legal")
}

fn batch() -> Batch {
    let epoch = Some(WriterEpoch(200));
    Batch {
        moment: Timestamp(1_767_225_600_000_000),
        commands: vec![
            Command::Write(Write {
                persistence_id: name("cart|ä"),
                writer: writer("writer"),
                epoch,
                after: Some(SequenceNumber(299)),
                atomic_writes: [atomic_write()].into(),
                marks: None,
            }),
            Command::Claim(Claim { persistence_id: name("b"), writer: writer("w"), epoch_read: WriterEpoch(u64::MAX) }),
            Command::DeleteTo(DeleteTo {
                revisions_read: None,
                persistence_id: name("c"),
                to: SequenceNumber::MAX,
                permanent: true,
                writer: writer(""),
                epoch: None,
            }),
            Command::SnapshotChunk(SnapshotChunk {
                persistence_id: name("d"),
                save_id: save_id(1),
                index: 130,
                bytes: Bytes::from_static(b"chunk"),
            }),
            Command::SaveSnapshot(Box::new(SaveSnapshot {
                persistence_id: name("e"),
                sequence_number: SequenceNumber(5),
                timestamp: Some(-62_135_596_800_000),
                save_id: save_id(2),
                saves_read: SaveNumber(3),
                payload: payload(8, "state", b""),
                data: SnapshotData::Inline(Bytes::from_static(b"inline")),
                metadata: Some(payload(1, "", b"m")),
                writer: writer("w"),
                epoch,
            })),
            Command::SaveSnapshot(Box::new(SaveSnapshot {
                persistence_id: name("f"),
                sequence_number: SequenceNumber(0),
                timestamp: None,
                save_id: save_id(3),
                saves_read: SaveNumber(0),
                payload: Payload::default(),
                data: SnapshotData::Uploaded { chunks: 3, bytes_total: 1 << 20 },
                metadata: None,
                writer: writer(""),
                epoch: None,
            })),
            Command::DeleteSnapshot(DeleteSnapshot {
                persistence_id: name("g"),
                sequence_number: SequenceNumber(9),
                timestamp: Some(1),
                saves_read: Some(SaveNumber(4)),
                writer: writer("w"),
                epoch,
            }),
            Command::DeleteSnapshots(DeleteSnapshots {
                persistence_id: name("h"),
                criteria: Criteria::LATEST,
                saves_read: None,
                writer: writer(""),
                epoch: None,
            }),
        ],
    }
}

fn upload_abort() -> Batch {
    let abort = AbortUpload { persistence_id: name("i"), save_id: save_id(3) };
    Batch { moment: Timestamp(1), commands: vec![Command::AbortUpload(abort)] }
}

fn head() -> Head {
    Head {
        journal: JournalId(7),
        highest: SequenceNumber(70_000),
        deleted_to: SequenceNumber(300),
        removed_to: SequenceNumber(299),
        epoch: WriterEpoch(3),
        writer: writer("writer"),
        former_writers: [("", 1), ("old", 2)]
            .map(|(name, epoch)| FormerWriter { writer: writer(name), epoch: WriterEpoch(epoch) })
            .into_iter()
            .collect(),
        last_write: Some(LastWrite {
            first: SequenceNumber(300),
            last: SequenceNumber(70_000),
            previous: SequenceNumber(299),
            position: Position(1_000),
            timestamp: Timestamp(1_767_225_600_000_000),
            digest: 0x0123_4567_89ab_cdef_0011_2233_4455_6677,
        }),
        timestamp: Timestamp(1_767_225_600_000_000),
        saves: SaveNumber(2),
        recent_saves: [RecentSave { save_id: save_id(2), number: SaveNumber(2), timestamp: -1, digest: u64::MAX - 2 }]
            .into_iter()
            .collect(),
        snapshots: 1,
        ..Head::default()
    }
}

fn stored_write() -> StoredWrite {
    let atomic_write = atomic_write();
    StoredWrite {
        journal: JournalId(7),
        previous: SequenceNumber(299),
        first: atomic_write.first,
        last: atomic_write.last,
        count: atomic_write.count,
        position: Position(1_000),
        timestamp: Timestamp(1_767_225_600_000_000),
        writer: writer("writer"),
        body: atomic_write.body,
    }
}

fn snapshot_record() -> SnapshotRecord {
    SnapshotRecord {
        journal: JournalId(7),
        sequence_number: SequenceNumber(5),
        timestamp: -62_135_596_800_000,
        save_id: save_id(2),
        save_number: SaveNumber(2),
        writer: writer("writer"),
        payload: payload(8, "state", b""),
        metadata: Some(payload(1, "", b"m")),
        chunks: 3,
        bytes_total: 1 << 20,
    }
}

fn upload() -> Upload {
    Upload { journal: JournalId(7), chunks: 2, bytes_total: 600_000, timestamp: Timestamp(5) }
}

fn shard_state() -> ShardState {
    ShardState {
        next_journal: JournalId(8),
        next_position: Position(1_002),
        uploads: [(save_id(4), upload())].into(),
        chain: u128::MAX - 1,
        version: 1,
        records: [].into(),
        sources: Vec::new(),
    }
}

fn read_fixture(file: &str) -> Bytes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(file);
    Bytes::from(std::fs::read(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display())))
}

/// Checks that the fixture equals the current encoding of `value`, and decodes to it.
fn check<T: PartialEq + std::fmt::Debug>(
    file: &str,
    value: &T,
    bytes: &Bytes,
    decode: impl Fn(&Bytes) -> Result<T, DecodeError>,
) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(file);
    if !path.exists() && std::env::var_os("CAIRN_REWRITE").is_some() {
        std::fs::write(&path, bytes).expect("writable");
    }
    assert_eq!(decode(&read_fixture(file)).as_ref(), Ok(value), "{file} is read differently");
    assert_eq!(&read_fixture(file), bytes, "{file} is written differently");
}

#[test]
fn version_1_encoding_is_unchanged() {
    check("format-v1/batch", &batch(), &batch().encode(), Batch::decode);
    check("format-v1/withdrawal", &upload_abort(), &upload_abort().encode(), Batch::decode);
    check("format-v1/head", &head(), &encoded(&head(), Head::encode), Head::decode);
    check("format-v1/stored-write", &stored_write(), &encoded(&stored_write(), StoredWrite::encode), StoredWrite::decode);
    check(
        "format-v1/snapshot-record",
        &snapshot_record(),
        &encoded(&snapshot_record(), SnapshotRecord::encode),
        SnapshotRecord::decode,
    );
    check("format-v1/upload", &upload(), &encoded(&upload(), Upload::encode), Upload::decode);
    check("format-v1/shard-state", &shard_state(), &encoded(&shard_state(), ShardState::encode), ShardState::decode);
}

#[test]
fn version_1_events_still_decode() {
    let write = StoredWrite::decode(&read_fixture("format-v1/stored-write")).expect("the fixture decodes");
    let read: Vec<Event> = write.events(SequenceNumber(0)).map(|event| event.expect("the fixture decodes").event).collect();
    assert_eq!(read, canonical(&events()));
}

#[test]
fn version_2_encoding_is_unchanged() {
    let writer = WriterId::new("original").expect("a legal writer");
    let origins = [Origin { timestamp: Some(Timestamp(1_388_326_658_000_001)), writer: Some(writer) }, Origin::default()];
    let events = [1, 2].map(|number| Event { sequence_number: SequenceNumber(number), ..Event::default() });
    let atomic_write = AtomicWrite::with_origins(&events, &origins, &mut Bodies::default()).expect("is valid");
    assert_eq!(atomic_write.origins(), Ok(origins.to_vec()));
    let persistence_id = PersistenceId::new("a").expect("not blank");
    let write = Write {
        persistence_id,
        writer: WriterId::default(),
        epoch: None,
        after: None,
        atomic_writes: [atomic_write].into(),
        marks: None,
    };
    let import = Batch { moment: Timestamp(7), commands: vec![Command::Write(write.clone())] };
    check("format-v2/import", &import, &import.encode(), Batch::decode);
    for (file, skipped, skipped_events) in [
        ("format-v2/import-with-marks", 0, vec![]),
        ("format-v2/import-with-skip", 2, vec![]),
        ("format-v3/import-with-skips", 2, vec![SequenceNumber(1)]),
    ] {
        let marks = DeleteMarks {
            deleted_to: SequenceNumber(2),
            removed_to: SequenceNumber(1),
            skipped: SequenceNumber(skipped),
            skipped_events,
        };
        let import = Batch { commands: vec![Command::Write(Write { marks: Some(Box::new(marks)), ..write.clone() })], ..import };
        check(file, &import, &import.encode(), Batch::decode);
    }
    let (key, value) = (PersistenceId::new("group").expect("not blank"), Bytes::from_static(b"new"));
    let put = PutRecord::new(key.clone(), Some(&Bytes::from_static(b"old")), Some(value.clone()));
    let record = Batch { commands: vec![Command::PutRecord(put)], ..import };
    check("format-v2/put-record", &record, &record.encode(), Batch::decode);
    let state = ShardState { version: 2, records: [(key, value)].into(), ..shard_state() };
    check("format-v2/shard-state", &state, &encoded(&state, ShardState::encode), ShardState::decode);
}

#[test]
fn encoding_of_repairs_is_unchanged() {
    let (content, number) = (Some(EventContent::of(&events()[0])), SequenceNumber(300));
    let repair = Repair { content, is_skipped: true, ..Repair::current(&stored_write(), &[], number) };
    check("format-v2/repair", &repair, &encoded(&repair, Repair::encode), Repair::decode);
    let entry = AuditEntry { time: Timestamp(7), bytes: Bytes::from_static(b"entry") };
    check("format-v2/audit-entry", &entry, &encoded(&entry, AuditEntry::encode), AuditEntry::decode);
    let revise = |revision| Revise { persistence_id: name("a"), revisions_read: 2, revision, audit: entry.clone() };
    let revisions = [Revision::Repair(repair), Revision::Undelete { from: SequenceNumber(1), to: number, is_guarded: false }];
    let mut commands = Vec::from(revisions.map(|revision| Command::Revise(Box::new(revise(revision)))));
    commands.push(Command::Audit(Audit { key: name("a"), entry }));
    let batch = Batch { moment: Timestamp(7), commands };
    check("format-v2/revise-and-audit", &batch, &batch.encode(), Batch::decode);
    let head = Head { revisions: 3, repaired_to: number, ..head() };
    check("format-v2/revised-head", &head, &encoded(&head, Head::encode), Head::decode);
}

#[test]
fn encoding_of_source_offsets_is_unchanged() {
    use crate::{MarkSource, Source, SourceKind, SourceMark, SourceOffsets, SourceState, SourcedWrite, StoredOffsets};
    let source = Source { name: writer("old"), kind: SourceKind::EventTimes };
    let Command::Write(write) = batch().commands.remove(0) else { panic!("the first command is a write") };
    let offsets = SourceOffsets { source: source.clone(), offsets: vec![-300; write.atomic_writes.len()] };
    let marks = DeleteMarks { deleted_to: SequenceNumber(2), ..DeleteMarks::default() };
    let sourced = |write| Command::SourcedWrite(Box::new(SourcedWrite { write, offsets: offsets.clone() }));
    let mut commands = vec![sourced(write.clone()), sourced(Write { marks: Some(Box::new(marks)), ..write })];
    let pin = SourceMark::Pin { offset: 9, position: Position(300), replaces: Some(Position(2)) };
    let command = |mark| Command::MarkSource(Box::new(MarkSource { key: name("0"), source: source.clone(), mark }));
    let swapped = crate::OffsetRange { first: 2, last: 4 };
    commands.extend([SourceMark::CopiedTo(7), SourceMark::DisorderFrom(-8), pin, SourceMark::Swapped(swapped)].map(command));
    let batch = Batch { moment: Timestamp(7), commands };
    check("format-v3/source-offsets", &batch, &batch.encode(), Batch::decode);
    let known = SourceState {
        stored: Some(StoredOffsets { first_position: Position(1), lowest: -300, highest: 6 }),
        copied_to: Some(7),
        disorder_from: Some(-8),
        swapped: Some(swapped),
        pins: [(9, Position(300))].into(),
        source: Source { kind: SourceKind::StateNumbers, ..source.clone() },
    };
    let state = ShardState { version: 3, sources: vec![SourceState::new(source), known], ..shard_state() };
    check("format-v3/shard-state-with-sources", &state, &encoded(&state, ShardState::encode), ShardState::decode);
}

#[test]
fn version_3_encoding_of_a_changed_record_is_unchanged() {
    let put = PutRecord::of_difference(name("group"), &"the old value".into(), &"the newer value".into());
    let batch = Batch { moment: Timestamp(7), commands: vec![Command::PutRecord(put)] };
    check("format-v3/put-record-part", &batch, &batch.encode(), Batch::decode);
}

#[test]
fn version_3_encoding_of_deletions_and_upgrades_is_unchanged() {
    let (from, to) = (SequenceNumber(1), SequenceNumber(300));
    let audit = AuditEntry { time: Timestamp(7), bytes: Bytes::from_static(b"entry") };
    let revisions = [
        Revision::Undelete { from, to, is_guarded: true },
        Revision::DeleteEvents { from, to, permanent: true },
        Revision::DeleteSnapshots { criteria: Criteria::LATEST, saves_read: SaveNumber(5), count: 4 },
    ];
    let revise = |revision| Revise { persistence_id: name("a"), revisions_read: 2, revision, audit: audit.clone() };
    let mut commands = Vec::from(revisions.map(|revision| Command::Revise(Box::new(revise(revision)))));
    let (persistence_id, writer) = (name("a"), writer("writer"));
    commands.push(Command::DeleteTo(DeleteTo {
        persistence_id,
        to,
        permanent: false,
        revisions_read: Some(3),
        writer,
        epoch: None,
    }));
    commands.push(Command::FinishUpgrade(FinishUpgrade { key: name("0"), version: 3 }));
    assert!(commands.iter().all(|command| command.version() == 3));
    let batch = Batch { moment: Timestamp(7), commands };
    check("format-v3/deletions-and-upgrade", &batch, &batch.encode(), Batch::decode);
    let head = Head { revisions: 1, undeleted_at: to, ..head() };
    check("format-v3/undeleted-head", &head, &encoded(&head, Head::encode), Head::decode);
}
