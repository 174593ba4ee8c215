//! Tests of replaced and skipped events that random histories do not reach.

use std::time::Duration;

use cairn_machine::{Command, Event, Position, Reply, SequenceNumber, WriteOutcome};
use tokio::time::timeout;

use super::fixture::compare;
use super::harness::{Backend, Harness, delete, event, id, replay_from, small, uncached, write};
use super::purge::{SECRET, dir, files_below, purge, secret};
use crate::engine::{CompactionOutcome, Scan};
use crate::keys::Family;
use crate::store::{PositionsRead, Replay};

/// Tags stay, so they have no secret.
fn untagged_secret(number: u64, size: usize) -> Event {
    Event { tags: vec!["red".to_owned()], ..secret(number, size) }
}

async fn repair(harness: &mut Harness, number: u64, payload: Option<&str>, is_skipped: bool) {
    harness.apply(vec![harness.repair("a", number, payload, is_skipped).expect("the event exists")]).await;
}

#[tokio::test]
async fn purge_erases_originals_earlier_replacements_and_those_of_deleted_events() {
    for size in [1, 200] {
        let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
        harness.append("a", 1).await;
        harness.write("a", &[untagged_secret(2, size), event(3, &[]), untagged_secret(5, size)]).await;
        for number in [1, 3] {
            repair(&mut harness, number, Some(&SECRET.repeat(size)), false).await;
        }
        harness.flush().await;
        for number in [2, 3, 5] {
            repair(&mut harness, number, Some("clean"), number == 5).await;
        }
        harness.apply(vec![delete("a", 1, true)]).await;
        let before = (harness.store().digest().await, harness.store().state_hash());
        assert!(files_below(dir(&harness)) > 0);
        purge(&harness).await;
        assert_eq!(files_below(dir(&harness)), 0);
        assert_eq!((harness.store().digest().await, harness.store().state_hash()), before);
        harness.move_by_checkpoint(0).await;
        harness.check().await;
        assert_eq!(harness.store().digest().await, before.0);
    }
}

/// The harness compares each reply with that of a model that erases nothing.
#[tokio::test]
async fn only_the_original_is_a_retry_whether_or_not_it_is_purged() {
    let mut harness = Harness::new(Backend::memory(), uncached()).await;
    let original = [event(1, &["red"]), event(2, &[])];
    let first = harness.write("a", &original).await;
    harness.append("a", 1).await;
    repair(&mut harness, 2, Some("new"), false).await;
    let blank = Event { sequence_number: SequenceNumber(2), ..Event::default() };
    let mut new = blank.clone();
    new.payload.bytes = "new".into();
    let outcome = |replies: &[Reply]| match &replies[0] {
        Reply::Write(written) => written.outcomes[0].clone(),
        other => panic!("{other:?}"),
    };
    for _in_memory_and_purged in 0..2 {
        assert_eq!(outcome(&harness.write("a", &original).await), outcome(&first));
        for other in [&blank, &new] {
            let replies = harness.write("a", &[original[0].clone(), other.clone()]).await;
            assert!(matches!(outcome(&replies), WriteOutcome::Refused(_)));
        }
        harness.purge_rows().await;
    }
    let (_, stored) = harness.store().read_write(&id("a"), SequenceNumber(2)).await.expect("reads");
    assert_eq!(stored.expect("is stored").write.atomic_write().events().last(), Some(Ok(blank)));
    harness.check().await;
}

#[tokio::test]
async fn retry_in_the_entry_of_the_first_repair_needs_no_unplanned_read() {
    let mut harness = Harness::new(Backend::memory(), uncached()).await;
    harness.append("a", 3).await;
    harness.flush().await;
    let commands: Vec<Command> = vec![harness.repair("a", 2, None, true).expect("exists"), write("a", &[event(1, &[])])];
    harness.apply(commands).await;
    harness.check().await;
}

#[tokio::test]
async fn cut_page_announces_the_next_visible_event_which_then_arrives_even_if_it_is_skipped() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    harness.append("a", 1).await;
    harness.write("a", &Vec::from_iter((2..=6).map(|number| event(number, &[])))).await;
    for number in [2, 4, 6] {
        repair(&mut harness, number, None, true).await;
    }
    for _in_memory_and_in_the_engine in 0..2 {
        let store = harness.store();
        for (events_max, cut_at) in [(1, None), (2, Some(Position(5))), (3, None)] {
            let page = store.read_events(&id("a"), Replay { events_max, ..replay_from(1) }).await.expect("reads");
            assert_eq!(page.cut_at, cut_at, "after {events_max}");
            let page = store.read_positions(PositionsRead { events_max, ..PositionsRead::ALL }).await.expect("reads");
            assert_eq!(page.is_cut.then_some(page.next), cut_at, "after {events_max}");
        }
        for (continues_write, expected) in [(false, &[5][..]), (true, &[4, 5])] {
            let page = store.read_events(&id("a"), Replay { continues_write, ..replay_from(4) }).await.expect("reads");
            assert_eq!(Vec::from_iter(page.events.iter().map(|stored| stored.position.0)), expected);
            let page = store.read_positions(PositionsRead { from: Position(4), continues_write, ..PositionsRead::ALL }).await;
            assert_eq!(Vec::from_iter(page.expect("reads").events.iter().map(|found| found.event.position.0)), expected);
        }
        harness.flush().await;
    }
}

#[tokio::test(start_paused = true)]
async fn original_stays_while_a_read_from_before_its_repair_is_running() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    harness.append("a", 1).await;
    let earlier = harness.store().inner.readers.enter();
    repair(&mut harness, 1, Some("new"), false).await;
    let mut purging = std::pin::pin!(harness.store().purge_rows());
    assert!(timeout(Duration::from_secs(1), &mut purging).await.is_err());
    drop(earlier);
    assert_eq!(purging.await, Ok(CompactionOutcome::Done));
}

#[tokio::test]
async fn rows_of_repairs_and_audit_entries_are_unchanged() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    harness.append("a", 2).await;
    repair(&mut harness, 2, Some("new"), true).await;
    harness.flush().await;
    let (from, to) = (Family::Repair.start(), Family::Audit.end());
    let rows = harness.store().inner.keyspace().scan(Scan::ascending(&from, &to, usize::MAX, usize::MAX)).expect("scans");
    assert_eq!(rows.len(), 2);
    compare(
        concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/repairs-v1.txt"),
        &Vec::from_iter(rows.into_iter().map(|(key, value)| vec![key, value])),
    );
}
