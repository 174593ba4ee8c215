//! Offline restore: builds the data directory of a new single-node cluster from the checkpoints and log entries of an old one.
//!
//! [`Restore`] takes each shard's checkpoint frames and then its entries, from any source. [`Salvage`] is the source that reads the
//! directories of surviving nodes. Entries go straight to the state store: an interrupted restore starts again, so it needs no WAL.
//!
//! Invariants
//! - Only an empty directory is written to, and it does not start as a node until [`Restore::finish`] has succeeded.
//! - The cluster id is new, so one id names one history, and nodes and clients of the old cluster are rejected.
//! - A restored shard equals its source, apart from the membership and one claim per journal, which fences the old writers.
//! - Memory is bounded by the memtables and caches, whatever the number of events and journals.

mod error;
mod read_only_fs;
mod salvage;
mod shard;
mod target;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{JournalSummary, NodeId, PersistenceId, Position, ShardId, Timestamp, WriterId};
use cairn_raft::{Identity, NodeInfo};
use cairn_storage::blocking::BlockingExt;
use cairn_storage::fs::DirLock;
use cairn_storage::log::{Log, LogSettings};
use cairn_storage::{EntryId, ShardStore, StoreSettings};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use uuid::Uuid;

pub use error::RestoreError;
pub use salvage::{Salvage, SalvageStep, ShardPlan};

use crate::consume;
use crate::core::components::Components;
use crate::data_dir::engine::wait_for_predecessor;
use crate::data_dir::{cluster_name, identity, log_dir, owner, restore_marker, store_dir};
use crate::settings::{Problem, Settings};
use shard::ShardRestore;

/// The most journals that are read, and claimed, in one step.
const PAGE_JOURNALS: usize = 4096;

/// The cluster that is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Source {
    /// Its cluster id.
    pub cluster_id: Uuid,
    /// Its shard count.
    pub shards: u16,
    /// A time that is known to have passed, such as that of an earlier restore. The restore is dated later, whatever the clock says.
    pub passed: Timestamp,
}

impl Source {
    /// Describes a cluster.
    #[must_use]
    pub fn new(cluster_id: Uuid, shards: u16) -> Self {
        Self { cluster_id, shards, passed: Timestamp(0) }
    }
}

/// A finished restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The cluster that was restored.
    pub source: Source,
    /// The settings to start the node with. They have the new cluster id and the source's shard count.
    pub settings: Settings,
    /// The shards, in id order.
    pub shards: Vec<RestoredShard>,
    /// The consumer groups, which start paused.
    pub groups: Vec<PersistenceId>,
}

/// What a restored shard holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredShard {
    /// The last entry of the source.
    pub applied: Option<EntryId>,
    /// The position of the newest event, or 0 if there is none.
    pub position: Position,
    /// Offsets of the source are valid up to this position. It is below `position` if entries were not known to be committed.
    pub fork: Position,
    /// The number of journals.
    pub journals: u64,
}

/// A restore in progress. After an error, drop or [abandon](Self::abandon) it.
pub struct Restore {
    source: Source,
    settings: Settings,
    components: Components,
    dir: PathBuf,
    instance_id: Uuid,
    wal_id: Uuid,
    shards: Vec<ShardRestore>,
    log: Log,
    _lock: Arc<dyn DirLock>,
}

