//! J10: the same command, sent any number of times, is applied once and gets the first answer.
//!
//! Contract 1.4, duplicates: the same write again is a success, and stored once. The client library sends every command again until it is
//! answered, and links deliver some twice. What of that a user can see:
//! - Writes, which users can repeat as well: no stamp stands at two places, and all acknowledgements of one write say the same.
//! - Claims, which a recovery under the same name repeats: it gets the same epoch. And each epoch that was ever reached is the doing of a
//!   claim or a takeover of its own. A journal remembers a bounded number of names: a recovery that comes later than that claims anew.
//! - Saves, which have a name that no user chooses: each number of a save belongs to one save. That its timestamp is assigned once is S6.
//! - Deletions of events, which users can repeat: one of everything means what was there when it was asked for, however late it or another
//!   copy of it arrives. That it is told no less than others were before is J5.

use std::collections::BTreeMap;

use cairn_machine::limits::FORMER_WRITERS_MAX;

use super::counting::{Raise, unaccounted};
use super::j13_independent_entries::CONFLICT;
use crate::check::index::{Attempt, Evidence, Fate, Journal, by_stamp};

/// So many epochs after its own a writer comes again as a new one, by a recovery that comes late or by a write without an epoch: sixteen
/// writers before the present one are remembered.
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
    let mut places = BTreeMap::new();
    for (number, (operation, event)) in &journal.known {
        if let Some((other, before)) = places.insert(event.stamp, (*number, *operation)) {
            return Err(format!(
                "{} stands at {other} (read by operation {before}) and at {number} (read by {operation})",
                event.stamp
            ));
        }
    }
    for (stamp, attempts) in by_stamp(journal) {
        let acknowledged = attempts.iter().filter(|attempt| matches!(attempt.fate, Fate::Stored { .. }));
        let mut told = acknowledged.map(|attempt| (attempt.fate, attempt.operation));
        let Some((first, operation)) = told.next() else { continue };
        if let Some((other, again)) = told.find(|(fate, _)| *fate != first) {
            return Err(format!("{stamp}: operation {operation} was told {first:?}, operation {again} {other:?}"));
        }
        // Where it is stored no other write was in its way, whichever copy came first.
        let is_in_its_own_way = |attempt: &&&Attempt<'_>| {
            let is_conflict = matches!(attempt.fate, Fate::Not(why) if why.starts_with(CONFLICT));
            is_conflict && !attempt.expects && journal.known.get(&attempt.first()).is_some_and(|(_, event)| event.stamp == stamp)
        };
        if let Some(attempt) = attempts.iter().find(is_in_its_own_way) {
            let again = attempt.operation;
            return Err(format!(
                "{stamp}: operation {operation} stored it at {}, where operation {again} met a conflict",
                attempt.first()
            ));
        }
    }
    Ok(())
}

/// What raises a journal's epoch, once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sent<'a> {
    /// A claim under this name.
    Claim(&'a str),
    /// A claim under a name of its own, by this operation.
    ClaimAlone(usize),
    /// A write without an epoch, by this client and under this number: its writer takes the journal over.
    Write(u16, u32),
}

fn claims(journal: &Journal<'_>) -> Result<(), String> {
    let (mut told, mut raises) = (BTreeMap::new(), BTreeMap::new());
    let mut raise = |sent, raise: Raise| {
        let raise = match raises.remove(&sent) {
            Some(known) => raise.or(known),
            None => raise,
        };
        raises.insert(sent, raise);
    };
    for claim in &journal.claims {
        let sent = claim.writer.map_or(Sent::ClaimAlone(claim.operation), Sent::Claim);
        let (known, again_after) = (claim.epoch.into_iter().collect(), claim.recovers.then_some(AGAIN_AFTER));
        raise(sent, Raise { told: known, again_after, ..Raise::silent(claim.began, claim.ended) });
        let Some(epoch) = claim.epoch else { continue };
        if let Some((first, operation)) = told.insert(sent, (epoch, claim.operation))
            // A name that is no longer remembered is as good as a new one.
            && first.abs_diff(epoch) < AGAIN_AFTER
            && first != epoch
        {
            return Err(format!(
                "operation {operation} got epoch {first}, and operation {} under the same name {epoch}",
                claim.operation
            ));
        }
    }
    for attempt in journal.attempts.iter().filter(|attempt| attempt.epoch.is_none() && attempt.may_be_stored()) {
        let stamp = attempt.events[0].1;
        let ended = attempt.ended.filter(|_| attempt.fate != Fate::Unknown);
        raise(Sent::Write(stamp.client, stamp.operation), Raise::silent(attempt.began, ended));
    }
    let raises: Vec<Raise> = raises.into_values().collect();
    match unaccounted(&journal.epochs_seen, &raises) {
        Some(epoch) => Err(format!("nobody's claim can have brought epoch {epoch}: one was made twice")),
        None => Ok(()),
    }
}

