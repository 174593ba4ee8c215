//! `Maintenance.Inspect`, `Repair` and `Undelete`.
//!
//! This node reads the journal after a read barrier and composes the whole change. The state machine applies it only if the journal
//! has had no other since. So the replicas never read the event, which some of them may have erased.

use cairn_api::v1::repair_request::Change;
use cairn_api::v1::replacement::NewMetadata;
use cairn_api::v1::{self, Failure, Reason};
use cairn_api::wire::event::atomic_write_len;
use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;
use cairn_machine::{
    AtomicWrite, Command, Criteria, EventContent, Head, PersistenceId, Repair, Revise, Revision, SequenceNumber, StoredEvent,
    check_size,
};
use cairn_storage::StoreError;
use cairn_storage::store::RepairedWrite;
use tokio::time::Instant;

use super::is_present_state;
use crate::access::sha256_hex;
use crate::audit::{self, Author};
use crate::consume::undeleted::groups_that_may_lack;
use crate::core::Core;
use crate::error::rpc_error::from_store_error;
use crate::network::proto::RecordResponse;
use crate::write::forwarding::Routing;

const SNAPSHOTS_LISTED_MAX: usize = 100;
const SHA256_DIGITS: usize = 64;
/// How the id of an importer starts.
const IMPORTER: &str = "cairn-import-";

/// An authorized call on one journal.
pub(crate) struct Call<'a> {
    pub core: &'a Core,
    pub id: PersistenceId,
    pub author: Author,
    pub deadline: Instant,
}

/// An event with everything that a repair depends on.
struct Target {
    head: Head,
    /// The events of its atomic write, with the content that readers get.
    write: Vec<StoredEvent>,
    index: usize,
    /// Blank if the event is replaced and this node is purged.
    original: EventContent,
    repair: Repair,
}

