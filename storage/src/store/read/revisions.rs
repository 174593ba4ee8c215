//! Finds the repairs that readers apply to a write's events. Only writes up to a head's `repaired_to` cost a lookup.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use cairn_machine::{Head, JournalId, PersistenceId, Repair, SequenceNumber, StoredWrite};

use super::after;
use super::events::Memory;
use super::queue::Size;
use crate::engine::{Keyspace, KeyspaceView, Scan};
use crate::keys::revision;
use crate::store::apply::read_chunk;

/// Each may hold a replacement of several MiB.
const REPAIRS_PAGE: usize = 16;
use crate::store::state::State;
use crate::store::{Inner, ShardStore, StoreError};

/// An atomic write as it is stored, with its repairs in ascending order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairedWrite {
    /// The replaced events are blank once they are purged.
    pub write: StoredWrite,
    /// At least as new as the head that was read with them.
    pub repairs: Vec<Repair>,
}

/// One reader's access to the repairs of a journal.
pub(super) struct Repairs {
    in_memory: BTreeMap<SequenceNumber, Repair>,
    keyspace: Arc<dyn Keyspace>,
    /// The engine has no repair above this number that the reader must see.
    engine_to: SequenceNumber,
    /// Nor does it have any in this range.
    none_in: Range<SequenceNumber>,
}

impl Repairs {
    /// For a reader that has seen `repaired_to` in the journal's head. `None` if there are no repairs.
    pub(super) fn new(state: &State, journal: JournalId, repaired_to: SequenceNumber) -> Option<Box<Self>> {
        (repaired_to.0 > 0).then(|| {
            let in_memory = state.repairs(journal, SequenceNumber(0), repaired_to);
            Box::new(Self {
                in_memory: in_memory.map(|repair| (repair.sequence_number, repair.clone())).collect(),
                keyspace: Arc::clone(&state.keyspace),
                // A repair is never flushed before its write.
                engine_to: state.previous(journal).map_or(repaired_to, |previous| previous.min(repaired_to)),
                none_in: Range::default(),
            })
        })
    }

    /// For a head that was read from the engine, because memory had nothing of its journal.
    pub(super) fn flushed(keyspace: &Arc<dyn Keyspace>, head: &Head) -> Option<Box<Self>> {
        let (in_memory, none_in) = Default::default();
        (head.repaired_to.0 > 0)
            .then(|| Box::new(Self { in_memory, keyspace: Arc::clone(keyspace), engine_to: head.repaired_to, none_in }))
    }

    /// The repairs of a write, in ascending order. Blocks, unless the write is in memory.
    #[inline]
    pub(super) fn of(repairs: &mut Option<Box<Self>>, write: &StoredWrite) -> Result<Vec<Repair>, StoreError> {
        repairs.as_mut().map_or(Ok(Vec::new()), |repairs| repairs.find(write))
    }

    fn find(&mut self, write: &StoredWrite) -> Result<Vec<Repair>, StoreError> {
        let (journal, mut found) = (write.journal, Vec::new());
        if write.first <= self.engine_to && !self.none_in.contains(&write.first) {
            let (from, to) = (revision::key(journal, write.first), revision::key(journal, after(self.engine_to)));
            let next = self.keyspace.scan_keys(Scan::ascending(&from, &to, 1, usize::MAX))?;
            let next = next.first().map(|key| revision::decode_key(key)).transpose()?;
            self.none_in = write.first..next.map_or(SequenceNumber(u64::MAX), |(_, number)| number);
        }
        if write.first <= self.engine_to && !self.none_in.contains(&write.last) {
            found = read_repairs(&*self.keyspace, journal, write.first..=write.last, usize::MAX)?;
        }
        Ok(newest(found.into_iter().chain(self.in_memory.range(write.first..=write.last).map(|(_, repair)| repair.clone()))))
    }
}

/// The repairs of a write that is in memory, in ascending order.
#[inline]
pub(super) fn in_memory(state: &State, head: &Head, write: &StoredWrite) -> Vec<Repair> {
    if write.first > head.repaired_to {
        Vec::new()
    } else {
        newest(state.repairs(write.journal, write.first, write.last).cloned())
    }
}

