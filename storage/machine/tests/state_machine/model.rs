//! Model-based test of the state machine against a reference model that keeps the full history.
//!
//! The model stores every writer, write, deletion and save in plain lists, and derives each reply from them. Random command
//! sequences, including exact retries with other writers' commands in between, must produce the same replies and the same
//! readable state in both.

mod generator;
mod reference;

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_machine::{
    Batch, Command, Criteria, MemoryStore, Position, Reply, SaveId, SequenceNumber, SnapshotRecord, Timestamp, View,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;

use generator::{Step, step};
use reference::Model;

#[test]
fn random_commands_match_the_model() {
    let config = ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = proptest::test_runner::TestRunner::new(config);
    let mut seen = BTreeMap::new();
    runner
        .run(&vec(step(), 1..80), |steps| {
            run_steps(&steps, &mut BTreeMap::new());
            Ok(())
        })
        .unwrap_or_else(|failure| panic!("{failure}"));
    // Check that the generator reaches every kind of reply, so that the test cannot pass vacuously.
    let mut sampler = proptest::test_runner::TestRunner::deterministic();
    for _ in 0..400 {
        let steps = vec(step(), 80).new_tree(&mut sampler).expect("the strategy generates a value").current();
        run_steps(&steps, &mut seen);
    }
    let kinds = [
        "stored",
        "stored with marks",
        "same",
        "conflict",
        "fenced",
        "epoch moved",
        "forgotten",
        "overtaken",
        "granted",
        "deleted",
        "saved",
        "chunk",
        "idle upload dropped",
        "withdrawn",
        "repaired",
        "undeleted",
        "revision refused",
        "same after a repair",
    ];
    for kind in kinds {
        assert!(seen.get(kind).is_some_and(|count| *count >= 100), "{kind} is reached too rarely: {seen:?}");
    }
    for kind in ["older than an undelete", "events deleted by an operator", "snapshots deleted by an operator"] {
        assert!(seen.get(kind).is_some_and(|count| *count >= 20), "{kind} is reached too rarely: {seen:?}");
    }
}

/// Applies the commands to the model and the store, batch by batch, and counts the kinds of replies.
fn run_steps(steps: &[Step], seen: &mut BTreeMap<&'static str, u64>) {
    let mut model = Model::default();
    let mut store = MemoryStore::new();
    let mut history: Vec<Command> = Vec::new();
    let mut batch = Batch { moment: Timestamp(0), commands: Vec::new() };
    let mut expected = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        if batch.commands.is_empty() {
            // Timestamps span about 17 minutes, so uploads often time out between batches.
            batch.moment = Timestamp(4_000_000 * i64::from(step.moment));
        }
        for command in step.commands(&model, &history) {
            let (reply, kinds) = model.apply(&command, batch.moment.0);
            kinds.into_iter().for_each(|kind| *seen.entry(kind).or_default() += 1);
            expected.push(reply);
            history.push(command.clone());
            batch.commands.push(command);
        }
        if step.ends_batch || index + 1 == steps.len() {
            apply_and_check(&mut store, &batch, &expected, &model);
            batch.commands.clear();
            expected.clear();
        }
    }
}

fn apply_and_check(store: &mut MemoryStore, batch: &Batch, expected: &[Reply], model: &Model) {
    let before = store.clone();
    let batch = Batch::decode(&batch.encode()).expect("what was encoded decodes");
    let replies = store.apply(&batch);
    for ((reply, expected), command) in replies.iter().zip(expected).zip(&batch.commands) {
        assert_eq!(reply, expected, "to {command:?}");
    }
    assert_eq!(replies.len(), expected.len());
    check_journals(store, &before, model);
    check_positions(store, model);
    let uploads: Vec<(SaveId, u32, u64)> =
        store.shard().uploads.iter().map(|(id, upload)| (*id, upload.chunks, upload.bytes_total)).collect();
    assert_eq!(uploads, model.uploads());
    assert!(store.audit_trail().map(|entry| entry.time.0).eq(model.audited.iter().copied()));
    assert_eq!(store.chunk_count(), model.chunk_count(), "no chunks are leaked");
}

fn check_journals(store: &MemoryStore, before: &MemoryStore, model: &Model) {
    let listed: Vec<String> =
        store.journals("", None, usize::MAX).iter().map(|journal| journal.persistence_id.to_string()).collect();
    assert_eq!(listed, model.names());
    for text in listed {
        let name = crate::build::name(&text);
        let head = store.journal(&name).expect("it is listed");
        assert!(head.highest >= before.highest(&name), "the highest number never decreases");
        assert!(head.removed_to <= head.deleted_to && head.deleted_to <= head.highest);
        assert_eq!(head.highest.0, model.highest(&text));
        let everything = |events: Vec<cairn_machine::StoredEvent>| -> Vec<(u64, u64, Bytes, String, i64)> {
            let part = |event: cairn_machine::StoredEvent| {
                let number = event.event.sequence_number.0;
                (number, event.position.0, event.event.payload.bytes, event.writer.to_string(), event.timestamp.0)
            };
            events.into_iter().map(part).collect()
        };
        let (from, to) = (SequenceNumber(0), SequenceNumber::MAX);
        let shown = store.replay(&name, from, to, usize::MAX).expect("stored bodies decode");
        assert!(shown.iter().all(|event| !event.deleted));
        assert_eq!(everything(shown), model.shown(&text));
        let kept = store.replay_with_deleted(&name, from, to, usize::MAX).expect("stored bodies decode");
        assert_eq!(everything(kept), model.kept(&text));
        let snapshots: Vec<(u64, u64, i64, Option<Bytes>)> =
            store.snapshots_of(&name).map(|record| described(store, record)).collect();
        assert_eq!(snapshots, model.snapshots(&text));
        assert_eq!(head.snapshots as usize, snapshots.len());
        let latest = store.latest_snapshot(&name, &Criteria::LATEST).map(|record| described(store, record));
        assert_eq!(latest, snapshots.last().cloned());
    }
}

fn described(store: &MemoryStore, record: &SnapshotRecord) -> (u64, u64, i64, Option<Bytes>) {
    (record.sequence_number.0, record.save_number.0, record.timestamp, store.snapshot_bytes(record))
}

/// Positions are consecutive, in commit order, and never reassigned.
fn check_positions(store: &MemoryStore, model: &Model) {
    assert_eq!(store.shard().next_position.0, model.next_position());
    let events = store.events_from_position(Position(0), usize::MAX).expect("stored bodies decode");
    let found: Vec<(u64, String, u64)> =
        events.into_iter().map(|(name, event)| (event.position.0, name.to_string(), event.event.sequence_number.0)).collect();
    assert_eq!(found, model.positions());
}
