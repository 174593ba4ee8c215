//! Groups input lines into atomic writes.
//!
//! Invariants
//! - The lines of an atomic write must be adjacent. If they are not, that is an error rather than two writes.
//! - At most one line and one atomic write are buffered, each within its size limit. The only state that grows with the input is
//!   an id and two numbers per journal.

use std::collections::HashMap;
use std::io;

use cairn_client::internals::check_atomic_write;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use cairn_machine::{AtomicWrite, Event, Invalid, PersistenceId, SequenceNumber, check_size};
use tokio::io::AsyncBufRead;

use super::InputLines;
use crate::jsonl::format::{Line, LineError};

/// Maximum record length in bytes: the largest event in base64, with the longest names.
const LINE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// One atomic write of the input.
#[derive(Clone, Debug)]
pub struct InputWrite {
    /// Its journal.
    pub persistence_id: PersistenceId,
    /// The line of its first event (1-based). Writes can share a line, for example in an array.
    pub line: u64,
    /// The events to send.
    pub events: Vec<Event>,
    /// The same events, validated and encoded.
    pub atomic_write: AtomicWrite,
}

impl InputWrite {
    /// Approximate memory usage. The events are held twice.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * self.atomic_write.body().len() + self.events.capacity() * size_of::<Event>()
    }
}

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
    #[error(
        "line {line}: atomic write {write} of {persistence_id:?} ended on an earlier line, but its lines must be \
         adjacent; the earlier lines may already be stored, so check that journal before importing again"
    )]
    NotAdjacent {
        /// The misplaced line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The value of the `write` field.
        write: SequenceNumber,
    },
}

/// Reads atomic writes.
pub struct InputWrites<R> {
    lines: InputLines<R>,
    open: Option<Open>,
    /// The last completed atomic write of each journal.
    closed: HashMap<PersistenceId, Closed>,
}

struct Closed {
    write: SequenceNumber,
    last: SequenceNumber,
}

struct Open {
    line: u64,
    persistence_id: PersistenceId,
    write: SequenceNumber,
    events: Vec<Event>,
    /// Encoded size on the wire, which is what the node's limit applies to.
    bytes: usize,
}

impl Open {
    /// Checks the limits after every event, so that a file with a constant `write` is not read into memory.
    fn push(&mut self, mut event: Event) -> Result<(), Invalid> {
        // Normalize the tags as they will be stored, so that request sizes and memory accounting are accurate.
        event.tags.sort_unstable();
        event.tags.dedup();
        self.bytes += check_atomic_write(std::slice::from_ref(&event))?;
        self.events.push(event);
        check_size("events of an atomic write", self.events.len(), ATOMIC_WRITE_EVENTS_MAX)?;
        check_size("bytes of an atomic write", self.bytes, ATOMIC_WRITE_BYTES_MAX)
    }

    fn error(&self, source: Invalid) -> InputError {
        InputError::AtomicWrite { line: self.line, persistence_id: self.persistence_id.clone(), write: self.write, source }
    }
}

impl<R: AsyncBufRead + Unpin> InputWrites<R> {
    /// Creates a reader over `input`.
    pub fn new(input: R) -> Self {
        Self { lines: InputLines::new(input, LINE_BYTES_MAX), open: None, closed: HashMap::new() }
    }

    /// Returns the next atomic write, or `None` at the end of the input. Cancel-safe.
    ///
    /// # Errors
    /// If the input is invalid. Nothing after an invalid line is read.
    pub async fn next(&mut self) -> Result<Option<InputWrite>, InputError> {
        while let Some((line, parsed)) = self.lines.next(Line::parse).await? {
            if let Some(open) = self.take_line(line, parsed)? {
                return self.close(open).map(Some);
            }
        }
        match self.open.take() {
            Some(open) => self.close(open).map(Some),
            None => Ok(None),
        }
    }

    /// Adds a line to the open atomic write. If the line starts a new write, returns the previous one.
    fn take_line(&mut self, line: u64, parsed: Line) -> Result<Option<Open>, InputError> {
        let Line { persistence_id, write, event } = parsed;
        if let Some(open) = &mut self.open
            && open.write == write
            && open.persistence_id == persistence_id
        {
            open.push(event).map_err(|source| open.error(source))?;
            return Ok(None);
        }
        // A repeated first line of an earlier write is reported later, as a sequence number that does not increase.
        let has_ended = |closed: &Closed| write == closed.write || write < closed.write.min(event.sequence_number);
        if self.closed.get(&persistence_id).is_some_and(has_ended) {
            return Err(InputError::NotAdjacent { line, persistence_id, write });
        }
        // A write may start above its `write` number, because a deletion can remove its first events.
        if event.sequence_number < write {
            return Err(InputError::BelowWrite { line, persistence_id, write, first: event.sequence_number });
        }
        let mut open = Open { line, persistence_id, write, events: Vec::with_capacity(1), bytes: 0 };
        open.push(event).map_err(|source| open.error(source))?;
        Ok(self.open.replace(open))
    }

    fn close(&mut self, open: Open) -> Result<InputWrite, InputError> {
        let atomic_write = AtomicWrite::new(&open.events).map_err(|source| open.error(source))?;
        let Open { line, persistence_id, write, events, .. } = open;
        let first = atomic_write.first();
        match self.closed.insert(persistence_id.clone(), Closed { write, last: atomic_write.last() }) {
            Some(Closed { last, .. }) if first <= last => Err(InputError::NotIncreasing { line, persistence_id, first, last }),
            _ => Ok(InputWrite { persistence_id, line, events, atomic_write }),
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

    async fn read(text: &str) -> Result<Vec<(String, u64, u64)>, InputError> {
        // A tiny buffer splits the lines across reads.
        let mut writes = InputWrites::new(tokio::io::BufReader::with_capacity(7, text.as_bytes()));
        let mut all = Vec::new();
        while let Some(InputWrite { persistence_id, atomic_write, .. }) = writes.next().await? {
            all.push((persistence_id.as_str().to_owned(), atomic_write.first().0, atomic_write.last().0));
        }
        Ok(all)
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
        let write = InputWrites::new(text.as_bytes()).next().await.expect("is valid").expect("there is one");
        assert_eq!(write.events[0].tags, ["x", "y"]);
    }

    #[tokio::test]
    async fn oversized_atomic_write_is_rejected_before_its_end() {
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 8));
        let text = (1..=9).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = InputWrites::new(text.as_bytes()).next().await.expect_err("it is too large");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, source: Invalid::TooLarge { .. }, .. }), "{error}");
    }

    #[tokio::test]
    async fn size_limit_applies_to_the_wire_size() {
        // Each payload adds about 30 bytes of JSON, and the wire format adds about 30 more.
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 1_000 - 40));
        let text = (1..=1_000).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = InputWrites::new(text.as_bytes()).next().await.expect_err("it is too large");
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
