//! WAL replay: rebuilds each shard's index from the records, in order.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_machine::ShardId;

use super::index::{Location, ShardIndex};
use super::record::{Record, RecordKind, Records};
use super::segment_header::{Opening, WrittenShard};
use crate::EntryId;

/// The state of all shards after the records replayed so far.
#[derive(Default)]
pub(super) struct Rebuild {
    pub shards: BTreeMap<ShardId, RebuiltShard>,
}

#[derive(Default)]
pub(super) struct RebuiltShard {
    pub written: WrittenShard,
    pub index: ShardIndex,
}

impl Rebuild {
    /// Starts from the oldest segment's opening frame, which is the only record of earlier state.
    pub fn begin(&mut self, opening: Opening) {
        for (shard, written) in opening.shards {
            let index = ShardIndex::starting_at(written.purged, written.last);
            self.shards.insert(shard, RebuiltShard { written, index });
        }
    }

    /// A later segment's opening frame must match the replayed state.
    pub fn check_opening(&self, opening: &Opening) -> Result<(), String> {
        let same = opening.shards.len() == self.shards.len()
            && opening
                .shards
                .iter()
                .all(|(shard, written)| self.shards.get(shard).is_some_and(|rebuilt| rebuilt.written == *written));
        if same { Ok(()) } else { Err("the segment's opening frame does not match the preceding segments".to_owned()) }
    }

    /// Replays the records of one batch. `body` is at `body_offset` in the segment.
    pub fn apply_body(&mut self, segment: u32, body_offset: usize, body: &Bytes, records: u32) -> Result<(), String> {
        for (number, record) in Records::of(body, records).enumerate() {
            let (at, record) = record?;
            let location = Location { segment, offset: offset(body_offset + at), bytes: offset(record.bytes()) };
            self.apply(&record, location).map_err(|what| format!("record {number}: shard {}: {what}", record.shard))?;
        }
        Ok(())
    }

    fn apply(&mut self, record: &Record, location: Location) -> Result<(), String> {
        let shard = self.shards.entry(record.shard).or_default();
        let id = || record.id.ok_or_else(|| "no entry id".to_owned());
        match record.kind {
            RecordKind::Entry => shard.append(id()?, location),
            RecordKind::Copied => {
                let id = id()?;
                let fits = shard.index.restore_copied(id, location);
                if fits { Ok(()) } else { Err(format!("the copy of entry {id} is inconsistent with the log")) }
            }
            RecordKind::Truncate => shard.truncate(record.id),
            RecordKind::Purge => {
                let up_to = id()?;
                shard.index.purge(up_to);
                shard.written.purge(up_to);
                Ok(())
            }
            RecordKind::Vote => {
                // Copied, so that the vote does not pin the whole segment in memory.
                shard.written.vote = Some(Bytes::copy_from_slice(&record.payload));
                Ok(())
            }
            RecordKind::Committed => {
                shard.written.committed = Some(id()?);
                Ok(())
            }
        }
    }

    /// After replay: checks that no live entry is missing.
    pub fn check_complete(&self) -> Result<(), String> {
        for (shard, rebuilt) in &self.shards {
            let missing = match rebuilt.written.first {
                Some(first) => rebuilt.index.first_missing(first),
                None if rebuilt.index.is_empty() => None,
                None => Some(rebuilt.index.first()),
            };
            if let Some(index) = missing {
                return Err(format!("shard {shard}: entry {index} is missing"));
            }
            self.check_covers_commit(*shard, rebuilt.written.committed.map(|committed| committed.index))?;
        }
        Ok(())
    }

    /// A log that ends below its saved commit index has lost its tail.
    pub fn check_covers_commit(&self, shard: ShardId, committed: Option<u64>) -> Result<(), String> {
        let last = self.shards.get(&shard).and_then(|rebuilt| rebuilt.written.last).map(|last| last.index);
        if last < committed {
            return Err(format!("shard {shard}: the log ends at index {last:?}, below the commit index {committed:?}"));
        }
        Ok(())
    }
}

impl RebuiltShard {
    fn append(&mut self, id: EntryId, location: Location) -> Result<(), String> {
        if self.index.next().is_some_and(|next| next != id.index) {
            return Err(format!("entry {id} does not follow {:?}", self.index.last()));
        }
        self.index.push(id, location, None);
        self.written.append(id);
        Ok(())
    }

    fn truncate(&mut self, last_kept: Option<EntryId>) -> Result<(), String> {
        if let Some(kept) = last_kept {
            let known = self.index.get(kept.index).filter(|indexed| indexed.location.is_stored()).map(|indexed| indexed.id);
            if self.index.last().is_none_or(|last| last.index < kept.index) || known.is_some_and(|known| known != kept) {
                return Err(format!("truncated after entry {kept}, which is not in the log"));
            }
        }
        self.index.truncate(last_kept);
        self.written.truncate(last_kept);
        Ok(())
    }
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("segments are far below 4 GiB")
}
