//! Commands that an incarnation sends itself later. They are no tasks and in no mailbox: so they end with it, and one that is cancelled
//! never comes, however long it was due.
//!
//! Invariants
//! - A key has one timer at most.
//! - Timers come in the order in which they are due; after each the mailbox has its turn.

use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_client::LazyTimer;
use tokio::time::Instant;

/// When a timer is due, and the how manieth it is of its incarnation.
type Turn = (Instant, u64);

/// See the module. It takes memory from the first timer on.
pub(crate) struct Timers<C>(Option<Box<Started<C>>>);

struct Started<C> {
    by_turn: BTreeMap<Turn, (String, C)>,
    by_key: BTreeMap<String, Turn>,
    count: u64,
    next: LazyTimer,
    /// Whether one came at the last look.
    has_come: bool,
}

impl<C> Timers<C> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    /// In the place of the one with this key. One that no clock comes to is not kept.
    pub(crate) fn start(&mut self, key: String, delay: Duration, command: C) {
        self.cancel(&key);
        let Some(due) = Instant::now().checked_add(delay) else { return };
        let started = self.0.get_or_insert_with(|| {
            let (by_turn, by_key) = (BTreeMap::new(), BTreeMap::new());
            Box::new(Started { by_turn, by_key, count: 0, next: LazyTimer::default(), has_come: false })
        });
        started.count += 1;
        started.by_key.insert(key.clone(), (due, started.count));
        started.by_turn.insert((due, started.count), (key, command));
    }

    /// Gives the command that does not come now.
    pub(crate) fn cancel(&mut self, key: &str) -> Option<C> {
        let started = self.0.as_mut()?;
        let turn = started.by_key.remove(key)?;
        started.by_turn.remove(&turn).map(|(_, command)| command)
    }

    pub(crate) fn is_active(&self, key: &str) -> bool {
        self.0.as_ref().is_some_and(|started| started.by_key.contains_key(key))
    }

    /// The command of the next one that is due.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<C> {
        let Some(started) = &mut self.0 else { return Poll::Pending };
        let has_come = std::mem::take(&mut started.has_come);
        let Some(first) = started.by_turn.first_entry() else { return Poll::Pending };
        ready!(started.next.poll_until(first.key().0, cx));
        if has_come {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (key, command) = first.remove();
        started.by_key.remove(&key);
        started.has_come = true;
        Poll::Ready(command)
    }
}
