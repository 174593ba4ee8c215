//! Follows: a subscriber receives every matching event exactly once, in order, up to its reported offset, and no other event.
//!
//! This covers live queries of one journal, of a shard by position (optionally filtered by tag or slice range), and of
//! persistence ids. No query returns an event that was deleted before it started. A current query ends after everything that was
//! acknowledged before it started. A concurrent deletion never exposes the start of an atomic write without its end.
//!
//! In a healed cluster a waiting subscriber is woken: the auditor's follows must reach everything acknowledged while they were
//! open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::final_reads::AUDITOR;
use crate::check::index::{Attempt, Evidence, FollowTarget, Followed, Journal, WriteResult, by_stamp, reached_before, slice_of};
use crate::history::{Call, Filter, Outcome, ReadEvent, Response};
use crate::workload::payload::Stamp;

use super::positions::{self, Known};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    let known = positions::known(evidence)?;
    for followed in &evidence.follows {
        match followed.what {
            FollowTarget::Journal(persistence_id, from) => check_journal(evidence, followed, persistence_id, from)
                .map_err(|what| format!("{persistence_id:?}: follow {} from {from} {what}", followed.operation))?,
            FollowTarget::Shard(shard, after, filter) => {
                check_shard(evidence, followed, (shard, after, filter), known.get(&shard))
                    .map_err(|what| format!("follow {} of shard {shard} after {after}, {filter:?}, {what}", followed.operation))?
            }
        }
        if evidence.operations[followed.operation].client == AUDITOR && !followed.is_complete {
            check_woken(evidence, followed)
                .map_err(|what| format!("follow {} of a healed cluster was not woken: it {what}", followed.operation))?;
        }
    }
    for (id, operation) in evidence.operations.iter().enumerate() {
        if let Call::FollowBeginnings { shard, after } = operation.call
            && let Outcome::Ok(Response::Begun { journals, to, is_complete }) = &operation.outcome
        {
            check_beginnings(evidence, (shard, after), journals, *to)
                .and_then(|()| if *is_complete { check_end(evidence, shard, operation.began, *to) } else { Ok(()) })
                .map_err(|what| format!("follow {id} of first positions in shard {shard} after {after} {what}"))?;
        }
    }
    Ok(())
}

/// Every journal is listed exactly once, at the position of its first event.
fn check_beginnings(
    evidence: &Evidence<'_>,
    (shard, after): (u16, u64),
    journals: &[(String, u64)],
    to: u64,
) -> Result<(), String> {
    let positions: Vec<u64> = journals.iter().map(|(_, position)| *position).collect();
    check_order(&positions, after + 1, to)?;
    if let Some((foreign, _)) = journals.iter().find(|(id, _)| evidence.shard_of(id) != shard) {
        return Err(format!("returned {foreign:?}, which belongs to another shard"));
    }
    let may_exist = |journal: &Journal<'_>| journal.attempts.iter().any(Attempt::may_be_stored);
    if let Some((invented, _)) = journals.iter().find(|(id, _)| !evidence.journals.get(id.as_str()).is_some_and(may_exist)) {
        return Err(format!("returned {invented:?}, which has no stored event"));
    }
    for (persistence_id, journal) in evidence.journals.iter().filter(|(id, _)| evidence.shard_of(id) == shard) {
        let named: Vec<u64> = journals.iter().filter(|(id, _)| id == persistence_id).map(|(_, position)| *position).collect();
        let began = journal.attempts.iter().find_map(|attempt| match attempt.result {
            WriteResult::Stored { previous: 0, position, .. } => Some(position),
            _ => None,
        });
        let is_right = match (began, named.as_slice()) {
            (Some(began), _) => named.iter().copied().eq(Some(began).filter(|began| (after + 1..=to).contains(began))),
            // The first event's position was never returned, but it cannot be after any other event.
            (None, []) => after > 0 || least_position(journal).is_none_or(|least| least > to),
            (None, [named]) => least_position(journal).is_none_or(|least| *named <= least),
            (None, _) => false,
        };
        if !is_right {
            return Err(format!(
                "reached {to} and returned {persistence_id:?} at {named:?}, but its first position is {began:?}"
            ));
        }
    }
    Ok(())
}

