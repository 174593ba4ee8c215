//! Reads the first page of many journals in the order of their chunks, with one scan instead of a seek for each.
//!
//! Invariant: a page is what a replay would return. If that would take more lookups, or the writes do not link up, the page is
//! empty and says to continue at its start. The caller's replay then reports any corruption.

use std::sync::Arc;

use cairn_machine::{JournalId, PersistenceId, ReplaySink, SequenceNumber};

use super::events::{Memory, Page};
use super::queue::Size;
use super::{Replay, ReplayPage, Watermarks};
use crate::engine::{Keyspace, Row, Scan};
use crate::keys::{chunk, name};
use crate::store::{Inner, ShardStore, StoreError};

/// The limits of one call.
const JOURNALS_MAX: u64 = 1_024;
const CHUNK_ROWS: usize = 8 * 1_024;
const CHUNK_BYTES: usize = 2 * 1024 * 1024;

/// The first pages of journals with consecutive ids.
pub struct FirstPages<Events> {
    /// One for each journal that has the prefix.
    pub pages: Vec<(PersistenceId, ReplayPage<Events>)>,
    /// Where to continue, unless these were the last journals.
    pub next: Option<JournalId>,
}

impl<Events> ReplayPage<Events> {
    /// A page that leaves the whole of `replay` to the next one. `events` is empty.
    pub fn unread(replay: Replay, events: Events) -> Self {
        Self { events, next: Some(replay.from), cut_at: None, watermarks: Watermarks::default() }
    }
}

impl ShardStore {
    /// The number of journals. Their ids start at 1.
    #[must_use]
    pub fn journal_count(&self) -> u64 {
        self.inner.state().shard().next_journal.0 - 1
    }

    /// Reads the first page of `replay` for each journal from the id `from` on whose persistence id starts with `prefix`. The
    /// watermarks of a page are not for [`Replay::captured`].
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a name is missing, or [`StoreError::Broken`].
    pub async fn read_first_pages<Events: ReplaySink + Send + 'static>(
        &self,
        from: JournalId,
        prefix: &str,
        replay: Replay,
        expecting: fn(usize) -> Events,
    ) -> Result<FirstPages<Events>, StoreError> {
        let pages = self.inner.within_one_generation(|| {
            let (inner, prefix) = (Arc::clone(&self.inner), prefix.to_owned());
            self.inner.reads.run(Size::Large, move || inner.first_pages(from, &prefix, replay, expecting))
        });
        pages.await.map_err(|error| self.inner.record_error(error))
    }
}

/// What memory knows of a journal.
enum Known {
    Head(PersistenceId, Box<Memory>),
    /// All its writes are flushed. Without watermarks, its head must be read.
    Flushed(Option<Watermarks>),
}

impl Inner {
    /// Blocks.
    fn first_pages<Events: ReplaySink>(
        &self,
        from: JournalId,
        prefix: &str,
        replay: Replay,
        expecting: fn(usize) -> Events,
    ) -> Result<FirstPages<Events>, StoreError> {
        let _reader = self.readers.enter();
        let (keyspace, all_end) = {
            let state = self.state();
            (Arc::clone(&state.keyspace), state.shard().next_journal.0)
        };
        let (mut known, mut bytes) = (Vec::new(), 0);
        for journal in (from.0..all_end.min(from.0 + JOURNALS_MAX)).map(JournalId) {
            let state = self.state();
            known.push(match state.journal(journal) {
                Some((id, head)) => {
                    let memory = Memory::of_head(&state, Some(head.clone())).with_writes(&state, replay);
                    bytes += memory.writes.iter().map(|write| size_of_val(write) + write.body.len()).sum::<usize>();
                    Known::Head(id.clone(), Box::new(memory))
                }
                None => Known::Flushed(state.watermarks.get(journal)),
            });
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        let end = JournalId(from.0 + known.len() as u64);
        let names = if known.iter().any(|known| matches!(known, Known::Flushed(_))) {
            read_names(&*keyspace, from, end)?
        } else {
            Vec::new()
        };
        let (start_key, end_key) = (chunk::from(from, SequenceNumber(0)), chunk::from(end, SequenceNumber(0)));
        let scan = Scan::ascending(&start_key, &end_key, CHUNK_ROWS, CHUNK_BYTES);
        let rows = keyspace.scan(scan)?;
        let keys = rows.iter().map(|(key, _)| chunk::decode_key(key)).collect::<Result<Vec<_>, _>>()?;
        let cut = keys.last().filter(|_| scan.is_full(&rows)).map(|last| last.journal);
        // The journal that the scan has cut begins the next call, unless it began this one.
        let end = cut.map_or(end, |cut| cut.max(JournalId(from.0 + 1)));

        let (mut pages, mut first) = (Vec::with_capacity(known.len()), 0);
        for (journal, known) in (from.0..end.0).map(JournalId).zip(known) {
            let own = first..first + keys[first..].iter().take_while(|key| key.journal == journal).count();
            first = own.end;
            let (id, source) = match known {
                Known::Head(id, memory) => {
                    let watermarks = memory.head.as_ref().filter(|_| memory.repairs.is_none()).map(Watermarks::from);
                    (id, watermarks.map(|watermarks| (watermarks, memory.previous, memory.writes)))
                }
                Known::Flushed(watermarks) => {
                    let index = names.binary_search_by_key(&journal, |(journal, _)| *journal);
                    let index = index.map_err(|_| StoreError::corrupt(format!("the name of journal {journal} is missing")))?;
                    // Without chunks, only its head tells whether that is right.
                    let highest = keys[own.clone()].last().map(|last| last.last);
                    let watermarks = watermarks.zip(highest).map(|(watermarks, highest)| Watermarks { highest, ..watermarks });
                    (names[index].1.clone(), watermarks.map(|watermarks| (watermarks, None, Vec::new())))
                }
            };
            if !id.as_str().starts_with(prefix) {
                continue;
            }
            let page = source.filter(|_| cut != Some(journal)).and_then(|(watermarks, engine_to, newer)| {
                fill(Page::new(replay, watermarks, expecting), &rows[own], engine_to, &newer).ok()
            });
            pages.push((id, page.unwrap_or_else(|| ReplayPage::unread(replay, expecting(0)))));
        }
        Ok(FirstPages { pages, next: Some(end).filter(|end| end.0 < all_end) })
    }
}

fn fill<Events: ReplaySink>(
    mut page: Page<Events>,
    rows: &[Row],
    engine_to: Option<SequenceNumber>,
    newer: &[cairn_machine::StoredWrite],
) -> Result<ReplayPage<Events>, StoreError> {
    if page.is_empty_range() {
        return Ok(page.into_page(None));
    }
    let _ = page.push_chunks(rows, engine_to.unwrap_or(SequenceNumber::MAX))?;
    page.finish_with(newer)
}

fn read_names(keyspace: &dyn Keyspace, from: JournalId, end: JournalId) -> Result<Vec<(JournalId, PersistenceId)>, StoreError> {
    let rows = keyspace.scan(Scan::ascending(&name::key(from), &name::key(end), usize::MAX, usize::MAX))?;
    rows.iter().map(|(key, value)| Ok((name::decode_key(key)?, name::decode(value)?))).collect()
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Skipped, StoredEvent};

