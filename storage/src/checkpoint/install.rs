//! Checkpoint installation: builds a new generation frame by frame, and switches to it atomically when it is complete.
//!
//! It verifies that positions are dense and that no journal has a gap between two writes. It does not check for missing first or
//! last writes, which would need memory per journal. Readers detect those, as they do on the sender.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, JournalId, Position, SequenceNumber, ShardState, StoredWrite};
use tokio::sync::OwnedSemaphorePermit;

use super::frame::{FrameKind, Link};
use super::record::Record;
use crate::blocking::BlockingExt;
use crate::engine::{EngineError, IoPriority, Keyspace, RunRow};
use crate::entry::EntryId;
use crate::keys::meta::{self, Membership, Meta};
use crate::keys::{Family, block, chunk};
use crate::store::{
    Generation, Inner, InstallLock, ShardStore, StoreError, TimeIndex, chunk_rows, drop_other_generations, make_current,
    unbuilt_after_install,
};

/// Lower bound on the size of one ingested run.
const RUN_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Upper bound on the size of one ingested run, which is buffered in memory.
const RUN_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Target number of runs per checkpoint, within those bounds. Each run remains one SST however few keys it has. fjall's cost is
/// quadratic in the SST count for adding one, and cubic for picking a compaction.
const RUNS: u64 = 1024;
/// Row limit of a run. In memory, a small row takes several times its encoded size.
const RUN_ROWS_MAX: usize = 512 * 1024;

/// Why a checkpoint was not installed. The state store is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The stream is not a complete, intact checkpoint of this shard. Drop this installation and request another checkpoint.
    #[error("checkpoint rejected: {reason}")]
    Refused {
        /// What is wrong with it.
        reason: String,
    },
    /// Not enough disk space for the checkpoint and the current generation, which is kept until the installation completes.
    #[error(
        "not enough disk space for a checkpoint of {bytes} bytes in addition to the current state: {free_bytes} bytes are free"
    )]
    NoSpace {
        /// The size of the checkpoint, or of its next run.
        bytes: u64,
        /// The bytes available for writing.
        free_bytes: u64,
    },
    /// The state store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl CheckpointError {
    /// Reports a store error to the store, which stops on an engine failure.
    fn report_to(self, inner: &Inner) -> Self {
        match self {
            Self::Store(error) => Self::Store(inner.record_error(error)),
            refused => refused,
        }
    }
}

impl From<DecodeError> for CheckpointError {
    fn from(error: DecodeError) -> Self {
        Self::Refused { reason: error.to_string() }
    }
}

pub(crate) fn refused(reason: impl Into<String>) -> CheckpointError {
    CheckpointError::Refused { reason: reason.into() }
}

/// A checkpoint installation in progress. Its partial data is discarded if it fails or is dropped.
pub struct CheckpointInstall {
    inner: Arc<Inner>,
    /// `None` after an error or a canceled call.
    builder: Option<Builder>,
}

/// A fully installed, durable checkpoint that is not yet the current generation.
pub struct CompleteCheckpoint {
    next: NextGeneration,
    pub(crate) keyspace: Arc<dyn Keyspace>,
    pub(crate) meta: Meta,
    pub(crate) times: TimeIndex,
}

/// A generation under construction, with the install lock. It moves with the job that works on it. Once it is dropped, the flush
/// task deletes the generation unless it has become current.
struct NextGeneration {
    install_lock: InstallLock,
    generation: Generation,
}

impl CompleteCheckpoint {
    pub(crate) fn generation(&self) -> Generation {
        self.next.generation
    }

    /// The last applied entry that it includes.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.meta.applied
    }

    /// The membership in effect at that entry.
    #[must_use]
    pub fn membership(&self) -> Option<&Membership> {
        self.meta.membership.as_ref()
    }
}

impl ShardStore {
    /// Starts installing a checkpoint as a new generation. `bytes` is its size on the sender, or 0 if unknown.
    ///
    /// # Errors
    /// [`StoreError::TooMany`] if another installation is in progress; [`CheckpointError::NoSpace`]; [`StoreError::Broken`].
    pub async fn begin_install(&self, bytes: u64) -> Result<CheckpointInstall, CheckpointError> {
        let inner = Arc::clone(&self.inner);
        let install_lock = InstallLock::take(&inner)?;
        let flush_lock = inner.flush_lock().await;
        // After a failed switch, the next generation may already be the current one.
        inner.check()?;
        let current = Generation { shard: inner.shard, number: inner.state().generation };
        let generation = Generation { number: current.number + 1, ..current };
        let next = NextGeneration { install_lock, generation };
        let opened = inner.blocking.run(move || {
            let _flush_lock = flush_lock;
            drop_other_generations(&*next.install_lock.inner.engine, current)?;
            check_free_space(&next.install_lock.inner, bytes)?;
            let keyspace = next.install_lock.inner.engine.open(&generation.keyspace_name()).map_err(StoreError::from)?;
            Ok::<_, CheckpointError>(Builder::new(next, keyspace, CheckpointInstall::run_bytes(bytes)))
        });
        let builder = Some(opened.await.map_err(|error| error.report_to(&inner))?);
        Ok(CheckpointInstall { inner, builder })
    }

