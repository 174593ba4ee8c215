//! Actor timers. They are neither tasks nor mailbox entries, so they end with the incarnation, and a canceled timer never fires
//! even if it was already due.
//!
//! Invariants
//! - A key has at most one timer.
//! - Timers fire in due order, after the commands that were queued when the actor found them due, and before later commands.
//! - A repeating timer is due again one delay after it fired, so at most one of its commands is pending however long the actor is
//!   busy.
//! - No timer fires after the actor was asked to stop.

use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_client::internals::LazyTimer;
use tokio::time::Instant;

/// A timer's due time, and its start order to break ties.
type Slot = (Instant, u64);

/// The command of a timer.
pub(crate) enum Timer<C> {
    Once(C),
    Repeated { delay: Duration, command: Box<dyn FnMut() -> C + Send> },
}

/// The timers of an incarnation. Allocated when the first one starts.
pub(crate) struct Timers<C>(Option<Box<Started<C>>>);

struct Started<C> {
    by_slot: BTreeMap<Slot, (String, Timer<C>)>,
    by_key: BTreeMap<String, Slot>,
    count: u64,
    next: LazyTimer,
    /// Timers up to this slot were found due, with this many commands queued ahead of them.
    found: Option<(Slot, usize)>,
}

impl<C> Timers<C> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    /// Starts a timer, replacing any with this key. A timer whose due time overflows `Instant` is dropped.
    pub(crate) fn start(&mut self, key: String, delay: Duration, timer: Timer<C>) {
        self.cancel(&key);
        let Some(due) = Instant::now().checked_add(delay) else { return };
        let started = self.0.get_or_insert_with(|| {
            let (by_slot, by_key) = (BTreeMap::new(), BTreeMap::new());
            Box::new(Started { by_slot, by_key, count: 0, next: LazyTimer::default(), found: None })
        });
        started.count += 1;
        started.by_key.insert(key.clone(), (due, started.count));
        started.by_slot.insert((due, started.count), (key, timer));
    }

    /// Removes and returns the timer with this key.
    pub(crate) fn cancel(&mut self, key: &str) -> Option<Timer<C>> {
        let started = self.0.as_mut()?;
        let slot = started.by_key.remove(key)?;
        started.by_slot.remove(&slot).map(|(_, timer)| timer)
    }

    /// Returns a timer's command whether or not it is due, and restarts a repeating timer.
    pub(crate) fn fire(&mut self, key: String) -> Option<C> {
        Some(match self.cancel(&key)? {
            Timer::Once(command) => command,
            Timer::Repeated { delay, mut command } => {
                let next = command();
                self.start(key, delay, Timer::Repeated { delay, command });
                next
            }
        })
    }

    pub(crate) fn is_active(&self, key: &str) -> bool {
        self.0.as_ref().is_some_and(|started| started.by_key.contains_key(key))
    }

    /// Returns the command of the next due timer. If queued commands come first, returns `Pending`, and the caller takes one.
    /// `waiting` returns the queue length, or `None` if the actor was asked to stop.
    pub(crate) fn poll(&mut self, waiting: impl FnOnce() -> Option<usize>, cx: &mut Context<'_>) -> Poll<C> {
        let Some(started) = &mut self.0 else { return Poll::Pending };
        let Some(first) = started.by_slot.first_entry() else { return Poll::Pending };
        // Check the clock first: the runtime's timer may lag, and a command or passivation request would overtake a due timer.
        if first.key().0 > Instant::now() {
            ready!(started.next.poll_until(first.key().0, cx));
        }
        let Some(waiting) = waiting() else { return Poll::Pending };
        let found = started.found.filter(|(last, _)| first.key() <= last);
        let (_, ahead) = started.found.insert(found.unwrap_or_else(|| ((Instant::now(), started.count), waiting)));
        if let Some(left) = waiting.min(*ahead).checked_sub(1) {
            *ahead = left;
            return Poll::Pending;
        }
        let key = first.get().0.clone();
        Poll::Ready(self.fire(key).expect("each slot has a key"))
    }
}
