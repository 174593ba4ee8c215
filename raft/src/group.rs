//! One shard's Raft group on this node: the handle that everything else holds.
//!
//! Invariants
//! - Proposals stand in the log in the order in which they were handed over.
//! - What may have happened is never told as failed.
//! - After [`Group::failed`] tells a fatal error nothing works any more: the node exits and is started again.

mod leadership;
mod maintenance;
mod membership;
pub(crate) mod pending_proposals;
mod read_index;
mod start;
mod watchdog;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairn_machine::{Batch, NodeId, Reply, ShardId};
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use cairn_storage::read_progress::Reads;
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
use crate::replication::retention_floor::HeldByAll;
use crate::replication::rollback_check;
use crate::replication::state::Replicating;
use crate::replication::sync_stall::OverdueSync;
use crate::runtime::Life;
use crate::settings::GroupSettings;
use crate::status::{self, GroupStatus, Leadership, Replication};
use crate::store::log_store::LogMeter;
use crate::store::state_machine::{Shared, StateMachineAdapter};
use crate::transport::peers::Peers;
use crate::type_config::{Ballot, RaftLogId, Replies, Types};

pub use leadership::transfer::TransferBackoff;
pub use start::GroupParts;

#[cfg(test)]
pub(crate) use membership::leave_joint;
pub(crate) use membership::{put_members_error, take_change};

