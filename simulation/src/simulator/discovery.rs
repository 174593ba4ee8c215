//! Runs in which every node starts from the same peer list, and no operator changes the membership.
//!
//! The nodes bootstrap under faults, and then suffer the plan's [disk faults](DiskFault). Unlike [losses](super::losses), these
//! do not wait until the victim is redundant, because it must return under a new id. The invariant checker has D1 and D2.
//!
//! - D3: while a majority is corrupt, no node discards its files.
//! - D4: in the end every machine is a voter, no former id is a member, and no old file remains.
//!
//! Invariant: only a minority of the machines is ever permanently lost, until [`Simulator::wipe_majority`] ends the run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_node::Node;
use cairn_node::internals::GroupStatus;
use cairn_raft::NodeInfo;
use tokio::sync::watch;

use crate::fault::{Cut, Fault, Loss, Scheduled, Who};
use crate::faults::corruption::{self, Location};
use crate::machine::{Backend, Machine};
use crate::plan::Plan;
use crate::plan::discovery::{DiskFault, PlannedDiskFault, power_cut_in_startup};
use crate::rng::SimRng;

use super::{RESTART_MAX, Simulator, Violation};

/// Time limit for the nodes of a healed cluster to form it, or to repair it.
const REPAIR_MAX: Duration = Duration::from_secs(60);
/// How long a power failure waits for its disk call.
const POWER_CUT_WAITS: Duration = Duration::from_secs(5);
/// Interval between samples of the membership.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a wiped majority is watched.
const WATCHED: Duration = Duration::from_secs(8);

/// The state of a run with discovery.
pub(crate) struct Discovery {
    rng: SimRng,
    disk_faults: VecDeque<PlannedDiskFault>,
    /// The machines that have had a disk fault since the cluster was last complete.
    hit: BTreeSet<u64>,
    /// The power failures that each machine has yet to suffer.
    power_cuts: BTreeMap<u64, u64>,
    /// The machines that lose power when they delete an old file, and how many they had at the last tick.
    cleanups: BTreeMap<u64, usize>,
    /// The flipped bits of a corrupt majority, and when some are restored.
    majority: Option<(Vec<(Machine, Location)>, Duration)>,
    /// Each shard's last index when all machines were first seen as its only voters.
    complete_from: Option<Vec<Option<u64>>>,
    /// Whether all nodes have applied that far.
    is_complete: bool,
    next_sample_at: Duration,
    /// Starts the clients once a majority has the cluster id. An earlier id can still be lost, and a client keeps its first.
    is_bootstrapped: watch::Sender<bool>,
}

impl Discovery {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            rng: SimRng::new(plan.seed).stream("discovery"),
            disk_faults: plan.disk_faults().into(),
            hit: BTreeSet::new(),
            power_cuts: BTreeMap::new(),
            cleanups: BTreeMap::new(),
            majority: None,
            complete_from: None,
            is_complete: false,
            next_sample_at: Duration::ZERO,
            is_bootstrapped: watch::Sender::new(false),
        }
    }

    /// Resolves when the clients may start.
    pub(super) fn bootstrapped(&self) -> impl Future<Output = ()> + use<> {
        let mut is_bootstrapped = self.is_bootstrapped.subscribe();
        async move { drop(is_bootstrapped.wait_for(|is_bootstrapped| *is_bootstrapped).await) }
    }

    /// Whether a machine is being repaired.
    pub(super) fn is_hit(&self, machine: u64) -> bool {
        self.hit.contains(&machine)
    }

    /// Whether no machine is being repaired.
    pub(crate) fn is_settled(&self) -> bool {
        self.hit.is_empty()
    }
}

