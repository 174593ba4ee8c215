//! Times are in seconds, relative to the true time.

use std::sync::atomic::{AtomicI64, Ordering};

use tokio::time::advance;

use super::*;

const SECOND: i64 = 1_000_000;
const HOUR: i64 = 3_600;
const DECADE: i64 = 3_650 * 24 * HOUR;

struct Machine {
    truth: Reading,
    error: AtomicI64,
}

impl Clock for Machine {
    fn now(&self) -> Timestamp {
        Timestamp(self.truth.now() + self.error.load(Ordering::Relaxed) * SECOND)
    }
}

struct Node(Arc<Machine>, ClusterClock);

impl Node {
    fn with_error(error: i64) -> Self {
        let machine = Arc::new(Machine { truth: Reading::new(RELEASED_AFTER + 1_000 * HOUR * SECOND), error: error.into() });
        Self(machine.clone(), ClusterClock::new(machine))
    }

    fn time(&self, error: i64) -> Timestamp {
        Timestamp(self.0.truth.now() + error * SECOND)
    }

    fn hear(&self, peer: u64, own: i64, confirmed: Option<i64>) {
        let report = ClockReport { own: self.time(own), confirmed: confirmed.map(|error| self.time(error)) };
        self.1.observe(&member(peer, peer), report, Duration::ZERO);
    }

    fn error(&self) -> i64 {
        (self.1.now().0 - self.time(0).0) / SECOND
    }
}

fn member(id: u64, host: u64) -> NodeInfo {
    let (peer_address, client_address) = (format!("{host}:2"), format!("{host}:1"));
    NodeInfo { node_id: NodeId(id), peer_address, client_address, instance_id: uuid::Uuid::nil() }
}

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_of_three_or_more_is_outvoted() {
    for members in 3..=7 {
        for (wrong, error) in (1..=members).flat_map(|wrong| [-DECADE, -1, 1, DECADE].map(|error| (wrong, error))) {
            let error_of = |id| if id == wrong { error } else { 0 };
            let node = Node::with_error(error_of(1));
            (2..=members).for_each(|peer| node.hear(peer, error_of(peer), None));
            assert_eq!((node.error(), node.1.certainty()), (0, Certainty::Confirmed), "node {wrong} of {members}: {error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn confirmed_time_survives_a_jump_and_follows_a_majority() {
    let node = Node::with_error(0);
    node.hear(2, 0, None);
    advance(Duration::from_secs(60)).await;
    for jump in [DECADE, -HOUR] {
        node.0.error.store(jump, Ordering::Relaxed);
        assert_eq!(node.error(), 0);
        node.hear(2, 0, None);
        assert_eq!(node.error(), 0);
    }
    node.hear(2, -HOUR, Some(0));
    assert_eq!(node.error(), -HOUR);
    node.0.error.store(5, Ordering::Relaxed);
    node.1.forget_peers();
    assert_eq!((node.error(), node.1.certainty()), (5, Certainty::Alone));
}

#[tokio::test(start_paused = true)]
async fn one_peer_suffices_if_it_has_confirmed_the_time() {
    for (own, peer) in [(HOUR, 0), (-HOUR, 0), (0, HOUR), (0, -HOUR)] {
        let node = Node::with_error(own);
        node.hear(2, peer, Some(0));
        assert_eq!((node.error(), node.1.certainty()), (0, Certainty::Confirmed));
        // That peer's machine was suspended, and both of its clocks stopped.
        node.hear(2, -9, Some(-9));
        assert_eq!(node.error(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn of_two_clocks_the_earlier_counts_unless_it_is_before_a_known_time() {
    for (wrong, logged, expected) in [
        (DECADE, None, 0),
        (DECADE, Some(-60), 0),
        (-DECADE, None, 0),
        (-DECADE, Some(DECADE), 0),
        (-HOUR, Some(-60), 0),
        (-30, Some(-60), -30),
    ] {
        for (own, peer) in [(wrong, 0), (0, wrong)] {
            let node = Node::with_error(own);
            node.1.state().logged = logged.map(|error| node.time(error).0);
            node.hear(2, peer, None);
            advance(Duration::from_secs(10)).await;
            assert_eq!(node.error(), expected, "{own} and {peer}");
            assert_eq!(node.1.certainty(), Certainty::Disputed { other: node.time(wrong - expected) });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn late_responses_and_repeated_clocks_change_nothing() {
    let node = Node::with_error(0);
    // This node was paused before it read the responses.
    for peer in [2, 3] {
        node.1.observe(&member(peer, peer), ClockReport { own: node.time(-50), confirmed: None }, Duration::from_secs(60));
    }
    assert_eq!(node.error(), 0);
    advance(READING_AGE_MAX * 2).await;
    for (id, host) in [(2, 2), (4, 2), (4, 5)] {
        node.1.observe(&member(id, host), ClockReport { own: node.time(HOUR), confirmed: None }, Duration::ZERO);
        assert_eq!(node.error(), 0);
    }
    advance(READING_AGE_MAX * 2).await;
    node.hear(3, HOUR, None);
    assert_eq!(node.error(), 0, "the other wrong clock is gone");
    for extreme in [i64::MIN, i64::MAX] {
        node.hear(2, 0, None);
        node.1.observe(&member(3, 3), ClockReport { own: Timestamp(extreme), confirmed: None }, Duration::MAX);
        assert_eq!(node.error(), 0);
    }
}
