//! Scrubber: a rate-limited background scan for corruption in data that no read touches. It never stops the store.

use std::num::NonZeroU64;
use std::time::Duration;

use super::{ShardStore, StoreError};
use crate::blocking::BlockingExt;

/// The minimum bytes charged per step, because many small files load a disk as much as large reads do.
const STEP_BYTES_MIN: u64 = 64 * 1024;

impl ShardStore {
    /// Verifies every file against its checksum, starting at the file chosen by the random number `draw`. Returns the bytes read.
    /// Each mismatch is logged and counted as [corruption](super::TablesStatistics::damages), and the store keeps running.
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
