//! A world: machines, clients and a network in one thread, driven from a plan.
//!
//! The world moves in ticks. Between two ticks nothing runs but fjall's merges, and the world does what no program inside can do to itself:
//! kill nodes, cut power and links, damage disks, look at every node.

mod damaged_logs;
mod exit_check;
mod faults;
mod judging;
mod l1_healed_comes_back;
mod l2_quorum_serves;
mod losses;
mod members;
mod operator;
mod r12_tables_stay;
mod r15_same_state;
mod r18_damaged_stays_down;
mod user_clients;
mod vacuity_check;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_machine::limits::PIPELINE_MESSAGE_REQUESTS_MAX;
use cairn_node::{FounderSettings, GroupStatus, InFlight, Role, Settings};
use tokio::sync::oneshot;
use turmoil::Sim;

use crate::check::final_reads;
use crate::check::invariants::{Seen, Watch};
use crate::entropy::{self, Hold, NotDeterministic};
use crate::fault::{NEARLY_FULL_BYTES, SEGMENT_BYTES};
use crate::faults::partition::Links;
use crate::fjall::FjallFiles;
use crate::history::{History, Operation};
use crate::machine::{Backend, Machine, client_address, peer_address};
use crate::panics;
use crate::plan::Plan;
use crate::replicas;
use crate::rng::SimRng;
use crate::site::Site;
use crate::trace::{Chronicle, Chronicled, Detail};
use crate::watchdog::{self, Pulse};
use crate::workload::{self, Until};

use faults::{Active, Rolling};
use losses::Losing;
use members::Roster;
use operator::Operator;
use user_clients::Guests;

pub(crate) use user_clients::{Ended, GuestList};

/// Messages that a socket holds; turmoil's default is too few for HTTP/2.
const TCP_CAPACITY: usize = 65_536;
/// How long clients may take to end when there are no faults any more, beyond their own deadline.
const CLIENTS_END_MAX: Duration = Duration::from_secs(20);
/// How long the audit may take.
const AUDIT_MAX: Duration = Duration::from_secs(60);
/// Nodes know within this that a client is gone: a silent connection is asked after 10 s, and has 10 s to answer.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Between two looks at every node.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a supervisor takes to start a process again at most.
const RESTART_MAX: Duration = Duration::from_secs(2);

/// What came of a world.
#[derive(Clone, Debug)]
pub struct Report {
    /// What it was.
    pub plan: Plan,
    /// What broke, if anything did.
    pub violation: Option<Violation>,
    /// What clients did; of closures nothing is known.
    pub history: Vec<Operation>,
    /// Faults that struck, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// What everybody said, and the marks that the run came by.
    pub chronicle: Chronicled,
    /// How long the world went on, in its own time.
    pub elapsed: Duration,
    /// What it cost: time of the thread that ran it.
    pub cpu: Duration,
}

/// A promise that was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which one: J1 to J15, S1 to S7, R1 to R18, L1 to L3, H1; `refusals`, `positions`, `follows`, `freshness` or `giving up`;
    /// `the workload`, if a user's closure failed; or `panic`.
    pub property: &'static str,
    /// When it was seen.
    pub at: Duration,
    /// What was seen.
    pub what: String,
}

/// Held by the world that runs.
static TURN: Mutex<()> = Mutex::new(());

/// Runs a world on a thread of its own; worlds of one process run one after the other.
///
/// # Errors
/// [`NotDeterministic`] if this program cannot run worlds that repeat.
///
/// # Panics
/// If the system gives no thread, or a tick of the world does not end.
pub fn run(plan: Plan, detail: Detail) -> Result<Report, NotDeterministic> {
    run_with(plan, detail, GuestList::default())
}

/// As [`run`], with guests in place of the workload if there are any.
pub(crate) fn run_with(plan: Plan, detail: Detail, guests: GuestList) -> Result<Report, NotDeterministic> {
    entropy::check()?;
    panics::keep();
    // One world at a time in a process: see `entropy::align_task_ids`.
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let (seed, (pulse, feeler)) = (plan.seed, watchdog::pulse());
    #[expect(
        clippy::disallowed_methods,
        reason = "a fresh thread, so that no hash key or generator carries over from another world"
    )]
    let thread = std::thread::spawn(move || run_here(plan, detail, guests, pulse));
    assert!(
        feeler.wait(),
        "world {seed} stands still, for {:?} of real time: something in it blocks, or loops without waiting for time to pass",
        watchdog::LOOK_INTERVAL * watchdog::STILL_LOOKS_MAX
    );
    Ok(thread.join().unwrap_or_else(|_| panic!("world {seed}: the harness itself panicked")))
}

