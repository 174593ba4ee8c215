//! Queries for the events of several journals. Each is one subscription, so the cluster filters the events and merges the shards.

use std::future::ready;
use std::ops::RangeInclusive;

use cairn_client::internals::subscription_offset;
use cairn_client::{
    Cairn, Error, Listing, OffsetFilter, PersistenceId, Position, ShardId, Slice, SubscribeRequest, SubscribedEvent,
    Subscription, SubscriptionOffset, Timestamp,
};
use cairn_machine::{SLICES, TimeRange};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use super::progress::{Fallible, Progress, Until, opened, with_offsets};
use super::{Envelope, Envelopes, Offset, ReadJournal};

/// All slices.
const ALL_SLICES: RangeInclusive<u16> = 0..=SLICES - 1;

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
        // The empty type has no prefix, but its offsets must differ from those of all types.
        let prefix = if self.entity_type.as_deref() == Some("") { "\0".to_owned() } else { self.prefix() };
        let slices = self.slices.as_ref().map(|slices| (*slices.start(), *slices.end()));
        OffsetFilter::new(slices, self.tag.as_deref(), &prefix, TimeRange::ALL, false)
    }

    /// Streams the selected events after `offset`.
    pub(super) async fn events(self, cairn: &Cairn, offset: &Offset, until: Until) -> Result<Envelopes, Error> {
        let (cluster_id, shards, filter) = (cairn.cluster_id().await?, cairn.shards().await?, self.filter());
        let positions = offset.positions(cairn, filter).await?;
        let start = (0..shards).map(|shard| positions.get(&ShardId(shard)).copied().unwrap_or_default()).collect();
        let request = self.request(cairn).after(subscription_offset(cluster_id, start));
        // A subscription moves its end when it reconnects, and a current query must not. No event is in the future, so the
        // offset at the largest time has the present end of each shard.
        let (request, ends) = match until {
            Until::Now => (request.current(), positions_of(&cairn.offset_at(Timestamp(i64::MAX)).await?)),
            Until::Never => (request, vec![Position(u64::MAX); shards.into()]),
        };
        let is_typed = self.entity_type.is_some();
        let progress = events_then_end(request.start()).map_ok(move |(event, reached)| {
            let item = event.filter(|SubscribedEvent { persistence_id, stored, .. }| {
                let end = ends[usize::from(Slice::of(persistence_id).shard(shards).0)];
                stored.position <= end && self.has_entity_type_of(persistence_id)
            });
            let reached = reached.into_iter().zip(&ends).map(|(position, end)| position.min(*end));
            Progress { item, offset: Offset::at(cluster_id, Some(filter), reached.collect()) }
        });
        let envelope = move |(event, offset): (SubscribedEvent, Offset)| {
            // Detach, so that one selected event does not keep a whole page in memory.
            Envelope::new(event.persistence_id, if is_typed { event.stored.detached() } else { event.stored }, offset)
        };
        Ok(with_offsets(opened(progress.boxed(), until).await?, until).map_ok(envelope).boxed())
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

    /// The prefix of the entity type's ids. Ids without a type have none, so only the client can select them.
    fn prefix(&self) -> String {
        match self.entity_type.as_deref() {
            None | Some("") => String::new(),
            Some(entity_type) => format!("{entity_type}|"),
        }
    }

    fn request(&self, cairn: &Cairn) -> SubscribeRequest {
        let mut request = cairn.subscribe().prefix(self.prefix());
        if let Some(tag) = &self.tag {
            request = request.tag(tag.clone());
        }
        if let Some(slices) = &self.slices {
            request = request.slices(*slices.start(), *slices.end());
        }
        request
    }
}

/// Streams each event with the positions after it, and then the positions at which the subscription ended.
fn events_then_end(subscription: Subscription) -> Fallible<(Option<SubscribedEvent>, Vec<Position>)> {
    let events = stream::try_unfold(Some(subscription), |subscription| async move {
        let Some(mut subscription) = subscription else { return Ok(None) };
        let event = subscription.next().await?;
        let reached = positions_of(event.as_ref().map_or(subscription.offset(), |event| &event.offset));
        let rest = event.is_some().then_some(subscription);
        Ok(Some(((event, reached), rest)))
    });
    events.boxed()
}

fn positions_of(offset: &SubscriptionOffset) -> Vec<Position> {
    offset.positions().map(|(_, positions)| positions).unwrap_or_default()
}
