//! Paged reading of a shard in commit order: the engine behind `Streams.Subscribe` and `FollowShard`.
//!
//! It decides how large a page is, what it costs in time and memory, and which journals the caller may see. The RPCs keep their
//! own cursors, because one tails a single shard and the other lets several take turns.

use std::time::Duration;

use cairn_api::v1::{self, EncodedShardEvents, Failure};
use cairn_api::wire::bounded_codec::ServiceMessage;
use cairn_machine::Position;
use cairn_storage::store::{PositionsPage, PositionsRead};

use super::stream::{End, Outlet, Sink};
use crate::access::Visible;
use crate::core::{Core, Shard};
use crate::limits::memory::Reservation;

/// Event and byte limits of a shard page. They are larger than a journal's, because each page looks up its journals' heads again
/// and may read shard or tag rows that do not fit.
pub(crate) const SHARD_PAGE_EVENTS_MAX: usize = 2_048;
pub(crate) const SHARD_PAGE_BYTES_TARGET: usize = 512 * 1024;
/// Pause after a shard poll that matched nothing. A watch does not know times or separate grants, so it may wake a subscriber at
/// every commit.
pub(crate) const EMPTY_POLL_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a poll that sent events. Otherwise every entry of a busy shard would be one message per subscriber.
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// The pause of a subscriber that has caught up.
pub(super) async fn pause(has_sent_events: bool) {
    tokio::time::sleep(if has_sent_events { POLL_PAUSE } else { EMPTY_POLL_PAUSE }).await;
}

/// Reads one page, and holds its memory until it is [finished](Self::finish).
pub(super) struct ShardReader<'a> {
    core: &'a Core,
    shard: &'a Shard,
    visible: &'a Visible,
    read: PositionsRead,
    _memory: Reservation,
}

impl<'a> ShardReader<'a> {
    /// Waits for the read budget, the client and the memory budget. The page is the start of `wanted`.
    pub(super) async fn admit<T: ServiceMessage>(
        core: &'a Core,
        shard: &'a Shard,
        visible: &'a Visible,
        wanted: PositionsRead,
        sink: &Sink<T>,
    ) -> Result<Self, End> {
        core.limits.read_budgets.follows.wait().await;
        let memory = sink.reserve_shard_page(shard.newest_position().0.saturating_sub(wanted.from.0 - 1)).await?;
        let read =
            PositionsRead { events_max: SHARD_PAGE_EVENTS_MAX, bytes_max: sink.page_bytes(SHARD_PAGE_BYTES_TARGET), ..wanted };
        Ok(Self { core, shard, visible, read, _memory: memory })
    }

    /// The store does not count the bytes that a message adds to each event. They get the page's byte limit again.
    pub(super) fn add_to_each_event(&mut self, bytes: usize) {
        self.read.events_max = (self.read.bytes_max / bytes).clamp(1, SHARD_PAGE_EVENTS_MAX);
    }

    /// The thread that reads the events also encodes them, unless the caller's grants must filter them.
    pub(super) async fn events(&self, tag: Option<&str>) -> Result<PositionsPage<EncodedShardEvents>, Failure> {
        if !self.visible.is_restricted() {
            let page = self.shard.store().read_matching_into(tag, self.visible.common_prefix(), self.read).await;
            return page.map_err(|error| self.visible.failure(&error));
        }
        let page = self.shard.store().read_matching(tag, self.visible.common_prefix(), self.read).await;
        let PositionsPage { events: found, next, is_at_end, is_cut } =
            self.visible.filter(page.map_err(|error| self.visible.failure(&error))?);
        let mut events = EncodedShardEvents::default();
        events.extend(found.iter().map(|found| (&found.persistence_id, &found.event)));
        Ok(PositionsPage { events, next, is_at_end, is_cut })
    }

    /// The first position of each journal, instead of events.
    pub(super) async fn beginnings(&self) -> Result<PositionsPage<Vec<v1::Beginning>>, Failure> {
        let PositionsRead { from, to, events_max, bytes_max, .. } = self.read;
        let page = self.shard.store().read_beginnings(from, events_max, bytes_max).await;
        let page = page.map_err(|error| self.visible.failure(&error))?;
        let found =
            page.beginnings.into_iter().filter(|first| first.position <= to && self.visible.contains(&first.persistence_id));
        Ok(PositionsPage { events: found.map(Into::into).collect(), next: page.next, is_at_end: page.is_at_end, is_cut: false })
    }

    /// Charges for the page's message, and for the positions before `next`: filtered events may have been scanned too.
    pub(super) fn finish(self, message: &impl prost::Message, next: Position) {
        let passed = next.0.saturating_sub(self.read.from.0).min(SHARD_PAGE_EVENTS_MAX as u64);
        self.core.limits.read_budgets.follows.count(message, passed as usize);
    }
}
