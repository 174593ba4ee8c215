//! J8: delete-to is atomic and final: it takes all that it was asked for and that was there, nothing at or below an acknowledged watermark
//! comes back, and nothing above what was asked for is ever deleted.
//!
//! Contract 1.8, rules 1, 2, 4 and 8. That the watermark itself never goes back is part of J5.

use crate::check::index::{Deleted, Evidence, reached_before};
use crate::history::{Answer, Ending, Outcome};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (id, operation) in evidence.operations.iter().enumerate() {
        let (Outcome::Ok(Answer::Highest { highest, deleted_to, .. })
        | Outcome::Ok(Answer::Replayed { end: Ending::Whole { highest, deleted_to }, .. })) = &operation.outcome
        else {
            continue;
        };
        if deleted_to > highest {
            let persistence_id = &operation.persistence_id;
            return Err(format!(
                "{persistence_id:?}: operation {id} was told the delete watermark {deleted_to}, beyond the highest number {highest}"
            ));
        }
    }
    for (persistence_id, journal) in &evidence.journals {
        let wrong = |what: String| Err(format!("{persistence_id:?}: {what}"));
        // What it was told may be the watermark of another deletion. What was there when it was asked for is its own for certain.
        let meant = |deletion: &Deleted| deletion.to.min(reached_before(&journal.highest_seen, deletion.began));
        for deletion in &journal.deletions {
            if let Some(told) = deletion.told.filter(|told| *told < meant(deletion)) {
                return wrong(format!(
                    "operation {} was to delete up to {}, and was told {told}",
                    deletion.operation,
                    meant(deletion)
                ));
            }
        }
        for replay in journal.replays.iter().filter(|replay| replay.is_strong) {
            let Some(first) = replay.events.iter().find(|event| !event.deleted) else { continue };
            let over = journal.deletions.iter().find(|deletion| {
                let is_before = deletion.ended.is_some_and(|ended| ended < replay.began);
                is_before && deletion.told.is_some_and(|told| told >= first.number)
            });
            if let Some(deletion) = over {
                return wrong(format!(
                    "replay {} shows event {} as not deleted after operation {} deleted up to {:?}",
                    replay.operation, first.number, deletion.operation, deletion.told
                ));
            }
        }
        for replay in journal.replays.iter().filter(|replay| replay.is_strong && replay.include_deleted) {
            let Some(first) = replay.events.first() else { continue };
            let over = journal.deletions.iter().find(|deletion| {
                let is_before = deletion.ended.is_some_and(|ended| ended < replay.began);
                deletion.permanent && is_before && deletion.told.is_some() && meant(deletion) >= first.number
            });
            if let Some(deletion) = over {
                return wrong(format!(
                    "replay {} shows event {} after operation {} removed up to {:?}",
                    replay.operation, first.number, deletion.operation, deletion.told
                ));
            }
        }
        for seen in &journal.watermark_seen {
            // A number asked for beyond the highest one deletes no more than what is there at that time.
            let asked =
                journal.deletions.iter().filter(|deletion| deletion.began <= seen.ended).map(|deletion| deletion.to).max();
            if seen.at_least > asked.unwrap_or(0) {
                return wrong(format!(
                    "operation {} was told the delete watermark {}, but nobody asked for more than {asked:?}",
                    seen.operation, seen.at_least
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::{Call, Fresh, Operation, ReadEvent};
    use crate::workload::payload::Stamp;

    /// A reading, which is over at 1, of a journal of five events.
    fn five_are_there() -> Operation {
        let highest = Answer::Highest { highest: 5, deleted_to: 0, epoch: 1, saves: 0 };
        Operation::of_test((0, 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(highest))
    }

    #[test]
    fn a_deletion_reaches_its_bound_or_the_last_event_that_was_there() {
        let holds = |(to, told)| {
            let call = Call::DeleteTo { to, permanent: false, epoch: None };
            let delete = Operation::of_test((2, 3), call, Some(Answer::Deleted { to: told }));
            check(&Evidence::new(&[five_are_there(), delete], 1)).is_ok()
        };
        assert_eq!([(3, 3), (3, 2), (9, 5), (9, 4)].map(holds), [true, false, true, false]);
    }

    #[test]
    fn a_removal_of_everything_takes_what_was_there_when_it_was_asked_for_whatever_watermark_it_is_told() {
        let delete = |permanent| {
            let call = Call::DeleteTo { to: u64::MAX, permanent, epoch: None };
            Operation::of_test((2, 3), call, Some(Answer::Deleted { to: 9 }))
        };
        let holds = |number| {
            let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
            let (writer, timestamp, deleted) = ("writer".to_owned(), 1, true);
            let event = ReadEvent { number, stamp, position: 1, write_first: number, writer, timestamp, deleted };
            let (from, to, max, include_deleted, fresh) = (1, u64::MAX, u64::MAX, true, Fresh::Strong);
            let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: None };
            let answer = Answer::Replayed {
                events: vec![event],
                end: Ending::Whole { highest: 9, deleted_to: 9 },
                waited: Duration::ZERO,
            };
            let replay = Operation::of_test((4, 5), call, Some(answer));
            check(&Evidence::new(&[five_are_there(), delete(true), delete(false), replay], 1)).is_ok()
        };
        assert!(holds(6), "it came later, and the other deletion hides it");
        assert!(!holds(5));
    }
}
