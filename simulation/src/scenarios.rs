//! Named scenarios: exact steps in place of drawn faults, one file each.
//!
//! Nothing else goes wrong, but that a quorum is to serve at the end: without the leader of shard 0, unless the scenario leaves other
//! trouble. The shape of the world and what clients do still come from the seed, as far as the steps need no certain one. A bug
//! that the swarm found in the product leaves a scenario here, unless a test takes the same steps:
//! - a leader with one follower of three, a replay whose connection breaks, and entries applied beyond the end of the log:
//!   `tests/scripted.rs`;
//! - a leader that holds all that it may while its disk hangs, and whom clients would not leave; the same where that disk is nearly full;
//!   a quorum whose disks have room again, and that goes on to refuse writes: there too;
//! - a leader whose disk hangs before it could send anything: `raft/src/tests/silence.rs`;
//! - the same leader with one follower of three, and a node that stands still before it says for whom it voted:
//!   `raft/src/tests/cluster.rs`;
//! - a replacement of a leader that was left half done: `raft/src/tests/members.rs`;
//! - entries that a broken log refused, taken for its end: `raft/src/tests/suite.rs`;
//! - two streams of entries to one follower that take turns, as the older one was given up: `raft/src/tests/given_up.rs`;
//! - a leader whose disk hangs between the sync of an entry and its apply: `raft/src/tests/held_tables.rs`;
//! - a node that stops while its disk hangs: `raft/src/tests/silence.rs`.

mod all_down;
mod freed_at_last;
mod leader_isolated;
mod slow_leader;

use std::time::Duration;

use crate::fault::{Fault, Scheduled};
use crate::plan::Plan;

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
pub const ALL: &[Scenario] = &[leader_isolated::SCENARIO, all_down::SCENARIO, freed_at_last::SCENARIO, slow_leader::SCENARIO];

/// A step at this second, for so many seconds.
fn step(at: u64, lasts: u64, fault: Fault) -> Scheduled {
    Scheduled { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), fault }
}
