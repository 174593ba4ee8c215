//! Idempotent event import: ordered within each journal, concurrent across journals.
//!
//! Invariants
//! - A journal has at most one request in flight, so a later write never overtakes an earlier one.
//! - All runs use the same sequence numbers and the same small set of writer ids. An interrupted import can therefore be repeated
//!   from the start and stores each event once.
//! - Every request carries the expected highest sequence number, so nothing is stored after a rejected write.
//! - A write whose sequence numbers were permanently deleted cannot be compared with what was stored. Its journal is skipped, the
//!   others continue, and the import fails at the end. Otherwise an interrupted import could never finish once an actor had
//!   deleted events.
//! - Read-ahead is bounded by count, and together with requests in flight by bytes. The only other state is a small entry per
//!   journal.

mod input;
mod input_lines;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::Future;

use cairn_machine::limits::FORMER_WRITERS_MAX;
use cairn_machine::{PersistenceId, Refusal, SequenceNumber, WriteOutcome, WriteReply, WriterId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::AsyncBufRead;

pub use input::{InputError, InputWrite, InputWrites};
pub use input_lines::InputLines;

/// Base name of the import's writer ids. It is fixed, so that a second run repeats the same writes. Persisted: never change.
const WRITER: &str = "cairn-import";
/// Number of writer ids. A journal rejects the former writers that it remembers, so one more than that is always enough.
const WRITERS: usize = FORMER_WRITERS_MAX + 1;
/// Memory limit for atomic writes that are read ahead or in flight. It can be exceeded by one write.
const HELD_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Target size of a request. A single atomic write may exceed it.
const REQUEST_BYTES_TARGET: usize = 256 * 1024;

/// Destination of the imported writes.
pub trait Target {
    /// Error of a write that got no reply.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Stores atomic writes of one journal as `writer`. New writes are stored only if the highest sequence number is `after`.
    /// Retries until the outcome is known or a deadline expires.
    fn write(
        &self,
        writer: WriterId,
        after: SequenceNumber,
        writes: &[InputWrite],
    ) -> impl Future<Output = Result<WriteReply, Self::Error>>;
}

/// Observes an import and can limit its rate.
pub trait Observer {
    /// Waits until the next request may be sent. Must be cancel-safe.
    fn ready(&self) -> impl Future<Output = ()>;
    /// Called before a request is sent.
    fn sent(&self, writes: &[InputWrite]);
    /// Called when all atomic writes of a request are stored.
    fn acknowledged(&self, writes: Vec<InputWrite>, reply: &WriteReply);
    /// Called when the import appends after events that are not in its input. If the input comes from another cluster, the
    /// journal now mixes two histories.
    fn foreign_events(&self, _: &PersistenceId) {}
    /// Called when a request fails.
    fn failed(&self, writes: &[InputWrite]);
}

/// Concurrency limits of an import.
#[derive(Clone, Copy, Debug)]
pub struct ImportLimits {
    /// Maximum number of requests in flight.
    pub requests_in_flight_max: usize,
    /// Maximum number of atomic writes per request.
    pub writes_per_request_max: usize,
    /// Maximum number of atomic writes read ahead. Bounds how far the import departs from file order to keep many journals busy.
    pub writes_ahead_max: usize,
}

/// Totals of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// Events stored, by this run or an earlier one.
    pub events: u64,
    /// Atomic writes stored.
    pub atomic_writes: u64,
}

/// Why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportError<E: std::error::Error + 'static> {
    /// The input is invalid.
    #[error(transparent)]
    Input(#[from] InputError),
    /// The state machine rejected an atomic write.
    #[error("atomic write {first} of {persistence_id:?}, starting at line {line}, was rejected: {refusal}")]
    Refused {
        /// Its first line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its first sequence number.
        first: SequenceNumber,
        /// The reason.
        refusal: RefusalText,
    },
    /// Some journals were skipped. All others were imported.
    #[error(
        "skipped {journals} journal(s), such as {persistence_id:?} starting at line {line}: the events at these sequence \
         numbers were permanently deleted and cannot be compared with the input; all other journals were imported"
    )]
    Skipped {
        /// Number of skipped journals.
        journals: usize,
        /// The first skipped line (1-based).
        line: u64,
        /// That line's journal.
        persistence_id: PersistenceId,
    },
    /// A write got no reply.
    #[error("write {persistence_id:?}, starting at line {line}")]
    Write {
        /// The first line of the request (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The target's error.
        source: E,
    },
}

