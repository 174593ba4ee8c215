//! Paginated listing of journals.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Head, JournalSummary, PersistenceId};

use super::changed::first_changed;
use super::queue::Size;
use crate::engine::{EngineError, Row, Scan};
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
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn list_journals(
        &self,
        prefix: &str,
        after: Option<&PersistenceId>,
        limit: usize,
    ) -> Result<JournalsPage, StoreError> {
        self.list_journals_within(Arc::new([prefix.to_owned()]), after, limit).await
    }

    /// Like [`Self::list_journals`], for the ids that start with any of `prefixes`. Those must be sorted, and none may start with
    /// another.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn list_journals_within(
        &self,
        prefixes: Arc<[String]>,
        after: Option<&PersistenceId>,
        limit: usize,
    ) -> Result<JournalsPage, StoreError> {
        let page = self.inner.list_journals(prefixes, after, limit).await;
        page.map_err(|error| self.inner.record_error(error))
    }
}

impl Inner {
    async fn list_journals(
        &self,
        prefixes: Arc<[String]>,
        after: Option<&PersistenceId>,
        limit: usize,
    ) -> Result<JournalsPage, StoreError> {
        if after.is_some() {
            self.sort_changed().await;
        }
        let (memory, keyspace) = {
            let state = self.state();
            let start = prefixes.first().map_or("", String::as_str);
            let is_before = |id: &PersistenceId| Some(id) <= after || id.as_str() < start;
            let has_prefix = |id: &str| from_id(&prefixes, id).first().is_some_and(|prefix| id.starts_with(prefix.as_str()));
            (first_changed(&state, is_before, |id| has_prefix(id.as_str()), limit), Arc::clone(&state.keyspace))
        };
        let after = after.cloned();
        let read = move || scan_heads(|scan| keyspace.scan(scan), &prefixes, after.as_ref(), limit);
        let (is_cut, rows) = self.reads.run(Size::Large, read).await?;
        merge(&rows, is_cut, memory, limit)
    }
}

/// Skips the prefixes whose ids all sort before `id`.
fn from_id<'a>(prefixes: &'a [String], id: &str) -> &'a [String] {
    &prefixes[prefixes.partition_point(|prefix| prefix.as_str() < id && !id.starts_with(prefix.as_str()))..]
}

/// The key after all heads with a prefix.
fn end_of(prefix: &str) -> Bytes {
    after_prefix(&head::prefix(prefix.as_bytes())).map_or_else(|| Bytes::copy_from_slice(&Family::Head.end()), Into::into)
}

/// Returns whether a limit was hit, and the first heads. It is a leapfrog join: the next stored id skips all prefixes before it,
/// and the next prefix skips all ids before it.
fn scan_heads(
    mut scan: impl FnMut(Scan<'_>) -> Result<Vec<Row>, EngineError>,
    prefixes: &[String],
    after: Option<&PersistenceId>,
    limit: usize,
) -> Result<(bool, Vec<Row>), EngineError> {
    let start = after.map(|after| keys::after(&head::key(after))).unwrap_or_default();
    let mut left = from_id(prefixes, after.map_or("", PersistenceId::as_str));
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while let Some((prefix, later)) = left.split_first() {
        let (from, to) = (head::prefix(prefix.as_bytes()).max(start.clone()), end_of(prefix));
        let range = Scan::ascending(&from, &to, limit - rows.len(), PAGE_BYTES - bytes);
        let found = scan(range)?;
        let is_cut = range.is_full(&found);
        bytes += found.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        rows.extend(found);
        if is_cut {
            return Ok((true, rows));
        }
        let Some((next, last)) = later.first().zip(later.last()) else { break };
        let ahead = scan(Scan::ascending(&head::prefix(next.as_bytes()), &end_of(last), 1, PAGE_BYTES))?;
        let Some((key, _)) = ahead.first() else { break };
        left = &later[later.partition_point(|prefix| end_of(prefix) <= *key)..];
    }
    Ok((false, rows))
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The ids that a listing finds among `stored`, whether it was cut, and its number of scans.
    fn listed(stored: &[&str], prefixes: &[String], after: Option<&str>, limit: usize) -> (Vec<String>, bool, usize) {
        let id = |text: &str| PersistenceId::new(text).expect("is valid");
        let mut scans = 0;
        let scan = |scan: Scan<'_>| {
            scans += 1;
            let keys = stored.iter().map(|text| head::key(&id(text))).filter(|key| (scan.from..scan.to).contains(&&key[..]));
            Ok(keys.take(scan.rows_max).map(|key| (key, Bytes::new())).collect())
        };
        let (is_cut, rows) = scan_heads(scan, prefixes, after.map(id).as_ref(), limit).expect("is in memory");
        (rows.iter().map(|(key, _)| head::decode_key(key).expect("is valid").as_str().to_owned()).collect(), is_cut, scans)
    }

    #[test]
    fn listing_within_prefixes_matches_its_definition() {
        let (stored, words) = (["a", "aa", "ab", "abc", "b", "ca", "cb", "e", "ä"], ["aa", "ab", "ba", "c", "d", "e", "ä"]);
        for set in 0..1 << words.len() {
            let prefixes: Vec<_> =
                (0..words.len()).filter(|bit| (set >> bit) & 1 == 1).map(|bit| words[bit].to_owned()).collect();
            for after in stored.into_iter().chain(words).map(Some).chain([None]) {
                let is_wanted = |id: &&str| after < Some(*id) && prefixes.iter().any(|prefix| id.starts_with(prefix.as_str()));
                let all: Vec<_> = stored.into_iter().filter(is_wanted).collect();
                for limit in [1, 2, 20] {
                    let (found, is_cut, _) = listed(&stored, &prefixes, after, limit);
                    assert_eq!(found, all[..limit.min(all.len())], "{prefixes:?} after {after:?}");
                    assert_eq!(is_cut, all.len() >= limit);
                }
            }
        }
    }

    #[test]
    fn prefixes_without_journals_cost_no_scans() {
        let prefixes: Vec<_> = (0..10_000).map(|number| format!("t{number:04}|")).collect();
        let (found, _, scans) = listed(&["a", "t5000|1", "t7000!", "t9999|1", "z"], &prefixes, None, 50);
        assert_eq!(found, ["t5000|1", "t9999|1"]);
        assert!(scans <= 8, "{scans}");
    }
}
