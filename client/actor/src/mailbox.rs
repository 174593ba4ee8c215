//! The commands that wait for an actor: they outlive its incarnations, so that none is lost when it stops for a while. So does what one
//! incarnation leaves to the next.
//!
//! Invariants
//! - A command is in the mailbox from the moment that `push` succeeds until the actor takes it, or the actor is stopped for good.
//! - At most so many wait as the mailbox has room for; whoever sends more waits, or is refused.
//! - An actor goes to rest only while its mailbox is empty; the next command wakes it.
//! - Nobody rests who was asked to stop: one that would is stopped for good.
//! - Who comes back by itself claims the journal only from its own last incarnation, once it has had it; who is woken by a command of
//!   somebody else, from anybody.
//! - What an actor has piped to itself does not wake it once it has stopped itself, or was given up; what it has stashed is a command as any.
//! - Of two incarnations that claim under one name the earlier one goes no further than that.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use cairn_client::{PersistenceId, WriterEpoch, WriterId};
use cairn_machine::prefetch;
use tokio::sync::{Notify, Semaphore};

use crate::actor_ref::{StopReason, TellError};
use crate::kind::MailboxOverflow;

/// A queue that held more than so many gives its memory back when it is empty.
const QUEUE_KEPT: usize = 16;

/// Takes the first of a queue; with the last one goes the memory of a queue that was long.
#[inline]
pub(crate) fn take_first<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let first = queue.pop_front()?;
    if queue.is_empty() && queue.capacity() > QUEUE_KEPT {
        *queue = VecDeque::new();
    }
    Some(first)
}

/// Starts the actor of a mailbox that is at rest.
pub(crate) trait Starter<C>: Send + Sync {
    fn start_rested(&self, mailbox: Arc<Mailbox<C>>);
}

pub(crate) struct Mailbox<C> {
    persistence_id: PersistenceId,
    state: Mutex<State<C>>,
    room: Semaphore,
    overflow: MailboxOverflow,
    /// Whether messages of the actor wait for confirmation, or may be among what it was writing, as its last incarnation had it: outlives
    /// that, as the commands do.
    owes: AtomicBool,
    /// Tells that the actor has recovered, or is stopped for good.
    changed: Notify,
    /// Starts the actor when a command comes while it rests; none for an actor that starts once.
    starter: Option<Arc<dyn Starter<C>>>,
}

struct State<C> {
    /// Before all others: what an earlier incarnation had stashed.
    returned: VecDeque<C>,
    queue: VecDeque<Queued<C>>,
    life: Life,
    /// The actor's task, waiting for a command.
    task: Option<Waker>,
    asked: Asked,
    succession: Succession,
    run: Run,
    /// Whether the next incarnation has been started, with a mailbox of its own.
    is_replaced: bool,
    /// Whether any incarnation has.
    has_recovered: bool,
}

pub(crate) struct Queued<C> {
    pub(crate) command: C,
    /// Whether it is for the present run alone.
    pub(crate) is_piped: bool,
}

/// Counts how often an actor has stopped itself or was given up. Restarts and passivations are within one run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run(u32);

/// What the next incarnation claims the journal with; nothing if it is the first, or was woken.
#[derive(Clone, Default)]
struct Succession {
    /// The name of the last one, if it does not know whether it has claimed: under the same name the next one is not taken for another.
    writer: Option<WriterId>,
    /// The last epoch that one of them is known to have had.
    epoch: Option<WriterEpoch>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Life {
    Resting,
    Active,
    Stopped(StopReason),
}

/// How many commands may wait, and what becomes of one more.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MailboxBound {
    pub(crate) room: usize,
    pub(crate) overflow: MailboxOverflow,
}

impl MailboxBound {
    /// So many may wait, and who sends one more waits, too.
    pub(crate) const fn waiting(room: usize) -> Self {
        Self { room, overflow: MailboxOverflow::Wait }
    }
}

