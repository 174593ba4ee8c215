//! Paces medium and large commands to the rate at which the state store flushes.
//!
//! When all memtables are full, apply waits for a flush, and so does every later entry of the shard. Behind a compaction that
//! takes seconds. Costly commands therefore wait before they enter the log, where small ones can still overtake them, and leave
//! the last memtable to the small ones.

use cairn_storage::store::Progress;
use cairn_storage::{EntryId, ShardStore};
use tokio::sync::watch;

/// The memtables of a shard's state store. See the methods of [`ShardStore`].
pub(crate) trait Memtables: Send + Sync + 'static {
    fn headroom(&self) -> usize;

    fn flushed(&self) -> Option<EntryId>;

    fn progress(&self) -> watch::Receiver<Progress>;
}

impl Memtables for ShardStore {
    fn headroom(&self) -> usize {
        self.headroom()
    }

    fn flushed(&self) -> Option<EntryId> {
        self.flushed()
    }

    fn progress(&self) -> watch::Receiver<Progress> {
        self.progress()
    }
}

pub(super) struct FlushPacer {
    memtables: Box<dyn Memtables>,
    progress: watch::Receiver<Progress>,
    /// The cost of the medium and large commands that await their reply.
    in_flight: usize,
    /// The last flushed entry at the time when the headroom ran out.
    blocked_at: Option<Option<EntryId>>,
}

impl FlushPacer {
    pub(super) fn new(memtables: impl Memtables) -> Self {
        Self { progress: memtables.progress(), memtables: Box::new(memtables), in_flight: 0, blocked_at: None }
    }

    /// Whether the next batch may hold medium and large commands.
    pub(super) fn allows_costly(&mut self) -> bool {
        if self.memtables.headroom() > self.in_flight {
            self.blocked_at = None;
            return true;
        }
        if self.in_flight > 0 {
            return false;
        }
        // Small commands alone can keep the memtables full, so each flush allows one batch.
        let flushed = self.memtables.flushed();
        self.blocked_at.get_or_insert(flushed);
        self.blocked_at.take_if(|blocked_at| *blocked_at != flushed).is_some()
    }

    pub(super) fn proposed(&mut self, cost: usize) {
        self.in_flight += cost;
    }

    pub(super) fn resolved(&mut self, cost: usize) {
        self.in_flight -= cost;
    }

    /// Resolves when the headroom may have grown.
    pub(super) async fn changed(&mut self) {
        if self.progress.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
