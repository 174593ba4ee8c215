//! Rolling upgrade and rollback between release 0.1.0 and this build, under load.
//!
//! These tests need the released binary in `RELEASED_CAIRN`. `just compat` builds it and runs them.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine};
use cairn_api::v1::{self, journal_client::JournalClient};

use crate::support::{Cluster, Process, RunResult, cairn, wait_for, without_settings};
use crate::{ClusterDir, Load, serialize_tests};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/sample.jsonl");
const COUNTER: &str = "written-during-the-upgrade";

#[derive(Clone, Copy)]
enum Build {
    Released,
    Current,
}

impl Build {
    fn command(self) -> Command {
        match self {
            Self::Released => {
                without_settings(&std::env::var("RELEASED_CAIRN").expect("RELEASED_CAIRN is set: run `just compat`"))
            }
            Self::Current => cairn(),
        }
    }

    fn version(self) -> &'static str {
        match self {
            Self::Released => "0.1.0",
            Self::Current => env!("CARGO_PKG_VERSION"),
        }
    }

    /// Runs this build as a client.
    fn run(self, endpoints: &str, arguments: &[&str]) -> RunResult {
        self.command().args(arguments).env("CAIRN_ENDPOINTS", endpoints).output().expect("the binary runs").into()
    }
}

/// Three nodes that the released build has bootstrapped and runs.
fn released_cluster(dir: &Path) -> Cluster {
    let dev = Cluster::dev_with(Build::Released.command(), dir, &["--shards", "2"]);
    let mut cluster = Cluster::not_started(dir, &dev.endpoints, 3);
    assert_eq!(dev.stop(), 0);
    (1..=3).for_each(|node| cluster.start_node_with(node, Build::Released.command()));
    wait_until_healthy(&cluster);
    cluster
}

fn wait_until_healthy(cluster: &Cluster) {
    let check = || Build::Released.run(&cluster.endpoints, &["cluster", "status", "--check"]);
    wait_for("the released client finds the cluster healthy", || (check().code == 0).then_some(()));
}

