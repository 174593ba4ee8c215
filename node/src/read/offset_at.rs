//! `Streams.OffsetAt`: converts a time into the offset of a subscription.

use cairn_api::Offset;
use cairn_api::v1::{self, Failure};
use cairn_machine::{Position, TimeRange, Timestamp};
use cairn_storage::store::PositionsRead;
use tokio::time::Instant;

use crate::access::Visible;
use crate::core::{Core, Shard};

/// The offset just before each shard's first event at or after `time`.
pub(crate) async fn offset_at(
    core: &Core,
    time: Timestamp,
    visible: &Visible,
    deadline: Instant,
) -> Result<v1::OffsetAtResponse, Failure> {
    let _permit = core.list_request_permit()?;
    let mut positions = Vec::with_capacity(core.shards.len());
    for shard in &core.shards {
        core.barrier_of_member(shard, deadline).await?;
        positions.push(position_before(core, shard, time, visible).await?);
    }
    Ok(Offset::new(core.identity.cluster_id, positions).into())
}

/// The shard's newest position if it has no such event.
async fn position_before(core: &Core, shard: &Shard, time: Timestamp, visible: &Visible) -> Result<Position, Failure> {
    let (to, times) = (shard.newest_position(), TimeRange::between(Some(time), None));
    let mut read = PositionsRead { to, times, events_max: 1, ..PositionsRead::ALL };
    loop {
        core.limits.read_budgets.follows.wait().await;
        let page = shard.store().read_positions(read).await.map_err(|error| visible.failure(&error))?;
        match page.events.first() {
            Some(first) => return Ok(Position(first.event.position.0 - 1)),
            None if page.is_at_end => return Ok(to),
            None => read.from = page.next,
        }
    }
}
