//! Each forwarding property rejects a minimal violation and accepts its nearest legal neighbor.

use super::*;
use crate::history::{Fresh, Outcome, Response};
use crate::workload::payload::Stamp;

fn operation(call: Call, outcome: Outcome) -> Operation {
    Operation { client: THIN_CLIENT, outcome, ..Operation::of_test((0, 1), call, None) }
}

fn write(number: u64, outcome: Outcome) -> Operation {
    let stamp = Stamp { client: THIN_CLIENT, operation: 0, index: 0, padding: 0, fold: None };
    operation(
        Call::Write { writer: String::new(), epoch: None, after: None, atomic_writes: vec![vec![(number, stamp)]] },
        outcome,
    )
}

fn unknown(number: u64) -> Operation {
    write(number, Outcome::Unknown(String::new()))
}

fn highest(highest: u64) -> Operation {
    let response = Response::Highest { highest, deleted_to: 0, epoch: 0, saves: 0 };
    operation(Call::Highest { fresh: Fresh::Strong, node: None }, Outcome::Ok(response))
}

/// The violated property, if the log holds the writes with these sequence numbers.
fn violated(sent: &[Operation], numbers: &[u64]) -> Option<&'static str> {
    let logged = (1..).zip(numbers).map(|(index, &number)| Logged { number, index, is_stored: true, is_forwarded: true });
    let log = LoggedWrites([(sent[0].persistence_id.clone(), logged.collect())].into());
    check_all(sent, &log).err().map(|(property, _)| property)
}

#[test]
fn write_is_in_the_log_as_often_as_its_outcome_allows() {
    let by_count = |sent: Operation| [&[][..], &[1], &[1, 1]].map(|log| violated(std::slice::from_ref(&sent), log));
    assert_eq!(by_count(unknown(1)), [None, None, Some("F1")]);
    assert_eq!(by_count(write(1, Outcome::NotApplied(String::new()))), [None, Some("F1"), Some("F1")]);
    assert_eq!(by_count(write(1, Outcome::Ok(Response::Written(Vec::new())))), [Some("F1"), None, Some("F1")]);
}

#[test]
fn writes_may_be_lost_but_not_reordered() {
    let sent = [unknown(1), unknown(2), unknown(3)];
    assert_eq!(violated(&sent, &[1, 3]), None);
    assert_eq!(violated(&sent, &[1, 3, 2]), Some("F2"));
}

#[test]
fn highest_is_final_only_for_the_writes_before_it() {
    assert_eq!(violated(&[unknown(1), highest(0)], &[1]), Some("F3"));
    assert_eq!(violated(&[unknown(1), highest(0)], &[]), None);
    assert_eq!(violated(&[unknown(1), highest(1), unknown(2)], &[1, 2]), None);
}
