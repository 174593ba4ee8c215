//! Forced log purge: drops a shard's entries up to an index although others still need them, because they hold deleted data.
//!
//! As in [log compaction](super::log_compaction), only flushed entries are purged. A follower that lacks one then gets a
//! checkpoint, and a backup agent takes a new base. Both are expensive, so they first get a grace period.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::{Group, Inner};

/// How long the core may take to purge. It first has to end the stream to a follower that has stopped responding.
const PURGE_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Group {
    /// Purges the log up to the applied entry `index`. Waits up to `grace` while anyone still needs those entries. Their bytes
    /// stay in the WAL's files until [`cairn_storage::log::Log::erase_purged`].
    ///
    /// # Errors
    /// Returns a description if the state store or the Raft core has failed, or if the core did not purge in time.
    pub async fn erase_log(&self, index: u64, grace: Duration) -> Result<(), String> {
        let inner = &*self.inner;
        let is_purged = || inner.log.state().purged.is_some_and(|purged| purged.index >= index);
        let end = Instant::now() + grace;
        while !is_purged() && is_needed(inner, index) && Instant::now() < end {
            sleep(POLL_INTERVAL).await;
        }
        inner.store.flush().await.map_err(|error| error.to_string())?;
        let end = Instant::now() + PURGE_MAX;
        while !is_purged() {
            if Instant::now() >= end {
                return Err(format!("the log was not purged up to {index} in time"));
            }
            request(inner, index).await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Whether anyone still needs an entry up to `index`.
fn is_needed(inner: &Inner, index: u64) -> bool {
    let is_alone = inner.raft.metrics().borrow_watched().membership_config.nodes().count() < 2;
    // An agent also holds the last entry that it has archived, so an idle shard's hold never passes `index`.
    let is_held = inner.backup_hold.from().is_some_and(|from| from < index);
    is_held || !is_alone && inner.replication.retention_floor.end() <= index
}

/// Takes the next step: the core purges only what its checkpoint covers, and only what no stream reads.
async fn request(inner: &Inner, index: u64) -> Result<(), String> {
    let checkpoint_next = inner.raft.metrics().borrow_watched().snapshot.next_index();
    if checkpoint_next > index {
        inner.raft.trigger().purge_log(index).await.map_err(|error| error.to_string())?;
        let was_requested = inner.purge_requested_next.fetch_max(index + 1, Ordering::Relaxed) > index;
        inner.replication.log_floor.force(index + 1);
        if !was_requested || inner.raft.is_leader() {
            return Ok(());
        }
        // The core resumes a purge that it deferred as the leader only after a newer checkpoint.
        inner.store.flush().await.map_err(|error| error.to_string())?;
    }
    inner.raft.trigger().snapshot().await.map_err(|error| error.to_string())
}
