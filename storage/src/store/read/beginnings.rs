//! Lists a shard's journals in creation order. A [`Beginning`] is a journal's first position.

use std::sync::Arc;

use cairn_machine::{Beginning, Position};

use super::queue::Size;
use crate::engine::Scan;
use crate::keys::beginning;
use crate::store::{Inner, ShardStore, StoreError};

/// One page of journals with their first positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BeginningsPage {
    /// The journals, in ascending order of first position.
    pub beginnings: Vec<Beginning>,
    /// Where the next page starts.
    pub next: Position,
    /// Whether this page reaches the current end of the shard.
    pub is_at_end: bool,
}

impl ShardStore {
    /// Reads one page of the journals whose first position is at least `from`. The page has at most `max` journals, and ends with
    /// the one that reaches `bytes_max`. Both limits allow at least one.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn read_beginnings(&self, from: Position, max: usize, bytes_max: usize) -> Result<BeginningsPage, StoreError> {
        let page = self.inner.read_beginnings(from, max.max(1), bytes_max.max(1)).await;
        page.map_err(|error| self.inner.record_error(error))
    }
}

impl Inner {
    /// Captures memory and the keyspace under one lock, so they stay consistent despite a concurrent flush or install.
    async fn read_beginnings(&self, from: Position, max: usize, bytes_max: usize) -> Result<BeginningsPage, StoreError> {
        let (memory, memory_from, end, keyspace) = {
            let state = self.state();
            let memory = state.memtables().rev().flat_map(|memtable| memtable.beginnings_from(from)).take(max);
            let memory: Vec<Beginning> = memory.cloned().collect();
            (memory, state.first_position(), state.shard().next_position, Arc::clone(&state.keyspace))
        };
        // Most subscribers are within the memtables and need no blocking thread.
        let mut rows = Vec::new();
        if from < memory_from {
            let (start, end) = (beginning::key(from), beginning::key(memory_from));
            rows = self.reads.run(Size::ByPosition, move || keyspace.scan(Scan::ascending(&start, &end, max, bytes_max))).await?;
        }
        let (mut beginnings, mut bytes) = (Vec::new(), 0);
        for (key, value) in rows.into_iter().chain(memory.iter().map(beginning::encode)) {
            // If the engine scan hit a limit, this also keeps rows from memory from following it.
            if beginnings.len() >= max || bytes >= bytes_max {
                break;
            }
            bytes += key.len() + value.len();
            beginnings.push(beginning::decode(&key, &value)?);
        }
        let is_at_end = beginnings.len() < max && bytes < bytes_max;
        let next = match beginnings.last() {
            Some(last) if !is_at_end => Position(last.position.0 + 1),
            _ => end.max(from),
        };
        Ok(BeginningsPage { beginnings, next, is_at_end })
    }
}
