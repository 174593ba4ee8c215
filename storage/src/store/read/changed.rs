//! The journals that changed since the last flush, in the order of their ids.
//!
//! Memtables list them in no order, so every page of a listing would visit them all. A listing with several pages therefore sorts
//! them once, in short runs, and its pages search each run. Writes pay nothing for that.
//!
//! Invariant: a memtable's parts are only appended, and keep their slots until it is flushed, so a run never goes stale.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use cairn_machine::{Head, PersistenceId};

use crate::heads::{Slot, SlotId};
use crate::store::Inner;
use crate::store::state::State;

/// Sorting a run blocks the Raft runtime for about a millisecond.
const RUN_PARTS: usize = if cfg!(test) { 64 } else { 4096 };

/// For each memtable number, the slots of its first parts, in sorted runs of [`RUN_PARTS`].
#[derive(Default)]
pub(crate) struct SortedRuns(Mutex<BTreeMap<u64, Vec<SlotId>>>);

impl SortedRuns {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<SlotId>>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl Inner {
    /// Sorts the runs that are complete now, and lets other tasks run between them.
    pub(super) async fn sort_changed(&self) {
        let runs: usize = self.state().memtables().map(|memtable| memtable.parts.len() / RUN_PARTS).sum();
        for _ in 0..runs {
            if sort_next_run(&self.state()).is_none() {
                return;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Returns `None` if no run is left to sort.
fn sort_next_run(state: &State) -> Option<()> {
    let mut runs = state.caches.sorted_runs.lock();
    runs.retain(|number, _| state.memtables().any(|memtable| memtable.number == *number));
    state.memtables().find_map(|memtable| {
        let sorted = runs.entry(memtable.number).or_default();
        let parts = memtable.parts[sorted.len()..].get(..RUN_PARTS)?;
        let mut run: Vec<_> = parts.iter().map(|part| (&state.heads[part.slot].persistence_id, part.slot)).collect();
        run.sort_unstable_by_key(|(id, _)| *id);
        sorted.extend(run.into_iter().map(|(_, slot)| slot));
        Some(())
    })
}

/// The first `limit` changed journals that are wanted, and are not before the page.
pub(crate) fn first_changed(
    state: &State,
    is_before: impl Fn(&PersistenceId) -> bool,
    is_wanted: impl Fn(&PersistenceId) -> bool,
    limit: usize,
) -> BTreeMap<PersistenceId, Head> {
    let mut first = BTreeMap::<&PersistenceId, &Head>::new();
    // Returns whether later ids can still be on the page.
    let mut offer = |slot: SlotId| {
        let Slot { persistence_id, head, .. } = &state.heads[slot];
        if first.len() == limit && first.last_key_value().is_none_or(|(last, _)| persistence_id > *last) {
            return false;
        }
        if is_wanted(persistence_id) && first.insert(persistence_id, head).is_none() && first.len() > limit {
            first.pop_last();
        }
        true
    };
    let id = |slot: &SlotId| &state.heads[*slot].persistence_id;
    let (sorted, mut runs) = (state.caches.sorted_runs.lock(), Vec::new());
    for memtable in state.memtables() {
        let sorted = sorted.get(&memtable.number).map_or(&[][..], Vec::as_slice);
        runs.extend(sorted.chunks(RUN_PARTS).map(|run| &run[run.partition_point(|slot| is_before(id(slot)))..]));
        for part in memtable.parts[sorted.len()..].iter().filter(|part| !is_before(id(&part.slot))) {
            offer(part.slot);
        }
    }
    // Otherwise each run could replace the whole page.
    runs.sort_by_key(|run| run.first().map(id));
    for run in runs {
        run.iter().all(|slot| offer(*slot));
    }
    first.into_iter().map(|(id, head)| (id.clone(), head.clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::store::tests::harness::{Backend, Harness, event, id, small, write};

    const JOURNALS: usize = 32 * RUN_PARTS + 5;

    fn name(number: usize) -> String {
        format!("{number:05}")
    }

    /// Writes the event `number` to every `step`th journal, in a scattered order.
    async fn scatter(harness: &mut Harness, number: u64, step: usize) {
        let journals =
            Vec::from_iter((0..JOURNALS).map(|ordinal| ordinal * 7919 % JOURNALS).filter(|journal| journal % step == 0));
        for journals in journals.chunks(500) {
            harness.apply(journals.iter().map(|journal| write(&name(*journal), &[event(number, &[])])).collect()).await;
        }
    }

    #[tokio::test]
    async fn later_page_visits_few_of_the_changed_journals() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        scatter(&mut harness, 1, 1).await;
        harness.store().list_journals("", Some(&id(&name(0))), 10).await.expect("lists");
        let (after, visits) = (id(&name(999)), Cell::new(0));
        let visit = |result| {
            visits.update(|visits| visits + 1);
            result
        };
        let page = first_changed(&harness.store().inner.state(), |id| visit(*id <= after), |_| visit(true), 10);
        assert!(page.into_keys().eq((1000..1010).map(|number| id(&name(number)))));
        assert!(visits.get() < JOURNALS / 5, "{visits:?}");
    }

    #[tokio::test]
    async fn pages_are_current_after_writes_and_flushes() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for (number, step) in [(1, 1), (2, 2), (3, 6), (4, 3)] {
            scatter(&mut harness, number, step).await;
            let mut listed = Vec::<cairn_machine::JournalSummary>::new();
            loop {
                let after = listed.last().map(|last| &last.persistence_id);
                let page = harness.store().list_journals("01", after, 70).await.expect("lists");
                listed.extend(page.journals);
                if !page.has_more {
                    break;
                }
            }
            assert_eq!(listed.len(), 1000);
            for (journal, found) in (1000..).zip(listed) {
                assert_eq!((found.persistence_id, found.head.highest.0 == number), (id(&name(journal)), journal % step == 0));
            }
            if number == 2 {
                harness.flush().await;
            }
        }
    }
}
