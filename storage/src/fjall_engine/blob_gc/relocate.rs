//! Blob relocation: a compaction filter that moves live values out of chosen blob files.
//!
//! fjall's own blob GC is disabled because it would rewrite all stale files in one compaction. Replacing a value with itself
//! writes it to a new blob file. The filter also triggers early write-back of the compaction's output.
//!
//! fjall creates the filter on the compacting thread and passes no information about the compaction, so the filter is handed over
//! in a thread-local.
//!
//! Invariant: no row changes, whichever files are chosen and even if a value is attributed to the wrong file.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use fjall::AbstractTree;
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::{AnyTree, SeqNo};

use crate::engine::IoPriority;
use crate::fjall_engine::BLOBS_DIR;
use crate::fjall_engine::write_back::{SstWriteBack, WriteBack};
use crate::keys::varint;

/// A set of blob file ids.
pub(in crate::fjall_engine) type Files = BTreeSet<u64>;

/// The blob files that a compaction moves values out of.
#[derive(Clone, Debug, Default)]
pub(in crate::fjall_engine) struct Relocation {
    pub emptied: Files,
    /// If set, an unreadable value is left in place. Failing the compaction would stop the node after every restart, which would
    /// also prevent rescuing the remaining data.
    pub is_best_effort: bool,
    /// Once this is true, the compaction fails with an error that [`is_abandoned`]. The next open deletes its output.
    pub is_abandoned: Option<Arc<AtomicBool>>,
}

impl Relocation {
    /// Mandatory relocation out of files whose space is to be reclaimed.
    pub(in crate::fjall_engine) fn out_of(emptied: &Files) -> Self {
        Self { emptied: emptied.clone(), ..Self::default() }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the compaction was abandoned")]
struct Abandoned;

/// Whether a compaction ended because of [`Relocation::is_abandoned`].
pub(in crate::fjall_engine) fn is_abandoned(error: &lsm_tree::Error) -> bool {
    matches!(error, lsm_tree::Error::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<Abandoned>()))
}

thread_local! {
    /// The filter for the next compaction on this thread.
    static READY: Cell<Option<RelocationFilter>> = const { Cell::new(None) };
}

/// Runs one compaction of a keyspace on this thread, with the relocation filter installed.
pub(in crate::fjall_engine) fn run<T>(
    keyspace: &fjall::Keyspace,
    relocation: Relocation,
    run_compaction: impl FnOnce() -> T,
) -> T {
    let write_back = WriteBack::new(keyspace.path().join(BLOBS_DIR), IoPriority::High);
    let (tree, sst_write_back) = (keyspace.tree.clone(), SstWriteBack::new(keyspace));
    READY.set(Some(RelocationFilter { tree, relocation, write_back, sst_write_back }));
    let result = run_compaction();
    // fjall does not take the filter if there was nothing to compact.
    READY.set(None);
    result
}

/// The factory that fjall calls to get each compaction's filter.
pub(in crate::fjall_engine) struct FilterFactory;

impl Factory for FilterFactory {
    fn name(&self) -> &'static str {
        "moving values"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        match READY.take() {
            Some(filter) => Box::new(filter),
            None => Box::new(NoopFilter),
        }
    }
}

/// The no-op filter for compactions on fjall's own worker.
struct NoopFilter;

impl CompactionFilter for NoopFilter {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        Ok(Verdict::Keep)
    }
}

struct RelocationFilter {
    tree: AnyTree,
    relocation: Relocation,
    write_back: WriteBack,
    sst_write_back: SstWriteBack,
}

impl RelocationFilter {
    /// The blob file that holds a key's newest value, which fjall does not pass to the filter. The blob pointer in the SST is the
    /// offset followed by the file id.
    fn file_of(&self, key: &[u8]) -> lsm_tree::Result<Option<u64>> {
        let AnyTree::Blob(tree) = &self.tree else { return Ok(None) };
        let Some(mut pointer) = tree.index.get(key, SeqNo::MAX)?.map(Bytes::from) else { return Ok(None) };
        Ok(std::iter::from_fn(|| varint::take(&mut pointer, "blob pointer").ok()).nth(1))
    }
}

impl CompactionFilter for RelocationFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.relocation.is_abandoned.as_ref().is_some_and(|is_abandoned| is_abandoned.load(Ordering::Relaxed)) {
            return Err(io::Error::other(Abandoned).into());
        }
        self.sst_write_back.wrote();
        let may_relocate = !self.relocation.emptied.is_empty() && item.is_indirection();
        if !may_relocate || !self.file_of(item.key())?.is_some_and(|file| self.relocation.emptied.contains(&file)) {
            return Ok(Verdict::Keep);
        }
        let value = match item.value() {
            Err(error) if self.relocation.is_best_effort => {
                tracing::error!(%error, "state store is corrupt: compaction cannot read a blob and leaves it in place");
                return Ok(Verdict::Keep);
            }
            value => value?,
        };
        self.write_back.wrote(value.len());
        Ok(Verdict::ReplaceValue(value))
    }
}
