//! L1: a fully healed cluster is available: every request of the auditor succeeds.
//!
//! Raft paper, section 2: a cluster is available as long as a majority of its servers are running and can reach each other and
//! the clients. Requests sent while only a quorum is healed must succeed too, and are reported as L2.

use crate::check::Finding;
use crate::check::final_reads::{self, AUDITOR};
use crate::history::{Operation, Outcome};

pub(super) fn check(operations: &[Operation]) -> Result<(), Finding> {
    let is_served = |operation: &Operation| operation.client != AUDITOR || matches!(operation.outcome, Outcome::Ok(_));
    match operations.iter().find(|operation| !is_served(operation)) {
        None => Ok(()),
        Some(operation) if final_reads::is_quorum_probe(operation) => {
            Err(("L2", format!("a connected quorum failed to serve a request: {operation:?}")))
        }
        Some(operation) => Err(("L1", format!("a healed cluster failed to serve a request: {operation:?}"))),
    }
}
