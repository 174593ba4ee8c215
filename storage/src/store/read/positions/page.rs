//! Builds a page of a read by position. Each event is decoded into one reused buffer and passed to the sink.
//!
//! Invariant: a page's events from one atomic write reflect a single state of its journal. The page reports when the rest of a
//! write does not fit.

use cairn_machine::{Position, SequenceNumber, StoredEvent};

use super::index::{Index, Step};
use super::lookup::{Found, missing};
use super::{PositionedEvents, PositionsPage, PositionsRead};
use crate::keys::position::WriteRef;
use crate::store::StoreError;
use crate::store::read::{overflows, weight};

/// A page ends after reading this many bytes of writes, however few it returns, because other reads wait for its thread.
const FOUND_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A page under construction.
pub(super) struct Page<'a, Events> {
    index: Index<'a>,
    read: PositionsRead,
    /// All earlier positions have been returned or skipped.
    next: Position,
    /// The exclusive upper bound of the page.
    end: Position,
    current: StoredEvent,
    events: Events,
    count: usize,
    bytes: usize,
    found_bytes: usize,
    /// Whether the event at `next` did not fit.
    is_full: bool,
    is_cut: bool,
}

impl<'a, Events: PositionedEvents> Page<'a, Events> {
    /// `shard_end` is the position that the shard's next event will get.
    pub(super) fn new(index: Index<'a>, read: PositionsRead, shard_end: Position) -> Self {
        let next = read.from.max(Position(1));
        let end = shard_end.min(Position(read.to.0.saturating_add(1))).max(next);
        let (current, events) = Default::default();
        Self { index, read, next, end, current, events, count: 0, bytes: 0, found_bytes: 0, is_full: false, is_cut: false }
    }

    pub(super) fn next(&self) -> Position {
        self.next
    }

    pub(super) fn is_done(&self) -> bool {
        self.next == self.end
            || self.is_full
            || self.count >= self.read.events_max
            || self.bytes >= self.read.bytes_max.max(1)
            || self.found_bytes >= FOUND_BYTES_MAX
    }

    /// The events and bytes so far.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.count, self.bytes)
    }

    /// Whether what was added since it had this size would fit once more.
    pub(super) fn has_room_to_repeat_since(&self, (count, bytes): (usize, usize)) -> bool {
        2 * self.count - count <= self.read.events_max && 2 * self.bytes - bytes <= self.read.bytes_max
    }

    pub(super) fn finish(self) -> PositionsPage<Events> {
        PositionsPage { events: self.events, next: self.next, is_at_end: self.next == self.end, is_cut: self.is_cut }
    }

    /// Adds a step's events until the page is full. Skips entries for which `find` returns `None`.
    pub(super) fn fill(
        &mut self,
        step: &Step,
        mut find: impl FnMut(&WriteRef) -> Result<Option<Found>, StoreError>,
    ) -> Result<(), StoreError> {
        for (row, wanted) in step.wanted.iter().enumerate() {
            // Already handled with an earlier event of the same write.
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
            if self.is_full {
                return Ok(());
            }
        }
        self.move_to(step.end);
        Ok(())
    }

    pub(super) fn move_to(&mut self, position: Position) {
        self.next = position.clamp(self.next, self.end);
    }

    /// Processes a write from the first entry to its end, even beyond the step, because the next step might find the rest
    /// deleted. Verifies that the index entries match the write.
    fn take_write(&mut self, found: &Found, rows: &[WriteRef]) -> Result<(), StoreError> {
        let (wanted, write) = (rows[0], WriteRef::from(&found.write));
        if matches!(self.index, Index::Positions) && write != wanted {
            return Err(missing(wanted.journal, wanted.first));
        }
        let (end, mut rows) = (write.end().min(self.end), rows.iter().peekable());
        // Within a write, sequence numbers increase at least as fast as positions.
        let from = SequenceNumber(wanted.first.0.saturating_add(self.next.0 - wanted.position.0));
        let count_before = self.count;
        let mut reading = found.write.read_from(from, found.watermarks.deleted_to)?;
        while reading.next_into(&mut self.current)? {
            if self.current.position != self.next {
                continue;
            }
            let event = &self.current.event;
            // The block of a tag lists whole writes, whose first event may lack the tag.
            if let Some(row) = rows.next_if(|row| row.position == self.next)
                && ((write.journal, event.sequence_number) != (row.journal, row.first)
                    || row.count == 1 && !self.index.has(event))
            {
                return Err(missing(row.journal, row.first));
            }
            self.take_event(found);
            self.is_cut = self.is_full && self.count > count_before;
            if self.is_full || self.next == end {
                return Ok(());
            }
        }
        Err(missing(wanted.journal, wanted.first))
    }

    /// Emits or skips the current event. Marks the page as full if the event does not fit.
    fn take_event(&mut self, found: &Found) {
        let is_announced = self.read.continues_write && self.current.position == self.read.from;
        let is_shown = self.read.skipped.overlay(&found.repairs, &mut self.current) || is_announced;
        let event = &self.current.event;
        let is_visible = is_shown && event.sequence_number > found.watermarks.hidden_to(self.read.include_deleted);
        if is_visible && self.index.has(event) && self.read.times.contains(self.current.timestamp) {
            let weight = weight(&self.current) + found.persistence_id.as_bytes().len();
            if self.is_done() || overflows(self.bytes, weight, self.read.bytes_max) {
                self.is_full = true;
                return;
            }
            self.count += 1;
            self.bytes += weight;
            self.events.extend(Some((&found.persistence_id, &self.current)));
        }
        self.next.0 += 1;
    }
}
