//! What goes wrong in a world, as data: drawn by a plan or written by a user, carried out by the world.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::faults::disk::{Access, Moment};

/// A node takes no writes while its disk has fewer bytes left.
pub(crate) const NEARLY_FULL_BYTES: u64 = 20_000;
/// What a segment of a node's log takes: no less can be set, and of larger ones fewer worlds would fill any.
pub(crate) const SEGMENT_BYTES: u32 = 8 * 1024 * 1024;
/// Longer than any world.
pub(crate) const FOR_EVER: Duration = Duration::from_secs(100_000);

/// Which machine, found when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Who {
    /// The one with this node id.
    Node(u64),
    /// The one that leads this shard; one that runs if nobody does. In a test of your own without a swarm, one that is cut off, paused, stuck
    /// or stopping already counts as nobody: [wait for the next one](crate::Cluster::leader) to hit that.
    Leader(u16),
    /// The first that runs and does not lead this shard; in a test of your own, one that is not cut off, paused, stuck or stopping already.
    Follower(u16),
}

/// How links are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cut {
    /// The machine reaches no other node and no client, and none of them reaches it.
    Isolate,
    /// The machine reaches nobody, but hears all.
    Mute,
    /// The machine hears nobody, but reaches all.
    Deaf,
    /// The machine and the one after it do not reach each other; everybody else does.
    Pair,
    /// The machine and the one with this node id do not reach each other; everybody else does. Any partition is a sum of these.
    Link(u64),
    /// Two halves that only the machine reaches.
    Bridge,
    /// The machine is isolated from the other nodes, but clients reach it.
    FromNodes,
    /// The machine and those after it, as many in all as a quorum can do without, reach each other and no other node: two of five, three
    /// of seven. Clients reach both sides.
    Minority,
}

impl Cut {
    /// Among fewer nodes it would cut nothing, or not what it says.
    pub(crate) fn nodes_min(self) -> usize {
        match self {
            Self::Isolate | Self::Mute | Self::Deaf => 1,
            Self::Pair | Self::Link(_) | Self::FromNodes => 2,
            Self::Bridge | Self::Minority => 3,
        }
    }
}

/// What a machine comes back with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loss {
    /// With nothing, under its old identity: it must not take part, and is replaced.
    Wiped,
    /// With what it kept some time before: if a leader remembers that it had more, it must stop and say so, and is replaced; if none
    /// does, nothing tells it apart from a slow node, and it goes on as one.
    Old,
    /// With one file as it was some time before: it must say so or mend it, and is replaced.
    OldFile,
    /// With another node's files: it must not start, until it has its own again.
    Foreign,
    /// With its own log and without its tables: it must get them back, from the log or from the others.
    Tables,
    /// With one bit that is not as it was written: it must say so or mend it, and is replaced.
    Flipped,
    /// With one file that lacks its end: as with a flipped bit.
    Truncated,
}

impl Loss {
    /// Whether another node may have to take its place.
    #[must_use]
    pub fn needs_replacement(self) -> bool {
        !matches!(self, Self::Foreign | Self::Tables)
    }

    /// Whether some of the files are as they were left and some are not.
    #[must_use]
    pub fn is_damage(self) -> bool {
        matches!(self, Self::OldFile | Self::Flipped | Self::Truncated | Self::Tables)
    }
}

