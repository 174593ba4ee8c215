//! Whether a node is ready to serve, and if not, why: the same reasons for `/readyz`, gRPC health and the cluster's status.
//!
//! On the wire a reason is its text, which is therefore spelled here alone: for nodes, and for whoever stands in for one or reads them.

use std::fmt;

use cairn_machine::ShardId;

/// One reason why a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotReady {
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
    /// Its replica of a shard has applied what the leader lacks, and takes no part: an operator decides which history counts.
    ReplicasDiffer(ShardId),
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
    /// Its tasks have ended without a stop: only whoever embeds a node sees that.
    Ended,
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovering(percent) => write!(f, "recovering {percent}%"),
            Self::WaitingForCluster => f.write_str("waiting_for_cluster"),
            Self::Removed => f.write_str("removed"),
            Self::Leaving(shard) => write!(f, "leaving (shard {shard})"),
            Self::NoLeader(shard) => write!(f, "no_leader (shard {shard})"),
            Self::ReplicasDiffer(shard) => write!(f, "replicas_differ (shard {shard})"),
            Self::Unreached(shard) => write!(f, "unreached (by the leader of shard {shard})"),
            Self::Lagging(shard, entries) => write!(f, "lagging (shard {shard}, {entries} entries)"),
            Self::DiskHangs => f.write_str("disk_hangs"),
            Self::ReadOnly => f.write_str("read_only (a disk is nearly full)"),
            Self::WrongAddress { set, known } => write!(f, "wrong_address (set to {set}, the members know {known} for good)"),
            Self::Stopping => f.write_str("stopping"),
            Self::Failed => f.write_str("failed"),
            Self::Ended => f.write_str("ended (as it does with the runtime that started it)"),
        }
    }
}
