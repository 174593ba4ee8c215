//! A node is paused at the very end of startup, before its Raft core first runs. Its status must not look like that of a node
//! that never voted (R8, R9).

use std::time::Duration;

use super::{Scenario, step_millis};
use crate::fault::{Fault, Who};
use crate::faults::disk::DiskSpeed;
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "paused-start",
    steps: "a follower is killed 40 times, and paused 60 ms after its restart, 2 ms later each time",
    shape: |plan| {
        let (who, millis) = (Who::Node(2), Duration::from_millis);
        let round = |round: u64| {
            let at = 3_000 + 500 * round;
            [
                step_millis(at, 100, Fault::Crash { who, power_cut: false }),
                step_millis(at + 160 + 2 * round, 100, Fault::Pause { who }),
            ]
        };
        Plan {
            nodes: 3,
            shards: 1,
            // Keep startup time nearly constant, so that the pauses hit every tick.
            tick: millis(2),
            disk_speed: DiskSpeed { access_max: millis(1), sync_min: millis(1), sync_max: millis(3) },
            store_delay_chance: 0.0,
            fjall: false,
            faults: (0..40).flat_map(round).collect(),
            faults_end: Duration::from_secs(24),
            ..plan
        }
    },
};
