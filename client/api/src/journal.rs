//! Journal read requests and their wire conversions: freshness, highest sequence number, replay, recovery, subscriptions and
//! listing.

use cairn_machine::limits::{LIST_LIMIT_MAX, PERSISTENCE_ID_BYTES_MAX, TAG_BYTES_MAX};
use cairn_machine::{
    Beginning, Criteria, Head, Invalid, PersistenceId, Position, SLICES, SaveNumber, SequenceNumber, ShardId, Skipped, Timestamp,
    WriterEpoch, WriterId, check_size,
};

use crate::event::{persistence_id, writer_id};
use crate::number::{epoch, position, save_number, sequence_number, signed, unsigned};
use crate::v1;

/// The consistency level of a read. A node that is waiting to join a cluster serves no reads at any level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Linearizable: the read reflects every write acknowledged before it began.
    #[default]
    Strong,
    /// The read reflects at least this sequence number, the highest that the caller has already seen. A replica that is behind
    /// waits until it has caught up or the deadline expires. A replica known to have diverged from the cluster rejects the read.
    AtLeast(u64),
    /// Reads the node's local state, which may be stale.
    Local,
}

impl TryFrom<Option<v1::Freshness>> for Freshness {
    type Error = Invalid;

    fn try_from(wire: Option<v1::Freshness>) -> Result<Self, Invalid> {
        use v1::freshness::Kind;
        Ok(match wire.and_then(|freshness| freshness.kind) {
            None | Some(Kind::Strong(_)) => Self::Strong,
            Some(Kind::AtLeast(number)) => Self::AtLeast(unsigned("at_least", number)?),
            Some(Kind::Local(_)) => Self::Local,
        })
    }
}

impl From<Freshness> for v1::Freshness {
    fn from(freshness: Freshness) -> Self {
        use v1::freshness::{Kind, Local, Strong};
        let kind = match freshness {
            Freshness::Strong => Kind::Strong(Strong {}),
            Freshness::AtLeast(number) => Kind::AtLeast(signed(number)),
            Freshness::Local => Kind::Local(Local {}),
        };
        Self { kind: Some(kind) }
    }
}

/// A request for a journal's highest sequence number and other metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadHighest {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The consistency level.
    pub freshness: Freshness,
    /// Whether the read is ordered after every write that the leader has admitted, even if not yet committed. Only strong reads
    /// can be.
    pub settles: bool,
}

impl TryFrom<v1::HighestRequest> for ReadHighest {
    type Error = Invalid;

    fn try_from(wire: v1::HighestRequest) -> Result<Self, Invalid> {
        let (persistence_id, freshness) = (persistence_id(wire.persistence_id)?, wire.freshness.try_into()?);
        Ok(Self { persistence_id, freshness, settles: freshness == Freshness::Strong && !wire.acknowledged_only })
    }
}

/// A journal's metadata. All fields are zero or empty if the journal has never been written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HighestReply {
    /// The highest sequence number ever stored.
    pub highest: SequenceNumber,
    /// Events up to this sequence number are deleted, at least logically.
    pub deleted_to: SequenceNumber,
    /// Events up to this sequence number are permanently deleted.
    pub removed_to: SequenceNumber,
    /// The current writer's epoch.
    pub epoch: WriterEpoch,
    /// The current writer.
    pub writer: WriterId,
    /// The number of snapshots ever saved.
    pub saves: SaveNumber,
    /// The number of repairs and undeletes, if the journal has had an undelete. A deletion carries it to show that it is later.
    pub revisions: Option<u32>,
}

impl From<&Head> for HighestReply {
    fn from(head: &Head) -> Self {
        Self {
            highest: head.highest,
            deleted_to: head.deleted_to,
            removed_to: head.removed_to,
            epoch: head.epoch,
            writer: head.writer.clone(),
            saves: head.saves,
            revisions: head.revisions_to_delete(),
        }
    }
}

impl From<HighestReply> for v1::HighestResponse {
    fn from(reply: HighestReply) -> Self {
        Self {
            highest: reply.highest.to_wire(),
            deleted_to: reply.deleted_to.to_wire(),
            removed_to: reply.removed_to.to_wire(),
            epoch: signed(reply.epoch.0),
            writer_id: reply.writer.as_str().to_owned(),
            saves: signed(reply.saves.0),
            revisions: reply.revisions,
        }
    }
}

