//! `Streams.Subscribe`: streams the events of several shards, then tails them. [`SubscribeCursor`] decides their order.
//!
//! The invariants of [`follow`](super::follow) hold for each shard, with two differences:
//! - Events of one shard say nothing about the others, so contact with each leader is confirmed even while events are sent.
//! - Status OK means that a `current` stream is complete. At shutdown the stream therefore fails.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use cairn_api::v1::{self, Failure};
use cairn_api::{Subscribe, SubscribeCursor};
use cairn_machine::{Position, Skipped};
use cairn_storage::StoreError;
use cairn_storage::store::{EventFilter, EventWatch, PositionsRead};
use futures::FutureExt;
use futures::future::{select_all, try_join_all};
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

use super::follow::{Due, confirm_leader_contact, next_progress};
use super::shard_reader::{ShardReader, pause};
use super::stream::{End, ResponseStream, Sink, produce};
use crate::access::Visible;
use crate::core::{Core, Shard};
use crate::error::rpc_error;

/// Opens a subscription. On return, the replicas of its shards are up to date.
pub(crate) async fn open(
    core: &Arc<Core>,
    request: v1::SubscribeRequest,
    visible: Visible,
    skipped: Skipped,
    deadline: Instant,
) -> Result<ResponseStream<v1::SubscribeResponse>, Failure> {
    let mut subscribe = Subscribe::try_from(request)?;
    subscribe.skipped = skipped;
    let indexes = subscribe.shards(core.settings.cluster.shard_count());
    let permit = core.follow_permit(&core.shards[indexes.start])?;
    try_join_all(core.shards[indexes.clone()].iter().map(|shard| core.barrier_of_member(shard, deadline))).await?;
    if let Some(offset) = subscribe.offset.as_mut().filter(|offset| offset.cluster_id() != core.identity.cluster_id)
        && let Some(forks) = forks_from(core, offset.cluster_id(), deadline).await?
    {
        *offset = offset.inherit(core.identity.cluster_id, &forks)?;
    }
    let newest = core.shards.iter().map(Shard::newest_position).collect();
    let cursor = SubscribeCursor::new(&subscribe, core.identity.cluster_id, newest)?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, move |mut sink| async move {
        let (core, shards, progress_due) = (&*shared, &shared.shards[indexes], Notify::new());
        // A `current` stream needs no further commits.
        let tailed = if subscribe.current { &[] } else { shards };
        let filter =
            EventFilter { tag: subscribe.tag.clone(), prefix: visible.common_prefix().to_owned(), slices: subscribe.slices };
        let mut subscriber = Subscriber {
            core,
            shards,
            watches: tailed.iter().map(|shard| shard.store().watch(filter.clone())).collect(),
            subscribe,
            visible,
            cursor,
            sink: &mut sink,
            has_reported_caught_up: false,
        };
        tokio::select! {
            biased;
            () = core.stopping.cancelled() => Err(rpc_error::stopping().into()),
            Err(failure) = schedule_progress(core, tailed, &progress_due) => Err(failure.into()),
            outcome = subscriber.run(&progress_due) => outcome,
        }
    }))
}

/// The last position of each shard that this cluster shares with `ancestor`. `None` if it was not restored from that cluster.
pub(crate) async fn forks_from(core: &Core, ancestor: Uuid, deadline: Instant) -> Result<Option<Vec<Position>>, Failure> {
    let mut forks = Vec::with_capacity(core.shards.len());
    for shard in &core.shards {
        // A joining node learns the ancestors from the shard's first checkpoint.
        if shard.store().applied().is_none() {
            core.barrier_of_member(shard, deadline).await?;
        }
        let ancestors = cairn_raft::restore::ancestors(shard.store()).map_err(|error| rpc_error::from_store_error(&error))?;
        let Some(found) = ancestors.iter().find(|found| found.cluster_id == ancestor) else { return Ok(None) };
        forks.push(found.fork);
    }
    Ok(Some(forks))
}

/// Signals `due` once per progress interval, as long as all of `shards` receive commits on this node.
async fn schedule_progress(core: &Core, shards: &[Shard], due: &Notify) -> Result<Infallible, Failure> {
    loop {
        let at = next_progress(core.started, Instant::now());
        tokio::time::sleep_until(at).await;
        try_join_all(shards.iter().map(|shard| confirm_leader_contact(shard, Due::At(at)))).await?;
        due.notify_one();
    }
}

