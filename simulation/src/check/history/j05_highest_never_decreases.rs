//! J5: the highest sequence number never decreases, across leader changes, deletions, restarts, checkpoints and log purges.
//!
//! The same holds for the delete watermark, the writer epoch and the save count.

use std::time::Duration;

use crate::check::index::{Evidence, Observation};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let rising = [
            ("the highest sequence number", &journal.highest_seen),
            ("the delete watermark", &journal.watermark_seen),
            ("the epoch", &journal.epochs_seen),
            ("the save count", &journal.snapshots.saves_seen),
        ];
        for (name, seen) in rising {
            never_decreases(seen).map_err(|what| format!("{persistence_id:?}: {name}: {what}"))?;
        }
    }
    Ok(())
}

/// Every exact read returns at least the highest value observed before it started.
fn never_decreases(seen: &[Observation]) -> Result<(), String> {
    let mut ended: Vec<&Observation> = seen.iter().collect();
    ended.sort_by_key(|seen| seen.ended);
    let mut exact: Vec<&Observation> = seen.iter().filter(|seen| seen.is_exact).collect();
    exact.sort_by_key(|seen| seen.began);
    let mut known: Option<&Observation> = None;
    let mut next = 0;
    for reading in exact {
        while let Some(before) = ended.get(next).filter(|before| before.ended < reading.began) {
            if known.is_none_or(|known| known.at_least < before.at_least) {
                known = Some(before);
            }
            next += 1;
        }
        if let Some(known) = known.filter(|known| known.at_least > reading.at_least) {
            return Err(format!(
                "operation {} observed {} at {:?}, then operation {} observed {} (started at {:?})",
                known.operation,
                known.at_least,
                millis(known.ended),
                reading.operation,
                reading.at_least,
                millis(reading.began)
            ));
        }
    }
    Ok(())
}

fn millis(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}
