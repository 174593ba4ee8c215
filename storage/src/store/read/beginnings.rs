//! Reading which journals a shard has, in the order in which they began.

use std::sync::Arc;

use cairn_machine::{Beginning, Position};

use super::queue::Size;
use crate::engine::Scan;
use crate::keys::beginning;
use crate::store::{Inner, ShardStore, StoreError};

/// One page of beginnings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BeginningsPage {
    /// Them, ascending by position.
    pub beginnings: Vec<Beginning>,
    /// Where the next page begins.
    pub next: Position,
    /// Whether everything there was is answered.
    pub is_at_end: bool,
}

impl ShardStore {
    /// One page of the journals that begin at a position or later, at most `max`, but one at least; it ends after the one with which
    /// their rows reach `bytes_max` bytes.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Damaged`].
    pub async fn read_beginnings(&self, from: Position, max: usize, bytes_max: usize) -> Result<BeginningsPage, StoreError> {
        let page = self.inner.read_beginnings(from, max.max(1), bytes_max.max(1)).await;
        page.map_err(|error| self.inner.note(error))
    }
}

impl Inner {
    /// Looks at memory once, with the table below it: whatever is flushed or switched in meanwhile, they belong together.
    async fn read_beginnings(&self, from: Position, max: usize, bytes_max: usize) -> Result<BeginningsPage, StoreError> {
        let (memory, memory_from, end, table) = {
            let state = self.state();
            let memory = state.memtables().rev().flat_map(|memtable| memtable.beginnings_from(from)).take(max);
            let memory: Vec<Beginning> = memory.cloned().collect();
            (memory, state.first_position(), state.shard().next_position, Arc::clone(&state.table))
        };
        // Whoever has come as far as memory, as most followers have, takes no thread.
        let mut rows = Vec::new();
        if from < memory_from {
            let (start, end) = (beginning::key(from), beginning::key(memory_from));
            rows = self.reads.run(Size::ByPosition, move || table.scan(Scan::ascending(&start, &end, max, bytes_max))).await?;
        }
        let (mut beginnings, mut bytes) = (Vec::new(), 0);
        for (key, value) in rows.into_iter().chain(memory.iter().map(beginning::encode)) {
            // Where the engine's rows were cut off, nothing of memory comes behind them.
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
