//! Export: stored events into lines.
//!
//! Invariants
//! - The lines of one atomic write follow one another, in either order, so that an export can be imported.
//! - They are handed on together: an export whose source fails never ends within an atomic write, which an import would take for a whole one.
//!   One that is stopped while a pipe takes nothing may end anywhere, which only its exit code tells.
//! - Deletions do not end an export: what is deleted before its turn is left out, and [`Losses::lacking`] tells of it.
//!   Where that leaves a hole behind events of a journal, it is among the [`Holes`].
//! - No deletion leaves the beginning of an atomic write without its end.
//! - A journal that has events all the while is in the export.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::Result;
use cairn_client::{Error, Listing, Replay};
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, StoredEvent};
use futures::TryStreamExt;

use crate::client::source::{Range, Source};
use crate::jsonl::format::Line;

/// Replays opened ahead of the one that is written; each holds one message.
const REPLAYS_AHEAD: usize = 8;
/// Lines are handed on when this many bytes are there, and the atomic write that they end with is whole.
const BUFFER_BYTES: usize = 256 * 1024;

/// In which order events are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Order {
    /// By persistence id (bytewise), then by sequence number.
    #[default]
    Id,
    /// Shard by shard, in commit order; last come journals all of whose events gave way to newer ones meanwhile. Keeps all ids in memory.
    Position,
}

/// Journals of which an export has some events that were deleted meanwhile, and lacks others: the journal was never so while it was exported. Each
/// with the number up to which an import's events are to be deleted. By position a hole at the end is not known from what was written later.
pub type Holes = BTreeMap<PersistenceId, SequenceNumber>;

/// Writes the events of all journals with a prefix, and says how many they were.
///
/// # Errors
/// Why they cannot be read, or written.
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

/// The journals with a prefix that have lost events.
#[derive(Default)]
pub struct Losses {
    /// Those that have events or snapshots left.
    cut: u64,
    first_cut: Option<PersistenceId>,
    /// Those of which nothing is left. An export lacks nothing of them, unless that has come about while it was made.
    gone: u64,
}

impl Losses {
    /// As they are now.
    ///
    /// # Errors
    /// Why the journals cannot be listed.
    pub async fn of(source: &Source, prefix: &str) -> Result<Self, Error> {
        let (mut journals, mut losses) = (source.journals(prefix), Self::default());
        while let Some(Listing { persistence_id, known, snapshots, .. }) = journals.next().await? {
            if known.deleted_to == SequenceNumber(0) {
                continue;
            }
            if known.deleted_to < known.highest || snapshots > 0 {
                losses.cut += 1;
                losses.first_cut.get_or_insert(persistence_id);
            } else {
                losses.gone += 1;
            }
        }
        Ok(losses)
    }

    /// What an import of the export that was made since would lack, in words; none if nothing. The export is whole already: that this
    /// cannot be found out is told, too, and is no failure.
    pub async fn lacking(&self, source: &Source, prefix: &str) -> Option<String> {
        let now = match Self::of(source, prefix).await {
            Ok(now) => now,
            Err(error) => return Some(format!("whether journals lack events that are deleted is not known: {error}")),
        };
        let cut = now.first_cut.map(|first| {
            let count = now.cut;
            format!("{count} journal(s) lack events that are deleted, such as {first:?}; `cairn snapshot export` gives the snapshots that stand for them")
        });
        let gone = now.gone.saturating_sub(self.gone);
        let gone = (gone > 0).then(|| format!("{gone} journal(s) were deleted whole meanwhile, and may be exported in part"));
        cut.into_iter().chain(gone).reduce(|cut, gone| format!("{cut}; {gone}"))
    }
}

async fn by_id<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let journals = source.journals(prefix).into_stream().map_ok(|journal| journal.persistence_id);
    let begin = |persistence_id: PersistenceId| async move {
        let mut events = Events::new(source, persistence_id);
        // The first message of it is fetched here, before its turn comes.
        let first = events.next().await?;
        Ok::<_, Error>((first, events))
    };
    let mut begun = std::pin::pin!(journals.map_ok(begin).try_buffered(REPLAYS_AHEAD));
    while let Some((first, events)) = begun.try_next().await? {
        if let Some(first) = first {
            events.write_from(first, writer, holes).await?;
        }
    }
    Ok(())
}

/// The events of a journal, however many are deleted while they are read.
struct Events<'a> {
    source: &'a Source,
    persistence_id: PersistenceId,
    replay: Replay,
    /// The number after that of the last event.
    from: SequenceNumber,
    /// Whether a deletion came between the last event and the one before it, or the end.
    was_overtaken: bool,
}

impl<'a> Events<'a> {
    fn new(source: &'a Source, persistence_id: PersistenceId) -> Self {
        let replay = source.replay(&persistence_id, Range::ALL);
        Self { source, persistence_id, replay, from: Range::ALL.from, was_overtaken: false }
    }

