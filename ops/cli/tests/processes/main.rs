//! Fault tests that the simulation cannot run: real processes that are killed, paused and stopped, and real disks that fail or
//! fill up. They use the simulation's clients and property checks.
//!
//! A test that lacks a privilege or a tool is skipped and recorded: see [`support::skip`].

// The simulation, whose clients these tests use, builds only on Linux.
#![cfg(target_os = "linux")]

mod addresses;
mod backup;
mod backup_corruption;
mod backup_s3;
mod backup_trust;
mod clocks;
mod deployment;
mod descriptors;
mod group_progress;
mod group_scale;
mod haproxy;
mod health;
mod identity;
mod import_order;
mod interrupted_flush;
mod lost_majority;
mod monitoring;
mod one_address;
mod purge;
mod rejoining;
mod restored_offsets;
mod rotation;
#[path = "../support/mod.rs"]
mod support;
mod upgrade;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_client::{Cairn, NewEvent};
use cairn_simulation::internals::{ExternalWorkload, history_lines};
use rustix::process::Signal;
use support::{Cluster, pause, skip, traces_or_skips, wait_for};
use tempfile::TempDir;

const MIB: u64 = 1024 * 1024;

/// A cluster's directory. It is kept, with the logs, if the test fails, because no seed can reproduce the failure.
struct ClusterDir(Option<TempDir>);

impl ClusterDir {
    fn new() -> Self {
        Self(Some(tempfile::tempdir().expect("a temporary directory")))
    }

    fn cluster(&self) -> PathBuf {
        self.0.as_ref().expect("it is set until drop").path().join("cluster")
    }
}

impl Drop for ClusterDir {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(root) = self.0.take()
        {
            println!("the cluster's logs and files are kept in {}", root.keep().display());
        }
    }
}

/// Creates the files of a three-node cluster in `dir` without leaving it running.
fn create_cluster(dir: &Path) -> Cluster {
    let endpoints = Cluster::create(dir, &["--shards", "2"]);
    Cluster::not_started(dir, &endpoints, 3)
}

fn one_thread() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// The simulation's clients, running against a cluster of processes.
struct Load {
    /// Where the history is written if a check fails.
    history: PathBuf,
    workload: Arc<ExternalWorkload>,
    running: std::thread::JoinHandle<()>,
}

impl Load {
    fn start(cluster: &Cluster, seed: u64) -> Self {
        let addresses = cluster.endpoints.split(',').map(str::to_owned);
        let shards = wait_for("the shard count", || u16::try_from(cluster.status()?["shards"].as_array()?.len()).ok());
        let workload = Arc::new(ExternalWorkload::new(seed, addresses, shards));
        let running = std::thread::Builder::new().spawn({
            let workload = Arc::clone(&workload);
            move || one_thread().block_on(workload.run())
        });
        Self { history: cluster.dir.join("history.txt"), workload, running: running.expect("a thread") }
    }

    /// Waits until `more` further operations are acknowledged.
    fn wait_for_progress(&self, more: usize) {
        let goal = self.workload.outcome_counts().acknowledged + more;
        wait_for("clients are served", || (self.workload.outcome_counts().acknowledged >= goal).then_some(()));
    }

