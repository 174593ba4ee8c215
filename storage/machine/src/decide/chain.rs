//! The state hash: a hash chain over every decision of a shard. Replicas that applied the same entries but have different hashes
//! have diverged.
//!
//! It covers every reply and every change. To keep it cheap, it reuses the body digest that the head already stores.

use xxhash_rust::xxh3::xxh3_128;

use crate::change::{Change, Decision, Head, SnapshotRecord, StoredWrite};
use crate::codec::{
    BufferedSink, Sink, bytes_field, option, put_audit_entry, put_payload, put_repair, put_source_state, put_upload, signed,
    varint,
};
use crate::ids::SaveId;
use crate::reply::{RecordReply, Refusal, Reply, TooMany, WriteOutcome, Written};

/// Approximate size of the hash input for one small write.
const DECISION_BYTES: usize = 192;

/// Accumulates the hash input for one batch.
pub(super) struct Chain(Vec<u8>);

impl Chain {
    /// Continues the chain from the previous batch's hash, with capacity for `decisions` decisions.
    pub(super) fn after(previous: u128, decisions: usize) -> Self {
        let mut input = Vec::with_capacity(size_of::<u128>() + decisions * DECISION_BYTES);
        input.put(&previous.to_le_bytes());
        Self(input)
    }

    /// Adds one decision.
    pub(super) fn add(&mut self, decision: &Decision) {
        let out = &mut BufferedSink::new(&mut self.0);
        put_reply(out, &decision.reply);
        varint(out, decision.changes.len() as u64);
        let mut head = None;
        for change in &decision.changes {
            if let Change::Head { head: changed, .. } = change {
                head = Some(changed);
            }
            put_change(out, change, head);
        }
    }

    /// The hash after this batch.
    pub(super) fn seal(self) -> u128 {
        xxh3_128(&self.0)
    }
}

fn put_reply(out: &mut impl Sink, reply: &Reply) {
    match reply {
        Reply::Write(reply) => {
            out.put_byte(0);
            put_write_reply(out, reply);
        }
        Reply::Claim(result) => put_result(out, 1, result, |out, granted| {
            varint(out, granted.epoch.0);
            varint(out, granted.highest.0);
        }),
        Reply::DeleteTo(result) => put_result(out, 2, result, |out, deleted| {
            varint(out, deleted.deleted_to.0);
            varint(out, deleted.highest.0);
        }),
        Reply::SnapshotChunk(result) => put_result(out, 3, result, |out, chunks| varint(out, u64::from(*chunks))),
        Reply::SaveSnapshot(result) => put_result(out, 4, result, |out, saved| {
            signed(out, saved.timestamp);
            varint(out, saved.save_number.0);
        }),
        Reply::DeleteSnapshots(result) => put_result(out, 5, result, |out, deleted| varint(out, deleted.deleted)),
        Reply::AbortUpload => out.put_byte(6),
        Reply::Record(RecordReply::Stored) => out.put(&[7, 0]),
        Reply::Record(RecordReply::Changed) => out.put(&[7, 1]),
        Reply::Record(RecordReply::Full) => out.put(&[7, 2]),
    }
}

fn put_result<S: Sink, T>(out: &mut S, kind: u8, result: &Result<T, Refusal>, put: impl FnOnce(&mut S, &T)) {
    out.put_byte(kind);
    match result {
        Ok(value) => {
            out.put_byte(0);
            put(out, value);
        }
        Err(refusal) => {
            out.put_byte(1);
            put_refusal(out, refusal);
        }
    }
}

fn put_write_reply(out: &mut impl Sink, reply: &Written) {
    varint(out, reply.highest.0);
    option(out, reply.check.as_deref(), put_refusal);
    varint(out, reply.outcomes.len() as u64);
    for outcome in &reply.outcomes {
        match outcome {
            WriteOutcome::Stored { previous, position, timestamp } => {
                out.put_byte(0);
                varint(out, previous.0);
                varint(out, position.0);
                signed(out, timestamp.0);
            }
            WriteOutcome::Refused(refusal) => {
                out.put_byte(1);
                put_refusal(out, refusal);
            }
        }
    }
}

fn put_refusal(out: &mut impl Sink, refusal: &Refusal) {
    match refusal {
        Refusal::Conflict { highest, writer, epoch } => {
            out.put_byte(0);
            varint(out, highest.0);
            bytes_field(out, writer.as_bytes());
            varint(out, epoch.0);
        }
        Refusal::Fenced { epoch, writer, highest } => {
            out.put_byte(1);
            varint(out, epoch.0);
            bytes_field(out, writer.as_bytes());
            varint(out, highest.0);
        }
        Refusal::EpochMoved { epoch, writer } => {
            out.put_byte(2);
            varint(out, epoch.0);
            bytes_field(out, writer.as_bytes());
        }
        Refusal::Forgotten => out.put_byte(3),
        Refusal::UploadIncomplete { chunks } => {
            out.put_byte(4);
            varint(out, u64::from(*chunks));
        }
        Refusal::TooMany { what } => {
            out.put_byte(5);
            out.put_byte(match what {
                TooMany::Uploads => 0,
                TooMany::Snapshots => 1,
                TooMany::SnapshotBytes => 2,
            });
        }
        // The message is not hashed, because its wording may change between versions.
        Refusal::Invalid(_) => out.put_byte(6),
        Refusal::Overtaken { saves } => {
            out.put_byte(7);
            varint(out, saves.0);
        }
        Refusal::Undeleted => out.put_byte(8),
    }
}

