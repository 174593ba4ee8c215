//! `cairn cluster set-address` and address overrides: nodes that move between numeric loopback addresses.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_client::Cairn;

use crate::support::{Cluster, DEADLINE, RunResult, cairn, run, wait_for};
use crate::{ClusterDir, one_thread};

/// The highest number of a machine.
const MACHINES: usize = 23;
/// Enough journals to write to both shards.
const JOURNALS: [&str; 4] = ["a", "b", "c", "d"];

/// The IP address of a machine. It includes the process id, and each test has a range of its own, so that none collide.
fn ip(host: usize) -> String {
    static TESTS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static FIRST: usize = TESTS.fetch_add(1, Ordering::Relaxed) * (MACHINES + 1));
    let [low, high, ..] = std::process::id().to_le_bytes();
    format!("127.{}.{low}.{}", high | 0x80, FIRST.with(|first| first + host))
}

fn peer(host: usize) -> String {
    format!("{}:7261", ip(host))
}

fn client(host: usize) -> String {
    format!("{}:7161", ip(host))
}

/// Runs a command with one machine as its only endpoint.
fn through(host: usize, arguments: &[&str]) -> RunResult {
    run(&[&["--endpoints", &client(host)], arguments].concat())
}

fn set_address(endpoint: usize, node: usize, host: usize) -> RunResult {
    through(endpoint, &["cluster", "set-address", &node.to_string(), &peer(host)])
}

#[track_caller]
fn assert_fails(result: &RunResult, message: &str) {
    assert!(result.code != 0 && result.err.contains(message), "{message}: {result:?}");
}

/// Waits until nodes 1, 2 and 3 are ready, and recorded at these machines.
#[track_caller]
fn wait_until_ready_at(hosts: [usize; 3]) {
    let status = wait_for("every node is ready", || {
        let checked = through(hosts[0], &["-o", "json", "cluster", "status", "--check"]);
        (checked.code == 0).then(|| checked.json())
    });
    let nodes = status["nodes"].as_array().expect("nodes is a list").iter();
    let recorded = Vec::from_iter(nodes.map(|node| ["peer_address", "client_address"].map(|name| node[name].clone())));
    assert_eq!(recorded, hosts.map(|host| [peer(host), client(host)]));
}

/// Node processes, by machine, and the events that they have acknowledged in every journal.
struct Machines {
    cluster: Cluster,
    events: Vec<&'static str>,
    _root: ClusterDir,
}

impl Machines {
    fn new() -> Self {
        let root = ClusterDir::new();
        std::fs::create_dir(root.cluster()).expect("the directory is writable");
        Self { cluster: Cluster::not_started(&root.cluster(), &client(1), MACHINES), events: Vec::new(), _root: root }
    }

    /// Nodes 1, 2 and 3 on the machines with those numbers, with some events.
    fn with_initial_members() -> Self {
        let mut machines = Self::new();
        (1..=3).for_each(|node| machines.start(node, machines.initial_member(node, node, [1, 2, 3], "")));
        wait_until_ready_at([1, 2, 3]);
        machines.write(1, "before");
        machines
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.join(name)
    }

    /// The command that runs the directory of `node` on `host`.
    fn node(&self, node: usize, host: usize) -> Command {
        let mut command = cairn();
        command.arg("node").env("CAIRN_DATA_DIR", self.path(&format!("data-{node}")));
        command.env("CAIRN_CLUSTER__SHARDS", "2");
        command.env("CAIRN_LISTEN__PEER", peer(host)).env("CAIRN_LISTEN__CLIENT", client(host));
        command
            .env("CAIRN_LISTEN__HTTP", format!("{}:0", ip(host)))
            .env("CAIRN_CLUSTER__SECRET", "known to the nodes of this test");
        command
    }

    /// Like [`Self::node`], with a file that lists the initial members on the machines `listed`, followed by `more`.
    fn initial_member(&self, node: usize, host: usize, listed: [usize; 3], more: &str) -> Command {
        let entry =
            |(id, host)| format!("{{ node_id = {id}, peer_address = {:?}, client_address = {:?} }}", peer(host), client(host));
        let founders = Vec::from_iter((1..).zip(listed).map(entry)).join(", ");
        let file = self.cluster.settings_file(host);
        let id = "3f1c0f0e-6a3e-4d5b-9b3c-1f6f0f1d2c3b";
        let text = format!("node.id = {node}\ncluster.id = {id:?}\ncluster.founders = [{founders}]\n{more}");
        std::fs::write(&file, text).expect("the directory is writable");
        let mut command = self.node(node, host);
        command.arg("--config").arg(file);
        command
    }

