//! Retention: when to save snapshots, and which events and snapshots to delete afterwards.
//!
//! A retention *cycle* saves a snapshot, then deletes what it has made obsolete.
//!
//! # Guarantees
//!
//! - Nothing is deleted until the snapshot that makes it obsolete has been saved.
//! - Events are deleted only if configured, and before the snapshots that precede them, so the remaining data is always
//!   recoverable.
//! - Counting from the snapshot that the actor recovered from, the configured number of latest snapshots is kept, with all events
//!   after the oldest of them. This holds however far apart they are: an atomic write that crosses several snapshot intervals
//!   produces one snapshot.
//! - One cycle runs at a time. A cycle that becomes due during another is skipped, and a failed step is not retried before the
//!   next cycle.
//! - With [count-based retention](Retention::keeping), no snapshot is skipped. A cycle then only deletes, and covers everything
//!   that has become obsolete.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use cairn_client::{Criteria, SequenceNumber};

type Predicate<S, E> = Arc<dyn Fn(&S, &E, SequenceNumber) -> bool + Send + Sync>;

/// Whether a snapshot is due. When several results apply, the greatest wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SnapshotDue {
    /// No snapshot is due.
    #[default]
    No,
    /// A snapshot outside a cycle is due. Nothing is deleted after it, except with [count-based retention](Retention::keeping).
    Alone,
    /// A snapshot is due, followed by the deletion of what it makes obsolete.
    WithRetention,
}

/// A retention policy: when to save snapshots and how many to keep. The default saves and deletes nothing.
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
    /// The snapshot interval, in events.
    every: Option<u64>,
    keep: Keep,
    deletes_events: bool,
    when: Vec<Predicate<S, E>>,
    waits_for_saves: bool,
}

/// Which snapshots are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keep {
    All,
    /// This many periodic snapshots, and all others between them.
    Regular(u64),
    /// This many snapshots, whatever triggered them.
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
    /// Saves no snapshots and deletes nothing.
    ///
    /// Akka: `RetentionCriteria.disabled`.
    #[must_use]
    pub fn disabled() -> Self {
        Self { every: None, keep: Keep::All, deletes_events: false, when: Vec::new(), waits_for_saves: true }
    }

    /// Saves a snapshot whenever the sequence number is a multiple of `events`, and keeps `keep` of them.
    ///
    /// Cairn stores at most 10,000 snapshots per journal, and the oldest is deleted only after the next one is saved. If that
    /// many are kept, every later save is refused.
    ///
    /// Akka: `RetentionCriteria.snapshotEvery`.
    ///
    /// # Panics
    /// If `events` or `keep` is 0.
    #[must_use]
    pub fn snapshot_every(events: u64, keep: u64) -> Self {
        assert!(events > 0, "the snapshot interval must be at least 1 event");
        assert!(keep > 0, "at least 1 snapshot must be kept");
        Self { every: Some(events), keep: Keep::Regular(keep), ..Self::disabled() }
    }

    /// Enables count-based retention: after each save, keeps the latest `snapshots` snapshots and deletes the rest, whether a
    /// [predicate](Self::snapshot_when), the interval or an [effect](crate::Effect::save_snapshot) triggered them.
    ///
    /// This replaces the `keep` argument of [`snapshot_every`](Self::snapshot_every), and has the same limit. If more than two
    /// are kept, recovery [lists](crate::store::SnapshotStore::numbers_below) the older ones. A kind that recovers without
    /// snapshots counts only those of the current incarnation.
    ///
    /// With [`deleting_events`](Self::deleting_events), keep at least two: if the only snapshot is unreadable, the state is lost.
    /// Snapshots that the actor itself deletes by age may still be counted, so fewer may remain to cover the deleted events, but
    /// always at least the latest.
    ///
    /// ```
    /// # use cairn_actor::retention::Retention;
    /// let last_three_days = Retention::<u64, &str>::disabled().snapshot_when(|_, event, _| *event == "day closed").keeping(3);
    /// ```
    ///
    /// # Panics
    /// If `snapshots` is 0.
    #[must_use]
    pub fn keeping(self, snapshots: u64) -> Self {
        assert!(snapshots > 0, "at least 1 snapshot must be kept");
        Self { keep: Keep::Newest(snapshots), ..self }
    }

    /// How many snapshots below the recovered one survive the incarnation's first save, if they need to be listed.
    pub(crate) fn kept_below_recovered(&self) -> Option<u64> {
        if let Keep::Newest(snapshots @ 3..) = self.keep { Some(snapshots - 2) } else { None }
    }

    /// Also deletes the events that the retained snapshots make obsolete.
    ///
    /// Akka: `SnapshotCountRetentionCriteria.withDeleteEventsOnSnapshot`.
    ///
    /// # Panics
    /// If neither [`snapshot_every`](Self::snapshot_every) nor [`keeping`](Self::keeping) was called first, because no snapshot
    /// would bound the deletion.
    #[must_use]
    pub fn deleting_events(self) -> Self {
        assert!(self.keep != Keep::All, "deleting events requires retained snapshots: call `snapshot_every` or `keeping` first");
        Self { deletes_events: true, ..self }
    }

    /// Also saves a snapshot whenever `predicate` returns `true`. It is called with the state after an event, the event and its
    /// sequence number. It is not called for an event that adapters drop, which has no number.
    ///
    /// This alone deletes nothing. To keep snapshots from piling up, add [`keeping`](Self::keeping), or combine it with
    /// [`snapshot_every`](Self::snapshot_every), whose cycles delete these snapshots too.
    ///
    /// Akka: `EventSourcedBehavior.snapshotWhen`, `shouldSnapshot`.
    #[must_use]
    pub fn snapshot_when(mut self, predicate: impl Fn(&S, &E, SequenceNumber) -> bool + Send + Sync + 'static) -> Self {
        self.when.push(Arc::new(predicate));
        self
    }

    /// Keeps running handlers and commands while a snapshot is saved. By default they wait for the save, as in Akka.
    ///
    /// Snapshots then never delay a reply, but more of them are skipped when the store is slow. With [count-based
    /// retention](Self::keeping) they are queued instead, up to the actor's limit on pending store requests, and further saves
    /// fail.
    #[must_use]
    pub fn saving_in_background(mut self) -> Self {
        self.waits_for_saves = false;
        self
    }

    pub(crate) fn waits_for_saves(&self) -> bool {
        self.waits_for_saves
    }

    /// Returns whether a snapshot is due after one event. For an atomic write, the greatest result applies once, after all of its
    /// events.
    #[must_use]
    pub fn due(&self, state: &S, event: &E, number: SequenceNumber) -> SnapshotDue {
        if self.every.is_some_and(|every| number.0.is_multiple_of(every)) {
            return if matches!(self.keep, Keep::Regular(_)) { SnapshotDue::WithRetention } else { SnapshotDue::Alone };
        }
        if self.when.iter().any(|predicate| predicate(state, event, number)) { SnapshotDue::Alone } else { SnapshotDue::No }
    }

    /// Returns whether a snapshot is due after a recovery that replayed this many events, to shorten the next recovery.
    pub(crate) fn due_after_recovery(&self, replayed: u64) -> SnapshotDue {
        if self.every.is_some_and(|every| replayed >= every) { SnapshotDue::Alone } else { SnapshotDue::No }
    }
}

