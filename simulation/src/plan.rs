//! A plan: everything about a world that is drawn before it begins.
//!
//! Each seed draws another mixture: a swarm covers more with many unlike worlds than with one that does everything.

mod kinds;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fault::{Cut, Fault, NEARLY_FULL_BYTES, Scheduled, Who};
use crate::faults::disk::DiskSpeed;
use crate::injected_bugs::Bug;
use crate::rng::SimRng;
use kinds::{KINDS, Kind};

/// When faults begin: by then the cluster is born.
pub(crate) const FAULTS_FROM: Duration = Duration::from_secs(3);
/// For how long there are faults.
const FAULTS_FOR: Duration = Duration::from_secs(57);
/// Padding that fills several segments of the log.
pub(crate) const PADDING_LARGE: u32 = 100_000;
/// The longest that a fault goes on.
const LASTS_MAX: Duration = Duration::from_secs(30);
/// An aftershock comes so soon after the planned begin or end of another fault.
const AFTERSHOCK_WITHIN: Duration = Duration::from_millis(500);
/// How long the busiest clients pause at most.
pub(crate) const PAUSE_SHORT: Duration = Duration::from_millis(200);
/// How long the idlest clients pause at most.
const PAUSE_LONG: Duration = Duration::from_secs(2);
/// Of fewer nodes a minority is one machine.
const MINORITY_FROM_NODES: u64 = 5;
/// A plan has so many kinds of faults at least, and they must strike.
pub(crate) const KINDS_MIN: usize = 4;

/// How often a kind of fault comes among the others.
type Weighted = (u32, Kind);

/// A world before it begins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Where everything comes from.
    pub seed: u64,
    /// How many nodes.
    pub nodes: u64,
    /// How many machines stand by that can be taken in.
    pub spares: u64,
    /// How many shards.
    pub shards: u16,
    /// How much time passes at once.
    pub tick: Duration,
    /// How long a message takes at most.
    pub latency_max: Duration,
    /// How many times slower than the default consensus is timed.
    pub timing_factor: u32,
    /// Whether followers may trail for as long as a heartbeat: by the default bound no commit of a simulated world is quick.
    #[serde(default)]
    pub trailing: bool,
    /// How long disks take.
    pub disk_speed: DiskSpeed,
    /// How many of the calls of tables take time.
    pub table_waits: f64,
    /// Whether tables are fjall's, on files.
    pub fjall: bool,
    /// Size at which tables are flushed, in bytes.
    pub memtable_bytes: usize,
    /// Heads of journals that a shard keeps after their flush; the others are looked up in its tables. None: the default.
    pub heads_cached: Option<usize>,
    /// Entries that stay in the log.
    pub log_keep_entries: u64,
    /// Bytes of them at most, in each shard.
    pub log_keep_bytes: u64,
    /// Bytes of recent entries that a node has in memory; older ones are read back from its disk.
    pub log_cache_bytes: usize,
    /// How many commands a node takes at the same time, and how many replays and follows; it refuses what is more. None: the default.
    pub places: Option<usize>,
    /// The workload.
    pub load: Load,
    /// What goes wrong, in the order of its time.
    pub faults: Vec<Scheduled>,
    /// When faults end.
    pub faults_end: Duration,
    /// What goes on then while a quorum is healed and must serve, where no machine is out of action anyway; the rest is healed after that.
    pub remainder: Vec<Fault>,
    /// A wrong part; none outside the tests of the simulation itself.
    pub bug: Option<Bug>,
}

/// What clients do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// How many clients, each on a machine of its own.
    pub clients: u16,
    /// How many things a client does at the same time.
    pub sessions: u16,
    /// How many journals there are.
    pub journals: usize,
    /// How long a client pauses between two things at most.
    pub pause_max: Duration,
    /// How long a call may take.
    pub deadline: Duration,
    /// How long a try may take.
    pub attempt_timeout: Duration,
    /// Padding of a payload at most, in bytes.
    pub padding_max: u32,
}

