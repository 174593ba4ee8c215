//! Command generator: turns small random numbers into commands that are meaningful in the model's current state.

use bytes::Bytes;
use cairn_machine::{
    AbortUpload, AtomicWrite, Audit, AuditEntry, Claim, Command, Criteria, DeleteMarks, DeleteSnapshot, DeleteSnapshots,
    DeleteTo, EventContent, Payload, PersistenceId, Repair, Revise, Revision, SaveId, SaveNumber, SaveSnapshot, SequenceNumber,
    SnapshotChunk, SnapshotData, Timestamp, Write, WriterEpoch, WriterId,
};
use proptest::prelude::*;

use super::reference::Model;
use crate::build::{atomic, event, name, save_id, writer};

const JOURNALS: [&str; 2] = ["cart", "order"];
const WRITERS: [&str; 4] = ["A", "B", "C", ""];

/// The random input for one step. Each kind of command interprets the fields in its own way.
#[derive(Clone, Debug)]
pub struct Step {
    kind: u8,
    journal: u8,
    who: u8,
    one: u8,
    two: u8,
    three: u8,
    pub moment: u8,
    pub ends_batch: bool,
}

pub fn step() -> impl Strategy<Value = Step> {
    let small = || 0u8..16;
    (0u8..114, 0u8..4, small(), small(), small(), small(), any::<u8>(), any::<bool>()).prop_map(
        |(kind, journal, who, one, two, three, moment, ends_batch)| Step {
            kind,
            journal,
            who,
            one,
            two,
            three,
            moment,
            ends_batch,
        },
    )
}

/// Its time tells it from all others.
fn audit_entry(model: &Model) -> AuditEntry {
    AuditEntry { time: Timestamp(model.applied_count().cast_signed()), bytes: Bytes::new() }
}

impl Step {
    /// The commands for this step.
    pub fn commands(&self, model: &Model, history: &[Command]) -> Vec<Command> {
        match self.kind {
            0..30 => vec![self.write(model)],
            30..38 => vec![self.claim(model)],
            38..46 => vec![self.delete_to(model)],
            46..54 => vec![self.chunk(model)],
            54..64 => vec![self.save(model)],
            64..68 => vec![self.delete_snapshot(model)],
            68..71 => vec![self.delete_snapshots(model)],
            71..74 => self.many_claims(model),
            74..77 => self.many_saves(model),
            77..79 => vec![self.abort()],
            79..81 => vec![self.chunk(model), self.abort()],
            81..89 => self.repair(model),
            89..92 => vec![self.undelete(model)],
            92 => vec![Command::Audit(Audit { key: self.journal(), entry: audit_entry(model) })],
            93..97 => vec![self.audited_deletion(model)],
            _ => self.retry(history),
        }
    }

    fn journal(&self) -> PersistenceId {
        // One of the two journals gets more traffic.
        name(JOURNALS[usize::from(self.journal == 0)])
    }

    /// Picks the current writer or another one, with a current, stale, future or missing epoch.
    fn sender(&self, model: &Model) -> (WriterId, Option<WriterEpoch>) {
        let (epoch, current) = model.tenure(&self.journal());
        let other = writer(WRITERS[usize::from(self.who) % WRITERS.len()]);
        match self.who {
            0..5 => (writer(&current), Some(WriterEpoch(epoch))),
            5..8 => (writer(&current), None),
            8 => (writer(&current), Some(WriterEpoch(epoch + 1))),
            9 => (other, Some(WriterEpoch(epoch))),
            10 | 11 => (other, Some(WriterEpoch(epoch.saturating_sub(1)))),
            _ => (other, None),
        }
    }

    fn write(&self, model: &Model) -> Command {
        let (writer, epoch) = self.sender(model);
        let highest = model.highest(self.journal().as_str());
        let after = match self.one {
            0..7 => None,
            7..14 => Some(SequenceNumber(highest)),
            14 => Some(SequenceNumber(highest + 1)),
            _ => Some(SequenceNumber(highest.saturating_sub(1))),
        };
        // Usually the next sequence number, sometimes one after a gap, and sometimes one already in use.
        let mut next = match self.two {
            0..9 => highest + 1,
            9..11 => highest + 3,
            below => (highest + 1).saturating_sub(u64::from(below - 10)).max(1),
        };
        let mut atomic_writes: Vec<AtomicWrite> = Vec::new();
        for ordinal in 0..u64::from(self.three % 4) {
            // Use few distinct payloads, so that different writers sometimes send identical events.
            let text = ["x", "y"][usize::from(self.three) / 8];
            let count = 1 + (ordinal + u64::from(self.three)) % 3;
            let events: Vec<_> = (0..count).map(|more| event(next + more * (1 + ordinal), text)).collect();
            next = events.last().expect("at least one").sequence_number.0 + 1;
            atomic_writes.push(atomic(&events));
        }
        // The marks fall before, inside and beyond the new events.
        let marks = (self.kind < 6).then(|| {
            let deleted_to = SequenceNumber((next + 2).saturating_sub(u64::from(self.moment % 8)));
            let removed_to = SequenceNumber(deleted_to.0.saturating_sub([0, 1, 2, u64::MAX][usize::from(self.kind % 4)]));
            let skipped = SequenceNumber([0, 0, next - 1, next][usize::from(self.moment / 64)]);
            let numbers = atomic_writes.iter().flat_map(AtomicWrite::events).map(|event| event.expect("legal").sequence_number);
            let skipped_events =
                numbers.filter(|number| self.kind % 2 == 1 && (number.0 + u64::from(self.moment)) % 3 > 0).collect();
            Box::new(DeleteMarks { deleted_to, removed_to, skipped, skipped_events })
        });
        Command::Write(Write { persistence_id: self.journal(), writer, epoch, after, atomic_writes: atomic_writes.into(), marks })
    }

