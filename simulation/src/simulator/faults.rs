//! Starts and ends faults.
//!
//! Invariants:
//! - Machines and links reflect the combination of all active faults, so ending one never undoes another. Of two faults of the
//!   same kind on one machine, the later one wins while it lasts.
//! - A pause or a disk stall stays active only while it has an effect, so a node that counts as unavailable really is.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::mem::discriminant;
use std::time::Duration;

use cairn_machine::NodeId;
use tokio::sync::oneshot::error::TryRecvError;

use crate::fault::{Cut, Fault, INDEFINITE, Scheduled, Who};
use crate::faults::disk::{CrashPoint, DiskSpeed};
use crate::faults::partition::Links;
use crate::machine::{Backend, ExitReason, Machine, host_name};

use super::Simulator;
use super::operator::{Command, Outcome};

/// Half period of a flapping link.
const FLAP: Duration = Duration::from_millis(500);

/// Maximum time that a power failure waits for unsynced data.
const CUT_WAITS_MAX: Duration = Duration::from_millis(500);

/// An active fault and its target.
#[derive(Clone, Debug)]
pub(crate) struct Active {
    fault: Fault,
    node: u64,
    /// The target node, plus the others on its side of a minority partition.
    side: BTreeSet<u64>,
    /// Whether it has yet to take effect: when the node is up or, for a filling disk, when a write runs out of space.
    waits: bool,
    began: Duration,
    ends: Duration,
}

/// The progress of a rolling restart.
#[derive(Default)]
pub(super) struct Rolling {
    /// The nodes that remain to be restarted.
    nodes: VecDeque<u64>,
    /// Whether it has stopped at least one node.
    has_taken_effect: bool,
}

impl Active {
    /// Whether this fault keeps the node's writes from becoming durable.
    pub(super) fn stops_disk_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::StuckDisk { .. } | Fault::Pause { .. })
    }

    /// Whether this fault disconnects the node from a quorum, even if only one way or intermittently.
    pub(crate) fn cuts_off(&self, node: u64) -> bool {
        let is_cut_off = match self.fault {
            Fault::Pause { .. } | Fault::Hold { .. } => true,
            Fault::Partition { cut, .. } | Fault::Flap { cut, .. } => !matches!(cut, Cut::Pair | Cut::Link(_) | Cut::Bridge),
            _ => false,
        };
        self.side.contains(&node) && is_cut_off
    }

    /// Whether this fault makes the node useless to the others.
    pub(crate) fn takes_out(&self, node: u64) -> bool {
        self.cuts_off(node) || self.stops_disk_of(node)
    }

    fn is_stop_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::Stop { .. })
    }

    /// Whether this fault limits the node's free space.
    pub(crate) fn limits_disk_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::FullDisk { .. })
    }
}

impl Simulator {
    /// Starts the faults that are due.
    pub(super) fn begin_faults(&mut self) {
        while let Some(scheduled) = self.plan.faults.get(self.next_fault).copied() {
            if scheduled.at > self.now() || self.waits_for_unsynced(&scheduled) {
                return;
            }
            self.next_fault += 1;
            let node = self.begin(scheduled);
            self.machines.iter().for_each(|machine| machine.disk().hold_syncs(false));
            match node {
                Some(_) => self.user_clients.note_planned(&scheduled),
                None => self.miss(&scheduled, "could not start, or had no target"),
            }
        }
    }

    /// Whether to delay a generated power failure. Meanwhile the target disks hold their syncs, so that the failure finds
    /// unsynced data. Otherwise there is hardly ever any between ticks.
    fn waits_for_unsynced(&self, Scheduled { at, fault, .. }: &Scheduled) -> bool {
        let disks_min = match fault {
            Fault::Crash { power_cut: true, .. } => 1,
            Fault::CrashAll { power_cut: true } | Fault::CrashQuorum { power_cut: true } => 2,
            _ => return false,
        };
        if self.user_clients.is_user_test() || self.now() >= *at + CUT_WAITS_MAX {
            return false;
        }
        let hit = if disks_min == 1 { Vec::from_iter(self.find(*fault)) } else { self.machines.clone() };
        hit.iter().for_each(|machine| machine.disk().hold_syncs(true));
        hit.iter().filter(|machine| machine.disk().has_unsynced()).count() < disks_min
    }