impl TryFrom<v1::HighestResponse> for HighestReply {
    type Error = Invalid;

    fn try_from(wire: v1::HighestResponse) -> Result<Self, Invalid> {
        Ok(Self {
            highest: sequence_number("highest", wire.highest)?,
            deleted_to: sequence_number("deleted_to", wire.deleted_to)?,
            removed_to: sequence_number("removed_to", wire.removed_to)?,
            epoch: epoch("epoch", wire.epoch)?,
            writer: writer_id(wire.writer_id)?,
            saves: save_number("saves", wire.saves)?,
            revisions: wire.revisions,
        })
    }
}

/// A request to read a range of a journal's events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The first sequence number, inclusive. At least 1.
    pub from: SequenceNumber,
    /// The last sequence number, inclusive. [`SequenceNumber::MAX`] means no upper bound.
    pub to: SequenceNumber,
    /// The maximum number of stored events to return.
    pub max: u64,
    /// Whether to also return logically deleted events.
    pub include_deleted: bool,
    /// Whether to also return skipped events. A decoded request withholds their content, until the server has checked the caller.
    pub skipped: Skipped,
    /// The consistency level.
    pub freshness: Freshness,
    /// Whether the response may contain raw writes (atomic writes in their stored encoding) instead of individual events.
    pub whole_writes: bool,
}

impl TryFrom<v1::ReplayRequest> for Replay {
    type Error = Invalid;

    fn try_from(wire: v1::ReplayRequest) -> Result<Self, Invalid> {
        let persistence_id = persistence_id(wire.persistence_id)?;
        // An unset `to` or `max` looks like the 0 that clients send on purpose, but every client sets `from`.
        if (wire.from, wire.to, wire.max) == (0, 0, 0) {
            let reason = "`from`, `to` and `max` are all unset, which selects no events; set them, or call Streams.Read";
            return Err(Invalid::Field { field: "to", reason });
        }
        Ok(Self {
            persistence_id,
            from: sequence_number("from", wire.from)?.max(SequenceNumber(1)),
            to: sequence_number("to", wire.to)?,
            max: unsigned("max", wire.max)?,
            include_deleted: wire.include_deleted,
            skipped: Skipped::new(wire.include_skipped, false),
            freshness: wire.freshness.try_into()?,
            whole_writes: wire.whole_writes,
        })
    }
}

impl From<Replay> for v1::ReplayRequest {
    fn from(replay: Replay) -> Self {
        Self {
            persistence_id: replay.persistence_id.as_str().to_owned(),
            from: replay.from.to_wire(),
            to: replay.to.to_wire(),
            max: signed(replay.max),
            include_deleted: replay.include_deleted,
            include_skipped: replay.skipped.is_requested(),
            freshness: Some(replay.freshness.into()),
            whole_writes: replay.whole_writes,
        }
    }
}

/// An actor's recovery request: claim, snapshot and events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recover {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The writer that claims the journal. `None` recovers without a claim.
    pub writer: Option<WriterId>,
    /// If set, the claim is rejected if another writer has claimed the journal since this epoch.
    pub former_epoch: Option<WriterEpoch>,
    /// Selects the snapshot. Snapshots above `to` never match. `None` replays all events without a snapshot.
    pub criteria: Option<Criteria>,
    /// The highest sequence number to recover, inclusive.
    pub to: SequenceNumber,
    /// The maximum number of events to return.
    pub max: u64,
    /// See [`Replay::whole_writes`].
    pub whole_writes: bool,
}

impl TryFrom<v1::RecoverRequest> for Recover {
    type Error = Invalid;

    fn try_from(wire: v1::RecoverRequest) -> Result<Self, Invalid> {
        let writer = writer_id(wire.writer_id)?;
        let to = sequence_number("to", wire.to)?;
        let mut criteria = wire.criteria.map(Criteria::try_from).transpose()?;
        if let Some(criteria) = &mut criteria {
            // A snapshot above `to` would include the effects of events outside the requested range.
            criteria.sequence_number_max = criteria.sequence_number_max.min(to);
        }
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            writer: (!writer.as_bytes().is_empty()).then_some(writer),
            former_epoch: wire.former_epoch.map(|number| epoch("former_epoch", number)).transpose()?,
            criteria,
            to,
            max: unsigned("max", wire.max)?,
            whole_writes: wire.whole_writes,
        })
    }
}

