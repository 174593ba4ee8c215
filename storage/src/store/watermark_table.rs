//! The deletion watermarks of all journals, in at most 8 bytes each. With them, a read by position needs no heads.
//!
//! Apply keeps the table current. The journals from before the generation was opened are added by a scan of their heads.
//! If the head table has room for all heads, the scan fills that too, so that the first recoveries and writes need no lookups.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use cairn_machine::{Head, JournalId, PersistenceId, SequenceNumber};

use super::{Inner, StoreError, Watermarks};
use crate::blocking::BlockingExt;
use crate::engine::{Keyspace, Scan};
use crate::keys::{self, Family, head};

/// Slots are allocated in pages of this many, when the first one is set.
const PAGE_SLOTS: usize = 512;
/// A slot is 0 for a journal that never had a deletion or a repair. Otherwise it has this flag, and two numbers of 31 bits.
const IS_SET: u64 = 1 << 63;
/// The journal has repairs or larger numbers, so readers need its head.
const NEEDS_HEAD: u64 = u64::MAX;
const NUMBER_BITS: u32 = 31;
const NUMBER_MAX: u64 = (1 << NUMBER_BITS) - 1;
/// Row and byte limits of one scan over the heads. Apply waits while its result is added.
const HEAD_ROWS: usize = 1024;
const HEAD_BYTES: usize = 4 * 1024 * 1024;

/// The table of one generation.
pub(crate) struct WatermarkTable {
    /// Indexed by journal id, because ids are dense.
    pages: Vec<Option<Box<[u64; PAGE_SLOTS]>>>,
    /// An empty slot below this id means nothing, until the scan has ended.
    unknown_below: JournalId,
    /// Where the scan continues.
    next_key: Option<Bytes>,
}

impl WatermarkTable {
    /// For a keyspace whose next new journal gets the id `next_journal`.
    pub(crate) fn new(next_journal: JournalId) -> Self {
        let next_key = (next_journal.0 > 1).then(|| Bytes::copy_from_slice(&Family::Head.start()));
        Self { pages: Vec::new(), unknown_below: next_journal, next_key }
    }

    /// The watermarks of a journal without repairs, but not its highest number. `None` if its head must be read.
    #[inline]
    pub(crate) fn get(&self, journal: JournalId) -> Option<Watermarks> {
        let (page, index) = place(journal);
        match self.pages.get(page).and_then(Option::as_ref).map_or(0, |page| page[index]) {
            NEEDS_HEAD => None,
            0 if journal < self.unknown_below => None,
            slot => {
                let [deleted_to, removed_to] = [slot >> NUMBER_BITS, slot].map(|bits| SequenceNumber(bits & NUMBER_MAX));
                Some(Watermarks { deleted_to, removed_to, ..Watermarks::default() })
            }
        }
    }

    /// Records a head that has changed.
    #[inline]
    pub(crate) fn update(&mut self, head: &Head) {
        if let Some(slot) = encode(head) {
            *self.slot(head.journal) = slot;
        }
    }

    fn slot(&mut self, journal: JournalId) -> &mut u64 {
        let (page, index) = place(journal);
        if self.pages.len() <= page {
            self.pages.resize_with(page + 1, || None);
        }
        &mut self.pages[page].get_or_insert_with(|| Box::new([0; PAGE_SLOTS]))[index]
    }

    fn add_scanned(&mut self, heads: &[(PersistenceId, Head)], next_key: Option<Bytes>) {
        for (journal, scanned) in heads.iter().filter_map(|(_, head)| Some((head.journal, encode(head)?))) {
            // What apply has set is newer.
            let slot = self.slot(journal);
            *slot = if *slot == 0 { scanned } else { *slot };
        }
        if next_key.is_none() {
            self.unknown_below = JournalId(0);
        }
        self.next_key = next_key;
    }

    #[cfg(test)]
    pub(crate) fn is_complete(&self) -> bool {
        self.next_key.is_none()
    }
}

fn place(journal: JournalId) -> (usize, usize) {
    (journal.0 as usize / PAGE_SLOTS, journal.0 as usize % PAGE_SLOTS)
}

