//! Writes. The checks run in this order: deduplication, fencing, `after`, sequence numbers.
//!
//! Sequence numbers are the idempotency keys. If the same writer resends the same atomic write with the same sequence numbers, it
//! gets the original reply, regardless of what happened in between. The exception is a write whose first event was permanently
//! deleted and that is not the journal's last write, which gets `Forgotten`.
//!
//! The delete marks of an import are part of the head that precedes its events. A retry or a rejected write deletes nothing.

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128;

use super::fencing::{WriterStatus, conflict, fence_write, supersede};
use super::{Buffers, head_or_new, unchanged};
use crate::change::{Change, Decision, Head, LastWrite, StoredWrite};
use crate::command::Write;
use crate::event::AtomicWrite;
use crate::ids::{Position, SequenceNumber, Timestamp, WriterId};
use crate::limits::WRITER_ID_BYTES_MAX;
use crate::reply::{Refusal, Reply, WriteOutcome, Written};
use crate::revision::Repair;
use crate::view::View;

/// Decides each atomic write of the command in order.
pub(super) fn decide<V: View>(view: &V, write: &Write, moment: Timestamp, buffers: &mut Buffers) -> Result<Decision, V::Error> {
    let head = head_or_new(view, &write.persistence_id)?;
    if write.atomic_writes.is_empty() {
        let reply = Written { highest: head.highest, check: check(&head, write).err().map(Box::new), outcomes: SmallVec::new() };
        return Ok(unchanged(Reply::Write(reply)));
    }
    let next_position = view.shard().next_position;
    let mut changes = std::mem::take(&mut buffers.changes);
    changes.reserve_exact(1 + write.atomic_writes.len());
    let mut outcomes = SmallVec::with_capacity(write.atomic_writes.len());
    let mut attempt = Attempt { view, write, moment, head, next_position, changes, refused: false };
    for atomic_write in &write.atomic_writes {
        outcomes.push(attempt.outcome(atomic_write)?);
    }
    Ok(attempt.finish(outcomes))
}

/// A write without atomic writes only checks fencing and `after`.
fn check(head: &Head, write: &Write) -> Result<(), Refusal> {
    fence_write(head, &write.writer, write.epoch)?;
    match write.after {
        Some(after) if after != head.highest => Err(conflict(head)),
        _ => Ok(()),
    }
}

/// A write command in progress. `head` reflects the atomic writes decided so far.
struct Attempt<'a, V> {
    view: &'a V,
    write: &'a Write,
    moment: Timestamp,
    head: Head,
    next_position: Position,
    /// The appends so far. `finish` inserts the head change in front, once it is final.
    changes: Vec<Change>,
    /// Whether an earlier atomic write of this command was rejected.
    refused: bool,
}

