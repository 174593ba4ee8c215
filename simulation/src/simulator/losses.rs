//! File loss faults, applied to one machine at a time.
//!
//! They never lose an acknowledged write. Files are changed only while the victim is down, and only once every shard meets these
//! conditions:
//! - Another node leads it, and all other nodes are in that leader's term.
//! - All of them have acknowledged the leader's log up to its last entry at some time after the victim went down.
//!
//! That leader was elected, or kept committing, without the victim, so it holds every committed entry. So does every other node,
//! and the victim is redundant. Its votes do not matter either: only that leader can win the term that the others have reached,
//! and a candidate of a later term would not have responded to it.
//!
//! The next loss starts only after the victim has recovered or been replaced. The replacement is committed by a quorum that does
//! not count the victim.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use cairn_node::Node;
use cairn_raft::{GroupStatus, Role};

use crate::check::invariants::{Held, silent_loss};
use crate::check::r18_corrupt_node_stays_down::wrong_to_run;
use crate::fault::{Fault, Loss};
use crate::faults::corruption::{self, DiskImage};
use crate::machine::{Backend, ExitReason, Machine};

use super::{Simulator, Violation};

/// Time limit for the victim to become redundant. After it, the victim restarts with its files intact.
const WAIT_MAX: Duration = Duration::from_secs(12);
/// How long the victim must stay redundant before its files change, so that the leader's own log is durable too.
const SETTLE: Duration = Duration::from_secs(1);
/// Minimum time for which the restarted victim is observed.
const WATCHED: Duration = Duration::from_secs(4);

/// Substrings of the errors with which a node reports corrupt files, an unsupported format version, or a stale copy.
const CORRUPTION_TEXTS: [&str; 4] = ["format version", "has the header", "is corrupt", "older copy"];

/// A file loss in progress.
pub(crate) struct ActiveLoss {
    loss: Loss,
    victim: u64,
    phase: Phase,
    /// A copy of the victim's earlier files.
    copy: Option<DiskImage>,
    /// What its WAL held before the loss.
    held: Option<Held>,
    /// Upper bound on each shard's last log index in the copy.
    last: BTreeMap<ShardId, Option<u64>>,
    /// Whether the victim has reported that its files are stale or corrupt.
    has_reported: bool,
}

impl ActiveLoss {
    /// Whether the victim has restarted with changed files.
    fn has_restarted(&self) -> bool {
        matches!(self.phase, Phase::Watched { .. } | Phase::Replaced { .. })
    }
}

enum Phase {
    /// The victim goes down at this time.
    Before(Duration),
    /// It stays down until it is redundant.
    Waits { since: Duration, leaders: BTreeMap<ShardId, LeaderProgress>, covered_since: Option<Duration> },
    /// It has restarted with the changed files. If they are corrupt, it must report that or catch up to `held_by_others`.
    Watched { since: Duration, remembering: Vec<Remembering>, held_by_others: BTreeMap<ShardId, Option<u64>> },
    /// It is being replaced by a spare.
    Replaced { has_started: bool },
}

/// A leader incarnation to which the victim acknowledged more than it now holds.
struct Remembering {
    shard: ShardId,
    node: u64,
    incarnation: u64,
    term: u64,
}

/// A shard's leader and its last index when it was first observed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LeaderProgress {
    node: u64,
    term: u64,
    last: Option<u64>,
}

impl Simulator {
    /// Starts a file loss. Returns false if it cannot start now.
    pub(super) fn begin_loss(&mut self, machine: &Machine, loss: Loss, lasts: Duration) -> bool {
        let Backend::Memory(state_store) = machine.state_store() else { return false };
        let id = machine.id();
        let can_be_replaced = self.membership.spares_left > 0 && self.may_leave(id);
        let is_possible = self.is_settled() && machine.node().is_some();
        if !is_possible || (loss.needs_replacement() && !can_be_replaced) {
            return false;
        }
        // A stale copy is taken now. For foreign files, the copy to restore is taken later, while the node is down.
        let copy = matches!(loss, Loss::Old | Loss::OldFile).then(|| DiskImage::take(machine.disk().files(), state_store));
        let last = machine.node().iter().flat_map(Node::status).map(|status| (status.shard, status.last)).collect();
        self.losing = Some(ActiveLoss {
            loss,
            victim: id,
            phase: Phase::Before(self.now() + lasts),
            copy,
            held: None,
            last,
            has_reported: false,
        });
        true
    }

