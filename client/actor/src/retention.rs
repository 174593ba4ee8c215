//! Retention: when a snapshot is taken, and what is deleted once it is saved.
//!
//! Invariants
//! - Nothing is deleted before the snapshot that makes it superfluous is saved.
//! - Events are deleted only if that was asked for, and before the snapshots that precede them: what is left can always be recovered.
//! - Of the snapshots since the one from which the actor came back, that included, the last ones stay, as many as are to be kept, with the
//!   events after the oldest of them, however far apart they are: one atomic write may pass several numbers at which one was due, and leaves
//!   one.
//! - One cycle of snapshot and deletions at a time; one that falls into another is left out. Nothing is tried again before the next.
//! - Where snapshots are [counted](Retention::keeping) none is left out: a cycle is deletions alone, and takes all that has become superfluous.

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
    /// One that is no part of a cycle: nothing is deleted after it, unless snapshots are [counted](Retention::keeping).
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
    /// In events.
    every: Option<u64>,
    keep: Keep,
    deletes_events: bool,
    when: Vec<Predicate<S, E>>,
    waits_for_saves: bool,
}

/// Which snapshots stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keep {
    All,
    /// So many of the regular ones, and all between them (contract 3.7).
    Regular(u64),
    /// So many, whoever has asked for them.
    Newest(u64),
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
            .field("keep", &self.keep)
            .field("deletes_events", &self.deletes_events)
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
        Self { every: None, keep: Keep::All, deletes_events: false, when: Vec::new(), waits_for_saves: true }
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
        Self { every: Some(events), keep: Keep::Regular(keep), ..Self::disabled() }
    }

    /// Behind each save, keeps the newest so many snapshots and deletes the others, whether a [predicate](Self::snapshot_when), a number or
    /// an [effect](crate::Effect::save_snapshot) has asked for them. It takes the place of what [`snapshot_every`](Self::snapshot_every) was
    /// told to keep, and has its limit. With more than two, a recovery [asks](crate::store::SnapshotStore::numbers_below) which older ones there are.
    ///
    /// With [`deleting_events`](Self::deleting_events) keep two at least: an only snapshot that does not read is the loss of the state.
    /// Snapshots that the actor deletes by their age may go on counting: fewer may then stand for the deleted events, the newest at least.
    ///
    /// A kind that recovers without its snapshots counts only those of one incarnation.
    ///
    /// ```
    /// # use cairn_actor::retention::Retention;
    /// let last_three_days = Retention::<u64, &str>::disabled().snapshot_when(|_, event, _| *event == "day closed").keeping(3);
    /// ```
    ///
    /// # Panics
    /// If they are 0.
    #[must_use]
    pub fn keeping(self, snapshots: u64) -> Self {
        assert!(snapshots > 0, "the newest snapshot is kept");
        Self { keep: Keep::Newest(snapshots), ..self }
    }

    /// How many snapshots stay, at the first save of an incarnation, below the one that it came back from, if they must be looked for.
    pub(crate) fn kept_below_recovered(&self) -> Option<u64> {
        if let Keep::Newest(snapshots @ 3..) = self.keep { Some(snapshots - 2) } else { None }
    }

    /// Deletes the events, too, that the snapshots which are kept make superfluous.
    ///
    /// Akka: `SnapshotCountRetentionCriteria.withDeleteEventsOnSnapshot`.
    ///
    /// # Panics
    /// Without [`snapshot_every`](Self::snapshot_every) or [`keeping`](Self::keeping) before it: there is nothing that events could be deleted behind.
    #[must_use]
    pub fn deleting_events(self) -> Self {
        assert!(self.keep != Keep::All, "events are deleted behind snapshots of which some are kept: say first how many");
        Self { deletes_events: true, ..self }
    }

    /// A snapshot, too, whenever this holds of the state after an event, the event and its number. By itself it deletes nothing.
    /// So that they do not pile up, say how many to [keep](Self::keeping), or add it to [`snapshot_every`](Self::snapshot_every), whose cycles delete them with their own.
    /// It is not asked of an event that adapters store as none: that has no number.
    ///
    /// Akka: `EventSourcedBehavior.snapshotWhen`, `shouldSnapshot`.
    #[must_use]
    pub fn snapshot_when(mut self, predicate: impl Fn(&S, &E, SequenceNumber) -> bool + Send + Sync + 'static) -> Self {
        self.when.push(Arc::new(predicate));
        self
    }

    /// Goes on with handlers and commands while a snapshot is saved. Without this they wait for it, as in Akka (contract 3.7); with it no
    /// answer is later for a snapshot, but more of them are left out where the store is slow. Those that are [counted](Self::keeping) wait
    /// then, as many as an actor may have open requests, and the next ones fail.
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
        self.deletes_events
    }

    /// Whether one event makes a snapshot due. Of those of an atomic write the greatest counts, once, after all of them.
    #[must_use]
    pub fn due(&self, state: &S, event: &E, number: SequenceNumber) -> SnapshotDue {
        if self.every.is_some_and(|every| number.0.is_multiple_of(every)) {
            return if matches!(self.keep, Keep::Regular(_)) { SnapshotDue::WithRetention } else { SnapshotDue::Alone };
        }
        if self.when.iter().any(|predicate| predicate(state, event, number)) { SnapshotDue::Alone } else { SnapshotDue::No }
    }

    /// Whether a recovery that replayed so many events makes a snapshot due: the next one shall be shorter.
    #[must_use]
    pub fn due_after_recovery(&self, replayed: u64) -> SnapshotDue {
        if self.every.is_some_and(|every| replayed >= every) { SnapshotDue::Alone } else { SnapshotDue::No }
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
    /// The snapshots that are kept, the newest last: those before the first cycle, and those that have been saved since, and count.
    kept: VecDeque<SequenceNumber>,
    /// Whether one was counted since the last cycle began.
    is_behind: bool,
    /// Of the one that was counted last.
    newest_timestamp: Option<i64>,
    /// The actor's own deletions of snapshots that have not ended: they may take the one behind which a cycle would delete.
    discounts_awaited: usize,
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
        Self::after_all([newest])
    }

    /// The same where the snapshots before the newest are known too: all of them, ascending.
    #[must_use]
    pub fn after_all(snapshots: impl IntoIterator<Item = SequenceNumber>) -> Self {
        Self {
            is_running: false,
            kept: snapshots.into_iter().collect(),
            is_behind: false,
            newest_timestamp: None,
            discounts_awaited: 0,
            deleted_below: SequenceNumber(0),
        }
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
        let (Some(every), Keep::Regular(keep)) = (retention.every, retention.keep) else { return self.end() };
        let oldest = self.keep(number, keep);
        self.delete_before(retention, oldest, SequenceNumber(number.0.saturating_sub(keep.saturating_mul(every))))
    }

    /// A snapshot is saved that is no part of a cycle.
    pub fn count<S, E>(&mut self, retention: &Retention<S, E>, number: SequenceNumber, timestamp: i64) {
        self.newest_timestamp = Some(timestamp);
        // One at the same number has replaced the last.
        if let Keep::Newest(keep) = retention.keep
            && self.kept.back() != Some(&number)
        {
            self.keep(number, keep);
            self.is_behind = true;
        }
    }

    /// The actor itself asks for a deletion of snapshots: nothing [catches up](Self::catch_up) until that is [told](Self::discount).
    pub fn await_discount(&mut self) {
        self.discounts_awaited += 1;
    }

    /// The actor itself has deleted snapshots, or may have: they count no more. Bounds in time that spare the newest one, which
    /// is all that a deletion relies on, are taken to spare all: who deletes by age behind each save would else never have enough of them.
    pub fn discount<S, E>(&mut self, retention: &Retention<S, E>, criteria: Criteria) {
        self.discounts_awaited = self.discounts_awaited.saturating_sub(1);
        if let Keep::Newest(_) = retention.keep {
            self.kept.retain(|number| !criteria.matches(*number, self.newest_timestamp.unwrap_or(i64::MAX)));
        }
    }

    /// Begins a cycle for what [counted](Self::count) snapshots have made superfluous, unless one is running.
    pub fn catch_up<S, E>(&mut self, retention: &Retention<S, E>) -> RetentionStep {
        let has_all = retention.keep == Keep::Newest(self.kept.len() as u64);
        if self.is_running || self.discounts_awaited > 0 || !has_all || !std::mem::take(&mut self.is_behind) {
            return RetentionStep::Done;
        }
        self.is_running = true;
        self.delete_before(retention, self.kept[0], SequenceNumber::MAX)
    }

    /// The first deletion of a cycle: of what the oldest snapshot that is kept makes superfluous, up to a number at most.
    fn delete_before<S, E>(
        &mut self,
        retention: &Retention<S, E>,
        oldest: SequenceNumber,
        to_max: SequenceNumber,
    ) -> RetentionStep {
        // The events up to the oldest snapshot that is kept are in it; the snapshot itself is not to be deleted.
        let spared = if retention.deletes_events { oldest } else { SequenceNumber(oldest.0.saturating_sub(1)) };
        match spared.min(to_max) {
            SequenceNumber(0) => self.end(),
            to if retention.deletes_events => RetentionStep::DeleteEvents { to },
            to => self.delete_snapshots_to(to),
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
