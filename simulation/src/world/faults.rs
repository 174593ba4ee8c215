//! Faults as they begin and end.
//!
//! Invariants
//! - Machines and links are as the faults that go on ask for together: the end of one undoes no other. Of two alike on one machine the
//!   later one holds while it lasts.
//! - A pause, or a disk that is stuck, goes on only as long as it has its effect, so that whoever counts as out of action is.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::mem::discriminant;
use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;

use crate::fault::{Cut, FOR_EVER, Fault, Scheduled, Who};
use crate::faults::disk::{Deadly, DiskSpeed};
use crate::faults::partition::Links;
use crate::machine::{Backend, Ended, Machine, host_name};

use super::World;
use super::operator::{Order, Outcome};

/// A flapping link changes this often.
const FLAP: Duration = Duration::from_millis(500);

/// A power cut waits at most so long for something that was not synced.
const CUT_WAITS_MAX: Duration = Duration::from_millis(500);

/// A fault that has begun, with the machine that it hit.
#[derive(Clone, Debug)]
pub(super) struct Active {
    fault: Fault,
    node: u64,
    /// That machine, and those that are on its side of a cut around a minority.
    side: BTreeSet<u64>,
    /// Whether it is yet to strike: as soon as the node is up or, if it fills the disk, as soon as a write meets the end.
    waits: bool,
    began: Duration,
    ends: Duration,
}

/// A rolling restart that is under way, or over.
#[derive(Default)]
pub(super) struct Rolling {
    /// Nodes that it has yet to come to.
    nodes: VecDeque<u64>,
    /// It has stopped one.
    has_struck: bool,
}

impl Active {
    /// Whether nothing that the node writes becomes durable as long as it goes on.
    pub(super) fn stops_disk_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::StuckDisk { .. } | Fault::Pause { .. })
    }

    /// Whether the node and a quorum of the others do not hear each other, or only one way or now and then, as long as it goes on.
    pub(super) fn cuts_off(&self, node: u64) -> bool {
        let is_cut_off = match self.fault {
            Fault::Pause { .. } | Fault::Hold { .. } => true,
            Fault::Partition { cut, .. } | Fault::Flap { cut, .. } => !matches!(cut, Cut::Pair | Cut::Link(_) | Cut::Bridge),
            _ => false,
        };
        self.side.contains(&node) && is_cut_off
    }

    /// Whether the node is of no use to the others as long as it goes on.
    pub(super) fn takes_out(&self, node: u64) -> bool {
        self.cuts_off(node) || self.stops_disk_of(node)
    }

    fn is_stop_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::Stop { .. })
    }

    /// Whether the node's disk is nearly full as long as it goes on.
    pub(super) fn limits_disk_of(&self, node: u64) -> bool {
        self.node == node && matches!(self.fault, Fault::FullDisk { .. })
    }
}

impl World {
    /// Begins the faults whose time has come.
    pub(super) fn begin_faults(&mut self) {
        while let Some(scheduled) = self.plan.faults.get(self.next_fault).copied() {
            if scheduled.at > self.now() || self.waits_for_unsynced(&scheduled) {
                return;
            }
            self.next_fault += 1;
            let node = self.begin(scheduled);
            self.machines.iter().for_each(|machine| machine.disk().hold_syncs(false));
            match node {
                Some(_) => self.guests.note_planned(&scheduled),
                None => self.miss(&scheduled, "could not begin, or had nothing to hit"),
            }
        }
    }

    /// Whether a drawn power cut comes a little later. Until then the disks that it may hit sync nothing, so that it finds something that
    /// was written and not synced: between two ticks there is hardly ever anything.
    fn waits_for_unsynced(&self, Scheduled { at, fault, .. }: &Scheduled) -> bool {
        let disks_min = match fault {
            Fault::Crash { power_cut: true, .. } => 1,
            Fault::CrashAll { power_cut: true } | Fault::CrashQuorum { power_cut: true } => 2,
            _ => return false,
        };
        if self.guests.are_here() || self.now() >= *at + CUT_WAITS_MAX {
            return false;
        }
        let hit = if disks_min == 1 { Vec::from_iter(self.find(*fault)) } else { self.machines.clone() };
        hit.iter().for_each(|machine| machine.disk().hold_syncs(true));
        hit.iter().filter(|machine| machine.disk().has_unsynced()).count() < disks_min
    }

