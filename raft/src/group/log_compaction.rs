//! Log compaction: the policy for how far a shard's Raft log is purged. It trades disk space against snapshot transfers.
//!
//! Invariants
//! - Only flushed entries are purged.
//! - Entries that a follower is reading are retained, up to a byte limit. So are those that a follower needs while it receives a
//!   checkpoint or catches up after one, as long as the node has the disk space, file descriptors and memory (see
//!   [`crate::replication::catch_up`]).
//! - Entries that a [backup](super::backup) has not stored are retained under the same conditions, up to the hold's limit.
//!   So are those that a [repair](super::repair) has yet to apply.
//! - Other entries that every member holds are not retained (see [`crate::replication::retention_floor`]).
//! - Of the rest, recent entries are retained up to entry and byte limits, so that a follower that merely restarted needs no
//!   checkpoint. Older entries are retained only up to the size of the state store, beyond which a checkpoint is cheaper. This
//!   also removes deleted events from the log.
//! - The limits grow with the state store, so that an outage of minutes does not cost a snapshot transfer of hours.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::{Inner, backup, repair};
use crate::settings::GroupSettings;
use crate::type_config::{RaftLogId, Types};

/// A purge costs an fsync, so it waits for this many entries or bytes, unless the log is at its limit.
const PURGE_ENTRIES_MIN: u64 = 256;
const PURGE_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// Minimum retention for each step in the size of the shard's state store.
const RETENTION_PER_STEP: Retention = Retention { entries: 20_000, bytes: 64 * 1024 * 1024 };
/// One step's retention, in segments of the default size.
const SEGMENTS_PER_STEP: usize = 4;
/// The steps of all shards may use at most 1/n of the [WAL's limits](is_under_pressure). The rest is for a node that is catching
/// up.
const STEPS_DIVISOR: usize = 4;
/// How long the core may take to record a checkpoint and purge.
const COMPACT_MAX: Duration = Duration::from_secs(10);
/// Poll interval during that wait.
const COMPACT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs one round of log compaction. The core records a checkpoint asynchronously, so the entries it covers are purged next time.
pub(super) async fn compact(inner: &Inner, recent: &RecentEntries) {
    note_checkpoint(inner).await;
    update_retention_floor(inner);
    purge(inner, recent).await;
}

/// Has the core record a checkpoint if the flushed index has advanced.
async fn note_checkpoint(inner: &Inner) {
    let known = inner.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    let flushed = inner.store.flushed().map(|id| id.index);
    if flushed > known
        && let Err(error) = inner.raft.trigger().snapshot().await
    {
        tracing::debug!(shard = %inner.settings.shard, %error, "could not trigger a checkpoint");
    }
}

impl Inner {
    /// See [`Group::held_end`](super::Group::held_end). The flushed index counts too, because the log records no commit for an
    /// installed checkpoint.
    pub(super) fn held_end(&self) -> u64 {
        self.log.committed_on_disk_end().max(self.store.flushed().map_or(0, |id| id.index + 1))
    }
}

fn update_retention_floor(inner: &Inner) {
    if inner.raft.is_leader() {
        let members = inner.raft.metrics().borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(_, node)| node.node_id).filter(|member| *member != inner.peers.identity().node_id);
        inner.replication.retention_floor.update(inner.held_end(), others);
    }
}

/// Tracks which entries are recent: written within the last one to two `log_keep_time`.
#[derive(Default)]
pub(super) struct RecentEntries {
    /// The index of the first recent entry.
    from: u64,
    /// The log's next index when `from` was last updated.
    next: u64,
    /// Time since that update.
    age: Duration,
}

impl RecentEntries {
    pub(super) fn update(&mut self, inner: &Inner) {
        self.age += inner.settings.maintenance_interval;
        if self.age >= inner.settings.log_keep_time {
            let next = inner.log.state().last.map_or(0, |id| id.index + 1);
            *self = Self { from: self.next, next, age: Duration::ZERO };
        }
    }
}

/// Purges the entries that are not needed, and cuts off followers that still read below the floor: see
/// [`crate::store::log_store::LogFloor`].
async fn purge(inner: &Inner, recent: &RecentEntries) {
    let metrics = inner.raft.metrics().borrow_watched().clone();
    let Some(checkpoint) = metrics.snapshot.map(|id| id.index) else { return };
    let behind_bytes_max = if is_under_pressure(inner) {
        // Drop per-follower retention before writes are rejected, or file descriptors or memory run out.
        inner.replication.receivers.release_all();
        inner.settings.log_keep_bytes
    } else {
        inner
            .replication
            .receivers
            .update(&metrics.replication.unwrap_or_default(), retained_from(inner, checkpoint, recent.from));
        inner.settings.log_behind_bytes_max.max(retention(inner).bytes.saturating_mul(2))
    };
    let purge_to = purge_to(inner, checkpoint, recent.from);
    let purged_next = metrics.purged.next_index();
    let behind_from = keep_from(inner, behind_bytes_max);
    let is_large = purge_to >= purged_next + PURGE_ENTRIES_MIN || inner.meter.bytes_before(purge_to) >= PURGE_BYTES_MIN;
    let is_worth_it = is_large || behind_from > purged_next;
    if purge_to < purged_next || !is_worth_it {
        return;
    }
    match request_purge(inner, purge_to).await {
        Ok(requested) => inner.replication.log_floor.set(behind_from.min(requested + 1)),
        Err(error) => tracing::debug!(shard = %inner.settings.shard, %error, "could not trigger a purge"),
    }
}