fn run_here(plan: Plan, detail: Detail, mut guests: GuestList, pulse: Pulse) -> Report {
    let chronicle = Chronicle::new(detail, std::mem::take(&mut guests.lines_of));
    let mut report = chronicle.record(|| {
        let hold = Hold::take(plan.seed);
        entropy::align_task_ids();
        let mut world = World::new(plan, hold, guests, pulse);
        let outcome = catch_unwind(AssertUnwindSafe(|| world.go()));
        let violation = match outcome {
            Ok(outcome) => outcome.err(),
            Err(panic) => Some(world.violation("panic", panics::take_first().unwrap_or_else(|| panic_text(&*panic)))),
        };
        let report = world.report(violation);
        // What a world that broke in the middle leaves cannot always be dropped.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(world)));
        report
    });
    let watched = std::mem::replace(&mut report.chronicle, chronicle.take()).marks;
    report.chronicle.marks.extend(watched);
    if let Some(what) = r12_tables_stay::lost_by_itself(&report.chronicle.marks, &report.faults) {
        report.violation.get_or_insert(Violation { property: "R12", at: report.elapsed, what: what.to_owned() });
    }
    report.cpu = entropy::thread_cpu();
    report
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without words").to_owned()
}

pub(crate) struct World {
    plan: Plan,
    dice: SimRng,
    hold: Hold,
    pulse: Pulse,
    sim: Sim<'static>,
    machines: Vec<Machine>,
    /// When machines that are down come up again, by node id.
    up_at: BTreeMap<u64, Duration>,
    active: Vec<Active>,
    links: Links,
    operator: Operator,
    /// Leaderships that are being handed over: they count as faults once that is done.
    handing_over: Vec<oneshot::Receiver<operator::Outcome>>,
    guests: Guests,
    roster: Roster,
    losing: Option<Losing>,
    rolling: Rolling,
    /// The client that a quorum serves while the rest is in trouble; it reaches nodes as all clients do.
    witness: Option<&'static str>,
    history: History,
    until: Until,
    /// How many clients have ended.
    ended: Rc<Cell<u16>>,
    next_fault: usize,
    /// Faults that struck, by kind.
    faults: BTreeMap<&'static str, u64>,
    watch: Watch,
    look_at: Duration,
}

impl World {
    fn new(plan: Plan, hold: Hold, guests: GuestList, pulse: Pulse) -> Self {
        let dice = SimRng::new(plan.seed).stream("world");
        let watch = Watch::default();
        let mut sim = turmoil::Builder::new()
            .tick_duration(plan.tick)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(plan.latency_max)
            .tcp_capacity(TCP_CAPACITY)
            // turmoil never gives back the port of a connection that was refused, and a node that is cut off asks for many.
            .ephemeral_ports(8_000..=u16::MAX)
            .enable_random_order()
            .rng_seed(plan.seed)
            .build();
        let machines: Vec<_> = (1..=plan.nodes).map(|id| machine(&plan, &dice, id, &watch)).collect();
        for machine in &machines {
            house(&mut sim, machine);
        }
        let (history, until, ended) = (History::default(), Until::default(), Rc::new(Cell::new(0)));
        let guests = Guests::start(&mut sim, &plan, guests, &ended);
        let clients = if guests.are_here() { 0 } else { plan.load.clients };
        for client in 1..=clients {
            let (plan, history, until, ended) = (plan.clone(), history.clone(), until.clone(), ended.clone());
            sim.client(client_host(client), async move {
                workload::run(client, &plan, &Site::World, history, until).await;
                ended.set(ended.get() + 1);
                Ok(())
            });
        }
        let operator = Operator::start(&mut sim, &plan, &dice);
        let spares_left = plan.spares;
        Self {
            dice: dice.stream("course"),
            plan,
            hold,
            pulse,
            sim,
            machines,
            up_at: BTreeMap::new(),
            active: Vec::new(),
            links: Links::default(),
            roster: Roster::with_spares(spares_left),
            losing: None,
            rolling: Rolling::default(),
            witness: None,
            operator,
            handing_over: Vec::new(),
            guests,
            history,
            until,
            ended,
            next_fault: 0,
            faults: BTreeMap::new(),
            watch,
            look_at: Duration::ZERO,
        }
    }