    /// Stops the clients and checks their history.
    fn check_history(self, acknowledged_min: usize) {
        let counts = self.workload.outcome_counts();
        assert!(counts.acknowledged >= acknowledged_min, "too few acknowledged operations to check: {counts:?}");
        self.workload.until().stop();
        wait_for("every operation ends", || self.running.is_finished().then_some(()));
        self.running.join().expect("no client panics");
        if let Err(broken) = one_thread().block_on(self.workload.check()) {
            std::fs::write(&self.history, history_lines(&self.workload.history())).expect("the directory is writable");
            panic!("{broken}");
        }
        println!("checked: {:?}", self.workload.outcome_counts());
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_nodes_are_killed_or_paused() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    let load = Load::start(&cluster, 1);
    for node in [1, 2, 3] {
        load.wait_for_progress(50);
        cluster.kill_node(node);
        load.wait_for_progress(50);
        cluster.start_node(node);
        cluster.ready();
        // Pause long enough for a new leader to be elected, so that this node resumes with a stale view.
        cluster.signal(node, Signal::STOP);
        pause(Duration::from_secs(2));
        load.wait_for_progress(50);
        cluster.signal(node, Signal::CONT);
        cluster.ready();
    }
    cluster.kill_all();
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    load.wait_for_progress(50);
    load.check_history(200);
}

#[test]
fn graceful_stop_transfers_leadership_without_client_errors() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    start_with(&mut cluster, "[raft]\nelection_timeout_ms_min = 2000\nelection_timeout_ms_max = 2500\n");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let over = Arc::new(AtomicBool::new(false));
    let endpoints: Vec<String> = cluster.endpoints.split(',').map(str::to_owned).collect();
    let cairn = runtime.block_on(Cairn::builder().endpoints(endpoints).connect()).expect("the cluster responds");
    let writers: Vec<_> = (0..16).map(|number| runtime.spawn(write_until(cairn.clone(), number, Arc::clone(&over)))).collect();
    for node in [1, 2, 3] {
        pause(Duration::from_millis(500));
        assert_eq!(cluster.stop_node(node), Some(0), "node {node} exits cleanly");
        let shards = cluster.run(&["-o", "json", "cluster", "status"]).json()["shards"].take();
        // Without a transfer, the others follow it until their timeout. No leader means that the balancer is moving another shard.
        let has_successor = |shard: &serde_json::Value| shard["leader"] != node;
        assert!(shards.as_array().expect("a list").iter().all(has_successor), "node {node} has left {shards} to an election");
        cluster.start_node(node);
        cluster.ready();
    }
    over.store(true, Ordering::Relaxed);
    for (number, writer) in writers.into_iter().enumerate() {
        let events = runtime.block_on(writer).expect("no panic");
        let stored = cluster.run(&["-o", "json", "journal", "highest", &format!("writer-{number}")]).json();
        assert_eq!(stored["highest"].as_u64(), Some(events), "writer {number}");
    }
}

/// Appends events one at a time, and none may fail. Returns their count.
async fn write_until(cairn: Cairn, number: usize, over: Arc<AtomicBool>) -> u64 {
    let journal = cairn.journal(format!("writer-{number}")).expect("a name");
    let mut writer = journal.claim().await.expect("a claim");
    let mut events = 0;
    while !over.load(Ordering::Relaxed) {
        writer.append(NewEvent::from("event")).await.expect("no client sees an error");
        events += 1;
    }
    events
}

#[test]
fn failed_fsync_stops_the_node_without_losing_acknowledged_writes() {
    if !traces_or_skips() {
        return;
    }
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    for node in [1, 2] {
        cluster.start_node(node);
    }
    // Only the WAL uses fdatasync. A thread's 200th call fails, and the next would succeed if the node kept running.
    let inject = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO:when=200"];
    cluster.start_node_under(3, &inject);
    cluster.ready();
    let load = Load::start(&cluster, 2);
    let code = wait_for("the node exits", || cluster.ended(3));
    assert_ne!(code, Some(0), "the node must exit with an error");
    let log = cluster.log(3);
    // The WAL and each shard report the failure, and the first report becomes the exit message. All of them name the cause.
    let exit_message = log.lines().rfind(|line| line.starts_with("cairn: node 3 failed"));
    assert!(exit_message.is_some_and(|line| line.contains(".segment: Input/output error")), "{log}");
    load.wait_for_progress(50);
    cluster.start_node(3);
    cluster.ready();
    load.wait_for_progress(50);
    load.check_history(100);
}