    /// Atomically and durably makes an installed checkpoint the shard's state, and drops the previous generation.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if it is not newer than the applied state. Any other error stops the node.
    pub async fn switch(&self, complete: CompleteCheckpoint) -> Result<Option<EntryId>, CheckpointError> {
        let locks = self.inner.lock_apply_and_flush().await;
        let meta = complete.meta.clone();
        let installed = meta.applied;
        if installed.map(|entry| entry.index) <= self.applied().map(|entry| entry.index) {
            return Err(refused("it is not newer than the applied state"));
        }
        self.switch_locked(locks, Arc::new(complete), meta).await?;
        Ok(installed)
    }

    /// Switches to the checkpoint's generation, which is flushed up to `meta`. Takes the apply and flush locks from the caller.
    pub(crate) async fn switch_locked(
        &self,
        locks: (OwnedSemaphorePermit, OwnedSemaphorePermit),
        complete: Arc<CompleteCheckpoint>,
        meta: Meta,
    ) -> Result<(), StoreError> {
        let inner = Arc::clone(&self.inner);
        // A single job, so that the on-disk and in-memory generations cannot diverge if the caller is canceled.
        let switched = self.inner.blocking.run(move || {
            let (_locks, complete) = (locks, complete);
            let generation = complete.generation();
            let switched = make_current(&*inner.engine, generation)
                .and_then(|()| inner.replace(Arc::clone(&complete.keyspace), generation.number, meta))
                .and_then(|()| drop_other_generations(&*inner.engine, generation));
            // Fail the store before releasing the install lock. The current generation is now unknown, so none may be deleted.
            switched.map_err(|error| inner.fail(error))
        });
        switched.await?;
        self.refresh_subscriptions().await
    }
}

impl CheckpointInstall {
    /// The bytes buffered per ingested run for a checkpoint of the given size. One call of `write` may write that much.
    #[must_use]
    pub fn run_bytes(checkpoint_bytes: u64) -> usize {
        (checkpoint_bytes / RUNS).clamp(RUN_BYTES_MIN, RUN_BYTES_MAX) as usize
    }

    /// Writes the next frame.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if the frame is out of order or corrupt. Any error ends the installation.
    pub async fn write(&mut self, frame: Bytes) -> Result<(), CheckpointError> {
        let mut builder = self.builder.take().ok_or_else(|| refused("the installation has already failed"))?;
        let written = self.inner.blocking.run_in_background(move || {
            builder.add(&frame)?;
            Ok::<_, CheckpointError>(builder)
        });
        self.builder = Some(written.await.map_err(|error| error.report_to(&self.inner))?);
        Ok(())
    }

    /// Completes the installation. All data is durable on return.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if the last frame is missing.
    pub async fn finish(mut self) -> Result<CompleteCheckpoint, CheckpointError> {
        let builder = self.builder.take().ok_or_else(|| refused("the installation has already failed"))?;
        self.inner.blocking.run_in_background(move || builder.finish()).await.map_err(|error| error.report_to(&self.inner))
    }
}

pub(crate) fn check_free_space(inner: &Inner, bytes: u64) -> Result<(), CheckpointError> {
    let free_bytes = inner.engine.free_bytes().map_err(StoreError::from)?;
    if free_bytes < bytes.saturating_add(inner.settings.install_free_bytes_min) {
        return Err(CheckpointError::NoSpace { bytes, free_bytes });
    }
    Ok(())
}

/// Converts records into the rows of a new keyspace.
struct Builder {
    next: NextGeneration,
    keyspace: Arc<dyn Keyspace>,
    link: Link,
    records: u64,
    is_ended: bool,
    meta: Option<Meta>,
    /// Writes of one journal that do not fill a chunk yet.
    writes: Vec<StoredWrite>,
    /// Journals with a gap, and the sequence number at which their last gap ends. A permanent deletion leaves a gap if it drops
    /// unflushed writes while earlier ones still await GC. A removal record must then follow.
    gaps: BTreeMap<JournalId, SequenceNumber>,
    rows: Vec<RunRow>,
    rows_bytes: usize,
    run_bytes: usize,
    last_key: Option<Bytes>,
    next_position: Position,
    times: TimeIndex,
}

