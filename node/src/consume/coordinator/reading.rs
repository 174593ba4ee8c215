//! Decides what a coordinator reads next, and counts the events that it has not read and those that were deleted.
//!
//! One read runs at a time, so a shard's cursor stands still while an id catches up with it. A group that is not delivering keeps
//! no further events. It only finds its oldest one, and [checks](recheck) its figures after deletions.

mod recheck;

use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_machine::{PersistenceId, Position, SequenceNumber, Timestamp};
use cairn_storage::store::PositionsRead;
use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done, select_all};
use tokio::time::Instant;

use crate::consume::backlog::Backlog;
use crate::consume::buffer::{Buffer, Event, Size};
use crate::consume::dispatcher::Dispatcher;
use crate::consume::reader::{Count, PAGE, Page, Reader};
use crate::error::rpc_error;
use crate::limits::group_memory::Share;
use crate::network::proto::StoredGroup;
use crate::read::shard_reader::EMPTY_POLL_PAUSE;
use recheck::{Recheck, Rechecked};

/// The pause after reaching a shard's end. It lets batches fill up, which saves more than it delays.
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// The same after a page of this many events. The next page is then large enough to be read off the thread that runs Raft.
const BUSY_POLL_PAUSE: Duration = Duration::from_millis(15);
const BUSY_PAGE_EVENTS: usize = 128;
/// The lag is partial if no read that started within this time has reached a growing shard's end.
const POLL_OVERDUE: Duration = Duration::from_millis(200);

/// The smallest page may exceed a small share, but not this.
const OVERSIZED_BYTES: usize = 64 * 1024;

enum Found {
    Page(usize, Page),
    CaughtUp(PersistenceId, Vec<Event>, Option<SequenceNumber>),
    Count(usize, Count),
    Rechecked(Rechecked),
}

/// Also returns when the read began. Events are as old as that, because a deletion may commit while it stalls.
type Read<'a> = BoxFuture<'a, Result<(Found, Instant), Failure>>;

struct ShardReads {
    backlog: Backlog,
    /// No page starts before this.
    next_at: Instant,
    /// The start of the latest read that reached the shard's end.
    at_end: Option<Instant>,
    /// The time of the event after the cursor, if a read has stopped there to keep it out of the buffer.
    next_time: Option<Timestamp>,
    /// Without a filter, positions count the events, unless some are deleted. Up to here, some may be.
    doubtful_to: Position,
}

pub(super) struct Reading<'a> {
    reader: Reader<'a>,
    share: Share<'a>,
    shards: Vec<ShardReads>,
    /// The shard whose turn it is.
    turn: usize,
    running: Option<MaybeDone<Read<'a>>>,
    count_at: Instant,
    /// Whether it has dropped a read that exceeded its share, and waits for the node's budget.
    awaits_memory: bool,
    recheck: Recheck,
    pub deleted: u64,
}

impl<'a> Reading<'a> {
    pub(super) fn new(reader: Reader<'a>, group: &StoredGroup) -> Self {
        let now = Instant::now();
        let shard = |(shard, finished): (usize, &u64)| {
            let mut backlog = Backlog::default();
            if let Some(counted) = group.counted.get(shard).filter(|counted| *counted > finished) {
                backlog.count(Position(*counted), group.counted_events[shard]);
            }
            ShardReads { backlog, next_at: now, at_end: None, next_time: None, doubtful_to: Position(0) }
        };
        let (share, shards) = (reader.core.limits.group_memory.share(), group.finished.iter().enumerate().map(shard).collect());
        Self {
            reader,
            share,
            shards,
            turn: 0,
            running: None,
            count_at: now,
            awaits_memory: false,
            recheck: Recheck::new(now),
            deleted: group.deleted_events,
        }
    }

    /// Completes the progress of the buffer.
    pub(super) fn add_to(&self, progress: &mut StoredGroup) {
        for (shard, reads) in self.shards.iter().enumerate() {
            progress.counted[shard] = reads.backlog.counted_to().map_or(progress.counted[shard], |counted| counted.0);
            progress.counted_events[shard] += reads.backlog.events();
        }
        progress.deleted_events = self.deleted;
    }

    /// Whether the buffer has far more than the group's share of the node's memory.
    pub(super) fn is_far_over_share(&self, buffer: &Buffer) -> bool {
        buffer.size().bytes > 2 * self.share.limit()
    }

    /// The last position of a shard whose events are in the buffer or counted.
    fn known_to(&self, buffer: &Buffer, shard: usize) -> Position {
        self.shards[shard].backlog.counted_to().unwrap_or(buffer.cursor(shard))
    }

    /// The time of the oldest event that belongs to the lag.
    pub(super) fn oldest_time(&self, buffer: &Buffer) -> Option<Timestamp> {
        self.shards.iter().filter_map(|shard| shard.next_time).chain(buffer.oldest_time()).min()
    }

