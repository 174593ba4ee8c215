//! The leader's links deliver everything, but later than the heartbeat timeout. It has no lease and rejects writes, while its
//! followers still hear it and start no election. It must step down.

use std::time::Duration;

use super::Scenario;
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow-leader",
    steps: "from 10 s on, messages to and from the leader of shard 0 take up to 375 ms, until the others have served requests",
    shape: |plan| Plan {
        // The links are then slower than the heartbeat timeout, but faster than the attempt timeout.
        timing_factor: 1,
        load: Load { attempt_timeout: Duration::from_secs(3), ..plan.load },
        faults_end: Duration::from_secs(10),
        remainder: vec![Fault::SlowLinks { who: Who::Leader(0), latency_max: Duration::from_millis(375) }],
        ..plan
    },
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_behind_slow_links_steps_down_and_the_others_serve() {
        let report = crate::simulator::report_of(SCENARIO.plan(Plan::generate_with_nodes(1, 3)));
        assert_eq!(report.violation, None);
        assert!(report.log.marks["heartbeats suspended behind slow links"] > 0);
    }
}
