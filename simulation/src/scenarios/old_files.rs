//! A follower restarts with a stale copy of its files, and lacks entries that it has acknowledged. The follower must stop, not
//! its leader.

use std::time::Duration;

use super::{Scenario, busy, step};
use crate::fault::{Fault, Loss, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "old-files",
    steps: "a follower restarts with a stale copy of its files, and a spare node replaces it",
    shape: |plan| Plan {
        spares: 1,
        fjall: false,
        load: busy(plan.load),
        faults: vec![step(4, 1, Fault::Loss { who: Who::Follower(0), loss: Loss::Old })],
        faults_end: Duration::from_secs(15),
        ..plan
    },
};
