//! Source offsets: (source, first offset, first position) -> runs of offsets and their positions.
//!
//! A row is keyed by its *first* entry, because a conversion looks for the last entry at or below an offset.

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, Position, SourceId};

use super::{Family, check_version, malformed, varint};
use crate::engine::Row;

/// Runs per row. A typical row stays below the size at which values go to blob files.
pub(crate) const RUNS_MAX: usize = 64;

const VERSION: u8 = 1;
const WHAT: &str = "row of source offsets";

/// Consecutive offsets at consecutive positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) offset: i64,
    pub(crate) position: Position,
    /// The number of entries after the first.
    pub(crate) more: u32,
}

impl Run {
    /// Its entry with this index, as a run of one.
    pub(crate) fn entry(self, index: u32) -> Self {
        let position = Position(self.position.0.wrapping_add(index.into()));
        Self { offset: self.offset.wrapping_add(index.into()), position, more: 0 }
    }
}

/// Adds an entry whose offset is not below the last.
pub(crate) fn push(runs: &mut Vec<Run>, offset: i64, position: Position) {
    let entry = Run { offset, position, more: 0 };
    match runs.last_mut() {
        Some(last) if last.more < u32::MAX && last.entry(last.more + 1) == entry => last.more += 1,
        _ => runs.push(entry),
    }
}

/// The position of the last entry up to `offset`.
pub(crate) fn find(runs: &[Run], offset: i64) -> Option<Position> {
    let run = runs[..runs.partition_point(|run| run.offset <= offset)].last()?;
    Some(run.entry(u32::try_from(offset.abs_diff(run.offset)).unwrap_or(u32::MAX).min(run.more)).position)
}

/// The key of a row. Flipping the sign bit keeps the order of offsets.
#[must_use]
pub(crate) fn key(source: SourceId, offset: i64, position: Position) -> Bytes {
    super::key(Family::SourceOffset, &[&[source.0], &(offset ^ i64::MIN).to_be_bytes(), &position.0.to_be_bytes()])
}

/// Encodes a row of at least one run.
#[must_use]
pub(crate) fn row(source: SourceId, runs: &[Run]) -> Row {
    let (mut value, mut last) = (vec![VERSION, source.0], Run { offset: 0, position: Position(0), more: 0 });
    for run in runs {
        varint::put(&mut value, run.offset.wrapping_sub(last.offset).cast_unsigned());
        varint::put(&mut value, run.position.0.wrapping_sub(last.position.0));
        varint::put(&mut value, run.more.into());
        last = run.entry(run.more);
    }
    (key(source, runs[0].offset, runs[0].position), value.into())
}

/// Decodes the value of a row.
///
/// # Errors
/// If it is malformed or has an unknown version.
pub(crate) fn decode(value: &Bytes) -> Result<(SourceId, Vec<Run>), DecodeError> {
    let mut rest = value.clone();
    check_version(&mut rest, WHAT, VERSION)?;
    let source = SourceId(rest.try_get_u8().map_err(|_| malformed(WHAT))?);
    let (mut runs, mut last) = (Vec::new(), Run { offset: 0, position: Position(0), more: 0 });
    while runs.is_empty() || rest.has_remaining() {
        let run = Run {
            offset: last.offset.wrapping_add_unsigned(varint::take(&mut rest, WHAT)?),
            position: Position(last.position.0.wrapping_add(varint::take(&mut rest, WHAT)?)),
            more: varint::take(&mut rest, WHAT)?.try_into().map_err(|_| malformed(WHAT))?,
        };
        last = run.entry(run.more);
        runs.push(run);
    }
    Ok((source, runs))
}
