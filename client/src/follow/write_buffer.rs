//! The beginning of an atomic write waits here for its end, which a deletion may take before it is read (decision 62).
//!
//! Invariants
//! - No event is handed on before all that is shown of its atomic write behind it is here.
//! - What is dropped is deleted: a deletion that has taken an event has taken all before it in its journal.

use cairn_machine::Position;

/// At most one atomic write.
#[derive(Clone, Debug)]
pub(super) struct HeldBack<T> {
    events: Vec<T>,
    /// The position of the event that must come next.
    goes_on_at: Option<Position>,
    position_of: fn(&T) -> Position,
    are_of_one_write: fn(&T, &T) -> bool,
}

impl<T> HeldBack<T> {
    pub(super) fn new(position_of: fn(&T) -> Position, are_of_one_write: fn(&T, &T) -> bool) -> Self {
        Self { events: Vec::new(), goes_on_at: None, position_of, are_of_one_write }
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.events.first()
    }

    /// Takes a message with which the follower has got further, and gives what can be handed on.
    pub(super) fn pass(&mut self, mut shown: Vec<T>, goes_on_at: Option<Position>) -> Vec<T> {
        let mut held = std::mem::take(&mut self.events);
        let awaited = std::mem::replace(&mut self.goes_on_at, goes_on_at);
        if !held.is_empty() && shown.first().map(self.position_of) == awaited {
            held.append(&mut shown);
            shown = held;
        }
        if let Some(last) = shown.last().filter(|_| goes_on_at.is_some()) {
            match shown.partition_point(|event| !(self.are_of_one_write)(event, last)) {
                // Not copied: a long write comes here again with each of its messages.
                0 => std::mem::swap(&mut self.events, &mut shown),
                begin => self.events = shown.split_off(begin),
            }
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Events are their positions; each ten of them are an atomic write.
    fn handed_on(messages: &[(&[u64], Option<u64>)]) -> Vec<Vec<u64>> {
        let mut held_back = HeldBack::new(|event| Position(*event), |one, other| one / 10 == other / 10);
        messages.iter().map(|(shown, goes_on_at)| held_back.pass(shown.to_vec(), goes_on_at.map(Position))).collect()
    }

    #[test]
    fn a_write_in_several_messages_is_handed_on_with_its_end() {
        let messages = handed_on(&[(&[9, 10, 11], Some(14)), (&[14], Some(15)), (&[15, 20], Some(21)), (&[21], None)]);
        assert_eq!(messages, [vec![9], vec![], vec![10, 11, 14, 15], vec![20, 21]]);
    }

    #[test]
    fn the_beginning_of_a_write_that_does_not_go_on_where_it_should_is_dropped() {
        for next in [&[][..], &[13, 14], &[20]] {
            let messages = handed_on(&[(&[9, 10, 11], Some(12)), (next, None), (&[30], None)]);
            assert_eq!(messages, [&[9], next, &[30]]);
        }
    }
}
