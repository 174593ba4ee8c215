//! The stash: commands that the actor has deferred. They return to the mailbox when the incarnation ends.
//!
//! Invariants
//! - Commands are unstashed in the order in which they were stashed.
//! - An unstashed command is merged by original arrival order with those unstashed earlier and not yet handled.
//! - Outbox notifications are dropped with the incarnation unless they are stashed, because the next incarnation has its own
//!   outbox.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::mailbox::{Mailbox, Queued, Taken, take_first};
use crate::timers::Timers;

/// A command's arrival index within an incarnation, starting at 1.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival(u64);

/// An unstashed command or outbox notification, which is handled before the mailbox.
struct FrontEntry<C> {
    arrival: Arrival,
    command: C,
    is_from_outbox: bool,
}

/// Commands that have left the mailbox but are still to be handled.
pub(crate) struct Stashed<C> {
    /// Sorted by arrival.
    front: VecDeque<FrontEntry<C>>,
    deferred: VecDeque<(Arrival, C)>,
    newest: Arrival,
    /// The arrival of the last handled command. A stashed command gets this index or a later one.
    handled: Arrival,
}

impl<C> Stashed<C> {
    pub(crate) fn new() -> Self {
        Self { front: VecDeque::new(), deferred: VecDeque::new(), newest: Arrival::default(), handled: Arrival::default() }
    }

    pub(crate) fn stashed_count(&self) -> usize {
        self.deferred.len()
    }

    pub(crate) fn stash(&mut self, command: C) {
        let arrival = self.deferred.back().map_or(self.handled, |(last, _)| self.handled.max(*last));
        self.deferred.push_back((arrival, command));
    }

    /// Unstashes the oldest `count` commands.
    pub(crate) fn unstash(&mut self, count: usize) {
        let mut coming = self.deferred.drain(..count.min(self.deferred.len())).peekable();
        // Merge by rotating the queue to each insertion point, which avoids shifting, and rotate back at the end. `ahead` counts
        // the entries not yet rotated.
        let mut ahead = self.front.len();
        let first_position = coming.peek().map_or(0, |(first, _)| self.front.partition_point(|other| other.arrival <= *first));
        self.front.rotate_left(first_position);
        ahead -= first_position;
        for (arrival, command) in coming {
            let passed = self.front.iter().take(ahead).take_while(|other| other.arrival <= arrival).count();
            self.front.rotate_left(passed);
            ahead -= passed;
            self.front.push_back(FrontEntry { arrival, command, is_from_outbox: false });
        }
        self.front.rotate_left(ahead);
        if self.deferred.is_empty() {
            self.deferred = VecDeque::new();
        }
    }

    /// Queues outbox notifications ahead of the mailbox.
    pub(crate) fn push_notifications(&mut self, commands: Vec<C>) {
        for command in commands {
            let arrival = self.arrive();
            self.front.push_back(FrontEntry { arrival, command, is_from_outbox: true });
        }
    }

    /// Takes the next unstashed command.
    pub(crate) fn take(&mut self) -> Option<C> {
        self.take_front().map(|entry| entry.command)
    }

    fn take_front(&mut self) -> Option<FrontEntry<C>> {
        take_first(&mut self.front).inspect(|entry| self.handled = entry.arrival)
    }

    /// Records that a new command is being handled.
    pub(crate) fn note_new(&mut self) {
        self.handled = self.arrive();
    }

    fn arrive(&mut self) -> Arrival {
        self.newest.0 += 1;
        self.newest
    }
}

/// The stash and the mailbox behind it.
pub(crate) struct Stash<C> {
    stashed: Stashed<C>,
    mailbox: Arc<Mailbox<C>>,
    /// The number of handled commands that came from the actor's own piped futures, timers or outbox, and were not stashed.
    own: u64,
    /// Whether the current command is one of those.
    handles_own: bool,
    taken: MailboxPosition,
}

/// The number of commands that an incarnation has taken from the mailbox.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MailboxPosition(u64);

impl<C> Stash<C> {
    pub(crate) fn new(mailbox: Arc<Mailbox<C>>) -> Self {
        Self { stashed: Stashed::new(), mailbox, own: 0, handles_own: false, taken: MailboxPosition::default() }
    }

    /// Stashes a command, or returns it if the stash is full.
    pub(crate) fn stash(&mut self, command: C, capacity: usize) -> Result<(), C> {
        if self.stashed.stashed_count() >= capacity {
            return Err(command);
        }
        self.own -= u64::from(std::mem::take(&mut self.handles_own));
        self.stashed.stash(command);
        Ok(())
    }

