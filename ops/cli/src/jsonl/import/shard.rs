//! One shard's part of an import: queues its writes in input order, packs them into batches, and handles the replies.

use std::collections::{HashMap, HashSet, VecDeque};

use cairn_client::Write;
use cairn_machine::limits::PIPELINE_MESSAGE_REQUESTS_MAX;
use cairn_machine::{PersistenceId, Position, SequenceNumber, WriteOutcome, WriteReply};

use super::journal::{Journal, Remedy};
use super::{ImportError, Imported, InputWrite, Observer, RefusalText, cost};

/// An atomic write with its index in the input. Line numbers would not do, because a line can hold several writes.
type Queued = (u64, InputWrite);

/// The writes of one shard that were read but are not yet known to be stored.
#[derive(Default)]
pub(super) struct Shard {
    waiting: VecDeque<Queued>,
    journals: HashMap<PersistenceId, Journal>,
    /// Journals that need a check, each with the line of its next write.
    unchecked: VecDeque<(PersistenceId, u64)>,
    /// Skipped journals, with the first skipped line.
    skipped: HashMap<PersistenceId, u64>,
    is_sending: bool,
    /// Index of the last write that is being resent. Later writes wait for the result, because the import may have to stop.
    resent_to: Option<u64>,
    /// Index and position of the stored write that comes last in the input.
    last_stored: Option<(u64, Position)>,
    /// Memory used by queued and in-flight writes.
    held_bytes: usize,
}

/// Requests that are sent together: the next writes of a shard, then checks of journals whose writes come later.
#[derive(Default)]
pub(super) struct Batch {
    requests: Vec<Request>,
    cost: usize,
    /// Whether it has a costly request, which must be the only one.
    is_closed: bool,
}

/// Adjacent writes of one journal, or none for a check.
struct Request {
    /// The request without its atomic writes.
    header: Write,
    line: u64,
    indexes: Vec<u64>,
    writes: Vec<InputWrite>,
}

impl Request {
    fn new(header: Write, line: u64) -> Self {
        Self { header, line, indexes: Vec::new(), writes: Vec::new() }
    }
}

impl Batch {
    pub(super) fn request_count(&self) -> usize {
        self.requests.len()
    }

    /// Notifies the observer and returns what to send.
    pub(super) fn send(&self, observer: &impl Observer) -> Vec<Write> {
        self.requests.iter().filter(|request| !request.writes.is_empty()).for_each(|request| observer.sent(&request.writes));
        let complete = |request: &Request| Write {
            atomic_writes: request.writes.iter().map(|write| write.events.clone()).collect(),
            ..request.header.clone()
        };
        self.requests.iter().map(complete).collect()
    }

    /// Whether a request of this cost may be added.
    fn fits(&self, cost: usize) -> bool {
        self.requests.is_empty() || (!self.is_closed && cost <= cost::REQUEST_MAX && self.cost + cost <= cost::BATCH_MAX)
    }
}

impl Shard {
    /// Number of queued writes.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The skipped journals, each with its first skipped line.
    pub(super) fn skipped(&self) -> impl Iterator<Item = (u64, &PersistenceId)> + Clone {
        self.skipped.iter().map(|(persistence_id, line)| (*line, persistence_id))
    }

    /// Queues the write that has this index in the input.
    pub(super) fn put(&mut self, index: u64, write: InputWrite, imported: &mut Imported) {
        if self.skipped.contains_key(&write.persistence_id) {
            return;
        }
        let journal = self.journals.entry(write.persistence_id.clone()).or_insert_with(|| {
            self.unchecked.push_back((write.persistence_id.clone(), write.line));
            Journal::default()
        });
        imported.journals_with_gaps += u64::from(journal.note_read(&write.atomic_write));
        self.held_bytes += write.memory_bytes();
        self.waiting.push_back((index, write));
    }

    /// The index of the next write, if a batch can be sent now.
    pub(super) fn next(&self) -> Option<u64> {
        self.waiting.front().filter(|_| !self.is_sending).map(|(index, _)| *index)
    }

