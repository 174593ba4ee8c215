//! Injected consumer group bugs: records that are stored wrongly, and batches that change on their way to a member.

use std::time::Duration;

use cairn_api::v1::ConsumeResponse;
use cairn_machine::{Change, Decision, ShardState};

use super::Bug;
use crate::groups::ERROR;
use crate::groups::record::Record;

/// `BatchReordered` affects one in this many batches.
const REORDERS_ONE_OF: u64 = 20;
const BACKOFF: Duration = Duration::from_millis(500);

/// The response that a member receives.
pub(crate) fn consumed(bug: Option<Bug>, mut response: ConsumeResponse) -> ConsumeResponse {
    match bug {
        Some(Bug::BatchReordered) if response.batch_id.is_multiple_of(REORDERS_ONE_OF) => {
            response.journals.iter_mut().for_each(|journal| journal.events.rotate_left(1));
        }
        Some(Bug::GenerationsDropped) => response.journals.iter_mut().for_each(|journal| journal.generations.clear()),
        _ => {}
    }
    response
}

/// The epoch that a member sees in a batch. `first` is the first one of the batch's coordinator.
pub(crate) fn batch_epoch(bug: Option<Bug>, epoch: u64, first: Option<u64>) -> u64 {
    first.filter(|_| bug == Some(Bug::AssignmentKeepsEpoch)).unwrap_or(epoch)
}

/// How long a member gets nothing after it has failed a batch.
pub(crate) fn failure_pause(bug: Option<Bug>) -> Option<Duration> {
    (bug == Some(Bug::FailuresBackOff)).then_some(BACKOFF)
}

/// Alters the record that a decision stores. The command may have only a part of it.
pub(super) fn stored(bug: Bug, shard: &ShardState, mut decided: Decision) -> Decision {
    let [Change::PutRecord { key, value: Some(stored) }] = &mut decided.changes[..] else { return decided };
    let (old, mut record) = (shard.records.get(&*key).map(Record::from_stored).unwrap_or_default(), Record::from_stored(stored));
    let is_successor = old.epoch != 0 && record.epoch != old.epoch && record.coordinator != 0;
    match bug {
        Bug::GroupTakeoverLost if is_successor => return Decision { changes: Vec::new(), ..decided },
        Bug::TakeoverForgetsDeleted if is_successor => record.deleted_events = 0,
        Bug::ProgressAhead => record.finished.clone_from(&record.read),
        Bug::FirstFailureParks => {
            for hold in record.holds.iter_mut().filter(|hold| hold.last_sequence_number > 0) {
                hold.error.get_or_insert_with(|| ERROR.to_owned());
            }
        }
        _ => {}
    }
    *stored = record.to_stored();
    decided
}
