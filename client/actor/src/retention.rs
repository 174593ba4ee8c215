//! Retention: when a snapshot is taken, and what is deleted once it is saved.
//!
//! Invariants
//! - Nothing is deleted before the snapshot that makes it superfluous is saved.
//! - Events are deleted only if that was asked for, and before the snapshots that precede them: what is left can always be recovered.
//! - Of the snapshots since the one from which the actor came back, that included, the last ones stay, as many as are to be kept, with the
//!   events after the oldest of them, however far apart they are: one atomic write may pass several numbers at which one was due, and leaves
//!   one.
//! - One cycle of snapshot and deletions at a time; one that falls into another is left out. Nothing is tried again before the next.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use cairn_client::{Criteria, SequenceNumber};

type Predicate<S, E> = Arc<dyn Fn(&S, &E, SequenceNumber) -> bool + Send + Sync>;

/// Whether a snapshot is due; the greater of several counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SnapshotDue {
    /// None.
    #[default]
    No,
    /// One, after which nothing is deleted.
    Alone,
    /// One, after which the retention deletes what it makes superfluous.
    WithRetention,
}

/// When snapshots are taken, and how many are kept. By default none are taken, and nothing is deleted.
///
/// ```
/// use cairn_actor::retention::{Retention, SnapshotDue};
/// use cairn_client::SequenceNumber;
///
/// let retention = Retention::<u64, &str>::snapshot_every(100, 2).snapshot_when(|_, event, _| *event == "closed");
/// assert_eq!(retention.due(&7, &"paid", SequenceNumber(101)), SnapshotDue::No);
/// assert_eq!(retention.due(&7, &"closed", SequenceNumber(101)), SnapshotDue::Alone);
/// assert_eq!(retention.due(&7, &"paid", SequenceNumber(200)), SnapshotDue::WithRetention);
/// ```
///
/// Akka: `RetentionCriteria`, `SnapshotCountRetentionCriteria`, `EventSourcedBehavior.withRetention`.
pub struct Retention<S, E> {
    every: Option<Every>,
    when: Vec<Predicate<S, E>>,
    waits_for_saves: bool,
}

#[derive(Clone, Copy, Debug)]
struct Every {
    events: u64,
    keep: u64,
    deletes_events: bool,
}

impl Every {
    /// The last number that the snapshots which are kept make superfluous; none if there is nothing below them yet.
    fn superfluous_to(self, saved: SequenceNumber) -> Option<SequenceNumber> {
        let kept = self.keep.saturating_mul(self.events);
        saved.0.checked_sub(kept).filter(|to| *to > 0).map(SequenceNumber)
    }
}

impl<S, E> Clone for Retention<S, E> {
    fn clone(&self) -> Self {
        Self { when: self.when.clone(), ..*self }
    }
}

impl<S, E> Default for Retention<S, E> {
    fn default() -> Self {
        Self::disabled()
    }
}

impl<S, E> fmt::Debug for Retention<S, E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Retention")
            .field("every", &self.every)
            .field("when", &self.when.len())
            .field("waits_for_saves", &self.waits_for_saves)
            .finish()
    }
}

impl<S, E> Retention<S, E> {
    /// No snapshots, no deletions.
    ///
    /// Akka: `RetentionCriteria.disabled`.
    #[must_use]
    pub fn disabled() -> Self {
        Self { every: None, when: Vec::new(), waits_for_saves: true }
    }

    /// A snapshot at every number that so many divide, of which so many are kept. Cairn takes 10,000 of a journal at most, and the oldest
    /// goes only behind the next save: with so many kept, every later save is refused.
    ///
    /// Akka: `RetentionCriteria.snapshotEvery`.
    ///
    /// # Panics
    /// If either is 0.
    #[must_use]
    pub fn snapshot_every(events: u64, keep: u64) -> Self {
        assert!(events > 0, "a snapshot covers events");
        assert!(keep > 0, "the newest snapshot is kept");
        Self { every: Some(Every { events, keep, deletes_events: false }), ..Self::disabled() }
    }

    /// Deletes the events, too, that the snapshots which are kept make superfluous.
    ///
    /// Akka: `SnapshotCountRetentionCriteria.withDeleteEventsOnSnapshot`.
    ///
    /// # Panics
    /// Without [`snapshot_every`](Self::snapshot_every): there is nothing that events could be deleted behind.
    #[must_use]
    pub fn deleting_events(mut self) -> Self {
        let every = self.every.as_mut().expect("events are deleted behind snapshots that are taken regularly");
        every.deletes_events = true;
        self
    }

    /// A snapshot, too, whenever this holds of the state after an event, the event and its number. Nothing is deleted after one.
    /// So that they do not pile up, add it to [`snapshot_every`](Self::snapshot_every), whose cycles delete them with their own.
    /// It is not asked of an event that adapters store as none: that has no number.
    ///
    /// Akka: `EventSourcedBehavior.snapshotWhen`, `shouldSnapshot`.
    #[must_use]
    pub fn snapshot_when(mut self, predicate: impl Fn(&S, &E, SequenceNumber) -> bool + Send + Sync + 'static) -> Self {
        self.when.push(Arc::new(predicate));
        self
    }

