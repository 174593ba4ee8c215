//! Commit piggybacking: a commit notification is delayed briefly, so that the next append can carry it.
//!
//! openraft announces each commit immediately, in an empty append if no entries are waiting. For a writer that waits for each
//! response, that is a second round trip to every follower per write, and it leaves before the client's response. Only reads on
//! followers wait for it, and linearizable ones flush it.
//!
//! Invariants
//! - A request with entries is never held. It replaces the held notification and carries a commit index at least as new. openraft
//!   accepts one response for both, because it counts by log id.
//! - Provided that the stream is polled, a notification is sent within [`COMMIT_HELD_MAX`] plus one timer tick, and before the
//!   stream ends. It is sent immediately on a [flush](CommitPiggyback::flush), including a flush since the previous notification.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Sleep;
use tokio_stream::wrappers::WatchStream;

use crate::limits::COMMIT_HELD_MAX;
use crate::runtime;
use crate::type_config::Types;

type Append = AppendEntriesRequest<Types>;

/// Delays one shard's commit notifications to all its followers.
#[derive(Default)]
pub(crate) struct CommitPiggyback {
    flush: watch::Sender<()>,
}

impl CommitPiggyback {
    /// Sends held notifications now, because a read is waiting on a follower.
    pub fn flush(&self) {
        self.flush.send_replace(());
    }

    /// Wraps one follower's request stream, holding back commit notifications for entries to carry.
    pub fn wrap<S: Stream<Item = Append> + Unpin>(&self, requests: S) -> Piggybacked<S> {
        Piggybacked {
            requests: requests.fuse(),
            held: None,
            timer: None,
            flush: WatchStream::from_changes(self.flush.subscribe()),
        }
    }
}

/// See [`CommitPiggyback::wrap`].
pub(crate) struct Piggybacked<S: Stream> {
    requests: Fuse<S>,
    held: Option<Append>,
    /// Fires when the held notification is due. Reused, because creating a timer costs more than resetting one.
    timer: Option<Pin<Box<Sleep>>>,
    flush: WatchStream<()>,
}

impl<S: Stream<Item = Append> + Unpin> Piggybacked<S> {
    fn hold(&mut self, notification: Append) {
        if self.held.replace(notification).is_some() {
            // Keep the older notification's deadline.
            return;
        }
        let until = runtime::deadline_after(COMMIT_HELD_MAX);
        match &mut self.timer {
            Some(timer) => timer.as_mut().reset(until),
            None => self.timer = Some(Box::pin(tokio::time::sleep_until(until))),
        }
    }

    /// Whether the held notification is due. Otherwise registers this task to be woken when it is.
    fn poll_due(&mut self, context: &mut Context<'_>) -> bool {
        let is_late = self.timer.as_mut().is_none_or(|timer| timer.as_mut().poll(context).is_ready());
        is_late || self.flush.poll_next_unpin(context).is_ready()
    }
}

impl<S: Stream<Item = Append> + Unpin> Stream for Piggybacked<S> {
    type Item = Append;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Append>> {
        loop {
            match self.requests.poll_next_unpin(context) {
                Poll::Ready(Some(notification)) if notification.entries.is_empty() => self.hold(notification),
                Poll::Ready(Some(request)) => {
                    self.held = None;
                    return Poll::Ready(Some(request));
                }
                Poll::Ready(None) => return Poll::Ready(self.held.take()),
                Poll::Pending => break,
            }
        }
        if self.held.is_some() && self.poll_due(context) { Poll::Ready(self.held.take()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::EntryPayload;
    use tokio::sync::mpsc;
    use tokio::time::Instant;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::type_config::{RaftEntry, Vote, log_id};

    /// The input and output of one follower's stream.
    struct Follower {
        commits: CommitPiggyback,
        requests: Option<mpsc::UnboundedSender<Append>>,
        output: Piggybacked<UnboundedReceiverStream<Append>>,
    }

    impl Follower {
        fn new() -> Self {
            let (requests, input) = mpsc::unbounded_channel();
            let commits = CommitPiggyback::default();
            let output = commits.wrap(UnboundedReceiverStream::new(input));
            Self { commits, requests: Some(requests), output }
        }

        fn send(&self, request: Append) {
            self.requests.as_ref().expect("the stream has not ended").send(request).expect("the receiver is alive");
        }

        /// The next request sent, and how long that took.
        async fn next(&mut self) -> (Option<Append>, Duration) {
            let start = Instant::now();
            (self.output.next().await, start.elapsed())
        }

        /// Polls the stream and asserts that it sends nothing.
        async fn assert_nothing_sent(&mut self) {
            let soon = tokio::time::timeout(Duration::from_micros(1), self.output.next()).await;
            assert!(soon.is_err(), "{:?} was sent immediately", soon.unwrap());
        }
    }

    /// A commit notification after entries up to `previous`.
    fn notification(previous: u64, committed: u64) -> Append {
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, 1, previous)),
            entries: Vec::new(),
            leader_commit: Some(log_id(1, 1, committed)),
        }
    }