struct Subscriber<'a> {
    core: &'a Core,
    /// The shards that are read.
    shards: &'a [Shard],
    /// One for each shard, unless the stream is `current`.
    watches: Vec<EventWatch>,
    subscribe: Subscribe,
    /// Includes the request's prefix.
    visible: Visible,
    cursor: SubscribeCursor,
    sink: &'a mut Sink<v1::SubscribeResponse>,
    has_reported_caught_up: bool,
}

/// What one turn of each shard found.
#[derive(Default)]
struct Round {
    has_events: bool,
    /// Whether a shard has more stored events than its turn covered.
    is_behind: bool,
}

impl Subscriber<'_> {
    async fn run(&mut self, progress_due: &Notify) -> Result<(), End> {
        loop {
            let mut round = Round::default();
            self.skip_unmatched();
            for _ in self.shards {
                self.send_next_shard(&mut round).await?;
                if self.cursor.is_caught_up() && !self.has_reported_caught_up {
                    self.send(self.cursor.progress()).await?;
                }
                if self.subscribe.current && self.has_reported_caught_up {
                    return Ok(());
                }
                if progress_due.notified().now_or_never().is_some() {
                    self.report_progress().await?;
                }
            }
            if round.is_behind {
                continue;
            }
            pause(round.has_events).await;
            self.wait_for_match(progress_due).await?;
        }
    }

    async fn wait_for_match(&mut self, progress_due: &Notify) -> Result<(), End> {
        loop {
            let positions = &self.cursor.offset().positions()[usize::from(self.shards[0].id.0)..];
            let matches = self.watches.iter_mut().zip(positions).map(|(watch, position)| watch.wait_after(*position).boxed());
            tokio::select! {
                biased;
                _ = select_all(matches) => return Ok(()),
                () = progress_due.notified() => {}
            }
            self.report_progress().await?;
        }
    }

    fn skip_unmatched(&mut self) {
        let mut watches = self.watches.iter_mut();
        self.cursor.skip(|position| watches.next().map_or(position, |watch| watch.skip(position)));
    }

    async fn report_progress(&mut self) -> Result<(), End> {
        self.skip_unmatched();
        self.send(self.cursor.progress()).await
    }

    /// Sends a page of the shard whose turn it is, and further pages until an atomic write is finished.
    async fn send_next_shard(&mut self, round: &mut Round) -> Result<(), End> {
        let shard = self.core.shard(self.cursor.shard())?;
        let is_at_end = self.subscribe.current || self.cursor.position() >= shard.newest_position();
        if is_at_end && self.cursor.position() >= self.cursor.opened_at() {
            self.cursor.pass();
            return Ok(());
        }
        let mut write_continues = false;
        loop {
            let message = self.page(shard, round, write_continues).await?;
            write_continues = message.write_continues;
            if !message.events.is_empty() {
                round.has_events = true;
                self.send(message).await?;
            }
            if !write_continues {
                return Ok(());
            }
        }
    }

    /// Reads the page after the cursor, and advances the cursor.
    async fn page(&mut self, shard: &Shard, round: &mut Round, continues_write: bool) -> Result<v1::SubscribeResponse, End> {
        let opened_at = self.cursor.opened_at();
        let Subscribe { current, tag, slices, times, include_deleted, skipped, .. } = &self.subscribe;
        let wanted = PositionsRead {
            from: Position(self.cursor.position().0 + 1),
            to: if *current { opened_at } else { PositionsRead::ALL.to },
            include_deleted: *include_deleted,
            skipped: *skipped,
            times: *times,
            slices: *slices,
            continues_write,
            ..PositionsRead::ALL
        };
        let mut reader = ShardReader::admit(self.core, shard, &self.visible, wanted, self.sink).await?;
        reader.add_to_each_event(size_of::<Bytes>() + self.cursor.offset().encoded_len());
        let page = reader.events(tag.as_deref()).await?;
        let reached = Position(page.next.0 - 1);
        if page.is_at_end && reached < opened_at {
            return Err(rpc_error::from_store_error(&StoreError::Replaced).into());
        }
        round.is_behind |= !page.is_at_end;
        let message = self.cursor.advance(page.events, reached, page.is_cut);
        reader.finish(&message, page.next);
        Ok(message)
    }

    async fn send(&mut self, message: v1::SubscribeResponse) -> Result<(), End> {
        self.has_reported_caught_up = message.caught_up;
        self.core.metrics.replayed_events.inc_by(message.events.len() as u64);
        self.sink.send(message).await
    }
}
