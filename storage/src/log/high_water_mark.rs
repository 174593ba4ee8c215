//! WAL high-water mark: the file `LAST` records a batch that was definitely synced, so that recovery detects a lost tail.
//!
//! It is written in the background every second, and shortly after the WAL goes idle or starts a segment. The loss of batches
//! synced since then is not detected.
//!
//! The file has two slots, which are overwritten alternately. A torn write destroys one and leaves the other, with a slightly
//! older mark.
//!
//! Invariant: a slot gets new content only while the other slot is durable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cairn_machine::ShardId;
use xxhash_rust::xxh3::xxh3_64;

use super::error::LogError;
use super::frame::VERSION;
use crate::fs::{File, Fs, OpenMode, write_file_atomically};

/// The name of the high-water mark file, which every WAL directory contains.
pub const LAST_NAME: &str = "LAST";
/// The maximum number of shards in a slot.
pub(super) const LAST_SHARDS_MAX: u16 = 1000;

/// Persisted.
const MAGIC: [u8; 4] = *b"CRNE";
const SLOT_BYTES: usize = 16 << 10;
const FIXED_BYTES: usize = 28;
const SHARD_BYTES: usize = 10;

const _: () = assert!(FIXED_BYTES + LAST_SHARDS_MAX as usize * SHARD_BYTES + 8 <= SLOT_BYTES);

/// The content of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HighWaterMark {
    /// The last synced batch, or 0 if there is none.
    pub batch: u64,
    /// Each shard's last index saved as committed.
    pub committed: BTreeMap<ShardId, u64>,
}

/// The open `LAST` file.
pub(super) struct LastFile {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The write count, which selects the next slot.
    sequence: u64,
}

impl LastFile {
    /// Creates the file for a new WAL.
    pub async fn create(fs: &dyn Fs, dir: &Path) -> Result<(), LogError> {
        let path = dir.join(LAST_NAME);
        let mut bytes = BytesMut::from(&encode(0, &HighWaterMark::default())[..]);
        bytes.resize(2 * SLOT_BYTES, 0);
        let written = write_file_atomically(fs, &path, bytes.freeze()).await;
        written.map_err(|error| LogError::io("write", &path, error))
    }

    pub async fn open(fs: &dyn Fs, dir: &Path) -> Result<(Self, HighWaterMark), LogError> {
        let path = dir.join(LAST_NAME);
        let opened = fs.open(&path, OpenMode::ReadWrite).await;
        let file = opened.map_err(|error| LogError::io("open", &path, error))?;
        let read = file.read_at(0, 2 * SLOT_BYTES).await;
        let bytes = read.map_err(|error| LogError::io("read", &path, error))?;
        match newest_slot(&bytes) {
            Slot::Valid(sequence, mark) => Ok((Self { path, file, sequence: sequence + 1 }, mark)),
            Slot::OtherVersion(found) => Err(LogError::UnsupportedVersion { file: path, found, supported: VERSION }),
            Slot::Nothing => {
                let what = "neither of its two slots is valid".to_owned();
                Err(LogError::Corrupt { file: path, offset: 0, expected_batch: None, found_batch: None, what })
            }
        }
    }

    /// Rewrites and syncs the slot that was read. After a process kill it may exist only in the page cache.
    pub async fn rewrite(&mut self, mark: &HighWaterMark) -> Result<(), LogError> {
        self.sequence -= 1;
        self.write(mark).await
    }

    /// Writes and syncs.
    pub async fn write(&mut self, mark: &HighWaterMark) -> Result<(), LogError> {
        let slot = self.sequence % 2 * SLOT_BYTES as u64;
        let written = self.file.write_at(slot, encode(self.sequence, mark)).await;
        written.map_err(|error| LogError::io("write", &self.path, error))?;
        self.file.sync_data().await.map_err(|error| LogError::io("sync", &self.path, error))?;
        self.sequence += 1;
        Ok(())
    }
}

fn encode(sequence: u64, mark: &HighWaterMark) -> Bytes {
    let mut bytes = BytesMut::with_capacity(FIXED_BYTES + mark.committed.len() * SHARD_BYTES + 8);
    bytes.put_slice(&MAGIC);
    bytes.put_u32_le(u32::from(VERSION));
    bytes.put_u64_le(sequence);
    bytes.put_u64_le(mark.batch);
    bytes.put_u32_le(u32::try_from(mark.committed.len()).expect("shard ids have 16 bits"));
    for (shard, index) in &mark.committed {
        bytes.put_u16_le(shard.0);
        bytes.put_u64_le(*index);
    }
    bytes.put_u64_le(xxh3_64(&bytes));
    bytes.freeze()
}

/// A decoded slot.
pub(super) enum Slot {
    /// Never written, torn or corrupt.
    Nothing,
    Valid(u64, HighWaterMark),
    /// Valid, but in another format version.
    OtherVersion(u8),
}

/// The newest valid slot of the file.
pub(super) fn newest_slot(file: &Bytes) -> Slot {
    let slot = |start: usize| decode(&file.slice(start.min(file.len())..(start + SLOT_BYTES).min(file.len())));
    match (slot(0), slot(SLOT_BYTES)) {
        (other @ Slot::OtherVersion(_), _) | (_, other @ Slot::OtherVersion(_)) => other,
        (Slot::Valid(first, _), newer @ Slot::Valid(second, _)) if first < second => newer,
        (Slot::Nothing, only) | (only, _) => only,
    }
}

fn decode(slot: &Bytes) -> Slot {
    let mut fields = slot.clone();
    if fields.len() < FIXED_BYTES || fields[..4] != MAGIC {
        return Slot::Nothing;
    }
    fields.advance(4);
    let version = fields.get_u32_le();
    let sequence = fields.get_u64_le();
    let batch = fields.get_u64_le();
    let count = fields.get_u32_le() as usize;
    let end = FIXED_BYTES.saturating_add(count.saturating_mul(SHARD_BYTES));
    if slot.len() < end.saturating_add(8) || (&slot[end..end + 8]).get_u64_le() != xxh3_64(&slot[..end]) {
        return Slot::Nothing;
    }
    if version != u32::from(VERSION) {
        return Slot::OtherVersion(u8::try_from(version).unwrap_or(u8::MAX));
    }
    let committed = (0..count).map(|_| (ShardId(fields.get_u16_le()), fields.get_u64_le())).collect();
    Slot::Valid(sequence, HighWaterMark { batch, committed })
}
