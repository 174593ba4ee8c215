//! `cairn cluster purge`: deleted data leaves every file of every node, and everything else stays.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::Signal;

use crate::backup::Archive;
use crate::support::{Cluster, Process, send, wait_for};
use crate::{ClusterDir, Load, create_cluster, start_with};

/// Each kind of deleted data has its own marker, which starts with this.
const MARKER: &str = "ERASE-ME";
const KINDS: [&str; 5] = ["whole", "chunk", "split", "deleted", "replaced"];
/// Payload sizes that are stored in an SST and in a blob file.
const SIZES: [usize; 2] = [40, 4_000];

fn started(root: &ClusterDir) -> Cluster {
    let mut cluster = create_cluster(&root.cluster());
    start_with(&mut cluster, "[storage]\ncompressed = false\nsegment_bytes = 8388608\n");
    cluster
}

/// The files below `path` that contain `text`, as it is or in a compressed block.
fn files_with(path: &Path, text: &str) -> BTreeSet<PathBuf> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flat_map(|entry| files_with(&entry.expect("lists").path(), text)).collect();
    }
    // A running node may have deleted the file.
    let bytes = std::fs::read(path).unwrap_or_default();
    let has_text = |bytes: &[u8]| memchr::memmem::find(bytes, text.as_bytes()).is_some();
    let is_found = has_text(&bytes) || decompressed(&bytes).any(|block| has_text(&block));
    is_found.then(|| path.to_owned()).into_iter().collect()
}

/// The contents of every Zstandard frame in a file.
fn decompressed(file: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    memchr::memmem::find_iter(file, &[0x28, 0xb5, 0x2f, 0xfd]).filter_map(|at| {
        let length = zstd::zstd_safe::find_frame_compressed_size(&file[at..]).ok()?;
        zstd::decode_all(&file[at..at + length]).ok()
    })
}

fn marker(kind: &str, size: usize) -> String {
    format!("{MARKER}-{kind}-{size}.")
}

fn journals() -> impl Iterator<Item = (String, &'static str, usize)> {
    SIZES.into_iter().flat_map(|size| KINDS.map(|kind| (format!("{kind}-{size}"), kind, size)))
}

/// Stores the markers next to data that stays, and waits until the state store of every node has them on disk.
fn store(cluster: &Cluster) {
    for (id, kind, size) in journals() {
        let data = format!("{:.<size$}", marker(kind, size));
        let append = |flags: &[&str], lines: String| {
            cluster.run_with_input(&[&["journal", "append", &id], flags].concat(), lines.as_bytes()).ok()
        };
        match kind {
            "whole" => append(&[], format!("{data}\n{data}\n")),
            "chunk" => append(&[], format!("{data}\n{data}\nkept 3\n")),
            "split" => append(&["--atomic"], format!("{data}\n{data}\nkept 3\nkept 4\n")),
            _ => save(cluster, &id, &data),
        };
    }
    // A purge also flushes, and must keep everything that is not deleted.
    cluster.run(&["cluster", "purge"]).ok();
    for (node, (_, kind, size)) in (1..=3).flat_map(|node| journals().map(move |journal| (node, journal))) {
        let files = files_with(&cluster.data_dir(node).join("tables"), &marker(kind, size));
        let is_blob = |file: &PathBuf| file.parent().is_some_and(|dir| dir.ends_with("blobs"));
        assert!(files.iter().any(|file| is_blob(file) == (size > 512)), "node {node} has {kind} {size} in {files:?}");
    }
    let files = files_with(&cluster.data_dir(1).join("tables"), MARKER).into_iter().filter_map(|file| std::fs::read(file).ok());
    let blocks = Vec::from_iter(files.flat_map(|file| Vec::from_iter(decompressed(&file))));
    assert!(blocks.iter().any(|block| memchr::memmem::find(block, MARKER.as_bytes()).is_some()), "no block has a marker");
    cluster.run_with_input(&["journal", "append", "recent", "--atomic"], format!("{MARKER}\nkept 2\n").as_bytes()).ok();
    for node in 1..=3 {
        wait_for("the WAL has a marker", || files_with(&cluster.data_dir(node).join("log"), MARKER).pop_first());
    }
}

fn save(cluster: &Cluster, id: &str, data: &str) -> String {
    cluster.run_with_input(&["snapshot", "save", id, "1", "-"], data.as_bytes()).ok()
}

