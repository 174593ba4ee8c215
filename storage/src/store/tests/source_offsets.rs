//! Tests of source offsets, against a list of what was imported.

use cairn_machine::limits::{SOURCE_PINS_MAX, SOURCES_MAX};
use cairn_machine::{
    AtomicWrite, Command, MarkSource, Position, RecordReply, Reply, Source, SourceKind, SourceMark, SourceOffsets, SourcedWrite,
};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::fixture::compare;
use super::harness::{Backend, Harness, delete, event, id, small, uncached, write, writer};
use crate::engine::{Row, Scan};
use crate::keys::Family;

fn source(name: &str) -> Source {
    Source { name: writer(name), kind: SourceKind::EventNumbers }
}

/// An atomic write of one event for each offset.
fn import(name: &str, journal: &str, first: u64, offsets: &[i64]) -> Command {
    let Command::Write(mut write) = write(journal, &[event(first, &[])]) else { unreachable!() };
    write.atomic_writes = (first..).take(offsets.len()).map(|at| AtomicWrite::new(&[event(at, &[])]).expect("valid")).collect();
    Command::SourcedWrite(Box::new(SourcedWrite {
        write,
        offsets: SourceOffsets { source: source(name), offsets: offsets.into() },
    }))
}

async fn mark(harness: &mut Harness, name: &str, mark: SourceMark) -> RecordReply {
    match harness.apply(vec![Command::MarkSource(Box::new(MarkSource { key: id("0"), source: source(name), mark }))]).await[..] {
        [Reply::Record(reply)] => reply,
        ref other => panic!("{other:?}"),
    }
}

async fn position(harness: &Harness, name: &str, offset: i64) -> u64 {
    harness.store().position_of_offset(&source(name), offset).await.expect("reads").0
}

fn rows(harness: &Harness) -> Vec<Row> {
    let (from, to) = (Family::SourceOffset.start(), Family::SourceOffset.end());
    harness.store().inner.keyspace().scan(Scan::ascending(&from, &to, usize::MAX, usize::MAX)).expect("scans")
}

#[tokio::test]
async fn every_offset_finds_its_position_after_flushes_restarts_purges_and_a_checkpoint() {
    let steps = proptest::collection::vec(prop_oneof![4 => Just(1_i64), 1 => Just(0), 3 => 2..6_i64], 1..40);
    let history = proptest::collection::vec((0..2_usize, steps, 0..12), 50);
    let history = history.new_tree(&mut TestRunner::deterministic()).expect("is generated").current();
    let mut harness = Harness::new(Backend::fjall(), uncached()).await;
    let mut unflushed = Harness::new(Backend::memory(), small(usize::MAX)).await;
    let (names, mut imported, mut newest) = (["a", "b"], [Vec::<(i64, u64)>::new(), Vec::new()], 0);
    for (which, steps, action) in history {
        let (name, entries) = (names[which], &mut imported[which]);
        let before = entries.len();
        for step in steps {
            newest += 1;
            entries.push((entries.last().map_or(-20, |last| last.0) + step, newest));
        }
        let offsets = Vec::from_iter(entries[before..].iter().map(|entry| entry.0));
        let mut commands = vec![import(name, name, before as u64 + 1, &offsets)];
        match action {
            0 => commands.push(delete(name, u64::from(u32::MAX), true)),
            1 | 2 => commands.push(commands[0].clone()),
            3 => {
                newest += 1;
                commands.push(write(&format!("application-{newest}"), &[event(1, &[])]));
            }
            _ => {}
        }
        unflushed.apply(commands.clone()).await;
        harness.apply(commands).await;
        match action {
            0 => harness.purge_rows().await,
            4 => harness.flush().await,
            5 => harness.restart().await,
            _ => {}
        }
    }
    for _before_and_after_a_checkpoint in 0..2 {
        for (name, entries) in names.into_iter().zip(&imported) {
            for offset in (-22..entries[entries.len() - 1].0 + 2).chain([i64::MIN, i64::MAX]) {
                let expected = entries.iter().rfind(|entry| entry.0 <= offset).map_or(0, |entry| entry.1);
                assert_eq!(position(&harness, name, offset).await, expected, "{offset} of {name}");
            }
        }
        assert_eq!(harness.store().sources(), unflushed.store().sources());
        assert!(harness.store().sources().iter().all(|state| state.disorder_from.is_none()));
        assert_eq!(harness.store().digest().await, unflushed.store().digest().await, "flushes only group the offsets");
        harness.move_by_checkpoint(0).await;
    }
    assert!(rows(&unflushed).len() > 2, "a source has several rows");
}

