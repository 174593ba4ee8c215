//! Injected backup bugs: wrappers around each shard as the `Backup` service sees it, the agent's calls, and a restore's state
//! machine.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_backup::{FrameStream, Source};
use cairn_client::Error;
use cairn_client::v1::{EntriesResponse, MarkResponse, ShardPoint};
use cairn_machine::{Command, Decision, Timestamp};
use cairn_node::internals::{ApplyView, BackupReplica, StateMachine};
use cairn_raft::{Group, ReadError};
use cairn_storage::StoreError;
use uuid::Uuid;

use super::Bug;

/// Wraps a shard. Other kinds of bugs pass through unchanged.
pub(super) fn wrap(bug: Bug, real: Group) -> Arc<dyn BackupReplica> {
    Arc::new(BrokenReplica { bug, real })
}

struct BrokenReplica {
    bug: Bug,
    real: Group,
}

#[async_trait]
impl BackupReplica for BrokenReplica {
    fn applied_in_log(&self) -> Option<u64> {
        if self.bug == Bug::BackupReadsUncommitted { self.real.status().last } else { self.real.applied_in_log() }
    }

    async fn confirmed_commit_index(&self, deadline: Duration) -> Result<u64, ReadError> {
        match self.bug {
            // The first, unpaused sample then always passes.
            Bug::MarkNotPaused => Ok(0),
            Bug::MarkLeaderUnconfirmed if self.real.is_leader() => Ok(self.real.status().committed.unwrap_or_default()),
            _ => self.real.confirmed_commit_index(deadline).await,
        }
    }
}

/// The cluster as the agent calls it.
pub(crate) fn agent_source(bug: Option<Bug>, real: Arc<dyn Source>) -> Arc<dyn Source> {
    if bug == Some(Bug::AgentAcknowledgesEarly) { Arc::new(AcknowledgingEarly(real)) } else { real }
}

struct AcknowledgingEarly(Arc<dyn Source>);

#[async_trait]
impl Source for AcknowledgingEarly {
    async fn identity(&self) -> Result<(Uuid, u16), Error> {
        self.0.identity().await
    }

    async fn base(&self, shard: u16, is_deferrable: bool) -> Result<(ShardPoint, FrameStream), Error> {
        self.0.base(shard, is_deferrable).await
    }

    async fn entries(
        &self,
        shard: u16,
        after: u64,
        acknowledged: u64,
        wait: Duration,
        deadline: Option<Duration>,
    ) -> Result<EntriesResponse, Error> {
        let response = self.0.entries(shard, after, acknowledged, wait, deadline).await?;
        if let Some(last) = response.entries.last() {
            self.0.entries(shard, last.index, last.index, Duration::ZERO, deadline).await?;
        }
        Ok(response)
    }

    async fn mark(&self, deadline: Option<Duration>) -> Result<MarkResponse, Error> {
        self.0.mark(deadline).await
    }
}

/// The state machine of a restore.
pub(crate) fn restore_state_machine(bug: Option<Bug>, real: Arc<dyn StateMachine>) -> Arc<dyn StateMachine> {
    if bug == Some(Bug::RestoreDoesNotFence) { Arc::new(WithoutFencing(real)) } else { real }
}

struct WithoutFencing(Arc<dyn StateMachine>);

impl StateMachine for WithoutFencing {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        let mut decided = self.0.decide(view, command, moment)?;
        if matches!(command, Command::Claim(claim) if claim.writer.as_str().starts_with("restore-")) {
            decided.changes.clear();
        }
        Ok(decided)
    }
}
