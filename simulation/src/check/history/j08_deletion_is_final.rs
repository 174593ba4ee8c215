//! J8: delete-to is atomic and final. It deletes every existing event up to its bound, nothing at or below an acknowledged
//! watermark reappears, and nothing above the bound is deleted.
//!
//! J5 checks that the watermark never decreases.

use crate::check::index::{Deleted, Evidence, reached_before};
use crate::history::{Ending, Outcome, Response};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (id, operation) in evidence.operations.iter().enumerate() {
        let (Outcome::Ok(Response::Highest { highest, deleted_to, .. })
        | Outcome::Ok(Response::Replayed { end: Ending::Whole { highest, deleted_to }, .. })) = &operation.outcome
        else {
            continue;
        };
        if deleted_to > highest {
            let persistence_id = &operation.persistence_id;
            return Err(format!(
                "{persistence_id:?}: operation {id} observed delete watermark {deleted_to}, above highest sequence number \
                 {highest}"
            ));
        }
    }
    for (persistence_id, journal) in &evidence.journals {
        let wrong = |what: String| Err(format!("{persistence_id:?}: {what}"));
        // The returned watermark may stem from another deletion. Only the events that existed at the start are certainly covered
        // by this one.
        let required_bound = |deletion: &Deleted| deletion.to.min(reached_before(&journal.highest_seen, deletion.began));
        for deletion in &journal.deletions {
            if let Some(returned) = deletion.returned.filter(|returned| *returned < required_bound(deletion)) {
                return wrong(format!(
                    "operation {} had to delete up to {}, but returned watermark {returned}",
                    deletion.operation,
                    required_bound(deletion)
                ));
            }
        }
        for replay in journal.replays.iter().filter(|replay| replay.is_strong) {
            let Some(first) = replay.events.iter().find(|event| !event.deleted) else { continue };
            let over = journal.deletions.iter().find(|deletion| {
                let is_before = deletion.ended.is_some_and(|ended| ended < replay.began);
                is_before && deletion.returned.is_some_and(|returned| returned >= first.number)
            });
            if let Some(deletion) = over {
                return wrong(format!(
                    "replay {} returned event {} as not deleted after operation {} deleted up to {:?}",
                    replay.operation, first.number, deletion.operation, deletion.returned
                ));
            }
        }
        for replay in journal.replays.iter().filter(|replay| replay.is_strong && replay.include_deleted) {
            let Some(first) = replay.events.first() else { continue };
            let over = journal.deletions.iter().find(|deletion| {
                let is_before = deletion.ended.is_some_and(|ended| ended < replay.began);
                deletion.permanent && is_before && deletion.returned.is_some() && required_bound(deletion) >= first.number
            });
            if let Some(deletion) = over {
                return wrong(format!(
                    "replay {} returned event {} after operation {} permanently deleted up to {:?}",
                    replay.operation, first.number, deletion.operation, deletion.returned
                ));
            }
        }
        for seen in &journal.watermark_seen {
            // A bound above the highest sequence number deletes only the events that exist at that time.
            let requested =
                journal.deletions.iter().filter(|deletion| deletion.began <= seen.ended).map(|deletion| deletion.to).max();
            if seen.at_least > requested.unwrap_or(0) {
                return wrong(format!(
                    "operation {} observed delete watermark {}, but the highest requested bound was {requested:?}",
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

    /// A read that ends at time 1 and observes five events.
    fn read_of_five_events() -> Operation {
        let highest = Response::Highest { highest: 5, deleted_to: 0, epoch: 1, saves: 0 };
        Operation::of_test((0, 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(highest))
    }

    #[test]
    fn deletion_reaches_its_bound_or_the_last_existing_event() {
        let holds = |(to, returned)| {
            let call = Call::DeleteTo { to, permanent: false, epoch: None };
            let delete = Operation::of_test((2, 3), call, Some(Response::Deleted { to: returned }));
            check(&Evidence::new(&[read_of_five_events(), delete], 1)).is_ok()
        };
        assert_eq!([(3, 3), (3, 2), (9, 5), (9, 4)].map(holds), [true, false, true, false]);
    }

    #[test]
    fn permanent_delete_all_covers_the_events_at_its_start_regardless_of_the_returned_watermark() {
        let delete = |permanent| {
            let call = Call::DeleteTo { to: u64::MAX, permanent, epoch: None };
            Operation::of_test((2, 3), call, Some(Response::Deleted { to: 9 }))
        };
        let holds = |number| {
            let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
            let (writer, timestamp, deleted) = ("writer".to_owned(), 1, true);
            let event = ReadEvent { number, stamp, position: 1, write_first: number, writer, timestamp, deleted };
            let (from, to, max, include_deleted, fresh) = (1, u64::MAX, u64::MAX, true, Fresh::Strong);
            let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: None };
            let response = Response::Replayed {
                events: vec![event],
                end: Ending::Whole { highest: 9, deleted_to: 9 },
                waited: Duration::ZERO,
            };
            let replay = Operation::of_test((4, 5), call, Some(response));
            check(&Evidence::new(&[read_of_five_events(), delete(true), delete(false), replay], 1)).is_ok()
        };
        assert!(holds(6), "event 6 was written later, and only the soft deletion covers it");
        assert!(!holds(5));
    }
}
