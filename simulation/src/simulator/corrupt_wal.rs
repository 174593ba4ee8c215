//! WAL corruption while a quorum may need the log (R18). A node that reads corruption must report it and refuse to run.
//!
//! Unlike [`super::losses`], this fault loses nothing permanently: once it ends, the node is like one that was down for a long
//! time. It therefore need not wait for other nodes, and may hit any number of them together. With a quorum intact the cluster
//! must serve requests. Without one, it must not return wrong results.

use std::time::Duration;

use crate::faults::corruption;
use crate::faults::disk::Corruption;
use crate::machine::Machine;

use super::{Simulator, Violation};

impl Simulator {
    /// Whether a machine's WAL can be corrupted now: its node is running, and no file loss is in progress on it.
    pub(super) fn can_corrupt_log(&self, machine: &Machine) -> bool {
        machine.node().is_some() && !self.is_losing(machine.id())
    }

    /// Cuts a machine's power and corrupts one location in its WAL.
    pub(super) fn corrupt_log(&mut self, machine: &Machine, is_cut: bool) {
        // After the power failure the remaining WAL is durable, so no later one can make the corrupt frame the last.
        self.take_down(machine, true, Duration::ZERO);
        let location = corruption::pick_log_offset(machine.disk().files(), &mut self.rng);
        self.note(format!("{} has a corrupt WAL: {location:?}", machine.host()));
        machine.disk().set_corruption(location.map(|(path, at)| Corruption { path, at, is_cut }));
    }

    /// Removes the corruption.
    pub(super) fn repair_log(&mut self, machine: &Machine) {
        let was_corrupt = machine.disk().is_corrupt();
        machine.disk().set_corruption(None);
        let id = machine.id();
        if was_corrupt && self.membership.kept_down.contains(&id) && !self.membership.retired.contains(&id) {
            self.bring_up(id);
        }
    }

    /// Handles a node that exited reporting corruption. Returns whether it had read any. The node stays down while the corruption
    /// lasts, because every start would fail.
    pub(super) fn on_corruption_reported(&mut self, machine: &Machine) -> bool {
        if !machine.disk().has_read_corruption() {
            return false;
        }
        self.note(format!("{} reported its WAL corruption", machine.host()));
        if machine.disk().is_corrupt() {
            self.membership.kept_down.insert(machine.id());
        }
        true
    }

    /// Checks that no node runs after reading corruption.
    pub(super) fn check_corrupt_logs(&self) -> Result<(), Violation> {
        let runs = |machine: &&Machine| machine.disk().has_read_corruption() && machine.node().is_some();
        match self.machines.iter().find(runs) {
            Some(machine) => Err(self.violation("R18", format!("{} is running with a corrupt WAL", machine.host()))),
            None => Ok(()),
        }
    }
}
