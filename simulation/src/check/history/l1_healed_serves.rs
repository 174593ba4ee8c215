//! L1: a cluster that is whole serves: whatever the auditor asks is answered.
//!
//! Raft, section 2: a cluster is available as long as a majority of its servers run and reach each other and clients. What it asks while only
//! a quorum is healed must be answered too, and is L2.

use crate::check::final_reads::{self, AUDITOR};
use crate::history::{Operation, Outcome};

pub(super) fn check(operations: &[Operation]) -> Result<(), (&'static str, String)> {
    let is_served = |operation: &Operation| operation.client != AUDITOR || matches!(operation.outcome, Outcome::Ok(_));
    match operations.iter().find(|operation| !is_served(operation)) {
        None => Ok(()),
        Some(operation) if final_reads::is_of_witness(operation) => {
            Err(("L2", format!("a connected quorum does not serve: {operation:?}")))
        }
        Some(operation) => Err(("L1", format!("a healed cluster does not serve: {operation:?}"))),
    }
}
