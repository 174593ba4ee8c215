//! Bounded mailbox with back-pressure. It outlives the actor's incarnations, so queued commands survive restarts and passivation.
//! It also carries the claim state from one incarnation to the next.
//!
//! Invariants
//! - A command stays in the mailbox from a successful `push` until the actor takes it or stops permanently.
//! - The queue never exceeds its capacity. Further senders wait or are refused.
//! - An actor is passivated only while its mailbox is empty, and the next command wakes it.
//! - An actor that was asked to stop is stopped permanently instead of being passivated.
//! - An actor that restarts on its own, having held the journal, claims it only from its own previous incarnation. One that is
//!   woken by an external command claims it unconditionally.
//! - A piped command does not wake an actor that has stopped itself or exhausted its restarts. Once stashed, it is an ordinary
//!   command.
//! - If two incarnations claim with the same writer id, the earlier one does nothing after its claim.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use cairn_client::{PersistenceId, WriterEpoch, WriterId};
use cairn_machine::prefetch;
use tokio::sync::{Notify, Semaphore};

use crate::actor_ref::{StopReason, TellError};

/// A queue with more capacity than this is freed when it becomes empty.
const QUEUE_KEPT: usize = 16;

/// Pops the front, and frees a large queue that has become empty.
#[inline]
pub(crate) fn take_first<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let first = queue.pop_front()?;
    if queue.is_empty() && queue.capacity() > QUEUE_KEPT {
        *queue = VecDeque::new();
    }
    Some(first)
}

/// Starts the actor of a passivated mailbox.
pub(crate) trait Starter<C>: Send + Sync {
    fn start_passivated(&self, mailbox: Arc<Mailbox<C>>);
}

pub(crate) struct Mailbox<C> {
    persistence_id: PersistenceId,
    state: Mutex<State<C>>,
    capacity: Semaphore,
    refuses_when_full: bool,
    /// Whether the last incarnation had unconfirmed deliveries, or a write in flight that may contain some.
    has_unconfirmed: AtomicBool,
    /// Notified when the actor recovers or stops permanently.
    changed: Notify,
    /// Starts the actor when a command arrives while it is passivated. `None` for an actor that starts only once.
    starter: Option<Arc<dyn Starter<C>>>,
}

struct State<C> {
    /// Commands that an earlier incarnation had stashed. They are taken before `queue`.
    returned: VecDeque<C>,
    queue: VecDeque<Queued<C>>,
    lifecycle: Lifecycle,
    /// The actor's task, waiting for a command.
    task: Option<Waker>,
    control: Control,
    claim_state: ClaimState,
    generation: Generation,
    /// The next incarnation has been started with its own mailbox.
    is_replaced: bool,
    /// At least one incarnation has recovered.
    has_recovered: bool,
}

pub(crate) struct Queued<C> {
    pub(crate) command: C,
    /// Piped commands are valid only in the current generation.
    pub(crate) is_piped: bool,
}

/// Incremented when the actor stops itself or exhausts its restarts. Restarts and passivation do not change it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Generation(u32);

/// The claim state for the next incarnation. Empty for the first one, and for one woken by an external command.
#[derive(Clone, Default)]
struct ClaimState {
    /// The previous writer id, if the outcome of its claim is unknown. Reusing it keeps the next incarnation from being treated
    /// as a competitor.
    writer: Option<WriterId>,
    /// The last epoch that an incarnation is known to have held.
    epoch: Option<WriterEpoch>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Lifecycle {
    Passivated,
    Active,
    Stopped(StopReason),
}

/// Mailbox capacity and overflow policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MailboxBound {
    pub(crate) capacity: usize,
    pub(crate) refuses_when_full: bool,
}

impl MailboxBound {
    /// A bound that makes senders wait when the mailbox is full.
    pub(crate) const fn waiting(capacity: usize) -> Self {
        Self { capacity, refuses_when_full: false }
    }
}

/// A lifecycle request from the actor's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Control {
    /// Keep running.
    None,
    /// Passivate once there is no more work.
    Passivate,
    /// Stop once there is no more work, and accept no new commands.
    Stop,
}

