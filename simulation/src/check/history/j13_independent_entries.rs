//! J13: the atomic writes of one request are independent and ordered. One may be rejected while its neighbors are stored.
//!
//! A write without an expected highest number conflicts only if its own sequence number, or a higher one, may be taken. Rejection
//! of the preceding atomic write is not a reason. Sequence numbers and positions have the same order, within a request and across
//! the journal. Timestamps never decrease.

use crate::check::index::{Evidence, Journal, WriteResult};

/// Prefix of a rejection that is caused by sequence numbers.
pub(super) const CONFLICT: &str = "Conflict";

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let wrong = |what: String| Err(format!("{persistence_id:?}: {what}"));
        for pair in journal.attempts.windows(2).filter(|pair| pair[0].operation == pair[1].operation) {
            let (WriteResult::Stored { position: one, .. }, WriteResult::Stored { position: other, previous, .. }) =
                (pair[0].result, pair[1].result)
            else {
                continue;
            };
            if one >= other || previous != pair[0].last() {
                return wrong(format!("operation {} stored its atomic writes out of order: {:?}", pair[0].operation, pair));
            }
        }
        let known: Vec<_> = journal.known.values().map(|(_, event)| event).collect();
        if let Some(pair) = known.windows(2).find(|pair| pair[0].position >= pair[1].position) {
            return wrong(format!("sequence numbers and positions disagree: {:?}, then {:?}", pair[0], pair[1]));
        }
        if let Some(pair) = known.windows(2).find(|pair| pair[0].timestamp > pair[1].timestamp) {
            return wrong(format!("timestamps decrease: {:?}, then {:?}", pair[0], pair[1]));
        }
        conflicts_have_a_cause(journal).or_else(wrong)?;
    }
    Ok(())
}

fn conflicts_have_a_cause(journal: &Journal<'_>) -> Result<(), String> {
    // The highest sequence number that the journal may have reached, by start time of the write.
    let mut reached: Vec<_> = journal
        .attempts
        .iter()
        .filter(|attempt| attempt.may_be_stored())
        .map(|attempt| (attempt.began, attempt.last()))
        .collect();
    reached.sort_unstable();
    let mut greatest = 0;
    for (_, number) in &mut reached {
        greatest = greatest.max(*number);
        *number = greatest;
    }
    for attempt in journal.attempts.iter().filter(|attempt| !attempt.expects) {
        let (WriteResult::NotStored(why), Some(ended)) = (attempt.result, attempt.ended) else { continue };
        let before = reached.partition_point(|(began, _)| *began <= ended);
        let highest = before.checked_sub(1).map_or(0, |last| reached[last].1);
        if why.starts_with(CONFLICT) && highest < attempt.first() {
            return Err(format!(
                "operation {} got a conflict at event {}, but the journal cannot have been beyond {highest}: {why}",
                attempt.operation,
                attempt.first()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Operation, Response, Written};
    use crate::workload::payload::Stamp;

    /// Whether a request with atomic writes at 1 and 2 may get `second` for the latter when 1 is taken.
    fn holds(after: Option<u64>, second: Written) -> bool {
        let write = |times, after, numbers: &[u64], operation, responses| {
            let index = |number: &u64| u16::try_from(*number).expect("the number is small");
            let stamp = |number: &u64| Stamp { client: 1, operation, index: index(number), padding: 0, fold: None };
            let atomic_writes = numbers.iter().map(|number| vec![(*number, stamp(number))]).collect();
            let call = Call::Write { writer: "writer".to_owned(), epoch: None, after, atomic_writes };
            Operation::of_test(times, call, Some(Response::Written(responses)))
        };
        let first = write((0, 1), None, &[1], 1, vec![Written::Stored { previous: 0, position: 1, timestamp: 1 }]);
        let operations = [first, write((2, 3), after, &[1, 2], 2, vec![refused(), second])];
        check(&Evidence::new(&operations, 1)).is_ok()
    }

    fn refused() -> Written {
        Written::Refused(format!("{CONFLICT} {{ highest: 1 }}"))
    }

    #[test]
    fn rejection_spreads_to_the_next_write_only_with_an_expected_highest_number() {
        assert!(holds(None, Written::Stored { previous: 1, position: 2, timestamp: 1 }));
        assert!(!holds(None, refused()));
        assert!(holds(Some(0), refused()));
        assert!(holds(None, Written::Refused("Fenced".to_owned())), "another writer owns the journal");
    }
}
