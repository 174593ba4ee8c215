//! The backup agent: copies a running cluster into an archive.
//!
//! `start` opens the archive. `writer` then stores an increment in every interval, while `base` and `prune` run alongside it.
//!
//! Invariants:
//! - The agent acknowledges only entries that are durable in the archive.
//! - All its state is in the last manifest, so it can be dropped at any time and started again.
//! - Of two agents, the one that loses the race for an increment's number stops.

mod base;
mod prune;
pub(crate) mod source;
mod start;
mod time;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use cairn_client::Cairn;
use cairn_machine::Timestamp;
use object_store::ObjectStore;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::agent::source::{ClusterSource, Source};
use crate::agent::writer::{Goal, Writer};
use crate::archive::RestorePoint;
use crate::error::Error;
use crate::objects::{Objects, TIMEOUT_DEFAULT};

/// The pause before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A source of wall-clock time.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// The settings of an [`Agent`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AgentSettings {
    /// The time between restore points. None is stored while nothing changes. Default: 5 s.
    pub interval: Duration,
    /// How far back a restore must be possible. Older objects are deleted. Default: nothing is deleted.
    pub keep: Option<Duration>,
    /// A shard gets a new base at this age. Default: 7 days.
    pub base_interval: Duration,
    /// A shard also gets one when the increments since its base outweigh all bases, and this size. Default: 256 MiB.
    pub rebase_bytes_min: u64,
    /// The size at which an object is closed, at most 128 MiB. One frame or entry may exceed it. Default: 16 MiB.
    pub object_bytes: usize,
    /// The limit of one request to the store. Default: 5 minutes.
    pub store_timeout: Duration,
    /// How long to wait for a lagging replica, and how long [`Agent::create`] repeats a step that fails. Default: 30 s.
    pub deadline: Duration,
    /// Whether the agent begins an archive where there is none. Otherwise it fails with [`Error::NoArchive`]. Default: true.
    pub begins_archive: bool,
}

impl Default for AgentSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(5),
            keep: None,
            base_interval: Duration::from_secs(7 * 24 * 3600),
            rebase_bytes_min: 256 << 20,
            object_bytes: 16 << 20,
            store_timeout: TIMEOUT_DEFAULT,
            deadline: Duration::from_secs(30),
            begins_archive: true,
        }
    }
}

/// An agent's progress. The counts start at 0 with each agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The time of the archive's newest restore point, once the archive is open. Unset while that point lacks objects.
    pub last_point: Option<Timestamp>,
    /// When this agent last found that the newest restore point had all of the cluster's writes. It advances while the cluster is
    /// idle and nothing is stored. Unlike `last_point`, a wrong clock cannot affect it.
    pub last_point_taken: Option<Instant>,
    /// Restore points stored.
    pub points: u64,
    /// Bases stored.
    pub bases: u64,
    /// Bytes stored.
    pub bytes: u64,
    /// How often a shard needed a new base because the cluster had dropped entries.
    pub gaps: u64,
    /// How often an object that the newest restore point needed was found missing.
    pub losses: u64,
    /// Failed requests to the cluster or the store that were retried.
    pub failures: u64,
}

/// Writes a cluster's backups to an archive. Dropping the future of any method stops it and leaves the archive valid.
#[derive(Clone, derive_more::Debug)]
#[debug("Agent {{ id: {id}, settings: {settings:?}, .. }}")]
pub struct Agent {
    objects: Objects,
    source: Arc<dyn Source>,
    clock: Clock,
    id: u64,
    settings: AgentSettings,
    status: watch::Sender<Status>,
    is_stopping: watch::Sender<bool>,
}

impl Agent {
    /// Creates an agent, to be run once. `id` must be random and not 0: it names the agent's log hold and its bases.
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, cairn: Cairn, clock: Clock, id: u64, settings: AgentSettings) -> Self {
        Self::with_source(store, Arc::new(ClusterSource::new(cairn, id)), clock, id, settings)
    }

    pub(crate) fn with_source(
        store: Arc<dyn ObjectStore>,
        source: Arc<dyn Source>,
        clock: Clock,
        id: u64,
        mut settings: AgentSettings,
    ) -> Self {
        settings.object_bytes = settings.object_bytes.min(crate::objects::OBJECT_BYTES_MAX as usize / 2);
        Self {
            objects: Objects::new(store, settings.store_timeout),
            source,
            clock,
            id,
            settings,
            status: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
        }
    }

    /// Wraps the agent's calls to the cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn wrap_source(self, wrap: impl FnOnce(Arc<dyn Source>) -> Arc<dyn Source>) -> Self {
        Self { source: wrap(self.source), ..self }
    }

    /// Watches the agent's progress.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Creates the archive if there is none and the settings allow it, and checks that the agent can write to it. Finds mistakes
    /// that [`Self::run`] would retry without limit.
    ///
    /// # Errors
    /// If the cluster or the store fails, or the archive is corrupt or belongs to another cluster.
    pub async fn check(&self) -> Result<(), Error> {
        self.open_archive().await.map(drop)
    }

    /// Takes a full backup: a new base of every shard, and then a restore point. Deletes nothing.
    ///
    /// # Errors
    /// Like [`Self::check`], and if another agent writes to the archive.
    pub async fn create(&self) -> Result<RestorePoint, Error> {
        Writer::start(self.clone(), Goal::FullBackup).await?.run().await
    }

    /// Backs up continuously, continuing where the archive ends. Failures of the cluster and the store are retried without limit.
    /// After [`Self::stop`], returns the last restore point.
    ///
    /// # Errors
    /// Only those that retrying cannot resolve.
    pub async fn run(&self) -> Result<RestorePoint, Error> {
        let observed = self.clone();
        let objects = self.objects.retrying_forever(Arc::new(move |error| observed.note_failure(error)));
        let agent = Self { objects, ..self.clone() };
        let writer = loop {
            match Writer::start(agent.clone(), Goal::Continuous).await {
                Ok(writer) => break writer,
                Err(error) if error.is_transient() => self.note_failure(&error),
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        writer.run().await
    }

    /// Makes [`Self::run`] end with a restore point that has every write acknowledged before this call. That takes as long as the
    /// cluster or the store is down.
    pub fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    fn note_failure(&self, error: &Error) {
        tracing::warn!(%error, "a backup step failed and will be retried");
        self.status.send_modify(|status| status.failures += 1);
    }

    /// Microseconds since the Unix epoch, rounded up to the milliseconds that commands print and accept.
    fn now(&self) -> i64 {
        (self.clock)().0.saturating_add(999).div_euclid(1_000) * 1_000
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}
