//! Runs the files in `ops/deploy` without a container engine. Each container becomes a process with its own loopback address.

mod hosts;
mod manifests;
mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use manifests::{Container, Probe};
use serde_json::Value;

use crate::support::{Cluster, DEADLINE, Process, RunResult, cairn, run, wait_for};
use crate::{ClusterDir, Load};

/// The containers of a manifest, numbered from 1.
struct Deployment {
    // Dropped before the processes, so that a failed test prints the status of running nodes.
    cluster: Cluster,
    containers: Vec<Container>,
    /// For each key under `listen`, the port inside a container and the free port that stands for it.
    ports: BTreeMap<String, (u16, u16)>,
    running: BTreeMap<usize, Process>,
}

fn address(node: usize) -> String {
    format!("127.0.0.{}", 10 + node)
}

/// The ports on which a container's unchanged command would listen. Checks that they are the ones in the manifest.
fn listening_ports(container: &Container) -> BTreeMap<String, u16> {
    assert_eq!(container.arguments[0], "node");
    let mut check = cairn();
    check.args(["config", "check", "-o", "json"]).args(&container.arguments[1..]).envs(&container.variables);
    let settings = RunResult::from(check.output().expect("the binary runs")).json();
    assert_eq!(setting(&settings, "data_dir"), &container.volume);
    let port = |name: &str| {
        let address = setting(&settings, &format!("listen.{name}")).as_str().expect("an address");
        (name.to_owned(), address.strip_prefix("0.0.0.0:").expect("it listens on all interfaces").parse().expect("a port"))
    };
    let ports = BTreeMap::from(["client", "peer", "http"].map(port));
    for (name, number) in &container.ports {
        assert_eq!(ports[name], *number, "the {name} port of {}", container.host);
    }
    ports
}

/// A value in the output of `cairn config check`.
fn setting<'a>(settings: &'a Value, key: &str) -> &'a Value {
    &settings.as_array().expect("a list").iter().find(|setting| setting["key"] == key).expect("a known key")["value"]
}

impl Deployment {
    fn new(containers: Vec<Container>, dir: &Path) -> Self {
        assert_eq!(containers.len(), 3);
        let inside: Vec<_> = containers.iter().map(listening_ports).collect();
        assert!(inside.iter().all(|ports| *ports == inside[0]));
        let free = cairn_bench::free_ports(inside[0].len()).expect("free ports");
        let ports: BTreeMap<_, _> =
            inside[0].iter().zip(free).map(|((name, port), free)| (name.clone(), (*port, free))).collect();
        let endpoints: Vec<_> = (1..=3).map(|node| format!("{}:{}", address(node), ports["client"].1)).collect();
        let cluster = Cluster::not_started(dir, &endpoints.join(","), 3);
        let deployment = Self { cluster, containers, ports, running: BTreeMap::new() };
        (1..=3).for_each(|node| deployment.create_volume(node));
        deployment
    }

    fn volume(&self, node: usize) -> PathBuf {
        self.cluster.dir.join(format!("volume-{node}"))
    }

    /// A new ext4 volume is not quite empty.
    fn create_volume(&self, node: usize) {
        std::fs::create_dir_all(self.volume(node).join("lost+found")).expect("the directory is writable");
    }

    /// Replaces the host names, ports and paths that `text` has inside a container with those of this machine.
    fn localized(&self, node: usize, text: &str) -> String {
        let mut text = text.replace("127.0.0.1:", &format!("{}:", address(node)));
        for (other, container) in (1..).zip(&self.containers) {
            text = text.replace(&container.host, &address(other));
        }
        for (inside, free) in self.ports.values() {
            text = text.replace(&format!(":{inside}"), &format!(":{free}"));
        }
        text.replace(&self.containers[node - 1].volume, self.volume(node).to_str().expect("a temporary path is text"))
    }

    /// `cairn` as if it ran inside a container.
    fn command(&self, node: usize, arguments: &[String]) -> Command {
        let mut command = cairn();
        command.args(arguments.iter().map(|argument| self.localized(node, argument)));
        command.envs(self.containers[node - 1].variables.iter().map(|(name, value)| (name, self.localized(node, value))));
        for (name, (_, free)) in &self.ports {
            command.env(format!("CAIRN_LISTEN__{}", name.to_uppercase()), format!("{}:{free}", address(node)));
        }
        command
    }

