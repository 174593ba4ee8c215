//! The leader hears nobody for half of each second. Its connections die, and are made anew to one follower and to the other in turn: it
//! is answered every few seconds, and can serve only for moments. It must make way (L2, decision 34).

use std::time::Duration;

use super::{Scenario, step_millis};
use crate::fault::{Cut, Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "flapping-leader",
    steps: "a follower is cut off for 3 s, and 1.4 s later the leader turns deaf for half of each second, until the others have served",
    shape: |plan| {
        let millis = Duration::from_millis;
        let load =
            Load { clients: 2, sessions: 2, pause_max: millis(800), attempt_timeout: millis(400), padding_max: 16, ..plan.load };
        Plan {
            nodes: 3,
            shards: 1,
            // Four elections take about half as long as a keep-alive needs to find a dead connection.
            timing_factor: 4,
            tick: millis(2),
            latency_max: millis(2),
            fjall: false,
            load,
            // One connection dies so much earlier than the other.
            faults: vec![step_millis(7_200, 3_000, Fault::Partition { who: Who::Follower(0), cut: Cut::Isolate })],
            faults_end: millis(11_600),
            remainder: vec![Fault::Flap { who: Who::Leader(0), cut: Cut::Deaf }],
            ..plan
        }
    },
};
