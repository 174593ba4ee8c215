//! The leader repeatedly times out and reopens its append stream to a follower whose disk is stalled. The last stream must not
//! omit entries that the earlier ones had taken, so the follower must catch up (L1).

use std::time::Duration;

use super::{Scenario, large, step};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-follower",
    steps: "a follower's disk stalls for 6 s during large writes",
    shape: |plan| Plan {
        nodes: 3,
        shards: 1,
        load: large(plan.load),
        faults: vec![step(4, 6, Fault::StuckDisk { who: Who::Follower(0) })],
        faults_end: Duration::from_secs(10),
        ..plan
    },
};
