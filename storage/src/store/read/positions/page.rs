//! A page while it is filled. Each event is read to one place and shown there: none is kept.
//!
//! Invariant: what a page shows of one atomic write is of one state of its journal. Where it has no room for the rest it says so.

use cairn_machine::{Position, SequenceNumber, StoredEvent};

use super::index::{Index, Step};
use super::lookup::{Found, missing};
use super::{PositionedEvents, PositionsPage, PositionsRead};
use crate::keys::position::WriteRef;
use crate::store::StoreError;
use crate::store::read::weight;

/// Writes after which a page ends, in bytes, however little of them it shows: other reads wait for its thread.
const FOUND_BYTES_MAX: usize = 16 * 1024 * 1024;

/// See the module.
pub(super) struct Page<'a, Events> {
    index: Index<'a>,
    read: PositionsRead,
    /// All before it is shown, or passed over.
    next: Position,
    /// The first position that is not of this page in any case.
    end: Position,
    at_hand: StoredEvent,
    events: Events,
    count: usize,
    bytes: usize,
    found_bytes: usize,
    is_cut: bool,
}

impl<'a, Events: PositionedEvents> Page<'a, Events> {
    /// Of a shard whose next event will have the position `shard_end`.
    pub(super) fn new(index: Index<'a>, read: PositionsRead, shard_end: Position) -> Self {
        let next = read.from.max(Position(1));
        let end = shard_end.min(Position(read.to.0.saturating_add(1))).max(next);
        let (at_hand, events) = Default::default();
        Self { index, read, next, end, at_hand, events, count: 0, bytes: 0, found_bytes: 0, is_cut: false }
    }

    pub(super) fn next(&self) -> Position {
        self.next
    }

    pub(super) fn is_done(&self) -> bool {
        self.next == self.end
            || self.count >= self.read.events_max
            || self.bytes >= self.read.bytes_max.max(1)
            || self.found_bytes >= FOUND_BYTES_MAX
    }

    pub(super) fn finish(self) -> PositionsPage<Events> {
        PositionsPage { events: self.events, next: self.next, is_at_end: self.next == self.end, is_cut: self.is_cut }
    }

    /// Shows what a step wants, until the page is done. Where `find` finds nothing, nothing is to be shown.
    pub(super) fn fill(
        &mut self,
        step: &Step,
        mut find: impl FnMut(&WriteRef) -> Result<Option<Found>, StoreError>,
    ) -> Result<(), StoreError> {
        for (row, wanted) in step.wanted.iter().enumerate() {
            // It came with an earlier event of its write.
            if wanted.end() <= self.next {
                continue;
            }
            self.move_to(wanted.position);
            if self.is_done() {
                return Ok(());
            }
            if let Some(found) = find(wanted)? {
                self.take_write(&found, &step.wanted[row..])?;
                self.found_bytes += found.write.body.len();
            }
            if self.is_cut {
                return Ok(());
            }
        }
        self.move_to(step.end);
        Ok(())
    }

    fn move_to(&mut self, position: Position) {
        self.next = position.clamp(self.next, self.end);
    }

    /// Goes through a write from the first row to its end, also beyond the step: the next one might find the rest deleted. What the rows say
    /// of it must be so.
    fn take_write(&mut self, found: &Found, rows: &[WriteRef]) -> Result<(), StoreError> {
        let (wanted, write) = (rows[0], WriteRef::from(&found.write));
        if matches!(self.index, Index::Positions) && write != wanted {
            return Err(missing(wanted.journal, wanted.first));
        }
        let (end, mut rows) = (write.end().min(self.end), rows.iter().peekable());
        // Numbers rise at least as positions do.
        let from = SequenceNumber(wanted.first.0.saturating_add(self.next.0 - wanted.position.0));
        let mut reading = found.write.read_from(from, found.watermarks.deleted_to)?;
        while reading.next_into(&mut self.at_hand)? {
            if self.at_hand.position != self.next {
                continue;
            }
            let event = &self.at_hand.event;
            if let Some(row) = rows.next_if(|row| row.position == self.next)
                && ((write.journal, event.sequence_number) != (row.journal, row.first) || !self.index.has(event))
            {
                return Err(missing(row.journal, row.first));
            }
            self.take_event(found);
            if self.is_cut || self.next == end {
                return Ok(());
            }
        }
        Err(missing(wanted.journal, wanted.first))
    }

    /// Shows the event at hand or passes it over, unless the page has no room for it.
    fn take_event(&mut self, found: &Found) {
        let event = &self.at_hand.event;
        if event.sequence_number > found.watermarks.hidden_to(self.read.include_deleted) && self.index.has(event) {
            if self.is_done() {
                self.is_cut = true;
                return;
            }
            self.count += 1;
            self.bytes += weight(&self.at_hand) + found.persistence_id.as_bytes().len();
            self.events.extend(Some((&found.persistence_id, &self.at_hand)));
        }
        self.next.0 += 1;
    }
}
