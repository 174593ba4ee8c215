//! Tests of what is prefetched for a batch.

use cairn_machine::{Criteria, DeleteSnapshots, Reply, SaveNumber, SnapshotChunk, SnapshotData, Timestamp, WriteOutcome};
use uuid::Uuid;

use super::*;
use crate::memory_engine::MemoryDisk;
use crate::store::tests::harness::{Backend, Harness, event, id, save, small, uncached, write, writer};

/// A save with near-maximum metadata.
fn large_save(number: u64) -> Command {
    let data = SnapshotData::Inline(Bytes::from_static(b"state"));
    let Command::SaveSnapshot(mut save) = save("a", number, u128::from(number), number - 1, data) else {
        unreachable!("it is a save")
    };
    let manifest = "m".repeat(100);
    save.metadata = Some(Payload { serializer_id: 1, manifest, bytes: Bytes::from(vec![7; 60_000]) });
    save.writer = writer("w");
    Command::SaveSnapshot(save)
}

fn delete_all() -> Command {
    Command::DeleteSnapshots(DeleteSnapshots {
        persistence_id: id("a"),
        criteria: Criteria::LATEST,
        saves_read: None,
        writer: writer("w"),
        epoch: None,
    })
}

fn delete(from: u64, to: u64) -> Command {
    let Command::DeleteSnapshots(mut delete) = delete_all() else { unreachable!("it is a deletion") };
    (delete.criteria.sequence_number_min, delete.criteria.sequence_number_max) = (SequenceNumber(from), SequenceNumber(to));
    Command::DeleteSnapshots(delete)
}

/// Runs one prefetch round for a batch.
fn load(harness: &Harness, batch: &Batch) -> Result<Loaded, StoreError> {
    let inner = &harness.store().inner;
    let plan = plan(&inner.state(), &Loaded::default(), batch, Vec::new());
    Loaded::default().load(&*inner.keyspace(), plan, &inner.lookups)
}

#[tokio::test]
async fn snapshot_payloads_are_not_loaded_and_decisions_are_unchanged() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    for number in 1..=20 {
        harness.apply(vec![large_save(number)]).await;
        if number == 15 {
            harness.flush().await;
        }
    }
    // Overwrite one snapshot that is in the engine and one that is in memory.
    for number in [3, 18] {
        let Command::SaveSnapshot(mut again) = large_save(number) else { unreachable!("it is a save") };
        (again.save_id, again.saves_read) = (SaveId(Uuid::from_u128(1000 + u128::from(number))), SaveNumber(20));
        harness.apply(vec![Command::SaveSnapshot(again)]).await;
    }
    let batch = Batch { moment: Timestamp(1), commands: vec![delete_all()] };
    let loaded = load(&harness, &batch).expect("loads");
    let snapshots: Vec<_> = loaded.snapshots.values().flat_map(|(_, snapshots)| snapshots.values()).collect();
    assert_eq!(snapshots.len(), 20);
    for record in snapshots {
        assert_eq!((&record.payload, &record.metadata, &record.writer), (&Payload::default(), &None, &WriterId::default()));
    }
    // The model sees whole records, and the state hash covers every change.
    harness.apply(vec![delete_all()]).await;
    harness.check().await;
}

#[tokio::test]
async fn stored_body_is_loaded_only_if_its_length_matches() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    let large = |number| {
        let mut event = event(number, &[]);
        event.payload.bytes = Bytes::from(vec![7; 100_000]);
        write("a", &[event])
    };
    for number in 1..=10 {
        harness.apply(vec![large(number)]).await;
    }
    harness.flush().await;
    let small_ones = (1..=9).map(|number| write("a", &[event(number, &[])]));
    // Write 3 is sent with both lengths, and the large one is recognized as a retry.
    let commands: Vec<Command> = small_ones.chain([large(3)]).collect();
    let batch = Batch { moment: Timestamp(1), commands };
    let loaded = load(&harness, &batch).expect("loads");
    let bodies: Vec<usize> = loaded.writes.values().flatten().map(|write| write.body.len()).collect();
    assert_eq!((bodies.len(), bodies.iter().filter(|bytes| **bytes > 0).count()), (10, 1), "{bodies:?}");
    let replies = harness.apply(batch.commands).await;
    let Some(Reply::Write(reply)) = replies.last() else { unreachable!("it is a write") };
    assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }]), "{reply:?}");
    harness.check().await;
}

#[tokio::test]
async fn retried_writes_read_each_chunk_once() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(64 << 20)).await;
    harness.append("a", 2 * chunk::EVENTS_MAX as u64).await;
    harness.flush().await;
    let reads = disk.reads();
    harness.apply((1..=2 * chunk::EVENTS_MAX as u64).map(|number| write("a", &[event(number, &[])])).collect()).await;
    assert_eq!(disk.reads() - reads, 2);
    harness.check().await;
}

#[tokio::test]
async fn writes_into_gap_read_following_chunk_once() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(64 << 20)).await;
    harness.write("a", &[event(1_000, &[])]).await;
    harness.flush().await;
    let reads = disk.reads();
    harness.apply((1..=100).map(|number| write("a", &[event(number, &[])])).collect()).await;
    assert_eq!(disk.reads() - reads, 1);
    harness.check().await;
}

