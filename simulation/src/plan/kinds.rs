//! The fault kinds that a plan can contain, and how each one's parameters are generated.
//!
//! Invariant: changing the order of [`KINDS`], or of the random draws within one, changes the meaning of every recorded seed.

use std::time::Duration;

use super::{MINORITY_FROM_NODES, PADDING_LARGE, Plan};
use crate::fault::{Cut, Fault, Loss, NEARLY_FULL_BYTES, Who};
use crate::faults::disk::{Access, Moment};
use crate::rng::SimRng;

/// Most of these need a spare node, and are skipped without one.
const LOSSES: [(u32, Loss); 7] = [
    (2, Loss::Wiped),
    (3, Loss::Old),
    (2, Loss::OldFile),
    (1, Loss::Foreign),
    (3, Loss::Tables),
    (2, Loss::Flipped),
    (2, Loss::Truncated),
];

/// A fault kind.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    /// Whether it always takes effect; see `Fault::is_sure`.
    pub is_sure: bool,
    /// A plan-dependent multiplier for its weight.
    pub factor: fn(&Plan) -> u32,
    make: Make,
}

type Make = fn(Aim<'_>) -> Fault;

/// The inputs of a fault's constructor. `who` and `cut` are drawn for every fault, whether or not its kind uses them.
struct Aim<'a> {
    who: Who,
    cut: Cut,
    rng: &'a mut SimRng,
    plan: &'a Plan,
}

const fn sure(make: Make) -> Kind {
    Kind { is_sure: true, factor: |_| 1, make }
}

const fn unsure(factor: fn(&Plan) -> u32, make: Make) -> Kind {
    Kind { is_sure: false, factor, make }
}

/// All fault kinds.
pub(super) const KINDS: [Kind; 30] = [
    sure(|aim| Fault::Crash { who: aim.who, power_cut: false }),
    sure(|aim| Fault::Crash { who: aim.who, power_cut: true }),
    sure(|aim| Fault::CrashAll { power_cut: aim.rng.chance(0.7) }),
    sure(|aim| Fault::Stop { who: aim.who }),
    sure(|aim| Fault::Partition { who: aim.who, cut: aim.cut }),
    sure(|aim| Fault::ClientCutOff { client: below(aim.rng, aim.plan.load.clients) + 1 }),
    sure(|aim| Fault::Flap { who: aim.who, cut: aim.cut }),
    sure(|aim| Fault::Hold { who: aim.who }),
    sure(|aim| Fault::SlowLinks { who: aim.who, latency_max: millis(aim.rng, 30, 400) }),
    unsure(|_| 1, disk_error),
    sure(|aim| Fault::SlowDisk { who: aim.who, sync_max: millis(aim.rng, 20, 300) }),
    sure(|aim| Fault::StuckDisk { who: aim.who }),
    sure(|aim| Fault::FullDisk { who: aim.who, bytes: aim.rng.number(0, NEARLY_FULL_BYTES - 1) }),
    // Only workloads with large payloads write enough to fill the disk.
    unsure(|plan| if plan.load.padding_max < PADDING_LARGE { 0 } else { 4 }, filling_disk),
    sure(clock_jump),
    sure(|_| Fault::HandOver),
    unsure(|plan| u32::from(plan.spares > 0), |_| Fault::Add),
    unsure(|_| 1, |aim| Fault::Remove { who: aim.who }),
    unsure(|plan| u32::from(plan.spares > 0), |aim| Fault::Replace { who: aim.who }),
    sure(|_| Fault::RollingRestart),
    // It rarely takes effect, so its weight is higher. The simulator cannot corrupt fjall's files.
    unsure(|plan| if plan.spares == 0 || plan.fjall { 0 } else { 3 }, loss),
    sure(|aim| Fault::Pause { who: aim.who }),
    sure(|aim| Fault::ClockRate { who: aim.who, thousandths: *aim.rng.pick(&[800, 900, 1_100, 1_200]) }),
    sure(|aim| Fault::Reset { who: aim.who, bytes_sent_max: aim.rng.count(0, 2_000) }),
    sure(|aim| Fault::LostAnswers { who: aim.who }),
    sure(|aim| Fault::LateDelivery { who: aim.who }),
    sure(|aim| Fault::Spikes { who: aim.who, latency_max: millis(aim.rng, 50, 800) }),
    unsure(|_| 1, crash_in_disk_call),
    // The simulator cannot fail fjall's flushes.
    unsure(|plan| u32::from(!plan.fjall), |aim| Fault::DiesInFlush { who: aim.who, flushes: aim.rng.number(0, 2) }),
    sure(|aim| Fault::CrashQuorum { power_cut: aim.rng.chance(0.7) }),
];

impl Kind {
    pub fn draw(self, rng: &mut SimRng, plan: &Plan) -> Fault {
        let shard = below(rng, plan.shards);
        let who = match rng.number(0, 3) {
            0 | 1 => Who::Leader(shard),
            2 => Who::Follower(shard),
            _ => Who::Node(rng.number(1, plan.nodes)),
        };
        let cut = *rng.pick(&[Cut::Isolate, Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::Pair, Cut::Bridge, Cut::FromNodes]);
        let cut = if plan.nodes >= MINORITY_FROM_NODES && rng.aside("minority").chance(0.4) { Cut::Minority } else { cut };
        (self.make)(Aim { who, cut, rng, plan })
    }
}

fn below(rng: &mut SimRng, end: u16) -> u16 {
    u16::try_from(rng.number(0, u64::from(end) - 1)).expect("the number is small")
}

fn millis(rng: &mut SimRng, least: u64, most: u64) -> Duration {
    rng.time(Duration::from_millis(least), Duration::from_millis(most))
}

fn disk_error(Aim { who, rng, .. }: Aim<'_>) -> Fault {
    Fault::DiskError { who, access: *rng.pick(&[Access::Read, Access::Write, Access::Sync, Access::Sync]) }
}

/// Space runs out somewhere in the next WAL segment.
fn filling_disk(Aim { who, rng, .. }: Aim<'_>) -> Fault {
    Fault::FullDisk { who, bytes: rng.number(NEARLY_FULL_BYTES, 9_000_000) }
}

fn clock_jump(Aim { who, rng, .. }: Aim<'_>) -> Fault {
    let hour = 3_600_000_000;
    Fault::ClockJump { who, micros: *rng.pick(&[-hour, -1_000_000, 1_000, 1_000_000, hour]) }
}

fn loss(Aim { who, rng, .. }: Aim<'_>) -> Fault {
    Fault::Loss { who, loss: *rng.weighted(&LOSSES) }
}

fn crash_in_disk_call(Aim { who, rng, .. }: Aim<'_>) -> Fault {
    Fault::DiesIn {
        who,
        access: *rng.pick(&[Access::Read, Access::Write, Access::Write, Access::Sync, Access::Sync]),
        moment: *rng.pick(&[Moment::Before, Moment::After]),
        calls_before: *rng.aside("calls before").pick(&[0, 0, 1, 3, 10]),
        power_cut: rng.chance(0.6),
    }
}
