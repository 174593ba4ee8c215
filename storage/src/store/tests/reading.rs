//! Tests of the read path: corruption detection, pagination and subscriptions.

use bytes::Bytes;
use cairn_machine::{Beginning, Claim, Command, Criteria, Position, SequenceNumber, Slice, SnapshotData, WriterEpoch};

use super::harness::{
    Backend, Harness, beginnings_all, delete, event, id, positions_all, replay_all, replay_from, save, small, write, writer,
};
use crate::engine::Scan;
use crate::keys::Family;
use crate::memory_engine::MemoryDisk;
use crate::store::gc::positions::PositionGc;
use crate::store::{PositionsRead, Replay, StoreError, StoreSettings};

pub(super) fn is_corrupt<T>(outcome: Result<T, StoreError>) -> bool {
    matches!(outcome, Err(StoreError::Corrupt { .. }))
}

#[tokio::test]
async fn missing_chunk_is_corruption_at_any_position() {
    for which in 0..4 {
        let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
        for _ in 0..4 {
            harness.append("a", 5).await;
            harness.flush().await;
        }
        harness.append("a", 5).await;
        harness.lose_row(Family::Chunk, which);
        let store = harness.store();
        assert!(is_corrupt(store.read_events(&id("a"), replay_from(1)).await), "chunk {which}");
        let missing = SequenceNumber(which as u64 * 5 + 3);
        for (from, to) in [(missing, missing), (missing, SequenceNumber::MAX), (SequenceNumber(1), missing)] {
            let outcome = store.read_events(&id("a"), Replay { from, to, ..replay_from(1) }).await;
            assert!(is_corrupt(outcome), "chunk {which} from {from} to {to}");
        }
        let behind = store.read_events(&id("a"), replay_from(missing.0 + 3)).await.expect("the intact part is readable");
        assert_eq!(behind.events.len() as u64, 25 - (missing.0 + 2));
        let read = PositionsRead::ALL;
        assert!(is_corrupt(store.read_positions(read).await));
        assert!(store.statistics().await.corruptions > 0, "corruption is counted");
    }
}

#[tokio::test]
async fn missing_write_straddling_deletion_is_corruption_for_position_reads() {
    for (flushed_later, applied_later) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
        harness.write("a", &[event(1, &[]), event(2, &[]), event(3, &[])]).await;
        harness.flush().await;
        harness.append("a", flushed_later).await;
        harness.apply(vec![delete("a", 2, true)]).await;
        harness.flush().await;
        harness.reclaimed().await;
        harness.append("a", applied_later).await;
        harness.lose_row(Family::Chunk, 0);
        let (keyspace, read) = (harness.store().inner.keyspace(), PositionsRead::ALL);
        let later = format!("{flushed_later} flushed and {applied_later} applied later");
        assert!(is_corrupt(harness.store().read_positions(read).await), "{later}");
        assert!(is_corrupt(PositionGc::default().step(&*keyspace)), "GC does not treat it as deleted: {later}");
        assert!(is_corrupt(harness.store().read_positions(read).await), "{later}");
    }
}

#[tokio::test]
async fn missing_position_record_is_corruption() {
    for which in 0..3 {
        let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
        for _ in 0..3 {
            harness.append("a", 5).await;
            harness.flush().await;
        }
        harness.lose_row(Family::Position, which);
        let read = PositionsRead::ALL;
        assert!(is_corrupt(harness.store().read_positions(read).await), "record {which}");
    }
}

#[tokio::test]
async fn missing_snapshot_chunk_is_corruption_but_replaced_snapshot_is_gone() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.append("a", 1).await;
    harness.apply(vec![save("a", 1, 1, 0, SnapshotData::Inline(Bytes::from_static(b"state")))]).await;
    harness.flush().await;
    let latest = harness.store().latest_snapshot(&id("a"), Criteria::LATEST).await.expect("reads").expect("was saved");
    assert_eq!(harness.store().read_snapshot_chunk(&latest, 0).await.expect("reads"), b"state".as_slice());
    harness.lose_row(Family::SnapshotChunk, 0);
    assert!(is_corrupt(harness.store().read_snapshot_chunk(&latest, 0).await));
    // Replaced by another save at the same number.
    harness.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::from_static(b"newer")))]).await;
    let gone = StoreError::Gone { removed_to: SequenceNumber(0) };
    assert_eq!(harness.store().read_snapshot_chunk(&latest, 0).await, Err(gone.clone()));
    harness.flush().await;
    assert_eq!(harness.store().read_snapshot_chunk(&latest, 0).await, Err(gone));
}

