//! Named scenarios: fixed fault schedules instead of random ones, one per file.
//!
//! A scenario injects no other faults, except in the final phase where a quorum must serve requests. That phase runs without the
//! leader of shard 0, unless the scenario specifies other faults for it. The cluster configuration and the workload still come
//! from the seed, unless the scenario overrides them. Node 1 leads shard 0 until a fault hits it.
//!
//! Every product bug that the swarm finds gets a scenario here, which must fail on one of its first eight seeds when the fix is
//! removed. If a plan cannot express the steps, a test covers the bug instead: in `tests/scripted` for a write at a specific
//! moment, or in `raft/src/tests` for a specific order of Raft calls.

mod all_down;
mod broken_replays;
mod flapping_leader;
mod freed_at_last;
mod full_leader;
mod hung_before_sending;
mod hung_follower;
mod hung_stop;
mod hung_tables;
mod late_forwarding;
mod leader_isolated;
mod old_files;
mod one_follower;
mod paused_start;
mod slow_follower;
mod slow_leader;

use std::time::Duration;

use crate::fault::{Fault, Scheduled};
use crate::plan::{Load, PADDING_LARGE, PAUSE_SHORT, Plan};

/// A named, fixed fault schedule.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// A one-sentence description.
    pub steps: &'static str,
    /// Adds the steps to a plan without faults.
    shape: fn(Plan) -> Plan,
}

impl Scenario {
    /// Replaces the plan's faults with this scenario's steps.
    pub fn plan(&self, plan: Plan) -> Plan {
        (self.shape)(Plan { faults: Vec::new(), remainder: Vec::new(), ..plan })
    }
}

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    leader_isolated::SCENARIO,
    all_down::SCENARIO,
    one_follower::SCENARIO,
    slow_leader::SCENARIO,
    flapping_leader::SCENARIO,
    full_leader::SCENARIO,
    hung_before_sending::SCENARIO,
    hung_tables::SCENARIO,
    hung_follower::SCENARIO,
    hung_stop::SCENARIO,
    slow_follower::SCENARIO,
    freed_at_last::SCENARIO,
    paused_start::SCENARIO,
    old_files::SCENARIO,
    broken_replays::SCENARIO,
    late_forwarding::SCENARIO,
];

/// A fault with its start time and duration in seconds.
fn step(at: u64, lasts: u64, fault: Fault) -> Scheduled {
    step_millis(1_000 * at, 1_000 * lasts, fault)
}

/// A fault with its start time and duration in milliseconds.
fn step_millis(at: u64, lasts: u64, fault: Fault) -> Scheduled {
    Scheduled { at: Duration::from_millis(at), lasts: Duration::from_millis(lasts), fault }
}

/// The same workload with short pauses.
fn busy(load: Load) -> Load {
    Load { pause_max: PAUSE_SHORT, ..load }
}

/// The same workload with short pauses and large events.
fn large(load: Load) -> Load {
    Load { padding_max: PADDING_LARGE, ..busy(load) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulator injects steps in list order, and none after the fault phase has ended.
    #[test]
    fn scenario_steps_are_sorted_and_within_the_fault_phase() {
        for scenario in SCENARIOS {
            let plan = scenario.plan(Plan::generate(1));
            assert!(plan.faults.is_sorted_by_key(|step| step.at), "{}", scenario.name);
            assert!(plan.faults.iter().all(|step| step.at < plan.faults_end), "{}", scenario.name);
        }
    }
}
