//! Online invariant checker: Raft and replica invariants that must hold at every moment of a run, beyond what clients can
//! observe.
//!
//! It has five inputs:
//! - [`LogTap`]: what each node writes to its WAL, and when that becomes durable.
//! - [`PeerTap`]: what each node acknowledges to its peers.
//! - [`AppliedObserver`]: the entries that each node applies.
//! - [`InvariantChecker::engine`]: the contents of checkpoints, seen at the storage engine.
//! - [`InvariantChecker::check_status`]: the status of every running node, sampled between ticks.
//!
//! Each property has its own file. Cairn's Raft orders ballots, which are (term, node id) pairs. A node may vote again in a term
//! for a higher node id, which deposes the leader of the lower ballot as a later term would. Raft's statements about terms are
//! therefore checked for ballots.
//!
//! Invariants:
//! - The checker draws no random numbers and changes no state, so it does not affect the run.
//! - Only the first violation is kept. Checking stops after it.

mod acknowledgements;
mod applied;
mod checkpoints;
mod durable;
mod identities;
mod l3_bounded_queues;
mod progress;
mod r01_one_leader_per_ballot;
mod r02_log_matching;
mod r03_leader_completeness;
mod r04_state_machine_safety;
mod r05_committed_is_durable_on_a_quorum;
mod r06_committed_is_immutable;
mod r07_order_of_indexes;
mod r08_term_never_back;
mod r09_vote_never_back;
mod r10_committed_never_back;
mod r11_applied_never_back;
mod r12_applied_after_restart;
mod r13_durable_acknowledgement;
mod r14_same_decisions;
mod r16_same_bytes;
mod r17_pure_apply;
mod r18_no_write_after_io_error;
mod tap;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_machine::ShardId;
use cairn_node::LimitSettings;
use cairn_node::internals::{AppliedEntry, AppliedObserver, EntryId, GroupStatus, InFlight};

use crate::check::Finding;
use crate::check::groups::{GroupChecker, GroupCheckers, Log};
use crate::check::pipelines::LoggedWrites;
use crate::check::times;

pub(crate) use acknowledgements::{PeerConnection, PeerTap};
use applied::{Applied, AppliedEntries};
use checkpoints::Checkpoints;
pub(crate) use checkpoints::{Installed, Rows};
use durable::DurableShard;
use identities::Identities;
use progress::Progress;
pub(crate) use r07_order_of_indexes::are_indexes_in_order;
pub(crate) use r13_durable_acknowledgement::silent_loss;
pub(crate) use tap::{FileId, LogTap};

type Checked = Result<(), Finding>;

/// The invariant checker of one run. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct InvariantChecker {
    observed: Arc<Mutex<Observed>>,
}

/// Durable log state by node and shard.
type ShardsHeld = BTreeMap<(u64, ShardId), DurableShard>;

/// What a node's WAL was known to hold durably.
pub(crate) struct Held {
    durable: ShardsHeld,
    /// For each shard, the last entry that a single corruption cannot remove without the WAL detecting it.
    kept: BTreeMap<ShardId, u64>,
    /// What the node held before earlier disk replacements, if any.
    former: Option<Vec<ShardsHeld>>,
}

/// A status sample of a running node.
pub(crate) struct StatusSample {
    pub node: u64,
    /// The node's incarnation, which increases with each start.
    pub incarnation: u64,
    pub in_flight: InFlight,
    pub limits: LimitSettings,
    pub shards: Vec<GroupStatus>,
}

