//! Builds the blocks of the writes that were flushed before the upgrade was finished, or came in a checkpoint.
//!
//! Each step stores its blocks atomically with the range that remains, so the work continues after a crash.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_machine::Position;
use tokio::time::{Instant, sleep};

use crate::blocking::BlockingExt;
use crate::engine::{IoPriority, Keyspace, RunRow};
use crate::seeded::Seeded;
use crate::store::read::read_entries;
use crate::store::{Inner, StoreError};

/// Limits of one step. Each one adds a sorted run, and its tags need enough writes for a block.
const STEP_WRITES: usize = if cfg!(test) { 5 } else { 32 * 1024 };
const STEP_BYTES: usize = 16 * 1024 * 1024;
/// Blocks are optional, so they leave this multiple of the space that a checkpoint must leave free.
const FREE_BYTES_FACTOR: u64 = 8;
/// They also leave the store's size divided by this, for its compactions.
const FREE_BYTES_DIVISOR: u64 = 4;
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Builds the next blocks, and pauses for as long as that took. Returns false if there is nothing to do for now. `awaits_space`
/// is kept between the steps, so that a wait is logged once.
pub(in crate::store) async fn step(weak: &Weak<Inner>, awaits_space: &mut bool) -> bool {
    let Some(inner) = weak.upgrade().filter(|inner| inner.check().is_ok()) else { return false };
    let (keyspace, unbuilt) = {
        let state = inner.state();
        (Arc::clone(&state.keyspace), state.unbuilt.clone())
    };
    let Some(unbuilt) = unbuilt.filter(|unbuilt| !unbuilt.is_empty()) else { return false };
    let (missing_bytes, permits) = (missing_bytes(&inner, &keyspace).await, Arc::clone(&inner.settings.backfill_permits));
    if !std::mem::replace(awaits_space, missing_bytes > 0) && missing_bytes > 0 {
        tracing::warn!(shard = %inner.shard, missing_bytes, "building blocks waits for disk space, so queries stay slower");
    }
    // Neither may be kept alive by waiting.
    let weak_keyspace = Arc::downgrade(&keyspace);
    drop((inner, keyspace));
    if *awaits_space {
        sleep(SPACE_POLL_INTERVAL).await;
        return true;
    }
    let (_permit, started) = (permits.acquire().await, Instant::now());
    let Some((inner, keyspace)) = weak.upgrade().zip(weak_keyspace.upgrade()) else { return false };
    let continues = build(inner, keyspace, unbuilt).await;
    sleep(started.elapsed()).await;
    continues
}

/// How much more free space a step needs.
async fn missing_bytes(inner: &Inner, keyspace: &Arc<dyn Keyspace>) -> u64 {
    let (engine, keyspace) = (Arc::clone(&inner.engine), Arc::clone(keyspace));
    let free_bytes_min = inner.settings.install_free_bytes_min.saturating_mul(FREE_BYTES_FACTOR);
    let needed = move || free_bytes_min.max(keyspace.disk_bytes() / FREE_BYTES_DIVISOR);
    inner.blocking.run_in_background(move || needed().saturating_sub(engine.free_bytes().unwrap_or(0))).await
}

async fn build(inner: Arc<Inner>, keyspace: Arc<dyn Keyspace>, unbuilt: Range<Position>) -> bool {
    // A purge waits for this before it cleans the blocks, because these may have events that it has erased from the chunks.
    let _reader = inner.readers.enter();
    let (blocking, source) = (Arc::clone(&inner.blocking), Arc::clone(&keyspace));
    let read = move || (read(&inner, &*source, unbuilt), inner);
    let (read, inner) = blocking.run_in_background(read).await;
    let (rows, rest) = match read {
        Ok(built) => built,
        Err(error) => {
            inner.report_background_error(&keyspace, &error);
            return false;
        }
    };
    let store = move |keyspace: &dyn Keyspace| Ok(keyspace.ingest_with(IoPriority::Low, &mut rows.into_iter())?);
    match inner.change_rows(&keyspace, store).await {
        Ok(ControlFlow::Continue(())) => {
            let mut state = inner.state_mut();
            if Arc::ptr_eq(&state.keyspace, &keyspace) {
                state.unbuilt = Some(rest);
            }
            if state.unbuilt.as_ref().is_some_and(Range::is_empty) {
                tracing::info!(shard = %inner.shard, "built the blocks for reads in commit order");
            }
            true
        }
        Ok(ControlFlow::Break(_)) => true,
        Err(_) if inner.has_compaction_failed().await => false,
        Err(error) => {
            inner.fail(error);
            false
        }
    }
}

/// Returns the rows of the first blocks, and the positions that remain. Blocks.
fn read(
    inner: &Arc<Inner>,
    keyspace: &dyn Keyspace,
    unbuilt: Range<Position>,
) -> Result<(Vec<RunRow>, Range<Position>), StoreError> {
    // The step ends early if nobody else holds the store, so that it does not delay a shutdown.
    let is_full = |writes, bytes| writes >= STEP_WRITES || bytes >= STEP_BYTES || Arc::strong_count(inner) == 1;
    let (entries, end) = read_entries(inner, keyspace, unbuilt.clone(), is_full)?;
    let writes = entries.iter().map(|entry| (entry.persistence_id.as_bytes(), &entry.write));
    let rest = end..unbuilt.end;
    Ok((super::rows(unbuilt.start..end, writes, Some(&rest), Seeded(inner.settings.hash_seed))?.collect(), rest))
}