    /// An initial member on another machine than its list says.
    fn with_stale_list(&self, node: usize, host: usize) -> Command {
        self.initial_member(
            node,
            host,
            [1, 2, 3],
            &format!("advertise = {{ peer = {:?}, client = {:?} }}", peer(host), client(host)),
        )
    }

    fn start(&mut self, host: usize, mut command: Command) {
        assert!(!self.cluster.is_started(host), "machine {host} is free");
        self.cluster.spawn_node(host, &mut command);
    }

    #[track_caller]
    fn wait_for_log(&self, host: usize, text: &str) {
        wait_for(text, || self.cluster.log(host).contains(text).then_some(()));
    }

    /// Appends `event` to every journal, and checks that all earlier events are still there.
    #[track_caller]
    fn write(&mut self, endpoint: usize, event: &'static str) {
        self.events.push(event);
        for journal in JOURNALS {
            through(endpoint, &["journal", "append", journal, event]).ok();
            let read = through(endpoint, &["journal", "read", journal]).ok();
            assert!(self.events.iter().all(|event| read.contains(event)), "{:?}: {read}", self.events);
        }
    }
}

#[test]
fn all_nodes_move_to_new_addresses_and_need_no_overrides_afterwards() {
    let mut machines = Machines::with_initial_members();
    machines.cluster.kill_all();

    let (new, overrides) = ([11, 12, 13], [11, 12, 13].map(peer));
    machines.start(11, machines.initial_member(1, 11, new, &format!("addresses.overrides = {overrides:?}")));
    machines.wait_for_log(11, &format!("run `cairn cluster set-address 1 {}`", peer(11)));
    let without_quorum = through(11, &["--deadline", "2s", "cluster", "set-address", "1", &peer(11)]);
    assert_fails(&without_quorum, "`addresses.overrides`");
    let rejected = through(11, &["--deadline", "2s", "journal", "read", "a"]);
    assert!(rejected.code != 0 && rejected.err.matches("rejected a node's status").count() <= 1, "{rejected:?}");

    let (mut by_variable, mut by_flag) = (machines.initial_member(2, 12, new, ""), machines.with_stale_list(3, 13));
    by_variable.env("CAIRN_ADDRESSES__OVERRIDES", overrides.join(","));
    by_flag.args(["--set", &format!("addresses.overrides={}", overrides.join(","))]);
    machines.start(12, by_variable);
    machines.start(13, by_flag);
    for host in new {
        machines.wait_for_log(host, "has moved from");
    }
    machines.write(12, "overridden");
    set_address(12, 1, 11).ok();
    machines.write(13, "one-recorded");
    set_address(12, 2, 12).ok();
    set_address(12, 3, 13).ok();
    wait_until_ready_at(new);
    machines.write(11, "all-recorded");

    machines.cluster.kill_all();
    machines.start(11, machines.initial_member(1, 11, new, ""));
    machines.start(12, machines.initial_member(2, 12, new, ""));
    machines.start(13, machines.with_stale_list(3, 13));
    wait_until_ready_at(new);
    machines.write(13, "restarted");
}

#[test]
fn nodes_move_one_at_a_time_while_a_client_keeps_writing() {
    let (mut machines, runtime) = (Machines::with_initial_members(), one_thread());
    let application = runtime.block_on(Cairn::builder().endpoints([client(1)]).deadline(DEADLINE).connect()).expect("connects");
    let claim = |id| runtime.block_on(async { application.journal(id).expect("a valid id").claim().await }).expect("is claimed");
    let mut writers = ["w", "x", "y", "z"].map(claim);
    let mut write = || {
        for writer in &mut writers {
            runtime.block_on(async { writer.append("event").await }).expect("is stored");
        }
    };
    // Through the node that moved, through one that never did, and through one that did before.
    let mut hosts = [1, 2, 3];
    for (node, endpoint) in [(3, 13), (2, 1), (1, 12)] {
        let host = node + 10;
        machines.cluster.kill_node(node);
        machines.start(host, machines.with_stale_list(node, host));
        machines.wait_for_log(host, "run `cairn cluster set-address`");
        write();
        set_address(endpoint, node, host).ok();
        hosts[node - 1] = host;
        wait_until_ready_at(hosts);
        // The client's only endpoint goes away last, so it must have followed by then.
        let transfer = ["cluster", "transfer-leader", "--to", &node.to_string()];
        wait_for("the node that moved leads", || (through(host, &transfer).code == 0).then_some(()));
        write();
    }
    machines.write(11, "moved");
    assert!(set_address(11, 1, 11).ok().contains(&client(11)), "repeating it succeeds");

    // No configured address works any more, so a lost state store could be fetched only with these.
    let hints = || std::fs::read_to_string(machines.path("data-3/peers")).expect("the hints exist");
    wait_for("the peer hints follow", || (hints().contains(&peer(11)) && hints().contains(&peer(12))).then_some(()));
}

