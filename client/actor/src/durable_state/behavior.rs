//! Durable state actors, implemented as event-sourced actors whose events replace the state.

use cairn_client::PersistenceId;

use super::format::change_of;
use super::{Change, Revision, StateFormat};
use crate::behavior::{Behavior, PersistFailure, PersistRejected};
use crate::context::Context;
use crate::effect::Effect;
use crate::kind::{ActorKind, History};
use crate::recovery::RecoveryFailure;

/// The behavior of an actor that stores its state instead of events. See [`ActorKind::durable`].
///
/// Akka: `DurableStateBehavior`
pub trait DurableBehavior: Sized + Send + 'static {
    /// The stored state. It has its default value before the first revision and after a deletion. Use an `Option` to distinguish
    /// those cases from a stored value.
    ///
    /// Akka: `DurableStateBehavior.withMutableState`
    type State: Clone + Default + Send + 'static;
    /// The commands that the actor accepts.
    type Command: Send + 'static;

    /// The command handler. Change the state with [`Effect::persist_state`] or [`Effect::delete_state`]. Replies, stashing and
    /// the other effects work as for any actor.
    fn handle(
        &mut self,
        state: &Self::State,
        command: Self::Command,
        context: &mut Context<Durable<Self>>,
    ) -> Effect<Durable<Self>>;

    /// See [`Behavior::recovery_completed`].
    ///
    /// Akka: `DurableStateSignal`
    fn recovery_completed(&mut self, state: &Self::State, context: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
        let _ = (state, context);
        Effect::none()
    }

    /// See [`Behavior::recovery_failed`].
    ///
    /// Akka: `DurableStateSignal`
    fn recovery_failed(&mut self, failure: &RecoveryFailure, persistence_id: &PersistenceId) {
        failure.log(persistence_id);
    }

    /// See [`Behavior::on_persist_rejected`]. The state is unchanged.
    fn on_persist_rejected(
        &mut self,
        rejected: &PersistRejected<Change<Self::State>>,
        state: &Self::State,
        context: &mut Context<Durable<Self>>,
    ) -> Effect<Durable<Self>> {
        let _ = state;
        rejected.log(context.persistence_id());
        Effect::none()
    }

    /// See [`Behavior::on_persist_failure`].
    ///
    /// Akka: `DurableStateStoreException`
    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Change<Self::State>>, context: &mut Context<Durable<Self>>) {
        failure.log(context.persistence_id());
    }
}

/// Adapts a [`DurableBehavior`] to [`Behavior`], for example to test it with [`given`](crate::testing::given::given).
#[derive(Debug)]
pub struct Durable<D>(pub D);

impl<D: DurableBehavior> Behavior for Durable<D> {
    type State = D::State;
    type Command = D::Command;
    type Event = Change<D::State>;

    fn empty_state(&self) -> D::State {
        D::State::default()
    }

    fn apply(state: &mut D::State, change: &Self::Event) {
        *state = change.clone().into_value().unwrap_or_default();
    }

    fn handle(&mut self, state: &D::State, command: D::Command, context: &mut Context<Self>) -> Effect<Self> {
        self.0.handle(state, command, context)
    }

    fn recovery_completed(&mut self, state: &D::State, context: &mut Context<Self>) -> Effect<Self> {
        self.0.recovery_completed(state, context)
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, persistence_id: &PersistenceId) {
        self.0.recovery_failed(failure, persistence_id);
    }

    fn on_persist_rejected(
        &mut self,
        rejected: &PersistRejected<Self::Event>,
        state: &D::State,
        context: &mut Context<Self>,
    ) -> Effect<Self> {
        self.0.on_persist_rejected(rejected, state, context)
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Self::Event>, context: &mut Context<Self>) {
        self.0.on_persist_failure(failure, context);
    }
}

impl<D: DurableBehavior> ActorKind<Durable<D>> {
    /// Creates a kind whose actors have a durable state.
    ///
    /// Each actor recovers from its latest revision, ignoring the [`recovery`](Self::recovery) and [`snapshots`](Self::snapshots)
    /// settings. It removes older revisions in the background, without blocking commands.
    ///
    /// Akka: `DurableStateBehavior.apply`
    pub fn durable(make: impl Fn(&PersistenceId) -> D + Send + Sync + 'static, format: StateFormat<D::State>) -> Self {
        Self::new(move |persistence_id| Durable(make(persistence_id)), format)
            .history(History::Removed { check: |stored| change_of(stored).map(drop) })
    }
}

impl<D: DurableBehavior> Effect<Durable<D>> {
    /// Stores `state` as the next revision, of at most 4 MiB. No command is handled until it is applied and the effect's handlers
    /// have run.
    ///
    /// Akka: `Effect.persist(state)`
    pub fn persist_state(state: D::State) -> Self {
        Self::persist(Change::Updated(state))
    }

    /// Like [`persist_state`](Self::persist_state), but stores a revision without a value. The actor continues with the default
    /// state.
    ///
    /// Akka: `Effect.delete`
    pub fn delete_state() -> Self {
        Self::persist(Change::Deleted)
    }
}

impl<D: DurableBehavior> Context<Durable<D>> {
    /// Returns the state's current revision.
    ///
    /// Akka: `DurableStateBehavior.lastSequenceNumber`
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.last_sequence_number().into()
    }
}
