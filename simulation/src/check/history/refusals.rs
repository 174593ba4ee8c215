//! Rejections: every rejection has a cause. The journal had a different owner, or a different highest sequence number, than the
//! request assumed.
//!
//! A conflict makes the caller recompute its write, and fencing stops a writer permanently, so neither may be spurious. Epochs
//! and highest sequence numbers only increase. A value that a later read has not reached was not reached earlier either,
//! regardless of duplicate or delayed requests. A claim counts as such a read: it observed the epoch before its own.
//!
//! A write gets `Forgotten` only if a permanent deletion may have removed it. A replay ends with `Gone` only if a deletion may
//! have removed its next event. A soft deletion suffices, unless the replay includes deleted events.
//!
//! J13 covers conflicts of writes without an expected highest number.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client::Error;

use super::j13_independent_entries::CONFLICT;
use crate::check::index::{Attempt, Ceilings, Evidence, Journal, Observation, WriteResult};
use crate::history::{Call, Ending, Operation, Outcome};

/// Prefixes of the rejections that are caused by ownership.
const FENCED: &str = "Fenced";
const EPOCH_MOVED: &str = "EpochMoved";

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    let known: BTreeMap<&str, Known<'_>> = evidence.journals.iter().map(|(id, journal)| (*id, Known::new(journal))).collect();
    let wrong = |persistence_id: &str, operation: usize, why: &str| {
        Err(format!("{persistence_id:?}: operation {operation} was rejected without cause: {why}"))
    };
    for (persistence_id, known) in &known {
        for attempt in &known.journal.attempts {
            let Some(ended) = attempt.ended else { continue };
            let outcome = &evidence.operations[attempt.operation].outcome;
            match attempt.result {
                WriteResult::NotStored(why) if !known.may_refuse_write(attempt, why, ended) => {
                    return wrong(persistence_id, attempt.operation, why);
                }
                WriteResult::Unknown if !known.may_leave_in_doubt(attempt, outcome, ended) => {
                    return wrong(persistence_id, attempt.operation, "Forgotten");
                }
                WriteResult::NotStored(_) | WriteResult::Unknown | WriteResult::Stored { .. } => {}
            }
        }
        for replay in known.journal.replays.iter().filter(|replay| replay.end == Ending::Gone) {
            let next = replay.events.last().map_or(replay.from.max(1), |last| last.number + 1);
            if !known.journal.may_be_deleted(next, replay.ended, replay.include_deleted) {
                return wrong(persistence_id, replay.operation, &format!("events from {next} on were reported as gone"));
            }
        }
    }
    for (id, operation) in evidence.operations.iter().enumerate() {
        let (Outcome::NotApplied(why), Some(ended)) = (&operation.outcome, operation.ended) else { continue };
        let Some(known) = known.get(operation.persistence_id.as_str()) else { continue };
        if !known.may_refuse(operation, why, ended) {
            return wrong(&operation.persistence_id, id, why);
        }
    }
    Ok(())
}

/// A journal, with upper bounds on its epoch and highest sequence number over time.
struct Known<'a> {
    journal: &'a Journal<'a>,
    epochs: Ceilings,
    highest: Ceilings,
    /// Start time of the first claim under each writer name.
    claimed_from: BTreeMap<&'a str, Duration>,
}

impl<'a> Known<'a> {
    fn new(journal: &'a Journal<'a>) -> Self {
        let mut claimed_from = BTreeMap::new();
        for claim in &journal.claims {
            if let Some(writer) = claim.writer {
                let from = claimed_from.entry(writer).or_insert(claim.began);
                *from = claim.began.min(*from);
            }
        }
        let found_by_claims = journal.claims.iter().filter_map(|claim| {
            // A repeated claim under the same name may return the epoch that was granted earlier.
            let from = claim.writer.map_or(claim.began, |writer| claimed_from[writer]);
            Some((from, claim.epoch?.saturating_sub(1)))
        });
        let epochs = Ceilings::new(&journal.epochs_seen, found_by_claims);
        Self { journal, epochs, highest: Ceilings::new(&journal.highest_seen, []), claimed_from }
    }

