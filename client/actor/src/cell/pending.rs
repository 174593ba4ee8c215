//! What is registered and has not run yet, in its order.

use std::collections::VecDeque;

use cairn_client::{Error, SequenceNumber, WriteOutcome};
use cairn_machine::Event;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, WRITE_ATOMIC_WRITES_MAX};
use cairn_machine::prefetch;

use super::encoding::Numbers;
use crate::behavior::{Behavior, FailedAtomicWrite, PersistOutcome, PersistRejected};
use crate::effect::{EachHandler, Few, Handler};
use crate::mailbox::take_first;
use crate::writing::WriteFailure;

/// All that is pending. Those that wait for the write in flight come first, then those that wait for the next one; between them
/// stands what needs no write.
pub(super) struct Pending<B: Behavior> {
    entries: VecDeque<Entry<B>>,
    /// How many of them keep commands back.
    stashing: usize,
}

pub(super) struct Entry<B: Behavior> {
    /// Whether commands wait until it has run.
    pub(super) stashes: bool,
    pub(super) work: Work<B>,
}

pub(super) enum Work<B: Behavior> {
    Persist(Persisted<B>),
    Rejected(PersistRejected<B::Event>),
    Defer(Few<Handler<B>>),
    /// Only at the front: handlers that wait until a snapshot of the retention is saved, or is not.
    Saving(Few<Handler<B>>),
    Stop,
}

/// Events that have their numbers.
pub(super) struct Persisted<B: Behavior> {
    pub(super) events: Few<B::Event>,
    pub(super) numbers: Numbers,
    pub(super) storing: Storing,
    pub(super) each: Option<EachHandler<B>>,
    pub(super) then: Few<Handler<B>>,
}

pub(super) enum Storing {
    /// Nothing is to be stored.
    Nothing,
    /// In the next write.
    Waits { stored: Vec<Event>, bytes: usize },
    /// In the write in flight.
    InFlight,
    /// Its write is answered: it is stored, or why not.
    Answered(Result<(), Box<WriteFailure>>),
}

/// What the front waits for, and so what comes next.
pub(super) enum Front {
    /// For a write or a snapshot; or there is none.
    Waits,
    /// To stop.
    Stop,
    /// For nothing.
    Ready,
    /// For nothing either: it is not stored.
    Failed(Box<WriteFailure>),
}

/// Atomic writes that go in one request.
pub(super) struct Batch {
    pub(super) atomic_writes: Vec<Vec<Event>>,
    /// The number of the last event.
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

    pub(super) fn keeps_commands_back(&self) -> bool {
        self.stashing > 0
    }

    /// As commands, but for a stop: that waits for signals, and nothing behind it is carried out.
    pub(super) fn keeps_signals_back(&self) -> bool {
        let mut before_stop = self.entries.iter().take_while(|entry| !matches!(entry.work, Work::Stop));
        self.keeps_commands_back() && before_stop.any(|entry| entry.stashes)
    }

    pub(super) fn push(&mut self, entry: Entry<B>) {
        self.stashing += usize::from(entry.stashes);
        if self.entries.capacity() == 0 {
            // Most actors never have a second one.
            self.entries.reserve_exact(1);
        }
        self.entries.push_back(entry);
    }

    /// Makes these handlers, and all that is pending, wait for a snapshot.
    pub(super) fn wait_for_save(&mut self, then: Few<Handler<B>>) {
        self.stashing += 1;
        self.entries.push_front(Entry { stashes: true, work: Work::Saving(then) });
    }

    /// Ends the wait for a snapshot; whether there was one.
    pub(super) fn end_wait_for_save(&mut self) -> bool {
        let Some(Entry { work, .. }) = self.entries.front_mut() else { return false };
        let Work::Saving(then) = work else { return false };
        *work = Work::Defer(std::mem::take(then));
        true
    }

    /// Gives those of the write in flight their outcomes.
    pub(super) fn answer(&mut self, outcomes: Vec<WriteOutcome>) {
        let mut outcomes = outcomes.into_iter();
        for entry in &mut self.entries {
            let Work::Persist(Persisted { storing: storing @ Storing::InFlight, .. }) = &mut entry.work else { continue };
            *storing = Storing::Answered(match outcomes.next() {
                Some(WriteOutcome::Stored { .. }) => Ok(()),
                Some(WriteOutcome::Refused(refusal)) => Err(Box::new(Error::from(refusal).into())),
                None => Err(Box::new(WriteFailure::missing_outcome())),
            });
        }
    }

    /// Whether events that may be stored are not applied, as a snapshot is waited for.
    pub(super) fn keeps_outcomes(&self) -> bool {
        let is_answered = |entry: &Entry<B>| matches!(entry.work, Work::Persist(Persisted { storing: Storing::Answered(_), .. }));
        matches!(self.entries.front(), Some(Entry { work: Work::Saving(_), .. })) && self.entries.iter().any(is_answered)
    }

    pub(super) fn pop(&mut self) -> Option<Entry<B>> {
        take_first(&mut self.entries)
    }

    /// Gives memory back that is kept for what may come.
    pub(super) fn release(&mut self) {
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    /// The handlers of an entry that was taken have run.
    pub(super) fn ran(&mut self, stashes: bool) {
        self.stashing -= usize::from(stashes);
    }

    pub(super) fn prefetch_front(&self) {
        self.entries.front().into_iter().for_each(prefetch);
    }

    /// Those of the front.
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
                Storing::Nothing | Storing::Answered(Ok(())) => Front::Ready,
                Storing::Answered(Err(failure)) => Front::Failed(failure.clone()),
            },
            Some(Work::Stop) => Front::Stop,
            Some(Work::Rejected(_) | Work::Defer(_)) => Front::Ready,
        }
    }

    /// Takes what the next write holds: all that waits for it, within the bounds of a write, but nothing from behind a stop or a
    /// snapshot that is waited for.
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

    /// The rejections whose turn has not come.
    pub(super) fn rejected(&self) -> impl Iterator<Item = &PersistRejected<B::Event>> {
        self.entries.iter().filter_map(|entry| match &entry.work {
            Work::Rejected(rejected) => Some(rejected),
            _ => None,
        })
    }

    /// All events that are not applied, in order, where this is known of what is in flight. `last` is the number of the last one that is.
    pub(super) fn failed(&self, last: SequenceNumber, outcome: PersistOutcome) -> Vec<FailedAtomicWrite<'_, B::Event>> {
        let unsent = if outcome == PersistOutcome::Superseded { outcome } else { PersistOutcome::NotStored };
        let mut first = last.0 + 1;
        let persisted = self.entries.iter().filter_map(|entry| match &entry.work {
            Work::Persist(persisted) if !persisted.events.is_empty() => Some(persisted),
            _ => None,
        });
        let failed = persisted.map(|Persisted { events, numbers, storing, .. }| {
            let outcome = if matches!(storing, Storing::InFlight | Storing::Answered(_)) { outcome } else { unsent };
            let numbers = first..=numbers.last.0;
            first = numbers.end() + 1;
            FailedAtomicWrite { outcome, events, numbers }
        });
        failed.collect()
    }
}
