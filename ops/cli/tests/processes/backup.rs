//! `cairn backup` and `cairn restore --from`: round trips, points in time, and an agent whose target fails.

use std::cell::RefCell;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_client::{Cairn, SubscriptionOffset};
use cairn_node::internals::{Clock, SystemClock};
use rustix::process::Signal;
use serde_json::Value;

use crate::one_address::{make_leader, texts};
use crate::support::import::Import;
use crate::support::{Cluster, Process, RunResult, cairn, closed_address, pause, read_to_end, send, wait_for};
use crate::{ClusterDir, create_cluster, one_thread};

const SAMPLE: &str = include_str!("../../data/sample.jsonl");

pub fn text(path: &Path) -> &str {
    path.to_str().expect("the path is text")
}

#[track_caller]
pub fn refused(ended: RunResult, code: i32, text: &str) {
    assert!(ended.code == code && ended.err.contains(text), "expected {code} and {text:?}: {ended:?}");
}

/// An archive's URL, and the variables that give access to it.
pub struct Archive {
    pub url: String,
    pub variables: Vec<(&'static str, String)>,
    /// The cluster of the last agent.
    endpoints: RefCell<String>,
}

impl Archive {
    pub fn at(url: String, variables: Vec<(&'static str, String)>) -> Self {
        Self { url, variables, endpoints: RefCell::default() }
    }

    pub fn in_directory(path: &Path) -> Self {
        Self::at(text(path).to_owned(), Vec::new())
    }

    /// A command that ends with the archive's URL. Nothing in the environment can direct it to another host.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = cairn();
        for (name, _) in std::env::vars_os() {
            let upper = name.to_string_lossy().to_uppercase();
            if upper.starts_with("AWS_") || upper.ends_with("_PROXY") {
                command.env_remove(name);
            }
        }
        let closed = format!("http://{}", closed_address());
        command.env("AWS_METADATA_ENDPOINT", &closed).env("AWS_ENDPOINT_URL", &closed);
        command.envs(self.variables.iter().cloned()).args(arguments).arg(&self.url);
        command
    }

    pub fn run(&self, arguments: &[&str]) -> RunResult {
        self.command(arguments).output().expect("the binary runs").into()
    }

    pub fn create(&self, cluster: &Cluster) -> RunResult {
        self.run(&["-o", "json", "--endpoints", &cluster.endpoints, "backup", "create", "--to"])
    }

    /// Starts `cairn backup run`, and waits for a restore point.
    pub fn start_agent(&self, cluster: &Cluster, more: &[&str]) -> Process {
        let interval: &[_] = if more.contains(&"--interval") { &[] } else { &["--interval", "200ms"] };
        let run = [&["--endpoints", &cluster.endpoints, "backup", "run"], interval, more, &["--to"]].concat();
        let log = std::fs::OpenOptions::new().create(true).append(true).open(cluster.dir.join("agent.log"));
        let (mut command, before) = (self.command(&run), self.newest_point()["point"].as_u64());
        let agent = Process(command.stdout(Stdio::null()).stderr(log.expect("a log file")).spawn().expect("the binary runs"));
        self.endpoints.replace(cluster.endpoints.clone());
        wait_for("there is a new restore point", || (self.newest_point()["point"].as_u64() > before).then_some(()));
        agent
    }

    fn newest_point(&self) -> Value {
        let listed = self.run(&["-o", "json", "backup", "ls", "--limit", "1", "--from"]);
        serde_json::from_str::<Value>(&listed.out).unwrap_or_default()["points"][0].clone()
    }

    /// Waits for a restore point that includes all writes so far.
    #[track_caller]
    pub fn wait_for_point(&self) {
        let endpoints = self.endpoints.borrow().clone();
        let mark = async || Cairn::connect(endpoints.split(',')).await?.backup(0).mark().await;
        let mark = wait_for("the cluster reports its state", || one_thread().block_on(mark()).ok());
        wait_for("a restore point has that state", || {
            let indexes = self.newest_point()["indexes"].clone();
            mark.shards.iter().enumerate().all(|(at, shard)| indexes[at].as_u64() >= Some(shard.index)).then_some(())
        });
    }

