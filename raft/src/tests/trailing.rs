//! Followers that no commit and no read waits for, in a whole group.

use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::Instant;

use super::world::{PATIENCE, World};

const BOUND: Duration = Duration::from_millis(120);
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(6);
/// Entries that no follower lacks for being far away.
const TRAILING_FROM: u64 = 8;

/// One writer, at the first node.
struct Writing {
    world: World,
    written: u64,
}

impl Writing {
    /// Of a leader whose followers have these round trips.
    async fn begin(round_trips: &[Duration]) -> Self {
        let mut world = World::founders(round_trips.len() as u64 + 1, 1);
        world.nodes.iter_mut().for_each(|node| node.settings.trailing_max = BOUND);
        world.start_all_here().await;
        world.write("a", 1).await;
        let leader = world.leader().await;
        world.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
        let writing = Self { world, written: 1 };
        writing.delay(round_trips);
        writing
    }

    /// Of three nodes, in the middle of a pause of the third.
    async fn third_trails() -> Self {
        let mut writing = Self::begin(&[NEAR, FAR]).await;
        while !writing.trails(2) {
            assert!(writing.written < 100, "it does not trail");
            writing.write().await;
        }
        writing
    }

    fn delay(&self, round_trips: &[Duration]) {
        for (node, round_trip) in self.world.nodes[1..].iter().zip(round_trips) {
            self.world.network.delay(&node.info.peer_address, *round_trip);
        }
    }

    /// How long it takes.
    async fn write(&mut self) -> Duration {
        let begun = Instant::now();
        self.written += 1;
        self.world.write("a", self.written).await;
        begun.elapsed()
    }

    fn trails(&self, index: usize) -> bool {
        let committed = |index: usize| self.world.nodes[index].group().status().committed.unwrap_or(0);
        committed(0) >= committed(index) + TRAILING_FROM
    }

    /// Which followers trail at some time, and the slowest write, once they have found their places.
    async fn settled(&mut self) -> (Vec<usize>, Duration) {
        for _ in 0..100 {
            self.write().await;
        }
        let (mut trailing, mut slowest) = (std::collections::BTreeSet::new(), Duration::ZERO);
        for _ in 0..100 {
            slowest = slowest.max(self.write().await);
            trailing.extend((1..self.world.nodes.len()).filter(|index| self.trails(*index)));
        }
        (Vec::from_iter(trailing), slowest)
    }

    async fn converge(&self) {
        self.world.converge("a", &Vec::from_iter(1..=self.written)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_followers_beyond_a_quorum_trail_and_no_write_waits_for_them() {
    let mut writing = Writing::begin(&[FAR, NEAR, NEAR, FAR]).await;
    assert_eq!(writing.settled().await, (vec![1, 4], NEAR));
    writing.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_become_the_nearer_one_takes_the_place_of_the_other() {
    let mut writing = Writing::third_trails().await;
    writing.delay(&[FAR, NEAR]);
    assert_eq!(writing.settled().await, (vec![1], NEAR));
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_the_end_of_a_pause_when_a_disk_of_the_quorum_hangs() {
    for hung in [0, 1] {
        let mut writing = Writing::third_trails().await;
        writing.world.nodes[hung].hold_syncs(true);
        let first = writing.write().await;
        assert!(first <= BOUND / 4 + FAR, "{first:?}");
        for _ in 0..40 {
            assert!(writing.write().await <= FAR);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nor_does_a_strong_read_on_the_follower() {
    let writing = Writing::third_trails().await;
    let (node, begun) = (&writing.world.nodes[2], Instant::now());
    node.group().read_barrier(PATIENCE).await.expect("it reads");
    assert!(begun.elapsed() < BOUND / 4, "{:?}", begun.elapsed());
    assert_eq!(node.events("a").await.len() as u64, writing.written);
}

#[tokio::test(start_paused = true)]
async fn reads_in_a_row_leave_the_far_follower_alone_and_wait_for_it_once_when_the_near_one_is_gone() {
    let Writing { world, .. } = Writing::begin(&[NEAR, FAR]).await;
    let read = async || {
        let begun = Instant::now();
        world.nodes[0].group().read_barrier(PATIENCE).await.expect("it reads");
        begun.elapsed()
    };
    let far_is_silent =
        || world.nodes[0].group().status().replication[&NodeId(3)].silent.is_some_and(|silent| silent > BOUND / 3);
    for reads in 0.. {
        assert!(reads < 200, "it hears of every round");
        if read().await == NEAR && far_is_silent() {
            break;
        }
    }
    world.network.hold(&world.nodes[1].info.peer_address);
    let first = read().await;
    assert!(first <= BOUND / 2 + 2 * FAR, "{first:?}");
    for _ in 0..100 {
        assert!(read().await <= 2 * FAR);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_trails_is_made_the_leader_without_a_wait() {
    let writing = Writing::third_trails().await;
    let has_caught_up = async {
        tokio::time::sleep(BOUND / 8).await;
        !writing.trails(2)
    };
    let (handed_over, has_caught_up) = tokio::join!(writing.world.nodes[0].group().transfer_leader(NodeId(3)), has_caught_up);
    handed_over.expect("it takes over");
    assert!(has_caught_up);
    assert_eq!(writing.world.leader().await, 2);
    writing.converge().await;
}

#[tokio::test(start_paused = true)]
async fn what_a_follower_that_trails_lacks_outlives_the_leader() {
    let Writing { world, written } = Writing::third_trails().await;
    world.network.isolate(&world.nodes[0].info.peer_address);
    world.write_among(&[1, 2], "a", written + 1, "next".into()).await;
    world.converge_on(&[1, 2], "a", &Vec::from_iter(1..=written + 1)).await;
}
