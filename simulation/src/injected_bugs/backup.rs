//! Injected backup bugs: a wrapper around each shard as the `Backup` service sees it, and one around a restore's state machine.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_machine::{Command, Decision, Timestamp};
use cairn_node::{Applying, BackupReplica, StateMachine};
use cairn_raft::{Group, ReadError};
use cairn_storage::StoreError;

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

/// The state machine of a restore.
pub(crate) fn rules_of_restore(bug: Option<Bug>, real: Arc<dyn StateMachine>) -> Arc<dyn StateMachine> {
    if bug == Some(Bug::RestoreDoesNotFence) { Arc::new(WithoutFencing(real)) } else { real }
}

struct WithoutFencing(Arc<dyn StateMachine>);

impl StateMachine for WithoutFencing {
    fn decide(&self, view: &Applying<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        let mut decided = self.0.decide(view, command, moment)?;
        if matches!(command, Command::Claim(claim) if claim.writer.as_str().starts_with("restore-")) {
            decided.changes.clear();
        }
        Ok(decided)
    }
}