/// Displays a [`Refusal`].
#[derive(Debug)]
pub struct RefusalText(Box<Refusal>);

impl std::fmt::Display for RefusalText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&cairn_api::v1::Failure::from(Refusal::clone(&self.0)).message)
    }
}

/// Imports all writes of `input`.
///
/// # Errors
/// The first error, returned once all requests in flight have completed. On an invalid line, the atomic writes before it are
/// stored, except the last one, which the line may belong to. The import is safe to repeat.
pub async fn import<R, T, O>(
    mut input: InputWrites<R>,
    target: &T,
    observer: &O,
    limits: ImportLimits,
) -> Result<Imported, ImportError<T::Error>>
where
    R: AsyncBufRead + Unpin,
    T: Target,
    O: Observer,
{
    let mut queues = Queues::default();
    let mut in_flight = FuturesUnordered::new();
    let mut imported = Imported::default();
    let mut stopped: Option<ImportError<T::Error>> = None;
    // Set once the input has ended or failed.
    let mut ended: Option<Result<(), InputError>> = None;
    loop {
        let may_send = stopped.is_none() && !queues.ready.is_empty() && in_flight.len() < limits.requests_in_flight_max;
        let may_read = stopped.is_none() && ended.is_none() && queues.has_capacity(limits.writes_ahead_max);
        tokio::select! {
            biased;
            Some(completed) = in_flight.next(), if !in_flight.is_empty() => {
                let (writes, known, result): (Vec<InputWrite>, JournalState, Result<WriteReply, _>) = completed;
                queues.finish(&writes, known);
                match record_outcome(writes, result, observer, &mut imported) {
                    Ok(()) => {}
                    Err(ImportError::Refused { line, persistence_id, refusal, .. }) if *refusal.0 == Refusal::Forgotten => {
                        queues.skip(persistence_id, line);
                    }
                    Err(error) => {
                        stopped.get_or_insert(error);
                    }
                }
            }
            () = observer.ready(), if may_send => {
                let (known, writes) = queues.take(limits.writes_per_request_max);
                observer.sent(&writes);
                in_flight.push(send(target, observer, known, writes));
            }
            next = input.next(), if may_read => match next {
                Ok(Some(write)) => queues.put(write),
                // Stop sending: part of that atomic write may still be queued.
                Err(error @ InputError::NotAdjacent { .. }) => {
                    stopped.get_or_insert(error.into());
                }
                end => ended = Some(end.map(drop)),
            },
            else => break,
        }
    }
    let journals = queues.skipped.len();
    let first_skipped = queues.skipped.into_iter().min_by_key(|(_, line)| *line);
    stopped
        .or(ended.and_then(Result::err).map(ImportError::from))
        .or(first_skipped.map(|(persistence_id, line)| ImportError::Skipped { journals, line, persistence_id }))
        .map_or(Ok(imported), Err)
}

/// Per-journal state of this run.
#[derive(Clone, Copy, Debug, Default)]
struct JournalState {
    /// Highest sequence number, once a reply has reported it.
    highest: Option<SequenceNumber>,
    /// Index of the writer id in use.
    writer: usize,
    /// Last sequence number of the input that is known to be stored.
    last: Option<SequenceNumber>,
    /// Whether the observer was already notified of foreign events.
    reported_foreign: bool,
}

impl JournalState {
    /// Notifies the observer of foreign events, once per journal.
    fn report_foreign(&mut self, persistence_id: &PersistenceId, observer: &impl Observer) {
        if !std::mem::replace(&mut self.reported_foreign, true) {
            observer.foreign_events(persistence_id);
        }
    }