impl Call<'_> {
    pub(crate) async fn inspect(&self, request: v1::InspectRequest) -> Result<v1::InspectResponse, Failure> {
        let Target { mut write, index, original, repair, .. } = self.read(request.sequence_number).await?;
        let (mut stored, replaced) = (write.swap_remove(index), repair.content.is_some());
        if request.original {
            if replaced && original == EventContent::default() {
                return Err(Failure::new(
                    Reason::NotFound,
                    "the original of this event was erased by a purge; only a backup may have it",
                ));
            }
            original.put_into(&mut stored.event);
        }
        let sha256 = sha256_hex(&stored.event.payload.bytes);
        Ok(v1::InspectResponse { event: Some(stored.into()), sha256, replaced, skipped: repair.is_skipped })
    }

    pub(crate) async fn repair(&self, request: v1::RepairRequest) -> Result<v1::RepairResponse, Failure> {
        let (change, expected) = (checked(request.change)?, request.expected_sha256.to_ascii_lowercase());
        if !expected.is_empty() && (expected.len() != SHA256_DIGITS || !expected.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            return Err(Failure::new(Reason::Invalid, "expected_sha256: must be 64 hex digits"));
        }
        loop {
            let Target { head, mut write, index, mut repair, .. } = self.read(request.sequence_number).await?;
            let (number, old) = (repair.sequence_number, EventContent::of(&write[index].event));
            let (action, detail) = apply(&change, &old, &mut repair);
            repair.apply(&mut write[index].event);
            let [old_sha256, new_sha256] = [&old.payload, &write[index].event.payload].map(|payload| sha256_hex(&payload.bytes));
            let (changed, skipped, deleted) = (detail.is_some(), repair.is_skipped, write[index].deleted);
            if let Some(detail) = detail {
                if !expected.is_empty() && expected != old_sha256 {
                    let message = format!(
                        "the payload of event {number} has the SHA-256 {old_sha256}, not the expected one; read it again"
                    );
                    return Err(Failure::new(Reason::Unsafe, message));
                }
                check_revisions(&head, request.revisions)?;
                if change == Change::Skip(true) && is_present_state(&head, &write[index].event) {
                    let message =
                        "the event is the present revision of a durable state, which could then not be updated; replace it";
                    return Err(Failure::new(Reason::Unsafe, message));
                }
                if change == Change::Skip(false) && repair.content.is_none() && is_placeholder(&write[index]) {
                    let message = "the event only keeps its number used, because the file that was imported lacked its content; \
                                   give it one with `cairn journal replace` first";
                    return Err(Failure::new(Reason::Unsafe, message));
                }
                if matches!(change, Change::Replace(_)) {
                    // Otherwise readers could not receive the write, nor an import store it.
                    let events = Vec::from_iter(write.into_iter().map(|stored| stored.event));
                    AtomicWrite::new(&events)?;
                    check_size("bytes of an atomic write", atomic_write_len(&events), ATOMIC_WRITE_BYTES_MAX)?;
                }
                if !request.dry_run && !self.revise(&head, Revision::Repair(repair), action, &detail).await? {
                    continue;
                }
            }
            // The repair may be stored, which any other failure would deny.
            let unknown = |error| Failure::unknown(format!("cannot list the journal's snapshots: {error}"));
            let (snapshots, recovers_without_snapshots) = self.snapshots_from(number).await.map_err(unknown)?;
            let mut groups = Vec::new();
            if changed && change == Change::Skip(false) {
                let found = groups_that_may_lack(self.core, &self.id, (number, number), self.deadline).await;
                groups = found.map_err(|failure| Failure::unknown(failure.message))?;
            }
            return Ok(v1::RepairResponse {
                groups,
                changed,
                old_sha256,
                new_sha256,
                skipped,
                deleted,
                snapshots,
                revisions: head.revisions,
                recovers_without_snapshots,
            });
        }
    }

    pub(crate) async fn undelete(&self, request: v1::UndeleteRequest) -> Result<v1::UndeleteResponse, Failure> {
        let first = u64::try_from(request.from).map_err(|_| Failure::new(Reason::Invalid, "from: must not be negative"))?;
        let shard = self.core.shard_of(&self.id);
        loop {
            self.core.barrier_of_member(shard, self.deadline).await?;
            let head = shard.head(&self.id).await?;
            self.check_exists(&head)?;
            let (from, to) = (SequenceNumber(first.max(head.removed_to.0 + 1)), head.deleted_to);
            let nothing = v1::UndeleteResponse {
                from: 0,
                to: 0,
                removed_to: head.removed_to.to_wire(),
                revisions: head.revisions,
                groups: Vec::new(),
            };
            if from > to {
                return Ok(nothing);
            }
            check_revisions(&head, request.revisions)?;
            let detail = format!("events {from} to {to}");
            let undelete = Revision::Undelete { from, to, is_guarded: shard.is_upgraded() };
            if request.dry_run || self.revise(&head, undelete, "journal undelete", &detail).await? {
                // The undelete may be stored, which any other failure would deny.
                let groups = groups_that_may_lack(self.core, &self.id, (from, to), self.deadline).await;
                let groups = groups.map_err(|failure| Failure::unknown(failure.message))?;
                return Ok(v1::UndeleteResponse { from: from.to_wire(), to: to.to_wire(), groups, ..nothing });
            }
        }
    }

    async fn read(&self, number: i64) -> Result<Target, Failure> {
        let number = u64::try_from(number).ok().filter(|number| *number > 0).map(SequenceNumber);
        let number = number.ok_or_else(|| Failure::new(Reason::Invalid, "sequence_number: must be at least 1"))?;
        let shard = self.core.shard_of(&self.id);
        self.core.barrier_of_member(shard, self.deadline).await?;
        let (head, found) = shard.store().read_write(&self.id, number).await.map_err(|error| from_store_error(&error))?;
        self.check_exists(&head)?;
        let why = if number <= head.removed_to {
            format!("its events up to {} are permanently deleted", head.removed_to)
        } else {
            format!("its highest sequence number is {}", head.highest)
        };
        let missing = || Failure::new(Reason::NotFound, format!("{:?} has no event {number}; {why}", self.id));
        let RepairedWrite { write: stored, repairs } = found.ok_or_else(missing)?;
        let events = stored.events_from(SequenceNumber(head.removed_to.0 + 1), head.deleted_to);
        let mut write = events.collect::<Result<Vec<_>, _>>().map_err(|error| from_store_error(&StoreError::from(error)))?;
        let index = write.iter().position(|stored| stored.event.sequence_number == number).ok_or_else(missing)?;
        let original = EventContent::of(&write[index].event);
        write.iter_mut().for_each(|stored| _ = Repair::overlay(&repairs, &mut stored.event));
        Ok(Target { head, write, index, original, repair: Repair::current(&stored, &repairs, number) })
    }

    fn check_exists(&self, head: &Head) -> Result<(), Failure> {
        let missing = || Failure::new(Reason::NotFound, format!("{:?} has no events; `cairn journal ls` lists the ids", self.id));
        if head.highest.0 == 0 { Err(missing()) } else { Ok(()) }
    }

    /// False if the journal has changed since `head` was read.
    pub(super) async fn revise(&self, head: &Head, revision: Revision, action: &str, detail: &str) -> Result<bool, Failure> {
        let entry = self.author.entry(self.core, action, self.id.as_str(), detail);
        let (persistence_id, audit) = (self.id.clone(), audit::encode(&entry));
        let command = Command::Revise(Box::new(Revise { persistence_id, revisions_read: head.revisions, revision, audit }));
        match self.core.execute::<RecordResponse>(command, Routing::Forward, self.deadline).await {
            Err(failure) if failure.reason() == Reason::Conflict => Ok(false),
            outcome => outcome.map(|_| true).inspect(|_| audit::log(&entry)),
        }
    }

    /// The snapshots that cover an event, and whether the events go on without a gap from the snapshot before them.
    async fn snapshots_from(&self, number: SequenceNumber) -> Result<(Vec<i64>, bool), StoreError> {
        let store = self.core.shard_of(&self.id).store();
        let page = store.list_snapshots(&self.id, Criteria::LATEST, number, SNAPSHOTS_LISTED_MAX).await?;
        let before = Criteria { sequence_number_max: SequenceNumber(number.0 - 1), ..Criteria::LATEST };
        let next = store.latest_snapshot(&self.id, before).await?.map_or(1, |snapshot| snapshot.sequence_number.0 + 1);
        let (head, found) = store.read_write(&self.id, SequenceNumber(next)).await?;
        let is_replayed = head.deleted_to.0 < next && found.is_some_and(|found| found.write.first.0 <= next);
        Ok((page.snapshots.iter().map(|snapshot| snapshot.sequence_number.to_wire()).collect(), is_replayed))
    }
}

