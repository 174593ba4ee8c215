//! H1: a run fails as vacuous if too few writes were acknowledged or forwarded, or too few faults took effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backup::CHAIN_CLIENT;
use crate::fault::{Fault, Scheduled};
use crate::history::Operation;
use crate::plan::KINDS_MIN;
use crate::workload::thin::THIN_CLIENT;

/// Minimum rate of acknowledged changes under faults, per second.
const ACKNOWLEDGED_PER_SECOND_MIN: f64 = 0.5;
/// On average, at least one of the thin client's writes must be forwarded in this time.
const FORWARDED_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// What happened in a run.
pub(super) struct RunActivity<'a> {
    /// All client operations, including those after the fault phase.
    pub operations: &'a [Operation],
    /// How long clients worked under faults, from the start of the run. Zero if there were no clients.
    pub worked_for: Duration,
    /// The scheduled faults.
    pub planned: &'a [Scheduled],
    /// Number of faults that took effect, by kind.
    pub fired: &'a BTreeMap<&'static str, u64>,
    /// The number of durability checks of applied entries or of acknowledgements, whichever is lower.
    pub durability_checks: u64,
    /// The number of the thin client's writes that reached the log through a relay. `None` if the run has no thin client.
    pub forwarded: Option<u64>,
}

impl RunActivity<'_> {
    /// The reason why the run is vacuous, if it is.
    pub(super) fn why_vacuous(&self) -> Option<String> {
        let Self { operations, worked_for, planned, fired, durability_checks, forwarded } = self;
        let is_in_time = |operation: &&Operation| operation.ended.is_some_and(|ended| ended <= *worked_for);
        // The writes of the thin client and the chain must not make up for real clients that are never served.
        let counts =
            |operation: &&Operation| operation.is_acknowledged() && ![THIN_CLIENT, CHAIN_CLIENT].contains(&operation.client);
        let acknowledged = operations.iter().filter(is_in_time).filter(counts).count();
        if (acknowledged as f64) < ACKNOWLEDGED_PER_SECOND_MIN * worked_for.as_secs_f64() {
            return Some(format!("only {acknowledged} changes were acknowledged under faults"));
        }
        if let Some(forwarded) = forwarded.filter(|count| *count < worked_for.as_secs() / FORWARDED_INTERVAL_MAX.as_secs()) {
            return Some(format!("only {forwarded} writes of the thin client were forwarded"));
        }
        // Count only the faults that always take effect. In a small cluster most others find no opportunity, however busy the run
        // is.
        let planned = planned.iter().map(|scheduled| scheduled.fault);
        let guaranteed: Vec<_> = planned.clone().filter(Fault::is_guaranteed).map(|fault| fault.kind()).collect();
        let count: u64 = fired.iter().filter(|(kind, _)| guaranteed.contains(*kind)).map(|(_, count)| count).sum();
        let of = guaranteed.len() as u64;
        if count * 2 < of {
            return Some(format!("only {count} of {of} faults took effect"));
        }
        let kinds: BTreeSet<_> = planned.map(|fault| fault.kind()).collect();
        if fired.len() < kinds.len().min(KINDS_MIN) {
            return Some(format!("only {} of {} kinds of faults took effect", fired.len(), kinds.len()));
        }
        (*durability_checks == 0).then(|| "no applied entry, or no acknowledgement, was checked for durability".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::{Cut, Loss, Who};
    use crate::faults::disk::Access;
    use crate::history::{Call, Response};

    const WORKED_FOR: Duration = Duration::from_secs(60);
    const WHO: Who = Who::Node(1);

    /// `count` deletions, each acknowledged at second `at`.
    fn acknowledged(count: usize, at: u64) -> Vec<Operation> {
        let call = Call::DeleteSnapshot { number: 1, timestamp: 0 };
        vec![Operation::of_test((0, at), call, Some(Response::SnapshotsDeleted)); count]
    }

    fn why(operations: &[Operation], planned: &[Fault], fired: &[(&'static str, u64)], durability_checks: u64) -> Option<String> {
        let scheduled = |fault: &Fault| Scheduled { at: Duration::ZERO, lasts: Duration::ZERO, fault: *fault };
        let (planned, fired) = (planned.iter().map(scheduled).collect::<Vec<_>>(), fired.iter().copied().collect());
        RunActivity { operations, worked_for: WORKED_FOR, planned: &planned, fired: &fired, durability_checks, forwarded: None }
            .why_vacuous()
    }

    #[test]
    fn run_is_vacuous_without_enough_acknowledgements_or_durability_checks() {
        assert_eq!(why(&acknowledged(30, 60), &[], &[], 1), None);
        assert!(why(&acknowledged(29, 60), &[], &[], 1).is_some());
        assert!(why(&acknowledged(300, 61), &[], &[], 1).is_some(), "these were acknowledged after the fault phase");
        assert!(why(&acknowledged(30, 60), &[], &[], 0).is_some());
    }

    #[test]
    fn thin_client_must_be_forwarded_and_does_not_count_as_a_real_client() {
        let why = |client, forwarded| {
            let operations: Vec<_> = acknowledged(30, 60).into_iter().map(|it| Operation { client, ..it }).collect();
            let (operations, fired) = (&operations, &BTreeMap::new());
            RunActivity { operations, worked_for: WORKED_FOR, planned: &[], fired, durability_checks: 1, forwarded }.why_vacuous()
        };
        assert_eq!(why(1, Some(4)), None);
        assert!(why(1, Some(3)).expect("vacuous").contains("forwarded"));
        assert!(why(THIN_CLIENT, Some(30)).expect("vacuous").contains("only 0 changes"));
    }

    #[test]
    fn run_is_vacuous_if_too_few_faults_or_kinds_took_effect() {
        let why = |fired: &[(&'static str, u64)]| why(&acknowledged(30, 60), &PLANNED, fired, 1);
        assert_eq!(why(&[("pause", 1), ("stop", 1), ("hold", 1), ("hand over", 1)]), None);
        assert!(why(&[("pause", 1), ("stop", 1)]).expect("vacuous").contains("2 of 5 faults"));
        assert!(why(&[("pause", 2), ("stop", 1), ("hold", 1)]).expect("vacuous").contains("3 of 5 kinds"));
    }

    #[test]
    fn uncertain_faults_do_not_count_either_way() {
        for uncertain in [Fault::Loss { who: WHO, loss: Loss::Old }, Fault::DiskError { who: WHO, access: Access::Read }] {
            let planned = [PLANNED.as_slice(), &[uncertain; 9]].concat();
            let why = |fired: &[(&'static str, u64)]| why(&acknowledged(30, 60), &planned, fired, 1);
            assert_eq!(why(&[("pause", 1), ("stop", 1), ("hold", 1), ("hand over", 1)]), None);
            assert!(why(&[("pause", 1), ("stop", 1), (uncertain.kind(), 9)]).expect("vacuous").contains("2 of 5 faults"));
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
