//! Tests of purges: the deleted bytes leave every file, and nothing else changes.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{AbortUpload, Command, Criteria, DeleteSnapshots, Event, Payload, SaveId, SnapshotChunk, SnapshotData};
use tokio::time::timeout;
use uuid::Uuid;

use super::harness::{Backend, Harness, delete, event, id, save, small, writer};
use crate::checkpoint::tests::{frames, install};
use crate::engine::{CompactionOutcome, Scan};
use crate::keys::Family;
use crate::memory_engine::MemoryDisk;

pub(super) const SECRET: &str = "a-secret";
/// Sizes of values that are stored in an SST and in a blob file, in repetitions of the secret.
const SIZES: [usize; 2] = [1, 200];

pub(super) fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(SECRET.len()).any(|bytes| bytes == SECRET.as_bytes())
}

pub(super) fn files_below(dir: &Path) -> usize {
    let paths = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("lists").path());
    let count = |path: &Path| std::fs::read(path).map_or_else(|_| files_below(path), |bytes| has_secret(&bytes).into());
    paths.map(|path| count(&path)).sum()
}

pub(super) fn dir(harness: &Harness) -> &Path {
    let Backend::Fjall(dir) = &harness.backend else { panic!("the backend has no files") };
    dir.path()
}

/// An event with the secret in every field.
pub(super) fn secret(number: u64, size: usize) -> Event {
    let payload = Payload { serializer_id: 1, manifest: SECRET.to_owned(), bytes: SECRET.repeat(size).into() };
    let metadata = Some(Payload { bytes: SECRET.into(), ..payload.clone() });
    Event { payload, metadata, adapter_manifest: SECRET.to_owned(), ..event(number, &[SECRET, "red"]) }
}

/// Stores the secret next to live data, and deletes it in every way.
pub(super) async fn store_and_delete(harness: &mut Harness) {
    let mut deletions = Vec::new();
    for (size, saves) in SIZES.into_iter().zip([10, 20]) {
        let [whole, chunk, split, untagged] = ["whole", "chunk", "split", "untagged"].map(|name| format!("{name}-{size}"));
        for name in [&whole, &chunk, &split] {
            harness.write(name, &[secret(1, size)]).await;
        }
        harness.write(&chunk, &[event(2, &["red"])]).await;
        harness.write(&split, &[secret(2, size), secret(4, size), event(7, &["red"]), event(8, &[])]).await;
        harness.write(&untagged, &[secret(1, size), event(2, &[])]).await;
        let (data, save_id) = (Bytes::from(SECRET.repeat(size)), SaveId(Uuid::from_u128(saves)));
        let upload = SnapshotChunk { persistence_id: id(&split), save_id, index: 0, bytes: data.clone() };
        let saved = |name, save_id| save(name, 1, save_id, 0, SnapshotData::Inline(data.clone()));
        harness.apply(vec![saved(&whole, saves + 1), saved(&chunk, saves + 2), Command::SnapshotChunk(upload)]).await;
        deletions.extend([delete(&whole, 1, true), delete(&chunk, 1, true), delete(&split, 5, true), delete(&untagged, 1, true)]);
        deletions.extend([
            delete(&split, 7, false),
            save(&chunk, 1, saves + 3, 1, SnapshotData::Inline("replaced".into())),
            Command::AbortUpload(AbortUpload { persistence_id: id(&split), save_id }),
            Command::DeleteSnapshots(DeleteSnapshots {
                persistence_id: id(&whole),
                criteria: Criteria::LATEST,
                saves_read: None,
                writer: writer("w"),
                epoch: None,
            }),
        ]);
    }
    // Too much live data in the same blob file for any other GC to rewrite it.
    let mut large = event(1, &[]);
    large.payload.bytes = vec![7; 2 << 20].into();
    harness.write("live", &[large]).await;
    harness.flush().await;
    harness.apply(deletions).await;
}

pub(super) async fn purge(harness: &Harness) {
    assert_eq!(harness.store().purge_rows().await, Ok(CompactionOutcome::Done));
    assert_eq!(harness.store().purge_files().await, Ok(CompactionOutcome::Done));
}

