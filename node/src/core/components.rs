//! Dependency injection: the components that differ between production, embedded and simulated nodes.

mod backup_replica;
mod discovery_rules;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_raft::TimeControl;
use cairn_storage::blocking::{Blocking, BlockingExt, InlineBlocking, ThreadBlocking};
use cairn_storage::fs::{Fs, MemoryFs, OsFs};
use cairn_storage::log::{Log, LogError, LogWriter, RecoveryReport, spawn_log_thread};
use cairn_storage::store::{AppliedObserver, CairnStateMachine, StateMachine};
use cairn_storage::{Engine, EngineError, MemoryDisk};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::TryRng;
use rand::rngs::SysRng;

use crate::data_dir::engine::{EngineFactory, FjallFactory};
use crate::data_dir::store_dir;
use crate::network::{DuplexNetwork, Network, TcpNetwork};
use crate::runtime::clock::{Clock, SystemClock};
use crate::settings::{Problem, Settings};
use crate::telemetry::process::{OwnProcess, Process};
use crate::write::forwarding::WrapRelay;

pub use backup_replica::{BackupReplica, WrapBackupReplica};
pub use discovery_rules::{CairnDiscovery, DiscoveryRules};

/// The state store's threads for reads, and for the lookups of writes. Most of them are busy only while they wait for the disk.
const BLOCKING_THREADS: usize = 12;

/// The injected dependencies of a node. Start from a constructor, as in `Components { network, ..Components::memory()? }`: there
/// are more fields, for Cairn's own tests and simulation.
#[derive(Clone)]
pub struct Components {
    /// The network transport.
    pub network: Arc<dyn Network>,
    /// The wall clock.
    #[doc(hidden)]
    pub clock: Arc<dyn Clock>,
    /// Seed for all randomness in the node, including election timeouts.
    #[doc(hidden)]
    pub seed: [u8; 32],
    /// File system for the identity file, for creating the WAL and reading entries back, and for free-space checks.
    #[doc(hidden)]
    pub fs: Arc<dyn Fs>,
    /// File system for opening and writing the WAL. It holds the same files as `fs`, but its calls may block, because they run
    /// only on the [`LogRunner`].
    #[doc(hidden)]
    pub log_fs: Arc<dyn Fs>,
    /// Opens the storage engine of the state store.
    #[doc(hidden)]
    pub engine: Arc<dyn EngineFactory>,
    /// Runs blocking calls.
    #[doc(hidden)]
    pub blocking: Arc<dyn Blocking>,
    /// Runs the WAL writer.
    #[doc(hidden)]
    pub log_runner: Arc<dyn LogRunner>,
    /// Reports the process's resource usage for the cluster status.
    #[doc(hidden)]
    pub process: Arc<dyn Process>,
    /// Controls Raft's clock rate and pauses. `None` uses the runtime's clock.
    #[doc(hidden)]
    pub time_control: Option<Arc<dyn TimeControl>>,
    /// The state machine. Nodes with different state machines diverge.
    #[doc(hidden)]
    pub state_machine: Arc<dyn StateMachine>,
    /// The state machine version at which a cluster that this node bootstraps starts, if its state machine has that version.
    #[doc(hidden)]
    pub initial_version: u16,
    /// Notified of every applied entry.
    #[doc(hidden)]
    pub applied: Option<Arc<dyn AppliedObserver>>,
    /// Wraps each shard's relay to its leader.
    #[doc(hidden)]
    pub wrap_relay: WrapRelay,
    /// Wraps each shard's replica as backups see it.
    #[doc(hidden)]
    pub wrap_backup: WrapBackupReplica,
    /// The decisions of bootstrap and self-repair.
    #[doc(hidden)]
    pub discovery: Arc<dyn DiscoveryRules>,
}

/// A future that opens and recovers the WAL.
pub type LogOpening = BoxFuture<'static, Result<(Log, LogWriter, RecoveryReport), LogError>>;

/// Runs the WAL's blocking file operations: recovery and the writer.
pub trait LogRunner: Send + Sync + 'static {
    /// Schedules WAL recovery. By default it runs on the task that awaits it.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    fn open(&self, opening: LogOpening) -> io::Result<LogOpening> {
        Ok(opening)
    }

    /// Starts the writer, which exits when the WAL is shut down.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    fn run(&self, writer: LogWriter) -> io::Result<()>;
}