impl Plan {
    /// The plan of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let dice = SimRng::new(seed).stream("plan");
        let nodes = *dice.stream("nodes").weighted(&[(7, 3), (2, 5), (1, 7)]);
        Self::draw_of(seed, nodes)
    }

    /// The plan of a seed, of so many nodes.
    #[must_use]
    pub fn draw_of(seed: u64, nodes: u64) -> Self {
        Self::draw_shaped(seed, nodes, None, 0)
    }

    /// As [`Plan::draw_of`], of so many shards if that is said: its faults aim at all of them, and at no other. They may use the spares.
    pub(crate) fn draw_shaped(seed: u64, nodes: u64, shards: Option<u16>, spares_min: u64) -> Self {
        let dice = SimRng::new(seed).stream("plan");
        let mut shape = dice.stream("shape");
        // Drawn in any case, so that the rest of the shape is the seed's.
        let shards = shards.unwrap_or(*shape.weighted(&[(3, 1), (4, 2), (1, 4)]));
        let disk_speed = match shape.number(0, 2) {
            0 => disk_speed(1, 0, 2),
            1 => disk_speed(1, 1, 3),
            _ => disk_speed(2, 1, 12),
        };
        let load = Load::draw(&mut dice.stream("load"));
        let mut log = dice.stream("log");
        let mut plan = Self {
            seed,
            nodes,
            spares: dice.stream("spares").number(0, 3).min(2).max(spares_min),
            shards,
            tick: Duration::from_millis(*shape.pick(&[2, 5, 10])),
            latency_max: Duration::from_millis(*shape.pick(&[2, 10, 40])),
            timing_factor: *shape.pick(&[1, 2, 4]),
            trailing: dice.stream("trailing").chance(0.5),
            disk_speed,
            table_waits: *dice.stream("table waits").weighted(&[(2, 0.1), (1, 1.0)]),
            fjall: shape.chance(0.1),
            memtable_bytes: *shape.pick(&[64 * 1024, 256 * 1024, 8 * 1024 * 1024]),
            heads_cached: *dice.stream("heads").weighted(&[(1, Some(1)), (2, None)]),
            log_keep_entries: *shape.pick(&[20, 200, 20_000]),
            log_keep_bytes: *log.pick(&[64 * 1024, 1024 * 1024, 64 * 1024 * 1024]),
            log_cache_bytes: *log.pick(&[32 * 1024, 8 * 1024 * 1024]),
            places: *dice.stream("places").weighted(&[(1, Some(1)), (3, None)]),
            faults: Vec::new(),
            faults_end: FAULTS_FROM + FAULTS_FOR,
            remainder: draw_remainder(&mut dice.stream("remainder"), nodes, shards, load.attempt_timeout),
            load,
            bug: None,
        };
        plan.faults = draw_faults(&dice, &plan);
        plan.faults.extend(draw_damaged_logs(&mut dice.stream("damaged logs"), nodes));
        plan.faults.sort_by_key(|scheduled| scheduled.at);
        plan
    }
}

fn disk_speed(access_max: u64, sync_min: u64, sync_max: u64) -> DiskSpeed {
    let millis = Duration::from_millis;
    DiskSpeed { access_max: millis(access_max), sync_min: millis(sync_min), sync_max: millis(sync_max) }
}

impl Load {
    fn draw(dice: &mut SimRng) -> Self {
        Self {
            clients: u16::try_from(dice.number(2, 4)).expect("is small"),
            sessions: u16::try_from(dice.number(2, 4)).expect("is small"),
            journals: if dice.chance(0.1) { dice.count(200, 400) } else { dice.count(4, 24) },
            pause_max: *dice.pick(&[PAUSE_SHORT, Duration::from_millis(800), PAUSE_LONG]),
            deadline: Duration::from_millis(*dice.pick(&[1_500, 4_000, 10_000])),
            attempt_timeout: Duration::from_millis(*dice.pick(&[400, 1_000, 3_000])),
            padding_max: *dice.weighted(&[(3, 16), (3, 300), (3, 4_000), (1, PADDING_LARGE)]),
        }
    }
}

/// The faults of a world's own mixture.
fn draw_faults(of_plan: &SimRng, plan: &Plan) -> Vec<Scheduled> {
    let dice = &mut of_plan.stream("faults");
    let weights = draw_weights(dice, plan);
    let mut faults = draw_sequence(dice, &weights, plan);
    faults.extend(draw_aftershocks(&mut of_plan.stream("aftershocks"), &weights, &faults, plan));
    faults
}

/// The kinds of faults, each with its weight; a plan keeps some of them.
fn draw_weights(dice: &mut SimRng, plan: &Plan) -> Vec<Weighted> {
    let mut weights = KINDS.map(|kind| (*dice.weighted(&[(2, 0), (2, 1), (1, 4)]) * (kind.factor)(plan), kind));
    // Too narrow a world proves little: kinds that it lacks come in.
    while sure(&weights).len() < KINDS_MIN {
        let at = dice.count(0, weights.len() - 1);
        if weights[at].1.is_sure {
            weights[at].0 = weights[at].0.max(1);
        }
    }
    weights.into()
}