    /// Writes the event that was read first, and all behind it.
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
                // Nothing tells whether it had more events. Whole or not, it is deleted by now.
                writer.take_back_last_write_of(&self.persistence_id);
                if writer.count > lines_before {
                    let goes_on_at = next.as_ref().map_or(self.from, |event| event.event.sequence_number);
                    holes.insert(self.persistence_id.clone(), SequenceNumber(goes_on_at.0 - 1));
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
                // A deletion was faster than the replay. The next one begins behind it, and ends so only by another deletion.
                Err(Error::Gone { .. }) => {
                    self.was_overtaken = true;
                    self.replay = self.source.replay(&self.persistence_id, Range { from: self.from, ..Range::ALL });
                }
                ended => return ended,
            }
        }
    }
}

/// The numbers of one journal that an export by position has met.
#[derive(Default)]
struct Met {
    last: SequenceNumber,
    /// The first and the last number that was left out between two events: by a deletion, or by the journal's writer.
    left_out: Option<(SequenceNumber, SequenceNumber)>,
}

impl Met {
    fn note(&mut self, number: SequenceNumber) {
        let next = SequenceNumber(self.last.0 + 1);
        if self.last.0 > 0 && next < number {
            self.left_out = Some((self.left_out.map_or(next, |(first, _)| first), SequenceNumber(number.0 - 1)));
        }
        self.last = number;
    }

    /// As in [`Holes`], if numbers that were left out are deleted by now.
    fn hole(&self, deleted_to: SequenceNumber) -> Option<SequenceNumber> {
        self.left_out.filter(|(first, _)| *first <= deleted_to).map(|(_, last)| last.min(deleted_to))
    }
}

async fn by_position<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let mut exported = BTreeMap::<PersistenceId, Met>::new();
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

