//! `cairn demo` as users run it: from any directory, with no setup.

use crate::support;

#[test]
fn demo_prints_its_summary_and_exits_with_0() {
    check_demo(&[], 1);
}

#[test]
fn demo_runs_on_several_shards() {
    check_demo(&["--shards", "2"], 2);
}

fn check_demo(arguments: &[&str], shards: u16) {
    let elsewhere = tempfile::tempdir().expect("a temporary directory");
    let mut demo = support::cairn();
    demo.arg("demo").args(arguments).current_dir(elsewhere.path()).env_remove("TMPDIR");
    let ended: support::RunResult = demo.output().expect("the binary runs").into();
    assert_eq!(ended.code, 0, "{ended:?}");
    assert!(ended.out.contains(&format!(", {shards} shard(s), files in")), "{}", ended.out);
    let last = ended.out.lines().last().expect("the demo prints output");
    let words: Vec<_> = last.split(' ').collect();
    assert_eq!(words[..2], ["demo:", "ok:"], "{last}");
    let events: u64 = words[2].parse().expect("a number of events");
    let gap: u64 = words[words.len() - 2].parse().expect("a gap in milliseconds");
    assert_eq!(last, format!("demo: ok: {events} events acknowledged, 0 lost, 2 leaders killed, longest gap {gap} ms"));
    assert_eq!(events, include_str!("../../data/sample.jsonl").lines().count() as u64);
    assert!(ended.out.contains("killed node"), "progress is shown: {}", ended.out);
    // If `/var/tmp` is not writable, the demo falls back to another directory.
    if tempfile::tempdir_in("/var/tmp").is_ok() {
        assert!(ended.out.contains("files in /var/tmp/cairn-demo-"), "the files are on a real disk: {}", ended.out);
    }
}

#[test]
fn failed_demo_exits_with_1_and_reports_the_cause() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let file = temporary.path().join("wrong.jsonl");
    std::fs::write(&file, "{}\n").expect("the directory is writable");
    let ended: support::RunResult = support::cairn()
        .args(["demo", "--dir"])
        .arg(temporary.path().join("cluster"))
        .arg("--file")
        .arg(&file)
        .env("TMPDIR", temporary.path())
        .output()
        .expect("the binary runs")
        .into();
    // Outside the demo, an invalid line exits with 3.
    assert_eq!(ended.code, 1, "{ended:?}");
    assert!(ended.err.contains("demo: failed") && ended.err.contains("line 1"), "{}", ended.err);
    let mut left: Vec<_> =
        std::fs::read_dir(temporary.path()).expect("it exists").map(|entry| entry.expect("a name").file_name()).collect();
    left.sort();
    assert_eq!(left, ["wrong.jsonl"], "no files are left behind");
}