/// Everything observed so far.
#[derive(Debug, Default)]
struct Observed {
    /// The durable contents of each node's WAL.
    durable: ShardsHeld,
    /// The state of a node's WAL when its current incarnation started.
    at_start: BTreeMap<(u64, ShardId), Progress>,
    /// The predecessor and the hash of every entry that was ever durable on any node.
    predecessors: r02_log_matching::Predecessors,
    hashes: r16_same_bytes::Hashes,
    /// Applied entries and their results.
    applied: AppliedEntries,
    /// The thin client's writes in those entries.
    thin_writes: LoggedWrites,
    /// `None` unless consumer groups run.
    groups: Option<GroupCheckers>,
    /// The highest index applied on any node.
    applied_to: BTreeMap<ShardId, u64>,
    /// Ballots whose leader was observed.
    leaders: BTreeSet<(ShardId, Ballot)>,
    /// The possible voter sets. There is more than one only during a membership change.
    voters: BTreeMap<ShardId, BTreeSet<Vec<u64>>>,
    /// Checkpoints that were taken and installed.
    checkpoints: Checkpoints,
    /// Nodes whose disk was replaced, with what they held before each replacement. They may or may not still hold it.
    forgotten: BTreeMap<u64, Vec<ShardsHeld>>,
    /// Each node's latest status.
    last: BTreeMap<(u64, ShardId), (u64, GroupStatus)>,
    /// `None` if each node's id is its machine's number.
    identities: Option<Identities>,
    /// Whether at most one clock of three or more has been wrong.
    checks_times: bool,
    /// Coverage counters: how often each situation occurred.
    marks: BTreeMap<&'static str, u64>,
    violation: Option<Finding>,
}

/// A term and the candidate for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    term: u64,
    node: u64,
}

impl InvariantChecker {
    /// Returns the tap for a machine's WAL.
    pub(crate) fn tap(&self, machine: u64) -> LogTap {
        LogTap::new(machine, self.clone())
    }

    /// Returns the tap for a machine's responses to its peers.
    pub(crate) fn peer_tap(&self, machine: u64) -> PeerTap {
        PeerTap::new(machine, self.clone())
    }

    /// Returns the observer for the entries that a machine applies.
    pub(crate) fn observer(&self, machine: u64) -> Arc<dyn AppliedObserver> {
        Arc::new(Observer { machine, checker: self.clone() })
    }

    /// Starts a membership change that may add `added` and remove `removed`. Either or both may take effect, which is unknown
    /// until a sample after the change.
    pub(crate) fn voters_change(&self, added: Option<u64>, removed: Option<u64>) {
        for possible in self.lock().voters.values_mut() {
            let after = |voters: &Vec<u64>, (one_more, one_less): (Option<u64>, Option<u64>)| -> Vec<u64> {
                let voters: BTreeSet<u64> = voters.iter().copied().chain(one_more).collect();
                voters.into_iter().filter(|voter| Some(*voter) != one_less).collect()
            };
            let steps = [(added, None), (None, removed), (added, removed)];
            let changed: Vec<_> = possible.iter().flat_map(|voters| steps.map(|step| after(voters, step))).collect();
            possible.extend(changed);
        }
    }

    /// Forgets what a node held, because its disk was replaced. Returns the forgotten state.
    pub(crate) fn forget(&self, node: u64) -> Held {
        let mut observed = self.lock();
        let is_other = |of: u64| of != node;
        let kept = r13_durable_acknowledgement::kept(&observed, node);
        let (durable, others): (ShardsHeld, _) =
            std::mem::take(&mut observed.durable).into_iter().partition(|((of, _), _)| *of == node);
        observed.durable = others;
        observed.at_start.retain(|(of, _), _| is_other(*of));
        observed.last.retain(|(of, _), _| is_other(*of));
        let former = observed.forgotten.get(&node).cloned();
        observed.forgotten.entry(node).or_default().push(durable.clone());
        Held { durable, kept, former }
    }

    /// A node's state store was lost, and may be fetched from another node.
    pub(crate) fn forget_state_store(&self, node: u64) {
        self.lock().last.retain(|(of, _), _| *of != node);
    }

    /// Undoes [`Self::forget`] when a node gets its own disk back.
    pub(crate) fn remember(&self, node: u64, held: Held) {
        let _ = self.forget(node);
        let mut observed = self.lock();
        match held.former {
            Some(former) => observed.forgotten.insert(node, former),
            None => observed.forgotten.remove(&node),
        };
        observed.durable.extend(held.durable);
    }