    /// Restores into `name` in the cluster's directory, and starts that as node 1.
    pub fn restore(&self, cluster: &Cluster, name: &str, more: &[&str]) -> (Value, Process) {
        let (config, dir) = (cluster.settings_file(1), cluster.dir.join(name));
        let restore = ["-o", "json", "restore", "--config", text(&config), "--data-dir", text(&dir)];
        let report = self.run(&[&restore, more, &["--from"]].concat()).json();
        let start = report["start"].as_array().expect("a command line").iter().skip(1).map(|word| word.as_str().expect("text"));
        let node = start_node(cairn().args(start), dir.with_extension("log"));
        assert_eq!(cluster.ready()["cluster_id"], report["cluster_id"]);
        (report, node)
    }
}

fn start_node(command: &mut Command, log: PathBuf) -> Process {
    Process(command.stderr(std::fs::File::create(log).expect("the directory is writable")).spawn().expect("the binary runs"))
}

pub fn single_node(dir: &Path) -> Cluster {
    let cluster = Cluster::nodes_of(dir, &Cluster::create(dir, &["--nodes", "1", "--shards", "2"]), 1);
    cluster.ready();
    cluster
}

/// Every event with its position, time and writer, every snapshot, and the numbers of every journal, as one node has them.
fn everything(cluster: &Cluster, node: usize) -> Vec<String> {
    let address = cluster.endpoints.split(',').nth(node - 1).expect("the node exists");
    one_thread().block_on(async {
        let cairn = Cairn::connect([address]).await.expect("the node responds");
        let (mut journals, mut all) = (cairn.journals("").read_at(address), Vec::new());
        while let Some(listed) = journals.next().await.expect("lists") {
            let journal = cairn.journal_of(listed.persistence_id.clone()).read_at(address);
            let events = journal.replay(..).include_deleted().start().collect_all().await.expect("replays");
            all.push(format!("{:?} {:?} {:?} {events:?}", listed.persistence_id, listed.known.highest, listed.known.deleted_to));
        }
        all.push(cluster.run(&["snapshot", "export", "--from-node", address]).ok());
        all
    })
}

/// Backs up an import during which the leader is killed, destroys all nodes, restores and grows to three nodes.
pub fn round_trip(root: &ClusterDir, archive: &Archive) {
    let dir = root.cluster();
    let mut cluster = create_cluster(&dir);
    (1..=3).for_each(|node| cluster.start_node(node));
    let old_id = cluster.ready()["cluster_id"].clone();
    cluster.run(&["journal", "append", "in the base", "a", "b", "c"]).ok();
    cluster.run_with_input(&["snapshot", "save", "in the base", "2", "-"], b"early").ok();
    let mut agent = archive.start_agent(&cluster, &[]);

    make_leader(&cluster, 1);
    let dated = r#"{"persistence_id":"dated","sequence_number":1,"stored":"2001-01-01T00:00:00Z","writer":"old","event":0}"#;
    cluster.run_with_input(&["journal", "import", "-"], dated.as_bytes()).ok();
    let mut import = Import::start(&cluster, SAMPLE);
    import.run_until(&cluster, 100);
    let leader = wait_for("shard 0 has a leader", || cluster.status()?["shards"][0]["leader"].as_u64()) as usize;
    import.resume();
    cluster.kill_node(leader);
    import.finish();
    archive.wait_for_point();
    cluster.start_node(leader);
    cluster.ready();

    // The next agent continues the archive.
    agent.0.kill().expect("the agent runs");
    let large: Vec<u8> = (0..1_500_000_u32).map(|at| (at % 251) as u8).collect();
    cluster.run_with_input(&["snapshot", "save", "src/Pigeon/Actor", "400", "-"], &large).ok();
    cluster.run_with_input(&["snapshot", "save", "Pigeon/Actor", "300", "-"], b"state").ok();
    let mut agent = archive.start_agent(&cluster, &[]);
    cluster.run(&["snapshot", "delete", "in the base", "--all"]).ok();
    cluster.run(&["journal", "delete-to", "src/Pigeon/Actor", "400", "--permanent"]).ok();
    cluster.run(&["journal", "delete-to", "Pigeon/Actor", "300"]).ok();
    cluster.run(&["journal", "delete-to", "in the base", "all", "--permanent"]).ok();
    archive.wait_for_point();
    let expected = everything(&cluster, 2);
    assert!(expected.len() > 247, "every journal of the sample is compared");
    cluster.kill_all();
    (1..=3).for_each(|node| std::fs::remove_dir_all(dir.join(format!("node-{node}"))).expect("the node is dead"));
    agent.0.kill().expect("the agent runs");

    let verified = archive.run(&["-o", "json", "backup", "verify", "--deep", "--scratch-dir", text(&dir), "--from"]).json();
    assert!(verified["points"].as_u64() > Some(3) && verified["restored"]["point"].is_u64(), "{verified}");
    let (report, _first) = archive.restore(&cluster, "restored", &[]);
    assert!(report["restored_from"] == old_id && report["cluster_id"] != old_id, "{report}");
    let new_id = format!("cluster.id={}", report["cluster_id"].as_str().expect("an id"));
    let _others = [2, 3].map(|node| {
        let mut join = cairn();
        join.args(["node", "--join", "--set", "cluster.founders=[]", "--set", &new_id, "--config"])
            .arg(cluster.settings_file(node));
        let process = start_node(&mut join, dir.join(format!("joined-{node}.log")));
        let peer = cluster.layout()["nodes"][node - 1]["peer_address"].as_str().expect("an address").to_owned();
        wait_for("the node is added", || (cluster.run(&["cluster", "add", &peer]).code == 0).then_some(()));
        process
    });
    let status = cluster.ready();
    assert_eq!(status["nodes"].as_array().map(|nodes| nodes.iter().filter(|node| node["voter"] == true).count()), Some(3));
    for node in 1..=3 {
        assert!(everything(&cluster, node) == expected, "node {node} has what the old cluster had");
    }
    assert_eq!(cluster.run(&["-o", "json", "journal", "append", "in the base", "d"]).json()["first"], 4);
    refused(archive.create(&cluster), 4, "give each cluster its own URL");
}

#[test]
fn backup_across_a_killed_leader_restores_everything_on_three_new_nodes() {
    let root = ClusterDir::new();
    let url = format!("file://{}", text(&root.cluster().with_file_name("archive")));
    round_trip(&root, &Archive::at(url, Vec::new()));
}

/// The payloads of the current events after `offset`, and the offset after them.
fn subscribed(cluster: &Cluster, offset: &SubscriptionOffset) -> Result<(Vec<String>, SubscriptionOffset), cairn_client::Error> {
    one_thread().block_on(async {
        let cairn = Cairn::connect(cluster.endpoints.split(',')).await?;
        let (mut events, mut payloads) = (cairn.subscribe().after(offset.clone()).current().start(), Vec::new());
        while let Some(event) = events.next().await? {
            payloads.push(String::from_utf8_lossy(&event.stored.event.payload.bytes).into_owned());
        }
        Ok((payloads, events.offset().clone()))
    })
}

#[test]
fn restore_to_just_before_a_permanent_deletion_brings_the_events_back() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let agent = archive.start_agent(&cluster, &[]);
    cluster.run(&["journal", "append", "account", "a", "b", "c"]).ok();
    let (_, early_offset) = subscribed(&cluster, &SubscriptionOffset::START).expect("subscribes");
    archive.wait_for_point();
    let before = jiff::Timestamp::from_microsecond(SystemClock.now().0).expect("a valid time").to_string();
    pause(Duration::from_millis(2));
    cluster.run(&["journal", "delete-to", "account", "all", "--permanent"]).ok();
    cluster.run(&["journal", "append", "account", "lost"]).ok();
    let (_, late_offset) = subscribed(&cluster, &early_offset).expect("subscribes");
    archive.wait_for_point();
    drop(agent);
    cluster.kill_all();
    let read = || texts(&cluster.run(&["-o", "json", "journal", "read", "account", "--deleted"]).ok());

