//! J11: fencing. Each epoch has one writer, epochs increase with sequence numbers, and a superseded writer stores nothing more,
//! whether or not it sends its epoch.
//!
//! A superseded writer is fenced even if its sequence number is free. A claim supersedes the current writer, and so does the
//! first write of a writer that has not claimed (a takeover). Such a write carries no epoch, but the writes and responses before
//! and after it bound its epoch. If the bounds are empty, a fenced writer stored an event.
//!
//! A writer without an epoch is identified by name, and a journal retains a bounded number of names. [`superseded`] covers the
//! commands other than writes.

mod superseded;

use std::collections::BTreeMap;
use std::time::Duration;

use super::j10_applied_once::AGAIN_AFTER;
use crate::check::index::{Ceilings, Evidence, Journal, Observation, WriteResult, reached_before};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        Owners::new(journal)
            .and_then(|owners| every_write_has_an_epoch(&stored(evidence, journal), &ObservedEpochs::new(journal, owners)))
            .and_then(|()| superseded::check(journal))
            .map_err(|what| format!("{persistence_id:?}: {what}"))?;
    }
    Ok(())
}

/// For each epoch, the operation that claimed it and the writer name, if the caller chose one.
struct Owners<'a>(BTreeMap<u64, (usize, Option<&'a str>)>);

impl<'a> Owners<'a> {
    fn new(journal: &Journal<'a>) -> Result<Self, String> {
        let mut owners = BTreeMap::new();
        for claim in &journal.claims {
            let Some(epoch) = claim.epoch else { continue };
            // A repeated claim under the same name returns the same epoch.
            let other = owners.insert(epoch, (claim.operation, claim.writer));
            if let Some((other, _)) = other.filter(|(_, writer)| writer.is_none() || *writer != claim.writer) {
                return Err(format!("operations {other} and {} both got epoch {epoch}", claim.operation));
            }
        }
        Ok(Self(owners))
    }

    /// 1 if another writer claimed `epoch`, so that the write cannot belong to it; otherwise 0. A writer with a generated name
    /// always sends its epoch.
    fn apart(&self, epoch: u64, write: &Stored<'_>) -> u64 {
        let is_other = |(_, owner): &(usize, Option<&str>)| *owner != Some(write.writer) && write.epoch != Some(epoch);
        u64::from(self.0.get(&epoch).is_some_and(is_other))
    }
}

/// The epochs that clients observed.
struct ObservedEpochs<'a> {
    owners: Owners<'a>,
    seen: &'a [Observation],
    since: Ceilings,
}

impl<'a> ObservedEpochs<'a> {
    fn new(journal: &'a Journal<'a>, owners: Owners<'a>) -> Self {
        let seen = &journal.epochs_seen;
        Self { owners, seen, since: Ceilings::new(seen, []) }
    }

    /// Lower bound on a write's epoch, from the epoch that it sent and those observed before it.
    fn least_of(&self, write: &Stored<'_>) -> u64 {
        let observed = reached_before(self.seen, write.began);
        (observed + self.owners.apart(observed, write)).max(write.epoch.unwrap_or(0))
    }

    /// Upper bound on a write's epoch, from the epoch that it sent and those observed after it.
    fn greatest_of(&self, write: &Stored<'_>) -> u64 {
        let observed = self.since.greatest_until(write.known.saturating_add(Duration::from_nanos(1)));
        observed.saturating_sub(self.owners.apart(observed, write)).min(write.epoch.unwrap_or(u64::MAX))
    }
}

/// An atomic write that is known to be stored.
struct Stored<'a> {
    operation: usize,
    first: u64,
    writer: &'a str,
    /// The epoch that it sent.
    epoch: Option<u64>,
    /// When it was first sent.
    began: Duration,
    /// When a client first knew that it was stored.
    known: Duration,
}

