//! A leader reaches only one follower and cannot commit. That follower receives its heartbeats and so refuses to vote, although
//! it forms a quorum with the two nodes that the leader cannot reach. The leader must step down (L2).

use std::time::Duration;

use super::Scenario;
use crate::fault::{Cut, Fault, Who};
use crate::plan::Plan;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "one-follower",
    steps: "one of five nodes is down and the leader reaches only one of the other three, until those have served requests",
    shape: |plan| {
        let cut = |other| Fault::Partition { who: Who::Node(1), cut: Cut::Link(other) };
        let remainder = vec![cut(3), cut(4), Fault::Crash { who: Who::Node(5), power_cut: false }];
        Plan { nodes: 5, shards: 1, faults_end: Duration::from_secs(5), remainder, ..plan }
    },
};
