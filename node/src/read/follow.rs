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
use cairn_machine::{Position, SequenceNumber};
use cairn_raft::ReadError;
use cairn_storage::StoreError;
use cairn_storage::store::{EventFilter, PositionsRead};
use tokio::time::Instant;

use super::journal_reader::{JournalReader, Rest};
use super::shard_reader::{ShardReader, pause};
use super::stream::{End, ResponseStream, Sink, produce};
use crate::access::Visible;
use crate::core::{Core, Shard};
use crate::error::rpc_error;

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
    Ok(produce(core, permit, move |mut sink| async move {
        until_shutdown(&shared, journal(&shared, &shard, follow, &mut sink)).await
    }))
}

async fn until_shutdown(core: &Core, subscription: impl Future<Output = Result<(), End>>) -> Result<(), End> {
    tokio::select! {
        biased;
        () = core.stopping.cancelled() => Ok(()),
        outcome = subscription => outcome,
    }
}

async fn journal(core: &Core, shard: &Shard, follow: Follow, sink: &mut Sink<v1::FollowResponse>) -> Result<(), End> {
    let failed = |error| rpc_error::from_store_error(&error);
    let mut subscription = shard.store().subscribe(&follow.persistence_id).await.map_err(failed)?;
    let mut journal = JournalReader::tailing(core, shard, &follow.persistence_id);
    let mut followed_to = SequenceNumber(follow.from.0 - 1);
    let mut due = Due::Now;
    loop {
        let reached = catch_up(&mut journal, followed_to, sink).await?;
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
async fn catch_up(
    journal: &mut JournalReader<'_>,
    mut followed_to: SequenceNumber,
    sink: &mut Sink<v1::FollowResponse>,
) -> Result<SequenceNumber, End> {
    let mut rest =
        Rest { min: SequenceNumber(followed_to.0 + 1), max: SequenceNumber::MAX, backward: false, events_max: u64::MAX };
    while !rest.is_empty() {
        let events = journal.page(&mut rest, sink).await?;
        // A subscriber that starts above the highest sequence number must not move back.
        let reached = if rest.is_empty() { journal.state.highest.max(followed_to) } else { SequenceNumber(rest.min.0 - 1) };
        if !events.is_empty() || reached > followed_to {
            followed_to = reached;
            let (count, write_goes_on_at) = (events.len(), journal.cut_at.map(Position::to_wire));
            let events = events.into_iter().map(Into::into).collect();
            let message = v1::FollowResponse { events, followed_to: followed_to.to_wire(), write_goes_on_at };
            journal.send(message, count, sink).await?;
        }
    }
    Ok(followed_to)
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
        let due = Due::Now;
        let mut cursor = Cursor { core: &shared, shard: &shard, follow: &follow, visible, end, followed_to: follow.after, due };
        until_shutdown(&shared, cursor.run(&sink)).await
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
        let (tag, prefix) = (self.follow.tag.clone(), self.visible.common_prefix().to_owned());
        let mut watch = self.shard.store().watch(EventFilter { tag, prefix, slices: self.follow.slices });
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
            let (content, next, is_at_end) = self.page(continues_write, sink).await?;
            continues_write = content.write_goes_on_at.is_some();
            let is_empty_page = content.events.is_empty() && content.beginnings.is_empty();
            let reached = Position(next.0.saturating_sub(1));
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
                    pause(!is_empty_page).await;
                }
                return Ok(());
            }
        }
    }

    /// Returns the page after the cursor, the next position, and whether the end was reached.
    async fn page(&self, continues_write: bool, sink: &Sink<ShardPage>) -> Result<(ShardPage, Position, bool), End> {
        let (from, to) = (Position(self.followed_to.0 + 1), self.end.unwrap_or(PositionsRead::ALL.to));
        let wanted = PositionsRead { from, to, slices: self.follow.slices, continues_write, ..PositionsRead::ALL };
        let reader = ShardReader::admit(self.core, self.shard, &self.visible, wanted, sink).await?;
        let (content, next, is_at_end) = if self.follow.beginnings {
            let page = reader.beginnings().await?;
            (ShardPage { beginnings: page.events, ..ShardPage::default() }, page.next, page.is_at_end)
        } else {
            let page = reader.events(self.follow.tag.as_deref()).await?;
            let write_goes_on_at = page.is_cut.then(|| page.next.to_wire());
            (ShardPage { write_goes_on_at, ..page.events.into() }, page.next, page.is_at_end)
        };
        reader.finish(&content, next);
        Ok((content, next, is_at_end))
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
