//! Membership changes of a shard. The leader makes every check, whichever node receives the request.
//!
//! Invariants
//! - A node id is never reused, and a node that cannot apply the log is not added.
//! - A change starts only if a quorum of the new voters responds and has nearly the whole log. An unresponsive node never becomes
//!   a voter or the leader.
//! - A change starts from a stable membership. openraft would apply it to the target of the previous change, while the old voters
//!   still vote.
//! - A change is applied to the membership that it was checked against, or not at all.
//! - Success is reported only once the change is committed and no joint membership remains.
//! - A change is forwarded to the leader at most once. A change that may have been applied, fully or in part, has an unknown
//!   outcome.

mod address;
mod forwarded;
pub(super) mod removal_check;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, PreconditionFailed, RaftError};
use openraft::impls::ChangeMembers;
use openraft::raft::Precondition;
use tokio::time::Instant;

use super::{Group, unless_own};
use crate::error::MembersError;
use crate::identity::NodeInfo;
use crate::limits::{CAUGHT_UP_ENTRIES, MEMBERS_CHANGE_MAX};
use crate::status::{self, GroupMembers, GroupStatus, Replication, Role, is_majority};
use crate::type_config::{RaftLogId, StoredMembers, Types};
use forwarded::{put_change, take_members_error};

pub(crate) use forwarded::{put_members_error, take_change};

type WriteError = RaftError<Types, ClientWriteError<Types>>;

/// Interval at which a change's progress is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A membership change, a leadership transfer, or a dry run.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    AddLearner(NodeInfo),
    Promote(BTreeSet<NodeId>),
    Remove(NodeId),
    Replace { old: NodeId, new: NodeInfo },
    SetAddress(NodeInfo),
    TransferLeader(NodeId),
    ConfirmCaughtUp(NodeId),
    ConfirmRemovable(NodeId),
}

/// A stable membership and the id of its log entry.
struct StableMembers {
    members: GroupMembers,
    at: Option<RaftLogId>,
}

/// The state of the newest membership in this node's log.
enum MembershipState {
    /// A joint configuration, introduced by this entry.
    Joint(Option<RaftLogId>),
    /// A single voter set that is not known to be committed.
    Uncommitted,
    /// A single, committed voter set, introduced by this entry.
    Committed(Option<RaftLogId>),
}

