//! Ordered shutdown of a node's tasks and resources, also after a failed or cancelled start.
//!
//! Invariants
//! - Every step has a timeout.
//! - A panic in any task of the node is fatal to the node.
//! - The data directory stays locked until the WAL has closed, even if shutdown stops waiting for it: the WAL holds the lock too.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_raft::Groups;
use cairn_storage::fs::DirLock;
use cairn_storage::log::Log;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error::Failed;

/// How long connections get to close on their own after everything else has stopped.
const LINGER: Duration = Duration::from_millis(100);
/// Minimum time for each final step, even after the deadline.
const STEP_MIN: Duration = Duration::from_secs(1);

/// The tasks and resources that shutdown must stop.
#[derive(Default)]
pub(crate) struct Resources {
    /// Stops the tasks once the drain no longer needs them.
    pub stop: CancellationToken,
    /// Aborts connections that did not close on their own.
    pub abort: CancellationToken,
    tasks: TaskTracker,
    /// The node's first fatal error.
    pub failed: watch::Sender<Option<Failed>>,
    /// Held while the node may access its files.
    pub lock: OnceLock<Arc<dyn DirLock>>,
    /// Set before the WAL writer starts.
    pub log: OnceLock<Log>,
    pub groups: OnceLock<Arc<Groups>>,
}

impl Resources {
    /// Spawns a task that exits by itself when the node stops.
    pub(crate) fn track(&self, task: impl Future<Output = ()> + Send + 'static) {
        let failed = self.failed.clone();
        self.tasks.spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                Failed::Panicked.report(&failed);
                resume_unwind(panic);
            }
        }));
    }

    /// Spawns a task that is cancelled when the node stops.
    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.track(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Closes the Raft groups, then the WAL, then the remaining tasks.
    pub(crate) async fn end(&self, deadline: Instant) {
        self.close_groups(step(deadline)).await;
        self.stop.cancel();
        // The WAL is the last writer to stop, so that everything accepted can still be written.
        self.close_log(step(deadline)).await;
        self.tasks.close();
        // Peers keep their streams open indefinitely, and clients may too.
        if tokio::time::timeout(LINGER, self.tasks.wait()).await.is_err() {
            self.abort.cancel();
        }
        if tokio::time::timeout_at(step(deadline), self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out waiting for tasks to stop");
        }
    }

    /// Concurrently, so that a stuck group does not use up the others' time.
    async fn close_groups(&self, end: Instant) {
        let Some(groups) = self.groups.get() else { return };
        let closing = groups.all().into_iter().map(|group| {
            groups.remove(group.shard());
            async move {
                if tokio::time::timeout_at(end, group.shutdown()).await.is_err() {
                    tracing::warn!(shard = %group.shard(), "timed out waiting for the Raft core to stop");
                }
            }
        });
        futures::future::join_all(closing).await;
    }

    async fn close_log(&self, end: Instant) {
        let Some(log) = self.log.get() else { return };
        match tokio::time::timeout_at(end, log.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => Failed::Log(error).report(&self.failed),
            Err(_) => tracing::warn!("timed out closing the WAL: the disk is stalled"),
        }
    }
}

/// Rolls back a start that fails or is cancelled. The rollback is spawned on the runtime, because the caller may be gone.
pub(crate) struct StartupGuard {
    /// `None` once disarmed or started.
    cleanup: Option<BoxFuture<'static, ()>>,
    runtime: Handle,
}

impl StartupGuard {
    /// `cleanup` is not polled until it is needed.
    pub(crate) fn new(cleanup: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { cleanup: Some(cleanup.boxed()), runtime: Handle::current() }
    }

    /// Call after a successful start.
    pub(crate) fn forget(mut self) {
        self.cleanup = None;
    }

    /// Call after a failed start. Returns when the rollback is complete.
    pub(crate) async fn run(mut self) {
        let Some(cleanup) = self.cleanup.take() else { return };
        if let Err(error) = self.runtime.spawn(cleanup).await {
            tracing::error!(%error, "cleanup after a failed start did not complete");
        }
    }
}

impl Drop for StartupGuard {
    fn drop(&mut self) {
        if let Some(cleanup) = self.cleanup.take() {
            self.runtime.spawn(cleanup);
        }
    }
}

fn step(deadline: Instant) -> Instant {
    deadline.max(Instant::now() + STEP_MIN)
}
