//! Reads by time against the model, with imported times in any order.

use cairn_machine::{AtomicWrite, Bodies, Command, Origin, Timestamp, View, Write};

use super::*;
use crate::store::PositionsRead;
use crate::store::tests::harness::{Backend, Harness, event, id, positions_all, small, writer};

/// Imports one event for each time, 100 to an atomic write.
async fn import(harness: &mut Harness, times: impl Iterator<Item = i64>) {
    for times in Vec::from_iter(times).chunks(100) {
        let first = harness.model.highest(&id("a")).0 + 1;
        let events = Vec::from_iter((first..).take(times.len()).map(|number| event(number, &["t"])));
        let origin =
            |time: &i64| Origin { timestamp: Some(Timestamp(*time)), writer: Some(writer(&format!("old-{}", time % 3))) };
        let atomic_write = AtomicWrite::with_origins(&events, &Vec::from_iter(times.iter().map(origin)), &mut Bodies::default());
        let atomic_writes = [atomic_write.expect("is valid")].into();
        harness
            .apply(vec![Command::Write(Write {
                persistence_id: id("a"),
                writer: writer("w"),
                epoch: None,
                after: None,
                atomic_writes,
                marks: None,
            })])
            .await;
    }
}

fn range(since: i64, until: i64) -> TimeRange {
    TimeRange { since: Timestamp(since), until: Timestamp(until) }
}

async fn check_reads(harness: &Harness) {
    let all = harness.model.events_from_position(Position(0), usize::MAX).expect("decodes");
    for times in [range(0, 5), range(1_020, 1_030), range(3_500, i64::MAX), range(7, 7), range(9_000, 9_999), TimeRange::ALL] {
        let expected = Vec::from_iter(all.iter().filter(|(_, stored)| times.contains(stored.timestamp)).cloned());
        for tag in [None, Some("t")] {
            let found = positions_all(harness.store(), tag, PositionsRead { times, events_max: 700, ..PositionsRead::ALL }).await;
            assert!(found == expected, "{times:?} with tag {tag:?}: {} events, not {}", found.len(), expected.len());
        }
    }
}

fn start_for(harness: &Harness, since: i64) -> u64 {
    harness.store().skip_to_times(Position(1), range(since, i64::MAX)).0
}

#[tokio::test]
async fn reads_are_exact_for_times_in_any_order_through_flushes_restarts_and_checkpoints() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    import(&mut harness, (1..=4_200).map(|number| if number % 1_500 == 0 { 7 } else { number })).await;
    check_reads(&harness).await;
    harness.flush().await;
    import(&mut harness, (0..1_500).rev()).await;
    check_reads(&harness).await;
    harness.restart().await;
    check_reads(&harness).await;
    harness.move_by_checkpoint(3).await;
    check_reads(&harness).await;
}

#[tokio::test]
async fn read_starts_in_the_zone_of_its_first_event() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    import(&mut harness, 1..=5_000).await;
    for _ in 0..2 {
        assert_eq!([start_for(&harness, 1), start_for(&harness, 4_500), start_for(&harness, 5_001)], [1, 4_096, 5_001]);
        assert_eq!(harness.store().skip_back_to_times(Position(5_000), range(0, 1_500)), Position(2_047));
        harness.flush().await;
        harness.restart().await;
    }
}

#[tokio::test]
async fn store_without_an_index_is_read_exactly_and_gets_one() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    import(&mut harness, 1..=5_000).await;
    harness.flush().await;
    harness.lose_row(Family::Time, 0);
    harness.restart().await;
    check_reads(&harness).await;
    while start_for(&harness, 4_500) != 4_096 {
        tokio::time::sleep(BACKFILL_PAUSE).await;
    }
    import(&mut harness, 1..=10).await;
    harness.flush().await;
    let end = harness.model.shard().next_position;
    assert_eq!(TimeIndex::read(&*harness.store().inner.keyspace(), end).expect("is read").unknown, 0);
    check_reads(&harness).await;
}
