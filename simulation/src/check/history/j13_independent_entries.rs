//! J13: the atomic writes of one call are independent and in order: one may be refused while its neighbours are stored.
//!
//! Contract 1.4, rules 2, 5 and 6. Who expects no highest number meets a conflict only where its own number, or a greater one, may be
//! taken: that the atomic write before it was refused is no reason. Order of numbers and order of positions agree, within a call and over
//! a whole journal; time never goes back.

use crate::check::index::{Evidence, Fate, Journal};

/// How a refusal begins that is about numbers.
pub(super) const CONFLICT: &str = "Conflict";

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let wrong = |what: String| Err(format!("{persistence_id:?}: {what}"));
        for pair in journal.attempts.windows(2).filter(|pair| pair[0].operation == pair[1].operation) {
            let (Fate::Stored { position: one, .. }, Fate::Stored { position: other, previous, .. }) =
                (pair[0].fate, pair[1].fate)
            else {
                continue;
            };
            if one >= other || previous != pair[0].last() {
                return wrong(format!("operation {} stored its atomic writes out of order: {:?}", pair[0].operation, pair));
            }
        }
        let known: Vec<_> = journal.known.values().map(|(_, event)| event).collect();
        if let Some(pair) = known.windows(2).find(|pair| pair[0].position >= pair[1].position) {
            return wrong(format!("numbers and positions disagree: {:?}, then {:?}", pair[0], pair[1]));
        }
        if let Some(pair) = known.windows(2).find(|pair| pair[0].timestamp > pair[1].timestamp) {
            return wrong(format!("time goes back: {:?}, then {:?}", pair[0], pair[1]));
        }
        conflicts_have_a_cause(journal).or_else(wrong)?;
    }
    Ok(())
}

fn conflicts_have_a_cause(journal: &Journal<'_>) -> Result<(), String> {
    // How far a journal may have come, by when the write began that may have brought it there.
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
        let (Fate::Not(why), Some(ended)) = (attempt.fate, attempt.ended) else { continue };
        let before = reached.partition_point(|(began, _)| *began <= ended);
        let highest = before.checked_sub(1).map_or(0, |last| reached[last].1);
        if why.starts_with(CONFLICT) && highest < attempt.first() {
            return Err(format!(
                "operation {} met a conflict at event {}, and no write can have come further than {highest}: {why}",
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
    use crate::history::{Answer, Call, Operation, Written};
    use crate::workload::payload::Stamp;

    /// Whether a request of two atomic writes, at 1 and 2, may be answered so where 1 is taken.
    fn holds(after: Option<u64>, second: Written) -> bool {
        let write = |times, after, numbers: &[u64], operation, answers| {
            let index = |number: &u64| u16::try_from(*number).expect("is small");
            let stamp = |number: &u64| Stamp { client: 1, operation, index: index(number), padding: 0, fold: None };
            let atomic_writes = numbers.iter().map(|number| vec![(*number, stamp(number))]).collect();
            let call = Call::Write { writer: "writer".to_owned(), epoch: None, after, atomic_writes };
            Operation::of_test(times, call, Some(Answer::Written(answers)))
        };
        let first = write((0, 1), None, &[1], 1, vec![Written::Stored { previous: 0, position: 1, timestamp: 1 }]);
        let operations = [first, write((2, 3), after, &[1, 2], 2, vec![refused(), second])];
        check(&Evidence::new(&operations, 1)).is_ok()
    }

    fn refused() -> Written {
        Written::Refused(format!("{CONFLICT} {{ highest: 1 }}"))
    }

    #[test]
    fn an_atomic_write_that_is_refused_because_its_neighbour_is_breaks_it_unless_it_expects_that_one() {
        assert!(holds(None, Written::Stored { previous: 1, position: 2, timestamp: 1 }));
        assert!(!holds(None, refused()));
        assert!(holds(Some(0), refused()));
        assert!(holds(None, Written::Refused("Fenced".to_owned())), "another one has the journal");
    }
}