    fn go(&mut self) -> Result<(), Violation> {
        while self.now() < self.plan.faults_end && !self.guests_are_done() {
            self.check_guests_are_in_time()?;
            self.begin_faults();
            self.step()?;
        }
        let struck = self.faults.clone();
        if !self.guests.are_here() {
            self.serve_with_a_quorum()?;
        }
        self.heal();
        self.until.stop();
        if self.guests.are_here() {
            self.see_guests_off()?;
            // What they began after the drawn faults were over.
            self.heal();
            self.come_back()?;
            self.check_replicas()?;
            self.converge()?;
            return self.check_faults_struck();
        }
        let bound = self.plan.load.deadline + CLIENTS_END_MAX;
        self.step_until("L3", "every operation ends by its deadline", bound, |world| world.clients_have_ended())?;
        self.come_back()?;
        let audited = Rc::new(Cell::new(false));
        let (plan, history, done) = (self.plan.clone(), self.history.clone(), audited.clone());
        let members = self.present();
        self.note("audit");
        self.sim.client("auditor", async move {
            final_reads::run(&plan, &Site::World, &members, history).await;
            done.set(true);
            Ok(())
        });
        self.step_until("L1", "a healed cluster serves", AUDIT_MAX, |_| audited.get())?;
        self.step_until("L3", "nothing is in flight once nobody asks", IDLE_MAX, World::is_idle)?;
        self.judge(&struck)?;
        self.converge()
    }

    /// What is audited after guests, whose journals hold what they like, and are as many as they like: each has its own time.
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
            self.step_until("L1", "a healed cluster serves", AUDIT_MAX, |_| {
                compared.get() > before || checked.borrow().is_some()
            })?;
            if let Some(outcome) = checked.take() {
                return outcome.map_err(|(property, what)| self.violation(property, what));
            }
        }
    }

    /// One tick of everything.
    fn step(&mut self) -> Result<(), Violation> {
        self.hold.set_elapsed(self.sim.elapsed());
        self.end_faults();
        self.attend_disks();
        self.attend_machines()?;
        self.check_damaged_logs()?;
        self.count_those_that_waited();
        self.serve_guests()?;
        self.roll_on();
        self.attend_change();
        self.attend_loss()?;
        let stepped = self.sim.step();
        self.pulse.tick();
        stepped.map_err(|error| self.violation("panic", error.to_string()))?;
        self.look()
    }

    /// Looks at every node from time to time, and says what broke of what must hold between them.
    fn look(&mut self) -> Result<(), Violation> {
        if self.now() >= self.look_at {
            self.look_at = self.now() + LOOK_INTERVAL;
            let seen: Vec<Seen> = self.machines.iter().filter_map(Machine::seen).collect();
            let message_commands_max =
                if self.guests.are_here() { PIPELINE_MESSAGE_REQUESTS_MAX } else { workload::MESSAGE_COMMANDS_MAX };
            self.watch.look(&seen, self.roster.is_settled(), message_commands_max);
        }
        match self.watch.take_broken() {
            Some((property, what)) => Err(self.violation(property, what)),
            None => Ok(()),
        }
    }

    fn step_until(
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
                return Err(self.violation(property, format!("{what}: not within {bound:?}; {}", why.join("; "))));
            }
            self.step()?;
        }
        Ok(())
    }

    fn clients_have_ended(&self) -> bool {
        self.ended.get() == self.plan.load.clients
    }

    /// Whether no node does anything for a client.
    fn is_idle(&mut self) -> bool {
        let is_idle = |machine: &Machine| machine.node().is_none_or(|node| node.in_flight() == InFlight::default());
        self.machines.iter().all(is_idle)
    }

    /// Takes down nodes that ended by themselves, and starts those whose time has come.
    fn attend_machines(&mut self) -> Result<(), Violation> {
        for machine in self.machines.clone() {
            if let Some(ended) = machine.take_ended() {
                self.note(format!("{} ended: {ended:?}", machine.host()));
                self.hear_ended(&machine, &ended)?;
                self.check_reason(&machine, &ended)?;
                self.count_flush(&machine, &ended);
                let after = self.dice.time(Duration::from_millis(100), RESTART_MAX);
                self.take_down(&machine, false, after);
            }
        }
        let now = self.now();
        let due: Vec<u64> = self.up_at.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect();
        for id in due {
            self.up_at.remove(&id);
            let host = self.machine(id).host();
            assert!(self.machine(id).node().is_none(), "{host} is up, and is to start");
            self.note(format!("{host} starts"));
            self.sim.bounce(host.as_str());
        }
        Ok(())
    }

    /// The node is gone at once; it comes back after a time.
    fn take_down(&mut self, machine: &Machine, power_cut: bool, down: Duration) {
        self.crash(machine, power_cut);
        self.end_with_life(machine, power_cut);
        machine.die(power_cut);
        if self.roster.retired.contains(&machine.id()) || self.roster.kept_down.contains(&machine.id()) {
            return;
        }
        let up_at = self.now() + down.max(self.stop_left(machine));
        self.up_at.entry(machine.id()).and_modify(|at| *at = up_at.max(*at)).or_insert(up_at);
    }

    /// A machine that was not there before, with a node that waits to be taken in; its id.
    fn enlist_spare(&mut self) -> u64 {
        self.roster.spares_left -= 1;
        let id = self.machines.len() as u64 + 1;
        let machine = machine(&self.plan, &SimRng::new(self.plan.seed).stream("spares"), id, &self.watch);
        house(&mut self.sim, &machine);
        self.machines.push(machine);
        // Whoever is cut off is so from this one, too.
        self.set_links();
        id
    }

    fn machine(&self, id: u64) -> Machine {
        self.machines[usize::try_from(id).expect("is small") - 1].clone()
    }

    fn leader(&self, shard: u16) -> Option<Machine> {
        let led_term = |machine: &&Machine| {
            let status = machine.node()?.status().into_iter().find(|status| status.shard == ShardId(shard))?;
            (status.role == Role::Leader).then_some(status.term)
        };
        // One that is cut off may take itself for the leader long after another was elected.
        self.machines.iter().filter(|machine| led_term(machine).is_some()).max_by_key(led_term).cloned()
    }

    fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    fn note(&self, what: impl std::fmt::Display) {
        self.hold.set_elapsed(self.now());
        tracing::info!(target: "world", "{what}");
    }

    fn violation(&self, property: &'static str, what: impl Into<String>) -> Violation {
        Violation { property, at: self.now(), what: what.into() }
    }

    fn report(&self, violation: Option<Violation>) -> Report {
        Report {
            plan: self.plan.clone(),
            violation,
            history: self.history.operations(),
            faults: self.faults.clone(),
            chronicle: Chronicled { marks: self.watch.marks(), ..Chronicled::default() },
            elapsed: self.now(),
            cpu: Duration::ZERO,
        }
    }
}

