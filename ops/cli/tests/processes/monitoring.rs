//! What an operator sees of failures and skewed clocks, in logs, metrics and `cairn cluster status`.

mod prometheus;

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use cairn_machine::Timestamp;
use cairn_node::internals::{Clock, SystemClock};
use cairn_node::{Components, Node, Settings};
use rustix::process::Signal;

use crate::one_address::make_leader;
use crate::support::{Cluster, now, read_to_end, wait_for};
use crate::{ClusterDir, Load, create_cluster, start_with};

const LOST: &str = "a peer is unreachable";
const BACK: &str = "a peer is reachable again";

/// The body of `/metrics`.
fn scrape(address: &str) -> String {
    let mut connection = TcpStream::connect(address).expect("the HTTP port is open");
    connection.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").expect("the server reads");
    read_to_end(connection).split_once("\r\n\r\n").expect("the response has a body").1.to_owned()
}

fn metrics(cluster: &Cluster, node: usize) -> String {
    scrape(cluster.layout()["nodes"][node - 1]["http_address"].as_str().expect("an address"))
}

pub fn metric(cluster: &Cluster, node: usize, series: &str) -> Option<f64> {
    metrics(cluster, node).lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// The lines of a node's log that contain all of `parts`.
pub fn lines(cluster: &Cluster, node: usize, parts: &[&str]) -> Vec<String> {
    cluster.log(node).lines().filter(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned).collect()
}

#[track_caller]
pub fn wait_for_line(cluster: &Cluster, node: usize, parts: &[&str]) {
    wait_for(&format!("node {node} logs {parts:?}"), || lines(cluster, node, parts).pop());
}

/// Waits until each of `nodes` has `peer` as reachable or not, in its metrics and in its last log line on that subject.
#[track_caller]
fn wait_for_peer(cluster: &Cluster, nodes: [usize; 2], peer: usize, is_reachable: bool) {
    for node in nodes {
        wait_for(&format!("node {node} reports node {peer} as reachable: {is_reachable}"), || {
            let logged = lines(cluster, node, &["a peer is ", &format!(" peer={peer} ")]);
            let is_logged = logged.last().is_none_or(|line| line.contains(BACK)) == is_reachable;
            let value = metric(cluster, node, &format!("cairn_peer_reachable{{peer=\"{peer}\"}}"));
            (is_logged && value == Some(is_reachable.into())).then_some(())
        });
    }
}

/// Waits until both `nodes` have logged a leader from among them for every shard, and their metrics agree.
#[track_caller]
fn wait_for_leaders(cluster: &Cluster, nodes: [usize; 2]) {
    for shard in 0..2 {
        wait_for(&format!("nodes {nodes:?} report the new leader of shard {shard}"), || {
            let value = |node, name| metric(cluster, node, &format!("cairn_raft_{name}{{shard=\"{shard}\"}}"));
            let leader = nodes.into_iter().find(|node| value(*node, "is_leader") == Some(1.0))?;
            let elected = format!("leader elected shard={shard} leader={leader} term={}", value(leader, "term")?);
            nodes.iter().all(|node| cluster.log(*node).contains(&elected)).then_some(())
        });
    }
}

/// No errors, nothing from libraries, and no event twice.
#[track_caller]
fn assert_quiet(cluster: &Cluster, node: usize) {
    let log = cluster.log(node);
    let is_noise = |line: &&str| line.contains(" ERROR ") || !line.contains(" cairn");
    assert_eq!(log.lines().filter(is_noise).collect::<Vec<_>>(), [""; 0], "node {node}");
    let last_run = log.rsplit("opened the WAL").next().expect("the node has started");
    for subject in [" peer=1 ", " peer=2 ", " peer=3 ", "leader elected shard=0", "leader elected shard=1"] {
        // A line that reports suppressed changes may repeat the state.
        let events = last_run.lines().filter(|line| line.contains(subject));
        let events: Vec<_> = events.filter_map(|line| Some(line.split_once(": ")?.1)).collect();
        assert!(events.windows(2).all(|pair| pair[0] != pair[1] || pair[1].contains("suppressed")), "{events:#?}");
    }
}

/// Three nodes whose leadership moves only when a test says so.
fn led_by_node_1(root: &ClusterDir) -> Cluster {
    let mut cluster = create_cluster(&root.cluster());
    start_with(&mut cluster, "[raft]\nspread_leaders = false\n");
    make_leader(&cluster, 1);
    cluster
}

/// With `--nocapture`, prints how long detection took.
#[test]
fn killed_follower_and_leader_show_in_logs_and_metrics() {
    let root = ClusterDir::new();
    let mut cluster = led_by_node_1(&root);
    wait_for_peer(&cluster, [1, 2], 3, true);

    let killed = now();
    cluster.kill_node(3);
    wait_for_peer(&cluster, [1, 2], 3, false);
    println!("a killed follower was reported after {:.2?}", now() - killed);
    wait_for_line(&cluster, 2, &["WARN", LOST, "peer=3", "reason="]);
    wait_for("the status shows no lag for the dead follower", || {
        (cluster.run(&["cluster", "status"]).out.matches("3:unreachable").count() == 2).then_some(())
    });

    cluster.start_node(3);
    wait_for_peer(&cluster, [1, 2], 3, true);
    wait_for_line(&cluster, 3, &["cluster members", "voters=[1, 2, 3]"]);
    cluster.ready();
    make_leader(&cluster, 1);

    let killed = now();
    cluster.kill_node(1);
    wait_for_peer(&cluster, [2, 3], 1, false);
    wait_for_leaders(&cluster, [2, 3]);
    println!("a killed leader and its successors were reported after {:.2?}", now() - killed);

    wait_for("node 2 is ready", || (metric(&cluster, 2, "cairn_ready") == Some(1.0)).then_some(()));
    cluster.kill_node(3);
    wait_for("node 2 reports that it is not ready", || {
        let is_logged = lines(&cluster, 2, &["readiness changed"]).pop()?.contains("ready=false reasons=\"no_leader");
        (is_logged && metric(&cluster, 2, "cairn_ready") == Some(0.0)).then_some(())
    });
    (1..=3).for_each(|node| assert_quiet(&cluster, node));
}

#[test]
fn pauses_and_restarts_under_load_log_no_errors() {
    let root = ClusterDir::new();
    let mut cluster = led_by_node_1(&root);
    let load = Load::start(&cluster, 1);
    for (paused, others) in [(3, [1, 2]), (1, [2, 3])] {
        load.wait_for_progress(20);
        cluster.signal(paused, Signal::STOP);
        wait_for_peer(&cluster, others, paused, false);
        wait_for_leaders(&cluster, others);
        cluster.signal(paused, Signal::CONT);
        wait_for_peer(&cluster, others, paused, true);
        cluster.ready();
    }
    for node in 1..=3 {
        load.wait_for_progress(20);
        assert_eq!(cluster.stop_node(node), Some(0));
        cluster.start_node(node);
        cluster.ready();
    }
    load.check_history(100);
    (1..=3).for_each(|node| assert_quiet(&cluster, node));
}

/// The system clock, plus an offset in seconds.
pub struct SkewedClock(pub AtomicI64);

impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp(SystemClock.now().0 + self.0.load(Ordering::Relaxed) * 1_000_000)
    }
}

