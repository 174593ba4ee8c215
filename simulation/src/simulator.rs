//! The simulator's main loop: runs machines, clients and a network on one thread, according to a plan.
//!
//! Time advances in ticks. Between ticks only fjall's background compaction runs, and the simulator acts from outside the hosts:
//! it kills nodes, cuts power and links, corrupts disks, and samples every node.

mod backup;
mod clocks;
mod corrupt_wal;
pub(crate) mod discovery;
mod faults;
mod groups;
pub(crate) mod losses;
mod members;
mod operator;
mod settings;
mod user_clients;
mod volumes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_machine::limits::PIPELINE_MESSAGE_REQUESTS_MAX;
use cairn_node::Settings;
use cairn_node::internals::{GroupStatus, InFlight, Role};
use futures::future::OptionFuture;
use tokio::sync::oneshot;
use turmoil::Sim;

use crate::backup::Backup;
use crate::check::invariants::{InvariantChecker, StatusSample};
use crate::check::{final_reads, r12_state_store_survives};
use crate::entropy::{self, Interception, NotDeterministic};
use crate::faults::partition::Links;
use crate::fjall::FjallFiles;
use crate::groups::Group;
use crate::history::{History, Operation};
use crate::machine::{Backend, Machine};
use crate::panics;
use crate::plan::Plan;
use crate::plan::wrong_clock::WrongClock;
use crate::replicas;
use crate::rng::SimRng;
use crate::site::Site;
use crate::trace::{CapturedLog, Detail, LogCapture};
use crate::watchdog::{self, Heartbeat};
use crate::workload::{self, Until, thin};

use discovery::Discovery;
use faults::{Active, Rolling};
use losses::ActiveLoss;
use members::Membership;
use operator::Operator;
use user_clients::UserClients;

pub(crate) use user_clients::{ClientResult, UserClosure, UserTest};

/// Capacity of a socket, in messages. turmoil's default is too small for HTTP/2.
const TCP_CAPACITY: usize = 65_536;
/// How long clients may take to finish after the faults are healed, in addition to their deadline.
const CLIENTS_END_MAX: Duration = Duration::from_secs(20);
/// Time limit of the final reads.
const AUDIT_MAX: Duration = Duration::from_secs(60);
/// Nodes detect a dead client within this time: an idle connection is pinged after 10 s, and has 10 s to respond.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Interval between status samples of all nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum delay before the supervisor restarts a process.
const RESTART_MAX: Duration = Duration::from_secs(2);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The run's plan.
    #[doc(hidden)]
    pub plan: Plan,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// The operations of the built-in workload. Those of users' closures are not recorded.
    #[doc(hidden)]
    pub history: Vec<Operation>,
    /// Number of faults that took effect, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The last log lines and the coverage counters.
    pub log: CapturedLog,
    /// Simulated duration.
    pub elapsed: Duration,
    /// CPU time of the simulation thread.
    pub cpu: Duration,
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property's name:
    /// - J1 to J15 (journals), S1 to S7 (snapshots), F1 to F3 (forwarding), R1 to R18 (Raft and replicas), L1 to L3
    ///   (liveness), B1 to B6 (backups), G1 to G10 (consumer groups), D1 to D4 (discovery), I1 and I2 (identity), T1 and T2
    ///   (times), or H1 (a vacuous run).
    /// - `refusals`, `positions`, `follows`, `freshness` or `repairs`.
    /// - `giving up`, if a node exited without cause.
    /// - `the workload`, if a user's closure failed.
    /// - `panic`.
    pub property: &'static str,
    /// The simulated time at which it was detected.
    pub at: Duration,
    /// A description of the violation.
    pub what: String,
}

/// Serializes the runs in a process.
static RUN_LOCK: Mutex<()> = Mutex::new(());

/// Runs a plan on a new thread. Runs in the same process execute one at a time. With [`Plan::discovery`], the report has the
/// adjusted plan.
///
/// # Errors
/// `NotDeterministic` if this program cannot run deterministically.
///
/// # Panics
/// If the thread cannot be spawned, or a tick never ends.
pub fn run(plan: Plan, detail: Detail) -> Result<Report, NotDeterministic> {
    let clients = if plan.repairs { crate::repairs::clients(&plan) } else { UserTest::default() };
    run_with(if plan.discovery { plan.for_discovery() } else { plan }, detail, clients)
}

