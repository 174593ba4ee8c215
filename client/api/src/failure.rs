//! Error mapping: domain errors to gRPC codes and reasons, and their encoding in a gRPC status.
//!
//! A status carries a `google.rpc.Status` with up to three details: [`v1::Failure`] with all fields, `google.rpc.ErrorInfo` with
//! the reason's name for generic tools, and `google.rpc.RetryInfo` if a retry delay is suggested. Plain trailers repeat the
//! reason, whether the attempt may have been applied and whether to retry, for clients that do not decode details.
//!
//! Invariants
//! - Every reason maps to exactly one code, enforced by an exhaustive match.
//! - Only reasons for which [`v1::Reason::is_not_applied`] is true guarantee that the command had no effect. A status without a
//!   `Failure` detail guarantees nothing.
//! - A status fits in the 8 KiB of trailers that gRPC clients accept by default.

use std::time::Duration;

use cairn_machine::{Invalid, NodeId, Refusal, SaveNumber, SequenceNumber, TooMany, WriterEpoch};
use prost::{Message, Name};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};
use tonic_types::pb;

use crate::event::writer_id;
use crate::number::signed;
use crate::v1::{self, Applied, Failure, Member, Reason, Retry};

/// The trailer with the reason's name, such as `NO_LEADER`.
pub const REASON_TRAILER: &str = "cairn-reason";
/// The trailer that says whether the attempt may have been applied: `no` or `maybe`.
pub const APPLIED_TRAILER: &str = "cairn-applied";
/// The trailer that says whether to send the identical request again: `yes` or `no`.
pub const RETRY_TRAILER: &str = "cairn-retry";

/// The `domain` field of [`pb::ErrorInfo`].
const ERROR_DOMAIN: &str = "cairn";
/// Maximum length of a failure message. The trailers hold it three times: percent-encoded, which can triple its size, and twice
/// in Base64. That is at most 5.7 KiB.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Retry delay when a shard has too many uploads. Uploads take seconds, and each attempt sends a full chunk.
const UPLOADS_RETRY_AFTER_MILLIS: u64 = 1_000;

/// Returns the gRPC code for a reason.
#[must_use]
pub fn code_of(reason: Reason) -> Code {
    match reason {
        Reason::Unspecified => Code::Unknown,
        // The caller must reread the current state before it retries.
        Reason::Conflict | Reason::EpochMoved | Reason::Overtaken => Code::Aborted,
        // A retry cannot succeed.
        Reason::Fenced | Reason::Forgotten | Reason::UploadIncomplete | Reason::Unsafe => Code::FailedPrecondition,
        Reason::TooMany | Reason::Overloaded | Reason::ReadOnly => Code::ResourceExhausted,
        Reason::Invalid | Reason::TooLarge => Code::InvalidArgument,
        Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Behind => Code::Unavailable,
        Reason::Unknown => Code::Unknown,
        Reason::Gone => Code::OutOfRange,
        Reason::Damaged => Code::DataLoss,
        Reason::NotFound => Code::NotFound,
        Reason::Unauthenticated => Code::Unauthenticated,
        Reason::Denied => Code::PermissionDenied,
    }
}

impl Reason {
    /// Whether this reason guarantees that the command had no effect.
    #[must_use]
    pub fn is_not_applied(self) -> bool {
        match self {
            Self::Unspecified | Self::Unknown | Self::Damaged => false,
            // Rejected by the state machine. With `Forgotten`, an earlier attempt may have been applied.
            Self::Conflict | Self::Fenced | Self::EpochMoved | Self::Overtaken | Self::UploadIncomplete | Self::TooMany => true,
            Self::Forgotten => false,
            Self::Invalid | Self::TooLarge => true,
            Self::NotLeader | Self::NoLeader | Self::Overloaded | Self::ReadOnly | Self::Unavailable | Self::Behind => true,
            Self::Gone | Self::NotFound | Self::Unsafe => true,
            Self::Unauthenticated | Self::Denied => true,
        }
    }

    /// Whether an attempt that fails for this reason may have been applied.
    fn applied(self) -> Applied {
        // `Forgotten` leaves only earlier attempts in doubt.
        if self.is_not_applied() || self == Self::Forgotten { Applied::No } else { Applied::Maybe }
    }

    /// Whether the identical request may succeed later or on another node.
    fn retry(self) -> Retry {
        match self {
            Self::NotLeader | Self::NoLeader | Self::Overloaded | Self::Unavailable | Self::Behind | Self::Unknown => Retry::Yes,
            Self::Conflict | Self::Fenced | Self::EpochMoved | Self::Forgotten | Self::Overtaken | Self::UploadIncomplete => {
                Retry::No
            }
            // The conversion from `Refusal` makes an exception for upload slots.
            Self::TooMany => Retry::No,
            Self::Invalid | Self::TooLarge | Self::ReadOnly | Self::Unsafe => Retry::No,
            Self::Unauthenticated | Self::Denied => Retry::No,
            Self::Gone | Self::Damaged | Self::NotFound | Self::Unspecified => Retry::No,
        }
    }