/// Restarts one node at a time with `build`, as `ops/docs/upgrades.md` describes, and requires progress at every step.
fn roll(cluster: &mut Cluster, build: Build, wait_for_progress: impl Fn()) {
    for node in 1..=3 {
        wait_for_progress();
        assert_eq!(cluster.stop_node(node), Some(0), "node {node} stops cleanly");
        wait_for_progress();
        cluster.start_node_with(node, build.command());
        wait_until_healthy(cluster);
        assert_eq!(cluster.ready()["nodes"][node - 1]["version"], build.version());
        // The restarted node leads a shard, so both builds replicate to each other.
        let transfer = ["cluster", "transfer-leader", "--shard", "0", "--to", &node.to_string()];
        wait_for("the restarted node takes over", || {
            (Build::Released.run(&cluster.endpoints, &transfer).code == 0).then_some(())
        });
    }
    wait_for_progress();
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn client_history_stays_correct_through_a_rolling_upgrade_and_a_rollback() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let load = Load::start(&cluster, 7);
    for build in [Build::Current, Build::Released] {
        roll(&mut cluster, build, || load.wait_for_progress(50));
    }
    load.judge(700);
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn released_client_keeps_its_data_and_writes_through_a_rolling_upgrade() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let endpoints = cluster.endpoints.clone();
    Build::Released.run(&endpoints, &["journal", "import", SAMPLE]).ok();
    Build::Released.run(&endpoints, &["snapshot", "save", "Pigeon.App", "3", SAMPLE]).ok();
    let imported = Build::Released.run(&endpoints, &["journal", "export"]).ok();
    let sample = std::fs::read_to_string(SAMPLE).expect("the sample is readable");
    assert_eq!(imported.lines().count(), sample.lines().count());

    // One subscription of the released client lives through every restart.
    let tailed = cluster.dir.join("tailed.jsonl");
    let mut tail = Build::Released.command();
    tail.args(["-o", "json", "journal", "tail", COUNTER]).env("CAIRN_ENDPOINTS", &endpoints);
    let _tail = Process(tail.stdout(File::create(&tailed).expect("the directory is writable")).spawn().expect("the binary runs"));

    let (acknowledged, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let writer = std::thread::Builder::new().spawn({
        let (endpoints, acknowledged, stop) = (endpoints.clone(), Arc::clone(&acknowledged), Arc::clone(&stop));
        move || append_until(&endpoints, &acknowledged, &stop)
    });
    roll(&mut cluster, Build::Current, || {
        let goal = acknowledged.load(Ordering::Relaxed) + 20;
        wait_for("the released client's writes succeed", || (acknowledged.load(Ordering::Relaxed) >= goal).then_some(()));
    });
    stop.store(true, Ordering::Relaxed);
    writer.expect("a thread").join().expect("no write fails");

    let numbers = wait_for("the subscription reaches the last event", || {
        let text = std::fs::read_to_string(&tailed).expect("the file is readable");
        let number = |line| serde_json::from_str::<serde_json::Value>(line).ok()?["sequence_number"].as_u64();
        text.lines()
            .map(number)
            .collect::<Option<Vec<_>>>()
            .filter(|numbers| numbers.last() == Some(&acknowledged.load(Ordering::Relaxed)))
    });
    assert!(numbers.into_iter().eq(1..=acknowledged.load(Ordering::Relaxed)), "the subscription has no gap or duplicate");

    let written: Vec<_> =
        (1..=acknowledged.load(Ordering::Relaxed)).map(|number| BASE64_STANDARD.encode(number.to_string())).collect();
    for client in [Build::Released, Build::Current] {
        for node in endpoints.split(',') {
            let exported = client.run(&endpoints, &["journal", "export", "--from-node", node]).ok();
            let (counter, rest): (Vec<_>, Vec<_>) = exported.lines().partition(|line| line.contains(COUNTER));
            assert!(rest.into_iter().eq(imported.lines()), "{node} has the imported events");
            let event = |line: &str| {
                serde_json::from_str::<serde_json::Value>(line).expect("a line is JSON")["payload"]["base64"].clone()
            };
            assert_eq!(counter.into_iter().map(event).collect::<Vec<_>>(), written, "{node} has each acknowledged write once");
        }
        assert!(client.run(&endpoints, &["snapshot", "load", "Pigeon.App"]).ok() == sample, "the snapshot is intact");
    }
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn thin_client_is_redirected_while_the_leader_cannot_take_forwarded_commands() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    assert_eq!(cluster.stop_node(1), Some(0));
    cluster.start_node_with(1, Build::Current.command());
    wait_until_healthy(&cluster);
    let upgraded = format!("http://{}", cluster.endpoints.split(',').next().expect("three endpoints"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    // One journal in each shard. The balancer does not leave both to one node.
    let redirect = wait_for("a write meets a released leader", || {
        ["a", "order-600"].into_iter().find_map(|persistence_id| {
            let check = v1::WriteRequest { persistence_id: persistence_id.to_owned(), after: Some(0), ..Default::default() };
            let written =
                runtime.block_on(async { JournalClient::connect(upgraded.clone()).await.expect("connects").write(check).await });
            let failure = v1::Failure::from_status(&written.err()?).expect("is a node's failure");
            assert_eq!(failure.applied(), v1::Applied::No);
            failure.leader
        })
    });
    assert!(redirect.node_id != 1 && cluster.endpoints.contains(&redirect.client_address), "{redirect:?}");
}

/// Appends numbered events with the released client until `stop`. Every append must succeed.
fn append_until(endpoints: &str, acknowledged: &AtomicU64, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let next = acknowledged.load(Ordering::Relaxed) + 1;
        Build::Released.run(endpoints, &["journal", "append", COUNTER, &next.to_string()]).ok();
        acknowledged.store(next, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn purge_names_released_nodes_and_they_read_purged_files() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    cluster.run(&["journal", "append", "a", "--atomic", "--tag", "red", "deleted", "kept"]).ok();
    cluster.run(&["journal", "delete-to", "a", "1", "--permanent"]).ok();
    let read = |cluster: &Cluster| Build::Released.run(&cluster.endpoints, &["-o", "json", "journal", "read", "a"]).ok();
    let expected = read(&cluster);
    let refused = cluster.run(&["--deadline", "3s", "cluster", "purge"]);
    assert!(refused.code == 5 && refused.out.matches("upgrade all nodes").count() >= 3, "{refused:?}");
    assert_eq!(cluster.stop_node(1), Some(0));
    cluster.start_node(1);
    wait_until_healthy(&cluster);
    let mixed = cluster.run(&["cluster", "purge"]);
    assert!(mixed.code == 5 && mixed.out.contains("node 1: purged") && mixed.out.matches("too old").count() == 2, "{mixed:?}");
    roll(&mut cluster, Build::Current, || {});
    cluster.run(&["cluster", "purge"]).ok();
    roll(&mut cluster, Build::Released, || {});
    assert_eq!(read(&cluster), expected);
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn commands_read_from_released_nodes_and_new_flags_ask_for_an_upgrade() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let cluster = released_cluster(&dir.cluster());
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    run("journal append a [1] two").ok();
    let saved = cluster.run_with_input(&["snapshot", "save", "a", "3", "-"], b"\x81\x03");
    assert!(saved.code == 0 && saved.err.contains("above the journal's highest"), "{saved:?}");
    assert!(run("snapshot ls a").ok().contains("[3]"));
    assert_eq!(run("-o json snapshot show a").json()["decoded"][0], 3);

    let read = ["-o", "json", "journal", "read", "a", "--max", "1"];
    let mut event = cluster.run(&read).json();
    let payload = event["payload"].as_object_mut().expect("an object");
    assert_eq!(["format", "decoded"].map(|added| payload.remove(added)), [Some("json".into()), Some([1].into())]);
    assert_eq!(event, Build::Released.run(&cluster.endpoints, &read).json());
    assert_eq!(run("journal export").ok(), Build::Released.run(&cluster.endpoints, &["journal", "export"]).ok());
    for line in ["read a --last 1", "read a --backward", "tail a --last 1", "query"] {
        let refused = run(&format!("journal {line}"));
        assert!(refused.code == 3 && refused.err.contains("upgrade all nodes"), "{line}: {refused:?}");
    }
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn released_nodes_follow_an_address_change_but_cannot_lead_one() {
    let _serial = serialize_tests();
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let moved = cluster.layout()["nodes"][2]["peer_address"].as_str().expect("an address").replace("127.0.0.1", "127.0.0.2");
    let (mut upgraded, mut elsewhere) = (Build::Current.command(), Build::Released.command());
    upgraded.env("CAIRN_RAFT__SPREAD_LEADERS", "false");
    elsewhere.env("CAIRN_LISTEN__PEER", &moved).env("CAIRN_ADVERTISE__PEER", &moved);
    for (node, command) in [(1, upgraded), (3, elsewhere)] {
        wait_until_healthy(&cluster);
        assert_eq!(cluster.stop_node(node), Some(0));
        cluster.start_node_with(node, command);
    }
    let endpoint = cluster.endpoints.split(',').next().expect("three endpoints");
    let set_under = |leader: &str| {
        cluster.run(&["cluster", "transfer-leader", "--to", leader]);
        Build::Current.run(endpoint, &["cluster", "set-address", "3", &moved])
    };
    wait_for("a released leader asks for an upgrade", || set_under("2").err.contains("upgrade it").then_some(()));
    wait_for("the upgraded leader records the address", || (set_under("1").code == 0).then_some(()));
    wait_until_healthy(&cluster);
    assert_eq!(cluster.stop_node(1), Some(0));
    Build::Released.run(&cluster.endpoints, &["journal", "append", "a", "stored by the two released nodes"]).ok();
}
