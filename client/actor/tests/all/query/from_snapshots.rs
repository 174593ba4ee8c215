//! Queries that return snapshots instead of the events that they cover.

use std::collections::BTreeMap;

use cairn_actor::query::{SnapshotOrEvent, SnapshotsAndEvents};
use cairn_client::{Payload, Write, WriterId};

use super::*;

const ALL: RangeInclusive<u16> = 0..=1023;

/// Formats an event as "a-3" and a snapshot as "a..3".
fn label(item: SnapshotOrEvent) -> String {
    match item {
        SnapshotOrEvent::Snapshot(snapshot) => format!("{}..{}", snapshot.info.persistence_id, snapshot.info.sequence_number),
        SnapshotOrEvent::Event(envelope) => text(&envelope),
    }
}

async fn next(stream: &mut SnapshotsAndEvents, count: usize) -> Vec<String> {
    tokio::time::timeout(WAIT_MAX, stream.take(count).map_ok(label).try_collect())
        .await
        .expect("the items arrive in time")
        .expect("is read")
}

async fn all(stream: Result<SnapshotsAndEvents, Error>) -> Vec<String> {
    next(&mut stream.expect("the query starts"), usize::MAX).await
}

impl Fixture {
    /// Creates a journal with events, a snapshot and a deleted prefix.
    async fn retained(&self, name: &str, events: u32, snapshot: u64, deleted_to: u64) {
        self.persist_numbered(name, 1..=events).await;
        self.save_snapshot(name, snapshot).await;
        self.delete(name, deleted_to).await;
    }
}

