//! A leader with a stalled disk may believe that it leads long after it was replaced, while a stuck command holds its only
//! permit. The clients that it rejects must look for the new leader instead of retrying there (L2).

use std::time::Duration;

use super::Scenario;
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "full-leader",
    steps: "nodes admit one command at a time, 16 sessions never pause, and the leader's disk stalls until the others have \
     served requests",
    shape: |plan| Plan {
        nodes: 3,
        shards: 1,
        permits: Some(1),
        // Makes the election slow enough that new clients find the old leader.
        timing_factor: 4,
        load: Load {
            clients: 4,
            sessions: 4,
            pause_max: Duration::ZERO,
            deadline: Duration::from_secs(60),
            padding_max: 16,
            ..plan.load
        },
        faults_end: Duration::from_secs(5),
        remainder: vec![Fault::StuckDisk { who: Who::Leader(0) }],
        ..plan
    },
};
