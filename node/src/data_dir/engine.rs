//! Opens the engine of the state store, and sets its files aside.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_storage::fjall_engine::quarantine_paths;
use cairn_storage::{Engine, EngineError, FjallEngine, FjallSettings, MemoryDisk, MemoryEngine};

use super::old_files;

/// A locked state store is polled for up to 60 s.
const PREDECESSOR_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PREDECESSOR_POLLS_MAX: u32 = 1_200;

/// Opens a node's storage engine.
pub trait EngineFactory: Send + Sync + 'static {
    /// Opens the engine in a directory that it owns exclusively. May block.
    ///
    /// # Errors
    /// If the engine cannot be opened. The node then fails to start.
    fn open(&self, dir: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError>;

    /// Makes the next [`Self::open`] return an empty engine, for a node that replaces itself. The old data should be kept under
    /// names that end with `suffix`; by default it is dropped. May block, and is called again after a crash.
    ///
    /// # Errors
    /// If the data cannot be moved. The node then fails to start.
    fn set_aside(&self, dir: &Path, settings: FjallSettings, _suffix: &str) -> io::Result<()> {
        let drop_tables = |engine: Arc<dyn Engine>| engine.keyspaces()?.iter().try_for_each(|name| engine.drop_keyspace(name));
        self.open(dir, settings).and_then(drop_tables).map_err(io::Error::other)
    }

    /// Deletes whatever [`Self::set_aside`] has kept. May block.
    ///
    /// # Errors
    /// If it cannot be deleted. The node tries again at its next start.
    fn remove_set_aside(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Opens the fjall engine on real files.
#[derive(Clone, Copy, Debug, Default)]
pub struct FjallFactory;

impl EngineFactory for FjallFactory {
    fn open(&self, dir: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        wait_for_predecessor(dir);
        let (engine, renewed) = FjallEngine::open_or_quarantine(dir, settings)?;
        if let Some(renewed) = renewed {
            let (damage, aside) = (renewed.corruption, renewed.path.display());
            tracing::error!(%damage, %aside, "state store cannot be opened and was quarantined; restoring it from the WAL or a peer");
        }
        for aside in quarantine_paths(dir).filter(|aside| aside.exists()) {
            tracing::warn!(aside = %aside.display(), "a quarantined state store is using disk space; it can be deleted once this node is ready");
        }
        Ok(Arc::new(engine))
    }

    fn set_aside(&self, dir: &Path, _: FjallSettings, suffix: &str) -> io::Result<()> {
        wait_for_predecessor(dir);
        old_files::set_store_aside(dir, suffix)
    }

    fn remove_set_aside(&self, dir: &Path) -> io::Result<()> {
        old_files::remove_old_stores(dir)
    }
}

/// Waits for the state store's lock. This node holds the data directory, so the holder can only be an earlier node in this
/// process that stopped during a compaction. It releases the lock after the current pass.
pub(crate) fn wait_for_predecessor(dir: &Path) {
    for poll in (0..PREDECESSOR_POLLS_MAX).take_while(|_| FjallEngine::is_held(dir)) {
        if poll == 0 {
            tracing::info!("waiting for the previous node in this process to release the state store");
        }
        #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread and waits for another thread")]
        std::thread::sleep(PREDECESSOR_POLL_INTERVAL);
    }
}

impl EngineFactory for MemoryDisk {
    fn open(&self, _: &Path, _: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(MemoryEngine::open(self.clone())))
    }
}