#[tokio::test]
async fn replay_uses_watermarks_of_first_page() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.append("a", 20).await;
    let replay = Replay { events_max: 5, ..replay_from(1) };
    let first = harness.store().read_events(&id("a"), replay).await.expect("reads");
    assert_eq!(first.next, Some(SequenceNumber(6)));
    // A running replay is unaffected by a logical deletion, and excludes later writes.
    harness.apply(vec![delete("a", 15, false)]).await;
    harness.append("a", 5).await;
    let next = Replay { from: SequenceNumber(6), captured: Some(first.watermarks), ..replay };
    let rest = replay_all(harness.store(), &id("a"), next).await;
    let numbers: Vec<u64> = rest.iter().map(|event| event.event.sequence_number.0).collect();
    assert_eq!(numbers, (6..=20).collect::<Vec<_>>());
    // A permanent deletion aborts it, whether or not the events still exist on disk.
    harness.apply(vec![delete("a", 10, true)]).await;
    for _ in 0..2 {
        let outcome = harness.store().read_events(&id("a"), next).await;
        assert_eq!(outcome, Err(StoreError::Gone { removed_to: SequenceNumber(10) }));
        harness.flush().await;
    }
    let behind = Replay { from: SequenceNumber(11), ..next };
    assert_eq!(replay_all(harness.store(), &id("a"), behind).await.len(), 10, "events after the deletion are still readable");
}

#[tokio::test]
async fn deletion_outside_replay_range_does_not_abort_it() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.append("a", 20).await;
    harness.apply(vec![delete("a", 15, false)]).await;
    let captured = Some(harness.store().read_events(&id("a"), replay_from(1)).await.expect("reads").watermarks);
    harness.apply(vec![delete("a", 15, true)]).await;
    assert_eq!(replay_all(harness.store(), &id("a"), Replay { captured, ..replay_from(1) }).await.len(), 5, "they were hidden");
    harness.append("a", 5).await;
    harness.apply(vec![delete("a", 25, true)]).await;
    assert_eq!(replay_all(harness.store(), &id("a"), Replay { captured, ..replay_from(21) }).await, [], "they came later");
}

#[tokio::test]
async fn subscribers_wake_for_their_journal_and_are_removed_on_drop() {
    let mut settings = small(1_000_000);
    settings.subscriptions_max = 2;
    let mut harness = Harness::new(Backend::memory(), settings).await;
    harness.append("a", 3).await;
    let mut subscription = harness.store().subscribe(&id("a")).await.expect("subscribes");
    assert_eq!(subscription.highest(), SequenceNumber(3), "starts at the existing highest number");
    let unknown = harness.store().subscribe(&id("new")).await.expect("a journal can be subscribed to before it exists");
    assert_eq!(unknown.highest(), SequenceNumber(0));
    assert!(matches!(harness.store().subscribe(&id("b")).await, Err(StoreError::TooMany { .. })));
    let twice = harness.store().subscribe(&id("a")).await.expect("a journal counts once");
    let position = harness.store().newest_position();
    let task = tokio::spawn(async move { subscription.wait_above(SequenceNumber(3)).await && subscription.highest().0 == 4 });
    harness.append("b", 1).await;
    harness.append("new", 2).await;
    harness.append("a", 1).await;
    assert!(task.await.expect("no panic"));
    assert_eq!(unknown.highest(), SequenceNumber(2));
    assert_eq!(*position.borrow(), Position(7));
    drop((twice, unknown));
    let kept = [harness.store().subscribe(&id("x")).await, harness.store().subscribe(&id("y")).await];
    assert!(kept.iter().all(Result::is_ok), "the slots were released");
}

