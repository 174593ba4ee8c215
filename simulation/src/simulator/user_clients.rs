//! Runs a user's closures, each on its own client host, instead of the built-in workload.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use turmoil::Sim;

use crate::cluster::{Cluster, PendingRequest, Request, Requests};
use crate::fault::{Fault, Scheduled};
use crate::panics;
use crate::plan::{FAULTS_FROM, KINDS_MIN, Plan};

use super::{Simulator, Violation, client_host};

/// The result of a closure.
pub(crate) type ClientResult = Result<(), Box<dyn std::error::Error>>;
/// A user's closure.
pub(crate) type UserClosure = Box<dyn FnOnce(Cluster) -> LocalBoxFuture<'static, ClientResult> + Send>;

/// The closures and options of a user's test.
#[derive(Default)]
pub(crate) struct UserTest {
    /// The closures. If there are none, the built-in workload runs.
    pub closures: Vec<UserClosure>,
    /// Their time limit.
    pub time_max: Duration,
    /// Whether all faults are scripted by the user, so that each must find a target.
    pub is_scripted: bool,
    /// The scripted faults. The plan's other faults are generated.
    pub scripted: Vec<Scheduled>,
    /// Whether a caught panic is tolerated.
    pub tolerates_panics: bool,
    /// Whether a fault that never takes effect is tolerated.
    pub tolerates_ineffective_faults: bool,
    /// Target prefixes of the user's log lines.
    pub lines_of: Vec<String>,
}

/// The state of the user's closures during a run.
#[derive(Default)]
pub(super) struct UserClients {
    count: usize,
    time_max: Duration,
    pub(super) is_scripted: bool,
    tolerates_panics: bool,
    /// The kinds of injected faults that must take effect. `None` if that is not required.
    due: Option<BTreeSet<&'static str>>,
    scripted: Vec<Scheduled>,
    /// The kinds of generated faults that have started.
    generated: BTreeSet<&'static str>,
    requests: Requests,
    /// The numbers of the closures that have returned.
    gone: Rc<RefCell<BTreeSet<u16>>>,
    /// The first failure of a closure or of the script.
    failed: Rc<RefCell<Option<String>>>,
}

impl UserClients {
    pub(super) fn start(sim: &mut Sim<'_>, plan: &Plan, list: UserTest, ended: &Rc<Cell<u16>>) -> Self {
        let UserTest { closures, time_max, is_scripted, scripted, tolerates_panics, tolerates_ineffective_faults, .. } = list;
        let due = (is_scripted && !tolerates_ineffective_faults).then(BTreeSet::new);
        let this = Self { count: closures.len(), time_max, is_scripted, tolerates_panics, due, scripted, ..Self::default() };
        for (number, user_client) in (1..).zip(closures) {
            let cluster = Cluster::new(plan, number, this.requests.clone());
            let (failed, gone, ended) = (this.failed.clone(), this.gone.clone(), ended.clone());
            sim.client(client_host(number), async move {
                cluster.await_start().await;
                let outcome = AssertUnwindSafe(async { user_client(cluster).await }).catch_unwind().await;
                let why = match outcome {
                    Ok(Ok(())) => None,
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(panic) => Some(super::panic_text(&*panic)),
                };
                if let Some(why) = why {
                    failed.borrow_mut().get_or_insert(format!("client-{number}: {why}"));
                }
                gone.borrow_mut().insert(number);
                ended.set(ended.get() + 1);
                Ok(())
            });
        }
        this
    }

    /// Records that a fault started and must take effect.
    pub(super) fn expect(&mut self, fault: Fault) {
        self.due.iter_mut().for_each(|due| _ = due.insert(fault.kind()));
    }

    /// Records that a scheduled fault started.
    pub(super) fn note_planned(&mut self, planned: &Scheduled) {
        if !self.scripted.contains(planned) {
            self.generated.insert(planned.fault.kind());
        }
    }

    /// Whether a script targets a closure that has already returned.
    pub(super) fn targets_finished_client(&self, number: u16) -> bool {
        self.is_scripted && self.gone.borrow().contains(&number)
    }

    /// Whether this run has user closures instead of the built-in workload.
    pub(super) fn is_user_test(&self) -> bool {
        self.count > 0
    }
}

impl Simulator {
    /// Fails a script because one of its scheduled faults was missed. The test would prove nothing without it.
    pub(super) fn miss(&self, Scheduled { at, fault, .. }: &Scheduled, why: &str) {
        self.fail_script(format!("{fault:?}, scheduled for {at:?}, {why}"));
    }

    /// Fails the run if it is scripted, because something that the script requested did not happen.
    pub(super) fn fail_script(&self, why: String) {
        if self.user_clients.is_scripted {
            self.user_clients.failed.borrow_mut().get_or_insert(why);
        }
    }

