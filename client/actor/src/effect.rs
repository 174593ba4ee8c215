//! Effects: descriptions of what a handler wants to happen. Handlers return effects instead of performing them, so they can be
//! tested without an actor.
//!
//! The steps of an effect run in order. A step that persists or defers is only queued, and its handlers run when it reaches the
//! front of the queue. Queued steps run strictly in order, and steps that a handler queues go to the back. All other steps run
//! immediately.
//!
//! | Effect | Events | Later commands |
//! | --- | --- | --- |
//! | [`persist`](Effect::persist) | one | wait |
//! | [`persist_all`](Effect::persist_all) | several, atomically | wait |
//! | [`defer`](Effect::defer) | none | wait |
//! | [`persist_async`](Effect::persist_async) | one | proceed |
//! | [`persist_all_async`](Effect::persist_all_async) | several, atomically | proceed |
//! | [`defer_async`](Effect::defer_async) | none | proceed |

use cairn_client::{Criteria, Deletion, SequenceNumber};
use smallvec::SmallVec;

use crate::actor_ref::ReplyTo;
use crate::behavior::Behavior;
use crate::context::Context;

/// A list with one inline element, which is the common case. Every command creates an effect, and with many actors each
/// allocation is a cache miss.
pub(crate) type Few<T> = SmallVec<T, 1>;

pub(crate) type Handler<B> = Box<dyn FnOnce(&<B as Behavior>::State, &mut Context<B>) -> Effect<B> + Send>;
pub(crate) type EachHandler<B> =
    Box<dyn FnMut(&<B as Behavior>::Event, &<B as Behavior>::State, &mut Context<B>) -> Effect<B> + Send>;

/// The actions that a handler requests, such as persisting events, replying or stopping. See the [module documentation](self).
///
/// Akka: `Effect`, `EffectBuilder`, `ReplyEffect`
#[derive(derive_more::Debug)]
#[debug("Effect {{ steps: {:?}, .. }}", steps.len())]
#[must_use = "an effect that is not returned does nothing"]
pub struct Effect<B: Behavior> {
    pub(crate) steps: Few<Step<B>>,
}

pub(crate) enum Step<B: Behavior> {
    Persist(Persist<B>),
    Defer(Defer<B>),
    Run(Handler<B>),
    Stash(B::Command),
    Unstash(usize),
    Maintain(Maintain),
    Stop,
    Fail(String),
}

pub(crate) struct Persist<B: Behavior> {
    pub(crate) events: Few<B::Event>,
    /// Whether commands are blocked until the handlers have run.
    pub(crate) stashes: bool,
    pub(crate) each: Option<EachHandler<B>>,
    pub(crate) then: Few<Handler<B>>,
}

pub(crate) struct Defer<B: Behavior> {
    pub(crate) stashes: bool,
    pub(crate) then: Few<Handler<B>>,
}

/// A snapshot operation or event deletion requested by an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintain {
    /// [`Effect::save_snapshot`]
    SaveSnapshot,
    /// [`Effect::load_snapshot`]
    LoadSnapshot(Criteria),
    /// [`Effect::delete_snapshot`]
    DeleteSnapshot(SequenceNumber),
    /// [`Effect::delete_snapshots`]
    DeleteSnapshots(Criteria),
    /// [`Effect::delete_events`]
    DeleteEvents(SequenceNumber, Deletion),
}

impl<B: Behavior> Effect<B> {
    /// Does nothing.
    ///
    /// Akka: `Effect.none`, `Effect.noReply`, `thenNoReply`. Replies are not enforced.
    pub fn none() -> Self {
        Self { steps: Few::new() }
    }

    /// Marks the command as unhandled in the current state. This only logs at debug level.
    ///
    /// Akka: `Effect.unhandled`
    pub fn unhandled() -> Self {
        Self::step(Step::Run(Box::new(|_, context| {
            tracing::debug!(persistence_id = ?context.persistence_id(), "a command was not handled");
            Self::none()
        })))
    }

    /// Persists an event. No command is handled until the event is stored and applied and its handlers have run.
    ///
    /// Akka: `Effect.persist`, `persist`, `Persist`
    pub fn persist(event: B::Event) -> Self {
        Self::persist_all([event])
    }

    /// Like [`persist`](Self::persist), for several events that are stored atomically.
    ///
    /// With no events, nothing is stored and commands are not blocked. Handlers added with [`then`](Self::then) still run in
    /// order, which is immediately if nothing is pending.
    ///
    /// Akka: `Effect.persist(events)`, `persistAll`, `PersistAll`
    pub fn persist_all(events: impl IntoIterator<Item = B::Event>) -> Self {
        Self::persisting(events, true)
    }

