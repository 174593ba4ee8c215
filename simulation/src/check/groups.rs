//! The properties of consumer groups. They cover the invariants of `ops/docs/design/consumers.md`.
//!
//! - G1: once healed, a group delivers every matching event that is not deleted or skipped, and stores that progress.
//! - G2: a batch has an id's stored events, in order and in whole atomic writes. It starts after acknowledged events only, and
//!   after a repeat it continues from there.
//! - G3: the stored progress never passes an unacknowledged event.
//! - G4: in one assignment epoch a slice goes to one member. An id is in two unanswered batches of a coordinator only if the member
//!   with the older one has been removed.
//! - G5: no event is sent long after the coordinator's node has applied its deletion.
//! - G6: below the limit of parked ids, poison does not hold back other events for more than seconds.
//! - G7: an id is parked only at a write that failed on a member that has handled another since the write first failed. After an
//!   operator's retry, or under a new coordinator, any success of that member counts. Hangs and outages park no good id.
//! - G8: the lag, the deleted events and the failures in a group's description are true.
//! - G9: an event's key rises within its id, never changes, and never names another event. An epoch never falls.
//! - G10: a paused group sends no batch, and stays paused until it is resumed. A restored group is paused.
//!
//! What needs a calm cluster or a restore is checked in the [drill](crate::groups::drill).
//!
//! The events and records come from the applied entries, and the batches and answers from the members. An event counts as
//! acknowledged from when a member sends the `ack`.

mod blame;
mod group;
mod log;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::GroupSettings;
use cairn_machine::{Change, SequenceNumber, StoredEvent};
use cairn_node::internals::AppliedEntry;
use xxhash_rust::xxh3::xxh3_64;

use crate::check::Finding;
use crate::groups::record::Record;

pub(crate) use group::GroupChecker;
pub(crate) use log::Log;

/// What identifies an event of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub number: u64,
    pub write_first: u64,
    pub position: u64,
    pub payload_hash: u64,
}

impl Event {
    pub(crate) fn of(stored: &StoredEvent) -> Self {
        let StoredEvent { event, write_first, position, .. } = stored;
        let payload_hash = xxh3_64(&event.payload.bytes);
        Self { number: event.sequence_number.0, write_first: write_first.0, position: position.0, payload_hash }
    }
}

/// A batch as a member received it.
#[derive(Debug)]
pub(crate) struct Batch {
    pub id: u64,
    pub epoch: u64,
    pub journals: Vec<(String, Vec<Event>)>,
}

/// One stream of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId {
    pub member: u64,
    /// No later than its join.
    pub opened: Duration,
}

/// The checkers of a run's groups.
#[derive(Debug)]
pub(crate) struct GroupCheckers {
    log: Log,
    groups: BTreeMap<String, GroupChecker>,
}

impl GroupCheckers {
    /// No entry may have been applied yet.
    pub(crate) fn new(groups: impl Iterator<Item = (String, GroupSettings)>) -> Self {
        Self { log: Log::default(), groups: groups.map(|(name, settings)| (name, GroupChecker::new(settings))).collect() }
    }

    /// Notes that a node has applied an entry. `is_first` means that no node has before.
    pub(crate) fn applied(&mut self, node: u64, entry: &AppliedEntry<'_>, is_first: bool, now: Duration) -> Result<(), Finding> {
        self.log.applied(node, entry.shard, entry.entry.index, now);
        let commands = entry.batch.filter(|_| is_first).into_iter().flat_map(|batch| &batch.commands);
        for (command, decision) in commands.zip(entry.decisions) {
            let id = command.persistence_id().as_str();
            for change in &decision.changes {
                match change {
                    Change::Append(write) => {
                        for stored in write.events(SequenceNumber(0)) {
                            let stored = stored.expect("an applied write is well formed");
                            let event = Event::of(&stored);
                            self.groups.values_mut().for_each(|group| group.stored(id, entry.shard, event, &stored.event.tags));
                        }
                    }
                    Change::Head { head, .. } => {
                        self.log.deleted(id, entry.entry.index, head.deleted_to.0);
                        self.groups.values_mut().for_each(|group| group.deleted(id, head.deleted_to.0, head.removed_to.0));
                    }
                    Change::PutRecord { value: Some(stored), .. } => {
                        self.check(id, |group, _| group.recorded(Record::from_stored(stored)))?;
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Runs a check of one group, and adds its name to a violation.
    pub(crate) fn check(
        &mut self,
        name: &str,
        check: impl FnOnce(&mut GroupChecker, &Log) -> Result<(), Finding>,
    ) -> Result<(), Finding> {
        let group = self.groups.get_mut(name).expect("only the workload creates groups");
        check(group, &self.log).map_err(|(property, what)| (property, format!("group {name}: {what}")))
    }

    pub(crate) fn why_not_drained(&self, name: &str) -> Option<String> {
        self.groups[name].why_not_drained()
    }

    pub(crate) fn why_vacuous(&self, faults_end: Duration) -> Option<String> {
        if !self.groups.values().any(GroupChecker::has_moved_an_id) {
            return Some("no id moved between the members of a group".to_owned());
        }
        self.groups.iter().find_map(|(name, group)| Some(format!("group {name} {}", group.why_vacuous(faults_end)?)))
    }
}
