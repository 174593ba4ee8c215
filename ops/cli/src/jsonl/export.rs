//! Event export to JSON Lines.
//!
//! Invariants
//! - In both orders, the lines of an atomic write are adjacent, as the import requires.
//! - They are also flushed together. If the source fails, the output never ends inside an atomic write, which an import would
//!   treat as complete. An export that is interrupted while blocked on a pipe may end anywhere, and only its exit code shows
//!   that.
//! - Concurrent deletions do not fail an export. Events deleted before they are read are omitted and reported by
//!   [`DeletionCounts::warning`]. If that leaves a hole after exported events, the journal is listed in [`Holes`].
//! - A deletion never leaves the start of an atomic write in the export without its end.
//! - A journal that has events throughout the export is included.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use anyhow::Result;
use cairn_client::{Error, Listing, Replay};
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, StoredEvent};
use futures::{FutureExt, Stream, TryFutureExt, TryStreamExt};
use tokio::sync::Semaphore;

use crate::client::source::{Range, Source};
use crate::jsonl::format::Line;

/// Number of short replays prefetched. With fewer, an export of short journals waits for round trips.
const REPLAYS_AHEAD: usize = 64;
/// A journal with more events counts as [`LONG_REPLAY_WEIGHT`] short ones, because its stream buffers a megabyte.
const SHORT_EVENTS_MAX: u64 = 256;
const LONG_REPLAY_WEIGHT: u32 = 8;
/// The buffer is flushed at the first atomic write boundary after it reaches this size.
const BUFFER_BYTES: usize = 256 * 1024;

/// Order of the exported events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Order {
    /// By persistence id (bytewise), then by sequence number.
    #[default]
    Id,
    /// Shard by shard, in commit order. Journals whose events were all superseded during the export come last. Keeps all
    /// persistence ids in memory.
    Position,
}

/// Journals for which a concurrent deletion left a hole: the export has some of the deleted events but not all, a state that
/// never existed. The value is the sequence number to delete up to after an import.
///
/// In position order, a hole at the end of a journal cannot be distinguished from events written later.
pub type Holes = BTreeMap<PersistenceId, SequenceNumber>;

/// Writes the events of all journals that match `prefix` and returns their count.
///
/// # Errors
/// If reading or writing fails.
pub async fn export(
    source: &Source,
    prefix: &str,
    order: Order,
    out: &mut impl Write,
    holes: &mut Holes,
    progress: impl Fn(u64),
) -> Result<u64> {
    let mut writer = LineWriter::new(out, progress);
    match order {
        Order::Id => by_id(source, prefix, &mut writer, holes).await?,
        Order::Position => by_position(source, prefix, &mut writer, holes).await?,
    }
    writer.finish()
}

/// Counts of the journals that have deleted events.
#[derive(Default)]
pub struct DeletionCounts {
    /// Journals that still have events or snapshots.
    partial: u64,
    first_partial: Option<PersistenceId>,
    /// Fully deleted journals. These matter only if they were deleted during the export.
    gone: u64,
}

impl DeletionCounts {
    /// Counts the journals that match `prefix`.
    ///
    /// # Errors
    /// If listing the journals fails.
    pub async fn of(source: &Source, prefix: &str) -> Result<Self, Error> {
        let (mut journals, mut losses) = (source.journals(prefix), Self::default());
        while let Some(Listing { persistence_id, known, snapshots, .. }) = journals.next().await? {
            if known.deleted_to == SequenceNumber(0) {
                continue;
            }
            if known.deleted_to < known.highest || snapshots > 0 {
                losses.partial += 1;
                losses.first_partial.get_or_insert(persistence_id);
            } else {
                losses.gone += 1;
            }
        }
        Ok(losses)
    }

    /// Returns a warning about what is missing from an export that started after `self` was counted, if anything is. The export
    /// is already complete, so a failed check is also only a warning.
    pub async fn warning(&self, source: &Source, prefix: &str) -> Option<String> {
        let now = match Self::of(source, prefix).await {
            Ok(now) => now,
            Err(error) => return Some(format!("could not check for journals with deleted events: {error}")),
        };
        let partial = now.first_partial.map(|first| {
            let count = now.partial;
            format!(
                "{count} journal(s) have deleted events that are not exported, such as {first:?}; run `cairn snapshot export` \
             for the snapshots that cover them"
            )
        });
        let gone = now.gone.saturating_sub(self.gone);
        let gone =
            (gone > 0).then(|| format!("{gone} journal(s) were fully deleted during the export and may be partly exported"));
        partial.into_iter().chain(gone).reduce(|partial, gone| format!("{partial}; {gone}"))
    }
}

