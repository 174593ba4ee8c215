//! What our merges do to files of values beside what fjall does: they empty those that we choose, and make the names of new ones durable.
//!
//! fjall itself would move the values of all stale files in one merge, and is told not to (decision 58); and it syncs new files but not
//! their folder. Both are made up for by a compaction filter: a value that is replaced by itself goes to a new file, and the filter is
//! finished when the last file has its name, before the merge takes effect. fjall asks for the filter on the thread that merges, and tells
//! nothing of the merge: so that thread keeps it ready. As the rows pass it, it also has what is merged written back early.
//!
//! Invariant: no row changes, whichever files are chosen and whatever is taken to lie in them.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::mpsc::{Sender, channel};

use bytes::Bytes;
use fjall::{AbstractTree, Keyspace};
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::{AnyTree, SeqNo};

use crate::engine::Manner;
use crate::fjall_engine::VALUES_DIR;
use crate::fjall_engine::write_back::{RunsWriteBack, WriteBack};
use crate::keys::varint;

/// Files of values, by fjall's numbers.
pub(in crate::fjall_engine) type Files = BTreeSet<u64>;

/// Which files the values of a merge leave.
#[derive(Clone, Debug, Default)]
pub(in crate::fjall_engine) struct Moves {
    pub emptied: Files,
    /// Nobody waits for it, so that a value which cannot be read stays: else it would stop the node after each start, and with it whoever
    /// saves the others.
    pub are_optional: bool,
}

impl Moves {
    /// Out of files whose space is to be given back.
    pub(in crate::fjall_engine) fn out_of(emptied: &Files) -> Self {
        Self { emptied: emptied.clone(), are_optional: false }
    }
}

thread_local! {
    /// For the merge that this thread is about to make.
    static READY: Cell<Option<Mover>> = const { Cell::new(None) };
}

/// Makes one merge of a table, on this thread.
pub(in crate::fjall_engine) fn merge<E: From<io::Error>>(
    table: &Keyspace,
    moves: Moves,
    make: impl FnOnce() -> Result<(), E>,
) -> Result<(), E> {
    let (dir, (synced, outcome)) = (table.path().join(VALUES_DIR), channel());
    let (tree, values_dir) = (table.tree.clone(), File::open(&dir)?);
    let (write_back, runs_write_back) = (WriteBack::new(dir, Manner::Eager), RunsWriteBack::new(table));
    READY.set(Some(Mover { tree, moves, write_back, runs_write_back, values_dir, synced }));
    let made = make();
    // Where there was nothing to merge nobody has asked for it.
    READY.set(None);
    made?;
    Ok(outcome.try_recv().unwrap_or(Ok(()))?)
}

/// Whom fjall asks for the filter of each merge.
pub(in crate::fjall_engine) struct Filters;

impl Factory for Filters {
    fn name(&self) -> &'static str {
        "moving values"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        match READY.take() {
            Some(mover) => Box::new(mover),
            None => Box::new(Bystander),
        }
    }
}

/// Of a merge that fjall's own worker makes.
struct Bystander;

impl CompactionFilter for Bystander {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        Ok(Verdict::Keep)
    }
}

struct Mover {
    tree: AnyTree,
    moves: Moves,
    write_back: WriteBack,
    runs_write_back: RunsWriteBack,
    values_dir: File,
    /// The end of a filter cannot fail the merge: its caller is told.
    synced: Sender<io::Result<()>>,
}

impl Mover {
    /// Where the newest value of a key lies, which a filter is not told. The sorted runs have its offset, and then its file.
    fn file_of(&self, key: &[u8]) -> lsm_tree::Result<Option<u64>> {
        let AnyTree::Blob(tree) = &self.tree else { return Ok(None) };
        let Some(mut place) = tree.index.get(key, SeqNo::MAX)?.map(Bytes::from) else { return Ok(None) };
        Ok(std::iter::from_fn(|| varint::take(&mut place, "place of a value").ok()).nth(1))
    }
}

impl CompactionFilter for Mover {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.runs_write_back.wrote();
        let may_move = !self.moves.emptied.is_empty() && item.is_indirection();
        if !may_move || !self.file_of(item.key())?.is_some_and(|file| self.moves.emptied.contains(&file)) {
            return Ok(Verdict::Keep);
        }
        let value = match item.value() {
            Err(error) if self.moves.are_optional => {
                tracing::error!(%error, "tables are damaged: a merge cannot read a value, and leaves it where it is");
                return Ok(Verdict::Keep);
            }
            value => value?,
        };
        self.write_back.wrote(value.len());
        Ok(Verdict::ReplaceValue(value))
    }

    fn finish(self: Box<Self>) {
        drop(self.synced.send(self.values_dir.sync_all()));
    }
}