    /// The name in the schema, without its prefix.
    fn short_name(self) -> &'static str {
        self.as_str_name().trim_start_matches("REASON_")
    }
}

impl Failure {
    /// Creates a failure with a human-readable message, truncated to 1024 bytes.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        let (applied, retry) = (reason.applied().into(), reason.retry().into());
        Self { reason: reason.into(), message: truncated(message.into()), applied, retry, ..Self::default() }
    }

    /// This node does not lead the shard. `leader` is the leader's id and client address, if known.
    #[must_use]
    pub fn not_leader(leader: Option<(NodeId, String)>) -> Self {
        match leader {
            None => Self::new(Reason::NoLeader, "the shard has no leader"),
            Some((NodeId(node_id), client_address)) => {
                let mut failure = Self::new(Reason::NotLeader, format!("the shard is led by node {node_id} at {client_address}"));
                failure.leader = Some(Box::new(Member { node_id, client_address }));
                failure
            }
        }
    }

    /// The node has reached its limit of in-flight `what`.
    #[must_use]
    pub fn overloaded(what: &str, retry_after: Duration) -> Self {
        let mut failure = Self::new(Reason::Overloaded, format!("overloaded: too many {what}"));
        failure.retry_after_millis = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
        failure
    }

    /// The command may have been applied, or may still be applied.
    #[must_use]
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(Reason::Unknown, message)
    }

    /// The suggested delay before a retry, if any.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        (self.retry_after_millis > 0).then(|| Duration::from_millis(self.retry_after_millis))
    }

    /// The state machine rejection that this failure carries, or `None` for any other kind of failure.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let number = |number: i64| u64::try_from(number).unwrap_or(0);
        let (highest, epoch) = (SequenceNumber(number(self.highest)), WriterEpoch(number(self.epoch)));
        let writer = writer_id(&self.writer_id).unwrap_or_default();
        Some(match self.reason() {
            Reason::Conflict => Refusal::Conflict { highest, writer, epoch },
            Reason::Fenced => Refusal::Fenced { epoch, writer, highest },
            Reason::EpochMoved => Refusal::EpochMoved { epoch, writer },
            Reason::Forgotten => Refusal::Forgotten,
            Reason::Overtaken => Refusal::Overtaken { saves: SaveNumber(number(self.saves)) },
            Reason::UploadIncomplete => Refusal::UploadIncomplete { chunks: self.chunks },
            Reason::TooMany => match self.too_many() {
                v1::TooMany::Uploads => Refusal::TooMany { what: TooMany::Uploads },
                v1::TooMany::Snapshots => Refusal::TooMany { what: TooMany::Snapshots },
                v1::TooMany::SnapshotBytes => Refusal::TooMany { what: TooMany::SnapshotBytes },
                v1::TooMany::Unspecified => return None,
            },
            _ => return None,
        })
    }

    /// Extracts the failure from a status. Returns `None` if the status did not come from a Cairn node, as with a broken
    /// connection.
    #[must_use]
    pub fn from_status(status: &Status) -> Option<Self> {
        let details = pb::Status::decode(status.details()).ok()?.details;
        let detail = details.iter().find(|detail| detail.type_url == Self::type_url())?;
        Self::decode(detail.value.as_slice()).ok()
    }

    fn plain_trailers(&self) -> MetadataMap {
        let applied = if self.applied() == Applied::No { "no" } else { "maybe" };
        let retry = if self.retry() == Retry::Yes { "yes" } else { "no" };
        let mut trailers = MetadataMap::new();
        for (key, value) in [(REASON_TRAILER, self.reason().short_name()), (APPLIED_TRAILER, applied), (RETRY_TRAILER, retry)] {
            trailers.insert(key, MetadataValue::from_static(value));
        }
        trailers
    }
}

fn truncated(mut message: String) -> String {
    if message.len() > MESSAGE_BYTES_MAX {
        let end = (0..=MESSAGE_BYTES_MAX).rev().find(|end| message.is_char_boundary(*end)).unwrap_or(0);
        message.truncate(end);
    }
    message
}

impl Name for Failure {
    const NAME: &'static str = "Failure";
    const PACKAGE: &'static str = "cairn.v1";