impl Restore {
    /// Starts a restore into the data directory of `settings`, which describe the node that will run on it. Its addresses become
    /// permanent. `cluster.id` and `cluster.shards` are replaced: the id is made of the time and the seed of `components`.
    ///
    /// # Errors
    /// If the settings are invalid, or the directory is not empty or cannot be written.
    pub async fn begin(settings: &Settings, components: &Components, source: Source) -> Result<Self, RestoreError> {
        let mut random = StdRng::from_seed(components.seed);
        let mut uuid = || uuid::Builder::from_random_bytes(random.random()).into_uuid();
        let (instance_id, wal_id) = (uuid(), uuid());
        let cluster_id = consume::restored_cluster_id(source.cluster_id, source.passed, components.clock.now(), &mut random);
        let settings = node_settings(settings, components, Source { cluster_id, ..source })?;
        let dir = components.data_dir(&settings);
        let lock = target::claim(&*components.fs, &dir).await?;

        Log::create(&*components.fs, &log_dir(&dir)).await?;
        let log_settings = LogSettings {
            segment_bytes: settings.storage.segment_bytes,
            shards_max: source.shards,
            salt: random.next_u64(),
            read_fs: Some(Arc::clone(&components.fs)),
            dir_lock: Some(Arc::clone(&lock)),
            ..LogSettings::default()
        };
        let unusable = RestoreError::of_dir(&dir);
        let opening = Log::open(Arc::clone(&components.log_fs), log_dir(&dir), log_settings);
        let (log, writer, _) = components.log_runner.open(Box::pin(opening)).map_err(&unusable)?.await?;
        components.log_runner.run(writer).map_err(unusable)?;
        // A used WAL without an identity is refused, even if the marker is deleted.
        cairn_raft::restore::save_vote(&log.shard(ShardId(0)), 0, NodeId(settings.node.id)).await?;

        let engine = components.open_engine(&settings, &dir).await?;
        let store_settings = StoreSettings {
            memtable_bytes_max: settings.store_memory().memtable_bytes,
            cached_heads_max: settings.store_memory().heads_max,
            hash_seed: random.next_u64(),
            state_machine: Arc::clone(&components.state_machine),
            ..StoreSettings::default()
        };
        let mut shards = Vec::new();
        for shard in (0..source.shards).map(ShardId) {
            let (engine, blocking) = (Arc::clone(&engine), Arc::clone(&components.blocking));
            let store = ShardStore::open(engine, shard, blocking, None, store_settings.clone()).await?;
            store.limit_head_cache(settings.store_memory().head_cache_bytes.unwrap_or(usize::MAX));
            // An injected engine may keep its data outside the directory.
            if store.applied().is_some() {
                return Err(RestoreError::NotEmpty { dir, found: "a state store".to_owned() });
            }
            shards.push(ShardRestore::new(store));
        }
        Ok(Self { source, settings, components: components.clone(), dir, instance_id, wal_id, shards, log, _lock: lock })
    }