    /// Starts a fault. Returns the affected node, or `None` if it had no target.
    pub(crate) fn begin(&mut self, Scheduled { lasts, fault, .. }: Scheduled) -> Option<u64> {
        let (machine, lasts) = (self.find(fault)?, lasts.min(INDEFINITE));
        let has_started = match fault {
            Fault::Add => self.losing.is_none() && self.begin_add(),
            Fault::Remove { .. } => self.losing.is_none() && self.begin_remove(machine.id()),
            Fault::Replace { .. } => self.losing.is_none() && self.begin_replace(machine.id()),
            Fault::Loss { loss, .. } => self.begin_loss(&machine, loss, lasts),
            Fault::DamagedLog { .. } => self.can_corrupt_log(&machine),
            Fault::ClientCutOff { client } => {
                (1..=self.plan.load.clients).contains(&client) && !self.user_clients.targets_finished_client(client)
            }
            Fault::Partition { cut: Cut::Link(other), .. } | Fault::Flap { cut: Cut::Link(other), .. } => {
                other != machine.id() && self.present().contains(&other)
            }
            // A generated fault may turn out to be a no-op, but a user's closure must get an error.
            Fault::Partition { cut, .. } | Fault::Flap { cut, .. } if self.user_clients.is_user_test() => {
                self.present().len() >= cut.nodes_min()
            }
            // A node that is starting can be killed, too.
            Fault::Crash { .. } if self.user_clients.is_user_test() => {
                !self.up_at.contains_key(&machine.id()) && !self.membership.kept_down.contains(&machine.id())
            }
            _ if fault.is_instantaneous() && self.user_clients.is_user_test() => machine.node().is_some(),
            _ => true,
        };
        if !has_started {
            return None;
        }
        self.note(format!("{fault:?} at {} for {lasts:?}", machine.host()));
        if matches!(fault, Fault::Loss { .. }) {
            return Some(machine.id());
        }
        self.user_clients.expect(fault);
        // A fault has no effect on a node that is down. It takes effect later if it is still active when the node starts.
        let needs_no_node = self.user_clients.is_user_test()
            && matches!(fault, Fault::Crash { .. } | Fault::Remove { .. } | Fault::Replace { .. });
        let has_taken_effect =
            fault.who().is_none() || needs_no_node || machine.node().is_some() || self.is_discovering(&machine);
        if has_taken_effect && !fault.is_deferred() && !matches!(fault, Fault::HandOver | Fault::RollingRestart) {
            self.count_fault(fault.kind());
        }
        let mut hit = machine.id();
        match fault {
            Fault::Crash { power_cut, .. } => self.take_down(&machine, power_cut, lasts),
            Fault::CrashAll { power_cut } => {
                for machine in self.machines.clone() {
                    self.take_down(&machine, power_cut, lasts);
                }
            }
            Fault::CrashQuorum { power_cut } => {
                let mut present = self.present();
                let first = self.rng.count(0, present.len() - 1);
                present.rotate_left(first);
                hit = present[0];
                for id in &present[..=present.len() / 2] {
                    self.take_down(&self.machine(*id), power_cut, lasts);
                }
            }
            Fault::Stop { .. } => machine.request_stop(),
            Fault::DiskError { access, .. } => machine.disk().fail_next(access),
            Fault::FullDisk { bytes, .. } => machine.disk().set_free_space(Some(bytes)),
            Fault::DamagedLog { is_cut, .. } => self.corrupt_log(&machine, is_cut),
            Fault::ClockJump { micros, .. } => machine.clock().jump(micros),
            Fault::HandOver => self.leader_transfers.push(self.operator.submit(Command::TransferLeadership)),
            Fault::RollingRestart => self.rolling = Rolling { nodes: self.present().into(), has_taken_effect: false },
            Fault::Reset { bytes_sent_max, .. } => machine.network().reset_all(bytes_sent_max),
            Fault::LateDelivery { .. } => machine.network().hold_requests(),
            Fault::LateForwarding { .. } => {
                let node = machine.node().map_or(NodeId(machine.id()), |node| node.identity().node_id);
                drop(self.operator.submit(Command::MoveAwayAndBack(node)));
            }
            Fault::DiesIn { .. } => machine.disk().set_crash_point(crash_point_of(fault)),
            Fault::DiesInFlush { flushes, .. } => {
                if let Backend::Memory(state_store) = machine.state_store() {
                    state_store.crash_after(flushes);
                }
            }
            Fault::Add => hit = self.machines.last()?.id(),
            Fault::Remove { .. } | Fault::Replace { .. } | Fault::Loss { .. } => {}
            // `set_state` applies these to the machine,
            Fault::SlowDisk { .. } | Fault::StuckDisk { .. } | Fault::Pause { .. } => {}
            Fault::ClockRate { .. } | Fault::LostAnswers { .. } | Fault::LateAppends { .. } => {}
            // and `set_links` applies these to the links.
            Fault::Partition { .. } | Fault::ClientCutOff { .. } | Fault::Flap { .. } | Fault::Hold { .. } => {}
            Fault::SlowLinks { .. } | Fault::Spikes { .. } => {}
        }
        let waits = fault.fills_disk() || (!has_taken_effect && fault.is_lasting());
        let (node, began) = (machine.id(), self.now());
        self.active.push(Active { fault, node, side: self.side_of(node, fault), waits, began, ends: began + lasts });
        self.set_state(&machine);
        self.set_links();
        Some(hit)
    }

