//! Looking at every node while the world goes on: what must hold between replicas at every moment, and not only of what clients saw.
//!
//! It hears of five things. Each machine's disk tells what was written to the log and when it became durable ([`LogTap`]), and its network
//! what the node acknowledges ([`PeerTap`]); each node's tables tell what was applied ([`AppliedObserver`]), and the engine below them what
//! checkpoints are made of ([`Watch::engine`]); and between two ticks the world shows what every running node says of itself
//! ([`Watch::look`]). One file a property, under its name.
//!
//! Consensus here orders ballots, pairs of a term and a node: a node may vote again in a term, for a greater node id, and the leader of the
//! smaller ballot is deposed by that as by a later term. So what is said of terms is meant, and checked, of ballots.
//!
//! Invariants
//! - Nothing is drawn and nothing is changed here: a world goes the same way with the watch and without.
//! - The first property that broke is kept; what follows from it is not looked at.

mod acknowledgements;
mod applied;
mod checkpoints;
mod durable;
mod l3_bounded_queues;
mod past;
mod r01_one_leader_a_ballot;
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
mod r18_silent_after_damage;
mod tap;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_machine::ShardId;
use cairn_node::{AppliedEntry, AppliedObserver, EntryId, GroupStatus, InFlight, LimitSettings};

pub(crate) use acknowledgements::{Conversation, PeerTap};
use applied::{Applied, AppliedEntries};
use checkpoints::Checkpoints;
pub(crate) use checkpoints::{Installed, Rows};
use durable::DurableShard;
use past::Past;
pub(crate) use r07_order_of_indexes::are_indexes_in_order;
pub(crate) use r13_durable_acknowledgement::lost_in_silence;
pub(crate) use tap::{FileId, LogTap};

/// A property that broke: its name, and what was seen.
pub(crate) type Broken = (&'static str, String);
type Checked = Result<(), Broken>;

/// The watch over a world; clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    known: Arc<Mutex<Known>>,
}

/// What nodes hold of shards.
type ShardsHeld = BTreeMap<(u64, ShardId), DurableShard>;

/// What a node held durably in its log, as far as that was known.
pub(crate) struct Held {
    durable: ShardsHeld,
    /// The last entry of each shard that damage to one place can take only from a log that says so.
    kept: BTreeMap<ShardId, u64>,
    /// What it had had before, if its disk had been changed under it already.
    former: Option<Vec<ShardsHeld>>,
}

/// What a running node says of itself.
pub(crate) struct Seen {
    pub node: u64,
    /// Which of its lives it is in.
    pub life: u64,
    pub in_flight: InFlight,
    pub limits: LimitSettings,
    pub shards: Vec<GroupStatus>,
}

/// Everything that was seen so far.
#[derive(Debug, Default)]
struct Known {
    /// What each node has durably in its log.
    durable: ShardsHeld,
    /// What a node's log had come to when its life began.
    at_start: BTreeMap<(u64, ShardId), Past>,
    /// Entries that were ever durable anywhere: what they follow, and what they hold.
    predecessors: r02_log_matching::Predecessors,
    hashes: r16_same_bytes::Hashes,
    /// What was applied, and what came of it.
    applied: AppliedEntries,
    /// The greatest index that was applied anywhere.
    applied_to: BTreeMap<ShardId, u64>,
    /// Ballots whose leader was seen.
    leaders: BTreeSet<(ShardId, Ballot)>,
    /// Who votes: one set of nodes, or several of which one does, while that changes.
    voters: BTreeMap<ShardId, BTreeSet<Vec<u64>>>,
    /// Checkpoints that were taken and installed.
    checkpoints: Checkpoints,
    /// Nodes whose disk was changed under them, with what they held each time: they may or may not hold that still.
    forgotten: BTreeMap<u64, Vec<ShardsHeld>>,
    /// What each node said last.
    last: BTreeMap<(u64, ShardId), (u64, GroupStatus)>,
    /// What nodes came by, and how often.
    marks: BTreeMap<&'static str, u64>,
    broken: Option<Broken>,
}

/// A term and a node that wants to lead in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    term: u64,
    node: u64,
}

impl Watch {
    /// Listens to the log of a machine.
    pub(crate) fn tap(&self, node: u64) -> LogTap {
        LogTap::new(node, self.clone())
    }

    /// Listens to what a node answers its peers.
    pub(crate) fn peer_tap(&self, node: u64) -> PeerTap {
        PeerTap::new(node, self.clone())
    }

    /// Listens to what a node applies.
    pub(crate) fn observer(&self, node: u64) -> Arc<dyn AppliedObserver> {
        Arc::new(Observer { node, watch: self.clone() })
    }