    /// Records stored writes. This is also the only way to detect foreign events that an earlier writer put into a gap of the
    /// input.
    fn note_stored(&mut self, writes: &[InputWrite], outcomes: &[WriteOutcome], observer: &impl Observer) {
        for (write, outcome) in writes.iter().zip(outcomes) {
            let WriteOutcome::Stored { previous, .. } = outcome else { return };
            let follows_foreign = match self.last.replace(write.atomic_write.last()) {
                Some(last) => last < *previous,
                // The previous event's writer is unknown and may be an import of other data. The next file of the same data would
                // leave no gap.
                None => previous.0 > 0 && previous.0 + 1 < write.atomic_write.first().0,
            };
            if follows_foreign {
                self.report_foreign(&write.persistence_id, observer);
            }
        }
    }
}

fn writer(ordinal: usize) -> WriterId {
    let name = if ordinal == 0 { WRITER.to_owned() } else { format!("{WRITER}-{}", ordinal + 1) };
    WriterId::new(name).expect("short ASCII")
}

/// Sends a request and retries its rejected writes where that can help. The returned reply covers all writes.
async fn send<T: Target>(
    target: &T,
    observer: &impl Observer,
    mut known: JournalState,
    writes: Vec<InputWrite>,
) -> (Vec<InputWrite>, JournalState, Result<WriteReply, T::Error>) {
    let mut outcomes = Vec::with_capacity(writes.len());
    let mut writers_left = WRITERS;
    loop {
        let rest = &writes[outcomes.len()..];
        let after = known.highest.unwrap_or_default();
        let reply = match target.write(writer(known.writer), after, rest).await {
            Ok(reply) => reply,
            Err(error) => return (writes, known, Err(error)),
        };
        let stored = reply.outcomes.iter().take_while(|outcome| matches!(outcome, WriteOutcome::Stored { .. })).count();
        known.note_stored(rest, &reply.outcomes, observer);
        if stored > 0 {
            writers_left = WRITERS;
        }
        let should_retry = match reply.outcomes.get(stored) {
            // The journal was not empty, or an earlier run's last writes arrived late.
            Some(WriteOutcome::Refused(Refusal::Conflict { writer, .. }))
                if rest[stored].atomic_write.first() > reply.highest =>
            {
                let is_of_import = writer.as_str().starts_with(WRITER);
                let continues = reply.highest > after && (known.highest.is_none() || is_of_import);
                // The conflict also names a writer that has only claimed the journal.
                if continues && !is_of_import && known.last != Some(reply.highest) {
                    known.report_foreign(&rest[0].persistence_id, observer);
                }
                continues
            }
            // Another writer has claimed the journal since, and an earlier run may have continued under the next writer id. Try
            // that one.
            Some(WriteOutcome::Refused(Refusal::Conflict { .. } | Refusal::Fenced { .. })) => {
                known.writer = (known.writer + 1) % WRITERS;
                writers_left -= 1;
                writers_left > 0
            }
            _ => false,
        };
        // The writer that fenced this run may have stored events. Keep the old number, so that the retry conflicts instead of
        // appending after them.
        if !matches!(reply.outcomes.get(stored), Some(WriteOutcome::Refused(Refusal::Fenced { .. }))) {
            known.highest = Some(reply.highest);
        }
        if !should_retry {
            outcomes.extend(reply.outcomes);
            return (writes, known, Ok(WriteReply { outcomes, ..reply }));
        }
        outcomes.extend(reply.outcomes.into_iter().take(stored));
    }
}

