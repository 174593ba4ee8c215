//! Snapshot reads: the latest match, listings, and chunk contents.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Criteria, Head, JournalId, PersistenceId, SequenceNumber, SnapshotRecord};

use super::after;
use super::queue::Size;
use crate::engine::{Keyspace, Order, Scan};
use crate::keys::{self, snapshot, snapshot_chunk};
use crate::memtable::Memtable;
use crate::store::{Inner, ShardStore, StoreError};

/// Row limit of one engine scan.
const ROWS_MAX: usize = 64;

/// One page of a journal's snapshots, in sequence number order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotsPage {
    /// The snapshots.
    pub snapshots: Vec<SnapshotRecord>,
    /// Where the next page starts, or `None` if there are no more.
    pub next: Option<SequenceNumber>,
}

/// A journal's snapshot changes in the memtables. `None` is a deletion.
type Overlay = BTreeMap<SequenceNumber, Option<SnapshotRecord>>;

impl ShardStore {
    /// The matching snapshot with the highest sequence number.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn latest_snapshot(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
    ) -> Result<Option<SnapshotRecord>, StoreError> {
        let outcome = self.inner.latest_snapshot(persistence_id, criteria).await;
        outcome.map_err(|error| self.inner.record_error(error))
    }

    /// Lists up to `limit` matching snapshots, starting at sequence number `from`.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn list_snapshots(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        from: SequenceNumber,
        limit: usize,
    ) -> Result<SnapshotsPage, StoreError> {
        let outcome = self.inner.list_snapshots(persistence_id, criteria, from, limit).await;
        outcome.map_err(|error| self.inner.record_error(error))
    }

    /// Reads one chunk of a snapshot's contents.
    ///
    /// # Errors
    /// - [`StoreError::Gone`] if the snapshot has been deleted or replaced.
    /// - [`StoreError::Corrupt`] if the snapshot exists but the chunk is missing.
    /// - [`StoreError::Broken`] if the store has failed.
    pub async fn read_snapshot_chunk(&self, record: &SnapshotRecord, index: u32) -> Result<Bytes, StoreError> {
        let outcome = self.inner.read_snapshot_chunk(record, index).await;
        outcome.map_err(|error| self.inner.record_error(error))
    }
}

impl Inner {
    async fn latest_snapshot(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
    ) -> Result<Option<SnapshotRecord>, StoreError> {
        Ok(self.within_one_generation(|| self.matching(persistence_id, criteria, Order::Descending, 1, Size::Small)).await?.pop())
    }

    async fn list_snapshots(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        from: SequenceNumber,
        limit: usize,
    ) -> Result<SnapshotsPage, StoreError> {
        let criteria = Criteria { sequence_number_min: from.max(criteria.sequence_number_min), ..criteria };
        let snapshots =
            self.within_one_generation(|| self.matching(persistence_id, criteria, Order::Ascending, limit, Size::Large)).await?;
        let is_full = snapshots.len() >= limit;
        let next = snapshots.last().filter(|_| is_full).map(|last| after(last.sequence_number));
        Ok(SnapshotsPage { snapshots, next })
    }

    /// The first matching snapshots, from a consistent state of the journal. Retries only if both a flush and a change to this
    /// journal's snapshots raced with the read.
    async fn matching(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        order: Order,
        limit: usize,
        size: Size,
    ) -> Result<Vec<SnapshotRecord>, StoreError> {
        // Every save and every deletion changes this value.
        let version = |head: Option<Head>| head.map(|head| (head.saves, head.snapshots));
        loop {
            let frozen_to = self.state().frozen_to();
            let head = self.head(persistence_id).await?;
            let Some((journal, overlay, keyspace)) = self.snapshot_sources(head.as_ref(), &criteria, order, limit) else {
                return Ok(Vec::new());
            };
            let found = self.reads.run(size, move || merged(&*keyspace, journal, overlay, &criteria, order, limit)).await?;
            // After a freeze, the engine may have been newer than the overlay, and their merge may be a state that never existed.
            let is_none_frozen = self.state().frozen_to() == frozen_to;
            if is_none_frozen || version(self.head(persistence_id).await?) == version(head) {
                return Ok(found);
            }
        }
    }

