//! Heads that were just read from the engine. One recovery asks for its head four times, and each engine read is a trip to another
//! thread. They stay out of the head table, where they would evict the heads that apply needs.
//!
//! Invariant: a changed head stays in the head table until it is flushed. So one that is not there is the same as before, unless a
//! flush has ended since.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

use cairn_machine::{Head, PersistenceId};

use crate::entry::EntryId;
use crate::seeded::Seeded;

/// A head is needed only during its read, so a full cache simply starts again.
const HEADS_MAX: usize = 1024;

/// Each head has the last flushed entry from before it was read.
type Heads = HashMap<PersistenceId, (Option<EntryId>, Head), Seeded>;

pub(crate) struct RecentHeads(Mutex<Heads>);

impl RecentHeads {
    pub(super) fn new(seed: Seeded) -> Self {
        Self(Mutex::new(HashMap::with_hasher(seed)))
    }

    /// Valid only for a journal that is not in the head table.
    pub(crate) fn get(&self, persistence_id: &PersistenceId, flushed: Option<EntryId>) -> Option<Head> {
        self.lock().get(persistence_id).filter(|(read_at, _)| *read_at == flushed).map(|(_, head)| head.clone())
    }

    pub(crate) fn put(&self, persistence_id: &PersistenceId, flushed: Option<EntryId>, head: &Head) {
        let mut heads = self.lock();
        if heads.len() == HEADS_MAX {
            heads.clear();
        }
        heads.insert(persistence_id.clone(), (flushed, head.clone()));
    }

    fn lock(&self) -> MutexGuard<'_, Heads> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use crate::store::StoreSettings;
    use crate::store::tests::harness::{Backend, Harness, id, replay_from, small};

    #[tokio::test]
    async fn evicted_head_is_read_once_and_is_never_stale() {
        let mut harness = Harness::new(Backend::memory(), StoreSettings { cached_heads_max: 0, ..small(usize::MAX) }).await;
        let highest = async |harness: &Harness| harness.store().head(&id("a")).await.expect("reads").expect("exists").highest.0;
        let reads = |harness: &Harness| harness.store().reads()[0].ended;
        for number in 1..=2 {
            harness.append("a", 1).await;
            assert_eq!(highest(&harness).await, number);
            harness.flush().await;
            let before = reads(&harness);
            assert_eq!([highest(&harness).await, highest(&harness).await], [number; 2]);
            let page = harness.store().read_events(&id("a"), replay_from(1)).await.expect("reads");
            assert_eq!((page.events.len() as u64, reads(&harness) - before), (number, 2), "one for the head, one for the events");
        }
    }
}
