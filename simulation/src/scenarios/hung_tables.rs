//! A leader's disk hangs while nothing is written, and whoever comes begins with a read of its tables: no sync waits, and no follower
//! gets ahead. It must hand over all the same (L2, decision 33).

use std::time::Duration;

use super::{Scenario, busy};
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-tables",
    steps: "the only client is cut off and the leader's disk hangs, until a new client was served",
    shape: |plan| Plan {
        nodes: 5,
        shards: 1,
        load: Load { clients: 1, ..busy(plan.load) },
        faults_end: Duration::from_secs(4),
        remainder: vec![Fault::ClientCutOff { client: 1 }, Fault::StuckDisk { who: Who::Leader(0) }],
        ..plan
    },
};
