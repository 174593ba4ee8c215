//! The queue of registered persists, defers and stops whose handlers have not run yet.

use std::collections::VecDeque;

use cairn_client::{Error, SequenceNumber, WriteOutcome};
use cairn_machine::Event;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, WRITE_ATOMIC_WRITES_MAX};
use cairn_machine::prefetch;

use super::encoding::Numbers;
use crate::behavior::{Behavior, FailedAtomicWrite, PersistOutcome, PersistRejected};
use crate::effect::{EachHandler, Few, Handler};
use crate::mailbox::take_first;
use crate::write_retry::WriteFailure;

/// Pending entries in registration order. Entries of the write in flight precede those of the next write. Entries that need no
/// write are interleaved with both.
pub(super) struct Pending<B: Behavior> {
    entries: VecDeque<Entry<B>>,
    /// The number of entries that block commands.
    stashing: usize,
}

pub(super) struct Entry<B: Behavior> {
    /// Whether commands are blocked until this entry has run.
    pub(super) stashes: bool,
    pub(super) work: Work<B>,
}

pub(super) enum Work<B: Behavior> {
    Persist(Persisted<B>),
    Rejected(PersistRejected<B::Event>),
    Defer(Few<Handler<B>>),
    /// Handlers that wait for a retention snapshot to succeed or fail. Occurs only at the front.
    Saving(Few<Handler<B>>),
    Stop,
}

/// Events that have been assigned sequence numbers.
pub(super) struct Persisted<B: Behavior> {
    pub(super) events: Few<B::Event>,
    pub(super) numbers: Numbers,
    pub(super) storing: Storing,
    pub(super) each: Option<EachHandler<B>>,
    pub(super) then: Few<Handler<B>>,
}

pub(super) enum Storing {
    /// The format produced no journal events.
    Nothing,
    /// Queued for the next write.
    Waits { stored: Vec<Event>, bytes: usize },
    /// Part of the write in flight.
    InFlight,
    /// The store has responded.
    Completed(Result<(), Box<WriteFailure>>),
}

/// The status of the front entry.
pub(super) enum Front {
    /// It waits for a write or a snapshot, or the queue is empty.
    Waits,
    /// It is a stop.
    Stop,
    /// It can run.
    Ready,
    /// Its events were not stored.
    Failed(Box<WriteFailure>),
}

/// The atomic writes of one request.
pub(super) struct Batch {
    pub(super) atomic_writes: Vec<Vec<Event>>,
    /// The sequence number of the last event.
    pub(super) last: SequenceNumber,
}

