//! Injected bugs in a node's file system. Those in the WAL alter whole frames and keep every checksum valid.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_storage::fs::{DirLock, DiskSpace, File, Fs, OpenMode};
use cairn_storage::log::inspect::{self, Content, Frame, FrameKind};

use super::Bug;
use super::log::{Votes, with_blank_end};

/// `SyncsSkipped` performs one in this many syncs.
const SYNCS_SKIPPED: u64 = 16;
/// The node that `OneDiskLies` affects.
const FAULTY_NODE: u64 = 2;
/// How long that disk takes to acknowledge a sync. By then the other nodes have synced, so the only violation is the leader's
/// count for this node.
const FAKE_SYNC_DELAY: Duration = Duration::from_millis(200);
/// File name suffix of WAL segments.
const SEGMENT_ENDING: &str = ".segment";
/// The file that marks an incomplete restore.
const RESTORE_MARKER: &str = "restoring";

/// Wraps the WAL's file system if the bug affects writes or WAL recovery.
pub(super) fn wrap(bug: Bug, node: u64, real: Arc<dyn Fs>) -> Arc<dyn Fs> {
    match bug {
        Bug::OneDiskLies if node != FAULTY_NODE => real,
        Bug::SyncsSkipped
        | Bug::SyncsLate
        | Bug::OneDiskLies
        | Bug::VotesLost
        | Bug::VoteBehindLog
        | Bug::TornTailTaken
        | Bug::SegmentReadInPart => Arc::new(BrokenFs::new(bug, real)),
        _ => real,
    }
}

/// Wraps the file system from which entries are read, if the bug affects those reads.
pub(super) fn wrap_reading(bug: Bug, real: Arc<dyn Fs>) -> Arc<dyn Fs> {
    if matches!(bug, Bug::ReadBackBlank | Bug::ReadBackShort) { Arc::new(BrokenFs::new(bug, real)) } else { real }
}

/// Wraps the file system of a restore, if the bug affects it.
pub(crate) fn restore_files(bug: Option<Bug>, real: Arc<dyn Fs>) -> Arc<dyn Fs> {
    if bug == Some(Bug::RestoreNotMarked) { Arc::new(BrokenFs::new(Bug::RestoreNotMarked, real)) } else { real }
}

#[derive(Debug)]
struct BrokenFs {
    bug: Bug,
    real: Arc<dyn Fs>,
    votes: Arc<Votes>,
    /// Whether this incarnation has read entries from the log.
    has_read_back: Arc<AtomicBool>,
}

impl BrokenFs {
    fn new(bug: Bug, real: Arc<dyn Fs>) -> Self {
        Self { bug, real, votes: Arc::default(), has_read_back: Arc::default() }
    }

    /// `RestoreNotMarked` gives the marker a name that no node looks for.
    fn real_path(&self, path: &Path) -> PathBuf {
        let is_renamed = self.bug == Bug::RestoreNotMarked && path.ends_with(RESTORE_MARKER);
        if is_renamed { path.with_extension("ignored") } else { path.to_owned() }
    }
}

#[async_trait]
impl Fs for BrokenFs {
    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.real.create_dir_all(dir).await
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let real = self.real.open(&self.real_path(path), mode).await?;
        let (path, fs, votes) = (path.to_owned(), self.real.clone(), self.votes.clone());
        let (syncs, is_vote, has_read_back) = (AtomicU64::new(0), AtomicBool::new(false), self.has_read_back.clone());
        Ok(Arc::new(BrokenFile { bug: self.bug, real, path, fs, votes, syncs, is_vote, has_read_back }))
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.real.list(dir).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.real.remove(&self.real_path(path)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.real.rename(from, to).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.real.sync_dir(dir).await
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.real.exists(path).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        self.real.free_bytes(path).await
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.real.lock_dir(dir).await
    }
}

#[derive(Debug)]
struct BrokenFile {
    bug: Bug,
    real: Arc<dyn File>,
    path: PathBuf,
    fs: Arc<dyn Fs>,
    votes: Arc<Votes>,
    syncs: AtomicU64,
    /// Whether the last write held only votes.
    is_vote: AtomicBool,
    has_read_back: Arc<AtomicBool>,
}

