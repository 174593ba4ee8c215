//! Reads by position from [blocks](crate::keys::block), and the reads of the chunks that build and verify them.

use std::ops::Range;

use bytes::Bytes;
use cairn_machine::{Position, SLICES, Skipped};

use super::index::{Index, Step};
use super::lookup::Finder;
use super::page::Page;
use super::{Collected, PositionedEvent, PositionedEvents, PositionsRead};
use crate::engine::Keyspace;
use crate::keys::block::{self, Entry};
use crate::keys::position::WriteRef;
use crate::seeded::Seeded;
use crate::store::cache::Caches;
use crate::store::{Inner, StoreError};

/// The backfill's own chunk cache, which is outside the node's memory budget.
const CHUNK_CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The most events that the scrub compares at one place.
const COMPARED_EVENTS_MAX: usize = 256;
const COMPARED_BYTES_MAX: usize = 1024 * 1024;

/// The matching entries of a block, from a reader's position on.
pub(super) struct Block {
    entries: Vec<Entry>,
    /// With the entries that do not match.
    examined: usize,
    end: Position,
}

/// The journals that a reader wants.
#[derive(Clone, Copy)]
pub(super) struct Filter<'a> {
    pub prefix: &'a str,
    pub slices: Option<(u16, u16)>,
}

impl Block {
    /// Reads the block whose range has `position`, if there is one. Blocks.
    pub(super) fn read(
        keyspace: &dyn Keyspace,
        caches: &Caches,
        index: Index<'_>,
        Filter { prefix, slices }: Filter<'_>,
        position: Position,
    ) -> Result<Option<Self>, StoreError> {
        let tag = match index {
            Index::Positions => block::ALL,
            Index::Tag(block::ALL) => return Ok(None),
            Index::Tag(tag) => tag,
        };
        // Unlike a scan, a seek does not pass over the tombstones of a mass deletion.
        let found = keyspace.seek(&block::from(tag, position), &block::from(tag, Position(u64::MAX)))?;
        let Some(encoded_key) = found else { return Ok(None) };
        let key = block::decode_key(&encoded_key)?;
        let value = if key.positions.contains(&position) { keyspace.get(&encoded_key)? } else { None };
        let Some(value) = value else { return Ok(None) };
        let is_passed = |entry: &Entry| WriteRef::from(&entry.write).end() <= position;
        let has_prefix = |entry: &Entry| entry.persistence_id.as_bytes().starts_with(prefix.as_bytes());
        let (examined, entries) = match slices.filter(|slices| *slices != (0, SLICES - 1)) {
            None => {
                let mut entries = block::decode(&key, &value)?;
                let examined = entries.len();
                entries.retain(|entry| !is_passed(entry) && has_prefix(entry));
                (examined, entries)
            }
            Some((first, last)) => {
                let decoded = match caches.blocks.get(&encoded_key, &value) {
                    Some(decoded) => decoded,
                    None => block::decode(&key, &value).map(|entries| caches.blocks.put((encoded_key, value), entries))?,
                };
                let in_range =
                    decoded.iter().filter(|(slice, _)| (first..=last).contains(&slice.number())).map(|(_, entry)| entry);
                (decoded.len(), in_range.filter(|entry| !is_passed(entry) && has_prefix(entry)).cloned().collect())
            }
        };
        Ok(Some(Self { entries, examined, end: key.positions.end }))
    }

    /// What it adds to the index entries that a page has examined.
    pub(super) fn cost(&self) -> usize {
        let lookups = self.entries.iter().filter(|entry| entry.write.body.is_empty()).count();
        16 + self.examined / 8 + lookups
    }

    /// Adds its events to a page, until that is full. Blocks.
    pub(super) fn add_to(
        self,
        page: &mut Page<'_, impl PositionedEvents>,
        inner: &Inner,
        finder: &mut Finder<'_>,
    ) -> Result<(), StoreError> {
        inner.reads.record_lookup();
        let watermarks = {
            let state = inner.state();
            Vec::from_iter(self.entries.iter().map(|entry| state.watermarks.get(entry.write.journal)))
        };
        let step = Step { wanted: self.entries.iter().map(|entry| WriteRef::from(&entry.write)).collect(), end: self.end };
        let mut entries = self.entries.into_iter().zip(watermarks);
        page.fill(&step, |wanted| {
            let (entry, watermarks) = entries.find(|(entry, _)| entry.write.position == wanted.position).expect("it is listed");
            finder.complete(entry, watermarks)
        })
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
        let (copied, stored) = (copied?, stored?);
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
