//! WAL segment GC: frees the segments that slow or idle shards pin.
//!
//! All shards of a node share one WAL, whose segments are deleted oldest first, so one idle shard can pin all of them. Such a
//! shard is flushed and its log is purged as far as its followers allow. The remaining live entries are copied forward.
//!
//! Invariants
//! - At most half of the retained segments, plus a few, hold no live entries, except under heavy writes with enough free space.
//!   Purged entries therefore free their space, and entries retained for a follower do not pin the data of other shards.
//! - No more is copied than is written: after a copy, a shard pins twice the live data again only once that much has been
//!   written.
//! - An idle WAL shrinks to the current segment and the spare, as far as the [retention
//!   floor](crate::replication::retention_floor) allows. For this a shard is flushed at most once per new segment, and once more
//!   for a purge that it deferred as the leader. Entries committed later wait for the next segment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::log::{Log, Pin};

use crate::cluster::registry::Groups;
use crate::group::Group;

/// Number of segments without live entries that are tolerated, in addition to as many as the live entries fill.
const SEGMENTS_EMPTY_MAX: u32 = 3;
/// The WAL is quiescent if it has started no segment for this many polls. A busy WAL frees segments by itself, and should not
/// force the other shards to flush all the time.
const QUIESCENT_POLLS: u32 = 5;
/// The WAL is idle if it has written nothing for this many polls.
const IDLE_POLLS: u32 = 2;

/// Frees WAL segments until it is dropped. The node spawns it.
///
/// A shard is compacted only if it pins more than `segments_max` segments before the current one, unless the WAL is quiescent or
/// short of disk space, file descriptors or memory. `segments_max` must exceed what all shards together retain for their
/// followers, or busy shards would be flushed constantly.
pub async fn release_log_pins(log: Log, groups: Arc<Groups>, segments_max: u32, interval: Duration) {
    let (mut quiescent, mut idle) = (Unchanged::default(), Unchanged::default());
    let mut flushed_at = BTreeMap::new();
    loop {
        tokio::time::sleep(interval).await;
        if idle.polls(log.operations()) >= IDLE_POLLS {
            shrink(&log, &groups, &mut flushed_at).await;
        }
        let is_quiescent = quiescent.polls(log.current_segment().into()) >= QUIESCENT_POLLS;
        let segments_min = if is_quiescent || groups.all().iter().any(Group::is_log_under_pressure) { 0 } else { segments_max };
        for Pin { shard, segments_behind, .. } in log.pins() {
            let segments_tolerated = log.segments_filled().saturating_mul(2).saturating_add(SEGMENTS_EMPTY_MAX);
            if segments_behind > segments_tolerated.max(segments_min) {
                release(&log, shard, groups.get(shard)).await;
            }
        }
    }
}

/// Tracks how long a counter has been unchanged.
#[derive(Default)]
struct Unchanged {
    seen: u64,
    polls: u32,
}

impl Unchanged {
    /// Records a sample. Returns the number of consecutive earlier samples with the same value.
    fn polls(&mut self, now: u64) -> u32 {
        self.polls = if now == self.seen { self.polls.saturating_add(1) } else { 0 };
        self.seen = now;
        self.polls
    }
}

/// Frees the segments that need no copying. `flushed_at` holds the segment that was current when each shard was last flushed
/// here.
async fn shrink(log: &Log, groups: &Groups, flushed_at: &mut BTreeMap<ShardId, u32>) {
    log.shrink();
    let current = log.current_segment();
    for group in log.pins().into_iter().filter(|pin| pin.segments_behind > 0).filter_map(|pin| groups.get(pin.shard)) {
        let is_flushed = flushed_at.insert(group.shard(), current) == Some(current);
        let purged = if is_flushed { group.purge_log().await } else { group.compact_log().await };
        if let Err(reason) = purged {
            tracing::debug!(shard = %group.shard(), reason, "could not purge an idle log; retrying at the next poll");
        }
    }
}

/// Compacts a shard's log and copies the rest forward. A shard that is fetching its state store has no group yet, but must not
/// pin everything that the others write meanwhile.
async fn release(log: &Log, shard: ShardId, group: Option<Group>) {
    if let Some(group) = group
        && let Err(reason) = group.compact_log().await
    {
        tracing::warn!(%shard, reason, "log compaction failed; copying the shard's whole log forward");
    }
    match log.copy_forward(shard).await {
        Ok(entries) => tracing::debug!(%shard, entries, "copied the shard's log forward"),
        Err(error) => tracing::warn!(%shard, %error, "could not copy the shard's log forward"),
    }
}
