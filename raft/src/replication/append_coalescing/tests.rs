use futures::channel::mpsc;
use openraft::EntryPayload;
use tokio::time::{Instant, sleep};

use super::*;
use crate::type_config::{RaftEntry, Vote, log_id};

const PAUSE: Duration = Duration::from_millis(80);
const FAST: Duration = Duration::from_millis(20);
const MOMENT: Duration = Duration::from_millis(3);

/// A leader's log and its stream to one follower.
struct Leader {
    coalescer: Arc<AppendCoalescer>,
    last: u64,
    acks: Acks,
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Types>>,
    /// The send time of each request.
    sent_at: mpsc::UnboundedReceiver<Instant>,
}

impl Leader {
    /// A leader whose commits were fast without the follower.
    fn ahead(pause_max: Duration) -> Self {
        let coalescer = Arc::new(AppendCoalescer::new(pause_max));
        let ((requests, source), (sink, sent_at)) = (mpsc::unbounded(), mpsc::unbounded());
        let (pausing, acks) = coalescer.stream(source);
        tokio::spawn(pausing.map(|_| Ok(Instant::now())).forward(sink));
        let mut leader = Self { coalescer, last: 0, acks, requests, sent_at };
        leader.commit_fast(FAST_COMMITS_MIN);
        leader.acks.stored(leader.last);
        leader
    }

    fn append(&mut self, bytes: usize) {
        self.last += 1;
        self.coalescer.appended(self.last, bytes);
    }

    fn commit_fast(&mut self, count: u32) {
        for _ in 0..count {
            self.append(1);
            self.coalescer.committed(self.last);
        }
    }

    fn send(&self, index: Option<u64>) {
        let entries = Vec::from_iter(index.map(|index| RaftEntry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank }));
        let request = AppendEntriesRequest { vote: Vote::new_committed(1, 1), prev_log_id: None, entries, leader_commit: None };
        self.requests.unbounded_send(request).expect("the stream is open");
    }

    /// Measures the pause after a request up to `index`. `meanwhile` runs shortly after the request is sent.
    async fn pause_after(&mut self, index: u64, meanwhile: impl AsyncFnOnce(&mut Self)) -> Duration {
        self.send(Some(index));
        self.send(None);
        let first = self.sent_at.next().await.expect("a request is sent");
        sleep(MOMENT).await;
        meanwhile(self).await;
        self.sent_at.next().await.expect("a request is sent") - first
    }

    /// Measures the pause at the end of the log with no other activity.
    async fn pause(&mut self) -> Duration {
        self.pause_after(self.last, async |_| ()).await
    }
}

#[tokio::test(start_paused = true)]
async fn outrun_follower_is_delayed_by_the_bound_while_entries_arrive() {
    let writes_on = async |leader: &mut Leader| {
        for _ in 0..50 {
            leader.commit_fast(1);
            sleep(MOMENT).await;
        }
    };
    for bound in [PAUSE, Duration::ZERO] {
        let mut leader = Leader::ahead(bound);
        assert_eq!(leader.pause_after(leader.last, writes_on).await, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn sparse_entries_are_not_coalesced() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause().await, FAST);
    leader.commit_fast(1);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn streak_resets_so_that_followers_race_again() {
    let mut leader = Leader::ahead(PAUSE);
    let completes_streak = async |leader: &mut Leader| leader.commit_fast(FAST_COMMITS_MAX - FAST_COMMITS_MIN);
    assert_eq!(leader.pause_after(leader.last, completes_streak).await, MOMENT);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn catching_up_follower_is_not_delayed() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause_after(leader.last - 1, async |_| ()).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn follower_that_acks_before_the_commit_is_no_longer_delayed() {
    let mut leader = Leader::ahead(PAUSE);
    leader.append(1);
    assert_eq!(leader.pause_after(leader.last, async |leader| leader.acks.stored(leader.last)).await, MOMENT);
    leader.coalescer.committed(leader.last);
    leader.acks.stored(leader.last);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn late_commit_ends_the_pause_until_a_new_fast_streak() {
    let mut leader = Leader::ahead(PAUSE);
    let none_is_committed = async |leader: &mut Leader| {
        for _ in 0..10 {
            leader.append(1);
            sleep(MOMENT).await;
        }
    };
    assert_eq!(leader.pause_after(leader.last, none_is_committed).await, MOMENT + FAST);
    assert_eq!(leader.pause().await, Duration::ZERO);
    leader.coalescer.committed(leader.last);
    leader.commit_fast(FAST_COMMITS_MIN - 1);
    assert_eq!(leader.pause().await, Duration::ZERO);
    leader.commit_fast(1);
    assert_eq!(leader.pause().await, FAST);
}

#[tokio::test(start_paused = true)]
async fn untimed_entry_waits_less_than_half_the_bound() {
    let mut leader = Leader::ahead(PAUSE);
    let second_is_not_committed = async |leader: &mut Leader| {
        leader.append(1);
        leader.append(1);
        sleep(FAST - MOMENT).await;
        leader.append(1);
        leader.coalescer.committed(leader.last - 2);
    };
    assert!(leader.pause_after(leader.last, second_is_not_committed).await - MOMENT < PAUSE / 2);
}

#[tokio::test(start_paused = true)]
async fn follower_read_ends_the_pause() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause_after(leader.last, async |leader| leader.coalescer.flush()).await, MOMENT);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn large_entries_are_not_coalesced() {
    for (bytes, pause) in [(APPEND_BYTES_MAX, FAST), (APPEND_BYTES_MAX + 1, Duration::ZERO)] {
        let mut leader = Leader::ahead(PAUSE);
        leader.append(bytes);
        leader.coalescer.committed(leader.last);
        assert_eq!(leader.pause().await, pause);
    }
}

#[tokio::test(start_paused = true)]
async fn commit_notification_yields_to_ready_tasks_but_entries_do_not() {
    for has_entries in [false, true] {
        let mut leader = Leader::ahead(Duration::ZERO);
        leader.append(1);
        leader.send(Some(leader.last));
        leader.sent_at.next().await.expect("a request is sent");
        leader.coalescer.committed(leader.last);
        if has_entries {
            leader.append(1);
        }
        leader.send(has_entries.then_some(leader.last));
        let next_task = tokio::spawn(async move { (leader.sent_at.next().now_or_never().is_some(), leader) });
        let (was_sent, mut leader) = next_task.await.expect("no panic");
        assert_eq!(was_sent, has_entries);
        if !was_sent {
            let now = Instant::now();
            assert_eq!(leader.sent_at.next().await, Some(now), "yielding takes no time");
        }
    }
}
