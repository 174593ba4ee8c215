//! The outcome of a command in the types of the public API, whether this node or a forwarded-to leader proposed it.

use cairn_api::reply::{response_of, write_response};
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::limits::RECORDS_MAX;
use cairn_machine::{RecordReply, Reply};

use crate::network::proto::RecordResponse;
pub use crate::network::proto::command_response::Outcome;

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Self {
        let outcome = match reply {
            Reply::Write(reply) => write_response(reply).map(Self::Write),
            Reply::Claim(reply) => response_of(reply).map(Self::Claim),
            Reply::DeleteTo(reply) => response_of(reply).map(Self::DeleteTo),
            Reply::SnapshotChunk(reply) => response_of(reply).map(Self::Upload),
            Reply::AbortUpload => Ok(Self::Withdraw(v1::WithdrawResponse {})),
            Reply::SaveSnapshot(reply) => response_of(reply).map(Self::Save),
            Reply::DeleteSnapshots(reply) => response_of(reply).map(Self::DeleteSnapshots),
            Reply::Record(RecordReply::Stored) => Ok(Self::Record(RecordResponse {})),
            Reply::Record(RecordReply::Changed) => Err(Failure::new(Reason::Conflict, "the record has changed")),
            Reply::Record(RecordReply::Full) => {
                Err(Failure::new(Reason::TooMany, format!("a shard holds at most {RECORDS_MAX} consumer groups; delete one")))
            }
        };
        outcome.unwrap_or_else(Self::Failure)
    }
}

impl Outcome {
    /// The failure for an outcome that is not the expected response. Any other response is a bug, and the command may have been
    /// applied.
    pub(crate) fn into_failure(self) -> Failure {
        match self {
            Self::Failure(failure) => failure,
            outcome => {
                tracing::error!(?outcome, "the reply type does not match the command");
                Failure::unknown("the node produced a reply of the wrong type")
            }
        }
    }
}

macro_rules! responses {
    ($($variant:ident: $response:ty),*) => {$(
        impl TryFrom<Outcome> for $response {
            type Error = Failure;

            fn try_from(outcome: Outcome) -> Result<Self, Failure> {
                match outcome {
                    Outcome::$variant(response) => Ok(response),
                    other => Err(other.into_failure()),
                }
            }
        }
    )*};
}

responses! {
    Write: v1::WriteResponse, Claim: v1::ClaimResponse, DeleteTo: v1::DeleteToResponse, Upload: v1::UploadResponse,
    Withdraw: v1::WithdrawResponse, Save: v1::SaveResponse, DeleteSnapshots: v1::DeleteSnapshotsResponse, Record: RecordResponse
}
