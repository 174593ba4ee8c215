//! J10: a command that is sent any number of times is applied once, and every copy gets the first response.
//!
//! The client retries every command until it gets a response, and the network duplicates some. A user can observe the following:
//! - Writes, which users can also repeat: no stamp is stored twice, and all acknowledgements of a write are equal.
//! - Claims: a recovery under the same writer name gets the same epoch, and every epoch stems from a distinct claim or takeover.
//!   A journal retains a bounded number of writer names, so a sufficiently late recovery makes a new claim.
//! - Snapshot saves, which carry a generated id: each save number belongs to one save. S6 checks that the timestamp is assigned
//!   once.
//! - Event deletions, which users can repeat: a delete-all covers the events that existed when it was requested, however late it
//!   or a duplicate arrives. J5 checks that the returned watermark never decreases.

use std::collections::BTreeMap;

use cairn_machine::limits::FORMER_WRITERS_MAX;

use super::counting::{Increment, unaccounted};
use super::j13_independent_entries::CONFLICT;
use crate::check::index::{Attempt, Evidence, Journal, WriteResult, by_stamp};

/// After this many epochs, a former writer that sends a late recovery or a write without an epoch counts as a new writer. A
/// journal retains the 16 writers before the current one.
pub(super) const AGAIN_AFTER: u64 = FORMER_WRITERS_MAX as u64 + 2;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        writes(journal)
            .and_then(|()| claims(journal))
            .and_then(|()| saves(journal))
            .and_then(|()| deletions(journal))
            .map_err(|what| format!("{persistence_id:?}: {what}"))?;
    }
    Ok(())
}

fn writes(journal: &Journal<'_>) -> Result<(), String> {
    let mut locations = BTreeMap::new();
    for (number, (operation, event)) in &journal.known {
        if let Some((other, before)) = locations.insert(event.stamp, (*number, *operation)) {
            return Err(format!(
                "{} is stored twice: at {other} (read by operation {before}) and at {number} (read by {operation})",
                event.stamp
            ));
        }
    }
    for (stamp, attempts) in by_stamp(journal) {
        let acknowledged = attempts.iter().filter(|attempt| matches!(attempt.result, WriteResult::Stored { .. }));
        let mut returned = acknowledged.map(|attempt| (attempt.result, attempt.operation));
        let Some((first, operation)) = returned.next() else { continue };
        if let Some((other, again)) = returned.find(|(result, _)| *result != first) {
            return Err(format!("{stamp}: operation {operation} got {first:?}, but operation {again} got {other:?}"));
        }
        // A stored write cannot conflict with itself, whichever copy arrived first.
        let conflicts_with_itself = |attempt: &&&Attempt<'_>| {
            let is_conflict = matches!(attempt.result, WriteResult::NotStored(why) if why.starts_with(CONFLICT));
            is_conflict && !attempt.expects && journal.known.get(&attempt.first()).is_some_and(|(_, event)| event.stamp == stamp)
        };
        if let Some(attempt) = attempts.iter().find(conflicts_with_itself) {
            let again = attempt.operation;
            return Err(format!(
                "{stamp}: operation {operation} stored it at {}, but operation {again} got a conflict there",
                attempt.first()
            ));
        }
    }
    Ok(())
}

/// A command that increments a journal's epoch once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sent<'a> {
    /// A claim under this writer name.
    Claim(&'a str),
    /// A claim under a generated writer name, identified by its operation.
    AnonymousClaim(usize),
    /// A write without an epoch, identified by client and operation number. Its writer takes over the journal.
    Write(u16, u32),
}

