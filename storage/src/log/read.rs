//! WAL reads: from the payload cache if possible, otherwise from the segment file with checksum verification.
//!
//! Entries that are close together on disk are read in one call. After a restart the whole log is read from disk, and one system
//! call per entry would dominate the cost.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;

use super::entry::LogEntry;
use super::error::LogError;
use super::index::{Indexed, Location};
use super::record::{self, Record, RecordKind};
use super::segment_files::SegmentFiles;
use super::state::{Segment, Shared, State};
use crate::EntryId;

/// The maximum size of one file read, unless a single entry is larger.
const SPAN_BYTES_MAX: usize = 1 << 20;
/// The largest gap between two entries that one read may span.
const GAP_BYTES_MAX: u32 = 16 << 10;

/// An entry to read, and its source.
pub(super) struct Planned {
    pub id: EntryId,
    pub source: Source,
}

pub(super) enum Source {
    Cached(Bytes),
    /// This reference keeps the segment readable even if it is freed meanwhile.
    Stored(Location, Arc<SegmentFiles>),
}

impl Planned {
    pub fn of(indexed: Indexed, segments: &BTreeMap<u32, Segment>) -> Self {
        let source = match indexed.cached {
            Some(payload) => Source::Cached(payload),
            None => {
                let segment = segments.get(&indexed.location.segment).expect("a segment with live entries is open");
                Source::Stored(indexed.location, segment.files.clone())
            }
        };
        Self { id: indexed.id, source }
    }
}

/// Plans a read under the lock: the entries of `range` that are in the log, up to `bytes_max` payload bytes but at least one.
pub(super) fn plan(state: &State, shard: ShardId, range: Range<u64>, bytes_max: usize) -> Vec<Planned> {
    let mut plan = Vec::new();
    let mut bytes = 0;
    for indexed in state.shards[&shard].index.iter(range) {
        bytes += indexed.payload_bytes();
        if !plan.is_empty() && bytes > bytes_max {
            break;
        }
        plan.push(Planned::of(indexed, &state.segments));
    }
    plan
}

/// Executes a read plan.
pub(super) async fn fetch(shared: &Shared, shard: ShardId, plan: Vec<Planned>) -> Result<Vec<LogEntry>, LogError> {
    let mut entries = Vec::with_capacity(plan.len());
    let mut rest = plan.as_slice();
    while let Some(first) = rest.first() {
        match &first.source {
            Source::Cached(payload) => {
                entries.push(LogEntry { id: first.id, payload: payload.clone() });
                rest = &rest[1..];
            }
            Source::Stored(location, files) => {
                let count = span_len(rest);
                let read = read_span(shared, shard, *location, files, &rest[..count], &mut entries).await;
                // A read error or corruption fails the WAL.
                read.inspect_err(|error| shared.fail(error.clone()))?;
                rest = &rest[count..];
            }
        }
    }
    Ok(entries)
}

/// The number of entries at the start of the plan that one file read can cover.
fn span_len(plan: &[Planned]) -> usize {
    let mut locations = plan.iter().map_while(|planned| match &planned.source {
        Source::Stored(location, _) => Some(location),
        Source::Cached(_) => None,
    });
    let Some(first) = locations.next() else { return 0 };
    let mut end = first.offset + first.bytes;
    let near = locations.take_while(|location| {
        let near = location.segment == first.segment
            && location.offset >= end
            && location.offset - end <= GAP_BYTES_MAX
            && (location.offset + location.bytes - first.offset) as usize <= SPAN_BYTES_MAX;
        end = location.offset.saturating_add(location.bytes);
        near
    });
    1 + near.count()
}

async fn read_span(
    shared: &Shared,
    shard: ShardId,
    first: Location,
    files: &SegmentFiles,
    plan: &[Planned],
    entries: &mut Vec<LogEntry>,
) -> Result<(), LogError> {
    let stored = |planned: &Planned| match &planned.source {
        Source::Stored(location, _) => *location,
        Source::Cached(_) => unreachable!("a span holds stored entries"),
    };
    let last = stored(plan.last().expect("a span holds an entry"));
    let span_bytes = (last.offset + last.bytes - first.offset) as usize;
    let wanted_bytes: usize = plan.iter().map(|planned| stored(planned).bytes as usize).sum();
    let fs = shared.settings.read_fs.as_ref().unwrap_or(&shared.fs);
    let read = files.read_at(&**fs, u64::from(first.offset), span_bytes).await;
    let span = read.map_err(|error| LogError::io("read", &files.path, error))?;
    for planned in plan {
        let location = stored(planned);
        let start = ((location.offset - first.offset) as usize).min(span.len());
        let record = record::decode(&span.slice(start..)).filter(|record| is_entry(record, shard, planned.id));
        let Some(record) = record else {
            return Err(LogError::Corrupt {
                file: files.path.clone(),
                offset: u64::from(location.offset),
                expected_batch: None,
                found_batch: None,
                what: format!("entry {} of shard {shard} does not match what was written", planned.id),
            });
        };
        // Copy the payload if it would otherwise pin a much larger buffer.
        let payload = if span_bytes > 2 * wanted_bytes { Bytes::copy_from_slice(&record.payload) } else { record.payload };
        entries.push(LogEntry { id: planned.id, payload });
    }
    Ok(())
}

fn is_entry(record: &Record, shard: ShardId, id: EntryId) -> bool {
    matches!(record.kind, RecordKind::Entry | RecordKind::Copied) && record.shard == shard && record.id == Some(id)
}