/// Asks the core to purge up to `purge_to` or an earlier index, and returns the index requested.
///
/// The core purges the whole range or nothing, once no follower reads any of it. A pending request is therefore not extended: a
/// follower with a constant lag would never pass the mark.
async fn request_purge(inner: &Inner, purge_to: u64) -> Result<u64, Fatal<Types>> {
    let requested_next = inner.purge_requested_next.load(Ordering::Relaxed);
    let is_below_request = |id: &Option<RaftLogId>| id.next_index() < requested_next;
    let metrics = inner.raft.metrics().borrow_watched().clone();
    if is_below_request(&metrics.purged) && metrics.replication.iter().flatten().any(|(_, stored)| is_below_request(stored)) {
        return Ok(purge_to.min(requested_next - 1));
    }
    inner.raft.trigger().purge_log(purge_to).await?;
    inner.purge_requested_next.fetch_max(purge_to + 1, Ordering::Relaxed);
    Ok(purge_to)
}

/// Whether the node's WAL, which all shards share, is too large to retain entries for individual followers.
pub(super) fn is_under_pressure(inner: &Inner) -> bool {
    let Inner { log, settings, is_space_low, .. } = inner;
    is_space_low.load(Ordering::Relaxed)
        || log.segment_count() > settings.log_segments_max
        || log.entry_count() > settings.log_entries_max
}

/// The last index that no member, backup or repair needs.
fn purge_to(inner: &Inner, checkpoint: u64, recent_from: u64) -> u64 {
    let retained_from = retained_from(inner, checkpoint, recent_from).max(inner.replication.retention_floor.end());
    let holds = [inner.replication.receivers.log_from(), backup::held_from(inner), repair::held_from(inner)];
    let needed_from = holds.into_iter().flatten().fold(retained_from, u64::min);
    needed_from.saturating_sub(1).min(checkpoint)
}

/// The first index of the ordinary retention, which lets slightly lagging followers catch up without a checkpoint.
fn retained_from(inner: &Inner, checkpoint: u64, recent_from: u64) -> u64 {
    let Retention { entries, bytes } = retention(inner);
    let by_store_size = keep_from(inner, inner.store_bytes.load(Ordering::Relaxed)).min(recent_from);
    let at_most = (checkpoint + 1).saturating_sub(entries);
    keep_from(inner, bytes).max(at_most).max(by_store_size)
}

/// Limits of the ordinary retention.
struct Retention {
    entries: u64,
    bytes: u64,
}

/// The configured limits, raised for a large state store if the shard has another member and the WAL is not under pressure.
fn retention(inner: &Inner) -> Retention {
    let is_alone = || inner.raft.metrics().borrow_watched().membership_config.nodes().count() < 2;
    let steps = steps(&inner.settings, inner.store_bytes.load(Ordering::Relaxed));
    let steps = if steps == 0 || is_alone() || is_under_pressure(inner) { 0 } else { steps };
    Retention {
        entries: inner.settings.log_keep_entries.max(steps * RETENTION_PER_STEP.entries),
        bytes: inner.settings.log_keep_bytes.max(steps * RETENTION_PER_STEP.bytes),
    }
}

/// The number of [`RETENTION_PER_STEP`] units due for a state store of this size.
fn steps(settings: &GroupSettings, store_bytes: u64) -> u64 {
    let steps_at_limit =
        (settings.log_entries_max / RETENTION_PER_STEP.entries as usize).min(settings.log_segments_max / SEGMENTS_PER_STEP);
    let steps_max = steps_at_limit / STEPS_DIVISOR / usize::from(settings.shards);
    (store_bytes / settings.store_step_bytes).min(steps_max as u64)
}

/// The index from which the log holds `bytes_max` bytes, or 0 if it holds less.
fn keep_from(inner: &Inner, bytes_max: u64) -> u64 {
    inner.meter.keep_from(bytes_max).unwrap_or(0)
}

/// Purges all flushed entries that no follower needs, however few, and waits for the purge.
pub(super) async fn purge_now(inner: &Inner) -> Result<(), String> {
    let purged_next = || inner.raft.metrics().borrow_watched().purged.next_index();
    if purged_next() < inner.purge_requested_next.load(Ordering::Relaxed) && !inner.raft.is_leader() {
        // The core resumes a purge that it deferred as the leader only after a newer checkpoint. The next leader's first entry
        // allows one.
        inner.store.flush().await.map_err(|error| error.to_string())?;
    }
    let Some(flushed) = inner.store.flushed().map(|id| id.index) else { return Ok(()) };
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
        let requested = if checkpoint < Some(flushed) {
            inner.raft.trigger().snapshot().await
        } else {
            request_purge(inner, purge_to).await.map(drop)
        };
        requested.map_err(|error| error.to_string())?;
        tokio::time::sleep(COMPACT_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::ShardId;

    use super::*;

    #[test]
    fn retention_for_large_stores_stays_below_the_wal_limits() {
        let settings = GroupSettings { shards: 2, ..GroupSettings::new(ShardId(0)) };
        assert_eq!([3, 4, 100, 10_000].map(|gib| steps(&settings, gib << 30)), [0, 1, 25, 50]);
        assert_eq!(steps(&GroupSettings { log_entries_max: usize::MAX, ..settings }, 10_000 << 30), 64);
    }
}
