//! Membership changes through the admin commands, with real processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use crate::support::{Cluster, Process, cairn, now, send, wait_for};

/// Starts a node with `--join`. Returns its client address, peer address and process.
fn waiting_node(cluster: &Cluster, dir: &Path, node_id: u64) -> (String, String, Process) {
    let ports = cairn_bench::free_ports(3).expect("free ports");
    let [client, peer, http] = [0, 1, 2].map(|index| format!("127.0.0.1:{}", ports[index]));
    let layout = cluster.layout();
    let file: PathBuf = dir.join(format!("joins-{node_id}.toml"));
    let text = format!(
        "data_dir = {:?}\n[node]\nid = {node_id}\n[listen]\nclient = '{client}'\npeer = '{peer}'\nhttp = '{http}'\n\
         [cluster]\nid = {}\n",
        dir.join(format!("joins-{node_id}")),
        layout["cluster_id"],
    );
    std::fs::write(&file, text).expect("the directory is writable");
    let log = std::fs::File::create(dir.join(format!("joins-{node_id}.log"))).expect("the directory is writable");
    let child = cairn().args(["node", "--join", "--config"]).arg(&file).stderr(log).spawn().expect("the binary runs");
    (client, peer, Process(child))
}

fn voters(status: &serde_json::Value) -> Vec<u64> {
    let nodes = status["nodes"].as_array().expect("nodes is a list");
    nodes.iter().filter(|node| node["voter"] == true).filter_map(|node| node["node_id"].as_u64()).collect()
}

#[test]
fn nodes_are_added_replaced_and_removed_without_data_loss() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    let endpoints = Cluster::create(&dir.join("cluster"), &["--shards", "2"]);
    let mut cluster = Cluster::nodes_of(&dir.join("cluster"), &endpoints, 3);
    cluster.ready();
    let text: String = include_str!("../../data/sample.jsonl").lines().take(300).flat_map(|line| [line, "\n"]).collect();
    cluster.run_with_input(&["journal", "import", "-"], text.as_bytes()).ok();
    for line in ["journal append fixed one bad three", "journal replace fixed 2 --text two", "journal skip fixed 1"] {
        cluster.run(&Vec::from_iter(line.split(' '))).ok();
    }
    let expected = cluster.run(&["journal", "export"]).ok();

    let (client, peer, _four) = waiting_node(&cluster, dir, 4);
    let of_non_member = cluster.run(&["journal", "export", "--from-node", &client, "--local"]);
    assert!(
        of_non_member.code == 5 && of_non_member.out.is_empty(),
        "the export would look like an empty cluster: {of_non_member:?}"
    );
    wait_for("the joining node is added", || {
        let add = ["--deadline", "20s", "cluster", "add", &peer];
        let shown = cluster.run_on_terminal(&add);
        assert!(shown.as_ref().is_none_or(|shown| shown.out.contains("add ")), "no progress bar: {shown:?}");
        (shown.unwrap_or_else(|| cluster.run(&add)).code == 0).then_some(())
    });
    let status = cluster.ready();
    assert_eq!(voters(&status), [1, 2, 3, 4]);
    let client = status["nodes"][3]["client_address"].as_str().expect("an address").to_owned();
    assert!(cluster.run(&["journal", "export", "--from-node", &client]).ok() == expected, "node 4 has everything");

    // This empties the log, so that the next node gets a checkpoint.
    cluster.run(&["cluster", "purge"]).ok();
    // Node 3 loses its disk and is replaced by a node with a new id.
    cluster.kill_node(3);
    std::fs::remove_dir_all(cluster.dir.join("node-3")).expect("the node is dead");
    let (_, peer, _five) = waiting_node(&cluster, dir, 5);
    wait_for("the lost node is replaced", || {
        (cluster.run(&["--deadline", "20s", "cluster", "replace", "3", &peer]).code == 0).then_some(())
    });
    let status = cluster.ready();
    assert_eq!(voters(&status), [1, 2, 4, 5]);
    let client = status["nodes"][3]["client_address"].as_str().expect("an address").to_owned();
    assert!(cluster.run(&["journal", "export", "--from-node", &client]).ok() == expected, "node 5 has everything");

    cluster.run(&["cluster", "remove", "4", "--reason", "too many"]).ok();
    let trail = cluster.run(&["audit", "ls"]).ok();
    assert!(["cluster add", "cluster replace", "cluster remove", "too many"].iter().all(|text| trail.contains(text)), "{trail}");
    assert_eq!(voters(&cluster.status().expect("the cluster responds")), [1, 2, 5]);
    cluster.run(&["journal", "append", "after", "all that"]).ok();
    assert!(cluster.run(&["journal", "export"]).ok().starts_with(&expected), "no events were lost");
}

