//! Generations: each installed checkpoint becomes its own keyspace, and a durable pointer row names the current one.
//!
//! Invariants
//! - A generation becomes current atomically, in one ingestion, after it is complete.
//! - Opening the store drops all other generations.
//! - The pointer is written before the first generation is created, and is never deleted. If generations exist, a missing or
//!   dangling pointer is corruption.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{JournalId, Position, SequenceNumber, ShardId};

use super::error::StoreError;
use super::{Corruption, TimeIndex, blocks};
use crate::engine::{Engine, Keyspace, KeyspaceView, Scan};
use crate::keys::meta::Meta;
use crate::keys::{self, Family, meta, removal};

/// The keyspace that holds each shard's generation pointer and corruption mark.
const POINTERS: &str = "generations";
/// Row limit of one scan over the removal rows.
const REMOVAL_ROWS: usize = 4096;

/// Identifies one generation of a shard's state store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    /// The shard.
    pub shard: ShardId,
    /// The generation number, starting at 1.
    pub number: u64,
}

impl Generation {
    /// The name of its keyspace in the engine.
    #[must_use]
    pub fn keyspace_name(self) -> String {
        format!("shard-{}-generation-{}", self.shard, self.number)
    }

    fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.number.to_be_bytes())
    }

    fn parse(name: &str) -> Option<Self> {
        let (shard, number) = name.strip_prefix("shard-")?.split_once("-generation-")?;
        Some(Self { shard: ShardId(shard.parse().ok()?), number: number.parse().ok()? })
    }
}

/// The state loaded when a store is opened.
pub(crate) struct Opened {
    pub(crate) keyspace: Arc<dyn Keyspace>,
    pub(crate) generation: u64,
    pub(crate) meta: Meta,
    pub(crate) times: TimeIndex,
    pub(crate) unbuilt: Option<Range<Position>>,
    pub(crate) removals: BTreeMap<JournalId, SequenceNumber>,
    /// Deleted rows whose space is not reclaimed yet.
    pub(crate) rows_removed: u64,
    pub(crate) disk_bytes: u64,
    /// Its [corruption mark](super::corruption).
    pub(crate) corruption: Option<Corruption>,
}

impl Opened {
    /// A generation that was just installed.
    pub(crate) fn new(keyspace: Arc<dyn Keyspace>, generation: u64, meta: Meta, times: TimeIndex) -> Self {
        let (unbuilt, removals) = (blocks::unbuilt_after_install(&meta.shard), BTreeMap::new());
        Self { keyspace, generation, meta, times, unbuilt, removals, rows_removed: 0, disk_bytes: 0, corruption: None }
    }
}

/// Opens a shard's current generation and drops all others. Blocks.
pub(crate) fn open_current(engine: &dyn Engine, shard: ShardId) -> Result<Opened, StoreError> {
    let pointers = engine.open(POINTERS)?;
    let pointed = current(&*pointers, shard)?;
    let existing: Vec<_> = engine.keyspaces()?.into_iter().filter(|name| is_of(name, shard)).collect();
    if !existing.is_empty() && pointed.is_none_or(|pointed| !existing.contains(&pointed.keyspace_name())) {
        let what =
            pointed.map_or("is missing".to_owned(), |pointed| format!("names the missing keyspace {}", pointed.keyspace_name()));
        let existing = existing.join(" and ");
        return Err(StoreError::corrupt(format!(
            "the generation pointer of shard {shard} {what}, but the engine has {existing}"
        )));
    }
    let generation = pointed.unwrap_or(Generation { shard, number: 1 });
    if pointed.is_none() {
        make_current(engine, generation)?;
    }
    drop_other_generations(engine, generation)?;
    let keyspace = engine.open(&generation.keyspace_name())?;
    let meta = read_meta(&*keyspace)?.unwrap_or_default();
    let removals = read_removals(&*keyspace)?;
    let rows_removed = keyspace.rows_removed_estimate()?;
    let mark = pointers.get(&mark_key(shard))?;
    let corruption = [Corruption::File, Corruption::Row].into_iter().find(|kind| mark == Some(mark_value(generation, *kind)));
    Ok(Opened {
        disk_bytes: keyspace.disk_bytes(),
        times: TimeIndex::read(&*keyspace, meta.shard.next_position)?,
        unbuilt: blocks::read_unbuilt(&*keyspace)?,
        keyspace,
        generation: generation.number,
        meta,
        removals,
        rows_removed,
        corruption,
    })
}

/// Reads a keyspace's meta row. An empty keyspace has none. Blocks.
pub(crate) fn read_meta(keyspace: &dyn KeyspaceView) -> Result<Option<Meta>, StoreError> {
    let value = keyspace.get(&meta::key())?;
    Ok(value.as_ref().map(meta::decode).transpose()?)
}

