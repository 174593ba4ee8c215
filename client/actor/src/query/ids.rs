//! Queries for persistence ids. `Subscribe` returns only events, so these read each shard's list of first positions.

use std::task::Poll;

use cairn_client::{Beginning, Cairn, Error, FollowShard, InShard, OffsetFilter, PersistenceId, Position, ShardId};
use cairn_machine::TimeRange;
use futures::future::try_join_all;
use futures::stream::{self, select_all};
use futures::{StreamExt, TryStreamExt};

use super::progress::{Fallible, Progress, Until, opened, with_offsets};
use super::{NamesWithOffsets, Offset};

/// Streams the ids of the journals whose first event is after `offset`.
pub(super) async fn ids_after(cairn: &Cairn, offset: &Offset, until: Until) -> Result<NamesWithOffsets, Error> {
    // No query for events has the empty tag, so none accepts these offsets.
    let filter = OffsetFilter::new(None, Some(""), "", TimeRange::ALL, false);
    let (cluster_id, shards) = (Some(cairn.cluster_id().await?), cairn.shards().await?);
    let mut positions = offset.positions(cairn, filter).await?;
    let opening = (0..shards).map(ShardId).map(|shard| {
        let request = cairn.follow_beginnings(shard, positions.get(&shard).copied().unwrap_or_default());
        let request = if until == Until::Now { request.current() } else { request };
        opened(ids_of_shard(shard, request.start()), until)
    });
    let progress = select_all(try_join_all(opening).await?).map_ok(move |(shard, position, item)| {
        positions.insert(shard, position);
        Progress { item, offset: Offset::Positions { cluster_id, filter: Some(filter), shards, positions: positions.clone() } }
    });
    Ok(with_offsets(progress.boxed(), until))
}

/// Streams a shard's ids with their positions, and its position whenever that advances without an id.
fn ids_of_shard(shard: ShardId, mut followed: FollowShard<Beginning>) -> Fallible<(ShardId, Position, Option<PersistenceId>)> {
    let mut position = followed.followed_to();
    let ids = stream::poll_fn(move |context| {
        let beginning = match followed.poll_next_unpin(context)? {
            Poll::Ready(Some(beginning)) => Some(beginning),
            _ if followed.followed_to() > position => None,
            nothing => return nothing.map(|_| None),
        };
        position = beginning.as_ref().map_or(followed.followed_to(), Beginning::position);
        Poll::Ready(Some(Ok((shard, position, beginning.map(|beginning| beginning.persistence_id)))))
    });
    ids.boxed()
}
