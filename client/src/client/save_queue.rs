//! Serializes the snapshot saves of each journal in call order, so that the last save at a sequence number wins.
//!
//! Invariants:
//! - A save never waits for the saves of another journal.
//! - No state is kept for a journal without a pending save.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_machine::PersistenceId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::Error;

/// The pending saves of each journal, as ticket numbers in call order.
#[derive(Clone, Default)]
pub(crate) struct SaveQueues(Arc<Mutex<BTreeMap<PersistenceId, watch::Sender<BTreeSet<u64>>>>>);

/// A save's position in its journal's queue. Dropping it leaves the queue.
pub(crate) struct SaveTicket {
    order: SaveQueues,
    persistence_id: PersistenceId,
    number: u64,
    queue: watch::Receiver<BTreeSet<u64>>,
}

impl SaveQueues {
    /// Joins the back of the journal's queue.
    pub(crate) fn enqueue(&self, persistence_id: &PersistenceId) -> SaveTicket {
        let mut queues = self.lock();
        let queue = queues.entry(persistence_id.clone()).or_default();
        let number = queue.borrow().last().map_or(0, |last| last + 1);
        queue.send_modify(|numbers| _ = numbers.insert(number));
        SaveTicket { order: self.clone(), persistence_id: persistence_id.clone(), number, queue: queue.subscribe() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PersistenceId, watch::Sender<BTreeSet<u64>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SaveTicket {
    /// Waits until all earlier saves have finished.
    pub(crate) async fn wait_until_first(&mut self, deadline: Instant) -> Result<(), Error> {
        let is_first = self.queue.wait_for(|numbers| numbers.first() == Some(&self.number));
        let waited = tokio::time::timeout_at(deadline, is_first).await;
        waited.map(|first| drop(first.expect("a queue exists while it has a ticket"))).map_err(|_| Error::Unavailable {
            message: "timed out waiting for earlier snapshot saves of the same journal".to_owned(),
        })
    }
}

impl Drop for SaveTicket {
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
    async fn save_waits_only_for_its_own_journal_and_leaves_no_state() {
        let in_a_second = || Instant::now() + Duration::from_secs(1);
        let [account, other] = ["account", "other"].map(|id| PersistenceId::new(id).expect("not blank"));
        let order = SaveQueues::default();
        let [mut first, dropped, mut last, mut elsewhere] = [&account, &account, &account, &other].map(|id| order.enqueue(id));
        assert!(first.wait_until_first(in_a_second()).await.is_ok() && elsewhere.wait_until_first(in_a_second()).await.is_ok());
        drop(dropped);
        assert!(matches!(last.wait_until_first(in_a_second()).await, Err(Error::Unavailable { .. })));
        drop(first);
        assert!(last.wait_until_first(in_a_second()).await.is_ok());
        drop((last, elsewhere));
        assert!(order.lock().is_empty());
    }
}
