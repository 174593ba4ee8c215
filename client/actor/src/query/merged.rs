//! What several shards show, as one stream.

use std::future::ready;
use std::ops::RangeInclusive;

use cairn_client::{Cairn, Error, FollowShardRequest, InShard, Listing, PersistenceId, Position, ShardEvent, ShardId, Slice};
use cairn_machine::SLICES;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream, select_all};
use futures::{StreamExt, TryStreamExt};

use super::envelope::Envelope;
use super::offset::Offset;
use super::{Envelopes, ReadJournal};

/// All slices.
pub(super) const ALL_SLICES: RangeInclusive<u16> = 0..=SLICES - 1;

/// How long a question is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// To the state of its start: every shard is opened when the question is answered.
    Now,
    /// For ever.
    Never,
}

/// Takes in turn what the shards of these slices show after an offset, and gives what is meant, each with the offset behind it.
pub(super) async fn merged<T: InShard>(
    cairn: &Cairn,
    slices: RangeInclusive<u16>,
    offset: &Offset,
    until: Until,
    request: impl Fn(ShardId, Position) -> FollowShardRequest<T>,
    is_meant: impl Fn(&T) -> bool + Send + 'static,
) -> Result<BoxStream<'static, Result<(T, Offset), Error>>, Error> {
    let shards = cairn.shards().await?;
    let positions = offset.positions(shards)?;
    let slices_each = SLICES / shards;
    let opening = (slices.start() / slices_each..=slices.end() / slices_each).map(ShardId).map(|shard| {
        let request = request(shard, positions.get(&shard).copied().unwrap_or_default());
        let followed = if until == Until::Now { request.current().start() } else { request.start() };
        async move {
            let mut followed = Box::pin(followed.map(move |item| (shard, item)).peekable());
            // An offset that one shard refuses is none for the others either.
            if until == Until::Now
                && let Some((_, Err(refused @ Error::Invalid { .. }))) = followed.as_mut().peek().await
            {
                return Err(refused.clone());
            }
            Ok(followed)
        }
    });
    let items = select_all(try_join_all(opening).await?);
    let merged = stream::try_unfold((positions, items, is_meant), move |(mut positions, mut items, is_meant)| async move {
        while let Some((shard, item)) = items.next().await {
            let item = item?;
            positions.insert(shard, item.position());
            if is_meant(&item) {
                let offset = Offset::Positions { shards, positions: positions.clone() };
                return Ok(Some(((item, offset), (positions, items, is_meant))));
            }
        }
        Ok(None)
    });
    Ok(merged.boxed())
}

/// Which events.
#[derive(Clone, Debug, Default)]
pub(super) struct Selection {
    /// With this tag.
    tag: Option<String>,
    /// Of these slices.
    slices: Option<RangeInclusive<u16>>,
    /// Of journals of this entity type.
    entity_type: Option<String>,
}

impl Selection {
    pub(super) fn of_tag(tag: impl Into<String>) -> Self {
        Self { tag: Some(tag.into()), ..Self::default() }
    }

    pub(super) fn of_slices(entity_type: Option<&str>, slices: RangeInclusive<u16>) -> Result<Self, Error> {
        if slices.is_empty() || *slices.end() >= SLICES {
            return Err(Error::Invalid { message: format!("slices {slices:?}: not within {ALL_SLICES:?}") });
        }
        Ok(Self { slices: Some(slices), entity_type: entity_type.map(str::to_owned), ..Self::default() })
    }

    /// What is stored after an offset.
    pub(super) async fn events(self, cairn: &Cairn, offset: &Offset, until: Until) -> Result<Envelopes, Error> {
        let slices = self.slices.clone().unwrap_or(ALL_SLICES);
        let selection = self.clone();
        // What the cluster does not look at.
        let is_meant = move |event: &ShardEvent| selection.has_entity_type_of(&event.persistence_id);
        let request = |shard, after| self.request(cairn, shard, after);
        let events = merged(cairn, slices, offset, until, request, is_meant).await?;
        // One event in a page of others that are passed over must not keep them all.
        let is_sifted = self.entity_type.is_some();
        let envelope = move |(event, offset): (ShardEvent, Offset)| {
            Envelope::new(event.persistence_id, if is_sifted { event.stored.detached() } else { event.stored }, offset)
        };
        Ok(events.map_ok(envelope).boxed())
    }

    /// The journals of its slices and its entity type.
    pub(super) fn journals(self, cairn: &Cairn) -> BoxStream<'static, Result<Listing, Error>> {
        let listed = cairn.journals(self.entity_type.clone().unwrap_or_default()).into_stream();
        let slices = self.slices.clone().unwrap_or(ALL_SLICES);
        let is_meant = move |name: &PersistenceId| self.has_entity_type_of(name) && slices.contains(&Slice::of(name).number());
        listed.try_filter(move |journal| ready(is_meant(&journal.persistence_id))).boxed()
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
