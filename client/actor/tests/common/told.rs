//! What the kit has measured is shown, also by a test that passes (contract 7.21); and what it is told of Cairn.

use std::io::Write;

use cairn_actor::tck::{Effort, Report};
use cairn_client::Payload;

/// More than an atomic write may have, and more than metadata may have.
pub fn too_large() -> Payload {
    Payload { bytes: vec![0; 5 * 1024 * 1024].into(), ..Payload::default() }
}

/// What is asked of real nodes in a case: with `--release` all that the contract asks for, else a fifth of the events in the time that is meant
/// for all. How long thousands of syncs in a row take is up to the machine: their mean stands in the report beside the bar.
#[allow(dead_code, reason = "not every program has real nodes")]
pub fn effort_of_nodes(case: &str, keep_files: bool) -> Effort {
    let whole = Effort::default();
    let effort = if cfg!(debug_assertions) { Effort { events: 2_000, rounds: 2, ..whole } } else { whole };
    let waits_for_each_sync = keep_files && case.starts_with("events_persisted") && !case.contains("without_waiting");
    if waits_for_each_sync { Effort { round_time_max: whole.case_time_max, ..effort } } else { effort }
}

/// Fails unless every case was run, and holds.
pub fn assert_passed(subject: &str, report: &Report) {
    assert!(report.is_passed() && report.skipped() == 0, "{subject}:\n{report}");
    let build = if cfg!(debug_assertions) { ", in a build that is not optimised" } else { "" };
    // What `println!` prints the test harness keeps to itself.
    writeln!(std::io::stdout(), "{subject}{build}:\n{report}").expect("is written");
}