/// The result of polling the mailbox.
pub(crate) enum Taken<C> {
    Command(C),
    /// The mailbox is empty and this request is pending.
    Control(Control),
}

impl<C> Mailbox<C> {
    /// Creates a mailbox whose actor is already running.
    pub(crate) fn active(persistence_id: PersistenceId, bound: MailboxBound) -> Self {
        Self::new(persistence_id, bound, Lifecycle::Active, None)
    }

    /// Creates the mailbox of a restarted actor. The previous incarnation may still be running if it was killed.
    pub(crate) fn after(last: &Self, bound: MailboxBound, new_writer: impl FnOnce() -> WriterId) -> Self {
        let claim_state = {
            let mut last = last.lock();
            last.is_replaced = true;
            // The previous incarnation may still claim at any time. Sharing the writer id keeps that claim from fencing its
            // successor.
            last.claim_state.writer.get_or_insert_with(new_writer);
            last.claim_state.clone()
        };
        let mailbox = Self::active(last.persistence_id.clone(), bound);
        mailbox.lock().claim_state = claim_state;
        mailbox
    }

    /// Creates a mailbox whose actor starts on the first command.
    pub(crate) fn passivated(persistence_id: PersistenceId, bound: MailboxBound, starter: Arc<dyn Starter<C>>) -> Self {
        Self::new(persistence_id, bound, Lifecycle::Passivated, Some(starter))
    }

    fn new(
        persistence_id: PersistenceId,
        bound: MailboxBound,
        lifecycle: Lifecycle,
        starter: Option<Arc<dyn Starter<C>>>,
    ) -> Self {
        let (returned, queue) = (VecDeque::new(), VecDeque::new());
        let (control, claim_state) = (Control::None, ClaimState::default());
        let state = State {
            returned,
            queue,
            lifecycle,
            task: None,
            control,
            claim_state,
            generation: Generation(0),
            is_replaced: false,
            has_recovered: false,
        };
        Self {
            persistence_id,
            state: Mutex::new(state),
            capacity: Semaphore::new(bound.capacity.min(Semaphore::MAX_PERMITS)),
            refuses_when_full: bound.refuses_when_full,
            has_unconfirmed: AtomicBool::new(false),
            changed: Notify::new(),
            starter,
        }
    }

    pub(crate) fn persistence_id(&self) -> &PersistenceId {
        &self.persistence_id
    }

    /// Enqueues a command. If the mailbox is full, waits or fails according to the overflow policy.
    pub(crate) async fn push(self: &Arc<Self>, command: C) -> Result<(), TellError<C>> {
        if self.refuses_when_full { self.try_push(command) } else { self.push_waiting(command, None).await }
    }

    /// Enqueues a command, waiting for capacity regardless of the overflow policy. A command for a given generation is refused
    /// once that generation has ended.
    pub(crate) async fn push_waiting(self: &Arc<Self>, command: C, generation: Option<Generation>) -> Result<(), TellError<C>> {
        match self.capacity.acquire().await {
            Ok(permit) => permit.forget(),
            Err(_) => return Err(TellError::Stopped(command)),
        }
        self.put(command, generation)
    }

    /// Enqueues a command if there is capacity.
    pub(crate) fn try_push(self: &Arc<Self>, command: C) -> Result<(), TellError<C>> {
        match self.capacity.try_acquire() {
            Ok(permit) => permit.forget(),
            Err(tokio::sync::TryAcquireError::NoPermits) => return Err(TellError::Full(command)),
            Err(tokio::sync::TryAcquireError::Closed) => return Err(TellError::Stopped(command)),
        }
        self.put(command, None)
    }

