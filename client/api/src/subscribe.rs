//! `Streams.Subscribe`: its request, and the cursor that merges the pages of several shards into its messages.
//!
//! Invariants
//! - The shards take turns, one page each. A shard keeps its turn only to finish an atomic write.
//! - Every offset names the shard whose turn is next, so both rules also hold across a resumption.

use std::ops::Range;

use cairn_machine::limits::{PERSISTENCE_ID_BYTES_MAX, TAG_BYTES_MAX};
use cairn_machine::{Invalid, OffsetFilter, Position, SLICES, ShardId, Skipped, TimeRange, Timestamp, check_size};
use uuid::Uuid;

use crate::journal::slices;
use crate::offset::Offset;
use crate::v1::{self, EncodedShardEvents, Failure, Reason};

/// A subscription to the events of all shards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscribe {
    /// The offset to resume after. `None` reads from the start.
    pub offset: Option<Offset>,
    /// Ends the stream at the state as of the request.
    pub current: bool,
    /// Returns only events with this tag.
    pub tag: Option<String>,
    /// Returns only events in this inclusive slice range.
    pub slices: Option<(u16, u16)>,
    /// Returns only events whose persistence id starts with this.
    pub prefix: String,
    /// Returns only events with these times.
    pub times: TimeRange,
    /// Also returns logically deleted events.
    pub include_deleted: bool,
    /// Whether to also return skipped events. A decoded request withholds their content, until the server has checked the caller.
    pub skipped: Skipped,
}

impl Subscribe {
    /// The indexes of the shards that own the requested slices, in a cluster of `shards` shards.
    #[must_use]
    pub fn shards(&self, shards: u16) -> Range<usize> {
        let (min, max) = self.slices.unwrap_or((0, SLICES - 1));
        let owner = |slice: u16| usize::from(slice / (SLICES / shards));
        owner(min)..owner(max) + 1
    }

    fn filter(&self) -> OffsetFilter {
        OffsetFilter::new(self.slices, self.tag.as_deref(), &self.prefix, self.times, self.include_deleted)
    }
}

impl TryFrom<v1::SubscribeRequest> for Subscribe {
    type Error = Invalid;

    fn try_from(wire: v1::SubscribeRequest) -> Result<Self, Invalid> {
        check_size("tag bytes", wire.tag.len(), TAG_BYTES_MAX)?;
        check_size("persistence_id_prefix bytes", wire.persistence_id_prefix.len(), PERSISTENCE_ID_BYTES_MAX)?;
        let last = u32::from(SLICES - 1);
        if wire.slice_min > Some(last) {
            return Err(Invalid::Field { field: "slice_min", reason: "slices are numbered from 0 to 1023" });
        }
        Ok(Self {
            offset: (!wire.offset.is_empty()).then(|| Offset::from_bytes(&wire.offset)).transpose()?,
            current: wire.current,
            tag: (!wire.tag.is_empty()).then_some(wire.tag),
            slices: slices(wire.slice_min.or(wire.slice_max.and(Some(0))), wire.slice_max.or(wire.slice_min.and(Some(last))))?,
            prefix: wire.persistence_id_prefix,
            times: TimeRange::between(wire.since_micros.map(Timestamp), wire.until_micros.map(Timestamp)),
            include_deleted: wire.include_deleted,
            skipped: Skipped::new(wire.include_skipped, false),
        })
    }
}

/// The server's position in a subscription. It says which page to read next, and turns pages into messages.
#[derive(Clone, Debug)]
pub struct SubscribeCursor {
    offset: Offset,
    /// The indexes of the shards that are read.
    shards: Range<usize>,
    /// The newest position of each shard when the subscription opened.
    opened_at: Vec<Position>,
}

