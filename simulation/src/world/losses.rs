//! Machines that lose what they keep, one at a time.
//!
//! Why no acknowledged write goes with them. Files are touched only while their node is down, and only when every shard has a leader
//! elsewhere whose term all other nodes have come to, and to which all of them, before some moment after the death, have answered that
//! they hold durably everything up to its last entry of that moment. That leader was elected, or went on to commit, without the dead
//! node, so that it holds all that was ever committed: every other node then holds it too, and the dead one is needed for nothing. No
//! vote that it gave counts either: nobody but that leader can be elected in a term that the others have come to, and a candidate of
//! a later term would not have answered that leader. The next machine has its turn only when this one is whole again, or when its place
//! is taken by a new node, whose taking in is itself committed on a quorum that does not count the old one.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use cairn_node::Node;
use cairn_raft::{GroupStatus, Role};

use crate::check::invariants::{Held, lost_in_silence};
use crate::fault::{Fault, Loss};
use crate::faults::corruption::{self, Copy};
use crate::machine::{Backend, Ended, Machine};

use super::r18_damaged_stays_down::wrong_to_run;
use super::{Violation, World};

/// So long the others may take until the dead one is needed for nothing; then it comes back unharmed.
const WAIT_MAX: Duration = Duration::from_secs(12);
/// So long a leader must have led before and after the others answered: what it holds itself is then durable too.
const SETTLE: Duration = Duration::from_secs(1);
/// So long a node with such files is watched.
const WATCHED: Duration = Duration::from_secs(4);

/// What a node says whose files are damaged, as their checksums or their versions tell, or an older copy.
const NAMES_OF_DAMAGE: [&str; 4] = ["damaged", "format version", "has the heading", "older copy"];

/// A loss that is under way.
pub(super) struct Losing {
    loss: Loss,
    victim: u64,
    stage: Stage,
    /// What it kept before.
    copy: Option<Copy>,
    /// What its log held then, where it gets all of that back.
    held: Option<Held>,
    /// How far its shards' logs were then, at most.
    last: BTreeMap<ShardId, Option<u64>>,
    /// It has said that what it has now is an older copy, or damaged.
    has_told: bool,
}

impl Losing {
    /// Whether the victim has other files than it left.
    fn has_come_back(&self) -> bool {
        matches!(self.stage, Stage::Watched { .. } | Stage::Replaced { .. })
    }
}

enum Stage {
    /// It goes down then.
    Before(Duration),
    /// It is down until the others need it for nothing.
    Waits { since: Duration, leaders: BTreeMap<ShardId, Led>, covered_since: Option<Duration> },
    /// It is back with what it has now. With damaged files it must say so, or come to what all others held when it was down.
    Watched { since: Duration, remembering: Vec<Remembering>, held_by_others: BTreeMap<ShardId, Option<u64>> },
    /// Another node comes into its place.
    Replaced { is_begun: bool },
}

/// A leader in a life that remembers that the victim has told it of more than it has now.
struct Remembering {
    shard: ShardId,
    node: u64,
    life: u64,
    term: u64,
}

/// How far a shard's leader was when it was seen first.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Led {
    node: u64,
    term: u64,
    last: Option<u64>,
}

impl World {
    /// Begins a loss; false if that cannot be begun now.
    pub(super) fn begin_loss(&mut self, machine: &Machine, loss: Loss, lasts: Duration) -> bool {
        let Backend::Memory(tables) = machine.tables() else { return false };
        let id = machine.id();
        let can_be_replaced = self.roster.spares_left > 0 && self.may_leave(id);
        let is_possible = self.is_settled() && machine.node().is_some();
        if !is_possible || (loss.needs_replacement() && !can_be_replaced) {
            return false;
        }
        // What comes back old is what it keeps now; what is put back after foreign files is what it kept last.
        let copy = matches!(loss, Loss::Old | Loss::OldFile).then(|| Copy::take(machine.disk().files(), tables));
        let last = machine.node().iter().flat_map(Node::status).map(|status| (status.shard, status.last)).collect();
        self.losing =
            Some(Losing { loss, victim: id, stage: Stage::Before(self.now() + lasts), copy, held: None, last, has_told: false });
        true
    }

