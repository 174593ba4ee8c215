//! An operator's repairs, deletions and undeletes, and the audit trail that records them.
//!
//! A repair is an overlay: the stored write keeps its numbers, positions and tags, and readers apply the repair to its event. A purge
//! may blank a replaced event at any time, so no decision depends on the body of a repaired write.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::change::StoredWrite;
use crate::command::Criteria;
use crate::decide::digest_of;
use crate::event::{Event, Invalid, Payload, StoredEvent, check_event, check_size};
use crate::ids::{PersistenceId, SaveNumber, SequenceNumber, Timestamp};
use crate::limits::{ATOMIC_WRITE_BYTES_MAX, AUDIT_ENTRY_BYTES_MAX};

/// The parts of an event that a repair can replace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventContent {
    /// See [`Event::payload`].
    pub payload: Payload,
    /// See [`Event::adapter_manifest`].
    pub adapter_manifest: String,
    /// See [`Event::metadata`].
    pub metadata: Option<Payload>,
}

impl EventContent {
    /// The content of an event.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        let Event { payload, adapter_manifest, metadata, .. } = event.clone();
        Self { payload, adapter_manifest, metadata }
    }

    /// Gives it to an event.
    pub fn put_into(self, event: &mut Event) {
        (event.payload, event.adapter_manifest, event.metadata) = (self.payload, self.adapter_manifest, self.metadata);
    }

    fn check(&self) -> Result<(), Invalid> {
        let mut event = Event::default();
        self.clone().put_into(&mut event);
        check_event(&event)?;
        check_size("bytes of a payload", self.payload.bytes.len(), ATOMIC_WRITE_BYTES_MAX)
    }
}

/// What a read does with skipped events. Unless it omits them, it also sets the [`RepairMarks`] of every event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Skipped {
    /// It leaves them out.
    #[default]
    Omitted,
    /// It returns them without their [`EventContent`].
    Withheld,
    /// It returns them whole.
    Included,
}

impl Skipped {
    /// For a request that asks for skipped events or not, by a caller who may see their content or not.
    #[must_use]
    pub fn new(is_requested: bool, may_see_content: bool) -> Self {
        match (is_requested, may_see_content) {
            (false, _) => Self::Omitted,
            (true, false) => Self::Withheld,
            (true, true) => Self::Included,
        }
    }

    /// Whether the read returns skipped events.
    #[must_use]
    pub fn is_requested(self) -> bool {
        self != Self::Omitted
    }

    /// Applies an event's repair, if it has one, and returns whether the read returns the event.
    #[inline]
    pub fn overlay(self, repairs: &[Repair], stored: &mut StoredEvent) -> bool {
        let Some(repair) = Repair::find(repairs, stored.event.sequence_number) else { return true };
        let is_visible = repair.apply(&mut stored.event);
        if !self.is_requested() {
            return is_visible;
        }
        let withheld = repair.is_skipped && self == Self::Withheld;
        stored.repair = RepairMarks { skipped: repair.is_skipped, replaced: repair.content.is_some(), withheld };
        if withheld {
            EventContent::default().put_into(&mut stored.event);
        }
        true
    }
}

/// What an operator has done to an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairMarks {
    /// Ordinary reads omit the event.
    pub skipped: bool,
    /// Its content is a replacement.
    pub replaced: bool,
    /// It is skipped, and its payload, manifests and metadata are left out because the caller lacks the `admin` grant.
    pub withheld: bool,
}

/// How readers see one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The event's number.
    pub sequence_number: SequenceNumber,
    /// The digest of its atomic write as it was sent, by which a retry is recognized. All repairs of a write have the same.
    pub write_digest: u128,
    /// Once it is set, every later repair of the event must set it too, because the original may be erased.
    pub content: Option<EventContent>,
    /// Whether the event is hidden from readers.
    pub is_skipped: bool,
}

impl Repair {
    /// The current state of the event `number` of `write`, whose repairs are `repairs`.
    #[must_use]
    pub fn current(write: &StoredWrite, repairs: &[Self], number: SequenceNumber) -> Self {
        Self::find(repairs, number).cloned().unwrap_or_else(|| Self {
            sequence_number: number,
            write_digest: repairs.first().map_or_else(|| digest_of(&write.writer, &write.body), |other| other.write_digest),
            content: None,
            is_skipped: false,
        })
    }

