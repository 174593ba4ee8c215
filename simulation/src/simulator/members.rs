//! Cluster membership, and the membership change in progress.
//!
//! Invariants:
//! - Changes run one at a time, and each is retried until it completes, so none is left half done.
//! - A removed node never returns.
//! - Two initial members always remain, because clients start out knowing only those.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_machine::NodeId;
use tokio::sync::oneshot;

use crate::machine::peer_address;

use super::Simulator;
use super::operator::{Command, Outcome};

/// Minimum number of initial members that remain.
const INITIAL_MEMBERS_MIN: usize = 2;
/// Minimum cluster size after a removal, so that one node can still fail.
const MEMBERS_MIN: usize = 3;
/// Delay before a failed change is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The cluster's membership.
#[derive(Default)]
pub(crate) struct Membership {
    /// Number of spares that have not been started.
    pub spares_left: u64,
    /// Nodes that were removed permanently.
    pub retired: BTreeSet<u64>,
    /// Nodes that must not restart for now.
    pub kept_down: BTreeSet<u64>,
    change: Option<Change>,
}

/// A membership change in progress.
struct Change {
    command: Command,
    response: Option<oneshot::Receiver<Outcome>>,
    submit_at: Duration,
}

impl Membership {
    /// The roster of a new cluster.
    pub(super) fn with_spares(spares_left: u64) -> Self {
        Self { spares_left, ..Self::default() }
    }

    /// Whether no membership change is in progress.
    pub(crate) fn is_settled(&self) -> bool {
        self.change.is_none()
    }
}

impl Simulator {
    /// The ids of all nodes that were not removed, including one that is waiting to join.
    pub(crate) fn present(&self) -> Vec<u64> {
        self.machines.iter().map(|machine| machine.id()).filter(|id| !self.membership.retired.contains(id)).collect()
    }

    /// How many of those can fail without losing the quorum.
    pub(crate) fn minority(&self) -> usize {
        (self.present().len() - 1) / 2
    }

    /// Whether a node may be removed.
    pub(super) fn may_leave(&self, id: u64) -> bool {
        let present = self.present();
        let initial_members = present.iter().filter(|other| **other <= self.plan.nodes && **other != id).count();
        present.contains(&id) && initial_members >= INITIAL_MEMBERS_MIN
    }

    /// Starts adding a spare. Returns false if that is not possible now.
    pub(super) fn begin_add(&mut self) -> bool {
        if !self.membership.is_settled() || self.membership.spares_left == 0 {
            return false;
        }
        let id = self.start_spare();
        self.begin_change(Command::Add(peer_address(id)), Some(id), None);
        true
    }

    /// Starts removing a node. Returns false if that is not possible now.
    pub(super) fn begin_remove(&mut self, id: u64) -> bool {
        let may = self.membership.is_settled() && self.may_leave(id) && self.present().len() > MEMBERS_MIN;
        if may {
            self.begin_change(Command::Remove(NodeId(id)), None, Some(id));
        }
        may
    }

    /// Starts replacing a node with a spare. Returns false if that is not possible now.
    pub(super) fn begin_replace(&mut self, id: u64) -> bool {
        if !self.membership.is_settled() || self.membership.spares_left == 0 || !self.may_leave(id) {
            return false;
        }
        let spare = self.start_spare();
        self.begin_change(Command::Replace(NodeId(id), peer_address(spare)), Some(spare), Some(id));
        true
    }

    fn begin_change(&mut self, command: Command, added: Option<u64>, removed: Option<u64>) {
        self.note(format!("change: {command:?}"));
        self.checker.voters_change(added, removed);
        self.membership.change = Some(Change { command, response: None, submit_at: self.now() });
    }

    /// Submits the pending change, and retries it until it completes.
    pub(super) fn poll_membership_change(&mut self) {
        let now = self.now();
        let Some(change) = &mut self.membership.change else { return };
        match &mut change.response {
            None if change.submit_at <= now => change.response = Some(self.operator.submit(change.command.clone())),
            None => {}
            Some(response) => match response.try_recv() {
                Ok(Outcome::Done) => {
                    let command = change.command.clone();
                    self.membership.change = None;
                    self.note(format!("changed: {command:?}"));
                    if let Command::Remove(id) | Command::Replace(id, _) = command {
                        self.retire(id.0);
                    }
                }
                Err(oneshot::error::TryRecvError::Empty) => {}
                Ok(Outcome::NotEmpty) => {
                    let command = change.command.clone();
                    self.membership.change = None;
                    self.retry_with_fresh_spare(command);
                }
                Ok(Outcome::Failed) | Err(oneshot::error::TryRecvError::Closed) => {
                    change.response = None;
                    change.submit_at = now + RETRY_DELAY;
                }
            },
        }
    }

    /// Wipes a spare that was rejected as not empty, as the error advises, and retries the change with a new node id.
    fn retry_with_fresh_spare(&mut self, command: Command) {
        let address = match &command {
            Command::Add(address) | Command::Replace(_, address) => address.clone(),
            Command::Remove(_) | Command::TransferLeadership | Command::MoveAwayAndBack(_) => return,
        };
        let refused = self.present().into_iter().find(|id| peer_address(*id) == address);
        if let Some(id) = refused {
            self.retire(id);
            self.membership.spares_left += 1;
        }
        match command {
            Command::Replace(old, _) => self.begin_replace(old.0),
            _ => self.begin_add(),
        };
    }

    /// Shuts a machine down permanently.
    fn retire(&mut self, id: u64) {
        self.membership.retired.insert(id);
        let machine = self.machine(id);
        self.take_down(&machine, true, Duration::ZERO);
        let _ = machine.disk().forget();
        self.up_at.remove(&id);
    }
}
