//! Parts: the objects that do a node's work and differ between production, one process, and a simulated world.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_raft::TimeControl;
use cairn_storage::blocking::{Blocking, InlineBlocking, ThreadBlocking};
use cairn_storage::fjall_engine::places_aside;
use cairn_storage::fs::{Fs, MemoryFs, OsFs};
use cairn_storage::log::{Log, LogError, LogWriter, RecoveryReport, spawn_log_thread};
use cairn_storage::store::{AppliedObserver, CairnStateMachine, StateMachine};
use cairn_storage::{Engine, EngineError, FjallEngine, MemoryDisk, MemoryEngine};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::TryRngCore;
use rand::rngs::OsRng;

use crate::clock::{Clock, SystemClock};
use crate::network::{DuplexNetwork, Network, TcpNetwork};
use crate::settings::{Problem, Settings, StorageSettings};
use crate::telemetry::process::{OwnProcess, Process};

/// Threads that read the tables, and as many in the background: one flushes while one compacts and one moves a checkpoint.
pub(crate) const BLOCKING_THREADS: usize = 3;
/// Tables that are held are waited for for a minute.
const PREDECESSOR_LOOK_INTERVAL: Duration = Duration::from_millis(50);
const PREDECESSOR_LOOKS_MAX: u32 = 1_200;

/// What a node works with.
#[derive(Clone)]
pub struct Components {
    /// How bytes travel.
    pub network: Arc<dyn Network>,
    /// The time of day.
    pub clock: Arc<dyn Clock>,
    /// Where randomness comes from: everything random in a node is drawn from it, election timeouts included.
    pub seed: [u8; 32],
    /// Where the identity is kept, where a new log is made and entries are read back from it, and whose space is watched.
    pub fs: Arc<dyn Fs>,
    /// Where the log is opened and written: the same files, but these calls may block, as only what the log's runner runs makes them.
    pub log_fs: Arc<dyn Fs>,
    /// What keeps the tables.
    pub engine: Arc<dyn EngineFactory>,
    /// Where calls that block run.
    pub blocking: Arc<dyn Blocking>,
    /// Where the log's writer runs.
    pub log_runner: Arc<dyn LogRunner>,
    /// What the process uses up, as the cluster's status tells it.
    pub process: Arc<dyn Process>,
    /// How consensus lives through time; none: by the runtime's clock.
    pub pace: Option<Arc<dyn TimeControl>>,
    /// What decides commands. Nodes that do not have the same rules diverge.
    pub rules: Arc<dyn StateMachine>,
    /// Hears of every entry that was applied.
    pub applied: Option<Arc<dyn AppliedObserver>>,
}

/// Opens a node's engine.
pub trait EngineFactory: Send + Sync + 'static {
    /// Opens the engine in a folder, which it alone uses. Called where blocking is allowed.
    ///
    /// # Errors
    /// If it cannot be opened: the node does not start.
    fn open(&self, dir: &Path, settings: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError>;
}

/// A log that is being opened.
pub type LogOpening = BoxFuture<'static, Result<(Log, LogWriter, RecoveryReport), LogError>>;

/// Runs what calls a log's files, which may block: its opening, and its writer.
pub trait LogRunner: Send + Sync + 'static {
    /// Has the log opened; by default where that is awaited.
    ///
    /// # Errors
    /// If the system gives no thread.
    fn open(&self, opening: LogOpening) -> io::Result<LogOpening> {
        Ok(opening)
    }

    /// Starts the writer; it ends by itself when the log is shut down.
    ///
    /// # Errors
    /// If the system gives no thread.
    fn run(&self, writer: LogWriter) -> io::Result<()>;
}

impl Components {
    /// Real network, files and threads; without a data directory everything is kept in memory.
    ///
    /// # Errors
    /// If the system gives no randomness or no threads.
    pub fn production(settings: &Settings) -> io::Result<Self> {
        let network = Arc::new(TcpNetwork);
        if settings.data_dir.is_none() {
            return Ok(Self { network, ..Self::memory()? });
        }
        Ok(Self { network, ..Self::files()? })
    }

