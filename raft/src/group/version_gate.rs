//! The gate for new commands. A member that cannot apply an entry stops, so a command is admitted only once every member reports a
//! state machine version that applies it. The first such entry raises the shard's version, and no older node can join after it.
//! That ends the rollback, so only an operator's `FinishUpgrade` may be that entry.
//!
//! Invariant: on one leader, admitting a command of a new version and adding a member never overlap unless the one that comes
//! second has checked the other.

use std::sync::{Mutex, MutexGuard};

use cairn_machine::{Command, FIRST_FINISHED_VERSION, NodeId};

use super::Group;
use super::membership::{POLL_INTERVAL, refused};
use crate::error::MembersError;
use crate::identity::NodeInfo;

/// Why a command that needs a newer state machine version is not admitted. It was not proposed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// Retrying does not help until an operator has finished the upgrade.
    #[error("this needs a finished upgrade, after which no node can be rolled back; run `cairn cluster finish-upgrade`")]
    Unfinished,
    /// Retry: an earlier leader may have finished the upgrade.
    #[error("the new leader has not applied its log yet")]
    CatchingUp,
    /// Retrying does not help until that node is upgraded.
    #[error(
        "this command needs state machine version {needed} on every member, but node {node_id} has version {found}; \
         upgrade or remove that node, and run `cairn cluster finish-upgrade`"
    )]
    Outdated {
        /// The command's version.
        needed: u16,
        /// The member.
        node_id: NodeId,
        /// Its version.
        found: u16,
    },
    /// Retry once that node responds.
    #[error(
        "every member must report state machine version {needed}, but node {node_id} has not; start or remove that node, and \
         run `cairn cluster finish-upgrade`"
    )]
    Unreported {
        /// The command's version.
        needed: u16,
        /// The member, or a node that is being added.
        node_id: NodeId,
    },
}

/// What this node has let through that the applied state may not show yet.
#[derive(Default)]
pub(super) struct VersionGate(Mutex<Passed>);

#[derive(Default)]
struct Passed {
    /// The last term in which a command raised the version, and that version.
    raised: (u64, u16),
    joining: Vec<NodeId>,
}

impl VersionGate {
    fn lock(&self) -> MutexGuard<'_, Passed> {
        self.0.lock().expect("lock is not poisoned")
    }
}

/// Keeps the version from rising while a node is added.
pub(super) struct Joining<'a>(&'a VersionGate, NodeId);

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        let joining = &mut self.0.lock().joining;
        if let Some(index) = joining.iter().position(|node_id| *node_id == self.1) {
            joining.swap_remove(index);
        }
    }
}

impl Group {
    /// Checks that every member can apply a command, before it is proposed or, without `is_proposed`, forwarded.
    ///
    /// # Errors
    /// See [`VersionError`].
    pub fn admit_version(&self, command: &Command, is_proposed: bool) -> Result<(), VersionError> {
        // Read before the version, which an entry of an earlier term may raise.
        let is_caught_up = self.store().applied().is_some_and(|applied| applied.term >= self.term());
        let needed = command.version();
        if needed <= self.store().state_machine_version() {
            return Ok(());
        }
        // A follower may be behind, so it leaves this to the leader.
        let needs_finished = needed >= FIRST_FINISHED_VERSION && !matches!(command, Command::FinishUpgrade(_));
        if needs_finished && is_proposed {
            return Err(if is_caught_up { VersionError::Unfinished } else { VersionError::CatchingUp });
        }
        // Locked first, so that a node is either still joining or in the membership.
        let mut passed = self.inner.version_gate.lock();
        let (members, mut unreported) = (self.members_now(), passed.joining.first().copied());
        for member in members.all() {
            let node_id = member.node_id;
            let is_own = node_id == self.node_id();
            match if is_own { Some(self.store().supported_version()) } else { self.peers().reported_version(member) } {
                Some(found) if found < needed => return Err(VersionError::Outdated { needed, node_id, found }),
                Some(_) => {}
                None => unreported = Some(node_id),
            }
        }
        if let Some(node_id) = unreported {
            return Err(VersionError::Unreported { needed, node_id });
        }
        if is_proposed {
            passed.raised = passed.raised.max((self.term(), needed));
        }
        Ok(())
    }

    /// Checks that a node can apply this shard's log. Hold the result until the node is a member.
    pub(super) async fn admit_node(&self, node: &NodeInfo) -> Result<Joining<'_>, MembersError> {
        let (gate, term) = (&self.inner.version_gate, self.term());
        let raised = {
            let mut passed = gate.lock();
            passed.joining.push(node.node_id);
            if passed.raised.0 == term { passed.raised.1 } else { 1 }
        };
        let joining = Joining(gate, node.node_id);
        // An earlier leader may have raised the version.
        while self.store().applied().is_none_or(|applied| applied.term < term) {
            if !self.is_leader() {
                return Err(MembersError::NotLeader { leader: self.leader_elsewhere() });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.check_version_of(node, raised.max(self.store().state_machine_version())).await?;
        Ok(joining)
    }

    /// Checks that a node has state machine version `needed`.
    ///
    /// # Errors
    /// If it has an older one, or does not respond.
    pub async fn check_version_of(&self, node: &NodeInfo, needed: u16) -> Result<(), MembersError> {
        if needed > 1 {
            let busy = |status: tonic::Status| MembersError::Busy { reason: format!("{node}: {}", status.message()) };
            let found = self.peers().version_at(&node.peer_address).await.map_err(busy)?;
            if found < needed {
                return Err(refused(format!(
                    "node {} has state machine version {found}, but the cluster uses version {needed}; upgrade the node first",
                    node.node_id
                )));
            }
        }
        Ok(())
    }
}
