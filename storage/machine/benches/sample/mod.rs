//! Sample data for all write path benchmarks. Other crates include this file, so that their figures can be compared and added up.

#![allow(dead_code, reason = "no bench uses all of it")]

use std::ops::Range;

use bytes::Bytes;
use cairn_machine::{
    AtomicWrite, Batch, Command, Event, Payload, PersistenceId, Reply, SequenceNumber, Timestamp, Write, WriteOutcome,
    WriterEpoch, WriterId,
};
use criterion::Throughput;

/// The payload size of an event.
pub const PAYLOAD_BYTES: usize = 256;
/// Writes in a full batch: a typical group commit with a few hundred busy actors.
pub const BATCH_WRITES: u64 = 128;

/// The persistence id of journal number `journal`.
pub fn persistence_id(journal: u64) -> PersistenceId {
    PersistenceId::new(format!("Account|{journal:012}")).expect("a legal name")
}

/// The writer of all journals: a UUID, as clients use.
pub fn writer() -> WriterId {
    WriterId::new("0a7b5c1e-9f57-4a9f-8a53-4f4f4c0a2b11").expect("a legal name")
}

/// An event with an incompressible payload, like most user data.
pub fn event(number: u64) -> Event {
    let mut state = number ^ 0x9e37_79b9_7f4a_7c15;
    let bytes = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    });
    let bytes: Bytes = bytes.take(PAYLOAD_BYTES).collect();
    let payload = Payload { serializer_id: 7, manifest: "Deposited".to_owned(), bytes };
    Event { sequence_number: SequenceNumber(number), payload, ..Event::default() }
}

/// Events with consecutive sequence numbers.
pub fn events(numbers: Range<u64>) -> Vec<Event> {
    numbers.map(event).collect()
}

/// A single-event write that follows the previous one. The first write takes over the journal, which sets epoch 1.
pub fn write(journal: u64, number: u64) -> Write {
    Write {
        persistence_id: persistence_id(journal),
        writer: writer(),
        epoch: (number > 1).then_some(WriterEpoch(1)),
        after: Some(SequenceNumber(number - 1)),
        atomic_writes: [AtomicWrite::new(&[event(number)]).expect("within the limits")].into(),
        marks: None,
    }
}

/// A batch with one write per `(journal, sequence number)` pair.
pub fn batch(writes: impl IntoIterator<Item = (u64, u64)>) -> Batch {
    let commands = writes.into_iter().map(|(journal, number)| Command::Write(write(journal, number)));
    Batch { moment: Timestamp(1), commands: commands.collect() }
}

/// Like [`batch`], but decoded from one buffer, as when it is read from the log.
pub fn batch_from_log(writes: impl IntoIterator<Item = (u64, u64)>) -> Batch {
    Batch::decode(&batch(writes).encode()).expect("encoded just now")
}

/// One write to each journal, all with the same sequence number.
pub fn each(journals: Range<u64>, number: u64) -> impl Iterator<Item = (u64, u64)> {
    journals.map(move |journal| (journal, number))
}

/// Guards against measuring rejected writes, which would be fast and meaningless.
pub fn assert_stored(replies: &[Reply]) {
    let is_stored = |outcome: &WriteOutcome| matches!(outcome, WriteOutcome::Stored { .. });
    let are_stored = |reply: &Reply| matches!(reply, Reply::Write(reply) if reply.outcomes.iter().all(is_stored));
    assert!(replies.iter().all(are_stored), "every write is stored");
}

/// Reports throughput in both events and bytes.
pub fn throughput(events: u64, bytes: usize) -> Throughput {
    Throughput::ElementsAndBytes { elements: events, bytes: bytes as u64 }
}
