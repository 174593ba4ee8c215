//! The pages that show stored data: journals, their events and snapshots, and events by tag.

use askama::Template;
use cairn_api::v1::{Failure, JournalInfo, Reason};
use cairn_machine::{PersistenceId, Position, StoredEvent, TimeRange};

use super::address::{incomplete, trim};
use super::browse::{Cursor, Journal};
use super::views::{Detail, EventView, PayloadView, SnapshotView};
use super::{Frame, Visit, format, render};

const PAGE_JOURNALS: usize = 50;
/// Events or snapshots.
const PAGE_ROWS: usize = 25;
const PREFIXES_SHOWN_MAX: usize = 20;

/// The grants of a visitor who may not read every journal.
pub(super) struct Readable {
    pub prefixes: Vec<String>,
    /// The number of those that are not shown.
    pub others: usize,
}

impl Readable {
    pub(super) fn of(visit: &Visit) -> Option<Self> {
        let grants = visit.browser.caller.grants().ok()?;
        let all = grants.readable()?;
        let (shown, others) = all.split_at(all.len().min(PREFIXES_SHOWN_MAX));
        Some(Self { prefixes: shown.to_vec(), others: others.len() })
    }
}

#[derive(Template)]
#[template(path = "journals.html")]
struct ListPage<'a> {
    frame: &'a Frame,
    search: &'a str,
    prefix: &'a str,
    readable: Option<Readable>,
    journals: Vec<JournalRow>,
    is_first: bool,
    next: Option<Cursor>,
}

impl ListPage<'_> {
    /// The parameter that selects the journals.
    fn filter(&self) -> (&'static str, &str) {
        if self.search.is_empty() { ("prefix", self.prefix) } else { ("search", self.search) }
    }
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
        let written = if info.highest > 0 { format::stored_time(info.timestamp_micros) } else { String::new() };
        Self {
            id: info.persistence_id,
            highest: format::count(info.highest),
            snapshots: info.snapshots,
            shard: info.shard,
            written,
        }
    }
}

pub(super) async fn list(visit: &Visit) -> Result<String, Failure> {
    let Visit { browser, frame, parameters, .. } = visit;
    let (search, prefix) = (trim(parameters.text("search")), parameters.text("prefix"));
    let cursor = Cursor { after: parameters.text("after").to_owned(), is_scanning: parameters.flag("scan") };
    let is_first = cursor.after.is_empty() && !cursor.is_scanning;
    let page = match search {
        "" => browser.journals(prefix, &cursor.after, PAGE_JOURNALS).await?,
        _ => browser.search(search, cursor, PAGE_JOURNALS).await?,
    };
    let journals = page.items.into_iter().map(Into::into).collect();
    Ok(render(&ListPage { frame, search, prefix, readable: Readable::of(visit), journals, is_first, next: page.next }))
}

/// The top of a journal's pages.
struct Heading {
    id: String,
    highest: u64,
    removed_to: u64,
    /// Changes with every deletion and repair, which tells the script to read its rows again.
    past: String,
    facts: Vec<(&'static str, String)>,
    snapshots: u32,
}

impl Heading {
    fn of(Journal { id, shard, head, .. }: &Journal<'_>) -> Self {
        let facts = [
            Some(("Highest number", format::count(head.highest))),
            (head.deleted_to > head.removed_to).then(|| ("Deleted up to", format::count(head.deleted_to))),
            (head.removed_to.0 > 0).then(|| ("Permanently deleted up to", format::count(head.removed_to))),
            (head.highest.0 > 0).then(|| ("Last write (UTC)", format::stored_time(head.timestamp.0))),
            Some(("Shard", shard.id.to_string())),
            Some(("Epoch", head.epoch.to_string())),
            (!head.writer.is_empty()).then(|| ("Writer", head.writer.as_str().to_owned())),
        ];
        let facts = facts.into_iter().flatten().collect();
        let (highest, removed_to) = (head.highest.0, head.removed_to.0);
        let past = format!("{}/{removed_to}/{}", head.deleted_to, head.revisions);
        Self { id: id.as_str().to_owned(), highest, removed_to, past, facts, snapshots: head.snapshots }
    }

