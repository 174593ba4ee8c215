//! Copying forward: a slow shard's live entries move to the current segment, so that old segments can go.

use std::time::Duration;

use cairn_machine::ShardId;

use super::entry::LogEntry;
use super::error::LogError;
use super::index::Place;
use super::read::{self, Planned};
use super::state::{Operation, Shared, State};

/// One step copies at most this many payload bytes, or one entry.
const STEP_BYTES_MAX: usize = 1 << 20;
/// One step copies at most this many entries.
const STEP_ENTRIES_MAX: usize = 4096;
/// So often a copy looks whether the next segment has come: only the writer is told.
const SPARE_LOOK_INTERVAL: Duration = Duration::from_millis(10);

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
        let (plan, places, next) = {
            let state = shared.lock();
            state.check()?;
            plan_step(&state, shard, at..end, target, shared.settings.payload_bytes_max())
        };
        if !has_room(shared, places.iter().map(|place| place.bytes as usize).sum()).await? {
            break;
        }
        at = next;
        let entries = read::fetch(shared, shard, plan).await?;
        copied += submit_step(shared, shard, entries.into_iter().zip(places).collect()).await?;
    }
    Ok(copied)
}

/// Whether a step of so many bytes leaves as many in the last segment, or another one is ready: purges and deletions would wait behind a copy that
/// has used it up, which may free none. Waits while that is being made.
async fn has_room(shared: &Shared, bytes: usize) -> Result<bool, LogError> {
    loop {
        {
            let state = shared.lock();
            state.check()?;
            let has_room = state.spare.is_some() || bytes <= state.bytes_left / 2;
            if has_room || state.disk_full {
                return Ok(has_room);
            }
        }
        tokio::time::sleep(SPARE_LOOK_INTERVAL).await;
    }
}

/// Picks the next entries that lie before segment `target`, and says where to go on. One that was written when entries could be longer
/// stays where it is.
fn plan_step(
    state: &State,
    shard: ShardId,
    range: std::ops::Range<u64>,
    target: u32,
    payload_bytes_max: usize,
) -> (Vec<Planned>, Vec<Place>, u64) {
    let (mut plan, mut places, mut bytes) = (Vec::new(), Vec::new(), 0);
    for indexed in state.shards[&shard].index.iter(range.clone()) {
        let place = indexed.place;
        if !place.is_stored() || place.segment >= target || indexed.payload_bytes() > payload_bytes_max {
            continue;
        }
        if plan.len() == STEP_ENTRIES_MAX || (!plan.is_empty() && bytes + place.bytes as usize > STEP_BYTES_MAX) {
            return (plan, places, indexed.id.index);
        }
        bytes += place.bytes as usize;
        plan.push(Planned::of(indexed, &state.segments));
        places.push(place);
    }
    (plan, places, range.end)
}

/// Queues those entries that are still where they were, and waits until they are durable.
async fn submit_step(shared: &Shared, shard: ShardId, mut entries: Vec<(LogEntry, Place)>) -> Result<u64, LogError> {
    let (count, durable) = {
        let mut state = shared.lock();
        state.check()?;
        let index = &state.shard(shard).index;
        entries.retain(|(entry, place)| index.get(entry.id.index).is_some_and(|now| now.id == entry.id && now.place == *place));
        if entries.is_empty() {
            return Ok(0);
        }
        (entries.len(), state.submit_awaited(Operation::Copy { shard, entries }))
    };
    shared.work.notify_one();
    durable.await?;
    Ok(count as u64)
}
