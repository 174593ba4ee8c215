//! What several shards show, as one stream.

use std::future::ready;
use std::ops::RangeInclusive;
use std::task::Poll;

use cairn_client::{
    Cairn, Error, FollowShard, FollowShardRequest, InShard, Listing, PersistenceId, Position, ShardEvent, ShardId, Slice,
};
use cairn_machine::SLICES;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream, select_all};
use futures::{Stream, StreamExt, TryStreamExt};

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

/// How far a shard has come, and what stands there, unless that is passed over.
struct Shown<T> {
    shard: ShardId,
    position: Position,
    /// In a box: an event is large, and would be copied from each stream into the next.
    item: Option<Box<T>>,
}

/// The items of a shard, and how far it has come where it has none.
fn shown<T: InShard>(shard: ShardId, mut followed: FollowShard<T>) -> impl Stream<Item = Result<Shown<T>, Error>> {
    let mut position = followed.followed_to();
    stream::poll_fn(move |context| {
        let item = match followed.poll_next_unpin(context)? {
            Poll::Ready(Some(item)) => Some(Box::new(item)),
            _ if followed.followed_to() > position => None,
            nothing => return nothing.map(|_| None),
        };
        position = item.as_deref().map_or(followed.followed_to(), T::position);
        Poll::Ready(Some(Ok(Shown { shard, position, item })))
    })
}

fn is_passed_over<T>(shown: &Result<Shown<T>, Error>) -> bool {
    matches!(shown, Ok(Shown { item: None, .. }))
}

/// Takes in turn what the shards of these slices show after an offset, and gives what is meant, each with the offset behind it.
///
/// An offset is behind what was passed over, too, also in shards that show nothing: else whoever resumes would have all that read anew, each time.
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
            let mut shown = Box::pin(shown(shard, followed).peekable());
            // A shard that refuses the offset, or does not answer, leaves no state of all of them.
            if until == Until::Now
                && let Some(Err(error)) = shown.as_mut().peek().await
            {
                return Err(error.clone());
            }
            Ok(shown)
        }
    });
    let sifted = move |shown: Shown<T>| Shown { item: shown.item.filter(|item| is_meant(item)), ..shown };
    let all = select_all(try_join_all(opening).await?).map_ok(sifted).boxed().peekable();
    let merged = stream::try_unfold((positions, Box::pin(all)), move |(mut positions, mut all)| async move {
        while let Some(shown) = all.next().await {
            let Shown { shard, position, item } = shown?;
            positions.insert(shard, position);
            let Some(item) = item else { continue };
            // It may be the last one, and no other would tell how far the shards have come.
            while until == Until::Now
                && let Some(Ok(passed)) = all.as_mut().next_if(is_passed_over).await
            {
                positions.insert(passed.shard, passed.position);
            }
            let offset = Offset::Positions { shards, positions: positions.clone() };
            return Ok(Some(((*item, offset), (positions, all))));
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