fn claims(journal: &Journal<'_>) -> Result<(), String> {
    let (mut returned, mut increments) = (BTreeMap::new(), BTreeMap::new());
    let mut increment = |sent, increment: Increment| {
        let increment = match increments.remove(&sent) {
            Some(known) => increment.or(known),
            None => increment,
        };
        increments.insert(sent, increment);
    };
    for claim in &journal.claims {
        let sent = claim.writer.map_or(Sent::AnonymousClaim(claim.operation), Sent::Claim);
        let (known, again_after) = (claim.epoch.into_iter().collect(), claim.recovers.then_some(AGAIN_AFTER));
        increment(sent, Increment { returned: known, again_after, ..Increment::without_response(claim.began, claim.ended) });
        let Some(epoch) = claim.epoch else { continue };
        if let Some((first, operation)) = returned.insert(sent, (epoch, claim.operation))
            // An evicted writer name counts as a new one.
            && first.abs_diff(epoch) < AGAIN_AFTER
            && first != epoch
        {
            return Err(format!(
                "operation {operation} got epoch {first}, but operation {} got epoch {epoch} under the same writer name",
                claim.operation
            ));
        }
    }
    for attempt in journal.attempts.iter().filter(|attempt| attempt.epoch.is_none() && attempt.may_be_stored()) {
        let stamp = attempt.events[0].1;
        let ended = attempt.ended.filter(|_| attempt.result != WriteResult::Unknown);
        increment(Sent::Write(stamp.client, stamp.operation), Increment::without_response(attempt.began, ended));
    }
    let increments: Vec<Increment> = increments.into_values().collect();
    match unaccounted(&journal.epochs_seen, &increments) {
        Some(epoch) => Err(format!("no claim accounts for epoch {epoch}: some claim was applied twice")),
        None => Ok(()),
    }
}

fn saves(journal: &Journal<'_>) -> Result<(), String> {
    let mut returned = BTreeMap::new();
    for save in &journal.snapshots.saves {
        let Some(number) = save.save_number else { continue };
        if let Some(other) = returned.insert(number, save.operation) {
            return Err(format!("operations {other} and {} both got save number {number}", save.operation));
        }
    }
    let increments = journal.snapshots.saves.iter().map(|save| {
        let returned = save.save_number.into_iter().collect();
        Increment { returned, ..Increment::without_response(save.began, None) }
    });
    match unaccounted(&journal.snapshots.saves_seen, &increments.collect::<Vec<_>>()) {
        Some(number) => Err(format!("no save accounts for save number {number}: some save was applied twice")),
        None => Ok(()),
    }
}

