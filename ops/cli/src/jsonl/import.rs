//! Import: atomic writes from lines into journals, ordered in each, many journals at once.
//!
//! Invariants
//! - A journal has at most one request in flight, so a later write never overtakes an earlier one.
//! - Every atomic write carries the numbers that it would carry in another run, and one of a few writers that all runs share, so that an
//!   import that was stopped is run again from the start and stores each event once.
//! - Every request says after which number its new writes come, so that none is stored behind one that was refused.
//! - A write whose numbers are deleted permanently cannot be compared with what was stored. Its journal is left, the others go on, and the
//!   import fails at its end: else one that was stopped could never be finished once an actor has deleted events.
//! - What is read ahead is bounded in count, and with what is in flight in bytes. Beside it there is a small entry for each journal that the input has named.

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

/// How the writers of every import are called: always the same, so that a second run is the same writes again. Persisted: never change.
const WRITER: &str = "cairn-import";
/// How many there are. A journal refuses the former writers that it remembers: of one more at least one is none of them.
const WRITERS: usize = FORMER_WRITERS_MAX + 1;
/// Memory of atomic writes that are read ahead or in flight, in bytes; one more may come on top.
const HELD_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Bytes of atomic writes in one request; a single one may be larger.
const REQUEST_BYTES_TARGET: usize = 256 * 1024;

/// Where the writes go.
pub trait Target {
    /// Why a write has no answer.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Stores the atomic writes of one journal in the name of `writer`, those that are new if its highest number is `after`, and tries
    /// again until the outcome is known or a deadline ends.
    fn write(
        &self,
        writer: WriterId,
        after: SequenceNumber,
        writes: &[InputWrite],
    ) -> impl Future<Output = Result<WriteReply, Self::Error>>;
}

/// Sees an import go on, and may slow it down.
pub trait Observer {
    /// Waits until the next request may be sent. Dropping the wait takes nothing.
    fn ready(&self) -> impl Future<Output = ()>;
    /// A request with these atomic writes is about to be sent.
    fn sent(&self, writes: &[InputWrite]);
    /// A request was acknowledged: every atomic write is stored.
    fn acknowledged(&self, writes: Vec<InputWrite>, reply: &WriteReply);
    /// The import goes on behind events in a journal that are not of its input: two histories, if its input is of another cluster.
    fn joins(&self, _: &PersistenceId) {}
    /// A request ended without being acknowledged.
    fn failed(&self, writes: &[InputWrite]);
}

/// How much at a time.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Requests in flight at most.
    pub requests_in_flight_max: usize,
    /// Atomic writes in one request at most.
    pub writes_per_request_max: usize,
    /// Atomic writes read ahead at most: how far the order of the file may be left for the sake of many journals at once.
    pub writes_ahead_max: usize,
}

/// What was imported.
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
    /// The input is wrong.
    #[error(transparent)]
    Input(#[from] InputError),
    /// The rules refused an atomic write.
    #[error("atomic write {first} of {persistence_id:?}, from line {line} on, is refused: {refusal}")]
    Refused {
        /// Its first line, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its first number.
        first: SequenceNumber,
        /// Why.
        refusal: RefusalText,
    },
    /// Journals were left, and all others are imported.
    #[error(
        "{journals} journal(s) are left as they are, such as {persistence_id:?} from line {line} on: events at these numbers are deleted \
         permanently, so that it is not known whether they were the same; all other journals are imported"
    )]
    Left {
        /// How many.
        journals: usize,
        /// The first line that was left, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
    },
    /// A write has no answer.
    #[error("write {persistence_id:?}, from line {line} on")]
    Write {
        /// The first line of the request, from 1.
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Why.
        source: E,
    },
}

/// A refusal in words.
#[derive(Debug)]
pub struct RefusalText(Box<Refusal>);

impl std::fmt::Display for RefusalText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&cairn_api::v1::Failure::from(Refusal::clone(&self.0)).message)
    }
}