    let newest = archive.restore(&cluster, "newest", &[]);
    assert_eq!(read(), ["lost"]);
    drop(newest);
    let unused = cluster.dir.join("unused");
    refused(archive.run(&["restore", "--data-dir", text(&unused), "--at", "2001-01-01", "--from"]), 7, "is before");
    assert!(!unused.exists());
    let earlier = archive.restore(&cluster, "earlier", &["--at", &before]);
    assert_eq!(read(), ["a", "b", "c"]);

    // The archive of a restored cluster carries its ancestry, so offsets of the first cluster are still judged in the third.
    cluster.run(&["journal", "append", "account", "d", "e"]).ok();
    let second = Archive::in_directory(&cluster.dir.join("second archive"));
    second.create(&cluster).ok();
    drop(earlier);
    let _third = second.restore(&cluster, "third", &[]);
    assert_eq!(subscribed(&cluster, &early_offset).expect("the offset is before the restore point").0, ["d", "e"]);
    let error = subscribed(&cluster, &late_offset).expect_err("the offset is after the restore point");
    let cairn_client::Error::Rewind { offset, .. } = error else { panic!("{error}") };
    assert_eq!(subscribed(&cluster, &offset).expect("the offset to rewind to is valid").0, ["d", "e"]);
}

pub fn metric(address: &str, name: &str) -> f64 {
    let mut connection = TcpStream::connect(address).expect("the agent listens");
    connection.write_all(b"GET /metrics HTTP/1.1\r\nHost: agent\r\n\r\n").expect("the agent reads");
    let response = read_to_end(connection);
    let value = response.lines().find_map(|line| line.strip_prefix(&format!("cairn_backup_agent_{name} "))?.parse().ok());
    value.unwrap_or_else(|| panic!("{name}: {response}"))
}