#[test]
fn commands_skip_a_first_endpoint_that_is_stalled_or_removed() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let endpoints = Cluster::create(temporary.path(), &[]);
    let cluster = Cluster::nodes_of(temporary.path(), &endpoints, 3);
    cluster.ready();
    // The deadline is shorter than the delay that the first endpoint would cause.
    let is_quick = |change: &[&str]| (cluster.run(&[&["--deadline", "4s", "cluster"], change].concat()).code == 0).then_some(());
    cluster.signal(1, Signal::STOP);
    wait_for("another node transfers leadership", || is_quick(&["transfer-leader", "--to", "2"]));
    let started = now();
    cluster.run(&["--deadline", "120s", "cluster", "status"]).ok();
    assert!(now() - started < Duration::from_secs(30), "the status waited for the first endpoint");

    // Remove the node while it is paused, so that it misses the change.
    let others = endpoints.split_once(',').expect("there are three").1;
    wait_for("node 1 is removed", || (cluster.run(&["--endpoints", others, "cluster", "remove", "1"]).code == 0).then_some(()));
    cluster.signal(1, Signal::CONT);
    wait_for("another node reports that there is nothing to do", || is_quick(&["remove", "1"]));
    let removed = endpoints.split_once(',').expect("there are three").0;
    let read = ["journal", "read", "a", "--from-node", removed, "--local"];
    wait_for("a local read prints a warning", || cluster.run(&read).err.contains("is not a voter").then_some(()));
    assert_eq!(voters(&cluster.status().expect("the cluster responds")), [2, 3]);
}

#[test]
fn node_with_a_different_secret_is_excluded_and_logs_why() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("cluster");
    let mut cluster = Cluster::not_started(&dir, &Cluster::create(&dir, &[]), 3);
    let set_secret = |cluster: &Cluster, node: usize, secret: &str| {
        let settings = cluster.settings_file(node);
        let text = std::fs::read_to_string(&settings).expect("dev wrote it");
        let others = text.lines().filter(|line| !line.starts_with("secret = ")).collect::<Vec<_>>().join("\n");
        let text = others.replace("[cluster]", &format!("[cluster]\nsecret = \"{secret}\""));
        std::fs::write(&settings, text).expect("the directory is writable");
    };
    let right = "known to the nodes alone";
    for (node, secret) in [(1, right), (2, right), (3, "known to the nodes a lone")] {
        set_secret(&cluster, node, secret);
        cluster.start_node(node);
    }
    wait_for("the node logs the mismatch", || cluster.log(3).contains("different cluster secret").then_some(()));
    assert_eq!(cluster.run(&["journal", "append", "a", "goes on without it"]).code, 0);

    cluster.stop_node(3);
    set_secret(&cluster, 3, right);
    cluster.start_node(3);
    cluster.ready();
}

#[test]
fn bench_runs_while_a_node_is_down() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let endpoints = Cluster::create(temporary.path(), &[]);
    let mut cluster = Cluster::nodes_of(temporary.path(), &endpoints, 3);
    cluster.ready();
    cluster.kill_node(3);
    let ended = cluster.run(&["-o", "json", "bench", "--writers", "1", "--seconds", "2", "--warm-up-seconds", "0.2"]);
    assert!(ended.err.contains("CPU and memory figures exclude node 3"), "{ended:?}");
    assert!(ended.json()["points"][0]["nodes_cpu_seconds"].as_f64() > Some(0.0));
}

#[test]
fn dev_restarts_a_cluster_with_a_removed_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&dir.path().join("cluster"), &["--shards", "1"]);
    cluster.run(&["cluster", "remove", "3"]).ok();
    assert_eq!(cluster.stop(), 0);
    Cluster::dev(&dir.path().join("cluster"), &[]).run(&["journal", "append", "order-1", "one"]).ok();
}

#[test]
fn check_detects_a_wiped_sole_initial_member() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("cluster");
    let founder = Cluster::create(&dir, &["--nodes", "1"]);
    let mut cluster = Cluster::nodes_of(&dir, &founder, 1);
    cluster.ready();
    let (added, peer, process) = waiting_node(&cluster, temporary.path(), 2);
    wait_for("the joining node is added", || (cluster.run(&["cluster", "add", &peer]).code == 0).then_some(()));
    let check = ["cluster", "status", "--check"];
    wait_for("the cluster is healthy", || (cluster.run(&check).code == 0).then_some(()));

    // Pause node 2, because an RPC from it would show node 1 that the cluster already exists.
    send(&process.0, Signal::STOP);
    cluster.kill_node(1);
    std::fs::remove_dir_all(dir.join("node-1")).expect("the node is dead");
    cluster.start_node(1);
    cluster.ready();
    send(&process.0, Signal::CONT);
    for endpoints in [format!("{founder},{added}"), format!("{added},{founder}")] {
        cluster.endpoints = endpoints;
        wait_for("the check reports it", || {
            Some(cluster.run(&check)).filter(|result| result.code == 5 && result.err.contains("different clusters"))
        });
    }
    // The first cluster still lists the founder.
    cluster.endpoints = added;
    let (_, unread) = std::io::pipe().expect("a pipe");
    assert_eq!(cluster.command(&check).stdout(unread).output().expect("the binary runs").status.code(), Some(5));
}
