//! A node with a corrupt state store or without a quorum says so, and the cluster repairs what it can.

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::process::Signal;

use crate::monitoring::{lines, metric, wait_for_line};
use crate::one_address::make_leader;
use crate::support::{Cluster, cairn, read_to_end, wait_for};
use crate::{ClusterDir, Load, create_cluster};

/// The content of a snapshot that no client reads, repeated.
const COLD: &str = "data that only the scrubber reads ";
const COLD_BYTES: usize = 8 * 1024 * 1024;
const STARTED: &str = "repairing the state store";
const REPAIRED: &str = "repaired the state store from a peer";

#[derive(Clone, Copy, PartialEq)]
enum Scrub {
    Often,
    Off,
}

/// Starts a node that flushes early, and whose leadership moves only for a reason.
fn start(cluster: &mut Cluster, node: usize, scrub: Scrub) {
    let mut command = cairn();
    command.env("CAIRN_STORAGE__MEMTABLE_BYTES", "2097152").env("CAIRN_RAFT__SPREAD_LEADERS", "false");
    command.env("CAIRN_STORAGE__SCRUB_INTERVAL_MS", "500");
    command.env("CAIRN_STORAGE__SCRUB_BYTES_PER_SECOND", if scrub == Scrub::Often { "16777216" } else { "0" });
    cluster.start_node_with(node, command);
}

fn cold() -> String {
    COLD.repeat(COLD_BYTES / COLD.len())
}

fn with_cold_data(mut cluster: Cluster, scrubs: &[Scrub]) -> Cluster {
    (1..).zip(scrubs).for_each(|(node, scrub)| start(&mut cluster, node, *scrub));
    cluster.ready();
    cluster.run_with_input(&["snapshot", "save", "cold", "1", "-"], cold().as_bytes()).ok();
    cluster
}

/// The byte in the middle of a file.
struct Corruption(PathBuf, u64);

impl Corruption {
    /// Flips a bit of the cold data in a blob file that is too large to be merged with others.
    fn corrupt(cluster: &Cluster, node: usize) -> Self {
        let corruption = wait_for("the cold data is flushed", || {
            let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
            let files = list(cluster.dir.join(format!("node-{node}/tables/keyspaces"))).flat_map(|dir| list(dir.join("blobs")));
            let mut files: Vec<_> = files.filter_map(|file| Some((file.metadata().ok()?.len(), file))).collect();
            // The newest may still be written.
            files.retain(|(bytes, _)| *bytes >= 1024 * 1024);
            files.sort_by_key(|(_, file)| file.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()));
            (files.len() >= 2).then(|| Self(files[0].1.clone(), files[0].0 / 2))
        });
        corruption.flip();
        corruption
    }

    fn flip(&self) {
        let (file, mut byte) = (std::fs::File::options().read(true).write(true).open(&self.0).expect("it exists"), [0]);
        file.read_exact_at(&mut byte, self.1).expect("it is read");
        file.write_all_at(&[byte[0] ^ 1], self.1).expect("it is written");
    }
}

