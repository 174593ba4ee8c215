//! The reference model: full histories in plain lists, from which every reply is recomputed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_machine::{
    AbortUpload, AtomicWrite, Claim, ClaimReply, Command, Criteria, DeleteReply, DeleteSnapshotsReply, DeleteTo, Event, Invalid,
    JournalId, PersistenceId, Position, RecordReply, Refusal, Reply, Revise, Revision, SaveId, SaveNumber, SaveReply,
    SaveSnapshot, SequenceNumber, SnapshotChunk, SnapshotData, StoredWrite, Timestamp, Write, WriteOutcome, WriterEpoch,
    WriterId, Written,
};

use crate::build::{save_id, writer};

/// The number of former writers, and of saves, that the state machine remembers.
const REMEMBERED: usize = 16;
/// The idle timeout of an upload, in microseconds.
const IDLE_MAX: i64 = 120_000_000;

#[derive(Default)]
pub struct Model {
    journals: BTreeMap<String, Journal>,
    uploads: BTreeMap<SaveId, Uploading>,
    /// Whether the current command dropped an idle upload.
    dropped_idle: bool,
    positions_taken: u64,
    applied: u64,
    /// The times of the audit entries.
    pub audited: BTreeSet<i64>,
}

#[derive(Clone)]
struct Journal {
    stored: Vec<Stored>,
    /// Every writer so far, with its epoch. The last one is the current writer.
    tenures: Vec<Tenure>,
    /// Every applied deletion: its bound, and whether it was permanent.
    deletions: Vec<(u64, bool)>,
    /// Every applied repair: its event's number, the new payload, and whether it skips.
    repairs: Vec<(u64, Option<Bytes>, bool)>,
    undeletes: u32,
    /// The numbers of the events that the journal had at its last guarded undelete.
    guarded: BTreeSet<u64>,
    /// Every applied save: the request, and the timestamp that it got.
    saves: Vec<(SaveSnapshot, i64)>,
    snapshots: BTreeMap<u64, Snapshot>,
}

#[derive(Clone)]
struct Tenure {
    writer: WriterId,
    epoch: u64,
    /// False for the initial tenure, unless the empty writer id wrote during it.
    has_writer: bool,
}

#[derive(Clone)]
struct Stored {
    writer: WriterId,
    events: Vec<Event>,
    previous: u64,
    position: u64,
    time: i64,
}

struct Uploading {
    owner: String,
    chunks: Vec<Bytes>,
    /// When the last chunk arrived.
    time: i64,
}

#[derive(Clone)]
struct Snapshot {
    number: u64,
    timestamp: i64,
    bytes: Bytes,
    chunks: usize,
}

impl Default for Journal {
    fn default() -> Self {
        let initial = Tenure { writer: writer(""), epoch: 0, has_writer: false };
        let (stored, deletions, repairs, saves, snapshots) = Default::default();
        Self { stored, tenures: vec![initial], deletions, repairs, undeletes: 0, guarded: BTreeSet::new(), saves, snapshots }
    }
}

impl Uploading {
    /// The chunk count and the total size.
    fn size(&self) -> (u32, u64) {
        (self.chunks.len() as u32, self.chunks.concat().len() as u64)
    }
}

impl Stored {
    fn first(&self) -> u64 {
        self.events[0].sequence_number.0
    }

    fn last(&self) -> u64 {
        self.events[self.events.len() - 1].sequence_number.0
    }
}

impl Journal {
    fn highest(&self) -> u64 {
        self.stored.iter().map(Stored::last).max().unwrap_or(0)
    }

    /// Whether raising a watermark from `from` to `to` covers a guarded number.
    fn guards(&self, from: u64, to: u64) -> bool {
        self.guarded.iter().any(|number| from < *number && *number <= to)
    }

    fn deleted_to(&self) -> u64 {
        self.deletions.iter().map(|(to, _)| *to).max().unwrap_or(0)
    }

