//! What is removed leaves the disk, on real files.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{Command, JournalId, SaveId, SnapshotChunk, SnapshotData};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::world::{Place, World, delete, event, id, save, small, write};
use crate::keys::snapshot_chunk;
use crate::store::StoreSettings;

#[tokio::test]
async fn a_large_permanent_deletion_gives_most_of_its_space_back() {
    let settings =
        StoreSettings { memtable_bytes_max: 4 << 20, compact_idle: Duration::from_millis(10), ..StoreSettings::default() };
    let mut world = World::new(Place::fjall(), settings).await;
    let events = |from: u64| -> Vec<_> {
        let large = |number: u64| {
            let mut event = event(number, &[]);
            event.payload.bytes = (0..256u32).map(|at| (number.wrapping_mul(31) as u32 ^ at.wrapping_mul(97)) as u8).collect();
            event
        };
        (from..from + 100).map(large).collect()
    };
    for part in 0..300 {
        let commands = ["a", "b", "c", "kept"].map(|name| write(name, &events(1 + part * 100)));
        let commands: Vec<_> = if part % 10 == 0 { commands.into() } else { commands[..3].into() };
        world.apply(commands).await;
    }
    world.flush().await;
    let full = world.tables().statistics().await.disk_bytes;
    assert!(full > 20 << 20, "{full}");
    world.apply(["a", "b", "c"].map(|name| delete(name, u64::MAX >> 1, true)).into()).await;
    world.flush().await;
    let given_back = async {
        while world.tables().statistics().await.disk_bytes * 5 > full {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), given_back).await.expect("80 % of the space is given back");
}

/// A world on fjall whose journals hold one large event each, and what it takes on the disk, in bytes.
async fn world_of_large_events(settings: StoreSettings, journals: u64, event_bytes: usize) -> (World, u64) {
    let mut world = World::new(Place::fjall(), settings).await;
    let mut large = event(1, &[]);
    large.payload.bytes = vec![7; event_bytes].into();
    for journal in 0..journals {
        world.write(&format!("j{journal}"), &[large.clone()]).await;
    }
    world.flush().await;
    let full = world.tables().statistics().await.disk_bytes;
    (world, full)
}

#[tokio::test]
async fn what_was_removed_before_a_restart_is_given_back_after_it() {
    let settings = StoreSettings {
        compact_after_rows_removed: 50,
        compact_idle: Duration::from_secs(3600),
        reclaim_rows_max: 1_000,
        ..small(1 << 24)
    };
    let (mut world, full) = world_of_large_events(settings, 100, 16 * 1024).await;
    world.apply((0..60).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    world.reclaimed().await;
    assert!(world.tables().statistics().await.disk_bytes >= full, "the engine was never idle for so long");
    world.settings.compact_idle = Duration::from_millis(10);
    world.restart().await;
    until_half_is_given_back(&world, full).await;
}

/// As a node has them, but that it need not be idle for long.
fn eager() -> StoreSettings {
    StoreSettings { compact_idle: Duration::from_millis(10), ..StoreSettings::default() }
}

#[tokio::test]
async fn a_few_large_events_give_their_space_back_though_nothing_more_is_written() {
    let (mut world, full) = world_of_large_events(eager(), 12, 512 * 1024).await;
    world.apply((0..8).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    world.flush().await;
    until_half_is_given_back(&world, full).await;
}

#[tokio::test]
async fn so_do_a_few_snapshots_of_one_chunk_that_are_replaced() {
    let mut world = World::new(Place::fjall(), eager()).await;
    let saves = |which: u64, bytes: usize| {
        let inline = SnapshotData::Inline(vec![7; bytes].into());
        (0..8).map(|journal| save(&format!("j{journal}"), 1, which.into(), which - 1, inline.clone())).collect()
    };
    world.apply((0..8).map(|journal| write(&format!("j{journal}"), &[event(1, &[])])).collect()).await;
    world.apply(saves(1, SNAPSHOT_CHUNK_BYTES_MAX)).await;
    world.flush().await;
    let full = world.tables().statistics().await.disk_bytes;
    assert!(full >= 8 * SNAPSHOT_CHUNK_BYTES_MAX as u64, "{full}");
    world.apply(saves(2, 0)).await;
    world.flush().await;
    until_half_is_given_back(&world, full).await;
}

#[tokio::test]
async fn few_rows_of_many_bytes_are_given_back_once_merges_have_found_them() {
    let settings =
        StoreSettings { compact_after_rows_removed: u64::MAX, compact_idle: Duration::from_millis(10), ..small(1 << 26) };
    let (mut world, full) = world_of_large_events(settings, 30, 512 * 1024).await;
    world.apply((0..20).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    until_merges_have_half_given_back(&mut world, full).await;
}

/// As the heads of journals with many former writers, which lie among the values.
#[tokio::test]
async fn so_are_values_that_were_replaced_where_nothing_is_ever_deleted() {
    let mut world = World::new(Place::fjall(), StoreSettings { compact_idle: Duration::from_millis(10), ..small(1 << 26) }).await;
    let table = world.tables().inner.table();
    let put = |rows: u32, bytes: usize| {
        let row = |index| (snapshot_chunk::key(JournalId(9), SaveId(Uuid::nil()), index), Some(vec![7; bytes].into()));
        table.ingest(&mut (0..rows).map(row)).expect("ingests");
    };
    put(30, 512 * 1024);
    let full = table.disk_bytes();
    put(20, 1);
    until_merges_have_half_given_back(&mut world, full).await;
}

async fn until_merges_have_half_given_back(world: &mut World, full: u64) {
    let given_back = async {
        while world.tables().statistics().await.disk_bytes * 2 > full {
            world.append("small", 1).await;
            world.flush().await;
            world.tables().look_after_merges().await;
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), given_back).await.expect("the space is given back");
}

#[tokio::test]
async fn a_large_snapshot_that_is_replaced_gives_its_space_back_though_nothing_more_is_written() {
    const CHUNKS: u32 = 8;
    let mut world = World::new(Place::fjall(), eager()).await;
    let chunk = |index| {
        let bytes = vec![7; SNAPSHOT_CHUNK_BYTES_MAX];
        Command::SnapshotChunk(SnapshotChunk {
            persistence_id: id("a"),
            save_id: SaveId(Uuid::from_u128(1)),
            index,
            bytes: bytes.into(),
        })
    };
    let bytes_total = u64::from(CHUNKS) * SNAPSHOT_CHUNK_BYTES_MAX as u64;
    let uploaded = save("a", 1, 1, 0, SnapshotData::Uploaded { chunks: CHUNKS, bytes_total });
    world.apply((0..CHUNKS).map(chunk).chain([uploaded]).collect()).await;
    world.flush().await;
    assert!(world.tables().statistics().await.disk_bytes >= bytes_total);
    world.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::new()))]).await;
    world.flush().await;
    until_half_is_given_back(&world, bytes_total).await;
}

async fn until_half_is_given_back(world: &World, full: u64) {
    let given_back = async {
        while world.tables().statistics().await.disk_bytes * 2 > full {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), given_back).await.expect("the space is given back");
}
