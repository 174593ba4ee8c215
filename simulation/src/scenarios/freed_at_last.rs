//! Disks are nearly full until the very end of the faults: the leader learns only later that they have room again, and until then it
//! refuses writes. It must not say that it is ready meanwhile (L2).

use std::time::Duration;

use super::{Scenario, busy, step};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "freed-at-last",
    steps: "three of four followers have nearly no room and get it back at the healing, while the fourth answers nobody",
    shape: |plan| {
        let full = |node| step(4, 10, Fault::FullDisk { who: Who::Node(node), bytes: 15_000 });
        // The leader asks all of them at once, and waits for the last answer.
        let silent = step(6, 10, Fault::Hold { who: Who::Node(5) });
        let faults = vec![full(2), full(3), full(4), silent];
        Plan { nodes: 5, shards: 1, load: busy(plan.load), faults, faults_end: Duration::from_secs(9), ..plan }
    },
};