/// What its owner asked the actor to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Asked {
    /// To go on.
    Nothing,
    /// To rest as soon as nothing is left to do.
    Rest,
    /// To stop as soon as nothing is left to do; nothing new is taken.
    Stop,
}

/// What the actor finds in its mailbox.
pub(crate) enum Taken<C> {
    Command(C),
    /// There is nothing to do, and this is asked for.
    Asked(Asked),
}

impl<C> Mailbox<C> {
    /// A mailbox whose actor runs already.
    pub(crate) fn active(persistence_id: PersistenceId, bound: MailboxBound) -> Self {
        Self::new(persistence_id, bound, Life::Active, None)
    }

    /// That of an actor which is started again. The last incarnation may still run, if it was killed.
    pub(crate) fn after(last: &Self, bound: MailboxBound, new_writer: impl FnOnce() -> WriterId) -> Self {
        let succession = {
            let mut last = last.lock();
            last.is_replaced = true;
            // If it has not claimed yet it may do so at any time: under the name of both, so that it fences nobody.
            last.succession.writer.get_or_insert_with(new_writer);
            last.succession.clone()
        };
        let mailbox = Self::active(last.persistence_id.clone(), bound);
        mailbox.lock().succession = succession;
        mailbox
    }

    /// A mailbox whose actor starts with the first command.
    pub(crate) fn resting(persistence_id: PersistenceId, bound: MailboxBound, starter: Arc<dyn Starter<C>>) -> Self {
        Self::new(persistence_id, bound, Life::Resting, Some(starter))
    }

    fn new(persistence_id: PersistenceId, bound: MailboxBound, life: Life, starter: Option<Arc<dyn Starter<C>>>) -> Self {
        let (returned, queue) = (VecDeque::new(), VecDeque::new());
        let (asked, succession) = (Asked::Nothing, Succession::default());
        let state =
            State { returned, queue, life, task: None, asked, succession, run: Run(0), is_replaced: false, has_recovered: false };
        Self {
            persistence_id,
            state: Mutex::new(state),
            room: Semaphore::new(bound.room.clamp(1, Semaphore::MAX_PERMITS)),
            overflow: bound.overflow,
            owes: AtomicBool::new(false),
            changed: Notify::new(),
            starter,
        }
    }

    pub(crate) fn persistence_id(&self) -> &PersistenceId {
        &self.persistence_id
    }

    /// Puts a command at the end as soon as there is room, or only if there is, as its kind has it.
    pub(crate) async fn push(self: &Arc<Self>, command: C) -> Result<(), TellError<C>> {
        if self.overflow == MailboxOverflow::Refuse { self.try_push(command) } else { self.push_waiting(command, None).await }
    }

    /// Puts a command at the end as soon as there is room, whatever its kind has; one for a run only while that lasts.
    pub(crate) async fn push_waiting(self: &Arc<Self>, command: C, run: Option<Run>) -> Result<(), TellError<C>> {
        match self.room.acquire().await {
            Ok(permit) => permit.forget(),
            Err(_) => return Err(TellError::Stopped(command)),
        }
        self.put(command, run)
    }

    /// Puts a command at the end if there is room.
    pub(crate) fn try_push(self: &Arc<Self>, command: C) -> Result<(), TellError<C>> {
        match self.room.try_acquire() {
            Ok(permit) => permit.forget(),
            Err(tokio::sync::TryAcquireError::NoPermits) => return Err(TellError::Full(command)),
            Err(tokio::sync::TryAcquireError::Closed) => return Err(TellError::Stopped(command)),
        }
        self.put(command, None)
    }

