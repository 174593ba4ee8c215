//! Recovery from a lost majority: feeds a [`Restore`] from the data directories of stopped nodes.
//!
//! Each shard comes from the survivor with the greatest last log id, as in an election, and includes that whole log. The tail may
//! not be committed, but any of it may have been acknowledged, because the commit index is saved lazily.
//! A quarantined directory could not stand in an election, so it is the last resort.
//!
//! Invariants
//! - A survivor's files are only read. The engine has no read-only mode, so it opens a temporary copy of the state store.
//! - The survivors stay locked, so none of them starts meanwhile.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::{NodeId, ShardId};
use cairn_storage::blocking::BlockingExt;
use cairn_storage::fs::{DirLock, Fs};
use cairn_storage::log::{Log, LogError, LogSettings, LogWriter};
use cairn_storage::{CheckpointCursor, Engine, EntryId, ShardStore, StoreSettings};

use super::read_only_fs::ReadOnlyFs;
use super::{Restore, RestoreError, Source, wait_until_store_is_closed};
use crate::core::components::Components;
use crate::data_dir::owner::Marks;
use crate::data_dir::{identity, log_dir, quarantine, restore_marker, store_dir};
use crate::error::{IdentityError, StartError};

/// The temporary directory, inside the new data directory, for the copy of a survivor's state store.
const COPY_DIR: &str = "survivor";
/// Payload bytes per read of a log.
const READ_BYTES: usize = 4 * 1024 * 1024;

/// The stopped survivors of one cluster. They must be directories of the real file system.
pub struct Salvage {
    source: Source,
    survivors: Vec<Survivor>,
    plan: Vec<ShardPlan>,
}

/// Where a shard is restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardPlan {
    /// The shard.
    pub shard: ShardId,
    /// The data directory with the most recent log. It is a quarantined one only if no other has anything of the shard.
    pub dir: PathBuf,
    /// The node that it belonged to.
    pub node_id: NodeId,
    /// The last entry of that log.
    pub last: EntryId,
    /// How many entries at its end are not known to be committed.
    pub uncommitted: u64,
}

/// What a salvage is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SalvageStep {
    /// Copying a survivor's state store.
    Copying {
        /// The survivor.
        node_id: NodeId,
    },
    /// Restoring a shard.
    Restoring {
        /// The shard.
        shard: ShardId,
        /// The bytes of frames and entries read since the last report.
        bytes: u64,
    },
}

struct Survivor {
    dir: PathBuf,
    source: Source,
    node_id: NodeId,
    is_quarantined: bool,
    log: Log,
    /// Never run. Dropping it would stop the log.
    _writer: LogWriter,
    _lock: Box<dyn DirLock>,
}

impl Salvage {
    /// Locks the directories, reads their WALs and chooses a source for each shard.
    ///
    /// # Errors
    /// If a directory is in use, corrupt or not a node's, if they are of different clusters, or if none has anything of a shard.
    pub async fn open(dirs: &[PathBuf], components: &Components) -> Result<Self, RestoreError> {
        let mut survivors: Vec<Survivor> = Vec::new();
        for dir in dirs {
            survivors.push(Survivor::open(dir, Arc::new(ReadOnlyFs(Arc::clone(&components.fs))), &survivors).await?);
        }
        let source = survivors.first().ok_or_else(|| refused(Path::new("nothing"), "name at least one data directory"))?.source;
        let plan = (0..source.shards).map(|shard| plan(ShardId(shard), &survivors)).collect::<Result<_, _>>()?;
        Ok(Self { source, survivors, plan })
    }

    /// The survivors' cluster.
    #[must_use]
    pub fn source(&self) -> Source {
        self.source
    }

    /// The source of each shard, in id order.
    #[must_use]
    pub fn plan(&self) -> &[ShardPlan] {
        &self.plan
    }

    /// The directories that are known to have lost acknowledged entries. They do not count toward a majority.
    pub fn quarantined(&self) -> impl Iterator<Item = &Path> {
        self.survivors.iter().filter(|survivor| survivor.is_quarantined).map(|survivor| survivor.dir.as_path())
    }

    /// Checks that a restore into `target` leaves the survivors unchanged. Call it before [`Restore::begin`]. Blocks.
    ///
    /// # Errors
    /// If `target` is inside a survivor.
    pub fn check_target(&self, target: &Path) -> Result<(), RestoreError> {
        let Some(target) = target.ancestors().find_map(|existing| existing.canonicalize().ok()) else { return Ok(()) };
        let contains = |dir: &Path| dir.canonicalize().is_ok_and(|dir| target.starts_with(dir));
        match self.survivors.iter().find(|found| contains(&found.dir) || contains(&store_dir(&found.dir))) {
            Some(found) => Err(refused(&found.dir, "it is only read, so restore into a directory outside it (--data-dir DIR)")),
            None => Ok(()),
        }
    }