    /// Why no event has a number.
    fn why_absent(&self, number: u64) -> String {
        if (1..=self.removed_to).contains(&number) {
            format!("the events up to {} are permanently deleted", format::count(self.removed_to))
        } else if number > self.highest {
            format!("the highest number is {}", format::count(self.highest))
        } else {
            "no event was stored with that number".to_owned()
        }
    }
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
    /// The event that is marked and open.
    at: Option<u64>,
    /// The time to go to, if every event is earlier.
    too_late: Option<String>,
    mistake: Option<String>,
    /// The text of the field that has the mistake, and otherwise empty.
    typed_number: &'a str,
    typed_time: &'a str,
}

impl EventsPage<'_> {
    fn marks(&self, event: &EventView) -> bool {
        self.at == Some(event.number)
    }

    /// The number to mark, if no event has it, and the reason.
    fn absent(&self) -> Option<(String, String)> {
        let at = self.at.filter(|at| self.events.iter().all(|event| event.number != *at))?;
        Some((format::count(at), format::sentence(&self.journal.why_absent(at))))
    }
}

/// `from` and `to` are inclusive. A page shows the newest rows of its range, or the oldest if only `from` is set. It always has
/// the event `at`, by default in its middle. Without `at`, `time` chooses that event.
pub(super) async fn events(visit: &Visit) -> Result<String, Failure> {
    let parameters = &visit.parameters;
    let (mut from, mut to) = (parameters.number("from")?, parameters.number("to")?);
    let journal = visit.browser.journal(parameters.id()?).await?;
    let (mut at, mut too_late, mut mistake, mut typed_number, mut typed_time) = (None, None, None, "", "");
    match (parameters.number("at"), parameters.since("time", visit.browser.core.clock.now())) {
        (Ok(Some(number)), _) => at = Some(number),
        (Err(failure), _) => (mistake, typed_number) = (Some(visit.mistake(&failure)), parameters.text("at")),
        (Ok(None), Err(failure)) => (mistake, typed_time) = (Some(visit.mistake(&failure)), parameters.text("time")),
        (Ok(None), Ok(times)) if times == TimeRange::ALL => {}
        (Ok(None), Ok(times)) => {
            at = journal.first_since(times.since).await?;
            too_late = at.is_none().then(|| format::time(times.since.0));
        }
    }
    if at.is_some_and(|at| !(from.unwrap_or(0)..=to.unwrap_or(u64::MAX)).contains(&at)) {
        (from, to) = (None, None);
    }
    let around = at.filter(|_| from.is_none()).map(|at| at.saturating_add(PAGE_ROWS as u64 / 2));
    let (min, mut max) = (from.unwrap_or(0), to.or(around).unwrap_or(u64::MAX));
    let mut backward = from.is_none() || to.is_some();
    let mut page = journal.events((min, max), backward, PAGE_ROWS, EventView::row).await?;
    // Large payloads end a page early.
    if let Some((at, next)) = at.zip(page.next)
        && (if backward { min..=next } else { next..=max }).contains(&at)
    {
        (max, backward) = (at, true);
        page = journal.events((0, max), backward, PAGE_ROWS, EventView::row).await?;
    }
    let (older, newer) = if backward {
        (page.next, (max.max(journal.head.removed_to.0) < journal.head.highest.0).then(|| max + 1))
    } else {
        page.items.reverse();
        (journal.events((0, min.saturating_sub(1)), true, 0, |_, _| ()).await?.next, page.next)
    };
    Ok(render(&EventsPage {
        frame: &visit.frame,
        journal: Heading::of(&journal),
        events: page.items,
        older,
        newer,
        at,
        too_late,
        mistake,
        typed_number,
        typed_time,
    }))
}

/// The id and number of an event or snapshot, and whether it is shown as hex.
fn item(visit: &Visit) -> Result<(&str, u64, bool), Failure> {
    let parameters = &visit.parameters;
    Ok((parameters.id()?, parameters.number("number")?.ok_or_else(|| incomplete("sequence number"))?, parameters.flag("hex")))
}

#[derive(Template)]
#[template(path = "event.html")]
struct EventPage<'a> {
    frame: &'a Frame,
    event: EventView,
    is_hex: bool,
}

