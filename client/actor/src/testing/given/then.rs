//! Assertions on the results of a scenario step.
//!
//! Invariant: no assertion passes after a failure, or after a rejection in its step, unless the test has declared that it expects
//! one. The events and state may look right even though the actor died on them.

use std::fmt::Debug;

use super::{End, Scenario};
use crate::behavior::Behavior;

/// The errors that the test has declared for a step.
#[derive(Default)]
pub(super) struct Expected {
    failure: bool,
    rejection: bool,
}

impl<B: Behavior> Scenario<B> {
    /// Asserts that the actor has [failed](End::Failed). After a failure, other assertions panic unless this one is called first.
    ///
    /// # Panics
    /// If the actor has not failed.
    #[track_caller]
    pub fn then_failed(mut self) -> Self {
        assert!(matches!(self.end, Some(End::Failed(_))), "the actor has not failed");
        self.expected.failure = true;
        self
    }

    /// Asserts that events were [rejected](Self::rejected). After a rejection, the step's other assertions, except
    /// [`then_failed`](Self::then_failed), panic unless this one is called first.
    ///
    /// # Panics
    /// If no events were rejected.
    #[track_caller]
    pub fn then_rejected(mut self) -> Self {
        assert!(!self.rejected.is_empty(), "nothing was rejected");
        self.expected.rejection = true;
        self.assert_no_unexpected_error();
        self
    }

    /// Asserts which events were persisted, regardless of their grouping into atomic writes.
    ///
    /// Akka: `expectNextPersisted`, `expectNextPersistedType`, `expectNextPersistedClass`, `expectPersisted`,
    /// `expectPersistedType`
    ///
    /// # Panics
    /// If the events differ.
    #[track_caller]
    pub fn then_events(self, expected: &[B::Event]) -> Self
    where
        B::Event: PartialEq + Debug,
    {
        self.assert_no_unexpected_error();
        let persisted: Vec<_> = self.persisted.iter().flatten().collect();
        assert_eq!(persisted, expected.iter().collect::<Vec<_>>(), "the events");
        self
    }

    /// Asserts that no events were persisted.
    ///
    /// Akka: `hasNoEvents`, `expectNothingPersisted`
    ///
    /// # Panics
    /// If any event was persisted.
    #[track_caller]
    pub fn then_no_events(self) -> Self {
        self.assert_no_unexpected_error();
        assert!(self.persisted.is_empty(), "expected no events, but found {} atomic writes", self.persisted.len());
        self
    }

    /// Asserts that the state equals `expected`.
    ///
    /// # Panics
    /// If the state differs.
    #[track_caller]
    pub fn then_state(self, expected: &B::State) -> Self
    where
        B::State: PartialEq + Debug,
    {
        self.assert_no_unexpected_error();
        assert_eq!(&self.state, expected, "the state");
        self
    }

    #[track_caller]
    fn assert_no_unexpected_error(&self) {
        if let Some(End::Failed(reason)) = self.end.as_ref().filter(|_| !self.expected.failure) {
            panic!("the actor failed unexpectedly (call `then_failed` first to expect this): {reason}");
        }
        if let Some(error) = self.rejected.first().filter(|_| !self.expected.rejection) {
            panic!("events were rejected unexpectedly (call `then_rejected` first to expect this): {error}");
        }
    }
}
