//! The front door for users: their own workload against a simulated cluster, in a plain `#[test]`.

use std::future::Future;
use std::time::Duration;

use cairn_machine::limits::SHARDS_MAX;
use futures::FutureExt;

use crate::cluster::Cluster;
use crate::fault::{Fault, Scheduled};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::summary::Summary;
use crate::trace::Detail;
use crate::world::{self, Ended, GuestList, Report};

/// How long closures may take, in the world's time.
const TIME_MAX: Duration = Duration::from_secs(300);

/// A simulated cluster and what is to happen in it.
///
/// Closures are asynchronous programs with the real client, each on a host of its own. They begin when the cluster is up, and
/// use tokio for time and tasks. A closure that has returned is a process that is gone: what it spawned stands still. To kill a part of it,
/// abort that task. When all of them have ended, everything is healed; every node must become ready, the cluster must serve, and every node
/// must show the same journals.
///
/// The same seed and the same program give the same run, to the letter, if nothing else in the process uses tokio meanwhile, as tests
/// beside it may: give simulated tests a file of their own under `tests`. Draw from [`Cluster::dice`]: threads of your own escape the seed,
/// and so does what asks the kernel for randomness past the C library, as `rand` 0.8 and `getrandom` 0.2 do. The order of a hash map is the
/// seed's only if it was made within a closure.
pub struct Simulation {
    seed: u64,
    nodes: u64,
    spares: u64,
    shards: u16,
    places: Option<usize>,
    swarm: bool,
    detail: Detail,
    guests: GuestList,
}

