//! Following a journal, or a shard: what is there, and then what is to come.
//!
//! Invariants
//! - A follow begins behind all that was acknowledged before it was asked for: it shows nothing that was deleted by then.
//! - Events come in order, each once, none left out but deleted ones and those that were not asked for. So do beginnings of journals, of
//!   which none is ever left out.
//! - A message that ends within an atomic write says where that goes on, so that a client can tell if a deletion has taken the rest.
//! - A follower hears how far it has come, also where there was nothing to show: as soon as it has caught up, and then at intervals. Only
//!   from a replica that hears of what is committed: one that was removed, or is cut off, would stand still for ever and look as if nothing
//!   happened; it sends its followers elsewhere.
//! - When the node stops, the stream ends cleanly: the follower goes on elsewhere from where it was.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{self, Failure, Reason};
use cairn_api::{Follow, FollowShard};
use cairn_machine::{PersistenceId, Position, SequenceNumber};
use cairn_raft::ReadError;
use cairn_storage::StoreError;
use cairn_storage::store::{PositionsRead, Replay as PageRead};
use tokio::time::Instant;

use super::replay::{PAGE_BYTES_TARGET, PAGE_EVENTS_MAX};
use super::stream::{End, ResponseStream, Sink, produce};
use crate::rpc_error;
use crate::shards::{Core, Shard};

/// Most events in one message of a shard, and where it ends by its bytes. Larger than a replay's: each page looks at the heads of its journals
/// anew, and at rows of the shard or of a tag that it may have no room for.
const SHARD_PAGE_EVENTS_MAX: usize = 2_048;
const SHARD_PAGE_BYTES_TARGET: usize = 512 * 1024;
/// What the next pages come to together, in bytes, if each that nobody has taken yet is as large. A follower that stands still has a few in
/// memory, and they may be from when there were fewer: 8,192 such come to less than 2 GiB, unless single events are larger than their pages.
const PAGES_BYTES_TARGET: usize = 128 * 1024 * 1024;
/// A follower of a shard that found nothing it asked for looks again after so long at the earliest. Else each of a thousand that follow what
/// seldom happens would look at every commit.
const VAIN_LOOK_PAUSE: Duration = Duration::from_millis(20);
/// The same after it was shown something: else each entry of a busy shard would be a message to each follower.
const LOOK_PAUSE: Duration = Duration::from_millis(1);
/// How often a follower hears how far it has come while nothing happens.
const PROGRESS_INTERVAL: Duration = cairn_api::FOLLOW_PROGRESS_INTERVAL;

/// Opens the following of a journal.
pub(crate) async fn open(
    core: &Arc<Core>,
    follow: Follow,
    deadline: Instant,
) -> Result<ResponseStream<v1::FollowResponse>, Failure> {
    let shard = core.shard_of(&follow.persistence_id).clone();
    let place = core.follow_place(&shard)?;
    shard.barrier(deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, place, |sink| async move {
        let stopping = shared.stopping.clone();
        tokio::select! {
            biased;
            () = stopping.cancelled() => Ok(()),
            outcome = journal(&shared, &shard, follow, &sink) => outcome,
        }
    }))
}

async fn journal(core: &Core, shard: &Shard, follow: Follow, sink: &Sink<v1::FollowResponse>) -> Result<(), End> {
    let failed = |error| rpc_error::of_tables(&error);
    let mut subscription = shard.tables().subscribe(&follow.persistence_id).await.map_err(failed)?;
    let mut followed_to = SequenceNumber(follow.from.0 - 1);
    let mut due = Due::AtOnce;
    loop {
        let reached = journal_pages(core, shard, &follow.persistence_id, followed_to, sink).await?;
        if reached > followed_to {
            followed_to = reached;
            due = Due::next(core);
        }
        tokio::select! {
            biased;
            is_open = subscription.wait_above(followed_to) => if !is_open { return Ok(()) },
            in_touch = still_in_touch(shard, due) => {
                in_touch?;
                sink.send(v1::FollowResponse { followed_to: followed_to.to_wire(), ..Default::default() }).await?;
                due = Due::next(core);
            }
        }
    }
}

/// When a follower must hear how far it is, whether there is something to show or not.
#[derive(Clone, Copy)]
enum Due {
    /// It has not heard yet that it has caught up: whoever lost a connection shall know that all is well again. The opening has shown that the replica is in touch.
    AtOnce,
    At(Instant),
}

impl Due {
    /// For one that is told something now.
    fn next(core: &Core) -> Self {
        Self::At(next_progress(core.started, Instant::now()))
    }

    fn is_now(self) -> bool {
        !matches!(self, Self::At(due) if Instant::now() < due)
    }
}

/// Waits until it is time to tell a follower how far it is, and until this replica has shown that it still hears of what is committed.
async fn still_in_touch(shard: &Shard, due: Due) -> Result<(), Failure> {
    let Due::At(due) = due else { return Ok(()) };
    tokio::time::sleep_until(due).await;
    let applied = shard.tables().applied();
    match shard.group.read_barrier(PROGRESS_INTERVAL).await {
        Ok(_) => Ok(()),
        // Far behind, but on its way.
        Err(_) if shard.tables().applied() > applied => Ok(()),
        Err(error @ ReadError::Unsound { .. }) => Err(rpc_error::of_read(error)),
        Err(error) => {
            let reason = format!("this node is cut off from the shard's leader: {}", rpc_error::of_read(error).message);
            Err(Failure::new(Reason::Unavailable, reason))
        }
    }
}