    fn start(&mut self, node: usize) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.cluster.log_file(node)).expect("a log file");
        let child = self.command(node, &self.containers[node - 1].arguments).stderr(log).spawn().expect("the binary runs");
        self.running.insert(node, Process(child));
    }

    fn kill(&mut self, node: usize) {
        drop(self.running.remove(&node).expect("the node runs"));
    }

    /// The status code of a GET request to a port of a container, or `None` if nothing responds.
    fn get(&self, node: usize, port: u16, path: &str) -> Option<u16> {
        let mut stream = TcpStream::connect(self.localized(node, &format!("127.0.0.1:{port}"))).ok()?;
        stream.set_read_timeout(Some(DEADLINE)).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n", address(node)).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        response.split(' ').nth(1)?.parse().ok()
    }

    fn passes(&self, node: usize, probe: &Probe) -> bool {
        match probe {
            Probe::Http { port, path } => self.get(node, *port, path) == Some(200),
            Probe::Script(script) => {
                let (inside, free) = self.ports["http"];
                let (inside, free) = (format!("/dev/tcp/127.0.0.1/{inside}"), format!("/dev/tcp/{}/{free}", address(node)));
                assert!(script.contains(&inside), "it asks the container's own HTTP port: {script}");
                Command::new("bash").args(["-c", &script.replace(&inside, &free)]).output().expect("bash runs").status.success()
            }
        }
    }

    fn is_alive(&self, node: usize) -> bool {
        self.containers[node - 1].liveness.as_ref().is_none_or(|probe| self.passes(node, probe))
    }

    fn is_ready(&self, node: usize) -> bool {
        self.passes(node, &self.containers[node - 1].readiness)
    }

    /// Waits until the three processes are the only members, and voters of every shard. Returns their node ids.
    fn three_voters(&self) -> Vec<u64> {
        let ids = wait_for("there are three voters", || {
            let status = self.cluster.status()?;
            let (nodes, shards) = (status["nodes"].as_array()?, status["shards"].as_array()?);
            let id_at = |endpoint| nodes.iter().find(|node| node["client_address"] == endpoint)?["node_id"].as_u64();
            let ids: Vec<_> = self.cluster.endpoints.split(',').map(id_at).collect::<Option<_>>()?;
            let is_whole = |shard: &Value| {
                let members = |role: &str| {
                    shard[role].as_array().expect("a list").iter().filter_map(Value::as_u64).collect::<BTreeSet<_>>()
                };
                [members("voters"), members("learners")] == [BTreeSet::from_iter(ids.iter().copied()), BTreeSet::new()]
            };
            let are_ready = nodes.len() == 3 && nodes.iter().all(|node| node["state"] == "ready");
            (are_ready && shards.len() == 1 && shards.iter().all(is_whole)).then_some(ids)
        });
        wait_for("every probe succeeds", || (1..=3).all(|node| self.is_alive(node) && self.is_ready(node)).then_some(()));
        ids
    }

    /// Restarts a stopped node with its usual command, and waits until it has replaced its former self.
    fn restart_and_repair(&mut self, node: usize, before: &[u64]) -> Vec<u64> {
        self.start(node);
        wait_for("the node responds", || self.get(node, self.ports["http"].0, "/readyz").filter(|status| *status == 200));
        let after = self.three_voters();
        let mut expected = before.to_vec();
        expected[node - 1] = after[node - 1];
        assert!(after == expected && !before.contains(&after[node - 1]), "only node {node} has a new id: {before:?}, {after:?}");
        after
    }
}

/// The segment of a node's WAL that holds `marker`, and the offset in it.
fn find_in_log(data_dir: &Path, marker: &str) -> Option<(PathBuf, u64)> {
    let files = std::fs::read_dir(data_dir.join("log")).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    files.filter(|file| file.extension().is_some_and(|extension| extension == "segment")).find_map(|segment| {
        let offset = memchr::memmem::find(&std::fs::read(&segment).ok()?, marker.as_bytes())?;
        Some((segment, offset as u64))
    })
}