    fn put(self: &Arc<Self>, command: C, run: Option<Run>) -> Result<(), TellError<C>> {
        let (task, starts) = {
            let mut state = self.lock();
            if matches!(state.life, Life::Stopped(_)) || state.asked == Asked::Stop || run.is_some_and(|run| run != state.run) {
                drop(state);
                self.room.add_permits(1);
                return Err(TellError::Stopped(command));
            }
            state.queue.push_back(Queued { command, is_piped: run.is_some() });
            let starts = state.life == Life::Resting;
            if starts {
                state.life = Life::Active;
                if run.is_none() {
                    state.succession = Succession::default();
                }
            }
            (state.task.take(), starts)
        };
        if let Some(task) = task {
            task.wake();
        }
        if starts && let Some(starter) = &self.starter {
            starter.start_rested(self.clone());
        }
        Ok(())
    }

    /// The present run.
    pub(crate) fn run(&self) -> Run {
        self.lock().run
    }

    /// Drops what is for the present run, and takes no more of it. The next one claims the journal from anybody.
    pub(crate) fn end_run(&self) {
        let mut state = self.lock();
        state.run = Run(state.run.0.wrapping_add(1));
        state.succession = Succession::default();
        let (piped, others) = state.queue.drain(..).partition(|queued| queued.is_piped);
        state.queue = others;
        drop(state);
        self.room.add_permits(piped.len());
    }

    /// Asks for the memory that taking the next command needs.
    pub(crate) fn prefetch(&self) {
        prefetch(self);
        self.lock().queue.front().into_iter().for_each(prefetch);
    }

