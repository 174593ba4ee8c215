//! Visits many journals with the first page of their events, in the cheaper of two ways.

use cairn_api::v1::Failure;
use cairn_machine::{JournalId, PersistenceId, ReplaySink};
use cairn_storage::store::{Replay, ReplayPage};

use super::journal_pages::JournalPages;
use crate::access::Visible;
use crate::core::{Core, Shard};

/// Reading one journal by its id costs about as much as passing over this many in a scan.
const JOURNALS_PER_LOOKUP: u64 = 16;

/// The visible journals of this node's replicas, shard by shard.
pub(super) struct JournalScan<'a> {
    core: &'a Core,
    visible: &'a Visible,
    /// Set if the journals are so few that they are listed. Their first pages are then empty.
    listed: Option<JournalPages<'a>>,
    shard: usize,
    next: JournalId,
}

impl<'a> JournalScan<'a> {
    pub(super) async fn new(core: &'a Core, visible: &'a Visible) -> Result<Self, Failure> {
        let listed = are_few(core, visible).await?.then(|| JournalPages::new(core, visible));
        Ok(Self { core, visible, listed, shard: 0, next: JournalId(1) })
    }

    pub(super) async fn next_page<Events: ReplaySink + Send + 'static>(
        &mut self,
        replay: Replay,
        expecting: fn(usize) -> Events,
    ) -> Result<Option<(&'a Shard, Vec<(PersistenceId, ReplayPage<Events>)>)>, Failure> {
        if let Some(listed) = &mut self.listed {
            let Some((shard, journals)) = listed.next_page().await? else { return Ok(None) };
            let unread = journals.into_iter().map(|journal| (journal.persistence_id, ReplayPage::unread(replay, expecting(0))));
            return Ok(Some((shard, unread.collect())));
        }
        let Some(shard) = self.core.shards.get(self.shard) else { return Ok(None) };
        // Not the budget of the replays, because recoveries must not wait behind a scan.
        self.core.limits.read_budgets.follows.wait().await;
        let first = shard.store().read_first_pages(self.next, self.visible.common_prefix(), replay, expecting).await;
        let mut first = first.map_err(|error| self.visible.failure(&error))?;
        self.core.limits.read_budgets.follows.count(&(), first.pages.len());
        first.pages.retain(|(id, _)| self.visible.contains(id));
        self.shard += usize::from(first.next.is_none());
        self.next = first.next.unwrap_or(JournalId(1));
        Ok(Some((shard, first.pages)))
    }
}

async fn are_few(core: &Core, visible: &Visible) -> Result<bool, Failure> {
    let all: u64 = core.shards.iter().map(|shard| shard.store().journal_count()).sum();
    let (mut pages, mut found) = (JournalPages::new(core, visible), 0);
    while let Some((_, page)) = pages.next_page().await? {
        found += page.len() as u64;
        if found * JOURNALS_PER_LOOKUP > all {
            return Ok(false);
        }
    }
    Ok(true)
}