    /// The matching events beyond the cursors, and whether that is only a lower bound.
    pub(super) fn unread(&self, buffer: &Buffer) -> (u64, bool) {
        /// What a busy shard may commit between two polls.
        const UNCOUNTED_MAX: u64 = 10_000;
        let unknown =
            |shard: usize| self.reader.core.shards[shard].newest_position().0.saturating_sub(self.known_to(buffer, shard).0);
        let counted: u64 = self.shards.iter().map(|shard| shard.backlog.events()).sum();
        let uncounted: u64 = (0..self.shards.len()).map(unknown).sum();
        if !self.reader.has_filter() {
            return (counted + uncounted, false);
        }
        // An empty buffer must not pass for an idle group while its next read is slow.
        let is_overdue =
            |shard: usize| unknown(shard) > 0 && self.shards[shard].at_end.is_none_or(|at| at.elapsed() > POLL_OVERDUE);
        let is_waiting = counted == 0 && buffer.size().events == 0 && (0..self.shards.len()).any(is_overdue);
        (counted, uncounted > UNCOUNTED_MAX || is_waiting)
    }

    /// Completes one read. Cancel safe, and it must be cancelled when the dispatcher changes.
    pub(super) async fn step(&mut self, dispatcher: &mut Dispatcher) -> Result<(), Failure> {
        self.share.set(dispatcher.buffer.size().bytes);
        if self.running.is_none() {
            self.running = Some(maybe_done(self.next(dispatcher).await?));
        }
        self.advance().await;
        let Some(MaybeDone::Done(outcome)) = self.running.take() else { unreachable!("the read has ended") };
        let (found, started) = outcome?;
        match found {
            Found::Page(shard, page) => self.add_page(dispatcher, shard, page, started),
            Found::CaughtUp(_, events, _) if self.must_await_memory(&events) => {}
            Found::CaughtUp(id, mut events, next) => {
                events.iter_mut().for_each(|event| event.timestamp = self.known_or_now(event.timestamp));
                self.deleted += dispatcher.add_caught_up(id, events, next, started);
            }
            Found::Count(shard, count) => {
                let positions = count.reached.0 - self.known_to(&dispatcher.buffer, shard).0;
                self.deleted += if self.reader.has_filter() { count.deleted } else { positions - count.events };
                self.shards[shard].backlog.count(count.reached, count.events);
                self.count_at = self.reader.core.limits.group_memory.next_count(started).max(started + EMPTY_POLL_PAUSE);
            }
            Found::Rechecked(rechecked) => {
                self.add_rechecked(dispatcher, rechecked);
                self.count_at = self.reader.core.limits.group_memory.next_count(started);
            }
        }
        self.share.set(dispatcher.buffer.size().bytes);
        // Starts the next read now, so that a storage thread works on it while this one handles batches and answers.
        self.running = self.next(dispatcher).now_or_never().transpose()?.map(maybe_done);
        self.advance().now_or_never();
        Ok(())
    }

    /// Runs the present read to its end, and keeps its result for [`Self::step`].
    async fn advance(&mut self) {
        if let Some(read) = &mut self.running {
            read.await;
        }
    }

    /// Waits until the node's read budget allows another step. The current read continues, because it may be the one that ends
    /// the budget's pause.
    pub(super) async fn wait_for_budget(&mut self) {
        let mut allowed = std::pin::pin!(self.reader.core.limits.read_budgets.follows.wait());
        tokio::select! {
            biased;
            () = &mut allowed => {}
            () = self.advance() => allowed.await,
        }
    }