/// `None` if the slot is empty. After an undelete it is not, so that the scan cannot overwrite it.
#[inline]
fn encode(head: &Head) -> Option<u64> {
    if head.repaired_to.0 > 0 || head.deleted_to.0 > NUMBER_MAX {
        return Some(NEEDS_HEAD);
    }
    (head.deleted_to.0 > 0 || head.revisions > 0).then_some(IS_SET | head.deleted_to.0 << NUMBER_BITS | head.removed_to.0)
}

/// Some heads, and the key at which the scan continues.
type Scanned = (Vec<(PersistenceId, Head)>, Option<Bytes>);

/// Scans the next heads. Returns false if there is nothing to do for now.
pub(super) async fn scan_step(weak: &Weak<Inner>) -> bool {
    let Some(inner) = weak.upgrade().filter(|inner| inner.check().is_ok()) else { return false };
    let (keyspace, from, flushed) = {
        let state = inner.state();
        let Some(from) = state.watermarks.next_key.clone() else { return false };
        (Arc::clone(&state.keyspace), from, state.flushed)
    };
    let source = Arc::clone(&keyspace);
    let scanned = inner.blocking.run_in_background(move || scan(&*source, &from)).await;
    let Ok((heads, next_key)) = scanned.inspect_err(|error| inner.report_background_error(&keyspace, error)) else {
        return false;
    };
    let mut state = inner.state_mut();
    if Arc::ptr_eq(&state.keyspace, &keyspace) {
        state.watermarks.add_scanned(&heads, next_key);
        // A changed head stays in the head table until it is flushed. So one that is not there is current, unless a flush has ended.
        if state.flushed == flushed && state.heads.has_room_for(state.shard().next_journal.0) {
            heads.iter().for_each(|(persistence_id, head)| state.cache_head(persistence_id, head));
        }
    }
    true
}

fn scan(keyspace: &dyn Keyspace, from: &[u8]) -> Result<Scanned, StoreError> {
    let end = Family::Head.end();
    let scan = Scan::ascending(from, &end, HEAD_ROWS, HEAD_BYTES);
    let (rows, mut heads) = (keyspace.scan(scan)?, Vec::new());
    for (key, value) in &rows {
        heads.push((head::decode_key(key)?, head::decode(value)?));
    }
    Ok((heads, rows.last().filter(|_| scan.is_full(&rows)).map(|(last, _)| keys::after(last))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(journal: u64, deleted_to: u64, removed_to: u64) -> Head {
        let (deleted_to, removed_to) = (SequenceNumber(deleted_to), SequenceNumber(removed_to));
        Head { journal: JournalId(journal), deleted_to, removed_to, ..Head::default() }
    }

    fn get(table: &WatermarkTable, journal: u64) -> Option<(u64, u64)> {
        table.get(JournalId(journal)).map(|found| (found.deleted_to.0, found.removed_to.0))
    }

    #[test]
    fn large_numbers_and_repairs_need_the_head() {
        let mut table = WatermarkTable::new(JournalId(1));
        table.update(&head(1, NUMBER_MAX, NUMBER_MAX));
        table.update(&head(2, NUMBER_MAX + 1, 0));
        table.update(&Head { repaired_to: SequenceNumber(1), ..head(3_000, 0, 0) });
        let found = [1, 2, 3_000, 4, 9_999].map(|journal| get(&table, journal));
        assert_eq!(found, [Some((NUMBER_MAX, NUMBER_MAX)), None, None, Some((0, 0)), Some((0, 0))]);
    }

    #[test]
    fn scan_never_undoes_a_change_that_overtook_it() {
        let mut table = WatermarkTable::new(JournalId(5));
        let scanned = [1, 2, 3].map(|journal| (PersistenceId::new(journal.to_string()).expect("is valid"), head(journal, 7, 0)));
        table.update(&head(1, 9, 8));
        table.update(&Head { revisions: 1, ..head(2, 0, 0) });
        assert_eq!([1, 2, 3, 4, 5].map(|journal| get(&table, journal)), [Some((9, 8)), Some((0, 0)), None, None, Some((0, 0))]);
        table.add_scanned(&scanned, None);
        assert_eq!([1, 2, 3, 4].map(|journal| get(&table, journal)), [Some((9, 8)), Some((0, 0)), Some((7, 0)), Some((0, 0))]);
    }
}
