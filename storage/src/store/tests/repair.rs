//! The corruption mark, and the online replacement of a store.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use super::corruption::{files, flip};
use super::harness::{Applied, Backend, Harness, delete, id, populated, replay_from, small};
use crate::checkpoint::CheckpointError;
use crate::checkpoint::tests::{frames, install};
use crate::keys::Family;
use crate::store::{Corruption, Replacement, StoreError};

async fn replacement_from(source: &Harness, harness: &Harness) -> Replacement {
    let frames = frames(&source.store().checkpoint().await.expect("is created")).await;
    harness.store().begin_replacement(install(harness.store(), &frames).await.expect("installs")).await.expect("is intact")
}

async fn catch_up_and_switch(harness: &Harness, replacement: Replacement) -> Result<(), CheckpointError> {
    let from = replacement.store().applied();
    for Applied { entry, batch, .. } in harness.log.iter().filter(|applied| Some(applied.entry) > from) {
        replacement.apply(*entry, Some(batch), None).await?;
    }
    harness.store().replace_with(replacement, harness.store().pause_apply().await).await
}

fn blob_files(harness: &Harness) -> Vec<PathBuf> {
    let Backend::Fjall(dir) = &harness.backend else { unreachable!("it was made on disk") };
    let mut all = Vec::new();
    files(dir.path(), &mut all);
    all.retain(|file| file.parent().is_some_and(|parent| parent.ends_with("blobs")));
    all
}

/// Restarts once the flush task has run and stored the mark.
async fn restart(harness: &mut Harness) {
    harness.append("restarts", 1).await;
    harness.flush().await;
    harness.restart().await;
}

async fn scrub(harness: &Harness) -> Option<Corruption> {
    harness.store().scrub(0, NonZeroU64::MAX).await;
    harness.store().corruption()
}

/// A store on disk with one blob file, which it returns.
async fn with_one_blob_file() -> (Harness, PathBuf) {
    let mut harness = Harness::new(Backend::fjall(), small(1_000_000)).await;
    harness.append("a", 200).await;
    harness.flush().await;
    let file = blob_files(&harness).pop().expect("a chunk is large enough");
    (harness, file)
}

#[tokio::test]
async fn replacement_catches_up_and_restores_a_lost_row() {
    for backend in [Backend::memory, Backend::fjall] {
        let (source, mut harness) = (populated(backend(), small(4_000)).await, populated(backend(), small(4_000)).await);
        let replacement = replacement_from(&source, &harness).await;
        harness.append("c", 100).await;
        harness.apply(vec![delete("a", 20, true)]).await;
        harness.flush().await;
        harness.reclaimed().await;
        harness.lose_row(Family::Chunk, 0);
        harness.append("c", 3).await;
        let mut subscription = harness.store().subscribe(&id("c")).await.expect("subscribes");
        assert!(harness.store().read_events(&id("a"), replay_from(21)).await.is_err());
        assert_eq!(harness.store().corruption(), Some(Corruption::Row));

        catch_up_and_switch(&harness, replacement).await.expect("switches");
        assert_eq!(harness.store().corruption(), None);
        harness.check().await;
        harness.append("c", 1).await;
        let woken = tokio::time::timeout(Duration::from_secs(20), subscription.wait_above(cairn_machine::SequenceNumber(103)));
        assert_eq!(woken.await, Ok(true));
        restart(&mut harness).await;
        assert_eq!(harness.store().corruption(), None);
        harness.check().await;
    }
}

#[tokio::test]
async fn replacement_with_another_history_or_at_another_entry_is_refused() {
    let (mut source, mut harness) =
        (populated(Backend::memory(), small(4_000)).await, populated(Backend::memory(), small(4_000)).await);
    let behind = replacement_from(&source, &harness).await;
    harness.append("ours", 1).await;
    let outcome = harness.store().replace_with(behind, harness.store().pause_apply().await).await;
    assert!(matches!(outcome, Err(CheckpointError::Refused { .. })), "{outcome:?}");

    source.append("theirs", 1).await;
    let diverged = replacement_from(&source, &harness).await;
    harness.append("ours", 5).await;
    let outcome = catch_up_and_switch(&harness, diverged).await;
    assert!(matches!(outcome, Err(CheckpointError::Refused { .. })), "{outcome:?}");
    harness.check().await;
    restart(&mut harness).await;
    harness.check().await;
}

#[tokio::test]
async fn copy_that_the_disk_corrupted_is_refused() {
    let (harness, old) = with_one_blob_file().await;
    let frames = frames(&harness.store().checkpoint().await.expect("is created")).await;
    let complete = install(harness.store(), &frames).await.expect("installs");
    flip(blob_files(&harness).iter().find(|file| file.parent() != old.parent()).expect("the copy has one too"), 100);
    assert!(matches!(harness.store().begin_replacement(complete).await, Err(CheckpointError::Refused { .. })));
    assert_eq!(scrub(&harness).await, None);
    harness.check().await;
}

#[tokio::test]
async fn mark_survives_restarts_until_a_scrub_finds_nothing() {
    let (mut harness, file) = with_one_blob_file().await;
    flip(&file, 100);
    assert_eq!(scrub(&harness).await, Some(Corruption::File));
    restart(&mut harness).await;
    assert_eq!(harness.store().corruption(), Some(Corruption::File));
    flip(&file, 100);
    assert_eq!(scrub(&harness).await, None);
    restart(&mut harness).await;
    assert_eq!(harness.store().corruption(), None);
}

#[tokio::test]
async fn missing_row_stays_marked_after_a_restart_and_a_clean_scrub() {
    let mut harness = populated(Backend::memory(), small(4_000)).await;
    harness.apply(vec![delete("a", 20, true)]).await;
    harness.flush().await;
    harness.reclaimed().await;
    harness.lose_row(Family::Chunk, 0);
    assert!(harness.store().read_events(&id("a"), replay_from(21)).await.is_err());
    restart(&mut harness).await;
    assert_eq!(scrub(&harness).await, Some(Corruption::Row));
}

#[tokio::test]
async fn checkpoint_of_a_corrupt_store_fails_without_stopping_or_quarantining_it() {
    let (mut harness, file) = with_one_blob_file().await;
    harness.restart().await;
    flip(&file, 100);
    assert!(matches!(harness.store().digest().await, Err(StoreError::Corrupt { .. })));
    assert_eq!(harness.store().corruption(), Some(Corruption::Row));
    restart(&mut harness).await;
    assert!(harness.store().corruption().is_some());
}