impl Builder {
    fn new(next: NextGeneration, keyspace: Arc<dyn Keyspace>, run_bytes: usize) -> Self {
        Self {
            next,
            keyspace,
            link: Link::default(),
            records: 0,
            is_ended: false,
            meta: None,
            writes: Vec::new(),
            gaps: BTreeMap::new(),
            rows: Vec::new(),
            rows_bytes: 0,
            run_bytes,
            last_key: None,
            next_position: ShardState::default().next_position,
            times: TimeIndex::default(),
        }
    }

    fn add(&mut self, frame: &Bytes) -> Result<(), CheckpointError> {
        if self.is_ended {
            return Err(refused("a frame follows the last frame"));
        }
        let is_first = self.link.is_first();
        let (kind, mut body) = self.link.open(frame).map_err(|reason| refused(format!("a frame is {reason}")))?;
        if kind == FrameKind::End {
            return self.end(&body, is_first);
        }
        while body.has_remaining() {
            let record = Record::decode(&mut body)?;
            self.records += 1;
            if (self.records == 1) != matches!(record, Record::Opening { .. }) {
                return Err(refused("it does not start with exactly one opening record"));
            }
            self.add_record(record)?;
        }
        Ok(())
    }

    fn end(&mut self, body: &[u8], is_first: bool) -> Result<(), CheckpointError> {
        let records: [u8; 8] = body.try_into().map_err(|_| refused("its last frame is malformed"))?;
        if is_first || u64::from_be_bytes(records) != self.records {
            return Err(refused("records are missing"));
        }
        self.is_ended = true;
        Ok(())
    }

    fn add_record(&mut self, record: Record) -> Result<(), CheckpointError> {
        match record {
            Record::Opening { shard } if shard != self.next.install_lock.inner.shard => {
                Err(refused(format!("it belongs to shard {shard}")))
            }
            Record::Opening { .. } => Ok(()),
            Record::Meta(found) => {
                self.meta = Some(found);
                Ok(())
            }
            Record::Write(write) => self.add_write(write),
            other => {
                self.end_chunks()?;
                self.check_positions(&other)?;
                if let Record::Removal(journal, removed_to) = &other
                    && self.gaps.get(journal).is_some_and(|gap_end| gap_end <= removed_to)
                {
                    self.gaps.remove(journal);
                }
                let (key, value) = other.into_row().expect("all others were handled above");
                self.add_row(key, Some(value))
            }
        }
    }

    fn check_positions(&mut self, record: &Record) -> Result<(), CheckpointError> {
        let Record::Positions(writes) = record else { return Ok(()) };
        if writes.first().is_none_or(|first| first.position != self.next_position) {
            return Err(refused("its positions have a gap"));
        }
        self.next_position = writes[writes.len() - 1].end();
        Ok(())
    }

    fn add_write(&mut self, write: StoredWrite) -> Result<(), CheckpointError> {
        if let Some(before) = self.writes.last() {
            let is_same = before.journal == write.journal;
            if is_same && (write.previous < before.last || write.position.0 < before.position.0 + u64::from(before.count)) {
                return Err(refused(format!("a write of journal {} is out of order", write.journal)));
            }
            if is_same && write.previous > before.last {
                self.gaps.insert(write.journal, write.previous);
            }
            // A chunk holds contiguous writes of one journal.
            if !is_same || write.previous > before.last {
                self.end_chunks()?;
            }
        }
        if self.meta.as_ref().is_none_or(|meta| write.position.0 + u64::from(write.count) > meta.shard.next_position.0) {
            return Err(refused(format!("a write of journal {} is beyond its last position", write.journal)));
        }
        self.times.add(&write)?;
        self.writes.push(write);
        // A chunk is full once the next write does not fit, so at most one chunk and one write are buffered.
        let full_len = chunk::split(&self.writes).next().map_or(0, <[StoredWrite]>::len);
        if full_len < self.writes.len() {
            let rest = self.writes.split_off(full_len);
            let writes = std::mem::replace(&mut self.writes, rest);
            self.add_chunks(&writes)?;
        }
        Ok(())
    }

    fn end_chunks(&mut self) -> Result<(), CheckpointError> {
        let writes = std::mem::take(&mut self.writes);
        self.add_chunks(&writes)
    }

    fn add_chunks(&mut self, writes: &[StoredWrite]) -> Result<(), CheckpointError> {
        chunk_rows(writes).try_for_each(|(key, value)| self.add_row(key, value))
    }