    fn removed_to(&self) -> u64 {
        self.deletions.iter().filter(|(_, permanent)| *permanent).map(|(to, _)| *to).max().unwrap_or(0)
    }

    fn revisions(&self) -> u32 {
        self.repairs.len() as u32 + self.undeletes
    }

    fn tenure(&self) -> &Tenure {
        &self.tenures[self.tenures.len() - 1]
    }

    /// The former writers that the state machine still remembers.
    fn former(&self) -> Vec<&Tenure> {
        let before = &self.tenures[..self.tenures.len() - 1];
        let mut former: Vec<&Tenure> = before.iter().filter(|tenure| tenure.has_writer).collect();
        former.drain(..former.len().saturating_sub(REMEMBERED));
        former
    }

    fn begin_tenure(&mut self, writer: &WriterId) {
        let epoch = self.tenure().epoch + 1;
        let has_events = !self.stored.is_empty();
        let last = self.tenures.last_mut().expect("there is always a tenure");
        last.has_writer |= has_events;
        self.tenures.push(Tenure { writer: writer.clone(), epoch, has_writer: true });
    }

    fn fenced(&self) -> Refusal {
        let Tenure { writer, epoch, .. } = self.tenure().clone();
        Refusal::Fenced { epoch: WriterEpoch(epoch), writer, highest: SequenceNumber(self.highest()) }
    }

    fn conflict(&self) -> Refusal {
        let Tenure { writer, epoch, .. } = self.tenure().clone();
        Refusal::Conflict { highest: SequenceNumber(self.highest()), writer, epoch: WriterEpoch(epoch) }
    }

    fn epoch_moved(&self) -> Refusal {
        let Tenure { writer, epoch, .. } = self.tenure().clone();
        Refusal::EpochMoved { epoch: WriterEpoch(epoch), writer }
    }

    /// The fencing check. Returns true for a takeover: an unknown writer without an epoch.
    fn fence(&self, writer: &WriterId, epoch: Option<WriterEpoch>) -> Result<bool, Refusal> {
        let tenure = self.tenure();
        match epoch {
            Some(epoch) if epoch.0 > tenure.epoch => Err(self.epoch_moved()),
            Some(epoch) if epoch.0 == tenure.epoch && *writer == tenure.writer => Ok(false),
            Some(_) => Err(self.fenced()),
            None if *writer == tenure.writer => Ok(false),
            None if self.former().iter().any(|former| former.writer == *writer) => Err(self.fenced()),
            None => Ok(true),
        }
    }

    fn fence_maintenance(&self, writer: &WriterId, epoch: Option<WriterEpoch>) -> Result<(), Refusal> {
        if epoch.is_none() && writer.as_str().is_empty() {
            return Ok(());
        }
        self.fence(writer, epoch).map(|_| ())
    }
}

