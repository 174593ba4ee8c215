//! History index for the property checkers: per journal, every attempted write with its outcome, and everything that was read.
//!
//! An event is *known* if a client read it. An atomic write is *acknowledged* if a client received a success for it. The index
//! makes only two inferences: how far a deletion can have reached, and that a monotonic counter had not exceeded a value that was
//! read later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_machine::{PersistenceId, Slice};

use crate::history::{Call, Ending, Filter, Fresh, Numbered, Operation, Outcome, ReadEvent, ReadSnapshot, Response, Written};
use crate::workload::payload::Stamp;

mod ceilings;
mod snapshots;

pub(crate) use ceilings::Ceilings;
pub(crate) use snapshots::{Save, Snapshots, UNREPORTED};

/// One operation's attempt to store one atomic write.
#[derive(Clone, Debug)]
pub(crate) struct Attempt<'a> {
    /// Index of the operation in the history.
    pub operation: usize,
    pub began: Duration,
    pub ended: Option<Duration>,
    pub writer: &'a str,
    pub epoch: Option<u64>,
    /// The request's expected highest sequence number. Set only for the first atomic write of a request.
    pub after: Option<u64>,
    /// Whether the request had an expected highest sequence number.
    pub expects: bool,
    pub events: &'a [Numbered],
    pub result: WriteResult<'a>,
}

/// The outcome of an atomic write, as reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteResult<'a> {
    Stored {
        previous: u64,
        position: u64,
        timestamp: i64,
    },
    /// Rejected, or definitely not applied.
    NotStored(&'a str),
    /// It may have been stored, or may be stored later.
    Unknown,
}

impl Attempt<'_> {
    pub(crate) fn first(&self) -> u64 {
        self.events[0].0
    }

    pub(crate) fn last(&self) -> u64 {
        self.events[self.events.len() - 1].0
    }

    /// The position of its first event, if it was acknowledged.
    pub(crate) fn position(&self) -> Option<u64> {
        match self.result {
            WriteResult::Stored { position, .. } => Some(position),
            WriteResult::NotStored(_) | WriteResult::Unknown => None,
        }
    }

    /// Whether its events may be stored.
    pub(crate) fn may_be_stored(&self) -> bool {
        !matches!(self.result, WriteResult::NotStored(_))
    }
}

/// A replay that returned a complete or partial result.
#[derive(Clone, Debug)]
pub(crate) struct Replayed<'a> {
    pub operation: usize,
    pub began: Duration,
    pub ended: Duration,
    pub from: u64,
    pub to: u64,
    pub max: u64,
    pub include_deleted: bool,
    pub is_strong: bool,
    /// In a recovery, the snapshot that the replay follows.
    pub after: Option<&'a ReadSnapshot>,
    pub events: &'a [ReadEvent],
    pub end: Ending,
}

impl Replayed<'_> {
    pub(crate) fn shows(&self, number: u64) -> bool {
        self.events.binary_search_by_key(&number, |event| event.number).is_ok()
    }

    /// The highest sequence number whose presence or absence this replay establishes, if any.
    pub(crate) fn covers_to(&self) -> Option<u64> {
        let last = self.events.last().map(|event| event.number);
        if self.end.watermarks().is_none() || self.events.len() as u64 >= self.max { last } else { Some(self.to) }
    }
}

/// An observation of a monotonic counter: at `ended` it was at least `at_least`. If `is_exact` (a linearizable read), it had
/// exactly that value at some time between `began` and `ended`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub operation: usize,
    pub began: Duration,
    pub ended: Duration,
    pub at_least: u64,
    pub is_exact: bool,
}

/// Lower bound on a monotonic counter before `moment`.
pub(crate) fn reached_before(seen: &[Observation], moment: Duration) -> u64 {
    seen.iter().filter(|seen| seen.ended < moment).map(|seen| seen.at_least).max().unwrap_or(0)
}

/// A deletion of events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deleted {
    pub operation: usize,
    pub began: Duration,
    pub ended: Option<Duration>,
    pub to: u64,
    pub permanent: bool,
    /// The epoch that it sent.
    pub epoch: Option<u64>,
    /// The returned watermark, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// The highest sequence number that it may have deleted.
    pub reach: u64,
}