    /// The time in the new cluster's id, which is the generation of the events that the cluster writes.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        consume::restored_at(self.settings.cluster.id)
    }

    /// Starts a shard's checkpoint, which replaces what the shard holds. `bytes` is its estimated size, or 0 if that is unknown.
    ///
    /// # Errors
    /// If the disk is too small or fails.
    pub async fn begin_checkpoint(&mut self, shard: ShardId, bytes: u64) -> Result<(), RestoreError> {
        self.shard(shard)?.begin_checkpoint(bytes).await
    }

    /// Installs the next frame of a shard's checkpoint.
    ///
    /// # Errors
    /// If the frame is corrupt or out of order, or the disk fails.
    pub async fn write_frame(&mut self, shard: ShardId, frame: Bytes) -> Result<(), RestoreError> {
        self.shard(shard)?.write_frame(frame).await
    }

    /// Completes a shard's checkpoint, and returns its last entry.
    ///
    /// # Errors
    /// If the checkpoint is incomplete or not newer than the shard, or the disk fails.
    pub async fn finish_checkpoint(&mut self, shard: ShardId) -> Result<Option<EntryId>, RestoreError> {
        self.shard(shard)?.finish_checkpoint().await
    }

    /// Applies a shard's next log entry. `record` is its payload as stored in the WAL. An entry that the shard already includes is
    /// skipped.
    ///
    /// # Errors
    /// If an earlier entry is missing, the record is malformed, or the disk fails.
    pub async fn apply(&mut self, shard: ShardId, id: EntryId, record: Bytes) -> Result<(), RestoreError> {
        self.shard(shard)?.apply(id, &record).await
    }

    /// The last entry that a shard includes.
    #[must_use]
    pub fn applied(&self, shard: ShardId) -> Option<EntryId> {
        self.shards.get(usize::from(shard.0))?.applied()
    }

    /// Checks that a shard is at exactly the entry `index`, and has the state hash that the source had there.
    ///
    /// # Errors
    /// [`RestoreError::Damaged`] if it does not.
    pub fn check_state(&self, shard: ShardId, index: u64, state_hash: u128) -> Result<(), RestoreError> {
        self.shards.get(usize::from(shard.0)).ok_or_else(|| no_such_shard(shard))?.check_state(index, state_hash)
    }

    /// The next page of a shard's journals, in the order of their ids. It is empty after the last.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn journals(&self, shard: ShardId, after: Option<&PersistenceId>) -> Result<Vec<JournalSummary>, RestoreError> {
        Ok(self.store(shard)?.list_journals("", after, PAGE_JOURNALS).await?.journals)
    }

    /// Fences the old writers, makes this node the only voter, and makes the directory a node's. Everything is durable and closed on
    /// return.
    ///
    /// # Errors
    /// If a shard has received nothing or only part of a checkpoint, or the disk fails.
    pub async fn finish(self) -> Result<Restored, RestoreError> {
        self.finish_with_progress(|_| {}).await
    }

    /// Like [`Self::finish`], and reports the number of journals fenced so far.
    ///
    /// # Errors
    /// As for [`Self::finish`].
    pub async fn finish_with_progress(mut self, mut progress: impl FnMut(u64)) -> Result<Restored, RestoreError> {
        let node = NodeInfo {
            node_id: NodeId(self.settings.node.id),
            peer_address: self.settings.peer_address().to_owned(),
            client_address: self.settings.client_address().to_owned(),
            instance_id: self.instance_id,
        };
        let writer = WriterId::new(format!("restore-{}", self.settings.cluster.id)).expect("a UUID is short");
        let (mut shards, mut fenced, mut groups) = (Vec::new(), 0, Vec::new());
        for ShardRestore { store, .. } in &self.shards {
            let exists = |name: &PersistenceId| store.record(name).is_some_and(|stored| !consume::is_deleted(&stored));
            groups.extend(store.record_keys().into_iter().filter(exists));
        }
        groups.sort();
        // Each shard is dropped when it is finished, which frees its caches.
        for shard in std::mem::take(&mut self.shards) {
            let count = |journals| {
                fenced += journals;
                progress(fenced);
            };
            shards
                .push(shard.finish(&self.log, &node, self.source.cluster_id, &writer, self.components.clock.now(), count).await?);
        }
        self.log.shutdown().await?;
        wait_until_store_is_closed(&self.components, &self.dir).await;
        let fs = &*self.components.fs;
        let identity = Identity { cluster_id: self.settings.cluster.id, node_id: node.node_id, instance_id: self.instance_id };
        owner::write(fs, &self.dir, identity, self.wal_id).await.map_err(RestoreError::of_dir(&self.dir))?;
        cluster_name::write(fs, &self.dir, &self.settings.discovery).await.map_err(RestoreError::of_dir(&self.dir))?;
        identity::write(fs, &self.dir, &identity::Record { identity, shards: self.source.shards }).await?;
        restore_marker::remove(fs, &self.dir).await.map_err(RestoreError::of_dir(&self.dir))?;
        Ok(Restored { source: self.source, settings: self.settings, shards, groups })
    }

    /// Closes all files, so that the directory can be deleted. It stays marked as incomplete.
    pub async fn abandon(mut self) {
        self.shards.clear();
        // The files are of no further use, so neither is an error in closing them.
        drop(self.log.shutdown().await);
        wait_until_store_is_closed(&self.components, &self.dir).await;
    }

    fn store(&self, shard: ShardId) -> Result<&ShardStore, RestoreError> {
        Ok(&self.shards.get(usize::from(shard.0)).ok_or_else(|| no_such_shard(shard))?.store)
    }

    fn shard(&mut self, shard: ShardId) -> Result<&mut ShardRestore, RestoreError> {
        self.shards.get_mut(usize::from(shard.0)).ok_or_else(|| no_such_shard(shard))
    }
}

fn no_such_shard(shard: ShardId) -> RestoreError {
    RestoreError::Damaged { shard, reason: "the cluster has no such shard".to_owned() }
}

/// The validated settings of the only node of the cluster `restored`.
fn node_settings(given: &Settings, components: &Components, restored: Source) -> Result<Settings, RestoreError> {
    let mut settings = given.clone();
    settings.apply_advertise_host();
    (settings.cluster.id, settings.cluster.shards) = (restored.cluster_id, Some(restored.shards));
    // None of these affects a node that is already a member, but one of them is required.
    settings.cluster.join |= settings.cluster.founders.is_empty() && !settings.discovery.is_enabled();
    let mut problems = settings.validate();
    problems.extend(components.problem_with(&settings));
    for (key, address) in [("listen.client", settings.client_address()), ("listen.peer", settings.peer_address())] {
        if address.ends_with(":0") {
            let reason = format!("{address} needs a fixed port, because a restore records the node's addresses");
            problems.push(Problem { key: key.to_owned(), beside: None, reason });
        }
    }
    if problems.is_empty() { Ok(settings) } else { Err(RestoreError::Settings { problems }) }
}

/// Waits for the background work of dropped state stores, which holds the engine's files until its current step ends.
async fn wait_until_store_is_closed(components: &Components, dir: &Path) {
    if components.log_fs.is_persistent() == Some(true) {
        let dir = store_dir(dir);
        components.blocking.run(move || wait_for_predecessor(&dir)).await;
    }
}
