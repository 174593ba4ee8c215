//! L2: a connected quorum follows one leader and serves requests, whatever happens to the other nodes.
//!
//! Raft paper, section 2: a cluster is available as long as a majority of its servers are running and can reach each other and
//! the clients. When the fault phase ends, a majority is healed, while the other nodes stay down, paused, partitioned or stalled.
//! If no node is in such a state, or a membership change is in progress, everything is healed first and the plan's `remainder`
//! faults are injected. Those may include a partial partition in which only one node reaches all others.
//!
//! Every shard must then serve writes and reads within a time limit, while the other clients keep working. A majority must also
//! apply everything committed, under one leader. R14 checks that their states agree.
//!
//! In half of the runs the probe client reaches only one node, which must forward its commands. That node has no fault, and a
//! link to every node that may lead, because a relay makes only one hop. The remaining faults may then also drop a leader's
//! responses to clients.
//!
//! Fairness on an overloaded node is not guaranteed. If nodes admit one command at a time, the other clients continue for only
//! 10 s.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::ShardId;
use cairn_node::internals::GroupStatus;
use tokio::sync::oneshot;

use crate::check::final_reads;
use crate::fault::{Fault, Scheduled, Who};
use crate::gateway::Gateway;
use crate::simulator::{Simulator, Violation};
use crate::site::Site;

/// The host of the probe client, which must be served. Partitioned and paused nodes do not respond to it either.
const PROBE_HOST: &str = "witness";
/// Longer than this check can take.
const UNTIL_HEALED: Duration = Duration::from_secs(600);
/// Time limit for every shard to serve the probe client.
const SERVES_MAX: Duration = Duration::from_secs(20);
/// How long the other clients compete with the probe client if nodes admit one command at a time.
const CONTENTION_MAX: Duration = Duration::from_secs(10);
/// Time limit for a majority to apply what was committed when the probe ended. Some nodes may need a checkpoint.
const CATCH_UP_MAX: Duration = Duration::from_secs(20);
/// Time limit for nodes to learn that their peers have free space again.
const WRITABLE_AGAIN_MAX: Duration = Duration::from_secs(15);
/// A leader may report read-only for this long after the last disk has free space again, based on a query sent just before.
const STALE_READ_ONLY_MAX: Duration = Duration::from_millis(500);

impl Simulator {
    /// Heals a quorum, and waits until it has served the probe client.
    pub(crate) fn serve_with_a_quorum(&mut self) -> Result<(), Violation> {
        let out = self.unavailable_nodes();
        self.heal_all_but(&out);
        // Until both complete, the quorum already lacks a node: one that lost its files, is still joining, or is starting.
        self.settle()?;
        self.start_all_but(&out)?;
        let (begin, served) = self.start_probe_client();
        let began = self.now();
        if out.is_empty() {
            self.break_minority();
        } else {
            self.note(format!("nodes that stay faulty: {out:?}"));
        }
        self.wait_until_writable()?;
        begin.send(self.probe_site()).expect("the probe client waits for this signal");
        if self.plan.permits.is_some() {
            self.stop_competing_clients(&served)?;
        }
        self.step_until("L2", "a connected quorum serves requests", SERVES_MAX, |_| served.get())?;
        self.note(format!("a quorum served: {:?}", self.now() - began));
        let committed: Vec<_> = (0..self.plan.shards).map(|shard| self.committed(ShardId(shard))).collect();
        self.step_until(
            "L2",
            "a connected quorum follows one leader and applies all committed entries",
            CATCH_UP_MAX,
            |simulator| (0..).map(ShardId).zip(&committed).all(|(shard, committed)| simulator.majority_has(shard, *committed)),
        )
    }

    /// Stops the other clients if the probe client is not served soon. An overloaded node rejects requests instead of queueing
    /// them, so winning its only permit is a matter of chance, and no time limit is safe.
    fn stop_competing_clients(&mut self, served: &Cell<bool>) -> Result<(), Violation> {
        let end = self.now() + CONTENTION_MAX;
        while !served.get() {
            if self.now() >= end {
                self.note("stopping the other clients");
                self.until.stop();
                break;
            }
            self.step()?;
        }
        Ok(())
    }