impl Simulator {
    /// Advances the disk faults by one tick.
    pub(super) fn poll_discovery(&mut self) -> Result<(), Violation> {
        let Some(mut discovery) = self.discovery.take() else { return Ok(()) };
        if self.now() >= self.plan.faults_end {
            discovery.disk_faults.clear();
            discovery.power_cuts.clear();
            discovery.cleanups.clear();
        }
        if !*discovery.is_bootstrapped.borrow() && self.checker.node_ids().len() > self.minority() {
            discovery.is_bootstrapped.send_replace(true);
        }
        if self.now() >= discovery.next_sample_at {
            discovery.next_sample_at = self.now() + SAMPLE_INTERVAL;
            self.sample_membership(&mut discovery);
        }
        if let Some(planned) = discovery.disk_faults.front().copied().filter(|planned| self.is_due(&discovery, planned)) {
            discovery.disk_faults.pop_front();
            self.begin_disk_fault(&mut discovery, planned);
        }
        self.arm_power_cuts(&mut discovery);
        self.interrupt_cleanups(&mut discovery);
        let checked = self.watch_majority(&mut discovery);
        self.discovery = Some(discovery);
        checked
    }

    /// Whether a machine's process is up, although its node may not have found its cluster yet.
    pub(super) fn is_discovering(&self, machine: &Machine) -> bool {
        self.discovery.is_some() && !self.up_at.contains_key(&machine.id())
    }

    /// Notices that the cluster is complete: on all nodes, the machines are the only members, all vote, and that is committed.
    fn sample_membership(&self, discovery: &mut Discovery) {
        let nodes: Vec<Node> = self.machines.iter().filter_map(Machine::node).collect();
        let ids: BTreeSet<_> = nodes.iter().map(|node| node.identity().node_id).collect();
        let statuses: Vec<GroupStatus> = nodes.iter().flat_map(Node::status).collect();
        let has_all = |GroupStatus { members, .. }: &GroupStatus| {
            let voters: BTreeSet<_> = members.voters.iter().map(|voter| voter.node_id).collect();
            !members.changing && members.learners.is_empty() && voters == ids
        };
        if nodes.len() < self.machines.len() || !statuses.iter().all(has_all) {
            (discovery.complete_from, discovery.is_complete) = (None, false);
            return;
        }
        let last_of = |shard| statuses.iter().filter(|status| status.shard.0 == shard).filter_map(|status| status.last).max();
        let from = discovery.complete_from.get_or_insert_with(|| (0..self.plan.shards).map(last_of).collect());
        discovery.is_complete = statuses.iter().all(|status| status.applied >= from[usize::from(status.shard.0)]);
        if discovery.is_complete {
            for machine in std::mem::take(&mut discovery.hit) {
                self.note(format!("{} is repaired", self.machine(machine).host()));
                self.checker.mark("node repaired");
            }
        }
    }

    fn is_due(&self, discovery: &Discovery, planned: &PlannedDiskFault) -> bool {
        if planned.at > self.now() || discovery.majority.is_some() {
            return false;
        }
        match planned.disk_fault {
            DiskFault::Majority(_) => discovery.is_complete,
            _ => {
                !self.checker.node_ids().is_empty()
                    && (discovery.is_hit(planned.machine) || discovery.hit.len() < self.minority())
            }
        }
    }

