//! Subscriptions (`Follow`, `FollowShard`): stream the stored events of a journal or shard, then tail new ones.
//!
//! Invariants
//! - A subscription starts after a read barrier, so it sends nothing whose deletion was acknowledged before the request.
//! - Events arrive in order and exactly once. Only deleted, skipped and filtered events are left out. The same holds for the first
//!   positions of journals (`Beginning`), which are never skipped.
//! - A message that ends inside an atomic write gives the position where the write continues, so that a client can detect that
//!   the rest was deleted.
//! - A subscriber gets a progress message as soon as it has caught up, and then periodically. Only a replica that still receives
//!   commits sends one. A removed or partitioned replica would look idle indefinitely, so it fails its subscriptions instead.
//! - At shutdown the stream ends cleanly, and the subscriber resumes on another node.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{self, Failure, Reason};
use cairn_api::{Follow, FollowShard};
use cairn_machine::{PersistenceId, Position, SequenceNumber, Skipped};
use cairn_raft::ReadError;
use cairn_storage::StoreError;
use cairn_storage::store::{EventFilter, PositionsPage, PositionsRead, Replay as PageRead};
use tokio::time::Instant;

use super::replay::{PAGE_BYTES_TARGET, PAGE_EVENTS_MAX};
use super::stream::{End, Outlet, PAGE_MEMORY_BYTES, ResponseStream, Sink, produce};
use crate::access::Visible;
use crate::core::{Core, Shard};
use crate::error::rpc_error;

/// Event and byte limits of a shard page. They are larger than a replay's, because each page looks up its journals' heads again
/// and may read shard or tag rows that do not fit.
pub(crate) const SHARD_PAGE_EVENTS_MAX: usize = 2_048;
pub(crate) const SHARD_PAGE_BYTES_TARGET: usize = 512 * 1024;
/// Pause after a shard poll that matched nothing. A watch does not know times or separate grants, so it may wake a subscriber at
/// every commit.
pub(crate) const EMPTY_POLL_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a poll that sent events. Otherwise every entry of a busy shard would be one message per subscriber.
pub(crate) const POLL_PAUSE: Duration = Duration::from_millis(1);
/// Interval between progress messages while idle.
const PROGRESS_INTERVAL: Duration = cairn_api::FOLLOW_PROGRESS_INTERVAL;

/// Opens a journal subscription.
pub(crate) async fn open(
    core: &Arc<Core>,
    follow: Follow,
    deadline: Instant,
) -> Result<ResponseStream<v1::FollowResponse>, Failure> {
    let shard = core.shard_of(&follow.persistence_id).clone();
    let permit = core.follow_permit(&shard)?;
    shard.barrier(deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, move |sink| async move {
        let stopping = shared.stopping.clone();
        tokio::select! {
            biased;
            () = stopping.cancelled() => Ok(()),
            outcome = journal(&shared, &shard, follow, &sink) => outcome,
        }
    }))
}

async fn journal(core: &Core, shard: &Shard, follow: Follow, sink: &Sink<v1::FollowResponse>) -> Result<(), End> {
    let failed = |error| rpc_error::from_store_error(&error);
    let mut subscription = shard.store().subscribe(&follow.persistence_id).await.map_err(failed)?;
    let mut followed_to = SequenceNumber(follow.from.0 - 1);
    let mut due = Due::Now;
    loop {
        let reached = journal_pages(core, shard, &follow.persistence_id, followed_to, sink).await?;
        if reached > followed_to {
            followed_to = reached;
            due = Due::next(core);
        }
        tokio::select! {
            biased;
            is_open = subscription.wait_above(followed_to) => if !is_open { return Ok(()) },
            contact = confirm_leader_contact(shard, due) => {
                contact?;
                sink.send(v1::FollowResponse { followed_to: followed_to.to_wire(), ..Default::default() }).await?;
                due = Due::next(core);
            }
        }
    }
}

