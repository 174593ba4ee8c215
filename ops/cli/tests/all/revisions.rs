//! `cairn journal show`, `replace`, `skip` and `undelete`, and `cairn audit`, against a real node.

use serde_json::{Value, json};

use crate::support::{Cluster, RunResult};

pub fn start() -> (tempfile::TempDir, Cluster) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::dev(dir.path(), &["--nodes", "1", "--shards", "2"]);
    (dir, cluster)
}

pub fn run(cluster: &Cluster, line: &str) -> RunResult {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

pub fn records(cluster: &Cluster, line: &str) -> Vec<Value> {
    run(cluster, &format!("-o json {line}")).ok().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub fn texts(cluster: &Cluster, id: &str) -> Vec<Value> {
    records(cluster, &format!("journal read {id}")).iter().map(|event| event["payload"]["text"].clone()).collect()
}

#[test]
fn runbook_revises_an_event_and_the_trail_has_every_change() {
    let (dir, cluster) = start();
    let run = |line: &str| run(&cluster, line);
    run("journal append a one bad three --manifest v1").ok();
    cluster.run_with_input(&["snapshot", "save", "a", "3", "-"], b"state").ok();
    let file = dir.path().join("event").to_str().unwrap().to_owned();
    let sha256 = run(&format!("journal show a 2 --file {file} -o json")).json()["sha256"].as_str().unwrap().to_owned();
    assert_eq!(std::fs::read(&file).unwrap(), b"bad");
    std::fs::write(&file, "two").unwrap();
    let replace = format!("journal replace a 2 --file {file} --expect-sha256 {sha256}");
    assert!(run(&format!("{replace} --dry-run")).ok().starts_with("Would replace event 2 of a."));
    assert_eq!(texts(&cluster, "a"), ["one", "bad", "three"]);
    let out = run(&format!("{replace} --reason Größe")).ok();
    assert!(out.contains("snapshots at 3") && out.contains("must restart"), "{out}");
    assert!(run(&replace).ok().contains("Nothing was changed"));
    assert_eq!(run(&format!("journal replace a 2 --text other --expect-sha256 {sha256}")).code, 4);
    let unguarded = run("journal replace a 2 --text other");
    assert!(unguarded.code == 4 && unguarded.err.contains("would not be kept"), "{unguarded:?}");
    assert_eq!(run("journal show a 2 --original --file -").ok(), "bad");
    run(r#"journal replace a 2 --metadata {"serializer_id":1,"base64":"eA=="}"#).ok();
    let shown = run("journal show a 2 -o json").json();
    assert_eq!(
        [&shown["payload"]["manifest"], &shown["metadata"]["text"], &shown["replaced"]],
        [&json!("v1"), &json!("x"), &json!(true)]
    );

    run("journal skip a 1").ok();
    assert_eq!(texts(&cluster, "a"), ["two", "three"]);
    run("journal skip a 1 --undo").ok();
    assert!(run("journal delete-to a 2 --reason oops").ok().contains("journal undelete --from 1 a"));
    assert!(run("journal undelete --from 1 a").ok().starts_with("Restored events 1 to 2 of a."));
    assert_eq!(texts(&cluster, "a"), ["one", "two", "three"]);
    for line in [
        "snapshot delete a --all --dry-run",
        "cluster purge --dry-run",
        "snapshot delete a --all --from 2",
        "consumer create g",
        "consumer seek g --to now",
        "cluster purge --reason erase",
    ] {
        run(line).ok();
    }
    assert_eq!(run("journal show a 2 --original").code, 7);

    let trail = records(&cluster, "audit ls");
    let trail =
        Vec::from_iter(trail.iter().rev().map(|entry| (entry["action"].as_str().unwrap(), entry["reason"].as_str().unwrap())));
    let expected = [
        ("journal replace", "Größe"),
        ("journal replace", ""),
        ("journal skip", ""),
        ("journal skip --undo", ""),
        ("journal delete-to", "oops"),
        ("journal undelete", ""),
        ("snapshot delete", ""),
        ("consumer seek", ""),
        ("cluster purge", "erase"),
    ];
    assert_eq!(trail, expected);
    assert_eq!(records(&cluster, "audit ls a --limit 1")[0]["detail"], "snapshot 3");
}

#[test]
fn deleting_snapshots_is_advised_only_if_the_actor_recovers_without_them() {
    let (_dir, cluster) = start();
    let is_advised = || run(&cluster, "journal skip a 4 --dry-run").ok().contains("snapshot delete");
    run(&cluster, "journal append a 1 2 3 4 5").ok();
    cluster.run_with_input(&["snapshot", "save", "a", "5", "-"], b"state").ok();
    assert!(is_advised());
    run(&cluster, "journal delete-to a 2").ok();
    assert!(!is_advised());
    cluster.run_with_input(&["snapshot", "save", "a", "2", "-"], b"state").ok();
    assert!(is_advised());
    run(&cluster, "journal delete-to a 3 --permanent").ok();
    assert!(!is_advised());
}

#[test]
fn advice_to_erase_spares_later_events() {
    let (_dir, cluster) = start();
    run(&cluster, "journal append a one two").ok();
    assert!(run(&cluster, "journal delete-to a all").ok().contains("journal delete-to --permanent a 2`"));
}

#[test]
fn present_revision_of_a_durable_state_is_not_skipped() {
    let (_dir, cluster) = start();
    run(&cluster, "journal append a one two --adapter-manifest cairn.state").ok();
    assert_eq!(["journal skip a 1", "journal skip a 2"].map(|line| run(&cluster, line).code), [0, 4]);
    assert_eq!(texts(&cluster, "a"), ["two"]);
}

#[test]
fn skipped_events_are_counted_and_pruned() {
    let (_dir, cluster) = start();
    run(&cluster, "journal append a one two --atomic").ok();
    run(&cluster, "journal skip a 2").ok();
    assert_eq!(run(&cluster, "journal stats -o json").json()["total"]["events"], 2);
    run(&cluster, "journal prune --all --older-than 0s --ignore-snapshots").ok();
    assert_eq!(run(&cluster, "journal show a 2").code, 7);
}

#[test]
fn json_is_replaced_by_something_else_only_by_force() {
    let (_dir, cluster) = start();
    run(&cluster, r#"journal append a {"n":1} {"n": {"n":3}"#).ok();
    for number in [1, 2] {
        let refused = run(&cluster, &format!("journal replace a {number} --text {{n:2}}"));
        assert!(refused.code == 3 && refused.err.contains("column 2") && refused.err.contains("--force"), "{refused:?}");
    }
    for change in ["1 --text gone --force", r#"2 --text {"n":2}"#, "3 --text text --serializer-id 20"] {
        run(&cluster, &format!("journal replace a {change}")).ok();
    }
    assert_eq!(texts(&cluster, "a"), ["gone", r#"{"n":2}"#, "text"]);
}

#[test]
fn mistakes_change_nothing() {
    let (_dir, cluster) = start();
    run(&cluster, "journal append a one").ok();
    for (line, input, code, remedy) in [
        ("journal replace a 1", &b""[..], 2, "--file"),
        ("journal replace a 1 --file -", b"", 3, "--text ''"),
        ("journal replace a 1 --file -", b"\xef\xbb\xbf{}", 3, "byte order mark"),
        ("journal replace a 1 --file - --text x", b"", 2, "cannot be used with"),
        ("journal replace a 1 --text ? --base64", b"", 3, "not base64"),
        ("journal replace a 1 --text x --expect-sha256=", b"", 2, "64 hex digits"),
        ("journal replace a 1 --metadata x", b"", 2, "serializer_id"),
        ("journal skip a 2", b"", 7, "highest sequence number is 1"),
        ("journal skip a 0", b"", 2, "NUMBER"),
        ("journal undelete b", b"", 7, "journal ls"),
    ] {
        let refused = cluster.run_with_input(&Vec::from_iter(line.split(' ')), input);
        assert!(refused.code == code && refused.err.contains(remedy), "{line}: {refused:?}");
    }
    assert_eq!((texts(&cluster, "a"), records(&cluster, "audit ls")), (vec![json!("one")], Vec::new()));
}
