//! Why a node did not start, and why a running one cannot go on.

use std::io;
use std::path::PathBuf;

use cairn_machine::ShardId;
use cairn_raft::{BirthError, Fatal};
use cairn_storage::log::LogError;
use cairn_storage::{EngineError, StoreError};
use tokio::sync::watch;

use crate::data_dir::identity::IdentityError;
use crate::settings::Problem;

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings cannot be started with.
    #[error("settings: {}", problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Settings {
        /// Everything that is wrong.
        problems: Vec<Problem>,
    },
    /// The data directory cannot be used: another process holds it, or a node of this process that is not dropped yet, or was not shut
    /// down; or it cannot be made.
    #[error("data directory {}: {error}", dir.display())]
    Directory {
        /// Which.
        dir: PathBuf,
        /// What the system said.
        error: io::Error,
    },
    /// The data directory is another node's, or damaged.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data directory has lost what its node had acknowledged. It must be wiped, and the node replaced under a new id.
    #[error("the data directory must not be used again, as {} says: {reason}", path.display())]
    Condemned {
        /// The file that says so.
        path: PathBuf,
        /// What was lost.
        reason: String,
    },
    /// An address cannot be listened at.
    #[error("listen at {address}: {error}")]
    Listen {
        /// Which.
        address: String,
        /// What the system said.
        error: io::Error,
    },
    /// The log cannot be opened.
    #[error("open the log: {0}")]
    Log(#[from] LogError),
    /// The system gives no thread for the log.
    #[error("start a thread for the log: {0}")]
    LogThread(io::Error),
    /// The engine cannot be opened.
    #[error("open the tables: {0}")]
    Engine(#[from] EngineError),
    /// The tables of a shard cannot be opened.
    #[error("open the tables: {0}")]
    Tables(#[from] StoreError),
    /// A shard cannot be opened.
    #[error(transparent)]
    Shard(#[from] cairn_raft::StartError),
    /// What was open already has broken while other shards were opened.
    #[error(transparent)]
    Failed(Failed),
}

impl StartError {
    /// Whether the settings are at fault: with others it could start.
    #[must_use]
    pub fn is_of_settings(&self) -> bool {
        matches!(
            self,
            Self::Settings { .. }
                | Self::Directory { .. }
                | Self::Identity(IdentityError::Mismatch { .. } | IdentityError::Nested { .. })
                | Self::Log(LogError::Unusable { .. })
                | Self::Listen { .. }
        )
    }

    /// Whether what is stored is damaged, or has lost what it must hold.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        if let Self::Failed(failed) = self {
            return failed.is_damage();
        }
        matches!(
            self,
            Self::Identity(IdentityError::Damaged { .. })
                | Self::Condemned { .. }
                | Self::Log(LogError::Damaged { .. })
                | Self::Engine(EngineError::Damaged { .. })
                | Self::Tables(StoreError::Damaged { .. })
                | Self::Shard(cairn_raft::StartError::TablesLost { .. })
        )
    }
}

/// Why there is no digest of a shard. Nothing happened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    /// The cluster has no such shard.
    #[error("shard {0} is not one of the cluster's")]
    NoSuchShard(ShardId),
    /// Its tables cannot be read.
    #[error("read the tables: {0}")]
    Tables(#[from] StoreError),
}

/// Why a running node cannot go on: the process must end.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failed {
    /// The log broke: a write or a sync failed.
    #[error("the log broke: {0}")]
    Log(LogError),
    /// A shard's core stopped, or its tables broke.
    #[error(transparent)]
    Shard(Fatal),
    /// The cluster cannot be formed with this node.
    #[error(transparent)]
    Birth(BirthError),
    /// A task that the node needs has panicked; the panic's own message says where.
    #[error("a task of the node panicked")]
    Panicked,
    /// A port is not served any more.
    #[error("the {port} port is not served any more: {reason}")]
    Port {
        /// Which.
        port: &'static str,
        /// Why.
        reason: String,
    },
}

impl Failed {
    /// Whether what is stored is damaged, or has lost what it must hold.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Log(LogError::Damaged { .. }) | Self::Shard(Fatal { is_lasting: true, .. }))
    }

    /// Tells why the node cannot go on. The first cause stands: what breaks after it may only follow from it.
    pub(crate) fn tell(self, failed: &watch::Sender<Option<Self>>) {
        let text = self.to_string();
        let is_first = failed.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(self);
            is_first
        });
        if is_first {
            tracing::error!(failure = text, "the node cannot go on");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_breaks_first_is_why_the_node_cannot_go_on() {
        let (sender, failed) = watch::channel(None);
        for port in ["peer", "client"] {
            Failed::Port { port, reason: "it ended".to_owned() }.tell(&sender);
        }
        assert!(matches!(&*failed.borrow(), Some(Failed::Port { port: "peer", .. })));
    }
}
