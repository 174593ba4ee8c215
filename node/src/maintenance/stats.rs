//! `Maintenance.Stats`: counts the stored events by entity type, tag or manifest.

use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, Failure};
use cairn_machine::{JournalSummary, PersistenceId, ReplaySink, SequenceNumber, StoredEvent, StoredWrite};
use futures::{StreamExt, TryStreamExt};

use super::journal_pages::JournalPages;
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
    let (mut journals, mut total, mut largest) = (JournalPages::new(core, visible), Tally::new(by), Vec::<v1::Usage>::new());
    while let Some((shard, page)) = journals.next_page().await? {
        let tallies = futures::stream::iter(page).map(|journal| tally(core, shard, visible, journal, by, progress));
        let mut tallies = tallies.buffered(JOURNALS_IN_FLIGHT);
        while let Some((id, Tally { all, groups, .. })) = tallies.try_next().await? {
            let all = all.of_one_journal();
            if all.events == 0 {
                continue;
            }
            total.all.add(all);
            total.groups.merge(groups, Usage::of_one_journal);
            if by == By::EntityType {
                total.groups.add(id.as_str().split_once(separator).map_or("", |(entity_type, _)| entity_type), all);
            }
            let rank = largest.partition_point(|other| other.bytes >= all.bytes);
            if rank < LARGEST_JOURNALS {
                largest.truncate(LARGEST_JOURNALS - 1);
                largest.insert(rank, all.named(id.to_string()));
            }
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

async fn tally(
    core: &Core,
    shard: &Shard,
    visible: &Visible,
    journal: JournalSummary,
    by: By,
    progress: &Progress,
) -> Result<(PersistenceId, Tally), Failure> {
    let sink: fn(usize) -> Tally = match by {
        By::EntityType => |_| Tally::new(By::EntityType),
        By::Tag => |_| Tally::new(By::Tag),
        By::Manifest => |_| Tally::new(By::Manifest),
    };
    let (mut tally, mut next) = (sink(0), (journal.head.highest > journal.head.removed_to).then_some(SequenceNumber(1)));
    while let Some(from) = next {
        // Not the budget of the replays, because recoveries must not wait behind a scan.
        core.limits.read_budgets.follows.wait().await;
        let page = shard.store().read_listed_into(&journal, stored_events(&journal, from), sink).await;
        let page = page.map_err(|error| visible.failure(&error))?;
        core.limits.read_budgets.follows.count(&(), page.events.all.events as usize);
        progress.add(0, page.events.all.events);
        tally.all.add(page.events.all);
        tally.groups.merge(page.events.groups, |usage| usage);
        next = page.next;
    }
    progress.add(1, 0);
    Ok((journal.persistence_id, tally))
}
