//! A simulated machine: a disk, a clock, and successive incarnations of one node.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_machine::{Command, Decision, Timestamp};
use cairn_node::internals::{ApplyView, CairnDiscovery, CairnStateMachine, EngineFactory, OnRuntime, StateMachine};
use cairn_node::{Components, Node, Settings};
use cairn_storage::{MemoryDisk, StoreError};
use futures::FutureExt;
use tokio::sync::oneshot;

use crate::blocking::SimulatedBlocking;
use crate::check::invariants::{InvariantChecker, StatusSample};
use crate::clock::SimulatedClock;
use crate::faults::clock_rate::SimulatedTimeControl;
use crate::faults::disk::SimulatedDisk;
use crate::faults::disk_full::OnDisk;
use crate::fjall::FjallFiles;
use crate::injected_bugs::BugInjector;
use crate::network::{CLIENT_PORT, PEER_PORT, SimulatedNetwork};
use crate::plan::Plan;
use crate::rng::SimRng;

/// How long a graceful shutdown may exceed its deadline, whatever is stalled. The node promises about 3 s.
const STOP_OVERDUE_MAX: Duration = Duration::from_secs(5);

/// Maximum delay before, and again after, a state store call.
const STORE_DELAY_MAX: Duration = Duration::from_millis(5);

/// The storage engine of a machine's state store.
#[derive(Clone)]
pub enum Backend {
    /// In memory. Each ingestion is durable.
    Memory(MemoryDisk),
    /// fjall, on files.
    Fjall(FjallFiles),
}

/// A simulated machine. Clones refer to the same one.
#[derive(Clone)]
pub struct Machine {
    inner: Arc<Inner>,
}

struct Inner {
    id: u64,
    settings: Settings,
    disk: SimulatedDisk,
    state_store: Backend,
    /// Whether the state store shares the WAL's disk, so that either can fill it.
    has_one_disk: bool,
    /// See [`Machine::recovers_on_power_cycle`].
    recovers_on_power_cycle: bool,
    clock: Arc<SimulatedClock>,
    time_control: Arc<SimulatedTimeControl>,
    network: SimulatedNetwork,
    blocking: SimulatedBlocking,
    checker: InvariantChecker,
    /// See [`Plan::outdated`].
    outdated_until: Option<Duration>,
    /// The state machine version that every initial member has.
    initial_version: u16,
    /// The injected bug, if any.
    injector: Option<BugInjector>,
    state: Mutex<State>,
}

struct State {
    rng: SimRng,
    /// How often the node was started.
    incarnations: u64,
    node: Option<Node>,
    /// Dropping this shuts the node down gracefully.
    stop: Option<oneshot::Sender<()>>,
    /// Why the last incarnation exited, if it was not killed.
    ended: Option<ExitReason>,
}

/// How a node exited without being killed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The node failed to start.
    NotStarted(String),
    /// The node reported a fatal error.
    Failed(String),
    /// The node shut down gracefully.
    Stopped,
}