    /// Persists an event without blocking commands. Commands handled in the meantime see the state without the event.
    ///
    /// Akka: `persistAsync`, `PersistAsync`
    pub fn persist_async(event: B::Event) -> Self {
        Self::persist_all_async([event])
    }

    /// Persists several events atomically without blocking commands. Commands handled in the meantime see the state without them.
    ///
    /// Akka: `persistAllAsync`, `PersistAllAsync`
    pub fn persist_all_async(events: impl IntoIterator<Item = B::Event>) -> Self {
        Self::persisting(events, false)
    }

    fn persisting(events: impl IntoIterator<Item = B::Event>, stashes: bool) -> Self {
        let events: Few<_> = events.into_iter().collect();
        // Add a step even without events, so that later handlers attach to it and not to the previous step.
        let stashes = stashes && !events.is_empty();
        Self::step(Step::Persist(Persist { events, stashes, each: None, then: Few::new() }))
    }

    /// Runs a handler after the handlers of all earlier persists and defers, or immediately if none is pending. No command is
    /// handled in the meantime. The handler does not run if an earlier write fails.
    ///
    /// Akka: `defer`, `Defer`
    pub fn defer(handler: impl FnOnce(&B::State, &mut Context<B>) -> Self + Send + 'static) -> Self {
        Self::deferring(Box::new(handler), true)
    }

    /// Like [`defer`](Self::defer), but does not block commands.
    ///
    /// Akka: `deferAsync`, `DeferAsync`
    pub fn defer_async(handler: impl FnOnce(&B::State, &mut Context<B>) -> Self + Send + 'static) -> Self {
        Self::deferring(Box::new(handler), false)
    }

    fn deferring(handler: Handler<B>, stashes: bool) -> Self {
        Self::step(Step::Defer(Defer { stashes, then: [handler].into() }))
    }

