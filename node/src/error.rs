//! Startup errors and fatal runtime errors.

mod identity;
pub(crate) mod rpc_error;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::ShardId;
use cairn_raft::Fatal;
use cairn_storage::log::LogError;
use cairn_storage::{EngineError, StoreError};
use tokio::sync::watch;

use crate::settings::Problem;

pub use identity::IdentityError;

/// How the error for a WAL without any files describes it.
pub(crate) const WAL_MISSING: &str = "the file is missing, like the rest of the WAL";
/// What the restore marker means, with the remedy.
pub(crate) const RESTORE_INCOMPLETE: &str =
    "it holds an incomplete restore, which cannot be used or resumed; delete its contents and run `cairn restore` again";
/// The remedy for a data directory that cannot be used again.
const REPLACE: &str = ". If the other nodes have a quorum, empty the data directory. A node with --peers then rejoins by itself. \
    Start any other with --join, a new node.id and no cluster.founders, and run `cairn cluster replace OLD_ID PEER_ADDRESS`. \
    Without a quorum, keep the files and use `cairn restore`";

fn remedy_if(is_corruption: bool) -> &'static str {
    if is_corruption { REPLACE } else { "" }
}

fn log_remedy(error: &LogError) -> String {
    match error {
        LogError::Corrupt { what, .. } if what == WAL_MISSING => format!(
            ". If `log` has its own disk, check that it is mounted, and restart. Go on only if the WAL is lost for good{REPLACE}"
        ),
        LogError::Corrupt { .. } => REPLACE.to_owned(),
        LogError::UnsupportedVersion { .. } => ": run the release that wrote it, or a later one".to_owned(),
        LogError::Io { .. } => "; check the disk, its free space and the permissions".to_owned(),
        _ => String::new(),
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid.
    #[error("settings: {}", problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Settings {
        /// All problems found.
        problems: Vec<Problem>,
    },
    /// The data directory cannot be created or is locked. The holder is another process, or a node in this process that has not
    /// been shut down and dropped.
    #[error("data directory {}: {error}", dir.display())]
    Directory {
        /// Path of the directory.
        dir: PathBuf,
        /// The OS error.
        error: io::Error,
    },
    /// The identity file is corrupt, or the data directory belongs to another node.
    #[error("{0}{remedy}", remedy = remedy_if(matches!(.0, IdentityError::Corrupt { .. })))]
    Identity(#[from] IdentityError),
    /// The data directory is quarantined because it lost acknowledged entries. Wipe it and replace the node under a new id.
    #[error("the data directory is quarantined and must not be used again (see {}): {reason}{REPLACE}", path.display())]
    Quarantined {
        /// Path of the quarantine marker.
        path: PathBuf,
        /// What was lost.
        reason: String,
    },
    /// The data directory was left by a restore that did not finish.
    #[error("data directory {}: {}", dir.display(), RESTORE_INCOMPLETE)]
    RestoreIncomplete {
        /// Path of the directory.
        dir: PathBuf,
    },
    /// A listener cannot be bound.
    #[error("cannot listen on {address}: {error}; use a free port on an address of this machine")]
    Listen {
        /// The listen address.
        address: String,
        /// The OS error.
        error: io::Error,
    },
    /// The WAL cannot be opened.
    #[error("cannot open the WAL: {0}{remedy}", remedy = log_remedy(.0))]
    Log(#[from] LogError),
    /// The WAL thread cannot be spawned.
    #[error("cannot start the WAL thread: {0}")]
    LogThread(io::Error),
    /// The thread that reads certificate, access control and secret files cannot be spawned.
    #[error("cannot start the thread that reads configuration files: {0}")]
    ReloadThread(io::Error),
    /// The threads for client connections cannot be spawned.
    #[error("cannot start the threads for clients: {0}; lower limits.client_threads")]
    ClientThreads(io::Error),
    /// The engine cannot be opened.
    #[error("cannot open the state store: {0}")]
    Engine(#[from] EngineError),
    /// A shard's state store cannot be opened.
    #[error("cannot open the state store: {0}")]
    Store(#[from] StoreError),
    /// A shard cannot be opened.
    #[error(transparent)]
    Shard(#[from] cairn_raft::StartError),
    /// The WAL or an open shard failed while other shards were being opened.
    #[error(transparent)]
    Failed(Failed),
    /// The directory has an identity from a bootstrap that an earlier release did not finish. The start continues with a new one.
    #[doc(hidden)]
    #[error("the data directory holds an unfinished bootstrap")]
    UnfinishedBootstrap,
}

impl StartError {
    pub(crate) fn of_dir(dir: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Directory { dir: dir.to_owned(), error }
    }

    /// Whether this is a configuration error, which different settings could fix.
    #[must_use]
    pub fn is_of_settings(&self) -> bool {
        matches!(
            self,
            Self::Settings { .. }
                | Self::Directory { .. }
                | Self::RestoreIncomplete { .. }
                | Self::Identity(
                    IdentityError::Mismatch { .. }
                        | IdentityError::OtherName { .. }
                        | IdentityError::Foreign { .. }
                        | IdentityError::Nested { .. }
                )
                | Self::Log(LogError::Unusable { .. })
                | Self::Listen { .. }
        )
    }

    /// Whether stored data is corrupt or lost.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        if let Self::Failed(failed) = self {
            return failed.is_corruption();
        }
        matches!(
            self,
            Self::Identity(IdentityError::Corrupt { .. })
                | Self::Quarantined { .. }
                | Self::Log(LogError::Corrupt { .. })
                | Self::Engine(EngineError::Corrupt { .. })
                | Self::Store(StoreError::Corrupt { .. })
                | Self::Shard(cairn_raft::StartError::StoreLost { .. })
        )
    }
}

/// Why a shard's digest could not be computed. The call has no side effects.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    /// The cluster has no such shard.
    #[error("the cluster has no shard {0}")]
    NoSuchShard(ShardId),
    /// The shard's state store cannot be read.
    #[error("cannot read the state store: {0}")]
    Store(#[from] StoreError),
}

/// A fatal error of a running node. The process must exit.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failed {
    /// A WAL write or fsync failed.
    #[error("the WAL failed: {0}; check the disk and restart the node")]
    Log(LogError),
    /// A shard's Raft core stopped, or its state store failed.
    #[error(transparent)]
    Shard(Fatal),
    /// The node had waited for its cluster, and then failed to start.
    #[error(transparent)]
    Start(Arc<StartError>),
    /// An essential task panicked. The panic message gives the location.
    #[error("a task of the node panicked")]
    Panicked,
    /// A port's server stopped.
    #[error("the server on the {port} port stopped: {reason}")]
    Port {
        /// Name of the port.
        port: &'static str,
        /// Why it stopped.
        reason: String,
    },
}

impl Failed {
    /// Whether stored data is corrupt or lost.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Start(error) => error.is_corruption(),
            _ => matches!(self, Self::Log(LogError::Corrupt { .. }) | Self::Shard(Fatal { is_permanent: true, .. })),
        }
    }

    /// Publishes this failure. Only the first is kept, because later ones may be consequences of it.
    pub(crate) fn report(self, failed: &watch::Sender<Option<Self>>) {
        let text = self.to_string();
        let is_first = failed.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(self);
            is_first
        });
        if is_first {
            tracing::error!(failure = text, "fatal error; the node must stop");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_is_kept() {
        let (sender, failed) = watch::channel(None);
        for port in ["peer", "client"] {
            Failed::Port { port, reason: "it ended".to_owned() }.report(&sender);
        }
        assert!(matches!(&*failed.borrow(), Some(Failed::Port { port: "peer", .. })));
    }
}
