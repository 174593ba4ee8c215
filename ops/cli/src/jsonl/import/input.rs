//! Lines into atomic writes.
//!
//! Invariants
//! - The lines of one atomic write follow one another; that they do not is an error, not two writes.
//! - At most one line and one atomic write are in memory here, each within its limit. Of each journal that was named, its id and two numbers
//!   stay until the end: that is all that grows with the input.

use std::collections::HashMap;
use std::io;

use cairn_client::check_atomic_write;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use cairn_machine::{AtomicWrite, Event, Invalid, PersistenceId, SequenceNumber, check_size};
use tokio::io::AsyncBufRead;

use super::InputLines;
use crate::jsonl::format::{Line, LineError};

/// Longest line in bytes: the largest event in base64, with the largest names.
const LINE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// One atomic write of the input, as it is sent.
#[derive(Clone, Debug)]
pub struct InputWrite {
    /// Its journal.
    pub persistence_id: PersistenceId,
    /// The line of its first event, from 1.
    pub line: u64,
    /// The events that are sent.
    pub events: Vec<Event>,
    /// The same events as the rules have checked and measured them.
    pub atomic_write: AtomicWrite,
}

impl InputWrite {
    /// About what it takes in memory: its events are there twice.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * self.atomic_write.body().len() + self.events.capacity() * size_of::<Event>()
    }
}

/// What is wrong with the input.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// It cannot be read.
    #[error("read line {line}: {source}")]
    Read {
        /// Which line, from 1.
        line: u64,
        /// Why.
        source: io::Error,
    },
    /// A line is wrong.
    #[error("line {line}: {source}")]
    Line {
        /// Which line, from 1.
        line: u64,
        /// What is wrong.
        source: LineError,
    },
    /// A line is longer than any event, or any snapshot.
    #[error("line {line}: longer than {bytes_max} bytes")]
    TooLong {
        /// Which line, from 1.
        line: u64,
        /// The longest that there is.
        bytes_max: u64,
    },
    /// The events of an atomic write cannot be stored together.
    #[error("atomic write {write} of {persistence_id:?}, from line {line} on: {source}")]
    AtomicWrite {
        /// Its first line, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// What the lines call it.
        write: SequenceNumber,
        /// What is wrong.
        source: Invalid,
    },
    /// An atomic write goes by the number of its first event: none of its events comes before that.
    #[error("line {line}: `write` is {write}, but the event of {persistence_id:?} is {first}, which comes before it")]
    BeforeItsFirst {
        /// Its first line, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// What the line calls it.
        write: SequenceNumber,
        /// The event's own number.
        first: SequenceNumber,
    },
    /// An atomic write does not come behind the one before it in its journal.
    #[error("line {line}: event {first} of {persistence_id:?} comes behind event {last}; the numbers of a journal must rise")]
    NotRising {
        /// Its first line, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its first number.
        first: SequenceNumber,
        /// The last number of the one before it.
        last: SequenceNumber,
    },
    /// Lines of an atomic write do not follow one another.
    #[error(
        "line {line}: atomic write {write} of {persistence_id:?} ended on an earlier line; its lines must follow one another, \
         and the earlier ones may be stored by themselves: look at that journal before you import again"
    )]
    Apart {
        /// The line that comes too late, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// What the line calls it.
        write: SequenceNumber,
    },
}

/// Reads atomic writes.
pub struct InputWrites<R> {
    lines: InputLines<R>,
    open: Option<Open>,
    /// The last atomic write of each journal that ended.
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
    /// What they take on the wire, which is what a node holds against its limit.
    bytes: usize,
}

