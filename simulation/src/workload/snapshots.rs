//! Snapshots: saved, loaded by all bounds, deleted by one and by many; and saved once more where a save or a deletion was given up, which comes then.

use std::time::Duration;

use cairn_client::{Criteria, Journal, WriterEpoch};
use cairn_machine::SequenceNumber;

use super::{Session, recorder};
use crate::history::{Answer, Call, Fresh};
use crate::workload::actor_state::Fold;
use crate::workload::payload::Stamp;

/// Bytes of a large snapshot at most: several chunks.
const LARGE_BYTES_MAX: u64 = 1_500_000;
/// How likely it is that a command comes late.
const LATE_CHANCE: f64 = 0.1;
/// When its sender gives it up.
const LATE_DEADLINE: Duration = Duration::from_millis(300);

pub(super) async fn run(session: &mut Session) {
    let persistence_id = session.pick_journal();
    let journal = session.cairn.journal_of(persistence_id);
    let number = SequenceNumber(session.dice.number(0, 40));
    if session.dice.aside("late").chance(LATE_CHANCE) {
        return save_before_a_late_command(session, &journal, number).await;
    }
    match *session.dice.weighted(&[(3, "save"), (4, "load"), (1, "delete"), (1, "delete many")]) {
        "save" => save(session, &journal, number, None, None).await,
        "load" => {
            let criteria = bounds(session);
            session.recorder.load(&journal, criteria).await;
        }
        "delete" => delete(session, &journal, number).await,
        _ => delete_many(session, &journal).await,
    }
}

/// A save or a deletion reads how many saves there were, is held, and given up. It comes behind the next save at its number, which must stay.
async fn save_before_a_late_command(session: &mut Session, journal: &Journal, number: SequenceNumber) {
    let (gated, gate) = session.gated.clone();
    let late = gated.journal_of(journal.persistence_id().clone()).with_deadline(LATE_DEADLINE);
    // So that it has found the leader, and its next request is the first of the command.
    if session.recorder.highest(&late, Fresh::Strong, None).await.is_err() {
        return;
    }
    gate.close_behind_the_next();
    if session.dice.chance(0.5) {
        save(session, &late, number, None, None).await;
    } else {
        delete_at(session, &late, number, None).await;
    }
    // What begins at the moment at which another ends is not behind it.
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
    if session.dice.chance(0.05) {
        stamp.padding = u32::try_from(session.dice.number(1, LARGE_BYTES_MAX)).expect("is small");
    }
    let timestamp = session.dice.chance(0.5).then(|| i64::try_from(session.dice.number(1, 1000)).expect("is small"));
    let call = Call::SaveSnapshot { number: number.0, timestamp, stamp, epoch: epoch.map(|epoch| epoch.0) };
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let snapshot = stamp.snapshot(journal.persistence_id(), number, timestamp);
    let outcome = journal.save_snapshot(snapshot).await.map(recorder::saved);
    if let Ok(Answer::Saved { timestamp, .. }) = &outcome {
        session.last_saved = Some((journal.persistence_id().clone(), number, *timestamp));
    }
    session.recorder.end(id, outcome);
}

async fn delete(session: &mut Session, journal: &Journal, number: SequenceNumber) {
    // One that it knows, by its exact time or by the next one, or whatever is there at a number.
    let (journal, number, timestamp) = match session.last_saved.take() {
        Some((saved, number, timestamp)) => {
            (&session.cairn.journal_of(saved), number, Some(timestamp + i64::from(session.dice.chance(0.3))))
        }
        None => (journal, number, None),
    };
    delete_at(session, journal, number, timestamp).await;
}

async fn delete_at(session: &Session, journal: &Journal, number: SequenceNumber, timestamp: Option<i64>) {
    let call = Call::DeleteSnapshot { number: number.0, timestamp: timestamp.unwrap_or_default() };
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let outcome = journal.delete_snapshot(number, timestamp).await;
    session.recorder.end(id, outcome.map(|_| Answer::SnapshotsDeleted));
}

async fn delete_many(session: &mut Session, journal: &Journal) {
    let criteria = bounds(session);
    let call = Call::DeleteSnapshots(recorder::bounds(&criteria));
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let outcome = journal.delete_snapshots(criteria).await;
    session.recorder.end(id, outcome.map(|_| Answer::SnapshotsDeleted));
}

fn bounds(session: &mut Session) -> Criteria {
    let mut criteria = Criteria::LATEST;
    if session.dice.chance(0.3) {
        criteria.sequence_number_max = SequenceNumber(session.dice.number(0, 40));
    }
    if session.dice.chance(0.2) {
        criteria.sequence_number_min = SequenceNumber(session.dice.number(0, 20));
    }
    if session.dice.chance(0.2) {
        criteria.timestamp_max = i64::try_from(session.dice.number(0, 1000)).expect("is small");
    }
    if session.dice.chance(0.1) {
        criteria.timestamp_min = i64::try_from(session.dice.number(0, 500)).expect("is small");
    }
    criteria
}
