//! The entry point for users: runs their own workload against a simulated cluster, in a plain `#[test]`.

use std::future::Future;
use std::time::Duration;

use cairn_machine::limits::SHARDS_MAX;
use futures::FutureExt;

use crate::cluster::Cluster;
use crate::fault::{Fault, Scheduled};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::simulator::{self, ClientResult, Report, UserTest};
use crate::summary::Summary;
use crate::trace::Detail;

/// Default limit on the closures' simulated running time.
const TIME_MAX: Duration = Duration::from_secs(300);

/// Builds and runs a simulation of a cluster with your own workload.
///
/// The workload is one or more async closures that use the real client, each on its own host. They start when the cluster is up,
/// and use tokio for time and tasks. Returning from a closure is like exiting a process: the tasks that it spawned stop running.
/// To kill only part of it, abort that task. After all closures have returned, all faults are healed. Every node must then become
/// ready, the cluster must serve requests, and all nodes must have the same journals.
///
/// # Determinism
/// The same seed and the same program reproduce a run exactly, provided that:
/// - Nothing else in the process uses tokio at the same time. Put simulated tests in their own file under `tests/`.
/// - Your code takes its randomness from [`Cluster::rng`]. The seed does not control your own threads, or libraries that bypass
///   libc to get randomness from the kernel, such as `rand` 0.8 and `getrandom` 0.2.
/// - Hash maps whose iteration order matters are created inside a closure.
pub struct Simulation {
    seed: u64,
    nodes: u64,
    spares: u64,
    shards: u16,
    permits: Option<usize>,
    outdated: Option<(u64, Duration)>,
    swarm: bool,
    detail: Detail,
    user_clients: UserTest,
}