fn put_change(out: &mut impl Sink, change: &Change, head: Option<&Head>) {
    match change {
        Change::Head { persistence_id, head } => {
            out.put_byte(0);
            bytes_field(out, persistence_id.as_bytes());
            put_head(out, head);
        }
        Change::Append(write) => {
            out.put_byte(1);
            put_append(out, write, head);
        }
        Change::PutSnapshot(record) => {
            out.put_byte(2);
            put_snapshot(out, record);
        }
        Change::DropSnapshot { journal, sequence_number } => {
            out.put_byte(3);
            varint(out, journal.0);
            varint(out, sequence_number.0);
        }
        Change::PutChunk { journal, save_id, index, bytes } => {
            out.put_byte(4);
            varint(out, journal.0);
            put_save_id(out, *save_id);
            varint(out, u64::from(*index));
            out.put(&xxh3_128(bytes).to_le_bytes());
        }
        Change::DropChunks { journal, save_id, chunks } => {
            out.put_byte(5);
            varint(out, journal.0);
            put_save_id(out, *save_id);
            varint(out, u64::from(*chunks));
        }
        Change::PutUpload { save_id, upload } => {
            out.put_byte(6);
            put_save_id(out, *save_id);
            put_upload(out, upload);
        }
        Change::DropUpload { save_id } => {
            out.put_byte(7);
            put_save_id(out, *save_id);
        }
        Change::PutSource { id, state } => {
            out.put(&[20, id.0]);
            put_source_state(out, state);
        }
        Change::MapOffset { id, offset, position } => {
            out.put(&[21, id.0]);
            signed(out, *offset);
            varint(out, position.0);
        }
        Change::RaiseVersion(version) => {
            out.put_byte(8);
            varint(out, u64::from(*version));
        }
        Change::PutRecord { key, value } => {
            out.put_byte(9);
            bytes_field(out, key.as_bytes());
            option(out, value.as_deref(), bytes_field);
        }
        Change::PutRepair { journal, repair } => {
            out.put_byte(10);
            varint(out, journal.0);
            put_repair(out, repair);
        }
        Change::PutAuditEntry(entry) => {
            out.put_byte(11);
            put_audit_entry(out, entry);
        }
    }
}

/// Hashes the parts of a head that a decision can change. Lists are append-only, so earlier decisions cover all but their last
/// element.
fn put_head(out: &mut impl Sink, head: &Head) {
    varint(out, head.journal.0);
    varint(out, head.highest.0);
    varint(out, head.deleted_to.0);
    varint(out, head.removed_to.0);
    varint(out, head.epoch.0);
    bytes_field(out, head.writer.as_bytes());
    signed(out, head.timestamp.0);
    varint(out, head.saves.0);
    varint(out, u64::from(head.snapshots));
    option(out, head.last_write.as_ref(), |out, last| {
        varint(out, last.first.0);
        varint(out, last.last.0);
        out.put(&last.digest.to_le_bytes());
    });
    varint(out, head.former_writers.len() as u64);
    option(out, head.former_writers.last(), |out, former| {
        bytes_field(out, former.writer.as_bytes());
        varint(out, former.epoch.0);
    });
    varint(out, head.recent_saves.len() as u64);
    option(out, head.recent_saves.last(), |out, save| put_save_id(out, save.save_id));
    // Version 1 has no such heads, and must compute the same hash for all others.
    if head.is_revised() {
        varint(out, u64::from(head.revisions));
        varint(out, head.repaired_to.0);
    }
    // Likewise for version 2.
    if head.undeleted_at.0 > 0 {
        varint(out, head.undeleted_at.0);
    }
}

fn put_append(out: &mut impl Sink, write: &StoredWrite, head: Option<&Head>) {
    varint(out, write.journal.0);
    varint(out, write.previous.0);
    varint(out, write.first.0);
    varint(out, write.last.0);
    varint(out, u64::from(write.count));
    varint(out, write.position.0);
    signed(out, write.timestamp.0);
    // The digest in the head already covers the last write's writer and body.
    let last = head.and_then(|head| head.last_write.as_ref());
    if last.is_none_or(|last| last.first != write.first) {
        out.put(&xxh3_128(&write.body).to_le_bytes());
    }
}

fn put_snapshot(out: &mut impl Sink, record: &SnapshotRecord) {
    varint(out, record.journal.0);
    varint(out, record.sequence_number.0);
    signed(out, record.timestamp);
    put_save_id(out, record.save_id);
    varint(out, record.save_number.0);
    bytes_field(out, record.writer.as_bytes());
    put_payload(out, &record.payload);
    option(out, record.metadata.as_ref(), put_payload);
    varint(out, u64::from(record.chunks));
    varint(out, record.bytes_total);
}

fn put_save_id(out: &mut impl Sink, save_id: SaveId) {
    out.put(save_id.0.as_bytes());
}