    /// Checks one simultaneous sample of all running nodes. `is_settled` means that no membership change is in progress. No
    /// client message holds more than `message_commands_max` commands.
    pub(crate) fn check_status(&self, seen: &[StatusSample], is_settled: bool, message_commands_max: usize) {
        self.check(|observed| {
            if is_settled {
                observed.note_voters(seen);
            }
            for of_node in seen {
                observed.check_not_lost(of_node.node)?;
                if l3_bounded_queues::check_status(of_node, message_commands_max)? {
                    observed.mark("all permits taken");
                }
                for status in &of_node.shards {
                    observed.check_shard(of_node, status)?;
                }
            }
            Ok(())
        });
    }

    /// Takes the first violation, if any.
    pub(crate) fn take_violation(&self) -> Option<Finding> {
        self.lock().violation.take()
    }

    /// The number of durability checks of applied entries or of acknowledgements, whichever is lower.
    pub(crate) fn checked(&self) -> u64 {
        let marks = self.marks();
        let durability_checks = [r05_committed_is_durable_on_a_quorum::MARK, r13_durable_acknowledgement::MARK];
        durability_checks.map(|mark| marks.get(mark).copied().unwrap_or_default()).into_iter().min().unwrap_or_default()
    }

    /// The thin client's writes that any node has applied.
    pub(crate) fn thin_writes(&self) -> LoggedWrites {
        self.lock().thin_writes.clone()
    }

    /// The highest index that any node has applied.
    pub(crate) fn applied_to(&self, shard: ShardId) -> u64 {
        self.lock().applied_to.get(&shard).copied().unwrap_or(0)
    }

    /// The entry that was applied at an index, and the state hash after it.
    pub(crate) fn applied_at(&self, shard: ShardId, index: u64) -> Option<(EntryId, u128)> {
        self.lock().applied.get(&(shard, index)).map(|applied| (applied.entry, applied.state_hash))
    }

    /// The position of the last atomic write in the entries up to an index, or 0.
    pub(crate) fn last_write_position(&self, shard: ShardId, index: u64) -> u64 {
        self.lock().applied.range((shard, 0)..=(shard, index)).map(|(_, applied)| applied.position).max().unwrap_or(0)
    }

    /// Ends the run with a violation that a host has found.
    pub(crate) fn report(&self, violation: Finding) {
        self.check(|_| Err(violation));
    }

    /// Starts or ends the checks of consumer groups, and returns the previous checkers.
    pub(crate) fn replace_groups(&self, groups: Option<GroupCheckers>) -> Option<GroupCheckers> {
        std::mem::replace(&mut self.lock().groups, groups)
    }

    /// Tells a group's checker what a member or an operator has seen or done.
    pub(crate) fn check_group(&self, name: &str, check: impl FnOnce(&mut GroupChecker, &Log) -> Result<(), Finding>) {
        self.check(|observed| observed.groups.as_mut().map_or(Ok(()), |groups| groups.check(name, check)));
    }

    /// What a group has yet to deliver or store, if anything.
    pub(crate) fn why_not_drained(&self, name: &str) -> Option<String> {
        self.lock().groups.as_ref()?.why_not_drained(name)
    }

    /// Turns the checks of [`times`] on or off.
    pub(crate) fn check_times(&self, is_on: bool) {
        self.lock().checks_times = is_on;
    }

    pub(crate) fn checks_times(&self) -> bool {
        self.lock().checks_times
    }

    /// Counts a situation for coverage.
    pub(crate) fn mark(&self, mark: &'static str) {
        self.lock().mark(mark);
    }

