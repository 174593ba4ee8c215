//! One simulated machine: a disk, a clock, and the node that lives there, one life after another.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_node::{CairnStateMachine, Components, EngineFactory, Node, OnRuntime, Settings};
use cairn_storage::MemoryDisk;
use futures::FutureExt;
use tokio::sync::oneshot;

use crate::blocking::SimulatedBlocking;
use crate::check::invariants::{Seen, Watch};
use crate::clock::SimulatedClock;
use crate::faults::clock_rate::SimulatedPace;
use crate::faults::disk::SimulatedDisk;
use crate::faults::disk_full::OnDisk;
use crate::fjall::FjallFiles;
use crate::injected_bugs::Broken;
use crate::network::{CLIENT_PORT, PEER_PORT, SimulatedNetwork};
use crate::plan::Plan;
use crate::rng::SimRng;

/// A stop in order ends so long after its deadline at most, whatever hangs: the node promises about three seconds.
const STOP_OVERDUE_MAX: Duration = Duration::from_secs(5);

/// A call of the tables that waits does so before it and after it, this long at most each.
const TABLE_WAIT_MAX: Duration = Duration::from_millis(5);

/// What keeps a machine's tables.
#[derive(Clone)]
pub enum Backend {
    /// In memory, durable at each ingestion.
    Memory(MemoryDisk),
    /// fjall, on files.
    Fjall(FjallFiles),
}

/// A machine; clones are the same one.
#[derive(Clone)]
pub struct Machine {
    inner: Arc<Inner>,
}

struct Inner {
    id: u64,
    settings: Settings,
    disk: SimulatedDisk,
    tables: Backend,
    /// Whether the tables are on the same disk as the log, so that one can fill it for the other.
    has_one_disk: bool,
    /// See [`Machine::is_cured_by_power_cut`].
    is_cured_by_power_cut: bool,
    clock: Arc<SimulatedClock>,
    pace: Arc<SimulatedPace>,
    network: SimulatedNetwork,
    blocking: SimulatedBlocking,
    watch: Watch,
    /// A wrong part, to see it caught.
    broken: Option<Broken>,
    state: Mutex<State>,
}

struct State {
    dice: SimRng,
    /// How often the node was started.
    lives: u64,
    node: Option<Node>,
    /// That node stops in order when this is dropped.
    stop: Option<oneshot::Sender<()>>,
    /// Why the last life ended, if it ended by itself.
    ended: Option<Ended>,
}

/// How a life ended that nobody took.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The node did not start.
    NotStarted(String),
    /// The node said that it cannot go on.
    Failed(String),
    /// The node was stopped in order.
    Stopped,
}

