//! Snapshots in the place of the events that they cover.

use std::collections::BTreeMap;

use cairn_actor::query::{SnapshotOrEvent, SnapshotsAndEvents};
use cairn_client::{Payload, Write, WriterId};

use super::*;

const ALL: RangeInclusive<u16> = 0..=1023;

/// "a-3" is an event, "a..3" a snapshot.
fn told(item: SnapshotOrEvent) -> String {
    match item {
        SnapshotOrEvent::Snapshot(snapshot) => format!("{}..{}", snapshot.info.persistence_id, snapshot.info.sequence_number),
        SnapshotOrEvent::Event(envelope) => text(&envelope),
    }
}

async fn next(stream: &mut SnapshotsAndEvents, count: usize) -> Vec<String> {
    tokio::time::timeout(WAIT_MAX, stream.take(count).map_ok(told).try_collect()).await.expect("they come").expect("is read")
}

async fn all(stream: Result<SnapshotsAndEvents, Error>) -> Vec<String> {
    next(&mut stream.expect("begins"), usize::MAX).await
}

impl World {
    /// A journal with so many events, a snapshot, and what is deleted behind it.
    async fn retained(&self, name: &str, events: u32, snapshot: u64, deleted_to: u64) {
        self.persist_numbered(name, 1..=events).await;
        self.save_snapshot(name, snapshot).await;
        self.delete(name, deleted_to).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_journal_starts_from_its_newest_snapshot_within_the_numbers() {
    for world in worlds().await {
        world.retained("a", 6, 2, 0).await;
        world.save_snapshot("a", 0).await;
        world.save_snapshot("a", 4).await;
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
            assert_eq!(all(world.read.current_events_by_persistence_id_from_snapshot(&id("a"), from..=to).await).await, expected);
            assert_eq!(all(world.read.events_by_persistence_id_from_snapshot(&id("a"), from..=to).await).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_retention_overtakes_is_given_the_newer_snapshot_and_then_what_comes() {
    for deleted_to in [3, 5] {
        for world in worlds().await {
            world.retained("a", 6, 2, 0).await;
            let mut streams = [
                world.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=u64::MAX).await.expect("begins"),
                world.read.events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("begins"),
            ];
            for stream in &mut streams {
                assert_eq!(next(stream, 1).await, ["a..2"]);
            }
            world.save_snapshot("a", 5).await;
            world.delete("a", deleted_to).await;
            for stream in &mut streams {
                assert_eq!(next(stream, 2).await, ["a..5", "a-6"]);
                assert_silent(stream).await;
            }
            world.persist_numbered("a", 7..=7).await;
            world.save_snapshot("a", 7).await;
            for stream in &mut streams {
                assert_eq!(next(stream, 1).await, ["a-7"]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slices_start_from_the_snapshots_of_their_own_journals_also_where_no_event_is_left() {
    for world in worlds().await {
        world.retained("t|a", 3, 2, 0).await;
        world.retained("t|b", 2, 2, 2).await;
        world.persist_numbered("t|c", 1..=1).await;
        world.retained("tt|a", 1, 1, 0).await;
        world.retained("bare", 1, 1, 0).await;
        world.save_snapshot("t|view", 3).await;
        let asked = async |entity_type, slices| {
            all(world.read.current_events_by_slices_from_snapshots(entity_type, slices, &Offset::START).await).await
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
async fn a_snapshot_comes_only_to_a_reader_that_has_not_seen_all_that_it_covers() {
    for world in worlds().await {
        world.retained("a", 4, 2, 0).await;
        let events = take(&mut world.read.current_all_events(&Offset::START).await.expect("begins"), 4).await;
        let expected: [&[&str]; 4] = [&["a..2", "a-3", "a-4"], &["a-3", "a-4"], &["a-4"], &[]];
        for (event, expected) in events.iter().zip(expected) {
            assert_eq!(all(world.read.current_events_by_slices_from_snapshots(None, ALL, &event.offset).await).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_stops_anywhere_and_goes_on_after_its_offset_comes_to_the_end_of_every_journal_without_a_gap() {
    for world in worlds().await {
        let names: Vec<_> = (0..12).map(|index| format!("{index}-journal")).collect();
        for (index, name) in (0..).zip(&names) {
            world.retained(name, 3, index % 4, (index % 4).min(index / 3)).await;
        }
        for stops_after in 0..30 {
            let (mut offset, mut reached) = (Offset::START, BTreeMap::new());
            for count in [stops_after, usize::MAX] {
                let mut stream =
                    world.read.current_events_by_slices_from_snapshots(None, ALL, &offset).await.expect("begins").take(count);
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
async fn a_stream_whose_last_events_are_deleted_before_it_reads_them_ends_with_their_snapshot() {
    for world in worlds().await {
        world.retained("a", 6, 2, 0).await;
        let current = world.read.current_events_by_persistence_id_from_snapshot(&id("a"), 0..=NO_BOUND).await;
        let bounded = world.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=8).await;
        let mut slices = world.read.current_events_by_slices_from_snapshots(None, ALL, &Offset::START).await;
        assert_eq!(next(slices.as_mut().expect("begins"), 1).await, ["a..2"]);
        world.retained("a", 2, 8, 8).await;
        assert_eq!(all(current).await, ["a..2", "a..8"]);
        assert_eq!(all(bounded).await, ["a..2", "a..8"]);
        assert_eq!(all(slices).await.last().expect("something comes"), "a..8");
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_fills_the_part_of_a_gap_that_its_writer_did_not_leave() {
    for world in worlds().await {
        world.retained("a", 2, 2, 0).await;
        let stream = world.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=7).await;
        world.retained("a", 3, 5, 5).await;
        let (writer, event) = (WriterId::new("foreign").expect("a name"), NewEvent::from("a-7").numbered(SequenceNumber(7)));
        let write = Write { persistence_id: id("a"), writer, epoch: None, after: None, atomic_writes: vec![vec![event]] };
        world.cairn.write(&write).await.expect("is answered").all_stored().expect("is stored");
        assert_eq!(all(stream).await, ["a..2", "a..5", "a-7"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_leaves_while_a_snapshot_is_loaded_gets_it_when_it_is_back() {
    let cluster = MemoryCairn::new();
    let world = World::of(cluster.client());
    world.retained("a", 2, 2, 0).await;
    let mut stream = world.read.events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("begins");
    cluster.break_streams_after(Some(0));
    assert!(tokio::time::timeout(SILENCE, stream.next()).await.is_err());
    cluster.break_streams_after(None);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(next(&mut stream, 1).await, ["a..2"]);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_leaves_while_a_journal_is_asked_for_deletions_comes_to_its_end_when_it_is_back() {
    let cluster = MemoryCairn::new();
    let world = World::of(cluster.client());
    world.retained("a", 2, 2, 0).await;
    let mut stream = world.read.events_by_persistence_id_from_snapshot(&id("a"), 0..=2).await.expect("begins");
    assert_eq!(next(&mut stream, 1).await, ["a..2"]);
    cluster.depose();
    assert_silent(&mut stream).await;
    cluster.lead(0);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(next(&mut stream, 1).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_last_offset_of_a_current_query_is_behind_the_events_that_snapshots_cover() {
    for world in worlds().await {
        let names = neighbours(2);
        world.persist_numbered(&names[0], 1..=1).await;
        world.retained(&names[1], 20, 20, 0).await;
        let given = world.read.current_events_by_slices_from_snapshots(None, ALL, &Offset::START).await.expect("begins");
        let given: Vec<_> = given.try_collect().await.expect("is read");
        let [SnapshotOrEvent::Snapshot(_), SnapshotOrEvent::Event(last)] = &given[..] else { panic!("{given:?}") };
        assert_eq!(all(world.read.current_events_by_slices_from_snapshots(None, ALL, &last.offset).await).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_view_under_the_id_of_a_journal_stands_for_none_of_its_events() {
    for world in worlds().await {
        for (number, source) in [(3, "a"), (9, "b")] {
            let source = Payload { manifest: "cairn.view-of.v1".to_owned(), bytes: source.into(), ..Payload::default() };
            let snapshot =
                NewSnapshot { sequence_number: SequenceNumber(number), metadata: Some(source), ..NewSnapshot::default() };
            world.cairn.journal("a").expect("a name").save_snapshot(snapshot).await.expect("is saved");
        }
        world.retained("a", 4, 1, 0).await;
        let of_journal = world.read.current_events_by_persistence_id_from_snapshot(&id("a"), 0..=NO_BOUND).await;
        assert_eq!(all(of_journal).await, ["a..1", "a-2", "a-3", "a-4"]);
        let after =
            async |offset: &Offset| all(world.read.current_events_by_slices_from_snapshots(None, ALL, offset).await).await;
        assert_eq!(after(&Offset::START).await, ["a..1", "a-2", "a-3", "a-4"]);
        let events = take(&mut world.read.current_all_events(&Offset::START).await.expect("begins"), 2).await;
        assert_eq!(after(&events[1].offset).await, ["a-3", "a-4"]);
    }
}
