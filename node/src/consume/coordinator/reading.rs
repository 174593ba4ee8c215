//! Decides what a coordinator reads next, and counts the events that it has not read and those that were deleted.
//!
//! One read runs at a time, so a shard's cursor stands still while an id catches up with it.

use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_machine::{PersistenceId, Position, SequenceNumber};
use cairn_storage::store::PositionsRead;
use futures::future::{BoxFuture, select_all};
use futures::{FutureExt, TryFutureExt};
use tokio::time::Instant;

use crate::consume::backlog::Backlog;
use crate::consume::buffer::{Buffer, Event};
use crate::consume::dispatcher::Dispatcher;
use crate::consume::reader::{Page, Reader};
use crate::error::rpc_error;
use crate::network::proto::StoredGroup;
use crate::read::follow::EMPTY_POLL_PAUSE;

/// The memory of a group's buffer, give or take a page. A group without members reads only far enough to know its oldest event.
const BUFFER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The pause after reaching a shard's end. It lets batches fill up, which saves more than it delays.
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// The same after a page of this many events. The next page is then large enough to be read off the thread that runs Raft.
const BUSY_POLL_PAUSE: Duration = Duration::from_millis(15);
const BUSY_PAGE_EVENTS: usize = 128;
/// The lag is partial if no read that started within this time has reached a growing shard's end.
const POLL_OVERDUE: Duration = Duration::from_millis(200);
/// Counting a backlog pauses for this many times as long as it has run.
const COUNT_PAUSE_FACTOR: u32 = 4;

enum Found {
    Page(usize, Page),
    CaughtUp(PersistenceId, Vec<Event>, Option<SequenceNumber>),
    Count { shard: usize, events: u64, to: Position },
}

struct ShardReads {
    /// The furthest position that any coordinator has read. The deletions up to there are counted.
    read: Position,
    backlog: Backlog,
    /// No page starts before this.
    next_at: Instant,
    /// The start of the latest read that reached the shard's end.
    at_end: Option<Instant>,
}

pub(super) struct Reading<'a> {
    reader: Reader<'a>,
    shards: Vec<ShardReads>,
    /// The shard whose turn it is.
    turn: usize,
    /// The read and its start.
    running: Option<(BoxFuture<'a, Result<Found, Failure>>, Instant)>,
    count_at: Instant,
    pub deleted: u64,
}

impl<'a> Reading<'a> {
    pub(super) fn new(reader: Reader<'a>, group: &StoredGroup) -> Self {
        let now = Instant::now();
        let shard = |read: &u64| ShardReads { read: Position(*read), backlog: Backlog::default(), next_at: now, at_end: None };
        let shards = group.read.iter().map(shard).collect();
        Self { reader, shards, turn: 0, running: None, count_at: now, deleted: group.deleted_events }
    }

    pub(super) fn read_positions(&self) -> Vec<u64> {
        self.shards.iter().map(|shard| shard.read.0).collect()
    }

    fn has_filter(&self) -> bool {
        !self.reader.settings.tag.is_empty() || !self.reader.settings.persistence_id_prefix.is_empty()
    }

    /// The last position of a shard whose events are in the buffer or counted.
    fn known_to(&self, buffer: &Buffer, shard: usize) -> Position {
        self.shards[shard].backlog.counted_to().unwrap_or(buffer.cursor(shard))
    }

    /// The matching events beyond the cursors, and whether that is only a lower bound.
    pub(super) fn unread(&self, buffer: &Buffer) -> (u64, bool) {
        /// What a busy shard may commit between two polls.
        const UNCOUNTED_MAX: u64 = 10_000;
        let unknown =
            |shard: usize| self.reader.core.shards[shard].newest_position().0.saturating_sub(self.known_to(buffer, shard).0);
        let total = (0..self.shards.len()).map(unknown).sum();
        if !self.has_filter() {
            return (total, buffer.is_catching_up());
        }
        // An empty buffer must not pass for an idle group while its next read is slow.
        let is_overdue =
            |shard: usize| unknown(shard) > 0 && self.shards[shard].at_end.is_none_or(|at| at.elapsed() > POLL_OVERDUE);
        let is_waiting = buffer.size().events == 0 && (0..self.shards.len()).any(is_overdue);
        (
            self.shards.iter().map(|shard| shard.backlog.events()).sum(),
            total > UNCOUNTED_MAX || is_waiting || buffer.is_catching_up(),
        )
    }

