//! End-to-end acceptance test: although processes are killed, every node exports each imported event exactly once, byte for byte.
//!
//! Runs on the built-in sample, plus one atomic write as large as the largest in the sample's source. Set `CAIRN_ACCEPTANCE_FILE`
//! to use another JSON Lines file.

use std::io::Write;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::{Cluster, RunResult, now, pause, read_to_end, wait_for};

/// Minimum duration of the import, so that both kills happen while it is writing.
const IMPORT_TIME: Duration = Duration::from_secs(8);
/// Size of the large atomic write: the most files that one commit in the sample's source history changes in one directory.
const LARGE_WRITE_EVENTS: u64 = 4_151;
/// A leader is killed at the first stage of each pair and restarted at the second, which requires events fed after the kill.
const KILLS: [[Stage; 2]; 2] = [
    [Stage { fed: 0.17, stored: 0.1 }, Stage { fed: 0.3, stored: 0.2 }],
    [Stage { fed: 0.87, stored: 0.8 }, Stage { fed: 0.97, stored: 0.9 }],
];
/// Position of the large atomic write, as a fraction of the sample. It falls between the kills.
const LARGE_WRITE_AFTER: f64 = 0.6;
/// How often lines are fed to the import.
const FEED_INTERVAL: Duration = Duration::from_millis(5);

/// Fractions of all events to feed and to wait for. `fed` is higher because an atomic write is sent only once it is complete.
struct Stage {
    fed: f64,
    stored: f64,
}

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

    let allowed = Arc::new(AtomicUsize::new(0));
    let mut import = spawn_import(&cluster, &text, allowed.clone());
    let events = |share: f64| (share * total as f64) as u64;
    let bytes = |share| text.split_inclusive('\n').take(events(share) as usize).map(str::len).sum();
    for [before, without] in KILLS {
        allowed.store(bytes(before.fed), Ordering::SeqCst);
        wait_for_position(&cluster, &mut import, events(before.stored));
        let leader = busiest_leader(&cluster);
        assert!(
            import.try_wait().expect("wait for the child process").is_none(),
            "the import still runs when a leader is killed"
        );
        allowed.store(bytes(without.fed), Ordering::SeqCst);
        cluster.kill_node(leader);
        wait_for_position(&cluster, &mut import, events(without.stored));
        cluster.start_node(leader);
        cluster.ready();
    }
    allowed.store(text.len(), Ordering::SeqCst);
    let imported: RunResult = import.wait_with_output().expect("wait for the child process").into();
    let imported = imported.json();
    assert_eq!(imported["events"].as_u64(), Some(total));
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

/// Spawns an import and feeds it gradually, up to `allowed` bytes.
fn spawn_import(cluster: &Cluster, text: &str, allowed: Arc<AtomicUsize>) -> Child {
    let mut import = cluster
        .command(&["-o", "json", "journal", "import", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let mut pipe = import.stdin.take().expect("a pipe");
    let text = text.to_owned();
    std::thread::Builder::new()
        .spawn(move || {
            let (started, mut sent) = (now(), 0);
            while sent < text.len() {
                let due = (now() - started).as_secs_f64() / IMPORT_TIME.as_secs_f64() * text.len() as f64;
                let end = (due as usize).min(allowed.load(Ordering::SeqCst)).clamp(sent, text.len());
                // A failed import stops reading. Its exit code reports the failure.
                if pipe.write_all(&text.as_bytes()[sent..end]).is_err() {
                    return;
                }
                sent = end;
                pause(FEED_INTERVAL);
            }
        })
        .expect("a thread");
    import
}

/// Waits until `events` events are stored.
fn wait_for_position(cluster: &Cluster, import: &mut Child, events: u64) {
    wait_for(&format!("{events} events are stored"), || {
        if let Some(ended) = import.try_wait().expect("wait for the child process") {
            let stderr = import.stderr.take().map(read_to_end);
            assert!(ended.success(), "the import failed: {stderr:?}");
        }
        let status = cluster.status()?;
        let shards = status["shards"].as_array().expect("shards is a list");
        let stored: u64 = shards.iter().filter_map(|shard| shard["position"].as_u64()).sum();
        (stored >= events).then_some(())
    });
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
        let exported = cluster.run(&["journal", "export", "--from-node", node]).ok();
        assert!(exported == expected, "the export from {node} differs: {} bytes of {}", exported.len(), expected.len());
    }
}