    /// Goes on with handlers and commands while a snapshot is saved. Without this they wait for it, as in Akka (contract 3.7); with it no
    /// answer is later for a snapshot, but more of them are left out where the store is slow.
    #[must_use]
    pub fn saving_in_background(mut self) -> Self {
        self.waits_for_saves = false;
        self
    }

    pub(crate) fn waits_for_saves(&self) -> bool {
        self.waits_for_saves
    }

    /// Whether events are ever deleted: together with snapshots that may fail to read, this loses them.
    #[must_use]
    pub fn deletes_events(&self) -> bool {
        self.every.is_some_and(|every| every.deletes_events)
    }

    /// Whether one event makes a snapshot due. Of those of an atomic write the greatest counts, once, after all of them.
    #[must_use]
    pub fn due(&self, state: &S, event: &E, number: SequenceNumber) -> SnapshotDue {
        if self.every.is_some_and(|every| number.0.is_multiple_of(every.events)) {
            return SnapshotDue::WithRetention;
        }
        if self.when.iter().any(|predicate| predicate(state, event, number)) { SnapshotDue::Alone } else { SnapshotDue::No }
    }

    /// Whether a recovery that replayed so many events makes a snapshot due: the next one shall be shorter.
    #[must_use]
    pub fn due_after_recovery(&self, replayed: u64) -> SnapshotDue {
        if self.every.is_some_and(|every| replayed >= every.events) { SnapshotDue::Alone } else { SnapshotDue::No }
    }
}

/// What is to be done next in a cycle of retention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetentionStep {
    /// Delete the events up to this number, inclusive.
    DeleteEvents {
        /// The last one.
        to: SequenceNumber,
    },
    /// Delete the snapshots that match.
    DeleteSnapshots(Criteria),
    /// Nothing: the cycle is over.
    Done,
}

/// One cycle after another: a pure state machine, told what happened and answering with what is next.
///
/// Akka: the retention progress of `EventSourcedBehavior`.
#[derive(Clone, Debug)]
pub struct RetentionCycle {
    is_running: bool,
    /// The snapshots that are kept, the newest last: the one before the first cycle, and those that cycles have saved.
    kept: VecDeque<SequenceNumber>,
    /// Cycles have deleted the snapshots below this. They are not asked for again: a store may go through all that it has deleted there.
    deleted_below: SequenceNumber,
}

impl Default for RetentionCycle {
    fn default() -> Self {
        Self::after(SequenceNumber(0))
    }
}

impl RetentionCycle {
    /// The cycles of an actor whose newest snapshot is at this number; 0 = it has none, and needs all events to come back.
    #[must_use]
    pub fn after(newest: SequenceNumber) -> Self {
        Self { is_running: false, kept: VecDeque::from([newest]), deleted_below: SequenceNumber(0) }
    }

    /// Keeps a new snapshot, and no more than so many. Gives the oldest of them.
    fn keep(&mut self, number: SequenceNumber, most: u64) -> SequenceNumber {
        self.kept.push_back(number);
        while self.kept.len() as u64 > most {
            self.kept.pop_front();
        }
        self.kept.front().copied().unwrap_or(number)
    }

    /// A snapshot is due: whether it shall be taken.
    pub fn begin(&mut self, due: SnapshotDue) -> bool {
        match due {
            SnapshotDue::No => false,
            SnapshotDue::Alone => true,
            SnapshotDue::WithRetention => !std::mem::replace(&mut self.is_running, true),
        }
    }

    /// The snapshot of the cycle is saved. Not to be told of snapshots that stand alone.
    pub fn snapshot_saved<S, E>(&mut self, retention: &Retention<S, E>, number: SequenceNumber) -> RetentionStep {
        let Some(every) = retention.every else { return self.end() };
        let oldest = self.keep(number, every.keep);
        // The events up to the oldest snapshot that is kept are in it; the snapshot itself is not to be deleted.
        let spared = if every.deletes_events { oldest } else { SequenceNumber(oldest.0.saturating_sub(1)) };
        match every.superfluous_to(number).map(|to| to.min(spared)).filter(|to| to.0 > 0) {
            Some(to) if every.deletes_events => RetentionStep::DeleteEvents { to },
            Some(to) => self.delete_snapshots_to(to),
            None => self.end(),
        }
    }

    /// The events up to this number are deleted.
    pub fn events_deleted(&mut self, to: SequenceNumber) -> RetentionStep {
        // A snapshot at that very number is still of use: the events after it are there.
        match to.0.checked_sub(1).filter(|to| *to > 0) {
            Some(to) => self.delete_snapshots_to(SequenceNumber(to)),
            None => self.end(),
        }
    }

    fn delete_snapshots_to(&self, to: SequenceNumber) -> RetentionStep {
        RetentionStep::DeleteSnapshots(Criteria {
            sequence_number_min: self.deleted_below.min(to),
            sequence_number_max: to,
            ..Criteria::LATEST
        })
    }

    /// The snapshots up to this number are deleted.
    pub fn snapshots_deleted(&mut self, to: SequenceNumber) -> RetentionStep {
        self.deleted_below = SequenceNumber(to.0.saturating_add(1));
        self.end()
    }

    /// A step failed: until the next cycle nothing is tried again.
    pub fn end(&mut self) -> RetentionStep {
        self.is_running = false;
        RetentionStep::Done
    }

    /// Whether a cycle is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.is_running
    }
}

#[cfg(test)]
mod tests;
