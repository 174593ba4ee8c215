//! The two facts about a shard on which a backup's correctness rests. A trait, so that the simulation can inject bugs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_raft::{Group, ReadError};

/// A shard's replica, as a backup sees it.
#[async_trait]
pub trait BackupReplica: Send + Sync + 'static {
    /// See [`Group::applied_in_log`].
    fn applied_in_log(&self) -> Option<u64>;

    /// See [`Group::confirmed_commit_index`].
    async fn confirmed_commit_index(&self, deadline: Duration) -> Result<u64, ReadError>;
}

/// Builds a shard's [`BackupReplica`] from its Raft group.
pub type WrapBackupReplica = Arc<dyn Fn(Group) -> Arc<dyn BackupReplica> + Send + Sync>;

#[async_trait]
impl BackupReplica for Group {
    fn applied_in_log(&self) -> Option<u64> {
        Group::applied_in_log(self)
    }

    async fn confirmed_commit_index(&self, deadline: Duration) -> Result<u64, ReadError> {
        Group::confirmed_commit_index(self, deadline).await
    }
}
