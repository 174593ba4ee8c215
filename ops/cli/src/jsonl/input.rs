//! Groups input lines into atomic writes, and checks a whole input before any of it is stored.
//!
//! Invariants
//! - The lines of an atomic write must be adjacent and complete. If they are not, that is an error rather than a smaller write.
//! - At most one line and one atomic write are buffered, each within its size limit. Only the check grows with the input, by a
//!   hash and a few numbers per journal.

use std::collections::BTreeMap;
use std::io;

use cairn_client::internals::check_atomic_write;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use cairn_machine::{Event, Invalid, Origin, PersistenceId, SequenceNumber, TimeRange, Timestamp, check_size};
use futures::Stream;
use tokio::io::AsyncBufRead;

use super::format::{EventLine, Line, LineError};
use super::input_lines::InputLines;
use crate::import::{Input, InputDeletion, InputWrite, key_of};

/// Maximum record length in bytes: the largest event in base64, with the longest names.
const LINE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Why the input is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// Reading failed.
    #[error("read line {line}: {source}")]
    Read {
        /// Line number (1-based).
        line: u64,
        /// The I/O error.
        source: io::Error,
    },
    /// A line is invalid.
    #[error("line {line}: {source}")]
    Line {
        /// Line number (1-based).
        line: u64,
        /// The reason.
        source: LineError,
    },
    /// A record is longer than any valid event or snapshot.
    #[error("line {line}: the record is longer than {bytes_max} bytes")]
    TooLong {
        /// Line number (1-based).
        line: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The events do not form a valid atomic write.
    #[error("atomic write {write} of {persistence_id:?}, starting at line {line}: {source}")]
    AtomicWrite {
        /// Its first line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The value of the `write` field.
        write: SequenceNumber,
        /// The reason.
        source: Invalid,
    },
    /// An event's sequence number is below its `write` field, which names the first event of the atomic write.
    #[error("line {line}: `write` is {write}, which is above the sequence number {first} of this event of {persistence_id:?}")]
    BelowWrite {
        /// Line number (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The value of the `write` field.
        write: SequenceNumber,
        /// The event's sequence number.
        first: SequenceNumber,
    },
    /// An atomic write does not start above the previous one in its journal.
    #[error(
        "line {line}: event {first} of {persistence_id:?} follows event {last}; sequence numbers must increase within a journal"
    )]
    NotIncreasing {
        /// Its first line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its first sequence number.
        first: SequenceNumber,
        /// The last sequence number of the previous write.
        last: SequenceNumber,
    },
    /// The lines of an atomic write are not adjacent.
    #[error("line {line}: atomic write {write} of {persistence_id:?} ended on an earlier line, but its lines must be adjacent")]
    NotAdjacent {
        /// The misplaced line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The value of the `write` field.
        write: SequenceNumber,
    },
    /// An atomic write does not have as many lines as it declares.
    #[error(
        "atomic write {write} of {persistence_id:?}, starting at line {line}, has {found} event(s), but `write_events` is \
         {declared}; if the file is truncated, export it again"
    )]
    Incomplete {
        /// Its first line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The value of the `write` field.
        write: SequenceNumber,
        /// The number of its lines.
        found: usize,
        /// The value of the `write_events` field.
        declared: usize,
    },
    /// A deleted event follows one that is not.
    #[error("line {line}: event {number} of {persistence_id:?} is deleted, so all earlier events of the journal must be too")]
    DeletedAfterLive {
        /// The first line of its atomic write (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its sequence number.
        number: SequenceNumber,
    },
}

/// Reads atomic writes and deletions.
pub struct Inputs<R> {
    lines: InputLines<R>,
    /// The line after the last atomic write.
    ahead: Option<(u64, Line)>,
}

/// What a valid input holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The number of events.
    pub events: u64,
    /// The number of atomic writes.
    pub atomic_writes: u64,
    /// Journals whose sequence numbers are not consecutive. A journal may start at any number.
    pub journals_with_gaps: u64,
    /// Whether any event has an original time or writer.
    pub has_origins: bool,
    /// Whether a skipped event is not the last of its atomic write, which only a finished upgrade can store.
    pub skips_inside_writes: bool,
    /// By key, the journals in which a line with marks deletes events that do not have `deleted`, and up to where.
    pub deleted_later: BTreeMap<u128, SequenceNumber>,
}

/// An input with its place in the file.
struct Located {
    line: u64,
    /// The value of the `write` field.
    write: SequenceNumber,
    input: Input,
}

/// What the check remembers of a journal.
#[derive(Default)]
struct Seen {
    write: SequenceNumber,
    last: SequenceNumber,
    has_gap: bool,
    /// The first event without `deleted`, or 0.
    first_live: SequenceNumber,
}