#[cfg(test)]
pub(crate) fn report_of(plan: Plan) -> Report {
    run(plan, Detail::Lines).expect("runs are deterministic")
}

/// Like [`run`], with the user's closures, if any, instead of the built-in workload.
pub(crate) fn run_with(plan: Plan, detail: Detail, user_clients: UserTest) -> Result<Report, NotDeterministic> {
    entropy::check_determinism()?;
    panics::keep();
    // One run at a time per process; see `entropy::align_task_ids`.
    let _run_lock = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let (seed, (heartbeat, watchdog_handle)) = (plan.seed, watchdog::heartbeat());
    #[expect(
        clippy::disallowed_methods,
        reason = "a fresh thread, so that no hash key or generator carries over from another run"
    )]
    let thread = std::thread::spawn(move || run_here(plan, detail, user_clients, heartbeat));
    assert!(
        watchdog_handle.wait(),
        "seed {seed}: no progress for {:?} of real time; something blocks, or loops without waiting for simulated time",
        watchdog::CHECK_INTERVAL * watchdog::IDLE_CHECKS_MAX
    );
    Ok(thread.join().unwrap_or_else(|_| panic!("seed {seed}: the simulator itself panicked")))
}

fn run_here(plan: Plan, detail: Detail, mut user_clients: UserTest, heartbeat: Heartbeat) -> Report {
    let capture = LogCapture::new(detail, std::mem::take(&mut user_clients.lines_of));
    let mut report = capture.record(|| {
        let interception = Interception::start(plan.seed);
        entropy::align_task_ids();
        let mut simulator = Simulator::new(plan, interception, user_clients, heartbeat);
        simulator.start_wrong_clock();
        if simulator.plan.backup {
            simulator.start_backup();
        }
        if simulator.plan.groups {
            simulator.start_groups();
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| simulator.run_phases()));
        let violation = match outcome {
            Ok(outcome) => outcome.err(),
            Err(panic) => Some(simulator.violation("panic", panics::take_first().unwrap_or_else(|| panic_text(&*panic)))),
        };
        let report = simulator.report(violation);
        // Dropping a run that failed midway may panic.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(simulator)));
        report
    });
    let checker_marks = std::mem::replace(&mut report.log, capture.take()).marks;
    report.log.marks.extend(checker_marks);
    if let Some(what) = r12_state_store_survives::unexplained_loss(&report.log.marks, &report.faults) {
        report.violation.get_or_insert(Violation { property: "R12", at: report.elapsed, what: what.to_owned() });
    }
    report.cpu = entropy::thread_cpu();
    report
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

pub(crate) struct Simulator {
    pub plan: Plan,
    pub rng: SimRng,
    interception: Interception,
    heartbeat: Heartbeat,
    pub sim: Sim<'static>,
    machines: Vec<Machine>,
    /// Restart times of the machines that are down, by node id.
    pub up_at: BTreeMap<u64, Duration>,
    pub active: Vec<Active>,
    links: Links,
    operator: Operator,
    /// Leadership transfers in progress. They count as faults once they succeed.
    leader_transfers: Vec<oneshot::Receiver<operator::Outcome>>,
    user_clients: UserClients,
    pub membership: Membership,
    pub losing: Option<ActiveLoss>,
    rolling: Rolling,
    /// The host of the client that probes a healed quorum while the other nodes are faulty. Faults affect it like any client.
    pub probe_host: Option<&'static str>,
    backup: Option<Rc<Backup>>,
    groups: Vec<Rc<Group>>,
    /// The clock that is still to be set wrong.
    wrong_clock: Option<WrongClock>,
    pub discovery: Option<Discovery>,
    pub history: History,
    pub until: Until,
    /// Number of clients that have finished.
    ended: Rc<Cell<u16>>,
    next_fault: usize,
    /// Number of faults that took effect, by kind.
    faults: BTreeMap<&'static str, u64>,
    pub checker: InvariantChecker,
    next_sample_at: Duration,
}