    /// The journal id, its overlay and the keyspace. Returns `None` if no snapshot can match.
    fn snapshot_sources(
        &self,
        head: Option<&Head>,
        criteria: &Criteria,
        order: Order,
        limit: usize,
    ) -> Option<(JournalId, Overlay, Arc<dyn Keyspace>)> {
        let head = head.filter(|head| head.snapshots > 0 && criteria.sequence_number_min <= criteria.sequence_number_max)?;
        let state = self.state();
        let overlay = overlay(state.memtables(), head.journal, criteria, order, limit);
        Some((head.journal, overlay, Arc::clone(&state.keyspace)))
    }

    async fn read_snapshot_chunk(&self, record: &SnapshotRecord, index: u32) -> Result<Bytes, StoreError> {
        let (journal, save_id) = (record.journal, record.save_id);
        let (in_memory, keyspace) = {
            let state = self.state();
            let found = state.snapshot_chunk(journal, save_id, index).map(|bytes| bytes.cloned());
            (found, Arc::clone(&state.keyspace))
        };
        let bytes = match in_memory {
            Some(found) => found,
            None => self.reads.run(Size::Large, move || keyspace.get(&snapshot_chunk::key(journal, save_id, index))).await?,
        };
        match bytes {
            Some(bytes) => Ok(bytes),
            None if self.is_visible(record).await? => {
                let number = record.sequence_number;
                Err(StoreError::corrupt(format!("chunk {index} of the snapshot at {number} of journal {journal} is missing")))
            }
            None => Err(StoreError::Gone { removed_to: SequenceNumber(0) }),
        }
    }

    async fn is_visible(&self, record: &SnapshotRecord) -> Result<bool, StoreError> {
        let (journal, number) = (record.journal, record.sequence_number);
        let (known, keyspace) = {
            let state = self.state();
            (state.snapshot(journal, number).cloned(), Arc::clone(&state.keyspace))
        };
        let found = match known {
            Some(known) => known,
            None => {
                let value = self.reads.run(Size::Small, move || keyspace.get(&snapshot::key(journal, number))).await?;
                value.as_ref().map(snapshot::decode).transpose()?
            }
        };
        Ok(found.is_some_and(|found| found.save_id == record.save_id))
    }
}

/// Copies a journal's snapshot changes from `memtables` (newest first), up to the first `limit` matches. The copy runs on the
/// Raft thread, and there may be thousands more.
fn overlay<'a>(
    memtables: impl Iterator<Item = &'a Memtable>,
    journal: JournalId,
    criteria: &Criteria,
    order: Order,
    limit: usize,
) -> Overlay {
    let (mut from, mut to) = (criteria.sequence_number_min, criteria.sequence_number_max);
    let mut overlay = Overlay::new();
    for memtable in memtables {
        let (mut changed, mut matched) = (memtable.snapshots.range((journal, from)..=(journal, to)), 0);
        while let Some((&(_, number), record)) = if order == Order::Ascending { changed.next() } else { changed.next_back() } {
            let newest = overlay.entry(number).or_insert_with(|| record.clone());
            matched += usize::from(newest.as_ref().is_some_and(|record| criteria.matches(number, record.timestamp)));
            if matched >= limit {
                (from, to) = if order == Order::Ascending { (from, number) } else { (number, to) };
                break;
            }
        }
    }
    overlay
}