#[tokio::test]
async fn deleted_data_leaves_every_file_and_the_state_is_unchanged() {
    let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
    store_and_delete(&mut harness).await;
    let before = (harness.store().digest().await, harness.store().state_hash());
    harness.reclaimed().await;
    assert!(files_below(dir(&harness)) >= 2, "an SST and a blob file hold the secret");
    for _ in 0..2 {
        purge(&harness).await;
        assert_eq!(files_below(dir(&harness)), 0);
        assert_eq!((harness.store().digest().await, harness.store().state_hash()), before);
        harness.check().await;
        harness.restart().await;
    }
    harness.move_by_checkpoint(0).await;
    harness.check().await;
    assert_eq!(harness.store().digest().await, before.0);
}

#[tokio::test]
async fn split_write_that_was_deleted_before_its_first_flush_is_purged() {
    let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
    harness.write("a", &[secret(1, 1), secret(2, 1), event(3, &[])]).await;
    for to in [1, 2] {
        harness.apply(vec![delete("a", to, true)]).await;
        purge(&harness).await;
        assert_eq!(files_below(dir(&harness)) == 0, to == 2, "deleted up to {to}");
        harness.check().await;
    }
}

#[tokio::test]
async fn open_checkpoint_or_install_delays_the_purge_and_an_aborted_install_is_deleted() {
    let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
    store_and_delete(&mut harness).await;
    let (store, installs) = (harness.store(), harness.store().installs());
    let checkpoint = store.checkpoint().await.expect("is created");
    assert_eq!(store.purge_rows().await, Ok(CompactionOutcome::Done));
    assert_eq!(store.purge_files().await, Ok(CompactionOutcome::Busy));
    let complete = install(store, &frames(&checkpoint).await).await.expect("installs");
    drop(checkpoint);
    assert_eq!((store.purge_files().await, store.installs()), (Ok(CompactionOutcome::Busy), None));
    drop(complete);
    assert!(store.installs() > installs);
    assert_eq!(store.purge_files().await, Ok(CompactionOutcome::Done));
    assert_eq!(files_below(dir(&harness)), 0);
}

#[tokio::test]
async fn file_that_the_engine_does_not_know_is_reported_until_a_restart_deletes_it() {
    let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
    harness.append("a", 1).await;
    // Keyspace 1 holds the generation pointers.
    let partial_output = dir(&harness).join("keyspaces/2/tables/999");
    std::fs::write(&partial_output, SECRET).expect("writes");
    let outcome = harness.store().purge_files().await;
    assert!(matches!(&outcome, Ok(CompactionOutcome::Postponed { reason }) if reason.contains("tables/999")), "{outcome:?}");
    harness.restart().await;
    purge(&harness).await;
    assert_eq!(files_below(dir(&harness)), 0);
}

#[tokio::test]
async fn crash_at_any_ingestion_loses_nothing_and_the_next_purge_completes() {
    for ingestions in 0.. {
        let disk = MemoryDisk::new();
        let mut harness = Harness::new(Backend::Memory(disk.clone()), small(usize::MAX)).await;
        store_and_delete(&mut harness).await;
        disk.crash_after(ingestions);
        let has_crashed = harness.store().purge_rows().await.is_err();
        harness.stop().await;
        disk.restart();
        harness.start().await;
        harness.catch_up().await;
        super::harness::check_once(harness.store(), &harness.model).await;
        purge(&harness).await;
        super::harness::check_once(harness.store(), &harness.model).await;
        let (from, to) = (Family::Meta.start(), Family::SourceOffset.end());
        let rows = harness.store().inner.keyspace().scan(Scan::ascending(&from, &to, usize::MAX, usize::MAX)).expect("scans");
        assert!(!rows.iter().any(|(key, value)| has_secret(key) || has_secret(value)), "after {ingestions} ingestions");
        if !has_crashed {
            assert!(ingestions > 2);
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_event_is_redacted_while_an_earlier_read_is_running() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(usize::MAX)).await;
    harness.write("a", &[secret(1, 1), event(2, &[])]).await;
    let earlier = harness.store().inner.readers.enter();
    harness.apply(vec![delete("a", 1, true)]).await;
    harness.flush().await;
    let (ingestions, mut purging) = (disk.ingestions(), std::pin::pin!(harness.store().purge_rows()));
    assert!(timeout(Duration::from_secs(1), &mut purging).await.is_err());
    assert_eq!(disk.ingestions(), ingestions);
    let _later = harness.store().inner.readers.enter();
    drop(earlier);
    assert_eq!(purging.await, Ok(CompactionOutcome::Done));
    assert_eq!(disk.ingestions(), ingestions + 1);
}
