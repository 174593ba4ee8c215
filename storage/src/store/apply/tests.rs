//! What is loaded for a batch, and what is not.

use cairn_machine::{Criteria, DeleteSnapshots, Reply, SaveNumber, SnapshotChunk, SnapshotData, Timestamp, WriteOutcome};
use uuid::Uuid;

use super::*;
use crate::memory_engine::MemoryDisk;
use crate::memtable::Seeded;
use crate::store::tests::world::{Place, World, event, id, save, small, write, writer};

/// As large as a sender may make it.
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

/// What one round reads for a batch.
fn load(world: &World, batch: &Batch) -> Result<Loaded, StoreError> {
    let inner = &world.tables().inner;
    let plan = plan(&inner.state(), &Loaded::default(), batch, Vec::new());
    Loaded::default().load(&*inner.table(), plan, &inner.look_ups)
}

#[tokio::test]
async fn a_journal_has_its_own_head_whatever_is_guessed_of_its_place() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    let saves = |names: &[&str]| -> Vec<Command> {
        let data = || SnapshotData::Inline(Bytes::from_static(b"state"));
        names.iter().zip(1..).map(|(name, save_id)| save(name, 1, save_id, 0, data())).collect()
    };
    world.apply(saves(&["cached"])).await;
    world.flush().await;
    world.apply(saves(&["a", "b"])).await;
    let names = ["a", "b", "cached", "new"];
    let mut state = world.tables().inner.state_mut();
    let hashes = Seeded(world.tables().inner.settings.hash_seed).hashes(names.map(id).iter());
    for guess in state.prefetch(&hashes) {
        let found = names.map(|name| state.head_by(&id(name), guess));
        assert_eq!(found, names.map(|name| state.head(&id(name))), "{guess:?}");
        assert_eq!(found.map(|head| head.is_some()), [true, true, true, false]);
    }
}

#[tokio::test]
async fn what_senders_put_into_snapshots_is_not_loaded_and_decisions_stay_what_they_are() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    for number in 1..=20 {
        world.apply(vec![large_save(number)]).await;
        if number == 15 {
            world.flush().await;
        }
    }
    // Replaced ones come from the engine and from memory.
    for number in [3, 18] {
        let Command::SaveSnapshot(mut again) = large_save(number) else { unreachable!("it is a save") };
        (again.save_id, again.saves_read) = (SaveId(Uuid::from_u128(1000 + u128::from(number))), SaveNumber(20));
        world.apply(vec![Command::SaveSnapshot(again)]).await;
    }
    let batch = Batch { moment: Timestamp(1), commands: vec![delete_all()] };
    let loaded = load(&world, &batch).expect("loads");
    let snapshots: Vec<_> = loaded.snapshots.values().flat_map(|(_, snapshots)| snapshots.values()).collect();
    assert_eq!(snapshots.len(), 20);
    for record in snapshots {
        assert_eq!((&record.payload, &record.metadata, &record.writer), (&Payload::default(), &None, &WriterId::default()));
    }
    // The world compares with rules that see whole records: the hash covers what changed.
    world.apply(vec![delete_all()]).await;
    world.check().await;
}

#[tokio::test]
async fn of_stored_writes_no_more_is_loaded_than_is_sent_in_their_place() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    let large = |number| {
        let mut event = event(number, &[]);
        event.payload.bytes = Bytes::from(vec![7; 100_000]);
        write("a", &[event])
    };
    for number in 1..=10 {
        world.apply(vec![large(number)]).await;
    }
    world.flush().await;
    let small_ones = (1..=9).map(|number| write("a", &[event(number, &[])]));
    // The third one comes in both lengths, and is known again.
    let commands: Vec<Command> = small_ones.chain([large(3)]).collect();
    let batch = Batch { moment: Timestamp(1), commands };
    let loaded = load(&world, &batch).expect("loads");
    let bodies: Vec<usize> = loaded.writes.values().flatten().map(|write| write.body.len()).collect();
    assert_eq!((bodies.len(), bodies.iter().filter(|bytes| **bytes > 0).count()), (10, 1), "{bodies:?}");
    let replies = world.apply(batch.commands).await;
    let Some(Reply::Write(reply)) = replies.last() else { unreachable!("it is a write") };
    assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }]), "{reply:?}");
    world.check().await;
}

#[tokio::test]
async fn writes_that_come_again_are_looked_up_chunk_by_chunk() {
    let disk = MemoryDisk::new();
    let mut world = World::new(Place::Memory(disk.clone()), small(64 << 20)).await;
    world.append("a", 2 * chunk::EVENTS_MAX as u64).await;
    world.flush().await;
    let reads = disk.reads();
    world.apply((1..=2 * chunk::EVENTS_MAX as u64).map(|number| write("a", &[event(number, &[])])).collect()).await;
    assert_eq!(disk.reads() - reads, 2);
    world.check().await;
}

#[tokio::test]
async fn writes_into_a_gap_read_the_chunk_behind_it_once() {
    let disk = MemoryDisk::new();
    let mut world = World::new(Place::Memory(disk.clone()), small(64 << 20)).await;
    world.write("a", &[event(1_000, &[])]).await;
    world.flush().await;
    let reads = disk.reads();
    world.apply((1..=100).map(|number| write("a", &[event(number, &[])])).collect()).await;
    assert_eq!(disk.reads() - reads, 1);
    world.check().await;
}