    /// From now on one node may become a voter, and another one may not be one any more: which of both has happened is not known until a
    /// look after the change.
    pub(crate) fn voters_change(&self, comes: Option<u64>, leaves: Option<u64>) {
        for possible in self.lock().voters.values_mut() {
            let after = |voters: &Vec<u64>, (one_more, one_less): (Option<u64>, Option<u64>)| -> Vec<u64> {
                let voters: BTreeSet<u64> = voters.iter().copied().chain(one_more).collect();
                voters.into_iter().filter(|voter| Some(*voter) != one_less).collect()
            };
            let steps = [(comes, None), (None, leaves), (comes, leaves)];
            let changed: Vec<_> = possible.iter().flat_map(|voters| steps.map(|step| after(voters, step))).collect();
            possible.extend(changed);
        }
    }

    /// What a node held is not known any more, as its disk is another one. Gives what was known.
    pub(crate) fn forget(&self, node: u64) -> Held {
        let mut known = self.lock();
        let is_other = |of: u64| of != node;
        let kept = r13_durable_acknowledgement::kept(&known, node);
        let (durable, others): (ShardsHeld, _) =
            std::mem::take(&mut known.durable).into_iter().partition(|((of, _), _)| *of == node);
        known.durable = others;
        known.at_start.retain(|(of, _), _| is_other(*of));
        known.last.retain(|(of, _), _| is_other(*of));
        let former = known.forgotten.get(&node).cloned();
        known.forgotten.entry(node).or_default().push(durable.clone());
        Held { durable, kept, former }
    }

    /// What a node had in its tables is gone, and may come back from elsewhere.
    pub(crate) fn forget_tables(&self, node: u64) {
        self.lock().last.retain(|(of, _), _| *of != node);
    }

    /// A node that was forgotten has its own disk again.
    pub(crate) fn remember(&self, node: u64, held: Held) {
        let _ = self.forget(node);
        let mut known = self.lock();
        match held.former {
            Some(former) => known.forgotten.insert(node, former),
            None => known.forgotten.remove(&node),
        };
        known.durable.extend(held.durable);
    }

    /// Takes in what every running node says at one moment, and whether nobody is changing who they are; no message of a client
    /// holds more than so many commands.
    pub(crate) fn look(&self, seen: &[Seen], is_settled: bool, message_commands_max: usize) {
        self.check(|known| {
            if is_settled {
                known.note_voters(seen);
            }
            for of_node in seen {
                if l3_bounded_queues::look(of_node, message_commands_max)? {
                    known.mark("places all taken");
                }
                for status in &of_node.shards {
                    known.look_at(of_node, status)?;
                }
            }
            Ok(())
        });
    }

    /// The first property that broke; told once.
    pub(crate) fn take_broken(&self) -> Option<Broken> {
        self.lock().broken.take()
    }

    /// How often something was looked for on disks that was applied, or that was acknowledged: whichever was seldomer.
    pub(crate) fn checked(&self) -> u64 {
        let marks = self.marks();
        let sought = [r05_committed_is_durable_on_a_quorum::MARK, r13_durable_acknowledgement::MARK];
        sought.map(|mark| marks.get(mark).copied().unwrap_or_default()).into_iter().min().unwrap_or_default()
    }

