//! History checkers: one property per file, stated in the file's first line.
//!
//! Each checker reads the indexed history and describes the first violation, naming the operations involved. Most run in linear
//! time.

mod counting;
mod follows;
mod freshness;
mod j01_durability;
mod j02_atomicity;
mod j03_order;
mod j04_chain;
mod j05_highest_never_decreases;
mod j06_linear_order;
mod j07_one_state;
mod j08_deletion_is_final;
mod j09_refused_never_appears;
mod j10_applied_once;
mod j11_fencing;
mod j12_unknown_is_superseded;
mod j13_independent_entries;
mod j14_replay_bounds;
mod j15_no_cross_talk;
mod l1_healed_serves;
mod l3_deadlines;
pub(crate) mod linearizable;
mod positions;
mod refusals;
mod s1_greatest_within_bounds;
mod s2_last_save_wins;
mod s3_deletions_are_exact;
mod s4_complete_snapshots;
mod s5_independent_deletions;
mod s6_timestamps;
mod s7_snapshot_and_replay;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::check::Finding;
use crate::check::final_reads::{self, AUDITOR};
use crate::check::index::Evidence;
use crate::history::Operation;
use crate::plan::Load;

/// A property's name and its checker, which returns a description of the violation.
pub(crate) type Property = (&'static str, fn(&Evidence<'_>) -> Result<(), String>);

/// All properties that are checked against the client history.
const HISTORY_PROPERTIES: &[Property] = &[
    ("J15", j15_no_cross_talk::check),
    ("J3", j03_order::check),
    ("J14", j14_replay_bounds::check),
    // Before J9 and J10, which a split write also violates as soon as it is retried.
    ("J2", j02_atomicity::check_not_split),
    ("J9", j09_refused_never_appears::check),
    ("J10", j10_applied_once::check),
    ("J12", j12_unknown_is_superseded::check),
    // Before the durability checks, because it names the deletion that caused a loss.
    ("S5", s5_independent_deletions::check),
    ("J1", j01_durability::check),
    ("J2", j02_atomicity::check),
    ("J4", j04_chain::check),
    ("J5", j05_highest_never_decreases::check),
    ("J6", j06_linear_order::check),
    ("J7", j07_one_state::check),
    ("J8", j08_deletion_is_final::check),
    ("J11", j11_fencing::check),
    ("J13", j13_independent_entries::check),
    ("refusals", refusals::check),
    ("positions", positions::check),
    ("follows", follows::check),
    ("freshness", freshness::check),
    ("S4", s4_complete_snapshots::check),
    ("S6", s6_timestamps::check),
    ("S2", s2_last_save_wins::check),
    ("S3", s3_deletions_are_exact::check),
    ("S1", s1_greatest_within_bounds::check),
    ("S7", s7_snapshot_and_replay::check),
];

/// Checks every property.
///
/// # Errors
/// The name of the first violated property and a description of the violation.
pub(crate) fn check_all(evidence: &Evidence<'_>) -> Result<(), Finding> {
    HISTORY_PROPERTIES.iter().try_for_each(|(property, check)| check(evidence).map_err(|what| (*property, what)))
}

/// L3: no operation exceeds its deadline by more than `late_max`. `load` supplies the clients' deadline.
///
/// # Errors
/// The operation that exceeded it.
pub(crate) fn check_deadlines(operations: &[Operation], load: &Load, late_max: Duration) -> Result<(), Finding> {
    let deadline = |operation: &Operation| if operation.client == AUDITOR { final_reads::DEADLINE } else { load.deadline };
    l3_deadlines::check(operations, deadline, late_max).map_err(|what| ("L3", what))
}

/// L1 and L2: a fully healed cluster serves the auditor, and so does a healed quorum.
///
/// # Errors
/// The request that was not served.
pub(crate) fn check_served(operations: &[Operation]) -> Result<(), Finding> {
    l1_healed_serves::check(operations)
}
