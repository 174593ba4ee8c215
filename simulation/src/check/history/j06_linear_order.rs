//! J6: a journal is linearizable. Every read of its highest sequence number fits one order of all writes that agrees with real
//! time.
//!
//! Sequence numbers already order the writes, so three conditions suffice, and checking them costs no more than a sort:
//! - No read is older than a write acknowledged before the read started (J5).
//! - No read observes a write that started after the read ended.
//! - A write acknowledged before another started has the lower sequence numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::index::{Evidence, Journal, WriteResult};
use crate::workload::payload::Stamp;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        reads_observe_started_writes(journal)
            .and_then(|()| numbers_agree_with_time(journal))
            .map_err(|what| format!("{persistence_id:?}: {what}"))?;
    }
    Ok(())
}

fn reads_observe_started_writes(journal: &Journal<'_>) -> Result<(), String> {
    // For each sequence number, the earliest start of a write that may have ended there.
    let mut reached: BTreeMap<u64, Duration> = BTreeMap::new();
    for attempt in journal.attempts.iter().filter(|attempt| attempt.may_be_stored()) {
        let began = reached.entry(attempt.last()).or_insert(attempt.began);
        *began = attempt.began.min(*began);
    }
    let is_of_write = |number, ended| number == 0 || reached.get(&number).is_some_and(|began| *began <= ended);
    match journal.highest_seen.iter().find(|seen| !is_of_write(seen.at_least, seen.ended)) {
        Some(seen) => Err(format!(
            "operation {} observed highest sequence number {}, which no write explains",
            seen.operation, seen.at_least
        )),
        None => Ok(()),
    }
}

fn numbers_agree_with_time(journal: &Journal<'_>) -> Result<(), String> {
    let senders = senders(journal);
    let mut acknowledged: Vec<_> =
        journal.attempts.iter().filter(|attempt| matches!(attempt.result, WriteResult::Stored { .. })).collect();
    acknowledged.sort_by_key(|attempt| attempt.first());
    // No write with higher sequence numbers may have been acknowledged before this one started.
    let mut earliest: Option<(Duration, usize, u64)> = None;
    for attempt in acknowledged.iter().rev() {
        // If another operation sent the same write, it may have been stored before this one started.
        let (first_sender, last_sender) = senders[&attempt.events[0].1];
        if let Some((ended, operation, first)) = earliest
            && ended < attempt.began
            && first_sender == last_sender
        {
            return Err(format!(
                "operation {operation} stored event {first} before the start of operation {}, which stored event {}",
                attempt.operation,
                attempt.first()
            ));
        }
        if let Some(ended) = attempt.ended
            && earliest.is_none_or(|(least, ..)| ended < least)
        {
            earliest = Some((ended, attempt.operation, attempt.first()));
        }
    }
    Ok(())
}

/// The first and the last operation that sent each atomic write, by the stamp of its first event.
fn senders(journal: &Journal<'_>) -> BTreeMap<Stamp, (usize, usize)> {
    let mut senders = BTreeMap::new();
    for attempt in &journal.attempts {
        let (first, last) = senders.entry(attempt.events[0].1).or_insert((attempt.operation, attempt.operation));
        (*first, *last) = (attempt.operation.min(*first), attempt.operation.max(*last));
    }
    senders
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Fresh, Operation, Response, Written};

    fn write(times: (u64, u64), number: u64, operation: u32) -> Operation {
        let stamp = Stamp { client: 1, operation, index: 0, padding: 0, fold: None };
        let call =
            Call::Write { writer: "writer".to_owned(), epoch: None, after: None, atomic_writes: vec![vec![(number, stamp)]] };
        let stored = Written::Stored { previous: number - 1, position: number, timestamp: 1 };
        Operation::of_test(times, call, Some(Response::Written(vec![stored])))
    }

    fn holds(operations: &[Operation]) -> bool {
        check(&Evidence::new(operations, 1)).is_ok()
    }

    #[test]
    fn reading_a_number_before_its_write_started_is_a_violation() {
        let read = |times, highest| {
            let response = Response::Highest { highest, deleted_to: 0, epoch: 1, saves: 0 };
            Operation::of_test(times, Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
        };
        assert!(holds(&[write((2, 5), 1, 1), read((1, 3), 1), read((0, 1), 0)]));
        assert!(!holds(&[write((4, 5), 1, 1), read((1, 3), 1)]));
        assert!(!holds(&[write((0, 1), 1, 1), read((2, 3), 2)]));
    }

    #[test]
    fn write_order_must_agree_with_real_time_unless_the_write_was_resent() {
        assert!(holds(&[write((0, 3), 2, 1), write((1, 4), 1, 2)]));
        let late = [write((0, 1), 2, 1), write((2, 3), 1, 2)];
        assert!(!holds(&late));
        assert!(holds(&[vec![write((0, 4), 1, 2)], late.to_vec()].concat()));
    }
}
