//! Snapshot saves and deletions, whether requested by effects or by the retention policy.

use cairn_client::{Criteria, Deletion, Payload, SequenceNumber};

use super::Cell;
use crate::behavior::Behavior;
use crate::effect::Maintain;
use crate::outbox::Redelivery;
use crate::retention::{RetentionCycle, RetentionStep, SnapshotDue};
use crate::signal::{DeleteError, Signal, SnapshotError};
use crate::store_queue::Origin;

/// Whether the actor must wait for a snapshot save.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Save {
    Blocking,
    NonBlocking,
}

impl<B: Behavior> Cell<B> {
    /// Whether a snapshot is due after an event that was stored under the numbers `last + 1..=number`.
    pub(super) fn due(&self, event: &B::Event, last: SequenceNumber, number: SequenceNumber) -> SnapshotDue {
        let retention = &self.kind.shared().retention;
        let dues = (last.0 + 1..=number.0).map(|number| retention.due(&self.state, event, SequenceNumber(number)));
        dues.max().unwrap_or_default()
    }

    pub(super) fn snapshot_if(&mut self, due: SnapshotDue) -> Save {
        if due == SnapshotDue::No || !self.cycle().begin(due) {
            return Save::NonBlocking;
        }
        self.save_snapshot(if due == SnapshotDue::WithRetention { Origin::Cycle } else { Origin::Alone });
        let expects_signal = self.superseded.is_none() && self.maintenance.takes_requests();
        if expects_signal && self.kind.shared().retention.waits_for_saves() { Save::Blocking } else { Save::NonBlocking }
    }

    /// Created before the incarnation's first save or deletion, while its newest snapshot is still the one that it recovered
    /// from.
    fn cycle(&mut self) -> &mut RetentionCycle {
        self.retention.get_or_insert_with(|| Box::new(RetentionCycle::after(self.context.last_snapshot_number)))
    }

    pub(super) fn maintain(&mut self, maintain: Maintain) {
        let cycle = self.cycle();
        if matches!(maintain, Maintain::DeleteSnapshot(_) | Maintain::DeleteSnapshots(_)) {
            cycle.begin_manual_deletion();
        }
        let (origin, stores) = (Origin::Actor, self.stores.clone());
        match maintain {
            Maintain::SaveSnapshot => self.save_snapshot(origin),
            Maintain::LoadSnapshot(criteria) => {
                self.maintenance.load(stores, criteria, self.kind.shared().snapshots.clone());
            }
            Maintain::DeleteSnapshot(number) => self.maintenance.delete_snapshot(Ok(stores), number),
            Maintain::DeleteSnapshots(criteria) => self.maintenance.delete_snapshots(origin, Ok(stores), criteria),
            Maintain::DeleteEvents(to, deletion) => self.delete_events(origin, to, deletion),
        }
    }

    /// Serializes the state now, so later changes do not affect the snapshot.
    fn save_snapshot(&mut self, origin: Origin) {
        let payload = self.snapshot();
        self.maintenance.save(origin, self.stores.clone(), self.context.last_sequence_number, payload, None);
    }

    fn snapshot(&mut self) -> Result<Payload, SnapshotError> {
        // Later recoveries would start from this snapshot and never see the missing events.
        if self.is_partial {
            return Err(SnapshotError::Partial);
        }
        // Clear the flag: only a delivery snapshot taken in `before_snapshot` counts, not one taken by a handler.
        self.behavior.outbox().map(Redelivery::take_snapshot_flag);
        self.behavior.before_snapshot(&mut self.state);
        if self.behavior.outbox().is_some_and(|outbox| !outbox.take_snapshot_flag() && outbox.has_delivered()) {
            return Err(SnapshotError::LacksDeliveries);
        }
        let codec = self.kind.shared().snapshots.as_ref().ok_or(SnapshotError::NoFormat)?;
        Ok(codec.encode(&self.state)?)
    }