#[tokio::test]
async fn large_atomic_writes_are_read_in_parts() {
    for backend in [Backend::memory(), Backend::fjall()] {
        let mut harness = Harness::new(backend, small(10_000)).await;
        let events: Vec<_> = (1..=5_000).map(|number| event(number, &["all"])).collect();
        for part in events.chunks(2_500) {
            harness.write("a", part).await;
        }
        for _ in 0..2 {
            let replay = Replay { events_max: 999, ..replay_from(2) };
            let found = replay_all(harness.store(), &id("a"), replay).await;
            assert_eq!(found.len(), 4_999);
            let mut read = PositionsRead { events_max: 1_000, ..PositionsRead::ALL };
            let mut tagged = 0;
            loop {
                let page = harness.store().read_tag("all", read).await.expect("reads");
                tagged += page.events.len();
                if page.is_at_end {
                    break;
                }
                read.from = page.next;
            }
            assert_eq!(tagged, 5_000);
            harness.flush().await;
        }
    }
}

#[tokio::test]
async fn skipping_a_thousand_deleted_events_takes_few_reads() {
    let disk = MemoryDisk::new();
    let settings = StoreSettings { reclaim_rows_max: 100, ..small(usize::MAX) };
    let mut harness = Harness::new(Backend::Memory(disk.clone()), settings).await;
    harness.append("a", 500).await;
    for number in 1..=250 {
        harness.write("b", &[event(2 * number - 1, &[]), event(2 * number, &[])]).await;
    }
    harness.flush().await;
    harness.apply(vec![delete("a", 500, true), delete("b", 500, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    for include_deleted in [false, true] {
        let before = disk.reads();
        let read = PositionsRead { include_deleted, ..PositionsRead::ALL };
        let page = harness.store().read_positions(read).await.expect("reads");
        assert_eq!((page.events.len(), page.is_at_end), (0, true));
        let reads = disk.reads() - before;
        assert!(reads < 10, "{reads} reads");
    }
}

#[tokio::test]
async fn multi_step_read_spans_engine_and_memory() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    for round in 0..400 {
        // Sequence numbers have gaps, and tag index steps end inside writes.
        let events = [1, 2, 4, 5].map(|number| event(round * 6 + number, if number == 2 { &[] } else { &["most"] }));
        harness.apply(["a", "b", "c"].map(|name| write(name, &events)).into()).await;
        if round == 199 {
            harness.flush().await;
        }
    }
    harness.apply(vec![delete("b", 602, true)]).await;
    let all = harness.model.events_from_position(Position(1), usize::MAX).expect("decodes");
    let tagged: Vec<_> = all.iter().filter(|(_, stored)| !stored.event.tags.is_empty()).cloned().collect();
    for events_max in [511, 512, 513, usize::MAX] {
        let read = PositionsRead { events_max, ..PositionsRead::ALL };
        assert_eq!(positions_all(harness.store(), None, read).await, all);
        assert_eq!(positions_all(harness.store(), Some("most"), read).await, tagged);
    }
}

#[tokio::test]
async fn slice_filter_caches_slices_of_other_journals() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(usize::MAX)).await;
    harness.apply((0..200).map(|journal| write(&journal.to_string(), &[event(1, &[])])).collect()).await;
    harness.flush().await;
    let slice = Slice::of(&id("7")).number();
    let read = PositionsRead { slices: Some((slice, slice)), ..PositionsRead::ALL };
    let (first, before) = (positions_all(harness.store(), None, read).await, disk.reads());
    assert_eq!((first.len(), positions_all(harness.store(), None, read).await), (1, first));
    assert!(
        disk.reads() - before <= 3,
        "expected reads of the records, the head and the chunk, got {} reads",
        disk.reads() - before
    );
}

#[tokio::test]
async fn position_page_does_not_pin_other_memory() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.write("a", &[event(1, &["all"]), event(2, &["all"])]).await;
    let read = PositionsRead::ALL;
    for _ in 0..2 {
        for page in [harness.store().read_positions(read).await, harness.store().read_tag("all", read).await] {
            let events = page.expect("reads").events;
            assert_eq!(events.len(), 2);
            for found in events.iter().map(|found| &found.event) {
                assert!(found.event.payload.bytes.is_unique(), "{found:?}");
            }
        }
        harness.flush().await;
    }
}