    fn add_row(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), CheckpointError> {
        if self.last_key.as_ref().is_some_and(|last| *last >= key) {
            return Err(refused("its records are out of order"));
        }
        self.last_key = Some(key.clone());
        self.rows_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.rows.push((key, value));
        if self.rows_bytes >= self.run_bytes || self.rows.len() >= RUN_ROWS_MAX {
            self.ingest()?;
        }
        Ok(())
    }

    fn ingest(&mut self) -> Result<(), CheckpointError> {
        check_free_space(&self.next.install_lock.inner, std::mem::take(&mut self.rows_bytes) as u64)?;
        let rows = std::mem::take(&mut self.rows);
        self.keyspace.ingest_with(IoPriority::Low, &mut rows.into_iter()).map_err(|error| self.ingest_error(error))
    }

    /// Concurrent installations can each pass the space check and fill the disk together. That affects only their own
    /// generations, so it is not a store failure.
    fn ingest_error(&self, error: EngineError) -> CheckpointError {
        match check_free_space(&self.next.install_lock.inner, 0) {
            Err(no_space @ CheckpointError::NoSpace { .. }) => no_space,
            _ => StoreError::from(error).into(),
        }
    }

    fn finish(mut self) -> Result<CompleteCheckpoint, CheckpointError> {
        if !self.is_ended {
            return Err(refused("its last frame is missing"));
        }
        self.end_chunks()?;
        if let Some(journal) = self.gaps.keys().next() {
            return Err(refused(format!("a write of journal {journal} is missing")));
        }
        let time_index_at = self.rows.partition_point(|(key, _)| key[..] < Family::Time.start()[..]);
        self.rows.splice(time_index_at..time_index_at, self.times.rows_up_to(self.next_position));
        self.times.flushed_end = self.next_position;
        self.ingest()?;
        let meta = self.meta.take().ok_or_else(|| refused("it has no shard metadata"))?;
        if self.next_position != meta.shard.next_position {
            return Err(refused("its positions end early"));
        }
        // Written last: a keyspace without this row counts as empty.
        let unbuilt = unbuilt_after_install(&meta.shard).as_ref().map(block::unbuilt_row);
        let rows = std::iter::once((meta::key(), meta::encode(&meta))).chain(unbuilt);
        self.keyspace.ingest(&mut rows.map(|(key, value)| (key, Some(value)))).map_err(|error| self.ingest_error(error))?;
        Ok(CompleteCheckpoint { next: self.next, keyspace: self.keyspace, meta, times: self.times })
    }
}

#[cfg(test)]
mod tests {
    use crate::checkpoint::tests::{empty_store, frames};
    use crate::store::tests::harness::{Backend, Harness, check, event, populated, small};

    #[tokio::test]
    async fn large_checkpoint_is_ingested_in_larger_runs() {
        let (_engine, store) = empty_store().await;
        for (announced_gib, run_mib) in [(0, 16), (16, 16), (50, 50), (300, 128)] {
            let install = store.begin_install(announced_gib << 30).await.expect("begins");
            assert_eq!(install.builder.as_ref().map(|builder| builder.run_bytes), Some(run_mib << 20));
        }
    }

    #[tokio::test]
    async fn checkpoint_of_many_runs_installs_with_bounded_buffering() {
        const RUN_BYTES: usize = 500;
        let harness = populated(Backend::memory(), small(4_000)).await;
        let (_engine, store) = empty_store().await;
        let mut install = store.begin_install(0).await.expect("begins");
        install.builder.as_mut().expect("it is idle").run_bytes = RUN_BYTES;
        for frame in frames(&harness.store().checkpoint().await.expect("is created")).await {
            install.write(frame).await.expect("is the next frame");
            assert!(install.builder.as_ref().is_some_and(|builder| builder.rows_bytes < RUN_BYTES));
        }
        store.switch(install.finish().await.expect("is complete")).await.expect("switches");
        check(&store, &harness.model).await;
    }

    #[tokio::test]
    async fn at_most_one_large_write_is_buffered() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for number in 1..=8 {
            let mut large = event(number, &[]);
            large.payload.bytes = vec![7; 600_000].into();
            harness.write("a", &[large]).await;
        }
        let (_engine, store) = empty_store().await;
        let mut install = store.begin_install(0).await.expect("begins");
        for frame in frames(&harness.store().checkpoint().await.expect("is created")).await {
            install.write(frame).await.expect("is the next frame");
            let buffered = install.builder.as_ref().map_or(0, |builder| builder.writes.len());
            assert!(buffered <= 1, "{buffered} writes are buffered");
        }
    }
}
