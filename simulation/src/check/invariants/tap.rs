//! WAL tap: tracks which frames a node has written, and which of them are durable.
//!
//! The WAL's own decoder parses frames as they are written. A frame is durable once an fsync of its file succeeds, or if it is
//! intact after a power failure. Killing the process does not change its state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_node::internals::Voted;
use cairn_storage::log::inspect::{self, Content, Frame};

use crate::check::Finding;

use super::{
    Ballot, Checked, Held, InvariantChecker, Observed, progress, r02_log_matching, r03_leader_completeness,
    r06_committed_is_immutable, r07_order_of_indexes, r09_vote_never_back, r10_committed_never_back, r13_durable_acknowledgement,
    r16_same_bytes, r18_no_write_after_io_error, violation,
};

/// Taps one machine's disk. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct LogTap {
    machine: u64,
    checker: InvariantChecker,
    files: Arc<Mutex<Files>>,
}

/// Identifies a file independently of its name, because open handles survive a rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId(u64);

#[derive(Debug, Default)]
struct Files {
    names: BTreeMap<PathBuf, FileId>,
    next: u64,
    /// Frames written but not yet synced.
    pending: Vec<Pending>,
    /// Whether a WAL write or fsync has failed in this incarnation.
    failed: bool,
}

#[derive(Debug)]
struct Pending {
    file: FileId,
    path: PathBuf,
    frame: Frame,
    /// An fsync that covered it failed, so later ones will not persist it either.
    sync_has_failed: bool,
}

impl LogTap {
    pub(super) fn new(machine: u64, checker: InvariantChecker) -> Self {
        Self { machine, checker, files: Arc::default() }
    }

    /// Records the text of the identity file, or that there is none.
    pub(crate) fn identified(&self, file: Option<&[u8]>) {
        self.checker.identify(self.machine, file);
    }

    /// Records that a file was opened.
    pub(crate) fn opened(&self, path: &Path) -> FileId {
        let mut files = self.lock();
        if let Some(id) = files.names.get(path) {
            return *id;
        }
        files.next += 1;
        let id = FileId(files.next);
        files.names.insert(path.to_owned(), id);
        id
    }

    /// Records a rename. Renumbering a segment releases its old number.
    pub(crate) fn renamed(&self, from: &Path, to: &Path) {
        let mut files = self.lock();
        if let Some(id) = files.names.remove(from) {
            files.names.insert(to.to_owned(), id);
        }
        drop(files);
        self.segment_released(from);
    }

    /// Records that a file was removed.
    pub(crate) fn removed(&self, path: &Path) {
        self.lock().names.remove(path);
        self.segment_released(path);
    }

    /// Records a write, which replaces any pending frames that it overlaps.
    pub(crate) fn written(&self, file: FileId, path: &Path, offset: u64, bytes: &Bytes) {
        let Some(dir) = path.parent().filter(|dir| dir.ends_with("log")) else { return };
        let mut files = self.lock();
        let (start, end) = (offset, offset + bytes.len() as u64);
        let overlaps = |pending: &Pending| {
            let at = pending.frame.offset as u64;
            pending.file == file && at < end && start < at + pending.frame.bytes as u64
        };
        files.pending.retain(|pending| !overlaps(pending));
        let Some(frame) = inspect::frame(bytes) else { return };
        let failed = files.failed;
        let path = dir.join(format!("{:010}.segment", frame.segment));
        self.checker.check(|observed| r18_no_write_after_io_error::written(observed.node_on(self.machine), failed, &frame));
        files.pending.push(Pending { file, path, frame, sync_has_failed: false });
    }

    /// Records a successful fsync, which makes the file's pending frames durable.
    pub(crate) fn synced(&self, file: FileId) {
        let mut files = self.lock();
        let is_durable = |pending: &Pending| pending.file == file && !pending.sync_has_failed;
        if !files.pending.iter().any(is_durable) {
            return;
        }
        let (durable, pending): (Vec<_>, Vec<_>) = std::mem::take(&mut files.pending).into_iter().partition(is_durable);
        files.pending = pending;
        drop(files);
        self.make_durable(durable);
    }

    /// Whether the WAL has unsynced frames.
    pub(crate) fn has_unsynced(&self) -> bool {
        !self.lock().pending.is_empty()
    }

    /// Records a failed fsync.
    pub(crate) fn sync_failed(&self, file: FileId) {
        self.lock().pending.iter_mut().filter(|pending| pending.file == file).for_each(|pending| pending.sync_has_failed = true);
    }

