//! Readiness reasons, shared by `/readyz`, the gRPC health service and the cluster status.
//!
//! Reasons are sent as text for people, and as a [`NotReadyKind`] for programs.

use std::fmt;

use cairn_machine::ShardId;

use crate::v1::NotReadyKind;

/// One reason why a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotReady {
    /// The node is opening its WAL and state stores. Holds the progress of log replay in percent.
    Recovering(u8),
    /// The node is not a cluster member yet. It is waiting for bootstrap, or for an operator to add it.
    WaitingForCluster,
    /// The node serves no client, because its data directory may be that of another cluster than its listed peers'. Holds the
    /// cause and the remedy.
    UnconfirmedDirectory(String),
    /// The node was removed from every shard. An operator can stop it and delete its files.
    Removed,
    /// The node was removed from this shard but is still needed in others.
    Leaving(ShardId),
    /// The node knows no leader for this shard.
    NoLeader(ShardId),
    /// Divergence: the node's replica of this shard has applied entries that the leader does not have, and has stopped
    /// participating. An operator must decide which history to keep.
    ReplicasDiffer(ShardId),
    /// The node can reach this shard's leader, but the leader cannot reach the node.
    Unreached(ShardId),
    /// The node's replica of this shard is far behind the leader. Holds the lag in entries.
    Lagging(ShardId, u64),
    /// For several seconds the node has been in step with no shard's leader, so linearizable reads on it fail.
    Isolated,
    /// The node's state store of this shard is corrupt. The node keeps serving, and repairs it from a peer.
    Corrupt(ShardId),
    /// Disk stall: syncs, applies or reads are making no progress.
    DiskStalled,
    /// The node rejects writes because its disk is nearly full, or the disks of too many replicas of a shard that it leads are.
    ReadOnly,
    /// The cluster was restored, and rejects writes until a majority of the listed peers are voters.
    TooFewVoters {
        /// The voters of a shard that has too few.
        voters: usize,
        /// A majority of the listed peers.
        needed: usize,
    },
    /// The node's address differs from the one in the membership, which the other members use to reach it.
    WrongAddress {
        /// The address that the node is configured with.
        set: String,
        /// The address recorded in the membership.
        known: String,
    },
    /// The node is shutting down.
    Stopping,
    /// The node hit a fatal error, and the process is about to exit.
    Failed,
    /// The node's tasks ended without a shutdown. Only an application that embeds a node can observe this.
    Ended,
}

impl NotReady {
    /// The reason without its details.
    #[must_use]
    pub fn kind(&self) -> NotReadyKind {
        match self {
            Self::Recovering(_) => NotReadyKind::Recovering,
            Self::WaitingForCluster => NotReadyKind::WaitingForCluster,
            Self::UnconfirmedDirectory(_) => NotReadyKind::UnconfirmedDirectory,
            Self::Removed => NotReadyKind::Removed,
            Self::Leaving(_) => NotReadyKind::Leaving,
            Self::NoLeader(_) => NotReadyKind::NoLeader,
            Self::ReplicasDiffer(_) => NotReadyKind::ReplicasDiffer,
            Self::Unreached(_) => NotReadyKind::Unreached,
            Self::Lagging(..) => NotReadyKind::Lagging,
            Self::Isolated => NotReadyKind::Isolated,
            Self::Corrupt(_) => NotReadyKind::Corrupt,
            Self::DiskStalled => NotReadyKind::DiskStalled,
            Self::ReadOnly => NotReadyKind::ReadOnly,
            Self::TooFewVoters { .. } => NotReadyKind::TooFewVoters,
            Self::WrongAddress { .. } => NotReadyKind::WrongAddress,
            Self::Stopping => NotReadyKind::Stopping,
            Self::Failed | Self::Ended => NotReadyKind::Failed,
        }
    }
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovering(percent) => write!(f, "recovering {percent}%"),
            Self::WaitingForCluster => f.write_str("waiting_for_cluster"),
            Self::UnconfirmedDirectory(why) => write!(f, "unconfirmed_directory ({why})"),
            // The CLI of release 0.3.0 compares the whole text of these two.
            Self::Removed => f.write_str("removed"),
            Self::Leaving(shard) => write!(f, "leaving (shard {shard})"),
            Self::NoLeader(shard) => write!(f, "no_leader (shard {shard})"),
            Self::ReplicasDiffer(shard) => write!(f, "replicas_differ (shard {shard})"),
            Self::Unreached(shard) => write!(f, "unreached (by the leader of shard {shard})"),
            Self::Lagging(shard, entries) => write!(f, "lagging (shard {shard}, {entries} entries)"),
            Self::Isolated => f.write_str("isolated"),
            Self::Corrupt(shard) => write!(f, "corrupt (state store of shard {shard})"),
            Self::DiskStalled => f.write_str("disk_hangs"),
            Self::ReadOnly => f.write_str("read_only (a disk is nearly full)"),
            Self::TooFewVoters { voters, needed } => {
                let remedy = "start the other peers, or take removed ones out of --peers";
                write!(f, "too_few_voters (the restored cluster has {voters}, and writes need {needed}: {remedy})")
            }
            Self::WrongAddress { set, known } => {
                let remedy = "restore that address, or run `cairn cluster set-address`";
                write!(f, "wrong_address (set to {set}, but the membership records {known}: {remedy})")
            }
            Self::Stopping => f.write_str("stopping"),
            Self::Failed => f.write_str("failed"),
            Self::Ended => f.write_str("ended (the runtime that started the node may have shut down)"),
        }
    }
}