/// Merges the engine's snapshots with the overlay and returns up to `limit` matches. Blocks.
fn merged(
    keyspace: &dyn Keyspace,
    journal: JournalId,
    mut overlay: Overlay,
    criteria: &Criteria,
    order: Order,
    limit: usize,
) -> Result<Vec<SnapshotRecord>, StoreError> {
    let mut found = Vec::new();
    let (mut low, mut high) =
        (snapshot::key(journal, criteria.sequence_number_min), snapshot::end(journal, criteria.sequence_number_max));
    let mut take = |number: SequenceNumber, record: Option<SnapshotRecord>| {
        if let Some(record) = record.filter(|record| criteria.matches(number, record.timestamp)) {
            found.push(record);
        }
        found.len() >= limit
    };
    // The first rows nearly always match, and a recovering actor wants only the newest snapshot.
    let mut rows_max = limit.clamp(1, ROWS_MAX);
    loop {
        let rows = keyspace.scan(Scan { from: &low, to: &high, order, rows_max, bytes_max: usize::MAX })?;
        rows_max = ROWS_MAX;
        for (key, value) in &rows {
            let (_, number) = snapshot::decode_key(key)?;
            while let Some((ahead, record)) = pop_before(&mut overlay, number, order) {
                if take(ahead, record) {
                    return Ok(found);
                }
            }
            let record = match overlay.remove(&number) {
                Some(newer) => newer,
                None => Some(snapshot::decode(value)?),
            };
            if take(number, record) {
                return Ok(found);
            }
        }
        let Some((last, _)) = rows.last() else { break };
        match order {
            Order::Ascending => low = keys::after(last),
            Order::Descending => high = last.clone(),
        }
    }
    while let Some((number, record)) = pop_first(&mut overlay, order) {
        if take(number, record) {
            break;
        }
    }
    Ok(found)
}

fn pop_first(overlay: &mut Overlay, order: Order) -> Option<(SequenceNumber, Option<SnapshotRecord>)> {
    match order {
        Order::Ascending => overlay.pop_first(),
        Order::Descending => overlay.pop_last(),
    }
}

/// Pops the overlay's next entry if it precedes `number` in `order`.
fn pop_before(overlay: &mut Overlay, number: SequenceNumber, order: Order) -> Option<(SequenceNumber, Option<SnapshotRecord>)> {
    let is_before = match order {
        Order::Ascending => *overlay.first_key_value()?.0 < number,
        Order::Descending => *overlay.last_key_value()?.0 > number,
    };
    if is_before { pop_first(overlay, order) } else { None }
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Payload, SaveId, SaveNumber, WriterId};
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::seeded::Seeded;

    const JOURNAL: JournalId = JournalId(1);

    /// Builds a memtable from (sequence number, timestamp) pairs. `None` is a deletion.
    fn memtable(changes: impl IntoIterator<Item = (u64, Option<i64>)>) -> Memtable {
        let mut memtable = Memtable::new(Seeded(7));
        for (number, timestamp) in changes {
            let record = timestamp.map(|timestamp| SnapshotRecord {
                journal: JOURNAL,
                sequence_number: SequenceNumber(number),
                timestamp,
                save_id: SaveId(Default::default()),
                save_number: SaveNumber(1),
                writer: WriterId::default(),
                payload: Payload::default(),
                metadata: None,
                chunks: 0,
                bytes_total: 0,
            });
            memtable.snapshots.insert((JOURNAL, SequenceNumber(number)), record);
        }
        memtable
    }

    #[test]
    fn overlay_copies_only_requested_snapshots() {
        let memtables = [50..100, 0..50].map(|numbers| memtable(numbers.map(|number| (number, Some(1)))));
        let copied = overlay(memtables.iter(), JOURNAL, &Criteria::LATEST, Order::Descending, 1);
        assert_eq!(Vec::from_iter(copied.into_keys()), [SequenceNumber(99)]);
    }

    proptest! {
        #[test]
        fn overlay_is_complete_up_to_last_requested_match(
            changes in vec(btree_map(0..12u64, proptest::option::of(0..4i64), 0..12), 1..4),
            order in prop_oneof![Just(Order::Ascending), Just(Order::Descending)],
            limit in 1..4usize,
        ) {
            let criteria = Criteria { timestamp_min: 1, ..Criteria::LATEST };
            let memtables = Vec::from_iter(changes.into_iter().map(memtable));
            let all = memtables.iter().rev().flat_map(|memtable| memtable.snapshots.clone());
            let mut all: Overlay = all.map(|((_, number), record)| (number, record)).collect();
            let mut copied = overlay(memtables.iter(), JOURNAL, &criteria, order, limit);
            let pop = if order == Order::Ascending { Overlay::pop_first } else { Overlay::pop_last };
            let mut matched = 0;
            while matched < limit && let Some(known) = pop(&mut all) {
                matched += usize::from(known.1.as_ref().is_some_and(|record| record.timestamp >= 1));
                prop_assert_eq!(pop(&mut copied), Some(known));
            }
        }
    }
}
