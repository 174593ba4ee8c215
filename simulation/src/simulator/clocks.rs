//! Sets the plan's [wrong clock](Plan::wrong_clock), and asks the nodes for restore points while it is wrong.

use std::time::Duration;

use cairn_machine::Timestamp;
use futures::future::OptionFuture;

use super::{Discovery, Simulator};
use crate::check::invariants::InvariantChecker;
use crate::check::times;
use crate::gateway::Gateway;
use crate::history::now;
use crate::plan::Plan;
use crate::plan::wrong_clock::{Whose, WrongClock};
use crate::rng::SimRng;
use crate::site::Site;
use crate::workload::Until;

const MARK_DEADLINE: Duration = Duration::from_millis(800);
/// Each restore point pauses the writes.
const MARK_INTERVAL: Duration = Duration::from_secs(2);

impl Simulator {
    /// Call it before the first tick. Users' closures move clocks themselves.
    pub(super) fn start_wrong_clock(&mut self) {
        self.wrong_clock = self.plan.wrong_clock().filter(|_| !self.user_clients.is_user_test());
        if self.wrong_clock.is_some() {
            let bootstrapped = OptionFuture::from(self.discovery.as_ref().map(Discovery::bootstrapped));
            let (plan, until, checker) = (self.plan.clone(), self.until.clone(), self.checker.clone());
            self.sim.client("marker", async move {
                bootstrapped.await;
                take_restore_points(&plan, &until, &checker).await;
                Ok(())
            });
        }
    }

    pub(super) fn poll_clocks(&mut self) {
        if let Some(WrongClock { whose, micros }) = self.wrong_clock
            && let Some(machine) = match whose {
                Whose::Machine(id) => Some(self.machine(id)),
                Whose::LeaderAt(at) if self.now() >= at => self.leader(0),
                Whose::LeaderAt(_) | Whose::Agent => None,
            }
        {
            self.note(format!("the clock of {} jumps by {} s", machine.host(), micros / 1_000_000));
            self.checker.mark("clock far from the others");
            machine.clock().jump(micros);
            self.wrong_clock = None;
        }
        let wrong = self.machines.iter().filter(|machine| machine.clock().has_jumped()).count();
        self.checker.check_times(wrong <= 1 && self.plan.nodes >= 3 && !self.user_clients.is_user_test());
    }
}

async fn take_restore_points(plan: &Plan, until: &Until, checker: &InvariantChecker) {
    let mut rng = SimRng::new(plan.seed).stream("marker");
    let connect = |node| Site::Behind(Gateway::To(node)).connect(plan, &mut rng).with_deadline(MARK_DEADLINE).backup(0);
    let services: Vec<_> = (1..=plan.nodes).map(connect).collect();
    for (node, service) in (1..=plan.nodes).zip(&services).cycle().take_while(|_| !until.is_over()) {
        let requested = now();
        if let Ok(mark) = service.mark().await {
            let (name, time) = (format!("a restore point of node {node}"), Timestamp(mark.unix_millis * 1_000));
            match times::restore_point(&name, time, requested) {
                Ok(()) => checker.mark("restore point dated"),
                Err(violation) => checker.report(violation),
            }
        }
        tokio::time::sleep(MARK_INTERVAL).await;
    }
}
