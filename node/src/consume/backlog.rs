//! Counts the matching events of one shard that a group has not read yet. If a read then finds fewer, the rest were deleted.

use std::collections::VecDeque;

use cairn_machine::Position;

/// Counts are merged up to this size, so that following a shard does not add one for each poll.
const MERGED_EVENTS_MAX: i64 = 4_096;

/// The counts of consecutive ranges of positions, from the group's cursor on.
#[derive(Default)]
pub(super) struct Backlog {
    /// The last position of each range, and its events that are still unread. An undelete can make that negative.
    ranges: VecDeque<(Position, i64)>,
    events: i64,
}

impl Backlog {
    /// The last counted position, if that is beyond the cursor.
    pub(super) fn counted_to(&self) -> Option<Position> {
        self.ranges.back().map(|(to, _)| *to)
    }

    pub(super) fn events(&self) -> u64 {
        self.events.try_into().unwrap_or(0)
    }

    /// Adds the next range.
    pub(super) fn count(&mut self, to: Position, events: u64) {
        let events = events.cast_signed();
        self.events += events;
        match self.ranges.back_mut() {
            Some(last) if last.1 + events <= MERGED_EVENTS_MAX => *last = (to, last.1 + events),
            _ => self.ranges.push_back((to, events)),
        }
    }

    /// Takes over a newer count of the same positions. Returns how many counted events have vanished.
    pub(super) fn replace(&mut self, newer: Self) -> i64 {
        std::mem::replace(self, newer).events - self.events
    }

    /// Moves the cursor to `reached`, over the events that were `found`. Returns how many counted events have vanished.
    pub(super) fn read(&mut self, found: impl Iterator<Item = Position>, reached: Position) -> i64 {
        let mut vanished = 0;
        for position in found {
            vanished += self.pass(Position(position.0 - 1));
            let Some((_, events)) = self.ranges.front_mut() else { break };
            (*events, self.events) = (*events - 1, self.events - 1);
        }
        vanished + self.pass(reached)
    }

    fn pass(&mut self, reached: Position) -> i64 {
        let vanished = std::iter::from_fn(|| self.ranges.pop_front_if(|(to, _)| *to <= reached)).map(|(_, events)| events).sum();
        self.events -= vanished;
        vanished
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_that_were_counted_but_never_read_have_vanished() {
        let mut backlog = Backlog::default();
        backlog.count(Position(5_000), 4_095);
        backlog.count(Position(6_000), 3);
        assert_eq!(backlog.read((1..=4_000).map(Position), Position(4_500)), 0);
        assert_eq!(backlog.events(), 98);
        assert_eq!(backlog.read([5_001, 5_002].map(Position).into_iter(), Position(5_500)), 95);
        assert_eq!((backlog.events(), backlog.counted_to()), (1, Some(Position(6_000))));
        assert_eq!(backlog.read([6_000, 6_001].map(Position).into_iter(), Position(7_000)), 0);
        assert_eq!(backlog.counted_to(), None);
    }

    #[test]
    fn events_that_are_undeleted_after_their_count_cancel_their_deletion() {
        let mut backlog = Backlog::default();
        backlog.count(Position(10), 1);
        assert_eq!((backlog.read((1..=3).map(Position), Position(10)), backlog.events()), (-2, 0));
    }
}