impl Model {
    /// Applies a command, and returns its reply with labels for the coverage counts.
    pub fn apply(&mut self, command: &Command, now: i64) -> (Reply, Vec<&'static str>) {
        self.applied += 1;
        let reply = match command {
            Command::Write(write) => return self.write(write, now),
            Command::Claim(claim) => Reply::Claim(self.claim(claim)),
            Command::DeleteTo(delete) => Reply::DeleteTo(self.delete_to(delete, now)),
            Command::SnapshotChunk(chunk) => Reply::SnapshotChunk(self.chunk(chunk, now)),
            Command::AbortUpload(abort) => return self.abort(abort),
            Command::SourcedWrite(_) | Command::MarkSource(_) => unreachable!("source offsets have tests of their own"),
            Command::PutRecord(_) | Command::FinishUpgrade(_) => {
                unreachable!("it belongs to no journal, and has tests of its own")
            }
            Command::Revise(revise) => {
                let kind = self.revise(revise, now);
                self.dropped_idle = false;
                let reply = if kind.is_some() { RecordReply::Stored } else { RecordReply::Changed };
                return (Reply::Record(reply), vec![kind.unwrap_or("revision refused")]);
            }
            Command::Audit(audit) => {
                self.audited.insert(audit.entry.time.0);
                return (Reply::Record(RecordReply::Stored), Vec::new());
            }
            Command::SaveSnapshot(save) => Reply::SaveSnapshot(self.save(save, now)),
            Command::DeleteSnapshot(delete) => {
                let matches = |number: u64, snapshot: &Snapshot| {
                    number == delete.sequence_number.0 && delete.timestamp.is_none_or(|wanted| wanted == snapshot.timestamp)
                };
                let sender = (&delete.writer, delete.epoch);
                Reply::DeleteSnapshots(self.delete_snapshots(&delete.persistence_id, delete.saves_read, sender, matches, now))
            }
            Command::DeleteSnapshots(delete) => {
                let Criteria { sequence_number_min, sequence_number_max, timestamp_min, timestamp_max } = delete.criteria;
                let matches = |number: u64, snapshot: &Snapshot| {
                    sequence_number_min.0 <= number
                        && number <= sequence_number_max.0
                        && timestamp_min <= snapshot.timestamp
                        && snapshot.timestamp <= timestamp_max
                };
                let sender = (&delete.writer, delete.epoch);
                Reply::DeleteSnapshots(self.delete_snapshots(&delete.persistence_id, delete.saves_read, sender, matches, now))
            }
        };
        let dropped = std::mem::take(&mut self.dropped_idle).then_some("idle upload dropped");
        let kinds = std::iter::once(kind(&reply)).chain(dropped).collect();
        (reply, kinds)
    }

    fn write(&mut self, write: &Write, now: i64) -> (Reply, Vec<&'static str>) {
        let name = write.persistence_id.as_str();
        let known = self.journals.get(name).cloned();
        let mut journal = known.unwrap_or_default();
        let mut kinds = Vec::new();
        let mut outcomes = Vec::new();
        let mut check = None;
        if write.atomic_writes.is_empty() {
            let fenced = journal.fence(&write.writer, write.epoch).err();
            let after_mismatch = write.after.filter(|after| after.0 != journal.highest()).map(|_| journal.conflict());
            check = fenced.or(after_mismatch);
        }
        let (mut stored_one, mut new_numbers) = (false, Vec::new());
        let mut refused_one = false;
        for atomic_write in &write.atomic_writes {
            let (outcome, kind) = match self.known(&journal, write, atomic_write) {
                Some(Ok(outcome)) => {
                    let numbers = atomic_write.first().0..=atomic_write.last().0;
                    let is_repaired = journal.repairs.iter().any(|(number, ..)| numbers.contains(number));
                    (outcome, if is_repaired { "same after a repair" } else { "same" })
                }
                Some(Err(refusal)) => (WriteOutcome::Refused(refusal), "forgotten"),
                None => match self.refusal(&journal, write, atomic_write, stored_one, refused_one) {
                    Some(refusal) => {
                        let kind = refusal_kind(&refusal);
                        (WriteOutcome::Refused(refusal), kind)
                    }
                    None => {
                        stored_one = true;
                        new_numbers.extend(atomic_write.first().0..=atomic_write.last().0);
                        (self.store(&mut journal, write, atomic_write, now), "stored")
                    }
                },
            };
            refused_one |= matches!(outcome, WriteOutcome::Refused(_));
            outcomes.push(outcome);
            kinds.push(kind);
        }
        let highest = SequenceNumber(journal.highest());
        if stored_one {
            if let Some(marks) = &write.marks {
                journal.deletions.extend([(marks.deleted_to.0.min(highest.0), false), (marks.removed_to.0.min(highest.0), true)]);
                let is_skipped = |number: &u64| {
                    let is_listed = marks.skipped_events.contains(&SequenceNumber(*number)) && *number > journal.removed_to();
                    is_listed || *number == highest.0 && marks.skipped == highest
                };
                let skipped = Vec::from_iter(new_numbers.into_iter().filter(is_skipped));
                journal.repairs.extend(skipped.into_iter().map(|number| (number, None, true)));
                kinds.push("stored with marks");
            }
            self.journals.insert(name.to_owned(), journal);
        }
        (Reply::Write(Written { highest, check: check.map(Box::new), outcomes: outcomes.into() }), kinds)
    }