/// The lowest position among the events that were acknowledged or read.
fn least_position(journal: &Journal<'_>) -> Option<u64> {
    let acknowledged = journal.attempts.iter().filter_map(Attempt::position);
    acknowledged.chain(journal.known.values().map(|(_, event)| event.position)).min()
}

/// A subscriber that waited must have received the concurrent writes.
fn check_woken(evidence: &Evidence<'_>, followed: &Followed<'_>) -> Result<(), String> {
    let Followed { ended, to, .. } = *followed;
    match followed.what {
        FollowTarget::Shard(shard, ..) => check_end(evidence, shard, ended, to),
        FollowTarget::Journal(persistence_id, _) => {
            let highest = evidence.journals.get(persistence_id).map_or(0, |journal| reached_before(&journal.highest_seen, ended));
            if to < highest { Err(format!("ended at {to}, before event {highest} of {persistence_id:?}")) } else { Ok(()) }
        }
    }
}

/// A subscriber must have reached everything that was acknowledged before `moment`.
fn check_end(evidence: &Evidence<'_>, shard: u16, moment: Duration, to: u64) -> Result<(), String> {
    let journals = evidence.journals.iter().filter(|(id, _)| evidence.shard_of(id) == shard);
    let mut before =
        journals.flat_map(|(_, journal)| &journal.attempts).filter(|attempt| attempt.ended.is_some_and(|ended| ended < moment));
    match before.find(|attempt| attempt.position().is_some_and(|first| first + attempt.events.len() as u64 > to + 1)) {
        Some(missed) => {
            Err(format!("ended at {to}, before the write acknowledged to operation {}: {:?}", missed.operation, missed.result))
        }
        None => Ok(()),
    }
}

/// No subscriber receives a deleted event.
fn check_nothing_deleted(evidence: &Evidence<'_>, followed: &Followed<'_>) -> Result<(), String> {
    if let Some((persistence_id, event)) = followed.events.iter().find(|(_, event)| event.deleted) {
        return Err(format!("returned event {} of {persistence_id:?} marked as deleted", event.number));
    }
    let deleted_to = |persistence_id: &str| reached_before(&evidence.journals[persistence_id].watermark_seen, followed.began);
    let mut shown = BTreeSet::new();
    let mut first_ones = followed.events.iter().filter(|(persistence_id, _)| shown.insert(persistence_id));
    match first_ones.find(|(persistence_id, event)| event.number <= deleted_to(persistence_id)) {
        Some((persistence_id, event)) => Err(format!("returned event {} of {persistence_id:?}, which was deleted", event.number)),
        None => Ok(()),
    }
}

fn check_journal(evidence: &Evidence<'_>, followed: &Followed<'_>, persistence_id: &str, from: u64) -> Result<(), String> {
    let numbers: Vec<u64> = followed.events.iter().map(|(_, event)| event.number).collect();
    check_order(&numbers, from, followed.to)?;
    check_atomic_writes_complete(evidence, followed, |_, number, _, _| number <= followed.to)?;
    check_nothing_deleted(evidence, followed)?;
    let Some(journal) = evidence.journals.get(persistence_id).filter(|_| from <= followed.to) else { return Ok(()) };
    let stored = journal.stored();
    let skipped = stored
        .range(from..=followed.to)
        .find(|number| numbers.binary_search(number).is_err() && !journal.may_be_deleted(**number, followed.ended, false));
    skipped.map_or(Ok(()), |number| Err(format!("reached {} but skipped stored event {number}", followed.to)))
}

