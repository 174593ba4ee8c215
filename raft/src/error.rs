//! Errors, classified by what the caller should do next. A rejection by the state machine is a reply, not an error.

use cairn_machine::ShardId;

use crate::identity::NodeInfo;

/// Why a proposal has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not executed: retry at the leader. If no leader is given, an election is in progress or the leader has no lease yet; retry
    /// shortly.
    #[error("this node does not lead the shard")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeInfo>,
    },
    /// The proposal may have been applied, or may still be. Only a retry, made idempotent by its sequence numbers, can determine
    /// which.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
    /// Not executed: this node is shutting down.
    #[error("the shard is closed on this node")]
    Stopped,
    /// Not executed: too many proposals are in flight.
    #[error("too many proposals are in flight")]
    Overloaded,
}

/// Why a read barrier failed. A read can always be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader could be reached. Retry here or at `leader`.
    #[error("no leader with a quorum responded")]
    NoLeader {
        /// The leader, if known.
        leader: Option<NodeInfo>,
    },
    /// The deadline passed before this replica had applied the read index.
    #[error("the replica did not catch up before the deadline")]
    Deadline,
    /// This node is shutting down.
    #[error("the shard is closed on this node")]
    Stopped,
    /// This replica is inconsistent: it lost acknowledged entries or is ahead of a leader. This lasts until the node stops; use
    /// another node.
    #[error("{reason}")]
    Inconsistent {
        /// How the inconsistency was detected.
        reason: String,
    },
    /// Too many reads are waiting.
    #[error("too many reads are waiting")]
    Overloaded,
}

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    /// The change is not allowed. Retrying does not help.
    #[error("{reason}")]
    Refused {
        /// The reason, for the operator.
        reason: String,
    },
    /// Not executed: retry at the leader, or once there is one.
    #[error("no leader accepted the change")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeInfo>,
    },
    /// Another change is in progress, or the node has not caught up. Retry later.
    #[error("try again later: {reason}")]
    Busy {
        /// The reason, for the operator.
        reason: String,
    },
    /// The change may have been applied. Check the membership.
    #[error("the outcome of the change is unknown: {reason}")]
    Unknown {
        /// The reason, for the operator.
        reason: String,
    },
    /// This node is shutting down.
    #[error("the shard is closed on this node")]
    Stopped,
}

/// Why a shard could not be opened. The node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The state store is lost and no peer provided a checkpoint.
    #[error(
        "shard {shard}: the state store is lost (applied {applied:?}, log purged up to {purged}) and no peer provided a \
         checkpoint: {reason}. Start the other nodes and try again; if none has the store, restore a backup"
    )]
    StoreLost {
        /// The shard.
        shard: ShardId,
        /// The state store's applied index.
        applied: Option<u64>,
        /// The last index purged from the log.
        purged: u64,
        /// Why each attempt failed.
        reason: String,
    },
    /// The settings are invalid.
    #[error("shard {shard}: {reason}")]
    Settings {
        /// The shard.
        shard: ShardId,
        /// What is wrong.
        reason: String,
    },
    /// The log or the state store failed.
    #[error("shard {shard}: open: {reason}")]
    Failed {
        /// The shard.
        shard: ShardId,
        /// What failed.
        reason: String,
    },
}

/// A shard's Raft core has stopped and cannot recover within the process. The node must exit, and should be restarted unless
/// [`is_permanent`](Self::is_permanent) is set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("shard {shard} stopped: {reason}")]
pub struct Fatal {
    /// The shard.
    pub shard: ShardId,
    /// The cause.
    pub reason: String,
    /// Whether the failure is permanent: the data directory has lost acknowledged entries and must not be used again.
    pub is_permanent: bool,
}
