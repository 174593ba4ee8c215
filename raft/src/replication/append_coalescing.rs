//! Followers that no commit waits for trail: they are sent their entries many at a time (decision 45).
//!
//! A round to a follower costs both sides much the same for one small entry as for twenty: two messages, their wake-ups, and a sync. While
//! commits are quick without it, the stream to a follower pauses after each request, and openraft makes one request of all that came meanwhile.
//! Nothing is dropped, changed or answered here: to consensus it is a slower link.
//!
//! Invariants
//! - Only a follower trails whose newest entries were committed before it had them. So those who made the last commit do not, whatever the
//!   quorum is; and one that answers before them takes their place.
//! - Who catches up does not trail: a pause follows only a request that reaches the end of the log.
//! - A pause ends after its bound at the latest. All pauses end when a commit is late, when no more entries come, or when somebody
//!   [hurries](Trailing::hurry) them; then nobody trails for [`QUICK_COMMITS_MIN`] commits.
//! - No commit waits for a pause longer than half the bound and a tick of the timer.
//! - A stream that a commit wakes, and that has no entries to send, lets the tasks that are ready go first: the answers are among them
//!   (decision 56).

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

/// So many commits in a row must have been quick before anybody trails: where they are slow now and then, the quicker of two followers is worth more.
const QUICK_COMMITS_MIN: u32 = 8;
/// After so many the row begins anew, so that followers race on equal terms: with many entries to store, the quicker one might never win again.
const QUICK_COMMITS_MAX: u32 = 512;
/// A commit is quick if so many of its kind fit into a pause: fewer would save little.
const COMMITS_PER_PAUSE_MIN: u32 = 4;
/// An append of more bytes ends the row of quick commits: its bytes cost more than its round, and whoever is needed again would have much to fetch.
const APPEND_BYTES_MAX: usize = 32 * 1024;

/// How one shard's commits go, for all its streams to followers. By default nobody trails.
#[derive(Default)]
pub(crate) struct Trailing {
    pause_max: Duration,
    commits: Mutex<Commits>,
    /// Has those who pause look again.
    changed: Notify,
}

#[derive(Default)]
struct Commits {
    /// The end of the log.
    last: Option<Appended>,
    /// The log index up to which it is committed.
    committed: Option<u64>,
    /// The entry whose commit is timed: one at a time.
    timed: Option<Appended>,
    quick_in_a_row: u32,
}

#[derive(Clone, Copy)]
struct Appended {
    index: u64,
    /// From then on its commit is late, and so is the next entry.
    late_at: NodeInstant,
}

impl Trailing {
    /// Of streams that pause for so long at most; zero: never.
    pub fn new(pause_max: Duration) -> Self {
        Self { pause_max, ..Self::default() }
    }

    /// The log has grown by so many bytes, and ends at this index now.
    pub fn appended(&self, index: u64, bytes: usize) {
        let (mut commits, now) = (self.commits(), NodeInstant::now());
        // Where entries are few there is nothing to gather, and their writer may be waiting to read the last one on a follower.
        if bytes > APPEND_BYTES_MAX || commits.last.is_some_and(|last| last.late_at <= now) {
            self.end_row(&mut commits);
        }
        let appended = Appended { index, late_at: now + self.pause_max / COMMITS_PER_PAUSE_MIN };
        commits.last = Some(appended);
        // One that is not before the new end was truncated.
        commits.timed = commits.timed.filter(|timed| timed.index < index).or(Some(appended));
    }

    /// The log is committed up to this index now.
    pub fn committed(&self, index: u64) {
        let mut commits = self.commits();
        commits.committed = Some(index);
        let Some(timed) = commits.timed.filter(|timed| timed.index <= index) else { return };
        commits.quick_in_a_row += 1;
        if timed.late_at <= NodeInstant::now() || commits.quick_in_a_row == QUICK_COMMITS_MAX {
            self.end_row(&mut commits);
        }
        commits.timed = commits.last.filter(|last| last.index > index);
    }

