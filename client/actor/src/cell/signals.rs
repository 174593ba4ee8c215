//! Signal dispatch to the behavior.
//!
//! Like the command handler, the signal handler reads the state and may persist, so it is blocked whenever commands are. Store
//! requests and retention cycles continue meanwhile.
//!
//! Invariants
//! - Signals are dispatched in arrival order, before the next command.
//! - When a signal reports fencing, all buffered signals are dispatched immediately, because nothing more can be stored.
//! - A failure that is never dispatched is logged.

use super::Cell;
use crate::behavior::Behavior;
use crate::signal::Signal;
use crate::store_queue::Origin;

impl<B: Behavior> Cell<B> {
    pub(super) fn on_signal(&mut self, origin: Origin, signal: Signal<B::State>) {
        self.continue_maintenance(origin, &signal);
        // Set before the handler runs: events that it persists are not written, and are reported as superseded.
        self.superseded = signal.fenced().cloned().map(Box::new);
        let is_save = matches!(signal, Signal::SnapshotSaved { .. } | Signal::SnapshotNotSaved { .. });
        // A superseded actor stops waiting, so that stored events are applied and their replies sent before it ends.
        let ends_wait = (is_save && origin != Origin::Actor) || self.superseded.is_some();
        if let Some(oldest) = self.maintenance.hold(signal) {
            tracing::warn!(persistence_id = ?self.context.persistence_id(), "dropping a signal: the signal buffer is full");
            oldest.log_failure(self.context.persistence_id());
        }
        if ends_wait && self.pending.end_wait_for_save() {
            return self.process_outcomes();
        }
        self.dispatch_signals();
    }

    /// Dispatches the signals that are no longer blocked, then ends the incarnation if it is superseded.
    pub(super) fn dispatch_signals(&mut self) {
        while let Some(signal) = self.next_signal() {
            let effect = self.behavior.on_signal(signal, &self.state, &mut self.context);
            self.execute(effect);
        }
        self.end_if_superseded();
    }

    /// Logs the rejections and failure signals that were still queued when the incarnation ended.
    pub(super) fn log_undispatched(&mut self) {
        self.pending.rejected().for_each(|rejected| rejected.log(self.context.persistence_id()));
        while let Some(signal) = self.maintenance.take_held_if(|| true) {
            signal.log_failure(self.context.persistence_id());
        }
    }

    fn next_signal(&mut self) -> Option<Signal<B::State>> {
        let is_unblocked = || self.ending.is_none() && (self.superseded.is_some() || !self.pending.blocks_signals());
        self.maintenance.take_held_if(is_unblocked)
    }
}
