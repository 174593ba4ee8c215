//! Processes whose output nobody takes, and signals that come at a bad time.

use std::io::Read;
use std::process::Stdio;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{Cluster, Process, cairn, send, wait_for};

/// A cluster of one that was laid out and does not run.
fn at_rest() -> (TempDir, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&dir.path().join("cluster"), &["--nodes", "1"]);
    let at_rest = Cluster::at_rest(&cluster.dir, &cluster.endpoints, 1);
    assert_eq!(cluster.stop(), 0);
    (dir, at_rest)
}

fn code_after_sigterm(mut process: Process) -> Option<i32> {
    send(&process.0, Signal::TERM);
    wait_for("it ends", || process.0.try_wait().expect("it is our child")).code()
}

#[test]
fn a_node_whose_log_lines_cannot_be_written_serves_and_stops_as_any_other() {
    let (_dir, cluster) = at_rest();
    let (_, unread) = std::io::pipe().expect("a pipe");
    let node = cairn().args(["node", "--config"]).arg(cluster.dir.join("node-1.toml")).stderr(unread).spawn();
    let node = Process(node.expect("the binary runs"));
    cluster.run(&["journal", "append", "order-1", "one"]).ok();
    assert_eq!(code_after_sigterm(node), Some(0));
}

#[test]
fn a_node_that_is_still_starting_ends_in_good_order_on_a_signal() {
    let (_dir, mut cluster) = at_rest();
    // Whoever reads this waits for ever.
    let version = cluster.dir.join("node-1/tables/version");
    std::fs::remove_file(&version).expect("it was there");
    assert!(std::process::Command::new("mkfifo").arg(version).status().expect("it runs").success());
    let log = cluster.dir.join("node-1.log");
    std::fs::remove_file(&log).expect("it was there");
    cluster.start_node(1);
    wait_for("it has begun", || std::fs::read_to_string(&log).ok().filter(|lines| lines.contains("opened the log")));
    assert_eq!(cluster.stop_node(1), Some(0));
    assert!(!std::fs::read_to_string(&log).expect("it is there").contains(" started"));
}

#[test]
fn a_command_that_waits_for_its_reader_ends_on_a_signal() {
    let (_dir, mut cluster) = at_rest();
    cluster.start_node(1);
    cluster.run_with_input(&["journal", "append", "order-1"], &vec![b'x'; 500_000]).ok();
    let export = cluster.command(&["journal", "export", "-"]).stdout(Stdio::piped()).spawn();
    let mut export = Process(export.expect("the binary runs"));
    export.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it writes");
    assert_eq!(code_after_sigterm(export), Some(130));
}