    fn claim(&self, model: &Model) -> Command {
        let (epoch, _) = model.tenure(&self.journal());
        let epoch_read = match self.one {
            0..9 => epoch,
            9..15 => epoch.saturating_sub(u64::from(self.one) - 8),
            _ => epoch + 1,
        };
        let writer = writer(WRITERS[usize::from(self.who) % 3]);
        Command::Claim(Claim { persistence_id: self.journal(), writer, epoch_read: WriterEpoch(epoch_read) })
    }

    /// A burst of claims, which can overflow the list of former writers.
    fn many_claims(&self, model: &Model) -> Vec<Command> {
        let (epoch, _) = model.tenure(&self.journal());
        let claim = |more: u64| {
            Command::Claim(Claim {
                persistence_id: self.journal(),
                writer: writer(&format!("W{}", epoch + more)),
                epoch_read: WriterEpoch(epoch + more),
            })
        };
        (0..10 + u64::from(self.one)).map(claim).collect()
    }

    fn delete_to(&self, model: &Model) -> Command {
        let (writer, epoch) = self.sender(model);
        let highest = model.highest(self.journal().as_str());
        let to = match self.one {
            0..10 => SequenceNumber(highest.saturating_sub(u64::from(self.one))),
            10..13 => SequenceNumber(highest + 2),
            _ => SequenceNumber::MAX,
        };
        let permanent = self.two.is_multiple_of(2);
        let revisions = model.revisions_and_deleted_to(&self.journal()).0;
        let revisions_read = [None, Some(revisions), revisions.checked_sub(1)][usize::from(self.three % 3)];
        Command::DeleteTo(DeleteTo { persistence_id: self.journal(), to, permanent, revisions_read, writer, epoch })
    }

    /// An operator's deletion, whose expected effect is sometimes wrong.
    fn audited_deletion(&self, model: &Model) -> Command {
        let from = SequenceNumber(model.revisions_and_deleted_to(&self.journal()).1 + 1 + u64::from(self.three == 0));
        let (to, saves_read) = (SequenceNumber(from.0 + u64::from(self.three % 2)), SaveNumber(u64::from(self.three) * 4));
        let revision = match self.one % 3 {
            0 => Revision::DeleteEvents { from, to, permanent: self.two < 4 },
            _ => Revision::DeleteSnapshots { criteria: Criteria::LATEST, saves_read, count: u64::from(self.two % 4).div_ceil(2) },
        };
        self.revise(model, revision)
    }

    /// A repair of a recent event, which may be permanently deleted, and often a retry of its write.
    fn repair(&self, model: &Model) -> Vec<Command> {
        let Some((write, number)) = model.recent_event(&self.journal(), self.one) else { return Vec::new() };
        let content = self.two.is_multiple_of(2).then(|| EventContent::of(&event(1, ["new", "x"][usize::from(self.two / 8)])));
        let repair = Repair { content, is_skipped: self.three < 6, ..Repair::current(&write, &[], number) };
        let (persistence_id, atomic_writes) = (self.journal(), [write.atomic_write()].into());
        let retry = Write { persistence_id, writer: write.writer, epoch: None, after: None, atomic_writes, marks: None };
        [self.revise(model, Revision::Repair(repair))]
            .into_iter()
            .chain((self.moment < 200).then_some(Command::Write(retry)))
            .collect()
    }

    fn undelete(&self, model: &Model) -> Command {
        let (_, deleted_to) = model.revisions_and_deleted_to(&self.journal());
        let to = SequenceNumber((deleted_to + u64::from(self.two == 0)).max(1));
        let from = SequenceNumber(to.0.saturating_sub(u64::from(self.one % 3)).max(1));
        self.revise(model, Revision::Undelete { from, to, is_guarded: self.three > 3 })
    }