    /// See [`Stashed::unstash`].
    pub(crate) fn unstash(&mut self, count: usize) {
        self.stashed.unstash(count);
    }

    /// See [`Stashed::push_notifications`].
    pub(crate) fn push_notifications(&mut self, commands: Vec<C>) {
        self.stashed.push_notifications(commands);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stashed.front.is_empty() && self.stashed.deferred.is_empty()
    }

    /// The position after all currently queued commands, or `None` if the actor was asked to stop.
    pub(crate) fn end_position(&self) -> Option<MailboxPosition> {
        self.mailbox.waiting_count().map(|waiting| MailboxPosition(self.taken.0 + waiting as u64))
    }

    /// Whether all commands before a position, and all unstashed ones, have been taken.
    pub(crate) fn has_reached(&self, position: MailboxPosition) -> bool {
        self.taken >= position && self.stashed.front.is_empty()
    }

    /// Whether the incarnation has finished any external command. If not, everything that it received goes to the next one.
    pub(crate) fn has_finished_any(&self) -> bool {
        self.stashed.newest.0 - self.own > (self.stashed.front.len() + self.stashed.deferred.len()) as u64
    }

    /// Frees spare capacity.
    pub(crate) fn release(&mut self) {
        if self.stashed.front.is_empty() {
            self.stashed.front = VecDeque::new();
        }
        self.mailbox.release();
    }

    /// See [`Mailbox::prefetch`].
    pub(crate) fn prefetch(&self) {
        self.mailbox.prefetch();
    }

    /// Returns the next command or, if there is none, the pending lifecycle request.
    pub(crate) fn poll_take(&mut self, cx: &mut Context<'_>) -> Poll<Taken<C>> {
        self.poll_take_with_timers(&mut Timers::new(), cx)
    }

    /// Like `poll_take`, but also polls timers. Their commands follow unstashed ones, and count as piped.
    pub(crate) fn poll_take_with_timers(&mut self, timers: &mut Timers<C>, cx: &mut Context<'_>) -> Poll<Taken<C>> {
        if let Some(FrontEntry { command, is_from_outbox, .. }) = self.stashed.take_front() {
            self.note_handling(is_from_outbox);
            return Poll::Ready(Taken::Command(command));
        }
        let taken = match timers.poll(|| self.mailbox.waiting_count(), cx) {
            Poll::Ready(command) => Taken::Command(Queued { command, is_piped: true }),
            Poll::Pending => {
                let taken = ready!(self.mailbox.poll_take(cx));
                self.taken.0 += u64::from(matches!(taken, Taken::Command(_)));
                taken
            }
        };
        Poll::Ready(match taken {
            Taken::Command(Queued { command, is_piped }) => {
                self.stashed.note_new();
                self.note_handling(is_piped);
                Taken::Command(command)
            }
            Taken::Control(control) => Taken::Control(control),
        })
    }

    fn note_handling(&mut self, is_own: bool) {
        self.own += u64::from(is_own);
        self.handles_own = is_own;
    }
}

impl<C> Drop for Stash<C> {
    fn drop(&mut self) {
        self.stashed.front.retain(|entry| !entry.is_from_outbox);
        if !self.is_empty() {
            self.stashed.unstash(usize::MAX);
            self.mailbox.requeue(std::iter::from_fn(|| self.stashed.take()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unstash_merges_by_arrival_order() {
        // Each of five arrivals may be in the front queue, in the stash, or both.
        for (choice, count) in (0..1 << 10).flat_map(|choice| [0, 1, 2, usize::MAX].map(|count| (choice, count))) {
            let chosen = |side: u64| (0..5).filter(move |at| choice >> (5 * side + at) & 1 == 1).map(move |at| (at, side));
            let mut stashed = Stashed::new();
            stashed.front.extend(chosen(0).map(|command| FrontEntry {
                arrival: Arrival(command.0),
                command,
                is_from_outbox: false,
            }));
            stashed.deferred.extend(chosen(1).map(|command| (Arrival(command.0), command)));
            stashed.unstash(count);
            let mut expected = Vec::from_iter(chosen(0).chain(chosen(1).take(count)));
            expected.sort_unstable();
            assert_eq!(Vec::from_iter(std::iter::from_fn(|| stashed.take())), expected);
        }
    }

    #[test]
    fn stash_memory_is_freed_once_drained() {
        let mut stashed = Stashed::new();
        (0..100).for_each(|command| stashed.stash(command));
        stashed.unstash(usize::MAX);
        assert!(std::iter::from_fn(|| stashed.take()).eq(0..100));
        assert_eq!((stashed.front.capacity(), stashed.deferred.capacity()), (0, 0));
    }
}
