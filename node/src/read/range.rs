//! `Streams.Read`: streams a range of one journal, forward or backward, from one state.
//!
//! Sequence numbers may have gaps, so the start of the last N events cannot be computed. It is found by reading backward and
//! counting. A read by time searches the journal for the positions that the time index does not rule out.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{self, Failure};
use cairn_api::{Count, Read};
use cairn_machine::{Position, SequenceNumber, StoredEvent, TimeRange};
use cairn_storage::store::Replay as PageRead;
use tokio::time::Instant;

use super::journal_reader::{JournalReader, Rest};
use super::stream::{End, ResponseStream, Sink, produce};
use crate::core::{Core, Shard};

/// While counting, an empty message is sent this often, so that the reader does not consider the node unresponsive.
const IDLE_MAX: Duration = Duration::from_millis(500);

/// Opens a read. On return, the replica has the requested freshness.
pub(crate) async fn open(core: &Arc<Core>, read: Read, deadline: Instant) -> Result<ResponseStream<v1::ReadResponse>, Failure> {
    let permit = core.fresh_replay_permit(&read.persistence_id, read.freshness, deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, |mut sink| async move {
        let shard = shared.shard_of(&read.persistence_id);
        let page = PageRead { include_deleted: read.include_deleted, skipped: read.skipped, ..PageRead::ALL };
        let journal = JournalReader::new(&shared, shard, &read.persistence_id, page);
        Reader { journal, shard, sink: &mut sink, read: &read, sent_at: None }.run().await
    }))
}

struct Reader<'a> {
    journal: JournalReader<'a>,
    shard: &'a Shard,
    sink: &'a mut Sink<v1::ReadResponse>,
    read: &'a Read,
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
            return self.journal.page(rest, self.sink).await;
        }
        let events_max = std::mem::replace(&mut rest.events_max, u64::MAX);
        let mut events = self.journal.page(rest, self.sink).await?;
        let reached = events.last().map(|last| last.position);
        events.retain(|event| times.contains(event.timestamp));
        events.truncate(usize::try_from(events_max).unwrap_or(usize::MAX));
        rest.events_max = if rest.is_empty() { 0 } else { events_max - events.len() as u64 };
        if let Some(reached) = reached.filter(|_| !rest.is_empty()) {
            let store = self.shard.store();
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
        let highest = self.journal.state.highest;
        // The first number whose next event is past the boundary is in `low..=high`.
        let (mut low, mut high) = (rest.min.0, rest.max.min(highest).0 + 1);
        let is_past = |found: Position| if rest.backward { found > position } else { found >= position };
        while low < high {
            let middle = low + (high - low) / 2;
            let (min, max) = (SequenceNumber(middle), SequenceNumber(high - 1));
            let (mut probe, mut found) = (Rest { min, max, backward: false, events_max: 1 }, None);
            while found.is_none() && !probe.is_empty() {
                found = self.journal.page(&mut probe, self.sink).await?.pop();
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

    async fn send(&mut self, events: Vec<StoredEvent>) -> Result<(), End> {
        let (count, state) = (events.len(), self.sent_at.is_none().then(|| self.journal.state_to_wire()));
        let message = v1::ReadResponse { events: events.into_iter().map(Into::into).collect(), state };
        self.journal.send(message, count, self.sink).await?;
        self.sent_at = Some(Instant::now());
        Ok(())
    }
}
