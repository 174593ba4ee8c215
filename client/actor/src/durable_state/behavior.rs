//! An actor with a durable state is a persistent actor whose events replace its state.

use cairn_client::PersistenceId;

use super::format::change_of;
use super::{Change, Revision, StateFormat};
use crate::behavior::{Behavior, PersistFailure, PersistRejected};
use crate::context::Context;
use crate::effect::Effect;
use crate::kind::{ActorKind, History};
use crate::recovery::RecoveryFailure;

/// A kind of actor that stores its state, and no events: see [`ActorKind::durable`].
///
/// Akka: `DurableStateBehavior`
pub trait DurableBehavior: Sized + Send + 'static {
    /// What is stored. It is the default before the first revision, and after a deletion: an `Option` tells these from any value.
    ///
    /// Akka: `DurableStateBehavior.withMutableState`
    type State: Clone + Default + Send + 'static;
    /// What it is asked for.
    type Command: Send + 'static;

    /// Judges a command. [`Effect::persist_state`] and [`Effect::delete_state`] change the state; replies, the stash and the rest are those
    /// of any actor.
    fn handle(
        &mut self,
        state: &Self::State,
        command: Self::Command,
        context: &mut Context<Durable<Self>>,
    ) -> Effect<Durable<Self>>;

    /// As [`Behavior::recovery_completed`].
    ///
    /// Akka: `DurableStateSignal`
    fn recovery_completed(&mut self, state: &Self::State, context: &mut Context<Durable<Self>>) -> Effect<Durable<Self>> {
        let _ = (state, context);
        Effect::none()
    }

    /// As [`Behavior::recovery_failed`].
    ///
    /// Akka: `DurableStateSignal`
    fn recovery_failed(&mut self, failure: &RecoveryFailure, persistence_id: &PersistenceId) {
        failure.log(persistence_id);
    }

    /// As [`Behavior::on_persist_rejected`]: the state is as it was.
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

    /// As [`Behavior::on_persist_failure`].
    ///
    /// Akka: `DurableStateStoreException`
    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Change<Self::State>>, context: &mut Context<Durable<Self>>) {
        failure.log(context.persistence_id());
    }
}

/// A [`DurableBehavior`] wherever a [`Behavior`] is asked for: by [`given`](crate::testing::given::given), say.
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
    /// A kind whose actors have a durable state. Each comes back from its newest revision, whatever [`recovery`](Self::recovery) and
    /// [`snapshots`](Self::snapshots) say, and removes the older ones beside its work: no command waits for that.
    ///
    /// Akka: `DurableStateBehavior.apply`
    pub fn durable(make: impl Fn(&PersistenceId) -> D + Send + Sync + 'static, format: StateFormat<D::State>) -> Self {
        Self::new(move |persistence_id| Durable(make(persistence_id)), format)
            .history(History::Removed { check: |stored| change_of(stored).map(drop) })
    }
}

impl<D: DurableBehavior> Effect<Durable<D>> {
    /// Stores the next revision, of 4 MiB at most. No command is handled before that is the state and its handlers have run.
    ///
    /// Akka: `Effect.persist(state)`
    pub fn persist_state(state: D::State) -> Self {
        Self::persist(Change::Updated(state))
    }

    /// The same with a revision that has no value: the actor goes on with the default state.
    ///
    /// Akka: `Effect.delete`
    pub fn delete_state() -> Self {
        Self::persist(Change::Deleted)
    }
}

impl<D: DurableBehavior> Context<Durable<D>> {
    /// The revision of the state.
    ///
    /// Akka: `DurableStateBehavior.lastSequenceNumber`
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.last_sequence_number().into()
    }
}
