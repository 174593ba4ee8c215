//! The journals of recently queried prefixes. With them, a read by position looks up no name of any other journal.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_machine::{JournalId, Position};

use crate::engine::{Keyspace, Scan};
use crate::keys::{after_prefix, head};
use crate::store::StoreError;

/// A prefix with this many journals is not rare, and its journals are not listed.
const JOURNALS_MAX: usize = if cfg!(test) { 8 } else { 64 * 1024 };
/// The byte limit of the heads that one listing reads.
const HEADS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The cache is emptied when it exceeds this size.
const CACHED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Listing pays off for a read with more flushed positions than this ahead of it.
const POSITIONS_MIN: u64 = if cfg!(test) { 2 } else { 16 * 1024 };

/// The journals of a prefix that have an event before a position.
pub(crate) struct PrefixJournals {
    pub(crate) before: Position,
    /// Sorted. It may have later journals too.
    pub(crate) journals: Vec<JournalId>,
}

#[derive(Default)]
pub(crate) struct PrefixCache(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    /// `None` if the prefix has too many journals. That lasts, because heads are never removed.
    prefixes: BTreeMap<String, Option<Arc<PrefixJournals>>>,
    bytes: usize,
}

impl PrefixCache {
    /// The journals of a rare prefix, for a read that starts at `from`. `memory_from` is the first position that is not flushed.
    /// Blocks.
    pub(crate) fn get(
        &self,
        keyspace: &dyn Keyspace,
        prefix: &str,
        from: Position,
        memory_from: Position,
    ) -> Result<Option<Arc<PrefixJournals>>, StoreError> {
        if prefix.is_empty() {
            return Ok(None);
        }
        let is_long = memory_from.0.saturating_sub(from.0) > POSITIONS_MIN;
        match self.lock().prefixes.get(prefix) {
            Some(known) if known.as_ref().is_none_or(|known| from < known.before) => return Ok(known.clone()),
            _ if !is_long => return Ok(None),
            _ => {}
        }
        let listed = list(keyspace, prefix)?.map(|journals| Arc::new(PrefixJournals { before: memory_from, journals }));
        let mut cached = self.lock();
        if cached.bytes > CACHED_BYTES_MAX {
            *cached = Cached::default();
        }
        cached.bytes += 128 + prefix.len() + listed.as_ref().map_or(0, |listed| size_of_val(&listed.journals[..]));
        cached.prefixes.insert(prefix.to_owned(), listed.clone());
        Ok(listed)
    }

    fn lock(&self) -> MutexGuard<'_, Cached> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

fn list(keyspace: &dyn Keyspace, prefix: &str) -> Result<Option<Vec<JournalId>>, StoreError> {
    let start = head::prefix(prefix.as_bytes());
    let end = after_prefix(&start).expect("a key starts with its family");
    let scan = Scan::ascending(&start, &end, JOURNALS_MAX, HEADS_BYTES_MAX);
    let rows = keyspace.scan(scan)?;
    if scan.is_full(&rows) {
        return Ok(None);
    }
    let journals = rows.iter().map(|(_, value)| head::decode(value).map(|head| head.journal));
    let mut journals = journals.collect::<Result<Vec<_>, _>>()?;
    journals.sort_unstable();
    Ok(Some(journals))
}
