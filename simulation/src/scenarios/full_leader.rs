//! A leader whose disk hangs may believe that it leads long after another one does, with a command that takes all the room that it has.
//! Whom it turns away must look for the other one, and not come again (L2).

use std::time::Duration;

use super::Scenario;
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "full-leader",
    steps: "nodes take one command at a time, sixteen sessions never pause, and the leader's disk hangs until the others have served",
    shape: |plan| Plan {
        nodes: 3,
        shards: 1,
        places: Some(1),
        // The election takes so long that whoever comes new finds the old leader.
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