/// The kinds of a mixture that strike for certain.
fn sure(weights: &[Weighted]) -> Vec<Kind> {
    weights.iter().filter(|(weight, kind)| *weight > 0 && kind.is_sure).map(|(_, kind)| *kind).collect()
}

/// One fault after the other, every few seconds.
fn draw_sequence(dice: &mut SimRng, weights: &[Weighted], plan: &Plan) -> Vec<Scheduled> {
    let mut unused = sure(weights);
    let mut faults = Vec::new();
    let mut at = FAULTS_FROM;
    while at < FAULTS_FROM + FAULTS_FOR {
        let lasts = dice.time(Duration::from_millis(300), Duration::from_secs(4));
        // Some kinds come for certain, and early; then it is as the weights have it.
        let is_certain = faults.len() < KINDS_MIN;
        let kind = if is_certain { unused.swap_remove(dice.count(0, unused.len() - 1)) } else { *dice.weighted(weights) };
        faults.push(Scheduled { at, lasts, fault: kind.draw(dice, plan) });
        at += dice.time(Duration::from_millis(500), Duration::from_secs(6));
    }
    if dice.chance(0.5) {
        // One of them goes on for long, of those that leave a quorum: peers give up connections, and logs are purged of what somebody
        // lacks.
        let of_one: Vec<&mut Scheduled> = faults.iter_mut().filter(|it| it.fault.goes_on() && it.fault.who().is_some()).collect();
        let count = of_one.len();
        if let Some(one) = of_one.into_iter().nth(dice.count(0, count.max(1) - 1)) {
            one.lasts = dice.time(Duration::from_secs(5), LASTS_MAX);
        }
    }
    faults
}

/// Short faults that come hard on the begin or the end of another: during the election, the recovery or the catching up that it has set off,
/// which faults that are seconds apart seldom meet. None where our own clients do so little that the world might be void for them.
fn draw_aftershocks(dice: &mut SimRng, weights: &[Weighted], sequence: &[Scheduled], plan: &Plan) -> Vec<Scheduled> {
    let share = if plan.load.pause_max < PAUSE_LONG { *dice.pick(&[0.3, 1.0]) } else { 0.0 };
    let mut aftershocks = Vec::new();
    // Those that come for certain begin undisturbed.
    for first in sequence.iter().skip(KINDS_MIN) {
        let moment = *dice.pick(&[first.at, first.at + first.lasts]);
        let at = moment + dice.time(Duration::ZERO, AFTERSHOCK_WITHIN);
        if dice.chance(share) && at < plan.faults_end {
            let (lasts, kind) = (dice.time(Duration::from_millis(100), Duration::from_secs(1)), *dice.weighted(weights));
            aftershocks.push(Scheduled { at, lasts, fault: kind.draw(dice, plan) });
        }
    }
    aftershocks
}

/// In some worlds logs are damaged at once: of a minority, or of one more, so that nobody is served meanwhile. By then they hold something.
fn draw_damaged_logs(dice: &mut SimRng, nodes: u64) -> Vec<Scheduled> {
    let at = dice.time(FAULTS_FROM + FAULTS_FOR / 2, FAULTS_FROM + FAULTS_FOR * 3 / 4);
    let lasts = dice.time(Duration::from_secs(2), Duration::from_secs(8));
    let first = dice.number(0, nodes - 1);
    let count = if dice.chance(0.3) { dice.number(1, nodes / 2 + 1) } else { 0 };
    let damaged = (first..first + count).map(|node| Who::Node(node % nodes + 1));
    damaged.map(|who| Scheduled { at, lasts, fault: Fault::DamagedLog { who, is_cut: dice.chance(0.3) } }).collect()
}