#[test]
fn full_disks_make_the_cluster_read_only_until_space_is_freed() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    let Some(mounts) = Mounts::over(&cluster.dir, 512 * MIB) else {
        return skip(NO_MOUNT);
    };
    let marks = "[disk]\nread_only_below_bytes = 100663296\nwritable_above_bytes = 134217728\ncheck_interval_ms = 100\n";
    start_with(&mut cluster, marks);
    let load = Load::start(&cluster, 3);
    load.wait_for_progress(100);
    // Use snapshots, because events in a journal unknown to the clients would fail the checks of shard subscribers.
    let save = |cluster: &Cluster, number: &str| {
        cluster.run_with_input(&["snapshot", "save", "witness", number, "-", "--deadline", "20s"], b"a witness")
    };
    save(&cluster, "1").ok();
    for filled in [1, 2, 3] {
        mounts.fill(filled, 64 * MIB);
        let is_read_only = |(node, state): &(u64, String)| *node == filled as u64 && state.starts_with("read_only");
        wait_for("the node is read-only", || states(&cluster)?.iter().any(is_read_only).then_some(()));
        if filled == 1 {
            load.wait_for_progress(50);
        }
    }
    let refused = save(&cluster, "2");
    assert!(refused.code != 0 && refused.err.contains("read-only"), "{refused:?}");
    assert_eq!(cluster.run(&["snapshot", "load", "witness"]).ok(), "a witness", "reads continue");
    cluster.run(&["snapshot", "delete", "witness", "--number", "1"]).ok();
    for freed in [1, 2, 3] {
        mounts.empty(freed);
    }
    cluster.ready();
    save(&cluster, "3").ok();
    load.wait_for_progress(50);
    load.check_history(100);
    drop(cluster);
    drop(mounts);
}

#[test]
fn demo_rejects_a_small_disk_immediately() {
    let root = ClusterDir::new();
    (1..=3).for_each(|node| {
        std::fs::create_dir_all(root.cluster().join(format!("node-{node}"))).expect("the directory is writable")
    });
    let Some(mounts) = Mounts::over(&root.cluster(), 256 * MIB) else {
        return skip(NO_MOUNT);
    };
    let dir = mounts.dirs[0].join("new");
    let ended = support::run(&["demo", "--dir", dir.to_str().expect("a plain name")]);
    assert!(ended.code == 1 && ended.err.contains("256.0 MiB free") && !dir.exists(), "{ended:?}");
}

#[test]
fn nearly_full_wal_disk_makes_its_node_read_only() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    let small = root.cluster().join("small");
    (1..=3).for_each(|node| std::fs::create_dir_all(small.join(format!("node-{node}"))).expect("the directory is writable"));
    let Some(mounts) = Mounts::over(&small, 128 * MIB) else {
        return skip(NO_MOUNT);
    };
    let log = cluster.dir.join("node-1/log");
    assert!(Command::new("mv").arg(&log).arg(&mounts.dirs[0]).status().expect("it runs").success());
    std::os::unix::fs::symlink(mounts.dirs[0].join("log"), log).expect("the directory is writable");
    (1..=3).for_each(|node| cluster.start_node(node));
    let is_read_only = |(node, state): &(u64, String)| *node == 1 && state.starts_with("read_only");
    wait_for("the node is read-only", || states(&cluster)?.iter().any(is_read_only).then_some(()));
    drop(cluster);
    drop(mounts);
}

