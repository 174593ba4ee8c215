//! Injected consumer group bugs: records that are stored wrongly, and batches that change on their way to a member.

use cairn_api::v1::ConsumeResponse;
use cairn_machine::PutRecord;

use super::Bug;
use crate::groups::record::Record;

/// `BatchReordered` affects one in this many batches.
const REORDERS_ONE_OF: u64 = 20;

/// The response that a member receives.
pub(crate) fn consumed(bug: Option<Bug>, mut response: ConsumeResponse) -> ConsumeResponse {
    match bug {
        Some(Bug::BatchReordered) if response.batch_id.is_multiple_of(REORDERS_ONE_OF) => {
            response.journals.iter_mut().for_each(|journal| journal.events.rotate_left(1));
        }
        // The upper half is the coordinator's generation.
        Some(Bug::AssignmentKeepsEpoch) => response.epoch &= u64::MAX << 32,
        _ => {}
    }
    response
}

/// Whether the record is that of a group's second or later coordinator.
pub(super) fn is_of_successor(put: &PutRecord) -> bool {
    put.value.as_ref().is_some_and(|stored| Record::from_stored(stored).generation > 1)
}

/// Counts every event that was read as finished.
pub(super) fn with_progress_ahead(put: &PutRecord) -> PutRecord {
    let ahead = |record: Record| Record { finished: record.read.clone(), ..record }.to_stored();
    PutRecord { value: put.value.as_ref().map(Record::from_stored).map(ahead), ..put.clone() }
}
