//! Whether a node is ready to serve, and if not, why: the same reasons for `/readyz`, gRPC health and the cluster's status.

use std::fmt;

use cairn_machine::ShardId;

/// One reason why a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NotReady {
    /// It opens its log and tables, and is so many percent done with applying its log again.
    Recovering(u8),
    /// It is no member of a cluster yet: founders form it, or an operator adds this node.
    WaitingForCluster,
    /// It was removed from every shard: an operator can stop it, and delete its files.
    Removed,
    /// It was removed from a shard, and is needed in others yet.
    Leaving(ShardId),
    /// A shard has no leader that this node knows.
    NoLeader(ShardId),
    /// This node reaches a shard's leader, and the leader does not reach it.
    Unreached(ShardId),
    /// A shard on this node is far behind its leader.
    Lagging(ShardId, u64),
    /// Its syncs, applies or reads stand still.
    DiskHangs,
    /// It takes no writes: its disk is nearly full, or too many of a shard's that it leads.
    ReadOnly,
    /// The other members know it by another address, and look for it there.
    WrongAddress {
        /// Where it is.
        set: String,
        /// As the members know it.
        known: String,
    },
    /// It is stopping.
    Stopping,
    /// Something broke; the process is about to end.
    Failed,
}

/// Whether a node with these reasons is not where its members know it, and does not follow a leader either.
pub(crate) fn may_be_a_copy(reasons: &[NotReady]) -> bool {
    use NotReady::{Lagging, NoLeader, Removed, Unreached, WaitingForCluster, WrongAddress};
    reasons.iter().any(|reason| matches!(reason, WrongAddress { .. }))
        && reasons.iter().any(|reason| matches!(reason, NoLeader(_) | Unreached(_) | Lagging(..) | Removed | WaitingForCluster))
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovering(percent) => write!(f, "recovering {percent}%"),
            Self::WaitingForCluster => f.write_str("waiting_for_cluster"),
            Self::Removed => f.write_str("removed"),
            Self::Leaving(shard) => write!(f, "leaving (shard {shard})"),
            Self::NoLeader(shard) => write!(f, "no_leader (shard {shard})"),
            Self::Unreached(shard) => write!(f, "unreached (by the leader of shard {shard})"),
            Self::Lagging(shard, entries) => write!(f, "lagging (shard {shard}, {entries} entries)"),
            Self::DiskHangs => f.write_str("disk_hangs"),
            Self::ReadOnly => f.write_str("read_only (a disk is nearly full)"),
            Self::WrongAddress { set, known } => write!(f, "wrong_address (set to {set}, the members know {known} for good)"),
            Self::Stopping => f.write_str("stopping"),
            Self::Failed => f.write_str("failed"),
        }
    }
}