/// The reserve is disabled, so that another file can take the last byte and the node's writes fail with ENOSPC.
#[test]
fn nodes_exit_on_enospc_and_recover_once_space_is_freed() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    let Some(mounts) = Mounts::over(&cluster.dir, 128 * MIB) else {
        return skip(NO_MOUNT);
    };
    let no_marks = "[disk]\nread_only_below_bytes = 0\nwritable_above_bytes = 0\n";
    // A small memtable forces early flushes.
    let small = "[storage]\nsegment_bytes = 8388608\nmemtable_bytes = 65536\n";
    start_with(&mut cluster, &format!("{no_marks}\n{small}"));
    let load = Load::start(&cluster, 4);
    load.wait_for_progress(100);
    for filled in [1, 2] {
        mounts.fill_up(filled);
        exits_with_enospc(&mut cluster, filled);
        if filled == 1 {
            load.wait_for_progress(50);
        }
    }
    // Restart on the full disk, as a supervisor would. Move the old log aside, so that only new lines are checked.
    std::fs::rename(cluster.log_file(1), cluster.dir.join("node-1.before.log")).expect("the directory is writable");
    cluster.start_node(1);
    exits_with_enospc(&mut cluster, 1);
    for freed in [1, 2] {
        mounts.empty(freed);
        cluster.start_node(freed);
    }
    cluster.ready();
    load.wait_for_progress(50);
    load.check_history(100);
    drop(cluster);
    drop(mounts);
}

/// Waits until a node exits, and checks that it logged ENOSPC.
fn exits_with_enospc(cluster: &mut Cluster, node: usize) {
    let code = wait_for("the node exits", || cluster.ended(node));
    assert_ne!(code, Some(0), "the node must exit with an error");
    let log = cluster.log(node);
    assert!(log.contains("No space left on device"), "{log}");
}

const NO_MOUNT: &str = "a small file system cannot be mounted here";

/// Starts all nodes with `settings` appended to their files.
fn start_with(cluster: &mut Cluster, settings: &str) {
    for node in 1..=3 {
        let file = cluster.settings_file(node);
        let text = std::fs::read_to_string(&file).expect("dev wrote it");
        std::fs::write(&file, format!("{text}\n{settings}")).expect("the directory is writable");
        cluster.start_node(node);
    }
    cluster.ready();
}

/// The id and state of each node.
fn states(cluster: &Cluster) -> Option<BTreeSet<(u64, String)>> {
    let status = cluster.status()?;
    let nodes = status["nodes"].as_array().expect("nodes is a list");
    Some(nodes.iter().filter_map(|node| Some((node["node_id"].as_u64()?, node["state"].as_str()?.to_owned()))).collect())
}

/// Small tmpfs mounts over the data directories.
struct Mounts {
    dirs: Vec<PathBuf>,
}

impl Mounts {
    /// Returns `None` if mounting is not permitted.
    fn over(cluster: &Path, bytes: u64) -> Option<Self> {
        let mut mounts = Self { dirs: Vec::new() };
        for node in 1..=3 {
            let dir = cluster.join(format!("node-{node}"));
            let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(&dir).output();
            if !mount.is_ok_and(|output| output.status.success()) {
                return None;
            }
            mounts.dirs.push(dir);
        }
        Some(mounts)
    }

    fn filler(&self, node: usize) -> PathBuf {
        self.dirs[node - 1].join("somebody-else")
    }

    /// Fills the node's disk until `bytes_left` bytes are free.
    fn fill(&self, node: usize, bytes_left: u64) {
        let filler = self.filler(node);
        let free = rustix::fs::statvfs(filler.parent().expect("a directory")).expect("it exists");
        let bytes = (free.f_bavail * free.f_frsize).saturating_sub(bytes_left);
        let file = std::fs::File::create(filler).expect("there is free space");
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes).expect("there is free space");
    }

    /// Fills the node's disk completely.
    fn fill_up(&self, node: usize) {
        let mut file = std::fs::File::create(self.filler(node)).expect("the file can be created");
        let full = std::io::copy(&mut std::io::repeat(0), &mut file).expect_err("the disk fills up");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    fn empty(&self, node: usize) {
        std::fs::remove_file(self.filler(node)).expect("it was filled");
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        for dir in &self.dirs {
            // Lazy unmount, because a node left by a failed test may still be using it.
            let _ = Command::new("umount").arg("-l").arg(dir).status();
        }
    }
}
