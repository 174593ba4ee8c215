//! What a shard's core does not do by itself. It lets entries leave the log: tells the core how far the tables are flushed, and how
//! far it may purge. It brings a change of the members to its end that whoever began it left half done. And it looks whether the
//! disk hangs (see [`super::leadership::disk_stall`]).
//!
//! Invariants
//! - Nothing leaves the log that is not flushed.
//! - What a follower reads does not leave, within a bound in bytes; nor does what one lacks that is sent a checkpoint, or catches up
//!   behind it, as long as the node has room, files and memory for it (see [`crate::replication::catch_up`]).
//! - What every member holds is kept for nobody (see [`crate::replication::retention_floor`]).
//! - Of the rest, what was written lately stays, within bounds in entries and bytes: a follower that was only started again needs no
//!   checkpoint. Of what is older the log keeps no more than the tables weigh, as a checkpoint is the shorter way then: so deleted events
//!   leave the log too.
//! - Those bounds grow with large tables: who was away for minutes must not be sent a checkpoint of hours.

use std::pin::pin;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::Inner;
use super::leadership::disk_stall::DiskProgress;
use super::membership::{leave_joint, still};
use crate::runtime;
use crate::settings::GroupSettings;
use crate::type_config::{RaftLogId, Types};

/// A purge is worth its sync only for so many entries, or so many bytes, or where the log holds all that it may.
const PURGE_ENTRIES_MIN: u64 = 256;
const PURGE_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// For each step in the size of its tables a shard's log keeps so much at least.
const KEPT_FOR_EACH_STEP: Kept = Kept { entries: 20_000, bytes: 64 * 1024 * 1024 };
/// That is so many segments of the usual size.
const SEGMENTS_OF_A_STEP: usize = 4;
/// The steps of all shards take this part of what makes a node [short](is_short) at most: the rest is for a node that is filled.
const STEPS_PART: usize = 4;
/// How long the core may take to note a checkpoint and to purge.
const COMPACT_MAX: Duration = Duration::from_secs(10);
/// Between two looks whether it has.
const COMPACT_LOOK: Duration = Duration::from_millis(20);

/// How long leaving a joint membership is waited for.
const LEAVE_JOINT_MAX: Duration = Duration::from_secs(1);

/// Looks every interval until the group ends; in between it trims a log that grows.
pub(super) async fn run(group: Weak<Inner>) {
    let mut joint_before = None;
    let mut disk_progress = DiskProgress::default();
    let mut lately = Lately::default();
    loop {
        let Some(inner) = group.upgrade() else { return };
        let (stop, meter, interval) = (inner.stop.clone(), inner.meter.clone(), inner.settings.upkeep_interval);
        disk_progress.attend(&inner).await;
        lately.look(&inner);
        trim(&inner, &lately).await;
        joint_before = end_joint(&inner, joint_before).await;
        drop(inner);
        let mut next_look = pin!(runtime::sleep(interval));
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = &mut next_look => break,
                () = meter.grown() => {}
            }
            let Some(inner) = group.upgrade() else { return };
            trim(&inner, &lately).await;
        }
    }
}

/// Lets entries leave the log. The core notes a checkpoint in its own time, so what that frees goes the next time.
async fn trim(inner: &Inner, lately: &Lately) {
    note_checkpoint(inner).await;
    look_what_all_hold(inner);
    purge(inner, lately).await;
}

/// Tells the core that the tables are flushed further than it knows.
async fn note_checkpoint(inner: &Inner) {
    let known = inner.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    let flushed = inner.tables.flushed().map(|id| id.index);
    if flushed > known
        && let Err(error) = inner.raft.trigger().snapshot().await
    {
        tracing::debug!(shard = %inner.settings.shard, %error, "the core took no checkpoint");
    }
}

impl Inner {
    /// See [`Group::held_end`](super::Group::held_end). Of what a checkpoint has brought the log is told no commit.
    pub(super) fn held_end(&self) -> u64 {
        self.log.committed_on_disk_end().max(self.tables.flushed().map_or(0, |id| id.index + 1))
    }
}

fn look_what_all_hold(inner: &Inner) {
    if inner.raft.is_leader() {
        let members = inner.raft.metrics().borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(_, node)| node.node_id).filter(|member| *member != inner.peers.identity().node_id);
        inner.replicating.held_by_all.look(inner.held_end(), others);
    }
}