#[tokio::test]
async fn slice_filter_loads_no_events_of_other_slices() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    harness.write("a", &[event(1, &["all"])]).await;
    harness.write("b", &[event(1, &["all"])]).await;
    harness.flush().await;
    // The second journal's chunk.
    harness.lose_row(Family::Chunk, 1);
    let slice = Slice::of(&id("a")).number();
    let read = PositionsRead { slices: Some((slice, slice)), ..PositionsRead::ALL };
    for page in [harness.store().read_positions(read).await, harness.store().read_tag("all", read).await] {
        let page = page.expect("the missing chunk is not read");
        assert_eq!((page.events.len(), page.events[0].persistence_id.as_str(), page.is_at_end), (1, "a", true));
    }
    assert!(is_corrupt(harness.store().read_positions(PositionsRead::ALL).await));
}

#[tokio::test]
async fn tag_read_within_memtable_needs_no_engine_read() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(1_000_000)).await;
    harness.write("a", &[event(1, &["rare"])]).await;
    harness.flush().await;
    harness.append("a", 2).await;
    let (before, read) = (disk.reads(), PositionsRead { from: Position(2), ..PositionsRead::ALL });
    let page = harness.store().read_tag("rare", read).await.expect("reads");
    assert_eq!((page.events.len(), page.next, page.is_at_end), (0, Position(4), true));
    assert_eq!(disk.reads(), before);
    harness.write("a", &[event(4, &["rare"])]).await;
    assert_eq!(harness.store().read_tag("rare", read).await.expect("reads").events.len(), 1);
}

#[tokio::test]
async fn first_position_is_set_by_first_event_not_claim_and_never_changes() {
    let mut harness = Harness::new(Backend::memory(), small(1_000_000)).await;
    let claim = |name| Command::Claim(Claim { persistence_id: id(name), writer: writer("w"), epoch_read: WriterEpoch(0) });
    harness.apply(vec![claim("late"), claim("never")]).await;
    harness.append("a", 3).await;
    harness.flush().await;
    harness.append("b", 1).await;
    harness.append("a", 1).await;
    // The engine has this journal's head but none of its events.
    harness.append("late", 2).await;
    let begins = |name, position| Beginning { persistence_id: id(name), position: Position(position) };
    let expected = [begins("a", 1), begins("b", 4), begins("late", 6)];
    for is_permanent in [false, true] {
        assert_eq!(beginnings_all(harness.store(), Position(1), 2, usize::MAX).await, expected);
        harness.apply(vec![delete("a", 4, is_permanent), delete("late", 2, is_permanent)]).await;
        assert_eq!(beginnings_all(harness.store(), Position(1), 2, usize::MAX).await, expected);
        harness.flush().await;
        harness.reclaimed().await;
        harness.append("a", 1).await;
        harness.restart().await;
    }
    assert_eq!(beginnings_all(harness.store(), Position(1), 2, usize::MAX).await, expected);
    harness.check().await;
}

#[tokio::test]
async fn beginnings_read_within_memtable_needs_no_engine_read() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(1_000_000)).await;
    harness.append("a", 1).await;
    harness.flush().await;
    harness.append("a", 2).await;
    let before = disk.reads();
    let page = harness.store().read_beginnings(Position(2), 10, usize::MAX).await.expect("reads");
    assert_eq!((page.beginnings.len(), page.next, page.is_at_end), (0, Position(4), true));
    assert_eq!(disk.reads(), before);
}

#[tokio::test]
async fn chunks_pack_small_writes_and_memtable_reads_skip_engine() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk), small(1_000_000)).await;
    harness.append("a", 200).await;
    harness.flush().await;
    let keyspace = harness.store().inner.keyspace();
    let rows = keyspace.scan_keys(Scan::ascending(&Family::Chunk.start(), &Family::Chunk.end(), 99, usize::MAX)).expect("scans");
    assert_eq!(rows.len(), 4, "200 events in chunks of up to 64");
    harness.write("a", &[event(201, &[])]).await;
    harness.lose_row(Family::Chunk, 3);
    let tail = harness.store().read_events(&id("a"), replay_from(201)).await.expect("the tail is in memory");
    assert_eq!(tail.events.len(), 1);
    harness.apply(vec![write("b", &[event(1, &[])])]).await;
}
