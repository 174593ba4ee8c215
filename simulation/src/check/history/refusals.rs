//! Refusals: nobody is refused without a reason: the journal had another owner, or another highest number, than its sender went by.
//!
//! Contract 1.4, rule 4, and 1.7: who meets a conflict decides anew, and who is fenced stops for good. Neither may be said without need.
//! Epochs and highest numbers only rise: what a later reading has not come to was not reached before it either, whatever became of all that
//! was sent meanwhile, once, twice or late. A claim is such a reading, too: it found the epoch before its own.
//!
//! And nobody is told that its write is forgotten unless a permanent deletion may have taken it. Nor does a replay end as gone unless a
//! deletion may have taken what was to come next: a logical one will do, unless deleted events were asked for.
//!
//! Conflicts of those who expect no number are judged by J13.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client::Error;

use super::j13_independent_entries::CONFLICT;
use crate::check::index::{Attempt, Ceilings, Evidence, Fate, Journal, Seen};
use crate::history::{Call, Ending, Operation, Outcome};

/// How refusals begin that are about writers.
const FENCED: &str = "Fenced";
const EPOCH_MOVED: &str = "EpochMoved";

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    let known: BTreeMap<&str, Known<'_>> = evidence.journals.iter().map(|(id, journal)| (*id, Known::new(journal))).collect();
    let wrong = |persistence_id: &str, operation: usize, why: &str| {
        Err(format!("{persistence_id:?}: operation {operation} was refused without a reason: {why}"))
    };
    for (persistence_id, known) in &known {
        for attempt in &known.journal.attempts {
            let Some(ended) = attempt.ended else { continue };
            let outcome = &evidence.operations[attempt.operation].outcome;
            match attempt.fate {
                Fate::Not(why) if !known.may_refuse_write(attempt, why, ended) => {
                    return wrong(persistence_id, attempt.operation, why);
                }
                Fate::Unknown if !known.may_leave_in_doubt(attempt, outcome, ended) => {
                    return wrong(persistence_id, attempt.operation, "Forgotten");
                }
                Fate::Not(_) | Fate::Unknown | Fate::Stored { .. } => {}
            }
        }
        for replay in known.journal.replays.iter().filter(|replay| replay.end == Ending::Gone) {
            let next = replay.events.last().map_or(replay.from.max(1), |last| last.number + 1);
            if !known.journal.may_be_deleted(next, replay.ended, replay.include_deleted) {
                return wrong(persistence_id, replay.operation, &format!("events from {next} on are said to be gone"));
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

/// A journal, with what is known of its epochs and its highest number.
struct Known<'a> {
    journal: &'a Journal<'a>,
    epochs: Ceilings,
    highest: Ceilings,
    /// When the first claim under each name began.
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
            // Whoever asks again under its name may be told of what was granted before.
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
                let has_stored = |other: &Attempt<'_>| other.epoch == write.epoch && matches!(other.fate, Fate::Stored { .. });
                let was_owner = was_claimed || of_writer.any(has_stored);
                !was_owner || self.epochs.greatest_until(ended) > epoch
            }
            // It is known by its name alone, and must have had the journal to lose it.
            None if why.starts_with(FENCED) => of_writer.any(Attempt::may_be_stored),
            epoch if why.starts_with(EPOCH_MOVED) => epoch > Some(reached_by(&self.journal.epochs_seen, write.began)),
            _ if why.starts_with(CONFLICT) => write.after.filter(|after| write.first() > *after).is_none_or(|after| {
                let was_reached = reached_by(&self.journal.highest_seen, write.began) >= after;
                !was_reached || self.highest.greatest_until(ended) > after
            }),
            _ => true,
        }
    }

    /// Whether a write may be left in doubt by what it was told: it is forgotten only behind a permanent deletion.
    fn may_leave_in_doubt(&self, write: &Attempt<'_>, outcome: &Outcome, ended: Duration) -> bool {
        let forgotten = match outcome {
            Outcome::Ok(_) => write.first(),
            // A writer ends with what its first write in flight is told, and tells that to those behind it, too.
            Outcome::Unknown(why) if *why == Error::Forgotten.to_string() => {
                let of_writer =
                    self.journal.attempts.iter().filter(|other| (other.writer, other.epoch) == (write.writer, write.epoch));
                of_writer.filter(|other| other.fate == Fate::Unknown).map(Attempt::first).fold(write.first(), u64::min)
            }
            _ => return true,
        };
        self.journal.may_be_deleted(forgotten, ended, true)
    }

    /// Whether any other command may be refused: none is for a number, and none that says no epoch is for its writer.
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

