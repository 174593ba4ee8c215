//! The leader's links bring everything, and later than a heartbeat is waited for: it has no lease and refuses writes, while its followers
//! hear it and elect nobody. It must make way (decision 32).

use std::time::Duration;

use super::Scenario;
use crate::fault::{Fault, Who};
use crate::plan::{Load, Plan};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow-leader",
    steps: "messages from and to the leader of shard 0 take up to 375 ms, from the tenth second on and until the others have served",
    shape: |plan| Plan {
        // Such links are slower than the default heartbeat, and not than a try.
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
    fn a_leader_behind_slow_links_falls_silent_and_the_others_serve() {
        let report = crate::run(SCENARIO.plan(Plan::draw_of(1, 3)), crate::Detail::Lines).expect("worlds repeat here");
        assert_eq!(report.violation, None);
        assert!(report.chronicle.marks["silent behind slow links"] > 0);
    }
}
