//! The simulator's side of the [consumer group workload](crate::groups).

use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;

use super::{Simulator, Violation};
use crate::check::groups::GroupCheckers;
use crate::groups::drill::{self, Drill};
use crate::groups::{Group, HOST};
use crate::machine::client_address;

/// Time limit for the groups to deliver their backlog, after their backoff and the removal of dead members.
const DRAIN_MAX: Duration = Duration::from_secs(90);
/// Time limit of the drill, up to a failover or its end.
const DRILL_MAX: Duration = Duration::from_secs(120);
const FAILOVER_DOWN: Duration = Duration::from_millis(500);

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

    /// Ends the checks of the groups, and fails if they had too little to check. Then runs the drill, whose writes are in no history.
    pub(super) fn finish_groups(&mut self) -> Result<(), Violation> {
        let Some(checkers) = self.checker.replace_groups(None).filter(|_| self.plan.load.clients > 0) else { return Ok(()) };
        match checkers.why_vacuous(self.plan.faults_end) {
            Some(why) => Err(self.violation("H1", format!("vacuous run: {why}"))),
            None if self.plan.outdated.is_some() => Ok(()),
            None => self.run_drill(),
        }
    }

    fn run_drill(&mut self) -> Result<(), Violation> {
        self.note("drill");
        let drill = Rc::new(Drill::new(&self.plan, &self.checker));
        let (running, addresses) = (drill.clone(), self.present().into_iter().map(client_address).collect());
        self.sim.client("drill", async move {
            running.run(addresses).await;
            Ok(())
        });
        loop {
            self.step_until("L1", "a healed cluster serves a consumer group", DRILL_MAX, |simulator| {
                drill.has_passed.get() || (drill.awaits_failover.get() && simulator.leader(drill::SHARD.0).is_some())
            })?;
            let Some(leader) = self.leader(drill::SHARD.0).filter(|_| !drill.has_passed.get()) else { return Ok(()) };
            self.note(format!("{} is killed for the drill", leader.host()));
            self.take_down(&leader, false, FAILOVER_DOWN);
            self.await_recovery()?;
            drill.awaits_failover.set(false);
        }
    }
}
