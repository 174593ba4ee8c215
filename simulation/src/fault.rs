//! Faults as data. A plan generates them or a user scripts them, and the simulator injects them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::faults::disk::{Access, Moment};

/// A node rejects writes while its disk has fewer free bytes than this.
pub(crate) const NEARLY_FULL_BYTES: u64 = 20_000;
/// WAL segment size. This is the smallest allowed; with larger segments, fewer runs would fill one.
pub(crate) const SEGMENT_BYTES: u32 = 8 * 1024 * 1024;
/// Longer than any run.
pub(crate) const INDEFINITE: Duration = Duration::from_secs(100_000);

/// Selects the node that a fault targets. It is resolved when the fault starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Who {
    /// The node with this id.
    Node(u64),
    /// The leader of this shard, or any running node if there is none. In a scripted test without a swarm, a leader that is
    /// already partitioned, paused, stalled or stopping does not count: [wait for the next leader](crate::Cluster::leader) to
    /// target that one.
    Leader(u16),
    /// The first running node that does not lead this shard. A scripted test skips nodes that are already partitioned, paused,
    /// stalled or stopping.
    Follower(u16),
}

/// The shape of a network partition around the target node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cut {
    /// The node is disconnected from all other nodes and clients, in both directions.
    Isolate,
    /// The node can receive but not send.
    Mute,
    /// The node can send but not receive.
    Deaf,
    /// Only the link between the node and the next one is cut.
    Pair,
    /// Only the link between the node and the one with this id is cut. Any partition can be composed of these.
    Link(u64),
    /// The other nodes are split into two halves, and only this node reaches both.
    Bridge,
    /// The node is disconnected from the other nodes, but not from clients.
    FromNodes,
    /// The largest possible minority, starting at this node, is disconnected from the other nodes: two of five, or three of
    /// seven. Clients reach both sides.
    Minority,
}

impl Cut {
    /// The smallest cluster in which this partition has its intended effect.
    pub(crate) fn nodes_min(self) -> usize {
        match self {
            Self::Isolate | Self::Mute | Self::Deaf => 1,
            Self::Pair | Self::Link(_) | Self::FromNodes => 2,
            Self::Bridge | Self::Minority => 3,
        }
    }
}

/// The kind of data loss with which a node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loss {
    /// An empty disk, under the node's old id. The node must not participate, and is replaced.
    Wiped,
    /// A stale copy of all its files. If a leader remembers that the node had more, it must stop with an error, and is replaced.
    /// Otherwise it is indistinguishable from a slow node and continues as one.
    Old,
    /// A stale copy of one file. The node must report or repair the corruption, and is replaced.
    OldFile,
    /// Another node's files. The node must refuse to start until its own are restored.
    Foreign,
    /// Its WAL without its state store. The node must rebuild the store from the WAL or fetch it from a peer.
    Tables,
    /// One flipped bit. The node must report or repair the corruption, and is replaced.
    Flipped,
    /// One truncated file. The requirements are the same as for a flipped bit.
    Truncated,
}

impl Loss {
    /// Whether the node may have to be replaced.
    pub(crate) fn needs_replacement(self) -> bool {
        !matches!(self, Self::Foreign | Self::Tables)
    }

    /// Whether the loss corrupts only some of the files.
    pub(crate) fn is_corruption(self) -> bool {
        matches!(self, Self::OldFile | Self::Flipped | Self::Truncated | Self::Tables)
    }
}

