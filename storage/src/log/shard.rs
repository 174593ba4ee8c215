//! A shard's handle to the shared WAL.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;
use tokio::sync::watch;

use super::entry::{LogEntry, ShardLogState};
use super::error::LogError;
use super::index::Location;
use super::read;
use super::settings::VOTE_BYTES_MAX;
use super::state::{Handles, OnDurable, Operation, State};
use crate::EntryId;

/// The Raft log of one shard. Cheap to clone.
///
/// Each change takes effect in memory during the call, and is written to disk in call order. The returned futures only wait for
/// durability, so dropping one does not undo the change.
#[derive(Clone)]
pub struct ShardLog {
    shared: Arc<Handles>,
    shard: ShardId,
}

impl ShardLog {
    pub(super) fn new(shared: Arc<Handles>, shard: ShardId) -> Self {
        Self { shared, shard }
    }

    /// The shard.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The current in-memory state, including changes that are not yet durable.
    pub fn state(&self) -> ShardLogState {
        let mut state = self.shared.lock();
        let shard = state.shard(self.shard);
        ShardLogState {
            vote: shard.vote.clone(),
            committed: shard.committed,
            purged: shard.index.purged(),
            last: shard.index.last(),
        }
    }

    /// The first index in the log, or the next index if the log is empty.
    pub fn first_index(&self) -> u64 {
        self.shared.lock().shard(self.shard).index.first()
    }

    /// The number of segments in the whole WAL.
    pub fn segment_count(&self) -> usize {
        self.shared.lock().segments.len()
    }

    /// The number of entries of all shards. Each uses 32 bytes of memory.
    pub fn entry_count(&self) -> usize {
        self.shared.lock().shards.values().map(|shard| shard.index.len()).sum()
    }

    /// Calls `visit` with the index and payload length of each entry, in order. It runs under the WAL's lock, so it must be fast.
    pub fn for_each_length(&self, mut visit: impl FnMut(u64, usize)) {
        let mut state = self.shared.lock();
        let index = &state.shard(self.shard).index;
        index.iter(0..u64::MAX).for_each(|indexed| visit(indexed.id.index, indexed.payload_bytes()));
    }

    /// The first index from which all payloads are cached. Older entries are read from disk.
    pub fn in_memory_from(&self) -> u64 {
        self.shared.lock().shard(self.shard).index.cached_from()
    }

    /// Appends entries, which are readable immediately. `on_durable` runs on the writer's thread once they are synced, in call
    /// order across all shards. If they are rejected, it runs immediately with the error.
    pub fn append(&self, entries: Vec<LogEntry>, on_durable: OnDurable) {
        let mut state = self.shared.lock();
        match self.check_append(&mut state, &entries) {
            Ok(()) => {
                let serial = state.next_serial();
                let index = &mut state.shard(self.shard).index;
                for entry in &entries {
                    index.push(entry.id, Location::pending(serial), Some(entry.payload.clone()));
                }
                state.submit(Operation::Append { shard: self.shard, serial, entries }, on_durable);
                drop(state);
                self.shared.work.notify_one();
            }
            Err(error) => {
                drop(state);
                on_durable(Err(error));
            }
        }
    }

    fn check_append(&self, state: &mut State, entries: &[LogEntry]) -> Result<(), LogError> {
        state.check()?;
        let bytes_max = self.shared.settings.payload_bytes_max();
        let mut next = state.shard(self.shard).index.next();
        for entry in entries {
            let bytes = entry.payload.len();
            if bytes > bytes_max {
                return Err(LogError::EntryTooLarge { bytes, bytes_max });
            }
            if next.is_some_and(|next| next != entry.id.index) {
                return Err(self.misplaced(format!("entry {} is out of sequence: the next index is {next:?}", entry.id)));
            }
            next = Some(entry.id.index + 1);
        }
        Ok(())
    }