    /// What nodes came by without saying so.
    pub(crate) fn marks(&self) -> BTreeMap<&'static str, u64> {
        self.lock().marks.clone()
    }

    fn check(&self, check: impl FnOnce(&mut Known) -> Checked) {
        let mut known = self.lock();
        if known.broken.is_none()
            && let Err(broken) = check(&mut known)
        {
            known.broken = Some(broken);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    /// Voters are known when nobody changes them and a majority of them says so: one that was left behind by a change says what was.
    fn note_voters(&mut self, seen: &[Seen]) {
        let mut said: BTreeMap<(ShardId, Vec<u64>), Vec<u64>> = BTreeMap::new();
        for of_node in seen {
            for status in of_node.shards.iter().filter(|status| !status.members.changing) {
                let mut voters: Vec<u64> = status.members.voters.iter().map(|voter| voter.node_id.0).collect();
                voters.sort_unstable();
                if voters.contains(&of_node.node) {
                    said.entry((status.shard, voters)).or_default().push(of_node.node);
                }
            }
        }
        let agreed = said.into_iter().filter(|((_, voters), nodes)| nodes.len() * 2 > voters.len());
        self.voters.extend(agreed.map(|((shard, voters), _)| (shard, BTreeSet::from([voters]))));
    }

    fn look_at(&mut self, seen: &Seen, status: &GroupStatus) -> Checked {
        let (node, shard) = (seen.node, status.shard);
        let before = self.last.get(&(node, shard)).filter(|(life, _)| *life == seen.life).map(|(_, status)| status);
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
        let past = before.map_or_else(at_start, Past::said);
        r07_order_of_indexes::look(node, status)?;
        r14_same_decisions::look(self, node, status)?;
        r08_term_never_back::look(node, &past, status)?;
        r09_vote_never_back::look(node, &past, status)?;
        r10_committed_never_back::look(node, &past, status)?;
        if let Some(before) = before {
            r07_order_of_indexes::look_at_flush(self, node, before, status)?;
            r11_applied_never_back::look(node, before, status)?;
        } else {
            r12_applied_after_restart::look(self, node, &past, status)?;
            r13_durable_acknowledgement::look_at_start(self, node, &past, status)?;
        }
        r05_committed_is_durable_on_a_quorum::look(self, node, before, status)?;
        r01_one_leader_a_ballot::look(self, node, status)?;
        r03_leader_completeness::look(self, node, status)?;
        r13_durable_acknowledgement::look(self, node, status)?;
        if is_leader(node, status) {
            self.leaders.insert((shard, ballot_of(status)));
        }
        self.last.insert((node, shard), (seen.life, status.clone()));
        marks.into_iter().filter(|(_, came_by)| *came_by).for_each(|(mark, _)| self.mark(mark));
        Ok(())
    }

    fn mark(&mut self, mark: &'static str) {
        *self.marks.entry(mark).or_default() += 1;
    }

    /// Whether a node has something of a shard durably, or had it when its disk was changed.
    fn holds(&self, node: u64, shard: ShardId, has: impl Fn(&DurableShard) -> bool) -> bool {
        let former = self.forgotten.get(&node).into_iter().flatten();
        former.chain([&self.durable]).any(|held| held.get(&(node, shard)).is_some_and(&has))
    }

    /// The same of what is at an index, or whether it came with a checkpoint: that is in the tables before the log lets go of what it covers.
    /// One that came to a disk before it was changed counts too, as that disk's log does: leaders go on counting what the node has told them.
    fn keeps(&self, node: u64, shard: ShardId, index: u64, has: impl Fn(&DurableShard) -> bool) -> bool {
        self.holds(node, shard, has) || self.checkpoints.installed_to(node, shard) >= Some(index)
    }

    /// The greatest ballot that anybody has voted for: nobody leads by a greater one.
    fn greatest_ballot(&self, shard: ShardId) -> Ballot {
        let held = self.forgotten.values().flatten().chain([&self.durable]).flatten();
        held.filter(|((_, of), _)| *of == shard).map(|(_, durable)| durable.ballot()).max().unwrap_or_default()
    }

    /// The voters that have an entry durably: a quorum of them, where there is one in any set that may vote. None before it is known who
    /// votes.
    fn holders(&self, shard: ShardId, has: impl Fn(&DurableShard) -> bool) -> Option<Holders> {
        let holders = |voters: &Vec<u64>| {
            let nodes = voters.iter().copied().filter(|voter| self.holds(*voter, shard, &has)).collect();
            Holders { nodes, voters: voters.len() }
        };
        self.voters.get(&shard)?.iter().map(holders).max_by_key(Holders::are_a_quorum)
    }
}

/// Voters that have something.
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
    status.role == cairn_node::Role::Leader && status.vote.is_elected && status.vote.node_id.0 == node
}

struct Observer {
    node: u64,
    watch: Watch,
}

impl AppliedObserver for Observer {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        self.watch.check(|known| {
            let now = Applied::new(self.node, entry, known.greatest_ballot(entry.shard));
            let first = *known.applied.entry((entry.shard, entry.entry.index)).or_insert(now);
            let reached = known.applied_to.entry(entry.shard).or_default();
            *reached = (*reached).max(entry.entry.index);
            r04_state_machine_safety::applied(&first, &now)?;
            r17_pure_apply::applied(&first, &now)?;
            r14_same_decisions::applied(&first, &now)?;
            r05_committed_is_durable_on_a_quorum::applied(known, self.node, entry.shard, entry.entry)
        });
    }
}

fn broken<T>(property: &'static str, what: String) -> Result<T, Broken> {
    Err((property, what))
}

/// Breaks a property where something of a node's shard went back.
fn rises<T: PartialOrd + fmt::Debug>(
    property: &'static str,
    (node, shard): (u64, ShardId),
    what: &str,
    from: T,
    to: T,
) -> Checked {
    if from > to {
        return broken(property, format!("node {node}, {shard}: {what} went back from {from:?} to {to:?}"));
    }
    Ok(())
}

fn named(id: EntryId) -> String {
    format!("{} of term {} by node {}", id.index, id.term, id.leader)
}