/// An atomic write under construction.
struct Open {
    line: u64,
    persistence_id: PersistenceId,
    write: SequenceNumber,
    declared: Option<usize>,
    events: Vec<Event>,
    origins: Vec<Origin>,
    deleted_to: SequenceNumber,
    skipped: Vec<SequenceNumber>,
    /// Encoded size on the wire, which is what the node's limit applies to.
    bytes: usize,
}

impl Open {
    fn new(line: u64, first: EventLine) -> Result<Self, InputError> {
        let (persistence_id, write, number) = (first.persistence_id.clone(), first.write, first.event.sequence_number);
        // A write may start above its `write` number, because a deletion can remove its first events.
        if number < write {
            return Err(InputError::BelowWrite { line, persistence_id, write, first: number });
        }
        let (events, origins, deleted_to) = (Vec::with_capacity(1), Vec::with_capacity(1), SequenceNumber(0));
        let mut open =
            Self { line, persistence_id, write, declared: None, events, origins, deleted_to, skipped: Vec::new(), bytes: 0 };
        open.push(first).map(|()| open)
    }

    /// Checks the limits after every event, so that a file with a constant `write` is not read into memory.
    fn push(
        &mut self,
        EventLine { mut event, origin, write_events, is_deleted, is_skipped, .. }: EventLine,
    ) -> Result<(), InputError> {
        if is_deleted {
            if self.events.last().is_some_and(|previous| previous.sequence_number > self.deleted_to) {
                let (line, persistence_id) = (self.line, self.persistence_id.clone());
                return Err(InputError::DeletedAfterLive { line, persistence_id, number: event.sequence_number });
            }
            self.deleted_to = event.sequence_number;
        }
        event.tags.sort_unstable();
        event.tags.dedup();
        self.bytes += check_atomic_write(std::slice::from_ref(&event)).map_err(|source| self.error(source))?;
        self.declared = self.declared.max(write_events);
        self.skipped.extend(is_skipped.then_some(event.sequence_number));
        self.events.push(event);
        self.origins.push(origin);
        check_size("events of an atomic write", self.events.len(), ATOMIC_WRITE_EVENTS_MAX)
            .and(check_size("bytes of an atomic write", self.bytes, ATOMIC_WRITE_BYTES_MAX))
            .map_err(|source| self.error(source))
    }

    fn close(mut self) -> Result<Located, InputError> {
        let (line, write, found) = (self.line, self.write, self.events.len());
        if let Some(declared) = self.declared.filter(|declared| *declared != found) {
            return Err(InputError::Incomplete { line, persistence_id: self.persistence_id, write, found, declared });
        }
        let (events, origins) = (std::mem::take(&mut self.events), std::mem::take(&mut self.origins));
        let mut input = InputWrite::new(self.persistence_id.clone(), events, origins).map_err(|source| self.error(source))?;
        (input.deleted_to, input.skipped) = (self.deleted_to, self.skipped);
        Ok(Located { line, write, input: Input::Write(input) })
    }

    fn error(&self, source: Invalid) -> InputError {
        InputError::AtomicWrite { line: self.line, persistence_id: self.persistence_id.clone(), write: self.write, source }
    }
}

impl<R: AsyncBufRead + Unpin> Inputs<R> {
    /// Creates a reader over `input`.
    pub fn new(input: R) -> Self {
        Self { lines: InputLines::new(input, LINE_BYTES_MAX), ahead: None }
    }

    /// Streams an input that has passed [`Self::check`].
    pub fn into_stream(self) -> impl Stream<Item = anyhow::Result<Input>> {
        futures::stream::try_unfold(self, |mut inputs| async { Ok(inputs.next().await?.map(|located| (located.input, inputs))) })
    }

