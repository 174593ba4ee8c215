//! Exactly-once accounting for counters that one kind of command increments: a journal's writer epoch, and its snapshot save
//! count.
//!
//! A command that is applied once consumes one value. A value that was returned to no client must belong to a command whose
//! client got no response. If there are more such values than such commands, some command was applied twice.
//!
//! The observed values and their times bound the value that each command can have produced. Assigning a distinct command to each
//! value is then a matching of points to intervals. Greedily choosing the interval that ends first decides it exactly.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::check::index::Observation;

/// A command that may have incremented the counter.
#[derive(Clone, Debug)]
pub(super) struct Increment {
    pub began: Duration,
    /// The time by which it had taken effect, if at all. `None` if it may still take effect.
    pub ended: Option<Duration>,
    /// The counter values that were returned for it.
    pub returned: BTreeSet<u64>,
    /// After this many further increments the deduplication record is evicted, and a late duplicate increments the counter again.
    /// `None` if that cannot happen.
    pub again_after: Option<u64>,
}

impl Increment {
    /// A command that got no response and is always deduplicated.
    pub(super) fn without_response(began: Duration, ended: Option<Duration>) -> Self {
        Self { began, ended, returned: BTreeSet::new(), again_after: None }
    }

    /// Merges two operations that sent the same command.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            began: self.began.min(other.began),
            ended: self.ended.zip(other.ended).map(|(one, other)| one.max(other)),
            returned: self.returned.into_iter().chain(other.returned).collect(),
            again_after: self.again_after.or(other.again_after),
        }
    }

    /// Ranges of the values that it can have produced in addition to those returned.
    fn spans(&self, numbers: &Numbers) -> Vec<RangeInclusive<u64>> {
        let (first, last) = (numbers.first_since(self.began), numbers.last());
        let mut spans = Vec::new();
        if self.returned.is_empty() {
            spans.push(first..=self.ended.map_or(last, |ended| numbers.last_until(ended)));
        }
        let Some(again_after) = self.again_after else { return spans };
        if let Some(earliest) = self.returned.first() {
            // It may have been applied earlier, and the returned value came from a duplicate.
            let times = earliest.saturating_sub(first) / again_after;
            spans.extend((1..=times).map(|times| first..=earliest - times * again_after));
        }
        // A duplicate may have arrived after the last returned value.
        let latest = self.returned.last().copied().unwrap_or(first);
        spans.extend((1..=last.saturating_sub(latest) / again_after).map(|times| latest + times * again_after..=last));
        spans
    }
}

/// Bounds on the time at which each value was reached, derived from observations.
struct Numbers {
    /// For each value from 1: the latest start of a read that saw a lower value, and the earliest end of a read that saw it
    /// reached.
    reached: Vec<(Duration, Duration)>,
}

impl Numbers {
    fn new(seen: &[Observation]) -> Self {
        let mut seen: Vec<&Observation> = seen.iter().filter(|seen| seen.is_exact).collect();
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

    /// The first value that can have been reached at or after `began`.
    fn first_since(&self, began: Duration) -> u64 {
        self.reached.partition_point(|(_, by)| *by < began) as u64 + 1
    }

    /// The last value that can have been reached by `ended`.
    fn last_until(&self, ended: Duration) -> u64 {
        self.reached.partition_point(|(after, _)| *after <= ended) as u64
    }
}

/// The first counter value that no command can have produced.
pub(super) fn unaccounted(seen: &[Observation], increments: &[Increment]) -> Option<u64> {
    let numbers = Numbers::new(seen);
    let returned: BTreeSet<u64> = increments.iter().flat_map(|increment| &increment.returned).copied().collect();
    let mut spans: Vec<RangeInclusive<u64>> = increments.iter().flat_map(|increment| increment.spans(&numbers)).collect();
    spans.sort_unstable_by_key(|span| Reverse(*span.start()));
    let mut open = BinaryHeap::new();
    for number in (1..=numbers.last()).filter(|number| !returned.contains(number)) {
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

    fn seen(began: u64, at_least: u64) -> Observation {
        Observation { operation: 0, began: seconds(began), ended: seconds(began + 1), at_least, is_exact: true }
    }

    fn without_response(began: u64, ended: Option<u64>) -> Increment {
        Increment::without_response(seconds(began), ended.map(seconds))
    }

    fn returned(number: u64) -> Increment {
        Increment { returned: BTreeSet::from([number]), ..without_response(0, None) }
    }

    #[test]
    fn unreported_value_needs_its_own_command() {
        let seen = [seen(0, 1), seen(10, 4)];
        assert_eq!(
            unaccounted(&seen, &[returned(1), returned(4), without_response(2, None), without_response(3, Some(5))]),
            None
        );
        assert_eq!(unaccounted(&seen, &[returned(1), returned(4), without_response(2, None)]), Some(3));
    }

    #[test]
    fn command_accounts_only_for_values_reached_during_its_interval() {
        let seen = [seen(0, 0), seen(10, 1), seen(20, 1), seen(30, 2)];
        assert_eq!(unaccounted(&seen, &[without_response(5, Some(6)), without_response(25, Some(26))]), None);
        assert_eq!(unaccounted(&seen, &[without_response(12, None), without_response(25, None)]), Some(1));
        assert_eq!(unaccounted(&seen, &[without_response(5, Some(6)), without_response(7, Some(15))]), Some(2));
    }

    #[test]
    fn command_that_ends_first_accounts_for_the_first_value() {
        let seen = [seen(0, 0), seen(10, 1), seen(20, 2)];
        assert_eq!(unaccounted(&seen, &[without_response(1, None), without_response(2, Some(9))]), None);
    }

    #[test]
    fn late_duplicate_of_an_evicted_command_may_increment_again() {
        let seen = [seen(0, 0), seen(10, 4)];
        let evicted_after =
            |after| [returned(2), returned(3), Increment { again_after: Some(after), ..without_response(1, Some(9)) }];
        assert_eq!(unaccounted(&seen, &evicted_after(3)), None);
        assert_eq!(unaccounted(&seen, &evicted_after(4)), Some(4), "it is still deduplicated");
    }

    #[test]
    fn evicted_command_with_a_lost_response_may_account_for_an_earlier_value() {
        let seen = [seen(0, 0), seen(10, 4)];
        let evicted_after = |after| [returned(2), returned(3), Increment { again_after: Some(after), ..returned(4) }];
        assert_eq!(unaccounted(&seen, &evicted_after(3)), None);
        assert_eq!(unaccounted(&seen, &evicted_after(4)), Some(1));
    }

    #[test]
    fn late_duplicate_counts_from_the_earliest_value_of_its_command() {
        let seen = [seen(0, 0), seen(10, 5)];
        let claim = Increment { again_after: Some(4), ..without_response(1, None) };
        assert_eq!(unaccounted(&seen, &[without_response(1, Some(9)), without_response(1, Some(9)), returned(4), claim]), None);
    }
}
