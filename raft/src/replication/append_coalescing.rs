//! Append coalescing: followers outside the fastest quorum receive their entries in larger, delayed batches.
//!
//! A round trip costs both sides about the same for one small entry as for twenty: two messages, their wake-ups and an fsync.
//! While commits are fast without a follower, its stream pauses after each request, and openraft merges the entries that arrive
//! meanwhile into one request. Nothing is dropped, changed or acknowledged here: to Raft it is only a slower link.
//!
//! Invariants
//! - A follower is delayed only if its newest entries were committed before it stored them. The quorum of the last commit is
//!   therefore never delayed, and a follower that responds before one of its members takes that member's place.
//! - A follower that is catching up is not delayed: a pause follows only a request that reaches the end of the log.
//! - A pause never exceeds its bound. All pauses end when a commit is late, when entries stop arriving, or on a
//!   [flush](AppendCoalescer::flush). No follower is then delayed for [`FAST_COMMITS_MIN`] commits.
//! - A pause delays a commit by at most half the bound plus one timer tick.
//! - A stream that a commit wakes and that has no entries to send yields first, so that client responses leave before it.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use openraft::Instant as _;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;

use crate::runtime::{self, NodeInstant};
use crate::type_config::Types;

/// Consecutive fast commits required before coalescing starts. If commits are occasionally slow, racing two followers is worth
/// more.
const FAST_COMMITS_MIN: u32 = 8;
/// The streak resets after this many, so that followers race on equal terms. With larger batches to store, the faster follower
/// might otherwise never win again.
const FAST_COMMITS_MAX: u32 = 512;
/// A commit is fast if this many like it fit into one pause. Fewer would save little.
const COMMITS_PER_PAUSE_MIN: u32 = 4;
/// A larger append ends the streak: its bytes cost more than its round trip, and a delayed follower would have much to fetch when
/// it is needed again.
const APPEND_BYTES_MAX: usize = 32 * 1024;

/// One shard's commit timing, shared by all its append streams. The default value never delays.
#[derive(Default)]
pub(crate) struct AppendCoalescer {
    pause_max: Duration,
    commits: Mutex<Commits>,
    /// Wakes paused streams to recheck.
    changed: Notify,
}

#[derive(Default)]
struct Commits {
    /// The end of the log.
    last: Option<Appended>,
    /// The commit index.
    committed: Option<u64>,
    /// The one entry whose commit is being timed.
    timed: Option<Appended>,
    fast_streak: u32,
}

#[derive(Clone, Copy)]
struct Appended {
    index: u64,
    /// After this instant its commit is late, and so is the next entry.
    late_at: NodeInstant,
}

impl AppendCoalescer {
    /// Streams pause for at most `pause_max`. Zero disables coalescing.
    pub fn new(pause_max: Duration) -> Self {
        Self { pause_max, ..Self::default() }
    }

    /// Records an append of `bytes` that ends at `index`.
    pub fn appended(&self, index: u64, bytes: usize) {
        let (mut commits, now) = (self.commits(), NodeInstant::now());
        // Sparse entries leave nothing to batch, and their writer may be waiting to read the last one on a follower.
        if bytes > APPEND_BYTES_MAX || commits.last.is_some_and(|last| last.late_at <= now) {
            self.end_streak(&mut commits);
        }
        let appended = Appended { index, late_at: now + self.pause_max / COMMITS_PER_PAUSE_MIN };
        commits.last = Some(appended);
        // A timed entry at or after the new end was truncated.
        commits.timed = commits.timed.filter(|timed| timed.index < index).or(Some(appended));
    }

    /// Records the new commit index.
    pub fn committed(&self, index: u64) {
        let mut commits = self.commits();
        commits.committed = Some(index);
        let Some(timed) = commits.timed.filter(|timed| timed.index <= index) else { return };
        commits.fast_streak += 1;
        if timed.late_at <= NodeInstant::now() || commits.fast_streak == FAST_COMMITS_MAX {
            self.end_streak(&mut commits);
        }
        commits.timed = commits.last.filter(|last| last.index > index);
    }

    /// Ends all pauses, because a caller is waiting for a follower.
    pub fn flush(&self) {
        self.end_streak(&mut self.commits());
    }

