//! Commands that an incarnation sends itself later. They are no tasks and in no mailbox: so they end with it, and one that is cancelled
//! never comes, however long it was due.
//!
//! Invariants
//! - A key has one timer at most.
//! - Timers come in the order in which they are due, behind the commands that wait when the actor finds them due, and before later ones.
//! - One that repeats is due again a delay after it has come: a busy actor finds one command of it, however long it was busy.
//! - None comes to an actor that was asked to stop.

use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_client::LazyTimer;
use tokio::time::Instant;

/// When a timer is due, and the how manieth it is of its incarnation.
type Turn = (Instant, u64);

/// What comes when a timer is due.
pub(crate) enum Timer<C> {
    Once(C),
    Repeated { delay: Duration, command: Box<dyn FnMut() -> C + Send> },
}

/// See the module. It takes memory from the first timer on.
pub(crate) struct Timers<C>(Option<Box<Started<C>>>);

struct Started<C> {
    by_turn: BTreeMap<Turn, (String, Timer<C>)>,
    by_key: BTreeMap<String, Turn>,
    count: u64,
    next: LazyTimer,
    /// Those up to this turn were found due, behind so many commands.
    found: Option<(Turn, usize)>,
}

impl<C> Timers<C> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    /// In the place of the one with this key. One that no clock comes to is not kept.
    pub(crate) fn start(&mut self, key: String, delay: Duration, timer: Timer<C>) {
        self.cancel(&key);
        let Some(due) = Instant::now().checked_add(delay) else { return };
        let started = self.0.get_or_insert_with(|| {
            let (by_turn, by_key) = (BTreeMap::new(), BTreeMap::new());
            Box::new(Started { by_turn, by_key, count: 0, next: LazyTimer::default(), found: None })
        });
        started.count += 1;
        started.by_key.insert(key.clone(), (due, started.count));
        started.by_turn.insert((due, started.count), (key, timer));
    }

    /// Gives the one that does not come now.
    pub(crate) fn cancel(&mut self, key: &str) -> Option<Timer<C>> {
        let started = self.0.as_mut()?;
        let turn = started.by_key.remove(key)?;
        started.by_turn.remove(&turn).map(|(_, timer)| timer)
    }

    /// The command of a timer, due or not; one that repeats begins anew.
    pub(crate) fn run_out(&mut self, key: String) -> Option<C> {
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

    /// The command of the next one, if it is its turn; else whoever asks takes a command that waits. `waiting` tells how many do; none if
    /// the actor was asked to stop.
    pub(crate) fn poll(&mut self, waiting: impl FnOnce() -> Option<usize>, cx: &mut Context<'_>) -> Poll<C> {
        let Some(started) = &mut self.0 else { return Poll::Pending };
        let Some(first) = started.by_turn.first_entry() else { return Poll::Pending };
        // The runtime's timer may lag behind the clock: a command, or a request to rest, would overtake one that is due.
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
        Poll::Ready(self.run_out(key).expect("each turn has its key"))
    }
}
