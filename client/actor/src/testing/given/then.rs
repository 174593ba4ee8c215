//! What a test says must have come of a step.
//!
//! Invariant: no check passes behind a failure, or a rejection in its step, that the test has not said it expects. Events and state may be
//! as they should, and the actor be dead of them.

use std::fmt::Debug;

use super::{End, Scenario};
use crate::behavior::Behavior;

/// What a test has said is to go wrong in a step.
#[derive(Default)]
pub(super) struct Expected {
    failure: bool,
    rejection: bool,
}

impl<B: Behavior> Scenario<B> {
    /// Checks that the actor has [failed](End::Failed). No other check passes behind a failure unless this one comes first.
    ///
    /// # Panics
    /// If it has not.
    #[track_caller]
    pub fn then_failed(mut self) -> Self {
        assert!(matches!(self.end, Some(End::Failed(_))), "the actor has not failed");
        self.expected.failure = true;
        self
    }

    /// Checks that events were [rejected](Self::rejected). No other check of that step passes unless this one comes first, but [`then_failed`](Self::then_failed).
    ///
    /// # Panics
    /// If none were.
    #[track_caller]
    pub fn then_rejected(mut self) -> Self {
        assert!(!self.rejected.is_empty(), "nothing was rejected");
        self.expected.rejection = true;
        self.assert_no_surprise();
        self
    }

    /// Checks what was persisted, whatever the atomic writes.
    ///
    /// Akka: `expectNextPersisted`, `expectNextPersistedType`, `expectNextPersistedClass`, `expectPersisted`, `expectPersistedType`
    ///
    /// # Panics
    /// If it was something else.
    #[track_caller]
    pub fn then_events(self, expected: &[B::Event]) -> Self
    where
        B::Event: PartialEq + Debug,
    {
        self.assert_no_surprise();
        let persisted: Vec<_> = self.persisted.iter().flatten().collect();
        assert_eq!(persisted, expected.iter().collect::<Vec<_>>(), "the events");
        self
    }

    /// Checks that nothing was persisted.
    ///
    /// Akka: `hasNoEvents`, `expectNothingPersisted`
    ///
    /// # Panics
    /// If something was.
    #[track_caller]
    pub fn then_no_events(self) -> Self {
        self.assert_no_surprise();
        assert!(self.persisted.is_empty(), "{} atomic writes, where there should be none", self.persisted.len());
        self
    }

    /// Checks the state.
    ///
    /// # Panics
    /// If it is another.
    #[track_caller]
    pub fn then_state(self, expected: &B::State) -> Self
    where
        B::State: PartialEq + Debug,
    {
        self.assert_no_surprise();
        assert_eq!(&self.state, expected, "the state");
        self
    }

    #[track_caller]
    fn assert_no_surprise(&self) {
        if let Some(End::Failed(reason)) = self.end.as_ref().filter(|_| !self.expected.failure) {
            panic!("the actor has failed, which `then_failed` expects: {reason}");
        }
        if let Some(error) = self.rejected.first().filter(|_| !self.expected.rejection) {
            panic!("events were rejected, which `then_rejected` expects: {error}");
        }
    }
}