#[tokio::test]
async fn a_deletion_reads_snapshots_once_if_they_are_few_and_on_to_their_end_if_they_are_many() {
    for (count, scans) in [(3, 1), (100, 2)] {
        let disk = MemoryDisk::new();
        let mut world = World::new(Place::Memory(disk.clone()), small(64 << 20)).await;
        world.apply((1..=count).map(large_save).collect()).await;
        world.flush().await;
        let reads = disk.reads();
        world.apply(vec![delete_all()]).await;
        assert_eq!(disk.reads() - reads, scans);
        world.check().await;
    }
}

#[tokio::test]
async fn a_save_looks_at_no_other_snapshots_however_many_there_are() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    for number in 1..=40 {
        world.apply(vec![large_save(number)]).await;
    }
    world.flush().await;
    let batch = Batch { moment: Timestamp(1), commands: vec![large_save(41)] };
    let plan = plan(&world.tables().inner.state(), &Loaded::default(), &batch, Vec::new());
    let (journal, save_id) = (JournalId(1), SaveId(Uuid::from_u128(41)));
    let wanted = [Wanted::Snapshot(journal, SequenceNumber(41)), Wanted::Chunks(journal, save_id)];
    assert_eq!(plan.missing, BTreeSet::from(wanted));
    world.apply(batch.commands).await;
    world.check().await;
}

#[tokio::test]
async fn deletions_that_begin_above_0_look_at_no_snapshots_beyond_their_numbers() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    for number in 1..=20 {
        world.apply(vec![large_save(number)]).await;
    }
    world.flush().await;
    let again = |number| save("a", number, 100 + u128::from(number), 20, SnapshotData::Inline(Bytes::from_static(b"new")));
    let batch = Batch { moment: Timestamp(1), commands: vec![delete(8, 9), again(7), again(15), delete(19, 2), delete(5, 5)] };
    let loaded = load(&world, &batch).expect("loads");
    assert!(loaded.snapshots[&JournalId(1)].1.keys().map(|number| number.0).eq(5..=9));
    world.apply(batch.commands).await;
    world.check().await;
}

#[tokio::test]
async fn a_deletion_of_all_older_snapshots_looks_at_nothing_below_the_oldest_one() {
    for kept in [1, 3] {
        let mut world = World::new(Place::memory(), small(64 << 20)).await;
        world.apply((1..=3).map(large_save).collect()).await;
        world.flush().await;
        // In the place of those that were deleted before: who comes by it fails.
        let unreadable = (snapshot::key(JournalId(1), SequenceNumber(0)), Some(Bytes::new()));
        world.tables().inner.table().ingest(&mut std::iter::once(unreadable)).expect("ingests");
        for number in 4..=9 {
            world.apply(vec![large_save(number)]).await;
            if [6, 9].contains(&number) {
                world.flush().await;
            }
            if number == 6 {
                // Memory hides the first row that is read.
                world.apply(vec![save("a", 6, 106, 6, SnapshotData::Inline(Bytes::from_static(b"new")))]).await;
            }
            world.apply(vec![delete(0, number - kept)]).await;
        }
    }
}

#[tokio::test]
async fn a_deletion_that_comes_by_a_malformed_key_of_a_snapshot_finds_damage() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    world.apply((1..=3).map(large_save).collect()).await;
    world.flush().await;
    let (table, key) = (world.tables().inner.table(), snapshot::key(JournalId(1), SequenceNumber(2)));
    let malformed = (crate::keys::after(&key), Some(table.get(&key).expect("reads").expect("was flushed")));
    table.ingest(&mut std::iter::once(malformed)).expect("ingests");
    let loaded = load(&world, &Batch { moment: Timestamp(1), commands: vec![delete_all()] });
    assert!(matches!(loaded, Err(StoreError::Damaged { .. })), "{loaded:?}");
}

#[tokio::test]
async fn chunks_look_nothing_up_unless_one_may_begin_an_upload_of_a_forgotten_save() {
    let mut world = World::new(Place::memory(), small(64 << 20)).await;
    let chunk = |index| {
        let (persistence_id, save_id) = (id("a"), SaveId(Uuid::from_u128(1)));
        Command::SnapshotChunk(SnapshotChunk { persistence_id, save_id, index, bytes: Bytes::from_static(b"state") })
    };
    for number in 1..=RECENT_SAVES_MAX as u64 + 1 {
        world.apply(vec![large_save(number)]).await;
        world.flush().await;
        let is_ready = [0, 1].map(|index| {
            let batch = Batch { moment: Timestamp(1), commands: vec![chunk(index)] };
            plan(&world.tables().inner.state(), &Loaded::default(), &batch, Vec::new()).is_ready()
        });
        assert_eq!(is_ready, [number <= RECENT_SAVES_MAX as u64, true], "after {number} saves");
        world.apply(vec![chunk(0), chunk(1)]).await;
    }
    world.check().await;
}

#[tokio::test]
async fn each_look_up_of_an_apply_shows_that_the_disk_does_not_hang() {
    let mut world = World::new(Place::memory(), small(usize::MAX)).await;
    world.apply((0..20).map(|journal| write(&format!("journal {journal}"), &[event(1, &[])])).collect()).await;
    assert_eq!(world.tables().look_ups_of_applies(), 20);
}
