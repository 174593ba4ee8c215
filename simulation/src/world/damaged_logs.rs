//! Logs that are damaged while a quorum may need them (R18): a node that has read damage says so, and does not run.
//!
//! Unlike [`super::losses`] this waits for nobody, as nothing is lost for good: once the disk gives back what was written the node is one
//! that was down for long. So any number of nodes may be hit at once. While a quorum is whole it must serve, and without one nobody may be
//! told anything wrong.

use std::time::Duration;

use crate::faults::corruption;
use crate::faults::disk::Damage;
use crate::machine::Machine;

use super::{Violation, World};

impl World {
    /// Whether a machine's log can be damaged now: its node runs, and nothing else becomes of its files.
    pub(super) fn can_damage_log(&self, machine: &Machine) -> bool {
        machine.node().is_some() && !self.is_losing(machine.id())
    }

    /// Damages a machine's log in one place while the machine has no power.
    pub(super) fn damage_log(&mut self, machine: &Machine, is_cut: bool) {
        // What is left of the log by then is there for good: no later power cut can make the damage its end.
        self.take_down(machine, true, Duration::ZERO);
        let place = corruption::place_in_log(machine.disk().files(), &mut self.dice);
        self.note(format!("{} has a damaged log: {place:?}", machine.host()));
        machine.disk().set_damage(place.map(|(path, at)| Damage { path, at, is_cut }));
    }

    /// The disk gives back again what was written.
    pub(super) fn mend_log(&mut self, machine: &Machine) {
        let was_damaged = machine.disk().is_damaged();
        machine.disk().set_damage(None);
        let id = machine.id();
        if was_damaged && self.roster.kept_down.contains(&id) && !self.roster.retired.contains(&id) {
            self.bring_up(id);
        }
    }

    /// A node has ended and names damage: whether it has read some. As long as that is there every start would end so: the node stays down.
    pub(super) fn hear_damaged(&mut self, machine: &Machine) -> bool {
        if !machine.disk().has_read_damage() {
            return false;
        }
        self.note(format!("{} has named the damage of its log", machine.host()));
        if machine.disk().is_damaged() {
            self.roster.kept_down.insert(machine.id());
        }
        true
    }

    /// Nobody runs who has read damage.
    pub(super) fn check_damaged_logs(&self) -> Result<(), Violation> {
        let runs = |machine: &&Machine| machine.disk().has_read_damage() && machine.node().is_some();
        match self.machines.iter().find(runs) {
            Some(machine) => Err(self.violation("R18", format!("{} runs with a damaged log", machine.host()))),
            None => Ok(()),
        }
    }
}
