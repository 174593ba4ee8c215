//! Looks for damage where nobody reads: slowly, in the background, and without stopping anything (decision 65).

use std::num::NonZeroU64;
use std::time::Duration;

use super::{ShardStore, StoreError};
use crate::blocking::BlockingExt;

/// A step takes its time as if it had read so many bytes at least: a disk is as busy with many small files.
const STEP_BYTES_MIN: u64 = 64 * 1024;

impl ShardStore {
    /// Compares every file with its checksum, from a drawn one on, and gives how many bytes that has read. Each that differs is logged, and
    /// counted as [damage](super::TablesStatistics::damages); the tables go on.
    pub async fn scrub(&self, draw: usize, bytes_per_second: NonZeroU64) -> u64 {
        let (inner, table, mut bytes_read) = (&self.inner, self.inner.table(), 0);
        let mut pass = inner.blocking.run_in_background(move || table.scrub(draw)).await;
        loop {
            let step;
            (step, pass) = inner.blocking.run_in_background(move || (pass.next(), pass)).await;
            let bytes = match step {
                None => return bytes_read,
                Some(Ok(bytes)) => bytes,
                Some(Err(what)) => {
                    inner.note(StoreError::Damaged { what });
                    0
                }
            };
            bytes_read += bytes;
            let micros = bytes.max(STEP_BYTES_MIN) * 1_000_000 / bytes_per_second;
            tokio::time::sleep(Duration::from_micros(micros)).await;
        }
    }
}
