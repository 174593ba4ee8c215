//! J11: with two writers on one journal the stale one is refused: each epoch has one writer, epochs rise along the numbers, and whoever has
//! lost the journal stores nothing more, whether it says its epoch or none.
//!
//! Contract 1.7: a superseded writer is fenced, also where its number would be free. A claim supersedes, and so does the first write of a
//! writer that has not claimed: it takes the journal over. Such a write says no epoch, but what was stored and told before and after it
//! says between which two its epoch lies. Where none is left between them, somebody wrote who had lost the journal. Without an epoch a
//! writer is known by its name, and a journal remembers a bounded number of names. For what is no write see [`superseded`].

mod superseded;

use std::collections::BTreeMap;
use std::time::Duration;

use super::j10_applied_once::AGAIN_AFTER;
use crate::check::index::{Ceilings, Evidence, Fate, Journal, Seen, reached_before};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        Owners::new(journal)
            .and_then(|owners| every_write_has_an_epoch(&stored(evidence, journal), &Told::new(journal, owners)))
            .and_then(|()| superseded::check(journal))
            .map_err(|what| format!("{persistence_id:?}: {what}"))?;
    }
    Ok(())
}

/// Who claimed each epoch: the operation, and its name if it chose one.
struct Owners<'a>(BTreeMap<u64, (usize, Option<&'a str>)>);

impl<'a> Owners<'a> {
    fn new(journal: &Journal<'a>) -> Result<Self, String> {
        let mut owners = BTreeMap::new();
        for claim in &journal.claims {
            let Some(epoch) = claim.epoch else { continue };
            // Whoever asks again under its name is told again what is its own.
            let other = owners.insert(epoch, (claim.operation, claim.writer));
            if let Some((other, _)) = other.filter(|(_, writer)| writer.is_none() || *writer != claim.writer) {
                return Err(format!("operations {other} and {} both got epoch {epoch}", claim.operation));
            }
        }
        Ok(Self(owners))
    }

    /// One if somebody else claimed this epoch, so that this write is not of it. Who claims under a name that the library drew says its
    /// epoch.
    fn apart(&self, epoch: u64, write: &Stored<'_>) -> u64 {
        let is_other = |(_, owner): &(usize, Option<&str>)| *owner != Some(write.writer) && write.epoch != Some(epoch);
        u64::from(self.0.get(&epoch).is_some_and(is_other))
    }
}

/// The epochs that anybody was told.
struct Told<'a> {
    owners: Owners<'a>,
    seen: &'a [Seen],
    since: Ceilings,
}

impl<'a> Told<'a> {
    fn new(journal: &'a Journal<'a>, owners: Owners<'a>) -> Self {
        let seen = &journal.epochs_seen;
        Self { owners, seen, since: Ceilings::new(seen, []) }
    }

    /// The least epoch that a write can be of, by what it said and by what was told before it.
    fn least_of(&self, write: &Stored<'_>) -> u64 {
        let told = reached_before(self.seen, write.began);
        (told + self.owners.apart(told, write)).max(write.epoch.unwrap_or(0))
    }

    /// The greatest epoch that a write can be of, by what it said and by what was told after it.
    fn greatest_of(&self, write: &Stored<'_>) -> u64 {
        let told = self.since.greatest_until(write.known.saturating_add(Duration::from_nanos(1)));
        told.saturating_sub(self.owners.apart(told, write)).min(write.epoch.unwrap_or(u64::MAX))
    }
}

/// An atomic write that is stored for certain.
struct Stored<'a> {
    operation: usize,
    first: u64,
    writer: &'a str,
    /// What it said.
    epoch: Option<u64>,
    /// When it was sent first.
    began: Duration,
    /// When somebody knew that it is stored.
    known: Duration,
}

