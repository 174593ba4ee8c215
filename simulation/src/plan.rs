//! The plan of a run: everything that is generated from the seed before the run starts.
//!
//! Swarm testing: each seed enables a different subset of the fault kinds. Many different runs cover more than one that enables
//! everything.

pub(crate) mod discovery;
mod kinds;
pub(crate) mod wrong_clock;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fault::{Cut, Fault, NEARLY_FULL_BYTES, Scheduled, Who};
use crate::faults::disk::DiskSpeed;
use crate::gateway::Gateway;
use crate::injected_bugs::Bug;
use crate::rng::SimRng;
use kinds::{KINDS, Kind};

/// When faults start. The cluster has bootstrapped by then.
pub(crate) const FAULTS_FROM: Duration = Duration::from_secs(3);
/// Length of the fault phase.
const FAULTS_FOR: Duration = Duration::from_secs(57);
/// Payload padding that is large enough to fill several WAL segments.
pub(crate) const PADDING_LARGE: u32 = 100_000;
/// Maximum duration of a fault.
const LASTS_MAX: Duration = Duration::from_secs(30);
/// Maximum delay of an aftershock after the scheduled start or end of another fault.
const AFTERSHOCK_WITHIN: Duration = Duration::from_millis(500);
/// Maximum pause of the busiest clients.
pub(crate) const PAUSE_SHORT: Duration = Duration::from_millis(200);
/// Maximum pause of the least busy clients.
const PAUSE_LONG: Duration = Duration::from_secs(2);
/// In a smaller cluster, a minority is a single node.
const MINORITY_FROM_NODES: u64 = 5;
/// Minimum number of fault kinds in a plan that must take effect.
pub(crate) const KINDS_MIN: usize = 4;

/// A fault kind and its relative frequency.
type Weighted = (u32, Kind);

/// The cluster configuration, workload and fault schedule of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The seed of all randomness in the run.
    pub seed: u64,
    /// Number of initial members.
    pub nodes: u64,
    /// Number of spare nodes that can be added.
    pub spares: u64,
    /// Number of shards.
    pub shards: u16,
    /// Simulated time per step.
    pub tick: Duration,
    /// Maximum network latency.
    pub latency_max: Duration,
    /// Factor by which Raft's timeouts exceed their defaults.
    pub timing_factor: u32,
    /// Whether appends to followers may be coalesced for up to a heartbeat interval. With the default limit, no simulated commit
    /// is fast enough to trigger coalescing.
    pub coalescing: bool,
    /// Disk latency.
    pub disk_speed: DiskSpeed,
    /// Probability that a state store call is delayed.
    pub store_delay_chance: f64,
    /// Whether the state store uses fjall on real files instead of memory.
    pub fjall: bool,
    /// Memtable size that triggers a flush, in bytes.
    pub memtable_bytes: usize,
    /// Number of flushed journal heads that a shard caches. `None` uses the default.
    pub heads_cached: Option<usize>,
    /// Number of entries that log compaction retains.
    pub log_keep_entries: u64,
    /// Maximum size of the retained entries per shard, in bytes.
    pub log_keep_bytes: u64,
    /// Size of a node's cache of recent entries, in bytes. Older entries are read from disk.
    pub log_cache_bytes: usize,
    /// A node's limit on concurrent commands, and on replays and follows. It rejects the excess. `None` uses the defaults.
    pub permits: Option<usize>,
    /// The workload.
    pub load: Load,
    /// The faults, in order of start time.
    pub faults: Vec<Scheduled>,
    /// When the fault phase ends.
    pub faults_end: Duration,
    /// Faults that are active after the fault phase, while a healed quorum must serve requests. They apply only if no machine is
    /// out of action already. Everything is healed afterwards.
    pub remainder: Vec<Fault>,
    /// Whether a continuous backup runs, and is restored and checked at the end.
    pub backup: bool,
    /// Whether consumer groups run, with members that fail, stall and die.
    #[serde(default)]
    pub groups: bool,
    /// Whether the clients repair, undelete and purge, instead of running the usual workload.
    #[serde(default)]
    pub repairs: bool,
    /// Whether the nodes bootstrap from a peer list and repair themselves. The run then adds faults during bootstrap, wiped disks
    /// and corrupt files, and drops the faults that need an operator.
    pub discovery: bool,
    /// A machine that has the state machine of release 0.2.0 in every start before a time.
    #[serde(default)]
    pub outdated: Option<(u64, Duration)>,
    /// The injected bug. Only the simulation's own tests set it.
    pub bug: Option<Bug>,
}

