//! Merges the streams of several shards into one.

use std::future::ready;
use std::ops::RangeInclusive;
use std::task::Poll;

use cairn_client::{
    Cairn, Error, FollowShard, FollowShardRequest, InShard, Listing, OffsetFilter, PersistenceId, Position, ShardEvent, ShardId,
    Slice,
};
use cairn_machine::{SLICES, TimeRange};
use futures::future::try_join_all;
use futures::stream::{self, BoxStream, select_all};
use futures::{Stream, StreamExt, TryStreamExt};

use super::envelope::Envelope;
use super::offset::Offset;
use super::{Envelopes, ReadJournal};

/// All slices.
pub(super) const ALL_SLICES: RangeInclusive<u16> = 0..=SLICES - 1;

/// When a query ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// A current query. Every shard is opened before the query returns, which fixes its end.
    Now,
    /// A live query.
    Never,
}

/// A shard's position, with the item there unless it was skipped.
struct Progress<T> {
    shard: ShardId,
    position: Position,
    /// Boxed, because an event is large and would be copied through each stream adapter.
    item: Option<Box<T>>,
}

/// Streams a shard's items, and its position whenever that advances without an item.
fn progress<T: InShard>(shard: ShardId, mut followed: FollowShard<T>) -> impl Stream<Item = Result<Progress<T>, Error>> {
    let mut position = followed.followed_to();
    stream::poll_fn(move |context| {
        let item = match followed.poll_next_unpin(context)? {
            Poll::Ready(Some(item)) => Some(Box::new(item)),
            _ if followed.followed_to() > position => None,
            nothing => return nothing.map(|_| None),
        };
        position = item.as_deref().map_or(followed.followed_to(), T::position);
        Poll::Ready(Some(Ok(Progress { shard, position, item })))
    })
}

fn is_skipped<T>(progress: &Result<Progress<T>, Error>) -> bool {
    matches!(progress, Ok(Progress { item: None, .. }))
}

/// Merges the shards of `slices` after `offset`, and yields each selected item with the offset after it.
///
/// The offset also covers skipped items, even in shards that yield nothing. Otherwise every resumed query would read them again.
pub(super) async fn merged<T: InShard>(
    cairn: &Cairn,
    slices: RangeInclusive<u16>,
    filter: OffsetFilter,
    offset: &Offset,
    until: Until,
    request: impl Fn(ShardId, Position) -> FollowShardRequest<T>,
    is_selected: impl Fn(&T) -> bool + Send + 'static,
) -> Result<BoxStream<'static, Result<(T, Offset), Error>>, Error> {
    let (cluster_id, shards) = (Some(cairn.cluster_id().await?), cairn.shards().await?);
    let positions = offset.positions(cairn, filter).await?;
    let slices_each = SLICES / shards;
    let opening = (slices.start() / slices_each..=slices.end() / slices_each).map(ShardId).map(|shard| {
        let request = request(shard, positions.get(&shard).copied().unwrap_or_default());
        let followed = if until == Until::Now { request.current().start() } else { request.start() };
        async move {
            let mut progress = Box::pin(progress(shard, followed).peekable());
            // A current query needs every shard, so fail if one rejects the offset or does not respond.
            if until == Until::Now
                && let Some(Err(error)) = progress.as_mut().peek().await
            {
                return Err(error.clone());
            }
            Ok(progress)
        }
    });
    let filter_item = move |progress: Progress<T>| Progress { item: progress.item.filter(|item| is_selected(item)), ..progress };
    let all = select_all(try_join_all(opening).await?).map_ok(filter_item).boxed().peekable();
    let merged = stream::try_unfold((positions, Box::pin(all)), move |(mut positions, mut all)| async move {
        while let Some(progress) = all.next().await {
            let Progress { shard, position, item } = progress?;
            positions.insert(shard, position);
            let Some(item) = item else { continue };
            // This item may be the last, so its offset must include the progress of all shards.
            while until == Until::Now
                && let Some(Ok(skipped)) = all.as_mut().next_if(is_skipped).await
            {
                positions.insert(skipped.shard, skipped.position);
            }
            let offset = Offset::Positions { cluster_id, filter: Some(filter), shards, positions: positions.clone() };
            return Ok(Some(((*item, offset), (positions, all))));
        }
        Ok(None)
    });
    Ok(merged.boxed())
}

