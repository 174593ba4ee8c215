//! Rolling upgrade and rollback between the last release and this build, under load.
//!
//! These tests need the released binaries. `just compat` builds them and runs the tests.

use std::cell::Cell;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::backup::{refused, text};
use crate::one_address::texts;
use crate::rejoining::Machines;
use crate::support::import::without_origins;
use crate::support::{Cluster, Process, RunResult, cairn, wait_for, without_settings};
use crate::{ClusterDir, Load};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/sample.jsonl");
const COUNTER: &str = "written-during-the-upgrade";

/// The binary of each release, oldest first.
fn releases() -> Vec<String> {
    let paths = std::env::var("RELEASED_CAIRNS").expect("RELEASED_CAIRNS is set: run `just compat`");
    paths.split(':').map(str::to_owned).collect()
}

#[derive(Clone, Copy)]
enum Build {
    Released,
    Current,
}

impl Build {
    fn command(self) -> Command {
        match self {
            Self::Released => without_settings(releases().last().expect("there is a release")),
            Self::Current => cairn(),
        }
    }

    fn version(self) -> &'static str {
        match self {
            Self::Released => "0.3.0",
            Self::Current => env!("CARGO_PKG_VERSION"),
        }
    }

    /// Runs this build as a client.
    fn run(self, endpoints: &str, arguments: &[&str]) -> RunResult {
        self.command().args(arguments).env("CAIRN_ENDPOINTS", endpoints).output().expect("the binary runs").into()
    }
}

/// Leaves the three nodes with the shard count unset, so that they take it from their directories.
fn unset_shard_count(cluster: &Cluster) {
    for file in (1..=3).map(|node| cluster.settings_file(node)) {
        let text = std::fs::read_to_string(&file).expect("the file is readable");
        let (before, after) = text.split_once("shards = 2\n").expect("`dev` sets the count");
        std::fs::write(file, [before, after].concat()).expect("the file is writable");
    }
}

fn append_to(file: &Path, text: &str) {
    let file = File::options().create(true).append(true).open(file);
    file.and_then(|mut file| file.write_all(text.as_bytes())).expect("the file is writable");
}

/// Three nodes with two shards, which the released build has bootstrapped and runs.
fn released_cluster(dir: &Path) -> Cluster {
    released_cluster_with(dir, "")
}

/// The same, with `settings` appended to the nodes' files.
fn released_cluster_with(dir: &Path, settings: &str) -> Cluster {
    let dev = Cluster::dev_with(Build::Released.command(), dir, &["--shards", "2"]);
    let mut cluster = Cluster::not_started(dir, &dev.endpoints, 3);
    assert_eq!(dev.stop(), 0);
    unset_shard_count(&cluster);
    for node in 1..=3 {
        append_to(&cluster.settings_file(node), settings);
        cluster.start_node_with(node, Build::Released.command());
    }
    wait_until_healthy(&cluster);
    cluster
}

