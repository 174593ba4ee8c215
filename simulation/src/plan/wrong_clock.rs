//! The one clock of a run that is far from the true time.

use std::time::Duration;

use super::{FAULTS_FROM, Plan};
use crate::fault::Fault;
use crate::rng::SimRng;

const HOUR_MICROS: i64 = 3_600_000_000;
const DECADE_MICROS: i64 = 3_650 * 24 * HOUR_MICROS;

/// A clock that is wrong until the run ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WrongClock {
    pub whose: Whose,
    /// How far it is ahead.
    pub micros: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Whose {
    /// This machine's, before it first starts.
    Machine(u64),
    /// That of the machine that leads shard 0 at this time, or next.
    LeaderAt(Duration),
    /// The backup agent's, in a run that has one.
    Agent,
}

impl Plan {
    /// Most runs have one, unless their faults move clocks already.
    pub(crate) fn wrong_clock(&self) -> Option<WrongClock> {
        let mut rng = SimRng::new(self.seed).stream("wrong clock");
        let micros = *rng.pick(&[-DECADE_MICROS, -HOUR_MICROS, HOUR_MICROS, DECADE_MICROS]);
        let machine = Whose::Machine(rng.number(1, self.nodes));
        let leader = Whose::LeaderAt(rng.time(FAULTS_FROM, self.faults_end.max(FAULTS_FROM)));
        let whose = *rng.weighted(&[(3, Some(machine)), (3, Some(leader)), (1, Some(Whose::Agent)), (1, None)]);
        let has_jumps = self.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::ClockJump { .. }));
        whose.filter(|_| self.nodes >= 3 && !has_jumps).map(|whose| WrongClock { whose, micros })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plans_have_clocks_ahead_and_behind_from_the_start_and_by_a_jump() {
        let clocks: Vec<_> = (1..=200).filter_map(|seed| Plan::generate(seed).wrong_clock()).collect();
        assert!(clocks.len() >= 80, "{} of 200", clocks.len());
        let kind = |clock: &WrongClock| (matches!(clock.whose, Whose::Machine(_)), clock.whose == Whose::Agent, clock.micros);
        assert_eq!(clocks.iter().map(kind).collect::<BTreeSet<_>>().len(), 12);
    }
}
