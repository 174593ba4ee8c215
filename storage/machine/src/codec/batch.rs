//! The encoding of batches and commands.
//!
//! A batch consists of the state machine version (2 bytes), the leader's timestamp (8 bytes), the command count, and the
//! commands. Each command consists of its kind (1 byte), its length (4 bytes) and its fields. Fixed-width integers are
//! little-endian.

use bytes::Bytes;

use super::DecodeError;
use super::record::{payload, put_payload};
use super::revision::{audit_entry, put_audit_entry, put_revise, revise};
use super::source::{mark, offsets, put_mark, put_offsets};
use super::wire::{BufferedSink, Length, Reader, Sink, bytes_field, option, signed, varint};
use crate::batch::{Batch, FIRST_FINISHED_VERSION, STATE_MACHINE_VERSION};
use crate::command::{
    AbortUpload, AtomicWrites, Claim, Command, Criteria, DeleteMarks, DeleteSnapshot, DeleteSnapshots, DeleteTo, FinishUpgrade,
    PutRecord, SaveSnapshot, SnapshotChunk, SnapshotData, Write,
};
use crate::event::AtomicWrite;
use crate::ids::{SaveId, SaveNumber, SequenceNumber, Timestamp, WriterEpoch, WriterId};
use crate::revision::Audit;
use crate::source::SourcedWrite;

// Persisted: never reuse a number.
const WRITE: u8 = 1;
const CLAIM: u8 = 2;
const DELETE_TO: u8 = 3;
const SNAPSHOT_CHUNK: u8 = 4;
const SAVE_SNAPSHOT: u8 = 5;
const DELETE_SNAPSHOT: u8 = 6;
const DELETE_SNAPSHOTS: u8 = 7;
const ABORT_UPLOAD: u8 = 8;
/// A write, followed by its delete marks. Since version 2.
const WRITE_WITH_MARKS: u8 = 9;
/// Since version 2.
const PUT_RECORD: u8 = 10;
/// Since version 2.
const REVISE: u8 = 11;
/// Since version 2.
const AUDIT: u8 = 12;
/// A write with marks, followed by the number that it skips. Since version 2.
const WRITE_WITH_SKIP: u8 = 13;
/// Since version 3.
const FINISH_UPGRADE: u8 = 14;
/// A deletion, followed by the revision count that its sender read. Since version 3.
const DELETE_TO_WITH_REVISIONS: u8 = 15;
/// A record's command, followed by the bytes that it keeps. Since version 3.
const PUT_RECORD_PART: u8 = 16;
/// The kind and the fields of a write, followed by its source offsets. Since version 3.
const SOURCED_WRITE: u8 = 20;
/// Since version 3.
const MARK_SOURCE: u8 = 21;
/// A write with marks, followed by the number that it skips or 0, and by a list of further ones. Since version 3.
const WRITE_WITH_SKIPS: u8 = 25;

const INLINE: u8 = 0;
const UPLOADED: u8 = 1;

/// Version, timestamp and the longest possible varint for the command count.
const HEADER_BYTES_MAX: usize = 2 + 8 + 10;
/// Kind and length.
const COMMAND_HEADER_BYTES: usize = 1 + 4;

pub(crate) fn encode_batch(header: &[u8], batch: &Batch) -> Bytes {
    let length: usize = batch.commands.iter().map(command_len).sum();
    let mut bytes = Vec::with_capacity(header.len() + HEADER_BYTES_MAX + length);
    bytes.extend_from_slice(header);
    bytes.extend_from_slice(&batch.version().to_le_bytes());
    bytes.extend_from_slice(&batch.moment.0.to_le_bytes());
    varint(&mut bytes, batch.commands.len() as u64);
    for command in &batch.commands {
        bytes.push(kind(command));
        let at = bytes.len();
        bytes.extend_from_slice(&[0; 4]);
        put_command(&mut BufferedSink::new(&mut bytes), command);
        let fields = u32::try_from(bytes.len() - at - 4).expect("admission bounds a command far below 4 GiB");
        bytes[at..at + 4].copy_from_slice(&fields.to_le_bytes());
    }
    Bytes::from(bytes)
}

