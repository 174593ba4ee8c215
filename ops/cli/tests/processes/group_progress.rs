//! What the progress of a consumer group adds to the log and to an archive.

use std::path::Path;
use std::process::Stdio;

use serde_json::json;

use crate::ClusterDir;
use crate::backup::{Archive, single_node};
use crate::support::{Process, wait_for};

const PARKED_IDS: usize = 33;
const ID_BYTES: usize = 600;
const SAVES: usize = 10;

fn bytes_in(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

#[test]
fn archive_grows_by_the_progress_and_not_by_the_parked_ids() {
    let root = ClusterDir::new();
    let cluster = single_node(&root.cluster());
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let show = || run("-o json consumer show g").json();
    run("consumer create g --attempts 1").ok();
    // Random, so that compression cannot hide them.
    let id = |_| format!("poison|{}", String::from_iter((0..ID_BYTES / 16).map(|_| format!("{:016x}", rand::random::<u64>()))));
    let lines =
        (0..PARKED_IDS).map(id).map(|id| format!("{}\n", json!({"persistence_id": id, "sequence_number": 1, "event": 0})));
    cluster.run_with_input(&["journal", "import", "-"], String::from_iter(lines).as_bytes()).ok();
    let mut member = cluster.command(&["consumer", "run", "g", "--", "sh", "-c", "! grep poison > /dev/null"]);
    let _member = Process(member.stderr(Stdio::null()).spawn().expect("the binary runs"));
    wait_for("the ids are parked", || {
        run("journal append good fine").ok();
        (show()["parked"].as_array()?.len() == PARKED_IDS).then_some(())
    });
    // Resuming returns once the progress is stored, which otherwise happens every second.
    let store_progress = || {
        wait_for("the group has no lag", || (show()["lag_events"] == 0).then_some(()));
        run("consumer resume g").ok();
    };
    store_progress();

    let dir = cluster.dir.join("archive");
    let archive = Archive::in_directory(&dir);
    let _agent = archive.start_agent(&cluster, &[]);
    let before = bytes_in(&dir);
    for _ in 0..SAVES {
        run("journal append good fine").ok();
        store_progress();
    }
    archive.wait_for_point();
    let (grown, record) = (bytes_in(&dir) - before, (PARKED_IDS * ID_BYTES) as u64);
    println!("{SAVES} events and saves have added {grown} bytes, and the parked ids take {record}");
    assert!(grown < record, "{SAVES} saves have added {grown} bytes, more than one copy of the parked ids");
}