    /// Dequeues the next batch. It has at least one request.
    pub(super) fn take(&mut self, requests_max: usize, writes_per_request_max: usize) -> Batch {
        self.is_sending = true;
        let requests_max = requests_max.min(PIPELINE_MESSAGE_REQUESTS_MAX);
        let mut batch = self.take_writes(requests_max, writes_per_request_max);
        while batch.requests.len() < requests_max
            && self.unchecked.front().is_some_and(|(id, _)| batch.fits(cost::of_request(id)))
            && let Some((persistence_id, line)) = self.unchecked.pop_front()
        {
            batch.cost += cost::of_request(&persistence_id);
            batch.requests.push(Request::new(self.journals[&persistence_id].check(persistence_id), line));
        }
        if self.waiting.is_empty() {
            // Free the buffers. An export by position fills those of each shard in turn.
            self.waiting.shrink_to_fit();
            self.unchecked.shrink_to_fit();
        }
        batch
    }

    /// Dequeues writes up to the first whose outcome cannot be predicted, or that does not fit.
    fn take_writes(&mut self, requests_max: usize, writes_per_request_max: usize) -> Batch {
        let mut batch = Batch::default();
        let end = self.resent_to.filter(|end| self.waiting.front().is_some_and(|(index, _)| index <= end)).unwrap_or(u64::MAX);
        // For each journal in the batch, whether its writes are new, and their last sequence number.
        let mut taken = HashMap::<PersistenceId, (bool, SequenceNumber)>::new();
        // The cost that may still be added to the last request.
        let mut request_bytes_left = 0;
        while let Some((_, write)) = self.waiting.front().filter(|(index, _)| *index <= end) {
            let id = &write.persistence_id;
            let journal = self.journals.get_mut(id).expect("a queued write has a journal");
            let (is_new, previous) = (journal.is_new(&write.atomic_write), taken.get(id).copied());
            // A new write must not follow a repeat that may yet be rejected.
            if !journal.is_checked() || previous.is_some_and(|(were_new, _)| were_new != is_new) {
                break;
            }
            let mut added = cost::of_write(write);
            let extends = |last: &Request| last.header.persistence_id == *id && last.writes.len() < writes_per_request_max;
            if !batch.requests.last().is_some_and(extends) || added > request_bytes_left {
                added += cost::of_request(id);
                if batch.requests.len() == requests_max || !batch.fits(added) {
                    break;
                }
                let header = match is_new {
                    true => journal.append(id.clone(), previous.map(|(_, last)| last)),
                    false => journal.repeat(id.clone()),
                };
                batch.requests.push(Request::new(header, write.line));
                batch.is_closed = added > cost::REQUEST_MAX;
                request_bytes_left =
                    if batch.is_closed { cost::BATCH_MAX } else { cost::REQUEST_MAX.min(cost::BATCH_MAX - batch.cost) };
            }
            request_bytes_left = request_bytes_left.saturating_sub(added);
            batch.cost += added;
            taken.insert(id.clone(), (is_new, write.atomic_write.last()));
            let (index, write) = self.waiting.pop_front().expect("it was at the front");
            let request = batch.requests.last_mut().expect("it was found or added");
            request.indexes.push(index);
            request.writes.push(write);
        }
        batch
    }