/// A claim.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim<'a> {
    pub operation: usize,
    pub began: Duration,
    /// The time by which it had taken effect, if at all. `None` if it may still take effect.
    pub ended: Option<Duration>,
    /// The writer name, if the caller chose one.
    pub writer: Option<&'a str>,
    /// Whether it is the first step of a recovery.
    pub recovers: bool,
    /// The epoch that it is conditional on, if any.
    pub former: Option<u64>,
    /// The returned epoch, if any.
    pub epoch: Option<u64>,
}

impl<'a> Claim<'a> {
    fn of(id: usize, operation: &Operation, writer: Option<&'a str>, recovers: bool, former: Option<u64>) -> Self {
        let (epoch, ended) = match &operation.outcome {
            Outcome::Ok(Response::Claimed { epoch, .. }) => (Some(*epoch), operation.ended),
            // It may have owned the journal briefly before another writer claimed it.
            Outcome::NotApplied(_) => (None, operation.ended),
            _ => (None, None),
        };
        Self { operation: id, began: operation.began, ended, writer, recovers, former, epoch }
    }
}

/// All operations on one journal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal<'a> {
    pub attempts: Vec<Attempt<'a>>,
    pub replays: Vec<Replayed<'a>>,
    pub highest_seen: Vec<Observation>,
    pub watermark_seen: Vec<Observation>,
    watermark_ceilings: Ceilings,
    pub deletions: Vec<Deleted>,
    pub claims: Vec<Claim<'a>>,
    pub epochs_seen: Vec<Observation>,
    /// The first read of each event and the operation that made it, by sequence number.
    pub known: BTreeMap<u64, (usize, &'a ReadEvent)>,
    pub snapshots: Snapshots<'a>,
}

impl Journal<'_> {
    /// Whether an event may have been deleted by time `by`. With `permanently`, only permanent deletions count.
    ///
    /// A deletion with an unknown outcome may apply at any time, but had not applied if a later read still saw the watermark
    /// below `number`. J5 reports a watermark that is read below an acknowledged one.
    pub(crate) fn may_be_deleted(&self, number: u64, by: Duration, permanently: bool) -> bool {
        self.deletions.iter().any(|deletion| {
            let covers = deletion.began <= by && (deletion.permanent || !permanently) && deletion.reach >= number;
            covers && (deletion.returned.is_some() || self.watermark_ceilings.greatest_until(by) >= number)
        })
    }

    /// Computes each deletion's `reach`. A delete-all covers the events that exist when it is requested, so whatever its outcome,
    /// it cannot delete a write that started after it ended.
    fn bound_deletions(&mut self) {
        for deletion in &mut self.deletions {
            let tried = self.attempts.iter().filter(|attempt| deletion.ended.is_none_or(|ended| attempt.began <= ended));
            // The returned watermark may stem from another deletion.
            deletion.reach = deletion.returned.unwrap_or_else(|| tried.map(Attempt::last).max().unwrap_or(0)).min(deletion.to);
        }
    }

    /// Sequence numbers that are known to be stored, because they were read or acknowledged.
    pub(crate) fn stored(&self) -> BTreeSet<u64> {
        let acknowledged = self.attempts.iter().filter(|attempt| matches!(attempt.result, WriteResult::Stored { .. }));
        let numbers = acknowledged.flat_map(|attempt| attempt.events.iter().map(|(number, _)| *number));
        numbers.chain(self.known.keys().copied()).collect()
    }
}

/// The target and start offset of a follow.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FollowTarget<'a> {
    /// A filtered shard, after a position.
    Shard(u16, u64, &'a Filter),
    /// A journal, from a sequence number.
    Journal(&'a str, u64),
}

/// What a subscriber received.
#[derive(Clone, Debug)]
pub(crate) struct Followed<'a> {
    pub operation: usize,
    pub began: Duration,
    pub ended: Duration,
    pub what: FollowTarget<'a>,
    pub events: &'a [(String, ReadEvent)],
    /// Its offset when it ended, after which it would resume.
    pub to: u64,
    /// Whether it was a current query that ran to completion.
    pub is_complete: bool,
}

