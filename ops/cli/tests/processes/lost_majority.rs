//! `cairn restore --from-data-dir`: recovery from the directories of surviving nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::backup::text;
use crate::support::{Cluster, Process, RunResult, cairn, run, wait_for, without_settings};
use crate::{ClusterDir, create_cluster};

/// The contents of every file under `dir`.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in dir.read_dir().expect("lists") {
        let path = entry.expect("lists").path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).expect("reads"));
        }
    }
    files
}

/// The command that `output` prints on the line that starts with `start`, as a shell runs it. `fill` replaces its placeholders.
fn printed(output: &str, start: &str, fill: &[(&str, &str)]) -> Command {
    let line = output.lines().map(str::trim).find(|line| line.starts_with(start)).unwrap_or_else(|| panic!("{start}: {output}"));
    let line = fill.iter().fold(line.to_owned(), |line, (placeholder, value)| line.replace(placeholder, value));
    let mut shell = without_settings("sh");
    shell.args(["-c", &line.replacen("cairn", "exec \"$0\"", 1), env!("CARGO_BIN_EXE_cairn")]);
    shell
}

fn spawn(mut command: Command, log: &Path) -> Process {
    Process(command.stderr(std::fs::File::create(log).expect("the directory is writable")).spawn().expect("the shell runs"))
}

/// The events in position order, the snapshots, and the numbers of every journal, as one node has them.
fn everything(cluster: &Cluster, node: usize) -> [String; 3] {
    let address = cluster.endpoints.split(',').nth(node - 1).expect("the node exists");
    let from = |arguments: &[&str]| cluster.run(&[arguments, &["--from-node", address]].concat()).ok();
    let stored = ["one", "two"].map(|id| from(&["-o", "json", "journal", "read", id])).concat();
    [from(&["journal", "export", "--order", "position"]), from(&["snapshot", "export"]), stored]
}

#[test]
fn survivor_of_three_gives_a_working_cluster_with_everything_it_had() {
    let root = ClusterDir::new();
    let dir = root.cluster();
    let mut cluster = create_cluster(&dir);
    (1..=3).for_each(|node| cluster.start_node(node));
    let old_id = cluster.ready()["cluster_id"].clone();
    let sample: String = include_str!("../../data/sample.jsonl").lines().take(500).flat_map(|line| [line, "\n"]).collect();
    cluster.run_with_input(&["journal", "import", "-"], sample.as_bytes()).ok();
    cluster.run(&["journal", "append", "one", "a", "b", "c"]).ok();
    // A restart flushes, so the survivor has data both in its state store and only in its WAL.
    assert_eq!(cluster.stop_node(3), Some(0));
    cluster.start_node(3);
    cluster.ready();
    cluster.run(&["journal", "append", "two", "d", "e"]).ok();
    cluster.run(&["journal", "append", "emptied", "f"]).ok();
    cluster.run_with_input(&["snapshot", "save", "one", "2", "-"], b"state").ok();
    cluster.run(&["journal", "delete-to", "one", "2", "--permanent"]).ok();
    cluster.run(&["journal", "delete-to", "emptied", "1", "--permanent"]).ok();
    let expected = everything(&cluster, 3);

    let (survivor, restored, config) = (dir.join("node-3"), dir.join("restored node"), cluster.settings_file(3));
    let restore = ["restore", "--from-data-dir", text(&survivor), "--config", text(&config), "--data-dir", text(&restored)];
    let accepted = [&restore[..], &["--accept-data-loss"]].concat();
    let running = run(&accepted);
    assert!(running.code == 3 && running.err.contains("stop its node"), "{running:?}");
    cluster.kill_all();
    for node in ["node-1", "node-2"] {
        std::fs::remove_dir_all(dir.join(node)).expect("the node is dead");
    }
    let files = contents(&survivor);
    let planned = run(&restore);
    assert!(planned.code == 4 && planned.err.contains("shard 1: from node 3") && !restored.exists(), "{planned:?}");
    let output = run(&accepted).ok();
    assert!(output.contains("no redundancy"), "{output}");
    assert!(contents(&survivor) == files, "the survivor's files are unchanged");

    let _first = spawn(printed(&output, "cairn node", &[]), &dir.join("restored.log"));
    let status = cluster.ready();
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(1), "{status}");
    assert!(status["cluster_id"] != old_id && output.contains(status["cluster_id"].as_str().expect("an id")), "{status}");
    assert!(everything(&cluster, 3) == expected, "the restored node has everything");

    let _others = [1, 2].map(|node| {
        let (file, empty) = (cluster.settings_file(node), dir.join(format!("joined-{node}")));
        let start = printed(&output, "cairn node --config FILE", &[("FILE", text(&file)), ("EMPTY_DIR", text(&empty))]);
        let process = spawn(start, &dir.join(format!("joined-{node}.log")));
        let peer = cluster.layout()["nodes"][node - 1]["peer_address"].as_str().expect("an address").to_owned();
        wait_for("the node is added", || {
            let added = printed(&output, "cairn cluster add", &[("HOST:PORT", &peer)]).output().expect("the shell runs");
            added.status.success().then_some(())
        });
        process
    });
    let status = cluster.ready();
    assert_eq!(status["nodes"].as_array().map(|nodes| nodes.iter().filter(|node| node["voter"] == true).count()), Some(3));
    drop(_first);
    assert!(everything(&cluster, 1) == expected && everything(&cluster, 2) == expected, "the joined nodes have everything");
    let appended = cluster.run(&["-o", "json", "journal", "append", "emptied", "g"]).json();
    assert_eq!(appended["first"], 2, "the highest number survives the deletion and the restore");
}