/// Reads the deletions that GC has not processed yet. Blocks.
pub(crate) fn read_removals(keyspace: &dyn KeyspaceView) -> Result<BTreeMap<JournalId, SequenceNumber>, StoreError> {
    let mut removals = BTreeMap::new();
    let mut start: Bytes = Bytes::copy_from_slice(&Family::Removal.start());
    let end = Family::Removal.end();
    loop {
        let rows = keyspace.scan(Scan::ascending(&start, &end, REMOVAL_ROWS, usize::MAX))?;
        let Some((last, _)) = rows.last() else { return Ok(removals) };
        start = keys::after(last);
        for (key, value) in &rows {
            removals.insert(removal::decode_key(key)?, removal::decode(value)?);
        }
    }
}

fn is_of(name: &str, shard: ShardId) -> bool {
    Generation::parse(name).is_some_and(|found| found.shard == shard)
}

fn pointer_key(shard: ShardId) -> Bytes {
    Bytes::copy_from_slice(&shard.0.to_be_bytes())
}

/// Earlier releases read only the pointer keys, so they ignore this row.
fn mark_key(shard: ShardId) -> Bytes {
    [&pointer_key(shard)[..], b"corrupt"].concat().into()
}

fn mark_value(generation: Generation, corruption: Corruption) -> Bytes {
    let kind = if corruption == Corruption::Row { &b"row"[..] } else { b"" };
    [&generation.encode()[..], kind].concat().into()
}

/// Durably sets or clears a generation's corruption mark. Blocks.
pub(super) fn set_corrupt(engine: &dyn Engine, generation: Generation, corruption: Option<Corruption>) -> Result<(), StoreError> {
    let mut run = std::iter::once((mark_key(generation.shard), corruption.map(|kind| mark_value(generation, kind))));
    Ok(engine.open(POINTERS)?.ingest(&mut run)?)
}

fn current(pointers: &dyn Keyspace, shard: ShardId) -> Result<Option<Generation>, StoreError> {
    let Some(value) = pointers.get(&pointer_key(shard))? else { return Ok(None) };
    let number = value.as_ref().try_into().map_err(|_| StoreError::corrupt("malformed generation pointer"))?;
    Ok(Some(Generation { shard, number: u64::from_be_bytes(number) }))
}

/// Durably makes a generation current. Blocks.
pub(crate) fn make_current(engine: &dyn Engine, generation: Generation) -> Result<(), StoreError> {
    let mut run = std::iter::once((pointer_key(generation.shard), Some(generation.encode())));
    Ok(engine.open(POINTERS)?.ingest(&mut run)?)
}

/// Drops all generations of the shard except `kept`. Blocks.
pub(crate) fn drop_other_generations(engine: &dyn Engine, kept: Generation) -> Result<(), StoreError> {
    for name in engine.keyspaces()? {
        if Generation::parse(&name).is_some_and(|found| found.shard == kept.shard && found != kept) {
            engine.drop_keyspace(&name)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_engine::{MemoryDisk, MemoryEngine};

    #[test]
    fn names_round_trip() {
        let generation = Generation { shard: ShardId(13), number: 7 };
        assert_eq!(Generation::parse(&generation.keyspace_name()), Some(generation));
        assert_eq!(Generation::parse(POINTERS), None);
    }

    #[test]
    fn dangling_pointer_is_corruption_and_drops_nothing() {
        let engine = MemoryEngine::open(MemoryDisk::new());
        let [old, live] = [1, 2].map(|number| Generation { shard: ShardId(3), number });
        engine.open(&live.keyspace_name()).expect("opens");
        make_current(&engine, old).expect("switches");
        assert!(matches!(open_current(&engine, old.shard), Err(StoreError::Corrupt { .. })));
        assert!(engine.keyspaces().expect("lists").contains(&live.keyspace_name()), "nothing is dropped");
    }

    #[test]
    fn missing_pointer_is_corruption_and_drops_nothing() {
        let engine = MemoryEngine::open(MemoryDisk::new());
        let (shard, other) = (ShardId(3), ShardId(4));
        let live = Generation { shard, number: 2 };
        make_current(&engine, live).expect("switches");
        open_current(&engine, shard).expect("opens");
        engine.drop_keyspace(POINTERS).expect("drops");
        let opened = open_current(&engine, shard);
        assert!(matches!(opened, Err(StoreError::Corrupt { .. })));
        assert!(engine.keyspaces().expect("lists").contains(&live.keyspace_name()), "nothing is dropped");
        let opened = open_current(&engine, other).expect("another shard is new");
        assert_eq!(opened.generation, 1);
    }
}