    /// The reply to a retry of an earlier atomic write, if this is or may be one.
    fn known(&self, journal: &Journal, write: &Write, atomic_write: &AtomicWrite) -> Option<Result<WriteOutcome, Refusal>> {
        let events: Vec<Event> = atomic_write.events().map(|event| event.expect("legal")).collect();
        let newest = journal.stored.len().wrapping_sub(1);
        for (index, stored) in journal.stored.iter().enumerate() {
            let is_visible = index == newest || stored.first() > journal.removed_to();
            if is_visible && stored.writer == write.writer && stored.events == events {
                return Some(Ok(WriteOutcome::Stored {
                    previous: SequenceNumber(stored.previous),
                    position: Position(stored.position),
                    timestamp: Timestamp(stored.time),
                }));
            }
        }
        (atomic_write.first().0 <= journal.removed_to()).then_some(Err(Refusal::Forgotten))
    }

    fn refusal(
        &self,
        journal: &Journal,
        write: &Write,
        atomic_write: &AtomicWrite,
        stored_one: bool,
        refused_one: bool,
    ) -> Option<Refusal> {
        if let Err(refusal) = journal.fence(&write.writer, write.epoch) {
            return Some(refusal);
        }
        let is_out_of_order = write.after.is_some() && refused_one;
        let is_not_after = !stored_one && write.after.is_some_and(|after| after.0 != journal.highest());
        let is_taken = atomic_write.first().0 <= journal.highest();
        let deletes_guarded = write.marks.as_ref().is_some_and(|marks| {
            journal.guards(journal.deleted_to(), marks.deleted_to.0) || journal.guards(journal.removed_to(), marks.removed_to.0)
        });
        (is_out_of_order || is_not_after || is_taken || deletes_guarded).then(|| journal.conflict())
    }

    fn store(&mut self, journal: &mut Journal, write: &Write, atomic_write: &AtomicWrite, now: i64) -> WriteOutcome {
        if journal.fence(&write.writer, write.epoch) == Ok(true) {
            journal.begin_tenure(&write.writer);
        }
        let stored = Stored {
            writer: write.writer.clone(),
            events: atomic_write.events().map(|event| event.expect("legal")).collect(),
            previous: journal.highest(),
            position: self.positions_taken + 1,
            time: journal.stored.iter().map(|stored| stored.time).fold(now, i64::max).max(0),
        };
        self.positions_taken += stored.events.len() as u64;
        let outcome = WriteOutcome::Stored {
            previous: SequenceNumber(stored.previous),
            position: Position(stored.position),
            timestamp: Timestamp(stored.time),
        };
        journal.stored.push(stored);
        outcome
    }

    fn claim(&mut self, claim: &Claim) -> Result<ClaimReply, Refusal> {
        let journal = self.journals.get(claim.persistence_id.as_str()).cloned().unwrap_or_default();
        let wanted = claim.epoch_read.0 + 1;
        let highest = SequenceNumber(journal.highest());
        let granted = ClaimReply { epoch: WriterEpoch(wanted), highest };
        // While the requested epoch's tenure is remembered, it shows which writer got that epoch.
        if let Some(tenure) = journal.tenures.iter().find(|tenure| tenure.epoch == wanted) {
            let is_present = wanted == journal.tenure().epoch;
            let is_remembered = is_present || journal.former().iter().any(|former| former.epoch == wanted);
            return match (is_remembered, tenure.writer == claim.writer) {
                (false, _) => Err(Refusal::Forgotten),
                (true, true) if is_present => Ok(granted),
                (true, true) => Err(journal.fenced()),
                (true, false) => Err(journal.epoch_moved()),
            };
        }
        if claim.epoch_read.0 != journal.tenure().epoch {
            return Err(journal.epoch_moved());
        }
        self.journals.entry(claim.persistence_id.to_string()).or_default().begin_tenure(&claim.writer);
        Ok(granted)
    }