/// A fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The node is killed. A power failure also loses an arbitrary subset of its unsynced writes.
    Crash {
        /// The target node.
        who: Who,
        /// Whether its machine loses power.
        power_cut: bool,
    },
    /// All nodes are killed simultaneously.
    CrashAll {
        /// Whether the machines lose power.
        power_cut: bool,
    },
    /// A majority of the nodes is killed simultaneously, leaving the rest without a quorum.
    CrashQuorum {
        /// Whether their machines lose power.
        power_cut: bool,
    },
    /// The node shuts down gracefully, as for an upgrade. In a scripted test it stays down for the duration of the fault.
    Stop {
        /// The target node.
        who: Who,
    },
    /// The cut links drop all traffic. Their connections stay dead after the partition heals.
    Partition {
        /// The target node.
        who: Who,
        /// The links to cut.
        cut: Cut,
    },
    /// A client is disconnected from all nodes, in both directions.
    ClientCutOff {
        /// The client's number, from 1. In a user's test, closures are numbered in the order in which they were added, and the
        /// one passed to `run` is last.
        client: u16,
    },
    /// A partition that turns on and off every 500 ms.
    Flap {
        /// The target node.
        who: Who,
        /// The links to cut.
        cut: Cut,
    },
    /// The node's links hold all traffic, and deliver it when the fault ends.
    Hold {
        /// The target node.
        who: Who,
    },
    /// The node's links have high latency.
    SlowLinks {
        /// The target node.
        who: Who,
        /// The maximum latency.
        latency_max: Duration,
    },
    /// The next disk access of this kind fails, once.
    DiskError {
        /// The target node.
        who: Who,
        /// The kind of access.
        access: Access,
    },
    /// The disk is slow.
    SlowDisk {
        /// The target node.
        who: Who,
        /// The maximum latency of an fsync.
        sync_max: Duration,
    },
    /// The WAL's disk stalls. On half of the machines, the state store is on the same disk.
    StuckDisk {
        /// The target node.
        who: Who,
    },
    /// The disk has limited free space: either so little that the node rejects writes, or enough that some file later runs out of
    /// space.
    FullDisk {
        /// The target node.
        who: Who,
        /// The free space, in bytes.
        bytes: u64,
    },
    /// The machine loses power, and one location in its WAL reads as corrupt for the duration of the fault. The node must refuse
    /// to start. The location is never in the last frame, where corruption is indistinguishable from a torn write.
    DamagedLog {
        /// The target node.
        who: Who,
        /// Whether the file is truncated at that location. Otherwise one bit is flipped.
        is_cut: bool,
    },
    /// The node's wall clock jumps.
    ClockJump {
        /// The target node.
        who: Who,
        /// The size of the jump in microseconds, which may be negative.
        micros: i64,
    },
    /// Leadership of every shard is transferred.
    HandOver,
    /// A spare node is added to the cluster.
    Add,
    /// A node is removed permanently, provided that three nodes remain, two of them initial members. Clients start out knowing
    /// only the initial members.
    Remove {
        /// The target node.
        who: Who,
    },
    /// A spare node replaces a member, provided that two initial members remain.
    Replace {
        /// The node to replace.
        who: Who,
    },
    /// Every node shuts down gracefully and restarts, one at a time. A script fails if it heals or ends before this finishes. Use
    /// [`Cluster::ready`](crate::Cluster::ready) to wait for it.
    RollingRestart,
    /// A node goes down and restarts with lost or corrupt files. It goes down when the fault's duration ends, and loses its files
    /// a few seconds later, once the other nodes hold what it held. A script fails if it heals or ends before that.
    Loss {
        /// The target node.
        who: Who,
        /// The kind of loss.
        loss: Loss,
    },
    /// The node is paused: its Raft groups and its disk make no progress, and its network traffic is held.
    Pause {
        /// The target node.
        who: Who,
    },
    /// The clock that drives the node's Raft timers runs fast or slow.
    ClockRate {
        /// The target node.
        who: Who,
        /// The rate relative to simulated time, in thousandths.
        thousandths: u32,
    },
    /// Every connection of the node is reset in the middle of a message.
    Reset {
        /// The target node.
        who: Who,
        /// The maximum number of bytes of the message that are still delivered.
        bytes_sent_max: usize,
    },
    /// The node's responses to clients are lost.
    LostAnswers {
        /// The target node.
        who: Who,
    },
    /// Senders see their connections to the node fail, and may retry on new ones. The original requests are still delivered when
    /// the fault ends.
    LateDelivery {
        /// The target node.
        who: Who,
    },
    /// The node's links have latency spikes that last 500 ms each.
    Spikes {
        /// The target node.
        who: Who,
        /// The maximum latency.
        latency_max: Duration,
    },
    /// The node crashes during a disk access. Nothing that it does afterwards reaches the disk.
    DiesIn {
        /// The target node.
        who: Who,
        /// The kind of access.
        access: Access,
        /// Whether it crashes before or after the access takes effect.
        moment: Moment,
        /// The number of such accesses that succeed first.
        calls_before: u64,
        /// Whether its machine loses power.
        power_cut: bool,
    },
    /// The node's state store accepts `flushes` more flushes, then fails as in a power failure.
    DiesInFlush {
        /// The target node.
        who: Who,
        /// The number of flushes that succeed first.
        flushes: u64,
    },
    /// Commands that other nodes forward to the node are delayed until the fault ends. Meanwhile leadership moves to other nodes,
    /// and returns to this one after about 1.5 s.
    LateForwarding {
        /// The target node.
        who: Who,
    },
    /// The node reads the requests of its peers late, but the responses to its own requests on time. A follower then learns a
    /// read index before it has the entries.
    LateAppends {
        /// The target node.
        who: Who,
        /// The maximum delay.
        delay_max: Duration,
    },
}

