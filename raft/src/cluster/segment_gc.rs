//! Gives the log's segments back although shards move at different speeds.
//!
//! One log serves all shards of a node, and its files go oldest first: one shard that is idle holds all of them. Such a shard is
//! flushed, and of its entries leaves what no follower needs; what is still live is copied forward.
//!
//! Invariants
//! - At most half of the segments that are held, and a few, hold nothing that is live, except while much is written and there is room: so what left the log
//!   gives its space back, and what a follower reads, or needs behind its checkpoint, does not hold what other shards wrote.
//! - No more is copied than is written: a shard that was copied holds twice what is live again only when so much was written since.
//! - A log that nobody writes to shrinks to the current segment and the spare, as far as its entries are [held by all](crate::replication::retention_floor).
//!   For that a shard is flushed at most once for each segment that was begun, and once more for a purge that it has put off as the leader: what
//!   is committed only later waits for the next one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::log::{Log, Pin};

use crate::cluster::registry::Groups;
use crate::group::Group;

/// So many segments may hold nothing that is live, beside as many as the live entries fill.
const SEGMENTS_EMPTY_MAX: u32 = 3;
/// A log that has begun no segment for so many looks is at rest. One that is written to lets go by itself, and the shards beside it need not
/// be flushed for it all the time.
const LOOKS_AT_REST: u32 = 5;
/// One that has written nothing at all for so many looks is idle.
const LOOKS_IDLE: u32 = 2;

/// Frees segments for as long as it runs; the node spawns it. Unless the log is at rest, or short of room, files or memory, a shard is acted upon only when it holds more than
/// `segments_max` segments behind the current one: more than all shards together keep for their followers, or busy shards would be flushed
/// all the time.
pub async fn release_log_pins(log: Log, groups: Arc<Groups>, segments_max: u32, interval: Duration) {
    let (mut at_rest, mut idle) = (Unchanged::default(), Unchanged::default());
    let mut flushed_at = BTreeMap::new();
    loop {
        tokio::time::sleep(interval).await;
        if idle.looks(log.operations()) >= LOOKS_IDLE {
            shrink(&log, &groups, &mut flushed_at).await;
        }
        let is_at_rest = at_rest.looks(log.current_segment().into()) >= LOOKS_AT_REST;
        let segments_min = if is_at_rest || groups.all().iter().any(Group::is_log_short) { 0 } else { segments_max };
        for Pin { shard, segments_behind, .. } in log.pins() {
            let twice_what_is_live = log.segments_filled().saturating_mul(2).saturating_add(SEGMENTS_EMPTY_MAX);
            if segments_behind > twice_what_is_live.max(segments_min) {
                release(&log, shard, groups.get(shard)).await;
            }
        }
    }
}

/// For how long a count has stood still.
#[derive(Default)]
struct Unchanged {
    seen: u64,
    looks: u32,
}

impl Unchanged {
    /// Takes a look; says how many before it, in a row, have seen the same.
    fn looks(&mut self, now: u64) -> u32 {
        self.looks = if now == self.seen { self.looks.saturating_add(1) } else { 0 };
        self.seen = now;
        self.looks
    }
}

/// Gives back what can go without a copy. `flushed_at` is the segment that was current when a shard was last flushed for this.
async fn shrink(log: &Log, groups: &Groups, flushed_at: &mut BTreeMap<ShardId, u32>) {
    log.shrink();
    let current = log.current_segment();
    for group in log.pins().into_iter().filter(|pin| pin.segments_behind > 0).filter_map(|pin| groups.get(pin.shard)) {
        let is_flushed = flushed_at.insert(group.shard(), current) == Some(current);
        let purged = if is_flushed { group.purge_log().await } else { group.compact_log().await };
        if let Err(reason) = purged {
            tracing::debug!(shard = %group.shard(), reason, "an idle log keeps its segments until the next look");
        }
    }
}

/// A shard that fetches its tables has no group yet, and would hold all that the others write meanwhile.
async fn release(log: &Log, shard: ShardId, group: Option<Group>) {
    if let Some(group) = group
        && let Err(reason) = group.compact_log().await
    {
        tracing::warn!(%shard, reason, "the shard's log was not compacted: all of it moves forward");
    }
    match log.copy_forward(shard).await {
        Ok(entries) => tracing::debug!(%shard, entries, "the shard's log moved forward"),
        Err(error) => tracing::warn!(%shard, %error, "the shard's log was not copied forward"),
    }
}
