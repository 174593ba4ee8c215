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
    /// Whether it always takes effect; see `Fault::is_guaranteed`.
    pub is_guaranteed: bool,
    /// A plan-dependent multiplier for its weight.
    pub factor: fn(&Plan) -> u32,
    make: Make,
}

type Make = fn(FaultInputs<'_>) -> Fault;

/// The inputs of a fault's constructor. `who` and `cut` are drawn for every fault, whether or not its kind uses them.
struct FaultInputs<'a> {
    who: Who,
    cut: Cut,
    rng: &'a mut SimRng,
    plan: &'a Plan,
}

const fn guaranteed(make: Make) -> Kind {
    Kind { is_guaranteed: true, factor: |_| 1, make }
}

const fn uncertain(factor: fn(&Plan) -> u32, make: Make) -> Kind {
    Kind { is_guaranteed: false, factor, make }
}

/// All fault kinds.
pub(super) const KINDS: [Kind; 30] = [
    guaranteed(|inputs| Fault::Crash { who: inputs.who, power_cut: false }),
    guaranteed(|inputs| Fault::Crash { who: inputs.who, power_cut: true }),
    guaranteed(|inputs| Fault::CrashAll { power_cut: inputs.rng.chance(0.7) }),
    guaranteed(|inputs| Fault::Stop { who: inputs.who }),
    guaranteed(|inputs| Fault::Partition { who: inputs.who, cut: inputs.cut }),
    guaranteed(|inputs| Fault::ClientCutOff { client: below(inputs.rng, inputs.plan.load.clients) + 1 }),
    guaranteed(|inputs| Fault::Flap { who: inputs.who, cut: inputs.cut }),
    guaranteed(|inputs| Fault::Hold { who: inputs.who }),
    guaranteed(|inputs| Fault::SlowLinks { who: inputs.who, latency_max: millis(inputs.rng, 30, 400) }),
    uncertain(|_| 1, disk_error),
    guaranteed(|inputs| Fault::SlowDisk { who: inputs.who, sync_max: millis(inputs.rng, 20, 300) }),
    guaranteed(|inputs| Fault::StuckDisk { who: inputs.who }),
    guaranteed(|inputs| Fault::FullDisk { who: inputs.who, bytes: inputs.rng.number(0, NEARLY_FULL_BYTES - 1) }),
    // Only workloads with large payloads write enough to fill the disk.
    uncertain(|plan| if plan.load.padding_max < PADDING_LARGE { 0 } else { 4 }, filling_disk),
    guaranteed(clock_jump),
    guaranteed(|_| Fault::HandOver),
    uncertain(|plan| u32::from(plan.spares > 0), |_| Fault::Add),
    uncertain(|_| 1, |inputs| Fault::Remove { who: inputs.who }),
    uncertain(|plan| u32::from(plan.spares > 0), |inputs| Fault::Replace { who: inputs.who }),
    guaranteed(|_| Fault::RollingRestart),
    // It rarely takes effect, so its weight is higher. The simulator cannot corrupt fjall's files.
    uncertain(|plan| if plan.spares == 0 || plan.fjall { 0 } else { 3 }, loss),
    guaranteed(|inputs| Fault::Pause { who: inputs.who }),
    guaranteed(|inputs| Fault::ClockRate { who: inputs.who, thousandths: *inputs.rng.pick(&[800, 900, 1_100, 1_200]) }),
    guaranteed(|inputs| Fault::Reset { who: inputs.who, bytes_sent_max: inputs.rng.count(0, 2_000) }),
    guaranteed(|inputs| Fault::LostAnswers { who: inputs.who }),
    guaranteed(|inputs| Fault::LateDelivery { who: inputs.who }),
    guaranteed(|inputs| Fault::Spikes { who: inputs.who, latency_max: millis(inputs.rng, 50, 800) }),
    uncertain(|_| 1, crash_in_disk_call),
    // The simulator cannot fail fjall's flushes.
    uncertain(|plan| u32::from(!plan.fjall), |inputs| Fault::DiesInFlush { who: inputs.who, flushes: inputs.rng.number(0, 2) }),
    guaranteed(|inputs| Fault::CrashQuorum { power_cut: inputs.rng.chance(0.7) }),
];

impl Kind {
    pub fn generate(self, rng: &mut SimRng, plan: &Plan) -> Fault {
        let shard = below(rng, plan.shards);
        let who = match rng.number(0, 3) {
            0 | 1 => Who::Leader(shard),
            2 => Who::Follower(shard),
            _ => Who::Node(rng.number(1, plan.nodes)),
        };
        let cut = *rng.pick(&[Cut::Isolate, Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::Pair, Cut::Bridge, Cut::FromNodes]);
        let cut = if plan.nodes >= MINORITY_FROM_NODES && rng.fork("minority").chance(0.4) { Cut::Minority } else { cut };
        (self.make)(FaultInputs { who, cut, rng, plan })
    }
}

fn below(rng: &mut SimRng, end: u16) -> u16 {
    u16::try_from(rng.number(0, u64::from(end) - 1)).expect("the number is small")
}

fn millis(rng: &mut SimRng, least: u64, most: u64) -> Duration {
    rng.time(Duration::from_millis(least), Duration::from_millis(most))
}

fn disk_error(FaultInputs { who, rng, .. }: FaultInputs<'_>) -> Fault {
    Fault::DiskError { who, access: *rng.pick(&[Access::Read, Access::Write, Access::Sync, Access::Sync]) }
}

/// Space runs out somewhere in the next WAL segment.
fn filling_disk(FaultInputs { who, rng, .. }: FaultInputs<'_>) -> Fault {
    Fault::FullDisk { who, bytes: rng.number(NEARLY_FULL_BYTES, 9_000_000) }
}

fn clock_jump(FaultInputs { who, rng, .. }: FaultInputs<'_>) -> Fault {
    let hour = 3_600_000_000;
    Fault::ClockJump { who, micros: *rng.pick(&[-hour, -1_000_000, 1_000, 1_000_000, hour]) }
}

fn loss(FaultInputs { who, rng, .. }: FaultInputs<'_>) -> Fault {
    Fault::Loss { who, loss: *rng.weighted(&LOSSES) }
}

fn crash_in_disk_call(FaultInputs { who, rng, .. }: FaultInputs<'_>) -> Fault {
    Fault::DiesIn {
        who,
        access: *rng.pick(&[Access::Read, Access::Write, Access::Write, Access::Sync, Access::Sync]),
        moment: *rng.pick(&[Moment::Before, Moment::After]),
        calls_before: *rng.fork("calls before").pick(&[0, 0, 1, 3, 10]),
        power_cut: rng.chance(0.6),
    }
}
