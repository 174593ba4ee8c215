//! A model of one group: its matching events, which of them it still owes, and the batches of its members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use cairn_api::v1::{ConsumerGroup, GroupSettings};
use cairn_machine::{PersistenceId, ShardId, Slice};

use super::blame::Blame;
use super::{Batch, Event, Log, StreamId};
use crate::check::Finding;
use crate::groups::ERROR;
use crate::groups::record::{EPOCHS_PER_COORDINATOR, Record};

/// How long after a node has applied a deletion its coordinators may still send the events. The design allows one second.
const DELETED_SENT_MAX: Duration = Duration::from_secs(2);

/// The matching events of one id, by sequence number.
#[derive(Debug)]
struct Journal {
    shard: ShardId,
    events: BTreeMap<u64, Event>,
    /// Those that are not acknowledged, deleted or skipped.
    owed: BTreeSet<u64>,
    /// Those that were deleted while they were owed, and have not been acknowledged or skipped since.
    missed: BTreeSet<u64>,
    skipped: BTreeSet<u64>,
    deleted_to: u64,
    /// The watermark of permanent deletions.
    removed_to: u64,
    /// Its newest batch from each coordinator.
    newest: BTreeMap<u64, Delivery>,
}

/// One id's part of a batch.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    stream: StreamId,
    batch: u64,
    /// The coordinator's next batch with this id starts here at the latest.
    next: u64,
}

#[derive(Debug)]
struct Stream {
    /// When each free place of its window became free. The batch that takes a place was sent after that.
    places: VecDeque<Duration>,
    unanswered: BTreeMap<u64, Batch>,
    newest_batch: u64,
    epoch: u64,
    /// The first batch of another member with an id that this one had not answered, and that id.
    superseded_by: Option<(u64, String)>,
}

#[derive(Debug, Default)]
pub(crate) struct GroupChecker {
    settings: GroupSettings,
    journals: BTreeMap<String, Journal>,
    streams: BTreeMap<StreamId, Stream>,
    /// The stream that got each slice in each epoch.
    owners: BTreeMap<(u64, u16), StreamId>,
    /// The node of each coordinator, by its first epoch.
    coordinators: BTreeMap<u64, u64>,
    record: Option<Record>,
    /// The record of the last creation, seek or deletion. What earlier coordinators still deliver does not count.
    start: Record,
    blame: Blame,
    first_acknowledged_at: Option<Duration>,
    has_moved_an_id: bool,
}