    /// Records that an I/O error was returned for `path`. Only segments count.
    pub(crate) fn failed(&self, path: &Path) {
        if is_segment(path) {
            self.lock().failed = true;
        }
    }

    /// Records that the node started a new incarnation.
    pub(crate) fn restarted(&self) {
        self.lock().failed = false;
        self.checker.check(|observed| {
            progress::begin_incarnation(observed, observed.node_on(self.machine));
            Ok(())
        });
    }

    /// Records a disk replacement: the contents are now unknown. Returns the previous state.
    pub(crate) fn forget(&self) -> Held {
        *self.lock() = Files::default();
        self.checker.forget(self.node())
    }

    /// Records the loss of the state store, so that the flushed index may regress.
    pub(crate) fn forget_state_store(&self) {
        self.checker.forget_state_store(self.node());
    }

    /// Records that the disk was restored to the state in `held`.
    pub(crate) fn remember(&self, held: Held) {
        *self.lock() = Files::default();
        self.checker.remember(self.node(), held);
    }

    /// Records a power failure. A pending frame is durable if it is intact; `read` reads the surviving file contents.
    pub(crate) fn power_cut(&self, read: impl Fn(&Path, u64, usize) -> Option<Bytes>) {
        let mut files = self.lock();
        files.names.clear();
        let survived = |pending: &Pending| {
            let bytes = read(&pending.path, pending.frame.offset as u64, pending.frame.bytes);
            bytes.and_then(|bytes| inspect::frame(&bytes)).is_some_and(|frame| frame == pending.frame)
        };
        let pending = std::mem::take(&mut files.pending);
        drop(files);
        let before = pending.len();
        let durable: Vec<_> = pending.into_iter().filter(survived).collect();
        if durable.len() < before {
            self.checker.check(|observed| {
                observed.mark("frame lost in a power failure");
                Ok(())
            });
        }
        self.make_durable(durable);
    }

    fn make_durable(&self, mut frames: Vec<Pending>) {
        frames.sort_by_key(|pending| pending.frame.batch);
        self.checker.check(|observed| {
            frames.iter().try_for_each(|pending| take_frame(observed, observed.node_on(self.machine), &pending.frame))
        });
    }

    /// Checks that a released segment holds no entry's only live copy.
    fn segment_released(&self, path: &Path) {
        let number = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        let Some(number) = number.filter(|_| is_segment(path)) else { return };
        self.checker.check(|observed| {
            observed.mark("segment released");
            let node = observed.node_on(self.machine);
            // A node that repairs itself quarantines its whole log.
            if observed.is_lost(node) { Ok(()) } else { r13_durable_acknowledgement::segment_released(observed, node, number) }
        });
    }

    fn node(&self) -> u64 {
        self.checker.lock().node_on(self.machine)
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending == "segment")
}

fn take_frame(observed: &mut Observed, node: u64, frame: &Frame) -> Checked {
    for record in &frame.records {
        let shard = record.shard;
        observed.check_not_lost(node)?;
        r16_same_bytes::durable(observed, node, record)?;
        r02_log_matching::durable(observed, node, record)?;
        r03_leader_completeness::durable(observed, node, record)?;
        r06_committed_is_immutable::durable(observed, node, record)?;
        r07_order_of_indexes::durable(observed, node, shard, &record.content)?;
        let vote = match &record.content {
            Content::Vote { bytes } => Some(read_vote(node, shard, bytes)?),
            _ => None,
        };
        if let Some(vote) = vote {
            r09_vote_never_back::durable(observed, node, shard, vote)?;
        }
        match &record.content {
            Content::Committed { id } => r10_committed_never_back::durable(observed, node, shard, id.index)?,
            Content::Truncated { .. } => observed.mark("log cut off"),
            Content::Copied { .. } => observed.mark("entry copied forward"),
            _ => {}
        }
        observed.durable.entry((node, shard)).or_default().take(frame, &record.content, vote);
    }
    Ok(())
}

fn read_vote(node: u64, shard: ShardId, bytes: &Bytes) -> Result<(Ballot, bool), Finding> {
    match Voted::decode(bytes) {
        Some(voted) => Ok((Ballot { term: voted.term, node: voted.node_id.0 }, voted.is_elected)),
        None => violation("R9", format!("node {node} wrote an undecodable vote in {shard}: {bytes:?}")),
    }
}