impl<B: Behavior> Pending<B> {
    pub(super) fn new() -> Self {
        Self { entries: VecDeque::new(), stashing: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn blocks_commands(&self) -> bool {
        self.stashing > 0
    }

    /// Like commands, signals are blocked, except by a stop: it waits for signals, and the entries behind it never run.
    pub(super) fn blocks_signals(&self) -> bool {
        let mut before_stop = self.entries.iter().take_while(|entry| !matches!(entry.work, Work::Stop));
        self.blocks_commands() && before_stop.any(|entry| entry.stashes)
    }

    pub(super) fn push(&mut self, entry: Entry<B>) {
        self.stashing += usize::from(entry.stashes);
        if self.entries.capacity() == 0 {
            // Most actors never have two entries.
            self.entries.reserve_exact(1);
        }
        self.entries.push_back(entry);
    }

    /// Makes these handlers and all pending entries wait for a snapshot.
    pub(super) fn wait_for_save(&mut self, then: Few<Handler<B>>) {
        self.stashing += 1;
        self.entries.push_front(Entry { stashes: true, work: Work::Saving(then) });
    }

    /// Ends the wait for a snapshot. Returns `false` if there was none.
    pub(super) fn end_wait_for_save(&mut self) -> bool {
        let Some(Entry { work, .. }) = self.entries.front_mut() else { return false };
        let Work::Saving(then) = work else { return false };
        *work = Work::Defer(std::mem::take(then));
        true
    }

    /// Records the outcomes of the write in flight in its entries.
    pub(super) fn record_outcomes(&mut self, outcomes: Vec<WriteOutcome>) {
        let mut outcomes = outcomes.into_iter();
        for entry in &mut self.entries {
            let Work::Persist(Persisted { storing: storing @ Storing::InFlight, .. }) = &mut entry.work else { continue };
            *storing = Storing::Completed(match outcomes.next() {
                Some(WriteOutcome::Stored { .. }) => Ok(()),
                Some(WriteOutcome::Refused(refusal)) => Err(Box::new(Error::from(refusal).into())),
                None => Err(Box::new(WriteFailure::missing_outcome())),
            });
        }
    }

    /// Whether a snapshot wait is holding up events that may already be stored.
    pub(super) fn keeps_outcomes(&self) -> bool {
        let is_completed =
            |entry: &Entry<B>| matches!(entry.work, Work::Persist(Persisted { storing: Storing::Completed(_), .. }));
        matches!(self.entries.front(), Some(Entry { work: Work::Saving(_), .. })) && self.entries.iter().any(is_completed)
    }

    pub(super) fn pop(&mut self) -> Option<Entry<B>> {
        take_first(&mut self.entries)
    }

    /// Frees spare capacity.
    pub(super) fn release(&mut self) {
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    /// Records that the handlers of a popped entry have run.
    pub(super) fn ran(&mut self, stashes: bool) {
        self.stashing -= usize::from(stashes);
    }

    pub(super) fn prefetch_front(&self) {
        self.entries.front().into_iter().for_each(prefetch);
    }

    /// Prefetches the handlers of the front entry.
    pub(super) fn prefetch_handlers(&self) {
        if let Some(Entry { work: Work::Persist(persisted), .. }) = self.entries.front() {
            persisted.then.iter().for_each(|handler| prefetch(&**handler));
        }
    }

    pub(super) fn front(&self) -> Front {
        match self.entries.front().map(|entry| &entry.work) {
            None | Some(Work::Saving(_)) => Front::Waits,
            Some(Work::Persist(persisted)) => match &persisted.storing {
                Storing::Waits { .. } | Storing::InFlight => Front::Waits,
                Storing::Nothing | Storing::Completed(Ok(())) => Front::Ready,
                Storing::Completed(Err(failure)) => Front::Failed(failure.clone()),
            },
            Some(Work::Stop) => Front::Stop,
            Some(Work::Rejected(_) | Work::Defer(_)) => Front::Ready,
        }
    }

    /// Takes the next batch: the queued atomic writes that fit in one request, up to a stop or a snapshot wait.
    pub(super) fn next_batch(&mut self) -> Option<Batch> {
        let mut batch = Batch { atomic_writes: Vec::new(), last: SequenceNumber(0) };
        let mut bytes_total = 0;
        for entry in &mut self.entries {
            let persisted = match &mut entry.work {
                Work::Persist(persisted) => persisted,
                Work::Saving(_) | Work::Stop => break,
                Work::Rejected(_) | Work::Defer(_) => continue,
            };
            let Storing::Waits { stored, bytes } = &mut persisted.storing else { continue };
            bytes_total += *bytes;
            if batch.atomic_writes.len() == WRITE_ATOMIC_WRITES_MAX || bytes_total > ATOMIC_WRITE_BYTES_MAX {
                break;
            }
            batch.last = stored.last().map_or(batch.last, |event| event.sequence_number);
            batch.atomic_writes.push(std::mem::take(stored));
            persisted.storing = Storing::InFlight;
        }
        (!batch.atomic_writes.is_empty()).then_some(batch)
    }

    /// The rejections that have not been reported yet.
    pub(super) fn rejected(&self) -> impl Iterator<Item = &PersistRejected<B::Event>> {
        self.entries.iter().filter_map(|entry| match &entry.work {
            Work::Rejected(rejected) => Some(rejected),
            _ => None,
        })
    }

    /// Lists all unapplied events in order, given the `outcome` of the write in flight. `last` is the last applied sequence
    /// number.
    pub(super) fn failed(&self, last: SequenceNumber, outcome: PersistOutcome) -> Vec<FailedAtomicWrite<'_, B::Event>> {
        let unsent = if outcome == PersistOutcome::Superseded { outcome } else { PersistOutcome::NotStored };
        let mut first = last.0 + 1;
        let persisted = self.entries.iter().filter_map(|entry| match &entry.work {
            Work::Persist(persisted) if !persisted.events.is_empty() => Some(persisted),
            _ => None,
        });
        let failed = persisted.map(|Persisted { events, numbers, storing, .. }| {
            let outcome = if matches!(storing, Storing::InFlight | Storing::Completed(_)) { outcome } else { unsent };
            let numbers = first..=numbers.last.0;
            first = numbers.end() + 1;
            FailedAtomicWrite { outcome, events, numbers }
        });
        failed.collect()
    }
}