    /// Resolves when all earlier operations are durable.
    ///
    /// # Errors
    /// If the WAL has failed or stopped.
    pub fn synced(&self) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        // Truncating past the end is only a barrier.
        self.truncate_after(Some(u64::MAX))
    }

    /// Removes all entries after index `last_kept`, or all entries if it is `None`. Resolves when that is durable.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if it would remove purged or committed entries. Also fails if the WAL has failed or stopped.
    pub fn truncate_after(&self, last_kept: Option<u64>) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        self.submit(move |this, state| {
            let shard = state.shard(this.shard);
            let Some(last) = shard.index.last() else { return Ok(Operation::Barrier) };
            if last_kept.is_some_and(|kept| kept >= last.index) {
                return Ok(Operation::Barrier);
            }
            if let (Some(purged), Some(kept)) = (shard.index.purged(), last_kept)
                && kept < purged.index
            {
                return Err(this.misplaced(format!("cannot truncate after {kept}: already purged up to {purged}")));
            }
            let last_kept = last_kept.and_then(|kept| shard.index.id(kept));
            let lowest = last_kept.or(shard.index.purged());
            if let Some(committed) = shard.committed.filter(|committed| committed.index <= last.index)
                && lowest.is_none_or(|lowest| lowest.index < committed.index)
            {
                let text = format!("cannot truncate after {last_kept:?}: committed up to {committed}");
                return Err(this.misplaced(text));
            }
            shard.index.truncate(last_kept);
            shard.durable.lower(lowest.map(|id| id.index));
            Ok(Operation::Truncate { shard: this.shard, last_kept })
        })
    }

    /// Removes all entries up to `up_to`. If that is past the end, the log continues after it. Resolves when the purge is
    /// durable. Segments are freed afterward.
    ///
    /// # Errors
    /// If the WAL has failed or stopped.
    pub fn purge(&self, up_to: EntryId) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        self.submit(move |this, state| {
            let shard = state.shard(this.shard);
            if shard.index.purged().is_some_and(|purged| purged.index >= up_to.index) {
                return Ok(Operation::Barrier);
            }
            shard.index.purge(up_to);
            Ok(Operation::Purge { shard: this.shard, up_to })
        })
    }

    /// Saves the vote, and resolves when it is synced.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if it exceeds `VOTE_BYTES_MAX` bytes. Also fails if the WAL has failed or stopped.
    pub fn save_vote(&self, vote: Bytes) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        self.submit(move |this, state| {
            if vote.len() > VOTE_BYTES_MAX {
                return Err(this.misplaced(format!("a vote of {} bytes exceeds the limit of {VOTE_BYTES_MAX} bytes", vote.len())));
            }
            state.shard(this.shard).vote = Some(vote.clone());
            Ok(Operation::Vote { shard: this.shard, vote })
        })
    }

    /// Records the last committed entry without waiting. Once the entry itself is written, this is written with the next batch or
    /// when the WAL is idle. A restart may see an earlier value, but never a later one.
    pub fn save_committed(&self, committed: Option<EntryId>) {
        let mut state = self.shared.lock();
        let shard = state.shard(self.shard);
        if committed.is_some() && shard.committed != committed {
            shard.committed = committed;
            shard.committed_dirty = true;
            if state.may_sleep {
                self.shared.work.notify_one();
            }
        }
    }

    /// The first index that a restart may not know to be committed. It lags the disk by at most 1 s.
    pub fn committed_on_disk_end(&self) -> u64 {
        self.shared.lock().shard(self.shard).committed_on_disk.map_or(0, |index| index + 1)
    }

    /// Reads the entries of `range` that are in the log, without gaps. It stops early only at `bytes_max` payload bytes, and then
    /// returns at least one entry.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if an entry on disk is corrupt, which fails the WAL. Any read fails once the WAL has failed. While
    /// it is stopping, a read past the end fails, because the missing entries may have been rejected.
    pub async fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>, LogError> {
        let plan = {
            let mut state = self.shared.lock();
            let next = state.shard(self.shard).index.next().unwrap_or(0);
            if state.broken.is_some() || range.end > next {
                state.check()?;
            }
            read::plan(&state, self.shard, range, bytes_max)
        };
        read::fetch(&self.shared, self.shard, plan).await
    }

    /// The id of the entry at `index`, if it is in the log or is the last purged entry.
    pub fn entry_id(&self, index: u64) -> Option<EntryId> {
        self.shared.lock().shard(self.shard).index.id(index)
    }

    /// The last index known to be synced. Everything up to it is on disk.
    pub fn durable_index(&self) -> Option<u64> {
        self.shared.lock().shard(self.shard).durable.get()
    }

    /// Subscribes to [`Self::durable_index`]. The value can decrease when entries are truncated. The channel closes when the WAL
    /// has stopped.
    pub fn durable(&self) -> watch::Receiver<Option<u64>> {
        self.shared.lock().shard(self.shard).durable.subscribe()
    }

    /// Applies a change in memory now, and returns a future that resolves when it is durable.
    fn submit<Prepare>(&self, prepare: Prepare) -> impl Future<Output = Result<(), LogError>> + Send + use<Prepare>
    where
        Prepare: FnOnce(&Self, &mut State) -> Result<Operation, LogError>,
    {
        let mut state = self.shared.lock();
        let durable = state.check().and_then(|()| prepare(self, &mut state)).map(|operation| state.submit_awaited(operation));
        drop(state);
        self.shared.work.notify_one();
        async { durable?.await }
    }

    fn misplaced(&self, reason: String) -> LogError {
        LogError::Misplaced { shard: self.shard, reason }
    }
}

impl std::fmt::Debug for ShardLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardLog").field("shard", &self.shard).finish_non_exhaustive()
    }
}
