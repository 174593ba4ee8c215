//! Event export to JSON Lines.
//!
//! Invariants
//! - In both orders, the lines of an atomic write are adjacent, and each has their number, so that an import detects a cut.
//! - Concurrent deletions do not fail an export. Events deleted before they are read are omitted, and the journal's deletion marks
//!   cover them and all earlier ones.
//! - A deletion never leaves the start of an atomic write in the export without its end.
//! - A replaced event has its replacement. A skipped one is exported whole, or the export fails, unless it is asked to omit them.
//!   A journal's marks then keep its highest sequence number.
//! - A journal that has events throughout the export is included.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;

use anyhow::Result;
use cairn_client::{Error, Listing, Replay};
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, StoredEvent, TimeRange, Timestamp};
use futures::{FutureExt, Stream, TryFutureExt, TryStreamExt};
use tokio::sync::Semaphore;

use super::format::{EventLine, render_deletion};
use crate::client::source::{Range, Source};
use crate::import::{InputDeletion, key_of};

/// Number of short replays prefetched. With fewer, an export of short journals waits for round trips.
const REPLAYS_AHEAD: usize = 64;
/// A journal with more events counts as [`LONG_REPLAY_WEIGHT`] short ones, because its stream buffers a megabyte.
const SHORT_EVENTS_MAX: u64 = 256;
const LONG_REPLAY_WEIGHT: u32 = 8;
/// The buffer is flushed at the first atomic write boundary after it reaches this size.
const BUFFER_BYTES: usize = 256 * 1024;

/// Order of the exported events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Order {
    /// By persistence id (bytewise), then by sequence number.
    Id,
    /// In commit order, with the shards merged by time. Deletion marks come last.
    Position,
}

/// What to export.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// The prefix of the persistence ids.
    pub prefix: &'a str,
    /// The times of the events. Only an export of all times has deletion marks, which describe whole journals.
    pub times: TimeRange,
    /// The order.
    pub order: Order,
    /// Whether to include skipped events.
    pub includes_skipped: bool,
}

impl Selection<'_> {
    /// What is read of each journal.
    fn range(self) -> Range {
        Range { include_deleted: true, include_skipped: self.includes_skipped, ..Range::ALL }
    }
}

/// The totals of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    /// The number of events.
    pub events: u64,
    /// Those among them that are skipped.
    pub skipped_events: u64,
    /// Whether the selected times leave out an event whose time is unknown.
    pub omits_undated: bool,
    /// Journals that have deleted events and snapshots. Their actors cannot recover without those.
    pub journals_needing_snapshots: u64,
}

/// Writes the selected events.
///
/// # Errors
/// If reading or writing fails.
pub async fn export(source: &Source, selection: Selection<'_>, out: &mut impl Write, progress: impl Fn(u64)) -> Result<Exported> {
    let mut writer = LineWriter::new(out, selection.times, &progress);
    match selection.order {
        Order::Id => by_id(source, selection, &mut writer).await?,
        Order::Position => by_position(source, selection, &mut writer).await?,
    }
    writer.finish()
}

async fn by_id(source: &Source, selection: Selection<'_>, writer: &mut LineWriter<'_>) -> Result<()> {
    let journals = source.journals(selection.prefix).into_stream();
    let mut started = std::pin::pin!(prefetched(journals, |listing| Events::start(source, listing, selection.range())));
    while let Some(events) = started.try_next().await? {
        events.write_all(writer).await?;
    }
    Ok(())
}