impl Simulator {
    fn new(plan: Plan, interception: Interception, user_clients: UserTest, heartbeat: Heartbeat) -> Self {
        let rng = SimRng::new(plan.seed).stream("world");
        let discovery = plan.discovery.then(|| Discovery::new(&plan));
        let (checker, settings): (_, fn(&Plan, u64) -> Settings) = match discovery {
            Some(_) => (InvariantChecker::with_discovery(), settings::with_peers),
            None => (InvariantChecker::default(), settings::with_initial_members),
        };
        let mut sim = turmoil::Builder::new()
            .tick_duration(plan.tick)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(plan.latency_max)
            .tcp_capacity(TCP_CAPACITY)
            // turmoil leaks the port of a refused connection, and a partitioned node attempts many.
            .ephemeral_ports(8_000..=u16::MAX)
            .enable_random_order()
            .rng_seed(plan.seed)
            .build();
        let machines: Vec<_> = (1..=plan.nodes).map(|id| machine(&plan, &rng, id, settings(&plan, id), &checker)).collect();
        for machine in &machines {
            add_host(&mut sim, machine);
        }
        let (history, until, ended) = (History::default(), Until::default(), Rc::new(Cell::new(0)));
        let user_clients = UserClients::start(&mut sim, &plan, user_clients, &ended);
        let clients = if user_clients.is_user_test() { 0 } else { plan.load.clients };
        for client in 1..=clients {
            let (plan, history, until, ended) = (plan.clone(), history.clone(), until.clone(), ended.clone());
            let bootstrapped = OptionFuture::from(discovery.as_ref().map(Discovery::bootstrapped));
            sim.client(client_host(client), async move {
                bootstrapped.await;
                let site = plan.gateway_of(client).map_or(Site::Simulated, Site::Behind);
                let thin =
                    OptionFuture::from((client == 1 && plan.has_thin_client()).then(|| thin::run(&plan, &history, &until)));
                futures::join!(workload::run(client, &plan, &site, history.clone(), until.clone()), thin);
                ended.set(ended.get() + 1);
                Ok(())
            });
        }
        let operator = Operator::start(&mut sim, &plan, &rng);
        let spares_left = plan.spares;
        Self {
            rng: rng.stream("course"),
            plan,
            interception,
            heartbeat,
            sim,
            machines,
            up_at: BTreeMap::new(),
            active: Vec::new(),
            links: Links::default(),
            membership: Membership::with_spares(spares_left),
            losing: None,
            rolling: Rolling::default(),
            probe_host: None,
            backup: None,
            groups: Vec::new(),
            wrong_clock: None,
            discovery,
            operator,
            leader_transfers: Vec::new(),
            user_clients,
            history,
            until,
            ended,
            next_fault: 0,
            faults: BTreeMap::new(),
            checker,
            next_sample_at: Duration::ZERO,
        }
    }

    fn run_phases(&mut self) -> Result<(), Violation> {
        while self.now() < self.plan.faults_end && !self.user_clients_are_done() {
            self.check_user_time_limit()?;
            self.begin_faults();
            self.step()?;
        }
        let fired = self.faults.clone();
        if !self.user_clients.is_user_test() {
            self.serve_with_a_quorum()?;
        }
        self.heal();
        self.until.stop();
        if self.user_clients.is_user_test() {
            self.await_user_clients()?;
            // Heal the faults that the closures injected after the fault phase.
            self.heal();
            self.await_recovery()?;
            self.check_replicas()?;
            self.converge()?;
            return self.check_faults_took_effect();
        }
        let bound = self.plan.load.deadline + CLIENTS_END_MAX;
        self.step_until("L3", "every operation ends by its deadline", bound, |simulator| simulator.clients_have_ended())?;
        self.await_recovery()?;
        self.drain_groups()?;
        let audited = Rc::new(Cell::new(false));
        let (plan, history, done) = (self.plan.clone(), self.history.clone(), audited.clone());
        let members = self.present();
        self.note("audit");
        self.sim.client("auditor", async move {
            final_reads::run(&plan, &Site::Simulated, &members, history).await;
            done.set(true);
            Ok(())
        });
        self.step_until("L1", "a healed cluster serves requests", AUDIT_MAX, |_| audited.get())?;
        self.audit_backup()?;
        self.step_until("L3", "nothing is in flight once all clients have finished", IDLE_MAX, Simulator::is_idle)?;
        self.check_history(&fired)?;
        self.check_restore_points()?;
        self.finish_groups()?;
        self.converge()?;
        self.wipe_majority()?;
        self.misplace_volumes()
    }

