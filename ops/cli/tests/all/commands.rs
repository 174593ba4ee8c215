//! The operator's commands against a real cluster of three processes.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use rustix::process::Signal;

use crate::support::{self, Cluster};

fn first_lines(text: &str, count: usize) -> String {
    text.lines().take(count).flat_map(|line| [line, "\n"]).collect()
}

/// The lines in the order of an export.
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
fn events_are_appended_read_deleted_and_never_numbered_again() {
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
    assert_eq!(epoch(), epoch_before, "what is refused fences nobody");

    let deleted = cluster.run(&["-o", "json", "journal", "delete-to", "order-1", "2"]).json();
    assert_eq!((deleted["deleted_to"].as_u64(), deleted["highest"].as_u64()), (Some(2), Some(4)));
    assert_eq!(cluster.run(&["journal", "read", "order-1"]).ok().lines().count(), 2);
    let with_deleted = cluster.run(&["journal", "read", "order-1", "--deleted"]).ok();
    assert_eq!(with_deleted.lines().filter(|line| line.contains("DELETED")).count(), 2, "{with_deleted}");
    let exported = cluster.run(&["journal", "export"]);
    assert!(exported.err.contains("1 journal(s) lack") && exported.err.contains("order-1"), "{exported:?}");
    let erased = cluster.run(&["-o", "json", "journal", "delete-to", "order-1", "1", "--permanent"]).json();
    assert_eq!(erased["deleted_to"], 1, "the second one is only hidden");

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
fn an_import_is_exported_byte_for_byte_from_every_node_and_again_after_a_restart_elsewhere() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("cluster");
    let text = first_lines(include_str!("../../data/sample.jsonl"), 800);
    let file = temporary.path().join("events.jsonl");
    std::fs::write(&file, &text).expect("the directory is ours");
    let file = file.to_str().expect("a temporary path is text");

    let cluster = Cluster::dev(&dir, &["--shards", "2"]);
    let imported = cluster.run(&["-o", "json", "journal", "import", file]).json();
    assert_eq!(imported["events"].as_u64(), Some(800));
    // The same again is the same writes: nothing is stored twice.
    cluster.run_with_input(&["journal", "import", "-"], text.as_bytes()).ok();
    exported_everywhere(&cluster, &text);
    let to = temporary.path().join("exported.jsonl");
    let exported = cluster.run(&["-o", "json", "journal", "export", to.to_str().expect("a temporary path is text")]).json();
    assert_eq!(exported["events"].as_u64(), Some(800));
    assert!(std::fs::read_to_string(&to).expect("it is there") == sorted(&text));
    let by_position = cluster.run(&["journal", "export", "--order", "position"]).ok();
    assert_eq!(sorted(&by_position), sorted(&text));

    assert_eq!(cluster.stop(), 0);
    let moved = temporary.path().join("moved");
    std::fs::rename(&dir, &moved).expect("the directory is ours");
    let cluster = Cluster::dev(&moved, &[]);
    exported_everywhere(&cluster, &text);
    assert!(!dir.exists(), "nothing is begun anew where it was");

    let missing = cluster.run(&["journal", "import", "/nowhere/events.jsonl"]);
    assert_eq!(missing.code, 3, "{missing:?}");
    let wrong = cluster.run_with_input(&["journal", "import", "-"], b"{\"persistence_id\":\"a\"}\n");
    assert_eq!(wrong.code, 3, "{wrong:?}");
    assert!(wrong.err.contains("line 1"), "{}", wrong.err);
    let first = text.lines().next().expect("there are lines").replace("README", "readme");
    let refused = cluster.run_with_input(&["journal", "import", "-"], first.as_bytes());
    assert_eq!(refused.code, 4, "another event at a number that is taken: {refused:?}");
    exported_everywhere(&cluster, &text);
}

fn exported_everywhere(cluster: &Cluster, text: &str) {
    assert_eq!(cluster.run(&["journal", "export"]).ok(), sorted(text));
    for node in cluster.endpoints.split(',') {
        let exported = cluster.run(&["journal", "export", "--from-node", node]).ok();
        assert!(exported == sorted(text), "the export from {node} differs");
    }
}

