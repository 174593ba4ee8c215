//! The encoding of an operator's changes and of audit entries, in commands and as records.

use bytes::Bytes;

use super::batch::{criteria, put_criteria, save_number};
use super::record::{decode_record, payload, put_payload};
use super::wire::{Reader, Sink, bytes_field, option, signed, varint};
use super::{DecodeError, FORMAT_VERSION};
use crate::ids::Timestamp;
use crate::revision::{AuditEntry, EventContent, Repair, Revise, Revision};

// Persisted: never reuse a number.
const REPAIR: u8 = 0;
const UNDELETE: u8 = 1;
// Since version 3.
const GUARDED_UNDELETE: u8 = 2;
const DELETE_EVENTS: u8 = 3;
const DELETE_SNAPSHOTS: u8 = 4;

impl Repair {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FORMAT_VERSION);
        put_repair(out, self);
    }

    /// Decodes a record. Its byte fields share memory with `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_record(bytes, "repair", repair)
    }
}

impl AuditEntry {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FORMAT_VERSION);
        put_audit_entry(out, self);
    }

    /// Decodes a record. Its bytes share memory with `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownFormat`] or [`DecodeError::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        decode_record(bytes, "audit entry", audit_entry)
    }
}

pub(super) fn put_revise(sink: &mut impl Sink, revise: &Revise) {
    bytes_field(sink, revise.persistence_id.as_bytes());
    varint(sink, u64::from(revise.revisions_read));
    match &revise.revision {
        Revision::Repair(repair) => {
            sink.put_byte(REPAIR);
            put_repair(sink, repair);
        }
        Revision::Undelete { from, to, is_guarded } => {
            sink.put_byte(if *is_guarded { GUARDED_UNDELETE } else { UNDELETE });
            varint(sink, from.0);
            varint(sink, to.0);
        }
        Revision::DeleteEvents { from, to, permanent } => {
            sink.put_byte(DELETE_EVENTS);
            varint(sink, from.0);
            varint(sink, to.0);
            sink.put_byte(u8::from(*permanent));
        }
        Revision::DeleteSnapshots { criteria, saves_read, count } => {
            sink.put_byte(DELETE_SNAPSHOTS);
            put_criteria(sink, criteria);
            varint(sink, saves_read.0);
            varint(sink, *count);
        }
    }
    put_audit_entry(sink, &revise.audit);
}

pub(super) fn revise(reader: &mut Reader<'_>) -> Result<Revise, DecodeError> {
    Ok(Revise {
        persistence_id: reader.persistence_id()?,
        revisions_read: reader.varint_u32()?,
        revision: match reader.byte()? {
            REPAIR => Revision::Repair(repair(reader)?),
            kind @ (UNDELETE | GUARDED_UNDELETE) => {
                let (from, to) = (reader.sequence_number()?, reader.sequence_number()?);
                Revision::Undelete { from, to, is_guarded: kind == GUARDED_UNDELETE }
            }
            DELETE_EVENTS => Revision::DeleteEvents {
                from: reader.sequence_number()?,
                to: reader.sequence_number()?,
                permanent: reader.flag()?,
            },
            DELETE_SNAPSHOTS => Revision::DeleteSnapshots {
                criteria: criteria(reader)?,
                saves_read: save_number(reader)?,
                count: reader.varint()?,
            },
            _ => return Err(reader.malformed()),
        },
        audit: audit_entry(reader)?,
    })
}

pub(crate) fn put_repair<S: Sink>(sink: &mut S, repair: &Repair) {
    varint(sink, repair.sequence_number.0);
    sink.put(&repair.write_digest.to_le_bytes());
    option(sink, repair.content.as_ref(), |sink, content| {
        put_payload(sink, &content.payload);
        bytes_field(sink, content.adapter_manifest.as_bytes());
        option(sink, content.metadata.as_ref(), put_payload);
    });
    sink.put_byte(u8::from(repair.is_skipped));
}

fn repair(reader: &mut Reader<'_>) -> Result<Repair, DecodeError> {
    Ok(Repair {
        sequence_number: reader.sequence_number()?,
        write_digest: u128::from_le_bytes(reader.fixed()?),
        content: reader.option(|reader| {
            Ok(EventContent { payload: payload(reader)?, adapter_manifest: reader.text()?, metadata: reader.option(payload)? })
        })?,
        is_skipped: reader.flag()?,
    })
}

pub(crate) fn put_audit_entry(sink: &mut impl Sink, entry: &AuditEntry) {
    signed(sink, entry.time.0);
    bytes_field(sink, &entry.bytes);
}

pub(super) fn audit_entry(reader: &mut Reader<'_>) -> Result<AuditEntry, DecodeError> {
    Ok(AuditEntry { time: Timestamp(reader.signed()?), bytes: reader.bytes()? })
}
