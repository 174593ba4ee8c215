//! The driver traits that each benchmarked system implements.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::plan::Point;
use crate::process::Server;

/// The reason shown when another system skips a [Cairn-only point](Point::is_cairn_only).
pub(crate) const NOT_MEASURED: &str = "not measured";

/// Human-readable reason why a system is skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skipped(pub String);

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A system that can be started. One task starts the systems sequentially.
#[async_trait(?Send)]
pub trait Contender: Send + Sync {
    /// Name on the command line and in the report.
    fn name(&self) -> &'static str;

    /// Name in tables.
    fn title(&self) -> &'static str;

    /// The installed version.
    ///
    /// # Errors
    /// Returns the reason if the system cannot run here.
    fn version(&self) -> Result<String, Skipped>;

    /// The reason why this system skips `point`, or `None` if it runs it.
    fn skip_reason(&self, point: Point) -> Option<&'static str> {
        (point.is_cairn_only() || point.is_for_closest_peer() || point == Point::CatchUp).then_some(NOT_MEASURED)
    }

    /// Starts a cluster in an empty directory and waits until it serves.
    ///
    /// # Errors
    /// Fails if the cluster does not start.
    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>>;
}

/// A running cluster and its clients. A driver keeps the default of each method that only its skipped points need.
#[async_trait]
pub trait System: Send + Sync {
    /// The initial server processes.
    fn servers(&self) -> &[Server] {
        &[]
    }

    /// Each node's data directory.
    fn data_dirs(&self) -> Vec<PathBuf>;

    /// The WAL's subdirectory. Its size is bounded, so it is excluded from disk usage per event.
    fn log_folder(&self) -> Option<&'static str> {
        None
    }

    /// Creates the sole writer of a new journal.
    ///
    /// `attempt_timeout` limits one attempt. A client with its own retries may ignore it.
    async fn writer(&self, journal: &str, attempt_timeout: Duration) -> Result<Box<dyn Writer>>;

    /// Creates a writer of single events with a manifest and a tag. It claims nothing, and moves between journals with
    /// [`Writer::switch_to`]. The cluster gets no other events.
    async fn roaming_writer(&self, _attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        bail!(NOT_MEASURED)
    }

    /// Preallocates what a long-running cluster would already have for writing about this many events of the large store.
    async fn reserve(&self, _events: usize) -> Result<()> {
        Ok(())
    }

    /// Replays a whole journal and returns its event count.
    async fn replay(&self, _journal: &str) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Like [`System::replay`], but as a starting actor would: also claims the journal if the system supports that.
    async fn recover(&self, journal: &str) -> Result<u64> {
        self.replay(journal).await
    }

    /// Loads the latest snapshot of a roaming writer's journal and replays the events after it. Claims nothing.
    async fn recover_from_snapshot(&self, _journal: &str) -> Result<Recovered> {
        bail!(NOT_MEASURED)
    }

    /// Reads the selected events of the roaming writers in commit order, and returns their number.
    async fn scan(&self, _selection: Selection<'_>) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Has a server compute the storage statistics of all journals, and returns their number of events.
    async fn stats(&self) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Saves each journal's state as a snapshot at event `to`, and permanently deletes the events up to that one.
    async fn delete_under_snapshots(&self, _snapshots: &[(String, Bytes)], _to: u64) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Reads a journal's highest sequence number, linearizably.
    async fn highest(&self, _journal: &str) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Creates the cluster's one consumer group, for all events from the first on, or only for those that follow.
    async fn create_group(&self, _from_start: bool) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Deletes that group.
    async fn delete_group(&self) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Joins that group.
    async fn group_member(&self) -> Result<Box<dyn GroupMember>> {
        bail!(NOT_MEASURED)
    }

    /// Opens subscriptions to different tags and prefixes that no event has. Each task ends only if it gets an event or an error.
    async fn subscribe_idly(&self, _subscribers: usize) -> Result<JoinSet<()>> {
        bail!(NOT_MEASURED)
    }

    /// Runs routine maintenance before a point, so that the measurement neither pays for it nor suffers from its absence.
    async fn run_maintenance(&self) -> Result<()> {
        Ok(())
    }

    /// Makes every node flush its WAL contents and reclaim space. The caller waits for any background work.
    async fn flush_and_reclaim(&self) -> Result<()> {
        Ok(())
    }

    /// Sends SIGKILL to the leader, or to the node that leads the most shards.
    async fn kill_leader(&self) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Kills a node with SIGKILL and restarts it. Returns the time from its start until it serves.
    async fn restart_node(&self) -> Result<Duration> {
        bail!(NOT_MEASURED)
    }

    /// Stops all servers gracefully, starts them again, and waits until they serve and the readers are connected. Earlier
    /// writers must not be used afterwards.
    async fn restart_all(&self) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Kills the node that leads the fewest shards and replaces it with a new, empty node. Returns the time from the new node's
    /// start until it votes. The cluster is not used for other points.
    async fn replace_node(&self) -> Result<Duration> {
        bail!(NOT_MEASURED)
    }

    /// Stops every process and waits for it to exit.
    async fn stop(&self);
}

