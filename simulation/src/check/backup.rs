//! The properties of backups. They cover the invariants of `ops/docs/design/backup.md`.
//!
//! - B1: the service returns only committed entries, and the archive holds only those, contiguous from a base.
//! - B2: a restore point that contains a write contains every write that was acknowledged or read before that one was sent.
//! - B3: a restore point has the original's state hashes, and restores to them. The final one gives a node with the same contents.
//! - B4: a restore fences the old cluster's writers.
//! - B5: the agent acknowledges only entries that the store holds, or that its first base of a shard replaces.
//! - B6: after a power failure, a restore's directory is empty, is refused by a node, or holds the complete restore.
//!
//! [`crate::backup`] checks what needs the archive.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client::v1::LogEntry;
use cairn_machine::{PersistenceId, ShardId, Slice};
use cairn_node::internals::EntryId;

use crate::check::Finding;
use crate::check::invariants::InvariantChecker;
use crate::history::{Call, Numbered, Operation, Outcome, ReadEvent, Response, Written};

/// A restore point, from the archive or straight from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub name: String,
    /// When it was requested, if that is known. It must then contain every earlier write.
    pub requested: Option<Duration>,
    /// The index and state hash of each shard.
    pub states: Vec<(u64, u128)>,
}

/// B1: some node has applied this entry. Returns its id.
pub(crate) fn is_committed(checker: &InvariantChecker, shard: ShardId, entry: &LogEntry) -> Result<EntryId, Finding> {
    let id = EntryId { term: entry.term, leader: entry.leader, index: entry.index };
    match checker.applied_at(shard, id.index) {
        Some((applied, _)) if applied == id => Ok(id),
        _ => Err(("B1", format!("shard {shard}: a backup was given entry {id}, which is not committed"))),
    }
}

/// B3: the cluster had these state hashes at these indexes.
pub(crate) fn has_the_original_hashes(checker: &InvariantChecker, cut: &Cut) -> Result<(), Finding> {
    for (shard, (index, hash)) in (0..).map(ShardId).zip(&cut.states) {
        if checker.applied_at(shard, *index).is_none_or(|(_, original)| original != *hash) {
            return Err(("B3", format!("{}: no node had its state hash at entry {index} of shard {shard}", cut.name)));
        }
    }
    Ok(())
}

/// An atomic write that clients know to be stored.
#[derive(Debug)]
struct StoredWrite<'a> {
    journal: &'a str,
    shard: usize,
    position: u64,
    /// When it was first sent.
    sent: Duration,
    /// When it was first acknowledged or read.
    known: Duration,
}

/// The stored writes of a history, for checking B2.
pub(crate) struct Writes<'a>(Vec<StoredWrite<'a>>);

impl<'a> Writes<'a> {
    pub(crate) fn of(operations: &'a [Operation], shards: u16) -> Self {
        // An atomic write is identified by its first event. Several operations may send it.
        let mut sent: BTreeMap<(&str, Numbered), Duration> = BTreeMap::new();
        let mut known: BTreeMap<(&str, Numbered), (Duration, u64)> = BTreeMap::new();
        for operation in operations {
            let journal = operation.persistence_id.as_str();
            if let Call::Write { atomic_writes, .. } = &operation.call {
                for first in atomic_writes.iter().filter_map(|events| events.first()) {
                    sent.entry((journal, *first))
                        .and_modify(|sent| *sent = operation.began.min(*sent))
                        .or_insert(operation.began);
                }
            }
            let Some(ended) = operation.ended else { continue };
            for (write, position) in shown_by(operation) {
                known.entry(write).and_modify(|(known, _)| *known = ended.min(*known)).or_insert((ended, position));
            }
        }
        let stored = known.into_iter().filter_map(|((journal, first), (known, position))| {
            let shard = Slice::of(&PersistenceId::new(journal).ok()?).shard(shards).0.into();
            Some(StoredWrite { journal, shard, position, sent: *sent.get(&(journal, first))?, known })
        });
        Self(stored.collect())
    }