#[tokio::test]
async fn deletion_scans_few_snapshots_once_and_many_to_the_end() {
    for (count, scans) in [(3, 1), (100, 2)] {
        let disk = MemoryDisk::new();
        let mut harness = Harness::new(Backend::Memory(disk.clone()), small(64 << 20)).await;
        harness.apply((1..=count).map(large_save).collect()).await;
        harness.flush().await;
        let reads = disk.reads();
        harness.apply(vec![delete_all()]).await;
        assert_eq!(disk.reads() - reads, scans);
        harness.check().await;
    }
}

#[tokio::test]
async fn save_loads_no_other_snapshots() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    for number in 1..=40 {
        harness.apply(vec![large_save(number)]).await;
    }
    harness.flush().await;
    let batch = Batch { moment: Timestamp(1), commands: vec![large_save(41)] };
    let plan = plan(&harness.store().inner.state(), &Loaded::default(), &batch, Vec::new());
    let (journal, save_id) = (JournalId(1), SaveId(Uuid::from_u128(41)));
    let wanted = [Lookup::Snapshot(journal, SequenceNumber(41)), Lookup::Chunks(journal, save_id)];
    assert_eq!(plan.missing, BTreeSet::from(wanted));
    harness.apply(batch.commands).await;
    harness.check().await;
}

#[tokio::test]
async fn deletion_starting_above_zero_loads_only_its_range() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    for number in 1..=20 {
        harness.apply(vec![large_save(number)]).await;
    }
    harness.flush().await;
    let again = |number| save("a", number, 100 + u128::from(number), 20, SnapshotData::Inline(Bytes::from_static(b"new")));
    let batch = Batch { moment: Timestamp(1), commands: vec![delete(8, 9), again(7), again(15), delete(19, 2), delete(5, 5)] };
    let loaded = load(&harness, &batch).expect("loads");
    assert!(loaded.snapshots[&JournalId(1)].1.keys().map(|number| number.0).eq(5..=9));
    harness.apply(batch.commands).await;
    harness.check().await;
}

#[tokio::test]
async fn deleting_older_snapshots_does_not_scan_below_oldest() {
    for kept in [1, 3] {
        let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
        harness.apply((1..=3).map(large_save).collect()).await;
        harness.flush().await;
        // Stands in for earlier tombstones: a scan that reaches this row fails.
        let unreadable = (snapshot::key(JournalId(1), SequenceNumber(0)), Some(Bytes::new()));
        harness.store().inner.keyspace().ingest(&mut std::iter::once(unreadable)).expect("ingests");
        for number in 4..=9 {
            harness.apply(vec![large_save(number)]).await;
            if [6, 9].contains(&number) {
                harness.flush().await;
            }
            if number == 6 {
                // The memtable shadows the first row that the scan reads.
                harness.apply(vec![save("a", 6, 106, 6, SnapshotData::Inline(Bytes::from_static(b"new")))]).await;
            }
            harness.apply(vec![delete(0, number - kept)]).await;
        }
    }
}

#[tokio::test]
async fn malformed_snapshot_key_is_reported_as_corruption() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    harness.apply((1..=3).map(large_save).collect()).await;
    harness.flush().await;
    let (keyspace, key) = (harness.store().inner.keyspace(), snapshot::key(JournalId(1), SequenceNumber(2)));
    let malformed = (crate::keys::after(&key), Some(keyspace.get(&key).expect("reads").expect("was flushed")));
    keyspace.ingest(&mut std::iter::once(malformed)).expect("ingests");
    let loaded = load(&harness, &Batch { moment: Timestamp(1), commands: vec![delete_all()] });
    assert!(matches!(loaded, Err(StoreError::Corrupt { .. })), "{loaded:?}");
}

#[tokio::test]
async fn only_first_chunk_of_possibly_old_save_needs_lookup() {
    let mut harness = Harness::new(Backend::memory(), small(64 << 20)).await;
    let chunk = |index| {
        let (persistence_id, save_id) = (id("a"), SaveId(Uuid::from_u128(1)));
        Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id, index, bytes: Bytes::from_static(b"state") })
    };
    for number in 1..=RECENT_SAVES_MAX as u64 + 1 {
        harness.apply(vec![large_save(number)]).await;
        harness.flush().await;
        let is_ready = [0, 1].map(|index| {
            let batch = Batch { moment: Timestamp(1), commands: vec![chunk(index)] };
            plan(&harness.store().inner.state(), &Loaded::default(), &batch, Vec::new()).is_ready()
        });
        assert_eq!(is_ready, [number <= RECENT_SAVES_MAX as u64, true], "after {number} saves");
        harness.apply(vec![chunk(0), chunk(1)]).await;
    }
    harness.check().await;
}

#[tokio::test]
async fn each_apply_lookup_counts_as_disk_progress() {
    let mut harness = Harness::new(Backend::memory(), uncached()).await;
    harness.apply((0..20).map(|journal| write(&format!("journal {journal}"), &[event(1, &[])])).collect()).await;
    assert_eq!(harness.store().apply_lookups(), 20);
}