/// The parameters of the workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Number of clients, each on its own host.
    pub clients: u16,
    /// Number of concurrent sessions per client.
    pub sessions: u16,
    /// Number of journals.
    pub journals: usize,
    /// Maximum pause between two operations of a session.
    pub pause_max: Duration,
    /// Deadline of a call, including retries.
    pub deadline: Duration,
    /// Timeout of one attempt.
    pub attempt_timeout: Duration,
    /// Maximum payload padding, in bytes.
    pub padding_max: u32,
}

impl Plan {
    /// Generates the plan of a seed.
    pub fn generate(seed: u64) -> Self {
        let rng = SimRng::new(seed).stream("plan");
        let nodes = *rng.stream("nodes").weighted(&[(7, 3), (2, 5), (1, 7)]);
        Self::generate_with_nodes(seed, nodes)
    }

    /// Generates the plan of a seed for the given number of nodes.
    pub fn generate_with_nodes(seed: u64, nodes: u64) -> Self {
        Self::generate_with(seed, nodes, None, 0)
    }

    /// Like [`Plan::generate_with_nodes`], with an optional shard count and a minimum number of spares. The faults target
    /// exactly those shards.
    pub(crate) fn generate_with(seed: u64, nodes: u64, shards: Option<u16>, spares_min: u64) -> Self {
        let rng = SimRng::new(seed).stream("plan");
        let mut shape = rng.stream("shape");
        // Always generate one, so that overriding the shard count does not shift the later values.
        let shards = shards.unwrap_or(*shape.weighted(&[(3, 1), (4, 2), (1, 4)]));
        let disk_speed = match shape.number(0, 2) {
            0 => disk_speed(1, 0, 2),
            1 => disk_speed(1, 1, 3),
            _ => disk_speed(2, 1, 12),
        };
        let load = Load::generate(&mut rng.stream("load"));
        let mut log = rng.stream("log");
        let mut plan = Self {
            seed,
            nodes,
            spares: rng.stream("spares").number(0, 3).min(2).max(spares_min),
            shards,
            tick: Duration::from_millis(*shape.pick(&[2, 5, 10])),
            latency_max: Duration::from_millis(*shape.pick(&[2, 10, 40])),
            timing_factor: *shape.pick(&[1, 2, 4]),
            coalescing: rng.stream("trailing").chance(0.5),
            disk_speed,
            store_delay_chance: *rng.stream("table waits").weighted(&[(2, 0.1), (1, 1.0)]),
            fjall: shape.chance(0.1),
            memtable_bytes: *shape.pick(&[64 * 1024, 256 * 1024, 8 * 1024 * 1024]),
            heads_cached: *rng.stream("heads").weighted(&[(1, Some(1)), (2, None)]),
            log_keep_entries: *shape.pick(&[20, 200, 20_000]),
            log_keep_bytes: *log.pick(&[64 * 1024, 1024 * 1024, 64 * 1024 * 1024]),
            log_cache_bytes: *log.pick(&[32 * 1024, 8 * 1024 * 1024]),
            permits: *rng.stream("places").weighted(&[(1, Some(1)), (3, None)]),
            faults: Vec::new(),
            faults_end: FAULTS_FROM + FAULTS_FOR,
            remainder: generate_remainder(&mut rng.stream("remainder"), nodes, shards, load.attempt_timeout),
            load,
            backup: false,
            groups: false,
            repairs: false,
            discovery: false,
            outdated: None,
            bug: None,
        };
        if plan.probes_one_node() && rng.stream("mute leader").chance(0.2) {
            // No client reaches this leader, but the other nodes do and keep following it.
            plan.remainder = vec![Fault::LostAnswers { who: Who::Leader(0) }];
        }
        plan.faults = generate_faults(&rng, &plan);
        plan.faults.extend(generate_corrupt_logs(&mut rng.stream("damaged logs"), nodes));
        plan.faults.extend(generate_late_forwarding(&mut rng.stream("late forwarding"), &plan));
        plan.faults.extend(generate_late_appends(&mut rng.stream("late appends")));
        plan.faults.sort_by_key(|scheduled| scheduled.at);
        plan
    }

