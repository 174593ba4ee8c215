//! Cases for what [durable states](crate::durable_state) need from a journal.

use cairn_client::{Payload, PersistenceId};

use super::sample::{CaseContext, text_payload};
use super::violation::{Verdict, Violation, same};
use crate::durable_state::{DurableStates, Revised, Revision, StateError, StateFormat};
use crate::format::{Codec, FormatError};

/// A codec that stores payloads unchanged.
struct AsIs;

impl Codec<Payload> for AsIs {
    fn encode(&self, value: &Payload) -> Result<Payload, FormatError> {
        Ok(value.clone())
    }

    fn decode(&self, payload: &Payload) -> Result<Payload, FormatError> {
        Ok(payload.clone())
    }
}

impl From<StateError> for Violation {
    fn from(error: StateError) -> Self {
        Self::new(error.to_string())
    }
}

/// A state that belongs to one case.
struct State {
    states: DurableStates<Payload>,
    id: PersistenceId,
}

impl State {
    fn new(cx: &CaseContext<'_>, name: &str) -> Self {
        let system = cx.actors().expect("the case is skipped without an actor system");
        Self { states: DurableStates::new(system, StateFormat::new(AsIs)), id: cx.journal(name).persistence_id }
    }

    /// Stores "first" as revision 1, then runs the subject's `between` hook.
    async fn with_first(cx: &CaseContext<'_>) -> Result<Self, Violation> {
        let state = Self::new(cx, "1");
        state.upsert(1, "first").await?;
        cx.between().await;
        Ok(state)
    }

    async fn upsert(&self, revision: u64, text: &'static str) -> Result<(), StateError> {
        self.states.upsert(&self.id, Revision(revision), &text_payload(text)).await
    }

    async fn delete(&self, revision: u64) -> Result<(), StateError> {
        self.states.delete(&self.id, Revision(revision)).await
    }

    async fn is(&self, text: Option<&'static str>, revision: u64) -> Verdict {
        let expected = Revised { value: text.map(text_payload), revision: Revision(revision) };
        same("the state", &self.states.get(&self.id).await?, &expected)
    }
}

fn conflict_with_first(offered: u64) -> Result<(), StateError> {
    Err(StateError::Conflict { offered: Revision(offered), present: Revision(1) })
}

pub(super) async fn unknown_state_has_no_value_and_revision_0(cx: &CaseContext<'_>) -> Verdict {
    cx.between().await;
    State::new(cx, "1").is(None, 0).await
}

pub(super) async fn state_round_trips_with_its_revision(cx: &CaseContext<'_>) -> Verdict {
    State::with_first(cx).await?.is(Some("first"), 1).await
}

pub(super) async fn next_revision_replaces_a_state(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    state.upsert(2, "second").await?;
    state.is(Some("second"), 2).await
}

pub(super) async fn deleted_state_has_no_value(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    state.delete(2).await?;
    state.is(None, 2).await
}

pub(super) async fn states_are_independent(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    let other = State::new(cx, "2");
    other.upsert(1, "other").await?;
    other.is(Some("other"), 1).await?;
    state.is(Some("first"), 1).await
}

pub(super) async fn revisions_continue_after_a_deletion(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    state.delete(2).await?;
    state.upsert(3, "third").await?;
    state.is(Some("third"), 3).await
}

pub(super) async fn state_deletion_with_the_wrong_revision_is_refused(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    same("the deletion", &state.delete(99).await, &conflict_with_first(99))?;
    state.is(Some("first"), 1).await
}

pub(super) async fn used_revision_is_refused(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    same("the change", &state.upsert(1, "again").await, &conflict_with_first(1))?;
    state.is(Some("first"), 1).await
}

pub(super) async fn state_serializer_and_manifest_round_trip(cx: &CaseContext<'_>) -> Verdict {
    let State { states, id } = State::new(cx, "1");
    let value = Payload { serializer_id: 666, manifest: "own".to_owned(), ..text_payload("first") };
    states.upsert(&id, Revision(1), &value).await?;
    cx.between().await;
    same("the state", &states.get(&id).await?, &Revised { value: Some(value), revision: Revision(1) })
}

pub(super) async fn state_is_deleted_regardless_of_its_revision(cx: &CaseContext<'_>) -> Verdict {
    let state = State::with_first(cx).await?;
    state.states.delete_regardless(&state.id).await?;
    state.is(None, 2).await
}
