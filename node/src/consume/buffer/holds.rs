//! The ids whose events wait on disk, and are read from their journals when they continue. The shard's progress passes them.
//!
//! A record counts each unfinished event once, so that a new coordinator finds its deletion once: in its hold up to the shard's
//! progress, and in the shard beyond that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use cairn_machine::{PersistenceId, Position, SequenceNumber, Timestamp};
use tokio::time::Instant;

use super::{Buffer, Event, shard_of};
use crate::consume::record::hold_bytes;
use crate::network::proto::{StoredGroup, StoredHold};

/// An id whose events are finished exactly up to the one before `number` and `position`, whatever its shard's progress is.
#[derive(Clone, Debug)]
pub(in crate::consume) struct Hold {
    pub number: SequenceNumber,
    pub position: Position,
    pub state: HoldState,
    /// The last event of the write that fails, while the id is parked or failing.
    pub failing_to: Option<SequenceNumber>,
    /// The time of its oldest event on disk, if that is known.
    pub(super) timestamp: Option<Timestamp>,
    /// Its unfinished events that were read, and are not in the buffer. Those that a catch-up does not find were deleted.
    pub(super) waiting: u64,
    /// The positions of those among them that the shard's progress has not passed.
    pub recent: BTreeSet<Position>,
    /// Whether `waiting` includes the event that it waits at. That may be deleted, or not read yet.
    pub(super) counts_first: bool,
    shard: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::consume) enum HoldState {
    /// Its events wait for an operator. This is the error.
    Parked(String),
    /// Its oldest write has failed, and is tried again at this time.
    Retries(Instant),
    /// Its events up to the cursor are read from its journal.
    CatchingUp,
    /// The shard's reads supply its events again. The hold ends once the shard's progress says the same.
    CaughtUp,
}

impl Hold {
    /// `None` unless it is parked.
    pub(in crate::consume) fn error(&self) -> Option<&str> {
        if let HoldState::Parked(error) = &self.state { Some(error) } else { None }
    }

    pub(in crate::consume) fn is_on_disk(&self) -> bool {
        self.state != HoldState::CaughtUp
    }

    /// The number of its events on disk. Release 0.3.0 did not store it.
    pub(in crate::consume) fn known_events(&self) -> Option<u64> {
        Some(self.waiting).filter(|events| *events > 0)
    }

    /// Counts an event that a page has supplied, unless it is finished.
    pub(super) fn pass(&mut self, position: Position) {
        if position >= self.position {
            self.waiting += 1;
            self.recent.insert(position);
            self.counts_first |= position == self.position;
        }
    }
}

pub(super) fn from_record(group: &StoredGroup) -> BTreeMap<PersistenceId, Hold> {
    let hold = |stored: &StoredHold| {
        let id = PersistenceId::new(&stored.persistence_id).expect("it was the id of an event");
        let shard = shard_of(&id, group.finished.len());
        let hold = Hold {
            number: SequenceNumber(stored.sequence_number),
            position: Position(stored.position),
            state: stored.error.clone().map_or(HoldState::CatchingUp, HoldState::Parked),
            failing_to: Some(SequenceNumber(stored.last_sequence_number)).filter(|last| last.0 > 0),
            timestamp: None,
            waiting: stored.waiting,
            recent: BTreeSet::new(),
            counts_first: stored.position <= group.finished[shard],
            shard,
        };
        (id, hold)
    };
    group.holds.iter().map(hold).collect()
}

impl Buffer {
    pub(in crate::consume) fn holds(&self) -> &BTreeMap<PersistenceId, Hold> {
        &self.holds
    }

    /// The events on disk that belong to the lag, and whether that is only a lower bound.
    pub(in crate::consume) fn waiting_events(&self) -> (u64, bool) {
        let held = || self.holds.values().filter(|hold| matches!(hold.state, HoldState::Retries(_) | HoldState::CatchingUp));
        let is_unknown = |hold: &Hold| hold.known_events().is_none() && !self.waiting_positions(hold).is_empty();
        (held().map(|hold| hold.waiting).sum(), held().any(is_unknown))
    }

    /// The positions of the events that a held id has on disk.
    pub(in crate::consume) fn waiting_positions(&self, hold: &Hold) -> RangeInclusive<Position> {
        hold.position..=self.cursor(hold.shard)
    }

    /// An id whose next events must be read from its journal.
    pub(in crate::consume) fn next_to_catch_up(&self) -> Option<(&PersistenceId, &Hold)> {
        self.holds.iter().find(|(id, hold)| hold.state == HoldState::CatchingUp && !self.contains(id))
    }

    /// Adds the result of that read. `next` is where it continues, or `None` if it has reached the cursor. Returns the
    /// number of events that have turned out to be deleted.
    pub(in crate::consume) fn add_caught_up(
        &mut self,
        id: &PersistenceId,
        mut events: Vec<Event>,
        next: Option<SequenceNumber>,
        read_at: Instant,
    ) -> u64 {
        let (hold, mut deleted) = (self.holds.get_mut(id).expect("only its own events end a catch-up"), 0);
        // An operator may have skipped one during the read.
        events.retain(|event| event.number >= hold.number);
        hold.waiting = hold.waiting.saturating_sub(events.len() as u64);
        events.iter().for_each(|event| _ = hold.recent.remove(&event.position));
        let read_to = next.map_or(Position(u64::MAX), |_| events.last().map(|last| last.position).unwrap_or_default());
        self.shards[hold.shard].dropped.extend(hold.recent.extract_if(..=read_to, |_| true));
        hold.timestamp = events.last().map(|last| last.timestamp).filter(|_| next.is_some());
        match next {
            None => (hold.state, deleted) = (HoldState::CaughtUp, std::mem::take(&mut hold.waiting)),
            Some(next) if events.is_empty() => hold.number = hold.number.max(next),
            Some(_) => {}
        }
        events.into_iter().for_each(|event| _ = self.push(id, event, read_at));
        deleted
    }

