//! All nodes go down simultaneously during writes: killed once, then twice by a power failure, which loses unsynced data on every
//! node.

use super::{Scenario, step};
use crate::fault::Fault;
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "all-down",
    steps: "all nodes are killed simultaneously and restart after 3 s; later they all lose power twice",
    shape: |plan| {
        let steps = [(10, 3, false), (25, 3, true), (40, 6, true)];
        Plan { faults: steps.map(|(at, lasts, power_cut)| step(at, lasts, Fault::CrashAll { power_cut })).to_vec(), ..plan }
    },
};