#[test]
fn dead_target_blocks_no_write_and_the_agent_catches_up() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let (path, http) = (cluster.dir.join("archive"), format!("127.0.0.1:{}", cairn_bench::free_ports(1).expect("a port")[0]));
    // The archive is behind a link, which can be swapped atomically.
    let link = |target: &str| {
        std::os::unix::fs::symlink(target, path.join("link")).expect("the directory is writable");
        std::fs::rename(path.join("link"), path.join("increments")).expect("the directory is writable");
    };
    std::fs::create_dir_all(path.join("volume")).expect("the directory is writable");
    std::fs::write(path.join("dead"), "").expect("the directory is writable");
    link("volume");
    let archive = Archive::in_directory(&path);
    let agent = archive.start_agent(&cluster, &["--listen-http", &http]);

    link("dead");
    wait_for("the agent reports failures", || (metric(&http, "failures_total") > 0.0).then_some(()));
    let points = metric(&http, "restore_points_total");
    cluster.run_with_input(&["journal", "import", "-"], SAMPLE.as_bytes()).ok();
    wait_for("the last restore point ages", || (metric(&http, "restore_point_age_seconds") > 2.0).then_some(()));
    assert_eq!(metric(&http, "restore_points_total"), points);

    // Nor does an agent that hangs.
    send(&agent.0, Signal::STOP);
    cluster.run(&["journal", "append", "meanwhile", "a"]).ok();
    send(&agent.0, Signal::CONT);
    link("volume");
    archive.wait_for_point();
    wait_for("the last restore point is recent", || (metric(&http, "restore_point_age_seconds") < 2.0).then_some(()));
    let expected = everything(&cluster, 1);
    drop(agent);
    cluster.kill_all();
    let _restored = archive.restore(&cluster, "restored", &[]);
    assert!(everything(&cluster, 1) == expected);
}

#[test]
fn pruning_removes_old_objects_and_a_second_agent_stops() {
    let root = ClusterDir::new();
    let cluster = single_node(&root.cluster());
    let path = cluster.dir.join("archive");
    let archive = Archive::in_directory(&path);
    let pruning = ["--keep", "2s", "--base-interval", "1s"];
    let first = archive.start_agent(&cluster, &pruning);
    let holds_marker = || {
        let folders = ["bases", "increments"].map(|folder| path.join(folder).read_dir().expect("lists"));
        let mut files = folders.into_iter().flatten().filter_map(|file| std::fs::read(file.ok()?.path()).ok());
        files.any(|content| memchr::memmem::find(&content, b"a marker to erase").is_some())
    };
    cluster.run(&["journal", "append", "erased", "a marker to erase"]).ok();
    wait_for("the event is archived", || holds_marker().then_some(()));
    wait_for("the first increment is pruned", || (!path.join("increments/000000000001").exists()).then_some(()));

    let mut agents = vec![first, archive.start_agent(&cluster, &pruning)];
    let stopped = wait_for("an agent stops", || agents.iter_mut().find_map(|agent| agent.0.try_wait().expect("waits")));
    assert_eq!(stopped.code(), Some(4));
    archive.wait_for_point();
    agents.clear();
    archive.run(&["backup", "verify", "--deep", "--from"]).ok();
}
