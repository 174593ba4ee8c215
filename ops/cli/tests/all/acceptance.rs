//! End-to-end acceptance test: although processes are killed, every node exports each imported event exactly once, byte for byte.
//!
//! Runs on the built-in sample, plus one atomic write as large as the largest in the sample's source. Set `CAIRN_ACCEPTANCE_FILE`
//! to use another JSON Lines file.

use crate::support::import::{Import, without_origins};
use crate::support::{Cluster, wait_for};

/// Size of the large atomic write: the most files that one commit in the sample's source history changes in one directory.
const LARGE_WRITE_EVENTS: u64 = 4_151;
/// A leader is killed at the first fraction of all events, and restarted at the second.
const KILLS: [[f64; 2]; 2] = [[0.1, 0.2], [0.8, 0.9]];
/// Position of the large atomic write, as a fraction of the sample. It falls between the kills.
const LARGE_WRITE_AFTER: f64 = 0.6;

#[test]
fn each_event_is_exported_once_after_killing_two_leaders_and_then_all_nodes() {
    let text = match std::env::var_os("CAIRN_ACCEPTANCE_FILE") {
        Some(path) => std::fs::read_to_string(&path).expect("the file exists"),
        None => with_a_large_write(include_str!("../../data/sample.jsonl")),
    };
    let total = text.lines().count() as u64;
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("cluster");
    // `cairn dev` creates the files. The nodes then run as separate processes, so that each can be killed.
    let endpoints = Cluster::create(&dir, &[]);
    let mut cluster = Cluster::nodes_of(&dir, &endpoints, 3);
    cluster.ready();

    let mut import = Import::start(&cluster, &text);
    for [before, without] in KILLS.map(|shares| shares.map(|share| (share * total as f64) as u64)) {
        import.run_until(&cluster, before);
        let leader = busiest_leader(&cluster);
        import.resume();
        cluster.kill_node(leader);
        import.run_until(&cluster, without);
        cluster.start_node(leader);
        cluster.ready();
    }
    assert_eq!(import.finish()["events"].as_u64(), Some(total));
    exported_from_every_node(&cluster, &text);

    cluster.kill_all();
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    exported_from_every_node(&cluster, &text);
}

/// Inserts one large atomic write into the sample.
fn with_a_large_write(sample: &str) -> String {
    let lines: Vec<&str> = sample.lines().collect();
    let begins_a_write = |line: &&str| {
        let read: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
        read["write"] == read["sequence_number"]
    };
    let least = (lines.len() as f64 * LARGE_WRITE_AFTER) as usize;
    let at = least + lines[least..].iter().position(begins_a_write).expect("a write begins there");
    let (before, after) = lines.split_at(at);
    let line = |number: u64| {
        let event = format!(r#"{{"file":"{number}.cs","change":"A","blob":"{number:010x}","commit":"17d0f5e4f0"}}"#);
        format!(
            r#"{{"persistence_id":"large","sequence_number":{number},"write":1,"timestamp_ms":1388326658000,"event":{event}}}"#
        )
    };
    let large: Vec<String> = (1..=LARGE_WRITE_EVENTS).map(line).collect();
    let all = before.iter().copied().chain(large.iter().map(String::as_str)).chain(after.iter().copied());
    all.flat_map(|line| [line, "\n"]).collect()
}

fn busiest_leader(cluster: &Cluster) -> usize {
    wait_for("a leader is known", || {
        let status = cluster.status()?;
        let nodes = status["nodes"].as_array().expect("nodes is a list");
        let leads = |node: &serde_json::Value| node["leads"].as_array().map_or(0, Vec::len);
        let most = nodes.iter().max_by_key(|node| leads(node)).filter(|node| leads(node) > 0)?;
        usize::try_from(most["node_id"].as_u64()?).ok()
    })
}

fn exported_from_every_node(cluster: &Cluster, text: &str) {
    let mut lines: Vec<_> = text
        .lines()
        .map(|line| {
            let read: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
            let id = read["persistence_id"].as_str().expect("an id").to_owned();
            (id, read["sequence_number"].as_u64().expect("a number"), line)
        })
        .collect();
    lines.sort();
    let expected: String = lines.into_iter().flat_map(|(_, _, line)| [line, "\n"]).collect();
    for node in cluster.endpoints.split(',') {
        let exported = without_origins(&cluster.run(&["journal", "export", "--order", "id", "--from-node", node]).ok());
        assert!(exported == expected, "the export from {node} differs: {} bytes of {}", exported.len(), expected.len());
    }
}