fn check_shard(
    evidence: &Evidence<'_>,
    followed: &Followed<'_>,
    (shard, after, filter): (u16, u64, &Filter),
    known: Option<&Known<'_>>,
) -> Result<(), String> {
    let to = followed.to;
    let positions: Vec<u64> = followed.events.iter().map(|(_, event)| event.position).collect();
    check_order(&positions, after + 1, to)?;
    if to < after {
        return Err(format!("moved back to {to}"));
    }
    let matches_filter = |persistence_id: &str, stamp: Stamp| {
        let has_tag = filter.tag.as_ref().is_none_or(|tag| stamp.tags().contains(tag));
        has_tag && filter.slices.is_none_or(|(first, last)| (first..=last).contains(&slice_of(persistence_id).number()))
    };
    let is_foreign = |id: &str, stamp| evidence.shard_of(id) != shard || !matches_filter(id, stamp);
    if let Some((foreign, event)) = followed.events.iter().find(|(id, event)| is_foreign(id, event.stamp)) {
        return Err(format!("returned event {} of {foreign:?}, which does not match the query", event.number));
    }
    check_atomic_writes_complete(evidence, followed, |id, _, position, stamp| position <= to && matches_filter(id, stamp))?;
    for (position, (persistence_id, number, stamp)) in known.into_iter().flat_map(|known| known.range(after + 1..to + 1)) {
        let may_be_deleted = || evidence.journals[persistence_id].may_be_deleted(*number, followed.ended, false);
        if positions.binary_search(position).is_err() && matches_filter(persistence_id, *stamp) && !may_be_deleted() {
            return Err(format!("reached {to} but skipped position {position}: event {number} of {persistence_id:?}"));
        }
    }
    if followed.is_complete {
        check_end(evidence, shard, followed.began, to)?;
    }
    check_nothing_deleted(evidence, followed)
}

/// Each event must be followed by the next event of its atomic write for which `is_due(journal, number, position, stamp)` holds.
fn check_atomic_writes_complete(
    evidence: &Evidence<'_>,
    followed: &Followed<'_>,
    is_due: impl Fn(&str, u64, u64, Stamp) -> bool,
) -> Result<(), String> {
    let mut sent = BTreeMap::new();
    for (index, (persistence_id, event)) in followed.events.iter().enumerate() {
        let ReadEvent { number, position, stamp, .. } = *event;
        let attempts = sent.entry(persistence_id).or_insert_with(|| by_stamp(&evidence.journals[persistence_id.as_str()]));
        // J2 reports events that were never written.
        let Some(write) = attempts.get(&stamp).and_then(|attempts| attempts.first()) else { continue };
        let mut rest = write.events.iter().filter(|(later, _)| *later > number).zip(position + 1..);
        let Some(((due, _), at)) = rest.find(|((later, stamp), at)| is_due(persistence_id, *later, *at, *stamp)) else {
            continue;
        };
        if followed.events.get(index + 1).is_none_or(|(_, next)| next.position != at) {
            return Err(format!("returned event {number} of {persistence_id:?} but not event {due} of the same atomic write"));
        }
    }
    Ok(())
}