#[tokio::test]
async fn late_offset_is_a_lasting_disorder_and_a_retry_is_none() {
    let mut harness = Harness::new(Backend::memory(), uncached()).await;
    let disorder = |harness: &Harness| harness.store().sources()[0].disorder_from;
    harness.apply(vec![import("s", "a", 1, &[10, 20]), import("s", "b", 1, &[30])]).await;
    harness.flush().await;
    harness.apply(vec![import("s", "a", 1, &[10, 20, 40])]).await;
    assert_eq!((disorder(&harness), position(&harness, "s", 39).await, position(&harness, "s", 40).await), (None, 3, 4));
    mark(&mut harness, "s", SourceMark::CopiedTo(50)).await;
    mark(&mut harness, "s", SourceMark::CopiedTo(5)).await;
    harness.apply(vec![import("s", "c", 1, &[50])]).await;
    assert_eq!(disorder(&harness), Some(50), "it was reported as copied");
    harness.apply(vec![import("s", "d", 1, &[60, 25, 70])]).await;
    mark(&mut harness, "s", SourceMark::DisorderFrom(26)).await;
    harness.flush().await;
    harness.restart().await;
    assert_eq!((disorder(&harness), position(&harness, "s", 24).await), (Some(25), 2));
    harness.check().await;
}

#[tokio::test]
async fn sources_and_pins_are_bounded_and_a_late_pin_undoes_nothing() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    let pin = |offset, to, old: Option<u64>| SourceMark::Pin { offset, position: Position(to), replaces: old.map(Position) };
    for offset in (0..).take(SOURCE_PINS_MAX) {
        assert_eq!(mark(&mut harness, "0", pin(offset, 1, None)).await, RecordReply::Stored);
    }
    for (sent, reply) in [
        (pin(-1, 1, None), RecordReply::Full),
        (pin(0, 2, Some(1)), RecordReply::Stored),
        (pin(0, 2, Some(1)), RecordReply::Stored),
        (pin(0, 1, None), RecordReply::Changed),
    ] {
        assert_eq!(mark(&mut harness, "0", sent).await, reply, "{sent:?}");
    }
    for name in 0..SOURCES_MAX {
        assert_eq!(mark(&mut harness, &name.to_string(), SourceMark::CopiedTo(0)).await, RecordReply::Stored);
    }
    assert_eq!(mark(&mut harness, "new", SourceMark::CopiedTo(0)).await, RecordReply::Full);
    let replies = harness.apply(vec![import("new", "a", 1, &[1])]).await;
    assert!(matches!(&replies[0], Reply::Write(written) if written.check.is_some()), "{replies:?}");
    assert_eq!(harness.store().head(&id("a")).await, Ok(None), "no event is stored without its offset");
}

#[tokio::test]
async fn consecutive_offsets_form_one_run_and_its_row_is_unchanged() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    harness.apply(vec![import("s", "a", 1, &Vec::from_iter(1..=900)), import("s", "b", 1, &[901, 905, 905])]).await;
    harness.flush().await;
    let rows = Vec::from_iter(rows(&harness).into_iter().map(|(key, value)| vec![key, value]));
    assert_eq!((rows.len(), rows[0][1].len()), (1, 12));
    compare(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/source-offsets-v1.txt"), &rows);
}