    use super::*;
    use crate::store::tests::harness::{Backend, Harness, delete, event, small, uncached};

    /// Each journal's events, and the number of journals that needed a replay of their own.
    async fn scan(store: &ShardStore, prefix: &str, replay: Replay) -> (Vec<(PersistenceId, Vec<StoredEvent>)>, usize) {
        let (mut found, mut replayed, mut next) = (Vec::new(), 0, Some(JournalId(1)));
        while let Some(from) = next {
            let first = store.read_first_pages(from, prefix, replay, Vec::with_capacity).await.expect("reads");
            for (id, mut page) in first.pages {
                if let Some(from) = page.next {
                    let rest = Replay { from, events_max: usize::MAX, ..replay };
                    page.events.extend(store.read_events(&id, rest).await.expect("reads").events);
                    replayed += 1;
                }
                found.push((id, page.events));
            }
            next = first.next;
        }
        (found, replayed)
    }

    #[tokio::test]
    async fn scan_equals_the_replays_and_needs_few_of_them() {
        for settings in [small(usize::MAX), uncached()] {
            let mut harness = Harness::new(Backend::memory(), settings).await;
            let names = Vec::from_iter((0..1_100).map(|number| format!("{}|{number}", ["cart", "order"][number % 2])));
            for round in 0..3 {
                for name in names.iter().step_by(round + 1) {
                    harness.append(name, 1 + round as u64).await;
                }
                if round == 0 {
                    let mut large = event(2, &[]);
                    large.payload.bytes = vec![7; CHUNK_BYTES].into();
                    harness.write("cart|500", &[large]).await;
                }
                if round == 1 {
                    harness.apply(vec![delete("cart|0", 2, false), delete("cart|2", 2, true), delete("order|1", 1, true)]).await;
                    harness.apply(Vec::from_iter(harness.repair("cart|4", 2, None, true))).await;
                }
                if round < 2 {
                    harness.flush().await;
                }
            }
            let stored = Replay { include_deleted: true, skipped: Skipped::Included, ..Replay::ALL };
            for (prefix, replay) in [("", stored), ("cart|", Replay::ALL), ("", Replay { events_max: 2, ..stored })] {
                let (found, replayed) = scan(harness.store(), prefix, replay).await;
                assert!(found.iter().map(|(id, _)| id.as_str()).eq(names.iter().filter(|name| name.starts_with(prefix))));
                for (id, events) in found {
                    let whole = Replay { events_max: usize::MAX, ..replay };
                    assert_eq!(events, harness.store().read_events(&id, whole).await.expect("reads").events, "{id}");
                }
                assert!(replayed <= 3 || replay.events_max == 2, "{replayed} journals were replayed");
            }
        }
    }

    #[tokio::test]
    async fn journal_with_a_missing_chunk_is_left_to_its_replay() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for _ in 0..2 {
            harness.append("a", 1).await;
            harness.flush().await;
        }
        harness.lose_row(crate::keys::Family::Chunk, 0);
        let first = harness.store().read_first_pages(JournalId(1), "", Replay::ALL, Vec::with_capacity).await.expect("reads");
        assert_eq!(first.pages[0].1, ReplayPage::unread(Replay::ALL, Vec::<StoredEvent>::new()));
    }
}
