//! Snapshots: the newest that matches, the list, and their bytes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{Criteria, Head, JournalId, PersistenceId, SequenceNumber, SnapshotRecord};

use super::after;
use super::queue::Size;
use crate::engine::{Order, Scan, Table};
use crate::keys::{self, snapshot, snapshot_chunk};
use crate::tables::{Inner, Tables, TablesError};

/// Rows of one read of the engine, at most.
const ROWS_MAX: usize = 64;

/// One page of a journal's snapshots, ascending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotsPage {
    /// The snapshots.
    pub snapshots: Vec<SnapshotRecord>,
    /// Where the next page begins; none: there are no more.
    pub next: Option<SequenceNumber>,
}

/// What memory knows of a journal's snapshots; none: dropped.
type Overlay = BTreeMap<SequenceNumber, Option<SnapshotRecord>>;

impl Tables {
    /// The snapshot with the greatest number that matches.
    ///
    /// # Errors
    /// [`TablesError::Broken`] or [`TablesError::Damaged`].
    pub async fn latest_snapshot(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
    ) -> Result<Option<SnapshotRecord>, TablesError> {
        let outcome = self.inner.latest_snapshot(persistence_id, criteria).await;
        outcome.map_err(|error| self.inner.note(error))
    }

    /// The snapshots that match, from a number up, at most `limit`.
    ///
    /// # Errors
    /// [`TablesError::Broken`] or [`TablesError::Damaged`].
    pub async fn list_snapshots(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        from: SequenceNumber,
        limit: usize,
    ) -> Result<SnapshotsPage, TablesError> {
        let outcome = self.inner.list_snapshots(persistence_id, criteria, from, limit).await;
        outcome.map_err(|error| self.inner.note(error))
    }

    /// One chunk of a snapshot's bytes.
    ///
    /// # Errors
    /// [`TablesError::Gone`] if the snapshot was deleted or replaced meanwhile; [`TablesError::Damaged`] if the chunk is missing
    /// although the snapshot is there; [`TablesError::Broken`].
    pub async fn read_snapshot_chunk(&self, record: &SnapshotRecord, index: u32) -> Result<Bytes, TablesError> {
        let outcome = self.inner.read_snapshot_chunk(record, index).await;
        outcome.map_err(|error| self.inner.note(error))
    }
}

impl Inner {
    async fn latest_snapshot(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
    ) -> Result<Option<SnapshotRecord>, TablesError> {
        Ok(self.of_one_generation(|| self.matching(persistence_id, criteria, Order::Descending, 1, Size::Small)).await?.pop())
    }

    async fn list_snapshots(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        from: SequenceNumber,
        limit: usize,
    ) -> Result<SnapshotsPage, TablesError> {
        let criteria = Criteria { sequence_number_min: from.max(criteria.sequence_number_min), ..criteria };
        let snapshots =
            self.of_one_generation(|| self.matching(persistence_id, criteria, Order::Ascending, limit, Size::Large)).await?;
        let is_full = snapshots.len() >= limit;
        let next = snapshots.last().filter(|_| is_full).map(|last| after(last.sequence_number));
        Ok(SnapshotsPage { snapshots, next })
    }

    /// The first snapshots that match, of one state of the journal. It reads again only where both a flush and a change of these very snapshots
    /// have overtaken it.
    async fn matching(
        &self,
        persistence_id: &PersistenceId,
        criteria: Criteria,
        order: Order,
        limit: usize,
        size: Size,
    ) -> Result<Vec<SnapshotRecord>, TablesError> {
        let (from, to) = (criteria.sequence_number_min, criteria.sequence_number_max);
        // Every save and every deletion changes it.
        let version = |head: Option<Head>| head.map(|head| (head.saves, head.snapshots));
        loop {
            let frozen_to = self.state().frozen_to();
            let head = self.head(persistence_id).await?;
            let Some((journal, overlay, table)) = self.snapshot_sources(head.as_ref(), from, to) else { return Ok(Vec::new()) };
            let found = self.reads.run(size, move || merged(&*table, journal, overlay, &criteria, order, limit)).await?;
            // Else the engine may have been ahead of the overlay: the two together are no state that the journal ever had.
            let is_none_frozen = self.state().frozen_to() == frozen_to;
            if is_none_frozen || version(self.head(persistence_id).await?) == version(head) {
                return Ok(found);
            }
        }
    }