    /// Whether a file loss is in progress on this machine.
    pub(super) fn is_losing(&self, id: u64) -> bool {
        self.losing.as_ref().is_some_and(|losing| losing.victim == id)
    }

    /// Whether a machine has restarted with changed files. A lost state store does not count, because the node must recover it.
    pub(crate) fn has_other_files(&self, id: u64) -> bool {
        self.losing.as_ref().is_some_and(|losing| losing.victim == id && losing.has_restarted() && losing.loss != Loss::Tables)
    }

    /// Advances the file loss in progress, if any.
    pub(super) fn poll_loss(&mut self) -> Result<(), Violation> {
        let Some(mut losing) = self.losing.take() else { return Ok(()) };
        let is_in_progress = self.advance_loss(&mut losing)?;
        if is_in_progress {
            self.losing = Some(losing);
        }
        Ok(())
    }

    /// Cancels a loss whose files have not changed yet, and restarts the victim if it is down.
    pub(super) fn stop_losing(&mut self) {
        let is_not_lost = |losing: &mut ActiveLoss| matches!(losing.phase, Phase::Before(_) | Phase::Waits { .. });
        let Some(ActiveLoss { loss, victim, phase, .. }) = self.losing.take_if(is_not_lost) else { return };
        self.fail_script(format!("all faults were healed before node {victim} lost its files ({loss:?})"));
        if matches!(phase, Phase::Waits { .. }) {
            self.bring_up(victim);
        }
    }

    /// Advances the loss by one tick. Returns false when it has finished.
    fn advance_loss(&mut self, losing: &mut ActiveLoss) -> Result<bool, Violation> {
        let (now, machine) = (self.now(), self.machine(losing.victim));
        if losing.has_restarted()
            && let Some(node) = machine.node()
            && let Some(wrong) =
                wrong_to_run(losing.loss, losing.has_reported, node.not_ready().is_empty() || !node.leads().is_empty())
        {
            return Err(self.violation("R18", format!("{} {wrong}", machine.host())));
        }
        if matches!(losing.loss, Loss::OldFile | Loss::Flipped | Loss::Truncated)
            && let (Phase::Watched { .. }, false, Some(held)) = (&losing.phase, losing.has_reported, &losing.held)
            && let Some(lost) = machine.node().and_then(|node| silent_loss(held, &node.status()))
        {
            return Err(self.violation("R13", format!("{} {lost}", machine.host())));
        }
        match &mut losing.phase {
            Phase::Before(until) if *until > now => Ok(true),
            Phase::Before(_) => {
                self.take_down(&machine, true, Duration::ZERO);
                self.up_at.remove(&losing.victim);
                self.membership.kept_down.insert(losing.victim);
                losing.phase = Phase::Waits { since: now, leaders: BTreeMap::new(), covered_since: None };
                Ok(true)
            }
            Phase::Waits { since, leaders, covered_since } => {
                if !self.is_covered(losing.victim, leaders) {
                    *covered_since = None;
                } else if now >= *covered_since.get_or_insert(now) + SETTLE {
                    let held_by_others = leaders.iter().map(|(shard, led)| (*shard, led.last)).collect();
                    return Ok(self.lose(losing, &machine, held_by_others));
                }
                if now < *since + WAIT_MAX {
                    return Ok(true);
                }
                self.note(format!("{} restarts with its files intact", machine.host()));
                self.fail_script(format!(
                    "node {} could not lose its files, because the other nodes did not hold all its entries in time",
                    losing.victim
                ));
                self.bring_up(losing.victim);
                Ok(false)
            }
            Phase::Watched { since, remembering, held_by_others } => {
                remembering.retain(|leader| self.still_remembers(leader));
                let has_caught_up = !losing.loss.is_corruption() || has_applied(&machine, held_by_others);
                let may_end = losing.has_reported || (remembering.is_empty() && has_caught_up);
                if now < *since + WATCHED || !may_end {
                    return Ok(true);
                }
                Ok(self.end_watch(losing, &machine))
            }
            Phase::Replaced { has_started: true } => Ok(!self.membership.retired.contains(&losing.victim)),
            Phase::Replaced { has_started } => {
                *has_started = self.begin_replace(losing.victim);
                Ok(true)
            }
        }
    }

