//! Reads of one page for the console, with the grants, permits and memory budget of the RPCs.
//!
//! All reads are local, so they work without a quorum. Each event or snapshot is passed to `view` as soon as it is read, so a page
//! holds only the part that it shows.

use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason, load_response, read_request};
use cairn_api::{Freshness, List, LoadSnapshot, Read, SnapshotInfo};
use cairn_machine::limits::TAG_BYTES_MAX;
use cairn_machine::{Criteria, Head, Invalid, PersistenceId, Position, SequenceNumber, StoredEvent, TimeRange, Timestamp};
use cairn_storage::store::PositionsRead;
use futures::{Stream, TryStreamExt};
use tokio::time::Instant;
use tonic::Status;

use crate::access::{Access, Caller, Visible};
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::limits::memory::Account;
use crate::read::journal_reader::{PAGE_BYTES_TARGET, PAGE_EVENTS_MAX};
use crate::read::stream::PAGE_MEMORY_BYTES;
use crate::read::{journals, range, snapshots};

/// A page of events ends early once it has read payloads of this size.
const PAYLOAD_BYTES_TARGET: usize = 1024 * 1024;
/// A page of a tag ends early after this many reads that found nothing to show.
const EMPTY_READS_MAX: usize = 128;
/// A page of a search ends early after this many reads of [`SCAN_JOURNALS`] ids.
const SCAN_READS_MAX: usize = 20;
const SCAN_JOURNALS: usize = 1000;

/// Reads on behalf of one request.
pub(crate) struct Browser {
    pub core: Arc<Core>,
    pub caller: Caller,
    pub account: Account,
    pub deadline: Instant,
}

/// A journal that the caller may read.
pub(crate) struct Journal<'a> {
    browser: &'a Browser,
    pub id: PersistenceId,
    pub shard: &'a Shard,
    pub head: Head,
}

/// One page, and where the next one starts if there may be one.
pub(crate) struct Page<T, Next> {
    pub items: Vec<T>,
    pub next: Option<Next>,
}

/// Where a listing or a search continues.
pub(crate) struct Cursor {
    pub after: String,
    /// Whether a search has passed the ids that start with its text.
    pub is_scanning: bool,
}

