//! A follower comes back with an older copy of its files, and lacks what it has acknowledged. It is the one that must stop, and not its
//! leader (decision 19).

use std::time::Duration;

use super::{Scenario, busy, step};
use crate::fault::{Fault, Loss, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "old-files",
    steps: "a follower comes back with the files that it had some time before, and a spare machine takes its place",
    shape: |plan| Plan {
        spares: 1,
        fjall: false,
        load: busy(plan.load),
        faults: vec![step(4, 1, Fault::Loss { who: Who::Follower(0), loss: Loss::Old })],
        faults_end: Duration::from_secs(15),
        ..plan
    },
};
