//! What never changes of a journal, by its id: readers by position come by every journal, and each look-up in the engine costs more than its
//! event does.
//!
//! Ids are dense, so each has one place, by its remainder: no two meet before there are more journals than places. Memory is taken as far as
//! readers have come.

use std::sync::{Mutex, MutexGuard};

use cairn_machine::JournalId;

/// See the module.
#[derive(Debug)]
pub(crate) struct JournalCache<T, const PLACES: u64>(Mutex<Places<T, PLACES>>);

/// Each with the quotient of its journal's id.
#[derive(Debug)]
pub(crate) struct Places<T, const PLACES: u64>(Vec<Option<(u16, T)>>);

impl<T, const PLACES: u64> JournalCache<T, PLACES> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Places(Vec::new())))
    }

    /// Nobody waits for the engine, or for another lock, while holding it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Places<T, PLACES>> {
        self.0.lock().expect("nobody panics while holding it")
    }
}

impl<T, const PLACES: u64> Places<T, PLACES> {
    pub(crate) fn get(&self, journal: JournalId) -> Option<&T> {
        let (quotient, value) = self.0.get((journal.0 % PLACES) as usize)?.as_ref()?;
        (u64::from(*quotient) == journal.0 / PLACES).then_some(value)
    }

    pub(crate) fn put(&mut self, journal: JournalId, value: T) {
        let Ok(quotient) = u16::try_from(journal.0 / PLACES) else { return };
        let place = (journal.0 % PLACES) as usize;
        if self.0.len() <= place {
            self.0.resize_with((place + 1).next_power_of_two(), || None);
        }
        self.0[place] = Some((quotient, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journals_that_share_a_place_are_never_taken_for_each_other() {
        let cache = JournalCache::<u64, 4>::new();
        let mut places = cache.lock();
        let ids = [1, 2, 6, (4 << 16) + 1];
        for id in ids {
            places.put(JournalId(id), id);
        }
        assert_eq!(ids.map(|id| places.get(JournalId(id)).copied()), [Some(1), None, Some(6), None]);
        assert_eq!(places.0.len(), 4);
    }
}
