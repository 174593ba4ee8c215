//! Admin commands against a real cluster of child processes.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use rustix::process::Signal;

use crate::support::import::without_origins;
use crate::support::{self, Cluster};

fn first_lines(text: &str, count: usize) -> String {
    text.lines().take(count).flat_map(|line| [line, "\n"]).collect()
}

/// Sorts lines by journal.
fn sorted(text: &str) -> String {
    let key = |line: &&str| {
        let read: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
        (read["persistence_id"].as_str().expect("an id").to_owned(), read["sequence_number"].as_u64().expect("a number"))
    };
    let mut lines: Vec<_> = text.lines().collect();
    lines.sort_by_key(key);
    lines.into_iter().flat_map(|line| [line, "\n"]).collect()
}

#[test]
fn events_are_appended_read_and_deleted_without_reusing_numbers() {
    let cluster = Cluster::start();
    let appended = cluster.run(&["-o", "json", "journal", "append", "order-1", "one", "two", "--tag", "blue"]).json();
    assert_eq!((appended["first"].as_u64(), appended["last"].as_u64()), (Some(1), Some(2)));
    let appended = cluster.run_with_input(&["-o", "json", "journal", "append", "order-1", "--atomic"], b"three\nfour\n").json();
    assert_eq!((appended["first"].as_u64(), appended["last"].as_u64()), (Some(3), Some(4)));

    let events = cluster.run(&["-o", "json", "journal", "read", "order-1"]).ok();
    let events: Vec<serde_json::Value> = events.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let texts: Vec<_> = events.iter().map(|event| event["payload"]["text"].as_str().expect("text")).collect();
    assert_eq!(texts, ["one", "two", "three", "four"]);
    assert_eq!(events[0]["tags"], serde_json::json!(["blue"]));
    assert_eq!((events[2]["write"].as_u64(), events[3]["write"].as_u64()), (Some(3), Some(3)));
    assert_eq!(cluster.run(&["journal", "read", "order-1", "--from", "2", "--to", "3"]).ok().lines().count(), 2);
    assert_eq!(cluster.run(&["journal", "read", "order-1", "--max", "1"]).ok().lines().count(), 1);

    let epoch = || cluster.run(&["-o", "json", "journal", "highest", "order-1"]).json()["epoch"].clone();
    let epoch_before = epoch();
    let refused = cluster.run(&["journal", "append", "order-1", "x", "--after", "7"]);
    assert_eq!(refused.code, 4, "{refused:?}");
    let too_large = "x".repeat(5 * 1024 * 1024);
    for (arguments, lines) in
        [(&["--tag", ""][..], "x".to_owned()), (&["--atomic"], "x\n".repeat(10_001)), (&[], format!("x\n{too_large}\nx"))]
    {
        let refused = cluster.run_with_input(&[&["journal", "append", "order-1"], arguments].concat(), lines.as_bytes());
        assert_eq!(refused.code, 3, "{arguments:?}: {refused:?}");
    }
    assert_eq!(epoch(), epoch_before, "a rejected append does not fence the writer");

    let deleted = cluster.run(&["-o", "json", "journal", "delete-to", "order-1", "2"]).json();
    assert_eq!((deleted["deleted_to"].as_u64(), deleted["highest"].as_u64()), (Some(2), Some(4)));
    assert_eq!(cluster.run(&["journal", "read", "order-1"]).ok().lines().count(), 2);
    let with_deleted = cluster.run(&["journal", "read", "order-1", "--deleted"]).ok();
    assert_eq!(with_deleted.lines().filter(|line| line.contains("DELETED")).count(), 2, "{with_deleted}");
    cluster.run_with_input(&["snapshot", "save", "order-1", "2", "-"], b"state").ok();
    let exported = cluster.run(&["journal", "export"]);
    assert!(
        exported.err.contains("1 journal(s) have deleted events") && exported.out.contains(r#""deleted_to":2"#),
        "{exported:?}"
    );
    let stored = events[2]["stored"].as_str().expect("a time");
    for command in [&["journal", "read", "order-1"][..], &["journal", "query"], &["journal", "export"]] {
        let count = |bound, time| cluster.run(&[command, &[bound, time]].concat()).ok().lines().count();
        assert_eq!([count("--since", stored), count("--until", "1h")], [2, 0], "{command:?}");
    }
    let erased = cluster.run(&["-o", "json", "journal", "delete-to", "order-1", "1", "--permanent"]).json();
    assert_eq!(erased["deleted_to"], 1, "event 2 is only logically deleted");

    cluster.run(&["journal", "delete-to", "order-1", "all", "--permanent"]).ok();
    assert_eq!(cluster.run(&["journal", "read", "order-1", "--deleted"]).ok(), "");
    let highest = cluster.run(&["-o", "json", "journal", "highest", "order-1"]).json();
    assert_eq!((highest["highest"].as_u64(), highest["removed_to"].as_u64()), (Some(4), Some(4)));
    let appended = cluster.run(&["-o", "json", "journal", "append", "order-1", "five"]).json();
    assert_eq!(appended["first"].as_u64(), Some(5));

    let listed = cluster.run(&["-o", "json", "journal", "ls", "order-"]).json();
    assert_eq!(listed["highest"].as_u64(), Some(5));
    assert_eq!(cluster.run(&["-o", "json", "journal", "ls", "nobody"]).ok(), "");
}

#[test]
fn import_round_trips_on_every_node_and_after_moving_the_directory() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("cluster");
    let text = first_lines(include_str!("../../data/sample.jsonl"), 800);
    let file = temporary.path().join("events.jsonl");
    std::fs::write(&file, &text).expect("the directory is writable");
    let file = file.to_str().expect("a temporary path is text");

    let cluster = Cluster::dev(&dir, &["--shards", "2"]);
    let imported = cluster.run(&["-o", "json", "journal", "import", file]).json();
    assert_eq!(imported["events"].as_u64(), Some(800));
    // A repeated import stores no duplicates.
    cluster.run_with_input(&["journal", "import", "-"], text.as_bytes()).ok();
    exported_everywhere(&cluster, &text);
    let to = temporary.path().join("exported.jsonl");
    let exported = cluster.run(&["-o", "json", "journal", "export", to.to_str().expect("a temporary path is text")]).json();
    assert_eq!(exported["events"].as_u64(), Some(800));
    assert!(sorted(&without_origins(&std::fs::read_to_string(&to).expect("it exists"))) == sorted(&text));

    assert_eq!(cluster.stop(), 0);
    let moved = temporary.path().join("moved");
    std::fs::rename(&dir, &moved).expect("the directory is writable");
    let cluster = Cluster::dev(&moved, &[]);
    exported_everywhere(&cluster, &text);
    assert!(!dir.exists(), "the old directory is not recreated");

    let missing = cluster.run(&["journal", "import", "/nowhere/events.jsonl"]);
    assert_eq!(missing.code, 3, "{missing:?}");
    let wrong = cluster.run_with_input(&["journal", "import", "-"], b"{\"persistence_id\":\"a\"}\n");
    assert_eq!(wrong.code, 3, "{wrong:?}");
    assert!(wrong.err.contains("line 1"), "{}", wrong.err);
    let first = text.lines().next().expect("there are lines").replace("README", "readme");
    let refused = cluster.run_with_input(&["journal", "import", "-"], first.as_bytes());
    assert_eq!(refused.code, 4, "a different event at an existing sequence number: {refused:?}");
    let swapped = [1, 3, 2].map(|number| format!(r#"{{"persistence_id":"a","sequence_number":{number},"event":0}}"#)).join("\n");
    let refused = cluster.run_with_input(&["journal", "import", "-"], swapped.as_bytes());
    assert!(refused.code == 3 && refused.err.contains("nothing was stored"), "{refused:?}");
    exported_everywhere(&cluster, &text);
}

fn exported_everywhere(cluster: &Cluster, text: &str) {
    assert_eq!(without_origins(&cluster.run(&["journal", "export", "--order", "id"]).ok()), sorted(text));
    for node in cluster.endpoints.split(',') {
        let exported = cluster.run(&["journal", "export", "--from-node", node]).ok();
        assert!(sorted(&without_origins(&exported)) == sorted(text), "the export from {node} differs");
    }
}

#[test]
fn tail_prints_existing_and_new_events() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(temporary.path(), &["--shards", "1"]);
    for (journal, which) in [("t", &["t"][..]), ("u", &["--shard", "0", "--after", "2"])] {
        cluster.run(&["journal", "append", journal, "one"]).ok();
        let mut tail = cluster.command(&["journal", "tail"]).args(which).stdout(Stdio::piped()).spawn().expect("the binary runs");
        let mut lines = BufReader::new(tail.stdout.take().expect("a pipe")).lines();
        let mut next = || lines.next().expect("a line comes").expect("output is text");
        assert!(next().ends_with("one"));
        cluster.run(&["journal", "append", journal, "two"]).ok();
        assert!(next().ends_with("two"));
        support::send(&tail, Signal::INT);
        assert_eq!(tail.wait().expect("wait for the child process").code(), Some(130));
    }
    let beyond = cluster.run(&["journal", "tail", "--shard", "0", "--after", "9999"]);
    assert_eq!(beyond.code, 3, "{beyond:?}");
}

#[test]
fn option_that_would_be_ignored_is_rejected() {
    for wrong in ["journal tail t --after 2", "journal tail --shard 0 --from 2", "bench --only highest --batch 5"] {
        let ended = support::run(&Vec::from_iter(wrong.split(' ')));
        assert!(ended.code == 2 && ended.err.contains("cannot be used with"), "{ended:?}");
    }
}

#[test]
fn output_to_dev_stdout_appends_and_has_no_summary() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    cluster.run_with_input(&["snapshot", "save", "s", "7", "-"], b"state").ok();
    let log = temporary.path().join("log");
    std::fs::write(&log, "before ").expect("the directory is writable");
    let appended = std::fs::File::options().append(true).open(&log).expect("it exists");
    let loaded = cluster.command(&["snapshot", "load", "s", "/dev/stdout"]).stdout(appended).status();
    assert!(loaded.expect("the binary runs").success());
    assert_eq!(std::fs::read_to_string(&log).expect("it exists"), "before state");
}

