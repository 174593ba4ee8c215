//! S7: a snapshot at n plus the events from n + 1 yields the same state as replaying all events.
//!
//! A journal's owner saves the fold of the events that it knows. A recovery returns such a snapshot and the events after it.

use std::collections::BTreeMap;

use crate::check::index::{Evidence, Journal, Replayed, WriteResult};
use crate::workload::actor_state::Fold;
use crate::workload::payload::Stamp;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let events = stored(journal);
        for replay in &journal.replays {
            let Some((recovered, highest)) = recovered(replay) else { continue };
            let mut whole = Fold::since(recovered.since);
            events.range(..=highest).for_each(|(number, stamp)| whole.take(*number, *stamp));
            if recovered != whole {
                return Err(format!(
                    "{persistence_id:?}: recovery {} from {:?} yields state {recovered}, but replaying all events yields \
                     {whole}",
                    replay.operation, replay.after
                ));
            }
        }
    }
    Ok(())
}

/// The recovered state and the highest sequence number. `None` if the snapshot holds no state, the replay did not complete, or
/// events after the snapshot were deleted.
fn recovered(replay: &Replayed<'_>) -> Option<(Fold, u64)> {
    let snapshot = replay.after?;
    let (highest, deleted_to) = replay.end.watermarks()?;
    let mut fold = snapshot.stamp.fold?;
    for event in replay.events {
        fold.take(event.number, event.stamp);
    }
    (deleted_to <= snapshot.number).then_some((fold, highest))
}

/// Every event that is known to be stored.
fn stored(journal: &Journal<'_>) -> BTreeMap<u64, Stamp> {
    let acknowledged = journal.attempts.iter().filter(|attempt| matches!(attempt.result, WriteResult::Stored { .. }));
    let returned = acknowledged.flat_map(|attempt| attempt.events.iter().copied());
    returned.chain(journal.known.iter().map(|(number, (_, event))| (*number, event.stamp))).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::{Call, Ending, Fresh, Operation, Outcome, ReadEvent, ReadSnapshot, Response};

    fn stamp(operation: u32, fold: Option<Fold>) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold }
    }

    fn replay(numbers: &[u64], after: Option<ReadSnapshot>) -> Operation {
        let event = |number: &u64| ReadEvent {
            number: *number,
            stamp: stamp(u32::try_from(*number).expect("the number is small"), None),
            position: *number,
            write_first: *number,
            writer: "writer".to_owned(),
            timestamp: 1,
            deleted: false,
        };
        let from = after.map_or(1, |snapshot| snapshot.number + 1);
        let (to, max, include_deleted, fresh, node) = (u64::MAX, u64::MAX, false, Fresh::Strong, None);
        Operation {
            client: 1,
            began: Duration::ZERO,
            ended: Some(Duration::from_secs(1)),
            persistence_id: "account-1".to_owned(),
            call: Call::Replay { from, to, max, include_deleted, fresh, node, after, claimed_at: None },
            outcome: Outcome::Ok(Response::Replayed {
                events: numbers.iter().map(event).collect(),
                end: Ending::Whole { highest: 4, deleted_to: 0 },
                waited: Duration::ZERO,
            }),
        }
    }

    #[test]
    fn recovery_with_a_missing_event_or_wrong_snapshot_is_a_violation() {
        let mut state = Fold::since(0);
        for number in 1..=2 {
            state.take(number, stamp(u32::try_from(number).expect("the number is small"), None));
        }
        let snapshot = |fold| Some(ReadSnapshot { number: 2, timestamp: 1, stamp: stamp(9, fold) });
        let checked = |recovery: Operation| check(&Evidence::new(&[replay(&[1, 2, 3, 4], None), recovery], 1));
        assert_eq!(checked(replay(&[3, 4], snapshot(Some(state)))), Ok(()));
        assert_eq!(checked(replay(&[4], snapshot(None))), Ok(()), "a snapshot without state is not checked");
        assert!(checked(replay(&[4], snapshot(Some(state)))).is_err());
        assert!(checked(replay(&[3, 4], snapshot(Some(Fold::since(0))))).is_err());
    }
}