    fn revise(&self, model: &Model, revision: Revision) -> Command {
        let revisions_read = model.revisions_and_deleted_to(&self.journal()).0 + u32::from(self.who == 0);
        Command::Revise(Box::new(Revise { persistence_id: self.journal(), revisions_read, revision, audit: audit_entry(model) }))
    }

    fn chunk(&self, _model: &Model) -> Command {
        Command::SnapshotChunk(SnapshotChunk {
            persistence_id: self.journal(),
            save_id: self.upload_id(),
            index: u32::from(self.two % 4),
            bytes: Bytes::from_static(&[7; 16]).slice(..1 + usize::from(self.three)),
        })
    }

    fn abort(&self) -> Command {
        Command::AbortUpload(AbortUpload { persistence_id: self.journal(), save_id: self.upload_id() })
    }

    fn upload_id(&self) -> SaveId {
        save_id(900 + u64::from(self.one % 3))
    }

    fn save(&self, model: &Model) -> Command {
        let (writer, epoch) = self.sender(model);
        let saves = model.saves(&self.journal());
        let (id, data) = match self.two {
            0..10 => {
                let text = Bytes::copy_from_slice(&[b's'; 16][..usize::from(self.three)]);
                // Occasionally reuse the id of an old save.
                let id = if self.two == 9 { model.save_id_of(&self.journal(), self.one) } else { None };
                (id.unwrap_or(model.applied_count() + 1), SnapshotData::Inline(text))
            }
            _ => {
                let id = 900 + u64::from(self.one % 3);
                let (chunks, bytes_total) = model.uploaded(&self.journal(), id);
                (id, SnapshotData::Uploaded { chunks: chunks + u32::from(self.three == 0), bytes_total })
            }
        };
        Command::SaveSnapshot(Box::new(SaveSnapshot {
            persistence_id: self.journal(),
            sequence_number: SequenceNumber(u64::from(self.one % 4)),
            timestamp: self.three.is_multiple_of(2).then_some(i64::from(self.three)),
            save_id: save_id(id),
            saves_read: SaveNumber(saves.saturating_sub(match self.one {
                15 => 17,
                11..=14 => 2,
                _ => 0,
            })),
            payload: Payload::default(),
            data,
            metadata: None,
            writer,
            epoch,
        }))
    }

    /// A burst of saves, which can overflow the list of recent saves.
    fn many_saves(&self, model: &Model) -> Vec<Command> {
        let saves = model.saves(&self.journal());
        let save = |more: u64| {
            Command::SaveSnapshot(Box::new(SaveSnapshot {
                persistence_id: self.journal(),
                sequence_number: SequenceNumber(more % 3),
                timestamp: None,
                save_id: save_id(10_000 + model.applied_count() * 100 + more),
                saves_read: SaveNumber(saves + more),
                payload: Payload::default(),
                data: SnapshotData::Inline(Bytes::from_static(b"many")),
                metadata: None,
                writer: writer(""),
                epoch: None,
            }))
        };
        (0..10 + u64::from(self.one)).map(save).collect()
    }

    fn delete_snapshot(&self, model: &Model) -> Command {
        let (writer, epoch) = self.sender(model);
        Command::DeleteSnapshot(DeleteSnapshot {
            persistence_id: self.journal(),
            sequence_number: SequenceNumber(u64::from(self.one % 4)),
            timestamp: (self.two > 10).then_some(i64::from(self.three)),
            saves_read: self.two.is_multiple_of(2).then_some(SaveNumber(model.saves(&self.journal()))),
            writer,
            epoch,
        })
    }

    fn delete_snapshots(&self, model: &Model) -> Command {
        let (writer, epoch) = self.sender(model);
        Command::DeleteSnapshots(DeleteSnapshots {
            persistence_id: self.journal(),
            criteria: Criteria {
                sequence_number_min: SequenceNumber(u64::from(self.one % 3)),
                sequence_number_max: SequenceNumber(u64::from(self.two % 5)),
                timestamp_min: i64::from(self.three % 4) - 1,
                timestamp_max: i64::from(self.three) * 80_000,
            },
            saves_read: self.who.is_multiple_of(2).then_some(SaveNumber(model.saves(&self.journal()))),
            writer,
            epoch,
        })
    }

    /// An exact retry of an earlier command, usually a recent one.
    fn retry(&self, history: &[Command]) -> Vec<Command> {
        let back = 1 + usize::from(self.one) + 16 * usize::from(self.two / 4) * usize::from(self.three / 4);
        history.len().checked_sub(back).map(|at| history[at].clone()).into_iter().collect()
    }
}
