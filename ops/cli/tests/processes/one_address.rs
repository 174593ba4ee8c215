//! Every `journal`, `snapshot` and `cluster` command through one port, while no advertised client address leads to a node.

use std::fmt::Write;
use std::net::TcpListener;
use std::process::Stdio;

use serde_json::Value;
use tokio::net::TcpSocket;

use crate::ClusterDir;
use crate::support::{Cluster, Process, read_to_end, wait_for};

/// The addresses that one node listens on.
pub struct Listening {
    pub client: String,
    pub peer: String,
    pub http: String,
}

/// A cluster whose advertised client addresses belong to the test. Those of odd nodes never respond, and the others refuse
/// connections.
pub struct Proxied {
    pub cluster: Cluster,
    /// The initial members, and then two nodes that can join.
    pub nodes: Vec<Listening>,
    _silent: Vec<TcpListener>,
    _refusing: Vec<TcpSocket>,
    _root: ClusterDir,
}

impl Proxied {
    /// Starts the initial members. The endpoint is the last one's port.
    pub fn start(initial_members: usize) -> Self {
        let (root, count) = (ClusterDir::new(), initial_members + 2);
        let (dir, mut silent, mut refusing) = (root.cluster(), Vec::new(), Vec::new());
        std::fs::create_dir(&dir).expect("the directory is writable");
        let reserve = |id: usize| {
            let address = if id % 2 == 1 {
                silent.push(TcpListener::bind("127.0.0.1:0").expect("a port"));
                silent[id / 2].local_addr()
            } else {
                let socket = TcpSocket::new_v4().expect("a socket");
                socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
                refusing.push(socket);
                refusing[id / 2 - 1].local_addr()
            };
            address.expect("it is bound")
        };
        let advertised: Vec<_> = (1..=count).map(reserve).collect();
        let listening = |ports: &[u16]| {
            let [client, peer, http] = [0, 1, 2].map(|index| format!("127.0.0.1:{}", ports[index]));
            Listening { client, peer, http }
        };
        let nodes: Vec<_> = cairn_bench::free_ports(3 * count).expect("free ports").chunks(3).map(listening).collect();
        let mut cluster = Cluster::not_started(&dir, &nodes[initial_members - 1].client, count);
        let cluster_id = uuid::Uuid::new_v4();
        for (id, Listening { client, peer, http }) in (1..).zip(&nodes) {
            let mut text = format!(
                "data_dir = {:?}\n[node]\nid = {id}\n[listen]\nclient = '{client}'\npeer = '{peer}'\nhttp = '{http}'\n\
                 [advertise]\nclient = '{}'\n[raft]\nspread_leaders = false\n[cluster]\nid = '{cluster_id}'\nshards = 2\njoin = {}\n",
                dir.join(format!("node-{id}")),
                advertised[id - 1],
                id > initial_members,
            );
            for member in (1..=initial_members).filter(|_| id <= initial_members) {
                let (peer, client) = (&nodes[member - 1].peer, advertised[member - 1]);
                writeln!(text, "[[cluster.founders]]\nnode_id = {member}\npeer_address = '{peer}'\nclient_address = '{client}'")
                    .expect("a string grows");
            }
            std::fs::write(cluster.settings_file(id), text).expect("the directory is writable");
        }
        (1..=initial_members).for_each(|node| cluster.start_node(node));
        wait_until_healthy(&cluster);
        Self { cluster, nodes, _silent: silent, _refusing: refusing, _root: root }
    }

