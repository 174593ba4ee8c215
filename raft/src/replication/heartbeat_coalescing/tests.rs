//! Rounds of reads against followers that are sent their heartbeats as openraft does it: one at a time, and the newest next.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const PAUSE: Duration = Duration::from_millis(100);
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(3);
/// Longer than a heartbeat is waited for.
const SILENT: Duration = Duration::from_secs(60);
const HEARTBEAT: Duration = Duration::from_millis(300);
const ROUNDS: usize = 500;

#[derive(Clone, Default)]
struct Peer {
    round_trip: Duration,
    heard: usize,
    /// The newest round that it has answered.
    answered: u64,
}

/// Node 0 leads; the followers are the nodes from 1 on, the voters first.
struct Shard {
    beats: Arc<TrailingBeats>,
    voters: usize,
    round: watch::Sender<u64>,
    peers: watch::Sender<Vec<Peer>>,
    _workers: JoinSet<()>,
}

impl Shard {
    fn new(voters: usize, round_trips: &[Duration]) -> Self {
        let beats = Arc::new(TrailingBeats::new(PAUSE));
        beats.begin_anew((0..voters as u64).map(NodeId).collect());
        let (round, peers) = (watch::Sender::new(0), watch::Sender::new(vec![Peer::default(); round_trips.len()]));
        let workers = (0..round_trips.len()).map(|index| work(beats.clone(), index, round.subscribe(), peers.clone())).collect();
        let shard = Self { beats, voters, round, peers, _workers: workers };
        shard.delay(round_trips);
        shard
    }

    fn delay(&self, round_trips: &[Duration]) {
        self.peers.send_modify(|peers| peers.iter_mut().zip(round_trips).for_each(|(peer, time)| peer.round_trip = *time));
    }

    /// How long it takes.
    async fn read(&self) -> Duration {
        let begun = Instant::now();
        self.round.send_modify(|round| *round += 1);
        let round = *self.round.borrow();
        let answered = |peers: &[Peer]| peers[..self.voters - 1].iter().filter(|peer| peer.answered >= round).count();
        self.peers.subscribe().wait_for(|peers| answered(peers) >= self.voters / 2).await.expect("they are there");
        begun.elapsed()
    }

    async fn slowest_read(&self) -> Duration {
        let mut slowest = Duration::ZERO;
        for _ in 0..ROUNDS {
            slowest = slowest.max(self.read().await);
        }
        slowest
    }

    /// Which followers hear of less than a tenth of the rounds, and the slowest read, once they have found their places.
    async fn settled(&self) -> (Vec<usize>, Duration) {
        self.slowest_read().await;
        self.peers.send_modify(|peers| peers.iter_mut().for_each(|peer| peer.heard = 0));
        let slowest = self.slowest_read().await;
        let trailing = (1..).zip(self.peers.borrow().clone()).filter(|(_, peer)| peer.heard < ROUNDS / 10);
        (trailing.map(|(id, _)| id).collect(), slowest)
    }
}

async fn work(beats: Arc<TrailingBeats>, index: usize, mut rounds: watch::Receiver<u64>, peers: watch::Sender<Vec<Peer>>) {
    while rounds.changed().await.is_ok() {
        let round = *rounds.borrow_and_update();
        let heartbeat = async {
            peers.send_modify(|peers| peers[index].heard += 1);
            let round_trip = peers.borrow()[index].round_trip;
            sleep(round_trip).await;
            Ok::<_, ()>(())
        };
        if timeout(HEARTBEAT, beats.send(NodeId(index as u64 + 1), heartbeat)).await.is_ok() {
            peers.send_modify(|peers| peers[index].answered = round);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn as_many_trail_as_a_quorum_can_spare_and_no_read_waits_for_them() {
    for (voters, spare) in [(2, 0), (3, 1), (4, 1), (5, 2)] {
        let (trailing, slowest) = Shard::new(voters, &vec![NEAR; voters - 1]).settled().await;
        assert_eq!((trailing.len(), slowest), (spare, NEAR), "of {voters} voters");
    }
}

#[tokio::test(start_paused = true)]
async fn the_far_one_trails_also_after_they_have_changed_places() {
    let shard = Shard::new(3, &[NEAR, FAR]);
    assert_eq!(shard.settled().await, (vec![2], NEAR));
    shard.delay(&[FAR, NEAR]);
    assert_eq!(shard.settled().await, (vec![1], NEAR));
}

#[tokio::test(start_paused = true)]
async fn a_learner_trails_and_stands_in_for_nobody() {
    assert_eq!(Shard::new(2, &[FAR, FAR]).settled().await, (vec![2], FAR));
}

#[tokio::test(start_paused = true)]
async fn when_the_follower_of_the_quorum_falls_silent_one_read_waits_for_one_pause() {
    for reads_before in 0..60 {
        let shard = Shard::new(3, &[NEAR, FAR]);
        shard.settled().await;
        for _ in 0..reads_before {
            shard.read().await;
        }
        shard.delay(&[SILENT, FAR]);
        let first = shard.read().await;
        assert!(first <= PAUSE + 2 * FAR, "{first:?} after {reads_before}");
        assert_eq!(shard.slowest_read().await, FAR, "after {reads_before}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_that_comes_alone_asks_all_at_once() {
    let shard = Shard::new(3, &[NEAR, FAR]);
    shard.settled().await;
    sleep(3 * PAUSE).await;
    shard.delay(&[SILENT, FAR]);
    assert_eq!(shard.read().await, FAR);
}

#[tokio::test(start_paused = true)]
async fn nobody_trails_while_voters_change() {
    let shard = Shard::new(3, &[NEAR, NEAR]);
    shard.settled().await;
    shard.beats.begin_anew(BTreeSet::new());
    assert_eq!(shard.settled().await, (vec![], NEAR));
}
