//! `Streams.Read`: streams a range of one journal, forward or backward, from one state as a [replay](super::replay) does.
//!
//! Sequence numbers may have gaps, so the start of the last N events cannot be computed. It is found by reading backward and
//! counting. A read by time searches the journal for the positions that the time index does not rule out.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{self, Failure};
use cairn_api::{Count, Read};
use cairn_machine::{Position, SequenceNumber, StoredEvent, TimeRange};
use cairn_storage::store::{Replay as PageRead, Watermarks};
use tokio::time::Instant;

use super::replay::{PAGE_BYTES_TARGET, PAGE_EVENTS_MAX};
use super::stream::{End, Outlet, PAGE_MEMORY_BYTES, ResponseStream, Sink, produce};
use crate::core::Core;
use crate::error::rpc_error;

/// While counting, an empty message is sent this often, so that the reader does not consider the node unresponsive.
const IDLE_MAX: Duration = Duration::from_millis(500);

/// Opens a read. On return, the replica has the requested freshness.
pub(crate) async fn open(core: &Arc<Core>, read: Read, deadline: Instant) -> Result<ResponseStream<v1::ReadResponse>, Failure> {
    let permit = core.fresh_replay_permit(&read.persistence_id, read.freshness, deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, |mut sink| async move {
        Reader { core: &shared, sink: &mut sink, read: &read, state: None, sent_at: None }.run().await
    }))
}

/// The part of a range that has not been read.
struct Rest {
    min: SequenceNumber,
    max: SequenceNumber,
    backward: bool,
    events_max: u64,
}

impl Rest {
    fn is_empty(&self) -> bool {
        self.events_max == 0
    }
}

struct Reader<'a> {
    core: &'a Core,
    sink: &'a mut Sink<v1::ReadResponse>,
    read: &'a Read,
    /// The state that the first page captured.
    state: Option<Watermarks>,
    /// When the last message was sent.
    sent_at: Option<Instant>,
}

impl Reader<'_> {
    async fn run(&mut self) -> Result<(), End> {
        let Read { min, max, backward, count, .. } = *self.read;
        let mut rest = Rest { min, max, backward, events_max: count.events_max() };
        if let (Count::Last(events), false) = (count, backward) {
            rest.min = self.start_of_last(events).await?;
        }
        loop {
            let events = self.page(&mut rest).await?;
            self.send(events).await?;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    /// The sequence number from which the range has at most `events` events.
    async fn start_of_last(&mut self, events: u64) -> Result<SequenceNumber, End> {
        let mut rest = Rest { min: self.read.min, max: self.read.max, backward: true, events_max: events };
        let (started, mut start) = (Instant::now(), rest.min);
        while !rest.is_empty() {
            // The remaining numbers are too few to exceed the count.
            if rest.max.0.saturating_sub(rest.min.0) < rest.events_max {
                return Ok(rest.min);
            }
            start = self.page(&mut rest).await?.last().map_or(start, |oldest| oldest.event.sequence_number);
            if self.sent_at.unwrap_or(started).elapsed() >= IDLE_MAX {
                self.send(Vec::new()).await?;
            }
        }
        Ok(start)
    }

    /// Reads the next page, and removes it from `rest`. It may be empty if the read has a range of times.
    async fn page(&mut self, rest: &mut Rest) -> Result<Vec<StoredEvent>, End> {
        let times = self.read.times;
        if times == TimeRange::ALL {
            return self.unfiltered_page(rest).await;
        }
        let events_max = std::mem::replace(&mut rest.events_max, u64::MAX);
        let mut events = self.unfiltered_page(rest).await?;
        let reached = events.last().map(|last| last.position);
        events.retain(|event| times.contains(event.timestamp));
        events.truncate(usize::try_from(events_max).unwrap_or(usize::MAX));
        rest.events_max = if rest.is_empty() { 0 } else { events_max - events.len() as u64 };
        if let Some(reached) = reached.filter(|_| !rest.is_empty()) {
            let store = self.core.shard_of(&self.read.persistence_id).store();
            let next = if rest.backward { store.skip_back_to_times(reached, times) } else { store.skip_to_times(reached, times) };
            if next != reached {
                self.skip_to(next, rest).await?;
            }
        }
        Ok(events)
    }

    /// Removes the events that the read would meet before `position` from `rest`. Positions rise with sequence numbers, so this is
    /// a binary search.
    async fn skip_to(&mut self, position: Position, rest: &mut Rest) -> Result<(), End> {
        let highest = self.state.map_or(rest.max, |state| state.highest);
        // The first number whose next event is past the boundary is in `low..=high`.
        let (mut low, mut high) = (rest.min.0, rest.max.min(highest).0 + 1);
        let is_past = |found: Position| if rest.backward { found > position } else { found >= position };
        while low < high {
            let middle = low + (high - low) / 2;
            let (min, max) = (SequenceNumber(middle), SequenceNumber(high - 1));
            let (mut probe, mut found) = (Rest { min, max, backward: false, events_max: 1 }, None);
            while found.is_none() && !probe.is_empty() {
                found = self.unfiltered_page(&mut probe).await?.pop();
            }
            match found {
                Some(found) if !is_past(found.position) => low = found.event.sequence_number.0 + 1,
                _ => high = middle,
            }
        }
        match rest.backward {
            true => rest.max = SequenceNumber(low - 1),
            false => rest.min = SequenceNumber(low),
        }
        if rest.min > rest.max.min(highest) {
            rest.events_max = 0;
        }
        Ok(())
    }

    async fn unfiltered_page(&mut self, rest: &mut Rest) -> Result<Vec<StoredEvent>, End> {
        let budget = &self.core.limits.read_budgets.replays;
        budget.wait().await;
        let _memory = self.sink.reserve(PAGE_MEMORY_BYTES).await?;
        let bytes_max = self.sink.page_bytes(PAGE_BYTES_TARGET);
        let read = PageRead {
            from: rest.min,
            to: rest.max,
            events_max: usize::try_from(rest.events_max).unwrap_or(usize::MAX).min(PAGE_EVENTS_MAX),
            bytes_max,
            include_deleted: self.read.include_deleted,
            skipped: self.read.skipped,
            continues_write: false,
            captured: self.state,
        };
        let persistence_id = &self.read.persistence_id;
        let store = self.core.shard_of(persistence_id).store();
        let page = match rest.backward {
            true => store.read_events_backward(persistence_id, read).await,
            false => store.read_events(persistence_id, read).await,
        };
        let page = page.map_err(|error| rpc_error::from_store_error(&error))?;
        // The bytes are charged when they are sent.
        budget.count(&(), page.events.len());
        self.state = Some(page.watermarks);
        rest.events_max -= page.events.len() as u64;
        match page.next {
            Some(next) if rest.backward => rest.max = next,
            Some(next) => rest.min = next,
            None => rest.events_max = 0,
        }
        Ok(page.events)
    }

    async fn send(&mut self, events: Vec<StoredEvent>) -> Result<(), End> {
        let state = self.state.filter(|_| self.sent_at.is_none()).map(|state| v1::ReplayEnd {
            highest: state.highest.to_wire(),
            deleted_to: state.deleted_to.to_wire(),
            removed_to: state.removed_to.to_wire(),
        });
        let count = events.len() as u64;
        let message = v1::ReadResponse { events: events.into_iter().map(Into::into).collect(), state };
        self.core.limits.read_budgets.replays.count(&message, 0);
        self.sink.send(message).await?;
        self.core.metrics.replayed_events.inc_by(count);
        self.sent_at = Some(Instant::now());
        Ok(())
    }
}
