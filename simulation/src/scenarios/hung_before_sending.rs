//! What the followers lack is on the leader's disk alone, and that hangs. Nothing waits to be synced, heartbeats are answered, and nobody
//! can get ahead. The leader must fall silent (L2, decision 31).

use std::time::Duration;

use super::{Scenario, large, step};
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-before-sending",
    steps: "both followers lose their power amid large writes, and before they are back the leader's disk hangs for good",
    shape: |plan| {
        let down = |node| step(5, 3, Fault::Crash { who: Who::Node(node), power_cut: true });
        Plan {
            nodes: 3,
            shards: 1,
            log_cache_bytes: 32 * 1024,
            load: Load { clients: 4, sessions: 4, ..large(plan.load) },
            faults: vec![down(2), down(3), step(7, 60, Fault::StuckDisk { who: Who::Node(1) })],
            faults_end: Duration::from_secs(10),
            ..plan
        }
    },
};
