//! Guests: a user's closures, each a client host of its own, in place of the workload.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use turmoil::Sim;

use crate::cluster::{Asked, Cluster, Request, Requests};
use crate::fault::{Fault, Scheduled};
use crate::panics;
use crate::plan::{FAULTS_FROM, KINDS_MIN, Plan};

use super::{Violation, World, client_host};

/// How a closure ends.
pub(crate) type Ended = Result<(), Box<dyn std::error::Error>>;
/// A user's closure.
pub(crate) type Guest = Box<dyn FnOnce(Cluster) -> LocalBoxFuture<'static, Ended> + Send>;

/// The guests of a world that has not begun.
#[derive(Default)]
pub(crate) struct GuestList {
    /// Them; none = the workload runs.
    pub guests: Vec<Guest>,
    /// How long they may take.
    pub time_max: Duration,
    /// Every planned fault was written by their owner, and must find what it is to hit.
    pub is_scripted: bool,
    /// The planned faults that their owner has written; the others were drawn.
    pub written: Vec<Scheduled>,
    /// A panic that somebody catches does not fail the world.
    pub tolerates_panics: bool,
    /// Nor does a fault that has begun and never struck.
    pub tolerates_faults_in_vain: bool,
    /// What the targets of their own log lines begin with.
    pub lines_of: Vec<String>,
}

/// The guests of a world.
#[derive(Default)]
pub(super) struct Guests {
    count: usize,
    time_max: Duration,
    pub(super) is_scripted: bool,
    tolerates_panics: bool,
    /// The kinds of faults that have begun, and must strike; none if that is not asked of them.
    due: Option<BTreeSet<&'static str>>,
    written: Vec<Scheduled>,
    /// The kinds of drawn faults that have begun.
    drawn: BTreeSet<&'static str>,
    requests: Requests,
    /// The numbers of those that have ended.
    gone: Rc<RefCell<BTreeSet<u16>>>,
    /// Why a guest failed.
    failed: Rc<RefCell<Option<String>>>,
}