    /// The unavailable nodes, limited to a minority. Empty while the voters are uncertain.
    fn unavailable_nodes(&self) -> BTreeSet<u64> {
        if !self.is_settled() {
            return BTreeSet::new();
        }
        let is_out = |id: &u64| self.up_at.contains_key(id) || self.active.iter().any(|active| active.takes_out(*id));
        self.present().into_iter().filter(is_out).take(self.minority()).collect()
    }

    /// Injects the plan's `remainder` faults, on at most a minority of the nodes.
    fn break_minority(&mut self) {
        let minority = self.minority();
        let (mut hit, began) = (BTreeSet::new(), self.now());
        for fault in self.plan.remainder.clone() {
            if hit.len() < minority {
                hit.extend(self.begin(Scheduled { at: began, lasts: UNTIL_HEALED, fault }));
            }
        }
        if hit.is_empty() {
            // The planned targets were removed. Inject a fault anyway, because a healthy cluster would prove nothing.
            let fault = Fault::Crash { who: Who::Leader(0), power_cut: true };
            self.begin(Scheduled { at: began, lasts: UNTIL_HEALED, fault });
        }
    }

    /// How the probe client reaches the cluster.
    fn probe_site(&mut self) -> Site {
        let relays: Vec<u64> = self.present().into_iter().filter(|id| self.can_relay(*id)).collect();
        if !self.plan.probes_one_node() || relays.is_empty() {
            return Site::Simulated;
        }
        let node = *self.rng.pick(&relays);
        self.note(format!("the probe client reaches only node {node}"));
        Site::Behind(Gateway::To(node))
    }

    /// Starts the probe client. Returns its start signal and a flag that it sets when it is done.
    fn start_probe_client(&mut self) -> (oneshot::Sender<Site>, Rc<Cell<bool>>) {
        let served = Rc::new(Cell::new(false));
        let (begin, start_signal) = oneshot::channel();
        let (plan, history, done) = (self.plan.clone(), self.history.clone(), served.clone());
        self.sim.client(PROBE_HOST, async move {
            final_reads::serve(&plan, &start_signal.await?, history).await;
            done.set(true);
            Ok(())
        });
        self.probe_host = Some(PROBE_HOST);
        // Apply the active partitions to this client too.
        self.set_links();
        (begin, served)
    }

    /// The highest commit index that any reachable node reports for a shard.
    fn committed(&self, shard: ShardId) -> Option<u64> {
        self.statuses_of(shard).filter_map(|status| status.committed).max()
    }

    /// Whether a majority of all nodes follows one leader in one term and has applied up to `committed`.
    fn majority_has(&self, shard: ShardId, committed: Option<u64>) -> bool {
        let mut followers = BTreeMap::<_, usize>::new();
        for status in self.statuses_of(shard).filter(|status| status.applied >= committed) {
            if let Some(leader) = status.leader {
                *followers.entry((status.term, leader.node_id)).or_default() += 1;
            }
        }
        followers.into_values().any(|followers| followers * 2 > self.present().len())
    }

    /// A shard's status on every running node that is not cut off.
    fn statuses_of(&self, shard: ShardId) -> impl Iterator<Item = GroupStatus> {
        let statuses = self.reached().filter_map(|id| Some(self.machine(id).node()?.status()));
        statuses.flatten().filter(move |status| status.shard == shard)
    }

    /// Waits only until no node reports read-only. A node that reports ready but still rejects writes violates L2.
    fn wait_until_writable(&mut self) -> Result<(), Violation> {
        let last_read_only = Cell::new(self.now());
        self.step_until("L2", "nodes with free space accept writes again", WRITABLE_AGAIN_MAX, |simulator| {
            if simulator.is_read_only() {
                last_read_only.set(simulator.now());
            }
            simulator.now() >= last_read_only.get() + STALE_READ_ONLY_MAX
        })
    }

    /// Whether any reachable node with free space still reports read-only.
    fn is_read_only(&self) -> bool {
        let reports_read_only =
            |id: u64| self.machine(id).node().is_some_and(|node| node.not_ready().contains(&NotReady::ReadOnly.to_string()));
        self.reached().filter(|id| !self.active.iter().any(|active| active.limits_disk_of(*id))).any(reports_read_only)
    }

