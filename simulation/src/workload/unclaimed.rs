//! Workload of writers without a claim, such as importers and plugins for other runtimes. It covers caller-assigned sequence
//! numbers, gaps, partly rejected requests, and concurrent duplicates.

use cairn_client::Write;
use cairn_machine::{SequenceNumber, WriterEpoch, WriterId};

use super::Session;
use super::recorder::written;
use crate::history::{Call, Fresh, Response};

pub(super) async fn run(session: &mut Session) {
    let persistence_id = session.pick_journal();
    let journal = session.cairn.journal_of(persistence_id.clone());
    let Ok(known) = session.recorder.highest(&journal, Fresh::Strong, None).await else { return };
    let writer = session.new_writer_id();
    let mut highest = known.highest.0;
    for _ in 0..session.rng.number(1, 4) {
        let write = make(session, &persistence_id, &writer, highest);
        let Some(reached) = send(session, write).await else { return };
        highest = highest.max(reached);
        session.pause().await;
    }
}

/// Generates a write after `highest`, sometimes with a gap, a taken sequence number or a stale epoch.
fn make(session: &mut Session, persistence_id: &cairn_machine::PersistenceId, writer: &WriterId, highest: u64) -> (Write, Call) {
    let operation = session.next_operation();
    let mut next = highest + 1;
    // Start at a taken sequence number: the first atomic write is rejected, and the others are not.
    if highest > 0 && session.rng.chance(0.2) {
        next = highest;
    }
    let after = session.rng.chance(0.3).then_some(highest);
    let epoch = session.rng.chance(0.1).then(|| session.rng.number(1, 3));
    let (mut atomic_writes, mut record, mut index) = (Vec::new(), Vec::new(), 0);
    for _ in 0..session.rng.count(1, 3) {
        let (mut events, mut numbered) = (Vec::new(), Vec::new());
        for _ in 0..session.rng.count(1, 3) {
            let stamp = session.stamp(operation, index);
            events.push(stamp.event(persistence_id, SequenceNumber(next)));
            numbered.push((next, stamp));
            index += 1;
            next += if session.rng.chance(0.1) { 2 } else { 1 };
        }
        atomic_writes.push(events);
        record.push(numbered);
    }
    let call = Call::Write { writer: writer.as_str().to_owned(), epoch, after, atomic_writes: record };
    let write = Write {
        persistence_id: persistence_id.clone(),
        writer: writer.clone(),
        epoch: epoch.map(WriterEpoch),
        after: after.map(SequenceNumber),
        atomic_writes,
    };
    (write, call)
}

/// Sends the write, sometimes twice concurrently. Returns its last sequence number if it got a response.
async fn send(session: &mut Session, (write, call): (Write, Call)) -> Option<u64> {
    let greatest = write.atomic_writes.last()?.last()?.sequence_number.0;
    let once = send_once(session, write.clone(), call.clone());
    if session.is_sent_twice() {
        let (first, second) = tokio::join!(once, send_once(session, write, call));
        return (first && second).then_some(greatest);
    }
    once.await.then_some(greatest)
}

async fn send_once(session: &Session, write: Write, call: Call) -> bool {
    let id = session.recorder.begin(write.persistence_id.as_str(), call);
    let outcome = session.cairn.write(&write).await;
    let is_ok = outcome.is_ok();
    session.recorder.end(id, outcome.map(|reply| Response::Written(reply.outcomes.into_iter().map(written).collect())));
    is_ok
}
