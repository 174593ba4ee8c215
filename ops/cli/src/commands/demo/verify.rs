//! Verification: reads all journals from one node and compares them with what was acknowledged.

use std::collections::BTreeMap;

use cairn_api::Freshness;
use cairn_client::Error;
use cairn_machine::{PersistenceId, SequenceNumber, StoredEvent};
use futures::{StreamExt, TryStreamExt};

use super::record::{Acknowledged, Journals};
use crate::client::direct::NodeClient;
use crate::client::source::Range;

/// Maximum number of concurrent replays.
const REPLAYS_MAX: usize = 16;
/// Maximum number of differences reported. One is enough to fail.
const DIFFERENCES_MAX: usize = 10;

/// Descriptions of missing, extra or altered data.
pub type Differences = Vec<String>;

/// Compares one node's replicas with what was acknowledged.
///
/// # Errors
/// If reading from the node fails.
pub async fn compare_node(node: &NodeClient, expected: &Journals, progress: impl Fn(u64)) -> Result<Differences, Error> {
    let mut differences = compare_listing(node, expected).await?;
    let progress = &progress;
    let mut found = futures::stream::iter(expected)
        .map(|(persistence_id, journal)| async move {
            let highest = journal.last().map_or(0, |last| last.event.sequence_number.0);
            // Read this node's replica once it has caught up, without contacting the leader.
            let freshness = Freshness::AtLeast(highest);
            let events = node.source(freshness).replay(persistence_id, Range::ALL).collect_all().await?;
            progress(events.len() as u64);
            Ok::<_, Error>(compare_journal(persistence_id, journal, &events))
        })
        .buffer_unordered(REPLAYS_MAX);
    while let Some(more) = found.try_next().await? {
        differences.extend(more);
    }
    differences.truncate(DIFFERENCES_MAX);
    Ok(differences)
}

/// Checks that the node lists exactly the expected journals, with the expected highest sequence numbers.
async fn compare_listing(node: &NodeClient, expected: &Journals) -> Result<Differences, Error> {
    let journals = node.source(Freshness::Strong).journals("").collect_all().await?;
    let found: BTreeMap<_, _> = journals.iter().map(|journal| (&journal.persistence_id, journal.known.highest)).collect();
    let mut differences = Differences::new();
    for (persistence_id, journal) in expected {
        let highest = journal.last().map_or(SequenceNumber(0), |last| last.event.sequence_number);
        match found.get(persistence_id) {
            None => differences.push(format!("journal {persistence_id:?} is not listed")),
            Some(&listed) if listed != highest => {
                differences.push(format!("journal {persistence_id:?}: highest number {listed} instead of {highest}"));
            }
            Some(_) => {}
        }
    }
    if found.len() > expected.len() {
        differences.push(format!("{} journals are listed instead of {}", found.len(), expected.len()));
    }
    Ok(differences)
}

/// Checks that each event appears once, in order, with the expected payload, atomic write, position and timestamp.
fn compare_journal(persistence_id: &PersistenceId, expected: &[Acknowledged], found: &[StoredEvent]) -> Differences {
    let mut differences = Differences::new();
    if expected.len() != found.len() {
        differences.push(format!("journal {persistence_id:?}: {} events instead of {}", found.len(), expected.len()));
    }
    for (expected, found) in expected.iter().zip(found) {
        let number = expected.event.sequence_number;
        let mut differs = |what: String| differences.push(format!("journal {persistence_id:?}, event {number}: {what}"));
        if found.event.sequence_number != number {
            differs(format!("found event {} instead", found.event.sequence_number));
            break;
        }
        if found.event != expected.event {
            differs("its content differs".to_owned());
        }
        if found.write_first != expected.write_first {
            differs(format!("atomic write {} instead of {}", found.write_first, expected.write_first));
        }
        if (found.position.0, found.timestamp) != (expected.position, expected.timestamp) {
            differs(format!(
                "position {} at {} instead of {} at {}",
                found.position, found.timestamp, expected.position, expected.timestamp
            ));
        }
    }
    differences
}

#[cfg(test)]
mod tests {
    use cairn_machine::{Event, Position, Timestamp, WriterId};

    use super::*;

    fn journal() -> (PersistenceId, Vec<Acknowledged>, Vec<StoredEvent>) {
        let acknowledged = |number: u64| Acknowledged {
            event: Event { sequence_number: SequenceNumber(number), ..Event::default() },
            write_first: SequenceNumber(1),
            position: 10 + number,
            timestamp: Timestamp(5),
        };
        let expected: Vec<_> = (1..=4).map(acknowledged).collect();
        let stored = |acknowledged: &Acknowledged| StoredEvent {
            event: acknowledged.event.clone(),
            position: Position(acknowledged.position),
            timestamp: acknowledged.timestamp,
            writer: WriterId::default(),
            write_first: acknowledged.write_first,
            deleted: false,
            repair: cairn_machine::RepairMarks::default(),
        };
        let found = expected.iter().map(stored).collect();
        (PersistenceId::new("a").expect("a valid id"), expected, found)
    }

    fn differs(change: impl FnOnce(&mut Vec<StoredEvent>), words: &str) {
        let (id, expected, mut found) = journal();
        change(&mut found);
        let differences = compare_journal(&id, &expected, &found);
        assert!(differences.iter().any(|difference| difference.contains(words)), "{words}: {differences:?}");
    }

    #[test]
    fn every_kind_of_difference_is_detected() {
        let (id, expected, found) = journal();
        assert_eq!(compare_journal(&id, &expected, &found), Differences::new());
        differs(|found| drop(found.pop()), "3 events instead of 4");
        differs(|found| drop(found.remove(1)), "found event 3 instead");
        differs(|found| found.insert(1, found[0].clone()), "found event 1 instead");
        differs(|found| found.swap(1, 2), "found event 3 instead");
        differs(|found| found[2].event.payload.bytes = b"x".as_slice().into(), "its content differs");
        differs(|found| found[2].write_first = SequenceNumber(3), "atomic write 3 instead of 1");
        differs(|found| found[3].position = Position(99), "position 99");
        differs(|found| found[3].timestamp = Timestamp(6), "at 6 instead of");
    }
}
