//! The pages that show stored data: journals, their events and snapshots, and events by tag.

use askama::Template;
use cairn_api::v1::{Failure, JournalInfo, Reason};
use cairn_machine::{PersistenceId, Position, StoredEvent};
use serde::Deserialize;

use super::views::{Detail, EventView, PayloadView, SnapshotView};
use super::{Frame, Visit, format, render};
use crate::service::browse::Journal;

const PAGE_JOURNALS: u32 = 50;
/// Events or snapshots.
const PAGE_ROWS: usize = 25;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListQuery {
    prefix: String,
    after: String,
}

#[derive(Template)]
#[template(path = "journals.html")]
struct ListPage<'a> {
    frame: &'a Frame,
    query: ListQuery,
    journals: Vec<JournalRow>,
    next: Option<String>,
}

struct JournalRow {
    id: String,
    highest: String,
    snapshots: u32,
    shard: u32,
    written: String,
}

impl From<JournalInfo> for JournalRow {
    fn from(info: JournalInfo) -> Self {
        let written = if info.highest > 0 { format::time(info.timestamp_micros) } else { String::new() };
        Self {
            id: info.persistence_id,
            highest: format::count(info.highest),
            snapshots: info.snapshots,
            shard: info.shard,
            written,
        }
    }
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<String, Failure> {
    let query: ListQuery = visit.query()?;
    let page = visit.browser.journals(&query.prefix, &query.after, PAGE_JOURNALS).await?;
    let next = page.journals.last().filter(|_| page.more).map(|last| last.persistence_id.clone());
    Ok(render(&ListPage { frame: &visit.frame, query, journals: page.journals.into_iter().map(Into::into).collect(), next }))
}

/// The top of a journal's pages.
struct Heading {
    id: String,
    highest: u64,
    /// Changes with every deletion, which tells the live tail to start again.
    deletions: String,
    facts: Vec<(&'static str, String)>,
    snapshots: u32,
}

impl Heading {
    fn of(Journal { id, shard, head, .. }: &Journal<'_>) -> Self {
        let facts = [
            Some(("Highest number", format::count(head.highest))),
            (head.deleted_to > head.removed_to).then(|| ("Deleted up to", format::count(head.deleted_to))),
            (head.removed_to.0 > 0).then(|| ("Permanently deleted up to", format::count(head.removed_to))),
            (head.highest.0 > 0).then(|| ("Last write (UTC)", format::time(head.timestamp.0))),
            Some(("Shard", shard.id.to_string())),
            Some(("Epoch", head.epoch.to_string())),
            (!head.writer.is_empty()).then(|| ("Writer", head.writer.as_str().to_owned())),
        ];
        let facts = facts.into_iter().flatten().collect();
        let deletions = format!("{}/{}", head.deleted_to, head.removed_to);
        Self { id: id.as_str().to_owned(), highest: head.highest.0, deletions, facts, snapshots: head.snapshots }
    }
}

/// Bounds are inclusive. A page shows the newest rows of its range, or the oldest if only `from` is set.
#[derive(Deserialize)]
struct RangeQuery {
    id: String,
    from: Option<u64>,
    to: Option<u64>,
}

#[derive(Template)]
#[template(path = "journal.html")]
struct EventsPage<'a> {
    frame: &'a Frame,
    journal: Heading,
    /// Newest first.
    events: Vec<EventView>,
    /// The `to` of the older page.
    older: Option<u64>,
    /// The `from` of the newer page. `None` on the newest.
    newer: Option<u64>,
}

pub(super) async fn events(visit: &Visit<'_>) -> Result<String, Failure> {
    let RangeQuery { id, from, to } = visit.query()?;
    let journal = visit.browser.journal(&id).await?;
    let (min, max) = (from.unwrap_or(0), to.unwrap_or(u64::MAX));
    let backward = from.is_none() || to.is_some();
    let mut page = journal.events((min, max), backward, PAGE_ROWS, EventView::row).await?;
    let (older, newer) = if backward {
        (page.next, (max < journal.head.highest.0).then(|| max + 1))
    } else {
        page.items.reverse();
        (min.checked_sub(1).filter(|older| *older > journal.head.removed_to.0), page.next)
    };
    Ok(render(&EventsPage { frame: &visit.frame, journal: Heading::of(&journal), events: page.items, older, newer }))
}

#[derive(Deserialize)]
struct ItemQuery {
    id: String,
    number: u64,
    #[serde(default)]
    hex: bool,
}

#[derive(Template)]
#[template(path = "event.html")]
struct EventPage<'a> {
    frame: &'a Frame,
    event: EventView,
    is_hex: bool,
}