/// The next action of a retention cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RetentionStep {
    /// Delete events.
    DeleteEvents {
        /// The last sequence number to delete, inclusive.
        to: SequenceNumber,
    },
    /// Delete the snapshots that match.
    DeleteSnapshots(Criteria),
    /// Nothing more to do.
    Done,
}

/// The retention cycle as a pure state machine. The caller reports each result and gets the next step.
///
/// Akka: the retention progress of `EventSourcedBehavior`.
#[derive(Clone, Debug)]
pub struct RetentionCycle {
    is_running: bool,
    /// The retained snapshots that count toward the limit, oldest first, including those from before the first cycle.
    kept: VecDeque<SequenceNumber>,
    /// Whether a snapshot was counted since the last cycle started.
    is_behind: bool,
    /// The timestamp of the last counted snapshot.
    newest_timestamp: Option<i64>,
    /// The actor's own snapshot deletions in flight. They may remove the snapshot that a cycle would rely on.
    manual_deletions: usize,
    /// Earlier cycles have deleted the snapshots below this. Later deletions exclude that range, because a store may scan its
    /// tombstones.
    deleted_below: SequenceNumber,
}

impl Default for RetentionCycle {
    fn default() -> Self {
        Self::after(SequenceNumber(0))
    }
}

impl RetentionCycle {
    /// Creates the state for an actor whose latest snapshot is at `newest`. 0 means that it has none and needs all of its events.
    pub(crate) fn after(newest: SequenceNumber) -> Self {
        Self::after_all([newest])
    }

    /// Like [`after`](Self::after), given all known snapshots in ascending order.
    pub(crate) fn after_all(snapshots: impl IntoIterator<Item = SequenceNumber>) -> Self {
        Self {
            is_running: false,
            kept: snapshots.into_iter().collect(),
            is_behind: false,
            newest_timestamp: None,
            manual_deletions: 0,
            deleted_below: SequenceNumber(0),
        }
    }

