//! Who waits for news: followers of the shard's newest position, and followers of single journals.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cairn_machine::{PersistenceId, Position, SequenceNumber};
use tokio::sync::watch;

use super::error::StoreError;
use crate::memtable::Seeded;

/// See the module.
pub(crate) struct Observers {
    position: watch::Sender<Position>,
    journals: Arc<Journals>,
    subscriptions_max: usize,
}

type Journals = Mutex<HashMap<PersistenceId, Followers, Seeded>>;

/// Who follows one journal.
struct Followers {
    highest: watch::Sender<SequenceNumber>,
    /// How many subscriptions there are; at least one.
    subscriptions: usize,
}

/// Follows one journal's highest number; ends when it is dropped.
pub struct Subscription {
    persistence_id: PersistenceId,
    highest: watch::Receiver<SequenceNumber>,
    journals: Weak<Journals>,
}

impl Subscription {
    /// The highest number as far as it is known here.
    #[cfg(test)]
    pub(crate) fn highest(&self) -> SequenceNumber {
        *self.highest.borrow()
    }

    /// Waits until the highest number is above `seen`. False: the tables are closed.
    pub async fn wait_above(&mut self, seen: SequenceNumber) -> bool {
        self.highest.wait_for(|highest| *highest > seen).await.is_ok()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let Some(journals) = self.journals.upgrade() else { return };
        let mut journals = lock(&journals);
        let Some(followers) = journals.get_mut(&self.persistence_id) else { return };
        // Counted here: the receivers of subscriptions that go at the same time may still be there.
        followers.subscriptions -= 1;
        if followers.subscriptions == 0 {
            journals.remove(&self.persistence_id);
        }
    }
}

impl Observers {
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

    /// The journals that are followed, ascending.
    pub(crate) fn subscribed(&self) -> Vec<PersistenceId> {
        let mut subscribed: Vec<PersistenceId> = lock(&self.journals).keys().cloned().collect();
        subscribed.sort_unstable();
        subscribed
    }

    /// Follows a journal from now on.
    pub(crate) fn subscribe(&self, persistence_id: &PersistenceId) -> Result<Subscription, StoreError> {
        let mut journals = lock(&self.journals);
        if journals.len() >= self.subscriptions_max && !journals.contains_key(persistence_id) {
            return Err(StoreError::TooMany { what: "followed journals" });
        }
        let persistence_id = persistence_id.clone();
        let nobody = || Followers { highest: watch::Sender::new(SequenceNumber(0)), subscriptions: 0 };
        let followers = journals.entry(persistence_id.clone()).or_insert_with(nobody);
        followers.subscriptions += 1;
        Ok(Subscription { persistence_id, highest: followers.highest.subscribe(), journals: Arc::downgrade(&self.journals) })
    }

    /// Tells followers what an entry changed.
    pub(crate) fn advance(&self, newest: Position, changed: &[(PersistenceId, SequenceNumber)]) {
        if !changed.is_empty() {
            self.raise(changed);
        }
        self.position.send_if_modified(|position| std::mem::replace(position, newest) != newest);
    }

    /// Tells followers of numbers that their journals have reached.
    pub(crate) fn raise(&self, reached: &[(PersistenceId, SequenceNumber)]) {
        let journals = lock(&self.journals);
        for (persistence_id, highest) in reached {
            if let Some(followers) = journals.get(persistence_id) {
                followers.highest.send_if_modified(|known| std::mem::replace(known, (*highest).max(*known)) < *highest);
            }
        }
    }

    /// Goes on from another generation, and forgets the journals' numbers until they are [raised](Self::raise) again: those of a replica that
    /// had another history may have been higher, as its newest position may.
    pub(crate) fn begin_anew(&self, newest: Position) {
        lock(&self.journals).values().for_each(|followers| _ = followers.highest.send_replace(SequenceNumber(0)));
        self.advance(newest, &[]);
    }
}

fn lock(journals: &Journals) -> MutexGuard<'_, HashMap<PersistenceId, Followers, Seeded>> {
    journals.lock().expect("nobody panics while holding it")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::world::id;

    #[test]
    fn two_followers_of_a_journal_that_go_at_once_leave_nothing_behind() {
        let observers = Observers::new(Position(0), 1, Seeded(0));
        let [one, other] = [(); 2].map(|()| observers.subscribe(&id("a")).expect("there is room"));
        // One has had its turn, and is not quite gone when the other has its own.
        let going = one.highest.clone();
        drop(one);
        assert!(observers.has_subscriptions());
        drop(other);
        assert!(!observers.has_subscriptions());
        drop(going);
    }
}
