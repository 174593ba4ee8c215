//! Forwarded commands reach their leader only after it was replaced and elected again. Later commands of the same pipelines are
//! in the log by then, so it must reject them (F2).

use std::time::Duration;

use super::{Scenario, step};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "late-forwarding",
    steps: "four times, commands that are forwarded to the leader are delayed while leadership moves away and back",
    shape: |plan| {
        let faults = [4, 8, 12, 16].map(|at| step(at, 3, Fault::LateForwarding { who: Who::Leader(0) })).into();
        Plan { shards: 1, faults, faults_end: Duration::from_secs(20), ..plan }
    },
};