    /// Whether events must be dropped and read again later, because neither the group's share nor the node has room for them.
    fn must_await_memory<'e>(&mut self, events: impl IntoIterator<Item = &'e Event>) -> bool {
        self.awaits_memory = self.reader.core.limits.group_memory.is_exhausted()
            && events.into_iter().map(Event::bytes).sum::<usize>() > self.share.limit().max(OVERSIZED_BYTES);
        self.awaits_memory
    }

    /// An event whose time is unknown lags from now on.
    fn known_or_now(&self, time: Timestamp) -> Timestamp {
        if time.is_known() { time } else { self.reader.core.clock.now() }
    }

    /// Runs a read when the node's budget allows it.
    fn admitted(&self, read: impl Future<Output = Result<Found, Failure>> + Send + 'a) -> Read<'a> {
        let memory = &self.reader.core.limits.group_memory;
        Box::pin(async move {
            let (_permit, started) = (memory.admit_read().await, Instant::now());
            Ok((read.await?, started))
        })
    }

    /// Waits until there is something to read.
    async fn next(&mut self, dispatcher: &mut Dispatcher) -> Result<Read<'a>, Failure> {
        if self.is_rechecking(dispatcher) {
            sleep_until(self.count_at).await;
            if let Some(read) = self.next_recheck(dispatcher) {
                return Ok(read);
            }
        }
        let (reader, shards, buffer) = (self.reader, &self.reader.core.shards, &dispatcher.buffer);
        let is_delivering = dispatcher.is_delivering();
        self.awaits_memory &= reader.core.limits.group_memory.is_exhausted();
        let room = if self.awaits_memory { 0 } else { self.share.limit().saturating_sub(buffer.size().bytes) };
        // An event takes more memory than its encoding.
        let size = Size { events: (room / 1_024).clamp(16, PAGE.events), bytes: (room / 2).clamp(4_096, PAGE.bytes) };
        if let Some((id, hold)) = buffer.next_to_catch_up().filter(|_| is_delivering && room > 0) {
            let (id, from, positions) = (id.clone(), hold.number, buffer.waiting_positions(hold));
            // Most likely the write fails again, and the rest would be dropped.
            let size = if hold.failing_to.is_some() { Size { events: size.events.min(64), ..size } } else { size };
            return Ok(self.admitted(async move {
                reader.journal(&id, from, positions, size).await.map(|(events, next)| Found::CaughtUp(id, events, next))
            }));
        }
        let is_due = |shard: usize| {
            let (reads, known_to) = (&self.shards[shard], self.known_to(buffer, shard));
            let reads_page = if is_delivering { room > 0 } else { reads.next_time.is_none() };
            let counts = reader.has_filter() || (!is_delivering && known_to < reads.doubtful_to);
            let (at, after) = if reads_page { (reads.next_at, buffer.cursor(shard)) } else { (self.count_at, known_to) };
            async move {
                if !reads_page && !counts {
                    std::future::pending::<()>().await;
                }
                sleep_until(at).await;
                let mut newest = shards[shard].store().newest_position();
                newest
                    .wait_for(|newest| *newest > after)
                    .await
                    .map(|_| (shard, after, reads_page))
                    .map_err(|_| rpc_error::stopping())
            }
            .boxed()
        };
        let any_due = select_all((0..shards.len()).map(|step| (self.turn + step) % shards.len()).map(is_due));
        let (shard, after, reads_page) = any_due.await.0?;
        self.turn = shard + 1;
        Ok(self.admitted(async move {
            Ok(match reads_page {
                true => Found::Page(shard, reader.page(&shards[shard], after, size).await?),
                false => Found::Count(shard, reader.count(&shards[shard], after, PositionsRead::ALL.to).await?),
            })
        }))
    }

    fn add_page(&mut self, dispatcher: &mut Dispatcher, shard: usize, mut page: Page, started: Instant) {
        page.events.iter_mut().for_each(|(_, event)| event.timestamp = self.known_or_now(event.timestamp));
        let keeps_events = dispatcher.is_delivering() && !self.must_await_memory(page.events.iter().map(|(_, event)| event));
        let (known_to, reads) = (self.known_to(&dispatcher.buffer, shard), &mut self.shards[shard]);
        let is_kept = |(id, event): &(PersistenceId, Event)| dispatcher.buffer.takes(id, event.position);
        let cut = (!keeps_events).then(|| page.events.iter().position(is_kept)).flatten();
        reads.next_time = cut.map(|cut| page.events[cut].1.timestamp);
        if let Some(cut) = cut {
            (page.reached, page.is_at_end) = (Position(page.events[cut].1.position.0 - 1), false);
            page.events.truncate(cut);
        }

        // Up to `known_to`, the backlog finds the deletions.
        let is_new = |position: &Position| (known_to.0 + 1..=page.reached.0).contains(&position.0);
        let positions = || page.events.iter().map(|(_, event)| event.position);
        self.deleted += match self.reader.has_filter() {
            true => page.deleted.iter().copied().filter(is_new).count() as u64,
            false => page.reached.0.saturating_sub(known_to.0) - positions().filter(is_new).count() as u64,
        };
        self.deleted = self.deleted.saturating_add_signed(reads.backlog.read(positions(), page.reached));
        if page.is_at_end {
            reads.at_end = Some(started);
            reads.next_at = Instant::now()
                + match page.events.len() {
                    0 => EMPTY_POLL_PAUSE,
                    1..BUSY_PAGE_EVENTS => POLL_PAUSE,
                    _ => BUSY_POLL_PAUSE,
                };
        }
        dispatcher.add_page(shard, page.events, page.reached, started);
    }
}

/// Does not wait for the timer's next tick if the time has come.
async fn sleep_until(at: Instant) {
    if at > Instant::now() {
        tokio::time::sleep_until(at).await;
    }
}
