//! H1: a world in which too little was acknowledged, or that its faults did not reach, proves nothing, and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::fault::{Fault, Scheduled};
use crate::history::Operation;
use crate::plan::KINDS_MIN;

/// Fewer changes than this acknowledged in a second are too few.
const ACKNOWLEDGED_PER_SECOND_MIN: f64 = 0.5;

/// What happened in a world.
pub(super) struct Happened<'a> {
    /// What clients did, also when faults were over.
    pub operations: &'a [Operation],
    /// For how long clients worked under faults, from the beginning; nothing if there were no clients.
    pub worked_for: Duration,
    /// Faults that were to happen.
    pub planned: &'a [Scheduled],
    /// Faults that did, by kind.
    pub struck: &'a BTreeMap<&'static str, u64>,
    /// How often something was looked for on disks that was applied, or that was acknowledged: whichever was seldomer.
    pub sought: u64,
}

impl Happened<'_> {
    /// Why the world is void, if it is.
    pub(super) fn why_void(&self) -> Option<String> {
        let Self { operations, worked_for, planned, struck, sought } = self;
        let is_in_time = |operation: &&Operation| operation.ended.is_some_and(|ended| ended <= *worked_for);
        let acknowledged = operations.iter().filter(is_in_time).filter(|operation| operation.is_acknowledged()).count();
        if (acknowledged as f64) < ACKNOWLEDGED_PER_SECOND_MIN * worked_for.as_secs_f64() {
            return Some(format!("only {acknowledged} changes were acknowledged under faults"));
        }
        // The others are no measure: in a small world most of them find no room, or no call, however much happens.
        let planned = planned.iter().map(|scheduled| scheduled.fault);
        let sure: Vec<_> = planned.clone().filter(Fault::is_sure).map(|fault| fault.kind()).collect();
        let count: u64 = struck.iter().filter(|(kind, _)| sure.contains(*kind)).map(|(_, count)| count).sum();
        let of = sure.len() as u64;
        if count * 2 < of {
            return Some(format!("only {count} of {of} faults struck"));
        }
        let kinds: BTreeSet<_> = planned.map(|fault| fault.kind()).collect();
        if struck.len() < kinds.len().min(KINDS_MIN) {
            return Some(format!("only {} of {} kinds of faults struck", struck.len(), kinds.len()));
        }
        (*sought == 0).then(|| "nothing was looked for on disks that was applied, or nothing that was acknowledged".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::{Cut, Loss, Who};
    use crate::faults::disk::Access;
    use crate::history::{Answer, Call};

    const WORKED_FOR: Duration = Duration::from_secs(60);
    const WHO: Who = Who::Node(1);

    /// So many deletions, each acknowledged at this second.
    fn acknowledged(count: usize, at: u64) -> Vec<Operation> {
        let call = Call::DeleteSnapshot { number: 1, timestamp: 0 };
        vec![Operation::of_test((0, at), call, Some(Answer::SnapshotsDeleted)); count]
    }

    fn why(operations: &[Operation], planned: &[Fault], struck: &[(&'static str, u64)], sought: u64) -> Option<String> {
        let scheduled = |fault: &Fault| Scheduled { at: Duration::ZERO, lasts: Duration::ZERO, fault: *fault };
        let (planned, struck) = (planned.iter().map(scheduled).collect::<Vec<_>>(), struck.iter().copied().collect());
        Happened { operations, worked_for: WORKED_FOR, planned: &planned, struck: &struck, sought }.why_void()
    }

    #[test]
    fn a_world_is_void_if_too_little_was_acknowledged_under_faults_or_looked_for() {
        assert_eq!(why(&acknowledged(30, 60), &[], &[], 1), None);
        assert!(why(&acknowledged(29, 60), &[], &[], 1).is_some());
        assert!(why(&acknowledged(300, 61), &[], &[], 1).is_some(), "that was when a quorum was healed");
        assert!(why(&acknowledged(30, 60), &[], &[], 0).is_some());
    }

    #[test]
    fn a_world_is_void_if_too_few_faults_or_kinds_of_them_struck() {
        let why = |struck: &[(&'static str, u64)]| why(&acknowledged(30, 60), &PLANNED, struck, 1);
        assert_eq!(why(&[("pause", 1), ("stop", 1), ("hold", 1), ("hand over", 1)]), None);
        assert!(why(&[("pause", 1), ("stop", 1)]).expect("void").contains("2 of 5 faults"));
        assert!(why(&[("pause", 2), ("stop", 1), ("hold", 1)]).expect("void").contains("3 of 5 kinds"));
    }

    #[test]
    fn faults_that_found_no_room_or_no_call_do_not_make_a_world_void_and_those_that_did_do_not_save_it() {
        for unsure in [Fault::Loss { who: WHO, loss: Loss::Old }, Fault::DiskError { who: WHO, access: Access::Read }] {
            let planned = [PLANNED.as_slice(), &[unsure; 9]].concat();
            let why = |struck: &[(&'static str, u64)]| why(&acknowledged(30, 60), &planned, struck, 1);
            assert_eq!(why(&[("pause", 1), ("stop", 1), ("hold", 1), ("hand over", 1)]), None);
            assert!(why(&[("pause", 1), ("stop", 1), (unsure.kind(), 9)]).expect("void").contains("2 of 5 faults"));
        }
    }

    const PLANNED: [Fault; 5] = [
        Fault::Pause { who: WHO },
        Fault::Stop { who: WHO },
        Fault::HandOver,
        Fault::Hold { who: WHO },
        Fault::Partition { who: WHO, cut: Cut::Mute },
    ];
}