    /// Completes one read. Cancel safe, and it must be cancelled when the buffer changes.
    pub(super) async fn step(&mut self, dispatcher: &mut Dispatcher, has_members: bool) -> Result<(), Failure> {
        if self.running.is_none() {
            self.running = Some((self.next(&dispatcher.buffer, has_members).await?, Instant::now()));
        }
        let (read, started) = self.running.as_mut().expect("a read is running");
        // Events are as old as the start of their read: a deletion may commit while it stalls.
        let (found, started) = (read.await, *started);
        self.running = None;
        let now = Instant::now();
        match found? {
            Found::Page(shard, page) => self.add_page(dispatcher, shard, page, started),
            Found::CaughtUp(id, events, next) => self.deleted += dispatcher.add_caught_up(id, events, next, started),
            Found::Count { shard, events, to } => {
                self.shards[shard].backlog.count(to, events);
                self.count_at = now + ((now - started) * COUNT_PAUSE_FACTOR).max(EMPTY_POLL_PAUSE);
            }
        }
        // Starts the next read now, so that a storage thread works on it while this one handles batches and answers.
        if let Some(mut read) = self.next(&dispatcher.buffer, has_members).now_or_never().transpose()? {
            let finished = (&mut read).now_or_never();
            self.running = Some((finished.map_or(read, |found| std::future::ready(found).boxed()), now));
        }
        Ok(())
    }

    /// Waits until there is something to read.
    async fn next(&mut self, buffer: &Buffer, has_members: bool) -> Result<BoxFuture<'a, Result<Found, Failure>>, Failure> {
        let (reader, shards) = (self.reader, &self.reader.core.shards);
        let has_room = buffer.size().bytes < if has_members { BUFFER_BYTES_MAX } else { 1 };
        if let Some((id, hold, cursor)) = buffer.next_to_catch_up().filter(|_| has_room) {
            let (id, from, positions) = (id.clone(), hold.number, hold.position..=cursor);
            let read =
                async move { reader.journal(&id, from, positions).await.map(|(events, next)| Found::CaughtUp(id, events, next)) };
            return Ok(read.boxed());
        }
        if !has_room && !self.has_filter() {
            return std::future::pending().await;
        }
        let is_due = |shard: usize| {
            let (at, after) = if has_room {
                (self.shards[shard].next_at, buffer.cursor(shard))
            } else {
                (self.count_at, self.known_to(buffer, shard))
            };
            async move {
                if at > Instant::now() {
                    tokio::time::sleep_until(at).await;
                }
                let mut newest = shards[shard].store().newest_position();
                newest.wait_for(|newest| *newest > after).await.map(|_| (shard, after)).map_err(|_| rpc_error::stopping())
            }
            .boxed()
        };
        let any_due = select_all((0..shards.len()).map(|step| (self.turn + step) % shards.len()).map(is_due));
        let (shard, after) = any_due.await.0?;
        self.turn = shard + 1;
        if !has_room {
            return Ok(reader
                .count(&shards[shard], after)
                .map_ok(move |(events, to)| Found::Count { shard, events, to })
                .boxed());
        }
        // A page is either repeated or new as a whole, so that no deletion is counted twice.
        let to = Some(self.shards[shard].read).filter(|read| *read > after).unwrap_or(PositionsRead::ALL.to);
        Ok(reader.page(&shards[shard], after, to).map_ok(move |page| Found::Page(shard, page)).boxed())
    }

    fn add_page(&mut self, dispatcher: &mut Dispatcher, shard: usize, mut page: Page, started: Instant) {
        let (has_filter, reads) = (self.has_filter(), &mut self.shards[shard]);
        let deleted = if has_filter {
            let hidden = page.deleted.len() as u64;
            page.deleted.extend(page.events.iter().map(|(_, event)| event.position));
            page.deleted.sort_unstable();
            hidden + reads.backlog.read(page.deleted.into_iter(), page.reached)
        } else {
            page.reached.0 - dispatcher.buffer.cursor(shard).0 - page.events.len() as u64
        };
        if page.reached > reads.read {
            (reads.read, self.deleted) = (page.reached, self.deleted + deleted);
        }
        if page.is_at_end {
            reads.at_end = Some(started);
            reads.next_at = Instant::now()
                + match page.events.len() {
                    0 => EMPTY_POLL_PAUSE,
                    1..BUSY_PAGE_EVENTS => POLL_PAUSE,
                    _ => BUSY_POLL_PAUSE,
                };
        }
        // An event whose time is unknown lags from now on.
        for (_, event) in page.events.iter_mut().filter(|(_, event)| !event.timestamp.is_known()) {
            event.timestamp = self.reader.core.clock.now();
        }
        dispatcher.add_page(shard, page.events, page.reached, started);
    }
}
