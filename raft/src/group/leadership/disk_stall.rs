//! A leader whose disk hangs makes way, where the others go on without it.
//!
//! The followers are a quorum without it and its heartbeats are answered, so that nobody else would notice, while writes pile up here.
//! Whoever has more than is durable here has shown that the others go on: leadership is handed over. Where all of them still wait for
//! what this disk alone holds, as behind a leader that took over after a restart, nobody can show that, and nobody has what a successor
//! must: the leader falls silent instead, as one without a quorum does (see [`super::check_quorum`]).
//!
//! A disk may also hang where nothing waits to be synced: between the sync of an entry and its apply, or in a caller's read of the tables.
//! Then nobody gets ahead, as nothing new is proposed: batches without an answer take all places, and a claim begins with a read. So the
//! others are asked: a node whose disk hangs says that it does not serve (decision 33).
//!
//! Invariants
//! - A leader makes way only where more than half of the voters, itself not among them, live and wait for no disk of their own: else the
//!   election would wait for the same disk.
//! - A slow disk is not taken for one that hangs: it makes progress from look to look.
//! - Balancing gives nothing back to a node whose tables hang, though its log may go on; and where those of all nodes stand still, as behind the
//!   same flush, leadership stays.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_storage::read_progress::ReadsProgress;
use openraft::async_runtime::watch::WatchReceiver;

use crate::group::{Group, Inner};
use crate::replication::suspension::Cause;
use crate::settings::GroupSettings;
use crate::status::{GroupStatus, Replication, is_majority};

/// A disk that made no progress for so many times the longest draw of an election with what waits for it hangs.
const HUNG_ELECTIONS: u32 = 4;
/// It was seen so at least so many times: after a pause of the process the disk has its time too.
const HUNG_LOOKS_MIN: u32 = 3;
/// The others are asked so many looks later: they look at other moments, and must have had the time to see that theirs hang too.
const OTHERS_LOOKS: u32 = 2;

/// One kind of work for the disk, from look to look.
#[derive(Default)]
struct Work {
    /// How far it had come.
    done: Option<u64>,
    /// At how many looks in a row some of it waited, and it had not moved since the look before.
    looks_stuck: u32,
}

impl Work {
    fn look(&mut self, waits: bool, done: Option<u64>) {
        self.looks_stuck = if waits && done == self.done { self.looks_stuck.saturating_add(1) } else { 0 };
        self.done = done;
    }

    fn look_at_reads(&mut self, reads: ReadsProgress) {
        self.look(reads.is_under_way, Some(reads.ended));
    }
}

/// How the disk got on from look to look.
#[derive(Default)]
pub(in crate::group) struct DiskProgress {
    /// Up to which entry.
    syncs: Work,
    /// A leader that has just begun may have nothing to sync, and must read first what the others lack: until its first entry is committed
    /// nobody is served a read, and whoever begins with one writes nothing either. Votes, truncations and purges count here too: nothing
    /// is appended while the core waits for one.
    log_reads: Work,
    /// Up to which entry.
    applies: Work,
    /// How many they had made.
    look_ups: u64,
    /// Small ones, large ones, and those by position.
    table_reads: [Work; 3],
}

