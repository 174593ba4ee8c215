//! An import keeps the order of its file within each shard, whatever fails meanwhile.

use std::io::Write;
use std::process::Stdio;

use cairn_machine::{PersistenceId, Slice};
use serde_json::Value;

use crate::one_address::{Proxied, make_leader};
use crate::support::{Cluster, Process, read_to_end, wait_for};
use crate::{ClusterDir, create_cluster, serialize_tests};

const JOURNALS: u64 = 200;
const EVENTS: u64 = 12_000;

/// Events of many journals in an irregular order. A few are large or have many tags.
fn history() -> String {
    let mut highest = [0; JOURNALS as usize];
    let line = |index: u64| {
        let journal = (index * index / 7 + index) % JOURNALS;
        highest[journal as usize] += 1;
        let (bytes, tags) = match index % 1_000 {
            100 => (300_000, 0),
            300 | 301 => (20_000, 0),
            500 => (5_000, 64),
            _ => (20, 1),
        };
        let tags: Vec<_> = (0..tags).map(|tag| format!("tag-{tag:02}")).collect();
        let line = serde_json::json!({
            "persistence_id": format!("journal-{journal}"),
            "sequence_number": highest[journal as usize],
            "timestamp_ms": index,
            "event": "x".repeat(bytes),
            "tags": tags,
        });
        format!("{line}\n")
    };
    (0..EVENTS).map(line).collect()
}

fn started(root: &ClusterDir) -> Cluster {
    let mut cluster = create_cluster(&root.cluster());
    (1..=3).for_each(|node| cluster.start_node(node));
    cluster.ready();
    cluster
}

/// The journal and sequence number of each line.
fn events(text: &str) -> Vec<(String, u64)> {
    let event = |line| {
        let line: Value = serde_json::from_str(line).expect("a line is JSON");
        (line["persistence_id"].as_str().expect("an id").to_owned(), line["sequence_number"].as_u64().expect("a number"))
    };
    text.lines().map(event).collect()
}

/// Exports by position, and asserts that each shard has the events of `text` in the same order.
fn export_in_order_of(cluster: &Cluster, text: &str) -> String {
    let shards = shard_states(cluster).len().try_into().expect("there are few shards");
    let mut expected = events(text);
    expected.sort_by_key(|(id, _)| Slice::of(&PersistenceId::new(id.as_str()).expect("a valid id")).shard(shards));
    let exported = cluster.run(&["journal", "export", "--order", "position"]).ok();
    let found = events(&exported);
    let moved = found.iter().zip(&expected).filter(|(found, expected)| found != expected).count();
    assert_eq!((found.len(), moved), (expected.len(), 0), "the number of events, and of those that moved");
    exported
}

fn shard_states(cluster: &Cluster) -> Vec<Value> {
    wait_for("the cluster responds", || cluster.status()?["shards"].as_array().cloned())
}

fn stored(cluster: &Cluster) -> u64 {
    shard_states(cluster).iter().filter_map(|shard| shard["position"].as_u64()).sum()
}

/// An import that reads `text` in parts, so that it cannot finish before the test has interfered.
struct Import<'a> {
    process: Process,
    rest: &'a [u8],
}

impl<'a> Import<'a> {
    fn start(cluster: &Cluster, text: &'a str) -> Self {
        let mut command = cluster.command(&["-o", "json", "journal", "import", "-"]);
        let process = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the binary runs"));
        Self { process, rest: text.as_bytes() }
    }

    /// Returns once the import has read most of these bytes. It reads faster than it stores, so it then has writes in flight.
    fn feed(&mut self, bytes: usize) {
        let part = self.rest.split_off(..bytes).expect("there are enough bytes");
        self.process.0.stdin.as_mut().expect("a pipe").write_all(part).expect("the import is running");
    }

    fn finish(mut self) {
        self.feed(self.rest.len());
        drop(self.process.0.stdin.take());
        let summary = read_to_end(self.process.0.stdout.take().expect("a pipe"));
        assert!(self.process.0.wait().expect("wait for the child process").success(), "the import failed");
        let summary: Value = serde_json::from_str(&summary).expect("the summary is JSON");
        assert_eq!(["events", "out_of_order", "journals_with_gaps"].map(|name| &summary[name]), [EVENTS, 0, 0]);
    }
}

#[test]
fn export_import_and_export_give_the_same_order_when_leaders_are_killed() {
    let _serial = serialize_tests();
    let (roots, text) = ([ClusterDir::new(), ClusterDir::new()], history());
    let exported = {
        let old = started(&roots[0]);
        Import::start(&old, &text).finish();
        export_in_order_of(&old, &text)
    };
    let mut new = started(&roots[1]);
    let mut import = Import::start(&new, &exported);
    // The export has one shard after the other.
    for (shard, part) in [(0, 4), (1, 2)] {
        let leader = new.ready()["shards"][shard]["leader"].as_u64().expect("a node id") as usize;
        import.feed(exported.len() / part);
        new.kill_node(leader);
        import.feed(exported.len() / 16);
        new.start_node(leader);
    }
    import.finish();
    assert!(export_in_order_of(&new, &text) == exported, "the exports differ");
}

#[test]
fn killed_import_can_be_repeated_and_keeps_the_order() {
    let _serial = serialize_tests();
    let (root, text) = (ClusterDir::new(), history());
    let cluster = started(&root);
    for quarters in [1, 2] {
        let mut import = Import::start(&cluster, &text);
        import.feed(text.len() * quarters / 4);
        wait_for("most of that is stored", || (stored(&cluster) >= EVENTS * quarters as u64 / 5).then_some(()));
        import.feed(text.len() / 8);
    }
    assert!(stored(&cluster) < EVENTS);
    Import::start(&cluster, &text).finish();
    export_in_order_of(&cluster, &text);
}

#[test]
fn import_through_one_address_keeps_the_order_when_the_leader_is_killed() {
    let _serial = serialize_tests();
    let (mut proxied, text) = (Proxied::start(3), history());
    let cluster = &mut proxied.cluster;
    make_leader(cluster, 2);
    let mut import = Import::start(cluster, &text);
    import.feed(text.len() / 4);
    wait_for("writes are forwarded", || (stored(cluster) > 0).then_some(()));
    import.feed(text.len() / 4);
    cluster.kill_node(2);
    import.finish();
    export_in_order_of(cluster, &text);
}
