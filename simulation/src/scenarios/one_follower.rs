//! A leader reaches one follower and can commit nothing. That one hears it and votes for nobody else, although it is a quorum with the
//! two that the leader does not reach. The leader must make way (L2).

use std::time::Duration;

use super::Scenario;
use crate::fault::{Cut, Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "one-follower",
    steps: "of five nodes one is down, and the leader reaches only one of the other three, until those have served",
    shape: |plan| {
        let cut = |other| Fault::Partition { who: Who::Node(1), cut: Cut::Link(other) };
        let remainder = vec![cut(3), cut(4), Fault::Crash { who: Who::Node(5), power_cut: false }];
        Plan { nodes: 5, shards: 1, faults_end: Duration::from_secs(5), remainder, ..plan }
    },
};