async fn by_id<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let begin = |persistence_id: PersistenceId| async move {
        let mut events = Events::new(source, persistence_id);
        // Prefetch the first message.
        let first = events.next().await?;
        Ok::<_, Error>((first, events))
    };
    let mut started = std::pin::pin!(prefetched(source.journals(prefix).into_stream(), begin));
    while let Some((first, events)) = started.try_next().await? {
        if let Some(first) = first {
            events.write_from(first, writer, holes).await?;
        }
    }
    Ok(())
}

/// Runs `begin` for the next journals concurrently, and yields the results in order.
fn prefetched<T, Begun: Future<Output = Result<T, Error>>>(
    journals: impl Stream<Item = Result<Listing, Error>>,
    begin: impl Fn(PersistenceId) -> Begun,
) -> impl Stream<Item = Result<T, Error>> {
    let room = Arc::new(Semaphore::new(REPLAYS_AHEAD));
    let admitted = journals.and_then(move |Listing { persistence_id, known, .. }| {
        let is_short = known.highest.0.saturating_sub(known.deleted_to.0) <= SHORT_EVENTS_MAX;
        Arc::clone(&room)
            .acquire_many_owned(if is_short { 1 } else { LONG_REPLAY_WEIGHT })
            .map(|permit| Ok((persistence_id, permit)))
    });
    let begun = admitted.map_ok(move |(persistence_id, permit)| begin(persistence_id).map_ok(|begun| (begun, permit)));
    begun.try_buffered(REPLAYS_AHEAD).map_ok(|(begun, _permit)| begun)
}

/// A replay that resumes after concurrent deletions.
struct Events<'a> {
    source: &'a Source,
    persistence_id: PersistenceId,
    replay: Replay,
    /// The next sequence number to read.
    from: SequenceNumber,
    /// Whether the last call to `next` skipped deleted events.
    was_overtaken: bool,
}

impl<'a> Events<'a> {
    fn new(source: &'a Source, persistence_id: PersistenceId) -> Self {
        let replay = source.replay(&persistence_id, Range::ALL);
        Self { source, persistence_id, replay, from: Range::ALL.from, was_overtaken: false }
    }

    /// Writes `first` and all remaining events.
    async fn write_from<W: Write, P: Fn(u64)>(
        mut self,
        first: StoredEvent,
        writer: &mut LineWriter<'_, W, P>,
        holes: &mut Holes,
    ) -> Result<()> {
        let lines_before = writer.count;
        writer.write(&Line::of(&self.persistence_id, first))?;
        loop {
            let next = self.next().await?;
            if self.was_overtaken {
                // The last atomic write may be incomplete. It has been deleted in any case, so drop it.
                writer.discard_last_write_of(&self.persistence_id);
                if writer.count > lines_before {
                    let resumes_at = next.as_ref().map_or(self.from, |event| event.event.sequence_number);
                    holes.insert(self.persistence_id.clone(), SequenceNumber(resumes_at.0 - 1));
                }
            }
            let Some(event) = next else { return Ok(()) };
            writer.write(&Line::of(&self.persistence_id, event))?;
        }
    }

    async fn next(&mut self) -> Result<Option<StoredEvent>, Error> {
        self.was_overtaken = false;
        loop {
            match self.replay.next().await {
                Ok(Some(event)) => {
                    self.from = SequenceNumber(event.event.sequence_number.0 + 1);
                    return Ok(Some(event));
                }
                // A deletion overtook the replay. The new replay starts after the deleted range, so only another deletion can
                // repeat this.
                Err(Error::Gone { .. }) => {
                    self.was_overtaken = true;
                    self.replay = self.source.replay(&self.persistence_id, Range { from: self.from, ..Range::ALL });
                }
                ended => return ended,
            }
        }
    }
}

/// Tracks gaps in one journal's sequence numbers during an export by position.
#[derive(Default)]
struct GapTracker {
    last: SequenceNumber,
    /// First and last sequence number missing between exported events, either deleted or skipped by the writer.
    gap: Option<(SequenceNumber, SequenceNumber)>,
}

impl GapTracker {
    fn note(&mut self, number: SequenceNumber) {
        let next = SequenceNumber(self.last.0 + 1);
        if self.last.0 > 0 && next < number {
            self.gap = Some((self.gap.map_or(next, |(first, _)| first), SequenceNumber(number.0 - 1)));
        }
        self.last = number;
    }

    /// The value for [`Holes`], if any of the missing numbers is now deleted.
    fn hole(&self, deleted_to: SequenceNumber) -> Option<SequenceNumber> {
        self.gap.filter(|(first, _)| *first <= deleted_to).map(|(_, last)| last.min(deleted_to))
    }
}

