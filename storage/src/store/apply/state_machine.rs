//! The state machine as an injectable component, so that tests can substitute a faulty one and check that it is caught.

use cairn_machine::{Buffers, Command, Decision, STATE_MACHINE_VERSION, Timestamp};

use crate::store::{ApplyView, StoreError};

/// Decides commands. An implementation must be deterministic and identical on all replicas.
pub trait StateMachine: Send + Sync + 'static {
    /// Returns the reply and the state changes for one command.
    ///
    /// # Errors
    /// Only errors returned by `view`.
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError>;

    /// Like [`Self::decide`], but may build the decision in `buffers` instead of allocating.
    ///
    /// # Errors
    /// Only errors returned by `view`.
    fn decide_into(
        &self,
        view: &ApplyView<'_>,
        command: &Command,
        moment: Timestamp,
        _: &mut Buffers,
    ) -> Result<Decision, StoreError> {
        self.decide(view, command, moment)
    }

    /// The newest version whose commands it decides. The node reports it to the other members.
    fn version(&self) -> u16 {
        STATE_MACHINE_VERSION
    }
}

/// The production state machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct CairnStateMachine;

impl StateMachine for CairnStateMachine {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        cairn_machine::decide(view, command, moment)
    }

    fn decide_into(
        &self,
        view: &ApplyView<'_>,
        command: &Command,
        moment: Timestamp,
        buffers: &mut Buffers,
    ) -> Result<Decision, StoreError> {
        cairn_machine::decide_into(view, command, moment, buffers)
    }
}