#[test]
fn a_tail_shows_what_is_there_and_what_comes() {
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
        assert_eq!(tail.wait().expect("it is our child").code(), Some(130));
    }
    let beyond = cluster.run(&["journal", "tail", "--shard", "0", "--after", "9999"]);
    assert_eq!(beyond.code, 3, "{beyond:?}");
}

#[test]
fn an_option_that_would_be_passed_over_is_refused() {
    for wrong in ["journal tail t --after 2", "journal tail --shard 0 --from 2", "bench --only highest --batch 5"] {
        let ended = support::run(&Vec::from_iter(wrong.split(' ')));
        assert!(ended.code == 2 && ended.err.contains("cannot be used with"), "{ended:?}");
    }
}

#[test]
fn what_is_written_to_standard_output_by_its_name_is_appended_as_the_shell_wants_and_stands_alone() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    cluster.run_with_input(&["snapshot", "save", "s", "7", "-"], b"state").ok();
    let log = temporary.path().join("log");
    std::fs::write(&log, "before ").expect("the directory is ours");
    let appended = std::fs::File::options().append(true).open(&log).expect("it is there");
    let loaded = cluster.command(&["snapshot", "load", "s", "/dev/stdout"]).stdout(appended).status();
    assert!(loaded.expect("the binary runs").success());
    assert_eq!(std::fs::read_to_string(&log).expect("it is there"), "before state");
}

#[test]
fn an_append_whose_receipt_cannot_be_printed_says_that_it_is_stored() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(temporary.path(), &["--nodes", "1"]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("Linux has it");
    let ended = cluster.command(&["journal", "append", "a", "paid"]).stdout(full).output().expect("the binary runs");
    assert!(String::from_utf8_lossy(&ended.stderr).contains("events 1 to 1 are stored"), "{ended:?}");
}

