//! The leader receives nothing for half of each second. Its connections to the two followers die and are reestablished
//! alternately, so it gets a response every few seconds but can serve only briefly. It must step down (L2).

use std::time::Duration;

use super::{Scenario, step_millis};
use crate::fault::{Cut, Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "flapping-leader",
    steps: "a follower is isolated for 3 s; 1.4 s later the leader loses its incoming traffic for half of each second, until the \
     others have served requests",
    shape: |plan| {
        let millis = Duration::from_millis;
        let load =
            Load { clients: 2, sessions: 2, pause_max: millis(800), attempt_timeout: millis(400), padding_max: 16, ..plan.load };
        Plan {
            nodes: 3,
            shards: 1,
            // Four election timeouts then take about half as long as the keep-alive needs to detect a dead connection.
            timing_factor: 4,
            tick: millis(2),
            latency_max: millis(2),
            fjall: false,
            load,
            // Makes one connection die earlier than the other.
            faults: vec![step_millis(7_200, 3_000, Fault::Partition { who: Who::Follower(0), cut: Cut::Isolate })],
            faults_end: millis(11_600),
            remainder: vec![Fault::Flap { who: Who::Leader(0), cut: Cut::Deaf }],
            ..plan
        }
    },
};