fn delete(cluster: &Cluster) {
    cluster.run(&["journal", "delete-to", "recent", "1", "--permanent"]).ok();
    for (id, kind, _) in journals() {
        match kind {
            "deleted" => cluster.run(&["snapshot", "delete", &id, "--all"]).ok(),
            "replaced" => save(cluster, &id, "kept state"),
            _ => cluster.run(&["journal", "delete-to", &id, "2", "--permanent"]).ok(),
        };
    }
}

/// The events and snapshots that survive, with all their fields.
fn survivors(cluster: &Cluster) -> Vec<String> {
    let ids = journals().map(|(id, kind, _)| (id, kind)).chain([("recent".to_owned(), "split")]);
    let read = ids.filter_map(|(id, kind)| match kind {
        "chunk" | "split" => Some(cluster.run(&["-o", "json", "journal", "read", &id, "--deleted"]).ok()),
        "replaced" => Some(cluster.run(&["snapshot", "load", &id, "-"]).ok()),
        _ => None,
    });
    read.inspect(|text| assert!(!text.is_empty())).collect()
}

#[track_caller]
fn assert_erased(cluster: &Cluster, nodes: impl IntoIterator<Item = usize>) {
    for node in nodes {
        assert_eq!(files_with(&cluster.data_dir(node), MARKER), BTreeSet::new());
    }
}

#[test]
fn deleted_data_is_in_no_file_after_a_purge_and_the_rest_survives_a_crash() {
    let root = ClusterDir::new();
    let mut cluster = started(&root);
    store(&cluster);
    delete(&cluster);
    let expected = survivors(&cluster);
    let one_address = cluster.endpoints.split(',').next().expect("an endpoint");
    let out = cluster.run(&["--endpoints", one_address, "cluster", "purge"]).ok();
    assert_erased(&cluster, 1..=3);
    assert!((1..=3).all(|node| out.contains(&format!("node {node}: purged"))) && out.contains("Backups"), "{out}");
    assert_eq!(survivors(&cluster), expected);
    cluster.kill_all();
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    assert_eq!(survivors(&cluster), expected);
    assert_erased(&cluster, 1..=3);
}

#[test]
fn purge_completes_with_a_running_or_stalled_backup_which_stays_restorable() {
    let root = ClusterDir::new();
    let mut cluster = started(&root);
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let agent = archive.start_agent(&cluster, &[]);
    store(&cluster);
    delete(&cluster);
    let expected = survivors(&cluster);
    cluster.run(&["cluster", "purge"]).ok();
    assert_erased(&cluster, 1..=3);
    archive.wait_for_point();
    assert!(!files_with(Path::new(&archive.url), MARKER).is_empty(), "the backup keeps the data");

    send(&agent.0, Signal::STOP);
    cluster.run(&["journal", "append", "held", "--atomic", MARKER, "kept"]).ok();
    cluster.run(&["journal", "delete-to", "held", "1", "--permanent"]).ok();
    wait_for("the WAL has a marker", || files_with(&cluster.data_dir(1), MARKER).pop_first());
    cluster.run(&["cluster", "purge"]).ok();
    assert_erased(&cluster, 1..=3);
    send(&agent.0, Signal::CONT);
    archive.wait_for_point();
    drop(agent);
    cluster.kill_all();
    let _node = archive.restore(&cluster, "restored", &[]);
    assert_eq!(survivors(&cluster), expected);
    assert!(cluster.run(&["journal", "read", "held"]).ok().contains("kept"), "the agent took a new base");
}

#[test]
fn repair_survives_a_failover_and_a_restore_and_a_purge_erases_the_original() {
    let root = ClusterDir::new();
    let mut cluster = started(&root);
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let repair = |cluster: &Cluster, size| {
        let (id, data) = (format!("repaired-{size}"), format!("{:.<size$}", marker("original", size)));
        cluster.run(&["journal", "append", &id, "--atomic", "skipped", &data, "kept"]).ok();
        cluster.run(&["journal", "replace", &id, "2", "--text", "redacted"]).ok();
        cluster.run(&["journal", "skip", &id, "1"]).ok();
    };
    // One is in the backup's base, and the other in its entries.
    repair(&cluster, SIZES[0]);
    let agent = archive.start_agent(&cluster, &[]);
    repair(&cluster, SIZES[1]);
    archive.wait_for_point();
    drop(agent);
    let state =
        |cluster: &Cluster| [&["journal", "export"][..], &["audit", "ls", "repaired-40"]].map(|line| cluster.run(line).ok());
    let expected = state(&cluster);
    assert_eq!(expected[0].lines().count(), 6, "{expected:?}");
    for node in 1..=3 {
        assert!(!files_with(&cluster.data_dir(node), MARKER).is_empty());
        cluster.kill_node(node);
        assert_eq!(state(&cluster), expected);
        cluster.start_node(node);
        cluster.ready();
    }
    cluster.run(&["cluster", "purge"]).ok();
    assert_erased(&cluster, 1..=3);
    assert_eq!(state(&cluster), expected);
    cluster.kill_all();
    let _node = archive.restore(&cluster, "restored", &[]);
    assert_eq!(state(&cluster), expected);
}