impl GroupChecker {
    pub(super) fn new(settings: GroupSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    pub(super) fn stored(&mut self, id: &str, shard: ShardId, event: Event, tags: &[String]) {
        let GroupSettings { tag, persistence_id_prefix, .. } = &self.settings;
        if id.starts_with(persistence_id_prefix) && (tag.is_empty() || tags.contains(tag)) {
            let journal = self.journals.entry(id.to_owned()).or_insert_with(|| Journal::new(shard));
            journal.events.insert(event.number, event);
            journal.owed.insert(event.number);
            self.blame.stored(id, event.write_first);
        }
    }

    pub(super) fn deleted(&mut self, id: &str, deleted_to: u64, removed_to: u64) {
        if let Some(journal) = self.journals.get_mut(id) {
            (journal.deleted_to, journal.removed_to) = (deleted_to, removed_to);
            journal.miss_deleted();
        }
    }

    /// An operator is about to skip an event. It may still be delivered.
    pub(crate) fn skipped(&mut self, id: &str, number: u64) {
        let journal = self.journals.get_mut(id).expect("a parked id has matching events");
        journal.owed.remove(&number);
        journal.missed.remove(&number);
        journal.skipped.insert(number);
    }

    /// An operator is about to retry the write that has this event.
    pub(crate) fn retried(&mut self, id: &str, number: u64) {
        self.blame.forget_first_failure(id, self.journals[id].events[&number].write_first);
    }

    /// The first epoch of the coordinator that may use `epoch`.
    pub(crate) fn coordinator_of(&self, epoch: u64) -> Option<u64> {
        let (first, _) = self.coordinators.range(..=epoch).next_back()?;
        Some(*first).filter(|first| epoch - first < EPOCHS_PER_COORDINATOR)
    }

    /// G3, G7, G9 and G10.
    pub(super) fn recorded(&mut self, record: Record) -> Result<(), Finding> {
        let old = self.record.take().unwrap_or_default();
        let is_save = record.coordinator != 0 && (record.coordinator, record.epoch) == (old.coordinator, old.epoch);
        if !is_save && record.epoch < old.epoch + if old.is_deleted() { 0 } else { EPOCHS_PER_COORDINATOR } {
            return Err(("G9", format!("the epochs from {:#x} on are followed by those from {:#x}", old.epoch, record.epoch)));
        }
        if !is_save && !record.is_deleted() && record.paused != old.paused {
            return Err(("G10", format!("a takeover or seek changes its pause from {} to {}", old.paused, record.paused)));
        }
        if record.coordinator == 0 {
            self.journals.values_mut().for_each(|journal| journal.start_at(&record));
            self.start = record.clone();
        } else {
            self.check_progress(&record)?;
            self.coordinators.insert(record.epoch, record.coordinator);
        }
        for hold in record.holds.iter().filter(|hold| hold.last_sequence_number > 0) {
            let id = &hold.persistence_id;
            let write = self.journals[id].events[&hold.last_sequence_number].write_first;
            // With any other error the member may never have seen the batch. The drill covers those.
            if hold.error.as_deref() == Some(ERROR) && !self.blame.is_to_blame(id, write) {
                return Err((
                    "G7",
                    format!("{id:?} is parked at write {write}, which no member has failed after handling another"),
                ));
            }
            if hold.error.is_some() || !is_save {
                self.blame.forget_first_failure(id, write);
            }
        }
        self.record = Some(record);
        Ok(())
    }

    fn check_progress(&self, record: &Record) -> Result<(), Finding> {
        for (id, journal) in &self.journals {
            let Some(Event { number, position, .. }) = journal.oldest_owed() else { continue };
            let is_passed = match record.holds.iter().find(|hold| hold.persistence_id == *id) {
                Some(hold) => number < hold.sequence_number || position < hold.position,
                None => position <= record.finished[usize::from(journal.shard.0)],
            };
            if is_passed {
                let Record { finished, holds, .. } = record;
                let event = format!("event {number} of {id:?}, at position {position} of shard {}", journal.shard);
                return Err(("G3", format!("the progress {finished:?} with holds {holds:?} passes the unacknowledged {event}")));
            }
        }
        Ok(())
    }

    /// G8, for the description of a drained group.
    pub(crate) fn described(&self, group: &ConsumerGroup) -> Result<(), Finding> {
        let has_filter = !self.settings.tag.is_empty() || !self.settings.persistence_id_prefix.is_empty();
        let (mut missed, mut deleted) = (0, 0);
        for journal in self.journals.values() {
            // A filter cannot tell whether a removed event would have matched.
            missed += journal.missed.range(if has_filter { journal.removed_to + 1 } else { 0 }..).count() as u64;
            deleted += journal.after(&self.start).take_while(|number| *number <= journal.deleted_to).count() as u64;
        }
        let allowed = self.start.deleted_events + missed..=self.start.deleted_events + deleted;
        let is_idle = (group.lag_events, group.lag_millis, group.parked.len(), group.failing.len()) == (0, 0, 0, 0);
        if is_idle && !group.lag_is_partial && allowed.contains(&group.deleted_events) {
            return Ok(());
        }
        Err(("G8", format!("it is drained, with {allowed:?} deleted events, but is described as {group:?}")))
    }

    pub(crate) fn joined(&mut self, id: StreamId, window: usize) {
        let places = vec![id.opened; window].into();
        self.streams.insert(id, Stream { places, unanswered: BTreeMap::new(), newest_batch: 0, epoch: 0, superseded_by: None });
    }

    /// G2, G4, G5 and G9.
    pub(crate) fn delivered(&mut self, log: &Log, to: StreamId, batch: Batch) -> Result<(), Finding> {
        let named = format!("batch {} of epoch {:#x} to member {}", batch.id, batch.epoch, to.member);
        self.check_batch(log, to, &batch).map_err(|(property, what)| (property, format!("{named}: {what}")))?;
        self.stream(to).unanswered.insert(batch.id, batch);
        Ok(())
    }

    fn check_batch(&mut self, log: &Log, to: StreamId, batch: &Batch) -> Result<(), Finding> {
        let coordinator = self.coordinator_of(batch.epoch).ok_or_else(|| ("G9", "no record has its epoch".to_owned()))?;
        let stream = self.stream(to);
        if std::mem::replace(&mut stream.epoch, batch.epoch) > batch.epoch {
            return Err(("G9", "the batch before it had a higher epoch".to_owned()));
        }
        let sent_after = stream.places.pop_front().ok_or_else(|| ("G4", "it exceeds the member's window".to_owned()))?;
        stream.newest_batch = batch.id;
        stream.check_is_removed()?;
        if coordinator < self.start.epoch {
            return Ok(());
        }
        self.blame.delivered(coordinator, batch);
        let node = self.coordinators[&coordinator];
        for (id, events) in &batch.journals {
            let (Some(journal), Some(first)) = (self.journals.get(id), events.first()) else {
                return Err(("G2", format!("it has {id:?}, but no matching event of it")));
            };
            let (shard, newest) = (journal.shard, journal.newest.get(&coordinator).copied());
            self.check_exclusive(id, to, batch, newest)?;
            // A member may read a batch after its successor was delivered.
            let is_late = newest.is_some_and(|newest| newest.batch > batch.id);
            let journal = self.journals.get_mut(id).expect("it was just found");
            let next = newest.filter(|_| !is_late).map(|newest| newest.next);
            journal.check_order(events, next, log.deleted_to(id)).map_err(|what| ("G2", format!("{id:?}: {what}")))?;
            if !is_late {
                journal.newest.insert(coordinator, Delivery { stream: to, batch: batch.id, next: first.number });
            }
            if first.number <= log.deleted_on(node, shard, id, sent_after.saturating_sub(DELETED_SENT_MAX)) {
                let deleted = format!("node {node} had deleted event {} of {id:?}", first.number);
                return Err(("G5", format!("it was sent after {sent_after:?}, and {deleted} {DELETED_SENT_MAX:?} before that")));
            }
        }
        Ok(())
    }

    /// G4, for one id of a batch. `newest` is the coordinator's newest other batch with that id.
    fn check_exclusive(&mut self, id: &str, to: StreamId, batch: &Batch, newest: Option<Delivery>) -> Result<(), Finding> {
        let slice = Slice::of(&PersistenceId::new(id).expect("it was stored")).number();
        let owner = *self.owners.entry((batch.epoch, slice)).or_insert(to);
        if owner != to {
            return Err(("G4", format!("it has {id:?}, whose slice went to {owner:?} in the same epoch")));
        }
        let Some(newest) = newest else { return Ok(()) };
        self.has_moved_an_id |= newest.stream != to;
        let (older, newer_batch) = if newest.batch >= batch.id {
            (to, newest.batch)
        } else if self.stream(newest.stream).unanswered.contains_key(&newest.batch) {
            (newest.stream, batch.id)
        } else {
            return Ok(());
        };
        let older = self.stream(older);
        if older.superseded_by.as_ref().is_none_or(|(first, _)| newer_batch < *first) {
            older.superseded_by = Some((newer_batch, id.to_owned()));
        }
        older.check_is_removed()
    }

    pub(crate) fn answered(&mut self, by: StreamId, batch: u64, is_ack: bool, now: Duration) {
        let stream = self.stream(by);
        stream.places.push_back(now);
        let Some(batch) = stream.unanswered.remove(&batch) else { return };
        let Some(coordinator) = self.coordinator_of(batch.epoch).filter(|first| *first >= self.start.epoch) else { return };
        self.blame.answered(coordinator, by.member, &batch, is_ack);
        if !is_ack {
            return;
        }
        self.first_acknowledged_at.get_or_insert(now);
        for (id, events) in &batch.journals {
            let journal = self.journals.get_mut(id).expect("the batch was checked");
            for event in events {
                journal.owed.remove(&event.number);
                journal.missed.remove(&event.number);
                if let Some(newest) = journal.newest.get_mut(&coordinator).filter(|newest| newest.batch == batch.id) {
                    newest.next = event.number + 1;
                }
            }
        }
    }

    /// G1, once the group has had its time.
    pub(super) fn why_not_drained(&self) -> Option<String> {
        let Some(Record { finished, holds, .. }) = self.record.as_ref().filter(|record| !record.is_deleted()) else {
            return Some("it does not exist".to_owned());
        };
        if let Some((id, event)) = self.journals.iter().find_map(|(id, journal)| Some((id, journal.oldest_owed()?))) {
            return Some(format!("event {} of {id:?} is not acknowledged; progress {finished:?}, holds {holds:?}", event.number));
        }
        let is_ahead = |journal: &Journal| {
            journal.events.last_key_value().is_some_and(|(_, last)| last.position > finished[usize::from(journal.shard.0)])
        };
        (!holds.is_empty() || self.journals.values().any(is_ahead))
            .then(|| format!("every event is acknowledged, but the progress stays at {finished:?} with holds {holds:?}"))
    }

    pub(super) fn why_vacuous(&self, faults_end: Duration) -> Option<&'static str> {
        self.first_acknowledged_at.is_none_or(|at| at > faults_end).then_some("had no batch acknowledged under faults")
    }