    /// The nodes on the target's side of a partition. The set is fixed at the start: nodes added later are on the other side.
    fn side_of(&self, node: u64, fault: Fault) -> BTreeSet<u64> {
        let mut side = BTreeSet::from([node]);
        if matches!(fault, Fault::Partition { cut: Cut::Minority, .. } | Fault::Flap { cut: Cut::Minority, .. }) {
            let present = self.present();
            side.extend(present.iter().cycle().skip_while(|id| **id != node).take(self.minority()));
        }
        side
    }

    /// Counts a fault that took effect.
    pub(super) fn count_fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    /// Counts the deferred faults that have taken effect, and the completed leadership transfers.
    pub(super) fn count_deferred_faults(&mut self) {
        let machines = &self.machines;
        let takes_effect = |active: &Active| {
            let is_hit = |machine: &Machine| {
                if active.fault.fills_disk() { machine.disk().ran_out_of_space() } else { machine.node().is_some() }
            };
            machines.iter().any(|machine| machine.id() == active.node && is_hit(machine))
        };
        let mut kinds = Vec::new();
        for active in self.active.iter_mut().filter(|active| active.waits && takes_effect(active)) {
            active.waits = false;
            kinds.push(active.fault.kind());
        }
        self.leader_transfers.retain_mut(|outcome| match outcome.try_recv() {
            Ok(Outcome::Done) => {
                kinds.push(Fault::HandOver.kind());
                false
            }
            Ok(_) | Err(TryRecvError::Closed) => false,
            Err(TryRecvError::Empty) => true,
        });
        kinds.into_iter().for_each(|kind| self.count_fault(kind));
    }

    /// Counts a `DiesInFlush` fault if the node exited because of the injected flush failure.
    pub(super) fn count_flush(&mut self, machine: &Machine, ended: &ExitReason) {
        let takes_effect = |active: &&Active| active.node == machine.id() && matches!(active.fault, Fault::DiesInFlush { .. });
        if let (ExitReason::Failed(why), Some(active)) = (ended, self.active.iter().find(takes_effect))
            && why.contains(crate::check::exits::FAILED_FLUSH_TEXT)
        {
            self.count_fault(active.fault.kind());
        }
    }

    /// Ends the faults that have expired.
    pub(super) fn end_faults(&mut self) {
        let now = self.now();
        self.end_those(|active| active.ends <= now);
        let toggles = |active: &Active| {
            matches!(active.fault, Fault::Flap { .. } | Fault::Spikes { .. })
                && is_first_phase(active.began, now) != is_first_phase(active.began, now.saturating_sub(self.plan.tick))
        };
        if self.active.iter().any(toggles) {
            self.set_links();
        }
    }

