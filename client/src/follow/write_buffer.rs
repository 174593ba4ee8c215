//! Buffers a partial atomic write until its last event arrives, because a deletion may remove the rest before it is read.
//!
//! Invariants:
//! - An event is released only after all later visible events of its atomic write have arrived.
//! - No event is dropped on a guess. If the announced event does not come, it was either deleted, and the held events with it, or
//!   skipped, which leaves them visible. Only the node knows which, so the write is read again from the first held event.

use cairn_machine::Position;

/// Holds at most one partial atomic write.
#[derive(Clone, Debug)]
pub(super) struct WriteBuffer<T> {
    events: Vec<T>,
    /// The position of the event that must come next.
    continues_at: Option<Position>,
    position_of: fn(&T) -> Position,
    are_of_one_write: fn(&T, &T) -> bool,
}

impl<T> WriteBuffer<T> {
    pub(super) fn new(position_of: fn(&T) -> Position, are_of_one_write: fn(&T, &T) -> bool) -> Self {
        Self { events: Vec::new(), continues_at: None, position_of, are_of_one_write }
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.events.first()
    }

    /// Accepts the items of a message that advanced the subscription, and returns those that can be released.
    ///
    /// # Errors
    ///
    /// The first held event, if `items` do not continue its write. The buffer is then empty, and the caller must read again from there.
    pub(super) fn pass(&mut self, mut items: Vec<T>, continues_at: Option<Position>) -> Result<Vec<T>, T> {
        let mut held = std::mem::take(&mut self.events);
        let awaited = std::mem::replace(&mut self.continues_at, continues_at);
        if !held.is_empty() {
            if items.first().map(self.position_of) != awaited {
                return Err(held.swap_remove(0));
            }
            held.append(&mut items);
            items = held;
        }
        if let Some(last) = items.last().filter(|_| continues_at.is_some()) {
            match items.partition_point(|event| !(self.are_of_one_write)(event, last)) {
                // Swap instead of copying: a long write passes through here once per message.
                0 => std::mem::swap(&mut self.events, &mut items),
                begin => self.events = items.split_off(begin),
            }
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each event is represented by its position. Positions with the same tens digit form one atomic write.
    fn released(messages: &[(&[u64], Option<u64>)]) -> Vec<Result<Vec<u64>, u64>> {
        let mut buffer = WriteBuffer::new(|event| Position(*event), |one, other| one / 10 == other / 10);
        messages.iter().map(|(items, continues_at)| buffer.pass(items.to_vec(), continues_at.map(Position))).collect()
    }

    #[test]
    fn write_spanning_messages_is_released_with_its_last_event() {
        let messages = released(&[(&[9, 10, 11], Some(14)), (&[14], Some(15)), (&[15, 20], Some(21)), (&[21], None)]);
        assert_eq!(messages, [vec![9], vec![], vec![10, 11, 14, 15], vec![20, 21]].map(Ok));
    }

    #[test]
    fn partial_write_is_read_again_if_its_continuation_is_missing() {
        for next in [&[][..], &[13, 14], &[20]] {
            let messages = released(&[(&[9, 10, 11], Some(12)), (next, None), (&[30], None)]);
            assert_eq!(messages, [Ok(vec![9]), Err(10), Ok(vec![30])]);
        }
    }
}
