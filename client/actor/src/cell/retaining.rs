//! Snapshots and deletions: those that effects ask for, and those of retention.

use cairn_client::{Criteria, Deletion, Payload, SequenceNumber};

use super::Cell;
use crate::behavior::Behavior;
use crate::effect::Maintain;
use crate::maintenance::Origin;
use crate::outbox::Redelivery;
use crate::retention::{RetentionCycle, RetentionStep, SnapshotDue};
use crate::signal::{DeleteError, Signal, SnapshotError};

/// What follows from a snapshot that may have been due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Save {
    IsWaitedFor,
    HoldsNothingUp,
}

impl<B: Behavior> Cell<B> {
    /// Whether an event makes a snapshot due, that is stored under all numbers after `last` up to its own.
    pub(super) fn due(&self, event: &B::Event, last: SequenceNumber, number: SequenceNumber) -> SnapshotDue {
        let retention = &self.kind.shared().retention;
        let dues = (last.0 + 1..=number.0).map(|number| retention.due(&self.state, event, SequenceNumber(number)));
        dues.max().unwrap_or_default()
    }

    pub(super) fn snapshot_if(&mut self, due: SnapshotDue) -> Save {
        if due == SnapshotDue::No || !self.cycle().begin(due) {
            return Save::HoldsNothingUp;
        }
        self.save_snapshot(if due == SnapshotDue::WithRetention { Origin::Cycle } else { Origin::Alone });
        let will_be_told = self.superseded.is_none() && self.maintenance.takes_requests();
        if will_be_told && self.kind.shared().retention.waits_for_saves() { Save::IsWaitedFor } else { Save::HoldsNothingUp }
    }

    /// Made before the first save or deletion of the incarnation, when its newest snapshot is the one that it came back from.
    fn cycle(&mut self) -> &mut RetentionCycle {
        self.retention.get_or_insert_with(|| Box::new(RetentionCycle::after(self.context.last_snapshot_number)))
    }

    pub(super) fn maintain(&mut self, maintain: Maintain) {
        let cycle = self.cycle();
        if matches!(maintain, Maintain::DeleteSnapshot(_) | Maintain::DeleteSnapshots(_)) {
            cycle.await_discount();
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

    /// The state becomes bytes now, whatever happens to it before they are saved.
    fn save_snapshot(&mut self, origin: Origin) {
        let payload = self.snapshot();
        self.maintenance.save(origin, self.stores.clone(), self.context.last_sequence_number, payload, None);
    }

    fn snapshot(&mut self) -> Result<Payload, SnapshotError> {
        // Later recoveries would begin with it, and never see the events that it lacks.
        if self.is_partial {
            return Err(SnapshotError::Partial);
        }
        // What a handler has asked for says nothing of the state.
        self.behavior.outbox().map(Redelivery::take_met_snapshot);
        self.behavior.before_snapshot(&mut self.state);
        if self.behavior.outbox().is_some_and(|outbox| !outbox.take_met_snapshot() && outbox.has_delivered()) {
            return Err(SnapshotError::LacksDeliveries);
        }
        let codec = self.kind.shared().snapshots.as_ref().ok_or(SnapshotError::NoFormat)?;
        Ok(codec.encode(&self.state)?)
    }

    fn delete_events(&mut self, origin: Origin, to: SequenceNumber, deletion: Deletion) {
        let last = self.context.last_sequence_number;
        // Without history the last event is the state.
        let to = if self.kind.shared().history.is_kept() { to } else { to.min(SequenceNumber(last.0.saturating_sub(1))) };
        let allowed = self.deletable(to);
        self.maintenance.delete_events(origin, self.stores.clone(), to, allowed, deletion);
    }

    /// Up to where a deletion goes that is asked for now: what is persisted while it waits for its turn is none of it.
    fn deletable(&mut self, to: SequenceNumber) -> Result<SequenceNumber, DeleteError> {
        let last = self.context.last_sequence_number;
        if to > last && to != SequenceNumber::MAX {
            return Err(DeleteError::Beyond { to, last });
        }
        let (to, saved_to) = (to.min(last), self.context.last_snapshot_number.max(self.maintenance.saving_to()));
        let is_lost = to > saved_to && self.behavior.outbox().is_some_and(|outbox| outbox.has_delivered());
        if is_lost { Err(DeleteError::HoldsDeliveries) } else { Ok(to) }
    }

    /// Takes the step that follows one which has ended so.
    pub(super) fn go_on_maintaining(&mut self, origin: Origin, signal: &Signal<B::State>) {
        if let Signal::SnapshotSaved { number, .. } = signal {
            self.context.last_snapshot_number = *number;
        }
        match origin {
            Origin::Actor | Origin::Alone => self.count_snapshots(signal),
            Origin::Cycle => self.go_on_retaining(signal),
            Origin::History => self.go_on_removing_history(signal),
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
                cycle.discount(
                    retention,
                    Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST },
                );
            }
            Signal::SnapshotsDeleted { criteria } | Signal::SnapshotsNotDeleted { criteria, .. } => {
                cycle.discount(retention, criteria);
            }
            _ => {}
        }
    }

    /// Removes all events but the last, of a kind without history. One deletion at a time: the next one takes all that came meanwhile.
    pub(super) fn remove_history(&mut self) {
        let SequenceNumber(last) = self.context.last_sequence_number;
        if !self.kind.shared().history.is_kept() && last > 1 && !std::mem::replace(&mut self.is_removing_history, true) {
            self.delete_events(Origin::History, SequenceNumber(last - 1), Deletion::Permanent);
        }
    }

    fn go_on_removing_history(&mut self, signal: &Signal<B::State>) {
        self.is_removing_history = false;
        if let Signal::EventsDeleted { to } | Signal::EventsNotDeleted { to, .. } = signal
            && to.0 + 1 < self.context.last_sequence_number.0
        {
            self.remove_history();
        }
    }

    fn go_on_retaining(&mut self, signal: &Signal<B::State>) {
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