    fn delete_to(&mut self, delete: &DeleteTo, now: i64) -> Result<DeleteReply, Refusal> {
        let Some(journal) = self.journals.get_mut(delete.persistence_id.as_str()) else {
            return Ok(DeleteReply { deleted_to: SequenceNumber(0), highest: SequenceNumber(0) });
        };
        let to = delete.to.0.min(journal.highest());
        let done_to = if delete.permanent { journal.removed_to() } else { journal.deleted_to() };
        let deletes = to > done_to;
        if deletes {
            journal.fence_maintenance(&delete.writer, delete.epoch)?;
            let is_later = delete.to.0 == to && !journal.guarded.contains(&to);
            if journal.guards(done_to, to) && !is_later && delete.revisions_read != Some(journal.revisions()) {
                return Err(Refusal::Undeleted);
            }
            journal.deletions.push((to, delete.permanent));
        }
        let reply = DeleteReply { deleted_to: SequenceNumber(journal.deleted_to()), highest: SequenceNumber(journal.highest()) };
        if deletes {
            self.drop_idle(None, now);
        }
        Ok(reply)
    }

    /// Returns the kind of change, or `None` if it is rejected.
    fn revise(&mut self, revise: &Revise, now: i64) -> Option<&'static str> {
        let journal = self
            .journals
            .get_mut(revise.persistence_id.as_str())
            .filter(|journal| journal.revisions() == revise.revisions_read)?;
        let kind = match &revise.revision {
            Revision::Repair(repair) => {
                let number = Some(repair.sequence_number.0).filter(|number| *number > journal.removed_to())?;
                journal.repairs.push((number, repair.content.clone().map(|content| content.payload.bytes), repair.is_skipped));
                "repaired"
            }
            Revision::Undelete { from, to, is_guarded } if from.0 > journal.removed_to() && to.0 == journal.deleted_to() => {
                journal.deletions.iter_mut().for_each(|(bound, _)| *bound = (from.0 - 1).min(*bound));
                journal.undeletes += 1;
                if *is_guarded {
                    journal.guarded = (1..=journal.highest()).collect();
                }
                "undeleted"
            }
            Revision::Undelete { .. } => return None,
            &Revision::DeleteEvents { from, to, permanent } => {
                let done_to = if permanent { journal.removed_to() } else { journal.deleted_to() };
                (from.0 == done_to + 1 && to.0 <= journal.highest()).then(|| journal.deletions.push((to.0, permanent)))?;
                self.drop_idle(None, now);
                "events deleted by an operator"
            }
            &Revision::DeleteSnapshots { saves_read, count, .. } => {
                let saved_before = journal.snapshots.values().filter(|snapshot| snapshot.number <= saves_read.0).count() as u64;
                (count > 0 && count == saved_before).then(|| journal.snapshots.retain(|_, kept| kept.number > saves_read.0))?;
                self.drop_idle(None, now);
                "snapshots deleted by an operator"
            }
        };
        self.audited.insert(revise.audit.time.0);
        Some(kind)
    }

    fn chunk(&mut self, chunk: &SnapshotChunk, now: i64) -> Result<u32, Refusal> {
        let name = chunk.persistence_id.to_string();
        let journal = self.journals.get(&name).cloned().unwrap_or_default();
        let recent = journal.saves.iter().rev().take(REMEMBERED).any(|(save, _)| save.save_id == chunk.save_id);
        if recent {
            return Ok(chunk.index + 1);
        }
        let existing = match self.uploads.get(&chunk.save_id) {
            Some(upload) if upload.owner != name => return Err(Refusal::UploadIncomplete { chunks: 0 }),
            Some(upload) => upload.chunks.len() as u32,
            None => 0,
        };
        if chunk.index > existing {
            return Err(Refusal::UploadIncomplete { chunks: existing });
        }
        if chunk.index < existing {
            return Ok(existing);
        }
        let is_snapshot = |snapshot: &Snapshot| journal.saves[snapshot.number as usize - 1].0.save_id == chunk.save_id;
        if existing == 0 && journal.snapshots.values().any(is_snapshot) {
            return Ok(1);
        }
        if existing == 0 {
            self.drop_idle(Some(chunk.save_id), now);
        }
        self.journals.entry(name.clone()).or_default();
        let new_upload = Uploading { owner: name, chunks: Vec::new(), time: now };
        let upload = self.uploads.entry(chunk.save_id).or_insert(new_upload);
        upload.chunks.push(chunk.bytes.clone());
        upload.time = upload.time.max(now);
        Ok(existing + 1)
    }

    fn abort(&mut self, abort: &AbortUpload) -> (Reply, Vec<&'static str>) {
        let before = self.uploads.len();
        self.uploads.retain(|save_id, upload| *save_id != abort.save_id || upload.owner != abort.persistence_id.as_str());
        (Reply::AbortUpload, Vec::from_iter((self.uploads.len() < before).then_some("withdrawn")))
    }

    /// Drops the idle uploads of all journals, except `own`.
    fn drop_idle(&mut self, own: Option<SaveId>, now: i64) {
        let before = self.uploads.len();
        self.uploads.retain(|save_id, upload| Some(*save_id) == own || now - upload.time <= IDLE_MAX);
        self.dropped_idle = self.uploads.len() < before;
    }

    fn save(&mut self, save: &SaveSnapshot, now: i64) -> Result<SaveReply, Refusal> {
        let name = save.persistence_id.to_string();
        let mut journal = self.journals.get(&name).cloned().unwrap_or_default();
        let forgotten = journal.saves.len().saturating_sub(REMEMBERED);
        for (index, (sent, timestamp)) in journal.saves.iter().enumerate().skip(forgotten) {
            if sent.save_id == save.save_id {
                let retry = SaveSnapshot { saves_read: sent.saves_read, epoch: sent.epoch, ..save.clone() };
                if retry != *sent {
                    return Err(Refusal::Invalid(Invalid::Field { field: "save_id", reason: "it names another save" }));
                }
                return Ok(SaveReply { timestamp: *timestamp, save_number: SaveNumber(index as u64 + 1) });
            }
        }
        // The save can be a retry of a forgotten one only if `saves_read` is below the number of forgotten saves.
        if (save.saves_read.0 as usize) < forgotten {
            return Err(Refusal::Forgotten);
        }
        let is_snapshot = |snapshot: &Snapshot| journal.saves[snapshot.number as usize - 1].0.save_id == save.save_id;
        if journal.snapshots.values().any(is_snapshot) {
            return Err(Refusal::Forgotten);
        }
        journal.fence_maintenance(&save.writer, save.epoch)?;
        if journal.snapshots.get(&save.sequence_number.0).is_some_and(|existing| existing.number > save.saves_read.0) {
            return Err(Refusal::Overtaken { saves: SaveNumber(journal.saves.len() as u64) });
        }
        let uploaded = self.uploads.get(&save.save_id).filter(|upload| upload.owner == name).map(|upload| upload.chunks.clone());
        let bytes = match &save.data {
            SnapshotData::Inline(bytes) => bytes.clone(),
            SnapshotData::Uploaded { chunks, bytes_total } => {
                let existing = uploaded.clone().unwrap_or_default();
                let bytes = existing.concat();
                if uploaded.is_none() || existing.len() as u32 != *chunks || bytes.len() as u64 != *bytes_total {
                    return Err(Refusal::UploadIncomplete { chunks: existing.len() as u32 });
                }
                Bytes::from(bytes)
            }
        };
        let chunks = match (&save.data, &uploaded) {
            (SnapshotData::Inline(_), _) => 1,
            (SnapshotData::Uploaded { .. }, uploaded) => uploaded.as_ref().map_or(0, Vec::len),
        };
        if uploaded.is_some() {
            self.uploads.remove(&save.save_id);
        }
        self.drop_idle(Some(save.save_id), now);
        let timestamp = save.timestamp.unwrap_or(now / 1_000);
        journal.saves.push((save.clone(), timestamp));
        let number = journal.saves.len() as u64;
        journal.snapshots.insert(save.sequence_number.0, Snapshot { number, timestamp, bytes, chunks });
        self.journals.insert(name, journal);
        Ok(SaveReply { timestamp, save_number: SaveNumber(number) })
    }

    fn delete_snapshots(
        &mut self,
        name: &PersistenceId,
        saves_read: Option<SaveNumber>,
        (writer, epoch): (&WriterId, Option<WriterEpoch>),
        matches: impl Fn(u64, &Snapshot) -> bool,
        now: i64,
    ) -> Result<DeleteSnapshotsReply, Refusal> {
        let Some(journal) = self.journals.get_mut(name.as_str()) else {
            return Ok(DeleteSnapshotsReply { deleted: 0 });
        };
        let mut kept = journal.snapshots.clone();
        kept.retain(|number, snapshot| {
            let is_later = saves_read.is_some_and(|read| snapshot.number > read.0);
            is_later || !matches(*number, snapshot)
        });
        let deleted = (journal.snapshots.len() - kept.len()) as u64;
        if deleted > 0 {
            journal.fence_maintenance(writer, epoch)?;
            journal.snapshots = kept;
            self.drop_idle(None, now);
        }
        Ok(DeleteSnapshotsReply { deleted })
    }
}

