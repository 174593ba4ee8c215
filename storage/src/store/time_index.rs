//! The time index, a zone map: the earliest and latest event time in each zone of consecutive positions.
//!
//! Imported times can be in any order, so a read by time cannot use a binary search. It skips the zones outside its range instead,
//! and filters the events of the others.
//!
//! Invariants
//! - A zone's range includes the time of each of its events, unless the zone is unknown. It may be wider.
//! - Rows are flushed only while no zone is unknown.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{DecodeError, Position, StoredWrite, TimeRange};

use super::{Inner, ShardStore, StoreError};
use crate::blocking::BlockingExt;
use crate::checkpoint::next_rows;
use crate::engine::{KeyspaceView, RunRow, Scan};
use crate::keys::{self, Family, chunk, time};

/// Positions per zone. A read examines up to this many events before its first match, and a zone takes 16 bytes of memory.
const ZONE_POSITIONS: u64 = 1024;
/// The pause after each step of a backfill, which limits it to about 100 MB/s.
const BACKFILL_PAUSE: Duration = Duration::from_millis(2);

/// The zones of one generation.
#[derive(Clone, Debug, Default)]
pub(crate) struct TimeIndex {
    zones: Vec<TimeRange>,
    /// The number of zones at the start that lack events, until a backfill has read them.
    unknown: usize,
    /// The engine's rows include every event before this position.
    pub(crate) flushed_end: Position,
}

fn zone_of(position: Position) -> usize {
    (position.0 / ZONE_POSITIONS) as usize
}

/// The number of zones that hold the positions before `end`. There is no position 0.
fn zones_before(end: Position) -> usize {
    if end.0 <= 1 { 0 } else { zone_of(Position(end.0 - 1)) + 1 }
}

fn start_of(zone: usize) -> Position {
    Position(zone as u64 * ZONE_POSITIONS)
}

/// The zones of a write, and the range of its times.
fn entry(write: &StoredWrite) -> Result<(Range<usize>, TimeRange), DecodeError> {
    Ok((zone_of(write.position)..zones_before(Position(write.position.0 + u64::from(write.count))), write.times()?))
}

impl TimeIndex {
    /// Reads the index of a keyspace whose positions end before `end`. If the rows do not cover them, all zones are unknown. Blocks.
    pub(crate) fn read(keyspace: &dyn KeyspaceView, end: Position) -> Result<Self, StoreError> {
        let mut index = Self::default();
        let rows = keyspace.scan(Scan::ascending(&Family::Time.start(), &Family::Time.end(), usize::MAX, usize::MAX))?;
        for (_, value) in &rows {
            let zones;
            (zones, index.flushed_end) = time::decode(value)?;
            index.zones.extend(zones);
        }
        let is_complete = index.flushed_end == end && index.zones.len() == zones_before(end);
        Ok(if is_complete { index } else { Self { unknown: zones_before(end), ..Self::default() } })
    }

    /// Includes the times of a write.
    pub(crate) fn add(&mut self, write: &StoredWrite) -> Result<(), DecodeError> {
        entry(write).map(|(zones, times)| self.widen(zones, times))
    }

    fn widen(&mut self, zones: Range<usize>, times: TimeRange) {
        if self.zones.len() < zones.end {
            self.zones.resize(zones.end, TimeRange::EMPTY);
        }
        self.zones[zones].iter_mut().for_each(|zone| *zone = zone.including(times));
    }

    /// The rows that extend the engine's to the positions before `end`.
    pub(crate) fn rows_up_to(&self, end: Position) -> Vec<RunRow> {
        if self.unknown > 0 || end <= self.flushed_end {
            return Vec::new();
        }
        let count = zones_before(end);
        let row = |row: usize| {
            let zones = row * time::ZONES_MAX..count.min((row + 1) * time::ZONES_MAX);
            let zones = Vec::from_iter(zones.map(|zone| self.zones.get(zone).copied().unwrap_or(TimeRange::EMPTY)));
            (time::key(row), Some(time::encode(&zones, end)))
        };
        (zone_of(self.flushed_end) / time::ZONES_MAX..count.div_ceil(time::ZONES_MAX)).map(row).collect()
    }

    fn may_have(&self, zone: usize, times: TimeRange) -> bool {
        zone < self.unknown || self.zones[zone].overlaps(times)
    }

    fn len(&self) -> usize {
        self.zones.len().max(self.unknown)
    }
}

impl ShardStore {
    /// Skips ahead from `from` over positions whose events are all outside `times`, at most to the shard's next position.
    #[must_use]
    pub fn skip_to_times(&self, from: Position, times: TimeRange) -> Position {
        let state = self.inner.state();
        let found = (zone_of(from)..state.times.len()).find(|zone| state.times.may_have(*zone, times));
        found.map_or(state.shard().next_position, start_of).max(from)
    }

    /// Like [`Self::skip_to_times`], backward, at most to position 0.
    #[must_use]
    pub fn skip_back_to_times(&self, from: Position, times: TimeRange) -> Position {
        let state = self.inner.state();
        let found = (0..state.times.len().min(zone_of(from) + 1)).rfind(|zone| state.times.may_have(*zone, times));
        found.map_or(Position(0), |zone| Position(start_of(zone + 1).0 - 1)).min(from)
    }
}

/// Starts reading all chunks in the background, if zones are unknown. Until then, reads by time examine all their events.
pub(super) fn start_backfill(inner: &Arc<Inner>) {
    let (generation, unknown) = {
        let state = inner.state();
        (state.generation, state.times.unknown)
    };
    if unknown == 0 {
        return;
    }
    let weak = Arc::downgrade(inner);
    tokio::spawn(async move {
        let mut from = Bytes::copy_from_slice(&Family::Chunk.start());
        while let Some(next) = backfill_step(&weak, generation, from).await {
            from = next;
            tokio::time::sleep(BACKFILL_PAUSE).await;
        }
    });
}

/// Indexes some chunks, and returns the key of the next ones unless the backfill is over.
async fn backfill_step(weak: &Weak<Inner>, generation: u64, from: Bytes) -> Option<Bytes> {
    let inner = weak.upgrade()?;
    let keyspace = inner.keyspace();
    let read = inner.blocking.run_in_background(move || {
        let mut rows = next_rows(&*keyspace, &from)?;
        rows.retain(|(key, _)| Family::of(key) == Some(Family::Chunk));
        let mut entries = Vec::new();
        for (_, value) in &rows {
            for write in chunk::writes(value)? {
                entries.push(entry(&write?)?);
            }
        }
        Ok::<_, StoreError>((entries, rows.last().map(|(last, _)| keys::after(last))))
    });
    let (entries, next) = read.await.map_err(|error| inner.record_error_in(generation, error)).ok()?;
    let mut state = inner.state_mut();
    if state.generation != generation {
        return None;
    }
    entries.into_iter().for_each(|(zones, times)| state.times.widen(zones, times));
    if next.is_none() {
        state.times.unknown = 0;
    }
    next
}

#[cfg(test)]
mod tests;