    /// Enforces the closures' time limit. Call it only while some are still running.
    pub(super) fn check_user_time_limit(&self) -> Result<(), Violation> {
        if !self.user_clients.is_user_test() || self.now() <= self.user_clients.time_max {
            return Ok(());
        }
        let (ended, all, time) = (self.ended.get(), self.user_clients.count, self.user_clients.time_max);
        Err(self.violation("the workload", format!("only {ended} of {all} closures returned within {time:?}")))
    }

    /// Waits until all closures have returned, and reports any scheduled fault that they did not wait for.
    pub(super) fn await_user_clients(&mut self) -> Result<(), Violation> {
        while !self.clients_have_ended() {
            self.check_user_time_limit()?;
            self.begin_faults();
            self.step()?;
        }
        self.drop_planned_faults("had not started when the last closure returned");
        self.serve_user_clients()
    }

    /// Cancels the remaining scheduled faults. That fails a script.
    fn drop_planned_faults(&mut self, why: &str) {
        if let Some(fault) = self.plan.faults.get(self.next_fault) {
            self.miss(fault, why);
        }
        self.next_fault = self.plan.faults.len();
    }

    /// H1 for user tests: the run is vacuous if a scripted kind of fault never took effect, or too few generated kinds did. Only
    /// the user can judge whether the workload achieved enough.
    pub(super) fn check_faults_took_effect(&self) -> Result<(), Violation> {
        if let Some(kind) = self.user_clients.due.iter().flatten().find(|kind| !self.faults.contains_key(*kind)) {
            let what = format!(
                "vacuous run: a fault of kind {kind:?} was injected but never took effect; \
                 `tolerating_ineffective_faults` allows this"
            );
            return Err(self.violation("H1", what));
        }
        let kinds = self.faults.keys().filter(|kind| self.user_clients.generated.contains(*kind)).count();
        if self.user_clients.is_scripted || kinds >= KINDS_MIN {
            return Ok(());
        }
        let what = format!(
            "vacuous run: only {kinds} of the required {KINDS_MIN} kinds of faults took effect before the workload ended"
        );
        Err(self.violation("H1", what))
    }

    /// Executes the closures' requests, and ends the run if one has failed.
    pub(super) fn serve_user_clients(&mut self) -> Result<(), Violation> {
        if let Some(why) = self.user_clients.failed.borrow_mut().take() {
            return Err(self.violation(if self.plan.repairs { "repairs" } else { "the workload" }, why));
        }
        if let Some(panic) = panics::take_first().filter(|_| !self.user_clients.tolerates_panics) {
            let hint = if self.user_clients.is_user_test() { "; `tolerating_panics` allows this" } else { "" };
            return Err(self.violation("panic", format!("{panic}; the panic was caught{hint}")));
        }
        let pending: Vec<PendingRequest> = self.user_clients.requests.lock().drain(..).collect();
        for PendingRequest { request, response } in pending {
            match self.grant(request) {
                // The closure may have returned meanwhile.
                Some(granted) => drop(response.send(granted)),
                None => self.user_clients.requests.lock().push_back(PendingRequest { request, response }),
            }
        }
        Ok(())
    }

    /// Executes a request. Returns `None` if it has to wait.
    fn grant(&mut self, request: Request) -> Option<u64> {
        match request {
            Request::Begin { fault, lasts } => Some(self.begin(Scheduled { at: self.now(), lasts, fault }).unwrap_or_default()),
            Request::Heal => {
                self.heal();
                Some(0)
            }
            Request::HealForGood => {
                self.drop_planned_faults("had not started when `heal_for_good` was called");
                self.grant(Request::Heal)
            }
            Request::Restart(node) => Some(if self.restart(node) { node } else { 0 }),
            Request::Ready => (self.all_ready() && !self.is_stop_due() && self.is_settled()).then_some(0),
            Request::Leader(shard) => self.leader(shard).filter(|leader| !self.is_out(leader)).map(|leader| leader.id()),
            Request::AwaitStart if self.all_ready() || self.now() >= FAULTS_FROM => {
                self.report_expired_faults();
                Some(0)
            }
            Request::AwaitStart => None,
        }
    }

    /// Called when the closures start. Reports a scheduled fault that has already ended, because no closure can observe it.
    fn report_expired_faults(&self) {
        let is_over = |Scheduled { at, lasts, fault }: &&Scheduled| {
            let outlasts_its_time = !fault.is_guaranteed() || matches!(fault, Fault::ClockJump { .. } | Fault::RollingRestart);
            !outlasts_its_time && at.saturating_add(*lasts) <= self.now()
        };
        if let Some(planned) = self.plan.faults.iter().find(is_over).filter(|_| self.user_clients.due.is_some()) {
            self.miss(planned, "ended before the closures started; `tolerating_ineffective_faults` allows this");
        }
    }

    /// Whether the fault phase ends early because all closures have returned.
    pub(super) fn user_clients_are_done(&self) -> bool {
        self.user_clients.is_user_test() && self.clients_have_ended()
    }
}