    fn begin_disk_fault(
        &mut self,
        discovery: &mut Discovery,
        PlannedDiskFault { machine, disk_fault, power_cuts, .. }: PlannedDiskFault,
    ) {
        let count = if matches!(disk_fault, DiskFault::Majority(_)) { self.minority() + 1 } else { 1 };
        let victims: Vec<Machine> =
            self.machines.iter().cycle().skip_while(|it| it.id() != machine).take(count).cloned().collect();
        (discovery.complete_from, discovery.is_complete) = (None, false);
        let mut flipped = Vec::new();
        for victim in victims {
            // After the power failure the remaining WAL is durable, so no later one can make a corrupt frame the last.
            self.take_down(&victim, true, discovery.rng.time(Duration::ZERO, RESTART_MAX / 2));
            let files = victim.disk().files();
            // A second flip could undo the first.
            let location = corruption::pick_log_offset(files, &mut discovery.rng).filter(|_| self.has_intact_identity(&victim));
            let kind = match (disk_fault, location) {
                (DiskFault::Wiped, _) => {
                    self.wipe(&victim);
                    Fault::kind_of_loss(Loss::Wiped)
                }
                (_, None) => continue,
                (DiskFault::Majority(_), Some(location)) => {
                    corruption::flip_at(files, &location);
                    flipped.push((victim.clone(), location));
                    "corrupt in a majority"
                }
                (DiskFault::FlippedLog, Some(location)) => {
                    corruption::flip_at(files, &location);
                    Fault::kind_of_loss(Loss::Flipped)
                }
                (DiskFault::TruncatedLog, Some(location)) => {
                    corruption::truncate_at(files, &location);
                    Fault::kind_of_loss(Loss::Truncated)
                }
                (DiskFault::FlippedIdentity, Some(_)) => {
                    // In the heading, so that the checker can still read the ids.
                    corruption::flip_at(files, &(corruption::identity_path(), 0));
                    "corrupt identity"
                }
            };
            if count == 1 {
                self.checker.lose_identity(victim.id());
            }
            self.note(format!("{} has a disk fault: {disk_fault:?}", victim.host()));
            self.count_fault(kind);
            discovery.hit.insert(victim.id());
            discovery.power_cuts.insert(victim.id(), power_cuts);
            if disk_fault != DiskFault::Wiped && discovery.rng.chance(0.5) {
                discovery.cleanups.insert(victim.id(), 0);
            }
        }
        if let DiskFault::Majority(lasts) = disk_fault {
            let lasts = if flipped.len() == count { lasts } else { Duration::ZERO };
            discovery.majority = Some((flipped, self.now() + lasts));
        }
    }

    fn has_intact_identity(&self, machine: &Machine) -> bool {
        self.checker.node_ids().get(&machine.id()).is_some_and(|node| !self.checker.is_lost(*node))
    }

    fn wipe(&mut self, machine: &Machine) {
        let Backend::Memory(state_store) = machine.state_store() else { unreachable!("a run with discovery does not use fjall") };
        self.checker.lose_identity(machine.id());
        let _ = machine.disk().forget();
        corruption::wipe(machine.disk().files(), state_store);
        self.checker.identify(machine.id(), None);
    }

    /// Arms the next power failure of each machine that is down and has one left.
    fn arm_power_cuts(&mut self, discovery: &mut Discovery) {
        for (machine, left) in discovery.power_cuts.iter_mut().filter(|(_, left)| **left > 0) {
            if self.up_at.contains_key(machine) && !self.machine(*machine).disk().has_crash_point() {
                *left -= 1;
                let fault = power_cut_in_startup(Who::Node(*machine), &mut discovery.rng);
                self.begin(Scheduled { at: self.now(), lasts: POWER_CUT_WAITS, fault });
            }
        }
    }

    /// The last step of a repair comes hundreds of disk calls after the start, so no armed power failure reaches it.
    fn interrupt_cleanups(&mut self, discovery: &mut Discovery) {
        discovery.cleanups.retain(|id, before| {
            let machine = self.machine(*id);
            let now = if machine.node().is_some() { corruption::old_files(machine.disk().files()) } else { 0 };
            let is_deleting = machine.node().is_some() && now < *before;
            *before = now;
            if is_deleting {
                self.note(format!("{} loses power while it deletes its old files", machine.host()));
                self.count_fault("power cut in a cleanup");
                self.take_down(&machine, true, Duration::ZERO);
            }
            !is_deleting
        });
    }

    /// Checks D3. In the end it restores the bits of all but a minority, as a repaired cable would.
    fn watch_majority(&mut self, discovery: &mut Discovery) -> Result<(), Violation> {
        let Some((flipped, ends)) = &discovery.majority else { return Ok(()) };
        for (machine, (segment, _)) in flipped {
            let Backend::Memory(state_store) = machine.state_store() else { continue };
            let has = |path| corruption::exists(machine.disk().files(), path);
            if !has(segment) || !has(&corruption::identity_path()) || !corruption::has_keyspace(state_store) {
                return Err(self.violation("D3", format!("{} discarded files while a majority was corrupt", machine.host())));
            }
        }
        if self.now() < *ends {
            return Ok(());
        }
        let left_corrupt = discovery.rng.count(0, self.minority());
        for (at, (machine, location)) in flipped.iter().enumerate() {
            if at < left_corrupt {
                self.checker.lose_identity(machine.id());
            } else {
                self.note(format!("{} is no longer corrupt", machine.host()));
                self.take_down(machine, false, Duration::ZERO);
                corruption::flip_at(machine.disk().files(), location);
                discovery.hit.remove(&machine.id());
            }
        }
        discovery.majority = None;
        Ok(())
    }