    /// Whether all other nodes durably hold everything that any leader may have committed with the victim's help.
    fn is_covered(&self, victim: u64, leaders: &mut BTreeMap<ShardId, LeaderProgress>) -> bool {
        let others: Vec<u64> = self.present().into_iter().filter(|id| *id != victim).collect();
        let is_slow = |id: &u64| self.active.iter().any(|active| active.stops_disk_of(*id));
        if others.iter().any(is_slow) {
            return false;
        }
        let statuses: BTreeMap<u64, Vec<GroupStatus>> =
            others.iter().filter_map(|id| Some((*id, self.machine(*id).node()?.status()))).collect();
        if statuses.len() < others.len() {
            return false;
        }
        (0..self.plan.shards).all(|shard| {
            let of_shard = |id: &u64| statuses[id].get(usize::from(shard));
            let leads = |id: &&u64| of_shard(id).is_some_and(|status| status.role == Role::Leader && status.vote.is_elected);
            // Pick the highest term: an older leader may not know yet that it was deposed.
            let Some(leader) = others.iter().filter(leads).max_by_key(|id| of_shard(id).map(|status| status.term)) else {
                return false;
            };
            let Some(status) = of_shard(leader) else { return false };
            let led =
                leaders.entry(status.shard).or_insert(LeaderProgress { node: *leader, term: status.term, last: status.last });
            if (led.node, led.term) != (*leader, status.term) {
                *led = LeaderProgress { node: *leader, term: status.term, last: status.last };
                return false;
            }
            let holds = |id: &u64| status.replication.get(&NodeId(*id)).is_some_and(|peer| peer.matched >= led.last);
            let is_in_term = |id: &u64| of_shard(id).is_some_and(|other| other.term == status.term);
            status.committed >= led.last && others.iter().filter(|id| *id != leader).all(|id| holds(id) && is_in_term(id))
        })
    }

    /// Changes the redundant victim's files and restarts it. Returns false if there was nothing to change.
    fn lose(&mut self, losing: &mut ActiveLoss, machine: &Machine, held_by_others: BTreeMap<ShardId, Option<u64>>) -> bool {
        let Backend::Memory(state_store) = machine.state_store() else { return false };
        let files = machine.disk().files();
        let recorded_batch = corruption::recorded_batch(files);
        let what = match losing.loss {
            Loss::Wiped => {
                corruption::wipe(files, state_store);
                Some("everything".to_owned())
            }
            Loss::Old => losing.copy.as_ref().map(|copy| {
                copy.restore(files, state_store);
                "reverted to a stale copy".to_owned()
            }),
            Loss::OldFile => losing.copy.as_ref().and_then(|copy| copy.restore_one_file(files, &mut self.rng)),
            Loss::Foreign => {
                losing.copy = Some(DiskImage::take(files, state_store));
                let other = self.present().into_iter().find(|id| *id != losing.victim).map(|id| self.machine(id));
                other.map(|other| {
                    corruption::put_files(other.disk().files(), files);
                    format!("swapped for those of {}", other.host())
                })
            }
            Loss::Tables => {
                corruption::wipe_state_store(state_store);
                Some("its state store".to_owned())
            }
            Loss::Flipped => corruption::flip(files, &mut self.rng),
            Loss::Truncated => corruption::truncate(files, &mut self.rng),
        };
        if losing.loss == Loss::Tables {
            machine.disk().forget_state_store();
        } else {
            let held = losing.held.insert(machine.disk().forget());
            if losing.loss == Loss::OldFile {
                held.keep_up_to(recorded_batch);
            }
        }
        self.note(format!("{} lost its files: {:?}, {what:?}", machine.host(), losing.loss));
        self.bring_up(losing.victim);
        if what.is_some() {
            self.count_fault(Fault::kind_of_loss(losing.loss));
        } else {
            self.fail_script(format!("node {} had no file to which {:?} applies", losing.victim, losing.loss));
        }
        let remembering = if losing.loss == Loss::Old { self.remembering(losing) } else { Vec::new() };
        losing.phase = Phase::Watched { since: self.now(), remembering, held_by_others };
        what.is_some()
    }

    pub(super) fn bring_up(&mut self, id: u64) {
        self.membership.kept_down.remove(&id);
        let now = self.now();
        self.up_at.insert(id, now);
    }

    /// The leaders to which the victim acknowledged more than it now holds.
    fn remembering(&self, losing: &ActiveLoss) -> Vec<Remembering> {
        let by_shard = |shard| {
            let machine = self.leader(shard)?;
            let status = machine.node()?.status().into_iter().find(|status| status.shard == ShardId(shard))?;
            let promised = status.replication.get(&NodeId(losing.victim))?.matched;
            let is_lost = losing.last.get(&status.shard).is_some_and(|last| promised > *last);
            is_lost.then(|| Remembering {
                shard: status.shard,
                node: machine.id(),
                incarnation: machine.incarnations(),
                term: status.term,
            })
        };
        (0..self.plan.shards).filter_map(by_shard).collect()
    }

