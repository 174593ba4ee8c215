//! Scrubber: a rate-limited background scan for corruption in data that no read touches. It never stops the store.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_machine::Position;

use super::{Corruption, Inner, ShardStore};
use crate::blocking::BlockingExt;
use crate::engine::Scrub;

/// The minimum bytes charged per step, because many small files load a disk as much as large reads do.
const STEP_BYTES_MIN: u64 = 64 * 1024;
/// The most places at which one scrub compares blocks with chunks, and the events for which a small store gets one.
const BLOCK_SAMPLES: u64 = 16;
const EVENTS_PER_SAMPLE: u64 = 4_096;

impl ShardStore {
    /// Verifies every file against its checksum, starting at the file chosen by the random number `random`. Returns the bytes read.
    /// A mismatch marks the store as [corrupt](Self::corruption), and it keeps running.
    pub async fn scrub(&self, random: usize, bytes_per_second: NonZeroU64) -> u64 {
        let (inner, mut bytes_read) = (&*self.inner, 0);
        let (generation, corruptions) = (inner.state().generation, inner.corruptions.load(Ordering::Relaxed));
        let mut pass = Pass::start(inner, random).await;
        while let Some(step) = pass.next().await {
            if inner.state().generation != generation {
                return bytes_read;
            }
            let bytes = step.unwrap_or_else(|what| {
                inner.mark_corrupt(Corruption::File, &what);
                0
            });
            bytes_read += bytes;
            let micros = bytes.max(STEP_BYTES_MIN) * 1_000_000 / bytes_per_second;
            tokio::time::sleep(Duration::from_micros(micros)).await;
        }
        if inner.corruptions.load(Ordering::Relaxed) == corruptions {
            inner.mark_files_intact();
            self.compare_blocks(random).await;
        }
        bytes_read
    }

    /// Compares samples of the blocks with the chunks. No digest covers the blocks, and a checksum does not prove them right.
    async fn compare_blocks(&self, random: usize) {
        let (keyspace, flushed_events) = {
            let state = self.inner.state();
            (Arc::clone(&state.keyspace), if state.unbuilt.is_some() { state.first_position().0 - 1 } else { 0 })
        };
        for sample in 0..BLOCK_SAMPLES.min(flushed_events.div_ceil(EVENTS_PER_SAMPLE)) {
            let offset = random as u64 % flushed_events + sample * (flushed_events / BLOCK_SAMPLES);
            let (inner, from) = (Arc::clone(&self.inner), Position(1 + offset % flushed_events));
            if let Err(error) = self.inner.blocking.run_in_background(move || inner.compare_blocks(from)).await {
                return self.inner.report_background_error(&keyspace, &error);
            }
        }
    }
}

/// A [`Scrub`] whose steps run on the background threads.
pub(super) struct Pass<'a> {
    inner: &'a Inner,
    steps: Option<Scrub>,
}

impl<'a> Pass<'a> {
    pub(super) async fn start(inner: &'a Inner, random: usize) -> Self {
        let keyspace = inner.keyspace();
        Self { inner, steps: Some(inner.blocking.run_in_background(move || keyspace.scrub(random)).await) }
    }

    pub(super) async fn next(&mut self) -> Option<Result<u64, String>> {
        let mut steps = self.steps.take()?;
        let (step, steps) = self.inner.blocking.run_in_background(move || (steps.next(), steps)).await;
        self.steps = Some(steps);
        step
    }
}