/// Accessors for the generator and the checks.
impl Model {
    pub fn names(&self) -> Vec<String> {
        self.journals.keys().cloned().collect()
    }

    pub fn highest(&self, name: &str) -> u64 {
        self.journals.get(name).map_or(0, Journal::highest)
    }

    pub fn tenure(&self, name: &PersistenceId) -> (u64, String) {
        let journal = self.journals.get(name.as_str()).cloned().unwrap_or_default();
        (journal.tenure().epoch, journal.tenure().writer.to_string())
    }

    pub fn saves(&self, name: &PersistenceId) -> u64 {
        self.journals.get(name.as_str()).map_or(0, |journal| journal.saves.len() as u64)
    }

    /// The save id, as a number, of one of the existing snapshots.
    pub fn save_id_of(&self, name: &PersistenceId, pick: u8) -> Option<u64> {
        let journal = self.journals.get(name.as_str())?;
        let snapshot = journal.snapshots.values().nth(usize::from(pick) % journal.snapshots.len().max(1))?;
        u64::try_from(journal.saves[snapshot.number as usize - 1].0.save_id.0.as_u128()).ok()
    }

    pub fn revisions_and_deleted_to(&self, name: &PersistenceId) -> (u32, u64) {
        self.journals.get(name.as_str()).map_or((0, 0), |journal| (journal.revisions(), journal.deleted_to()))
    }

