//! Machines on which something comes up late, or which have only IPv6.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use crate::ClusterDir;
use crate::support::{Cluster, Process, RunResult, cairn, skip, wait_for, without_settings};

#[test]
fn systemd_restarts_a_node_after_an_error_that_can_pass() {
    let unit = include_str!("../../../../deploy/cairn.service");
    let option = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
    assert_eq!([option("Restart"), option("StartLimitIntervalSec")], ["on-failure", "0"]);
    let root = ClusterDir::new();
    let endpoints = Cluster::create(&root.cluster(), &["--nodes", "1"]);
    let mut cluster = Cluster::not_started(&root.cluster(), &endpoints, 1);
    let secret = root.cluster().join("secret");
    let start = |cluster: &mut Cluster| {
        let mut node = cairn();
        node.env("CAIRN_AUTH__CLUSTER_SECRET_FILE", &secret);
        cluster.start_node_with(1, node);
    };
    let fails = |cluster: &mut Cluster, expected: &str| {
        start(cluster);
        let code = wait_for("the node exits", || cluster.ended(1)).expect("it has an exit code").to_string();
        assert!(cluster.log(1).contains(expected), "{}", cluster.log(1));
        assert!(code != "0" && !option("RestartPreventExitStatus").split(' ').any(|last| last == code), "{expected}: {code}");
    };
    fails(&mut cluster, "cannot be read");
    fs::write(&secret, "known to the node of this test").expect("the directory is writable");
    let taken = TcpListener::bind(&endpoints).expect("the node does not run");
    fails(&mut cluster, "cannot listen");
    drop(taken);
    start(&mut cluster);
    cluster.ready();
}

/// The node has a network namespace and an `/etc/hosts` of its own, because only the default addresses follow the name.
#[test]
fn ports_listen_on_ipv6_only_if_the_advertised_name_resolves_to_it() {
    const SETUP: &str = "ip link set lo up && ip -6 address show lo | grep -q ::1 && mount --bind hosts /etc/hosts";
    let dir = tempfile::tempdir().expect("a temporary directory");
    let set_hosts = |text: &str| fs::write(dir.path().join("hosts"), text).expect("the directory is writable");
    let isolated = |then: &str| {
        let mut command = without_settings("unshare");
        command.current_dir(dir.path()).args(["--net", "--mount", "sh", "-c", &format!("{SETUP} && {then}"), "sh"]);
        command
    };
    set_hosts("");
    if !isolated("true").output().is_ok_and(|ended| ended.status.success()) {
        return skip("a network namespace with IPv6 cannot be created here");
    }
    for (address, ipv6_ports) in [("::1", 3), ("127.0.0.1", 0)] {
        set_hosts("");
        let mut node = isolated("exec \"$@\"");
        node.arg(env!("CARGO_BIN_EXE_cairn")).env("CAIRN_CLUSTER__SECRET", "known to the node of this test");
        node.args("node --in-memory --cluster-name one --peers db.test --advertise-host db.test --allow-anonymous".split(' '));
        let log = fs::File::create(dir.path().join("log")).expect("the directory is writable");
        let node = Process(node.stderr(log).spawn().expect("the binary runs"));
        let pid = node.0.id().to_string();
        // State 0A is LISTEN.
        let listening = |table: &str| Some(fs::read_to_string(format!("/proc/{pid}/net/{table}")).ok()?.matches(" 0A ").count());
        let is_node = || fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "cairn");
        wait_for("the node listens before its name resolves", || (is_node() && listening("tcp")? >= 2).then_some(()));
        assert_eq!(listening("tcp6"), Some(0));

        set_hosts(&format!("{address} db.test\n"));
        wait_for("the node serves at its name", || {
            let mut client = Command::new("nsenter");
            client.args(["--target", &pid, "--net", "--mount", env!("CARGO_BIN_EXE_cairn")]);
            client.args("cluster status --check --endpoints db.test:7101".split(' '));
            (RunResult::from(client.output().expect("nsenter runs")).code == 0).then_some(())
        });
        wait_for("the ports have the name's family", || (listening("tcp6")? == ipv6_ports).then_some(()));
    }
}
