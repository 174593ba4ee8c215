//! A coordinator's reads from this node's replicas. Each returns whole atomic writes.

use bytes::Bytes;
use cairn_api::v1::{Failure, GroupSettings};
use cairn_api::wire::stored_event;
use cairn_machine::{PersistenceId, Position, SequenceNumber, StoredEvent};
use cairn_storage::StoreError;
use cairn_storage::store::{PositionedEvents, PositionsPage, PositionsRead, Replay};

use super::buffer::{Event, Size};
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::read::shard_reader::{SHARD_PAGE_BYTES_TARGET, SHARD_PAGE_EVENTS_MAX};

pub(super) const PAGE: Size = Size { events: SHARD_PAGE_EVENTS_MAX, bytes: SHARD_PAGE_BYTES_TARGET };
/// A count keeps no events, so its pages can be larger.
const COUNT_PAGE: Size = Size { events: 8 * PAGE.events, bytes: 8 * PAGE.bytes };

/// The matching events of a range of positions.
#[derive(Default)]
pub(super) struct Page {
    pub events: Vec<(PersistenceId, Event)>,
    /// The positions of the logically deleted ones, which are not in `events`.
    pub deleted: Vec<Position>,
    pub reached: Position,
    pub is_at_end: bool,
}

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for Page {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        for (id, stored) in events {
            if stored.deleted {
                self.deleted.push(stored.position);
            } else {
                self.events.push((id.clone(), event(stored)));
            }
        }
    }
}

/// The number of matching events in a range of positions.
#[derive(Default)]
pub(super) struct Count {
    pub events: u64,
    /// The logically deleted ones, which are not in `events`.
    pub deleted: u64,
    pub reached: Position,
}

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for Count {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        events.into_iter().for_each(|(_, stored)| *if stored.deleted { &mut self.deleted } else { &mut self.events } += 1);
    }
}

fn event(stored: &StoredEvent) -> Event {
    let StoredEvent { event, position, timestamp, write_first, .. } = stored;
    let encoded = stored_event::encode(stored);
    Event {
        number: event.sequence_number,
        write_first: *write_first,
        position: *position,
        timestamp: *timestamp,
        encoded,
        index: None,
    }
}

#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub core: &'a Core,
    pub settings: &'a GroupSettings,
}