    /// Whether a machine loses its files, or is about to.
    pub(super) fn is_losing(&self, id: u64) -> bool {
        self.losing.as_ref().is_some_and(|losing| losing.victim == id)
    }

    /// Whether a machine has come back with other files than it left. Not one that only lacks its tables: it must get them back.
    pub(super) fn has_other_files(&self, id: u64) -> bool {
        self.losing.as_ref().is_some_and(|losing| losing.victim == id && losing.has_come_back() && losing.loss != Loss::Tables)
    }

    /// Moves the loss along.
    pub(super) fn attend_loss(&mut self) -> Result<(), Violation> {
        let Some(mut losing) = self.losing.take() else { return Ok(()) };
        let goes_on = self.go_on(&mut losing)?;
        if goes_on {
            self.losing = Some(losing);
        }
        Ok(())
    }

    /// No loss begins any more: what is not lost yet comes back unharmed, or goes on as if nothing had been planned.
    pub(super) fn stop_losing(&mut self) {
        let is_not_lost = |losing: &mut Losing| matches!(losing.stage, Stage::Before(_) | Stage::Waits { .. });
        let Some(Losing { loss, victim, stage, .. }) = self.losing.take_if(is_not_lost) else { return };
        self.fail_script(format!("node {victim} was to lose its files ({loss:?}), and all was healed before"));
        if matches!(stage, Stage::Waits { .. }) {
            self.bring_up(victim);
        }
    }

    /// False when it is over.
    fn go_on(&mut self, losing: &mut Losing) -> Result<bool, Violation> {
        let (now, machine) = (self.now(), self.machine(losing.victim));
        if losing.has_come_back()
            && let Some(node) = machine.node()
            && let Some(wrong) =
                wrong_to_run(losing.loss, losing.has_told, node.not_ready().is_empty() || !node.leads().is_empty())
        {
            return Err(self.violation("R18", format!("{} {wrong}", machine.host())));
        }
        if matches!(losing.loss, Loss::OldFile | Loss::Flipped | Loss::Truncated)
            && let (Stage::Watched { .. }, false, Some(held)) = (&losing.stage, losing.has_told, &losing.held)
            && let Some(lost) = machine.node().and_then(|node| lost_in_silence(held, &node.status()))
        {
            return Err(self.violation("R13", format!("{} {lost}", machine.host())));
        }
        match &mut losing.stage {
            Stage::Before(until) if *until > now => Ok(true),
            Stage::Before(_) => {
                self.take_down(&machine, true, Duration::ZERO);
                self.up_at.remove(&losing.victim);
                self.roster.kept_down.insert(losing.victim);
                losing.stage = Stage::Waits { since: now, leaders: BTreeMap::new(), covered_since: None };
                Ok(true)
            }
            Stage::Waits { since, leaders, covered_since } => {
                if !self.is_covered(losing.victim, leaders) {
                    *covered_since = None;
                } else if now >= *covered_since.get_or_insert(now) + SETTLE {
                    let held_by_others = leaders.iter().map(|(shard, led)| (*shard, led.last)).collect();
                    return Ok(self.lose(losing, &machine, held_by_others));
                }
                if now < *since + WAIT_MAX {
                    return Ok(true);
                }
                self.note(format!("{} comes back unharmed", machine.host()));
                self.fail_script(format!("node {} was to lose its files, and the others did not hold all of it", losing.victim));
                self.bring_up(losing.victim);
                Ok(false)
            }
            Stage::Watched { since, remembering, held_by_others } => {
                remembering.retain(|leader| self.still_remembers(leader));
                let is_whole = !losing.loss.is_damage() || has_applied(&machine, held_by_others);
                let may_end = losing.has_told || (remembering.is_empty() && is_whole);
                if now < *since + WATCHED || !may_end {
                    return Ok(true);
                }
                Ok(self.end_watch(losing, &machine))
            }
            Stage::Replaced { is_begun: true } => Ok(!self.roster.retired.contains(&losing.victim)),
            Stage::Replaced { is_begun } => {
                *is_begun = self.begin_replace(losing.victim);
                Ok(true)
            }
        }
    }