    /// One of the last writes as it was sent, and the number of one of its events.
    pub fn recent_event(&self, name: &PersistenceId, pick: u8) -> Option<(StoredWrite, SequenceNumber)> {
        let stored = self.journals.get(name.as_str())?.stored.iter().rev().take(1 + usize::from(pick % 4)).next_back()?;
        let sent = crate::build::atomic(&stored.events);
        let write = StoredWrite {
            journal: JournalId(0),
            previous: SequenceNumber(stored.previous),
            first: sent.first(),
            last: sent.last(),
            count: sent.count(),
            position: Position(stored.position),
            timestamp: Timestamp(stored.time),
            writer: stored.writer.clone(),
            body: sent.body().clone(),
        };
        Some((write, stored.events[usize::from(pick / 4) % stored.events.len()].sequence_number))
    }

    pub fn applied_count(&self) -> u64 {
        self.applied
    }

    pub fn uploaded(&self, name: &PersistenceId, id: u64) -> (u32, u64) {
        let upload = self.uploads.get(&save_id(id)).filter(|upload| upload.owner == name.as_str());
        upload.map_or((0, 0), Uploading::size)
    }

    pub fn uploads(&self) -> Vec<(SaveId, u32, u64)> {
        self.uploads.iter().map(|(id, upload)| (*id, upload.size().0, upload.size().1)).collect()
    }

