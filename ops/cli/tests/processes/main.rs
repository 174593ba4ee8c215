//! What no simulated world has: real processes that are killed, stopped and asked to stop, real disks that fail and fill up. Clients do
//! what they do in the simulation, and are judged by the same properties. A program of its own, so that no other test keeps the machine
//! busy meanwhile: time-outs are real.
//!
//! A test that needs a privilege or a tool that is not there is skipped, and counted: see [`support::skip`].

mod cut_flush;
#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{Cairn, NewEvent};
use cairn_simulation::{Outside, history_lines};
use rustix::process::Signal;
use support::{Cluster, now, pause, skip, traces_or_skips, wait_for};
use tempfile::TempDir;

const MIB: u64 = 1024 * 1024;

/// One cluster at a time: the machine is small, and time-outs are real.
fn take_turns() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where a cluster lives. If the test fails it stays, with what the nodes said: no seed brings a failure back.
struct Folder(Option<TempDir>);

impl Folder {
    fn new() -> Self {
        Self(Some(tempfile::tempdir().expect("a temporary directory")))
    }

    fn cluster(&self) -> PathBuf {
        self.0.as_ref().expect("it is there until it is dropped").path().join("cluster")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(folder) = self.0.take()
        {
            println!("the cluster's logs and files are kept in {}", folder.keep().display());
        }
    }
}

/// Three nodes as processes of their own in `dir`, laid out and not started.
fn laid_out(dir: &Path) -> Cluster {
    let endpoints = Cluster::lay_out(dir, &["--shards", "2"]);
    Cluster::at_rest(dir, &endpoints, 3)
}

fn one_thread() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// The simulation's clients at work on a cluster of processes.
struct Load {
    /// Where everything that they were told is written if some of it is wrong.
    history: PathBuf,
    outside: Arc<Outside>,
    running: std::thread::JoinHandle<()>,
}

impl Load {
    fn start(cluster: &Cluster, seed: u64) -> Self {
        let addresses = cluster.endpoints.split(',').map(str::to_owned);
        let outside = Arc::new(Outside::new(seed, addresses, 2));
        let running = std::thread::Builder::new().spawn({
            let outside = Arc::clone(&outside);
            move || one_thread().block_on(outside.run())
        });
        Self { history: cluster.dir.join("history.txt"), outside, running: running.expect("a thread") }
    }

    /// Waits until so many more operations are acknowledged.
    fn goes_on(&self, more: usize) {
        let goal = self.outside.told().acknowledged + more;
        wait_for("clients are served", || (self.outside.told().acknowledged >= goal).then_some(()));
    }

    /// Stops the clients and judges everything that they were told.
    fn judge(self, acknowledged_min: usize) {
        let told = self.outside.told();
        assert!(told.acknowledged >= acknowledged_min, "too little was acknowledged to judge: {told:?}");
        self.outside.until().stop();
        wait_for("every operation ends", || self.running.is_finished().then_some(()));
        self.running.join().expect("no client panics");
        if let Err(broken) = one_thread().block_on(self.outside.judge()) {
            std::fs::write(&self.history, history_lines(&self.outside.history())).expect("the directory is ours");
            panic!("{broken}");
        }
        println!("judged: {:?}", self.outside.told());
    }
}

#[test]
fn nothing_acknowledged_is_lost_though_nodes_are_killed_and_stopped_and_all_die_at_once() {
    let _turn = take_turns();
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    let load = Load::start(&cluster, 1);
    for node in [1, 2, 3] {
        load.goes_on(50);
        cluster.kill_node(node);
        load.goes_on(50);
        cluster.start_node(node);
        cluster.ready();
        // Long enough that another leader is elected, which this node does not know when it goes on.
        cluster.signal(node, Signal::STOP);
        pause(Duration::from_secs(2));
        load.goes_on(50);
        cluster.signal(node, Signal::CONT);
        cluster.ready();
    }
    cluster.kill_all();
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    load.goes_on(50);
    load.judge(200);
}

#[test]
fn a_node_that_is_asked_to_stop_hands_over_first_and_no_client_sees_an_error() {
    /// Less than an election takes here, 4.5 s and more, and far more than the few syncs of a hand-over on a slow disk.
    const GAP_MAX: Duration = Duration::from_secs(3);
    let _turn = take_turns();
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    start_with(&mut cluster, "[raft]\nelection_timeout_ms_min = 2000\nelection_timeout_ms_max = 2500\n");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let over = Arc::new(AtomicBool::new(false));
    let endpoints: Vec<String> = cluster.endpoints.split(',').map(str::to_owned).collect();
    let cairn = runtime.block_on(Cairn::builder().endpoints(endpoints).connect()).expect("the cluster answers");
    let writers: Vec<_> = (0..16).map(|number| runtime.spawn(write_until(cairn.clone(), number, Arc::clone(&over)))).collect();
    for node in [1, 2, 3] {
        pause(Duration::from_millis(500));
        assert_eq!(cluster.stop_node(node), Some(0), "node {node} ends well");
        // Or it would lead again before anybody has waited too long.
        pause(GAP_MAX);
        cluster.start_node(node);
        cluster.ready();
    }
    over.store(true, Ordering::Relaxed);
    let ended: Vec<_> = writers.into_iter().map(|writer| runtime.block_on(writer).expect("no panic")).collect();
    for (number, (events, longest_gap)) in ended.iter().enumerate() {
        let stored = cluster.run(&["-o", "json", "journal", "highest", &format!("writer-{number}")]).json();
        assert_eq!(stored["highest"].as_u64(), Some(*events), "writer {number}");
        assert!(*longest_gap < GAP_MAX, "writer {number} waited {longest_gap:?}");
    }
    println!(
        "{} events, longest gap {:?}",
        ended.iter().map(|ended| ended.0).sum::<u64>(),
        ended.iter().map(|ended| ended.1).max()
    );
}

