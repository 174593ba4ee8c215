//! L1: a healed cluster comes back: changes of it are made, every node is ready, and all nodes follow one leader to the same applied entry.
//!
//! Raft, section 2: availability, and section 5.2: at most one leader is elected in a term. That it serves then is judged from what the
//! auditor was told: see the property of that name.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::machine::Machine;

use super::{Violation, World, r15_same_state};

/// How long changes of the cluster may take once it is healed.
const CHANGES_MAX: Duration = Duration::from_secs(60);
/// How long a healed cluster may take until every node is ready.
const READY_MAX: Duration = Duration::from_secs(40);
/// How long nodes that nobody writes to may take until they hold the same.
const CONVERGE_MAX: Duration = Duration::from_secs(40);

impl World {
    /// Waits until the cluster is whole again.
    pub(super) fn come_back(&mut self) -> Result<(), Violation> {
        self.settle()?;
        self.step_until("L1", "every node is ready once the cluster is healed", READY_MAX, World::all_ready)
    }

    /// Waits until nobody is being taken in, out or replaced.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        self.step_until("L1", "changes of the cluster are made once it is healed", CHANGES_MAX, |world| world.is_settled())
    }

    /// Whether no machine is losing its files, and no change of the members is under way.
    pub(super) fn is_settled(&self) -> bool {
        self.losing.is_none() && self.roster.is_settled()
    }

    /// Waits until every node that is there runs and is not stopping, whether or not it is ready, but for those that are out of action.
    pub(super) fn start_all_but(&mut self, out: &BTreeSet<u64>) -> Result<(), Violation> {
        self.step_until("L1", "every node starts once its machine is healed", READY_MAX, |world| {
            world.present().iter().all(|id| out.contains(id) || world.machine(*id).runs_on())
        })
    }

    /// Whether every node that is there is ready.
    pub(super) fn all_ready(&mut self) -> bool {
        let is_ready = |id: &u64| self.machine(*id).node().is_some_and(|node| node.not_ready().is_empty());
        self.present().iter().all(is_ready)
    }

    /// All nodes follow one leader to the same applied entry in each shard, and hold the same there (R15).
    pub(super) fn converge(&mut self) -> Result<(), Violation> {
        self.note("converge");
        let outcome = Rc::new(RefCell::new(None));
        let machines: Vec<Machine> = self.present().into_iter().map(|id| self.machine(id)).collect();
        let (shards, told, installed) = (self.plan.shards, outcome.clone(), self.watch.take_installed());
        self.sim.client("inspector", async move {
            let compared = async {
                r15_same_state::compare_installed(&installed).await?;
                r15_same_state::compare(&machines, shards).await
            };
            *told.borrow_mut() = Some(compared.await);
            Ok(())
        });
        let what = "all nodes follow one leader to the same applied entry, with their indexes in order";
        self.step_until("L1", what, CONVERGE_MAX, |_| outcome.borrow().is_some())?;
        let compared = outcome.borrow_mut().take().unwrap_or(Ok(()));
        compared.map_err(|(property, what)| self.violation(property, what))
    }
}
