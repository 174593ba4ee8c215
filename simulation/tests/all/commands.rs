//! `cargo simulate` as it is typed.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

fn simulate(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_cairn-simulation")).args(arguments).output().expect("starts")
}

#[test]
fn a_run_tries_the_worlds_of_the_file_first_and_forgets_those_that_are_whole() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("failures");
    std::fs::write(&file, "{\"seed\":5,\"scenario\":\"all-down\"}\n").expect("writes");
    let name = file.to_str().expect("a plain name");
    let output = simulate(&["run", "--seeds", "1", "--from", "5", "--scenario", "leader-isolated", "--failures", name]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("first 1 that broke something before") && text.contains("2, 0 with a violation"), "{text}");
    for fault in ["partition 4", "all down 3"] {
        assert!(text.contains(fault), "{fault} is missing: {text}");
    }
    assert_eq!(std::fs::read_to_string(&file).expect("is there"), "");
}

/// A leader learns some seconds later than the others' disks that they have room again, and refuses writes until then.
#[test]
fn a_cluster_whose_disks_were_freed_at_last_takes_writes_as_soon_as_nobody_says_otherwise() {
    let output = simulate(&["replay", "--seed", "1", "--scenario", "freed-at-last"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("full disk 3"), "{text}");
}

#[test]
fn what_cannot_be_run_is_an_error_and_no_violation() {
    for (arguments, said) in [(["run", "--nodes", "4"], "3, 5 or 7"), (["run", "--scenario", "none"], "all-down")] {
        let output = simulate(&arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(said), "{output:?}");
    }
}

#[test]
fn a_trace_that_nobody_reads_to_its_end_ends_in_silence() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cairn-simulation"));
    command.args(["replay", "--seed", "1", "--trace"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("is piped")).read_line(&mut line).expect("prints");
    let output = child.wait_with_output().expect("ends");
    assert!(!line.is_empty());
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(2), ""));
}