impl Browser {
    /// The journals with a prefix that sort after `after`.
    pub(crate) async fn journals(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Page<v1::JournalInfo, Cursor>, Failure> {
        self.list(&self.caller.authorize_prefix(prefix)?, prefix, after, limit).await
    }

    /// The journals whose ids start with `text`, which a seek finds, and then those that contain it in any case, which takes a
    /// bounded scan.
    pub(crate) async fn search(
        &self,
        text: &str,
        cursor: Cursor,
        limit: usize,
    ) -> Result<Page<v1::JournalInfo, Cursor>, Failure> {
        let visible = self.caller.authorize_prefix("")?;
        let Cursor { mut after, is_scanning } = cursor;
        let mut items = Vec::new();
        if !is_scanning {
            let page = self.list(&visible.within(text), text, &after, limit).await?;
            if page.next.is_some() {
                return Ok(page);
            }
            (items, after) = (page.items, String::new());
        }
        let lowercase = text.to_lowercase();
        let end = |items, after| Ok(Page { items, next: Some(Cursor { after, is_scanning: true }) });
        for _ in 0..SCAN_READS_MAX {
            let page = self.list(&visible, "", &after, SCAN_JOURNALS).await?;
            for journal in page.items {
                let id = &journal.persistence_id;
                let matches = !id.starts_with(text) && (id.contains(text) || id.to_lowercase().contains(&lowercase));
                if matches && items.len() == limit {
                    return end(items, after);
                }
                after.clone_from(id);
                items.extend(matches.then_some(journal));
            }
            if page.next.is_none() {
                return Ok(Page { items, next: None });
            }
        }
        end(items, after)
    }

    async fn list(
        &self,
        visible: &Visible,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Page<v1::JournalInfo, Cursor>, Failure> {
        let request =
            v1::ListRequest { prefix: prefix.to_owned(), after: after.to_owned(), limit: limit as u32, freshness: None };
        let list = List { freshness: Freshness::Local, ..List::try_from(request)? };
        let page = journals::list(&self.core, &self.account, list, visible, self.deadline).await?;
        let last = page.journals.last().filter(|_| page.more);
        let next = last.map(|last| Cursor { after: last.persistence_id.clone(), is_scanning: false });
        Ok(Page { items: page.journals, next })
    }

    /// Fails with `NOT_FOUND` if the journal does not exist on this replica.
    pub(crate) async fn journal(&self, id: &str) -> Result<Journal<'_>, Failure> {
        let id = PersistenceId::new(id).map_err(|invalid| match invalid {
            Invalid::PersistenceId { reason } => Failure::new(Reason::Invalid, format!("the persistence id is {reason}")),
            other => other.into(),
        })?;
        self.caller.authorize(Access::Read, &id)?;
        let shard = self.core.shard_of(&id);
        let _permit = self.core.fresh_replay_permit(&id, Freshness::Local, self.deadline).await?;
        let head = shard.store().head(&id).await.map_err(|error| rpc_error::from_store_error(&error))?;
        let head = head.ok_or_else(|| Failure::new(Reason::NotFound, format!("there is no journal {:?}", id.as_str())))?;
        Ok(Journal { browser: self, id, shard, head })
    }

    /// The events with a tag in stored order, after one position per shard. The shards are merged by time, which takes one event
    /// of look-ahead in each.
    pub(crate) async fn tagged<T>(
        &self,
        (tag, times): (&str, TimeRange),
        visible: &Visible,
        after: Vec<Position>,
        limit: usize,
        view: impl Fn(&PersistenceId, &StoredEvent) -> T,
    ) -> Result<Page<T, Vec<Position>>, Failure> {
        if tag.len() > TAG_BYTES_MAX {
            return Err(Failure::new(Reason::Invalid, format!("a tag has at most {TAG_BYTES_MAX} bytes")));
        }
        let _permit = self.core.list_request_permit()?;
        self.core.shards.iter().map(Shard::check_is_replica).reduce(Result::or).transpose()?;
        let start = |(shard, after): (_, Position)| TagScan { shard, times, after, ahead: None, is_at_end: false, events_max: 1 };
        let mut scans: Vec<TagScan<'_, T>> = self.core.shards.iter().zip(after).map(start).collect();
        let (mut items, mut bytes, mut empty_reads) = (Vec::new(), 0, 0);
        while empty_reads < EMPTY_READS_MAX {
            if let Some(scan) = scans.iter_mut().find(|scan| scan.ahead.is_none() && !scan.is_at_end) {
                scan.advance(self, tag, visible, &view).await?;
                empty_reads += usize::from(scan.ahead.is_none() && !scan.is_at_end);
                continue;
            }
            let waiting = scans.iter_mut().filter_map(|scan| Some((scan.ahead.as_ref()?.timestamp, scan)));
            let oldest = waiting.min_by_key(|(timestamp, _)| *timestamp);
            let Some((_, scan)) = oldest.filter(|_| items.len() < limit && bytes < PAYLOAD_BYTES_TARGET) else { break };
            let shown = scan.ahead.take().expect("it was waiting");
            (scan.after, bytes) = (shown.position, bytes + shown.bytes);
            items.push(shown.view);
        }
        let has_more = scans.iter().any(|scan| scan.ahead.is_some() || !scan.is_at_end);
        Ok(Page { items, next: has_more.then(|| scans.iter().map(|scan| scan.after).collect()) })
    }
}

impl Journal<'_> {
    /// The events in an inclusive range, including logically deleted and skipped ones. `next` is the number of the range's
    /// next event. Numbers may have gaps, so that takes one event of look-ahead.
    pub(crate) async fn events<T>(
        &self,
        (min, max): (u64, u64),
        backward: bool,
        limit: usize,
        view: impl Fn(&PersistenceId, &StoredEvent) -> T,
    ) -> Result<Page<T, u64>, Failure> {
        let (min, max) = (min.max(self.head.removed_to.0 + 1), max.min(self.head.highest.0));
        let (mut items, mut bytes) = (Vec::new(), 0);
        if min > max {
            return Ok(Page { items, next: None });
        }
        let request = v1::ReadRequest {
            sequence_number_min: Some(SequenceNumber(min).to_wire()),
            sequence_number_max: Some(SequenceNumber(max).to_wire()),
            backward,
            count: Some(read_request::Count::Limit(limit as i64 + 1)),
            ..Default::default()
        };
        let mut messages = self.read(request).await?;
        while let Some(message) = messages.try_next().await? {
            for event in message.events {
                let event = StoredEvent::try_from(event)?;
                if items.len() == limit || bytes >= PAYLOAD_BYTES_TARGET {
                    return Ok(Page { items, next: Some(event.event.sequence_number.0) });
                }
                bytes += event.event.payload.bytes.len();
                items.push(view(&self.id, &event));
            }
        }
        Ok(Page { items, next: None })
    }

    /// The number of the first event at or after a time.
    pub(crate) async fn first_since(&self, time: Timestamp) -> Result<Option<u64>, Failure> {
        let request =
            v1::ReadRequest { since_micros: Some(time.0), count: Some(read_request::Count::Limit(1)), ..Default::default() };
        let mut messages = self.read(request).await?;
        while let Some(message) = messages.try_next().await? {
            if let Some(event) = message.events.into_iter().next() {
                return Ok(Some(StoredEvent::try_from(event)?.event.sequence_number.0));
            }
        }
        Ok(None)
    }

    async fn read(
        &self,
        request: v1::ReadRequest,
    ) -> Result<impl Stream<Item = Result<v1::ReadResponse, Failure>> + Unpin, Failure> {
        let Browser { core, account, deadline, .. } = self.browser;
        let (persistence_id, freshness) = (self.id.as_str().to_owned(), Some(Freshness::Local.into()));
        let mut read = Read::try_from(v1::ReadRequest { persistence_id, include_deleted: true, freshness, ..request })?;
        read.skipped = self.browser.caller.skipped(true);
        Ok(range::open(core, read, *deadline).await?.read_with(account.clone()).map_err(|status| failure(&status)))
    }

