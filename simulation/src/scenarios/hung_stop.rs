//! A node that stops while its disk hangs gives up waiting for its core. The disk goes on just then, and the core ends while peers still
//! talk to it: nothing may panic.

use std::time::Duration;

use super::{Scenario, step, step_millis};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-stop",
    steps: "the leader is stopped while its disk hangs, and the disk goes on 50 ms after the stop has given up on the core",
    shape: |plan| {
        let who = Who::Node(1);
        // A stop waits ten seconds for the tables, and one more for the core.
        let faults = vec![step_millis(4_000, 12_050, Fault::StuckDisk { who }), step(5, 0, Fault::Stop { who })];
        Plan { nodes: 3, shards: 1, faults, faults_end: Duration::from_secs(20), ..plan }
    },
};
