//! Admission checks: each limit of a command, tested at the limit and one above it.

use bytes::Bytes;
use cairn_machine::{
    Command, Criteria, DeleteSnapshot, DeleteSnapshots, Event, Invalid, Payload, SaveSnapshot, SequenceNumber, SnapshotChunk,
    SnapshotData, Write, limits,
};

use crate::build::{atomic, claim, delete_to, event, name, save, save_id, singles, write, writer};

const ABOVE: SequenceNumber = SequenceNumber(SequenceNumber::MAX.0 + 1);

fn check_admitted(command: Command) {
    assert_eq!(command.check(), Ok(()), "{command:?}");
}

fn check_rejected(command: Command, expected: &str) {
    let invalid = command.check().expect_err("the command exceeds a limit");
    assert!(invalid.to_string().contains(expected), "{invalid} is not about {expected}");
}

fn of(atomic_writes: Vec<cairn_machine::AtomicWrite>) -> Command {
    Command::Write(write("cart", "A", atomic_writes))
}

#[test]
fn write_is_limited_in_count_and_size_and_must_increase() {
    let most = limits::WRITE_ATOMIC_WRITES_MAX as u64;
    check_admitted(of(singles(1..=most)));
    check_rejected(of(singles(1..=most + 1)), "atomic writes in a write");
    check_admitted(of(vec![]));
    check_rejected(of(singles([1, 3, 3])), "must be strictly increasing");
    check_rejected(of(singles([2, 1])), "must be strictly increasing");
    let half = |number| {
        let payload = Payload { bytes: vec![0; limits::WRITE_BYTES_MAX / 2].into(), ..Payload::default() };
        atomic(&[Event { payload, ..event(number, "") }])
    };
    check_admitted(of(vec![half(1)]));
    check_rejected(of(vec![half(1), half(2)]), "bytes of a write");
    let after = |after| Command::Write(Write { after: Some(after), ..write("cart", "A", vec![]) });
    check_admitted(after(SequenceNumber::MAX));
    check_rejected(after(ABOVE), "exceeds the maximum");
}

#[test]
fn claim_needs_a_writer() {
    check_admitted(claim("cart", "A", u64::MAX));
    assert!(matches!(claim("cart", "", 0).check(), Err(Invalid::WriterId { .. })));
}

#[test]
fn deletion_bounds_must_fit_the_wire_type() {
    check_admitted(delete_to("cart", SequenceNumber::MAX, true));
    check_rejected(delete_to("cart", ABOVE, true), "exceeds the maximum");
    let one = |sequence_number| {
        Command::DeleteSnapshot(DeleteSnapshot {
            persistence_id: name("cart"),
            sequence_number,
            timestamp: None,
            saves_read: None,
            writer: writer(""),
            epoch: None,
        })
    };
    check_admitted(one(SequenceNumber(0)));
    check_rejected(one(ABOVE), "exceeds the maximum");
    let matching = |criteria| {
        Command::DeleteSnapshots(DeleteSnapshots {
            persistence_id: name("cart"),
            criteria,
            saves_read: None,
            writer: writer(""),
            epoch: None,
        })
    };
    check_admitted(matching(Criteria::LATEST));
    check_rejected(matching(Criteria { sequence_number_min: ABOVE, ..Criteria::LATEST }), "exceeds the maximum");
    check_rejected(matching(Criteria { sequence_number_max: ABOVE, ..Criteria::LATEST }), "exceeds the maximum");
}

#[test]
fn snapshot_and_its_chunks_are_bounded() {
    let chunk = |index: usize, bytes: usize| {
        let (index, bytes) = (u32::try_from(index).expect("small"), Bytes::from(vec![0; bytes]));
        Command::SnapshotChunk(SnapshotChunk { persistence_id: name("cart"), save_id: save_id(1), index, bytes })
    };
    check_admitted(chunk(limits::SNAPSHOT_CHUNKS_MAX - 1, limits::SNAPSHOT_CHUNK_BYTES_MAX));
    check_rejected(chunk(limits::SNAPSHOT_CHUNKS_MAX, 1), "index of a snapshot's chunk");
    check_rejected(chunk(0, limits::SNAPSHOT_CHUNK_BYTES_MAX + 1), "bytes of a snapshot's chunk");
    check_rejected(chunk(0, 0), "must not be empty");
    let saved = |data| Command::SaveSnapshot(Box::new(SaveSnapshot { data, ..save("cart", 1, 1, "") }));
    let inline = |bytes: usize| saved(SnapshotData::Inline(vec![0; bytes].into()));
    check_admitted(inline(0));
    check_admitted(inline(limits::SNAPSHOT_CHUNK_BYTES_MAX));
    check_rejected(inline(limits::SNAPSHOT_CHUNK_BYTES_MAX + 1), "bytes of a snapshot in one command");
    let uploaded = |bytes_total| saved(SnapshotData::Uploaded { chunks: 1, bytes_total });
    check_admitted(uploaded(limits::SNAPSHOT_BYTES_MAX));
    check_rejected(uploaded(limits::SNAPSHOT_BYTES_MAX + 1), "bytes of a snapshot");
    let with = |payload, metadata| Command::SaveSnapshot(Box::new(SaveSnapshot { payload, metadata, ..save("cart", 1, 1, "") }));
    let manifest = |bytes: usize| Payload { manifest: "m".repeat(bytes), ..Payload::default() };
    let bytes = |bytes: usize| Payload { bytes: vec![0; bytes].into(), ..Payload::default() };
    check_admitted(with(manifest(limits::MANIFEST_BYTES_MAX), Some(bytes(limits::METADATA_BYTES_MAX))));
    check_rejected(with(manifest(limits::MANIFEST_BYTES_MAX + 1), None), "bytes of a serializer manifest");
    check_rejected(with(bytes(1), None), "a snapshot's bytes belong in `data`");
    check_rejected(with(bytes(0), Some(bytes(limits::METADATA_BYTES_MAX + 1))), "bytes of metadata");
    check_rejected(with(bytes(0), Some(manifest(limits::MANIFEST_BYTES_MAX + 1))), "bytes of a metadata manifest");
}