impl Fault {
    /// The target node, or `None` if the fault has no single target.
    pub(crate) fn who(&self) -> Option<Who> {
        match *self {
            Self::Crash { who, .. }
            | Self::Stop { who }
            | Self::Partition { who, .. }
            | Self::Flap { who, .. }
            | Self::Hold { who }
            | Self::SlowLinks { who, .. }
            | Self::DiskError { who, .. }
            | Self::SlowDisk { who, .. }
            | Self::StuckDisk { who }
            | Self::FullDisk { who, .. }
            | Self::DamagedLog { who, .. }
            | Self::ClockJump { who, .. }
            | Self::Pause { who }
            | Self::Remove { who }
            | Self::Replace { who }
            | Self::Loss { who, .. }
            | Self::ClockRate { who, .. }
            | Self::Reset { who, .. }
            | Self::LostAnswers { who }
            | Self::LateDelivery { who }
            | Self::LateForwarding { who }
            | Self::LateAppends { who, .. }
            | Self::Spikes { who, .. }
            | Self::DiesIn { who, .. }
            | Self::DiesInFlush { who, .. } => Some(who),
            Self::CrashAll { .. }
            | Self::CrashQuorum { .. }
            | Self::ClientCutOff { .. }
            | Self::HandOver
            | Self::Add
            | Self::RollingRestart => None,
        }
    }

    /// Whether the fault is in effect for its whole duration, rather than at one instant.
    pub(crate) fn is_lasting(&self) -> bool {
        !self.is_instantaneous() && self.is_guaranteed()
    }

    /// Whether it acts once on a running node.
    pub(crate) fn is_instantaneous(&self) -> bool {
        matches!(self, Self::Crash { .. } | Self::Stop { .. } | Self::Reset { .. })
    }