async fn by_position<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let mut exported = BTreeMap::<PersistenceId, GapTracker>::new();
    for shard in 0..source.shards().await? {
        let mut events = source.shard(ShardId(shard));
        while let Some(event) = events.next().await? {
            if event.persistence_id.as_str().starts_with(prefix) {
                let number = event.stored.event.sequence_number;
                writer.write(&Line::of(&event.persistence_id, event.stored))?;
                exported.entry(event.persistence_id).or_default().note(number);
            }
        }
    }
    overtaken(source, prefix, &exported, writer, holes).await
}

/// Handles journals whose events were deleted before they were read. Records holes, and exports journals whose remaining events
/// all lie past the end of the shard scan. A durable state that is updated during the export is such a journal.
async fn overtaken<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    exported: &BTreeMap<PersistenceId, GapTracker>,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let mut journals = source.journals(prefix);
    while let Some(Listing { persistence_id, known, .. }) = journals.next().await? {
        if let Some(gaps) = exported.get(&persistence_id) {
            holes.extend(gaps.hole(known.deleted_to).map(|deleted_to| (persistence_id, deleted_to)));
        } else if (1..known.highest.0).contains(&known.deleted_to.0) {
            let mut events = Events::new(source, persistence_id);
            if let Some(first) = events.next().await? {
                events.write_from(first, writer, holes).await?;
            }
        }
    }
    Ok(())
}

struct LineWriter<'a, W, P> {
    out: &'a mut W,
    buffer: Vec<u8>,
    last: Option<LastWrite>,
    count: u64,
    progress: P,
}

/// The atomic write of the most recent line. All its lines are still in the buffer.
struct LastWrite {
    persistence_id: PersistenceId,
    first: SequenceNumber,
    /// Buffer length before its first line.
    bytes_before: usize,
    /// Number of exported lines before its first line.
    lines_before: u64,
}

impl<'a, W: Write, P: Fn(u64)> LineWriter<'a, W, P> {
    fn new(out: &'a mut W, progress: P) -> Self {
        Self { out, buffer: Vec::with_capacity(BUFFER_BYTES), last: None, count: 0, progress }
    }

    fn write(&mut self, line: &Line) -> Result<()> {
        if self.last.as_ref().is_none_or(|last| (&last.persistence_id, last.first) != (&line.persistence_id, line.write)) {
            if self.buffer.len() >= BUFFER_BYTES {
                self.flush()?;
            }
            let (bytes_before, lines_before) = (self.buffer.len(), self.count);
            self.last =
                Some(LastWrite { persistence_id: line.persistence_id.clone(), first: line.write, bytes_before, lines_before });
        }
        line.render(&mut self.buffer);
        self.count += 1;
        Ok(())
    }

    fn discard_last_write_of(&mut self, persistence_id: &PersistenceId) {
        if let Some(last) = self.last.take_if(|last| last.persistence_id == *persistence_id) {
            self.buffer.truncate(last.bytes_before);
            self.count = last.lines_before;
        }
    }

    fn flush(&mut self) -> Result<()> {
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        (self.progress)(self.count);
        Ok(())
    }

