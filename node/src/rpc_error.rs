//! The one place where what can fail inside a node becomes what a caller is told. The codes themselves stand in
//! `cairn_api::failure`.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Reply, SequenceNumber};
use cairn_raft::{MembersError, NodeInfo, ProposeError, ReadError};
use cairn_storage::StoreError;
use tonic::{Code, Status};

/// When to come again where commands or single reads are in the way: they are answered within milliseconds.
pub(crate) const RETRY_SOON: Duration = Duration::from_millis(20);
/// The same for streams that read or follow, and for a shard that takes no commands: that lasts.
pub(crate) const RETRY_LATER: Duration = Duration::from_millis(200);
/// The same for a change of the members, which lasts longest.
const RETRY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// The leader is elsewhere, or nowhere.
pub(crate) fn not_leader(leader: Option<NodeInfo>) -> Failure {
    Failure::not_leader(leader.map(|leader| (leader.node_id, leader.client_address)))
}

/// Nothing was done: the node is about to end.
pub(crate) fn stopping() -> Failure {
    Failure::new(Reason::Unavailable, "the node is stopping")
}

/// A proposal without a reply.
pub(crate) fn of_propose(error: ProposeError) -> Failure {
    match error {
        ProposeError::NotLeader { leader } => not_leader(leader),
        ProposeError::Unknown => Failure::unknown("the leader was lost while the command was on its way"),
        ProposeError::Stopped => stopping(),
        ProposeError::Overloaded => Failure::overloaded("proposals", RETRY_SOON),
    }
}

/// A reply of another kind than the command's: an error in the program, which may have been applied all the same.
pub(crate) fn unexpected(reply: &Reply) -> Failure {
    tracing::error!(?reply, "a command was answered with another command's reply");
    Failure::unknown("the node gave an answer of another kind")
}

/// A read whose freshness was not reached.
pub(crate) fn of_read(error: ReadError) -> Failure {
    match error {
        ReadError::NoLeader { leader } => not_leader(leader),
        ReadError::Deadline => Failure::new(Reason::Behind, "the replica did not catch up within the deadline"),
        ReadError::Stopped => stopping(),
        ReadError::Unsound { reason } => Failure::new(Reason::Unavailable, reason),
        ReadError::Overloaded => Failure::overloaded("reads", RETRY_SOON),
    }
}

/// A failed look into the tables.
pub(crate) fn of_tables(error: &StoreError) -> Failure {
    match error {
        StoreError::Broken { .. } => Failure::new(Reason::Unavailable, "the node is about to stop: its tables are broken"),
        StoreError::Damaged { what } => Failure::new(Reason::Damaged, what.clone()),
        // No events can be gone up to number 0: it was a snapshot.
        StoreError::Gone { removed_to: SequenceNumber(0) } => {
            Failure::new(Reason::Gone, "the snapshot was deleted or replaced while it was read")
        }
        StoreError::Gone { removed_to } => {
            Failure::new(Reason::Gone, format!("events up to {removed_to} were permanently removed while they were read"))
        }
        // Not gone: whoever hears that takes it for a deletion, and reads on.
        StoreError::Replaced => Failure::new(Reason::Damaged, error.to_string()),
        StoreError::TooMany { what } => Failure::overloaded(what, RETRY_LATER),
    }
}

/// A request that could not be read; none if the status does not say so, such as that of a connection that broke. tonic refuses
/// what is too large, cut off or no message by itself, with words alone.
pub(crate) fn of_unread(status: &Status) -> Option<Failure> {
    Failure::from_status(status).or_else(|| match status.code() {
        Code::OutOfRange => Some(Failure::new(Reason::TooLarge, status.message())),
        Code::Internal => Some(Failure::new(Reason::Invalid, status.message())),
        _ => None,
    })
}

/// A change of the members that was not made.
pub(crate) fn of_members(error: MembersError) -> Failure {
    match error {
        MembersError::Refused { reason } => Failure::new(Reason::Unsafe, reason),
        MembersError::NotLeader { leader } => not_leader(leader),
        MembersError::Busy { reason } => no_change_now(reason),
        MembersError::Unknown { reason } => Failure::unknown(reason),
        MembersError::Stopped => stopping(),
    }
}

/// A change of the members that can be made later.
pub(crate) fn no_change_now(reason: impl Into<String>) -> Failure {
    let retry_after_millis = RETRY_AFTER_CHANGE.as_millis() as u64;
    Failure { retry_after_millis, ..Failure::new(Reason::Unavailable, reason) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_gone_is_called_by_its_name() {
        let gone = |removed_to| of_tables(&StoreError::Gone { removed_to: SequenceNumber(removed_to) }).message;
        assert_eq!(gone(7), "events up to 7 were permanently removed while they were read");
        assert_eq!(gone(0), "the snapshot was deleted or replaced while it was read");
    }
}