    /// The gateway of a workload client. In half of the runs, every second client has one.
    pub(crate) fn gateway_of(&self, client: u16) -> Option<Gateway> {
        let mut rng = SimRng::new(self.seed).stream("gateways");
        let has_one = rng.chance(0.5) && client.is_multiple_of(2);
        let mut rng = rng.stream(&client.to_string());
        let choices = [Gateway::To(rng.number(1, self.nodes)), Gateway::Balancing { nodes: self.nodes }];
        has_one.then(|| *rng.pick(&choices))
    }

    /// Whether the client that probes a healed quorum reaches only one node. It does in half of the runs, and always if
    /// a node's responses are lost, because a client that can connect to the leader does not ask for forwarding.
    pub(crate) fn probes_one_node(&self) -> bool {
        let loses_responses = self.remainder.iter().any(|fault| matches!(fault, Fault::LostAnswers { .. }));
        loses_responses || SimRng::new(self.seed).stream("probes one node").chance(0.5)
    }

    /// Whether the first client's host also runs the thin client. It does in half of the runs, and always if forwarded commands
    /// are delayed.
    pub(crate) fn has_thin_client(&self) -> bool {
        let is_needed = self.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::LateForwarding { .. }));
        self.nodes > 1 && self.load.clients > 0 && (is_needed || SimRng::new(self.seed).stream("has thin client").chance(0.5))
    }
}

fn disk_speed(access_max: u64, sync_min: u64, sync_max: u64) -> DiskSpeed {
    let millis = Duration::from_millis;
    DiskSpeed { access_max: millis(access_max), sync_min: millis(sync_min), sync_max: millis(sync_max) }
}

impl Load {
    fn generate(rng: &mut SimRng) -> Self {
        Self {
            clients: u16::try_from(rng.number(2, 4)).expect("the number is small"),
            sessions: u16::try_from(rng.number(2, 4)).expect("the number is small"),
            journals: if rng.chance(0.1) { rng.count(200, 400) } else { rng.count(4, 24) },
            pause_max: *rng.pick(&[PAUSE_SHORT, Duration::from_millis(800), PAUSE_LONG]),
            deadline: Duration::from_millis(*rng.pick(&[1_500, 4_000, 10_000])),
            attempt_timeout: Duration::from_millis(*rng.pick(&[400, 1_000, 3_000])),
            padding_max: *rng.weighted(&[(3, 16), (3, 300), (3, 4_000), (1, PADDING_LARGE)]),
        }
    }
}

/// Generates the fault schedule.
fn generate_faults(of_plan: &SimRng, plan: &Plan) -> Vec<Scheduled> {
    let rng = &mut of_plan.stream("faults");
    let weights = generate_weights(rng, plan);
    let mut faults = generate_sequence(rng, &weights, plan);
    faults.extend(generate_aftershocks(&mut of_plan.stream("aftershocks"), &weights, &faults, plan));
    faults
}

