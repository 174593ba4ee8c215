//! Wakes tailing readers: subscribers to the shard's newest position, and subscribers to single journals.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cairn_machine::{PersistenceId, Position, SequenceNumber};
use tokio::sync::watch;

use super::error::StoreError;
use crate::seeded::Seeded;

/// The subscribers of one shard.
pub(crate) struct Subscribers {
    position: watch::Sender<Position>,
    journals: Arc<Journals>,
    subscriptions_max: usize,
}

type Journals = Mutex<HashMap<PersistenceId, JournalSubscribers, Seeded>>;

/// The subscribers of one journal.
struct JournalSubscribers {
    highest: watch::Sender<SequenceNumber>,
    /// The number of subscriptions. At least 1.
    subscriptions: usize,
}

/// A subscription to one journal's highest sequence number. Dropping it unsubscribes.
pub struct Subscription {
    persistence_id: PersistenceId,
    highest: watch::Receiver<SequenceNumber>,
    journals: Weak<Journals>,
}

impl Subscription {
    /// The highest sequence number seen so far.
    #[cfg(test)]
    pub(crate) fn highest(&self) -> SequenceNumber {
        *self.highest.borrow()
    }

    /// Waits until the highest sequence number exceeds `seen`. Returns false if the store was closed.
    pub async fn wait_above(&mut self, seen: SequenceNumber) -> bool {
        self.highest.wait_for(|highest| *highest > seen).await.is_ok()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let Some(journals) = self.journals.upgrade() else { return };
        let mut journals = lock(&journals);
        let Some(entry) = journals.get_mut(&self.persistence_id) else { return };
        // Use an explicit count, because receivers of concurrently dropped subscriptions may still exist.
        entry.subscriptions -= 1;
        if entry.subscriptions == 0 {
            journals.remove(&self.persistence_id);
        }
    }
}

impl Subscribers {
    pub(crate) fn new(newest: Position, subscriptions_max: usize, seed: Seeded) -> Self {
        let journals = Arc::new(Mutex::new(HashMap::with_hasher(seed)));
        Self { position: watch::Sender::new(newest), journals, subscriptions_max }
    }

    pub(crate) fn position(&self) -> watch::Receiver<Position> {
        self.position.subscribe()
    }

    pub(crate) fn has_subscriptions(&self) -> bool {
        !lock(&self.journals).is_empty()
    }

    /// The journals that have subscribers, sorted.
    pub(crate) fn subscribed(&self) -> Vec<PersistenceId> {
        let mut subscribed: Vec<PersistenceId> = lock(&self.journals).keys().cloned().collect();
        subscribed.sort_unstable();
        subscribed
    }

    /// Subscribes to a journal's future changes.
    pub(crate) fn subscribe(&self, persistence_id: &PersistenceId) -> Result<Subscription, StoreError> {
        let mut journals = lock(&self.journals);
        if journals.len() >= self.subscriptions_max && !journals.contains_key(persistence_id) {
            return Err(StoreError::TooMany { what: "subscribed journals" });
        }
        let persistence_id = persistence_id.clone();
        let empty = || JournalSubscribers { highest: watch::Sender::new(SequenceNumber(0)), subscriptions: 0 };
        let entry = journals.entry(persistence_id.clone()).or_insert_with(empty);
        entry.subscriptions += 1;
        Ok(Subscription { persistence_id, highest: entry.highest.subscribe(), journals: Arc::downgrade(&self.journals) })
    }

    /// Notifies subscribers of an entry's changes.
    pub(crate) fn advance(&self, newest: Position, changed: &[(PersistenceId, SequenceNumber)]) {
        if !changed.is_empty() {
            self.raise(changed);
        }
        self.position.send_if_modified(|position| std::mem::replace(position, newest) != newest);
    }

    /// Notifies subscribers of their journals' highest sequence numbers. Lower numbers are ignored.
    pub(crate) fn raise(&self, reached: &[(PersistenceId, SequenceNumber)]) {
        let journals = lock(&self.journals);
        for (persistence_id, highest) in reached {
            if let Some(entry) = journals.get(persistence_id) {
                entry.highest.send_if_modified(|known| std::mem::replace(known, (*highest).max(*known)) < *highest);
            }
        }
    }

    /// Resets for a new generation. Journal sequence numbers drop to 0 until they are [raised](Self::raise) again, because on a
    /// diverged replica they, and the newest position, may have been too high.
    pub(crate) fn reset(&self, newest: Position) {
        lock(&self.journals).values().for_each(|entry| _ = entry.highest.send_replace(SequenceNumber(0)));
        self.advance(newest, &[]);
    }
}

fn lock(journals: &Journals) -> MutexGuard<'_, HashMap<PersistenceId, JournalSubscribers, Seeded>> {
    journals.lock().expect("the lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::harness::id;

    #[test]
    fn concurrently_dropped_subscriptions_leave_no_entry() {
        let subscribers = Subscribers::new(Position(0), 1, Seeded(0));
        let [one, other] = [(); 2].map(|()| subscribers.subscribe(&id("a")).expect("is within the limit"));
        // Simulates the first subscription's receiver outliving the second one's drop.
        let going = one.highest.clone();
        drop(one);
        assert!(subscribers.has_subscriptions());
        drop(other);
        assert!(!subscribers.has_subscriptions());
        drop(going);
    }
}