/// When a subscriber is owed a progress message.
#[derive(Clone, Copy)]
pub(crate) enum Due {
    /// It has not yet been notified that it is caught up, which tells a reconnecting client that the stream works. The opening
    /// barrier has already shown that the replica is in contact with the leader.
    Now,
    At(Instant),
}

impl Due {
    /// The next due time after a message sent now.
    fn next(core: &Core) -> Self {
        Self::At(next_progress(core.started, Instant::now()))
    }

    fn is_now(self) -> bool {
        !matches!(self, Self::At(due) if Instant::now() < due)
    }
}

/// Waits until progress is due, then confirms that this replica still receives commits.
pub(crate) async fn confirm_leader_contact(shard: &Shard, due: Due) -> Result<(), Failure> {
    let Due::At(due) = due else { return Ok(()) };
    tokio::time::sleep_until(due).await;
    let applied = shard.store().applied();
    match shard.group.read_barrier(PROGRESS_INTERVAL).await {
        Ok(_) => Ok(()),
        // Far behind, but making progress.
        Err(_) if shard.store().applied() > applied => Ok(()),
        Err(error @ ReadError::Inconsistent { .. }) => Err(rpc_error::from_read_error(error)),
        Err(error) => {
            let reason = format!("this node cannot reach the shard's leader: {}", rpc_error::from_read_error(error).message);
            Err(Failure::new(Reason::Unavailable, reason))
        }
    }
}

/// The next progress time. It is aligned across the node, so that one read index serves all subscribers of a shard.
pub(crate) fn next_progress(started: Instant, now: Instant) -> Instant {
    let periods = now.duration_since(started).as_millis() / PROGRESS_INTERVAL.as_millis() + 1;
    started + PROGRESS_INTERVAL * u32::try_from(periods).expect("a node does not run for centuries")
}

/// Sends the stored events after `followed_to`, and returns the sequence number reached.
async fn journal_pages(
    core: &Core,
    shard: &Shard,
    persistence_id: &PersistenceId,
    mut followed_to: SequenceNumber,
    sink: &Sink<v1::FollowResponse>,
) -> Result<SequenceNumber, End> {
    let mut continues_write = false;
    loop {
        core.limits.read_budgets.follows.wait().await;
        let _memory = sink.reserve(PAGE_MEMORY_BYTES).await?;
        let bytes_max = sink.page_bytes(PAGE_BYTES_TARGET);
        let read = PageRead {
            from: SequenceNumber(followed_to.0 + 1),
            to: SequenceNumber::MAX,
            events_max: PAGE_EVENTS_MAX,
            bytes_max,
            include_deleted: false,
            skipped: Skipped::Omitted,
            continues_write,
            // Each page reads the current state, so events deleted ahead of the subscriber are skipped without an error.
            captured: None,
        };
        let page = shard.store().read_events(persistence_id, read).await.map_err(|error| rpc_error::from_store_error(&error))?;
        continues_write = page.cut_at.is_some();
        let reached = match page.next {
            Some(next) => SequenceNumber(next.0 - 1),
            // A subscriber that starts above the highest sequence number must not move back.
            None => page.watermarks.highest.max(followed_to),
        };
        if !page.events.is_empty() || reached > followed_to {
            followed_to = reached;
            core.metrics.replayed_events.inc_by(page.events.len() as u64);
            let write_goes_on_at = page.cut_at.map(Position::to_wire);
            let events = page.events.into_iter().map(Into::into).collect();
            let message = v1::FollowResponse { events, followed_to: followed_to.to_wire(), write_goes_on_at };
            core.limits.read_budgets.follows.count(&message, message.events.len());
            sink.send(message).await?;
        }
        if page.next.is_none() {
            return Ok(followed_to);
        }
    }
}

