//! Source offsets. Only an atomic write that the command itself stores is mapped, so a retry is no disorder.

use smallvec::SmallVec;

use super::{Buffers, unchanged, write};
use crate::change::{Change, Decision, ShardState};
use crate::event::Invalid;
use crate::ids::{Position, SequenceNumber, Timestamp};
use crate::limits::{SOURCE_PINS_MAX, SOURCES_MAX};
use crate::reply::{RecordReply, Refusal, Reply, Written};
use crate::source::{MarkSource, Source, SourceId, SourceMark, SourceState, SourcedWrite, StoredOffsets};
use crate::view::View;

pub(super) fn decide_write<V: View>(
    view: &V,
    SourcedWrite { write, offsets }: &SourcedWrite,
    moment: Timestamp,
    buffers: &mut Buffers,
) -> Result<Decision, V::Error> {
    let Some((id, mut state)) = state_or_new(view.shard(), &offsets.source) else {
        let full = Invalid::TooLarge { what: "sources of a cluster", found: SOURCES_MAX as u64 + 1, limit: SOURCES_MAX as u64 };
        let check = Some(Box::new(Refusal::Invalid(full)));
        return Ok(unchanged(Reply::Write(Written { highest: SequenceNumber(0), check, outcomes: SmallVec::new() })));
    };
    let mut decision = write::decide(view, write, moment, buffers)?;
    if decision.changes.is_empty() {
        return Ok(decision);
    }
    let mut mapped = Vec::new();
    for change in &decision.changes {
        let Change::Append(stored) = change else { continue };
        let offset = offsets.offsets[write.atomic_writes.partition_point(|sent| sent.first < stored.first)];
        let extent =
            state.stored.get_or_insert(StoredOffsets { first_position: stored.position, lowest: offset, highest: offset });
        let is_late = offset < extent.highest || Some(offset) <= state.copied_to;
        (extent.lowest, extent.highest) = (extent.lowest.min(offset), extent.highest.max(offset));
        if is_late {
            lower(&mut state.disorder_from, offset);
        } else {
            mapped.push(Change::MapOffset { id, offset, position: Position(stored.position.0 + u64::from(stored.count) - 1) });
        }
    }
    decision.changes.push(Change::PutSource { id, state: Box::new(state) });
    decision.changes.append(&mut mapped);
    Ok(decision)
}

pub(super) fn decide_mark(shard: &ShardState, MarkSource { source, mark, .. }: &MarkSource) -> Decision {
    let Some((id, mut state)) = state_or_new(shard, source) else { return unchanged(Reply::Record(RecordReply::Full)) };
    match *mark {
        SourceMark::CopiedTo(offset) => state.copied_to = state.copied_to.max(Some(offset)),
        SourceMark::DisorderFrom(offset) => lower(&mut state.disorder_from, offset),
        SourceMark::Swapped(range) => state.swapped = Some(state.swapped.unwrap_or(range).join(range)),
        SourceMark::Pin { offset, position, replaces } => {
            let replaced = state.pins.insert(offset, position);
            if replaced != replaces && replaced != Some(position) {
                return unchanged(Reply::Record(RecordReply::Changed));
            }
            if state.pins.len() > SOURCE_PINS_MAX {
                return unchanged(Reply::Record(RecordReply::Full));
            }
        }
    }
    let is_new = shard.sources.get(usize::from(id.0)) != Some(&state);
    let changes = Vec::from_iter(is_new.then(|| Change::PutSource { id, state: Box::new(state) }));
    Decision { reply: Reply::Record(RecordReply::Stored), changes }
}

/// `None` if the source is new, and the shard has no room for it.
fn state_or_new(shard: &ShardState, source: &Source) -> Option<(SourceId, SourceState)> {
    let index = shard.sources.iter().position(|state| state.source == *source).unwrap_or(shard.sources.len());
    let id = SourceId(u8::try_from(index).ok().filter(|_| index < SOURCES_MAX)?);
    Some((id, shard.sources.get(index).cloned().unwrap_or_else(|| SourceState::new(source.clone()))))
}

fn lower(mark: &mut Option<i64>, offset: i64) {
    *mark = Some(mark.map_or(offset, |mark| mark.min(offset)));
}
