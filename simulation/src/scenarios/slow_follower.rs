//! Each leader change makes Raft wait for a follower's slow disk. Entries that arrive meanwhile are applied before the follower
//! publishes its last log index. The reported applied index must never exceed it (R7).

use std::time::Duration;

use super::{Scenario, busy, step, step_millis};
use crate::fault::{Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow-follower",
    steps: "leadership of two shards is transferred 12 times in a row, and one node's fsyncs take up to 300 ms for the first 7 s",
    shape: |plan| {
        let slow = step(3, 7, Fault::SlowDisk { who: Who::Node(2), sync_max: Duration::from_millis(300) });
        let transfers = (0..12).map(|count| step_millis(3_000 + 300 * count, 0, Fault::HandOver));
        Plan {
            nodes: 3,
            shards: 2,
            load: busy(plan.load),
            faults: std::iter::once(slow).chain(transfers).collect(),
            faults_end: Duration::from_secs(30),
            ..plan
        }
    },
};