    /// Runs every `cluster` command on three nodes. Node 3 keeps running throughout.
    pub fn use_cluster_commands(&mut self) {
        let Self { cluster, nodes, .. } = self;
        make_leader(cluster, 2);
        cluster.start_node(4);
        let add = ["cluster", "add", &nodes[3].peer];
        // The length of the progress bar is the number of shards that the members report.
        if let Some(shown) = cluster.run_on_terminal(&add) {
            assert!(shown.out.contains("/2 "), "{shown:?}");
        }
        change(cluster, &add);
        assert_eq!(members(&wait_until_healthy(cluster)), [1, 2, 3, 4]);
        change(cluster, &["cluster", "remove", "4"]);
        cluster.kill_node(2);
        wait_for("only the dead node is unreachable", || {
            let status = cluster.status()?;
            let is_unreachable = |node: &Value| node["state"].as_str().is_some_and(|state| state.starts_with("unreachable"));
            status["nodes"].as_array()?.iter().map(is_unreachable).eq([false, true, false]).then_some(())
        });
        assert_eq!(cluster.run(&["cluster", "status", "--check"]).code, 5);
        cluster.start_node(5);
        change(cluster, &["cluster", "replace", "2", &nodes[4].peer]);
        assert_eq!(members(&wait_until_healthy(cluster)), [1, 3, 5]);
    }
}

/// Repeats a change until it succeeds. An election on a busy machine may get it rejected.
fn change(cluster: &Cluster, arguments: &[&str]) {
    wait_for(&arguments.join(" "), || {
        let ended = cluster.run(arguments);
        println!("{arguments:?}: {ended:?}");
        (ended.code == 0).then_some(())
    });
}

/// Waits until every member responds and is a ready voter. Returns the status.
pub fn wait_until_healthy(cluster: &Cluster) -> Value {
    wait_for("the cluster is healthy", || {
        let ended = cluster.run(&["-o", "json", "cluster", "status", "--check"]);
        (ended.code == 0).then(|| ended.json())
    })
}

fn members(status: &Value) -> Vec<u64> {
    status["nodes"].as_array().expect("nodes is a list").iter().filter_map(|node| node["node_id"].as_u64()).collect()
}

/// Makes `node` the leader of every shard.
pub fn make_leader(cluster: &Cluster, node: usize) {
    wait_for("the node leads every shard", || {
        change(cluster, &["cluster", "transfer-leader", "--to", &node.to_string()]);
        cluster.status()?["shards"].as_array()?.iter().all(|shard| shard["leader"] == node).then_some(())
    });
}

/// The payloads of events that were printed as JSON.
pub fn texts(events: &str) -> Vec<String> {
    let text = |line| serde_json::from_str::<Value>(line).expect("JSON")["payload"]["text"].as_str().expect("text").to_owned();
    events.lines().map(text).collect()
}

/// A `journal tail` that prints JSON to a file.
pub struct Tail {
    file: tempfile::NamedTempFile,
    process: Process,
}

impl Tail {
    pub fn start(cluster: &Cluster, arguments: &[&str]) -> Self {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let mut command = cluster.command(&[&["-o", "json", "journal", "tail"], arguments].concat());
        let child = command.stdout(file.reopen().expect("it exists")).stderr(Stdio::piped()).spawn().expect("the binary runs");
        Self { file, process: Process(child) }
    }

    /// The complete lines so far.
    pub fn printed(&mut self) -> String {
        if let Some(status) = self.process.0.try_wait().expect("wait for the child process") {
            panic!("tail ended with {status}: {}", read_to_end(self.process.0.stderr.take().expect("a pipe")));
        }
        let mut text = std::fs::read_to_string(self.file.path()).expect("output is text");
        text.truncate(text.rfind('\n').map_or(0, |at| at + 1));
        text
    }
}