    pub(super) fn has_moved_an_id(&self) -> bool {
        self.has_moved_an_id
    }

    fn stream(&mut self, id: StreamId) -> &mut Stream {
        self.streams.get_mut(&id).expect("it has joined")
    }
}

impl Stream {
    /// A removal ends a member's stream, so it gets no batch from the one that took its id on.
    fn check_is_removed(&self) -> Result<(), Finding> {
        match self.superseded_by.as_ref().filter(|(batch, _)| *batch <= self.newest_batch) {
            None => Ok(()),
            Some((batch, id)) => {
                let stayed = format!("a member that stayed to get batch {}", self.newest_batch);
                Err(("G4", format!("batch {batch} has {id:?}, which {stayed} had not answered")))
            }
        }
    }
}

impl Journal {
    fn new(shard: ShardId) -> Self {
        let (events, owed, missed, skipped, newest) = Default::default();
        Self { shard, events, owed, missed, skipped, deleted_to: 0, removed_to: 0, newest }
    }

    /// The numbers of the events after a record's progress. A deleted group has none.
    fn after(&self, record: &Record) -> impl Iterator<Item = u64> {
        let finished = record.finished.get(usize::from(self.shard.0)).copied().unwrap_or(u64::MAX);
        self.events.values().filter(move |event| event.position > finished).map(|event| event.number)
    }

