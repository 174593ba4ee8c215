//! Wire conversions for state machine replies, in both directions.

use cairn_machine::{
    ClaimReply, DeleteReply, DeleteSnapshotsReply, Invalid, Refusal, SaveReply, Timestamp, WriteOutcome, WriteReply, Written,
};
use smallvec::SmallVec;

use crate::number::{epoch, position, save_number, sequence_number, signed};
use crate::v1::{self, Failure, write_outcome};

/// Converts a write reply to its wire form. Rejected atomic writes become outcomes in the response.
///
/// # Errors
/// If the request was a check (a write without atomic writes) and the check failed.
pub fn write_response(reply: Written) -> Result<v1::WriteResponse, Failure> {
    if let Some(refusal) = reply.check {
        return Err((*refusal).into());
    }
    let outcomes = reply.outcomes.into_iter().map(v1::WriteOutcome::from).collect();
    Ok(v1::WriteResponse { highest: reply.highest.to_wire(), outcomes })
}

impl From<WriteOutcome> for v1::WriteOutcome {
    fn from(outcome: WriteOutcome) -> Self {
        let kind = match outcome {
            WriteOutcome::Stored { previous, position, timestamp } => write_outcome::Kind::Stored(write_outcome::Stored {
                previous: previous.to_wire(),
                position: position.to_wire(),
                timestamp_micros: timestamp.0,
            }),
            WriteOutcome::Refused(refusal) => write_outcome::Kind::Refused(Box::new(refusal.into())),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::WriteOutcome> for WriteOutcome {
    type Error = Invalid;

    fn try_from(wire: v1::WriteOutcome) -> Result<Self, Invalid> {
        match wire.kind.ok_or(Invalid::Field { field: "outcomes", reason: "neither `stored` nor `refused` is set" })? {
            write_outcome::Kind::Stored(stored) => Ok(Self::Stored {
                previous: sequence_number("previous", stored.previous)?,
                position: position("position", stored.position)?,
                timestamp: Timestamp(stored.timestamp_micros),
            }),
            write_outcome::Kind::Refused(failure) => match failure.refusal() {
                Some(refusal) => Ok(Self::Refused(refusal)),
                None => Err(Invalid::Field { field: "refused", reason: "the reason is not a state machine rejection" }),
            },
        }
    }
}

impl TryFrom<v1::WriteResponse> for Written {
    type Error = Invalid;

    fn try_from(wire: v1::WriteResponse) -> Result<Self, Invalid> {
        let mut outcomes = SmallVec::with_capacity(wire.outcomes.len());
        for outcome in wire.outcomes {
            outcomes.push(outcome.try_into()?);
        }
        Ok(Self { highest: sequence_number("highest", wire.highest)?, check: None, outcomes })
    }
}

impl TryFrom<v1::WriteResponse> for WriteReply {
    type Error = Invalid;

    fn try_from(wire: v1::WriteResponse) -> Result<Self, Invalid> {
        Written::try_from(wire).map(Self::from)
    }
}

/// Converts a state machine reply to its wire response.
///
/// # Errors
/// If the command was rejected.
pub fn response_of<Reply, Wire: From<Reply>>(reply: Result<Reply, Refusal>) -> Result<Wire, Failure> {
    Ok(reply?.into())
}

impl From<ClaimReply> for v1::ClaimResponse {
    fn from(reply: ClaimReply) -> Self {
        Self { epoch: signed(reply.epoch.0), highest: reply.highest.to_wire() }
    }
}

impl TryFrom<v1::ClaimResponse> for ClaimReply {
    type Error = Invalid;

    fn try_from(wire: v1::ClaimResponse) -> Result<Self, Invalid> {
        Ok(Self { epoch: epoch("epoch", wire.epoch)?, highest: sequence_number("highest", wire.highest)? })
    }
}

impl From<DeleteReply> for v1::DeleteToResponse {
    fn from(reply: DeleteReply) -> Self {
        Self { deleted_to: reply.deleted_to.to_wire(), highest: reply.highest.to_wire() }
    }
}

impl TryFrom<v1::DeleteToResponse> for DeleteReply {
    type Error = Invalid;

    fn try_from(wire: v1::DeleteToResponse) -> Result<Self, Invalid> {
        Ok(Self {
            deleted_to: sequence_number("deleted_to", wire.deleted_to)?,
            highest: sequence_number("highest", wire.highest)?,
        })
    }
}

impl From<u32> for v1::UploadResponse {
    fn from(chunks: u32) -> Self {
        Self { chunks }
    }
}

impl From<SaveReply> for v1::SaveResponse {
    fn from(reply: SaveReply) -> Self {
        Self { timestamp: reply.timestamp, save_number: signed(reply.save_number.0) }
    }
}

impl TryFrom<v1::SaveResponse> for SaveReply {
    type Error = Invalid;

    fn try_from(wire: v1::SaveResponse) -> Result<Self, Invalid> {
        Ok(Self { timestamp: wire.timestamp, save_number: save_number("save_number", wire.save_number)? })
    }
}

impl From<DeleteSnapshotsReply> for v1::DeleteSnapshotsResponse {
    fn from(reply: DeleteSnapshotsReply) -> Self {
        Self { deleted: reply.deleted }
    }
}
