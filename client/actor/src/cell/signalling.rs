//! When the behavior is told of signals.
//!
//! Its hook decides by the state, and may persist, as its handler of commands does: so it is kept back when that is (contract 3.5). The
//! requests themselves and the cycles of retention go on meanwhile.
//!
//! Invariants
//! - Signals are told in the order in which they came, and before the next command.
//! - Who learns by a signal that it is superseded is told of all at once: nothing that it decides is stored any more.
//! - A failure that is never told is logged.

use super::Cell;
use crate::behavior::Behavior;
use crate::maintenance::Origin;
use crate::signal::Signal;

impl<B: Behavior> Cell<B> {
    pub(super) fn on_signal(&mut self, origin: Origin, signal: Signal<B::State>) {
        self.go_on_maintaining(origin, &signal);
        // Before the effect, which may register events: they are not written any more, and told as superseded.
        self.superseded = signal.fenced().cloned().map(Box::new);
        let is_save = matches!(signal, Signal::SnapshotSaved { .. } | Signal::SnapshotNotSaved { .. });
        // Who is superseded waits no longer: what is stored is applied, and answered, before it ends.
        let ends_wait = (is_save && origin != Origin::Actor) || self.superseded.is_some();
        if let Some(oldest) = self.maintenance.hold(signal) {
            tracing::warn!(persistence_id = ?self.context.persistence_id(), "a signal is dropped: too many are kept back");
            oldest.log_failure(self.context.persistence_id());
        }
        if ends_wait && self.pending.end_wait_for_save() {
            return self.go_on_after_outcomes();
        }
        self.tell_signals();
    }

    /// Tells those that nothing keeps back any more, and ends if that was waited for.
    pub(super) fn tell_signals(&mut self) {
        while let Some(signal) = self.signal_to_tell() {
            let effect = self.behavior.on_signal(signal, &self.state, &mut self.context);
            self.carry_out(effect);
        }
        self.end_if_superseded();
    }

    /// The rejections and signals of an incarnation that has ended before their turn came.
    pub(super) fn log_untold(&mut self) {
        self.pending.rejected().for_each(|rejected| rejected.log(self.context.persistence_id()));
        while let Some(signal) = self.maintenance.take_held_if(|| true) {
            signal.log_failure(self.context.persistence_id());
        }
    }

    fn signal_to_tell(&mut self) -> Option<Signal<B::State>> {
        let is_its_turn = || self.ending.is_none() && (self.superseded.is_some() || !self.pending.keeps_signals_back());
        self.maintenance.take_held_if(is_its_turn)
    }
}