impl Machine {
    /// A machine that is not running yet.
    #[must_use]
    pub fn new(settings: Settings, tables: Backend, dice: &SimRng, watch: Watch, plan: &Plan) -> Self {
        let id = settings.node.id;
        let dice = dice.stream(&format!("machine-{id}"));
        let disk_dice = dice.stream("disk");
        let is_cured_by_power_cut = !disk_dice.stream("after a power cut").chance(0.5);
        let disk = SimulatedDisk::new(disk_dice, plan.disk_speed, watch.tap(id));
        let has_one_disk = dice.stream("one disk").chance(0.5);
        let blocking =
            SimulatedBlocking::new(dice.stream("blocking"), TABLE_WAIT_MAX, plan.table_waits, disk.clone(), has_one_disk);
        let inner = Inner {
            id,
            settings,
            disk,
            tables,
            has_one_disk,
            is_cured_by_power_cut,
            clock: Arc::default(),
            pace: Arc::default(),
            network: SimulatedNetwork::heard_by(watch.peer_tap(id)),
            blocking,
            watch,
            broken: plan.bug.map(Broken::new),
            state: Mutex::new(State { dice: dice.stream("lives"), lives: 0, node: None, stop: None, ended: None }),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// The machine's name in the world.
    #[must_use]
    pub fn host(&self) -> String {
        host_name(self.inner.id)
    }

    /// Its disk.
    #[must_use]
    pub fn disk(&self) -> &SimulatedDisk {
        &self.inner.disk
    }

    /// Whether a power cut ends what made its disk stuck or full, as it does on half of the machines.
    pub(crate) fn is_cured_by_power_cut(&self) -> bool {
        self.inner.is_cured_by_power_cut
    }

    /// Its tables.
    #[must_use]
    pub fn tables(&self) -> &Backend {
        &self.inner.tables
    }

    /// Its clock.
    #[must_use]
    pub fn clock(&self) -> &SimulatedClock {
        &self.inner.clock
    }

    /// How its node's consensus lives through time.
    #[must_use]
    pub fn pace(&self) -> &SimulatedPace {
        &self.inner.pace
    }

    /// Its connections.
    #[must_use]
    pub fn network(&self) -> &SimulatedNetwork {
        &self.inner.network
    }

    /// The node, while it runs.
    #[must_use]
    pub fn node(&self) -> Option<Node> {
        self.state().node.clone()
    }

    /// How often the node was started.
    #[must_use]
    pub fn lives(&self) -> u64 {
        self.state().lives
    }

    /// What the node says of itself, while it runs.
    #[must_use]
    pub(crate) fn seen(&self) -> Option<Seen> {
        let (node, life) = (self.node()?, self.lives());
        let limits = self.inner.settings.limits.clone();
        Some(Seen { node: self.inner.id, life, in_flight: node.in_flight(), limits, shards: node.status() })
    }

    /// Why the last life ended by itself; asked once.
    #[must_use]
    pub fn take_ended(&self) -> Option<Ended> {
        self.state().ended.take()
    }

    /// Asks the node to stop in order, as a supervisor does before an upgrade. One that does not run is not asked later.
    pub fn ask_to_stop(&self) {
        self.state().stop = None;
    }

    /// Whether the node runs, and was not asked to stop.
    #[must_use]
    pub fn runs_on(&self) -> bool {
        self.state().stop.is_some()
    }

    /// The host's software: one life of the node. It never returns: the process ends when the world, which asks for
    /// [`Machine::take_ended`], takes the host down, and its connections with it.
    pub async fn live(self) {
        let (settings, parts) = self.begin_life();
        let stop_max = Duration::from_millis(settings.shutdown_deadline_ms) + STOP_OVERDUE_MAX;
        let ended = match Node::start(settings, parts).await {
            Err(error) => Ended::NotStarted(error.to_string()),
            Ok(node) => {
                let (stop, asked_to_stop) = oneshot::channel();
                self.state().node = Some(node.clone());
                self.state().stop = Some(stop);
                tokio::select! {
                    biased;
                    failed = node.failed() => Ended::Failed(failed.to_string()),
                    _ = asked_to_stop => match tokio::time::timeout(stop_max, node.shutdown()).await {
                        Ok(()) => node.failed().now_or_never().map_or(Ended::Stopped, |failed| Ended::Failed(failed.to_string())),
                        Err(_) => Ended::Failed(format!("its stop has not ended within {stop_max:?}")),
                    },
                }
            }
        };
        tracing::info!(machine = self.inner.id, ?ended, "a life ended");
        self.state().ended = Some(ended);
        std::future::pending::<()>().await;
    }

    /// The power goes, or the process is killed: to be called when the host's software has been dropped.
    pub fn die(&self, power_cut: bool) {
        self.state().node = None;
        self.state().stop = None;
        self.inner.disk.end_life();
        if power_cut {
            self.inner.disk.cut_power();
        }
        if let Backend::Memory(tables) = &self.inner.tables {
            tables.restart();
        }
    }

    fn begin_life(&self) -> (Settings, Components) {
        let settings = self.inner.settings.clone();
        let mut state = self.state();
        state.lives += 1;
        state.ended = None;
        let seed = state.dice.seed();
        drop(state);
        self.inner.pace.begin_life();
        self.inner.disk.begin_life();
        let disk = Arc::new(self.inner.disk.clone());
        let tables = self.inner.tables.clone();
        let tables: Arc<dyn EngineFactory> = match self.inner.has_one_disk {
            true => Arc::new(OnDisk { tables, disk: self.inner.disk.clone() }),
            false => Arc::new(tables),
        };
        let parts = Components {
            network: Arc::new(self.inner.network.clone()),
            clock: self.inner.clock.clone(),
            seed,
            fs: disk.clone(),
            log_fs: disk,
            engine: self.inner.watch.engine(self.inner.id, tables),
            blocking: Arc::new(self.inner.blocking.clone()),
            log_runner: Arc::new(OnRuntime),
            process: Arc::new(NoProcess),
            pace: Some(self.inner.pace.clone()),
            rules: Arc::new(CairnStateMachine),
            applied: Some(self.inner.watch.observer(self.inner.id)),
        };
        match &self.inner.broken {
            None => (settings, parts),
            Some(broken) => (broken.settings(settings), broken.wrap(self.inner.id, parts)),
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
        settings: &cairn_node::StorageSettings,
    ) -> Result<Arc<dyn cairn_storage::Engine>, cairn_storage::EngineError> {
        match self {
            Self::Memory(tables) => tables.open(dir, settings),
            Self::Fjall(files) => files.open(dir, settings),
        }
    }
}

/// A machine's process: it uses nothing that is counted.
struct NoProcess;

impl cairn_node::Process for NoProcess {
    fn usage(&self) -> cairn_node::Usage {
        cairn_node::Usage::default()
    }
}

/// The name of a node's host.
#[must_use]
pub fn host_name(id: u64) -> String {
    format!("node-{id}")
}

/// Where clients reach a node.
#[must_use]
pub fn client_address(id: u64) -> String {
    format!("{}:{CLIENT_PORT}", host_name(id))
}

/// Where nodes reach a node.
#[must_use]
pub fn peer_address(id: u64) -> String {
    format!("{}:{PEER_PORT}", host_name(id))
}