    /// The number of chunks of saved snapshots and of uploads in progress.
    pub fn chunk_count(&self) -> usize {
        let saved = self.journals.values().flat_map(|journal| journal.snapshots.values());
        let uploaded = self.uploads.values().map(|upload| upload.chunks.len());
        saved.map(|snapshot| snapshot.chunks).sum::<usize>() + uploaded.sum::<usize>()
    }

    pub fn next_position(&self) -> u64 {
        self.positions_taken + 1
    }

    pub fn shown(&self, name: &str) -> Vec<(u64, u64, Bytes, String, i64)> {
        self.events(name, self.journals[name].deleted_to())
    }

    pub fn kept(&self, name: &str) -> Vec<(u64, u64, Bytes, String, i64)> {
        self.events(name, self.journals[name].removed_to())
    }

    fn events(&self, name: &str, above: u64) -> Vec<(u64, u64, Bytes, String, i64)> {
        let mut events = Vec::new();
        for stored in &self.journals[name].stored {
            for (ordinal, event) in stored.events.iter().enumerate() {
                let position = stored.position + ordinal as u64;
                let number = event.sequence_number.0;
                let repair = self.journals[name].repairs.iter().rfind(|(repaired, ..)| *repaired == number);
                let (_, replaced, is_skipped) = repair.cloned().unwrap_or_default();
                let payload = replaced.unwrap_or_else(|| event.payload.bytes.clone());
                events.extend((!is_skipped).then(|| (number, position, payload, stored.writer.to_string(), stored.time)));
            }
        }
        events.retain(|(number, ..)| *number > above);
        events
    }

    pub fn snapshots(&self, name: &str) -> Vec<(u64, u64, i64, Option<Bytes>)> {
        let snapshots = self.journals[name].snapshots.iter();
        snapshots.map(|(at, snapshot)| (*at, snapshot.number, snapshot.timestamp, Some(snapshot.bytes.clone()))).collect()
    }

    pub fn positions(&self) -> Vec<(u64, String, u64)> {
        let mut positions = Vec::new();
        for name in self.journals.keys() {
            positions.extend(self.kept(name).into_iter().map(|(number, position, ..)| (position, name.clone(), number)));
        }
        positions.sort();
        positions
    }
}

fn kind(reply: &Reply) -> &'static str {
    let refusal = match reply {
        Reply::Write(_) | Reply::AbortUpload | Reply::Record(_) => unreachable!("writes and aborts label their own replies"),
        Reply::Claim(Ok(_)) => return "granted",
        Reply::DeleteTo(Ok(_)) => return "deleted",
        Reply::SnapshotChunk(Ok(_)) => return "chunk",
        Reply::SaveSnapshot(Ok(_)) => return "saved",
        Reply::DeleteSnapshots(Ok(_)) => return "snapshots deleted",
        Reply::Claim(Err(refusal)) | Reply::DeleteTo(Err(refusal)) | Reply::SnapshotChunk(Err(refusal)) => refusal,
        Reply::SaveSnapshot(Err(refusal)) | Reply::DeleteSnapshots(Err(refusal)) => refusal,
    };
    refusal_kind(refusal)
}

fn refusal_kind(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::Conflict { .. } => "conflict",
        Refusal::Fenced { .. } => "fenced",
        Refusal::EpochMoved { .. } => "epoch moved",
        Refusal::Forgotten => "forgotten",
        Refusal::Undeleted => "older than an undelete",
        Refusal::Overtaken { .. } => "overtaken",
        Refusal::Invalid(_) => "save id taken",
        Refusal::UploadIncomplete { .. } => "incomplete",
        _ => "too many",
    }
}
