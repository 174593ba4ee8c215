//! Index of all snapshot operations on one persistence id.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Bounds, Call, Operation, Outcome, ReadSnapshot, Response};
use crate::workload::payload::Stamp;

use super::Observation;

/// Placeholder for a server-assigned timestamp that no client observed. It is later than any timestamp that clients supply or use
/// as a bound.
pub(crate) const UNREPORTED: i64 = i64::MAX;

/// A save that was not rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Save {
    pub operation: usize,
    pub began: Duration,
    pub ended: Option<Duration>,
    pub number: u64,
    /// The timestamp that the caller supplied.
    pub given: Option<i64>,
    /// The returned timestamp, or `None` if the outcome is unknown.
    pub returned: Option<i64>,
    /// The returned save number.
    pub save_number: Option<u64>,
    pub stamp: Stamp,
    /// The epoch that it sent.
    pub epoch: Option<u64>,
    /// `None` if no load found it.
    pub found: Option<Found>,
}

/// Summary of the loads that found a save.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    /// When the first one ended.
    pub first_ended: Duration,
    /// The timestamp that the first one returned.
    pub timestamp: i64,
    /// When the last one started.
    pub last_began: Duration,
}

impl Save {
    /// When it was first acknowledged or found. `None` if it is not known to have been applied.
    pub(crate) fn known(&self) -> Option<Duration> {
        let acknowledged = self.ended.filter(|_| self.returned.is_some());
        acknowledged.into_iter().chain(self.found.map(|found| found.first_ended)).min()
    }

    /// Whether it was acknowledged or found before `moment`.
    pub(crate) fn is_done_by(&self, moment: Duration) -> bool {
        self.known().is_some_and(|known| known < moment)
    }

    /// Its timestamp, if any client knows it.
    pub(crate) fn timestamp(&self) -> Option<i64> {
        self.given.or(self.returned).or(self.found.map(|found| found.timestamp))
    }
}

/// A load that succeeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load<'a> {
    pub operation: usize,
    pub began: Duration,
    pub ended: Duration,
    pub bounds: Bounds,
    pub found: Option<&'a ReadSnapshot>,
}

/// A snapshot deletion that was not rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    pub operation: usize,
    pub began: Duration,
    pub ended: Option<Duration>,
    pub bounds: Bounds,
    pub is_done: bool,
}

/// All snapshot operations on one persistence id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshots<'a> {
    pub saves: Vec<Save>,
    pub loads: Vec<Load<'a>>,
    pub removals: Vec<Removal>,
    /// Observations of the save count.
    pub saves_seen: Vec<Observation>,
}

impl<'a> Snapshots<'a> {
    pub(crate) fn record(&mut self, id: usize, operation: &'a Operation) {
        let (began, ended) = (operation.began, operation.ended);
        if matches!(operation.outcome, Outcome::NotApplied(_)) {
            return;
        }
        match &operation.call {
            Call::SaveSnapshot { number, timestamp, stamp, epoch } => {
                let (returned, save_number) = match operation.outcome {
                    Outcome::Ok(Response::Saved { timestamp, save_number }) => (Some(timestamp), Some(save_number)),
                    _ => (None, None),
                };
                let (number, given, stamp, epoch) = (*number, *timestamp, *stamp, *epoch);
                self.saves.push(Save {
                    operation: id,
                    began,
                    ended,
                    number,
                    given,
                    returned,
                    save_number,
                    stamp,
                    epoch,
                    found: None,
                });
            }
            Call::DeleteSnapshot { number, timestamp } => {
                let timestamps = if *timestamp == 0 { (i64::MIN, i64::MAX) } else { (*timestamp, *timestamp) };
                self.record_removal(id, operation, Bounds { numbers: (*number, *number), timestamps });
            }
            Call::DeleteSnapshots(bounds) => self.record_removal(id, operation, *bounds),
            Call::LoadSnapshot(bounds) => {
                let (Outcome::Ok(Response::Loaded(found)), Some(ended)) = (&operation.outcome, ended) else { return };
                self.loads.push(Load { operation: id, began, ended, bounds: *bounds, found: found.as_ref() });
            }
            _ => {}
        }
    }

    fn record_removal(&mut self, id: usize, operation: &Operation, bounds: Bounds) {
        let is_done = matches!(operation.outcome, Outcome::Ok(_));
        self.removals.push(Removal { operation: id, began: operation.began, ended: operation.ended, bounds, is_done });
    }

    /// Links each save to the loads that found it. Call it after all operations are recorded.
    pub(super) fn note_found(&mut self) {
        let mut by_stamp: BTreeMap<Stamp, Found> = BTreeMap::new();
        for load in &self.loads {
            let Some(&ReadSnapshot { stamp, timestamp, .. }) = load.found else { continue };
            let found = by_stamp.entry(stamp).or_insert(Found { first_ended: load.ended, timestamp, last_began: load.began });
            (found.first_ended, found.timestamp) = (load.ended, timestamp).min((found.first_ended, found.timestamp));
            found.last_began = load.began.max(found.last_began);
        }
        for save in &mut self.saves {
            save.found = by_stamp.get(&save.stamp).copied();
        }
    }

    /// Whether a load may miss an earlier save within its bounds. The save may have been deleted, or replaced by one that is out
    /// of bounds or may itself have been deleted.
    pub(crate) fn may_miss(&self, load: &Load<'_>, save: &Save) -> bool {
        let by = load.ended;
        let is_later = |began: Duration, ended: Option<Duration>| began <= by && ended.is_none_or(|ended| ended >= save.began);
        let removed = self.removals.iter().any(|removal| {
            let admits = save.timestamp().is_none_or(|timestamp| removal.bounds.admit(save.number, timestamp));
            is_later(removal.began, removal.ended) && admits
        });
        let replaced = self.saves.iter().any(|other| {
            // A save with an unknown outcome may apply long after its client timed out. A late deletion spares newer saves.
            let ended = other.ended.filter(|_| other.returned.is_some());
            let is_within = load.bounds.admit(other.number, other.timestamp().unwrap_or(UNREPORTED));
            let mut removals = self.removals.iter().filter(|removal| removal.began <= by);
            other.operation != save.operation
                && other.number == save.number
                && is_later(other.began, ended)
                && (!is_within || removals.any(|removal| removal.bounds.admit_number(other.number)))
        });
        removed || replaced
    }
}