    /// The repair of one event. `repairs` are in ascending order.
    #[must_use]
    pub fn find(repairs: &[Self], number: SequenceNumber) -> Option<&Self> {
        repairs.binary_search_by_key(&number, |repair| repair.sequence_number).ok().map(|index| &repairs[index])
    }

    /// Applies an event's repair, if it has one, and returns whether readers see the event.
    #[inline]
    pub fn overlay(repairs: &[Self], event: &mut Event) -> bool {
        Self::find(repairs, event.sequence_number).is_none_or(|repair| repair.apply(event))
    }

    /// Applies it to its event, and returns whether readers see the event.
    pub fn apply(&self, event: &mut Event) -> bool {
        if let Some(content) = &self.content {
            content.clone().put_into(event);
        }
        !self.is_skipped
    }
}

/// Changes what readers see of a journal's past, if it has had no other revision since the sender read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revise {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The [`Head::revisions`](crate::Head::revisions) that the sender read.
    pub revisions_read: u32,
    /// The change.
    pub revision: Revision,
    /// Stored together with the change.
    pub audit: AuditEntry,
}

/// One change to a journal's past.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Revision {
    /// Replaces the repair of one event. The sender has read the event, which the state machine does not.
    Repair(Repair),
    /// Undoes the logical deletion of a range of numbers, which must end with the last deleted one.
    Undelete {
        /// The first number, inclusive.
        from: SequenceNumber,
        /// The last number, inclusive.
        to: SequenceNumber,
        /// Whether it sets [`Head::undeleted_at`](crate::Head::undeleted_at), so that no earlier deletion can undo it.
        is_guarded: bool,
    },
    /// Deletes a range of numbers, which must start with the first that is not yet deleted in this way.
    DeleteEvents {
        /// The first number, inclusive.
        from: SequenceNumber,
        /// The last number, inclusive.
        to: SequenceNumber,
        /// See [`DeleteTo::permanent`](crate::DeleteTo::permanent).
        permanent: bool,
    },
    /// Deletes the snapshots that match, if there are as many as the sender counted.
    DeleteSnapshots {
        /// Selects the snapshots.
        criteria: Criteria,
        /// Later saves are kept.
        saves_read: SaveNumber,
        /// How many it deletes.
        count: u64,
    },
}

impl Revision {
    pub(crate) fn version(&self) -> u16 {
        match self {
            Self::Repair(_) | Self::Undelete { is_guarded: false, .. } => 2,
            Self::Undelete { is_guarded: true, .. } | Self::DeleteEvents { .. } | Self::DeleteSnapshots { .. } => 3,
        }
    }
}

impl Revise {
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        self.audit.check()?;
        let (from, to) = match &self.revision {
            Revision::Repair(repair) => {
                repair.content.as_ref().map_or(Ok(()), EventContent::check)?;
                (repair.sequence_number, repair.sequence_number)
            }
            Revision::Undelete { from, to, .. } | Revision::DeleteEvents { from, to, .. } => (*from, *to),
            Revision::DeleteSnapshots { criteria, .. } => return criteria.check(),
        };
        if from.0 == 0 || from > to || to > SequenceNumber::MAX {
            return Err(Invalid::SequenceNumber { found: from.to_wire(), reason: "is out of range" });
        }
        Ok(())
    }
}

/// Adds an entry to the audit trail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// Selects the shard.
    pub key: PersistenceId,
    /// The entry. Adding it again changes nothing.
    pub entry: AuditEntry,
}

/// An entry of the audit trail. It belongs to no journal, takes no position and is never deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEntry {
    /// When it was made.
    pub time: Timestamp,
    /// What happened, as the node encodes it.
    pub bytes: Bytes,
}

/// Identifies an audit entry, and orders the trail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuditKey {
    /// The entry's time.
    pub time: Timestamp,
    /// A digest of its bytes.
    pub digest: u64,
}

impl AuditEntry {
    /// Its key. Persisted, so it must never change.
    #[must_use]
    pub fn key(&self) -> AuditKey {
        AuditKey { time: self.time, digest: xxh3_64(&self.bytes) }
    }

    pub(crate) fn check(&self) -> Result<(), Invalid> {
        check_size("bytes of an audit entry", self.bytes.len(), AUDIT_ENTRY_BYTES_MAX)
    }
}
