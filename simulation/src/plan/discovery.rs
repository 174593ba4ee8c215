//! The plan of a run whose nodes start from a peer list: faults during bootstrap, and the losses that they must repair.

use std::time::Duration;

use super::{FAULTS_FROM, Plan};
use crate::fault::{Cut, Fault, Scheduled, Who};
use crate::faults::disk::{Access, Moment};
use crate::rng::SimRng;

/// The faults of the bootstrap end by this time, and the seed's other faults start.
const BOOTSTRAP_FOR: Duration = Duration::from_secs(8);
/// turmoil cannot trace the crash of a host that has never run.
const SECOND_TICK: Duration = Duration::from_millis(1);
/// The last machine starts by this time.
const START_MAX: Duration = Duration::from_secs(3);
/// A bootstrap without faults takes less than this.
const BOOTSTRAPS_WITHIN: Duration = Duration::from_millis(1_500);

/// What a machine loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// All files.
    Wiped,
    /// A bit of its WAL.
    FlippedLog,
    /// The end of a WAL segment.
    TruncatedLog,
    /// A bit of its identity file.
    FlippedIdentity,
    /// A bit of its WAL, together with the next machines up to a majority. Some of these bits are right again after this time.
    Majority(Duration),
}

/// A disk fault that happens as soon as it can after its time and its predecessor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedDiskFault {
    pub at: Duration,
    pub machine: u64,
    pub disk_fault: DiskFault,
    /// How often the machine then loses power in a disk call.
    pub power_cuts: u64,
}

impl Plan {
    /// Adds faults during bootstrap. Drops those that need an operator or a spare, which [`Self::disk_faults`] replace.
    pub(crate) fn for_discovery(self) -> Self {
        let is_kept = |scheduled: &Scheduled| {
            use Fault::{Add, DamagedLog, Loss, Remove, Replace};
            !matches!(scheduled.fault, Add | Remove { .. } | Replace { .. } | Loss { .. } | DamagedLog { .. })
                && scheduled.at < self.faults_end
        };
        let later = self.faults.iter().map(|it| Scheduled { at: it.at + (BOOTSTRAP_FOR - FAULTS_FROM), ..*it }).filter(is_kept);
        let mut faults = generate_bootstrap(&mut SimRng::new(self.seed).stream("bootstrap"), self.nodes);
        faults.extend(later);
        faults.sort_by_key(|scheduled| scheduled.at);
        // The simulator cannot wipe fjall's files.
        Self { faults, spares: 0, fjall: false, ..self }
    }

    /// The disk faults of a run with discovery, in order.
    pub(crate) fn disk_faults(&self) -> Vec<PlannedDiskFault> {
        let rng = &mut SimRng::new(self.seed).stream("mishaps");
        let mut disk_faults = Vec::new();
        let mut add = |at, machine, disk_fault, rng: &mut SimRng| {
            disk_faults.push(PlannedDiskFault { at, machine, disk_fault, power_cuts: *rng.pick(&[0, 1, 2, 4]) });
        };
        if rng.chance(0.5) {
            // It waits for the first identity file, and so hits a cluster that is half formed.
            add(Duration::ZERO, rng.number(1, self.nodes), DiskFault::Wiped, rng);
        }
        let mut at = BOOTSTRAP_FOR + rng.time(Duration::ZERO, Duration::from_secs(4));
        while at < self.faults_end {
            let majority = DiskFault::Majority(rng.time(Duration::from_secs(3), Duration::from_secs(6)));
            let kinds = [
                (3, DiskFault::Wiped),
                (3, DiskFault::FlippedLog),
                (1, DiskFault::TruncatedLog),
                (1, DiskFault::FlippedIdentity),
                (2, majority),
            ];
            let (machine, disk_fault) = (rng.number(1, self.nodes), *rng.weighted(&kinds));
            add(at, machine, disk_fault, rng);
            if disk_fault != majority && rng.chance(0.3) {
                // Again, while it is half added.
                let again = *rng.pick(&[DiskFault::Wiped, DiskFault::FlippedLog]);
                add(at + rng.time(Duration::from_millis(500), Duration::from_secs(3)), machine, again, rng);
            }
            at += rng.time(Duration::from_secs(6), Duration::from_secs(20));
        }
        disk_faults
    }
}

/// Starts the machines at different times, and disturbs them around the time when the last one does.
fn generate_bootstrap(rng: &mut SimRng, nodes: u64) -> Vec<Scheduled> {
    let (mut faults, mut all_up) = (Vec::new(), Duration::ZERO);
    for who in (1..=nodes).map(Who::Node) {
        if rng.chance(0.5) {
            let lasts = rng.time(Duration::ZERO, START_MAX);
            faults.push(Scheduled { at: SECOND_TICK, lasts, fault: Fault::Crash { who, power_cut: false } });
            all_up = all_up.max(lasts);
        }
        if rng.chance(0.3) {
            faults.push(Scheduled { at: SECOND_TICK, lasts: BOOTSTRAP_FOR, fault: power_cut_in_startup(who, rng) });
        }
    }
    for _ in 0..rng.number(1, 4) {
        let who = Who::Node(rng.number(1, nodes));
        let cut = *rng.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::Pair, Cut::Bridge, Cut::Minority]);
        let kinds = [
            (4, Fault::Partition { who, cut }),
            (1, Fault::Flap { who, cut }),
            (1, Fault::Hold { who }),
            (2, Fault::Crash { who, power_cut: rng.chance(0.5) }),
            (1, Fault::CrashAll { power_cut: false }),
        ];
        let at = rng.time(all_up.saturating_sub(BOOTSTRAPS_WITHIN / 3), all_up + BOOTSTRAPS_WITHIN);
        faults.push(Scheduled { at, lasts: rng.time(Duration::from_millis(200), START_MAX), fault: *rng.weighted(&kinds) });
    }
    faults
}

/// A power failure in one of the first writes or syncs of a start, which include those of bootstrap and repair.
pub(crate) fn power_cut_in_startup(who: Who, rng: &mut SimRng) -> Fault {
    let (access, moment) = (*rng.pick(&[Access::Write, Access::Sync]), *rng.pick(&[Moment::Before, Moment::After]));
    let calls_max = *rng.pick(&[10, 40]);
    Fault::DiesIn { who, access, moment, calls_before: rng.number(0, calls_max), power_cut: true }
}