    /// Coverage counters for situations that nodes do not log.
    pub(crate) fn marks(&self) -> BTreeMap<&'static str, u64> {
        let observed = self.lock();
        observed.marks.clone().into_iter().chain([("thin write forwarded", observed.thin_writes.forwarded())]).collect()
    }

    fn check(&self, check: impl FnOnce(&mut Observed) -> Checked) {
        let mut observed = self.lock();
        if observed.violation.is_none()
            && let Err(violation) = check(&mut observed)
        {
            observed.violation = Some(violation);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observed {
    /// A voter set is known once a majority of it reports it outside a membership change. A node that missed a change still
    /// reports the old set.
    fn note_voters(&mut self, seen: &[StatusSample]) {
        let mut reported: BTreeMap<(ShardId, Vec<u64>), Vec<u64>> = BTreeMap::new();
        for of_node in seen {
            for status in of_node.shards.iter().filter(|status| !status.members.changing) {
                let mut voters: Vec<u64> = status.members.voters.iter().map(|voter| voter.node_id.0).collect();
                voters.sort_unstable();
                if voters.contains(&of_node.node) {
                    reported.entry((status.shard, voters)).or_default().push(of_node.node);
                }
            }
        }
        let agreed = reported.into_iter().filter(|((_, voters), nodes)| nodes.len() * 2 > voters.len());
        self.voters.extend(agreed.map(|((shard, voters), _)| (shard, BTreeSet::from([voters]))));
    }

    fn check_shard(&mut self, seen: &StatusSample, status: &GroupStatus) -> Checked {
        let (node, shard) = (seen.node, status.shard);
        let before =
            self.last.get(&(node, shard)).filter(|(incarnation, _)| *incarnation == seen.incarnation).map(|(_, status)| status);
        if before == Some(status) {
            return Ok(());
        }
        let new_leader = is_leader(node, status) && !self.leaders.contains(&(shard, ballot_of(status)));
        let marks = [
            ("new leader", new_leader),
            ("shard flushed", before.is_some_and(|before| before.flushed < status.flushed)),
            ("log purged", before.is_some_and(|before| before.purged < status.purged)),
        ];
        let at_start = || self.at_start.get(&(node, shard)).copied().unwrap_or_default();
        let progress = before.map_or_else(at_start, Progress::reported);
        r07_order_of_indexes::check_status(node, status)?;
        r14_same_decisions::check_status(self, node, status)?;
        r08_term_never_back::check_status(node, &progress, status)?;
        r09_vote_never_back::check_status(node, &progress, status)?;
        r10_committed_never_back::check_status(node, &progress, status)?;
        if let Some(before) = before {
            r07_order_of_indexes::check_flush(self, node, before, status)?;
            r11_applied_never_back::check_status(node, before, status)?;
        } else {
            r12_applied_after_restart::check_status(self, node, &progress, status)?;
            r13_durable_acknowledgement::check_restart(self, node, &progress, status)?;
        }
        r05_committed_is_durable_on_a_quorum::check_status(self, node, before, status)?;
        r01_one_leader_per_ballot::check_status(self, node, status)?;
        r03_leader_completeness::check_status(self, node, status)?;
        r13_durable_acknowledgement::check_status(self, node, status)?;
        if is_leader(node, status) {
            self.leaders.insert((shard, ballot_of(status)));
        }
        self.last.insert((node, shard), (seen.incarnation, status.clone()));
        marks.into_iter().filter(|(_, occurred)| *occurred).for_each(|(mark, _)| self.mark(mark));
        Ok(())
    }

    fn mark(&mut self, mark: &'static str) {
        *self.marks.entry(mark).or_default() += 1;
    }

    /// Whether `has` holds for a node's durable shard log, now or before a disk replacement.
    fn holds(&self, node: u64, shard: ShardId, has: impl Fn(&DurableShard) -> bool) -> bool {
        let former = self.forgotten.get(&node).into_iter().flatten();
        former.chain([&self.durable]).any(|held| held.get(&(node, shard)).is_some_and(&has))
    }

    /// Like `holds`, but also true if an installed checkpoint covers `index`: a checkpoint reaches the state store before the log
    /// purges what it covers. Checkpoints on a replaced disk count, as that disk's log does, because leaders keep counting the
    /// node's earlier acknowledgements.
    fn keeps(&self, node: u64, shard: ShardId, index: u64, has: impl Fn(&DurableShard) -> bool) -> bool {
        self.holds(node, shard, has) || self.checkpoints.installed_to(node, shard) >= Some(index)
    }

    /// The highest ballot that any node has voted for. No leader can have a higher one.
    fn greatest_ballot(&self, shard: ShardId) -> Ballot {
        let held = self.forgotten.values().flatten().chain([&self.durable]).flatten();
        held.filter(|((_, of), _)| *of == shard).map(|(_, durable)| durable.ballot()).max().unwrap_or_default()
    }

    /// The voters for which `has` holds, preferring a possible voter set in which they form a quorum. `None` until the voters are
    /// known.
    fn holders(&self, shard: ShardId, has: impl Fn(&DurableShard) -> bool) -> Option<Holders> {
        let holders = |voters: &Vec<u64>| {
            let nodes = voters.iter().copied().filter(|voter| self.holds(*voter, shard, &has)).collect();
            Holders { nodes, voters: voters.len() }
        };
        self.voters.get(&shard)?.iter().map(holders).max_by_key(Holders::are_a_quorum)
    }
}

/// The voters that hold an entry or a vote.
struct Holders {
    nodes: Vec<u64>,
    voters: usize,
}

impl Holders {
    fn are_a_quorum(&self) -> bool {
        self.nodes.len() * 2 > self.voters
    }
}

impl fmt::Display for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} voters", self.nodes, self.voters)
    }
}