    /// Feeds every shard into `restore`. Its disk needs space for one survivor's state store besides the result.
    ///
    /// # Errors
    /// If a survivor is corrupt, or the restore fails.
    pub async fn run(&self, restore: &mut Restore, mut progress: impl FnMut(SalvageStep)) -> Result<(), RestoreError> {
        let (components, copy) = (restore.components.clone(), restore.dir.join(COPY_DIR));
        for survivor in &self.survivors {
            let plans: Vec<_> = self.plan.iter().filter(|plan| plan.node_id == survivor.node_id).collect();
            if plans.is_empty() {
                continue;
            }
            progress(SalvageStep::Copying { node_id: survivor.node_id });
            let (from, to) = (store_dir(&survivor.dir), store_dir(&copy));
            components.fs.create_dir_all(&copy).await.map_err(RestoreError::of_dir(&copy))?;
            // Without a state store, a complete log is enough.
            let copied = components.blocking.run(move || if from.try_exists()? { copy_dir(&from, &to) } else { Ok(()) });
            copied.await.map_err(|error| refused(&survivor.dir, error))?;
            let engine = components.open_engine(&restore.settings, &copy).await.map_err(|error| survivor.damaged(error))?;
            for plan in plans {
                let mut progress = |bytes: usize| progress(SalvageStep::Restoring { shard: plan.shard, bytes: bytes as u64 });
                let fed = async {
                    survivor.feed_checkpoint(plan.shard, Arc::clone(&engine), restore, &mut progress).await?;
                    survivor.feed_log(plan, restore, &mut progress).await
                };
                fed.await.map_err(|error| match error {
                    RestoreError::Damaged { .. } => survivor.damaged(error),
                    other => other,
                })?;
            }
            drop(engine);
            wait_until_store_is_closed(&components, &copy).await;
            let dir = copy.clone();
            components.blocking.run(move || std::fs::remove_dir_all(dir)).await.map_err(RestoreError::of_dir(&copy))?;
        }
        Ok(())
    }
}

fn plan(shard: ShardId, survivors: &[Survivor]) -> Result<ShardPlan, RestoreError> {
    let plans = survivors.iter().filter_map(|survivor| {
        let state = survivor.log.shard(shard).state();
        let (last, committed) = (state.last?, state.committed.max(state.purged));
        let uncommitted = committed.map_or(last.index + 1, |committed| last.index.saturating_sub(committed.index));
        Some((survivor, ShardPlan { shard, dir: survivor.dir.clone(), node_id: survivor.node_id, last, uncommitted }))
    });
    let reason = "none of the directories has any of its data; restore from another node's directory, or from a backup";
    // Of equal logs, the first.
    let best = plans.min_by_key(|(survivor, plan)| (survivor.is_quarantined, std::cmp::Reverse(plan.last), plan.uncommitted));
    best.map(|(_, plan)| plan).ok_or_else(|| RestoreError::Damaged { shard, reason: reason.to_owned() })
}

