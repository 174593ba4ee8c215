//! A leader whose disk hangs makes way, where the others go on without it.
//!
//! The followers are a quorum without it and its heartbeats are answered, so that nobody else would notice, while writes pile up here.
//! Whoever has more than is durable here has shown that the others go on: leadership is handed over. Where all of them still wait for
//! what this disk alone holds, as behind a leader that took over after a restart, nobody can show that, and nobody has what a successor
//! must: the leader falls silent instead, as one without a quorum does (see [`super::lost_quorum`]).
//!
//! A disk may also hang where nothing waits to be synced: between the sync of an entry and its apply, or in a caller's read of the tables.
//! Then nobody gets ahead, as nothing new is proposed: batches without an answer take all places, and a claim begins with a read. Whoever
//! has the whole log is handed over to.
//!
//! Invariants
//! - A leader makes way only where more than half of the voters, itself not among them, live and wait for no disk of their own: else the
//!   election would wait for the same disk.
//! - A slow disk is not taken for one that hangs: it makes progress from look to look.
//! - As long as it hangs the node tells its peers that it does not serve, so that nothing is handed back: its log may go on.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_storage::reads::ReadsProgress;
use openraft::async_runtime::watch::WatchReceiver;

use super::lost_quorum::Cause;
use super::{Group, Inner};
use crate::settings::GroupSettings;
use crate::status::Replication;

/// A disk that made no progress for so many times the longest draw of an election with what waits for it hangs.
const HUNG_ELECTIONS: u32 = 4;
/// It was seen so at least so many times: after a pause of the process the disk has its time too.
const HUNG_LOOKS_MIN: u32 = 3;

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

    /// Work on a disk that is slow makes progress between two looks, or soon after.
    fn hangs(&self, settings: &GroupSettings) -> bool {
        let span = settings.timing.election_max * HUNG_ELECTIONS;
        let looks = span.as_nanos().div_ceil(settings.upkeep_interval.as_nanos().max(1)) + 1;
        u128::from(self.looks_stuck) >= looks.max(HUNG_LOOKS_MIN.into())
    }
}

/// How the disk got on from look to look.
#[derive(Default)]
pub(super) struct DiskProgress {
    /// Up to which entry.
    syncs: Work,
    /// A leader that has just begun may have nothing to sync, and must read first what the others lack: until its first entry is committed
    /// nobody is served a read, and whoever begins with one writes nothing either.
    log_reads: Work,
    /// Up to which entry.
    applies: Work,
    table_reads: Work,
    is_told: bool,
}

impl DiskProgress {
    /// Takes note of how far the disk has come with what waits for it, and makes way if it hangs.
    pub(super) async fn attend(&mut self, inner: &Arc<Inner>) {
        self.look(inner);
        let is_hung = self.is_hung(&inner.settings);
        inner.is_disk_hung.store(is_hung, Ordering::Relaxed);
        if is_hung {
            leave_hung_disk(inner, self).await;
        } else {
            self.is_told = false;
        }
    }

    fn look(&mut self, inner: &Inner) {
        let (last, durable) = (inner.log.state().last.map(|id| id.index), inner.log.durable_index());
        let committed = inner.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
        let applied = inner.tables.applied().map(|id| id.index);
        self.syncs.look(last > durable, durable);
        self.log_reads.look_at_reads(inner.log_reads.progress());
        self.applies.look(committed > applied, applied);
        self.table_reads.look_at_reads(inner.tables.reads());
    }

    fn is_hung(&self, settings: &GroupSettings) -> bool {
        self.syncs.hangs(settings) || self.log_reads.hangs(settings) || self.holds_up_reads(settings)
    }

    /// Whether callers' reads wait for it: strong ones do for what is committed to be applied.
    fn holds_up_reads(&self, settings: &GroupSettings) -> bool {
        self.applies.hangs(settings) || self.table_reads.hangs(settings)
    }
}

/// Hands over, if this node leads and the others go on without it. Where nobody can be shown to, as all of them still wait for what only
/// this disk holds, it falls silent: whoever is elected then has what was committed.
async fn leave_hung_disk(inner: &Arc<Inner>, progress: &mut DiskProgress) {
    let group = Group { inner: inner.clone() };
    let others = if group.is_leader() { others(&group, progress) } else { Others::AreTooFew };
    if others == Others::AreTooFew {
        return;
    }
    if !std::mem::replace(&mut progress.is_told, true) {
        let (durable, applied) = (progress.syncs.done, progress.applies.done);
        tracing::warn!(shard = %group.shard(), durable, applied, "hand over: the disk hangs");
    }
    let election_max = inner.settings.timing.election_max;
    match others {
        Others::Wait => inner.silence.fall(Cause::HungDisk, group.status().vote.term, election_max, std::future::pending()).await,
        _ => drop(group.hand_over(election_max * HUNG_ELECTIONS).await),
    }
}

/// What more than half of the voters, this node not among them, do while its disk hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    /// They live, and one of them has more than is durable here, or the whole log where reads wait for this disk.
    GoOn,
    /// They live, and wait for what only this disk holds.
    Wait,
    /// They do not live, or their disks may hang too.
    AreTooFew,
}

/// Without more than half of the voters that live and have disks that work an election would wait for the same disk, and reads with it.
/// Whoever has synced what hangs here has shown it; whoever lacks what only this disk holds cannot, and waits for it as everybody does.
/// Where reads wait already an election takes nothing from them, and nothing new may come by which anybody could show more than the whole log.
fn others(group: &Group, progress: &DiskProgress) -> Others {
    let (status, lease, log) = (group.status(), group.inner.settings.timing.election_max, &group.inner.log);
    let (first, in_memory_from) = (log.first_index(), log.in_memory_from());
    let holds_up_reads = progress.holds_up_reads(&group.inner.settings);
    let is_ahead = |follower: &Replication| follower.matched > progress.syncs.done || holds_up_reads && follower.lag_entries == 0;
    let waits_for_this_disk = |follower: &Replication| follower.matched.map_or(first, |index| index + 1) < in_memory_from;
    let voters = &status.members.voters;
    let others = voters.iter().filter_map(|voter| status.replication.get(&voter.node_id));
    let living: Vec<_> = others.filter(|follower| follower.silent.is_some_and(|silent| silent < lease)).collect();
    let go_on = living.iter().filter(|follower| is_ahead(follower) || waits_for_this_disk(follower)).count();
    match living.iter().any(|follower| is_ahead(follower)) {
        _ if status.members.changing || go_on * 2 <= voters.len() => Others::AreTooFew,
        true => Others::GoOn,
        false => Others::Wait,
    }
}