/// Runs `begin` for the next journals concurrently, and yields the results in order.
fn prefetched<T, Begun: Future<Output = Result<T, Error>>>(
    journals: impl Stream<Item = Result<Listing, Error>>,
    begin: impl Fn(Listing) -> Begun,
) -> impl Stream<Item = Result<T, Error>> {
    let room = Arc::new(Semaphore::new(REPLAYS_AHEAD));
    let admitted = journals.and_then(move |listing| {
        let is_short = listing.known.highest.0.saturating_sub(listing.known.removed_to.0) <= SHORT_EVENTS_MAX;
        Arc::clone(&room).acquire_many_owned(if is_short { 1 } else { LONG_REPLAY_WEIGHT }).map(|permit| Ok((listing, permit)))
    });
    let begun = admitted.map_ok(move |(listing, permit)| begin(listing).map_ok(|begun| (begun, permit)));
    begun.try_buffered(REPLAYS_AHEAD).map_ok(|(begun, _permit)| begun)
}

/// A replay that resumes after concurrent deletions.
struct Events<'a> {
    source: &'a Source,
    listing: Listing,
    replay: Replay,
    /// The event that was read last, until it is written.
    next: Option<StoredEvent>,
    /// What is left to read.
    rest: Range,
}

impl<'a> Events<'a> {
    /// Prefetches the first message.
    async fn start(source: &'a Source, listing: Listing, rest: Range) -> Result<Self, Error> {
        let replay = source.replay(&listing.persistence_id, rest);
        let mut events = Self { source, listing, replay, next: None, rest };
        events.advance().await.map(|_| events)
    }

    /// Writes all events, and then the deletion marks of the state that they were read from.
    async fn write_all(mut self, writer: &mut LineWriter<'_>) -> Result<()> {
        while let Some(event) = self.next.take() {
            writer.write(&self.listing.persistence_id, event)?;
            if self.advance().await? {
                // The last atomic write may be incomplete. It has been deleted in any case.
                writer.discard_last_write_of(&self.listing.persistence_id);
            }
        }
        let Listing { persistence_id, known, .. } = &mut self.listing;
        let deleted_to = self.replay.end().map_or(known.deleted_to, |end| end.deleted_to);
        if deleted_to != known.deleted_to {
            let removed_to = self.source.journal(persistence_id).highest_acknowledged().await?.removed_to;
            (known.deleted_to, known.removed_to) = (deleted_to, removed_to.min(deleted_to));
        }
        let highest = self.replay.end().map(|end| end.highest).filter(|highest| *highest >= self.rest.from);
        writer.write_marks(self.listing, highest)
    }

    /// Reads the next event. Returns whether a deletion overtook the replay.
    async fn advance(&mut self) -> Result<bool, Error> {
        let mut was_overtaken = false;
        self.next = loop {
            match self.replay.next().await {
                // The new replay starts after the deleted range, so only another deletion can repeat this.
                Err(Error::Gone { .. }) => {
                    was_overtaken = true;
                    self.replay = self.source.replay(&self.listing.persistence_id, self.rest);
                }
                next => break next?,
            }
        };
        self.rest.from = self.next.as_ref().map_or(self.rest.from, |next| SequenceNumber(next.event.sequence_number.0 + 1));
        Ok(was_overtaken)
    }
}

/// The last exported sequence number of each journal.
type LastNumbers = BTreeMap<u128, SequenceNumber>;

async fn by_position(source: &Source, selection: Selection<'_>, writer: &mut LineWriter<'_>) -> Result<()> {
    let (count, mut shards) = (source.shards().await?, Vec::new());
    for shard in 0..count {
        let request = source.subscribe(ShardId(shard), count).prefix(selection.prefix).include_deleted();
        let request = if selection.includes_skipped { request.include_skipped() } else { request };
        if !selection.times.contains(Timestamp::UNKNOWN) {
            let mut undated = request.clone().since(Timestamp::UNKNOWN).until(Timestamp::UNKNOWN).current().start();
            writer.totals.omits_undated |= undated.next().await?.is_some();
        }
        let mut events = request.since(selection.times.since).until(selection.times.until).current().start();
        shards.push((events.next().await?, events));
    }
    let mut exported = LastNumbers::new();
    while let Some((_, (next, events))) =
        shards.iter_mut().filter_map(|shard| Some((shard.0.as_ref()?.stored.timestamp, shard))).min_by_key(|(time, _)| *time)
    {
        let first = next.as_ref().expect("it has a time");
        let (id, write, number) = (first.persistence_id.clone(), first.stored.write_first, first.stored.event.sequence_number);
        let last = exported.entry(key_of(&id)).or_insert(number);
        while let Some(event) = next.take_if(|event| event.stored.write_first == write && event.persistence_id == id) {
            *last = event.stored.event.sequence_number;
            writer.write(&id, event.stored)?;
            *next = events.next().await?;
        }
    }
    if selection.times == TimeRange::ALL { write_marks(source, selection, &exported, writer).await } else { Ok(()) }
}

