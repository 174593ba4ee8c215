//! Numbers that commands of a kind raise by one each, and nothing else does: a journal's writer epoch, the count of its saves.
//!
//! A command that is applied once uses up one of them. So each that nobody was told as its own belongs to another command whose sender was
//! told nothing, and where there are more such numbers than such commands, one was applied twice. What was seen, and when, says for each
//! command between which numbers its own lies; whether each number can have a command of its own is then a matching of points and spans,
//! which is decided exactly by giving each point the span that ends first.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::check::index::Seen;

/// A command that may have raised the number.
#[derive(Clone, Debug)]
pub(super) struct Raise {
    pub began: Duration,
    /// When its effect, if any, was over; none if it may still come.
    pub ended: Option<Duration>,
    /// To what its senders were told that it raised the number.
    pub told: BTreeSet<u64>,
    /// So many further on it is forgotten, and a copy that comes late raises the number once more; none if it never does.
    pub again_after: Option<u64>,
}

impl Raise {
    /// One whose sender was told nothing, and that is never forgotten.
    pub(super) fn silent(began: Duration, ended: Option<Duration>) -> Self {
        Self { began, ended, told: BTreeSet::new(), again_after: None }
    }

    /// The same command, sent by two operations.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            began: self.began.min(other.began),
            ended: self.ended.zip(other.ended).map(|(one, other)| one.max(other)),
            told: self.told.into_iter().chain(other.told).collect(),
            again_after: self.again_after.or(other.again_after),
        }
    }

    /// Between which numbers those lie that it can have brought beside what its senders were told.
    fn spans(&self, numbers: &Numbers) -> Vec<RangeInclusive<u64>> {
        let (first, last) = (numbers.first_since(self.began), numbers.last());
        let mut spans = Vec::new();
        if self.told.is_empty() {
            spans.push(first..=self.ended.map_or(last, |ended| numbers.last_until(ended)));
        }
        let Some(again_after) = self.again_after else { return spans };
        if let Some(earliest) = self.told.first() {
            // It came before, and what was told is the answer of a copy.
            let times = earliest.saturating_sub(first) / again_after;
            spans.extend((1..=times).map(|times| first..=earliest - times * again_after));
        }
        // A copy came later than all that was told.
        let latest = self.told.last().copied().unwrap_or(first);
        spans.extend((1..=last.saturating_sub(latest) / again_after).map(|times| latest + times * again_after..=last));
        spans
    }
}

/// When each number was reached, as far as somebody saw it.
struct Numbers {
    /// For each from 1 on: a look that began then still saw a lower one, and one that had ended then saw it reached.
    reached: Vec<(Duration, Duration)>,
}

impl Numbers {
    fn new(seen: &[Seen]) -> Self {
        let mut seen: Vec<&Seen> = seen.iter().filter(|seen| seen.is_exact).collect();
        seen.sort_by_key(|seen| seen.at_least);
        let mut ended_first = vec![Duration::MAX; seen.len() + 1];
        for (index, seen) in seen.iter().enumerate().rev() {
            ended_first[index] = ended_first[index + 1].min(seen.ended);
        }
        let (mut index, mut began_last) = (0, Duration::ZERO);
        let numbers = 1..=seen.last().map_or(0, |seen| seen.at_least);
        let reached = numbers.map(|number| {
            while seen[index].at_least < number {
                began_last = began_last.max(seen[index].began);
                index += 1;
            }
            (began_last, ended_first[index])
        });
        Self { reached: reached.collect() }
    }

    fn last(&self) -> u64 {
        self.reached.len() as u64
    }

    /// The first that can have been reached at a time or later.
    fn first_since(&self, began: Duration) -> u64 {
        self.reached.partition_point(|(_, by)| *by < began) as u64 + 1
    }

    /// The last that can have been reached by a time.
    fn last_until(&self, ended: Duration) -> u64 {
        self.reached.partition_point(|(after, _)| *after <= ended) as u64
    }
}