fn saves(journal: &Journal<'_>) -> Result<(), String> {
    let mut told = BTreeMap::new();
    for save in &journal.snapshots.saves {
        let Some(number) = save.save_number else { continue };
        if let Some(other) = told.insert(number, save.operation) {
            return Err(format!("operations {other} and {} both made save {number}", save.operation));
        }
    }
    let raises = journal.snapshots.saves.iter().map(|save| {
        let told = save.save_number.into_iter().collect();
        Raise { told, ..Raise::silent(save.began, None) }
    });
    match unaccounted(&journal.snapshots.saves_seen, &raises.collect::<Vec<_>>()) {
        Some(number) => Err(format!("nobody can have made save {number}: another one was made twice")),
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
        let is_meant = journal.deletions.iter().any(|deletion| {
            let was_there = deletion.ended.is_none_or(|ended| there_from.is_some_and(|from| from <= ended));
            deletion.to >= deleted_to && deletion.began <= seen.ended && was_there
        });
        if !is_meant {
            return Err(format!(
                "operation {} was told that events up to {deleted_to} are deleted, but nobody asked for that when there were so many",
                seen.operation
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Call, Fresh, Numbered, Operation, Written};
    use crate::workload::payload::Stamp;

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    fn claim(times: (u64, u64), writer: Option<&str>, epoch: Option<u64>) -> Operation {
        let answer = epoch.map(|epoch| Answer::Claimed { epoch, highest: 0 });
        let call = Call::Claim { writer: writer.map(str::to_owned), recovers: writer.is_some(), former: None };
        Operation::of_test(times, call, answer)
    }

    fn save(times: (u64, u64), save_number: Option<u64>) -> Operation {
        let call = Call::SaveSnapshot { number: 1, timestamp: Some(1), stamp: stamp(1), epoch: None };
        Operation::of_test(times, call, save_number.map(|save_number| Answer::Saved { timestamp: 1, save_number }))
    }

    fn write(times: (u64, u64), events: &[Numbered], epoch: Option<u64>) -> Operation {
        let call = Call::Write { writer: "writer".to_owned(), epoch, after: None, atomic_writes: vec![events.to_vec()] };
        let stored = Written::Stored { previous: events[0].0 - 1, position: events[0].0, timestamp: 1 };
        Operation::of_test(times, call, Some(Answer::Written(vec![stored])))
    }

    fn read(times: (u64, u64), deleted_to: u64, epoch: u64, saves: u64) -> Operation {
        let answer = Answer::Highest { highest: 9, deleted_to, epoch, saves };
        Operation::of_test(times, Call::Highest { fresh: Fresh::Strong, node: None }, Some(answer))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn a_claim_that_is_asked_for_again_under_its_name_gets_the_epoch_that_it_has() {
        let asked_again = |second| [claim((0, 1), Some("a"), Some(1)), claim((2, 3), Some("a"), Some(second))];
        assert!(holds(&asked_again(1)));
        assert!(!holds(&asked_again(2)));
        assert!(holds(&[claim((0, 1), None, Some(1)), claim((2, 3), None, Some(2))]), "two claims");
    }

    #[test]
    fn a_recovery_that_is_forgotten_claims_anew_before_or_after_it_is_told() {
        let others = |epochs: std::ops::RangeInclusive<u64>| epochs.map(|epoch| claim((epoch, epoch + 1), None, Some(epoch)));
        let lost: Vec<_> = [claim((0, 1), Some("a"), None)].into_iter().chain(others(2..=18)).collect();
        let again = |epoch| [lost.clone(), vec![claim((30, 31), Some("a"), Some(epoch))]].concat();
        assert!(holds(&again(19)));
        let late = |epochs, seen| {
            let recovered = [claim((0, 1), Some("a"), Some(1))].into_iter().chain(others(epochs));
            recovered.chain([read((40, 41), 0, seen, 0)]).collect::<Vec<_>>()
        };
        assert!(holds(&late(2..=18, 19)));
        assert!(!holds(&late(2..=17, 18)), "it is still remembered");
    }

    #[test]
    fn an_epoch_more_than_there_were_claims_shows_one_that_was_made_twice() {
        assert!(!holds(&[claim((0, 1), Some("a"), Some(2))]));
        assert!(holds(&[claim((0, 1), None, None), claim((2, 3), Some("a"), Some(2))]), "one whose answer was lost");
        assert!(!holds(&[claim((0, 1), Some("a"), None), claim((2, 3), Some("a"), Some(2))]), "the same one");
        assert!(holds(&[write((0, 1), &[(1, stamp(1))], None), claim((2, 3), None, Some(2))]), "a takeover");
        assert!(!holds(&[write((0, 1), &[(1, stamp(1))], Some(1)), claim((2, 3), None, Some(2))]), "not by an owner");
        assert!(!holds(&[claim((0, 1), None, Some(1)), read((2, 3), 0, 2, 0)]));
    }

    #[test]
    fn a_number_more_than_there_were_saves_shows_one_that_was_made_twice() {
        assert!(holds(&[save((0, 1), Some(1)), save((2, 3), Some(2)), read((4, 5), 0, 0, 2)]));
        assert!(!holds(&[save((0, 1), Some(1)), save((2, 3), Some(1))]), "one number for two");
        assert!(!holds(&[save((0, 1), Some(1)), save((2, 3), Some(3))]));
        assert!(holds(&[save((0, 1), None), save((2, 3), Some(2))]), "one whose answer was lost");
        assert!(!holds(&[save((0, 1), Some(1)), read((2, 3), 0, 0, 2)]));
    }

    #[test]
    fn a_deletion_of_everything_never_deletes_what_was_written_after_it() {
        let deletion = |times, told| {
            let call = Call::DeleteTo { to: u64::MAX, permanent: false, epoch: None };
            Operation::of_test(times, call, told)
        };
        let written = |at| write((at, at + 1), &[(at, stamp(u32::try_from(at).expect("is small")))], Some(1));
        let lost = |deleted_to| [written(1), deletion((3, 4), None), written(6), read((8, 9), deleted_to, 0, 0)];
        assert!(holds(&lost(1)));
        assert!(!holds(&lost(6)), "it came again, and later");
        let told = Some(Answer::Deleted { to: 6 });
        assert!(holds(&[written(1), written(6), deletion((5, 8), told), read((9, 10), 6, 0, 0)]), "written meanwhile");
    }
}
