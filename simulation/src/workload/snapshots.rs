//! Snapshot workload: saves, bounded loads, and single and range deletions. It also races a new save against a timed-out command
//! that arrives late.

use std::time::Duration;

use cairn_client::{Criteria, Journal, WriterEpoch};
use cairn_machine::SequenceNumber;

use super::{Session, recorder};
use crate::history::{Call, Fresh, Response};
use crate::workload::actor_state::Fold;
use crate::workload::payload::Stamp;

/// Maximum size of a large snapshot, in bytes: several chunks.
const LARGE_BYTES_MAX: u64 = 1_500_000;
/// Probability that a command is delayed.
const LATE_CHANCE: f64 = 0.1;
/// The deadline of a delayed command.
const LATE_DEADLINE: Duration = Duration::from_millis(300);

pub(super) async fn run(session: &mut Session) {
    let persistence_id = session.pick_journal();
    let journal = session.cairn.journal_of(persistence_id);
    let number = SequenceNumber(session.rng.number(0, 40));
    if session.rng.fork("late").chance(LATE_CHANCE) {
        return save_before_a_late_command(session, &journal, number).await;
    }
    match *session.rng.weighted(&[(3, "save"), (4, "load"), (1, "delete"), (1, "delete many")]) {
        "save" => save(session, &journal, number, None, None).await,
        "load" => {
            let criteria = bounds(session);
            session.recorder.load(&journal, criteria).await;
        }
        "delete" => delete(session, &journal, number).await,
        _ => delete_many(session, &journal).await,
    }
}

/// A save or a deletion reads the save count, is held at the gate, and times out. It then arrives after the next save at its
/// sequence number, which must survive.
async fn save_before_a_late_command(session: &mut Session, journal: &Journal, number: SequenceNumber) {
    let (gated, gate) = session.gated.clone();
    let late = gated.journal_of(journal.persistence_id().clone()).with_deadline(LATE_DEADLINE);
    // Find the leader first, so that the next request is the command's first.
    if session.recorder.highest(&late, Fresh::Strong, None).await.is_err() {
        return;
    }
    gate.close_after_next_request();
    if session.rng.chance(0.5) {
        save(session, &late, number, None, None).await;
    } else {
        delete_at(session, &late, number, None).await;
    }
    // The checkers treat a start that equals another operation's end as concurrent.
    tokio::time::sleep(Duration::from_millis(1)).await;
    save(session, journal, number, None, None).await;
    gate.open().await;
    session.recorder.load(journal, Criteria { sequence_number_max: number, ..Criteria::LATEST }).await;
}

pub(super) async fn save(
    session: &mut Session,
    journal: &Journal,
    number: SequenceNumber,
    epoch: Option<WriterEpoch>,
    fold: Option<Fold>,
) {
    let operation = session.next_operation();
    let mut stamp = Stamp { fold, ..session.stamp(operation, 0) };
    if session.rng.chance(0.05) {
        stamp.padding = u32::try_from(session.rng.number(1, LARGE_BYTES_MAX)).expect("the size is small");
    }
    let timestamp = session.rng.chance(0.5).then(|| i64::try_from(session.rng.number(1, 1000)).expect("the timestamp is small"));
    let call = Call::SaveSnapshot { number: number.0, timestamp, stamp, epoch: epoch.map(|epoch| epoch.0) };
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let snapshot = stamp.snapshot(journal.persistence_id(), number, timestamp);
    let outcome = journal.save_snapshot(snapshot).await.map(recorder::saved);
    if let Ok(Response::Saved { timestamp, .. }) = &outcome {
        session.last_saved = Some((journal.persistence_id().clone(), number, *timestamp));
    }
    session.recorder.end(id, outcome);
}

async fn delete(session: &mut Session, journal: &Journal, number: SequenceNumber) {
    // Delete the last saved snapshot by its exact timestamp or one off, or else any snapshot at `number`.
    let (journal, number, timestamp) = match session.last_saved.take() {
        Some((saved, number, timestamp)) => {
            (&session.cairn.journal_of(saved), number, Some(timestamp + i64::from(session.rng.chance(0.3))))
        }
        None => (journal, number, None),
    };
    delete_at(session, journal, number, timestamp).await;
}

async fn delete_at(session: &Session, journal: &Journal, number: SequenceNumber, timestamp: Option<i64>) {
    let call = Call::DeleteSnapshot { number: number.0, timestamp: timestamp.unwrap_or_default() };
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let outcome = journal.delete_snapshot(number, timestamp).await;
    session.recorder.end(id, outcome.map(|_| Response::SnapshotsDeleted));
}

async fn delete_many(session: &mut Session, journal: &Journal) {
    let criteria = bounds(session);
    let call = Call::DeleteSnapshots(recorder::bounds(&criteria));
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let outcome = journal.delete_snapshots(criteria).await;
    session.recorder.end(id, outcome.map(|_| Response::SnapshotsDeleted));
}

fn bounds(session: &mut Session) -> Criteria {
    let mut criteria = Criteria::LATEST;
    if session.rng.chance(0.3) {
        criteria.sequence_number_max = SequenceNumber(session.rng.number(0, 40));
    }
    if session.rng.chance(0.2) {
        criteria.sequence_number_min = SequenceNumber(session.rng.number(0, 20));
    }
    if session.rng.chance(0.2) {
        criteria.timestamp_max = i64::try_from(session.rng.number(0, 1000)).expect("the timestamp is small");
    }
    if session.rng.chance(0.1) {
        criteria.timestamp_min = i64::try_from(session.rng.number(0, 500)).expect("the timestamp is small");
    }
    criteria
}