/// Writes the deletion marks. If they cover all that was exported of a journal, its later events come first. A durable state that
/// is updated during the export would otherwise be lost.
async fn write_marks(
    source: &Source,
    selection: Selection<'_>,
    exported: &LastNumbers,
    writer: &mut LineWriter<'_>,
) -> Result<()> {
    let (mut journals, all) = (source.journals(selection.prefix), selection.range());
    while let Some(listing) = journals.next().await? {
        let (id, known) = (&listing.persistence_id, &listing.known);
        let last = exported.get(&key_of(id)).copied().unwrap_or_default();
        if known.deleted_to.0 > 0 && known.deleted_to >= last && known.highest > last.max(known.removed_to) {
            Events::start(source, listing, Range { from: SequenceNumber(last.0 + 1), ..all }).await?.write_all(writer).await?;
        } else if known.highest > last.max(known.removed_to) {
            // The later events are new, or skipped and omitted.
            let later = Range { from: SequenceNumber(last.0 + 1), to: known.highest, ..all };
            let skipped = match source.replay(id, later).next().await {
                Err(Error::Gone { .. }) => None,
                next => next?.is_none().then_some(known.highest),
            };
            writer.write_marks(listing, skipped)?;
        } else {
            writer.write_marks(listing, None)?;
        }
    }
    Ok(())
}

struct LineWriter<'a> {
    out: &'a mut dyn Write,
    times: TimeRange,
    buffer: Vec<u8>,
    /// The lines of the last atomic write. They are rendered once their number is known.
    open: Vec<EventLine>,
    /// The journals with a line that is not deleted.
    live: BTreeSet<u128>,
    totals: Exported,
    progress: &'a dyn Fn(u64),
}

impl<'a> LineWriter<'a> {
    fn new(out: &'a mut dyn Write, times: TimeRange, progress: &'a dyn Fn(u64)) -> Self {
        Self {
            out,
            times,
            buffer: Vec::with_capacity(BUFFER_BYTES),
            open: Vec::new(),
            live: BTreeSet::new(),
            totals: Exported::default(),
            progress,
        }
    }

    fn write(&mut self, persistence_id: &PersistenceId, mut event: StoredEvent) -> Result<()> {
        if self.open.last().is_some_and(|last| (&last.persistence_id, last.write) != (persistence_id, event.write_first)) {
            self.close_write()?;
        }
        if self.times.contains(event.timestamp) {
            if event.repair.withheld {
                let message = format!(
                    "event {} of {persistence_id:?} is skipped, and only the role `admin` may read it; use such a token, or leave \
                     skipped events out with --without-skipped",
                    event.event.sequence_number
                );
                return Err(Error::Denied { message }.into());
            }
            if event.deleted {
                // An import refuses a deleted event after a live one. The marks cover a deletion during the export.
                event.deleted = !self.live.contains(&key_of(persistence_id));
            } else {
                self.live.insert(key_of(persistence_id));
            }
            self.open.push(EventLine::of(persistence_id, event));
        } else {
            self.totals.omits_undated |= !event.timestamp.is_known();
        }
        Ok(())
    }