pub(super) async fn event(visit: &Visit) -> Result<String, Failure> {
    let (id, number, hex) = item(visit)?;
    let view = |id: &PersistenceId, event: &StoredEvent| EventView::of(id, event, Detail::full(hex));
    let journal = visit.browser.journal(id).await?;
    let event = journal.events((number, number), false, 1, view).await?.items.pop().ok_or_else(|| {
        let why = Heading::of(&journal).why_absent(number);
        Failure::new(Reason::NotFound, format!("this journal has no event {}; {why}", format::count(number)))
    })?;
    Ok(render(&EventPage { frame: &visit.frame, event, is_hex: hex }))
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

pub(super) async fn snapshots(visit: &Visit) -> Result<String, Failure> {
    let (id, to) = (visit.parameters.id()?, visit.parameters.number("to")?);
    let journal = visit.browser.journal(id).await?;
    let page = journal.snapshots(to.unwrap_or(u64::MAX), PAGE_ROWS, SnapshotView::of).await?;
    let journal = Heading::of(&journal);
    Ok(render(&SnapshotsPage { frame: &visit.frame, journal, snapshots: page.items, older: page.next, is_newest: to.is_none() }))
}

#[derive(Template)]
#[template(path = "snapshot.html")]
struct SnapshotPage<'a> {
    frame: &'a Frame,
    id: &'a str,
    snapshot: SnapshotView,
    contents: PayloadView,
    metadata: Option<PayloadView>,
    is_hex: bool,
}

pub(super) async fn snapshot(visit: &Visit) -> Result<String, Failure> {
    let (id, number, hex) = item(visit)?;
    let detail = Detail::full(hex);
    let found = visit.browser.journal(id).await?.snapshot(number, detail.decoded_bytes_max).await?;
    let missing = || format!("this journal has no snapshot with the number {number}; it may have been deleted");
    let (info, bytes) = found.ok_or_else(|| Failure::new(Reason::NotFound, missing()))?;
    let contents = PayloadView::new(info.serializer_id, &info.manifest, &bytes, info.bytes_total, detail);
    let metadata = info.metadata.as_ref().map(|metadata| PayloadView::of(metadata, detail));
    Ok(render(&SnapshotPage { frame: &visit.frame, id, snapshot: SnapshotView::of(&info), contents, metadata, is_hex: hex }))
}

#[derive(Template)]
#[template(path = "tags.html")]
struct TagPage<'a> {
    frame: &'a Frame,
    tag: &'a str,
    since: &'a str,
    is_first: bool,
    events: Vec<EventView>,
    /// One position per shard, separated by dots.
    next: Option<String>,
    mistake: Option<String>,
}

pub(super) async fn tagged(visit: &Visit) -> Result<String, Failure> {
    let Visit { browser, frame, parameters, .. } = visit;
    let (mut tag, is_first) = (parameters.text("tag"), parameters.text("after").is_empty());
    let (since, times) = (trim(parameters.text("since")), parameters.since("since", visit.browser.core.clock.now()));
    let mistake = times.as_ref().err().map(|failure| visit.mistake(failure));
    let Some(times) = times.ok().filter(|_| !tag.is_empty()) else {
        return Ok(render(&TagPage { frame, tag, since, is_first: true, events: Vec::new(), next: None, mistake }));
    };
    let after = positions(parameters.text("after"), browser.core.shards.len())?;
    let visible = browser.caller.authorize_prefix("")?;
    let mut page = browser.tagged((tag, times), &visible, after.clone(), PAGE_ROWS, EventView::row).await?;
    // The blanks were pasted with it, because no tag has them.
    if is_first && page.items.is_empty() && page.next.is_none() && ![tag, ""].contains(&trim(tag)) {
        tag = trim(tag);
        page = browser.tagged((tag, times), &visible, after, PAGE_ROWS, EventView::row).await?;
    }
    let next = page.next.map(|positions| positions.iter().map(ToString::to_string).collect::<Vec<_>>().join("."));
    Ok(render(&TagPage { frame, tag, since, is_first, events: page.items, next, mistake }))
}

fn positions(text: &str, shards: usize) -> Result<Vec<Position>, Failure> {
    if text.is_empty() {
        return Ok(vec![Position(0); shards]);
    }
    let positions: Option<Vec<_>> = text.split('.').map(|position| position.parse().ok().map(Position)).collect();
    positions.filter(|positions| positions.len() == shards).ok_or_else(|| incomplete("position for each shard"))
}