/// Whether an import made the event up, to raise its journal's highest sequence number.
fn is_placeholder(stored: &StoredEvent) -> bool {
    stored.writer.as_str().starts_with(IMPORTER) && EventContent::of(&stored.event) == EventContent::default()
}

fn checked(change: Option<Change>) -> Result<Change, Failure> {
    let is_empty = |change: &Change| *change == Change::Replace(v1::Replacement::default());
    change.filter(|change| !is_empty(change)).ok_or_else(|| Failure::new(Reason::Invalid, "set `skip`, or a field of `replace`"))
}

pub(super) fn check_revisions(head: &Head, expected: Option<u32>) -> Result<(), Failure> {
    if expected.is_some_and(|expected| expected != head.revisions) {
        return Err(Failure::new(
            Reason::Unsafe,
            "the journal was just repaired or undeleted by another call; see `cairn audit ls`, and try again",
        ));
    }
    Ok(())
}

/// Changes the repair of an event whose content is `old`. Returns the action, and a description unless nothing changed.
fn apply(change: &Change, old: &EventContent, repair: &mut Repair) -> (&'static str, Option<String>) {
    let number = repair.sequence_number;
    let replacement = match change {
        Change::Replace(replacement) => replacement.clone(),
        &Change::Skip(skips) => {
            let detail = (std::mem::replace(&mut repair.is_skipped, skips) != skips).then(|| format!("event {number}"));
            return (if skips { "journal skip" } else { "journal skip --undo" }, detail);
        }
    };
    let (v1::Replacement { data, serializer_id, manifest, adapter_manifest, new_metadata }, mut new) = (replacement, old.clone());
    new.payload.bytes = data.unwrap_or(new.payload.bytes);
    new.payload.serializer_id = serializer_id.unwrap_or(new.payload.serializer_id);
    new.payload.manifest = manifest.unwrap_or(new.payload.manifest);
    new.adapter_manifest = adapter_manifest.unwrap_or(new.adapter_manifest);
    match new_metadata {
        Some(NewMetadata::Metadata(metadata)) => new.metadata = Some(metadata.into()),
        Some(NewMetadata::RemoveMetadata(true)) => new.metadata = None,
        Some(NewMetadata::RemoveMetadata(false)) | None => {}
    }
    let parts = [
        ("payload", new.payload.bytes != old.payload.bytes),
        ("serializer id", new.payload.serializer_id != old.payload.serializer_id),
        ("manifest", new.payload.manifest != old.payload.manifest),
        ("adapter manifest", new.adapter_manifest != old.adapter_manifest),
        ("metadata", new.metadata != old.metadata),
    ];
    let changed = Vec::from_iter(parts.into_iter().filter_map(|(part, differs)| differs.then_some(part)));
    repair.content = Some(new);
    ("journal replace", (!changed.is_empty()).then(|| format!("event {number}: {}", changed.join(", "))))
}
