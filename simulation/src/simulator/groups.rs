//! The simulator's side of the [consumer group workload](crate::groups).

use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;

use super::{Simulator, Violation};
use crate::check::groups::GroupCheckers;
use crate::groups::{Group, HOST};

/// Time limit for the groups to deliver their backlog, after their backoff and the removal of dead members.
const DRAIN_MAX: Duration = Duration::from_secs(90);

impl Simulator {
    pub(super) fn start_groups(&mut self) {
        self.groups = Group::generate(&self.plan, &self.until, &self.checker).map(Rc::new).into();
        let groups = self.groups.clone();
        let checked = groups.iter().map(|group| (group.name.clone(), group.settings.clone()));
        self.checker.replace_groups(Some(GroupCheckers::new(checked)));
        self.sim.client(HOST, async move {
            join_all(groups.iter().map(|group| group.run())).await;
            Ok(())
        });
    }

    /// G1: waits until every event is acknowledged, and the stored progress says so.
    pub(super) fn drain_groups(&mut self) -> Result<(), Violation> {
        self.groups.iter().for_each(|group| group.is_draining.set(true));
        let end = self.now() + DRAIN_MAX;
        while let Some(group) = self.groups.iter().find(|group| !group.is_drained.get()) {
            if self.now() > end
                && let Some(why) = self.checker.why_not_drained(&group.name)
            {
                return Err(self.violation("G1", format!("group {}, {DRAIN_MAX:?} after the writers ended: {why}", group.name)));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Ends the checks of the groups, and fails if they had too little to check.
    pub(super) fn finish_groups(&self) -> Result<(), Violation> {
        let checkers = self.checker.replace_groups(None).filter(|_| self.plan.load.clients > 0);
        match checkers.and_then(|checkers| checkers.why_vacuous(self.plan.faults_end)) {
            Some(why) => Err(self.violation("H1", format!("vacuous run: {why}"))),
            None => Ok(()),
        }
    }
}
