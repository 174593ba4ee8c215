//! The leader is repeatedly isolated during writes: three times for long enough that another is elected, and once for less.

use super::{Scenario, step};
use crate::fault::{Cut, Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "leader-isolated",
    steps: "the leader of shard 0 is isolated from all nodes and clients during writes, for 8 s, 8 s, 1 s and 12 s",
    shape: |plan| {
        let fault = Fault::Partition { who: Who::Leader(0), cut: Cut::Isolate };
        Plan { faults: [(5, 8), (18, 8), (31, 1), (38, 12)].map(|(at, lasts)| step(at, lasts, fault)).to_vec(), ..plan }
    },
};