    fn entry(index: u64, committed: u64) -> Append {
        let entries = vec![RaftEntry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank }];
        Append { entries, ..notification(index - 1, committed) }
    }

    fn committed(request: Option<&Append>) -> u64 {
        request.and_then(|request| request.leader_commit).expect("a request with a commit index was sent").index
    }

    #[tokio::test(start_paused = true)]
    async fn entries_are_sent_immediately_and_replace_a_held_commit() {
        let mut follower = Follower::new();
        follower.send(notification(4, 4));
        follower.assert_nothing_sent().await;
        follower.send(entry(5, 4));
        let (sent, waited) = follower.next().await;
        assert_eq!((sent.map(|request| request.entries.len()), waited), (Some(1), Duration::ZERO));
        tokio::time::sleep(COMMIT_HELD_MAX * 3).await;
        follower.assert_nothing_sent().await;
    }

    #[tokio::test(start_paused = true)]
    async fn commit_without_entries_is_sent_within_its_bound() {
        let mut follower = Follower::new();
        for round in 1..4 {
            follower.send(notification(round, round));
            let (sent, waited) = follower.next().await;
            assert_eq!(committed(sent.as_ref()), round);
            assert!(waited > Duration::ZERO && waited <= COMMIT_HELD_MAX + Duration::from_millis(1), "{waited:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn newer_commit_replaces_the_held_one_and_keeps_its_deadline() {
        let mut follower = Follower::new();
        let start = Instant::now();
        let mut last = 0;
        let sent = loop {
            last += 1;
            follower.send(notification(9, last));
            tokio::select! {
                sent = follower.output.next() => break sent,
                () = tokio::time::sleep(COMMIT_HELD_MAX / 2) => {}
            }
        };
        assert!(start.elapsed() <= COMMIT_HELD_MAX * 2, "{:?}", start.elapsed());
        assert_eq!(committed(sent.as_ref()), last);
    }

    #[tokio::test(start_paused = true)]
    async fn flush_sends_the_held_commit() {
        let mut follower = Follower::new();
        follower.send(notification(4, 4));
        follower.assert_nothing_sent().await;
        follower.commits.flush();
        let (sent, waited) = follower.next().await;
        assert_eq!((committed(sent.as_ref()), waited), (4, Duration::ZERO));
        follower.send(notification(4, 5));
        follower.assert_nothing_sent().await;
    }

    #[tokio::test(start_paused = true)]
    async fn flush_before_the_notification_also_sends_it_immediately() {
        let mut follower = Follower::new();
        let mut another = follower.commits.wrap(futures::stream::iter([notification(4, 4)]).chain(futures::stream::pending()));
        follower.assert_nothing_sent().await;
        follower.commits.flush();
        follower.send(notification(4, 4));
        let (sent, waited) = follower.next().await;
        assert_eq!((committed(sent.as_ref()), waited), (4, Duration::ZERO));
        let start = Instant::now();
        assert_eq!(committed(another.next().await.as_ref()), 4, "the flush applies to every follower");
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn held_commit_is_sent_before_the_stream_ends() {
        let mut follower = Follower::new();
        follower.send(notification(4, 4));
        follower.assert_nothing_sent().await;
        follower.requests = None;
        let (sent, waited) = follower.next().await;
        assert_eq!((committed(sent.as_ref()), waited), (4, Duration::ZERO));
        assert!(follower.next().await.0.is_none());
        assert!(follower.next().await.0.is_none(), "an ended stream stays ended");
    }
}