fn deletions(journal: &Journal<'_>) -> Result<(), String> {
    let mut first_seen = BTreeMap::new();
    for seen in journal.watermark_seen.iter().filter(|seen| seen.at_least > 0) {
        let first = first_seen.entry(seen.at_least).or_insert(seen);
        if seen.ended < first.ended {
            *first = seen;
        }
    }
    for (deleted_to, seen) in first_seen {
        let reaching = journal.attempts.iter().filter(|attempt| attempt.may_be_stored() && attempt.last() >= deleted_to);
        let there_from = reaching.map(|attempt| attempt.began).min();
        let is_requested = journal.deletions.iter().any(|deletion| {
            let was_there = deletion.ended.is_none_or(|ended| there_from.is_some_and(|from| from <= ended));
            deletion.to >= deleted_to && deletion.began <= seen.ended && was_there
        });
        if !is_requested {
            return Err(format!(
                "operation {} observed delete watermark {deleted_to}, but no deletion requested that while those events \
                 existed",
                seen.operation
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Fresh, Numbered, Operation, Response, Written};
    use crate::workload::payload::Stamp;

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    fn claim(times: (u64, u64), writer: Option<&str>, epoch: Option<u64>) -> Operation {
        let response = epoch.map(|epoch| Response::Claimed { epoch, highest: 0 });
        let call = Call::Claim { writer: writer.map(str::to_owned), recovers: writer.is_some(), former: None };
        Operation::of_test(times, call, response)
    }

    fn save(times: (u64, u64), save_number: Option<u64>) -> Operation {
        let call = Call::SaveSnapshot { number: 1, timestamp: Some(1), stamp: stamp(1), epoch: None };
        Operation::of_test(times, call, save_number.map(|save_number| Response::Saved { timestamp: 1, save_number }))
    }

    fn write(times: (u64, u64), events: &[Numbered], epoch: Option<u64>) -> Operation {
        let call = Call::Write { writer: "writer".to_owned(), epoch, after: None, atomic_writes: vec![events.to_vec()] };
        let stored = Written::Stored { previous: events[0].0 - 1, position: events[0].0, timestamp: 1 };
        Operation::of_test(times, call, Some(Response::Written(vec![stored])))
    }

    fn read(times: (u64, u64), deleted_to: u64, epoch: u64, saves: u64) -> Operation {
        let response = Response::Highest { highest: 9, deleted_to, epoch, saves };
        Operation::of_test(times, Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn repeated_claim_under_the_same_name_gets_the_same_epoch() {
        let repeated = |second| [claim((0, 1), Some("a"), Some(1)), claim((2, 3), Some("a"), Some(second))];
        assert!(holds(&repeated(1)));
        assert!(!holds(&repeated(2)));
        assert!(holds(&[claim((0, 1), None, Some(1)), claim((2, 3), None, Some(2))]), "two claims");
    }

    #[test]
    fn evicted_recovery_may_claim_again_before_or_after_its_response() {
        let others = |epochs: std::ops::RangeInclusive<u64>| epochs.map(|epoch| claim((epoch, epoch + 1), None, Some(epoch)));
        let lost: Vec<_> = [claim((0, 1), Some("a"), None)].into_iter().chain(others(2..=18)).collect();
        let again = |epoch| [lost.clone(), vec![claim((30, 31), Some("a"), Some(epoch))]].concat();
        assert!(holds(&again(19)));
        let late = |epochs, seen| {
            let recovered = [claim((0, 1), Some("a"), Some(1))].into_iter().chain(others(epochs));
            recovered.chain([read((40, 41), 0, seen, 0)]).collect::<Vec<_>>()
        };
        assert!(holds(&late(2..=18, 19)));
        assert!(!holds(&late(2..=17, 18)), "the name is still retained");
    }

    #[test]
    fn more_epochs_than_claims_is_a_violation() {
        assert!(!holds(&[claim((0, 1), Some("a"), Some(2))]));
        assert!(holds(&[claim((0, 1), None, None), claim((2, 3), Some("a"), Some(2))]), "the first response was lost");
        assert!(
            !holds(&[claim((0, 1), Some("a"), None), claim((2, 3), Some("a"), Some(2))]),
            "both operations sent the same claim"
        );
        assert!(holds(&[write((0, 1), &[(1, stamp(1))], None), claim((2, 3), None, Some(2))]), "a takeover");
        assert!(
            !holds(&[write((0, 1), &[(1, stamp(1))], Some(1)), claim((2, 3), None, Some(2))]),
            "the owner's write is not a takeover"
        );
        assert!(!holds(&[claim((0, 1), None, Some(1)), read((2, 3), 0, 2, 0)]));
    }

    #[test]
    fn more_save_numbers_than_saves_is_a_violation() {
        assert!(holds(&[save((0, 1), Some(1)), save((2, 3), Some(2)), read((4, 5), 0, 0, 2)]));
        assert!(!holds(&[save((0, 1), Some(1)), save((2, 3), Some(1))]), "two saves share a number");
        assert!(!holds(&[save((0, 1), Some(1)), save((2, 3), Some(3))]));
        assert!(holds(&[save((0, 1), None), save((2, 3), Some(2))]), "the first response was lost");
        assert!(!holds(&[save((0, 1), Some(1)), read((2, 3), 0, 0, 2)]));
    }

    #[test]
    fn delete_all_never_covers_later_writes() {
        let deletion = |times, returned| {
            let call = Call::DeleteTo { to: u64::MAX, permanent: false, epoch: None };
            Operation::of_test(times, call, returned)
        };
        let written = |at| write((at, at + 1), &[(at, stamp(u32::try_from(at).expect("the number is small")))], Some(1));
        let lost = |deleted_to| [written(1), deletion((3, 4), None), written(6), read((8, 9), deleted_to, 0, 0)];
        assert!(holds(&lost(1)));
        assert!(!holds(&lost(6)), "a late duplicate was applied");
        let returned = Some(Response::Deleted { to: 6 });
        assert!(holds(&[written(1), written(6), deletion((5, 8), returned), read((9, 10), 6, 0, 0)]), "the write was concurrent");
    }
}