/// Runs every `journal` and `snapshot` command on new journals whose ids start with `prefix`.
pub fn use_data_commands(cluster: &Cluster, prefix: &str) {
    let (id, copy) = (format!("{prefix}/original"), format!("{prefix}/copy"));
    let json = |arguments: &[&str]| cluster.run(&[&["-o", "json"], arguments].concat());
    let mut tail = Tail::start(cluster, &[&id]);
    let mut shard_tails = ["0", "1"].map(|shard| Tail::start(cluster, &["--shard", shard]));
    cluster.run(&["journal", "append", &id, "one", "two"]).ok();
    cluster.run_with_input(&["journal", "append", &id, "--atomic"], b"three\nfour\n").ok();
    let all = ["one", "two", "three", "four"];
    assert_eq!(texts(&json(&["journal", "read", &id]).ok()), all);
    wait_for("the journal's tail has the events", || (texts(&tail.printed()) == all).then_some(()));
    wait_for("a shard's tail has the events", || {
        (shard_tails.iter_mut().map(|tail| tail.printed().matches(&id).count()).sum::<usize>() == all.len()).then_some(())
    });
    drop((tail, shard_tails));
    assert_eq!(json(&["journal", "highest", &id]).json()["highest"], 4);
    assert_eq!(json(&["journal", "ls", &id]).json()["highest"], 4);
    let exported = cluster.run(&["journal", "export", "--prefix", &id]).ok();
    assert_eq!(cluster.run(&["journal", "export", "--prefix", &id, "--order", "position"]).ok(), exported);
    cluster.run_with_input(&["journal", "import", "-"], exported.replace(&id, &copy).as_bytes()).ok();
    assert_eq!(texts(&json(&["journal", "read", &copy]).ok()), all);
    cluster.run(&["journal", "delete-to", &id, "2"]).ok();
    assert_eq!(texts(&json(&["journal", "read", &id]).ok()), all[2..]);

    // Large enough to be uploaded in chunks.
    let large = "0123456789".repeat(150_000);
    cluster.run_with_input(&["snapshot", "save", &id, "2", "-"], b"small").ok();
    cluster.run_with_input(&["snapshot", "save", &id, "4", "-"], large.as_bytes()).ok();
    assert_eq!(json(&["snapshot", "ls", &id]).json().as_array().map(Vec::len), Some(2));
    let exported = cluster.run(&["snapshot", "export", "--prefix", &id]).ok();
    cluster.run_with_input(&["snapshot", "import", "-"], exported.replace(&id, &copy).as_bytes()).ok();
    assert!(cluster.run(&["snapshot", "load", &copy]).ok() == large);
    cluster.run(&["snapshot", "delete", &id, "--number", "4"]).ok();
    assert_eq!(cluster.run(&["snapshot", "load", &id]).ok(), "small");
    for id in [&id, &copy] {
        cluster.run(&["snapshot", "delete", id, "--all"]).ok();
        assert_eq!(cluster.run(&["snapshot", "load", id]).code, 7);
    }
}

#[test]
fn every_command_works_through_the_port_of_a_follower() {
    let mut proxied = Proxied::start(3);
    for leader in [1, 2] {
        make_leader(&proxied.cluster, leader);
        use_data_commands(&proxied.cluster, &format!("led-by-{leader}"));
    }
    proxied.use_cluster_commands();
    use_data_commands(&proxied.cluster, "replaced");
}

#[test]
fn consumer_works_through_the_port_of_a_follower() {
    let Proxied { cluster, .. } = &Proxied::start(3);
    cluster.run(&["journal", "append", "a", "one"]).ok();
    cluster.run(&["consumer", "create", "g"]).ok();
    for leader in [1, 2] {
        make_leader(cluster, leader);
        cluster.run(&["consumer", "seek", "g", "--to", "beginning"]).ok();
        let delivered = texts(&cluster.run(&["consumer", "run", "g", "--exit-when-idle", "--", "cat"]).ok());
        assert_eq!(delivered.first().map(String::as_str), Some("one"));
    }
}

#[test]
fn single_node_works_through_a_port_that_it_does_not_advertise() {
    let Proxied { cluster, .. } = &Proxied::start(1);
    use_data_commands(cluster, "alone");
    // Shorter than any timeout of a request to the advertised address.
    wait_for("a command is quick", || {
        (cluster.run(&["--deadline", "1500ms", "journal", "highest", "a"]).code == 0).then_some(())
    });
}
