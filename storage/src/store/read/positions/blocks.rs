//! Reads by position from [blocks](crate::keys::block), and the reads of the chunks that build and verify them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Position, SLICES, Skipped};

use super::index::{Index, STEP_POSITIONS, Step};
use super::lookup::Finder;
use super::page::Page;
use super::{Collected, PositionedEvent, PositionedEvents, PositionsRead};
use crate::engine::{Keyspace, Scan};
use crate::keys::block::{self, BlockKey, Entry};
use crate::keys::position::WriteRef;
use crate::seeded::Seeded;
use crate::store::cache::{Caches, Decoded};
use crate::store::{Inner, StoreError};

/// The most blocks that one scan fetches.
const FETCHED_MAX: usize = 32;
/// The backfill's own chunk cache, which is outside the node's memory budget.
const CHUNK_CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The most events that the scrub compares at one place.
const COMPARED_EVENTS_MAX: usize = 256;
const COMPARED_BYTES_MAX: usize = 1024 * 1024;

/// The blocks of one index, for one page. A lookup costs nearly as much as decoding a block, so each scan fetches several.
pub(super) struct Blocks<'a> {
    keyspace: &'a dyn Keyspace,
    caches: &'a Caches,
    tag: &'a str,
    rows_max: usize,
    fetched: VecDeque<(BlockKey, Bytes)>,
}

/// A decoded block.
pub(super) struct Block {
    entries: Decoded,
    end: Position,
}

impl<'a> Blocks<'a> {
    /// `None` if the index can have none. `expected` is how many will probably be needed.
    pub(super) fn of(keyspace: &'a dyn Keyspace, caches: &'a Caches, index: Index<'a>, expected: usize) -> Option<Self> {
        let tag = match index {
            Index::Positions => block::ALL,
            Index::Tag(block::ALL) => return None,
            Index::Tag(tag) => tag,
        };
        Some(Self { keyspace, caches, tag, rows_max: expected.clamp(1, FETCHED_MAX), fetched: VecDeque::new() })
    }

    /// The block whose range has `position`, if there is one. Positions must ascend. Blocks.
    pub(super) fn at(&mut self, position: Position) -> Result<Option<Block>, StoreError> {
        while self.fetched.pop_front_if(|(key, _)| key.positions.end <= position).is_some() {}
        if self.fetched.is_empty() {
            self.fetch(position)?;
        }
        let Some((key, value)) = self.fetched.pop_front_if(|(key, _)| key.positions.contains(&position)) else { return Ok(None) };
        Ok(Some(Block { end: key.positions.end, entries: self.caches.blocks.decode(key, value)? }))
    }

    fn fetch(&mut self, position: Position) -> Result<(), StoreError> {
        // Unlike a scan, a seek does not pass over the tombstones of a mass deletion.
        let found = self.keyspace.seek(&block::from(self.tag, position), &block::from(self.tag, Position(u64::MAX)))?;
        let Some(start) = found else { return Ok(()) };
        let first = block::decode_key(&start)?.positions;
        if first.contains(&position) {
            let end = block::from(self.tag, Position(first.end.0.saturating_add(STEP_POSITIONS)));
            for (key, value) in self.keyspace.scan(Scan::ascending(&start, &end, self.rows_max, usize::MAX))? {
                self.fetched.push_back((block::decode_key(&key)?, value));
            }
        }
        Ok(())
    }
}

impl Block {
    /// Adds its matching events to a page, until that is full. Returns how many index entries that work equals. Blocks.
    pub(super) fn add_to(
        self,
        page: &mut Page<'_, impl PositionedEvents>,
        inner: &Inner,
        finder: &mut Finder<'_>,
        prefix: &str,
        slices: Option<(u16, u16)>,
    ) -> Result<usize, StoreError> {
        inner.reads.record_lookup();
        let (first, last) = slices.unwrap_or((0, SLICES - 1));
        let rest = &self.entries[self.entries.partition_point(|(_, entry)| WriteRef::from(&entry.write).end() <= page.next())..];
        let in_range = rest.iter().filter(|(slice, _)| (first..=last).contains(&slice.number())).map(|(_, entry)| entry);
        let matching = in_range.filter(|entry| prefix.is_empty() || entry.persistence_id.as_str().starts_with(prefix));
        let entries = {
            let state = inner.state();
            Vec::from_iter(matching.map(|entry| (entry, state.watermarks.get(entry.write.journal))))
        };
        let lookups = entries.iter().filter(|(entry, _)| entry.write.body.is_empty()).count();
        let step = Step { wanted: entries.iter().map(|(entry, _)| WriteRef::from(&entry.write)).collect(), end: self.end };
        let mut entries = entries.into_iter();
        page.fill(&step, |wanted| {
            let (entry, watermarks) = entries.find(|(entry, _)| entry.write.position == wanted.position).expect("it is listed");
            finder.complete(entry.clone(), watermarks)
        })?;
        Ok(16 + rest.len() / 8 + lookups)
    }
}