    /// Reads the whole input. Original times are checked against `now`, if it is given.
    ///
    /// # Errors
    /// The first invalid line.
    pub async fn check(mut self, now: Option<Timestamp>) -> Result<Contents, InputError> {
        // A hash table would take twice the memory each time that it grows.
        let (mut contents, mut journals) = (Contents::default(), BTreeMap::<u128, Seen>::new());
        while let Some(Located { line, write, input }) = self.next().await? {
            let key = key_of(input.persistence_id());
            let seen = journals.entry(key).or_default();
            let input = match input {
                Input::Write(input) => input,
                Input::Deletion(InputDeletion { deleted_to, highest, .. }) => {
                    seen.last = seen.last.max(deleted_to).max(highest);
                    if (1..=deleted_to.0).contains(&seen.first_live.0) {
                        let to = contents.deleted_later.entry(key).or_default();
                        *to = deleted_to.max(*to);
                    }
                    continue;
                }
            };
            let (first, last, persistence_id) = (input.first(), input.last(), input.persistence_id.clone());
            if seen.last.0 > 0 && (write == seen.write || write < seen.write.min(first)) && first > write {
                return Err(InputError::NotAdjacent { line, persistence_id, write });
            }
            if first <= seen.last {
                return Err(InputError::NotIncreasing { line, persistence_id, first, last: seen.last });
            }
            if seen.first_live.0 > 0 && input.deleted_to >= first {
                return Err(InputError::DeletedAfterLive { line, persistence_id, number: first });
            }
            let times = input.origins.iter().filter_map(|origin| origin.timestamp.map(TimeRange::at));
            if let Some((times, now)) = times.reduce(TimeRange::including).zip(now) {
                times.check_is_past(now).map_err(|source| InputError::AtomicWrite { line, persistence_id, write, source })?;
            }
            let before = if seen.last.0 == 0 { first.0 - 1 } else { seen.last.0 };
            let has_gap = seen.has_gap || last.0 - before != input.events.len() as u64;
            contents.journals_with_gaps += u64::from(has_gap && !seen.has_gap);
            contents.events += input.events.len() as u64;
            contents.atomic_writes += 1;
            contents.skips_inside_writes |= input.skipped.iter().any(|number| *number < last);
            contents.has_origins |= input.origins.iter().any(|origin| *origin != Origin::default());
            let mut numbers = input.events.iter().map(|event| event.sequence_number);
            let first_live = match seen.first_live {
                SequenceNumber(0) => numbers.find(|number| *number > input.deleted_to).unwrap_or_default(),
                known => known,
            };
            *seen = Seen { write, last, has_gap, first_live };
        }
        Ok(contents)
    }