    /// The next command, or what is asked for when there is none.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>) -> Poll<Taken<Queued<C>>> {
        let mut state = self.lock();
        if let Some(command) = take_first(&mut state.returned) {
            return Poll::Ready(Taken::Command(Queued { command, is_piped: false }));
        }
        if let Some(queued) = take_first(&mut state.queue) {
            drop(state);
            self.room.add_permits(1);
            return Poll::Ready(Taken::Command(queued));
        }
        // Also where something is asked for: whoever is busy comes back, and is woken by a command before that.
        if !state.task.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            state.task = Some(cx.waker().clone());
        }
        if state.asked == Asked::Nothing { Poll::Pending } else { Poll::Ready(Taken::Asked(state.asked)) }
    }

    /// How many commands wait; none if no more are taken, as the actor was asked to stop.
    pub(crate) fn waiting_count(&self) -> Option<usize> {
        let state = self.lock();
        (state.asked != Asked::Stop).then(|| state.returned.len() + state.queue.len())
    }

    /// Gives memory back that is kept for commands that may come.
    pub(crate) fn release(&self) {
        let mut state = self.lock();
        if state.queue.is_empty() {
            state.queue = VecDeque::new();
        }
    }

    /// Puts commands back in front of all others: they had been taken, and their room was given back.
    pub(crate) fn give_back(&self, commands: impl IntoIterator<Item = C>) {
        let mut state = self.lock();
        let mut commands: VecDeque<C> = commands.into_iter().collect();
        commands.append(&mut state.returned);
        state.returned = commands;
    }

    /// Asks the actor to rest or to stop when nothing is left to do. One at rest has nothing to do.
    pub(crate) fn ask(&self, asked: Asked) {
        if asked == Asked::Stop {
            self.room.close();
        }
        let (task, ends) = {
            let mut state = self.lock();
            match state.life {
                Life::Active => state.asked = state.asked.max(asked),
                Life::Resting if asked == Asked::Stop => state.life = Life::Stopped(StopReason::Done),
                Life::Resting | Life::Stopped(_) => {}
            }
            (state.task.take(), matches!(state.life, Life::Stopped(_)))
        };
        if let Some(task) = task {
            task.wake();
        }
        if ends {
            self.changed.notify_waiters();
        }
    }

    /// Ready when its owner has asked the actor to stop, whatever waits.
    pub(crate) fn poll_stop(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.asked == Asked::Stop {
            return Poll::Ready(());
        }
        state.task = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Ready when its owner has asked the actor to stop, and no command waits: none comes then any more.
    pub(crate) fn poll_nothing_left(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.asked == Asked::Stop && state.queue.is_empty() && state.returned.is_empty() {
            return Poll::Ready(());
        }
        // Also behind a stop: what waits may yet be dropped.
        state.task = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Whether its owner has asked the actor to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.lock().asked == Asked::Stop
    }

    /// Whether the next incarnation has been started, with a mailbox of its own.
    pub(crate) fn is_replaced(&self) -> bool {
        self.lock().is_replaced
    }

    /// Whether a claim was granted in this run.
    pub(crate) fn has_had_journal(&self) -> bool {
        self.lock().succession.epoch.is_some()
    }

    /// In whose name an incarnation claims the journal, and after which epoch alone; none if it takes the journal from anybody.
    pub(crate) fn claimant(&self, new_writer: impl FnOnce() -> WriterId) -> (WriterId, Option<WriterEpoch>) {
        let mut state = self.lock();
        let epoch = state.succession.epoch;
        (state.succession.writer.get_or_insert_with(new_writer).clone(), epoch)
    }

    /// An incarnation has claimed the journal, and knows its epoch. False if the next one was started before: then the claim is that one's.
    pub(crate) fn set_claimed(&self, epoch: WriterEpoch) -> bool {
        let mut state = self.lock();
        if !state.is_replaced {
            state.succession = Succession { writer: None, epoch: Some(epoch) };
        }
        !state.is_replaced
    }

    /// Lets the actor rest; if its owner has asked it to stop, it is stopped for good, for this reason. False if commands have come
    /// meanwhile: then it must go on.
    pub(crate) fn rest(&self, reason: StopReason) -> bool {
        let mut state = self.lock();
        if !state.queue.is_empty() || !state.returned.is_empty() {
            return false;
        }
        // Under the same lock as the question: whoever asks later finds it at rest.
        let stops = state.asked == Asked::Stop;
        state.life = if stops { Life::Stopped(reason) } else { Life::Resting };
        state.asked = Asked::Nothing;
        state.task = None;
        drop(state);
        if stops {
            self.changed.notify_waiters();
        }
        true
    }

    /// Whether the actor could be woken again.
    pub(crate) fn can_rest(&self) -> bool {
        self.starter.is_some()
    }

    /// Notes whether messages of the actor wait for confirmation.
    pub(crate) fn set_owes(&self, owes: bool) {
        self.owes.store(owes, Ordering::Relaxed);
    }

    /// Whether messages of the actor wait for confirmation, for which nobody would wake it; not if its owner has asked it to stop.
    pub(crate) fn owes(&self) -> bool {
        self.can_rest() && self.owes.load(Ordering::Relaxed) && !self.is_stopping()
    }

    /// Whether nobody could start the actor again if it stopped, and its owner has not asked it to.
    pub(crate) fn is_without_starter(&self) -> bool {
        !self.can_rest() && !self.is_stopping()
    }

    /// Drops all commands that wait: those who asked are told so, and so is a task that waits until [nothing is left](Self::poll_nothing_left).
    pub(crate) fn clear(&self) {
        let (returned, queue, task) = {
            let mut state = self.lock();
            (std::mem::take(&mut state.returned), std::mem::take(&mut state.queue), state.task.take())
        };
        if let Some(task) = task {
            task.wake();
        }
        drop(returned);
        self.room.add_permits(queue.len());
    }

    /// Ends it for good: all commands that wait are dropped, and nothing more is taken.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.room.close();
        self.lock().life = Life::Stopped(reason);
        // A command may panic as it is dropped.
        let cleared = std::panic::catch_unwind(AssertUnwindSafe(|| self.clear()));
        self.changed.notify_waiters();
        cleared.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }

    /// Waits until it is stopped for good.
    pub(crate) async fn stopped(&self) -> StopReason {
        self.wait_for(Self::stop_reason).await
    }

    /// An incarnation has recovered.
    pub(crate) fn set_recovered(&self) {
        self.lock().has_recovered = true;
        self.changed.notify_waiters();
    }

    /// Waits until an incarnation has recovered, or none will.
    pub(crate) async fn recovered(&self) -> Result<(), StopReason> {
        self.wait_for(|mailbox| {
            // In this order: one that recovers and stops between the two looks has recovered.
            let reason = mailbox.stop_reason();
            if mailbox.lock().has_recovered { Some(Ok(())) } else { reason.map(Err) }
        })
        .await
    }

    async fn wait_for<T>(&self, look: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = look(self) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        match &self.lock().life {
            Life::Stopped(reason) => Some(reason.clone()),
            Life::Resting | Life::Active => None,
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
        fn start_rested(&self, _: Arc<Mailbox<&'static str>>) {
            *self.0.lock().unwrap() += 1;
        }
    }

    fn woken() -> Arc<Mailbox<&'static str>> {
        let id = PersistenceId::new("actor").unwrap();
        let mailbox = Arc::new(Mailbox::resting(id, MailboxBound::waiting(2), Arc::new(Starts::default())));
        mailbox.try_push("first").unwrap();
        mailbox
    }

    fn take(mailbox: &Mailbox<&'static str>) -> Option<&'static str> {
        match mailbox.poll_take(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Taken::Command(queued)) => Some(queued.command),
            Poll::Ready(Taken::Asked(_)) | Poll::Pending => None,
        }
    }

    #[tokio::test]
    async fn stop_that_is_asked_for_before_an_actor_rests_is_not_lost() {
        let mailbox = woken();
        take(&mailbox);
        mailbox.ask(Asked::Stop);
        let waits = tokio::spawn({
            let mailbox = mailbox.clone();
            async move { mailbox.stopped().await }
        });
        tokio::task::yield_now().await;
        assert!(mailbox.rest(StopReason::Superseded));
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Superseded));
        assert_eq!(waits.await.unwrap(), StopReason::Superseded);
        assert_eq!(mailbox.try_push("late"), Err(TellError::Stopped("late")));
    }

    #[tokio::test]
    async fn who_waits_for_a_recovery_hears_of_it_or_of_the_stop_that_came_first() {
        for (recovers, heard) in [(true, Ok(())), (false, Err(StopReason::Superseded))] {
            let mailbox = woken();
            let mut waiting = std::pin::pin!(mailbox.recovered());
            assert!(futures::poll!(&mut waiting).is_pending());
            if recovers {
                mailbox.set_recovered();
            }
            mailbox.stop(StopReason::Superseded);
            assert_eq!(waiting.await, heard);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn task_that_is_to_stop_hears_when_what_waits_is_dropped() {
        let mailbox = woken();
        mailbox.ask(Asked::Stop);
        let of_task = mailbox.clone();
        let waits = tokio::spawn(std::future::poll_fn(move |cx| of_task.poll_nothing_left(cx)));
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        mailbox.clear();
        tokio::time::timeout(std::time::Duration::from_secs(1), waits).await.expect("it is woken").unwrap();
    }

    #[test]
    fn many_commands_that_were_given_back_take_no_memory_once_they_are_taken_again() {
        let mailbox = woken();
        mailbox.give_back(["stashed"; 100]);
        assert_eq!(std::iter::from_fn(|| take(&mailbox)).count(), 101);
        assert_eq!(mailbox.lock().returned.capacity(), 0);
    }

    #[test]
    fn stop_of_an_actor_at_rest_is_at_once() {
        let mailbox = woken();
        take(&mailbox);
        assert!(mailbox.rest(StopReason::Superseded));
        assert_eq!(mailbox.stop_reason(), None);
        mailbox.ask(Asked::Stop);
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Done));
    }

    #[test]
    fn actor_that_was_asked_to_stop_goes_on_while_commands_wait() {
        let mailbox = woken();
        mailbox.ask(Asked::Stop);
        assert!(!mailbox.rest(StopReason::Done));
        assert_eq!(mailbox.stop_reason(), None);
        assert_eq!(take(&mailbox), Some("first"));
        assert!(mailbox.rest(StopReason::Done));
        assert_eq!(mailbox.stop_reason(), Some(StopReason::Done));
    }
}