    /// The final check after users' closures. They may have written any number of journals, so the time limit applies per
    /// journal.
    fn check_replicas(&mut self) -> Result<(), Violation> {
        let (checked, compared) = (Rc::new(RefCell::new(None)), Rc::new(Cell::new(0)));
        let (plan, members, done, count) = (self.plan.clone(), self.present(), checked.clone(), compared.clone());
        self.note("audit");
        self.sim.client("auditor", async move {
            *done.borrow_mut() = Some(replicas::check(&plan, &members, &count).await);
            Ok(())
        });
        loop {
            let before = compared.get();
            self.step_until("L1", "a healed cluster serves requests", AUDIT_MAX, |_| {
                compared.get() > before || checked.borrow().is_some()
            })?;
            if let Some(outcome) = checked.take() {
                return outcome.map_err(|(property, what)| self.violation(property, what));
            }
        }
    }

    /// Advances the simulation by one tick.
    pub(crate) fn step(&mut self) -> Result<(), Violation> {
        self.interception.set_elapsed(self.sim.elapsed());
        self.end_faults();
        self.poll_clocks();
        self.poll_disks();
        self.poll_machines()?;
        self.check_corrupt_logs()?;
        self.count_deferred_faults();
        self.serve_user_clients()?;
        self.advance_rolling_restart();
        self.poll_membership_change();
        self.poll_loss()?;
        self.poll_discovery()?;
        let stepped = self.sim.step();
        self.heartbeat.tick();
        stepped.map_err(|error| self.violation("panic", error.to_string()))?;
        self.check_status()
    }

    /// Samples all nodes periodically, and reports any invariant violation.
    fn check_status(&mut self) -> Result<(), Violation> {
        if self.now() >= self.next_sample_at {
            self.next_sample_at = self.now() + CHECK_INTERVAL;
            let samples: Vec<StatusSample> = self.machines.iter().filter_map(Machine::sample).collect();
            let message_commands_max =
                if self.user_clients.is_user_test() { PIPELINE_MESSAGE_REQUESTS_MAX } else { workload::MESSAGE_COMMANDS_MAX };
            let is_settled = self.membership.is_settled() && self.discovery.as_ref().is_none_or(Discovery::is_settled);
            self.checker.check_status(&samples, is_settled, message_commands_max);
        }
        match self.checker.take_violation() {
            Some((property, what)) => Err(self.violation(property, what)),
            None => Ok(()),
        }
    }

    pub(crate) fn step_until(
        &mut self,
        property: &'static str,
        what: &str,
        bound: Duration,
        is_met: impl Fn(&mut Self) -> bool,
    ) -> Result<(), Violation> {
        let end = self.now() + bound;
        while !is_met(self) {
            if self.now() > end {
                let why: Vec<_> = self.machines.iter().map(why_not_ready).collect();
                return Err(
                    self.violation(property, format!("timed out after {bound:?} waiting until {what}; {}", why.join("; ")))
                );
            }
            self.step()?;
        }
        Ok(())
    }

    fn clients_have_ended(&self) -> bool {
        self.ended.get() == self.plan.load.clients && self.backup.as_ref().is_none_or(|backup| backup.have_clients_ended.get())
    }

    /// Whether no node has client requests in flight.
    fn is_idle(&mut self) -> bool {
        let is_idle = |machine: &Machine| machine.node().is_none_or(|node| node.in_flight() == InFlight::default());
        self.machines.iter().all(is_idle)
    }

    /// Takes down the nodes that have exited, and starts those that are due.
    fn poll_machines(&mut self) -> Result<(), Violation> {
        for machine in self.machines.clone() {
            if let Some(ended) = machine.take_ended() {
                self.note(format!("{} ended: {ended:?}", machine.host()));
                self.check_corruption_report(&machine, &ended)?;
                self.check_reason(&machine, &ended)?;
                self.count_flush(&machine, &ended);
                let after = self.rng.time(Duration::from_millis(100), RESTART_MAX);
                self.take_down(&machine, false, after);
            }
        }
        let now = self.now();
        let due: Vec<u64> = self.up_at.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect();
        for id in due {
            self.up_at.remove(&id);
            let host = self.machine(id).host();
            assert!(self.machine(id).node().is_none(), "{host} is due to start but is already running");
            self.note(format!("{host} starts"));
            self.sim.bounce(host.as_str());
        }
        Ok(())
    }