#[test]
fn append_reports_stored_events_when_stdout_fails() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(temporary.path(), &["--nodes", "1"]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full exists");
    let ended = cluster.command(&["journal", "append", "a", "paid"]).stdout(full).output().expect("the binary runs");
    assert!(String::from_utf8_lossy(&ended.stderr).contains("events 1 to 1 are stored"), "{ended:?}");
}

#[test]
fn export_warns_even_if_stdout_fails_and_accepts_non_utf8_paths() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    cluster.run(&["journal", "append", "a", "one", "two"]).ok();
    cluster.run(&["journal", "delete-to", "a", "1"]).ok();
    cluster.run_with_input(&["snapshot", "save", "a", "1", "-"], b"state").ok();
    let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full exists");
    let ended = cluster.command(&["journal", "export"]).arg(temporary.path().join("events")).stdout(full).output();
    let stderr = String::from_utf8(ended.expect("the binary runs").stderr).expect("it is text");
    assert!(stderr.contains("have deleted events") && stderr.contains("write to standard output"), "{stderr}");
    for what in ["journal", "snapshot"] {
        let file = temporary.path().join(OsStr::from_bytes(b"caf\xe9")).with_extension(what);
        let ended = cluster.command(&[what, "export"]).arg(&file).output().expect("the binary runs");
        assert!(ended.status.success() && file.exists(), "{ended:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn export_is_private_despite_the_acl_of_the_replaced_file_or_the_directory() {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{XattrFlags, setxattr};
    const ACCESS_LIST: &str = "system.posix_acl_access";
    // Version 2, then tag, permissions and id for the owner, one user with read access, the group, the mask and others.
    let entries = [(0x01, 6, u32::MAX), (0x02, 4, 5_001), (0x04, 0, u32::MAX), (0x10, 4, u32::MAX), (0x20, 0, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [rights << 16 | tag, id]);
    let list: Vec<u8> = std::iter::once(2).chain(words).flat_map(u32::to_le_bytes).collect();
    let [data, dir] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let files = ["listed", "plain"].map(|name| dir.path().join(name));
    files.iter().for_each(|file| std::fs::write(file, "before").expect("the directory is writable"));
    match setxattr(&files[0], ACCESS_LIST, &list, XattrFlags::empty()) {
        Err(rustix::io::Errno::NOTSUP) => return support::skip("the file system has no access control lists"),
        set => set.expect("the file is writable"),
    }
    setxattr(dir.path(), "system.posix_acl_default", &list, XattrFlags::empty()).expect("the directory is writable");
    let cluster = Cluster::dev(&data.path().join("cluster"), &["--nodes", "1"]);
    let modes = files.map(|file| {
        let ended = cluster.command(&["journal", "export"]).arg(&file).output().expect("the binary runs");
        assert!(ended.status.success(), "{ended:?}");
        file.metadata().expect("it exists").mode() & 0o777
    });
    // The group's bits are the mask of the ACL.
    assert_eq!(modes, [0o600; 2]);
}

#[test]
fn snapshots_are_saved_loaded_listed_and_deleted() {
    let cluster = Cluster::start();
    let large: Vec<u8> = (0..64 * 1024 * 1024 + 17).map(|index: u32| (index % 251) as u8).collect();
    cluster.run_with_input(&["snapshot", "save", "s", "7", "-"], b"small").ok();
    cluster.run_with_input(&["snapshot", "save", "s", "9", "-", "--timestamp", "123", "--deadline", "5m"], &large).ok();
    let listed = cluster.run(&["-o", "json", "snapshot", "ls", "s"]).json();
    let numbers: Vec<_> = listed.as_array().expect("a list").iter().map(|each| each["sequence_number"].as_u64()).collect();
    assert_eq!(numbers, [Some(7), Some(9)]);
    assert_eq!(listed[1]["timestamp"].as_i64(), Some(123));

    let loaded = cluster.command(&["snapshot", "load", "s"]).output().expect("the binary runs");
    assert!(loaded.stdout == large, "the newest snapshot round-trips");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("snapshot").to_str().expect("a temporary path is text").to_owned();
    let save = ["snapshot", "save", "t", "1", &file, "--deadline", "5m"];
    for (what, arguments) in [("load", &["snapshot", "load", "s", &file][..]), ("save", &save)] {
        // The other commands in this test show that nothing is drawn without a terminal.
        let Some(shown) = cluster.run_on_terminal(arguments) else { break };
        assert!(shown.code == 0 && shown.out.contains(&format!("{what} ")) && shown.out.contains("/64.00 MiB"), "{shown:?}");
    }
    assert_eq!(cluster.run(&["snapshot", "load", "s", "--to", "8"]).ok(), "small");
    assert_eq!(cluster.run(&["snapshot", "load", "s", "--to", "6"]).code, 7);

    let both = cluster.run(&["snapshot", "delete", "s", "--number", "9", "--from", "20"]);
    assert_eq!(both.code, 2, "bounds conflict with --number: {both:?}");
    let above = cluster.run_with_input(&["snapshot", "save", "s", "9223372036854775808", "-"], b"x");
    assert_eq!(above.code, 3, "an out-of-range number is not clamped: {above:?}");
    cluster.run(&["snapshot", "delete", "s", "--number", "9"]).ok();
    assert_eq!(cluster.run(&["snapshot", "load", "s"]).ok(), "small");
    cluster.run(&["snapshot", "delete", "s", "--all"]).ok();
    assert_eq!(cluster.run(&["snapshot", "load", "s"]).code, 7);
}

#[test]
fn status_shows_every_node_and_leadership_is_transferred() {
    let cluster = Cluster::start();
    let status = cluster.ready();
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3));
    assert_eq!(status["diverged"], serde_json::json!([]));
    let leader = status["shards"][0]["leader"].as_u64().expect("shard 0 has a leader");
    let target = if leader == 1 { 2 } else { 1 };
    cluster.run(&["cluster", "transfer-leader", "--shard", "0", "--to", &target.to_string()]).ok();
    support::wait_for("shard 0 is led by the target", || {
        (cluster.status()?["shards"][0]["leader"].as_u64() == Some(target)).then_some(())
    });
    let text = cluster.run(&["cluster", "status"]).ok();
    assert!(text.contains("ready") && text.contains("leader"), "{text}");
    let refused = cluster.run(&["cluster", "transfer-leader", "--shard", "0", "--to", "99"]);
    assert_eq!(refused.code, 4, "{refused:?}");
    assert_eq!(cluster.run(&["cluster", "transfer-leader", "--to", "0"]).code, 3);
    // These exit codes are documented in `ops/docs/cli.md`.
    cluster.run(&["cluster", "remove", "99"]).ok();
    assert_eq!(cluster.run(&["journal", "read", "nobody"]).ok(), "");
    assert_eq!(cluster.run(&["journal", "tail", "--shard", "63"]).code, 7);
    let wrong = cluster.run(&["cluster", "add", "nonsense"]);
    assert_eq!(wrong.code, 3, "{wrong:?}");
    let clients = cluster.endpoints.split(',').next().expect("there are endpoints");
    let wrong = cluster.run(&["cluster", "add", clients]);
    assert_eq!(wrong.code, 3, "{wrong:?}");
    assert!(wrong.err.contains("does not serve the peer protocol"), "{}", wrong.err);
}

