//! What the kit has measured is shown, also by a test that passes (contract 7.21); and what it is told of Cairn.

use std::io::Write;
use std::time::Duration;

use cairn_actor::tck::{self, Effort, Report};
use cairn_client::Payload;

/// More than an atomic write may have, and more than metadata may have.
pub fn too_large() -> Payload {
    Payload { bytes: vec![0; 5 * 1024 * 1024].into(), ..Payload::default() }
}

/// What is asked of real nodes in a case: with `--release` all that the contract asks for, else all its events, in two rounds that may take three
/// times as long. How long thousands of syncs in a row take is up to the machine: their mean stands in the report beside the bar. The contract lets one
/// actor's persists, one after the other, have more time where a cluster needs it (2.2, JP2). Without optimisation and beside other tests, three
/// nodes were seen to need 10 ms an event for those, and 1 ms in the slowest of the other cases.
#[allow(dead_code, reason = "not every program has real nodes")]
pub fn effort_of_nodes(case: &str, keep_files: bool) -> Effort {
    let whole = Effort::default();
    let effort =
        if cfg!(debug_assertions) { Effort { rounds: 2, round_time_max: 3 * whole.round_time_max, ..whole } } else { whole };
    let (in_a_row, others) = if cfg!(debug_assertions) { (12, 2) } else { (2, 1) };
    let times_as_long = match case {
        _ if !keep_files => 1,
        "events_persisted_one_after_the_other_come_in_time" => in_a_row,
        _ if case.starts_with("events_persisted") && !case.contains("without_waiting") => others,
        _ => 1,
    };
    let effort = Effort { round_time_max: effort.round_time_max * times_as_long, ..effort };
    Effort { case_time_max: effort.case_time_max + time_of_rounds(case, effort), ..effort }
}

/// What the rounds of a case may take together, if it has some: no bound of the whole case may cut them short.
#[allow(dead_code, reason = "not every program has real nodes")]
pub fn time_of_rounds(case: &str, effort: Effort) -> Duration {
    let has_rounds = tck::performance_cases().iter().any(|timed| timed.name == case);
    if has_rounds { effort.round_time_max * effort.rounds } else { Duration::ZERO }
}

/// Fails unless every case was run, and holds.
pub fn assert_passed(subject: &str, report: &Report) {
    assert!(report.is_passed() && report.skipped() == 0, "{subject}:\n{report}");
    let build = if cfg!(debug_assertions) { ", in a build that is not optimised" } else { "" };
    // What `println!` prints the test harness keeps to itself.
    writeln!(std::io::stdout(), "{subject}{build}:\n{report}").expect("is written");
}
