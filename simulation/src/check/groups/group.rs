//! A model of one group: its matching events, which of them it still owes, and the batches of its members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use cairn_api::v1::GroupSettings;
use cairn_machine::{PersistenceId, ShardId, Slice};

use super::{Batch, Event, Log, StreamId};
use crate::check::Finding;
use crate::groups::record::Record;

/// How long after a node has applied a deletion its coordinators may still send the events. The design allows one second.
const DELETED_SENT_MAX: Duration = Duration::from_secs(2);

/// The matching events of one id, by sequence number.
#[derive(Debug)]
struct Journal {
    shard: ShardId,
    events: BTreeMap<u64, Event>,
    /// Those that are not acknowledged, deleted or skipped.
    owed: BTreeSet<u64>,
    skipped: BTreeSet<u64>,
    /// Its newest batch from each coordinator, by generation.
    newest: BTreeMap<u32, Delivery>,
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
    /// The node of each generation.
    coordinators: BTreeMap<u32, u64>,
    record: Option<Record>,
    first_acknowledged_at: Option<Duration>,
    has_moved_an_id: bool,
}

fn generation(epoch: u64) -> u32 {
    (epoch >> 32) as u32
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
        }
    }

    pub(super) fn deleted(&mut self, id: &str, deleted_to: u64) {
        if let Some(journal) = self.journals.get_mut(id) {
            journal.owed = journal.owed.split_off(&(deleted_to + 1));
        }
    }

    /// An operator is about to skip an event. It may still be delivered.
    pub(crate) fn skipped(&mut self, id: &str, number: u64) {
        let journal = self.journals.get_mut(id).expect("a parked id has matching events");
        journal.owed.remove(&number);
        journal.skipped.insert(number);
    }

    /// G3.
    pub(super) fn recorded(&mut self, record: Record) -> Result<(), Finding> {
        for (id, journal) in &self.journals {
            let Some(Event { number, position, .. }) = journal.oldest_owed() else { continue };
            let is_passed = match record.holds.iter().find(|hold| hold.persistence_id == *id) {
                Some(hold) => number < hold.sequence_number || position < hold.position,
                None => position <= record.finished[usize::from(journal.shard.0)],
            };
            if is_passed {
                let Record { finished, holds, .. } = &record;
                let event = format!("event {number} of {id:?}, at position {position} of shard {}", journal.shard);
                return Err(("G3", format!("the progress {finished:?} with holds {holds:?} passes the unacknowledged {event}")));
            }
        }
        self.coordinators.insert(record.generation, record.coordinator);
        self.record = Some(record);
        Ok(())
    }

    pub(crate) fn joined(&mut self, id: StreamId, window: usize) {
        let places = vec![id.opened; window].into();
        self.streams.insert(id, Stream { places, unanswered: BTreeMap::new(), newest_batch: 0, superseded_by: None });
    }

    /// G2, G4 and G5.
    pub(crate) fn delivered(&mut self, log: &Log, to: StreamId, batch: Batch) -> Result<(), Finding> {
        let named = format!("batch {} of epoch {:#x} to member {}", batch.id, batch.epoch, to.member);
        self.check_batch(log, to, &batch).map_err(|(property, what)| (property, format!("{named}: {what}")))?;
        self.stream(to).unanswered.insert(batch.id, batch);
        Ok(())
    }

    fn check_batch(&mut self, log: &Log, to: StreamId, batch: &Batch) -> Result<(), Finding> {
        let (stream, generation) = (self.stream(to), generation(batch.epoch));
        let sent_after = stream.places.pop_front().ok_or_else(|| ("G4", "it exceeds the member's window".to_owned()))?;
        stream.newest_batch = batch.id;
        stream.check_is_removed()?;
        let node = *self.coordinators.get(&generation).ok_or_else(|| ("G4", "no record has its generation".to_owned()))?;
        for (id, events) in &batch.journals {
            let (Some(journal), Some(first)) = (self.journals.get(id), events.first()) else {
                return Err(("G2", format!("it has {id:?}, but no matching event of it")));
            };
            let (shard, newest) = (journal.shard, journal.newest.get(&generation).copied());
            self.check_exclusive(id, to, batch, newest)?;
            // A member may read a batch after its successor was delivered.
            let is_late = newest.is_some_and(|newest| newest.batch > batch.id);
            let journal = self.journals.get_mut(id).expect("it was just found");
            let next = newest.filter(|_| !is_late).map(|newest| newest.next);
            journal.check_order(events, next, log.deleted_to(id)).map_err(|what| ("G2", format!("{id:?}: {what}")))?;
            if !is_late {
                journal.newest.insert(generation, Delivery { stream: to, batch: batch.id, next: first.number });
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
        let Some(batch) = stream.unanswered.remove(&batch).filter(|_| is_ack) else { return };
        self.first_acknowledged_at.get_or_insert(now);
        for (id, events) in &batch.journals {
            let journal = self.journals.get_mut(id).expect("the batch was checked");
            for event in events {
                journal.owed.remove(&event.number);
                if let Some(newest) = journal.newest.get_mut(&generation(batch.epoch)).filter(|newest| newest.batch == batch.id) {
                    newest.next = event.number + 1;
                }
            }
        }
    }

    /// G1, once the group has had its time.
    pub(super) fn why_not_drained(&self) -> Option<String> {
        let Some(Record { finished, holds, .. }) = &self.record else { return Some("it does not exist".to_owned()) };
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
        Self { shard, events: BTreeMap::new(), owed: BTreeSet::new(), skipped: BTreeSet::new(), newest: BTreeMap::new() }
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
