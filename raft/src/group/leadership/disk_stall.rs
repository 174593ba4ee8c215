//! Disk stall detection: a leader whose disk stalls gives up leadership if the other voters can continue without it.
//!
//! The followers still respond to heartbeats, so no other node notices while writes pile up on the leader.
//! - If a follower has more than is durable here, the others are evidently making progress, and the leader transfers leadership.
//! - If all of them wait for entries that only this disk holds, as when the leader was elected after a restart, no follower has
//!   the whole log that a transfer needs. The leader suspends instead (see [`super::check_quorum`]).
//! - A disk may also stall with no fsync pending: in an apply, or in a caller's read of the state store. No follower gets ahead
//!   then, because nothing new is proposed: pending batches hold all permits, and a claim starts with a read. So the leader
//!   probes the others. A node with a stalled disk reports that it is not serving.
//!
//! Invariants
//! - A leader gives up leadership only if a majority of the voters, excluding itself, is alive and not waiting for its own disks.
//!   Otherwise the election would wait for the same disk.
//! - A slow disk does not count as stalled, because it makes progress between polls.
//! - Leader balancing returns no shard to a node whose state store is stalled, even if its WAL works. If the stores of all nodes
//!   stall, for example behind the same flush, the leader stays.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_storage::read_progress::ReadProgress;
use openraft::async_runtime::watch::WatchReceiver;

use crate::group::{Group, Inner};
use crate::replication::suspension::Cause;
use crate::settings::GroupSettings;
use crate::status::{GroupStatus, Replication, is_majority};

/// A disk is stalled if pending work makes no progress for this many election timeouts.
const STALL_ELECTIONS: u32 = 4;
/// Minimum number of polls without progress, so that a pause of the process does not count as a stall.
const STALL_POLLS_MIN: u32 = 3;
/// Extra polls before the others are probed. They poll at other times, and need time to detect their own stalls.
const OTHERS_EXTRA_POLLS: u32 = 2;

/// Progress of one kind of disk work across polls.
#[derive(Default)]
struct StallCounter {
    /// The progress counter at the last poll.
    done: Option<u64>,
    /// Consecutive polls at which work was pending and the counter had not advanced.
    stuck_polls: u32,
}

impl StallCounter {
    fn sample(&mut self, waits: bool, done: Option<u64>) {
        self.stuck_polls = if waits && done == self.done { self.stuck_polls.saturating_add(1) } else { 0 };
        self.done = done;
    }

    fn sample_reads(&mut self, reads: ReadProgress) {
        self.sample(reads.is_in_progress, Some(reads.ended));
    }
}

/// Progress of a shard's disk work across polls.
#[derive(Default)]
pub(in crate::group) struct DiskProgress {
    /// Measured by the durable index.
    syncs: StallCounter,
    /// A new leader may have nothing to sync, but must first read the entries that its followers lack. Until its first entry
    /// commits no read is served, so callers that start with a read do not write either. Votes, truncations and purges count here
    /// too, because nothing is appended while the core waits for one.
    log_reads: StallCounter,
    /// Measured by the applied index.
    applies: StallCounter,
    /// Number of lookups that applies had made at the last poll.
    lookups: u64,
    /// Small reads, large reads, and reads by position.
    store_reads: [StallCounter; 3],
}