/// A member of a consumer group.
#[async_trait]
pub trait GroupMember: Send {
    /// Waits for events, acknowledges them, and returns their number.
    ///
    /// # Errors
    /// Fails if the membership ends.
    async fn consume(&mut self) -> Result<u64>;
}

/// The number of slices into which persistence ids are hashed.
pub(crate) const SLICES: u16 = 1024;

/// The events that a scan reads.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// All events.
    All,
    /// The events with this tag.
    Tag(&'a str),
    /// The events of one entity type in a range of slices.
    Slices {
        /// The start of the entity type's persistence ids.
        prefix: &'a str,
        /// The first slice.
        first: u16,
        /// The last slice, inclusive.
        last: u16,
    },
}

/// What a recovery returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The snapshot's sequence number, or 0 if there is none.
    pub snapshot_at: u64,
    /// The number of events after it.
    pub events: u64,
}

impl fmt::Display for Recovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.snapshot_at {
            0 => write!(f, "{} events and no snapshot", self.events),
            number => write!(f, "{} events after a snapshot at {number}", self.events),
        }
    }
}

/// The writer of one journal.
#[async_trait]
pub trait Writer: Send {
    /// Appends one event for each payload, and returns once they are as durable as the system makes them. If another writer has
    /// written to the journal, at least the first event is rejected. A retry never stores duplicates.
    ///
    /// # Errors
    /// Fails if the events are not known to be stored; see [`Writer::resume`].
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()>;

    /// Resolves the outcome of the last append and continues after the stored events. Returns the highest sequence number.
    ///
    /// # Errors
    /// Fails if no server responds.
    async fn resume(&mut self) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Continues with another journal, which ends at `highest`. Sends no request.
    ///
    /// # Errors
    /// Fails if this writer is bound to its journal.
    fn switch_to(&mut self, _journal: String, _highest: u64) -> Result<()> {
        bail!(NOT_MEASURED)
    }
}

/// Retries a batch only after confirming that it is missing, for systems that reject only the first event of a duplicate batch.
pub(crate) struct IdempotentBatches<W> {
    writer: W,
    /// The outcome of the last append is unknown.
    is_in_doubt: bool,
}

impl<W> IdempotentBatches<W> {
    pub fn new(writer: W) -> Self {
        Self { writer, is_in_doubt: false }
    }
}

#[async_trait]
impl<W: Writer> Writer for IdempotentBatches<W> {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        ensure!(payloads.len() == 1 || !self.is_in_doubt, "the batch may be stored already");
        self.is_in_doubt = true;
        self.writer.append(payloads).await?;
        self.is_in_doubt = false;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        self.writer.resume().await.inspect(|_| self.is_in_doubt = false)
    }
}
