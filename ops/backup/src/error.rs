//! The crate's error type. Object names are relative to the archive's URL.

use uuid::Uuid;

/// Why an archive could not be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL or the credentials are unusable, or the store lacks a required feature.
    #[error("{0}")]
    InvalidTarget(String),
    /// A request to the store failed, also when it was repeated.
    #[error("{action} {object}: {}", with_causes(cause))]
    Store {
        /// What the request was meant to do.
        action: &'static str,
        /// The object or prefix.
        object: String,
        /// The last failure.
        cause: Box<object_store::Error>,
    },
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] cairn_client::Error),
    /// The target holds no archive.
    #[error("there is no archive here; check the URL")]
    NoArchive,
    /// The archive has no restore point yet.
    #[error("the archive has no restore point, because its first backup has not completed")]
    NoRestorePoint,
    /// Every restore point is later than the requested time.
    #[error("the oldest restore point is later than the requested time")]
    TooEarly {
        /// The time of the oldest restore point.
        oldest: cairn_machine::Timestamp,
    },
    /// An object is corrupt, truncated or from another archive.
    #[error("object {object} {reason}")]
    Corrupt {
        /// The object's name.
        object: String,
        /// Completes "the object ...".
        reason: String,
    },
    /// An object that the archive needs does not exist.
    #[error("object {object} is missing")]
    Missing {
        /// The object's name.
        object: String,
    },
    /// An agent deleted an object while it was being read.
    #[error("object {object} was pruned during the read; choose a later restore point, or stop the agent")]
    Pruned {
        /// The object's name.
        object: String,
    },
    /// An object was written by a later release.
    #[error(
        "object {object} has format version {version}, but this build reads up to {}; upgrade it",
        crate::format::envelope::VERSION
    )]
    NewerVersion {
        /// The object's name.
        object: String,
        /// Its format version.
        version: u16,
    },
    /// The archive belongs to another cluster.
    #[error(
        "object {} belongs to cluster {archive}, but this is cluster {cluster}; give each cluster its own URL, also a restored one",
        crate::format::Name::Header
    )]
    OtherCluster {
        /// The cluster that the archive holds.
        archive: Uuid,
        /// The cluster that the agent is connected to.
        cluster: Uuid,
    },
    /// The cluster has the archive's cluster id, but not its history.
    #[error(
        "the log of shard {shard} does not continue object {object}: the cluster was created anew or rolled back under the same id; \
         restore it from this archive, or back it up to a new URL"
    )]
    OtherHistory {
        /// The archive's last increment.
        object: String,
        /// The shard that differs.
        shard: u16,
    },
    /// Another agent has written to the archive.
    #[error("another agent has written object {object}; run one agent for each URL")]
    SecondAgent {
        /// The object that the other agent wrote.
        object: String,
    },
    /// The agent's own last increment no longer exists.
    #[error("object {object} has disappeared: it was deleted, or another agent has taken over")]
    LastIncrementMissing {
        /// The increment.
        object: String,
    },
    /// The whole archive is gone. A running agent waits for it to return.
    #[error("the archive has disappeared; mount its volume again, or stop the agent and run `cairn backup create --new-archive`")]
    ArchiveMissing,
}

/// HTTP errors leave their cause, such as an untrusted certificate, out of their own message.
fn with_causes(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(std::error::Error::source(error), |cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    if text.contains("UnknownIssuer") {
        text.push_str("; set AWS_CA_BUNDLE to a PEM file with the server's certificate authority");
    }
    text
}

impl Error {
    pub(crate) fn corrupt(object: impl ToString, reason: impl Into<String>) -> Self {
        Self::Corrupt { object: object.to_string(), reason: reason.into() }
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Store { .. } | Self::Cluster(_)) && !self.is_access_refused()
    }

    /// Whether the cluster refused the agent's credentials, or its call.
    pub(crate) fn is_access_refused(&self) -> bool {
        matches!(self, Self::Cluster(cairn_client::Error::Unauthenticated { .. } | cairn_client::Error::Denied { .. }))
    }
}