impl DiskProgress {
    /// Takes note of how far the disk has come with what waits for it, and makes way if it hangs.
    pub(in crate::group) async fn attend(&mut self, inner: &Arc<Inner>) {
        self.look(inner);
        let group = Group { inner: inner.clone() };
        let hung_looks = hung_looks(&inner.settings);
        let log_looks = self.syncs.looks_stuck.max(self.log_reads.looks_stuck);
        let tables_looks = self.table_reads.iter().map(|reads| reads.looks_stuck).fold(self.applies.looks_stuck, u32::max);
        let (is_hung, durable) = (log_looks.max(tables_looks) >= hung_looks, self.syncs.done);
        match (inner.is_disk_hung.swap(is_hung, Ordering::Relaxed), is_hung) {
            (false, true) => tracing::warn!(shard = %group.shard(), durable, applied = self.applies.done, "the disk hangs"),
            (true, false) => tracing::info!(shard = %group.shard(), "the disk goes on"),
            _ => {}
        }
        if !is_hung || !group.is_leader() {
            return;
        }
        let shown = if log_looks >= hung_looks { others(&group, durable) } else { Others::AreTooFew };
        let election_max = inner.settings.timing.election_max;
        if shown == Others::Wait {
            // Whoever is elected then has what was committed.
            inner.replicating.silence.fall(Cause::HungDisk, group.status().vote.term, election_max, std::future::pending()).await;
        } else if shown == Others::GoOn || tables_looks >= hung_looks.saturating_add(OTHERS_LOOKS) && others_serve(&group).await {
            let is_handed_over = group.relinquish_leadership(election_max * HUNG_ELECTIONS).await;
            if is_handed_over {
                tracing::info!(shard = %group.shard(), "handed over: the disk hangs");
            }
        }
    }

    fn look(&mut self, inner: &Inner) {
        let (last, durable) = (inner.log.state().last.map(|id| id.index), inner.log.durable_index());
        let committed = inner.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
        let applied = inner.tables.applied().map(|id| id.index);
        self.syncs.look(last > durable, durable);
        self.log_reads.look_at_reads(inner.log_reads.progress());
        let look_ups = inner.tables.look_ups_of_applies();
        let has_looked_up = std::mem::replace(&mut self.look_ups, look_ups) != look_ups;
        self.applies.look(committed > applied && !has_looked_up, applied);
        self.table_reads.iter_mut().zip(inner.tables.reads()).for_each(|(work, reads)| work.look_at_reads(reads));
    }
}

/// At how many looks in a row work is stuck on a disk that hangs. One that is slow makes progress between two looks, or soon after.
fn hung_looks(settings: &GroupSettings) -> u32 {
    let span = settings.timing.election_max * HUNG_ELECTIONS;
    let looks = span.as_nanos().div_ceil(settings.upkeep_interval.as_nanos().max(1)) + 1;
    u32::try_from(looks).unwrap_or(u32::MAX).max(HUNG_LOOKS_MIN)
}

/// What more than half of the voters, this node not among them, do while the disk of its log hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    /// They live, and one of them has more than is durable here.
    GoOn,
    /// They live, and wait for what only this disk holds.
    Wait,
    /// They do not live, or their disks may hang too.
    AreTooFew,
}

/// Without more than half of the voters that live and have disks that work an election would wait for the same disk, and reads with it.
/// Whoever has synced what hangs here has shown it; whoever lacks what only this disk holds cannot, and waits for it as everybody does.
fn others(group: &Group, durable: Option<u64>) -> Others {
    let (status, log) = (group.status(), &group.inner.log);
    let (first, in_memory_from) = (log.first_index(), log.in_memory_from());
    let is_ahead = |follower: &Replication| follower.matched > durable;
    let waits_for_this_disk = |follower: &Replication| follower.matched.map_or(first, |index| index + 1) < in_memory_from;
    let go_on = group.living_voters(&status).filter(|(_, follower)| is_ahead(follower) || waits_for_this_disk(follower)).count();
    match group.living_voters(&status).any(|(_, follower)| is_ahead(follower)) {
        _ if !are_enough(&status, go_on) => Others::AreTooFew,
        true => Others::GoOn,
        false => Others::Wait,
    }
}

/// Whether more than half of the voters, this node not among them, live and say that they serve.
async fn others_serve(group: &Group) -> bool {
    let status = group.status();
    let greeted = group.peers().greet(group.living_voters(&status).map(|(voter, _)| voter.clone()).collect()).await;
    are_enough(&status, greeted.values().filter(|hello| hello.serves).count())
}

/// Whether so many voters are a quorum, whichever they are.
fn are_enough(status: &GroupStatus, count: usize) -> bool {
    !status.members.changing && is_majority(count, status.members.voters.len())
}