#[test]
fn unusable_directories_are_refused_with_the_remedy() {
    #[track_caller]
    fn refused(ended: RunResult, code: i32, text: &str) {
        assert!(ended.code == code && ended.err.contains(text), "{ended:?}");
    }
    let root = ClusterDir::new();
    let dir = root.cluster();
    let [one, other] = ["one", "other"].map(|name| {
        Cluster::create(&dir.join(name), &["--nodes", "1"]);
        dir.join(name).join("node-1")
    });
    let restore = |from: &[&Path], to: &Path| -> RunResult {
        let mut command = cairn();
        command.args(["restore", "--accept-data-loss", "--data-dir", text(to), "--from-data-dir"]).args(from);
        command.output().expect("the binary runs").into()
    };
    let target = dir.join("target");
    refused(restore(&[&one, &other], &target), 3, "name the nodes of one cluster");
    refused(restore(&[&one, &one], &target), 3, "name each node once");
    refused(restore(&[&dir], &target), 3, "no identity file");
    refused(restore(&[&one], &one.join("inside")), 3, "outside it");
    assert!(!target.exists() && !one.join("inside").exists());

    let files = contents(&other);
    refused(restore(&[&one], &other), 3, "is not empty");
    assert!(contents(&other) == files, "a directory with data is unchanged");

    // A complete WAL is enough without the state store. The WAL of a restored directory is not complete.
    let corrupt = dir.join("damaged");
    std::fs::remove_dir_all(other.join("tables")).expect("it exists");
    std::fs::write(other.join("condemned"), "").expect("writes");
    refused(restore(&[&other], &corrupt), 0, "It does not count toward a majority");
    std::fs::remove_dir_all(corrupt.join("tables")).expect("it exists");
    let failed = restore(&[&corrupt], &target);
    assert!(failed.err.contains("empty it before the next attempt"), "{failed:?}");
    refused(failed, 8, "restore without this directory");

    // That restore stopped halfway, and left a directory that nothing accepts.
    let config = dir.join("one/node-1.toml");
    refused(run(&["node", "--config", text(&config), "--data-dir", text(&target)]), 3, "run `cairn restore` again");
    refused(restore(&[&one], &target), 3, "delete its contents");
    refused(restore(&[&target], &dir.join("unused")), 3, "incomplete restore");

    std::fs::remove_dir_all(&target).expect("it exists");
    // As on a new volume whose WAL has its own disk.
    std::fs::create_dir_all(target.join("log/lost+found")).expect("the directory is writable");
    restore(&[&one], &target).ok();
}
