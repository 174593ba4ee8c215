//! Every kind of fault that a plan may have, and how one of it is drawn.
//!
//! Invariant: the order of [`KINDS`], and of the draws within one, is part of what a seed means.

use std::time::Duration;

use super::{MINORITY_FROM_NODES, PADDING_LARGE, Plan};
use crate::fault::{Cut, Fault, Loss, NEARLY_FULL_BYTES, Who};
use crate::faults::disk::{Access, Moment};
use crate::rng::SimRng;

/// Most of them need a machine that stands by, and come to nothing without one.
const LOSSES: [(u32, Loss); 7] = [
    (2, Loss::Wiped),
    (3, Loss::Old),
    (2, Loss::OldFile),
    (1, Loss::Foreign),
    (3, Loss::Tables),
    (2, Loss::Flipped),
    (2, Loss::Truncated),
];

/// One kind.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    /// Whether the others strike depends on what went before, and on the calls that come: see `Fault::is_sure`.
    pub is_sure: bool,
    /// What its drawn weight is multiplied by in a world.
    pub factor: fn(&Plan) -> u32,
    make: Make,
}

type Make = fn(Aim<'_>) -> Fault;

/// What is drawn for every fault, whether its kind needs it or not, and what it draws the rest with.
struct Aim<'a> {
    who: Who,
    cut: Cut,
    dice: &'a mut SimRng,
    plan: &'a Plan,
}

const fn sure(make: Make) -> Kind {
    Kind { is_sure: true, factor: |_| 1, make }
}

const fn unsure(factor: fn(&Plan) -> u32, make: Make) -> Kind {
    Kind { is_sure: false, factor, make }
}

/// All of them.
pub(super) const KINDS: [Kind; 30] = [
    sure(|aim| Fault::Crash { who: aim.who, power_cut: false }),
    sure(|aim| Fault::Crash { who: aim.who, power_cut: true }),
    sure(|aim| Fault::CrashAll { power_cut: aim.dice.chance(0.7) }),
    sure(|aim| Fault::Stop { who: aim.who }),
    sure(|aim| Fault::Partition { who: aim.who, cut: aim.cut }),
    sure(|aim| Fault::ClientCutOff { client: below(aim.dice, aim.plan.load.clients) + 1 }),
    sure(|aim| Fault::Flap { who: aim.who, cut: aim.cut }),
    sure(|aim| Fault::Hold { who: aim.who }),
    sure(|aim| Fault::SlowLinks { who: aim.who, latency_max: millis(aim.dice, 30, 400) }),
    unsure(|_| 1, disk_error),
    sure(|aim| Fault::SlowDisk { who: aim.who, sync_max: millis(aim.dice, 20, 300) }),
    sure(|aim| Fault::StuckDisk { who: aim.who }),
    sure(|aim| Fault::FullDisk { who: aim.who, bytes: aim.dice.number(0, NEARLY_FULL_BYTES - 1) }),
    // Only who writes much comes to where the disk ends.
    unsure(|plan| if plan.load.padding_max < PADDING_LARGE { 0 } else { 4 }, filling_disk),
    sure(clock_jump),
    sure(|_| Fault::HandOver),
    unsure(|plan| u32::from(plan.spares > 0), |_| Fault::Add),
    unsure(|_| 1, |aim| Fault::Remove { who: aim.who }),
    unsure(|plan| u32::from(plan.spares > 0), |aim| Fault::Replace { who: aim.who }),
    sure(|_| Fault::RollingRestart),
    // It needs more than others to come about. The files of fjall are not the world's to damage.
    unsure(|plan| if plan.spares == 0 || plan.fjall { 0 } else { 3 }, loss),
    sure(|aim| Fault::Pause { who: aim.who }),
    sure(|aim| Fault::ClockRate { who: aim.who, thousandths: *aim.dice.pick(&[800, 900, 1_100, 1_200]) }),
    sure(|aim| Fault::Reset { who: aim.who, bytes_sent_max: aim.dice.count(0, 2_000) }),
    sure(|aim| Fault::LostAnswers { who: aim.who }),
    sure(|aim| Fault::LateDelivery { who: aim.who }),
    sure(|aim| Fault::Spikes { who: aim.who, latency_max: millis(aim.dice, 50, 800) }),
    unsure(|_| 1, death_in_a_call),
    // The flushes of fjall are not the world's to fail.
    unsure(|plan| u32::from(!plan.fjall), |aim| Fault::DiesInFlush { who: aim.who, flushes: aim.dice.number(0, 2) }),
    sure(|aim| Fault::CrashQuorum { power_cut: aim.dice.chance(0.7) }),
];

impl Kind {
    pub fn draw(self, dice: &mut SimRng, plan: &Plan) -> Fault {
        let shard = below(dice, plan.shards);
        let who = match dice.number(0, 3) {
            0 | 1 => Who::Leader(shard),
            2 => Who::Follower(shard),
            _ => Who::Node(dice.number(1, plan.nodes)),
        };
        let cut = *dice.pick(&[Cut::Isolate, Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::Pair, Cut::Bridge, Cut::FromNodes]);
        let cut = if plan.nodes >= MINORITY_FROM_NODES && dice.aside("minority").chance(0.4) { Cut::Minority } else { cut };
        (self.make)(Aim { who, cut, dice, plan })
    }
}

fn below(dice: &mut SimRng, end: u16) -> u16 {
    u16::try_from(dice.number(0, u64::from(end) - 1)).expect("is small")
}

fn millis(dice: &mut SimRng, least: u64, most: u64) -> Duration {
    dice.time(Duration::from_millis(least), Duration::from_millis(most))
}

fn disk_error(Aim { who, dice, .. }: Aim<'_>) -> Fault {
    Fault::DiskError { who, access: *dice.pick(&[Access::Read, Access::Write, Access::Sync, Access::Sync]) }
}

/// It ends somewhere in the log's next segment.
fn filling_disk(Aim { who, dice, .. }: Aim<'_>) -> Fault {
    Fault::FullDisk { who, bytes: dice.number(NEARLY_FULL_BYTES, 9_000_000) }
}

fn clock_jump(Aim { who, dice, .. }: Aim<'_>) -> Fault {
    let hour = 3_600_000_000;
    Fault::ClockJump { who, micros: *dice.pick(&[-hour, -1_000_000, 1_000, 1_000_000, hour]) }
}

fn loss(Aim { who, dice, .. }: Aim<'_>) -> Fault {
    Fault::Loss { who, loss: *dice.weighted(&LOSSES) }
}

fn death_in_a_call(Aim { who, dice, .. }: Aim<'_>) -> Fault {
    Fault::DiesIn {
        who,
        access: *dice.pick(&[Access::Read, Access::Write, Access::Write, Access::Sync, Access::Sync]),
        moment: *dice.pick(&[Moment::Before, Moment::After]),
        calls_before: *dice.aside("calls before").pick(&[0, 0, 1, 3, 10]),
        power_cut: dice.chance(0.6),
    }
}