impl Simulation {
    /// Creates a simulation with three nodes, one shard and no faults. The seed determines network and disk latency, and Raft's
    /// timeouts, which are up to four times their defaults.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            spares: 0,
            shards: 1,
            permits: None,
            outdated: None,
            swarm: false,
            detail: Detail::Lines,
            user_clients: UserTest { time_max: TIME_MAX, ..UserTest::default() },
        }
    }

    /// Sets the number of nodes.
    ///
    /// # Panics
    /// If `nodes` is not between 1 and 7.
    #[must_use]
    pub fn nodes(mut self, nodes: u64) -> Self {
        assert!((1..=7).contains(&nodes), "a simulation needs 1 to 7 nodes, not {nodes}");
        self.nodes = nodes;
        self
    }

    /// Sets the number of spare nodes, for faults that add or replace a node. A swarm may have more.
    #[must_use]
    pub fn spares(mut self, spares: u64) -> Self {
        self.spares = spares;
        self
    }

    /// Sets the number of shards.
    ///
    /// # Panics
    /// If `shards` is not a power of two up to 64.
    #[must_use]
    pub fn shards(mut self, shards: u16) -> Self {
        assert!(
            shards.is_power_of_two() && shards <= SHARDS_MAX,
            "the number of shards must be a power of two up to {SHARDS_MAX}, not {shards}"
        );
        self.shards = shards;
        self
    }

    /// Limits each node to this many concurrent commands, replays and follows, to test how a client handles back-pressure. Nodes
    /// reject the excess. Without this call, they use their default limits.
    #[must_use]
    pub fn permits(mut self, permits: usize) -> Self {
        self.permits = Some(permits);
        self
    }

    /// Gives a node the state machine version of release 0.2.0. Its first restart after the time `until` upgrades it.
    #[must_use]
    pub fn outdated_until(mut self, node: u64, until: Duration) -> Self {
        self.outdated = Some((node, until));
        self
    }

    /// Injects random faults generated from the seed, as in Cairn's own tests: crashes, power failures, partitions, disk errors
    /// and more. They continue for one simulated minute, or until all closures have returned.
    ///
    /// The run fails if it ends before four kinds of faults have taken effect, so keep the closures working for most of that
    /// minute. The seed also selects the kinds, and many seeds have no partition. Run several seeds and check [`Report::faults`].
    ///
    /// A cluster that accepts no writes also loses none. Count the acknowledged writes and assert after the run that there were
    /// enough, as `simulation/examples/ledger.rs` does.
    #[must_use]
    pub fn swarm(mut self) -> Self {
        self.swarm = true;
        self
    }

    /// Schedules a fault at time `at` after the start of the run, for the duration `lasts`.
    ///
    /// The cluster is up after about 2 s, once all its nodes have connected to each other. Closures do not wait for a cluster
    /// whose bootstrap is blocked by an early fault. If the target of a lasting fault is down, the fault applies when it
    /// restarts.
    ///
    /// Without a [swarm](Self::swarm), the run fails if the fault has no possible target, ends before the closures start, or
    /// starts after they have all returned. With a swarm, all active faults, including scheduled ones, are healed when its minute
    /// ends.
    #[must_use]
    pub fn fault_at(mut self, at: Duration, lasts: Duration, fault: Fault) -> Self {
        self.user_clients.scripted.push(Scheduled { at, lasts, fault });
        self
    }

    /// Limits the closures' simulated running time. The default is 5 minutes, and the maximum is 30.
    #[must_use]
    pub fn time_max(mut self, time_max: Duration) -> Self {
        self.user_clients.time_max = time_max.min(6 * TIME_MAX);
        self
    }

    /// Includes your own log lines in failure reports: those at level INFO or higher whose target starts with `target`, such as
    /// your crate's name.
    #[must_use]
    pub fn lines_of(mut self, target: impl Into<String>) -> Self {
        self.user_clients.lines_of.push(target.into());
        self
    }

    /// Tolerates panics that are caught, for example by an actor's supervisor. Use it to test supervision. By default any panic
    /// fails the run, because it may be one of your assertions. A panic that ends one of your own tasks always fails the run.
    #[must_use]
    pub fn tolerating_panics(mut self) -> Self {
        self.user_clients.tolerates_panics = true;
        self
    }

    /// Tolerates a kind of scripted fault never taking effect: for example, it waits for a call that never happens or a node that
    /// stays down, or a leadership transfer fails. By default that fails the run, which has not tested what it was meant to. A
    /// [swarm](Self::swarm) always tolerates it, because random faults can preempt yours.
    #[must_use]
    pub fn tolerating_ineffective_faults(mut self) -> Self {
        self.user_clients.tolerates_ineffective_faults = true;
        self
    }

    /// Sets how much is recorded. [`Detail::TracePrinted`] prints every message.
    #[must_use]
    pub fn detail(mut self, detail: Detail) -> Self {
        self.detail = detail;
        self
    }

    /// Adds a closure that runs on its own client host.
    #[must_use]
    pub fn client<Run, Running>(mut self, run: Run) -> Self
    where
        Run: FnOnce(Cluster) -> Running + Send + 'static,
        Running: Future<Output = ClientResult> + 'static,
    {
        self.user_clients.closures.push(Box::new(move |cluster| run(cluster).boxed_local()));
        self
    }

    /// Adds a last closure, runs the simulation, and returns its report.
    ///
    /// # Panics
    /// - If a closure panics, returns an error or exceeds the time limit.
    /// - If anything else panics, including an actor.
    /// - If the cluster violates a property.
    /// - If this program cannot run deterministically.
    ///
    /// The message for a failed run includes the seed, the last log lines, and how to reproduce it.
    pub fn run<Run, Running>(self, run: Run) -> Report
    where
        Run: FnOnce(Cluster) -> Running + Send + 'static,
        Running: Future<Output = ClientResult> + 'static,
    {
        let mut this = self.client(run);
        this.user_clients.is_scripted = !this.swarm;
        let (plan, detail) = (this.plan(), this.detail);
        let report = simulator::run_with(plan, detail, this.user_clients).unwrap_or_else(|error| panic!("{error}"));
        if report.violation.is_some() {
            let again = format!(
                "run only this test, with Simulation::new({}); .detail(Detail::TracePrinted) prints every message",
                report.plan.seed
            );
            panic!("{}", Summary::of(&report).describe(&again));
        }
        report
    }

    fn plan(&self) -> Plan {
        let mut plan = Plan::generate_with(self.seed, self.nodes, Some(self.shards), self.spares);
        (plan.permits, plan.outdated) = (self.permits, self.outdated);
        plan.load.clients = u16::try_from(self.user_clients.closures.len()).expect("the number of closures fits in u16");
        if !self.swarm {
            plan.spares = self.spares;
            plan.fjall = false;
            plan.faults.clear();
            plan.faults_end = self.user_clients.time_max;
        }
        // These faults were generated for the built-in workload's number of clients. Retarget them at the closures.
        let mut rng = SimRng::new(self.seed).stream("closures that are cut off");
        for scheduled in &mut plan.faults {
            if let Fault::ClientCutOff { client } = &mut scheduled.fault {
                *client = u16::try_from(rng.number(1, plan.load.clients.into())).expect("the client number fits in u16");
            }
        }
        plan.faults.extend(&self.user_clients.scripted);
        plan.faults.sort_by_key(|fault| fault.at);
        plan
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fault::Who;

    #[test]
    fn swarm_targets_exactly_the_configured_shards() {
        for shards in [1, 8] {
            let plan = |seed| Simulation::new(seed).shards(shards).swarm().client(async |_| Ok(())).plan();
            let shard_of = |scheduled: Scheduled| match scheduled.fault.who()? {
                Who::Leader(shard) | Who::Follower(shard) => Some(shard),
                Who::Node(_) => None,
            };
            let targeted: BTreeSet<_> = (1..=20).flat_map(|seed| plan(seed).faults).filter_map(shard_of).collect();
            assert_eq!(targeted, (0..shards).collect());
        }
    }

    #[test]
    fn swarm_adds_spares_that_the_seed_alone_would_not_have() {
        let plan = |seed| Simulation::new(seed).spares(1).swarm().client(async |_| Ok(())).plan();
        let mut faults = (1..=100).filter(|seed| Plan::generate(*seed).spares == 0).flat_map(|seed| plan(seed).faults);
        assert!(faults.any(|scheduled| scheduled.fault == Fault::Add));
    }

    #[test]
    #[should_panic = "it has no possible target"]
    fn targeting_the_leader_of_a_missing_shard_panics() {
        Simulation::new(1).run(|cluster| async move {
            cluster.crash(Who::Leader(1)).await;
            Ok(())
        });
    }

    #[test]
    fn swarm_disconnects_every_client() {
        for clients in [1, 9] {
            let with_clients = |swarm| (0..clients).fold(swarm, |swarm: Simulation, _| swarm.client(async |_| Ok(())));
            let faults = (1..=100).flat_map(|seed| with_clients(Simulation::new(seed).swarm()).plan().faults);
            let client_of = |scheduled: Scheduled| match scheduled.fault {
                Fault::ClientCutOff { client } => Some(client),
                _ => None,
            };
            assert_eq!(faults.filter_map(client_of).collect::<BTreeSet<_>>(), (1..=clients).collect());
        }
    }
}
