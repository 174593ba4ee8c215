//! The records kept in the state store and in checkpoints: heads, atomic writes, snapshots and the shard state.
//!
//! Each record starts with its format version and has no trailing bytes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::batch::{save_id, span};
use super::source::{put_source_state, source_state};
use super::wire::{Reader, Sink, bytes_field, option, signed, varint};
use super::{DecodeError, FORMAT_VERSION};
use crate::batch::STATE_MACHINE_VERSION;
use crate::change::{FormerWriter, Head, LastWrite, RecentSave, ShardState, SnapshotRecord, StoredWrite, Upload};
use crate::event::Payload;
use crate::ids::{JournalId, Position, SaveId, SaveNumber, Timestamp, WriterEpoch};
use crate::limits::SOURCES_MAX;
use crate::newest::Newest;

/// The format of a shard state that starts with its state machine version. A shard at version 1 keeps [`FORMAT_VERSION`], so that
/// older releases can read it until then.
const VERSIONED_STATE_FORMAT: u8 = 2;
/// The format of a shard state that also ends with its sources, of which it has at least one.
const SOURCED_STATE_FORMAT: u8 = 3;
/// The format of a head that ends with its revisions. All other heads keep [`FORMAT_VERSION`].
const REVISED_HEAD_FORMAT: u8 = 2;
/// The format of a revised head that is followed by the mark of an undelete.
const UNDELETED_HEAD_FORMAT: u8 = 3;

impl Head {
    pub(crate) fn is_revised(&self) -> bool {
        self.revisions > 0 || self.repaired_to.0 > 0
    }

    /// The oldest format that holds the head, so that older releases can read it.
    fn format(&self) -> u8 {
        match self {
            _ if self.undeleted_at.0 > 0 => UNDELETED_HEAD_FORMAT,
            _ if self.is_revised() => REVISED_HEAD_FORMAT,
            _ => FORMAT_VERSION,
        }
    }

    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let format = self.format();
        out.push(format);
        varint(out, self.journal.0);
        varint(out, self.highest.0);
        varint(out, self.deleted_to.0);
        varint(out, self.removed_to.0);
        varint(out, self.epoch.0);
        bytes_field(out, self.writer.as_bytes());
        signed(out, self.timestamp.0);
        varint(out, self.saves.0);
        varint(out, u64::from(self.snapshots));
        option(out, self.last_write.as_ref(), put_last_write);
        varint(out, self.former_writers.len() as u64);
        for former in self.former_writers.iter() {
            bytes_field(out, former.writer.as_bytes());
            varint(out, former.epoch.0);
        }
        varint(out, self.recent_saves.len() as u64);
        for save in self.recent_saves.iter() {
            out.put(save.save_id.0.as_bytes());
            varint(out, save.number.0);
            signed(out, save.timestamp);
            out.put(&save.digest.to_le_bytes());
        }
        if format >= REVISED_HEAD_FORMAT {
            varint(out, u64::from(self.revisions));
            varint(out, self.repaired_to.0);
        }
        if format >= UNDELETED_HEAD_FORMAT {
            varint(out, self.undeleted_at.0);
        }
    }

    /// Decodes a record. The result does not share memory with `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_up_to(UNDELETED_HEAD_FORMAT, bytes, "journal head", |reader| {
            let mut head = Self {
                journal: JournalId(reader.varint()?),
                highest: reader.sequence_number()?,
                deleted_to: reader.sequence_number()?,
                removed_to: reader.sequence_number()?,
                epoch: WriterEpoch(reader.varint()?),
                writer: reader.writer()?,
                timestamp: Timestamp(reader.signed()?),
                saves: SaveNumber(reader.varint()?),
                snapshots: reader.varint_u32()?,
                last_write: reader.option(last_write)?,
                ..Self::default()
            };
            if head.removed_to > head.deleted_to || head.deleted_to > head.highest {
                return Err(reader.malformed());
            }
            head.former_writers = newest(reader, former_writer)?;
            head.recent_saves = newest(reader, recent_save)?;
            if bytes[0] >= REVISED_HEAD_FORMAT {
                (head.revisions, head.repaired_to) = (reader.varint_u32()?, reader.sequence_number()?);
            }
            if bytes[0] >= UNDELETED_HEAD_FORMAT {
                head.undeleted_at = reader.sequence_number()?;
            }
            if head.format() == bytes[0] { Ok(head) } else { Err(reader.malformed()) }
        })
    }
}

