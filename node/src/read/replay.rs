//! Replay: streams the events of one journal in order, then its highest sequence number.
//!
//! The journal's watermarks are captured once, no later than the first page, and later pages use them, so a replay never mixes
//! two states. No engine snapshot is held, so a slow reader costs nothing. As a result, if a checkpoint repairs a diverged
//! replica between two pages, that is detected only if the journal became shorter.

use std::sync::Arc;

use cairn_api::v1::{self, Failure};
use cairn_machine::{PersistenceId, SequenceNumber, Skipped};
use cairn_storage::store::{Replay as PageRead, Watermarks};
use tokio::time::Instant;

use super::stream::{End, Outlet, PAGE_MEMORY_BYTES, ResponseStream, produce};
use crate::core::{Core, Shard};
use crate::error::rpc_error;

/// Event and byte limits of a journal page, for replays and subscriptions. They keep a page in the CPU cache and in memory that
/// the allocator retains: 512 KiB pages replayed at little more than half the rate. A page may end with a raw write of up to the
/// byte limit.
pub(crate) const PAGE_EVENTS_MAX: usize = 512;
pub(crate) const PAGE_BYTES_TARGET: usize = 128 * 1024;

/// Which events are replayed.
#[derive(Clone, Debug)]
pub(crate) struct Range {
    pub persistence_id: PersistenceId,
    pub from: SequenceNumber,
    pub to: SequenceNumber,
    pub max: u64,
    pub include_deleted: bool,
    pub skipped: Skipped,
    pub whole_writes: bool,
    /// The state to read from. `None` captures it at the first page.
    pub state: Option<Watermarks>,
}

impl From<cairn_api::Replay> for Range {
    fn from(replay: cairn_api::Replay) -> Self {
        let cairn_api::Replay { persistence_id, from, to, max, include_deleted, skipped, whole_writes, .. } = replay;
        Self { persistence_id, from, to, max, include_deleted, skipped, whole_writes, state: None }
    }
}

/// Opens a replay. On return, the replica has the requested freshness.
pub(crate) async fn open(
    core: &Arc<Core>,
    replay: cairn_api::Replay,
    deadline: Instant,
) -> Result<ResponseStream<v1::ReplayResponse>, Failure> {
    let shard = core.shard_of(&replay.persistence_id).clone();
    let permit = core.fresh_replay_permit(&replay.persistence_id, replay.freshness, deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, |mut sink| async move { events(&shared, &shard, replay.into(), &mut sink, |events| events).await }))
}

/// Sends a range page by page. The first page carries the captured state, and the last one the end marker.
pub(crate) async fn events<T>(
    core: &Core,
    shard: &Shard,
    range: Range,
    outlet: &mut impl Outlet<T>,
    wrap: impl Fn(v1::ReplayResponse) -> T,
) -> Result<(), End> {
    let mut left = range.max;
    let mut from = range.from;
    let mut captured = range.state;
    let mut is_first = true;
    let expecting = if range.whole_writes { v1::EncodedEvents::expecting_raw_writes } else { v1::EncodedEvents::expecting };
    loop {
        core.limits.read_budgets.replays.wait().await;
        let _memory = outlet.reserve(PAGE_MEMORY_BYTES).await?;
        let bytes_max = outlet.page_bytes(PAGE_BYTES_TARGET);
        let read = PageRead {
            from,
            to: range.to,
            events_max: usize::try_from(left).unwrap_or(usize::MAX).min(PAGE_EVENTS_MAX),
            bytes_max,
            include_deleted: range.include_deleted,
            skipped: range.skipped,
            continues_write: false,
            captured,
        };
        let page = shard.store().read_events_into(&range.persistence_id, read, expecting).await;
        let page = page.map_err(|error| rpc_error::from_store_error(&error))?;
        let watermarks = page.watermarks;
        captured = Some(watermarks);
        let count = page.events.len() as u64;
        left = left.saturating_sub(count);
        let next = page.next.filter(|_| left > 0);
        // The page had only skipped events.
        if let (0, Some(next)) = (count, next) {
            from = next;
            continue;
        }
        let state = v1::ReplayEnd {
            highest: watermarks.highest.to_wire(),
            deleted_to: watermarks.deleted_to.to_wire(),
            removed_to: watermarks.removed_to.to_wire(),
        };
        let message =
            v1::ReplayResponse { events: page.events, end: next.is_none().then_some(state), state: is_first.then_some(state) };
        core.limits.read_budgets.replays.count(&message, message.events.len());
        outlet.put(wrap(message)).await?;
        core.metrics.replayed_events.inc_by(count);
        is_first = false;
        match next {
            Some(next) => from = next,
            None => return Ok(()),
        }
    }
}