impl Components {
    /// TCP with real files and threads. Without a data directory, all data is kept in memory.
    ///
    /// # Errors
    /// If the OS random source fails or a thread cannot be spawned.
    pub fn production(settings: &Settings) -> io::Result<Self> {
        let network = Arc::new(TcpNetwork);
        if settings.data_dir.is_none() {
            return Ok(Self { network, ..Self::memory()? });
        }
        Ok(Self { network, ..Self::files()? })
    }

    /// In-memory storage and an in-process network. Opens no port.
    ///
    /// # Errors
    /// If the OS random source fails.
    pub fn memory() -> io::Result<Self> {
        let fs = Arc::new(MemoryFs::new());
        Ok(Self {
            network: Arc::new(DuplexNetwork::new()),
            clock: Arc::new(SystemClock),
            seed: seed()?,
            fs: fs.clone(),
            log_fs: fs,
            engine: Arc::new(MemoryDisk::new()),
            blocking: Arc::new(InlineBlocking),
            log_runner: Arc::new(OnRuntime),
            process: Arc::new(OwnProcess),
            time_control: None,
            state_machine: Arc::new(CairnStateMachine),
            initial_version: cairn_machine::STATE_MACHINE_VERSION,
            applied: None,
            wrap_relay: Arc::new(|relay| relay),
            wrap_backup: Arc::new(|group| Arc::new(group)),
            discovery: Arc::new(CairnDiscovery),
        })
    }

    /// Real files and threads with an in-process network, for an embedded node. Opens no port.
    ///
    /// # Errors
    /// If the OS random source fails or a thread cannot be spawned.
    pub fn files() -> io::Result<Self> {
        let blocking = Arc::new(ThreadBlocking::start("cairn-tables", BLOCKING_THREADS)?);
        Ok(Self {
            fs: Arc::new(OsFs::through(blocking.clone())),
            log_fs: Arc::new(OsFs::inline()),
            engine: Arc::new(FjallFactory),
            blocking,
            log_runner: Arc::new(OnThread),
            ..Self::memory()?
        })
    }

    /// Reports a mismatch between `data_dir` and where these components keep data.
    pub(crate) fn problem_with(&self, settings: &Settings) -> Option<Problem> {
        let reason = match (&settings.data_dir, self.log_fs.is_persistent()?) {
            (Some(_), false) => {
                "is set, but the components keep all data in memory, where it is lost on exit: use `Components::files`"
            }
            (None, true) => "is not set, but the components store data in files: set it, or use `Components::memory`",
            (Some(_), true) | (None, false) => return None,
        };
        Some(Problem { key: "data_dir".to_owned(), beside: None, reason: reason.to_owned() })
    }

    /// Opens the engine of the data directory `dir`.
    pub(crate) async fn open_engine(&self, settings: &Settings, dir: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        let (factory, dir, settings) = (Arc::clone(&self.engine), store_dir(dir), settings.of_engine());
        // The engine's compaction thread inherits the priority of the thread that opens it.
        self.blocking.run_in_background(move || factory.open(&dir, settings)).await
    }

    /// The data directory. Real paths are made absolute, because an embedding program may change its working directory.
    pub(crate) fn data_dir(&self, settings: &Settings) -> PathBuf {
        match (&settings.data_dir, self.log_fs.is_persistent()) {
            // Without a working directory, the first use of the path reports the error.
            (Some(dir), Some(true)) => std::path::absolute(dir).unwrap_or_else(|_| dir.clone()),
            (Some(dir), _) => dir.clone(),
            (None, _) => PathBuf::from("memory"),
        }
    }
}

fn seed() -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    SysRng.try_fill_bytes(&mut seed).map_err(|error| io::Error::other(format!("cannot generate a random seed: {error}")))?;
    Ok(seed)
}

/// Runs the WAL writer on a dedicated thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct OnThread;

impl LogRunner for OnThread {
    /// Uses a separate thread so that probes and signals are still handled. A cancelled recovery holds the data directory until
    /// it finishes.
    fn open(&self, opening: LogOpening) -> io::Result<LogOpening> {
        let ((work, opened), runtime) = (opening.remote_handle(), tokio::runtime::Handle::current());
        std::thread::Builder::new().name("log-opening".to_owned()).spawn(move || runtime.block_on(work))?;
        Ok(opened.boxed())
    }

    fn run(&self, writer: LogWriter) -> io::Result<()> {
        spawn_log_thread(writer).map(|_| ())
    }
}

/// Runs the WAL writer as a task on the node's runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct OnRuntime;

impl LogRunner for OnRuntime {
    fn run(&self, writer: LogWriter) -> io::Result<()> {
        tokio::spawn(writer.run());
        Ok(())
    }
}
