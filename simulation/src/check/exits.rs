//! Exit check (the property `giving up`): a node exits only because of an injected fault, and its error names that fault.
//!
//! A fatal error stops the node, and its supervisor restarts it. No other property would notice a node that stops without cause.

use crate::machine::{ExitReason, Machine};
use crate::simulator::losses::reports_corruption;
use crate::simulator::{Simulator, Violation};

/// The error text of an injected flush failure.
pub(crate) const FAILED_FLUSH_TEXT: &str = "simulated power loss";
/// The error texts of all injected I/O failures.
const FAILED_CALL_TEXTS: [&str; 2] = ["injected", FAILED_FLUSH_TEXT];
/// The error text of a full disk. It does not always justify an exit: it may come from a peer, or from a call that must be
/// retried.
const FULL_DISK_TEXT: &str = "no storage space";

impl Simulator {
    /// Checks the reason for a node's exit. R18 checks whether reported corruption is real.
    pub(crate) fn check_reason(&self, machine: &Machine, ended: &ExitReason) -> Result<(), Violation> {
        let (ExitReason::NotStarted(why) | ExitReason::Failed(why)) = ended else { return Ok(()) };
        if names_failed_call(why, machine.disk().had_fatal_enospc())
            || reports_corruption(why)
            || self.has_other_files(machine.id())
        {
            return Ok(());
        }
        Err(self.violation("giving up", format!("{} exited for a reason that no injected fault explains: {why}", machine.host())))
    }
}

fn names_failed_call(why: &str, had_fatal_enospc: bool) -> bool {
    FAILED_CALL_TEXTS.iter().any(|name| why.contains(name)) || had_fatal_enospc && why.contains(FULL_DISK_TEXT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[test]
    fn full_disk_justifies_an_exit_only_on_the_node_that_ran_out_of_space() {
        let why = std::io::Error::from(std::io::ErrorKind::StorageFull).to_string();
        assert_eq!([true, false].map(|had_fatal_enospc| names_failed_call(&why, had_fatal_enospc)), [true, false]);
        assert!(!names_failed_call("something else", true));
    }

    #[test]
    fn exit_without_an_injected_fault_is_a_violation() {
        // These settings are invalid, so no node starts.
        let plan = Plan { memtable_bytes: 0, ..Plan::generate_with_nodes(1, 3) };
        let violation = crate::simulator::report_of(plan).violation.expect("the run fails");
        assert_eq!(violation.property, "giving up");
        assert!(violation.what.contains("memtable_bytes"), "{}", violation.what);
    }
}
