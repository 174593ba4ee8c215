//! Paged reading of one journal: the engine behind `Streams.Read`, `Replay`, `Recover` and `Follow`.
//!
//! It decides how large a page is, what it costs in time and memory, and which state it comes from. The RPCs only choose the range
//! and build their messages.
//!
//! A read captures the journal's watermarks once, no later than its first page, so it never mixes two states. No engine snapshot
//! is held, so a slow reader costs nothing. As a result, if a checkpoint repairs a diverged replica between two pages, that is
//! detected only if the journal became shorter.

use cairn_api::v1::{self, EncodedEvents};
use cairn_machine::{PersistenceId, Position, SequenceNumber, StoredEvent};
use cairn_storage::StoreError;
use cairn_storage::store::{Replay as PageRead, ReplayPage, Watermarks};

use super::stream::{End, Outlet, PAGE_MEMORY_BYTES};
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::limits::memory::Reservation;
use crate::limits::read_budget::ReadBudget;

/// Event and byte limits of a journal page. They keep a page in the CPU cache and in memory that the allocator retains: 512 KiB
/// pages replayed at little more than half the rate. A page may end with a raw write of up to the byte limit.
pub(crate) const PAGE_EVENTS_MAX: usize = 512;
pub(crate) const PAGE_BYTES_TARGET: usize = 128 * 1024;

/// The part of an inclusive range that has not been read.
pub(super) struct Rest {
    pub min: SequenceNumber,
    pub max: SequenceNumber,
    pub backward: bool,
    pub events_max: u64,
}

impl Rest {
    pub(super) fn is_empty(&self) -> bool {
        self.events_max == 0
    }
}

/// Reads and sends the pages of one request. Do not wait between reading a page and sending it: its memory is no longer reserved.
pub(super) struct JournalReader<'a> {
    core: &'a Core,
    shard: &'a Shard,
    persistence_id: &'a PersistenceId,
    /// What all pages have in common. Each sets its own range and limits.
    read: PageRead,
    /// Whether each page reads the current state, so that events deleted ahead of a subscriber are left out without an error.
    is_tailing: bool,
    /// The state that the last page came from.
    pub state: Watermarks,
    /// If the last page ended inside an atomic write, the position of that write's next event.
    pub cut_at: Option<Position>,
}

impl<'a> JournalReader<'a> {
    /// A reader of one state: the one that `read` has captured, or else the one that the first page finds.
    pub(super) fn new(core: &'a Core, shard: &'a Shard, persistence_id: &'a PersistenceId, read: PageRead) -> Self {
        Self { core, shard, persistence_id, read, is_tailing: false, state: Watermarks::default(), cut_at: None }
    }

    /// A reader for a subscription.
    pub(super) fn tailing(core: &'a Core, shard: &'a Shard, persistence_id: &'a PersistenceId) -> Self {
        Self { is_tailing: true, ..Self::new(core, shard, persistence_id, PageRead::ALL) }
    }

    pub(super) fn state_to_wire(&self) -> v1::ReplayEnd {
        let Watermarks { highest, deleted_to, removed_to } = self.state;
        v1::ReplayEnd { highest: highest.to_wire(), deleted_to: deleted_to.to_wire(), removed_to: removed_to.to_wire() }
    }

    /// Reads the next page, and removes it from `rest`. A page may be empty although more follow.
    pub(super) async fn page<T>(&mut self, rest: &mut Rest, outlet: &mut impl Outlet<T>) -> Result<Vec<StoredEvent>, End> {
        let (read, _memory) = self.admit(rest, outlet).await?;
        let page = match rest.backward {
            true => self.shard.store().read_events_backward(self.persistence_id, read).await,
            false => self.shard.store().read_events(self.persistence_id, read).await,
        };
        self.advance(rest, page, Vec::len)
    }

    /// Like [`Self::page`], but only forward. The thread that reads the events also encodes them, as raw writes if that is allowed.
    pub(super) async fn encoded_page<T>(
        &mut self,
        rest: &mut Rest,
        allows_raw_writes: bool,
        outlet: &mut impl Outlet<T>,
    ) -> Result<EncodedEvents, End> {
        debug_assert!(!rest.backward);
        let expecting = if allows_raw_writes { EncodedEvents::expecting_raw_writes } else { EncodedEvents::expecting };
        let (read, _memory) = self.admit(rest, outlet).await?;
        let page = self.shard.store().read_events_into(self.persistence_id, read, expecting).await;
        self.advance(rest, page, EncodedEvents::len)
    }

    /// Sends a message that has `events` events, and charges for its bytes.
    pub(super) async fn send<T: prost::Message>(
        &self,
        message: T,
        events: usize,
        outlet: &mut impl Outlet<T>,
    ) -> Result<(), End> {
        self.budget().count(&message, 0);
        outlet.put(message).await?;
        self.core.metrics.replayed_events.inc_by(events as u64);
        Ok(())
    }

    fn budget(&self) -> &ReadBudget {
        let budgets = &self.core.limits.read_budgets;
        if self.is_tailing { &budgets.follows } else { &budgets.replays }
    }

    /// Waits for the read budget, the client and the memory budget, and returns what to read.
    async fn admit<T>(&self, rest: &Rest, outlet: &mut impl Outlet<T>) -> Result<(PageRead, Reservation), End> {
        self.budget().wait().await;
        let memory = outlet.reserve(PAGE_MEMORY_BYTES).await?;
        let (events_max, bytes_max) =
            (rest.events_max.min(PAGE_EVENTS_MAX as u64) as usize, outlet.page_bytes(PAGE_BYTES_TARGET));
        Ok((PageRead { from: rest.min, to: rest.max, events_max, bytes_max, ..self.read }, memory))
    }

    /// Charges for the events of a page, and moves past them.
    fn advance<Events>(
        &mut self,
        rest: &mut Rest,
        page: Result<ReplayPage<Events>, StoreError>,
        len: fn(&Events) -> usize,
    ) -> Result<Events, End> {
        let ReplayPage { events, next, cut_at, watermarks } = page.map_err(|error| rpc_error::from_store_error(&error))?;
        self.budget().count(&(), len(&events));
        (self.state, self.cut_at) = (watermarks, cut_at);
        match self.is_tailing {
            true => self.read.continues_write = cut_at.is_some(),
            false => self.read.captured = Some(watermarks),
        }
        rest.events_max = rest.events_max.saturating_sub(len(&events) as u64);
        match next {
            Some(next) if rest.backward => rest.max = next,
            Some(next) => rest.min = next,
            None => rest.events_max = 0,
        }
        Ok(events)
    }
}
