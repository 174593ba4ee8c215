//! Injected bugs in keyspace reads and checkpoint views.

use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::SequenceNumber;
use cairn_storage::EngineError;
use cairn_storage::engine::{KeyspaceView, Order, Row, Scan};
use cairn_storage::keys::{Family, head};

use crate::injected_bugs::Bug;

pub(super) fn handles(bug: Bug) -> bool {
    matches!(
        bug,
        Bug::NewestRunUnseen
            | Bug::CheckpointWithoutHeads
            | Bug::CheckpointForgetsDeletions
            | Bug::CheckpointWithoutSnapshots
            | Bug::CheckpointBehindItsIndex
            | Bug::ReplayMixesStates
            | Bug::StaleRepairCache
    )
}

/// The view from which a checkpoint is taken. `before` is the keyspace before the last run.
pub(super) fn checkpoint(bug: Bug, now: Box<dyn KeyspaceView>, before: Option<Arc<dyn KeyspaceView>>) -> Box<dyn KeyspaceView> {
    match (bug, before) {
        (Bug::CheckpointBehindItsIndex, Some(rows)) => Box::new(Behind { now, rows }),
        (Bug::CheckpointWithoutHeads | Bug::CheckpointForgetsDeletions | Bug::CheckpointWithoutSnapshots, _) => {
            Box::new(Edited { bug, real: now })
        }
        _ => now,
    }
}

/// A keyspace view with some rows hidden or altered.
pub(super) struct View<'a> {
    bug: Bug,
    real: &'a dyn KeyspaceView,
    newest: Arc<Vec<Bytes>>,
}

impl<'a> View<'a> {
    /// A view of a live keyspace, given the keys of its last run.
    pub(super) fn live(bug: Bug, real: &'a dyn KeyspaceView, newest: Arc<Vec<Bytes>>) -> Self {
        Self { bug, real, newest }
    }

    /// Hides or alters one row.
    fn edit(&self, (key, value): Row) -> Option<Row> {
        match (self.bug, Family::of(&key)?) {
            (Bug::NewestRunUnseen, Family::Snapshot) if self.newest.binary_search(&key).is_ok() => None,
            (Bug::CheckpointWithoutHeads, Family::Head) | (Bug::CheckpointWithoutSnapshots, Family::Snapshot) => None,
            (Bug::CheckpointForgetsDeletions, Family::Head) => Some((key, without_deletions(value))),
            _ => Some((key, value)),
        }
    }

    /// An empty result ends the caller's scan, so keep scanning past hidden rows.
    pub(super) fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        let (mut from, mut to) = (scan.from.to_vec(), scan.to.to_vec());
        loop {
            let rows = self.real.scan(Scan { from: &from, to: &to, ..scan })?;
            let Some((last, _)) = rows.last() else { return Ok(rows) };
            match scan.order {
                Order::Ascending => from = [last.as_ref(), &[0]].concat(),
                Order::Descending => to = last.to_vec(),
            }
            let seen: Vec<Row> = rows.into_iter().filter_map(|row| self.edit(row)).collect();
            if !seen.is_empty() {
                return Ok(seen);
            }
        }
    }
}

fn without_deletions(value: Bytes) -> Bytes {
    let Ok(mut found) = head::decode(&value) else { return value };
    found.deleted_to = SequenceNumber(0);
    found.removed_to = SequenceNumber(0);
    head::encode(&found)
}

/// A checkpoint view with edited rows.
struct Edited {
    bug: Bug,
    real: Box<dyn KeyspaceView>,
}

impl KeyspaceView for Edited {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.real.get(key)
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        View { bug: self.bug, real: &*self.real, newest: Arc::default() }.scan(scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        self.real.scan_keys(scan)
    }
}

/// A checkpoint view with the current applied index but older rows.
struct Behind {
    now: Box<dyn KeyspaceView>,
    rows: Arc<dyn KeyspaceView>,
}

impl Behind {
    fn of(&self, key: &[u8]) -> &dyn KeyspaceView {
        if Family::of(key) == Some(Family::Meta) { &*self.now } else { &*self.rows }
    }
}

impl KeyspaceView for Behind {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.of(key).get(key)
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        let mut rows = self.rows.scan(scan)?;
        for (key, value) in &mut rows {
            if let (Some(Family::Meta), Some(now)) = (Family::of(key), self.now.get(key)?) {
                *value = now;
            }
        }
        Ok(rows)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        self.rows.scan_keys(scan)
    }
}
