//! Damaged, truncated and foreign objects are refused by name.

use bytes::Bytes;

use crate::Error;
use crate::tests::{SECOND, World};

/// An archive whose newest restore point needs every object.
async fn archived(first_agent: u64) -> World {
    let mut world = World::new();
    world.agents = first_agent;
    world.cluster.state().frame_delay = SECOND / 100;
    let (_, running) = world.spawn();
    tokio::time::sleep(SECOND / 100).await;
    world.write_for(12).await;
    running.abort();
    world
}

async fn assert_refused(world: &World, name: &str, how: &str) {
    let verified = async { world.archive().await?.verify(|_| {}).await.map(drop) };
    for result in [verified.await, world.restore_latest().await.map(drop)] {
        let error = result.expect_err(name);
        assert!(matches!(error, Error::Damaged { .. } | Error::Missing { .. }), "{name}: {error}");
        assert!(error.to_string().contains(name) && error.to_string().contains(how), "{name}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn flipped_bit_in_any_byte_is_refused() {
    let world = archived(0).await;
    let names = world.store.names().await;
    for name in [&names[0], "cairn-archive", &names[names.len() - 2]] {
        let content = world.store.content(name).await;
        for at in 0..content.len() {
            let mut damaged = content.to_vec();
            damaged[at] ^= 1 << (at % 8);
            world.store.replace(name, damaged).await;
            assert_refused(&world, name, "corrupt").await;
        }
        world.store.replace(name, content).await;
    }
    world.check_all_points().await;
}

#[tokio::test(start_paused = true)]
async fn truncated_extended_or_missing_object_is_refused() {
    let world = archived(0).await;
    let names = world.store.names().await;
    for name in &names {
        let content = world.store.content(name).await;
        for length in [0, 10, 30, content.len() - 9, content.len() - 1] {
            world.store.replace(name, content.slice(..length)).await;
            assert_refused(&world, name, "truncated").await;
        }
        world.store.replace(name, [&content[..], &[0]].concat()).await;
        assert_refused(&world, name, "too long").await;
        // Without its last increment, an archive is merely older.
        if Some(name) != names.last() {
            world.store.remove(name).await;
            assert_refused(&world, name, "missing").await;
        }
        world.store.replace(name, content).await;
    }
}

#[tokio::test(start_paused = true)]
async fn foreign_or_misplaced_object_is_refused() {
    let (world, other) = (archived(0).await, archived(7).await);
    let name = "increments/000000000002";
    world.store.replace(name, other.store.content(name).await).await;
    assert_refused(&world, name, "another archive").await;
    world.store.replace(name, world.store.content("increments/000000000001").await).await;
    assert_refused(&world, name, "misplaced").await;
    world.store.replace(name, "a file that something else has left here").await;
    assert_refused(&world, name, "not part of a Cairn archive").await;
}

#[tokio::test(start_paused = true)]
async fn newer_version_is_told_from_corruption() {
    let world = archived(0).await;
    let mut header = world.store.content("cairn-archive").await.to_vec();
    header[9] = 2;
    let end = header.len() - 16;
    let checksum = xxhash_rust::xxh3::xxh3_64(&header[..end]).to_be_bytes();
    header[end..end + 8].copy_from_slice(&checksum);
    world.store.replace("cairn-archive", Bytes::from(header)).await;
    assert!(matches!(world.archive().await, Err(Error::NewerVersion { version: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn empty_store_has_no_archive() {
    assert!(matches!(World::new().archive().await, Err(Error::NoArchive)));
}
