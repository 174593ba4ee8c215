//! The entries that the followers lack are only on the leader's disk, which stalls. No fsync is pending and heartbeats succeed,
//! but replication cannot progress. The leader must suspend its heartbeats (L2).

use std::time::Duration;

use super::{Scenario, large, step};
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-before-sending",
    steps: "both followers lose power during large writes, and the leader's disk stalls permanently before they restart",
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
