//! A leader's disk stalls while there are no writes, and every new request starts with a state store read. No fsync is pending
//! and no follower gets ahead. The leader must still transfer leadership (L2).

use std::time::Duration;

use super::{Scenario, busy};
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "hung-tables",
    steps: "the only client is disconnected and the leader's disk stalls, until a new client has been served",
    shape: |plan| Plan {
        nodes: 5,
        shards: 1,
        load: Load { clients: 1, ..busy(plan.load) },
        faults_end: Duration::from_secs(4),
        remainder: vec![Fault::ClientCutOff { client: 1 }, Fault::StuckDisk { who: Who::Leader(0) }],
        ..plan
    },
};