#[test]
fn an_export_warns_of_deleted_events_whatever_becomes_of_its_receipt_and_takes_any_name() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    cluster.run(&["journal", "append", "a", "one", "two"]).ok();
    cluster.run(&["journal", "delete-to", "a", "1"]).ok();
    let full = std::fs::File::options().write(true).open("/dev/full").expect("Linux has it");
    let ended = cluster.command(&["journal", "export"]).arg(temporary.path().join("events")).stdout(full).output();
    let said = String::from_utf8(ended.expect("the binary runs").stderr).expect("it is text");
    assert!(said.contains("lack events") && said.contains("write to standard output"), "{said}");
    for what in ["journal", "snapshot"] {
        let file = temporary.path().join(OsStr::from_bytes(b"caf\xe9")).with_extension(what);
        let ended = cluster.command(&[what, "export"]).arg(&file).output().expect("the binary runs");
        assert!(ended.status.success() && file.exists(), "{ended:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn an_export_has_the_access_list_of_the_file_before_it_and_none_of_its_folder() {
    use rustix::fs::{XattrFlags, getxattr, setxattr};
    const ACCESS_LIST: &str = "system.posix_acl_access";
    // Version 2; then tag, rights and id for the owner, one other user who reads, the group, the mask, and anybody.
    let entries = [(0x01, 6, u32::MAX), (0x02, 4, 5_001), (0x04, 0, u32::MAX), (0x10, 4, u32::MAX), (0x20, 0, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [rights << 16 | tag, id]);
    let list: Vec<u8> = std::iter::once(2).chain(words).flat_map(u32::to_le_bytes).collect();
    let [data, dir] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let files = ["listed", "plain"].map(|name| dir.path().join(name));
    files.iter().for_each(|file| std::fs::write(file, "before").expect("the directory is ours"));
    match setxattr(&files[0], ACCESS_LIST, &list, XattrFlags::empty()) {
        Err(rustix::io::Errno::NOTSUP) => return support::skip("the file system has no access control lists"),
        set => set.expect("the file is ours"),
    }
    setxattr(dir.path(), "system.posix_acl_default", &list, XattrFlags::empty()).expect("the directory is ours");
    let cluster = Cluster::dev(&data.path().join("cluster"), &["--nodes", "1"]);
    let lists = files.map(|file| {
        let ended = cluster.command(&["journal", "export"]).arg(&file).output().expect("the binary runs");
        assert!(ended.status.success(), "{ended:?}");
        let mut found = [0; 256];
        getxattr(&file, ACCESS_LIST, &mut found[..]).ok().map(|bytes| found[..bytes].to_vec())
    });
    assert_eq!(lists, [Some(list), None]);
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
    assert!(loaded.stdout == large, "the latest comes back byte for byte");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("snapshot").to_str().expect("a temporary path is text").to_owned();
    let save = ["snapshot", "save", "t", "1", &file, "--deadline", "5m"];
    for (what, arguments) in [("load", &["snapshot", "load", "s", &file][..]), ("save", &save)] {
        // Without a terminal nothing is drawn, which all others here see.
        let Some(shown) = cluster.run_on_terminal(arguments) else { break };
        assert!(shown.code == 0 && shown.out.contains(&format!("{what} ")) && shown.out.contains("/64.00 MiB"), "{shown:?}");
    }
    assert_eq!(cluster.run(&["snapshot", "load", "s", "--to", "8"]).ok(), "small");
    assert_eq!(cluster.run(&["snapshot", "load", "s", "--to", "6"]).code, 7);

    let both = cluster.run(&["snapshot", "delete", "s", "--number", "9", "--from", "20"]);
    assert_eq!(both.code, 2, "bounds that would mean nothing: {both:?}");
    let above = cluster.run_with_input(&["snapshot", "save", "s", "9223372036854775808", "-"], b"x");
    assert_eq!(above.code, 3, "saved at no other number than was said: {above:?}");
    cluster.run(&["snapshot", "delete", "s", "--number", "9"]).ok();
    assert_eq!(cluster.run(&["snapshot", "load", "s"]).ok(), "small");
    cluster.run(&["snapshot", "delete", "s", "--all"]).ok();
    assert_eq!(cluster.run(&["snapshot", "load", "s"]).code, 7);
}

#[test]
fn the_status_shows_every_node_and_leadership_is_handed_over() {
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
    // As the table of exit codes has it.
    cluster.run(&["cluster", "remove", "99"]).ok();
    assert_eq!(cluster.run(&["journal", "read", "nobody"]).ok(), "");
    assert_eq!(cluster.run(&["journal", "tail", "--shard", "63"]).code, 7);
    let wrong = cluster.run(&["cluster", "add", "nonsense"]);
    assert_eq!(wrong.code, 3, "{wrong:?}");
    let clients = cluster.endpoints.split(',').next().expect("there are endpoints");
    let wrong = cluster.run(&["cluster", "add", clients]);
    assert_eq!(wrong.code, 3, "{wrong:?}");
    assert!(wrong.err.contains("does not speak to peers"), "{}", wrong.err);
}

#[test]
fn endpoints_that_are_not_of_one_cluster_are_warned_of_and_fail_a_check() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let clusters = ["one", "two"].map(|name| Cluster::dev(&temporary.path().join(name), &["--nodes", "1"]));
    let both = clusters.each_ref().map(|cluster| cluster.endpoints.as_str()).join(",");
    // Whoever answers too late is not waited for.
    support::wait_for("both have answered", || {
        let listed = clusters[0].run(&["--endpoints", &both, "journal", "ls"]);
        assert_eq!(listed.code, 0, "it goes on with one of them: {listed:?}");
        listed.err.contains("a node of another cluster answered").then_some(())
    });
    let check = |endpoints: &str| clusters[0].run(&["--endpoints", endpoints, "cluster", "status", "--check"]);
    support::wait_for("the first is whole", || (check(&clusters[0].endpoints).code == 0).then_some(()));
    let checked = support::wait_for("both have answered", || Some(check(&both)).filter(|checked| checked.code != 0));
    assert!(checked.code == 5 && checked.err.contains("not of one cluster"), "{checked:?}");
}

#[test]
fn a_check_asks_a_silent_endpoint_once() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoints = format!("{},{}", silent.local_addr().expect("is bound"), cluster.endpoints);
    cluster.run(&["--endpoints", &endpoints, "cluster", "status", "--check"]);
    silent.set_nonblocking(true).expect("is a socket");
    assert_eq!(silent.incoming().map_while(Result::ok).count(), 1);
}