/// Which entries were written lately: within `log_keep_time`, or within twice that.
#[derive(Default)]
struct Lately {
    /// The index of the first one.
    from: u64,
    /// The index of the entry that came next when that was found.
    next: u64,
    /// How long ago that was.
    age: Duration,
}

impl Lately {
    fn look(&mut self, inner: &Inner) {
        self.age += inner.settings.upkeep_interval;
        if self.age >= inner.settings.log_keep_time {
            let next = inner.log.state().last.map_or(0, |id| id.index + 1);
            *self = Self { from: self.next, next, age: Duration::ZERO };
        }
    }
}

/// Lets go what is not needed, and whoever still reads what is kept for nobody: see [`crate::store::log_store::LogFloor`].
async fn purge(inner: &Inner, lately: &Lately) {
    let metrics = inner.raft.metrics().borrow_watched().clone();
    let Some(checkpoint) = metrics.snapshot.map(|id| id.index) else { return };
    let behind_bytes_max = if is_short(inner) {
        // Before writes are refused, no file can be opened, or no memory is left.
        inner.replicating.receivers.give_up();
        inner.settings.log_keep_bytes
    } else {
        inner.replicating.receivers.look(&metrics.replication.unwrap_or_default(), kept_from(inner, checkpoint, lately.from));
        inner.settings.log_behind_bytes_max.max(kept(inner).bytes.saturating_mul(2))
    };
    let purge_to = purge_to(inner, checkpoint, lately.from);
    let purged_next = metrics.purged.next_index();
    let behind_from = keep_from(inner, behind_bytes_max);
    let is_much = purge_to >= purged_next + PURGE_ENTRIES_MIN || inner.meter.bytes_before(purge_to) >= PURGE_BYTES_MIN;
    let is_worth_it = is_much || behind_from > purged_next;
    if purge_to < purged_next || !is_worth_it {
        return;
    }
    match tell_to_purge(inner, purge_to).await {
        Ok(told) => inner.replicating.log_floor.set(behind_from.min(told + 1)),
        Err(error) => tracing::debug!(shard = %inner.settings.shard, %error, "the core purged nothing"),
    }
}

/// Tells the core to purge up to an entry, or up to an earlier one, and gives which. It purges all that it was told or nothing, once no
/// follower reads any of it. So it is told no more while it waits: a follower that is steadily behind would never get past the mark.
async fn tell_to_purge(inner: &Inner, purge_to: u64) -> Result<u64, Fatal<Types>> {
    let told_next = inner.purge_told_next.load(Ordering::Relaxed);
    let is_short_of_it = |id: &Option<RaftLogId>| id.next_index() < told_next;
    let metrics = inner.raft.metrics().borrow_watched().clone();
    if is_short_of_it(&metrics.purged) && metrics.replication.iter().flatten().any(|(_, stored)| is_short_of_it(stored)) {
        return Ok(purge_to.min(told_next - 1));
    }
    inner.raft.trigger().purge_log(purge_to).await?;
    inner.purge_told_next.fetch_max(purge_to + 1, Ordering::Relaxed);
    Ok(purge_to)
}

/// Whether the node's log, that of all shards, takes more than it may for single followers.
pub(super) fn is_short(inner: &Inner) -> bool {
    let Inner { log, settings, is_room_short, .. } = inner;
    is_room_short.load(Ordering::Relaxed)
        || log.segment_count() > settings.log_segments_max
        || log.entry_count() > settings.log_entries_max
}

/// Up to which entry nobody needs the log.
fn purge_to(inner: &Inner, checkpoint: u64, lately_from: u64) -> u64 {
    let kept_from = kept_from(inner, checkpoint, lately_from).max(inner.replicating.held_by_all.end());
    let needed_from = inner.replicating.receivers.log_from().map_or(kept_from, |log_from| log_from.min(kept_from));
    needed_from.saturating_sub(1).min(checkpoint)
}

/// From which entry on the log is kept for everybody: followers that are a little behind find in it what they lack, and need no checkpoint.
fn kept_from(inner: &Inner, checkpoint: u64, lately_from: u64) -> u64 {
    let Kept { entries, bytes } = kept(inner);
    let as_the_tables = keep_from(inner, inner.tables_bytes.load(Ordering::Relaxed)).min(lately_from);
    let at_most = (checkpoint + 1).saturating_sub(entries);
    keep_from(inner, bytes).max(at_most).max(as_the_tables)
}

