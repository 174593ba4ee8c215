//! Nodes with `--peers` that return without their data: under another name for their address, or only for one start.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use cairn_bench::KeptPorts;
use serde_json::{Value, json};

use crate::ClusterDir;
use crate::support::{Cluster, Process, cairn, pause, wait_for};

/// Machines 1 to 3 on one loopback address, which become nodes 1 to 3.
pub struct Machines {
    pub cluster: Cluster,
    running: BTreeMap<usize, Process>,
    /// The peer ports in the order of their sorted addresses, then the client ports.
    ports: Vec<u16>,
    _kept: KeptPorts,
    _root: ClusterDir,
}

impl Machines {
    fn bootstrapped() -> Self {
        Self::bootstrapped_with(cairn)
    }

    pub fn bootstrapped_with(binary: impl Fn() -> Command) -> Self {
        let (root, mut ports) = (ClusterDir::new(), cairn_bench::free_ports(6).expect("free ports"));
        std::fs::create_dir(root.cluster()).expect("the directory is writable");
        ports.sort_by_key(ToString::to_string);
        let cluster = Cluster::not_started(&root.cluster(), &addresses(&ports[3..]), 3);
        let kept = KeptPorts::keep(ports.iter().copied()).expect("sockets");
        let mut machines = Self { cluster, running: BTreeMap::new(), ports, _kept: kept, _root: root };
        (1..=3).for_each(|machine| machines.start_with(binary(), machine, &format!("volume-{machine}"), "127.0.0.1"));
        machines.wait_for_voters([1, 2, 3]);
        machines.cluster.run(&["journal", "append", "a", "before"]).ok();
        machines
    }

    fn start(&mut self, machine: usize, dir: &str, host: &str) {
        self.start_with(cairn(), machine, dir, host);
    }

    pub fn start_with(&mut self, mut command: Command, machine: usize, dir: &str, host: &str) {
        command.args(["node", "--cluster-name", "orders", "--peers", &addresses(&self.ports[..3]), "--advertise-host", host]);
        command.env("CAIRN_DATA_DIR", self.cluster.dir.join(dir)).env("CAIRN_CLUSTER__SECRET", "known to the nodes of this test");
        command.env("CAIRN_LISTEN__PEER", addresses(&[self.ports[machine - 1]])).env("CAIRN_LISTEN__HTTP", "127.0.0.1:0");
        command.env("CAIRN_LISTEN__CLIENT", addresses(&[self.ports[machine + 2]]));
        command.env("CAIRN_CLUSTER__SHARDS", "2");
        // A promotion waits for twice this timeout, which leaves time to interrupt it.
        command.env("CAIRN_RAFT__ELECTION_TIMEOUT_MS_MAX", "1500");
        let log = std::fs::File::options().create(true).append(true).open(self.cluster.log_file(machine));
        self.running.insert(machine, Process(command.stderr(log.expect("the directory is writable")).spawn().expect("it runs")));
    }

    pub fn kill(&mut self, machine: usize) {
        self.running.remove(&machine).expect("it runs");
    }

    /// Waits until the check passes, and asserts that these are the only members.
    #[track_caller]
    pub fn wait_for_voters(&self, voters: [u64; 3]) {
        let status = wait_for("the check passes", || {
            let checked = self.cluster.run(&["-o", "json", "cluster", "status", "--check"]);
            (checked.code == 0).then(|| checked.json())
        });
        assert_eq!(of_each_shard(&status, "voters"), vec![json!(voters); 2]);
    }

    fn learners(&self) -> Option<Vec<Value>> {
        Some(of_each_shard(&self.cluster.status()?, "learners"))
    }
}

fn addresses(ports: &[u16]) -> String {
    Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",")
}

fn of_each_shard(status: &Value, field: &str) -> Vec<Value> {
    status["shards"].as_array().expect("shards is a list").iter().map(|shard| shard[field].clone()).collect()
}

#[test]
fn wiped_or_corrupt_node_replaces_the_member_whose_address_leads_to_it_under_any_name() {
    let mut machines = Machines::bootstrapped();
    machines.kill(3);
    machines.start(3, "new-volume", "localhost");
    machines.wait_for_voters([1, 2, 4]);

    // A node with old files is admitted only in place of a member.
    machines.kill(3);
    std::fs::write(machines.cluster.dir.join("new-volume/identity"), "corrupt").expect("the file is writable");
    machines.start(3, "new-volume", "127.0.0.1");
    machines.wait_for_voters([1, 2, 5]);

    machines.kill(1);
    machines.cluster.run(&["journal", "append", "b", "after"]).ok();
    assert!(machines.cluster.run(&["journal", "read", "a"]).ok().contains("before"));
}

#[test]
fn learner_is_dropped_once_a_voter_responds_at_its_address_and_not_while_it_is_only_unreachable() {
    let mut machines = Machines::bootstrapped();
    // Killed once it is admitted to the first shard, and once it is a learner of all.
    for (id, shards) in [(4, 1), (5, 2)] {
        machines.kill(3);
        machines.start(3, &format!("mount-point-{id}"), "127.0.0.1");
        let step = if shards == 1 { "was admitted" } else { "has caught up in every shard" };
        wait_for(step, || {
            let is_step = |line: &str| line.contains(&format!("node {id} at")) && line.contains(step);
            [1, 2].iter().any(|machine| machines.cluster.log(*machine).lines().any(is_step)).then_some(())
        });
        machines.kill(3);
        // Long enough for several checks by the leaders.
        pause(Duration::from_secs(5));
        assert_eq!(wait_for("the status", || machines.learners())[..shards], vec![json!([id]); shards]);

        machines.start(3, "volume-3", "127.0.0.1");
        machines.wait_for_voters([1, 2, 3]);
    }
    machines.cluster.run(&["cluster", "purge"]).ok();
}