impl BrokenFile {
    /// Whether this is the last segment in use. Later ones are only preallocated.
    async fn is_last_segment(&self) -> io::Result<bool> {
        let (Some(dir), Some(number)) = (self.path.parent(), segment_number(&self.path)) else { return Ok(false) };
        for name in self.fs.list(dir).await? {
            let path = dir.join(name);
            if segment_number(&path).is_some_and(|other| other > number) {
                let file = self.fs.open(&path, OpenMode::Read).await?;
                let bytes = file.read_at(0, usize::try_from(file.len().await?).unwrap_or(usize::MAX)).await?;
                if inspect::frames(bytes).next().is_some_and(|frame| Some(frame.segment) == segment_number(&path)) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn segment_number(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.strip_suffix(SEGMENT_ENDING)?.parse().ok()
}

/// Zeroes the tail of the last segment, if the WAL was not closed cleanly.
fn without_end(bug: Bug, bytes: Bytes) -> Bytes {
    let frames: Vec<Frame> = inspect::frames(bytes.clone()).collect();
    let is_closed = frames.last().is_none_or(|last| last.kind != FrameKind::Data);
    let kept = match bug {
        Bug::TornTailTaken => frames.len().saturating_sub(1),
        Bug::SegmentReadInPart => frames.len() * 3 / 4,
        _ => return bytes,
    };
    match frames.get(kept.max(1)) {
        Some(first_lost) if !is_closed => {
            let mut read = bytes.to_vec();
            read[first_lost.offset..].fill(0);
            read.into()
        }
        _ => bytes,
    }
}

fn is_vote(bytes: &Bytes) -> bool {
    let is_vote = |frame: &Frame| frame.records.iter().all(|record| matches!(record.content, Content::Vote { .. }));
    inspect::frame(bytes).is_some_and(|frame| frame.kind == FrameKind::Data && is_vote(&frame))
}

#[async_trait]
impl File for BrokenFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let bytes = self.real.read_at(offset, len).await?;
        // Only WAL recovery reads from offset 0, because no entry is stored there.
        Ok(match self.bug {
            Bug::TornTailTaken | Bug::SegmentReadInPart if offset == 0 && self.is_last_segment().await? => {
                without_end(self.bug, bytes)
            }
            // The first read is for reapplying entries or, with a small cache, for replicating them to a follower.
            Bug::ReadBackBlank if offset > 0 && segment_number(&self.path).is_some() => {
                if self.has_read_back.swap(true, Ordering::Relaxed) { bytes } else { with_blank_end(&bytes) }
            }
            Bug::ReadBackShort if offset > 0 && segment_number(&self.path).is_some() => bytes.slice(..bytes.len() / 2),
            _ => bytes,
        })
    }

    async fn write_at(&self, offset: u64, bytes: Bytes) -> io::Result<()> {
        let bytes = if self.bug == Bug::VotesLost { self.votes.without_new_ones(bytes) } else { bytes };
        self.is_vote.store(is_vote(&bytes), Ordering::Relaxed);
        self.real.write_at(offset, bytes).await
    }

    async fn sync_data(&self) -> io::Result<()> {
        let number = self.syncs.fetch_add(1, Ordering::Relaxed);
        if self.bug == Bug::SyncsSkipped && !number.is_multiple_of(SYNCS_SKIPPED) {
            return Ok(());
        }
        if self.bug == Bug::OneDiskLies {
            tokio::time::sleep(FAKE_SYNC_DELAY).await;
            return Ok(());
        }
        if self.bug == Bug::SyncsLate {
            let real = self.real.clone();
            tokio::spawn(async move { real.sync_data().await });
            return Ok(());
        }
        if self.bug == Bug::VoteBehindLog && self.is_vote.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.real.sync_data().await
    }

    async fn len(&self) -> io::Result<u64> {
        self.real.len().await
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.real.set_len(len).await
    }
}