    /// Whether all others hold durably what any leader may have committed with the victim's help.
    fn is_covered(&self, victim: u64, leaders: &mut BTreeMap<ShardId, Led>) -> bool {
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
            // The newest of them, where an older one does not know yet that it was deposed.
            let Some(leader) = others.iter().filter(leads).max_by_key(|id| of_shard(id).map(|status| status.term)) else {
                return false;
            };
            let Some(status) = of_shard(leader) else { return false };
            let led = leaders.entry(status.shard).or_insert(Led { node: *leader, term: status.term, last: status.last });
            if (led.node, led.term) != (*leader, status.term) {
                *led = Led { node: *leader, term: status.term, last: status.last };
                return false;
            }
            let holds = |id: &u64| status.replication.get(&NodeId(*id)).is_some_and(|peer| peer.matched >= led.last);
            let has_come = |id: &u64| of_shard(id).is_some_and(|other| other.term == status.term);
            status.committed >= led.last && others.iter().filter(|id| *id != leader).all(|id| holds(id) && has_come(id))
        })
    }

    /// The others need the victim for nothing: its files change, and it comes back. False if there was nothing to change.
    fn lose(&mut self, losing: &mut Losing, machine: &Machine, held_by_others: BTreeMap<ShardId, Option<u64>>) -> bool {
        let Backend::Memory(tables) = machine.tables() else { return false };
        let files = machine.disk().files();
        let noted_batch = corruption::noted_batch(files);
        let what = match losing.loss {
            Loss::Wiped => {
                corruption::wipe(files, tables);
                Some("everything".to_owned())
            }
            Loss::Old => losing.copy.as_ref().map(|copy| {
                copy.put_back(files, tables);
                "back to what it was".to_owned()
            }),
            Loss::OldFile => losing.copy.as_ref().and_then(|copy| copy.put_one_back(files, &mut self.dice)),
            Loss::Foreign => {
                losing.copy = Some(Copy::take(files, tables));
                let other = self.present().into_iter().find(|id| *id != losing.victim).map(|id| self.machine(id));
                other.map(|other| {
                    corruption::put_files(other.disk().files(), files);
                    format!("for those of {}", other.host())
                })
            }
            Loss::Tables => {
                corruption::wipe_tables(tables);
                Some("its tables".to_owned())
            }
            Loss::Flipped => corruption::flip(files, &mut self.dice),
            Loss::Truncated => corruption::truncate(files, &mut self.dice),
        };
        if losing.loss == Loss::Tables {
            machine.disk().forget_tables();
        } else {
            let held = losing.held.insert(machine.disk().forget());
            if losing.loss == Loss::OldFile {
                held.keep_up_to(noted_batch);
            }
        }
        self.note(format!("{} lost its files: {:?}, {what:?}", machine.host(), losing.loss));
        self.bring_up(losing.victim);
        if what.is_some() {
            self.struck(Fault::kind_of_loss(losing.loss));
        } else {
            self.fail_script(format!("node {} had no file that it could lose so: {:?}", losing.victim, losing.loss));
        }
        let remembering = if losing.loss == Loss::Old { self.remembering(losing) } else { Vec::new() };
        losing.stage = Stage::Watched { since: self.now(), remembering, held_by_others };
        what.is_some()
    }

    pub(super) fn bring_up(&mut self, id: u64) {
        self.roster.kept_down.remove(&id);
        let now = self.now();
        self.up_at.insert(id, now);
    }

    /// Leaders to whom the victim has promised more than it has now.
    fn remembering(&self, losing: &Losing) -> Vec<Remembering> {
        let by_shard = |shard| {
            let machine = self.leader(shard)?;
            let status = machine.node()?.status().into_iter().find(|status| status.shard == ShardId(shard))?;
            let promised = status.replication.get(&NodeId(losing.victim))?.matched;
            let is_lost = losing.last.get(&status.shard).is_some_and(|last| promised > *last);
            is_lost.then(|| Remembering { shard: status.shard, node: machine.id(), life: machine.lives(), term: status.term })
        };
        (0..self.plan.shards).filter_map(by_shard).collect()
    }

    fn still_remembers(&self, leader: &Remembering) -> bool {
        let machine = self.machine(leader.node);
        let leads =
            |status: &GroupStatus| status.shard == leader.shard && status.role == Role::Leader && status.term == leader.term;
        machine.lives() == leader.life && machine.node().is_some_and(|node| node.status().iter().any(leads))
    }

    /// Hears why a node has ended: who says that its files are damaged, or an older copy, must be right.
    pub(super) fn hear_ended(&mut self, machine: &Machine, ended: &Ended) -> Result<(), Violation> {
        let (Ended::NotStarted(why) | Ended::Failed(why)) = ended else { return Ok(()) };
        if !names_damage(why) || self.hear_damaged(machine) {
            return Ok(());
        }
        match &mut self.losing {
            Some(losing) if losing.victim == machine.id() && losing.has_come_back() && losing.loss.needs_replacement() => {
                losing.has_told = true;
                Ok(())
            }
            _ => Err(self.violation("R18", format!("{} has its own files, and says: {why}", machine.host()))),
        }
    }

    /// Whether the loss goes on.
    fn end_watch(&mut self, losing: &mut Losing, machine: &Machine) -> bool {
        match losing.loss {
            Loss::Old if !losing.has_told => false,
            Loss::Tables => false,
            Loss::Foreign => {
                self.take_down(machine, false, Duration::ZERO);
                if let (Some(copy), Some(held), Backend::Memory(tables)) = (&losing.copy, losing.held.take(), machine.tables()) {
                    copy.put_back(machine.disk().files(), tables);
                    machine.disk().remember(held);
                }
                false
            }
            Loss::Wiped | Loss::Old | Loss::OldFile | Loss::Flipped | Loss::Truncated => {
                losing.stage = Stage::Replaced { is_begun: false };
                true
            }
        }
    }
}