/// Writes one event after the other, none of which may fail; how many, and the longest time without an answer.
async fn write_until(cairn: Cairn, number: usize, over: Arc<AtomicBool>) -> (u64, Duration) {
    let journal = cairn.journal(format!("writer-{number}")).expect("a name");
    let mut writer = journal.claim().await.expect("a claim");
    let (mut events, mut longest) = (0, Duration::ZERO);
    while !over.load(Ordering::Relaxed) {
        let began = now();
        writer.append(NewEvent::from("event")).await.expect("no client sees an error");
        events += 1;
        longest = longest.max(now() - began);
    }
    (events, longest)
}

#[test]
fn a_sync_that_fails_ends_the_node_and_nothing_acknowledged_is_lost() {
    let _turn = take_turns();
    if !traces_or_skips() {
        return;
    }
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    for node in [1, 2] {
        cluster.start_node(node);
    }
    // Only those of the log: the 200th of a thread fails, and if the node went on the next one would say that all is well.
    let inject = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO:when=200"];
    cluster.start_node_under(3, &inject);
    cluster.ready();
    let load = Load::start(&cluster, 2);
    let code = wait_for("the node ends", || cluster.ended(3));
    assert_ne!(code, Some(0), "it is a failure");
    let said = cluster.log(3);
    assert!(said.contains("the log broke"), "{said}");
    load.goes_on(50);
    cluster.start_node(3);
    cluster.ready();
    load.goes_on(50);
    load.judge(100);
}

#[test]
fn full_disks_make_the_cluster_read_only_and_it_clears_by_itself() {
    let _turn = take_turns();
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    let Some(mounts) = Mounts::over(&cluster.dir, 512 * MIB) else {
        return skip(NO_MOUNT);
    };
    let marks = "[disk]\nread_only_below_bytes = 100663296\nwritable_above_bytes = 134217728\ncheck_interval_ms = 100\n";
    start_with(&mut cluster, marks);
    let load = Load::start(&cluster, 3);
    load.goes_on(100);
    // Snapshots: events of a journal that the clients do not know would be strange to those who follow a shard.
    let save = |cluster: &Cluster, number: &str| {
        cluster.run_with_input(&["snapshot", "save", "witness", number, "-", "--deadline", "20s"], b"a witness")
    };
    save(&cluster, "1").ok();
    for filled in [1, 2, 3] {
        mounts.fill(filled, 64 * MIB);
        let says_so = |(node, state): &(u64, String)| *node == filled as u64 && state.starts_with("read_only");
        wait_for("the node is read-only", || states(&cluster)?.iter().any(says_so).then_some(()));
        if filled == 1 {
            load.goes_on(50);
        }
    }
    let refused = save(&cluster, "2");
    assert!(refused.code != 0 && refused.err.contains("read-only"), "{refused:?}");
    assert_eq!(cluster.run(&["snapshot", "load", "witness"]).ok(), "a witness", "reads go on");
    cluster.run(&["snapshot", "delete", "witness", "--number", "1"]).ok();
    for freed in [1, 2, 3] {
        mounts.empty(freed);
    }
    cluster.ready();
    save(&cluster, "3").ok();
    load.goes_on(50);
    load.judge(100);
    drop(cluster);
    drop(mounts);
}

#[test]
fn the_demo_says_at_once_that_a_disk_is_too_small() {
    let folder = Folder::new();
    (1..=3).for_each(|node| std::fs::create_dir_all(folder.cluster().join(format!("node-{node}"))).expect("the folder is ours"));
    let Some(mounts) = Mounts::over(&folder.cluster(), 256 * MIB) else {
        return skip(NO_MOUNT);
    };
    let dir = mounts.dirs[0].join("new");
    let ended = support::run(&["demo", "--dir", dir.to_str().expect("a plain name")]);
    assert!(ended.code == 1 && ended.err.contains("256.0 MiB are free") && !dir.exists(), "{ended:?}");
}

