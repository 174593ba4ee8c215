//! Append and heartbeat coalescing in a whole group.

use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::Instant;

use super::harness::{TIMEOUT, TestCluster};

const BOUND: Duration = Duration::from_millis(120);
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(6);
/// A lag of this many entries comes from coalescing, not from latency alone.
const DELAYED_LAG_MIN: u64 = 8;

/// A cluster with one writer at the first node.
struct Writing {
    cluster: TestCluster,
    written: u64,
}

impl Writing {
    /// Starts a cluster whose followers have these round-trip times.
    async fn begin(round_trips: &[Duration]) -> Self {
        let mut cluster = TestCluster::with_initial_members(round_trips.len() as u64 + 1, 1);
        cluster.nodes.iter_mut().for_each(|node| node.settings.coalescing_delay_max = BOUND);
        cluster.start_all_here().await;
        cluster.write("a", 1).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
        let writing = Self { cluster, written: 1 };
        writing.delay(round_trips);
        writing
    }

    /// Three nodes, in the middle of a pause of the third.
    async fn with_third_delayed() -> Self {
        let mut writing = Self::begin(&[NEAR, FAR]).await;
        while !writing.is_delayed(2) {
            assert!(writing.written < 100, "the follower is not delayed");
            writing.write().await;
        }
        writing
    }

    fn delay(&self, round_trips: &[Duration]) {
        for (node, round_trip) in self.cluster.nodes[1..].iter().zip(round_trips) {
            self.cluster.network.delay(&node.info.peer_address, *round_trip);
        }
    }

    /// Writes one event and returns the latency.
    async fn write(&mut self) -> Duration {
        let started = Instant::now();
        self.written += 1;
        self.cluster.write("a", self.written).await;
        started.elapsed()
    }

    fn is_delayed(&self, index: usize) -> bool {
        let committed = |index: usize| self.cluster.nodes[index].group().status().committed.unwrap_or(0);
        committed(0) >= committed(index) + DELAYED_LAG_MIN
    }

    /// After a warm-up, returns the followers that are delayed at some point, and the slowest write.
    async fn steady_state(&mut self) -> (Vec<usize>, Duration) {
        for _ in 0..100 {
            self.write().await;
        }
        let (mut delayed, mut slowest) = (std::collections::BTreeSet::new(), Duration::ZERO);
        for _ in 0..100 {
            slowest = slowest.max(self.write().await);
            delayed.extend((1..self.cluster.nodes.len()).filter(|index| self.is_delayed(*index)));
        }
        (Vec::from_iter(delayed), slowest)
    }

    async fn converge(&self) {
        self.cluster.converge("a", &Vec::from_iter(1..=self.written)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn followers_outside_the_quorum_are_delayed_without_slowing_writes() {
    let mut writing = Writing::begin(&[FAR, NEAR, NEAR, FAR]).await;
    assert_eq!(writing.steady_state().await, (vec![1, 4], NEAR));
    writing.converge().await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_becomes_faster_replaces_the_other_in_the_quorum() {
    let mut writing = Writing::with_third_delayed().await;
    writing.delay(&[FAR, NEAR]);
    assert_eq!(writing.steady_state().await, (vec![1], NEAR));
}

#[tokio::test(start_paused = true)]
async fn write_does_not_wait_out_a_pause_when_a_quorum_disk_stalls() {
    for stalled in [0, 1] {
        let mut writing = Writing::with_third_delayed().await;
        writing.cluster.nodes[stalled].hold_syncs(true);
        let first = writing.write().await;
        assert!(first <= BOUND / 4 + FAR, "{first:?}");
        for _ in 0..40 {
            assert!(writing.write().await <= FAR);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn linearizable_read_on_a_delayed_follower_does_not_wait_out_the_pause() {
    let writing = Writing::with_third_delayed().await;
    let (node, started) = (&writing.cluster.nodes[2], Instant::now());
    node.group().read_barrier(TIMEOUT).await.expect("it reads");
    assert!(started.elapsed() < BOUND / 4, "{:?}", started.elapsed());
    assert_eq!(node.events("a").await.len() as u64, writing.written);
}

#[tokio::test(start_paused = true)]
async fn read_bursts_skip_the_far_follower_and_wait_once_when_the_near_one_fails() {
    let Writing { cluster, .. } = Writing::begin(&[NEAR, FAR]).await;
    let read = async || {
        let started = Instant::now();
        cluster.nodes[0].group().read_barrier(TIMEOUT).await.expect("it reads");
        started.elapsed()
    };
    let far_is_skipped =
        || cluster.nodes[0].group().status().replication[&NodeId(3)].since_response.is_some_and(|elapsed| elapsed > BOUND / 3);
    for reads in 0.. {
        assert!(reads < 200, "it receives every round");
        if read().await == NEAR && far_is_skipped() {
            break;
        }
    }
    cluster.network.hold(&cluster.nodes[1].info.peer_address);
    let first = read().await;
    assert!(first <= BOUND / 2 + 2 * FAR, "{first:?}");
    for _ in 0..100 {
        assert!(read().await <= 2 * FAR);
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_to_a_delayed_follower_does_not_wait() {
    let writing = Writing::with_third_delayed().await;
    let has_caught_up = async {
        tokio::time::sleep(BOUND / 8).await;
        !writing.is_delayed(2)
    };
    let (transferred, has_caught_up) = tokio::join!(writing.cluster.nodes[0].group().transfer_leader(NodeId(3)), has_caught_up);
    transferred.expect("it takes over");
    assert!(has_caught_up);
    assert_eq!(writing.cluster.leader().await, 2);
    writing.converge().await;
}

#[tokio::test(start_paused = true)]
async fn entries_that_a_delayed_follower_lacks_survive_the_leader() {
    let Writing { cluster, written } = Writing::with_third_delayed().await;
    cluster.network.isolate(&cluster.nodes[0].info.peer_address);
    cluster.write_among(&[1, 2], "a", written + 1, "next".into()).await;
    cluster.converge_on(&[1, 2], "a", &Vec::from_iter(1..=written + 1)).await;
}