/// Trouble that leaves a connected quorum: links between some machines, or anything of fewer than half of them.
fn draw_remainder(dice: &mut SimRng, nodes: u64, shards: u16, attempt_timeout: Duration) -> Vec<Fault> {
    let shard = u16::try_from(dice.number(0, u64::from(shards) - 1)).expect("is small");
    let first = if dice.chance(0.6) { Who::Leader(shard) } else { Who::Node(dice.number(1, nodes)) };
    let mut apart = dice.aside("minority");
    if nodes >= MINORITY_FROM_NODES && apart.chance(0.2) {
        let (who, cut) = (first, Cut::Minority);
        return vec![*apart.pick(&[Fault::Partition { who, cut }, Fault::Flap { who, cut }])];
    }
    if dice.chance(0.3) {
        return vec![Fault::Partition { who: first, cut: *dice.pick(&[Cut::Pair, Cut::Bridge]) }];
    }
    let count = dice.number(1, (nodes - 1) / 2);
    let hit = |index| {
        let who = if index == 0 { first } else { Who::Node(dice.number(1, nodes)) };
        // A write has four ways to go: where they take longer than a try may, nobody is served.
        let latency_max = dice.time(Duration::from_millis(30), (attempt_timeout / 5).min(Duration::from_millis(400)));
        match dice.number(0, 11) {
            0 | 1 => Fault::Crash { who, power_cut: true },
            2 => Fault::Pause { who },
            3 => Fault::StuckDisk { who },
            4 => Fault::Hold { who },
            5 => Fault::FullDisk { who, bytes: dice.number(0, NEARLY_FULL_BYTES - 1) },
            6 => Fault::SlowDisk { who, sync_max: dice.time(Duration::from_millis(20), Duration::from_millis(300)) },
            7 => Fault::ClockRate { who, thousandths: *dice.pick(&[800, 1_200]) },
            8 => Fault::Flap { who, cut: *dice.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::FromNodes]) },
            9 => Fault::SlowLinks { who, latency_max },
            10 => Fault::Spikes { who, latency_max },
            _ => Fault::Partition { who, cut: *dice.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::FromNodes]) },
        }
    };
    (0..count).map(hit).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_plan_begins_with_four_kinds_of_faults_that_strike_for_certain_and_a_fifth_of_them_hits_disks() {
        let plans: Vec<_> = (1..=200).map(Plan::draw).collect();
        for plan in &plans {
            let first = plan.faults.iter().take(KINDS_MIN).map(|scheduled| scheduled.fault);
            let kinds: BTreeSet<_> = first.filter(Fault::is_sure).map(|fault| fault.kind()).collect();
            assert_eq!(kinds.len(), KINDS_MIN, "seed {}: {kinds:?}", plan.seed);
        }
        let hits_disks = |plan: &&Plan| plan.faults.iter().any(|scheduled| scheduled.fault.is_of_disk());
        let count = plans.iter().filter(hits_disks).count();
        assert!(count >= 40, "{count} of 200");
    }

    #[test]
    fn in_half_of_the_worlds_a_fault_begins_within_a_moment_of_another() {
        let is_hard_on = |pair: &[Scheduled]| pair[0].at < pair[1].at && pair[1].at - pair[0].at < AFTERSHOCK_WITHIN;
        let count = (1..=200).map(Plan::draw).filter(|plan| plan.faults.windows(2).any(is_hard_on)).count();
        assert!(count >= 100, "{count} of 200");
    }

    #[test]
    fn in_some_worlds_a_minority_has_damaged_logs_at_once_and_in_some_a_majority() {
        for nodes in [3, 5, 7] {
            let damaged = |seed| {
                let faults = Plan::draw_of(seed, nodes).faults;
                faults.iter().filter(|scheduled| matches!(scheduled.fault, Fault::DamagedLog { .. })).count() as u64
            };
            let counts: BTreeSet<_> = (1..=200).map(damaged).collect();
            assert!(counts.into_iter().eq(0..=nodes / 2 + 1), "of {nodes} nodes");
        }
    }

    #[test]
    fn in_some_worlds_of_five_and_of_seven_a_minority_is_apart_amid_other_faults_and_in_some_while_a_quorum_must_serve() {
        let parts = |fault: &Fault| matches!(fault, Fault::Partition { cut: Cut::Minority, .. });
        for nodes in [5, 7] {
            let plans: Vec<_> = (1..=200).map(|seed| Plan::draw_of(seed, nodes)).collect();
            let amid = plans.iter().filter(|plan| plan.faults.iter().any(|scheduled| parts(&scheduled.fault))).count();
            let at_last = plans.iter().filter(|plan| plan.remainder.iter().any(parts)).count();
            assert!(amid >= 20 && at_last >= 10, "of {nodes} nodes: {amid} and {at_last} of 200");
        }
    }

    #[test]
    fn no_plan_fails_flushes_or_loses_files_that_the_world_cannot_damage_or_replace() {
        let fails_flushes = |plan: &Plan| plan.faults.iter().any(|it| matches!(it.fault, Fault::DiesInFlush { .. }));
        assert!(!(1..=400).map(Plan::draw).any(|plan| plan.fjall && fails_flushes(&plan)));
        let loses = |plan: &Plan| plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::Loss { .. }));
        let (losing, others): (Vec<_>, Vec<_>) = (1..=400).map(Plan::draw).partition(loses);
        assert!(losing.len() >= 80, "{} of 400", losing.len());
        assert!(losing.iter().all(|plan| !plan.fjall && plan.spares > 0));
        assert!(others.iter().any(|plan| plan.fjall));
    }
}