/// The encoded size of a command in a batch.
pub(crate) fn command_len(command: &Command) -> usize {
    let mut length = Length(COMMAND_HEADER_BYTES);
    put_command(&mut length, command);
    length.0
}

pub(crate) fn decode_batch(bytes: &Bytes) -> Result<Batch, DecodeError> {
    let mut reader = Reader::new(bytes, "batch");
    let found = u16::from_le_bytes(reader.fixed()?);
    if found == 0 || found > STATE_MACHINE_VERSION {
        return Err(DecodeError::UnknownStateMachine { found, known: STATE_MACHINE_VERSION });
    }
    let moment = Timestamp(i64::from_le_bytes(reader.fixed()?));
    let count = reader.count()?;
    // Every command has a header, which bounds the allocation even if the count is corrupt.
    let mut commands = Vec::with_capacity(count.min(reader.remaining() / COMMAND_HEADER_BYTES));
    for _ in 0..count {
        let kind = reader.byte()?;
        let length = u32::from_le_bytes(reader.fixed()?) as usize;
        let end = reader.position().checked_add(length).ok_or_else(|| reader.malformed())?;
        commands.push(command(&mut reader, kind)?);
        if reader.position() != end {
            return Err(reader.malformed());
        }
    }
    reader.end()?;
    Some(Batch { moment, commands }).filter(|batch| batch.version() == found).ok_or_else(|| reader.malformed())
}

fn kind_of_write(write: &Write) -> u8 {
    match &write.marks {
        None => WRITE,
        Some(marks) if !marks.skipped_events.is_empty() => WRITE_WITH_SKIPS,
        Some(marks) if marks.skipped.0 > 0 => WRITE_WITH_SKIP,
        Some(_) => WRITE_WITH_MARKS,
    }
}

fn kind(command: &Command) -> u8 {
    match command {
        Command::Write(write) => kind_of_write(write),
        Command::SourcedWrite(_) => SOURCED_WRITE,
        Command::MarkSource(_) => MARK_SOURCE,
        Command::Claim(_) => CLAIM,
        Command::DeleteTo(DeleteTo { revisions_read: None, .. }) => DELETE_TO,
        Command::DeleteTo(_) => DELETE_TO_WITH_REVISIONS,
        Command::SnapshotChunk(_) => SNAPSHOT_CHUNK,
        Command::AbortUpload(_) => ABORT_UPLOAD,
        Command::SaveSnapshot(_) => SAVE_SNAPSHOT,
        Command::DeleteSnapshot(_) => DELETE_SNAPSHOT,
        Command::DeleteSnapshots(_) => DELETE_SNAPSHOTS,
        Command::PutRecord(PutRecord { kept: None, .. }) => PUT_RECORD,
        Command::PutRecord(_) => PUT_RECORD_PART,
        Command::Revise(_) => REVISE,
        Command::Audit(_) => AUDIT,
        Command::FinishUpgrade(_) => FINISH_UPGRADE,
    }
}