    /// Ends the faults that do not survive a crash: its pause, its armed crashes, and disk faults that a power cycle
    /// clears.
    pub(super) fn end_faults_on_crash(&mut self, machine: &Machine, power_cut: bool) {
        let (was_running, is_disk_healed) = (machine.node().is_some(), power_cut && machine.recovers_on_power_cycle());
        self.end_those(|active| match active.fault {
            _ if active.node != machine.id() => false,
            Fault::Pause { .. } => was_running,
            Fault::DiesIn { .. } | Fault::DiesInFlush { .. } => true,
            Fault::StuckDisk { .. } | Fault::FullDisk { .. } => is_disk_healed,
            _ => false,
        });
    }

    fn end_those(&mut self, is_over: impl Fn(&Active) -> bool) {
        let over: Vec<_> = self.active.extract_if(.., |active| is_over(active)).collect();
        for active in &over {
            self.end(active);
        }
        if !over.is_empty() {
            self.set_links();
        }
    }

    /// Stops the next node of a rolling restart once the previous one is ready again.
    pub(super) fn advance_rolling_restart(&mut self) {
        let is_back = |id: &u64| self.machine(*id).node().is_some_and(|node| node.not_ready().is_empty());
        let Some(next) = self.rolling.nodes.front().copied() else { return };
        // Do not wait for a node that another fault keeps down.
        let is_quiet =
            self.up_at.is_empty() && self.present().iter().all(|id| is_back(id) || self.membership.kept_down.contains(id));
        if is_quiet {
            if !std::mem::replace(&mut self.rolling.has_taken_effect, true) {
                self.count_fault(Fault::RollingRestart.kind());
            }
            self.rolling.nodes.pop_front();
            self.machine(next).request_stop();
        }
    }

    /// How much longer a user's `Stop` fault keeps the node down.
    pub(super) fn stop_left(&self, machine: &Machine) -> Duration {
        let stops = self.active.iter().filter(|active| self.user_clients.is_user_test() && active.is_stop_of(machine.id()));
        stops.map(|stop| stop.ends.saturating_sub(self.now())).max().unwrap_or_default()
    }

    /// Starts a node that is down, or as soon as it has stopped. Returns false if the node does not exist, unless a random fault
    /// may have removed it.
    pub(super) fn restart(&mut self, node: u64) -> bool {
        self.end_those(|active| active.is_stop_of(node));
        let now = self.now();
        self.up_at.entry(node).and_modify(|at| *at = now);
        self.present().contains(&node) || !self.user_clients.is_scripted && self.membership.retired.contains(&node)
    }

    /// Whether a node is shutting down, or a rolling restart has nodes left.
    pub(super) fn is_stop_due(&self) -> bool {
        let is_stopping = |machine: &Machine| machine.node().is_some() && !machine.keeps_running();
        !self.rolling.nodes.is_empty() || self.machines.iter().any(is_stopping)
    }

    /// Ends all faults and starts every machine.
    pub(super) fn heal(&mut self) {
        self.heal_all_but(&BTreeSet::new());
    }

    /// Like [`Simulator::heal`], but keeps the faults that make only the nodes in `out` unavailable, until the next full heal.
    pub(crate) fn heal_all_but(&mut self, out: &BTreeSet<u64>) {
        self.note("heal");
        if !std::mem::take(&mut self.rolling.nodes).is_empty() {
            self.fail_script(
                "a rolling restart had not finished when the faults were healed or all closures had returned".to_owned(),
            );
        }
        self.stop_losing();
        self.end_those(|active| !(active.side.is_subset(out) && active.takes_out(active.node)));
        self.active.iter_mut().for_each(|active| active.ends = Duration::MAX);
        // Injected I/O errors that have not fired stay armed beyond their fault's duration.
        self.machines.iter().for_each(|machine| machine.disk().fail_none());
        // Release the syncs that were held for a pending power failure.
        self.machines.iter().for_each(|machine| machine.disk().hold_syncs(false));
        let now = self.now();
        for (id, at) in &mut self.up_at {
            *at = if out.contains(id) { Duration::MAX } else { now };
        }
    }