    /// Begins a fault; the node that it hit, none if there was none to hit.
    pub(super) fn begin(&mut self, Scheduled { lasts, fault, .. }: Scheduled) -> Option<u64> {
        let (machine, lasts) = (self.find(fault)?, lasts.min(FOR_EVER));
        let is_begun = match fault {
            Fault::Add => self.losing.is_none() && self.begin_add(),
            Fault::Remove { .. } => self.losing.is_none() && self.begin_remove(machine.id()),
            Fault::Replace { .. } => self.losing.is_none() && self.begin_replace(machine.id()),
            Fault::Loss { loss, .. } => self.begin_loss(&machine, loss, lasts),
            Fault::DamagedLog { .. } => self.can_damage_log(&machine),
            Fault::ClientCutOff { client } => {
                (1..=self.plan.load.clients).contains(&client) && !self.guests.is_aimed_at_in_vain(client)
            }
            Fault::Partition { cut: Cut::Link(other), .. } | Fault::Flap { cut: Cut::Link(other), .. } => {
                other != machine.id() && self.present().contains(&other)
            }
            // What is drawn may come to nothing now and then; a guest is told.
            Fault::Partition { cut, .. } | Fault::Flap { cut, .. } if self.guests.are_here() => {
                self.present().len() >= cut.nodes_min()
            }
            // A node that is starting can be killed, too.
            Fault::Crash { .. } if self.guests.are_here() => {
                !self.up_at.contains_key(&machine.id()) && !self.roster.kept_down.contains(&machine.id())
            }
            _ if fault.is_moment() && self.guests.are_here() => machine.node().is_some(),
            _ => true,
        };
        if !is_begun {
            return None;
        }
        self.note(format!("{fault:?} at {} for {lasts:?}", machine.host()));
        if matches!(fault, Fault::Loss { .. }) {
            return Some(machine.id());
        }
        self.guests.expect(fault);
        // What is down cannot be hit; it can be later, if the fault is still there when it comes up.
        let needs_no_node =
            self.guests.are_here() && matches!(fault, Fault::Crash { .. } | Fault::Remove { .. } | Fault::Replace { .. });
        let has_struck = fault.who().is_none() || needs_no_node || machine.node().is_some();
        if has_struck && !fault.lies_in_wait() && !matches!(fault, Fault::HandOver | Fault::RollingRestart) {
            self.struck(fault.kind());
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
                let first = self.dice.count(0, present.len() - 1);
                present.rotate_left(first);
                hit = present[0];
                for id in &present[..=present.len() / 2] {
                    self.take_down(&self.machine(*id), power_cut, lasts);
                }
            }
            Fault::Stop { .. } => machine.ask_to_stop(),
            Fault::DiskError { access, .. } => machine.disk().fail_next(access),
            Fault::FullDisk { bytes, .. } => machine.disk().set_room(Some(bytes)),
            Fault::DamagedLog { is_cut, .. } => self.damage_log(&machine, is_cut),
            Fault::ClockJump { micros, .. } => machine.clock().jump(micros),
            Fault::HandOver => self.handing_over.push(self.operator.ask(Order::HandOver)),
            Fault::RollingRestart => self.rolling = Rolling { nodes: self.present().into(), has_struck: false },
            Fault::Reset { bytes_sent_max, .. } => machine.network().reset_all(bytes_sent_max),
            Fault::LateDelivery { .. } => machine.network().keep_back(),
            Fault::DiesIn { .. } => machine.disk().strike(deadly_call_of(fault)),
            Fault::DiesInFlush { flushes, .. } => {
                if let Backend::Memory(tables) = machine.tables() {
                    tables.crash_after(flushes);
                }
            }
            Fault::Add => hit = self.machines.last()?.id(),
            Fault::Remove { .. } | Fault::Replace { .. } | Fault::Loss { .. } => {}
            // These are states of the machine,
            Fault::SlowDisk { .. } | Fault::StuckDisk { .. } | Fault::Pause { .. } => {}
            Fault::ClockRate { .. } | Fault::LostAnswers { .. } => {}
            // and these of links.
            Fault::Partition { .. } | Fault::ClientCutOff { .. } | Fault::Flap { .. } | Fault::Hold { .. } => {}
            Fault::SlowLinks { .. } | Fault::Spikes { .. } => {}
        }
        let waits = fault.fills_disk() || (!has_struck && fault.goes_on());
        let (node, began) = (machine.id(), self.now());
        self.active.push(Active { fault, node, side: self.side_of(node, fault), waits, began, ends: began + lasts });
        self.set_state(&machine);
        self.set_links();
        Some(hit)
    }

    /// The machines that a fault around this one takes with it. They are found once: who comes later is on the other side.
    fn side_of(&self, node: u64, fault: Fault) -> BTreeSet<u64> {
        let mut side = BTreeSet::from([node]);
        if matches!(fault, Fault::Partition { cut: Cut::Minority, .. } | Fault::Flap { cut: Cut::Minority, .. }) {
            let present = self.present();
            side.extend(present.iter().cycle().skip_while(|id| **id != node).take(self.minority()));
        }
        side
    }

    /// A fault of this kind did something.
    pub(super) fn struck(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    /// Counts the faults that have struck meanwhile, and leaders that have handed over.
    pub(super) fn count_those_that_waited(&mut self) {
        let machines = &self.machines;
        let strikes = |active: &Active| {
            let is_hit = |machine: &Machine| {
                if active.fault.fills_disk() { machine.disk().has_met_end() } else { machine.node().is_some() }
            };
            machines.iter().any(|machine| machine.id() == active.node && is_hit(machine))
        };
        let mut kinds = Vec::new();
        for active in self.active.iter_mut().filter(|active| active.waits && strikes(active)) {
            active.waits = false;
            kinds.push(active.fault.kind());
        }
        self.handing_over.retain_mut(|outcome| match outcome.try_recv() {
            Ok(Outcome::Done) => {
                kinds.push(Fault::HandOver.kind());
                false
            }
            Ok(_) | Err(TryRecvError::Closed) => false,
            Err(TryRecvError::Empty) => true,
        });
        kinds.into_iter().for_each(|kind| self.struck(kind));
    }

    /// A node that cannot go on because its tables take no more flushes died in one.
    pub(super) fn count_flush(&mut self, machine: &Machine, ended: &Ended) {
        let strikes = |active: &&Active| active.node == machine.id() && matches!(active.fault, Fault::DiesInFlush { .. });
        if let (Ended::Failed(why), Some(active)) = (ended, self.active.iter().find(strikes))
            && why.contains(super::exit_check::NAME_OF_A_FAILED_FLUSH)
        {
            self.struck(active.fault.kind());
        }
    }

    /// Ends the faults whose time is over.
    pub(super) fn end_faults(&mut self) {
        let now = self.now();
        self.end_those(|active| active.ends <= now);
        let turns = |active: &Active| {
            matches!(active.fault, Fault::Flap { .. } | Fault::Spikes { .. })
                && is_first_phase(active.began, now) != is_first_phase(active.began, now.saturating_sub(self.plan.tick))
        };
        if self.active.iter().any(turns) {
            self.set_links();
        }
    }

    /// Ends what does not outlast a node's death: the pause of its process, other deaths that lay in wait for it, and what ailed a disk
    /// that is whole after the power cut.
    pub(super) fn end_with_life(&mut self, machine: &Machine, power_cut: bool) {
        let (was_running, is_disk_whole) = (machine.node().is_some(), power_cut && machine.is_cured_by_power_cut());
        self.end_those(|active| match active.fault {
            _ if active.node != machine.id() => false,
            Fault::Pause { .. } => was_running,
            Fault::DiesIn { .. } | Fault::DiesInFlush { .. } => true,
            Fault::StuckDisk { .. } | Fault::FullDisk { .. } => is_disk_whole,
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

    /// Stops the next node of a rolling restart when the one before is back.
    pub(super) fn roll_on(&mut self) {
        let is_back = |id: &u64| self.machine(*id).node().is_some_and(|node| node.not_ready().is_empty());
        let Some(next) = self.rolling.nodes.front().copied() else { return };
        // A node that is kept down is not waited for: another fault sees to it.
        let is_quiet = self.up_at.is_empty() && self.present().iter().all(|id| is_back(id) || self.roster.kept_down.contains(id));
        if is_quiet {
            if !std::mem::replace(&mut self.rolling.has_struck, true) {
                self.struck(Fault::RollingRestart.kind());
            }
            self.rolling.nodes.pop_front();
            self.machine(next).ask_to_stop();
        }
    }

    /// For how long a guest has meant the node to stay stopped.
    pub(super) fn stop_left(&self, machine: &Machine) -> Duration {
        let stops = self.active.iter().filter(|active| self.guests.are_here() && active.is_stop_of(machine.id()));
        stops.map(|stop| stop.ends.saturating_sub(self.now())).max().unwrap_or_default()
    }

    /// Starts a node that is down, or as soon as it has stopped; false if there is no such node, and no drawn fault can be the reason.
    pub(super) fn restart(&mut self, node: u64) -> bool {
        self.end_those(|active| active.is_stop_of(node));
        let now = self.now();
        self.up_at.entry(node).and_modify(|at| *at = now);
        self.present().contains(&node) || !self.guests.is_scripted && self.roster.retired.contains(&node)
    }

    /// Whether a node is about to stop, or a rolling restart has yet to come to one.
    pub(super) fn is_stop_due(&self) -> bool {
        let is_stopping = |machine: &Machine| machine.node().is_some() && !machine.runs_on();
        !self.rolling.nodes.is_empty() || self.machines.iter().any(is_stopping)
    }

    /// Ends all faults and brings every machine up.
    pub(super) fn heal(&mut self) {
        self.heal_all_but(&BTreeSet::new());
    }

    /// As [`World::heal`], but what takes these machines out of action, and no other, goes on until then.
    pub(super) fn heal_all_but(&mut self, out: &BTreeSet<u64>) {
        self.note("heal");
        if !std::mem::take(&mut self.rolling.nodes).is_empty() {
            self.fail_script("a rolling restart was not over when all was healed, or all closures had ended".to_owned());
        }
        self.stop_losing();
        self.end_those(|active| !(active.side.is_subset(out) && active.takes_out(active.node)));
        self.active.iter_mut().for_each(|active| active.ends = Duration::MAX);
        // Those that met no call wait beyond the time of their faults.
        self.machines.iter().for_each(|machine| machine.disk().fail_none());
        // Nor does a power cut come any more for which they are held.
        self.machines.iter().for_each(|machine| machine.disk().hold_syncs(false));
        let now = self.now();
        for (id, at) in &mut self.up_at {
            *at = if out.contains(id) { Duration::MAX } else { now };
        }
    }

    fn end(&mut self, active: &Active) {
        let machine = self.machine(active.node);
        self.set_state(&machine);
        let alike = self.faults_of(&machine).filter(|other| discriminant(other) == discriminant(&active.fault)).last();
        match active.fault {
            Fault::FullDisk { .. } => machine.disk().set_room(alike.and_then(room_of)),
            Fault::DiesIn { .. } => machine.disk().strike(alike.and_then(deadly_call_of)),
            Fault::DiesInFlush { .. } => match (machine.tables(), alike) {
                (Backend::Memory(tables), Some(Fault::DiesInFlush { flushes, .. })) => tables.crash_after(flushes),
                (Backend::Memory(tables), _) => tables.restart(),
                (Backend::Fjall(_), _) => {}
            },
            // What it has begun is the other one's by now.
            _ if alike.is_some() => {}
            Fault::DamagedLog { .. } => self.mend_log(&machine),
            Fault::LateDelivery { .. } => machine.network().deliver(),
            // These leave nothing that ends with them,
            Fault::Crash { .. } | Fault::CrashAll { .. } | Fault::CrashQuorum { .. } | Fault::Stop { .. } => {}
            Fault::DiskError { .. } | Fault::ClockJump { .. } | Fault::Reset { .. } | Fault::Loss { .. } => {}
            Fault::HandOver | Fault::RollingRestart | Fault::Add | Fault::Remove { .. } | Fault::Replace { .. } => {}
            // and these are states, which follow from the faults that go on.
            Fault::SlowDisk { .. } | Fault::StuckDisk { .. } | Fault::Pause { .. } => {}
            Fault::ClockRate { .. } | Fault::LostAnswers { .. } | Fault::SlowLinks { .. } | Fault::Spikes { .. } => {}
            Fault::Partition { .. } | Fault::ClientCutOff { .. } | Fault::Flap { .. } | Fault::Hold { .. } => {}
        }
    }

    /// What goes on at a machine, the oldest first.
    fn faults_of(&self, machine: &Machine) -> impl Iterator<Item = Fault> {
        let id = machine.id();
        self.active.iter().filter(move |active| active.node == id).map(|active| active.fault)
    }

    /// Makes a machine as slow, still and mute as the faults that go on there ask for: of two that differ the later one holds.
    fn set_state(&self, machine: &Machine) {
        let (mut speed, mut rate) = (self.plan.disk_speed, None);
        for fault in self.faults_of(machine) {
            match fault {
                Fault::SlowDisk { sync_max, .. } => {
                    speed = DiskSpeed { sync_max, sync_min: sync_max / 4, access_max: sync_max / 10 }
                }
                Fault::ClockRate { thousandths, .. } => rate = Some(thousandths),
                _ => {}
            }
        }
        machine.disk().set_speed(speed);
        machine.disk().set_stuck(self.active.iter().any(|active| active.stops_disk_of(machine.id())));
        machine.pace().set_rate(rate);
        if self.faults_of(machine).any(|fault| matches!(fault, Fault::Pause { .. })) {
            machine.pace().stand_still();
        } else {
            machine.pace().go_on();
        }
        machine.network().lose_answers(self.faults_of(machine).any(|fault| matches!(fault, Fault::LostAnswers { .. })));
    }

    fn find(&self, fault: Fault) -> Option<Machine> {
        // What is about no machine in particular is told to one that is there.
        let who = fault.who().or_else(|| Some(Who::Node(*self.present().first()?)))?;
        let found = match who {
            Who::Node(id) => self.machines.iter().find(|machine| machine.id() == id).cloned(),
            Who::Leader(shard) | Who::Follower(shard) if shard >= self.plan.shards => None,
            Who::Leader(shard) => {
                let present = self.present().into_iter().map(|id| self.machine(id));
                let candidates = self.leader(shard).into_iter().chain(present);
                // Who hits the leader twice means two nodes.
                candidates.min_by_key(|machine| (machine.node().is_none(), self.guests.is_scripted && self.is_out(machine)))
            }
            Who::Follower(shard) => {
                let leader = self.leader(shard).map(|leader| leader.id());
                // Who hits two followers means two.
                let follows = |machine: &&Machine| Some(machine.id()) != leader && machine.node().is_some();
                self.machines.iter().filter(follows).find(|machine| !(self.guests.are_here() && self.is_out(machine))).cloned()
            }
        };
        // Who has left is out of reach.
        found.filter(|machine| !self.roster.retired.contains(&machine.id()))
    }

    /// Whether a machine is down or stopping, or a fault has made it useless to the others.
    pub(super) fn is_out(&self, machine: &Machine) -> bool {
        !machine.runs_on() || self.active.iter().any(|active| active.takes_out(machine.id())) || self.has_lost_most_links(machine)
    }

    /// Whether single links that are cut, or flap, leave a machine no quorum, where it is certain who has a vote. Those to one that is cut off as a
    /// whole are that one's loss.
    fn has_lost_most_links(&self, machine: &Machine) -> bool {
        let (host, links) = (machine.host(), self.cut_links(|_| true));
        let is_lost = |id: &u64| links.is_cut(&host, &host_name(*id)) && !self.active.iter().any(|active| active.cuts_off(*id));
        self.roster.is_settled() && self.present().into_iter().filter(is_lost).count() > self.minority()
    }

    /// The links that partitions cut, and those that flap and are down.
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

    /// Nodes and clients. The operator is none of them: it has a way of its own to each node.
    fn hosts(&self) -> (Vec<String>, Vec<String>) {
        let nodes = self.present().into_iter().map(|id| self.machine(id).host()).collect();
        let clients = (1..=self.plan.load.clients).map(super::client_host);
        (nodes, clients.chain(self.witness.map(str::to_owned)).collect())
    }

    /// Counts the calls that disks failed, and kills nodes that wait for their end in a deadly one.
    pub(super) fn attend_disks(&mut self) {
        for machine in self.machines.clone() {
            for access in machine.disk().take_failed() {
                self.struck(Fault::DiskError { who: Who::Node(machine.id()), access }.kind());
            }
            if !machine.disk().is_struck() {
                continue;
            }
            let deadly = self.active.iter().rev().find_map(|active| match active.fault {
                Fault::DiesIn { power_cut, .. } if active.node == machine.id() => Some((active.fault.kind(), power_cut)),
                _ => None,
            });
            self.note(format!("{} dies in a call", machine.host()));
            if let Some((kind, _)) = deadly {
                self.struck(kind);
            }
            let down = self.dice.time(Duration::from_millis(100), super::RESTART_MAX);
            self.take_down(&machine, deadly.is_some_and(|(_, power_cut)| power_cut), down);
        }
    }

    pub(super) fn set_links(&mut self) {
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

    /// Ends a host's software. A process that ends closes its connections; a machine without power says nothing, so that its peers keep theirs. But
    /// turmoil's silence also takes what is on its way, such as an answer that came too early: so every second power cut is heard.
    pub(super) fn crash(&mut self, machine: &Machine, power_cut: bool) {
        let mut silent = self.links.clone();
        if power_cut && self.plan.seed.wrapping_add(machine.lives()).is_multiple_of(2) {
            self.each_link(machine.id(), |host, other| silent.cut(host, other));
        }
        silent.apply(&self.links, &self.sim, self.plan.latency_max);
        self.sim.crash(machine.host().as_str());
        self.links.apply(&silent, &self.sim, self.plan.latency_max);
    }

    /// Goes through the links from a node to every other host.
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
                // Halves of at least one each, whoever is the bridge.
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

/// How many bytes a fault leaves to a disk; none: all.
fn room_of(fault: Fault) -> Option<u64> {
    if let Fault::FullDisk { bytes, .. } = fault { Some(bytes) } else { None }
}

/// The call in which a fault lets a node die, if it does.
fn deadly_call_of(fault: Fault) -> Option<Deadly> {
    let Fault::DiesIn { access, moment, calls_before, .. } = fault else { return None };
    Some(Deadly { access, moment, calls_before })
}

fn cut_both(links: &mut Links, one: &str, other: &str) {
    links.cut(one, other);
    links.cut(other, one);
}

/// Whether what comes and goes is in the first of its two phases.
fn is_first_phase(began: Duration, now: Duration) -> bool {
    let phases = now.saturating_sub(began).as_millis() / FLAP.as_millis();
    phases.is_multiple_of(2)
}