/// When followers that are told something now hear next how far they are. All of a node at the same moments, so that one question to a
/// shard's leader serves all of the shard.
fn next_progress(started: Instant, now: Instant) -> Instant {
    let begun = now.duration_since(started).as_millis() / PROGRESS_INTERVAL.as_millis() + 1;
    started + PROGRESS_INTERVAL * u32::try_from(begun).expect("a node does not run for centuries")
}

/// Where the next page of a follower ends by its bytes: earlier where many pages are not taken.
fn page_bytes(target: usize, unread: usize) -> usize {
    target.min(PAGES_BYTES_TARGET / unread)
}

/// Sends what is there above a number, and gives how far that was.
async fn journal_pages(
    core: &Core,
    shard: &Shard,
    persistence_id: &PersistenceId,
    mut followed_to: SequenceNumber,
    sink: &Sink<v1::FollowResponse>,
) -> Result<SequenceNumber, End> {
    loop {
        core.turns.follows.wait().await;
        let read = PageRead {
            from: SequenceNumber(followed_to.0 + 1),
            to: SequenceNumber::MAX,
            events_max: PAGE_EVENTS_MAX,
            bytes_max: page_bytes(PAGE_BYTES_TARGET, sink.unread()),
            include_deleted: false,
            // Each page is of a state of its own: a deletion that overtakes a follower is passed over, and not an error.
            captured: None,
        };
        let page = shard.tables().read_events(persistence_id, read).await.map_err(|error| rpc_error::of_tables(&error))?;
        let reached = match page.next {
            Some(next) => SequenceNumber(next.0 - 1),
            // A follower that starts above the highest number waits for its number, not for lower ones.
            None => page.watermarks.highest.max(followed_to),
        };
        if !page.events.is_empty() || reached > followed_to {
            followed_to = reached;
            core.metrics.replayed_events.inc_by(page.events.len() as u64);
            let cut_behind = page.events.last().filter(|_| page.is_cut);
            let write_goes_on_at = cut_behind.map(|last| Position(last.position.0 + 1).to_wire());
            let events = page.events.into_iter().map(Into::into).collect();
            let message = v1::FollowResponse { events, followed_to: followed_to.to_wire(), write_goes_on_at };
            core.turns.follows.count(&message, message.events.len());
            sink.send(message).await?;
        }
        if page.next.is_none() {
            return Ok(followed_to);
        }
    }
}

/// Opens the following of a shard.
pub(crate) async fn open_shard(
    core: &Arc<Core>,
    follow: FollowShard,
    deadline: Instant,
) -> Result<ResponseStream<v1::FollowShardResponse>, Failure> {
    let shard = core.shard(follow.shard)?.clone();
    let place = core.follow_place(&shard)?;
    shard.barrier(deadline).await?;
    let end = follow.end(shard.newest_position())?;
    let shared = Arc::clone(core);
    Ok(produce(core, place, |sink| async move {
        let stopping = shared.stopping.clone();
        let due = Due::AtOnce;
        let mut cursor = Cursor { core: &shared, shard: &shard, follow: &follow, end, followed_to: follow.after, due };
        tokio::select! {
            biased;
            () = stopping.cancelled() => Ok(()),
            outcome = cursor.run(&sink) => outcome,
        }
    }))
}

/// What a follower of a shard is shown: events or beginnings, as it has asked.
type Shown = v1::FollowShardResponse;

/// Where a follower of a shard is.
struct Cursor<'a> {
    core: &'a Core,
    shard: &'a Shard,
    follow: &'a FollowShard,
    /// The last position to show, inclusive; none = there is no end.
    end: Option<Position>,
    followed_to: Position,
    due: Due,
}

