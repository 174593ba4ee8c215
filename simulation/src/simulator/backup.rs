//! The simulator's side of the [backup workload](crate::backup).

use std::rc::Rc;

use cairn_machine::ShardId;

use super::{AUDIT_MAX, Simulator, Violation};
use crate::backup::{Backup, HOST};
use crate::check::backup::Writes;

impl Simulator {
    pub(super) fn start_backup(&mut self) {
        let backup = Rc::new(Backup::new(self.plan.clone(), self.history.clone(), self.until.clone(), self.checker.clone()));
        self.backup = Some(backup.clone());
        self.sim.client(HOST, async move {
            backup.run().await;
            Ok(())
        });
    }

    /// Waits until the healed cluster is archived and restored.
    pub(super) fn audit_backup(&mut self) -> Result<(), Violation> {
        let Some(backup) = self.backup.clone() else { return Ok(()) };
        backup.audit.notify_one();
        self.step_until("L1", "a healed cluster is backed up", AUDIT_MAX, |_| backup.is_audited.get())
    }

    /// Checks every restore point against the history.
    pub(super) fn check_restore_points(&self) -> Result<(), Violation> {
        let Some(backup) = &self.backup else { return Ok(()) };
        let operations = self.history.operations();
        let writes = Writes::of(&operations, self.plan.shards);
        for cut in backup.cuts.borrow().iter() {
            let position = |(shard, (index, _)): (u16, &(u64, u128))| self.checker.last_write_position(ShardId(shard), *index);
            let positions: Vec<u64> = (0..).zip(&cut.states).map(position).collect();
            writes.check(cut, &positions).map_err(|(property, what)| self.violation(property, what))?;
        }
        Ok(())
    }
}