    /// D4: waits until the healed nodes have formed or repaired their cluster.
    pub(crate) fn await_repair(&mut self) -> Result<(), Violation> {
        let what = "every machine is a voter, no former id is a member and no old file remains";
        let repaired = self.step_until("D4", what, REPAIR_MAX, |simulator| {
            let is_tidy = |machine: &Machine| corruption::old_files(machine.disk().files()) == 0;
            simulator.discovery.as_ref().is_none_or(|discovery| discovery.is_complete && simulator.machines.iter().all(is_tidy))
        });
        repaired.map_err(|violation| {
            let members: Vec<_> = self.machines.iter().map(describe_members).collect();
            Violation { what: format!("{}; {}", members.join("; "), violation.what), ..violation }
        })
    }

    /// Ends the run with a loss that cannot be repaired: wipes a majority, and mostly hides the survivors from it. D1 forbids a
    /// second cluster. Then wipes the survivors, after which a new one must form.
    pub(super) fn wipe_majority(&mut self) -> Result<(), Violation> {
        let (minority, mut machines) = (self.minority(), self.machines.clone());
        let Some(Discovery { rng, .. }) = &mut self.discovery else { return Ok(()) };
        let mut rng = rng.stream("wiped majority");
        let first = rng.count(0, machines.len() - 1);
        machines.rotate_left(first);
        let (survivors, victims) = machines.split_at(rng.count(1, minority));
        self.note("a majority is wiped");
        for who in survivors.iter().map(|survivor| Who::Node(survivor.id())) {
            let cut = *rng.pick(&[Cut::Isolate, Cut::Mute, Cut::Deaf, Cut::Pair]);
            let faults = [Fault::Partition { who, cut }, Fault::Crash { who, power_cut: true }, Fault::Hold { who }];
            self.begin(Scheduled { at: self.now(), lasts: WATCHED * 3 / 4, fault: *rng.pick(&faults) });
        }
        self.wipe_all(victims);
        let end = self.now() + WATCHED;
        while self.now() < end {
            self.step()?;
        }
        self.note("the survivors are wiped");
        self.wipe_all(survivors);
        self.heal();
        self.await_repair()
    }

    fn wipe_all(&mut self, machines: &[Machine]) {
        for machine in machines {
            self.take_down(machine, true, Duration::ZERO);
            self.wipe(machine);
        }
        if let Some(discovery) = &mut self.discovery {
            discovery.hit.extend(machines.iter().map(Machine::id));
            (discovery.complete_from, discovery.is_complete) = (None, false);
        }
    }
}

/// A machine's node id, its old files, and the members of each shard as it knows them.
fn describe_members(machine: &Machine) -> String {
    let Some(node) = machine.node() else { return format!("{} is down or waits for an id", machine.host()) };
    let ids = |nodes: &[NodeInfo]| nodes.iter().map(|node| node.node_id.0).collect::<Vec<_>>();
    let of_shard = |GroupStatus { shard, members, .. }| {
        let changing = if members.changing { ", changing" } else { "" };
        format!(", shard {shard} has voters {:?} and learners {:?}{changing}", ids(&members.voters), ids(&members.learners))
    };
    let old_files = if corruption::old_files(machine.disk().files()) > 0 { " with old files" } else { "" };
    let shards: String = node.status().into_iter().map(of_shard).collect();
    format!("{} is node {}{old_files}{shards}", machine.host(), node.identity().node_id)
}
