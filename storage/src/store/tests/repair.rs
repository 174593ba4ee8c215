//! The corruption mark, and the online replacement of a store.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use super::corruption::{files, flip};
use super::harness::{Applied, Place, World, delete, id, populated, replay_from, small};
use crate::checkpoint::CheckpointError;
use crate::checkpoint::tests::{frames, install};
use crate::keys::Family;
use crate::store::{Corruption, Replacement, StoreError};

async fn replacement_from(source: &World, world: &World) -> Replacement {
    let frames = frames(&source.store().checkpoint().await.expect("is created")).await;
    world.store().begin_replacement(install(world.store(), &frames).await.expect("installs")).await.expect("is intact")
}

async fn catch_up_and_switch(world: &World, replacement: Replacement) -> Result<(), CheckpointError> {
    let from = replacement.store().applied();
    for Applied { entry, batch, .. } in world.log.iter().filter(|applied| Some(applied.entry) > from) {
        replacement.apply(*entry, Some(batch), None).await?;
    }
    world.store().replace_with(replacement, world.store().pause_apply().await).await
}

fn blob_files(world: &World) -> Vec<PathBuf> {
    let Place::Fjall(dir) = &world.place else { unreachable!("it was made on disk") };
    let mut all = Vec::new();
    files(dir.path(), &mut all);
    all.retain(|file| file.parent().is_some_and(|parent| parent.ends_with("blobs")));
    all
}

/// Restarts once the flush task has had a turn, in which it stores the mark.
async fn restart(world: &mut World) {
    world.append("restarts", 1).await;
    world.flush().await;
    world.restart().await;
}

async fn scrub(world: &World) -> Option<Corruption> {
    world.store().scrub(0, NonZeroU64::MAX).await;
    world.store().corruption()
}

/// A store on disk with one blob file, which it returns.
async fn with_one_blob_file() -> (World, PathBuf) {
    let mut world = World::new(Place::fjall(), small(1_000_000)).await;
    world.append("a", 200).await;
    world.flush().await;
    let file = blob_files(&world).pop().expect("a chunk is large enough");
    (world, file)
}

#[tokio::test]
async fn replacement_catches_up_and_restores_a_lost_row() {
    for place in [Place::memory, Place::fjall] {
        let (source, mut world) = (populated(place(), small(4_000)).await, populated(place(), small(4_000)).await);
        let replacement = replacement_from(&source, &world).await;
        world.append("c", 100).await;
        world.apply(vec![delete("a", 20, true)]).await;
        world.flush().await;
        world.reclaimed().await;
        world.lose_row(Family::Chunk, 0);
        world.append("c", 3).await;
        let mut subscription = world.store().subscribe(&id("c")).await.expect("subscribes");
        assert!(world.store().read_events(&id("a"), replay_from(21)).await.is_err());
        assert_eq!(world.store().corruption(), Some(Corruption::Row));

        catch_up_and_switch(&world, replacement).await.expect("switches");
        assert_eq!(world.store().corruption(), None);
        world.check().await;
        world.append("c", 1).await;
        let woken = tokio::time::timeout(Duration::from_secs(20), subscription.wait_above(cairn_machine::SequenceNumber(103)));
        assert_eq!(woken.await, Ok(true));
        restart(&mut world).await;
        assert_eq!(world.store().corruption(), None);
        world.check().await;
    }
}

#[tokio::test]
async fn replacement_with_another_history_or_at_another_entry_is_refused() {
    let (mut source, mut world) =
        (populated(Place::memory(), small(4_000)).await, populated(Place::memory(), small(4_000)).await);
    let behind = replacement_from(&source, &world).await;
    world.append("ours", 1).await;
    let outcome = world.store().replace_with(behind, world.store().pause_apply().await).await;
    assert!(matches!(outcome, Err(CheckpointError::Refused { .. })), "{outcome:?}");

    source.append("theirs", 1).await;
    let diverged = replacement_from(&source, &world).await;
    world.append("ours", 5).await;
    let outcome = catch_up_and_switch(&world, diverged).await;
    assert!(matches!(outcome, Err(CheckpointError::Refused { .. })), "{outcome:?}");
    world.check().await;
    restart(&mut world).await;
    world.check().await;
}

#[tokio::test]
async fn copy_that_the_disk_corrupted_is_refused() {
    let (world, old) = with_one_blob_file().await;
    let frames = frames(&world.store().checkpoint().await.expect("is created")).await;
    let complete = install(world.store(), &frames).await.expect("installs");
    flip(blob_files(&world).iter().find(|file| file.parent() != old.parent()).expect("the copy has one too"), 100);
    assert!(matches!(world.store().begin_replacement(complete).await, Err(CheckpointError::Refused { .. })));
    assert_eq!(scrub(&world).await, None);
    world.check().await;
}

#[tokio::test]
async fn mark_survives_restarts_until_a_scrub_finds_nothing() {
    let (mut world, file) = with_one_blob_file().await;
    flip(&file, 100);
    assert_eq!(scrub(&world).await, Some(Corruption::File));
    restart(&mut world).await;
    assert_eq!(world.store().corruption(), Some(Corruption::File));
    flip(&file, 100);
    assert_eq!(scrub(&world).await, None);
    restart(&mut world).await;
    assert_eq!(world.store().corruption(), None);
}

#[tokio::test]
async fn missing_row_stays_marked_after_a_restart_and_a_clean_scrub() {
    let mut world = populated(Place::memory(), small(4_000)).await;
    world.apply(vec![delete("a", 20, true)]).await;
    world.flush().await;
    world.reclaimed().await;
    world.lose_row(Family::Chunk, 0);
    assert!(world.store().read_events(&id("a"), replay_from(21)).await.is_err());
    restart(&mut world).await;
    assert_eq!(scrub(&world).await, Some(Corruption::Row));
}

#[tokio::test]
async fn checkpoint_of_a_corrupt_store_fails_without_stopping_or_quarantining_it() {
    let (mut world, file) = with_one_blob_file().await;
    world.restart().await;
    flip(&file, 100);
    assert!(matches!(world.store().digest().await, Err(StoreError::Damaged { .. })));
    assert_eq!(world.store().corruption(), Some(Corruption::Row));
    restart(&mut world).await;
    assert!(world.store().corruption().is_some());
}