impl Reader<'_> {
    pub(super) fn has_filter(self) -> bool {
        !self.settings.tag.is_empty() || !self.settings.persistence_id_prefix.is_empty()
    }

    /// The next events after `after`.
    pub(super) async fn page(self, shard: &Shard, after: Position, size: Size) -> Result<Page, Failure> {
        let mut whole = Page { reached: after, ..Page::default() };
        loop {
            let PositionsPage { events: Page { events, deleted, .. }, next, is_at_end, is_cut } =
                self.read::<Page>(shard, whole.reached, PositionsRead::ALL.to, size, !whole.events.is_empty()).await?;
            // The events so far are the start of one write. A deletion that has overtaken the read takes them too, but a skip does not.
            if let Some((id, _)) = whole.events.first() {
                let deleted_to = shard.head(id).await?.deleted_to;
                let taken = whole.events.partition_point(|(_, event)| event.number <= deleted_to);
                whole.deleted.extend(whole.events.drain(..taken).map(|(_, event)| event.position));
            }
            whole.events.extend(events);
            whole.deleted.extend(deleted);
            (whole.reached, whole.is_at_end) = (Position(next.0 - 1), is_at_end);
            let is_cut = is_cut && whole.events.last().map(|(_, last)| last.position) > whole.deleted.last().copied();
            let Some((last_id, last)) = whole.events.last().filter(|_| is_cut) else { return Ok(whole) };
            let before = whole.events.iter().rposition(|(id, event)| id != last_id || event.write_first != last.write_first);
            if let Some(before) = before {
                whole.reached = Position(whole.events[before + 1].1.position.0 - 1);
                whole.events.truncate(before + 1);
                return Ok(whole);
            }
        }
    }

    /// Counts the next events after `after`, up to `to` at most.
    pub(super) async fn count(self, shard: &Shard, after: Position, to: Position) -> Result<Count, Failure> {
        let page = self.read::<Count>(shard, after, to, COUNT_PAGE, false).await?;
        Ok(Count { reached: Position(page.next.0 - 1), ..page.events })
    }

    async fn read<Events: PositionedEvents>(
        self,
        shard: &Shard,
        after: Position,
        to: Position,
        Size { events: events_max, bytes: bytes_max }: Size,
        continues_write: bool,
    ) -> Result<PositionsPage<Events>, Failure> {
        self.core.limits.read_budgets.follows.wait().await;
        let read = PositionsRead {
            from: Position(after.0 + 1),
            to,
            events_max,
            bytes_max,
            include_deleted: true,
            continues_write,
            ..PositionsRead::ALL
        };
        let tag = Some(self.settings.tag.as_str()).filter(|tag| !tag.is_empty());
        let page = shard.store().read_matching_into(tag, &self.settings.persistence_id_prefix, read).await;
        let page: PositionsPage<Events> = page.map_err(|error| failure(&error))?;
        self.core.limits.read_budgets.follows.count(&(), (page.next.0 - read.from.0).min(events_max as u64) as usize);
        Ok(page)
    }

    /// The next events of one id in `positions`, from the number `from` on. Also returns where to continue, unless that is all.
    pub(super) async fn journal(
        self,
        id: &PersistenceId,
        from: SequenceNumber,
        positions: std::ops::RangeInclusive<Position>,
        Size { events: events_max, bytes: bytes_max }: Size,
    ) -> Result<(Vec<Event>, Option<SequenceNumber>), Failure> {
        let mut read = Replay { from, events_max, bytes_max, ..Replay::ALL };
        let (tag, mut found) = (&self.settings.tag, Vec::<Event>::new());
        loop {
            self.core.limits.read_budgets.follows.wait().await;
            let page = self.core.shard_of(id).store().read_events(id, read).await.map_err(|error| failure(&error))?;
            self.core.limits.read_budgets.follows.count(&(), page.events.len());
            found.retain(|event| event.number > page.watermarks.deleted_to);
            let matches = |stored: &&StoredEvent| tag.is_empty() || stored.event.tags.iter().any(|other| other == tag);
            found.extend(page.events.iter().filter(|stored| positions.contains(&stored.position)).filter(matches).map(event));
            let last = page.events.last();
            let Some(next) = page.next.filter(|_| last.is_none_or(|last| last.position < *positions.end())) else {
                return Ok((found, None));
            };
            let Some(cut) = last.filter(|_| page.cut_at.is_some()).map(|last| last.write_first) else {
                return Ok((found, Some(next)));
            };
            if cut > from {
                found.retain(|event| event.write_first < cut);
                return Ok((found, Some(cut)));
            }
            read.from = next;
        }
    }
}

/// Events of one id as they are now, each `None` if it is no longer visible. `numbers` is not empty, and in ascending order.
pub(super) async fn reread(core: &Core, id: &PersistenceId, numbers: &[SequenceNumber]) -> Result<Vec<Option<Bytes>>, Failure> {
    let (mut found, mut next) = (vec![None; numbers.len()], Some(numbers[0]));
    // With a tag, most of the range may not be wanted.
    while let Some(&from) = next.and_then(|next| numbers.get(numbers.partition_point(|number| *number < next))) {
        let (to, events_max) = (numbers[numbers.len() - 1], numbers.len());
        let read = Replay { from, to, events_max, bytes_max: SHARD_PAGE_BYTES_TARGET, ..Replay::ALL };
        let page = core.shard_of(id).store().read_events(id, read).await.map_err(|error| failure(&error))?;
        for stored in &page.events {
            if let Ok(index) = numbers.binary_search(&stored.event.sequence_number) {
                found[index] = Some(stored_event::encode(stored));
            }
        }
        next = page.next;
    }
    Ok(found)
}

/// A description of damage may name a journal that a member may not read.
fn failure(error: &StoreError) -> Failure {
    match error {
        StoreError::Corrupt { .. } => rpc_error::hidden_corruption(),
        error => rpc_error::from_store_error(error),
    }
}