/// Sees to the journals whose events were deleted before their turn. Some have a hole. Of others the next events came behind the end of their
/// shard, and are written now: so goes a durable state that changes meanwhile.
async fn overtaken<W: Write, P: Fn(u64)>(
    source: &Source,
    prefix: &str,
    exported: &BTreeMap<PersistenceId, Met>,
    writer: &mut LineWriter<'_, W, P>,
    holes: &mut Holes,
) -> Result<()> {
    let mut journals = source.journals(prefix);
    while let Some(Listing { persistence_id, known, .. }) = journals.next().await? {
        if let Some(met) = exported.get(&persistence_id) {
            holes.extend(met.hole(known.deleted_to).map(|deleted_to| (persistence_id, deleted_to)));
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

/// The atomic write of the last line; all its lines are in the buffer.
struct LastWrite {
    persistence_id: PersistenceId,
    first: SequenceNumber,
    /// Of the buffer.
    bytes_before: usize,
    /// Of the whole export.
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

    fn take_back_last_write_of(&mut self, persistence_id: &PersistenceId) {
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
    use tokio::runtime::Handle;

    use super::*;

    /// Keeps apart what is written at a time.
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
    fn an_export_can_break_off_between_atomic_writes_alone() {
        let payload = Payload { bytes: vec![0; BUFFER_BYTES / 4].into(), ..Payload::default() };
        let mut pieces = Pieces::default();
        let mut writer = LineWriter::new(&mut pieces, |_| {});
        for (persistence_id, write, events) in [("a", 1, 10), ("a", 11, 1), ("b", 11, 7), ("b", 18, 1)] {
            for number in write..write + events {
                let event = Event { sequence_number: SequenceNumber(number), payload: payload.clone(), ..Event::default() };
                let persistence_id = PersistenceId::new(persistence_id).expect("a good id");
                writer.write(&Line { persistence_id, write: SequenceNumber(write), event }).expect("memory takes it");
            }
        }
        assert_eq!(writer.finish().expect("memory takes it"), 19);
        let lines: Vec<_> = pieces.0.iter().map(|piece| piece.iter().filter(|&&byte| byte == b'\n').count()).collect();
        assert_eq!(lines, [10, 8, 1]);
    }

    /// Changes journals before it takes the first lines.
    struct Meddling<Change> {
        change: Option<Change>,
        lines: Vec<u8>,
    }

    /// The lines of an export of a long journal and of others, which are changed when it has begun; and the numbers of its holes.
    async fn exported_under(cluster: &MemoryCairn, order: Order, change: impl Future<Output = ()>) -> (Vec<Line>, Vec<u64>) {
        let mut out = Meddling { change: Some(change), lines: Vec::new() };
        let mut holes = Holes::new();
        let events = export(&Source::cluster(cluster.client()), "", order, &mut out, &mut holes, |_| {})
            .await
            .expect("a deletion is no failure");
        let text = String::from_utf8(out.lines).expect("lines are text");
        assert_eq!(text.lines().count() as u64, events);
        let lines = text.lines().map(|line| Line::parse(line).expect("a good line"));
        (lines.collect(), holes.into_values().map(|number| number.0).collect())
    }

    async fn long_journal(cluster: &MemoryCairn) -> Journal {
        let journal = cluster.client().journal("long").expect("a good id");
        let mut writer = journal.claim().await.expect("nobody else is there");
        writer.write(vec![vec![vec![0_u8; 2_048].into()]; 1_000]).await.expect("they are stored");
        journal
    }

    impl<Change: Future<Output = ()>> Write for Meddling<Change> {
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
    async fn an_export_goes_on_behind_what_is_deleted_while_it_is_read_and_names_the_hole() {
        for order in [Order::Id, Order::Position] {
            let cluster = MemoryCairn::new();
            let journal = long_journal(&cluster).await;
            // So that no more than the first message is here when events are deleted.
            cluster.break_streams_after(Some(1));
            let deleting = async {
                journal.delete_to(SequenceNumber(500), Deletion::Permanent).await.expect("it is answered");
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
    fn numbers_that_were_left_out_between_events_are_a_hole_as_far_as_they_are_deleted() {
        let mut met = Met::default();
        for number in [3, 4, 7, 8, 20] {
            met.note(SequenceNumber(number));
        }
        let holes = [2, 4, 5, 10, 25].map(|deleted_to| met.hole(SequenceNumber(deleted_to)).map(|number| number.0));
        assert_eq!(holes, [None, None, Some(5), Some(10), Some(19)]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_export_has_nothing_of_an_atomic_write_whose_end_is_deleted_before_it_is_read() {
        for (deleted_to, left) in [(1_001, vec![1, 1_002]), (1_002, vec![1])] {
            let cluster = MemoryCairn::new();
            let mut writer = cluster.client().journal("a").expect("a good id").claim().await.expect("nobody else is there");
            // Fills the buffer: it is handed on, and the deletion comes, when the long write begins.
            writer.append(vec![0_u8; BUFFER_BYTES]).await.expect("it is stored");
            writer.append_all(vec![vec![0_u8; 2_048]; 1_000]).await.expect("they are stored");
            writer.append("last").await.expect("it is stored");
            cluster.break_streams_after(Some(1));
            let deleting = async {
                writer.journal().delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.expect("it is answered");
            };
            let (lines, holes) = exported_under(&cluster, Order::Id, deleting).await;
            assert!(matches!(holes[..], [hole] if (1..=deleted_to).contains(&hole)), "{holes:?}");
            assert_eq!(Vec::from_iter(lines.iter().map(|line| line.event.sequence_number.0)), left);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_export_by_position_has_a_journal_whose_only_event_gives_way_to_the_next_meanwhile() {
        let cluster = MemoryCairn::new();
        long_journal(&cluster).await;
        // In the shard of the long one, as their slices are neighbours.
        let mut state = cluster.client().journal("lone").expect("a good id").claim().await.expect("nobody else is there");
        state.append("old").await.expect("it is stored");
        cluster.break_streams_after(Some(1));
        let changing = async {
            state.append("new").await.expect("it is stored");
            state.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.expect("it is answered");
        };
        let (lines, holes) = exported_under(&cluster, Order::Position, changing).await;
        assert!(holes.is_empty(), "{holes:?}");
        let of_state = lines.iter().filter(|line| line.persistence_id.as_str() == "lone");
        assert_eq!((lines.len(), of_state.map(|line| line.event.sequence_number.0).collect()), (1_001, vec![2]));
    }

    #[tokio::test(start_paused = true)]
    async fn an_export_tells_of_journals_that_lack_events_and_of_none_that_was_all_deleted_before_it() {
        let cluster = MemoryCairn::new();
        let source = Source::cluster(cluster.client());
        for (persistence_id, deleted_to, has_snapshot) in [("gone", 2, false), ("long", 1, false), ("saved", 2, true)] {
            let journal = cluster.client().journal(persistence_id).expect("a good id");
            let mut writer = journal.claim().await.expect("nobody else is there");
            writer.append_all(["one", "two"]).await.expect("they are stored");
            if has_snapshot {
                let snapshot = NewSnapshot { sequence_number: SequenceNumber(2), ..NewSnapshot::default() };
                journal.save_snapshot(snapshot).await.expect("it is saved");
            }
            journal.delete_to(SequenceNumber(deleted_to), Deletion::Permanent).await.expect("it is answered");
        }
        let before = Losses::of(&source, "").await.expect("they are listed");
        let told = before.lacking(&source, "").await.expect("two of them do");
        assert!(told.starts_with("2 journal(s) lack") && told.contains("long") && !told.contains("meanwhile"), "{told}");
        assert_eq!(before.lacking(&source, "gone").await, None);
        let long = cluster.client().journal("long").expect("a good id");
        long.delete_to(SequenceNumber(2), Deletion::Permanent).await.expect("it is answered");
        let told = before.lacking(&source, "").await.expect("its first events may be in the export");
        assert!(told.starts_with("1 journal(s) lack") && told.contains("1 journal(s) were deleted whole"), "{told}");
        cluster.stop(0);
        let told = before.lacking(&source, "").await.expect("nobody answers");
        assert!(told.contains("not known"), "{told}");
    }
}