#[test]
fn endpoints_of_different_clusters_cause_a_warning_and_fail_the_check() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let clusters = ["one", "two"].map(|name| Cluster::dev(&temporary.path().join(name), &["--nodes", "1"]));
    let both = clusters.each_ref().map(|cluster| cluster.endpoints.as_str()).join(",");
    // The client does not wait for late responses, so retry until both arrive in time.
    support::wait_for("both clusters respond", || {
        let listed = clusters[0].run(&["--endpoints", &both, "journal", "ls"]);
        assert_eq!(listed.code, 0, "the command uses one of the clusters: {listed:?}");
        listed.err.contains("the node belongs to another cluster").then_some(())
    });
    let check = |endpoints: &str| clusters[0].run(&["--endpoints", endpoints, "cluster", "status", "--check"]);
    support::wait_for("the first cluster is healthy", || (check(&clusters[0].endpoints).code == 0).then_some(()));
    let checked = support::wait_for("both clusters respond", || Some(check(&both)).filter(|checked| checked.code != 0));
    assert!(checked.code == 5 && checked.err.contains("belong to different clusters"), "{checked:?}");
}

#[test]
fn check_connects_to_an_unresponsive_endpoint_once() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoints = format!("{},{}", unresponsive.local_addr().expect("is bound"), cluster.endpoints);
    cluster.run(&["--endpoints", &endpoints, "cluster", "status", "--check"]);
    unresponsive.set_nonblocking(true).expect("is a socket");
    assert_eq!(unresponsive.incoming().map_while(Result::ok).count(), 1);
}

