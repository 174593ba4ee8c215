//! Disks are nearly full until the end of the fault phase. The leader learns only later that space is free again, and rejects
//! writes until then. It must not report itself ready meanwhile (L2).

use std::time::Duration;

use super::{Scenario, busy, step};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "freed-at-last",
    steps: "three of four followers have nearly full disks until the faults heal, while the fourth does not respond",
    shape: |plan| {
        let full = |node| step(4, 10, Fault::FullDisk { who: Who::Node(node), bytes: 15_000 });
        // The leader queries all followers concurrently and waits for the last response.
        let unreachable = step(6, 10, Fault::Hold { who: Who::Node(5) });
        let faults = vec![full(2), full(3), full(4), unreachable];
        Plan { nodes: 5, shards: 1, load: busy(plan.load), faults, faults_end: Duration::from_secs(9), ..plan }
    },
};