/// Opens a shard subscription.
pub(crate) async fn open_shard(
    core: &Arc<Core>,
    follow: FollowShard,
    visible: Visible,
    deadline: Instant,
) -> Result<ResponseStream<v1::FollowShardResponse>, Failure> {
    let shard = core.shard(follow.shard)?.clone();
    let permit = core.follow_permit(&shard)?;
    shard.barrier(deadline).await?;
    let end = follow.end(shard.newest_position())?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, move |sink| async move {
        let stopping = shared.stopping.clone();
        let due = Due::Now;
        let mut cursor = Cursor { core: &shared, shard: &shard, follow: &follow, visible, end, followed_to: follow.after, due };
        tokio::select! {
            biased;
            () = stopping.cancelled() => Ok(()),
            outcome = cursor.run(&sink) => outcome,
        }
    }))
}

/// A page of events or of first positions, as requested.
type ShardPage = v1::FollowShardResponse;

/// The position of a shard subscription.
struct Cursor<'a> {
    core: &'a Core,
    shard: &'a Shard,
    follow: &'a FollowShard,
    visible: Visible,
    /// The last position to send, inclusive. `None` tails indefinitely.
    end: Option<Position>,
    followed_to: Position,
    due: Due,
}

impl Cursor<'_> {
    async fn run(&mut self, sink: &Sink<v1::FollowShardResponse>) -> Result<(), End> {
        let (prefix, mut filter) = (self.visible.common_prefix().to_owned(), EventFilter::default());
        if !self.follow.beginnings {
            filter = EventFilter { tag: self.follow.tag.clone(), slices: self.follow.slices, ..filter };
        }
        let mut watch = self.shard.store().watch(EventFilter { prefix, ..filter });
        loop {
            self.pages(sink).await?;
            if let Some(end) = self.end {
                // The shard had reached `end` when the subscription opened.
                if self.followed_to < end {
                    return Err(rpc_error::from_store_error(&StoreError::Replaced).into());
                }
                return sink.send(v1::FollowShardResponse { end: true, ..self.response(ShardPage::default()) }).await;
            }
            let is_progress_due = tokio::select! {
                biased;
                () = watch.wait_after(self.followed_to) => false,
                contact = confirm_leader_contact(self.shard, self.due) => contact.map(|()| true)?,
            };
            self.followed_to = watch.skip(self.followed_to);
            if is_progress_due {
                sink.send(self.response(ShardPage::default())).await?;
                self.due = Due::next(self.core);
            }
        }
    }

    /// Sends everything after the cursor and advances it. If a busy shard has no matching events, progress is sent from here: an
    /// advancing position proves that the replica receives commits.
    async fn pages(&mut self, sink: &Sink<v1::FollowShardResponse>) -> Result<(), End> {
        let mut continues_write = false;
        loop {
            let target = self.end.unwrap_or_else(|| self.shard.newest_position());
            if self.followed_to >= target {
                return Ok(());
            }
            self.core.limits.read_budgets.follows.wait().await;
            let memory = sink.reserve_shard_page(self.shard.newest_position().0.saturating_sub(self.followed_to.0)).await?;
            let bytes_max = sink.page_bytes(SHARD_PAGE_BYTES_TARGET);
            let (content, next, is_at_end) = self.page(bytes_max, continues_write).await?;
            continues_write = content.write_goes_on_at.is_some();
            drop(memory);
            let is_empty_page = content.events.is_empty() && content.beginnings.is_empty();
            let reached = Position(next.0.saturating_sub(1));
            // Charges for filtered events too, because they may have been scanned.
            let passed = reached.0.saturating_sub(self.followed_to.0).min(SHARD_PAGE_EVENTS_MAX as u64);
            self.core.limits.read_budgets.follows.count(&content, passed as usize);
            self.followed_to = self.end.map_or(reached, |end| reached.min(end)).max(self.followed_to);
            self.core.metrics.replayed_events.inc_by(content.events.len() as u64);
            if !is_empty_page || self.due.is_now() {
                sink.send(self.response(content)).await?;
                if is_at_end || !matches!(self.due, Due::Now) {
                    self.due = Due::next(self.core);
                }
            }
            if is_at_end {
                if self.end.is_none() {
                    tokio::time::sleep(if is_empty_page { EMPTY_POLL_PAUSE } else { POLL_PAUSE }).await;
                }
                return Ok(());
            }
        }
    }

    /// Returns the page after the cursor, the next position, and whether the end was reached.
    async fn page(&self, bytes_max: usize, continues_write: bool) -> Result<(ShardPage, Position, bool), Failure> {
        let failed = |error| self.visible.failure(&error);
        let (store, from) = (self.shard.store(), Position(self.followed_to.0 + 1));
        let to = self.end.unwrap_or(PositionsRead::ALL.to);
        if self.follow.beginnings {
            let page = store.read_beginnings(from, SHARD_PAGE_EVENTS_MAX, bytes_max).await.map_err(failed)?;
            let beginnings =
                page.beginnings.into_iter().filter(|first| first.position <= to && self.visible.contains(&first.persistence_id));
            let beginnings = beginnings.map(Into::into).collect();
            return Ok((ShardPage { beginnings, ..ShardPage::default() }, page.next, page.is_at_end));
        }
        let (tag, slices) = (self.follow.tag.as_deref(), self.follow.slices);
        let read = PositionsRead {
            from,
            to,
            events_max: SHARD_PAGE_EVENTS_MAX,
            bytes_max,
            slices,
            continues_write,
            ..PositionsRead::ALL
        };
        let page = if self.visible.is_restricted() {
            let page = store.read_matching(tag, self.visible.common_prefix(), read).await.map_err(failed)?;
            let PositionsPage { events: found, next, is_at_end, is_cut } = self.visible.filter(page);
            let mut events = v1::EncodedShardEvents::default();
            events.extend(found.iter().map(|found| (&found.persistence_id, &found.event)));
            PositionsPage { events, next, is_at_end, is_cut }
        } else {
            store.read_positions_into::<v1::EncodedShardEvents>(tag, read).await.map_err(failed)?
        };
        let write_goes_on_at = page.is_cut.then(|| page.next.to_wire());
        Ok((ShardPage { write_goes_on_at, ..page.events.into() }, page.next, page.is_at_end))
    }

    fn response(&self, content: ShardPage) -> v1::FollowShardResponse {
        v1::FollowShardResponse { followed_to: self.followed_to.to_wire(), state_to: self.end.map(Position::to_wire), ..content }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::Node;

    /// As when a checkpoint with a shorter history is installed during a subscription.
    #[tokio::test]
    async fn bounded_subscription_fails_if_the_shard_became_shorter() {
        let node = Node::embedded(None).await.expect("starts");
        for beginnings in [false, true] {
            let (core, shard) =
                (Arc::clone(node.core().expect("has started")), node.core().expect("has started").shards[0].clone());
            let follow = FollowShard { shard: shard.id, after: Position(0), tag: None, slices: None, current: true, beginnings };
            let permit = core.follow_permit(&shard).expect("is free");
            let mut responses = produce(node.core().expect("has started"), permit, move |sink| async move {
                let (end, followed_to, due) = (Some(Position(1)), follow.after, Due::next(&core));
                let visible = Visible::all_with("");
                Cursor { core: &core, shard: &shard, follow: &follow, visible, end, followed_to, due }.run(&sink).await
            })
            .messages();
            let failed = loop {
                match responses.next().await.expect("it fails") {
                    Ok(response) => assert!(!response.end, "must not be reported as complete"),
                    Err(status) => break Failure::from_status(&status).expect("is ours"),
                }
            };
            assert_eq!(failed.reason(), Reason::Damaged, "{failed:?}");
        }
        node.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn progress_times_are_aligned_and_within_the_interval() {
        let started = Instant::now();
        for (since_millis, periods) in [(0, 1), (1, 1), (4_999, 1), (5_000, 2), (12_345, 3)] {
            let next = next_progress(started, started + Duration::from_millis(since_millis));
            assert_eq!(next, started + PROGRESS_INTERVAL * periods, "{since_millis} ms");
        }
    }
}