impl Inner {
    /// Decodes up to `count` blocks from `from` on into the cache, if a thread for reads by position is idle.
    pub(super) fn read_ahead(self: &Arc<Self>, tag: Option<&str>, mut from: Position, count: usize) {
        let (inner, tag) = (Arc::clone(self), tag.map(str::to_owned));
        self.reads.run_if_idle(move || {
            let _reader = inner.readers.enter();
            let (keyspace, caches) = {
                let state = inner.state();
                (Arc::clone(&state.keyspace), Arc::clone(&state.caches))
            };
            let Some(mut blocks) = Blocks::of(&*keyspace, &caches, Index::of(tag.as_deref()), count) else { return };
            for _ in 0..blocks.rows_max {
                // The reader meets any error itself.
                let Ok(Some(block)) = blocks.at(from) else { return };
                from = block.end;
            }
        });
    }
}

/// Reads the first flushed writes of `positions` from the chunks, until `is_full` accepts their number and bytes. Omits those whose
/// permanent deletion is durable. Also returns the position that it has reached. Blocks.
pub(in crate::store) fn read_entries(
    inner: &Inner,
    keyspace: &dyn Keyspace,
    positions: Range<Position>,
    is_full: impl Fn(usize, usize) -> bool,
) -> Result<(Vec<Entry>, Position), StoreError> {
    let (mut entries, mut next, mut examined, mut bytes) = (Vec::new(), positions.start, 0, 0);
    // The shared cache may still have chunks from before a purge.
    let caches = Caches::new(Seeded(inner.settings.hash_seed), inner.settings.chunk_cache_bytes_max.min(CHUNK_CACHE_BYTES_MAX));
    let mut finder = Finder::of_durable(inner, keyspace, &caches);
    while next < positions.end {
        let wanted = super::index::read_records(keyspace, next)?.wanted;
        for wanted in wanted.iter().take_while(|wanted| wanted.position < positions.end) {
            if !wanted.is_removed()
                && let Some(mut found) = finder.find(wanted)?
            {
                // A slice would keep its whole chunk in memory.
                found.write.body = Bytes::copy_from_slice(&found.write.body);
                bytes += found.write.body.len();
                entries.push(Entry { persistence_id: found.persistence_id, write: found.write });
            }
            (next, examined) = (wanted.end().min(positions.end), examined + 1);
            if is_full(examined, bytes) {
                return Ok((entries, next));
            }
        }
    }
    Ok((entries, next))
}

impl Inner {
    /// Checks that the blocks and the chunks have the same events after `from`, and the same for one of their tags. Blocks.
    pub(in crate::store) fn compare_blocks(&self, from: Position) -> Result<(), StoreError> {
        let events = self.compare_page(Index::Positions, from)?;
        let tag = events.iter().find_map(|found| found.event.event.tags.first());
        tag.map_or(Ok(()), |tag| self.compare_page(Index::Tag(tag), from).map(drop))
    }

    fn compare_page(&self, index: Index<'_>, from: Position) -> Result<Vec<PositionedEvent>, StoreError> {
        let (events_max, bytes_max) = (COMPARED_EVENTS_MAX, COMPARED_BYTES_MAX);
        let read = PositionsRead { from, events_max, bytes_max, skipped: Skipped::Included, ..PositionsRead::ALL };
        let deletions = self.state().deletions;
        let [copied, stored] = [true, false].map(|uses_blocks| self.read_older::<Collected>(index, "", read, uses_blocks));
        let (copied, stored) = (copied?.0, stored?.0);
        let end = copied.next.min(stored.next);
        let [copied, stored] = [copied, stored].map(|mut page| {
            page.events.0.retain(|found| found.event.position < end);
            page.events.0
        });
        // A deletion or a repair in between explains a difference.
        if copied != stored && self.state().deletions == deletions {
            return Err(StoreError::corrupt(format!("a block differs from the chunks between positions {from} and {end}")));
        }
        Ok(stored)
    }
}