/// The indexed history.
pub(crate) struct Evidence<'a> {
    pub operations: &'a [Operation],
    pub shards: u16,
    pub journals: BTreeMap<&'a str, Journal<'a>>,
    pub follows: Vec<Followed<'a>>,
}

impl<'a> Evidence<'a> {
    pub(crate) fn new(operations: &'a [Operation], shards: u16) -> Self {
        let mut evidence = Self { operations, shards, journals: BTreeMap::new(), follows: Vec::new() };
        for (id, operation) in operations.iter().enumerate() {
            evidence.record(id, operation);
        }
        for journal in evidence.journals.values_mut() {
            journal.bound_deletions();
            journal.watermark_ceilings = Ceilings::new(&journal.watermark_seen, []);
            journal.snapshots.note_found();
        }
        evidence
    }

    /// The shard that owns a journal.
    pub(crate) fn shard_of(&self, persistence_id: &str) -> u16 {
        slice_of(persistence_id).shard(self.shards).0
    }

    fn record(&mut self, id: usize, operation: &'a Operation) {
        let persistence_id = operation.persistence_id.as_str();
        match &operation.call {
            Call::Write { .. } => self.record_write(id, operation),
            Call::DeleteTo { to, permanent, epoch } => {
                let returned = match &operation.outcome {
                    Outcome::Ok(Response::Deleted { to }) => Some(*to),
                    Outcome::NotApplied(_) => return,
                    _ => None,
                };
                let deleted = Deleted {
                    operation: id,
                    began: operation.began,
                    ended: operation.ended,
                    to: *to,
                    permanent: *permanent,
                    epoch: *epoch,
                    returned,
                    reach: *to,
                };
                self.journals.entry(persistence_id).or_default().deletions.push(deleted);
                if let (Some(returned), Some(ended)) = (returned, operation.ended) {
                    let seen = Observation { operation: id, began: operation.began, ended, at_least: returned, is_exact: true };
                    self.journals.entry(persistence_id).or_default().watermark_seen.push(seen);
                }
            }
            Call::SaveSnapshot { .. }
            | Call::LoadSnapshot { .. }
            | Call::DeleteSnapshot { .. }
            | Call::DeleteSnapshots { .. } => {
                self.journals.entry(persistence_id).or_default().snapshots.record(id, operation);
            }
            Call::Claim { writer, recovers, former } => {
                let claim = Claim::of(id, operation, writer.as_deref(), *recovers, *former);
                self.journals.entry(persistence_id).or_default().claims.push(claim);
            }
            Call::Highest { .. }
            | Call::Replay { .. }
            | Call::Follow { .. }
            | Call::FollowShard { .. }
            | Call::FollowBeginnings { .. } => {}
        }
        let (Outcome::Ok(response), Some(ended)) = (&operation.outcome, operation.ended) else { return };
        let seen = |at_least, is_exact| Observation { operation: id, began: operation.began, ended, at_least, is_exact };
        let followed = |what, events, to: &u64, is_complete: &bool| Followed {
            operation: id,
            began: operation.began,
            ended,
            what,
            events,
            to: *to,
            is_complete: *is_complete,
        };
        match (&operation.call, response) {
            (Call::Claim { .. }, Response::Claimed { epoch, highest }) => {
                let journal = self.journals.entry(persistence_id).or_default();
                journal.epochs_seen.push(seen(*epoch, true));
                journal.highest_seen.push(seen(*highest, true));
            }
            (Call::Highest { fresh, .. }, Response::Highest { highest, deleted_to, epoch, saves }) => {
                let journal = self.journals.entry(persistence_id).or_default();
                journal.highest_seen.push(seen(*highest, *fresh == Fresh::Strong));
                journal.watermark_seen.push(seen(*deleted_to, *fresh == Fresh::Strong));
                journal.epochs_seen.push(seen(*epoch, *fresh == Fresh::Strong));
                journal.snapshots.saves_seen.push(seen(*saves, *fresh == Fresh::Strong));
            }
            (Call::SaveSnapshot { .. }, Response::Saved { save_number, .. }) => {
                let journal = self.journals.entry(persistence_id).or_default();
                journal.snapshots.saves_seen.push(seen(*save_number, true));
            }
            (Call::Replay { from, to, max, include_deleted, fresh, after, .. }, Response::Replayed { events, end, .. }) => {
                let is_strong = *fresh == Fresh::Strong;
                let journal = self.journals.entry(persistence_id).or_default();
                for event in events {
                    journal.known.entry(event.number).or_insert((id, event));
                }
                if let Ending::Whole { highest, deleted_to } = end {
                    journal.highest_seen.push(seen(*highest, is_strong));
                    journal.watermark_seen.push(seen(*deleted_to, is_strong));
                }
                let (from, to, max, include_deleted, end) = (*from, *to, *max, *include_deleted, *end);
                journal.replays.push(Replayed {
                    operation: id,
                    began: operation.began,
                    ended,
                    from,
                    to,
                    max,
                    include_deleted,
                    is_strong,
                    after: after.as_ref(),
                    events,
                    end,
                });
            }
            (Call::FollowShard { shard, after, filter }, Response::Followed { events, to, is_complete }) => {
                self.record_follow(followed(FollowTarget::Shard(*shard, *after, filter), events, to, is_complete));
            }
            (Call::Follow { from }, Response::Followed { events, to, is_complete }) => {
                self.record_follow(followed(FollowTarget::Journal(persistence_id, *from), events, to, is_complete));
            }
            _ => {}
        }
    }

