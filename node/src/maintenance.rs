//! Scans of many journals for operators: [`stats`] and [`prune`].
//!
//! They use the reads of a recovery, a page at a time. So they hold no lock or view that could delay a write, and their memory does
//! not depend on the number of journals.

pub(crate) mod prune;
pub(crate) mod stats;
mod usage;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_api::v1::{self, Failure};
use cairn_machine::{JournalSummary, PersistenceId, SequenceNumber};
use cairn_storage::store::Replay;
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::access::Visible;
use crate::core::{Core, Shard};

const PAGE_JOURNALS: usize = 1_000;
const PAGE_EVENTS: usize = 4_096;
const PAGE_BYTES: usize = 1024 * 1024;
/// A scan takes long anyway, so it waits for its turn among the listings instead of failing.
const LISTING_WAIT_MAX: Duration = Duration::from_secs(600);

/// What a scan has read so far.
#[derive(Default)]
pub(crate) struct Progress {
    journals: AtomicU64,
    events: AtomicU64,
}

impl Progress {
    fn add(&self, journals: u64, events: u64) {
        self.journals.fetch_add(journals, Ordering::Relaxed);
        self.events.fetch_add(events, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> v1::ScanProgress {
        v1::ScanProgress { journals: self.journals.load(Ordering::Relaxed), events: self.events.load(Ordering::Relaxed) }
    }
}

/// Waits until this node's replicas have every acknowledged write.
pub(crate) async fn catch_up(core: &Core, deadline: Instant) -> Result<(), Failure> {
    try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await.map(drop)
}

/// The visible journals of this node's replicas, shard by shard.
pub(crate) struct Journals<'a> {
    core: &'a Core,
    visible: &'a Visible,
    shard: usize,
    after: Option<PersistenceId>,
}

impl<'a> Journals<'a> {
    pub(crate) fn new(core: &'a Core, visible: &'a Visible) -> Self {
        Self { core, visible, shard: 0, after: None }
    }

    pub(crate) async fn next_page(&mut self) -> Result<Option<(&'a Shard, Vec<JournalSummary>)>, Failure> {
        let Some(shard) = self.core.shards.get(self.shard) else { return Ok(None) };
        let _permit = self.core.limits.read_budgets.listing_permit(Instant::now() + LISTING_WAIT_MAX).await?;
        let page = shard.store().list_journals_within(self.visible.prefixes(), self.after.as_ref(), PAGE_JOURNALS).await;
        let page = page.map_err(|error| self.visible.failure(&error))?;
        self.after = page.journals.last().filter(|_| page.has_more).map(|last| last.persistence_id.clone());
        self.shard += usize::from(self.after.is_none());
        Ok(Some((shard, page.journals)))
    }
}

/// A page of the stored events that a journal had when it was listed. It skips those that were permanently deleted since.
fn stored_events(journal: &JournalSummary, from: SequenceNumber) -> Replay {
    let to = journal.head.highest;
    Replay { from, to, events_max: PAGE_EVENTS, bytes_max: PAGE_BYTES, include_deleted: true, captured: None }
}
