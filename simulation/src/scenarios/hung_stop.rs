//! A node that shuts down while its disk is stalled times out waiting for its Raft core. The disk resumes just then, and the core
//! exits while peers are still sending to it. Nothing may panic.

use std::time::Duration;

use super::{Scenario, step, step_millis};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-stop",
    steps: "the leader shuts down while its disk is stalled, and the disk resumes 50 ms after the wait for the Raft core has \
     timed out",
    shape: |plan| {
        let who = Who::Node(1);
        // Shutdown waits 10 s for the state store, and 1 s more for the core.
        let faults = vec![step_millis(4_000, 12_050, Fault::StuckDisk { who }), step(5, 0, Fault::Stop { who })];
        Plan { nodes: 3, shards: 1, faults, faults_end: Duration::from_secs(20), ..plan }
    },
};