fn ballot_of(status: &GroupStatus) -> Ballot {
    Ballot { term: status.vote.term, node: status.vote.node_id.0 }
}

fn ballot_of_entry(id: &EntryId) -> Ballot {
    Ballot { term: id.term, node: id.leader }
}

fn is_leader(node: u64, status: &GroupStatus) -> bool {
    status.role == cairn_node::internals::Role::Leader && status.vote.is_elected && status.vote.node_id.0 == node
}

struct Observer {
    machine: u64,
    checker: InvariantChecker,
}

impl AppliedObserver for Observer {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        self.checker.check(|observed| {
            let (node, proposer) = (observed.node_on(self.machine), observed.machine_of(entry.entry.leader));
            let now = Applied::new(node, entry, observed.greatest_ballot(entry.shard));
            let is_first = !observed.applied.contains_key(&(entry.shard, entry.entry.index));
            let first = *observed.applied.entry((entry.shard, entry.entry.index)).or_insert_with(|| {
                observed.thin_writes.add(entry, proposer);
                now
            });
            let reached = observed.applied_to.entry(entry.shard).or_default();
            *reached = (*reached).max(entry.entry.index);
            r04_state_machine_safety::applied(&first, &now)?;
            r17_pure_apply::applied(&first, &now)?;
            r14_same_decisions::applied(&first, &now)?;
            if let Some(groups) = &mut observed.groups {
                groups.applied(node, entry, is_first, crate::history::now())?;
            }
            if observed.checks_times {
                times::stored(entry)?;
            }
            r05_committed_is_durable_on_a_quorum::applied(observed, node, entry.shard, entry.entry)
        });
    }
}

fn violation<T>(property: &'static str, what: String) -> Result<T, Finding> {
    Err((property, what))
}

/// Reports a violation of `property` if a value decreased.
fn check_monotonic<T: PartialOrd + fmt::Debug>(
    property: &'static str,
    (node, shard): (u64, ShardId),
    what: &str,
    from: T,
    to: T,
) -> Checked {
    if from > to {
        return violation(property, format!("node {node}, {shard}: {what} decreased from {from:?} to {to:?}"));
    }
    Ok(())
}

fn named(id: EntryId) -> String {
    format!("{} of term {} by node {}", id.index, id.term, id.leader)
}