    fn finish(mut self) -> Result<u64> {
        self.flush()?;
        self.out.flush()?;
        Ok(self.count)
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;
    use cairn_client::{Deletion, Journal, NewSnapshot};
    use cairn_machine::{Event, Payload};
    use futures::StreamExt;
    use tokio::runtime::Handle;

    use super::*;

    /// Records each write separately.
    #[derive(Default)]
    struct Pieces(Vec<Vec<u8>>);

    impl Write for Pieces {
        fn write(&mut self, piece: &[u8]) -> std::io::Result<usize> {
            self.0.push(piece.to_owned());
            Ok(piece.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn output_is_flushed_only_between_atomic_writes() {
        let payload = Payload { bytes: vec![0; BUFFER_BYTES / 4].into(), ..Payload::default() };
        let mut pieces = Pieces::default();
        let mut writer = LineWriter::new(&mut pieces, |_| {});
        for (persistence_id, write, events) in [("a", 1, 10), ("a", 11, 1), ("b", 11, 7), ("b", 18, 1)] {
            for number in write..write + events {
                let event = Event { sequence_number: SequenceNumber(number), payload: payload.clone(), ..Event::default() };
                let persistence_id = PersistenceId::new(persistence_id).expect("a valid id");
                writer.write(&Line { persistence_id, write: SequenceNumber(write), event }).expect("writing to memory succeeds");
            }
        }
        assert_eq!(writer.finish().expect("writing to memory succeeds"), 19);
        let lines: Vec<_> = pieces.0.iter().map(|piece| piece.iter().filter(|&&byte| byte == b'\n').count()).collect();
        assert_eq!(lines, [10, 8, 1]);
    }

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

    /// Exports while `change` runs at the first flush. Returns the lines and the sequence numbers of the holes.
    async fn exported_under(cluster: &MemoryCairn, order: Order, change: impl Future<Output = ()>) -> (Vec<Line>, Vec<u64>) {
        let mut out = ChangeOnFirstWrite { change: Some(change), lines: Vec::new() };
        let mut holes = Holes::new();
        let events = export(&Source::cluster(cluster.client()), "", order, &mut out, &mut holes, |_| {})
            .await
            .expect("a deletion does not fail the export");
        let text = String::from_utf8(out.lines).expect("lines are text");
        assert_eq!(text.lines().count() as u64, events);
        let lines = text.lines().map(|line| Line::parse(line).expect("a valid line"));
        (lines.collect(), holes.into_values().map(|number| number.0).collect())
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
    async fn export_resumes_after_a_concurrent_deletion_and_reports_the_hole() {
        for order in [Order::Id, Order::Position] {
            let cluster = MemoryCairn::new();
            let journal = long_journal(&cluster).await;
            // Ensures that only the first message has arrived when the deletion runs.
            cluster.break_streams_after(Some(1));
            let deleting = async {
                journal.delete_to(SequenceNumber(500), Deletion::Permanent).await.expect("the deletion succeeds");
            };
            let (lines, holes) = exported_under(&cluster, order, deleting).await;
            let numbers: Vec<_> = lines.iter().map(|line| line.event.sequence_number.0).collect();
            let read_before = numbers.iter().take_while(|number| **number <= 500).count() as u64;
            assert!(read_before < 500, "all were read before they were deleted");
            assert!(numbers.into_iter().eq((1..=read_before).chain(501..=1_000)));
            assert_eq!(holes, [500], "{order:?}");
        }
    }

    #[test]
    fn gap_is_a_hole_only_as_far_as_it_is_deleted() {
        let mut gaps = GapTracker::default();
        for number in [3, 4, 7, 8, 20] {
            gaps.note(SequenceNumber(number));
        }
        let holes = [2, 4, 5, 10, 25].map(|deleted_to| gaps.hole(SequenceNumber(deleted_to)).map(|number| number.0));
        assert_eq!(holes, [None, None, Some(5), Some(10), Some(19)]);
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
            let (lines, holes) = exported_under(&cluster, Order::Id, deleting).await;
            assert!(matches!(holes[..], [hole] if (1..=deleted_to).contains(&hole)), "{holes:?}");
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
        let (lines, holes) = exported_under(&cluster, Order::Position, changing).await;
        assert!(holes.is_empty(), "{holes:?}");
        let of_state = lines.iter().filter(|line| line.persistence_id.as_str() == "lone");
        assert_eq!((lines.len(), of_state.map(|line| line.event.sequence_number.0).collect()), (1_001, vec![2]));
    }

    #[tokio::test(start_paused = true)]
    async fn export_warns_of_deleted_events_but_not_of_journals_deleted_earlier() {
        let cluster = MemoryCairn::new();
        let source = Source::cluster(cluster.client());
        for (persistence_id, deleted_to, has_snapshot) in [("gone", 2, false), ("long", 1, false), ("saved", 2, true)] {
            let journal = cluster.client().journal(persistence_id).expect("a valid id");
            let mut writer = journal.claim().await.expect("the claim succeeds");
            writer.append_all(["one", "two"]).await.expect("they are stored");
            if has_snapshot {
                let snapshot = NewSnapshot { sequence_number: SequenceNumber(2), ..NewSnapshot::default() };
                journal.save_snapshot(snapshot).await.expect("it is saved");
            }
            journal.delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.expect("the deletion succeeds");
        }
        let before = DeletionCounts::of(&source, "").await.expect("they are listed");
        let message = before.warning(&source, "").await.expect("two journals have deleted events");
        assert!(
            message.starts_with("2 journal(s) have deleted")
                && message.contains("long")
                && !message.contains("during the export"),
            "{message}"
        );
        assert_eq!(before.warning(&source, "gone").await, None);
        let long = cluster.client().journal("long").expect("a valid id");
        long.delete_to(SequenceNumber(2), Deletion::Permanent).await.expect("the deletion succeeds");
        let message = before.warning(&source, "").await.expect("its first events may be in the export");
        assert!(
            message.starts_with("1 journal(s) have deleted") && message.contains("1 journal(s) were fully deleted"),
            "{message}"
        );
        cluster.stop(0);
        let message = before.warning(&source, "").await.expect("no node responds");
        assert!(message.contains("could not check"), "{message}");
    }
}