fn bootstraps_and_repairs_itself(containers: Vec<Container>, seed: u64) {
    const MARKER: &str = "the bytes that will be corrupted";
    let root = ClusterDir::new();
    let mut deployment = Deployment::new(containers, &root.cluster());

    deployment.start(1);
    wait_for("the first node responds", || deployment.get(1, deployment.ports["http"].0, "/livez"));
    assert!(deployment.is_alive(1), "a node that waits for its peers must not be restarted");
    assert!(!deployment.is_ready(1));
    deployment.start(2);
    deployment.start(3);
    let initial_members = deployment.three_voters();
    let load = Load::start(&deployment.cluster, seed);
    load.wait_for_progress(50);

    deployment.kill(1);
    std::fs::remove_dir_all(deployment.volume(1)).expect("the volume exists");
    deployment.create_volume(1);
    load.wait_for_progress(20);
    let after_wipe = deployment.restart_and_repair(1, &initial_members);

    // Snapshots, because the checker accounts for every event. The second keeps the damage from looking like a torn tail.
    let [(segment, offset), _] = [("marker", MARKER), ("later", "the bytes of a later batch")].map(|(name, bytes)| {
        deployment.cluster.run_with_input(&["snapshot", "save", name, "1", "-"], bytes.as_bytes()).ok();
        wait_for("the snapshot is in the WAL", || find_in_log(&deployment.volume(2), bytes))
    });
    load.wait_for_progress(50);
    deployment.kill(2);
    let segment = std::fs::OpenOptions::new().write(true).open(segment).expect("the segment is still in use");
    segment.write_all_at(&[MARKER.as_bytes()[0] ^ 1], offset).expect("the segment is writable");
    load.wait_for_progress(20);
    let after_corruption = deployment.restart_and_repair(2, &after_wipe);

    // Without the last initial member, everything comes from the two repaired nodes.
    deployment.kill(3);
    load.wait_for_progress(20);
    wait_for("only the stopped node fails its probe", || {
        ([1, 2, 3].map(|node| deployment.is_ready(node)) == [true, true, false]).then_some(())
    });
    assert_eq!(deployment.cluster.run(&["snapshot", "load", "marker"]).ok(), MARKER);
    deployment.start(3);
    assert_eq!(deployment.three_voters(), after_corruption, "an intact node keeps its id");
    load.check_history(150);
}

#[test]
fn compose_file_bootstraps_and_repairs_a_wiped_and_a_corrupt_node() {
    bootstraps_and_repairs_itself(manifests::compose(), 1);
}

#[test]
fn stateful_set_bootstraps_and_repairs_a_wiped_and_a_corrupt_node() {
    bootstraps_and_repairs_itself(manifests::stateful_set(), 2);
}

#[test]
fn restore_job_fills_a_new_volume_and_the_old_ones_still_serve_afterward() {
    let root = ClusterDir::new();
    let mut deployment = Deployment::new(manifests::stateful_set(), &root.cluster());
    let start_and_read = |deployment: &mut Deployment| {
        (1..=3).for_each(|node| deployment.start(node));
        deployment.three_voters();
        deployment.cluster.run(&["journal", "read", "account"]).out
    };
    // The pods get the claims with another name.
    let switch_claims = |deployment: &mut Deployment, from: &str, to: &str| {
        for node in 1..=3 {
            deployment.kill(node);
            let volume = deployment.volume(node);
            std::fs::rename(&volume, volume.with_extension(from)).expect("the volume exists");
            std::fs::rename(volume.with_extension(to), &volume).unwrap_or_else(|_| deployment.create_volume(node));
        }
    };
    start_and_read(&mut deployment);
    let archive = deployment.cluster.dir.join("archive").display().to_string();
    deployment.cluster.run(&["journal", "append", "account", "backed-up"]).ok();
    deployment.cluster.run(&["backup", "create", "--to", &archive]).ok();
    deployment.cluster.run(&["journal", "append", "account", "later"]).ok();

    switch_claims(&mut deployment, "data", "restored");
    let job: Vec<_> = manifests::restore_job().iter().map(|word| word.replace("s3://backups/prod", &archive)).collect();
    assert_eq!(job[1], format!("--from={archive}"));
    RunResult::from(deployment.command(1, &job).output().expect("the binary runs")).ok();
    let events = start_and_read(&mut deployment);
    assert!(events.contains("backed-up") && !events.contains("later"), "{events}");
    switch_claims(&mut deployment, "restored", "data");
    assert!(start_and_read(&mut deployment).contains("later"));

    let (_, steps) = include_str!("../../../docs/deployment.md").split_once("### Restore on Kubernetes").expect("a section");
    assert!(steps.find("cluster status --check").expect("a check") < steps.find("delete pvc").expect("a cleanup"));
}

#[test]
fn debian_settings_are_valid_only_once_filled_in() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a temporary path is text");
    std::fs::write(dir.path().join("cluster-secret"), "5f".repeat(32)).expect("the directory is writable");
    let check = |uncommented: &[&str]| {
        let shipped = include_str!("../../../deploy/debian/cairn.toml").replace("/etc/cairn", path);
        let text = uncommented.iter().fold(shipped, |text, key| text.replace(&format!("# {key} = "), &format!("{key} = ")));
        let file = format!("{path}/cairn.toml");
        std::fs::write(&file, text).expect("the directory is writable");
        run(&["config", "check", "-o", "json", "--config", &file])
    };
    assert_eq!(check(&[]).code, 3);
    let open = check(&["cluster_name", "peers", "advertise_host"]);
    assert!(open.code == 3 && open.err.contains("anonymous"), "{open:?}");
    let settings = check(&["cluster_name", "peers", "advertise_host", "allow_anonymous"]).json();
    assert_eq!(setting(&settings, "listen.peer"), "0.0.0.0:7201");
}