#[test]
fn endpoints_may_have_spaces_and_a_wrong_one_is_told_while_those_before_it_answer() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let status = |endpoints: String| cluster.run(&["--endpoints", &endpoints, "cluster", "status"]);
    status(format!("127.0.0.1:1, {}", cluster.endpoints)).ok();
    let wrong = status(format!("{},nonsense", cluster.endpoints));
    assert!(wrong.code == 3 && wrong.err.contains("nonsense"), "{wrong:?}");
}

#[test]
fn nodes_end_with_the_process_that_started_them() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&temporary.path().join("cluster"), &["--nodes", "1"]);
    let address = cluster.endpoints.clone();
    assert!(std::net::TcpStream::connect(&address).is_ok(), "the node listens");
    // Dropped: killed with SIGKILL, which leaves no time for anything.
    drop(cluster);
    support::wait_for("the node is gone too", || std::net::TcpStream::connect(&address).is_err().then_some(()));
}

#[test]
fn a_load_is_measured_in_events_latency_and_what_the_nodes_use() {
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
    let told = highest.err.lines().next().unwrap_or_default().to_owned();
    let report = highest.json();
    assert!(report["points"][0]["operations"].as_u64() > Some(0), "{report}");
    assert!(told.contains(report["run"].as_str().expect("a name")), "whoever stops a run knows its name: {told}");
    let report = cluster.run(&[&bench[..], &["--only", "actors"]].concat()).json();
    for (place, kind) in [(0, "append"), (2, "append_encoded")] {
        let point = &report["points"][place]["point"];
        assert_eq!((&point["kind"], &point["writers"]), (&kind.into(), &1024.into()), "what the actors are held against");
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
fn a_reader_that_has_enough_is_no_failure() {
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
    // More than a pipe holds is still to come when it is closed.
    drop(read.stdout.take());
    let said = support::read_to_end(read.stderr.take().expect("a pipe"));
    assert_eq!((read.wait().expect("it is our child").code(), said.as_str()), (Some(0), ""));
}

#[test]
fn a_lone_survivor_gives_the_snapshots_and_the_numbers_that_stand_for_its_deleted_events() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let endpoints = Cluster::lay_out(temporary.path(), &[]);
    let mut lost = Cluster::nodes_of(temporary.path(), &endpoints, 3);
    lost.run(&["journal", "append", "order-1", "one", "two", "three"]).ok();
    lost.run_with_input(&["snapshot", "save", "order-1", "2", "-"], b"one and two").ok();
    lost.run(&["journal", "delete-to", "order-1", "2", "--permanent"]).ok();
    lost.run(&["journal", "append", "order-2", "one", "two"]).ok();
    lost.run(&["journal", "delete-to", "order-2", "all"]).ok();
    let survivor = endpoints.split(',').next().expect("there are three");
    // Behind such a read it has all of that.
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
    assert_eq!(new.run(&["journal", "read", "order-2", "--deleted"]).ok(), "");
    assert_eq!(new.run(&["-o", "json", "journal", "append", "order-2", "three"]).json()["first"], 3);
}

#[test]
fn nothing_is_appended_below_a_snapshot() {
    let cluster = Cluster::start();
    cluster.run(&["journal", "append", "order", "one"]).ok();
    for (snapshot, code) in [("1", 0), ("9", 4)] {
        cluster.run_with_input(&["snapshot", "save", "order", snapshot, "-"], b"state").ok();
        let appended = cluster.run(&["journal", "append", "order", "next"]);
        assert_eq!((appended.code, appended.err.contains("a snapshot stands at 9")), (code, code == 4), "{appended:?}");
    }
}