#[test]
fn clients_are_served_correctly_while_nodes_are_purged_and_killed() {
    let root = ClusterDir::new();
    let mut cluster = started(&root);
    let load = Load::start(&cluster, 11);
    for node in 1..=3 {
        load.wait_for_progress(100);
        let mut purge = Process(cluster.command(&["cluster", "purge"]).stdout(Stdio::null()).spawn().expect("the binary runs"));
        wait_for("the purge starts", || (cluster.log(node).matches("started a purge").count() >= node).then_some(()));
        cluster.kill_node(node);
        cluster.start_node(node);
        let ended = wait_for("the purge ends", || purge.0.try_wait().expect("wait for the child process"));
        assert!(ended.success(), "the restarted node is purged again");
    }
    load.wait_for_progress(50);
    load.check_history(300);
}

#[test]
fn unreachable_node_and_quarantined_directory_are_named_and_a_lagging_node_is_purged() {
    let root = ClusterDir::new();
    let mut cluster = started(&root);
    store(&cluster);
    cluster.kill_node(3);
    delete(&cluster);
    let expected = survivors(&cluster);
    let partial = cluster.run(&["--deadline", "3s", "cluster", "purge"]);
    assert!(partial.code == 5 && partial.out.contains("node 3: not purged: unreachable"), "{partial:?}");
    assert!(partial.err.contains("incomplete on node 3:"), "{partial:?}");
    assert_erased(&cluster, [1, 2]);
    assert!(!files_with(&cluster.data_dir(3), MARKER).is_empty());

    // Node 3 has not seen the deletions, and needs checkpoints.
    let quarantined = cluster.data_dir(2).join("tables.damaged-1");
    std::fs::create_dir(&quarantined).expect("the directory is writable");
    cluster.start_node(3);
    let named = cluster.run(&["-o", "json", "cluster", "purge"]);
    let report: serde_json::Value = serde_json::from_str(&named.out).expect("the report is JSON");
    assert_eq!((named.code, &report["complete"], &report["nodes"][2]["purged"]), (1, &false.into(), &true.into()), "{named:?}");
    assert!(report["nodes"][1]["quarantined"][0].as_str().is_some_and(|dir| dir.ends_with("tables.damaged-1")), "{named:?}");
    assert_erased(&cluster, 1..=3);
    std::fs::remove_dir(&quarantined).expect("it is empty");
    match cluster.run_on_terminal(&["cluster", "purge"]) {
        Some(shown) => assert!(shown.code == 0 && shown.out.contains("/15 "), "{shown:?}"),
        None => crate::support::skip("`script` is not installed"),
    }
    cluster.ready();
    assert_eq!(survivors(&cluster), expected);
}

#[test]
fn paused_follower_does_not_keep_deleted_data_in_the_log_of_the_others() {
    let root = ClusterDir::new();
    let cluster = started(&root);
    cluster.signal(3, Signal::STOP);
    cluster.run_with_input(&["journal", "append", "a"], format!("{MARKER}\nkept\n").as_bytes()).ok();
    cluster.run(&["journal", "delete-to", "a", "1", "--permanent"]).ok();
    assert!(!files_with(&cluster.data_dir(1), MARKER).is_empty());
    let partial = cluster.run(&["--deadline", "3s", "cluster", "purge"]);
    assert!(partial.code == 5 && partial.err.contains("incomplete on node 3:"), "{partial:?}");
    assert_erased(&cluster, [1, 2]);
    cluster.signal(3, Signal::CONT);
    cluster.run(&["cluster", "purge"]).ok();
    assert_erased(&cluster, 1..=3);
}
