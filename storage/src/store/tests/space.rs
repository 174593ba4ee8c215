//! Tests that deleted data frees disk space, on real files.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{Command, JournalId, SaveId, SnapshotChunk, SnapshotData};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::harness::{Backend, Harness, delete, event, id, save, small, write};
use crate::keys::snapshot_chunk;
use crate::store::StoreSettings;

#[tokio::test]
async fn large_permanent_deletion_reclaims_most_space() {
    let settings =
        StoreSettings { memtable_bytes_max: 4 << 20, compact_idle: Duration::from_millis(10), ..StoreSettings::default() };
    let mut harness = Harness::new(Backend::fjall(), settings).await;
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
        harness.apply(commands).await;
    }
    harness.flush().await;
    let full = harness.store().statistics().await.disk_bytes;
    assert!(full > 20 << 20, "{full}");
    harness.apply(["a", "b", "c"].map(|name| delete(name, u64::MAX >> 1, true)).into()).await;
    harness.flush().await;
    let reclaimed = async {
        while harness.store().statistics().await.disk_bytes * 5 > full {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), reclaimed).await.expect("80% of the space is reclaimed");
}

/// Creates journals of one large event each on fjall, and also returns the disk usage in bytes.
async fn with_large_events(settings: StoreSettings, journals: u64, event_bytes: usize) -> (Harness, u64) {
    let mut harness = Harness::new(Backend::fjall(), settings).await;
    let mut large = event(1, &[]);
    large.payload.bytes = vec![7; event_bytes].into();
    for journal in 0..journals {
        harness.write(&format!("j{journal}"), &[large.clone()]).await;
    }
    harness.flush().await;
    let full = harness.store().statistics().await.disk_bytes;
    (harness, full)
}

#[tokio::test]
async fn deletion_before_restart_is_reclaimed_after_it() {
    let settings = StoreSettings {
        compact_after_rows_removed: 50,
        compact_idle: Duration::from_secs(3600),
        reclaim_rows_max: 1_000,
        ..small(1 << 24)
    };
    let (mut harness, full) = with_large_events(settings, 100, 16 * 1024).await;
    harness.apply((0..60).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    harness.reclaimed().await;
    assert!(harness.store().statistics().await.disk_bytes >= full, "the idle time has not elapsed");
    harness.settings.compact_idle = Duration::from_millis(10);
    harness.restart().await;
    until_half_is_reclaimed(&harness, full).await;
}

/// Production settings with a short idle time.
fn eager() -> StoreSettings {
    StoreSettings { compact_idle: Duration::from_millis(10), ..StoreSettings::default() }
}

#[tokio::test]
async fn few_large_events_are_reclaimed_without_further_writes() {
    let (mut harness, full) = with_large_events(eager(), 12, 512 * 1024).await;
    harness.apply((0..8).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    harness.flush().await;
    until_half_is_reclaimed(&harness, full).await;
}

#[tokio::test]
async fn replaced_single_chunk_snapshots_are_reclaimed_without_further_writes() {
    let mut harness = Harness::new(Backend::fjall(), eager()).await;
    let saves = |which: u64, bytes: usize| {
        let inline = SnapshotData::Inline(vec![7; bytes].into());
        (0..8).map(|journal| save(&format!("j{journal}"), 1, which.into(), which - 1, inline.clone())).collect()
    };
    harness.apply((0..8).map(|journal| write(&format!("j{journal}"), &[event(1, &[])])).collect()).await;
    harness.apply(saves(1, SNAPSHOT_CHUNK_BYTES_MAX)).await;
    harness.flush().await;
    let full = harness.store().statistics().await.disk_bytes;
    assert!(full >= 8 * SNAPSHOT_CHUNK_BYTES_MAX as u64, "{full}");
    harness.apply(saves(2, 0)).await;
    harness.flush().await;
    until_half_is_reclaimed(&harness, full).await;
}

#[tokio::test]
async fn stale_blobs_found_by_background_compaction_are_reclaimed() {
    let settings =
        StoreSettings { compact_after_rows_removed: u64::MAX, compact_idle: Duration::from_millis(10), ..small(1 << 26) };
    let (mut harness, full) = with_large_events(settings, 30, 512 * 1024).await;
    harness.apply((0..20).map(|journal| delete(&format!("j{journal}"), 1, true)).collect()).await;
    write_until_half_is_reclaimed(&mut harness, full).await;
}

/// Models the heads of journals with many former writers, which are large enough to be blobs.
#[tokio::test]
async fn overwritten_blobs_are_reclaimed_without_any_deletion() {
    let mut harness =
        Harness::new(Backend::fjall(), StoreSettings { compact_idle: Duration::from_millis(10), ..small(1 << 26) }).await;
    let keyspace = harness.store().inner.keyspace();
    let put = |rows: u32, bytes: usize| {
        let row = |index| (snapshot_chunk::key(JournalId(9), SaveId(Uuid::nil()), index), Some(vec![7; bytes].into()));
        keyspace.ingest(&mut (0..rows).map(row)).expect("ingests");
    };
    put(30, 512 * 1024);
    let full = keyspace.disk_bytes();
    put(20, 1);
    write_until_half_is_reclaimed(&mut harness, full).await;
}

async fn write_until_half_is_reclaimed(harness: &mut Harness, full: u64) {
    let reclaimed = async {
        while harness.store().statistics().await.disk_bytes * 2 > full {
            harness.append("small", 1).await;
            harness.flush().await;
            harness.store().poll_compactions().await;
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), reclaimed).await.expect("the space is reclaimed");
}

#[tokio::test]
async fn replaced_large_snapshot_is_reclaimed_without_further_writes() {
    const CHUNKS: u32 = 8;
    let mut harness = Harness::new(Backend::fjall(), eager()).await;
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
    harness.apply((0..CHUNKS).map(chunk).chain([uploaded]).collect()).await;
    harness.flush().await;
    assert!(harness.store().statistics().await.disk_bytes >= bytes_total);
    harness.apply(vec![save("a", 1, 2, 1, SnapshotData::Inline(Bytes::new()))]).await;
    harness.flush().await;
    until_half_is_reclaimed(&harness, bytes_total).await;
}

async fn until_half_is_reclaimed(harness: &Harness, full: u64) {
    let reclaimed = async {
        while harness.store().statistics().await.disk_bytes * 2 > full {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), reclaimed).await.expect("the space is reclaimed");
}
