//! T1 and T2: one wrong clock changes no stored time and no restore point's time.
//!
//! A run starts on the date before which a node distrusts a clock. So even a node that knows only two clocks can tell which one is
//! wrong, and the checks need no exception.

use std::time::Duration;

use cairn_machine::Timestamp;
use cairn_node::internals::AppliedEntry;

use crate::check::Finding;
use crate::{entropy, history};

/// A clock is measured to within a round trip, which faults stretch to seconds.
const ERROR_MAX: Duration = Duration::from_secs(5);

/// T1: the time of an entry, from which every stored time derives, is between the start of the run and now.
pub(crate) fn stored(entry: &AppliedEntry<'_>) -> Result<(), Finding> {
    // The entries of the bootstrap are the same on every node, so they have no time. They store nothing that has one.
    let batch = entry.batch.filter(|_| entry.entry.term > 0);
    let Some(error) = batch.and_then(|batch| error_seconds(batch.moment, Duration::ZERO)) else { return Ok(()) };
    Err(("T1", format!("{}: node {} dated entry {} wrong by {error} s", entry.shard, entry.entry.leader, entry.entry.index)))
}

/// T2: the time of a restore point is between `requested` and now.
pub(crate) fn restore_point(name: &str, time: Timestamp, requested: Duration) -> Result<(), Finding> {
    error_seconds(time, requested).map_or(Ok(()), |error| Err(("T2", format!("{name} is dated wrong by {error} s"))))
}

/// How far `time` is outside the true times from `from` until now, if that is too far.
fn error_seconds(time: Timestamp, from: Duration) -> Option<i64> {
    let truth = |elapsed: Duration| entropy::epoch_micros() + elapsed.as_micros() as i64;
    let error = time.0 - time.0.clamp(truth(from), truth(history::now()));
    (u128::from(error.unsigned_abs()) > ERROR_MAX.as_micros()).then_some(error / 1_000_000)
}
