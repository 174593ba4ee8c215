//! Visits many journals a page at a time, for a scan or a purge.

use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_machine::{JournalSummary, PersistenceId};
use tokio::time::Instant;

use crate::access::Visible;
use crate::core::{Core, Shard};

const PAGE_JOURNALS: usize = 1_000;
/// A scan takes long anyway, so it waits for its turn among the listings instead of failing.
const LISTING_WAIT_MAX: Duration = Duration::from_secs(600);

/// The visible journals of this node's replicas, shard by shard.
pub(super) struct JournalPages<'a> {
    core: &'a Core,
    visible: &'a Visible,
    shard: usize,
    after: Option<PersistenceId>,
}

impl<'a> JournalPages<'a> {
    pub(super) fn new(core: &'a Core, visible: &'a Visible) -> Self {
        Self { core, visible, shard: 0, after: None }
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<(&'a Shard, Vec<JournalSummary>)>, Failure> {
        let Some(shard) = self.core.shards.get(self.shard) else { return Ok(None) };
        let _permit = self.core.limits.read_budgets.listing_permit(Instant::now() + LISTING_WAIT_MAX).await?;
        let page = shard.store().list_journals_within(self.visible.prefixes(), self.after.as_ref(), PAGE_JOURNALS).await;
        let page = page.map_err(|error| self.visible.failure(&error))?;
        self.after = page.journals.last().filter(|_| page.has_more).map(|last| last.persistence_id.clone());
        self.shard += usize::from(self.after.is_none());
        Ok(Some((shard, page.journals)))
    }
}