impl Guests {
    pub(super) fn start(sim: &mut Sim<'_>, plan: &Plan, list: GuestList, ended: &Rc<Cell<u16>>) -> Self {
        let GuestList { guests, time_max, is_scripted, written, tolerates_panics, tolerates_faults_in_vain, .. } = list;
        let due = (is_scripted && !tolerates_faults_in_vain).then(BTreeSet::new);
        let this = Self { count: guests.len(), time_max, is_scripted, tolerates_panics, due, written, ..Self::default() };
        for (number, guest) in (1..).zip(guests) {
            let cluster = Cluster::new(plan, number, this.requests.clone());
            let (failed, gone, ended) = (this.failed.clone(), this.gone.clone(), ended.clone());
            sim.client(client_host(number), async move {
                cluster.begun().await;
                let outcome = AssertUnwindSafe(async { guest(cluster).await }).catch_unwind().await;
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

    /// A fault has begun.
    pub(super) fn expect(&mut self, fault: Fault) {
        self.due.iter_mut().for_each(|due| _ = due.insert(fault.kind()));
    }

    /// A planned fault has begun.
    pub(super) fn note_planned(&mut self, planned: &Scheduled) {
        if !self.written.contains(planned) {
            self.drawn.insert(planned.fault.kind());
        }
    }

    /// Whether a script aims at a closure that has ended.
    pub(super) fn is_aimed_at_in_vain(&self, number: u16) -> bool {
        self.is_scripted && self.gone.borrow().contains(&number)
    }

    /// Whether this world has guests in place of the workload.
    pub(super) fn are_here(&self) -> bool {
        self.count > 0
    }
}

impl World {
    /// A planned fault did not begin. A test that goes on without it proves nothing.
    pub(super) fn miss(&self, Scheduled { at, fault, .. }: &Scheduled, why: &str) {
        self.fail_script(format!("{fault:?}, planned for {at:?}, {why}"));
    }

    /// What a script has asked for did not happen.
    pub(super) fn fail_script(&self, why: String) {
        if self.guests.is_scripted {
            self.guests.failed.borrow_mut().get_or_insert(why);
        }
    }

    /// For a world whose guests, if it has any, have not all ended.
    pub(super) fn check_guests_are_in_time(&self) -> Result<(), Violation> {
        if !self.guests.are_here() || self.now() <= self.guests.time_max {
            return Ok(());
        }
        let (ended, all, time) = (self.ended.get(), self.guests.count, self.guests.time_max);
        Err(self.violation("the workload", format!("{ended} of {all} closures have ended within {time:?}")))
    }

    /// Waits until all guests have ended, and says which planned fault they did not wait for.
    pub(super) fn see_guests_off(&mut self) -> Result<(), Violation> {
        while !self.clients_have_ended() {
            self.check_guests_are_in_time()?;
            self.begin_faults();
            self.step()?;
        }
        self.drop_planned_faults("had not begun when all closures had ended");
        self.serve_guests()
    }

    /// None of them begins any more, which a script may not allow.
    fn drop_planned_faults(&mut self, why: &str) {
        if let Some(fault) = self.plan.faults.get(self.next_fault) {
            self.miss(fault, why);
        }
        self.next_fault = self.plan.faults.len();
    }

    /// H1 for guests: what they do proves little if a kind of fault that they asked for never struck, or few kinds of drawn ones did. What
    /// they achieved only their owner can count.
    pub(super) fn check_faults_struck(&self) -> Result<(), Violation> {
        if let Some(kind) = self.guests.due.iter().flatten().find(|kind| !self.faults.contains_key(*kind)) {
            let what = format!(
                "void: a fault of the kind {kind:?} was begun and never struck, which `tolerating_faults_in_vain` allows"
            );
            return Err(self.violation("H1", what));
        }
        let kinds = self.faults.keys().filter(|kind| self.guests.drawn.contains(*kind)).count();
        if self.guests.is_scripted || kinds >= KINDS_MIN {
            return Ok(());
        }
        let what = format!("void: the workload ended before {KINDS_MIN} kinds of faults had struck, after {kinds}");
        Err(self.violation("H1", what))
    }

    /// Does what guests ask for, and ends the world if one failed.
    pub(super) fn serve_guests(&mut self) -> Result<(), Violation> {
        if let Some(why) = self.guests.failed.borrow_mut().take() {
            return Err(self.violation("the workload", why));
        }
        if let Some(panic) = panics::take_first().filter(|_| !self.guests.tolerates_panics) {
            let hint = if self.guests.are_here() { ", which `tolerating_panics` allows" } else { "" };
            return Err(self.violation("panic", format!("{panic}; it was caught{hint}")));
        }
        let asked: Vec<Asked> = self.guests.requests.lock().drain(..).collect();
        for Asked { request, answer } in asked {
            match self.grant(request) {
                // A guest that ended meanwhile needs no answer.
                Some(granted) => drop(answer.send(granted)),
                None => self.guests.requests.lock().push_back(Asked { request, answer }),
            }
        }
        Ok(())
    }

    /// None if it has to wait.
    fn grant(&mut self, request: Request) -> Option<u64> {
        match request {
            Request::Begin { fault, lasts } => Some(self.begin(Scheduled { at: self.now(), lasts, fault }).unwrap_or_default()),
            Request::Heal => {
                self.heal();
                Some(0)
            }
            Request::HealForGood => {
                self.drop_planned_faults("had not begun when all was healed for good");
                self.grant(Request::Heal)
            }
            Request::Restart(node) => Some(if self.restart(node) { node } else { 0 }),
            Request::Ready => (self.all_ready() && !self.is_stop_due() && self.is_settled()).then_some(0),
            Request::Leader(shard) => self.leader(shard).filter(|leader| !self.is_out(leader)).map(|leader| leader.id()),
            Request::Begun if self.all_ready() || self.now() >= FAULTS_FROM => {
                self.miss_those_that_are_over();
                Some(0)
            }
            Request::Begun => None,
        }
    }

    /// Closures begin now: none of them meets a planned fault that has ended.
    fn miss_those_that_are_over(&self) {
        let is_over = |Scheduled { at, lasts, fault }: &&Scheduled| {
            let outlasts_its_time = !fault.is_sure() || matches!(fault, Fault::ClockJump { .. } | Fault::RollingRestart);
            !outlasts_its_time && at.saturating_add(*lasts) <= self.now()
        };
        if let Some(planned) = self.plan.faults.iter().find(is_over).filter(|_| self.guests.due.is_some()) {
            self.miss(planned, "was over when the closures began, which `tolerating_faults_in_vain` allows");
        }
    }

    /// Whether faults are over early, because all guests have ended.
    pub(super) fn guests_are_done(&self) -> bool {
        self.guests.are_here() && self.clients_have_ended()
    }
}