/// Picks a weight for each fault kind. A weight of 0 disables it.
fn generate_weights(rng: &mut SimRng, plan: &Plan) -> Vec<Weighted> {
    let mut weights = KINDS.map(|kind| (*rng.weighted(&[(2, 0), (2, 1), (1, 4)]) * (kind.factor)(plan), kind));
    // Enable more kinds until there are enough for a meaningful run.
    while guaranteed(&weights).len() < KINDS_MIN {
        let at = rng.count(0, weights.len() - 1);
        if weights[at].1.is_guaranteed {
            weights[at].0 = weights[at].0.max(1);
        }
    }
    weights.into()
}

/// The enabled kinds that always take effect.
fn guaranteed(weights: &[Weighted]) -> Vec<Kind> {
    weights.iter().filter(|(weight, kind)| *weight > 0 && kind.is_guaranteed).map(|(_, kind)| *kind).collect()
}

/// Schedules faults 0.5 to 6 s apart.
fn generate_sequence(rng: &mut SimRng, weights: &[Weighted], plan: &Plan) -> Vec<Scheduled> {
    let mut unused = guaranteed(weights);
    let mut faults = Vec::new();
    let mut at = FAULTS_FROM;
    while at < FAULTS_FROM + FAULTS_FOR {
        let lasts = rng.time(Duration::from_millis(300), Duration::from_secs(4));
        // The first faults are of distinct kinds that always take effect. The rest follow the weights.
        let is_certain = faults.len() < KINDS_MIN;
        let kind = if is_certain { unused.swap_remove(rng.count(0, unused.len() - 1)) } else { *rng.weighted(weights) };
        faults.push(Scheduled { at, lasts, fault: kind.generate(rng, plan) });
        at += rng.time(Duration::from_millis(500), Duration::from_secs(6));
    }
    if rng.chance(0.5) {
        // Prolong one single-node fault, so that peers time out their connections and logs are purged past the lagging node.
        let of_one: Vec<&mut Scheduled> =
            faults.iter_mut().filter(|it| it.fault.is_lasting() && it.fault.who().is_some()).collect();
        let count = of_one.len();
        if let Some(one) = of_one.into_iter().nth(rng.count(0, count.max(1) - 1)) {
            one.lasts = rng.time(Duration::from_secs(5), LASTS_MAX);
        }
    }
    faults
}

/// Schedules short faults right after the start or end of others, to hit the resulting election, recovery or catch-up. Faults
/// that are seconds apart rarely do. Omitted if the clients are so idle that the run might become vacuous.
fn generate_aftershocks(rng: &mut SimRng, weights: &[Weighted], sequence: &[Scheduled], plan: &Plan) -> Vec<Scheduled> {
    let share = if plan.load.pause_max < PAUSE_LONG { *rng.pick(&[0.3, 1.0]) } else { 0.0 };
    let mut aftershocks = Vec::new();
    // Leave the first, guaranteed faults undisturbed.
    for first in sequence.iter().skip(KINDS_MIN) {
        let moment = *rng.pick(&[first.at, first.at + first.lasts]);
        let at = moment + rng.time(Duration::ZERO, AFTERSHOCK_WITHIN);
        if rng.chance(share) && at < plan.faults_end {
            let (lasts, kind) = (rng.time(Duration::from_millis(100), Duration::from_secs(1)), *rng.weighted(weights));
            aftershocks.push(Scheduled { at, lasts, fault: kind.generate(rng, plan) });
        }
    }
    aftershocks
}

/// In some runs, corrupts several WALs simultaneously: a minority, or one more, which makes the cluster unavailable. It happens
/// late enough that the WALs hold data.
fn generate_corrupt_logs(rng: &mut SimRng, nodes: u64) -> Vec<Scheduled> {
    let at = rng.time(FAULTS_FROM + FAULTS_FOR / 2, FAULTS_FROM + FAULTS_FOR * 3 / 4);
    let lasts = rng.time(Duration::from_secs(2), Duration::from_secs(8));
    let first = rng.number(0, nodes - 1);
    let count = if rng.chance(0.3) { rng.number(1, nodes / 2 + 1) } else { 0 };
    let corrupt = (first..first + count).map(|node| Who::Node(node % nodes + 1));
    corrupt.map(|who| Scheduled { at, lasts, fault: Fault::DamagedLog { who, is_cut: rng.chance(0.3) } }).collect()
}