fn put_command(sink: &mut impl Sink, command: &Command) {
    match command {
        Command::Write(write) => put_write(sink, write),
        Command::SourcedWrite(sourced) => {
            sink.put_byte(kind_of_write(&sourced.write));
            put_write(sink, &sourced.write);
            put_offsets(sink, &sourced.offsets);
        }
        Command::MarkSource(mark) => put_mark(sink, mark),
        Command::Claim(claim) => {
            bytes_field(sink, claim.persistence_id.as_bytes());
            bytes_field(sink, claim.writer.as_bytes());
            varint(sink, claim.epoch_read.0);
        }
        Command::DeleteTo(delete) => {
            bytes_field(sink, delete.persistence_id.as_bytes());
            put_writer(sink, &delete.writer, delete.epoch);
            varint(sink, delete.to.0);
            sink.put_byte(u8::from(delete.permanent));
            if let Some(revisions) = delete.revisions_read {
                varint(sink, u64::from(revisions));
            }
        }
        Command::FinishUpgrade(finish) => {
            bytes_field(sink, finish.key.as_bytes());
            sink.put(&finish.version.to_le_bytes());
        }
        Command::SnapshotChunk(chunk) => {
            bytes_field(sink, chunk.persistence_id.as_bytes());
            sink.put(chunk.save_id.0.as_bytes());
            varint(sink, u64::from(chunk.index));
            bytes_field(sink, &chunk.bytes);
        }
        Command::AbortUpload(abort) => {
            bytes_field(sink, abort.persistence_id.as_bytes());
            sink.put(abort.save_id.0.as_bytes());
        }
        Command::SaveSnapshot(save) => put_save(sink, save),
        Command::PutRecord(put) => {
            bytes_field(sink, put.key.as_bytes());
            option(sink, put.replaces, |sink, digest| sink.put(&digest));
            option(sink, put.value.as_deref(), bytes_field);
            put.kept.into_iter().flatten().for_each(|bytes| sink.put(&bytes.to_le_bytes()));
        }
        Command::Revise(revise) => put_revise(sink, revise),
        Command::Audit(audit) => {
            bytes_field(sink, audit.key.as_bytes());
            put_audit_entry(sink, &audit.entry);
        }
        Command::DeleteSnapshot(delete) => {
            bytes_field(sink, delete.persistence_id.as_bytes());
            put_writer(sink, &delete.writer, delete.epoch);
            varint(sink, delete.sequence_number.0);
            option(sink, delete.timestamp, signed);
            option(sink, delete.saves_read, |sink, number| varint(sink, number.0));
        }
        Command::DeleteSnapshots(delete) => {
            bytes_field(sink, delete.persistence_id.as_bytes());
            put_writer(sink, &delete.writer, delete.epoch);
            put_criteria(sink, &delete.criteria);
            option(sink, delete.saves_read, |sink, number| varint(sink, number.0));
        }
    }
}