    /// Kills the node immediately, and schedules its restart after `down`.
    fn take_down(&mut self, machine: &Machine, power_cut: bool, down: Duration) {
        self.crash(machine, power_cut);
        self.end_faults_on_crash(machine, power_cut);
        machine.kill(power_cut);
        if self.membership.retired.contains(&machine.id()) || self.membership.kept_down.contains(&machine.id()) {
            return;
        }
        let up_at = self.now() + down.max(self.stop_left(machine));
        self.up_at.entry(machine.id()).and_modify(|at| *at = up_at.max(*at)).or_insert(up_at);
    }

    /// Starts a new machine whose node waits to join, and returns its id.
    fn start_spare(&mut self) -> u64 {
        self.membership.spares_left -= 1;
        let id = self.machines.len() as u64 + 1;
        let settings = settings::with_initial_members(&self.plan, id);
        let machine = machine(&self.plan, &SimRng::new(self.plan.seed).stream("spares"), id, settings, &self.checker);
        add_host(&mut self.sim, &machine);
        self.machines.push(machine);
        // Apply the active partitions to the new machine too.
        self.set_links();
        id
    }

    pub(crate) fn machine(&self, id: u64) -> Machine {
        self.machines[usize::try_from(id).expect("the node id is small") - 1].clone()
    }

    fn leader(&self, shard: u16) -> Option<Machine> {
        let led_term = |machine: &&Machine| {
            let status = machine.node()?.status().into_iter().find(|status| status.shard == ShardId(shard))?;
            (status.role == Role::Leader).then_some(status.term)
        };
        // A partitioned leader may not know that it was replaced, so pick the highest term.
        self.machines.iter().filter(|machine| led_term(machine).is_some()).max_by_key(led_term).cloned()
    }

    pub(crate) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(crate) fn note(&self, what: impl std::fmt::Display) {
        self.interception.set_elapsed(self.now());
        tracing::info!(target: "simulator", "{what}");
    }

    pub(crate) fn violation(&self, property: &'static str, what: impl Into<String>) -> Violation {
        Violation { property, at: self.now(), what: what.into() }
    }

    fn report(&self, violation: Option<Violation>) -> Report {
        Report {
            plan: self.plan.clone(),
            violation,
            history: self.history.operations(),
            faults: self.faults.clone(),
            log: CapturedLog { marks: self.checker.marks(), ..CapturedLog::default() },
            elapsed: self.now(),
            cpu: Duration::ZERO,
        }
    }
}

/// Registers a machine as a turmoil host that runs its node.
fn add_host(sim: &mut Sim<'_>, machine: &Machine) {
    let host = machine.clone();
    sim.host(machine.host(), move || {
        let machine = host.clone();
        async move {
            machine.run_node().await;
            Ok(())
        }
    });
}

fn machine(plan: &Plan, rng: &SimRng, id: u64, settings: Settings, checker: &InvariantChecker) -> Machine {
    let state_store = if plan.fjall {
        Backend::Fjall(FjallFiles::new().expect("a temporary directory can be created"))
    } else {
        Backend::Memory(Default::default())
    };
    Machine::new(id, settings, state_store, rng, checker.clone(), plan)
}

fn client_host(client: u16) -> String {
    format!("client-{client}")
}

fn why_not_ready(machine: &Machine) -> String {
    let Some(node) = machine.node() else { return format!("{} is down", machine.host()) };
    let of_shard = |status: GroupStatus| {
        let indexes =
            [status.last, status.committed, status.applied].map(|index| index.map_or("-".to_owned(), |index| index.to_string()));
        format!("{} {:?} in term {}, last/committed/applied {}", status.shard, status.role, status.term, indexes.join("/"))
    };
    let shards: Vec<_> = node.status().into_iter().map(of_shard).collect();
    format!("{}: {:?}, {}", machine.host(), node.not_ready(), shards.join(", "))
}
