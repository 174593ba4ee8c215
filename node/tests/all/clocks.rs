//! One wrong clock of three changes no stored time. The nodes run on the test's paused clock, which is the true time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use cairn_client::{Cairn, NewSnapshot};
use cairn_machine::{NodeId, Timestamp};
use cairn_node::internals::Clock;
use cairn_testkit::{Cluster, client_address, eventually};
use tokio::time::{Instant, sleep};

const HOUR: i64 = 3_600;
const DECADE: i64 = 3_650 * 24 * HOUR;
const ERRORS: [i64; 4] = [DECADE, HOUR, -HOUR, -DECADE];
/// 2027-01-15, in seconds.
const START: i64 = 1_800_000_000;

struct WrongClock {
    started: Instant,
    error_seconds: AtomicI64,
}

impl Clock for WrongClock {
    fn now(&self) -> Timestamp {
        Timestamp((START + self.error_seconds.load(Ordering::Relaxed)) * 1_000_000 + self.started.elapsed().as_micros() as i64)
    }
}

/// Three nodes with one shard. Only node 1 has a clock that can be wrong.
struct Nodes {
    cluster: Cluster,
    first_clock: Arc<WrongClock>,
    truth: Arc<WrongClock>,
    journals: u64,
}

impl Nodes {
    async fn new(error_seconds: i64) -> Self {
        let started = Instant::now();
        let clock = |error: i64| Arc::new(WrongClock { started, error_seconds: error.into() });
        let (first_clock, truth) = (clock(error_seconds), clock(0));
        let mut cluster = Cluster::on_test_runtime(3, 1, |settings| settings.raft.spread_leaders = false);
        for (id, member) in &mut cluster.members {
            let clock = Arc::clone(if *id == 1 { &first_clock } else { &truth });
            member.customize(move |components| components.clock = clock.clone());
        }
        cluster.start_all().await;
        Self { cluster, first_clock, truth, journals: 0 }
    }

    async fn start(&mut self, ids: &[u64]) {
        for id in ids {
            self.cluster.start(*id).await;
        }
    }

    async fn stop(&mut self, ids: &[u64]) {
        for id in ids {
            self.cluster.stop(*id).await;
        }
    }

    fn client(&self, id: u64) -> Cairn {
        Cairn::builder().endpoints([client_address(id)]).connector(self.cluster.node(id).connector()).build().expect("builds")
    }

    async fn make_leader(&self, id: u64) {
        eventually("the node leads", async || {
            let _ = self.client(id).cluster().transfer_leader(None, Some(NodeId(id))).await;
            (!self.cluster.node(id).leads().is_empty()).then_some(())
        })
        .await;
    }

    /// Checks the times of an event, a snapshot and a restore point. Each call uses a new journal, because an earlier event
    /// would hide a clock that is behind.
    async fn check_times(&mut self, when: &str) {
        self.journals += 1;
        let (cairn, before) = (self.client(1), self.truth.now().0 / 1_000);
        let journal = cairn.journal(format!("journal-{}", self.journals)).expect("is valid");
        journal.claim().await.expect("claims").append("event").await.expect("is stored");
        let snapshot = journal.save_snapshot(NewSnapshot::default()).await.expect("is saved").timestamp;
        let event = journal.replay(..).start().collect_all().await.expect("replays")[0].timestamp.0 / 1_000;
        let point = cairn.backup(0).mark().await.expect("takes a restore point").unix_millis;
        let true_times = before - 500..=self.truth.now().0 / 1_000 + 500;
        let error = self.first_clock.error_seconds.load(Ordering::Relaxed);
        for time in [event, snapshot, point] {
            assert!(true_times.contains(&time), "{when}, wrong by {error} s: {event}, {snapshot}, {point} in {true_times:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn clock_that_is_wrong_from_the_start_affects_no_timestamp() {
    for error in ERRORS {
        let mut nodes = Nodes::new(error).await;
        for leader in [1, 2] {
            nodes.make_leader(leader).await;
            nodes.check_times(&format!("node {leader} leads")).await;
        }
        nodes.stop(&[1, 2, 3]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_clock_jump_affects_no_timestamp_even_with_a_node_down() {
    let mut nodes = Nodes::new(0).await;
    nodes.make_leader(1).await;
    for down in [&[][..], &[3]] {
        nodes.stop(down).await;
        sleep(Duration::from_secs(10)).await;
        for error in ERRORS {
            nodes.first_clock.error_seconds.store(error, Ordering::Relaxed);
            nodes.check_times("right after the jump").await;
            sleep(Duration::from_secs(10)).await;
            nodes.check_times("later").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn restart_with_a_wrong_clock_and_one_peer_affects_no_timestamp() {
    for error in ERRORS {
        let mut nodes = Nodes::new(0).await;
        nodes.check_times("at first").await;
        nodes.stop(&[3, 1]).await;
        // The last write is older than the error, so only the peer can show that the clock is behind.
        tokio::time::advance(Duration::from_secs(2 * HOUR as u64)).await;
        nodes.first_clock.error_seconds.store(error, Ordering::Relaxed);
        nodes.start(&[1]).await;
        nodes.make_leader(1).await;
        nodes.check_times("the peer has confirmed the time").await;

        nodes.stop(&[1, 2]).await;
        nodes.start(&[1, 2]).await;
        for leader in [1, 2] {
            nodes.make_leader(leader).await;
            nodes.check_times("both have restarted").await;
        }
        nodes.stop(&[1, 2]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn vote_reports_the_time_to_a_leader_whose_probes_came_too_early() {
    for error in ERRORS {
        let mut nodes = Nodes::new(0).await;
        nodes.make_leader(1).await;
        nodes.stop(&[3]).await;
        // Node 3 lacks these writes, so only node 1 can be elected.
        nodes.check_times("at first").await;
        nodes.stop(&[2, 1]).await;
        nodes.first_clock.error_seconds.store(error, Ordering::Relaxed);
        // Varies the phase of node 1's probes against its elections.
        for delay_millis in (0..500).step_by(50) {
            nodes.start(&[1]).await;
            sleep(Duration::from_millis(1_000 + delay_millis)).await;
            nodes.start(&[3]).await;
            while nodes.cluster.node(1).leads().is_empty() && nodes.cluster.node(3).leads().is_empty() {
                sleep(Duration::from_millis(1)).await;
            }
            nodes.check_times("right after the election").await;
            nodes.stop(&[1, 3]).await;
        }
    }
}