    async fn next(&mut self) -> Result<Option<Located>, InputError> {
        let first = match self.ahead.take() {
            Some(ahead) => Some(ahead),
            None => self.lines.next(Line::parse).await?,
        };
        let mut open = match first {
            None => return Ok(None),
            Some((line, Line::Event(event))) => Open::new(line, *event)?,
            Some((line, Line::Deletion(deletion))) => {
                return Ok(Some(Located { line, write: deletion.deleted_to, input: Input::Deletion(deletion) }));
            }
        };
        loop {
            match self.lines.next(Line::parse).await? {
                Some((_, Line::Event(event))) if event.write == open.write && event.persistence_id == open.persistence_id => {
                    open.push(*event)?;
                }
                ahead => {
                    self.ahead = ahead;
                    return open.close().map(Some);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(persistence_id: &str, number: u64, write: u64) -> String {
        format!(
            "{{\"persistence_id\":\"{persistence_id}\",\"sequence_number\":{number},\"write\":{write},\"timestamp_ms\":1,\"event\":{{}}}}\n"
        )
    }

    async fn writes(text: &str) -> Result<Vec<InputWrite>, InputError> {
        // A tiny buffer splits the lines across reads.
        let inputs = || Inputs::new(tokio::io::BufReader::with_capacity(7, text.as_bytes()));
        inputs().check(Some(Timestamp(1_800_000_000_000_000))).await?;
        let (mut inputs, mut all) = (inputs(), Vec::new());
        while let Some(Located { input, .. }) = inputs.next().await? {
            all.extend(if let Input::Write(write) = input { Some(write) } else { None });
        }
        Ok(all)
    }

    async fn read(text: &str) -> Result<Vec<(String, u64, u64)>, InputError> {
        Ok(writes(text)
            .await?
            .iter()
            .map(|write| (write.persistence_id.as_str().to_owned(), write.first().0, write.last().0))
            .collect())
    }

    #[tokio::test]
    async fn write_with_any_line_missing_is_refused() {
        let lines = [1, 2, 3].map(|number| line("a", number, 1).replace("{}", r#"{},"write_events":3"#));
        assert_eq!(read(&lines.concat()).await.expect("it is complete").len(), 1);
        for kept in [&[0][..], &[0, 1], &[0, 2], &[1, 2]] {
            let error = read(&String::from_iter(kept.iter().map(|index| &*lines[*index]))).await.expect_err("a line is missing");
            assert!(matches!(error, InputError::Incomplete { line: 1, declared: 3, .. }), "{error}");
        }
    }

    #[tokio::test]
    async fn future_time_and_deletion_of_live_events_are_refused() {
        let with = |number, write, fields: &str| line("a", number, write).replace("{}", &format!("{{}},{fields}"));
        let error = read(&with(1, 1, r#""stored":"2100-01-01T00:00:00Z""#)).await.expect_err("it is in the future");
        assert!(error.to_string().contains("in the future"), "{error}");
        for write in [1, 2] {
            let error = read(&(line("a", 1, 1) + &with(2, write, r#""deleted":true"#))).await.expect_err("event 1 is live");
            assert!(matches!(error, InputError::DeletedAfterLive { .. }), "{error}");
        }
    }

    #[tokio::test]
    async fn journals_with_gaps_are_counted_once_each() {
        let journal = |id, numbers: &[u64]| String::from_iter(numbers.iter().map(|number| line(id, *number, *number)));
        let within_a_write = line("one", 1, 1) + &line("one", 3, 1);
        let text = journal("whole", &[1, 2]) + &journal("trimmed", &[7, 8]) + &journal("gaps", &[1, 3, 4, 9]) + &within_a_write;
        assert_eq!(Inputs::new(text.as_bytes()).check(None).await.expect("gaps are allowed").journals_with_gaps, 2);
    }

    #[tokio::test]
    async fn lines_with_the_same_write_form_one_atomic_write() {
        let text = [line("a", 1, 1), line("a", 2, 1), line("b", 1, 1), line("a", 3, 3), "\n \t\r\n".to_owned(), line("a", 4, 4)];
        let found = read(&text.concat()).await.expect("valid lines");
        let expected = [("a", 1, 2), ("b", 1, 1), ("a", 3, 3), ("a", 4, 4)];
        assert_eq!(found, expected.map(|(id, first, last)| (id.to_owned(), first, last)));
    }

    #[tokio::test]
    async fn final_newline_is_optional() {
        let text = line("a", 1, 1);
        assert_eq!(read(text.trim_end()).await.expect("a valid line").len(), 1);
        assert!(read("").await.expect("nothing to read").is_empty());
    }

    #[tokio::test]
    async fn split_atomic_write_is_reported_at_the_misplaced_line() {
        let text = [line("a", 1, 1), line("b", 1, 1), line("a", 2, 1)].concat();
        let error = read(&text).await.expect_err("the lines are not adjacent");
        assert!(matches!(error, InputError::NotAdjacent { line: 3, .. }), "{error}");
        let text = [line("a", 1, 1), line("a", 3, 3), line("a", 4, 4), line("a", 2, 1)].concat();
        let error = read(&text).await.expect_err("other writes of its journal are between them");
        assert!(matches!(error, InputError::NotAdjacent { line: 4, .. }), "{error}");
    }

    #[tokio::test]
    async fn repeated_tag_is_sent_once() {
        let text = line("a", 1, 1).replace("{}", r#"{},"tags":["x","y","x"]"#);
        assert_eq!(writes(&text).await.expect("is valid")[0].events[0].tags, ["x", "y"]);
    }

    #[tokio::test]
    async fn oversized_atomic_write_is_rejected_before_its_end() {
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 8));
        let text = (1..=9).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = read(&text).await.expect_err("it is too large");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, source: Invalid::TooLarge { .. }, .. }), "{error}");
    }

    #[tokio::test]
    async fn size_limit_applies_to_the_wire_size() {
        // Each payload adds about 30 bytes of JSON, and the wire format adds about 30 more.
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 1_000 - 40));
        let text = (1..=1_000).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = read(&text).await.expect_err("it is too large");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, source: Invalid::TooLarge { .. }, .. }), "{error}");
    }

    #[tokio::test]
    async fn first_event_is_validated_when_it_is_read() {
        let text = line("a", 1, 1).replace("{}", r#"{},"tags":[""]"#) + "not read\n";
        let error = read(&text).await.expect_err("a tag is empty");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, .. }), "{error}");
    }

    #[tokio::test]
    async fn invalid_line_is_reported_with_its_number() {
        let text = [line("a", 1, 1), "{}\n".to_owned()].concat();
        let error = read(&text).await.expect_err("a line is invalid");
        assert!(error.to_string().starts_with("line 2: "), "{error}");
    }

    #[tokio::test]
    async fn atomic_write_may_start_above_but_not_below_its_write_number() {
        let found = read(&line("a", 3, 2)).await.expect("event 2 was deleted");
        assert_eq!(found, [("a".to_owned(), 3, 3)]);
        let error = read(&[line("a", 1, 1), line("b", 2, 3)].concat()).await.expect_err("event 2 cannot belong to write 3");
        assert!(matches!(error, InputError::BelowWrite { line: 2, .. }), "{error}");
    }

    #[tokio::test]
    async fn non_increasing_sequence_numbers_are_reported_with_the_line() {
        let text = [line("a", 1, 1), line("b", 2, 1), line("b", 2, 1)].concat();
        let error = read(&text).await.expect_err("a sequence number is repeated");
        assert!(error.to_string().contains("starting at line 2:"), "{error}");
        let text = [line("a", 1, 1), line("a", 2, 2), line("a", 3, 3), line("b", 1, 1), line("a", 2, 2)].concat();
        let error = read(&text).await.expect_err("an atomic write is repeated");
        assert!(matches!(error, InputError::NotIncreasing { line: 5, .. }), "{error}");
    }
}