    /// Somebody waits for a follower: all pauses end.
    pub fn hurry(&self) {
        self.end_row(&mut self.commits());
    }

    /// The requests to one follower with their pauses, and what must be told of its answers.
    pub fn stream<S>(self: &Arc<Self>, requests: S) -> (Pausing<S>, Answers) {
        let follower = Arc::new(Follower { trailing: self.clone(), is_outrun: AtomicBool::new(false) });
        (
            Pausing { requests, follower: follower.clone(), pause: None, sent: None, committed: None },
            Answers { follower, stored: None },
        )
    }

    fn end_row(&self, commits: &mut Commits) {
        if std::mem::take(&mut commits.quick_in_a_row) >= QUICK_COMMITS_MIN {
            self.changed.notify_waiters();
        }
    }

    fn commits(&self) -> MutexGuard<'_, Commits> {
        self.commits.lock().expect("no one panics while holding it")
    }
}

/// What the two halves of a stream share.
struct Follower {
    trailing: Arc<Trailing>,
    /// Whether the newest entries that it has stored were committed without it.
    is_outrun: AtomicBool,
}

impl Follower {
    fn may_trail(&self, commits: &Commits) -> bool {
        self.is_outrun.load(Ordering::Relaxed) && commits.quick_in_a_row >= QUICK_COMMITS_MIN
    }

    /// The pause behind a request with entries up to this index, if there is one.
    fn pause_after(self: &Arc<Self>, sent: u64) -> Option<BoxFuture<'static, ()>> {
        let commits = self.trailing.commits();
        let pauses = self.may_trail(&commits) && commits.last.is_some_and(|last| last.index == sent);
        pauses.then(|| self.clone().pause_until(NodeInstant::now() + self.trailing.pause_max).boxed())
    }

    async fn pause_until(self: Arc<Self>, end: NodeInstant) {
        loop {
            let changed = self.trailing.changed.notified();
            let Some(time) = self.time_to_next_look(end) else { return };
            tokio::select! {
                biased;
                () = changed => {}
                () = runtime::sleep(time) => {}
            }
        }
    }

    /// Until a commit or the next entry can be late, or the pause ends; none if it is over.
    fn time_to_next_look(&self, end: NodeInstant) -> Option<Duration> {
        let (commits, now) = (self.trailing.commits(), NodeInstant::now());
        let look_at = commits.timed.or(commits.last)?.late_at.min(end);
        (self.may_trail(&commits) && now < look_at).then(|| look_at - now)
    }
}

/// What one follower has answered.
pub(crate) struct Answers {
    follower: Arc<Follower>,
    stored: Option<u64>,
}

impl Answers {
    /// It has stored the log up to this index. To be told before openraft is, which may commit by it.
    pub fn stored(&mut self, index: u64) {
        // The answer to news of a commit is behind that commit, whoever made it.
        if self.stored.replace(index) == Some(index) {
            return;
        }
        let trailing = &self.follower.trailing;
        let is_outrun = trailing.commits().committed >= Some(index);
        if self.follower.is_outrun.swap(is_outrun, Ordering::Relaxed) && !is_outrun {
            trailing.changed.notify_waiters();
        }
    }
}

/// See [`Trailing::stream`].
pub(crate) struct Pausing<S> {
    requests: S,
    follower: Arc<Follower>,
    pause: Option<BoxFuture<'static, ()>>,
    /// The log index of the last entry that has left.
    sent: Option<u64>,
    /// How far the log was committed when the requests were last looked at.
    committed: Option<u64>,
}

impl<S> Pausing<S> {
    /// Whether there has been a commit since the last look, and no entry waits: the next request can only be news of it.
    fn has_only_news(&mut self) -> bool {
        let commits = self.follower.trailing.commits();
        let has_news = std::mem::replace(&mut self.committed, commits.committed) != commits.committed;
        has_news && commits.last.is_some_and(|last| Some(last.index) == self.sent)
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Pausing<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(context));
            self.pause = None;
        }
        if self.has_only_news() {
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