/// Sequence numbers or positions must strictly increase and lie in `from..=to`, so that a subscriber can resume from its reported
/// offset.
fn check_order(shown: &[u64], from: u64, to: u64) -> Result<(), String> {
    if let Some(pair) = shown.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Err(format!("returned {} after {}", pair[1], pair[0]));
    }
    match shown.iter().find(|number| !(from..=to).contains(number)) {
        Some(outside) => Err(format!("returned {outside}, which is out of range: its offset is {to}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::history::{Operation, Written};

    use super::*;

    const STAMP: Stamp = Stamp { client: 1, operation: 1, index: 0, padding: 0, fold: None };

    /// Whether a journal subscriber may receive `shown` and report offset `to` when events 1 to 3 are stored.
    fn holds(from: u64, shown: &[u64], to: u64) -> bool {
        may_see(Call::Follow { from }, [STAMP; 3], shown, to)
    }

    /// The same for any query and any three stored events. Each event's position equals its sequence number.
    fn may_see(call: Call, stored: [Stamp; 3], shown: &[u64], to: u64) -> bool {
        is_allowed(writes(stored), call, Response::Followed { events: read(stored, shown), to, is_complete: false })
    }

    fn read(stored: [Stamp; 3], shown: &[u64]) -> Vec<(String, ReadEvent)> {
        let event = |number: &u64| {
            let (number, writer, timestamp, deleted) = (*number, "writer".to_owned(), 0, false);
            let stamp = stored[usize::try_from(number - 1).expect("the number is small")];
            let read = ReadEvent { number, stamp, position: number, write_first: number, writer, timestamp, deleted };
            ("account-1".to_owned(), read)
        };
        shown.iter().map(event).collect()
    }

    fn writes(stored: [Stamp; 3]) -> Vec<Operation> {
        let write = |(number, stamp): (u64, Stamp)| {
            let atomic_writes = vec![vec![(number, stamp)]];
            let call = Call::Write { writer: "writer".to_owned(), epoch: None, after: None, atomic_writes };
            let stored = Written::Stored { previous: number - 1, position: number, timestamp: 0 };
            Operation::of_test((number, number + 1), call, Some(Response::Written(vec![stored])))
        };
        (1..).zip(stored).map(write).collect()
    }

    fn is_allowed(mut before: Vec<Operation>, call: Call, response: Response) -> bool {
        before.push(Operation::of_test((7, 8), call, Some(response)));
        check(&Evidence::new(&before, 1)).is_ok()
    }

    fn first_positions(persistence_id: &str, positions: &[u64], to: u64) -> Response {
        let journals = positions.iter().map(|position| (persistence_id.to_owned(), *position)).collect();
        Response::Begun { journals, to, is_complete: false }
    }

    #[test]
    fn subscriber_receives_no_event_marked_as_deleted() {
        let may_be_shown = |deleted| {
            let mut events = read([STAMP; 3], &[1, 2, 3]);
            events[1].1.deleted = deleted;
            let call = Call::FollowShard { shard: 0, after: 0, filter: Filter::default() };
            is_allowed(writes([STAMP; 3]), call, Response::Followed { events, to: 3, is_complete: false })
        };
        assert!(may_be_shown(false) && !may_be_shown(true));
    }

    #[test]
    fn current_query_reaches_all_acknowledged_writes_and_omits_deleted_events() {
        let sees = |deleted_to, shown: &[u64], to| {
            let deletion = Call::DeleteTo { to: deleted_to, permanent: false, epoch: None };
            let deletion = Operation::of_test((5, 6), deletion, Some(Response::Deleted { to: deleted_to }));
            let call = Call::FollowShard { shard: 0, after: 0, filter: Filter::default() };
            let response = Response::Followed { events: read([STAMP; 3], shown), to, is_complete: true };
            is_allowed([writes([STAMP; 3]), vec![deletion]].concat(), call, response)
        };
        assert!(sees(0, &[1, 2, 3], 3) && sees(1, &[2, 3], 3));
        assert!(!sees(0, &[1, 2], 2) && !sees(0, &[], 0), "it ends early");
        assert!(!sees(1, &[1, 2, 3], 3), "the first one is deleted");
        let early = Response::Begun { journals: Vec::new(), to: 0, is_complete: true };
        assert!(!is_allowed(writes([STAMP; 3]), Call::FollowBeginnings { shard: 0, after: 0 }, early));
    }

    #[test]
    fn auditor_receives_writes_acknowledged_while_it_waits() {
        for call in [Call::Follow { from: 1 }, Call::FollowShard { shard: 0, after: 0, filter: Filter::default() }] {
            let sees = |client, shown: &[u64], to| {
                let response = Response::Followed { events: read([STAMP; 3], shown), to, is_complete: false };
                let mut history = writes([STAMP; 3]);
                history.push(Operation { client, ..Operation::of_test((3, 14), call.clone(), Some(response)) });
                check(&Evidence::new(&history, 1)).is_ok()
            };
            assert!(sees(AUDITOR, &[1, 2, 3], 3));
            assert!(!sees(AUDITOR, &[1, 2], 2), "{call:?}");
            assert!(sees(1, &[1, 2], 2), "other clients may stop at any time and run under faults");
        }
    }

    #[test]
    fn first_position_is_bounded_when_its_response_was_lost_and_no_journal_is_invented() {
        let mut before = writes([STAMP; 3]);
        before[0].outcome = Outcome::Unknown("timed out".to_owned());
        let holds = |response| is_allowed(before.clone(), Call::FollowBeginnings { shard: 0, after: 0 }, response);
        assert!(holds(first_positions("account-1", &[1], 3)) && holds(first_positions("account-1", &[], 1)));
        assert!(!holds(first_positions("account-1", &[], 2)) && !holds(first_positions("account-1", &[3], 3)));
        assert!(!holds(first_positions("never written", &[1], 1)));
    }

    #[test]
    fn each_journal_is_listed_once_at_its_first_position() {
        let holds = |after, positions: &[u64], to| {
            is_allowed(
                writes([STAMP; 3]),
                Call::FollowBeginnings { shard: 0, after },
                first_positions("account-1", positions, to),
            )
        };
        assert!(holds(0, &[1], 3) && holds(0, &[], 0) && holds(1, &[], 3));
        assert!(!holds(0, &[], 3), "the journal is missing");
        assert!(!holds(0, &[1, 2], 3), "the journal is listed twice");
        assert!(!holds(0, &[2], 3) && !holds(1, &[2], 3), "the position is wrong");
    }

    #[test]
    fn subscriber_skips_nothing_up_to_its_offset() {
        assert!(holds(1, &[1, 2, 3], 3));
        assert!(holds(2, &[2, 3], 3));
        assert!(holds(1, &[1, 2], 2), "it has not reached the third event yet");
        assert!(!holds(1, &[1, 3], 3));
        assert!(!holds(1, &[1, 2], 3));
    }

    #[test]
    fn deletion_does_not_excuse_a_truncated_atomic_write() {
        let stamps = [0, 1, 2].map(|index| Stamp { index, ..STAMP });
        let atomic_writes = vec![(1..).zip(stamps).collect()];
        let write = Call::Write { writer: "writer".to_owned(), epoch: None, after: None, atomic_writes };
        let stored = Response::Written(vec![Written::Stored { previous: 0, position: 1, timestamp: 0 }]);
        let deletion = Call::DeleteTo { to: 3, permanent: false, epoch: None };
        let before = [
            Operation::of_test((1, 2), write, Some(stored)),
            Operation::of_test((7, 8), deletion, Some(Response::Deleted { to: 3 })),
        ];
        for call in [Call::Follow { from: 1 }, Call::FollowShard { shard: 0, after: 0, filter: Filter::default() }] {
            let sees = |shown: &[u64], to| {
                is_allowed(
                    before.to_vec(),
                    call.clone(),
                    Response::Followed { events: read(stamps, shown), to, is_complete: false },
                )
            };
            assert!(sees(&[1, 2, 3], 3) && sees(&[], 3) && sees(&[3], 3) && sees(&[1], 1));
            assert!(!sees(&[1, 2], 3) && !sees(&[1, 3], 3));
        }
    }

    #[test]
    fn subscriber_receives_no_duplicate_reordered_or_out_of_range_event() {
        assert!(!holds(1, &[1, 1, 2, 3], 3));
        assert!(!holds(1, &[2, 1, 3], 3));
        assert!(!holds(2, &[1, 2, 3], 3));
        assert!(!holds(1, &[1, 2, 3], 2));
    }

    #[test]
    fn filtered_subscriber_receives_exactly_the_matching_events() {
        let stamps = || (1..).map(|operation| Stamp { operation, ..STAMP });
        let tagged = stamps().find(|stamp| !stamp.tags().is_empty()).expect("some events have tags");
        let tag = tagged.tags().remove(0);
        let other = stamps().find(|stamp| !stamp.tags().contains(&tag)).expect("some events have others");
        let sees = |tag: Option<&String>, slices, shown: &[u64]| {
            let filter = Filter { tag: tag.cloned(), slices };
            may_see(Call::FollowShard { shard: 0, after: 0, filter }, [other, tagged, other], shown, 3)
        };
        assert!(sees(None, None, &[1, 2, 3]) && !sees(None, None, &[2]));
        assert!(sees(Some(&tag), None, &[2]));
        assert!(!sees(Some(&tag), None, &[]) && !sees(Some(&tag), None, &[2, 3]));
        let slice = slice_of("account-1").number();
        assert!(sees(None, Some((0, slice)), &[1, 2, 3]) && !sees(None, Some((0, slice)), &[]));
        assert!(sees(None, Some((0, slice - 1)), &[]) && !sees(None, Some((0, slice - 1)), &[2]));
    }
}