/// The events as every release exports them.
fn events_of(cluster: &Cluster) -> String {
    without_origins(&cluster.run(&["journal", "export", "--order", "id"]).ok())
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
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let load = Load::start(&cluster, 7);
    for build in [Build::Current, Build::Released] {
        roll(&mut cluster, build, || load.wait_for_progress(50));
    }
    load.check_history(700);
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn released_client_keeps_its_data_and_writes_through_a_rolling_upgrade() {
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let endpoints = cluster.endpoints.clone();
    Build::Released.run(&endpoints, &["journal", "import", SAMPLE]).ok();
    Build::Released.run(&endpoints, &["snapshot", "save", "Pigeon.App", "3", SAMPLE]).ok();
    let imported = without_origins(&Build::Released.run(&endpoints, &["journal", "export", "--order", "id"]).ok());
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
            let exported =
                without_origins(&client.run(&endpoints, &["journal", "export", "--order", "id", "--from-node", node]).ok());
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

/// Appends numbered events with the released client until `stop`. Every append must succeed.
fn append_until(endpoints: &str, acknowledged: &AtomicU64, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let next = acknowledged.load(Ordering::Relaxed) + 1;
        Build::Released.run(endpoints, &["journal", "append", COUNTER, &next.to_string()]).ok();
        acknowledged.store(next, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs the released binaries: run `just compat`"]
fn data_directories_of_every_release_open_under_their_cluster_id() {
    for release in releases() {
        let dir = ClusterDir::new();
        let dev = Cluster::dev_with(without_settings(&release), &dir.cluster(), &["--shards", "2"]);
        let endpoints = dev.endpoints.clone();
        let released = |arguments: &[&str]| {
            RunResult::from(
                without_settings(&release).args(arguments).env("CAIRN_ENDPOINTS", &endpoints).output().expect("it runs"),
            )
        };
        released(&["journal", "import", SAMPLE]).ok();
        // Before 0.3.0, this was the only order.
        let by_id = Some(released(&["journal", "export", "--order", "id"])).filter(|exported| exported.code == 0);
        let exported = without_origins(&by_id.unwrap_or_else(|| released(&["journal", "export"])).ok());
        let cluster_id = released(&["-o", "json", "cluster", "status"]).json()["cluster_id"].clone();
        assert_eq!(dev.stop(), 0);

        let dev = Cluster::dev(&dir.cluster(), &[]);
        assert!(events_of(&dev) == exported, "{release}");
        unset_shard_count(&dev);
        assert_eq!(dev.stop(), 0);

        let cluster = Cluster::nodes_of(&dir.cluster(), &endpoints, 3);
        assert_eq!(cluster.ready()["cluster_id"], cluster_id, "{release}");
        assert_eq!(cluster.ready()["upgrade_finished"], false, "{release}");
        cluster.run(&["cluster", "finish-upgrade"]).ok();
        assert!(events_of(&cluster) == exported, "{release}");
    }
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn archive_of_the_released_agent_is_continued_and_restored() {
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let [archive, restored] = ["archive", "restored"].map(|name| cluster.dir.join(name).display().to_string());
    Build::Released.run(&cluster.endpoints, &["journal", "append", "a", "before"]).ok();
    Build::Released.run(&cluster.endpoints, &["backup", "create", "--to", &archive]).ok();
    roll(&mut cluster, Build::Current, || {});
    let unmounted = cluster.dir.join("unmounted");
    refused(cluster.run(&["backup", "run", "--to", &unmounted.display().to_string()]), 4, "mount the archive's volume");
    assert!(!unmounted.exists());
    cluster.run(&["journal", "append", "b", "after"]).ok();
    cluster.run(&["backup", "create", "--to", &archive]).ok();
    let report = cluster.run(&["-o", "json", "restore", "--from", &archive, "--data-dir", &restored]).json();
    let journals = report["shards"].as_array().expect("a list").iter().filter_map(|shard| shard["journals"].as_u64());
    assert_eq!(journals.sum::<u64>(), 2);
}

/// Starts a node that waits to be added, with the shard count unset. Returns its peer address.
fn joining_node(cluster: &Cluster, node: usize, build: Build) -> (String, Process) {
    let ports = cairn_bench::free_ports(2).expect("free ports");
    let [client, peer] = [0, 1].map(|index| format!("127.0.0.1:{}", ports[index]));
    let id = &cluster.layout()["cluster_id"];
    let text = format!("node.id = {node}\ncluster.id = {id}\nlisten = {{ client = {client:?}, peer = {peer:?}, http = '' }}\n");
    std::fs::write(cluster.settings_file(node), text).expect("the directory is writable");
    let mut joining = build.command();
    joining.args(["node", "--join", "--config"]).arg(cluster.settings_file(node)).arg("--data-dir").arg(cluster.data_dir(node));
    (peer, Process(joining.stderr(File::create(cluster.log_file(node)).expect("a log")).spawn().expect("the binary runs")))
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn released_nodes_add_a_node_of_this_build() {
    let dir = ClusterDir::new();
    let cluster = released_cluster(&dir.cluster());
    let (peer, _joining) = joining_node(&cluster, 4, Build::Current);
    wait_for("it is added", || (Build::Released.run(&cluster.endpoints, &["cluster", "add", &peer]).code == 0).then_some(()));
    wait_until_healthy(&cluster);
    assert_eq!(cluster.ready()["nodes"][3]["version"], Build::Current.version());
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn upgraded_cluster_keeps_two_shards_when_it_adds_a_node_and_replaces_one() {
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    Build::Released.run(&cluster.endpoints, &["journal", "import", SAMPLE]).ok();
    let imported = without_origins(&Build::Released.run(&cluster.endpoints, &["journal", "export", "--order", "id"]).ok());
    roll(&mut cluster, Build::Current, || {});

    let (peer, _added) = joining_node(&cluster, 4, Build::Current);
    wait_for("it is added", || (cluster.run(&["cluster", "add", &peer]).code == 0).then_some(()));
    cluster.kill_node(1);
    let (peer, _replacement) = joining_node(&cluster, 5, Build::Current);
    wait_for("it is replaced", || (cluster.run(&["cluster", "replace", "1", &peer]).code == 0).then_some(()));

    cluster.endpoints = cluster.endpoints.split_once(',').expect("three endpoints").1.to_owned();
    wait_until_healthy(&cluster);
    let voters = || Some(cluster.status()?["shards"].as_array()?.iter().map(|shard| shard["voters"].clone()).collect::<Vec<_>>());
    assert_eq!(wait_for("the status", voters), vec![serde_json::json!([2, 3, 4, 5]); 2]);
    assert!(events_of(&cluster) == imported, "the events are intact");
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn nodes_roll_back_in_place_and_by_replacement_until_the_upgrade_is_finished() {
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let run = |cluster: &Cluster, line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let assert_refused = |result: RunResult| assert!(result.code != 0 && result.err.contains("upgrade"), "{result:?}");
    assert_refused(run(&cluster, "cluster finish-upgrade"));
    roll(&mut cluster, Build::Current, || {});

    // Everything that the last release could do, including what stores an audit entry.
    cluster.run(&["journal", "import", SAMPLE]).ok();
    run(&cluster, "journal append a one two three four").ok();
    cluster.run_with_input(&["snapshot", "save", "a", "2", "-"], b"state").ok();
    let archive = cluster.dir.join("archive").display().to_string();
    cluster.run(&["backup", "create", "--to", &archive]).ok();
    for line in [
        "journal delete-to a 3",
        "journal undelete a",
        "journal delete-to a 1 --permanent",
        "journal replace a 2 --text new",
        "journal skip a 3",
        "snapshot delete a --all",
        "consumer create g",
        "cluster purge",
    ] {
        run(&cluster, line).ok();
    }
    assert!(run(&cluster, "cluster status").ok().contains("cluster finish-upgrade"));
    for line in ["journal append b one two --atomic", "journal skip b 1"] {
        run(&cluster, line).ok();
    }
    let renamed = run(&cluster, "journal export --prefix b").ok().replace(r#""b""#, r#""c""#);
    assert_refused(cluster.run_with_input(&["journal", "import", "-", "--dry-run"], renamed.as_bytes()));
    let views = |cluster: &Cluster, build: Build| {
        [&["journal", "read", "a"][..], &["journal", "ls"], &["audit", "ls"]].map(|view| build.run(&cluster.endpoints, view).ok())
    };
    let before = views(&cluster, Build::Released);
    roll(&mut cluster, Build::Released, || {});
    assert_eq!(views(&cluster, Build::Released), before);
    Build::Released.run(&cluster.endpoints, &["consumer", "ls"]).ok();
    Build::Released.run(&cluster.endpoints, &["backup", "create", "--to", &archive]).ok();

    roll(&mut cluster, Build::Current, || {});
    cluster.kill_node(1);
    cluster.endpoints = cluster.endpoints.split_once(',').expect("three endpoints").1.to_owned();
    let (peer, released) = joining_node(&cluster, 4, Build::Released);
    wait_for("it is replaced", || (cluster.run(&["cluster", "replace", "1", &peer]).code == 0).then_some(()));
    wait_until_healthy(&cluster);
    assert_refused(run(&cluster, "cluster finish-upgrade"));

    wait_for("it is removed", || (cluster.run(&["cluster", "remove", "4"]).code == 0).then_some(()));
    drop(released);
    run(&cluster, "cluster finish-upgrade").ok();
    assert!(!run(&cluster, "cluster status").ok().contains("finish-upgrade"));
    let (peer, _released) = joining_node(&cluster, 5, Build::Released);
    assert_refused(wait_for("it responds", || Some(cluster.run(&["cluster", "add", &peer])).filter(|added| added.code != 5)));
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn node_that_replaces_itself_does_not_end_the_rollback() {
    let mut machines = Machines::bootstrapped_with(|| Build::Released.command());
    let restart = |machines: &mut Machines, machine: usize, dir: &str, build: Build, voters: [u64; 3]| {
        machines.kill(machine);
        machines.start_with(build.command(), machine, dir, "127.0.0.1");
        machines.wait_for_voters(voters);
    };
    (1..=3).for_each(|machine| restart(&mut machines, machine, &format!("volume-{machine}"), Build::Current, [1, 2, 3]));
    restart(&mut machines, 3, "new-volume", Build::Current, [1, 2, 4]);
    wait_for("it is recorded", || machines.cluster.run(&["audit", "ls"]).out.contains("node join").then_some(()));

    restart(&mut machines, 3, "new-volume", Build::Released, [1, 2, 4]);
    assert_eq!(machines.cluster.ready()["nodes"][2]["version"], Build::Released.version());
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn released_group_continues_through_a_rolling_upgrade_and_a_rollback() {
    /// Logs the epoch and the events of each batch that it accepts.
    const HANDLER: &str = r#"b=$(cat); case $b in *poison*) echo no good >&2; exit 1;; esac
                             echo $CAIRN_CONSUMER_EPOCH >> epochs; printf '%s\n' "$b" >> events"#;
    let dir = ClusterDir::new();
    let mut cluster = released_cluster(&dir.cluster());
    let (endpoints, files) = (cluster.endpoints.clone(), cluster.dir.clone());
    let run = |line: &str| Build::Released.run(&endpoints, &Vec::from_iter(line.split(' ')));
    let read = |name: &str| std::fs::read_to_string(files.join(name)).unwrap_or_default();
    let show = || serde_json::from_str::<serde_json::Value>(&run("-o json consumer show g").out).ok();
    run("consumer create g --attempts 1").ok();
    run("journal append early once").ok();
    run("journal append bad poison waiting").ok();
    let mut member = Build::Released.command();
    member.args(["consumer", "run", "g", "--", "sh", "-c", HANDLER]).env("CAIRN_ENDPOINTS", &endpoints).current_dir(&files);
    let member = Process(member.stderr(File::create(files.join("member.log")).expect("a log")).spawn().expect("the binary runs"));

    let written = Cell::new(0);
    let deliver_another = || {
        written.update(|number| number + 1);
        run(&format!("journal append good event-{}", written.get())).ok();
        wait_for("the event arrives", || read("events").contains(&format!("\"event-{}\"", written.get())).then_some(()));
    };
    let parked = wait_for("the id is parked", || {
        deliver_another();
        Some(show()?["parked"].clone()).filter(|parked| parked[0]["persistence_id"] == "bad")
    });
    // A retry returns once the progress is stored, even if it releases nothing.
    run("consumer retry g early");
    for build in [Build::Current, Build::Released, Build::Current] {
        roll(&mut cluster, build, deliver_another);
        assert_eq!(wait_for("the group is described", show)["parked"], parked);
    }
    cluster.run(&["cluster", "finish-upgrade"]).ok();
    deliver_another();
    run("consumer skip g bad").ok();
    wait_for("the event behind the parked one arrives", || read("events").contains("waiting").then_some(()));
    drop(member);

    let events = texts(&read("events"));
    assert_eq!(events.iter().filter(|event| *event == "once").count(), 1, "the group never starts over: {events:?}");
    let epochs = Vec::from_iter(read("epochs").lines().map(|epoch| epoch.parse::<u64>().expect("a number")));
    assert!(epochs.is_sorted() && epochs.first() < epochs.last(), "{epochs:?}");
}

#[test]
#[ignore = "needs the released binary: run `just compat`"]
fn members_need_the_grant_consume_once_the_upgrade_is_finished() {
    let dir = ClusterDir::new();
    let [access, secret] = ["auth.toml", "secret"].map(|name| dir.cluster().with_file_name(name));
    let token = |name: &str| access.with_file_name(format!("{name}.token"));
    append_to(&secret, "known to the nodes of this test\n");
    append_to(&access, "[anonymous]\nroles = ['admin', 'monitor']\nwrite = ['order|']\n");
    // The last entry is the one that gets the grant.
    for (name, prefix) in [("auditor", ""), ("support", "order|"), ("service", "")] {
        append_to(
            &access,
            &Build::Released.run("", &["auth", "token", name, "--token-file", text(&token(name)), "--read", prefix]).ok(),
        );
    }
    let settings = format!(
        "\n[auth]\nfile = {:?}\ncluster_secret_file = {:?}\nallow_plaintext_tokens = true\n",
        text(&access),
        text(&secret)
    );
    let mut cluster = released_cluster_with(&dir.cluster(), &settings);
    let endpoints = cluster.endpoints.clone();
    let consume = |build: Build, name: &str| {
        let (token, member) = (token(name), ["consumer", "run", "billing", "--exit-when-idle", "--allow-plaintext-token"]);
        build.run(&endpoints, &[&member[..], &["--token-file", text(&token), "--", "cat"]].concat())
    };
    let assert_service_gets = |payload: &str| {
        Build::Released.run(&endpoints, &["journal", "append", "order|1", payload]).ok();
        assert_eq!(texts(&consume(Build::Released, "service").ok()).last().map(String::as_str), Some(payload));
    };
    Build::Released.run(&endpoints, &["consumer", "create", "billing", "--prefix", "order|"]).ok();
    assert_service_gets("on the release");
    roll(&mut cluster, Build::Current, || {});
    assert_service_gets("before the end of the upgrade");
    let pause = cluster.run(&["consumer", "pause", "billing"]);
    assert!(pause.code != 0 && pause.err.contains("cairn cluster finish-upgrade"), "{pause:?}");

    let remedy = |name: &str| format!("put `consume = [\"billing\"]` under `[principals.{name}]`");
    let named = || {
        let ended = cluster.run(&["cluster", "finish-upgrade"]);
        assert!(ended.code != 0 && ended.err.contains("--revoke-groups"), "{ended:?}");
        ["auditor", "support", "service"].map(|name| ended.err.contains(&remedy(name)))
    };
    assert_eq!(named(), [true, false, true]);
    assert_eq!(cluster.ready()["upgrade_finished"], false);
    append_to(&access, "consume = [\"billing\"]\n");
    wait_for("the grant is loaded", || (named() == [true, false, false]).then_some(()));
    for node in endpoints.split(',') {
        let finish = || Build::Current.run(node, &["cluster", "finish-upgrade"]);
        wait_for("every node has the grant", || (!finish().err.contains(&remedy("service"))).then_some(()));
    }

    cluster.run(&["cluster", "finish-upgrade", "--revoke-groups"]).ok();
    cluster.run(&["journal", "append", "order|1", "not for the auditor"]).ok();
    for build in [Build::Released, Build::Current] {
        refused(consume(build, "auditor"), 3, &remedy("auditor"));
    }
    assert_eq!(texts(&consume(Build::Released, "service").ok()).last().map(String::as_str), Some("not for the auditor"));
    cluster.run(&["consumer", "pause", "billing"]).ok();
}