/// What a number had reached by a moment at least: a client may begin a call in the very moment in which it has heard the one before.
fn reached_by(seen: &[Seen], moment: Duration) -> u64 {
    crate::check::index::reached_before(seen, moment.saturating_add(Duration::from_nanos(1)))
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Refusal, SequenceNumber, WriteOutcome, WriterEpoch, WriterId};

    use super::*;
    use crate::history::{Answer, Fresh};
    use crate::workload::payload::Stamp;
    use crate::workload::recorder::{outcome_of, written};

    const NUMBER: SequenceNumber = SequenceNumber(0);

    fn fenced() -> Error {
        Error::Fenced { epoch: WriterEpoch(0), writer: WriterId::default(), highest: NUMBER }
    }

    fn conflict() -> Error {
        Error::Conflict { highest: NUMBER, writer: WriterId::default(), epoch: WriterEpoch(0) }
    }

    /// A command that takes a second, and is refused.
    fn refused(at: u64, call: Call, error: Error) -> Operation {
        Operation { outcome: outcome_of(Err(error)), ..Operation::of_test((at, at + 1), call, None) }
    }

    /// A write of event 1 that expects none.
    fn write(writer: &str, epoch: Option<u64>) -> Call {
        let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
        Call::Write { writer: writer.to_owned(), epoch, after: Some(0), atomic_writes: vec![vec![(1, stamp)]] }
    }

    fn claim(writer: &str) -> Call {
        Call::Claim { writer: Some(writer.to_owned()), recovers: false, former: None }
    }

    fn claimed(at: u64, call: Call, epoch: u64) -> Operation {
        Operation::of_test((at, at + 1), call, Some(Answer::Claimed { epoch, highest: 0 }))
    }

    fn read(at: u64, highest: u64, epoch: u64) -> Operation {
        let answer = Answer::Highest { highest, deleted_to: 0, epoch, saves: 0 };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(answer))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn an_owner_is_fenced_only_if_another_one_may_have_come_by_then() {
        let deletion = Call::DeleteTo { to: 1, permanent: false, epoch: Some(1) };
        let resumption = Call::Claim { writer: None, recovers: false, former: Some(1) };
        for call in [write("owner", Some(1)), deletion, resumption.clone()] {
            let then = |later: &[Operation]| {
                let owned = [claimed(0, claim("owner"), 1), refused(1, call.clone(), fenced())];
                holds(&[owned.as_slice(), later].concat())
            };
            assert!(then(&[]), "nobody knows");
            assert!(then(&[read(2, 0, 2)]) && !then(&[read(2, 0, 1)]), "{call:?}");
            assert!(then(&[claimed(2, resumption.clone(), 3)]) && !then(&[claimed(2, resumption.clone(), 2)]), "{call:?}");
        }
        assert!(holds(&[claimed(0, claim("owner"), 1), refused(1, write("stranger", Some(1)), fenced()), read(2, 0, 1)]));
    }

    #[test]
    fn who_says_no_epoch_is_fenced_only_if_it_may_have_had_the_journal() {
        let late = || refused(5, write("writer", None), fenced());
        let lost = Operation::of_test((0, 1), write("writer", None), None);
        assert!(holds(&[lost, late()]));
        assert!(!holds(&[read(0, 0, 1), late()]));
        let deletion = Call::DeleteSnapshot { number: 1, timestamp: 0 };
        assert!(!holds(&[read(0, 0, 1), refused(5, deletion, fenced())]), "operators are no writers");
    }

    #[test]
    fn a_write_meets_a_conflict_only_if_the_highest_number_may_have_been_another_than_it_expects() {
        let then = |highest| {
            let refused = refused(1, write("owner", Some(1)), conflict());
            holds(&[claimed(0, claim("owner"), 1), refused, read(2, highest, 1)])
        };
        assert!(then(1));
        assert!(!then(0));
    }

    #[test]
    fn a_write_is_forgotten_only_behind_a_permanent_deletion() {
        let after = |permanent| {
            let deletion = Call::DeleteTo { to: 1, permanent, epoch: None };
            let forgotten = Answer::Written(vec![written(WriteOutcome::Refused(Refusal::Forgotten))]);
            holds(&[
                Operation::of_test((0, 1), deletion, Some(Answer::Deleted { to: 1 })),
                Operation::of_test((2, 3), write("writer", None), Some(forgotten)),
            ])
        };
        assert!(after(true));
        assert!(!after(false));
    }

    #[test]
    fn an_owner_hears_that_its_writes_are_forgotten_only_behind_a_permanent_deletion_of_the_first_one() {
        let after = |permanent, writer_of_second| {
            let deletion = Call::DeleteTo { to: 1, permanent, epoch: None };
            let mut second = write(writer_of_second, Some(1));
            if let Call::Write { atomic_writes, .. } = &mut second {
                atomic_writes[0][0].0 = 2;
            }
            holds(&[
                Operation::of_test((0, 1), deletion, Some(Answer::Deleted { to: 1 })),
                refused(2, write("owner", Some(1)), Error::Forgotten),
                refused(2, second, Error::Forgotten),
            ])
        };
        assert!(after(true, "owner"));
        assert!(!after(false, "owner"));
        assert!(!after(true, "another"), "its own first one is not deleted");
    }

    #[test]
    fn a_claim_is_refused_only_if_another_one_may_have_come_since_it_was_asked_for_first() {
        let moved = || Error::EpochMoved { epoch: WriterEpoch(0), writer: WriterId::default() };
        for error in [fenced(), moved()] {
            let then = |epoch| holds(&[read(0, 0, 1), refused(1, claim("new"), error.clone()), read(2, 0, epoch)]);
            assert!(then(2));
            assert!(!then(1));
        }
        let asked_again = [claimed(1, claim("new"), 2), read(4, 0, 3), refused(5, claim("new"), fenced()), read(6, 0, 3)];
        assert!(holds(&asked_again), "it had the journal, and lost it");
    }
}