/// All writes known to be stored, in sequence number order.
fn stored<'a>(evidence: &Evidence<'_>, journal: &Journal<'a>) -> Vec<Stored<'a>> {
    let mut stored = BTreeMap::new();
    for attempt in &journal.attempts {
        let observed = attempt.ended.filter(|_| matches!(attempt.result, WriteResult::Stored { .. }));
        let read = attempt.events.iter().find_map(|(number, stamp)| {
            let (reader, event) = journal.known.get(number)?;
            if event.stamp == *stamp { evidence.operations[*reader].ended } else { None }
        });
        let Some(known) = observed.into_iter().chain(read).min() else { continue };
        let (operation, first, began) = (attempt.operation, attempt.first(), attempt.began);
        let sent = Stored { operation, first, writer: attempt.writer, epoch: attempt.epoch, began, known };
        // The same write may have been sent by several operations.
        let write = stored.entry(first).or_insert(sent);
        (write.began, write.known) = (write.began.min(began), write.known.min(known));
    }
    stored.into_values().collect()
}

fn every_write_has_an_epoch(stored: &[Stored<'_>], observed: &ObservedEpochs<'_>) -> Result<(), String> {
    let greatest = greatest_epochs(stored, observed);
    let mut least = 1;
    let mut spans: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for (index, (write, greatest)) in stored.iter().zip(greatest).enumerate() {
        // A change of writer implies a new epoch.
        let is_other = index > 0 && stored[index - 1].writer != write.writer;
        least = (least + u64::from(is_other)).max(observed.least_of(write));
        // A writer can return without an epoch only after its name was evicted.
        if let Some((least_before, greatest_before)) = spans.get(write.writer).filter(|_| write.epoch.is_none())
            && least > *greatest_before
        {
            least = least.max(least_before + AGAIN_AFTER);
        }
        let greatest_observed = observed.greatest_of(write);
        if least > greatest_observed {
            return Err(format!(
                "operation {} stored event {} as writer {:?}: earlier operations imply epoch {least} or higher, but its \
                 own epoch and later observations imply {greatest_observed} or lower",
                write.operation, write.first, write.writer
            ));
        }
        spans.insert(write.writer, (least, greatest));
    }
    Ok(())
}

/// Upper bound on each write's epoch, also taking later writes into account.
fn greatest_epochs(stored: &[Stored<'_>], observed: &ObservedEpochs<'_>) -> Vec<u64> {
    let mut greatest = vec![u64::MAX; stored.len()];
    for (index, write) in stored.iter().enumerate().rev() {
        let next = stored
            .get(index + 1)
            .map_or(u64::MAX, |next| greatest[index + 1].saturating_sub(u64::from(next.writer != write.writer)));
        greatest[index] = next.min(observed.greatest_of(write));
    }
    greatest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Bounds, Call, Fresh, Operation, ReadSnapshot, Response, Written};
    use crate::workload::payload::Stamp;

    /// A successful write that takes one second.
    fn write(at: u64, writer: &str, epoch: Option<u64>, number: u64) -> Operation {
        let stamp =
            Stamp { client: 1, operation: u32::try_from(number).expect("the number is small"), index: 0, padding: 0, fold: None };
        let call = Call::Write { writer: writer.to_owned(), epoch, after: None, atomic_writes: vec![vec![(number, stamp)]] };
        let stored = Written::Stored { previous: number - 1, position: number, timestamp: 1 };
        Operation::of_test((at, at + 1), call, Some(Response::Written(vec![stored])))
    }

    fn claim(at: u64, writer: &str, epoch: u64) -> Operation {
        let call = Call::Claim { writer: Some(writer.to_owned()), recovers: false, former: None };
        Operation::of_test((at, at + 1), call, Some(Response::Claimed { epoch, highest: 0 }))
    }

    fn read(at: u64, epoch: u64) -> Operation {
        let response = Response::Highest { highest: 0, deleted_to: 0, epoch, saves: 0 };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn owner_stores_nothing_after_a_takeover() {
        let owned = || vec![claim(0, "owner", 1), write(2, "owner", Some(1), 9), write(4, "importer", None, 10)];
        assert!(holds(&owned()));
        assert!(holds(&[owned(), vec![write(4, "importer", None, 11)]].concat()));
        assert!(!holds(&[owned(), vec![write(4, "owner", Some(1), 11)]].concat()), "a write in flight is fenced too");
    }

    #[test]
    fn writer_superseded_by_a_claim_is_fenced_with_or_without_an_epoch() {
        for epoch in [None, Some(1)] {
            let history = |began| {
                let mut late = write(6, "first", epoch, 2);
                late.began = Duration::from_secs(began);
                [write(0, "first", epoch, 1), claim(3, "second", 2), late, read(9, 2)]
            };
            assert!(holds(&history(2)), "the write may precede the claim");
            assert!(!holds(&history(6)));
        }
    }

    #[test]
    fn writer_without_an_epoch_may_return_after_eviction() {
        let history = |others: u64| {
            let mut history = vec![write(0, "first", None, 1)];
            history.extend((2..others + 2).map(|number| write(number * 2, &format!("writer {number}"), None, number)));
            history.extend([write(90, "first", None, others + 2), read(95, others + 2)]);
            history
        };
        assert!(holds(&history(17)));
        assert!(!holds(&history(16)), "the name is still retained");
        assert!(!holds(&history(1)));
    }

    #[test]
    fn writer_with_a_generated_name_writes_in_its_claimed_epoch() {
        let call = Call::Claim { writer: None, recovers: false, former: None };
        let claim = Operation::of_test((0, 1), call, Some(Response::Claimed { epoch: 1, highest: 0 }));
        assert!(holds(&[claim.clone(), write(2, "drawn", Some(1), 1), read(4, 1)]));
        assert!(!holds(&[claim, write(2, "importer", None, 1), read(4, 1)]), "a takeover raises the epoch");
    }

    /// Checks `later` after a second claim has superseded the first owner.
    fn holds_after_a_second_claim(later: &[Operation]) -> bool {
        holds(&[&[claim(0, "first", 1), claim(3, "second", 2)], later].concat())
    }

    #[test]
    fn superseded_owner_cannot_move_the_delete_watermark() {
        let deletion = |at, epoch| {
            let call = Call::DeleteTo { to: 1, permanent: true, epoch: Some(epoch) };
            Operation::of_test((at, at + 1), call, Some(Response::Deleted { to: 1 }))
        };
        assert!(holds_after_a_second_claim(&[deletion(3, 1)]), "the deletion may precede the claim");
        assert!(holds_after_a_second_claim(&[deletion(5, 2), deletion(7, 1)]), "the stale deletion was a no-op");
        assert!(!holds_after_a_second_claim(&[deletion(7, 1)]));
    }

    #[test]
    fn superseded_owner_cannot_save_a_snapshot() {
        let stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };
        let save = |epoch, response| {
            Operation::of_test((5, 6), Call::SaveSnapshot { number: 1, timestamp: None, stamp, epoch: Some(epoch) }, response)
        };
        let saved = || Some(Response::Saved { timestamp: 1, save_number: 1 });
        let found = Response::Loaded(Some(ReadSnapshot { number: 1, timestamp: 1, stamp }));
        let load = Operation::of_test((7, 8), Call::LoadSnapshot(Bounds { numbers: (0, 9), timestamps: (0, 9) }), Some(found));
        assert!(holds_after_a_second_claim(&[save(2, saved())]) && holds_after_a_second_claim(&[save(1, None)]));
        assert!(!holds_after_a_second_claim(&[save(1, saved())]));
        assert!(!holds_after_a_second_claim(&[save(1, None), load]));
    }

    #[test]
    fn superseded_owner_cannot_reclaim_from_its_former_epoch() {
        let follows = |former| {
            let call = Call::Claim { writer: None, recovers: false, former: Some(former) };
            Operation::of_test((5, 6), call, Some(Response::Claimed { epoch: 3, highest: 0 }))
        };
        assert!(holds_after_a_second_claim(&[follows(2)]));
        assert!(!holds_after_a_second_claim(&[follows(1)]));
        assert!(holds(&[claim(0, "first", 1), follows(1)]), "the response to its first attempt was lost");
    }

    #[test]
    fn two_claims_with_the_same_epoch_are_a_violation() {
        assert!(holds(&[claim(0, "first", 1), claim(2, "first", 1)]), "the same claim");
        assert!(!holds(&[claim(0, "first", 1), claim(2, "second", 1)]));
    }
}
