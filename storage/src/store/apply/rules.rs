//! What decides commands, as a part: Cairn's rules, or wrong ones that a test wants to see caught.

use cairn_machine::{Command, Decision, Timestamp};

use crate::store::{Applying, StoreError};

/// Decides commands. An implementation is deterministic, and the same on all replicas.
pub trait StateMachine: Send + Sync + 'static {
    /// Answers one command.
    ///
    /// # Errors
    /// Only the view's own.
    fn decide(&self, view: &Applying<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError>;
}

/// The rules of Cairn.
#[derive(Clone, Copy, Debug, Default)]
pub struct CairnStateMachine;

impl StateMachine for CairnStateMachine {
    fn decide(&self, view: &Applying<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        cairn_machine::decide(view, command, moment)
    }
}