    /// Sends a reply immediately.
    ///
    /// Akka: `Effect.reply`, `sender() ! reply`, `Sender.Tell`
    pub fn reply<R: Send + 'static>(reply_to: ReplyTo<R>, reply: R) -> Self {
        Self::step(Step::Run(Box::new(move |_, _| {
            reply_to.send(reply);
            Self::none()
        })))
    }

    /// Stashes a command until it is unstashed.
    ///
    /// Akka: `Effect.stash`, `stash`, `Stash.Stash`, `PersistenceStash`
    pub fn stash(command: B::Command) -> Self {
        Self::step(Step::Stash(command))
    }

    /// Unstashes the oldest stashed command. It is handled after any pending `persist`, and before commands that arrived later.
    ///
    /// Akka: `Stash.unstash`, `Stash.Unstash`
    pub fn unstash() -> Self {
        Self::step(Step::Unstash(1))
    }

    /// Unstashes all commands, in the order in which they were stashed.
    ///
    /// Akka: `Effect.unstashAll`, `unstashAll`, `Stash.UnstashAll`
    pub fn unstash_all() -> Self {
        Self::step(Step::Unstash(usize::MAX))
    }

    /// Stops the actor after all earlier persists and defers have completed. Those queued later are not run.
    ///
    /// An actor of [`Entities`](crate::registry::Entities) starts again on its next command, and redelivers nothing until then.
    /// If it stops twice in a row without finishing an external command, for example because it stops in `recovery_completed`,
    /// its queued commands are dropped. Commands from its own piped futures, timers and outbox do not count as external.
    ///
    /// Akka: `Effect.stop`, `context.stop(self)`, `Context.Stop`
    pub fn stop() -> Self {
        Self::step(Step::Stop)
    }

    /// Fails the actor immediately, as a panic would. The effect's remaining steps are skipped, and supervision decides whether
    /// the actor restarts.
    ///
    /// Akka: an exception that a handler throws
    pub fn fail(reason: impl Into<String>) -> Self {
        Self::step(Step::Fail(reason.into()))
    }

    /// Saves a snapshot of the current state at [`Context::last_sequence_number`]. Does not block commands.
    ///
    /// Akka: `saveSnapshot`, `SaveSnapshot`, `Snapshotter`
    pub fn save_snapshot() -> Self {
        Self::step(Step::Maintain(Maintain::SaveSnapshot))
    }

    /// Loads a snapshot, which arrives as [`Signal::SnapshotLoaded`](crate::signal::Signal::SnapshotLoaded).
    ///
    /// Akka: `loadSnapshot`, `LoadSnapshot`
    pub fn load_snapshot(criteria: Criteria) -> Self {
        Self::step(Step::Maintain(Maintain::LoadSnapshot(criteria)))
    }

    /// Deletes the snapshot with this sequence number.
    ///
    /// Akka: `deleteSnapshot`, `DeleteSnapshot`
    pub fn delete_snapshot(number: SequenceNumber) -> Self {
        Self::step(Step::Maintain(Maintain::DeleteSnapshot(number)))
    }

    /// Deletes all snapshots that match the criteria.
    ///
    /// Akka: `deleteSnapshots`, `DeleteSnapshots`
    pub fn delete_snapshots(criteria: Criteria) -> Self {
        Self::step(Step::Maintain(Maintain::DeleteSnapshots(criteria)))
    }

    /// Deletes the events up to and including sequence number `to`, so that no recovery replays them.
    /// [Logically](Deletion::Logical) deleted events stay on disk and can still be read on request.
    ///
    /// [`SequenceNumber::MAX`] means all events applied so far. It excludes those applied later, such as a pending
    /// `persist_async`, because a snapshot of the current state would lack them.
    ///
    /// If the deletion follows a [save](Self::save_snapshot) whose result the actor has not received yet, and that save fails,
    /// the deletion is [skipped](crate::signal::DeleteError::BehindFailedSave). The same applies to a deletion of snapshots,
    /// which is also skipped after any failed deletion of events whose result the actor has not received, including one made by
    /// retention.
    ///
    /// An actor that has delivered messages can delete [only events that a snapshot
    /// covers](crate::signal::DeleteError::HoldsDeliveries).
    ///
    /// Akka: `deleteMessages`, `DeleteMessages`
    pub fn delete_events(to: SequenceNumber, deletion: Deletion) -> Self {
        Self::step(Step::Maintain(Maintain::DeleteEvents(to, deletion)))
    }

    /// Appends the steps of `next` to this effect.
    ///
    /// Only steps that persist, defer or stop wait for earlier events to be stored. To make any other step wait, use
    /// [`then`](Self::then).
    pub fn and(mut self, next: Self) -> Self {
        self.steps.extend(next.steps);
        self
    }

    /// Runs a handler for each event of the last persist step, after that event is applied and before the next one is. If several
    /// handlers are added, they run in order, and then the effects that they return are run.
    ///
    /// Akka: the handler of `persistAll`
    pub fn for_each(mut self, mut handler: impl FnMut(&B::Event, &B::State, &mut Context<B>) -> Self + Send + 'static) -> Self {
        if let Some(Step::Persist(persist)) = self.steps.iter_mut().rfind(|step| matches!(step, Step::Persist(_))) {
            persist.each = Some(match persist.each.take() {
                None => Box::new(handler),
                Some(mut before) => {
                    Box::new(move |event, state, context| before(event, state, context).and(handler(event, state, context)))
                }
            });
        }
        self
    }

    /// Runs a handler once the effect's last persist or defer step has completed, regardless of any other steps after it. If
    /// there is no such step, the handler runs immediately. The effect that it returns is run as well.
    ///
    /// Akka: the handler of `persist`, `thenRun`
    pub fn then(mut self, handler: impl FnOnce(&B::State, &mut Context<B>) -> Self + Send + 'static) -> Self {
        let handler: Handler<B> = Box::new(handler);
        match self.steps.iter_mut().rfind(|step| matches!(step, Step::Persist(_) | Step::Defer(_))) {
            Some(Step::Persist(Persist { then, .. }) | Step::Defer(Defer { then, .. })) => then.push(handler),
            _ => self.steps.push(Step::Run(handler)),
        }
        self
    }

    /// Like [`then`](Self::then), for a side effect that only reads the state.
    ///
    /// Akka: `thenRun`
    pub fn then_run(self, run: impl FnOnce(&B::State) + Send + 'static) -> Self {
        self.then(move |state, _| {
            run(state);
            Self::none()
        })
    }

    /// Sends a reply computed from the state, at the point where a [`then`](Self::then) handler would run.
    ///
    /// If the closure fails with "type annotations needed", name the behavior at the start of the chain:
    /// `Effect::<Self>::persist(event).then_reply(reply_to, |state| state.count())`.
    ///
    /// Akka: `thenReply`
    pub fn then_reply<R: Send + 'static>(
        self,
        reply_to: ReplyTo<R>,
        reply: impl FnOnce(&B::State) -> R + Send + 'static,
    ) -> Self {
        self.then_run(move |state| reply_to.send(reply(state)))
    }

    /// Unstashes all commands, at the point where a [`then`](Self::then) handler would run.
    ///
    /// Akka: `thenUnstashAll`
    pub fn then_unstash_all(self) -> Self {
        self.then(|_, _| Self::unstash_all())
    }

    /// Stops the actor, at the point where a [`then`](Self::then) handler would run.
    ///
    /// Akka: `thenStop`
    pub fn then_stop(self) -> Self {
        self.then(|_, _| Self::stop())
    }

    fn step(step: Step<B>) -> Self {
        Self { steps: [step].into() }
    }
}