/// Delays forwarded commands across two leader changes, in runs whose thin client can observe the result. The delay is long
/// enough for the leader to return, and too short for a relay to close its connection.
fn generate_late_forwarding(rng: &mut SimRng, plan: &Plan) -> Vec<Scheduled> {
    let count = if plan.has_thin_client() { rng.number(1, 4) } else { 0 };
    let generate = |_| Scheduled {
        at: rng.time(FAULTS_FROM + FAULTS_FOR / 3, FAULTS_FROM + FAULTS_FOR * 9 / 10),
        lasts: rng.time(Duration::from_secs(2), Duration::from_secs(3)),
        fault: Fault::LateForwarding { who: Who::Leader(0) },
    };
    (0..count).map(generate).collect()
}

/// In half of the runs, lets a follower lag for long enough that some write is read back from it. Otherwise a commit nearly
/// always reaches a follower before the read index that covers it.
fn generate_late_appends(rng: &mut SimRng) -> Option<Scheduled> {
    let at = rng.time(FAULTS_FROM + FAULTS_FOR / 3, FAULTS_FROM + FAULTS_FOR * 3 / 4);
    let lasts = rng.time(Duration::from_secs(4), Duration::from_secs(12));
    let delay_max = rng.time(Duration::from_millis(50), Duration::from_millis(300));
    rng.chance(0.5).then_some(Scheduled { at, lasts, fault: Fault::LateAppends { who: Who::Follower(0), delay_max } })
}