/// Whether a node that ends says that its files are damaged, or an older copy.
pub(super) fn names_damage(why: &str) -> bool {
    NAMES_OF_DAMAGE.iter().any(|name| why.contains(name))
}

/// Whether a node runs and has come to these entries.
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
    fn a_machine_whose_loss_is_called_off_before_it_went_down_just_goes_on() {
        let second = Duration::from_secs;
        let fault = Fault::Loss { who: Who::Node(3), loss: Loss::Flipped };
        let faults = vec![Scheduled { at: second(4), lasts: second(4), fault }];
        let remainder = vec![Fault::Crash { who: Who::Node(1), power_cut: false }];
        let plan = Plan { spares: 1, fjall: false, faults, faults_end: second(5), remainder, ..Plan::draw_of(1, 3) };
        let report = crate::run(plan, crate::Detail::Lines).expect("worlds repeat here");
        // Nothing strikes, so that the world is void, but it comes to its end.
        assert_eq!(report.violation.map(|violation| violation.property), Some("H1"));
        let has_said = |text: &str| report.chronicle.lines.iter().any(|line| line.text.starts_with(text));
        assert!(has_said("Loss") && !has_said("node-3 starts"));
    }

    #[test]
    fn a_damaged_log_is_named_and_a_disk_that_failed_a_call_is_not() {
        let file = std::path::PathBuf::from("1.segment");
        let damaged = LogError::UnsupportedVersion { file: file.clone(), found: 3, supported: 1 };
        assert!(names_damage(&damaged.to_string()));
        let failed = LogError::Io { operation: "read", file, cause: std::sync::Arc::new(std::io::Error::other("injected")) };
        assert!(!names_damage(&failed.to_string()));
    }
}
