//! Maps internal errors to the failures that clients see. The gRPC status codes are defined in `cairn_api::failure`.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::SequenceNumber;
use cairn_raft::{MembersError, NodeInfo, ProposeError, ReadError};
use cairn_storage::StoreError;
use tonic::{Code, Status};

/// Retry delay when commands or single reads are at their limit. They complete within milliseconds.
pub(crate) const RETRY_SOON: Duration = Duration::from_millis(20);
/// Retry delay for replays, subscriptions and a shard that accepts no commands.
pub(crate) const RETRY_LATER: Duration = Duration::from_millis(200);
/// Retry delay during a membership change.
const RETRY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// A redirect to the leader, if one is known.
pub(crate) fn not_leader(leader: Option<NodeInfo>) -> Failure {
    Failure::not_leader(leader.map(|leader| (leader.node_id, leader.client_address)))
}

/// The request was not applied because the node is shutting down.
pub(crate) fn stopping() -> Failure {
    Failure::new(Reason::Unavailable, "the node is stopping")
}

/// Maps a failed proposal.
pub(crate) fn from_propose_error(error: ProposeError) -> Failure {
    match error {
        ProposeError::NotLeader { leader } => not_leader(leader),
        ProposeError::Unknown => Failure::unknown("leadership was lost while the command was in flight"),
        ProposeError::Stopped => stopping(),
        ProposeError::Overloaded => Failure::overloaded("proposals", RETRY_SOON),
    }
}

/// Maps a read that did not reach the requested freshness.
pub(crate) fn from_read_error(error: ReadError) -> Failure {
    match error {
        ReadError::NoLeader { leader } => not_leader(leader),
        ReadError::Deadline => Failure::new(Reason::Behind, "the replica did not catch up within the deadline"),
        ReadError::Stopped => stopping(),
        ReadError::Inconsistent { reason } => Failure::new(Reason::Unavailable, reason),
        ReadError::Overloaded => Failure::overloaded("reads", RETRY_SOON),
    }
}

/// Maps a state store error.
pub(crate) fn from_store_error(error: &StoreError) -> Failure {
    match error {
        StoreError::Broken { .. } => Failure::new(Reason::Unavailable, "the node is about to stop: its state store failed"),
        StoreError::Corrupt { what } => Failure::new(Reason::Damaged, what.clone()),
        // No event has number 0, so the missing data was a snapshot.
        StoreError::Gone { removed_to: SequenceNumber(0) } => {
            Failure::new(Reason::Gone, "the snapshot was deleted or replaced while it was read")
        }
        StoreError::Gone { removed_to } => {
            Failure::new(Reason::Gone, format!("events up to {removed_to} were permanently removed while they were read"))
        }
        // Not `Gone`: clients would treat that as a deletion and continue reading.
        StoreError::Replaced => Failure::new(Reason::Damaged, error.to_string()),
        StoreError::TooMany { what } => Failure::overloaded(what, RETRY_LATER),
    }
}

/// Corruption, for a caller that may not see which journal has it.
pub(crate) fn hidden_corruption() -> Failure {
    Failure::new(Reason::Damaged, "stored data is corrupt; the node's log has the details")
}

/// Maps tonic's own rejection of an oversized, truncated or malformed request, which has no failure details. Returns `None` for
/// other statuses, such as a broken connection.
pub(crate) fn from_decode_status(status: &Status) -> Option<Failure> {
    Failure::from_status(status).or_else(|| match status.code() {
        Code::OutOfRange => Some(Failure::new(Reason::TooLarge, status.message())),
        Code::Internal => Some(Failure::new(Reason::Invalid, status.message())),
        _ => None,
    })
}

/// Maps a failed membership change.
pub(crate) fn from_members_error(error: MembersError) -> Failure {
    match error {
        MembersError::Refused { reason } => Failure::new(Reason::Unsafe, reason),
        MembersError::NotLeader { leader } => not_leader(leader),
        MembersError::Busy { reason } => change_busy(reason),
        MembersError::Unknown { reason } => Failure::unknown(reason),
        MembersError::Stopped => stopping(),
    }
}

/// A membership change that can be retried later.
pub(crate) fn change_busy(reason: impl Into<String>) -> Failure {
    let retry_after_millis = RETRY_AFTER_CHANGE.as_millis() as u64;
    Failure { retry_after_millis, ..Failure::new(Reason::Unavailable, reason) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gone_error_distinguishes_events_from_snapshots() {
        let gone = |removed_to| from_store_error(&StoreError::Gone { removed_to: SequenceNumber(removed_to) }).message;
        assert_eq!(gone(7), "events up to 7 were permanently removed while they were read");
        assert_eq!(gone(0), "the snapshot was deleted or replaced while it was read");
    }
}