/// The whole response of a probe.
fn probe(cluster: &Cluster, node: usize, path: &str) -> String {
    let address = cluster.layout()["nodes"][node - 1]["http_address"].as_str().expect("an address").to_owned();
    let mut connection = TcpStream::connect(address).expect("the HTTP port is open");
    write!(connection, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").expect("the server reads");
    read_to_end(connection)
}

fn is_serving(cluster: &Cluster, node: usize) -> bool {
    probe(cluster, node, "/serving").starts_with("HTTP/1.1 200")
}

fn of_both_shards(cluster: &Cluster, node: usize, name: &str) -> f64 {
    (0..2).filter_map(|shard| metric(cluster, node, &format!("{name}{{shard=\"{shard}\"}}"))).sum()
}

#[track_caller]
fn wait_until_reported(cluster: &Cluster, node: usize) {
    wait_for("the check names the corrupt node", || {
        let checked = cluster.run(&["cluster", "status", "--check"]);
        (checked.code == 5 && checked.err.contains(&format!("node {node}: corrupt"))).then_some(())
    });
    assert_eq!((of_both_shards(cluster, node, "cairn_store_corrupt"), metric(cluster, node, "cairn_ready")), (1.0, Some(0.0)));
    assert!(is_serving(cluster, node));
}

#[track_caller]
fn wait_until_healthy(cluster: &Cluster) {
    wait_for("the check passes", || (cluster.run(&["cluster", "status", "--check"]).code == 0).then_some(()));
}

/// Waits for the repair, and checks that the running node has lost the corrupt file and can read the cold data.
#[track_caller]
fn wait_until_repaired(cluster: &mut Cluster, node: usize, corruption: &Corruption) {
    wait_for_line(cluster, node, &[REPAIRED]);
    wait_for("the corrupt file is gone", || (!corruption.0.exists()).then_some(()));
    let address = cluster.endpoints.split(',').nth(node - 1).expect("an endpoint").to_owned();
    let exported = cluster.run(&["snapshot", "export", "-", "--prefix", "cold", "--from-node", &address, "--local"]).ok();
    assert!(exported.len() >= cold().len(), "{} bytes", exported.len());
    assert_eq!(cluster.ended(node), None);
    assert!(!cluster.dir.join(format!("node-{node}/tables.damaged-1")).exists());
}

#[test]
fn corrupt_leader_fails_the_check_and_is_repaired_while_clients_are_served() {
    let root = ClusterDir::new();
    let mut cluster = with_cold_data(create_cluster(&root.cluster()), &[Scrub::Often; 3]);
    make_leader(&cluster, 1);
    let load = Load::start(&cluster, 5);
    load.wait_for_progress(50);
    let corruption = Corruption::corrupt(&cluster, 1);
    wait_until_reported(&cluster, 1);
    wait_until_repaired(&mut cluster, 1, &corruption);
    wait_until_healthy(&cluster);
    assert_eq!(["cairn_store_corrupt", "cairn_store_repairs_total"].map(|name| of_both_shards(&cluster, 1, name)), [0.0, 1.0]);

    make_leader(&cluster, 1);
    load.wait_for_progress(50);
    cluster.kill_node(1);
    start(&mut cluster, 1, Scrub::Often);
    wait_until_healthy(&cluster);
    load.wait_for_progress(50);
    load.check_history(100);
    assert_eq!(cluster.run(&["snapshot", "load", "cold"]).ok(), cold());
}

#[test]
fn source_that_turns_out_to_be_corrupt_keeps_running_and_is_repaired_next() {
    let root = ClusterDir::new();
    let mut cluster = with_cold_data(create_cluster(&root.cluster()), &[Scrub::Often, Scrub::Off, Scrub::Off]);
    // The leader is asked last.
    make_leader(&cluster, 3);
    let [second, first] = [2, 1].map(|node| Corruption::corrupt(&cluster, node));
    wait_until_repaired(&mut cluster, 1, &first);
    wait_until_reported(&cluster, 2);
    wait_until_repaired(&mut cluster, 2, &second);
    wait_until_healthy(&cluster);
    // Each line starts with its time.
    assert!(lines(&cluster, 1, &[REPAIRED])[0] < lines(&cluster, 2, &[STARTED])[0], "one node repairs at a time");
}

#[test]
fn repair_resumes_after_a_kill_before_and_during_the_transfer() {
    let root = ClusterDir::new();
    let mut cluster = with_cold_data(create_cluster(&root.cluster()), &[Scrub::Often; 3]);
    make_leader(&cluster, 3);
    let corruption = Corruption::corrupt(&cluster, 1);
    wait_until_reported(&cluster, 1);
    cluster.kill_node(1);
    start(&mut cluster, 1, Scrub::Off);
    wait_until_reported(&cluster, 1);
    wait_for_line(&cluster, 1, &[STARTED]);
    cluster.kill_node(1);
    start(&mut cluster, 1, Scrub::Off);
    wait_until_healthy(&cluster);
    wait_for("the corrupt file is gone", || (!corruption.0.exists()).then_some(()));
    make_leader(&cluster, 1);
    assert_eq!(cluster.run(&["snapshot", "load", "cold"]).ok(), cold());
}

#[test]
fn without_an_intact_copy_every_node_keeps_its_store_and_serves() {
    let root = ClusterDir::new();
    let cluster = with_cold_data(create_cluster(&root.cluster()), &[Scrub::Often, Scrub::Off, Scrub::Off]);
    let corruptions = [3, 2, 1].map(|node| Corruption::corrupt(&cluster, node));
    wait_for_line(&cluster, 1, &["cannot repair the state store", "node 2 at", "node 3 at"]);
    cluster.run(&["journal", "append", "warm", "event"]).ok();
    for node in 1..=3 {
        wait_for("it is reported", || probe(&cluster, node, "/readyz").contains("corrupt").then_some(()));
        assert!(is_serving(&cluster, node) && corruptions[node - 1].0.exists());
    }
    assert_eq!(cluster.run(&["cluster", "status", "--check"]).code, 5);
}

#[test]
fn single_node_stays_corrupt_and_serves_until_its_file_is_restored() {
    let root = ClusterDir::new();
    let endpoints = Cluster::create(&root.cluster(), &["--nodes", "1", "--shards", "2"]);
    let mut cluster = with_cold_data(Cluster::not_started(&root.cluster(), &endpoints, 1), &[Scrub::Often]);
    let corruption = Corruption::corrupt(&cluster, 1);
    wait_for_line(&cluster, 1, &["no other node has a copy"]);
    assert_eq!(cluster.stop_node(1), Some(0));
    start(&mut cluster, 1, Scrub::Off);
    wait_until_reported(&cluster, 1);
    cluster.run(&["journal", "append", "warm", "event"]).ok();

    assert_eq!(cluster.stop_node(1), Some(0));
    corruption.flip();
    start(&mut cluster, 1, Scrub::Often);
    wait_until_healthy(&cluster);
    assert_eq!(cluster.run(&["snapshot", "load", "cold"]).ok(), cold());
}

#[test]
fn leader_or_follower_that_reaches_no_peer_stops_serving_until_a_quorum_is_back() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    (1..=3).for_each(|node| start(&mut cluster, node, Scrub::Off));
    for (node, others) in [(1, [2, 3]), (2, [1, 3])] {
        cluster.ready();
        make_leader(&cluster, 1);
        others.into_iter().for_each(|other| cluster.signal(other, Signal::STOP));
        let response = wait_for("it stops serving", || Some(probe(&cluster, node, "/serving")).filter(|it| it.contains(" 503 ")));
        assert!(response.ends_with("\r\n\r\nisolated\n"), "{response}");
        cluster.signal(others[0], Signal::CONT);
        wait_for("a majority serves", || (is_serving(&cluster, node) && is_serving(&cluster, others[0])).then_some(()));
        cluster.signal(others[1], Signal::CONT);
    }
}