#[test]
fn endpoints_allow_spaces_and_an_invalid_one_is_always_reported() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let status = |endpoints: String| cluster.run(&["--endpoints", &endpoints, "cluster", "status"]);
    let unused = cairn_bench::free_ports(1).expect("a free port")[0];
    status(format!("127.0.0.1:{unused}, {}", cluster.endpoints)).ok();
    let wrong = status(format!("{},nonsense", cluster.endpoints));
    assert!(wrong.code == 3 && wrong.err.contains("nonsense"), "{wrong:?}");
}

#[test]
fn nodes_exit_with_their_parent() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let address = cluster.endpoints.clone();
    assert!(std::net::TcpStream::connect(&address).is_ok(), "the node listens");
    // Dropping the cluster sends SIGKILL, so the parent cannot clean up.
    drop(cluster);
    support::wait_for("the node exits too", || std::net::TcpStream::connect(&address).is_err().then_some(()));
}

#[test]
fn bench_reports_throughput_latency_and_node_usage() {
    let cluster = Cluster::start();
    let bench = ["-o", "json", "bench", "--seconds", "2", "--warm-up-seconds", "0.2"];
    let report = cluster.run(&[&bench[..], &["--writers", "4", "--batch", "3", "--payload-bytes", "64"]].concat()).json();
    let point = &report["points"][0];
    assert_eq!(point["point"], serde_json::json!({"kind": "append", "writers": 4, "payload_bytes": 64, "batch": 3, "tags": 0}));
    let (operations, events) = (point["operations"].as_u64(), point["events"].as_u64());
    assert!(operations > Some(0) && events == operations.map(|operations| operations * 3), "{point}");
    assert!(point["latency"]["p50_micros"].as_u64() > Some(0), "{point}");
    assert!(point["nodes_cpu_seconds"].as_f64() > Some(0.0), "{point}");
    assert!(point["nodes_memory_bytes"].as_u64() > Some(0), "{point}");
    let highest = cluster.run(&[&bench[..], &["--only", "highest"]].concat());
    let first_line = highest.err.lines().next().unwrap_or_default().to_owned();
    let report = highest.json();
    assert!(report["points"][0]["operations"].as_u64() > Some(0), "{report}");
    assert!(first_line.contains(report["run"].as_str().expect("a name")), "the first line names the run: {first_line}");
    let report = cluster.run(&[&bench[..], &["--only", "actors"]].concat()).json();
    for (place, kind) in [(0, "append"), (2, "append_encoded")] {
        let point = &report["points"][place]["point"];
        assert_eq!((&point["kind"], &point["writers"]), (&kind.into(), &1024.into()), "the baseline for the actors");
    }
    assert!(report["actor_shares"][1]["of_same_events"].as_f64() > Some(0.0), "{report}");
    let persist = &report["points"][4];
    assert_eq!(persist["point"], serde_json::json!({"kind": "persist", "actors": 1, "payload_bytes": 256, "commands": "asked"}));
    assert!(persist["operations"].as_u64() > Some(0), "{report}");
    assert_eq!(report["points"].as_array().map(Vec::len), Some(7), "{report}");
    let (reader, closed) = std::io::pipe().expect("a pipe");
    drop(reader);
    let unread =
        cluster.command(&["bench", "--writers", "2", "--seconds", "0.2", "--warm-up-seconds", "0.2"]).stdout(closed).output();
    assert!(unread.as_ref().is_ok_and(|ended| ended.status.success()), "{unread:?}");

    let left = cluster.run(&["-o", "json", "journal", "ls", "bench-"]).ok();
    let left: Vec<serde_json::Value> = left.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let is_empty = |journal: &serde_json::Value| journal["removed_to"] == journal["highest"];
    assert!(left.len() > 4 && left.iter().all(is_empty), "events are left: {left:?}");
}