impl Survivor {
    async fn open(dir: &Path, fs: Arc<dyn Fs>, others: &[Self]) -> Result<Self, RestoreError> {
        let damaged = |reason: String| RestoreError::SurvivorDamaged { dir: dir.to_owned(), reason };
        if restore_marker::exists(&*fs, dir).await.map_err(|error| refused(dir, error))? {
            return Err(RestoreError::Incomplete { dir: dir.to_owned() });
        }
        let record = match identity::read_record(&*fs, dir).await {
            Ok(record) => record.ok_or_else(|| refused(dir, "it has no identity file; name the data_dir of a node"))?,
            Err(error @ IdentityError::Corrupt { .. }) => return Err(damaged(error.to_string())),
            Err(error) => return Err(refused(dir, error)),
        };
        let (source, node_id) = (Source::new(record.identity.cluster_id, record.shards), record.identity.node_id);
        for other in others {
            let (name, describe) =
                (other.dir.display(), |of: Source| format!("cluster {} ({} shards)", of.cluster_id, of.shards));
            if other.source != source {
                let (this, that) = (describe(source), describe(other.source));
                return Err(refused(dir, format!("it belongs to {this}, but {name} to {that}; name the nodes of one cluster")));
            }
            if other.node_id == node_id {
                return Err(refused(dir, format!("it belongs to node {node_id}, as {name} does; name each node once")));
            }
        }
        let lock = fs.lock_dir(dir).await.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => refused(dir, "it is in use; stop its node first"),
            _ => refused(dir, error),
        })?;
        let marks = Marks::read(&*fs, dir).await;
        let own = marks.and_then(|marks| marks.check_not_foreign(&[record.identity.instance_id], Some(record.identity)));
        own.map_err(|error| refused(dir, error))?;
        let is_quarantined = match quarantine::check(&*fs, dir).await {
            Ok(()) => false,
            Err(StartError::Quarantined { .. }) => true,
            Err(error) => return Err(refused(dir, error)),
        };
        let settings = LogSettings { shards_max: source.shards, ..LogSettings::default() };
        let (log, writer, _) = Log::open(fs, log_dir(dir), settings).await.map_err(|error| match error {
            LogError::Corrupt { .. } => damaged(error.to_string()),
            _ => refused(dir, error),
        })?;
        Ok(Self { dir: dir.to_owned(), source, node_id, is_quarantined, log, _writer: writer, _lock: lock })
    }

    async fn feed_checkpoint(
        &self,
        shard: ShardId,
        engine: Arc<dyn Engine>,
        restore: &mut Restore,
        progress: &mut impl FnMut(usize),
    ) -> Result<(), RestoreError> {
        let blocking = Arc::clone(&restore.components.blocking);
        let opened =
            async { ShardStore::open(engine, shard, blocking, None, StoreSettings::default()).await?.checkpoint().await };
        let checkpoint = opened.await.map_err(|error| self.damaged(error))?;
        if checkpoint.applied().is_none() {
            return Ok(());
        }
        restore.begin_checkpoint(shard, checkpoint.disk_bytes()).await?;
        let read = async |cursor: Option<CheckpointCursor>| match cursor {
            Some(cursor) => checkpoint.read(cursor).await.map(Some).map_err(|error| self.damaged(error)),
            None => Ok(None),
        };
        let mut next = read(Some(CheckpointCursor::default())).await?;
        while let Some((frame, cursor)) = next {
            progress(frame.len());
            // Reading and installing cost about the same, and run on different threads.
            (next, ()) = futures::future::try_join(read(cursor), restore.write_frame(shard, frame)).await?;
        }
        restore.finish_checkpoint(shard).await.map(drop)
    }

    async fn feed_log(
        &self,
        plan: &ShardPlan,
        restore: &mut Restore,
        progress: &mut impl FnMut(usize),
    ) -> Result<(), RestoreError> {
        let (shard, log) = (plan.shard, self.log.shard(plan.shard));
        let applied = restore.applied(shard);
        let (mut next, end) = (applied.map_or(0, |applied| applied.index + 1), plan.last.index + 1);
        if next < log.first_index() {
            return Err(self.damaged(format!("the state store of shard {shard} is corrupt, missing or older than the WAL")));
        }
        // The node stopped after it installed a checkpoint, and before it dropped the log that conflicts with it.
        if applied.is_some_and(|applied| log.entry_id(applied.index) != Some(applied)) {
            return Ok(());
        }
        while next < end {
            for entry in log.read(next..end, READ_BYTES).await.map_err(|error| self.damaged(error))? {
                if entry.id.index >= end - plan.uncommitted {
                    restore.shard(shard)?.end_committed();
                }
                progress(entry.payload.len());
                next = entry.id.index + 1;
                restore.apply(shard, entry.id, entry.payload).await?;
            }
        }
        Ok(())
    }

    fn damaged(&self, reason: impl Display) -> RestoreError {
        RestoreError::SurvivorDamaged { dir: self.dir.clone(), reason: reason.to_string() }
    }
}

fn refused(dir: &Path, reason: impl Display) -> RestoreError {
    RestoreError::Survivor { dir: dir.to_owned(), reason: reason.to_string() }
}

/// Copies the contents without the permissions, because the source may be read-only. Blocks.
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    let in_context = |from: &Path, to: &Path, error: io::Error| {
        io::Error::new(error.kind(), format!("copy {} to {}: {error}", from.display(), to.display()))
    };
    let listed = std::fs::create_dir(to).and_then(|()| from.read_dir()?.collect::<io::Result<Vec<_>>>());
    for entry in listed.map_err(|error| in_context(from, to, error))? {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_file() {
            let copied = std::fs::File::open(&from).and_then(|mut file| io::copy(&mut file, &mut std::fs::File::create(&to)?));
            copied.map_err(|error| in_context(&from, &to, error))?;
        } else if entry.file_name() != crate::data_dir::LOST_AND_FOUND {
            copy_dir(&from, &to)?;
        }
    }
    Ok(())
}
