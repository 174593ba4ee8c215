//! Time index: row number -> the range of event times in each of its zones of positions.
//!
//! The rows are derived from the chunks, so checkpoints omit them. Each records the position up to which it is complete, because a
//! release that ignores this family may have flushed later events.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{DecodeError, Position, TimeRange, Timestamp};

use super::{Family, check_version, malformed};

/// Zones per row. A row stays below the size at which values go to blob files, since each flush rewrites the last one.
pub(crate) const ZONES_MAX: usize = 16;

const VERSION: u8 = 1;
const WHAT: &str = "time index row";

/// The key of a row.
#[must_use]
pub(crate) fn key(row: usize) -> Bytes {
    super::key(Family::Time, &[&(row as u64).to_be_bytes()])
}

/// Encodes zones that include every event before `end`.
#[must_use]
pub(crate) fn encode(zones: &[TimeRange], end: Position) -> Bytes {
    let mut out = vec![VERSION];
    out.put_u64(end.0);
    zones.iter().flat_map(|zone| [zone.since, zone.until]).for_each(|time| out.put_i64(time.0));
    out.into()
}

/// The inverse of [`encode`].
///
/// # Errors
/// If the value is malformed or has an unknown version.
pub(crate) fn decode(value: &Bytes) -> Result<(Vec<TimeRange>, Position), DecodeError> {
    let mut rest = value.clone();
    check_version(&mut rest, WHAT, VERSION)?;
    let (end, mut zones) = (Position(rest.try_get_u64().map_err(|_| malformed(WHAT))?), Vec::new());
    while rest.has_remaining() {
        let mut time = || rest.try_get_i64().map(Timestamp).map_err(|_| malformed(WHAT));
        zones.push(TimeRange { since: time()?, until: time()? });
    }
    Ok((zones, end))
}
