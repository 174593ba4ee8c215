//! L1: a healed cluster recovers. Membership changes complete, every node becomes ready, and all nodes follow one leader to the
//! same applied entry.
//!
//! Raft paper, sections 2 (availability) and 5.2 (at most one leader per term). The history checker `l1_healed_serves` verifies
//! that it also serves requests.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::machine::Machine;
use crate::simulator::discovery::Discovery;
use crate::simulator::{Simulator, Violation};

use super::r15_same_state;

/// Time limit for membership changes to complete after healing.
const CHANGES_MAX: Duration = Duration::from_secs(60);
/// Time limit for every node to become ready after healing.
const READY_MAX: Duration = Duration::from_secs(40);
/// Time limit for the nodes of an idle cluster to converge.
const CONVERGE_MAX: Duration = Duration::from_secs(40);

impl Simulator {
    /// Waits until the cluster has fully recovered.
    pub(crate) fn await_recovery(&mut self) -> Result<(), Violation> {
        self.settle()?;
        self.await_repair()?;
        self.step_until("L1", "every node is ready once the cluster is healed", READY_MAX, Simulator::all_ready)
    }

    /// Waits until no node is being added, removed or replaced.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        if !self.is_settled() {
            self.await_repair()?;
        }
        self.step_until("L1", "membership changes complete in the healed cluster", CHANGES_MAX, |simulator| {
            simulator.is_settled()
        })
    }

    /// Whether no file loss, repair or membership change is in progress.
    pub(crate) fn is_settled(&self) -> bool {
        self.losing.is_none() && self.membership.is_settled() && self.discovery.as_ref().is_none_or(Discovery::is_settled)
    }

    /// Waits until every member outside `out` is running and not stopping. It need not be ready.
    pub(super) fn start_all_but(&mut self, out: &BTreeSet<u64>) -> Result<(), Violation> {
        self.step_until("L1", "every node starts once its machine is healed", READY_MAX, |simulator| {
            simulator.present().iter().all(|id| out.contains(id) || simulator.machine(*id).keeps_running())
        })
    }

    /// Whether every member is ready.
    pub(crate) fn all_ready(&mut self) -> bool {
        let is_ready = |id: &u64| self.machine(*id).node().is_some_and(|node| node.not_ready().is_empty());
        self.present().iter().all(is_ready)
    }

    /// Waits until all nodes follow one leader to the same applied entry in each shard, then compares their state (R15).
    pub(crate) fn converge(&mut self) -> Result<(), Violation> {
        self.note("converge");
        let outcome = Rc::new(RefCell::new(None));
        let machines: Vec<Machine> = self.present().into_iter().map(|id| self.machine(id)).collect();
        let (shards, result, installed) = (self.plan.shards, outcome.clone(), self.checker.take_installed());
        self.sim.client("inspector", async move {
            let compared = async {
                r15_same_state::compare_installed(&installed).await?;
                r15_same_state::compare(&machines, shards).await
            };
            *result.borrow_mut() = Some(compared.await);
            Ok(())
        });
        let what = "all nodes follow one leader to the same applied entry, with their indexes in order";
        self.step_until("L1", what, CONVERGE_MAX, |_| outcome.borrow().is_some())?;
        let compared = outcome.borrow_mut().take().unwrap_or(Ok(()));
        compared.map_err(|(property, what)| self.violation(property, what))
    }
}