#[test]
fn a_log_on_a_disk_of_its_own_makes_its_node_read_only_when_that_is_nearly_full() {
    let _turn = take_turns();
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    let small = folder.cluster().join("small");
    (1..=3).for_each(|node| std::fs::create_dir_all(small.join(format!("node-{node}"))).expect("the folder is ours"));
    let Some(mounts) = Mounts::over(&small, 128 * MIB) else {
        return skip(NO_MOUNT);
    };
    let log = cluster.dir.join("node-1/log");
    assert!(Command::new("mv").arg(&log).arg(&mounts.dirs[0]).status().expect("it runs").success());
    std::os::unix::fs::symlink(mounts.dirs[0].join("log"), log).expect("the folder is ours");
    (1..=3).for_each(|node| cluster.start_node(node));
    let says_so = |(node, state): &(u64, String)| *node == 1 && state.starts_with("read_only");
    wait_for("the node is read-only", || states(&cluster)?.iter().any(says_so).then_some(()));
    drop(cluster);
    drop(mounts);
}

/// Nothing is kept free here, so that somebody else can take the last byte: then the system itself refuses what a node writes.
#[test]
fn nodes_end_when_their_disks_are_full_to_the_last_byte_and_go_on_once_there_is_room() {
    let _turn = take_turns();
    let folder = Folder::new();
    let mut cluster = laid_out(&folder.cluster());
    let Some(mounts) = Mounts::over(&cluster.dir, 128 * MIB) else {
        return skip(NO_MOUNT);
    };
    let no_marks = "[disk]\nread_only_below_bytes = 0\nwritable_above_bytes = 0\n";
    // Written to the tables soon.
    let small = "[storage]\nsegment_bytes = 8388608\nmemtable_bytes = 65536\n";
    start_with(&mut cluster, &format!("{no_marks}\n{small}"));
    let load = Load::start(&cluster, 4);
    load.goes_on(100);
    for filled in [1, 2] {
        mounts.fill_up(filled);
        ends_for_want_of_room(&mut cluster, filled);
        if filled == 1 {
            load.goes_on(50);
        }
    }
    // As a supervisor does, who knows nothing of disks. What the life before has said does not count for this one.
    std::fs::rename(cluster.log_file(1), cluster.dir.join("node-1.before.log")).expect("the directory is ours");
    cluster.start_node(1);
    ends_for_want_of_room(&mut cluster, 1);
    for freed in [1, 2] {
        mounts.empty(freed);
        cluster.start_node(freed);
    }
    cluster.ready();
    load.goes_on(50);
    load.judge(100);
    drop(cluster);
    drop(mounts);
}

/// Waits until a node ends, which must say why.
fn ends_for_want_of_room(cluster: &mut Cluster, node: usize) {
    let code = wait_for("the node ends", || cluster.ended(node));
    assert_ne!(code, Some(0), "it is a failure");
    let log = cluster.log(node);
    assert!(log.contains("No space left on device"), "{log}");
}

const NO_MOUNT: &str = "a small file system cannot be mounted here";

/// Starts all nodes with settings that `dev` did not write.
fn start_with(cluster: &mut Cluster, settings: &str) {
    for node in 1..=3 {
        let file = cluster.settings_file(node);
        let text = std::fs::read_to_string(&file).expect("dev wrote it");
        std::fs::write(&file, format!("{text}\n{settings}")).expect("the directory is ours");
        cluster.start_node(node);
    }
    cluster.ready();
}

/// Each node that says what state it is in.
fn states(cluster: &Cluster) -> Option<BTreeSet<(u64, String)>> {
    let status = cluster.status()?;
    let nodes = status["nodes"].as_array().expect("nodes is a list");
    Some(nodes.iter().filter_map(|node| Some((node["node_id"].as_u64()?, node["state"].as_str()?.to_owned()))).collect())
}

/// Small file systems in memory in the place of the data directories.
struct Mounts {
    dirs: Vec<PathBuf>,
}

impl Mounts {
    /// None if this may not be done here.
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

    /// Somebody else takes all but so many bytes.
    fn fill(&self, node: usize, bytes_left: u64) {
        let filler = self.filler(node);
        let free = rustix::fs::statvfs(filler.parent().expect("a directory")).expect("it is there");
        let bytes = (free.f_bavail * free.f_frsize).saturating_sub(bytes_left);
        let file = std::fs::File::create(filler).expect("there is room");
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes).expect("there is room");
    }

    /// Somebody else takes all that there is.
    fn fill_up(&self, node: usize) {
        let mut file = std::fs::File::create(self.filler(node)).expect("there is room for a name");
        let full = std::io::copy(&mut std::io::repeat(0), &mut file).expect_err("it has an end");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    fn empty(&self, node: usize) {
        std::fs::remove_file(self.filler(node)).expect("it was filled");
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        for dir in &self.dirs {
            // Lazily: a node that a failed test left behind may still be in it.
            let _ = Command::new("umount").arg("-l").arg(dir).status();
        }
    }
}