/// All of them, by their numbers.
fn stored<'a>(evidence: &Evidence<'_>, journal: &Journal<'a>) -> Vec<Stored<'a>> {
    let mut stored = BTreeMap::new();
    for attempt in &journal.attempts {
        let told = attempt.ended.filter(|_| matches!(attempt.fate, Fate::Stored { .. }));
        let read = attempt.events.iter().find_map(|(number, stamp)| {
            let (reader, event) = journal.known.get(number)?;
            if event.stamp == *stamp { evidence.operations[*reader].ended } else { None }
        });
        let Some(known) = told.into_iter().chain(read).min() else { continue };
        let (operation, first, began) = (attempt.operation, attempt.first(), attempt.began);
        let sent = Stored { operation, first, writer: attempt.writer, epoch: attempt.epoch, began, known };
        // The same write may have been sent by several operations.
        let write = stored.entry(first).or_insert(sent);
        (write.began, write.known) = (write.began.min(began), write.known.min(known));
    }
    stored.into_values().collect()
}

fn every_write_has_an_epoch(stored: &[Stored<'_>], told: &Told<'_>) -> Result<(), String> {
    let greatest = greatest_epochs(stored, told);
    let mut least = 1;
    let mut spans: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for (index, (write, greatest)) in stored.iter().zip(greatest).enumerate() {
        // Another writer has another epoch.
        let is_other = index > 0 && stored[index - 1].writer != write.writer;
        least = (least + u64::from(is_other)).max(told.least_of(write));
        // Who comes back without an epoch was forgotten meanwhile, and is as good as a new one.
        if let Some((least_before, greatest_before)) = spans.get(write.writer).filter(|_| write.epoch.is_none())
            && least > *greatest_before
        {
            least = least.max(least_before + AGAIN_AFTER);
        }
        let greatest_told = told.greatest_of(write);
        if least > greatest_told {
            return Err(format!(
                "operation {} stored event {} in the name of {:?}: by what came before, that was in epoch {least} at least, and by what it \
                 said, and others were told after it, in epoch {greatest_told} at most",
                write.operation, write.first, write.writer
            ));
        }
        spans.insert(write.writer, (least, greatest));
    }
    Ok(())
}

/// The greatest epoch that each write can be of, by what was stored after it too.
fn greatest_epochs(stored: &[Stored<'_>], told: &Told<'_>) -> Vec<u64> {
    let mut greatest = vec![u64::MAX; stored.len()];
    for (index, write) in stored.iter().enumerate().rev() {
        let next = stored
            .get(index + 1)
            .map_or(u64::MAX, |next| greatest[index + 1].saturating_sub(u64::from(next.writer != write.writer)));
        greatest[index] = next.min(told.greatest_of(write));
    }
    greatest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Bounds, Call, Fresh, Operation, ReadSnapshot, Written};
    use crate::workload::payload::Stamp;

    /// A write that is stored; it takes a second.
    fn write(at: u64, writer: &str, epoch: Option<u64>, number: u64) -> Operation {
        let stamp = Stamp { client: 1, operation: u32::try_from(number).expect("is small"), index: 0, padding: 0, fold: None };
        let call = Call::Write { writer: writer.to_owned(), epoch, after: None, atomic_writes: vec![vec![(number, stamp)]] };
        let stored = Written::Stored { previous: number - 1, position: number, timestamp: 1 };
        Operation::of_test((at, at + 1), call, Some(Answer::Written(vec![stored])))
    }

    fn claim(at: u64, writer: &str, epoch: u64) -> Operation {
        let call = Call::Claim { writer: Some(writer.to_owned()), recovers: false, former: None };
        Operation::of_test((at, at + 1), call, Some(Answer::Claimed { epoch, highest: 0 }))
    }

    fn read(at: u64, epoch: u64) -> Operation {
        let answer = Answer::Highest { highest: 0, deleted_to: 0, epoch, saves: 0 };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(answer))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn an_owner_whose_journal_was_taken_over_stores_nothing_behind_that() {
        let owned = || vec![claim(0, "owner", 1), write(2, "owner", Some(1), 9), write(4, "stranger", None, 10)];
        assert!(holds(&owned()));
        assert!(holds(&[owned(), vec![write(4, "stranger", None, 11)]].concat()));
        assert!(!holds(&[owned(), vec![write(4, "owner", Some(1), 11)]].concat()), "it was in flight");
    }

    #[test]
    fn a_writer_that_lost_the_journal_to_a_claim_stores_nothing_more_with_an_epoch_or_without() {
        for epoch in [None, Some(1)] {
            let history = |began| {
                let mut late = write(6, "first", epoch, 2);
                late.began = Duration::from_secs(began);
                [write(0, "first", epoch, 1), claim(3, "second", 2), late, read(9, 2)]
            };
            assert!(holds(&history(2)), "it may have come before the claim");
            assert!(!holds(&history(6)));
        }
    }

    #[test]
    fn a_writer_without_an_epoch_comes_back_once_it_is_forgotten() {
        let history = |others: u64| {
            let mut history = vec![write(0, "first", None, 1)];
            history.extend((2..others + 2).map(|number| write(number * 2, &format!("writer {number}"), None, number)));
            history.extend([write(90, "first", None, others + 2), read(95, others + 2)]);
            history
        };
        assert!(holds(&history(17)));
        assert!(!holds(&history(16)), "it is still remembered");
        assert!(!holds(&history(1)));
    }

    #[test]
    fn who_claims_under_a_name_that_the_library_drew_writes_in_its_epoch() {
        let call = Call::Claim { writer: None, recovers: false, former: None };
        let claim = Operation::of_test((0, 1), call, Some(Answer::Claimed { epoch: 1, highest: 0 }));
        assert!(holds(&[claim.clone(), write(2, "drawn", Some(1), 1), read(4, 1)]));
        assert!(!holds(&[claim, write(2, "stranger", None, 1), read(4, 1)]), "a takeover raises the epoch");
    }

    /// The first owner has lost the journal to the second one; then these.
    fn holds_after_a_second_claim(later: &[Operation]) -> bool {
        holds(&[&[claim(0, "first", 1), claim(3, "second", 2)], later].concat())
    }

    #[test]
    fn a_superseded_owner_moves_no_watermark() {
        let deletion = |at, epoch| {
            let call = Call::DeleteTo { to: 1, permanent: true, epoch: Some(epoch) };
            Operation::of_test((at, at + 1), call, Some(Answer::Deleted { to: 1 }))
        };
        assert!(holds_after_a_second_claim(&[deletion(3, 1)]), "it may have come before the claim");
        assert!(holds_after_a_second_claim(&[deletion(5, 2), deletion(7, 1)]), "it had nothing left to do");
        assert!(!holds_after_a_second_claim(&[deletion(7, 1)]));
    }

    #[test]
    fn a_superseded_owner_saves_no_snapshot() {
        let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
        let save = |epoch, answer| {
            Operation::of_test((5, 6), Call::SaveSnapshot { number: 1, timestamp: None, stamp, epoch: Some(epoch) }, answer)
        };
        let saved = || Some(Answer::Saved { timestamp: 1, save_number: 1 });
        let found = Answer::Loaded(Some(ReadSnapshot { number: 1, timestamp: 1, stamp }));
        let load = Operation::of_test((7, 8), Call::LoadSnapshot(Bounds { numbers: (0, 9), timestamps: (0, 9) }), Some(found));
        assert!(holds_after_a_second_claim(&[save(2, saved())]) && holds_after_a_second_claim(&[save(1, None)]));
        assert!(!holds_after_a_second_claim(&[save(1, saved())]));
        assert!(!holds_after_a_second_claim(&[save(1, None), load]));
    }

    #[test]
    fn a_superseded_owner_does_not_take_the_journal_back_by_following_its_own_epoch() {
        let follows = |former| {
            let call = Call::Claim { writer: None, recovers: false, former: Some(former) };
            Operation::of_test((5, 6), call, Some(Answer::Claimed { epoch: 3, highest: 0 }))
        };
        assert!(holds_after_a_second_claim(&[follows(2)]));
        assert!(!holds_after_a_second_claim(&[follows(1)]));
        assert!(holds(&[claim(0, "first", 1), follows(1)]), "the answer to its first try was lost");
    }

    #[test]
    fn an_epoch_that_two_claims_got_breaks_it() {
        assert!(holds(&[claim(0, "first", 1), claim(2, "first", 1)]), "the same claim");
        assert!(!holds(&[claim(0, "first", 1), claim(2, "second", 1)]));
    }
}