    fn put(self: &Arc<Self>, command: C, generation: Option<Generation>) -> Result<(), TellError<C>> {
        let (task, starts) = {
            let mut state = self.lock();
            if matches!(state.lifecycle, Lifecycle::Stopped(_))
                || state.control == Control::Stop
                || generation.is_some_and(|generation| generation != state.generation)
            {
                drop(state);
                self.capacity.add_permits(1);
                return Err(TellError::Stopped(command));
            }
            state.queue.push_back(Queued { command, is_piped: generation.is_some() });
            let starts = state.lifecycle == Lifecycle::Passivated;
            if starts {
                state.lifecycle = Lifecycle::Active;
                if generation.is_none() {
                    state.claim_state = ClaimState::default();
                }
            }
            (state.task.take(), starts)
        };
        if let Some(task) = task {
            task.wake();
        }
        if starts && let Some(starter) = &self.starter {
            starter.start_passivated(self.clone());
        }
        Ok(())
    }

    pub(crate) fn generation(&self) -> Generation {
        self.lock().generation
    }

    /// Ends the generation: drops its piped commands and refuses further ones. The next claim is unconditional.
    pub(crate) fn end_generation(&self) {
        let mut state = self.lock();
        state.generation = Generation(state.generation.0.wrapping_add(1));
        state.claim_state = ClaimState::default();
        let (piped, others) = state.queue.drain(..).partition(|queued| queued.is_piped);
        state.queue = others;
        drop(state);
        self.capacity.add_permits(piped.len());
    }

    /// Prefetches the memory needed to take the next command.
    pub(crate) fn prefetch(&self) {
        prefetch(self);
        self.lock().queue.front().into_iter().for_each(prefetch);
    }

