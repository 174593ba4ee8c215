//! Replay: the events of one journal in order, then its true highest number.
//!
//! The state is captured once, at the first page or before; the pages after it go by that, so that one replay never mixes two states. No
//! view is held: a slow reader costs nothing. So a replica that differs, and is mended by a checkpoint between two pages, is found out only
//! where the journal has become shorter.

use std::sync::Arc;

use cairn_api::v1::{self, Failure};
use cairn_machine::{PersistenceId, SequenceNumber};
use cairn_storage::store::{Replay as PageRead, Watermarks};
use tokio::time::Instant;

use super::stream::{End, Outlet, ResponseStream, produce};
use crate::rpc_error;
use crate::shards::{Core, Shard};

/// Most events in one message of a journal, replayed or followed, and where it ends by its bytes: what is read, encoded and sent stays in
/// the processor's cache, and in memory that the allocator keeps. Pages of 512 KiB were replayed at little more than half the rate.
/// A whole write of up to so many bytes may be the one that ends it.
pub(super) const PAGE_EVENTS_MAX: usize = 512;
pub(super) const PAGE_BYTES_TARGET: usize = 128 * 1024;

/// Which events are replayed.
#[derive(Clone, Debug)]
pub(super) struct Range {
    pub persistence_id: PersistenceId,
    pub from: SequenceNumber,
    pub to: SequenceNumber,
    pub max: u64,
    pub include_deleted: bool,
    pub whole_writes: bool,
    /// The state that the events are of; none: that of the first page.
    pub state: Option<Watermarks>,
}

impl From<cairn_api::Replay> for Range {
    fn from(replay: cairn_api::Replay) -> Self {
        let cairn_api::Replay { persistence_id, from, to, max, include_deleted, whole_writes, .. } = replay;
        Self { persistence_id, from, to, max, include_deleted, whole_writes, state: None }
    }
}

/// Opens a replay: when this returns, the replica is as fresh as was asked for.
pub(crate) async fn open(
    core: &Arc<Core>,
    replay: cairn_api::Replay,
    deadline: Instant,
) -> Result<ResponseStream<v1::ReplayResponse>, Failure> {
    let shard = core.shard_of(&replay.persistence_id).clone();
    let place = core.fresh_replay_place(&replay.persistence_id, replay.freshness, deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, place, |mut sink| async move { events(&shared, &shard, replay.into(), &mut sink, |events| events).await }))
}

/// Sends the events of a range page by page, the first one with the state that they are of, the last one with the end.
pub(super) async fn events<T>(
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
    let expecting = if range.whole_writes { v1::EncodedEvents::expecting_whole_writes } else { v1::EncodedEvents::expecting };
    loop {
        core.turns.replays.wait().await;
        let read = PageRead {
            from,
            to: range.to,
            events_max: usize::try_from(left).unwrap_or(usize::MAX).min(PAGE_EVENTS_MAX),
            bytes_max: PAGE_BYTES_TARGET,
            include_deleted: range.include_deleted,
            captured,
        };
        let page = shard.tables().read_events_into(&range.persistence_id, read, expecting).await;
        let page = page.map_err(|error| rpc_error::of_tables(&error))?;
        let watermarks = page.watermarks;
        captured = Some(watermarks);
        let count = page.events.len() as u64;
        left = left.saturating_sub(count);
        let next = page.next.filter(|_| left > 0);
        let state = v1::ReplayEnd {
            highest: watermarks.highest.to_wire(),
            deleted_to: watermarks.deleted_to.to_wire(),
            removed_to: watermarks.removed_to.to_wire(),
        };
        let message =
            v1::ReplayResponse { events: page.events, end: next.is_none().then_some(state), state: is_first.then_some(state) };
        core.turns.replays.count(&message, message.events.len());
        outlet.put(wrap(message)).await?;
        core.metrics.replayed_events.inc_by(count);
        is_first = false;
        match next {
            Some(next) => from = next,
            None => return Ok(()),
        }
    }
}
