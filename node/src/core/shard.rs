//! One shard on this node, and how a read waits until its replica is fresh enough.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, HighestResponse, Reason};
use cairn_api::{Freshness, HighestReply, ReadHighest};
use cairn_machine::{Command, Head, PersistenceId, Position, STATE_MACHINE_VERSION, SequenceNumber, ShardId};
use cairn_raft::{Group, VersionError};
use cairn_storage::ShardStore;
use tokio::time::Instant;

use super::components::BackupReplica;
use crate::error::rpc_error::{self};
use crate::write::forwarding::{Relay, Routing};
use crate::write::proposer::Proposer;

/// One shard on this node.
#[derive(Clone)]
pub(crate) struct Shard {
    pub id: ShardId,
    pub group: Group,
    pub proposer: Proposer,
    pub relay: Arc<dyn Relay>,
    pub backup: Arc<dyn BackupReplica>,
}

/// What a read waits for. Only reads that wait for the same thing are batched: the quorum may be gone, and a quorum that confirms
/// reads may still be unable to commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaits {
    /// Nothing, although it may still [wait for a sequence number](Core::wait_for_number).
    Nothing,
    Quorum,
    /// The outcome of all writes that the leader has already admitted.
    Commit,
}

impl From<Freshness> for Awaits {
    fn from(freshness: Freshness) -> Self {
        match freshness {
            Freshness::Local | Freshness::AtLeast(_) => Self::Nothing,
            Freshness::Strong => Self::Quorum,
        }
    }
}

impl From<&ReadHighest> for Awaits {
    fn from(read: &ReadHighest) -> Self {
        if read.settles { Self::Commit } else { read.freshness.into() }
    }
}

impl Shard {
    /// The shard's state store on this node.
    pub(crate) fn store(&self) -> &ShardStore {
        self.group.store()
    }

    /// Whether this replica has applied the end of the upgrade to this release, after which it may use every command.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.store().state_machine_version() >= STATE_MACHINE_VERSION
    }

    /// Checks that every member can apply a command, which this node proposes or forwards.
    pub(crate) fn admit_version(&self, command: &Command, is_proposed: bool) -> Result<(), Failure> {
        if command.version() == 1 {
            return Ok(());
        }
        self.check_is_replica()?;
        self.group.admit_version(command, is_proposed).map_err(|error| match error {
            VersionError::Unfinished | VersionError::Outdated { .. } => Failure::new(Reason::Unsafe, error.to_string()),
            VersionError::CatchingUp | VersionError::Unreported { .. } => Failure::new(Reason::Unavailable, error.to_string()),
        })
    }

    /// The newest position on this node.
    pub(crate) fn newest_position(&self) -> Position {
        *self.store().newest_position().borrow()
    }

    /// A journal's head, or the default if it was never written.
    pub(crate) async fn head(&self, persistence_id: &PersistenceId) -> Result<Head, Failure> {
        let head = self.store().head(persistence_id).await.map_err(|error| rpc_error::from_store_error(&error))?;
        Ok(head.unwrap_or_default())
    }

    /// Reads the highest sequence number. Call [`Self::freshen`] first.
    pub(crate) async fn highest(&self, read: &ReadHighest) -> Result<HighestResponse, Failure> {
        Ok(HighestReply::from(&self.head(&read.persistence_id).await?).into())
    }

    /// Waits until this replica is fresh enough for a read.
    pub(crate) async fn freshen(&self, awaits: Awaits, deadline: Instant) -> Result<(), Failure> {
        match awaits {
            Awaits::Nothing => self.check_is_replica(),
            Awaits::Quorum => self.barrier(deadline).await,
            Awaits::Commit => {
                self.group.resolving_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::from_read_error)
            }
        }
    }

    /// Like [`Self::freshen`]. A read that waits for commits also waits for the commands that this node is still forwarding.
    pub(crate) async fn freshen_after_commands(
        &self,
        awaits: Awaits,
        routing: Routing,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if awaits == Awaits::Commit && routing == Routing::Forward {
            let late = |_| Failure::new(Reason::Unavailable, "timed out waiting for forwarded commands to reach the leader");
            tokio::time::timeout_at(deadline, self.relay.flush()).await.map_err(late)??;
        }
        self.freshen(awaits, deadline).await
    }

    /// Fails while this node waits to join the shard, because its empty state says nothing about any journal.
    pub(crate) fn check_is_replica(&self) -> Result<(), Failure> {
        if self.group.is_initialized() {
            return Ok(());
        }
        Err(Failure::new(Reason::Unavailable, format!("node {} is not a member of shard {} yet", self.group.node_id(), self.id)))
    }

    /// Waits until this replica has applied everything that was acknowledged before the call.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Failure> {
        self.group.read_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::from_read_error)
    }

    /// Whether this node was removed from the shard, according to its own log or the members.
    pub(crate) async fn is_removed(&self) -> bool {
        self.group.was_removed() || self.group.ask_whether_removed().await
    }

    /// A journal's head, if it has reached sequence number `number` here. Fails on an inconsistent replica, whose numbers may
    /// belong to another history.
    pub(crate) async fn head_at_least(&self, persistence_id: &PersistenceId, number: u64) -> Result<Option<Head>, Failure> {
        self.group.check_consistent_for_reads().map_err(rpc_error::from_read_error)?;
        Ok(Some(self.head(persistence_id).await?).filter(|head| head.highest.0 >= number))
    }

    pub(super) async fn wait_for_number(
        &self,
        persistence_id: &PersistenceId,
        number: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.check_is_replica()?;
        if self.head_at_least(persistence_id, number).await?.is_some() {
            return Ok(());
        }
        let mut subscription =
            self.store().subscribe(persistence_id).await.map_err(|error| rpc_error::from_store_error(&error))?;
        // `number` is at least 1 here, because every journal has reached 0.
        let below = SequenceNumber(number - 1);
        match tokio::time::timeout_at(deadline, subscription.wait_above(below)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(rpc_error::stopping()),
            Err(_) => Err(Failure::new(
                Reason::Behind,
                format!("the replica did not reach sequence number {number} within the deadline"),
            )),
        }
    }
}

pub(super) fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