#[test]
fn two_nodes_swap_addresses() {
    let mut machines = Machines::with_initial_members();
    machines.cluster.kill_all();
    let (swapped, overrides) = ([2, 1, 3], format!("addresses.overrides = {:?}", [1, 2, 3].map(peer)));
    (1..).zip(swapped).for_each(|(node, host)| machines.start(host, machines.initial_member(node, host, swapped, &overrides)));
    machines.wait_for_log(3, "has moved from");
    set_address(3, 1, 2).ok();
    machines.write(3, "half-swapped");
    set_address(3, 2, 1).ok();
    wait_until_ready_at(swapped);
    machines.write(1, "swapped");

    machines.cluster.kill_all();
    (1..).zip(swapped).for_each(|(node, host)| machines.start(host, machines.initial_member(node, host, swapped, "")));
    wait_until_ready_at(swapped);
    machines.write(2, "restarted");
}

#[test]
fn live_copy_and_bad_input_are_refused() {
    let mut machines = Machines::with_initial_members();
    machines.cluster.kill_node(3);
    let copied = Command::new("cp").arg("-r").args([machines.path("data-3"), machines.path("copy")]).status();
    assert!(copied.expect("cp runs").success());
    machines.start(3, machines.initial_member(3, 3, [1, 2, 3], ""));
    let mut copy = machines.with_stale_list(3, 13);
    copy.env("CAIRN_DATA_DIR", machines.path("copy")).env("CAIRN_ADDRESSES__OVERRIDES", peer(13));
    machines.start(13, copy);
    machines.wait_for_log(13, "wrong_address");
    wait_until_ready_at([1, 2, 3]);
    for endpoint in [1, 3, 13] {
        assert_fails(&set_address(endpoint, 3, 13), &format!("another process responds as node 3 at {}", peer(3)));
    }
    // The copy looks for the missing node, and so finds its original.
    machines.cluster.kill_node(2);
    machines.wait_for_log(13, "two processes respond as one node");
    machines.cluster.kill_node(13);
    machines.start(2, machines.initial_member(2, 2, [1, 2, 3], ""));
    wait_until_ready_at([1, 2, 3]);

    let mut wiped = machines.with_stale_list(3, 14);
    wiped.env("CAIRN_DATA_DIR", machines.path("empty"));
    machines.start(14, wiped);
    machines.wait_for_log(14, "already belongs to cluster");
    assert_fails(&set_address(1, 3, 14), "it is empty");
    assert_fails(&set_address(1, 3, 2), "is node 2, not node 3");
    let set = |address: &str| through(1, &["--deadline", "10s", "cluster", "set-address", "3", address]);
    assert_fails(&set("nowhere"), "host:port");
    assert_fails(&set(&peer(15)), "does not respond");
    let checked = machines.node(3, 16).args(["--set", "addresses.overrides=3=nowhere"]).output().expect("the binary runs");
    assert_fails(&checked.into(), "addresses.overrides: \"3=nowhere\" is not host:port");

    wait_until_ready_at([1, 2, 3]);
    machines.write(3, "unchanged");
}

#[test]
fn cluster_started_with_peers_moves_with_only_a_new_list() {
    let mut machines = Machines::new();
    let start = |machines: &mut Machines, node: usize, listed: [usize; 3]| {
        let host = listed[node - 1];
        let mut command = machines.node(node, host);
        command.args(["--cluster-name", "moving", "--peers", &listed.map(peer).join(","), "--advertise-host", &ip(host)]);
        machines.start(host, command);
    };
    (1..=3).for_each(|node| start(&mut machines, node, [1, 2, 3]));
    wait_until_ready_at([1, 2, 3]);
    machines.write(1, "before");

    machines.cluster.kill_all();
    let new = [11, 12, 13];
    (1..=3).for_each(|node| start(&mut machines, node, new));
    for host in new {
        machines.wait_for_log(host, "has moved from");
    }
    machines.write(13, "found");
    for (node, host) in (1..).zip(new) {
        set_address(11, node, host).ok();
    }
    wait_until_ready_at(new);

    // An empty node replaces the member that is recorded at its address, and then moves under its new id.
    machines.cluster.kill_node(13);
    std::fs::remove_dir_all(machines.path("data-3")).expect("the directory is writable");
    start(&mut machines, 3, new);
    wait_until_ready_at(new);
    assert_fails(&set_address(11, 3, 13), "is node 4, not node 3");
    machines.cluster.kill_node(13);
    start(&mut machines, 3, [11, 12, 23]);
    set_address(12, 4, 23).ok();
    wait_until_ready_at([11, 12, 23]);
    machines.write(23, "moved-twice");
}
