//! What a node has begun, and how that ends: the same for one that ran, for one whose start failed, and for one whose start was given up.
//!
//! Invariants
//! - Every step is bounded, whatever hangs.
//! - No task of the node dies unnoticed: its panic stops the node.
//! - The data directory stays locked until the log has ended, also where that is not waited for: the log holds it too.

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

/// How long connections may take to end by themselves when everything is done.
const LINGER: Duration = Duration::from_millis(100);
/// Each of the last steps has at least so long, also when the deadline has passed.
const STEP_MIN: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Default)]
pub(crate) struct Begun {
    /// Ends what is not needed for the drain any more.
    pub stop: CancellationToken,
    /// Ends connections that did not end by themselves.
    pub cut: CancellationToken,
    tasks: TaskTracker,
    /// Why the node cannot go on.
    pub failed: watch::Sender<Option<Failed>>,
    /// Held as long as the node may touch its files.
    pub lock: OnceLock<Arc<dyn DirLock>>,
    /// The log, as soon as some of its writer may run.
    pub log: OnceLock<Log>,
    pub groups: OnceLock<Arc<Groups>>,
}

impl Begun {
    /// Runs a task that ends by itself when the node stops.
    pub(crate) fn track(&self, task: impl Future<Output = ()> + Send + 'static) {
        let failed = self.failed.clone();
        self.tasks.spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                Failed::Panicked.tell(&failed);
                resume_unwind(panic);
            }
        }));
    }

    /// Runs a task until the node stops.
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

    /// Closes the groups, then the log, then the rest.
    pub(crate) async fn end(&self, deadline: Instant) {
        self.end_groups(step(deadline)).await;
        self.stop.cancel();
        // The log ends last of what writes: until then everything that was accepted can be written.
        self.end_log(step(deadline)).await;
        self.tasks.close();
        // Peers hold their streams open for ever, and so may clients.
        if tokio::time::timeout(LINGER, self.tasks.wait()).await.is_err() {
            self.cut.cancel();
        }
        if tokio::time::timeout_at(step(deadline), self.tasks.wait()).await.is_err() {
            tracing::warn!("some tasks did not end in time");
        }
    }

    /// All at once: each that hangs would take its time from the others.
    async fn end_groups(&self, end: Instant) {
        let Some(groups) = self.groups.get() else { return };
        let closing = groups.all().into_iter().map(|group| {
            groups.remove(group.shard());
            async move {
                if tokio::time::timeout_at(end, group.shutdown()).await.is_err() {
                    tracing::warn!(shard = %group.shard(), "the shard's core did not end in time");
                }
            }
        });
        futures::future::join_all(closing).await;
    }

    async fn end_log(&self, end: Instant) {
        let Some(log) = self.log.get() else { return };
        match tokio::time::timeout_at(end, log.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => Failed::Log(error).tell(&self.failed),
            Err(_) => tracing::warn!("the log did not end in time: its disk hangs"),
        }
    }
}

/// How a start is undone that fails, or is given up: dropped before it is through. On the runtime, as nobody may be there to wait for it.
pub(crate) struct Undo {
    /// None: it is not needed, or under way.
    ending: Option<BoxFuture<'static, ()>>,
    runtime: Handle,
}

impl Undo {
    /// Nothing of `ending` runs before it is needed.
    pub(crate) fn new(ending: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { ending: Some(ending.boxed()), runtime: Handle::current() }
    }

    /// The start has succeeded.
    pub(crate) fn forget(mut self) {
        self.ending = None;
    }

    /// The start has failed: returns when everything has ended.
    pub(crate) async fn run(mut self) {
        let Some(ending) = self.ending.take() else { return };
        if let Err(error) = self.runtime.spawn(ending).await {
            tracing::error!(%error, "end what was begun");
        }
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        if let Some(ending) = self.ending.take() {
            self.runtime.spawn(ending);
        }
    }
}

fn step(deadline: Instant) -> Instant {
    deadline.max(Instant::now() + STEP_MIN)
}