    fn end(&mut self, active: &Active) {
        let machine = self.machine(active.node);
        self.set_state(&machine);
        let same_kind = self.faults_of(&machine).filter(|other| discriminant(other) == discriminant(&active.fault)).last();
        match active.fault {
            Fault::FullDisk { .. } => machine.disk().set_free_space(same_kind.and_then(free_space_of)),
            Fault::DiesIn { .. } => machine.disk().set_crash_point(same_kind.and_then(crash_point_of)),
            Fault::DiesInFlush { .. } => match (machine.state_store(), same_kind) {
                (Backend::Memory(state_store), Some(Fault::DiesInFlush { flushes, .. })) => state_store.crash_after(flushes),
                (Backend::Memory(state_store), _) => state_store.restart(),
                (Backend::Fjall(_), _) => {}
            },
            // Another fault of the same kind is still active and takes over.
            _ if same_kind.is_some() => {}
            Fault::DamagedLog { .. } => self.repair_log(&machine),
            Fault::LateDelivery { .. } => machine.network().deliver(),
            // These leave nothing to undo,
            Fault::Crash { .. } | Fault::CrashAll { .. } | Fault::CrashQuorum { .. } | Fault::Stop { .. } => {}
            Fault::DiskError { .. } | Fault::ClockJump { .. } | Fault::Reset { .. } | Fault::Loss { .. } => {}
            Fault::HandOver | Fault::RollingRestart | Fault::Add | Fault::Remove { .. } | Fault::Replace { .. } => {}
            // and these are recomputed from the active faults.
            Fault::SlowDisk { .. } | Fault::StuckDisk { .. } | Fault::Pause { .. } => {}
            Fault::ClockRate { .. } | Fault::LostAnswers { .. } | Fault::SlowLinks { .. } | Fault::Spikes { .. } => {}
            Fault::Partition { .. } | Fault::ClientCutOff { .. } | Fault::Flap { .. } | Fault::Hold { .. } => {}
            Fault::LateForwarding { .. } | Fault::LateAppends { .. } => {}
        }
    }

    /// A machine's active faults, oldest first.
    fn faults_of(&self, machine: &Machine) -> impl Iterator<Item = Fault> {
        let id = machine.id();
        self.active.iter().filter(move |active| active.node == id).map(|active| active.fault)
    }

    /// Applies the active faults to a machine's disk, clock and connections. If two conflict, the later one wins.
    fn set_state(&self, machine: &Machine) {
        let (mut speed, mut rate, mut peer_delay) = (self.plan.disk_speed, None, None);
        for fault in self.faults_of(machine) {
            match fault {
                Fault::SlowDisk { sync_max, .. } => {
                    speed = DiskSpeed { sync_max, sync_min: sync_max / 4, access_max: sync_max / 10 }
                }
                Fault::ClockRate { thousandths, .. } => rate = Some(thousandths),
                Fault::LateAppends { delay_max, .. } => peer_delay = Some(delay_max),
                _ => {}
            }
        }
        machine.disk().set_speed(speed);
        machine.disk().set_stuck(self.active.iter().any(|active| active.stops_disk_of(machine.id())));
        machine.time_control().set_rate(rate);
        if self.faults_of(machine).any(|fault| matches!(fault, Fault::Pause { .. })) {
            machine.time_control().pause();
        } else {
            machine.time_control().resume();
        }
        machine.network().lose_responses(self.faults_of(machine).any(|fault| matches!(fault, Fault::LostAnswers { .. })));
        machine.network().delay_peer_requests(peer_delay);
        machine.network().hold_forwarded(self.faults_of(machine).any(|fault| matches!(fault, Fault::LateForwarding { .. })));
    }

