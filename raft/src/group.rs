//! [`Group`], the handle to one shard's Raft group on this node.
//!
//! Invariants
//! - Proposals are appended to the log in submission order.
//! - A proposal that may have been applied is never reported as failed.
//! - Once [`Group::failed`] reports a fatal error, the group is unusable: the node must exit and restart.

mod backup;
mod core_state;
mod leadership;
mod log_compaction;
mod log_erasure;
mod maintenance;
mod membership;
pub(crate) mod pending_proposals;
mod read_index;
mod repair;
mod start;
mod version_gate;
mod watchdog;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairn_machine::{Batch, NodeId, Reply, ShardId};
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use cairn_storage::read_progress::ReadTracker;
use futures::FutureExt;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::entry::Record;
use crate::error::{Fatal, ProposeError};
use crate::group::pending_proposals::{PendingProposal, PendingProposals};
use crate::identity::NodeInfo;
use crate::replication::divergence_check::Divergence;
use crate::replication::retention_floor::RetentionFloor;
use crate::replication::rollback_check;
use crate::replication::state::ReplicationState;
use crate::replication::sync_stall::SyncStall;
use crate::runtime::ShardRuntime;
use crate::settings::GroupSettings;
use crate::status::{self, GroupStatus, Leadership, Replication};
use crate::store::log_store::{LogMeter, LogStore};
use crate::store::state_machine::{Shared, StateMachineAdapter};
use crate::transport::peers::Peers;
use crate::type_config::{RaftLogId, Replies, Types, Vote};

pub use leadership::transfer::TransferBackoff;
pub use repair::repair_stores;
pub use start::GroupComponents;
pub use version_gate::VersionError;

pub(crate) use core_state::read_core_state;
#[cfg(test)]
pub(crate) use membership::leave_joint;
pub(crate) use membership::{put_members_error, take_change};

/// An apply backlog above this counts as lagging. Far more than a follower receives in one coalesced append.
pub(crate) const UNAPPLIED_ENTRIES_MAX: u64 = 256;

pub(crate) type RaftGroup = Raft<Types, StateMachineAdapter>;

