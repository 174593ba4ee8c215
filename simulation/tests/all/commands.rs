//! End-to-end tests of `cargo simulate`.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

fn simulate(arguments: &[&str]) -> Output {
    Command::new(std::env::var_os("CARGO_BIN_EXE_cairn-simulation").expect("Cargo sets it"))
        .args(arguments)
        .output()
        .expect("starts")
}

#[test]
fn run_tries_recorded_failures_first_and_removes_those_that_pass() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("failures");
    std::fs::write(&file, "{\"seed\":5,\"scenario\":\"all-down\"}\n").expect("writes");
    let name = file.to_str().expect("a plain name");
    let output = simulate(&["run", "--seeds", "1", "--from", "5", "--scenario", "leader-isolated", "--failures", name]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("running 1 previously failing seeds first") && text.contains("2, 0 with a violation"), "{text}");
    for fault in ["partition 4", "all down 3"] {
        assert!(text.contains(fault), "{fault} is missing: {text}");
    }
    assert_eq!(std::fs::read_to_string(&file).expect("is there"), "");
}

/// A leader learns that its followers have free space again a few seconds late, and rejects writes until then.
#[test]
fn cluster_accepts_writes_as_soon_as_no_node_reports_read_only() {
    let output = simulate(&["replay", "--seed", "1", "--scenario", "freed-at-last"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("full disk 3"), "{text}");
}

#[test]
fn invalid_options_are_an_error_not_a_violation() {
    for (arguments, expected) in [(["run", "--nodes", "4"], "3, 5 or 7"), (["run", "--scenario", "none"], "all-down")] {
        let output = simulate(&arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}

#[test]
fn closed_stdout_ends_a_trace_silently() {
    let mut command = Command::new(std::env::var_os("CARGO_BIN_EXE_cairn-simulation").expect("Cargo sets it"));
    command.args(["replay", "--seed", "1", "--trace"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("is piped")).read_line(&mut line).expect("prints");
    let output = child.wait_with_output().expect("ends");
    assert!(!line.is_empty());
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(2), ""));
}