    fn find(&self, fault: Fault) -> Option<Machine> {
        // A fault without a target is attributed to the first member.
        let who = fault.who().or_else(|| Some(Who::Node(*self.present().first()?)))?;
        let found = match who {
            Who::Node(id) => self.machines.iter().find(|machine| machine.id() == id).cloned(),
            Who::Leader(shard) | Who::Follower(shard) if shard >= self.plan.shards => None,
            Who::Leader(shard) => {
                let present = self.present().into_iter().map(|id| self.machine(id));
                let candidates = self.leader(shard).into_iter().chain(present);
                // In a script, targeting the leader twice means two different nodes.
                candidates.min_by_key(|machine| (machine.node().is_none(), self.user_clients.is_scripted && self.is_out(machine)))
            }
            Who::Follower(shard) => {
                let leader = self.leader(shard).map(|leader| leader.id());
                // In a user's test, targeting a follower twice means two different nodes.
                let follows = |machine: &&Machine| Some(machine.id()) != leader && machine.node().is_some();
                self.machines
                    .iter()
                    .filter(follows)
                    .find(|machine| !(self.user_clients.is_user_test() && self.is_out(machine)))
                    .cloned()
            }
        };
        // Removed nodes cannot be targeted.
        found.filter(|machine| !self.membership.retired.contains(&machine.id()))
    }

    /// Whether a node is down, stopping, or made useless to the others by a fault.
    pub(super) fn is_out(&self, machine: &Machine) -> bool {
        !machine.keeps_running()
            || self.active.iter().any(|active| active.takes_out(machine.id()))
            || self.has_lost_most_links(machine)
    }

    /// Whether individual cut or flapping links leave a node without a quorum, provided that the voters are known. Links to a
    /// node that is itself cut off do not count.
    fn has_lost_most_links(&self, machine: &Machine) -> bool {
        let (host, links) = (machine.host(), self.cut_links(|_| true));
        let is_lost = |id: &u64| links.is_cut(&host, &host_name(*id)) && !self.active.iter().any(|active| active.cuts_off(*id));
        self.membership.is_settled() && self.present().into_iter().filter(is_lost).count() > self.minority()
    }

    /// Whether a node has no fault of its own, and has a link to every node that is not cut off.
    pub(crate) fn can_relay(&self, node: u64) -> bool {
        let (machine, links) = (self.machine(node), self.cut_links(|_| true));
        !self.is_out(&machine)
            && self.faults_of(&machine).all(|fault| matches!(fault, Fault::Partition { cut: Cut::Bridge, .. }))
            && !self.reached().any(|other| links.is_cut(&machine.host(), &host_name(other)))
    }

    /// The links that are cut by partitions, or by flapping faults for which `is_down` holds.
    fn cut_links(&self, is_down: impl Fn(&Active) -> bool) -> Links {
        let mut links = Links::default();
        for active in &self.active {
            match active.fault {
                Fault::Partition { cut, .. } => self.cut(&mut links, active, cut),
                Fault::Flap { cut, .. } if is_down(active) => self.cut(&mut links, active, cut),
                _ => {}
            }
        }
        links
    }

    /// The node hosts and the client hosts. The operator is not included, so its links are never faulty.
    fn hosts(&self) -> (Vec<String>, Vec<String>) {
        let nodes = self.present().into_iter().map(|id| self.machine(id).host()).collect();
        let clients = (1..=self.plan.load.clients).map(super::client_host);
        let others =
            [self.probe_host, self.plan.backup.then_some(crate::backup::HOST), self.plan.groups.then_some(crate::groups::HOST)];
        (nodes, clients.chain(others.into_iter().flatten().map(str::to_owned)).collect())
    }

    /// Counts the injected I/O errors that fired, and kills the nodes that have reached a crash point.
    pub(super) fn poll_disks(&mut self) {
        for machine in self.machines.clone() {
            for access in machine.disk().take_failed() {
                self.count_fault(Fault::DiskError { who: Who::Node(machine.id()), access }.kind());
            }
            if !machine.disk().has_crashed() {
                continue;
            }
            let crash_point = self.active.iter().rev().find_map(|active| match active.fault {
                Fault::DiesIn { power_cut, .. } if active.node == machine.id() => Some((active.fault.kind(), power_cut)),
                _ => None,
            });
            self.note(format!("{} crashes in a disk call", machine.host()));
            if let Some((kind, _)) = crash_point {
                self.count_fault(kind);
            }
            let down = self.rng.time(Duration::from_millis(100), super::RESTART_MAX);
            self.take_down(&machine, crash_point.is_some_and(|(_, power_cut)| power_cut), down);
        }
    }

