//! Wire conversion for a membership change that is forwarded to the leader, and for its outcome.

use cairn_machine::NodeId;
use tonic::{Code, Status};

use super::{Change, refused};
use crate::error::MembersError;
use crate::identity::NodeInfo;
use crate::proto;
use crate::proto::change_members_request::Change as WireChange;
use crate::transport::peers::RETRY_LATER;
use crate::transport::wire::{put_node, take_node};

/// Status code for "not the leader". No transport generates it.
const NOT_LEADER: Code = Code::NotFound;

pub(super) fn put_change(shard: cairn_machine::ShardId, change: Change) -> proto::ChangeMembersRequest {
    let change = match change {
        Change::AddLearner(node) => WireChange::AddLearner(put_node(&node)),
        Change::Promote(ids) => WireChange::Promote(proto::NodeIds { node_ids: ids.into_iter().map(|id| id.0).collect() }),
        Change::Remove(id) => WireChange::Remove(id.0),
        Change::Replace { old, new } => WireChange::Replace(proto::Replace { old: old.0, new: Some(put_node(&new)) }),
        Change::SetAddress(node) => WireChange::SetAddress(put_node(&node)),
        Change::TransferLeader(to) => WireChange::TransferLeader(to.0),
        Change::ConfirmCaughtUp(id) => WireChange::ConfirmCaughtUp(id.0),
        Change::ConfirmRemovable(id) => WireChange::ConfirmRemovable(id.0),
    };
    proto::ChangeMembersRequest { shard: u32::from(shard.0), change: Some(change) }
}

pub(crate) fn take_change(request: proto::ChangeMembersRequest) -> Result<Change, Status> {
    Ok(match request.change.ok_or_else(|| Status::invalid_argument("change is missing"))? {
        WireChange::AddLearner(node) => Change::AddLearner(take_node(Some(node))?),
        WireChange::Promote(ids) => Change::Promote(ids.node_ids.into_iter().map(NodeId).collect()),
        WireChange::Remove(id) => Change::Remove(NodeId(id)),
        WireChange::Replace(replace) => Change::Replace { old: NodeId(replace.old), new: take_node(replace.new)? },
        WireChange::SetAddress(node) => Change::SetAddress(take_node(Some(node))?),
        WireChange::TransferLeader(to) => Change::TransferLeader(NodeId(to)),
        WireChange::ConfirmCaughtUp(id) => Change::ConfirmCaughtUp(NodeId(id)),
        WireChange::ConfirmRemovable(id) => Change::ConfirmRemovable(NodeId(id)),
    })
}

/// Encodes the error of a forwarded change.
pub(crate) fn put_members_error(error: &MembersError) -> Status {
    let text = error.to_string();
    match error {
        MembersError::Refused { .. } => Status::failed_precondition(text),
        MembersError::Busy { .. } => Status::new(RETRY_LATER, text),
        MembersError::NotLeader { .. } => Status::new(NOT_LEADER, text),
        MembersError::Stopped | MembersError::Unknown { .. } => Status::unknown(text),
    }
}

/// Decodes that error on the node that forwarded the change.
pub(super) fn take_members_error(status: &Status, leader: NodeInfo) -> MembersError {
    match status.code() {
        Code::FailedPrecondition => refused(status.message()),
        RETRY_LATER => MembersError::Busy { reason: status.message().to_owned() },
        NOT_LEADER | Code::PermissionDenied => MembersError::NotLeader { leader: Some(leader) },
        // Includes UNAVAILABLE: the change may have been delivered before the connection broke.
        _ => MembersError::Unknown { reason: status.message().to_owned() },
    }
}
