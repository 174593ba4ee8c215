//! Nodes with drifting clocks, and paused nodes.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use super::harness::{TIMEOUT, TestCluster, until};
use crate::{Role, TimeControl};

/// A [`TimeControl`] that a test drives.
pub struct TestClock {
    state: Mutex<State>,
}

struct State {
    /// The readings of tokio's clock and the node's when the rate was last set.
    runtimes: Instant,
    nodes: Instant,
    rate: f64,
    is_paused: bool,
    waiting: Vec<Waker>,
}

impl TestClock {
    pub fn new() -> Self {
        let now = Instant::now();
        let state = State { runtimes: now, nodes: now, rate: 1.0, is_paused: false, waiting: Vec::new() };
        Self { state: Mutex::new(state) }
    }

    pub fn set_rate(&self, rate: f64) {
        let mut state = self.state.lock().unwrap();
        let now = Instant::now();
        state.nodes = state.nodes_at(now);
        state.runtimes = now;
        state.rate = rate;
    }

    pub fn pause(&self) {
        self.state.lock().unwrap().is_paused = true;
    }

    pub fn resume(&self) {
        let mut state = self.state.lock().unwrap();
        state.is_paused = false;
        state.waiting.drain(..).for_each(Waker::wake);
    }
}

impl State {
    fn nodes_at(&self, runtimes: Instant) -> Instant {
        self.nodes + runtimes.duration_since(self.runtimes).mul_f64(self.rate)
    }
}

impl TimeControl for TestClock {
    fn now(&self) -> Instant {
        self.state.lock().unwrap().nodes_at(Instant::now())
    }

    fn arrival(&self, instant: Instant) -> Instant {
        let state = self.state.lock().unwrap();
        state.runtimes + instant.duration_since(state.nodes).div_f64(state.rate)
    }

    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock().unwrap();
        if !state.is_paused {
            return Poll::Ready(());
        }
        if !state.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            state.waiting.push(context.waker().clone());
        }
        Poll::Pending
    }
}

/// Three nodes with test clocks and an elected leader, in virtual time.
async fn with_clocks() -> (TestCluster, Vec<Arc<TestClock>>) {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    let clocks: Vec<_> = (0..3).map(|_| Arc::new(TestClock::new())).collect();
    for (node, time_control) in cluster.nodes.iter_mut().zip(&clocks) {
        node.time_control = Some(time_control.clone());
    }
    cluster.start_all_here().await;
    cluster.leader().await;
    (cluster, clocks)
}

#[tokio::test(start_paused = true)]
async fn paused_leader_sends_no_heartbeats_and_resumes_as_a_follower() {
    let (cluster, clocks) = with_clocks().await;
    cluster.write("a", 1).await;
    let old = cluster.leader().await;
    let term = cluster.nodes[old].group().status().term;
    clocks[old].pause();
    let others: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    cluster.write_among(&others, "a", 2, "2".into()).await;
    let status = cluster.nodes[old].group().status();
    assert_eq!((status.role, status.term), (Role::Leader, term), "it has seen no later term");
    clocks[old].resume();
    until("it follows", || (cluster.nodes[old].group().status().role == Role::Follower).then_some(())).await;
    cluster.write("a", 3).await;
    cluster.converge("a", &[1, 2, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn leader_paused_for_a_lease_can_still_transfer_leadership() {
    let (cluster, clocks) = with_clocks().await;
    cluster.write("a", 1).await;
    let old = cluster.leader().await;
    let group = cluster.nodes[old].group();
    let lease = cluster.nodes[old].settings.timing.election_max;
    clocks[old].pause();
    let is_unresponsive =
        || group.status().replication.values().all(|follower| follower.since_response.is_none_or(|elapsed| elapsed > lease));
    until("no follower has responded for a lease", || is_unresponsive().then_some(())).await;
    assert!(group.is_leader(), "no other node campaigns yet");
    let mut transfer = Box::pin(group.relinquish_leadership(TIMEOUT));
    assert!(futures::poll!(&mut transfer).is_pending(), "the followers may be alive");
    clocks[old].resume();
    assert!(transfer.await, "one of them takes over");
    cluster.write("a", 2).await;
}

#[tokio::test(start_paused = true)]
async fn paused_follower_neither_campaigns_nor_votes_until_resumed() {
    let (cluster, clocks) = with_clocks().await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (paused, awake) = ((leader + 1) % 3, (leader + 2) % 3);
    clocks[paused].pause();
    let before = cluster.nodes[paused].group().status();
    cluster.network.isolate(&cluster.nodes[leader].info.peer_address);
    // As long as several elections would take.
    tokio::time::sleep(cluster.nodes[awake].settings.timing.election_max * 5).await;
    let after = cluster.nodes[paused].group().status();
    assert_eq!((before.term, before.role, before.leader), (after.term, after.role, after.leader));
    assert!(!cluster.nodes[awake].group().is_leader(), "no node voted for it");
    clocks[paused].resume();
    cluster.write_among(&[paused, awake], "a", 2, "2".into()).await;
    cluster.network.heal();
    cluster.converge("a", &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn follower_with_the_faster_clock_is_elected() {
    let (cluster, clocks) = with_clocks().await;
    for fast in [1, 2] {
        let (slow, number) = (3 - fast, fast as u64);
        clocks[fast].set_rate(1.2);
        clocks[slow].set_rate(0.8);
        let first = cluster.nodes[0].info.node_id;
        let deadline = Instant::now() + TIMEOUT;
        while cluster.leader().await != 0 {
            assert!(Instant::now() < deadline, "node 1 never led");
            let leader = cluster.leader().await;
            if cluster.nodes[leader].group().transfer_leader(first).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        // A node that lacks an entry gets no votes however fast it is, so both must have the whole log.
        cluster.write("a", number).await;
        cluster.converge("a", &(1..=number).collect::<Vec<_>>()).await;
        cluster.network.isolate(&cluster.nodes[0].info.peer_address);
        let elected = until("a leader", || [1, 2].into_iter().find(|index| cluster.nodes[*index].group().is_leader())).await;
        assert_eq!(elected, fast, "its election timeout expires first");
        cluster.network.heal();
    }
}

#[tokio::test(start_paused = true)]
async fn old_leader_does_not_campaign_against_a_successor_with_a_slow_fsync() {
    let (cluster, clocks) = with_clocks().await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = cluster.leader().await;
    let successor = &cluster.nodes[(old + 1) % 3];
    // Keep the third node from campaigning too.
    clocks[(old + 2) % 3].set_rate(0.1);
    successor.hold_syncs(true);
    let synced = async {
        tokio::time::sleep(successor.settings.timing.election_max * 2).await;
        successor.hold_syncs(false);
    };
    let (taken, ()) = tokio::join!(cluster.nodes[old].group().transfer_leader(successor.info.node_id), synced);
    taken.expect("it takes over");
}