    /// B2, for a restore point that has each shard's writes up to these positions.
    pub(crate) fn check(&self, cut: &Cut, positions: &[u64]) -> Result<(), Finding> {
        let (inside, outside): (Vec<_>, Vec<_>) = self.0.iter().partition(|write| write.position <= positions[write.shard]);
        let Some(lacked) = outside.into_iter().min_by_key(|write| write.known) else { return Ok(()) };
        let lacks = format!(
            "{} lacks position {} of {:?}, which a client knew of at {:?}",
            cut.name, lacked.position, lacked.journal, lacked.known
        );
        if let Some(later) = inside.into_iter().find(|write| lacked.known < write.sent) {
            let StoredWrite { journal, position, sent, .. } = later;
            return Err(("B2", format!("{lacks}, but has position {position} of {journal:?}, which was sent at {sent:?}")));
        }
        match cut.requested.filter(|requested| lacked.known < *requested) {
            Some(requested) => Err(("B2", format!("{lacks}, but was requested at {requested:?}"))),
            None => Ok(()),
        }
    }
}

/// The atomic writes that an operation acknowledged or read, with their positions.
fn shown_by(operation: &Operation) -> Vec<((&str, Numbered), u64)> {
    fn read<'a>(journal: &'a str, event: &ReadEvent) -> Option<((&'a str, Numbered), u64)> {
        (event.number == event.write_first).then_some(((journal, (event.number, event.stamp)), event.position))
    }
    let (journal, Outcome::Ok(response)) = (operation.persistence_id.as_str(), &operation.outcome) else { return Vec::new() };
    match (&operation.call, response) {
        (Call::Write { atomic_writes, .. }, Response::Written(outcomes)) => {
            let stored = atomic_writes.iter().zip(outcomes).filter_map(|(events, outcome)| match outcome {
                Written::Stored { position, .. } => Some(((journal, *events.first()?), *position)),
                Written::Refused(_) | Written::Forgotten => None,
            });
            stored.collect()
        }
        (_, Response::Replayed { events, .. }) => events.iter().filter_map(|event| read(journal, event)).collect(),
        (_, Response::Followed { events, .. }) => events.iter().filter_map(|(journal, event)| read(journal, event)).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Ending;
    use crate::workload::journal_in;
    use crate::workload::payload::Stamp;

    const STAMP: Stamp = Stamp { client: 1, operation: 0, index: 0, padding: 0, fold: None };

    fn in_shard(shard: u16, operation: Operation) -> Operation {
        Operation { persistence_id: journal_in("a", ShardId(shard), 2).as_str().to_owned(), ..operation }
    }

    /// The first write of a shard.
    fn write(shard: u16, times: (u64, u64), is_acknowledged: bool) -> Operation {
        let call = Call::Write { writer: "w".to_owned(), epoch: None, after: None, atomic_writes: vec![vec![(1, STAMP)]] };
        let response = Response::Written(vec![Written::Stored { previous: 0, position: 1, timestamp: 0 }]);
        in_shard(shard, Operation::of_test(times, call, is_acknowledged.then_some(response)))
    }

    fn is_consistent(operations: &[Operation], requested: Option<u64>, positions: [u64; 2]) -> bool {
        let cut = Cut { name: String::new(), requested: requested.map(Duration::from_secs), states: Vec::new() };
        Writes::of(operations, 2).check(&cut, &positions).is_ok()
    }

    #[test]
    fn cut_may_lack_a_concurrent_or_later_write_but_not_an_earlier_one() {
        let ordered = [write(0, (0, 1), true), write(1, (2, 3), true)];
        assert_eq!([[0, 0], [1, 0], [1, 1], [0, 1]].map(|cut| is_consistent(&ordered, None, cut)), [true, true, true, false]);
        assert!(is_consistent(&[write(0, (0, 3), true), write(1, (2, 4), true)], None, [0, 1]));
        assert_eq!([3, 4].map(|requested| is_consistent(&ordered, Some(requested), [1, 0])), [true, false]);
    }

    #[test]
    fn write_counts_from_its_first_attempt_and_is_known_once_it_is_read() {
        assert!(is_consistent(&[write(1, (0, 1), false), write(0, (2, 3), true), write(1, (4, 5), true)], None, [0, 1]));
        let event = ReadEvent {
            number: 1,
            stamp: STAMP,
            position: 1,
            write_first: 1,
            writer: "w".to_owned(),
            timestamp: 0,
            deleted: false,
        };
        let response = Response::Replayed { events: vec![event], end: Ending::Broken, waited: Duration::ZERO };
        let read = in_shard(0, Operation::of_test((1, 2), Call::Follow { from: 1 }, Some(response)));
        assert!(!is_consistent(&[write(0, (0, 9), false), read, write(1, (3, 4), true)], None, [0, 1]));
    }
}
