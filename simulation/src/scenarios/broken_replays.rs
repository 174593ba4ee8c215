//! Connections break during long replays while their journals receive writes and deletions. A resumed replay must return the
//! state in which it started (J7).

use std::time::Duration;

use super::{Scenario, large, step_millis};
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "broken-replays",
    steps: "all clients work on two journals with large events, and the leader's connections are reset every 250 ms for 15 s",
    shape: |plan| {
        let reset = Fault::Reset { who: Who::Leader(0), bytes_sent_max: 2_000 };
        Plan {
            nodes: 3,
            shards: 1,
            load: Load { journals: 2, ..large(plan.load) },
            faults: (5_000..20_000).step_by(250).map(|at| step_millis(at, 0, reset)).collect(),
            faults_end: Duration::from_secs(20),
            ..plan
        }
    },
};
