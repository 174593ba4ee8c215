//! Named scenarios: exact steps in place of drawn faults, one file each.
//!
//! Nothing else goes wrong, but that a quorum is to serve at the end: without the leader of shard 0, unless the scenario leaves other
//! trouble. The shape of the world and what clients do still come from the seed, as far as the steps need no certain one. Node 1 leads
//! shard 0 until something happens to it.
//!
//! A bug that the swarm found in the product leaves a scenario here, which must break with the mend taken out, in some of its first eight
//! seeds. Where that needs steps which a plan does not have, a test takes them:
//! - a write at a certain moment, in `tests/scripted`: `writers_leave_a_leader_whose_disk_is_nearly_full_and_hangs` and
//!   `a_quorum_with_room_takes_writes_as_soon_as_it_is_one_again`;
//! - one call of consensus before another, in `raft/src/tests`: `a_leader_that_is_replaced_by_half_is_replaced_once` and
//!   `entries_that_a_broken_log_refused_are_an_error_and_not_the_end_of_the_log`.

mod all_down;
mod broken_replays;
mod flapping_leader;
mod freed_at_last;
mod full_leader;
mod hung_before_sending;
mod hung_follower;
mod hung_stop;
mod hung_tables;
mod leader_isolated;
mod old_files;
mod one_follower;
mod paused_start;
mod slow_follower;
mod slow_leader;

use std::time::Duration;

use crate::fault::{Fault, Scheduled};
use crate::plan::{Load, PADDING_LARGE, PAUSE_SHORT, Plan};

/// A scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// What happens, in a sentence.
    pub steps: &'static str,
    /// Lays the steps into a plan in which nothing goes wrong.
    shape: fn(Plan) -> Plan,
}

impl Scenario {
    /// The plan with the steps of this scenario in place of its faults.
    #[must_use]
    pub fn plan(&self, plan: Plan) -> Plan {
        (self.shape)(Plan { faults: Vec::new(), remainder: Vec::new(), ..plan })
    }
}

/// All of them.
pub const ALL: &[Scenario] = &[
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
];

/// A step at this second, for so many seconds.
fn step(at: u64, lasts: u64, fault: Fault) -> Scheduled {
    step_millis(1_000 * at, 1_000 * lasts, fault)
}

/// A step at this millisecond, for so many milliseconds.
fn step_millis(at: u64, lasts: u64, fault: Fault) -> Scheduled {
    Scheduled { at: Duration::from_millis(at), lasts: Duration::from_millis(lasts), fault }
}

/// The same clients, and never idle for long.
fn busy(load: Load) -> Load {
    Load { pause_max: PAUSE_SHORT, ..load }
}

/// The same clients, busy with large events.
fn large(load: Load) -> Load {
    Load { padding_max: PADDING_LARGE, ..busy(load) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A world waits for the next step, and takes none once its faults have ended.
    #[test]
    fn the_steps_of_every_scenario_are_in_the_order_of_their_time_and_before_the_end() {
        for scenario in ALL {
            let plan = scenario.plan(Plan::draw(1));
            assert!(plan.faults.is_sorted_by_key(|step| step.at), "{}", scenario.name);
            assert!(plan.faults.iter().all(|step| step.at < plan.faults_end), "{}", scenario.name);
        }
    }
}
