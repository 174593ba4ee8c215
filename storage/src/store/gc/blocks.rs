//! Tombstone GC of [blocks](crate::keys::block): rewrites them without their permanently deleted writes.
//!
//! Deleted writes are scattered over all blocks, so GC scans them in rounds, in bounded steps between flushes. Deleted events earn
//! the credit for each step, which keeps the work proportional to the deletions. A [purge](crate::store::purge) runs a whole round.
//!
//! Invariant: a write leaves its block only once its deletion is durable.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairn_machine::{Position, SequenceNumber};

use crate::blocking::BlockingExt;
use crate::engine::{Keyspace, Scan};
use crate::keys::block::{self, Encoder, Entry, EntryRef};
use crate::keys::{self, Family};
use crate::store::apply::read_head;
use crate::store::{Inner, StoreError};

/// Limits of one step. Flushes wait while it runs.
const STEP_BLOCKS: usize = if cfg!(test) { 3 } else { 256 };
const STEP_BYTES: usize = 4 * 1024 * 1024;
/// The credit that makes a step due, in entries.
const CREDIT_MIN: u64 = if cfg!(test) { 64 } else { 64 * 1024 };
/// The entries that one deleted event pays for, under steady retention and when a user waits for the space.
const STEADY_CREDIT: u64 = 16;
const URGENT_CREDIT: u64 = 128;
/// Reading a block costs as much as this many entries, however few it has.
const BLOCK_COST: u64 = 8;

/// What becomes of a block with deleted writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Policy {
    /// It is rewritten once half of it is deleted.
    Steady,
    /// It is rewritten once a sixteenth of it is deleted.
    MassDeletion,
    /// It is deleted once half of it is, because rewriting it would use space before it frees any.
    LowOnSpace,
    /// It is rewritten if it has anything of a deleted or replaced event.
    Purge,
}

/// The position and credit of the scan.
#[derive(Debug, Default)]
pub(crate) struct BlockGc {
    /// The key at which the next step starts. Empty at the start of a round.
    next: Bytes,
    credit: u64,
    /// Where the scan was at the last deletion, and whether it has passed the end since. Once it is back there, it is done.
    deleted_at: Bytes,
    has_wrapped: bool,
}

impl BlockGc {
    /// The first round starts at a random position, so that frequent restarts do not starve the later blocks.
    pub(crate) fn new(seed: u64, newest: Position) -> Self {
        Self { next: block::from(block::ALL, Position(seed % newest.0.max(1))), ..Self::default() }
    }

    /// Records a flush that deletes `numbers` sequence numbers.
    pub(in crate::store) fn add_removed(&mut self, numbers: u64, policy: Policy) {
        if numbers > 0 {
            let earned = numbers.saturating_mul(if policy == Policy::Steady { STEADY_CREDIT } else { URGENT_CREDIT });
            self.credit = self.credit.saturating_add(earned).max(if policy == Policy::Steady { 0 } else { CREDIT_MIN });
            (self.deleted_at, self.has_wrapped) = (self.next.clone(), false);
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.credit >= CREDIT_MIN
    }

    fn done(&mut self, step: &Step) {
        let is_at_end = step.next.is_none();
        let is_done = match &step.next {
            Some(next) => self.has_wrapped && *next >= self.deleted_at,
            None => self.has_wrapped || self.deleted_at.is_empty(),
        };
        self.credit = if is_done { 0 } else { self.credit.saturating_sub(step.cost) };
        (self.next, self.has_wrapped) = (step.next.clone().unwrap_or_default(), self.has_wrapped || is_at_end);
    }
}

/// The result of one step.
#[derive(Default)]
pub(in crate::store) struct Step {
    /// The key at which the next one starts, or `None` after the last block.
    pub next: Option<Bytes>,
    cost: u64,
    /// Blocks and writes, since a block weighs as much as many rows.
    rows_removed: u64,
}

impl Inner {
    pub(in crate::store) fn block_gc_policy(&self) -> Policy {
        if self.is_low_on_space.load(Ordering::Acquire) {
            Policy::LowOnSpace
        } else if self.mass_deletion().is_sudden() {
            Policy::MassDeletion
        } else {
            Policy::Steady
        }
    }

