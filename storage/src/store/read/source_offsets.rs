//! Reads of the offsets that migrated events had in their sources.

use std::sync::Arc;

use cairn_machine::{Position, Source, SourceId, SourceState};

use super::queue::Size;
use crate::engine::Scan;
use crate::keys::source_offset::{decode, find, key};
use crate::store::{ShardStore, StoreError};

impl ShardStore {
    /// The sources that this shard knows, as of the applied state.
    #[must_use]
    pub fn sources(&self) -> Vec<SourceState> {
        self.inner.state().shard().sources.clone()
    }

    /// The position of the source's last event whose offset is at most `offset`, or 0 if there is none. It ignores the events that
    /// came out of order.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn position_of_offset(&self, source: &Source, offset: i64) -> Result<Position, StoreError> {
        let (id, keyspace) = {
            let state = self.inner.state();
            let mut ids = state.shard().sources.iter().zip((0..).map(SourceId));
            let Some((_, id)) = ids.find(|(known, _)| known.source == *source) else { return Ok(Position(0)) };
            let in_memory = state.memtables().filter_map(|memtable| find(memtable.source_offsets.get(&id)?, offset));
            if let Some(position) = in_memory.max() {
                return Ok(position);
            }
            (id, Arc::clone(&state.keyspace))
        };
        let found = self.inner.reads.run(Size::Small, move || {
            let (from, to) = (key(id, i64::MIN, Position(0)), key(id, offset, Position(u64::MAX)));
            let row = keyspace.scan(Scan::descending(&from, &to, 1, usize::MAX))?.pop();
            let runs = row.map(|(_, value)| decode(&value)).transpose()?;
            Ok::<_, StoreError>(runs.and_then(|(_, runs)| find(&runs, offset)).unwrap_or_default())
        });
        found.await.map_err(|error| self.inner.record_error(error))
    }
}