    fn may_refuse_write(&self, write: &Attempt<'_>, why: &str, ended: Duration) -> bool {
        let mut of_writer = self.journal.attempts.iter().filter(|other| other.writer == write.writer);
        match write.epoch {
            Some(epoch) if why.starts_with(FENCED) => {
                let mut claims = self.journal.claims.iter();
                let was_claimed = claims.any(|claim| (claim.writer, claim.epoch) == (Some(write.writer), write.epoch));
                let has_stored =
                    |other: &Attempt<'_>| other.epoch == write.epoch && matches!(other.result, WriteResult::Stored { .. });
                let was_owner = was_claimed || of_writer.any(has_stored);
                !was_owner || self.epochs.greatest_until(ended) > epoch
            }
            // A writer without an epoch can only be fenced if it once owned the journal.
            None if why.starts_with(FENCED) => of_writer.any(Attempt::may_be_stored),
            epoch if why.starts_with(EPOCH_MOVED) => epoch > Some(reached_by(&self.journal.epochs_seen, write.began)),
            _ if why.starts_with(CONFLICT) => write.after.filter(|after| write.first() > *after).is_none_or(|after| {
                let was_reached = reached_by(&self.journal.highest_seen, write.began) >= after;
                !was_reached || self.highest.greatest_until(ended) > after
            }),
            _ => true,
        }
    }

    /// Whether a write's unknown outcome is justified. `Forgotten` requires a permanent deletion.
    fn may_leave_in_doubt(&self, write: &Attempt<'_>, outcome: &Outcome, ended: Duration) -> bool {
        let forgotten = match outcome {
            Outcome::Ok(_) => write.first(),
            // A writer fails with the error of its first write in flight, and reports the same error for the later ones.
            Outcome::Unknown(why) if *why == Error::Forgotten.to_string() => {
                let of_writer =
                    self.journal.attempts.iter().filter(|other| (other.writer, other.epoch) == (write.writer, write.epoch));
                of_writer.filter(|other| other.result == WriteResult::Unknown).map(Attempt::first).fold(write.first(), u64::min)
            }
            _ => return true,
        };
        self.journal.may_be_deleted(forgotten, ended, true)
    }

    /// Whether the rejection of any other command is justified. None may get a conflict, and none without an epoch may be fenced.
    fn may_refuse(&self, operation: &Operation, why: &str, ended: Duration) -> bool {
        let epoch = match &operation.call {
            Call::DeleteTo { epoch, .. } | Call::SaveSnapshot { epoch, .. } => *epoch,
            Call::DeleteSnapshot { .. } | Call::DeleteSnapshots(_) => None,
            Call::Claim { former: Some(former), .. } => Some(*former),
            Call::Claim { writer, .. } => {
                let from = writer.as_ref().map_or(operation.began, |writer| self.claimed_from[writer.as_str()]);
                Some(reached_by(&self.journal.epochs_seen, from))
            }
            _ => return true,
        };
        let is_of_writer = why.starts_with(FENCED) || why.starts_with(EPOCH_MOVED);
        !why.starts_with(CONFLICT) && (!is_of_writer || epoch.is_some_and(|epoch| self.epochs.greatest_until(ended) > epoch))
    }
}

