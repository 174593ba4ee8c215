//! Runs the simulation's workload and history checkers against a real cluster, with real processes, sockets, disks and time.
//!
//! Failures found this way are not reproducible from a seed. It covers what the simulation lacks: threads, kernels, and disks
//! that are really full.

use std::sync::Arc;
use std::time::Duration;

use crate::check::final_reads;
use crate::check::history::{self, linearizable};
use crate::check::index::Evidence;
use crate::history::{History, Operation, Outcome};
use crate::plan::Plan;
use crate::site::Site;
use crate::workload::{self, Until};

/// Allowed lateness of a response. On a busy machine, a task whose timer has fired also waits for a CPU.
const LATE_MAX: Duration = Duration::from_secs(2);

/// A workload and its history checker for a real, external cluster.
#[derive(Debug)]
pub struct ExternalWorkload {
    plan: Plan,
    site: Site,
    history: History,
    until: Until,
}

/// Counts of client operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Operations of any kind.
    pub operations: usize,
    /// Acknowledged operations that stored or deleted something.
    pub acknowledged: usize,
    /// Operations whose outcome is unknown.
    pub unknown: usize,
    /// Operations that were definitely not applied.
    pub not_applied: usize,
}

impl ExternalWorkload {
    /// Generates a workload from `seed`. `addresses` are the nodes' client addresses, in node id order from 1. The cluster must
    /// never have stored other events, because the checker accounts for every position.
    pub fn new(seed: u64, addresses: impl IntoIterator<Item = String>, shards: u16) -> Self {
        let addresses: Arc<[String]> = addresses.into_iter().collect();
        let plan = Plan { shards, ..Plan::generate_with_nodes(seed, addresses.len() as u64) };
        Self { plan, site: Site::External(addresses), history: History::in_real_time(), until: Until::default() }
    }

    /// Returns the handle that stops the clients.
    pub fn until(&self) -> Until {
        self.until.clone()
    }

    /// Runs all clients until they are stopped and have finished their operations in flight.
    pub async fn run(&self) {
        let clients = (1..=self.plan.load.clients)
            .map(|client| workload::run(client, &self.plan, &self.site, self.history.clone(), self.until.clone()));
        futures::future::join_all(clients).await;
    }

    /// All operations in order of their start. Violations refer to them by index.
    pub fn history(&self) -> Vec<Operation> {
        self.history.operations()
    }

    /// Counts the operations so far by outcome.
    pub fn outcome_counts(&self) -> OutcomeCounts {
        let operations = self.history.operations();
        let count = |is: fn(&Operation) -> bool| operations.iter().filter(|operation| is(operation)).count();
        OutcomeCounts {
            operations: operations.len(),
            acknowledged: count(Operation::is_acknowledged),
            unknown: count(|operation| matches!(operation.outcome, Outcome::Unknown(_))),
            not_applied: count(|operation| matches!(operation.outcome, Outcome::NotApplied(_))),
        }
    }

    /// Performs the final reads, then checks the whole history against every history property.
    ///
    /// The final reads write to the first journals once more and read them from every node, follow every shard, and follow the
    /// journal `(followed)` while writing to it.
    ///
    /// # Errors
    /// The violated property and a description of the violation.
    pub async fn check(&self) -> Result<(), String> {
        let nodes: Vec<u64> = (1..=self.plan.nodes).collect();
        final_reads::run(&self.plan, &self.site, &nodes, self.history.clone()).await;
        self.check_history()
    }

    fn check_history(&self) -> Result<(), String> {
        let operations = self.history.operations();
        let evidence = Evidence::new(&operations, self.plan.shards);
        history::check_all(&evidence)
            .and_then(|()| history::check_served(&operations))
            .and_then(|()| history::check_deadlines(&operations, &self.plan.load, LATE_MAX))
            .map_err(|(property, what)| format!("{property}: {what}"))?;
        let not_linearizable = |name: &&&str| {
            linearizable::check(&evidence, name, linearizable::Effort::SAMPLE) == linearizable::Verdict::NotLinearizable
        };
        match evidence.journals.keys().find(not_linearizable) {
            None => Ok(()),
            Some(name) => Err(format!("J6: {name:?} is not linearizable according to the independent checker")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Call;

    #[tokio::test(start_paused = true)]
    async fn call_that_exceeds_its_deadline_by_more_than_the_tolerance_violates_l3() {
        let checked = async |late| {
            let workload = ExternalWorkload::new(1, (1..=3).map(|node| format!("node-{node}")), 1);
            let call = Call::DeleteTo { to: 1, permanent: false, epoch: None };
            let id = workload.history.begin(1, "account-1", call);
            tokio::time::advance(workload.plan.load.deadline + late).await;
            workload.history.end(id, Outcome::Unknown("no response".to_owned()));
            workload.check_history()
        };
        assert_eq!(checked(LATE_MAX).await, Ok(()));
        let violation = checked(LATE_MAX * 2).await.expect_err("it is too late");
        assert!(violation.starts_with("L3"), "{violation}");
    }
}
