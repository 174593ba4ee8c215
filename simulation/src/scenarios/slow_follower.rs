//! Each change of the leader makes consensus wait for a follower's slow disk, and what came meanwhile is applied before it has told how
//! far its log goes. No entry may be told to be applied beyond that (R7).

use std::time::Duration;

use super::{Scenario, busy, step, step_millis};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow-follower",
    steps: "the leadership of two shards is handed over twelve times in a row, and for the first 7 s a node's syncs take up to 300 ms",
    shape: |plan| {
        let slow = step(3, 7, Fault::SlowDisk { who: Who::Node(2), sync_max: Duration::from_millis(300) });
        let hand_overs = (0..12).map(|count| step_millis(3_000 + 300 * count, 0, Fault::HandOver));
        Plan {
            nodes: 3,
            shards: 2,
            load: busy(plan.load),
            faults: std::iter::once(slow).chain(hand_overs).collect(),
            faults_end: Duration::from_secs(30),
            ..plan
        }
    },
};