impl From<Recover> for v1::RecoverRequest {
    fn from(recover: Recover) -> Self {
        Self {
            persistence_id: recover.persistence_id.as_str().to_owned(),
            writer_id: recover.writer.unwrap_or_default().as_str().to_owned(),
            criteria: recover.criteria.map(v1::SnapshotCriteria::from),
            to: recover.to.to_wire(),
            max: signed(recover.max),
            former_epoch: recover.former_epoch.map(|epoch| signed(epoch.0)),
            whole_writes: recover.whole_writes,
        }
    }
}

/// A subscription that tails one journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follow {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The first sequence number, inclusive. At least 1.
    pub from: SequenceNumber,
}

impl TryFrom<v1::FollowRequest> for Follow {
    type Error = Invalid;

    fn try_from(wire: v1::FollowRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            from: sequence_number("from", wire.from)?.max(SequenceNumber(1)),
        })
    }
}

/// A subscription that tails a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowShard {
    /// The shard. The node checks that it exists.
    pub shard: ShardId,
    /// The position to resume after.
    pub after: Position,
    /// Returns only events with this tag.
    pub tag: Option<String>,
    /// Returns only events in this inclusive slice range. `None` matches the whole shard.
    pub slices: Option<(u16, u16)>,
    /// Ends the stream at the shard's state as of the request.
    pub current: bool,
    /// Returns the first position of each journal instead of events.
    pub beginnings: bool,
}

impl FollowShard {
    /// Returns the position at which a `current` subscription ends, or `None` for a live one. `newest` must be the shard's
    /// up-to-date highest position.
    ///
    /// # Errors
    /// [`Invalid`] if `after` is above `newest`. The offset then comes from another cluster, or from before this cluster was
    /// restored from a backup. Waiting or returning nothing would make the reader miss events silently.
    pub fn end(&self, newest: Position) -> Result<Option<Position>, Invalid> {
        if self.after > newest {
            return Err(Invalid::Field { field: "after", reason: "this shard has not assigned that position" });
        }
        Ok(self.current.then_some(newest))
    }
}

impl TryFrom<v1::FollowShardRequest> for FollowShard {
    type Error = Invalid;

    fn try_from(wire: v1::FollowShardRequest) -> Result<Self, Invalid> {
        check_size("tag bytes", wire.tag.len(), TAG_BYTES_MAX)?;
        let is_filtered = !wire.tag.is_empty() || wire.slice_min.is_some() || wire.slice_max.is_some();
        if wire.beginnings && is_filtered {
            return Err(Invalid::Field { field: "beginnings", reason: "cannot be combined with a tag or a slice range" });
        }
        Ok(Self {
            shard: ShardId(u16::try_from(wire.shard).map_err(|_| Invalid::Field { field: "shard", reason: "no such shard" })?),
            after: position("after", wire.after)?,
            tag: (!wire.tag.is_empty()).then_some(wire.tag),
            slices: slices(wire.slice_min, wire.slice_max)?,
            current: wire.current,
            beginnings: wire.beginnings,
        })
    }
}

pub(crate) fn slices(min: Option<u32>, max: Option<u32>) -> Result<Option<(u16, u16)>, Invalid> {
    let (min, max) = match (min, max) {
        (None, None) => return Ok(None),
        (Some(min), Some(max)) => (min, max),
        (None, Some(_)) => return Err(Invalid::Field { field: "slice_min", reason: "required when slice_max is set" }),
        (Some(_), None) => return Err(Invalid::Field { field: "slice_max", reason: "required when slice_min is set" }),
    };
    if max >= u32::from(SLICES) {
        return Err(Invalid::Field { field: "slice_max", reason: "slices are numbered from 0 to 1023" });
    }
    if min > max {
        return Err(Invalid::Field { field: "slice_min", reason: "must not exceed slice_max" });
    }
    let slice = |number: u32| u16::try_from(number).expect("below 1024");
    Ok(Some((slice(min), slice(max))))
}

