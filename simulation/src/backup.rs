//! The backup workload: the real agent on a client host of its own, beside the built-in workload.
//!
//! [`agent`] keeps an agent running against a faulty [`store`]. [`acknowledgements`] watches its calls. [`chain`] makes writes that
//! depend on each other across shards, and [`probe`] calls the service directly. After the faults, [`audit`] restores the archive,
//! and [`power_cuts`] interrupts further restores. The properties are in [`crate::check::backup`].
//!
//! Invariant: only [`Plan::backup`] starts any of this, so other runs are unaffected.

mod acknowledgements;
mod agent;
mod audit;
mod chain;
mod power_cuts;
mod probe;
mod store;

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use cairn_backup::object_store::memory::InMemory;
use cairn_node::BackupSettings;
use futures::FutureExt;
use tokio::sync::Notify;

use crate::check::Finding;
use crate::check::backup::Cut;
use crate::check::invariants::InvariantChecker;
use crate::history::History;
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::workload::Until;

pub(crate) use chain::CHAIN_CLIENT;

/// The host of the agent and of the other clients in this module.
pub(crate) const HOST: &str = "backup";

/// The state of a run's backup, shared by its host and the simulator.
pub(crate) struct Backup {
    plan: Plan,
    rng: SimRng,
    history: History,
    until: Until,
    checker: InvariantChecker,
    /// The archive's objects, without faults.
    objects: Arc<InMemory>,
    /// The restore points seen so far.
    pub cuts: RefCell<Vec<Cut>>,
    /// Whether the chain and the probe have ended.
    pub have_clients_ended: Cell<bool>,
    /// Starts the audit.
    pub audit: Notify,
    pub is_audited: Cell<bool>,
}

impl Backup {
    pub(crate) fn new(plan: Plan, history: History, until: Until, checker: InvariantChecker) -> Self {
        Self {
            rng: SimRng::new(plan.seed).stream("backup"),
            plan,
            history,
            until,
            checker,
            objects: Arc::default(),
            cuts: RefCell::default(),
            have_clients_ended: Cell::new(false),
            audit: Notify::new(),
            is_audited: Cell::new(false),
        }
    }

    /// The host's main task. Reports a violation to the checker.
    pub(crate) async fn run(&self) {
        match self.run_and_audit().await {
            Ok(()) => self.is_audited.set(true),
            Err(violation) => self.checker.report(violation),
        }
    }

    async fn run_and_audit(&self) -> Result<(), Finding> {
        let work = async {
            futures::try_join!(chain::run(self).map(Ok), probe::run(self))?;
            self.have_clients_ended.set(true);
            self.audit.notified().await;
            audit::await_final_point(self).await
        };
        let contents = tokio::select! {
            biased;
            violation = agent::supervise(self) => return Err(violation),
            contents = work => contents?,
        };
        let (archive, point) = audit::run(self, &contents).await?;
        power_cuts::run(self, &archive, &point, &contents).await
    }
}

/// The nodes' settings. In some runs the holds are so weak that the agent meets gaps.
pub(crate) fn settings(plan: &Plan) -> BackupSettings {
    let (mut settings, mut rng) = (BackupSettings::default(), SimRng::new(plan.seed).stream("backup settings"));
    settings.agent_timeout_ms = *rng.pick(&[2_000, settings.agent_timeout_ms]);
    settings.log_hold_bytes = *rng.weighted(&[(1, 0), (3, settings.log_hold_bytes)]);
    // A short limit ends many pauses before they are confirmed.
    settings.pause_ms_max = *rng.weighted(&[(1, 60), (3, settings.pause_ms_max)]);
    settings
}
