//! A group's periodic maintenance loop: the work that the Raft core does not do by itself.
//!
//! Each round checks for a [disk stall](super::leadership::disk_stall), runs [log compaction](super::log_compaction), and
//! completes a membership change that was left in a joint configuration.

use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Inner;
use super::leadership::disk_stall::DiskProgress;
use super::log_compaction::{RecentEntries, compact};
use super::membership::{leave_joint, unchanged_since};
use crate::runtime;
use crate::type_config::RaftLogId;

/// Timeout for leaving a joint membership.
const LEAVE_JOINT_MAX: Duration = Duration::from_secs(1);

/// Runs maintenance every interval until the group stops. Between rounds it compacts the log whenever that has grown.
pub(super) async fn run(group: Weak<Inner>) {
    let mut joint_before = None;
    let mut disk_progress = DiskProgress::default();
    let mut recent = RecentEntries::default();
    loop {
        let Some(inner) = group.upgrade() else { return };
        let (stop, meter, interval) = (inner.stop.clone(), inner.meter.clone(), inner.settings.maintenance_interval);
        disk_progress.check_stall(&inner).await;
        recent.update(&inner);
        compact(&inner, &recent).await;
        joint_before = end_joint(&inner, joint_before).await;
        drop(inner);
        let mut next_round = pin!(runtime::sleep(interval));
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = &mut next_round => break,
                () = meter.grown() => {}
            }
            let Some(inner) = group.upgrade() else { return };
            compact(&inner, &recent).await;
        }
    }
}

/// As the leader, leaves a joint membership that was already there in the previous round. While it lasts both voter sets need a
/// majority, and the node that started the change may be gone.
async fn end_joint(inner: &Inner, before: Option<RaftLogId>) -> Option<RaftLogId> {
    let members = inner.raft.metrics().borrow_watched().membership_config.clone();
    if members.get_joint_config().len() < 2 || !inner.raft.is_leader() {
        return None;
    }
    let now = *members.log_id();
    if now == before {
        let left =
            tokio::time::timeout(LEAVE_JOINT_MAX, inner.raft.change_membership_if(leave_joint(), false, unchanged_since(now)))
                .await;
        tracing::info!(shard = %inner.settings.shard, done = matches!(left, Ok(Ok(_))), "tried to leave a joint membership");
    }
    now
}