#[tokio::test(start_paused = true)]
async fn journal_starts_from_its_newest_snapshot_within_the_range() {
    for fixture in fixtures().await {
        fixture.retained("a", 6, 2, 0).await;
        fixture.save_snapshot("a", 0).await;
        fixture.save_snapshot("a", 4).await;
        let cases: [(u64, u64, &[&str]); 7] = [
            (0, 6, &["a..4", "a-5", "a-6"]),
            (4, 4, &["a..4"]),
            (1, 3, &["a..2", "a-3"]),
            (5, 6, &["a-5", "a-6"]),
            (0, 1, &["a-1"]),
            (0, 0, &[]),
            (4, 2, &[]),
        ];
        for (from, to, expected) in cases {
            assert_eq!(
                all(fixture.read.current_events_by_persistence_id_from_snapshot(&id("a"), from..=to).await).await,
                expected
            );
            assert_eq!(all(fixture.read.events_by_persistence_id_from_snapshot(&id("a"), from..=to).await).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reader_overtaken_by_retention_gets_the_newer_snapshot_then_later_events() {
    for deleted_to in [3, 5] {
        for fixture in fixtures().await {
            fixture.retained("a", 6, 2, 0).await;
            let mut streams = [
                fixture.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=u64::MAX).await.expect("the query starts"),
                fixture.read.events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("the query starts"),
            ];
            for stream in &mut streams {
                assert_eq!(next(stream, 1).await, ["a..2"]);
            }
            fixture.save_snapshot("a", 5).await;
            fixture.delete("a", deleted_to).await;
            for stream in &mut streams {
                assert_eq!(next(stream, 2).await, ["a..5", "a-6"]);
                assert_quiet(stream).await;
            }
            fixture.persist_numbered("a", 7..=7).await;
            fixture.save_snapshot("a", 7).await;
            for stream in &mut streams {
                assert_eq!(next(stream, 1).await, ["a-7"]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slice_query_starts_from_the_snapshots_of_its_journals_even_without_events() {
    for fixture in fixtures().await {
        fixture.retained("t|a", 3, 2, 0).await;
        fixture.retained("t|b", 2, 2, 2).await;
        fixture.persist_numbered("t|c", 1..=1).await;
        fixture.retained("tt|a", 1, 1, 0).await;
        fixture.retained("bare", 1, 1, 0).await;
        fixture.save_snapshot("t|view", 3).await;
        let asked = async |entity_type, slices| {
            all(fixture.read.current_events_by_slices_from_snapshots(entity_type, slices, &Offset::START).await).await
        };
        let mut of_type = asked(Some("t"), ALL).await;
        of_type[2..].sort();
        assert_eq!(of_type, ["t|a..2", "t|b..2", "t|a-3", "t|c-1"]);
        assert_eq!(asked(Some(""), ALL).await, ["bare..1"]);
        let slice = ReadJournal::slice_of(&id("t|b"));
        assert_eq!(asked(None, slice..=slice).await, ["t|b..2"]);
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_returned_only_if_it_covers_unseen_events() {
    for fixture in fixtures().await {
        fixture.retained("a", 4, 2, 0).await;
        let events = take(&mut fixture.read.current_all_events(&Offset::START).await.expect("the query starts"), 4).await;
        let expected: [&[&str]; 4] = [&["a..2", "a-3", "a-4"], &["a-3", "a-4"], &["a-4"], &[]];
        for (event, expected) in events.iter().zip(expected) {
            assert_eq!(all(fixture.read.current_events_by_slices_from_snapshots(None, ALL, &event.offset).await).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reader_that_resumes_at_any_point_reaches_the_end_of_every_journal_without_gaps() {
    for fixture in fixtures().await {
        let names: Vec<_> = (0..12).map(|index| format!("{index}-journal")).collect();
        for (index, name) in (0..).zip(&names) {
            fixture.retained(name, 3, index % 4, (index % 4).min(index / 3)).await;
        }
        for stops_after in 0..30 {
            let (mut offset, mut reached) = (Offset::START, BTreeMap::new());
            for count in [stops_after, usize::MAX] {
                let mut stream = fixture
                    .read
                    .current_events_by_slices_from_snapshots(None, ALL, &offset)
                    .await
                    .expect("the query starts")
                    .take(count);
                while let Some(item) = stream.try_next().await.expect("is read") {
                    match item {
                        SnapshotOrEvent::Snapshot(snapshot) => {
                            let number = snapshot.info.sequence_number.0;
                            assert!(reached.insert(snapshot.info.persistence_id, number) <= Some(number));
                        }
                        SnapshotOrEvent::Event(event) => {
                            let number = event.sequence_number.0;
                            assert_eq!(reached.insert(event.persistence_id, number).unwrap_or(0), number - 1);
                            offset = event.offset;
                        }
                    }
                }
            }
            assert_eq!(reached, names.iter().map(|name| (id(name), 3)).collect());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_whose_unread_last_events_are_deleted_ends_with_their_snapshot() {
    for fixture in fixtures().await {
        fixture.retained("a", 6, 2, 0).await;
        let current = fixture.read.current_events_by_persistence_id_from_snapshot(&id("a"), 0..=NO_BOUND).await;
        let bounded = fixture.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=8).await;
        let mut slices = fixture.read.current_events_by_slices_from_snapshots(None, ALL, &Offset::START).await;
        assert_eq!(next(slices.as_mut().expect("the query starts"), 1).await, ["a..2"]);
        fixture.retained("a", 2, 8, 8).await;
        assert_eq!(all(current).await, ["a..2", "a..8"]);
        assert_eq!(all(bounded).await, ["a..2", "a..8"]);
        assert_eq!(all(slices).await.last().expect("an item exists"), "a..8");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_covers_the_deleted_part_of_a_gap() {
    for fixture in fixtures().await {
        fixture.retained("a", 2, 2, 0).await;
        let stream = fixture.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=7).await;
        fixture.retained("a", 3, 5, 5).await;
        let (writer, event) = (WriterId::new("foreign").expect("a valid id"), NewEvent::from("a-7").numbered(SequenceNumber(7)));
        let write = Write { persistence_id: id("a"), writer, epoch: None, after: None, atomic_writes: vec![vec![event]] };
        fixture.cairn.write(&write).await.expect("a response arrives").all_stored().expect("is stored");
        assert_eq!(all(stream).await, ["a..2", "a..5", "a-7"]);
    }
}

#[tokio::test(start_paused = true)]
async fn read_canceled_during_a_snapshot_load_gets_the_snapshot_when_resumed() {
    let cluster = MemoryCairn::new();
    let fixture = Fixture::of(cluster.client());
    fixture.retained("a", 2, 2, 0).await;
    let mut stream = fixture.read.events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("the query starts");
    cluster.break_streams_after(Some(0));
    assert!(tokio::time::timeout(QUIET_PERIOD, stream.next()).await.is_err());
    cluster.break_streams_after(None);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(next(&mut stream, 1).await, ["a..2"]);
}

#[tokio::test(start_paused = true)]
async fn read_canceled_during_the_deletion_check_reaches_the_end_when_resumed() {
    let cluster = MemoryCairn::new();
    let fixture = Fixture::of(cluster.client());
    fixture.retained("a", 2, 2, 0).await;
    let mut stream = fixture.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=2).await.expect("the query starts");
    assert_eq!(next(&mut stream, 1).await, ["a..2"]);
    cluster.depose();
    assert_quiet(&mut stream).await;
    cluster.lead(0);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(next(&mut stream, 1).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn last_offset_of_a_current_query_skips_events_covered_by_snapshots() {
    for fixture in fixtures().await {
        let names = ids_on_one_shard(2);
        fixture.persist_numbered(&names[0], 1..=1).await;
        fixture.retained(&names[1], 20, 20, 0).await;
        let given =
            fixture.read.current_events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("the query starts");
        let given: Vec<_> = given.try_collect().await.expect("is read");
        let [SnapshotOrEvent::Snapshot(_), SnapshotOrEvent::Event(last)] = &given[..] else { panic!("{given:?}") };
        assert_eq!(all(fixture.read.current_events_by_slices_from_snapshots(None, ALL, &last.offset).await).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn view_snapshot_under_a_journals_id_covers_none_of_its_events() {
    for fixture in fixtures().await {
        for (number, source) in [(3, "a"), (9, "b")] {
            let source = Payload { manifest: "cairn.view-of.v1".to_owned(), bytes: source.into(), ..Payload::default() };
            let snapshot =
                NewSnapshot { sequence_number: SequenceNumber(number), metadata: Some(source), ..NewSnapshot::default() };
            fixture.cairn.journal("a").expect("a valid id").save_snapshot(snapshot).await.expect("is saved");
        }
        fixture.retained("a", 4, 1, 0).await;
        let of_journal = fixture.read.current_events_by_persistence_id_from_snapshot(&id("a"), 0..=NO_BOUND).await;
        assert_eq!(all(of_journal).await, ["a..1", "a-2", "a-3", "a-4"]);
        let after =
            async |offset: &Offset| all(fixture.read.current_events_by_slices_from_snapshots(None, ALL, offset).await).await;
        assert_eq!(after(&Offset::START).await, ["a..1", "a-2", "a-3", "a-4"]);
        let events = take(&mut fixture.read.current_all_events(&Offset::START).await.expect("the query starts"), 2).await;
        assert_eq!(after(&events[1].offset).await, ["a-3", "a-4"]);
    }
}