impl DiskProgress {
    /// Polls the disk's progress, and gives up leadership if it is stalled.
    pub(in crate::group) async fn check_stall(&mut self, inner: &Arc<Inner>) {
        self.sample(inner);
        let group = Group { inner: inner.clone() };
        let stall_polls = stall_polls(&inner.settings);
        let log_polls = self.syncs.stuck_polls.max(self.log_reads.stuck_polls);
        let store_polls = self.store_reads.iter().map(|reads| reads.stuck_polls).fold(self.applies.stuck_polls, u32::max);
        let (is_stalled, durable) = (log_polls.max(store_polls) >= stall_polls, self.syncs.done);
        match (inner.is_disk_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
            (false, true) => tracing::warn!(shard = %group.shard(), durable, applied = self.applies.done, "the disk is stalled"),
            (true, false) => tracing::info!(shard = %group.shard(), "the disk has recovered from a stall"),
            _ => {}
        }
        if !is_stalled || !group.is_leader() {
            return;
        }
        let verdict = if log_polls >= stall_polls { others(&group, durable) } else { OtherVoters::TooFew };
        let election_max = inner.settings.timing.election_max;
        if verdict == OtherVoters::Wait {
            // Any node that wins the election has all committed entries.
            inner
                .replication
                .suspension
                .suspend(Cause::DiskStall, group.status().vote.term, election_max, std::future::pending())
                .await;
        } else if verdict == OtherVoters::Progress
            || store_polls >= stall_polls.saturating_add(OTHERS_EXTRA_POLLS) && others_serve(&group).await
        {
            let is_transferred = group.relinquish_leadership(election_max * STALL_ELECTIONS).await;
            if is_transferred {
                tracing::info!(shard = %group.shard(), "transferred leadership: the disk is stalled");
            }
        }
    }

    fn sample(&mut self, inner: &Inner) {
        let (last, durable) = (inner.log.state().last.map(|id| id.index), inner.log.durable_index());
        let committed = inner.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
        let applied = inner.store.applied().map(|id| id.index);
        self.syncs.sample(last > durable, durable);
        self.log_reads.sample_reads(inner.log_reads.progress());
        let lookups = inner.store.apply_lookups();
        let has_new_lookups = std::mem::replace(&mut self.lookups, lookups) != lookups;
        self.applies.sample(committed > applied && !has_new_lookups, applied);
        self.store_reads.iter_mut().zip(inner.store.reads()).for_each(|(work, reads)| work.sample_reads(reads));
    }
}

/// The number of consecutive polls without progress that means a stall. A slow disk progresses between two polls, or soon after.
fn stall_polls(settings: &GroupSettings) -> u32 {
    let span = settings.timing.election_max * STALL_ELECTIONS;
    let polls = span.as_nanos().div_ceil(settings.maintenance_interval.as_nanos().max(1)) + 1;
    u32::try_from(polls).unwrap_or(u32::MAX).max(STALL_POLLS_MIN)
}

/// The state of a majority of the voters, excluding this node, while its WAL is stalled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OtherVoters {
    /// They are alive, and one of them has more than is durable here.
    Progress,
    /// They are alive, and wait for entries that only this disk holds.
    Wait,
    /// They are unreachable, or their disks may be stalled too.
    TooFew,
}

/// Classifies the other voters. Without a majority of live voters with working disks, an election would wait for the same disk,
/// and so would reads. A follower counts if it has synced what is stalled here, or if it cannot do so because it waits for this
/// disk.
fn others(group: &Group, durable: Option<u64>) -> OtherVoters {
    let (status, log) = (group.status(), &group.inner.log);
    let (first, in_memory_from) = (log.first_index(), log.in_memory_from());
    let is_ahead = |follower: &Replication| follower.matched > durable;
    let waits_for_this_disk = |follower: &Replication| follower.matched.map_or(first, |index| index + 1) < in_memory_from;
    let healthy = group.live_voters(&status).filter(|(_, follower)| is_ahead(follower) || waits_for_this_disk(follower)).count();
    match group.live_voters(&status).any(|(_, follower)| is_ahead(follower)) {
        _ if !are_enough(&status, healthy) => OtherVoters::TooFew,
        true => OtherVoters::Progress,
        false => OtherVoters::Wait,
    }
}

/// Whether a majority of the voters, excluding this node, is alive and reports that it is serving.
async fn others_serve(group: &Group) -> bool {
    let status = group.status();
    let probed = group.peers().probe_all(group.live_voters(&status).map(|(voter, _)| voter.clone()).collect()).await;
    are_enough(&status, probed.values().filter(|response| response.serves).count())
}

/// Whether any `count` voters form a quorum.
fn are_enough(status: &GroupStatus, count: usize) -> bool {
    !status.members.changing && is_majority(count, status.members.voters.len())
}