    /// `omitted` is the highest sequence number, if that event is not exported.
    fn write_marks(
        &mut self,
        Listing { persistence_id, known, snapshots, .. }: Listing,
        omitted: Option<SequenceNumber>,
    ) -> Result<()> {
        self.close_write()?;
        let highest = omitted.filter(|highest| *highest > known.removed_to).unwrap_or_default();
        if known.deleted_to.max(highest).0 > 0 && self.times == TimeRange::ALL {
            let marks = InputDeletion { persistence_id, deleted_to: known.deleted_to, removed_to: known.removed_to, highest };
            render_deletion(&marks, &mut self.buffer);
            self.totals.journals_needing_snapshots += u64::from(snapshots > 0 && known.deleted_to.0 > 0);
        }
        Ok(())
    }

    fn discard_last_write_of(&mut self, persistence_id: &PersistenceId) {
        self.open.retain(|line| line.persistence_id != *persistence_id);
    }

    fn close_write(&mut self) -> Result<()> {
        // A write whose first events are deleted is named as an import would store it.
        let (first, count) = (self.open.first().map(|first| first.event.sequence_number), self.open.len());
        for line in self.open.drain(..) {
            self.totals.skipped_events += u64::from(line.is_skipped);
            EventLine { write: first.unwrap_or(line.write), write_events: Some(count), ..line }.render(&mut self.buffer);
        }
        self.totals.events += count as u64;
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        (self.progress)(self.totals.events);
        Ok(())
    }