    /// The name of the fault's kind, as used in reports.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Crash { power_cut: false, .. } => "kill",
            Self::Crash { power_cut: true, .. } => "power cut",
            Self::CrashAll { .. } => "all down",
            Self::CrashQuorum { .. } => "quorum lost",
            Self::Stop { .. } => "stop",
            Self::Partition { cut: Cut::Isolate, .. } => "partition",
            Self::Partition { cut: Cut::Mute | Cut::Deaf, .. } => "one-way partition",
            Self::Partition { cut: Cut::Pair | Cut::Link(_) | Cut::FromNodes, .. } => "partial partition",
            Self::Partition { cut: Cut::Bridge, .. } => "bridge",
            Self::Partition { cut: Cut::Minority, .. } => "minority apart",
            Self::ClientCutOff { .. } => "client cut off",
            Self::Flap { .. } => "flapping",
            Self::Hold { .. } => "hold",
            Self::SlowLinks { .. } => "slow links",
            Self::DiskError { access: Access::Read, .. } => "read error",
            Self::DiskError { access: Access::Write, .. } => "write error",
            Self::DiskError { access: Access::Sync, .. } => "sync error",
            Self::SlowDisk { .. } => "slow disk",
            Self::StuckDisk { .. } => "stuck disk",
            Self::FullDisk { bytes: ..NEARLY_FULL_BYTES, .. } => "full disk",
            Self::FullDisk { .. } => "filling disk",
            Self::DamagedLog { .. } => "damaged log",
            Self::ClockJump { .. } => "clock jump",
            Self::HandOver => "hand over",
            Self::Add => "add",
            Self::Remove { .. } => "remove",
            Self::Replace { .. } => "replace",
            Self::RollingRestart => "rolling restart",
            Self::Loss { loss, .. } => Self::kind_of_loss(*loss),
            Self::Pause { .. } => "pause",
            Self::ClockRate { .. } => "clock rate",
            Self::Reset { .. } => "reset",
            Self::LostAnswers { .. } => "lost answers",
            Self::LateDelivery { .. } => "late delivery",
            Self::LateForwarding { .. } => "late forwarding",
            Self::LateAppends { .. } => "late appends",
            Self::Spikes { .. } => "latency spikes",
            Self::DiesIn { access: Access::Read, .. } => "death in a read",
            Self::DiesIn { access: Access::Write, .. } => "death in a write",
            Self::DiesIn { access: Access::Sync, .. } => "death in a sync",
            Self::DiesInFlush { .. } => "death in a flush",
        }
    }

    /// The name of a loss's kind, as used in reports.
    pub(crate) fn kind_of_loss(loss: Loss) -> &'static str {
        match loss {
            Loss::Wiped => "wiped disk",
            Loss::Old => "old files",
            Loss::OldFile => "old file",
            Loss::Foreign => "foreign files",
            Loss::Tables => "lost tables",
            Loss::Flipped => "bit flip",
            Loss::Truncated => "truncation",
        }
    }

    /// Whether the fault always takes effect on a running cluster. Membership changes depend on earlier ones, WAL corruption
    /// needs a running node, and the call that a deferred fault waits for may never happen.
    pub(crate) fn is_guaranteed(&self) -> bool {
        !matches!(self, Self::Add | Self::Remove { .. } | Self::Replace { .. } | Self::DamagedLog { .. }) && !self.is_deferred()
    }

    /// Whether the fault is deferred: it waits for a call or a cluster state before it takes effect.
    pub(crate) fn is_deferred(&self) -> bool {
        matches!(self, Self::Loss { .. } | Self::DiskError { .. } | Self::DiesIn { .. } | Self::DiesInFlush { .. })
            || self.fills_disk()
    }

    /// Whether it leaves enough free space that it has no effect until more is written.
    pub(crate) fn fills_disk(&self) -> bool {
        matches!(self, Self::FullDisk { bytes: NEARLY_FULL_BYTES.., .. })
    }

    /// Whether it affects a disk.
    #[cfg(test)]
    pub(crate) fn affects_disk(&self) -> bool {
        matches!(
            self,
            Self::DiskError { .. }
                | Self::SlowDisk { .. }
                | Self::StuckDisk { .. }
                | Self::FullDisk { .. }
                | Self::DamagedLog { .. }
                | Self::Loss { .. }
                | Self::DiesIn { .. }
                | Self::DiesInFlush { .. }
                | Self::Crash { power_cut: true, .. }
                | Self::CrashAll { power_cut: true }
                | Self::CrashQuorum { power_cut: true }
        )
    }
}

/// A fault with its start time and duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduled {
    /// The start time, since the start of the run.
    pub at: Duration,
    /// The duration. A crashed node stays down this long.
    pub lasts: Duration,
    /// The fault to inject.
    pub fault: Fault,
}
