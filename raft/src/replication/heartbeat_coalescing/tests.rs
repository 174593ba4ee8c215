//! Runs read index rounds against followers that get heartbeats as in openraft: one at a time, and the newest one next.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const PAUSE: Duration = Duration::from_millis(100);
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(3);
/// Longer than the heartbeat timeout.
const UNRESPONSIVE: Duration = Duration::from_secs(60);
const HEARTBEAT: Duration = Duration::from_millis(300);
const ROUNDS: usize = 500;

#[derive(Clone, Default)]
struct Peer {
    round_trip: Duration,
    received: usize,
    /// The newest round that it has responded to.
    acked: u64,
}

/// Node 0 is the leader. The followers are numbered from 1, voters first.
struct Shard {
    beats: Arc<HeartbeatCoalescer>,
    voters: usize,
    round: watch::Sender<u64>,
    peers: watch::Sender<Vec<Peer>>,
    _workers: JoinSet<()>,
}

impl Shard {
    fn new(voters: usize, round_trips: &[Duration]) -> Self {
        let beats = Arc::new(HeartbeatCoalescer::new(PAUSE));
        beats.reset((0..voters as u64).map(NodeId).collect());
        let (round, peers) = (watch::Sender::new(0), watch::Sender::new(vec![Peer::default(); round_trips.len()]));
        let workers = (0..round_trips.len()).map(|index| work(beats.clone(), index, round.subscribe(), peers.clone())).collect();
        let shard = Self { beats, voters, round, peers, _workers: workers };
        shard.delay(round_trips);
        shard
    }

    fn delay(&self, round_trips: &[Duration]) {
        self.peers.send_modify(|peers| peers.iter_mut().zip(round_trips).for_each(|(peer, time)| peer.round_trip = *time));
    }

    /// Runs one read and returns its latency.
    async fn read(&self) -> Duration {
        let start = Instant::now();
        self.round.send_modify(|round| *round += 1);
        let round = *self.round.borrow();
        let acked = |peers: &[Peer]| peers[..self.voters - 1].iter().filter(|peer| peer.acked >= round).count();
        self.peers.subscribe().wait_for(|peers| acked(peers) >= self.voters / 2).await.expect("the workers are running");
        start.elapsed()
    }

    async fn slowest_read(&self) -> Duration {
        let mut slowest = Duration::ZERO;
        for _ in 0..ROUNDS {
            slowest = slowest.max(self.read().await);
        }
        slowest
    }

    /// After a warm-up, returns the followers that receive less than a tenth of the rounds, and the slowest read.
    async fn steady_state(&self) -> (Vec<usize>, Duration) {
        self.slowest_read().await;
        self.peers.send_modify(|peers| peers.iter_mut().for_each(|peer| peer.received = 0));
        let slowest = self.slowest_read().await;
        let delayed = (1..).zip(self.peers.borrow().clone()).filter(|(_, peer)| peer.received < ROUNDS / 10);
        (delayed.map(|(id, _)| id).collect(), slowest)
    }
}

async fn work(beats: Arc<HeartbeatCoalescer>, index: usize, mut rounds: watch::Receiver<u64>, peers: watch::Sender<Vec<Peer>>) {
    while rounds.changed().await.is_ok() {
        let round = *rounds.borrow_and_update();
        let heartbeat = async {
            peers.send_modify(|peers| peers[index].received += 1);
            let round_trip = peers.borrow()[index].round_trip;
            sleep(round_trip).await;
            Ok::<_, ()>(())
        };
        if timeout(HEARTBEAT, beats.send(NodeId(index as u64 + 1), heartbeat)).await.is_ok() {
            peers.send_modify(|peers| peers[index].acked = round);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn followers_outside_the_quorum_are_delayed_without_slowing_reads() {
    for (voters, spare) in [(2, 0), (3, 1), (4, 1), (5, 2)] {
        let (delayed, slowest) = Shard::new(voters, &vec![NEAR; voters - 1]).steady_state().await;
        assert_eq!((delayed.len(), slowest), (spare, NEAR), "of {voters} voters");
    }
}

#[tokio::test(start_paused = true)]
async fn slower_follower_is_delayed_even_after_latencies_swap() {
    let shard = Shard::new(3, &[NEAR, FAR]);
    assert_eq!(shard.steady_state().await, (vec![2], NEAR));
    shard.delay(&[FAR, NEAR]);
    assert_eq!(shard.steady_state().await, (vec![1], NEAR));
}

#[tokio::test(start_paused = true)]
async fn learner_is_delayed_and_never_counts_for_the_quorum() {
    assert_eq!(Shard::new(2, &[FAR, FAR]).steady_state().await, (vec![2], FAR));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_quorum_member_delays_one_read_by_one_pause() {
    for reads_before in 0..60 {
        let shard = Shard::new(3, &[NEAR, FAR]);
        shard.steady_state().await;
        for _ in 0..reads_before {
            shard.read().await;
        }
        shard.delay(&[UNRESPONSIVE, FAR]);
        let first = shard.read().await;
        assert!(first <= PAUSE + 2 * FAR, "{first:?} after {reads_before}");
        assert_eq!(shard.slowest_read().await, FAR, "after {reads_before}");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_read_is_sent_to_all_followers_immediately() {
    let shard = Shard::new(3, &[NEAR, FAR]);
    shard.steady_state().await;
    sleep(3 * PAUSE).await;
    shard.delay(&[UNRESPONSIVE, FAR]);
    assert_eq!(shard.read().await, FAR);
}

#[tokio::test(start_paused = true)]
async fn no_heartbeat_is_delayed_during_a_membership_change() {
    let shard = Shard::new(3, &[NEAR, NEAR]);
    shard.steady_state().await;
    shard.beats.reset(BTreeSet::new());
    assert_eq!(shard.steady_state().await, (vec![], NEAR));
}