pub(super) async fn event(visit: &Visit<'_>) -> Result<String, Failure> {
    let ItemQuery { id, number, hex } = visit.query()?;
    let view = |id: &PersistenceId, event: &StoredEvent| EventView::of(id, event, Detail::full(hex));
    let mut page = visit.browser.journal(&id).await?.events((number, number), false, 1, view).await?;
    let event = page.items.pop().ok_or_else(|| missing("event", number))?;
    Ok(render(&EventPage { frame: &visit.frame, event, is_hex: hex }))
}

fn missing(kind: &str, number: u64) -> Failure {
    Failure::new(Reason::NotFound, format!("this journal has no {kind} with the number {number}; it may have been deleted"))
}

#[derive(Template)]
#[template(path = "snapshots.html")]
struct SnapshotsPage<'a> {
    frame: &'a Frame,
    journal: Heading,
    snapshots: Vec<SnapshotView>,
    older: Option<u64>,
    is_newest: bool,
}

pub(super) async fn snapshots(visit: &Visit<'_>) -> Result<String, Failure> {
    let RangeQuery { id, to, .. } = visit.query()?;
    let journal = visit.browser.journal(&id).await?;
    let page = journal.snapshots(to.unwrap_or(u64::MAX), PAGE_ROWS, SnapshotView::of).await?;
    let journal = Heading::of(&journal);
    Ok(render(&SnapshotsPage { frame: &visit.frame, journal, snapshots: page.items, older: page.next, is_newest: to.is_none() }))
}

#[derive(Template)]
#[template(path = "snapshot.html")]
struct SnapshotPage<'a> {
    frame: &'a Frame,
    id: String,
    snapshot: SnapshotView,
    contents: PayloadView,
    metadata: Option<PayloadView>,
    is_hex: bool,
}

pub(super) async fn snapshot(visit: &Visit<'_>) -> Result<String, Failure> {
    let ItemQuery { id, number, hex } = visit.query()?;
    let detail = Detail::full(hex);
    let found = visit.browser.journal(&id).await?.snapshot(number, detail.decoded_bytes_max).await?;
    let (info, bytes) = found.ok_or_else(|| missing("snapshot", number))?;
    let contents = PayloadView::new(info.serializer_id, &info.manifest, &bytes, info.bytes_total, detail);
    let metadata = info.metadata.as_ref().map(|metadata| PayloadView::of(metadata, detail));
    Ok(render(&SnapshotPage { frame: &visit.frame, id, snapshot: SnapshotView::of(&info), contents, metadata, is_hex: hex }))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TagQuery {
    tag: String,
    /// One position per shard, separated by dots.
    after: String,
}

#[derive(Template)]
#[template(path = "tags.html")]
struct TagPage<'a> {
    frame: &'a Frame,
    query: TagQuery,
    events: Vec<EventView>,
    next: Option<String>,
}

pub(super) async fn tagged(visit: &Visit<'_>) -> Result<String, Failure> {
    let query: TagQuery = visit.query()?;
    if query.tag.is_empty() {
        return Ok(render(&TagPage { frame: &visit.frame, query, events: Vec::new(), next: None }));
    }
    let after = positions(&query.after, visit.browser.core.shards.len())?;
    let page = visit.browser.tagged(&query.tag, after, PAGE_ROWS, EventView::row).await?;
    let next = page.next.map(|positions| positions.iter().map(ToString::to_string).collect::<Vec<_>>().join("."));
    Ok(render(&TagPage { frame: &visit.frame, query, events: page.items, next }))
}

fn positions(text: &str, shards: usize) -> Result<Vec<Position>, Failure> {
    if text.is_empty() {
        return Ok(vec![Position(0); shards]);
    }
    let positions: Option<Vec<_>> = text.split('.').map(|position| position.parse().ok().map(Position)).collect();
    let invalid = || Failure::new(Reason::Invalid, format!("`after` must be {shards} positions, separated by dots"));
    positions.filter(|positions| positions.len() == shards).ok_or_else(invalid)
}