impl Group {
    /// Initializes this shard of a new cluster with these voters. Call it once, on one of them, which must never have been in a
    /// cluster.
    ///
    /// # Errors
    /// [`MembersError::Refused`] if the shard is already initialized, this node is not among the members, or a previous instance
    /// of this node lost acknowledged entries.
    pub async fn initialize(&self, members: Vec<NodeInfo>) -> Result<(), MembersError> {
        self.check_consistent().map_err(|status| refused(status.message()))?;
        let nodes: BTreeMap<u64, NodeInfo> = members.into_iter().map(|node| (node.node_id.0, node)).collect();
        self.runtime().scope(self.inner.raft.initialize(nodes)).await.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => refused("the shard already belongs to a cluster"),
            RaftError::APIError(InitializeError::NotInMembers(_)) => refused("this node is not among the members"),
            RaftError::APIError(InitializeError::InvalidMembership(error)) => refused(error.to_string()),
            RaftError::Fatal(_) => MembersError::Stopped,
        })
    }

    /// Adds a learner, which replicates the log but does not vote. Does nothing if the same instance is already a member.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn add_learner(&self, node: NodeInfo) -> Result<(), MembersError> {
        self.change(Change::AddLearner(node)).await
    }

    /// Promotes caught-up learners to voters.
    ///
    /// # Errors
    /// See [`MembersError`]; `Busy` while one of them is far behind.
    pub async fn promote(&self, node_ids: impl IntoIterator<Item = NodeId>) -> Result<(), MembersError> {
        self.change(Change::Promote(node_ids.into_iter().collect())).await
    }

    /// Removes a voter or learner permanently. Its node id is never reused.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn remove(&self, node_id: NodeId) -> Result<(), MembersError> {
        self.change(Change::Remove(node_id)).await
    }

    /// Like [`Self::remove`], but only as the leader, and only while the node is a learner.
    ///
    /// # Errors
    /// See [`MembersError`]; `Refused` if it is not a learner.
    pub async fn remove_learner(&self, node_id: NodeId) -> Result<(), MembersError> {
        if !self.is_leader() || self.check_consistent().is_err() {
            return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
        }
        let remove = async {
            let StableMembers { members, at } = self.stable_members().await?;
            match members.learners.iter().any(|learner| learner.node_id == node_id) {
                true => self.change_members(removal(&members, node_id), at).await,
                false => Err(refused(format!("node {node_id} is not a learner"))),
            }
        };
        let timed_out = |_| MembersError::Unknown { reason: "the change timed out".to_owned() };
        tokio::time::timeout(MEMBERS_CHANGE_MAX, remove).await.map_err(timed_out)?
    }

    /// Replaces `old`, which may be lost, with `new`. The new node catches up as a learner, and then a single change swaps them.
    /// It becomes a voter if `old` is one.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn replace(&self, old: NodeId, new: NodeInfo) -> Result<(), MembersError> {
        self.change(Change::Replace { old, new }).await
    }

    /// Asks the leader whether a member has responded recently and has nearly the whole log. Changes nothing.
    ///
    /// # Errors
    /// See [`MembersError`]; `Busy` while it is unresponsive or far behind, `Refused` if it is not a member.
    pub async fn confirm_caught_up(&self, node_id: NodeId) -> Result<(), MembersError> {
        self.change(Change::ConfirmCaughtUp(node_id)).await
    }

    /// Checks that the shard would keep a quorum without a node. Changes nothing.
    ///
    /// # Errors
    /// The same as [`Self::remove`] would return now.
    pub async fn confirm_removable(&self, node_id: NodeId) -> Result<(), MembersError> {
        self.change(Change::ConfirmRemovable(node_id)).await
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), MembersError> {
        if self.is_leader() {
            return self.change_here(change).await;
        }
        let Some(leader) = self.leader_elsewhere() else { return Err(MembersError::NotLeader { leader: None }) };
        let message = put_change(self.shard(), change);
        self.inner
            .peers
            .change_members(&leader, message, MEMBERS_CHANGE_MAX)
            .await
            .map_err(|status| take_members_error(&status, leader))
    }

    /// Applies a change as the leader. It runs in its own task, so that it continues if the caller is dropped: it may already be
    /// in the log.
    pub(crate) async fn change_here(&self, change: Change) -> Result<(), MembersError> {
        let group = self.clone();
        let applied = tokio::spawn(async move { tokio::time::timeout(MEMBERS_CHANGE_MAX, group.make_change(change)).await });
        let unknown = |reason: &str| MembersError::Unknown { reason: reason.to_owned() };
        match applied.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(unknown("the change timed out; check the membership")),
            Err(_) => Err(unknown("the change was aborted; check the membership")),
        }
    }

    pub(crate) async fn make_change(&self, change: Change) -> Result<(), MembersError> {
        if !self.is_leader() || self.check_consistent().is_err() {
            return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
        }
        match change {
            Change::AddLearner(node) => self.add_learner_here(node).await,
            Change::Promote(ids) => self.promote_here(ids).await,
            Change::Remove(id) => self.remove_here(id).await,
            Change::Replace { old, new } => self.replace_here(old, new).await,
            Change::SetAddress(node) => self.set_address_here(node).await,
            Change::TransferLeader(to) => self.transfer_leader_here(to, MEMBERS_CHANGE_MAX / 4).await,
            Change::ConfirmCaughtUp(id) => self.check_caught_up(id),
            Change::ConfirmRemovable(id) => self.check_removable(id).await.map(drop),
        }
    }

    /// The current membership. The leadership watch may lag behind it.
    pub(super) fn members_now(&self) -> GroupMembers {
        let (newest, committed) = self.memberships();
        status::members(&newest, &committed)
    }

    /// The newest membership in the log, and the last one that is known to be committed.
    fn memberships(&self) -> (Arc<StoredMembers>, Arc<StoredMembers>) {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.membership_config.clone(), metrics.committed_membership_config.clone())
    }

    /// The id of the newest membership entry.
    fn members_at(&self) -> Option<RaftLogId> {
        *self.inner.raft.metrics().borrow_watched().membership_config.log_id()
    }

    /// Returns a stable membership, first completing any unfinished change.
    async fn stable_members(&self) -> Result<StableMembers, MembersError> {
        loop {
            let (newest, committed) = self.memberships();
            let members = status::members(&newest, &committed);
            if !members.changing {
                return Ok(StableMembers { members, at: *newest.log_id() });
            }
            self.finalize().await?;
        }
    }

    async fn add_learner_here(&self, node: NodeInfo) -> Result<(), MembersError> {
        let StableMembers { members, at } = self.stable_members().await?;
        if let Some(known) = members.get(node.node_id) {
            return if known.instance_id == node.instance_id {
                self.finalize().await
            } else {
                Err(refused(format!("node id {} belongs to another node: {known}", node.node_id)))
            };
        }
        if self.is_or_was_member(node.node_id) {
            return Err(refused(format!("node id {} was used before; node ids are never reused", node.node_id)));
        }
        let _joining = self.admit_node(&node).await?;
        self.change_members(ChangeMembers::AddNodes(BTreeMap::from([(node.node_id.0, node)])), at).await
    }

    async fn promote_here(&self, ids: BTreeSet<NodeId>) -> Result<(), MembersError> {
        let StableMembers { members, at } = self.stable_members().await?;
        let ids: BTreeSet<NodeId> = ids.into_iter().filter(|id| !members.is_voter(*id)).collect();
        if ids.is_empty() {
            return self.finalize().await;
        }
        for id in &ids {
            self.check_caught_up(*id)?;
        }
        let voters = members.voters.iter().map(|node| node.node_id);
        self.check_quorum(&voters.chain(ids.iter().copied()).collect()).await?;
        let raft_ids = ids.iter().map(|id| id.0).collect();
        self.change_members(ChangeMembers::AddVoterIds(raft_ids), at).await
    }

    async fn remove_here(&self, id: NodeId) -> Result<(), MembersError> {
        let StableMembers { members, at } = self.check_removable(id).await?;
        if members.get(id).is_none() {
            self.check_was_member(id)?;
            return self.finalize().await;
        }
        self.change_members(removal(&members, id), at).await
    }

    /// Returns the stable membership if it would keep a quorum without `id`.
    async fn check_removable(&self, id: NodeId) -> Result<StableMembers, MembersError> {
        let stable = self.stable_members().await?;
        if stable.members.is_voter(id) {
            let rest = stable.members.voters.iter().map(|node| node.node_id).filter(|voter| *voter != id).collect();
            self.check_quorum(&rest).await?;
        }
        Ok(stable)
    }

    async fn replace_here(&self, old: NodeId, new: NodeInfo) -> Result<(), MembersError> {
        let new_id = new.node_id;
        if old == new_id {
            return Err(refused("a wiped node must rejoin under a new node id"));
        }
        if self.members_now().get(old).is_some() {
            self.add_learner_here(new).await?;
            self.wait_caught_up(new_id, MEMBERS_CHANGE_MAX * 3 / 4).await?;
        }
        // Read the membership after the wait, during which an earlier attempt of this change may have completed.
        let StableMembers { members, at } = self.stable_members().await?;
        if members.get(old).is_none() {
            self.check_was_member(old)?;
            // The new node need not be a voter: it may have replaced a learner.
            return match members.get(new_id) {
                Some(_) => self.finalize().await,
                None => Err(refused(format!("node {old} is no longer a member, and node {new_id} is not one either"))),
            };
        }
        // An earlier attempt of this change cannot have caused this.
        if members.is_voter(new_id) {
            return Err(refused(format!(
                "node {new_id} is already a voter and cannot replace another node: remove node {old} instead"
            )));
        }
        if !members.is_voter(old) {
            // Its replacement is already a learner.
            return self.change_members(removal(&members, old), at).await;
        }
        let voters = members.voters.iter().map(|node| node.node_id).filter(|voter| *voter != old);
        self.check_quorum(&voters.chain([new_id]).collect()).await?;
        let swap = vec![ChangeMembers::AddVoterIds(BTreeSet::from([new_id.0])), removal(&members, old)];
        self.change_members(ChangeMembers::Batch(swap), at).await
    }

    /// Whether a node stays a voter however a pending change ends. Only such a node may be given leadership: a departing voter
    /// would cost the shard a second election, or a failed one.
    pub(super) fn stays_voter(&self, id: NodeId) -> bool {
        let (newest, committed) = self.memberships();
        status::voter_sets(&newest, &committed).iter().all(|voters| voters.contains(&id.0))
    }

    /// Applies `change` only if the newest membership is still the one at entry `at`.
    async fn change_members(&self, change: ChangeMembers<u64, NodeInfo>, at: Option<RaftLogId>) -> Result<(), MembersError> {
        self.check_is_voter()?;
        let applied = match self.runtime().scope(self.inner.raft.change_membership_if(change, false, unchanged_since(at))).await {
            Ok(applied) => applied,
            Err(error) => return self.outcome_after(error, at).await,
        };
        // On a multi-threaded runtime the core's response can arrive before its metrics, which the next step reads.
        while *self.memberships().1.log_id() < Some(applied.log_id) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Determines the outcome of a change after one of its steps failed.
    ///
    /// A change is reported as not applied only if none of its steps can be in the log. openraft reports a failure of the second
    /// step as a failure of the whole, although the joint membership of the first may be committed.
    async fn outcome_after(&self, error: WriteError, before: Option<RaftLogId>) -> Result<(), MembersError> {
        if let Some(ClientWriteError::PreconditionFailed(PreconditionFailed::LastMembershipLogIdMismatch { expected, .. })) =
            error.api_error()
        {
            if *expected == before {
                return Err(MembersError::Busy { reason: "another membership change came first".to_owned() });
            }
            // The maintenance loop or the next change took the second step, so the change still completes.
            if self.wait_left(*expected).await {
                return Ok(());
            }
        }
        match members_error(error, self.node_id()) {
            error @ (MembersError::NotLeader { .. } | MembersError::Busy { .. }) if self.members_at() != before => {
                Err(MembersError::Unknown { reason: format!("the membership changed, and then: {error}") })
            }
            error => Err(error),
        }
    }

    /// Waits until the membership after a committed joint one is committed. Returns false if this node loses leadership first.
    async fn wait_left(&self, joint: Option<RaftLogId>) -> bool {
        loop {
            // Read this first: a removed leader steps down because its removal is committed.
            let is_leader = self.is_leader();
            let is_left = matches!(self.membership_state(), MembershipState::Committed(at) if joint < at);
            if is_left || !is_leader {
                return is_left;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A removed leader keeps leading until shortly after its removal commits, but must start no other change.
    fn check_is_voter(&self) -> Result<(), MembersError> {
        match self.members_now().is_voter(self.node_id()) {
            true => Ok(()),
            false => {
                Err(MembersError::Busy { reason: "the leader has just left the shard; another node is taking over".to_owned() })
            }
        }
    }

    /// Whether a node is or was a member, as far as this node knows.
    #[must_use]
    pub fn is_or_was_member(&self, id: NodeId) -> bool {
        self.members_now().get(id).is_some() || self.inner.shared.seen().contains(&id.0)
    }

    /// Distinguishes a repeated change, which succeeds, from one that names an unknown node.
    fn check_was_member(&self, id: NodeId) -> Result<(), MembersError> {
        match self.is_or_was_member(id) {
            true => Ok(()),
            false => Err(refused(format!("node {id} was never a member"))),
        }
    }

    /// Makes the current membership final: leaves a joint membership, and returns `Busy` if the newest one is not committed yet.
    async fn finalize(&self) -> Result<(), MembersError> {
        match self.membership_state() {
            MembershipState::Joint(at) => self.change_members(leave_joint(), at).await,
            MembershipState::Uncommitted => {
                Err(MembersError::Busy { reason: "the previous change is not committed yet".to_owned() })
            }
            MembershipState::Committed(_) => Ok(()),
        }
    }

    fn membership_state(&self) -> MembershipState {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        match *metrics.membership_config.log_id() {
            at if metrics.membership_config.get_joint_config().len() > 1 => MembershipState::Joint(at),
            at if at > metrics.local_committed => MembershipState::Uncommitted,
            at => MembershipState::Committed(at),
        }
    }

    /// Checks that a member has responded recently and has nearly the whole log.
    ///
    /// # Errors
    /// [`MembersError::Busy`] with the reason if it has not; [`MembersError::Refused`] if it is not a member, or no longer one.
    pub fn check_caught_up(&self, id: NodeId) -> Result<(), MembersError> {
        if self.members_now().get(id).is_none() {
            return Err(refused(format!("node {id} is not a member")));
        }
        let busy = |reason: String| Err(MembersError::Busy { reason });
        if id == self.node_id() {
            return Ok(());
        }
        let status = self.status();
        let Some(follower) = status.replication.get(&id) else {
            return busy(format!("the progress of node {id} is not known yet"));
        };
        if follower.matched.is_none() || is_far_behind(follower, &status) {
            return busy(format!("node {id} still lacks {} entries", follower.lag_entries));
        }
        if follower.since_response.is_none_or(|elapsed| elapsed >= self.unreachable_after()) {
            return busy(format!("node {id} does not respond"));
        }
        Ok(())
    }

    /// The time without a response after which the leader considers a member unreachable.
    #[must_use]
    pub fn unreachable_after(&self) -> Duration {
        self.inner.settings.timing.election_max * 2
    }

    pub(super) async fn wait_caught_up(&self, id: NodeId, deadline: Duration) -> Result<(), MembersError> {
        let end = Instant::now() + deadline;
        loop {
            match self.check_caught_up(id) {
                Err(MembersError::Busy { .. }) if Instant::now() < end && self.is_leader() => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Like [`Self::count_quorum`], but a leader too new to have heard from all live voters waits before it rejects a change.
    async fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        // Order matters: a voter that responds between the two calls is counted.
        let (status, counted) = (self.status(), self.count_quorum(voters));
        let never_responded = |id| status.replication.get(id).is_some_and(|follower| follower.since_response.is_none());
        if !matches!(counted, Err(MembersError::Refused { .. })) || !voters.iter().any(never_responded) {
            return counted;
        }
        tokio::time::sleep(self.unreachable_after()).await;
        self.count_quorum(voters)?;
        // The membership may have changed meanwhile. The retry reads it again.
        Err(MembersError::Busy { reason: "the leader has only just heard from the voters".to_owned() })
    }

    /// Checks that a quorum of the future voters has responded recently and could store the next entry soon. A voter that waits
    /// for a checkpoint responds to every heartbeat, but nothing would commit until it has one.
    fn count_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        if voters.is_empty() {
            return Err(refused("the last voter cannot be removed"));
        }
        let me = self.node_id();
        let unreachable_after = self.unreachable_after();
        let (status, all) = (self.status(), voters.len());
        // A leader that was deposed meanwhile gets no responses.
        if status.role != Role::Leader {
            return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
        }
        let responsive = |id| {
            status
                .replication
                .get(id)
                .filter(|follower| follower.since_response.is_some_and(|elapsed| elapsed < unreachable_after))
        };
        let unreachable =
            Vec::from_iter(voters.iter().filter(|id| **id != me && responsive(*id).is_none()).map(ToString::to_string));
        let healthy = all - unreachable.len();
        if !is_majority(healthy, all) {
            return Err(refused(format!(
                "only {healthy} of the {all} remaining voters respond: the shard would stop without node(s) {}",
                unreachable.join(", ")
            )));
        }
        let caught_up =
            healthy - voters.iter().filter_map(responsive).filter(|follower| is_far_behind(follower, &status)).count();
        if !is_majority(caught_up, all) {
            let reason = format!("only {caught_up} of the {all} remaining voters have caught up");
            return Err(MembersError::Busy { reason });
        }
        Ok(())
    }
}

/// Whether a follower lacks many entries, or one that the leader has purged.
fn is_far_behind(follower: &Replication, leader: &GroupStatus) -> bool {
    follower.lag_entries > CAUGHT_UP_ENTRIES || follower.matched < leader.purged
}

pub(super) fn refused(reason: impl Into<String>) -> MembersError {
    MembersError::Refused { reason: reason.into() }
}

/// The change that removes a member. openraft has one operation for voters and one for learners, and each leaves the other kind
/// in place.
fn removal(members: &GroupMembers, id: NodeId) -> ChangeMembers<u64, NodeInfo> {
    let removed = BTreeSet::from([id.0]);
    if members.is_voter(id) { ChangeMembers::RemoveVoters(removed) } else { ChangeMembers::RemoveNodes(removed) }
}

/// The change from a joint membership to its target.
pub(crate) fn leave_joint() -> ChangeMembers<u64, NodeInfo> {
    ChangeMembers::AddVoterIds(BTreeSet::new())
}

/// The precondition that the newest membership is still the one at entry `at`.
pub(super) fn unchanged_since(at: Option<RaftLogId>) -> [Precondition<Types>; 1] {
    [Precondition::LastMembershipLogId { last_membership_log_id: at }]
}

fn members_error(error: WriteError, own: NodeId) -> MembersError {
    match error {
        // The core may have appended the change before it stopped.
        RaftError::Fatal(error) => MembersError::Unknown { reason: error.to_string() },
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembersError::NotLeader { leader: unless_own(forward.leader_node, own) }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => MembersError::Busy { reason: error.to_string() },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => refused(error.to_string()),
        RaftError::APIError(error) => MembersError::Unknown { reason: error.to_string() },
    }
}
