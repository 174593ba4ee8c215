//! Copy-forward: moves a slow shard's live entries to the current segment, so that old segments can be freed.

use std::time::Duration;

use cairn_machine::ShardId;

use super::entry::LogEntry;
use super::error::LogError;
use super::index::Location;
use super::read::{self, Planned};
use super::state::{Operation, Shared, State};

/// One step copies at most this many payload bytes, or one entry.
const STEP_BYTES_MAX: usize = 1 << 20;
/// One step copies at most this many entries.
const STEP_ENTRIES_MAX: usize = 4096;
/// How often a copy polls for the spare segment. Only the writer is notified of it.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// See [`super::Log::copy_forward`].
pub(super) async fn copy_forward(shared: &Shared, shard: ShardId) -> Result<u64, LogError> {
    let (mut at, end, target) = {
        let mut state = shared.lock();
        state.check()?;
        let target = state.current;
        let Some(known) = state.shards.get_mut(&shard) else { return Ok(0) };
        (known.index.first(), known.index.next().unwrap_or(0), target)
    };
    let mut copied = 0;
    while at < end {
        let (plan, locations, next) = {
            let state = shared.lock();
            state.check()?;
            plan_step(&state, shard, at..end, target, shared.settings.payload_bytes_max())
        };
        if !has_space(shared, locations.iter().map(|location| location.bytes as usize).sum()).await? {
            break;
        }
        at = next;
        let entries = read::fetch(shared, shard, plan).await?;
        copied += submit_step(shared, shard, entries.into_iter().zip(locations).collect()).await?;
    }
    Ok(copied)
}

/// Whether a spare is ready, or a step of `bytes` leaves as many bytes free in the current segment. Waits while a spare is being
/// prepared.
///
/// A copy may free no segment, so it must not use up the space that purges and deletions need.
async fn has_space(shared: &Shared, bytes: usize) -> Result<bool, LogError> {
    loop {
        {
            let state = shared.lock();
            state.check()?;
            let has_space = state.spare.is_some() || bytes <= state.bytes_left / 2;
            if has_space || state.disk_full {
                return Ok(has_space);
            }
        }
        tokio::time::sleep(SPARE_POLL_INTERVAL).await;
    }
}

/// Selects the next entries stored before segment `target`, and returns the index to resume at. Entries written under a larger
/// size limit are skipped.
fn plan_step(
    state: &State,
    shard: ShardId,
    range: std::ops::Range<u64>,
    target: u32,
    payload_bytes_max: usize,
) -> (Vec<Planned>, Vec<Location>, u64) {
    let (mut plan, mut locations, mut bytes) = (Vec::new(), Vec::new(), 0);
    for indexed in state.shards[&shard].index.iter(range.clone()) {
        let location = indexed.location;
        if !location.is_stored() || location.segment >= target || indexed.payload_bytes() > payload_bytes_max {
            continue;
        }
        if plan.len() == STEP_ENTRIES_MAX || (!plan.is_empty() && bytes + location.bytes as usize > STEP_BYTES_MAX) {
            return (plan, locations, indexed.id.index);
        }
        bytes += location.bytes as usize;
        plan.push(Planned::of(indexed, &state.segments));
        locations.push(location);
    }
    (plan, locations, range.end)
}

/// Queues the entries that have not moved or been removed since they were read, and waits until they are durable.
async fn submit_step(shared: &Shared, shard: ShardId, mut entries: Vec<(LogEntry, Location)>) -> Result<u64, LogError> {
    let (count, durable) = {
        let mut state = shared.lock();
        state.check()?;
        let index = &state.shard(shard).index;
        entries.retain(|(entry, location)| {
            index.get(entry.id.index).is_some_and(|now| now.id == entry.id && now.location == *location)
        });
        if entries.is_empty() {
            return Ok(0);
        }
        (entries.len(), state.submit_awaited(Operation::Copy { shard, entries }))
    };
    shared.work.notify_one();
    durable.await?;
    Ok(count as u64)
}