    /// The nodes that are not cut off from a quorum.
    pub(crate) fn reached(&self) -> impl Iterator<Item = u64> {
        self.present().into_iter().filter(|id| !self.active.iter().any(|active| active.cuts_off(*id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Cut;
    use crate::faults::disk::DiskSpeed;
    use crate::plan::{Load, Plan};

    #[test]
    fn unavailable_node_stays_down_until_the_others_have_served() {
        let (second, fault) = (Duration::from_secs, Fault::Crash { who: Who::Node(3), power_cut: true });
        let faults = vec![Scheduled { at: second(4), lasts: second(60), fault }];
        let plan = Plan { fjall: false, faults, faults_end: second(12), ..Plan::generate_with_nodes(1, 3) };
        let report = crate::simulator::report_of(plan);
        assert_eq!(report.violation, None);
        let when = |text: &str| report.log.lines.iter().find(|line| line.text.starts_with(text)).map(|line| line.at);
        let (served, started) = (when("a quorum served").expect("logged"), when("node-3 starts").expect("logged"));
        assert!(served <= started, "{served:?}, {started:?}");
    }

    #[test]
    fn minority_partition_persists_only_if_a_quorum_remains_without_it() {
        let second = Duration::from_secs;
        let apart = Fault::Partition { who: Who::Node(2), cut: Cut::Minority };
        let down = Fault::Crash { who: Who::Node(1), power_cut: false };
        for (faults, is_healed) in [(&[apart][..], false), (&[apart, down], true)] {
            let faults = faults.iter().map(|fault| Scheduled { at: second(4), lasts: second(60), fault: *fault }).collect();
            let plan = Plan { fjall: false, faults, faults_end: second(8), ..Plan::generate_with_nodes(1, 5) };
            let report = crate::simulator::report_of(plan);
            assert_eq!(report.violation, None);
            let out = if is_healed { "nodes that stay faulty: {1, 2}" } else { "nodes that stay faulty: {2, 3}" };
            assert!(report.log.lines.iter().any(|line| line.text == out), "{out}");
        }
    }

    #[test]
    fn overloaded_node_serves_the_probe_once_the_other_clients_stop() {
        let (base, faults_end) = (Plan::generate_with_nodes(1, 3), Duration::from_secs(9));
        let load = Load { clients: 4, sessions: 4, pause_max: Duration::ZERO, padding_max: 16, ..base.load };
        // A command holds the permit until a quorum has synced it.
        let disk_speed =
            DiskSpeed { sync_min: Duration::from_millis(100), sync_max: Duration::from_millis(100), ..base.disk_speed };
        let plan = Plan {
            shards: 1,
            permits: Some(1),
            timing_factor: 4,
            fjall: false,
            faults: Vec::new(),
            faults_end,
            load,
            disk_speed,
            ..base
        };
        // The outcome depends on the seed: with some the probe wins the permit immediately, and with others so few requests
        // succeed that the run is vacuous.
        let is_served_late = |seed| {
            let report = crate::simulator::report_of(Plan { seed, ..plan.clone() });
            assert!(report.violation.as_ref().is_none_or(|violation| violation.property == "H1"), "{:?}", report.violation);
            report.violation.is_none() && report.log.marks.get("clients stopped for the probe") == Some(&1)
        };
        assert!((1..=40).any(is_served_late));
    }

    #[test]
    fn leader_that_no_client_reaches_serves_through_a_follower() {
        let (remainder, faults_end) = (vec![Fault::LostAnswers { who: Who::Leader(0) }], Duration::from_secs(5));
        let plan = Plan { fjall: false, faults: Vec::new(), faults_end, remainder, ..Plan::generate_with_nodes(1, 3) };
        let report = crate::simulator::report_of(plan);
        assert_eq!(report.violation, None);
        assert_eq!(report.log.marks.get("probe served through one node"), Some(&1));
    }

    #[test]
    fn unavailable_cluster_violates_l2() {
        // More nodes stay down than a quorum tolerates.
        let remainder = vec![Fault::CrashQuorum { power_cut: false }];
        let faults_end = Duration::from_secs(5);
        let plan = Plan { fjall: false, faults: Vec::new(), faults_end, remainder, ..Plan::generate_with_nodes(1, 3) };
        let report = crate::simulator::report_of(plan);
        assert_eq!(report.violation.map(|violation| violation.property), Some("L2"));
    }
}
