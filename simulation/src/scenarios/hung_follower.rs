//! The leader gives up its stream of entries to a follower whose disk hangs and begins another one, again and again. What the older ones
//! had taken must not be missing in the last one: the follower comes to the end of the log (L1).

use std::time::Duration;

use super::{Scenario, large, step};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-follower",
    steps: "a follower's disk hangs for 6 s amid large writes",
    shape: |plan| Plan {
        nodes: 3,
        shards: 1,
        load: large(plan.load),
        faults: vec![step(4, 6, Fault::StuckDisk { who: Who::Follower(0) })],
        faults_end: Duration::from_secs(10),
        ..plan
    },
};
