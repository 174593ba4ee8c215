//! R18: a node that finds its files corrupt, or belonging to another node, does not run. It does not vote, acknowledge or serve.
//!
//! Alagappan et al., "Protocol-aware recovery for consensus-based storage": a node that continues with a log shortened by
//! corruption may vote for a candidate that lacks committed entries. `r18_no_write_after_io_error` covers the other half of R18,
//! I/O errors.

use crate::fault::Loss;

/// Describes the violation, if any, of a node that is running after `loss`. A wiped node must not serve. A node with foreign
/// files, or one that has reported corruption, must not even start, because any running node may vote.
pub(crate) fn wrong_to_run(loss: Loss, has_reported: bool, serves: bool) -> Option<&'static str> {
    match loss {
        Loss::Foreign => Some("started with another node's files"),
        Loss::Wiped if serves => Some("was wiped and serves under its old identity"),
        _ if has_reported => Some("reported corrupt files but is running with them"),
        Loss::Wiped | Loss::Old | Loss::OldFile | Loss::Tables | Loss::Flipped | Loss::Truncated => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_reported_corruption_must_not_run_with_the_same_files() {
        for loss in [Loss::Old, Loss::OldFile, Loss::Flipped, Loss::Truncated] {
            assert!(wrong_to_run(loss, true, false).is_some(), "{loss:?}");
            assert_eq!(wrong_to_run(loss, false, true), None, "{loss:?}: the data that it needs may be intact");
        }
    }
}