/// Gives a machine its place in the network, where its node lives from now on.
fn house(sim: &mut Sim<'_>, machine: &Machine) {
    let host = machine.clone();
    sim.host(machine.host(), move || {
        let machine = host.clone();
        async move {
            machine.live().await;
            Ok(())
        }
    });
}

fn machine(plan: &Plan, dice: &SimRng, id: u64, watch: &Watch) -> Machine {
    let tables = if plan.fjall {
        Backend::Fjall(FjallFiles::new().expect("the system gives a folder"))
    } else {
        Backend::Memory(Default::default())
    };
    Machine::new(settings(plan, id), tables, dice, watch.clone(), plan)
}

fn settings(plan: &Plan, id: u64) -> Settings {
    let mut settings = Settings { insecure: true, ..Settings::default() };
    settings.cluster.id = uuid::Uuid::from_u128(0xCA1_0000 + u128::from(plan.seed));
    settings.cluster.shards = plan.shards;
    settings.cluster.founders = (1..=plan.nodes)
        .map(|id| FounderSettings { node_id: id, peer_address: peer_address(id), client_address: client_address(id) })
        .collect();
    if id > plan.nodes {
        settings.cluster.founders.clear();
        settings.cluster.join = true;
    }
    settings.node.id = id;
    settings.listen.client = client_address(id);
    settings.listen.peer = peer_address(id);
    settings.listen.http = String::new();
    settings.storage.segment_bytes = SEGMENT_BYTES;
    settings.storage.memtable_bytes = plan.memtable_bytes;
    settings.storage.heads_cached_max = plan.heads_cached.unwrap_or(settings.storage.heads_cached_max);
    // Replicas need not agree on it.
    settings.storage.compressed = id.is_multiple_of(2);
    // So few that some of a world's deletions are mass deletions, and others are not.
    settings.storage.mass_deletion_events_min = 16;
    settings.storage.log_cache_bytes_max = plan.log_cache_bytes;
    settings.raft.log_keep_entries = plan.log_keep_entries;
    settings.raft.log_keep_bytes = plan.log_keep_bytes;
    if let Some(places) = plan.places {
        settings.limits.in_flight_commands_max = places;
        settings.limits.replays_max = places;
        settings.limits.follows_max = places;
    }
    let factor = u64::from(plan.timing_factor);
    settings.raft.heartbeat_interval_ms *= factor;
    settings.raft.election_timeout_ms_min *= factor;
    settings.raft.election_timeout_ms_max *= factor;
    if plan.trailing {
        settings.raft.trailing_ms_max = settings.raft.heartbeat_interval_ms;
    }
    settings.disk.read_only_below_bytes = NEARLY_FULL_BYTES;
    settings.disk.writable_above_bytes = 30_000;
    // Most full disks are over before a node looks that looks as seldom as by default.
    settings.disk.check_interval_ms = 250;
    settings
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