/// Lower bound on a counter at `moment`, inclusive: a client may start a call at the instant the previous one returns.
fn reached_by(seen: &[Observation], moment: Duration) -> u64 {
    crate::check::index::reached_before(seen, moment.saturating_add(Duration::from_nanos(1)))
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Refusal, SequenceNumber, WriteOutcome, WriterEpoch, WriterId};

    use super::*;
    use crate::history::{Fresh, Response};
    use crate::workload::payload::Stamp;
    use crate::workload::recorder::{outcome_of, written};

    const NUMBER: SequenceNumber = SequenceNumber(0);

    fn fenced() -> Error {
        Error::Fenced { epoch: WriterEpoch(0), writer: WriterId::default(), highest: NUMBER }
    }

    fn conflict() -> Error {
        Error::Conflict { highest: NUMBER, writer: WriterId::default(), epoch: WriterEpoch(0) }
    }

    /// A command that is rejected after one second.
    fn refused(at: u64, call: Call, error: Error) -> Operation {
        Operation { outcome: outcome_of(Err(error)), ..Operation::of_test((at, at + 1), call, None) }
    }

    /// A write of event 1 that expects an empty journal.
    fn write(writer: &str, epoch: Option<u64>) -> Call {
        let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
        Call::Write { writer: writer.to_owned(), epoch, after: Some(0), atomic_writes: vec![vec![(1, stamp)]] }
    }

    fn claim(writer: &str) -> Call {
        Call::Claim { writer: Some(writer.to_owned()), recovers: false, former: None }
    }

    fn claimed(at: u64, call: Call, epoch: u64) -> Operation {
        Operation::of_test((at, at + 1), call, Some(Response::Claimed { epoch, highest: 0 }))
    }

    fn read(at: u64, highest: u64, epoch: u64) -> Operation {
        let response = Response::Highest { highest, deleted_to: 0, epoch, saves: 0 };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn owner_is_fenced_only_if_a_newer_epoch_may_exist() {
        let deletion = Call::DeleteTo { to: 1, permanent: false, epoch: Some(1) };
        let resumption = Call::Claim { writer: None, recovers: false, former: Some(1) };
        for call in [write("owner", Some(1)), deletion, resumption.clone()] {
            let then = |later: &[Operation]| {
                let owned = [claimed(0, claim("owner"), 1), refused(1, call.clone(), fenced())];
                holds(&[owned.as_slice(), later].concat())
            };
            assert!(then(&[]), "no later observation bounds the epoch");
            assert!(then(&[read(2, 0, 2)]) && !then(&[read(2, 0, 1)]), "{call:?}");
            assert!(then(&[claimed(2, resumption.clone(), 3)]) && !then(&[claimed(2, resumption.clone(), 2)]), "{call:?}");
        }
        assert!(holds(&[claimed(0, claim("owner"), 1), refused(1, write("importer", Some(1)), fenced()), read(2, 0, 1)]));
    }

    #[test]
    fn writer_without_an_epoch_is_fenced_only_if_it_may_have_owned_the_journal() {
        let late = || refused(5, write("writer", None), fenced());
        let lost = Operation::of_test((0, 1), write("writer", None), None);
        assert!(holds(&[lost, late()]));
        assert!(!holds(&[read(0, 0, 1), late()]));
        let deletion = Call::DeleteSnapshot { number: 1, timestamp: 0 };
        assert!(!holds(&[read(0, 0, 1), refused(5, deletion, fenced())]), "an operator's deletion cannot be fenced");
    }

    #[test]
    fn write_conflicts_only_if_the_highest_number_may_differ_from_the_expected_one() {
        let then = |highest| {
            let refused = refused(1, write("owner", Some(1)), conflict());
            holds(&[claimed(0, claim("owner"), 1), refused, read(2, highest, 1)])
        };
        assert!(then(1));
        assert!(!then(0));
    }

    #[test]
    fn forgotten_write_requires_a_permanent_deletion() {
        let after = |permanent| {
            let deletion = Call::DeleteTo { to: 1, permanent, epoch: None };
            let forgotten = Response::Written(vec![written(WriteOutcome::Refused(Refusal::Forgotten))]);
            holds(&[
                Operation::of_test((0, 1), deletion, Some(Response::Deleted { to: 1 })),
                Operation::of_test((2, 3), write("writer", None), Some(forgotten)),
            ])
        };
        assert!(after(true));
        assert!(!after(false));
    }

    #[test]
    fn forgotten_pipeline_requires_a_permanent_deletion_of_its_first_write() {
        let after = |permanent, writer_of_second| {
            let deletion = Call::DeleteTo { to: 1, permanent, epoch: None };
            let mut second = write(writer_of_second, Some(1));
            if let Call::Write { atomic_writes, .. } = &mut second {
                atomic_writes[0][0].0 = 2;
            }
            holds(&[
                Operation::of_test((0, 1), deletion, Some(Response::Deleted { to: 1 })),
                refused(2, write("owner", Some(1)), Error::Forgotten),
                refused(2, second, Error::Forgotten),
            ])
        };
        assert!(after(true, "owner"));
        assert!(!after(false, "owner"));
        assert!(!after(true, "another"), "that writer's first write is not deleted");
    }

    #[test]
    fn claim_is_rejected_only_if_another_may_have_followed_its_first_attempt() {
        let moved = || Error::EpochMoved { epoch: WriterEpoch(0), writer: WriterId::default() };
        for error in [fenced(), moved()] {
            let then = |epoch| holds(&[read(0, 0, 1), refused(1, claim("new"), error.clone()), read(2, 0, epoch)]);
            assert!(then(2));
            assert!(!then(1));
        }
        let repeated = [claimed(1, claim("new"), 2), read(4, 0, 3), refused(5, claim("new"), fenced()), read(6, 0, 3)];
        assert!(holds(&repeated), "it owned the journal and lost it");
    }
}