/// What the offsets of queries for persistence ids record. No query for events has the empty tag.
pub(super) fn filter_of_beginnings() -> OffsetFilter {
    OffsetFilter::new(None, Some(""), "", TimeRange::ALL, false)
}

/// The filter of a query.
#[derive(Clone, Debug, Default)]
pub(super) struct Selection {
    tag: Option<String>,
    slices: Option<RangeInclusive<u16>>,
    entity_type: Option<String>,
}

impl Selection {
    pub(super) fn of_tag(tag: impl Into<String>) -> Self {
        Self { tag: Some(tag.into()), ..Self::default() }
    }

    pub(super) fn of_slices(entity_type: Option<&str>, slices: RangeInclusive<u16>) -> Result<Self, Error> {
        if slices.is_empty() || *slices.end() >= SLICES {
            return Err(Error::Invalid {
                message: format!("invalid slice range {slices:?}: it must be non-empty and within {ALL_SLICES:?}"),
            });
        }
        Ok(Self { slices: Some(slices), entity_type: entity_type.map(str::to_owned), ..Self::default() })
    }

    /// What the offsets record. It equals the filter of a subscription to the same events, whose offsets convert to these.
    pub(super) fn filter(&self) -> OffsetFilter {
        let prefix = match self.entity_type.as_deref() {
            None => String::new(),
            // No prefix selects the ids without a type.
            Some("") => "\0".to_owned(),
            Some(entity_type) => format!("{entity_type}|"),
        };
        let slices = self.slices.as_ref().map(|slices| (*slices.start(), *slices.end()));
        OffsetFilter::new(slices, self.tag.as_deref(), &prefix, TimeRange::ALL, false)
    }

    /// Streams the selected events after `offset`.
    pub(super) async fn events(self, cairn: &Cairn, offset: &Offset, until: Until) -> Result<Envelopes, Error> {
        let slices = self.slices.clone().unwrap_or(ALL_SLICES);
        let selection = self.clone();
        // The cluster does not filter by entity type.
        let is_selected = move |event: &ShardEvent| selection.has_entity_type_of(&event.persistence_id);
        let request = |shard, after| self.request(cairn, shard, after);
        let events = merged(cairn, slices, self.filter(), offset, until, request, is_selected).await?;
        // Detach, so that one selected event does not keep a whole page of skipped ones in memory.
        let is_filtered = self.entity_type.is_some();
        let envelope = move |(event, offset): (ShardEvent, Offset)| {
            Envelope::new(event.persistence_id, if is_filtered { event.stored.detached() } else { event.stored }, offset)
        };
        Ok(events.map_ok(envelope).boxed())
    }

    /// Lists the journals of the selected slices and entity type.
    pub(super) fn journals(self, cairn: &Cairn) -> BoxStream<'static, Result<Listing, Error>> {
        let listed = cairn.journals(self.entity_type.clone().unwrap_or_default()).into_stream();
        let slices = self.slices.clone().unwrap_or(ALL_SLICES);
        let is_selected = move |name: &PersistenceId| self.has_entity_type_of(name) && slices.contains(&Slice::of(name).number());
        listed.try_filter(move |journal| ready(is_selected(&journal.persistence_id))).boxed()
    }

    fn has_entity_type_of(&self, persistence_id: &PersistenceId) -> bool {
        self.entity_type.as_deref().is_none_or(|entity_type| entity_type == ReadJournal::entity_of(persistence_id).0)
    }

    fn request(&self, cairn: &Cairn, shard: ShardId, after: Position) -> FollowShardRequest<ShardEvent> {
        let mut request = cairn.follow_shard(shard, after);
        if let Some(tag) = &self.tag {
            request = request.tag(tag.clone());
        }
        if let Some(slices) = &self.slices {
            request = request.slices(*slices.start(), *slices.end());
        }
        request
    }
}
