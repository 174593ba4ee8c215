//! What a system must be able to do to be measured.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;

use crate::plan::Point;
use crate::process::Server;

/// Why others lack what [`Point::is_ours_alone`].
pub(crate) const NOT_MEASURED: &str = "not measured";

/// Why a system takes no part: for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skipped(pub String);

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A system that can be started: one after the other, by one task.
#[async_trait(?Send)]
pub trait Contender: Send + Sync {
    /// How it is called on the command line and in the report.
    fn name(&self) -> &'static str;

    /// How it is called in tables.
    fn title(&self) -> &'static str;

    /// Whether it is itself a system for users; else it is a floor, which only says what the machine can do.
    fn is_system(&self) -> bool {
        true
    }

    /// The version that is installed.
    ///
    /// # Errors
    /// Why it cannot run here.
    fn version(&self) -> Result<String, Skipped>;

    /// Why it does not do this work; none if it does.
    fn lacks(&self, point: Point) -> Option<&'static str> {
        point.is_ours_alone().then_some(NOT_MEASURED)
    }

    /// Starts a cluster with its data in an empty folder, and waits until it serves.
    ///
    /// # Errors
    /// If it does not come up.
    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>>;
}

/// A running cluster, with its clients. A floor only takes writes: reads and leaders it leaves as they are here.
#[async_trait]
pub trait System: Send + Sync {
    /// Those that it was started with; none if they are within this process.
    fn servers(&self) -> &[Server] {
        &[]
    }

    /// Where each node keeps its data.
    fn data_dirs(&self) -> Vec<PathBuf>;

    /// Where within that it keeps a log of bounded size, which is no part of what an event takes.
    fn log_folder(&self) -> Option<&'static str> {
        None
    }

    /// The only writer of a new journal.
    ///
    /// `patience` is how long one try may go unanswered before it is looked into; a client that does so by itself need not heed it.
    async fn writer(&self, journal: &str, patience: Duration) -> Result<Box<dyn Writer>>;

    /// Reads a whole journal; how many events it has.
    async fn replay(&self, _journal: &str) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// As [`System::replay`], for an actor that starts and is to write the journal: with a claim, where that is needed.
    async fn recover(&self, journal: &str) -> Result<u64> {
        self.replay(journal).await
    }

    /// A journal's highest sequence number, linearizable.
    async fn highest(&self, _journal: &str) -> Result<u64> {
        bail!(NOT_MEASURED)
    }

    /// Does before a point what an installation that has run for long has behind it, and would else do while it is measured, or lack.
    async fn tidy(&self) -> Result<()> {
        Ok(())
    }

    /// Asks every node to write out what only its log holds, and to give back what it need not keep. What it does by itself is waited for by the caller.
    async fn settle(&self) -> Result<()> {
        Ok(())
    }

    /// Kills the leader with SIGKILL: of several, the node that leads most.
    async fn kill_leader(&self) -> Result<()> {
        bail!(NOT_MEASURED)
    }

    /// Kills a node with SIGKILL, starts it again, and waits until it serves; how long that took from its start on.
    async fn restart_node(&self) -> Result<Duration> {
        bail!(NOT_MEASURED)
    }

    /// Kills the node that leads least with SIGKILL, starts one with a new identity and an empty disk, and waits until that votes in its
    /// place; how long that took from its start on. No other point is measured on this cluster.
    async fn replace_node(&self) -> Result<Duration> {
        bail!(NOT_MEASURED)
    }

    /// Stops every process and waits for it.
    async fn stop(&self);
}

/// The writer of one journal.
#[async_trait]
pub trait Writer: Send {
    /// Stores so many events of this payload behind the last one, and returns when they are stored as safely as the system stores
    /// anything. Refused if anybody else has written to the journal: of a batch at least the first event. What is sent again after an error is not stored twice.
    ///
    /// # Errors
    /// If it is not known to be stored: see [`Writer::resume`].
    async fn append(&mut self, payload: &Bytes, events: usize) -> Result<()>;

    /// Finds out what became of the last append, and goes on behind what is stored. Returns the highest number.
    ///
    /// # Errors
    /// If nobody answers yet.
    async fn resume(&mut self) -> Result<u64> {
        bail!(NOT_MEASURED)
    }
}

/// Sends a batch again only once it was found to be missing, for a system that refuses only the first event of one that is there.
pub(crate) struct BatchesOnce<W> {
    writer: W,
    /// Nobody knows what became of the last append.
    is_in_doubt: bool,
}

impl<W> BatchesOnce<W> {
    pub fn new(writer: W) -> Self {
        Self { writer, is_in_doubt: false }
    }
}

#[async_trait]
impl<W: Writer> Writer for BatchesOnce<W> {
    async fn append(&mut self, payload: &Bytes, events: usize) -> Result<()> {
        ensure!(events == 1 || !self.is_in_doubt, "the batch may be stored already");
        self.is_in_doubt = true;
        self.writer.append(payload, events).await?;
        self.is_in_doubt = false;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        self.writer.resume().await.inspect(|_| self.is_in_doubt = false)
    }
}