fn command(reader: &mut Reader<'_>, kind: u8) -> Result<Command, DecodeError> {
    Ok(match kind {
        WRITE => Command::Write(write(reader)?),
        WRITE_WITH_MARKS | WRITE_WITH_SKIP | WRITE_WITH_SKIPS => {
            let (write, deleted_to, removed_to) = (write(reader)?, reader.sequence_number()?, reader.sequence_number()?);
            let skipped = if kind == WRITE_WITH_MARKS { SequenceNumber(0) } else { reader.sequence_number()? };
            let count = if kind == WRITE_WITH_SKIPS { reader.count()? } else { 0 };
            let skipped_events = (0..count).map(|_| reader.sequence_number()).collect::<Result<_, _>>()?;
            if kind == WRITE_WITH_SKIP && skipped.0 == 0 || kind == WRITE_WITH_SKIPS && count == 0 {
                return Err(reader.malformed());
            }
            Command::Write(Write {
                marks: Some(Box::new(DeleteMarks { deleted_to, removed_to, skipped, skipped_events })),
                ..write
            })
        }
        SOURCED_WRITE => {
            // Nesting would let the input exhaust the stack.
            let kind = Some(reader.byte()?).filter(|kind| *kind != SOURCED_WRITE).ok_or_else(|| reader.malformed())?;
            let Command::Write(write) = command(reader, kind)? else { return Err(reader.malformed()) };
            Command::SourcedWrite(Box::new(SourcedWrite { offsets: offsets(reader, write.atomic_writes.len())?, write }))
        }
        MARK_SOURCE => Command::MarkSource(Box::new(mark(reader)?)),
        CLAIM => Command::Claim(Claim {
            persistence_id: reader.persistence_id()?,
            writer: reader.writer()?,
            epoch_read: WriterEpoch(reader.varint()?),
        }),
        DELETE_TO | DELETE_TO_WITH_REVISIONS => {
            let persistence_id = reader.persistence_id()?;
            let (writer, epoch) = writer(reader)?;
            let (to, permanent) = (reader.sequence_number()?, reader.flag()?);
            let revisions_read = (kind == DELETE_TO_WITH_REVISIONS).then(|| reader.varint_u32()).transpose()?;
            Command::DeleteTo(DeleteTo { persistence_id, to, permanent, revisions_read, writer, epoch })
        }
        FINISH_UPGRADE => {
            let (key, version) = (reader.persistence_id()?, u16::from_le_bytes(reader.fixed()?));
            if version < FIRST_FINISHED_VERSION {
                return Err(reader.malformed());
            }
            Command::FinishUpgrade(FinishUpgrade { key, version })
        }
        SNAPSHOT_CHUNK => Command::SnapshotChunk(SnapshotChunk {
            persistence_id: reader.persistence_id()?,
            save_id: save_id(reader)?,
            index: reader.varint_u32()?,
            bytes: reader.bytes()?,
        }),
        ABORT_UPLOAD => Command::AbortUpload(AbortUpload { persistence_id: reader.persistence_id()?, save_id: save_id(reader)? }),
        SAVE_SNAPSHOT => Command::SaveSnapshot(Box::new(save(reader)?)),
        PUT_RECORD | PUT_RECORD_PART => Command::PutRecord(PutRecord {
            key: reader.persistence_id()?,
            replaces: reader.option(Reader::fixed)?,
            value: reader.option(Reader::bytes)?,
            kept: if kind == PUT_RECORD { None } else { Some([reader.fixed()?, reader.fixed()?].map(u16::from_le_bytes)) },
        }),
        REVISE => Command::Revise(Box::new(revise(reader)?)),
        AUDIT => Command::Audit(Audit { key: reader.persistence_id()?, entry: audit_entry(reader)? }),
        DELETE_SNAPSHOT => {
            let persistence_id = reader.persistence_id()?;
            let (writer, epoch) = writer(reader)?;
            Command::DeleteSnapshot(DeleteSnapshot {
                persistence_id,
                sequence_number: reader.sequence_number()?,
                timestamp: reader.option(Reader::signed)?,
                saves_read: reader.option(save_number)?,
                writer,
                epoch,
            })
        }
        DELETE_SNAPSHOTS => {
            let persistence_id = reader.persistence_id()?;
            let (writer, epoch) = writer(reader)?;
            let criteria = criteria(reader)?;
            let saves_read = reader.option(save_number)?;
            Command::DeleteSnapshots(DeleteSnapshots { persistence_id, criteria, saves_read, writer, epoch })
        }
        _ => return Err(reader.malformed()),
    })
}

fn put_write(sink: &mut impl Sink, write: &Write) {
    bytes_field(sink, write.persistence_id.as_bytes());
    put_writer(sink, &write.writer, write.epoch);
    option(sink, write.after, |sink, number| varint(sink, number.0));
    varint(sink, write.atomic_writes.len() as u64);
    for atomic_write in &write.atomic_writes {
        varint(sink, atomic_write.first.0);
        varint(sink, atomic_write.last.0 - atomic_write.first.0);
        varint(sink, u64::from(atomic_write.count));
        bytes_field(sink, &atomic_write.body);
    }
    if let Some(marks) = &write.marks {
        varint(sink, marks.deleted_to.0);
        varint(sink, marks.removed_to.0);
        if marks.skipped.0 > 0 || !marks.skipped_events.is_empty() {
            varint(sink, marks.skipped.0);
        }
        if !marks.skipped_events.is_empty() {
            varint(sink, marks.skipped_events.len() as u64);
            marks.skipped_events.iter().for_each(|number| varint(sink, number.0));
        }
    }
}

fn write(reader: &mut Reader<'_>) -> Result<Write, DecodeError> {
    let persistence_id = reader.persistence_id()?;
    let (writer, epoch) = writer(reader)?;
    let after = reader.option(Reader::sequence_number)?;
    let count = reader.count()?;
    let mut atomic_writes = AtomicWrites::with_capacity(count.min(reader.remaining() / ATOMIC_WRITE_BYTES_MIN));
    for _ in 0..count {
        atomic_writes.push(atomic_write(reader)?);
    }
    Ok(Write { persistence_id, writer, epoch, after, atomic_writes, marks: None })
}

/// One byte each for first, last, count and body length, plus one byte of body.
const ATOMIC_WRITE_BYTES_MIN: usize = 5;

