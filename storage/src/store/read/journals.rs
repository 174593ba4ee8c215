//! Paginated listing of journals.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Head, JournalSummary, PersistenceId};

use super::queue::Size;
use crate::engine::{Row, Scan};
use crate::keys::{self, Family, after_prefix, head};
use crate::store::{Inner, ShardStore, StoreError};

/// Byte limit of one page.
const PAGE_BYTES: usize = 1024 * 1024;

/// One page of journals, in bytewise order of persistence id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalsPage {
    /// The journals.
    pub journals: Vec<JournalSummary>,
    /// Whether more journals may follow.
    pub has_more: bool,
}

impl ShardStore {
    /// Lists up to `limit` journals whose persistence ids start with `prefix` and sort after `after`.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Damaged`].
    pub async fn list_journals(
        &self,
        prefix: &str,
        after: Option<&PersistenceId>,
        limit: usize,
    ) -> Result<JournalsPage, StoreError> {
        let page = self.inner.list_journals(prefix.as_bytes(), after, limit).await;
        page.map_err(|error| self.inner.note(error))
    }
}

impl Inner {
    async fn list_journals(
        &self,
        prefix: &[u8],
        after: Option<&PersistenceId>,
        limit: usize,
    ) -> Result<JournalsPage, StoreError> {
        let (memory, table) = {
            let state = self.state();
            let changed = state.memtables().rev().flat_map(|memtable| &memtable.parts);
            let matching =
                changed.filter(|(name, _)| name.as_bytes().starts_with(prefix) && after.is_none_or(|after| *name > after));
            let mut first: BTreeMap<&PersistenceId, &Head> = BTreeMap::new();
            for (name, part) in matching {
                // Only the first `limit` can be on this page.
                if first.len() == limit && first.last_key_value().is_some_and(|(last, _)| name > *last) {
                    continue;
                }
                first.insert(name, &part.head);
                if first.len() > limit {
                    first.pop_last();
                }
            }
            let memory = first.into_iter().map(|(name, head)| (name.clone(), head.clone()));
            (memory.collect::<BTreeMap<_, _>>(), Arc::clone(&state.table))
        };
        let start = match after {
            Some(after) => keys::after(&head::key(after)),
            None => head::prefix(prefix),
        };
        let end: Bytes = match after_prefix(&head::prefix(prefix)) {
            Some(end) => end.into(),
            None => Bytes::copy_from_slice(&Family::Head.end()),
        };
        let start = start.max(head::prefix(prefix));
        let read = move || {
            let scan = Scan::ascending(&start, &end, limit, PAGE_BYTES);
            table.scan(scan).map(|rows| (scan.is_full(&rows), rows))
        };
        let (is_cut, rows) = self.reads.run(Size::Large, read).await?;
        merge(&rows, is_cut, memory, limit)
    }
}

/// Merges the heads, with memory taking precedence. If the engine scan hit a limit, the page ends there too.
fn merge(
    rows: &[Row],
    is_cut: bool,
    mut memory: BTreeMap<PersistenceId, Head>,
    limit: usize,
) -> Result<JournalsPage, StoreError> {
    let memory_is_cut = memory.len() >= limit;
    let mut found = BTreeMap::new();
    for (key, value) in rows {
        found.insert(head::decode_key(key)?, head::decode(value)?);
    }
    if is_cut && let Some((last, _)) = found.last_key_value() {
        let last = last.clone();
        let behind = memory.split_off(&last);
        if let Some(head) = behind.get(&last) {
            memory.insert(last, head.clone());
        }
    }
    found.extend(memory);
    let has_more = is_cut || memory_is_cut || found.len() > limit;
    let journals = found.into_iter().take(limit).map(|(persistence_id, head)| JournalSummary { persistence_id, head });
    Ok(JournalsPage { journals: journals.collect(), has_more })
}