fn record_outcome<E: std::error::Error + 'static>(
    writes: Vec<InputWrite>,
    result: Result<WriteReply, E>,
    observer: &impl Observer,
    imported: &mut Imported,
) -> Result<(), ImportError<E>> {
    let first = writes.first().expect("a request holds at least one atomic write");
    let reply = match result {
        Ok(reply) => reply,
        Err(source) => {
            observer.failed(&writes);
            return Err(ImportError::Write { line: first.line, persistence_id: first.persistence_id.clone(), source });
        }
    };
    for (write, outcome) in writes.iter().zip(&reply.outcomes) {
        if let WriteOutcome::Refused(refusal) = outcome {
            observer.failed(&writes);
            return Err(ImportError::Refused {
                line: write.line,
                persistence_id: write.persistence_id.clone(),
                first: write.atomic_write.first(),
                refusal: RefusalText(Box::new(refusal.clone())),
            });
        }
    }
    imported.atomic_writes += writes.len() as u64;
    imported.events += writes.iter().map(|write| write.events.len() as u64).sum::<u64>();
    observer.acknowledged(writes, &reply);
    Ok(())
}

/// Per-journal queues of writes that were read but not yet sent.
#[derive(Default)]
struct Queues {
    journals: HashMap<PersistenceId, Queue>,
    /// Journals with queued writes and no request in flight, keyed by their next line. Following file order avoids leaving one
    /// journal for the end, where it would be sent without concurrency.
    ready: BTreeMap<u64, PersistenceId>,
    /// Skipped journals, with the first skipped line.
    skipped: HashMap<PersistenceId, u64>,
    writes: usize,
    /// Memory used by queued and in-flight writes.
    bytes: usize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<InputWrite>,
    in_flight: bool,
    known: JournalState,
}

impl Queues {
    fn has_capacity(&self, writes_max: usize) -> bool {
        self.writes < writes_max && self.bytes < HELD_BYTES_MAX
    }

    fn put(&mut self, write: InputWrite) {
        if self.skipped.contains_key(&write.persistence_id) {
            return;
        }
        self.writes += 1;
        self.bytes += write.memory_bytes();
        let queue = self.journals.entry(write.persistence_id.clone()).or_default();
        if queue.waiting.is_empty() && !queue.in_flight {
            self.ready.insert(write.line, write.persistence_id.clone());
        }
        queue.waiting.push_back(write);
    }

    /// Dequeues the next request and returns it with its journal's state.
    fn take(&mut self, writes_max: usize) -> (JournalState, Vec<InputWrite>) {
        let (_, persistence_id) = self.ready.pop_first().expect("a journal is ready");
        let queue = self.journals.get_mut(&persistence_id).expect("a ready journal has a queue");
        let mut writes = Vec::new();
        let mut bytes = 0;
        while let Some(next) = queue.waiting.front() {
            let with_next = bytes + next.atomic_write.body().len();
            if !writes.is_empty() && (writes.len() >= writes_max || with_next > REQUEST_BYTES_TARGET) {
                break;
            }
            bytes = with_next;
            writes.extend(queue.waiting.pop_front());
        }
        self.writes -= writes.len();
        queue.in_flight = true;
        (queue.known, writes)
    }

    /// Records the completion of a request and the journal's new state.
    fn finish(&mut self, writes: &[InputWrite], known: JournalState) {
        self.bytes -= writes.iter().map(InputWrite::memory_bytes).sum::<usize>();
        let Some(write) = writes.first() else { return };
        let queue = self.journals.get_mut(&write.persistence_id).expect("a journal in flight has a queue");
        queue.in_flight = false;
        queue.known = known;
        if let Some(next) = queue.waiting.front() {
            self.ready.insert(next.line, write.persistence_id.clone());
        } else {
            // Free the buffer. The entry lives until the import ends and may have held thousands of writes.
            queue.waiting = VecDeque::new();
        }
    }

    /// Drops a journal's queued and future writes. It must have no request in flight.
    fn skip(&mut self, persistence_id: PersistenceId, line: u64) {
        for write in self.journals.remove(&persistence_id).into_iter().flat_map(|queue| queue.waiting) {
            self.ready.remove(&write.line);
            self.writes -= 1;
            self.bytes -= write.memory_bytes();
        }
        self.skipped.insert(persistence_id, line);
    }
}

#[cfg(test)]
mod tests;