    /// Records the result of a batch, and queues the writes that must be sent again.
    ///
    /// # Errors
    /// If the import must stop.
    pub(super) fn finish<E: std::error::Error>(
        &mut self,
        batch: Batch,
        replies: Result<Vec<WriteReply>, E>,
        observer: &impl Observer,
        imported: &mut Imported,
    ) -> Result<(), ImportError<E>> {
        self.is_sending = false;
        let replies = replies.map_err(|source| {
            let of_writes = batch.requests.iter().filter(|request| !request.writes.is_empty());
            of_writes.for_each(|request| observer.failed(&request.writes));
            let Request { header, line, .. } = &batch.requests[0];
            ImportError::Write { line: *line, persistence_id: header.persistence_id.clone(), source }
        })?;
        let (mut rejected_journals, mut resent, mut result) = (HashSet::new(), Vec::new(), Ok(()));
        for (Request { header, line, mut indexes, mut writes }, reply) in batch.requests.into_iter().zip(replies) {
            let id = header.persistence_id;
            if writes.is_empty() {
                self.note_checked(id, line, &reply);
                continue;
            }
            // A journal's writes count in order. Those after a rejected one are resent, even if they are repeats that succeeded.
            let outcomes = if rejected_journals.contains(&id) { &[][..] } else { &reply.outcomes };
            let stored = self.note_stored(indexes.iter().copied().zip(&writes), outcomes, observer, imported);
            let (rest_indexes, rest) = (indexes.split_off(stored), writes.split_off(stored));
            if !writes.is_empty() {
                observer.acknowledged(writes, &reply);
            }
            let Some(first) = rest.first() else { continue };
            observer.failed(&rest);
            if let Some(WriteOutcome::Refused(refusal)) = outcomes.get(stored) {
                let journal = self.journals.get_mut(&id).expect("a sent write has a journal");
                match journal.note_rejected(&first.atomic_write, refusal) {
                    Remedy::Resend => {}
                    Remedy::Check => self.unchecked.push_front((id.clone(), first.line)),
                    Remedy::Skip => drop(self.skipped.insert(id.clone(), first.line)),
                    Remedy::Stop => {
                        let (line, first, refusal) =
                            (first.line, first.atomic_write.first(), RefusalText(Box::new(refusal.clone())));
                        result = result.and(Err(ImportError::Refused { line, persistence_id: id.clone(), first, refusal }));
                    }
                }
                rejected_journals.insert(id);
            }
            resent.extend(rest_indexes.into_iter().zip(rest));
        }
        self.requeue(resent);
        result
    }

    fn note_checked(&mut self, persistence_id: PersistenceId, line: u64, reply: &WriteReply) {
        let journal = self.journals.get_mut(&persistence_id).expect("a checked journal has an entry");
        journal.note_checked(reply);
        if !journal.is_checked() {
            self.unchecked.push_front((persistence_id, line));
        }
    }

    /// Records the writes of a request up to the first rejected one, and returns their number.
    fn note_stored<'a>(
        &mut self,
        writes: impl Iterator<Item = (u64, &'a InputWrite)>,
        outcomes: &[WriteOutcome],
        observer: &impl Observer,
        imported: &mut Imported,
    ) -> usize {
        let mut stored = 0;
        for ((index, write), outcome) in writes.zip(outcomes) {
            let &WriteOutcome::Stored { previous, position, .. } = outcome else { break };
            let journal = self.journals.get_mut(&write.persistence_id).expect("a sent write has a journal");
            if journal.note_stored(&write.atomic_write, previous) {
                observer.foreign_events(&write.persistence_id);
            }
            if self.last_stored.is_some_and(|(last_index, last_position)| (last_index < index) != (last_position < position)) {
                imported.out_of_order += 1;
                imported.out_of_order_line = Some(imported.out_of_order_line.map_or(write.line, |line| line.min(write.line)));
            }
            self.last_stored = self.last_stored.max(Some((index, position)));
            self.held_bytes -= write.memory_bytes();
            imported.atomic_writes += 1;
            imported.events += write.events.len() as u64;
            stored += 1;
        }
        stored
    }

    /// Puts rejected writes back at the front, and drops all writes of skipped journals.
    fn requeue(&mut self, writes: Vec<Queued>) {
        let has_skipped = writes.iter().any(|(_, write)| self.skipped.contains_key(&write.persistence_id));
        self.resent_to = self.resent_to.max(writes.last().map(|(index, _)| *index));
        writes.into_iter().rev().for_each(|queued| self.waiting.push_front(queued));
        if has_skipped {
            self.waiting.retain(|(_, write)| {
                let is_skipped = self.skipped.contains_key(&write.persistence_id);
                self.held_bytes -= if is_skipped { write.memory_bytes() } else { 0 };
                !is_skipped
            });
        }
    }
}