impl StoredWrite {
    /// Appends the record to `out`. The encoding is self-delimiting.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FORMAT_VERSION);
        varint(out, self.journal.0);
        varint(out, self.previous.0);
        varint(out, self.first.0);
        varint(out, self.last.0 - self.first.0);
        varint(out, u64::from(self.count));
        varint(out, self.position.0);
        signed(out, self.timestamp.0);
        bytes_field(out, self.writer.as_bytes());
        bytes_field(out, &self.body);
    }

    /// Decodes a record that fills `bytes`. The body shares memory with `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_record(bytes, "stored write", Self::read)
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let journal = JournalId(reader.varint()?);
        let previous = reader.sequence_number()?;
        let first = reader.sequence_number()?;
        let last = span(reader, first)?;
        let write = Self {
            journal,
            previous,
            first,
            last,
            count: reader.varint_u32()?,
            position: Position(reader.varint()?),
            timestamp: Timestamp(reader.signed()?),
            writer: reader.writer()?,
            body: reader.bytes()?,
        };
        let positions_end = write.position.0.checked_add(u64::from(write.count));
        if previous >= first || positions_end.is_none() || !write.atomic_write().is_consistent() {
            return Err(reader.malformed());
        }
        Ok(write)
    }
}

impl SnapshotRecord {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FORMAT_VERSION);
        varint(out, self.journal.0);
        varint(out, self.sequence_number.0);
        signed(out, self.timestamp);
        out.put(self.save_id.0.as_bytes());
        varint(out, self.save_number.0);
        bytes_field(out, self.writer.as_bytes());
        put_payload(out, &self.payload);
        option(out, self.metadata.as_ref(), put_payload);
        varint(out, u64::from(self.chunks));
        varint(out, self.bytes_total);
    }

    /// Decodes a record. Its byte fields share memory with `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_record(bytes, "snapshot record", |reader| {
            Ok(Self {
                journal: JournalId(reader.varint()?),
                sequence_number: reader.sequence_number()?,
                timestamp: reader.signed()?,
                save_id: save_id(reader)?,
                save_number: SaveNumber(reader.varint()?),
                writer: reader.writer()?,
                payload: payload(reader)?,
                metadata: reader.option(payload)?,
                chunks: reader.varint_u32()?,
                bytes_total: reader.varint()?,
            })
        })
    }
}

impl Upload {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FORMAT_VERSION);
        put_upload(out, self);
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_record(bytes, "upload", upload)
    }
}

impl ShardState {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if self.version == 1 {
            out.push(FORMAT_VERSION);
        } else {
            out.push(if self.sources.is_empty() { VERSIONED_STATE_FORMAT } else { SOURCED_STATE_FORMAT });
            out.put(&self.version.to_le_bytes());
        }
        varint(out, self.next_journal.0);
        varint(out, self.next_position.0);
        out.extend_from_slice(&self.chain.to_le_bytes());
        varint(out, self.uploads.len() as u64);
        for (save_id, upload) in &self.uploads {
            out.put(save_id.0.as_bytes());
            put_upload(out, upload);
        }
        if self.version > 1 {
            varint(out, self.records.len() as u64);
            for (key, value) in &self.records {
                bytes_field(out, key.as_bytes());
                bytes_field(out, value);
            }
        }
        if !self.sources.is_empty() {
            varint(out, self.sources.len() as u64);
            self.sources.iter().for_each(|state| put_source_state(out, state));
        }
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_up_to(SOURCED_STATE_FORMAT, bytes, "shard state", |reader| {
            let version = if bytes[0] == FORMAT_VERSION { 1 } else { u16::from_le_bytes(reader.fixed()?) };
            if version > STATE_MACHINE_VERSION {
                return Err(DecodeError::UnknownStateMachine { found: version, known: STATE_MACHINE_VERSION });
            }
            if bytes[0] != FORMAT_VERSION && version < 2 {
                return Err(reader.malformed());
            }
            let next_journal = JournalId(reader.varint()?);
            let next_position = Position(reader.varint()?);
            let chain = u128::from_le_bytes(reader.fixed()?);
            let mut uploads = BTreeMap::new();
            let mut previous: Option<SaveId> = None;
            for _ in 0..reader.count()? {
                let save_id = save_id(reader)?;
                if previous.is_some_and(|previous| previous >= save_id) {
                    return Err(reader.malformed());
                }
                previous = Some(save_id);
                uploads.insert(save_id, upload(reader)?);
            }
            let mut records = BTreeMap::new();
            for _ in 0..if version > 1 { reader.count()? } else { 0 } {
                let key = reader.persistence_id()?;
                if records.last_key_value().is_some_and(|(previous, _)| *previous >= key) {
                    return Err(reader.malformed());
                }
                records.insert(key, reader.bytes()?);
            }
            let mut sources = Vec::new();
            if bytes[0] == SOURCED_STATE_FORMAT {
                sources = (0..reader.count()?).map(|_| source_state(reader)).collect::<Result<_, _>>()?;
                if version < 3 || !(1..=SOURCES_MAX).contains(&sources.len()) {
                    return Err(reader.malformed());
                }
            }
            Ok(Self { next_journal, next_position, uploads, chain, version, records, sources })
        })
    }
}

