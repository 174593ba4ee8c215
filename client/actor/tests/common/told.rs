//! What the kit has measured is shown, also by a test that passes (contract 7.21).

use std::io::Write;

use cairn_actor::tck::Report;

/// Fails unless every case was run, and holds.
pub fn assert_passed(subject: &str, report: &Report) {
    assert!(report.is_passed() && report.skipped() == 0, "{subject}:\n{report}");
    let build = if cfg!(debug_assertions) { ", in a build that is not optimised" } else { "" };
    // What `println!` prints the test harness keeps to itself.
    writeln!(std::io::stdout(), "{subject}{build}:\n{report}").expect("is written");
}
