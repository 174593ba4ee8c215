//! Direct-mapped cache of journal attributes, keyed by journal id. Reads by position touch every journal, and an engine
//! lookup costs more than reading the event.
//!
//! Ids are dense and the slot is the id modulo the slot count, so there are no collisions until there are more journals than
//! slots. Slots are allocated on demand.

use std::sync::{Mutex, MutexGuard};

use cairn_machine::JournalId;

/// A direct-mapped cache with `SLOTS` slots.
#[derive(Debug)]
pub(crate) struct JournalCache<T, const SLOTS: u64>(Mutex<Slots<T, SLOTS>>);

/// Each slot is tagged with its journal id divided by `SLOTS`.
#[derive(Debug)]
pub(crate) struct Slots<T, const SLOTS: u64>(Vec<Option<(u16, T)>>);

impl<T, const SLOTS: u64> JournalCache<T, SLOTS> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Slots(Vec::new())))
    }

    /// Do not call the engine or take another lock while holding the guard.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Slots<T, SLOTS>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl<T, const SLOTS: u64> Slots<T, SLOTS> {
    pub(crate) fn get(&self, journal: JournalId) -> Option<&T> {
        let (quotient, value) = self.0.get((journal.0 % SLOTS) as usize)?.as_ref()?;
        (u64::from(*quotient) == journal.0 / SLOTS).then_some(value)
    }

    pub(crate) fn put(&mut self, journal: JournalId, value: T) {
        let Ok(quotient) = u16::try_from(journal.0 / SLOTS) else { return };
        let slot = (journal.0 % SLOTS) as usize;
        if self.0.len() <= slot {
            self.0.resize_with((slot + 1).next_power_of_two(), || None);
        }
        self.0[slot] = Some((quotient, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colliding_journals_are_never_confused() {
        let cache = JournalCache::<u64, 4>::new();
        let mut slots = cache.lock();
        let ids = [1, 2, 6, (4 << 16) + 1];
        for id in ids {
            slots.put(JournalId(id), id);
        }
        assert_eq!(ids.map(|id| slots.get(JournalId(id)).copied()), [Some(1), None, Some(6), None]);
        assert_eq!(slots.0.len(), 4);
    }
}