    pub(crate) fn set_links(&mut self) {
        let mut links = self.cut_links(|flap| is_first_phase(flap.began, self.now()));
        for active in &self.active {
            match active.fault {
                Fault::Hold { .. } | Fault::Pause { .. } => self.each_link(active.node, |one, other| links.hold(one, other)),
                Fault::Spikes { .. } if !is_first_phase(active.began, self.now()) => {}
                Fault::SlowLinks { latency_max, .. } | Fault::Spikes { latency_max, .. } => {
                    self.each_link(active.node, |one, other| links.slow(one, other, latency_max));
                }
                Fault::ClientCutOff { client } => {
                    let client = super::client_host(client);
                    self.hosts().0.iter().for_each(|node| cut_both(&mut links, &client, node));
                }
                _ => {}
            }
        }
        if links != self.links {
            links.apply(&self.links, &self.sim, self.plan.latency_max);
            self.links = links;
        }
    }

    /// Crashes a host. A killed process closes its connections. A machine without power sends nothing, so its peers keep theirs
    /// open. But silencing a host in turmoil also drops its messages in flight, which could hide a premature acknowledgement. So
    /// only every second power failure is silent.
    pub(super) fn crash(&mut self, machine: &Machine, power_cut: bool) {
        let mut cut_off = self.links.clone();
        if power_cut && self.plan.seed.wrapping_add(machine.incarnations()).is_multiple_of(2) {
            self.each_link(machine.id(), |host, other| cut_off.cut(host, other));
        }
        cut_off.apply(&self.links, &self.sim, self.plan.latency_max);
        self.sim.crash(machine.host().as_str());
        self.links.apply(&cut_off, &self.sim, self.plan.latency_max);
    }

    /// Calls `change` for the link from a node to every other host.
    fn each_link(&self, node: u64, mut change: impl FnMut(&str, &str)) {
        let (nodes, clients) = self.hosts();
        let host = self.machine(node).host();
        for other in nodes.iter().chain(&clients) {
            change(&host, other);
        }
    }

    fn cut(&self, links: &mut Links, active: &Active, cut: Cut) {
        let (node, (nodes, _)) = (active.node, self.hosts());
        let host = self.machine(node).host();
        match cut {
            Cut::Isolate => self.each_link(node, |host, other| cut_both(links, host, other)),
            Cut::Mute => self.each_link(node, |host, other| links.cut(host, other)),
            Cut::Deaf => self.each_link(node, |host, other| links.cut(other, host)),
            Cut::FromNodes | Cut::Minority => {
                for other in self.present().into_iter().filter(|other| !active.side.contains(other)) {
                    active.side.iter().for_each(|one| cut_both(links, &host_name(*one), &host_name(other)));
                }
            }
            Cut::Pair => {
                let present = self.present();
                if let Some(next) = present.iter().find(|id| **id > node).or(present.first()) {
                    cut_both(links, &host, &self.machine(*next).host());
                }
            }
            Cut::Link(other) => cut_both(links, &host, &host_name(other)),
            Cut::Bridge => {
                let (low, high): (Vec<&String>, Vec<&String>) =
                    nodes.iter().filter(|other| **other != host).partition(|other| **other < host);
                // Split the others evenly, so that neither half is empty whichever node is the bridge.
                let others: Vec<&String> = low.into_iter().chain(high).collect();
                let (one, other) = others.split_at(others.len() / 2);
                for a in one {
                    for b in other {
                        cut_both(links, a, b);
                    }
                }
            }
        }
    }
}

/// The free space that a fault leaves. `None` means unlimited.
fn free_space_of(fault: Fault) -> Option<u64> {
    if let Fault::FullDisk { bytes, .. } = fault { Some(bytes) } else { None }
}

/// The fault's crash point, if it has one.
fn crash_point_of(fault: Fault) -> Option<CrashPoint> {
    let Fault::DiesIn { access, moment, calls_before, .. } = fault else { return None };
    Some(CrashPoint { access, moment, calls_before })
}

fn cut_both(links: &mut Links, one: &str, other: &str) {
    links.cut(one, other);
    links.cut(other, one);
}

/// Whether an intermittent fault is in the first of its two phases.
fn is_first_phase(began: Duration, now: Duration) -> bool {
    let phases = now.saturating_sub(began).as_millis() / FLAP.as_millis();
    phases.is_multiple_of(2)
}