impl Cursor<'_> {
    async fn run(&mut self, sink: &Sink<v1::FollowShardResponse>) -> Result<(), End> {
        let mut newest = self.shard.tables().newest_position();
        loop {
            self.pages(sink).await?;
            if let Some(end) = self.end {
                // The shard had come so far when this began.
                if self.followed_to < end {
                    return Err(rpc_error::of_tables(&StoreError::Replaced).into());
                }
                return sink.send(v1::FollowShardResponse { end: true, ..self.response(Shown::default()) }).await;
            }
            let followed_to = self.followed_to;
            let moved = async { newest.wait_for(|newest| *newest > followed_to).await.is_ok() };
            tokio::select! {
                biased;
                is_open = moved => if !is_open { return Ok(()) },
                in_touch = still_in_touch(self.shard, self.due) => {
                    in_touch?;
                    sink.send(self.response(Shown::default())).await?;
                    self.due = Due::next(self.core);
                }
            }
        }
    }

    /// Sends what is there behind the cursor, and moves it. Where much happens of which nothing is asked for, this is all that the follower
    /// hears: a position that moves shows that the replica is in touch.
    async fn pages(&mut self, sink: &Sink<v1::FollowShardResponse>) -> Result<(), End> {
        loop {
            let target = self.end.unwrap_or_else(|| self.shard.newest_position());
            if self.followed_to >= target {
                return Ok(());
            }
            self.core.turns.follows.wait().await;
            let (shown, next, is_at_end) = self.page(page_bytes(SHARD_PAGE_BYTES_TARGET, sink.unread())).await?;
            let is_vain = shown.events.is_empty() && shown.beginnings.is_empty();
            let reached = Position(next.0.saturating_sub(1));
            // Those that are not shown may have been looked at all the same.
            let passed = reached.0.saturating_sub(self.followed_to.0).min(SHARD_PAGE_EVENTS_MAX as u64);
            self.core.turns.follows.count(&shown, passed as usize);
            self.followed_to = self.end.map_or(reached, |end| reached.min(end)).max(self.followed_to);
            self.core.metrics.replayed_events.inc_by(shown.events.len() as u64);
            if !is_vain || self.due.is_now() {
                sink.send(self.response(shown)).await?;
                if is_at_end || !matches!(self.due, Due::AtOnce) {
                    self.due = Due::next(self.core);
                }
            }
            if is_at_end {
                if self.end.is_none() {
                    tokio::time::sleep(if is_vain { VAIN_LOOK_PAUSE } else { LOOK_PAUSE }).await;
                }
                return Ok(());
            }
        }
    }

    /// What is behind the cursor, where the next page begins, and whether there is none yet.
    async fn page(&self, bytes_max: usize) -> Result<(Shown, Position, bool), Failure> {
        let failed = |error| rpc_error::of_tables(&error);
        let (tables, from) = (self.shard.tables(), Position(self.followed_to.0 + 1));
        let to = self.end.unwrap_or(PositionsRead::ALL.to);
        if self.follow.beginnings {
            let page = tables.read_beginnings(from, SHARD_PAGE_EVENTS_MAX, bytes_max).await.map_err(failed)?;
            let beginnings = page.beginnings.into_iter().filter(|beginning| beginning.position <= to).map(Into::into).collect();
            return Ok((Shown { beginnings, ..Shown::default() }, page.next, page.is_at_end));
        }
        let (tag, slices) = (self.follow.tag.as_deref(), self.follow.slices);
        let read = PositionsRead { from, to, events_max: SHARD_PAGE_EVENTS_MAX, bytes_max, include_deleted: false, slices };
        let page = tables.read_positions_into::<v1::EncodedShardEvents>(tag, read).await.map_err(failed)?;
        let write_goes_on_at = page.is_cut.then(|| page.next.to_wire());
        Ok((Shown { write_goes_on_at, ..page.events.into() }, page.next, page.is_at_end))
    }

    fn response(&self, shown: Shown) -> v1::FollowShardResponse {
        v1::FollowShardResponse { followed_to: self.followed_to.to_wire(), state_to: self.end.map(Position::to_wire), ..shown }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::Node;

    /// As where a checkpoint brings a shorter history under a follower.
    #[tokio::test]
    async fn a_follow_whose_shard_ends_before_where_it_did_is_not_whole() {
        let node = Node::embedded(None).await.expect("starts");
        for beginnings in [false, true] {
            let (core, shard) = (Arc::clone(node.core()), node.core().shards[0].clone());
            let follow = FollowShard { shard: shard.id, after: Position(0), tag: None, slices: None, current: true, beginnings };
            let place = core.follow_place(&shard).expect("is free");
            let mut answers = produce(node.core(), place, |sink| async move {
                let (end, followed_to, due) = (Some(Position(1)), follow.after, Due::next(&core));
                Cursor { core: &core, shard: &shard, follow: &follow, end, followed_to, due }.run(&sink).await
            });
            let failed = loop {
                match answers.next().await.expect("it fails") {
                    Ok(answer) => assert!(!answer.end, "it passes for whole"),
                    Err(status) => break Failure::from_status(&status).expect("is ours"),
                }
            };
            assert_eq!(failed.reason(), Reason::Damaged, "{failed:?}");
        }
        node.shutdown().await;
    }

    #[test]
    fn pages_of_followers_that_come_to_stand_still_one_after_the_other_have_a_bound_together() {
        // Two that are ready and one that waits for its turn, each.
        let bytes: usize = (1..=3 * 8_192).map(|unread| page_bytes(SHARD_PAGE_BYTES_TARGET, unread)).sum();
        assert!(bytes < 6 * PAGES_BYTES_TARGET, "{bytes} bytes");
    }

    #[tokio::test(start_paused = true)]
    async fn all_followers_hear_at_the_same_moments_and_none_later_than_the_interval() {
        let started = Instant::now();
        for (since_millis, periods) in [(0, 1), (1, 1), (4_999, 1), (5_000, 2), (12_345, 3)] {
            let next = next_progress(started, started + Duration::from_millis(since_millis));
            assert_eq!(next, started + PROGRESS_INTERVAL * periods, "{since_millis} ms");
        }
    }
}
