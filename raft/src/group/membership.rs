//! Changes of a shard's members. Every check is made by the leader, whoever asks.
//!
//! Invariants
//! - A node id that was ever used is never given to another node.
//! - No change is begun that would leave the new voters without a quorum that answers and has nearly everything, and nobody silent becomes a voter or leader.
//! - A change begins with members that are not changing: openraft makes it to those that the change before aimed at, and others vote still.
//! - A change is made to the members that it was checked against, or not at all.
//! - A change is said to be made only when it is committed, and no joint membership is left behind it.
//! - A change is forwarded to the leader once and never further; what may have happened, or was half made, is unknown.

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

/// How often progress is looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// One change.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    AddLearner(NodeInfo),
    Promote(BTreeSet<NodeId>),
    Remove(NodeId),
    Replace { old: NodeId, new: NodeInfo },
    TransferLeader(NodeId),
    ConfirmCaughtUp(NodeId),
    ConfirmRemovable(NodeId),
}

/// Members that are not changing, and the entry that has brought them.
struct Settled {
    members: GroupMembers,
    at: Option<RaftLogId>,
}

/// How far the newest membership in this node's log has come.
enum Standing {
    /// It is between two sets of voters, since this entry.
    Joint(Option<RaftLogId>),
    /// It has one set of voters, and is not known to be committed.
    Uncommitted,
    /// It has one set of voters, for good, since this entry.
    Committed(Option<RaftLogId>),
}

