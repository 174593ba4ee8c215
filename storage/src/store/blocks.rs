//! Decides which [blocks](crate::keys::block) a range of writes gets.
//!
//! A flush writes the blocks of its memtable. [`backfill`] builds those of earlier writes, [`gc`](super::gc::blocks) removes deleted
//! writes from them, and reads by position prefer them to the chunks.
//!
//! Invariant: no block is stored before a meta row that older releases refuse. Their purge would leave deleted events in the blocks.

pub(super) mod backfill;

use std::ops::Range;

use cairn_machine::{FIRST_FINISHED_VERSION, Position, ShardState, StoredWrite};
use indexmap::IndexMap;

use super::StoreError;
use crate::engine::{KeyspaceView, Row, RunRow};
use crate::keys::block::{self, Encoder, EntryRef};
use crate::keys::chunk;
use crate::seeded::Seeded;

/// A block ends with the write that brings it to this size before compression.
pub(super) const BLOCK_BYTES: usize = if cfg!(test) { 200 } else { 64 * 1024 };
/// A larger body is not copied. Reading it from its chunk costs little beside its size, and a copy would double the disk's work.
const BODY_BYTES_MAX: usize = if cfg!(test) { 50 } else { 2 * 1024 };
/// The same for all copies of a body in the blocks of tags.
const TAG_COPIES_BYTES_MAX: usize = 2 * BODY_BYTES_MAX;
/// What a block may take beyond its share of its entries' size, for headers and tables.
const COMPRESSED_BYTES_FREE: usize = 32;
/// A tag with fewer writes in one range gets no block, because that would hardly compress.
const TAG_WRITES_MIN: usize = if cfg!(test) { 2 } else { 16 };

/// Whether a shard in this state has blocks.
pub(crate) fn has_blocks(shard: &ShardState) -> bool {
    shard.version >= FIRST_FINISHED_VERSION
}

/// The positions whose blocks a generation lacks when it is installed with this state. `None` if it gets no blocks yet.
pub(crate) fn unbuilt_after_install(shard: &ShardState) -> Option<Range<Position>> {
    has_blocks(shard).then_some(Position(1)..shard.next_position)
}

/// Reads the positions whose blocks are still to be built. `None` if the keyspace gets no blocks yet. Blocks.
pub(super) fn read_unbuilt(keyspace: &dyn KeyspaceView) -> Result<Option<Range<Position>>, StoreError> {
    Ok(keyspace.get(&block::unbuilt_key())?.as_ref().map(block::decode_unbuilt).transpose()?)
}

/// The block rows for a range of positions, in key order. `writes` has each write that is not permanently deleted with its
/// persistence id, in position order. With `unbuilt`, the rows also record what remains to be built.
pub(super) fn rows<'a, Writes: Iterator<Item = (&'a [u8], &'a StoredWrite)>>(
    positions: Range<Position>,
    writes: Writes,
    unbuilt: Option<&Range<Position>>,
    seed: Seeded,
) -> Result<impl Iterator<Item = RunRow> + use<'a, Writes>, StoreError> {
    let entry = |(persistence_id, write): (_, &'a StoredWrite)| EntryRef {
        persistence_id,
        write,
        has_body: write.body.len() <= BODY_BYTES_MAX,
    };
    let all = Vec::from_iter(writes.map(entry));
    let mut tags = by_tag(&all, seed)?;
    tags.insert(0, (block::ALL.into(), all));
    let (mut tags, mut encoder) = (tags.into_iter(), Encoder::new());
    // The tag whose blocks are being encoded, the number of its entries that are done, and the next block's first position.
    let (mut current, mut done, mut start) = (tags.next(), 0, positions.start);
    let blocks = std::iter::from_fn(move || {
        while done == current.as_ref()?.1.len() {
            (current, done, start) = (tags.next(), 0, positions.start);
        }
        let (tag, entries) = current.as_ref()?;
        let taken = first_block(&entries[done..]);
        done += taken.len();
        let end = entries.get(done).map_or(positions.end, |next| next.write.position);
        Some(encode(&mut encoder, tag, std::mem::replace(&mut start, end)..end, taken))
    });
    Ok(unbuilt.map(block::unbuilt_row).into_iter().chain(blocks).map(|(key, value)| (key, Some(value))))
}

/// A tag's block gets no bodies if they hardly compress, as encrypted ones do. Each tag would otherwise add their whole size.
fn encode(encoder: &mut Encoder, tag: &str, positions: Range<Position>, entries: &[EntryRef<'_>]) -> Row {
    let (key, value) = encoder.row(tag, positions.clone(), entries);
    let bytes_max = COMPRESSED_BYTES_FREE + entries.iter().map(EntryRef::bytes).sum::<usize>() * 2 / 3;
    if tag == block::ALL || value.len() <= bytes_max {
        return (key, value);
    }
    encoder.row(tag, positions, &Vec::from_iter(entries.iter().map(|entry| EntryRef { has_body: false, ..*entry })))
}

fn first_block<'e, 'a>(entries: &'e [EntryRef<'a>]) -> &'e [EntryRef<'a>] {
    let mut bytes = 0;
    let last = entries.iter().position(|entry| {
        bytes += entry.bytes();
        bytes >= BLOCK_BYTES
    });
    last.map_or(entries, |last| &entries[..=last])
}

type TagEntries<'a> = (Box<str>, Vec<EntryRef<'a>>);

/// The entries of each tag that gets blocks, sorted by tag.
fn by_tag<'a>(all: &[EntryRef<'a>], seed: Seeded) -> Result<Vec<TagEntries<'a>>, StoreError> {
    let (mut tags, mut of_write) = (IndexMap::<Box<str>, Vec<EntryRef<'a>>, _>::with_hasher(seed), Vec::new());
    for (entry, write) in all.iter().zip(chunk::prefetched(all)) {
        write.visit_tags(|tag, _| {
            of_write.push(tags.get_index_of(tag).unwrap_or_else(|| tags.insert_full(tag.into(), Vec::with_capacity(1)).0));
        })?;
        of_write.sort_unstable();
        of_write.dedup();
        let has_body = entry.has_body && write.body.len() * of_write.len() <= TAG_COPIES_BYTES_MAX;
        of_write.drain(..).for_each(|index| tags[index].push(EntryRef { has_body, ..*entry }));
    }
    let mut tags = Vec::from_iter(tags.into_iter().filter(|(_, entries)| entries.len() >= TAG_WRITES_MIN));
    tags.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    Ok(tags)
}