impl<V: View> Attempt<'_, V> {
    fn outcome(&mut self, atomic_write: &AtomicWrite) -> Result<WriteOutcome, V::Error> {
        let outcome = match self.earlier_reply(atomic_write)? {
            Some(outcome) => outcome,
            None => match self.admit(atomic_write) {
                Ok(status) => self.store(atomic_write, status),
                Err(refusal) => WriteOutcome::Refused(refusal),
            },
        };
        self.refused |= matches!(outcome, WriteOutcome::Refused(_));
        Ok(outcome)
    }

    /// The original outcome if this is a retry, or `Forgotten` if that can no longer be determined.
    fn earlier_reply(&self, atomic_write: &AtomicWrite) -> Result<Option<WriteOutcome>, V::Error> {
        if atomic_write.first > self.head.highest {
            return Ok(None);
        }
        if let Some(last) = &self.head.last_write
            && (last.first, last.last) == (atomic_write.first, atomic_write.last)
            && last.digest == digest(&self.write.writer, atomic_write)
        {
            let LastWrite { previous, position, timestamp, .. } = *last;
            return Ok(Some(WriteOutcome::Stored { previous, position, timestamp }));
        }
        // Replicas reclaim permanently deleted events at different times, so the reply must not depend on whether they still
        // exist.
        if atomic_write.first <= self.head.removed_to {
            return Ok(Some(WriteOutcome::Refused(Refusal::Forgotten)));
        }
        let stored = self.view.stored_write(self.head.journal, atomic_write.first)?;
        let is_alike = |stored: &StoredWrite| {
            (stored.last, stored.count, &stored.writer) == (atomic_write.last, atomic_write.count, &self.write.writer)
        };
        let Some(StoredWrite { journal, first, last, previous, position, timestamp, body, .. }) = stored.filter(is_alike) else {
            return Ok(None);
        };
        // They also erase replaced events at different times.
        let original = if first <= self.head.repaired_to { self.view.repaired_digest(journal, first, last)? } else { None };
        let is_same = original.map_or(body == atomic_write.body, |original| original == digest(&self.write.writer, atomic_write));
        Ok(is_same.then_some(WriteOutcome::Stored { previous, position, timestamp }))
    }

    fn admit(&self, atomic_write: &AtomicWrite) -> Result<WriterStatus, Refusal> {
        let status = fence_write(&self.head, &self.write.writer, self.write.epoch)?;
        if let Some(after) = self.write.after {
            // `after` applies to the first new atomic write. With `after` set, a rejection also rejects the writes that follow
            // it.
            let holds = !self.changes.is_empty() || self.head.highest == after;
            if self.refused || !holds {
                return Err(conflict(&self.head));
            }
        }
        if atomic_write.first <= self.head.highest || self.deletes_undeleted() { Err(conflict(&self.head)) } else { Ok(status) }
    }

    /// Marks carry no revision count, so they may be older than an undelete.
    fn deletes_undeleted(&self) -> bool {
        let Head { deleted_to, removed_to, undeleted_at, .. } = self.head;
        let marks = self.write.marks.as_deref();
        marks.is_some_and(|marks| {
            deleted_to < marks.deleted_to.min(undeleted_at) || removed_to < marks.removed_to.min(undeleted_at)
        })
    }

    fn store(&mut self, atomic_write: &AtomicWrite, status: WriterStatus) -> WriteOutcome {
        if status == WriterStatus::TakesOver {
            supersede(&mut self.head, &self.write.writer);
        }
        let previous = self.head.highest;
        let position = self.next_position;
        let timestamp = self.head.timestamp.max(self.moment);
        self.head.highest = atomic_write.last;
        self.head.timestamp = timestamp;
        self.next_position = Position(position.0 + u64::from(atomic_write.count));
        self.changes.push(Change::Append(StoredWrite {
            journal: self.head.journal,
            previous,
            first: atomic_write.first,
            last: atomic_write.last,
            count: atomic_write.count,
            position,
            timestamp,
            // Equal to the command's, but a long id is then stored once for all writes.
            writer: self.head.writer.clone(),
            body: atomic_write.body.clone(),
        }));
        WriteOutcome::Stored { previous, position, timestamp }
    }

    /// The repairs that skip those of `numbers` that this command stores and does not remove.
    fn skips(&self, numbers: &[SequenceNumber]) -> Vec<Repair> {
        let mut skips = Vec::new();
        for change in &self.changes {
            let Change::Append(write) = change else { continue };
            let rest = &numbers[numbers.partition_point(|number| *number < write.first || *number <= self.head.removed_to)..];
            let within = &rest[..rest.partition_point(|number| *number <= write.last)];
            if !within.is_empty() {
                let digest = digest_of(&write.writer, &write.body);
                skips.extend(within.iter().map(|number| skip(*number, digest)));
            }
        }
        skips
    }

    fn finish(mut self, outcomes: SmallVec<WriteOutcome, 1>) -> Decision {
        let reply = Reply::Write(Written { highest: self.head.highest, check: None, outcomes });
        let Some(Change::Append(last)) = self.changes.last() else {
            return Decision { reply, changes: self.changes };
        };
        let digest = digest_of(&last.writer, &last.body);
        self.head.last_write = Some(LastWrite {
            first: last.first,
            last: last.last,
            previous: last.previous,
            position: last.position,
            timestamp: last.timestamp,
            digest,
        });
        if let Some(marks) = &self.write.marks {
            self.head.deleted_to = self.head.deleted_to.max(marks.deleted_to.min(self.head.highest));
            self.head.removed_to = self.head.removed_to.max(marks.removed_to.min(self.head.highest));
            let (journal, mut skips) = (self.head.journal, self.skips(&marks.skipped_events));
            if marks.skipped == self.head.highest && skips.last().is_none_or(|last| last.sequence_number < marks.skipped) {
                skips.push(skip(marks.skipped, digest));
            }
            if let Some(last) = skips.last() {
                (self.head.repaired_to, self.head.revisions) =
                    (last.sequence_number, self.head.revisions.wrapping_add(skips.len() as u32));
            }
            self.changes.extend(skips.into_iter().map(|repair| Change::PutRepair { journal, repair }));
        }
        self.changes.insert(0, Change::Head { persistence_id: self.write.persistence_id.clone(), head: self.head });
        Decision { reply, changes: self.changes }
    }
}

fn skip(sequence_number: SequenceNumber, write_digest: u128) -> Repair {
    Repair { sequence_number, write_digest, content: None, is_skipped: true }
}

fn digest(writer: &WriterId, atomic_write: &AtomicWrite) -> u128 {
    digest_of(writer, &atomic_write.body)
}

/// Distinguishes an atomic write from any other with the same sequence numbers. Persisted in heads, so it must never change.
pub(crate) fn digest_of(writer: &WriterId, body: &[u8]) -> u128 {
    const BODY: usize = size_of::<u128>();
    let mut bytes = [0; BODY + WRITER_ID_BYTES_MAX];
    bytes[..BODY].copy_from_slice(&xxh3_128(body).to_le_bytes());
    let writer = writer.as_bytes();
    bytes[BODY..BODY + writer.len()].copy_from_slice(writer);
    xxh3_128(&bytes[..BODY + writer.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    // Digests are persisted in heads, and later versions compare against them.
    #[test]
    fn write_digest_matches_version_1() {
        let writer = WriterId::new("writer").expect("a legal writer");
        assert_eq!(digest_of(&writer, b"body"), 125_175_375_420_009_929_229_757_487_933_796_716_695);
        assert_eq!(digest_of(&WriterId::default(), b""), 208_885_343_438_242_066_994_155_736_156_265_488_024);
    }
}