impl Group {
    /// Makes this shard part of a new cluster with these voters. Once: by one of them, on a node that has never been in a cluster.
    ///
    /// # Errors
    /// Refused if it has been, if this node is not among the members, or if it has lost what it acknowledged in another life.
    pub async fn initialize(&self, members: Vec<NodeInfo>) -> Result<(), MembersError> {
        self.check_sound().map_err(|status| refused(status.message()))?;
        let nodes: BTreeMap<u64, NodeInfo> = members.into_iter().map(|node| (node.node_id.0, node)).collect();
        self.life().scope(self.inner.raft.initialize(nodes)).await.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => refused("the shard is part of a cluster already"),
            RaftError::APIError(InitializeError::NotInMembers(_)) => refused("this node is not among the members"),
            RaftError::APIError(InitializeError::InvalidMembership(error)) => refused(error.to_string()),
            RaftError::Fatal(_) => MembersError::Stopped,
        })
    }

    /// Adds a node that follows without a vote. A node that is there already, with the same birth, is left as it is.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn add_learner(&self, node: NodeInfo) -> Result<(), MembersError> {
        self.change(Change::AddLearner(node)).await
    }

    /// Makes learners voters, when they have caught up.
    ///
    /// # Errors
    /// See [`MembersError`]; busy while one is far behind.
    pub async fn promote(&self, node_ids: impl IntoIterator<Item = NodeId>) -> Result<(), MembersError> {
        self.change(Change::Promote(node_ids.into_iter().collect())).await
    }

    /// Removes a voter or learner for good: its node id is never given again.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn remove(&self, node_id: NodeId) -> Result<(), MembersError> {
        self.change(Change::Remove(node_id)).await
    }

    /// Puts a new node in the place of an old one, which may be lost: the new one catches up, then one change swaps them. It votes if the
    /// old one does.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn replace(&self, old: NodeId, new: NodeInfo) -> Result<(), MembersError> {
        self.change(Change::Replace { old, new }).await
    }

    /// Changes nothing: makes sure that a member was heard of lately and has nearly everything, as the leader alone knows.
    ///
    /// # Errors
    /// See [`MembersError`]; busy while it is silent or far behind, refused if it is no member.
    pub async fn confirm_caught_up(&self, node_id: NodeId) -> Result<(), MembersError> {
        self.change(Change::ConfirmCaughtUp(node_id)).await
    }

    /// Removes nobody: makes sure that the others could go on without a node.
    ///
    /// # Errors
    /// As [`Self::remove`] would now.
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

    /// Makes a change as the leader. One that was begun goes on when its caller goes away: it is in the log.
    pub(crate) async fn change_here(&self, change: Change) -> Result<(), MembersError> {
        let group = self.clone();
        let made = tokio::spawn(async move { tokio::time::timeout(MEMBERS_CHANGE_MAX, group.make_change(change)).await });
        let unknown = |reason: &str| MembersError::Unknown { reason: reason.to_owned() };
        match made.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(unknown("the change was not done in time; look at the members")),
            Err(_) => Err(unknown("the change ended badly; look at the members")),
        }
    }

    pub(crate) async fn make_change(&self, change: Change) -> Result<(), MembersError> {
        if !self.is_leader() || self.check_sound().is_err() {
            return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
        }
        match change {
            Change::AddLearner(node) => self.add_learner_here(node).await,
            Change::Promote(ids) => self.promote_here(ids).await,
            Change::Remove(id) => self.remove_here(id).await,
            Change::Replace { old, new } => self.replace_here(old, new).await,
            Change::TransferLeader(to) => self.transfer_leader_here(to, MEMBERS_CHANGE_MAX / 4).await,
            Change::ConfirmCaughtUp(id) => self.check_caught_up(id),
            Change::ConfirmRemovable(id) => self.check_removable(id).await.map(drop),
        }
    }

    /// The members as they are now, not as the watch told last.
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

    /// The entry that has brought them.
    fn members_at(&self) -> Option<RaftLogId> {
        *self.inner.raft.metrics().borrow_watched().membership_config.log_id()
    }

    /// The members when they are not changing: a change that was left half done is brought to its end before.
    async fn settled_members(&self) -> Result<Settled, MembersError> {
        loop {
            let (newest, committed) = self.memberships();
            let members = status::members(&newest, &committed);
            if !members.changing {
                return Ok(Settled { members, at: *newest.log_id() });
            }
            self.settle().await?;
        }
    }

    async fn add_learner_here(&self, node: NodeInfo) -> Result<(), MembersError> {
        let Settled { members, at } = self.settled_members().await?;
        if let Some(known) = members.get(node.node_id) {
            return if *known == node {
                self.settle().await
            } else {
                Err(refused(format!("node id {} belongs to another node: {known}", node.node_id)))
            };
        }
        if self.has_known(node.node_id) {
            return Err(refused(format!("node id {} was used before; a node id is never given again", node.node_id)));
        }
        self.change_members(ChangeMembers::AddNodes(BTreeMap::from([(node.node_id.0, node)])), at).await
    }

    async fn promote_here(&self, ids: BTreeSet<NodeId>) -> Result<(), MembersError> {
        let Settled { members, at } = self.settled_members().await?;
        let ids: BTreeSet<NodeId> = ids.into_iter().filter(|id| !members.is_voter(*id)).collect();
        if ids.is_empty() {
            return self.settle().await;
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
        let Settled { members, at } = self.check_removable(id).await?;
        if members.get(id).is_none() {
            self.check_was_member(id)?;
            return self.settle().await;
        }
        self.change_members(removal(&members, id), at).await
    }

    /// The members, if they could go on without a node.
    async fn check_removable(&self, id: NodeId) -> Result<Settled, MembersError> {
        let settled = self.settled_members().await?;
        if settled.members.is_voter(id) {
            let rest = settled.members.voters.iter().map(|node| node.node_id).filter(|voter| *voter != id).collect();
            self.check_quorum(&rest).await?;
        }
        Ok(settled)
    }

    async fn replace_here(&self, old: NodeId, new: NodeInfo) -> Result<(), MembersError> {
        let new_id = new.node_id;
        if old == new_id {
            return Err(refused("a wiped node comes back under a new node id"));
        }
        if self.members_now().get(old).is_some() {
            self.add_learner_here(new).await?;
            self.wait_caught_up(new_id, MEMBERS_CHANGE_MAX * 3 / 4).await?;
        }
        // Looked at only now: what waited may have brought an earlier try of this to its end.
        let Settled { members, at } = self.settled_members().await?;
        if members.get(old).is_none() {
            self.check_was_member(old)?;
            // Without a vote, too: whoever replaced a learner has none.
            return match members.get(new_id) {
                Some(_) => self.settle().await,
                None => Err(refused(format!("node {old} is not a member any more, nor is node {new_id}"))),
            };
        }
        // No earlier try of this brings that about.
        if members.is_voter(new_id) {
            return Err(refused(format!("node {new_id} votes already, and takes nobody's place: remove node {old} instead")));
        }
        if !members.is_voter(old) {
            // Its successor follows already, as it does.
            return self.change_members(removal(&members, old), at).await;
        }
        let voters = members.voters.iter().map(|node| node.node_id).filter(|voter| *voter != old);
        self.check_quorum(&voters.chain([new_id]).collect()).await?;
        let swap = vec![ChangeMembers::AddVoterIds(BTreeSet::from([new_id.0])), removal(&members, old)];
        self.change_members(ChangeMembers::Batch(swap), at).await
    }

    /// Whether a voter is one whatever becomes of a change that is on its way. Nobody else may be handed leadership: one that leaves would
    /// cost the shard a second election, or one in vain.
    pub(super) fn votes_on(&self, id: NodeId) -> bool {
        let (newest, committed) = self.memberships();
        status::voter_sets(&newest, &committed).iter().all(|voters| voters.contains(&id.0))
    }

    /// Changes the members that an entry has brought, unless others have come since.
    async fn change_members(&self, change: ChangeMembers<u64, NodeInfo>, at: Option<RaftLogId>) -> Result<(), MembersError> {
        self.check_votes()?;
        let made = match self.life().scope(self.inner.raft.change_membership_if(change, false, still(at))).await {
            Ok(made) => made,
            Err(error) => return self.outcome_after(error, at).await,
        };
        // On several threads the core's answer can overtake its metrics, by which the next step goes.
        while *self.memberships().1.log_id() < Some(made.log_id) {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        Ok(())
    }

    /// What has become of a change of which a step has failed. That it was not made is said only where none of its steps can be in the
    /// log: openraft tells the failure of the second one as that of the whole, and the joint membership of the first may be committed.
    async fn outcome_after(&self, error: WriteError, before: Option<RaftLogId>) -> Result<(), MembersError> {
        if let Some(ClientWriteError::PreconditionFailed(PreconditionFailed::LastMembershipLogIdMismatch { expected, .. })) =
            error.api_error()
        {
            if *expected == before {
                return Err(MembersError::Busy { reason: "another change of the members has come first".to_owned() });
            }
            // The upkeep, or the next change, has taken the second step: the change is made all the same.
            if self.wait_left(*expected).await {
                return Ok(());
            }
        }
        match members_error(error, self.node_id()) {
            error @ (MembersError::NotLeader { .. } | MembersError::Busy { .. }) if self.members_at() != before => {
                Err(MembersError::Unknown { reason: format!("the members have changed, and then: {error}") })
            }
            error => Err(error),
        }
    }

    /// Waits until a committed joint membership is left for good; false if this node does not lead until then.
    async fn wait_left(&self, joint: Option<RaftLogId>) -> bool {
        loop {
            // Asked first: a leader that was removed steps down because that is committed.
            let is_leader = self.is_leader();
            let is_left = matches!(self.standing(), Standing::Committed(at) if joint < at);
            if is_left || !is_leader {
                return is_left;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// A leader that was removed leads on until that is committed, and a little longer: it begins no other change.
    fn check_votes(&self) -> Result<(), MembersError> {
        match self.members_now().is_voter(self.node_id()) {
            true => Ok(()),
            false => Err(MembersError::Busy { reason: "the leader has just left the shard; another one takes over".to_owned() }),
        }
    }

    /// Whether a node is a member or has been one, as far as this node knows.
    #[must_use]
    pub fn has_known(&self, id: NodeId) -> bool {
        self.members_now().get(id).is_some() || self.inner.shared.seen().contains(&id.0)
    }

    /// A change that was made before is done; one that names a node that never was is a mistake.
    fn check_was_member(&self, id: NodeId) -> Result<(), MembersError> {
        match self.has_known(id) {
            true => Ok(()),
            false => Err(refused(format!("node {id} was never a member"))),
        }
    }

    /// The members are as they should be: waits until that is for good, and leaves a joint membership that somebody left behind.
    async fn settle(&self) -> Result<(), MembersError> {
        match self.standing() {
            Standing::Joint(at) => self.change_members(leave_joint(), at).await,
            Standing::Uncommitted => Err(MembersError::Busy { reason: "the change before is not committed yet".to_owned() }),
            Standing::Committed(_) => Ok(()),
        }
    }

    fn standing(&self) -> Standing {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        match *metrics.membership_config.log_id() {
            at if metrics.membership_config.get_joint_config().len() > 1 => Standing::Joint(at),
            at if at > metrics.local_committed => Standing::Uncommitted,
            at => Standing::Committed(at),
        }
    }

    /// Whether a member was heard of lately and has nearly everything. One that was removed meanwhile is not waited for.
    ///
    /// # Errors
    /// [`MembersError::Busy`] says what it lacks; a refusal, that it is no member.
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
            return busy(format!("nothing is known of node {id} yet"));
        };
        if follower.matched.is_none() || is_far_behind(follower, &status) {
            return busy(format!("node {id} still lacks {} entries", follower.lag_entries));
        }
        if follower.silent.is_none_or(|silent| silent >= self.silent_max()) {
            return busy(format!("node {id} does not answer"));
        }
        Ok(())
    }

    /// Who has not answered the leader for so long does not count as alive.
    #[must_use]
    pub fn silent_max(&self) -> Duration {
        self.inner.settings.timing.election_max * 2
    }

    pub(super) async fn wait_caught_up(&self, id: NodeId, deadline: Duration) -> Result<(), MembersError> {
        let end = Instant::now() + deadline;
        loop {
            match self.check_caught_up(id) {
                Err(MembersError::Busy { .. }) if Instant::now() < end && self.is_leader() => {
                    tokio::time::sleep(LOOK_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// As [`Self::count_quorum`], but nothing is refused for good by a leader that is too new to have heard of everybody alive.
    async fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        // In this order: one that answers in between is counted.
        let (status, counted) = (self.status(), self.count_quorum(voters));
        let is_unheard = |id| status.replication.get(id).is_some_and(|follower| follower.silent.is_none());
        if !matches!(counted, Err(MembersError::Refused { .. })) || !voters.iter().any(is_unheard) {
            return counted;
        }
        tokio::time::sleep(self.silent_max()).await;
        self.count_quorum(voters)?;
        // The members may be others by now: the next try looks at them again.
        Err(MembersError::Busy { reason: "the leader has only just heard of the voters".to_owned() })
    }

    /// Whether enough of the voters-to-be were heard of lately, and could store the next entry soon. One that waits for a checkpoint
    /// answers every heartbeat, and nothing would be committed until it has one.
    fn count_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        if voters.is_empty() {
            return Err(refused("the last voter cannot be removed"));
        }
        let me = self.node_id();
        let silent_max = self.silent_max();
        let (status, all) = (self.status(), voters.len());
        // Nobody answers a node that was deposed meanwhile.
        if status.role != Role::Leader {
            return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
        }
        let heard_of =
            |id| status.replication.get(id).filter(|follower| follower.silent.is_some_and(|silent| silent < silent_max));
        let silent = Vec::from_iter(voters.iter().filter(|id| **id != me && heard_of(*id).is_none()).map(ToString::to_string));
        let healthy = all - silent.len();
        if !is_majority(healthy, all) {
            return Err(refused(format!(
                "only {healthy} of the {all} voters that would be left answer: the shard would stop without node(s) {}",
                silent.join(", ")
            )));
        }
        let caught_up = healthy - voters.iter().filter_map(heard_of).filter(|follower| is_far_behind(follower, &status)).count();
        if !is_majority(caught_up, all) {
            let reason = format!("only {caught_up} of the {all} voters that would be left have caught up");
            return Err(MembersError::Busy { reason });
        }
        Ok(())
    }
}

/// Whether a follower lacks many entries, or one that its leader's log does not hold any more.
fn is_far_behind(follower: &Replication, leader: &GroupStatus) -> bool {
    follower.lag_entries > CAUGHT_UP_ENTRIES || follower.matched < leader.purged
}

pub(super) fn refused(reason: impl Into<String>) -> MembersError {
    MembersError::Refused { reason: reason.into() }
}

/// Takes a member out: each of openraft's two ways leaves in whom the other one is for.
fn removal(members: &GroupMembers, id: NodeId) -> ChangeMembers<u64, NodeInfo> {
    let gone = BTreeSet::from([id.0]);
    if members.is_voter(id) { ChangeMembers::RemoveVoters(gone) } else { ChangeMembers::RemoveNodes(gone) }
}

/// The step from a joint membership to the one that was aimed at.
pub(crate) fn leave_joint() -> ChangeMembers<u64, NodeInfo> {
    ChangeMembers::AddVoterIds(BTreeSet::new())
}

/// That the members are still those which an entry has brought.
pub(super) fn still(at: Option<RaftLogId>) -> [Precondition<Types>; 1] {
    [Precondition::LastMembershipLogId { last_membership_log_id: at }]
}

fn members_error(error: WriteError, own: NodeId) -> MembersError {
    match error {
        // The core may have put it into the log before it stopped.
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
