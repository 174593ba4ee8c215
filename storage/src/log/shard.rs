//! One shard's handle to the log.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;
use tokio::sync::watch;

use super::entry::{LogEntry, ShardLogState};
use super::error::LogError;
use super::index::Place;
use super::read;
use super::settings::VOTE_BYTES_MAX;
use super::state::{Handles, OnDurable, Operation, State};
use crate::EntryId;

/// The log of one shard. Cheap to clone.
///
/// Every change takes effect in memory when the call is made and goes to disk in the order of the calls; the futures only wait
/// for that, so dropping one does not undo the change.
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

    /// What the log has come to, in memory.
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

    /// The first index that is in the log, or that would be.
    pub fn first_index(&self) -> u64 {
        self.shared.lock().shard(self.shard).index.first()
    }

    /// How many segments the log has, for all shards together: each takes two open files.
    pub fn segment_count(&self) -> usize {
        self.shared.lock().segments.len()
    }

    /// How many entries the log has, for all shards together: each takes 32 bytes of memory.
    pub fn entry_count(&self) -> usize {
        self.shared.lock().shards.values().map(|shard| shard.index.len()).sum()
    }

    /// Tells the index of each entry in the log, one after the other, and the length of its payload in bytes. It does so under the log's
    /// lock: `tell` must be quick.
    pub fn for_each_length(&self, mut tell: impl FnMut(u64, usize)) {
        let mut state = self.shared.lock();
        let index = &state.shard(self.shard).index;
        index.iter(0..u64::MAX).for_each(|indexed| tell(indexed.id.index, indexed.payload_bytes()));
    }

    /// The first index from which on all entries are in memory: older ones are read from the disk.
    pub fn in_memory_from(&self) -> u64 {
        self.shared.lock().shard(self.shard).index.cached_from()
    }

    /// Puts entries at the end; they can be read at once. `on_durable` is called once they are synced, on the log's thread, in
    /// the order of all calls of all shards; or at once, with the reason, if they are refused.
    pub fn append(&self, entries: Vec<LogEntry>, on_durable: OnDurable) {
        let mut state = self.shared.lock();
        match self.check_append(&mut state, &entries) {
            Ok(()) => {
                let serial = state.next_serial();
                let index = &mut state.shard(self.shard).index;
                for entry in &entries {
                    index.push(entry.id, Place::pending(serial), Some(entry.payload.clone()));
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
                return Err(self.misplaced(format!("entry {} does not follow: index {next:?} comes next", entry.id)));
            }
            next = Some(entry.id.index + 1);
        }
        Ok(())
    }

    /// Resolves when everything that was handed over before is durable.
    ///
    /// # Errors
    /// As the log's.
    pub fn synced(&self) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        // Nothing is cut off behind the end.
        self.truncate_after(Some(u64::MAX))
    }

    /// Removes every entry behind index `last_kept`; `None` leaves none. Resolves when that is durable.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if that would remove purged or committed entries; as the log's otherwise.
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
                return Err(this.misplaced(format!("truncate after {kept}: already purged up to {purged}")));
            }
            let last_kept = last_kept.and_then(|kept| shard.index.id(kept));
            let lowest = last_kept.or(shard.index.purged());
            if let Some(committed) = shard.committed.filter(|committed| committed.index <= last.index)
                && lowest.is_none_or(|lowest| lowest.index < committed.index)
            {
                let text = format!("truncate after {last_kept:?}: committed up to {committed}");
                return Err(this.misplaced(text));
            }
            shard.index.truncate(last_kept);
            shard.durable.lower(lowest.map(|id| id.index));
            Ok(Operation::Truncate { shard: this.shard, last_kept })
        })
    }

    /// Removes every entry up to `up_to`, which may lie behind the end: then the log goes on after it. Resolves when that is
    /// durable; the segments are given back afterwards.
    ///
    /// # Errors
    /// As the log's.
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

    /// Saves the vote; resolves when it is synced. At most [`VOTE_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if it is longer; as the log's otherwise.
    pub fn save_vote(&self, vote: Bytes) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        self.submit(move |this, state| {
            if vote.len() > VOTE_BYTES_MAX {
                return Err(this.misplaced(format!("a vote of {} bytes", vote.len())));
            }
            state.shard(this.shard).vote = Some(vote.clone());
            Ok(Operation::Vote { shard: this.shard, vote })
        })
    }

    /// Notes the last committed entry. It goes to disk with the next batch, or when the log is idle, once that holds the entry:
    /// a restart may see an earlier one, never a later one.
    pub fn save_committed(&self, committed: Option<EntryId>) {
        let mut state = self.shared.lock();
        let shard = state.shard(self.shard);
        if committed.is_some() && shard.committed != committed {
            shard.committed = committed;
            shard.committed_waits = true;
            if state.may_sleep {
                self.shared.work.notify_one();
            }
        }
    }

    /// The index of the first entry of which a restart may not know that it is committed. It follows the disk within a second.
    pub fn committed_on_disk_end(&self) -> u64 {
        self.shared.lock().shard(self.shard).committed_on_disk.map_or(0, |index| index + 1)
    }

    /// Reads what the log holds of a range, one entry after the other without a gap. Ends early only because of `bytes_max` payload
    /// bytes, and then after one entry at least.
    ///
    /// # Errors
    /// [`LogError::Damaged`], which ends the log, if an entry on disk is not what was written. As the log's, once it broke; and once it
    /// stops, if the range goes beyond its end: what is missing there may have been refused.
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

    /// The id of the entry at an index: one in the log, or the last purged one.
    pub fn entry_id(&self, index: u64) -> Option<EntryId> {
        self.shared.lock().shard(self.shard).index.id(index)
    }

    /// The last index known to be synced. Everything up to it is on disk.
    pub fn durable_index(&self) -> Option<u64> {
        self.shared.lock().shard(self.shard).durable.get()
    }

    /// Follows [`Self::durable_index`]. It goes back when unsynced or synced entries are truncated. It is closed once the log has ended.
    pub fn durable(&self) -> watch::Receiver<Option<u64>> {
        self.shared.lock().shard(self.shard).durable.follow()
    }

    /// Makes a change in memory now, and gives what waits until it is durable.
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