impl Open {
    /// What is too much is said at once, so that a file that never changes its `write` is not read into memory.
    fn push(&mut self, mut event: Event) -> Result<(), Invalid> {
        // As they are stored: by that size requests are filled, and memory is counted.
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
    /// Reads from here.
    pub fn new(input: R) -> Self {
        Self { lines: InputLines::new(input, LINE_BYTES_MAX), open: None, closed: HashMap::new() }
    }

    /// The next atomic write; none at the end. Safe to drop and to call again: nothing that was read is lost.
    ///
    /// # Errors
    /// [`InputError`]; what comes after a wrong line is not read.
    pub async fn next(&mut self) -> Result<Option<InputWrite>, InputError> {
        while let Some((line, bytes)) = self.lines.next().await? {
            if let Some(open) = self.take_line(line, &bytes)? {
                return self.close(open).map(Some);
            }
        }
        match self.open.take() {
            Some(open) => self.close(open).map(Some),
            None => Ok(None),
        }
    }

    /// Takes a line into the open atomic write; gives back the one that it closed.
    fn take_line(&mut self, line: u64, bytes: &[u8]) -> Result<Option<Open>, InputError> {
        let text = std::str::from_utf8(bytes)
            .map_err(|error| InputError::Read { line, source: io::Error::new(io::ErrorKind::InvalidData, error) })?;
        let Line { persistence_id, write, event } = Line::parse(text).map_err(|source| InputError::Line { line, source })?;
        if let Some(open) = &mut self.open
            && open.write == write
            && open.persistence_id == persistence_id
        {
            open.push(event).map_err(|source| open.error(source))?;
            return Ok(None);
        }
        // The first line of an earlier write is no late part of it: that is a number that does not rise.
        let has_ended = |closed: &Closed| write == closed.write || write < closed.write.min(event.sequence_number);
        if self.closed.get(&persistence_id).is_some_and(has_ended) {
            return Err(InputError::Apart { line, persistence_id, write });
        }
        // It may begin later: a deletion cuts an atomic write, and its first lines are not exported.
        if event.sequence_number < write {
            return Err(InputError::BeforeItsFirst { line, persistence_id, write, first: event.sequence_number });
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
            Some(Closed { last, .. }) if first <= last => Err(InputError::NotRising { line, persistence_id, first, last }),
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
        // A tiny buffer, so that lines come in pieces.
        let mut writes = InputWrites::new(tokio::io::BufReader::with_capacity(7, text.as_bytes()));
        let mut all = Vec::new();
        while let Some(InputWrite { persistence_id, atomic_write, .. }) = writes.next().await? {
            all.push((persistence_id.as_str().to_owned(), atomic_write.first().0, atomic_write.last().0));
        }
        Ok(all)
    }

    #[tokio::test]
    async fn lines_of_one_write_are_one_atomic_write() {
        let text = [line("a", 1, 1), line("a", 2, 1), line("b", 1, 1), line("a", 3, 3), "\n \t\r\n".to_owned(), line("a", 4, 4)];
        let found = read(&text.concat()).await.expect("good lines");
        let expected = [("a", 1, 2), ("b", 1, 1), ("a", 3, 3), ("a", 4, 4)];
        assert_eq!(found, expected.map(|(id, first, last)| (id.to_owned(), first, last)));
    }

    #[tokio::test]
    async fn the_last_line_needs_no_end() {
        let text = line("a", 1, 1);
        assert_eq!(read(text.trim_end()).await.expect("a good line").len(), 1);
        assert!(read("").await.expect("nothing to read").is_empty());
    }

    #[tokio::test]
    async fn a_torn_atomic_write_is_an_error_of_its_late_line() {
        let text = [line("a", 1, 1), line("b", 1, 1), line("a", 2, 1)].concat();
        let error = read(&text).await.expect_err("the lines are apart");
        assert!(matches!(error, InputError::Apart { line: 3, .. }), "{error}");
        let text = [line("a", 1, 1), line("a", 3, 3), line("a", 4, 4), line("a", 2, 1)].concat();
        let error = read(&text).await.expect_err("other writes of its journal are between them");
        assert!(matches!(error, InputError::Apart { line: 4, .. }), "{error}");
    }

    #[tokio::test]
    async fn a_tag_that_a_line_repeats_is_sent_once() {
        let text = line("a", 1, 1).replace("{}", r#"{},"tags":["x","y","x"]"#);
        let write = InputWrites::new(text.as_bytes()).next().await.expect("is valid").expect("there is one");
        assert_eq!(write.events[0].tags, ["x", "y"]);
    }

    #[tokio::test]
    async fn an_atomic_write_of_too_many_bytes_is_not_read_to_its_end() {
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 8));
        let text = (1..=9).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = InputWrites::new(text.as_bytes()).next().await.expect_err("it is too large");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, source: Invalid::TooLarge { .. }, .. }), "{error}");
    }

    #[tokio::test]
    async fn an_atomic_write_is_measured_as_it_travels_and_not_by_its_payloads() {
        // A payload has some 30 bytes more, and on the wire as many again.
        let event = format!("\"{}\"", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 1_000 - 40));
        let text = (1..=1_000).map(|number| line("a", number, 1).replace("{}", &event)).collect::<String>() + "not read\n";
        let error = InputWrites::new(text.as_bytes()).next().await.expect_err("it is too large");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, source: Invalid::TooLarge { .. }, .. }), "{error}");
    }

    #[tokio::test]
    async fn the_first_event_of_an_atomic_write_is_checked_as_it_is_read() {
        let text = line("a", 1, 1).replace("{}", r#"{},"tags":[""]"#) + "not read\n";
        let error = read(&text).await.expect_err("a tag is empty");
        assert!(matches!(error, InputError::AtomicWrite { line: 1, .. }), "{error}");
    }

    #[tokio::test]
    async fn a_wrong_line_is_named() {
        let text = [line("a", 1, 1), "{}\n".to_owned()].concat();
        let error = read(&text).await.expect_err("a line is wrong");
        assert!(error.to_string().starts_with("line 2: "), "{error}");
    }

    #[tokio::test]
    async fn an_atomic_write_may_have_lost_its_first_events_but_begins_with_none_before_them() {
        let found = read(&line("a", 3, 2)).await.expect("event 2 was deleted");
        assert_eq!(found, [("a".to_owned(), 3, 3)]);
        let error = read(&[line("a", 1, 1), line("b", 2, 3)].concat()).await.expect_err("event 2 is not of write 3");
        assert!(matches!(error, InputError::BeforeItsFirst { line: 2, .. }), "{error}");
    }

    #[tokio::test]
    async fn numbers_that_do_not_rise_are_named_with_the_line() {
        let text = [line("a", 1, 1), line("b", 2, 1), line("b", 2, 1)].concat();
        let error = read(&text).await.expect_err("a number is there twice");
        assert!(error.to_string().contains("from line 2 on"), "{error}");
        let text = [line("a", 1, 1), line("a", 2, 2), line("a", 3, 3), line("b", 1, 1), line("a", 2, 2)].concat();
        let error = read(&text).await.expect_err("an atomic write comes again");
        assert!(matches!(error, InputError::NotRising { line: 5, .. }), "{error}");
    }
}