/// A shard's Raft group on this node. Cheap to clone; all clones are the same group.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    settings: GroupSettings,
    raft: RaftGroup,
    log: ShardLog,
    log_store: LogStore,
    log_reads: ReadTracker,
    store: ShardStore,
    peers: Arc<Peers>,
    shared: Arc<Shared>,
    meter: Arc<LogMeter>,
    /// The state store's size on disk, as of opening or the last [`Group::set_store_bytes`].
    store_bytes: AtomicU64,
    /// The WAL's disk is low on space.
    is_space_low: AtomicBool,
    /// The result of the last poll: see [`leadership::disk_stall`].
    is_disk_stalled: AtomicBool,
    /// The index after the last entry that the core was asked to purge.
    purge_requested_next: AtomicU64,
    backup_hold: backup::BackupHold,
    repair_hold: repair::RepairHold,
    repair_leases: repair::lease::Leases,
    replication: Arc<ReplicationState>,
    heartbeats_received: AtomicU64,
    sync_stall: SyncStall,
    /// Limits the proposals in flight.
    proposal_permits: Arc<Semaphore>,
    pending_proposals: PendingProposals,
    version_gate: version_gate::VersionGate,
    reads: mpsc::Sender<read_index::Waiter>,
    /// Batched separately, so that ordinary reads do not wait for commits.
    resolving_reads: mpsc::Sender<read_index::Waiter>,
    leadership: watch::Receiver<Leadership>,
    /// A scheduled early election, after the leader disconnected.
    election: watch::Sender<Option<leadership::early_election::EarlyElection>>,
    failed: watch::Receiver<Option<Fatal>>,
    /// Set when a peer sends a format that this build does not know.
    outdated: watch::Sender<Option<String>>,
    runtime: ShardRuntime,
    /// Stops the group's tasks.
    stop: CancellationToken,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Group {
    /// The shard's id.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.inner.settings.shard
    }

    /// The shard's state store on this node, for reads.
    #[must_use]
    pub fn store(&self) -> &ShardStore {
        &self.inner.store
    }

    /// Registers commands that this leader is about to propose. [`Self::resolving_barrier`] waits for them, on every node.
    #[must_use]
    pub fn register_proposal(&self) -> PendingProposal {
        self.inner.pending_proposals.register_proposal(self.term())
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.peers().identity().node_id
    }

    /// This node's current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Submits a batch immediately and returns a future of its replies. Batches are appended in the order of these calls.
    ///
    /// # Errors
    /// See [`ProposeError`]. The caller sets the deadline. Dropping the future does not cancel the proposal.
    pub fn propose(&self, batch: Batch) -> impl Future<Output = Result<Vec<Reply>, ProposeError>> + Send + use<> {
        self.propose_in_term(self.term(), batch)
    }

    /// Like [`Self::propose`], for commands that were [registered](Self::register_proposal) in `term`. Fails with
    /// [`ProposeError::NotLeader`] in any other term.
    pub fn propose_in_term(
        &self,
        term: u64,
        batch: Batch,
    ) -> impl Future<Output = Result<Vec<Reply>, ProposeError>> + Send + use<> {
        let (submitted, own) = (self.submit(term, &batch), self.node_id());
        async move {
            let (result, _permit) = submitted?;
            match result.await {
                Ok(Ok(response)) => {
                    let Replies(replies) = response.data;
                    Ok(replies)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader { leader: unless_own(forward.leader_node, own) })
                }
                // Another leader truncated the entry, or the core stopped. The entry may be on a quorum, or may still reach one.
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        }
    }

    fn submit(&self, term: u64, batch: &Batch) -> Result<(WriteReceiver, tokio::sync::OwnedSemaphorePermit), ProposeError> {
        // Checked here because a sole voter commits without contacting a peer.
        self.check_consistent().map_err(|_| ProposeError::NotLeader { leader: None })?;
        let permit = self.inner.proposal_permits.clone().try_acquire_owned().map_err(|_| ProposeError::Overloaded)?;
        let (responder, result) = ProgressResponder::complete_only();
        let leader = Vote::new_committed(term, self.node_id().0).leader_id;
        let write = self.inner.raft.write(Record::new(batch)).responder(responder).with_leader(leader).into_future();
        // Submitting blocks only if the core's queue is full. Poll once, outside the task's cooperative budget, so that the log
        // order is the call order. The future uses neither timers nor tasks, so it needs no runtime scope.
        match tokio::task::unconstrained(write).now_or_never() {
            Some(Ok(())) => Ok((result, permit)),
            Some(Err(_)) => Err(ProposeError::Stopped),
            None => Err(ProposeError::Overloaded),
        }
    }

    /// The leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeInfo> {
        self.inner.leadership.borrow().leader.clone()
    }

    /// The leader, if it is known to be another node. Use this to redirect a caller.
    #[must_use]
    pub fn leader_elsewhere(&self) -> Option<NodeInfo> {
        self.inner.leader_elsewhere()
    }

    /// Whether this node is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader()
    }

    /// Whether the shard has been initialized on this node.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        is_initialized(&self.inner.log)
    }

    /// The number of voters in the newest membership.
    #[must_use]
    pub fn voter_count(&self) -> usize {
        self.inner.leadership.borrow().members.voters.len()
    }

    /// Subscribes to changes of the leader and the membership.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Subscribes to the group's fatal error, after which the node must exit.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<Fatal>> {
        self.inner.failed.clone()
    }

    /// Returns the group's current status.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        // Read `applied` first, so that it cannot exceed `last`. The core's metrics lag behind the log, for example while it
        // waits for the disk.
        let applied = self.inner.store.applied().map(|id| id.index);
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let in_log = self.inner.log.state().last.map(|id| id.index);
        let index = |id: &Option<RaftLogId>| id.as_ref().map(|id| id.index);
        let stored = &metrics.membership_config;
        GroupStatus {
            shard: self.shard(),
            term: metrics.current_term,
            vote: status::voted(&metrics.vote),
            role: match metrics.running_state {
                Ok(()) => status::role(metrics.state),
                Err(_) => status::Role::Stopped,
            },
            leader: metrics.current_leader.and_then(|id| stored.get_node(&id).cloned()),
            last: metrics.last_log_index.max(in_log),
            committed: index(&metrics.local_committed),
            applied,
            flushed: self.inner.store.flushed().map(|id| id.index),
            purged: index(&metrics.purged),
            checkpoint: index(&metrics.snapshot),
            members: status::members(stored, &metrics.committed_membership_config),
            replication: self.runtime().enter(|| status::replication(&metrics)),
            state_hash: match self.inner.store.state_hash() {
                (Some(applied), hash) => Some((applied.index, hash)),
                (None, _) => None,
            },
        }
    }

    /// Stops the Raft core and the group's tasks. The log and the state store stay usable. For a clean shutdown, call
    /// [`Self::relinquish_leadership`] first.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        if let Err(error) = self.runtime().scope(self.inner.raft.try_shutdown()).await {
            tracing::warn!(shard = %self.shard(), %error, "the Raft core did not shut down cleanly");
        }
    }

    /// Flushes the state store, then purges the flushed entries that no follower needs. Used when this shard pins old WAL
    /// segments.
    pub(crate) async fn compact_log(&self) -> Result<(), String> {
        self.inner.store.flush().await.map_err(|error| error.to_string())?;
        self.purge_log().await
    }

    /// Like [`Self::compact_log`], but flushes only if a deferred purge needs it.
    pub(crate) async fn purge_log(&self) -> Result<(), String> {
        log_compaction::purge_now(&self.inner).await
    }

    /// Reports the state store's size on disk. The log retains no more bytes of old entries than that. Until the first call, the
    /// size at opening is used. The group does not measure it itself, because that could block on a stalled disk.
    pub fn set_store_bytes(&self, bytes: u64) {
        self.inner.store_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets whether the WAL's disk is low on space. If so, no entries are retained for individual followers. A follower that lags
    /// beyond the ordinary retention then needs a (new) checkpoint.
    pub fn set_low_on_space(&self, is_short: bool) {
        self.inner.is_space_low.store(is_short, Ordering::Relaxed);
    }

    /// Whether the WAL is short of disk space, file descriptors or memory.
    pub(crate) fn is_log_under_pressure(&self) -> bool {
        log_compaction::is_under_pressure(&self.inner)
    }

    /// Whether this shard is waiting for a stalled disk.
    #[must_use]
    pub fn is_disk_stalled(&self) -> bool {
        self.inner.is_disk_stalled.load(Ordering::Relaxed)
    }

    /// Whether the apply backlog is so large that callers would wait for it if this node were the leader.
    #[must_use]
    pub(crate) fn applies_behind(&self) -> bool {
        let committed = self.inner.raft.metrics().borrow_watched().local_committed.map_or(0, |id| id.index);
        committed > self.inner.store.applied().map_or(0, |id| id.index) + UNAPPLIED_ENTRIES_MAX
    }

    /// Whether a follower is being sent a checkpoint.
    #[cfg(test)]
    pub(crate) fn is_sending_checkpoint(&self) -> bool {
        self.inner.replication.receivers.is_transferring()
    }

    /// Whether this node is a suspended leader.
    #[cfg(test)]
    pub(crate) fn is_suspended(&self) -> bool {
        self.inner.replication.suspension.covers(&Vote::new_committed(self.term(), 0))
    }

    /// Whether it is suspended because it lost its quorum.
    #[cfg(test)]
    pub(crate) fn is_suspended_for_lost_quorum(&self) -> bool {
        self.inner.replication.suspension.is_for_lost_quorum()
    }

    /// openraft's handle. Use it within the scope of [`Self::runtime`].
    pub(crate) fn raft(&self) -> &RaftGroup {
        &self.inner.raft
    }

    /// Stops the shard on this node if it lacks an entry that it acknowledged to the leader of `vote`.
    pub(crate) fn check_holds(&self, vote: &Vote, acknowledged: &RaftLogId) -> Result<(), Status> {
        match rollback_check::missing(&self.inner.log, &self.inner.store, vote, acknowledged) {
            None => Ok(()),
            Some(missing) => {
                self.note_lost(missing);
                self.check_consistent()
            }
        }
    }

    /// Stops the shard on this node permanently, because acknowledged entries were lost.
    pub(crate) fn note_lost(&self, what: String) {
        // Keep the first reason.
        let _ = self.inner.replication.lost.set(what);
    }

    /// Stops the shard on this node, because the leader writes a newer format. See `ops/docs/upgrades.md`.
    pub(crate) fn note_outdated(&self, what: String) {
        self.inner.outdated.send_replace(Some(what));
    }

    pub(crate) fn divergence(&self) -> &Divergence {
        &self.inner.replication.divergence
    }

    /// See [`ReplicationState::check_consistent`].
    pub(crate) fn check_consistent(&self) -> Result<(), Status> {
        self.inner.replication.check_consistent()
    }

    /// The followers whose state hash differed from this node's at the same index while it was the leader. Includes this node if
    /// it has applied entries that a leader lacks.
    #[must_use]
    pub fn divergent_replicas(&self) -> Vec<NodeId> {
        let own = self.divergence().check_not_ahead().is_err().then(|| self.node_id());
        self.divergence().found().into_iter().chain(own).collect()
    }

    /// The number of heartbeats received since startup. Being able to reach the leader does not prove the reverse direction.
    #[must_use]
    pub fn heartbeats_received(&self) -> u64 {
        self.inner.heartbeats_received.load(Ordering::Relaxed)
    }

    pub(crate) fn count_heartbeat(&self) {
        self.inner.heartbeats_received.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits while the WAL's fsync is [overdue](crate::replication::sync_stall).
    pub(crate) async fn wait_for_stalled_sync(&self) {
        self.inner.sync_stall.wait_if_overdue(&self.inner.log).await;
    }

    pub(crate) fn log(&self) -> &ShardLog {
        &self.inner.log
    }

    /// The end of the log prefix that is durably committed on this member: see [`crate::replication::retention_floor`].
    pub(crate) fn held_end(&self) -> u64 {
        self.inner.held_end()
    }

    /// The minimum of [`Self::held_end`] over all members.
    pub(crate) fn retention_floor(&self) -> &RetentionFloor {
        &self.inner.replication.retention_floor
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// The clock and RNG that this shard's Raft core uses.
    pub(crate) fn runtime(&self) -> &ShardRuntime {
        &self.inner.runtime
    }

    pub(crate) fn settings(&self) -> &GroupSettings {
        &self.inner.settings
    }

    /// The instance id that the membership records for a node id.
    pub(crate) fn known_instance(&self, node_id: NodeId) -> Option<uuid::Uuid> {
        self.inner.leadership.borrow().members.get(node_id).map(|node| node.instance_id)
    }

    /// The other voters that have responded to this leader within a lease.
    fn live_voters<'a>(&self, status: &'a GroupStatus) -> impl Iterator<Item = (&'a NodeInfo, &'a Replication)> + use<'a> {
        let lease = self.inner.settings.timing.election_max;
        let others = status.members.voters.iter().filter_map(|voter| Some((voter, status.replication.get(&voter.node_id)?)));
        others.filter(move |(_, follower)| follower.since_response.is_some_and(|elapsed| elapsed < lease))
    }
}

impl Inner {
    fn leader_elsewhere(&self) -> Option<NodeInfo> {
        unless_own(self.leadership.borrow().leader.clone(), self.peers.identity().node_id)
    }
}

/// Never redirects to this node. A client that is redirected to the address it called assumes that the name resolved to another
/// node, and reconnects.
fn unless_own(leader: Option<NodeInfo>, own: NodeId) -> Option<NodeInfo> {
    leader.filter(|leader| leader.node_id != own)
}

/// Whether the shard with this log has been initialized.
#[must_use]
pub fn is_initialized(log: &ShardLog) -> bool {
    let state = log.state();
    state.last.is_some() || state.purged.is_some()
}

type WriteReceiver = openraft::alias::OneshotReceiverOf<Types, openraft::raft::ClientWriteResult<Types>>;
