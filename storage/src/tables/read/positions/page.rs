//! A page while it is filled. Each event is read to one place and shown there: none is kept.

use cairn_machine::{Position, SequenceNumber, StoredEvent};

use super::finding::{Found, missing};
use super::index::Step;
use super::{PositionedEvents, PositionsPage, PositionsRead};
use crate::keys::position::WriteRef;
use crate::tables::TablesError;
use crate::tables::read::weight;

/// Writes after which a page ends, in bytes, however little of them it shows: other reads wait for its thread.
const FOUND_BYTES_MAX: usize = 16 * 1024 * 1024;

/// See the module.
pub(super) struct Page<Events> {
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
}

impl<Events: PositionedEvents> Page<Events> {
    /// Of a shard whose next event will have the position `shard_end`.
    pub(super) fn new(read: PositionsRead, shard_end: Position) -> Self {
        let next = read.from.max(Position(1));
        let end = shard_end.min(Position(read.to.0.saturating_add(1))).max(next);
        Self { read, next, end, at_hand: StoredEvent::default(), events: Events::default(), count: 0, bytes: 0, found_bytes: 0 }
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
        PositionsPage { events: self.events, next: self.next, is_at_end: self.next == self.end }
    }

    /// Shows what a step wants, until the page is done. Where `find` finds nothing, nothing is to be shown.
    pub(super) fn fill(
        &mut self,
        step: &Step,
        mut find: impl FnMut(&WriteRef) -> Result<Option<Found>, TablesError>,
    ) -> Result<(), TablesError> {
        let mut wanted = step.wanted.as_slice();
        while let [first, rest @ ..] = wanted {
            self.move_to(first.position);
            if self.is_done() {
                return Ok(());
            }
            let found = find(first)?;
            wanted = match &found {
                Some(found) => self.take_write(found, wanted)?,
                None => rest,
            };
            self.found_bytes += found.map_or(0, |found| found.write.body.len());
        }
        self.move_to(step.end);
        Ok(())
    }

    fn move_to(&mut self, position: Position) {
        self.next = position.clamp(self.next, self.end);
    }

    /// Goes once through the write that holds the first of what is wanted, for all that is wanted of it. Gives what is left.
    fn take_write<'a>(&mut self, found: &Found, mut wanted: &'a [WriteRef]) -> Result<&'a [WriteRef], TablesError> {
        let write_end = WriteRef::from(&found.write).end();
        // Numbers rise at least as positions do.
        let from = SequenceNumber(wanted[0].first.0.saturating_add(self.next.0 - wanted[0].position.0));
        let mut reading = found.write.read_from(from, found.watermarks.deleted_to)?;
        while !self.is_done() {
            let first = wanted[0];
            if !reading.next_into(&mut self.at_hand)? {
                return Err(missing(first.journal, first.first));
            }
            if self.at_hand.position != self.next {
                continue;
            }
            let number = self.at_hand.event.sequence_number;
            if self.next == first.position && (found.write.journal, number) != (first.journal, first.first) {
                return Err(missing(first.journal, first.first));
            }
            self.take_event(found);
            if self.next == first.end() {
                wanted = &wanted[1..];
                match wanted.first() {
                    Some(next) if next.position < write_end => self.move_to(next.position),
                    _ => break,
                }
            }
        }
        Ok(wanted)
    }

    fn take_event(&mut self, found: &Found) {
        if self.at_hand.event.sequence_number > found.watermarks.hidden_to(self.read.include_deleted) {
            self.count += 1;
            self.bytes += weight(&self.at_hand) + found.persistence_id.as_bytes().len();
            self.events.extend(Some((&found.persistence_id, &self.at_hand)));
        }
        self.next.0 += 1;
    }
}
