//! Reads of the audit trail.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_machine::{AuditEntry, AuditKey};

use super::queue::Size;
use crate::engine::Scan;
use crate::keys::{Family, audit};
use crate::store::{ShardStore, StoreError};

impl ShardStore {
    /// The newest `limit` entries of this shard's audit trail whose keys are below `before`, newest first.
    ///
    /// # Errors
    /// [`StoreError::Broken`] or [`StoreError::Corrupt`].
    pub async fn audit_trail(&self, before: AuditKey, limit: usize) -> Result<Vec<AuditEntry>, StoreError> {
        let (mut found, keyspace) = {
            let state = self.inner.state();
            let in_memory = state.memtables().flat_map(|memtable| memtable.audit_trail.range(..before).rev().take(limit));
            (BTreeMap::from_iter(in_memory.map(|(key, entry)| (*key, entry.clone()))), Arc::clone(&state.keyspace))
        };
        let merged = self.inner.reads.run(Size::Large, move || {
            for (_, value) in keyspace.scan(Scan::descending(&Family::Audit.start(), &audit::key(before), limit, usize::MAX))? {
                let entry = AuditEntry::decode(&value)?;
                found.insert(entry.key(), entry);
            }
            Ok::<_, StoreError>(found.into_values().rev().take(limit).collect())
        });
        merged.await.map_err(|error| self.inner.record_error(error))
    }
}