#[test]
fn skewed_clock_is_reported_and_a_removed_node_leaves_no_series() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    (1..=2).for_each(|node| cluster.start_node(node));
    // Node 3 runs in this process, where its clock can be replaced.
    let settings: Settings =
        toml::from_str(&std::fs::read_to_string(cluster.settings_file(3)).expect("dev wrote it")).expect("valid");
    let clock = Arc::new(SkewedClock(AtomicI64::new(3_630)));
    let components = Components { clock: clock.clone(), ..Components::production(&settings).expect("components") };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let skewed = runtime.block_on(Node::start(settings, components)).expect("the node starts");

    let is_near = |value: Option<f64>, seconds: f64| value.is_some_and(|value| (value - seconds).abs() < 1.0);
    let wait_for_skews = |expected: [f64; 3]| {
        wait_for("the status has each node's skew", || {
            let status = cluster.status()?;
            let skew = |at: usize| Some(status["nodes"][at]["clock_skew_micros"].as_f64()? / 1e6);
            (0..3).all(|at| is_near(skew(at), expected[at])).then_some(())
        });
    };
    wait_for_skews([0.0, 0.0, 3_630.0]);
    for node in [1, 2] {
        wait_for_line(&cluster, node, &["WARN", "clock differs", "peer=3 offset_seconds=36"]);
        let offset = || metric(&cluster, node, "cairn_peer_clock_offset_seconds{peer=\"3\"}");
        wait_for("the offset is a metric", || is_near(offset(), 3_630.0).then_some(()));
    }
    wait_for("the skew is a metric", || is_near(metric(&cluster, 3, "cairn_clock_skew_seconds"), 3_630.0).then_some(()));
    wait_for("the status warns of node 3 alone, and the check passes", || {
        let shown = cluster.run(&["cluster", "status", "--check"]);
        let is_named = shown.err.contains("the clock of node 3 is 1h ") && shown.err.matches("the clock of").count() == 1;
        (shown.code == 0 && is_named && shown.out.matches("s ahead").count() == 1).then_some(())
    });

    clock.0.store(0, Ordering::Relaxed);
    wait_for_skews([0.0; 3]);
    wait_for_line(&cluster, 1, &["INFO", "clock agrees", "peer=3"]);
    assert_eq!(lines(&cluster, 1, &["clock differs"]).len(), 1);

    make_leader(&cluster, 1);
    wait_for("node 3 has a lag", || metric(&cluster, 1, "cairn_replication_lag_entries{node=\"3\",shard=\"0\"}"));
    wait_for("node 3 is removed", || (cluster.run(&["cluster", "remove", "3"]).code == 0).then_some(()));
    for node in [1, 2] {
        wait_for_line(&cluster, node, &["membership changed", "node 3 was removed", "voters=[1, 2]"]);
        wait_for("its series are gone", || (!metrics(&cluster, node).contains("=\"3\"")).then_some(()));
        assert_eq!(lines(&cluster, node, &["membership changed"]).len(), 1);
    }
    runtime.block_on(skewed.shutdown());
}