    /// Wraps one follower's request stream with pauses. Its acknowledgements must be reported to the second value.
    pub fn stream<S>(self: &Arc<Self>, requests: S) -> (Pausing<S>, Acks) {
        let follower = Arc::new(Follower { coalescer: self.clone(), is_outrun: AtomicBool::new(false) });
        (
            Pausing { requests, follower: follower.clone(), pause: None, sent: None, committed: None },
            Acks { follower, stored: None },
        )
    }

    fn end_streak(&self, commits: &mut Commits) {
        if std::mem::take(&mut commits.fast_streak) >= FAST_COMMITS_MIN {
            self.changed.notify_waiters();
        }
    }

    fn commits(&self) -> MutexGuard<'_, Commits> {
        self.commits.lock().expect("lock is not poisoned")
    }
}

/// State shared by the request and response halves of a stream.
struct Follower {
    coalescer: Arc<AppendCoalescer>,
    /// Whether the newest entries that the follower stored were committed without it.
    is_outrun: AtomicBool,
}

impl Follower {
    fn may_delay(&self, commits: &Commits) -> bool {
        self.is_outrun.load(Ordering::Relaxed) && commits.fast_streak >= FAST_COMMITS_MIN
    }

    /// The pause, if any, after a request whose last entry is `sent`.
    fn pause_after(self: &Arc<Self>, sent: u64) -> Option<BoxFuture<'static, ()>> {
        let commits = self.coalescer.commits();
        let pauses = self.may_delay(&commits) && commits.last.is_some_and(|last| last.index == sent);
        pauses.then(|| self.clone().pause_until(NodeInstant::now() + self.coalescer.pause_max).boxed())
    }

    async fn pause_until(self: Arc<Self>, end: NodeInstant) {
        loop {
            let changed = self.coalescer.changed.notified();
            let Some(time) = self.time_to_next_check(end) else { return };
            tokio::select! {
                biased;
                () = changed => {}
                () = runtime::sleep(time) => {}
            }
        }
    }

    /// The time until a commit or the next entry could be late, or the pause ends. `None` if the pause is over.
    fn time_to_next_check(&self, end: NodeInstant) -> Option<Duration> {
        let (commits, now) = (self.coalescer.commits(), NodeInstant::now());
        let check_at = commits.timed.or(commits.last)?.late_at.min(end);
        (self.may_delay(&commits) && now < check_at).then(|| check_at - now)
    }
}

/// Tracks one follower's acknowledgements.
pub(crate) struct Acks {
    follower: Arc<Follower>,
    stored: Option<u64>,
}

impl Acks {
    /// Records that the follower stored the log up to `index`. Call this before notifying openraft, which may commit on it.
    pub fn stored(&mut self, index: u64) {
        // The response to a commit notification always follows that commit, whichever quorum made it.
        if self.stored.replace(index) == Some(index) {
            return;
        }
        let coalescer = &self.follower.coalescer;
        let is_outrun = coalescer.commits().committed >= Some(index);
        if self.follower.is_outrun.swap(is_outrun, Ordering::Relaxed) && !is_outrun {
            coalescer.changed.notify_waiters();
        }
    }
}

/// See [`AppendCoalescer::stream`].
pub(crate) struct Pausing<S> {
    requests: S,
    follower: Arc<Follower>,
    pause: Option<BoxFuture<'static, ()>>,
    /// The index of the last entry sent.
    sent: Option<u64>,
    /// The commit index at the last poll.
    committed: Option<u64>,
}

impl<S> Pausing<S> {
    /// Whether the commit index advanced since the last poll and no entry is waiting, so that the next request can only be a
    /// commit notification.
    fn has_only_commit(&mut self) -> bool {
        let commits = self.follower.coalescer.commits();
        let has_new_commit = std::mem::replace(&mut self.committed, commits.committed) != commits.committed;
        has_new_commit && commits.last.is_some_and(|last| Some(last.index) == self.sent)
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Pausing<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(context));
            self.pause = None;
        }
        if self.has_only_commit() {
            ready!(pin!(tokio::task::yield_now()).poll(context));
        }
        let request = ready!(self.requests.poll_next_unpin(context));
        if let Some(last) = request.as_ref().and_then(|request| request.entries.last()) {
            self.sent = Some(last.log_id.index);
            self.pause = self.follower.pause_after(last.log_id.index);
        }
        Poll::Ready(request)
    }
}

#[cfg(test)]
mod tests;