    /// The journal, what memory knows of its snapshots, and the table below; none if it has no snapshots.
    fn snapshot_sources(
        &self,
        head: Option<&Head>,
        from: SequenceNumber,
        to: SequenceNumber,
    ) -> Option<(JournalId, Overlay, Arc<dyn Table>)> {
        let head = head.filter(|head| head.snapshots > 0 && from <= to)?;
        let state = self.state();
        let mut overlay = Overlay::new();
        for memtable in state.memtables().rev() {
            let changed = memtable.snapshots.range((head.journal, from)..=(head.journal, to));
            overlay.extend(changed.map(|((_, number), record)| (*number, record.clone())));
        }
        Some((head.journal, overlay, Arc::clone(&state.table)))
    }

    async fn read_snapshot_chunk(&self, record: &SnapshotRecord, index: u32) -> Result<Bytes, TablesError> {
        let (journal, save_id) = (record.journal, record.save_id);
        let (in_memory, table) = {
            let state = self.state();
            let found = state.snapshot_chunk(journal, save_id, index).map(|bytes| bytes.cloned());
            (found, Arc::clone(&state.table))
        };
        let bytes = match in_memory {
            Some(found) => found,
            None => self.reads.run(Size::Large, move || table.get(&snapshot_chunk::key(journal, save_id, index))).await?,
        };
        match bytes {
            Some(bytes) => Ok(bytes),
            None if self.is_visible(record).await? => {
                let number = record.sequence_number;
                Err(TablesError::damaged(format!("chunk {index} of the snapshot at {number} of journal {journal} is missing")))
            }
            None => Err(TablesError::Gone { removed_to: SequenceNumber(0) }),
        }
    }

    async fn is_visible(&self, record: &SnapshotRecord) -> Result<bool, TablesError> {
        let (journal, number) = (record.journal, record.sequence_number);
        let (known, table) = {
            let state = self.state();
            (state.snapshot(journal, number).cloned(), Arc::clone(&state.table))
        };
        let found = match known {
            Some(known) => known,
            None => {
                let value = self.reads.run(Size::Small, move || table.get(&snapshot::key(journal, number))).await?;
                value.as_ref().map(snapshot::decode).transpose()?
            }
        };
        Ok(found.is_some_and(|found| found.save_id == record.save_id))
    }
}

/// Snapshots of engine and memory together, those that match, at most `limit`. Blocks.
fn merged(
    table: &dyn Table,
    journal: JournalId,
    mut overlay: Overlay,
    criteria: &Criteria,
    order: Order,
    limit: usize,
) -> Result<Vec<SnapshotRecord>, TablesError> {
    let mut found = Vec::new();
    let (mut low, mut high) =
        (snapshot::key(journal, criteria.sequence_number_min), snapshot::end(journal, criteria.sequence_number_max));
    let mut take = |number: SequenceNumber, record: Option<SnapshotRecord>| {
        if let Some(record) = record.filter(|record| criteria.matches(number, record.timestamp)) {
            found.push(record);
        }
        found.len() >= limit
    };
    // Nearly always the first ones match; the newest of many is all that an actor wants when it comes back.
    let mut rows_max = limit.clamp(1, ROWS_MAX);
    loop {
        let rows = table.scan(Scan { from: &low, to: &high, order, rows_max, bytes_max: usize::MAX })?;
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

/// The next of memory's snapshots if it comes before `number` in this order.
fn pop_before(overlay: &mut Overlay, number: SequenceNumber, order: Order) -> Option<(SequenceNumber, Option<SnapshotRecord>)> {
    let is_before = match order {
        Order::Ascending => *overlay.first_key_value()?.0 < number,
        Order::Descending => *overlay.last_key_value()?.0 > number,
    };
    if is_before { pop_first(overlay, order) } else { None }
}
