//! The in-memory `Streams` service.

use std::sync::Arc;

use cairn_api::v1::streams_server::Streams;
use cairn_api::v1::{self, Failure, Reason};
use cairn_api::{Count, FollowShard, Freshness, HighestReply, Offset, Read, Subscribe, SubscribeCursor};
use cairn_machine::{DecodeError, MemoryStore, PersistenceId, Position, SequenceNumber, Skipped, StoredEvent, TimeRange};
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::cluster_state::ClusterState;
use super::journal_service::{Wait, corruption_status, highest_in, progress};
use super::responses::{MESSAGE_EVENTS_MAX, Messages, count_that_fits, until_broken};
use super::subscriptions::{newest_position, shard_page};

/// The cluster id. All in-memory clusters have the same one.
pub(super) const CLUSTER_ID: Uuid = Uuid::from_bytes(*b"cairn in memory.");

pub(super) struct StreamsService {
    pub(super) cluster: Arc<ClusterState>,
}

#[tonic::async_trait]
impl Streams for StreamsService {
    type ReadStream = Messages<v1::ReadResponse>;
    type SubscribeStream = Messages<v1::SubscribeResponse>;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let read = Read::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness_of(&read.persistence_id, read.freshness)?;
        let (state, events) = self
            .cluster
            .with_store(&read.persistence_id, |store| (highest_in(store, &read.persistence_id), select(store, &read)));
        let events = events.map_err(|error| corruption_status(&error))?.into_iter();
        let mut reading = Reading { cluster: self.cluster.clone(), read, state: Some(state), events };
        Ok(Response::new(until_broken(&self.cluster, futures::stream::iter(std::iter::from_fn(move || reading.next_message())))))
    }

    async fn subscribe(&self, request: Request<v1::SubscribeRequest>) -> Result<Response<Self::SubscribeStream>, Status> {
        let subscribe = Subscribe::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness(Freshness::Strong)?;
        let newest: Vec<_> = self.cluster.lock().shards.iter().map(newest_position).collect();
        let shards = subscribe.shards(newest.len() as u16).len();
        let cursor = SubscribeCursor::new(&subscribe, CLUSTER_ID, newest)?;
        let start = (Subscriber { cluster: self.cluster.clone(), subscribe, cursor, shards }, Wait::new(&self.cluster));
        let messages = futures::stream::unfold(Some(start), |subscribed| async move {
            let (mut subscriber, mut wait) = subscribed?;
            let message = subscriber.next_message(&mut wait).await?;
            let continues = message.as_ref().is_ok_and(|message| !(message.caught_up && subscriber.subscribe.current));
            Some((message, continues.then(|| (subscriber, wait.renewed()))))
        });
        Ok(Response::new(until_broken(&self.cluster, messages)))
    }

    async fn offset_at(&self, request: Request<v1::OffsetAtRequest>) -> Result<Response<v1::OffsetAtResponse>, Status> {
        self.cluster.check_freshness(Freshness::Strong)?;
        let before_first = |store: &MemoryStore| {
            let events = store.events_from_position(Position(1), usize::MAX).map_err(|error| corruption_status(&error))?;
            let first = events.iter().find(|(_, stored)| !stored.deleted && stored.timestamp.0 >= request.get_ref().time_micros);
            Ok(first.map_or(newest_position(store), |(_, first)| Position(first.position.0 - 1)))
        };
        let positions = self.cluster.lock().shards.iter().map(before_first).collect::<Result<_, Status>>()?;
        Ok(Response::new(Offset::new(CLUSTER_ID, positions).into()))
    }

    async fn save_snapshot(&self, _: Request<Streaming<v1::SaveSnapshotRequest>>) -> Result<Response<v1::SaveResponse>, Status> {
        Err(Status::unimplemented("an in-memory cluster saves snapshots only through the Snapshots service"))
    }
}