fn newest<T>(
    reader: &mut Reader<'_>,
    take: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<Newest<T>, DecodeError> {
    (0..reader.count()?).map(|_| take(reader)).collect()
}

fn former_writer(reader: &mut Reader<'_>) -> Result<FormerWriter, DecodeError> {
    Ok(FormerWriter { writer: reader.writer()?, epoch: WriterEpoch(reader.varint()?) })
}

fn recent_save(reader: &mut Reader<'_>) -> Result<RecentSave, DecodeError> {
    Ok(RecentSave {
        save_id: save_id(reader)?,
        number: SaveNumber(reader.varint()?),
        timestamp: reader.signed()?,
        digest: u64::from_le_bytes(reader.fixed()?),
    })
}

fn put_last_write(out: &mut Vec<u8>, last: &LastWrite) {
    varint(out, last.first.0);
    varint(out, last.last.0 - last.first.0);
    varint(out, last.previous.0);
    varint(out, last.position.0);
    signed(out, last.timestamp.0);
    out.extend_from_slice(&last.digest.to_le_bytes());
}

fn last_write(reader: &mut Reader<'_>) -> Result<LastWrite, DecodeError> {
    let first = reader.sequence_number()?;
    let last = span(reader, first)?;
    Ok(LastWrite {
        first,
        last,
        previous: reader.sequence_number()?,
        position: Position(reader.varint()?),
        timestamp: Timestamp(reader.signed()?),
        digest: u128::from_le_bytes(reader.fixed()?),
    })
}

pub(crate) fn put_upload(out: &mut impl Sink, upload: &Upload) {
    varint(out, upload.journal.0);
    varint(out, u64::from(upload.chunks));
    varint(out, upload.bytes_total);
    signed(out, upload.timestamp.0);
}

fn upload(reader: &mut Reader<'_>) -> Result<Upload, DecodeError> {
    Ok(Upload {
        journal: JournalId(reader.varint()?),
        chunks: reader.varint_u32()?,
        bytes_total: reader.varint()?,
        timestamp: Timestamp(reader.signed()?),
    })
}

pub(crate) fn put_payload<S: Sink>(sink: &mut S, payload: &Payload) {
    signed(sink, i64::from(payload.serializer_id));
    bytes_field(sink, payload.manifest.as_bytes());
    bytes_field(sink, &payload.bytes);
}

pub(super) fn payload(reader: &mut Reader<'_>) -> Result<Payload, DecodeError> {
    Ok(Payload { serializer_id: reader.signed_i32()?, manifest: reader.text()?, bytes: reader.bytes()? })
}

/// Decodes a record that fills `bytes`, after checking its format version.
pub(super) fn decode_record<T>(
    bytes: &Bytes,
    what: &'static str,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    decode_up_to(FORMAT_VERSION, bytes, what, read)
}

/// Like [`decode_record`], for a record whose newest format is `known`.
fn decode_up_to<T>(
    known: u8,
    bytes: &Bytes,
    what: &'static str,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes, what);
    let found = reader.byte()?;
    if !(FORMAT_VERSION..=known).contains(&found) {
        return Err(DecodeError::UnknownFormat { what, found, known });
    }
    let value = read(&mut reader)?;
    reader.end()?;
    Ok(value)
}