impl Machine {
    /// Creates a machine that is not running yet.
    pub fn new(id: u64, settings: Settings, state_store: Backend, rng: &SimRng, checker: InvariantChecker, plan: &Plan) -> Self {
        let rng = rng.stream(&format!("machine-{id}"));
        let disk_rng = rng.stream("disk");
        let recovers_on_power_cycle = !disk_rng.stream("after a power cut").chance(0.5);
        let disk = SimulatedDisk::new(disk_rng, plan.disk_speed, checker.tap(id));
        let has_one_disk = rng.stream("one disk").chance(0.5);
        let blocking =
            SimulatedBlocking::new(rng.stream("blocking"), STORE_DELAY_MAX, plan.store_delay_chance, disk.clone(), has_one_disk);
        let inner = Inner {
            id,
            settings,
            disk,
            state_store,
            has_one_disk,
            recovers_on_power_cycle,
            clock: Arc::default(),
            time_control: Arc::default(),
            network: SimulatedNetwork::with_tap(checker.peer_tap(id)),
            blocking,
            checker,
            outdated_until: plan.outdated.filter(|(machine, _)| *machine == id).map(|(_, until)| until),
            initial_version: if plan.outdated.is_some() { 1 } else { cairn_machine::STATE_MACHINE_VERSION },
            injector: plan.bug.map(BugInjector::new),
            state: Mutex::new(State { rng: rng.stream("lives"), incarnations: 0, node: None, stop: None, ended: None }),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The machine's number. It is also the node's id, except in a run with discovery.
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// The machine's host name.
    pub fn host(&self) -> String {
        host_name(self.inner.id)
    }

    /// Its disk.
    pub fn disk(&self) -> &SimulatedDisk {
        &self.inner.disk
    }

    /// Whether a power cycle clears a stalled or full disk. It does on half of the machines.
    pub(crate) fn recovers_on_power_cycle(&self) -> bool {
        self.inner.recovers_on_power_cycle
    }

    /// Its storage engine.
    pub fn state_store(&self) -> &Backend {
        &self.inner.state_store
    }

    /// Its clock.
    pub fn clock(&self) -> &SimulatedClock {
        &self.inner.clock
    }

    /// The clock rate and pause control of its Raft groups.
    pub fn time_control(&self) -> &SimulatedTimeControl {
        &self.inner.time_control
    }

    /// Its connections.
    pub fn network(&self) -> &SimulatedNetwork {
        &self.inner.network
    }

    /// The node, while it runs.
    pub fn node(&self) -> Option<Node> {
        self.state().node.clone()
    }

    /// How often the node was started.
    pub fn incarnations(&self) -> u64 {
        self.state().incarnations
    }

    /// Samples the node's status, if it is running.
    pub(crate) fn sample(&self) -> Option<StatusSample> {
        let (node, incarnation) = (self.node()?, self.incarnations());
        let limits = self.inner.settings.limits.clone();
        Some(StatusSample {
            node: node.identity().node_id.0,
            incarnation,
            in_flight: node.in_flight(),
            limits,
            shards: node.status(),
        })
    }

    /// Takes the reason for the node's last exit, if it was not killed.
    pub fn take_ended(&self) -> Option<ExitReason> {
        self.state().ended.take()
    }

    /// Asks the node to shut down gracefully. Has no effect if it is not running.
    pub fn request_stop(&self) {
        self.state().stop = None;
    }

    /// Whether the node is running and has not been asked to stop.
    pub fn keeps_running(&self) -> bool {
        self.state().stop.is_some()
    }

    /// The host's main task: one incarnation of the node. It never returns. The simulator polls [`Machine::take_ended`] and then
    /// crashes the host, which closes its connections.
    pub async fn run_node(self) {
        let (settings, components) = self.begin_incarnation();
        let stop_max = Duration::from_millis(settings.shutdown_deadline_ms) + STOP_OVERDUE_MAX;
        let ended = match Node::start(settings, components).await {
            Err(error) => ExitReason::NotStarted(error.to_string()),
            Ok(node) => {
                let (stop, stop_requested) = oneshot::channel();
                self.state().node = Some(node.clone());
                self.state().stop = Some(stop);
                tokio::select! {
                    biased;
                    failed = node.failed() => ExitReason::Failed(failed.to_string()),
                    _ = stop_requested => match tokio::time::timeout(stop_max, node.shutdown()).await {
                        Ok(()) => node
                            .failed()
                            .now_or_never()
                            .map_or(ExitReason::Stopped, |failed| ExitReason::Failed(failed.to_string())),
                        Err(_) => ExitReason::Failed(format!("shutdown did not finish within {stop_max:?}")),
                    },
                }
            }
        };
        tracing::info!(machine = self.inner.id, ?ended, "node exited");
        self.state().ended = Some(ended);
        std::future::pending::<()>().await;
    }

    /// Kills the process or cuts the power. Call it after the host's tasks have been dropped.
    pub fn kill(&self, power_cut: bool) {
        self.state().node = None;
        self.state().stop = None;
        self.inner.disk.end_incarnation();
        if power_cut {
            self.inner.disk.cut_power();
        }
        if let Backend::Memory(state_store) = &self.inner.state_store {
            state_store.restart();
        }
    }

    fn begin_incarnation(&self) -> (Settings, Components) {
        let settings = self.inner.settings.clone();
        let mut state = self.state();
        state.incarnations += 1;
        state.ended = None;
        let seed = state.rng.seed();
        drop(state);
        self.inner.time_control.begin_incarnation();
        self.inner.disk.begin_incarnation();
        let disk = Arc::new(self.inner.disk.clone());
        let state_store = self.inner.state_store.clone();
        let state_store: Arc<dyn EngineFactory> = match self.inner.has_one_disk {
            true => Arc::new(OnDisk { state_store, disk: self.inner.disk.clone() }),
            false => Arc::new(state_store),
        };
        let is_outdated = self.inner.outdated_until.is_some_and(|until| crate::history::now() < until);
        let components = Components {
            network: Arc::new(self.inner.network.clone()),
            clock: self.inner.clock.clone(),
            seed,
            fs: disk.clone(),
            log_fs: disk,
            engine: self.inner.checker.engine(self.inner.id, state_store),
            blocking: Arc::new(self.inner.blocking.clone()),
            log_runner: Arc::new(OnRuntime),
            process: Arc::new(NoProcess),
            time_control: Some(self.inner.time_control.clone()),
            state_machine: if is_outdated { Arc::new(Version1) } else { Arc::new(CairnStateMachine) },
            initial_version: self.inner.initial_version,
            applied: Some(self.inner.checker.observer(self.inner.id)),
            wrap_relay: Arc::new(|relay| relay),
            wrap_backup: Arc::new(|group| Arc::new(group)),
            discovery: Arc::new(CairnDiscovery),
        };
        match &self.inner.injector {
            None => (settings, components),
            Some(injector) => (injector.settings(settings), injector.wrap(self.inner.id, components)),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EngineFactory for Backend {
    fn open(
        &self,
        dir: &Path,
        settings: cairn_storage::FjallSettings,
    ) -> Result<Arc<dyn cairn_storage::Engine>, cairn_storage::EngineError> {
        match self {
            Self::Memory(state_store) => state_store.open(dir, settings),
            Self::Fjall(files) => files.open(dir, settings),
        }
    }
}

/// The state machine of release 0.2.0, which cannot decode newer commands.
struct Version1;

impl StateMachine for Version1 {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        assert_eq!(command.version(), 1, "an outdated node got a newer command");
        CairnStateMachine.decide(view, command, moment)
    }

    fn version(&self) -> u16 {
        1
    }
}

/// Reports zero resource usage.
pub(crate) struct NoProcess;

impl cairn_node::internals::Process for NoProcess {
    fn usage(&self) -> cairn_node::internals::Usage {
        cairn_node::internals::Usage::default()
    }
}

/// A node's host name.
pub fn host_name(id: u64) -> String {
    format!("node-{id}")
}

/// A node's address for clients.
pub fn client_address(id: u64) -> String {
    format!("{}:{CLIENT_PORT}", host_name(id))
}

/// A node's address for peers.
pub fn peer_address(id: u64) -> String {
    format!("{}:{PEER_PORT}", host_name(id))
}