impl From<FollowShard> for v1::FollowShardRequest {
    fn from(follow: FollowShard) -> Self {
        Self {
            shard: follow.shard.0.into(),
            after: follow.after.to_wire(),
            tag: follow.tag.unwrap_or_default(),
            slice_min: follow.slices.map(|(min, _)| min.into()),
            slice_max: follow.slices.map(|(_, max)| max.into()),
            current: follow.current,
            beginnings: follow.beginnings,
        }
    }
}

impl From<Beginning> for v1::Beginning {
    fn from(beginning: Beginning) -> Self {
        Self { persistence_id: beginning.persistence_id.as_str().to_owned(), position: beginning.position.to_wire() }
    }
}

impl TryFrom<v1::Beginning> for Beginning {
    type Error = Invalid;

    fn try_from(wire: v1::Beginning) -> Result<Self, Invalid> {
        Ok(Self { persistence_id: persistence_id(wire.persistence_id)?, position: position("position", wire.position)? })
    }
}

/// A request for one page of journals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The persistence id prefix. Empty matches all journals.
    pub prefix: String,
    /// Returns only persistence ids after this one. Empty starts from the first.
    pub after: String,
    /// The page size: 1 to [`LIST_LIMIT_MAX`].
    pub limit: u32,
    /// The consistency level: strong or local.
    pub freshness: Freshness,
}

impl TryFrom<v1::ListRequest> for List {
    type Error = Invalid;

    fn try_from(wire: v1::ListRequest) -> Result<Self, Invalid> {
        check_size("prefix bytes", wire.prefix.len(), PERSISTENCE_ID_BYTES_MAX)?;
        check_size("after bytes", wire.after.len(), PERSISTENCE_ID_BYTES_MAX)?;
        check_size("limit", wire.limit as usize, LIST_LIMIT_MAX as usize)?;
        if wire.limit == 0 {
            return Err(Invalid::Field { field: "limit", reason: "must be at least 1" });
        }
        let freshness = wire.freshness.try_into()?;
        if matches!(freshness, Freshness::AtLeast(_)) {
            let reason = "at_least applies to a single journal; use strong or local for a listing";
            return Err(Invalid::Field { field: "freshness", reason });
        }
        Ok(Self { prefix: wire.prefix, after: wire.after, limit: wire.limit, freshness })
    }
}

/// One journal in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The journal's persistence id.
    pub persistence_id: PersistenceId,
    /// The journal's metadata.
    pub known: HighestReply,
    /// The number of snapshots currently stored.
    pub snapshots: u32,
    /// The shard that holds the journal.
    pub shard: ShardId,
    /// When the last event was stored.
    pub timestamp: Timestamp,
}

impl Listing {
    /// Builds the listing entry from a journal's head.
    #[must_use]
    pub fn new(persistence_id: PersistenceId, head: &Head, shard: ShardId) -> Self {
        Self { persistence_id, known: head.into(), snapshots: head.snapshots, shard, timestamp: head.timestamp }
    }
}

impl From<Listing> for v1::JournalInfo {
    fn from(listing: Listing) -> Self {
        Self {
            persistence_id: listing.persistence_id.as_str().to_owned(),
            highest: listing.known.highest.to_wire(),
            deleted_to: listing.known.deleted_to.to_wire(),
            removed_to: listing.known.removed_to.to_wire(),
            epoch: signed(listing.known.epoch.0),
            writer_id: listing.known.writer.as_str().to_owned(),
            snapshots: listing.snapshots,
            shard: listing.shard.0.into(),
            timestamp_micros: listing.timestamp.0,
            saves: signed(listing.known.saves.0),
            revisions: listing.known.revisions,
        }
    }
}

impl TryFrom<v1::JournalInfo> for Listing {
    type Error = Invalid;

    fn try_from(wire: v1::JournalInfo) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            known: HighestReply {
                highest: sequence_number("highest", wire.highest)?,
                deleted_to: sequence_number("deleted_to", wire.deleted_to)?,
                removed_to: sequence_number("removed_to", wire.removed_to)?,
                epoch: epoch("epoch", wire.epoch)?,
                writer: writer_id(wire.writer_id)?,
                saves: save_number("saves", wire.saves)?,
                revisions: wire.revisions,
            },
            snapshots: wire.snapshots,
            shard: ShardId(u16::try_from(wire.shard).map_err(|_| Invalid::Field { field: "shard", reason: "above 65535" })?),
            timestamp: Timestamp(wire.timestamp_micros),
        })
    }
}