/// How much of the log is kept for everybody at most.
struct Kept {
    entries: u64,
    bytes: u64,
}

/// As the settings say, or more beside large tables, where there is another member and the node can afford it.
fn kept(inner: &Inner) -> Kept {
    let is_alone = || inner.raft.metrics().borrow_watched().membership_config.nodes().count() < 2;
    let steps = steps(&inner.settings, inner.tables_bytes.load(Ordering::Relaxed));
    let steps = if steps == 0 || is_alone() || is_short(inner) { 0 } else { steps };
    Kept {
        entries: inner.settings.log_keep_entries.max(steps * KEPT_FOR_EACH_STEP.entries),
        bytes: inner.settings.log_keep_bytes.max(steps * KEPT_FOR_EACH_STEP.bytes),
    }
}

/// How many times [`KEPT_FOR_EACH_STEP`] is due beside tables of this size.
fn steps(settings: &GroupSettings, tables_bytes: u64) -> u64 {
    let when_short =
        (settings.log_entries_max / KEPT_FOR_EACH_STEP.entries as usize).min(settings.log_segments_max / SEGMENTS_OF_A_STEP);
    let steps_max = when_short / STEPS_PART / usize::from(settings.shards);
    (tables_bytes / settings.tables_step_bytes).min(steps_max as u64)
}

/// From which entry on the log holds so many bytes; 0: it holds less.
fn keep_from(inner: &Inner, bytes_max: u64) -> u64 {
    inner.meter.keep_from(bytes_max).unwrap_or(0)
}

/// As the leader, leaves a joint membership that was there at the last look already: as long as it lasts both sets of voters need a
/// majority, and whoever began the change may be gone.
async fn end_joint(inner: &Inner, before: Option<RaftLogId>) -> Option<RaftLogId> {
    let members = inner.raft.metrics().borrow_watched().membership_config.clone();
    if members.get_joint_config().len() < 2 || !inner.raft.is_leader() {
        return None;
    }
    let now = *members.log_id();
    if now == before {
        let left = tokio::time::timeout(LEAVE_JOINT_MAX, inner.raft.change_membership_if(leave_joint(), false, still(now))).await;
        tracing::info!(shard = %inner.settings.shard, done = matches!(left, Ok(Ok(_))), "leave a joint membership");
    }
    now
}

/// Lets leave the log what is flushed and no follower needs, however little that is, and waits for it.
pub(super) async fn purge_now(inner: &Inner) -> Result<(), String> {
    let purged_next = || inner.raft.metrics().borrow_watched().purged.next_index();
    if purged_next() < inner.purge_told_next.load(Ordering::Relaxed) && !inner.raft.is_leader() {
        // What the core has put off as the leader it takes up only with a newer checkpoint: the next leader's first entry gives one.
        inner.tables.flush().await.map_err(|error| error.to_string())?;
    }
    let Some(flushed) = inner.tables.flushed().map(|id| id.index) else { return Ok(()) };
    let end = Instant::now() + COMPACT_MAX;
    loop {
        let checkpoint = inner.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
        let purge_to = purge_to(inner, flushed, 0);
        if checkpoint >= Some(flushed) && (purge_to == 0 || purged_next() > purge_to) {
            return Ok(());
        }
        if Instant::now() > end {
            return Err(format!("the log was not purged up to {purge_to} in time: a follower still reads it"));
        }
        let told = if checkpoint < Some(flushed) {
            inner.raft.trigger().snapshot().await
        } else {
            tell_to_purge(inner, purge_to).await.map(drop)
        };
        told.map_err(|error| error.to_string())?;
        tokio::time::sleep(COMPACT_LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::ShardId;

    use super::*;

    #[test]
    fn what_is_kept_beside_large_tables_makes_no_node_short_by_itself() {
        let settings = GroupSettings { shards: 2, ..GroupSettings::new(ShardId(0)) };
        assert_eq!([3, 4, 100, 10_000].map(|gib| steps(&settings, gib << 30)), [0, 1, 25, 50]);
        assert_eq!(steps(&GroupSettings { log_entries_max: usize::MAX, ..settings }, 10_000 << 30), 64);
    }
}