/// Imports everything.
///
/// # Errors
/// The first thing that went wrong, after every request in flight has been answered; a wrong line when the atomic writes
/// before it are stored, but for the last one, to which it may belong. Running it again is safe.
pub async fn import<R, T, O>(
    mut input: InputWrites<R>,
    target: &T,
    observer: &O,
    pace: Pace,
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
    // How the input has ended, once it has.
    let mut ended: Option<Result<(), InputError>> = None;
    loop {
        let may_send = stopped.is_none() && !queues.ready.is_empty() && in_flight.len() < pace.requests_in_flight_max;
        let may_read = stopped.is_none() && ended.is_none() && queues.have_room(pace.writes_ahead_max);
        tokio::select! {
            biased;
            Some(answered) = in_flight.next(), if !in_flight.is_empty() => {
                let (writes, known, result): (Vec<InputWrite>, Known, Result<WriteReply, _>) = answered;
                queues.finish(&writes, known);
                match settle(writes, result, observer, &mut imported) {
                    Ok(()) => {}
                    Err(ImportError::Refused { line, persistence_id, refusal, .. }) if *refusal.0 == Refusal::Forgotten => {
                        queues.leave(persistence_id, line);
                    }
                    Err(error) => {
                        stopped.get_or_insert(error);
                    }
                }
            }
            () = observer.ready(), if may_send => {
                let (known, writes) = queues.take(pace.writes_per_request_max);
                observer.sent(&writes);
                in_flight.push(send(target, observer, known, writes));
            }
            next = input.next(), if may_read => match next {
                Ok(Some(write)) => queues.put(write),
                // A part of that atomic write may be among what waits.
                Err(error @ InputError::Apart { .. }) => {
                    stopped.get_or_insert(error.into());
                }
                end => ended = Some(end.map(drop)),
            },
            else => break,
        }
    }
    let journals = queues.left.len();
    let first_left = queues.left.into_iter().min_by_key(|(_, line)| *line);
    stopped
        .or(ended.and_then(Result::err).map(ImportError::from))
        .or(first_left.map(|(persistence_id, line)| ImportError::Left { journals, line, persistence_id }))
        .map_or(Ok(imported), Err)
}

/// What this run knows of a journal.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// Its highest number, once the run was told.
    highest: Option<SequenceNumber>,
    /// Which of the import's writers its events are sent by, from 0.
    writer: usize,
    /// The last number of the input's last write that is stored.
    last: Option<SequenceNumber>,
    /// Whether it was said that the import goes on behind events of others.
    is_joined: bool,
}

impl Known {
    /// Says once that the import goes on behind events of others.
    fn join(&mut self, persistence_id: &PersistenceId, observer: &impl Observer) {
        if !std::mem::replace(&mut self.is_joined, true) {
            observer.joins(persistence_id);
        }
    }

    /// Takes note of what is stored. Others may have written into a gap of the input, which a run that has not met them finds out only here.
    fn note_stored(&mut self, writes: &[InputWrite], outcomes: &[WriteOutcome], observer: &impl Observer) {
        for (write, outcome) in writes.iter().zip(outcomes) {
            let WriteOutcome::Stored { previous, .. } = outcome else { return };
            let is_behind_others = match self.last.replace(write.atomic_write.last()) {
                Some(last) => last < *previous,
                // Who has written it is not told: an earlier import of other data, perhaps. The next file of the same data leaves no number out.
                None => previous.0 > 0 && previous.0 + 1 < write.atomic_write.first().0,
            };
            if is_behind_others {
                self.join(&write.persistence_id, observer);
            }
        }
    }
}

fn writer(ordinal: usize) -> WriterId {
    let name = if ordinal == 0 { WRITER.to_owned() } else { format!("{WRITER}-{}", ordinal + 1) };
    WriterId::new(name).expect("short ASCII")
}