    fn still_remembers(&self, leader: &Remembering) -> bool {
        let machine = self.machine(leader.node);
        let leads =
            |status: &GroupStatus| status.shard == leader.shard && status.role == Role::Leader && status.term == leader.term;
        machine.incarnations() == leader.incarnation && machine.node().is_some_and(|node| node.status().iter().any(leads))
    }

    /// Checks a node's exit: a report of corrupt or stale files must be true.
    pub(super) fn check_corruption_report(&mut self, machine: &Machine, ended: &ExitReason) -> Result<(), Violation> {
        let (ExitReason::NotStarted(why) | ExitReason::Failed(why)) = ended else { return Ok(()) };
        let is_hit = self.discovery.as_ref().is_some_and(|discovery| discovery.is_hit(machine.id()));
        if !reports_corruption(why) || is_hit || self.on_corruption_reported(machine) {
            return Ok(());
        }
        match &mut self.losing {
            Some(losing) if losing.victim == machine.id() && losing.has_restarted() && losing.loss.needs_replacement() => {
                losing.has_reported = true;
                Ok(())
            }
            _ => Err(self.violation("R18", format!("{} has intact files but reported: {why}", machine.host()))),
        }
    }

    /// Ends the observation of the victim. Returns whether it must still be replaced.
    fn end_watch(&mut self, losing: &mut ActiveLoss, machine: &Machine) -> bool {
        match losing.loss {
            Loss::Old if !losing.has_reported => false,
            Loss::Tables => false,
            Loss::Foreign => {
                self.take_down(machine, false, Duration::ZERO);
                if let (Some(copy), Some(held), Backend::Memory(state_store)) =
                    (&losing.copy, losing.held.take(), machine.state_store())
                {
                    copy.restore(machine.disk().files(), state_store);
                    machine.disk().remember(held);
                }
                false
            }
            Loss::Wiped | Loss::Old | Loss::OldFile | Loss::Flipped | Loss::Truncated => {
                losing.phase = Phase::Replaced { has_started: false };
                true
            }
        }
    }
}

/// Whether an exit error reports corrupt or stale files.
pub(crate) fn reports_corruption(why: &str) -> bool {
    CORRUPTION_TEXTS.iter().any(|name| why.contains(name))
}

/// Whether a node is running and has applied up to these indexes.
fn has_applied(machine: &Machine, entries: &BTreeMap<ShardId, Option<u64>>) -> bool {
    let has = |status: &GroupStatus| entries.get(&status.shard).is_none_or(|entry| status.applied >= *entry);
    machine.node().is_some_and(|node| node.status().iter().all(has))
}

#[cfg(test)]
mod tests {
    use cairn_storage::log::LogError;

    use super::*;
    use crate::fault::{Scheduled, Who};
    use crate::plan::Plan;

    #[test]
    fn node_keeps_running_if_its_loss_is_cancelled_before_it_goes_down() {
        let second = Duration::from_secs;
        let fault = Fault::Loss { who: Who::Node(3), loss: Loss::Flipped };
        let faults = vec![Scheduled { at: second(4), lasts: second(4), fault }];
        let remainder = vec![Fault::Crash { who: Who::Node(1), power_cut: false }];
        let plan = Plan { spares: 1, fjall: false, faults, faults_end: second(5), remainder, ..Plan::generate_with_nodes(1, 3) };
        let report = crate::simulator::report_of(plan);
        // No fault takes effect, so the run is vacuous, but it completes.
        assert_eq!(report.violation.map(|violation| violation.property), Some("H1"));
        let has_logged = |text: &str| report.log.lines.iter().any(|line| line.text.starts_with(text));
        assert!(has_logged("Loss") && !has_logged("node-3 starts"));
    }

    #[test]
    fn corruption_errors_are_distinguished_from_io_errors() {
        let file = std::path::PathBuf::from("1.segment");
        let damaged = LogError::UnsupportedVersion { file: file.clone(), found: 3, supported: 1 };
        assert!(reports_corruption(&damaged.to_string()));
        let failed = LogError::Io { operation: "read", file, cause: std::sync::Arc::new(std::io::Error::other("injected")) };
        assert!(!reports_corruption(&failed.to_string()));
    }
}
