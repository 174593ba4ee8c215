//! `Maintenance.Stats`: counts the stored events by entity type, tag or manifest.

use std::cmp::Reverse;

use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, Failure};
use cairn_machine::{PersistenceId, ReplaySink, SequenceNumber, StoredEvent, StoredWrite};
use cairn_storage::store::ReplayPage;
use futures::{StreamExt, TryStreamExt};

use super::journal_scan::JournalScan;
use super::usage::{ByName, Usage};
use super::{Progress, stored_events};
use crate::access::Visible;
use crate::core::{Core, Shard};

/// Enough to fill the store's batches of small reads.
const JOURNALS_IN_FLIGHT: usize = 32;
const GROUPS_MAX: usize = 1_000;
const LARGEST_JOURNALS: usize = 20;

/// The sums of some events. A page's are made on the thread that reads it.
struct Tally {
    by: By,
    all: Usage,
    /// Empty if they are by entity type.
    groups: ByName,
}

impl Tally {
    fn new(by: By) -> Self {
        Self { by, all: Usage::default(), groups: ByName::default() }
    }
}

impl ReplaySink for Tally {
    fn put_event(&mut self, stored: &StoredEvent) {
        let (usage, event) = (Usage::of(stored), &stored.event);
        self.all.add(usage);
        match self.by {
            By::EntityType => {}
            By::Manifest => self.groups.add(&event.payload.manifest, usage),
            By::Tag if event.tags.is_empty() => self.groups.add("", usage),
            By::Tag => event.tags.iter().for_each(|tag| self.groups.add(tag, usage)),
        }
    }

    fn put_raw_write(&mut self, _: &StoredWrite) -> bool {
        false
    }
}

/// Scans the visible journals. An empty separator means `|`.
pub(crate) async fn scan(
    core: &Core,
    visible: &Visible,
    by: By,
    separator: &str,
    progress: &Progress,
) -> Result<v1::Stats, Failure> {
    let separator = if separator.is_empty() { "|" } else { separator };
    let (mut total, mut largest) = (Tally::new(by), Vec::<v1::Usage>::new());
    let mut add_journal = |id: PersistenceId, Tally { all, groups, .. }| {
        let all = all.of_one_journal();
        progress.add(1, 0);
        if all.events == 0 {
            return;
        }
        total.all.add(all);
        total.groups.merge(groups, Usage::of_one_journal);
        if by == By::EntityType {
            total.groups.add(id.as_str().split_once(separator).map_or("", |(entity_type, _)| entity_type), all);
        }
        let rank =
            largest.partition_point(|other| (Reverse(other.bytes), other.name.as_str()) < (Reverse(all.bytes), id.as_str()));
        if rank < LARGEST_JOURNALS {
            largest.truncate(LARGEST_JOURNALS - 1);
            largest.insert(rank, all.named(id.to_string()));
        }
    };
    let mut journals = JournalScan::new(core, visible).await?;
    while let Some((shard, pages)) = journals.next_page(stored_events(SequenceNumber(1), SequenceNumber::MAX), sink(by)).await? {
        let mut unfinished = Vec::new();
        for (id, page) in pages {
            progress.add(0, page.events.all.events);
            match page.next {
                None => add_journal(id, page.events),
                Some(_) => unfinished.push(tally_rest(core, shard, visible, id, page, progress)),
            }
        }
        let mut tallies = futures::stream::iter(unfinished).buffered(JOURNALS_IN_FLIGHT);
        while let Some((id, tally)) = tallies.try_next().await? {
            add_journal(id, tally);
        }
    }
    let (is_approximate, groups) = (total.groups.has_forgotten, total.groups.largest_first());
    Ok(v1::Stats {
        total: Some(total.all.named(String::new())),
        has_more_groups: groups.len() > GROUPS_MAX,
        groups: groups.take(GROUPS_MAX).map(|(name, usage)| usage.named(name)).collect(),
        is_approximate,
        largest_journals: largest,
    })
}

fn sink(by: By) -> fn(usize) -> Tally {
    match by {
        By::EntityType => |_| Tally::new(By::EntityType),
        By::Tag => |_| Tally::new(By::Tag),
        By::Manifest => |_| Tally::new(By::Manifest),
    }
}

/// Adds a journal's other pages to its first. It ends with the events that the second page finds, however fast the journal grows.
async fn tally_rest(
    core: &Core,
    shard: &Shard,
    visible: &Visible,
    id: PersistenceId,
    ReplayPage { events: mut tally, mut next, .. }: ReplayPage<Tally>,
    progress: &Progress,
) -> Result<(PersistenceId, Tally), Failure> {
    let mut to = SequenceNumber::MAX;
    while let Some(from) = next {
        core.limits.read_budgets.follows.wait().await;
        let page = shard.store().read_events_into(&id, stored_events(from, to), sink(tally.by)).await;
        let page = page.map_err(|error| visible.failure(&error))?;
        core.limits.read_budgets.follows.count(&(), page.events.all.events as usize);
        progress.add(0, page.events.all.events);
        tally.all.add(page.events.all);
        tally.groups.merge(page.events.groups, |usage| usage);
        (next, to) = (page.next, to.min(page.watermarks.highest));
    }
    Ok((id, tally))
}
