//! Saves of one journal's snapshots go one after the other, in the order of the calls: of several at one number the last one stays.
//!
//! Invariants
//! - Nobody waits for the saves of another journal.
//! - Nothing is kept of a journal without a save under way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_machine::PersistenceId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::Error;

/// The saves under way: for each journal the numbers of their places, in the order of the calls.
#[derive(Clone, Default)]
pub(crate) struct SaveOrder(Arc<Mutex<BTreeMap<PersistenceId, watch::Sender<BTreeSet<u64>>>>>);

/// A save's place in the queue of its journal, until it is dropped.
pub(crate) struct Place {
    order: SaveOrder,
    persistence_id: PersistenceId,
    number: u64,
    queue: watch::Receiver<BTreeSet<u64>>,
}

impl SaveOrder {
    /// A place behind all those that there are.
    pub(crate) fn place(&self, persistence_id: &PersistenceId) -> Place {
        let mut queues = self.lock();
        let queue = queues.entry(persistence_id.clone()).or_default();
        let number = queue.borrow().last().map_or(0, |last| last + 1);
        queue.send_modify(|numbers| _ = numbers.insert(number));
        Place { order: self.clone(), persistence_id: persistence_id.clone(), number, queue: queue.subscribe() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PersistenceId, watch::Sender<BTreeSet<u64>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    /// Waits until the saves before this one have ended.
    pub(crate) async fn turn(&mut self, deadline: Instant) -> Result<(), Error> {
        let is_first = self.queue.wait_for(|numbers| numbers.first() == Some(&self.number));
        let turn = tokio::time::timeout_at(deadline, is_first).await;
        turn.map(|first| drop(first.expect("a queue stays as long as there is a place in it"))).map_err(|_| Error::Unavailable {
            message: "other snapshots of the journal were on their way all the time".to_owned(),
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut queues = self.order.lock();
        let Some(queue) = queues.get(&self.persistence_id) else { return };
        queue.send_modify(|numbers| _ = numbers.remove(&self.number));
        let is_empty = queue.borrow().is_empty();
        if is_empty {
            queues.remove(&self.persistence_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_save_waits_for_those_of_its_own_journal_alone_and_leaves_nothing_behind() {
        let in_a_second = || Instant::now() + Duration::from_secs(1);
        let [account, other] = ["account", "other"].map(|id| PersistenceId::new(id).expect("not blank"));
        let order = SaveOrder::default();
        let [mut first, given_up, mut last, mut elsewhere] = [&account, &account, &account, &other].map(|id| order.place(id));
        assert!(first.turn(in_a_second()).await.is_ok() && elsewhere.turn(in_a_second()).await.is_ok());
        drop(given_up);
        assert!(matches!(last.turn(in_a_second()).await, Err(Error::Unavailable { .. })));
        drop(first);
        assert!(last.turn(in_a_second()).await.is_ok());
        drop((last, elsewhere));
        assert!(order.lock().is_empty());
    }
}