fn atomic_write(reader: &mut Reader<'_>) -> Result<AtomicWrite, DecodeError> {
    let first = reader.sequence_number()?;
    let last = span(reader, first)?;
    let count = reader.varint_u32()?;
    let body = reader.bytes()?;
    let atomic_write = AtomicWrite { first, last, count, body };
    if atomic_write.is_consistent() { Ok(atomic_write) } else { Err(reader.malformed()) }
}

/// Decodes a last sequence number, which is stored as a delta from the first.
pub(super) fn span(reader: &mut Reader<'_>, first: SequenceNumber) -> Result<SequenceNumber, DecodeError> {
    let distance = reader.varint()?;
    match first.0.checked_add(distance).map(SequenceNumber) {
        Some(last) if last <= SequenceNumber::MAX => Ok(last),
        _ => Err(reader.malformed()),
    }
}

fn put_save(sink: &mut impl Sink, save: &SaveSnapshot) {
    bytes_field(sink, save.persistence_id.as_bytes());
    put_writer(sink, &save.writer, save.epoch);
    varint(sink, save.sequence_number.0);
    option(sink, save.timestamp, signed);
    sink.put(save.save_id.0.as_bytes());
    varint(sink, save.saves_read.0);
    put_payload(sink, &save.payload);
    option(sink, save.metadata.as_ref(), put_payload);
    match &save.data {
        SnapshotData::Inline(bytes) => {
            sink.put_byte(INLINE);
            bytes_field(sink, bytes);
        }
        SnapshotData::Uploaded { chunks, bytes_total } => {
            sink.put_byte(UPLOADED);
            varint(sink, u64::from(*chunks));
            varint(sink, *bytes_total);
        }
    }
}

fn save(reader: &mut Reader<'_>) -> Result<SaveSnapshot, DecodeError> {
    let persistence_id = reader.persistence_id()?;
    let (writer, epoch) = writer(reader)?;
    Ok(SaveSnapshot {
        persistence_id,
        sequence_number: reader.sequence_number()?,
        timestamp: reader.option(Reader::signed)?,
        save_id: save_id(reader)?,
        saves_read: save_number(reader)?,
        payload: payload(reader)?,
        metadata: reader.option(payload)?,
        data: match reader.byte()? {
            INLINE => SnapshotData::Inline(reader.bytes()?),
            UPLOADED => SnapshotData::Uploaded { chunks: reader.varint_u32()?, bytes_total: reader.varint()? },
            _ => return Err(reader.malformed()),
        },
        writer,
        epoch,
    })
}

fn put_writer(sink: &mut impl Sink, writer: &WriterId, epoch: Option<WriterEpoch>) {
    bytes_field(sink, writer.as_bytes());
    option(sink, epoch, |sink, epoch| varint(sink, epoch.0));
}

fn writer(reader: &mut Reader<'_>) -> Result<(WriterId, Option<WriterEpoch>), DecodeError> {
    Ok((reader.writer()?, reader.option(|reader| reader.varint().map(WriterEpoch))?))
}

pub(super) fn put_criteria(sink: &mut impl Sink, criteria: &Criteria) {
    varint(sink, criteria.sequence_number_min.0);
    varint(sink, criteria.sequence_number_max.0);
    signed(sink, criteria.timestamp_min);
    signed(sink, criteria.timestamp_max);
}

pub(super) fn criteria(reader: &mut Reader<'_>) -> Result<Criteria, DecodeError> {
    Ok(Criteria {
        sequence_number_min: reader.sequence_number()?,
        sequence_number_max: reader.sequence_number()?,
        timestamp_min: reader.signed()?,
        timestamp_max: reader.signed()?,
    })
}

pub(super) fn save_number(reader: &mut Reader<'_>) -> Result<SaveNumber, DecodeError> {
    reader.varint().map(SaveNumber)
}

pub(super) fn save_id(reader: &mut Reader<'_>) -> Result<SaveId, DecodeError> {
    Ok(SaveId(uuid::Uuid::from_bytes(reader.fixed()?)))
}