    /// Runs the next step. Returns false if GC cannot continue. The caller holds the flush lock.
    pub(in crate::store) async fn collect_blocks(self: &Arc<Self>) -> bool {
        let (inner, keyspace, policy) = (Arc::clone(self), self.keyspace(), self.block_gc_policy());
        let from = self.reclaim().block_gc.next.clone();
        let outcome = self.blocking.run_in_background(move || step(&inner, &*keyspace, &from, policy)).await;
        match outcome {
            Ok(step) => {
                let mut queue = self.reclaim();
                queue.block_gc.done(&step);
                queue.rows_removed += step.rows_removed;
            }
            Err(_) if self.has_compaction_failed().await => return false,
            // GC reports corruption but does not repair it.
            Err(error) => {
                self.reclaim().block_gc.credit = 0;
                self.record_error(error);
            }
        }
        true
    }
}

/// Cleans the next blocks from the key `from` on. Blocks.
pub(in crate::store) fn step(inner: &Inner, keyspace: &dyn Keyspace, from: &Bytes, policy: Policy) -> Result<Step, StoreError> {
    let (start, end) = (keys::after(&block::unbuilt_key()).max(from.clone()), Family::Block.end());
    let scan = Scan::ascending(&start, &end, STEP_BLOCKS, STEP_BYTES);
    let rows = keyspace.scan(scan)?;
    let next = rows.last().filter(|_| scan.is_full(&rows)).map(|(last, _)| keys::after(last));
    let (mut step, mut run, mut encoder) = (Step { next, ..Step::default() }, Vec::new(), Encoder::new());
    for (encoded_key, value) in rows {
        let key = block::decode_key(&encoded_key)?;
        let entries = block::decode(&key, &value)?;
        step.cost += BLOCK_COST + entries.len() as u64;
        let Some(kept) = cleaned(inner, keyspace, &entries, policy)? else { continue };
        step.rows_removed += 1 + (entries.len() - kept.len()) as u64;
        run.push((encoded_key, (!kept.is_empty()).then(|| encoder.row(&key.tag, key.positions, &kept).1)));
    }
    keyspace.ingest(&mut run.into_iter())?;
    Ok(step)
}

/// The entries that replace a block, which is deleted if there are none. `None` if it stays as it is.
fn cleaned<'a>(
    inner: &Inner,
    keyspace: &dyn Keyspace,
    entries: &'a [Entry],
    policy: Policy,
) -> Result<Option<Vec<EntryRef<'a>>>, StoreError> {
    let (mut kept, mut has_whole_write) = (Vec::with_capacity(entries.len()), false);
    for (entry, (removed_to, repaired_to)) in entries.iter().zip(durable_watermarks(inner, keyspace, entries)?) {
        if entry.write.last > removed_to {
            has_whole_write |= entry.write.first > removed_to;
            // A purge blanks single events only in the chunk, so readers are sent there.
            let has_body = policy != Policy::Purge || entry.write.first > removed_to.max(repaired_to);
            kept.push(EntryRef { has_body, ..entry.into() });
        }
    }
    let bytes: usize = entries.iter().map(|entry| EntryRef::from(entry).bytes()).sum();
    let freed = bytes - kept.iter().map(EntryRef::bytes).sum::<usize>();
    Ok(match policy {
        Policy::Steady => (freed * 2 >= bytes).then_some(kept),
        Policy::MassDeletion => (freed * 16 >= bytes).then_some(kept),
        Policy::LowOnSpace => (freed * 2 >= bytes).then(Vec::new),
        // Perhaps only deleted events have the tag in its key.
        Policy::Purge if !has_whole_write => Some(Vec::new()),
        Policy::Purge => (freed > 0).then_some(kept),
    })
}

/// The flushed `removed_to` and `repaired_to` of each entry's journal.
fn durable_watermarks(
    inner: &Inner,
    keyspace: &dyn Keyspace,
    entries: &[Entry],
) -> Result<Vec<(SequenceNumber, SequenceNumber)>, StoreError> {
    let resident = {
        let state = inner.state();
        let removed_to = |journal| Some(state.flushed_part_of(journal, state.watermarks.get(journal)?.removed_to));
        Vec::from_iter(entries.iter().map(|entry| removed_to(entry.write.journal)))
    };
    let of_entry = |(Entry { persistence_id, .. }, resident): (&Entry, Option<SequenceNumber>)| match resident {
        Some(removed_to) => Ok((removed_to, SequenceNumber(0))),
        None => read_head(keyspace, persistence_id)?
            .map(|head| (head.removed_to, head.repaired_to))
            .ok_or_else(|| StoreError::corrupt(format!("the head of journal {persistence_id:?} is missing"))),
    };
    entries.iter().zip(resident).map(of_entry).collect()
}