    /// Adds a snapshot, trims the list to `limit`, and returns the oldest one left.
    fn keep(&mut self, number: SequenceNumber, limit: u64) -> SequenceNumber {
        self.kept.push_back(number);
        while self.kept.len() as u64 > limit {
            self.kept.pop_front();
        }
        self.kept.front().copied().unwrap_or(number)
    }

    /// Returns `true` if a due snapshot should be saved, and starts a cycle if the snapshot belongs to one.
    pub(crate) fn begin(&mut self, due: SnapshotDue) -> bool {
        match due {
            SnapshotDue::No => false,
            SnapshotDue::Alone => true,
            SnapshotDue::WithRetention => !std::mem::replace(&mut self.is_running, true),
        }
    }

    /// Reports that the cycle's snapshot was saved. Use [`count`](Self::count) for snapshots outside a cycle.
    pub(crate) fn snapshot_saved<S, E>(&mut self, retention: &Retention<S, E>, number: SequenceNumber) -> RetentionStep {
        let (Some(every), Keep::Regular(keep)) = (retention.every, retention.keep) else { return self.end() };
        let oldest = self.keep(number, keep);
        self.delete_before(retention, oldest, SequenceNumber(number.0.saturating_sub(keep.saturating_mul(every))))
    }

    /// Reports that a snapshot outside a cycle was saved.
    pub(crate) fn count<S, E>(&mut self, retention: &Retention<S, E>, number: SequenceNumber, timestamp: i64) {
        self.newest_timestamp = Some(timestamp);
        // A snapshot at the same number replaces the previous one.
        if let Keep::Newest(keep) = retention.keep
            && self.kept.back() != Some(&number)
        {
            self.keep(number, keep);
            self.is_behind = true;
        }
    }

    /// Reports that the actor itself has requested a snapshot deletion. [`catch_up`](Self::catch_up) starts no cycle until
    /// [`end_manual_deletion`](Self::end_manual_deletion) reports its end.
    pub(crate) fn begin_manual_deletion(&mut self) {
        self.manual_deletions += 1;
    }

    /// Reports that the actor itself has deleted snapshots, or may have, so they no longer count.
    ///
    /// Timestamp bounds that spare the latest snapshot, which is the only one that a deletion relies on, are assumed to spare
    /// all. Otherwise an actor that deletes by age after each save would never reach the count.
    pub(crate) fn end_manual_deletion<S, E>(&mut self, retention: &Retention<S, E>, criteria: Criteria) {
        self.manual_deletions = self.manual_deletions.saturating_sub(1);
        if let Keep::Newest(_) = retention.keep {
            self.kept.retain(|number| !criteria.matches(*number, self.newest_timestamp.unwrap_or(i64::MAX)));
        }
    }

    /// Starts a cycle that deletes what the [counted](Self::count) snapshots have made obsolete, unless one is running.
    pub(crate) fn catch_up<S, E>(&mut self, retention: &Retention<S, E>) -> RetentionStep {
        let has_all = retention.keep == Keep::Newest(self.kept.len() as u64);
        if self.is_running || self.manual_deletions > 0 || !has_all || !std::mem::take(&mut self.is_behind) {
            return RetentionStep::Done;
        }
        self.is_running = true;
        self.delete_before(retention, self.kept[0], SequenceNumber::MAX)
    }

    /// The first deletion of a cycle: what the oldest retained snapshot makes obsolete, up to `to_max`.
    fn delete_before<S, E>(
        &mut self,
        retention: &Retention<S, E>,
        oldest: SequenceNumber,
        to_max: SequenceNumber,
    ) -> RetentionStep {
        // The oldest retained snapshot covers the events up to its number, but must not be deleted itself.
        let spared = if retention.deletes_events { oldest } else { SequenceNumber(oldest.0.saturating_sub(1)) };
        match spared.min(to_max) {
            SequenceNumber(0) => self.end(),
            to if retention.deletes_events => RetentionStep::DeleteEvents { to },
            to => self.delete_snapshots_to(to),
        }
    }

    /// Reports that the events up to `to` were deleted.
    pub(crate) fn events_deleted(&mut self, to: SequenceNumber) -> RetentionStep {
        // A snapshot at exactly that number is still usable, because the events after it remain.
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

    /// Reports that the snapshots up to `to` were deleted.
    pub(crate) fn snapshots_deleted(&mut self, to: SequenceNumber) -> RetentionStep {
        self.deleted_below = SequenceNumber(to.0.saturating_add(1));
        self.end()
    }

    /// Ends the cycle, for example after a failed step. Nothing is retried before the next cycle.
    pub(crate) fn end(&mut self) -> RetentionStep {
        self.is_running = false;
        RetentionStep::Done
    }
}

#[cfg(test)]
mod tests;