    /// A skip may arrive after a seek, so skipped events are never owed again.
    fn start_at(&mut self, record: &Record) {
        self.owed = self.after(record).filter(|number| !self.skipped.contains(number)).collect();
        self.missed.clear();
        self.miss_deleted();
    }

    fn miss_deleted(&mut self) {
        self.missed.extend(self.owed.extract_if(..=self.deleted_to, |_| true));
    }

    fn oldest_owed(&self) -> Option<Event> {
        self.owed.first().map(|number| self.events[number])
    }

    /// G2, for some events of a batch. The coordinator's previous batch lets them start no later than `next`.
    fn check_order(&self, events: &[Event], next: Option<u64>, deleted_to: u64) -> Result<(), String> {
        if let Some(event) = events.iter().find(|event| self.events.get(&event.number) != Some(*event)) {
            return Err(format!("{event:?} is no matching event of the log"));
        }
        let (first, last) = (events[0], events[events.len() - 1]);
        if let Some(owed) = self.owed.first().filter(|owed| **owed < first.number) {
            return Err(format!("event {} comes before event {owed} is acknowledged", first.number));
        }
        let check_gap = |gap: Range<u64>| {
            let mut numbers = self.events.range(gap.start.max(deleted_to + 1)..).map(|(number, _)| *number);
            match numbers.find(|number| !self.skipped.contains(number)).filter(|number| *number < gap.end) {
                Some(missing) => Err(format!("event {} comes in place of event {missing}", gap.end)),
                None => Ok(()),
            }
        };
        check_gap(next.unwrap_or(first.number)..first.number)?;
        for [before, after] in events.array_windows() {
            if after.number <= before.number {
                return Err(format!("event {} follows event {}", after.number, before.number));
            }
            check_gap(before.number + 1..after.number)?;
        }
        match self.events.range(last.number + 1..).next() {
            Some((number, rest)) if rest.write_first == last.write_first => {
                Err(format!("a write is split before event {number}"))
            }
            _ => Ok(()),
        }
    }
}