impl SubscribeCursor {
    /// Starts at the request's offset. `newest` has the newest position of every shard, and must be up to date for the
    /// [shards that are read](Subscribe::shards).
    ///
    /// # Errors
    /// `INVALID` if the offset belongs to another cluster or filter, or is ahead of this cluster. Its reader would miss events
    /// silently.
    ///
    /// # Panics
    /// If no cluster can have that many shards.
    pub fn new(subscribe: &Subscribe, cluster_id: Uuid, newest: Vec<Position>) -> Result<Self, Failure> {
        let invalid = |why: String| {
            let remedy = "Connect to the cluster that returned it, or subscribe without an offset to read from the start";
            Failure::new(Reason::Invalid, format!("offset: {why}. {remedy}"))
        };
        let mut offset = subscribe.offset.clone().unwrap_or_else(|| Offset::new(cluster_id, vec![Position(0); newest.len()]));
        if offset.cluster_id() != cluster_id {
            return Err(invalid(format!("it belongs to cluster {}, but this is cluster {cluster_id}", offset.cluster_id())));
        }
        if offset.positions.len() != newest.len() {
            return Err(invalid(format!("it is for {} shards, but this cluster has {}", offset.positions.len(), newest.len())));
        }
        let filter = subscribe.filter();
        if let Some(recorded) = offset.filter.replace(filter) {
            recorded.admit(filter).map_err(|mismatch| Failure::new(Reason::Invalid, mismatch.to_string()))?;
        }
        let shards = subscribe.shards(newest.len() as u16);
        if let Some(shard) = shards.clone().find(|shard| offset.positions[*shard] > newest[*shard]) {
            let (found, newest) = (offset.positions[shard], newest[shard]);
            return Err(invalid(format!(
                "it is at position {found} of shard {shard}, which ends at {newest}; the cluster may have been restored"
            )));
        }
        if !shards.contains(&usize::from(offset.next_shard.0)) {
            offset.next_shard = ShardId(shards.start as u16);
        }
        Ok(Self { offset, shards, opened_at: newest })
    }

    /// The offset after all pages so far.
    #[must_use]
    pub fn offset(&self) -> &Offset {
        &self.offset
    }

    /// The shard whose turn it is.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.offset.next_shard
    }

    /// The last position of that shard that was delivered or skipped.
    #[must_use]
    pub fn position(&self) -> Position {
        self.offset.positions[usize::from(self.shard().0)]
    }

    /// The newest position of that shard when the subscription opened.
    #[must_use]
    pub fn opened_at(&self) -> Position {
        self.opened_at[usize::from(self.shard().0)]
    }

    /// Whether all events that were stored when the subscription opened have been delivered.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.shards.clone().all(|shard| self.offset.positions[shard] >= self.opened_at[shard])
    }

    /// Lets `skip` move the position of each shard that is read over events that do not match. It gets the shards in order.
    pub fn skip(&mut self, mut skip: impl FnMut(Position) -> Position) {
        self.offset.positions[self.shards.clone()].iter_mut().for_each(|position| *position = skip(*position));
    }

    /// Gives the turn to the next shard.
    pub fn pass(&mut self) {
        self.offset.next_shard = self.shard_after();
    }

    fn shard_after(&self) -> ShardId {
        let next = usize::from(self.shard().0) + 1;
        ShardId(if next < self.shards.end { next } else { self.shards.start } as u16)
    }

    /// Advances over a page of the shard whose turn it is, and returns its message. The page has all matching events up to
    /// `reached`. `is_cut` says that the atomic write of its last event has more.
    pub fn advance(&mut self, mut page: EncodedShardEvents, mut reached: Position, mut is_cut: bool) -> v1::SubscribeResponse {
        // Leaves a partial write for the next turn if possible. Otherwise a shard whose pages always end inside a write would
        // keep the turn forever.
        if is_cut && let Some(whole @ 1..) = page.events.iter().rposition(|event| event.starts_write) {
            (reached, is_cut) = (Position(page.events[whole].position.0 - 1), false);
            page.events.truncate(whole);
        }
        let (shard, shard_after) = (self.shard(), self.shard_after());
        let move_to = |offset: &mut Offset, position: Position, keeps_turn: bool| {
            let reached = &mut offset.positions[usize::from(shard.0)];
            *reached = position.max(*reached);
            offset.next_shard = if keeps_turn { shard } else { shard_after };
        };
        let events = page.with_offsets(&mut self.offset, |offset, event, next| {
            move_to(offset, event.position, next.map_or(is_cut, |next| !next.starts_write));
        });
        move_to(&mut self.offset, reached, is_cut);
        let write_goes_on_at = is_cut.then(|| Position(reached.0 + 1).to_wire());
        v1::SubscribeResponse { events, write_continues: is_cut, write_goes_on_at, ..self.progress() }
    }

    /// A message without events. It must not be sent while an atomic write is unfinished.
    #[must_use]
    pub fn progress(&self) -> v1::SubscribeResponse {
        v1::SubscribeResponse { offset: self.offset.to_bytes(), caught_up: self.is_caught_up(), ..Default::default() }
    }
}