    /// Everything in memory and inside this process; no port is opened.
    ///
    /// # Errors
    /// If the system gives no randomness.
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
            pace: None,
            rules: Arc::new(CairnStateMachine),
            applied: None,
        })
    }

    /// Real files and threads, but no port: for a node embedded into a program.
    ///
    /// # Errors
    /// If the system gives no randomness or no threads.
    pub fn files() -> io::Result<Self> {
        let blocking = Arc::new(ThreadBlocking::start("cairn-tables", BLOCKING_THREADS)?);
        Ok(Self {
            network: Arc::new(DuplexNetwork::new()),
            clock: Arc::new(SystemClock),
            seed: seed()?,
            fs: Arc::new(OsFs::through(blocking.clone())),
            log_fs: Arc::new(OsFs::inline()),
            engine: Arc::new(FjallFactory),
            blocking,
            log_runner: Arc::new(OnThread),
            process: Arc::new(OwnProcess),
            pace: None,
            rules: Arc::new(CairnStateMachine),
            applied: None,
        })
    }

    /// Why these parts would keep the data elsewhere than the settings say, if they would.
    pub(crate) fn problem_with(&self, settings: &Settings) -> Option<Problem> {
        let reason = match (&settings.data_dir, self.log_fs.outlives_the_process()?) {
            (Some(_), false) => {
                "is set, but the parts keep all in memory, where it is lost with the process: take `Parts::files`"
            }
            (None, true) => "is not set, but the parts keep files: set it, or take `Parts::memory`",
            (Some(_), true) | (None, false) => return None,
        };
        Some(Problem { key: "data_dir".to_owned(), beside: None, reason: reason.to_owned() })
    }

    /// Where the data are kept. Files are named from the root: a program that embeds a node may change its working directory.
    pub(crate) fn data_dir(&self, settings: &Settings) -> PathBuf {
        match (&settings.data_dir, self.log_fs.outlives_the_process()) {
            // Without a working directory the first use fails, and says so.
            (Some(dir), Some(true)) => std::path::absolute(dir).unwrap_or_else(|_| dir.clone()),
            (Some(dir), _) => dir.clone(),
            (None, _) => PathBuf::from("memory"),
        }
    }
}

fn seed() -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    OsRng.try_fill_bytes(&mut seed).map_err(|error| io::Error::other(format!("draw a seed: {error}")))?;
    Ok(seed)
}

/// fjall, on real files.
#[derive(Clone, Copy, Debug, Default)]
pub struct FjallFactory;

impl EngineFactory for FjallFactory {
    fn open(&self, dir: &Path, settings: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError> {
        wait_for_predecessor(dir);
        let (engine, renewed) = FjallEngine::open_or_renew(dir, settings.of_fjall())?;
        if let Some(renewed) = renewed {
            let (damage, aside) = (renewed.damage, renewed.aside.display());
            tracing::error!(%damage, %aside, "the tables do not open: they were put aside, and come back from the log or from a peer");
        }
        for aside in places_aside(dir).filter(|aside| aside.exists()) {
            tracing::warn!(aside = %aside.display(), "damaged tables take room here: once this node is ready they can be removed");
        }
        Ok(Arc::new(engine))
    }
}

/// This node holds the data directory. So whoever holds its tables is a node of this process that has stopped in the middle of a compaction,
/// and ends with the pass that it is in.
fn wait_for_predecessor(dir: &Path) {
    for look in (0..PREDECESSOR_LOOKS_MAX).take_while(|_| FjallEngine::is_held(dir)) {
        if look == 0 {
            tracing::info!("the node before this one has work on the tables to finish");
        }
        #[expect(clippy::disallowed_methods, reason = "on a thread of the Blocking part, for another one")]
        std::thread::sleep(PREDECESSOR_LOOK_INTERVAL);
    }
}

impl EngineFactory for MemoryDisk {
    fn open(&self, _: &Path, _: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(MemoryEngine::open(self.clone())))
    }
}

/// The log's writer on a thread of its own.
#[derive(Clone, Copy, Debug, Default)]
pub struct OnThread;

impl LogRunner for OnThread {
    /// Probes and signals are heard meanwhile. An opening that is given up holds the data directory until it has ended.
    fn open(&self, opening: LogOpening) -> io::Result<LogOpening> {
        let ((work, opened), runtime) = (opening.remote_handle(), tokio::runtime::Handle::current());
        std::thread::Builder::new().name("log-opening".to_owned()).spawn(move || runtime.block_on(work))?;
        Ok(opened.boxed())
    }

    fn run(&self, writer: LogWriter) -> io::Result<()> {
        spawn_log_thread(writer).map(|_| ())
    }
}

/// The log's writer as a task of the node's runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct OnRuntime;

impl LogRunner for OnRuntime {
    fn run(&self, writer: LogWriter) -> io::Result<()> {
        tokio::spawn(writer.run());
        Ok(())
    }
}