    fn finish(mut self) -> Result<Exported> {
        self.close_write()?;
        self.flush()?;
        self.out.flush()?;
        Ok(self.totals)
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;
    use cairn_client::{Deletion, Journal};
    use futures::StreamExt;
    use tokio::runtime::Handle;

    use super::*;
    use crate::jsonl::format::Line;

    #[tokio::test(start_paused = true)]
    async fn more_short_journals_are_prefetched_than_long_ones() {
        for (highest, expected) in [(SHORT_EVENTS_MAX, 64), (SHORT_EVENTS_MAX + 1, 8)] {
            let head = cairn_machine::Head { highest: SequenceNumber(highest), ..Default::default() };
            let listing = Listing::new(PersistenceId::new("a").expect("a valid id"), &head, ShardId(0));
            let begun = std::cell::Cell::new(0);
            let begin = |_| {
                begun.update(|begun| begun + 1);
                std::future::pending::<Result<(), Error>>()
            };
            let all = prefetched(futures::stream::repeat(listing).map(Ok), begin).count();
            tokio::time::timeout(std::time::Duration::from_secs(1), all).await.expect_err("no replay ends");
            assert_eq!(begun.get(), expected);
        }
    }

    /// A writer that runs `change` before accepting its first write.
    struct ChangeOnFirstWrite<Change> {
        change: Option<Change>,
        lines: Vec<u8>,
    }

    /// Exports while `change` runs at the first flush. Returns the events and each journal's `deleted_to`.
    async fn exported_under(cluster: &MemoryCairn, order: Order, change: impl Future<Output = ()>) -> (Vec<EventLine>, Vec<u64>) {
        let mut out = ChangeOnFirstWrite { change: Some(change), lines: Vec::new() };
        let selection = Selection { prefix: "", times: TimeRange::ALL, order, includes_skipped: true };
        let exported = export(&Source::cluster(cluster.client()), selection, &mut out, |_| {}).await;
        crate::jsonl::input::Inputs::new(&out.lines[..]).check(None).await.expect("an import accepts it");
        let (mut events, mut marks) = (Vec::new(), Vec::new());
        for line in String::from_utf8(out.lines).expect("lines are text").lines() {
            match Line::parse(line).expect("a valid line") {
                Line::Event(event) => events.push(*event),
                Line::Deletion(deletion) => marks.push(deletion.deleted_to.0),
            }
        }
        assert_eq!(exported.expect("a deletion does not fail the export").events, events.len() as u64);
        (events, marks)
    }

    async fn long_journal(cluster: &MemoryCairn) -> Journal {
        let journal = cluster.client().journal("long").expect("a valid id");
        let mut writer = journal.claim().await.expect("the claim succeeds");
        writer.write(vec![vec![vec![0_u8; 2_048].into()]; 1_000]).await.expect("they are stored");
        journal
    }

    impl<Change: Future<Output = ()>> Write for ChangeOnFirstWrite<Change> {
        fn write(&mut self, lines: &[u8]) -> std::io::Result<usize> {
            if let Some(change) = self.change.take() {
                tokio::task::block_in_place(|| Handle::current().block_on(change));
            }
            self.lines.write(lines)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn export_during_a_logical_deletion_has_every_event_and_the_mark() {
        for order in [Order::Id, Order::Position] {
            let cluster = MemoryCairn::new();
            let journal = long_journal(&cluster).await;
            cluster.break_streams_after(Some(1));
            let deleting = async {
                journal.delete_to(SequenceNumber(500), Deletion::Logical).await.expect("the deletion succeeds");
            };
            let (lines, marks) = exported_under(&cluster, order, deleting).await;
            // A replay has the state of its start.
            assert_eq!((lines.len(), marks), (1_000, if order == Order::Id { vec![] } else { vec![500] }));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn export_resumes_after_a_concurrent_deletion_and_marks_it() {
        for order in [Order::Id, Order::Position] {
            let cluster = MemoryCairn::new();
            let journal = long_journal(&cluster).await;
            // Ensures that only the first message has arrived when the deletion runs.
            cluster.break_streams_after(Some(1));
            let deleting = async {
                journal.delete_to(SequenceNumber(500), Deletion::Permanent).await.expect("the deletion succeeds");
            };
            let (lines, marks) = exported_under(&cluster, order, deleting).await;
            let numbers: Vec<_> = lines.iter().map(|line| line.event.sequence_number.0).collect();
            let read_before = numbers.iter().take_while(|number| **number <= 500).count() as u64;
            assert!(read_before < 500, "all were read before they were deleted");
            assert!(numbers.into_iter().eq((1..=read_before).chain(501..=1_000)));
            assert_eq!(marks, [500], "{order:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn export_omits_an_atomic_write_whose_end_was_deleted_before_it_was_read() {
        for (deleted_to, left) in [(1_001, vec![1, 1_002]), (1_002, vec![1])] {
            let cluster = MemoryCairn::new();
            let mut writer = cluster.client().journal("a").expect("a valid id").claim().await.expect("the claim succeeds");
            // Fills the buffer, so that the flush, and with it the deletion, happens when the long write starts.
            writer.append(vec![0_u8; BUFFER_BYTES]).await.expect("it is stored");
            writer.append_all(vec![vec![0_u8; 2_048]; 1_000]).await.expect("they are stored");
            writer.append("last").await.expect("it is stored");
            cluster.break_streams_after(Some(1));
            let deleting = async {
                writer.journal().delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.expect("the deletion succeeds");
            };
            let (lines, marks) = exported_under(&cluster, Order::Id, deleting).await;
            assert_eq!(marks, [deleted_to]);
            assert_eq!(Vec::from_iter(lines.iter().map(|line| line.event.sequence_number.0)), left);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn export_by_position_includes_a_journal_whose_only_event_is_superseded() {
        let cluster = MemoryCairn::new();
        long_journal(&cluster).await;
        // "lone" and "long" have adjacent slices, so they share a shard.
        let mut state = cluster.client().journal("lone").expect("a valid id").claim().await.expect("the claim succeeds");
        state.append("old").await.expect("it is stored");
        cluster.break_streams_after(Some(1));
        let changing = async {
            state.append("new").await.expect("it is stored");
            state.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.expect("the deletion succeeds");
        };
        let (lines, marks) = exported_under(&cluster, Order::Position, changing).await;
        assert_eq!(marks, [1]);
        let of_state = lines.iter().filter(|line| line.persistence_id.as_str() == "lone");
        assert_eq!((lines.len(), of_state.map(|line| line.event.sequence_number.0).collect()), (1_001, vec![2]));
    }
}
