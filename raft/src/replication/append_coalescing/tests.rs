use futures::channel::mpsc;
use openraft::EntryPayload;
use tokio::time::{Instant, sleep};

use super::*;
use crate::type_config::{Ballot, RaftEntry, log_id};

const PAUSE: Duration = Duration::from_millis(80);
const QUICK: Duration = Duration::from_millis(20);
const MOMENT: Duration = Duration::from_millis(3);

/// A leader's log, and its stream to one follower.
struct Leader {
    trailing: Arc<Trailing>,
    last: u64,
    answers: Answers,
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Types>>,
    /// When each request has left.
    left: mpsc::UnboundedReceiver<Instant>,
}

impl Leader {
    /// One whose commits were quick without the follower.
    fn ahead(pause_max: Duration) -> Self {
        let trailing = Arc::new(Trailing::new(pause_max));
        let ((requests, made), (leaves, left)) = (mpsc::unbounded(), mpsc::unbounded());
        let (pausing, answers) = trailing.stream(made);
        tokio::spawn(pausing.map(|_| Ok(Instant::now())).forward(leaves));
        let mut leader = Self { trailing, last: 0, answers, requests, left };
        leader.commit_quickly(QUICK_COMMITS_MIN);
        leader.answers.stored(leader.last);
        leader
    }

    fn append(&mut self, bytes: usize) {
        self.last += 1;
        self.trailing.appended(self.last, bytes);
    }

    fn commit_quickly(&mut self, count: u32) {
        for _ in 0..count {
            self.append(1);
            self.trailing.committed(self.last);
        }
    }

    fn send(&self, index: Option<u64>) {
        let entries = Vec::from_iter(index.map(|index| RaftEntry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank }));
        let request = AppendEntriesRequest { vote: Ballot::new_committed(1, 1), prev_log_id: None, entries, leader_commit: None };
        self.requests.unbounded_send(request).expect("the stream goes on");
    }

    /// How long the stream pauses behind a request up to this index, where something happens a moment after that has left.
    async fn pause_behind(&mut self, index: u64, meanwhile: impl AsyncFnOnce(&mut Self)) -> Duration {
        self.send(Some(index));
        self.send(None);
        let first = self.left.next().await.expect("it leaves");
        sleep(MOMENT).await;
        meanwhile(self).await;
        self.left.next().await.expect("it leaves") - first
    }

    /// The same at the end of the log, while nothing happens.
    async fn pause(&mut self) -> Duration {
        self.pause_behind(self.last, async |_| ()).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_outrun_trails_by_the_bound_while_entries_come() {
    let writes_on = async |leader: &mut Leader| {
        for _ in 0..50 {
            leader.commit_quickly(1);
            sleep(MOMENT).await;
        }
    };
    for bound in [PAUSE, Duration::ZERO] {
        let mut leader = Leader::ahead(bound);
        assert_eq!(leader.pause_behind(leader.last, writes_on).await, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn nobody_trails_where_entries_are_few() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause().await, QUICK);
    leader.commit_quickly(1);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn followers_race_on_equal_terms_now_and_then() {
    let mut leader = Leader::ahead(PAUSE);
    let fills_the_row = async |leader: &mut Leader| leader.commit_quickly(QUICK_COMMITS_MAX - QUICK_COMMITS_MIN);
    assert_eq!(leader.pause_behind(leader.last, fills_the_row).await, MOMENT);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_catches_up_does_not_trail() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause_behind(leader.last - 1, async |_| ()).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_answers_before_the_commit_trails_no_more_nor_for_its_answer_to_the_news() {
    let mut leader = Leader::ahead(PAUSE);
    leader.append(1);
    assert_eq!(leader.pause_behind(leader.last, async |leader| leader.answers.stored(leader.last)).await, MOMENT);
    leader.trailing.committed(leader.last);
    leader.answers.stored(leader.last);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_late_commit_ends_the_pause_and_none_follows_before_a_row_of_quick_ones() {
    let mut leader = Leader::ahead(PAUSE);
    let none_is_committed = async |leader: &mut Leader| {
        for _ in 0..10 {
            leader.append(1);
            sleep(MOMENT).await;
        }
    };
    assert_eq!(leader.pause_behind(leader.last, none_is_committed).await, MOMENT + QUICK);
    assert_eq!(leader.pause().await, Duration::ZERO);
    leader.trailing.committed(leader.last);
    leader.commit_quickly(QUICK_COMMITS_MIN - 1);
    assert_eq!(leader.pause().await, Duration::ZERO);
    leader.commit_quickly(1);
    assert_eq!(leader.pause().await, QUICK);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_not_timed_itself_waits_less_than_half_the_bound() {
    let mut leader = Leader::ahead(PAUSE);
    let second_is_not_committed = async |leader: &mut Leader| {
        leader.append(1);
        leader.append(1);
        sleep(QUICK - MOMENT).await;
        leader.append(1);
        leader.trailing.committed(leader.last - 2);
    };
    assert!(leader.pause_behind(leader.last, second_is_not_committed).await - MOMENT < PAUSE / 2);
}

#[tokio::test(start_paused = true)]
async fn a_read_on_a_follower_ends_the_pause() {
    let mut leader = Leader::ahead(PAUSE);
    assert_eq!(leader.pause_behind(leader.last, async |leader| leader.trailing.hurry()).await, MOMENT);
    assert_eq!(leader.pause().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn nobody_trails_behind_large_entries() {
    for (bytes, pause) in [(APPEND_BYTES_MAX, QUICK), (APPEND_BYTES_MAX + 1, Duration::ZERO)] {
        let mut leader = Leader::ahead(PAUSE);
        leader.append(bytes);
        leader.trailing.committed(leader.last);
        assert_eq!(leader.pause().await, pause);
    }
}

#[tokio::test(start_paused = true)]
async fn news_of_a_commit_waits_for_the_tasks_that_are_ready_and_entries_do_not() {
    for has_entries in [false, true] {
        let mut leader = Leader::ahead(Duration::ZERO);
        leader.append(1);
        leader.send(Some(leader.last));
        leader.left.next().await.expect("it leaves");
        leader.trailing.committed(leader.last);
        if has_entries {
            leader.append(1);
        }
        leader.send(has_entries.then_some(leader.last));
        let next_task = tokio::spawn(async move { (leader.left.next().now_or_never().is_some(), leader) });
        let (has_left, mut leader) = next_task.await.expect("no panic");
        assert_eq!(has_left, has_entries);
        if !has_left {
            let now = Instant::now();
            assert_eq!(leader.left.next().await, Some(now), "it waits for no time");
        }
    }
}
