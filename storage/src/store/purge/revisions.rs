//! The part of a purge that concerns repairs: blanks the originals of replaced events, and deletes the repairs of deleted events.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{JournalId, Repair};

use super::{read_name, redacted};
use crate::blocking::BlockingExt;
use crate::engine::{CompactionOutcome, Keyspace, Scan};
use crate::keys::{self, Family, revision};
use crate::store::apply::{read_chunk, read_head};
use crate::store::{Inner, StoreError, chunk_rows};

/// Row and byte limits of one step. Each row may cost a chunk of several megabytes.
const STEP_ROWS: usize = 16;
const STEP_BYTES: usize = 4 * 1024 * 1024;

/// A durable repair.
struct Flushed {
    journal: JournalId,
    repair: Repair,
    /// Whether its event is permanently deleted.
    is_removed: bool,
}

impl Inner {
    pub(super) async fn purge_repairs(&self, keyspace: &Arc<dyn Keyspace>) -> Result<CompactionOutcome, StoreError> {
        let mut from = Bytes::copy_from_slice(&Family::Repair.start());
        loop {
            let rows = Arc::clone(keyspace);
            let flushed = self.blocking.run_in_background(move || read_flushed(&*rows, &from)).await?;
            let Some(last) = flushed.last() else { return Ok(CompactionOutcome::Done) };
            from = keys::after(&revision::key(last.journal, last.repair.sequence_number));
            if !self.readers.wait_for_earlier().await {
                return Ok(CompactionOutcome::Busy);
            }
            if let ControlFlow::Break(ended) = self.change_rows(keyspace, move |keyspace| erase(keyspace, &flushed)).await? {
                return Ok(ended);
            }
        }
    }
}

fn read_flushed(keyspace: &dyn Keyspace, from: &[u8]) -> Result<Vec<Flushed>, StoreError> {
    let rows = keyspace.scan(Scan::ascending(from, &Family::Repair.end(), STEP_ROWS, STEP_BYTES))?;
    let flushed = rows.iter().map(|(key, value)| {
        let (journal, number) = revision::decode_key(key)?;
        let is_removed = read_head(keyspace, &read_name(keyspace, journal)?)?.is_some_and(|head| number <= head.removed_to);
        Ok(Flushed { journal, repair: Repair::decode(value)?, is_removed })
    });
    flushed.collect()
}

/// An event that was deleted during the purge is blanked too, because it may have been replaced before.
fn erase(keyspace: &dyn Keyspace, flushed: &[Flushed]) -> Result<(), StoreError> {
    let mut rows = BTreeMap::new();
    for of_journal in flushed.chunk_by(|one, other| one.journal == other.journal) {
        let (journal, repairs) = (of_journal[0].journal, Vec::from_iter(of_journal.iter().map(|one| one.repair.clone())));
        let mut rest = &repairs[..];
        while let Some(first) = rest.first()
            && let Some(writes) = read_chunk(keyspace, journal, first.sequence_number)?
        {
            let blanked = writes.iter().map(|write| redacted(write, Default::default(), rest)).collect::<Result<Vec<_>, _>>()?;
            if blanked != writes {
                // Its tags stay, so it has the same key.
                rows.extend(chunk_rows(&blanked));
            }
            let done = rest.partition_point(|repair| writes.last().is_some_and(|write| repair.sequence_number <= write.last));
            rest = &rest[done.max(1)..];
        }
        let removed = of_journal.iter().filter(|one| one.is_removed);
        rows.extend(removed.map(|one| (revision::key(journal, one.repair.sequence_number), None)));
    }
    Ok(keyspace.ingest(&mut rows.into_iter())?)
}