    /// Takes over a new count of what a held id has on disk from the number `from` on, which has not found the `missing` among its
    /// recent events. Returns how many events have vanished, which is negative after an undelete.
    pub(in crate::consume) fn recount(
        &mut self,
        id: &PersistenceId,
        from: SequenceNumber,
        events: u64,
        oldest: Option<(SequenceNumber, Timestamp)>,
        missing: BTreeSet<Position>,
    ) -> i64 {
        let Some(hold) = self.holds.get_mut(id).filter(|hold| hold.number == from) else { return 0 };
        hold.timestamp = oldest.map(|(_, time)| time);
        hold.counts_first = oldest.is_some_and(|(number, _)| number == from);
        self.shards[hold.shard].dropped.extend(missing.into_iter().filter(|position| hold.recent.remove(position)));
        if events == 0 && hold.error().is_none() {
            hold.state = HoldState::CaughtUp;
        }
        let vanished = hold.known_events().map_or(0, |known| known.cast_signed() - events.cast_signed());
        hold.waiting = events;
        vanished
    }

    /// Holds an id at its oldest write, which has failed, and drops its events from the buffer.
    pub(in crate::consume) fn hold(&mut self, id: &PersistenceId, state: HoldState) {
        let journal = &self.journals[id];
        let (Event { number, position, timestamp, .. }, count) = (journal.events[0].clone(), journal.events.len());
        let (waiting, mut recent) = self.holds.remove(id).map(|old| (old.waiting, old.recent)).unwrap_or_default();
        recent.extend(journal.events.iter().map(|event| event.position).filter(|at| *at > self.shards[journal.shard].finished));
        let failing_to = Some(journal.events[journal.oldest_write_events() - 1].number);
        let (timestamp, waiting, shard) = (Some(timestamp), waiting + count as u64, journal.shard);
        let hold = Hold { number, position, state, failing_to, timestamp, waiting, recent, counts_first: true, shard };
        self.holds.insert(id.clone(), hold);
        self.remove(id, count);
    }

    /// Lets the failing ids catch up whose pauses are over. Returns whether any still waits.
    pub(in crate::consume) fn release_due(&mut self, now: Instant) -> bool {
        let mut waits = false;
        for hold in self.holds.values_mut() {
            match hold.state {
                HoldState::Retries(at) if at <= now => hold.state = HoldState::CatchingUp,
                HoldState::Retries(_) => waits = true,
                _ => {}
            }
        }
        waits
    }

    /// Lets a held id that has no events in the buffer catch up, after the event that it waits at if `skips` is set.
    pub(in crate::consume) fn release(&mut self, id: &PersistenceId, skips: bool) {
        let hold = self.holds.get_mut(id).expect("it is held");
        hold.state = HoldState::CatchingUp;
        if skips {
            let waiting = hold.waiting.saturating_sub(u64::from(hold.counts_first));
            hold.recent.remove(&hold.position);
            (hold.number.0, hold.position.0, hold.waiting) = (hold.number.0 + 1, hold.position.0 + 1, waiting);
        }
    }

    /// Notes that the write at which an id was failing is finished.
    pub(in crate::consume) fn end_failure(&mut self, id: &PersistenceId) {
        self.holds.get_mut(id).into_iter().for_each(|hold| hold.failing_to = None);
    }

    /// The most bytes that the holds would take in the record, if `id` had one with this error.
    pub(in crate::consume) fn hold_bytes_with(&self, id: &PersistenceId, error: &str) -> usize {
        let others = self.holds.iter().filter(|(other, _)| *other != id);
        others.map(|(id, hold)| hold_bytes(id.as_str(), hold.error())).sum::<usize>() + hold_bytes(id.as_str(), Some(error))
    }

    /// Ends the holds that the shards' progress makes needless, and returns the others. The parked ones come last, because a
    /// save sends the part of the record from its first change to its last.
    pub(super) fn stored_holds(&mut self) -> Vec<StoredHold> {
        let Self { holds, journals, shards, .. } = self;
        holds.retain(|id, hold| {
            let shard = &shards[hold.shard];
            hold.recent = hold.recent.split_off(&Position(shard.finished.0 + 1));
            // Only the hold would bring such an event back.
            let has_passed_event = journals.get(id).is_some_and(|journal| shard.has_passed(&journal.events[0]));
            hold.is_on_disk() || has_passed_event || hold.position.0 > shard.finished.0 + 1
        });
        let stored = |(id, hold): (&PersistenceId, &Hold)| {
            let is_passed = |event: &Event| event.position <= shards[hold.shard].finished;
            let buffered = journals.get(id).map_or(0, |journal| journal.events.partition_point(is_passed));
            StoredHold {
                persistence_id: id.to_string(),
                sequence_number: hold.number.0,
                position: hold.position.0,
                error: hold.error().map(str::to_owned),
                last_sequence_number: hold.failing_to.map_or(0, |last| last.0),
                waiting: (hold.waiting + buffered as u64).saturating_sub(hold.recent.len() as u64),
            }
        };
        let mut stored = Vec::from_iter(holds.iter().map(stored));
        stored.sort_by_key(|hold| hold.error.is_some());
        stored
    }
}