/// One thing that goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The node dies; with the power, what was not synced is lost in any subset.
    Crash {
        /// Whose.
        who: Who,
        /// Whether its machine loses power.
        power_cut: bool,
    },
    /// Every node dies at once.
    CrashAll {
        /// Whether the machines lose power.
        power_cut: bool,
    },
    /// More than half of the nodes die at once, and the others go on without a quorum.
    CrashQuorum {
        /// Whether their machines lose power.
        power_cut: bool,
    },
    /// The node stops in order, as for an upgrade. In a test of your own it stays down for as long as the fault lasts.
    Stop {
        /// Whose.
        who: Who,
    },
    /// Links lose everything: connections over them are dead afterwards.
    Partition {
        /// Around which machine.
        who: Who,
        /// Which links.
        cut: Cut,
    },
    /// A client reaches no node, and no node reaches it.
    ClientCutOff {
        /// Which, counted from 1: a closure of a user's test in the order in which it was added, the last one being that of `run`.
        client: u16,
    },
    /// As a partition that comes and goes, half a second each.
    Flap {
        /// Around which machine.
        who: Who,
        /// Which links.
        cut: Cut,
    },
    /// Links hold everything back and deliver it at the end.
    Hold {
        /// Around which machine.
        who: Who,
    },
    /// Messages of the machine take up to this long.
    SlowLinks {
        /// Around which machine.
        who: Who,
        /// How long at most.
        latency_max: Duration,
    },
    /// The next access of this kind fails, once.
    DiskError {
        /// Whose disk.
        who: Who,
        /// Which access.
        access: Access,
    },
    /// The disk is slow.
    SlowDisk {
        /// Whose.
        who: Who,
        /// How long a sync takes at most.
        sync_max: Duration,
    },
    /// The disk does not answer: that of the log, and in half of the machines the tables lie on it too.
    StuckDisk {
        /// Whose.
        who: Who,
    },
    /// The disk has so many bytes left: nearly none, so that the node takes no writes, or so many that some file meets the end.
    FullDisk {
        /// Whose.
        who: Who,
        /// How many.
        bytes: u64,
    },
    /// The machine loses its power, and its disk gives one place of the log back wrong as long as this lasts: the node must not start. It
    /// is never the last thing in the log, of which nobody can tell damage from a write that a crash tore.
    DamagedLog {
        /// Whose.
        who: Who,
        /// Whether a file ends there, and not one bit is another.
        is_cut: bool,
    },
    /// The machine's clock jumps.
    ClockJump {
        /// Whose.
        who: Who,
        /// By how many microseconds.
        micros: i64,
    },
    /// Leadership of every shard is handed over.
    HandOver,
    /// A spare machine is taken in.
    Add,
    /// A node is taken out for good, if three are left, and two of the founders: clients know those alone at first.
    Remove {
        /// Which.
        who: Who,
    },
    /// A spare machine takes a node's place, if two of the founders are left.
    Replace {
        /// Whose.
        who: Who,
    },
    /// Every node stops in order and starts again, one after the other. A script that heals or ends before that is over fails:
    /// [`Cluster::ready`](crate::Cluster::ready) waits for it.
    RollingRestart,
    /// A machine goes down and comes back with other files. It goes down when the fault's time is over, and loses them some seconds later, once
    /// the others hold what it held: a script that heals or ends before that fails.
    Loss {
        /// Which.
        who: Who,
        /// With what.
        loss: Loss,
    },
    /// The node stands still: neither its consensus nor its disk moves, and what is sent to it or by it waits.
    Pause {
        /// Which.
        who: Who,
    },
    /// The node's consensus lives too fast or too slowly.
    ClockRate {
        /// Whose.
        who: Who,
        /// How fast, in thousandths of the world's time.
        thousandths: u32,
    },
    /// Every connection of the machine is reset in the middle of a message.
    Reset {
        /// Whose.
        who: Who,
        /// How many bytes of the message still travel at most.
        bytes_sent_max: usize,
    },
    /// What the node answers to clients is lost.
    LostAnswers {
        /// Whose.
        who: Who,
    },
    /// Whoever has sent something to the node takes its connection for broken, and may send it again on another; what was sent on
    /// the first one arrives all the same, when this is over.
    LateDelivery {
        /// To which node.
        who: Who,
    },
    /// Messages of the machine take up to this long, half a second at a time.
    Spikes {
        /// Around which machine.
        who: Who,
        /// How long at most.
        latency_max: Duration,
    },
    /// The node dies inside an access of this kind: from that moment on nothing of it reaches its disk.
    DiesIn {
        /// Whose disk.
        who: Who,
        /// Which access.
        access: Access,
        /// Before or after it took effect.
        moment: Moment,
        /// How many of them it survives before.
        calls_before: u64,
        /// Whether its machine loses power.
        power_cut: bool,
    },
    /// The node's tables take so many flushes more, and fail then as if the power were gone.
    DiesInFlush {
        /// Whose.
        who: Who,
        /// How many are taken still.
        flushes: u64,
    },
}

impl Fault {
    /// Which machine it hits; none if it is about no one in particular.
    #[must_use]
    pub fn who(&self) -> Option<Who> {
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

    /// Whether it is there for as long as it lasts, and not at one moment only.
    #[must_use]
    pub fn goes_on(&self) -> bool {
        !self.is_moment() && self.is_sure()
    }

    /// Whether it does something to a node that runs, and is over.
    pub(crate) fn is_moment(&self) -> bool {
        matches!(self, Self::Crash { .. } | Self::Stop { .. } | Self::Reset { .. })
    }

    /// Its kind, for tables.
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
            Self::Spikes { .. } => "latency spikes",
            Self::DiesIn { access: Access::Read, .. } => "death in a read",
            Self::DiesIn { access: Access::Write, .. } => "death in a write",
            Self::DiesIn { access: Access::Sync, .. } => "death in a sync",
            Self::DiesInFlush { .. } => "death in a flush",
        }
    }

    /// The kind of a loss, for tables.
    #[must_use]
    pub fn kind_of_loss(loss: Loss) -> &'static str {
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

    /// Whether it strikes a cluster that is up, whatever went before: who may leave depends on who did already, a log is damaged where its
    /// node runs, and the call that a fault waits for may never come.
    #[must_use]
    pub fn is_sure(&self) -> bool {
        !matches!(self, Self::Add | Self::Remove { .. } | Self::Replace { .. } | Self::DamagedLog { .. }) && !self.lies_in_wait()
    }

    /// Whether it waits for a call, or for a state of the world, before it strikes.
    #[must_use]
    pub fn lies_in_wait(&self) -> bool {
        matches!(self, Self::Loss { .. } | Self::DiskError { .. } | Self::DiesIn { .. } | Self::DiesInFlush { .. })
            || self.fills_disk()
    }

    /// Whether it leaves so much room that nothing happens before some of it is written.
    pub(crate) fn fills_disk(&self) -> bool {
        matches!(self, Self::FullDisk { bytes: NEARLY_FULL_BYTES.., .. })
    }

    /// Whether it is about a disk.
    #[must_use]
    pub fn is_of_disk(&self) -> bool {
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

/// A fault with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduled {
    /// When it begins, since the world did.
    pub at: Duration,
    /// For how long; a crashed node stays down so long.
    pub lasts: Duration,
    /// What goes wrong.
    pub fault: Fault,
}