impl Simulation {
    /// A world of three nodes and one shard in which nothing goes wrong yet. How fast its links and disks are comes from the seed, and so
    /// does how consensus is timed: up to four times slower than by default.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            spares: 0,
            shards: 1,
            places: None,
            swarm: false,
            detail: Detail::Lines,
            guests: GuestList { time_max: TIME_MAX, ..GuestList::default() },
        }
    }

    /// Of so many nodes: 1 to 7.
    ///
    /// # Panics
    /// If it is another number.
    #[must_use]
    pub fn nodes(mut self, nodes: u64) -> Self {
        assert!((1..=7).contains(&nodes), "a world has 1 to 7 nodes, not {nodes}");
        self.nodes = nodes;
        self
    }

    /// With so many machines that stand by, for faults that take one in. A swarm may have more.
    #[must_use]
    pub fn spares(mut self, spares: u64) -> Self {
        self.spares = spares;
        self
    }

    /// Of so many shards: a power of two, 64 at most.
    ///
    /// # Panics
    /// If it is another number.
    #[must_use]
    pub fn shards(mut self, shards: u16) -> Self {
        assert!(shards.is_power_of_two() && shards <= SHARDS_MAX, "a power of two up to {SHARDS_MAX} shards, not {shards}");
        self.shards = shards;
        self
    }

    /// Whose nodes take so many commands, replays and follows at a time, and refuse more: to see what a client does then. As many as by
    /// default, if it is not said.
    #[must_use]
    pub fn places(mut self, places: usize) -> Self {
        self.places = Some(places);
        self
    }

    /// Faults drawn from the seed, as in the cluster's own tests: crashes, power cuts, partitions, failing disks and whatever else
    /// there is, for a minute of the world's time or until all closures have ended. The run fails if that is before four kinds of them
    /// struck, as it would prove little: let closures work for most of that minute. Which kinds is drawn, too, and many a seed has no
    /// partition: run several, and look into [`Report::faults`].
    ///
    /// Whether they achieved anything only you can tell. A cluster that serves nobody loses nothing either: count what was acknowledged,
    /// and assert after the run that it is enough, as `simulation/examples/ledger.rs` does.
    #[must_use]
    pub fn swarm(mut self) -> Self {
        self.swarm = true;
        self
    }

    /// A fault at a moment, counted from the beginning of the world; the cluster is up after some two seconds, and not before all its nodes
    /// have met: closures do not wait for one that an early fault keeps from being born. The run fails if no machine
    /// is there then that it could hit, if it is over before the closures begin or all have ended before it, unless faults are [drawn](Self::swarm) as well. What goes on
    /// for a time hits a node that is down when it comes up. When the minute of drawn faults ends, all that go on then are healed, yours too.
    #[must_use]
    pub fn fault_at(mut self, at: Duration, lasts: Duration, fault: Fault) -> Self {
        self.guests.written.push(Scheduled { at, lasts, fault });
        self
    }

    /// How long closures may take, in the world's time; five minutes by default, half an hour at most.
    #[must_use]
    pub fn time_max(mut self, time_max: Duration) -> Self {
        self.guests.time_max = time_max.min(6 * TIME_MAX);
        self
    }

    /// Keeps log lines of your own for the text of a failure: those from INFO up whose target begins with this, as the name of your crate.
    #[must_use]
    pub fn lines_of(mut self, target: impl Into<String>) -> Self {
        self.guests.lines_of.push(target.into());
        self
    }

    /// Lets a panic pass that somebody catches, as the supervisor of an actor does: for tests of supervision. Else it fails the run, as it may be
    /// an assertion of yours. One that ends a task of your own fails the run in any case.
    #[must_use]
    pub fn tolerating_panics(mut self) -> Self {
        self.guests.tolerates_panics = true;
        self
    }

    /// Lets it pass that no fault of some kind that you began ever strikes: one that waits for a call which does not come, for a node that
    /// stays down, or a hand-over that fails. Else that fails the run, as it has not tested what it was meant to. In a
    /// [swarm](Self::swarm) it always passes: drawn faults may be in the way of yours.
    #[must_use]
    pub fn tolerating_ineffective_faults(mut self) -> Self {
        self.guests.tolerates_faults_in_vain = true;
        self
    }

    /// Alias of [`Self::tolerating_ineffective_faults`].
    #[must_use]
    pub fn tolerating_faults_in_vain(self) -> Self {
        self.tolerating_ineffective_faults()
    }

    /// How much is written down; [`Detail::TracePrinted`] prints every message.
    #[must_use]
    pub fn detail(mut self, detail: Detail) -> Self {
        self.detail = detail;
        self
    }

    /// Adds a closure with a client host of its own.
    #[must_use]
    pub fn client<Run, Running>(mut self, run: Run) -> Self
    where
        Run: FnOnce(Cluster) -> Running + Send + 'static,
        Running: Future<Output = Ended> + 'static,
    {
        self.guests.guests.push(Box::new(move |cluster| run(cluster).boxed_local()));
        self
    }

    /// Runs the world with this last closure, and says what it came to.
    ///
    /// # Panics
    /// If a closure panics, ends with an error or does not end; if anything else panics, an actor too; if the cluster breaks a promise; if this program cannot run worlds
    /// that repeat. The text has the seed, what happened last, and how to run it again.
    pub fn run<Run, Running>(self, run: Run) -> Report
    where
        Run: FnOnce(Cluster) -> Running + Send + 'static,
        Running: Future<Output = Ended> + 'static,
    {
        let mut this = self.client(run);
        this.guests.is_scripted = !this.swarm;
        let (plan, detail) = (this.plan(), this.detail);
        let report = world::run_with(plan, detail, this.guests).unwrap_or_else(|error| panic!("{error}"));
        if report.violation.is_some() {
            let again = format!(
                "this test with Simulation::new({}) alone; .detail(Detail::TracePrinted) prints every message",
                report.plan.seed
            );
            panic!("{}", Summary::of(&report).describe(&again));
        }
        report
    }

    fn plan(&self) -> Plan {
        let mut plan = Plan::draw_shaped(self.seed, self.nodes, Some(self.shards), self.spares);
        plan.places = self.places;
        plan.load.clients = u16::try_from(self.guests.guests.len()).expect("fewer closures than that");
        if !self.swarm {
            plan.spares = self.spares;
            plan.fjall = false;
            plan.faults.clear();
            plan.faults_end = self.guests.time_max;
        }
        // They were drawn for as many clients as our own worlds have.
        let mut dice = SimRng::new(self.seed).stream("closures that are cut off");
        for scheduled in &mut plan.faults {
            if let Fault::ClientCutOff { client } = &mut scheduled.fault {
                *client = u16::try_from(dice.number(1, plan.load.clients.into())).expect("one of them");
            }
        }
        plan.faults.extend(&self.guests.written);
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
    fn a_swarm_aims_at_the_shards_that_there_are() {
        for shards in [1, 8] {
            let plan = |seed| Simulation::new(seed).shards(shards).swarm().client(async |_| Ok(())).plan();
            let shard_of = |scheduled: Scheduled| match scheduled.fault.who()? {
                Who::Leader(shard) | Who::Follower(shard) => Some(shard),
                Who::Node(_) => None,
            };
            let aimed_at: BTreeSet<_> = (1..=20).flat_map(|seed| plan(seed).faults).filter_map(shard_of).collect();
            assert_eq!(aimed_at, (0..shards).collect());
        }
    }

    #[test]
    fn a_swarm_takes_in_spares_that_its_seed_would_not_have() {
        let plan = |seed| Simulation::new(seed).spares(1).swarm().client(async |_| Ok(())).plan();
        let mut faults = (1..=100).filter(|seed| Plan::draw(*seed).spares == 0).flat_map(|seed| plan(seed).faults);
        assert!(faults.any(|scheduled| scheduled.fault == Fault::Add));
    }

    #[test]
    #[should_panic = "there is nothing that it could hit"]
    fn the_leader_of_a_shard_that_is_not_there_is_nobody() {
        Simulation::new(1).run(|cluster| async move {
            cluster.crash(Who::Leader(1)).await;
            Ok(())
        });
    }

    #[test]
    fn a_swarm_cuts_off_each_of_the_clients_that_there_are() {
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