    fn delete_events(&mut self, origin: Origin, to: SequenceNumber, deletion: Deletion) {
        let last = self.context.last_sequence_number;
        // Without history, the last event is the state and must be kept.
        let to = if self.kind.shared().history.is_kept() { to } else { to.min(SequenceNumber(last.0.saturating_sub(1))) };
        let allowed = self.deletable(to);
        self.maintenance.delete_events(origin, self.stores.clone(), to, allowed, deletion);
    }

    /// Resolves the bound of a deletion now, so that it excludes events persisted while the request is queued.
    fn deletable(&mut self, to: SequenceNumber) -> Result<SequenceNumber, DeleteError> {
        let last = self.context.last_sequence_number;
        if to > last && to != SequenceNumber::MAX {
            return Err(DeleteError::Beyond { to, last });
        }
        let (to, saved_to) = (to.min(last), self.context.last_snapshot_number.max(self.maintenance.saving_to()));
        let is_lost = to > saved_to && self.behavior.outbox().is_some_and(|outbox| outbox.has_delivered());
        if is_lost { Err(DeleteError::HoldsDeliveries) } else { Ok(to) }
    }

    /// Advances retention after a store request has completed.
    pub(super) fn continue_maintenance(&mut self, origin: Origin, signal: &Signal<B::State>) {
        if let Signal::SnapshotSaved { number, .. } = signal {
            self.context.last_snapshot_number = *number;
        }
        match origin {
            Origin::Actor | Origin::Alone => self.count_snapshots(signal),
            Origin::Cycle => self.continue_retention(signal),
            Origin::History => self.continue_removing_history(signal),
        }
        if let Some(cycle) = &mut self.retention {
            let step = cycle.catch_up(&self.kind.shared().retention);
            self.take_step(step);
        }
    }

    fn count_snapshots(&mut self, signal: &Signal<B::State>) {
        let (Some(cycle), retention) = (&mut self.retention, &self.kind.shared().retention) else { return };
        match *signal {
            Signal::SnapshotSaved { number, timestamp } => cycle.count(retention, number, timestamp),
            Signal::SnapshotDeleted { number } | Signal::SnapshotNotDeleted { number, .. } => {
                cycle.end_manual_deletion(
                    retention,
                    Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST },
                );
            }
            Signal::SnapshotsDeleted { criteria } | Signal::SnapshotsNotDeleted { criteria, .. } => {
                cycle.end_manual_deletion(retention, criteria);
            }
            _ => {}
        }
    }

    /// Deletes all but the last event if the kind keeps no history. One deletion runs at a time, and the next covers all events
    /// stored meanwhile.
    pub(super) fn remove_history(&mut self) {
        let SequenceNumber(last) = self.context.last_sequence_number;
        if !self.kind.shared().history.is_kept() && last > 1 && !std::mem::replace(&mut self.is_removing_history, true) {
            self.delete_events(Origin::History, SequenceNumber(last - 1), Deletion::Permanent);
        }
    }

    fn continue_removing_history(&mut self, signal: &Signal<B::State>) {
        self.is_removing_history = false;
        if let Signal::EventsDeleted { to } | Signal::EventsNotDeleted { to, .. } = signal
            && to.0 + 1 < self.context.last_sequence_number.0
        {
            self.remove_history();
        }
    }

    fn continue_retention(&mut self, signal: &Signal<B::State>) {
        let Some(cycle) = &mut self.retention else { return };
        let step = match signal {
            Signal::SnapshotSaved { number, .. } => cycle.snapshot_saved(&self.kind.shared().retention, *number),
            Signal::EventsDeleted { to } => cycle.events_deleted(*to),
            Signal::SnapshotsDeleted { criteria } => cycle.snapshots_deleted(criteria.sequence_number_max),
            _ => cycle.end(),
        };
        self.take_step(step);
    }

    fn take_step(&mut self, step: RetentionStep) {
        match step {
            RetentionStep::DeleteEvents { to } => self.delete_events(Origin::Cycle, to, Deletion::Permanent),
            RetentionStep::DeleteSnapshots(criteria) => {
                self.maintenance.delete_snapshots(Origin::Cycle, Ok(self.stores.clone()), criteria);
            }
            RetentionStep::Done => {}
        }
    }
}
