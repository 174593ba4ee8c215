//! The outcome of a command in the types of the public API, whether this node or a forwarded-to leader proposed it.

use cairn_api::reply::{answer, write_response};
use cairn_api::v1::{self, Failure};
use cairn_machine::Reply;

/// The outcome of one command. The tags are part of the peer protocol.
#[derive(Clone, PartialEq, prost::Oneof)]
#[allow(missing_docs, reason = "each variant is the response of the RPC with its name")]
pub enum Outcome {
    #[prost(message, tag = "2")]
    Failure(Failure),
    #[prost(message, tag = "3")]
    Write(v1::WriteResponse),
    #[prost(message, tag = "4")]
    Claim(v1::ClaimResponse),
    #[prost(message, tag = "5")]
    DeleteTo(v1::DeleteToResponse),
    #[prost(message, tag = "6")]
    Upload(v1::UploadResponse),
    #[prost(message, tag = "7")]
    Withdraw(v1::WithdrawResponse),
    #[prost(message, tag = "8")]
    Save(v1::SaveResponse),
    #[prost(message, tag = "9")]
    DeleteSnapshots(v1::DeleteSnapshotsResponse),
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Self {
        let outcome = match reply {
            Reply::Write(reply) => write_response(reply).map(Self::Write),
            Reply::Claim(reply) => answer(reply).map(Self::Claim),
            Reply::DeleteTo(reply) => answer(reply).map(Self::DeleteTo),
            Reply::SnapshotChunk(reply) => answer(reply).map(Self::Upload),
            Reply::WithdrawUpload => Ok(Self::Withdraw(v1::WithdrawResponse {})),
            Reply::SaveSnapshot(reply) => answer(reply).map(Self::Save),
            Reply::DeleteSnapshots(reply) => answer(reply).map(Self::DeleteSnapshots),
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
    ($($variant:ident: $response:ident),*) => {$(
        impl TryFrom<Outcome> for v1::$response {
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
    Write: WriteResponse, Claim: ClaimResponse, DeleteTo: DeleteToResponse, Upload: UploadResponse, Withdraw: WithdrawResponse,
    Save: SaveResponse, DeleteSnapshots: DeleteSnapshotsResponse
}