/// Sends a request, and what is refused of it once more where that may help. The answer is to all of it.
async fn send<T: Target>(
    target: &T,
    observer: &impl Observer,
    mut known: Known,
    writes: Vec<InputWrite>,
) -> (Vec<InputWrite>, Known, Result<WriteReply, T::Error>) {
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
        let is_sent_again = match reply.outcomes.get(stored) {
            // The journal was not empty, or an earlier run's last writes came late.
            Some(WriteOutcome::Refused(Refusal::Conflict { writer, .. }))
                if rest[stored].atomic_write.first() > reply.highest =>
            {
                let is_of_import = writer.as_str().starts_with(WRITER);
                let goes_on = reply.highest > after && (known.highest.is_none() || is_of_import);
                // Who has only claimed the journal is named, too.
                if goes_on && !is_of_import && known.last != Some(reply.highest) {
                    known.join(&rest[0].persistence_id, observer);
                }
                goes_on
            }
            // Somebody else has had the journal since, and an earlier run may have gone on by another writer: so does this one.
            Some(WriteOutcome::Refused(Refusal::Conflict { .. } | Refusal::Fenced { .. })) => {
                known.writer = (known.writer + 1) % WRITERS;
                writers_left -= 1;
                writers_left > 0
            }
            _ => false,
        };
        // Whoever fenced this run may have stored something, behind which none of its writes belongs: the next try meets a conflict there.
        if !matches!(reply.outcomes.get(stored), Some(WriteOutcome::Refused(Refusal::Fenced { .. }))) {
            known.highest = Some(reply.highest);
        }
        if !is_sent_again {
            outcomes.extend(reply.outcomes);
            return (writes, known, Ok(WriteReply { outcomes, ..reply }));
        }
        outcomes.extend(reply.outcomes.into_iter().take(stored));
    }
}

fn settle<E: std::error::Error + 'static>(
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

/// What was read and not yet sent, journal by journal.
#[derive(Default)]
struct Queues {
    journals: HashMap<PersistenceId, Queue>,
    /// Journals that have something to send and nothing in flight, by the line of what they send next: the file's order is kept
    /// as far as it can be, so that no journal is left for the end, where it would be sent alone.
    ready: BTreeMap<u64, PersistenceId>,
    /// Journals of which nothing is sent any more, and from which line on.
    left: HashMap<PersistenceId, u64>,
    writes: usize,
    /// Memory of those, and of all in flight.
    bytes: usize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<InputWrite>,
    in_flight: bool,
    known: Known,
}

impl Queues {
    fn have_room(&self, writes_max: usize) -> bool {
        self.writes < writes_max && self.bytes < HELD_BYTES_MAX
    }

    fn put(&mut self, write: InputWrite) {
        if self.left.contains_key(&write.persistence_id) {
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

    /// The next request: what is known of its journal, and its atomic writes.
    fn take(&mut self, writes_max: usize) -> (Known, Vec<InputWrite>) {
        let (_, persistence_id) = self.ready.pop_first().expect("asked only if a journal is ready");
        let queue = self.journals.get_mut(&persistence_id).expect("what is ready has a queue");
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

    /// A request has ended, and this is known of its journal now.
    fn finish(&mut self, writes: &[InputWrite], known: Known) {
        self.bytes -= writes.iter().map(InputWrite::memory_bytes).sum::<usize>();
        let Some(write) = writes.first() else { return };
        let queue = self.journals.get_mut(&write.persistence_id).expect("what was sent has a queue");
        queue.in_flight = false;
        queue.known = known;
        if let Some(next) = queue.waiting.front() {
            self.ready.insert(next.line, write.persistence_id.clone());
        } else {
            // The queue stays until the end, and may have held thousands.
            queue.waiting = VecDeque::new();
        }
    }

    /// Drops what a journal has waiting, and what comes for it. It has no request in flight.
    fn leave(&mut self, persistence_id: PersistenceId, line: u64) {
        for write in self.journals.remove(&persistence_id).into_iter().flat_map(|queue| queue.waiting) {
            self.ready.remove(&write.line);
            self.writes -= 1;
            self.bytes -= write.memory_bytes();
        }
        self.left.insert(persistence_id, line);
    }
}

#[cfg(test)]
mod tests;