/// Generates faults that leave a connected quorum: a partial partition, or any faults on a minority of the nodes.
fn generate_remainder(rng: &mut SimRng, nodes: u64, shards: u16, attempt_timeout: Duration) -> Vec<Fault> {
    let shard = u16::try_from(rng.number(0, u64::from(shards) - 1)).expect("the number is small");
    let first = if rng.chance(0.6) { Who::Leader(shard) } else { Who::Node(rng.number(1, nodes)) };
    let mut apart = rng.fork("minority");
    if nodes >= MINORITY_FROM_NODES && apart.chance(0.2) {
        let (who, cut) = (first, Cut::Minority);
        return vec![*apart.pick(&[Fault::Partition { who, cut }, Fault::Flap { who, cut }])];
    }
    if rng.chance(0.3) {
        return vec![Fault::Partition { who: first, cut: *rng.pick(&[Cut::Pair, Cut::Bridge]) }];
    }
    let count = rng.number(1, (nodes - 1) / 2);
    let hit = |index| {
        let who = if index == 0 { first } else { Who::Node(rng.number(1, nodes)) };
        // A write crosses the network four times, which must fit within the attempt timeout.
        let latency_max = rng.time(Duration::from_millis(30), (attempt_timeout / 5).min(Duration::from_millis(400)));
        match rng.number(0, 11) {
            0 | 1 => Fault::Crash { who, power_cut: true },
            2 => Fault::Pause { who },
            3 => Fault::StuckDisk { who },
            4 => Fault::Hold { who },
            5 => Fault::FullDisk { who, bytes: rng.number(0, NEARLY_FULL_BYTES - 1) },
            6 => Fault::SlowDisk { who, sync_max: rng.time(Duration::from_millis(20), Duration::from_millis(300)) },
            7 => Fault::ClockRate { who, thousandths: *rng.pick(&[800, 1_200]) },
            8 => Fault::Flap { who, cut: *rng.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::FromNodes]) },
            9 => Fault::SlowLinks { who, latency_max },
            10 => Fault::Spikes { who, latency_max },
            _ => Fault::Partition { who, cut: *rng.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::FromNodes]) },
        }
    };
    (0..count).map(hit).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_plan_starts_with_four_certain_fault_kinds_and_a_fifth_have_disk_faults() {
        let plans: Vec<_> = (1..=200).map(Plan::generate).collect();
        for plan in &plans {
            let first = plan.faults.iter().take(KINDS_MIN).map(|scheduled| scheduled.fault);
            let kinds: BTreeSet<_> = first.filter(Fault::is_guaranteed).map(|fault| fault.kind()).collect();
            assert_eq!(kinds.len(), KINDS_MIN, "seed {}: {kinds:?}", plan.seed);
        }
        let hits_disks = |plan: &&Plan| plan.faults.iter().any(|scheduled| scheduled.fault.affects_disk());
        let count = plans.iter().filter(hits_disks).count();
        assert!(count >= 40, "{count} of 200");
    }

    #[test]
    fn each_kind_of_client_that_needs_forwarding_is_in_a_good_share_of_the_plans() {
        let count = |has: fn(&Plan) -> bool| (1..=200).map(Plan::generate).filter(has).count();
        assert!(count(|plan| matches!(plan.gateway_of(2), Some(Gateway::To(_)))) >= 30);
        assert!(count(|plan| matches!(plan.gateway_of(2), Some(Gateway::Balancing { .. }))) >= 30);
        assert!((70..=130).contains(&count(Plan::has_thin_client)));
        assert!((70..=130).contains(&count(Plan::probes_one_node)));
    }

    #[test]
    fn half_of_the_plans_have_an_aftershock() {
        let is_aftershock = |pair: &[Scheduled]| pair[0].at < pair[1].at && pair[1].at - pair[0].at < AFTERSHOCK_WITHIN;
        let count = (1..=200).map(Plan::generate).filter(|plan| plan.faults.windows(2).any(is_aftershock)).count();
        assert!(count >= 100, "{count} of 200");
    }

    #[test]
    fn plans_corrupt_the_wal_of_up_to_a_bare_majority() {
        for nodes in [3, 5, 7] {
            let corrupt = |seed| {
                let faults = Plan::generate_with_nodes(seed, nodes).faults;
                faults.iter().filter(|scheduled| matches!(scheduled.fault, Fault::DamagedLog { .. })).count() as u64
            };
            let counts: BTreeSet<_> = (1..=200).map(corrupt).collect();
            assert!(counts.into_iter().eq(0..=nodes / 2 + 1), "of {nodes} nodes");
        }
    }

    #[test]
    fn plans_with_five_or_seven_nodes_partition_a_minority_in_both_phases() {
        let splits_minority = |fault: &Fault| matches!(fault, Fault::Partition { cut: Cut::Minority, .. });
        for nodes in [5, 7] {
            let plans: Vec<_> = (1..=200).map(|seed| Plan::generate_with_nodes(seed, nodes)).collect();
            let in_fault_phase =
                plans.iter().filter(|plan| plan.faults.iter().any(|scheduled| splits_minority(&scheduled.fault))).count();
            let in_remainder = plans.iter().filter(|plan| plan.remainder.iter().any(splits_minority)).count();
            assert!(in_fault_phase >= 20 && in_remainder >= 10, "of {nodes} nodes: {in_fault_phase} and {in_remainder} of 200");
        }
    }

    #[test]
    fn no_plan_has_flush_or_file_faults_that_it_cannot_inject_or_repair() {
        let fails_flushes = |plan: &Plan| plan.faults.iter().any(|it| matches!(it.fault, Fault::DiesInFlush { .. }));
        assert!(!(1..=400).map(Plan::generate).any(|plan| plan.fjall && fails_flushes(&plan)));
        let loses = |plan: &Plan| plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::Loss { .. }));
        let (losing, others): (Vec<_>, Vec<_>) = (1..=400).map(Plan::generate).partition(loses);
        assert!(losing.len() >= 80, "{} of 400", losing.len());
        assert!(losing.iter().all(|plan| !plan.fjall && plan.spares > 0));
        assert!(others.iter().any(|plan| plan.fjall));
    }
}