    /// Returns the next command or, if there is none, the pending lifecycle request.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>) -> Poll<Taken<Queued<C>>> {
        let mut state = self.lock();
        if let Some(command) = take_first(&mut state.returned) {
            return Poll::Ready(Taken::Command(Queued { command, is_piped: false }));
        }
        if let Some(queued) = take_first(&mut state.queue) {
            drop(state);
            self.capacity.add_permits(1);
            return Poll::Ready(Taken::Command(queued));
        }
        // Register the waker even if a request is pending: a busy actor cannot obey it yet, and must still be woken by a command.
        if !state.task.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            state.task = Some(cx.waker().clone());
        }
        if state.control == Control::None { Poll::Pending } else { Poll::Ready(Taken::Control(state.control)) }
    }

    /// The number of queued commands, or `None` if the actor was asked to stop.
    pub(crate) fn waiting_count(&self) -> Option<usize> {
        let state = self.lock();
        (state.control != Control::Stop).then(|| state.returned.len() + state.queue.len())
    }

    /// Frees spare capacity.
    pub(crate) fn release(&self) {
        let mut state = self.lock();
        if state.queue.is_empty() {
            state.queue = VecDeque::new();
        }
    }

    /// Returns commands to the front. They do not count against the capacity, because their permits were released when they were
    /// taken.
    pub(crate) fn requeue(&self, commands: impl IntoIterator<Item = C>) {
        let mut state = self.lock();
        let mut commands: VecDeque<C> = commands.into_iter().collect();
        commands.append(&mut state.returned);
        state.returned = commands;
    }

    /// Asks the actor to passivate or stop once it has no more work. A passivated actor stops immediately.
    pub(crate) fn request(&self, control: Control) {
        if control == Control::Stop {
            self.capacity.close();
        }
        let (task, ends) = {
            let mut state = self.lock();
            match state.lifecycle {
                Lifecycle::Active => state.control = state.control.max(control),
                Lifecycle::Passivated if control == Control::Stop => state.lifecycle = Lifecycle::Stopped(StopReason::Done),
                Lifecycle::Passivated | Lifecycle::Stopped(_) => {}
            }
            (state.task.take(), matches!(state.lifecycle, Lifecycle::Stopped(_)))
        };
        if let Some(task) = task {
            task.wake();
        }
        if ends {
            self.changed.notify_waiters();
        }
    }

    /// Ready once the owner has asked the actor to stop, even if commands are queued.
    pub(crate) fn poll_stop(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.control == Control::Stop {
            return Poll::Ready(());
        }
        state.task = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Ready once the owner has asked the actor to stop and the mailbox is empty. No command can arrive after that.
    pub(crate) fn poll_drained(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.control == Control::Stop && state.queue.is_empty() && state.returned.is_empty() {
            return Poll::Ready(());
        }
        // Register even after a stop request, because the queued commands may still be dropped.
        state.task = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Whether its owner has asked the actor to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.lock().control == Control::Stop
    }

    /// Whether the next incarnation has been started with its own mailbox.
    pub(crate) fn is_replaced(&self) -> bool {
        self.lock().is_replaced
    }

    /// Whether a claim was granted in this generation.
    pub(crate) fn has_claimed(&self) -> bool {
        self.lock().claim_state.epoch.is_some()
    }

    /// Returns the writer id to claim with and, for a conditional claim, the epoch that the journal must still have.
    pub(crate) fn claimant(&self, new_writer: impl FnOnce() -> WriterId) -> (WriterId, Option<WriterEpoch>) {
        let mut state = self.lock();
        let epoch = state.claim_state.epoch;
        (state.claim_state.writer.get_or_insert_with(new_writer).clone(), epoch)
    }

    /// Records a granted claim. Returns `false` if the next incarnation has already been started, in which case the claim is its.
    pub(crate) fn set_claimed(&self, epoch: WriterEpoch) -> bool {
        let mut state = self.lock();
        if !state.is_replaced {
            state.claim_state = ClaimState { writer: None, epoch: Some(epoch) };
        }
        !state.is_replaced
    }

    /// Passivates the actor, or stops it permanently with `reason` if it was asked to stop. Returns `false` if commands have
    /// arrived, in which case it must keep running.
    pub(crate) fn passivate(&self, reason: StopReason) -> bool {
        let mut state = self.lock();
        if !state.queue.is_empty() || !state.returned.is_empty() {
            return false;
        }
        // Checked under the same lock as `request`, so a later stop request finds the actor passivated.
        let stops = state.control == Control::Stop;
        state.lifecycle = if stops { Lifecycle::Stopped(reason) } else { Lifecycle::Passivated };
        state.control = Control::None;
        state.task = None;
        drop(state);
        if stops {
            self.changed.notify_waiters();
        }
        true
    }

    /// Whether the actor can be restarted after passivation.
    pub(crate) fn can_passivate(&self) -> bool {
        self.starter.is_some()
    }

    /// Records whether the actor has unconfirmed deliveries.
    pub(crate) fn set_has_unconfirmed(&self, has_unconfirmed: bool) {
        self.has_unconfirmed.store(has_unconfirmed, Ordering::Relaxed);
    }

    /// Whether this is an entity with unconfirmed deliveries, for which nothing would wake it. `false` if it was asked to stop.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.can_passivate() && self.has_unconfirmed.load(Ordering::Relaxed) && !self.is_stopping()
    }

    /// Whether nothing could restart the actor if it stopped, and it was not asked to stop.
    pub(crate) fn is_without_starter(&self) -> bool {
        !self.can_passivate() && !self.is_stopping()
    }

    /// Drops all queued commands, which fails their asks, and wakes a task waiting in
    /// [`poll_drained`](Self::poll_drained).
    pub(crate) fn clear(&self) {
        let (returned, queue, task) = {
            let mut state = self.lock();
            (std::mem::take(&mut state.returned), std::mem::take(&mut state.queue), state.task.take())
        };
        if let Some(task) = task {
            task.wake();
        }
        drop(returned);
        self.capacity.add_permits(queue.len());
    }

    /// Stops the actor permanently: drops the queued commands and refuses new ones.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.capacity.close();
        self.lock().lifecycle = Lifecycle::Stopped(reason);
        // A command's destructor may panic.
        let cleared = std::panic::catch_unwind(AssertUnwindSafe(|| self.clear()));
        self.changed.notify_waiters();
        cleared.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }

    /// Waits until the actor has stopped permanently.
    pub(crate) async fn stopped(&self) -> StopReason {
        self.wait_for(Self::stop_reason).await
    }

    /// Records that an incarnation has recovered.
    pub(crate) fn set_recovered(&self) {
        self.lock().has_recovered = true;
        self.changed.notify_waiters();
    }

    /// Waits until an incarnation has recovered or the actor has stopped permanently.
    pub(crate) async fn recovered(&self) -> Result<(), StopReason> {
        self.wait_for(|mailbox| {
            // Read in this order, so that an actor that recovers and stops between the two reads counts as recovered.
            let reason = mailbox.stop_reason();
            if mailbox.lock().has_recovered { Some(Ok(())) } else { reason.map(Err) }
        })
        .await
    }

    async fn wait_for<T>(&self, check: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check(self) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        match &self.lock().lifecycle {
            Lifecycle::Stopped(reason) => Some(reason.clone()),
            Lifecycle::Passivated | Lifecycle::Active => None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<C>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts how often an actor is started.
    #[derive(Default)]
    struct Starts(Mutex<u32>);

    impl Starter<&'static str> for Starts {
        fn start_passivated(&self, _: Arc<Mailbox<&'static str>>) {
            *self.0.lock().unwrap() += 1;
        }
    }

    fn woken() -> Arc<Mailbox<&'static str>> {
        let id = PersistenceId::new("actor").unwrap();
        let mailbox = Arc::new(Mailbox::passivated(id, MailboxBound::waiting(2), Arc::new(Starts::default())));
        mailbox.try_push("first").unwrap();
        mailbox
    }

    fn take(mailbox: &Mailbox<&'static str>) -> Option<&'static str> {
        match mailbox.poll_take(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Taken::Command(queued)) => Some(queued.command),
            Poll::Ready(Taken::Control(_)) | Poll::Pending => None,
        }
    }

    #[tokio::test]
    async fn stop_requested_before_passivation_is_not_lost() {
        let mailbox = woken();
        take(&mailbox);
        mailbox.request(Control::Stop);
        let waits = tokio::spawn({
            let mailbox = mailbox.clone();
            async move { mailbox.stopped().await }
        });
        tokio::task::yield_now().await;
        assert!(mailbox.passivate(StopReason::Superseded));
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Superseded));
        assert_eq!(waits.await.unwrap(), StopReason::Superseded);
        assert_eq!(mailbox.try_push("late"), Err(TellError::Stopped("late")));
    }

    #[tokio::test]
    async fn recovered_returns_ok_or_the_earlier_stop_reason() {
        for (recovers, expected) in [(true, Ok(())), (false, Err(StopReason::Superseded))] {
            let mailbox = woken();
            let mut waiting = std::pin::pin!(mailbox.recovered());
            assert!(futures::poll!(&mut waiting).is_pending());
            if recovers {
                mailbox.set_recovered();
            }
            mailbox.stop(StopReason::Superseded);
            assert_eq!(waiting.await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_task_is_woken_when_mailbox_is_cleared() {
        let mailbox = woken();
        mailbox.request(Control::Stop);
        let of_task = mailbox.clone();
        let waits = tokio::spawn(std::future::poll_fn(move |cx| of_task.poll_drained(cx)));
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        mailbox.clear();
        tokio::time::timeout(std::time::Duration::from_secs(1), waits).await.expect("the task is woken").unwrap();
    }

    #[test]
    fn returned_queue_is_freed_once_drained() {
        let mailbox = woken();
        mailbox.requeue(["stashed"; 100]);
        assert_eq!(std::iter::from_fn(|| take(&mailbox)).count(), 101);
        assert_eq!(mailbox.lock().returned.capacity(), 0);
    }

    #[test]
    fn passivated_actor_stops_immediately() {
        let mailbox = woken();
        take(&mailbox);
        assert!(mailbox.passivate(StopReason::Superseded));
        assert_eq!(mailbox.stop_reason(), None);
        mailbox.request(Control::Stop);
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Done));
    }

    #[test]
    fn stopping_actor_keeps_running_while_commands_are_queued() {
        let mailbox = woken();
        mailbox.request(Control::Stop);
        assert!(!mailbox.passivate(StopReason::Done));
        assert_eq!(mailbox.stop_reason(), None);
        assert_eq!(take(&mailbox), Some("first"));
        assert!(mailbox.passivate(StopReason::Done));
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Done));
    }
}
