//! The context passed to a view's handlers.

use cairn_client::{Criteria, PersistenceId, SequenceNumber};

use super::{Update, ViewRef};
use crate::common::context_methods;

/// The ids of a view and its source journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewIds {
    /// The source journal.
    pub persistence_id: PersistenceId,
    /// The id under which the view's snapshots are stored.
    pub view_id: PersistenceId,
}

/// The context passed to a view's handlers. Actions requested through it run in order after the handler returns.
///
/// Akka: the members of `PersistentView`
#[derive(Debug)]
pub struct ViewContext<M> {
    view: ViewRef<M>,
    pub(super) is_recovering: bool,
    pub(super) last_sequence_number: SequenceNumber,
    pub(super) last_snapshot_number: SequenceNumber,
    pub(super) steps: Vec<Step<M>>,
}

/// An action requested by a handler.
#[derive(Debug)]
pub(super) enum Step<M> {
    Stash(M),
    Unstash(usize),
    Update(Update),
    SaveSnapshot,
    LoadSnapshot(Criteria),
    DeleteSnapshot(SequenceNumber),
    DeleteSnapshots(Criteria),
    Stop,
}

impl<M> ViewContext<M> {
    pub(super) fn new(view: ViewRef<M>) -> Self {
        Self {
            view,
            is_recovering: true,
            last_sequence_number: SequenceNumber(0),
            last_snapshot_number: SequenceNumber(0),
            steps: Vec::new(),
        }
    }

    /// Returns the persistence id of the source journal.
    ///
    /// Akka: `PersistentView.persistenceId`, `PersistenceId`
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        &self.ids().persistence_id
    }

    /// Returns the id under which the view's snapshots are stored.
    ///
    /// Akka: `PersistentView.viewId`, `ViewId`
    #[must_use]
    pub fn view_id(&self) -> &PersistenceId {
        &self.ids().view_id
    }

    pub(super) fn ids(&self) -> &ViewIds {
        self.view.ids()
    }

    /// Returns a reference to this view.
    #[must_use]
    pub fn myself(&self) -> ViewRef<M> {
        self.view.clone()
    }

    context_methods!();

    /// Stashes a message until it is unstashed.
    ///
    /// Akka: `Stash.stash`, `Stash.Stash`
    pub fn stash(&mut self, message: M) {
        self.steps.push(Step::Stash(message));
    }

    /// Unstashes the oldest stashed message, which is handled before any other.
    ///
    /// Akka: `Stash.unstash`, `Stash.Unstash`
    pub fn unstash(&mut self) {
        self.steps.push(Step::Unstash(1));
    }

    /// Unstashes all messages, in the order in which they were stashed.
    ///
    /// Akka: `Stash.unstashAll`, `Stash.UnstashAll`
    pub fn unstash_all(&mut self) {
        self.steps.push(Step::Unstash(usize::MAX));
    }

    /// Starts an update.
    ///
    /// Akka: `self ! Update`
    pub fn update(&mut self, update: Update) {
        self.steps.push(Step::Update(update));
    }

    /// Saves a snapshot at [`last_sequence_number`](Self::last_sequence_number), of the state as it is after the handler returns.
    ///
    /// Akka: `PersistentView.saveSnapshot`, `SaveSnapshot`
    pub fn save_snapshot(&mut self) {
        self.steps.push(Step::SaveSnapshot);
    }

    /// Loads a snapshot, which arrives as [`Signal::SnapshotLoaded`](crate::signal::Signal::SnapshotLoaded).
    ///
    /// Akka: `PersistentView.loadSnapshot`, `LoadSnapshot`
    pub fn load_snapshot(&mut self, criteria: Criteria) {
        self.steps.push(Step::LoadSnapshot(criteria));
    }

    /// Deletes the view's snapshot with this sequence number.
    ///
    /// Akka: `PersistentView.deleteSnapshot`, `DeleteSnapshot`
    pub fn delete_snapshot(&mut self, number: SequenceNumber) {
        self.steps.push(Step::DeleteSnapshot(number));
    }

    /// Deletes all of the view's snapshots that match the criteria.
    ///
    /// Akka: `PersistentView.deleteSnapshots`, `DeleteSnapshots`
    pub fn delete_snapshots(&mut self, criteria: Criteria) {
        self.steps.push(Step::DeleteSnapshots(criteria));
    }

    /// Stops the view.
    ///
    /// Akka: `context.stop(self)`, `Context.Stop`
    pub fn stop(&mut self) {
        self.steps.push(Step::Stop);
    }
}