    /// The snapshots up to a sequence number, newest first and without their contents.
    pub(crate) async fn snapshots<T>(
        &self,
        max: u64,
        limit: usize,
        view: impl Fn(&SnapshotInfo) -> T,
    ) -> Result<Page<T, u64>, Failure> {
        let Browser { core, deadline, .. } = self.browser;
        let _permit = core.fresh_replay_permit(&self.id, Freshness::Local, *deadline).await?;
        let _listing = core.limits.read_budgets.listing_permit(*deadline).await?;
        let mut page = Page { items: Vec::new(), next: Some(max.min(SequenceNumber::MAX.0)) };
        while let Some(max) = page.next {
            let criteria = Criteria { sequence_number_max: SequenceNumber(max), ..Criteria::LATEST };
            let found = self.shard.store().latest_snapshot(&self.id, criteria).await;
            match found.map_err(|error| rpc_error::from_store_error(&error))? {
                None => page.next = None,
                Some(_) if page.items.len() == limit => break,
                Some(record) => {
                    page.next = record.sequence_number.0.checked_sub(1);
                    page.items.push(view(&SnapshotInfo::new(self.id.clone(), record)));
                }
            }
        }
        Ok(page)
    }

    /// A snapshot with the first `bytes_max` bytes of its contents.
    pub(crate) async fn snapshot(&self, number: u64, bytes_max: usize) -> Result<Option<(SnapshotInfo, Vec<u8>)>, Failure> {
        let Browser { core, account, deadline, .. } = self.browser;
        let number = SequenceNumber(number);
        let criteria = Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST };
        let load = LoadSnapshot { persistence_id: self.id.clone(), criteria, freshness: Freshness::Local };
        let mut messages = snapshots::load(core, load, *deadline).await?.read_with(account.clone());
        let (mut info, mut bytes) = (None, Vec::new());
        while bytes.len() < bytes_max
            && let Some(message) = messages.try_next().await.map_err(|status| failure(&status))?
        {
            match message.kind {
                Some(load_response::Kind::Snapshot(found)) => info = Some(SnapshotInfo::try_from(found)?),
                Some(load_response::Kind::Data(data)) => {
                    bytes.extend_from_slice(&data[..data.len().min(bytes_max - bytes.len())])
                }
                None => {}
            }
        }
        Ok(info.map(|info| (info, bytes)))
    }
}

fn failure(status: &Status) -> Failure {
    Failure::from_status(status).unwrap_or_else(|| Failure::new(Reason::Unavailable, status.message()))
}

/// One shard's part of a page of a tag.
struct TagScan<'a, T> {
    shard: &'a Shard,
    times: TimeRange,
    /// Every event up to here was shown, or is not to be shown.
    after: Position,
    ahead: Option<Ahead<T>>,
    is_at_end: bool,
    /// More than 1 only while passing events that the caller may not read.
    events_max: usize,
}

/// A shard's next event.
struct Ahead<T> {
    position: Position,
    timestamp: Timestamp,
    bytes: usize,
    view: T,
}

impl<T> TagScan<'_, T> {
    async fn advance(
        &mut self,
        browser: &Browser,
        tag: &str,
        visible: &Visible,
        view: &impl Fn(&PersistenceId, &StoredEvent) -> T,
    ) -> Result<(), Failure> {
        if self.after >= self.shard.newest_position() {
            self.is_at_end = true;
            return Ok(());
        }
        browser.core.limits.read_budgets.follows.wait().await;
        let _memory = browser.account.reserve_scan(PAGE_MEMORY_BYTES).await;
        let (from, events_max) = (Position(self.after.0 + 1), self.events_max);
        let read = PositionsRead {
            from,
            events_max,
            bytes_max: PAGE_BYTES_TARGET,
            times: self.times,
            include_deleted: true,
            skipped: browser.caller.skipped(true),
            ..PositionsRead::ALL
        };
        let page = self.shard.store().read_matching(Some(tag), visible.common_prefix(), read).await;
        let page = visible.filter(page.map_err(|error| visible.failure(&error))?);
        let Some(found) = page.events.first() else {
            (self.after, self.is_at_end) = (Position(page.next.0 - 1), page.is_at_end);
            self.events_max = PAGE_EVENTS_MAX.min(8 * events_max);
            return Ok(());
        };
        browser.core.metrics.replayed_events.inc();
        let StoredEvent { position, timestamp, ref event, .. } = found.event;
        let view = view(&found.persistence_id, &found.event);
        self.ahead = Some(Ahead { position, timestamp, bytes: event.payload.bytes.len(), view });
        (self.after, self.events_max) = (Position(position.0 - 1), 1);
        Ok(())
    }
}