/// Many more than come at one time to a follower that trails.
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
    log_reads: Reads,
    tables: ShardStore,
    peers: Arc<Peers>,
    shared: Arc<Shared>,
    meter: Arc<LogMeter>,
    /// What the tables take on disk, as they were opened or as it was told since.
    tables_bytes: AtomicU64,
    /// The log's disk has no room to spare.
    is_room_short: AtomicBool,
    /// As it was at the last look: see [`leadership::disk_stall`].
    is_disk_hung: AtomicBool,
    /// The index behind the last entry that the core was told to purge.
    purge_told_next: AtomicU64,
    replicating: Arc<Replicating>,
    heartbeats_heard: AtomicU64,
    overdue_sync: OverdueSync,
    /// Room for proposals that are in flight.
    room: Arc<Semaphore>,
    intakes: PendingProposals,
    reads: mpsc::Sender<read_index::Waiter>,
    /// In rounds of their own: the other reads do not wait for commits.
    settling_reads: mpsc::Sender<read_index::Waiter>,
    leadership: watch::Receiver<Leadership>,
    /// To stand for election, after the leader has hung up.
    turn: watch::Sender<Option<leadership::early_election::Turn>>,
    failed: watch::Receiver<Option<Fatal>>,
    /// What a peer has sent that this program does not know.
    outdated: watch::Sender<Option<String>>,
    life: Life,
    /// Ends the group's tasks.
    stop: CancellationToken,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Group {
    /// Which shard it is.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.inner.settings.shard
    }

    /// The shard's tables on this node, for reads.
    #[must_use]
    pub fn tables(&self) -> &ShardStore {
        &self.inner.tables
    }

    /// Notes commands that this node, as the leader, is going to propose: [`Self::settling_barrier`] waits for them, on every node.
    #[must_use]
    pub fn take_in(&self) -> PendingProposal {
        self.inner.intakes.take_in(self.term())
    }

    /// The node that it runs on.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.peers().identity().node_id
    }

    /// The term that this node has voted in.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Proposes a batch and waits for its replies.
    ///
    /// # Errors
    /// See [`ProposeError`]; a deadline is the caller's, and what was dropped may still happen.
    pub async fn propose(&self, batch: Batch) -> Result<Vec<Reply>, ProposeError> {
        self.propose_start(batch).await
    }

    /// Hands a batch over at once and gives a future of its replies: batches stand in the log in the order of these calls.
    ///
    /// The future gives what [`Self::propose`] does. Dropping it does not take the proposal back.
    pub fn propose_start(&self, batch: Batch) -> impl Future<Output = Result<Vec<Reply>, ProposeError>> + Send + use<> {
        self.propose_in_term(self.term(), batch)
    }

    /// As [`Self::propose_start`], for commands that were [taken in](Self::take_in): in any other term this node is not the leader.
    pub fn propose_in_term(
        &self,
        term: u64,
        batch: Batch,
    ) -> impl Future<Output = Result<Vec<Reply>, ProposeError>> + Send + use<> {
        let (handed_over, own) = (self.hand_over_batch(term, &batch), self.node_id());
        async move {
            let (answered, _room) = handed_over?;
            match answered.await {
                Ok(Ok(response)) => {
                    let Replies(replies) = response.data;
                    Ok(replies)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader { leader: unless_own(forward.leader_node, own) })
                }
                // Cut from this log by another leader, or the core went away: it may be on a quorum, or come there yet.
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        }
    }

    fn hand_over_batch(&self, term: u64, batch: &Batch) -> Result<(Answered, tokio::sync::OwnedSemaphorePermit), ProposeError> {
        // An only voter asks no peer.
        self.check_sound().map_err(|_| ProposeError::NotLeader { leader: None })?;
        let room = self.inner.room.clone().try_acquire_owned().map_err(|_| ProposeError::Overloaded)?;
        let (responder, answered) = ProgressResponder::complete_only();
        let leader = Ballot::new_committed(term, self.node_id().0).leader_id;
        let write = self.inner.raft.write(Record::new(batch)).responder(responder).with_leader(leader).into_future();
        // Handing over waits only when the core's queue is full. Polled once, outside of the task's budget: the order of the log is
        // the order of these calls. It asks for neither time nor tasks, hence needs no scope.
        match tokio::task::unconstrained(write).now_or_never() {
            Some(Ok(())) => Ok((answered, room)),
            Some(Err(_)) => Err(ProposeError::Stopped),
            None => Err(ProposeError::Overloaded),
        }
    }

    /// Who leads, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeInfo> {
        self.inner.leadership.borrow().leader.clone()
    }

    /// Who leads, if that is known to be another node: whom to name to a caller that is not served here.
    #[must_use]
    pub fn leader_elsewhere(&self) -> Option<NodeInfo> {
        self.inner.leader_elsewhere()
    }

    /// Whether this node leads.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader()
    }

    /// Whether the shard was ever part of a cluster on this node.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        is_initialized(&self.inner.log)
    }

    /// Follows who leads and who the members are.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Tells a fatal error: the node must exit.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<Fatal>> {
        self.inner.failed.clone()
    }

    /// The core at this moment.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        // First: what is applied then is in the log now. The core tells later what the log holds, as while it waits for the disk.
        let applied = self.inner.tables.applied().map(|id| id.index);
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
            flushed: self.inner.tables.flushed().map(|id| id.index),
            purged: index(&metrics.purged),
            checkpoint: index(&metrics.snapshot),
            members: status::members(stored, &metrics.committed_membership_config),
            replication: self.life().enter(|| status::replication(&metrics)),
            state_hash: match self.inner.tables.state_hash() {
                (Some(applied), hash) => Some((applied.index, hash)),
                (None, _) => None,
            },
        }
    }

    /// Ends the group on this node: the core and its tasks stop, the log and tables stay usable. Clean only after [`Self::relinquish_leadership`].
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        if let Err(error) = self.life().scope(self.inner.raft.try_shutdown()).await {
            tracing::warn!(shard = %self.shard(), %error, "a shard's core ended badly");
        }
    }

    /// Flushes the tables, and lets leave the log what is flushed and no follower needs: used when this shard holds back old segments.
    ///
    /// # Errors
    /// A text if tables or core have failed.
    pub async fn compact_log(&self) -> Result<(), String> {
        self.inner.tables.flush().await.map_err(|error| error.to_string())?;
        self.purge_log().await
    }

    /// The same without a flush, unless a purge waits for one.
    pub(crate) async fn purge_log(&self) -> Result<(), String> {
        maintenance::purge_now(&self.inner).await
    }

    /// Tells what the tables take on disk, in bytes: of what was not written lately the log keeps no more than that. Until it is told, their
    /// size at the opening counts. To measure it is not the group's own work, as that waits for a disk which may hang.
    pub fn note_tables_bytes(&self, bytes: u64) {
        self.inner.tables_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Says whether the log's disk is short of room: then nothing is kept for single followers, and whoever lacks more than the log keeps for
    /// everybody needs a checkpoint, or another one.
    pub fn set_room_short(&self, is_short: bool) {
        self.inner.is_room_short.store(is_short, Ordering::Relaxed);
    }

    /// Whether the node's log is short of room, files or memory.
    pub(crate) fn is_log_short(&self) -> bool {
        maintenance::is_short(&self.inner)
    }

    /// Whether the disk hangs in something that this shard waits for.
    #[must_use]
    pub fn is_disk_hung(&self) -> bool {
        self.inner.is_disk_hung.load(Ordering::Relaxed)
    }

    /// Whether so much is committed and not applied here that callers would wait for it, if this node led.
    #[must_use]
    pub(crate) fn applies_behind(&self) -> bool {
        let committed = self.inner.raft.metrics().borrow_watched().local_committed.map_or(0, |id| id.index);
        committed > self.inner.tables.applied().map_or(0, |id| id.index) + UNAPPLIED_ENTRIES_MAX
    }

    /// Whether a follower is being sent a checkpoint.
    #[cfg(test)]
    pub(crate) fn is_sending_checkpoint(&self) -> bool {
        self.inner.replicating.receivers.are_sent_checkpoints()
    }

    /// Whether it leads and says nothing.
    #[cfg(test)]
    pub(crate) fn is_silent(&self) -> bool {
        self.inner.replicating.silence.covers(&Ballot::new_committed(self.term(), 0))
    }

    /// Whether it is so as its quorum is gone.
    #[cfg(test)]
    pub(crate) fn is_silent_for_lost_quorum(&self) -> bool {
        self.inner.replicating.silence.is_for_lost_quorum()
    }

    /// openraft's handle, to be called within [`Self::life`].
    pub(crate) fn raft(&self) -> &RaftGroup {
        &self.inner.raft
    }

    /// Stops the shard on this node if it does not hold what it has acknowledged to the leader of `ballot`.
    pub(crate) fn check_holds(&self, ballot: &Ballot, acknowledged: &RaftLogId) -> Result<(), Status> {
        match rollback_check::missing(&self.inner.log, &self.inner.tables, ballot, acknowledged) {
            None => Ok(()),
            Some(missing) => {
                self.note_lost(missing);
                self.check_sound()
            }
        }
    }

    /// Stops the shard on this node for good, as the node does not hold what it has acknowledged.
    pub(crate) fn note_lost(&self, what: String) {
        // The first reason stands.
        let _ = self.inner.replicating.lost.set(what);
    }

    /// Stops the shard on this node, which cannot follow a newer program (decision 30).
    pub(crate) fn note_outdated(&self, what: String) {
        self.inner.outdated.send_replace(Some(what));
    }

    /// Whether this replica holds what the others do.
    pub(crate) fn divergence(&self) -> &Divergence {
        &self.inner.replicating.divergence
    }

    /// See [`Replicating::check_sound`].
    pub(crate) fn check_sound(&self) -> Result<(), Status> {
        self.inner.replicating.check_sound()
    }

    /// The followers that this node has found, while it led, to hold another state than its own at the same entry; and the node itself, if it has
    /// applied what a leader lacks.
    #[must_use]
    pub fn replicas_that_differ(&self) -> Vec<NodeId> {
        let own = self.divergence().check_not_ahead().is_err().then(|| self.node_id());
        self.divergence().found().into_iter().chain(own).collect()
    }

    /// How many heartbeats have come here since the start. That a node reaches its leader says nothing of the way back.
    #[must_use]
    pub fn heartbeats_heard(&self) -> u64 {
        self.inner.heartbeats_heard.load(Ordering::Relaxed)
    }

    pub(crate) fn hear_heartbeat(&self) {
        self.inner.heartbeats_heard.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits while the log's sync is [overdue](crate::replication::sync_stall).
    pub(crate) async fn overdue_sync_passed(&self) {
        self.inner.overdue_sync.passed(&self.inner.log).await;
    }

    /// This member's log.
    pub(crate) fn log(&self) -> &ShardLog {
        &self.inner.log
    }

    /// How far this member holds the log: see [`crate::replication::retention_floor`].
    pub(crate) fn held_end(&self) -> u64 {
        self.inner.held_end()
    }

    /// How far every member does.
    pub(crate) fn held_by_all(&self) -> &HeldByAll {
        &self.inner.replicating.held_by_all
    }

    /// The way to the other nodes.
    pub(crate) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// The node's time and dice, as this shard has them.
    pub(crate) fn life(&self) -> &Life {
        &self.inner.life
    }

    pub(crate) fn settings(&self) -> &GroupSettings {
        &self.inner.settings
    }

    /// The birth that the membership knows for a node id.
    pub(crate) fn known_birth(&self, node_id: NodeId) -> Option<uuid::Uuid> {
        self.inner.leadership.borrow().members.get(node_id).map(|node| node.birth_id)
    }

    /// The other voters that have answered this leader within a lease.
    fn living_voters<'a>(&self, status: &'a GroupStatus) -> impl Iterator<Item = (&'a NodeInfo, &'a Replication)> + use<'a> {
        let lease = self.inner.settings.timing.election_max;
        let others = status.members.voters.iter().filter_map(|voter| Some((voter, status.replication.get(&voter.node_id)?)));
        others.filter(move |(_, follower)| follower.silent.is_some_and(|silent| silent < lease))
    }
}

impl Inner {
    fn leader_elsewhere(&self) -> Option<NodeInfo> {
        unless_own(self.leadership.borrow().leader.clone(), self.peers.identity().node_id)
    }
}

/// A client that is sent to the address that it has called believes that its name has led to another node, and connects anew.
fn unless_own(leader: Option<NodeInfo>, own: NodeId) -> Option<NodeInfo> {
    leader.filter(|leader| leader.node_id != own)
}

/// Whether a shard with this log was ever part of a cluster.
pub(crate) fn is_initialized(log: &ShardLog) -> bool {
    let state = log.state();
    state.last.is_some() || state.purged.is_some()
}

type Answered = openraft::alias::OneshotReceiverOf<Types, openraft::raft::ClientWriteResult<Types>>;