    fn record_follow(&mut self, followed: Followed<'a>) {
        for (persistence_id, event) in followed.events {
            self.journals.entry(persistence_id).or_default().known.entry(event.number).or_insert((followed.operation, event));
        }
        self.follows.push(followed);
    }

    fn record_write(&mut self, id: usize, operation: &'a Operation) {
        let Call::Write { writer, epoch, after, atomic_writes } = &operation.call else { return };
        let journal = self.journals.entry(operation.persistence_id.as_str()).or_default();
        for (index, events) in atomic_writes.iter().enumerate() {
            let result = match &operation.outcome {
                Outcome::Ok(Response::Written(written)) => match &written[index] {
                    Written::Stored { previous, position, timestamp } => {
                        WriteResult::Stored { previous: *previous, position: *position, timestamp: *timestamp }
                    }
                    // `Forgotten` is an unknown outcome, not a rejection.
                    Written::Forgotten => WriteResult::Unknown,
                    Written::Refused(why) => WriteResult::NotStored(why),
                },
                Outcome::NotApplied(why) => WriteResult::NotStored(why),
                Outcome::Ok(_) | Outcome::Pending | Outcome::Unknown(_) | Outcome::Wrong(_) => WriteResult::Unknown,
            };
            let (began, ended) = (operation.began, operation.ended);
            if let (WriteResult::Stored { .. }, Some(ended)) = (result, ended) {
                let at_least = events[events.len() - 1].0;
                journal.highest_seen.push(Observation { operation: id, began, ended, at_least, is_exact: false });
            }
            journal.attempts.push(Attempt {
                operation: id,
                began,
                ended,
                writer,
                epoch: *epoch,
                after: after.filter(|_| index == 0),
                expects: after.is_some(),
                events,
                result,
            });
        }
    }
}

/// The slice of a persistence id.
pub(crate) fn slice_of(persistence_id: &str) -> Slice {
    Slice::of(&PersistenceId::new(persistence_id).expect("the workload uses valid persistence ids"))
}

/// Attempts by stamp. Several operations may have sent the same write.
pub(crate) fn by_stamp<'a, 'b>(journal: &'b Journal<'a>) -> BTreeMap<Stamp, Vec<&'b Attempt<'a>>> {
    let mut attempts: BTreeMap<Stamp, Vec<&Attempt<'_>>> = BTreeMap::new();
    for attempt in &journal.attempts {
        for (_, stamp) in attempt.events {
            attempts.entry(*stamp).or_default().push(attempt);
        }
    }
    attempts
}
