//! Shared TCK setup: Cairn's limits and time budgets, and printing the measurements even when a test passes.

use std::io::Write;
use std::time::Duration;

use cairn_actor::tck::{self, Effort, Report};
use cairn_client::Payload;

/// A payload that exceeds the size limits for both atomic writes and metadata.
pub fn oversized_payload() -> Payload {
    Payload { bytes: vec![0; 5 * 1024 * 1024].into(), ..Payload::default() }
}

/// The workload and time limits for a case on real nodes.
///
/// Release builds use the TCK's defaults. Debug builds write the same number of events, in two rounds with three times the time
/// limit. On disk, the limits are raised further, because the time for thousands of sequential syncs depends on the machine; the
/// report shows their mean next to the limit. In a debug build with other tests running, three nodes took 10 ms per event for
/// sequential persists, and 1 ms in the slowest other case.
#[allow(dead_code, reason = "not every test binary uses real nodes")]
pub fn effort_for_nodes(case: &str, keep_files: bool) -> Effort {
    let defaults = Effort::default();
    let effort = if cfg!(debug_assertions) {
        Effort { rounds: 2, round_time_max: 3 * defaults.round_time_max, ..defaults }
    } else {
        defaults
    };
    let (sequential, others) = if cfg!(debug_assertions) { (12, 2) } else { (2, 1) };
    let factor = match case {
        _ if !keep_files => 1,
        "persist_meets_the_time_limit" => sequential,
        _ if case.starts_with("persist_") && !case.contains("async") => others,
        _ => 1,
    };
    let effort = Effort { round_time_max: effort.round_time_max * factor, ..effort };
    Effort { case_time_max: effort.case_time_max + rounds_time_limit(case, effort), ..effort }
}

/// The total time limit of a case's rounds, or zero if it has none. The case timeout must allow for it.
#[allow(dead_code, reason = "not every test binary uses real nodes")]
pub fn rounds_time_limit(case: &str, effort: Effort) -> Duration {
    let has_rounds = tck::performance_cases().iter().any(|timed| timed.name == case);
    if has_rounds { effort.round_time_max * effort.rounds } else { Duration::ZERO }
}

/// Asserts that every case ran and passed, and prints the report.
pub fn assert_passed(subject: &str, report: &Report) {
    assert!(report.is_passed() && report.skipped() == 0, "{subject}:\n{report}");
    let build = if cfg!(debug_assertions) { ", in a debug build" } else { "" };
    // The test harness captures `println!`, so write to stdout directly.
    writeln!(std::io::stdout(), "{subject}{build}:\n{report}").expect("stdout is writable");
}