#[test]
fn closed_pipe_is_not_a_failure() {
    let cluster = Cluster::start();
    let large = "x".repeat(100_000);
    let lines = vec![large.as_str(); 20].join("\n");
    cluster.run_with_input(&["journal", "append", "large"], lines.as_bytes()).ok();
    let mut read = cluster
        .command(&["journal", "read", "large"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    // The output exceeds the pipe's capacity, so a write fails after the close.
    drop(read.stdout.take());
    let stderr = support::read_to_end(read.stderr.take().expect("a pipe"));
    assert_eq!((read.wait().expect("wait for the child process").code(), stderr.as_str()), (Some(0), ""));
}

#[test]
fn sole_survivor_exports_snapshots_and_deleted_journals() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let endpoints = Cluster::create(temporary.path(), &[]);
    let mut lost = Cluster::nodes_of(temporary.path(), &endpoints, 3);
    lost.run(&["journal", "append", "order-1", "one", "two", "three"]).ok();
    lost.run_with_input(&["snapshot", "save", "order-1", "2", "-"], b"one and two").ok();
    lost.run(&["journal", "delete-to", "order-1", "2", "--permanent"]).ok();
    lost.run(&["journal", "append", "order-2", "one", "two"]).ok();
    lost.run(&["journal", "delete-to", "order-2", "all"]).ok();
    let survivor = endpoints.split(',').next().expect("there are three");
    // After a linearizable read, the survivor has applied everything above.
    lost.run(&["journal", "export", "--from-node", survivor]).ok();
    lost.kill_node(2);
    lost.kill_node(3);

    let new = Cluster::start();
    for family in ["journal", "snapshot"] {
        let file = temporary.path().join(format!("{family}.jsonl"));
        let file = file.to_str().expect("a temporary path is text");
        lost.run(&[family, "export", file, "--from-node", survivor, "--local"]).ok();
        new.run(&[family, "import", file]).ok();
    }
    assert_eq!(new.run(&["snapshot", "load", "order-1", "--from", "2", "--to", "2"]).ok(), "one and two");
    assert_eq!(new.run(&["-o", "json", "journal", "read", "order-1"]).json()["payload"]["text"], "three");
    assert_eq!(new.run(&["journal", "read", "order-2", "--deleted"]).ok().matches("DELETED").count(), 2);
    assert_eq!(new.run(&["-o", "json", "journal", "append", "order-2", "three"]).json()["first"], 3);
}

#[test]
fn append_below_a_snapshot_is_rejected() {
    let cluster = Cluster::start();
    cluster.run(&["journal", "append", "order", "one"]).ok();
    for (snapshot, code) in [("1", 0), ("9", 4)] {
        cluster.run_with_input(&["snapshot", "save", "order", snapshot, "-"], b"state").ok();
        let appended = cluster.run(&["journal", "append", "order", "next"]);
        assert_eq!((appended.code, appended.err.contains("a snapshot exists at 9")), (code, code == 4), "{appended:?}");
    }
}