/// The last of each event's repairs.
fn newest(repairs: impl Iterator<Item = Repair>) -> Vec<Repair> {
    let mut by_number = BTreeMap::new();
    by_number.extend(repairs.map(|repair| (repair.sequence_number, repair)));
    by_number.into_values().collect()
}

/// Reads the first `limit` repairs of a range from the engine. Blocks.
pub(crate) fn read_repairs(
    keyspace: &dyn KeyspaceView,
    journal: JournalId,
    numbers: RangeInclusive<SequenceNumber>,
    limit: usize,
) -> Result<Vec<Repair>, StoreError> {
    let (from, to) = (revision::key(journal, *numbers.start()), revision::key(journal, after(*numbers.end())));
    let rows = keyspace.scan(Scan::ascending(&from, &to, limit, usize::MAX))?;
    Ok(rows.iter().map(|(_, value)| Repair::decode(value)).collect::<Result<_, _>>()?)
}

impl ShardStore {
    /// The next repairs of a journal from the number `from` on, in ascending order. Empty if there are no more.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn repairs_from(&self, head: &Head, from: SequenceNumber) -> Result<Vec<Repair>, StoreError> {
        let (journal, to) = (head.journal, head.repaired_to);
        let (in_memory, keyspace) = {
            let state = self.inner.state();
            (Vec::from_iter(state.repairs(journal, from, to).cloned()), Arc::clone(&state.keyspace))
        };
        let page = self.inner.reads.run(Size::Large, move || {
            let flushed = read_repairs(&*keyspace, journal, from..=to, REPAIRS_PAGE)?;
            // Beyond a full page, the engine may have more.
            let end = flushed.get(REPAIRS_PAGE - 1).map_or(to, |last| last.sequence_number);
            Ok::<_, StoreError>(newest(flushed.into_iter().chain(in_memory).filter(|repair| repair.sequence_number <= end)))
        });
        page.await.map_err(|error| self.inner.record_error(error))
    }

    /// A journal's head, and the first write that ends at or after `number`. There is none if `number` is permanently deleted or
    /// above the highest.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn read_write(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
    ) -> Result<(Head, Option<RepairedWrite>), StoreError> {
        let inner = &*self.inner;
        let outcome = async {
            loop {
                let (head, found) = inner.read_write(persistence_id, number).await?;
                if found.is_some() || number <= head.removed_to || number > head.highest {
                    return Ok((head, found));
                }
                inner.explain_gap(persistence_id, head.removed_to, &format!("the write at {number} is missing")).await?;
            }
        };
        outcome.await.map_err(|error| inner.record_error(error))
    }
}

impl Inner {
    async fn read_write(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
    ) -> Result<(Head, Option<RepairedWrite>), StoreError> {
        let _reader = self.readers.enter();
        let mut memory = {
            let state = self.state();
            let mut memory = Memory::new(&state, persistence_id);
            let chains = memory.head.iter().flat_map(|head| state.chains(head.journal));
            memory.writes.extend(chains.flat_map(|(arena, chain)| arena.forward_from(chain, number)).take(1).cloned());
            memory
        };
        let head = self.replay_head(&mut memory, persistence_id, None).await?.unwrap_or_default();
        if number <= head.removed_to || number > head.highest {
            return Ok((head, None));
        }
        let journal = head.journal;
        let found = self.reads.run(Size::Small, move || {
            let holds = |write: &StoredWrite| write.previous < number && number <= write.last;
            let write = match memory.writes.pop().filter(holds) {
                None => read_chunk(&*memory.keyspace, journal, number)?.into_iter().flatten().find(holds),
                write => write,
            };
            write
                .map(|write| Ok::<_, StoreError>(RepairedWrite { repairs: Repairs::of(&mut memory.repairs, &write)?, write }))
                .transpose()
        });
        Ok((head, found.await?))
    }
}
