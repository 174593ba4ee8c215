//! An import keeps the order of its file within each shard, whatever fails meanwhile.

use cairn_machine::{PersistenceId, Slice};
use serde_json::Value;

use crate::one_address::{Proxied, make_leader};
use crate::support::import::{Import, stored};
use crate::support::{Cluster, wait_for};
use crate::{ClusterDir, create_cluster};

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

/// The journal and sequence number of each event.
fn events(text: &str) -> Vec<(String, u64)> {
    let event = |line| {
        let line: Value = serde_json::from_str(line).expect("a line is JSON");
        Some((line["persistence_id"].as_str().expect("an id").to_owned(), line["sequence_number"].as_u64()?))
    };
    text.lines().filter_map(event).collect()
}

/// Exports, and asserts that each shard has the events of `text` in the same order.
fn export_in_order_of(cluster: &Cluster, text: &str) -> String {
    let shards = wait_for("the cluster responds", || cluster.status()?["shards"].as_array()?.len().try_into().ok());
    let exported = cluster.run(&["journal", "export"]).ok();
    let [found, expected] = [&exported, text].map(|text| {
        let mut events = events(text);
        events.sort_by_key(|(id, _)| Slice::of(&PersistenceId::new(id.as_str()).expect("a valid id")).shard(shards));
        events
    });
    let moved = found.iter().zip(&expected).filter(|(found, expected)| found != expected).count();
    assert_eq!((found.len(), moved), (expected.len(), 0), "the number of events, and of those that moved");
    exported
}

fn finish(import: Import) {
    let summary = import.finish();
    assert_eq!(["out_of_order", "journals_with_gaps"].map(|name| &summary[name]), [0, 0]);
}

#[test]
#[ignore = "takes minutes on a small machine: run `just slow-tests`"]
fn export_import_and_export_give_the_same_file_when_leaders_are_killed() {
    let (roots, text) = ([ClusterDir::new(), ClusterDir::new()], history());
    let exported = {
        let old = started(&roots[0]);
        old.run_with_input(&["journal", "import", "-"], text.as_bytes()).ok();
        export_in_order_of(&old, &text);
        for (id, to, how) in [("hidden", "2", &[][..]), ("trimmed", "2", &["--permanent"]), ("emptied", "all", &["--permanent"])]
        {
            old.run(&["journal", "append", id, "--atomic", "--tag", "t", "a", "b", "c", "d"]).ok();
            old.run(&[&["journal", "delete-to", id, to], how].concat()).ok();
        }
        old.run(&["journal", "export"]).ok()
    };
    let mut new = started(&roots[1]);
    let mut import = Import::start(&new, &exported);
    for (shard, events) in [(0, EVENTS / 2), (1, EVENTS * 3 / 4)] {
        import.run_until(&new, events);
        let leader = new.ready()["shards"][shard]["leader"].as_u64().expect("a node id") as usize;
        import.resume();
        new.kill_node(leader);
        import.run_until(&new, events + EVENTS / 16);
        new.start_node(leader);
    }
    finish(import);
    assert!(export_in_order_of(&new, &exported) == exported, "the exports differ");
}

#[test]
fn killed_import_can_be_repeated_and_keeps_the_order() {
    let (root, text) = (ClusterDir::new(), history());
    let cluster = started(&root);
    for fifths in [1, 2] {
        let mut import = Import::start(&cluster, &text);
        import.run_until(&cluster, EVENTS * fifths / 5);
        import.resume();
    }
    assert!(wait_for("the cluster responds", || stored(&cluster)) < EVENTS);
    finish(Import::start(&cluster, &text));
    export_in_order_of(&cluster, &text);
}

#[test]
fn import_through_one_address_keeps_the_order_when_the_leader_is_killed() {
    let (mut proxied, text) = (Proxied::start(3), history());
    let cluster = &mut proxied.cluster;
    make_leader(cluster, 2);
    let mut import = Import::start(cluster, &text);
    import.run_until(cluster, EVENTS / 4);
    import.resume();
    cluster.kill_node(2);
    finish(import);
    export_in_order_of(cluster, &text);
}
