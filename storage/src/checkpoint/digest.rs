//! State digest: a hash of a shard's full logical state. It is equal on replicas that have applied the same entry.
//!
//! The state machine's running hash shows that replicas made the same decisions. This one covers the data that they actually
//! store.
//!
//! Invariants
//! - It does not depend on replica-local activity: flushes, row grouping, tombstone GC, purges or checkpoint installs.
//! - It is comparable between nodes that run the same version of Cairn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{JournalId, SequenceNumber};
use xxhash_rust::xxh3::Xxh3;

use super::record::Record;
use super::{Checkpoint, next_rows};
use crate::blocking::BlockingExt;
use crate::engine::KeyspaceView;
use crate::entry::EntryId;
use crate::keys::{self, Family};
use crate::store::{ShardStore, StoreError, read_repairs, redacted};

impl ShardStore {
    /// Returns the last applied entry and a hash of the state at that entry. It flushes and reads the whole store, so it costs as
    /// much as a checkpoint.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn digest(&self) -> Result<(Option<EntryId>, u128), StoreError> {
        let checkpoint = self.checkpoint().await?;
        Ok((checkpoint.applied(), checkpoint.digest().await?))
    }
}

impl Checkpoint {
    /// Returns a hash of the checkpoint's state.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn digest(&self) -> Result<u128, StoreError> {
        let mut digest = Digest::default();
        let mut next_key = Some(Bytes::copy_from_slice(&Family::Meta.start()));
        while let Some(from) = next_key {
            let view = Arc::clone(&self.view);
            let step = move || {
                let rows = next_rows(&*view, &from)?;
                for (key, value) in &rows {
                    Record::of_row(key, value)?.into_iter().try_for_each(|record| digest.add(&*view, record))?;
                }
                Ok::<_, StoreError>((digest, rows.last().map(|(last, _)| keys::after(last))))
            };
            (digest, next_key) = self
                .inner
                .blocking
                .run_in_background(step)
                .await
                .map_err(|error| self.inner.record_error_in(self.generation, error))?;
        }
        Ok(digest.hash.digest128())
    }
}

#[derive(Default)]
struct Digest {
    hash: Xxh3,
    /// Permanent delete watermarks. GC may or may not have removed the rows below them. Heads are scanned before the rows that
    /// need this.
    removed_to: BTreeMap<JournalId, SequenceNumber>,
    /// For each journal that has repairs, the last one's number.
    repaired_to: BTreeMap<JournalId, SequenceNumber>,
    /// Writes that straddle the watermark. Chunks are scanned before positions.
    straddling: BTreeSet<(JournalId, SequenceNumber)>,
    buffer: Vec<u8>,
}

impl Digest {
    fn add(&mut self, view: &dyn KeyspaceView, record: Record) -> Result<(), StoreError> {
        match record {
            Record::Opening { .. } | Record::Removal(..) => return Ok(()),
            Record::Write(write) if self.is_removed(write.journal, write.last) => return Ok(()),
            Record::Tag(row) if self.is_removed(row.journal, row.sequence_number) => return Ok(()),
            Record::Repair(journal, repair) if self.is_removed(journal, repair.sequence_number) => return Ok(()),
            // Hashed one by one, because their grouping into rows depends on flush timing. GC eventually collapses deleted ones.
            Record::Positions(writes) => {
                for write in writes {
                    let is_deleted = write.is_removed() || self.is_removed(write.journal, write.first);
                    if !is_deleted || self.straddling.contains(&(write.journal, write.first)) {
                        self.put(&Record::Positions(vec![write]));
                    }
                }
                return Ok(());
            }
            // A flush ends a run.
            Record::SourceOffsets(source, runs) => {
                for entry in runs.into_iter().flat_map(|run| (0..=run.more).map(move |index| run.entry(index))) {
                    self.put(&Record::SourceOffsets(source, vec![entry]));
                }
                return Ok(());
            }
            Record::Write(ref write) => {
                let (journal, removed_to) = (write.journal, self.removed_to.get(&write.journal).copied().unwrap_or_default());
                let repairs = match self.repaired_to.get(&journal) {
                    Some(to) if write.first <= *to => read_repairs(view, journal, write.first..=write.last, usize::MAX)?,
                    _ => Vec::new(),
                };
                if write.first <= removed_to {
                    self.straddling.insert((journal, write.first));
                }
                // A purge may or may not have blanked its deleted and replaced events.
                if write.first <= removed_to || !repairs.is_empty() {
                    self.put(&Record::Write(redacted(write, removed_to, &repairs)?));
                    return Ok(());
                }
            }
            Record::Head(_, ref head) => {
                self.removed_to.extend((head.removed_to.0 > 0).then_some((head.journal, head.removed_to)));
                self.repaired_to.extend((head.repaired_to.0 > 0).then_some((head.journal, head.repaired_to)));
            }
            _ => {}
        }
        self.put(&record);
        Ok(())
    }

    fn is_removed(&self, journal: JournalId, number: SequenceNumber) -> bool {
        self.removed_to.get(&journal).is_some_and(|removed_to| number <= *removed_to)
    }

    fn put(&mut self, record: &Record) {
        self.buffer.clear();
        record.encode(&mut self.buffer);
        self.hash.update(&self.buffer);
    }
}