/// All events of a read, in the order of delivery.
fn select(store: &MemoryStore, read: &Read) -> Result<Vec<StoredEvent>, DecodeError> {
    let events_max = usize::try_from(read.count.events_max()).unwrap_or(usize::MAX);
    let takes_newest = read.backward || matches!(read.count, Count::Last(_));
    let hidden_to = store.journal(&read.persistence_id).filter(|_| !read.include_deleted).map_or(0, |head| head.deleted_to.0);
    let (min, skipped) = (read.min.max(SequenceNumber(hidden_to + 1)), Skipped::new(read.skipped.is_requested(), true));
    let reads_all = takes_newest || read.times != TimeRange::ALL;
    let mut events = store.scan(&read.persistence_id, min, read.max, if reads_all { usize::MAX } else { events_max }, skipped)?;
    events.retain(|stored| read.times.contains(stored.timestamp));
    if takes_newest {
        events.drain(..events.len().saturating_sub(events_max));
    }
    events.truncate(events_max);
    if read.backward {
        events.reverse();
    }
    Ok(events)
}

/// Produces the messages of a read.
struct Reading {
    cluster: Arc<ClusterState>,
    read: Read,
    /// The journal state, until it is sent.
    state: Option<HighestReply>,
    events: std::vec::IntoIter<StoredEvent>,
}

impl Reading {
    fn next_message(&mut self) -> Option<Result<v1::ReadResponse, Status>> {
        if self.state.is_none() && self.events.as_slice().is_empty() {
            return None;
        }
        let count = count_that_fits(self.events.as_slice().iter().take(MESSAGE_EVENTS_MAX));
        let events: Vec<_> = self.events.by_ref().take(count).collect();
        let persistence_id = &self.read.persistence_id;
        let removed_to = self.cluster.with_store(persistence_id, |store| highest_in(store, persistence_id).removed_to);
        if events.iter().any(|stored| stored.event.sequence_number <= removed_to) {
            return Some(Err(Failure::new(Reason::Gone, "the events were permanently deleted during the read").into()));
        }
        let state = self.state.take().map(|HighestReply { highest, deleted_to, removed_to, .. }| v1::ReplayEnd {
            highest: highest.to_wire(),
            deleted_to: deleted_to.to_wire(),
            removed_to: removed_to.to_wire(),
        });
        Some(Ok(v1::ReadResponse { events: events.into_iter().map(Into::into).collect(), state }))
    }
}

/// Produces the messages of a subscription.
struct Subscriber {
    cluster: Arc<ClusterState>,
    subscribe: Subscribe,
    cursor: SubscribeCursor,
    /// The number of shards that are read.
    shards: usize,
}

impl Subscriber {
    /// Returns `None` if the cluster was dropped.
    async fn next_message(&mut self, wait: &mut Wait) -> Option<Result<v1::SubscribeResponse, Status>> {
        loop {
            wait.changes.mark_unchanged();
            if let Some(message) = self.next_events().transpose() {
                return Some(message);
            }
            if self.subscribe.current {
                return Some(Ok(self.cursor.progress()));
            }
            if !wait.is_changed().await? {
                return Some(progress(&self.cluster, self.cursor.progress()));
            }
        }
    }

    /// Returns the next matching events, or `None` if no shard has any.
    fn next_events(&mut self) -> Result<Option<v1::SubscribeResponse>, Status> {
        let mut idle_shards = 0;
        while idle_shards < self.shards {
            let Subscribe { current, tag, slices, prefix, times, include_deleted, skipped, .. } = self.subscribe.clone();
            let skipped = Skipped::new(skipped.is_requested(), true);
            let selects = |name: &PersistenceId, stored: &StoredEvent| {
                (include_deleted || !stored.deleted) && times.contains(stored.timestamp) && name.as_str().starts_with(&prefix)
            };
            let (shard, after) = (self.cursor.shard(), self.cursor.position());
            let mut follow = FollowShard { shard, after, tag, slices, current, beginnings: false };
            let state_to = current.then(|| self.cursor.opened_at());
            let page = self.cluster.with_shard(shard, |store| shard_page(store, &mut follow, selects, skipped, state_to))?;
            let page = page.map_err(|error| corruption_status(&error))?;
            idle_shards = if page.is_none() { idle_shards + 1 } else { 0 };
            let (events, continues_at) = page.unwrap_or_default();
            let mut encoded = v1::EncodedShardEvents::default();
            encoded.extend(events.iter().map(|(persistence_id, stored)| (persistence_id, stored)));
            let message = self.cursor.advance(encoded, follow.after, continues_at.is_some());
            if !message.events.is_empty() {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }
}