    fn type_url() -> String {
        "type.googleapis.com/cairn.v1.Failure".to_owned()
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        // The message may have been replaced since the failure was created.
        let failure = Failure { message: truncated(failure.message), ..failure };
        let code = code_of(failure.reason());
        let any = |type_url: &str, value: Vec<u8>| prost_types::Any { type_url: type_url.to_owned(), value };
        let info = pb::ErrorInfo {
            reason: failure.reason().short_name().to_owned(),
            domain: ERROR_DOMAIN.to_owned(),
            metadata: Default::default(),
        };
        let mut details = vec![
            any(&Failure::type_url(), failure.encode_to_vec()),
            any("type.googleapis.com/google.rpc.ErrorInfo", info.encode_to_vec()),
        ];
        if let Some(delay) = failure.retry_after() {
            let retry_delay = prost_types::Duration::try_from(delay).ok();
            let retry = pb::RetryInfo { retry_delay };
            details.push(any("type.googleapis.com/google.rpc.RetryInfo", retry.encode_to_vec()));
        }
        // Python's `grpc_status` rejects details whose code or message differs from the status.
        let encoded = pb::Status { code: code.into(), message: failure.message.clone(), details }.encode_to_vec();
        let trailers = failure.plain_trailers();
        Self::with_details_and_metadata(code, failure.message, encoded.into(), trailers)
    }
}

impl From<Invalid> for Failure {
    fn from(invalid: Invalid) -> Self {
        let message = invalid.to_string();
        match invalid {
            Invalid::TooLarge { what, found, limit } => {
                let over_limit = Some(Box::new(v1::OverLimit { what: what.to_owned(), found, limit }));
                Self { over_limit, ..Self::new(Reason::TooLarge, message) }
            }
            _ => Self::new(Reason::Invalid, message),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Conflict { highest, writer, epoch } => Self {
                highest: highest.to_wire(),
                epoch: signed(epoch.0),
                writer_id: writer.as_str().to_owned(),
                ..Self::new(
                    Reason::Conflict,
                    format!("conflict: the journal's highest sequence number is {highest} (writer {writer:?})"),
                )
            },
            Refusal::Fenced { epoch, writer, highest } => Self {
                highest: highest.to_wire(),
                epoch: signed(epoch.0),
                writer_id: writer.as_str().to_owned(),
                ..Self::new(Reason::Fenced, format!("fenced: writer {writer:?} holds the journal at epoch {epoch}"))
            },
            Refusal::EpochMoved { epoch, writer } => Self {
                epoch: signed(epoch.0),
                writer_id: writer.as_str().to_owned(),
                ..Self::new(Reason::EpochMoved, format!("epoch mismatch: the journal is at epoch {epoch} (writer {writer:?})"))
            },
            Refusal::Forgotten => Self::new(
                Reason::Forgotten,
                "the outcome of an earlier attempt is unknown, and this attempt was not applied: the events were permanently \
                 deleted, or `saves_read` or `epoch_read` is too old",
            ),
            Refusal::Overtaken { saves } => Self {
                saves: signed(saves.0),
                ..Self::new(
                    Reason::Overtaken,
                    format!("a snapshot was saved at this sequence number after `saves_read`; the save count is now {saves}"),
                )
            },
            Refusal::UploadIncomplete { chunks } => Self {
                chunks,
                ..Self::new(
                    Reason::UploadIncomplete,
                    format!("the upload is incomplete or does not match `chunks` and `bytes_total`: received {chunks} chunks"),
                )
            },
            Refusal::TooMany { what } => {
                let (what, message, retry_after_millis) = match what {
                    TooMany::Uploads => (
                        v1::TooMany::Uploads,
                        "too many snapshot uploads are in progress: retry later",
                        UPLOADS_RETRY_AFTER_MILLIS,
                    ),
                    TooMany::Snapshots => {
                        (v1::TooMany::Snapshots, "the persistence id has too many snapshots: delete older ones", 0)
                    }
                    TooMany::SnapshotBytes => (v1::TooMany::SnapshotBytes, "the snapshot exceeds the size limit", 0),
                };
                let retry = if what == v1::TooMany::Uploads { Retry::Yes } else { Retry::No };
                Self { too_many: what.into(), retry: retry.into(), retry_after_millis, ..Self::new(Reason::TooMany, message) }
            }
            Refusal::Undeleted => Self::new(
                Reason::Unsafe,
                "the journal has had an undelete, and this deletion may be older; if you mean it, delete again with a client of \
                 release 0.4.0 or later, or with `cairn journal delete-to`",
            ),
            Refusal::Invalid(invalid) => invalid.into(),
            // `Refusal` is non-exhaustive. A variant without a wire reason still means that this attempt was not applied.
            other => Self::new(Reason::Forgotten, format!("rejected: {other:?}")),
        }
    }
}