/// The first number that no command can have raised it to.
pub(super) fn unaccounted(seen: &[Seen], raises: &[Raise]) -> Option<u64> {
    let numbers = Numbers::new(seen);
    let told: BTreeSet<u64> = raises.iter().flat_map(|raise| &raise.told).copied().collect();
    let mut spans: Vec<RangeInclusive<u64>> = raises.iter().flat_map(|raise| raise.spans(&numbers)).collect();
    spans.sort_unstable_by_key(|span| Reverse(*span.start()));
    let mut open = BinaryHeap::new();
    for number in (1..=numbers.last()).filter(|number| !told.contains(number)) {
        while let Some(span) = spans.pop_if(|span| *span.start() <= number) {
            open.push(Reverse(*span.end()));
        }
        while open.peek().is_some_and(|Reverse(end)| *end < number) {
            open.pop();
        }
        if open.pop().is_none() {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(time: u64) -> Duration {
        Duration::from_secs(time)
    }

    fn seen(began: u64, at_least: u64) -> Seen {
        Seen { operation: 0, began: seconds(began), ended: seconds(began + 1), at_least, is_exact: true }
    }

    fn silent(began: u64, ended: Option<u64>) -> Raise {
        Raise::silent(seconds(began), ended.map(seconds))
    }

    fn told(number: u64) -> Raise {
        Raise { told: BTreeSet::from([number]), ..silent(0, None) }
    }

    #[test]
    fn a_number_that_nobody_was_told_needs_a_command_of_its_own() {
        let seen = [seen(0, 1), seen(10, 4)];
        assert_eq!(unaccounted(&seen, &[told(1), told(4), silent(2, None), silent(3, Some(5))]), None);
        assert_eq!(unaccounted(&seen, &[told(1), told(4), silent(2, None)]), Some(3));
    }

    #[test]
    fn a_command_accounts_for_no_number_that_was_reached_before_it_began_or_after_it_was_over() {
        let seen = [seen(0, 0), seen(10, 1), seen(20, 1), seen(30, 2)];
        assert_eq!(unaccounted(&seen, &[silent(5, Some(6)), silent(25, Some(26))]), None);
        assert_eq!(unaccounted(&seen, &[silent(12, None), silent(25, None)]), Some(1));
        assert_eq!(unaccounted(&seen, &[silent(5, Some(6)), silent(7, Some(15))]), Some(2));
    }

    #[test]
    fn whoever_was_over_first_accounts_for_the_first_number() {
        let seen = [seen(0, 0), seen(10, 1), seen(20, 2)];
        assert_eq!(unaccounted(&seen, &[silent(1, None), silent(2, Some(9))]), None);
    }

    #[test]
    fn a_command_that_is_forgotten_may_come_late_and_raise_the_number_again() {
        let seen = [seen(0, 0), seen(10, 4)];
        let forgotten_after = |after| [told(2), told(3), Raise { again_after: Some(after), ..silent(1, Some(9)) }];
        assert_eq!(unaccounted(&seen, &forgotten_after(3)), None);
        assert_eq!(unaccounted(&seen, &forgotten_after(4)), Some(4), "it is still remembered");
    }

    #[test]
    fn a_command_whose_answer_was_lost_and_that_was_forgotten_has_brought_a_number_before_the_one_that_was_told() {
        let seen = [seen(0, 0), seen(10, 4)];
        let forgotten_after = |after| [told(2), told(3), Raise { again_after: Some(after), ..told(4) }];
        assert_eq!(unaccounted(&seen, &forgotten_after(3)), None);
        assert_eq!(unaccounted(&seen, &forgotten_after(4)), Some(1));
    }

    #[test]
    fn a_late_copy_counts_from_where_its_command_can_have_come_first() {
        let seen = [seen(0, 0), seen(10, 5)];
        let claim = Raise { again_after: Some(4), ..silent(1, None) };
        assert_eq!(unaccounted(&seen, &[silent(1, Some(9)), silent(1, Some(9)), told(4), claim]), None);
    }
}
